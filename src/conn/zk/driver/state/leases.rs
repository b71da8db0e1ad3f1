//! `Leases`: the leases of a session. A lease proves that a node and its session are alive until a deadline.
//!
//! In every twelfth of the session timeout, one committed write renews all leases. It checks the leased nodes, in
//! rotation if there are many. Each node is also watched, so a deletion ends its lease at once. A lease that is
//! released soon needs neither a check nor a watch.
//!
//! An *unrenewed* lease has only the watch. It has no deadline, so it needs no periodic work: its release asks for one
//! sweep, which removes the watch.
//!
//! A session may have 100,000 leases, and all sessions share one thread. Work that is repeated by the clock can take
//! all the time that a busy machine gives that thread, so only `renewed` and `sweep` visit every lease regularly.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::oneshot;

use super::tasks::Tasks;
use crate::conn::Pending;
use crate::model::{
    ErrorKind, EventKind, Lease, LeaseSender, Loss, Moment, Reply, Request, Session, ZkPath,
};

/// How often leases are renewed within one session timeout.
const RENEWALS_PER_TIMEOUT: u32 = 12;
/// How long after its start a lease gets a watch.
const WATCH_DELAY: Duration = Duration::from_millis(50);
/// The longest time between two checks of deadlines. Timers stop while the machine is suspended;
/// the clock of `Moment` does not.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of nodes that one renewal checks.
const MAX_CHECKS_PER_WRITE: usize = 1000;
/// The limit for the total length of their paths, far below the largest request.
const MAX_CHECKED_BYTES: usize = 128 * 1024;
/// The time between two sweeps, for each leased node. A sweep visits all of them.
const SWEEP_INTERVAL_PER_NODE: Duration = Duration::from_micros(25);

/// The paths of leases, ordered by a time and then by the id of the lease.
type Schedule = BTreeMap<(Moment, u64), ZkPath>;

/// All leases of a session, and the schedule of their renewal. Dropping it ends them with `SessionEnded`.
#[derive(Default)]
pub(crate) struct Leases {
    by_path: HashMap<ZkPath, LeasedNode>,
    last_id: u64,
    /// The entries of `by_path` that are renewed, ordered by their last check.
    rotation: Schedule,
    /// When the next renewal is due.
    due: Option<Moment>,
    is_renewing: bool,
    /// When to look for expired and released leases. No lease expires earlier.
    next_sweep: Option<Moment>,
    /// The nodes that have no watch, ordered by when their watch is due. Some may have no lease any more.
    to_watch: Schedule,
    events: Tasks<LeaseEvent>,
}

/// The leases on one node, and the watch that detects its deletion for all of them.
struct LeasedNode {
    /// The id of its first lease, which distinguishes it from an earlier node at its path.
    id: u64,
    /// The transaction that created the node, if known.
    czxid: Option<i64>,
    /// The requested or active watch. Dropping it removes the watch.
    watch: Option<oneshot::Sender<()>>,
    leases: Vec<LeaseEntry>,
}

/// One lease on a node.
struct LeaseEntry {
    id: u64,
    /// When the last committed check was sent; `None` if the lease is never renewed.
    checked: Option<Moment>,
    sender: LeaseSender,
}

impl LeaseEntry {
    /// Whether the lease is renewed and not released.
    fn is_held(&self) -> bool {
        self.checked.is_some() && !self.sender.is_released()
    }

    /// Ends the lease. Calls `report` first, unless nobody relies on the lease.
    fn lose(&self, why: Loss, report: impl FnOnce()) {
        // A holder that has noticed the deadline by itself may have dropped the lease already.
        if self.is_held() || self.sender.is_unproven() {
            report();
        }
        self.sender.lose(why);
    }
}

/// An event that `Leases::on_event` must handle.
pub(crate) enum LeaseEvent {
    /// The watch on the `LeasedNode` with this path and id has ended.
    WatchEnded(ZkPath, u64, WatchOutcome),
    /// An unrenewed lease has ended.
    LeaseEnded,
}

pub(crate) enum WatchOutcome {
    Gone,
    /// The node has changed. The number is its `czxid`.
    Changed(i64),
    Failed,
    Withdrawn,
}

/// The time between two renewals.
pub(crate) fn renewal_interval(session: &Session) -> Duration {
    session.timeout() / RENEWALS_PER_TIMEOUT
}

impl Leases {
    /// Creates a lease on the node at `path`.
    ///
    /// `checked` is when the committed write was sent that proves it. Without one, the lease is never renewed.
    pub(crate) fn grant(
        &mut self,
        session: &Session,
        path: &ZkPath,
        czxid: Option<i64>,
        checked: Option<Moment>,
    ) -> Lease {
        self.last_id += 1;
        let id = self.last_id;
        let (sender, lease) = match checked {
            None => {
                let (sender, lease) = Lease::unrenewed(path.clone(), session.clone());
                self.events.push(sender.ended().map(|()| LeaseEvent::LeaseEnded).boxed());
                (sender, lease)
            }
            Some(checked) => {
                let until = session.valid_until();
                let due = checked.plus(renewal_interval(session));
                self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
                self.rotation.insert((checked, id), path.clone());
                self.sweep_by(until.min(Moment::after(self.sweep_interval())));
                Lease::channel(path.clone(), session.clone(), Some(until))
            }
        };
        self.forget_released(path);
        let known = self.by_path.get(path).and_then(|node| node.czxid);
        if known.is_some() && czxid > known {
            // The node of the other leases has been replaced, and its watch would end this lease, too.
            self.end(path, Loss::Deleted, || {});
        }
        let node = self.by_path.entry(path.clone()).or_insert_with(|| {
            self.to_watch.insert((Moment::after(WATCH_DELAY), id), path.clone());
            LeasedNode { id, czxid, watch: None, leases: Vec::new() }
        });
        node.leases.push(LeaseEntry { id, checked, sender });
        lease
    }

    /// Whether any lease needs renewals. One that has ended counts until the next sweep.
    pub(crate) fn has_renewed(&self) -> bool {
        !self.rotation.is_empty()
    }

    /// When a sweep, a new watch or a check of deadlines is due next.
    pub(crate) fn next_upkeep(&self, now: Moment) -> Option<Moment> {
        let next_watch = self.to_watch.keys().next().map(|(at, _)| *at);
        let next_check = self.has_renewed().then(|| now.plus(CHECK_INTERVAL));
        [self.next_sweep, next_watch, next_check].into_iter().flatten().min()
    }

    // --- renewals -----------------------------------------------------------------------------

    /// When the next renewal is due.
    pub(crate) fn renewal_due(&self) -> Option<Moment> {
        self.due
    }

    /// Whether a renewal is in flight.
    pub(crate) fn is_renewing(&self) -> bool {
        self.is_renewing
    }

    /// Starts a renewal, and returns the nodes to check. Returns `None` if one is in flight, or no lease needs it yet.
    pub(crate) fn start_renewal(&mut self, session: &Session, now: Moment) -> Option<Vec<ZkPath>> {
        if self.is_renewing || !self.has_renewed() {
            return None;
        }
        let interval = renewal_interval(session);
        let mut paths = Vec::new();
        let mut bytes = 0;
        self.due = Some(now.plus(interval));
        for (&(checked, id), path) in &self.rotation {
            let mut entries = self.by_path.get(path).into_iter().flat_map(|node| &node.leases);
            if !entries.any(|entry| entry.id == id && entry.is_held()) {
                continue;
            }
            // A new lease needs no renewal yet, and may be released before it does. All later ones are newer.
            if checked.plus(interval / 2) > now {
                self.due = Some(checked.plus(interval));
                break;
            }
            bytes += path.as_str().len();
            // The first path is taken however long it is, or it would block the rotation.
            if paths.len() == MAX_CHECKS_PER_WRITE || bytes > MAX_CHECKED_BYTES && !paths.is_empty()
            {
                break;
            }
            paths.push(path.clone());
        }
        self.is_renewing = !paths.is_empty();
        self.is_renewing.then_some(paths)
    }

    /// Extends all leases to `until`, because the check of `paths` that was sent at `sent` is committed.
    pub(crate) fn renewed(&mut self, paths: &[ZkPath], sent: Moment, until: Moment) {
        debug_assert!(self.is_renewing, "a renewal has outlived its connection");
        self.is_renewing = false;
        // The commit proves the session, so it also extends the leases whose nodes were not checked this time.
        for entry in self.by_path.values().flat_map(|node| &node.leases) {
            entry.sender.renew(until);
        }
        // The checked nodes move to the end of the rotation, so that the next renewal checks the others.
        for path in paths {
            for entry in self.by_path.get_mut(path).into_iter().flat_map(|node| &mut node.leases) {
                if let Some(checked) = entry.checked
                    && checked < sent
                {
                    self.rotation.remove(&(checked, entry.id));
                    self.rotation.insert((sent, entry.id), path.clone());
                    entry.checked = Some(sent);
                }
            }
        }
    }

    pub(crate) fn renewal_failed(&mut self) {
        self.is_renewing = false;
    }

    /// Forgets the renewal in flight. The next connection renews at once.
    pub(crate) fn disconnected(&mut self) {
        self.is_renewing = false;
        self.due = None;
    }

    /// Makes all leases end at `until` or earlier, unless they are renewed.
    pub(crate) fn shorten(&mut self, until: Moment) {
        for entry in self.by_path.values().flat_map(|node| &node.leases) {
            entry.sender.shorten(until);
        }
        self.sweep_by(until);
    }

    // --- ends ---------------------------------------------------------------------------------

    /// Ends the leases on the node at `path`. Calls `report` for each that was still held.
    pub(crate) fn end(&mut self, path: &ZkPath, why: Loss, report: impl Fn()) {
        let Some(mut node) = self.by_path.remove(path) else { return };
        retain(&mut node.leases, &mut self.rotation, |entry| {
            entry.lose(why, &report);
            false
        });
    }

    /// Ends the leases on the nodes that `request` of this session has deleted. That is no reason for a warning.
    pub(crate) fn deleted_by(&mut self, request: &Request) {
        for path in request.deleted_paths() {
            self.end(path, Loss::Deleted, || {});
        }
    }

    /// Ends the leases at and below `region`, as at the end of their session.
    pub(crate) fn end_in(&mut self, region: &ZkPath) {
        self.by_path.retain(|path, _| !path.is_in(region));
        self.rotation.retain(|_, path| !path.is_in(region));
    }

    /// Ends all leases with their session. Returns the paths of those that were still held.
    pub(crate) fn end_all(&mut self) -> Vec<ZkPath> {
        let mut held = Vec::new();
        for (path, node) in std::mem::take(self).by_path {
            held.extend(node.leases.iter().filter(|entry| entry.is_held()).map(|_| path.clone()));
        }
        held
    }

    /// Ends expired leases and forgets released ones, if that is due. Calls `report` for each held lease that ends.
    pub(crate) fn sweep(&mut self, now: Moment, report: impl Fn(&ZkPath)) {
        if self.next_sweep.is_some_and(|at| at <= now) {
            let mut next_sweep = now.plus(self.sweep_interval());
            self.by_path.retain(|path, node| {
                retain(&mut node.leases, &mut self.rotation, |entry| {
                    if let Some(until) = entry.sender.valid_until() {
                        if until <= now {
                            entry.lose(Loss::Unproven, || report(path));
                            return false;
                        }
                        next_sweep = next_sweep.min(until);
                    }
                    !entry.sender.is_released()
                });
                !node.leases.is_empty()
            });
            self.next_sweep = self.has_renewed().then_some(next_sweep);
        }
        if !self.has_renewed() {
            self.due = None;
        }
        if self.by_path.is_empty() {
            self.to_watch.clear();
        }
    }

    /// Forgets the released leases on the node at `path`. With the last lease, it forgets the node and its watch.
    fn forget_released(&mut self, path: &ZkPath) {
        let Some(node) = self.by_path.get_mut(path) else { return };
        retain(&mut node.leases, &mut self.rotation, |entry| !entry.sender.is_released());
        if node.leases.is_empty() {
            self.by_path.remove(path);
        }
    }

    fn sweep_by(&mut self, at: Moment) {
        self.next_sweep = Some(self.next_sweep.map_or(at, |next| next.min(at)));
    }

    fn sweep_interval(&self) -> Duration {
        let nodes = u32::try_from(self.by_path.len()).unwrap_or(u32::MAX);
        CHECK_INTERVAL.max(SWEEP_INTERVAL_PER_NODE * nodes)
    }

    // --- watches ------------------------------------------------------------------------------

    /// Sets the watches that are due. `exists_watch` sends the request for one node.
    pub(crate) fn set_watches(
        &mut self,
        now: Moment,
        mut exists_watch: impl FnMut(&ZkPath) -> Pending<Reply>,
    ) {
        while let Some(first) = self.to_watch.first_entry().filter(|it| it.key().0 <= now) {
            let ((_, id), path) = first.remove_entry();
            self.forget_released(&path);
            let Some(node) = self.by_path.get_mut(&path).filter(|node| node.id == id) else {
                continue;
            };
            let (keep, withdrawn) = oneshot::channel();
            node.watch = Some(keep);
            let czxid = node.czxid;
            let reply = exists_watch(&path);
            let watching = async move {
                let outcome = tokio::select! {
                    biased;
                    _ = withdrawn => WatchOutcome::Withdrawn,
                    outcome = await_change(reply, czxid) => outcome,
                };
                LeaseEvent::WatchEnded(path, id, outcome)
            };
            self.events.push(watching.boxed());
        }
    }

    /// Waits until an unrenewed lease or the watch on a leased node ends. Cancel-safe.
    pub(crate) async fn next_event(&mut self) -> LeaseEvent {
        self.events.next().await
    }

    /// Returns the path of the node if it is gone; the caller must then `end` its leases. Otherwise schedules the
    /// next watch or sweep.
    pub(crate) fn on_event(&mut self, session: &Session, event: LeaseEvent) -> Option<ZkPath> {
        let LeaseEvent::WatchEnded(path, id, outcome) = event else {
            // A released node is usually deleted before the sweep. That fires its watch, which saves removing it.
            self.sweep_by(Moment::after(self.sweep_interval()));
            return None;
        };
        let node = self.by_path.get_mut(&path).filter(|node| node.id == id)?;
        let next = match outcome {
            WatchOutcome::Gone => return Some(path),
            WatchOutcome::Changed(czxid) => {
                node.czxid = Some(czxid);
                Moment::now()
            }
            WatchOutcome::Failed => Moment::after(session.timeout() / 6),
            WatchOutcome::Withdrawn => return None,
        };
        node.watch = None;
        self.to_watch.insert((next, id), path);
        None
    }
}

/// Removes the entries that `keep` rejects, from `rotation` too.
fn retain(
    entries: &mut Vec<LeaseEntry>,
    rotation: &mut Schedule,
    mut keep: impl FnMut(&LeaseEntry) -> bool,
) {
    for entry in entries.extract_if(.., |entry| !keep(entry)) {
        if let Some(checked) = entry.checked {
            rotation.remove(&(checked, entry.id));
        }
    }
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
        // Without a watch (no `READ`, or too many watches), renewals or the owner's reads detect a deletion.
        Err(_) => WatchOutcome::Failed,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(600);

    /// Returns a session with `count` leases, which were checked at `start`.
    fn granted(count: usize, start: Moment) -> (Session, Leases, Vec<Lease>) {
        let (_, session) = Session::channel("nyc", 1, INTERVAL * RENEWALS_PER_TIMEOUT, 1, start);
        let mut leases = Leases::default();
        let paths = (0..count).map(|number| ZkPath::new(format!("/{number}")).unwrap());
        let held = paths.map(|path| leases.grant(&session, &path, None, Some(start))).collect();
        (session, leases, held)
    }

    #[test]
    fn new_and_released_leases_are_not_checked() {
        let start = Moment::now();
        let (session, mut leases, mut held) = granted(2, start);
        assert_eq!(leases.start_renewal(&session, start.plus(INTERVAL / 4)), None);
        assert_eq!(leases.renewal_due(), Some(start.plus(INTERVAL)));
        drop(held.remove(0));
        assert_eq!(
            leases.start_renewal(&session, start.plus(INTERVAL)),
            Some(vec![held[0].path().clone()])
        );
        assert_eq!(
            leases.start_renewal(&session, start.plus(INTERVAL * 2)),
            None,
            "one is in flight"
        );
    }

    #[test]
    fn a_renewal_extends_all_leases_and_checks_their_nodes_in_rotation() {
        let start = Moment::now();
        let (session, mut leases, held) = granted(2 * MAX_CHECKS_PER_WRITE, start);
        for (round, expected) in (1..=3).zip(held.chunks(MAX_CHECKS_PER_WRITE).cycle()) {
            let now = start.plus(INTERVAL * round);
            let until = now.plus(session.timeout());
            let paths = leases.start_renewal(&session, now).unwrap();
            assert!(paths.iter().eq(expected.iter().map(Lease::path)));
            leases.renewed(&paths, now, until);
            assert!(held.iter().all(|lease| lease.valid_until() == until));
        }
    }

    #[test]
    fn a_new_lease_at_the_end_of_a_long_rotation_does_not_hasten_renewals() {
        let start = Moment::now();
        let (session, mut leases, _held) = granted(2 * MAX_CHECKS_PER_WRITE, start);
        let _new =
            leases.grant(&session, &ZkPath::root(), None, Some(start.plus(INTERVAL * 3 / 4)));
        leases.start_renewal(&session, start.plus(INTERVAL));
        assert_eq!(leases.renewal_due(), Some(start.plus(INTERVAL * 2)));
    }

    #[test]
    fn ended_leases_know_why_and_leave_nothing_behind() {
        let (session, mut leases, mut held) = granted(4, Moment::now());
        let reports = Cell::new(0);
        drop(held.pop());
        leases.end(held[0].path(), Loss::Deleted, || reports.set(reports.get() + 1));
        leases.end_in(held[1].path());
        leases.sweep(session.valid_until(), |_| reports.set(reports.get() + 1));
        let losses: Vec<_> = held.iter().filter_map(Lease::loss).collect();
        assert_eq!(losses, [Loss::Deleted, Loss::SessionEnded, Loss::Unproven]);
        assert_eq!(reports.get(), 2);
        assert!(leases.rotation.is_empty() && leases.to_watch.is_empty());
        assert_eq!(leases.next_upkeep(Moment::now()), None);
    }

    /// Sets the watches that are due, with requests that get no reply. Returns their number.
    fn set_watches(leases: &mut Leases) -> usize {
        let mut requests = 0;
        leases.set_watches(Moment::after(WATCH_DELAY), |_| {
            requests += 1;
            Pending::new(std::future::pending())
        });
        requests
    }

    #[tokio::test]
    async fn unrenewed_leases_need_no_upkeep_until_they_are_dropped() {
        let (session, mut leases, _) = granted(0, Moment::now());
        let held = [(); 2].map(|()| leases.grant(&session, &ZkPath::root(), None, None));
        assert_eq!(set_watches(&mut leases), 1);
        assert_eq!(leases.start_renewal(&session, Moment::now()), None);
        for lease in held {
            assert_eq!((leases.next_upkeep(Moment::now()), leases.renewal_due()), (None, None));
            assert!(leases.by_path[lease.path()].watch.is_some());
            drop(lease);
            let event = leases.next_event().await;
            leases.on_event(&session, event);
            leases.sweep(leases.next_upkeep(Moment::now()).unwrap(), |_| panic!("a report"));
        }
        assert!(leases.by_path.is_empty());
        assert_eq!(leases.next_upkeep(Moment::now()), None);
    }

    #[tokio::test]
    async fn the_failed_watch_of_an_unrenewed_lease_is_retried() {
        let (session, mut leases, _) = granted(0, Moment::now());
        let _lease = leases.grant(&session, &ZkPath::root(), None, None);
        let refuse = |_: &ZkPath| Pending::ready(Err(ErrorKind::TooManyWatches.into()));
        leases.set_watches(Moment::after(WATCH_DELAY), refuse);
        let event = leases.next_event().await;
        leases.on_event(&session, event);
        let retry = leases.next_upkeep(Moment::now()).unwrap();
        assert!(retry.remaining() > INTERVAL);
    }

    #[test]
    fn a_later_node_at_the_same_path_gets_its_own_watch() {
        let (session, mut leases, _) = granted(0, Moment::now());
        let held = [1, 2].map(|czxid| {
            let lease = leases.grant(&session, &ZkPath::root(), Some(czxid), None);
            assert_eq!(set_watches(&mut leases), 1);
            lease
        });
        assert_eq!(held.each_ref().map(Lease::loss), [Some(Loss::Deleted), None]);
    }

    #[tokio::test]
    async fn one_watch_finds_a_deletion_for_all_leases_on_a_node() {
        let (session, mut leases, held) = granted(1, Moment::now());
        let second = leases.grant(&session, held[0].path(), None, None);
        let mut requests = 0;
        leases.set_watches(Moment::after(WATCH_DELAY), |_| {
            requests += 1;
            Pending::ready(Ok(Reply::Exists(None, None)))
        });
        assert_eq!(requests, 1);
        let event = leases.next_event().await;
        assert_eq!(leases.on_event(&session, event).as_ref(), Some(second.path()));
    }
}
