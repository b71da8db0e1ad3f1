//! Work on a subtree takes a few round trips for every 1,000 nodes, and downloads their data at most once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::Op;
use zkcells::tree::{Aspects, ScanOptions, scan};
use zkcells::{Conn, Intercept, MemoryConn, Mode, Pending, Read, tree};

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

const ROUND_TRIP: Duration = Duration::from_secs(1);

/// Returns a connection on which each call takes one round trip.
fn paced(near: Arc<MemoryConn>) -> Arc<dyn Conn> {
    Intercept::new(near.clone()).on(move |request| {
        let arrival = sleep(ROUND_TRIP);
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
async fn a_scan_reads_whole_levels_whatever_the_shape_of_its_tree() {
    for fan_outs in [&[10_000, 2][..], &[100, 199], &[20_000], &[7; 5]] {
        let (near, nodes) = regular(fan_outs).await;
        for options in [ScanOptions::default(), ScanOptions::default().without_data()] {
            let start = Instant::now();
            let found: Vec<_> =
                scan(paced(near.clone()), "/t", options).try_collect().await.unwrap();
            assert_eq!(found.len(), nodes);
            assert!(found.is_sorted_by(|a, b| tree::depth_first(&a.path, &b.path).is_lt()));
            let limit = 2 * fan_outs.len() + 1;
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
    let (near, _) = regular(&[6, 20_000]).await;
    let lists = Arc::new(AtomicUsize::new(0));
    let counted = lists.clone();
    let conn = Intercept::new(paced(near)).on(move |request| {
        let Op::ReadMany(reads) = &request.op else { return None };
        let lists = reads.iter().filter(|read| matches!(read, Read::Children(_)));
        counted.fetch_add(lists.count(), Ordering::SeqCst);
        None
    });
    let mut entries = scan(conn, "/t", ScanOptions::default().including_acls());
    while entries.next().await.unwrap().unwrap().path != "/t/0/0" {}
    assert_eq!(lists.load(Ordering::SeqCst), 3);
}
