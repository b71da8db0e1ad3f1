//! Leaves a server that does not reply, long before the client crate would (after 2/5 of the session timeout).
//!
//! A connection is silent while a request is pending and no bytes arrive. A reconnect is not free: it can make
//! the outcome of writes unknown, and recursive watches report a gap. So there are two steps:
//!
//! 1. After a short silence, the servers are probed. The session moves if its server ignores the probe and
//!    another server is serving. If no server responds, a new connection would not help.
//! 2. A server that answers the probe may just be waiting for its disk or its leader. But the connection may also
//!    be dead, or the server cut off from its leader. So the connection is replaced when a pending call has used
//!    half of its time, or a renewal a sixth of the session timeout: there is still time for a second attempt.
//!
//! Silence is counted in checks, not by the clock, so that a pause of this process does not count.

use std::time::Duration;

use futures::FutureExt as _;

use super::lifecycle::DriverLink;
use super::{Driver, callback};
use crate::conn::zk::client::TrafficMark;
use crate::conn::zk::dial::{Diagnosis, diagnose};
use crate::model::Deadline;

/// The time between two checks while requests are pending.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The servers are probed after this fraction of the session timeout.
const PROBE_AFTER_DIVISOR: u32 = 20;
/// The latest time for the probe, whatever the session timeout is.
const PROBE_AFTER_AT_MOST: Duration = Duration::from_millis(1500);
/// A renewal may be unanswered for this fraction of the session timeout.
const RENEWAL_DIVISOR: u32 = 6;
/// The shortest silence after which a call replaces the connection, however early its deadline is.
const MIN_PATIENCE: Duration = Duration::from_secs(2);
/// Larger requests may still be on their way over a slow link, which no reply shows.
const MAX_SMALL_REQUESTS: usize = 4 * 1024;

/// A period without replies while requests are pending.
pub(super) struct Silence {
    start: TrafficMark,
    /// `Driver::replies` at the start.
    replies: u64,
    checks: u32,
    next_check: Deadline,
    /// Whether the server has answered a probe meanwhile.
    is_responsive: bool,
}

impl Driver {
    /// Starts to measure silence, unless it is already being measured. Call it when a request is sent.
    pub(super) fn expect_reply(&mut self) {
        if self.silence.is_none()
            && let DriverLink::Up(transport) = &self.link
        {
            let (start, next_check) = (transport.traffic.mark(), Deadline::after(CHECK_INTERVAL));
            self.silence = Some(Silence {
                start,
                replies: self.replies,
                checks: 0,
                next_check,
                is_responsive: false,
            });
            self.schedule_timer(next_check);
        }
    }

    /// Probes the servers or replaces the connection, if it has been silent for long enough.
    pub(super) fn check_silence(&mut self) {
        let Some(next_check) = self.silence.as_ref().map(|silence| silence.next_check) else {
            return;
        };
        if !next_check.is_past() {
            return self.schedule_timer(next_check);
        }
        if !self.is_silent() {
            self.silence = None;
            if self.awaits_reply() {
                self.expect_reply();
            }
            return;
        }
        let (Some(silence), Some(live)) = (&mut self.silence, &self.live_session) else { return };
        let next_check = Deadline::after(CHECK_INTERVAL);
        silence.checks += 1;
        silence.next_check = next_check;
        let Silence { start, checks, is_responsive, .. } = *silence;
        let (silent_for, timeout) = (CHECK_INTERVAL * checks, live.session.timeout());
        let probe_after =
            (timeout / PROBE_AFTER_DIVISOR).clamp(CHECK_INTERVAL, PROBE_AFTER_AT_MOST);
        self.schedule_timer(next_check);
        if !is_responsive && !self.is_probing && silent_for >= probe_after {
            self.probe_servers(start, probe_after * 2 / 3);
        }
        if is_responsive && self.needs_second_attempt(silent_for, timeout) {
            self.leave_server();
        }
    }

    fn awaits_reply(&self) -> bool {
        !self.sent.is_empty() || !self.unresolved.is_empty() || self.internal_in_flight > 0
    }

    fn is_silent(&self) -> bool {
        let (Some(silence), DriverLink::Up(transport)) = (&self.silence, &self.link) else {
            return false;
        };
        let timeout = transport.client.session_timeout();
        self.awaits_reply()
            && silence.replies == self.replies
            && !transport.traffic.has_arrived_since(silence.start, timeout)
    }

    /// Whether a pending request has waited long enough, and no large call may still be on its way.
    fn needs_second_attempt(&self, silent_for: Duration, session_timeout: Duration) -> bool {
        let is_lease_at_risk =
            self.leases.is_renewing() && silent_for >= session_timeout / RENEWAL_DIVISOR;
        let mut calls = self.sent.values().chain(self.unresolved.values());
        let is_call_at_risk = silent_for >= MIN_PATIENCE
            && calls.any(|job| job.request.deadline().remaining() <= silent_for);
        // Requests are sent in order, so later ones do not delay the reply to the first.
        let first = self.sent.iter().min_by_key(|(seq, _)| **seq);
        let bytes = first.map_or(0, |(_, job)| job.request.wire_size());
        (is_lease_at_risk || is_call_at_risk) && bytes <= MAX_SMALL_REQUESTS
    }

    /// Probes the servers. The result counts if the silence that began at `start` still lasts.
    fn probe_servers(&mut self, start: TrafficMark, grace: Duration) {
        let Some(server) = self.live_session.as_ref().map(|live| live.server.clone()) else {
            return;
        };
        let (resolver, options) = (self.resolver.clone(), self.options.clone());
        let probing = async move {
            let diagnosis = diagnose(&server, &resolver, &options, grace).await;
            callback(move |driver| driver.diagnosed(start, diagnosis))
        };
        self.is_probing = true;
        self.start_task(probing.boxed());
    }

    fn diagnosed(&mut self, start: TrafficMark, diagnosis: Diagnosis) {
        self.is_probing = false;
        let is_silent = self.is_silent();
        let Some(silence) = self.silence.as_mut().filter(|now| is_silent && now.start == start)
        else {
            return;
        };
        match diagnosis {
            Diagnosis::Responsive => silence.is_responsive = true,
            Diagnosis::Replaceable => self.leave_server(),
            Diagnosis::Unknown => {}
        }
    }

    fn leave_server(&mut self) {
        if let Some(live) = &mut self.live_session {
            live.avoid_server();
            self.report.silent(&live.session, &live.server.host);
        }
        for job in self.sent.values_mut() {
            job.state.was_ignored = !job.request.op.is_write();
        }
        self.needs_reconnect = true;
    }
}
