//! The log of warnings and of refused clients. Events that can repeat are rate-limited.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{Level, debug, warn};
use zkcells::Moment;
use zkcells::internal::telemetry;

/// How long an event is not logged again.
const INTERVAL: Duration = Duration::from_secs(60);

/// How many different events of one kind are logged in one interval.
const MAX_COUNT: usize = 256;

/// The events of one kind that were logged within the last minute.
pub struct Recent<K>(Mutex<Expiries<K>>);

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
    /// Records the event `key`, unless it is recent or there are too many. Returns whether it may be logged.
    pub fn try_record(&self, key: K) -> bool {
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
pub struct Warnings(Recent<String>);

impl Warnings {
    /// Logs `text`, unless it was logged recently.
    pub fn emit(&self, text: String) {
        if self.0.try_record(text.clone()) {
            telemetry::send(
                Level::WARN,
                move || warn!(target: "zkcells::gateway", warning = text.as_str(), "gateway"),
            );
        }
    }
}

/// Logs refusals of clients, each at most once a minute for each address. Clients cannot displace [`Warnings`].
#[derive(Default)]
pub struct ClientLog {
    /// The number of refused connections since the start.
    pub refused_connections: AtomicU64,
    refused: Recent<(IpAddr, String)>,
}

impl ClientLog {
    /// Counts and logs a connection that the gateway closes rather than serves.
    pub fn refused_connection(&self, client: SocketAddr, reason: String) {
        self.refused_connections.fetch_add(1, Ordering::Relaxed);
        self.refused(client, reason);
    }

    /// Logs that the gateway refuses a connection or a request of `client`.
    pub fn refused(&self, client: SocketAddr, reason: String) {
        if self.refused.try_record((client.ip(), reason.clone())) {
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
}
