//! The injected faults, and the state that all connections of a proxy share.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use zkcells::fault::{OpKind, Target};
use zkcells_wire::Request;

use super::connection::{BreakKind, Live};
use super::counts::ProxyCounts;
use super::hooks::Hooks;
use super::log::Log;

/// A direction of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// From clients to the server.
    ToServer,
    /// From the server to clients.
    ToClient,
    /// Both directions.
    Both,
}

/// The faults in one direction.
#[derive(Clone, Debug, Default)]
pub(super) struct DirectionFaults {
    pub(super) hole: bool,
    pub(super) delay: Duration,
}

/// The current faults.
#[derive(Clone, Debug, Default)]
pub(super) struct ProxyFaults {
    pub(super) refusing: bool,
    /// Whether new connections wait.
    pub(super) waiting: bool,
    pub(super) to_server: DirectionFaults,
    pub(super) to_client: DirectionFaults,
    pub(super) rate: Option<u32>,
    pub(super) swallow: Vec<Target>,
    pub(super) drop: Vec<Target>,
    pub(super) late: VecDeque<Duration>,
    pub(super) twice: usize,
    pub(super) expire: usize,
    pub(super) another_session: usize,
    pub(super) max_session_timeout: Option<Duration>,
}

impl ProxyFaults {
    pub(super) fn in_direction(&self, direction: Direction) -> &DirectionFaults {
        if direction == Direction::ToServer { &self.to_server } else { &self.to_client }
    }
}

/// The state that the methods and all connections of a proxy share.
pub(super) struct ProxyState {
    pub(super) faults: watch::Sender<ProxyFaults>,
    pub(super) counts: watch::Sender<ProxyCounts>,
    pub(super) hooks: Mutex<Hooks>,
    log: Mutex<Log>,
    live: Mutex<(u64, BTreeMap<u64, Live>)>,
}

impl ProxyState {
    pub(super) fn new() -> Self {
        ProxyState {
            faults: watch::Sender::default(),
            counts: watch::Sender::default(),
            hooks: Mutex::default(),
            log: Mutex::default(),
            live: Mutex::default(),
        }
    }

    pub(super) fn set(&self, change: impl FnOnce(&mut ProxyFaults)) {
        self.faults.send_modify(change);
    }

    pub(super) fn count(&self, count: impl FnOnce(&mut ProxyCounts)) {
        self.counts.send_modify(count);
    }

    pub(super) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    /// Adds a new connection and returns its number.
    pub(super) fn open(&self, live: Live) -> u64 {
        let mut all = self.live.lock();
        all.0 += 1;
        let number = all.0;
        all.1.insert(number, live);
        number
    }

    pub(super) fn closed(&self, number: u64) {
        self.live.lock().1.remove(&number);
    }

    pub(super) fn opened(&self) -> u64 {
        self.live.lock().0
    }

    pub(super) fn connections(&self) -> usize {
        self.live.lock().1.len()
    }

    /// Breaks all connections. Only connections with a session are counted.
    pub(super) fn cut(&self, end: BreakKind) {
        let all = std::mem::take(&mut self.live.lock().1);
        let with_session = all.values().filter(|live| live.session().is_some()).count() as u64;
        // Counted first, so that a client that notices the break finds it counted.
        self.count(|counts| counts.cut += with_session);
        for live in all.values() {
            live.kill(end);
        }
    }

    /// The sessions of all connections, with their passwords.
    pub(super) fn credentials(&self) -> Vec<(i64, zkcells_wire::Hidden)> {
        self.live.lock().1.values().filter_map(Live::session).collect()
    }

    pub(super) fn sessions(&self) -> Vec<i64> {
        self.credentials().into_iter().map(|(id, _)| id).collect()
    }
}

/// The most specific kind of a request.
pub(super) fn kind_of(request: &Request) -> OpKind {
    match request {
        Request::Create { .. }
        | Request::Create2 { .. }
        | Request::CreateContainer { .. }
        | Request::CreateTtl { .. } => OpKind::Create,
        Request::Delete { .. } => OpKind::Delete,
        Request::SetData { .. } => OpKind::Set,
        Request::SetAcl { .. } => OpKind::SetAcl,
        Request::Multi { ops } => {
            let checks = ops.0.iter().all(|op| matches!(op, Request::Check { .. }));
            if checks { OpKind::Check } else { OpKind::Multi }
        }
        Request::Check { .. } => OpKind::Check,
        Request::Ping {} => OpKind::Ping,
        Request::SetWatches { .. }
        | Request::SetWatches2 { .. }
        | Request::AddWatch { .. }
        | Request::RemoveWatches { .. }
        | Request::CheckWatches { .. } => OpKind::Watch,
        Request::Auth { .. }
        | Request::Sasl { .. }
        | Request::CloseSession {}
        | Request::Reconfig { .. } => OpKind::Other,
        _ => OpKind::Read,
    }
}
