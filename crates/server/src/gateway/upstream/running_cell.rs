//! `RunningCell`: a configured cell, with the task that keeps it connected.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use zkcells::replication::Primary;
use zkcells::{Address, CellConfig, Error, GlobalConn, Moment};

use super::cell::{GatewaySettings, Origin, Upstream};
use super::{fence_task, link_task};

/// A configured cell. Dropping it disconnects the cell's clients.
pub(crate) struct RunningCell {
    pub(crate) config: CellConfig,
    /// A promotion or a split replaces the upstream.
    current: Arc<Mutex<Arc<Upstream>>>,
    task: AbortHandle,
}

impl RunningCell {
    /// Starts to connect to the cell.
    pub(crate) fn start(
        config: CellConfig,
        settings: &Arc<GatewaySettings>,
    ) -> Result<RunningCell, Error> {
        let first = Upstream::new(config.clone(), Origin::Configuration, settings)?;
        let current = Arc::new(Mutex::new(first.clone()));
        let global = match &config.address {
            Address::Replicated(_) => Some(Arc::new(config.connect_to_replicas(None, |_| {})?.0)),
            _ => None,
        };
        let task = match global {
            Some(global) => {
                settings.spawn(follow_primary(global, current.clone(), settings.clone()))
            }
            None => settings.spawn(follow_splits(current.clone(), settings.clone())),
        };
        Ok(RunningCell { config, current, task })
    }

    /// Takes `config` from a reload, if the cell needs no restart for it. Returns whether it did.
    ///
    /// A configuration that only catches up with a split must not disconnect the clients again.
    pub(crate) fn accepts(&mut self, config: &CellConfig) -> bool {
        let upstream = self.upstream();
        let is_accepted = self.config == *config
            || upstream.fence.as_ref().is_some_and(|fence| fence.accepts(&self.config, config));
        if is_accepted {
            self.config = config.clone();
        }
        is_accepted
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

/// Keeps `current` connected to its cell, wherever `zk split` moves it.
async fn follow_splits(current: Arc<Mutex<Arc<Upstream>>>, settings: Arc<GatewaySettings>) {
    loop {
        let old = current.lock().clone();
        let new = tokio::select! {
            biased;
            moved = link_task::run(&old) => {
                let Some((config, arrival)) = moved else { return };
                let Ok(new) = Upstream::new(config, Origin::Forwarded(arrival), &settings) else { return };
                let address = &new.config.address;
                old.warn(format_args!("the cell has moved to {address}; the configuration is out of date"));
                new
            }
            previous = fence_task::until_reverted(&old) => {
                old.warn(format_args!("the move was reverted; the cell is on {} again", previous.config.address));
                previous
            }
        };
        *current.lock() = new;
        old.shared.retire(Moment::now());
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
        let Ok(upstream) = Upstream::new(config, Origin::Primary(primary.clone()), &settings)
        else {
            return;
        };
        std::mem::replace(&mut *current.lock(), upstream.clone()).shared.retire(Moment::now());
        tokio::select! {
            _ = link_task::run(&upstream) => {}
            () = primary.replaced() => {}
        }
    }
}
