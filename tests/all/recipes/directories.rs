//! The directory that a recipe creates: its data stays, and without data it is removed after its last use.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use zkcells::fault::OpKind;
use zkcells::recipes::{
    Barrier, Counter, DoubleBarrier, Election, Layout, Lock, RwLock, Semaphore,
};
use zkcells::{
    Acl, CacheOptions, CachedConn, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept,
    MemoryConn, MemoryEnsemble, Mode, MountedConn, Multi, Perms, SessionOptions, SessionState,
    Version, ZkConn, tree,
};
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::fresh_root;

use crate::support::servers::nyc;
use crate::support::table::Table;
use crate::support::until;

/// Longer than the pause between two attempts to remove a directory, and than a container lives.
const MINUTES: Duration = Duration::from_secs(200);
const MOMENT: Duration = Duration::from_millis(10);

/// Each recipe that removes a directory, with that directory.
const RECIPES: [(&str, &str); 9] = [
    ("lock", "/l"),
    ("read", "/l"),
    ("curator lock", "/l"),
    ("vitess lock", "/l"),
    ("latch", "/l"),
    ("vitess election", "/l/candidates"),
    ("curator semaphore", "/l/leases"),
    ("curator semaphore", "/l/locks"),
    ("barrier", "/l"),
];

/// Holds `/l` with `recipe`, until the result is dropped.
async fn hold(conn: &MemoryConn, recipe: &str) -> Box<dyn Send> {
    let lock = Lock::new(conn.clone(), "/l");
    let election = Election::new(conn.clone(), "/l");
    let guard = match recipe {
        "lock" => lock.acquire(),
        "read" => RwLock::new(conn.clone(), "/l").read(),
        "curator lock" => lock.with_layout(Layout::Curator).acquire(),
        "kazoo lock" => lock.with_layout(Layout::Kazoo).acquire(),
        "vitess lock" => lock.with_layout(Layout::Vitess).acquire(),
        "latch" => election.with_layout(Layout::CuratorLatch).campaign(),
        "vitess election" => election.with_layout(Layout::Vitess).campaign(),
        "topo election" => election.with_layout(Layout::VitessTopo).campaign(),
        "election" => election.campaign(),
        "curator semaphore" => {
            Semaphore::new(conn.clone(), "/l", 1).with_layout(Layout::Curator).acquire()
        }
        _ => {
            let inside = DoubleBarrier::new(conn.clone(), "/l", "a", 1).enter().await.unwrap();
            // A party that is only dropped would leave this node.
            conn.delete("/l/ready", Version::Any).await.unwrap();
            return Box::new(inside);
        }
    };
    Box::new(guard.await.unwrap())
}

async fn exists(conn: &MemoryConn, path: &str) -> bool {
    conn.exists(path).await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn an_unused_directory_is_removed_at_once() {
    for (recipe, dir) in RECIPES {
        let conn = MemoryConn::new();
        let held = hold(&conn, recipe).await;
        sleep(MINUTES).await;
        assert!(exists(&conn, dir).await, "{recipe}");
        drop(held);
        sleep(MOMENT).await;
        assert!(!exists(&conn, dir).await, "{recipe}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_stays_if_it_was_changed_or_replaced() {
    for (recipe, dir) in RECIPES {
        for change in ["data", "acl", "replaced", "replaced with data"] {
            let conn = MemoryConn::new();
            let held = hold(&conn, recipe).await;
            let data = if change.ends_with("data") { "42" } else { "" };
            match change {
                "data" => drop(conn.set(dir, data, Version::Any).await.unwrap()),
                "acl" => drop(conn.set_acl(dir, Acl::open(), Version::Any).await.unwrap()),
                _ => {
                    tree::remove_all(&conn, dir).await.unwrap();
                    conn.create(dir, data, Mode::Persistent).await.unwrap();
                }
            }
            drop(held);
            sleep(MINUTES).await;
            let node = conn.get_opt(dir).await.unwrap();
            assert_eq!(node.map(|node| node.data), Some(data.into()), "{recipe}: {change}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_replaces_the_directory_during_its_removal_stays() {
    let other = MemoryConn::new();
    let conn = other.ensemble().connect();
    let lock = Lock::new(conn.clone(), "/l");
    lock.acquire().await.unwrap().release().await;
    conn.delay(Duration::from_secs(1));
    drop(lock);
    // The directory has been read, and the reply is on its way.
    sleep(MOMENT).await;
    let replace = Multi::new().delete("/l", Version::Any).create("/l", "42", Mode::Persistent);
    other.multi(replace).await.unwrap();
    // Now it has had as many children as the directory.
    drop(hold(&other, "lock").await);
    sleep(MINUTES).await;
    assert_eq!(other.get("/l").await.unwrap().data, "42");
}

#[tokio::test(start_paused = true)]
async fn other_layouts_recognize_a_replacement_by_its_number_of_creates() {
    let other = MemoryConn::new();
    let conn = other.ensemble().connect();
    let lock = Lock::new(conn.clone(), "/l").with_layout(Layout::Curator);
    lock.acquire().await.unwrap().release().await;
    conn.delay(Duration::from_secs(1));
    drop(lock);
    sleep(MOMENT).await;
    let replace = Multi::new().delete("/l", Version::Any).create("/l", "42", Mode::Persistent);
    other.multi(replace).await.unwrap();
    sleep(MINUTES).await;
    assert_eq!(other.get("/l").await.unwrap().data, "42");
}

#[tokio::test(start_paused = true)]
async fn a_counter_at_the_path_of_its_lock_never_repeats_a_range() {
    let conn = MemoryConn::new();
    for start in [1, 11] {
        let guard = Lock::new(conn.clone(), "/ids").acquire().await.unwrap();
        let range = Counter::new(conn.clone(), "/ids").reserve(10).await.unwrap();
        assert_eq!(*range.start(), start);
        guard.release().await;
        sleep(MINUTES).await;
    }
}

#[tokio::test(start_paused = true)]
async fn directories_that_others_rely_on_stay() {
    for recipe in ["kazoo lock", "topo election", "election"] {
        let conn = MemoryConn::new();
        drop(hold(&conn, recipe).await);
        sleep(MINUTES).await;
        assert!(exists(&conn, "/l").await, "{recipe}");
    }
    let conn = MemoryConn::new();
    conn.create("/l", "", Mode::Persistent).await.unwrap();
    drop(hold(&conn, "lock").await);
    Lock::new(conn.clone(), "/parent/l").acquire().await.unwrap().release().await;
    sleep(MINUTES).await;
    assert!(exists(&conn, "/l").await && exists(&conn, "/parent").await);
}

#[tokio::test(start_paused = true)]
async fn a_lock_keeps_its_directory_between_acquires() {
    let conn = MemoryConn::new();
    let lock = Lock::new(conn.clone(), "/l");
    lock.acquire().await.unwrap().release().await;
    sleep(MINUTES).await;
    assert!(exists(&conn, "/l").await);
    drop(lock);
    sleep(MOMENT).await;
    assert!(!exists(&conn, "/l").await);
}

#[tokio::test(start_paused = true)]
async fn a_private_barrier_is_removed_despite_its_own_writes() {
    let conn = MemoryConn::new();
    let acl = [Acl::world(Perms::READ | Perms::WRITE)];
    let barrier = DoubleBarrier::new(conn.clone(), "/l", "a", 1).with_acl(acl);
    barrier.enter().await.unwrap().exit().await.unwrap();
    assert!(conn.exists("/l").await.unwrap().unwrap().version > 0);
    drop(barrier);
    sleep(MOMENT).await;
    assert!(!exists(&conn, "/l").await);
}

#[tokio::test(start_paused = true)]
async fn the_removal_outlasts_other_contenders_an_outage_and_an_expiry() {
    let other = MemoryConn::new();
    let conn = other.ensemble().connect();
    let held = hold(&conn, "lock").await;
    let mut waiter = Lock::new(other.clone(), "/l").acquire();
    assert!((&mut waiter).until_stalled().is_none());
    drop(held);
    let guard = waiter.await.unwrap();
    sleep(MOMENT).await;
    conn.lose_connection();
    guard.release().await;
    sleep(MINUTES).await;
    assert!(exists(&other, "/l").await);
    conn.accept();
    sleep(MINUTES).await;
    assert!(!exists(&other, "/l").await);
}

#[tokio::test(start_paused = true)]
async fn a_directory_in_use_costs_its_creator_no_write() {
    let conn = MemoryConn::new();
    let held = hold(&conn, "lock").await;
    let (waiter, _) = conn.create("/l/lock-", "", Mode::EphemeralSequential).await.unwrap();
    drop(held);
    sleep(MOMENT).await;
    let (_, first) = conn.create("/first", "", Mode::Persistent).await.unwrap();
    sleep(MINUTES).await;
    let (_, second) = conn.create("/second", "", Mode::Persistent).await.unwrap();
    assert_eq!(second.czxid, first.czxid + 1);
    conn.delete(waiter, Version::Any).await.unwrap();
    sleep(MINUTES).await;
    assert!(!exists(&conn, "/l").await);
}

#[tokio::test(start_paused = true)]
async fn a_directory_with_a_child_of_the_application_is_given_up() {
    let mut table = Table::default();
    for (recipe, dir) in RECIPES {
        for mode in [Mode::Persistent, Mode::PersistentSequential, Mode::Ephemeral] {
            // That is what a party looks like.
            if recipe == "barrier" && mode == Mode::Ephemeral {
                continue;
            }
            let conn = MemoryConn::new();
            let other = conn.ensemble().connect();
            let held = hold(&conn, recipe).await;
            other.create(format!("{dir}/child"), "", mode).await.unwrap();
            drop(held);
            sleep(MOMENT).await;
            // From now on, each request is counted.
            conn.delay(MOMENT);
            sleep(MINUTES).await;
            table.check((recipe, dir, mode), conn.fault_counts().delayed, 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn close_removes_the_directories_that_are_unused() {
    let mut table = Table::default();
    for (recipe, dir) in RECIPES {
        let conn = MemoryConn::new();
        let other = conn.ensemble().connect();
        let held = hold(&conn, recipe).await;
        conn.delay(MOMENT);
        drop(held);
        conn.close().await.unwrap();
        table.check((recipe, dir), exists(&other, dir).await, false);
    }
}

#[tokio::test(start_paused = true)]
async fn close_neither_needs_a_dropped_lock_nor_waits_for_the_next_retry() {
    let conn = MemoryConn::new();
    let other = conn.ensemble().connect();
    let kept = Lock::new(conn.clone(), "/kept");
    kept.acquire().await.unwrap().release().await;
    let held = hold(&conn, "read").await;
    let reader = hold(&other, "read").await;
    drop(held);
    sleep(MOMENT).await;
    drop(reader);
    let closed = conn.close();
    assert_eq!(conn.exists("/").await.unwrap_err().kind(), ErrorKind::Closed);
    // It continues although it is not awaited.
    sleep(MOMENT).await;
    assert!(!exists(&other, "/kept").await && !exists(&other, "/l").await);
    closed.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_removal_does_not_extend_the_time_limit_of_close() {
    let silence = |conn: &MemoryConn| conn.delay(MINUTES);
    let faults: [(fn(&MemoryConn), _); 2] =
        [(silence, Duration::from_secs(2)), (MemoryConn::lose_connection, MOMENT)];
    for (fault, limit) in faults {
        let conn = MemoryConn::new();
        let session = conn.session("/").await.unwrap();
        let _held = hold(&conn, "lock").await;
        fault(&conn);
        timeout(limit, conn.close()).await.unwrap().unwrap();
        assert_eq!(session.state(), SessionState::Closed);
    }
}

/// The ways in which an application makes sure that a node exists.
const CREATES: [&str; 5] = ["ensure_path", "create", "create_all", "create_many", "retry_change"];

async fn create_if_missing(conn: &dyn Conn, call: &str, path: &str) {
    let created = match call {
        "ensure_path" => tree::ensure_path(conn, path).await,
        "create" => conn.create(path, "", Mode::Persistent).await.map(drop),
        "create_all" => tree::create_all(conn, path, "", Mode::Persistent).await.map(drop),
        "create_many" => tree::create_many(conn, [(path, "")], Mode::Persistent).await.map(drop),
        _ => {
            let change =
                conn.retry_change(path, Mode::Persistent, |old| Ok(old.is_none().then_some("")));
            change.await.map(drop)
        }
    };
    assert!(created.err().is_none_or(|err| err.kind() == ErrorKind::NodeExists), "{call}");
}

#[tokio::test(start_paused = true)]
async fn a_directory_stays_if_the_application_creates_it_too() {
    let mut table = Table::default();
    for (recipe, dir) in RECIPES {
        for call in CREATES {
            let conn = MemoryConn::new();
            let held = hold(&conn, recipe).await;
            let mounted = MountedConn::new(conn.clone(), "/");
            create_if_missing(&CachedConn::new(mounted, CacheOptions::default()), call, dir).await;
            drop(held);
            sleep(MINUTES).await;
            table.check((recipe, dir, call), exists(&conn, dir).await, true);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_create_at_any_moment_of_a_lock_leaves_its_node() {
    let mut table = Table::default();
    for call in CREATES {
        for half_trips in 0..16 {
            let conn = MemoryConn::new();
            conn.delay(2 * MOMENT);
            let cycle = async { drop(hold(&conn, "lock").await) };
            let create = async {
                sleep(half_trips * MOMENT).await;
                create_if_missing(&conn, call, "/l").await;
            };
            tokio::join!(cycle, create);
            sleep(MINUTES).await;
            let children = conn.exists("/l").await.unwrap().map(|stat| stat.num_children);
            table.check((call, half_trips), children, Some(0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_create_of_another_recipe_does_not_keep_a_directory() {
    let conn = MemoryConn::new();
    conn.delay(MOMENT);
    let readers = join_all([hold(&conn, "read"), hold(&conn, "read")]).await;
    Barrier::new(conn.clone(), "/l").set().await.unwrap_err();
    drop(readers);
    sleep(MINUTES).await;
    assert!(!exists(&conn, "/l").await);
}

#[tokio::test(start_paused = true)]
async fn a_pending_removal_does_not_keep_its_connection_open() {
    let other = MemoryConn::new();
    let conn = other.ensemble().connect();
    let session = conn.session("/").await.unwrap();
    let held = hold(&conn, "lock").await;
    other.create("/l/lock-", "", Mode::EphemeralSequential).await.unwrap();
    drop((held, conn));
    sleep(MOMENT).await;
    assert_eq!(session.state(), SessionState::Closed);
}

#[tokio::test(start_paused = true)]
async fn names_without_an_id_keep_their_directory_after_an_interruption() {
    for (recipe, stays) in [("vitess lock", true), ("lock", false)] {
        let conn = MemoryConn::new();
        let held = hold(&conn, recipe).await;
        conn.cut();
        drop(held);
        sleep(MINUTES).await;
        assert_eq!(exists(&conn, "/l").await, stays, "{recipe}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_is_removed_after_a_lost_reply_or_a_cancelled_create() {
    let conn = MemoryConn::new();
    let faulty = conn.clone();
    let mut is_armed = true;
    let lossy = Intercept::new(Arc::new(conn.clone())).on(move |request| {
        if request.op.is_write() && request.path == "/l" && std::mem::take(&mut is_armed) {
            faulty.swallow_reply(OpKind::Create);
        }
        None
    });
    Lock::new(lossy, "/l").acquire().await.unwrap().release().await;
    sleep(MINUTES).await;
    assert_eq!(conn.fault_counts().swallowed, 1);
    assert!(!exists(&conn, "/l").await);
    conn.delay(Duration::from_secs(1));
    for millis in (500..5000).step_by(500) {
        let acquire = Lock::new(conn.clone(), "/l").acquire();
        drop(timeout(Duration::from_millis(millis), acquire).await);
        sleep(MINUTES).await;
        assert!(!exists(&conn, "/l").await, "cancelled after {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_is_removed_if_an_outage_hides_the_reply_to_its_create() {
    let other = MemoryConn::new();
    let conn = other.ensemble().connect();
    conn.delay(Duration::from_secs(1));
    let acquire = tokio::spawn(Lock::new(conn.clone(), "/l").acquire().within(MINUTES / 2));
    while !exists(&other, "/l").await {
        sleep(MOMENT).await;
    }
    conn.lose_connection();
    acquire.await.unwrap().unwrap_err();
    sleep(MINUTES).await;
    assert!(exists(&other, "/l").await);
    conn.accept();
    sleep(MINUTES).await;
    assert!(!exists(&other, "/l").await);
}

#[tokio::test(start_paused = true)]
async fn a_creator_that_may_not_delete_gives_up() {
    let conn = MemoryConn::new();
    let acl = vec![Acl::world(Perms::READ | Perms::CREATE)];
    conn.create("/p", "", CreateOptions::default().with_acl(acl)).await.unwrap();
    Lock::new(conn.clone(), "/p/l").acquire().await.unwrap().release().await;
    sleep(MOMENT).await;
    let (_, first) = conn.create("/first", "", Mode::Persistent).await.unwrap();
    sleep(MINUTES).await;
    let (_, second) = conn.create("/second", "", Mode::Persistent).await.unwrap();
    assert!(exists(&conn, "/p/l").await && second.czxid == first.czxid + 1);
}

#[tokio::test(start_paused = true)]
async fn contended_locks_for_many_keys_leave_no_node() {
    let ensemble = MemoryEnsemble::new();
    let conns = [ensemble.connect(), ensemble.connect()];
    for key in 0..10_000 {
        let path = format!("/keys/{key}");
        let holder = Lock::new(conns[key % 2].clone(), &path).acquire().await.unwrap();
        let mut waiter = Lock::new(conns[1 - key % 2].clone(), &path).acquire();
        assert!((&mut waiter).until_stalled().is_none());
        holder.release().await;
        let next = waiter.await.unwrap();
        sleep(MOMENT).await;
        if key % 100 == 0 {
            conns[0].cut();
        }
        next.release().await;
    }
    sleep(MINUTES).await;
    assert_eq!(conns[0].children("/keys").await.unwrap().names, [""; 0]);
}

#[tokio::test]
async fn a_real_server_removes_unused_directories_and_keeps_data() {
    let conn = Arc::new(ZkConn::new(&nyc(), SessionOptions::default()).unwrap());
    let root = format!("/{}", fresh_root());
    let cycles = (0..20).map(async |key| {
        let path = format!("{root}/{key}");
        let guard = Lock::new(conn.clone(), &path).acquire().await.unwrap();
        if key == 7 {
            conn.set(&path, "42", Version::Any).await.unwrap();
        }
        guard.release().await;
    });
    join_all(cycles).await;
    until("the removals", || async { conn.children(&root).await.unwrap().names == ["7"] }).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_of_zk2topo_creates_only_its_container() {
    let conn = MemoryConn::new();
    conn.create("/shard", "", Mode::Persistent).await.unwrap();
    let lock = |path| Lock::new(conn.clone(), path).with_layout(Layout::VitessTopo);
    let err = lock("/shrad/locks").acquire().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode, "{err}");
    assert!(err.to_string().contains("/shrad") && !exists(&conn, "/shrad").await, "{err}");
    // An empty `locks` would keep a deleted shard in Vitess's listings, so the servers must delete it after a crash.
    let crashed = conn.ensemble().connect();
    let lock = Lock::new(crashed.clone(), "/shard/locks").with_layout(Layout::VitessTopo);
    let _guard = lock.acquire().await.unwrap();
    crashed.lose_connection();
    sleep(MINUTES).await;
    assert!(!exists(&conn, "/shard/locks").await);
}

mod real_time {
    use tokio::time::Instant;
    use zkcells::{Cells, MetaConn};
    use zkcells_test_server::Server;

    use super::*;
    use crate::support::link::{Fault, Link};

    #[tokio::test]
    async fn closing_a_cell_of_a_shared_session_removes_its_directories() {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let other = server.ensemble().connect();
        let addr = server.address().to_string();
        let cells = Cells::builder().cell("nyc", &addr).cell("sjc", &addr);
        let conn = MetaConn::new(cells.build().unwrap());
        let parents = ["/zk/nyc", "/zk/sjc"];
        for parent in parents {
            tree::ensure_path(&other, parent).await.unwrap();
            for key in 0..20 {
                let lock = Lock::new(conn.clone(), format!("{parent}/{key}"));
                lock.acquire().await.unwrap().release().await;
            }
        }
        conn.close().await.unwrap();
        for parent in parents {
            assert_eq!(other.children(parent).await.unwrap().names, [""; 0]);
        }
    }

    #[tokio::test]
    async fn close_gives_up_on_a_silent_server_after_two_seconds() {
        let link = Link::port().await;
        let lock = Lock::new(link.conn(), "/l");
        lock.acquire().await.unwrap().release().await;
        link.fail(Fault::Silent);
        let start = Instant::now();
        link.conn().close().await.unwrap();
        assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
    }
}
