//! The metrics port: `/metrics`, `/healthz` and `/readyz`, without a login and under any host name.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;

use super::site::Site;
use super::{AppState, Metrics, metrics_of, readiness};

/// Returns the routes of the metrics port. From then on, the HTTP port has no `/metrics`.
pub(crate) fn routes(site: Arc<Site>, metrics: Metrics) -> Router {
    site.has_metrics_port.store(true, Ordering::Relaxed);
    probes().route("/metrics", get(metrics_of)).with_state(AppState::new(site, metrics))
}

/// Returns the health checks. They reveal only whether a cell is up, so every HTTP port serves them to everyone.
pub(super) fn probes() -> Router<AppState> {
    Router::new().route("/healthz", get(async || "ok\n")).route("/readyz", get(readiness))
}

/// Serves `/metrics` on the HTTP port, unless there is a metrics port.
pub(super) async fn metrics_unless_moved(app: State<AppState>) -> Response {
    if app.site.has_metrics_port.load(Ordering::Relaxed) {
        return (StatusCode::NOT_FOUND, "metrics are served on the metrics port\n").into_response();
    }
    metrics_of(app).await.into_response()
}

#[cfg(test)]
mod tests {
    use regex::Regex;
    use serde_json::Value;
    use zkcells::Cells;

    use super::*;
    use crate::Gateway;

    /// Returns the metrics that a PromQL `query` names and `page` lacks.
    fn unknown_names(query: &str, page: &str) -> Vec<String> {
        let not_metrics = Regex::new(
            r"\{[^}]*\}|\[[^\]]*\]|\bby \([^)]*\)|\w+\(|\b(sum|min|max|avg|and|unless)\b",
        )
        .unwrap();
        let rest = not_metrics.replace_all(query, " ");
        let names = Regex::new(r"[a-zA-Z_]\w*").unwrap();
        let names: Vec<_> = names.find_iter(&rest).map(|name| name.as_str()).collect();
        assert!(!names.is_empty(), "{query}");
        let exported: Vec<_> = page
            .lines()
            .filter_map(|it| it.trim_start_matches("# TYPE ").split([' ', '{']).next())
            .collect();
        // Prometheus itself adds `up`.
        let unknown = names.into_iter().filter(|name| *name != "up" && !exported.contains(name));
        unknown.map(String::from).collect()
    }

    #[tokio::test]
    async fn the_dashboard_and_the_alerts_use_only_metrics_that_exist() {
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let site = Gateway::builder(cells).start_site().unwrap();
        let mut page = metrics_of(State(AppState::new(site.clone(), Arc::new(String::new)))).await;
        site.stop();
        // Some alerts are for services, which have the library's metrics.
        let library = include_str!("../../../../src/conn/engine/meters.rs").split('"');
        page.extend(library.filter(|it| it.starts_with("zkcells_")).map(|it| format!("{it}\n")));

        let dashboard = include_str!("../../../deploy/grafana.json");
        let dashboard: Value = serde_json::from_str(dashboard).unwrap();
        let list = |value: &Value| value.as_array().unwrap().clone();
        let targets = list(&dashboard["panels"]).into_iter().flat_map(|it| list(&it["targets"]));
        let mut queries: Vec<String> =
            targets.map(|target| target["expr"].as_str().unwrap().into()).collect();
        for variable in list(&dashboard["templating"]["list"]) {
            let values = variable["query"].as_str().unwrap().strip_prefix("label_values(");
            queries.extend(values.map(|values| values.split(',').next().unwrap().into()));
        }
        let alerts = include_str!("../../../deploy/alerts.yml");
        let expression = Regex::new(r"(?s)expr: (.*?)\n +(for|labels):").unwrap();
        let rules: Vec<_> = expression.captures_iter(alerts).map(|it| it[1].to_string()).collect();
        assert_eq!(rules.len(), alerts.matches("- alert:").count());

        for query in queries.iter().chain(&rules) {
            assert_eq!(unknown_names(query, &page), [""; 0], "{query}");
        }
        let control = "sum by (a) (rate(watch_count{b=\"c\"}[5m])) / zkcells_gateway_cache";
        assert_eq!(unknown_names(control, &page), ["zkcells_gateway_cache"]);
    }
}
