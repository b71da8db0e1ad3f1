//! The gateway's `PUT` and `DELETE` handlers for `/v1/zk/…`, enabled by `with_http_writes`.

use std::net::IpAddr;

use axum::Json;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AppState, Reply, error_reply};
use crate::cells::Cells;
use crate::conn::ConnExt as _;
use crate::node::{Mode, Version};

/// The query parameter `version`: the data version that the node must have.
#[derive(Deserialize)]
pub(super) struct Expected {
    version: Option<i32>,
}

impl Expected {
    fn version(&self) -> Version {
        match self.version {
            None | Some(-1) => Version::Any,
            Some(version) => Version::Exact(version),
        }
    }
}

/// Whether `Host` is an IP address, `localhost`, or this machine's full or short name.
///
/// This prevents DNS rebinding. A page of another site can send a `PUT` or `DELETE` here only if the name of
/// that site resolves to this server. The browser then sends that name as `Host`.
fn is_local_host(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else {
        return false;
    };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let here = hostname::get().unwrap_or_default();
    name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || name == "localhost"
        || here.to_str().is_some_and(|here| {
            !here.is_empty() && [Some(here), here.split('.').next()].contains(&Some(name))
        })
}

/// Refuses requests that a page of another site may have sent.
pub(super) async fn guard(request: Request, next: Next) -> Response {
    if is_local_host(request.headers()) {
        return next.run(request).await;
    }
    let error = "writes need an IP address, localhost, or the output of `hostname` in the URL";
    (StatusCode::FORBIDDEN, Json(json!({ "error": error }))).into_response()
}

/// Sets the data of a node; without a version, creates it.
pub(super) async fn put(
    State(app): State<AppState>,
    Path(path): Path<String>,
    Query(expected): Query<Expected>,
    body: Bytes,
) -> Reply<Json<Value>> {
    let path = format!("{}/{path}", Cells::PREFIX);
    let conn = &app.upstream().conn;
    let stat = match expected.version {
        Some(_) => conn.set(&path, body, expected.version()).await,
        None => conn.create(&path, body, Mode::Persistent).await.map(|created| created.1),
    };
    stat.map(|stat| Json(json!({ "path": path, "stat": stat }))).map_err(|err| error_reply(&err))
}

/// Deletes a node without children.
pub(super) async fn delete(
    State(app): State<AppState>,
    Path(path): Path<String>,
    Query(expected): Query<Expected>,
) -> Reply<Json<Value>> {
    let path = format!("{}/{path}", Cells::PREFIX);
    let deleted = app.upstream().conn.delete(&path, expected.version()).await;
    deleted.map(|()| Json(json!({ "path": path }))).map_err(|err| error_reply(&err))
}

#[cfg(test)]
mod tests;
