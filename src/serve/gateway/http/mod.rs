//! The gateway's HTTP interface: a web UI, a JSON API, change streams and Prometheus metrics.
//! `Gateway::http` lists the routes.
//!
//! Responses contain only what an unauthenticated client may see.

mod admission;
mod listable;
mod listener;
pub(super) mod monitoring;
mod reads;
mod streams;
mod writes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::serve::ListenerExt as _;
use axum::{Json, Router, middleware};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::http_source::HttpSource;
use super::state::{Core, PortKind};
use super::stream::Service;
use super::{metrics, top};
use crate::cells::Cells;
use crate::conn::ConnExt as _;
use crate::decode::Decoded;
use crate::inspect::item::Item;
use crate::inspect::top::{TopOrder, TopReport};
use crate::inspect::who::{Finding, WhoReport, shards_item};
use crate::model::{Error, ErrorKind, Read, ReadReply, ZkPath};
use crate::serve::allowed_hosts::{self, AllowedHosts};
use crate::serve::four_letter_words::Health;

/// The maximum number of paths in one request, of children listed with their stats, and of nodes that
/// `/v1/who` searches.
const MAX_PATHS: usize = 1000;

/// How long a cell may take to show that it is reachable.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of concurrent change streams. A stream may keep its nodes in memory.
const MAX_STREAMS: usize = 100;

/// The maximum number of characters of decoded data in a reply.
const MAX_TEXT: usize = 2 << 20;

/// Returns the metrics of this process in Prometheus format.
pub(in crate::serve) type Metrics = Arc<dyn Fn() -> String + Send + Sync>;

/// The state shared by the HTTP handlers.
#[derive(Clone)]
struct AppState {
    core: Arc<Core>,
    metrics: Metrics,
    streams: Arc<Semaphore>,
}

/// The body of `POST /v1/get`.
#[derive(Deserialize)]
struct Paths {
    paths: Vec<String>,
}

/// The query parameters of `GET /v1/zk/…`.
#[derive(Default, Deserialize)]
struct NodeQuery {
    /// How many children to list with their stats.
    #[serde(default)]
    list: usize,
    /// Whether to add the data as human-readable text.
    #[serde(default)]
    decode: bool,
}

type Reply<T> = Result<T, (StatusCode, Json<Value>)>;

/// Serves `routes` for as long as the gateway exists.
pub(super) async fn serve(listener: TcpListener, core: Arc<Core>, routes: Router, kind: Service) {
    let listener = listener::Bounded::new(listener, core.settings.clone(), kind);
    // axum passes on the client's address only for its own listeners, such as the result of `tap_io`.
    let service = routes.into_make_service_with_connect_info::<SocketAddr>();
    // `axum::serve` never returns; dropping the gateway aborts this task.
    let _ = axum::serve(listener.tap_io(|_| {}), service).await;
}

/// Returns the routes of the HTTP port.
pub(super) fn routes(core: Arc<Core>, metrics: Metrics) -> Router {
    let writes = if core.options.allows_http_writes {
        Router::new().route("/v1/zk/{*path}", put(writes::put).delete(writes::delete))
    } else {
        Router::new()
    };
    let hosts = AllowedHosts::new(&core.options.allowed_hosts);
    Router::new()
        .route("/", get(async || file("text/html", include_str!("page/index.html"))))
        .route("/page.css", get(async || file("text/css", include_str!("page/page.css"))))
        .route("/page.js", get(async || file("text/javascript", include_str!("page/page.js"))))
        .merge(writes)
        .route("/v1/cells", get(state_of_cells))
        .route("/v1/who/{*path}", get(who))
        .route("/v1/changes", get(streams::changes))
        .route("/v1/zk", get(cells))
        .route("/v1/zk/{*path}", get(node))
        .route("/v1/get", post(nodes))
        .route("/v1/top", get(busiest))
        .route("/v1/watch", get(streams::watch))
        .route("/metrics", get(monitoring::metrics_unless_moved))
        .fallback(async || StatusCode::NOT_FOUND)
        .layer(middleware::from_fn_with_state(core.clone(), admission::check))
        .layer(middleware::from_fn_with_state(hosts, allowed_hosts::check))
        .merge(monitoring::probes())
        .with_state(AppState::new(core, metrics))
}

/// Serves a static file of the web UI. Its security policy forbids external resources and framing.
fn file(kind: &str, text: &'static str) -> impl IntoResponse + use<> {
    let policy = "default-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
    let headers = [
        (header::CONTENT_TYPE, format!("{kind}; charset=utf-8")),
        (header::CONTENT_SECURITY_POLICY, policy.into()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
        // After an update, the HTML and its script must be of the same version.
        (header::CACHE_CONTROL, "no-cache".into()),
    ];
    (headers, text)
}

fn error_reply(err: &Error) -> (StatusCode, Json<Value>) {
    let status = match err.kind() {
        ErrorKind::NoNode | ErrorKind::UnknownCell => StatusCode::NOT_FOUND,
        ErrorKind::NoAuth => StatusCode::FORBIDDEN,
        ErrorKind::NodeExists | ErrorKind::BadVersion | ErrorKind::NotEmpty => StatusCode::CONFLICT,
        ErrorKind::BadPath | ErrorKind::BadPattern => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, Json(json!({ "error": err.to_string() })))
}

impl AppState {
    fn new(core: Arc<Core>, metrics: Metrics) -> Self {
        AppState { core, metrics, streams: Arc::new(Semaphore::new(MAX_STREAMS)) }
    }

    fn source(&self) -> Arc<HttpSource> {
        self.core.http_source()
    }
}

/// The data of a node: `data` if it is text, otherwise `data_base64`.
fn data(bytes: &Bytes) -> (&'static str, String) {
    match std::str::from_utf8(bytes) {
        Ok(text) => ("data", text.to_string()),
        Err(_) => ("data_base64", STANDARD.encode(bytes)),
    }
}

/// Returns the `formats` and the `text` of data. Returns `None` if the runtime is shutting down.
async fn decoded(path: ZkPath, data: Bytes) -> Option<Value> {
    // Unpacked data can be large, so one node is decoded at a time, and on another thread.
    static DECODER: Semaphore = Semaphore::const_new(1);
    let permit = DECODER.acquire().await.ok()?;
    let decode = move || {
        let _permit = permit;
        let decoded = Decoded::new(&path, &data);
        let mut text = decoded.text();
        if let Some((end, _)) = text.char_indices().nth(MAX_TEXT) {
            text.replace_range(end.., "\n… zk cat --decode prints the rest");
        }
        json!({ "formats": decoded.formats, "text": text })
    };
    tokio::task::spawn_blocking(decode).await.ok()
}

/// Reads the stats of up to `limit` children. Children without read permission have no stat.
async fn list(
    source: &HttpSource,
    path: &ZkPath,
    names: &[String],
    limit: usize,
) -> Result<Vec<Value>, Error> {
    let mut names: Vec<&String> = names.iter().collect();
    names.sort();
    names.truncate(limit.min(MAX_PATHS));
    let reads = names.iter().map(|name| Read::Exists(path.child(name)));
    let found = source.conn.read_many(reads.collect::<Vec<_>>()).await?;
    let listed = names.iter().zip(found).map(|(name, found)| match found {
        Ok(ReadReply::Exists(stat)) => json!({ "name": name, "stat": stat }),
        _ => json!({ "name": name }),
    });
    Ok(listed.collect())
}

/// Reads a node with its children.
async fn read(source: &HttpSource, path: &str, listing: NodeQuery) -> Result<Value, Error> {
    let path = ZkPath::new(path)?;
    let found = reads::one(&source.conn, &path).await?;
    let listed = list(source, &path, &found.children, listing.list).await?;
    let decoded =
        if listing.decode { decoded(path.clone(), found.node.data.clone()).await } else { None };
    Ok(found.to_json(&path, &listed, decoded.as_ref()))
}

/// The configured cells, and whether each is reachable.
async fn state_of_cells(State(app): State<AppState>) -> Json<Value> {
    let (cells, source) = (app.core.cells(), app.source());
    let local = cells.local().ok();
    let known = cells.known().into_iter().filter_map(|name| cells.cell(&name).ok());
    let states = known.map(async |cell| {
        let read = source.conn.read(Read::Exists(Cells::path_of(&cell.name)));
        let why = match timeout(REACHABILITY_TIMEOUT, read).await {
            Ok(Ok(found)) if found.is_reachable => None,
            Ok(Err(err)) if matches!(err.kind(), ErrorKind::NoAuth) => None,
            Ok(Err(err)) => Some(err.to_string()),
            Ok(Ok(_)) | Err(_) => Some("no server responds".to_string()),
        };
        json!({
            "name": cell.name.as_str(),
            "address": cell.address.to_string(),
            "local": local.as_ref() == Some(&cell.name),
            "global": cell.name.is_global(),
            "error": why,
        })
    });
    let states = join_all(states).await;
    Json(json!({ "cells": states, "writable": app.core.options.allows_http_writes }))
}

/// Serves `/v1/who/…`: holders and waiters as in `zk who --json`, or workers as in `zk shards --json`.
async fn who(State(app): State<AppState>, Path(path): Path<String>) -> Reply<Response> {
    let top = ZkPath::new(format!("{}/{path}", Cells::PREFIX)).map_err(|err| error_reply(&err))?;
    let report = WhoReport::below(&app.source().conn, &top, MAX_PATHS).await;
    let WhoReport { places, failed } = report.map_err(|err| error_reply(&err))?;
    let items = places.iter().flat_map(|(path, found)| match found {
        Finding::Queue(queue) => queue.contenders.iter().map(|one| queue.item(path, one)).collect(),
        Finding::Shards(workers) => vec![shards_item(path, workers)],
        Finding::Barrier(barrier) => vec![barrier.item(path)],
        Finding::Semaphore(semaphore) => vec![semaphore.item(path)],
        Finding::Work(queue) => vec![queue.item(path)],
        Finding::Other(foreign) => foreign.items(path),
    });
    let failed = failed.iter().map(|err| {
        let item = Item::default().with("path", err.path());
        item.with("kind", "incomplete").with("error", err.to_string())
    });
    let found: Vec<String> = items.chain(failed).map(|item| item.to_string()).collect();
    let headers = [(header::CONTENT_TYPE, "application/json")];
    Ok((headers, format!("[{}]", found.join(","))).into_response())
}

async fn cells(State(app): State<AppState>) -> Json<Value> {
    let names: Vec<String> = app.core.cells().known().iter().map(ToString::to_string).collect();
    Json(json!({ "path": Cells::PREFIX, "children": names }))
}

async fn node(
    State(app): State<AppState>,
    Path(path): Path<String>,
    Query(listing): Query<NodeQuery>,
) -> Reply<Json<Value>> {
    let found = read(&app.source(), &format!("{}/{path}", Cells::PREFIX), listing).await;
    found.map(Json).map_err(|err| error_reply(&err))
}

async fn nodes(State(app): State<AppState>, Json(Paths { paths }): Json<Paths>) -> Reply<Response> {
    let too_large = |error| (StatusCode::PAYLOAD_TOO_LARGE, Json(json!({ "error": error })));
    if paths.len() > MAX_PATHS {
        return Err(too_large(format!("at most {MAX_PATHS} paths")));
    }
    let found = reads::many(&app.source().conn, &paths).await.ok_or_else(|| {
        let limit = reads::MAX_REPLY_BYTES >> 20;
        too_large(format!("the reply would be larger than {limit} MiB; ask for fewer paths"))
    })?;
    Ok(([(header::CONTENT_TYPE, "application/json")], found).into_response())
}

/// Serves `/readyz`: the health of the main port.
async fn readiness(State(app): State<AppState>) -> (StatusCode, &'static str) {
    match app.core.port_health(&PortKind::Main(app.core.options.root.clone())) {
        Health::Serving => (StatusCode::OK, "ok\n"),
        Health::ReadOnly => (StatusCode::OK, "read-only: all cells are down\n"),
        Health::Down if app.core.is_draining() => {
            (StatusCode::SERVICE_UNAVAILABLE, "shutting down\n")
        }
        Health::Down => (StatusCode::SERVICE_UNAVAILABLE, "all cells are down\n"),
    }
}

/// Serves `/metrics`: the gateway's statistics, under ZooKeeper's names where it has them, then the process's.
async fn metrics_of(State(app): State<AppState>) -> String {
    metrics::render(&app.core) + &(app.metrics)()
}

/// The query parameters of `GET /v1/top`.
#[derive(Deserialize)]
struct TopQuery {
    #[serde(default)]
    by: TopOrder,
    limit: Option<usize>,
}

async fn busiest(
    State(app): State<AppState>,
    query: Result<Query<TopQuery>, axum::extract::rejection::QueryRejection>,
) -> Reply<Json<TopReport>> {
    let why = "expected by=requests, bytes, watches or latency, and a number as limit";
    let query = query.map_err(|_| (StatusCode::BAD_REQUEST, Json(json!({ "error": why }))))?;
    let off = json!({ "error": "this gateway keeps no statistics; start it without --no-top" });
    let report = top::report(&app.core, query.by, query.limit.unwrap_or(10));
    report.map(Json).ok_or((StatusCode::NOT_FOUND, Json(off)))
}
