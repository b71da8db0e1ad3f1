//! Metrics of a connection, through the `metrics` facade.
//!
//! The only labels are `cell` and `op`, so their number is bounded. The crate page lists the names.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Unit};
use parking_lot::Mutex;

use crate::model::panics::contain;
use crate::model::{ErrorKind, Result};

/// The meters of one connection.
pub(crate) struct Meters {
    pub(crate) cell: String,
    pub(crate) connected: Gauge,
    pub(crate) disconnected: Gauge,
    pub(crate) opened: Counter,
    pub(crate) expired: Counter,
    pub(crate) lost_guards: Counter,
    pub(crate) watches: WatchGauge,
    /// Keyed by operation, created with the first reply.
    by_op: Mutex<BTreeMap<&'static str, OpMeters>>,
}

/// The meters of one kind of operation.
#[derive(Clone)]
struct OpMeters {
    ok: Counter,
    refused: Counter,
    not_sent: Counter,
    unknown: Counter,
    seconds: Histogram,
    retries: Counter,
}

impl Meters {
    pub(crate) fn new(cell: &str) -> Self {
        contain(describe);
        let gauge = |name: &'static str| {
            contain(|| metrics::gauge!(name, "cell" => cell.to_string()))
                .unwrap_or_else(Gauge::noop)
        };
        let counter = |name: &'static str| {
            contain(|| metrics::counter!(name, "cell" => cell.to_string()))
                .unwrap_or_else(Counter::noop)
        };
        Meters {
            cell: cell.to_string(),
            connected: gauge("zkcells_sessions_connected"),
            disconnected: gauge("zkcells_sessions_disconnected"),
            opened: counter("zkcells_sessions_opened_total"),
            expired: counter("zkcells_sessions_expired_total"),
            lost_guards: counter("zkcells_guards_lost_total"),
            watches: WatchGauge(gauge("zkcells_watches")),
            by_op: Mutex::default(),
        }
    }

    /// Counts a reply that came `took` after the call.
    pub(crate) fn record_result<T>(&self, op: &'static str, took: Duration, result: &Result<T>) {
        self.update_op(op, |meters| {
            let outcome = match result {
                Ok(_) => &meters.ok,
                Err(err) => match err.kind() {
                    ErrorKind::NotSent
                    | ErrorKind::AuthFailed
                    | ErrorKind::Closed
                    | ErrorKind::TooManyWatches => return meters.not_sent.increment(1),
                    ErrorKind::Timeout
                    | ErrorKind::ConnectionLoss
                    | ErrorKind::SessionExpired
                    | ErrorKind::OutcomeUnknown => return meters.unknown.increment(1),
                    _ => &meters.refused,
                },
            };
            outcome.increment(1);
            meters.seconds.record(took);
        });
    }

    /// Counts a retry.
    pub(crate) fn retried(&self, op: &'static str) {
        self.update_op(op, |meters| meters.retries.increment(1));
    }

    fn update_op(&self, op: &'static str, update: impl FnOnce(&OpMeters)) {
        // Mostly called on one thread, so the lock is rarely contended.
        let mut by_op = self.by_op.lock();
        contain(|| update(by_op.entry(op).or_insert_with(|| OpMeters::new(&self.cell, op))));
    }
}

impl OpMeters {
    fn new(cell: &str, op: &'static str) -> Self {
        let counter =
            |name: &'static str| metrics::counter!(name, "cell" => cell.to_string(), "op" => op);
        OpMeters {
            ok: counter("zkcells_operations_ok_total"),
            refused: counter("zkcells_operations_refused_total"),
            not_sent: counter("zkcells_operations_not_sent_total"),
            unknown: counter("zkcells_operations_unknown_total"),
            seconds: metrics::histogram!(
                "zkcells_operation_seconds", "cell" => cell.to_string(), "op" => op
            ),
            retries: counter("zkcells_retries_total"),
        }
    }
}

/// The gauge of active watches.
#[derive(Clone)]
pub(crate) struct WatchGauge(Gauge);

/// Counts one active watch until it is dropped.
pub(crate) struct ActiveWatch(Gauge);

impl WatchGauge {
    pub(crate) fn track(&self) -> ActiveWatch {
        contain(|| self.0.increment(1.0));
        ActiveWatch(self.0.clone())
    }
}

impl Default for WatchGauge {
    fn default() -> Self {
        WatchGauge(Gauge::noop())
    }
}

impl Drop for ActiveWatch {
    fn drop(&mut self) {
        contain(|| self.0.decrement(1.0));
    }
}

fn describe() {
    use metrics::{describe_counter as counter, describe_gauge as gauge};
    gauge!("zkcells_sessions_connected", "connected sessions");
    gauge!("zkcells_sessions_disconnected", "sessions that are disconnected, or are being opened");
    counter!("zkcells_sessions_opened_total", "sessions opened");
    counter!("zkcells_sessions_expired_total", "sessions that the servers have expired");
    counter!(
        "zkcells_guards_lost_total",
        "locks, leaderships and other leases that were lost while they were held"
    );
    gauge!("zkcells_watches", "active watches");
    counter!("zkcells_operations_ok_total", "operations that succeeded");
    counter!("zkcells_operations_refused_total", "operations that a server rejected");
    counter!("zkcells_operations_not_sent_total", "operations that no server received");
    counter!("zkcells_operations_unknown_total", "operations whose reply was lost or late");
    counter!("zkcells_retries_total", "operations sent again");
    metrics::describe_histogram!(
        "zkcells_operation_seconds",
        Unit::Seconds,
        "from the call to the server's reply, queueing and dials included"
    );
    gauge!(
        "zkcells_mirror_as_of_timestamp_seconds",
        "when the last completed round of a mirror started"
    );
    gauge!("zkcells_mirror_skipped_nodes", "subtrees that a mirror cannot copy");
}
