//! The double barrier in memory: invalid arguments, and races at the start of a round.

use std::sync::Arc;

use zkcells_testkit::UntilStalled as _;

use super::*;
use crate::Intercept;
use crate::conn::{ConnExt, MemoryConn, MemoryEnsemble};
use crate::model::{ErrorKind, Mode, Multi, MultiOp, Op, Version};
use crate::spy::Spy;

#[tokio::test]
async fn bad_arguments_are_refused_before_any_write() {
    let conn = Arc::new(MemoryConn::new());
    for (id, parties) in [("ready", 2), ("", 2), ("a/b", 2), ("..", 2), ("a", 0)] {
        let barrier = DoubleBarrier::new(conn.clone(), "/step", id, parties);
        let kind = barrier.enter().await.unwrap_err().kind();
        let expected = if id == ".." { ErrorKind::BadPath } else { ErrorKind::BadArguments };
        assert_eq!(kind, expected, "{id:?} of {parties}");
    }
    assert!(conn.exists("/step").await.unwrap().is_none());
}

/// A counted member leaves before the transaction that creates `ready`.
#[tokio::test(start_paused = true)]
async fn a_departed_member_does_not_count() {
    let ensemble = MemoryEnsemble::new();
    let member = ensemble.connect();
    let other = ensemble.connect();
    member.create("/step", "", Mode::Persistent).await.unwrap();
    member.create("/step/a", "", Mode::Ephemeral).await.unwrap();
    let mut leaves = true;
    let conn = Spy::meddling(other, move |request, _| {
        if matches!(request.op, Op::Multi(_)) && std::mem::take(&mut leaves) {
            member.expire();
        }
        None
    });
    let conn = Arc::new(conn);
    let late = DoubleBarrier::new(conn.clone(), "/step", "b", 2);
    let mut entering = Box::pin(late.enter());
    let short = std::time::Duration::from_millis(50);
    assert!(tokio::time::timeout(short, &mut entering).await.is_err());
    assert_eq!(conn.children("/step").await.unwrap().names, ["b"]);
    let third = DoubleBarrier::new(ensemble.connect(), "/step", "c", 2);
    let (late, third) = futures::join!(entering, third.enter());
    assert!(late.unwrap().is_valid() && third.unwrap().is_valid());
}

/// During an earlier round, a newcomer is about to delete its node. Before that, the round ends, and the next
/// one begins and counts that node.
#[tokio::test(start_paused = true)]
async fn a_member_counted_while_it_steps_back_is_inside() {
    let ensemble = MemoryEnsemble::new();
    let other = ensemble.connect();
    other.create("/step", "", Mode::Persistent).await.unwrap();
    other.create("/step/a", "", Mode::Ephemeral).await.unwrap();
    let first = r#"{"parties":2,"members":["a","b"],"id":"1"}"#;
    other.create("/step/ready", first, Mode::Persistent).await.unwrap();
    let mut once = true;
    let conn = Spy::meddling(ensemble.connect(), move |request, _| {
        let goes = match &request.op {
            Op::Delete { .. } => request.path.as_str() == "/step/c",
            Op::Multi(steps) => steps.iter().any(|step| step.path().as_str() == "/step/c"),
            _ => false,
        };
        if goes && std::mem::take(&mut once) {
            let over = Multi::new()
                .delete("/step/a", Version::Any)
                .delete("/step/ready", Version::Any)
                .set("/step", "", Version::Any);
            drop(other.multi(over).start());
            drop(other.create("/step/d", "", Mode::Ephemeral).start());
            let next = r#"{"parties":2,"members":["c","d"],"id":"2"}"#;
            drop(other.create("/step/ready", next, Mode::Persistent).start());
        }
        None
    });
    let conn = Arc::new(conn);
    let inside = DoubleBarrier::new(conn.clone(), "/step", "c", 2)
        .enter()
        .within(std::time::Duration::from_secs(2))
        .await
        .expect("it was counted");
    let ready = conn.exists("/step/ready").await.unwrap().unwrap();
    assert_eq!(inside.token().zxid(), ready.czxid);
}

#[tokio::test]
async fn a_late_event_of_an_earlier_round_does_not_end_the_wait() {
    let ensemble = MemoryEnsemble::new();
    let other = Arc::new(ensemble.connect());
    let mut once = true;
    // The first watch on `ready` reports the creation of another node.
    let conn = Intercept::new(other.clone()).on(move |request| {
        if request.path.as_str() != "/step/ready" || !std::mem::take(&mut once) {
            return None;
        }
        let watched =
            other.call(request.subrequest(request.op.clone(), ZkPath::root().child("earlier")));
        drop(other.create("/earlier", "", Mode::Persistent).start());
        Some(watched)
    });
    let first = DoubleBarrier::new(conn, "/step", "a", 2);
    let mut entering = tokio::task::unconstrained(first.enter());
    assert!((&mut entering).until_stalled().is_none());
    let second = DoubleBarrier::new(ensemble.connect(), "/step", "b", 2);
    let (first, second) = futures::try_join!(entering, second.enter()).unwrap();
    assert_eq!(first.token(), second.token());
}

/// The last member's transaction is applied, but its reply is lost. A party of the next round then takes its name.
#[tokio::test]
async fn an_exit_with_a_lost_reply_leaves_a_later_node_of_its_name() {
    let ensemble = MemoryEnsemble::new();
    let mut is_first = true;
    let conn = Arc::new(Spy::meddling(ensemble.connect(), move |request, other| {
        let Op::Multi(ops) = &request.op else { return None };
        let is_exit = matches!(ops.first(), Some(MultiOp::Delete { .. }));
        if !is_exit || !std::mem::take(&mut is_first) {
            return None;
        }
        other.multi(ops.clone()).until_stalled().unwrap().unwrap();
        let next = crate::tree::create_all(other, "/step/a", "next", Mode::Ephemeral);
        Box::pin(next).until_stalled().unwrap().unwrap();
        Some(request.error(ErrorKind::OutcomeUnknown))
    }));
    let inside = DoubleBarrier::new(conn.clone(), "/step", "a", 1).enter().await.unwrap();
    inside.exit().await.unwrap();
    assert_eq!(conn.get("/step/a").await.unwrap().data, "next");
}

/// The party cannot know that its request was lost, rather than the reply.
#[tokio::test]
async fn a_cancelled_exit_identifies_its_node_and_retries_a_denied_deletion() {
    let mut is_in_doubt = false;
    let mut is_denied = true;
    let conn = MemoryConn::new();
    let spy = Spy::meddling(conn.clone(), move |request, _| match &request.op {
        Op::Multi(ops) if matches!(ops.first(), Some(MultiOp::Delete { .. })) => {
            is_in_doubt = true;
            Some(request.error(ErrorKind::OutcomeUnknown))
        }
        Op::Exists(_) => {
            is_in_doubt = false;
            None
        }
        Op::Delete { .. } => {
            assert!(!is_in_doubt, "the name may belong to another party");
            std::mem::take(&mut is_denied).then(|| request.error(ErrorKind::NoAuth))
        }
        _ => None,
    });
    let inside = DoubleBarrier::new(spy, "/step", "a", 1).enter().await.unwrap();
    // It is dropped in the pause before a retry.
    assert!(inside.exit().until_stalled().is_none());
    let deleted = crate::recipes::wait_for(conn, "/step/a", |node| node.is_none());
    deleted.within(std::time::Duration::from_secs(60)).await.unwrap();
}
