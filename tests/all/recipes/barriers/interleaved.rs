//! Rare interleavings, each forced with delayed replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Notify;
use zkcells::conn::plumbing::Op;
use zkcells::recipes::{CyclicBarrier, DoubleBarrier};
use zkcells::{
    Conn, ConnExt as _, ErrorKind, Intercept, MemoryEnsemble, Mode, Pending, ScopedConn, Version,
};
use zkcells_testkit::UntilStalled as _;

use crate::recipes::barriers::{connect, creates, deletes, end, settled, spawned};
use crate::support::backends::until_children;
use crate::support::intercept::{Part, hold};
use crate::support::{soon, until};

const MINUTE: Duration = Duration::from_secs(60);

/// The delete of a stale `ready` node is delayed until the next round has begun.
#[tokio::test]
async fn a_late_delete_does_not_affect_the_next_round() {
    let ensemble = MemoryEnsemble::new();
    let healthy = connect(&ensemble, MINUTE);
    let left = r#"{"parties": 3, "members": ["a", "b", "c"], "id": "left"}"#;
    healthy.create("/step", "", Mode::Persistent).await.unwrap();
    healthy.create("/step/ready", left, Mode::Persistent).await.unwrap();
    let (slow, removal) =
        hold(connect(&ensemble, MINUTE), Part::Request, |request| deletes(request, "/step/ready"));
    let enter = |conn: Arc<dyn Conn>, id: &str| {
        let barrier = DoubleBarrier::new(conn, "/step", id, 3);
        spawned(async move { barrier.enter().await })
    };
    let x = enter(slow, "x");
    removal.reached("the removal").await;
    // Another party deleted it, and a round began.
    healthy.delete("/step/ready", Version::Any).await.unwrap();
    let y = enter(connect(&ensemble, MINUTE), "y");
    let z = enter(connect(&ensemble, MINUTE), "z");
    let y = end("y", y).await.unwrap();
    let z = end("z", z).await.unwrap();
    removal.release();
    let x = end("x", x).await.unwrap();
    assert!(x.token() == y.token() && y.token() == z.token(), "one round");
    let out = join_all([x, y, z].map(|one| one.exit()));
    assert!(soon("the exit", out).await.into_iter().all(|out| out.is_ok()));
    assert!(healthy.exists("/step").await.unwrap().is_none());
}

/// A client of another library creates `ready` right after a read, and deletes it before the next read.
#[tokio::test]
async fn a_ready_node_that_existed_between_two_reads_opens_the_barrier() {
    let ensemble = MemoryEnsemble::new();
    let theirs = connect(&ensemble, MINUTE);
    theirs.create("/step", "", Mode::Persistent).await.unwrap();
    theirs.create("/step/k", "", Mode::Ephemeral).await.unwrap();
    let other: Arc<dyn Conn> = theirs.clone();
    let made = AtomicUsize::new(0);
    let conn = Intercept::new(connect(&ensemble, MINUTE)).on(move |request| {
        let at_once = |asked: Pending<_>| asked.until_stalled().unwrap().unwrap();
        if creates(request, "/step/ready") {
            let made = made.fetch_add(1, Ordering::SeqCst);
            assert_eq!(made, 0, "`ready` was created twice");
            let _: (_, _) = at_once(other.create("/step/ready", "", Mode::Persistent).start());
        } else if request.path == "/step/ready"
            && made.compare_exchange(1, 2, Ordering::SeqCst, Ordering::SeqCst).is_ok()
        {
            other.delete("/step/ready", Version::Any).until_stalled().unwrap().unwrap();
        }
        None
    });
    let ours = DoubleBarrier::new(conn, "/step", "l", 2);
    let inside = soon("the entry", ours.enter()).await.unwrap();
    assert!(theirs.exists("/step/ready").await.unwrap().is_none());
    theirs.delete("/step/k", Version::Any).await.unwrap();
    soon("the exit", inside.exit()).await.unwrap();
}

/// The outcome of the last exit is unknown, and then its session ends.
#[tokio::test]
async fn an_exit_of_unknown_outcome_ends_with_the_session() {
    for applied in [true, false] {
        let ensemble = MemoryEnsemble::new();
        let inner = connect(&ensemble, MINUTE);
        let other = connect(&ensemble, MINUTE);
        inner.create("/step", "", Mode::Persistent).await.unwrap();
        let lost = Arc::new(Notify::new());
        let conn = Intercept::new(inner.clone()).on({
            let inner = inner.clone();
            let mut lost = Some(lost.clone());
            move |request| {
                let lost = lost.take_if(|_| deletes(request, "/step"))?;
                let unknown = request.error(ErrorKind::OutcomeUnknown);
                let pending = applied.then(|| inner.call(request.clone()));
                Some(Pending::new(async move {
                    if let Some(pending) = pending {
                        pending.await.unwrap();
                    }
                    lost.notify_one();
                    Err(unknown)
                }))
            }
        });
        let party = DoubleBarrier::new(conn, "/step", "a", 1);
        let inside = soon("the entry", party.enter()).await.unwrap();
        let out = spawned(inside.exit());
        soon("the lost reply", lost.notified()).await;
        inner.expire();
        assert_eq!(end("the exit", out).await, Ok(()), "applied {applied}");
        assert!(other.exists("/step").await.unwrap().is_none(), "applied {applied}");
    }
}

/// The party waits in a second session, and is cancelled while no server can be reached.
#[tokio::test(start_paused = true)]
async fn a_tolerant_party_cancelled_in_a_later_session_does_not_count() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let barrier =
        |conn: Arc<dyn Conn>| CyclicBarrier::new(conn, "/phase", 2).with_tolerated_failures();
    let tries = Arc::new(AtomicUsize::new(0));
    let impatient = ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(50));
    let ours = barrier(Intercept::new(Arc::new(impatient)).on({
        let tries = tries.clone();
        move |request| {
            let is_try = matches!(request.op, Op::Sync);
            tries.fetch_add(usize::from(is_try), Ordering::SeqCst);
            None
        }
    }));
    let ours = spawned(async move { ours.wait().await });
    until_children(&*other, "/phase", |names| names.len() == 1).await;
    settled(&*other, "/").await;
    conn.expire();
    settled(&*other, "/").await;
    conn.lose_connection();
    ours.abort();
    // It tries to withdraw its arrival until that succeeds.
    let before = tries.load(Ordering::SeqCst);
    until("another try", || async { tries.load(Ordering::SeqCst) >= before + 2 }).await;
    conn.accept();
    let theirs = barrier(other);
    until("the break", || async { theirs.is_broken().await.unwrap() }).await;
    let err = soon("the other one", theirs.wait()).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Broken, "{err}");
}

/// Parties pause when they collide with many others. That works on each runtime.
#[test]
fn parties_need_no_tokio_runtime() {
    let ensemble = MemoryEnsemble::new();
    let wait = |_| {
        let barrier = CyclicBarrier::new(ensemble.connect(), "/phase", 12);
        async move { barrier.wait().await }
    };
    let indexes = futures::executor::block_on(join_all((0..12).map(wait)));
    let mut indexes: Vec<_> = indexes.into_iter().map(Result::unwrap).collect();
    indexes.sort_unstable();
    assert!(indexes.into_iter().eq(0..12));
}
