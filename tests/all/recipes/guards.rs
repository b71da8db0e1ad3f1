//! Promises of all recipes with a guard, in memory, on one ensemble and over all cells.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use zkcells::conn::plumbing::{Op, Reply};
use zkcells::recipes::{
    DoubleBarrier, FencedRegister, Layout, Lock, PidNode, PidState, QueueLock, Released,
};
use zkcells::{
    ConnExt as _, Error, ErrorKind, Intercept, Loss, Mode, Pending, SessionOptions, Version,
    ZkConn, tree,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy, LogEntry};
use zkcells_wire::OpCode;

use crate::support::backends::Backend;
use crate::support::clients::{PATIENT, connect};
use crate::support::intercept::{Part, hold};
use crate::support::recipes::all;
use crate::support::servers::nyc;
use crate::support::{soon, until};

on_each_backend![
    one_holder_at_a_time_with_growing_tokens,
    a_deleted_node_ends_the_guard_and_the_next_contender_acquires,
    a_register_on_another_ensemble_refuses_old_tokens,
    locks_with_names_of_all_libraries_exclude_each_other,
    a_node_that_a_stale_listing_lacks_is_deleted,
    a_pid_node_stays_after_an_event_for_another_node,
    a_dropped_wait_for_a_turn_leaves_the_node,
];

async fn one_holder_at_a_time_with_growing_tokens(backend: Backend) {
    for recipe in all().into_iter().filter(|recipe| recipe.is_exclusive()) {
        let first = backend.conn().await;
        let second = backend.conn().await;
        let path = backend.at(recipe.name());
        recipe.prepare(first.clone(), &path).await;
        let held = soon("the first", recipe.acquire(first.clone(), &path)).await.unwrap();
        assert!(held.is_valid(), "{}", recipe.name());
        let mut waits = tokio::spawn(recipe.acquire(second.clone(), &path));
        // Long enough to acquire, if that were possible.
        let early = tokio::time::timeout(Duration::from_millis(100), &mut waits).await;
        assert!(early.is_err(), "{}: two contenders acquired", recipe.name());
        let token = held.token().clone();
        assert_eq!(held.release().await, Released::Released, "{}", recipe.name());
        let next = soon("the second", waits).await.unwrap().unwrap();
        assert!(*next.token() > token, "{}: {} after {token}", recipe.name(), next.token());
        assert_eq!(next.release().await, Released::Released, "{}", recipe.name());
        for conn in [first, second] {
            assert!(conn.ephemerals(recipe.dir(&path)).await.unwrap().is_empty());
        }
    }
}

async fn a_deleted_node_ends_the_guard_and_the_next_contender_acquires(backend: Backend) {
    for recipe in all().into_iter().filter(|recipe| recipe.is_exclusive() && recipe.is_queue()) {
        let first = backend.conn().await;
        let second = backend.conn().await;
        let path = backend.at(recipe.name());
        recipe.prepare(first.clone(), &path).await;
        let held = soon("the first", recipe.acquire(first.clone(), &path)).await.unwrap();
        second.delete(held.path(), Version::Any).await.unwrap();
        assert_eq!(soon("the loss", held.lost()).await, Loss::Deleted, "{}", recipe.name());
        assert!(!held.is_valid());
        let next = soon("the second", recipe.acquire(second.clone(), &path)).await.unwrap();
        assert_eq!(held.release().await, Released::WasLost, "{}", recipe.name());
        assert!(
            next.is_valid(),
            "{}: the release of a lost guard ended the next one",
            recipe.name()
        );
        next.release().await;
    }
}

async fn a_register_on_another_ensemble_refuses_old_tokens(backend: Backend) {
    let conn = backend.conn().await;
    let lock = Lock::new(conn.clone(), backend.at("lock"));
    let elsewhere = Backend::memory();
    let register = FencedRegister::new(elsewhere.conn().await, elsewhere.at("state"));
    let late = lock.acquire().await.unwrap();
    let old = late.token().clone();
    late.release().await;
    let guard = lock.acquire().await.unwrap();
    register.write(guard.token(), "new").await.unwrap();
    let err = register.write(&old, "old").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::StaleToken);
    assert_eq!(register.read().await.unwrap().unwrap().data, "new");
}

async fn locks_with_names_of_all_libraries_exclude_each_other(backend: Backend) {
    let systems = [
        Layout::Vitess,
        Layout::Curator,
        Layout::CuratorLatch,
        Layout::Kazoo,
        Layout::Zksync,
        Layout::VitessTopo,
    ];
    let path = backend.at("locks");
    let conn = backend.conn().await;
    let other = backend.conn().await;
    for names in systems {
        let guard = Lock::new(conn.clone(), &*path).with_layout(names).acquire().await.unwrap();
        for theirs in systems {
            let lock = Lock::new(other.clone(), &*path).with_layout(theirs);
            assert!(lock.try_acquire().await.unwrap().is_none(), "{theirs:?} beside {names:?}");
        }
        assert_eq!(guard.release().await, Released::Released);
    }
}

async fn a_node_that_a_stale_listing_lacks_is_deleted(backend: Backend) {
    let conn = backend.conn().await;
    let path = backend.at("lock");
    tree::ensure_path(&conn, &*path).await.unwrap();
    let empty = conn.children(&path).await.unwrap();
    let stale = Intercept::new(conn.clone()).on(move |request| {
        let listing = || Pending::ready(Ok(Reply::Children(empty.clone(), None)));
        matches!(request.op, Op::Children(_)).then(listing)
    });
    let assert_revoked_and_deleted = async |what: &str, err: Error| {
        assert_eq!(err.kind(), ErrorKind::Revoked, "{what}");
        until(what, || async { conn.children(&path).await.unwrap().names.is_empty() }).await;
    };
    let err = Lock::new(stale.clone(), &*path).acquire().await.unwrap_err();
    assert_revoked_and_deleted("a lock", err).await;

    let err = DoubleBarrier::new(stale.clone(), &*path, "a", 2).enter().await.unwrap_err();
    assert_revoked_and_deleted("a double barrier", err).await;

    let action = conn.create(format!("{path}/action-"), "", Mode::PersistentSequential).start();
    let err = QueueLock::new(stale, &action.await.unwrap().0).acquire().await.unwrap_err();
    assert_revoked_and_deleted("a queue lock", err).await;
}

async fn a_pid_node_stays_after_an_event_for_another_node(backend: Backend) {
    let conn = backend.conn().await;
    let path = backend.at("pid");
    let (other, _) = tree::create_all(&conn, backend.at("x"), "", Mode::Ephemeral).await.unwrap();
    // The first lease reports the end of the other node, as after a late event for an earlier one.
    let mut wrong = Some(conn.lease(&other).await.unwrap());
    let leases = Arc::new(AtomicUsize::new(0));
    let counted = leases.clone();
    let misled = Intercept::new(conn.clone()).on(move |request| {
        let Op::Lease { .. } = request.op else { return None };
        counted.fetch_add(1, Ordering::Relaxed);
        wrong.take().map(|lease| Pending::ready(Ok(Reply::Lease(lease))))
    });
    let guard = PidNode::new(misled, &*path).hold().await.unwrap();
    let token = guard.token().unwrap();
    conn.delete(&other, Version::Any).await.unwrap();
    let is_held_again = || leases.load(Ordering::Relaxed) > 1 && guard.state() == PidState::Held;
    until("a new lease", || async { is_held_again() }).await;
    assert_eq!(guard.token(), Some(token));
    assert_eq!(guard.release().await, Released::Released);
    assert!(conn.exists(&path).await.unwrap().is_none());
}

async fn a_dropped_wait_for_a_turn_leaves_the_node(backend: Backend) {
    let conn = backend.conn().await;
    let prefix = backend.at("queue/action-");
    let (node, _) = tree::create_all(&conn, prefix, "", Mode::PersistentSequential).await.unwrap();
    let (slow, lease) = hold(conn.clone(), Part::Reply, |it| matches!(it.op, Op::Lease { .. }));
    let lock = QueueLock::new(slow, &node);
    let err = lock.turn().until(lease.reached("the lease")).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Cancelled);
    assert!(conn.exists(&node).await.unwrap().is_some());
}

#[tokio::test]
async fn a_register_accepts_holders_that_spell_the_address_differently() {
    let address = crate::support::servers::nyc();
    let root = format!("/{}", fresh_root());
    let named = address.replace("127.0.0.1", "localhost");
    let mut tokens = Vec::new();
    for hosts in [format!("{address},{named}"), format!("{named},{address}"), named] {
        let conn = ZkConn::connect(&hosts, SessionOptions::default()).await.unwrap();
        let guard = Lock::new(conn.clone(), format!("{root}/lock")).acquire().await.unwrap();
        let register = FencedRegister::new(conn, format!("{root}/state"));
        register.write(guard.token(), hosts).await.unwrap();
        tokens.push(guard.token().clone());
        guard.release().await;
    }
    assert!(tokens[0] < tokens[1] && tokens[1] < tokens[2], "{tokens:?}");
}

mod real_time {
    use super::*;

    /// Vitess's names are reused when a directory is created again.
    #[tokio::test]
    async fn a_late_event_for_an_earlier_node_of_the_same_name_leaves_no_node() {
        let proxy = FaultProxy::start(&nyc()).await.unwrap();
        let conn = connect(&proxy.addr(), PATIENT).await;
        let other = connect(&nyc(), PATIENT).await;
        // On a busy machine, the event can come before the second guard has its watch.
        for delay in [1, 2, 4, 8].map(Duration::from_secs) {
            let path = format!("/{}", fresh_root());
            let lock = Lock::new(conn.clone(), &*path).with_layout(Layout::Vitess);
            proxy.clear_log();
            let first = lock.acquire().await.unwrap();
            let is_watch = |it: &LogEntry| {
                it.direction == Direction::ToClient
                    && it.op == Some(OpCode::Exists)
                    && it.error.is_none()
            };
            until("the watch", || async { proxy.log().iter().any(is_watch) }).await;
            proxy.late_event(delay);
            let name = first.path().clone();
            tree::remove_all(&other, &*path).await.unwrap();
            drop(first);
            let second = lock.acquire().await.unwrap();
            assert_eq!(*second.path(), name);
            if let Ok(loss) = tokio::time::timeout(2 * delay, second.lost()).await {
                assert_eq!(loss, Loss::Deleted);
                drop(second);
                return until("no node", || async { other.exists(&name).await.unwrap().is_none() })
                    .await;
            }
        }
        panic!("the event never met the second guard");
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_pauses_between_tasks_that_end_at_once() {
    let election = zkcells::recipes::Election::new(zkcells::MemoryConn::new(), "/election");
    let mut tasks = 0;
    let stop = tokio::time::sleep(std::time::Duration::from_secs(10));
    let run = election.run(stop, |_| {
        tasks += 1;
        assert!(tasks < 15, "it spins");
        async { Ok(std::ops::ControlFlow::<()>::Continue(())) }
    });
    assert_eq!(run.await.unwrap(), None);
    assert!(tasks > 3);
}
