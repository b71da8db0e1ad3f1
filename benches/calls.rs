//! Pipelined gets and sets through `MetaConn` and through the bare client crate, on the same ZooKeeper server.
//!
//! `cargo bench -p zkcells --bench calls [-- ROW…]`
//!
//! The server is the cell `nyc` in `ZK_CLIENT_CONFIG`, or else a local server. A proxy adds the distance. The rounds of
//! both clients alternate, and the table has their medians. Each round has a new session, because chance decides for each
//! connection whether the client crate batches its writes.

#[path = "support/cells.rs"]
mod cells;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, TryFutureExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use zkcells::{Cells, Conn as _, ConnExt as _, MetaConn, Mode, Version, ZkPath, tree};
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

const ROWS: [Row; 6] = [
    Row { name: "get-local-64", in_flight: 64, calls: 40_000 },
    Row { name: "get-local-1", in_flight: 1, calls: 3000 },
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
    println!("calls a second             zkcells  zookeeper-client   ratio");
    for row in ROWS {
        if !chosen.is_empty() && !chosen.iter().any(|name| row.name.contains(name)) {
            continue;
        }
        let address = if row.name.contains("far") { proxy.addr() } else { server.to_string() };
        let mut ours = Vec::new();
        let mut bare = Vec::new();
        for _ in 0..=ROUNDS {
            // A service makes its calls in tasks.
            ours.push(tokio::spawn(with_zkcells(row, address.clone(), paths.clone())).await??);
            bare.push(tokio::spawn(with_bare_crate(row, address.clone(), paths.clone())).await??);
        }
        // The first round has warmed up the server's JVM.
        let ours = median(&mut ours[1..]);
        let bare = median(&mut bare[1..]);
        println!("{:24} {ours:9.0} {bare:17.0} {:7.2}", row.name, ours / bare);
    }
    Ok(())
}

async fn connect(address: &str) -> Result<MetaConn, Failure> {
    let conn = MetaConn::new(Cells::builder().cell("nyc", address).local_cell("nyc").build()?);
    conn.exists("/zk/nyc").await?;
    Ok(conn)
}

async fn with_zkcells(row: Row, address: String, paths: Arc<[String]>) -> Result<f64, Failure> {
    let conn = connect(&address).await?;
    let set = |n: usize| conn.set(&paths[n], DATA, Version::Any).map_ok(drop);
    let rate = rate(row, |n| conn.get(&paths[n]).map_ok(drop), set).await?;
    conn.close().await?;
    Ok(rate)
}

async fn with_bare_crate(row: Row, address: String, paths: Arc<[String]>) -> Result<f64, Failure> {
    let client = zookeeper_client::Client::connect(&address).await?;
    let set = |n: usize| client.set_data(&paths[n], DATA.as_bytes(), None).map_ok(drop);
    Ok(rate(row, |n| client.get_data(&paths[n]).map_ok(drop), set).await?)
}

/// Returns the calls per second. `get` and `set` take the number of a node.
async fn rate<E, G, S>(
    row: Row,
    get: impl Fn(usize) -> G,
    set: impl Fn(usize) -> S,
) -> Result<f64, E>
where
    G: Future<Output = Result<(), E>>,
    S: Future<Output = Result<(), E>>,
{
    let call = |n| if row.sets(n) { Either::Left(set(n)) } else { Either::Right(get(n)) };
    let start = Instant::now();
    let mut replies = stream::iter(0..row.calls).map(|n| call(n % NODES)).buffered(row.in_flight);
    while replies.try_next().await?.is_some() {}
    Ok(row.calls as f64 / start.elapsed().as_secs_f64())
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
