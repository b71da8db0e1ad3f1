//! On an imitation of ClickHouse Keeper, each operation works, falls back, or names what is missing.

use std::fmt::Debug;
use std::time::Duration;

use futures::TryStreamExt as _;
use zkcells::recipes::{Lock, ShardLock};
use zkcells::tree::Aspects;
use zkcells::view::{TreeView, ViewOptions};
use zkcells::{
    CacheOptions, CachedConn, Conn as _, ConnExt as _, Error, ErrorKind, MemoryEnsemble, Mode,
    Multi, Version, tree,
};
use zkcells_change::SyncOptions;
use zkcells_data::archive::{self, BackupOptions, Format};
use zkcells_data::sources::{Subtree, diff};

use crate::support::changes;
use crate::support::command::{Outcome, Workdir};
use crate::support::keeper::{Flag, Keeper};
use crate::support::{soon, until};

const WRITABLE: &[Flag] = &[Flag::MultiRead, Flag::CreateWithStats];

#[track_caller]
fn assert_names<T: Debug>(result: Result<T, Error>, missing: &str) {
    let err = result.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Unsupported, "{err}");
    let text = err.to_string();
    assert!(text.contains("ClickHouse Keeper") && text.contains(missing), "{err}");
}

#[tokio::test]
async fn missing_operations_are_named_and_never_sent() {
    let keeper = Keeper::start(&[]).await;
    let conn = keeper.connect().await;
    assert_names(conn.create("/a", "", Mode::Persistent).await, "create_with_stats");
    assert_names(conn.multi(Multi::new().create("/a", "", Mode::Ephemeral)).await, "create2");
    assert_names(conn.create("/a", "", Mode::Container).await, "container");
    assert_names(conn.create("/a", "", Mode::Ttl(Duration::from_secs(1))).await, "create_ttl");
    assert_names(conn.ephemerals("/").await, "getEphemerals");
    let view = TreeView::new(conn, "/", ViewOptions::default()).unwrap();
    assert_names(soon("the view", view.ready()).await, "persistent_watches");
    assert_eq!(keeper.refused(), []);
}

#[tokio::test]
async fn reads_are_never_merged() {
    let keeper = Keeper::start(&[Flag::MultiRead]).await;
    // The last calls wait together for room, while the first show that nodes are small.
    let conn = zkcells::ZkConn::new(&keeper.address().to_string(), Default::default()).unwrap();
    let conn = zkcells::ScopedConn::new(conn).with_timeout(crate::support::LIMIT);
    futures::future::try_join_all((0..1100).map(|_| conn.children("/").start())).await.unwrap();
    assert_eq!(keeper.refused(), []);
}

#[tokio::test]
async fn reads_need_neither_multi_read_nor_persistent_watches() {
    let keeper = Keeper::start(&[]).await;
    tree::create_all(&keeper.direct(), "/a/b/c", "1", Mode::Persistent).await.unwrap();
    let conn = CachedConn::new(keeper.connect().await, CacheOptions::default());
    soon("the cache", conn.watched("/a")).await;
    assert_eq!(tree::walk(&conn, "/a").await.unwrap(), ["/a/b", "/a/b/c"]);
    assert_eq!(conn.get("/a/b/c").await.unwrap().data, "1");
    keeper.direct().set("/a/b/c", "2", Version::Any).await.unwrap();
    assert_eq!(conn.get("/a/b/c").await.unwrap().data, "2");
    assert_eq!(keeper.refused(), []);
}

#[tokio::test]
async fn views_work_with_persistent_watches() {
    let keeper = Keeper::start(&[Flag::PersistentWatches]).await;
    let view = TreeView::new(keeper.connect().await, "/a", ViewOptions::default()).unwrap();
    soon("the view", view.ready()).await.unwrap();
    keeper.direct().create("/a", "", Mode::Persistent).await.unwrap();
    until("the node", || async { view.get("/a").is_some() }).await;
    assert_eq!(keeper.refused(), []);
}

#[tokio::test]
async fn locks_need_neither_containers_nor_the_removal_of_watches() {
    let keeper = Keeper::start(WRITABLE).await;
    let first = keeper.connect().await;
    let second = keeper.connect().await;
    let one = Lock::new(first, "/locks/a");
    let other = Lock::new(second.clone(), "/locks/a");
    let guard = soon("the lock", one.acquire().into_future()).await.unwrap();
    assert!(other.try_acquire().await.unwrap().is_none());
    drop(second.exists_watch("/never").await.unwrap());
    let (next, _) = tokio::join!(soon("the next", other.acquire().into_future()), guard.release());
    let _held = next.unwrap();
    second.close().await.unwrap();
    let direct = keeper.direct();
    until("the end of the session", || async {
        !keeper.refused().is_empty() || direct.children("/locks/a").await.unwrap().names.is_empty()
    })
    .await;
    assert_eq!(keeper.refused(), []);
}

#[tokio::test]
async fn a_shard_lock_names_the_missing_counters() {
    let keeper = Keeper::start(WRITABLE).await;
    let lock = ShardLock::new(keeper.connect().await, "/shards");
    assert_names(soon("the error", lock.acquire().into_future()).await, "sequence counters");
}

#[tokio::test]
async fn a_counter_that_sets_have_falsified_is_neither_compared_nor_copied() {
    let keeper = Keeper::start(WRITABLE).await;
    let conn = keeper.connect().await;
    let other = MemoryEnsemble::new().connect();
    tree::create_all(&other, "/a/b", "", Mode::Persistent).await.unwrap();
    let here = Subtree::at(&conn, "/a").unwrap();
    let there = Subtree::at(&other, "/a").unwrap();
    let mut options = SyncOptions::default();
    changes::sync(&there, &here, &options).await.unwrap();
    changes::sync(&here, &there, &options).await.unwrap();
    for _ in 0..10 {
        conn.set("/a/b", "", Version::Any).await.unwrap();
    }
    let differences = diff(&here, &there, Aspects::default()).try_collect::<Vec<_>>();
    assert_names(differences.await, "sequence counters");
    // Keeper's counter is now behind, but looks ahead.
    other.create("/a/c", "", Mode::Persistent).await.unwrap();
    other.delete("/a/c", Version::Any).await.unwrap();
    assert_names(changes::sync(&there, &here, &options).await, "sequence counters");
    options.aspects.counters = false;
    changes::sync(&there, &here, &options).await.unwrap();
}

#[tokio::test]
async fn the_node_keeper_is_reserved_on_keeper_only() {
    let keeper = Keeper::start(WRITABLE).await;
    let conn = keeper.connect().await;
    let other = MemoryEnsemble::from_json(r#"{"/a": ""}"#).unwrap().connect();
    let here = Subtree::at(&conn, "/").unwrap();
    let there = Subtree::at(&other, "/").unwrap();
    let mut options = SyncOptions::default();
    options.aspects.counters = false;
    changes::sync(&there, &here, &options).await.unwrap();
    assert_eq!(conn.children("/").await.unwrap().names, ["a", "keeper", "zookeeper"]);
    changes::sync(&here, &there, &options).await.unwrap();
    assert_eq!(other.exists("/keeper").await.unwrap(), None);

    other.create("/keeper", "", Mode::Persistent).await.unwrap();
    for (source, expected) in [(&here, &["/", "/a"][..]), (&there, &["/", "/a", "/keeper"])] {
        let mut options = BackupOptions::default();
        let mut paths = Vec::new();
        options.format = Format::Jsonl;
        let saved = archive::backup(source, Vec::new(), options, |entry| {
            paths.push(entry.unwrap().path.to_string());
        });
        saved.await.unwrap();
        assert_eq!(paths, expected);
    }
}

/// Runs `zk` in `dir`, on another thread, because this thread serves `keeper`.
async fn zk_on(keeper: &Keeper, dir: &Workdir, args: &[&str]) -> Outcome {
    let mut command = dir.zk(&["--server", &keeper.address().to_string()]);
    command.args(args);
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    crate::support::command::outcome(output.unwrap().unwrap())
}

#[tokio::test]
async fn zip_leaves_out_the_node_keeper() {
    let keeper = Keeper::start(WRITABLE).await;
    let dir = Workdir::new("{}");
    keeper.direct().create("/a", "", Mode::Persistent).await.unwrap();
    assert_eq!(zk_on(&keeper, &dir, &["zip", "/", "all.zip"]).await.0, Some(0));
    let (_, paths, _) = zk_on(&keeper, &dir, &["unzip", "-n", "--no-acl", "all.zip", "/new"]).await;
    assert_eq!(paths, "create  /new\ncreate  /new/a\n");
}

#[tokio::test]
async fn a_copy_that_would_stop_again_advises_no_second_run() {
    let keeper = Keeper::start(WRITABLE).await;
    let dir = Workdir::new("{}");
    tree::create_all(&keeper.direct(), "/a/b/gone", "", Mode::Persistent).await.unwrap();
    keeper.direct().delete("/a/b/gone", Version::Any).await.unwrap();
    let (code, _, messages) =
        zk_on(&keeper, &dir, &["cp", "-r", "--allow-inconsistent", "/a", "/copy"]).await;
    assert_eq!(code, Some(1), "{messages}");
    assert!(messages.contains("--no-counters") && !messages.contains("again"), "{messages}");
    assert_eq!(keeper.direct().exists("/copy").await.unwrap(), None);
}
