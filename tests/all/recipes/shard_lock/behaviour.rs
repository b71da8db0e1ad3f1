//! The behaviour of the Node package: nodes, ranges and notifications.

use futures::FutureExt as _;
use futures::future::try_join_all;
use zkcells::recipes::{Released, ShardLock};
use zkcells::{Conn as _, ConnExt as _, ErrorKind, Loss, Mode, Version};

use crate::recipes::shard_lock::mixed::waiting_for_members;
use crate::recipes::shard_lock::{WAIT, names, shards, soon, system, worker};
use crate::support::backends::{Backend, until_children};

on_each_backend! {
    a_single_worker_creates_the_nodes_of_the_original,
    workers_that_join_together_share_a_generation,
    a_third_worker_starts_a_new_generation,
    a_crash_requests_a_generation_and_moves_no_range,
    a_deleted_node_is_a_loss,
    the_parent_is_not_created_and_foreign_children_stay,
}

async fn a_single_worker_creates_the_nodes_of_the_original(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let (_own, lock) = worker(&backend).await;
    let shard = lock.acquire().await.unwrap();
    conn.sync(&path).await.unwrap();
    assert_eq!(names(&conn, &path).await, ["group-0000000000"]);
    let group = format!("{path}/group-0000000000");
    assert_eq!(names(&conn, &group).await, ["node-0000000000"]);
    let found = conn.get(&group).await.unwrap();
    assert_eq!((&found.data[..], found.stat.version), (&[0, 0, 0, 0][..], 1));
    assert_eq!(shard.token().zxid(), found.stat.mzxid);
    assert_eq!(
        (shard.range().start, shard.range().end, shard.lock_path().as_str()),
        (0.0, 1.0, &*path)
    );
    assert!(!shard.check().await.unwrap());
    assert_eq!(shard.release().await, Released::Released);
    until_children(&conn, &path, <[String]>::is_empty).await;
}

async fn workers_that_join_together_share_a_generation(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let shards = shards(&backend, 4).await;
    assert!(shards.iter().all(|(_, _, shard)| shard.count() == 4));
    assert_eq!(names(&conn, &path).await, ["group-0000000000"]);
    let group = conn.get(format!("{path}/group-0000000000")).await.unwrap();
    let list: Vec<u8> = (0..4_i32).flat_map(i32::to_le_bytes).collect();
    assert_eq!((&group.data[..], group.stat.version), (&list[..], 1));
    // The order of the names is the order of the ranges.
    for (index, (_, _, shard)) in shards.iter().enumerate() {
        assert!(shard.path().as_str().ends_with(&format!("node-{index:010}")));
        assert_eq!(shard.range().start, index as f64 / 4.0);
    }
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
    // C leads, and waits until B has left and joined again.
    let conn_c = backend.conn().await;
    let next = format!("{path}/group-0000000001");
    let lock_c =
        ShardLock::new(waiting_for_members(conn_c.clone(), &next, 3), &path).with_wait_time(WAIT);
    let third = tokio::spawn(async move { lock_c.acquire().await });
    soon("both requests", try_join_all([a.requested(), b.requested()])).await.unwrap();
    assert!(a.check().await.unwrap() && b.check().await.unwrap());
    // A has done its work, and waits in the group of the third worker.
    assert_eq!(a.ack().await, Released::Released);
    let left = names(&conn, &format!("{path}/group-0000000000")).await;
    assert!(
        left.len() == 2 && left[0].starts_with("ack-") && left[1] == "node-0000000000",
        "{left:?}"
    );
    let again = tokio::spawn(async move { lock_a.acquire().await });
    until_children(&conn, &next, |names| names.len() == 2).await;
    let waiting = ShardLock::new(conn.clone(), &path).contenders().await.unwrap();
    let holds: Vec<bool> = waiting.iter().map(|one| one.holds()).collect();
    assert_eq!(holds, [true, false, false]);
    assert!(!third.is_finished() && !again.is_finished() && b.is_valid());
    // B has done its work, too, and joins last.
    assert_eq!(b.ack().await, Released::Released);
    let b = soon("the third range", lock_b.acquire()).await.unwrap();
    let c = third.await.unwrap().unwrap();
    let a = again.await.unwrap().unwrap();
    let edges = [
        (c.range().start, c.range().end),
        (a.range().start, a.range().end),
        (b.range().start, b.range().end),
    ];
    assert_eq!(edges, [(0.0, 1.0 / 3.0), (1.0 / 3.0, 2.0 / 3.0), (2.0 / 3.0, 1.0)]);
    assert!(*c.token() > token && c.token() == a.token() && a.token() == b.token());
    // The old group is deleted, and its number is not used again.
    until_children(&conn, &path, |names| names == ["group-0000000001"]).await;
    // Two workers leave before their work is done. The third one keeps its range until it checks.
    assert_eq!(c.release().await, Released::Released);
    soon("the request", a.requested()).await.unwrap();
    assert_eq!(a.release().await, Released::Released);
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

/// The Node package does not notice it.
async fn a_deleted_node_is_a_loss(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let (_own, lock) = worker(&backend).await;
    let shard = lock.acquire().await.unwrap();
    let (_other, second) = worker(&backend).await;
    let waiting = second.clone();
    let waiting = tokio::spawn(async move { waiting.acquire().await });
    let next = format!("{path}/group-0000000001");
    let waits = until_children(&conn, &next, |names| names.len() == 1).await;
    conn.delete(format!("{next}/{}", waits[0]), Version::Any).await.unwrap();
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

async fn the_parent_is_not_created_and_foreign_children_stay(backend: Backend) {
    let (conn, path) = system(&backend).await;
    let err = ShardLock::new(conn.clone(), backend.at("none/sys")).acquire().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode, "{err}");
    conn.create(&path, "mine", Mode::Persistent).await.unwrap();
    for name in ["foreign", "group-1"] {
        conn.create(format!("{path}/{name}"), "", Mode::Persistent).await.unwrap();
    }
    let (_own, lock) = worker(&backend).await;
    let shard = lock.acquire().await.unwrap();
    assert!(!shard.check().await.unwrap(), "an empty foreign child is no group");
    assert_eq!(shard.release().await, Released::Released);
    until_children(&conn, &path, |names| names == ["foreign", "group-1"]).await;
    assert_eq!(conn.get(&path).await.unwrap().data, "mine");
}
