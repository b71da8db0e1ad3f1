//! A root must exist. Only on an empty ensemble is it created without a request for the root itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use zkcells::conn::plumbing::Op;
use zkcells::recipes::{Barrier, Counter, Group};
use zkcells::view::{self, ViewOptions};
use zkcells::{
    Conn, ConnExt as _, ErrorKind, Intercept, MemoryConn, MemoryEnsemble, Mode, MountedConn, Multi,
    SessionOptions, ZkConn, tree, wildcard,
};
use zkcells_test_server::Server;
use zkcells_testkit::UntilStalled as _;

use crate::support::soon;
use crate::support::table::Table;
use crate::tree::permissions::{CALLS, as_cell, call};

#[tokio::test]
async fn helpers_and_recipes_create_a_root_only_on_an_empty_ensemble() {
    let refused = Err(ErrorKind::NoCellRoot);
    let mut table = Table::default();
    for name in CALLS.into_iter().chain(["ShardLock"]) {
        for (other, expected) in [("/zk", Ok(())), ("/zk/sjc", refused), ("/kafka", refused)] {
            // What the connection has seen earlier must not matter.
            for earlier in ["nothing", "an empty ensemble", "the root"] {
                let admin = MemoryConn::new();
                let conn = as_cell(admin.ensemble().connect());
                if earlier == "the root" {
                    tree::ensure_path(&admin, "/zk/nyc").await.unwrap();
                }
                if earlier != "nothing" {
                    conn.exists("/zk/nyc/a").await.unwrap();
                }
                if earlier == "the root" {
                    tree::remove_all(&admin, "/zk").await.unwrap();
                }
                tree::ensure_path(&admin, other).await.unwrap();
                let result =
                    call(name, conn, "/zk/nyc/a", Vec::new()).await.map_err(|err| err.kind());
                let has_root = admin.exists("/zk/nyc").await.unwrap().is_some();
                table.check(
                    (name, other, earlier),
                    (result, has_root),
                    (expected, expected.is_ok()),
                );
            }
        }
    }
}

/// To a client, an ensemble that was replaced looks like an expiry and a missing root.
#[tokio::test(start_paused = true)]
async fn a_root_counts_as_seen_only_in_the_session_that_saw_it() {
    let mut table = Table::default();
    for top in ["/zk/nyc", ""] {
        for (deleted, expected) in [("/zk/nyc/a", Ok(())), ("/zk", Err(ErrorKind::NoCellRoot))] {
            let admin =
                MemoryEnsemble::from_json(r#"{"/kafka": "", "/zk/nyc/a": ""}"#).unwrap().connect();
            let link = Arc::new(admin.ensemble().connect());
            let conn: Arc<dyn Conn> = match top {
                "" => Arc::new(MountedConn::new(link.clone(), "/zk/nyc")),
                _ => Arc::new(as_cell(link.clone())),
            };
            let path = format!("{top}/a");
            let path = path.as_str();
            let mut waiter = Box::pin(async { Barrier::new(conn.clone(), path).wait().await });
            assert!(waiter.as_mut().until_stalled().is_none());
            link.lose_connection();
            let queued = conn.exists(path).start();
            link.expire();
            tree::remove_all(&admin, deleted).await.unwrap();
            link.accept();
            for (name, result) in [
                ("a queued read", queued.await.map(drop)),
                ("Barrier", soon("the waiter", waiter).await),
                ("Counter", Counter::new(conn.clone(), path).get().await.map(drop)),
                ("Group", Group::new(conn.clone(), path).members().await.map(drop)),
                ("watch_tree", conn.watch_tree(path).await.map(drop)),
            ] {
                let result = result.map_err(|err| err.kind());
                table.check((name, path, deleted), result, expected);
            }
        }
    }
}

#[tokio::test]
async fn a_chroot_is_checked_again_in_a_new_session() {
    for (deleted, expected) in [("/app/a", Ok(())), ("/app", Err(ErrorKind::NoCellRoot))] {
        let server = Server::memory().with_tree(r#"{"/app/a": ""}"#).unwrap();
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let conn =
            ZkConn::new(&format!("{}/app", server.address()), SessionOptions::default()).unwrap();
        let _watch = conn.watch_tree("/a").await.unwrap();
        let session = conn.session("/").await.unwrap();
        assert!(server.expire(session.id()));
        soon("the expiry", session.lost()).await;
        tree::remove_all(&server.ensemble().connect(), deleted).await.unwrap();
        assert_eq!(conn.watch_tree("/a").await.map(drop).map_err(|err| err.kind()), expected);
    }
}

#[tokio::test]
async fn the_check_costs_one_request_per_session_and_no_round_trip() {
    let link = Arc::new(MemoryEnsemble::from_json(r#"{"/zk/nyc": ""}"#).unwrap().connect());
    let sent = Arc::new(AtomicUsize::new(0));
    let count = sent.clone();
    let conn = as_cell(Intercept::new(link.clone()).on(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        None
    }));
    for _ in 0..2 {
        for requests in [2, 1] {
            let read = conn.exists("/zk/nyc/a").start();
            assert_eq!(sent.swap(0, Ordering::Relaxed), requests);
            assert_eq!(read.await.unwrap(), None);
            assert_eq!(sent.load(Ordering::Relaxed), 0);
        }
        link.expire();
    }
}

#[tokio::test]
async fn a_recipe_at_a_missing_root_does_not_create_it() {
    let mut table = Table::default();
    let recipes = CALLS.into_iter().filter(|name| name.starts_with(char::is_uppercase));
    for name in recipes.chain(["ShardLock"]) {
        let admin = MemoryEnsemble::from_json(r#"{"/kafka": ""}"#).unwrap().connect();
        let result = call(name, as_cell(admin.ensemble().connect()), "/zk/nyc", Vec::new()).await;
        let top = admin.exists("/zk").await.unwrap();
        if result.is_ok() || top.is_some() {
            table.fail(name, (result, top), "an error, and no /zk");
        }
    }
}

#[tokio::test]
async fn the_first_writes_into_a_cell_keep_their_order() {
    for creates_root in [true, false] {
        let conn = as_cell(MemoryConn::new());
        let _root = creates_root.then(|| conn.create("/zk/nyc", "", Mode::Persistent).start());
        let parent = conn.multi(Multi::new().create("/zk/nyc/conf", "", Mode::Persistent)).start();
        let child = conn.create("/zk/nyc/conf/a", "", Mode::Persistent).start();
        let ready = conn.create("/zk/nyc/ready", "", Mode::Persistent).start();
        let applied = [ready.await.is_ok(), child.await.is_ok(), parent.await.is_ok()];
        assert_eq!(applied, [creates_root; 3]);
    }
}

#[tokio::test]
async fn a_mount_does_not_create_the_root_of_its_cell() {
    let ensemble = MemoryEnsemble::from_json(r#"{"/kafka": ""}"#).unwrap();
    let mount = MountedConn::new(as_cell(ensemble.connect()), "/zk/nyc/app");
    let err = mount.create("/", "", Mode::Persistent).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoCellRoot);
    assert_eq!(ensemble.connect().exists("/zk").await.unwrap(), None);
}

#[tokio::test]
async fn a_mount_above_the_cells_reports_a_missing_node_as_missing() {
    for (top, path) in [("/", "/zk/nyc/a/b"), ("/zk", "/nyc/a/b")] {
        let mount = MountedConn::new(as_cell(MemoryConn::new()), top);
        assert_eq!(mount.exists(path).await.unwrap(), None, "{top}");
        tree::create_all(&mount, path, "", Mode::Persistent).await.unwrap();
    }
}

#[tokio::test]
async fn a_missing_mount_does_not_look_empty() {
    let mount = MountedConn::new(MemoryConn::new(), "/app");
    for exists in [false, true] {
        if exists {
            mount.create("/", "", Mode::Persistent).await.unwrap();
        }
        let nodes = view::watch(mount.clone(), "/hosts/*", ViewOptions::default()).unwrap();
        let look_empty = [
            mount.exists("/hosts").await.is_ok(),
            wildcard::resolve(&mount, "/hosts/*").await.is_ok_and(|it| it.failed.is_empty()),
            soon("the view", nodes.ready()).await.is_ok_and(|failed| failed.is_empty()),
        ];
        assert_eq!(look_empty, [exists; 3], "exists, wildcard, view");
    }
}

/// Older followers can skip a create in a `multi`. Bulk creates need batches, with or without parents.
#[tokio::test]
async fn parents_are_not_created_in_a_multi() {
    let mut table = Table::default();
    for name in CALLS.into_iter().filter(|name| !name.ends_with("_many")) {
        let is_in_multi = Arc::new(AtomicBool::new(false));
        let seen = is_in_multi.clone();
        let conn = Intercept::new(Arc::new(MemoryConn::new())).on(move |request| {
            let Op::Multi(ops) = &request.op else { return None };
            seen.fetch_or(ops.iter().any(|op| *op.path() == "/a/b"), Ordering::Relaxed);
            None
        });
        call(name, conn, "/a/b/c", Vec::new()).await.unwrap();
        table.check(name, is_in_multi.load(Ordering::Relaxed), false);
    }
}

#[tokio::test]
async fn a_missing_chroot_is_neither_watched_nor_created_by_a_lock() {
    let server = Server::memory().with_tree(r#"{"/app": ""}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    for (chroot, exists) in [("/app", true), ("/typo", false)] {
        let conn = ZkConn::new(&format!("{}{chroot}", server.address()), SessionOptions::default())
            .unwrap();
        let nodes = view::watch(conn.clone(), "/hosts/*", ViewOptions::default()).unwrap();
        let is_ready = soon("the view", nodes.ready()).await.is_ok();
        let is_open = zkcells::recipes::Barrier::new(conn.clone(), "/frozen").wait().await.is_ok();
        let is_locked = call("Lock", conn, "/", Vec::new()).await.is_ok();
        assert_eq!([is_ready, is_open, is_locked], [exists; 3], "{chroot}");
    }
}
