//! Cyclic barriers that are overwritten or deleted in the middle of an operation.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::oneshot;
use zkcells::conn::plumbing::Op;
use zkcells::recipes::CyclicBarrier;
use zkcells::{
    Conn, ConnExt as _, Error, ErrorKind, Intercept, MemoryConn, MemoryEnsemble, Mode, Pending,
    Version, tree,
};

use crate::recipes::barriers::{connect, end, settled, spawned};
use crate::support::backends::until_children;
use crate::support::soon;

const MINUTE: Duration = Duration::from_secs(60);

type Waiting = tokio::task::JoinHandle<Result<usize, Error>>;

/// Starts a party, and waits until it has arrived. It gives up when the sender is used.
async fn arrived(conn: &Arc<MemoryConn>, parties: usize) -> (Waiting, oneshot::Sender<()>) {
    let ours = CyclicBarrier::new(conn.clone(), "/phase", parties);
    let (stop, stopped) = oneshot::channel::<()>();
    let waiting = spawned(async move { ours.wait().until(async { drop(stopped.await) }).await });
    until_children(&**conn, "/phase", |names| names.len() == 1).await;
    settled(&**conn, "/").await;
    (waiting, stop)
}

/// Lets other parties pass one generation.
async fn generation(conn: &Arc<MemoryConn>, parties: usize) {
    let theirs = CyclicBarrier::new(conn.clone(), "/phase", parties);
    let all = join_all((0..parties).map(|_| theirs.wait()));
    assert!(soon("a generation", all).await.into_iter().all(|one| one.is_ok()));
}

/// Delays the events that would report changes of other parties.
fn delay_events(conn: &MemoryConn) {
    for _ in 0..8 {
        conn.late_event(100 * MINUTE);
    }
}

/// The node is deleted, and others pass a generation of a new one. Then the party gives up.
#[tokio::test]
async fn a_cancelled_party_is_in_no_generation_of_a_new_node() {
    for is_unavailable in [false, true] {
        let ensemble = MemoryEnsemble::new();
        let conn = connect(&ensemble, MINUTE);
        let other = connect(&ensemble, MINUTE);
        let (waiting, stop) = arrived(&conn, 3).await;
        if is_unavailable {
            conn.lose_connection()
        } else {
            delay_events(&conn)
        }
        tree::remove_all(&*other, "/phase").await.unwrap();
        generation(&other, 3).await;
        stop.send(()).unwrap();
        settled(&*other, "/").await;
        conn.accept();
        assert_eq!(
            end("the end", waiting).await,
            Err(ErrorKind::Cancelled),
            "away {is_unavailable}"
        );
    }
}

/// The state is overwritten with nothing, or with an older state.
#[tokio::test]
async fn an_overwritten_arrival_is_revoked() {
    for is_older in [false, true] {
        let ensemble = MemoryEnsemble::new();
        let conn = connect(&ensemble, MINUTE);
        let other = connect(&ensemble, MINUTE);
        generation(&other, 2).await;
        let before = other.get("/phase").await.unwrap().data;
        let (waiting, _stop) = arrived(&conn, 2).await;
        let over = if is_older { before } else { "".into() };
        other.set("/phase", over, Version::Any).await.unwrap();
        assert_eq!(end("the end", waiting).await, Err(ErrorKind::Revoked), "older {is_older}");
        // Its node is deleted, too.
        until_children(&*other, "/phase", <[String]>::is_empty).await;
        generation(&other, 2).await;
    }
}

/// As before, but the party gets no event until others have passed up to two generations.
#[tokio::test]
async fn an_overwritten_arrival_counts_in_no_later_generation() {
    for generations in 0..3 {
        for gives_up in [false, true] {
            let case = format!("{generations} generations, gives up {gives_up}");
            let ensemble = MemoryEnsemble::new();
            let timeout = if gives_up { MINUTE } else { Duration::from_millis(200) };
            let conn = connect(&ensemble, timeout);
            let other = connect(&ensemble, MINUTE);
            let (waiting, stop) = arrived(&conn, 2).await;
            delay_events(&conn);
            other.set("/phase", "", Version::Any).await.unwrap();
            for _ in 0..generations {
                generation(&other, 2).await;
            }
            let why = match gives_up {
                true => {
                    stop.send(()).unwrap();
                    ErrorKind::Cancelled
                }
                false => ErrorKind::Revoked,
            };
            assert_eq!(end(&case, waiting).await, Err(why), "{case}");
            until_children(&*other, "/phase", <[String]>::is_empty).await;
        }
    }
}

/// All parties that wait for three have expired. Two new ones must not wait for them forever.
#[tokio::test]
async fn expired_parties_cause_no_disagreement() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let (waiting, _stop) = arrived(&conn, 3).await;
    let two = CyclicBarrier::new(other.clone(), "/phase", 2);
    assert_eq!(two.wait().await.unwrap_err().kind(), ErrorKind::Disagreement);
    conn.expire();
    assert_eq!(end("the expired party", waiting).await, Err(ErrorKind::SessionExpired));
    let err = two.wait().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Broken, "{err}");
    assert!(err.detail().unwrap().contains("gone"), "{err}");
    assert!(two.is_broken().await.unwrap());
    two.reset().await.unwrap();
    generation(&other, 2).await;
    // If failures are tolerated, expired parties count.
    let tolerant = |conn: &Arc<MemoryConn>, parties| {
        CyclicBarrier::new(conn.clone(), "/phase", parties).with_tolerated_failures()
    };
    let three = tolerant(&conn, 3);
    let waiting = spawned(async move { three.wait().await });
    until_children(&*other, "/phase", |names| names.len() == 1).await;
    conn.expire();
    let err = tolerant(&other, 2).wait().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Disagreement, "{err}");
    assert!(!waiting.is_finished());
}

/// Deletes the node before the first list of its children.
///
/// The last party to arrive reads that list, and so does a party that breaks or resets the barrier.
fn deleted_meanwhile(ensemble: &MemoryEnsemble) -> Arc<dyn Conn> {
    let conn = connect(ensemble, MINUTE);
    let mut other = Some(connect(ensemble, MINUTE));
    Intercept::new(conn.clone()).on(move |request| {
        let other = other.take_if(|_| matches!(request.op, Op::Children(_)))?;
        let conn = conn.clone();
        let request = request.clone();
        Some(Pending::new(async move {
            tree::remove_all(&*other, "/phase").await.unwrap();
            conn.call(request).await
        }))
    })
}

#[tokio::test]
async fn a_node_that_is_deleted_meanwhile_counts_as_missing() {
    let ensemble = MemoryEnsemble::new();
    let other = connect(&ensemble, MINUTE);
    other.create("/phase", "", Mode::Persistent).await.unwrap();
    let conn: Arc<dyn Conn> = deleted_meanwhile(&ensemble);
    CyclicBarrier::new(conn, "/phase", 2).reset().await.unwrap();
    assert!(other.exists("/phase").await.unwrap().is_none());
    // The last party creates the node again.
    let first = CyclicBarrier::new(other.clone(), "/phase", 1).with_tolerated_failures();
    first.wait().await.unwrap();
    let alone = CyclicBarrier::new(deleted_meanwhile(&ensemble), "/phase", 1);
    let alone = alone.with_tolerated_failures();
    assert_eq!(soon("the last", alone.wait()).await.unwrap(), 0);
}

#[tokio::test]
async fn breaking_a_deleted_barrier_is_revoked() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let (before, _stop) = arrived(&conn, 3).await;
    let ours = CyclicBarrier::new(deleted_meanwhile(&ensemble), "/phase", 3);
    let waiting = spawned(async move { ours.wait().await });
    until_children(&*other, "/phase", |names| names.len() == 2).await;
    settled(&*other, "/").await;
    // It notices that the first party is gone, and breaks the barrier.
    conn.expire();
    assert_eq!(end("the one before", before).await, Err(ErrorKind::SessionExpired));
    assert_eq!(end("the end", waiting).await, Err(ErrorKind::Revoked));
}

/// Only an overwritten state can have this number.
#[tokio::test]
async fn the_last_possible_generation_is_refused() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    let barrier = CyclicBarrier::new(conn.clone(), "/phase", 1);
    barrier.wait().await.unwrap();
    let state = String::from_utf8(conn.get("/phase").await.unwrap().data.to_vec()).unwrap();
    let last = state.replace("\"generation\":1", &format!("\"generation\":{}", u64::MAX));
    assert_ne!(last, state);
    conn.set("/phase", last, Version::Any).await.unwrap();
    assert_eq!(barrier.wait().await.unwrap_err().kind(), ErrorKind::BadData);
    assert_eq!(barrier.reset().await.unwrap_err().kind(), ErrorKind::BadData);
}
