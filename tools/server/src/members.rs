//! Follows the members of an ensemble, so that connections and polls also reach new servers.

use std::time::Duration;

use tokio::time::sleep;
use zkcells::ConnExt as _;
use zkcells::internal::CellConfig;
use zkcells::internal::servers::Servers;
use zkcells_wire::membership::CONFIG_NODE;

/// The pause after the members could not be read.
const FOLLOW_PAUSE: Duration = Duration::from_secs(1);

/// Keeps `servers` at the members of their ensemble, if `config` asks for that. Never returns.
pub(crate) async fn follow(config: &CellConfig, servers: &Servers) {
    if config.follows_members()
        && let Ok((conn, _)) = config.connect_without_chroot(None)
    {
        loop {
            if let Ok((node, changed)) = conn.get_watch(CONFIG_NODE).await {
                servers.follow(&node.data);
                changed.await;
            } else {
                sleep(FOLLOW_PAUSE).await;
            }
        }
    }
    std::future::pending().await
}
