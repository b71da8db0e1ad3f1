//! The `PUT` and `DELETE` handlers for `/v1/zk/…`, enabled by `with_http_writes`.
//!
//! `zk ui` writes through the [journal]. A gateway keeps nothing on disk, so it sends each write as it is.

use std::slice;

use axum::extract::State;
use axum::{Extension, Json};
use bytes::Bytes;
use serde_json::{Value, json};
use zkcells::{ConnExt as _, Mode};
use zkcells_wire::OpCode;

use super::admission::HttpUser;
use super::extract::{NodePath, Params, Source};
use super::journal::{self, Write, Written};
use super::writer::{Expected, Writer};
use super::{AppState, Reply, error_reply};

/// Sets the data of a node; without a version, creates it.
pub(super) async fn put(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Source(source): Source,
    NodePath(path): NodePath,
    Params(expected): Params<Expected>,
    body: Bytes,
) -> Reply<Json<Value>> {
    let writer = Writer { site: app.site, user, source: source.clone() };
    if writer.site.options.journal.is_some() {
        let write = if expected.version.is_some() { Write::Set(body) } else { Write::Create(body) };
        let written = journal::write(writer, &path, write, expected).await;
        let Written { stat, undo, .. } = written.map_err(|err| error_reply(&err))?;
        return Ok(Json(json!({ "path": path.as_str(), "stat": stat, "undo": undo })));
    }
    let write = async {
        expected.check_czxid(&source, &path).await?;
        match expected.version {
            Some(_) => source.conn.set(&path, body, expected.version()).await,
            None => {
                source.conn.create(&path, body, Mode::Persistent).await.map(|created| created.1)
            }
        }
    };
    let op = if expected.version.is_some() { OpCode::SetData } else { OpCode::Create };
    let stat = writer.audited((op, slice::from_ref(&path)), write).await;
    let stat = stat.map_err(|err| error_reply(&err))?;
    Ok(Json(json!({ "path": path.as_str(), "stat": stat })))
}

/// Deletes a node, and with `nodes` its subtree.
pub(super) async fn delete(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Source(source): Source,
    NodePath(path): NodePath,
    Params(expected): Params<Expected>,
) -> Reply<Json<Value>> {
    let writer = Writer { site: app.site, user, source: source.clone() };
    expected.check_top(&path).map_err(|err| error_reply(&err))?;
    if writer.site.options.journal.is_some() {
        let written = journal::write(writer, &path, Write::Delete, expected).await;
        let Written { nodes, undo, .. } = written.map_err(|err| error_reply(&err))?;
        return Ok(Json(json!({ "path": path.as_str(), "deleted": nodes, "undo": undo })));
    }
    let below = if expected.is_subtree() {
        writer.delete_below(&path, &expected).await.map_err(|err| error_reply(&err))?
    } else {
        0
    };
    let write = async {
        expected.check_czxid(&source, &path).await?;
        source.conn.delete(&path, expected.version()).await
    };
    let deleted = writer.audited((OpCode::Delete, slice::from_ref(&path)), write).await;
    deleted.map_err(|err| match below {
        0 => error_reply(&err),
        _ => error_reply(
            &err.with_detail(format!("{below} nodes below it were deleted")).after_write(),
        ),
    })?;
    Ok(Json(json!({ "path": path.as_str(), "deleted": below + 1 })))
}
