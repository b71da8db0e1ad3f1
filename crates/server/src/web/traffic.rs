//! `GET /v1/traffic`: the busiest clients of a cell's servers, as in `zk top CELL`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::extract::Params;
use super::{AppState, Reply, failure};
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
    let samples: Vec<_> = cell.ensembles.iter().map(|(_, monitor)| monitor.traffic()).collect();
    let mut total = 0.0;
    let mut connections = Vec::new();
    let mut unchecked = Vec::new();
    let mut is_measured = false;
    for sample in join_all(samples).await {
        match sample {
            Ok(traffic) => {
                is_measured = true;
                total += traffic.requests_per_second;
                connections.extend_from_slice(&traffic.connections);
                unchecked.extend_from_slice(&traffic.unchecked);
            }
            Err(why) => unchecked.push(why),
        }
    }
    if !is_measured {
        let why = format!("cannot list the clients of {name}: {}", unchecked.join("; "));
        return Err(failure(StatusCode::SERVICE_UNAVAILABLE, why));
    }
    Ok(Json(json!({
        "requests_per_second": total,
        "clients": busiest_clients(&connections, |it| &it.ip, by, ROWS),
        "connections": busiest_clients(&connections, |it| &it.client, by, ROWS),
        "unchecked": unchecked,
    })))
}
