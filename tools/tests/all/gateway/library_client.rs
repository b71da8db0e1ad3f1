//! The gateway with this library as its client: one tree, shared sessions, outages, permissions and HTTP.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use regex::Regex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use zkcells::{
    Acl, Auth, CacheOptions, CellName, Cells, Conn as _, ConnExt as _, CreateOptions, ErrorKind,
    EventKind, MetaConn, Mode, Multi, Perms, SessionOptions, SessionState, TreeEvent, Version,
    ZkConn,
};
use zkcells_server::{Gateway, GatewayBuilder};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{FaultProxy, OpKind};
use zkcells_wire::ErrorCode;

use crate::support::gateway_options::GatewayOptions as _;
use crate::support::servers::{addrs, ask, nyc};
use crate::support::{soon, until};

/// The gateway to the cell `nyc` at `address`, with the whole tree of its servers, and to a cell in memory.
fn options(address: &str, acl_bound: Duration) -> GatewayBuilder {
    let config = json!({ "nyc": { "addrs": address, "root": "/" }, "sjc": "memory:" });
    let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc");
    let cache =
        CacheOptions::default().with_max_stale(Duration::from_secs(600)).with_acl_bound(acl_bound);
    Gateway::builder(cells.build().unwrap()).with_cache(cache)
}

async fn client_with(gateway: &Gateway, options: SessionOptions) -> ZkConn {
    let options = options.with_session_timeout(Duration::from_secs(20));
    ZkConn::connect(&gateway.address().to_string(), options).await.unwrap()
}

async fn client(gateway: &Gateway) -> ZkConn {
    client_with(gateway, SessionOptions::default()).await
}

/// Opens a cell port for `nyc`, and returns its address.
async fn cell_port(gateway: &mut Gateway) -> String {
    gateway.bind_cell(&CellName::local(), "127.0.0.1:0").await.unwrap().to_string()
}

async fn writer(gateway: &mut Gateway) -> ZkConn {
    ZkConn::connect(&cell_port(gateway).await, SessionOptions::default()).await.unwrap()
}

/// A gateway with a proxy before the cell `nyc`, a direct client, and a new node there.
async fn rig() -> (Gateway, FaultProxy, ZkConn, String) {
    rig_with(Duration::from_secs(600)).await
}

async fn rig_with(acl_bound: Duration) -> (Gateway, FaultProxy, ZkConn, String) {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let gateway = options(&proxy.addr(), acl_bound).bind("127.0.0.1:0").await.unwrap();
    let direct = ZkConn::connect(&nyc(), SessionOptions::default()).await.unwrap();
    let root = format!("/{}", fresh_root());
    direct.create(&root, "1", Mode::Persistent).await.unwrap();
    (gateway, proxy, direct, root)
}

#[tokio::test]
async fn clients_see_all_cells_as_one_tree() {
    let (gateway, _proxy, _direct, root) = rig().await;
    let conn = client(&gateway).await;
    assert_eq!(conn.children("/").await.unwrap().names, ["zk", "zookeeper"]);
    assert_eq!(conn.children("/zk").await.unwrap().names, ["nyc", "sjc"]);
    assert_eq!(conn.get(format!("/zk/local{root}")).await.unwrap().data, "1");
    // Libraries that create all parents expect this error.
    for path in ["/zk", "/zk/nyc"] {
        let err = conn.create(path, "", Mode::Persistent).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NodeExists, "{err}");
    }
    assert_eq!(conn.exists("/other").await.unwrap(), None);
    for path in ["/zookeeper/config", "/zk/nyc/zookeeper/config"] {
        assert_eq!(conn.get(path).await.unwrap().data, "", "{path}");
    }
    let err = conn.delete("/zk", Version::Any).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::ReadOnly, "{err}");
}

#[tokio::test]
async fn a_port_can_show_one_cell_only() {
    let (mut gateway, _proxy, direct, root) = rig().await;
    let conn = writer(&mut gateway).await;
    let (_, watch) = conn.children_watch(&root).await.unwrap();
    let (path, _) = conn.create(format!("{root}/a-"), "", Mode::EphemeralSequential).await.unwrap();
    assert_eq!(path.as_str(), format!("{root}/a-0000000000"));
    assert_eq!(soon("the event", watch).await.path.as_str(), root);
    assert_eq!(conn.ephemerals(&root).await.unwrap(), [path]);
    assert_eq!(direct.children(&root).await.unwrap().names.len(), 1);
}

#[tokio::test]
async fn readers_share_sessions_and_reads() {
    let (gateway, proxy, direct, root) = rig().await;
    let path = format!("/zk/nyc{root}");
    let conns = join_all((0..50).map(|_| client(&gateway))).await;
    let mut watches = Vec::new();
    for conn in &conns {
        let (node, watch) = conn.get_watch(&path).await.unwrap();
        assert_eq!(node.data, "1");
        watches.push(watch);
    }
    assert!(proxy.sessions().len() <= 2, "{:?}", proxy.sessions());
    let reads =
        proxy.log().iter().filter(|entry| entry.paths.contains(&root) && !entry.is_event()).count();
    assert!(reads < conns.len() / 2, "{reads} requests for one node");
    direct.set(&root, "2", Version::Any).await.unwrap();
    for (conn, watch) in conns.iter().zip(watches) {
        assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged);
        assert_eq!(conn.get(&path).await.unwrap().data, "2");
    }
}

#[tokio::test]
async fn a_watcher_uses_other_cells_while_its_cell_is_down_and_then_gets_its_event() {
    let (gateway, proxy, direct, root) = rig().await;
    let path = format!("/zk/nyc{root}");
    let conn = client(&gateway).await;
    let (_, watch) = conn.get_watch(&path).await.unwrap();
    let session = conn.session("/").await.unwrap();
    proxy.down();
    direct.set(&root, "2", Version::Any).await.unwrap();
    // Each retry of the first read reconnects, and must not take the second one with it.
    let down = conn.get(&path).start();
    until("the other cell", || async { conn.get("/zk/sjc").await.is_ok() }).await;
    proxy.accept();
    assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged);
    drop(down);
    assert_eq!(conn.session("/").await.unwrap().id(), session.id());
}

/// A client behind a proxy, whose requests for a cell that is down fail after three seconds.
async fn impatient_client(gateway: &Gateway) -> (ZkConn, FaultProxy) {
    let front = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(6));
    (ZkConn::connect(&front.addr(), options).await.unwrap(), front)
}

/// How many requests the gateway has failed.
fn failures(front: &FaultProxy) -> usize {
    front.log().iter().filter(|entry| entry.error == Some(ErrorCode::CONNECTION_LOSS)).count()
}

#[tokio::test]
async fn a_watch_that_cannot_be_restored_fires_without_another_reconnect() {
    let (gateway, proxy, _direct, root) = rig_with(BOUND).await;
    let (conn, front) = impatient_client(&gateway).await;
    let (_, watch) = conn.get_watch(format!("/zk/nyc{root}")).await.unwrap();
    // After this, the gateway cannot reply from its cache.
    tokio::time::sleep(BOUND * 2).await;
    proxy.down();
    front.cut();
    assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged);
    assert_eq!(failures(&front), 1);
}

#[tokio::test]
async fn a_tree_watch_that_cannot_be_restored_ends() {
    let (gateway, proxy, _direct, root) = rig().await;
    let (conn, _front) = impatient_client(&gateway).await;
    let mut tree = conn.watch_tree(format!("/zk/nyc{root}")).await.unwrap();
    proxy.down();
    let ended = async {
        loop {
            match tree.next().await {
                Some(TreeEvent::Gap) => {}
                event => return event,
            }
        }
    };
    assert_eq!(soon("the end", ended).await, Some(TreeEvent::SessionEnded));
}

#[tokio::test]
async fn calls_continue_when_the_cell_of_an_unresolved_create_is_back() {
    let (gateway, proxy, _direct, root) = rig().await;
    let (conn, front) = impatient_client(&gateway).await;
    let path = format!("/zk/nyc{root}/a");
    proxy.down();
    let outage = async {
        // The create, and the read that checks its outcome.
        until("the failures", || async { failures(&front) >= 2 }).await;
        proxy.accept();
    };
    // Its outcome does not matter.
    let _ = tokio::join!(conn.create(&path, "", Mode::Persistent).start(), outage);
    until("a reply", || async { conn.exists(&path).await.is_ok() }).await;
}

#[tokio::test]
async fn calls_continue_after_the_reply_to_a_rejected_write_is_lost() {
    let (gateway, _proxy, _direct, root) = rig().await;
    let front = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
    let conn = ZkConn::connect(&front.addr(), SessionOptions::default()).await.unwrap();
    let path = format!("/zk/nyc{root}");
    front.swallow_reply(OpKind::Write);
    let lost = soon("the outcome", conn.set(&path, "2", Version::Any).start()).await.unwrap_err();
    assert!(matches!(lost.kind(), ErrorKind::ReadOnly | ErrorKind::OutcomeUnknown), "{lost}");
    assert_eq!(front.fault_counts().swallowed, 1);
    assert_eq!(conn.get(&path).await.unwrap().data, "1");
    let set = conn.set(&path, "2", Version::Any).await.unwrap_err();
    let multi = conn.multi(Multi::new().delete(&path, Version::Any)).await.unwrap_err();
    assert_eq!([set.kind(), multi.kind()], [ErrorKind::ReadOnly; 2]);
}

#[tokio::test]
async fn a_client_that_returns_gets_the_events_that_it_has_missed() {
    let (gateway, _proxy, direct, root) = rig().await;
    let proxy = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(20));
    let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
    let path = format!("/zk/nyc{root}");
    direct.create(format!("{root}/a"), "", Mode::Persistent).await.unwrap();
    direct.create(format!("{root}/b"), "", Mode::Persistent).await.unwrap();
    let (_, changed) = conn.get_watch(&path).await.unwrap();
    let (_, children) = conn.children_watch(&path).await.unwrap();
    let (_, deleted) = conn.exists_watch(format!("{path}/a")).await.unwrap();
    let (_, created) = conn.exists_watch(format!("{path}/c")).await.unwrap();
    let (_, same) = conn.get_watch(format!("{path}/b")).await.unwrap();
    let session = conn.session("/").await.unwrap();
    proxy.down();
    until("the break", || async { session.state() != SessionState::Connected }).await;
    direct.set(&root, "2", Version::Any).await.unwrap();
    direct.delete(format!("{root}/a"), Version::Any).await.unwrap();
    direct.create(format!("{root}/c"), "", Mode::Persistent).await.unwrap();
    proxy.accept();
    assert_eq!(soon("the change", changed).await.kind, EventKind::DataChanged);
    assert_eq!(soon("the children", children).await.kind, EventKind::ChildrenChanged);
    assert_eq!(soon("the end", deleted).await.kind, EventKind::Deleted);
    assert_eq!(soon("the node", created).await.kind, EventKind::Created);
    assert_eq!(session.state(), SessionState::Connected);
    direct.delete(format!("{root}/b"), Version::Any).await.unwrap();
    assert_eq!(soon("an event of an unchanged node", same).await.kind, EventKind::Deleted);
}

#[tokio::test]
async fn a_client_ends_with_its_ephemeral_nodes() {
    let (mut gateway, proxy, direct, root) = rig().await;
    let conn = writer(&mut gateway).await;
    let reader = client(&gateway).await;
    let path = format!("/zk/nyc{root}/a");
    let (_, stat) = conn.create(format!("{root}/a"), "", Mode::Ephemeral).await.unwrap();
    let session = conn.session("/").await.unwrap();
    assert!(session.owns(&stat), "clients compare the owner with their session");
    assert!(session.owns(&reader.exists(&path).await.unwrap().unwrap()));
    let (_, gone) = direct.exists_watch(format!("{root}/a")).await.unwrap();
    let others = reader.session("/").await.unwrap();
    reader.get(&path).await.unwrap();
    assert!(proxy.end_sessions().await.unwrap() >= 2);
    soon("the end of the node", gone).await;
    assert_eq!(soon("the end of the session", session.lost()).await, SessionState::Expired);
    // Readers lose nothing.
    until("a read without the node", || async { reader.exists(&path).await.unwrap().is_none() })
        .await;
    assert_eq!(others.state(), SessionState::Connected);
}

#[tokio::test]
async fn ephemeral_nodes_are_gone_when_a_client_has_closed_its_session() {
    let (mut gateway, _proxy, direct, root) = rig().await;
    let conn = writer(&mut gateway).await;
    conn.create(format!("{root}/a"), "", Mode::Ephemeral).await.unwrap();
    conn.close().await.unwrap();
    assert_eq!(direct.exists(format!("{root}/a")).await.unwrap(), None);
}

/// How long a changed ACL may have no effect.
const BOUND: Duration = Duration::from_millis(500);

#[tokio::test]
async fn nodes_are_not_served_if_their_acls_may_have_changed_before_an_outage() {
    let (gateway, proxy, direct, root) = rig_with(BOUND).await;
    let conn = client(&gateway).await;
    let path = format!("/zk/nyc{root}");
    conn.get(&path).await.unwrap();
    let acl = vec![Acl::digest(Perms::ALL, "alice", "secret")];
    direct.set_acl(&root, acl, Version::Any).await.unwrap();
    tokio::time::sleep(BOUND * 2).await;
    proxy.down();
    assert!(conn.get(&path).await.is_err());
}

/// Returns whether the servers have permitted an operation.
fn is_permitted<T>(result: zkcells::Result<T>) -> bool {
    let err = result.err();
    assert!(err.as_ref().is_none_or(|err| err.kind() == ErrorKind::NoAuth), "{err:?}");
    err.is_none()
}

/// Returns which reads of a node a client may do.
async fn reads(conn: &ZkConn, path: &str) -> [bool; 4] {
    [
        is_permitted(conn.get(path).await),
        is_permitted(conn.children(path).await),
        is_permitted(conn.exists(path).await),
        is_permitted(conn.acl(path).await),
    ]
}

/// Returns whether a client may set a node, create a child, and delete that child.
async fn writes(conn: &ZkConn, path: &str) -> [bool; 3] {
    let child = format!("{path}/{}", fresh_root());
    let may_set = is_permitted(conn.set(path, "x", Version::Any).await);
    let may_create = is_permitted(conn.create(&child, "", Mode::Persistent).await);
    [may_set, may_create, may_create && is_permitted(conn.delete(&child, Version::Any).await)]
}

#[tokio::test]
async fn clients_have_the_permissions_of_a_direct_connection() {
    let alice = |perms| Acl::digest(perms, "alice", "secret");
    let shapes = [
        Acl::open(),
        vec![Acl::world(Perms::READ)],
        vec![alice(Perms::ALL)],
        vec![alice(Perms::READ), Acl::digest(Perms::ALL, "bob", "secret")],
        vec![Acl::world(Perms::WRITE), alice(Perms::READ | Perms::CREATE)],
    ];
    join_all(shapes.map(compare_permissions)).await;
}

/// Gives a node the ACL `shape`, and compares what several users may do with and without a gateway.
async fn compare_permissions(shape: Vec<Acl>) {
    let (mut gateway, proxy, direct, root) = rig_with(BOUND).await;
    let cell_port = cell_port(&mut gateway).await;
    let users = [vec![], vec!["alice"], vec!["bob"], vec!["alice", "bob"]];
    let auth = |names: &[&str]| {
        let auth = names.iter().map(|name| Auth::digest(name, "secret"));
        auth.fold(SessionOptions::default(), SessionOptions::with_auth)
    };
    let mut clients = Vec::new();
    for names in &users {
        let through = client_with(&gateway, auth(names)).await;
        clients.push((names, through, ZkConn::connect(&nyc(), auth(names)).await.unwrap()));
    }
    let node = format!("{root}/node");
    let open = Acl::open();
    direct.create(&node, "1", Mode::Persistent).await.unwrap();
    // First with all permissions, so that everything is in memory.
    for acl in [&open, &shape] {
        direct.set_acl(&node, acl.clone(), Version::Any).await.unwrap();
        tokio::time::sleep(BOUND * 2).await;
        for (names, through, direct) in &clients {
            let writer = ZkConn::connect(&cell_port, auth(names)).await.unwrap();
            let expected = reads(direct, &node).await;
            assert_eq!(reads(&writer, &node).await, expected, "{names:?}, {acl:?}");
            let found = writes(&writer, &node).await;
            assert_eq!(found, writes(direct, &node).await, "{names:?}, {acl:?}");
            for round in ["cold", "warm"] {
                let found = reads(through, &format!("/zk/nyc{node}")).await;
                assert_eq!(found, expected, "{names:?}, {acl:?}, {round}");
            }
        }
        if *acl == open {
            continue;
        }
        // Without the cell, memory grants no more than before.
        proxy.down();
        let reads = clients.iter().map(|(names, through, direct)| {
            let node = &node;
            async move {
                let expected = direct.get(node).await.is_ok();
                let is_read = through.get(format!("/zk/nyc{node}")).await.is_ok();
                assert!(expected || !is_read, "{names:?}, {acl:?}, away");
            }
        });
        join_all(reads).await;
        proxy.accept();
        let (_, through, _) = &clients[0];
        until("the cell", || async { through.sync("/zk/nyc").await.is_ok() }).await;
    }
}

#[tokio::test]
async fn requests_of_a_client_take_effect_in_their_order() {
    let (mut gateway, _proxy, _direct, root) = rig().await;
    let conn = writer(&mut gateway).await;
    // Sent without waiting.
    for round in 0..20 {
        let node = format!("{root}/{round}");
        let made = conn.create(&node, "1", Mode::Persistent).start();
        let below = conn.create(format!("{node}/e"), "", Mode::Ephemeral).start();
        let before = conn.get(&node).start();
        let set = conn.set(&node, "2", Version::Any).start();
        let after = conn.get(&node).start();
        let listed = conn.children(&node).start();
        made.await.unwrap();
        below.await.unwrap();
        assert_eq!(before.await.unwrap().data, "1");
        set.await.unwrap();
        assert_eq!(after.await.unwrap().data, "2");
        assert_eq!(listed.await.unwrap().names, ["e"]);
    }
}

#[tokio::test]
async fn acls_for_the_address_of_the_gateway_are_found() {
    let (_gateway, _proxy, direct, root) = rig().await;
    let below = format!("{}{root}", nyc());
    let config = json!({ "nyc": { "addrs": below, "root": "/" } });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let gateway = Gateway::builder(cells);
    let of = |id: &str| CreateOptions::default().with_acl(vec![Acl::new(Perms::READ, "ip", id)]);
    direct.create(format!("{root}/b"), "", of("10.0.0.0/8")).await.unwrap();
    let cell = zkcells::CellName::new("nyc").unwrap();
    assert_eq!(gateway.check_cell(&cell).await.problems.len(), 0);
    direct.create(format!("{root}/a"), "", of("127.0.0.0/8")).await.unwrap();
    let found = gateway.check_cell(&cell).await.problems;
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].kind(), found[0].path()), (ErrorKind::NoAuth, "/zk/nyc/a"));
    direct.delete(format!("{root}/a"), Version::Any).await.unwrap();
    let away = json!({ "lax": "127.0.0.1:1" }).to_string();
    let away = Gateway::builder(Cells::builder().config_json(away).build().unwrap()).check().await;
    assert_eq!(away[0].kind(), ErrorKind::NotSent, "{away:?}");
}

#[tokio::test]
async fn cells_are_read_through_their_read_server() {
    let (gateway, _proxy, direct, root) = rig().await;
    let cell = FaultProxy::start(&nyc()).await.unwrap();
    let server = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
    let config = json!({
        "nyc": { "addrs": cell.addr(), "root": "/" },
        "nyc:_zkocc": server.addr(),
    });
    let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc").build();
    let conn = MetaConn::from_read_servers(cells.unwrap());
    let path = format!("/zk/local{root}");
    assert_eq!(conn.get(&path).await.unwrap().data, "1");
    assert_eq!(conn.get(format!("{path}/a")).await.unwrap_err().path(), format!("{path}/a"));
    assert_eq!((cell.opened(), server.sessions().len()), (0, 1));
    direct.set(&root, "2", Version::Any).await.unwrap();
    conn.sync(&path).await.unwrap();
    assert_eq!(conn.get(&path).await.unwrap().data, "2");
    // No read falls back to the cell.
    server.down();
    conn.get(&path).within(Duration::from_millis(500)).await.unwrap_err();
    assert_eq!(cell.opened(), 0);
}

#[tokio::test]
async fn a_gateway_without_the_cell_reports_no_missing_node() {
    let (gateway, ..) = rig().await;
    let cells = Cells::builder().cell("ams", "memory:");
    let cells = cells.cell("ams:_zkocc", gateway.address().to_string()).build().unwrap();
    let err = MetaConn::from_read_servers(cells).exists("/zk/ams/a").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::ConnectionLoss);
}

#[tokio::test]
async fn a_read_server_gets_the_credentials_of_its_cell() {
    let (gateway, _proxy, _direct, root) = rig().await;
    let options = SessionOptions::default().with_auth(zkcells::Auth::digest("ann", "secret"));
    let cells = read_through(&gateway).session_options(options).build().unwrap();
    let path = format!("/zk/nyc{root}/private");
    let private = CreateOptions::from(Mode::Ephemeral).with_acl([Acl::creator(Perms::ALL)]);
    let owner = MetaConn::new(cells.clone());
    owner.create(&path, "", private).await.unwrap();
    MetaConn::from_read_servers(cells).get(&path).await.unwrap();
    let anonymous = MetaConn::from_read_servers(read_through(&gateway).build().unwrap());
    assert_eq!(anonymous.get(&path).await.unwrap_err().kind(), ErrorKind::NoAuth);
}

#[tokio::test]
async fn a_miss_at_the_read_server_fails_alone_while_the_cell_is_down() {
    let (gateway, cell, _direct, root) = rig().await;
    let config = json!({
        "nyc": { "addrs": cell.addr(), "root": "/" },
        "nyc:_zkocc": gateway.address().to_string(),
    });
    let conn = MetaConn::from_read_servers(
        Cells::builder().config_json(config.to_string()).build().unwrap(),
    );
    let path = format!("/zk/nyc{root}");
    let watcher = client(&gateway).await;
    let _cached = watcher.get_watch(&path).await.unwrap();
    cell.down();
    for _ in 0..2 {
        let miss = conn.get(format!("{path}/a")).within(Duration::from_secs(3)).await;
        assert!(miss.unwrap_err().is_unavailable());
        until("a stale read", || async { conn.get(&path).await.is_ok() }).await;
    }
}

/// Returns a configuration that reads `nyc` through `gateway`.
fn read_through(gateway: &Gateway) -> zkcells::CellsBuilder {
    let config = json!({
        "nyc": { "addrs": nyc(), "root": "/" },
        "nyc:_zkocc": gateway.address().to_string(),
    });
    Cells::builder().config_json(config.to_string()).local_cell("nyc")
}

#[tokio::test]
async fn a_read_server_keeps_null_data() {
    let (gateway, _proxy, _direct, root) = rig().await;
    let cells = read_through(&gateway)
        .session_options(SessionOptions::default().with_null_data())
        .build()
        .unwrap();
    let path = format!("/zk/nyc{root}");
    MetaConn::new(cells.clone()).set(&path, zkcells::null::data(), Version::Any).await.unwrap();
    assert!(zkcells::null::is_null(
        &MetaConn::from_read_servers(cells).get(&path).await.unwrap().data
    ));
}

#[tokio::test]
async fn packets_sent_include_events() {
    use crate::support::raw::{RawClient, sync};
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let direct = MetaConn::new(cells.clone());
    direct.create("/zk/nyc/a", "", Mode::Persistent).await.unwrap();
    let gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let address = gateway.address().to_string();
    let mut client = RawClient::connect(&address).await;
    let watch = zkcells_wire::Request::GetData { path: "/zk/nyc/a".into(), watch: true };
    client.call(watch).await.unwrap();
    direct.set("/zk/nyc/a", "1", Version::Any).await.unwrap();
    client.call(sync("/zk/nyc")).await.unwrap();
    let status = ask(&address, "stat").await;
    assert!(status.contains("Received: 2\nSent: 3\n"), "{status}");
    assert!(status.contains("recved=2,sent=3"), "{status}");
}

#[tokio::test]
async fn a_start_reads_no_acls_below_the_roots() {
    let server = zkcells_test_server::Server::memory().bind("127.0.0.1:0").await.unwrap();
    let direct = server.ensemble().connect();
    let own = vec![Acl::new(Perms::READ, "ip", "127.0.0.1")];
    direct.create("/own", "", CreateOptions::default().with_acl(own.clone())).await.unwrap();
    // The last problem that the check finds.
    direct.set_acl("/", own, Version::Any).await.unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command.args(["--server", &server.connect_string(), "gateway", "--port", "0"]);
    command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    loop {
        let line = soon("the check", log.next_line()).await.unwrap().unwrap();
        assert!(!line.contains("/own"), "{line}");
        if line.contains("its ACL has") {
            break;
        }
    }
}

#[tokio::test]
async fn a_cell_with_tls_is_not_read_through_a_read_server_without_it() {
    let (gateway, _proxy, _direct, root) = rig().await;
    let config = json!({
        "nyc": { "addrs": "127.0.0.1:1", "root": "/", "tls": true },
        "nyc:_zkocc": gateway.address().to_string(),
    });
    let conn = MetaConn::from_read_servers(
        Cells::builder().config_json(config.to_string()).build().unwrap(),
    );
    let conn = zkcells::ScopedConn::new(conn).with_timeout(Duration::from_secs(2));
    conn.get(format!("/zk/nyc{root}")).await.unwrap_err();
}

/// Sends an HTTP request, and returns the status and what the server sends until `end`.
async fn http(address: &str, request: &str, end: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while !text.contains(end) {
        let read = soon("a reply", stream.read(&mut buffer)).await.unwrap();
        assert!(read > 0, "no {end:?} in {text}");
        text.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
    }
    (text.split(' ').nth(1).unwrap().parse().unwrap(), text)
}

#[tokio::test]
async fn nodes_can_be_read_by_http() {
    let (mut gateway, _proxy, direct, root) = rig().await;
    let address =
        gateway.bind_http("127.0.0.1:0", || "own_metric 1\n".into()).await.unwrap().to_string();
    direct.create(format!("{root}/a b"), [0xff], Mode::Persistent).await.unwrap();
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let (status, text) = http(&address, &get(&format!("/v1/zk/nyc{root}")), "}").await;
    assert_eq!(status, 200, "{text}");
    assert!(text.contains("\"data\":\"1\"") && text.contains("\"children\":[\"a b\"]"), "{text}");
    let (_, text) = http(&address, &get(&format!("/v1/zk/nyc{root}/a%20b")), "}").await;
    assert!(text.contains("\"data_base64\":\"/w==\""), "{text}");
    let (_, text) = http(&address, &get(&format!("/v1/zk/nyc{root}/a%20b?decode=true")), "}").await;
    assert!(text.contains("\"text\":\"000000  ff "), "{text}");
    let (status, text) = http(&address, &get("/v1/zk/nyc/none"), "}").await;
    assert_eq!(status, 404, "{text}");
    let body = format!("{{\"paths\": [\"/zk/nyc{root}\", \"/zk/lax\"]}}");
    let post = format!(
        "POST /v1/get HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (_, text) = http(&address, &post, "}]").await;
    assert!(text.contains("unknown cell"), "{text}");
    let (_, text) = http(&address, &get("/metrics"), "own_metric 1").await;
    assert!(text.contains("\nnum_alive_connections 0\n"), "{text}");
}

/// Returns the type of each metric on `page`. Panics unless the page is in Prometheus's text format, with help.
fn metric_families(page: &str) -> BTreeMap<&str, &str> {
    let label = r#"[a-z_]+="([^"\\]|\\.)*""#;
    let sample = Regex::new(&format!(r"^([a-z_0-9]+)(\{{{label}(,{label})*\}})? (\S+)$")).unwrap();
    let mut families = BTreeMap::new();
    let mut series = BTreeSet::new();
    let mut family = "";
    for line in page.lines().filter(|line| !line.is_empty() && !line.starts_with("# HELP ")) {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|it| it.split_once(' ')) {
            assert!(families.insert(name, kind).is_none(), "a second {line}");
            assert!(page.contains(&format!("# HELP {name} ")), "{name} has no help");
            family = name;
            continue;
        }
        let name = &sample.captures(line).expect(line)[1];
        let suffixes: &[&str] = match families[family] {
            "histogram" => &["_bucket", "_sum", "_count"],
            _ => &[""],
        };
        assert!(suffixes.iter().any(|end| name == format!("{family}{end}")), "misplaced: {line}");
        let (key, value) = line.rsplit_once(' ').unwrap();
        assert!(series.insert(key) && value.parse::<f64>().is_ok(), "{line}");
    }
    families
}

#[tokio::test]
async fn the_binary_has_the_metrics_of_its_connections() {
    let mut process = Command::new(env!("CARGO_BIN_EXE_zk"))
        .args(["--server", &nyc(), "gateway", "--port", "0", "--http", "127.0.0.1:0"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut address = String::new();
    while !address.starts_with("http on ") {
        address = soon("the address", lines.next_line()).await.unwrap().unwrap();
    }
    let address = address.trim_start_matches("http on ");
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    http(address, &get("/v1/zk/server"), "}").await;
    let reply = ask(address, "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await;
    let families = metric_families(reply.split_once("\r\n\r\n").unwrap().1);
    assert_eq!(families["zkcells_sessions_opened_total"], "counter");
    assert_eq!(families["zkcells_gateway_cell_up"], "gauge");
    let histograms = families.iter().filter(|(_, kind)| **kind == "histogram");
    assert_eq!(histograms.filter(|(name, _)| !name.contains("gateway")).count(), 1, "{families:?}");
}

#[tokio::test]
async fn a_changed_configuration_is_read_again() {
    let file = std::env::temp_dir().join(format!("{}.json", fresh_root()));
    std::fs::write(&file, r#"{"nyc": "memory:"}"#).unwrap();
    let gateway = Gateway::builder(Cells::load(&file).unwrap()).bind("127.0.0.1:0").await.unwrap();
    let conn = client(&gateway).await;
    let (cells, changed) = conn.children_watch("/zk").await.unwrap();
    assert_eq!(cells.names, ["nyc"]);
    std::fs::write(&file, format!(r#"{{"nyc": "memory:", "sjc": "{}"}}"#, addrs("sjc"))).unwrap();
    gateway.reload().unwrap();
    std::fs::remove_file(&file).unwrap();
    soon("the event", changed).await;
    assert_eq!(conn.children("/zk").await.unwrap().names, ["nyc", "sjc"]);
    conn.sync("/zk/sjc").await.unwrap();
}

/// A gateway whose configuration file can be replaced.
struct Reloadable {
    gateway: Gateway,
    file: std::path::PathBuf,
}

impl Reloadable {
    async fn start(config: Value) -> Reloadable {
        let file = std::env::temp_dir().join(format!("{}.json", fresh_root()));
        std::fs::write(&file, config.to_string()).unwrap();
        // With a short tick, a pause of a busy machine would disconnect clients.
        let options =
            Gateway::builder(Cells::load(&file).unwrap()).with_tick(Duration::from_secs(60));
        let gateway = options.bind("127.0.0.1:0").await;
        std::fs::remove_file(&file).unwrap();
        Reloadable { gateway: gateway.unwrap(), file }
    }

    /// Returns the error of a reload with `config`, or an empty text.
    fn reload(&self, config: Value) -> String {
        std::fs::write(&self.file, config.to_string()).unwrap();
        let reloaded = self.gateway.reload();
        std::fs::remove_file(&self.file).unwrap();
        reloaded.err().map(|err| err.to_string()).unwrap_or_default()
    }

    async fn client_of(&self, cell: &str) -> ZkConn {
        let ports = self.gateway.cell_ports();
        let (_, address) = ports.iter().find(|(name, _)| name.as_str() == cell).unwrap();
        ZkConn::connect(&address.to_string(), SessionOptions::default()).await.unwrap()
    }
}

fn with_port(port: u16) -> Value {
    json!({ "addrs": "memory:", "gateway_port": port })
}

#[tokio::test]
async fn a_reload_opens_new_cell_ports_and_disconnects_nobody() {
    let running = Reloadable::start(json!({ "nyc": with_port(1), "sjc": "memory:" })).await;
    let writer = running.client_of("nyc").await;
    writer.create("/a", "", Mode::Ephemeral).await.unwrap();
    let reader = client(&running.gateway).await;
    let (_, created) = reader.exists_watch("/zk/sjc/b").await.unwrap();
    assert_eq!(running.reload(json!({ "nyc": with_port(1), "sjc": with_port(2) })), "");
    assert_eq!(running.gateway.cell_ports().len(), 2);
    running.client_of("sjc").await.create("/b", "", Mode::Persistent).await.unwrap();
    assert_eq!(soon("the event", created).await.kind, EventKind::Created);
    writer.get("/a").await.unwrap();
    for conn in [reader, writer] {
        assert_eq!(conn.session("/").await.unwrap().interruptions(), 0);
    }
}

#[tokio::test]
async fn a_reload_does_not_swap_the_tree_of_an_open_port() {
    let (_, _, direct, a) = rig().await;
    direct.create(format!("{a}/b"), "", Mode::Persistent).await.unwrap();
    let cell =
        |chroot: &str, root: &str| json!({ "addrs": format!("{}{chroot}", nyc()), "root": root });
    let running = Reloadable::start(json!({ "nyc": cell(&a, "/b"), "sjc": with_port(1) })).await;
    running.client_of("sjc").await.create("/a", "", Mode::Persistent).await.unwrap();
    for (config, expected) in [
        (json!({ "nyc": cell(&a, "/c"), "new": with_port(2) }), "its root would change"),
        (json!({ "nyc": cell("/c", "/b") }), "/b to /c/b"),
        (json!({ "new": with_port(1) }), "port 1 is open for sjc"),
        (json!({ "new": with_port(2), "other": with_port(2) }), "new also has the gateway_port 2"),
    ] {
        let refusal = running.reload(config);
        assert!(refusal.contains(expected), "{refusal}");
        assert_eq!(running.gateway.cell_ports().len(), 1);
        running.client_of("sjc").await.get("/a").await.unwrap();
    }
    assert_eq!(
        running.reload(json!({ "nyc": cell("", &format!("{a}/b")) })),
        "",
        "it is the same root"
    );
    assert_eq!(running.reload(json!({ "sjc": with_port(1) })), "");
    let refusal = running.reload(json!({ "nyc": cell("", "/c") }));
    assert!(refusal.contains("/b to /c"), "a removed cell keeps its root: {refusal}");
}

#[tokio::test]
async fn a_reload_corrects_a_mistyped_root() {
    // On an empty ensemble, a root would not count as missing.
    let _node = rig().await;
    let config = |root| json!({ "nyc": { "addrs": nyc(), "root": root } });
    let running = Reloadable::start(config("/mistyped")).await;
    until("the root is found missing", || async { running.reload(config("/")).is_empty() }).await;
}

#[tokio::test]
async fn the_root_is_checked_again_after_the_servers_were_wiped() {
    let server = zkcells_test_server::Server::memory().with_tree(r#"{"/zk/nyc": ""}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let cells = Cells::builder().cell("nyc", proxy.addr()).local_cell("nyc").build().unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let address = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    let probe = "GET /readyz HTTP/1.0\r\n\r\n";
    until("readiness", || async { http(&address, probe, "\r\n\r\n").await.0 == 200 }).await;
    writer(&mut gateway).await.close().await.unwrap();
    let admin = server.ensemble().connect();
    let wipe = async || {
        zkcells::tree::remove_all(&admin, "/zk").await.unwrap();
        for session in proxy.sessions() {
            server.expire(session);
        }
    };
    wipe().await;
    until("a new root", || async { admin.exists("/zk/nyc").await.unwrap().is_some() }).await;
    admin.create("/kafka", "", Mode::Persistent).await.unwrap();
    wipe().await;
    until("a failed probe", || async { http(&address, probe, "\r\n\r\n").await.0 == 503 }).await;
}

mod real_time {
    use super::*;

    /// The gateway disconnects the library once, to announce its read-only mode. That ends the library's session.
    #[tokio::test]
    async fn cached_reads_at_a_read_server_do_not_fail_when_its_cell_does() {
        let cell = FaultProxy::start(&nyc()).await.unwrap();
        let cells = |config: serde_json::Value| {
            Cells::builder().config_json(config.to_string()).local_cell("nyc").build().unwrap()
        };
        let cache = CacheOptions::default().with_max_stale(Duration::from_secs(600));
        let builder = Gateway::builder(cells(json!({ "nyc": cell.addr() }))).with_cache(cache);
        let gateway = builder.bind("127.0.0.1:0").await.unwrap();
        let address = gateway.address().to_string();
        let path = format!("/zk/nyc/{}", fresh_root());
        let missing = format!("{path}/flag");
        let direct = MetaConn::new(cells(json!({ "nyc": nyc() })));
        zkcells::tree::ensure_path(&direct, &path).await.unwrap();
        let watcher = client(&gateway).await;
        let _cached = watcher.get_watch(&path).await.unwrap();
        let _cached_as_missing = watcher.exists_watch(&missing).await.unwrap();
        let conn = MetaConn::from_read_servers(cells(
            json!({ "nyc": cell.addr(), "nyc:_zkocc": address }),
        ));
        conn.get(&path).await.unwrap();
        // The gateway forgets the root, which nobody watches.
        tokio::time::sleep(Duration::from_secs(6)).await;
        cell.down();
        for _ in 0..300 {
            conn.get(&path).within(Duration::from_secs(3)).await.unwrap();
            assert_eq!(conn.exists(&missing).within(Duration::from_secs(3)).await.unwrap(), None);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(ask(&address, "isro").await, "ro");
    }
}
