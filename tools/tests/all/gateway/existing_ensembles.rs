//! A gateway to ensembles that were in use before they became cells: missing roots and server limits.

use std::time::Duration;

use serde_json::json;
use zkcells::{
    CellName, Cells, ConnExt as _, MetaConn, Mode, ScopedConn, SessionOptions, ZkConn, tree,
};
use zkcells_server::Gateway;
use zkcells_test_server::Server;

use crate::support::existing_ensembles::{
    assert_error_explains, cells, server_in_use, server_with, top_level, wrong_entries,
};
use crate::support::gateway_options::GatewayOptions as _;
use crate::support::servers::ask;
use crate::support::until;

#[tokio::test]
async fn the_check_names_an_unknown_local_cell() {
    let cells = cells(json!({ "nyc": "memory:", "nyc-global": "memory:" }));
    let problems = Gateway::builder(cells).check().await;
    assert!(format!("{problems:?}").contains("the local cell is prod"), "{problems:?}");
}

#[tokio::test]
async fn a_gateway_serves_a_cell_only_once_its_root_exists() {
    for number in 0..3 {
        let server = server_in_use().await;
        let (entry, why) = &wrong_entries(&server)[number];
        let cells = cells(json!({ "prod": entry, "new": "memory:" }));
        let options = Gateway::builder(cells.clone());
        assert_error_explains(options.check().await.pop().map_or(Ok(()), Err), why);

        let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
        let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
        for target in ["/v1/zk/prod/kafka", "/v1/cells", "/v1/search?pattern=/zk/*"] {
            let request = format!("GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n");
            until(target, || async { ask(&http, &request).await.contains("root is missing") })
                .await;
        }
        let cell_port = gateway.bind_cell(&CellName::local(), "127.0.0.1:0").await.unwrap();
        let ports = [(gateway.address(), "/zk/prod/a"), (cell_port, "/b")];
        for (port, path) in ports {
            let conn = ZkConn::new(&port.to_string(), SessionOptions::default()).unwrap();
            let conn = ScopedConn::new(conn).with_timeout(Duration::from_millis(200));
            conn.exists(path).await.unwrap_err();
        }
        assert_eq!(top_level(&server).await, ["kafka", "zookeeper"]);

        MetaConn::new(cells).create("/zk/prod", "", Mode::Persistent).await.unwrap();
        for (port, path) in ports {
            let conn = ZkConn::new(&port.to_string(), SessionOptions::default()).unwrap();
            until("the cell", || async { conn.exists(path).await.is_ok() }).await;
        }
        let writer = ZkConn::new(&cell_port.to_string(), SessionOptions::default()).unwrap();
        writer.create("/b", "", Mode::Persistent).await.unwrap();
    }
}

#[tokio::test]
async fn a_gateway_accepts_the_largest_request_of_its_cells() {
    let cells = cells(json!({ "prod": { "addrs": "memory:", "max_request": 4 << 20 } }));
    let gateway =
        Gateway::builder(cells).with_root(CellName::local()).bind("127.0.0.1:0").await.unwrap();
    let options = SessionOptions::default().with_max_request(4 << 20);
    let conn = ZkConn::connect(&gateway.address().to_string(), options).await.unwrap();
    conn.create("/a", vec![0; 2 << 20], Mode::Persistent).await.unwrap();
}

#[tokio::test]
async fn an_empty_zk_beside_other_nodes_is_a_missing_root() {
    let server = server_with(json!({ "/kafka": "", "/zk": "" })).await;
    let cells = cells(json!({ "prod": server.connect_string() }));
    let options = Gateway::builder(cells);
    assert_error_explains(options.check().await.pop().map_or(Ok(()), Err), "not through a gateway");
    let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    let request = "GET /v1/cells HTTP/1.0\r\nHost: localhost\r\n\r\n";
    until("the check", || async { ask(&http, request).await.contains("root is missing") }).await;
}

#[tokio::test]
async fn a_cell_port_creates_a_root_only_while_the_ensemble_is_empty() {
    for (other, is_created) in [("/zk", true), ("/zk/sjc", false)] {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let config = json!({"nyc": server.connect_string()}).to_string();
        let cells = Cells::builder().config_json(config).local_cell("nyc").build().unwrap();
        let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
        let port = gateway.bind_cell(&CellName::local(), "127.0.0.1:0").await.unwrap();
        let reader =
            ZkConn::new(&gateway.address().to_string(), SessionOptions::default()).unwrap();
        until("the cell", || async { reader.exists("/zk/nyc/a").await.is_ok() }).await;
        tree::ensure_path(&server.ensemble().connect(), other).await.unwrap();
        let writer = ZkConn::new(&port.to_string(), SessionOptions::default()).unwrap();
        assert_eq!(writer.create("/a", "", Mode::Persistent).await.is_ok(), is_created);
    }
}
