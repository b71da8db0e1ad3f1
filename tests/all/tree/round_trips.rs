//! Work on a subtree takes a few round trips for every 1,000 nodes, and downloads their data at most once.
//!
//! Here each call takes one round trip, so this counts how often callers wait, and not how a session splits their reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::{Op, Reply};
use zkcells::tree::{Aspects, Entry, ScanOptions, scan};
use zkcells::view::{TreeView, ViewOptions};
use zkcells::{
    Acl, Conn, ConnExt as _, ErrorKind, Intercept, MemoryConn, Mode, Pending, ReadReply, Result,
    ZkPath, tree,
};
use zkcells_change::rollout::{Edit, Plan, Rollout, plan_removal};
use zkcells_change::{Depth, Fingerprint, SyncOptions};
use zkcells_data::archive::{Cut, CutOptions};
use zkcells_data::inspect::who::WhoReport;
use zkcells_data::sources::{Subtree, diff};

use crate::support::changes::{apply, sync};
use crate::support::table::Table;

const ROUND_TRIP: Duration = Duration::from_millis(50);
/// More than one page of a plan.
const LEAVES: usize = 9000;

/// Returns the leaves of the tree `top`. Each has one byte.
fn leaves(top: &str) -> Vec<(ZkPath, &'static str)> {
    (0..LEAVES).map(|n| (ZkPath::new(format!("{top}/{}/n{n}", n % 90)).unwrap(), "x")).collect()
}

/// Delays each reply of `near`, and adds the bytes of data in batches to `downloaded`.
fn distant(near: Arc<MemoryConn>, downloaded: Arc<AtomicUsize>) -> Arc<dyn Conn> {
    Intercept::new(near.clone()).on(move |request| {
        // A session request is not sent to a server.
        if matches!(request.op, Op::Session) {
            return None;
        }
        let arrival = sleep(ROUND_TRIP);
        let reply = near.call(request.clone());
        let downloaded = downloaded.clone();
        Some(Pending::new(async move {
            let reply = reply.await;
            arrival.await;
            if let Ok(Reply::Many(replies)) = &reply {
                for one in replies {
                    if let Ok(ReadReply::Node(node)) = one {
                        downloaded.fetch_add(node.data.len(), Ordering::SeqCst);
                    }
                }
            }
            reply
        }))
    })
}

/// Does the work `name` on `far`. What it needs beforehand is read from `near`, which takes no time.
async fn work(name: &str, near: &dyn Conn, far: &dyn Conn) -> Result<()> {
    let top = ZkPath::new("/a")?;
    let source = Subtree::at(far, "/a")?;
    let target = Subtree::at(far, "/b")?;
    match name {
        "create_many" => tree::create_many(far, leaves("/a"), Mode::Persistent).await.map(drop),
        "cp -r" => {
            let cut = Cut::take(&source, CutOptions::default(), || {}).await?;
            sync(&cut, &target, &SyncOptions::default()).await?;
            Ok(())
        }
        "diff" => {
            let found: Vec<_> = diff(&source, &target, Aspects::default()).try_collect().await?;
            assert!(found.is_empty());
            Ok(())
        }
        "who" => WhoReport::below(far, &top, usize::MAX, |_| {}).await.map(drop),
        "fingerprints" => {
            let mut all = Vec::new();
            for (path, _) in leaves("/a") {
                all.push(Fingerprint::take(near, &path, Depth::Node).await?);
            }
            Fingerprint::check_all(far, &all).await
        }
        "subtree fingerprint" => Fingerprint::take(far, &top, Depth::Subtree).await.map(drop),
        "acl set -R" => {
            let mut plan = Plan::default();
            for (path, _) in leaves("/a") {
                let (acl, stat) = near.acl(&path).await?;
                let before = Entry::new(path, Bytes::new(), stat).with_acl(acl);
                plan.push(Edit::SetAcl {
                    before,
                    acl: vec![Acl::world(zkcells::vitess::PERM_FILE)],
                });
            }
            apply(far, &mut Rollout::new(plan)).await
        }
        "rm -r" => apply(far, &mut Rollout::new(plan_removal(far, &top).await?)).await,
        "remove_all" => tree::remove_all(far, "/b").await.map(drop),
        _ => panic!("{name} is unknown"),
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_work_takes_few_round_trips_and_downloads_no_data_twice() {
    let near = Arc::new(MemoryConn::new());
    let downloaded = Arc::new(AtomicUsize::new(0));
    let far = distant(near.clone(), downloaded.clone());
    let mut table = Table::default();
    // Each row works on the trees that the earlier rows have left.
    for (name, max_round_trips, max_bytes) in [
        ("create_many", 10, 0),
        ("cp -r", 80, LEAVES),
        ("diff", 60, 2 * LEAVES),
        ("who", 60, LEAVES),
        ("fingerprints", 12, 0),
        ("subtree fingerprint", 15, 0),
        ("acl set -R", 40, 0),
        ("rm -r", 70, LEAVES),
        ("remove_all", 40, 0),
    ] {
        let start = Instant::now();
        let result = Box::pin(work(name, &*near, &*far)).await;
        let round_trips = start.elapsed().as_millis() / ROUND_TRIP.as_millis();
        let bytes = downloaded.swap(0, Ordering::SeqCst);
        if result.is_err() || round_trips > max_round_trips || bytes > max_bytes {
            let expected = format!("Ok within {max_round_trips} round trips and {max_bytes} bytes");
            table.fail(name, (result, round_trips, bytes), expected);
        }
    }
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
