//! The read-write lock: order, faults, and compatibility with other libraries.

use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Notify;
use zkcells::conn::plumbing::{LeaveWatch, Op};
use zkcells::fault::OpKind;
use zkcells::recipes::{Layout, LockMode, Released, RwLock};
use zkcells::{
    Conn, ConnExt as _, ErrorKind, Intercept, Loss, MemoryConn, MemoryEnsemble, Mode, Pending,
    SessionOptions, Version, ZkConn, tree,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::backends::{Backend, until_children};
use crate::support::dropped::{LATE, drop_after};
use crate::support::intercept::{Part, count_requests, forget_outcomes, lose};
use crate::support::random::random;
use crate::support::stalls::again_after_stall;
use crate::support::{soon, until};

const MINUTE: Duration = Duration::from_secs(60);

on_each_backend![
    missing_parents_are_created_and_names_match_zksync,
    readers_do_not_block_each_other,
    a_writer_blocks_readers_until_it_releases,
    writers_acquire_in_the_order_of_arrival,
    readers_wait_for_an_earlier_writer,
    a_closed_connection_releases_the_lock,
    foreign_and_malformed_children_are_ignored,
    a_guard_is_lost_if_its_node_is_deleted,
    a_waiter_gets_an_error_if_its_node_is_deleted,
    a_cancelled_waiter_leaves_no_node,
    one_lock_object_can_wait_for_its_own_guard,
    a_downgrade_keeps_number_token_and_position,
    locks_with_names_of_all_libraries_exclude_each_other,
];

/// Starts a task that acquires a guard.
fn spawned<G: Send + 'static>(
    acquire: impl Future<Output = zkcells::Result<G>> + Send + 'static,
) -> tokio::task::JoinHandle<zkcells::Result<G>> {
    tokio::spawn(acquire)
}

async fn missing_parents_are_created_and_names_match_zksync(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("a/b/lock");
    let lock = RwLock::new(conn.clone(), &dir).with_layout(Layout::Zksync);
    let reads = lock.read().await.unwrap();
    let id = reads.path().name().strip_prefix("_c_").unwrap();
    let (id, number) = id.split_once("-read-").unwrap();
    assert!(id.len() == 32 && id.bytes().all(|c| c.is_ascii_hexdigit()) && number.len() == 10);
    reads.release().await;
    let writes = lock.write().await.unwrap();
    assert!(writes.path().name().contains("-write-0000000001"), "{}", writes.path());
    // A Go writer fails on any other child.
    assert_eq!(conn.children(&dir).await.unwrap().names.len(), 1);
}

async fn readers_do_not_block_each_other(b: Backend) {
    let dir = b.at("lock");
    let mut guards = Vec::new();
    for _ in 0..5 {
        let lock = RwLock::new(b.conn().await, &dir);
        guards.push(soon("a reader", lock.read()).await.unwrap());
    }
    assert!(guards.iter().all(|guard| guard.is_valid()));
    let line = RwLock::new(b.conn().await, &dir).contenders().await.unwrap();
    assert!(line.iter().all(|one| one.holds && one.mode == LockMode::Shared));
}

async fn a_writer_blocks_readers_until_it_releases(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let writes = RwLock::new(conn.clone(), &dir).write().await.unwrap();
    let lock = RwLock::new(b.conn().await, &dir);
    assert!(lock.try_read().await.unwrap().is_none());
    assert!(lock.try_write().await.unwrap().is_none());
    let waiting = {
        let lock = lock.clone();
        spawned(async move { lock.read().await })
    };
    until_children(&conn, &dir, |names| names.len() == 2).await;
    let err = lock.read().within(Duration::from_millis(100)).await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Timeout, "read"));
    assert!(!waiting.is_finished());
    assert_eq!(writes.release().await, Released::Released);
    let reads = soon("the reader", waiting).await.unwrap().unwrap();
    assert!(reads.is_valid() && reads.token().mode() == LockMode::Shared);
}

async fn writers_acquire_in_the_order_of_arrival(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let first = RwLock::new(conn.clone(), &dir).write().await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut tasks = Vec::new();
    for n in 0..5 {
        let lock = RwLock::new(b.conn().await, &dir);
        let order = order.clone();
        tasks.push(tokio::spawn(async move {
            let guard = lock.write().await.unwrap();
            order.lock().unwrap().push((n, guard.token().clone()));
            guard.release().await;
        }));
        until_children(&conn, &dir, |names| names.len() == n + 2).await;
    }
    first.release().await;
    soon("all writers", join_all(tasks)).await;
    let order = order.lock().unwrap();
    assert!(order.iter().map(|(n, _)| *n).eq(0..5), "{order:?}");
    assert!(order.is_sorted_by(|(_, a), (_, b)| a < b), "{order:?}");
}

async fn readers_wait_for_an_earlier_writer(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let lock = RwLock::new(conn.clone(), &dir);
    let reads = lock.read().await.unwrap();
    let writer = RwLock::new(b.conn().await, &dir);
    let waiting = spawned(async move { writer.write().await });
    until_children(&conn, &dir, |names| names.len() == 2).await;
    assert!(lock.try_read().await.unwrap().is_none(), "a reader overtook a writer");
    reads.release().await;
    let writes = soon("the writer", waiting).await.unwrap().unwrap();
    assert!(writes.is_valid());
}

async fn a_closed_connection_releases_the_lock(b: Backend) {
    let holder = b.conn().await;
    let other = b.conn().await;
    let dir = b.at("lock");
    let writes = RwLock::new(holder.clone(), &dir).write().await.unwrap();
    let lock = RwLock::new(other.clone(), &dir);
    let waiting = spawned(async move { lock.write().await });
    until_children(&other, &dir, |names| names.len() == 2).await;
    holder.close().await.unwrap();
    let next = soon("the next one", waiting).await.unwrap().unwrap();
    assert!(!writes.is_valid() && next.is_valid());
    assert!(writes.token() < next.token());
    assert_eq!(writes.release().await, Released::WasLost);
}

async fn foreign_and_malformed_children_are_ignored(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let long = format!("_c_{}-write-x", "0".repeat(32));
    let foreign = ["readme", "write-", "read-1", "_c_-write-0000000000", "_c_12", &long];
    for name in foreign {
        tree::create_all(&conn, format!("{dir}/{name}"), "", Mode::Persistent).await.unwrap();
    }
    let lock = RwLock::new(conn.clone(), &dir);
    for _ in 0..2 {
        let writes = soon("a writer", lock.write()).await.unwrap();
        assert!(lock.try_read().await.unwrap().is_none());
        writes.release().await;
        soon("a reader", lock.read()).await.unwrap().release().await;
    }
    assert_eq!(conn.children(&dir).await.unwrap().names.len(), foreign.len());
}

async fn a_guard_is_lost_if_its_node_is_deleted(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let lock = RwLock::new(b.conn().await, &dir);
    let writes = lock.write().await.unwrap();
    conn.delete(writes.path(), Version::Any).await.unwrap();
    assert_eq!(soon("the loss", writes.lost()).await, Loss::Deleted);
    assert!(!writes.is_valid());
    let next = soon("the next one", lock.write()).await.unwrap();
    // A downgrade of the lost guard must not affect the next one.
    let err = writes.downgrade().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Revoked);
    assert!(next.is_valid());
    assert_eq!(next.release().await, Released::Released);
}

async fn a_waiter_gets_an_error_if_its_node_is_deleted(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let lock = RwLock::new(conn.clone(), &dir);
    let writes = lock.write().await.unwrap();
    let other = RwLock::new(b.conn().await, &dir);
    let waiting = spawned(async move { other.read().await });
    let names = until_children(&conn, &dir, |names| names.len() == 2).await;
    let own = names.iter().find(|name| name.contains("!read-")).unwrap();
    conn.delete(format!("{dir}/{own}"), Version::Any).await.unwrap();
    let err = soon("the waiter", waiting).await.unwrap().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Revoked);
    assert!(writes.is_valid());
}

async fn a_cancelled_waiter_leaves_no_node(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let holder = RwLock::new(conn.clone(), &dir).write().await.unwrap();
    let lock = RwLock::new(b.conn().await, &dir);
    assert!(lock.try_write().await.unwrap().is_none());
    assert_eq!(conn.children(&dir).await.unwrap().names.len(), 1, "a try left its node");
    let short = Duration::from_millis(50);
    assert_eq!(lock.write().within(short).await.unwrap_err().kind(), ErrorKind::Timeout);
    let err = lock.read().until(tokio::time::sleep(short)).await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Cancelled, "read"));
    drop(tokio::time::timeout(short, lock.read()).await);
    until_children(&conn, &dir, |names| names.len() == 1).await;
    assert!(holder.is_valid());
}

/// zksync forgot its first node, and waited for itself forever.
async fn one_lock_object_can_wait_for_its_own_guard(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("rw");
    let lock = RwLock::new(conn.clone(), &path);
    let first = lock.write().await.unwrap();
    let err = lock.write().within(Duration::from_millis(100)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Timeout, "{err}");
    assert!(first.is_valid());
    assert_eq!(first.release().await, Released::Released);
    let second = soon("the next turn", lock.write()).await.unwrap();
    assert_eq!(second.release().await, Released::Released);
    until_children(&conn, &path, <[String]>::is_empty).await;
}

async fn a_downgrade_keeps_number_token_and_position(b: Backend) {
    let conn = b.conn().await;
    let dir = b.at("lock");
    let writes = RwLock::new(conn.clone(), &dir).with_layout(Layout::Zksync).write().await.unwrap();
    let first = writes.token().clone();
    let node = writes.path().clone();
    let reader = RwLock::new(b.conn().await, &dir).with_layout(Layout::Zksync);
    let writer = RwLock::new(b.conn().await, &dir).with_layout(Layout::Zksync);
    let reading = spawned(async move { reader.read().await });
    until_children(&conn, &dir, |names| names.len() == 2).await;
    let writing = spawned(async move { writer.write().await });
    let before = until_children(&conn, &dir, |names| names.len() == 3).await;
    let reads = writes.downgrade().await.unwrap();
    assert_eq!(reads.token().zxid(), first.zxid());
    assert_eq!(reads.token().mode(), LockMode::Shared);
    assert_eq!(number(reads.path().name()), number(node.name()));
    let other = soon("the next reader", reading).await.unwrap().unwrap();
    // A Go client finds only what it knows: a reader with the old number.
    let after = conn.children(&dir).await.unwrap().names;
    assert_eq!(after.len(), before.len());
    assert!(go_may_read(&after, other.path().name()));
    let line =
        RwLock::new(conn.clone(), &dir).with_layout(Layout::Zksync).contenders().await.unwrap();
    assert_eq!((line[0].path.as_str(), &line[0].token), (reads.path().as_str(), reads.token()));
    assert!(line[0].holds && line[1].holds && !line[2].holds && !writing.is_finished());
    assert!(!go_may_write(&after, line[2].path.name()));
    // The guard still protects transactions.
    reads.multi(zkcells::Multi::new().check(&dir, Version::Any)).await.unwrap();
    other.release().await;
    assert!(!writing.is_finished(), "a writer acquired beside a downgraded reader");
    assert_eq!(reads.release().await, Released::Released);
    let next = soon("the writer", writing).await.unwrap().unwrap();
    assert!(next.is_valid() && *next.token() > first);
}

async fn locks_with_names_of_all_libraries_exclude_each_other(b: Backend) {
    let dir = b.at("lock");
    let systems = [Layout::Zksync, Layout::Curator, Layout::Kazoo];
    for names in systems {
        let conn = b.conn().await;
        let writes = RwLock::new(conn.clone(), &dir).with_layout(names).write().await.unwrap();
        for others in systems {
            let lock = RwLock::new(conn.clone(), &dir).with_layout(others);
            assert!(lock.try_read().await.unwrap().is_none(), "{others:?} beside {names:?}");
        }
        let reads = writes.downgrade().await.unwrap();
        for others in systems {
            let lock = RwLock::new(conn.clone(), &dir).with_layout(others);
            assert!(lock.try_write().await.unwrap().is_none(), "{others:?} beside {names:?}");
            lock.try_read().await.unwrap().unwrap().release().await;
        }
        let line = RwLock::new(conn.clone(), &dir).contenders().await.unwrap();
        assert_eq!((line[0].layout, line[0].mode), (Some(names), LockMode::Shared));
        reads.release().await;
    }
}

fn number(name: &str) -> &str {
    &name[name.len() - 10..]
}

/// The number as zksync reads it: after the last `read-`, or else after the last `write-`.
///
/// zksync fails on any other child.
fn go_number(name: &str) -> i32 {
    let (_, number) = name.rsplit_once("read-").or_else(|| name.rsplit_once("write-")).unwrap();
    number.parse().unwrap()
}

fn go_may_read(names: &[String], own: &str) -> bool {
    let writers = names.iter().filter(|name| name.contains("write-") && !name.contains("read-"));
    writers.map(|name| go_number(name)).all(|lowest| go_number(own) <= lowest)
}

fn go_may_write(names: &[String], own: &str) -> bool {
    names.iter().all(|name| go_number(own) <= go_number(name))
}

#[tokio::test]
async fn a_lost_reply_creates_no_second_node() {
    for part in [Part::Reply, Part::Request] {
        let conn = Arc::new(MemoryConn::new());
        conn.create("/lock", "", Mode::Persistent).await.unwrap();
        lose(&conn, part, OpKind::Create);
        let writes = soon("a writer", RwLock::new(conn.clone(), "/lock").write()).await.unwrap();
        assert_eq!(conn.children("/lock").await.unwrap().names, [writes.path().name()]);
        assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 1);
    }
}

#[tokio::test]
async fn a_release_survives_a_lost_reply() {
    let conn = Arc::new(MemoryConn::new());
    let lock = RwLock::new(conn.clone(), "/lock");
    let writes = lock.write().await.unwrap();
    conn.swallow_reply(OpKind::Delete);
    assert_eq!(soon("the release", writes.release()).await, Released::Released);
    assert_eq!(conn.fault_counts().swallowed, 1);
    assert!(lock.try_write().await.unwrap().is_some());
}

#[tokio::test]
async fn a_downgrade_survives_a_lost_reply() {
    for part in [Part::Reply, Part::Request] {
        let conn = Arc::new(MemoryConn::new());
        let lock = RwLock::new(conn.clone(), "/lock");
        let writes = lock.write().await.unwrap();
        let token = writes.token().clone();
        lose(&conn, part, OpKind::Multi);
        let reads = soon("the downgrade", writes.downgrade()).await.unwrap();
        assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 1);
        assert_eq!((reads.token().zxid(), reads.is_valid()), (token.zxid(), true));
        assert_eq!(conn.children("/lock").await.unwrap().names, [reads.path().name()]);
        assert!(lock.try_read().await.unwrap().is_some());
        assert!(lock.try_write().await.unwrap().is_none());
        assert_eq!(reads.release().await, Released::Released);
    }
}

/// The connection finds out the outcome. If it cannot, both nodes are deleted.
#[tokio::test]
async fn a_downgrade_of_unknown_outcome_holds_nothing() {
    for applied in [true, false] {
        let inner = Arc::new(MemoryConn::new());
        let (conn, left) = forget_outcomes(inner.clone(), 1, applied);
        let lock = RwLock::new(conn, "/lock");
        let writes = lock.write().await.unwrap();
        let err = soon("the downgrade", writes.downgrade()).await.unwrap_err();
        assert_eq!((err.kind(), left.load(Ordering::SeqCst)), (ErrorKind::Revoked, 0));
        until_children(&*inner, "/lock", |names| names.is_empty()).await;
    }
}

/// A downgrade is dropped after each number of polls.
#[tokio::test]
async fn a_downgrade_dropped_at_any_await_leaves_no_node() {
    for polls in 0..20 {
        let ensemble = MemoryEnsemble::new();
        let options = SessionOptions::default().with_session_timeout(10 * MINUTE);
        let conn = Arc::new(ensemble.connect_with(options));
        let writes = RwLock::new(conn.clone(), "/lock").write().await.unwrap();
        let reads = drop_after(polls, writes.downgrade(), &conn, &ensemble).await;
        let ended = reads.is_some_and(|reads| reads.unwrap().is_valid());
        let other = Arc::new(ensemble.connect());
        let is_gone = || async {
            ensemble.advance(LATE);
            other.exists("/lock").await.unwrap().is_none_or(|dir| dir.num_children == 0)
        };
        until("the end of the node", is_gone).await;
        if ended {
            return assert!(polls > 2, "replies were not late");
        }
    }
    panic!("the downgrade never ended");
}

#[tokio::test]
async fn a_waiter_continues_in_a_new_session_and_a_guard_is_lost() {
    let ensemble = MemoryEnsemble::new();
    let holder = Arc::new(ensemble.connect());
    let waiter = Arc::new(ensemble.connect());
    let writes = RwLock::new(holder.clone(), "/lock").write().await.unwrap();
    let lock = RwLock::new(waiter.clone(), "/lock");
    let waiting = spawned(async move { lock.read().await });
    let before = until_children(&*holder, "/lock", |names| names.len() == 2).await;
    waiter.expire();
    until_children(&*holder, "/lock", |names| names.len() == 2 && names != before).await;
    holder.expire();
    assert_eq!(soon("the loss", writes.lost()).await, Loss::SessionEnded);
    let err = writes.downgrade().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::SessionExpired);
    assert!(soon("the waiter", waiting).await.unwrap().unwrap().is_valid());
}

/// Without a watch, the waiter reads the list now and then, and acquires a little late.
#[tokio::test]
async fn a_waiter_acquires_without_a_watch() {
    let ensemble = MemoryEnsemble::new();
    let holder = Arc::new(ensemble.connect());
    let limited = Intercept::new(Arc::new(ensemble.connect())).on(|request| {
        let watches = matches!(request.op, Op::Exists(LeaveWatch::Yes));
        watches.then(|| Pending::ready(Err(request.error(ErrorKind::TooManyWatches))))
    });
    let writes = RwLock::new(holder.clone(), "/lock").write().await.unwrap();
    let lock = RwLock::new(limited, "/lock");
    let waiting = spawned(async move { lock.read().await });
    until_children(&*holder, "/lock", |names| names.len() == 2).await;
    writes.release().await;
    let reads = soon("the reader", waiting).await.unwrap().unwrap();
    assert!(reads.is_valid());
}

/// In zksync, each release woke all waiters: 414 packets for 20 writers.
#[tokio::test]
async fn each_release_wakes_only_the_next_writer() {
    let b = Backend::memory();
    let count = Arc::new(AtomicUsize::new(0));
    let conn = b.conn().await;
    let dir = b.at("lock");
    let first = RwLock::new(conn.clone(), &dir).write().await.unwrap();
    let mut tasks = Vec::new();
    for n in 0..20 {
        let lock = RwLock::new(count_requests(b.conn().await, &count), &dir);
        tasks.push(tokio::spawn(async move { lock.write().await.unwrap().release().await }));
        until_children(&conn, &dir, |names| names.len() == n + 2).await;
    }
    tokio::task::yield_now().await;
    let queued = count.swap(0, Ordering::SeqCst);
    first.release().await;
    let released = soon("all of them", join_all(tasks)).await;
    assert!(released.into_iter().all(|how| how.unwrap() == Released::Released));
    let drained = count.load(Ordering::SeqCst);
    println!("{queued} requests to queue 20 writers, {drained} to drain them");
    assert!(queued <= 20 * 6 && drained <= 20 * 5, "{queued} and {drained} requests");
}

/// Readers, writers and downgraded writers at random. A writer must always be alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn writers_never_overlap() {
    let b = Backend::ensemble();
    let dir = b.at("lock");
    let mut rng = random("readers and writers");
    // Writers count as 100, readers as 1.
    let inside = Arc::new(AtomicI32::new(0));
    let mut tasks = Vec::new();
    for _ in 0..8 {
        let lock = RwLock::new(b.conn().await, &dir);
        let inside = inside.clone();
        let mut rng = rng.fork();
        tasks.push(tokio::spawn(async move {
            let enter = |weight: i32| {
                let before = inside.fetch_add(weight, Ordering::SeqCst);
                let alone = if weight == 100 { before == 0 } else { before < 100 };
                assert!(alone, "{before} were inside when {weight} came");
            };
            for _ in 0..25 {
                let reads = match rng.u8(..3) {
                    0 => {
                        let reads = lock.read().await.unwrap();
                        enter(1);
                        reads
                    }
                    how => {
                        let writes = lock.write().await.unwrap();
                        enter(100);
                        tokio::task::yield_now().await;
                        if how == 1 {
                            inside.fetch_sub(100, Ordering::SeqCst);
                            writes.release().await;
                            continue;
                        }
                        // It counts as a reader before the exchange, because other readers may acquire
                        // right after it.
                        inside.fetch_sub(99, Ordering::SeqCst);
                        writes.downgrade().await.unwrap()
                    }
                };
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                reads.release().await;
            }
        }));
    }
    for task in tasks {
        tokio::time::timeout(MINUTE, task).await.unwrap().unwrap();
    }
    assert_eq!(inside.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_names_a_persistent_node_that_blocks_the_lock() {
    let conn = Arc::new(MemoryConn::new());
    conn.create("/lock", "", Mode::Persistent).await.unwrap();
    let left = "_c_0123456789abcdef0123456789abcdef-write-0000000000";
    conn.create(format!("/lock/{left}"), "", Mode::Persistent).await.unwrap();
    conn.create("/lock/n-", "", Mode::PersistentSequential).await.unwrap();
    let lock = RwLock::new(conn.clone(), "/lock").with_layout(Layout::Zksync);
    let err = lock.read().within(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Timeout);
    let why = err.detail().unwrap();
    assert!(why.contains(left) && why.contains("which is not ephemeral"), "{err}");
    // For an ephemeral node, the error does not say so.
    conn.delete(format!("/lock/{left}"), Version::Any).await.unwrap();
    let _writes = lock.write().await.unwrap();
    let err = lock.read().within(Duration::from_millis(50)).await.unwrap_err();
    assert!(!err.detail().unwrap().contains("which is not ephemeral"), "{err}");
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_waiting_writer_sends_no_renewals_after_a_downgrade() {
        let addrs = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let timeout = Duration::from_secs(4);
        again_after_stall(&addrs, timeout, async || {
            let options = SessionOptions::default().with_session_timeout(timeout);
            let long = SessionOptions::default().with_session_timeout(Duration::from_secs(20));
            let holds = Arc::new(ZkConn::connect(&addrs, long).await.unwrap());
            let waits = Arc::new(ZkConn::connect(&addrs, options).await.unwrap());
            let session = waits.session("/").await.unwrap();
            let path = format!("/{}", fresh_root());
            let writes = RwLock::new(holds, &path).write().await.unwrap();
            let watches = Arc::new(Notify::new());
            let before = writes.path().clone();
            let lists = Arc::new(AtomicUsize::new(0));
            let watching = Intercept::new(waits.clone()).on({
                let watches = watches.clone();
                let lists = lists.clone();
                move |request| {
                    lists.fetch_add(matches!(request.op, Op::Children(_)).into(), Ordering::SeqCst);
                    let is_watch =
                        matches!(request.op, Op::Exists(LeaveWatch::Yes)) && request.path == before;
                    is_watch.then(|| {
                        let pending = waits.call(request.clone());
                        watches.notify_one();
                        pending
                    })
                }
            });
            let waiting = spawned(async move { RwLock::new(watching, path).write().await });
            // The only waiter behind the writer sends a proof as soon as the writer's node is deleted.
            soon("its watch", watches.notified()).await;
            let reads = writes.downgrade().await.unwrap();
            until("the second read", || async { lists.load(Ordering::SeqCst) >= 2 }).await;
            until("the end of the proof", || async { session.valid_until().is_past() }).await;
            assert!(!waiting.is_finished());
            // It reads the list at the start, and when the writer's node is deleted. The next read would send a
            // proof.
            assert_eq!(lists.load(Ordering::SeqCst), 2, "the waiter sent a renewal");
            reads.release().await;
            soon("its turn", waiting).await.unwrap().unwrap().release().await;
        })
        .await;
    }
}
