//! Renews and ends the leases of a `ZkConn`. A lease proves until a deadline that a node and its session
//! live.
//!
//! In every twelfth of the session timeout, one write checks all leased nodes. Each node is also watched, so
//! a deletion ends its lease at once. A lease that is released soon needs neither a check nor a watch.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;

use super::Driver;
use crate::conn::Pending;
use crate::conn::zk::exec::Answer;
use crate::conn::zk::queue::Job;
use crate::deadline::Deadline;
use crate::error::{Error, ErrorKind};
use crate::lease::{Lease, LeaseSender, Loss};
use crate::node::Version;
use crate::path::ZkPath;
use crate::request::{LeaseFrom, LeaveWatch, MultiOp, Op, Reply, Request};
use crate::watch::EventKind;

/// How often leases are renewed within one session timeout.
const RENEWALS_PER_TIMEOUT: u32 = 12;
/// How long after its start a lease gets a watch.
const WATCH_DELAY: Duration = Duration::from_millis(50);
/// The longest time between two checks of deadlines. Timers stop while the machine is suspended;
/// the clock of deadlines does not.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The limit for nodes that one renewal write checks.
const MAX_CHECKS_PER_WRITE: usize = 1000;

/// All leases of a session, and the schedule of their renewal.
#[derive(Default)]
pub(super) struct Leases {
    entries: Vec<Entry>,
    next_id: u64,
    /// When the next renewal is due.
    due: Option<Deadline>,
    /// Writes of the current renewal that are not answered.
    in_flight: usize,
    watching: FuturesUnordered<BoxFuture<'static, (u64, WatchOutcome)>>,
}

/// One lease on a node.
struct Entry {
    id: u64,
    path: ZkPath,
    /// The transaction that created the node, if known.
    czxid: Option<i64>,
    /// When the last committed check was sent; `None` if the lease is never renewed.
    checked: Option<Deadline>,
    sender: LeaseSender,
    watch: NodeWatch,
}

/// The state of the watch that detects the deletion of a leased node.
enum NodeWatch {
    /// No watch yet; set one at this time.
    At(Deadline),
    /// Requested or active. Dropping the sender removes the watch.
    Active { _keep: oneshot::Sender<()> },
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
        let held = |entry: &Entry| entry.checked.is_some() && !entry.sender.is_released();
        self.entries.into_iter().filter(held).map(|entry| entry.path).collect()
    }

    /// Ends the leases at and below `region`, as at the end of their session.
    pub(super) fn end_in(&mut self, region: &ZkPath) {
        self.entries.retain(|entry| !entry.path.is_in(region));
    }

    /// Resets the state after the connection broke. The next connection renews at once.
    pub(super) fn disconnected(&mut self) {
        self.in_flight = 0;
        self.due = None;
    }

    /// The next event of a watch on a leased node. Never resolves if there is no watch.
    pub(super) async fn next_outcome(&mut self) -> (u64, WatchOutcome) {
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
        self.leases.next_id += 1;
        let (id, at) = (self.leases.next_id, Deadline::after(WATCH_DELAY));
        let watch = NodeWatch::At(at);
        self.leases.entries.push(Entry { id, path: path.clone(), czxid, checked, sender, watch });
        self.schedule_timer(at);
    }

    /// Ends expired leases, renews the others when due, and watches new ones. Returns when to call
    /// it again.
    pub(super) fn check_leases(&mut self) -> Option<Deadline> {
        self.end_leases_if(Loss::Unproven, |entry| {
            entry.sender.valid_until().is_some_and(Deadline::is_past)
        });
        self.leases.entries.retain(|entry| !entry.sender.is_released());
        if self.leases.entries.is_empty() {
            self.leases.due = None;
            return None;
        }
        if self.leases.due.is_some_and(Deadline::is_past) {
            self.renew();
        }
        if let Some(session) = self.live_session.as_ref().map(|live| live.session.id()) {
            self.watch_leases(session);
        }
        let entries = self.leases.entries.iter();
        let times = entries.flat_map(|entry| {
            let watch = match entry.watch {
                NodeWatch::At(at) => Some(at),
                NodeWatch::Active { .. } => None,
            };
            entry.sender.valid_until().into_iter().chain(watch)
        });
        let next_check = Deadline::after(CHECK_INTERVAL);
        times
            .chain(self.leases.due)
            .chain([next_check])
            .filter(|at| !at.is_past())
            .min()
            .or(Some(next_check))
    }

    /// Checks all leased nodes, unless such a check is pending.
    pub(super) fn renew(&mut self) {
        let Some(live) = &self.live_session else { return };
        if self.leases.in_flight > 0 || self.link.client().is_none() {
            return;
        }
        let interval = live.session.timeout() / RENEWALS_PER_TIMEOUT;
        let (mut paths, mut next) = (Vec::new(), Deadline::after(interval));
        for entry in &self.leases.entries {
            match entry.checked.filter(|_| !entry.sender.is_released()) {
                // Skip a recently checked lease. A new one may be released before the check arrives, and its
                // missing node would fail the whole multi.
                Some(checked) if !checked.plus(interval / 2).is_past() => {
                    next = next.min(checked.plus(interval))
                }
                Some(_) => paths.push(entry.path.clone()),
                None => {}
            }
        }
        self.leases.due = Some(next);
        for batch in paths.chunks(MAX_CHECKS_PER_WRITE) {
            self.leases.in_flight += 1;
            let (sent, paths) = (Deadline::now(), batch.to_vec());
            let check =
                |path: &ZkPath| MultiOp::Check { path: path.clone(), version: Version::Any };
            let checks = Op::Multi(paths.iter().map(check).collect());
            self.send_internal(checks, ZkPath::root(), move |driver, answer| {
                driver.renewed(sent, &paths, answer);
            });
        }
        self.schedule_timer(next);
    }

    fn renewed(&mut self, sent: Deadline, paths: &[ZkPath], answer: Result<Answer, Error>) {
        self.leases.in_flight = self.leases.in_flight.saturating_sub(1);
        let Some(session) = self.live_session.as_ref().map(|live| live.session.clone()) else {
            return;
        };
        match answer {
            Ok(_) => {
                if let Some(live) = &self.live_session {
                    live.sender.committed(sent);
                }
                let until = session.valid_until();
                let paths: HashSet<&ZkPath> = paths.iter().collect();
                for entry in &mut self.leases.entries {
                    if paths.contains(&entry.path) && entry.checked.is_some() {
                        entry.checked = entry.checked.max(Some(sent));
                        entry.sender.renew(until);
                    }
                }
            }
            // A broken connection proves nothing. The next one checks all nodes at once.
            Err(err) if err.kind() == ErrorKind::ConnectionLoss => {}
            Err(err) => {
                // The node is gone or may not be read. Check the others again.
                if let Some(path) = err.index().and_then(|index| paths.get(index)) {
                    let is_gone = err.kind() == ErrorKind::NoNode;
                    let why = if is_gone { Loss::Deleted } else { Loss::Unproven };
                    self.end_leases(path.as_str(), why);
                    self.renew();
                }
            }
        }
    }

    /// Ends the leases on the node at `path`.
    pub(super) fn end_leases(&mut self, path: &str, why: Loss) {
        self.end_leases_if(why, |entry| entry.path.as_str() == path);
    }

    /// Ends leases. Reports the loss of those that were not released before.
    fn end_leases_if(&mut self, why: Loss, is_lost: impl Fn(&Entry) -> bool) {
        let session = self.live_session.as_ref().map(|live| &live.session);
        for entry in self.leases.entries.extract_if(.., |entry| is_lost(entry)) {
            if !entry.sender.is_released() && entry.checked.is_some() {
                self.report.lease_lost(session, &entry.path, why);
            }
            entry.sender.lose(why);
        }
    }

    // --- watches ------------------------------------------------------------------------------

    fn watch_leases(&mut self, session: i64) {
        let entries = self.leases.entries.iter();
        let active = entries.filter(|entry| matches!(entry.watch, NodeWatch::Active { .. }));
        let mut watched: HashSet<ZkPath> = active.map(|entry| entry.path.clone()).collect();
        let mut to_watch = Vec::new();
        for entry in &mut self.leases.entries {
            if !matches!(entry.watch, NodeWatch::At(at) if at.is_past()) {
                continue;
            }
            // One watch serves all leases on a node.
            if !watched.insert(entry.path.clone()) {
                entry.watch = NodeWatch::At(Deadline::after(CHECK_INTERVAL));
            } else {
                let (keep, withdrawn) = oneshot::channel();
                entry.watch = NodeWatch::Active { _keep: keep };
                to_watch.push((entry.id, entry.path.clone(), entry.czxid, withdrawn));
            }
        }
        for (id, path, czxid, withdrawn) in to_watch {
            let mut request = Request::new(Op::Exists(LeaveWatch::Yes), path);
            request.session = Some(session);
            let (mut job, answer) = Job::new(request, None);
            job.meter = Some((self.meters.clone(), Instant::now()));
            self.next_seq += 1;
            self.queue.insert(self.next_seq, job);
            self.leases.watching.push(
                async move {
                    tokio::select! {
                        biased;
                        _ = withdrawn => (id, WatchOutcome::Withdrawn),
                        watched = await_change(answer, czxid) => (id, watched),
                    }
                }
                .boxed(),
            );
        }
    }

    /// Ends the lease if its node is gone; otherwise sets the next watch.
    pub(super) fn on_lease_watch(&mut self, id: u64, watched: WatchOutcome) {
        let Some(session) = self.live_session.as_ref().map(|live| &live.session) else { return };
        let Some(entry) = self.leases.entries.iter_mut().find(|entry| entry.id == id) else {
            return;
        };
        let next = match watched {
            WatchOutcome::Gone => {
                let path = entry.path.clone();
                return self.end_leases(path.as_str(), Loss::Deleted);
            }
            WatchOutcome::Changed(czxid) => {
                entry.czxid = Some(czxid);
                Deadline::now()
            }
            WatchOutcome::Failed => Deadline::after(session.timeout() / 6),
            WatchOutcome::Withdrawn => return,
        };
        entry.watch = NodeWatch::At(next);
        self.schedule_timer(next);
    }
}

/// Waits for the watch in `answer` to fire. A node with another `czxid` counts as gone.
async fn await_change(answer: Pending<Reply>, czxid: Option<i64>) -> WatchOutcome {
    match answer.await {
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
        // Without a watch (no `READ`, or too many watches), renewals detect the end of the node.
        Err(_) => WatchOutcome::Failed,
    }
}
