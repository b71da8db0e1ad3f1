//! `RunningCell`: a configured cell, with the task that keeps it connected.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use zkcells::internal::CellConfig;
use zkcells::internal::replication::Primary;
use zkcells::{Address, Error, GlobalConn, Moment};

use super::cell::{GatewaySettings, Upstream};
use super::link_task;

/// A configured cell. Dropping it disconnects the cell's clients.
pub(crate) struct RunningCell {
    pub(crate) config: CellConfig,
    /// A promotion replaces the upstream.
    current: Arc<Mutex<Arc<Upstream>>>,
    task: AbortHandle,
}

impl RunningCell {
    /// Starts to connect to the cell.
    pub(crate) fn start(
        config: CellConfig,
        settings: &Arc<GatewaySettings>,
    ) -> Result<RunningCell, Error> {
        let first = Upstream::new(config.clone(), None, settings)?;
        let current = Arc::new(Mutex::new(first.clone()));
        let global = match &config.address {
            Address::Replicated(_) => Some(Arc::new(config.connect_to_replicas(None, |_| {})?.0)),
            _ => None,
        };
        let task = match global {
            Some(global) => {
                settings.spawn(follow_primary(global, current.clone(), settings.clone()))
            }
            None => settings.spawn(async move { link_task::run(&first).await }),
        };
        Ok(RunningCell { config, current, task })
    }

    pub(crate) fn upstream(&self) -> Arc<Upstream> {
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
