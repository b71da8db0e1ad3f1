//! `Job`: a request in progress inside `ZkConn` or `MemoryConn`, with the channel for its reply.
//!
//! A job outlives a broken connection, so that its request can be resolved or sent again.
//!
//! The job decides whether that is allowed, in `check_sendable`. A write is not sent again:
//!
//! - behind a lost write of its task;
//! - more than twice, if it is large;
//! - in another session, or after its lease has lapsed;
//! - if a later write of its task to a related node may have been applied;
//! - if a later *release* may have been applied.
//!
//! The last two rules would fail idempotent writes, so the later write waits for their results instead (`waits_for`).
//! [`CallKind`] defines releases, and has the table of the rules that apply to each kind of call.
//!
//! # Terms
//!
//! - A call is *overtaken* if a later write forbids sending it again, as in the last two rules.
//! - A call is *withdrawn* if no caller waits for its reply any more.
//!
//! # The state of a write
//!
//! | after | `is_attempt_unresolved` | `may_be_applied` |
//! |---|---|---|
//! | `new` | false | false |
//! | `sending` | true | unchanged |
//! | `note_no_effect`, or `resolved` as `NotApplied` | false | unchanged |
//! | `resolved` as `Repeatable` | false | true from then on |

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::level_filters::LevelFilter;
use tracing::{Level, trace};

use super::late_copy::IssuingSession;
use super::meters::Meters;
use super::outcome::WriteOutcome;
use super::owned_node::{SendRequest, unclaimed};
use super::precedence::{hinders_repetition, would_show};
use crate::conn::{Pending, Responder};
use crate::model::{
    CallKind, Error, ErrorKind, Loss, Op, Order, Release, Reply, Request, Result, ZkPath,
};
use crate::runtime::reports;

/// The size above which a request may have exceeded a limit of the servers.
const LARGE_REQUEST_BYTES: usize = 8 << 10;
/// How often such a write is resent. If it does exceed a limit, each attempt breaks the connection of all tasks.
const MAX_LARGE_RESENDS: usize = 2;

/// A request in progress. `S` is extra state that is specific to the kind of connection.
pub(crate) struct Job<S = ()> {
    pub(crate) request: Arc<Request>,
    pub(crate) kind: CallKind,
    pub(crate) state: S,
    /// A zxid from before the request was sent, from `SeenZxids`. If the write is applied, it gets a higher one.
    pub(crate) zxid_before: i64,
    /// Set when the reply to a write is lost.
    pub(crate) issuer: IssuingSession,
    /// The meters that count the reply, and the time of the call.
    pub(crate) meter: Option<(Arc<Meters>, Instant)>,
    /// `None` after the reply. A call that times out gets its error before the server replies.
    responder: Option<Responder<Reply>>,
    /// Sends the deletes if the reply is not claimed. `None` unless the request deletes abandoned nodes.
    abandon: Option<SendRequest>,
    /// Whether an earlier attempt may have been applied, or may still be.
    may_be_applied: bool,
    /// How many connections broke while this write was in flight, if it is large enough to be the cause.
    breaks: usize,
    /// Whether a later write that may have been applied forbids a second attempt.
    pub(crate) is_overtaken: bool,
    /// The session in which this write was sent.
    sent_in: Option<i64>,
    /// Whether the last attempt of this write is not known to have failed.
    is_attempt_unresolved: bool,
}

impl<S: Default> Job<S> {
    /// A call and its future reply. The call is boxed, because it moves through a channel and several B-trees.
    pub(crate) fn new(
        request: Request,
        abandon: Option<SendRequest>,
    ) -> (Box<Self>, Pending<Reply>) {
        let request = Arc::new(request);
        let for_error = request.clone();
        let (responder, pending) = Pending::channel(move || for_error.error(ErrorKind::Closed));
        let job = Job {
            kind: CallKind::of(&request),
            request,
            state: S::default(),
            zxid_before: 0,
            issuer: IssuingSession::default(),
            meter: None,
            responder: Some(responder),
            abandon,
            may_be_applied: false,
            breaks: 0,
            is_overtaken: false,
            sent_in: None,
            is_attempt_unresolved: false,
        };
        (Box::new(job), pending)
    }
}

impl<S> Job<S> {
    /// Sends the reply to the caller. Only the first reply counts.
    pub(crate) fn respond(&mut self, result: Result<Reply>) {
        // This is needed even if the caller already has its reply: dropping the reply then deletes abandoned nodes.
        let result = unclaimed(result, &self.request, self.abandon.as_ref());
        let Some(responder) = self.responder.take() else { return };
        let result = match result {
            Err(err) if self.may_be_applied => Err(self.after_failed_repetition(err)),
            result => result,
        };
        if let Err(err) = &result {
            self.request.report_failure(err.kind());
        }
        if let Some((meters, called)) = &self.meter {
            let took = called.elapsed();
            meters.record_result(self.request.op.name(), took, &result);
            if LevelFilter::current() == LevelFilter::TRACE {
                log_request(meters, &self.request, took, &result);
            }
        }
        responder.send(result);
    }

    /// Returns the error of a write that has failed with `err`, although an earlier attempt may have been applied.
    fn after_failed_repetition(&self, err: Error) -> Error {
        match err.kind() {
            ErrorKind::OutcomeUnknown => err,
            // The write would get the same error if it were called now, and callers branch on these kinds.
            ErrorKind::NoNode | ErrorKind::NodeExists | ErrorKind::NotEmpty
                if self.kind.rules().may_repeat =>
            {
                err.after_write()
            }
            _ => {
                let why =
                    format!("the connection broke, and the write could not be repeated: {err}");
                self.request.error(ErrorKind::OutcomeUnknown).with_detail(why)
            }
        }
    }

    /// Makes this call a release if it deletes an ephemeral node that `is_own` recognizes. It must not be queued yet.
    pub(crate) fn detect_release(&mut self, is_own: impl FnMut(&ZkPath) -> bool) {
        if self.kind.release.is_none() && self.request.deleted_paths().any(is_own) {
            self.kind.release = Some(Release::Detected);
        }
    }

    /// Whether this write must wait for the result of an `earlier` call in flight, which may have to be resent.
    pub(crate) fn waits_for(&self, earlier: &Self) -> bool {
        let rules = earlier.kind.rules();
        let waits_as_release =
            self.kind.release.is_some_and(|release| rules.waiting_releases.contains(&release));
        let waits_in_task = rules.task_waits
            && self.request.order.turn.is_some()
            && self.request.order.caller == earlier.request.order.caller
            && (!self.kind.rules().may_repeat
                || hinders_repetition(&earlier.request, &self.request));
        (waits_as_release || waits_in_task) && !earlier.is_withdrawn()
    }

    /// Whether this write would be resent even after a release, and may be a write of its holder.
    ///
    /// That includes all idempotent writes, so `waits_for` is false for any other `earlier` call.
    pub(crate) fn delays_releases(&self) -> bool {
        !self.kind.rules().waiting_releases.is_empty()
    }

    /// Whether this call may be sent while `release`, the release of a guard by its own task, still waits.
    ///
    /// Otherwise the next release would wait for this write, which waits for `release`, and so on, for one round trip
    /// each.
    pub(super) fn may_overtake(&self, release: &Self) -> bool {
        let is_unrelated =
            |node: &ZkPath| !self.request.paths().into_iter().any(|path| node.is_in(path));
        self.delays_releases() && release.request.paths().into_iter().all(is_unrelated)
    }

    /// Notes that the request is about to be sent in `session`.
    pub(crate) fn sending(&mut self, session: i64) {
        debug_assert!(!self.is_attempt_unresolved, "a lost write is resent without its check");
        debug_assert!(self.sent_in.is_none_or(|it| it == session), "a write changes its session");
        if self.request.op.is_write() && !self.request.only_checks() {
            self.sent_in = Some(session);
            self.is_attempt_unresolved = true;
        }
    }

    /// Notes that the server has replied without changing anything, and that the request will be sent again.
    pub(crate) fn note_no_effect(&mut self) {
        self.is_attempt_unresolved = false;
        self.is_overtaken = false;
    }

    pub(crate) fn fail(&mut self, kind: ErrorKind, detail: impl Into<String>) {
        let mut detail = detail.into();
        // A server closes the connection on a request above its limits, without giving a reason.
        if self.breaks > 0 {
            let size = self.request.wire_size();
            detail += &format!(
                "; if this repeats, check that jute.maxbuffer and largeRequestMaxBytes of the servers allow {size} bytes"
            );
        }
        let err = self.request.error(kind).with_detail(detail);
        self.respond(Err(err));
    }

    /// Rejects the call, because the connection is closed.
    pub(crate) fn refuse(&mut self) {
        let err = self.request.error(ErrorKind::Closed);
        self.respond(Err(err));
    }

    /// Fails a sent call whose deadline has passed.
    pub(crate) fn fail_without_reply(&mut self, detail: impl Into<String>) {
        let is_write = self.request.op.is_write();
        let kind = if is_write { ErrorKind::OutcomeUnknown } else { ErrorKind::Timeout };
        self.fail(kind, detail);
    }

    /// Completes a write whose reply was lost. Returns the job instead if the write must be sent again.
    ///
    /// `earlier` are the unfinished calls before it.
    pub(crate) fn resolved<'a>(
        mut self: Box<Self>,
        outcome: Result<WriteOutcome>,
        earlier: impl Iterator<Item = &'a mut Self>,
    ) -> Option<Box<Self>>
    where
        S: 'a,
    {
        self.breaks += usize::from(self.request.wire_size() > LARGE_REQUEST_BYTES);
        // Earlier idempotent writes are not marked as overtaken: if this write conflicted with one, it has waited for
        // that result before it was sent.
        let earlier = earlier.filter(|job| !job.kind.rules().may_repeat);
        let broke = "the connection broke";
        match outcome {
            Ok(WriteOutcome::Applied(reply)) => self.respond(Ok(reply)),
            Ok(WriteOutcome::NotApplied) => return self.for_next_attempt(),
            Ok(WriteOutcome::Repeatable) => {
                self.may_be_applied = true;
                if self.kind.release.is_some() || self.kind.rules().may_repeat {
                    self.mark_overtaken(earlier);
                }
                return self.for_next_attempt();
            }
            Ok(WriteOutcome::Unknown(seen)) => {
                self.fail(ErrorKind::OutcomeUnknown, format!("{broke}; {seen}"));
            }
            Err(_) => self.fail(ErrorKind::OutcomeUnknown, broke),
        }
        self.mark_overtaken(earlier);
        None
    }

    /// Returns this write for another attempt, unless its caller is gone or no attempts remain.
    fn for_next_attempt(mut self: Box<Self>) -> Option<Box<Self>> {
        if self.is_withdrawn() {
            // No caller sees this error, but it makes the later writes of the task fail.
            self.fail_without_reply("the connection broke");
            return None;
        }
        self.is_attempt_unresolved = false;
        if self.breaks > MAX_LARGE_RESENDS {
            self.fail(ErrorKind::NotSent, "the connection broke at each attempt");
            return None;
        }
        Some(self)
    }

    pub(crate) fn is_last_attempt(&self) -> bool {
        self.breaks == MAX_LARGE_RESENDS
    }

    /// Whether this call must not be executed after the `later` write.
    pub(crate) fn must_precede(&self, later: &Self) -> bool {
        // Apart from releases, only the writes of its own task count, because one task must not fail another's calls.
        let is_same_task = self.request.order.caller == later.request.order.caller;
        let precedes_in_task = match self.kind.rules().order {
            Order::Turn | Order::BeforeWrites => is_same_task,
            Order::BeforeVisibleWrites => is_same_task && would_show(&self.request, &later.request),
            Order::Preferred | Order::Exempt => false,
        };
        precedes_in_task || (later.kind.release.is_some() && self.request.order.turn.is_some())
    }

    /// Marks the `earlier` reads in flight that would show this write if they were repeated.
    pub(crate) fn mark_overwritten<'a>(&self, earlier: impl Iterator<Item = &'a mut Self>)
    where
        S: 'a,
    {
        if !self.request.op.is_write() || self.kind.rules().order == Order::Exempt {
            return;
        }
        for job in earlier {
            let op = &job.request.op;
            let returns_nodes = !op.is_write()
                && !matches!(op, Op::Sync | Op::Lease { .. } | Op::WhoAmI | Op::Namespace);
            job.is_overtaken |= returns_nodes && job.must_precede(self);
        }
    }

    /// Marks the `earlier` writes whose result this write may have changed. A server may have rejected one of them
    /// before it applied this write, and a second attempt could now succeed, out of order. After a release, the next
    /// holder may have changed any node.
    pub(crate) fn mark_overtaken<'a>(&self, earlier: impl Iterator<Item = &'a mut Self>)
    where
        S: 'a,
    {
        let is_release = self.kind.release.is_some();
        if self.request.order.turn.is_none() && !is_release {
            return;
        }
        let written: HashSet<ZkPath> = self.request.paths().into_iter().cloned().collect();
        let parents: HashSet<ZkPath> = written.iter().filter_map(ZkPath::parent).collect();
        let is_affected = |path: &ZkPath| {
            written.contains(path)
                || parents.contains(path)
                || path.parent().is_some_and(|parent| written.contains(&parent))
        };
        for job in earlier.filter(|job| job.request.order.turn.is_some()) {
            job.is_overtaken |= job.must_precede(self)
                && (is_release || job.request.paths().into_iter().any(is_affected));
        }
    }

    /// Fails if the call must not be sent now, in `session`.
    pub(crate) fn check_sendable(&self, session: i64) -> Result<()> {
        self.request.check_turn()?;
        self.check_resend(session)?;
        if !self.is_overtaken {
            return Ok(());
        }
        let err = if self.request.op.is_write() {
            let why = "the connection broke, and a later release, or write to a related node, may have been applied";
            self.request.error(ErrorKind::NotSent).with_detail(why)
        } else {
            let why =
                "its reply was lost, and a later write may have changed its node; read it again";
            self.request.error(ErrorKind::ConnectionLoss).with_detail(why)
        };
        Err(err)
    }

    /// Fails if this write was sent before, in another session than `session` or under a lease that has lapsed.
    fn check_resend(&self, session: i64) -> Result<()> {
        let Some(sent_in) = self.sent_in else { return Ok(()) };
        self.request.check_session(session)?;
        if sent_in != session {
            // Unlike `SessionExpired`, this kind stops the writes behind it, which the new session would accept.
            let why = "its session ended before it could be sent again";
            return Err(self.request.error(ErrorKind::NotSent).with_detail(why));
        }
        let kind = match self.request.order.lease.as_ref().and_then(|lease| lease.lapse()) {
            None => return Ok(()),
            Some(Loss::Deleted) => ErrorKind::Revoked,
            Some(_) => ErrorKind::SessionExpired,
        };
        Err(self.request.error(kind).with_detail("its lease ended before it could be sent again"))
    }

    /// Whether no caller waits for the reply: it was dropped, or the call has completed already.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.responder.as_ref().is_none_or(Responder::is_withdrawn)
    }

    /// Whether the outcome is needed even without a caller: an abandoned node would block other clients, and a release
    /// decides whether earlier writes are sent again.
    pub(crate) fn outlives_caller(&self) -> bool {
        self.abandon.is_some() || self.kind.release.is_some()
    }

    /// Gives up a write whose reply was lost, unless its outcome is needed. Returns whether it is.
    pub(crate) fn keep_if_needed(&mut self) -> bool {
        let is_needed = !self.is_withdrawn() || self.outlives_caller();
        if !is_needed {
            // No caller sees this error, but it makes the later writes of the task fail.
            self.fail_without_reply("the connection broke");
        }
        is_needed
    }
}

impl<S> Drop for Job<S> {
    /// Without a reply, the caller gets `Closed`, which would claim that a sent write was not applied.
    fn drop(&mut self) {
        // This may run during a panic, so it calls no metrics recorder.
        if (self.is_attempt_unresolved || self.may_be_applied)
            && let Some(responder) = self.responder.take()
        {
            self.request.report_failure(ErrorKind::OutcomeUnknown);
            let why = "the connection stopped before the reply";
            responder.send(Err(self.request.error(ErrorKind::OutcomeUnknown).with_detail(why)));
        }
    }
}

/// Logs a request with its result, and without its data.
fn log_request(meters: &Meters, request: &Request, took: Duration, result: &Result<Reply>) {
    let cell = meters.cell.clone();
    let op = request.op.name();
    let path = request.path.clone();
    let result = result.as_ref().map_or_else(|err| format!("{:?}", err.kind()), |_| "ok".into());
    let took_ms = took.as_micros() as f64 / 1000.0;
    reports::send(Level::TRACE, move || {
        trace!(target: "zkcells::conn::zk", cell, op, %path, result, took_ms, "request");
    });
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::model::{Version, WriteOrder};

    fn write() -> (Box<Job>, Pending<Reply>) {
        Job::new(Request::new(Op::Delete { version: Version::Any }, ZkPath::root()), None)
    }

    #[test]
    fn a_dropped_write_has_an_unknown_outcome_only_if_it_may_have_been_applied() {
        let error_after = |steps: fn(Box<Job>)| {
            let (mut job, reply) = write();
            job.sending(1);
            steps(job);
            reply.now_or_never().unwrap().unwrap_err().kind()
        };
        assert_eq!(error_after(drop), ErrorKind::OutcomeUnknown);
        assert_eq!(error_after(|mut job| job.note_no_effect()), ErrorKind::Closed);
        let repeatable = error_after(|job| {
            job.resolved(Ok(WriteOutcome::Repeatable), std::iter::empty());
        });
        assert_eq!(repeatable, ErrorKind::OutcomeUnknown);
    }

    #[test]
    fn a_write_that_is_dropped_after_it_was_sent_stops_those_behind_it() {
        for is_sent in [true, false] {
            let order = WriteOrder::default();
            let mut request = Request::new(Op::Delete { version: Version::Any }, ZkPath::root());
            request.order.turn = Some(order.next_turn(request.order.caller));
            let next = order.next_turn(request.order.caller);
            let (mut job, _reply) = Job::<()>::new(request, None);
            if is_sent {
                job.sending(1);
            }
            drop(job);
            assert_eq!(next.is_stopped(), is_sent);
        }
    }

    #[test]
    fn a_write_that_was_not_applied_is_resent_only_in_its_session() {
        let (mut job, _reply) = write();
        job.sending(1);
        let job = job.resolved(Ok(WriteOutcome::NotApplied), std::iter::empty()).unwrap();
        assert!(job.check_sendable(1).is_ok());
        assert_eq!(job.check_sendable(2).unwrap_err().kind(), ErrorKind::NotSent);
    }
}
