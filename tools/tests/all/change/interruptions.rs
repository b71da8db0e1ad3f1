//! Copies, cuts and removals continue after a lost request, a lost reply or a gap in a watch.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use zkcells::conn::plumbing::{Op, Request};
use zkcells::tree::Versions;
use zkcells::{
    Acl, Auth, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept, MemoryConn, MemoryEnsemble,
    Mode, MultiOp, Perms, SessionOptions, Version, ZkConn, tree,
};
use zkcells_change::SyncOptions;
use zkcells_data::archive::{Cut, CutOptions};
use zkcells_data::sources::{Consistency, Source as _, Subtree};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{FaultProxy, OpKind};

use crate::support::changes;
use crate::support::command::{Workdir, outcome};
use crate::support::lossy::{
    FATES, Fate, assert_gives_up, assert_stops_in_another_ensemble, dump, fill, lossy, nth_write,
    two_trees,
};
use crate::support::servers::nyc;

async fn sync(conn: &dyn Conn) -> zkcells::Result<()> {
    let mut options = SyncOptions::default();
    options.aspects.versions = Versions::All;
    changes::sync(&Subtree::at(conn, "/a")?, &Subtree::at(conn, "/b/c")?, &options).await.map(drop)
}

fn as_ann(ensemble: &MemoryEnsemble) -> MemoryConn {
    ensemble.connect_with(SessionOptions::default().with_auth(Auth::digest("ann", "secret")))
}

/// Returns trees whose sync needs each kind of write, and several batches.
async fn different_trees() -> MemoryEnsemble {
    let ensemble = MemoryEnsemble::new();
    let conn = as_ann(&ensemble);
    fill(&conn, "/a", 150, &"x".repeat(1000)).await;
    fill(&conn, "/b/c", 20, "old").await;
    fill(&conn, "/b/c/extra", 10, "").await;
    conn.create("/a/large", vec![7; 600_000], Mode::Persistent).await.unwrap();
    conn.set("/a/0/30", "new", Version::Any).await.unwrap();
    tree::ensure_path(&conn, "/a/jobs").await.unwrap();
    ensemble.set_sequence("/a/jobs", 1500).unwrap();
    tree::ensure_path(&conn, "/a/sealed/child").await.unwrap();
    conn.set_acl("/a/sealed", vec![Acl::world(Perms::READ)], Version::Any).await.unwrap();
    conn.set_acl("/a/1", vec![Acl::creator(Perms::ALL)], Version::Any).await.unwrap();
    ensemble
}

#[tokio::test]
async fn a_sync_has_the_same_result_whichever_write_is_lost() {
    let (is_lost, writes) = nth_write(usize::MAX);
    let conn = lossy(as_ann(&different_trees().await), Fate::Dropped, is_lost, |_| {});
    sync(&conn).await.unwrap();
    for lost in 0..writes.load(Ordering::Relaxed) {
        for fate in FATES {
            let conn = lossy(as_ann(&different_trees().await), fate, nth_write(lost).0, |_| {});
            sync(&conn).await.unwrap_or_else(|err| panic!("write {lost}, {fate:?}: {err}"));
            assert!(dump(&conn, "/a").await == dump(&conn, "/b/c").await, "write {lost}, {fate:?}");
            let counter = conn.exists("/b/c/jobs").await.unwrap().unwrap().next_sequence();
            assert!(counter == 1500 || (fate == Fate::Late && counter > 1500), "{counter}");
        }
    }
}

#[tokio::test]
async fn a_sync_leaves_what_another_client_writes_after_the_lost_write() {
    let overwrite: fn(&MemoryConn) =
        |other| drop(other.set("/b/c/n", "theirs", Version::Any).start());
    let replace: fn(&MemoryConn) = |other| {
        drop(other.delete("/b/c/n", Version::Any).start());
        drop(other.create("/b/c/n", "theirs", Mode::Persistent).start());
    };
    for trees in [
        r#"{"/a/n": "ours", "/b/c": ""}"#,
        r#"{"/a/n": "ours", "/b/c/n": "old"}"#,
        r#"{"/a": "", "/b/c/n": "extra"}"#,
    ] {
        for (fate, meddle) in
            [(Fate::Applied, replace), (Fate::Dropped, replace), (Fate::Applied, overwrite)]
        {
            let conn = MemoryEnsemble::from_json(trees).unwrap().connect();
            let conn = lossy(conn, fate, nth_write(0).0, meddle);
            let synced = sync(&conn).await;
            if let Ok(node) = conn.get("/b/c/n").await {
                assert_eq!(node.data, "theirs", "{trees}, {fate:?}");
                let kind = synced.unwrap_err().kind();
                assert!(matches!(kind, ErrorKind::BadVersion | ErrorKind::NodeExists), "{kind}");
            } else {
                assert!(trees.contains("extra") && fate == Fate::Applied && synced.is_ok());
            }
        }
    }
}

#[tokio::test]
async fn a_node_of_another_client_does_not_pass_for_a_lost_create() {
    let ephemeral: fn(&MemoryConn) =
        |other| drop(other.create("/b/c/n", "same", Mode::Ephemeral).start());
    let open: fn(&MemoryConn) =
        |other| drop(other.create("/b/c/n", "same", Mode::Persistent).start());
    let unreadable: fn(&MemoryConn) = |other| {
        let options = CreateOptions::default().with_acl(vec![Acl::world(Perms::WRITE)]);
        drop(other.create("/b/c/n", "same", options).start());
    };
    let private = vec![Acl::creator(Perms::ALL)];
    for (case, acl, meddle) in [
        ("ephemeral", Acl::open(), ephemeral),
        ("open", private, open),
        ("unreadable", Acl::open(), unreadable),
    ] {
        let conn = as_ann(&MemoryEnsemble::from_json(r#"{"/a/n": "same", "/b/c": ""}"#).unwrap());
        conn.set_acl("/a/n", acl, Version::Any).await.unwrap();
        let conn = lossy(conn, Fate::Dropped, nth_write(0).0, meddle);
        assert_eq!(sync(&conn).await.expect_err(case).path(), "/b/c/n");
        assert!(conn.children("/b/c").await.unwrap().names == ["n"], "{case}");
    }
}

#[tokio::test]
async fn a_secret_is_not_copied_to_a_node_that_stays_readable_after_a_lost_acl() {
    let conn =
        as_ann(&MemoryEnsemble::from_json(r#"{"/a/n": "secret", "/b/c/n": "old"}"#).unwrap());
    conn.set_acl("/a/n", vec![Acl::creator(Perms::ALL)], Version::Any).await.unwrap();
    let is_lost =
        |request: &Request| matches!(request.op, Op::SetAcl { .. }) && request.path == "/b/c/n";
    let conn = lossy(conn, Fate::Dropped, is_lost, |other| {
        let acl = vec![Acl::creator(Perms::ALL), Acl::world(Perms::READ)];
        drop(other.set_acl("/b/c/n", acl, Version::Any).start());
    });
    assert_eq!(sync(&conn).await.unwrap_err().kind(), ErrorKind::BadVersion);
    assert_eq!(conn.get("/b/c/n").await.unwrap().data, "old");
}

#[tokio::test]
async fn a_sync_gives_up_if_each_write_is_lost() {
    assert_gives_up(async |conn| sync(conn).await).await;
}

#[tokio::test]
async fn a_sync_does_not_continue_in_another_ensemble() {
    assert_stops_in_another_ensemble(async |conn| {
        let intact = two_trees();
        let source = Subtree::at(&intact, "/a").unwrap();
        let target = Subtree::at(conn, "/b/c").unwrap();
        changes::sync(&source, &target, &SyncOptions::default()).await.map(drop)
    })
    .await;
}

#[tokio::test]
async fn a_copy_of_a_cut_deletes_although_the_session_ends() {
    let conn = MemoryEnsemble::from_json(r#"{"/a/n": "", "/b/extra": ""}"#).unwrap().connect();
    let is_create = |request: &Request| matches!(&request.op, Op::Multi(ops) if matches!(ops[0], MultiOp::Create { .. }));
    let conn = lossy(conn, Fate::Applied, is_create, MemoryConn::expire);
    let [source, target] = ["/a", "/b"].map(|path| Subtree::at(&conn, path).unwrap());
    let cut = Cut::take(&source, CutOptions::default(), || {}).await.unwrap();
    changes::sync(&cut, &target, &SyncOptions::default()).await.unwrap();
    assert_eq!(conn.children("/b").await.unwrap().names, ["n"]);
}

#[tokio::test]
async fn a_sync_into_a_new_top_node_outlasts_its_session() {
    let source = MemoryConn::new();
    let nodes = (0..2000).map(|n| (format!("/a/{n:04}"), vec![0; 1000]));
    tree::create_many(&source, nodes, Mode::Persistent).await.unwrap();
    let target = lossy(MemoryConn::new(), Fate::Applied, nth_write(10).0, MemoryConn::expire);
    let from = Subtree::at(&source, "/a").unwrap();
    let to = Subtree::at(&target, "/new").unwrap();
    changes::sync(&from, &to, &SyncOptions::default()).await.unwrap();
    assert_eq!(target.children("/new").await.unwrap().names.len(), 2000);
}

#[tokio::test]
async fn a_sync_fails_if_a_restore_has_undone_its_confirmed_writes() {
    let conn = Arc::new(MemoryConn::new());
    let nodes = (0..200).map(|n| (format!("/a/{n:03}"), vec![0; 1000]));
    tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
    tree::ensure_path(&conn, "/b/c").await.unwrap();
    let restored = conn.clone();
    let mut first_batch = None;
    let mut batches = 0;
    let conn = Intercept::new(conn).on(move |request| {
        let Op::Multi(ops) = &request.op else { return None };
        batches += 1;
        if batches == 1 {
            first_batch = Some(ops.clone());
        } else if let Some(ops) = first_batch.take() {
            ops.iter().for_each(|op| drop(restored.delete(op.path(), Version::Any).start()));
            restored.cut();
        }
        None
    });
    let err = sync(&conn).await.unwrap_err();
    assert!(err.to_string().contains("a confirmed write to it is gone"), "{err}");
}

#[tokio::test]
async fn a_tree_is_read_again_after_a_gap_but_not_for_ever() {
    let cut: fn(&MemoryConn) = MemoryConn::cut;
    for (fault, last_error) in [(cut, None), (MemoryConn::expire, Some(ErrorKind::Contended))] {
        for faults in [2, usize::MAX] {
            let conn = MemoryEnsemble::from_json(r#"{"/a": ""}"#).unwrap().connect();
            let source = Subtree::at(&conn, "/a").unwrap();
            let mut reads = 0;
            let on_node = || {
                reads += 1;
                assert!(reads < 10);
                if reads <= faults {
                    fault(&conn);
                }
            };
            let found = Cut::take(&source, CutOptions::default(), on_node).await;
            match found.map(|cut| cut.consistency()) {
                Ok(Consistency::At(_)) if faults == 2 => {}
                Ok(Consistency::Inconsistent(_)) if faults > 2 && last_error.is_none() => {}
                Err(err) if faults > 2 => assert_eq!(Some(err.kind()), last_error, "{err}"),
                other => panic!("{faults} faults: {other:?}"),
            }
        }
    }
}

/// Runs the command with `args`, which must succeed.
async fn zk(dir: &Workdir, args: &str) {
    let args: Vec<_> = ["--timeout", "60s"].into_iter().chain(args.split(' ')).collect();
    let output = tokio::process::Command::from(dir.zk(&args)).output().await;
    let (code, _, stderr) = outcome(output.unwrap());
    assert_eq!(code, Some(0), "zk {args:?}: {stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rm_of_a_small_tree_succeeds_after_a_lost_reply() {
    let conn = ZkConn::new(&nyc(), SessionOptions::default()).unwrap();
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let top = format!("/{}/a", fresh_root());
    fill(&conn, &top, 5, "").await;
    proxy.swallow_reply(OpKind::Multi.below(&top));
    let dir = Workdir::new("{}");
    zk(&dir, &format!("--server {} rm -r {top}", proxy.addr())).await;
    assert_eq!(proxy.fault_counts().swallowed, 1);
    assert_eq!(conn.exists(&top).await.unwrap(), None);
}

mod real_time {
    use std::sync::atomic::AtomicBool;

    use zkcells_testkit::servers::Ensemble;

    use super::*;

    const NODES: usize = 3000;

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_backups_and_removals_survive_twelve_rolling_restarts() {
        let servers = Ensemble::start(3).await.unwrap();
        let dir = Workdir::new(
            &serde_json::json!({"nyc": {"addrs": servers.addrs(), "root": "/"}}).to_string(),
        );
        let conn = ZkConn::new(&servers.addrs(), SessionOptions::default()).unwrap();
        let conn = zkcells::ScopedConn::new(conn).with_timeout(crate::support::LIMIT);
        fill(&conn, "/app/a", NODES, "data").await;
        // With an ephemeral node in its session, a connection resends the fewest writes itself.
        conn.create("/alive", "", Mode::Ephemeral).await.unwrap();
        let original = dump(&conn, "/app/a").await;
        let is_over = AtomicBool::new(false);
        let restarts = async {
            for server in (1..=3).cycle().take(12) {
                servers.kill(server);
                servers.restart(server);
                servers.until_all_serve().await;
                // A tree needs some time between two restarts to be read at all.
                tokio::time::sleep(std::time::Duration::from_secs(2)).await;
            }
            is_over.store(true, Ordering::Relaxed);
        };
        let repeat = async |copy: &str, to: &str| {
            let mut rounds = 0;
            while !is_over.load(Ordering::Relaxed) {
                if copy == "library" {
                    tree::ensure_path(&conn, format!("{to}/0")).await.unwrap();
                    changes::copy(&conn, "/app/a", to).await.unwrap();
                    assert!(dump(&conn, to).await == original);
                    assert_eq!(tree::remove_all(&conn, to).await.unwrap(), original.len());
                } else {
                    zk(&dir, &format!("{copy} /zk/nyc/app/a /zk/nyc{to}")).await;
                    conn.sync(to).await.unwrap();
                    assert!(dump(&conn, to).await == original);
                    zk(&dir, &format!("backup /zk/nyc{to} -o {}", &to[5..])).await;
                    zk(&dir, &format!("rm -r --no-undo --yes /zk/nyc{to}")).await;
                    conn.sync(to).await.unwrap();
                }
                assert_eq!(conn.exists(to).await.unwrap(), None);
                rounds += 1;
            }
            println!("{copy}: {rounds} rounds");
        };
        tokio::join!(
            restarts,
            repeat("cp -r", "/app/copied"),
            repeat("sync --yes", "/app/synced"),
            repeat("library", "/app/library"),
        );
    }
}
