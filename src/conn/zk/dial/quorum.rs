//! `QuorumBackoff`: longer pauses between the probes of an ensemble that stays without a quorum.
//!
//! It goes by the age of the outage, not by a count of dials: beside a silent member, one dial probes the others many
//! times. A refused connection costs a server nothing, so it starts no backoff.

use std::time::Duration;

use super::probe_result::ProbeResult;
use crate::model::Moment;
use crate::runtime::backoff::between;

/// An ordinary election ends within this time, and must not be noticed late.
const ELECTION_TIME: Duration = Duration::from_secs(5);
/// The longest pause. A call with the default deadline still sees two probes.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// An outage is forgotten if no server has reported it for this long.
const MEMORY: Duration = Duration::from_secs(10);

/// The backoff of one client. By default it is off, as it must be while a lease may depend on the next probe.
#[derive(Default)]
pub(crate) struct QuorumBackoff {
    max_pause: Duration,
    /// The first and the last report that there is no quorum.
    outage: Option<(Moment, Moment)>,
}

impl QuorumBackoff {
    /// Turns the backoff on. A new leader waits for one `session_timeout`, so pauses take only a small part of it.
    pub(crate) fn enable(&mut self, session_timeout: Duration) {
        self.max_pause = MAX_PAUSE.min(session_timeout / 8);
    }

    /// Turns the backoff off, and forgets the outage.
    pub(crate) fn disable(&mut self) {
        *self = QuorumBackoff::default();
    }

    pub(super) fn record(&mut self, result: &ProbeResult, now: Moment) {
        match result {
            ProbeResult::NoQuorum | ProbeResult::ReadOnly if !self.max_pause.is_zero() => {
                self.outage = Some((self.outage_start(now).unwrap_or(now), now));
            }
            ProbeResult::Serves(..) => self.outage = None,
            _ => {}
        }
    }

    /// Returns the least time to wait before the next probe. It prolongs an outage by a fifth at most.
    pub(crate) fn pause(&self, now: Moment) -> Duration {
        let age = now.duration_since(self.outage_start(now).unwrap_or(now));
        if age < ELECTION_TIME {
            return Duration::ZERO;
        }
        let longest = self.max_pause.min(age / 5);
        between(longest / 2, longest)
    }

    fn outage_start(&self, now: Moment) -> Option<Moment> {
        let (first, last) = self.outage?;
        (now < last.plus(MEMORY)).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::engine::late_copy::ServerKind;

    /// Returns a backoff that has seen `result` each second for `seconds`, and the time of the last probe.
    fn after(result: &ProbeResult, seconds: u64, timeout: Option<u64>) -> (QuorumBackoff, Moment) {
        let mut backoff = QuorumBackoff::default();
        if let Some(timeout) = timeout {
            backoff.enable(Duration::from_secs(timeout));
        }
        let mut now = Moment::now();
        for _ in 0..=seconds {
            now = now.plus(Duration::from_secs(1));
            backoff.record(result, now);
        }
        (backoff, now)
    }

    #[test]
    fn pauses_grow_only_in_a_long_outage_and_fit_the_session() {
        for (result, seconds, timeout, longest_millis) in [
            (ProbeResult::NoQuorum, 4, Some(30), 0),
            (ProbeResult::NoQuorum, 10, Some(30), 2000),
            (ProbeResult::ReadOnly, 10, Some(30), 2000),
            (ProbeResult::NoQuorum, 100, Some(600), 4000),
            (ProbeResult::NoQuorum, 100, Some(4), 500),
            (ProbeResult::NoQuorum, 100, None, 0),
            (ProbeResult::Refused(String::new()), 100, Some(30), 0),
        ] {
            let (backoff, now) = after(&result, seconds, timeout);
            let pause = backoff.pause(now).as_millis();
            let row = (result, seconds, timeout);
            let expected = longest_millis / 2..=longest_millis;
            assert!(expected.contains(&pause), "{row:?}: expected {expected:?}, found {pause}");
        }
    }

    #[test]
    fn an_earlier_outage_does_not_slow_the_next_failover() {
        let serves = ProbeResult::Serves(None, ServerKind::Member);
        for (result, gap) in [(serves, Duration::ZERO), (ProbeResult::Silent, MEMORY)] {
            let (mut backoff, now) = after(&ProbeResult::NoQuorum, 100, Some(30));
            backoff.record(&result, now);
            backoff.record(&ProbeResult::NoQuorum, now.plus(gap));
            assert_eq!(backoff.pause(now.plus(gap)), Duration::ZERO, "{result}");
        }
    }
}
