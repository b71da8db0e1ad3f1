//! Work on a subtree takes a few round trips for every 1,000 nodes, and downloads their data at most once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::TryStreamExt as _;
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
