//! The gateway's `PUT` and `DELETE` handlers for `/v1/zk/…`, enabled by `with_http_writes`.

use axum::Json;
use axum::extract::{Path, Query, State};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AppState, Reply, error_reply};
use crate::cells::Cells;
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Mode, Version};

/// The query parameters that say which `Stat` the node must have.
#[derive(Deserialize)]
pub(super) struct Expected {
    version: Option<i32>,
    czxid: Option<i64>,
}

impl Expected {
    fn version(&self) -> Version {
        match self.version {
            None | Some(-1) => Version::Any,
            Some(version) => Version::Exact(version),
        }
    }

    /// Fails if the node at `path` was created again: its version then restarts at 0.
    ///
    /// ZooKeeper cannot make a write depend on `czxid`, so one round trip remains unguarded.
    async fn check_czxid(&self, app: &AppState, path: &str) -> Result<(), Error> {
        let Some(czxid) = self.czxid else { return Ok(()) };
        let conn = app.source().uncached.clone();
        conn.sync(path).await?;
        match conn.exists(path).await? {
            Some(stat) if stat.czxid == czxid => Ok(()),
            Some(_) => Err(Error::new("check", path, ErrorKind::BadVersion)
                .with_detail("the node was deleted and created again")),
            None => Err(Error::new("check", path, ErrorKind::NoNode)),
        }
    }
}

/// Sets the data of a node; without a version, creates it.
pub(super) async fn put(
    State(app): State<AppState>,
    Path(path): Path<String>,
    Query(expected): Query<Expected>,
    body: Bytes,
) -> Reply<Json<Value>> {
    let path = format!("{}/{path}", Cells::PREFIX);
    expected.check_czxid(&app, &path).await.map_err(|err| error_reply(&err))?;
    let conn = &app.source().conn;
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
    expected.check_czxid(&app, &path).await.map_err(|err| error_reply(&err))?;
    let deleted = app.source().conn.delete(&path, expected.version()).await;
    deleted.map(|()| Json(json!({ "path": path }))).map_err(|err| error_reply(&err))
}
