//! `Clock`: the times that decide whether a client is still there, and when it must reconnect.

use std::time::Duration;

use zkcells::Moment;

pub(super) struct Clock {
    pub(super) now: Moment,
    pub(super) last_heard: Moment,
    /// When the client must reconnect. From then on, no request is read, and the connection closes once the pending
    /// requests have replies.
    leave_at: Option<Moment>,
    /// When the machine must run again, even without an input.
    wake_at: Moment,
}

impl Clock {
    pub(super) fn new(now: Moment) -> Clock {
        Clock { now, last_heard: now, leave_at: None, wake_at: now }
    }

    /// Makes the client reconnect after `delay` at the latest.
    pub(super) fn leave_within(&mut self, delay: Duration) {
        let at = self.now.plus(delay);
        self.leave_at = Some(self.leave_at.map_or(at, |earlier| earlier.min(at)));
    }

    pub(super) fn leave_at(&self) -> Option<Moment> {
        self.leave_at
    }

    /// Cancels the scheduled wake-up, and schedules one at `limit`.
    pub(super) fn reset_wake(&mut self, limit: Moment) {
        self.wake_at = limit;
    }

    /// Returns whether the time `at` has come. If not, schedules a wake-up for that time.
    pub(super) fn poll_reached(&mut self, at: Moment) -> bool {
        if self.now < at {
            self.wake_at = self.wake_at.min(at);
        }
        at <= self.now
    }

    pub(super) fn wake_at(&self) -> Moment {
        self.wake_at
    }
}
