//! Every way to leave a group, and what remains.

use super::*;
use crate::conn::Pending;
use crate::model::Op;

#[tokio::test(start_paused = true)]
async fn lost_replies_cause_no_second_ack() {
    use crate::model::fault::OpKind;
    for lost in [true, false] {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let (_other, second) = worker(&ensemble);
        let [shard, stays] = together([&lock, &second]).await.try_into().unwrap();
        if lost {
            conn.swallow_reply(OpKind::Multi)
        } else {
            conn.drop_request(OpKind::Multi)
        }
        assert_eq!(shard.ack().await, Released::Released);
        assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 1);
        let group = stays.path().parent().unwrap();
        let left = names(&conn, group.as_str()).await;
        assert_eq!(left.iter().filter(|name| name.starts_with("ack-")).count(), 1, "{left:?}");
        assert!(!stays.check().await.unwrap());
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
    assert_eq!(
        err.to_string(),
        "acquire /sys: timed out: 1 in group-0000000000 hold older ranges, one of them \
         node-0000000000"
    );
    let err = second.acquire().until(std::future::ready(())).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Cancelled);
    // The group that was created for it is deleted, too.
    until(async || names(&conn, BASE).await == ["group-0000000000"]).await;
    assert!(!held.check().await.unwrap());
    held.release().await;
}

/// A leader cannot acquire within less than its wait time.
#[tokio::test(start_paused = true)]
async fn a_leader_that_times_out_reports_what_it_waited_for() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let lock = lock.with_wait_time(Duration::from_secs(7));
    for limit in [25 * WAIT, Duration::ZERO] {
        let err = lock.acquire().within(limit).await.unwrap_err();
        let why = "the group leader waits 7s for others to join";
        assert_eq!(err.to_string(), format!("acquire /sys: timed out: {why}"));
    }
    until(async || names(&conn, BASE).await.is_empty()).await;
}

/// A range is held. The worker that runs `leaves` gets none, and must not cause a reshard.
async fn requests_no_reshard(leaves: impl AsyncFnOnce(Arc<MemoryConn>, ShardLock)) {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let (other, second) = worker(&ensemble);
    leaves(other, second).await;
    until(async || names(&conn, BASE).await == ["group-0000000000"]).await;
    assert!(!held.check().await.unwrap(), "no worker waits");
    assert!(held.requested().until_stalled().is_none(), "no worker waits");
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_gives_up_deletes_its_empty_group() {
    requests_no_reshard(async |_, lock| {
        lock.acquire().within(2 * WAIT).await.unwrap_err();
    })
    .await;
    requests_no_reshard(async |conn, lock| {
        let mut acquiring = Box::pin(lock.acquire());
        assert!(acquiring.as_mut().until_stalled().is_none());
        assert_eq!(names(&conn, BASE).await.len(), 2);
    })
    .await;
    requests_no_reshard(async |conn, lock| {
        let mut acquiring = Box::pin(lock.acquire());
        assert!(acquiring.as_mut().until_stalled().is_none());
        let next = "/sys/group-0000000001";
        let own = format!("{next}/{}", names(&conn, next).await[0]);
        conn.delete(own, Version::Any).await.unwrap();
        assert_eq!(acquiring.await.unwrap_err().kind(), ErrorKind::Revoked);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_gives_up_leaves_the_group_to_its_members() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let (conn, second) = worker(&ensemble);
    let mut gives_up = Box::pin(second.acquire());
    assert!(gives_up.as_mut().until_stalled().is_none());
    let (_other, third) = worker(&ensemble);
    let mut stays = Box::pin(third.acquire());
    assert!(stays.as_mut().until_stalled().is_none());
    drop(gives_up);
    until(async || names(&conn, "/sys/group-0000000001").await.len() == 1).await;
    assert!(held.check().await.unwrap());
    held.ack().await;
    let shard = stays.await.unwrap();
    assert_eq!(shard.path().as_str(), "/sys/group-0000000001/node-0000000001");
}

/// After a crash the empty group stays.
#[tokio::test(start_paused = true)]
async fn an_empty_group_requests_no_reshard_until_a_worker_joins() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let (conn, second) = crashable_worker(&ensemble).await;
    let mut crashes = Box::pin(second.acquire());
    assert!(crashes.as_mut().until_stalled().is_none());
    assert!(held.check().await.unwrap());
    conn.expire();
    crashes.await.unwrap_err();
    assert_eq!(names(&conn, BASE).await.len(), 2);
    assert!(!held.check().await.unwrap(), "no worker waits");
    let mut asked = Box::pin(held.requested());
    assert!(asked.as_mut().until_stalled().is_none(), "no worker waits");
    // This does not change the children of the path.
    let next = "/sys/group-0000000001/node-";
    conn.create(next, "", Mode::EphemeralSequential).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), asked).await.unwrap().unwrap();
    assert!(held.check().await.unwrap());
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
            // The path stays, if it was created.
            until(async || match conn.children(BASE).await {
                Ok(listed) => listed.names.len() == usize::from(is_held),
                Err(err) => err.kind() == ErrorKind::NoNode && !is_held,
            })
            .await;
            if let Some(held) = held {
                assert!(!held.check().await.unwrap(), "after {dropped} polls");
            }
        }
        assert!(dropped >= 8, "it ended after {dropped} polls");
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

/// A connection that never replies to `sync`, and sets no watch on the node of a member.
fn silent(ensemble: &MemoryEnsemble) -> Arc<Intercept<MemoryConn>> {
    Intercept::new(Arc::new(ensemble.connect())).on(|request| {
        let is_member = request.path.name().starts_with("node-")
            && request.path.as_str().contains("group-0000000001");
        let is_silent = match request.op {
            Op::Exists { .. } | Op::Lease { .. } => is_member,
            Op::Sync => true,
            _ => false,
        };
        is_silent.then(|| Pending::new(std::future::pending()))
    })
}

/// A request finds out why this worker's node is deleted. The limit of the wait holds for that, too.
#[tokio::test(start_paused = true)]
async fn a_member_without_a_range_times_out() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let held = lock.acquire().await.unwrap();
    let silent = ShardLock::new(silent(&ensemble), BASE).with_wait_time(WAIT);
    let mut waits = Box::pin(silent.acquire().within(Duration::from_millis(500)));
    assert!(waits.as_mut().until_stalled().is_none());
    let own = "/sys/group-0000000001/node-0000000000";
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
    let before = conn.exists(BASE).await.unwrap().unwrap().cversion;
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
    assert_eq!(conn.exists(BASE).await.unwrap().unwrap().cversion, before, "a node was created");
    assert!(asked.until_stalled().is_none(), "no worker waits");
}

/// The ACL of the group may forbid creating nodes in it.
#[tokio::test(start_paused = true)]
async fn a_refused_ack_delays_no_release() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let shard = lock.acquire().await.unwrap();
    let group = shard.path().parent().unwrap();
    let some = vec![Acl::world(Perms::READ | Perms::WRITE | Perms::DELETE)];
    conn.set_acl(&group, some, Version::Any).await.unwrap();
    let node = shard.path().clone();
    let until = shard.valid_until();
    assert_eq!(shard.ack().await, Released::Released);
    assert!(!until.is_past() && conn.exists(node).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn the_last_member_deletes_the_group_on_every_exit() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    for polls in [None, Some(0), Some(1)] {
        let shard = lock.acquire().await.unwrap();
        match polls {
            None => drop(shard),
            Some(polls) => {
                let mut released = Box::pin(shard.ack());
                for _ in 0..polls {
                    let _ = futures::poll!(released.as_mut());
                }
            }
        }
        until(async || names(&conn, BASE).await.is_empty()).await;
    }
    // A lost connection does not prevent that.
    let shard = lock.acquire().await.unwrap();
    let group = shard.path().parent().unwrap();
    conn.drop_request(crate::model::fault::OpKind::Multi);
    shard.release().await;
    until(async || conn.fault_counts().dropped == 1 && names(&conn, BASE).await.is_empty()).await;
    assert!(conn.exists(group).await.unwrap().is_none());
}
