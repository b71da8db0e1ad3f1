//! Work on a subtree takes a few round trips for every 1,000 nodes, and downloads their data at most once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use zkcells::conn::plumbing::Op;
use zkcells::tree::{Aspects, ScanOptions, scan};
use zkcells::view::{TreeView, ViewOptions};
use zkcells::{Conn, ConnExt as _, ErrorKind, Intercept, MemoryConn, Mode, Pending, tree};

use crate::support::distant::{LEAVES, check_round_trips, distant, leaves};

#[tokio::test(start_paused = true)]
async fn bulk_work_takes_few_round_trips_and_downloads_no_data_twice() {
    let near = Arc::new(MemoryConn::new());
    tree::create_many(&near, leaves("/b"), Mode::Persistent).await.unwrap();
    // Each row works on the trees that the earlier rows have left.
    let rows = [("create_many", 10, 0), ("diff", 60, 2 * LEAVES), ("remove_all", 40, 0)];
    check_round_trips(near, &rows, async |name, far| match name {
        "create_many" => tree::create_many(&far, leaves("/a"), Mode::Persistent).await.map(drop),
        "diff" => {
            let differences = tree::diff(far.clone(), "/a", far, "/b", Aspects::default());
            let found: Vec<_> = differences.try_collect().await?;
            assert!(found.is_empty());
            Ok(())
        }
        "remove_all" => tree::remove_all(&far, "/b").await.map(drop),
        _ => panic!("{name} is unknown"),
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn readers_stop_soon_if_large_nodes_follow_small_ones() {
    let near = Arc::new(MemoryConn::new());
    let small = (0..3000).map(|n| (format!("/d/a{n}"), ""));
    tree::create_many(&*near, small, Mode::Persistent).await.unwrap();
    let large = Bytes::from(vec![0_u8; 100_000]);
    for n in 0..1000 {
        near.create(format!("/d/b{n}"), large.clone(), Mode::Persistent).await.unwrap();
    }
    let downloaded = Arc::new(AtomicUsize::new(0));
    let far = distant(near.clone(), downloaded.clone());
    // As on a network connection, one reply arrives after the other.
    let link = Arc::new(tokio::sync::Mutex::new(()));
    let conn = Intercept::new(near).on(move |request| {
        let request = request.clone();
        let far = far.clone();
        let link = link.clone();
        Some(Pending::new(async move {
            let _turn = link.lock().await;
            far.call(request).await
        }))
    });

    let mut entries = scan(conn.clone(), "/d", ScanOptions::default());
    while entries.next().await.unwrap().unwrap().data.is_empty() {}
    drop(entries);
    let by_scan = downloaded.swap(0, Ordering::SeqCst);

    let view = TreeView::new(conn, "/d", ViewOptions::default().with_max_bytes(4 << 20)).unwrap();
    assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::TooLarge);
    let by_view = downloaded.load(Ordering::SeqCst);
    assert!(by_scan.max(by_view) < 32 << 20, "scan: {by_scan}, view: {by_view}");
}

const ROUND_TRIP: Duration = Duration::from_secs(1);

/// Returns a connection that serves 1,000 reads in each round trip, in order, like a session with a distant server.
fn paced(near: Arc<MemoryConn>) -> Arc<dyn Conn> {
    let last_reply = Mutex::new(Instant::now());
    Intercept::new(near.clone()).on(move |request| {
        let reads = match &request.op {
            Op::ReadMany(reads) => reads.len() as u32,
            // Their sizes are known, so many share a request.
            Op::Children(_) => 0,
            _ => 1,
        };
        let mut last_reply = last_reply.lock();
        *last_reply = (Instant::now() + ROUND_TRIP).max(*last_reply + ROUND_TRIP * reads / 1000);
        let arrival = sleep_until(*last_reply);
        let reply = near.call(request.clone());
        Some(Pending::new(async move {
            arrival.await;
            reply.await
        }))
    })
}

/// Creates a tree at `/t` whose nodes have so many children at each level, and returns it with its number of nodes.
async fn regular(fan_outs: &[usize]) -> (Arc<MemoryConn>, usize) {
    let mut leaves = vec!["/t".to_owned()];
    let mut nodes = 1;
    for &count in fan_outs {
        let below = |path: String| (0..count).map(move |n| format!("{path}/{n}"));
        leaves = leaves.into_iter().flat_map(below).collect();
        nodes += leaves.len();
    }
    let conn = Arc::new(MemoryConn::new());
    tree::create_many(&conn, leaves.into_iter().map(|it| (it, "x")), Mode::Persistent)
        .await
        .unwrap();
    (conn, nodes)
}

#[tokio::test(start_paused = true)]
async fn a_scan_keeps_its_connection_busy_whatever_the_shape_of_its_tree() {
    for fan_outs in [&[10_000, 2][..], &[100, 199], &[20_000], &[7; 5]] {
        let (near, nodes) = regular(fan_outs).await;
        for options in [ScanOptions::default(), ScanOptions::default().without_data()] {
            let start = Instant::now();
            let found: Vec<_> =
                scan(paced(near.clone()), "/t", options).try_collect().await.unwrap();
            assert_eq!(found.len(), nodes);
            assert!(found.is_sorted_by(|a, b| tree::depth_first(&a.path, &b.path).is_lt()));
            // Apart from the first nodes of each level, the link is busy for 90 % of the time.
            let limit = nodes / 900 + 2 * fan_outs.len() + 2;
            assert!(
                start.elapsed() <= ROUND_TRIP * limit as u32,
                "{fan_outs:?}: {:?}",
                start.elapsed()
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_level_is_listed_while_it_is_read() {
    let (near, nodes) = regular(&[2, 2, 2, 1, 1, 1, 1, 1, 1]).await;
    // With ACLs, the data follows in a second round trip.
    for (options, round_trips) in
        [(ScanOptions::default(), 10), (ScanOptions::default().including_acls(), 20)]
    {
        let start = Instant::now();
        let found: Vec<_> = scan(paced(near.clone()), "/t", options).try_collect().await.unwrap();
        assert_eq!((found.len(), start.elapsed().as_secs()), (nodes, round_trips));
    }
}

#[tokio::test(start_paused = true)]
async fn a_diff_reads_one_side_while_it_waits_for_the_other() {
    let (near, nodes) = regular(&[100, 199]).await;
    let downloaded = Arc::new(AtomicUsize::new(0));
    let target = distant(near.clone(), downloaded.clone());
    let silent = Intercept::new(near).on(|request| {
        let is_scan = matches!(request.op, Op::ReadMany(_)) && request.path == "/t";
        is_scan.then(|| Pending::new(std::future::pending()))
    });
    let mut differences = tree::diff(silent, "/t", target, "/t", Aspects::default());
    assert!(tokio::time::timeout(ROUND_TRIP * 100, differences.next()).await.is_err());
    assert_eq!(downloaded.load(Ordering::SeqCst), nodes - 101);
}

#[tokio::test(start_paused = true)]
async fn a_small_level_of_large_directories_is_not_listed_all_at_once() {
    let (near, _) = regular(&[6, 5000]).await;
    let lists = Arc::new(AtomicUsize::new(0));
    let counted = lists.clone();
    let conn = Intercept::new(paced(near)).on(move |request| {
        counted.fetch_add(usize::from(matches!(request.op, Op::Children(_))), Ordering::SeqCst);
        None
    });
    let mut entries = scan(conn, "/t", ScanOptions::default().including_acls());
    while entries.next().await.unwrap().unwrap().path != "/t/0/0" {}
    assert_eq!(lists.load(Ordering::SeqCst), 3);
}
