//! `RunningCell`: a configured cell, with the task that keeps it connected, and its monitor.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use zkcells::unstable::{Primary, ReplicationReport, dialer};
use zkcells::{Address, CellConfig, Error, GlobalConn, Moment};

use super::cell::{GatewaySettings, RootState, Upstream};
use super::link_task;
use super::monitor::CellMonitor;

/// A configured cell. Dropping it disconnects the cell's clients.
pub(super) struct RunningCell {
    pub(super) config: CellConfig,
    /// A promotion replaces the upstream.
    current: Arc<Mutex<Arc<Upstream>>>,
    task: AbortHandle,
    global: Option<Arc<GlobalConn>>,
    /// Starts when it is first needed.
    monitor: OnceLock<Arc<CellMonitor>>,
}

/// What is known about the health of a cell.
pub(super) struct MonitoredCell {
    pub(super) config: CellConfig,
    pub(super) monitor: Arc<CellMonitor>,
    /// The index of the ensemble that serves the cell.
    pub(super) primary: usize,
    /// The same index, while the shared link is connected.
    pub(super) linked: Option<usize>,
    pub(super) root: RootState,
    /// It is empty unless the cell is replicated.
    pub(super) replication: ReplicationReport,
}

impl RunningCell {
    /// Starts to connect to the cell.
    pub(super) fn start(
        config: CellConfig,
        settings: &Arc<GatewaySettings>,
    ) -> Result<RunningCell, Error> {
        let first = Upstream::new(config.clone(), None, settings)?;
        let current = Arc::new(Mutex::new(first.clone()));
        let global = match &config.address {
            Address::Replicated(_) => Some(Arc::new(dialer::replicated(&config, None, |_| {})?.0)),
            _ => None,
        };
        let task = match global.clone() {
            Some(global) => {
                settings.spawn(follow_primary(global, current.clone(), settings.clone()))
            }
            None => settings.spawn(async move { link_task::run(&first).await }),
        };
        let monitor = OnceLock::new();
        Ok(RunningCell { config, current, task, global, monitor })
    }

    /// Starts the cell's monitor if necessary, which announces changes on `changed`.
    pub(super) fn monitor(&self, changed: &watch::Sender<()>) -> &Arc<CellMonitor> {
        self.monitor.get_or_init(|| Arc::new(CellMonitor::start(&self.config, changed)))
    }

    /// Returns what is known about the cell, for somebody who is looking.
    pub(super) fn monitored(&self, changed: &watch::Sender<()>) -> MonitoredCell {
        let monitor = self.monitor(changed);
        monitor.look();
        let upstream = self.upstream();
        let primary = upstream.config.replica;
        MonitoredCell {
            config: self.config.clone(),
            monitor: monitor.clone(),
            primary,
            root: upstream.root_state(),
            linked: upstream.is_up().then_some(primary),
            replication: self.global.as_deref().map(GlobalConn::report).unwrap_or_default(),
        }
    }

    pub(super) fn upstream(&self) -> Arc<Upstream> {
        self.current.lock().clone()
    }
}

impl Drop for RunningCell {
    fn drop(&mut self) {
        self.task.abort();
        self.upstream().shared.retire(Moment::now());
    }
}

/// Keeps `current` connected to the primary of a replicated cell.
async fn follow_primary(
    global: Arc<GlobalConn>,
    current: Arc<Mutex<Arc<Upstream>>>,
    settings: Arc<GatewaySettings>,
) {
    let first = current.lock().clone();
    let Address::Replicated(replicas) = &first.config.address else { return };
    loop {
        let primary = Primary::of(&global).await;
        let Some(address) = replicas.ensembles.get(primary.index).cloned() else { return };
        let mut config = first.config.clone();
        config.address = address;
        config.replica = primary.index;
        let Ok(upstream) = Upstream::new(config, Some(primary.clone()), &settings) else {
            return;
        };
        std::mem::replace(&mut *current.lock(), upstream.clone()).shared.retire(Moment::now());
        tokio::select! {
            () = link_task::run(&upstream) => {}
            () = primary.replaced() => {}
        }
    }
}
