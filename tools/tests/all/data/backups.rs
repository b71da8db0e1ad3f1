//! Backups, syncs and comparisons of random trees, with faults and interruptions.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use zkcells::tree::{Aspects, ScanOptions};
use zkcells::{
    Acl, Auth, Conn, ConnExt as _, Error, ErrorKind, Intercept, MemoryConn, MemoryEnsemble, Mode,
    Pending, Perms, SessionOptions, Version, ZkConn, null, tree,
};
use zkcells_change::rollout::{Edit, Rollout};
use zkcells_change::{SyncOptions, plan_sync};
use zkcells_data::archive::{self, Archive, BackupOptions, Cut, CutOptions};
use zkcells_data::sources::{Source, Subtree, diff};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{FaultProxy, LogEntry, OpKind};
use zkcells_testkit::servers::Ensemble;

use crate::support::changes;
use crate::support::command::{Workdir, outcome, signal};
use crate::support::random::{random, rounds};
use crate::support::servers::addrs;
use crate::support::until;

fn session() -> SessionOptions {
    SessionOptions::default().with_null_data().with_auth(Auth::digest("ann", "secret"))
}

fn memory() -> MemoryConn {
    MemoryEnsemble::new().connect_with(session())
}

fn real(servers: &str) -> ZkConn {
    ZkConn::new(servers, session()).unwrap()
}

fn at<'a>(conn: &'a dyn Conn, path: &str) -> Subtree<'a> {
    Subtree::at(conn, path).unwrap()
}

async fn sync(source: &dyn Source, target: &Subtree<'_>) -> Result<(), Error> {
    let synced = changes::sync(source, target, &SyncOptions::default()).await?;
    assert!(synced.skipped.is_empty() && synced.inexact.is_empty(), "{synced:?}");
    Ok(())
}

/// Creates a random tree at `top`. Some of its nodes then allow no new children.
async fn plant(conn: &dyn Conn, top: &str, random: &mut fastrand::Rng) {
    const NAMES: [&str; 9] = ["a", "a-b", "a b", "a.", "*", "ü", "\"", "\\", "zookeeper"];
    tree::ensure_path(conn, top).await.unwrap();
    let mut paths = vec![top.to_string()];
    for _ in 0..120 {
        let path = format!("{}/{}", random.choice(&paths).unwrap(), random.choice(NAMES).unwrap());
        let data = match random.u8(..4) {
            0 => null::data(),
            1 => Bytes::new(),
            2 => "two\nlines".into(),
            _ => (0..random.usize(..9000)).map(|_| random.u8(..)).collect(),
        };
        let mode =
            if paths.contains(&path) { Mode::PersistentSequential } else { Mode::Persistent };
        let (path, _) = conn.create(path, data, mode).await.unwrap();
        match random.u8(..4) {
            0 => conn.delete(path, Version::Any).await.unwrap(),
            _ => paths.push(path.to_string()),
        }
    }
    for path in &paths[1..] {
        let perms = [Perms::ALL, Perms::READ | Perms::ADMIN];
        if let Some(perms) = perms.get(random.usize(..5)) {
            conn.set_acl(path, vec![Acl::digest(*perms, "ann", "secret")], Version::Any)
                .await
                .unwrap();
        }
    }
}

/// Reads a tree without the code under test: data, whether it is null, ACL and `cversion`.
async fn dump(conn: &dyn Conn, top: &str) -> BTreeMap<String, (Bytes, bool, Vec<Acl>, i32)> {
    let mut nodes = BTreeMap::new();
    for path in tree::walk(conn, top).await.unwrap() {
        let data = conn.get(&path).await.unwrap().data;
        let (acl, stat) = conn.acl(&path).await.unwrap();
        nodes.insert(
            path.as_str()[top.len()..].into(),
            (data.clone(), null::is_null(&data), acl, stat.cversion),
        );
    }
    nodes
}

async fn round_trip(from: &dyn Conn, to: &dyn Conn, random: &mut fastrand::Rng) {
    let [top, restored, synced] = [(); 3].map(|()| format!("/{}/top", fresh_root()));
    plant(from, &top, random).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let saved = archive::backup(&at(from, &top), file.as_file(), BackupOptions::default(), |it| {
        assert!(it.is_ok())
    })
    .await;
    saved.unwrap();
    let archive = Archive::open(file.path()).unwrap();
    sync(&archive, &at(to, &restored)).await.unwrap();
    sync(&at(from, &top), &at(to, &synced)).await.unwrap();

    let original = dump(from, &top).await;
    assert!(original.values().any(|(_, is_null, ..)| *is_null));
    let (next, _) = from.create(format!("{top}/"), "", Mode::PersistentSequential).await.unwrap();
    for copy in [restored, synced] {
        assert!(dump(to, &copy).await == original, "{copy}");
        let found: Vec<_> =
            diff(&archive, &at(to, &copy), Aspects::default()).try_collect().await.unwrap();
        assert_eq!(found, []);
        let (created, _) =
            to.create(format!("{copy}/"), "", Mode::PersistentSequential).await.unwrap();
        assert_eq!(created.name(), next.name());
    }
}

#[tokio::test]
async fn random_trees_are_restored_and_synced_exactly() {
    let mut random = random("round trips");
    for _ in 0..rounds(2, 50) {
        round_trip(&memory(), &memory(), &mut random).await;
        round_trip(&real(&addrs("nyc")), &real(&addrs("sjc")), &mut random).await;
    }
}

#[tokio::test]
async fn servers_store_no_bytes_for_null() {
    let conn = real(&addrs("nyc"));
    let path = format!("/{}", fresh_root());
    let plain = ZkConn::new(&addrs("nyc"), SessionOptions::default()).unwrap();
    assert_eq!(conn.create(&path, null::data(), Mode::Ephemeral).await.unwrap().1.data_length, 0);
    assert_eq!(conn.set(&path, null::data(), Version::Any).await.unwrap().data_length, 0);
    assert!(null::is_null(&conn.get(&path).await.unwrap().data));
    assert_eq!(plain.set(&path, null::data(), Version::Any).await.unwrap().data_length, 0);
    assert!(!null::is_null(&conn.get(&path).await.unwrap().data));
}

#[tokio::test]
async fn a_sync_that_fails_at_any_request_is_finished_by_the_next() {
    let source = memory();
    let mut random = random("failing syncs");
    plant(&source, "/top", &mut random).await;
    let original = dump(&source, "/top").await;
    // An outage also stops the rollback.
    for (mut left, is_outage) in (0..).flat_map(|left| [(left, false), (left, true)]) {
        let target = Intercept::new(Arc::new(memory())).on(move |request| {
            left -= 1;
            (left == -1 || (left < 0 && is_outage))
                .then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
        });
        let first = sync(&at(&source, "/top"), &at(&target, "/top")).await;
        let target = target.inner();
        sync(&at(&source, "/top"), &at(&target, "/top")).await.unwrap();
        assert!(dump(&target, "/top").await == original, "{first:?}");
        if first.is_ok() && is_outage {
            break;
        }
    }
}

async fn fill(conn: &dyn Conn, top: &str, count: usize) {
    let nodes = (0..count).map(|n| (format!("{top}/{}/{n}", n % 10), [b'x'; 300]));
    tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
}

#[tokio::test]
async fn a_source_that_loses_its_data_while_it_is_read_causes_no_delete() {
    for top in ["/", "/top"] {
        let source = Intercept::new(Arc::new(memory()));
        let target = memory();
        // More than one batch of a scan.
        let data = zkcells::Bytes::from(vec![b'x'; 40_000]);
        let nodes = || (0..2000).map(|n| (format!("/top/{}/{n}", n % 10), data.clone()));
        tree::create_many(&source, nodes(), Mode::Persistent).await.unwrap();
        tree::create_many(&target, nodes(), Mode::Persistent).await.unwrap();
        let from = at(&source, top);
        let to = at(&target, top);
        let options = SyncOptions::default();
        let mut compared = 0;
        let mut visit = |_: &tree::Pair| {
            compared += 1;
            if compared == 10 {
                source.replace(Arc::new(memory()));
            }
            Ok(())
        };
        let planned = plan_sync(&from, &to, &options, &mut visit).await;
        assert_eq!(planned.unwrap_err().kind(), ErrorKind::Contended);
    }
}

#[tokio::test]
async fn ephemeral_nodes_of_the_target_and_their_parents_stay() {
    let conn = memory();
    tree::ensure_path(&conn, "/a").await.unwrap();
    tree::ensure_path(&conn, "/b/old").await.unwrap();
    tree::create_all(&conn, "/b/lock/holder", "", Mode::Ephemeral).await.unwrap();
    changes::sync(&at(&conn, "/a"), &at(&conn, "/b"), &SyncOptions::default()).await.unwrap();
    assert_eq!(tree::walk(&conn, "/b").await.unwrap(), ["/b/lock", "/b/lock/holder"]);
}

#[tokio::test]
async fn containers_are_created_for_patterns_and_for_the_mark_of_keeper() {
    let conn = memory();
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines = [
        r#"{"zkcells_backup":2,"roots":["/a"]}"#,
        r#"{"path":"/a"}"#,
        r#"{"path":"/a/keeper","next":1,"owner":"0x8000000000000000"}"#,
        r#"{"path":"/a/lock","next":1}"#,
        r#"{"path":"/a/plain","next":1}"#,
        r#"{"end":4}"#,
    ];
    std::fs::write(&file, lines.join("\n")).unwrap();
    let mut options = SyncOptions::default();
    options.containers.push(zkcells_data::PathFilter::new(|path| path.name().starts_with("lo")));
    changes::sync(&Archive::open(&file).unwrap(), &at(&conn, "/a"), &options).await.unwrap();
    assert_eq!(conn.children("/a").await.unwrap().names, ["keeper", "lock", "plain"]);
    conn.ensemble().advance(std::time::Duration::from_secs(200));
    assert_eq!(conn.children("/a").await.unwrap().names, ["plain"]);
}

#[tokio::test]
async fn a_backup_that_is_cut_off_anywhere_is_refused() {
    let conn = memory();
    let mut whole = Vec::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    fill(&conn, "/a", 20).await;
    archive::backup(&at(&conn, "/a"), &mut whole, BackupOptions::default(), |_| {}).await.unwrap();
    for length in 0..=whole.len() {
        std::fs::write(&file, &whole[..length]).unwrap();
        assert_eq!(Archive::open(&file).is_ok(), length == whole.len(), "{length}");
    }
}

#[tokio::test]
async fn a_scan_has_the_order_of_a_walk() {
    let conn = memory();
    plant(&conn, "/top", &mut random("scan")).await;
    fill(&conn, "/top/wide", 5000).await;
    let scanned =
        tree::scan(conn.clone(), "/top", ScanOptions::default()).map_ok(|entry| entry.path);
    assert_eq!(
        scanned.try_collect::<Vec<_>>().await.unwrap()[1..],
        tree::walk(&conn, "/top").await.unwrap()
    );
}

#[tokio::test]
async fn an_interrupted_subcommand_is_reported_and_is_finished_by_the_next() {
    let servers = addrs("nyc");
    let dir = Workdir::new("{}");
    let mut random = random("signals");
    let conn = real(&servers);
    let proxy = FaultProxy::start(&servers).await.unwrap();
    let zk = |servers: &str, args: &[&str]| dir.zk(&[&["--server", servers], args].concat());
    let source = &*format!("/{}", fresh_root());
    tree::create_many(
        &conn,
        (0..300).map(|n| (format!("{source}/{n}"), [b'x'; 2000])),
        Mode::Persistent,
    )
    .await
    .unwrap();
    assert!(zk(&servers, &["backup", source, "-o", "saved"]).output().unwrap().status.success());
    assert!(zk(&servers, &["zip", source, "saved.zip"]).output().unwrap().status.success());
    for subcommand in [
        &["sync", "--yes", source][..],
        &["restore", "--yes", "saved"],
        &["cp", "-r", source],
        &["unzip", "--yes", "saved.zip"],
    ] {
        let target = format!("/{}", fresh_root());
        let args = [subcommand, &[&target]].concat();
        proxy.clear_log();
        proxy.throttle(Some(1_000_000));
        let child = zk(&proxy.addr(), &args).stderr(Stdio::piped()).spawn().unwrap();
        let writes = random.usize(1..3);
        // Writes of the previous subcommand may still pass the proxy.
        let is_own = |it: &&LogEntry| {
            it.is_request(OpKind::Write) && it.paths.iter().any(|path| path.starts_with(&target))
        };
        until("writes", || async { proxy.log().iter().filter(is_own).count() >= writes }).await;
        proxy.down();
        signal(child.id(), "-INT");
        let (code, _, errors) = outcome(child.wait_with_output().unwrap());
        let says_so = errors.contains("zk: interrupted after ");
        // On a busy machine the subcommand may be faster than this test.
        assert!(
            code == Some(0) || (code == Some(130) && says_so),
            "{subcommand:?}: {code:?}: {errors}"
        );
        proxy.accept();

        // Writes of the interrupted subcommand may still arrive, which is a conflict.
        until("the end", || async { zk(&servers, &args).output().unwrap().status.success() }).await;
        let copy =
            if subcommand[0] == "unzip" { format!("{target}{source}") } else { target.clone() };
        assert_eq!(outcome(zk(&servers, &["diff", source, &copy]).output().unwrap()).0, Some(0));
        tree::remove_all(&conn, &target).await.unwrap();
    }
}

#[tokio::test]
async fn overlapping_trees_are_refused_on_different_connections() {
    let one = memory();
    tree::ensure_path(&one, "/a/b").await.unwrap();
    let other = one.ensemble().connect();
    for (from, to) in [("/a/b", "/a"), ("/a", "/a/b/c"), ("/a", "/")] {
        assert_eq!(
            sync(&at(&one, from), &at(&other, to)).await.unwrap_err().kind(),
            ErrorKind::BadArguments
        );
    }
}

#[tokio::test]
async fn a_backup_can_have_an_ephemeral_root_but_not_one_that_is_lost_meanwhile() {
    let conn = Intercept::new(Arc::new(memory()));
    let file = tempfile::NamedTempFile::new().unwrap();
    fill(&conn, "/a", 1000).await;
    conn.create("/e", "", Mode::Ephemeral).await.unwrap();
    archive::backup(&at(&conn, "/e"), file.as_file(), BackupOptions::default(), |_| {})
        .await
        .unwrap();
    Archive::open(&file).unwrap();
    let source = at(&conn, "/a");
    let saved =
        Cut::take(&source, CutOptions::default(), || drop(conn.replace(Arc::new(memory()))));
    assert_eq!(saved.await.unwrap_err().kind(), ErrorKind::Contended);
}

#[tokio::test]
async fn subcommands_reach_ensembles_by_address_without_a_configuration() {
    let dir = Workdir::new("not read");
    let top = format!("/{}", fresh_root());
    let servers = ["nyc", "sjc"].map(addrs);
    let [from, to] = servers.each_ref().map(|servers| format!("zk://{servers}{top}"));
    let [source, target] = servers.map(|servers| real(&servers));
    tree::create_all(&source, format!("{top}/null"), null::data(), Mode::Persistent).await.unwrap();
    assert_eq!(dir.run(&["backup", &from, "-o", "saved"]).0, Some(0));
    for subcommand in [["restore", "saved"], ["sync", &from]] {
        assert_eq!(dir.run(&[subcommand[0], "--yes", subcommand[1], &to]).0, Some(0));
        assert_eq!(dump(&target, &top).await, dump(&source, &top).await);
        tree::remove_all(&target, &top).await.unwrap();
    }
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn cuts_and_restarts_cause_no_wrong_delete() {
        let server = Ensemble::start(1).await.unwrap();
        let mut random = random("cuts");
        let proxy = FaultProxy::start(server.addr(1)).await.unwrap();
        let direct = real(server.addr(1));
        let faulty = real(&proxy.addr());
        fill(&direct, "/a", 600).await;
        for round in 0..rounds(4, 100) {
            fill(&direct, "/b", 900).await;
            let before = direct.exists("/b/9/599").await.unwrap().unwrap().czxid;
            let from = at(&faulty, "/a");
            let to = at(&faulty, "/b");
            let options = SyncOptions::default();
            let mut left = random.i32(1..600);
            let mut visit = |_: &tree::Pair| {
                left -= 1;
                match (left, round % 4) {
                    (0, 0) => proxy.cut(),
                    (0, 1) => proxy.swallow_reply(OpKind::Write),
                    (0, 2) => proxy.drop_request(OpKind::Write),
                    (0, _) => {
                        server.kill(1);
                        server.restart(1);
                    }
                    _ => {}
                }
                Ok(())
            };
            let synced = async {
                let plan = plan_sync(&from, &to, &options, &mut visit).await?.edits;
                for edit in plan.edits() {
                    if let Edit::Delete(node) = edit? {
                        assert!(node.path.name().parse::<usize>().unwrap() >= 600, "{}", node.path);
                    }
                }
                changes::apply(&faulty, &mut Rollout::new(plan)).await
            };
            println!("round {round}: {:?}", synced.await.map_err(|err| err.to_string()));
            server.until_serving(1).await;
            assert!(tree::walk(&direct, "/b").await.unwrap().len() >= 610);
            sync(&at(&direct, "/a"), &at(&direct, "/b")).await.unwrap();
            assert_eq!(tree::walk(&direct, "/b").await.unwrap().len(), 610);
            assert_eq!(direct.exists("/b/9/599").await.unwrap().unwrap().czxid, before);
        }
    }
}
