//! The simple barrier.

use std::sync::Arc;
use std::time::Duration;

use zkcells::conn::plumbing::{LeaveWatch, Op, Reply};
use zkcells::fault::OpKind;
use zkcells::recipes::Barrier;
use zkcells::{
    Conn, ConnExt as _, ErrorKind, Intercept, MemoryEnsemble, Mode, Pending, ScopedConn,
    SessionOptions, Version, ZkConn,
};
use zkcells_testkit::UntilStalled as _;

use crate::recipes::barriers::{connect, end, settled, spawned};
use crate::support::backends::Backend;
use crate::support::intercept::{Part, hold, lose};
use crate::support::soon;

const MINUTE: Duration = Duration::from_secs(60);

on_each_backend![
    any_client_can_unset_a_barrier,
    a_barrier_blocks_all_waiters_until_it_is_unset,
    an_ephemeral_barrier_opens_when_its_session_ends,
    a_persistent_barrier_survives_its_session,
    a_wait_can_be_limited,
];

async fn any_client_can_unset_a_barrier(b: Backend) {
    let conn = b.conn().await;
    let other = b.conn().await;
    let path = b.at("a/b/barrier");
    let ours = Barrier::new(conn.clone(), &path);
    let theirs = Barrier::new(other, &path);
    assert_eq!(ours.unset().await.unwrap_err().kind(), ErrorKind::NoNode);
    theirs.wait().await.unwrap();
    ours.set().await.unwrap();
    for barrier in [&ours, &theirs] {
        let err = barrier.set().await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::NodeExists, "set"));
        assert!(err.detail().unwrap().contains(&std::process::id().to_string()), "{err}");
    }
    theirs.unset().await.unwrap();
    assert!(conn.exists(&path).await.unwrap().is_none());
    assert_eq!(theirs.unset().await.unwrap_err().kind(), ErrorKind::NoNode);
    // Kazoo writes no data, and Curator writes its address.
    for data in ["", "10.0.0.7"] {
        ours.set().await.unwrap();
        conn.set(&path, data, Version::Any).await.unwrap();
        theirs.unset().await.unwrap();
    }
}

async fn a_barrier_blocks_all_waiters_until_it_is_unset(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("barrier");
    let barrier = Barrier::new(conn.clone(), &path);
    barrier.set().await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let one = Barrier::new(b.conn().await, &path);
        waiting.push(spawned(async move { one.wait().await }));
    }
    settled(&conn, &path).await;
    assert!(waiting.iter().all(|one| !one.is_finished()));
    barrier.unset().await.unwrap();
    for one in waiting {
        assert_eq!(end("the opening", one).await, Ok(()));
    }
}

async fn an_ephemeral_barrier_opens_when_its_session_ends(b: Backend) {
    let owner = b.conn().await;
    let path = b.at("barrier");
    let bound = Barrier::new(owner.clone(), &path).with_mode(Mode::Ephemeral);
    bound.set().await.unwrap();
    assert_eq!(bound.set().await.unwrap_err().kind(), ErrorKind::NodeExists);
    let other = Barrier::new(b.conn().await, &path);
    let waiting = spawned(async move { other.wait().await });
    owner.close().await.unwrap();
    assert_eq!(end("the opening", waiting).await, Ok(()));
}

async fn a_persistent_barrier_survives_its_session(b: Backend) {
    let owner = b.conn().await;
    let other = b.conn().await;
    let path = b.at("barrier");
    Barrier::new(owner.clone(), &path).set().await.unwrap();
    owner.close().await.unwrap();
    assert!(other.exists(&path).await.unwrap().is_some());
}

async fn a_wait_can_be_limited(b: Backend) {
    let barrier = Barrier::new(b.conn().await, b.at("barrier"));
    barrier.set().await.unwrap();
    let short = Duration::from_millis(50);
    let mut limit = short;
    let mut err = barrier.wait().within(limit).await.unwrap_err();
    // On a busy machine, the limit can pass before the first request is sent.
    while err.kind() == ErrorKind::NotSent && limit < Duration::from_secs(5) {
        limit *= 2;
        err = barrier.wait().within(limit).await.unwrap_err();
    }
    assert_eq!(err.kind(), ErrorKind::Timeout, "{err}");
    let err = barrier.wait().until(tokio::time::sleep(short)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn a_set_with_a_lost_reply_is_recognized() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    // The outcome is resolved within the call.
    let barrier = Barrier::new(conn.clone(), "/barrier");
    conn.swallow_reply(OpKind::Create);
    barrier.set().await.unwrap();
    barrier.unset().await.unwrap();
    // The outcome is resolved by the next call.
    let hasty = ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(100));
    let barrier = Barrier::new(hasty, "/barrier");
    conn.refuse();
    conn.swallow_reply(OpKind::Create);
    assert_eq!(barrier.set().await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    conn.accept();
    assert_eq!(conn.fault_counts().swallowed, 2);
    let theirs = Barrier::new(other, "/barrier").set().await.unwrap_err();
    assert_eq!(theirs.kind(), ErrorKind::NodeExists);
    barrier.set().await.unwrap();
    // Now the outcome is known, so another set is an error.
    assert_eq!(barrier.set().await.unwrap_err().kind(), ErrorKind::NodeExists);
}

#[tokio::test]
async fn a_dropped_set_is_recognized() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let barrier = Barrier::new(conn.clone(), "/barrier");
    conn.delay(Duration::from_secs(1));
    let mut set = Box::pin(barrier.set());
    assert!((&mut set).until_stalled().is_none());
    drop(set);
    conn.delay(Duration::ZERO);
    ensemble.advance(Duration::from_secs(2));
    assert!(
        ensemble.connect().exists("/barrier").await.unwrap().is_some(),
        "the node was not created"
    );
    barrier.set().await.unwrap();
}

#[tokio::test]
async fn an_unset_survives_lost_messages() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    let barrier = Barrier::new(conn.clone(), "/barrier");
    for part in [Part::Reply, Part::Request] {
        barrier.set().await.unwrap();
        lose(&conn, part, OpKind::Delete);
        barrier.unset().await.unwrap();
        assert!(conn.exists("/barrier").await.unwrap().is_none());
    }
    assert_eq!((conn.fault_counts().swallowed, conn.fault_counts().dropped), (1, 1));
}

/// A server that does not know the barrier before the next `sync` or write.
fn lagging(conn: Arc<dyn Conn>) -> Arc<dyn Conn> {
    let mut is_stale = true;
    Intercept::new(conn).on(move |request| {
        match request.op {
            Op::Exists(_) if is_stale => {
                return Some(Pending::ready(Ok(Reply::Exists(None, None))));
            }
            Op::Get(_) if is_stale => {
                return Some(Pending::ready(Err(request.error(ErrorKind::NoNode))));
            }
            Op::Sync | Op::Delete { .. } => is_stale = false,
            _ => {}
        }
        None
    })
}

#[tokio::test]
async fn an_unset_works_on_a_stale_server() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    Barrier::new(conn.clone(), "/barrier").set().await.unwrap();
    let late = Barrier::new(lagging(conn.clone()), "/barrier");
    late.unset().await.unwrap();
    assert!(conn.exists("/barrier").await.unwrap().is_none());
    assert_eq!(late.unset().await.unwrap_err().kind(), ErrorKind::NoNode);
}

/// The server is stale, the reply is lost, and the barrier is set again before the outcome is resolved.
#[tokio::test]
async fn an_unset_does_not_undo_a_later_set() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    let theirs = Barrier::new(conn.clone(), "/barrier");
    theirs.set().await.unwrap();
    let inner = conn.clone();
    let mut again = Some(theirs.clone());
    let lossy = Intercept::new(conn.clone()).on(move |request| {
        let again = again.take_if(|_| matches!(request.op, Op::Delete { .. }))?;
        let unknown = request.error(ErrorKind::OutcomeUnknown);
        let deleted = inner.call(request.clone());
        Some(Pending::new(async move {
            deleted.await?;
            again.set().await.unwrap();
            Err(unknown)
        }))
    });
    Barrier::new(lagging(lossy), "/barrier").unset().await.unwrap();
    assert!(conn.exists("/barrier").await.unwrap().is_some(), "it opened the next closing");
    theirs.unset().await.unwrap();
}

/// The other one gets an error, as if they came one after the other.
#[tokio::test]
async fn of_two_concurrent_unsets_one_succeeds() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    let theirs = Barrier::new(conn.clone(), "/barrier");
    theirs.set().await.unwrap();
    let (slow, deletion) =
        hold(conn.clone(), Part::Request, |request| matches!(request.op, Op::Delete { .. }));
    let ours = spawned(async move { Barrier::new(slow, "/barrier").unset().await });
    deletion.reached("the deletion").await;
    theirs.unset().await.unwrap();
    deletion.release();
    assert_eq!(end("the other", ours).await, Err(ErrorKind::NoNode));
}

/// A read takes longer than zero, but one is always sent.
#[tokio::test]
async fn a_wait_of_zero_reads_once() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    let inner = conn.clone();
    let slow = Intercept::new(conn.clone()).on(move |request| {
        let inner = inner.clone();
        let request = request.clone();
        Some(Pending::new(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            inner.call(request).await
        }))
    });
    let barrier = Barrier::new(slow, "/barrier");
    barrier.wait().within(Duration::ZERO).await.unwrap();
    barrier.set().await.unwrap();
    let err = barrier.wait().within(Duration::ZERO).await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Timeout, "wait"));
}

/// The outcome cannot be resolved, so the error reports that it is unknown.
#[tokio::test(start_paused = true)]
async fn an_unset_may_have_an_unknown_outcome() {
    let conn = connect(&MemoryEnsemble::new(), MINUTE);
    let hasty = ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(100));
    let barrier = Barrier::new(hasty, "/barrier");
    barrier.set().await.unwrap();
    conn.refuse();
    conn.swallow_reply(OpKind::Delete);
    let err = barrier.unset().await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::OutcomeUnknown, "unset"), "{err}");
    assert_eq!(conn.fault_counts().swallowed, 1);
    conn.accept();
    assert_eq!(barrier.unset().await.unwrap_err().kind(), ErrorKind::NoNode);
}

/// zksync read again after the event, found the next barrier, and continued to wait.
#[tokio::test]
async fn an_opening_is_noticed_even_if_the_barrier_is_set_again() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let theirs = Barrier::new(other.clone(), "/barrier");
    theirs.set().await.unwrap();
    let ours = Barrier::new(conn.clone(), "/barrier");
    let waiting = spawned(async move { ours.wait().await });
    settled(&*other, "/").await;
    conn.late_event(Duration::from_secs(5));
    theirs.unset().await.unwrap();
    theirs.set().await.unwrap();
    assert_eq!(conn.fault_counts().late, 1);
    ensemble.advance(Duration::from_secs(5));
    assert_eq!(end("the opening", waiting).await, Ok(()));
}

#[tokio::test]
async fn a_lost_event_costs_at_most_a_session_timeout() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, Duration::from_millis(300));
    let other = connect(&ensemble, MINUTE);
    let theirs = Barrier::new(other.clone(), "/barrier");
    theirs.set().await.unwrap();
    let ours = Barrier::new(conn.clone(), "/barrier");
    let waiting = spawned(async move { ours.wait().await });
    settled(&*other, "/").await;
    conn.late_event(100 * MINUTE);
    theirs.unset().await.unwrap();
    assert_eq!(conn.fault_counts().late, 1);
    assert_eq!(end("the next read", waiting).await, Ok(()));
}

#[tokio::test]
async fn a_wait_survives_outages_and_session_expiry() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let theirs = Barrier::new(other.clone(), "/barrier");
    theirs.set().await.unwrap();
    let ours = Barrier::new(conn.clone(), "/barrier");
    let waiting = spawned(async move { ours.wait().await });
    settled(&*other, "/").await;
    conn.cut();
    settled(&*other, "/").await;
    conn.expire();
    settled(&*other, "/").await;
    conn.lose_connection();
    settled(&*other, "/").await;
    assert!(!waiting.is_finished());
    theirs.unset().await.unwrap();
    conn.accept();
    assert_eq!(end("the opening", waiting).await, Ok(()));
    soon("the end", conn_closed(conn)).await;
}

async fn conn_closed(conn: Arc<zkcells::MemoryConn>) {
    conn.close().await.unwrap();
    let barrier = Barrier::new(conn, "/barrier");
    assert_eq!(barrier.wait().await.unwrap_err().kind(), ErrorKind::Closed);
}

/// A connection to a cell that has never responded.
fn unreachable() -> Arc<dyn Conn> {
    let hasty = SessionOptions::default().with_give_up_after(Duration::ZERO);
    Arc::new(ZkConn::new("127.0.0.1:1", hasty).unwrap())
}

#[tokio::test]
async fn a_wait_fails_if_no_server_was_ever_reached() {
    let barrier = Barrier::new(unreachable(), "/zk/dead/barrier");
    for wait in [None, Some(Duration::from_secs(5)), Some(Duration::ZERO)] {
        let waiting = async {
            match wait {
                None => barrier.wait().await,
                Some(wait) => barrier.wait().within(wait).await,
            }
        };
        let err = soon("the reply", waiting).await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::NotSent, "wait"), "{wait:?}: {err}");
        assert!(err.detail().unwrap().contains("connection refused"), "{err}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_survives_an_unreachable_cell() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    Barrier::new(other.clone(), "/barrier").set().await.unwrap();
    let session = conn.session("/").await.unwrap();
    let (watching, watch) = hold(conn.clone(), Part::Reply, |request| {
        matches!(request.op, Op::Exists(LeaveWatch::Yes))
    });
    let waiting = spawned({
        let barrier = Barrier::new(watching, "/barrier");
        async move { barrier.wait().await }
    });
    watch.reached("its watch").await;
    watch.release();
    let barrier = Barrier::new(
        ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(100)),
        "/barrier",
    );
    conn.lose_connection();
    crate::support::broken(&session).await;
    // The state is unknown, so the error does not claim that the barrier is set.
    let err = barrier.wait().within(Duration::from_millis(250)).await.unwrap_err();
    assert_ne!(err.kind(), ErrorKind::Timeout, "{err}");
    assert!(!waiting.is_finished());
    conn.accept();
    // After the reconnect it is known.
    let err = barrier.wait().within(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Timeout, "{err}");
    Barrier::new(other, "/barrier").unset().await.unwrap();
    assert_eq!(end("the opening", waiting).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_timeout_reports_the_last_known_state() {
    let ensemble = MemoryEnsemble::new();
    let timeout = Duration::from_millis(200);
    let conn = connect(&ensemble, timeout);
    let other = connect(&ensemble, MINUTE);
    Barrier::new(other, "/barrier").set().await.unwrap();
    let mut was_read = false;
    let faulty = conn.clone();
    // The connection breaks after the first read.
    let seeing = Intercept::new(conn).on(move |request| {
        if matches!(request.op, Op::Session) && std::mem::replace(&mut was_read, true) {
            faulty.lose_connection();
        }
        None
    });
    let barrier =
        Barrier::new(ScopedConn::new(seeing).with_timeout(Duration::from_millis(50)), "/barrier");
    let err = barrier.wait().within(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Timeout, "{err}");
    let why = err.detail().unwrap();
    assert!(why.starts_with("it was closed at the last read; since then "), "{err}");
}
