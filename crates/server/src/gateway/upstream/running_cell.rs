//! `RunningCell`: a configured cell, with the task that keeps it connected.

use std::sync::Arc;

use tokio::task::AbortHandle;
use zkcells::internal::CellConfig;
use zkcells::{Error, Moment};

use super::cell::{GatewaySettings, Upstream};
use super::link_task;

/// A configured cell. Dropping it disconnects the cell's clients.
pub(crate) struct RunningCell {
    upstream: Arc<Upstream>,
    task: AbortHandle,
}

impl RunningCell {
    /// Starts to connect to the cell.
    pub(crate) fn start(
        config: CellConfig,
        settings: &Arc<GatewaySettings>,
    ) -> Result<RunningCell, Error> {
        let upstream = Upstream::new(config, settings)?;
        let linked = upstream.clone();
        let task = settings.spawn(async move { link_task::run(&linked).await });
        Ok(RunningCell { upstream, task })
    }

    pub(crate) fn upstream(&self) -> Arc<Upstream> {
        self.upstream.clone()
    }
}

impl Drop for RunningCell {
    fn drop(&mut self) {
        self.task.abort();
        self.upstream.shared.retire(Moment::now());
    }
}
