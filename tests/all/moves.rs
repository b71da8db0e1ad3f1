//! Moves lose nothing: not to other clients, and not to a failure at any request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt as _, TryStreamExt as _};
use zkcells::conn::plumbing::{Op, Request};
use zkcells::tree::{self, ScanOptions, Subtree};
use zkcells::{
    Acl, Auth, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Intercept, MemoryConn,
    MemoryEnsemble, Mode, MultiOp, Pending, Perms, SessionOptions, Version, ZkConn, null,
};
use zkcells_change::{RenameOptions, Renamed};
use zkcells_testkit::cells::fresh_root;

use crate::support::servers::addrs;

async fn rename(from: (&dyn Conn, &str), to: (&dyn Conn, &str)) -> Result<Renamed, Error> {
    let source = Subtree::at(from.0, from.1)?;
    let target = Subtree::at(to.0, to.1)?;
    zkcells_change::rename(&source, &target, &RenameOptions::default(), |_| {}).await
}

async fn resume(from: &dyn Conn, to: &dyn Conn) {
    let source = Subtree::at(from, "/old").unwrap();
    let target = Subtree::at(to, "/new").unwrap();
    let mut options = RenameOptions::default();
    options.resume = true;
    zkcells_change::rename(&source, &target, &options, |_| {}).await.unwrap();
}

fn ann() -> SessionOptions {
    SessionOptions::default().with_auth(Auth::digest("ann", "password")).with_null_data()
}

/// Creates null data, a raised counter, a secret, and `extra` more nodes.
async fn plant(conn: &dyn Conn, top: &str, extra: usize) {
    tree::create_all(conn, format!("{top}/null"), null::data(), Mode::Persistent).await.unwrap();
    let (job, _) =
        conn.create(format!("{top}/job-"), "", Mode::PersistentSequential).await.unwrap();
    conn.delete(job, Version::Any).await.unwrap();
    let acl = vec![Acl::digest(Perms::ALL, "ann", "password")];
    for name in ["vault", "vault/key"] {
        let options = CreateOptions::default().with_acl(acl.clone());
        conn.create(format!("{top}/{name}"), "secret", options).await.unwrap();
    }
    let nodes = (0..extra).map(|n| (format!("{top}/many/{n:0>200}"), "x"));
    tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
}

async fn dump(conn: &dyn Conn, top: &str) -> BTreeMap<String, (Bytes, bool, Vec<Acl>, u32)> {
    let entries = tree::scan(conn, top, ScanOptions::default().including_acls()).map_ok(|entry| {
        let is_null = null::is_null(&entry.data);
        let counter = entry.stat.next_sequence();
        (entry.path.as_str()[top.len()..].into(), (entry.data, is_null, entry.acl, counter))
    });
    entries.try_collect().await.unwrap()
}

#[tokio::test]
async fn small_and_large_trees_arrive_exactly() {
    let real = ZkConn::new(&addrs("nyc"), ann()).unwrap();
    let memory = MemoryEnsemble::new().connect_with(ann());
    for conn in [&memory as &dyn Conn, &real] {
        for (extra, is_atomic) in [(900, true), (1200, false)] {
            let top = format!("/{}", fresh_root());
            let old = format!("{top}/old");
            let new = format!("{top}/a/new");
            plant(conn, &old, extra).await;
            let before = dump(conn, &old).await;
            let moved = rename((conn, &old), (conn, &new)).await.unwrap();
            assert_eq!((moved.nodes, moved.is_atomic), (before.len(), is_atomic));
            assert_eq!(dump(conn, &new).await, before);
            assert_eq!(conn.exists(&old).await.unwrap(), None);
            tree::remove_all(conn, &top).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_parent_that_forbids_new_children_is_moved_by_copying() {
    let conn = MemoryEnsemble::new().connect_with(ann());
    plant(&conn, "/old", 0).await;
    let acl = vec![Acl::world(Perms::READ | Perms::DELETE | Perms::ADMIN)];
    conn.set_acl("/old", acl, Version::Any).await.unwrap();
    let before = dump(&conn, "/old").await;
    assert!(!rename((&conn, "/old"), (&conn, "/new")).await.unwrap().is_atomic);
    assert_eq!(dump(&conn, "/new").await, before);
}

#[tokio::test]
async fn a_missing_delete_permission_is_found_before_copying() {
    let real = ZkConn::new(&addrs("nyc"), ann()).unwrap();
    let memory = MemoryEnsemble::new().connect_with(ann());
    for conn in [&memory as &dyn Conn, &real] {
        let top = format!("/{}", fresh_root());
        let target = MemoryEnsemble::new().connect_with(ann());
        let old = format!("{top}/old");
        plant(conn, &old, 0).await;
        for parent in [top.clone(), format!("{old}/vault")] {
            let acl = |perms| vec![Acl::digest(perms, "ann", "password")];
            conn.set_acl(&parent, acl(Perms::READ | Perms::ADMIN), Version::Any).await.unwrap();
            let before = dump(conn, &old).await;
            let err = rename((conn, &old), (&target, "/new")).await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::NoAuth);
            assert_eq!(target.exists("/new").await.unwrap(), None);
            assert_eq!(dump(conn, &old).await, before);
            conn.set_acl(&parent, acl(Perms::ALL), Version::Any).await.unwrap();
        }
        rename((conn, &old), (&target, "/new")).await.unwrap();
        tree::remove_all(conn, &top).await.unwrap();
    }
}

fn deletes_original(request: &Request) -> bool {
    let is_meant = |op: &MultiOp| matches!(op, MultiOp::Delete { path, .. } if *path == "/old");
    matches!(&request.op, Op::Multi(ops) if ops.iter().any(is_meant))
}

/// Writes of another client to the source. Each leaves "late" in the named node.
type Write = fn(&MemoryConn) -> Option<&'static str>;

fn set(conn: &MemoryConn) -> Option<&'static str> {
    conn.set("/old/null", "late", Version::Any).now_or_never()?.ok().map(|_| "null")
}

fn create(conn: &MemoryConn) -> Option<&'static str> {
    conn.create("/old/null/a", "late", Mode::Persistent).now_or_never()?.ok().map(|_| "null/a")
}

fn replace(conn: &MemoryConn) -> Option<&'static str> {
    conn.delete("/old/null", Version::Any).now_or_never()?.ok()?;
    conn.create("/old/null", "late", Mode::Persistent).now_or_never()?.ok().map(|_| "null")
}

#[tokio::test]
async fn a_write_before_any_request_of_a_move_is_kept() {
    let writes = [(set as Write, true), (create, true), (replace, false)];
    for (write, is_checked_by_delete) in writes {
        for is_one_conn in [true, false] {
            for moment in 0.. {
                let ensemble = MemoryEnsemble::new();
                let other = ensemble.connect_with(ann());
                let direct = ensemble.connect_with(ann());
                plant(&direct, "/old", 0).await;
                let (written, was_written) = std::sync::mpsc::channel();
                let mut count = 0;
                let conn =
                    Intercept::new(Arc::new(ensemble.connect_with(ann()))).on(move |request| {
                        count += 1;
                        if count == moment + 1
                            && (is_checked_by_delete || !deletes_original(request))
                        {
                            written.send(write(&other).unwrap()).unwrap();
                        }
                        None
                    });
                let target: &dyn Conn = if is_one_conn { &conn } else { &direct };
                let moved = rename((&conn, "/old"), (target, "/new")).await;
                let Ok(name) = was_written.try_recv() else {
                    assert!(moved.is_ok() && moment > 5, "{moment}: {moved:?}");
                    break;
                };
                if let Err(err) = moved {
                    assert_eq!((err.kind(), is_one_conn), (ErrorKind::Contended, false), "{err}");
                    resume(&direct, &ensemble.connect_with(ann())).await;
                }
                assert_eq!(direct.get(format!("/new/{name}")).await.unwrap().data, "late");
                assert_eq!(direct.exists("/old").await.unwrap(), None);
            }
        }
    }
}

#[tokio::test]
async fn a_move_that_fails_at_any_request_shows_no_secret_and_can_be_resumed() {
    for allowed in 0.. {
        let ensemble = MemoryEnsemble::new();
        let direct = ensemble.connect_with(ann());
        // The deletes need two requests.
        plant(&direct, "/old", 300).await;
        let before = dump(&direct, "/old").await;
        let left = Arc::new(std::sync::Mutex::new(allowed));
        let [source, target] = [(); 2].map(|()| {
            let left = left.clone();
            let stranger = ensemble.connect();
            Intercept::new(Arc::new(ensemble.connect_with(ann()))).on(move |request| {
                assert!(stranger.get("/new/vault/key").now_or_never().unwrap().is_err());
                let mut left = left.lock().unwrap();
                *left -= i32::from(!matches!(request.op, Op::Acl));
                (*left < 0).then(|| Pending::ready(Err(request.error(ErrorKind::Timeout))))
            })
        });
        let moved = rename((&source, "/old"), (&target, "/new")).await;
        if moved.is_err() {
            resume(&direct, &direct).await;
        }
        assert_eq!(dump(&direct, "/new").await, before, "{allowed}");
        assert_eq!(direct.exists("/old").await.unwrap(), None);
        if moved.is_ok() {
            assert!(allowed > 10);
            break;
        }
    }
}

#[tokio::test]
async fn a_refused_move_changes_nothing() {
    let ensemble =
        MemoryEnsemble::from_json(r#"{"/old/a": "1", "/taken": "", "/live": ""}"#).unwrap();
    let conn = ensemble.connect();
    let alias = ensemble.connect();
    conn.create("/live/owner", "", Mode::Ephemeral).await.unwrap();
    let before = tree::walk(&conn, "/").await.unwrap();
    for (from, to, kind) in [
        ("/old", "/taken", ErrorKind::NodeExists),
        ("/old", "/old/a/b", ErrorKind::BadArguments),
        ("/live", "/x/y", ErrorKind::BadArguments),
        ("/none", "/x/y", ErrorKind::NoNode),
    ] {
        for target in [&conn, &alias] {
            assert_eq!(rename((&conn, from), (target, to)).await.unwrap_err().kind(), kind, "{to}");
            assert_eq!(tree::walk(&conn, "/").await.unwrap(), before);
        }
    }
    let source = Subtree::at(&conn, "/old");
    let target = Subtree::at(&alias, "/old");
    let mut options = RenameOptions::default();
    options.resume = true;
    let onto_itself =
        zkcells_change::rename(&source.unwrap(), &target.unwrap(), &options, |_| {}).await;
    assert_eq!(onto_itself.unwrap_err().kind(), ErrorKind::BadArguments);
    assert_eq!(tree::walk(&conn, "/").await.unwrap(), before);
}

#[tokio::test]
async fn an_ensemble_moves_into_a_chroot_of_itself() {
    for (chroot, is_one_conn) in [("/k", true), ("/k", false), ("/x/k", true), ("/x/k", false)] {
        let ensemble =
            MemoryEnsemble::from_json(r#"{"/brokers/ids": "1", "/zkcells/a": ""}"#).unwrap();
        let conn = ensemble.connect();
        let alias = ensemble.connect();
        let target = if is_one_conn { &conn } else { &alias };
        assert_eq!(rename((&conn, "/"), (target, chroot)).await.unwrap().is_atomic, is_one_conn);
        let moved = ["brokers", "brokers/ids"].map(|name| format!("{chroot}/{name}"));
        assert_eq!(tree::walk(&conn, chroot).await.unwrap(), moved.each_ref().map(String::as_str));
        assert_eq!(conn.exists("/brokers").await.unwrap(), None);
        assert!(conn.exists("/zkcells/a").await.unwrap().is_some());
    }
}
