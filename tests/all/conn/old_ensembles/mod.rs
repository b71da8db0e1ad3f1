//! Ensembles that are old, unequal, restored or overloaded, or that have unusual settings.

mod deadlines;
mod histories;
mod local_sessions;
mod sequences;
mod throttling;
mod versions;

use std::sync::Arc;

use serde_json::json;
use zkcells::{Cells, ZkConn};
use zkcells_server::Gateway;
use zkcells_test_server::{Server, ServerBuilder};

use crate::support::clients::{PATIENT, connect};

/// Starts a test server, and connects to it.
async fn serve(options: ServerBuilder) -> (Server, Arc<ZkConn>) {
    let server = options.bind("127.0.0.1:0").await.unwrap();
    let conn = connect(&server.connect_string(), PATIENT).await;
    (server, conn)
}

/// Starts a gateway to all nodes at `address`, as the cell `nyc`. Returns it with the address of its cell port.
async fn gateway(address: String) -> (Gateway, String) {
    let config = json!({ "nyc": { "addrs": address, "root": "/", "gateway_port": 2182 } });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let cell_port = gateway.cell_ports()[0].1.to_string();
    (gateway, cell_port)
}
