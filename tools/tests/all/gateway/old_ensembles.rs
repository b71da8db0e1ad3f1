//! A gateway to ensembles that are overloaded, partly silent, or have local sessions.

use serde_json::json;
use zkcells::internal::LocalSessions;
use zkcells::{Cells, ConnExt as _, ErrorKind, Mode, ScopedConn, SessionOptions, ZkConn};
use zkcells_server::Gateway;
use zkcells_test_server::Server;

use crate::support::LIMIT;
use crate::support::clients::{PATIENT, connect};
use crate::support::old_ensembles::{half_silent, serve, set_after_loss, use_recipes_and_trees};

/// Starts a gateway to all nodes at `address`, as the cell `nyc`. Returns it with the address of its cell port.
async fn gateway(address: String) -> (Gateway, String) {
    let config = json!({ "nyc": { "addrs": address, "root": "/", "gateway_port": 2182 } });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let cell_port = gateway.cell_ports()[0].1.to_string();
    (gateway, cell_port)
}

#[tokio::test]
async fn a_gateway_gets_past_a_silent_server_behind_a_load_balancer() {
    let (server, _) = serve(Server::memory()).await;
    let balancer = half_silent(&server).await;
    let (gateway, cell_port) = gateway(balancer.addr()).await;
    let connect = |port: &str| {
        ScopedConn::new(ZkConn::new(port, SessionOptions::default()).unwrap()).with_timeout(LIMIT)
    };
    connect(&cell_port).create("/a", "", Mode::Persistent).await.unwrap();
    connect(&gateway.address().to_string()).get("/zk/nyc/a").await.unwrap();
}

#[tokio::test]
async fn a_write_is_not_repeated_if_the_session_of_a_cell_port_may_be_upgraded() {
    let options = Server::memory().with_members(3).with_local_sessions(LocalSessions::Upgrading);
    let (server, _) = serve(options.with_tree(r#"{"/zk/nyc/a": ""}"#).unwrap()).await;
    let (_gateway, cell_port) = gateway(server.connect_string()).await;
    assert_eq!(
        set_after_loss(cell_port, Mode::PersistentSequential).await,
        Err(ErrorKind::OutcomeUnknown)
    );
}

#[tokio::test]
async fn recipes_and_tree_operations_finish_directly_and_through_a_gateway() {
    let (server, direct) = serve(Server::memory()).await;
    let (gateway, cell_port) = gateway(server.connect_string()).await;
    let relayed = connect(&cell_port, PATIENT).await;
    let reader = connect(&gateway.address().to_string(), PATIENT).await;
    server.throttle(20);
    for conn in [relayed, direct] {
        use_recipes_and_trees(conn, reader.clone(), "/zk/nyc").await;
    }
}
