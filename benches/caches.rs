//! Caches and live views of this crate, and the caches of Kazoo and Curator on the same server.
//!
//! `cargo bench --bench caches`
//!
//! All read the same 100,000 nodes.

#[path = "support/cells.rs"]
mod cells;
#[path = "rivals/side.rs"]
mod side;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt as _};
use serde_json::Value;
use side::{Failure, Side, median, packets};
use zkcells::view::{Change, State, TreeView, ViewOptions};
use zkcells::{
    CacheOptions, CachedConn, Cells, Conn, ConnExt as _, MetaConn, Mode, SessionOptions, Version,
    ZkConn, tree, view,
};
use zkcells_testkit::servers::Ensemble;

const DIRECTORIES: usize = 1000;
const LEAVES: usize = 99;
const NODES: usize = DIRECTORIES * (LEAVES + 1) + 1;
const DATA: &str = "a value such as configuration has, some forty bytes";
const ROUNDS: usize = 5;
const WINDOW: usize = 64;

const CELLS: usize = 50;
const NODES_PER_CELL: usize = 1000;
const CHANGES: usize = 5000;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    if let Err(why) = run().await {
        eprintln!("caches: {why}");
        std::process::exit(1);
    }
}

async fn run() -> Result<(), Failure> {
    cells::provide()?;
    let cells = Cells::from_env()?;
    let known = cells.known().into_iter();
    let servers: Result<Vec<String>, zkcells::Error> =
        known.map(|name| Ok(cells.address_of(&Cells::path_of(&name))?.to_string())).collect();
    let servers = servers?;
    let server = servers.iter().find(|servers| !servers.contains(',')).ok_or("no single server")?;
    let root = format!("/bench-caches-{}", std::process::id());
    let conn = connect(server).await?;
    fill(&conn, &root).await?;
    let done = async {
        first_read(server, &root).await?;
        gets(server, &root).await
    };
    let done = done.await;
    tree::remove_all(&conn, &root).await?;
    conn.close().await?;
    done?;
    follow(&servers).await?;
    restart().await
}

async fn connect(servers: &str) -> Result<Arc<ZkConn>, Failure> {
    Ok(Arc::new(ZkConn::connect(servers, SessionOptions::default()).await?))
}

async fn fill(conn: &Arc<ZkConn>, root: &str) -> Result<(), Failure> {
    let nodes = (0..DIRECTORIES).flat_map(|directory| {
        let directory = format!("{root}/{directory:03}");
        let leaves: Vec<_> = (0..LEAVES).map(|leaf| format!("{directory}/{leaf:03}")).collect();
        std::iter::once(directory).chain(leaves).map(|path| (path, DATA))
    });
    tree::create_many(conn, nodes, Mode::Persistent).await?;
    Ok(())
}

/// Resident memory of this process, in MB.
fn memory() -> Result<f64, Failure> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()).ok_or("no VmRSS")?;
    Ok(kilobytes.parse::<f64>()? / 1000.0)
}

/// Reads all nodes into memory.
async fn first_read(server: &str, root: &str) -> Result<(), Failure> {
    let mut seconds = Vec::new();
    let mut requests = 0.0;
    let mut grown = 0.0;
    for round in 0..ROUNDS {
        let conn = connect(server).await?;
        let memory_before = memory()?;
        let requests_before = packets(server).await?;
        let start = Instant::now();
        let view = TreeView::new(conn.clone(), root, ViewOptions::default())?;
        view.ready().await?;
        seconds.push(start.elapsed().as_secs_f64());
        if round == 0 {
            requests = packets(server).await? - requests_before;
            grown = memory()? - memory_before;
        }
        if view.snapshot().iter().count() != NODES {
            return Err("the view is not complete".into());
        }
        conn.close().await?;
    }
    let ours = median(seconds);
    println!(
        "{NODES} nodes into memory: {ours:.2} s, {requests} packets, {grown:.0} MB (goal: 33)"
    );
    for (mut side, goal) in Side::both(server).await?.into_iter().zip([50, 20]) {
        let theirs = side.measure(&format!("cache {root}"), "seconds").await?;
        let name = side.name;
        let version = &side.version;
        let ratio = theirs / ours;
        println!("  {name} {version}: {theirs:.1} s, {ratio:.0} times as long (goal: {goal})");
    }
    Ok(())
}

/// Reads one node again and again.
async fn gets(server: &str, root: &str) -> Result<(), Failure> {
    const ROUND: Duration = Duration::from_millis(300);
    // Merged gets of one node would share a reply.
    let options = SessionOptions::default().with_read_merging_disabled();
    let plain = Arc::new(ZkConn::connect(server, options).await?);
    let path = format!("{root}/000");
    let cached = CachedConn::new(plain.clone(), CacheOptions::default());
    let path = zkcells::ZkPath::new(path)?;
    cached.watched(&path).await;
    let mut rates = Vec::new();
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let with = rate(&cached, &path, ROUND).await?;
        let without = rate(&plain, &path, ROUND).await?;
        rates.push(with);
        ratios.push(with / without);
    }
    println!(
        "cached gets: {:.0} a second (goal: 1000000), {:.0} times as many as without a cache (goal: 50)",
        median(rates),
        median(ratios)
    );
    Ok(())
}

/// Gets per second, with `WINDOW` of them at the same time.
async fn rate(conn: &impl Conn, path: &zkcells::ZkPath, time: Duration) -> Result<f64, Failure> {
    let mut running: FuturesUnordered<_> = (0..WINDOW).map(|_| conn.get(path)).collect();
    let start = Instant::now();
    let mut done = 0_u32;
    while start.elapsed() < time {
        for _ in 0..WINDOW {
            if let Some(node) = running.next().await {
                node?;
                done += 1;
                running.push(conn.get(path));
            }
        }
    }
    Ok(f64::from(done) / start.elapsed().as_secs_f64())
}

/// Follows the nodes of many cells by a pattern.
async fn follow(servers: &[String]) -> Result<(), Failure> {
    let names: Vec<String> =
        (0..CELLS).map(|n| format!("follow{n}-{}", std::process::id())).collect();
    let hosts = servers.iter().cycle().map(|hosts| Value::from(hosts.as_str()));
    let config: Value = names.iter().cloned().zip(hosts).collect();
    let cells = Cells::builder().config_json(config.to_string()).local_cell(names[0].as_str());
    let writer = MetaConn::new(cells.clone().build()?);
    let reader = Arc::new(MetaConn::new(cells.build()?));
    for name in &names {
        tree::ensure_path(&writer, format!("/zk/{name}")).await?;
        let nodes = (0..NODES_PER_CELL).map(|n| (format!("/zk/{name}/hosts/{n:04}"), DATA));
        tree::create_many(&writer, nodes, Mode::Persistent).await?;
    }
    let mut before = 0.0;
    for server in servers.iter().flat_map(|servers| servers.split(',')) {
        before += packets(server).await?;
    }
    let mut changes =
        view::watch(reader.clone(), "/zk/*/hosts/*", ViewOptions::default())?.changes();
    let mut nodes = BTreeMap::new();
    let mut live = 0;
    let start = Instant::now();
    while live < CELLS {
        let change = changes.next().await.ok_or("the change stream ended")?;
        live += usize::from(matches!(change, Change::State(_, State::Live)));
        change.apply(&mut nodes);
    }
    let ready = start.elapsed();
    let mut after = 0.0;
    for server in servers.iter().flat_map(|servers| servers.split(',')) {
        after += packets(server).await?;
    }
    let mut sessions = BTreeSet::new();
    for name in &names {
        sessions.insert(reader.session(format!("/zk/{name}")).await?.id());
    }
    let mut times = Vec::new();
    let paths: Vec<_> = nodes.keys().cloned().collect();
    for _ in 0..CHANGES {
        let path = &paths[fastrand::usize(..paths.len())];
        let start = Instant::now();
        let written = writer.set(path, DATA, Version::Any).start();
        while !matches!(changes.next().await, Some(Change::Updated(changed, _)) if changed == *path)
        {
        }
        times.push(start.elapsed().as_secs_f64() * 1000.0);
        written.await?;
    }
    times.sort_by(f64::total_cmp);
    println!(
        "{CELLS} cells with {} nodes: {ready:.1?} and {} packets until all are live, {} sessions on {} ensembles",
        nodes.len(),
        after - before,
        sessions.len(),
        servers.len()
    );
    println!(
        "  from a write to its change: median {:.1} ms, 99% within {:.1} ms (goal: 50)",
        median(times.clone()),
        times[times.len() * 99 / 100]
    );
    for name in &names {
        tree::remove_all(&writer, format!("/zk/{name}")).await?;
    }
    Ok(())
}

/// The time from the recovery of a server until a view is up to date.
async fn restart() -> Result<(), Failure> {
    let ensemble = Ensemble::start(1).await?;
    let conn = connect(ensemble.addr(1)).await?;
    fill(&conn, "/nodes").await?;
    let view = TreeView::new(conn, "/nodes", ViewOptions::default())?;
    view.ready().await?;
    let mut changes = view.changes();
    let mut is_down = false;
    ensemble.kill(1);
    while !is_down {
        is_down = matches!(changes.next().await, Some(Change::State(_, State::Down(_))));
    }
    ensemble.restart(1);
    ensemble.until_serving(1).await;
    let start = Instant::now();
    while !matches!(changes.next().await, Some(Change::State(_, State::Live))) {}
    println!(
        "{NODES} nodes are up to date {:.2?} after the server has recovered (goal: 1 s)",
        start.elapsed()
    );
    Ok(())
}
