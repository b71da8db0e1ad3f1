//! How much of their time the workers of a `ShardLock` work while others crash or freeze, on an ensemble of three.
//!
//! `cargo bench -p zkcells --bench shards [-- restart | churn]`
//!
//! - `restart` kills one of four workers and restarts it after a second, with sessions of 30 s.
//! - `churn` kills or freezes one of eight workers every 15 s for five minutes, with sessions of 10 s.
//!
//! Each worker is a process that prints a tick whenever it finds its lease valid. Fails if two valid ranges overlap.

#[path = "support/cells.rs"]
mod cells;

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use zkcells::recipes::{Shard, ShardLock};
use zkcells::{BoxError, Cells, Conn as _, SessionOptions, ZkConn, ZkPath, tree};
use zkcells_testkit::cells::fresh_root;

const TICK: Duration = Duration::from_millis(20);
/// A longer time between two ticks is a pause.
const MAX_TICK_SECONDS: f64 = 0.2;
const WARM_UP: Duration = Duration::from_secs(10);
const RESTART_DELAY: Duration = Duration::from_secs(1);
const FAULTS: usize = 20;
const FAULT_INTERVAL: Duration = Duration::from_secs(15);
/// Fixed, so that two builds meet the same faults.
const SEED: u64 = 1;

/// A time at which a worker had a valid range.
#[derive(Serialize, Deserialize)]
struct Tick {
    at: f64,
    range: Range<f64>,
    token: String,
}

/// The seconds on a clock that all processes share.
fn now() -> f64 {
    zkcells_os::since_boot().as_secs_f64()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).filter(|it| it != "--bench").collect();
    if let [flag, path, seconds] = args.as_slice()
        && flag == "--as-worker"
    {
        return be_a_worker(path, Duration::from_secs(seconds.parse()?)).await;
    }
    cells::provide()?;
    match args.first().map(String::as_str) {
        Some("restart") => restart().await,
        Some("churn") => churn().await,
        Some(other) => Err(format!("{other} is neither restart nor churn").into()),
        None => restart().await.and(churn().await),
    }
}

async fn connect(options: SessionOptions) -> Result<ZkConn, BoxError> {
    let servers = Cells::from_env()?.address_of(&ZkPath::new("/zk/global")?)?.to_string();
    Ok(ZkConn::connect(&servers, options).await?)
}

/// Works until the input closes, which happens when the benchmark exits or is killed.
async fn be_a_worker(path: &str, session_timeout: Duration) -> Result<(), BoxError> {
    std::thread::spawn(|| {
        std::io::stdin().lines().for_each(drop);
        std::process::exit(0);
    });
    let conn = connect(SessionOptions::default().with_session_timeout(session_timeout)).await?;
    ShardLock::new(conn, path).run(std::future::pending(), work).await?;
    Ok(())
}

async fn work(shard: Shard) -> Result<ControlFlow<()>, BoxError> {
    loop {
        // The time is read first, so a freeze before the print cannot move it beyond the lease.
        let tick = Tick { at: now(), range: shard.range(), token: shard.token().to_string() };
        if shard.is_valid() {
            println!("{}", serde_json::to_string(&tick)?);
        }
        tokio::select! {
            () = shard.stopped() => return Ok(ControlFlow::Continue(())),
            () = sleep(TICK) => {}
        }
    }
}

async fn restart() -> Result<(), BoxError> {
    let mut fleet = Fleet::start(4, 30).await?;
    fleet.restart(0).await?;
    sleep(Duration::from_secs(40)).await;
    let (measured, lives) = fleet.stop().await?;
    let healthy = lives.iter().filter(|life| life.span.start < measured.start).skip(1);
    let pause = healthy.map(|life| life.longest_pause(&measured)).fold(0.0, f64::max);
    println!("restart: the longest pause of the three healthy workers was {pause:.2} s");
    Ok(())
}

async fn churn() -> Result<(), BoxError> {
    let mut fleet = Fleet::start(8, 10).await?;
    let mut random = fastrand::Rng::with_seed(SEED);
    let mut kills = 0;
    let mut frozen = Duration::ZERO;
    for _ in 0..FAULTS {
        let next_fault = sleep(FAULT_INTERVAL);
        let victim = random.usize(..fleet.workers.len());
        if random.bool() {
            kills += 1;
            fleet.restart(victim).await?;
        } else {
            // Some of these freezes outlast the session.
            let time = Duration::from_secs(random.u64(1..FAULT_INTERVAL.as_secs()));
            frozen += time;
            fleet.workers[victim].freeze(time).await?;
        }
        next_fault.await;
    }
    let (measured, lives) = fleet.stop().await?;
    let alive: f64 = lives.iter().map(|life| common_length(&life.span, &measured)).sum();
    let worked: f64 = lives.iter().map(|life| life.seconds_worked(&measured)).sum();
    let percent = 100.0 * worked / (alive - frozen.as_secs_f64());
    let freezes = FAULTS - kills;
    println!(
        "churn: {kills} kills, {freezes} freezes; running workers worked {percent:.1} % of the time"
    );
    Ok(())
}

/// The workers of one shard lock.
struct Fleet {
    path: String,
    session_seconds: u64,
    workers: Vec<Worker>,
    /// The workers that were killed, in that order.
    lives: Vec<Life>,
    warm_since: f64,
}

impl Fleet {
    async fn start(size: usize, session_seconds: u64) -> Result<Fleet, BoxError> {
        let path = format!("/{}", fresh_root());
        let workers = (0..size).map(|_| Worker::start(&path, session_seconds));
        let workers = workers.collect::<Result<_, _>>()?;
        sleep(WARM_UP).await;
        Ok(Fleet { path, session_seconds, workers, lives: Vec::new(), warm_since: now() })
    }

    async fn restart(&mut self, victim: usize) -> Result<(), BoxError> {
        self.lives.push(self.workers.remove(victim).kill().await?);
        sleep(RESTART_DELAY).await;
        self.workers.push(Worker::start(&self.path, self.session_seconds)?);
        Ok(())
    }

    /// Kills all workers. Returns the time since the warm-up, and what each worker did.
    async fn stop(mut self) -> Result<(Range<f64>, Vec<Life>), BoxError> {
        let measured = self.warm_since..now();
        for worker in self.workers {
            self.lives.push(worker.kill().await?);
        }
        let conn = connect(SessionOptions::default()).await?;
        tree::remove_all(&conn, &self.path).await?;
        conn.close().await?;
        check_no_overlap(&self.lives)?;
        Ok((measured, self.lives))
    }
}

struct Worker {
    process: Child,
    started: f64,
    output: JoinHandle<std::io::Result<String>>,
}

impl Worker {
    fn start(path: &str, session_seconds: u64) -> Result<Worker, BoxError> {
        let mut process = Command::new(std::env::current_exe()?)
            .args(["--as-worker", path, &session_seconds.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut stdout = process.stdout.take().ok_or("a worker has no output")?;
        let output = tokio::spawn(async move {
            let mut text = String::new();
            stdout.read_to_string(&mut text).await.map(|_| text)
        });
        Ok(Worker { process, started: now(), output })
    }

    async fn freeze(&self, time: Duration) -> Result<(), BoxError> {
        self.signal("-STOP").await?;
        sleep(time).await;
        self.signal("-CONT").await
    }

    async fn signal(&self, signal: &str) -> Result<(), BoxError> {
        let pid = self.process.id().ok_or("a worker has exited")?;
        let status = Command::new("kill").args([signal, &pid.to_string()]).status().await?;
        if status.success() { Ok(()) } else { Err(format!("kill {signal} {pid}: {status}").into()) }
    }

    async fn kill(mut self) -> Result<Life, BoxError> {
        if let Some(status) = self.process.try_wait()? {
            return Err(format!("a worker has exited by itself: {status}").into());
        }
        self.process.kill().await?;
        let span = self.started..now();
        let ticks =
            self.output.await??.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        Ok(Life { span, ticks })
    }
}

/// What one process did.
struct Life {
    span: Range<f64>,
    ticks: Vec<Tick>,
}

impl Life {
    /// The parts of `measured` before, between and after the ticks.
    fn gaps(&self, measured: &Range<f64>) -> Vec<f64> {
        let mut times = vec![self.span.start];
        times.extend(self.ticks.iter().map(|tick| tick.at));
        times.push(self.span.end);
        times.windows(2).map(|pair| common_length(&(pair[0]..pair[1]), measured)).collect()
    }

    fn longest_pause(&self, measured: &Range<f64>) -> f64 {
        self.gaps(measured).into_iter().fold(0.0, f64::max)
    }

    fn seconds_worked(&self, measured: &Range<f64>) -> f64 {
        self.gaps(measured).into_iter().filter(|gap| *gap <= MAX_TICK_SECONDS).sum()
    }

    /// Each range that the worker held, with the time from its first tick to its last.
    fn grants(&self) -> impl Iterator<Item = (Range<f64>, Range<f64>)> {
        let mut by_token = HashMap::new();
        for tick in &self.ticks {
            let first = (tick.range.clone(), tick.at..tick.at);
            by_token.entry(&tick.token).or_insert(first).1.end = tick.at;
        }
        by_token.into_values()
    }
}

fn common_length(one: &Range<f64>, other: &Range<f64>) -> f64 {
    (one.end.min(other.end) - one.start.max(other.start)).max(0.0)
}

fn check_no_overlap(lives: &[Life]) -> Result<(), BoxError> {
    let grants: Vec<_> = lives.iter().flat_map(Life::grants).collect();
    for (index, (range, time)) in grants.iter().enumerate() {
        for (other_range, other_time) in &grants[..index] {
            let are_simultaneous = time.start <= other_time.end && other_time.start <= time.end;
            if are_simultaneous && common_length(range, other_range) > 0.0 {
                return Err(
                    format!("{range:?} and {other_range:?} were both valid at {time:?}").into()
                );
            }
        }
    }
    println!("{} grants, of which none overlap", grants.len());
    Ok(())
}
