//! Ensembles that are old, unequal, restored or overloaded, or that have unusual settings.

mod deadlines;
mod histories;
mod local_sessions;
mod sequences;
mod throttling;
mod versions;

use std::sync::Arc;

use zkcells::{Cells, ZkConn};
use zkcells_server::{Gateway, Server, ServerBuilder};

use crate::support::clients::{PATIENT, connect};

/// Starts a test server, and connects to it.
async fn serve(options: ServerBuilder) -> (Server, Arc<ZkConn>) {
    let server = options.bind("127.0.0.1:0").await.unwrap();
    let conn = connect(&server.connect_string(), PATIENT).await;
    (server, conn)
}

/// Starts a gateway for `cells`, which are names and addresses, and connects to it.
async fn gateway(cells: &[(&str, String)]) -> (Gateway, Arc<ZkConn>) {
    let mut builder = Cells::builder().local_cell(cells[0].0);
    for (name, address) in cells {
        builder = builder.cell(*name, address.clone());
    }
    let gateway = Gateway::builder(builder.build().unwrap()).bind("127.0.0.1:0").await.unwrap();
    let conn = connect(&gateway.address().to_string(), PATIENT).await;
    (gateway, conn)
}
