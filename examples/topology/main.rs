//! The topology layer of a sharded database such as Vitess, with metrics, a probe, reloads and a clean shutdown.
//!
//! Each process is one tablet. It registers in its site, and runs its actions. The elected tablet of a keyspace also
//! keeps the serving graphs current.
//!
//! A reparent returns when each site has the new record, so each site needs a mirror. On real cells, run
//! `zk sync --follow /zk/global/vt/keyspaces '/zk/*/vt/keyspaces'`. No other process can reach cells in memory, so for
//! those, `--mirror` starts the mirrors in this process.
//!
//! ```sh
//! ZK_CLIENT_CONFIG=examples/topology/zk_client.json ZK_CLIENT_LOCAL_CELL=nyc \
//!     cargo run --example topology -- 100 127.0.0.1:8080 --mirror
//! curl -X POST 127.0.0.1:8080/reparent    # makes this tablet the primary
//! curl 127.0.0.1:8080/readyz 127.0.0.1:8080/metrics
//! ```

#[cfg(test)]
mod tests;
mod topology;

use std::future::pending;
use std::ops::ControlFlow;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::RwLock;
use topology::{COPIES, KEYSPACES, SHARDS, Shard, TABLETS, Tablet};
use tracing::{Instrument as _, info, info_span, warn};
use zkcells::mirror::{Mirror, MirrorOptions};
use zkcells::recipes::TypedNode;
use zkcells::view::{self, ViewOptions};
use zkcells::{
    BoxError, CellName, CellState, Cells, Conn as _, GlobalConn, MetaConn, Result, ZkPath,
};

const KEYSPACE: &str = "commerce";

/// Each reparent shares this, so that a shutdown can wait for them.
static WORK: RwLock<()> = RwLock::const_new(());

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().init();
    // Connections create their metrics once, so the recorder comes first.
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let mut args: Vec<String> = std::env::args().collect();
    let runs_mirrors = args.pop_if(|last| last == "--mirror").is_some();
    let [_, id, address] = &args[..] else {
        return Err("usage: topology ID ADDRESS [--mirror]".into());
    };
    let mut sigterm = signal(SignalKind::terminate())?;
    let conn = MetaConn::new(Cells::from_env()?);
    if conn.cells().file().is_some() {
        conn.reload_when_changed(Duration::from_secs(5))?;
    }
    let _mirrors = if runs_mirrors { start_mirrors(&conn).await? } else { Vec::new() };
    let result = tokio::select! {
        result = run(&conn, id, address, metrics) => result,
        _ = sigterm.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    // A reparent can wait for a cell that is down. The guard keeps further ones from starting.
    let _idle = tokio::time::timeout(Duration::from_secs(10), WORK.write()).await;
    // This deletes the PID node and frees all locks now, instead of after the session timeout.
    conn.close().await?;
    result
}

async fn run(
    conn: &MetaConn,
    id: &str,
    address: &str,
    metrics: PrometheusHandle,
) -> Result<(), BoxError> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?.to_string();
    let shard = topology::create_shard(conn, KEYSPACE, "0").await?;
    // Other sites read this path, so it names the cell, and not `local`.
    let tablet = Cells::path_of(&conn.cells().local()?).join("vt/tablets")?.join(id)?;
    let record = Tablet { shard: shard.clone(), address: address.clone() };
    TypedNode::new(conn.clone(), &tablet).set(&record).await?;
    info!(address, "listening");
    let global = GlobalConn::from_pattern(conn.clone(), KEYSPACES, COPIES)?;
    let routes = routes(conn.clone(), global, shard, tablet.clone(), metrics.clone());
    tokio::select! {
        served = axum::serve(listener, routes) => served?,
        served = topology::serve_tablet(conn, &tablet, |action| info!(?action)) => served?,
        led = lead(conn, KEYSPACE) => led?,
        () = keep_up(metrics) => {}
    }
    Err("the tablet has stopped".into())
}

/// Starts a mirror for each site that is configured now. They have no credentials, so anyone can write the copies.
async fn start_mirrors(conn: &MetaConn) -> Result<Vec<Mirror>> {
    zkcells::tree::ensure_path(conn, KEYSPACES).await?;
    let options = MirrorOptions::default().with_credentials_optional();
    let start = |site: ZkPath| {
        let copy = format!("{site}/vt/keyspaces");
        Mirror::start_with(conn.clone(), KEYSPACES, conn.clone(), copy, options.clone())
    };
    topology::sites(conn).into_iter().map(start).collect()
}

fn routes(
    conn: MetaConn,
    global: GlobalConn,
    shard: ZkPath,
    tablet: ZkPath,
    metrics: PrometheusHandle,
) -> Router {
    let probed = conn.clone();
    let reparent = async move || {
        // A client that hangs up must not cancel the work between its two writes.
        let work = async move {
            let _working = WORK.read().await;
            topology::reparent(&conn, &global, &shard, &tablet).await
        };
        match tokio::spawn(work.instrument(info_span!("reparent"))).await {
            Ok(Ok(())) => (StatusCode::OK, "done\n".to_owned()),
            Ok(Err(err)) => (StatusCode::SERVICE_UNAVAILABLE, format!("{err}\n")),
            Err(err) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{err}\n")),
        }
    };
    Router::new()
        .route("/metrics", get(async move || metrics.render()))
        .route("/readyz", get(async move || readiness(&probed)))
        .route("/reparent", post(reparent))
}

/// Lists all cells, but needs only the local and the global one. Otherwise one site's outage would stop all sites.
fn readiness(conn: &MetaConn) -> (StatusCode, String) {
    let states = conn.states();
    let is_up = |cell: &CellName| states.get(cell) == Some(&CellState::Connected);
    let is_ready = is_up(&CellName::global()) && conn.cells().local().is_ok_and(|it| is_up(&it));
    let lines = states.iter().map(|(cell, state)| format!("{cell}: {state}\n"));
    (if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, lines.collect())
}

/// Keeps the serving graphs current whenever this tablet leads `keyspace`. Fails if that keyspace is deleted.
async fn lead(conn: &MetaConn, keyspace: &str) -> Result<()> {
    let task = async |_| {
        keep_graphs_current(conn).await?;
        Ok(ControlFlow::Break(()))
    };
    topology::election(conn, keyspace)?.run(pending(), task).await.map(drop)
}

/// Rebuilds the serving graphs after changes, and each minute, in case a slower rebuild has overwritten one.
async fn keep_graphs_current(conn: &MetaConn) -> Result<()> {
    let shards = view::watch_json::<Shard>(conn.clone(), SHARDS, ViewOptions::default())?;
    let tablets = view::watch_json::<Tablet>(conn.clone(), TABLETS, ViewOptions::default())?;
    let changes = futures::stream::select(shards.changes(), tablets.changes());
    // One rebuild covers all changes that have piled up.
    let mut changes = futures::StreamExt::ready_chunks(changes, 10_000);
    loop {
        let next = futures::StreamExt::next(&mut changes);
        if let Ok(None) = tokio::time::timeout(Duration::from_secs(60), next).await {
            return Ok(());
        }
        let errors = topology::rebuild(conn).instrument(info_span!("rebuild")).await;
        for err in errors.unwrap_or_else(|err| vec![err]) {
            warn!(%err, "not rebuilt");
        }
        info!(tablets = tablets.values().found.len(), "rebuild ended");
    }
}

/// Without this, the exporter keeps each sample until the next scrape.
async fn keep_up(metrics: PrometheusHandle) {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}
