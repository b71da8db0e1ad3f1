//! Feeds tower's `Balance` from a group in all cells, and prefers the backends of its own site.
//!
//! Copy `discover.rs` and this file's `follow_backends`. Then add `balance` for tower, or `grpc.rs` for tonic.
//! They need `futures`, `tracing`, and `tower` with the features `balance` and `util`.
//!
//! This runs it on two cells in memory and one that is down, until Ctrl-C. The arguments join as local backends:
//!
//! ```text
//! export ZK_CLIENT_CONFIG=examples/balancer/zk_client.json ZK_CLIENT_LOCAL_CELL=nyc
//! cargo run --example balancer 10.1.0.1:80 10.1.0.2:80
//! ```

mod discover;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tower::balance::p2c::Balance;
use tower::discover::Change;
use tower::load::{CompleteOnResponse, PendingRequestsDiscover};
use tower::{Service, ServiceExt as _, service_fn};
use zkcells::recipes::Group;
use zkcells::{BoxError, Cells, Conn as _, MetaConn, Result};

use self::discover::Changes;

/// Follows the backends of all cells. It waits for the first list, so that no request leaves the site needlessly.
async fn follow_backends(conn: &MetaConn) -> Result<Changes> {
    let local = Cells::path_of(&conn.cells().local()?); // for example /zk/nyc
    conn.cells().address_of(&local)?; // fails if that cell is not configured
    let members = Group::new(conn.clone(), "/zk/*/svc/web").follow()?;
    match members.ready().await {
        // The members of a failed cell are added when it recovers.
        Ok(_failed) => {}
        Err(error) if error.is_transient() => tracing::warn!("starting without backends: {error}"),
        Err(error) => return Err(error),
    }
    Ok(Changes::new(members, local))
}

/// Returns a service that sends each request to the less busy of two random backends.
///
/// `connect` returns the client for an address. That client must reconnect by itself: if its `poll_ready` fails, tower
/// drops it, and its backend gets no requests until it rejoins.
fn balance<S, Request>(
    changes: Changes,
    connect: impl Fn(SocketAddr) -> S + Unpin,
) -> impl Service<Request, Response = S::Response, Error = BoxError>
where
    S: Service<Request, Error: Into<BoxError>>,
{
    let discover = changes.map(move |change| match change {
        Change::Insert(backend, address) => Ok(Change::Insert(backend, connect(address))),
        Change::Remove(backend) => Ok::<_, Infallible>(Change::Remove(backend)),
    });
    Balance::new(PendingRequestsDiscover::new(discover, CompleteOnResponse::default()))
}

/// Stands in for your HTTP client.
fn connect(address: SocketAddr) -> impl Service<&'static str, Response = String, Error = BoxError> {
    service_fn(move |request| async move { Ok(format!("{request}: served by {address}")) })
}

async fn run(conn: &MetaConn) -> Result<(), BoxError> {
    // Stands in for your backends, each of which joins in its own process.
    let group = Group::new(conn.clone(), "/zk/local/svc/web");
    let mut memberships = Vec::new();
    for address in std::env::args().skip(1) {
        memberships.push(group.join(&address, &address).within(Duration::MAX).await?);
    }

    let mut balancer = balance(follow_backends(conn).await?, connect);
    loop {
        // `Balance` is not ready while it has no backend.
        match timeout(Duration::from_secs(5), (&mut balancer).oneshot("GET /")).await {
            Ok(Ok(response)) => println!("{response}"),
            Ok(Err(error)) => println!("GET /: {error}"),
            Err(_) => println!("GET /: no backend has responded in 5 s"),
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().init(); // logs outages and recoveries
    let conn = MetaConn::new(Cells::from_env()?);
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigint = signal(SignalKind::interrupt())?;
    let result = tokio::select! {
        result = run(&conn) => result,
        _ = sigterm.recv() => Ok(()),
        _ = sigint.recv() => Ok(()),
    };
    conn.close().await?;
    result
}
