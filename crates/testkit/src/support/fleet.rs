//! Clients of several libraries that contend for one lock and increment a counter in a file.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::{sleep, timeout};
use zkcells::recipes::{Election, Grant, Layout, Lock, RwLock};
use zkcells::{ConnExt as _, Mode, ZkConn};

use super::clients::connect;
use crate::cells::{LocalCells, fresh_root};

/// The time limit for a message of a client of another library.
const PATIENCE: Duration = Duration::from_secs(120);

/// The number of turns of each client.
const TIMES: usize = 150;
/// The longest session timeout of these clients.
const LONG: Duration = Duration::from_secs(30);

/// The other libraries. Curator needs a Java compiler, so only `real_time` modules use it.
pub const LIBRARIES: [&str; 2] = ["kazoo", "curator"];

/// Installs another library, and returns the command that starts a client of it.
pub fn install(library: &str) -> String {
    let install = super::repository().join("tests/rivals/install");
    let output = Command::new(install).arg(library).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The directory with Kazoo and pytest, for `PYTHONPATH`.
pub fn package() -> String {
    install("kazoo-directory")
}

/// A client of another library. Its process is killed on drop.
pub struct Side {
    _child: Child,
    to: ChildStdin,
    from: tokio::io::Lines<BufReader<ChildStdout>>,
}

impl Side {
    pub fn start(line: &str, servers: &str) -> Side {
        let mut command = tokio::process::Command::new("bash");
        command.arg("-c").arg(format!("exec {line} {servers}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let to = child.stdin.take().unwrap();
        let from = child.stdout.take().unwrap();
        Side { _child: child, to, from: BufReader::new(from).lines() }
    }

    pub async fn send(&mut self, line: &str) {
        self.to.write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    /// Waits for its next message.
    pub async fn receive(&mut self) -> Value {
        let line = timeout(PATIENCE, self.from.next_line()).await.expect("no message in time");
        let line = line.unwrap().expect("the client has exited");
        let message: Value = serde_json::from_str(&line).unwrap();
        assert!(message.get("error").is_none(), "{line}");
        message
    }
}

/// The file with the counter, and the log of all turns.
pub struct Counter {
    file: PathBuf,
    _directory: TempDir,
}

/// Returns the time of `CLOCK_MONOTONIC` in nanoseconds, which other processes can read, too.
pub fn now() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

impl Counter {
    pub fn new() -> Counter {
        let directory = TempDir::new().unwrap();
        let file = directory.path().join("counter");
        std::fs::write(&file, "0\n").unwrap();
        Counter { file, _directory: directory }
    }

    pub fn file(&self) -> &Path {
        &self.file
    }

    fn log(&self) -> PathBuf {
        PathBuf::from(format!("{}.log", self.file.display()))
    }

    fn value(&self) -> u64 {
        std::fs::read_to_string(&self.file).unwrap().trim().parse().unwrap()
    }

    /// Takes turns with a lock, as the command `contend` does in clients of other libraries.
    pub async fn contend(&self, client: &str, lock: &Lock, times: usize) {
        for _ in 0..times {
            let guard = lock.acquire().await.unwrap();
            self.count(client, &guard).await;
            guard.release().await;
        }
    }

    /// As `contend`, with the writer side of a read-write lock.
    pub async fn write(&self, client: &str, lock: &RwLock, times: usize) {
        for _ in 0..times {
            let guard = lock.write().await.unwrap();
            self.count(client, &guard).await;
            guard.release().await;
        }
    }

    /// Takes turns as a reader, and checks that the counter does not change meanwhile.
    pub async fn read(&self, lock: &RwLock, times: usize) {
        for _ in 0..times {
            let guard = lock.read().await.unwrap();
            let before = self.value();
            sleep(Duration::from_micros(fastrand::u64(..1000))).await;
            assert_eq!(self.value(), before, "written beside a reader");
            assert!(guard.is_valid(), "this machine stood still");
            guard.release().await;
        }
    }

    async fn count(&self, client: &str, guard: &Grant) {
        let start = now();
        let value = self.value() + 1;
        sleep(Duration::from_micros(fastrand::u64(..1000))).await;
        assert!(guard.is_valid(), "this machine stood still");
        std::fs::write(&self.file, format!("{value}\n")).unwrap();
        let line =
            json!({"client": client, "kind": "lock", "start": start, "end": now(), "value": value});
        let mut log = std::fs::OpenOptions::new();
        let mut log = log.append(true).create(true).open(self.log()).unwrap();
        log.write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    /// Checks the log of all turns.
    pub fn check(&self) -> Fleet {
        let text = std::fs::read_to_string(self.log()).unwrap();
        let mut turns: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        // Readers have checked themselves that nothing was written meanwhile.
        turns.retain(|turn| turn["kind"] != "read");
        let number = |turn: &Value, key: &str| turn[key].as_i64().unwrap();
        turns.sort_by_key(|turn| number(turn, "start"));
        let mut fleet = Fleet { turns: turns.len(), count: self.value(), ..Fleet::default() };
        let mut last: BTreeMap<&str, usize> = BTreeMap::new();
        for (n, turn) in turns.iter().enumerate() {
            let client = turn["client"].as_str().unwrap();
            if let Some(before) = n.checked_sub(1).map(|before| &turns[before]) {
                fleet.handovers += usize::from(before["client"] != turn["client"]);
                fleet.overlaps += usize::from(number(before, "end") > number(turn, "start"));
            }
            let before = last.insert(client, n);
            // Later, some clients have finished.
            if let Some(before) = before.filter(|_| n < turns.len() / 2) {
                fleet.longest_gap = fleet.longest_gap.max(n - before);
            }
        }
        fleet.members = last.len();
        fleet
    }
}

/// The turns of all clients.
#[derive(Debug, Default)]
pub struct Fleet {
    pub members: usize,
    pub turns: usize,
    /// Turns after a turn of another client.
    pub handovers: usize,
    pub overlaps: usize,
    /// The value of the counter at the end.
    pub count: u64,
    /// The most turns of other clients between two turns of one client.
    pub longest_gap: usize,
}

/// Two clients of another library that contend, and two connections of this crate. One of each uses the second address.
struct Contest {
    conns: [Arc<ZkConn>; 2],
    path: String,
    counter: Counter,
    sides: [Side; 2],
}

/// Lets two clients of `library` contend on a new path. `args` are the arguments of their commands.
///
/// `second` is an address of the cell `nyc`, or of a gateway to it.
async fn meet(library: &str, second: &str, args: [&str; 2]) -> Contest {
    let line = install(library);
    let servers = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let conns = [connect(&servers, LONG).await, connect(second, LONG).await];
    let root = format!("/{}", fresh_root());
    conns[0].create(&root, "", Mode::Persistent).await.unwrap();
    let path = format!("{root}/it");
    // Clients of some other libraries do not create a missing directory again.
    conns[0].create(&path, "", Mode::Persistent).await.unwrap();
    let counter = Counter::new();
    let mut sides = [Side::start(&line, &servers), Side::start(&line, second)];
    for (side, args) in sides.iter_mut().zip(args) {
        let file = counter.file().display();
        side.send(&format!("contend {path} {TIMES} {file} {args}")).await;
        assert_eq!(side.receive().await["event"], "ready");
    }
    for side in &mut sides {
        side.send("go").await;
    }
    Contest { conns, path, counter, sides }
}

/// Two clients of another library and two of this crate contend for a lock.
pub async fn mixed(library: &str, second: &str, names: Layout, patterns: &str) {
    let args = format!("lock {patterns}");
    let Contest { conns, path, counter, mut sides } = meet(library, second, [&args, &args]).await;
    let ours = conns.iter().zip(["first", "second"]).map(|(conn, client)| {
        let counter = &counter;
        let lock = Lock::new(conn.clone(), &*path).with_layout(names);
        async move { counter.contend(client, &lock, TIMES).await }
    });
    let theirs = sides.iter_mut().map(Side::receive);
    tokio::join!(join_all(ours), join_all(theirs));
    let fleet = counter.check();
    println!("{library}, {names:?}: {fleet:?}");
    assert_eq!((fleet.members, fleet.turns, fleet.overlaps), (4, 4 * TIMES, 0), "{fleet:?}");
    assert_eq!(fleet.count, 4 * TIMES as u64, "a count was lost: {fleet:?}");
    assert!(fleet.handovers >= 500, "{fleet:?}");
    // In the order of arrival, each client comes again after the three others. But a busy machine stops a
    // process for some turns, and a client that starves misses most of them.
    assert!(fleet.longest_gap <= 60, "a client starved: {fleet:?}");
}

/// Two latches of Curator, and a lock and an election of this crate, lead in turn.
pub async fn mixed_latches(second: &str) {
    let Contest { conns, path, counter, mut sides } =
        meet("curator", second, ["latch", "latch"]).await;
    let names = Layout::CuratorLatch;
    let lock = Lock::new(conns[0].clone(), &*path).with_layout(names);
    let election = Election::new(conns[1].clone(), &*path).with_layout(names).with_info("ours");
    let theirs = join_all(sides.iter_mut().map(Side::receive));
    let leads = async {
        for _ in 0..TIMES {
            let leader = election.campaign().await.unwrap();
            counter.count("elected", &leader).await;
            leader.release().await;
        }
    };
    tokio::join!(counter.contend("locked", &lock, TIMES), leads, theirs);
    let fleet = counter.check();
    println!("curator, latches: {fleet:?}");
    assert_eq!((fleet.members, fleet.turns, fleet.overlaps), (4, 4 * TIMES, 0), "{fleet:?}");
    assert_eq!(fleet.count, 4 * TIMES as u64, "a count was lost: {fleet:?}");
    assert!(fleet.handovers > TIMES, "they did not contend: {fleet:?}");
}

/// A reader and a writer of another library, and of this crate, share a read-write lock.
pub async fn mixed_sides(library: &str, second: &str, names: Layout) {
    let Contest { conns, path, counter, mut sides } =
        meet(library, second, ["read", "write"]).await;
    let lock = |n: usize| RwLock::new(conns[n].clone(), &*path).with_layout(names);
    let reads = lock(0);
    let writes = lock(1);
    let theirs = join_all(sides.iter_mut().map(Side::receive));
    let (_, (), results) =
        tokio::join!(counter.read(&reads, TIMES), counter.write("ours", &writes, TIMES), theirs);
    assert_eq!(results[0]["changed"], 0, "written beside a reader of the other library");
    let fleet = counter.check();
    println!("{library}, {names:?}, two sides: {fleet:?}");
    assert_eq!((fleet.members, fleet.turns, fleet.overlaps), (2, 2 * TIMES, 0), "{fleet:?}");
    assert_eq!(fleet.count, 2 * TIMES as u64, "a count was lost: {fleet:?}");
    assert!(fleet.handovers > TIMES / 4, "they did not contend: {fleet:?}");
}
