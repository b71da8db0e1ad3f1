//! `Clock`: the times that decide whether a client is still there, and when it must reconnect.

use std::time::Duration;

use zkcells::Moment;

pub(super) struct Clock {
    pub(super) now: Moment,
    pub(super) last_heard: Moment,
    last_sent: Moment,
    /// When the client last had nothing outstanding.
    last_quiet: Moment,
    /// Requests that arrive until then follow a long silence, so the client may have sent them before it left.
    doubted_until: Option<Moment>,
    /// Rule 10: from then on, no request is read, and the connection closes once the others are answered.
    leave_at: Option<Moment>,
    /// When the machine must run again, even without an input.
    wake_at: Moment,
}

impl Clock {
    pub(super) fn new(now: Moment) -> Clock {
        Clock {
            now,
            last_heard: now,
            last_sent: now,
            last_quiet: now,
            doubted_until: None,
            leave_at: None,
            wake_at: now,
        }
    }

    /// Moves to the time `now`. `is_quiet` tells whether the client has had nothing outstanding since the last time.
    pub(super) fn advance_to(&mut self, now: Moment, is_quiet: bool) {
        self.now = now;
        if is_quiet {
            self.last_quiet = now;
        }
    }

    /// Returns when the client may have abandoned this connection.
    ///
    /// Clients that wait for a reply leave after 2T/3 of silence. So a gateway that wakes up from a pause does not act
    /// for a client that has left.
    pub(super) fn abandoned_at(&self, timeout: Duration, is_quiet: bool) -> Moment {
        let silent = self.last_heard.plus(timeout);
        if is_quiet {
            silent
        } else {
            silent.min(self.last_sent.max(self.last_quiet).plus(timeout / 2))
        }
    }

    pub(super) fn on_heard(&mut self, timeout: Duration) {
        if self.last_sent.plus(timeout / 2) <= self.now {
            self.doubted_until = Some(self.now.plus(timeout / 20));
        }
        self.last_heard = self.now;
    }

    pub(super) fn on_sent(&mut self) {
        self.last_sent = self.now;
    }

    /// Whether a request that has `arrived` then may be from a client that has left since.
    pub(super) fn doubts(&self, arrived: Moment) -> bool {
        Some(arrived) <= self.doubted_until
    }

    /// Makes the client reconnect after `delay` at the latest.
    pub(super) fn leave_within(&mut self, delay: Duration) {
        let at = self.now.plus(delay);
        self.leave_at = Some(self.leave_at.map_or(at, |earlier| earlier.min(at)));
    }

    pub(super) fn leave_at(&self) -> Option<Moment> {
        self.leave_at
    }

    /// Forgets all earlier wishes to run again, and wakes the machine at `limit`.
    pub(super) fn reset_wake(&mut self, limit: Moment) {
        self.wake_at = limit;
    }

    /// Returns whether the time `at` has come. If not, the machine runs again then.
    pub(super) fn has_reached(&mut self, at: Moment) -> bool {
        if self.now < at {
            self.wake_at = self.wake_at.min(at);
        }
        at <= self.now
    }

    pub(super) fn wake_at(&self) -> Moment {
        self.wake_at
    }
}
