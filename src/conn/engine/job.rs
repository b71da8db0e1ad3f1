//! `Job`: a request in progress inside `ZkConn` or `MemoryConn`, with the channel for its reply.
//!
//! A job outlives a broken connection, so that its request can be resolved or sent again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::level_filters::LevelFilter;
use tracing::{Level, trace};

use super::late_copy::Origin;
use super::meters::Meters;
use super::outcome::{self, WriteOutcome};
use super::owned_node::{Call, unclaimed};
use crate::conn::{Pending, Responder};
use crate::model::{ErrorKind, Reply, Request, Result, ZkPath};
use crate::runtime::reports;

/// The size above which a request may have exceeded a limit of the servers.
const LARGE_REQUEST_BYTES: usize = 8 << 10;

/// A request in progress. `S` is extra state that is specific to the kind of connection.
pub(crate) struct Job<S = ()> {
    pub(crate) request: Arc<Request>,
    pub(crate) state: S,
    /// The bound of `SeenZxids` when the request was sent.
    pub(crate) zxid_before: i64,
    /// Set when the reply to a write is lost.
    pub(crate) origin: Origin,
    /// The meters that count the reply, and the time of the call.
    pub(crate) meter: Option<(Arc<Meters>, Instant)>,
    /// `None` after the reply. A call that times out gets its error before the server replies.
    responder: Option<Responder<Reply>>,
    /// Sends the deletes if the reply is not claimed. `None` unless the request deletes abandoned nodes.
    abandon: Option<Call>,
    /// Whether an earlier attempt may have been applied, and undone by another client, or may still be.
    may_be_applied: bool,
    /// Whether a connection broke while this write was in flight.
    was_cut: bool,
    /// Whether a later write that may have been applied forbids a second attempt.
    is_overtaken: bool,
}

impl<S: Default> Job<S> {
    /// A call and its future reply.
    pub(crate) fn new(request: Request, abandon: Option<Call>) -> (Self, Pending<Reply>) {
        let request = Arc::new(request);
        let for_error = request.clone();
        let (responder, pending) = Pending::channel(move || for_error.error(ErrorKind::Closed));
        let job = Job {
            request,
            state: S::default(),
            zxid_before: 0,
            origin: Origin::default(),
            meter: None,
            responder: Some(responder),
            abandon,
            may_be_applied: false,
            was_cut: false,
            is_overtaken: false,
        };
        (job, pending)
    }
}

impl<S> Job<S> {
    /// Sends the reply to the caller. Only the first reply counts.
    pub(crate) fn respond(&mut self, result: Result<Reply>) {
        // This is needed even if the caller already has its reply: dropping the reply then deletes abandoned nodes.
        let result = unclaimed(result, &self.request, self.abandon.as_ref());
        if let Some(responder) = self.responder.take() {
            let result = if self.may_be_applied {
                outcome::after_retry(&self.request, result)
            } else {
                result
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
    }

    pub(crate) fn fail(&mut self, kind: ErrorKind, detail: impl Into<String>) {
        let mut detail = detail.into();
        // A server closes the connection on a request above its limits, without giving a reason.
        if self.was_cut && self.request.wire_size() > LARGE_REQUEST_BYTES {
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
        mut self,
        outcome: Result<WriteOutcome>,
        earlier: impl Iterator<Item = &'a mut Self>,
    ) -> Option<Self>
    where
        S: 'a,
    {
        self.was_cut = true;
        let broke = "the connection broke";
        match outcome {
            Ok(WriteOutcome::Applied(reply)) => self.respond(Ok(reply)),
            Ok(outcome @ (WriteOutcome::NotApplied | WriteOutcome::Absent)) => {
                self.may_be_applied |= matches!(outcome, WriteOutcome::Absent);
                return self.keep_if_needed().then_some(self);
            }
            Ok(WriteOutcome::Unknown(seen)) => {
                self.fail(ErrorKind::OutcomeUnknown, format!("{broke}; {seen}"));
            }
            Err(_) => self.fail(ErrorKind::OutcomeUnknown, broke),
        }
        if self.request.turn.is_some() {
            self.mark_overtaken(earlier);
        }
        None
    }

    /// Marks the `earlier` writes whose result this write may have changed. A server may have rejected one of them
    /// before it applied this write, and a second attempt could now succeed, out of order.
    fn mark_overtaken<'a>(&self, earlier: impl Iterator<Item = &'a mut Self>)
    where
        S: 'a,
    {
        let written: HashSet<ZkPath> = self.request.paths().into_iter().cloned().collect();
        let parents: HashSet<ZkPath> = written.iter().filter_map(ZkPath::parent).collect();
        let is_affected = |path: &ZkPath| {
            written.contains(path)
                || parents.contains(path)
                || path.parent().is_some_and(|parent| written.contains(&parent))
        };
        for job in earlier.filter(|job| job.request.turn.is_some()) {
            job.is_overtaken |= job.request.paths().into_iter().any(is_affected);
        }
    }

    /// Fails with `NotSent` if sending this write now would break the order of the writes.
    pub(crate) fn check_order(&self) -> Result<()> {
        if self.is_overtaken {
            let why =
                "the connection broke, and a later write to a related node may have been applied";
            return Err(self.request.error(ErrorKind::NotSent).with_detail(why));
        }
        self.request.check_turn()
    }

    /// Whether no caller waits for the reply: it was dropped, or the call has completed already.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.responder.as_ref().is_none_or(Responder::is_withdrawn)
    }

    /// Gives up a write whose reply was lost, unless its caller or the deletion of abandoned nodes needs the outcome.
    /// Returns whether it is still needed.
    pub(crate) fn keep_if_needed(&mut self) -> bool {
        let is_needed = !self.is_withdrawn() || self.abandon.is_some();
        if !is_needed {
            // This stops the writes behind it.
            self.fail_without_reply("the connection broke");
        }
        is_needed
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
