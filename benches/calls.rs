//! Pipelined gets and sets through `MetaConn` and through the bare client crate, on the same ZooKeeper server.
//!
//! `cargo bench -p zkcells --bench calls [-- ROW…]`
//!
//! The server is the cell `nyc` in `ZK_CLIENT_CONFIG`, or else a local server. A proxy adds the distance. The rounds of
//! the clients alternate, and the table has their medians. Each round has a new session, because chance decides for each
//! connection whether the client crate batches its writes. In version 0.11.2, a memory address selects the first branch
//! of its `select!`, and requests are batched only if that branch receives them.
//!
//! The column "direct" is a `MetaConn` without a tunnel. The ratio compares the default with the bare crate.
//!
//! CPU is the time of the whole process for each call. Distant rows leave it out, because the proxy runs in this process.

#[path = "support/cells.rs"]
mod cells;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, TryFutureExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use rustix::time::{ClockId, clock_gettime};
use zkcells::{
    CacheOptions, CachedConn, Cells, Conn as _, ConnExt as _, MetaConn, Mode, Multi,
    SessionOptions, Version, ZkPath, tree,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::FaultProxy;

const NODES: usize = 20_000;
const ROUNDS: usize = 3;
const ROUND_TRIP: Duration = Duration::from_millis(50);
const DATA: &str = "a value such as configuration has, some forty bytes";

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// One line of the table. Its name has the operation, the distance and the calls in flight.
#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    in_flight: usize,
    calls: usize,
}

impl Row {
    /// Whether the call for the node `n` is a set.
    fn sets(self, n: usize) -> bool {
        self.name.contains("set") && (n % 2 == 1 || !self.name.contains("get"))
    }
}

/// The calls of one round, or the medians of several.
#[derive(Clone, Copy)]
struct Cost {
    calls_per_second: f64,
    cpu_micros: f64,
}

/// The bare crate has no cache, so this row stands alone.
const CACHE_HITS: Row = Row { name: "get-cached", in_flight: 1, calls: 500_000 };
const CACHED_NODES: usize = 2000;

const SETS: Row = Row { name: "set-local-64", in_flight: 64, calls: 10_000 };
/// This row is compared with `SETS`, and not with the bare crate.
const MULTIS: Row = Row { name: "multi-local-64", in_flight: 64, calls: 3000 };
const SETS_PER_MULTI: usize = 16;

const ROWS: [Row; 8] = [
    Row { name: "get-local-64", in_flight: 64, calls: 40_000 },
    Row { name: "get-local-1", in_flight: 1, calls: 3000 },
    SETS,
    Row { name: "get-and-set-local-2000", in_flight: 2000, calls: 20_000 },
    Row { name: "get-far-2000", in_flight: 2000, calls: 40_000 },
    Row { name: "get-far-64", in_flight: 64, calls: 1280 },
    Row { name: "set-far-2000", in_flight: 2000, calls: 20_000 },
    Row { name: "get-and-set-far-2000", in_flight: 2000, calls: 10_000 },
];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    cells::provide()?;
    let server = Cells::from_env()?.address_of(&ZkPath::new("/zk/nyc")?)?.to_string();
    let conn = connect(&server).await?;
    let top = format!("/zk/nyc/{}", fresh_root());
    let paths: Arc<[String]> = (0..NODES).map(|n| format!("{top}/{n:05}")).collect();
    let nodes: Vec<_> = paths.iter().map(|path| (path.clone(), DATA)).collect();
    tree::create_many(&conn, nodes, Mode::Persistent).await?;
    let compared = compare(&server, &paths).await;
    tree::remove_all(&conn, &top).await?;
    conn.close().await?;
    compared
}

async fn compare(server: &str, paths: &Arc<[String]>) -> Result<(), Failure> {
    let chosen: Vec<String> = std::env::args().skip(1).filter(|it| !it.starts_with('-')).collect();
    let proxy = FaultProxy::start(server).await?;
    proxy.round_trip(ROUND_TRIP);
    let is_chosen = |row: &Row| chosen.is_empty() || chosen.iter().any(|it| row.name.contains(it));
    println!("calls a second             zkcells    direct  zookeeper-client   ratio   CPU in µs");
    for row in ROWS.into_iter().filter(is_chosen) {
        let is_far = row.name.contains("far");
        let address = if is_far { proxy.addr() } else { server.to_string() };
        let mut ours = Vec::new();
        let mut direct = Vec::new();
        let mut bare = Vec::new();
        for _ in 0..=ROUNDS {
            // A service makes its calls in tasks.
            let with =
                |options| tokio::spawn(with_zkcells(row, address.clone(), options, paths.clone()));
            ours.push(with(SessionOptions::default()).await??);
            direct.push(with(SessionOptions::default().without_tunnel()).await??);
            bare.push(tokio::spawn(with_bare_crate(row, address.clone(), paths.clone())).await??);
        }
        // The first round has warmed up the server's JVM.
        let ours = median(&ours[1..]);
        let direct = median(&direct[1..]);
        let bare = median(&bare[1..]);
        let ratio = ours.calls_per_second / bare.calls_per_second;
        print!(
            "{:24} {:9.0} {:9.0} {:17.0} {ratio:7.2}",
            row.name, ours.calls_per_second, direct.calls_per_second, bare.calls_per_second
        );
        if !is_far {
            print!(
                "   {:.1} and {:.1}, against {:.1}",
                ours.cpu_micros, direct.cpu_micros, bare.cpu_micros
            );
        }
        println!();
    }
    if is_chosen(&CACHE_HITS) {
        let hits = with_cache(server, &paths[..CACHED_NODES]).await?;
        println!(
            "{:24} {:9.0} {:35}   {:.1}",
            CACHE_HITS.name, hits.calls_per_second, "", hits.cpu_micros
        );
    }
    if is_chosen(&MULTIS) {
        compare_multis(server, paths).await?;
    }
    Ok(())
}

/// Prints the rate of sets in multis, and its ratio to the rate of single sets.
async fn compare_multis(server: &str, paths: &Arc<[String]>) -> Result<(), Failure> {
    let mut multis = Vec::new();
    let mut sets = Vec::new();
    for _ in 0..=ROUNDS {
        multis.push(tokio::spawn(with_multis(server.into(), paths.clone())).await??);
        let round = with_zkcells(SETS, server.into(), SessionOptions::default(), paths.clone());
        sets.push(tokio::spawn(round).await??);
    }
    let rate = median(&multis[1..]).calls_per_second * SETS_PER_MULTI as f64;
    let ratio = rate / median(&sets[1..]).calls_per_second;
    println!(
        "{:24} {rate:9.0} sets in multis, {ratio:.1} times as many as single sets",
        MULTIS.name
    );
    Ok(())
}

async fn connect(address: &str) -> Result<MetaConn, Failure> {
    connect_with(address, SessionOptions::default()).await
}

async fn connect_with(address: &str, options: SessionOptions) -> Result<MetaConn, Failure> {
    let cells = Cells::builder().cell("nyc", address).local_cell("nyc").session_options(options);
    let conn = MetaConn::new(cells.build()?);
    conn.exists("/zk/nyc").await?;
    Ok(conn)
}

async fn with_zkcells(
    row: Row,
    address: String,
    options: SessionOptions,
    paths: Arc<[String]>,
) -> Result<Cost, Failure> {
    let conn = connect_with(&address, options).await?;
    let set = |n: usize| conn.set(&paths[n], DATA, Version::Any).map_ok(drop);
    let cost = measure(row, |n| conn.get(&paths[n]).map_ok(drop), set).await?;
    conn.close().await?;
    Ok(cost)
}

async fn with_multis(address: String, paths: Arc<[String]>) -> Result<Cost, Failure> {
    let conn = connect(&address).await?;
    let multi = |n: usize| {
        let paths = &paths[n * SETS_PER_MULTI % NODES..][..SETS_PER_MULTI];
        let ops = paths.iter().fold(Multi::new(), |ops, path| ops.set(path, DATA, Version::Any));
        conn.multi(ops).map_ok(drop)
    };
    let cost = measure(MULTIS, multi, multi).await?;
    conn.close().await?;
    Ok(cost)
}

async fn with_cache(address: &str, paths: &[String]) -> Result<Cost, Failure> {
    let cache = CachedConn::new(connect(address).await?, CacheOptions::default());
    let get = |n: usize| cache.get(&paths[n % paths.len()]).map_ok(drop);
    let mut rounds = Vec::new();
    for _ in 0..=ROUNDS {
        rounds.push(measure(CACHE_HITS, get, get).await?);
    }
    cache.close().await?;
    // The first round has filled the cache.
    Ok(median(&rounds[1..]))
}

async fn with_bare_crate(row: Row, address: String, paths: Arc<[String]>) -> Result<Cost, Failure> {
    let client = zookeeper_client::Client::connect(&address).await?;
    let set = |n: usize| client.set_data(&paths[n], DATA.as_bytes(), None).map_ok(drop);
    Ok(measure(row, |n| client.get_data(&paths[n]).map_ok(drop), set).await?)
}

/// Makes the calls of `row`. `get` and `set` take the number of a node.
async fn measure<E, G, S>(
    row: Row,
    get: impl Fn(usize) -> G,
    set: impl Fn(usize) -> S,
) -> Result<Cost, E>
where
    G: Future<Output = Result<(), E>>,
    S: Future<Output = Result<(), E>>,
{
    let call = |n| if row.sets(n) { Either::Left(set(n)) } else { Either::Right(get(n)) };
    let start = Instant::now();
    let cpu_before = cpu_micros();
    let mut replies = stream::iter(0..row.calls).map(|n| call(n % NODES)).buffered(row.in_flight);
    while replies.try_next().await?.is_some() {}
    Ok(Cost {
        calls_per_second: row.calls as f64 / start.elapsed().as_secs_f64(),
        cpu_micros: (cpu_micros() - cpu_before) / row.calls as f64,
    })
}

fn cpu_micros() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

fn median(rounds: &[Cost]) -> Cost {
    let of = |figure: fn(&Cost) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(figure).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Cost { calls_per_second: of(|it| it.calls_per_second), cpu_micros: of(|it| it.cpu_micros) }
}
