//! `QuorumBackoff`: longer pauses between the probes of an ensemble that refuses connections or has no quorum.
//!
//! It goes by the age of the outage, not by a count of dials: beside a silent member, one dial probes the others many
//! times. The outage also ages while the backoff is suspended, so an occasional call does not start it again.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::probe_result::ProbeResult;
use crate::model::Moment;
use crate::runtime::backoff::between;

/// An ordinary election or restart ends within this time, and must not be noticed late.
const ELECTION_TIME: Duration = Duration::from_secs(5);
/// The longest pause, whatever the session timeout is.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// An outage is forgotten if no probe has shown it for this long.
const MEMORY: Duration = Duration::from_secs(10);

/// The backoff of one client. It is off by default, and while the client is connected.
#[derive(Default)]
pub(crate) struct QuorumBackoff {
    pauses: Mutex<Pauses>,
    /// Whether a lease or a caller depends on the next probe.
    is_suspended: watch::Sender<bool>,
}

/// What decides the length of a pause.
#[derive(Default)]
struct Pauses {
    /// Zero while the backoff is off.
    max_pause: Duration,
    /// The first and the last probe that has shown the outage.
    outage: Option<(Moment, Moment)>,
    /// When the last dial began.
    last_dial: Option<Moment>,
}

impl QuorumBackoff {
    /// Turns the backoff on. A pause takes only a small part of `session_timeout`, because the session may be expiring.
    pub(crate) fn enable(&self, session_timeout: Duration) {
        self.pauses.lock().max_pause = MAX_PAUSE.min(session_timeout / 8);
        self.is_suspended.send_replace(false);
    }

    /// Ends the current pause, and skips all pauses until the next `enable`.
    pub(crate) fn suspend(&self) {
        self.is_suspended.send_replace(true);
    }

    /// Turns the backoff off, and forgets the outage.
    pub(crate) fn disable(&self) {
        *self.pauses.lock() = Pauses::default();
    }

    pub(super) fn record(&self, result: &ProbeResult, now: Moment) {
        let mut pauses = self.pauses.lock();
        match result {
            ProbeResult::Serves(..) => pauses.outage = None,
            _ if pauses.max_pause.is_zero() => {}
            // A load balancer without a server accepts connections, and hangs up.
            ProbeResult::NoQuorum
            | ProbeResult::ReadOnly
            | ProbeResult::Refused(_)
            | ProbeResult::HungUp => {
                pauses.outage = Some((pauses.outage_start(now).unwrap_or(now), now));
            }
            _ => {}
        }
    }

    /// Waits until the next dial may begin. Cancel-safe.
    ///
    /// The pause counts from the start of the last dial, because a long dial has paused between its own probes.
    pub(crate) async fn before_dial(&self) {
        let last_dial = self.pauses.lock().last_dial;
        if let Some(last_dial) = last_dial {
            self.finish_pause(last_dial).await;
        }
        self.pauses.lock().last_dial = Some(Moment::now());
    }

    /// Waits for the rest of a pause that began at `start`. Cancel-safe.
    pub(super) async fn finish_pause(&self, start: Moment) {
        let rest = start.plus(self.pause(start)).remaining();
        if !rest.is_zero() {
            self.sleep(rest).await;
        }
    }

    pub(super) fn is_suspended(&self) -> bool {
        *self.is_suspended.borrow()
    }

    /// Waits for `pause`, or until the backoff is suspended. Cancel-safe.
    pub(super) async fn sleep(&self, pause: Duration) {
        let mut is_suspended = self.is_suspended.subscribe();
        tokio::select! {
            biased;
            _ = is_suspended.wait_for(|is_suspended| *is_suspended) => {}
            () = sleep(pause) => {}
        }
    }

    /// Returns the length of a pause that begins `now`. It prolongs an outage by a fifth at most.
    fn pause(&self, now: Moment) -> Duration {
        let pauses = self.pauses.lock();
        let age = now.duration_since(pauses.outage_start(now).unwrap_or(now));
        if age < ELECTION_TIME {
            return Duration::ZERO;
        }
        let longest = pauses.max_pause.min(age / 5);
        between(longest / 2, longest)
    }
}

impl Pauses {
    fn outage_start(&self, now: Moment) -> Option<Moment> {
        let (first, last) = self.outage?;
        (now < last.plus(MEMORY)).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::conn::engine::late_copy::ServerKind;

    /// Returns a backoff that has seen `result` each second for `seconds`, and the time of the last probe.
    fn after(result: &ProbeResult, seconds: u64, timeout: Option<u64>) -> (QuorumBackoff, Moment) {
        let backoff = QuorumBackoff::default();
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
            (ProbeResult::Refused(String::new()), 4, Some(30), 0),
            (ProbeResult::Refused(String::new()), 100, Some(30), 3750),
            (ProbeResult::HungUp, 100, Some(30), 3750),
            (ProbeResult::Silent, 100, Some(30), 0),
        ] {
            let (backoff, now) = after(&result, seconds, timeout);
            let pause = backoff.pause(now).as_millis();
            let row = (result, seconds, timeout);
            let expected = longest_millis / 2..=longest_millis;
            assert!(expected.contains(&pause), "{row:?}: expected {expected:?}, found {pause}");
        }
    }

    #[tokio::test]
    async fn a_suspension_ends_the_pause_but_not_the_outage() {
        let (backoff, now) = after(&ProbeResult::NoQuorum, 100, Some(30));
        let mut pause = Box::pin(backoff.finish_pause(now));
        assert_eq!(pause.as_mut().now_or_never(), None);
        backoff.suspend();
        assert_eq!(pause.now_or_never(), Some(()));
        assert_eq!(backoff.finish_pause(now).now_or_never(), Some(()));
        backoff.enable(Duration::from_secs(30));
        assert_eq!(backoff.finish_pause(now).now_or_never(), None);
    }

    #[test]
    fn an_earlier_outage_does_not_slow_the_next_failover() {
        let serves = ProbeResult::Serves(None, ServerKind::Member);
        for (result, gap) in [(serves, Duration::ZERO), (ProbeResult::Silent, MEMORY)] {
            let (backoff, now) = after(&ProbeResult::NoQuorum, 100, Some(30));
            backoff.record(&result, now);
            backoff.record(&ProbeResult::NoQuorum, now.plus(gap));
            assert_eq!(backoff.pause(now.plus(gap)), Duration::ZERO, "{result}");
        }
    }
}
