//! The cells and gateways of a run, and the faults that can hit them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::time::sleep;
use zkcells::internal::wall_clock;
use zkcells::{
    CacheOptions, CellName, Cells, ConnExt as _, MemoryConn, MemoryEnsemble, Mode, Stat, tree,
};
use zkcells_test_server::Limits;
use zkcells_test_server::internal::socket::Socket;
use zkcells_test_server::internal::{
    ClientStream, Served, ServedSettings, ServerState, serve_connection,
};
use zkcells_wire::server::status::MemberMode;

use super::history::{CONFIG, FLAG, History};
use super::network::{Endpoint, HostId, Network, Port, Process};
use crate::gateway::Gateway;
use crate::gateway::ports::accept;
use crate::gateway::state::{Core, PortKind};

/// The names of the cells. The index of a cell is also its host.
pub(super) const CELLS: [&str; 3] = ["nyc", "sjc", "lax"];

/// The chroot and the root of each cell.
const ROOTS: [(&str, &str); 3] = [("", "/"), ("", "/zk/sjc"), ("/apps/main", "/prod")];

pub(super) const GATEWAYS: usize = 3;

/// The tick of the servers, at which sessions expire.
const TICK: Duration = Duration::from_millis(500);

/// How many transactions a restore loses. So the cell does not catch up within a run.
const LOST_TRANSACTIONS: i64 = 1_000_000;

pub(super) fn gateway_host(gateway: usize) -> HostId {
    CELLS.len() + gateway
}

pub(super) fn client_host(client: usize) -> HostId {
    CELLS.len() + GATEWAYS + client
}

/// An ensemble in memory that looks as if it had run for years: see [`MemoryEnsemble::with_age`].
pub(super) struct Cell {
    pub(super) ensemble: MemoryEnsemble,
    /// A connection that no fault hits.
    pub(super) direct: MemoryConn,
    root: String,
    /// The nodes with which the cell starts, also after a wipe.
    nodes: Vec<String>,
}

impl Cell {
    async fn start(network: &Network, index: usize, nodes: &[String]) -> Cell {
        let ensemble = MemoryEnsemble::new().with_age(fastrand::u64(..1 << 32));
        let direct = ensemble.connect();
        // Sessions expire on ticks of the wall clock, whose start differs from run to run.
        let tick = TICK.as_millis();
        ensemble.advance(Duration::from_millis((tick - wall_clock().as_millis() % tick) as u64));
        serve_ensemble(network, index, &ensemble);
        let (chroot, root) = ROOTS[index];
        let root = [chroot, root.trim_end_matches('/')].concat();
        let cell = Cell { ensemble, direct, root, nodes: nodes.to_vec() };
        cell.fill(&cell.direct, 0).await;
        cell
    }

    async fn fill(&self, conn: &MemoryConn, value: u64) {
        for node in &self.nodes {
            tree::create_all(conn, self.path(node), value.to_string(), Mode::Persistent)
                .await
                .unwrap();
        }
    }

    /// Replaces the ensemble by a new one whose nodes have `value`. Only its last zxid is above the old ones.
    async fn wipe(&self, value: u64) {
        let new = MemoryEnsemble::new();
        self.fill(&new.connect(), value).await;
        let reached = self.zxid();
        self.ensemble.restore(&new.snapshot());
        self.ensemble.lock().skip_zxids(reached);
    }

    pub(super) fn served(&self) -> Served {
        Served::of(&self.ensemble)
    }

    pub(super) fn zxid(&self) -> i64 {
        self.served().status(0).tree.unwrap().zxid
    }

    /// Returns the number in `node`; 0 if it is missing.
    pub(super) async fn state(&self, node: &str) -> u64 {
        self.read(node).await.map_or(0, |(value, _)| value)
    }

    /// Returns the path on the servers for a path below the root.
    pub(super) fn path(&self, node: &str) -> String {
        [&self.root, node].concat()
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.served().member_mode(0) == MemberMode::Standalone
    }

    /// Returns the number in a node, and its stat.
    pub(super) async fn read(&self, node: &str) -> Option<(u64, Stat)> {
        let node = self.direct.get(self.path(node)).await.ok()?;
        Some((number(&node.data), node.stat))
    }
}

/// Makes `ensemble` serve network clients on `host`.
fn serve_ensemble(network: &Network, host: HostId, ensemble: &MemoryEnsemble) {
    let settings = ServedSettings {
        tick: TICK,
        max_session_timeout: Some(TICK * 60),
        ..ServedSettings::default()
    };
    let served = Served::of(ensemble);
    served.start_serving(settings, 1);
    let server = ServerState::new(served, Limits::default());
    let expiring = server.clone();
    tokio::spawn(async move { expiring.expire_sessions().await });
    network.listen(host, move |stream, _| {
        tokio::spawn(serve_connection(stream, address(0), server.clone(), None));
    });
}

/// Parses the data of a node.
pub(super) fn number(data: &[u8]) -> u64 {
    std::str::from_utf8(data).unwrap().parse().unwrap()
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// What can differ between gateways.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Configuration {
    pub(super) local: usize,
    /// A cell that the gateway does not know.
    pub(super) missing: Option<usize>,
    /// The size of the cache, unless it is the default.
    pub(super) cache_bytes: Option<u64>,
}

impl Configuration {
    fn cells(self) -> Cells {
        let mut config = serde_json::Map::new();
        for (index, (name, (chroot, root))) in CELLS.into_iter().zip(ROOTS).enumerate() {
            if self.missing != Some(index) {
                let addrs = format!("127.0.0.1:{}{chroot}", index + 1);
                config.insert(name.into(), json!({ "addrs": addrs, "root": root }));
            }
        }
        let config = serde_json::Value::Object(config).to_string();
        Cells::builder().config_json(config).local_cell(CELLS[self.local]).build().unwrap()
    }
}

/// A gateway that runs, or has run.
#[derive(Clone)]
pub(super) struct Instance {
    pub(super) configuration: Configuration,
    /// A number that no other process has had.
    pub(super) number: u64,
    pub(super) core: Arc<Core>,
    process: Arc<Process>,
}

/// Something that goes wrong for a while.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// `kill -9`, and a new process afterwards.
    Kill {
        gateway: usize,
    },
    Freeze {
        gateway: usize,
    },
    /// The gateway reloads a file without the cell, and later one with it.
    RemoveCell {
        gateway: usize,
        cell: usize,
    },
    /// No packet gets from one host to another.
    Cut {
        from: HostId,
        to: HostId,
    },
    /// New connections get no reply, while old ones work.
    Block {
        from: HostId,
        to: HostId,
    },
    Slow {
        from: HostId,
        to: HostId,
    },
    /// Connections break, and only one side notices.
    Reset {
        notified: HostId,
        other: HostId,
    },
    /// The servers close all connections, and expire no session.
    LoseQuorum {
        cell: usize,
    },
    /// The servers' files are copied, and restored at the end.
    Restore {
        cell: usize,
    },
    /// At the end, a new ensemble replaces the servers. It has the same paths with other values, and no sessions.
    Wipe {
        cell: usize,
    },
}

/// Everything but the clients.
pub(super) struct Fleet {
    pub(super) network: Arc<Network>,
    pub(super) cells: Vec<Cell>,
    gateways: Mutex<Vec<Instance>>,
    pub(super) history: Mutex<History>,
}

impl Fleet {
    /// Starts the cells, each with `nodes`, and a gateway for each configuration.
    pub(super) async fn start(nodes: &[String], gateways: &[Configuration]) -> Arc<Fleet> {
        let network = Arc::new(Network::default());
        let mut cells = Vec::new();
        for index in 0..CELLS.len() {
            cells.push(Cell::start(&network, index, nodes).await);
        }
        let history = Mutex::new(History::new());
        let fleet = Arc::new(Fleet { network, cells, gateways: Mutex::default(), history });
        for (gateway, configuration) in gateways.iter().enumerate() {
            let instance = fleet.start_gateway(gateway, *configuration);
            fleet.gateways.lock().push(instance);
        }
        fleet
    }

    fn start_gateway(&self, gateway: usize, configuration: Configuration) -> Instance {
        let process = Process::new(&self.network, gateway_host(gateway));
        let mut options = Gateway::builder(configuration.cells());
        options.has_top = false;
        if let Some(bytes) = configuration.cache_bytes {
            options.cache = CacheOptions::default().with_max_bytes(bytes);
        }
        options.process = Some(process.clone());
        let core = Core::start(options).unwrap();
        let number = self.history.lock().next_number();
        let instance = Instance { configuration, number, core, process };
        let accepting = instance.clone();
        let last_key = AtomicI64::new(0);
        self.network.listen(gateway_host(gateway), move |stream, port| {
            let key = last_key.fetch_add(1, Ordering::Relaxed) + 1;
            accepting.process.spawn(serve(accepting.core.clone(), key, stream, port));
        });
        instance
    }

    pub(super) fn gateway(&self, gateway: usize) -> Instance {
        self.gateways.lock()[gateway].clone()
    }

    pub(super) fn gateway_count(&self) -> usize {
        self.gateways.lock().len()
    }

    fn reload(&self, gateway: usize, missing: Option<usize>) {
        let instance = &mut self.gateways.lock()[gateway];
        instance.configuration.missing = missing;
        instance.core.replace_cells(instance.configuration.cells()).unwrap();
    }

    /// Sets the latency of both directions between two hosts.
    pub(super) fn set_latency(&self, one: HostId, other: HostId, latency: Duration) {
        for ends in [(one, other), (other, one)] {
            self.network.change(ends, |path| path.latency = latency);
        }
    }

    /// Lets `fault` last for `duration`.
    pub(super) async fn suffer(&self, fault: Fault, duration: Duration) {
        self.history.lock().note(format_args!("{fault:?} for {duration:?}"));
        match fault {
            Fault::Kill { gateway } => {
                let killed = self.gateway(gateway);
                killed.process.kill();
                sleep(duration).await;
                let current = self.gateway(gateway);
                // If two kills overlap, only the first to end starts a new process.
                if current.number == killed.number {
                    current.process.kill();
                    let started = self.start_gateway(gateway, current.configuration);
                    self.gateways.lock()[gateway] = started;
                }
            }
            Fault::Freeze { gateway } => {
                let process = self.gateway(gateway).process;
                self.history.lock().silenced(gateway_host(gateway), None, duration);
                process.freeze();
                sleep(duration).await;
                process.thaw();
            }
            Fault::RemoveCell { gateway, cell } => {
                self.reload(gateway, Some(cell));
                sleep(duration).await;
                self.reload(gateway, None);
            }
            Fault::Cut { from, to } => {
                self.history.lock().silenced(from, Some(to), duration);
                self.network.change((from, to), |path| path.cuts += 1);
                sleep(duration).await;
                self.network.change((from, to), |path| path.cuts -= 1);
            }
            Fault::Block { from, to } => {
                self.network.change((from, to), |path| path.blocks += 1);
                sleep(duration).await;
                self.network.change((from, to), |path| path.blocks -= 1);
            }
            Fault::Slow { from, to } => {
                let delay = Duration::from_millis(fastrand::u64(50..400));
                self.network.change((from, to), |path| path.latency += delay);
                sleep(duration).await;
                self.network.change((from, to), |path| path.latency -= delay);
            }
            Fault::Reset { notified, other } => self.network.reset(notified, other),
            Fault::LoseQuorum { cell } => {
                self.cells[cell].served().set_running(0..1, false);
                sleep(duration).await;
                self.cells[cell].served().set_running(0..1, true);
                self.history.lock().sessions_renewed(cell);
            }
            Fault::Restore { cell } => {
                let ensemble = &self.cells[cell].ensemble;
                let copy = ensemble.snapshot();
                ensemble.lock().skip_zxids(LOST_TRANSACTIONS);
                sleep(duration).await;
                Served::of(ensemble).restore_with_sessions(&copy);
                self.history.lock().is_restored[cell] = true;
                self.on_replaced(cell).await;
            }
            Fault::Wipe { cell } => {
                sleep(duration).await;
                let value = self.history.lock().next_number();
                self.cells[cell].wipe(value).await;
                self.on_replaced(cell).await;
            }
        }
        self.history.lock().note(format_args!("end of {fault:?}"));
    }

    /// Records that `cell` has another tree.
    async fn on_replaced(&self, cell: usize) {
        self.history.lock().replaced(cell);
        for node in [CONFIG, FLAG] {
            let value = self.cells[cell].state(node).await;
            self.history.lock().changed((cell, node.into()), value);
        }
    }

    /// Breaks the reference cycles between the network and its listeners.
    pub(super) fn stop(&self) {
        for instance in self.gateways.lock().drain(..) {
            instance.process.kill();
            instance.core.stop();
        }
        (0..CELLS.len()).for_each(|cell| self.network.stop_listening(cell));
    }
}

async fn serve(core: Arc<Core>, key: i64, stream: Endpoint, port: Port) {
    let cell = port.map(|cell| CellName::new(CELLS[cell]).unwrap());
    let port = cell.map_or(PortKind::Read, PortKind::Cell);
    let mut socket = Socket::new(ClientStream::Simulated(Box::new(stream)));
    if let Ok(request) = socket.handshake(|_| None).await {
        accept::serve_session(core.clone(), key, address(1), socket, request, port).await;
        core.clients.lock().remove(&key);
    }
}
