//! Consistent cuts of trees in use, backups with a base, and versions that are counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use zkcells::conn::plumbing::{Op, Request};
use zkcells::internal::tree::Tracker;
use zkcells::tree::{Aspects, Entry, ScanOptions, Versions};
use zkcells::{
    Acl, Auth, Cells, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept, MemoryConn,
    MemoryEnsemble, MetaConn, Mode, Multi, Pending, Perms, Read, SessionOptions, Version, ZkConn,
    tree,
};
use zkcells_change::SyncOptions;
use zkcells_data::archive::{self, Archive, BackupOptions, Cut, CutOptions};
use zkcells_data::sources::{Consistency, Source, Subtree, diff, nodes_to_serve};
use zkcells_test_server::Server;
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::fresh_root;

use crate::support::changes;
use crate::support::command::{Workdir, outcome};
use crate::support::random::{random, rounds};
use crate::support::servers::addrs;

const BRANCHES: usize = 6;
const AMOUNT: u64 = 100;

/// Accounts below `top` that multis move, split and join. The sum of their amounts never changes.
struct Bank {
    top: String,
    accounts: Vec<(String, u64)>,
    names: usize,
    random: fastrand::Rng,
}

impl Bank {
    async fn open(conn: &dyn Conn, top: &str, name: &str, accounts: usize, seed: u64) -> Bank {
        let path = |n| format!("{top}/b{}/{name}-{n}", n % BRANCHES);
        let accounts: Vec<_> = (0..accounts).map(|n| (path(n), AMOUNT)).collect();
        let nodes = accounts.iter().map(|(path, amount)| (path, amount.to_string()));
        tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
        Bank { top: top.into(), names: 0, accounts, random: fastrand::Rng::with_seed(seed) }
    }

    /// Returns the next transaction, and assumes that it is applied.
    fn transaction(&mut self) -> Multi {
        let count = self.accounts.len();
        let one = self.random.usize(..count);
        let other = (one + self.random.usize(1..count)) % count;
        if self.random.bool() {
            let amount = self.random.u64(..=self.accounts[one].1);
            self.accounts[one].1 -= amount;
            self.accounts[other].1 += amount;
            return [one, other].into_iter().fold(Multi::new(), |multi, index| {
                let (path, amount) = &self.accounts[index];
                multi.set(path, amount.to_string(), Version::Any)
            });
        }
        let (old, amount) = self.accounts[one].clone();
        let mut multi = Multi::new().delete(&old, Version::Any);
        if let Some(folder) = old.strip_suffix("/inner") {
            multi = multi.delete(folder, Version::Any);
        }
        self.names += 1;
        let name = old.trim_end_matches("/inner").rsplit('/').next().unwrap();
        let stem = name.split('.').next().unwrap();
        // Some names are reused, so that a path stands for several nodes.
        let suffix = if self.random.bool() { self.names } else { 0 };
        let mut new = format!("{}/b{}/{stem}.{suffix}", self.top, self.random.usize(..BRANCHES));
        if self.random.u8(..4) == 0 {
            multi = multi.create(&new, "", Mode::Persistent);
            new += "/inner";
        }
        self.accounts[one].0.clone_from(&new);
        multi.create(new, amount.to_string(), Mode::Persistent)
    }
}

async fn nodes(source: &dyn Source) -> Vec<Entry> {
    let options = ScanOptions::default().including_acls();
    source.entries(source.scope().roots.clone(), options).try_collect().await.unwrap()
}

/// Returns the number of accounts and the sum of their amounts.
fn totals(nodes: &[Entry]) -> (usize, u64) {
    let amounts = nodes.iter().filter_map(|it| str::from_utf8(&it.data).ok()?.parse::<u64>().ok());
    amounts.fold((0, 0), |(count, sum), amount| (count + 1, sum + amount))
}

fn at<'a>(conn: &'a dyn Conn, path: &str) -> Subtree<'a> {
    Subtree::at(conn, path).unwrap()
}

async fn cut<'a>(source: &'a dyn Source) -> Cut<'a> {
    Cut::take(source, CutOptions::default(), || {}).await.unwrap()
}

async fn backup(source: &dyn Source) -> Archive {
    let file = tempfile::NamedTempFile::new().unwrap();
    archive::backup(source, file.as_file(), BackupOptions::default(), |_| {}).await.unwrap();
    Archive::open(file.path()).unwrap()
}

/// Whether `request` lists the children of `path`.
fn lists(request: &Request, path: &str) -> bool {
    let is_list = |read: &Read| matches!(read, Read::Children(listed) if listed == path);
    matches!(&request.op, Op::ReadMany(reads) if reads.iter().any(is_list))
}

/// Returns a connection to the tree of `conn` that calls `write` before each request and before each reply.
fn busy(
    conn: &MemoryConn,
    mut write: impl FnMut(&Request, &MemoryConn) + Send + 'static,
) -> Arc<Intercept<MemoryConn>> {
    let reader = Arc::new(conn.ensemble().connect());
    let writer = conn.ensemble().connect();
    Intercept::new(reader.clone()).on(move |request| {
        write(request, &writer);
        let reply = reader.call(request.clone());
        write(request, &writer);
        Some(reply)
    })
}

fn now<T>(work: impl Future<Output = T>) -> T {
    work.until_stalled().expect("a reply from memory is ready at once")
}

#[tokio::test]
async fn a_cut_is_the_state_at_its_zxid_and_a_scan_is_not() {
    compare_cuts_with_all_states(None).await;
}

/// After 2^31 creates, a create no longer changes the `pzxid` of the parent.
#[tokio::test]
async fn a_cut_is_the_state_at_its_zxid_when_sequence_counters_run_out() {
    compare_cuts_with_all_states(Some(i32::MAX - 1)).await;
}

async fn compare_cuts_with_all_states(counter: Option<i32>) {
    let mut random = random("cuts");
    let mut torn_scans = 0;
    let mut without_cut = 0;
    let count = rounds(60, 1500);
    for _ in 0..count {
        let conn = MemoryConn::new();
        let mut bank = Bank::open(&conn, "/bank", "a", 14, random.u64(..)).await;
        if let Some(counter) = counter {
            for branch in 0..BRANCHES {
                conn.ensemble().set_sequence(format!("/bank/b{branch}"), counter).unwrap();
            }
        }
        let states = Arc::new(Mutex::new(BTreeMap::new()));
        let record = |conn: &MemoryConn, states: &Mutex<BTreeMap<_, _>>| {
            let state = now(nodes(&at(conn, "/bank")));
            let zxid = state.iter().map(|it| it.stat.mzxid.max(it.stat.pzxid)).max().unwrap();
            states.lock().insert(zxid, state);
        };
        record(&conn, &states);
        let recorded = states.clone();
        let odds = random.u8(3..12);
        let reader = busy(&conn, move |Request { op, .. }, writer| {
            // There is an ACL request for each node, and the same rate for them would only cost time.
            let odds = if matches!(op, Op::Acl) { 12 * odds } else { odds };
            while bank.random.u8(..odds + 1) <= 1 {
                now(writer.multi(bank.transaction()).start()).unwrap();
                record(writer, &recorded);
            }
        });
        let live = at(&*reader, "/bank");
        let saved = backup(&live).await;
        let Consistency::At(zxids) = saved.consistency() else {
            let why = format!("{:?}", saved.consistency());
            assert!(why.contains("changes too fast"), "{why}");
            without_cut += 1;
            continue;
        };
        assert_eq!(Some(&nodes(&saved).await), states.lock().get(&zxids[0].1));

        let scanned = nodes(&live).await;
        torn_scans += usize::from(!states.lock().values().any(|state| *state == scanned));
    }
    println!("{count} backups: {without_cut} without a cut; {torn_scans} scans were wrong");
    assert!(without_cut < count / 4);
    assert!(torn_scans > 0, "the writers never disturbed a scan");
}

/// Returns how many of `count` backups of a bank in use had no cut, and how many plain scans were wrong.
async fn back_up_a_busy_bank(count: usize, accounts: usize) -> (usize, usize) {
    const WRITERS: usize = 4;
    let connect = || ZkConn::new(&addrs("global"), SessionOptions::default()).unwrap();
    let conn = connect();
    let top = format!("/{}", fresh_root());
    let mut random = random("bank");
    let mut writers = tokio::task::JoinSet::new();
    let multis = Arc::new(AtomicUsize::new(0));
    for writer in 0..WRITERS {
        let conn = connect();
        let multis = multis.clone();
        let mut bank =
            Bank::open(&conn, &top, &format!("w{writer}"), accounts, random.u64(..)).await;
        writers.spawn(async move {
            while conn.multi(bank.transaction()).await.is_ok() {
                multis.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let live = at(&conn, &top);
    let expected = (WRITERS * accounts, (WRITERS * accounts) as u64 * AMOUNT);
    let started = std::time::Instant::now();
    let mut without_cut = 0;
    let mut torn_scans = 0;
    for _ in 0..count {
        let saved = backup(&live).await;
        match saved.consistency() {
            Consistency::At(_) => assert_eq!(totals(&nodes(&saved).await), expected),
            other => {
                println!("{other:?}");
                without_cut += 1;
            }
        }
        let scan = live.entries(live.scope.roots.clone(), ScanOptions::default());
        torn_scans += usize::from(totals(&scan.try_collect::<Vec<_>>().await.unwrap()) != expected);
    }
    let rate = multis.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64();
    println!(
        "{count} backups at {rate:.0} multis/s: {without_cut} without a cut; {torn_scans} scans were wrong"
    );
    writers.shutdown().await;
    tree::remove_all(&conn, &top).await.unwrap();
    (without_cut, torn_scans)
}

#[tokio::test]
async fn many_changes_during_a_scan_are_read_in_ordinary_batches_first() {
    let conn = MemoryConn::new();
    let mut bank = Bank::open(&conn, "/bank", "a", 5000, 1).await;
    let mut left = 6000;
    let reader = busy(&conn, move |Request { op, .. }, writer| {
        while matches!(op, Op::Children(_)) && left > 0 {
            left -= 1;
            now(writer.multi(bank.transaction()).start()).unwrap();
        }
    });
    let live = at(&*reader, "/bank");
    let cut = cut(&live).await;
    assert!(matches!(cut.consistency(), Consistency::At(_)));
    assert!(nodes(&cut).await == nodes(&at(&conn, "/bank")).await);
}

#[tokio::test]
async fn large_changed_nodes_are_not_read_in_one_request() {
    let conn = MemoryConn::new();
    let paths: Vec<_> = (0..40).map(|n| format!("/app/{n}")).collect();
    tree::create_many(&conn, paths.iter().map(|path| (path, "")), Mode::Persistent).await.unwrap();
    tree::ensure_path(&conn, "/app/z/last").await.unwrap();
    let mut paths = Some(paths);
    let most = Arc::new(AtomicUsize::new(0));
    let largest = most.clone();
    let reader = busy(&conn, move |request, writer| match &request.op {
        _ if lists(request, "/app/z") => {
            for path in paths.take().into_iter().flatten() {
                now(writer.set(path, vec![1; 500_000], Version::Any).start()).unwrap();
            }
        }
        Op::ReadMany(reads) => {
            let gets = reads.iter().filter(|read| matches!(read, Read::Get(_)));
            let stats = gets.filter_map(|read| now(writer.exists(read.path()).start()).unwrap());
            largest.fetch_max(stats.map(|it| it.data_length as usize).sum(), Ordering::Relaxed);
        }
        _ => {}
    });
    let live = at(&*reader, "/app");
    assert!(matches!(cut(&live).await.consistency(), Consistency::At(_)));
    assert!((500_000..=8 << 20).contains(&most.load(Ordering::Relaxed)), "{most:?}");
}

#[tokio::test]
async fn a_ttl_node_becomes_persistent_and_is_reported_if_the_target_has_no_ttls() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    let lines = r#"{"zkcells_backup":2,"roots":["/a"]} {"path":"/a","ttl":60000} {"path":"/a/b"} {"end":2}"#;
    std::io::Write::write_all(&mut file, lines.replace(' ', "\n").as_bytes()).unwrap();
    let conn = Intercept::new(Arc::new(MemoryConn::new())).on(|request| {
        let has_ttl =
            matches!(&request.op, Op::Create { options, .. } if options.mode != Mode::Persistent);
        has_ttl.then(|| Pending::ready(Err(request.error(ErrorKind::Unsupported))))
    });
    let saved = Archive::open(file.path()).unwrap();
    let synced = changes::sync(&saved, &at(&*conn, "/a"), &SyncOptions::default()).await.unwrap();
    assert!(synced.inexact.len() == 1 && conn.exists("/a/b").await.unwrap().is_some());
}

#[tokio::test]
async fn a_new_acl_is_in_the_cut_although_it_raises_no_event() {
    let conn = MemoryEnsemble::from_json(r#"{"/app/z/last": ""}"#).unwrap().connect();
    let closed = vec![Acl::world(Perms::READ)];
    let mut new_acl = Some(closed.clone());
    // The scan has left `/app` when it lists the children of `/app/z`.
    let reader = busy(&conn, move |request, writer| {
        if let Some(acl) = new_acl.take_if(|_| lists(request, "/app/z")) {
            now(writer.set_acl("/app", acl, Version::Any).start()).unwrap();
            now(writer.set("/app/z/last", "after the ACL", Version::Any).start()).unwrap();
        }
    });
    let saved = nodes(&backup(&at(&*reader, "/app")).await).await;
    assert_eq!((&saved[0].acl, &saved[2].data[..]), (&closed, &b"after the ACL"[..]));
}

/// Since 3.8.4 and 3.9.2, and in Debian's 3.8.0, ZooKeeper sends no event for a node that the session may not read.
#[tokio::test]
async fn a_node_that_moves_behind_an_acl_is_not_lost_silently() {
    let connect = || Arc::new(ZkConn::new(&addrs("nyc"), SessionOptions::default()).unwrap());
    let conn = connect();
    let top = format!("/{}", fresh_root());
    let [old, new, last] = ["z/deep/x", "a/x", "z/deep"].map(|name| format!("{top}/{name}"));
    tree::ensure_path(&conn, &old).await.unwrap();
    tree::ensure_path(&conn, format!("{top}/a")).await.unwrap();
    let protected =
        CreateOptions::default().with_acl(vec![Acl::digest(Perms::ALL, "ann", "secret")]);
    let mut multi = Some(Multi::new().delete(old, Version::Any).create(new, "", protected));
    let reader = Intercept::new(conn.clone()).on(move |request| {
        let multi = multi.take_if(|_| lists(request, &last))?;
        let moved = conn.multi(multi).start();
        let listed = conn.call(request.clone());
        Some(Pending::new(async { moved.await.and(listed.await) }))
    });
    let saved = backup(&at(&*reader, &top)).await;
    let entries = saved.entries(saved.scope().roots.clone(), ScanOptions::default());
    let is_partial = entries.try_collect::<Vec<_>>().await.is_err();
    assert!(is_partial || matches!(saved.consistency(), Consistency::Inconsistent(_)));
}

#[tokio::test]
async fn a_tree_that_never_settles_is_marked_with_its_busy_paths() {
    let conn = MemoryEnsemble::from_json(r#"{"/app/dir-0/a": ""}"#).unwrap().connect();
    let mut count = 0;
    // Each change is to a node that no read has found yet, and that is gone before the next read.
    let reader = busy(&conn, move |Request { op, .. }, writer| {
        if !matches!(op, Op::ReadMany(_)) {
            return;
        }
        now(tree::create_all(writer, format!("/app/dir-{}/a", count + 1), "", Mode::Persistent))
            .unwrap();
        now(tree::remove_all(writer, format!("/app/dir-{count}"))).unwrap();
        count += 1;
    });
    let saved = backup(&at(&*reader, "/app")).await;
    let Consistency::Inconsistent(why) = saved.consistency() else { panic!("it has a cut") };
    assert!(why.starts_with("the tree changes too fast, at /app/dir-"), "{why}");
}

#[tokio::test]
async fn a_server_without_recursive_watches_gives_a_marked_backup_that_needs_consent() {
    let conn = MemoryEnsemble::from_json(r#"{"/app/motd": "hello"}"#).unwrap().connect();
    let old = Intercept::new(Arc::new(conn)).on(|request| {
        matches!(request.op, Op::WatchTree)
            .then(|| Pending::ready(Err(request.error(ErrorKind::Unsupported))))
    });
    let dir = Workdir::new("{}");
    let file = std::fs::File::create(dir.dir.join("old.zst")).unwrap();
    let saved = archive::backup(&at(&*old, "/app"), file, BackupOptions::default(), |_| {}).await;
    assert!(matches!(saved.unwrap(), Consistency::Inconsistent(why) if why.contains("3.6")));

    let restore = ["restore", "old.zst", "zk://memory:/app", "--yes"];
    let (code, _, stderr) = dir.run(&restore);
    assert!(
        code == Some(1) && stderr.contains("nothing was changed; add --allow-inconsistent"),
        "{stderr}"
    );
    let (code, _, stderr) = outcome(dir.zk(&restore).arg("--allow-inconsistent").output().unwrap());
    assert!(code == Some(0) && stderr.contains("2 created"), "{stderr}");
}

#[tokio::test]
async fn a_base_saves_the_requests_for_unchanged_acls_only() {
    let conn = MemoryConn::new();
    tree::create_many(&conn, (0..50).map(|n| (format!("/app/{n}"), "")), Mode::Persistent)
        .await
        .unwrap();
    let base = backup(&at(&conn, "/app")).await;
    let closed = vec![Acl::world(Perms::READ)];
    conn.set_acl("/app/1", closed.clone(), Version::Any).await.unwrap();
    conn.delete("/app/2", Version::Any).await.unwrap();
    conn.create("/app/2", "", CreateOptions::default().with_acl(closed)).await.unwrap();
    conn.set("/app/3", "new", Version::Any).await.unwrap();

    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    let reader = Intercept::new(Arc::new(conn.ensemble().connect())).on(move |request| {
        counted.fetch_add(matches!(request.op, Op::Acl).into(), Ordering::Relaxed);
        None
    });
    let live = at(&*reader, "/app");
    let options = CutOptions { base: Some(&base), ..Default::default() };
    let cut = Cut::take(&live, options, || {}).await.unwrap();
    assert_eq!(nodes(&cut).await, nodes(&at(&conn, "/app")).await);
    assert_eq!(requests.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_base_gives_no_acl_from_a_history_that_a_restore_has_ended() {
    let old = MemoryConn::new();
    old.create("/app", "", Mode::Persistent).await.unwrap();
    let seed = nodes_to_serve(&at(&old, "/app")).await.unwrap();
    let restored = Server::memory().with_nodes(seed).unwrap();
    let restored = restored.bind("127.0.0.1:0").await.unwrap();
    old.set_acl("/app", Acl::open(), Version::Any).await.unwrap();
    let base = backup(&at(&old, "/app")).await;

    let conn = restored.ensemble().connect();
    conn.set_acl("/app", vec![Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let live = at(&conn, "/app");
    let options = CutOptions { base: Some(&base), ..CutOptions::default() };
    let cut = Cut::take(&live, options, || {}).await.unwrap();
    assert_eq!(nodes(&cut).await, nodes(&live).await);
}

#[tokio::test]
async fn a_directory_with_a_full_counter_has_a_cut_while_it_grows() {
    let conn = MemoryEnsemble::from_json(r#"{"/log": ""}"#).unwrap().connect();
    conn.ensemble().set_sequence("/log", i32::MAX).unwrap();
    let mut count = 0;
    let reader = busy(&conn, move |Request { op, .. }, writer| {
        if matches!(op, Op::ReadMany(_)) {
            count += 1;
            now(writer.create(format!("/log/{count}"), "", Mode::Persistent).start()).unwrap();
        }
    });
    let saved = backup(&at(&*reader, "/log")).await;
    let Consistency::At(zxids) = saved.consistency() else { panic!("{:?}", saved.consistency()) };
    let mut expected = nodes(&at(&conn, "/log")).await;
    expected.retain(|entry| entry.stat.czxid <= zxids[0].1);
    assert_eq!(nodes(&saved).await[1..], expected[1..]);
}

/// The tree has the size of a small Kafka cluster. Its partitions change all the time.
#[tokio::test]
async fn a_busy_tree_costs_at_most_ten_times_the_requests_of_an_idle_one() {
    #[derive(Clone, Copy, PartialEq)]
    enum Load {
        Idle,
        Busy,
        NeverSettles,
    }
    let conn = MemoryEnsemble::from_json(r#"{"/app/dir-0/a": ""}"#).unwrap().connect();
    let partition = |n: usize| format!("/app/topic-{}/{n}", n % 100);
    tree::create_many(&conn, (0..1500).map(|n| (partition(n), "")), Mode::Persistent)
        .await
        .unwrap();
    let base = backup(&at(&conn, "/app")).await;
    let last_dir = Arc::new(AtomicUsize::new(0));
    let requests = async |options: CutOptions<'_>, load: Load| {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = calls.clone();
        let last_dir = last_dir.clone();
        let mut random = fastrand::Rng::with_seed(1);
        let reader = busy(&conn, move |request, writer| {
            // A real connection would split a `read_many`.
            let requests = match &request.op {
                Op::ReadMany(reads) if !request.is_atomic() => {
                    reads.len().div_ceil(Tracker::NODES_PER_REQUEST)
                }
                _ => 1,
            };
            counted.fetch_add(requests, Ordering::Relaxed);
            if load == Load::Idle || !matches!(request.op, Op::ReadMany(_)) {
                return;
            }
            for _ in 0..5 * requests.div_ceil(2) {
                let path = partition(random.usize(..1500));
                now(writer.set(&path, "", Version::Any).start()).unwrap();
                if load == Load::NeverSettles {
                    now(writer.set(&path, "", Version::Any).start()).unwrap();
                }
            }
            if load == Load::NeverSettles {
                let last = last_dir.fetch_add(1, Ordering::Relaxed);
                now(tree::ensure_path(writer, format!("/app/dir-{}/a", last + 1))).unwrap();
                now(tree::remove_all(writer, format!("/app/dir-{last}"))).unwrap();
            }
        });
        let live = at(&*reader, "/app");
        let found = Cut::take(&live, options, || {}).await.unwrap().consistency();
        assert_eq!(matches!(found, Consistency::At(_)), load != Load::NeverSettles, "{found:?}");
        calls.load(Ordering::Relaxed) / 2
    };
    for (no_acl, base) in [(false, None), (true, None), (false, Some(&base))] {
        let options = CutOptions { no_acl, base };
        let idle = requests(options, Load::Idle).await;
        let given_up = requests(options, Load::NeverSettles).await;
        assert!(given_up <= 10 * idle, "{given_up} against {idle}");
        let settled = requests(options, Load::Busy).await;
        assert!(settled <= 2 * idle, "{settled} against {idle}");
    }
}

#[tokio::test(start_paused = true)]
async fn cells_are_cut_concurrently() {
    const CELLS: u32 = 60;
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    let config = BTreeMap::from_iter((0..CELLS).map(|n| (format!("c{n}"), "memory:")));
    let cells = Cells::builder().config_json(serde_json::to_string(&config).unwrap());
    let conn = Arc::new(MetaConn::new(cells.local_cell("c0").build().unwrap()));
    for cell in config.keys() {
        tree::ensure_path(&conn, format!("/zk/{cell}/vt/a")).await.unwrap();
    }
    let far = Intercept::new(conn.clone()).on(move |request| {
        let reply = conn.call(request.clone());
        Some(Pending::new(tokio::time::sleep(ROUND_TRIP).then(|()| reply)))
    });
    let started = tokio::time::Instant::now();
    let saved = backup(&at(&*far, "/zk")).await;
    assert!(started.elapsed() < CELLS * ROUND_TRIP, "{:?}", started.elapsed());
    assert!(matches!(saved.consistency(), Consistency::At(zxids) if zxids.len() == config.len()));
    assert_eq!(saved.nodes(), 1 + 3 * config.len());
}

/// Kafka 3.4.1 gives a new broker the id 1000 plus the version that a set of `/brokers/seqid` returns.
#[tokio::test]
async fn kafka_gives_no_broker_id_twice_after_a_restore() {
    let conn = ZkConn::new(&addrs("nyc"), SessionOptions::default()).unwrap();
    let next_id = async |top: &str| {
        1000 + conn.set(format!("{top}/brokers/seqid"), "", Version::Any).await.unwrap().version
    };
    let old = format!("/{}", fresh_root());
    tree::ensure_path(&conn, format!("{old}/brokers/seqid")).await.unwrap();
    for id in 1001..=1003 {
        assert_eq!(next_id(&old).await, id);
    }
    let saved = backup(&at(&conn, &old)).await;
    for (versions, id) in [(Versions::default(), 1004), (Versions::Ignored, 1001)] {
        let new = format!("/{}", fresh_root());
        let mut options = SyncOptions::default();
        options.aspects.versions = versions;
        let target = at(&conn, &new);
        changes::sync(&saved, &target, &options).await.unwrap();
        let found: Vec<_> = diff(&saved, &target, Aspects::default()).try_collect().await.unwrap();
        assert_eq!((found.is_empty(), next_id(&new).await), (id == 1004, id));
    }
}

#[tokio::test]
async fn versions_of_read_only_and_large_nodes_are_raised_exactly() {
    let options = SessionOptions::default().with_auth(Auth::digest("ann", "secret"));
    let conn = MemoryEnsemble::new().connect_with(options);
    let clickhouse = b"metadata format version: 1\n".to_vec();
    for (name, data, version) in [("metadata", clickhouse, 1300), ("large", vec![7; 900_000], 3)] {
        let path = format!("/old/{name}");
        tree::create_all(&conn, &path, &data, Mode::Persistent).await.unwrap();
        for _ in 0..version {
            conn.set(&path, &data, Version::Any).await.unwrap();
        }
        conn.set_acl(&path, vec![Acl::world(Perms::READ)], Version::Any).await.unwrap();
    }
    let source = at(&conn, "/old");
    let target = at(&conn, "/new");
    let mut options = SyncOptions::default();
    changes::sync(&source, &target, &options).await.unwrap();
    let versions =
        async |tree| nodes(tree).await.iter().map(|it| it.stat.version).collect::<Vec<_>>();
    assert_eq!(versions(&target).await, [0, 0, 1300]);

    options.aspects.versions = Versions::All;
    let target = at(&conn, "/all");
    changes::sync(&source, &target, &options).await.unwrap();
    let found: Vec<_> = diff(&source, &target, options.aspects).try_collect().await.unwrap();
    assert!(found.is_empty());
    assert_eq!(conn.get("/all/large").await.unwrap().stat.version, 3);
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn backups_of_a_busy_ensemble_keep_every_invariant() {
        let count = rounds(20, 200);
        let (without_cut, torn_scans) = back_up_a_busy_bank(count, 200).await;
        // The share varies more in a small sample.
        assert!(without_cut <= (count / 20).max(3) && torn_scans > 0);
    }
}
