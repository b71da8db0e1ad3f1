//! The double barrier under faults.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use zkcells::conn::plumbing::Op;
use zkcells::fault::OpKind;
use zkcells::recipes::DoubleBarrier;
use zkcells::{Conn as _, ConnExt as _, ErrorKind, Intercept, Loss, MemoryEnsemble, Mode, Pending};
use zkcells_testkit::UntilStalled as _;

use crate::recipes::barriers::{connect, end, settled, spawned};
use crate::support::backends::until_children;
use crate::support::dropped::{LATE, drop_after};
use crate::support::intercept::{Held, Part, forget_outcomes, lose};
use crate::support::soon;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn enter_and_exit_survive_lost_messages() {
    for part in [Part::Reply, Part::Request] {
        for op in [OpKind::Create, OpKind::Multi, OpKind::Check, OpKind::Delete, OpKind::Read] {
            for n in 0..3 {
                let ensemble = MemoryEnsemble::new();
                let conn = connect(&ensemble, MINUTE);
                let other = connect(&ensemble, MINUTE);
                conn.create("/step", "", Mode::Persistent).await.unwrap();
                let theirs = DoubleBarrier::new(other, "/step", "a", 2);
                let mut theirs = Box::pin(async move { theirs.enter().await?.exit().await });
                assert!((&mut theirs).until_stalled().is_none());
                for _ in 0..=n {
                    lose(&conn, part, op);
                }
                let ours = DoubleBarrier::new(conn.clone(), "/step", "b", 2);
                let case = format!("{op:?}, {part:?} lost, {n}");
                let inside = soon(&case, ours.enter()).await.unwrap();
                // Only now, or that party could begin the round, and ours would send no multi.
                let theirs = spawned(theirs);
                soon(&case, inside.exit()).await.unwrap();
                assert_eq!(end(&case, theirs).await, Ok(()));
                assert!(conn.exists("/step").await.unwrap().is_none(), "{case}");
                let counts = conn.fault_counts();
                let faults = counts.swallowed + counts.dropped;
                assert!(faults > 0, "{case}: {counts:?}");
            }
        }
    }
}

/// The directory and its parents are missing, and a message is lost while they are created.
#[tokio::test]
async fn missing_parents_are_created_despite_lost_messages() {
    let mut faults = 0;
    for part in [Part::Reply, Part::Request] {
        for op in [OpKind::Create, OpKind::Multi, OpKind::Read] {
            for n in 0..3 {
                let conn = connect(&MemoryEnsemble::new(), MINUTE);
                for _ in 0..=n {
                    lose(&conn, part, op);
                }
                let case = format!("{op:?}, {part:?} lost, {n}");
                let party = DoubleBarrier::new(conn.clone(), "/a/b/step", "a", 1);
                let inside = soon(&case, party.enter()).await.unwrap();
                soon(&case, inside.exit()).await.unwrap();
                assert!(conn.exists("/a/b/step").await.unwrap().is_none(), "{case}");
                faults += conn.fault_counts().swallowed + conn.fault_counts().dropped;
            }
        }
    }
    assert!(faults >= 18, "{faults}");
}

#[tokio::test]
async fn unknown_outcomes_for_ready_are_resolved() {
    for applied in [true, false] {
        let inner = connect(&MemoryEnsemble::new(), MINUTE);
        inner.create("/step", "", Mode::Persistent).await.unwrap();
        // The first outcome is for the start of a round, and the second for its end.
        let (conn, left) = forget_outcomes(inner.clone(), 1, applied);
        let party = DoubleBarrier::new(conn, "/step", "a", 1);
        let inside = soon("the entry", party.enter()).await.unwrap();
        assert_eq!(left.load(Ordering::SeqCst), 0);
        soon("the exit", inside.exit()).await.unwrap();
        inner.create("/step", "", Mode::Persistent).await.unwrap();
        let (conn, left) = forget_outcomes(inner.clone(), 2, applied);
        let party = DoubleBarrier::new(conn, "/step", "a", 1);
        let inside = soon("the entry", party.enter()).await.unwrap();
        soon("the exit", inside.exit()).await.unwrap();
        assert_eq!(left.load(Ordering::SeqCst), 0);
        assert!(inner.exists("/step").await.unwrap().is_none());
    }
}

/// The others count the node of a party whose create has an unknown outcome, and pass.
#[tokio::test]
async fn one_enter_counts_for_one_round_at_most() {
    for (expires, expected) in
        [(true, ErrorKind::SessionExpired), (false, ErrorKind::OutcomeUnknown)]
    {
        let ensemble = MemoryEnsemble::new();
        let timeout = if expires { MINUTE } else { Duration::from_millis(200) };
        let conn = connect(&ensemble, timeout);
        let other = connect(&ensemble, MINUTE);
        other.create("/step", "", Mode::Persistent).await.unwrap();
        let inner = conn.clone();
        let reply = Held::default();
        let mut first = Some(reply.clone());
        let forgetful = Intercept::new(conn.clone()).on(move |request| {
            let reply = first.take_if(|_| matches!(request.op, Op::Create { .. }))?;
            let unknown = request.error(ErrorKind::OutcomeUnknown);
            let created = inner.call(request.clone());
            let deadline = request.deadline();
            Some(Pending::new(async move {
                reply.wait().await;
                if !expires {
                    tokio::time::sleep(deadline.remaining()).await;
                }
                drop(created);
                Err(unknown)
            }))
        });
        let ours = DoubleBarrier::new(forgetful, "/step", "b", 2);
        let ours = spawned(async move { ours.enter().await });
        reply.reached("the create").await;
        let theirs = DoubleBarrier::new(other, "/step", "a", 2);
        let inside = soon("the first round", theirs.enter()).await.unwrap();
        if expires {
            conn.expire();
        }
        reply.release();
        soon("the exit", inside.exit()).await.unwrap();
        tokio::select! {
            biased;
            _ = theirs.enter() => panic!("one call counted for two rounds"),
            ours = end("the error", ours) => assert_eq!(ours.unwrap_err(), expected),
        }
    }
}

#[tokio::test]
async fn a_lost_event_costs_at_most_a_session_timeout() {
    let ensemble = MemoryEnsemble::new();
    let short = connect(&ensemble, Duration::from_millis(300));
    let other = connect(&ensemble, MINUTE);
    let waiting = DoubleBarrier::new(short.clone(), "/step", "z", 3);
    let waiting = spawned(async move { waiting.enter().await });
    until_children(&*other, "/step", |names| names.len() == 1).await;
    settled(&*other, "/").await;
    // All parties that counted the third node have expired, and the waiter is not the first by name.
    for id in ["b", "c"] {
        other.create(format!("/step/{id}"), "", Mode::Ephemeral).await.unwrap();
    }
    let inside = end("the next read", waiting).await.unwrap();
    assert!(inside.is_valid());
}

#[tokio::test]
async fn an_expired_party_gets_an_error_while_entering_and_inside() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let waiting = DoubleBarrier::new(conn.clone(), "/step", "a", 2);
    let again = waiting.clone();
    let waiting = spawned(async move { waiting.enter().await });
    until_children(&*other, "/step", |names| names.len() == 1).await;
    conn.expire();
    assert_eq!(end("the waiter", waiting).await.unwrap_err(), ErrorKind::SessionExpired);
    let theirs = DoubleBarrier::new(other.clone(), "/step", "b", 2);
    let theirs = spawned(async move { theirs.enter().await });
    let inside = soon("both", again.enter()).await.unwrap();
    let theirs = end("both", theirs).await.unwrap();
    conn.expire();
    assert_eq!(soon("the loss", inside.lost()).await, Loss::SessionEnded);
    assert_eq!(inside.exit().await.unwrap_err().kind(), ErrorKind::SessionExpired);
    soon("the other", theirs.exit()).await.unwrap();
}

/// An enter or an exit is dropped after each number of polls.
#[tokio::test]
async fn a_party_dropped_at_any_await_leaves_no_node() {
    for is_exit in [false, true] {
        let mut most = 0;
        for polls in 0..15 {
            let ensemble = MemoryEnsemble::new();
            let conn = connect(&ensemble, 100 * MINUTE);
            let other = connect(&ensemble, 100 * MINUTE);
            other.create("/step", "", Mode::Persistent).await.unwrap();
            let theirs = DoubleBarrier::new(other.clone(), "/step", "b", 2);
            let theirs = tokio::spawn(async move { theirs.enter().await });
            until_children(&*other, "/step", |names| names.len() == 1).await;
            let ours = DoubleBarrier::new(conn.clone(), "/step", "a", 2);
            let future = if is_exit {
                let inside = ours.enter().await.unwrap();
                async move { drop(inside.exit().await) }.boxed()
            } else {
                async move { drop(ours.enter().await) }.boxed()
            };
            let ended = drop_after(polls, future, &conn, &ensemble).await.is_some();
            theirs.abort();
            let gone = async {
                while !conn.ephemerals("/").await.unwrap().is_empty() {
                    ensemble.advance(LATE);
                    tokio::task::yield_now().await;
                }
            };
            soon(&format!("the end of the node after {polls} polls"), gone).await;
            drop(theirs.await);
            // A party waits only one second for the deletion of its last node.
            until_children(&*other, "/step", |names| names.iter().all(|name| name != "b")).await;
            // The next parties can enter.
            let next = ["a", "b"].map(|id| DoubleBarrier::new(other.clone(), "/step", id, 2));
            let next = futures::future::join(next[0].enter(), next[1].enter());
            let (one, two) = soon(&format!("the next round after {polls} polls"), next).await;
            let out = futures::future::join(one.unwrap().exit(), two.unwrap().exit());
            let (one, two) = soon("the exit", out).await;
            one.unwrap();
            two.unwrap();
            most = most.max(polls);
            // An exit waits for the other party, which does not leave.
            if ended {
                break;
            }
        }
        assert!(most > 4, "replies were not late: {most} polls");
    }
}

/// The node of the dropped attempt may still exist when the next one starts.
#[tokio::test(start_paused = true)]
async fn a_party_can_enter_again_right_after_a_drop() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    conn.create("/step", "", Mode::Persistent).await.unwrap();
    let party = DoubleBarrier::new(conn.clone(), "/step", "a", 1);
    for polls in 1..10 {
        conn.delay(Duration::from_millis(5));
        let mut dropped = Box::pin(party.enter());
        for _ in 0..polls {
            if futures::poll!(&mut dropped).is_ready() {
                break;
            }
            ensemble.advance(Duration::from_millis(5));
        }
        drop(dropped);
        soon("the next one", party.enter()).await.unwrap().exit().await.unwrap();
    }
}
