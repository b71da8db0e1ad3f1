//! The `PUT` and `DELETE` handlers for `/v1/zk/…`. Only `zk ui` has them, and they write through the [journal].

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use bytes::Bytes;
use serde_json::{Value, json};

use super::AppState;
use super::admission::HttpUser;
use super::extract::{NodePath, Params, Source};
use super::journal::{self, Write, Written};
use super::reply::{Reply, error_reply, failure};
use super::writer::{Expected, Writer};

/// Sets the data of a node; without a version, creates it.
pub(super) async fn put(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Source(source): Source,
    NodePath(path): NodePath,
    Params(expected): Params<Expected>,
    body: Bytes,
) -> Reply<Json<Value>> {
    if expected.dry_run {
        return Err(failure(StatusCode::BAD_REQUEST, "only a DELETE takes dry_run"));
    }
    let writer = Writer { site: app.site, user, source };
    let write = if expected.version.is_some() { Write::Set(body) } else { Write::Create(body) };
    let written = journal::write(writer, &path, write, expected).await;
    let Written { stat, undo, warnings, .. } = written.map_err(|err| error_reply(&err))?;
    Ok(Json(json!({ "path": path.as_str(), "stat": stat, "undo": undo, "warnings": warnings })))
}

/// Deletes a node, and with `nodes` its subtree.
pub(super) async fn delete(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Source(source): Source,
    NodePath(path): NodePath,
    Params(expected): Params<Expected>,
) -> Reply<Json<Value>> {
    let writer = Writer { site: app.site, user, source };
    expected.check_top(&path).map_err(|err| error_reply(&err))?;
    let written = journal::write(writer, &path, Write::Delete, expected).await;
    let Written { nodes, undo, warnings, .. } = written.map_err(|err| error_reply(&err))?;
    Ok(Json(json!({ "path": path.as_str(), "deleted": nodes, "undo": undo, "warnings": warnings })))
}
