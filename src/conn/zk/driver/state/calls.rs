//! `Calls`: the calls of a `ZkConn` that have not finished, and the order in which they are sent.
//!
//! ```text
//!  push ──▶ unsent ─────── sent ──────▶ in flight ──── replied ────▶ completed
//!            ▲ ▲                          │   │                         ▲
//!            │ └─ throttled, or a read's ─┘   │ a write's reply         │ applied,
//!            │    reply was lost              ▼ was lost                │ or unknown
//!            └──────── not applied ─────── unresolved ──────────────────┘
//! ```
//!
//! Each call has a sequence number, `seq`, and keeps it when it goes back. So it is sent before later calls.
//!
//! - *Bulk reads*, such as scans, are scheduled by `Reads`.
//! - All other calls are *single* calls. They form one FIFO, which stops while a fixed limit in flight is reached.
//! - A *release* deletes a guard's node or an ephemeral node of the session, so it may hand a lock to another client.
//! - A [`Line`] is the part of the queue for calls that wait for the same thing.
//! - The driver is *cautious* for a while after the server has throttled a call; see [`Throttle`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::MAX_IN_FLIGHT;
use super::throttle::Throttle;
use crate::conn::engine::unsent::{Line, UnsentCalls};
use crate::conn::engine::zxids::SeenZxids;
use crate::conn::zk::queue::{Job, Sending};
use crate::conn::zk::read_limits::{Load, nodes_in};
use crate::model::origin::Origin;
use crate::model::{
    Caller, DEFAULT_TIMEOUT, ErrorKind, Moment, Order, Reply, Request, Scheduling, ZkPath,
};

/// The most nodes and lists that single calls read at a time.
const MAX_NODES_IN_FLIGHT: usize = 2000;
/// The most bytes of their requests. A renewal waits behind that upload.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;
/// The last attempt of a large write counts this many times. So a write that exceeds a server's default limit is then sent
/// alone, and does not use up the attempts of the writes beside it.
const LAST_ATTEMPT_WEIGHT: usize = 8;

/// All unfinished calls. A call is *pending* while it is in flight or unresolved.
#[derive(Default)]
pub(crate) struct Calls {
    unsent: UnsentCalls<Sending>,
    in_flight: BTreeMap<u64, Box<Job>>,
    /// The calls in flight whose results a later write may need.
    awaited: HashMap<Caller, BTreeSet<u64>>,
    /// The idempotent writes among them, by their nodes and by whether they only overwrite data.
    idempotent: BTreeSet<(ZkPath, bool, u64)>,
    /// What the calls in flight count as, by their line.
    loads: [Load; Line::COUNT],
    /// The writes in flight, so that a lost read need not examine the other reads.
    writes: BTreeSet<u64>,
    /// When a reply, or a part of one, has last arrived. It shows whether a connection is only slow.
    last_reply: Option<Moment>,
    /// Writes whose replies were lost, until their outcomes are resolved.
    unresolved: BTreeMap<u64, Box<Job>>,
    last_seq: u64,
    throttle: Throttle,
    /// Shared with the tasks that resolve outcomes.
    zxids: Arc<Mutex<SeenZxids>>,
}

/// Postpones a passed deadline of `job`, if its timeout starts again with each reply. Returns the deadline.
///
/// Postponing stops two timeouts after an attempt was first lost. Otherwise the call could be repeated forever while
/// other calls succeed.
fn postpone_deadline(job: &mut Job, last_reply: Option<Moment>, now: Moment) -> Moment {
    if job.request.deadline() <= now
        && let Some((timeout, replied)) = job.state.idle_timeout.zip(last_reply)
        && job.state.first_lost.is_none_or(|at| now < at.plus(timeout.saturating_mul(2)))
    {
        job.request = Arc::new(Request::clone(&job.request).with_deadline(replied.plus(timeout)));
    }
    job.request.deadline()
}

/// Whether `job` is a write whose outcome a reconnect could make unknown.
fn needs_its_reply(job: &Job) -> bool {
    job.request.op.is_write() && !job.kind.rules().may_repeat && !job.is_withdrawn()
}

/// What the single call `job` counts as.
pub(super) fn single_load(job: &Job) -> Load {
    let weight = if job.is_last_attempt() { LAST_ATTEMPT_WEIGHT } else { 1 };
    let bytes = job.request.wire_size().saturating_mul(weight);
    Load { requests: 1, nodes: nodes_in(&job.request), bytes }
}

/// The entries of the call `seq` in `Calls::idempotent`.
fn idempotent_keys(seq: u64, job: &Job) -> impl Iterator<Item = (ZkPath, bool, u64)> {
    let is_indexed = job.request.op.is_write() && job.kind.rules().may_repeat;
    let paths = if is_indexed { job.request.paths() } else { Vec::new() };
    let only_overwrites = job.request.only_overwrites();
    paths.into_iter().map(move |path| (path.clone(), only_overwrites, seq))
}

/// When unsent calls may be sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SendTurn {
    Now,
    At(Moment),
    /// There are none, or they wait for pending calls.
    NotYet,
}

impl Calls {
    // --- unsent -------------------------------------------------------------------------------

    /// Queues a new call.
    pub(crate) fn push(&mut self, job: Box<Job>) {
        self.last_seq += 1;
        self.unsent.insert(self.last_seq, job);
    }

    /// Puts a call back into the queue, at its old position.
    pub(crate) fn put_back(&mut self, seq: u64, job: Box<Job>) {
        self.unsent.insert(seq, job);
    }

    /// The sequence number of the newest call.
    pub(crate) fn last_seq(&self) -> u64 {
        self.last_seq
    }

    pub(crate) fn next_turn(&mut self, now: Moment) -> SendTurn {
        if self.in_flight.is_empty() {
            self.throttle.clear_repeated();
        }
        let has_room = self.throttle.has_room(self.in_flight.len());
        // An unresolved write may have to be sent again, and no call may overtake it.
        if !has_room || self.has_unresolved() || self.unsent.is_empty() {
            return SendTurn::NotYet;
        }
        self.throttle.paused_until(now).map_or(SendTurn::Now, SendTurn::At)
    }

    /// The head of the FIFO: the first single call that needs no earlier result.
    pub(crate) fn first_single(&self, now: Moment) -> Option<u64> {
        self.unsent.first_single(|seq, write| self.must_wait(seq, write, now))
    }

    /// Whether single calls that count as `load` fit the limits. A larger request is sent alone.
    pub(super) fn has_room(&self, load: Load) -> bool {
        let mut total = self.load(Line::Single);
        total.add(self.load(Line::Release));
        if total.requests == 0 {
            return true;
        }
        total.add(load);
        total.requests <= MAX_IN_FLIGHT
            && total.nodes <= MAX_NODES_IN_FLIGHT
            && total.bytes <= MAX_BYTES_IN_FLIGHT
    }

    /// Whether `write`, the unsent call `seq`, needs the result of a call in flight.
    fn must_wait(&self, seq: u64, write: &Job, now: Moment) -> bool {
        // The server could throttle an earlier call and still execute this write, which would break their order.
        let is_cautious = self.is_cautious(now);
        // Unrelated bulk reads do not count, or the write would wait for a whole scan.
        let keeps_order = |job: &Job| match job.request.bulk.scheduling {
            Scheduling::Single => job.kind.rules().order != Order::Exempt,
            Scheduling::Short | Scheduling::Scan => job.must_precede(write),
        };
        let waits_for_any = |calls: &BTreeSet<u64>| {
            let mut earlier = calls.range(..seq).filter_map(|seq| self.in_flight.get(seq));
            earlier.any(|job| write.waits_for(job) || (is_cautious && keeps_order(job)))
        };
        // Any task may have written for the lock holder, so a release considers the calls of all tasks.
        if write.kind.release.is_some() {
            return self.awaited.values().any(waits_for_any);
        }
        let Some(own) = self.awaited.get(&write.request.order.caller) else { return false };
        // A task can have 1,000 idempotent writes in flight, so look up conflicts by node instead of testing each
        // write. That index covers all tasks, so it does not pay for a task with one call in flight.
        if write.kind.rules().may_repeat && !is_cautious && own.len() > 1 {
            return self.waits_for_idempotent(seq, write);
        }
        let is_ordered = write.request.order.turn.is_some();
        (is_ordered || is_cautious) && waits_for_any(own)
    }

    /// Whether the idempotent `write`, the call `seq`, must wait for an earlier idempotent write to one of its nodes.
    fn waits_for_idempotent(&self, seq: u64, write: &Job) -> bool {
        let rivals = idempotent_keys(seq, write).flat_map(|(path, only_overwrites, _)| {
            // A node's overwrites sort last. The range ends before them if `write` is an overwrite, too.
            let includes_overwrites = !only_overwrites;
            self.idempotent.range((path.clone(), false, 0)..(path, includes_overwrites, seq))
        });
        let earlier = rivals.filter(|(.., rival)| *rival < seq);
        earlier.filter_map(|(.., rival)| self.in_flight.get(rival)).any(|job| write.waits_for(job))
    }

    pub(crate) fn unsent(&self) -> &UnsentCalls<Sending> {
        &self.unsent
    }

    pub(crate) fn take_unsent(&mut self, seq: u64) -> Option<Box<Job>> {
        self.unsent.dequeue(seq)
    }

    pub(crate) fn pop_unsent(&mut self) -> Option<(u64, Box<Job>)> {
        self.unsent.pop()
    }

    #[expect(clippy::vec_box, reason = "the calls are boxed already")]
    pub(crate) fn remove_unsent(&mut self, is_chosen: impl Fn(&Job) -> bool) -> Vec<Box<Job>> {
        self.unsent.remove_all(is_chosen)
    }

    /// Removes an unsent call whose deadline has passed.
    pub(crate) fn pop_overdue(&mut self) -> Option<Box<Job>> {
        loop {
            let (seq, mut job) = self.unsent.pop_overdue()?;
            let now = Moment::now();
            if self.postpone_deadline(&mut job, now) <= now {
                return Some(job);
            }
            self.unsent.insert(seq, job);
        }
    }

    /// Postpones a passed deadline of `job` if that is allowed. Returns the deadline.
    pub(crate) fn postpone_deadline(&self, job: &mut Job, now: Moment) -> Moment {
        postpone_deadline(job, self.last_reply, now)
    }

    /// The earliest deadline of an unsent call.
    pub(crate) fn unsent_deadline(&self) -> Option<Moment> {
        self.unsent.deadline()
    }

    // --- in flight ----------------------------------------------------------------------------

    pub(crate) fn sent(&mut self, seq: u64, mut job: Box<Job>, load: Load, now: Moment) {
        debug_assert!(!self.has_unresolved(), "a call overtakes a lost write");
        debug_assert!(!self.is_behind_throttled(seq), "a call overtakes a throttled call");
        debug_assert!(Line::BULK.contains(&Line::of(&job)) || self.has_room(load));
        if job.request.op.is_write() {
            job.zxid_before = self.zxids.lock().bound(&job.request.path);
            self.writes.insert(seq);
            self.idempotent.extend(idempotent_keys(seq, &job));
        }
        let keeps_order = self.is_cautious(now) && job.kind.rules().order != Order::Exempt;
        if job.delays_releases() || keeps_order {
            self.awaited.entry(job.request.order.caller).or_default().insert(seq);
        }
        job.state.sent = Some(now);
        job.state.load = load;
        self.loads[Line::of(&job) as usize].add(load);
        self.in_flight.insert(seq, job);
    }

    pub(crate) fn load(&self, line: Line) -> Load {
        self.loads[line as usize]
    }

    /// Notes that a reply, or a part of one, has arrived.
    pub(crate) fn progressed(&mut self, now: Moment) {
        self.last_reply = Some(now);
    }

    pub(super) fn last_reply(&self) -> Option<Moment> {
        self.last_reply
    }

    /// Removes a call in flight. The caller completes it, or gives it back.
    pub(crate) fn replied(&mut self, seq: u64) -> Option<Box<Job>> {
        let job = self.in_flight.remove(&seq)?;
        if self.writes.remove(&seq) {
            // Replies arrive in order, so the earlier calls that are left are mostly bulk reads that this write has passed.
            mark_overwritten_by(&job, self.in_flight.range_mut(..seq).map(|(_, it)| &mut **it));
        }
        if let Some(own) = self.awaited.get_mut(&job.request.order.caller)
            && own.remove(&seq)
            && own.is_empty()
        {
            self.awaited.remove(&job.request.order.caller);
        }
        self.loads[Line::of(&job) as usize].subtract(job.state.load);
        for key in idempotent_keys(seq, &job) {
            self.idempotent.remove(&key);
        }
        if self.in_flight.is_empty() {
            debug_assert_eq!(self.loads, [Load::default(); Line::COUNT]);
            debug_assert!(self.awaited.is_empty() && self.idempotent.is_empty());
            debug_assert!(self.writes.is_empty());
        }
        Some(job)
    }

    /// Marks the read `seq` if a repetition would show a write in flight. Call it before such a repetition.
    ///
    /// Writes do not mark the reads before them when they are sent, because each would have to examine all calls.
    pub(crate) fn mark_if_overwritten(&self, seq: u64, read: &mut Job) {
        for later in self.writes.range(seq..).filter_map(|write| self.in_flight.get(write)) {
            mark_overwritten_by(later, once(&mut *read));
        }
    }

    /// Records that the call `seq` has succeeded.
    pub(crate) fn succeeded(&mut self, seq: u64, job: &Job, reply: &Reply) {
        self.throttle.admitted();
        self.fail_overtaken(seq, job);
        // A server can reply that it has lost one write, and still apply the next.
        if self.has_unresolved() {
            job.mark_overtaken(self.waiting_before(seq));
        }
        self.zxids.lock().observe(&job.request, reply);
    }

    /// Records that a call has failed for another reason than throttling.
    pub(crate) fn failed(&mut self) {
        self.throttle.admitted();
    }

    /// The call in flight that was sent first. It may have overtaken older calls.
    pub(crate) fn first_in_flight(&self) -> Option<&Job> {
        self.in_flight.values().map(Box::as_ref).min_by_key(|job| job.state.sent)
    }

    /// Notes that the server ignores the reads in flight. If they are never sent again, they fail with `Timeout`.
    pub(crate) fn mark_ignored(&mut self) {
        for job in self.in_flight.values_mut() {
            job.state.was_ignored = !job.request.op.is_write();
        }
    }

    /// Removes the calls in flight, whose replies are lost. Forgets all zxids: the next server may have another history.
    pub(crate) fn disconnected(&mut self) -> BTreeMap<u64, Box<Job>> {
        self.zxids = Arc::default();
        self.loads = Default::default();
        self.writes.clear();
        self.awaited.clear();
        self.idempotent.clear();
        // The state is reset first, because this also runs after a panic.
        let mut lost = std::mem::take(&mut self.in_flight);
        let mut earlier: Vec<&mut Job> = lost.values_mut().map(Box::as_mut).collect();
        while let Some(later) = earlier.pop() {
            mark_overwritten_by(later, earlier.iter_mut().map(|it| &mut **it));
        }
        lost
    }

    // --- throttled ----------------------------------------------------------------------------

    /// Queues a call again that was throttled, or was behind such a call.
    pub(crate) fn repeat_in_order(&mut self, seq: u64, mut job: Box<Job>, now: Moment) {
        // The later write may be throttled, too. If it is not, `fail_overtaken` fails this call.
        job.note_no_effect();
        job.state.first_lost.get_or_insert(now);
        self.throttle.repeat(seq, now);
        self.unsent.insert(seq, job);
    }

    /// Whether a call before the call `seq` waits to be sent again.
    pub(crate) fn is_behind_throttled(&self, seq: u64) -> bool {
        self.throttle.repeated_before(seq).next().is_some()
    }

    /// Whether the server has throttled a call a short while ago, and so should get no additional requests.
    pub(crate) fn is_cautious(&self, now: Moment) -> bool {
        self.throttle.is_cautious(now)
    }

    /// Whether calls wait because the server is throttling.
    pub(crate) fn is_throttled(&self) -> bool {
        self.throttle.is_recent()
    }

    /// Fails the repeated calls that had to precede `write`, the call `seq`, which may have been applied.
    fn fail_overtaken(&mut self, seq: u64, write: &Job) {
        for earlier in self.throttle.repeated_before(seq) {
            if self.unsent.get(earlier).is_some_and(|job| job.must_precede(write))
                && let Some(mut job) = self.unsent.remove(earlier)
            {
                let why = if job.request.op.is_plain_read() {
                    "the server is throttling requests, or has lowered limits (zookeeper.multiRead.maxOps, \
                     zookeeper.multiRead.maxResponseBytes), and a later write has overtaken this read; send it again"
                } else {
                    "the server is throttling requests, and a later write has overtaken this one; send it again"
                };
                job.fail(ErrorKind::NotSent, why);
            }
        }
    }

    // --- unresolved ---------------------------------------------------------------------------

    /// Keeps a write whose reply was lost, if anybody needs its outcome.
    pub(crate) fn keep_unresolved(&mut self, seq: u64, mut job: Box<Job>) {
        debug_assert!(job.request.op.is_write());
        self.fail_overtaken(seq, &job);
        if job.keep_if_needed() {
            self.unresolved.insert(seq, job);
        }
    }

    pub(crate) fn has_unresolved(&self) -> bool {
        !self.unresolved.is_empty()
    }

    /// Returns the unresolved writes whose outcome is still needed, and forgets the others.
    pub(crate) fn prune_unresolved(&mut self) -> &BTreeMap<u64, Box<Job>> {
        self.unresolved.retain(|_, job| job.keep_if_needed());
        &self.unresolved
    }

    /// The zxids of this network connection, for reads that bypass the queue.
    pub(crate) fn zxids(&self) -> Arc<Mutex<SeenZxids>> {
        self.zxids.clone()
    }

    /// Removes an unresolved write. The caller completes it, or gives it back.
    pub(crate) fn resolved(&mut self, seq: u64) -> Option<Box<Job>> {
        self.unresolved.remove(&seq)
    }

    /// The calls before the call `seq` that may be sent again.
    pub(crate) fn waiting_before(&mut self, seq: u64) -> impl Iterator<Item = &mut Job> {
        self.unresolved.range_mut(..seq).map(|(_, job)| &mut **job).chain(self.unsent.before(seq))
    }

    pub(crate) fn take_unresolved(&mut self) -> BTreeMap<u64, Box<Job>> {
        std::mem::take(&mut self.unresolved)
    }

    // --- pending ------------------------------------------------------------------------------

    pub(crate) fn pending(&self) -> impl Iterator<Item = &Job> {
        self.in_flight.values().chain(self.unresolved.values()).map(Box::as_ref)
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.in_flight.is_empty() || self.has_unresolved()
    }

    /// Whether a direct call is unsent or pending, and its caller still waits.
    pub(crate) fn has_direct(&self) -> bool {
        let unsent = self.unsent.starting_at(0).map(|(_, job)| job);
        let mut all = unsent.chain(self.pending());
        all.any(|job| job.request.origin == Origin::Direct && !job.is_withdrawn())
    }

    /// The time until the earliest deadline of a pending call, which decides when a silent connection is replaced.
    ///
    /// A reconnect can make the outcome of writes unknown. So while such a write has time left, a call with a short
    /// deadline does not hasten the reconnect: the result is at least that time, up to half of the default timeout.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let left = |job: &Job| job.request.deadline().remaining();
        let writes = self.in_flight.values().map(Box::as_ref).filter(|job| needs_its_reply(job));
        let for_writes = writes.map(left).max().unwrap_or_default().min(DEFAULT_TIMEOUT / 2);
        Some(self.pending().map(left).min()?.max(for_writes))
    }

    /// Fails the pending calls whose deadlines have passed, with the detail `why`. Returns the next deadline.
    ///
    /// They stay pending, so that a late reply or a broken connection still finds them.
    pub(crate) fn time_out_pending(
        &mut self,
        now: Moment,
        why: impl Fn() -> String,
    ) -> Option<Moment> {
        for job in self.in_flight.values_mut().chain(self.unresolved.values_mut()) {
            if !job.is_withdrawn() && postpone_deadline(job, self.last_reply, now) <= now {
                job.fail_without_reply(why());
            }
        }
        self.pending().filter(|job| !job.is_withdrawn()).map(|job| job.request.deadline()).min()
    }

    /// Whether nothing is left to send or resolve, and no caller waits for a reply.
    pub(crate) fn are_done(&self) -> bool {
        self.unsent.is_empty()
            && !self.has_unresolved()
            && self.in_flight.values().all(|job| job.is_withdrawn())
    }
}

/// If `later` is a write, marks those of the `earlier` reads that were in flight when it was sent, and would show it.
fn mark_overwritten_by<'a>(later: &Job, earlier: impl Iterator<Item = &'a mut Job>) {
    later.mark_overwritten(earlier.filter(|job| job.state.sent <= later.state.sent));
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::conn::Pending;
    use crate::model::{LeaveWatch, Op, Version, WriteOrder};

    const READ: Op = Op::Get(LeaveWatch::No);
    const WRITE: Op = Op::Delete { version: Version::Any };

    fn push(calls: &mut Calls, op: Op, path: &str) -> Pending<Reply> {
        let mut request = Request::new(op, ZkPath::new(path).unwrap());
        if request.op.is_write() {
            request.order.turn = Some(WriteOrder::default().next_turn(request.order.caller));
        }
        let (job, reply) = Job::new(request, None);
        calls.push(job);
        reply
    }

    /// Sends all calls that may be sent at `now`, and returns their numbers.
    fn send(calls: &mut Calls, now: Moment) -> Vec<u64> {
        let mut sent = Vec::new();
        while calls.next_turn(now) == SendTurn::Now
            && let Some(seq) = calls.first_single(now)
            && let load = single_load(calls.unsent.get(seq).unwrap())
            && calls.has_room(load)
        {
            let job = calls.take_unsent(seq).unwrap();
            calls.sent(seq, job, load, now);
            sent.push(seq);
        }
        sent
    }

    fn succeed(calls: &mut Calls, seq: u64) {
        let job = calls.replied(seq).unwrap();
        calls.succeeded(seq, &job, &Reply::Done);
    }

    fn throttle(calls: &mut Calls, seq: u64, now: Moment) {
        let job = calls.replied(seq).unwrap();
        calls.repeat_in_order(seq, job, now);
    }

    fn failure(reply: Pending<Reply>) -> Option<ErrorKind> {
        reply.now_or_never().map(|result| result.unwrap_err().kind())
    }

    #[test]
    fn a_write_that_has_overtaken_a_read_is_first_in_flight() {
        let mut calls = Calls::default();
        let _replies = [READ, WRITE].map(|op| push(&mut calls, op, "/a"));
        for (seq, seconds) in [(2, 0), (1, 1)] {
            let job = calls.unsent.remove(seq).unwrap();
            calls.sent(seq, job, Load::default(), Moment::after(Duration::from_secs(seconds)));
        }
        assert!(calls.first_in_flight().unwrap().request.op.is_write());
    }

    #[test]
    fn a_lost_read_is_overtaken_only_by_a_write_that_was_sent_behind_it() {
        for first_to_end in ["read", "write", "connection"] {
            for (order, is_overtaken) in [([1, 2], true), ([2, 1], false)] {
                let mut calls = Calls::default();
                let _replies = [READ, WRITE].map(|op| push(&mut calls, op, "/a"));
                for (seconds, seq) in (0..).zip(order) {
                    let job = calls.unsent.remove(seq).unwrap();
                    calls.sent(
                        seq,
                        job,
                        Load::default(),
                        Moment::after(Duration::from_secs(seconds)),
                    );
                }
                if first_to_end == "write" {
                    succeed(&mut calls, 2);
                }
                let read = if first_to_end == "connection" {
                    calls.disconnected().remove(&1).unwrap()
                } else {
                    let mut read = calls.replied(1).unwrap();
                    calls.mark_if_overwritten(1, &mut read);
                    read
                };
                assert_eq!(read.is_overtaken, is_overtaken, "{first_to_end}, {order:?}");
            }
        }
    }

    #[test]
    fn the_writes_in_flight_are_limited() {
        let mut calls = Calls::default();
        let _replies: Vec<_> =
            (0..MAX_IN_FLIGHT + 2).map(|_| push(&mut calls, WRITE, "/")).collect();
        assert_eq!(send(&mut calls, Moment::now()).len(), MAX_IN_FLIGHT);
        succeed(&mut calls, 1);
        assert_eq!(send(&mut calls, Moment::now()).len(), 1);
    }

    #[test]
    fn an_idempotent_write_waits_only_for_a_conflict_on_its_node() {
        const SET: Op = Op::Set { data: bytes::Bytes::new(), version: Version::Any };
        for (first, second, path, is_sent) in [
            (SET, SET, "/a", true),
            (SET, WRITE, "/a", false),
            (WRITE, SET, "/a", false),
            (WRITE, WRITE, "/a", false),
            (WRITE, WRITE, "/b", true),
        ] {
            let mut calls = Calls::default();
            let _replies = [(first, "/a"), (SET, "/other"), (second, path)].map(|(op, path)| {
                let mut request = Request::new(op, ZkPath::new(path).unwrap());
                request.order.is_idempotent = true;
                request.order.turn = Some(WriteOrder::default().next_turn(request.order.caller));
                let (job, reply) = Job::new(request, None);
                calls.push(job);
                reply
            });
            assert_eq!(send(&mut calls, Moment::now()).contains(&3), is_sent);
        }
    }

    #[test]
    fn a_request_above_the_limits_is_sent_alone() {
        let mut calls = Calls::default();
        let large = Op::Set { data: vec![0; MAX_BYTES_IN_FLIGHT].into(), version: Version::Any };
        let _replies = [READ, large, READ].map(|op| push(&mut calls, op, "/a"));
        for seq in 1..=3 {
            assert_eq!(send(&mut calls, Moment::now()), [seq]);
            succeed(&mut calls, seq);
        }
    }

    #[test]
    fn the_releases_of_many_tasks_share_their_round_trips() {
        let job = |kind: &str, caller: Caller| {
            let path = match kind {
                "guard" => "/lock/node",
                "parent" => "/lock",
                _ => "/data",
            };
            let mut request = Request::new(WRITE, ZkPath::new(path).unwrap());
            request.order.caller = caller;
            request.order.is_release = kind == "guard";
            request.order.is_idempotent = kind == "idempotent";
            request.order.is_reorderable = !matches!(kind, "idempotent" | "plain");
            request.order.turn =
                (!request.order.is_reorderable).then(|| WriteOrder::default().next_turn(caller));
            let (mut job, reply) = Job::new(request, None);
            job.detect_release(|_| kind == "ack");
            (job, reply)
        };
        // Three tasks make these calls each. A bar separates the round trips.
        for (kinds, expected) in [
            ("guard idempotent", "[1, 2, 4, 6]|[3, 5]"),
            ("guard bulk", "[1, 2, 4, 6]|[3, 5]"),
            ("guard ack", "[1, 2, 4, 6]|[3, 5]"),
            ("guard guard bulk", "[1, 2, 3, 6, 9]|[4, 5, 7, 8]"),
            ("ack guard", "[1, 3, 5]|[2, 4, 6]"),
            // These writes must keep their order.
            ("idempotent plain", "[1, 3, 5]|[2, 4, 6]"),
            ("bulk guard plain", "[1, 4, 7]|[2, 3, 5, 6, 8, 9]"),
            ("guard parent", "[1, 2]|[3, 4]|[5, 6]"),
        ] {
            let mut calls = Calls::default();
            let mut replies = Vec::new();
            for _ in 0..3 {
                let caller = std::thread::spawn(Caller::current).join().unwrap();
                for kind in kinds.split(' ') {
                    let (job, reply) = job(kind, caller);
                    calls.push(job);
                    replies.push(reply);
                }
            }
            let mut trips = Vec::new();
            for _ in expected.split('|') {
                let sent = send(&mut calls, Moment::now());
                trips.push(format!("{sent:?}"));
                for seq in sent {
                    succeed(&mut calls, seq);
                }
            }
            assert_eq!(trips.join("|"), expected, "{kinds}");
            assert!(calls.awaited.is_empty(), "{kinds}: a call is still awaited");
        }
    }

    #[test]
    fn the_read_of_a_scan_times_out_only_after_replies_have_stopped() {
        let mut calls = Calls::default();
        let timeout = Duration::from_secs(10);
        let mut scanning = push(&mut calls, READ, "/a");
        let plain = push(&mut calls, READ, "/a");
        calls.unsent.state_mut(1).unwrap().idle_timeout = Some(timeout);
        send(&mut calls, Moment::now());
        let late = Moment::after(timeout * 2);
        calls.progressed(late);
        assert_eq!(calls.time_out_pending(late, String::new), Some(late.plus(timeout)));
        assert_eq!(failure(plain), Some(ErrorKind::Timeout));
        assert!((&mut scanning).now_or_never().is_none());
        calls.time_out_pending(late.plus(timeout), String::new);
        assert_eq!(failure(scanning), Some(ErrorKind::Timeout));
    }

    #[test]
    fn a_short_deadline_does_not_hurry_the_reconnect_while_a_write_can_wait() {
        for (patient, expected) in [(READ, Duration::ZERO), (WRITE, DEFAULT_TIMEOUT / 2)] {
            let mut calls = Calls::default();
            let _replies = [(WRITE, 0), (patient, 3600)].map(|(op, seconds)| {
                let request = Request::new(op, ZkPath::root());
                let (job, reply) =
                    Job::new(request.with_timeout(Duration::from_secs(seconds)), None);
                calls.push(job);
                reply
            });
            send(&mut calls, Moment::now());
            assert_eq!(calls.time_left(), Some(expected));
        }
    }

    #[test]
    fn the_read_of_a_scan_survives_a_reconnect_but_is_not_repeated_for_ever() {
        let mut calls = Calls::default();
        let _reply = push(&mut calls, READ, "/a");
        calls.unsent.state_mut(1).unwrap().idle_timeout = Some(Duration::from_secs(60));
        send(&mut calls, Moment::now());
        let mut lost = calls.disconnected().remove(&1).unwrap();
        lost.state.first_lost = Some(Moment::now());
        for (seconds, is_overdue) in [(30, false), (300, true)] {
            let now = Moment::after(Duration::from_secs(seconds));
            calls.progressed(now);
            assert_eq!(calls.postpone_deadline(&mut lost, now) <= now, is_overdue);
        }
    }

    #[test]
    fn no_call_overtakes_an_unresolved_write() {
        let mut calls = Calls::default();
        let now = Moment::now();
        let _write = push(&mut calls, WRITE, "/a");
        send(&mut calls, now);
        let _read = push(&mut calls, READ, "/b");
        for (seq, job) in calls.disconnected() {
            calls.keep_unresolved(seq, job);
        }
        assert_eq!(calls.next_turn(now), SendTurn::NotYet);
        let job = calls.resolved(1).unwrap();
        calls.put_back(1, job);
        assert_eq!(send(&mut calls, now), [1, 2]);
    }

    #[test]
    fn an_unresolved_write_is_not_resent_after_a_later_write_to_its_node_has_succeeded() {
        for (later, is_resent) in [("/a", false), ("/b", true)] {
            let mut calls = Calls::default();
            let _replies = ["/a", later].map(|path| push(&mut calls, WRITE, path));
            send(&mut calls, Moment::now());
            let lost = calls.replied(1).unwrap();
            calls.keep_unresolved(1, lost);
            succeed(&mut calls, 2);
            let checked = calls.resolved(1).unwrap().check_sendable(1);
            assert_eq!(checked.is_ok(), is_resent, "{later}");
        }
    }

    #[test]
    fn throttled_calls_are_repeated_after_a_pause_and_a_write_waits_for_them() {
        let mut calls = Calls::default();
        let now = Moment::now();
        let _replies = [READ, READ, WRITE].map(|op| push(&mut calls, op, "/a"));
        for seq in send(&mut calls, now) {
            assert_eq!(calls.next_turn(now), SendTurn::NotYet);
            assert_eq!(calls.is_behind_throttled(seq), seq > 1);
            throttle(&mut calls, seq, now);
        }
        let SendTurn::At(later) = calls.next_turn(now) else { panic!("no pause") };
        assert_eq!(send(&mut calls, later), [1]);
        succeed(&mut calls, 1);
        assert_eq!(send(&mut calls, later), [2]);
        assert_eq!(send(&mut calls, later.plus(Duration::from_secs(60))), [3]);
    }

    #[test]
    fn after_throttling_a_write_waits_for_its_own_task_and_a_release_for_all() {
        let mut calls = Calls::default();
        let now = Moment::now();
        calls.throttle.repeat(0, now.minus(Duration::from_secs(1)));
        calls.throttle.clear_repeated();
        for _ in 0..10 {
            calls.throttle.admitted();
        }
        let mut replies = Vec::new();
        let scan =
            Request::new(READ, ZkPath::root()).with(|new| new.bulk.scheduling = Scheduling::Scan);
        calls.sent(0, Job::new(scan, None).0, Load::default(), now);
        for (count, is_release) in [(2, false), (2, false), (1, true)] {
            let request =
                std::thread::spawn(|| Request::new(WRITE, ZkPath::root())).join().unwrap();
            for _ in 0..count {
                let (job, reply) =
                    Job::new(request.clone().with(|new| new.order.is_release = is_release), None);
                calls.push(job);
                replies.push(reply);
            }
        }
        for round_trip in [vec![1, 3], vec![2, 4], vec![5]] {
            assert_eq!(send(&mut calls, now), round_trip);
            for seq in round_trip {
                succeed(&mut calls, seq);
            }
        }
    }

    #[test]
    fn a_write_fails_only_the_throttled_calls_that_had_to_precede_it() {
        let mut calls = Calls::default();
        let now = Moment::now();
        let other_write = push(&mut calls, WRITE, "/x");
        let parent_read = push(&mut calls, READ, "/a");
        let other_read = push(&mut calls, READ, "/y");
        let _write = push(&mut calls, WRITE, "/a/b");
        send(&mut calls, now);
        for seq in 1..=3 {
            throttle(&mut calls, seq, now);
        }
        succeed(&mut calls, 4);
        assert_eq!(failure(other_write), Some(ErrorKind::NotSent));
        assert_eq!(failure(parent_read), Some(ErrorKind::NotSent));
        assert_eq!(failure(other_read), None);
    }

    #[test]
    fn a_call_that_has_timed_out_is_kept_for_its_late_reply() {
        let mut calls = Calls::default();
        let start = Moment::now();
        let write = push(&mut calls, WRITE, "/a");
        send(&mut calls, start);
        let deadline = calls.time_out_pending(start, String::new).unwrap();
        assert!(!calls.are_done());
        assert_eq!(calls.time_out_pending(deadline, String::new), None);
        assert_eq!(failure(write), Some(ErrorKind::OutcomeUnknown));
        assert!(calls.are_done());
        assert!(calls.replied(1).is_some());
    }
}
