//! `MetaConn::states` reports each cell without I/O.

use zkcells::{CellName, CellState, Cells, Conn as _, ConnExt as _, MetaConn};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::support::{LIMIT, until};

#[tokio::test]
async fn a_state_follows_the_connection_and_dials_nothing() {
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let locked = serde_json::json!({"addrs": "h", "auth": [{"scheme": "digest", "file": "/none"}]});
    let json = serde_json::json!({"nyc": {"addrs": proxy.addr(), "root": "/"}, "sjc": locked});
    let conn = MetaConn::new(Cells::builder().config_json(json.to_string()).build().unwrap());
    let nyc = CellName::new("nyc").unwrap();
    let becomes = async |state: CellState| {
        until(&state.to_string(), || async { conn.states()[&nyc] == state }).await;
    };
    assert!(conn.states().into_values().eq([CellState::Unused, CellState::Disconnected]));
    assert_eq!(proxy.opened(), 0);

    proxy.black_hole(Direction::ToClient);
    let session = conn.session("/zk/nyc").within(LIMIT).start();
    let is_dialling =
        || matches!(conn.states()[&nyc], CellState::Connecting | CellState::Disconnected);
    until("the dial", || async { is_dialling() }).await;
    proxy.heal();
    proxy.cut();
    let session = session.await.unwrap();
    assert_eq!(conn.states()[&nyc], CellState::Connected);

    proxy.down();
    becomes(CellState::Disconnected).await;
    server.expire(session.id());
    proxy.accept();
    becomes(CellState::Expired).await;
    conn.exists("/zk/nyc").within(LIMIT).await.unwrap();
    assert_eq!(conn.states()[&nyc], CellState::Connected);
    conn.close().await.unwrap();
    assert!(conn.states().into_values().all(|state| state == CellState::Closed));
}
