//! The round, which takes a copy from one state of the source to a later one.
//!
//! ```text
//! source   sync ─▶ snapshot of the dirty paths
//! target                                      ─▶ read those nodes ─▶ one multi with `state` ─▶ reply to requests
//! ```
//!
//! Rounds do not overlap, and read the source in one session, so no node goes back in time.
//!
//! A path is *dirty* if it must be read again, because an event, a comparison, a request or an earlier round has named
//! it. The [`Tracker`] reads the dirty paths. [`inbox`](super::inbox) defines comparisons, resyncs and requests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tracing::{Level, warn};

use super::claim::{Claim, Trees};
use super::inbox::{Inbox, WaitRequest, Work, with_ancestors};
use super::nodes::Record;
use super::plan::{Plan, Planner};
use super::writer::Writer;
use super::{requests, revoke};
use crate::conn::ConnExt as _;
use crate::model::panics::contain;
use crate::model::{ErrorKind, Result, TreeEvent, TreeWatch, ZkPath, wall_clock};
use crate::recipes::common::Json as _;
use crate::runtime::reports;
use crate::tree::cut::{Changes, Tracker, Value, some_of};

/// How often a round tries to read a consistent snapshot, before it accepts a fuzzy one.
const MAX_SNAPSHOT_TRIES: usize = 10;
/// How many ACLs are remembered from one round to the next. Reading one costs a request.
const MAX_REMEMBERED_ACLS: usize = 10_000;
/// How often a busy mirror syncs, which costs the source a transaction.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The rounds of a mirror while it holds the lock.
pub(super) struct Rounds<'a> {
    trees: &'a Trees,
    claim: &'a Claim,
    inbox: &'a Inbox,
    watch: TreeWatch,
    tracker: Tracker,
    writer: Writer<'a>,
    /// The requests that wait for a round to complete.
    requests: Vec<WaitRequest>,
    /// The nodes in skipped subtrees whose copies are still public.
    public_skipped: Vec<ZkPath>,
    /// When the last `sync` was sent, since 1970.
    synced_at: Duration,
}

impl<'a> Rounds<'a> {
    /// Watches the source. This must precede the first comparison.
    pub(super) async fn start(
        trees: &'a Trees,
        claim: &'a Claim,
        inbox: &'a Arc<Inbox>,
    ) -> Result<Self> {
        let with_acl = true;
        let mut tracker = Tracker::new(trees.settings.scope.clone(), with_acl);
        tracker.limit_rounds(MAX_SNAPSHOT_TRIES);
        tracker.keep_acls(MAX_REMEMBERED_ACLS);
        tracker.mark(trees.top().clone());
        let mut record_event = tracker.recorder();
        let woken = inbox.clone();
        let mut watch = trees.source.watch_tree(trees.top()).await?;
        let settings = trees.settings.clone();
        watch.deliver_to(move |event| {
            let is_excluded =
                matches!(&event, TreeEvent::Changed(it) if !settings.scope.contains(&it.path));
            record_event(event);
            if !is_excluded {
                woken.wake();
            }
        });
        let writer = Writer::new(trees, claim, &inbox.ledger);
        Ok(Rounds {
            trees,
            claim,
            inbox,
            watch,
            tracker,
            writer,
            requests: Vec::new(),
            public_skipped: Vec::new(),
            synced_at: Duration::ZERO,
        })
    }

    /// Runs rounds until an error. Calls `on_complete` after each round that leaves nothing older to copy.
    pub(super) async fn run(&mut self, on_complete: impl Fn()) -> Result<Infallible> {
        loop {
            let work = tokio::select! {
                biased;
                // Events go to the tracker, so this is the end of the watch.
                _ = self.watch.next() => {
                    let why = "the watch on the source has ended";
                    return Err(self.trees.error(ErrorKind::SessionExpired, why));
                }
                work = self.inbox.next_round() => work,
            };
            if self.round(work).await? {
                on_complete();
                requests::reply(self.trees, self.inbox, std::mem::take(&mut self.requests)).await?;
            }
        }
    }

    /// Makes the next snapshot include `paths`. Their ancestors are read, too, because those may be missing or unreadable.
    fn mark_dirty(&mut self, paths: &[ZkPath]) {
        let scope = &self.trees.settings.scope;
        for path in paths.iter().filter(|path| scope.contains(path)).flat_map(with_ancestors) {
            if path.is_in(self.trees.top()) {
                self.tracker.mark(path);
            }
        }
    }

    /// Runs a round. Returns whether the copy now has all writes from before the last `sync`.
    async fn round(&mut self, work: Work) -> Result<bool> {
        self.mark_dirty(&work.paths);
        self.requests.extend(work.requests);
        let Rounds { trees, claim, inbox, .. } = *self;
        // This is read before any await, because a comparison that ends later has added paths for the next round.
        let was_resyncing = inbox.is_resyncing();
        let as_of = self.sync().await?;
        if self.tracker.check_events().is_err() {
            return Err(trees.error(ErrorKind::ConnectionLoss, "events of the source were missed"));
        }
        let (Changes { zxid, mut nodes }, is_consistent) =
            match self.tracker.cut(&trees.source).await {
                // A busy source must not stall the copy, which is marked as inconsistent instead.
                Err(err) if err.kind() == ErrorKind::Contended => {
                    (self.tracker.read_without_cut(&trees.source).await?, false)
                }
                cut => (cut?, true),
            };
        // A path that is still dirty has not been read. Only the top node shows whether the source was replaced.
        if self.tracker.dirty_paths().contains(trees.top()) {
            let why = "the source's top node changed whenever it was read";
            return Err(trees.error(ErrorKind::Contended, why));
        }
        self.stop_if_wrong_source(&nodes).await?;
        self.apply_selection(&mut nodes, &work.paths);

        let position = self.writer.record.position;
        let planner = Planner { trees, claim, inbox, position };
        let mut plan = planner.plan(&nodes).await?;
        self.mark_dirty(&plan.postponed);
        if !self.tracker.dirty_paths().is_empty() {
            inbox.wake();
        }
        // The descendants of a node that was skipped or unreadable get no new events, so only a comparison finds them.
        let exists = |path: &&ZkPath| matches!(nodes.get(*path), Some(Ok(Some(_))));
        let uncompared_subtrees: Vec<_> =
            plan.retried.iter().chain(&work.unreadable).filter(exists).cloned().collect();
        let is_complete = !was_resyncing && self.tracker.dirty_paths().is_empty();
        let resumes_subtree =
            |plan: &Plan| uncompared_subtrees.iter().any(|path| !plan.is_skipped(path));

        self.writer.record.position = position.max(zxid).max(work.newest.unwrap_or_default());
        let skipped_elsewhere = inbox.skipped.lock().len() - plan.retried.len();
        // The target can reject nodes during the write, so only then is it known whether the round is complete.
        let finish = |plan: &Plan, record: &mut Record| {
            let skipped = skipped_elsewhere + plan.skipped.len();
            if is_complete && !resumes_subtree(plan) && !plan.is_skipped(trees.top()) {
                record.as_of_ms = as_of.as_millis().try_into().ok();
                record.consistent = is_consistent;
                record.skipped = skipped;
            } else {
                // An unfinished resync has not found all skipped nodes again, so it must not lower their count.
                record.skipped = record.skipped.max(skipped);
            }
        };
        self.writer.apply(&mut plan, finish).await?;
        if let Some(why) = plan.skipped.get(trees.top()) {
            return Err(trees.uncopyable(why));
        }
        self.note_copied(&plan);
        let mut skipped = self.note_skipped(&plan);
        let has_comparison_ended = work.newest.is_some();
        if has_comparison_ended {
            // A comparison does not look into skipped subtrees.
            skipped.extend(self.public_skipped.drain(..).filter(|path| inbox.is_skipped(path)));
        }
        let public = revoke::apply(trees, &claim.acls, &mut self.writer, &skipped).await?;
        self.public_skipped.extend(public);
        if resumes_subtree(&plan) {
            inbox.request_resync();
            return Ok(false);
        }
        if is_complete {
            export_as_of(&trees.paths.copy, as_of);
        }
        Ok(is_complete)
    }

    /// Makes the nodes that the options leave out look deleted, including the excluded ones among `requested`.
    fn apply_selection(&self, nodes: &mut BTreeMap<ZkPath, Value>, requested: &[ZkPath]) {
        for node in nodes.values_mut().flatten() {
            node.take_if(|entry| self.trees.leaves_out(entry));
        }
        for path in
            requested.iter().filter(|path| self.trees.settings.scope.excluded.contains(path))
        {
            nodes.insert(path.clone(), Ok(None));
        }
    }

    /// Returns a recent time since 1970, such that the source's server has all earlier and all requested writes.
    async fn sync(&mut self) -> Result<Duration> {
        let now = wall_clock();
        if !self.requests.is_empty()
            || now.checked_sub(self.synced_at).is_none_or(|age| age >= SYNC_INTERVAL)
        {
            self.trees.source.sync(self.trees.top()).await?;
            self.synced_at = now;
        }
        Ok(self.synced_at)
    }

    /// Stops all mirrors of the copy if `nodes` are from a replaced source, or from one that contains the copy.
    async fn stop_if_wrong_source(&mut self, nodes: &BTreeMap<ZkPath, Value>) -> Result<()> {
        let record = &mut self.writer.record;
        // The top node is in each round that follows its deletion, and in the first round.
        let top = nodes.get(self.trees.top()).cloned().transpose()?;
        let mut why =
            top.and_then(|top| self.trees.reason_to_stop(record, top.map(|it| it.stat).as_ref()));
        // A chroot can hide that the copy is inside its source. The mirror then finds its own `state` among `nodes`.
        for entry in nodes.values().flatten().flatten() {
            if entry.path.name() == self.trees.paths.state.name()
                && Record::from_json(&entry.data).is_some_and(|it| it.writer == record.writer)
            {
                why = Some(format!("the source contains this mirror's own node {}", entry.path));
                record.stays_stopped = true;
            }
        }
        let Some(why) = why else { return Ok(()) };
        let stopped = self.trees.stopped(&why);
        self.writer.record.stopped = Some(why);
        self.writer.commit_record().await?;
        Err(stopped)
    }

    /// Remembers which nodes are equal to their copies after `plan`, and logs the writes that it has reverted.
    fn note_copied(&self, plan: &Plan) {
        let mut ledger = self.inbox.ledger.lock();
        for (path, node) in &plan.present {
            if plan.is_skipped(path) {
                ledger.note_skipped(&node.copy);
            } else {
                ledger.note_copied(&node.copy, &node.source, &node.old);
            }
        }
        let reverted = plan.reverted.iter().filter(|path| !plan.is_skipped(path));
        let reverted: Vec<_> = reverted.filter_map(|path| self.trees.to_copy.apply(path)).collect();
        if !reverted.is_empty() {
            let copy = self.trees.paths.copy.clone();
            let paths = some_of(&reverted);
            reports::send(Level::WARN, move || {
                warn!(target: "zkcells::mirror", %copy, paths, "reverted the writes of another client; write to the source");
            });
        }
    }

    /// Remembers which nodes `plan` has skipped, and logs and returns the new ones.
    fn note_skipped(&self, plan: &Plan) -> Vec<ZkPath> {
        let mut new = Vec::new();
        let mut skipped = self.inbox.skipped.lock();
        skipped.retain(|path| !plan.retried.contains(path) || plan.skipped.contains_key(path));
        for (path, reason) in plan.skipped.clone() {
            if skipped.insert(path.clone()) {
                new.push(path.clone());
                let copy = self.trees.paths.copy.clone();
                reports::send(Level::WARN, move || {
                    warn!(target: "zkcells::mirror", %copy, %path, reason, "node skipped");
                });
            }
        }
        new
    }
}

/// Sets the metric for the time, since 1970, up to which `copy` has all writes.
fn export_as_of(copy: &ZkPath, as_of: Duration) {
    let copy = copy.to_string();
    contain(|| {
        metrics::gauge!("zkcells_mirror_as_of_timestamp_seconds", "copy" => copy).set(as_of);
    });
}
