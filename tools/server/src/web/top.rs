//! `GET /v1/top`: the busiest clients and paths of the gateway, without the names that the user may not list.

use std::collections::HashMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures::future::join_all;
use serde::Deserialize;
use tokio::time::timeout;
use zkcells::{Cells, Conn, ZkPath};

use super::AppState;
use super::extract::{Params, Source};
use super::listable::Unlistable;
use super::reply::{Reply, failure};
use crate::top::{TopOrder, TopReport, TopRow};

/// How long a report waits for the permissions in a cell. It is needed most when a cell does not respond.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The query parameters of `GET /v1/top`.
#[derive(Deserialize)]
pub(super) struct TopQuery {
    #[serde(default)]
    by: TopOrder,
    limit: Option<usize>,
}

pub(super) async fn busiest(
    State(app): State<AppState>,
    Source(source): Source,
    query: Reply<Params<TopQuery>>,
) -> Reply<Json<TopReport>> {
    let why = "expected by=requests, bytes, watches or latency, and a number as limit";
    let query = query.map_err(|_| failure(StatusCode::BAD_REQUEST, why))?.0;
    let off = "no client statistics are available; only zk gateway keeps them, unless it runs with --no-top";
    let report = app.site.host.top(query.by, query.limit.unwrap_or(10));
    let mut report = report.ok_or_else(|| failure(StatusCode::NOT_FOUND, off))?;
    let clients = report.clients.iter_mut().chain(&mut report.connections);
    let busiest_paths = clients.filter_map(|row| row.busiest.as_mut());
    let names = busiest_paths.chain(report.paths.iter_mut().map(|row| &mut row.name));
    hide_unlistable(&*source.uncached, &app.site.cells(), names.collect()).await;
    report.paths = merged(report.paths, query.by);
    Ok(Json(report))
}

/// Shortens each of `names`, which clients have sent as paths, to the part that `conn` could find by listing.
async fn hide_unlistable(conn: &dyn Conn, cells: &Cells, names: Vec<&mut String>) {
    let mut by_cell: HashMap<ZkPath, Vec<_>> = HashMap::new();
    for name in names {
        let path = valid_start(name);
        match Cells::cell_of(&path).ok().filter(|cell| cells.cell(cell).is_ok()) {
            Some(cell) => by_cell.entry(Cells::path_of(&cell)).or_default().push((name, path)),
            // A client may have left out the cell of a private path.
            None if name.starts_with("/zk/") || name == Cells::PREFIX => {
                *name = Cells::PREFIX.into()
            }
            None => *name = "/".into(),
        }
    }
    let checks = by_cell.into_iter().map(|(cell, names)| hide_in_cell(conn, cell, names));
    join_all(checks.collect::<Vec<_>>()).await;
}

async fn hide_in_cell(conn: &dyn Conn, cell: ZkPath, names: Vec<(&mut String, ZkPath)>) {
    let paths: Vec<_> = names.iter().map(|(_, path)| (cell.clone(), path.clone())).collect();
    let checked = timeout(CHECK_TIMEOUT, Unlistable::among(conn, &paths)).await;
    for (name, path) in names {
        let shown = match &checked {
            Ok(unlistable) => {
                unlistable.above(&cell, &path).map_or(&path, |(ancestor, _)| ancestor)
            }
            Err(_elapsed) => &cell,
        };
        *name = shown.to_string();
    }
}

/// Returns the longest valid path with which `text` starts, in whole names.
fn valid_start(text: &str) -> ZkPath {
    let mut starts = std::iter::successors(Some(text), |it| Some(it.rsplit_once('/')?.0));
    starts.find_map(|start| ZkPath::new(start).ok()).unwrap_or_else(ZkPath::root)
}

/// Adds up the `rows` of paths that have the same name, and sorts them again.
fn merged(rows: Vec<TopRow>, order: TopOrder) -> Vec<TopRow> {
    let mut sums: Vec<TopRow> = Vec::new();
    for row in rows {
        match sums.iter_mut().find(|sum| sum.name == row.name) {
            Some(sum) => add(sum, &row),
            None => sums.push(row),
        }
    }
    sums.sort_by(|one, other| {
        other.rank(order).partial_cmp(&one.rank(order)).unwrap_or(std::cmp::Ordering::Equal)
    });
    sums
}

fn add(sum: &mut TopRow, row: &TopRow) {
    let requests = sum.requests_per_second + row.requests_per_second;
    if requests > 0.0 {
        let share = row.requests_per_second / requests;
        sum.mean_latency_ms += (row.mean_latency_ms - sum.mean_latency_ms) * share;
    }
    sum.requests_per_second = requests;
    sum.bytes_per_second += row.bytes_per_second;
    sum.watches_per_second += row.watches_per_second;
    sum.max_latency_ms = sum.max_latency_ms.max(row.max_latency_ms);
}
