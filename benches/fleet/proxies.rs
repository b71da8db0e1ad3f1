//! A counting proxy in front of each server, for the clients of one process.

use std::collections::HashSet;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_testkit::servers::Ensemble;

use crate::side::Failure;

/// The size of the length that precedes each frame.
const LENGTH_BYTES: u64 = 4;

/// What has passed the proxies.
#[derive(Default)]
struct Counters {
    requests: AtomicU64,
    bytes: AtomicU64,
}

/// The traffic of all clients of some proxies.
pub(crate) struct Traffic {
    /// The frames that clients have sent, including pings.
    pub(crate) requests: u64,
    /// The bytes in both directions, without TCP headers.
    pub(crate) bytes: u64,
}

/// One proxy for each server. After a drop, the kernel refuses connections to their ports.
pub(crate) struct Proxies {
    proxies: Vec<FaultProxy>,
    counters: Arc<Counters>,
}

impl Proxies {
    /// Starts the proxies on consecutive ports from `first_port`.
    ///
    /// The ports must be below the range for outgoing connections, so that they stay free while nothing listens.
    pub(crate) async fn start(ensemble: &Ensemble, first_port: u16) -> Result<Proxies, Failure> {
        let counters = Arc::new(Counters::default());
        let mut proxies = Vec::new();
        for (server, port) in (1..=ensemble.count()).zip(first_port..) {
            let listener = TcpListener::bind(("127.0.0.1", port))?;
            let proxy = FaultProxy::start_on(listener, ensemble.addr(server)).await?;
            count_frames(&proxy, counters.clone());
            proxies.push(proxy);
        }
        Ok(Proxies { proxies, counters })
    }

    /// The connect string for clients.
    pub(crate) fn addrs(&self) -> String {
        self.proxies.iter().map(FaultProxy::addr).collect::<Vec<_>>().join(",")
    }

    /// The proxy of `server`, from 1.
    pub(crate) fn of(&self, server: usize) -> &FaultProxy {
        &self.proxies[server - 1]
    }

    /// The number of connections accepted so far, including four-letter words.
    pub(crate) fn opened(&self) -> u64 {
        self.proxies.iter().map(FaultProxy::opened).sum()
    }

    /// Returns the traffic since the last call.
    pub(crate) fn take_traffic(&self) -> Traffic {
        Traffic {
            requests: self.counters.requests.swap(0, Ordering::Relaxed),
            bytes: self.counters.bytes.swap(0, Ordering::Relaxed),
        }
    }

    /// The ids of the connected sessions.
    pub(crate) fn sessions(&self) -> HashSet<i64> {
        self.proxies.iter().flat_map(FaultProxy::sessions).collect()
    }

    /// Fails unless `count` sessions are connected, because a missing client would lower the averages.
    pub(crate) fn check_sessions(&self, count: u32) -> Result<(), Failure> {
        let connected: usize = self.proxies.iter().map(|proxy| proxy.sessions().len()).sum();
        if connected != count as usize {
            return Err(format!("{connected} sessions are connected instead of {count}").into());
        }
        Ok(())
    }
}

/// Adds each frame of `proxy` to `counters`. The proxy's own log keeps too few frames.
fn count_frames(proxy: &FaultProxy, counters: Arc<Counters>) {
    proxy.rewrite(move || {
        let counters = counters.clone();
        move |direction, payload: bytes::Bytes| {
            if direction == Direction::ToServer {
                counters.requests.fetch_add(1, Ordering::Relaxed);
            }
            counters.bytes.fetch_add(LENGTH_BYTES + payload.len() as u64, Ordering::Relaxed);
            Some(payload)
        }
    });
}
