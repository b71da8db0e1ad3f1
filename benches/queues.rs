//! Work queues of this crate, of Kazoo (`LockingQueue`) and of Curator (with a lock path), on the same server.
//!
//! `cargo bench -p zkcells --bench queues`
//!
//! One worker takes and acknowledges items of a queue that is refilled between measurements. The rounds of the
//! three libraries alternate, and the results are medians. Kazoo and Curator take items one by one in both rows.

#[path = "support/cells.rs"]
mod cells;
#[path = "support/side.rs"]
mod side;

use std::sync::Arc;
use std::time::{Duration, Instant};

use side::{Failure, Side, median, print_header, print_row};
use zkcells::recipes::{Layout, Queue};
use zkcells::{Cells, Conn as _, ConnExt as _, Mode, SessionOptions, ZkConn, ZkPath, tree};

const ROUNDS: usize = 3;
const ITEM: &str = "an item of 32 bytes, more or less";
/// How many items wait in each queue.
const BACKLOG: usize = 10_000;
/// How many items are taken from a queue before it is refilled.
const STRETCH: usize = 250;
const BATCH: usize = 100;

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
    let done = compare(&conn, &server, &root).await;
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

async fn compare(conn: &Arc<ZkConn>, server: &str, root: &str) -> Result<(), Failure> {
    let mut sides = Side::both(server).await?;
    let ours = format!("{root}/zkcells");
    fill(&Queue::new(conn.clone(), &ours), BACKLOG).await?;
    let lock_path = ZkPath::new(format!("{root}/Curator-locks"))?;
    let mut theirs = Vec::new();
    for (side, layout) in sides.iter().zip([Layout::Kazoo, Layout::Curator]) {
        let queue = Queue::new(conn.clone(), format!("{root}/{}", side.name))
            .with_layout(layout)
            .with_lock_path(&lock_path);
        fill(&queue, BACKLOG).await?;
        theirs.push(queue);
    }
    let mut figures: [Vec<f64>; 4] = Default::default();
    // The first round warms up.
    for round in 0..=ROUNDS {
        let mut rates = Vec::new();
        for ((side, queue), count) in sides.iter_mut().zip(&theirs).zip([100, STRETCH]) {
            let command = format!("queue-rate {root}/{} {count}", side.name);
            rates.push(side.measure(&command, "per_second").await?);
            fill(queue, count).await?;
        }
        rates.push(rate(conn, &ours, 1, 4000).await?);
        rates.push(rate(conn, &ours, BATCH, 10_000).await?);
        if round > 0 {
            figures.iter_mut().zip(rates).for_each(|(figures, rate)| figures.push(rate));
        }
    }
    let [kazoo, curator, single, batches] = figures.map(median);
    print_header(&sides);
    let task = format!("items per second, {BACKLOG} waiting");
    print_row(&format!("{task}, one by one"), [single, kazoo, curator]);
    print_row(&format!("the same, only zkcells in batches of {BATCH}"), [batches, kazoo, curator]);
    Ok(())
}
