//! Every way to leave a generation, and what remains.

use super::*;
use crate::conn::Pending;
use crate::model::Op;

#[tokio::test(start_paused = true)]
async fn lost_replies_cause_no_second_ack() {
    for lose in LOSSES {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let (_other, second) = worker(&ensemble);
        let [shard, stays] = together([&lock, &second]).await.try_into().unwrap();
        lose(&conn, OpKind::Multi);
        assert_eq!(shard.ack().await, Released::Released);
        assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 1);
        let left = names(&conn, DIR).await;
        assert_eq!(left.iter().filter(|name| name.starts_with("ack-")).count(), 1, "{left:?}");
        assert!(!stays.check().await.unwrap() && !is_requested(&stays).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_range_is_not_acknowledged() {
    let ensemble = MemoryEnsemble::new();
    let (conn, _) = worker(&ensemble);
    let mut shards = shards(&ensemble, 2).await;
    let stays = shards.remove(0);
    let shard = shards.remove(0);
    conn.delete(shard.path(), Version::Any).await.unwrap();
    assert_eq!(shard.lost().await, Loss::Deleted);
    assert!(shard.check().await.unwrap(), "a lost range needs a reshard");
    shard.requested().await.unwrap();
    assert_eq!(shard.ack().await, Released::WasLost);
    assert!(stays.check().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_timeout_reports_what_was_waited_for_and_leaves_no_node() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let (_other, second) = worker(&ensemble);
    let err = second.acquire().within(25 * WAIT).await.unwrap_err();
    let why = "it waits for 1 of the older generation's workers";
    assert_eq!(err.to_string(), format!("acquire /sys: timed out: {why}"));
    let err = second.acquire().until(std::future::ready(())).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Cancelled);
    until(async || workers(&conn).await == [held.path().name()]).await;
    held.release().await;
}

/// A worker cannot acquire within less than its wait time.
#[tokio::test(start_paused = true)]
async fn a_timeout_in_the_wait_time_says_so() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let lock = lock.with_wait_time(Duration::from_secs(7));
    for limit in [25 * WAIT, Duration::ZERO] {
        let err = lock.acquire().within(limit).await.unwrap_err();
        let why = "this worker waits 7s for others to join";
        assert_eq!(err.to_string(), format!("acquire /sys: timed out: {why}"));
    }
    until(async || workers(&conn).await.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_gives_up_is_not_listed() {
    let ensemble = MemoryEnsemble::new();
    let held = worker(&ensemble).1.acquire().await.unwrap();
    let mut gives_up = worker(&ensemble).1.acquire();
    let mut stays = worker(&ensemble).1.acquire();
    assert!((&mut gives_up).until_stalled().is_none() && (&mut stays).until_stalled().is_none());
    drop(gives_up);
    assert!(held.check().await.unwrap());
    held.ack().await;
    assert_eq!(stays.await.unwrap().count(), 1);
}

/// Polls `acquiring` at most `most` times, then drops it. Returns whether it has succeeded.
async fn polled(acquiring: impl Future<Output = Result<ShardGuard>>, most: usize) -> bool {
    let mut acquiring = Box::pin(acquiring);
    for _ in 0..most {
        if let std::task::Poll::Ready(done) = futures::poll!(acquiring.as_mut()) {
            drop(done.unwrap());
            return true;
        }
        // Replies arrive meanwhile.
        tokio::task::yield_now().await;
    }
    false
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_is_dropped_anywhere_leaves_nothing() {
    for is_held in [false, true] {
        let mut dropped = 0;
        let mut ended = false;
        while !ended && dropped < 60 {
            let ensemble = MemoryEnsemble::new();
            let spy = Arc::new(Spy::slow(ensemble.connect()));
            let (conn, holder) = worker(&ensemble);
            let held = if is_held { Some(holder.acquire().await.unwrap()) } else { None };
            let lock = ShardLock::new(spy, BASE).with_wait_time(Duration::ZERO);
            ended = polled(lock.acquire(), dropped).await;
            dropped += 1;
            until(async || workers(&conn).await.len() == usize::from(held.is_some())).await;
        }
        assert!(dropped >= 5, "it ended after {dropped} polls");
        assert_eq!(ended, !is_held);
    }
}

#[tokio::test(start_paused = true)]
async fn the_lock_works_after_session_expiry_but_not_after_close() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let first = lock.acquire().await.unwrap();
    conn.expire();
    assert_eq!(first.lost().await, Loss::SessionEnded);
    let second = lock.acquire().await.unwrap();
    assert!(*second.token() > *first.token());
    assert_ne!(second.session().id(), first.session().id());
    assert_eq!(first.ack().await, Released::WasLost);
    assert!(second.is_valid());
    conn.close().await.unwrap();
    let err = lock.acquire().await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Closed, "acquire"));
    assert!(!second.is_valid());
}

/// A connection that never replies to `sync`, and sets no watch on its own node.
fn silent(ensemble: &MemoryEnsemble) -> Arc<Intercept<MemoryConn>> {
    Intercept::new(Arc::new(ensemble.connect())).on(|request| {
        let is_silent = matches!(request.op, Op::Lease { .. } | Op::Sync);
        is_silent.then(|| Pending::new(std::future::pending()))
    })
}

/// A request finds out why this worker's node is deleted. The limit of the wait holds for that, too.
#[tokio::test(start_paused = true)]
async fn a_worker_without_a_range_times_out() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let silent = ShardLock::new(silent(&ensemble), BASE).with_wait_time(WAIT);
    let mut waits = Box::pin(silent.acquire().within(Duration::from_millis(500)));
    assert!(waits.as_mut().until_stalled().is_none());
    let own = lock.contenders().await.unwrap().remove(1).path;
    conn.delete(own, Version::Any).await.unwrap();
    held.release().await;
    let ended = tokio::time::timeout(Duration::from_secs(20), waits).await.expect("it ends");
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Timeout);
}

/// Breaks `conn` before the first transaction is sent. Drops `on_drop` when nothing waits for the reply
/// any more.
fn breaks(
    conn: &Arc<MemoryConn>,
    on_drop: tokio::sync::oneshot::Sender<()>,
) -> Arc<Intercept<MemoryConn>> {
    let inner = conn.clone();
    let mut on_drop = Some(on_drop);
    Intercept::new(conn.clone()).on(move |request| {
        let Op::Multi(_) = request.op else { return None };
        let on_drop = on_drop.take()?;
        inner.lose_connection();
        let asked = inner.call(request.clone());
        Some(Pending::new(async move {
            let _on_drop = on_drop;
            asked.await
        }))
    })
}

/// Otherwise holders would reshard for a worker that has left.
#[tokio::test(start_paused = true)]
async fn an_abandoned_join_is_not_sent() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let (sender, dropped) = tokio::sync::oneshot::channel();
    let broken = Arc::new(ensemble.connect());
    let before = conn.exists(DIR).await.unwrap().unwrap().cversion;
    let late = ShardLock::new(breaks(&broken, sender), BASE).with_wait_time(WAIT);
    let mut acquiring = Box::pin(late.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    let mut asked = Box::pin(held.requested());
    assert!(asked.as_mut().until_stalled().is_none());
    drop(acquiring);
    let gone = tokio::time::timeout(Duration::from_secs(30), dropped).await;
    assert!(gone.expect("it is still waited for").is_err());
    broken.accept();
    broken.sync(BASE).await.unwrap();
    assert_eq!(conn.exists(DIR).await.unwrap().unwrap().cversion, before, "a node was created");
    assert!(for_a_while(asked).await.is_none(), "no worker waits");
}

/// An ACL may forbid creating the ack.
#[tokio::test(start_paused = true)]
async fn a_refused_ack_delays_no_release() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let shard = lock.acquire().await.unwrap();
    let acl = [Acl::world(Perms::READ | Perms::DELETE)];
    conn.set_acl(DIR, acl, Version::Any).await.unwrap();
    assert_eq!(shard.ack().await, Released::Released);
    assert!(names(&conn, DIR).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_release_or_ack_continues_when_its_future_is_dropped() {
    for acks in [false, true] {
        let ensemble = MemoryEnsemble::new();
        let lock = ShardLock::new(Spy::slow(ensemble.connect()), BASE).with_wait_time(WAIT);
        let shard = lock.acquire().await.unwrap();
        let leaving = async move { if acks { shard.ack().await } else { shard.release().await } };
        assert!(futures::poll!(Box::pin(leaving)).is_pending());
        let conn = ensemble.connect();
        until(async || workers(&conn).await.is_empty()).await;
        assert_eq!(names(&conn, DIR).await.len(), usize::from(acks));
    }
}
