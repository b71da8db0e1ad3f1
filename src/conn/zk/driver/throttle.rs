//! Sends calls again that a server has answered with `ThrottledOp`, and so has not executed.
//!
//! A server throttles single requests, and executes the ones behind them. To keep the order of the calls, the driver
//! stops sending until all replies have arrived, and treats the later calls as follows:
//!
//! | later call | action |
//! |---|---|
//! | a read, or a write that has failed | its reply is discarded, and it is sent again after the throttled call |
//! | a write that was applied | it stands; the throttled calls that had to precede it fail with `NotSent` |
//!
//! Then it pauses, and starts again with one request at a time. For a while it sends no write that could overtake.

use std::time::Duration;

use super::{Driver, MAX_IN_FLIGHT};
use crate::conn::zk::queue::Job;
use crate::model::{Deadline, ErrorKind, Request};
use crate::runtime::backoff::Backoff;

/// How long after a throttled call a write waits for the replies to earlier calls.
const CAUTIOUS_FOR: Duration = Duration::from_secs(30);

/// The first pauses are short, because all calls wait meanwhile, and one request at a time is little load already.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(250));

/// How fast a driver may send.
pub(super) struct Throttle {
    /// The calls that were put back into the queue since the driver has stopped sending.
    repeated: Vec<u64>,
    /// The end of the pause after the last throttled call.
    resume_at: Option<Deadline>,
    pauses: Backoff,
    /// How many calls may be in flight. It grows with each reply.
    window: usize,
}

impl Throttle {
    pub(super) fn new() -> Self {
        Throttle { repeated: Vec::new(), resume_at: None, pauses: PAUSES, window: MAX_IN_FLIGHT }
    }

    /// Whether a call before the call `seq` waits to be sent again.
    pub(super) fn is_repeating_before(&self, seq: u64) -> bool {
        self.repeated.iter().any(|repeated| *repeated < seq)
    }

    /// Records that the server has executed a call.
    pub(super) fn admitted(&mut self) {
        self.pauses.reset();
        self.window = (self.window + 1).min(MAX_IN_FLIGHT);
    }
}

impl Driver {
    /// Whether the first call of the queue may be sent now.
    pub(super) fn has_room_to_send(&mut self) -> bool {
        if self.sent.is_empty() {
            self.throttle.repeated.clear();
        }
        if self.sent.len() >= self.throttle.window || !self.throttle.repeated.is_empty() {
            return false;
        }
        let Some(resume_at) = self.throttle.resume_at else { return true };
        if !resume_at.is_past() {
            self.schedule_timer(resume_at);
            return false;
        }
        if resume_at.elapsed() > CAUTIOUS_FOR {
            self.throttle.resume_at = None;
        }
        let is_write = self.queue.first().is_some_and(|job| job.request.op.is_write());
        !is_write || self.sent.values().all(|job| job.request.is_reorderable)
    }

    /// Queues a call again that was throttled, or was behind such a call.
    pub(super) fn repeat_in_order(&mut self, seq: u64, job: Job) {
        if self.throttle.repeated.is_empty() {
            self.throttle.resume_at = Some(Deadline::after(self.throttle.pauses.next_delay()));
            self.throttle.window = 1;
        }
        self.throttle.repeated.push(seq);
        self.report.retried(&job.request);
        self.queue.insert(seq, job);
    }

    /// Fails the repeated calls that had to precede `write`, the call `seq`, which may have been applied.
    pub(super) fn fail_overtaken(&mut self, seq: u64, write: &Request) {
        for earlier in self.throttle.repeated.iter().filter(|earlier| **earlier < seq) {
            if let Some(mut job) =
                self.queue.remove_if(*earlier, |request| must_precede(request, write))
            {
                let why = "the server is throttling requests, and a later write has overtaken this one; send it again";
                job.fail(ErrorKind::NotSent, why);
            }
        }
    }

    /// Whether calls wait because the server has throttled one in the last second.
    pub(super) fn is_throttled(&self) -> bool {
        self.throttle.resume_at.is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }
}

/// Whether `earlier` must not be executed after `write`. A read may, unless it would show that write.
fn must_precede(earlier: &Request, write: &Request) -> bool {
    if earlier.is_reorderable {
        return false;
    }
    let read = earlier.paths();
    earlier.op.is_write()
        || write.paths().into_iter().any(|written| {
            read.contains(&written)
                || written.parent().is_some_and(|parent| read.contains(&&parent))
        })
}
