//! What the gateway logs about its cells and about requests. Events that can repeat are rate-limited.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tracing::{Level, info, warn};
use zkcells::Moment;
use zkcells::internal::telemetry;
use zkcells_test_server::internal::Recent;
use zkcells_wire::{ErrorCode, OpCode};

/// Logs events of requests, each at most once a minute for each address.
#[derive(Default)]
pub(crate) struct RequestLog {
    slow: Recent<(IpAddr, Option<OpCode>)>,
    throttled: Recent<IpAddr>,
    prefixed: Recent<IpAddr>,
}

impl RequestLog {
    /// Logs that `client` writes on the cell port of `root` with a path of the read port.
    pub(crate) fn prefixed_write(&self, client: SocketAddr, root: &str) {
        if self.prefixed.try_record(client.ip()) {
            let advice = format!("leave out {root} in paths");
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", %client, advice, "read port's path on a cell port"),
            );
        }
    }

    pub(crate) fn throttled(&self, client: SocketAddr) {
        if self.throttled.try_record(client.ip()) {
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", %client, "client slowed by the rate limit"),
            );
        }
    }

    pub(crate) fn slow_request(
        &self,
        client: SocketAddr,
        session: i64,
        op: Option<OpCode>,
        path: String,
        latency: Duration,
        code: ErrorCode,
    ) {
        if self.slow.try_record((client.ip(), op)) {
            let session = format!("{session:#x}");
            let op = op.map_or("unknown", OpCode::name);
            let result = code.name().unwrap_or("Unknown");
            let took_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
            telemetry::send(Level::WARN, move || {
                warn!(target: "zkcells::gateway", %client, session, op, path, took_ms, result, "slow request");
            });
        }
    }
}

/// Logs when a cell is lost, and when it is back.
pub(crate) struct OutageLog {
    cell: String,
    lost: Option<Moment>,
    reminders: Recent<()>,
}

impl OutageLog {
    pub(crate) fn new(cell: &str) -> Self {
        OutageLog { cell: cell.into(), lost: None, reminders: Recent::default() }
    }

    /// Notes a failed attempt to reach the cell, which has been down `since`.
    pub(crate) fn unreachable(&mut self, since: Moment, reason: String) {
        let cell = self.cell.clone();
        // The first failure also starts the interval, so that no reminder follows at once.
        let is_due = self.reminders.try_record(());
        if self.lost.is_none() {
            self.lost = Some(since);
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", cell, reason, "cell lost"),
            );
        } else if is_due {
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", cell, reason, "cell still unreachable"),
            );
        }
    }

    pub(crate) fn reached(&mut self) {
        if let Some(since) = self.lost.take() {
            let cell = self.cell.clone();
            let outage_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
            telemetry::send(
                Level::INFO,
                move || info!(target: "zkcells::gateway", cell, outage_ms, "cell back"),
            );
        }
    }
}
