//! Signals between workers of the Node package and of this crate, in the order of the Node package's
//! transcript.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::timeout;
use zkcells::Conn;
use zkcells::recipes::{Released, ShardGuard, ShardLock};

use crate::recipes::shard_lock::mixed::waiting_for_members;
use crate::recipes::shard_lock::{WAIT, names, soon, system};
use crate::support::backends::{Backend, until_children};
use crate::support::original::{Original, OriginalShard};

on_each_backend! {
    acks_and_releases_work_between_both_kinds,
    a_new_worker_of_either_kind_waits_for_the_holder,
    a_crash_of_either_kind_is_reported_to_the_other,
    a_crashed_leader_is_followed_by_the_other_kind,
    a_third_worker_starts_a_new_generation_for_both_kinds,
}

/// How long a leader waits for others to join.
const WINDOW: Duration = Duration::from_millis(500);

/// One worker of each kind in one generation.
struct Pair {
    original: Original,
    theirs: OriginalShard,
    conn: Arc<dyn Conn>,
    lock: ShardLock,
    ours: ShardGuard,
}

async fn both(backend: &Backend, path: &str) -> (Original, Arc<dyn Conn>, ShardLock) {
    let original = Original::new(backend.conn().await, path, WINDOW);
    let conn = backend.conn().await;
    (original, conn.clone(), ShardLock::new(conn, path).with_wait_time(WINDOW))
}

impl Pair {
    /// The first worker leads.
    async fn new(backend: &Backend, path: &str, ours_lead: bool) -> Pair {
        let (mut original, conn, lock) = both(backend, path).await;
        let group = format!("{path}/group-0000000000");
        // On a busy machine, the second worker may miss `WINDOW`. So both kinds of leader wait for its node.
        let leader = ShardLock::new(waiting_for_members(conn.clone(), &group, 2), path)
            .with_wait_time(WINDOW);
        let watcher = conn.clone();
        let watched = group.clone();
        original.between = Some(Box::new(move || {
            let watcher = watcher.clone();
            let group = watched.clone();
            async move {
                until_children(&watcher, &group, |names| names.len() == 2).await;
            }
            .boxed()
        }));
        let second = async || drop(until_children(&conn, &group, |names| names.len() == 1).await);
        let (theirs, ours) = soon("both ranges", async {
            match ours_lead {
                true => tokio::join!(
                    async {
                        second().await;
                        original.acquire().await
                    },
                    leader.acquire()
                ),
                false => tokio::join!(original.acquire(), async {
                    second().await;
                    lock.acquire().await
                }),
            }
        })
        .await;
        original.between = None;
        let theirs = theirs.unwrap();
        let ours = ours.unwrap();
        assert_eq!((theirs.of, ours.count(), ours.token().zxid()), (2, 2, theirs.zxid));
        assert_eq!((theirs.index, ours.index()), (usize::from(ours_lead), 1 - theirs.index));
        Pair { original, theirs, conn, lock, ours }
    }
}

/// Returns a path for each case.
async fn paths(backend: &Backend) -> impl FnMut() -> String + use<> {
    let (_conn, path) = system(backend).await;
    let mut count = 0;
    move || {
        count += 1;
        format!("{path}-{count}")
    }
}

async fn acks_and_releases_work_between_both_kinds(backend: Backend) {
    let mut path = paths(&backend).await;
    for ours_lead in [false, true] {
        let Pair { theirs, ours, .. } = Pair::new(&backend, &path(), ours_lead).await;
        assert!(!theirs.check().await && !ours.check().await.unwrap());
        assert_eq!(ours.ack().await, Released::Released);
        assert!(!theirs.check().await, "a finished worker requested a generation");
        let Pair { theirs, ours, .. } = Pair::new(&backend, &path(), ours_lead).await;
        assert_eq!(ours.release().await, Released::Released);
        assert!(theirs.check().await, "an early release requests a generation");
        let Pair { theirs, ours, .. } = Pair::new(&backend, &path(), ours_lead).await;
        theirs.ack().await;
        assert!(!ours.check().await.unwrap(), "a finished original requested a generation");
        assert!(
            ours.requested().now_or_never().is_none(),
            "a finished original requested a generation"
        );
        let Pair { theirs, ours, .. } = Pair::new(&backend, &path(), ours_lead).await;
        let asked = ours.shard().clone();
        let asked = tokio::spawn(async move { asked.requested().await });
        theirs.release().await;
        soon("the request", asked).await.unwrap().unwrap();
        assert!(
            ours.check().await.unwrap() && ours.is_valid(),
            "an early release requests a generation"
        );
    }
}

async fn a_new_worker_of_either_kind_waits_for_the_holder(backend: Backend) {
    let mut path = paths(&backend).await;
    // An original holds a range.
    let at = path();
    let (mut original, conn, lock) = both(&backend, &at).await;
    let theirs = soon("the range of the original", original.acquire()).await.unwrap();
    let mut newcomer = Box::pin(lock.acquire());
    assert!(
        timeout(2 * WINDOW + WAIT, &mut newcomer).await.is_err(),
        "two generations hold ranges"
    );
    assert!(theirs.check().await, "a new worker waits");
    let before = theirs.zxid;
    theirs.ack().await;
    let ours = soon("the range of the new worker", newcomer).await.unwrap();
    assert!(ours.count() == 1 && ours.token().zxid() > before);
    until_children(&conn, &at, |names| names.len() == 1).await;
    // A worker of this crate holds a range.
    let (mut original, _conn, lock) = both(&backend, &path()).await;
    let ours = soon("the range of the new worker", lock.acquire()).await.unwrap();
    let mut newcomer = Box::pin(original.acquire());
    let asked = async {
        tokio::select! {
            _ = &mut newcomer => panic!("two generations hold ranges"),
            asked = ours.requested() => asked.unwrap(),
        }
    };
    soon("the request", asked).await;
    assert!(
        timeout(2 * WINDOW + WAIT, &mut newcomer).await.is_err(),
        "two generations hold ranges"
    );
    assert!(ours.is_valid() && ours.check().await.unwrap());
    let before = ours.token().zxid();
    assert_eq!(ours.ack().await, Released::Released);
    let theirs = soon("the range of the original", newcomer).await.unwrap();
    assert!(theirs.of == 1 && theirs.zxid > before);
}

async fn a_crash_of_either_kind_is_reported_to_the_other(backend: Backend) {
    let mut path = paths(&backend).await;
    for ours_lead in [false, true] {
        let Pair { original, ours, .. } = Pair::new(&backend, &path(), ours_lead).await;
        let asked = ours.shard().clone();
        let asked = tokio::spawn(async move { asked.requested().await });
        original.conn.close().await.unwrap();
        soon("the request", asked).await.unwrap().unwrap();
        assert!(ours.is_valid() && ours.count() == 2, "no range moves");
        let Pair { theirs, conn, ours, .. } = Pair::new(&backend, &path(), ours_lead).await;
        conn.close().await.unwrap();
        assert!(!ours.is_valid() && theirs.check().await);
    }
}

async fn a_crashed_leader_is_followed_by_the_other_kind(backend: Backend) {
    let mut path = paths(&backend).await;
    let long = Duration::from_secs(600);
    // An original crashes while it waits for others to join.
    let at = path();
    let group = format!("{at}/group-0000000000");
    let (mut original, conn, lock) = both(&backend, &at).await;
    original.wait_time = long;
    let crashed = original.conn.clone();
    let leader = tokio::spawn(async move { original.acquire().await.is_ok() });
    until_children(&conn, &group, |names| names.len() == 1).await;
    let ours = tokio::spawn(async move { lock.acquire().await });
    until_children(&conn, &group, |names| names.len() == 2).await;
    crashed.close().await.unwrap();
    let ours = soon("the range of the new worker", ours).await.unwrap().unwrap();
    assert_eq!((ours.index(), ours.count()), (0, 1));
    leader.abort();
    // A worker of this crate crashes.
    let at = path();
    let group = format!("{at}/group-0000000000");
    let (mut original, conn, lock) = both(&backend, &at).await;
    let leader = tokio::spawn({
        let lock = lock.with_wait_time(long);
        async move { lock.acquire().await.is_ok() }
    });
    until_children(&original.conn, &group, |names| names.len() == 1).await;
    let other = original.conn.clone();
    let theirs = tokio::spawn(async move { original.acquire().await });
    until_children(&other, &group, |names| names.len() == 2).await;
    conn.close().await.unwrap();
    let theirs = soon("the range of the original", theirs).await.unwrap().unwrap();
    assert_eq!((theirs.index, theirs.of), (0, 1));
    assert!(!soon("the end of the leader", leader).await.unwrap());
}

/// A is an original. B and C are workers of this crate.
async fn a_third_worker_starts_a_new_generation_for_both_kinds(backend: Backend) {
    let mut path = paths(&backend).await;
    let at = path();
    let Pair { mut original, theirs: a, lock, ours: b, .. } = Pair::new(&backend, &at, false).await;
    let before = a.zxid;
    let conn = backend.conn().await;
    let next = format!("{at}/group-0000000001");
    let third =
        ShardLock::new(waiting_for_members(conn.clone(), &next, 3), &at).with_wait_time(WINDOW);
    let third = tokio::spawn(async move { third.acquire().await });
    soon("the request", b.requested()).await.unwrap();
    assert!(a.check().await && b.check().await.unwrap());
    // A has done its work, and waits in the group of C.
    a.ack().await;
    let left = names(&conn, &format!("{at}/group-0000000000")).await;
    assert!(
        left.len() == 2 && left[0].starts_with("ack-") && left[1].starts_with("node-"),
        "{left:?}"
    );
    let again = tokio::spawn(async move { original.acquire().await });
    until_children(&conn, &next, |names| names.len() == 2).await;
    assert!(!third.is_finished() && !again.is_finished() && b.is_valid());
    // B has done its work, too, and joins last.
    assert_eq!(b.ack().await, Released::Released);
    let b = soon("the third range", lock.acquire()).await.unwrap();
    let a = soon("the second range", again).await.unwrap().unwrap();
    let c = soon("the first range", third).await.unwrap().unwrap();
    assert_eq!([c.count(), a.of, b.count()], [3, 3, 3]);
    assert_eq!([c.index(), a.index, b.index()], [0, 1, 2]);
    assert!(c.token().zxid() == a.zxid && b.token().zxid() == a.zxid && a.zxid > before);
    until_children(&conn, &at, |names| names == ["group-0000000001"]).await;
    // Two workers leave before their work is done. The third one keeps its range until it checks.
    assert_eq!(c.release().await, Released::Released);
    assert!(a.check().await);
    a.release().await;
    soon("the request", b.requested()).await.unwrap();
    assert!(b.is_valid() && b.count() == 3);
}
