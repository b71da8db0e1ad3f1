//! Barriers on a session that cannot set another watch. They open a little late.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use zkcells::conn::plumbing::{LeaveWatch, Op};
use zkcells::recipes::{Barrier, CyclicBarrier, DoubleBarrier};
use zkcells::{Conn, ErrorKind, Intercept, MemoryEnsemble, Pending};

use crate::recipes::barriers::{connect, end, settled, spawned};
use crate::support::backends::until_children;
use crate::support::soon;

/// So long that no party reads again because of a timeout.
const LONG: Duration = Duration::from_secs(600);

/// A connection whose session refuses the watches that `wants` selects.
fn limited(ensemble: &MemoryEnsemble, wants: fn(&Op) -> bool) -> (Arc<dyn Conn>, Arc<AtomicUsize>) {
    let asked = Arc::new(AtomicUsize::new(0));
    let count = asked.clone();
    let conn = Intercept::new(connect(ensemble, LONG)).on(move |request| {
        count.fetch_add(1, Ordering::SeqCst);
        wants(&request.op).then(|| Pending::ready(Err(request.error(ErrorKind::TooManyWatches))))
    });
    (conn, asked)
}

fn any(op: &Op) -> bool {
    use LeaveWatch::Yes;
    matches!(op, Op::Exists(Yes) | Op::Get(Yes) | Op::Children(Yes))
}

#[tokio::test]
async fn a_barrier_opens() {
    let ensemble = MemoryEnsemble::new();
    let (conn, _) = limited(&ensemble, any);
    let other = connect(&ensemble, LONG);
    let ours = Barrier::new(conn, "/gate");
    let theirs = Barrier::new(other.clone(), "/gate");
    soon("a barrier that is not set", ours.wait()).await.unwrap();
    theirs.set().await.unwrap();
    let waiting = spawned(async move { ours.wait().await });
    settled(&*other, "/").await;
    assert!(!waiting.is_finished());
    theirs.unset().await.unwrap();
    assert_eq!(end("the opening", waiting).await, Ok(()));
}

#[tokio::test]
async fn a_double_barrier_can_be_entered_and_left() {
    let ensemble = MemoryEnsemble::new();
    let other = connect(&ensemble, LONG);
    let theirs = |id: &str| DoubleBarrier::new(other.clone(), "/step", id, 2);
    let ours = |id: &str| DoubleBarrier::new(limited(&ensemble, any).0, "/step", id, 2);
    let z = ours("z");
    let a = theirs("a");
    let entering = spawned(async move { z.enter().await });
    until_children(&*other, "/step", |names| names.len() == 1).await;
    let a = soon("the other", a.enter()).await.unwrap();
    let z = end("ours", entering).await.unwrap();
    // During this round, the next parties arrive.
    let b = ours("b");
    let c = theirs("c");
    let b = spawned(async move { b.enter().await });
    let c = spawned(async move { c.enter().await });
    settled(&*other, "/").await;
    // It waits for the other party.
    let out = spawned(z.exit());
    settled(&*other, "/").await;
    assert!(!b.is_finished() && !c.is_finished() && !out.is_finished());
    soon("the other", a.exit()).await.unwrap();
    assert_eq!(end("ours", out).await, Ok(()));
    let b = end("the next", b).await.unwrap();
    let c = end("the next", c).await.unwrap();
    let (b, c) = futures::join!(b.exit(), c.exit());
    assert!(b.is_ok() && c.is_ok());
}

#[tokio::test]
async fn a_cyclic_barrier_opens() {
    for tolerant in [false, true] {
        let ensemble = MemoryEnsemble::new();
        let other: Arc<dyn Conn> = connect(&ensemble, LONG);
        let party = |conn: Arc<dyn Conn>| {
            let barrier = CyclicBarrier::new(conn, "/phase", 3);
            if tolerant { barrier.with_tolerated_failures() } else { barrier }
        };
        let mut waiting = Vec::new();
        // The first party watches the state, the second one also the first.
        for count in 1..3 {
            let ours = party(limited(&ensemble, any).0);
            waiting.push(spawned(async move { ours.wait().await }));
            until_children(&*other, "/phase", |names| names.len() == count).await;
        }
        settled(&*other, "/").await;
        soon("the last one", party(other).wait()).await.unwrap();
        for (waiting, index) in waiting.into_iter().zip([2, 1]) {
            assert_eq!(end("ours", waiting).await, Ok(index), "tolerant {tolerant}");
        }
    }
}

/// The party can watch `ready`, but not the list.
#[tokio::test]
async fn polling_pauses_between_reads() {
    let ensemble = MemoryEnsemble::new();
    let other = connect(&ensemble, LONG);
    let (conn, asked) = limited(&ensemble, |op| matches!(op, Op::Children(LeaveWatch::Yes)));
    let ours = DoubleBarrier::new(conn, "/step", "a", 2);
    let entering = spawned(async move { ours.enter().await });
    until_children(&*other, "/step", |names| names.len() == 1).await;
    for _ in 0..20 {
        settled(&*other, "/").await;
    }
    let asked = asked.load(Ordering::SeqCst);
    assert!(asked < 30, "{asked} requests while nothing happened");
    let theirs = DoubleBarrier::new(other, "/step", "b", 2);
    let theirs = soon("the other", theirs.enter()).await.unwrap();
    assert_eq!(end("ours", entering).await.unwrap().token(), theirs.token());
}
