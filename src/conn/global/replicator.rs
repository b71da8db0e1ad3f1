//! The replicator: a background task of `GlobalConn` that copies the primary's changes to a replica.
//!
//! For each replica, the clients elect one process as its replicator.
//!
//! The replicator works in *rounds*. A round writes a *heartbeat*, a node on the primary, and takes a *cut* at or
//! after that write: the values that all changed nodes had at one zxid. It then writes them to the replica and
//! advances its position, in one `multi` if they fit. The module `undo` covers larger rounds, and `nodes`
//! describes positions, terms, and the metadata nodes `applied`, `writes` and `heartbeat-<member>`.
//!
//! After lost events or very many changes, a round first *catches up*: it copies nodes in chunks, as they are at
//! that moment. The cut then corrects the nodes that have changed meanwhile. If the tree is too busy for a cut,
//! the round catches up instead, and names those nodes as in doubt. So writes are confirmed under any load.
//!
//! The election only avoids duplicate work. A replaced replicator can do no harm, because its batches depend
//! on the version of `applied`. So an unresponsive replicator is replaced long before its session expires.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::apply::{Copier, RoundEnd};
use super::compare::Nodes;
use super::nodes::{Applied, Beat, Blocked, Heartbeat, Integrity, json, random};
use super::route::Route;
use super::topology::MemberState;
use super::undo::covering;
use super::{GlobalOptions, Replicate, ReplicatedCell, until};
use crate::conn::bound::BoundConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Error, ErrorKind, Event, EventKind, Mode, Moment, Multi, Result, TreeEvent, TreeWatch, Version,
    ZkPath, if_exists,
};
use crate::runtime::backoff::Backoff;
use crate::tree::cut::Tracker;
use crate::tree::{self, Entries, ScanOptions, Scope, Source, Subtree};

/// How often a replicator rewrites its election node. After three intervals without a write, it is replaced.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between rounds without changes.
pub(super) const IDLE_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two audits of the whole tree. Audits take at most 5 % of the time.
const MIN_AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// How many changed paths are remembered. If there are more, the tree is scanned for them.
const MAX_CHANGED_PATHS: usize = 100_000;
/// The most changed paths at the start of a cut, which holds their data in memory. More are copied in chunks.
const MAX_CUT_PATHS: usize = 4096;
/// How often a round tries to read a cut. Writers wait meanwhile.
const MAX_CUT_TRIES: usize = 10;
/// The suffix of the election node's data if the replicator has [`Replicate::Preferred`].
const PREFERRED_SUFFIX: &str = " (follow)";

/// The changes that the next round must copy.
#[derive(Default)]
struct RoundInput {
    /// All paths that have changed since the last cut, and perhaps others.
    paths: BTreeSet<ZkPath>,
    /// Whether events were lost.
    has_gap: bool,
    /// Whether to scan `Copier::skipped` again: the subtrees that earlier rounds could not copy.
    retries_skipped: bool,
    /// Passes events to the current `Tracker`.
    recorder: Option<Box<dyn FnMut(TreeEvent) + Send>>,
}

impl RoundInput {
    fn record(&mut self, event: Event) {
        self.paths.insert(event.path.clone());
        if let Some(recorder) = &mut self.recorder {
            recorder(TreeEvent::Changed(event));
        }
    }

    /// Treats `paths` as changed, although they have had no event.
    fn mark(&mut self, paths: impl IntoIterator<Item = ZkPath>) {
        for path in paths {
            self.record(Event::new(EventKind::DataChanged, path));
        }
    }
}

/// Collects `RoundInput` for the next round, and wakes the replicator.
#[derive(Default)]
struct Inbox {
    work: Mutex<RoundInput>,
    wake: Notify,
}

impl Inbox {
    fn add(&self, change: impl FnOnce(&mut RoundInput)) {
        let mut work = self.work.lock();
        change(&mut work);
        if work.paths.len() > MAX_CHANGED_PATHS {
            work.paths.clear();
            work.has_gap = true;
        }
        self.wake.notify_one();
    }

    fn changed(&self) -> BTreeSet<ZkPath> {
        self.work.lock().paths.clone()
    }

    /// Takes all changes so far, and returns them with a tracker of the later changes.
    fn restart(&self, options: &GlobalOptions) -> (RoundInput, Tracker) {
        let mut tracker = Tracker::new(options.scope(&options.top), true);
        tracker.limit_rounds(MAX_CUT_TRIES);
        let recorder: Option<Box<dyn FnMut(TreeEvent) + Send>> = Some(Box::new(tracker.recorder()));
        let next = RoundInput { recorder, ..RoundInput::default() };
        (std::mem::replace(&mut *self.work.lock(), next), tracker)
    }
}

/// What a replicator keeps from one round to the next.
struct Rounds<'a> {
    copier: Copier<'a>,
    inbox: &'a Inbox,
    tracker: Tracker,
    /// The version of the heartbeat node.
    heartbeat: i32,
}

impl ReplicatedCell {
    /// Copies changes to the ensemble `index` whenever it is a replica and this connection is elected.
    pub(super) async fn replicate(&self, index: usize) {
        match self.options.replicate {
            Replicate::Never => return,
            // Starts late, or at the first write: a short program that only reads should not campaign.
            Replicate::IfNeeded => {
                let first_write = until(&self.confirmations.written, |it| *it);
                let _ = timeout(KEEPALIVE_INTERVAL, first_write).await;
            }
            Replicate::Preferred => {}
        }
        let mut backoff = Backoff::new(Duration::from_millis(20), 8 * KEEPALIVE_INTERVAL);
        loop {
            let (route, member) = self.next_replica(index).await;
            let mut replicas = self.replicas.subscribe();
            let work = async {
                let Err(err) = self.run_replicator(&route, index, &member, &mut backoff).await;
                self.report_stop(index, err);
                // A new survey result ends the backoff early.
                let _ = timeout(backoff.next_delay(), replicas.changed()).await;
            };
            // Replication continues when the primary is sealed, so that a promotion gets its last writes.
            tokio::select! {
                biased;
                () = route.session.disconnected() => self.invalidate_route(&route),
                () = work => {}
            }
        }
    }

    /// Logs why the replicator of the replica `index` has stopped.
    fn report_stop(&self, index: usize, err: Error) {
        let cell = self.options.home.name().to_string();
        crate::runtime::reports::send(tracing::Level::INFO, move || {
            tracing::info!(
                target: "zkcells::conn::global",
                cell,
                quorum = index + 1,
                reason = %err,
                "replicator stopped"
            );
        });
    }

    /// Wins the election for the replica `index`, and then runs rounds until an error.
    async fn run_replicator(
        &self,
        route: &Route,
        index: usize,
        member: &str,
        backoff: &mut Backoff,
    ) -> Result<Infallible> {
        let path = self.options.replicator(member);
        let host = hostname::get().unwrap_or_default();
        let suffix =
            if self.options.replicate == Replicate::Preferred { PREFERRED_SUFFIX } else { "" };
        let name = format!("{}:{}{suffix}", host.display(), std::process::id());
        self.campaign(route, index, &path, &name).await?;
        tokio::select! {
            ended = self.stay_elected(route, index, &path, &name) => ended,
            ended = self.copy_changes(route, index, member, backoff) => ended,
        }
    }

    /// Returns the connection to the primary, bound to the session of `route`.
    fn bound_primary(&self, route: &Route) -> BoundConn<Arc<dyn Conn>> {
        BoundConn::new(self.ensemble(route.index).clone(), &route.session)
    }

    /// Rewrites the election node `path` for as long as this process owns it and reaches the replica `index`.
    async fn stay_elected(
        &self,
        route: &Route,
        index: usize,
        path: &ZkPath,
        name: &str,
    ) -> Result<Infallible> {
        let primary = self.bound_primary(route);
        let replica = self.ensemble(index).session("/").await?;
        let mut version = 0;
        // If this process loses the replica, another process may still reach it.
        while timeout(KEEPALIVE_INTERVAL, replica.disconnected()).await.is_err() {
            let stat = primary.set(path, name, Version::Exact(version)).await?;
            if !route.session.owns(&stat) {
                break;
            }
            version = stat.version;
        }
        let why = "the replicator was replaced, or has lost its connection to the replica";
        Err(self.error(ErrorKind::Revoked, why))
    }

    /// Catches the replica `index` up, and then keeps it up to date until an error.
    async fn copy_changes(
        &self,
        route: &Route,
        index: usize,
        member: &str,
        backoff: &mut Backoff,
    ) -> Result<Infallible> {
        let primary = self.bound_primary(route);
        let inbox = Arc::new(Inbox::default());
        let (replica, heartbeat) = self.verify(route, index, member).await?;
        let mut copier = Copier::new(self, &primary, replica);
        let _watches = tokio::try_join!(
            self.watch(&primary, &self.options.top, &inbox),
            self.watch(&primary, &self.options.home, &inbox),
            copier.start()
        )?;
        let (_, tracker) = inbox.restart(&self.options);
        inbox.add(|work| {
            work.has_gap = true;
            work.retries_skipped = true;
        });
        let mut rounds = Rounds { copier, inbox: &inbox, tracker, heartbeat };
        rounds.run_one().await?;
        backoff.reset();
        tokio::select! {
            ended = rounds.run() => ended,
            never = self.audit(route, index, &inbox) => Ok(never),
        }
    }

    /// Waits until the election node `path` is free or may be taken over, and then creates it.
    async fn campaign(&self, route: &Route, index: usize, path: &ZkPath, name: &str) -> Result<()> {
        let primary = self.ensemble(route.index);
        // The holder's last keepalive, and when this process first saw it.
        let mut keepalive_zxid = 0;
        let mut seen_at = Moment::now();
        let take_over = loop {
            let (children, holder) =
                tokio::join!(primary.children_watch(&self.options.home), primary.get(path));
            let Some(holder) = if_exists(holder)? else { break Multi::new() };
            if holder.stat.mzxid != keepalive_zxid {
                keepalive_zxid = holder.stat.mzxid;
                seen_at = Moment::now();
            }
            let is_preferred = name.ends_with(PREFERRED_SUFFIX)
                && !holder.data.ends_with(PREFERRED_SUFFIX.as_bytes());
            if is_preferred
                || route.session.owns(&holder.stat)
                || seen_at.elapsed() >= 3 * KEEPALIVE_INTERVAL
            {
                break Multi::new().delete(path, Version::Exact(holder.stat.version));
            }
            // After an event or the timeout, the loop reads the node again.
            let _ = timeout(KEEPALIVE_INTERVAL * 3 / 2, children?.1).await;
        };
        self.ensemble(index).session("/").await?;
        let primary = self.bound_primary(route);
        primary.multi(take_over.create(path, name, Mode::Ephemeral)).await.map(drop)
    }

    /// Checks that the replica and the primary have the same history, and blocks a restored ensemble.
    ///
    /// Returns the replica and the version of its heartbeat node.
    async fn verify(
        &self,
        route: &Route,
        index: usize,
        member: &str,
    ) -> Result<(MemberState, i32)> {
        loop {
            let replica = self.read_fresh(index).await?.filter(|it| it.identity.member == member);
            let replica =
                replica.ok_or_else(|| self.wrong_ensemble(index, "has lost its identity"))?;
            self.check_replica(&route.identity, &replica)?;
            if replica.identity.term != route.identity.term {
                self.adopt(route, &replica).await?;
                continue;
            }
            let primary = self.ensemble(route.index);
            let beat = replica.applied.beat;
            let ((), known) = tokio::try_join!(primary.sync("/"), self.heartbeat(route, member))?;
            let (restored, unchanged) = match known {
                None if beat.id.is_none() => {
                    let path = self.options.heartbeat(member);
                    primary.create(path, json(&Heartbeat::default()), Mode::Persistent).await?;
                    return Ok((replica, 0));
                }
                Some((known, stat))
                    if [None, known.finished.id, Some(known.started)].contains(&beat.id) =>
                {
                    return Ok((replica, stat.version));
                }
                // The replica is older than the heartbeat, so it was restored. The version check fails if
                // another replicator has advanced the replica since it was read.
                Some((_, stat)) if stat.mzxid > beat.zxid => {
                    let version = Version::Exact(replica.applied_stat.version);
                    (&replica, Multi::new().check(self.options.applied(), version))
                }
                // The replica has a round that the primary does not know, so the primary was restored.
                _ => (route, Multi::new()),
            };
            self.update_identity(restored, unchanged, |it| it.blocked = Some(Blocked::Restored))
                .await?;
            return Err(self.wrong_ensemble(restored.index, "was restored from an old backup"));
        }
    }

    /// Watches the subtree `top` on the primary, and adds its changed paths to `inbox`.
    async fn watch(
        &self,
        primary: &dyn Conn,
        top: &ZkPath,
        inbox: &Arc<Inbox>,
    ) -> Result<TreeWatch> {
        let inbox = inbox.clone();
        let options = self.options.clone();
        let writes = self.options.writes();
        let mut watch = primary.watch_tree(top).await?;
        watch.deliver_to(move |event| {
            let TreeEvent::Changed(event) = event else {
                return inbox.add(|work| work.has_gap = true);
            };
            if options.is_replicated(&event.path) {
                inbox.add(|work| work.record(event));
            } else if event.path == writes {
                inbox.wake.notify_one();
            } else if let Some(path) = options.path_of_note(&event.path)
                && options.is_replicated(&path)
            {
                inbox.add(|work| work.mark([path]));
            }
        });
        Ok(watch)
    }

    /// Finds differences that no event reports: ACLs set by other tools, and writes to the replica.
    async fn audit(&self, route: &Route, index: usize, inbox: &Inbox) -> Infallible {
        sleep(KEEPALIVE_INTERVAL).await;
        loop {
            let start = Moment::now();
            let (source, target) = self.trees(route.index, index, &self.options.top);
            let source = BackgroundScan(source);
            let target = BackgroundScan(target);
            let mut differences = tree::diff(&source, &target, Default::default());
            while let Some(found) = differences.next().await {
                let path = found.map(|pair| pair.path).or_else(|err| ZkPath::new(err.path()));
                inbox.add(|work| work.mark(path.ok()));
                while inbox.work.lock().paths.len() > MAX_CHANGED_PATHS / 2 {
                    sleep(KEEPALIVE_INTERVAL).await;
                }
            }
            sleep(MIN_AUDIT_INTERVAL.max(start.elapsed() * 20)).await;
            inbox.add(|work| work.retries_skipped = true);
        }
    }
}

impl Rounds<'_> {
    /// Runs a round after each change, until an error.
    async fn run(&mut self) -> Result<Infallible> {
        loop {
            // Without changes, a round shows that the replica is up to date.
            let _ = timeout(IDLE_ROUND_INTERVAL, self.inbox.wake.notified()).await;
            // The other events of the same transaction arrive meanwhile.
            sleep(Duration::from_millis(1)).await;
            self.run_one().await?;
        }
    }

    /// Runs one replication round.
    async fn run_one(&mut self) -> Result<()> {
        let cell = self.copier.cell;
        let primary = self.copier.primary;
        let inbox = self.inbox;
        let options = &cell.options;
        let id = random();
        let Applied { position: before, term, beat: finished, .. } = self.copier.replica.applied;
        if self.is_far_behind() {
            self.catch_up().await?;
        }
        // This round covers all earlier wake-ups.
        futures::FutureExt::now_or_never(inbox.wake.notified());
        let early = Vec::from_iter(std::mem::take(&mut inbox.work.lock().paths));
        let heartbeat_path = options.heartbeat(&self.copier.replica.identity.member);
        let data = json(&Heartbeat { finished, started: id });
        // The server processes these in order. The cut reads the heartbeat, so it is not older than that write.
        let writes = primary.get(options.writes());
        let stat = primary.set(&heartbeat_path, data, Version::Exact(self.heartbeat));
        self.tracker.mark(heartbeat_path);
        let copier = &self.copier;
        // Meanwhile, the nodes that the cut will probably contain are read on the replica.
        let read_ahead = async {
            let first = early.get(..MAX_CUT_PATHS).unwrap_or(&early);
            let (writes, stat, known) =
                tokio::join!(writes, stat, copier.read_replica(first, Nodes::new()));
            let late: Vec<_> =
                inbox.work.lock().paths.iter().take(MAX_CUT_PATHS).cloned().collect();
            (writes, stat, copier.read_replica(&late, known).await)
        };
        let (cut, (writes, stat, known)) = tokio::join!(self.tracker.cut(primary), read_ahead);
        let writes = writes?;
        let stat = stat?;
        self.heartbeat = stat.version;
        let pairs = match cut {
            Err(err) if err.kind() != ErrorKind::Contended => return Err(err),
            Ok(cut) if options.takes_cuts && !inbox.work.lock().has_gap => {
                copier.pair_with_replica(cut.nodes, known).await?
            }
            _ => None,
        };
        let mut integrity = Integrity::AtCut;
        if pairs.is_none() {
            inbox.work.lock().paths.extend(early);
            // A scan can miss a node that changes while it runs, so only a later round may move the position.
            let has_scanned = self.catch_up().await?;
            let changed = inbox.changed();
            if has_scanned || inbox.work.lock().has_gap {
                inbox.wake.notify_one();
                return Ok(());
            }
            if !changed.is_empty() && options.takes_cuts {
                integrity = Integrity::InDoubt(covering(changed));
            }
        }
        let beat =
            Beat { id: Some(id), zxid: stat.mzxid, time: stat.mtime, writes: writes.stat.version };
        let end = RoundEnd { position: (term, writes.stat.mzxid), beat, integrity };
        let unfinished = self.copier.commit(pairs.unwrap_or_default(), &end).await?;
        let is_ahead = self.copier.replica.applied.newest > end.position.1;
        if is_ahead && before == Some(end.position) {
            // A client without `GlobalConn` has written. Setting `writes` gives that change a position.
            primary.set(options.writes(), "", Version::Any).await?;
        }
        if is_ahead || !unfinished.is_empty() {
            inbox.add(|work| work.mark(unfinished));
        }
        Ok(())
    }

    /// Whether the next round needs a scan, or has too many changes for a cut.
    fn is_far_behind(&self) -> bool {
        let mut work = self.inbox.work.lock();
        work.retries_skipped &= !self.copier.skipped.is_empty();
        work.has_gap || work.retries_skipped || work.paths.len() > MAX_CUT_PATHS
    }

    /// Copies all changes so far in chunks. Only nodes that change meanwhile may differ afterwards.
    ///
    /// Returns whether that took a scan.
    async fn catch_up(&mut self) -> Result<bool> {
        let cell = self.copier.cell;
        let copier = &mut self.copier;
        let options = &cell.options;
        let (work, tracker) = self.inbox.restart(options);
        self.tracker = tracker;
        let applied = &copier.replica.applied;
        let since = if applied.counters_lag { 0 } else { applied.beat.zxid };
        let mut scans = Vec::from_iter(work.has_gap.then(|| (options.top.clone(), since)));
        if work.retries_skipped {
            scans.extend(copier.skipped.drain(..).map(|path| (path, 0)));
        }
        let has_scans = !scans.is_empty();
        copier.copy_many(scans, Vec::from_iter(work.paths)).await.map(|()| has_scans)
    }
}

/// A subtree that is scanned slowly, so that the audit does not delay application calls in the same session.
struct BackgroundScan<'a>(Subtree<'a>);

impl Source for BackgroundScan<'_> {
    fn scope(&self) -> &Scope {
        &self.0.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
        self.0.entries(roots, ScanOptions { is_background: true, ..options })
    }
}
