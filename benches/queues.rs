//! Work queues of this crate, of Kazoo (`LockingQueue`) and of Curator (with a lock path), on the same server.
//!
//! `cargo bench -p zkcells --bench queues`, or with `-- waste` for only the second part
//!
//! One worker takes and acknowledges items of a queue that is refilled between measurements. The rounds of the
//! three libraries alternate, and the results are medians. Then 20 workers, each with a session, share a queue.
//! The figures for idle workers include the put, the pings, and the first item, which wakes all workers.
//! Wasted requests are the packets that the server receives for each item, minus those with a single worker.

#[path = "support/cells.rs"]
mod cells;
#[path = "support/side.rs"]
mod side;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use side::{Failure, Side, median, packets};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zkcells::recipes::{Layout, Queue};
use zkcells::{Cells, Conn as _, ConnExt as _, Mode, SessionOptions, ZkConn, ZkPath, tree};

const ROUNDS: usize = 3;
const ITEM: &str = "an item of 32 bytes, more or less";
/// The lengths of the queues.
const SHORT: usize = 500;
const MEDIUM: usize = 10_000;
const LONG: usize = 100_000;
/// How many items are taken from a queue before it is refilled.
const STRETCH: usize = 250;
const BATCH: usize = 100;
const WORKERS: usize = 20;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    if let Err(why) = run().await {
        eprintln!("queues: {why}");
        std::process::exit(1);
    }
}

async fn run() -> Result<(), Failure> {
    cells::provide()?;
    let server = Cells::from_env()?.address_of(&ZkPath::new("/zk/nyc")?)?.to_string();
    let root = format!("/bench-queues-{}", std::process::id());
    let conn = connect(&server).await?;
    conn.create(&root, "", Mode::Persistent).await?;
    let done = async {
        if !std::env::args().any(|arg| arg == "waste") {
            rates(&conn, &server, &root).await?;
        }
        waste(&conn, &server, &root).await
    };
    let done = done.await;
    tree::remove_all(&conn, &root).await?;
    conn.close().await?;
    done
}

async fn connect(server: &str) -> Result<Arc<ZkConn>, Failure> {
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(30));
    Ok(Arc::new(ZkConn::connect(server, options).await?))
}

async fn fill(queue: &Queue, count: usize) -> Result<(), Failure> {
    for done in (0..count).step_by(500) {
        queue.put_all(vec![ITEM; (count - done).min(500)]).await?;
    }
    Ok(())
}

/// Items per second of a new worker, so that its first listing counts. The queue keeps about its length.
async fn rate(conn: &Arc<ZkConn>, path: &str, batch: usize, count: usize) -> Result<f64, Failure> {
    let worker = Queue::new(conn.clone(), path);
    let producer = Queue::new(conn.clone(), path);
    let mut done = 0;
    let mut took = Duration::ZERO;
    while done < count {
        let start = Instant::now();
        let mut taken = 0;
        while taken < STRETCH.max(10 * batch) {
            if batch == 1 {
                worker.take().await?.ack().await?;
                taken += 1;
            } else {
                let claims = worker.take_batch(batch).await?;
                taken += claims.len();
                worker.ack_all(claims).await?;
            }
        }
        took += start.elapsed();
        done += taken;
        fill(&producer, taken).await?;
    }
    Ok(done as f64 / took.as_secs_f64())
}

async fn rates(conn: &Arc<ZkConn>, server: &str, root: &str) -> Result<(), Failure> {
    let mut sides = Side::both(server).await?;
    let [short, medium, long] = [SHORT, MEDIUM, LONG].map(|length| format!("{root}/{length}"));
    for (path, length) in [(&short, SHORT), (&medium, MEDIUM), (&long, LONG)] {
        fill(&Queue::new(conn.clone(), path), length).await?;
    }
    let lock_path = ZkPath::new(format!("{root}/Curator-locks"))?;
    let mut theirs = Vec::new();
    for (side, layout) in sides.iter().zip([Layout::Kazoo, Layout::Curator]) {
        let queue = Queue::new(conn.clone(), format!("{root}/{}", side.name))
            .with_layout(layout)
            .with_lock_path(&lock_path);
        fill(&queue, MEDIUM).await?;
        theirs.push(queue);
    }
    let mut figures: [Vec<f64>; 6] = Default::default();
    // The first round warms up.
    for round in 0..=ROUNDS {
        let mut rates = Vec::new();
        for ((side, queue), count) in sides.iter_mut().zip(&theirs).zip([100, STRETCH]) {
            let command = format!("queue-rate {root}/{} {count}", side.name);
            rates.push(side.measure(&command, "per_second").await?);
            fill(queue, count).await?;
        }
        rates.push(rate(conn, &medium, 1, 4000).await?);
        rates.push(rate(conn, &medium, BATCH, 10_000).await?);
        rates.push(rate(conn, &short, 1, 4000).await?);
        rates.push(rate(conn, &long, 1, 4000).await?);
        if round > 0 {
            figures.iter_mut().zip(rates).for_each(|(figures, rate)| figures.push(rate));
        }
    }
    let [kazoo, curator, single, batches, short, long] = figures.map(median);
    println!(
        "zkcells against Kazoo {} and Curator {}, items a second, medians of {ROUNDS} rounds",
        sides[0].version, sides[1].version
    );
    println!(
        "{:34} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "", "zkcells", "Kazoo", "Curator", "x Kazoo", "x Curator"
    );
    for (what, ours) in [("one by one".into(), single), (format!("batches of {BATCH}"), batches)] {
        let what = format!("{MEDIUM} waiting, {what}");
        let ratios = format!("{:>9.1} {:>9.1}", ours / kazoo, ours / curator);
        println!("{what:34} {ours:>9.0} {kazoo:>9.0} {curator:>9.0} {ratios}");
    }
    println!("{:34} {short:>9.0}", format!("{SHORT} waiting, one by one"));
    let what = format!("{LONG} waiting, one by one");
    println!("{what:34} {long:>9.0}   {:.2} x the rate with {SHORT}", long / short);
    Ok(())
}

/// How items reach the workers.
#[derive(Clone, Copy, PartialEq)]
enum Supply {
    /// All items are there before the workers start.
    Backlog,
    /// One item at a time, while all workers are idle, with this pause after each.
    Trickle(Duration),
}

async fn waste(conn: &Arc<ZkConn>, server: &str, root: &str) -> Result<(), Failure> {
    let clients = try_join_all((0..WORKERS).map(|_| connect(server))).await?;
    let many = format!("{WORKERS} workers");
    println!("\n{:34} {:>10} {many:>10} {:>10}", "requests for each item", "1 worker", "wasted");
    let supplies = [
        (Supply::Backlog, MEDIUM / 2, "a backlog"),
        (Supply::Trickle(Duration::from_millis(20)), 400, "idle workers, a put every 20 ms"),
        (Supply::Trickle(Duration::from_millis(500)), 100, "idle workers, a put every 0.5 s"),
        (Supply::Trickle(Duration::from_secs(3)), 20, "idle workers, a put every 3 s"),
    ];
    for (n, (supply, count, what)) in supplies.into_iter().enumerate() {
        let mut figures = [0.0; 2];
        for (figure, workers) in figures.iter_mut().zip([1, WORKERS]) {
            let path = format!("{root}/shared-{n}-{workers}");
            *figure = requests(conn, &clients[..workers], server, &path, supply, count).await?;
        }
        let [alone, together] = figures;
        println!("{what:34} {alone:>10.2} {together:>10.2} {:>10.2}", together - alone);
    }
    try_join_all(clients.iter().map(|client| client.close())).await?;
    Ok(())
}

/// The packets that `server` receives for each of `count` items.
async fn requests(
    conn: &Arc<ZkConn>,
    clients: &[Arc<ZkConn>],
    server: &str,
    path: &str,
    supply: Supply,
    count: usize,
) -> Result<f64, Failure> {
    let producer = Queue::new(conn.clone(), path);
    fill(&producer, if supply == Supply::Backlog { count } else { 1 }).await?;
    let mut before = packets(server).await?;
    let (report, mut reports) = mpsc::unbounded_channel();
    let mut workers = JoinSet::new();
    for client in clients {
        let queue = Queue::new(client.clone(), path);
        let report = report.clone();
        workers.spawn(async move {
            while report.send(async { queue.take().await?.ack().await }.await).is_ok() {}
        });
    }
    let mut acknowledged = async || -> Result<(), Failure> {
        let report = timeout(Duration::from_secs(60), reports.recv()).await?;
        Ok(report.ok_or("all workers have exited")??)
    };
    if let Supply::Trickle(pause) = supply {
        acknowledged().await?;
        sleep(pause.max(Duration::from_millis(500))).await;
        before = packets(server).await?;
    }
    for _ in 0..count {
        if supply != Supply::Backlog {
            producer.put(ITEM).await?;
        }
        acknowledged().await?;
        if let Supply::Trickle(pause) = supply {
            sleep(pause).await;
        }
    }
    let received = packets(server).await? - before;
    workers.shutdown().await;
    Ok(received / count as f64)
}
