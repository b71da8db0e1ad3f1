//! The cost of a request: gets of one session through `MetaConn`, `ZkConn` and the bare client crate, on one server.
//!
//! `cargo bench --bench routing [-- EARLIER]`
//!
//! `EARLIER` is the executable of this benchmark from another build, whose `MetaConn` is then measured too. The server
//! is the cell `nyc` in `ZK_CLIENT_CONFIG`, or else a local ZooKeeper.
//!
//! Short rounds of the clients alternate, because the speed of the machine may change. Each round has a new process,
//! and counts the CPU time of all its threads. One connection would not do: chance decides for each whether the client
//! crate batches its writes (`findings/zookeeper-client-batches-by-chance.sh`). So the table has the mean of all rounds,
//! and the CPU time of the cheapest tenth. With 64 in flight, the means can vary by a quarter between runs.

#[path = "support/cells.rs"]
mod cells;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt as _};
use rustix::time::{ClockId, clock_gettime};
use zkcells::{Cells, Conn as _, ConnExt as _, MetaConn, Mode, SessionOptions, ZkConn, ZkPath};

const ROUNDS: usize = 100;
const ROUND: Duration = Duration::from_millis(60);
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
        [client, path, window] => {
            let client = run_client(client.clone(), path.clone(), window.parse()?);
            let Measured { rate, cost } = tokio::spawn(client).await??;
            println!("{rate} {cost}");
            Ok(())
        }
        _ => Err("expected at most the executable of an earlier build".into()),
    }
}

async fn compare(earlier: Option<&Path>) -> Result<(), Failure> {
    let conn = MetaConn::new(Cells::from_env()?);
    let path = format!("/zk/nyc/bench-routing-{}", std::process::id());
    conn.create(&path, "ten bytes.", Mode::Ephemeral).await?;
    let this = std::env::current_exe()?;
    let mut clients =
        Vec::from(["MetaConn", "ZkConn", "zookeeper-client"].map(|name| ("this", &*this, name)));
    clients.extend(earlier.map(|earlier| ("earlier", earlier, "MetaConn")));

    println!(
        "in flight  build    client             gets/s  µs CPU/get  cheapest  first row ÷ this: rate   CPU"
    );
    for window in [1, 64] {
        let mut rounds = vec![Vec::new(); clients.len()];
        for _ in 0..ROUNDS {
            for ((_, executable, name), rounds) in clients.iter().zip(&mut rounds) {
                rounds.push(run_process(executable, name, &path, window)?);
            }
        }
        let first = mean(&rounds[0]);
        for ((build, _, name), rounds) in clients.iter().zip(&mut rounds) {
            rounds.sort_by(|a, b| a.cost.total_cmp(&b.cost));
            let Measured { rate, cost } = mean(rounds);
            let cheapest = mean(&rounds[..ROUNDS / 10]).cost;
            let ratios = format!("{:23.2} {:5.2}", first.rate / rate, first.cost / cost);
            println!(
                "{window:9}  {build:8} {name:16} {rate:8.0} {cost:11.1} {cheapest:9.1} {ratios}"
            );
        }
    }
    Ok(conn.close().await?)
}

fn mean(rounds: &[Measured]) -> Measured {
    let count = rounds.len() as f64;
    Measured {
        rate: rounds.iter().map(|round| round.rate / count).sum(),
        cost: rounds.iter().map(|round| round.cost / count).sum(),
    }
}

/// Runs `run_client` in a new process.
fn run_process(
    executable: &Path,
    name: &str,
    path: &str,
    window: usize,
) -> Result<Measured, Failure> {
    let output = Command::new(executable)
        .args([name, path, &window.to_string()])
        .stderr(Stdio::inherit())
        .output()?;
    let line = String::from_utf8(output.stdout)?;
    let (rate, cost) = line.trim().split_once(' ').ok_or("a client has failed")?;
    Ok(Measured { rate: rate.parse()?, cost: cost.parse()? })
}

async fn run_client(name: String, path: String, window: usize) -> Result<Measured, Failure> {
    let cells = Cells::from_env()?;
    let address = cells.address_of(&ZkPath::new("/zk/nyc")?)?.to_string();
    match name.as_str() {
        "MetaConn" => {
            let conn = MetaConn::new(cells);
            measure(window, || conn.get(&path)).await
        }
        "ZkConn" => {
            let conn = ZkConn::connect(&address, SessionOptions::default()).await?;
            measure(window, || conn.get(&path)).await
        }
        _ => {
            let client = zookeeper_client::Client::connect(&address).await?;
            measure(window, || client.get_data(&path)).await
        }
    }
}

#[derive(Clone, Copy)]
struct Measured {
    /// Calls per second.
    rate: f64,
    /// CPU time per call, in microseconds.
    cost: f64,
}

/// Calls for a while with `window` calls in flight.
async fn measure<T, E, F>(window: usize, call: impl Fn() -> F) -> Result<Measured, Failure>
where
    F: Future<Output = Result<T, E>>,
    E: Into<Failure>,
{
    for _ in 0..WARM_UP_CALLS {
        call().await.map_err(Into::into)?;
    }
    let mut running: FuturesUnordered<F> = (0..window).map(|_| call()).collect();
    let start = Instant::now();
    let start_cpu = processor_time();
    let mut done = 0_u32;
    while start.elapsed() < ROUND {
        if let Some(answer) = running.next().await {
            answer.map_err(Into::into)?;
            done += 1;
            running.push(call());
        }
    }
    let took = start.elapsed();
    let cpu = processor_time() - start_cpu;
    while let Some(answer) = running.next().await {
        answer.map_err(Into::into)?;
    }
    let done = f64::from(done);
    Ok(Measured { rate: done / took.as_secs_f64(), cost: cpu * 1e6 / done })
}

/// The CPU time of this process, in seconds.
fn processor_time() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
