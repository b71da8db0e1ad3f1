//! `Throttle`: slows down after a server has rejected a call with `ThrottledOp`, and so has not executed it.
//!
//! A server throttles single requests, and executes the ones behind them. To keep the order of the calls, the driver
//! stops sending until all replies have arrived, and treats the later calls as follows:
//!
//! | later call | action |
//! |---|---|
//! | a read, or a write that has failed | its reply is discarded, and it is sent again after the throttled call |
//! | a write that was applied | it stands; the throttled calls that had to precede it fail with `NotSent` |
//!
//! Then it pauses, and starts again with one request at a time. For a while, each write waits for the earlier calls of
//! its task, and a release for the earlier calls of all tasks.

use std::time::Duration;

use crate::model::Moment;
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
    resume_at: Option<Moment>,
    pauses: Backoff,
    /// How many calls may be in flight. It grows with each reply.
    window: usize,
}

impl Default for Throttle {
    fn default() -> Self {
        Throttle { repeated: Vec::new(), resume_at: None, pauses: PAUSES, window: usize::MAX }
    }
}

impl Throttle {
    /// Records that the call `seq` must be sent again.
    pub(super) fn repeat(&mut self, seq: u64, now: Moment) {
        // One overload can throttle many calls in flight, but must lengthen the pause only once.
        if self.repeated.is_empty() {
            self.resume_at = Some(now.plus(self.pauses.next_delay()));
            self.window = 1;
        }
        self.repeated.push(seq);
    }

    /// The calls before the call `seq` that wait to be sent again.
    pub(super) fn repeated_before(&self, seq: u64) -> impl Iterator<Item = u64> {
        self.repeated.iter().copied().filter(move |repeated| *repeated < seq)
    }

    /// Records that the server has executed a call.
    pub(super) fn admitted(&mut self) {
        self.pauses.reset();
        self.window = self.window.saturating_add(1);
    }

    /// Records that all replies have arrived, which makes the repeated calls ordinary again.
    pub(super) fn clear_repeated(&mut self) {
        self.repeated.clear();
    }

    /// Whether a call may join `in_flight` others.
    pub(super) fn has_room(&self, in_flight: usize) -> bool {
        in_flight < self.window && self.repeated.is_empty()
    }

    /// The end of the current pause.
    pub(super) fn paused_until(&self, now: Moment) -> Option<Moment> {
        self.resume_at.filter(|at| *at > now)
    }

    /// Whether a write must wait for the replies to earlier calls.
    pub(super) fn is_cautious(&self, now: Moment) -> bool {
        self.resume_at.is_some_and(|at| now <= at.plus(CAUTIOUS_FOR))
    }

    /// Whether the server has throttled a call in the last second.
    pub(super) fn is_recent(&self) -> bool {
        self.resume_at.is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_starts_again_at_one_and_grows_with_each_reply() {
        let mut throttle = Throttle::default();
        throttle.repeat(1, Moment::now());
        assert!(!throttle.has_room(0));
        throttle.clear_repeated();
        assert!(throttle.has_room(0));
        assert!(!throttle.has_room(1));
        throttle.admitted();
        assert!(throttle.has_room(1));
        assert!(!throttle.has_room(2));
    }
}
