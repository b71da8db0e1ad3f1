//! Moves lose nothing: not to other clients, and not to a failure at any request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use zkcells::conn::plumbing::{Op, Request};
use zkcells::tree::ScanOptions;
use zkcells::{
    Acl, Auth, Cells, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Intercept, MemoryConn,
    MemoryEnsemble, MetaConn, Mode, MultiOp, Pending, Perms, SessionOptions, Version, ZkConn,
    ZkPath, internal, null, tree,
};
use zkcells_change::rollout::{Plan, Rollout, Unsupervised};
use zkcells_change::{SyncOptions, as_transaction, plan_rename};
use zkcells_data::sources::Subtree;
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::fresh_root;

use crate::support::changes::apply;
use crate::support::servers::addrs;
use crate::support::table::Table;

/// Returns the plan of a move on one connection.
async fn plan_move(from: (&dyn Conn, &str), to: (&dyn Conn, &str)) -> Result<Plan, Error> {
    let source = Subtree::at(from.0, from.1)?;
    let target = Subtree::at(to.0, to.1)?;
    let mut planned =
        plan_rename(&source, &target, &SyncOptions::default(), &mut |_| Ok(())).await?;
    let mut plan = Plan::default();
    planned.copy.add_to(&mut plan)?;
    plan.append(planned.deletes);
    plan.is_move = true;
    Ok(plan)
}

/// Moves a subtree, and returns whether that was one transaction.
async fn rename(conn: &dyn Conn, from: &str, to: &str) -> Result<bool, Error> {
    let plan = plan_move((conn, from), (conn, to)).await?;
    let mut rollout = Rollout::new(as_transaction(&plan).unwrap_or(plan));
    apply(conn, &mut rollout).await.map(|()| rollout.plan().is_atomic())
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
    let roots = vec![ZkPath::new(top).unwrap()];
    let options = ScanOptions::default().including_acls();
    let entries = internal::tree::scan_all(conn, roots, options).map_ok(|entry| {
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
            assert_eq!(rename(conn, &old, &new).await.unwrap(), is_atomic);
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
    assert!(!rename(&conn, "/old", "/new").await.unwrap());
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
            let err = plan_move((conn, &old), (&target, "/new")).await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::NoAuth);
            assert_eq!(target.exists("/new").await.unwrap(), None);
            assert_eq!(dump(conn, &old).await, before);
            conn.set_acl(&parent, acl(Perms::ALL), Version::Any).await.unwrap();
        }
        plan_move((conn, &old), (&target, "/new")).await.unwrap();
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
    conn.set("/old/null", "late", Version::Any).until_stalled()?.ok().map(|_| "null")
}

fn create(conn: &MemoryConn) -> Option<&'static str> {
    conn.create("/old/null/a", "late", Mode::Persistent).until_stalled()?.ok().map(|_| "null/a")
}

fn replace(conn: &MemoryConn) -> Option<&'static str> {
    conn.delete("/old/null", Version::Any).until_stalled()?.ok()?;
    conn.create("/old/null", "late", Mode::Persistent).until_stalled()?.ok().map(|_| "null")
}

/// The new path of a move in one transaction, and of a move to another cell.
const MOVES: [(&str, bool); 2] = [("/new", true), ("/zk/b/new", false)];

async fn rollout_to(conn: &dyn Conn, new: &str, is_atomic: bool) -> Result<Rollout, Error> {
    let plan = plan_move((conn, "/old"), (conn, new)).await?;
    Ok(Rollout::new(as_transaction(&plan).filter(|_| is_atomic).unwrap_or(plan)))
}

#[tokio::test]
async fn a_write_before_any_request_of_a_move_is_kept() {
    let writes = [(set as Write, true), (create, true), (replace, false)];
    for (write, is_checked_by_delete) in writes {
        for (new, is_atomic) in MOVES {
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
                            && let Some(name) = write(&other)
                        {
                            written.send(name).unwrap();
                        }
                        None
                    });
                let mut rollout = rollout_to(&conn, new, is_atomic).await.unwrap();
                let moved = apply(&conn, &mut rollout).await;
                let Ok(name) = was_written.try_recv() else {
                    assert!(moved.is_ok() && moment > 5, "{moment}: {moved:?}");
                    break;
                };
                let (kept, gone) = if moved.is_ok() { (new, "/old") } else { ("/old", new) };
                assert_eq!(direct.get(format!("{kept}/{name}")).await.unwrap().data, "late");
                // A replaced original is gone, so its copy stays.
                let is_left = direct.exists(gone).await.unwrap().is_some();
                assert!(
                    !is_left || (moved.is_err() && !is_checked_by_delete),
                    "{moment}: {moved:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_move_that_fails_at_any_request_shows_no_secret_and_can_be_rolled_back() {
    for new in ["/new", "/zk/b/new"] {
        for allowed in 0.. {
            let ensemble = MemoryEnsemble::new();
            let direct = ensemble.connect_with(ann());
            // The deletes need two requests.
            plant(&direct, "/old", 300).await;
            let before = dump(&direct, "/old").await;
            let mut rollout = rollout_to(&direct, new, false).await.unwrap();
            let stranger = ensemble.connect();
            let mut left = allowed;
            let conn = Intercept::new(Arc::new(ensemble.connect_with(ann()))).on(move |request| {
                assert!(stranger.get(format!("{new}/vault/key")).until_stalled().unwrap().is_err());
                left -= 1;
                (left < 0).then(|| Pending::ready(Err(request.error(ErrorKind::Timeout))))
            });
            let moved = apply(&conn, &mut rollout).await;
            rollout.roll_back(&direct, &Unsupervised).await;
            let mut after = dump(&direct, "/old").await;
            // Restored children raise the counter of their parent.
            after.get_mut("/many").unwrap().3 = before["/many"].3;
            assert!(after == before, "{allowed}");
            assert_eq!(direct.exists(new).await.unwrap(), None, "{allowed}");
            if moved.is_ok() {
                assert!(allowed > 5);
                break;
            }
        }
    }
}

#[tokio::test]
async fn copies_stay_if_an_original_cannot_be_restored() {
    for (new, is_atomic) in MOVES {
        let conn = MemoryEnsemble::new().connect_with(ann());
        plant(&conn, "/old", 0).await;
        let before = dump(&conn, "/old").await;
        let mut rollout = rollout_to(&conn, new, is_atomic).await.unwrap();
        apply(&conn, &mut rollout).await.unwrap();
        tree::create_all(&conn, "/old/null", "other", Mode::Persistent).await.unwrap();
        let undo = rollout.reversal(&conn).await.plan;
        assert!(undo.edits().all(|edit| edit.unwrap().name() != "delete"));
        rollout.roll_back(&conn, &Unsupervised).await;
        assert_eq!(dump(&conn, new).await, before);
    }
}

#[tokio::test]
async fn copies_stay_if_another_client_deletes_an_original() {
    for new in ["/new", "/zk/b/new"] {
        let ensemble = MemoryEnsemble::new();
        let direct = ensemble.connect_with(ann());
        plant(&direct, "/old", 0).await;
        let before = dump(&direct, "/old").await;
        let mut rollout = rollout_to(&direct, new, false).await.unwrap();
        let other = ensemble.connect_with(ann());
        let conn = Intercept::new(Arc::new(ensemble.connect_with(ann()))).on(move |request| {
            assert!(!deletes_original(request));
            if request.op.is_write() {
                drop(other.delete("/old/null", Version::Any).start());
            }
            None
        });
        assert_eq!(apply(&conn, &mut rollout).await.unwrap_err().kind(), ErrorKind::NoNode);
        assert_eq!(dump(&direct, new).await, before);
    }
}

#[tokio::test]
async fn copies_stay_if_the_source_is_restored_to_older_data() {
    let mut table = Table::default();
    for (is_before_delete, is_written_again) in
        [(true, false), (true, true), (false, false), (false, true)]
    {
        let source = MemoryEnsemble::from_json(r#"{"/zk/a/old": "older"}"#).unwrap();
        let backup = source.snapshot();
        let cells = Cells::builder().cell("a", "memory:").cell("b", "memory:").build().unwrap();
        let direct = MetaConn::new(cells).with_conn("a", source.connect()).unwrap();
        direct.set("/zk/a/old", "newer", Version::Any).await.unwrap();
        let plan = plan_move((&direct, "/zk/a/old"), (&direct, "/zk/b/new")).await.unwrap();
        let mut rollout = Rollout::new(plan);
        let restore = move || {
            source.restore(&backup);
            if is_written_again {
                source
                    .connect()
                    .set("/zk/a/old", "other", Version::Any)
                    .until_stalled()
                    .unwrap()
                    .unwrap();
            }
        };
        if is_before_delete {
            let conn = Intercept::new(Arc::new(direct.clone())).on(move |request| {
                if request.op.is_write() && request.path.as_str().starts_with("/zk/a") {
                    restore();
                    return Some(Pending::ready(Err(request.error(ErrorKind::NotSent))));
                }
                None
            });
            apply(&conn, &mut rollout).await.unwrap_err();
        } else {
            apply(&direct, &mut rollout).await.unwrap();
            restore();
            rollout.roll_back(&direct, &Unsupervised).await;
        }
        let copy = direct.get("/zk/b/new").await.map(|node| node.data).ok();
        table.check((is_before_delete, is_written_again), copy, Some(Bytes::from("newer")));
    }
}

#[tokio::test]
async fn no_original_is_deleted_if_a_copy_is_gone() {
    let ensemble = MemoryEnsemble::new();
    let direct = ensemble.connect_with(ann());
    plant(&direct, "/old", 300).await;
    let mut rollout = rollout_to(&direct, "/new", false).await.unwrap();
    let other = ensemble.connect_with(ann());
    let conn = Intercept::new(Arc::new(ensemble.connect_with(ann()))).on(move |request| {
        assert!(!deletes_original(request));
        drop(other.delete("/new/null", Version::Any).start());
        None
    });
    assert_eq!(apply(&conn, &mut rollout).await.unwrap_err().path(), "/new/null");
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
            assert_eq!(
                plan_move((&conn, from), (target, to)).await.unwrap_err().kind(),
                kind,
                "{to}"
            );
            assert_eq!(tree::walk(&conn, "/").await.unwrap(), before);
        }
    }
}

#[tokio::test]
async fn an_ensemble_moves_into_a_chroot_of_itself() {
    for (chroot, is_one_conn) in [("/k", true), ("/k", false), ("/x/k", true), ("/x/k", false)] {
        let ensemble =
            MemoryEnsemble::from_json(r#"{"/brokers/ids": "1", "/zkcells/a": ""}"#).unwrap();
        let conn = ensemble.connect();
        let alias = ensemble.connect();
        let target = if is_one_conn { &conn } else { &alias };
        let plan = plan_move((&conn, "/"), (target, chroot)).await.unwrap();
        let plan = if is_one_conn { as_transaction(&plan).unwrap() } else { plan };
        apply(&conn, &mut Rollout::new(plan)).await.unwrap();
        let moved = ["brokers", "brokers/ids"].map(|name| format!("{chroot}/{name}"));
        assert_eq!(tree::walk(&conn, chroot).await.unwrap(), moved.each_ref().map(String::as_str));
        assert_eq!(conn.exists("/brokers").await.unwrap(), None);
        assert!(conn.exists("/zkcells/a").await.unwrap().is_some());
    }
}
