//! `OwnRequests`: the requests that the driver sends for itself, which bypass the queue of calls.

use std::time::Duration;

use super::MAX_IN_FLIGHT;
use crate::model::Moment;

/// The driver's own requests on one network connection. `W` identifies a one-shot watch.
pub(crate) struct OwnRequests<W> {
    in_flight: usize,
    /// The one-shot watches that have not been requested yet; `None` once the server has set all of them.
    to_restore: Option<Vec<W>>,
    keep_alive_due: Option<Moment>,
}

/// The next step in restoring the one-shot watches.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RestoreStep<W> {
    Request(W),
    /// All watches are set. This step comes once.
    Finish,
}

impl<W> OwnRequests<W> {
    pub(crate) fn new() -> Self {
        OwnRequests { in_flight: 0, to_restore: None, keep_alive_due: None }
    }

    pub(crate) fn sent(&mut self) {
        self.in_flight += 1;
    }

    pub(crate) fn replied(&mut self) {
        self.in_flight -= 1;
    }

    pub(crate) fn has_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    pub(crate) fn start_restoring(&mut self, watches: Vec<W>) {
        debug_assert!(!self.is_restoring(), "a connection restores its watches twice");
        self.to_restore = Some(watches);
    }

    /// Whether watches are being restored. No call is sent meanwhile, or its reply could show a change before the event.
    pub(crate) fn is_restoring(&self) -> bool {
        self.to_restore.is_some()
    }

    /// Returns the step that is possible now. `renewals` is how many of the requests in flight renew leases.
    pub(crate) fn next_restore_step(&mut self, renewals: usize) -> Option<RestoreStep<W>> {
        // A renewal must not queue behind all watches.
        if self.in_flight >= MAX_IN_FLIGHT {
            return None;
        }
        if let Some(watch) = self.to_restore.as_mut()?.pop() {
            return Some(RestoreStep::Request(watch));
        }
        // A watch may still be throttled, and no call may overtake it.
        if self.in_flight > renewals {
            return None;
        }
        self.to_restore = None;
        Some(RestoreStep::Finish)
    }

    /// Notes that a call or a keep-alive is sent `now`. Returns when the next keep-alive is due.
    pub(crate) fn postpone_keep_alive(&mut self, now: Moment, session_timeout: Duration) -> Moment {
        *self.keep_alive_due.insert(now.plus(session_timeout / 4))
    }

    pub(crate) fn keep_alive_due(&self) -> Option<Moment> {
        self.keep_alive_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_some_watches_are_requested_at_a_time() {
        let mut own = OwnRequests::new();
        own.start_restoring(vec![(); 2 * MAX_IN_FLIGHT]);
        while own.next_restore_step(0).is_some() {
            own.sent();
        }
        assert_eq!(own.in_flight, MAX_IN_FLIGHT);
        own.replied();
        assert_eq!(own.next_restore_step(0), Some(RestoreStep::Request(())));
    }

    #[test]
    fn restoring_waits_for_the_last_watch_but_not_for_a_renewal() {
        let mut own = OwnRequests::new();
        own.sent();
        own.start_restoring(vec!["watch"]);
        assert_eq!(own.next_restore_step(1), Some(RestoreStep::Request("watch")));
        own.sent();
        assert_eq!(own.next_restore_step(1), None);
        assert!(own.is_restoring());
        own.replied();
        assert_eq!(own.next_restore_step(1), Some(RestoreStep::Finish));
        assert_eq!(own.next_restore_step(1), None);
    }
}
