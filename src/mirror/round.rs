//! The round, which takes a copy from one state of the source to a later one.
//!
//! ```text
//! source   sync ─▶ snapshot of the dirty paths
//! target                                      ─▶ read those nodes ─▶ one multi with `state` ─▶ reply to requests
//! ```
//!
//! A snapshot is a [cut](crate::tree::cut). Rounds do not overlap, and read the source in one session, so no node goes back in time.
//!
//! A path is *dirty* if it must be read again, because an event, a comparison, a request or an earlier round has named
//! it. The [`Tracker`] reads the dirty paths. [`inbox`](super::inbox) defines comparisons, resyncs and requests.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tracing::{Level, warn};

use super::claim::{Claim, Trees};
use super::inbox::{Inbox, WaitRequest, Work, with_ancestors};
use super::nodes::Record;
use super::plan::{Plan, RoundPlanner};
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

/// How the dirty paths were read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Snapshot {
    /// All at one zxid.
    Consistent,
    /// Each at its own time, because the source was too busy.
    Fuzzy,
}

/// What a round has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The copy has all writes from before the last `sync`, apart from skipped nodes.
    Complete,
    /// Later rounds will copy the rest, which is dirty or which the pending resync will report.
    Incomplete,
    /// A subtree can be copied again. Its descendants get no new events, so only a new resync finds them.
    NeedsResync,
}

/// What a round knows before it writes the copy.
struct RoundFacts<'a> {
    top: &'a ZkPath,
    /// When the last `sync` was sent, since 1970.
    synced_at: Duration,
    snapshot: Snapshot,
    /// Whether a resync was needed or running when the round began.
    was_resyncing: bool,
    /// Whether paths are left for the next round, because they could not be read or were postponed.
    has_dirty_paths: bool,
    /// The readable nodes of the snapshot that were skipped or unreadable before, so no comparison has entered them.
    uncompared_subtrees: Vec<ZkPath>,
    /// The number of skipped nodes that this round does not retry.
    skipped_elsewhere: usize,
}

impl RoundFacts<'_> {
    /// Returns the outcome of the round once `plan` is written, or the reason why the top node cannot be copied.
    ///
    /// A round is complete if every difference between the trees was known, and was either copied or skipped.
    /// Differences are unknown during a resync and in an uncompared subtree. A dirty path is known, but not copied.
    fn outcome<'p>(&self, plan: &'p Plan) -> Result<Outcome, &'p str> {
        if let Some(why) = plan.skipped.get(self.top) {
            Err(why.as_str())
        } else if self.uncompared_subtrees.iter().any(|path| !plan.is_skipped(path)) {
            Ok(Outcome::NeedsResync)
        } else if self.was_resyncing || self.has_dirty_paths {
            Ok(Outcome::Incomplete)
        } else {
            Ok(Outcome::Complete)
        }
    }

    /// Writes the outcome into `record`, for the last transaction of `plan`.
    fn finish_record(&self, plan: &Plan, record: &mut Record) {
        let skipped = self.skipped_elsewhere + plan.skipped.len();
        if self.outcome(plan) == Ok(Outcome::Complete) {
            record.as_of_ms = self.synced_at.as_millis().try_into().ok();
            record.consistent = self.snapshot == Snapshot::Consistent;
            record.skipped = skipped;
        } else {
            // An unfinished resync has not found all skipped nodes again, so it must not lower their count.
            record.skipped = record.skipped.max(skipped);
        }
    }
}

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
    /// The skipped nodes that this session could copy before.
    lost: BTreeSet<ZkPath>,
    /// Whether a round was complete. Since then, each node that is not skipped has been readable.
    has_completed: bool,
    /// Whether the source was too busy for a cut in the last round.
    is_too_busy: bool,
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
            lost: BTreeSet::new(),
            has_completed: false,
            is_too_busy: false,
            synced_at: Duration::ZERO,
        })
    }

    /// Runs rounds until an error. Calls `on_complete` after each complete round.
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
            match self.round(work).await? {
                Outcome::Complete => {
                    self.has_completed = true;
                    export_as_of(&self.trees.paths.copy, self.synced_at);
                    on_complete();
                    let waiting = std::mem::take(&mut self.requests);
                    requests::reply(self.trees, self.inbox, waiting).await?;
                }
                Outcome::Incomplete => {}
                Outcome::NeedsResync => self.inbox.request_resync(),
            }
        }
    }

    /// Makes `paths` dirty with their ancestors, because those may be missing or unreadable.
    fn mark_dirty(&mut self, paths: &[ZkPath]) {
        let scope = &self.trees.settings.scope;
        for path in paths.iter().filter(|path| scope.contains(path)).flat_map(with_ancestors) {
            if path.is_in(self.trees.top()) {
                self.tracker.mark(path);
            }
        }
    }

    /// Copies the dirty paths, including those of `work`.
    async fn round(&mut self, work: Work) -> Result<Outcome> {
        self.mark_dirty(&work.paths);
        for entry in &work.compared {
            self.tracker.remember_acl(entry);
        }
        self.requests.extend(work.requests);
        let Rounds { trees, claim, inbox, .. } = *self;
        // This is read before any await, because a comparison that ends later has added paths for the next round.
        let was_resyncing = inbox.is_resyncing();
        self.sync().await?;
        let (Changes { zxid, mut nodes }, snapshot) = self.read_snapshot().await?;
        // A path that is still dirty has not been read. Only the top node shows whether the source was replaced.
        if self.tracker.dirty_paths().contains(trees.top()) {
            let why = "the root of the source changed whenever it was read";
            return Err(trees.error(ErrorKind::Contended, why));
        }
        self.stop_if_wrong_source(&nodes).await?;
        self.apply_selection(&mut nodes, &work.paths);

        let position = self.writer.record.position;
        let planner = RoundPlanner { trees, claim, inbox, position, missing: &work.missing };
        let mut plan = planner.plan(&nodes).await?;
        self.mark_dirty(&plan.postponed);
        let has_dirty_paths = !self.tracker.dirty_paths().is_empty();
        if has_dirty_paths {
            inbox.wake();
        }
        let exists = |path: &&ZkPath| matches!(nodes.get(*path), Some(Ok(Some(_))));
        let uncompared_subtrees =
            plan.retried.iter().chain(&work.unreadable).filter(exists).cloned().collect();
        let skipped_elsewhere = inbox.skipped.lock().len() - plan.retried.len();
        let facts = RoundFacts {
            top: trees.top(),
            synced_at: self.synced_at,
            snapshot,
            was_resyncing,
            has_dirty_paths,
            uncompared_subtrees,
            skipped_elsewhere,
        };

        self.writer.record.position = position.max(zxid).max(work.newest.unwrap_or_default());
        // The target can reject nodes during the write, so the outcome is known only with the last transaction.
        self.writer.apply(&mut plan, |plan, record| facts.finish_record(plan, record)).await?;
        let outcome = facts.outcome(&plan).map_err(|why| trees.uncopyable(why))?;

        self.note_copied(&plan);
        let mut skipped = self.note_skipped(&plan);
        self.lost.extend(skipped.iter().filter(|_| self.has_completed).cloned());
        let has_comparison_ended = work.newest.is_some();
        if has_comparison_ended {
            // A comparison does not look into skipped subtrees.
            skipped.extend(self.public_skipped.drain(..).filter(|path| inbox.is_skipped(path)));
            self.lost.retain(|path| inbox.is_skipped(path));
            skipped.extend(self.lost.iter().cloned());
        }
        let public =
            revoke::apply(trees, &claim.acls, &mut self.writer, &skipped, &self.lost).await?;
        self.public_skipped.extend(public);
        Ok(outcome)
    }

    /// Reads the dirty paths of the source, at one zxid if possible.
    async fn read_snapshot(&mut self) -> Result<(Changes, Snapshot)> {
        let trees = self.trees;
        if self.tracker.check_events().is_err() {
            return Err(trees.error(ErrorKind::ConnectionLoss, "events of the source were missed"));
        }
        match self.tracker.cut(&trees.source).await {
            // A busy source must not stall the copy, which is reported as inconsistent instead.
            Err(err) if err.kind() == ErrorKind::Contended => {
                if !std::mem::replace(&mut self.is_too_busy, true) {
                    let copy = trees.paths.copy.clone();
                    reports::send(Level::WARN, move || {
                        warn!(target: "zkcells::mirror", %copy, reason = %err, "the copy may mix older and newer nodes");
                    });
                }
                Ok((self.tracker.read_without_cut(&trees.source).await?, Snapshot::Fuzzy))
            }
            changes => {
                self.is_too_busy = false;
                Ok((changes?, Snapshot::Consistent))
            }
        }
    }

    /// Makes the nodes that the options leave out look deleted, including the excluded ones among `requested`.
    fn apply_selection(&self, nodes: &mut BTreeMap<ZkPath, Value>, requested: &[ZkPath]) {
        for node in nodes.values_mut().flatten() {
            node.take_if(|entry| self.trees.skip_ephemeral(entry));
        }
        for path in
            requested.iter().filter(|path| self.trees.settings.scope.excluded.contains(path))
        {
            nodes.insert(path.clone(), Ok(None));
        }
    }

    /// Ensures that `synced_at` is recent, and that the source's server has all earlier and all requested writes.
    async fn sync(&mut self) -> Result<()> {
        let now = wall_clock();
        if !self.requests.is_empty()
            || now.checked_sub(self.synced_at).is_none_or(|age| age >= SYNC_INTERVAL)
        {
            self.trees.source.sync(self.trees.top()).await?;
            self.synced_at = now;
        }
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mirror::nodes::{Selection, SourceId};
    use crate::model::Stat;

    fn path(text: &str) -> ZkPath {
        ZkPath::new(text).unwrap()
    }

    /// Returns the facts of a complete round.
    fn complete(top: &ZkPath) -> RoundFacts<'_> {
        RoundFacts {
            top,
            synced_at: Duration::from_millis(2000),
            snapshot: Snapshot::Consistent,
            was_resyncing: false,
            has_dirty_paths: false,
            uncompared_subtrees: Vec::new(),
            skipped_elsewhere: 0,
        }
    }

    fn plan_that_skips(paths: &[&str]) -> Plan {
        let skipped = paths.iter().map(|it| (path(it), "denied".to_owned())).collect();
        Plan { skipped, ..Plan::default() }
    }

    #[test]
    fn a_round_is_complete_only_if_nothing_older_is_left_to_copy() {
        use Outcome::{Complete, Incomplete, NeedsResync};
        let top = path("/t");
        let plain = complete(&top);
        let fuzzy = RoundFacts { snapshot: Snapshot::Fuzzy, ..complete(&top) };
        let resyncing = RoundFacts { was_resyncing: true, ..complete(&top) };
        let dirty = RoundFacts { has_dirty_paths: true, ..complete(&top) };
        let subtrees = vec![path("/t/a/x"), path("/t/b")];
        let uncompared = RoundFacts { uncompared_subtrees: subtrees.clone(), ..complete(&top) };
        let all = RoundFacts {
            was_resyncing: true,
            has_dirty_paths: true,
            uncompared_subtrees: subtrees,
            ..complete(&top)
        };
        let rows = [
            ("nothing is left", &plain, vec![], Ok(Complete)),
            ("a fuzzy snapshot", &fuzzy, vec![], Ok(Complete)),
            ("a skipped node", &plain, vec!["/t/a"], Ok(Complete)),
            ("a skipped top node", &plain, vec!["/t"], Err("denied")),
            ("during a resync", &resyncing, vec![], Ok(Incomplete)),
            ("a dirty path", &dirty, vec![], Ok(Incomplete)),
            ("one subtree is copied again", &uncompared, vec!["/t/b"], Ok(NeedsResync)),
            ("both subtrees stay skipped", &uncompared, vec!["/t/a", "/t/b"], Ok(Complete)),
            ("a running resync may have passed the subtree", &all, vec![], Ok(NeedsResync)),
            ("the top node comes first", &all, vec!["/t"], Err("denied")),
        ];
        for (name, facts, skipped, expected) in rows {
            let plan = plan_that_skips(&skipped);
            assert_eq!(facts.outcome(&plan), expected, "{name}");
        }
    }

    #[test]
    fn only_a_complete_round_renews_the_age_or_lowers_the_skipped_count() {
        let top = path("/t");
        let plain = RoundFacts { skipped_elsewhere: 1, ..complete(&top) };
        let fuzzy = RoundFacts { snapshot: Snapshot::Fuzzy, ..complete(&top) };
        let dirty = RoundFacts { has_dirty_paths: true, ..complete(&top) };
        let many = RoundFacts { has_dirty_paths: true, skipped_elsewhere: 5, ..complete(&top) };
        let uncompared = RoundFacts { uncompared_subtrees: vec![path("/t/b")], ..complete(&top) };
        // The last column is `as_of_ms`, `consistent` and `skipped`.
        let rows = [
            ("complete", &plain, "/t/a", (Some(2000), true, 2)),
            ("complete but fuzzy", &fuzzy, "/t/a", (Some(2000), false, 1)),
            ("incomplete", &dirty, "/t/a", (Some(1000), false, 3)),
            ("incomplete with more skipped nodes", &many, "/t/a", (Some(1000), false, 6)),
            ("a resync is needed", &uncompared, "/t/a", (Some(1000), false, 3)),
            ("a skipped top node", &plain, "/t", (Some(1000), false, 3)),
        ];
        for (name, facts, skipped, expected) in rows {
            let source = SourceId::of(&top, &Stat::default());
            let mut record = Record::new(source, String::new(), Selection::default());
            record.as_of_ms = Some(1000);
            record.skipped = 3;
            facts.finish_record(&plan_that_skips(&[skipped]), &mut record);
            assert_eq!((record.as_of_ms, record.consistent, record.skipped), expected, "{name}");
        }
    }
}
