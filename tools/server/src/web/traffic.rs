//! `GET /v1/traffic`: the busiest clients of a cell's servers, as in `zk top CELL`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::AppState;
use super::extract::Params;
use super::reply::{Reply, failure};
use crate::top::{TopOrder, busiest_clients};

/// The number of rows in each list.
const ROWS: usize = 20;

#[derive(Deserialize)]
pub(super) struct TrafficQuery {
    cell: String,
    #[serde(default)]
    by: TopOrder,
}

pub(super) async fn busiest(
    State(AppState { site, .. }): State<AppState>,
    Params(TrafficQuery { cell: name, by }): Params<TrafficQuery>,
) -> Reply<Json<Value>> {
    if site.options.hides_traffic {
        return Err(failure(
            StatusCode::NOT_FOUND,
            "this gateway shows no clients, because it runs with --no-top",
        ));
    }
    if matches!(by, TopOrder::Bytes | TopOrder::Watches) {
        let why =
            "servers do not count bytes or watches per connection; sort by requests or latency";
        return Err(failure(StatusCode::BAD_REQUEST, why));
    }
    let cell = site.monitored_cells().into_iter().find(|it| it.config.name.as_str() == name);
    let cell =
        cell.ok_or_else(|| failure(StatusCode::NOT_FOUND, format!("there is no cell {name}")))?;
    let traffic = cell.monitor.traffic().await.map_err(|why| {
        let why = format!("cannot list the clients of {name}: {why}");
        failure(StatusCode::SERVICE_UNAVAILABLE, why)
    })?;
    Ok(Json(json!({
        "requests_per_second": traffic.requests_per_second,
        "clients": busiest_clients(&traffic.connections, |it| &it.ip, by, ROWS),
        "connections": busiest_clients(&traffic.connections, |it| &it.client, by, ROWS),
        "unchecked": traffic.unchecked,
    })))
}
