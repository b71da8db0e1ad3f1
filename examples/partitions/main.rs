//! Workers share 64 partitions, and keep them during a rolling restart. Copy `worker.rs` to do the same.
//!
//! Start one process for each worker, with an id that stays the same after a restart. Ctrl-C stops it:
//!
//! ```text
//! eval "$(cells/up)"
//! cargo run --example partitions /zk/nyc/app/indexer worker-1
//! ```

mod worker;

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use zkcells::recipes::Leadership;
use zkcells::{BoxError, Cells, Conn, MetaConn};

use worker::Worker;

/// Stands in for your work. Pass the fencing token to your database, so that it can reject a former owner.
async fn work(partition: usize, leadership: Leadership) -> Result<(), BoxError> {
    println!("started partition {partition} with token {}", leadership.token());
    leadership.stopped().await;
    println!("stopped partition {partition}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().init(); // logs outages and recoveries
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [path, id] = <[String; 2]>::try_from(args).map_err(|_| "usage: partitions PATH ID")?;

    let mut sigint = signal(SignalKind::interrupt())?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let stop = async {
        tokio::select! {
            _ = sigint.recv() => {}
            _ = sigterm.recv() => {}
        }
    };

    let conn = Arc::new(MetaConn::new(Cells::from_env()?));
    let worker = Worker { conn: conn.clone(), path, id, settle_time: Duration::from_secs(5) };
    let result = worker.run(stop, work).await;
    conn.close().await?;
    result
}
