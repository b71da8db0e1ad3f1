//! When a pending reshard is requested.

use super::*;
use crate::model::Op;

/// Holders whose connections the test can interrupt.
async fn holders<const N: usize>(ensemble: &MemoryEnsemble) -> [(Arc<MemoryConn>, ShardGuard); N] {
    let (conns, locks): (Vec<_>, Vec<_>) = (0..N).map(|_| worker(ensemble)).unzip();
    let holders: Vec<_> = conns.into_iter().zip(together(&locks).await).collect();
    holders.try_into().unwrap()
}

/// Starts a waiter, and lets the holders answer.
async fn waiter(ensemble: &MemoryEnsemble) -> Wait<'static, ShardGuard> {
    let mut acquiring = worker(ensemble).1.acquire();
    assert!(for_a_while(&mut acquiring).await.is_none());
    acquiring
}

/// Waits until a holder that was disconnected has had time to answer.
async fn reconnect(conn: &MemoryConn) {
    conn.accept();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_reshard_is_pending_until_every_holder_has_answered() {
    let ensemble = MemoryEnsemble::new();
    let [(_a, healthy), (conn, slow)] = holders(&ensemble).await;
    conn.lose_connection();
    let _waiter = waiter(&ensemble).await;
    assert!(healthy.check().await.unwrap());
    assert!(!is_requested(&healthy).await);
    assert!(for_a_while(healthy.stopped()).await.is_none());
    reconnect(&conn).await;
    assert!(is_requested(&healthy).await && is_requested(&slow).await);
}

#[tokio::test(start_paused = true)]
async fn a_decision_is_final() {
    let ensemble = MemoryEnsemble::new();
    let [(conn, first), (_b, second)] = holders(&ensemble).await;
    drop(waiter(&ensemble).await);
    until(async || workers(&conn).await.len() == 2).await;
    assert_eq!(first.ack().await, Released::Released);
    assert!(second.check().await.unwrap() && is_requested(&second).await);
    second.release().await;
    // It ends with its generation.
    let next = worker(&ensemble).1.acquire().await.unwrap();
    assert!(!next.check().await.unwrap() && !is_requested(&next).await);
    assert_eq!(names(&conn, DIR).await, [next.path().name()]);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_gives_up_before_the_decision_leaves_no_request() {
    let ensemble = MemoryEnsemble::new();
    let [(_a, healthy), (conn, slow)] = holders(&ensemble).await;
    conn.lose_connection();
    drop(waiter(&ensemble).await);
    reconnect(&conn).await;
    for shard in [healthy, slow].iter() {
        assert!(!shard.check().await.unwrap() && !is_requested(shard).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_gives_up_just_before_the_decision_leaves_no_request() {
    let ensemble = MemoryEnsemble::new();
    let waiter = node(WORKER, 'a');
    let leaving = waiter.clone();
    let spy = Spy::meddling(ensemble.connect(), move |request, other| {
        if let Op::Multi(ops) = &request.op
            && ops.iter().any(|op| op.path().name() == DECISION)
        {
            other.delete(&leaving, Version::Any).until_stalled().unwrap().unwrap();
        }
        None
    });
    let shard = ShardLock::new(spy, BASE).acquire().await.unwrap();
    let conn = ensemble.connect();
    conn.create(&waiter, "", Mode::Ephemeral).await.unwrap();
    until(async || conn.exists(&waiter).await.unwrap().is_none()).await;
    assert!(!is_requested(&shard).await && !shard.check().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_answer_lasts_as_long_as_the_reshard_is_pending() {
    for gives_up in [false, true] {
        let ensemble = MemoryEnsemble::new();
        let [(crashing, _crashed), (conn, slow)] = holders(&ensemble).await;
        conn.lose_connection();
        let mut waiters = vec![waiter(&ensemble).await];
        crashing.lose_connection();
        if gives_up {
            waiters.clear();
        }
        for _ in 0..8 {
            waiters.push(waiter(&ensemble).await);
        }
        reconnect(&conn).await;
        assert_eq!(is_requested(&slow).await, !gives_up);
    }
}

#[tokio::test(start_paused = true)]
async fn holders_answer_again_if_their_waiter_gives_up_and_another_stays() {
    let ensemble = MemoryEnsemble::new();
    let [(_a, healthy), (conn, _slow)] = holders(&ensemble).await;
    conn.lose_connection();
    let gives_up = waiter(&ensemble).await;
    let _stays = waiter(&ensemble).await;
    drop(gives_up);
    reconnect(&conn).await;
    assert!(is_requested(&healthy).await);
}

#[tokio::test(start_paused = true)]
async fn further_joins_cause_no_further_answers() {
    let ensemble = MemoryEnsemble::new();
    let [(conn, healthy), (crashing, _crashed)] = holders(&ensemble).await;
    crashing.lose_connection();
    let mut waiters = Vec::new();
    for _ in 0..8 {
        waiters.push(waiter(&ensemble).await);
    }
    assert_eq!(conn.get(healthy.path()).await.unwrap().stat.version, 1);
    let listed = worker(&ensemble).1.contenders().await.unwrap();
    assert!(listed.iter().all(|one| one.owner.is_some()), "an answer keeps the owner");
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_or_decision_changes_nothing() {
    for kind in [OpKind::Set, OpKind::Multi] {
        for lose in LOSSES {
            let ensemble = MemoryEnsemble::new();
            let [(conn, shard)] = holders(&ensemble).await;
            lose(&conn, kind);
            let _waiter = waiter(&ensemble).await;
            reconnect(&conn).await;
            assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 1);
            assert!(is_requested(&shard).await && shard.is_valid(), "{kind:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_cannot_answer_reports_why() {
    let ensemble = MemoryEnsemble::new();
    let [(conn, shard)] = holders(&ensemble).await;
    conn.set_acl(shard.path(), [Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let _waiter = waiter(&ensemble).await;
    assert_eq!(shard.requested().await.unwrap_err().kind(), ErrorKind::NoAuth);
    shard.stopped().await;
}

#[tokio::test(start_paused = true)]
async fn a_released_guard_sends_no_more_requests() {
    let ensemble = MemoryEnsemble::new();
    let spy = Arc::new(Spy::new(ensemble.connect()));
    let guard = ShardLock::new(spy.clone(), BASE).acquire().await.unwrap();
    let shard = guard.shard().clone();
    assert!(!is_requested(&shard).await);
    guard.ack().await;
    spy.take();
    tokio::time::sleep(3 * shard.session().timeout()).await;
    assert_eq!(spy.take(), [""; 0]);
}
