//! A service that registers itself, does jobs under a lock, elects a leader, and stops cleanly.
//!
//! ```text
//! cargo run --example service                                             # cells in memory
//! eval "$(cells/up)"; export ZK_CLIENT_LOCAL_CELL=nyc
//! cargo run --example service                                             # real cells: start several
//! ```
//!
//! Try to stop or restart an instance, or to stop a server. The other instances continue. An instance whose
//! cell is down continues when the cell recovers.

use std::error::Error;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{interval, sleep, timeout};
use tracing::{info, warn};
use zkcells::recipes::{Election, FencedRegister, Leadership, Lock, PidNode, PidPolicy};
use zkcells::{BoxError, Cells, Conn as _, ErrorKind, MetaConn, ScopedConn, wildcard};

/// The time limit for a clean stop. The process manager must wait longer before it kills the process.
const GRACE: Duration = Duration::from_secs(8);
/// The time between two jobs.
const PAUSE: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::INFO).init();
    // Signals are handled before anything else, so that none is lost during the start.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let cells = match std::env::var_os("ZK_CLIENT_CONFIG") {
        Some(_) => Cells::from_env()?,
        None => Cells::builder()
            .cell("nyc", "memory:")
            .cell("global", "memory:")
            .local_cell("nyc")
            .build()?,
    };
    let conn = Arc::new(MetaConn::new(cells));
    // Identifies this instance, even after a restart: a port, or the name of a pod.
    let name = std::env::var("NAME").unwrap_or_else(|_| format!("pid-{}", std::process::id()));
    let (stop, stopping) = watch::channel(false);

    // The node exists while this process runs. If an earlier process left one, this waits until it is deleted.
    let node = PidNode::new(conn.clone(), format!("/zk/local/service/instances/{name}"))
        .with_contents(&name)
        .with_policy(PidPolicy::Wait);
    let node = tokio::select! {
        node = node.hold() => node?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let worker = tokio::spawn(work(conn.clone(), name.clone(), stopping.clone()));
    let election = Election::new(conn.clone(), "/zk/global/service/election").with_info(name);
    let leader = tokio::spawn(async move { election.run(stopped(stopping), lead).await });

    let mut status = interval(5 * PAUSE);
    loop {
        tokio::select! {
            _ = status.tick() => if let Err(why) = report(&conn).await {
                warn!(%why, "no cell replies");
            },
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            why = node.lost() => {
                warn!(?why, "another process has taken the node");
                break;
            }
        }
    }

    info!("stopping");
    let end = async {
        // The node is deleted first, so that clients use other instances while the current job finishes.
        node.release().await;
        stop.send_replace(true);
        let _ = tokio::join!(worker, leader);
        conn.close().await
    };
    match timeout(GRACE, end).await {
        Ok(Ok(())) => info!("stopped"),
        Ok(Err(why)) => warn!(%why, "sessions are left to expire"),
        Err(_) => warn!("work was not finished in time"),
    }
    Ok(())
}

/// Does jobs, each under a lock that all instances share.
async fn work(conn: Arc<MetaConn>, name: String, stopping: watch::Receiver<bool>) {
    let lock = Lock::new(conn.clone(), "/zk/global/service/lock");
    // The register rejects tokens of holders that have lost the lock.
    let result = FencedRegister::new(conn, "/zk/global/service/result");
    while !*stopping.borrow() {
        let done = async {
            let guard = lock.acquire().until(stopped(stopping.clone())).await?;
            result.write(guard.token(), format!("by {name}")).await?;
            guard.release().await;
            Ok::<_, zkcells::Error>(())
        };
        match done.await {
            Err(why) if why.kind() != ErrorKind::Cancelled => warn!(%why, "job not done"),
            _ => {}
        }
        sleep(PAUSE).await;
    }
}

/// Runs while this instance is the leader. It is dropped if the leadership is lost.
async fn lead(leadership: Leadership) -> Result<ControlFlow<()>, BoxError> {
    info!(token = %leadership.token(), "leading");
    leadership.stopped().await;
    info!("resigning");
    Ok(ControlFlow::Continue(()))
}

/// Prints the number of instances in all cells.
async fn report(conn: &Arc<MetaConn>) -> zkcells::Result<()> {
    let conn = ScopedConn::new(conn.clone()).with_timeout(2 * PAUSE);
    let found = wildcard::resolve(&conn, "/zk/*/service/instances/*").await?;
    let missing: Vec<_> = found.failed.iter().map(|cell| cell.prefix.as_str()).collect();
    info!(instances = found.found.len(), ?missing, "status");
    Ok(())
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    // An error means that `main` has returned.
    let _ = stopping.wait_for(|stop| *stop).await;
}
