//! The HTTP interface: a web UI, a JSON API, change streams and Prometheus metrics. `page/openapi.json` describes the
//! routes. It uses the library's connections, and nothing of a gateway's ZooKeeper ports or their cache.
//!
//! Responses contain only what an anonymous client may see, or a client with the digest credentials of the request.

mod admission;
mod cells;
mod command;
mod drift;
mod examination;
mod extract;
mod fleet;
mod journal;
mod listable;
mod listener;
pub(crate) mod login;
mod monitor;
pub(crate) mod monitoring;
mod nodes;
mod reads;
mod reply;
mod sampler;
mod searches;
pub(crate) mod site;
mod slots;
mod sources;
mod streams;
mod top;
mod traffic;
mod warnings;
mod writer;
mod writes;

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::serve::ListenerExt as _;
use axum::{Router, middleware};
use serde::Deserialize;
use tokio::net::TcpListener;
use zkcells_test_server::internal::{AllowedHosts, Service, check_host};

use self::site::Site;
use self::slots::Slots;

/// The maximum number of paths in one request, of results in one cell, and of nodes that `/v1/who` searches.
const MAX_PATHS: usize = 1000;

/// The maximum number of concurrent change streams.
const MAX_STREAMS: usize = 100;

/// The maximum number of concurrent searches.
const MAX_SEARCHES: usize = 32;

/// Lists files of the web UI with their contents.
macro_rules! page_files {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

/// The files that `index.html` loads.
const PAGE_FILES: &[(&str, &str)] = page_files![
    "page.css",
    "page.js",
    "api.js",
    "clients.js",
    "colours.js",
    "compare.js",
    "diff.js",
    "directory.js",
    "dom.js",
    "drift.js",
    "editor.js",
    "fleet.js",
    "locks.js",
    "node.js",
    "overview.js",
    "paths.js",
    "search.js",
    "theme.js",
    "tree.js",
    "usage.js"
];

/// Returns the metrics of this process in Prometheus format.
pub(crate) type Metrics = Arc<dyn Fn() -> String + Send + Sync>;

/// The state shared by the HTTP handlers.
#[derive(Clone)]
struct AppState {
    site: Arc<Site>,
    metrics: Metrics,
    streams: Arc<Slots>,
    searches: Arc<Slots>,
}

/// Serves `routes` for as long as the gateway exists.
pub(crate) async fn serve(listener: TcpListener, site: Arc<Site>, routes: Router, kind: Service) {
    let listener = listener::Bounded::new(listener, site, kind);
    // axum passes on the client's address only for its own listeners, such as the result of `tap_io`.
    let service = routes.into_make_service_with_connect_info::<listener::Addresses>();
    // `axum::serve` never returns; dropping the gateway aborts this task.
    let _ = axum::serve(listener.tap_io(|_| {}), service).await;
}

/// Returns the routes of the HTTP port.
pub(crate) fn routes(site: Arc<Site>, metrics: Metrics) -> Router {
    let writes = if site.options.writes.is_some() {
        Router::new()
            .route("/v1/zk/{*path}", put(writes::put).delete(writes::delete))
            .route("/v1/command", post(command::for_all_cells))
            .route_layer(middleware::from_fn_with_state(site.clone(), admission::require_writer))
    } else {
        Router::new()
    };
    let hosts = AllowedHosts::new(&site.options.allowed_hosts);
    let files = PAGE_FILES.iter().fold(Router::new(), |routes, (name, text)| {
        let kind = if name.ends_with(".css") { "text/css" } else { "text/javascript" };
        routes.route(&format!("/{name}"), get(async move || file(kind, text)))
    });
    files
        .route("/", get(async || file("text/html", include_str!("page/index.html"))))
        .route(
            "/v1/openapi.json",
            get(async || file("application/json", include_str!("page/openapi.json"))),
        )
        .merge(writes)
        .route("/v1/cells", get(cells::overview))
        .route("/v1/zk", get(nodes::top))
        .route("/v1/zk/{*path}", get(nodes::node))
        .route("/v1/acl/{*path}", get(nodes::acl))
        .route("/v1/who/{*path}", get(nodes::who))
        .route("/v1/get", post(nodes::nodes))
        .route("/v1/stat", post(nodes::stats))
        .route("/v1/match", get(searches::matching))
        .route("/v1/drift", get(drift::compare))
        .route("/v1/locks", get(searches::locks))
        .route("/v1/search", get(searches::search))
        .route("/v1/usage", get(searches::usage))
        .route("/v1/changes", get(streams::changes))
        .route("/v1/top", get(top::busiest))
        .route("/v1/traffic", get(traffic::busiest))
        .route("/metrics", get(monitoring::metrics_unless_moved))
        .fallback(async || StatusCode::NOT_FOUND)
        .layer(middleware::map_response(forbid_storing))
        .layer(middleware::from_fn_with_state(site.clone(), admission::check))
        .layer(middleware::from_fn_with_state(hosts, check_host))
        .merge(monitoring::probes())
        .with_state(AppState::new(site, metrics))
}

/// Keeps browsers and proxies from storing responses, which may have private nodes.
async fn forbid_storing(mut response: Response) -> Response {
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Serves a static file of the web UI. Its security policy forbids external resources, framing, and markup from strings.
fn file(kind: &str, text: &'static str) -> impl IntoResponse + use<> {
    let policy = "default-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; \
                  form-action 'none'; require-trusted-types-for 'script'";
    let headers = [
        (header::CONTENT_TYPE, format!("{kind}; charset=utf-8")),
        (header::CONTENT_SECURITY_POLICY, policy.into()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
    ];
    (headers, text)
}

impl AppState {
    fn new(site: Arc<Site>, metrics: Metrics) -> Self {
        let streams = Slots::new("streams", MAX_STREAMS);
        let searches = Slots::new("searches", MAX_SEARCHES);
        AppState { site, metrics, streams, searches }
    }
}

/// The query parameters of `GET /readyz`. A misspelled one must not turn the check of a cell into a weaker check.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadinessQuery {
    cell: Option<String>,
}

async fn readiness(
    State(app): State<AppState>,
    extract::Params(query): extract::Params<ReadinessQuery>,
) -> (StatusCode, String) {
    match app.site.host.readiness(query.cell.as_deref()) {
        Ok(()) => (StatusCode::OK, "ok\n".into()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

/// Serves `/metrics`: the gateway's statistics, then the process's.
async fn metrics_of(State(app): State<AppState>) -> String {
    app.site.metrics() + &(app.metrics)()
}
