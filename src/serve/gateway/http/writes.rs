//! The gateway's `PUT` and `DELETE` handlers for `/v1/zk/…`, enabled by `with_http_writes`.

use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use super::admission::HttpUser;
use super::{AppState, Reply, error_reply};
use crate::cells::Cells;
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Mode, Version};
use crate::serve::gateway::auditor::{AuditedOp, Auditor, OUTCOME_UNKNOWN};
use crate::wire::OpCode;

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

/// Logs a write when it is dropped. A handler is dropped halfway if its client disconnects.
struct AuditGuard {
    auditor: Option<Box<Auditor>>,
    op: OpCode,
    path: String,
    result: String,
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        if let Some(auditor) = &self.auditor {
            auditor.write(self.op, &[AuditedOp::new(self.op, &self.path)], &self.result);
        }
    }
}

/// Runs `write`, and adds it to the audit log.
async fn audited<T>(
    (app, user): (&AppState, &HttpUser),
    (op, path): (OpCode, &str),
    write: impl Future<Output = Result<T, Error>>,
) -> Reply<T> {
    let mut auditor = Auditor::new(&app.core, user.address, None);
    if let (Some(auditor), Some(name)) = (&mut auditor, &user.name) {
        auditor.add_identity(&format!("http:{name}"));
    }
    let mut parts: Vec<&str> = path.splitn(4, '/').collect();
    let upstream = parts.get(2).and_then(|cell| app.core.upstream(cell));
    if let (Some(auditor), Some(upstream), Some(cell)) = (&mut auditor, &upstream, parts.get_mut(2))
    {
        // The path may name the cell as `local`.
        *cell = upstream.name();
        auditor.set_cell(upstream.clone());
    }
    let mut guard =
        AuditGuard { auditor, op, path: parts.join("/"), result: OUTCOME_UNKNOWN.into() };
    let written = write.await;
    guard.result = match &written {
        Ok(_) => "Ok".into(),
        Err(err) => {
            format!("{:?}", err.kind()).chars().take_while(char::is_ascii_alphabetic).collect()
        }
    };
    written.map_err(|err| error_reply(&err))
}

/// Sets the data of a node; without a version, creates it.
pub(super) async fn put(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Path(path): Path<String>,
    Query(expected): Query<Expected>,
    body: Bytes,
) -> Reply<Json<Value>> {
    let path = format!("{}/{path}", Cells::PREFIX);
    let write = async {
        expected.check_czxid(&app, &path).await?;
        let conn = &app.source().conn;
        match expected.version {
            Some(_) => conn.set(&path, body, expected.version()).await,
            None => conn.create(&path, body, Mode::Persistent).await.map(|created| created.1),
        }
    };
    let op = if expected.version.is_some() { OpCode::SetData } else { OpCode::Create };
    let stat = audited((&app, &user), (op, &path), write).await?;
    Ok(Json(json!({ "path": path, "stat": stat })))
}

/// Deletes a node without children.
pub(super) async fn delete(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Path(path): Path<String>,
    Query(expected): Query<Expected>,
) -> Reply<Json<Value>> {
    let path = format!("{}/{path}", Cells::PREFIX);
    let write = async {
        expected.check_czxid(&app, &path).await?;
        app.source().conn.delete(&path, expected.version()).await
    };
    audited((&app, &user), (OpCode::Delete, &path), write).await?;
    Ok(Json(json!({ "path": path })))
}
