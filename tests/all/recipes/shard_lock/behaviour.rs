//! Nodes, ranges and notifications, on each kind of connection.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join_all;
use zkcells::recipes::{Released, ShardLock};
use zkcells::{Conn as _, ConnExt as _, ErrorKind, Loss, Mode, Version};

use crate::recipes::shard_lock::{dir, names, shards, soon, system, until_workers, worker};
use crate::support::backends::Backend;

on_each_backend! {
    a_single_worker_holds_everything,
    workers_that_join_together_share_a_generation,
    a_third_worker_starts_a_new_generation,
    a_crash_requests_a_generation_and_moves_no_range,
    a_deleted_node_is_a_loss,
    the_parent_is_not_created_and_the_data_stays,
}

async fn a_single_worker_holds_everything(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let (_own, lock) = worker(&backend).await;
    let shard = lock.acquire().await.unwrap();
    assert_eq!(names(&conn, &path).await, ["shard-generation"]);
    assert_eq!(names(&conn, &dir(&path)).await, [shard.path().name()]);
    assert_eq!(shard.token().zxid(), conn.get(dir(&path)).await.unwrap().stat.mzxid);
    assert_eq!((shard.range(), shard.lock_path().as_str()), (0.0..1.0, &*path));
    assert!(!shard.check().await.unwrap());
    assert_eq!(shard.release().await, Released::Released);
    until_workers(&conn, &path, 0).await;
}

async fn workers_that_join_together_share_a_generation(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let shards = shards(&backend, 4).await;
    for (index, (_, _, shard)) in shards.iter().enumerate() {
        assert_eq!((shard.count(), shard.range().start), (4, index as f64 / 4.0));
    }
    conn.sync(&path).await.unwrap();
    assert_eq!(conn.get(dir(&path)).await.unwrap().stat.version, 1);
    let (_, _, first) = &shards[0];
    let all = ShardLock::new(conn.clone(), &path).contenders().await.unwrap();
    assert_eq!(all.len(), 4);
    assert!(all.iter().all(|one| one.holds() && one.token.as_ref() == Some(first.token())));
}

async fn a_third_worker_starts_a_new_generation(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let mut two = shards(&backend, 2).await;
    let (_b, lock_b, b) = two.remove(0);
    let (_a, lock_a, a) = two.remove(0);
    assert_eq!((a.range().start, b.range().start), (0.5, 0.0));
    let token = a.token().clone();
    // Only B publishes, after it has left and joined again.
    let (_c, lock_c) = worker(&backend).await;
    let third = tokio::spawn(lock_c.with_wait_time(Duration::MAX).acquire());
    soon("both requests", try_join_all([a.requested(), b.requested()])).await.unwrap();
    assert!(a.check().await.unwrap() && b.check().await.unwrap());
    // A has done its work, and waits with the third worker.
    assert_eq!(a.ack().await, Released::Released);
    conn.sync(&path).await.unwrap();
    let again = tokio::spawn(lock_a.with_wait_time(Duration::MAX).acquire());
    until_workers(&conn, &path, 3).await;
    let waiting = ShardLock::new(conn.clone(), &path).contenders().await.unwrap();
    let holds: Vec<bool> = waiting.iter().map(|one| one.holds()).collect();
    assert_eq!(holds, [true, false, false]);
    assert!(!third.is_finished() && !again.is_finished() && b.is_valid());
    // B has done its work, too, and joins last.
    assert_eq!(b.ack().await, Released::Released);
    let b = soon("the third range", lock_b.acquire()).await.unwrap();
    let c = third.await.unwrap().unwrap();
    let a = again.await.unwrap().unwrap();
    let mut ranges = [c.range(), a.range(), b.range()];
    ranges.sort_by(|one, other| one.start.total_cmp(&other.start));
    assert_eq!(ranges, [0.0..1.0 / 3.0, 1.0 / 3.0..2.0 / 3.0, 2.0 / 3.0..1.0]);
    assert!(*c.token() > token && c.token() == a.token() && a.token() == b.token());
    assert_eq!(names(&conn, &dir(&path)).await.len(), 3, "the acks and the decision are deleted");
    // Two workers leave before their work is done. The third one keeps its range.
    assert_eq!(c.release().await, Released::Released);
    soon("the request", a.requested()).await.unwrap();
    assert_eq!(a.release().await, Released::Released);
    soon("the request", b.requested()).await.unwrap();
    assert!(b.is_valid() && b.check().await.unwrap());
    assert_eq!(b.count(), 3);
}

async fn a_crash_requests_a_generation_and_moves_no_range(backend: Backend) {
    system(&backend).await;
    let mut three = shards(&backend, 3).await;
    let (conn, _, crashed) = three.remove(1);
    let asked = three.iter().map(|(_, _, shard)| shard.requested());
    let mut asked = Box::pin(try_join_all(asked));
    assert!(asked.as_mut().now_or_never().is_none());
    conn.close().await.unwrap();
    soon("the event", asked).await.unwrap();
    assert_eq!(crashed.lost().await, Loss::SessionEnded);
    assert!(crashed.check().await.unwrap(), "a lost range requests a new generation");
    for (_, _, shard) in &three {
        assert!(shard.is_valid() && shard.count() == 3 && shard.check().await.unwrap());
    }
    assert_eq!(crashed.ack().await, Released::WasLost);
}

async fn a_deleted_node_is_a_loss(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let (_own, lock) = worker(&backend).await;
    let shard = lock.acquire().await.unwrap();
    let (_other, second) = worker(&backend).await;
    let waiting = second.clone();
    let waiting = tokio::spawn(async move { waiting.acquire().await });
    until_workers(&conn, &path, 2).await;
    let waiter = ShardLock::new(conn.clone(), &path).contenders().await.unwrap().remove(1);
    conn.delete(waiter.path, Version::Any).await.unwrap();
    let err = soon("the event", waiting).await.unwrap().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
    conn.delete(shard.path(), Version::Any).await.unwrap();
    assert_eq!(soon("the event", shard.lost()).await, Loss::Deleted);
    assert!(!shard.is_valid());
    soon("the end of the wait", shard.requested()).await.unwrap();
    assert_eq!(shard.release().await, Released::WasLost);
    let again = soon("another range", second.acquire()).await.unwrap();
    assert_eq!(again.count(), 1);
}

async fn the_parent_is_not_created_and_the_data_stays(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let err = ShardLock::new(conn.clone(), backend.at("none/sys")).acquire().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode, "{err}");
    conn.create(&path, "mine", Mode::Persistent).await.unwrap();
    let (_own, lock) = worker(&backend).await;
    assert_eq!(lock.acquire().await.unwrap().ack().await, Released::Released);
    conn.sync(&path).await.unwrap();
    assert_eq!(conn.get(&path).await.unwrap().data, "mine");
}
