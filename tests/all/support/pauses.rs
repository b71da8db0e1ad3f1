//! Processes that write while they hold a lock or a range, and that are stopped for longer than their
//! session timeout.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use serde_json::{Value, json};
use zkcells::recipes::{FencedRegister, Lock, ShardLock, Token};
use zkcells::{ConnExt as _, ErrorKind, Mode, ScopedConn, SessionOptions, ZkConn, ZkPath, tree};

/// The session timeout of the writers.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for each step.
const PATIENCE: Duration = Duration::from_secs(60);
/// The pause between two reads of a file.
const POLL: Duration = Duration::from_millis(10);
/// The pause between two writes of a writer.
const BETWEEN: Duration = Duration::from_millis(5);
/// The pause between two writes of a worker. The others continue while one is stopped.
const BETWEEN_WORK: Duration = Duration::from_millis(15);
/// The variable with the role of a process that this binary starts.
const ROLE: &str = "ZKCELLS_TEST_WRITER";
/// How long a worker waits for others to join.
const WAIT_TIME: Duration = Duration::from_millis(50);

/// When a writer checks its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checks {
    /// Before each write.
    EachTime,
    /// Before every 50th write.
    Seldom,
}

/// Appends a line to a file.
fn append(file: &Path, line: &Value) {
    let mut out = OpenOptions::new().append(true).create(true).open(file).unwrap();
    out.write_all(format!("{line}\n").as_bytes()).unwrap();
}

fn beside(file: &Path, what: &str) -> PathBuf {
    file.with_extension(what)
}

async fn connect(servers: &str) -> Arc<ZkConn> {
    let options = SessionOptions::default().with_session_timeout(TIMEOUT).with_label("cell");
    let conn = Arc::new(ZkConn::connect(servers, options).await.unwrap());
    let granted = conn.session("/").await.unwrap().timeout();
    assert_eq!(granted, TIMEOUT, "the servers granted another timeout");
    conn
}

/// The fenced register for `path`.
fn register(conn: Arc<ZkConn>, path: &str) -> FencedRegister {
    FencedRegister::new(
        ScopedConn::new(conn).with_timeout(Duration::from_secs(1)),
        format!("{path}-register"),
    )
}

/// Acquires a lock again and again, and writes while it is valid.
///
/// Writes go to `file`, which checks nothing, and to a register, which checks tokens.
async fn write(servers: &str, path: &str, file: &Path, checks: Checks) {
    let conn = connect(servers).await;
    let lock = Lock::new(conn.clone(), path);
    let register = register(conn, path);
    loop {
        let Ok(guard) = lock.acquire().await else { continue };
        for turn in 0_u64.. {
            let checks_now = checks == Checks::EachTime || turn % 50 == 0;
            if checks_now && !guard.is_valid() {
                break;
            }
            write_both(&register, guard.token(), file).await;
            tokio::time::sleep(BETWEEN).await;
        }
        end_lost(&register, guard.token(), file).await;
    }
}

/// Acquires a range again and again, and writes until other workers request a new generation.
async fn work(servers: &str, path: &str, file: &Path) {
    let conn = connect(servers).await;
    let parent = ZkPath::new(path).unwrap().parent().unwrap();
    // Another worker may have created it.
    tree::create_all(&conn, &parent, "", Mode::Persistent).await.ok();
    let shards = ShardLock::new(conn.clone(), path).with_wait_time(WAIT_TIME);
    let register = register(conn, path);
    loop {
        let Ok(guard) = shards.acquire().await else { continue };
        let shard = guard.shard().clone();
        let mut asked = std::pin::pin!(shard.requested());
        while guard.is_valid() {
            write_both(&register, guard.token(), file).await;
            tokio::select! {
                () = tokio::time::sleep(BETWEEN_WORK) => {}
                _ = &mut asked => break,
            }
        }
        if guard.is_valid() {
            guard.ack().await;
        } else {
            end_lost(&register, guard.token(), file).await;
        }
    }
}

#[test]
fn be_a_writer() {
    // Runs only in a process that a pause test starts.
    let Ok(args) = std::env::var(ROLE) else { return };
    // The process is killed with its parent, even if it is stopped.
    set_parent_process_death_signal(Some(Signal::KILL)).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        match args.lines().collect::<Vec<_>>()[..] {
            ["careful writer", servers, path, file] => {
                write(servers, path, Path::new(file), Checks::EachTime).await;
            }
            ["careless writer", servers, path, file] => {
                write(servers, path, Path::new(file), Checks::Seldom).await;
            }
            ["worker", servers, path, file] => work(servers, path, Path::new(file)).await,
            _ => panic!("unknown role: {args}"),
        }
    });
}

async fn write_both(register: &FencedRegister, token: &Token, file: &Path) {
    append(file, &json!({"pid": std::process::id(), "czxid": token.zxid()}));
    write_fenced(register, token, file).await;
}

/// Writes once more, as a client that has not noticed its loss yet. Then reports the loss.
async fn end_lost(register: &FencedRegister, token: &Token, file: &Path) {
    // On a busy machine, a new session may take longer than the timeout of one write.
    let end = Instant::now() + PATIENCE / 2;
    while !write_fenced(register, token, file).await && Instant::now() < end {
        tokio::time::sleep(BETWEEN).await;
    }
    append(&beside(file, "lost"), &json!({"pid": std::process::id()}));
}

/// Writes to the register. Returns whether the outcome is known.
async fn write_fenced(register: &FencedRegister, token: &Token, file: &Path) -> bool {
    let zxid = token.zxid();
    match register.write(token, b"").await {
        Ok(stat) => {
            append(&beside(file, "taken"), &json!({"version": stat.version, "czxid": zxid}));
        }
        Err(err) if err.kind() == ErrorKind::StaleToken => {
            append(&beside(file, "refused"), &json!({"czxid": zxid}));
        }
        Err(_) => return false,
    }
    true
}

/// A process that writes. It is killed on drop.
pub struct Writer {
    child: Child,
}

impl Writer {
    /// Starts a process that acquires a lock.
    pub fn start(servers: &str, path: &str, file: &Path, checks: Checks) -> Writer {
        let role = if checks == Checks::EachTime { "careful writer" } else { "careless writer" };
        Writer::start_self([role, servers, path], file)
    }

    /// Starts a process that acquires ranges.
    pub fn start_worker(servers: &str, path: &str, file: &Path) -> Writer {
        Writer::start_self(["worker", servers, path], file)
    }

    /// Starts this binary again, with [`be_a_writer`] as its only test.
    fn start_self(args: [&str; 3], file: &Path) -> Writer {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "support::pauses::be_a_writer"]);
        command.env(ROLE, [&args[..], &[file.to_str().unwrap()]].concat().join("\n"));
        Writer::spawn(command)
    }

    fn spawn(mut command: Command) -> Writer {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
        Writer { child: child.expect("the process starts") }
    }

    fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The lines that the process has written to a file.
    fn lines(&self, file: &Path) -> impl Iterator<Item = Value> {
        let pid = i64::from(self.pid());
        lines(file).into_iter().filter(move |line| number(line, "pid") == pid)
    }

    /// How many losses the process has reported.
    fn losses(&self, file: &Path) -> usize {
        self.lines(&beside(file, "lost")).count()
    }

    fn signal(&self, signal: Signal) {
        // The child has not been waited for, so its pid is not reused.
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// The complete lines of a file.
fn lines(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn number(line: &Value, key: &str) -> i64 {
    line[key].as_i64().unwrap()
}

fn until<T>(what: &str, mut read: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = read() {
            return found;
        }
        assert!(Instant::now() < end, "{what} within {PATIENCE:?}");
        std::thread::sleep(POLL);
    }
}

/// The writes after some pauses.
#[derive(Debug, Default)]
pub struct Outcome {
    pub pauses: usize,
    /// Lines in the file that checks nothing.
    pub lines: usize,
    /// For each pause, the lines after a line with a newer token.
    pub stale: Vec<usize>,
    /// Writes that the register accepted.
    pub taken: usize,
    /// Accepted writes after a write with a newer token.
    pub stale_taken: usize,
    pub refused: usize,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hit = self.stale.iter().filter(|stale| **stale > 0).count();
        write!(
            f,
            "{} pauses, {} lines; {} stale lines, in {hit} pauses, {} to {} a pause; register: {} \
             taken, {} stale taken, {} refused",
            self.pauses,
            self.lines,
            self.stale.iter().sum::<usize>(),
            self.stale.iter().min().unwrap_or(&0),
            self.stale.iter().max().unwrap_or(&0),
            self.taken,
            self.stale_taken,
            self.refused,
        )
    }
}

/// Waits for a holder whose token is newer than `before` and that has written `settled` lines.
///
/// Returns its index in `writers`, and its token.
fn holder(writers: &[Writer], file: &Path, before: i64, settled: usize) -> (usize, i64) {
    until("no holder", || {
        let written = lines(file);
        let last = written.last()?;
        let own = written.iter().filter(|line| *line == last).count();
        let pid = number(last, "pid");
        let czxid = number(last, "czxid");
        let place = writers.iter().position(|writer| i64::from(writer.pid()) == pid)?;
        (czxid > before && own >= settled).then_some((place, czxid))
    })
}

fn until_others_have_written(file: &Path, czxid: i64, so_much: usize) {
    until("no successor", || {
        let written = lines(file);
        let newer = written.iter().filter(|line| number(line, "czxid") > czxid).count();
        (newer >= so_much).then_some(())
    });
}

/// Kills each holder in turn, until one process is left.
///
/// Returns how long it took each time until the next process held the lock.
pub fn kill(mut writers: Vec<Writer>, file: &Path) -> Vec<Duration> {
    let mut took = Vec::new();
    let mut before = 0;
    while writers.len() > 1 {
        let (place, czxid) = holder(&writers, file, before, 20);
        let start = Instant::now();
        drop(writers.remove(place));
        until_others_have_written(file, czxid, 1);
        took.push(start.elapsed());
        before = czxid;
    }
    took
}

/// Stops each holder in turn until the next one has written, and continues it then.
///
/// A continued process gets `rest` to write again. Without `rest`, it must report its loss.
pub fn pause(writers: &[Writer], file: &Path, pauses: usize, rest: Option<Duration>) -> Outcome {
    let mut held = Vec::new();
    while held.len() < pauses {
        let before = held.last().copied().unwrap_or_default();
        // At a different time after a write each time.
        let (place, czxid) = holder(writers, file, before, 20 + held.len() % 7);
        let writer = &writers[place];
        let losses = writer.losses(file);
        writer.signal(Signal::STOP);
        until_others_have_written(file, czxid, 6);
        writer.signal(Signal::CONT);
        let lost = match rest {
            Some(rest) => {
                std::thread::sleep(rest);
                true
            }
            None => until("no report of the loss", || {
                let continues = writer.lines(file).any(|line| number(&line, "czxid") > czxid);
                let lost = writer.losses(file) > losses;
                (lost || continues).then_some(lost)
            }),
        };
        // A process that was stopped just after its release has lost nothing.
        if lost {
            held.push(czxid);
        }
    }
    let written = lines(file);
    let mut outcome = Outcome { pauses, lines: written.len(), ..Outcome::default() };
    outcome.stale = held.iter().map(|_| 0).collect();
    let mut newest = 0;
    for czxid in written.iter().map(|line| number(line, "czxid")) {
        if czxid < newest {
            let pause = held.iter().position(|held| *held == czxid);
            outcome.stale[pause.expect("only a paused process writes late")] += 1;
        }
        newest = newest.max(czxid);
    }
    let mut taken = lines(&beside(file, "taken"));
    taken.sort_by_key(|line| number(line, "version"));
    outcome.taken = taken.len();
    let mut newest = 0;
    for czxid in taken.iter().map(|line| number(line, "czxid")) {
        outcome.stale_taken += usize::from(czxid < newest);
        newest = newest.max(czxid);
    }
    outcome.refused = lines(&beside(file, "refused")).len();
    outcome
}
