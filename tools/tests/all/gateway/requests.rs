//! Requests that a gateway refuses, and requests that clients do not send to it.

use futures::future::join_all;
use zkcells::{Cells, ConnExt as _, ScopedConn};
use zkcells_server::Gateway;
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{FaultProxy, OpCode};
use zkcells_wire::{ErrorCode, Request};

use crate::support::clients::{PATIENT, connect};
use crate::support::gateway_options::GatewayOptions as _;
use crate::support::merged_reads::{queued, requests};
use crate::support::raw::RawClient;
use crate::support::servers::nyc;
use crate::support::{LIMIT, raw};

#[tokio::test]
async fn the_read_port_refuses_too_many_watches() {
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let gateway = Gateway::builder(cells).with_max_watches(1).bind("127.0.0.1:0").await.unwrap();
    let mut client = RawClient::connect(&gateway.address().to_string()).await;
    let watch = |path: &str| Request::Exists { path: path.into(), watch: true };
    let data = vec![];
    let exist = vec!["/zk/nyc/a".into()];
    let child = vec![];
    let restore = Request::SetWatches { relative_zxid: 0, data, exist, child };
    let mut errors = Vec::new();
    for request in [watch("/"), watch("/zk"), restore.clone(), restore] {
        errors.push(client.call(request).await.err());
    }
    let throttled = Some(ErrorCode::THROTTLED_OP);
    assert_eq!(errors, [None, throttled, None, throttled]);
    // Client libraries ignore the error of a `setWatches`.
    assert!(client.frame().await.is_none());
}

#[tokio::test]
async fn a_cell_port_rejects_an_acl_entry_with_a_null_id() {
    let config = serde_json::json!({ "nyc": { "addrs": nyc(), "root": "/" } });
    let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc");
    let gateway = Gateway::builder(cells.build().unwrap()).with_root(zkcells::CellName::local());
    let gateway = gateway.bind("127.0.0.1:0").await.unwrap();
    raw::assert_null_ids_are_invalid(&gateway.address().to_string()).await;
}

#[tokio::test]
async fn reads_are_not_merged_for_a_gateway_whose_cache_would_be_bypassed() {
    let tree = r#"{"/zk/nyc/a": ""}"#;
    let server = Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0").await.unwrap();
    let cells = Cells::builder().cell("nyc", server.connect_string()).local_cell("nyc");
    let gateway = Gateway::builder(cells.build().unwrap()).bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
    let gets =
        queued(&proxy, &conn, || join_all((0..1200).map(|_| patient.get("/zk/nyc/a").start())))
            .await;
    assert!(gets.await.iter().all(Result::is_ok));
    assert_eq!((requests(&proxy, OpCode::MultiRead), requests(&proxy, OpCode::GetData)), (0, 1200));
}
