//! `MemoryLink`: the simulated network link between a `MemoryConn` and its ensemble, which tests can break.
//!
//! | state before | method | state after |
//! |---|---|---|
//! | `Up` | `disconnect` | `Lost` |
//! | `Lost` | `reconnect` | `Up` |
//! | any | `close` | `Closed` |
//!
//! While the link is up and no fault is injected, a reply is ready when its call returns. Otherwise
//! the call waits for the link (`waiting`), for its reply (`delayed`), or for its outcome (`unresolved`).
//!
//! Such a call is a [`Job`], as in `ZkConn`, so both connections follow the same rules after a lost reply.

mod conn;
mod faults;
mod reconnect;
#[cfg(test)]
mod tests;
mod timer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::ensemble::MemoryEnsemble;
use super::ensemble::disconnected::Disconnected;
use super::ensemble::events::EventDelivery;
use super::ensemble::session_params::SessionParams;
use crate::conn::Pending;
use crate::conn::engine::job::Job;
use crate::conn::engine::late_copy::IssuingSession;
use crate::conn::engine::owned_node::{SendRequest, unclaimed};
use crate::conn::engine::unsent::{Line, UnsentCalls};
use crate::conn::engine::zxids::SeenZxids;
use crate::model::fault::{FaultCounts, OpKind, Target};
use crate::model::{
    ErrorKind, GIVE_UP_AFTER, Moment, MultiOp, Op, Reply, Request, Result, Session, SessionState,
    ZkPath, largest_request, paused_clock,
};

pub use conn::MemoryConn;

/// The error detail of a call that was still waiting for the link at its deadline.
const LOST_UNTIL_DEADLINE: &str = "the connection was lost until the deadline";

/// The simulated link of one `MemoryConn`. It passes calls to the ensemble in order, and applies faults.
struct MemoryLink {
    ensemble: MemoryEnsemble,
    params: SessionParams,
    events: Arc<EventDelivery>,
    state: Mutex<LinkState>,
}

/// The mutable state of a `MemoryLink`. Lock order: before the ensemble's lock.
struct LinkState {
    session: Session,
    status: LinkStatus,
    faults: InjectedFaults,
    counts: FaultCounts,
    /// Calls that wait to be executed, by sequence number.
    waiting: UnsentCalls,
    /// Executed calls whose replies are delayed.
    delayed: VecDeque<DelayedReply>,
    /// Writes whose replies were lost.
    unresolved: BTreeMap<u64, Box<Job>>,
    next_seq: u64,
    zxids: SeenZxids,
    /// Whether the task of the module `timer` is running.
    is_timer_running: bool,
    /// The id of the last session whose end was added to `counts`.
    counted_session: i64,
    /// The id of the last session that has asked for an ephemeral node. If servers have local sessions, which only one
    /// server knows, that request *upgrades* the session to a global one.
    upgraded_session: i64,
}

/// Whether a `MemoryLink` is connected, broken or closed.
enum LinkStatus {
    Up,
    /// The link is broken. Holds the client's side of the session; `None` if that has ended already.
    Lost(Option<Disconnected>),
    Closed,
}

/// An executed call whose reply is delayed.
struct DelayedReply {
    seq: u64,
    job: Box<Job>,
    result: Result<Reply>,
    due: Moment,
}

/// The injected faults.
#[derive(Default)]
struct InjectedFaults {
    /// Whether a broken link stays broken until `MemoryConn::accept`.
    refusing: bool,
    /// How long each reply is delayed.
    delay: Duration,
    /// Each target matches one request, which is executed and loses its reply.
    swallow: Vec<Target>,
    /// Each target matches one request, which is lost before it is executed.
    drop: Vec<Target>,
    /// The last request that `drop` has matched, with its session.
    dropped: Option<(i64, Arc<Request>)>,
}

impl MemoryLink {
    fn open(ensemble: MemoryEnsemble, params: SessionParams) -> Arc<Self> {
        paused_clock::follow();
        let events = Arc::default();
        let session = ensemble.open(&params, 1, &events);
        if params.auth_failure.is_some() {
            // A server closes the connection after credentials that it cannot check.
            ensemble.state().end_session(session.id(), SessionState::Closed);
        }
        let state = LinkState {
            session,
            status: LinkStatus::Up,
            faults: InjectedFaults::default(),
            counts: FaultCounts::default(),
            waiting: UnsentCalls::default(),
            delayed: VecDeque::new(),
            unresolved: BTreeMap::new(),
            next_seq: 0,
            zxids: SeenZxids::default(),
            is_timer_running: false,
            counted_session: 0,
            upgraded_session: 0,
        };
        let link = Arc::new(MemoryLink { ensemble, params, events, state: Mutex::new(state) });
        link.ensemble.add_clock_listener(Arc::downgrade(&link));
        link
    }

    fn call(self: &Arc<Self>, mut request: Request) -> Pending<Reply> {
        paused_clock::follow();
        let mut state = self.state();
        if let Err(err) = self.check(&state, &request) {
            return Pending::ready(Err(err));
        }
        if state.is_immediate() {
            let result = self.execute(&mut state, &request);
            self.ensemble.schedule_expiry();
            return Pending::ready(unclaimed(
                result,
                &request,
                self.abandon_callback(&request).as_ref(),
            ));
        }
        if let Err(full) = state.waiting.check_room(&request) {
            return Pending::ready(Err(full));
        }
        if matches!(state.status, LinkStatus::Lost(_)) {
            state.counts.held += 1;
            // A `ZkConn` gives up as soon, if its servers refuse connections.
            let give_up = request.bulk.fails_fast.then(|| Moment::after(GIVE_UP_AFTER));
            request = request.no_later_than(give_up);
        }
        let abandon = self.abandon_callback(&request);
        let (mut job, pending) = Job::new(request, abandon);
        // Deleting one of the session's ephemeral nodes may release a lock, so such a call has stricter ordering rules.
        job.detect_release(|path| self.ensemble.state().is_own_node(state.session.id(), path));
        state.next_seq += 1;
        let seq = state.next_seq;
        state.waiting.insert(seq, job);
        self.execute_waiting(&mut state);
        self.start_or_wake_timer(&mut state);
        pending
    }

    /// Returns the callback through which the nodes of `request` are deleted if its reply is not claimed.
    fn abandon_callback(self: &Arc<Self>, request: &Request) -> Option<SendRequest> {
        request.delete_if_abandoned.then(|| self.weak_call())
    }

    /// Returns a callback that sends requests without keeping the link alive.
    fn weak_call(self: &Arc<Self>) -> SendRequest {
        let link = Arc::downgrade(self);
        Arc::new(move |request| match link.upgrade() {
            Some(link) => link.call(request),
            None => Pending::ready(Err(request.error(ErrorKind::Closed))),
        })
    }

    fn check(&self, state: &LinkState, request: &Request) -> Result<()> {
        request.check(largest_request(self.params.options.max_request))?;
        if matches!(state.status, LinkStatus::Closed) {
            return Err(request.error(ErrorKind::Closed));
        }
        if request.deadline().is_past() {
            return Err(request.error(ErrorKind::NotSent).with_detail("its deadline had passed"));
        }
        if let Some(why) = &self.params.auth_failure {
            return Err(request.error(ErrorKind::AuthFailed).with_detail(why));
        }
        request.check_turn()
    }

    /// Executes the waiting calls in order, while the link is up.
    fn execute_waiting(&self, state: &mut LinkState) {
        while matches!(state.status, LinkStatus::Up)
            && let Some((seq, mut job)) = state.pop_sendable()
        {
            if job.is_withdrawn() {
                continue;
            }
            if job.request.deadline().is_past() {
                job.fail(ErrorKind::NotSent, LOST_UNTIL_DEADLINE);
                continue;
            }
            if state.session.state().is_over() {
                self.open_next_session(state);
            }
            let session = state.session.id();
            if let Err(err) = job.check_sendable(session) {
                job.respond(Err(err));
                continue;
            }
            let kind = kind_of(&job.request.op);
            let paths: Vec<String> =
                job.request.paths().into_iter().map(ToString::to_string).collect();
            let take_fault = |targets: &mut Vec<Target>| {
                kind.is_some_and(|kind| Target::take_first_match(targets, kind, &paths))
            };
            job.sending(session);
            // If an earlier read loses its delayed reply, it must not be repeated and then show this write.
            job.mark_overwritten(state.delayed.iter_mut().map(|it| &mut *it.job));
            // If this reply is lost, `resolve_outcomes` needs the zxid to recognize later changes of the nodes, and the
            // issuer to decide whether the write could still arrive late.
            job.zxid_before = state.zxids.bound(&job.request.path);
            let is_own = |path: &ZkPath| self.ensemble.state().is_own_node(session, path);
            job.issuer = IssuingSession {
                session,
                may_be_upgraded: state.upgraded_session == session,
                needs_own_node: job.request.paths().into_iter().any(is_own),
            };
            if take_fault(&mut state.faults.drop) {
                state.counts.dropped += 1;
                state.faults.dropped = Some((state.session.id(), job.request.clone()));
                state.requeue(seq, job);
                self.disconnect(state);
                continue;
            }
            let swallowed = take_fault(&mut state.faults.swallow);

            let result = self.execute(state, &job.request);
            if swallowed {
                state.counts.swallowed += 1;
                // Dropping the lost reply also withdraws any watch that the request has set.
                drop(result);
                state.requeue(seq, job);
                self.disconnect(state);
            } else {
                state.respond(seq, job, result);
            }
        }
    }

    /// Executes a request, in a new session if the current one has ended.
    fn execute(&self, state: &mut LinkState, request: &Request) -> Result<Reply> {
        loop {
            request.check_session(state.session.id())?;
            if request.op.creates_ephemeral() {
                state.upgraded_session = state.session.id();
            }
            let result =
                self.ensemble.state().execute(state.session.id(), &request.op, &request.path);
            match result {
                Err(err) if err.kind() == ErrorKind::SessionExpired => {
                    self.open_next_session(state)
                }
                result => {
                    if let Ok(reply) = &result {
                        // A connection to servers would split any other `read_many`.
                        if request.is_atomic() {
                            let checked = self.ensemble.state().check_multi_read(reply);
                            checked
                                .map_err(|err| err.with_op(request.op.name()).at(&request.path))?;
                        }
                        state.zxids.observe(request, reply);
                    }
                    if let Some(provenance) = &request.route.provenance {
                        provenance.add_session(state.session.clone());
                    }
                    return result;
                }
            }
        }
    }

    fn open_next_session(&self, state: &mut LinkState) {
        state.zxids = SeenZxids::default();
        let generation = state.session.generation() + 1;
        state.session = self.ensemble.open(&self.params, generation, &self.events);
    }

    /// Applies `change` to the faults, the link or the session. Then executes the calls that can run now.
    fn update(self: &Arc<Self>, change: impl FnOnce(&MemoryLink, &mut LinkState)) {
        paused_clock::follow();
        let mut state = self.state();
        change(self, &mut state);
        self.execute_waiting(&mut state);
        self.start_or_wake_timer(&mut state);
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock()
    }
}

impl LinkState {
    /// Removes the first waiting call that needs no earlier result.
    fn pop_sendable(&mut self) -> Option<(u64, Box<Job>)> {
        // The queue keeps bulk reads, such as scans, apart from all other ("single") calls. The oldest head goes first.
        let bulk_reads = Line::BULK.into_iter().filter_map(|line| self.waiting.first_in(line));
        let must_wait = |seq: u64, write: &Job| {
            self.delayed.iter().any(|it| it.seq < seq && write.waits_for(&it.job))
        };
        let single = self.waiting.first_single(must_wait);
        let seq = bulk_reads.chain(single).min()?;
        Some((seq, self.waiting.dequeue(seq)?))
    }

    /// Whether a reply can be ready when its call returns.
    fn is_immediate(&self) -> bool {
        matches!(self.status, LinkStatus::Up)
            && self.waiting.is_empty()
            && self.delayed.is_empty()
            && self.faults.delay.is_zero()
            && self.faults.swallow.is_empty()
            && self.faults.drop.is_empty()
    }

    /// Sends a reply now, or queues it in `delayed` if there is a delay or an earlier delayed reply.
    fn respond(&mut self, seq: u64, mut job: Box<Job>, result: Result<Reply>) {
        let previous_due = self.delayed.back().map(|last| last.due);
        // A real connection replies to these without a server, so they are never delayed.
        let is_local = matches!(job.request.op, Op::Session | Op::Namespace);
        if is_local || (previous_due.is_none() && self.faults.delay.is_zero()) {
            return job.respond(result);
        }
        self.counts.delayed += 1;
        let earliest = Moment::after(self.faults.delay);
        // Replies keep their order, even if the delay was shortened.
        let due = previous_due.map_or(earliest, |previous| previous.max(earliest));
        self.delayed.push_back(DelayedReply { seq, job, result, due });
    }

    /// Queues a call whose reply was lost: a read in `waiting`, a write in `unresolved`.
    ///
    /// A write is given up instead if nothing needs its outcome any more; see [`Job::keep_if_needed`].
    fn requeue(&mut self, seq: u64, mut job: Box<Job>) {
        if !job.request.op.is_write() {
            self.waiting.insert(seq, job);
        } else if job.keep_if_needed() {
            self.unresolved.insert(seq, job);
        }
    }
}

/// The kind that the request would have on the wire; `None` if nothing would be sent.
fn kind_of(op: &Op) -> Option<OpKind> {
    Some(match op {
        Op::Create { .. } => OpKind::Create,
        Op::Delete { .. } => OpKind::Delete,
        Op::Set { .. } => OpKind::Set,
        Op::SetAcl { .. } => OpKind::SetAcl,
        Op::Multi(ops) if ops.iter().all(|op| matches!(op, MultiOp::Check { .. })) => OpKind::Check,
        Op::Multi(_) => OpKind::Multi,
        Op::Lease { .. } | Op::Sync => OpKind::Check,
        Op::WatchTree => OpKind::Watch,
        Op::Session | Op::Namespace => return None,
        _ => OpKind::Read,
    })
}
