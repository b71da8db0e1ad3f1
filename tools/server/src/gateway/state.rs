//! `Core`: the state that all ports of a gateway share. None of it is needed to resume a session elsewhere.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use zkcells::{CellName, Cells, Error, ErrorKind, Moment};
use zkcells_os::process;
use zkcells_test_server::internal::four_letter_words::Health;
use zkcells_test_server::internal::{ClientLog, ListenerTls, Warnings};
use zkcells_wire::server::status::{ConnectionStatus, MemberMode, ServerStatus};

use super::cache::peer::{Peer, PeerMessage};
use super::options::GatewayBuilder;
use super::rate_limit::RateLimit;
use super::upstream::cell::{GatewaySettings, Upstream};
use super::upstream::running_cell::RunningCell;
use super::upstream::slots::ClientSlots;
use crate::observe::audit::AuditLog;
use crate::observe::log::RequestLog;
use crate::observe::metrics::{ReplyCounts, Traffic};
use crate::observe::top::Top;
use crate::web::site::Resources;

/// How many file descriptors are kept from clients for the process itself.
const RESERVED_FILES: u64 = 128;

/// How many more are kept for the links and probes of each cell.
const RESERVED_FILES_PER_CELL: u64 = 16;

/// How many HTTP connections may be open. They get at most an eighth of the file descriptors.
const MAX_HTTP_CONNECTIONS: usize = 1024;

pub(super) struct Core {
    pub(super) options: GatewayBuilder,
    pub(super) settings: Arc<GatewaySettings>,
    cells: Mutex<CurrentCells>,
    /// The connections that have sent a handshake.
    /// Ordered, so that a seed of the simulation always notifies them in the same order.
    pub(super) clients: Mutex<BTreeMap<i64, Arc<Peer>>>,
    /// The open cell ports, in the order in which they were opened.
    pub(super) cell_ports: Mutex<Vec<CellPort>>,
    /// The bytes of large replies that all connections hold.
    pub(super) excess_bytes: Arc<AtomicUsize>,
    /// The number of requests since the start. It never decreases, because Prometheus reads it.
    pub(super) received: AtomicU64,
    /// The value of `received` at the last `srst`.
    received_at_reset: AtomicU64,
    pub(super) sent: AtomicU64,
    /// The number of requests that failed because their cell was down or full.
    pub(super) unsent: AtomicU64,
    /// The number of requests after which a connection had to wait for the rate limit.
    pub(super) throttled: AtomicU64,
    pub(super) traffic: Mutex<Traffic>,
    pub(super) rate_limit: Option<RateLimit>,
    pub(super) audit: Option<Arc<AuditLog>>,
    pub(super) log: Arc<ClientLog>,
    pub(super) request_log: RequestLog,
    is_draining: AtomicBool,
    pub(super) tls: Option<Arc<ListenerTls>>,
    /// How many file descriptors are left for HTTP connections.
    http_files: usize,
}

/// The configuration, and its cells by name. A reload changes both under one lock.
struct CurrentCells {
    config: Cells,
    running: BTreeMap<String, RunningCell>,
}

/// The kind of a port.
#[derive(Clone, Debug)]
pub(super) enum PortKind {
    Read,
    Cell(CellName),
}

/// A cell port.
#[derive(Clone)]
pub(super) struct CellPort {
    pub(super) cell: CellName,
    pub(super) address: SocketAddr,
    /// The number by which the configuration knows it. It differs from the address if free ports are used.
    pub(super) number: u16,
}

impl Core {
    /// Starts to connect to all cells.
    pub(super) fn start(mut options: GatewayBuilder) -> Result<Arc<Core>, Error> {
        options.tick = options.tick.max(Duration::from_millis(1));
        let cells = options.cells.clone();
        let files = process::max_open_files().unwrap_or(u64::MAX);
        let reserved =
            (RESERVED_FILES + RESERVED_FILES_PER_CELL * cells.known().len() as u64).min(files / 2);
        let files = usize::try_from(files - reserved).unwrap_or(usize::MAX);
        let http_files = (files / 8).min(MAX_HTTP_CONNECTIONS);
        let log = Arc::new(ClientLog::default());
        let tls = options.tls.as_ref().map(|tls| ListenerTls::load(tls, log.clone()));
        let settings = Arc::new(GatewaySettings {
            cache: options.cache.clone(),
            max_timeout: options.tick.saturating_mul(20),
            local: cells.local().ok(),
            #[cfg(test)]
            process: options.process.clone(),
            cached_bytes: Arc::default(),
            upstreams: Mutex::default(),
            slots: ClientSlots::new(
                options.limits.connections,
                options.max_per_address,
                files - http_files,
            ),
            dedicated: AtomicUsize::new(0),
            warnings: Warnings::default(),
            shares_address: options.shares_certificates,
            withheld: Arc::default(),
        });
        let core = Core {
            cells: Mutex::new(CurrentCells { config: cells.clone(), running: BTreeMap::new() }),
            clients: Mutex::default(),
            cell_ports: Mutex::default(),
            excess_bytes: Arc::default(),
            received: AtomicU64::new(0),
            received_at_reset: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            unsent: AtomicU64::new(0),
            throttled: AtomicU64::new(0),
            traffic: Mutex::new(Traffic {
                replies: ReplyCounts::default(),
                top: options.has_top.then(|| Top::new(Moment::now())),
            }),
            rate_limit: options.rate_limit.map(RateLimit::new),
            audit: options.audit_log.as_deref().map(AuditLog::open).transpose()?.map(Arc::new),
            log,
            request_log: RequestLog::default(),
            is_draining: AtomicBool::new(false),
            tls: tls.transpose()?.map(Arc::new),
            http_files,
            options,
            settings,
        };
        core.replace_cells(cells)?;
        Ok(Arc::new(core))
    }

    pub(super) fn cells(&self) -> Cells {
        self.cells.lock().config.clone()
    }

    /// Switches to another configuration. Clients are disconnected if their cell cannot keep its links.
    pub(super) fn replace_cells(&self, cells: Cells) -> Result<(), Error> {
        let mut current = self.cells.lock();
        let mut started = Vec::new();
        let mut kept = Vec::new();
        let mut usable = Vec::new();
        for name in cells.known() {
            match self.options.certificates().served(&cells, &name) {
                Ok(config) => usable.push(config),
                // Its clients would lose their locks.
                Err(err) if current.running.contains_key(name.as_str()) => return Err(err),
                Err(err) => self.settings.warnings.emit(format!("{err}; the cell is not served")),
            }
        }
        // The web UI alone needs no links.
        let known = if self.options.has_zookeeper_ports { cells.known() } else { Vec::new() };
        for config in usable.into_iter().filter(|config| known.contains(&config.name)) {
            let name = config.name.clone();
            if current.running.get(name.as_str()).is_some_and(|cell| cell.can_adopt(&config)) {
                kept.push(config);
            } else {
                started.push((name.to_string(), RunningCell::start(config, &self.settings)?));
            }
        }
        // Nothing can fail from here on.
        for config in kept {
            if let Some(cell) = current.running.get_mut(config.name.as_str()) {
                cell.adopt(config);
            }
        }
        let has_other_names = current.config.known() != known;
        current.running.retain(|name, _| known.iter().any(|cell| cell.as_str() == name));
        current.running.extend(started);
        current.config = cells;
        drop(current);
        if has_other_names {
            self.peers().iter().for_each(|peer| peer.post(PeerMessage::CellsChanged));
        }
        Ok(())
    }

    /// Returns what the HTTP ports share with the ZooKeeper ports.
    pub(super) fn web_resources(&self) -> Resources {
        Resources {
            log: self.log.clone(),
            audit: self.audit.clone(),
            tls: self.tls.clone(),
            certificates: self.options.certificates(),
            withheld: self.settings.withheld.clone(),
            proxy_protocol_sources: self.options.proxy_protocol_sources.clone(),
            files: Arc::new(Semaphore::new(self.http_files)),
            cache: self.settings.cache.clone(),
            cached_bytes: self.settings.cached_bytes.clone(),
        }
    }

    /// Returns how many bytes the caches of the read port hold.
    pub(super) fn cache_bytes_in_use(&self) -> u64 {
        self.upstreams().iter().map(|it| it.shared.with_cache(|cache| cache.bytes())).sum()
    }

    /// Returns the upstream of `cell`, which may be `local`.
    pub(super) fn upstream(&self, cell: &str) -> Option<Arc<Upstream>> {
        let local = self.settings.local.as_ref().filter(|_| cell == CellName::local().as_str());
        let name = local.map_or(cell, CellName::as_str);
        self.cells.lock().running.get(name).map(RunningCell::upstream)
    }

    /// Logs that a client uses a cell that this gateway does not know. The client only sees that it is unavailable.
    pub(super) fn warn_of_unknown_cell(&self, client: SocketAddr, cell: &CellName) {
        match self.options.certificates().served(&self.cells(), cell) {
            Err(err) if err.kind() == ErrorKind::Config || cell.is_local() || cell.is_global() => {
                self.settings.warnings.emit(format!("a client uses {err}"));
            }
            _ => self.log.refused(
                client,
                format!("it uses the cell {cell}, which this gateway does not know"),
            ),
        }
    }

    pub(super) fn upstreams(&self) -> Vec<Arc<Upstream>> {
        self.cells.lock().running.values().map(RunningCell::upstream).collect()
    }

    pub(super) fn peers(&self) -> Vec<Arc<Peer>> {
        self.clients.lock().values().cloned().collect()
    }

    /// Returns the number of the first cell port of `cell`.
    pub(super) fn port_of(&self, cell: &CellName) -> Option<u16> {
        self.cell_ports
            .lock()
            .iter()
            .find(|port| port.cell == *cell)
            .map(|port| port.address.port())
    }

    /// Returns the session timeout for a client of the read port that asks for `millis`.
    pub(super) fn grant(&self, millis: i32) -> Duration {
        let asked = Duration::from_millis(millis.try_into().unwrap_or_default());
        // As in ZooKeeper, the range is 2 to 20 ticks.
        asked.clamp(self.settings.max_timeout / 10, self.settings.max_timeout)
    }

    /// Returns the health of the read port.
    pub(super) fn health(&self, now: Moment) -> Health {
        let cells = self.cells.lock();
        let mut health = Health::Down;
        for upstream in cells.running.values().map(RunningCell::upstream) {
            if upstream.is_healthy(now) {
                return Health::Serving;
            }
            if upstream.shared.stale_until(now).is_some() || upstream.is_read_only() {
                health = Health::ReadOnly;
            }
        }
        health
    }

    /// Returns the kind of the gateway's first port.
    pub(super) fn first_port(&self) -> PortKind {
        self.options.root.clone().map_or(PortKind::Read, PortKind::Cell)
    }

    /// Returns what health checks of `port` report.
    pub(super) fn port_health(&self, port: &PortKind) -> Health {
        match port {
            _ if self.is_draining() => Health::Down,
            PortKind::Read => self.health(Moment::now()),
            // A cell port has no cache.
            PortKind::Cell(cell) => match self.upstream(cell.as_str()) {
                Some(upstream) if upstream.is_healthy(Moment::now()) => Health::Serving,
                Some(upstream) if upstream.is_read_only() => Health::ReadOnly,
                _ => Health::Down,
            },
        }
    }

    /// Returns the statistics of the whole gateway.
    pub(super) fn status(&self) -> ServerStatus {
        let peers = self.peers();
        let upstreams = self.upstreams();
        let shared = upstreams.iter().map(|it| it.shared.with_cache(|cache| cache.watch_count()));
        let own = peers.iter().map(|peer| peer.watches.load(Ordering::Relaxed));
        let connections = peers.iter().map(|peer| {
            let session = *peer.session.lock();
            let received = peer.received.load(Ordering::Relaxed);
            let status = ConnectionStatus::new(
                session.id,
                peer.address,
                session.timeout_ms,
                peer.established,
            );
            ConnectionStatus { received, sent: peer.sent.load(Ordering::Relaxed), ..status }
        });
        let at_reset = self.received_at_reset.load(Ordering::Relaxed);
        let received = self.received.load(Ordering::Relaxed).saturating_sub(at_reset);
        let granted = |millis| self.grant(millis).as_millis().try_into().unwrap_or(i64::MAX);
        ServerStatus {
            version: self.options.version.map(|part| part.to_string()).join("."),
            tree: None,
            watches: shared.chain(own).sum(),
            mode: MemberMode::Standalone,
            received,
            sent: self.sent.load(Ordering::Relaxed),
            tick: self.options.tick,
            session_timeouts: (granted(0), granted(i32::MAX)),
            connections: connections.collect(),
        }
    }

    /// Resets the statistics that the four-letter command `word` resets.
    pub(super) fn reset_status(&self, word: &str) {
        match word {
            "srst" => {
                let received = self.received.load(Ordering::Relaxed);
                self.received_at_reset.store(received, Ordering::Relaxed);
                self.sent.store(0, Ordering::Relaxed);
            }
            "crst" => {
                for peer in self.peers() {
                    peer.received.store(0, Ordering::Relaxed);
                    peer.sent.store(0, Ordering::Relaxed);
                }
            }
            _ => {}
        }
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Makes each connection close as soon as it has no request in flight.
    pub(super) fn drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.peers().iter().for_each(|peer| peer.post(PeerMessage::Draining));
    }

    /// Closes all connections and links at once.
    pub(super) fn stop(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.peers().iter().for_each(|peer| peer.cut());
        self.cells.lock().running.clear();
    }

    pub(super) fn count_requests(&self, peer: &Peer, count: u64) {
        if count > 0 {
            peer.received.fetch_add(count, Ordering::Relaxed);
            self.received.fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Counts and logs a connection that the gateway closes rather than serves.
    pub(super) fn refuse(&self, client: SocketAddr, reason: impl Into<String>) {
        self.log.refused_connection(client, reason.into());
    }

    /// Drops state that has not been used for a while.
    pub(super) fn tidy(&self) {
        self.rate_limit.iter().for_each(RateLimit::tidy);
    }
}
