//! Snapshots written by `archive::write_snapshot` and `zk restore --data-dir`, and real servers that start from them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, ScanOptions, scan};
use zkcells::{
    Acl, Auth, ConnExt as _, Error, ErrorKind, Mode, Perms, SessionOptions, Stat, Version, ZkConn,
    ZkPath, null,
};
use zkcells_data::archive;
use zkcells_data::archive::{SnapshotOptions, WrittenSnapshot};
use zkcells_data::sources::{Consistency, EntryStream, Source};
use zkcells_testkit::servers::Ensemble;

use crate::support::command::{Outcome, Workdir, outcome};
use crate::support::random::{random, rounds};
use crate::support::until;

/// The zxid of the cut of a `Listed` tree: in a later epoch than its nodes.
const CUT: i64 = 0x9_0000_0123;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A source that yields these entries.
struct Listed {
    scope: Scope,
    entries: Vec<Result<Entry, Error>>,
    consistency: Consistency,
}

impl Listed {
    fn new(roots: &[&str], mut entries: Vec<Entry>) -> Listed {
        entries.sort_by(|one, other| one.path.components().cmp(other.path.components()));
        Listed {
            scope: Scope::new(roots.iter().map(|root| path(root))),
            entries: entries.into_iter().map(Ok).collect(),
            consistency: Consistency::At(vec![(path(roots[0]), CUT)]),
        }
    }

    async fn write(&self, dir: &Path) -> Result<WrittenSnapshot, Error> {
        archive::write_snapshot(self, dir, &SnapshotOptions::default(), |_| {}).await
    }
}

impl Source for Listed {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, _: Vec<ZkPath>, _: ScanOptions) -> EntryStream<'_> {
        stream::iter(self.entries.clone()).boxed()
    }

    fn consistency(&self) -> Consistency {
        self.consistency.clone()
    }
}

fn path(text: &str) -> ZkPath {
    ZkPath::new(text).unwrap()
}

fn with_data(mut entry: Entry, data: Bytes) -> Entry {
    entry.data = data;
    entry
}

fn node(at: &str) -> Entry {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap();
    let stat = Stat { czxid: 5, mzxid: 5, pzxid: 5, ctime: now, mtime: now, ..Stat::default() };
    Entry::new(path(at), Bytes::new(), stat).with_acl(Acl::open())
}

fn connect(servers: &str) -> ZkConn {
    let options = SessionOptions::default().with_null_data();
    ZkConn::new(servers, options.with_auth(Auth::digest("ann", "secret"))).unwrap()
}

/// Returns a tree at `/app` in which every field is random.
fn random_tree(random: &mut fastrand::Rng, nodes: usize) -> Vec<Entry> {
    const NAMES: [&str; 7] = ["a", "a-b", "a b", "*", "ü", "\"", "zookeeper"];
    let mut entries = vec![node("/app")];
    for number in 0..nodes {
        let parent = random.choice(&mut entries).unwrap();
        parent.stat.num_children += 1;
        let child = format!("{}/{}{number}", parent.path, random.choice(NAMES).unwrap());
        entries.push(node(&child));
    }
    for Entry { data, stat, acl, .. } in &mut entries {
        *data = match random.u8(..3) {
            0 => null::data(),
            1 => Bytes::new(),
            _ => (0..random.usize(..300)).map(|_| random.u8(..)).collect(),
        };
        let deletes = random.choice([0, 7, 500_000_000, 2_000_000_000_i32]).unwrap();
        *stat = Stat {
            czxid: random.i64(1..8 << 32),
            mzxid: random.i64(1..8 << 32),
            pzxid: random.i64(1..8 << 32),
            ctime: random.i64(0..1 << 41),
            mtime: random.i64(0..1 << 41),
            version: random.i32(..),
            cversion: deletes.wrapping_mul(2).wrapping_add(stat.num_children),
            aversion: random.i32(0..),
            data_length: data.len().try_into().unwrap(),
            ..*stat
        };
        let ann = Acl::digest(Perms::ALL, "ann", "secret");
        match random.u8(..3) {
            0 => *acl = vec![ann],
            1 => *acl = vec![Acl::new(Perms::READ, "ip", format!("10.0.0.{}", random.u8(..))), ann],
            _ => {}
        }
    }
    entries
}

/// Data, whether it is null, ACL and stat, by path.
type Dump = BTreeMap<String, (Bytes, bool, Vec<Acl>, Stat)>;

fn dump_of(entries: &[Entry]) -> Dump {
    let row = |it: &Entry| (it.data.clone(), null::is_null(&it.data), it.acl.clone(), it.stat);
    entries.iter().map(|entry| (entry.path.to_string(), row(entry))).collect()
}

async fn dump(conn: &ZkConn, top: &str) -> Dump {
    conn.sync(top).await.unwrap();
    let entries = scan(conn.clone(), top, ScanOptions::default().including_acls());
    dump_of(&entries.map(Result::unwrap).collect::<Vec<_>>().await)
}

async fn assert_all_serve(ensemble: &Ensemble, top: &str, expected: &Dump) {
    for n in 1..=ensemble.count() {
        let served = dump(&connect(ensemble.addr(n)), top).await;
        for (path, node) in expected {
            assert_eq!(served.get(path), Some(node), "{path} on server {n}");
        }
        assert_eq!(served.len(), expected.len(), "server {n}");
    }
}

/// Replaces the data of all servers with the snapshot `file`.
pub(crate) async fn start_from(ensemble: &Ensemble, file: &Path) {
    let servers = 1..=ensemble.count();
    servers.clone().for_each(|n| ensemble.kill(n));
    for n in servers.clone() {
        let dir = ensemble.data_dir(n).join("version-2");
        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        fs::copy(file, dir.join(file.file_name().unwrap())).unwrap();
    }
    servers.for_each(|n| ensemble.restart(n));
    ensemble.until_all_serve().await;
}

/// Returns nodes that servers delete or keep because of their mode, with a quota and an old member list.
fn special_nodes() -> Vec<Entry> {
    let with = |at, mode, cversion| {
        let entry = node(at);
        let mut entry = entry.with_mode(Some(mode));
        entry.stat.cversion = cversion;
        entry
    };
    let mut expired = with("/x/y/modes/expired", Mode::Ttl(DAY), 0);
    expired.stat.mtime -= 25 * 3_600_000;
    let mut alive = with("/x/y/modes/alive", Mode::Ttl(DAY), 0);
    alive.stat.mtime -= 22 * 3_600_000;
    let mut queue = node("/x/queue");
    let mut ephemeral = node("/x/queue/n-0000000041");
    queue.stat.cversion = 83;
    queue.stat.num_children = 1;
    ephemeral.stat.ephemeral_owner = 0x100_0000_0001;
    let mut nodes = vec![
        node("/x/y/modes"),
        with("/x/y/modes/emptied", Mode::Container, 2),
        with("/x/y/modes/unused", Mode::Container, 0),
        with("/x/y/modes/plain", Mode::Persistent, 2),
        expired,
        alive,
        queue,
        ephemeral,
        with_data(node("/zookeeper/config"), "server.9=old:1:2".into()),
        with_data(node("/zookeeper/quota/x/zookeeper_limits"), "count=1,bytes=-1".into()),
    ];
    let quota = ["", "/quota", "/quota/x", "/quota/x/zookeeper_stats"];
    nodes.extend(quota.map(|rest| node(&format!("/zookeeper{rest}"))));
    // No transaction creates the servers' own nodes.
    for entry in
        nodes.iter_mut().filter(|it| it.path == "/zookeeper" || it.path == "/zookeeper/config")
    {
        entry.stat.czxid = 0;
    }
    nodes
}

async fn serves_the_snapshot_exactly(ensemble: &Ensemble, nodes: usize) {
    let tree = random_tree(&mut random("snapshots"), nodes);
    let roots = ["/app", "/x/queue", "/x/y/modes", "/zookeeper"];
    let source = Listed::new(&roots, [tree.clone(), special_nodes()].concat());
    let dir = tempfile::tempdir().unwrap();
    let written = source.write(dir.path()).await.unwrap();
    assert_eq!((written.zxid, written.ephemerals, written.ttl_nodes), (CUT, 1, 2));
    assert_eq!(written.ancestors, ["/", "/x", "/x/y"]);
    start_from(ensemble, &written.file).await;
    assert_all_serve(ensemble, "/app", &dump_of(&tree)).await;

    let conn = connect(&ensemble.addrs());
    let names = async |at: &str| conn.children(at).await.unwrap().names;
    until("the servers delete by mode", || async { names("/x/y/modes").await.len() <= 3 }).await;
    assert_eq!(names("/x/y/modes").await, ["alive", "plain", "unused"]);
    assert!(names("/x/queue").await.is_empty());
    let (next, stat) = conn.create("/x/queue/n-", "", Mode::PersistentSequential).await.unwrap();
    assert_eq!(next, "/x/queue/n-0000000042");
    assert!(stat.czxid > CUT, "{stat:?}");
    assert_eq!(conn.get("/x/y").await.unwrap().stat.cversion, 1);
    assert_eq!(names("/zookeeper").await, ["config", "quota"]);
    assert_eq!(names("/zookeeper/quota").await, ["x"]);
    assert!(!conn.get("/zookeeper/config").await.unwrap().data.starts_with(b"server.9"));
    assert_eq!(conn.acl("/zookeeper/config").await.unwrap().0, [Acl::world(Perms::READ)]);

    // The servers' own log must fit on top of the snapshot.
    let changed = dump(&conn, "/x").await;
    (1..=ensemble.count()).for_each(|n| ensemble.kill(n));
    (1..=ensemble.count()).for_each(|n| ensemble.restart(n));
    ensemble.until_all_serve().await;
    assert_all_serve(ensemble, "/x", &changed).await;
    assert_all_serve(ensemble, "/app", &dump_of(&tree)).await;
}

#[tokio::test]
async fn a_server_starts_from_a_snapshot_and_serves_it_exactly() {
    serves_the_snapshot_exactly(&Ensemble::start(1).await.unwrap(), rounds(200, 5000)).await;
}

#[tokio::test]
async fn the_name_is_above_every_zxid_and_only_the_owner_can_read_the_file() {
    let raise: [fn(&mut Stat); 3] =
        [|it| it.czxid = CUT + 1, |it| it.mzxid = CUT + 1, |it| it.pzxid = CUT + 1];
    for raise in raise {
        let mut ephemeral = node("/app/a");
        let parent = tempfile::tempdir().unwrap();
        ephemeral.stat.ephemeral_owner = 7;
        raise(&mut ephemeral.stat);
        let dir = parent.path().join("new");
        let source = Listed::new(&["/app"], vec![node("/app"), ephemeral]);
        let file = source.write(&dir).await.unwrap().file;
        assert_eq!(file, dir.join("version-2/snapshot.900000124"));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        for path in file.ancestors().take(3) {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
        }
    }
}

#[tokio::test]
async fn an_error_or_a_dropped_future_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let is_empty = || fs::read_dir(dir.path()).unwrap().next().is_none();
    let lost = Error::new("scan", "/app/a", ErrorKind::Io);
    let child = node("/app/a");
    let last_entries = [
        (Err(lost), ErrorKind::Io),
        (Ok(node("/app/no/parent")), ErrorKind::BadData),
        (Ok(child.clone().with_acl(Vec::new())), ErrorKind::InvalidAcl),
        (Ok(child.clone().with_acl(vec![Acl::creator(Perms::ALL)])), ErrorKind::InvalidAcl),
        (Ok(child.with_mode(Some(Mode::Ttl(Duration::MAX)))), ErrorKind::BadArguments),
    ];
    for (last, kind) in last_entries {
        let mut source = Listed::new(&["/app"], vec![node("/app")]);
        source.entries.push(last);
        assert_eq!(source.write(dir.path()).await.unwrap_err().kind(), kind);
        assert!(is_empty());
    }
    let source = Listed::new(&["/app"], random_tree(&mut random("snapshots"), 1000));
    assert!(source.write(dir.path()).now_or_never().is_none());
    assert!(is_empty());
}

/// Runs `zk restore` without a configuration, on a backup with these nodes.
fn restore(work: &Workdir, header: &str, nodes: &[&str], args: &[&str]) -> Outcome {
    let lines = nodes.join("\n");
    let count = nodes.len();
    let text = format!("{{\"zkcells_backup\":2,{header}}}\n{lines}\n{{\"end\":{count}}}\n");
    fs::write(work.dir.join("saved"), text).unwrap();
    let mut command = work.zk(&[&["restore", "saved"], args].concat());
    outcome(command.env("ZK_CLIENT_CONFIG", "missing.json").output().unwrap())
}

fn has(work: &Workdir, dir: &str, bytes: impl AsRef<[u8]>) -> bool {
    let file = fs::read(work.dir.join(dir).join("version-2/snapshot.1")).unwrap();
    file.windows(bytes.as_ref().len()).any(|it| it == bytes.as_ref())
}

#[test]
fn restore_refuses_a_directory_that_is_not_empty() {
    let work = Workdir::new("");
    let run = || restore(&work, r#""roots":["/a"]"#, &[r#"{"path":"/a"}"#], &["--data-dir", "d"]);
    fs::create_dir_all(work.dir.join("d/lost+found")).unwrap();
    let (code, _, stderr) = run();
    assert_eq!(code, Some(0), "{stderr}");
    let (code, _, stderr) = run();
    assert!(
        code == Some(1) && stderr.contains("not empty") && stderr.lines().count() == 1,
        "{stderr}"
    );
}

#[test]
fn restore_opens_no_acl_unless_asked() {
    let work = Workdir::new("");
    let run = |args| restore(&work, r#""roots":["/a"],"no_acl":true"#, &[r#"{"path":"/a"}"#], args);
    let (code, _, stderr) = run(&["--data-dir", "d"]);
    assert!(code == Some(1) && stderr.contains("--no-acl"), "{stderr}");
    assert_eq!(run(&["--data-dir", "d", "--no-acl"]).0, Some(0));
}

#[test]
fn the_missing_parents_of_a_protected_node_let_no_stranger_replace_it() {
    let work = Workdir::new("");
    let nodes = [
        r#"{"path":"/open/x"}"#,
        r#"{"path":"/zk/nyc/a/ann","acl":[["sasl","ann",19]]}"#,
        r#"{"path":"/zk/nyc/a/board","acl":[["world","anyone",2]]}"#,
        r#"{"path":"/zk/nyc/a/open"}"#,
    ];
    let header = r#""roots":["/open/x","/zk/nyc/a/ann","/zk/nyc/a/board","/zk/nyc/a/open"]"#;
    let (code, _, stderr) = restore(&work, header, &nodes, &["--data-dir", "d"]);
    assert!(code == Some(0) && stderr.contains("open to all clients: /open\n"), "{stderr}");
    let acl = |path| work.run(&["--offline", "d", "acl", "get", path]).1;
    assert_eq!(acl("/open"), "world:anyone:rwdca\n");
    assert_eq!(acl("/zk/nyc/a"), "sasl:ann:rwdca,world:anyone:wc\n");
    for shared in ["/", "/zk", "/zk/nyc"] {
        assert_eq!(acl(shared), "world:anyone:rc,sasl:ann:rwdca\n", "{shared}");
    }
}

#[test]
fn the_missing_root_of_a_snapshot_keeps_an_administrator() {
    for (entry, expected) in [
        (r#"["world","anyone",31]"#, "world:anyone:rwdca\n"),
        (r#"["sasl","ann",3],["sasl","bob",1]"#, "world:anyone:rc,sasl:ann:rwdca,sasl:bob:r\n"),
        (r#"["sasl","ann",3]"#, "world:anyone:rc,sasl:ann:rwdca\n"),
    ] {
        let work = Workdir::new("");
        let node = format!(r#"{{"path":"/app","acl":[{entry}]}}"#);
        assert_eq!(
            restore(&work, r#""roots":["/app"]"#, &[&node], &["--data-dir", "d"]).0,
            Some(0)
        );
        assert_eq!(work.run(&["--offline", "d", "acl", "get", "/"]).1, expected, "{entry}");
    }
}

#[test]
fn the_missing_parents_of_a_node_without_an_owner_need_a_stated_acl() {
    for entry in [r#"["world","anyone",1]"#, r#"["world","anyone",2]"#, r#"["sasl","ann",1]"#] {
        let work = Workdir::new("");
        let node = format!(r#"{{"path":"/top/app","acl":[{entry}]}}"#);
        let run = |args: &[&str]| restore(&work, r#""roots":["/top/app"]"#, &[&node], args);
        let (code, _, stderr) = run(&["--data-dir", "d"]);
        assert!(code == Some(1) && stderr.contains("--acl"), "{entry}: {stderr}");
        assert!(!work.dir.join("d/version-2").exists());
        assert_eq!(run(&["--data-dir", "d", "--acl", "auth::cdrwa"]).0, Some(1));
        assert_eq!(run(&["--data-dir", "d", "--acl", "sasl:ops:cdrwa"]).0, Some(0));
        assert_eq!(run(&["--data-dir", "all", "--acl", "sasl:ops:cdrwa", "--no-acl"]).0, Some(0));
        let has_it =
            |dir, path| work.run(&["--offline", dir, "acl", "get", path]).1 == "sasl:ops:rwdca\n";
        assert!(has_it("d", "/") && has_it("d", "/top") && !has_it("d", "/top/app"));
        assert!(has_it("all", "/top") && has_it("all", "/top/app"));
    }
}

#[test]
fn restore_leaves_out_unreadable_subtrees_and_hidden_hashes_with_exit_code_3() {
    let work = Workdir::new("");
    let nodes = [
        r#"{"path":"/a"}"#,
        r#"{"path":"/a/hidden","acl":[["digest","ann:x",31],["world","anyone",1]]}"#,
        r#"{"path":"/a/hidden/child"}"#,
        r#"{"path":"/a/private","unreadable":"permission denied"}"#,
        r#"{"path":"/a/public"}"#,
    ];
    let (code, _, stderr) = restore(&work, r#""roots":["/a"]"#, &nodes, &["--data-dir", "d"]);
    assert!(
        code == Some(3) && stderr.contains("/a/hidden") && stderr.contains("/a/private"),
        "{stderr}"
    );
    assert!(has(&work, "d", "/a/public") && !has(&work, "d", "/a/hidden"));
}

#[test]
fn restore_selects_and_moves_cells() {
    let work = Workdir::new("");
    let nodes = ["/zk/nyc", "/zk/nyc/app", "/zk/sjc", "/zk/sjc/zookeeper"];
    let nodes = nodes.map(|path| format!(r#"{{"path":"{path}"}}"#));
    let nodes = nodes.each_ref().map(String::as_str);
    let run = |args| restore(&work, r#""roots":["/zk/nyc","/zk/sjc"]"#, &nodes, args);
    let (code, _, stderr) = run(&["--data-dir", "both"]);
    assert!(code == Some(0) && stderr.contains("the cells nyc, sjc"), "{stderr}");
    assert!(has(&work, "both", "/zk/nyc/app") && has(&work, "both", "/zk/sjc"));
    let (code, _, stderr) = run(&["/", "--only", "/zk/nyc", "--data-dir", "nyc"]);
    assert!(code == Some(0) && !stderr.contains("cells"), "{stderr}");
    assert!(has(&work, "nyc", "\x04/app") && !has(&work, "nyc", "/zk/"));
    let (code, _, stderr) = run(&["/", "--only", "/zk/sjc", "--data-dir", "sjc"]);
    assert!(code == Some(1) && stderr.contains("servers' own /zookeeper"), "{stderr}");
}

#[test]
fn restore_needs_the_real_path_of_the_local_cell() {
    let work = Workdir::new("");
    let run = |args| restore(&work, r#""roots":["/zk/local"]"#, &[r#"{"path":"/zk/local"}"#], args);
    let (code, _, stderr) = run(&["--data-dir", "d"]);
    assert!(code == Some(2) && stderr.contains("alias local"), "{stderr}");
    assert_eq!(run(&["/zk/nyc", "--data-dir", "d"]).0, Some(0));
}

#[tokio::test]
async fn restore_needs_consent_for_an_inconsistent_backup_and_names_the_settings_it_needs() {
    let work = Workdir::new("");
    let data = vec![b'x'; 3 << 20].into();
    let large = with_data(node("/a"), data).with_mode(Some(Mode::Ttl(DAY)));
    let mut source = Listed::new(&["/a"], vec![large]);
    source.consistency = Consistency::Inconsistent("too busy".into());
    let file = fs::File::create(work.dir.join("saved")).unwrap();
    archive::backup(&source, file, archive::BackupOptions::default(), |_| {}).await.unwrap();
    let (code, _, stderr) = work.run(&["restore", "saved", "--data-dir", "d"]);
    assert!(
        code == Some(1) && stderr.contains("too busy") && !work.dir.join("d").exists(),
        "{stderr}"
    );
    let (code, _, stderr) =
        work.run(&["restore", "saved", "--data-dir", "d", "--allow-inconsistent"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        stderr.contains("extendedTypesEnabled=true") && stderr.contains("jute.maxbuffer"),
        "{stderr}"
    );
}

#[test]
fn restore_marks_the_containers_that_a_pattern_names() {
    let work = Workdir::new("");
    let run = |args| restore(&work, r#""roots":["/a"]"#, &[r#"{"path":"/a"}"#], args);
    assert_eq!(run(&["--data-dir", "plain", "--container", "/b"]).0, Some(0));
    assert_eq!(run(&["--data-dir", "marked", "--container", "/a"]).0, Some(0));
    // The owner of a container, and the `pzxid` after it.
    let mark = [i64::MIN, 0].map(i64::to_be_bytes).concat();
    assert!(has(&work, "marked", &mark) && !has(&work, "plain", &mark));
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn every_member_of_an_ensemble_serves_the_snapshot_exactly() {
        serves_the_snapshot_exactly(&Ensemble::start(3).await.unwrap(), rounds(200, 5000)).await;
    }

    #[tokio::test]
    async fn a_server_without_digests_loads_more_acls_than_the_writer_remembers() {
        let ensemble =
            Ensemble::start_with(1, "-Dzookeeper.digest.enabled=false", "").await.unwrap();
        let mut tree = vec![node("/app")];
        for number in 0..120 {
            let large =
                Acl::new(Perms::READ, "sasl", format!("{}{}", number % 60, "-".repeat(99_999)));
            let acl = vec![large, Acl::world(Perms::ALL)];
            tree.push(node(&format!("/app/{number:03}")).with_acl(acl));
        }
        tree[0].stat.cversion = 120;
        tree[0].stat.num_children = 120;
        let dir = tempfile::tempdir().unwrap();
        let file = Listed::new(&["/app"], tree.clone()).write(dir.path()).await.unwrap().file;
        assert!(file.metadata().unwrap().len() > 61 * 100_000, "no ACL has two ids");
        start_from(&ensemble, &file).await;
        let conn = connect(&ensemble.addrs());
        let mut expected = dump_of(&tree);
        assert!(dump(&conn, "/app").await == expected);

        // The server drops an id with its last node. The other id must keep its ACL.
        conn.delete("/app/000", Version::Any).await.unwrap();
        assert!(conn.acl("/app/060").await.unwrap().0 == expected.remove("/app/060").unwrap().2);
    }

    #[tokio::test]
    async fn a_backup_of_a_whole_ensemble_starts_an_equal_one() {
        for servers in [1, 3] {
            let ensemble = Ensemble::start(servers).await.unwrap();
            let work = Workdir::new("");
            let conn = connect(&ensemble.addrs());
            let mut random = random("snapshots");
            for Entry { path, data, acl, .. } in random_tree(&mut random, rounds(100, 500)) {
                conn.create(&path, data.clone(), Mode::Persistent).await.unwrap();
                conn.set_acl(&path, acl, Version::Any).await.unwrap();
                for _ in 0..random.u8(..3) {
                    conn.set(&path, data.clone(), Version::Any).await.unwrap();
                    let child =
                        conn.create(format!("{path}/n-"), "", Mode::PersistentSequential).start();
                    conn.delete(child.await.unwrap().0, Version::Any).await.unwrap();
                }
            }
            let mut expected = dump(&conn, "/").await;
            expected.retain(|path, _| !path.starts_with("/zookeeper"));
            let root = expected.remove("/").unwrap();
            let address = format!("zk://{}/", ensemble.addrs());
            let mut backup = work.zk(&["backup", &address, "-o", "saved"]);
            fs::write(work.dir.join("ann"), "ann:secret").unwrap();
            let saved = outcome(backup.env("ZK_AUTH", "digest:ann").output().unwrap());
            assert_eq!(saved.0, Some(0), "{saved:?}");
            conn.create("/app/later", "", Mode::Persistent).await.unwrap();
            drop(conn);

            let (code, json, stderr) = work.run(&["restore", "saved", "--data-dir", "d", "--json"]);
            assert_eq!(code, Some(0), "{stderr}");
            let json: serde_json::Value = serde_json::from_str(&json).unwrap();
            start_from(&ensemble, &work.dir.join(json[0]["file"].as_str().unwrap())).await;
            assert_all_serve(&ensemble, "/app", &expected).await;
            assert_eq!(connect(&ensemble.addrs()).get("/").await.unwrap().stat, root.3);
        }
    }
}
