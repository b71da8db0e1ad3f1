//! `recipes::inspect` recognizes each recipe, and shows its holders and waiters.

use zkcells::internal::{RecipeKind, inspect_only};
use zkcells::recipes::{
    Barrier, BarrierState, CyclicBarrier, DoubleBarrier, Election, Group, Layout, Lock, LockMode,
    LockState, Queue, RecipeState, RwLock, Semaphore, ShardLock, inspect,
};
use zkcells::{Acl, ConnExt as _, ErrorKind, MemoryConn, Mode, Perms, Version, tree};
use zkcells_testkit::{Spy, UntilStalled as _};

const PATH: &str = "/app/locks";

async fn found(conn: &MemoryConn) -> RecipeState {
    inspect(conn, PATH).await.unwrap().expect("a recipe")
}

async fn barrier(conn: &MemoryConn) -> BarrierState {
    match found(conn).await {
        RecipeState::Barrier(barrier) => barrier,
        other => panic!("{other:?}"),
    }
}

fn holds(state: &LockState) -> Vec<bool> {
    state.contenders.iter().map(|one| one.holds).collect()
}

#[tokio::test]
async fn a_lock_has_its_holder_before_its_waiter() {
    for layout in [Layout::Native, Layout::VitessTopo, Layout::Curator, Layout::Kazoo] {
        let conn = MemoryConn::new();
        zkcells::tree::ensure_path(&conn, "/app").await.unwrap();
        let lock = Lock::new(conn.clone(), PATH).with_layout(layout);
        let guard = lock.acquire().await.unwrap();
        let mut waiter = lock.acquire();
        assert!((&mut waiter).until_stalled().is_none());
        let RecipeState::Lock(state) = found(&conn).await else { panic!("{layout}: no lock") };
        assert_eq!(holds(&state), [true, false], "{layout}");
        assert_eq!(state.contenders[0].token, *guard.token(), "{layout}");
        assert!(state.rival.is_none(), "{layout}");
    }
}

#[tokio::test]
async fn the_readers_of_a_lock_hold_it_together() {
    let conn = MemoryConn::new();
    let lock = RwLock::new(conn.clone(), PATH);
    let _readers = [lock.read().await.unwrap(), lock.read().await.unwrap()];
    let mut writer = lock.write();
    assert!((&mut writer).until_stalled().is_none());
    let RecipeState::Lock(state) = found(&conn).await else { panic!("no lock") };
    assert_eq!(holds(&state), [true, true, false]);
    assert_eq!(state.contenders[0].mode, LockMode::Shared);
    assert_eq!(state.contenders[0].owner.as_ref().unwrap().pid, std::process::id());
}

#[tokio::test]
async fn an_election_has_its_leader_before_the_other_candidate() {
    for layout in [Layout::Native, Layout::CuratorLatch] {
        let conn = MemoryConn::new();
        let election = Election::new(conn.clone(), PATH).with_layout(layout);
        let leader = election.campaign().await.unwrap();
        let mut candidate = election.campaign();
        assert!((&mut candidate).until_stalled().is_none());
        let RecipeState::Election(state) = found(&conn).await else { panic!("{layout}") };
        assert_eq!(holds(&state), [true, false], "{layout}");
        assert_eq!(state.contenders[0].path, *leader.path(), "{layout}");
    }
}

#[tokio::test]
async fn a_semaphore_counts_its_holders_and_waiters_in_each_layout() {
    for (layout, limit) in
        [(Layout::Native, Some(1)), (Layout::Kazoo, Some(1)), (Layout::Curator, None)]
    {
        let conn = MemoryConn::new();
        let semaphore = Semaphore::new(conn.clone(), PATH, 1).with_layout(layout);
        let _permit = semaphore.acquire().await.unwrap();
        let mut waiter = semaphore.acquire();
        assert!((&mut waiter).until_stalled().is_none());
        let RecipeState::Semaphore(state) = found(&conn).await else { panic!("{layout}") };
        assert_eq!((state.layout, state.limit), (layout, limit));
        assert_eq!((state.held(), state.waiting()), (1, 1), "{layout}");
        assert_eq!(state.mutex.is_some(), layout != Layout::Native);
    }
}

#[tokio::test]
async fn a_semaphore_at_the_path_of_a_lock_is_its_rival() {
    let conn = MemoryConn::new();
    let semaphore = Semaphore::new(conn.clone(), PATH, 2).with_layout(Layout::Kazoo);
    let _permit = semaphore.acquire().await.unwrap();
    conn.create(format!("{PATH}/lock-"), "", Mode::EphemeralSequential).await.unwrap();
    let RecipeState::Lock(state) = found(&conn).await else { panic!("no lock") };
    assert_eq!(holds(&state), [true]);
    assert_eq!(state.rival.unwrap().held(), 1);
}

#[tokio::test]
async fn a_closed_barrier_names_who_has_closed_it() {
    let conn = MemoryConn::new();
    Barrier::new(conn.clone(), PATH).set().await.unwrap();
    let BarrierState::Closed { owner, .. } = barrier(&conn).await else { panic!("not closed") };
    assert_eq!(owner.pid, std::process::id());
}

#[tokio::test]
async fn a_double_barrier_counts_the_missing_parties() {
    let conn = MemoryConn::new();
    let mut party = DoubleBarrier::new(conn.clone(), PATH, "a", 3).enter();
    assert!((&mut party).until_stalled().is_none());
    let state = barrier(&conn).await;
    assert!(matches!(state, BarrierState::Double { parties: Some(3), ready: None, .. }));
    assert_eq!((state.waiting(), state.missing()), (1, Some(2)));
    assert_eq!(state.members()[0].id, "a");
}

#[tokio::test]
async fn a_cyclic_barrier_counts_the_missing_parties() {
    let conn = MemoryConn::new();
    let mut party = CyclicBarrier::new(conn.clone(), PATH, 3).wait();
    assert!((&mut party).until_stalled().is_none());
    let state = barrier(&conn).await;
    assert!(matches!(state, BarrierState::Cyclic { generation: 0, broken: None, .. }));
    assert_eq!((state.waiting(), state.missing()), (1, Some(2)));
}

#[tokio::test]
async fn a_shard_lock_has_the_range_of_each_worker() {
    let conn = MemoryConn::new();
    let lock = ShardLock::new(conn.clone(), PATH).with_wait_time(std::time::Duration::ZERO);
    tree::ensure_path(&conn, "/app").await.unwrap();
    let shard = lock.acquire().await.unwrap();
    let RecipeState::ShardLock { workers, .. } = found(&conn).await else {
        panic!("no shard lock")
    };
    let [worker] = &workers[..] else { panic!("{workers:?}") };
    assert_eq!(worker.range(), Some(shard.range()));
    assert_eq!(worker.token.as_ref(), Some(shard.token()));
}

#[tokio::test]
async fn nothing_is_found_at_other_paths() {
    let conn = MemoryConn::new();
    tree::create_all(&conn, "/plain/child", "data", Mode::Persistent).await.unwrap();
    Lock::new(conn.clone(), "/free").acquire().await.unwrap().release().await;
    Queue::new(conn.clone(), "/queue").put("item").await.unwrap();
    let _member = Group::new(conn.clone(), "/group").join("a", "").await.unwrap();
    for path in ["/missing", "/plain", "/plain/child", "/free", "/queue", "/group"] {
        let found = inspect(&conn, path).await.unwrap();
        assert!(found.is_none(), "{path}: {found:?}");
    }
}

#[tokio::test]
async fn an_unreadable_or_bad_path_is_an_error() {
    let conn = MemoryConn::new();
    let _guard = Lock::new(conn.clone(), PATH).acquire().await.unwrap();
    conn.set_acl(PATH, [Acl::world(Perms::DELETE)], Version::Any).await.unwrap();
    assert_eq!(inspect(&conn, PATH).await.unwrap_err().kind(), ErrorKind::NoAuth);
    assert_eq!(inspect(&conn, "app").await.unwrap_err().kind(), ErrorKind::BadPath);
}

#[tokio::test]
async fn only_the_chosen_kinds_cost_requests() {
    let conn = MemoryConn::new();
    let election = Election::new(conn.clone(), PATH).with_layout(Layout::Vitess);
    let _leader = election.campaign().await.unwrap();
    let spy = Spy::new(conn);
    assert!(inspect_only(&spy, PATH, &[RecipeKind::Lock]).await.unwrap().is_none());
    assert_eq!(spy.take().len(), 1);
    let found = inspect_only(&spy, PATH, &[RecipeKind::Election]).await.unwrap();
    assert!(matches!(found, Some(RecipeState::Election(_))), "{found:?}");
}
