//! Reads that wait together are merged, and the replies to bulk reads are bounded in bytes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt as _, TryStreamExt as _};
use serde_json::json;
use zkcells::view::{TreeView, ViewOptions};
use zkcells::{
    Acl, Cells, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept, MetaConn, Mode, Pending,
    Perms, Read, ScopedConn, Version, ZkConn, ZkPath, tree,
};
use zkcells_test_server::Server;
use zkcells_testkit::cells::{LocalCells, fresh_root, options_without_merging};
use zkcells_testkit::proxy::{Direction, FaultProxy, LogEntry, OpCode, OpKind};

use crate::support::clients::{PATIENT, connect};
use crate::support::merged_reads::{queued, requests};
use crate::support::{LIMIT, soon, until};

const MIB: usize = 1 << 20;

/// A test server with `small` empty nodes and then `large` nodes of 1 MB, all in `/d`.
async fn serve(small: usize, large: usize) -> (Server, FaultProxy, Vec<ZkPath>) {
    // A scan shuffles its reads on the thread of its caller.
    fastrand::seed(1);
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
    assert!((MIB..=32 * MIB).contains(&most), "{most}");
}

#[tokio::test]
async fn all_bulk_readers_of_a_session_share_the_bound() {
    let (_server, proxy, paths) = serve(0, 40).await;
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT * 3);
    proxy.round_trip(Duration::from_millis(40));
    let long = conn.read_many(paths.iter().cloned().map(Read::Get)).start();
    let scans = paths
        .iter()
        .map(|path| tree::scan(conn.clone(), path, Default::default()).try_collect::<Vec<_>>());
    let bulk = conn.clone().with_bulk_reads();
    let gets = join_all(paths.iter().map(|path| bulk.get(path).start()));
    let (long, scans, gets) = tokio::join!(long, join_all(scans), gets);
    assert!(gets.iter().all(Result::is_ok));
    assert!(long.unwrap().iter().all(Result::is_ok) && scans.iter().all(Result::is_ok));
    let most = most_bytes_in_flight(&proxy.log());
    assert!((MIB..=32 * MIB).contains(&most), "{most}");
}

/// A connection whose server has never replied fast. Load can only make it more distant.
async fn distant(proxy: &FaultProxy) -> ScopedConn<Arc<ZkConn>> {
    proxy.round_trip(Duration::from_millis(20));
    ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT * 3)
}

/// Waits until `count` nodes in `/d` have been asked for, by their data or by their stats.
async fn until_requested(proxy: &FaultProxy, count: usize) {
    until("the requests", || async {
        let log = proxy.log();
        let reads = log.iter().filter(|entry| entry.is_request(OpKind::Read));
        reads.flat_map(|entry| &entry.paths).filter(|path| path.starts_with("/d/")).count() >= count
    })
    .await;
}

#[tokio::test]
async fn a_thousand_nodes_share_a_round_trip_and_a_write_does_not_wait_for_more() {
    let (server, proxy, paths) = serve(3000, 0).await;
    let conn = distant(&proxy).await;
    proxy.black_hole(Direction::ToClient);
    let reads = conn.read_many(paths.into_iter().map(Read::Get)).start();
    until_requested(&proxy, 1000).await;
    let direct = server.ensemble().connect();
    let (_, written) = direct.get_watch("/d").await.unwrap();
    let write = conn.set("/d", "new", Version::Any).start();
    soon("the write", written).await;
    proxy.heal();
    write.await.unwrap();
    assert!(reads.await.unwrap().iter().all(Result::is_ok));
}

#[tokio::test]
async fn a_new_connection_forgets_that_the_last_server_was_near() {
    let (_server, proxy, paths) = serve(500, 0).await;
    let conn = connect(&proxy.addr(), PATIENT).await;
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
    for path in &paths[..100] {
        patient.get(path).await.unwrap();
    }
    proxy.round_trip(Duration::from_millis(20));
    queued(&proxy, &conn, || patient.sync("/").start()).await.await.unwrap();
    proxy.black_hole(Direction::ToClient);
    let gets = patient.read_many(paths.iter().cloned().map(Read::Get)).start();
    until_requested(&proxy, paths.len()).await;
    proxy.heal();
    assert!(gets.await.unwrap().iter().all(Result::is_ok));
}

#[tokio::test]
async fn a_scan_stops_requesting_if_large_nodes_follow_small_ones() {
    let (_server, proxy, _) = serve(200, 70).await;
    let conn = distant(&proxy).await;
    let mut entries = tree::scan(conn.clone(), "/d", Default::default());
    while entries.next().await.unwrap().unwrap().data.is_empty() {}
    let received: usize = proxy.log().iter().map(|entry| entry.bytes).sum();
    assert!(received < 42 * MIB, "{received}");
    assert_eq!(entries.try_collect::<Vec<_>>().await.unwrap().len(), 69);
}

#[tokio::test]
async fn a_view_stops_soon_after_its_limit_if_large_nodes_follow_small_ones() {
    let (_server, proxy, _) = serve(3000, 100).await;
    let options = ViewOptions::default().with_max_bytes(4 * MIB);
    let view = TreeView::new(distant(&proxy).await, "/d", options).unwrap();
    assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::TooLarge);
    let received: usize = proxy.log().iter().map(|entry| entry.bytes).sum();
    assert!(received < 64 * MIB, "{received}");
}

/// Writes and renewals wait behind these replies.
#[tokio::test]
async fn a_scan_does_not_fill_a_slow_link() {
    let (_server, proxy, _) = serve(0, 8).await;
    let conn = distant(&proxy).await;
    proxy.throttle(Some(2_000_000));
    let entries: Vec<_> =
        tree::scan(conn.clone(), "/d", Default::default()).try_collect().await.unwrap();
    assert_eq!(entries.len(), 9);
    let most = most_bytes_in_flight(&proxy.log());
    assert!(most < 6 * MIB, "{most}");
}

#[tokio::test]
async fn a_wildcard_with_few_matches_does_not_fill_a_slow_link() {
    let (_server, proxy, _) = serve(0, 8).await;
    let conn = distant(&proxy).await;
    proxy.throttle(Some(2_000_000));
    let nodes = zkcells::wildcard::read(&conn, "/d/*").await.unwrap().complete().unwrap();
    assert_eq!(nodes.len(), 8);
    let most = most_bytes_in_flight(&proxy.log());
    assert!(most < 6 * MIB, "{most}");
}

#[tokio::test]
async fn the_short_batches_of_a_wildcard_over_large_nodes_are_paced() {
    let (_server, proxy, _) = serve(0, 40).await;
    let conn = distant(&proxy).await;
    let nodes = zkcells::wildcard::read(&conn, "/d/*").await.unwrap().complete().unwrap();
    assert_eq!(nodes.len(), 40);
    let largest = proxy.log().iter().map(|entry| entry.bytes).max().unwrap();
    assert!(largest < MIB, "{largest}");
}

#[tokio::test]
async fn a_scan_of_a_near_server_starts_with_few_nodes() {
    let (_server, proxy, paths) = serve(0, 40).await;
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT);
    for _ in 0..300 {
        conn.get("/d").await.unwrap();
    }
    proxy.clear_log();
    proxy.black_hole(Direction::ToClient);
    let mut reads = conn.read_many(paths.into_iter().map(Read::Get)).start();
    tokio::select! {
        _ = &mut reads => panic!("a reply has passed the proxy"),
        () = until_requested(&proxy, 2) => {}
    }
    assert_eq!(requests(&proxy, OpCode::MultiRead), 0);
    assert!(requests(&proxy, OpCode::GetData) <= 2);
    proxy.heal();
    assert!(reads.await.unwrap().iter().all(Result::is_ok));
}

fn only_stats() -> tree::ScanOptions {
    tree::ScanOptions::default().without_data()
}

#[tokio::test]
async fn large_data_is_not_read_for_a_stat_or_merged_with_a_small_node() {
    let (_server, proxy, paths) = serve(1, 15).await;
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT);
    let entries: Vec<_> = tree::scan(conn.clone(), "/d", only_stats()).try_collect().await.unwrap();
    assert_eq!(entries.iter().map(|entry| entry.stat.data_length).sum::<i32>(), 15_000_000);
    assert!(most_bytes_in_flight(&proxy.log()) < 10_000);
    proxy.clear_log();
    assert!(
        join_all(paths.iter().map(|path| conn.get(path).start())).await.iter().all(Result::is_ok)
    );
    assert_eq!(requests(&proxy, OpCode::MultiRead), 0);
}

/// On a slow link, the nodes of one reply would all miss the deadline.
#[tokio::test]
async fn large_nodes_of_a_short_read_many_do_not_share_a_reply() {
    let (_server, proxy, paths) = serve(0, 15).await;
    let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(LIMIT);
    let found = conn.read_many(paths.into_iter().map(Read::Get)).await.unwrap();
    assert!(found.iter().all(Result::is_ok));
    assert_eq!(requests(&proxy, OpCode::MultiRead), 0);
}

#[tokio::test]
async fn distant_stats_keep_their_order_and_read_no_data_even_if_one_is_throttled() {
    let (server, proxy, mut paths) = serve(100, 2).await;
    paths.insert(50, ZkPath::new("/d/missing").unwrap());
    let reads = || paths.iter().cloned().map(Read::Exists);
    let direct = server.ensemble().connect();
    let expected = format!("{:?}", direct.read_many(reads()).await);
    let conn = distant(&proxy).await;
    conn.get("/d").await.unwrap();
    assert_eq!(format!("{:?}", conn.read_many(reads()).await), expected);
    server.throttle_request(Some(OpCode::Exists), "/d/0070").unwrap();
    assert_eq!(format!("{:?}", conn.read_many(reads()).await), expected);
    assert_eq!(requests(&proxy, OpCode::MultiRead), 0);
}

#[tokio::test]
async fn a_repeated_node_is_read_once_so_that_one_write_cannot_break_the_bound() {
    let (_server, proxy, paths) = serve(2, 0).await;
    let conn = distant(&proxy).await;
    let reads = || paths.iter().cloned().map(Read::Get);
    let once = conn.read_many(reads()).await.unwrap();
    proxy.clear_log();
    let repeated = conn.read_many(reads().cycle().take(1000)).await.unwrap();
    assert!(repeated.iter().flatten().eq(once.iter().flatten().cycle().take(1000)));
    let of_data = |it: &LogEntry| {
        it.is_request(OpKind::Read) && matches!(it.op, Some(OpCode::MultiRead | OpCode::GetData))
    };
    assert_eq!(proxy.log().into_iter().filter(of_data).flat_map(|it| it.paths).count(), 2);
}

/// Each call takes one second here, so the time is the number of calls that wait for each other.
#[tokio::test(start_paused = true)]
async fn a_scan_takes_few_rounds_whatever_its_shape_and_its_number_of_cells() {
    let shapes: [(usize, &[usize], u64); 5] = [
        (1, &[20_000], 8),
        (1, &[20, 50, 20], 16),
        (1, &[4; 7], 36),
        (1, &[1000], 6),
        (30, &[1000], 6),
    ];
    for (cells, fan_outs, max_rounds) in shapes {
        let config: HashMap<_, _> = (0..cells).map(|n| (format!("c{n}"), "memory:")).collect();
        let cells = Cells::builder().config_json(json!(config).to_string()).local_cell("c0");
        let conn = Arc::new(MetaConn::new(cells.build().unwrap()));
        for cell in config.keys() {
            let mut leaves = vec![format!("/zk/{cell}")];
            for &count in fan_outs {
                let below = |path: String| (0..count).map(move |n| format!("{path}/{n}"));
                leaves = leaves.into_iter().flat_map(below).collect();
            }
            let nodes = leaves.into_iter().map(|path| (path, ""));
            tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        }
        let expected = tree::walk(&conn, "/zk").await.unwrap();
        let far = Intercept::new(conn.clone()).on(move |request| {
            let reply = conn.call(request.clone());
            Some(Pending::new(tokio::time::sleep(Duration::from_secs(1)).then(|()| reply)))
        });
        let start = tokio::time::Instant::now();
        let paths = tree::scan(far, "/zk", only_stats()).map_ok(|entry| entry.path);
        let paths: Vec<_> = paths.try_collect().await.unwrap();
        assert!(paths[1..] == expected, "{fan_outs:?}");
        assert!(start.elapsed().as_secs() <= max_rounds, "{fan_outs:?}: {:?}", start.elapsed());
    }
}

/// Repeats `attempt` until it has sent a multi-read.
///
/// Its calls wait behind reads that reach the limit of requests, so they mostly get room together.
async fn until_merged(proxy: &FaultProxy, conn: &ZkConn, attempt: impl AsyncFn()) {
    until("a merged read", || async {
        proxy.clear_log();
        // These are never merged themselves.
        let _filling: Vec<_> = (0..1040).map(|_| conn.exists("/").start()).collect();
        attempt().await;
        requests(proxy, OpCode::MultiRead) > 0
    })
    .await;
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
    until_merged(&proxy, &conn, async || {
        let mut merged = Vec::new();
        for (node, children) in paths.map(|it| (conn.get(it).start(), conn.children(it).start())) {
            merged.push(format!("{:?} {:?}", node.await, children.await));
        }
        assert_eq!(merged, singly);
    })
    .await;
}

#[tokio::test]
async fn reads_are_not_merged_across_a_write_or_a_watch() {
    let (proxy, conn) = real().await;
    until_merged(&proxy, &conn, async || {
        let gets = || {
            join_all([
                conn.get("/").start().and_then(|it| Ok(it.stat)),
                conn.children("/").start().and_then(|it| Ok(it.stat)),
            ])
        };
        let (before, watched, set, after) = tokio::join!(
            gets(),
            conn.get_watch("/").start(),
            conn.set("/", "new", Version::Any).start(),
            gets()
        );
        let version = set.unwrap().version;
        assert!(before.into_iter().all(|stat| stat.unwrap().version == version - 1));
        assert!(after.into_iter().all(|stat| stat.unwrap().version == version));
        watched.unwrap().1.await;
    })
    .await;
}

#[tokio::test]
async fn each_merged_read_keeps_its_deadline() {
    let (proxy, conn) = real().await;
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
    let hasty = ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(700));
    // Reads are merged once nodes have been small.
    join_all((0..64).map(|_| patient.exists("/").start())).await;
    proxy.round_trip(Duration::from_secs(1));
    until("a merged read that times out", || async {
        proxy.clear_log();
        let calls = [(); 200].map(|()| (patient.get("/").start(), hasty.children("/").start()));
        let (patient, hasty): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
        let has_timed_out = join_all(hasty).await.iter().all(Result::is_err);
        assert!(join_all(patient).await.iter().all(Result::is_ok));
        // After a stall of this process, a reply can come before the timer. Such an attempt does not count.
        has_timed_out && requests(&proxy, OpCode::MultiRead) > 0
    })
    .await;
}

#[tokio::test]
async fn a_throttled_merged_read_is_repeated() {
    let (server, proxy, paths) = serve(8, 0).await;
    let conn = connect(&proxy.addr(), PATIENT).await;
    server.throttle_request(Some(OpCode::MultiRead), "").unwrap();
    until_merged(&proxy, &conn, async || {
        assert!(
            join_all(paths.iter().map(|path| conn.get(path).start()))
                .await
                .iter()
                .all(Result::is_ok)
        );
    })
    .await;
    assert!(proxy.log().iter().any(|it| it.error.is_some()));
}

#[tokio::test]
async fn merging_can_be_turned_off() {
    let (_server, proxy, paths) = serve(1200, 0).await;
    let options = options_without_merging().unwrap();
    let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
    let gets =
        queued(&proxy, &conn, || join_all(paths.iter().map(|path| patient.get(path).start())))
            .await;
    assert!(gets.await.iter().all(Result::is_ok));
    assert_eq!((requests(&proxy, OpCode::MultiRead), requests(&proxy, OpCode::GetData)), (0, 1200));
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

/// Small replies make a link look fast, and the large nodes behind them need longer than a timeout.
mod real_time {
    use zkcells::recipes::Lock;

    use super::*;

    /// A session of 10 s that merges reads of unknown size, on a link that has just become slow.
    async fn near_but_slow(proxy: &FaultProxy) -> Arc<ZkConn> {
        let conn = connect(&proxy.addr(), Duration::from_secs(10)).await;
        for _ in 0..300 {
            conn.get("/d").await.unwrap();
        }
        proxy.throttle(Some(1_000_000));
        conn
    }

    #[tokio::test]
    async fn a_distant_walk_takes_no_request_for_each_node() {
        let (server, proxy, paths) = serve(9000, 0).await;
        server.ensemble().connect().create("/d/0070/x", "", Mode::Persistent).await.unwrap();
        let conn = distant(&proxy).await;
        proxy.round_trip(Duration::from_millis(300));
        assert_eq!(tree::walk(&conn, "/d").await.unwrap().len(), paths.len() + 1);
        let sent = proxy.log().iter().filter(|it| it.direction == Direction::ToServer).count();
        assert!(sent < 1200, "{sent}");
    }

    #[tokio::test]
    async fn a_scan_of_sparse_large_nodes_on_a_slow_link_costs_no_lock() {
        let (server, proxy, _) = serve(3000, 0).await;
        let direct = server.ensemble().connect();
        // Each is alone in its step.
        for n in (0..3000).step_by(200) {
            let large = vec![b'x'; 1_000_000];
            direct.create(format!("/d/{n:04}/large"), large, Mode::Persistent).await.unwrap();
        }
        proxy.round_trip(Duration::from_millis(50));
        let conn = connect(&proxy.addr(), Duration::from_secs(10)).await;
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        proxy.throttle(Some(1_000_000));
        let scan = tree::scan(conn.clone(), "/d", Default::default()).try_collect::<Vec<_>>();
        assert_eq!(scan.await.unwrap().len(), 3016);
        assert!(guard.loss().is_none());
        let most = most_bytes_in_flight(&proxy.log());
        assert!(most < 5 * MIB, "{most}");
    }

    #[tokio::test]
    async fn scans_of_hidden_large_nodes_on_a_slow_link_cost_no_lock_with_the_default_session() {
        let (server, _, _) = serve(5000, 0).await;
        let direct = server.ensemble().connect();
        for n in 2000..2040 {
            direct.set(format!("/d/{n}"), vec![b'x'; 1_000_000], Version::Any).await.unwrap();
        }
        // Each scan has its own link, and its own order of the nodes.
        let scans = (0..crate::support::random::rounds(10, 40)).map(async |n| {
            let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
            proxy.round_trip(Duration::from_millis(50));
            let conn = Arc::new(ZkConn::connect(&proxy.addr(), Default::default()).await.unwrap());
            let guard = Lock::new(conn.clone(), format!("/lock{n}")).acquire().await.unwrap();
            proxy.throttle(Some(1_000_000));
            let nodes: Vec<_> =
                tree::read(conn.clone(), "/d").map_ok(drop).try_collect().await.unwrap();
            assert_eq!(nodes.len(), 5001);
            assert!(guard.loss().is_none());
            most_bytes_in_flight(&proxy.log())
        });
        println!("most bytes in flight: {:?}", join_all(scans).await);
    }

    #[tokio::test]
    async fn a_view_of_large_nodes_on_a_near_slow_link_costs_no_lock_and_no_write() {
        let (_server, proxy, _) = serve(0, 20).await;
        let conn = near_but_slow(&proxy).await;
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        let mut tree = conn.watch_tree("/unused").await.unwrap();
        let view = TreeView::new(conn.clone(), "/d", Default::default()).unwrap();
        let writes = async {
            while view.get("/d/0019").is_none() {
                conn.set("/", "x", Version::Any).await.unwrap();
            }
        };
        tokio::time::timeout(Duration::from_secs(90), writes).await.unwrap();
        assert!(guard.loss().is_none());
        assert_eq!(tree.next().now_or_never(), None, "it has connected again");
    }
}
