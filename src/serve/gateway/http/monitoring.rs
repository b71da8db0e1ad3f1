//! The metrics port: `/metrics`, `/healthz` and `/readyz`, without a login and under any host name.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;

use super::{AppState, Metrics, metrics_of, readiness};
use crate::serve::gateway::state::Core;

/// Returns the routes of the metrics port. From then on, the HTTP port has no `/metrics`.
pub(in crate::serve::gateway) fn routes(core: Arc<Core>, metrics: Metrics) -> Router {
    core.has_metrics_port.store(true, Ordering::Relaxed);
    probes().route("/metrics", get(metrics_of)).with_state(AppState::new(core, metrics))
}

/// Returns the health checks. Their responses reveal nothing, so every HTTP port serves them to everyone.
pub(super) fn probes() -> Router<AppState> {
    Router::new().route("/healthz", get(async || "ok\n")).route("/readyz", get(readiness))
}

/// Serves `/metrics` on the HTTP port, unless there is a metrics port.
pub(super) async fn metrics_unless_moved(app: State<AppState>) -> Response {
    if app.core.has_metrics_port.load(Ordering::Relaxed) {
        return (StatusCode::NOT_FOUND, "metrics are served on the metrics port\n").into_response();
    }
    metrics_of(app).await.into_response()
}
