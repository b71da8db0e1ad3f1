//! `RunningCell`: a configured cell, with the tasks that keep it connected.

use std::sync::Arc;

use tokio::task::AbortHandle;
use zkcells::internal::CellConfig;
use zkcells::{Address, Error, Moment};

use super::cell::{GatewaySettings, Upstream, root_of};
use super::link::LinkDialer;
use super::link_task;
use crate::members;

/// A configured cell. Dropping it disconnects the cell's clients.
pub(crate) struct RunningCell {
    upstream: Arc<Upstream>,
    /// The configuration as of the last reload.
    config: CellConfig,
    link_task: AbortHandle,
    dialer_task: AbortHandle,
}

impl RunningCell {
    /// Starts to connect to the cell.
    pub(crate) fn start(
        config: CellConfig,
        settings: &Arc<GatewaySettings>,
    ) -> Result<RunningCell, Error> {
        let upstream = Upstream::new(config.clone(), settings)?;
        let linked = upstream.clone();
        let link_task = settings.spawn(async move { link_task::keep_connected(&linked).await });
        let dialer_task = settings.spawn(maintain(upstream.dialer(), config.clone()));
        Ok(RunningCell { upstream, config, link_task, dialer_task })
    }

    /// Whether open links can also suit `new`: it keeps a server, the root and the TLS settings.
    pub(crate) fn can_adopt(&self, new: &CellConfig) -> bool {
        let old = &self.config;
        let keeps_a_server = match (&old.address, &new.address) {
            (Address::Zk(old), Address::Zk(new)) => {
                old.hosts().iter().any(|host| new.hosts().contains(host))
            }
            // A server in memory gets its limit when it starts.
            _ => old.address == new.address && old.max_request() == new.max_request(),
        };
        let has_same_root = root_of(old) == root_of(new) && old.mount().to() == new.mount().to();
        keeps_a_server && has_same_root && old.tls == new.tls
    }

    /// Switches to `config`, which has passed [`can_adopt`](Self::can_adopt).
    ///
    /// Clients stay connected, unless a host is removed and their own server is not listed.
    pub(crate) fn adopt(&mut self, config: CellConfig) {
        if self.config.has_settings_of(&config) {
            return;
        }
        let upstream = &self.upstream;
        let old = &self.config;
        upstream.set_root_acl(config.acl.clone());
        // The dialer and its task know the current members, whereas all listed hosts may be gone.
        let has_other_hosts =
            old.address != config.address || old.follows_members() != config.follows_members();
        if has_other_hosts {
            upstream.replace_dialer(&config);
        }
        if let (Address::Zk(old), Address::Zk(new)) = (&old.address, &config.address)
            && old.hosts().iter().any(|host| !new.hosts().contains(host))
        {
            upstream.keep_only_links_to(new.hosts());
        }
        if has_other_hosts || old.auth != config.auth {
            self.dialer_task.abort();
            self.dialer_task = upstream.settings.spawn(maintain(upstream.dialer(), config.clone()));
        }
        self.config = config;
    }

    pub(crate) fn upstream(&self) -> Arc<Upstream> {
        self.upstream.clone()
    }
}

/// Follows the members of an ensemble, or expires the sessions of a cell in memory.
async fn maintain(dialer: Arc<LinkDialer>, config: CellConfig) {
    match &*dialer {
        LinkDialer::Servers(servers) => members::follow(&config, servers).await,
        LinkDialer::Memory(server) => server.expire_sessions().await,
        #[cfg(test)]
        LinkDialer::Simulated(..) => {}
    }
}

impl Drop for RunningCell {
    fn drop(&mut self) {
        self.link_task.abort();
        self.dialer_task.abort();
        self.upstream.shared.retire(Moment::now());
    }
}
