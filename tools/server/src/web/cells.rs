//! `GET /v1/cells`: the cells with their servers and charts. Its summary is the `status` of event streams.

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use zkcells::ErrorKind;

use super::AppState;
use super::admission::HttpUser;
use super::extract::Params;
use super::fleet::{MonitoredCell, RootProbe};
use super::monitor::{CellState, EnsembleHealth};
use super::site::Site;

/// How long a request waits for the first poll of all cells.
const FIRST_POLL: Duration = Duration::from_secs(2);

/// Returns the state of the cell, and the reason if it has a problem.
fn state_of(cell: &MonitoredCell) -> (CellState, Option<String>) {
    if cell.root == RootProbe::Missing {
        return (CellState::Down, Some(ErrorKind::NoCellRoot.to_string()));
    }
    let state = cell.monitor.health.lock().state(cell.root == RootProbe::Responded);
    match state {
        // Healthy servers are not enough, because the cell's root may still turn out to be missing.
        (CellState::Up, _) if cell.root == RootProbe::Unchecked => (CellState::Checking, None),
        state => state,
    }
}

/// Returns the fields of a cell that both the overview and the `status` event have.
fn summary(site: &Site, cell: &MonitoredCell) -> Value {
    let (state, error) = state_of(cell);
    // The web UI restarts its views of the cell when this number changes, which it does when a server changes its role.
    let revision = cell.monitor.health.lock().revision;
    json!({
        "name": cell.config.name.as_str(),
        "local": site.cells().local().is_ok_and(|local| local == cell.config.name),
        "global": cell.config.name.is_global(),
        "state": state,
        "error": error,
        "revision": revision,
    })
}

/// Returns the [`summary`] of each cell that is not served. Such a cell has no monitor.
fn unusable_summaries(site: &Site) -> Vec<Value> {
    let cells = site.cells();
    let mut summaries = Vec::new();
    for name in cells.known() {
        let error = match cells.cell(&name).map(|cell| site.resources.certificates.check(&cell)) {
            Ok(Ok(())) => continue,
            Ok(Err(_)) => "the cell has a client certificate, so the gateway needs --client-ca",
            // The reason names the gateway's files and variables, so only its log has it.
            Err(_) => "the gateway cannot read the cell's secret",
        };
        summaries.push(json!({
            "name": name.as_str(),
            "local": cells.local().is_ok_and(|local| local == name),
            "global": name.is_global(),
            "state": CellState::Down,
            "error": error,
            "revision": 0,
        }));
    }
    summaries
}

/// Returns `cells` sorted by name, and whether writes are allowed.
fn reply_with(site: &Site, user: &HttpUser, mut cells: Vec<Value>) -> Value {
    cells.sort_by(|one, other| one["name"].as_str().cmp(&other["name"].as_str()));
    json!({ "cells": cells, "writable": user.may_write(site), "journal": site.has_journal() })
}

/// Returns the cells without their servers, and whether writes are allowed.
pub(super) fn status(site: &Site, user: &HttpUser) -> Value {
    let mut cells: Vec<_> = site.monitored_cells().iter().map(|cell| summary(site, cell)).collect();
    cells.extend(unusable_summaries(site));
    reply_with(site, user, cells)
}

/// The query parameters of `GET /v1/cells`.
#[derive(Deserialize)]
pub(super) struct OverviewQuery {
    /// If set, only this cell gets its charts and the list of checks that could not run, which are most of the bytes.
    details: Option<String>,
}

/// Returns the summary of `cell` with its address and the health of its ensemble.
fn details(site: &Site, cell: &MonitoredCell, query: &OverviewQuery) -> Value {
    let is_brief = query.details.as_ref().is_some_and(|name| name != cell.config.name.as_str());
    let health = cell.monitor.health.lock();
    let mut ensemble = json!(*health);
    ensemble["report"] = json!(health.examination.report().as_deref());
    drop(health);
    // The report may have been made for another cell on these servers.
    if let Some(name) = ensemble.pointer_mut("/report/cell") {
        *name = cell.config.name.as_str().into();
    }
    if is_brief {
        // `report` may be null. Unlike indexing, `pointer_mut` does not turn that into an object.
        for list in ["/history", "/report/unchecked"] {
            if let Some(list) = ensemble.pointer_mut(list) {
                *list = json!([]);
            }
        }
    }
    let mut all = summary(site, cell);
    all["address"] = cell.config.address.to_string().into();
    all["ensemble"] = ensemble;
    all
}

/// Handles `GET /v1/cells`. Waits briefly for cells that have not been polled yet.
pub(super) async fn overview(
    State(AppState { site, .. }): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Params(query): Params<OverviewQuery>,
) -> Json<Value> {
    // Subscribing before the first check ensures that no poll result is missed.
    let mut changed = site.fleet.changed.subscribe();
    let is_checking = |cell: &MonitoredCell| state_of(cell).0 == CellState::Checking;
    let checked = async {
        while site.monitored_cells().iter().any(is_checking) && changed.changed().await.is_ok() {}
    };
    // Cells that take longer are listed as `checking`.
    let _ = tokio::time::timeout(FIRST_POLL, checked).await;
    let mut cells: Vec<_> =
        site.monitored_cells().iter().map(|cell| details(&site, cell, &query)).collect();
    for mut cell in unusable_summaries(&site) {
        cell["address"] = "".into();
        cell["ensemble"] = json!(EnsembleHealth::default());
        cell["ensemble"]["report"] = Value::Null;
        cells.push(cell);
    }
    Json(reply_with(&site, &user, cells))
}
