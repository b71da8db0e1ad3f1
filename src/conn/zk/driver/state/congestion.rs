//! `Congestion`: detects that reads which were presumed to be small have filled a slow link.
//!
//! Small replies show the round trip of a link, but not its bandwidth. So a wrong presumption can request 32 MiB, and
//! only a reconnect cancels those replies. The link then counts as slow: nothing is presumed, and scans are paced.
//!
//! Like silence, congestion is counted in checks, so that a pause of this process does not count.

use std::time::Duration;

use super::calls::Calls;
use super::leases::Leases;
use super::silence::{CHECK_INTERVAL, MIN_PATIENCE, RENEWAL_DIVISOR};
use crate::model::Moment;

/// A link counts as slow until no reply has been slow for this long.
const SLOW_LINK_MEMORY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Congestion {
    /// The first check that found the presumed reads in flight, and the number of checks since then.
    period: Option<(Moment, u32)>,
    /// It outlasts a reconnect, or the repeated reads would fill the link again.
    slow_until: Option<Moment>,
}

impl Congestion {
    pub(super) fn is_link_slow(&self) -> bool {
        self.slow_until.is_some()
    }

    /// Whether several presumed reads that a check has found are still in flight.
    pub(super) fn is_suspected(&self, calls: &Calls) -> bool {
        self.period.is_some_and(|(start, _)| calls.presumed_nodes_sent_by(start) > 1)
    }

    /// Counts a check while large replies arrive. Returns how long the presumed reads have taken, if that is too long.
    pub(super) fn count(
        &mut self,
        calls: &Calls,
        session_timeout: Duration,
        now: Moment,
    ) -> Option<Duration> {
        let (start, checks) = match self.period {
            Some((start, checks)) if self.is_suspected(calls) => (start, checks + 1),
            _ => (now, 0),
        };
        self.period = Some((start, checks));
        let waited = CHECK_INTERVAL * checks;
        if waited < MIN_PATIENCE.min(session_timeout / RENEWAL_DIVISOR) {
            return None;
        }
        self.slow_until = Some(now.plus(SLOW_LINK_MEMORY));
        Some(waited)
    }

    pub(super) fn replied(&mut self, round_trip: Duration, now: Moment) {
        self.slow_until = match self.slow_until {
            Some(_) if round_trip > CHECK_INTERVAL => Some(now.plus(SLOW_LINK_MEMORY)),
            until => until.filter(|until| now < *until),
        };
    }
}

/// Whether a reconnect gains more than it costs, after a congestion of `waited`. It could fail the writes in flight.
pub(crate) fn needs_reconnect(
    calls: &Calls,
    leases: &Leases,
    waited: Duration,
    session_timeout: Duration,
) -> bool {
    if calls.has_unrepeatable_write() {
        leases.is_renewing() && waited >= session_timeout / RENEWAL_DIVISOR
    } else {
        leases.is_renewing() || calls.has_near_deadline()
    }
}
