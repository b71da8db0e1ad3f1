//! Input that could mean something harmful is refused, with the remedy in the message.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zkcells::recipes::{Election, Layout, Lock, QueueLock, RwLock};
use zkcells::view::{self, ViewOptions};
use zkcells::wildcard::Pattern;
use zkcells::{
    CacheOptions, Cells, Conn, ConnExt as _, ErrorKind, MemoryConn, Mode, MountedConn, Multi,
    Result, SessionOptions, Version, ZkConn, tree,
};
use zkcells_testkit::cells::fresh_root;

use crate::support::servers::nyc;

const WAIT: Duration = Duration::from_secs(5);

#[track_caller]
fn assert_refused<T>(result: Result<T>, remedy: &str) {
    let Err(err) = result else { panic!("expected a refusal with {remedy:?}") };
    assert!(matches!(err.kind(), ErrorKind::BadArguments | ErrorKind::Config), "{err}");
    assert!(err.to_string().contains(remedy), "{err}");
}

#[tokio::test]
async fn an_ephemeral_write_never_succeeds_on_the_node_of_another_session() {
    let crashed = MemoryConn::new();
    crashed.create("/me", "old", Mode::Ephemeral).await.unwrap();
    let conn = crashed.ensemble().connect();
    let mode = Mode::Ephemeral;
    assert_refused(tree::put(&conn, "/me", "new", mode).await, "PidNode");
    assert_refused(tree::put_many(&conn, [("/me", "new")], mode).await, "PidNode");
    assert_refused(tree::create_many(&conn, [("/me", "new")], mode).await, "PidNode");
    assert_refused(conn.retry_change("/me", mode, |_| Ok(Some("new"))).await, "PidNode");
    assert_eq!(conn.get("/me").await.unwrap().data, "old");
}

#[test]
fn the_global_cell_has_one_kind_of_key_and_one_root() {
    let builder = |config: serde_json::Value| {
        Cells::builder().config_json(config.to_string()).local_cell("nyc")
    };
    for both in [
        builder(json!({ "global": "a", "nyc-global": "b" })),
        builder(json!({ "global": "a", "sjc-global": "b" })),
        builder(json!({ "global": "a" })).cell("nyc-global", "memory:"),
        builder(json!({ "nyc-global": "a" })).cell("global", "memory:"),
        builder(json!({ "global": "a", "global:_zkocc": "b:1", "nyc-global:_zkocc": "c:1" })),
    ] {
        assert_refused(both.build(), "keep only one");
    }
    let beside = |nyc| builder(json!({ "nyc-global": nyc, "sjc-global": "b" })).build();
    assert_refused(beside(json!({ "addrs": "a", "root": "/" })), "the same root");
    assert_refused(beside(json!("a/chroot")), "the same root");
    let chrooted = builder(json!({ "nyc-global": "a/g", "sjc-global": "b/g" }));
    assert_refused(chrooted.global_addrs("c").build(), "the same root");
    beside(json!({ "addrs": "a", "root": "/zk/global" })).unwrap();
}

#[tokio::test]
async fn the_root_of_a_mount_or_a_chroot_cannot_be_deleted() {
    let connect = |hosts: String| ZkConn::new(&hosts, SessionOptions::default()).unwrap();
    let whole = connect(nyc());
    let root = format!("/{}", fresh_root());
    let mounted = MountedConn::new(whole.clone(), &root);
    let chrooted = connect(format!("{}{root}", nyc()));
    for conn in [&mounted as &dyn Conn, &chrooted] {
        tree::ensure_path(&whole, format!("{root}/a")).await.unwrap();
        assert_refused(tree::remove_all(conn, "/").await, "its children");
        conn.delete("/a", Version::Any).await.unwrap();
        assert_refused(conn.delete("/", Version::Any).await, "its children");
        assert_refused(conn.multi(Multi::new().delete("/", Version::Any)).await, "its children");
    }
    whole.delete(&root, Version::Any).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_queue_lock_is_refused_beside_the_holder_of_a_lock() {
    for layout in [Layout::Native, Layout::Kazoo, Layout::Curator, Layout::Zksync] {
        for name in ["/l/!-", "/l/z-"] {
            let conn = Arc::new(MemoryConn::new());
            let _held = Lock::new(conn.clone(), "/l").with_layout(layout).acquire().await.unwrap();
            let (node, _) = conn.create(name, "", Mode::EphemeralSequential).await.unwrap();
            let lock = QueueLock::new(conn, node);
            assert_refused(lock.turn().within(WAIT).await, "another directory");
            assert_refused(lock.acquire().within(WAIT).await, "another directory");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_refused_beside_the_holder_of_a_queue_lock() {
    let conn = Arc::new(MemoryConn::new());
    tree::ensure_path(&conn, "/l/backup").await.unwrap();
    let held = QueueLock::new(conn.clone(), "/l/backup").acquire().await.unwrap();
    let lock = Lock::new(conn, "/l");
    assert_refused(lock.acquire().within(WAIT).await, "another path");
    held.release().await;
    lock.acquire().await.unwrap().release().await;
}

#[tokio::test]
async fn a_reader_with_the_wrong_layout_does_not_report_an_election_without_a_leader() {
    for (used, wrong) in [
        (Layout::CuratorLatch, Layout::Native),
        (Layout::VitessTopo, Layout::Native),
        (Layout::Vitess, Layout::Kazoo),
    ] {
        let election = Election::new(MemoryConn::new(), "/e");
        let leader = election.clone().with_layout(used).campaign().await.unwrap();
        let reader = election.with_layout(wrong);
        let remedy = format!("the {used} layout");
        assert_refused(reader.leader().await, &remedy);
        assert_refused(reader.observe().next().await.unwrap(), &remedy);
        assert_refused(reader.contenders().await, &remedy);
        leader.release().await;
        assert_eq!(reader.leader().await.unwrap(), None);
    }
    let conn = MemoryConn::new();
    tree::create_all(&conn, "/e/n_", "", Mode::EphemeralSequential).await.unwrap();
    assert_refused(Election::new(conn, "/e").leader().await, "the curator layout");
}

#[tokio::test(start_paused = true)]
async fn default_names_are_refused_beside_a_contender_that_cannot_see_them() {
    for (stem, layout) in [
        ("a__lock__", "kazoo"),
        ("a__rlock__", "kazoo"),
        ("_c_a-latch-", "curator-latch"),
        ("_c_a-__WRIT__", "curator"),
        ("", "vitess-topo"),
    ] {
        let conn = Arc::new(MemoryConn::new());
        tree::create_all(&conn, format!("/l/{stem}"), "", Mode::EphemeralSequential).await.unwrap();
        let lock = Lock::new(conn.clone(), "/l");
        let shared = RwLock::new(conn.clone(), "/l");
        let remedy = format!("the {layout} layout");
        for limit in [Duration::ZERO, WAIT] {
            assert_refused(lock.acquire().within(limit).await, &remedy);
            assert_refused(shared.read().within(limit).await, &remedy);
            assert_refused(shared.write().within(limit).await, &remedy);
        }
        assert_eq!(conn.children("/l").await.unwrap().names.len(), 1);
    }
}

#[tokio::test]
async fn a_pattern_is_refused_where_it_would_be_ignored() {
    let options = ViewOptions::default().with_pattern(Pattern::new("/a/b").unwrap());
    assert_refused(view::watch(MemoryConn::new(), "/a/*", options), "with_pattern");
    assert_refused(CacheOptions::default().with_preload("/zk/*/config"), "each subtree");
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_an_outage_ends_does_not_look_like_a_taken_lock() {
    let conn = zkcells::MemoryConn::new();
    conn.lose_connection();
    let lock = zkcells::recipes::Lock::new(conn, "/free");
    let err = lock.acquire().within(std::time::Duration::from_secs(25)).await.unwrap_err();
    assert!(zkcells::internal::is_wait_for_servers(&err), "{err}");
}
