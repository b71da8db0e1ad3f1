//! Servers under random load are killed. The tree in their files equals what they serve after a restart.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use fastrand::Rng;
use futures::TryStreamExt as _;
use futures::future::join_all;
use tokio::io;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::internal::tree::scan_all;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Acl, Conn as _, ConnExt as _, SessionOptions, Stat, ZkConn, ZkPath, null};
use zkcells_data::offline::{OfflineConn, OfflineOptions, Point};
use zkcells_data::sources::{Consistency, EntryStream, Source as _};
use zkcells_testkit::servers::Ensemble;

use crate::support::random::random;

/// Sessions outlive the test, and no file is purged.
const SETTINGS: &str = "maxSessionTimeout=3600000\nautopurge.purgeInterval=0\nsnapCount=400";
/// Keeps a restarted server from deleting containers before it is compared.
const NO_EXPIRY: &str = "-Dznode.container.checkIntervalMs=100000000";

/// A request's type and fields.
type Op = (i32, Vec<u8>);

/// The kinds of writes that clients send.
#[derive(Clone, Copy)]
struct Load {
    has_containers: bool,
    /// How many different addresses ACLs name. With many, snapshots refer to ACLs that they lack.
    addresses: u8,
}

fn put_text(to: &mut Vec<u8>, text: &str) {
    to.put_i32(text.len() as i32);
    to.put_slice(text.as_bytes());
}

/// Returns a random write of type `code`. The paths are few, so that nodes are often created again.
fn write_of(code: i32, rng: &mut Rng, load: Load) -> Op {
    let mut to = Vec::new();
    let path: String = (0..rng.usize(1..=4)).map(|_| format!("/n{}", rng.u8(..6))).collect();
    put_text(&mut to, &path);
    if matches!(code, 1 | 5 | 19 | 21) {
        match rng.usize(..8) {
            0 => to.put_i32(-1),
            size => put_text(&mut to, &format!("{}", rng.u32(..)).repeat((size - 1) * 9)),
        }
    }
    if matches!(code, 1 | 7 | 19 | 21) {
        let address = format!("10.0.0.{}", rng.u8(..load.addresses));
        let acl = &[("world", "anyone"), ("ip", &address)][..rng.usize(1..=2)];
        to.put_i32(acl.len() as i32);
        for (scheme, id) in acl {
            to.put_i32(31);
            put_text(&mut to, scheme);
            put_text(&mut to, id);
        }
    }
    // The flags of a create, or any version.
    to.put_i32(match code {
        1 => rng.choice([0, 0, 0, 1, 2, 3]).unwrap(),
        19 => 4,
        21 => 5,
        _ => -1,
    });
    if code == 21 {
        to.put_i64(rng.i64(1..2000));
    }
    (code, to)
}

/// Returns a create, delete, set, ACL change or multi. Many of them fail.
fn random_write(rng: &mut Rng, load: Load) -> Op {
    let codes =
        &[1, 1, 1, 2, 2, 2, 2, 5, 7, 14, 14, 19, 21][..if load.has_containers { 13 } else { 11 }];
    let code = *rng.choice(codes).unwrap();
    if code != 14 {
        return write_of(code, rng, load);
    }
    let mut to = Vec::new();
    for _ in 0..rng.usize(1..=3) {
        let (code, fields) = write_of(rng.choice([1, 2, 5, 13]).unwrap(), rng, load);
        to.put_i32(code);
        to.put_slice(&[0, 0xff, 0xff, 0xff, 0xff]);
        to.put_slice(&fields);
    }
    to.put_slice(&[0xff, 0xff, 0xff, 0xff, 1, 0xff, 0xff, 0xff, 0xff]);
    (14, to)
}

/// Opens a session, sends writes, and closes it. It speaks the protocol itself, because `ZkConn` cannot create
/// nodes on ZooKeeper 3.4, and would reconnect after the restart.
async fn session(server: &str, rng: &mut Rng, load: Load, replies: &AtomicUsize) -> io::Result<()> {
    let mut stream = TcpStream::connect(server).await?;
    let mut exchange = async |frames: Vec<Vec<u8>>| {
        let framed =
            frames.iter().map(|frame| [&(frame.len() as u32).to_be_bytes()[..], frame].concat());
        stream.write_all(&framed.collect::<Vec<_>>().concat()).await?;
        for _ in &frames {
            let mut reply = vec![0; stream.read_u32().await? as usize];
            stream.read_exact(&mut reply).await?;
            replies.fetch_add(1, Ordering::Relaxed);
        }
        io::Result::Ok(())
    };
    let frame =
        |(code, fields): Op| [&1_i32.to_be_bytes()[..], &code.to_be_bytes(), &fields].concat();
    let connect = [&[0; 12][..], &3_600_000_i32.to_be_bytes(), &[0; 8], &[0, 0, 0, 16], &[0; 17]];
    exchange(vec![connect.concat()]).await?;
    for _ in 0..rng.usize(1..20) {
        exchange((0..20).map(|_| frame(random_write(rng, load))).collect()).await?;
    }
    exchange(vec![frame((-11, Vec::new()))]).await
}

async fn is_3_4(servers: &Ensemble) -> bool {
    servers.ask(1, "srvr").await.is_some_and(|reply| reply.contains("version: 3.4."))
}

/// Sends about `writes` writes, and kills all servers while more are in flight.
async fn kill_under_load(servers: &Ensemble, rng: &mut Rng, writes: usize, addresses: u8) {
    let replies = &AtomicUsize::new(0);
    let load = Load { has_containers: !is_3_4(servers).await, addresses };
    let clients = (0..6).map(|client| {
        let server = servers.addr(1 + client % servers.count());
        let mut rng = rng.fork();
        async move {
            loop {
                if session(server, &mut rng, load, replies).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    });
    let clients = join_all(clients.collect::<Vec<_>>());
    let enough = async {
        while replies.load(Ordering::Relaxed) < writes {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        (1..=servers.count()).for_each(|n| servers.kill(n));
    };
    tokio::select! {
        _ = clients => unreachable!(),
        done = tokio::time::timeout(Duration::from_secs(300), enough) => done.unwrap(),
    }
}

type Nodes = Vec<(ZkPath, Option<Bytes>, Stat, Vec<Acl>)>;

/// Servers rewrite `/zookeeper` at their start.
fn options() -> ScanOptions {
    let mut options = ScanOptions::default().including_acls();
    options.excluded.push(ZkPath::new("/zookeeper").unwrap());
    options
}

async fn nodes(entries: EntryStream<'_>) -> Nodes {
    let node = |Entry { path, data, stat, acl, .. }| {
        (path, (!null::is_null(&data)).then_some(data), stat, acl)
    };
    entries.map_ok(node).try_collect().await.unwrap()
}

async fn saved(conn: &OfflineConn) -> Nodes {
    nodes(conn.entries(vec![ZkPath::root()], options())).await
}

#[track_caller]
fn assert_same(read: &Nodes, expected: &Nodes, what: &str) {
    read.iter().zip(expected).for_each(|(read, expected)| assert_eq!(read, expected, "{what}"));
    assert_eq!(read.len(), expected.len(), "{what}");
}

fn open(directory: &Path, options: OfflineOptions) -> OfflineConn {
    OfflineConn::open(directory, &options).unwrap()
}

fn zxid(conn: &OfflineConn) -> i64 {
    let Consistency::At(zxids) = conn.consistency() else { panic!("{conn} has no zxid") };
    zxids[0].1
}

fn files(servers: &Ensemble, n: usize) -> Vec<(PathBuf, std::time::SystemTime)> {
    let files = std::fs::read_dir(servers.data_dir(n).join("version-2")).unwrap().flatten();
    let mut files: Vec<_> =
        files.map(|it| (it.path(), it.metadata().unwrap().modified().unwrap())).collect();
    files.sort();
    files
}

/// Reads the files of the killed `servers`, restarts them, and compares. Returns the number of nodes.
async fn compare_after_restart(servers: &Ensemble) -> usize {
    let before = files(servers, 1);
    let read = |n| (open(&servers.data_dir(n), OfflineOptions::default()), n);
    let mut trees: Vec<_> = (1..=servers.count()).map(read).collect();
    assert_eq!(files(servers, 1), before);
    // The server with the longest log wins an election that it takes part in.
    trees.sort_by_key(|(tree, _)| -zxid(tree));
    let (newest, leader) = &trees[0];
    for (tree, n) in &trees[1..] {
        let options = OfflineOptions { at: Some(Point::Zxid(zxid(tree))), log_dir: None };
        let earlier = saved(&open(&servers.data_dir(*leader), options)).await;
        // Without the paths of a closed session in the log, `pzxid` depends on the snapshot.
        let without_pzxid = |nodes: Nodes| -> Nodes {
            nodes.into_iter().map(|it| (it.0, it.1, Stat { pzxid: 0, ..it.2 }, it.3)).collect()
        };
        assert_same(
            &without_pzxid(saved(tree).await),
            &without_pzxid(earlier),
            &format!("files of {n}"),
        );
    }
    trees.iter().take(2).for_each(|(_, n)| servers.restart(*n));
    servers.until_serving(*leader).await;
    servers.mend().await;
    let read = saved(newest).await;
    let scanned = nodes(scan_all(newest, vec![ZkPath::root()], options())).await;
    assert_same(&scanned, &read, "as a connection");
    let session = SessionOptions::default().with_null_data();
    let conn = ZkConn::connect(servers.addr(*leader), session).await.unwrap();
    conn.until_ready("/", Duration::from_secs(60)).await.unwrap();
    let conn = zkcells::ScopedConn::new(conn).with_timeout(Duration::from_secs(60));
    let mut served = nodes(scan_all(&conn, vec![ZkPath::root()], options())).await;
    // ZooKeeper 3.4.14 skips a logged delete whose node a fuzzy snapshot lacks, so the parent's `pzxid` can stay too low.
    if is_3_4(servers).await {
        for ((_, _, served, _), (_, _, read, _)) in served.iter_mut().zip(&read) {
            served.pzxid = served.pzxid.max(read.pzxid);
        }
    }
    assert_same(&read, &served, "served");
    conn.close().await.unwrap();
    read.len()
}

#[tokio::test]
async fn the_files_of_a_killed_server_equal_what_it_serves() {
    let mut rng = random("data directory");
    let servers = Ensemble::start_with(1, NO_EXPIRY, SETTINGS).await.unwrap();
    kill_under_load(&servers, &mut rng, 2000, 1).await;
    assert!(compare_after_restart(&servers).await > 10);
}

mod real_time {
    use zkcells::Version;

    use super::*;
    use crate::support::command::Workdir;
    use crate::support::random::rounds;
    use crate::support::until;

    /// Makes a server write the files of ZooKeeper 3.5.
    const OLD_FORMAT: &str =
        "-Dzookeeper.digest.enabled=false -Dzookeeper.closeSessionTxn.enabled=false";
    /// The compression after each restart, in turn.
    const COMPRESSIONS: [&str; 3] = [
        "-Dzookeeper.snapshot.compression.method=gz",
        "-Dzookeeper.snapshot.compression.method=snappy",
        "",
    ];

    fn snapshots(servers: &Ensemble) -> Vec<PathBuf> {
        let is_snapshot =
            |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("snapshot.");
        files(servers, 1).into_iter().map(|(path, _)| path).filter(is_snapshot).collect()
    }

    /// Whether a snapshot is no state that ever existed. Without such snapshots, the replay is not tested.
    fn is_fuzzy(snapshot: &Path) -> bool {
        match OfflineConn::open(snapshot, &OfflineOptions::default()) {
            Ok(conn) => matches!(conn.consistency(), Consistency::Inconsistent(_)),
            Err(err) => err.to_string().contains("the ACL"),
        }
    }

    async fn kill_repeatedly(count: usize, format: &str) {
        let mut rng = random("data directories");
        let properties = format!("{format} -Dznode.container.checkIntervalMs=100");
        let servers = Ensemble::start_with(count, &properties, SETTINGS).await.unwrap();
        let is_3_4 = is_3_4(&servers).await;
        let kills = rounds(4, 8);
        let mut nodes = 0;
        for kill in 0..kills {
            let writes = rng.usize(3000..6000);
            kill_under_load(&servers, &mut rng, writes, 1).await;
            servers.set_properties(&format!("{format} {} {NO_EXPIRY}", COMPRESSIONS[kill % 3]));
            nodes = compare_after_restart(&servers).await;
        }
        let snapshots = snapshots(&servers);
        let fuzzy = snapshots.iter().filter(|snapshot| is_fuzzy(snapshot)).count();
        println!(
            "{count} servers, {kills} kills, {nodes} nodes: {fuzzy} of {} snapshots are fuzzy",
            snapshots.len()
        );
        assert!(fuzzy > 0);
        for suffix in ["gz", "snappy"] {
            assert!(
                is_3_4 || snapshots.iter().any(|it| it.extension().unwrap() == suffix),
                "{suffix}"
            );
        }
    }

    #[tokio::test]
    async fn a_standalone_server_serves_what_its_files_had() {
        kill_repeatedly(1, "").await;
    }

    #[tokio::test]
    async fn a_server_without_digests_serves_what_its_files_had() {
        kill_repeatedly(1, OLD_FORMAT).await;
    }

    #[tokio::test]
    async fn three_servers_serve_what_their_files_had() {
        kill_repeatedly(3, "").await;
    }

    #[tokio::test]
    async fn a_write_that_only_a_former_leader_has_logged_is_marked() {
        let force_snapshot = "-Dzookeeper.forceSnapshotSync=true";
        let servers = Ensemble::start_with(3, force_snapshot, SETTINGS).await.unwrap();
        let old = servers.until_one_leads().await;
        let connect = async |n| {
            let conn = ZkConn::new(servers.addr(n), SessionOptions::default()).unwrap();
            conn.until_ready("/", Duration::from_secs(60)).await.unwrap();
            conn
        };
        let dir = Workdir::new("{}");
        let files = servers.data_dir(old).display().to_string();
        // ZooKeeper 3.4 lacks that setting, and truncates the log instead.
        let is_truncated = is_3_4(&servers).await;
        let conn = connect(old).await;
        let committed = conn.set("/", "committed", Version::Any).await.unwrap().mzxid;
        servers.cut_from_peers(old);
        let _lost = conn.set("/", "lost", Version::Any).start();
        until("the log record", || async { dir.run(&["log", &files]).1.contains("4 bytes") }).await;
        servers.kill(old);
        conn.close().await.unwrap_or_default();
        let other = connect(servers.until_another_leads(old).await).await;
        assert_eq!(other.get("/").await.unwrap().data, "committed");
        servers.mend().await;
        connect(old).await.set("/zookeeper", "later", Version::Any).await.unwrap();

        let (code, log, _) = dir.run(&["log", &files, "/"]);
        if is_truncated && !log.contains("4 bytes") {
            return assert!(!log.contains("never committed"), "{log}");
        }
        let marked = Vec::from_iter(log.lines().filter(|line| line.contains("never committed")));
        assert!(code == Some(3) && marked.len() == 1 && marked[0].contains("4 bytes"), "{log}");
        for (zxid, read, restored) in [(committed, 0, 0), (committed + 1, 3, 1)] {
            let at = format!("--at={zxid}");
            assert_eq!(dir.run(&["--offline", &files, &at, "cat", "/"]).0, Some(read));
            assert_eq!(dir.run(&["restore", &files, &at, "zk://memory:/", "-y"]).0, Some(restored));
            let (_, _, stderr) =
                dir.run(&["--server=memory:", "restore", &files, &at, "/", "--deleted", "-y"]);
            assert_eq!(stderr.contains("--allow-inconsistent"), restored == 1, "{stderr}");
        }
    }

    /// The logs alone give the true tree at each zxid, because no fuzzy snapshot is involved.
    #[tokio::test]
    async fn points_near_a_snapshot_equal_a_replay_of_all_logs() {
        let mut rng = random("points");
        let servers = Ensemble::start_with(1, "-Dznode.container.checkIntervalMs=100", SETTINGS)
            .await
            .unwrap();
        // ZooKeeper 3.4 does not log the nodes of a closed session, so only its last point is exact.
        let offsets = if is_3_4(&servers).await { &[][..] } else { &[0, 1, 5, 20, 100] };
        kill_under_load(&servers, &mut rng, 5000, u8::MAX).await;
        let directory = servers.data_dir(1);
        let empty = tempfile::tempdir().unwrap();
        let last = zxid(&open(&directory, OfflineOptions::default()));
        let starts = snapshots(&servers).into_iter().map(|path| {
            i64::from_str_radix(path.extension().unwrap().to_str().unwrap(), 16).unwrap()
        });
        let points = starts.flat_map(|start| offsets.iter().map(move |offset| start + offset));
        let points: Vec<_> =
            points.filter(|point| (1..last).contains(point)).chain([last]).collect();
        for point in &points {
            let options = OfflineOptions { at: Some(Point::Zxid(*point)), log_dir: None };
            let expected = saved(&open(
                empty.path(),
                OfflineOptions { log_dir: Some(directory.to_path_buf()), ..options.clone() },
            ))
            .await;
            assert_same(
                &saved(&open(&directory, options)).await,
                &expected,
                &format!("at {point:#x}"),
            );
        }
        println!("{} points are equal", points.len());
    }
}
