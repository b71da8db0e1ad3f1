//! What the gateway logs about its cells and clients. Events that can repeat are rate-limited.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{Level, debug, info, warn};
use zkcells::Moment;
use zkcells::internal::telemetry;
use zkcells_wire::{ErrorCode, OpCode};

/// How long an event is not logged again.
const INTERVAL: Duration = Duration::from_secs(60);

/// How many different events of one kind are logged in one interval.
const MAX_COUNT: usize = 256;

/// The events of one kind that were logged within [`INTERVAL`].
struct Recent<K>(Mutex<Expiries<K>>);

/// When events may be logged again.
struct Expiries<K> {
    by_event: HashMap<K, Moment>,
    /// No event expires before this time, so most calls need not search the map.
    earliest: Moment,
}

impl<K> Default for Recent<K> {
    fn default() -> Self {
        Recent(Mutex::new(Expiries { by_event: HashMap::new(), earliest: Moment::now() }))
    }
}

impl<K: Eq + Hash> Recent<K> {
    /// Whether the event `key` may be logged now.
    fn admits(&self, key: K) -> bool {
        let mut guard = self.0.lock();
        let now = Moment::now();
        let Expiries { by_event, earliest } = &mut *guard;
        if *earliest <= now {
            by_event.retain(|_, until| *until > now);
            *earliest = by_event.values().copied().min().unwrap_or(now.plus(INTERVAL));
        }
        let is_new = by_event.len() < MAX_COUNT && !by_event.contains_key(&key);
        if is_new {
            by_event.insert(key, now.plus(INTERVAL));
        }
        is_new
    }
}

/// Logs warnings, each at most once a minute.
#[derive(Default)]
pub(crate) struct Warnings(Recent<String>);

impl Warnings {
    pub(crate) fn emit(&self, text: String) {
        if self.0.admits(text.clone()) {
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", warning = text.as_str(), "gateway"),
            );
        }
    }
}

/// Logs events of clients, each at most once a minute for each address. Clients cannot displace [`Warnings`].
#[derive(Default)]
pub(crate) struct ClientLog {
    pub(crate) refused_connections: AtomicU64,
    refused: Recent<(IpAddr, String)>,
    slow: Recent<(IpAddr, Option<OpCode>)>,
    throttled: Recent<IpAddr>,
    prefixed: Recent<IpAddr>,
}

impl ClientLog {
    /// Counts and logs a connection that the gateway closes rather than serves.
    pub(crate) fn refused_connection(&self, client: SocketAddr, reason: String) {
        self.refused_connections.fetch_add(1, Ordering::Relaxed);
        self.refused(client, reason);
    }

    /// Logs that the gateway refuses a connection or a request of `client`.
    pub(crate) fn refused(&self, client: SocketAddr, reason: String) {
        if self.refused.admits((client.ip(), reason.clone())) {
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", %client, reason, "client refused"),
            );
        } else {
            telemetry::send(
                Level::DEBUG,
                move || debug!(target: "zkcells::gateway", %client, reason, "client refused"),
            );
        }
    }

    /// Logs that `client` writes on the cell port of `root` with a path of the read port.
    pub(crate) fn prefixed_write(&self, client: SocketAddr, root: &str) {
        if self.prefixed.admits(client.ip()) {
            let advice = format!("leave out {root} in paths");
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", %client, advice, "read port's path on a cell port"),
            );
        }
    }

    pub(crate) fn throttled(&self, client: SocketAddr) {
        if self.throttled.admits(client.ip()) {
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
        if self.slow.admits((client.ip(), op)) {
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
        let is_due = self.reminders.admits(());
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
