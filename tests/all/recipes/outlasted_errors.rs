//! Which errors a recipe outlasts, before its first success and afterwards.

use std::future::{pending, ready};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use zkcells::recipes::{Election, PidNode, PidState, ShardLock};
use zkcells::{Cells, ConnExt as _, ErrorKind, MemoryConn, MetaConn};
use zkcells_testkit::Spy;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn only_a_node_that_has_existed_outlasts_rejected_credentials() {
    let inner = MemoryConn::new();
    let other = inner.ensemble().connect();
    let is_rejected = Arc::new(AtomicBool::new(true));
    let rejecting = is_rejected.clone();
    let conn = Arc::new(Spy::meddling(inner, move |request, _| {
        rejecting.load(Ordering::SeqCst).then(|| request.error(ErrorKind::AuthFailed))
    }));
    let node = PidNode::new(conn, "/pid");
    let first = timeout(MINUTE, node.hold().within(Duration::MAX)).await.unwrap();
    assert_eq!(first.unwrap_err().kind(), ErrorKind::AuthFailed);

    is_rejected.store(false, Ordering::SeqCst);
    let guard = node.hold().await.unwrap();
    is_rejected.store(true, Ordering::SeqCst);
    sleep(2 * MINUTE).await;
    assert_eq!(guard.state(), PidState::Suspended);
    is_rejected.store(false, Ordering::SeqCst);
    sleep(MINUTE).await;
    assert_eq!(guard.state(), PidState::Held);
    assert!(other.exists("/pid").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_first_node_does_not_wait_for_a_mistyped_cell() {
    let conn = MetaConn::new(Cells::builder().cell("nyc", "memory:").build().unwrap());
    let node = PidNode::new(conn, "/zk/ncy/pid");
    let held = timeout(MINUTE, node.hold().within(Duration::MAX)).await.unwrap();
    assert_eq!(held.unwrap_err().kind(), ErrorKind::UnknownCell);
}

#[tokio::test(start_paused = true)]
async fn only_a_run_that_has_held_outlasts_rejected_credentials() {
    for is_election in [true, false] {
        let inner = MemoryConn::new();
        let is_rejected = Arc::new(AtomicBool::new(true));
        let rejecting = is_rejected.clone();
        let conn = Arc::new(Spy::meddling(inner.clone(), move |request, _| {
            rejecting.load(Ordering::SeqCst).then(|| request.error(ErrorKind::AuthFailed))
        }));
        let mut has_held = false;
        let mut task = || {
            if std::mem::replace(&mut has_held, true) {
                return ready(Ok(ControlFlow::Break(())));
            }
            is_rejected.store(true, Ordering::SeqCst);
            inner.expire();
            ready(Ok(ControlFlow::Continue(())))
        };
        let mut run = async || match is_election {
            true => Election::new(conn.clone(), "/e").run(pending(), |_| task()).await,
            false => ShardLock::new(conn.clone(), "/s").run(pending(), |_| task()).await,
        };
        assert_eq!(run().await.unwrap_err().kind(), ErrorKind::AuthFailed);
        is_rejected.store(false, Ordering::SeqCst);
        let restore = async {
            sleep(2 * MINUTE).await;
            assert!(is_rejected.swap(false, Ordering::SeqCst));
        };
        assert_eq!(tokio::join!(run(), restore).0.unwrap(), Some(()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_holds_a_range_outlasts_rejected_credentials() {
    for work_time in [Duration::ZERO, 3 * MINUTE] {
        let is_rejected = Arc::new(AtomicBool::new(false));
        let rejecting = is_rejected.clone();
        let conn = Spy::meddling(MemoryConn::new(), move |request, _| {
            rejecting.load(Ordering::SeqCst).then(|| request.error(ErrorKind::AuthFailed))
        });
        let lock = ShardLock::new(conn, "/s").with_wait_time(Duration::ZERO);
        let run = lock.run(pending(), async |shard| {
            is_rejected.store(true, Ordering::SeqCst);
            assert!(timeout(work_time, shard.stopped()).await.is_err());
            Ok(ControlFlow::Break(()))
        });
        let restore = async {
            sleep(2 * MINUTE).await;
            assert!(is_rejected.swap(false, Ordering::SeqCst));
        };
        assert_eq!(tokio::join!(run, restore).0.unwrap(), Some(()));
    }
}
