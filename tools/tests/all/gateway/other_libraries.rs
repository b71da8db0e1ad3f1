//! Locks exclude each other if some clients of Kazoo, Curator and the library use a gateway.

use serde_json::json;
use zkcells::recipes::Layout;
use zkcells::{CellName, Cells};
use zkcells_server::Gateway;

use crate::support::fleet::{mixed, mixed_latches, mixed_sides};
use crate::support::gateway_options::GatewayOptions as _;
use crate::support::servers::nyc;

/// Starts a gateway to all nodes of the cell `nyc`. Returns it with its address.
async fn gateway() -> (Gateway, String) {
    let config = json!({ "nyc": { "addrs": nyc(), "root": "/" } });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let gateway = Gateway::builder(cells).with_root(CellName::new("nyc").unwrap());
    let gateway = gateway.bind("127.0.0.1:0").await.unwrap();
    let address = gateway.address().to_string();
    (gateway, address)
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn locks_exclude_clients_of_other_libraries() {
        let (_gateway, address) = gateway().await;
        mixed("kazoo", &address, Layout::Kazoo, "").await;
        mixed("curator", &address, Layout::Curator, "").await;
        // Spark and Flink elect their leaders with latches.
        mixed_latches(&address).await;
    }

    #[tokio::test]
    async fn default_names_exclude_kazoo_clients_with_extra_lock_patterns() {
        let (_gateway, address) = gateway().await;
        mixed("kazoo", &address, Layout::Vitess, "lock-").await;
    }

    #[tokio::test]
    async fn read_write_locks_exclude_clients_of_other_libraries() {
        let (_gateway, address) = gateway().await;
        mixed_sides("kazoo", &address, Layout::Kazoo).await;
        mixed_sides("curator", &address, Layout::Curator).await;
    }
}
