//! The latency of calls to healthy cells while another cell has a fault, compared with the latency before the
//! fault.
//!
//! `cargo bench --bench isolation`
//!
//! Short rounds with and without the fault alternate, because the speed of the machine may change. In
//! both, the third cell is called 200 times a second. The result is the median ratio of the rounds' 99th
//! percentiles. The goal is at most 1.2.

#[path = "support/cells.rs"]
mod cells;
#[path = "../tests/all/support/faulty_cell.rs"]
mod faulty_cell;

use std::sync::Arc;
use std::time::{Duration, Instant};

use faulty_cell::{CellFault, FaultyCells};
use zkcells::{Conn, ConnExt as _, ScopedConn, Version};

const ROUNDS: usize = 24;
const ROUND: Duration = Duration::from_millis(500);
/// The number of clients of each healthy cell.
const CLIENTS: usize = 4;
/// The pause between two calls to the third cell.
const EVERY: Duration = Duration::from_millis(5);

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    cells::provide()?;
    println!("goal: at most 1.2 times the 99th percentile (median of {ROUNDS} pairs)");
    println!("fault         ratio  p99 fault    p99 ok    p50 fault     p50 ok   calls");
    // All faults, or only the named faults.
    let named: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    for fault in CellFault::ALL {
        if !named.is_empty() && !named.contains(&fault.to_string()) {
            continue;
        }
        let cells = FaultyCells::new(fault).await;
        let conn: Arc<dyn Conn> = Arc::new(cells.connect());
        let mut ratios = Vec::new();
        let mut faulty = Vec::new();
        let mut healthy = Vec::new();
        for round in 0..=ROUNDS {
            // The order changes, because the first measurement might have an advantage.
            let mut pair = [Vec::new(), Vec::new()];
            for turn in [round % 2, 1 - round % 2] {
                if turn == 1 {
                    cells.start_fault();
                }
                let succeeded;
                (pair[turn], succeeded) = measure(&conn, &cells).await?;
                // The fault must affect all calls of its turn, and no others.
                assert_eq!(succeeded == 0, turn == 1, "{fault}: {succeeded} calls succeeded");
                if turn == 1 {
                    cells.end_fault();
                    // The client must connect again before the next turn.
                    while conn.exists(cells.at("bad", "")).await.is_err() {}
                }
            }
            // The first pair warms up.
            if round > 0 {
                let [without, with] = &mut pair;
                ratios.push(percentile(with, 99) / percentile(without, 99));
                healthy.append(without);
                faulty.append(with);
            }
        }
        let calls = faulty.len() + healthy.len();
        println!(
            "{:12} {:6.2} {:7.2} ms {:7.2} ms {:7.2} ms {:7.2} ms {calls:7}",
            fault.to_string(),
            percentile(&mut ratios, 50),
            percentile(&mut faulty, 99),
            percentile(&mut healthy, 99),
            percentile(&mut faulty, 50),
            percentile(&mut healthy, 50),
        );
    }
    Ok(())
}

/// Returns the latencies of calls to healthy cells in milliseconds, and the number of replies of the
/// third cell.
async fn measure(conn: &Arc<dyn Conn>, cells: &FaultyCells) -> Result<(Vec<f64>, usize), Failure> {
    let end = Instant::now() + ROUND;
    let third = {
        let conn = ScopedConn::new(conn.clone()).with_timeout(ROUND);
        let path = cells.at("bad", "/a");
        tokio::spawn(async move {
            let mut calls = Vec::new();
            while Instant::now() < end {
                calls.push(conn.set(&path, "x", Version::Any).start());
                tokio::time::sleep(EVERY).await;
            }
            let results = futures::future::join_all(calls).await;
            results.iter().filter(|result| result.is_ok()).count()
        })
    };
    let clients = ["nyc", "sjc"].into_iter().flat_map(|cell| {
        (0..CLIENTS).map(move |number| cells.at(cell, if number % 2 == 0 { "/a" } else { "/b" }))
    });
    let clients: Vec<_> = clients
        .map(|path| {
            let conn = conn.clone();
            tokio::spawn(async move {
                let mut took = Vec::new();
                while Instant::now() < end {
                    let start = Instant::now();
                    if took.len() % 4 == 0 {
                        conn.set(&path, "x", Version::Any).await?;
                    } else {
                        conn.get(&path).await?;
                    }
                    took.push(start.elapsed().as_secs_f64() * 1e3);
                }
                Ok::<_, Failure>(took)
            })
        })
        .collect();
    let mut all = Vec::new();
    for client in clients {
        all.append(&mut client.await??);
    }
    Ok((all, third.await?))
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(f64::NAN)
}
