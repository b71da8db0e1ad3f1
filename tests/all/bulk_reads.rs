//! Reads that wait together are merged, and the replies in flight are bounded in bytes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use zkcells::internal::tree;
use zkcells::{
    Acl, Cells, ConnExt as _, CreateOptions, MetaConn, Mode, Perms, Read, ScopedConn,
    SessionOptions, Version, ZkConn, ZkPath,
};
use zkcells_server::{Gateway, Server};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::{Direction, FaultProxy, LogEntry, OpCode, OpKind};

use crate::support::clients::{PATIENT, connect};
use crate::support::{LIMIT, disconnect, until};

const MIB: usize = 1 << 20;

/// A test server with `small` empty nodes and then `large` nodes of 1 MB, all in `/d`.
async fn serve(small: usize, large: usize) -> (Server, FaultProxy, Vec<ZkPath>) {
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let direct = server.ensemble().connect();
    direct.create("/d", "", Mode::Persistent).await.unwrap();
    let mut paths = Vec::new();
    for number in 0..small + large {
        let data = vec![b'x'; if number < small { 0 } else { 1_000_000 }];
        let created = direct.create(format!("/d/{number:04}"), data, Mode::Persistent).await;
        paths.push(created.unwrap().0);
    }
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    (server, proxy, paths)
}

/// The most bytes that the server has owed at one time: the replies to all requests that were pending.
fn most_bytes_in_flight(log: &[LogEntry]) -> usize {
    let replies = log.iter().filter(|entry| entry.direction == Direction::ToClient);
    let sizes: HashMap<_, _> = replies.map(|reply| (reply.xid, reply.bytes)).collect();
    let mut owed = 0;
    let mut most = 0;
    for entry in log.iter().filter(|entry| entry.kind == Some(OpKind::Read)) {
        match entry.direction {
            Direction::ToServer => owed += sizes.get(&entry.xid).unwrap_or(&0),
            _ => owed -= entry.bytes,
        }
        most = most.max(owed);
    }
    most
}

fn requests(proxy: &FaultProxy, op: OpCode) -> usize {
    let log = proxy.log();
    log.iter()
        .filter(|entry| entry.direction == Direction::ToServer && entry.op == Some(op))
        .count()
}

#[tokio::test]
async fn nodes_that_are_larger_than_all_before_them_stay_within_the_bound() {
    let (_server, proxy, paths) = serve(200, 70).await;
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT * 3);
    // Requests reach the proxy long before their replies.
    proxy.round_trip(Duration::from_millis(40));
    for read in [Read::Get, Read::Exists] {
        let found = conn.read_many(paths.iter().cloned().map(read)).await.unwrap();
        assert!(found.iter().all(Result::is_ok));
    }
    let most = most_bytes_in_flight(&proxy.log());
    assert!((8 * MIB..=32 * MIB).contains(&most), "{most}");
}

#[tokio::test]
async fn all_readers_of_a_session_share_the_bound() {
    let (_server, proxy, paths) = serve(0, 12).await;
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT * 3);
    proxy.round_trip(Duration::from_millis(40));
    // Large replies do not make a server look distant, so the plain reads are bounded, too.
    let bulk: Vec<_> =
        (0..3).map(|_| conn.read_many(paths.iter().cloned().map(Read::Get))).collect();
    let plain: Vec<_> = paths.iter().cycle().take(36).map(|path| conn.get(path)).collect();
    assert!(join_all(bulk).await.into_iter().flat_map(Result::unwrap).all(|node| node.is_ok()));
    assert!(join_all(plain).await.iter().all(Result::is_ok));
    let most = most_bytes_in_flight(&proxy.log());
    assert!((8 * MIB..=32 * MIB).contains(&most), "{most}");
}

#[tokio::test]
async fn a_scan_of_a_distant_cell_may_take_longer_than_one_deadline() {
    let (_server, proxy, _) = serve(3000, 0).await;
    let conn =
        ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(Duration::from_secs(6));
    // The last round of the scan has 2,048 nodes, and so takes 64 round trips.
    proxy.round_trip(Duration::from_millis(120));
    let mut entries = tree::scan(&conn, "/d", tree::ScanOptions::default());
    let mut count = 0;
    while let Some(entry) = entries.next().await {
        entry.unwrap();
        count += 1;
    }
    assert_eq!(count, 3001);
}

#[tokio::test]
async fn plain_reads_of_a_distant_cell_do_not_wait_for_the_bound() {
    let (_server, proxy, paths) = serve(200, 0).await;
    proxy.round_trip(Duration::from_millis(20));
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT);
    conn.exists("/d").await.unwrap();
    proxy.black_hole(Direction::ToClient);
    proxy.clear_log();
    let gets = join_all(paths.iter().map(|path| conn.get(path)));
    let requested = || {
        let log = proxy.log();
        let reads = log.iter().filter(|entry| entry.is_request(OpKind::Read));
        reads.map(|entry| entry.paths.len()).sum::<usize>()
    };
    until("all requests", || async { requested() >= paths.len() }).await;
    proxy.heal();
    assert!(gets.await.iter().all(Result::is_ok));
}

/// Makes the calls of `queue` while `conn` is disconnected, so that they wait together.
async fn queued<T>(proxy: &FaultProxy, conn: &ZkConn, queue: impl FnOnce() -> T) -> T {
    disconnect(proxy, conn).await;
    let calls = queue();
    proxy.clear_log();
    proxy.accept();
    calls
}

async fn real() -> (FaultProxy, Arc<ZkConn>) {
    let proxy = FaultProxy::start(&LocalCells::up().unwrap().addrs("nyc").unwrap()).await.unwrap();
    let conn = connect(&format!("{}/{}", proxy.addr(), fresh_root()), PATIENT).await;
    conn.create("/", "top", Mode::Persistent).await.unwrap();
    (proxy, conn)
}

#[tokio::test]
async fn merged_reads_have_the_replies_and_errors_of_single_reads() {
    let (proxy, conn) = real().await;
    conn.create("/open", "data", Mode::Persistent).await.unwrap();
    let secret = Acl::new(Perms::ALL, "ip", "192.0.2.1");
    conn.create("/secret", "", CreateOptions::from(Mode::Persistent).with_acl(vec![secret]))
        .await
        .unwrap();
    let paths = ["/", "/open", "/missing", "/secret"];
    let mut singly = Vec::new();
    for path in paths {
        singly.push(format!("{:?} {:?}", conn.get(path).await, conn.children(path).await));
    }
    let calls = queued(&proxy, &conn, || paths.map(|it| (conn.get(it), conn.children(it)))).await;
    let mut merged = Vec::new();
    for (node, children) in calls {
        merged.push(format!("{:?} {:?}", node.await, children.await));
    }
    assert_eq!(merged, singly);
    assert_eq!((requests(&proxy, OpCode::MultiRead), requests(&proxy, OpCode::GetData)), (1, 0));
}

#[tokio::test]
async fn reads_are_not_merged_across_a_write_or_a_watch() {
    let (proxy, conn) = real().await;
    let gets = || [conn.get("/"), conn.get("/")];
    let (before, set, after, watched, last) = queued(&proxy, &conn, || {
        (gets(), conn.set("/", "new", Version::Any), gets(), conn.get_watch("/"), conn.get("/"))
    })
    .await;
    assert!(join_all(before).await.into_iter().all(|node| node.unwrap().data == "top"));
    assert!(join_all(after).await.into_iter().all(|node| node.unwrap().data == "new"));
    let (_, (_, _watch), _) = tokio::try_join!(set, watched, last).unwrap();
    assert_eq!((requests(&proxy, OpCode::MultiRead), requests(&proxy, OpCode::GetData)), (2, 2));
}

#[tokio::test]
async fn each_merged_read_keeps_its_deadline() {
    let (proxy, conn) = real().await;
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
    let hasty = ScopedConn::new(conn).with_timeout(Duration::from_millis(200));
    // Chance decides whether the calls wait together.
    until("a merged read", || async {
        proxy.black_hole(Direction::ToClient);
        let calls = [(); 8].map(|()| [patient.get("/"), hasty.get("/")]);
        let (patient, hasty): (Vec<_>, Vec<_>) = calls.into_iter().map(Into::into).unzip();
        assert!(join_all(hasty).await.iter().all(Result::is_err));
        proxy.heal();
        assert!(join_all(patient).await.iter().all(Result::is_ok));
        requests(&proxy, OpCode::MultiRead) > 0
    })
    .await;
}

#[tokio::test]
async fn a_throttled_merged_read_is_repeated() {
    let (server, proxy, paths) = serve(8, 0).await;
    let conn = connect(&proxy.addr(), PATIENT).await;
    server.throttle_request(Some(OpCode::MultiRead), "").unwrap();
    let gets = queued(&proxy, &conn, || join_all(paths.iter().map(|path| conn.get(path)))).await;
    assert!(gets.await.iter().all(Result::is_ok));
    assert_eq!(requests(&proxy, OpCode::MultiRead), 2);
}

#[tokio::test]
async fn reads_are_not_merged_for_a_gateway_whose_cache_would_be_bypassed() {
    let tree = r#"{"/zk/nyc/a": ""}"#;
    let server = Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0").await.unwrap();
    let cells = Cells::builder().cell("nyc", server.connect_string()).local_cell("nyc");
    let gateway = Gateway::builder(cells.build().unwrap()).bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    let gets = queued(&proxy, &conn, || join_all((0..8).map(|_| conn.get("/zk/nyc/a")))).await;
    assert!(gets.await.iter().all(Result::is_ok));
    assert_eq!((requests(&proxy, OpCode::MultiRead), requests(&proxy, OpCode::GetData)), (0, 8));
}

#[tokio::test]
async fn merging_can_be_turned_off() {
    let (_server, proxy, paths) = serve(8, 0).await;
    let options = SessionOptions::default().with_read_merging_disabled();
    let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
    let gets = queued(&proxy, &conn, || join_all(paths.iter().map(|path| conn.get(path)))).await;
    assert!(gets.await.iter().all(Result::is_ok));
    assert_eq!((requests(&proxy, OpCode::MultiRead), requests(&proxy, OpCode::GetData)), (0, 8));
}

#[tokio::test]
async fn the_configuration_sets_the_bound() {
    let (_server, proxy, paths) = serve(0, 12).await;
    let cell = json!({"addrs": proxy.addr(), "root": "/", "max_read_bytes": 4 * MIB});
    let cells = Cells::builder().config_json(json!({"nyc": cell}).to_string()).local_cell("nyc");
    let conn = ScopedConn::new(MetaConn::new(cells.build().unwrap())).with_timeout(LIMIT);
    proxy.round_trip(Duration::from_millis(40));
    let reads = paths.iter().map(|path| Read::Get(ZkPath::new(format!("/zk/nyc{path}")).unwrap()));
    assert!(conn.read_many(reads).await.unwrap().iter().all(Result::is_ok));
    let most = most_bytes_in_flight(&proxy.log());
    assert!((MIB..=4 * MIB).contains(&most), "{most}");
}
