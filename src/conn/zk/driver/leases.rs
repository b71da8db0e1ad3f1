//! Renews and ends the leases of a `ZkConn`. A lease proves that a node and its session are alive until a deadline.
//!
//! In every twelfth of the session timeout, one committed write renews all leases. It checks the leased nodes, in
//! rotation if there are many. Each node is also watched, so a deletion ends its lease at once. A lease that is
//! released soon needs neither a check nor a watch.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;

use super::Driver;
use crate::conn::Pending;
use crate::conn::zk::client::ServerReply;
use crate::conn::zk::queue::Job;
use crate::conn::zk::report::SessionReporter;
use crate::model::{
    Deadline, Error, ErrorKind, EventKind, Lease, LeaseFrom, LeaseSender, LeaveWatch, Loss,
    MultiOp, Op, Reply, Request, Session, Version, ZkPath,
};

/// How often leases are renewed within one session timeout.
const RENEWALS_PER_TIMEOUT: u32 = 12;
/// How long after its start a lease gets a watch.
const WATCH_DELAY: Duration = Duration::from_millis(50);
/// The longest time between two checks of deadlines. Timers stop while the machine is suspended;
/// the clock of `Deadline` does not.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of nodes that one renewal checks.
const MAX_CHECKS_PER_WRITE: usize = 1000;
/// The limit for the total length of their paths, far below the largest request.
const MAX_CHECKED_BYTES: usize = 128 * 1024;
/// The time between two sweeps, for each leased node. A sweep visits all of them.
const SWEEP_INTERVAL_PER_NODE: Duration = Duration::from_micros(25);

/// All leases of a session, and the schedule of their renewal.
#[derive(Default)]
pub(super) struct Leases {
    by_path: HashMap<ZkPath, Vec<LeaseEntry>>,
    next_id: u64,
    /// When the next renewal is due.
    due: Option<Deadline>,
    /// Whether a renewal is in flight.
    pub(super) is_renewing: bool,
    /// When to look for expired and released leases. No lease expires earlier.
    next_sweep: Option<Deadline>,
    /// The leases that have no watch, ordered by when their watch is due.
    to_watch: BTreeMap<(Deadline, u64), ZkPath>,
    watching: FuturesUnordered<BoxFuture<'static, (ZkPath, u64, WatchOutcome)>>,
}

/// One lease on a node.
struct LeaseEntry {
    id: u64,
    /// The transaction that created the node, if known.
    czxid: Option<i64>,
    /// When the last committed check was sent; `None` if the lease is never renewed.
    checked: Option<Deadline>,
    sender: LeaseSender,
    /// The requested or active watch that detects the deletion of the node. Dropping it removes the watch.
    watch: Option<oneshot::Sender<()>>,
}

impl LeaseEntry {
    /// Whether the lease is renewed and not released.
    fn is_held(&self) -> bool {
        self.checked.is_some() && !self.sender.is_released()
    }
}

/// An event of the watch on a leased node.
pub(super) enum WatchOutcome {
    Gone,
    /// The node has changed. The number is its `czxid`.
    Changed(i64),
    Failed,
    Withdrawn,
}

impl Leases {
    /// The paths of all leases that are renewed and not released.
    pub(super) fn into_paths(self) -> Vec<ZkPath> {
        let held = self.entries().filter(|(_, entry)| entry.is_held());
        held.map(|(path, _)| path.clone()).collect()
    }

    fn entries(&self) -> impl Iterator<Item = (&ZkPath, &LeaseEntry)> {
        self.by_path.iter().flat_map(|(path, entries)| entries.iter().map(move |it| (path, it)))
    }

    /// Ends the leases at and below `region`, as at the end of their session.
    pub(super) fn end_in(&mut self, region: &ZkPath) {
        self.by_path.retain(|path, _| !path.is_in(region));
    }

    /// Ends the leases on the nodes that `request` of this session has deleted. That is no reason for a warning.
    pub(super) fn deleted_by(&mut self, request: &Request) {
        for path in request.deleted_paths() {
            for entry in self.by_path.remove(path).unwrap_or_default() {
                entry.sender.lose(Loss::Deleted);
            }
        }
    }

    /// Resets the state after the connection broke. The next connection renews at once.
    pub(super) fn disconnected(&mut self) {
        self.is_renewing = false;
        self.due = None;
    }

    /// Makes all leases end at `until` or earlier, unless they are renewed.
    pub(super) fn shorten(&mut self, until: Deadline) {
        self.entries().for_each(|(_, entry)| entry.sender.shorten(until));
        self.sweep_by(until);
    }

    fn sweep_by(&mut self, at: Deadline) {
        self.next_sweep = Some(self.next_sweep.map_or(at, |next| next.min(at)));
    }

    fn sweep_interval(&self) -> Duration {
        let nodes = u32::try_from(self.by_path.len()).unwrap_or(u32::MAX);
        CHECK_INTERVAL.max(SWEEP_INTERVAL_PER_NODE * nodes)
    }

    /// Returns the nodes that a renewal checks now, and when the next renewal is due.
    fn plan_renewal(&self, interval: Duration) -> (Vec<ZkPath>, Deadline) {
        let now = Deadline::now();
        let (mut oldest, mut next) = (Vec::new(), now.plus(interval));
        for (path, entry) in self.entries() {
            match entry.checked.filter(|_| entry.is_held()) {
                // A new lease needs no renewal yet, and may be released before it does.
                Some(checked) if checked.plus(interval / 2) > now => {
                    next = next.min(checked.plus(interval));
                }
                Some(checked) => oldest.push((checked, path)),
                None => {}
            }
        }
        if oldest.len() > MAX_CHECKS_PER_WRITE {
            oldest.select_nth_unstable_by_key(MAX_CHECKS_PER_WRITE, |(checked, _)| *checked);
            oldest.truncate(MAX_CHECKS_PER_WRITE);
        }
        oldest.sort_unstable_by_key(|(checked, _)| *checked);
        let (mut paths, mut bytes) = (Vec::new(), 0);
        for (_, path) in oldest {
            bytes += path.as_str().len();
            if bytes > MAX_CHECKED_BYTES && !paths.is_empty() {
                break;
            }
            paths.push(path.clone());
        }
        (paths, next)
    }

    /// The next event of a watch on a leased node. Never resolves if there is no watch.
    pub(super) async fn next_outcome(&mut self) -> (ZkPath, u64, WatchOutcome) {
        match self.watching.next().await {
            Some(watched) => watched,
            None => std::future::pending().await,
        }
    }
}

impl Driver {
    /// The reply to a request for a lease, if no server is needed.
    pub(super) fn local_lease(&mut self, request: &Request) -> Option<Reply> {
        let Op::Lease { from, czxid } = request.op else { return None };
        let session = self.live_session.as_ref().map(|live| live.session.clone())?;
        if session.is_read_only() {
            return None;
        }
        let sent = session.last_commit();
        match from {
            LeaseFrom::Nothing => {
                let (sender, lease) = Lease::unrenewed(request.path.clone(), session);
                self.add_lease(&request.path, czxid, None, sender);
                Some(Reply::Lease(lease))
            }
            LeaseFrom::LastWrite
                if !sent.plus(session.timeout() / RENEWALS_PER_TIMEOUT).is_past() =>
            {
                Some(self.lease(&request.path, czxid, sent))
            }
            LeaseFrom::LastWrite | LeaseFrom::Check => None,
        }
    }

    /// Creates a lease on the node at `path`, based on a committed write that was sent at `sent`.
    pub(super) fn lease(&mut self, path: &ZkPath, czxid: Option<i64>, sent: Deadline) -> Reply {
        let Some(live) = &self.live_session else { return Reply::Done };
        let session = live.session.clone();
        let next = sent.plus(session.timeout() / RENEWALS_PER_TIMEOUT);
        let until = session.valid_until();
        let (sender, lease) = Lease::channel(path.clone(), session, Some(until));
        self.add_lease(path, czxid, Some(sent), sender);
        self.leases.due = Some(self.leases.due.map_or(next, |due| due.min(next)));
        self.schedule_timer(next);
        Reply::Lease(lease)
    }

    fn add_lease(
        &mut self,
        path: &ZkPath,
        czxid: Option<i64>,
        checked: Option<Deadline>,
        sender: LeaseSender,
    ) {
        let leases = &mut self.leases;
        leases.next_id += 1;
        let (id, at) = (leases.next_id, Deadline::after(WATCH_DELAY));
        let sweep_at = Deadline::after(leases.sweep_interval());
        leases.sweep_by(sender.valid_until().map_or(sweep_at, |until| until.min(sweep_at)));
        leases.to_watch.insert((at, id), path.clone());
        let entries = leases.by_path.entry(path.clone()).or_default();
        entries.retain(|entry| !entry.sender.is_released());
        entries.push(LeaseEntry { id, czxid, checked, sender, watch: None });
        self.schedule_timer(at);
    }

    /// Ends expired leases, renews the others when due, and watches new ones. Returns when to call
    /// it again.
    pub(super) fn check_leases(&mut self) -> Option<Deadline> {
        if self.leases.next_sweep.is_some_and(Deadline::is_past) {
            self.sweep_leases();
        }
        if self.leases.by_path.is_empty() {
            self.leases.due = None;
            self.leases.to_watch.clear();
            return None;
        }
        if self.leases.due.is_some_and(Deadline::is_past) {
            self.renew();
        }
        if let Some(session) = self.live_session.as_ref().map(|live| live.session.id()) {
            self.watch_leases(session);
        }
        let Leases { due, next_sweep, to_watch, .. } = &self.leases;
        // An overdue renewal waits for a reply or a connection.
        let due = due.filter(|due| !due.is_past());
        let next_watch = to_watch.keys().next().map(|(at, _)| *at);
        [due, *next_sweep, next_watch, Some(Deadline::after(CHECK_INTERVAL))]
            .into_iter()
            .flatten()
            .min()
    }

    /// Ends expired leases, and forgets released ones.
    fn sweep_leases(&mut self) {
        let session = self.live_session.as_ref().map(|live| &live.session);
        let now = Deadline::now();
        let mut next_sweep = now.plus(self.leases.sweep_interval());
        self.leases.by_path.retain(|path, entries| {
            entries.retain(|entry| match entry.sender.valid_until() {
                Some(until) if until <= now => {
                    lose(&self.report, session, path, entry, Loss::Unproven);
                    false
                }
                until => {
                    next_sweep = until.map_or(next_sweep, |until| until.min(next_sweep));
                    !entry.sender.is_released()
                }
            });
            !entries.is_empty()
        });
        self.leases.next_sweep = Some(next_sweep);
    }

    /// Sends the write that renews all leases, unless one is pending or all leases are new.
    pub(super) fn renew(&mut self) {
        let Some(live) = &self.live_session else { return };
        if self.leases.is_renewing || self.link.client().is_none() {
            return;
        }
        let (paths, next) = self.leases.plan_renewal(live.session.timeout() / RENEWALS_PER_TIMEOUT);
        self.leases.due = Some(next);
        self.schedule_timer(next);
        if paths.is_empty() {
            return;
        }
        self.leases.is_renewing = true;
        let sent = Deadline::now();
        let check = |path: &ZkPath| MultiOp::Check { path: path.clone(), version: Version::Any };
        let checks = Op::Multi(paths.iter().map(check).collect());
        self.send_internal(checks, ZkPath::root(), move |driver, result| {
            driver.renewed(sent, &paths, result);
        });
    }

    fn renewed(&mut self, sent: Deadline, paths: &[ZkPath], result: Result<ServerReply, Error>) {
        self.leases.is_renewing = false;
        let Some(live) = &self.live_session else { return };
        match result {
            Ok(_) => {
                live.sender.committed(sent);
                let until = live.session.valid_until();
                self.leases.entries().for_each(|(_, entry)| entry.sender.renew(until));
                for path in paths {
                    for entry in self.leases.by_path.get_mut(path).into_iter().flatten() {
                        entry.checked = entry.checked.map(|checked| checked.max(sent));
                    }
                }
            }
            // A broken connection proves nothing. The next connection renews at once.
            Err(err) if err.kind() == ErrorKind::ConnectionLoss => {}
            Err(err) => {
                // The node is gone or unreadable. Check the others again.
                if let Some(path) = err.index().and_then(|index| paths.get(index)) {
                    let is_gone = err.kind() == ErrorKind::NoNode;
                    self.end_leases(path, if is_gone { Loss::Deleted } else { Loss::Unproven });
                    self.renew();
                }
            }
        }
    }

    /// Ends the leases on the node at `path`.
    pub(super) fn end_leases(&mut self, path: &ZkPath, why: Loss) {
        let session = self.live_session.as_ref().map(|live| &live.session);
        let Some(entries) = self.leases.by_path.remove(path) else { return };
        // The event of a deletion comes before its reply.
        let mut pending = self.sent.values().chain(self.unresolved.values());
        let is_intended =
            pending.any(|job| job.request.deleted_paths().any(|deleted| deleted == path));
        for entry in entries {
            if is_intended {
                entry.sender.lose(why);
            } else {
                lose(&self.report, session, path, &entry, why);
            }
        }
    }

    // --- watches ------------------------------------------------------------------------------

    fn watch_leases(&mut self, session: i64) {
        let now = Deadline::now();
        while let Some(first) = self.leases.to_watch.first_entry().filter(|it| it.key().0 <= now) {
            let ((_, id), path) = first.remove_entry();
            let Some(entries) = self.leases.by_path.get_mut(&path) else { continue };
            entries.retain(|entry| !entry.sender.is_released());
            let is_watched = entries.iter().any(|entry| entry.watch.is_some());
            let Some(entry) = entries.iter_mut().find(|entry| entry.id == id) else { continue };
            // One watch serves all leases on a node.
            if is_watched {
                self.leases.to_watch.insert((now.plus(CHECK_INTERVAL), id), path);
                continue;
            }
            let (keep, withdrawn) = oneshot::channel();
            entry.watch = Some(keep);
            let czxid = entry.czxid;
            let mut request = Request::new(Op::Exists(LeaveWatch::Yes), path.clone());
            request.session = Some(session);
            let (mut job, result) = Job::new(request, None);
            job.meter = Some((self.meters.clone(), Instant::now()));
            self.next_seq += 1;
            self.queue.insert(self.next_seq, job);
            self.leases.watching.push(
                async move {
                    tokio::select! {
                        biased;
                        _ = withdrawn => (path, id, WatchOutcome::Withdrawn),
                        watched = await_change(result, czxid) => (path, id, watched),
                    }
                }
                .boxed(),
            );
        }
    }

    /// Ends the lease if its node is gone; otherwise sets the next watch.
    pub(super) fn on_lease_watch(&mut self, path: ZkPath, id: u64, watched: WatchOutcome) {
        let Some(session) = self.live_session.as_ref().map(|live| &live.session) else { return };
        let mut entries = self.leases.by_path.get_mut(&path).into_iter().flatten();
        let Some(entry) = entries.find(|entry| entry.id == id) else { return };
        let next = match watched {
            WatchOutcome::Gone => return self.end_leases(&path, Loss::Deleted),
            WatchOutcome::Changed(czxid) => {
                entry.czxid = Some(czxid);
                Deadline::now()
            }
            WatchOutcome::Failed => Deadline::after(session.timeout() / 6),
            WatchOutcome::Withdrawn => return,
        };
        entry.watch = None;
        self.leases.to_watch.insert((next, id), path);
        self.schedule_timer(next);
    }
}

/// Ends a lease. Reports the loss unless the lease was released before.
fn lose(
    report: &SessionReporter,
    session: Option<&Session>,
    path: &ZkPath,
    entry: &LeaseEntry,
    why: Loss,
) {
    if entry.is_held() {
        report.lease_lost(session, path, why);
    }
    entry.sender.lose(why);
}

/// Waits for the watch in `result` to fire. A node with another `czxid` counts as gone.
async fn await_change(result: Pending<Reply>, czxid: Option<i64>) -> WatchOutcome {
    match result.await {
        Ok(Reply::Exists(Some(stat), Some(watch)))
            if czxid.is_none_or(|czxid| czxid == stat.czxid) =>
        {
            match watch.await.kind {
                EventKind::Deleted => WatchOutcome::Gone,
                // The end of the session ends all leases.
                EventKind::SessionEnded => WatchOutcome::Withdrawn,
                _ => WatchOutcome::Changed(stat.czxid),
            }
        }
        Ok(_) => WatchOutcome::Gone,
        Err(err) if matches!(err.kind(), ErrorKind::SessionExpired | ErrorKind::Closed) => {
            WatchOutcome::Withdrawn
        }
        // Without a watch (no `READ`, or too many watches), renewals detect the deletion of the node.
        Err(_) => WatchOutcome::Failed,
    }
}
