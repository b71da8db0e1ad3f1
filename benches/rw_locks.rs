//! Read-write locks and double barriers of this crate, of Kazoo and of Curator, on the same server.
//!
//! `cargo bench --bench rw_locks`
//!
//! 50 readers and 5 writers, each with a session, contend for one lock. 100 parties pass a barrier,
//! measured from the first call to the last return. The rounds of the three libraries alternate, and the
//! results are medians.

#[path = "support/cells.rs"]
mod cells;
#[path = "rivals/side.rs"]
mod side;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use side::{Failure, Side, median, packets};
use zkcells::recipes::{DoubleBarrier, RwLock};
use zkcells::{Cells, Conn as _, ConnExt as _, Mode, SessionOptions, ZkConn, ZkPath, tree};

const ROUNDS: usize = 3;
const READERS: usize = 50;
const WRITERS: usize = 5;
const SECONDS: u64 = 3;
const PARTIES: usize = 100;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    if let Err(why) = run().await {
        eprintln!("rw_locks: {why}");
        std::process::exit(1);
    }
}

async fn run() -> Result<(), Failure> {
    cells::provide()?;
    let cells = Cells::from_env()?;
    let server = cells.address_of(&ZkPath::new("/zk/nyc")?)?.to_string();
    let root = format!("/bench-rw-locks-{}", std::process::id());
    let conn = connect(&server).await?;
    conn.create(&root, "", Mode::Persistent).await?;
    let done = compare(&server, &root).await;
    tree::remove_all(&conn, &root).await?;
    conn.close().await?;
    done
}

async fn connect(server: &str) -> Result<Arc<ZkConn>, Failure> {
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(30));
    Ok(Arc::new(ZkConn::connect(server, options).await?))
}

/// The result of one round.
#[derive(Clone, Copy, Default)]
struct Figures {
    reads: f64,
    writes: f64,
    enter_ms: f64,
    leave_ms: f64,
    packets: f64,
}

async fn compare(server: &str, root: &str) -> Result<(), Failure> {
    let mut sides = Side::both(server).await?;
    let clients = try_join_all((0..PARTIES).map(|_| connect(server))).await?;
    println!(
        "zkcells against Kazoo {} and Curator {}, medians of {ROUNDS} rounds",
        sides[0].version, sides[1].version
    );
    println!("{:44} {:>9} {:>9} {:>9} {:>9}", "", "zkcells", "Kazoo", "Curator", "ratio");
    let mut rounds: [Vec<Figures>; 3] = Default::default();
    // The first round warms up.
    for round in 0..=ROUNDS {
        for turn in 0..3 {
            let library = (round + turn) % 3;
            let lock = format!("{root}/l{library}");
            let barrier = format!("{root}/b{library}-{round}");
            let mut figures = Figures::default();
            if library == 0 {
                (figures.reads, figures.writes) = contend(&clients, &lock).await?;
            } else {
                let command = format!("rwlock {lock} {READERS} {WRITERS} {SECONDS}s");
                let reply = sides[library - 1].ask(&command).await?;
                figures.reads = reply["reads_per_second"].as_f64().unwrap_or(f64::NAN);
                figures.writes = reply["writes_per_second"].as_f64().unwrap_or(f64::NAN);
            }
            let before = packets(server).await?;
            if library == 0 {
                (figures.enter_ms, figures.leave_ms) = meet(&clients, &barrier).await?;
            } else {
                let reply = sides[library - 1].ask(&format!("barrier {barrier} {PARTIES}")).await?;
                figures.enter_ms = reply["enter_us"].as_f64().unwrap_or(f64::NAN) / 1e3;
                figures.leave_ms = reply["leave_us"].as_f64().unwrap_or(f64::NAN) / 1e3;
            }
            figures.packets = (packets(server).await? - before) / PARTIES as f64;
            if round > 0 {
                rounds[library].push(figures);
            }
        }
    }
    type Pick = fn(&Figures) -> f64;
    let rows: [(&str, Pick, bool); 5] = [
        ("reads a second, 50 readers and 5 writers", |it| it.reads, true),
        ("writes a second", |it| it.writes, true),
        ("100 parties come until all are in, ms", |it| it.enter_ms, false),
        ("100 parties leave until all are out, ms", |it| it.leave_ms, false),
        ("packets to the server, each party", |it| it.packets, false),
    ];
    for (what, pick, higher) in rows {
        let of = |library: usize| median(rounds[library].iter().map(pick).collect());
        let ours = of(0);
        let kazoo = of(1);
        let curator = of(2);
        let ratio = if higher { ours / curator } else { curator / ours };
        println!("{what:44} {ours:>9.1} {kazoo:>9.1} {curator:>9.1} {ratio:>8.2}x");
    }
    Ok(())
}

/// Reads and writes per second.
async fn contend(clients: &[Arc<ZkConn>], path: &str) -> Result<(f64, f64), Failure> {
    let reads = Arc::new(AtomicUsize::new(0));
    let writes = Arc::new(AtomicUsize::new(0));
    let until = Instant::now() + Duration::from_secs(SECONDS);
    let mut tasks = Vec::new();
    for (n, client) in clients.iter().take(READERS + WRITERS).enumerate() {
        let lock = RwLock::new(client.clone(), path);
        let reads = reads.clone();
        let writes = writes.clone();
        tasks.push(tokio::spawn(async move {
            while Instant::now() < until {
                if n < READERS {
                    let guard = lock.read().await?;
                    reads.fetch_add(1, Ordering::Relaxed);
                    guard.release().await;
                } else {
                    let guard = lock.write().await?;
                    writes.fetch_add(1, Ordering::Relaxed);
                    guard.release().await;
                }
            }
            Ok::<_, Failure>(())
        }));
    }
    let start = Instant::now();
    for task in tasks {
        task.await??;
    }
    let seconds = start.elapsed().as_secs_f64();
    let rate = |count: &AtomicUsize| count.load(Ordering::Relaxed) as f64 / seconds;
    Ok((rate(&reads), rate(&writes)))
}

/// The time from the first call until all parties are inside, and until all have left, in milliseconds.
async fn meet(clients: &[Arc<ZkConn>], path: &str) -> Result<(f64, f64), Failure> {
    let parties: Vec<_> = clients
        .iter()
        .take(PARTIES)
        .enumerate()
        .map(|(n, client)| DoubleBarrier::new(client.clone(), path, format!("party-{n}"), PARTIES))
        .collect();
    let start = Instant::now();
    let inside = try_join_all(parties.iter().map(DoubleBarrier::enter)).await?;
    let entered = start.elapsed();
    let start = Instant::now();
    try_join_all(inside.into_iter().map(|party| party.exit())).await?;
    Ok((entered.as_secs_f64() * 1e3, start.elapsed().as_secs_f64() * 1e3))
}
