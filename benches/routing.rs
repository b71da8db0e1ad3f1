//! The cost of a request: gets of one session through `MetaConn` and through the bare client crate.
//!
//! `cargo bench --bench routing [-- EARLIER]`
//!
//! `EARLIER` is the executable of this benchmark from another build, whose `MetaConn` is then measured too. The servers
//! are `zk test-server` and ZooKeeper: the cell `nyc` in `ZK_CLIENT_CONFIG`, or else a local server.
//!
//! Short rounds of the clients alternate, because the speed of the machine may change. Each round has a new process,
//! and counts the CPU time of all its threads. One connection would not do: chance decides for each whether the client
//! crate batches its writes (`findings/zookeeper-client-batches-by-chance.sh`). So the table has the medians of all
//! rounds.

#[path = "support/cells.rs"]
mod cells;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt as _};
use rustix::time::{ClockId, clock_gettime};
use zkcells::{Cells, Conn as _, ConnExt as _, MetaConn, Mode, ZkPath, tree};

/// The gets rotate over this many nodes, because merged gets of one node would share a reply.
const NODES: usize = 64;
/// The first client is the baseline.
const CLIENTS: [&str; 3] = ["zookeeper-client", "MetaConn", "without merging"];
const ROUNDS: usize = 31;
const ROUND: Duration = Duration::from_millis(150);
const WARM_UP_CALLS: usize = 50;

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    cells::provide()?;
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    match &args[..] {
        [] => compare(None).await,
        [earlier] => compare(Some(Path::new(earlier))).await,
        // A service makes its calls in tasks.
        [client, address, path, window] => {
            let client = run_client(client.clone(), address.clone(), path.clone(), window.parse()?);
            let Measured { rate, cost } = tokio::spawn(client).await??;
            println!("{rate} {cost}");
            Ok(())
        }
        _ => Err("expected at most the executable of an earlier build".into()),
    }
}

async fn compare(earlier: Option<&Path>) -> Result<(), Failure> {
    let this = std::env::current_exe()?;
    let mut clients = Vec::from(CLIENTS.map(|name| (name, &*this, name)));
    clients.extend(earlier.map(|earlier| ("earlier MetaConn", earlier, "MetaConn")));
    let zookeeper = Cells::from_env()?.address_of(&ZkPath::new("/zk/nyc")?)?.to_string();
    let test_server = TestServer::start()?;
    println!("server       in flight  client             gets/s  µs CPU/get  ÷ bare: rate    CPU");
    for (server, address) in [("ZooKeeper", &zookeeper), ("test server", &test_server.address)] {
        let conn = connect(address, "")?;
        let path = format!("/zk/nyc/bench-routing-{}", std::process::id());
        for n in 0..NODES {
            tree::create_all(&conn, format!("{path}-{n}"), "ten bytes.", Mode::Ephemeral).await?;
        }
        for window in [1, 64] {
            let mut rounds = vec![Vec::new(); clients.len()];
            for _ in 0..ROUNDS {
                for ((_, executable, name), rounds) in clients.iter().zip(&mut rounds) {
                    rounds.push(run_process(executable, [name, address, &path], window)?);
                }
            }
            let bare = medians(&rounds[0]);
            for ((label, ..), rounds) in clients.iter().zip(&rounds) {
                let Measured { rate, cost } = medians(rounds);
                let ratios = format!("{:13.2} {:6.2}", rate / bare.rate, cost / bare.cost);
                println!("{server:12} {window:9}  {label:16} {rate:8.0} {cost:11.1} {ratios}");
            }
        }
        conn.close().await?;
    }
    Ok(())
}

/// A `zk test-server`, which is killed when this is dropped.
struct TestServer {
    process: Child,
    address: String,
}

impl TestServer {
    fn start() -> Result<TestServer, Failure> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
        command.args(["test-server", "--port=0"]).env("RUST_LOG", "warn").stdout(Stdio::piped());
        let mut server = TestServer { process: command.spawn()?, address: String::new() };
        let output = server.process.stdout.as_mut().ok_or("no output")?;
        let line = BufReader::new(output).lines().next().ok_or("zk test-server has exited")??;
        server.address = line.split([' ', ',']).nth(2).ok_or("no address")?.to_string();
        Ok(server)
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
    }
}

fn medians(rounds: &[Measured]) -> Measured {
    let median = |value: fn(&Measured) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(value).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Measured { rate: median(|round| round.rate), cost: median(|round| round.cost) }
}

/// Runs `run_client` in a new process.
fn run_process(executable: &Path, args: [&str; 3], window: usize) -> Result<Measured, Failure> {
    let mut command = Command::new(executable);
    let output = command.args(args).arg(window.to_string()).stderr(Stdio::inherit()).output()?;
    let line = String::from_utf8(output.stdout)?;
    let (rate, cost) = line.trim().split_once(' ').ok_or("a client has failed")?;
    Ok(Measured { rate: rate.parse()?, cost: cost.parse()? })
}

/// Returns a tree whose cell `nyc` is at `address`. `settings` are further keys of that cell.
fn connect(address: &str, settings: &str) -> Result<MetaConn, Failure> {
    let text = format!(r#"{{"nyc": {{{settings} "addrs": "{address}"}}}}"#);
    Ok(MetaConn::new(Cells::builder().config_json(text).local_cell("nyc").build()?))
}

async fn run_client(
    name: String,
    address: String,
    path: String,
    window: usize,
) -> Result<Measured, Failure> {
    let paths: Vec<String> = (0..NODES).map(|n| format!("{path}-{n}")).collect();
    let conn = match name.as_str() {
        "MetaConn" => connect(&address, "")?,
        "without merging" => connect(&address, r#""merge_reads": false,"#)?,
        _ => {
            let client = zookeeper_client::Client::connect(&address).await?;
            return measure(window, |n| client.get_data(&paths[n % NODES])).await;
        }
    };
    measure(window, |n| conn.get(&paths[n % NODES]).start()).await
}

#[derive(Clone, Copy)]
struct Measured {
    /// Calls per second.
    rate: f64,
    /// CPU time per call, in microseconds.
    cost: f64,
}

/// Calls for a while with `window` calls in flight.
async fn measure<T, E, F>(window: usize, call: impl Fn(usize) -> F) -> Result<Measured, Failure>
where
    F: Future<Output = Result<T, E>>,
    E: Into<Failure>,
{
    for _ in 0..WARM_UP_CALLS {
        call(0).await.map_err(Into::into)?;
    }
    let mut running: FuturesUnordered<F> = (0..window).map(&call).collect();
    let start = Instant::now();
    let start_cpu = processor_time();
    let mut done = 0_u32;
    while start.elapsed() < ROUND {
        if let Some(result) = running.next().await {
            result.map_err(Into::into)?;
            done += 1;
            running.push(call(done as usize));
        }
    }
    let took = start.elapsed();
    let cpu = processor_time() - start_cpu;
    while let Some(result) = running.next().await {
        result.map_err(Into::into)?;
    }
    let done = f64::from(done);
    Ok(Measured { rate: done / took.as_secs_f64(), cost: cpu * 1e6 / done })
}

/// The CPU time of this process, in seconds.
fn processor_time() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
