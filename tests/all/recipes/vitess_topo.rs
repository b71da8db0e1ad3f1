//! Recipes in the topology of today's Vitess, beside nodes that are written as `zk2topo` writes them.

use std::sync::Arc;
use std::time::Duration;

use zkcells::recipes::{
    Barrier, Counter, CyclicBarrier, DoubleBarrier, Election, Group, Layout, Lock, Queue,
    QueueLock, RwLock, Semaphore, ShardLock,
};
use zkcells::vitess::PERM_FILE;
use zkcells::{
    Acl, Conn, ConnExt as _, CreateOptions, ErrorKind, MemoryConn, Mode, Perms, Result, Version,
    ZkPath, tree,
};
use zkcells_testkit::{Spy, UntilStalled as _};

use crate::support::soon;
use crate::support::table::Table;

const KEYSPACE: &str = "/vt/keyspaces/commerce";
const SHARD: &str = "/vt/keyspaces/commerce/shards/0";
const NAMED: &str = "/vt/internal/named_locks/commerce/move";
const LIMIT: Duration = Duration::from_secs(600);

/// The data of a lock's node, as `topo.Lock.ToJSON` formats it.
const HOLDER: &str = r#"{
  "Action": "PlannedReparentShard",
  "HostName": "vtctld-1",
  "UserName": "vitess",
  "Time": "2027-01-10T11:00:00Z",
  "Options": {},
  "Status": "Running"
}"#;

/// Creates a node and its missing ancestors, like `CreateRecursive`.
async fn create_file(vitess: &MemoryConn, path: &str, data: &str, mode: Mode) -> ZkPath {
    tree::ensure_path(vitess, path.rsplit_once('/').unwrap().0).await.unwrap();
    let options = CreateOptions::from(mode).with_acl(vec![Acl::world(PERM_FILE)]);
    vitess.create(path, data, options).await.unwrap().0
}

/// Deletes a node and its empty ancestors below the root, like `Server.Delete` and `Unlock`.
async fn delete_file(vitess: &MemoryConn, path: &str) {
    let mut path = ZkPath::new(path).unwrap();
    while path != "/vt" && vitess.delete(&path, Version::Any).await.is_ok() {
        path = path.parent().unwrap();
    }
}

/// Queues for the lock of `dir`, like `Server.Lock`.
async fn enqueue(vitess: &MemoryConn, dir: &str) -> ZkPath {
    create_file(vitess, &format!("{dir}/locks/"), HOLDER, Mode::EphemeralSequential).await
}

/// Returns Vitess's connection to a topology with one shard.
async fn topology() -> MemoryConn {
    let vitess = MemoryConn::new();
    create_file(&vitess, "/vt/cells/zone1/CellInfo", "", Mode::Persistent).await;
    create_file(&vitess, &format!("{KEYSPACE}/Keyspace"), "", Mode::Persistent).await;
    create_file(&vitess, &format!("{SHARD}/Shard"), "8\u{1}", Mode::Persistent).await;
    vitess
}

/// Returns the path and the data of each node.
async fn nodes(conn: &MemoryConn) -> Vec<String> {
    let mut found = Vec::new();
    let mut unread = vec![ZkPath::new("/vt").unwrap()];
    while let Some(path) = unread.pop() {
        let names = conn.children(&path).await.unwrap().names;
        unread.extend(names.iter().map(|name| path.child(name)));
        found.push(format!("{path} {:?}", conn.get(&path).await.unwrap().data));
    }
    found.sort();
    found
}

async fn exists(conn: &MemoryConn, path: &str) -> bool {
    conn.exists(path).await.unwrap().is_some()
}

fn topo_lock(vitess: &MemoryConn, dir: &str) -> Lock {
    Lock::new(vitess.ensemble().connect(), format!("{dir}/locks")).with_layout(Layout::VitessTopo)
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Lock(Layout),
    TryLock(Layout),
    Read(Layout),
    Write(Layout),
    Elect(Layout),
    Permit(Layout),
    SetLimit,
    ShardLock,
    Join,
    DoubleBarrier,
    CyclicBarrier,
    Barrier,
    Count,
    Put,
}

/// All that must stay out of the directory of a Vitess lock.
const SLIPS: &[Call] = &[
    Call::Lock(Layout::Vitess),
    Call::Lock(Layout::Curator),
    Call::Lock(Layout::CuratorLatch),
    Call::Lock(Layout::Kazoo),
    Call::Lock(Layout::Zksync),
    Call::TryLock(Layout::Vitess),
    Call::Read(Layout::Native),
    Call::Read(Layout::Kazoo),
    Call::Write(Layout::Native),
    Call::Elect(Layout::Native),
    Call::Elect(Layout::Vitess),
    Call::Elect(Layout::VitessTopo),
    Call::Permit(Layout::Native),
    Call::Permit(Layout::Curator),
    Call::Permit(Layout::Kazoo),
    Call::SetLimit,
    Call::ShardLock,
    Call::Join,
    Call::DoubleBarrier,
    Call::CyclicBarrier,
    Call::Barrier,
    Call::Count,
    Call::Put,
];

async fn run(call: Call, conn: impl Conn, path: &str) -> Result<()> {
    match call {
        Call::Lock(layout) => Lock::new(conn, path).with_layout(layout).acquire().await.map(drop),
        Call::TryLock(layout) => {
            Lock::new(conn, path).with_layout(layout).try_acquire().await.map(drop)
        }
        Call::Read(layout) => RwLock::new(conn, path).with_layout(layout).read().await.map(drop),
        Call::Write(layout) => RwLock::new(conn, path).with_layout(layout).write().await.map(drop),
        Call::Elect(layout) => {
            Election::new(conn, path).with_layout(layout).campaign().await.map(drop)
        }
        Call::Permit(layout) => {
            Semaphore::new(conn, path, 2).with_layout(layout).try_acquire().await.map(drop)
        }
        Call::SetLimit => Semaphore::new(conn, path, 2).set_limit(3).await,
        Call::ShardLock => {
            ShardLock::new(conn, path).with_wait_time(Duration::ZERO).acquire().await.map(drop)
        }
        Call::Join => Group::new(conn, path).join("web", "").await.map(drop),
        Call::DoubleBarrier => DoubleBarrier::new(conn, path, "web", 1).enter().await.map(drop),
        Call::CyclicBarrier => CyclicBarrier::new(conn, path, 1).wait().await.map(drop),
        Call::Barrier => Barrier::new(conn, path).set().await,
        Call::Count => Counter::new(conn, path).add(1).await.map(drop),
        Call::Put => Queue::new(conn, path).put("job").await,
    }
}

/// Whether `result` is a refusal that names the layout, and the path of the lock of `dir`.
fn is_refusal(result: &Result<()>, dir: &str) -> bool {
    result.as_ref().is_err_and(|err| {
        let advice = err.detail().unwrap_or_default();
        err.kind() == ErrorKind::BadArguments
            && advice.contains("vitess-topo")
            && advice.contains(&format!("{dir}/locks"))
    })
}

/// Checks that `call` at `path` is refused, and leaves the topology as it was.
async fn check_refusal(table: &mut Table, call: Call, path: &str, dir: &str) {
    let vitess = topology().await;
    let before = nodes(&vitess).await;
    let result = soon("the refusal", run(call, vitess.ensemble().connect(), path)).await;
    let found = (is_refusal(&result, dir), nodes(&vitess).await == before);
    table.check((call, path, result), found, (true, true));
}

#[tokio::test]
async fn a_topo_lock_on_the_shard_itself_is_refused() {
    let mut table = Table::default();
    for call in [Call::Lock(Layout::VitessTopo), Call::TryLock(Layout::VitessTopo)] {
        for dir in [KEYSPACE, SHARD, NAMED] {
            check_refusal(&mut table, call, dir, dir).await;
        }
    }
}

#[tokio::test]
async fn other_recipes_and_layouts_are_refused_in_a_lock_of_vitess() {
    let mut table = Table::default();
    for &call in SLIPS {
        for dir in [KEYSPACE, SHARD, NAMED] {
            check_refusal(&mut table, call, &format!("{dir}/locks"), dir).await;
        }
    }
}

#[tokio::test]
async fn no_recipe_is_allowed_below_a_lock_of_vitess() {
    let mut table = Table::default();
    for &call in SLIPS.iter().chain(&[Call::Lock(Layout::Native)]) {
        for dir in [KEYSPACE, SHARD] {
            check_refusal(&mut table, call, &format!("{dir}/locks/nightly/backup"), dir).await;
        }
    }
    let other = run(Call::Lock(Layout::Native), topology().await, "/app/keyspaces/a/locks/b");
    other.await.unwrap();
}

#[tokio::test]
async fn a_semaphore_does_not_take_over_the_child_locks_of_a_shard() {
    let mut table = Table::default();
    for call in [Call::Permit(Layout::Native), Call::Permit(Layout::Curator), Call::SetLimit] {
        for dir in [KEYSPACE, SHARD, NAMED] {
            check_refusal(&mut table, call, dir, dir).await;
        }
    }
}

#[tokio::test]
async fn a_queue_lock_is_refused_in_a_lock_of_vitess() {
    let vitess = topology().await;
    let conn = vitess.ensemble().connect();
    let node = enqueue(&conn, SHARD).await;
    let result = QueueLock::new(conn, node).acquire().await.map(drop);
    assert!(is_refusal(&result, SHARD), "{result:?}");
}

#[tokio::test]
async fn any_recipe_can_use_another_path_named_locks() {
    let mut table = Table::default();
    for &call in SLIPS {
        let conn = topology().await;
        tree::ensure_path(&conn, "/vt/app").await.unwrap();
        let result = soon("the call", run(call, conn, "/vt/app/locks")).await;
        table.check(call, result.map_err(|err| err.to_string()), Ok(()));
    }
}

#[tokio::test]
async fn an_unreadable_sibling_is_treated_as_absent() {
    let vitess = topology().await;
    let private = [Acl::digest(Perms::ALL, "vitess", "secret")];
    vitess.set_acl(format!("{SHARD}/Shard"), private, Version::Any).await.unwrap();
    let result = run(Call::Lock(Layout::Curator), vitess, &format!("{SHARD}/locks")).await;
    assert!(result.is_ok(), "{result:?}");
}

#[tokio::test]
async fn only_a_possible_slip_reads_the_siblings() {
    let mut table = Table::default();
    let locks = format!("{SHARD}/locks");
    for (call, path, expected) in [
        (Call::Lock(Layout::VitessTopo), locks.as_str(), false),
        (Call::Lock(Layout::Native), locks.as_str(), false),
        (Call::Lock(Layout::Curator), "/vt/app/lock", false),
        (Call::Permit(Layout::Curator), "/vt/app", false),
        (Call::Lock(Layout::Curator), "/vt/app/locks", true),
    ] {
        let spy = Arc::new(Spy::new(topology().await));
        run(call, spy.clone(), path).await.unwrap();
        let has_read = spy.take().iter().any(|request| request.ends_with("/Shard"));
        table.check((call, path), has_read, expected);
    }
}

#[tokio::test]
async fn vitess_queues_behind_both_layouts_that_are_allowed() {
    for layout in [Layout::VitessTopo, Layout::Native] {
        for dir in [KEYSPACE, SHARD, NAMED] {
            let vitess = topology().await;
            let guard = topo_lock(&vitess, dir).with_layout(layout).acquire().await.unwrap();
            let theirs = enqueue(&vitess, dir).await;
            assert_eq!(guard.path().parent(), theirs.parent());
            assert!(guard.path().name() < theirs.name(), "{layout} at {dir}");
        }
    }
}

#[tokio::test]
async fn a_shard_that_is_deleted_during_a_hold_is_gone_after_the_release() {
    let vitess = topology().await;
    let guard = topo_lock(&vitess, SHARD).acquire().await.unwrap();
    delete_file(&vitess, &format!("{SHARD}/Shard")).await;
    guard.release().await;
    assert_eq!(vitess.children(KEYSPACE).await.unwrap().names, ["Keyspace"]);
}

#[tokio::test]
async fn a_keyspace_that_is_deleted_during_a_wait_is_gone_after_the_guard_is_dropped() {
    let vitess = topology().await;
    let theirs = enqueue(&vitess, SHARD).await;
    let lock = topo_lock(&vitess, SHARD);
    let mut waiter = lock.acquire();
    assert!((&mut waiter).until_stalled().is_none());
    delete_file(&vitess, &format!("{SHARD}/Shard")).await;
    delete_file(&vitess, &format!("{KEYSPACE}/Keyspace")).await;
    delete_file(&vitess, theirs.as_str()).await;
    drop(waiter.await.unwrap());
    let removal = async {
        while exists(&vitess, KEYSPACE).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    soon("the removal of the keyspace", removal).await;
    assert!(exists(&vitess, "/vt/keyspaces").await);
}

#[tokio::test]
async fn a_release_keeps_ancestors_that_are_in_use_or_outside_the_topology() {
    let vitess = topology().await;
    let with_data = "/vt/keyspaces/notes";
    vitess.create(with_data, "precious", Mode::Persistent).await.unwrap();
    let outside = "/vt/app/job";
    tree::ensure_path(&vitess, outside).await.unwrap();
    let before = nodes(&vitess).await;
    for dir in [KEYSPACE, SHARD, with_data, outside] {
        topo_lock(&vitess, dir).acquire().await.unwrap().release().await;
        assert_eq!(nodes(&vitess).await, before, "{dir}");
    }
}

#[tokio::test]
async fn a_free_named_lock_creates_and_removes_its_parents() {
    let vitess = topology().await;
    let lock = topo_lock(&vitess, NAMED);
    for _ in 0..2 {
        lock.try_acquire().await.unwrap().unwrap().release().await;
        assert!(!exists(&vitess, "/vt/internal").await);
    }
}

#[tokio::test]
async fn a_mistyped_shard_or_root_is_not_created() {
    let vitess = topology().await;
    let before = nodes(&vitess).await;
    for lock in [
        topo_lock(&vitess, "/vt/keyspaces/commerce/shards/1"),
        topo_lock(&vitess, "/vt/typo/internal/named_locks/move"),
        topo_lock(&vitess, "/internal/named_locks/move"),
        topo_lock(&vitess, NAMED).with_required_parent(),
    ] {
        assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::NoNode);
        assert_eq!(nodes(&vitess).await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_names_the_host_and_the_action_of_a_vitess_holder() {
    let vitess = topology().await;
    enqueue(&vitess, SHARD).await;
    let err = topo_lock(&vitess, SHARD).acquire().within(LIMIT).await.unwrap_err();
    assert!(err.to_string().ends_with("held by vtctld-1 for PlannedReparentShard"), "{err}");
}

#[tokio::test]
async fn a_lock_behind_a_candidate_of_vitess_is_not_advised_to_use_a_refused_layout() {
    let vitess = topology().await;
    create_file(&vitess, "/vt/elections/main/", "vtctld-1", Mode::EphemeralSequential).await;
    let lock = Lock::new(vitess.ensemble().connect(), "/vt/elections/main");
    let err = lock.acquire().await.unwrap_err();
    assert!(err.to_string().contains("use an election with the vitess-topo layout"), "{err}");
}
