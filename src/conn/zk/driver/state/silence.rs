//! `Silence`: decides to leave a server that does not reply. The client crate would wait 2/5 of the session timeout.
//!
//! A connection is silent while a request is pending and no bytes arrive. A reconnect is not free: it can make
//! the outcome of writes unknown, and recursive watches report a gap. So there are two steps:
//!
//! 1. After a short silence, the servers are probed. The session moves if its server ignores the probe and
//!    another server is serving. If no server responds, a new connection would not help.
//! 2. A server that responds to the probe may just be waiting for its disk or its leader. But the connection may also
//!    be dead, or the server cut off from its leader. So the connection is replaced when a pending call has used
//!    half of its time, or a renewal a sixth of the session timeout: there is still time for a second attempt.
//!    A commit gets more time, because if commits are slow, so is a dial, which needs one.
//!
//! Silence is counted in checks, not by the clock, so that a pause of this process does not count.
//!
//! A short timeout cannot replace the probe. It would break slow uploads, and would make all clients reconnect when a
//! leader waits for its disk.

use std::time::Duration;

use crate::model::Moment;

/// The time between two checks while requests are pending.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The servers are probed after this fraction of the session timeout.
const PROBE_AFTER_DIVISOR: u32 = 20;
/// The latest time for the probe, whatever the session timeout is.
const PROBE_AFTER_AT_MOST: Duration = Duration::from_millis(1500);
/// A renewal may be outstanding for this fraction of the session timeout.
const RENEWAL_DIVISOR: u32 = 6;
/// The shortest silence after which a call replaces the connection, however early its deadline is.
const MIN_PATIENCE: Duration = Duration::from_secs(2);
/// The same while a commit is pending. The rest of the default timeout allows a second attempt.
const COMMIT_PATIENCE: Duration = Duration::from_secs(8);
/// Larger requests may still be on their way over a slow link, which no reply shows.
const MAX_SMALL_REQUEST_BYTES: usize = 4 * 1024;

/// The silence of one network connection. `M` marks the traffic at one moment, and so identifies a period of silence.
pub(crate) struct Silence<M> {
    period: Option<SilentPeriod<M>>,
    /// Whether the servers are being probed. A probe can outlast its period.
    is_probing: bool,
}

/// A period that began when a request was pending.
struct SilentPeriod<M> {
    start: M,
    /// Whether a reply has arrived. The period is only replaced at its next check, so that replies cost little.
    has_reply: bool,
    checks: u32,
    next_check: Moment,
    /// Whether the server has responded to a probe meanwhile.
    is_responsive: bool,
}

/// The requests that wait for the silent server.
#[derive(Clone, Copy, Default)]
pub(crate) struct AtRisk {
    pub(crate) has_renewal: bool,
    /// Whether the next reply to a call needs a commit.
    pub(crate) awaits_commit: bool,
    /// The time that the pending calls have left; see `Calls::time_left`.
    pub(crate) time_left: Option<Duration>,
    /// The size of the oldest call in flight. Requests are sent in order, so later ones do not delay its reply.
    pub(crate) first_bytes: usize,
}

/// What to do about a silence.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Probe the servers. The silent one may take `grace` longer to respond than the others.
    Probe {
        grace: Duration,
    },
    Leave,
}

impl<M: Copy> Silence<M> {
    pub(crate) fn new() -> Self {
        Silence { period: None, is_probing: false }
    }

    /// Starts a period at the traffic mark `start`. Returns the time of its first check.
    pub(crate) fn start(&mut self, start: M) -> Moment {
        let next_check = Moment::after(CHECK_INTERVAL);
        self.period = Some(SilentPeriod {
            start,
            has_reply: false,
            checks: 0,
            next_check,
            is_responsive: false,
        });
        next_check
    }

    pub(crate) fn stop(&mut self) {
        self.period = None;
    }

    /// The time of the next check; `None` if no period has started.
    pub(crate) fn next_check(&self) -> Option<Moment> {
        self.period.as_ref().map(|period| period.next_check)
    }

    pub(crate) fn replied(&mut self) {
        if let Some(period) = &mut self.period {
            period.has_reply = true;
        }
    }

    /// The start of the period, unless a reply has arrived since then.
    pub(crate) fn awaiting_reply_since(&self) -> Option<M> {
        self.period.as_ref().filter(|period| !period.has_reply).map(|period| period.start)
    }

    /// Counts a check that has found the connection silent.
    pub(crate) fn count(&mut self, session_timeout: Duration, at_risk: AtRisk) -> Option<Remedy> {
        let period = self.period.as_mut()?;
        period.checks += 1;
        period.next_check = Moment::after(CHECK_INTERVAL);
        let silent_for = CHECK_INTERVAL * period.checks;
        // Step 2: another probe would show nothing new, so only the pending requests decide.
        if period.is_responsive {
            return at_risk
                .needs_second_attempt(silent_for, session_timeout)
                .then_some(Remedy::Leave);
        }
        let probe_after =
            (session_timeout / PROBE_AFTER_DIVISOR).clamp(CHECK_INTERVAL, PROBE_AFTER_AT_MOST);
        if self.is_probing || silent_for < probe_after {
            return None;
        }
        self.is_probing = true;
        Some(Remedy::Probe { grace: probe_after * 2 / 3 })
    }

    pub(crate) fn probe_ended(&mut self) {
        debug_assert!(self.is_probing, "a probe has outlived its connection");
        self.is_probing = false;
    }

    /// Notes that the server has responded to a probe in this period.
    pub(crate) fn mark_responsive(&mut self) {
        if let Some(period) = &mut self.period {
            period.is_responsive = true;
        }
    }
}

impl AtRisk {
    /// Whether a pending request has waited long enough, and no large call may still be on its way.
    fn needs_second_attempt(self, silent_for: Duration, session_timeout: Duration) -> bool {
        let is_lease_at_risk = self.has_renewal && silent_for >= session_timeout / RENEWAL_DIVISOR;
        let patience =
            if self.awaits_commit || self.has_renewal { COMMIT_PATIENCE } else { MIN_PATIENCE };
        // A call with no more time left than the silence has lasted has used at least half of its time.
        let is_call_at_risk =
            silent_for >= patience && self.time_left.is_some_and(|left| left <= silent_for);
        (is_lease_at_risk || is_call_at_risk) && self.first_bytes <= MAX_SMALL_REQUEST_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns the next remedy, and after how many milliseconds of further silence it comes.
    fn next_remedy(silence: &mut Silence<()>, at_risk: AtRisk) -> Option<(u128, Remedy)> {
        (1..1000).find_map(|checks| {
            Some(((CHECK_INTERVAL * checks).as_millis(), silence.count(TIMEOUT, at_risk)?))
        })
    }

    #[test]
    fn one_probe_runs_at_a_time() {
        let mut silence = Silence::new();
        let grace = Duration::from_secs(1);
        silence.start(());
        assert_eq!(
            next_remedy(&mut silence, AtRisk::default()),
            Some((1500, Remedy::Probe { grace }))
        );
        silence.start(());
        assert_eq!(next_remedy(&mut silence, AtRisk::default()), None);
        silence.probe_ended();
        assert_eq!(
            next_remedy(&mut silence, AtRisk::default()),
            Some((250, Remedy::Probe { grace }))
        );
    }

    #[test]
    fn a_responsive_server_is_left_only_for_a_small_request_at_risk() {
        let renewal = AtRisk { has_renewal: true, ..AtRisk::default() };
        let call =
            |seconds| AtRisk { time_left: Some(Duration::from_secs(seconds)), ..AtRisk::default() };
        let large = AtRisk { first_bytes: MAX_SMALL_REQUEST_BYTES + 1, ..renewal };
        for (at_risk, after) in [
            (renewal, Some(5000)),
            (call(0), Some(2000)),
            (call(7), Some(7000)),
            (AtRisk { awaits_commit: true, ..call(0) }, Some(8000)),
            (AtRisk { awaits_commit: true, ..renewal }, Some(5000)),
            (large, None),
            (AtRisk::default(), None),
        ] {
            let mut silence = Silence::new();
            silence.start(());
            silence.mark_responsive();
            assert_eq!(
                next_remedy(&mut silence, at_risk),
                after.map(|millis| (millis, Remedy::Leave))
            );
        }
    }

    #[test]
    fn a_reply_ends_the_silence() {
        let mut silence = Silence::new();
        silence.start(7);
        assert_eq!(silence.awaiting_reply_since(), Some(7));
        silence.replied();
        assert_eq!(silence.awaiting_reply_since(), None);
    }
}
