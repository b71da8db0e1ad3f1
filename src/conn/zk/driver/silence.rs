//! Reports the connection's activity to `Silence`, and carries out its remedies.

use std::time::Duration;

use futures::FutureExt as _;

use super::replies::is_committed;
use super::state::silence::{AtRisk, Remedy};
use super::{Driver, callback};
use crate::conn::zk::client::TrafficMark;
use crate::conn::zk::dial::{Diagnosis, diagnose};
use crate::model::Moment;

impl Driver {
    /// Starts to measure silence, unless it is already being measured. Call it when a request is sent.
    pub(super) fn expect_reply(&mut self) {
        if self.silence.next_check().is_none()
            && let Some(transport) = self.link.transport()
        {
            let first_check = self.silence.start(transport.traffic.mark());
            self.timer.schedule(first_check);
        }
    }

    /// Probes the servers or replaces the connection, if it has been silent for long enough.
    pub(super) fn check_silence(&mut self) {
        if self.silence.next_check().is_some_and(Moment::is_past) {
            match self.silent_since() {
                Some(start) => self.on_silence(start),
                None => {
                    // Bytes have arrived without a reply, so a large one is on its way.
                    if self.awaits_reply() && self.silence.awaiting_reply_since().is_some() {
                        self.calls.progressed(Moment::now());
                    }
                    self.silence.stop();
                }
            }
            if self.awaits_reply() {
                self.expect_reply();
            }
        }
        if let Some(next_check) = self.silence.next_check() {
            self.timer.schedule(next_check);
        }
    }

    fn awaits_reply(&self) -> bool {
        self.calls.has_pending() || self.own_requests.has_in_flight()
    }

    /// The start of the current silence, in which neither a reply nor a part of one has arrived.
    fn silent_since(&self) -> Option<TrafficMark> {
        let start = self.silence.awaiting_reply_since()?;
        let transport = self.link.transport()?;
        let has_bytes =
            transport.traffic.has_arrived_since(start, transport.client.session_timeout());
        (self.awaits_reply() && !has_bytes).then_some(start)
    }

    fn on_silence(&mut self, start: TrafficMark) {
        let Some(session) = self.sessions.current() else { return self.silence.stop() };
        let first = self.calls.first_in_flight();
        let at_risk = AtRisk {
            has_renewal: self.leases.is_renewing(),
            // The check of a lost write starts with a commit.
            awaits_commit: first
                .map_or(self.calls.has_unresolved(), |job| is_committed(&job.request.op)),
            time_left: self.calls.time_left(),
            first_bytes: first.map_or(0, |job| job.request.wire_size()),
        };
        match self.silence.count(session.timeout(), at_risk) {
            Some(Remedy::Probe { grace }) => self.probe_servers(start, grace),
            Some(Remedy::Leave) => self.leave_server(),
            None => {}
        }
    }

    fn probe_servers(&mut self, start: TrafficMark, grace: Duration) {
        let Some(server) = self.dials.server().cloned() else { return };
        let servers = self.dials.servers();
        let probing = async move {
            let diagnosis = diagnose(&server, &servers, grace).await;
            callback(move |driver| driver.diagnosed(start, diagnosis))
        };
        self.start_task(probing.boxed());
    }

    /// Acts on the result of a probe, if the silence that began at `start` still lasts.
    fn diagnosed(&mut self, start: TrafficMark, diagnosis: Diagnosis) {
        self.silence.probe_ended();
        if self.silent_since() != Some(start) {
            return;
        }
        match diagnosis {
            Diagnosis::Responsive => self.silence.mark_responsive(),
            Diagnosis::Replaceable => self.leave_server(),
            Diagnosis::Unknown => {}
        }
    }

    fn leave_server(&mut self) {
        if let Some(session) = self.sessions.current()
            && let Some(server) = self.dials.server()
        {
            self.report.silent(session, &server.host);
        }
        self.dials.avoid_server();
        self.calls.mark_ignored();
        self.link.mark_dead();
    }
}
