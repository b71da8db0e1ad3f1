//! A client that keeps the paths of the read port cannot build a second tree on a cell port.

use zkcells_testkit::cells::fresh_root;
use zkcells_wire::MultiRequest;

use super::*;
use crate::support::servers::nyc;

#[tokio::test]
async fn a_cell_port_refuses_to_create_its_own_prefix_and_keeps_replies_in_order() {
    let root = format!("/{}", fresh_root());
    let mut direct = RawClient::connect(&nyc()).await;
    direct.call(create(&root)).await.unwrap();
    let running = Running::start(gateway_to(json!({ "addrs": nyc(), "root": root }))).await;
    let mut client = RawClient::connect(&running.cell_port).await;
    let multi = MultiRequest(vec![create("/first"), create("/zk/nyc"), create("/last")]);
    let [zk, own, local, multi, other, longer, first] = client
        .pipeline([
            create("/zk"),
            create("/zk/nyc"),
            create("/zk/local"),
            Request::Multi { ops: multi },
            create("/zk/sjc"),
            create("/zk/nyc2"),
            get("/first"),
        ])
        .await;
    assert_eq!([own, local], [const { Err(ErrorCode::BAD_ARGUMENTS) }; 2]);
    assert!(zk.is_ok() && other.is_ok() && longer.is_ok());
    let Ok(Response::Multi { results }) = multi else { panic!("{multi:?}") };
    assert_eq!(results.0[1], Err(ErrorCode::BAD_ARGUMENTS));
    assert_eq!(first, Err(ErrorCode::NO_NODE));
}

#[tokio::test]
async fn a_gateway_to_one_ensemble_creates_any_path() {
    let (server, _proxy, _direct) = cell().await;
    let options = gateway_to(whole(&server.connect_string())).with_root(nyc_name());
    let running = Running::start(options).await;
    let mut client = RawClient::connect(&running.read_port).await;
    client.call_all([create("/zk"), create("/zk/nyc"), create("/zk/local")]).await;
}
