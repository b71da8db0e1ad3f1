//! A replicated cell on three ensembles compared with one ensemble, with a round trip of 20 ms to each. Then,
//! without delays, the first copy and the promotion of a large tree.
//!
//! `cargo bench --bench global`
//!
//! `ZKCELLS_NODES` is the size of that tree, 100,000 by default.

#[path = "support/cells.rs"]
mod cells;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use zkcells::internal::replication::{Promotion, Replicate};
use zkcells::{
    Conn, ConnExt as _, Error, GlobalConn, GlobalOptions, Mode, Require, SessionOptions, Version,
    ZkConn, ZkPath, tree,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::FaultProxy;

const ROUND_TRIP: Duration = Duration::from_millis(20);
const ROUNDS: usize = 50;
const WRITERS: usize = 100;

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    cells::provide()?;
    let cells = LocalCells::up()?;
    let mut servers = Vec::new();
    for cell in ["nyc", "sjc", "global"] {
        servers.extend(cells.addrs(cell)?.split(',').next().map(String::from));
    }
    writes(&servers).await?;
    promotion(&servers).await
}

fn new_cell() -> Result<GlobalOptions, Error> {
    let name = fresh_root();
    let options = GlobalOptions::default().with_home(ZkPath::new(format!("/zkcells/{name}"))?);
    Ok(options.with_top(ZkPath::new(format!("/{name}"))?))
}

fn connect(servers: &[String], options: GlobalOptions) -> Result<GlobalConn, Error> {
    let session = SessionOptions::default().with_null_data();
    let conns =
        servers.iter().map(|it| Ok(Arc::new(ZkConn::new(it, session.clone())?) as Arc<dyn Conn>));
    Ok(GlobalConn::new(conns.collect::<Result<Vec<_>, Error>>()?, options))
}

async fn writes(servers: &[String]) -> Result<(), Failure> {
    let proxies = try_join_all(servers.iter().map(|server| FaultProxy::start(server))).await?;
    let servers: Vec<_> = proxies.iter().map(FaultProxy::addr).collect();
    let cell = new_cell()?;
    let alone = new_cell()?.top;
    let replicator = connect(&servers, cell.clone())?;
    replicator.init().await?;
    let client = cell.clone().with_replicate(Replicate::Never);
    let one = ZkConn::new(&servers[0], SessionOptions::default())?;
    let unconfirmed = connect(&servers, client.clone().with_require(Require::AtLeast(0)))?;
    let confirmed = connect(&servers, client)?;
    proxies.iter().for_each(|proxy| proxy.round_trip(ROUND_TRIP));

    println!("{:12} {:>10} {:>6} {:>5}  {WRITERS} writers", "", "one write", "ratio", "goal");
    let sides: [(_, &dyn Conn, _, _); 3] = [
        ("one ensemble", &one, &alone, 1.0),
        ("unconfirmed", &unconfirmed, &cell.top, 1.1),
        ("confirmed", &confirmed, &cell.top, 4.5),
    ];
    let mut base = None;
    for (name, conn, top, goal) in sides {
        let paths: Vec<_> = (0..WRITERS).map(|n| format!("{top}/{name}-{n}")).collect();
        tree::create_many(conn, paths.iter().map(|path| (path, "")), Mode::Persistent).await?;
        let mut times = Vec::new();
        for round in 0..ROUNDS {
            let start = Instant::now();
            conn.set(&paths[0], round.to_string(), Version::Any).await?;
            times.push(start.elapsed());
        }
        times.sort();
        let median = times[ROUNDS / 2];
        let start = Instant::now();
        let writers = paths.iter().map(async |path| {
            for round in 0..ROUNDS {
                conn.set(path, round.to_string(), Version::Any).await?;
            }
            Ok::<_, Error>(())
        });
        try_join_all(writers).await?;
        let rate = (WRITERS * ROUNDS) as f64 / start.elapsed().as_secs_f64();
        let ratio = median.div_duration_f64(*base.get_or_insert(median));
        println!("{name:12} {median:10.1?} {ratio:6.2} {goal:5.1}  {rate:6.0}/s");
        conn.close().await?;
    }
    Ok(replicator.close().await?)
}

async fn promotion(servers: &[String]) -> Result<(), Failure> {
    let nodes: usize = std::env::var("ZKCELLS_NODES").map_or(Ok(100_000), |text| text.parse())?;
    let cell = new_cell()?;
    let primary = ZkConn::new(&servers[0], SessionOptions::default())?;
    let node = |n| (format!("{}/{}/{n}", cell.top, n / 1000), format!("{n:0100}"));
    tree::create_many(&primary, (0..nodes).map(node), Mode::Persistent).await?;
    let conn = connect(servers, cell.clone())?;
    let start = Instant::now();
    conn.init().await?;
    conn.settled().await?;
    println!("\nfirst copy of {nodes} nodes to two replicas: {:.1?}", start.elapsed());
    let start = Instant::now();
    conn.promote(Promotion::default()).await?;
    println!("promotion: {:.2?} (goal: under 1 s)", start.elapsed());
    conn.set(&cell.top, "", Version::Any).await?;
    println!("until the first confirmed write after it: {:.2?}", start.elapsed());
    conn.close().await?;
    for server in servers {
        tree::remove_all(&ZkConn::new(server, SessionOptions::default())?, &cell.top).await?;
    }
    Ok(())
}
