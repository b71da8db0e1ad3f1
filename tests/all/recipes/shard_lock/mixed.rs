//! Workers of the Node package and of this crate at one shard lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use tokio::time::{sleep, timeout};
use zkcells::conn::plumbing::Op;
use zkcells::recipes::{Released, ShardLock};
use zkcells::{Conn, ConnExt as _, Error, Intercept, Mode, Moment, MultiOp, Pending, Version};

use crate::recipes::shard_lock::{WAIT, names, soon, system, worker};
use crate::support::backends::{Backend, until_children};
use crate::support::original::Original;
use crate::support::ranges::{Held, Ranges};

on_each_backend! {
    original_and_new_workers_share_one_lock,
    an_original_that_joins_during_a_publication_is_listed,
    an_original_that_joins_after_another_left_is_listed,
    originals_can_create_groups_in_a_new_path,
}

async fn original_and_new_workers_share_one_lock(backend: Backend) {
    let (_conn, path) = system(&backend).await;
    let ranges = Ranges::default();
    let turns = 4;
    let originals = (0..2).map(|n| {
        let backend = &backend;
        let ranges = ranges.clone();
        let path = path.clone();
        async move {
            // A late original may acquire a range in the background, so its process is started again.
            let mut done = 0;
            while done < turns {
                let conn = backend.conn().await;
                let mut original = Original::new(conn.clone(), &path, WAIT);
                while done < turns {
                    let Ok(shard) = original.acquire().await else { break };
                    let start = Moment::now();
                    sleep(Duration::from_millis(5)).await;
                    let from = shard.index as f64;
                    let to = (shard.index + 1) as f64;
                    let of = shard.of;
                    let index = shard.index;
                    let from = from / of as f64;
                    let to = to / of as f64;
                    let zxid = shard.zxid;
                    let end = Moment::now();
                    let worker = n;
                    let stored = None;
                    ranges.held(Held { worker, zxid, index, of, from, to, start, end, stored });
                    done += 1;
                    match done % 2 {
                        0 => shard.release().await,
                        _ => shard.ack().await,
                    }
                }
                conn.close().await.unwrap();
            }
        }
    });
    let ours = (0..2).map(|n| {
        let backend = &backend;
        let ranges = ranges.clone();
        async move {
            let (conn, lock) = worker(backend).await;
            for turn in 0..turns {
                let shard = lock.acquire().await.unwrap();
                let mut held = Held::of(10 + n, &shard, Moment::now());
                sleep(Duration::from_millis(5)).await;
                let now = Moment::now();
                assert!(shard.is_valid());
                held.end = now;
                ranges.held(held);
                let left = if turn % 2 == 0 { shard.release().await } else { shard.ack().await };
                assert_eq!(left, Released::Released);
            }
            conn.close().await.unwrap();
        }
    });
    let all = async { tokio::join!(join_all(originals), join_all(ours)) };
    if timeout(Duration::from_secs(60), all).await.is_err() {
        panic!("the workers block each other: {}", ranges.check());
    }
    let verdict = ranges.check();
    println!("both kinds: {verdict}");
    assert_eq!(verdict.violations(), 0, "{verdict:#?}");
    assert_eq!(verdict.grants, 4 * turns);
    assert!(verdict.most >= 3, "they shared no generation: {verdict}");
}

/// An original reads the members, and then sets the list if the data of the group has not changed.
#[tokio::test]
async fn an_original_leader_reads_again_if_a_new_worker_joined_meanwhile() {
    for backend in [Backend::memory(), Backend::ensemble()] {
        let (_conn, path) = system(&backend).await;
        let mut original = Original::new(backend.conn().await, &path, WAIT);
        let (_ours, lock) = worker(&backend).await;
        let joined = Arc::new(AtomicBool::new(false));
        let watcher = backend.conn().await;
        let group = format!("{path}/group-0000000000");
        let join = joined.clone();
        let ours = lock.clone();
        let (keep, mut kept) = tokio::sync::mpsc::unbounded_channel();
        original.between = Some(Box::new(move || {
            let watcher = watcher.clone();
            let group = group.clone();
            let lock = ours.clone();
            let first = !join.swap(true, Ordering::SeqCst);
            let keep = keep.clone();
            async move {
                if first {
                    keep.send(tokio::spawn(async move { lock.acquire().await })).unwrap();
                    until_children(&watcher, &group, |names| names.len() == 2).await;
                }
            }
            .boxed()
        }));
        let theirs = soon("the range of the original", original.acquire()).await.unwrap();
        let ours =
            soon("the range of the new worker", kept.recv().await.unwrap()).await.unwrap().unwrap();
        assert_eq!((theirs.index, theirs.of), (0, 2));
        assert_eq!((ours.index(), ours.count()), (1, 2));
        assert_eq!(original.beaten, 1, "an original published an old list");
        assert_eq!(ours.token().zxid(), theirs.zxid);
    }
}

/// What another client does before a transaction is sent.
type Meanwhile = Box<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>;

/// A connection on which another client acts before the first transaction that `kind` selects.
///
/// Also returns the number of these transactions.
fn intercepted(
    inner: Arc<dyn Conn>,
    kind: fn(&[MultiOp]) -> bool,
    meanwhile: Meanwhile,
) -> (Arc<dyn Conn>, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let met = count.clone();
    let conn = Intercept::new(inner.clone()).on(move |request| {
        let is_met = matches!(&request.op, Op::Multi(steps) if kind(steps));
        if !is_met || met.fetch_add(1, Ordering::SeqCst) > 0 {
            return None;
        }
        let inner = inner.clone();
        let request = request.clone();
        let intercepted = meanwhile();
        Some(Pending::new(async move {
            intercepted.await?;
            inner.call(request).await
        }))
    });
    (conn, count)
}

/// Returns a connection that delays its first publication until `group` has `count` members.
pub(super) fn waiting_for_members(conn: Arc<dyn Conn>, group: &str, count: usize) -> Arc<dyn Conn> {
    let watcher = conn.clone();
    let group = group.to_owned();
    let meanwhile: Meanwhile = Box::new(move || {
        let watcher = watcher.clone();
        let group = group.clone();
        async move {
            until_children(&watcher, &group, move |names| names.len() == count).await;
            Ok(())
        }
        .boxed()
    });
    intercepted(conn, publishes, meanwhile).0
}

/// Whether a transaction publishes the list of a group.
fn publishes(steps: &[MultiOp]) -> bool {
    matches!(steps.last(), Some(MultiOp::Set { data, .. }) if !data.is_empty())
}

/// Whether a transaction creates a member.
fn joins(steps: &[MultiOp]) -> bool {
    matches!(steps.last(), Some(MultiOp::Create { path, .. }) if path.name() == "node-")
}

/// This race blocks workers of the Node package, but not if a worker of this crate leads.
async fn an_original_that_joins_during_a_publication_is_listed(backend: Backend) {
    is_in_the_list(backend, 0).await;
}

/// The counter of the server shows both, even if one has left.
async fn an_original_that_joins_after_another_left_is_listed(backend: Backend) {
    is_in_the_list(backend, 1).await;
}

/// So many originals join and leave before another one joins.
async fn is_in_the_list(backend: Backend, leave: usize) {
    let (other, path) = system(&backend).await;
    let stem = format!("{path}/group-0000000000/node-");
    let meanwhile: Meanwhile = Box::new(move || {
        let other = other.clone();
        let stem = stem.clone();
        async move {
            let mut come = Vec::new();
            for _ in 0..=leave {
                come.push(other.create(&*stem, "", Mode::EphemeralSequential).await?.0);
            }
            for gone in &come[..leave] {
                other.delete(gone, Version::Any).await?;
            }
            Ok(())
        }
        .boxed()
    });
    let (conn, met) = intercepted(backend.conn().await, publishes, meanwhile);
    let lock = ShardLock::new(conn.clone(), &path).with_wait_time(WAIT);
    let shard = soon("the range", lock.acquire()).await.unwrap();
    assert_eq!((shard.index(), shard.count()), (0, 2));
    assert_eq!(met.load(Ordering::SeqCst), 2);
    // The node that reads the counter is never visible to originals.
    let left = names(&conn, shard.path().parent().unwrap().as_str()).await;
    assert!(left.len() == 2 && left.iter().all(|name| name.starts_with("node-")), "{left:?}");
}

/// Originals delete the path of an idle lock and create it again, so its counter starts at 0.
async fn originals_can_create_groups_in_a_new_path(backend: Backend) {
    let (other, path) = system(&backend).await;
    other.create(&path, "", Mode::Persistent).await.unwrap();
    let group = format!("{path}/group-");
    let (old, _) = other.create(&*group, "", Mode::PersistentSequential).await.unwrap();
    other.delete(old, Version::Any).await.unwrap();
    let remover = other.clone();
    let base = path.clone();
    let meanwhile: Meanwhile = Box::new(move || {
        let other = remover.clone();
        let path = base.clone();
        async move {
            other.delete(&path, Version::Any).await?;
            other.create(&path, "", Mode::Persistent).await.map(drop)
        }
        .boxed()
    });
    let (conn, met) = intercepted(backend.conn().await, joins, meanwhile);
    let lock = ShardLock::new(conn.clone(), &path).with_wait_time(WAIT);
    let shard = soon("the range", lock.acquire()).await.unwrap();
    assert!(met.load(Ordering::SeqCst) > 0 && shard.is_valid());
    for _ in 0..3 {
        other.create(&*group, "", Mode::PersistentSequential).await.unwrap();
    }
}
