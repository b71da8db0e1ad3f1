//! `GET /v1/cells`: the cells with their servers, charts and replica lag. Its summary is the `status` of event streams.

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
use super::monitor::CellState;
use super::site::Site;

/// How long a request waits for the first poll of all cells.
const FIRST_POLL: Duration = Duration::from_secs(2);

/// Returns the state of the ensemble that serves the cell, or `Degraded` if only replication has a problem.
fn state_of(cell: &MonitoredCell) -> (CellState, Option<String>) {
    if cell.root == RootProbe::Missing {
        return (CellState::Down, Some(ErrorKind::NoCellRoot.to_string()));
    }
    // The root is read from the primary, so its reply says nothing about the replicas.
    let has_responded = |index| index == cell.primary && cell.root == RootProbe::Responded;
    let ensembles = cell.ensembles.iter().enumerate();
    let states: Vec<_> =
        ensembles.map(|(index, (_, it))| it.health.lock().state(has_responded(index))).collect();
    let is_failing = |state: CellState| matches!(state, CellState::Degraded | CellState::Down);
    let failing = states.iter().enumerate().find_map(|(index, (state, why))| {
        let problem = cell.replication.ensembles.get(index).and_then(|it| it.problem.as_ref());
        let why = why
            .clone()
            .filter(|_| is_failing(*state))
            .map(|why| format!("ensemble {}: {why}", index + 1));
        why.or(problem.map(ToString::to_string))
    });
    let is_refused = cell.replication.is_failover_ready() == Some(false);
    let failing = failing.or(is_refused.then(|| "a failover would be refused".into()));
    // The primary serves the cell, so problems elsewhere can only turn `Up` into `Degraded`.
    match states.get(cell.primary).cloned() {
        // Healthy servers are not enough, because the cell's root may still turn out to be missing.
        Some((CellState::Up, _)) if cell.root == RootProbe::Unchecked => {
            (CellState::Checking, None)
        }
        Some((CellState::Up, _)) if failing.is_some() => (CellState::Degraded, failing),
        own => own.unwrap_or((CellState::Checking, None)),
    }
}

/// Returns the fields of a cell that both the overview and the `status` event have.
fn summary(site: &Site, cell: &MonitoredCell) -> Value {
    let (state, error) = state_of(cell);
    // The web UI restarts its views of the cell when this sum changes, which it does when a server changes its role.
    let revision: u64 = cell.ensembles.iter().map(|(_, it)| it.health.lock().revision).sum();
    json!({
        "name": cell.config.name.as_str(),
        "local": site.cells().local().is_ok_and(|local| local == cell.config.name),
        "global": cell.config.name.is_global(),
        "state": state,
        "error": error,
        "revision": revision,
    })
}

/// Returns the cells without their servers, and whether writes are allowed.
pub(super) fn status(site: &Site, user: &HttpUser) -> Value {
    let cells: Vec<_> = site.monitored_cells().iter().map(|cell| summary(site, cell)).collect();
    json!({ "cells": cells, "writable": user.may_write(site), "journal": site.has_journal() })
}

/// The query parameters of `GET /v1/cells`.
#[derive(Deserialize)]
pub(super) struct OverviewQuery {
    /// The only cell that gets its charts and its unchecked checks, which are most of the bytes.
    details: Option<String>,
}

/// Returns the summary of `cell` with its address, the health of each ensemble, and the outcome of a failover.
fn details(site: &Site, cell: &MonitoredCell, query: &OverviewQuery) -> Value {
    let is_brief = query.details.as_ref().is_some_and(|name| name != cell.config.name.as_str());
    let ensembles = cell.ensembles.iter().enumerate().map(|(index, (address, monitor))| {
        let health = monitor.health.lock();
        let mut ensemble = json!(*health);
        ensemble["report"] = json!(health.examination.report().as_deref());
        ensemble["address"] = address.to_string().into();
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
        if let Some(replica) = cell.replication.ensembles.get(index) {
            ensemble["replication"] = json!({
                "role": replica.role.map(|(role, _)| role.to_string()),
                "lag_seconds": replica.lag.map(|lag| lag.time.as_secs_f64()),
                "lag_changes": replica.lag.map(|lag| lag.changes),
                "progress": replica.progress.as_ref().map(ToString::to_string),
                "error": replica.problem.as_ref().map(ToString::to_string),
            });
        }
        ensemble
    });
    let mut all = summary(site, cell);
    all["address"] = cell.config.address.to_string().into();
    all["ensembles"] = ensembles.collect();
    if let Some(failover) = failover(cell) {
        all["failover"] = failover;
    }
    all
}

/// Returns what a promotion would do if the primary of a replicated cell were lost.
fn failover(cell: &MonitoredCell) -> Option<Value> {
    let (ensemble, risks) = match cell.replication.failover.as_ref()? {
        Ok(plan) => {
            // The promotion itself warns about locks.
            let losses = plan.risks.iter().filter(|risk| !risk.kind.is_about_locks());
            let risks = losses.map(
                |it| json!({ "text": it.to_string(), "refused": it.kind.needs_accept_loss() }),
            );
            (Some(plan.ensemble), risks.collect())
        }
        Err(err) => {
            (None, vec![json!({ "text": err.detail().unwrap_or_default(), "refused": true })])
        }
    };
    Some(
        json!({ "ready": cell.replication.is_failover_ready(), "ensemble": ensemble, "risks": risks }),
    )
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
    let cells: Vec<_> =
        site.monitored_cells().iter().map(|cell| details(&site, cell, &query)).collect();
    Json(
        json!({ "cells": cells, "writable": user.may_write(&site), "journal": site.has_journal() }),
    )
}
