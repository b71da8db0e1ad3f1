//! `Fleet`: the health of all cells, for the overview and for the metrics. Nothing is polled until it is first needed.
//!
//! Health has two sources: an [`EnsembleMonitor`] polls the servers of each ensemble, and a read of each cell's root
//! shows whether the cell can be used.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use zkcells::internal::CellConfig;
use zkcells::{Address, CellName, Cells, ConnExt as _, ErrorKind, Moment};

use super::monitor::EnsembleMonitor;
use super::sources::HttpSource;
use crate::observe::metrics::EnsembleReport;

/// The time between two reads of a cell's root.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a read that has failed, so that a recovery shows soon.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the last read of a cell's root.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RootProbe {
    #[default]
    Unchecked,
    /// The cell has replied.
    Responded,
    /// The ensemble has other nodes, but not the root.
    Missing,
    Unreachable,
}

/// The state of the periodic read of a cell's root.
#[derive(Default)]
struct ProbeState {
    root: RootProbe,
    /// When the next read is due, unless that is now.
    next_read: Option<Moment>,
}

struct WatchedCell {
    config: CellConfig,
    probe: Arc<Mutex<ProbeState>>,
    tasks: JoinSet<()>,
}

/// What is known about the health of a cell.
pub(super) struct MonitoredCell {
    pub(super) config: CellConfig,
    pub(super) monitor: Arc<EnsembleMonitor>,
    pub(super) root: RootProbe,
}

#[derive(Default)]
struct FleetState {
    cells: BTreeMap<CellName, WatchedCell>,
    monitors: Vec<Arc<EnsembleMonitor>>,
}

#[derive(Default)]
pub(super) struct Fleet {
    state: Mutex<FleetState>,
    /// Signals that the state of a cell may have changed.
    pub(super) changed: watch::Sender<()>,
}

impl Fleet {
    /// Returns the health of all `cells`, sorted by name, and keeps their polls frequent. `source` reads their roots.
    pub(super) fn look(
        &self,
        cells: Vec<CellConfig>,
        source: &Arc<HttpSource>,
    ) -> Vec<MonitoredCell> {
        let all = self.reconcile(cells, |cell| cell.read_root(source, &self.changed));
        all.iter().for_each(|cell| cell.monitor.look());
        all
    }

    /// Returns the latest `zk doctor` reports about the ensembles of `cells`.
    pub(super) fn reports(&self, cells: Vec<CellConfig>) -> Vec<EnsembleReport> {
        let mut reports = Vec::new();
        for cell in self.reconcile(cells, |_| {}) {
            let report = cell.monitor.health.lock().examination.report();
            let cell = cell.config.name;
            reports.extend(report.map(|report| EnsembleReport { cell, report }));
        }
        reports
    }

    /// Closes the traffic meters if nobody has looked for a while.
    pub(super) fn close_if_idle(&self) {
        for monitor in &self.state.lock().monitors {
            monitor.sampler.forget_if_idle();
        }
    }

    /// Stops all polls.
    pub(super) fn stop(&self) {
        *self.state.lock() = FleetState::default();
    }

    /// Starts and stops monitors to match `cells`, and returns their health. `refresh` may start tasks for each cell.
    fn reconcile(
        &self,
        cells: Vec<CellConfig>,
        refresh: impl Fn(&mut WatchedCell),
    ) -> Vec<MonitoredCell> {
        let mut state = self.state.lock();
        // Whatever is not moved back is dropped, which stops its tasks.
        let mut old = std::mem::take(&mut *state);
        let mut all = Vec::new();
        for config in cells {
            let cell = old.cells.remove(&config.name).filter(|cell| cell.config == config);
            let mut cell = cell.unwrap_or_else(|| WatchedCell::new(config));
            while cell.tasks.try_join_next().is_some() {}
            refresh(&mut cell);
            let config = cell.config.clone();
            let find = |all: &[Arc<EnsembleMonitor>]| {
                all.iter().find(|it| is_same_ensemble(&it.config, &config)).cloned()
            };
            let start = || Arc::new(EnsembleMonitor::start(config.clone(), self.changed.clone()));
            // Cells on one ensemble share a monitor. A monitor that was running before is reused.
            let monitor = find(&state.monitors).unwrap_or_else(|| {
                let monitor = find(&old.monitors).unwrap_or_else(start);
                state.monitors.push(monitor.clone());
                monitor
            });
            all.push(MonitoredCell { config, monitor, root: cell.probe.lock().root });
            state.cells.insert(cell.config.name.clone(), cell);
        }
        all.sort_by(|one, other| one.config.name.as_str().cmp(other.config.name.as_str()));
        all
    }
}

impl WatchedCell {
    fn new(config: CellConfig) -> WatchedCell {
        WatchedCell { config, probe: Arc::default(), tasks: JoinSet::new() }
    }

    /// Reads the root of the cell, if that is due.
    fn read_root(&mut self, source: &Arc<HttpSource>, changed: &watch::Sender<()>) {
        let mut probe = self.probe.lock();
        if probe.next_read.is_some_and(|at| !at.is_past()) {
            return;
        }
        probe.next_read = Some(Moment::after(PROBE_INTERVAL));
        drop(probe);
        let name = self.config.name.clone();
        let source = source.clone();
        let probe = self.probe.clone();
        let changed = changed.clone();
        self.tasks.spawn(async move {
            let root = match source.uncached.exists(Cells::path_of(&name)).await {
                Err(err) if err.kind() == ErrorKind::NoCellRoot => RootProbe::Missing,
                Err(err) if err.is_unavailable() && err.kind() != ErrorKind::AuthFailed => {
                    RootProbe::Unreachable
                }
                _ => RootProbe::Responded,
            };
            let mut probe = probe.lock();
            if root != RootProbe::Responded {
                probe.next_read = Some(Moment::after(RETRY_INTERVAL));
            }
            if std::mem::replace(&mut probe.root, root) != root {
                changed.send_replace(());
            }
        });
    }
}

/// Whether two cells can share a monitor.
fn is_same_ensemble(one: &CellConfig, other: &CellConfig) -> bool {
    match (&one.address, &other.address) {
        (Address::Zk(hosts), Address::Zk(others)) => {
            hosts.hosts() == others.hosts()
                && one.tls == other.tls
                && one.auth == other.auth
                && one.follows_members() == other.follows_members()
        }
        _ => one == other,
    }
}
