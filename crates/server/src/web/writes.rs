//! The gateway's `PUT` and `DELETE` handlers for `/v1/zk/…`, enabled by `with_http_writes`.

use std::slice;

use axum::extract::State;
use axum::{Extension, Json};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use zkcells::tree::plumbing::write_in_batches;
use zkcells::{Cells, ConnExt as _, Error, ErrorKind, Mode, MultiOp, Version, ZkPath, tree};
use zkcells_wire::OpCode;

use super::admission::HttpUser;
use super::extract::{NodePath, Params, Source};
use super::sources::HttpSource;
use super::{AppState, Reply, error_reply};
use crate::gateway::observe::auditor::{AuditedOp, Auditor, OUTCOME_UNKNOWN};

/// How many nodes of a subtree are deleted, and audited, in one step.
const NODES_PER_DELETE: usize = 500;

/// The query parameters that specify which `Stat` the node must have.
#[derive(Deserialize)]
pub(super) struct Expected {
    #[serde(default, deserialize_with = "parse_version")]
    version: Option<Version>,
    czxid: Option<i64>,
    /// For a delete: the maximum number of nodes in the subtree. Without it, the node must have no children.
    nodes: Option<usize>,
    /// Whether that subtree may be directly below its cell, as with `zk rm --force-top`.
    #[serde(default)]
    force_top: bool,
}

impl Expected {
    fn version(&self) -> Version {
        self.version.unwrap_or(Version::Any)
    }

    /// Fails if the node at `path` was created again: its version then restarts at 0.
    ///
    /// ZooKeeper cannot make a write depend on `czxid`, so one round trip remains unguarded.
    async fn check_czxid(&self, source: &HttpSource, path: &ZkPath) -> Result<(), Error> {
        let Some(czxid) = self.czxid else { return Ok(()) };
        let conn = &source.uncached;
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
    parts: Vec<AuditedOp>,
    result: String,
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        if let Some(auditor) = &self.auditor {
            auditor.write(self.op, &self.parts, &self.result);
        }
    }
}

/// The author of a write.
pub(super) struct Writer<'a> {
    pub(super) app: &'a AppState,
    pub(super) user: &'a HttpUser,
    pub(super) source: &'a HttpSource,
}

impl Writer<'_> {
    /// Runs `write`, which does `op` to `paths` of one cell, and adds it to the audit log.
    pub(super) async fn audited<T>(
        &self,
        (op, paths): (OpCode, &[ZkPath]),
        write: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let site = &self.app.site;
        let cell =
            paths.first().and_then(|path| site.cells().cell(&Cells::cell_of(path).ok()?).ok());
        let cell = cell.map(|config| config.name);
        let mut auditor = Auditor::new(site.resources.audit.as_ref(), self.user.address, None);
        if let Some(auditor) = &mut auditor {
            self.user.name.iter().for_each(|name| auditor.add_identity(&format!("http:{name}")));
            self.source
                .user
                .iter()
                .for_each(|name| auditor.add_identity(&format!("digest:{name}")));
            cell.iter().for_each(|cell| auditor.set_cell(cell.clone(), None));
        }
        let part = |path: &ZkPath| {
            let mut names: Vec<&str> = path.as_str().splitn(4, '/').collect();
            if let (Some(cell), Some(name)) = (&cell, names.get_mut(2)) {
                // The path may name the cell as `local`.
                *name = cell.as_str();
            }
            AuditedOp::new(op, &names.join("/"))
        };
        let parts = paths.iter().map(part).collect();
        let mut guard = AuditGuard { auditor, op, parts, result: OUTCOME_UNKNOWN.into() };
        let written = write.await;
        guard.result = match &written {
            Ok(_) => "Ok".into(),
            // Some of the nodes may be gone.
            Err(_) if paths.len() > 1 => OUTCOME_UNKNOWN.into(),
            Err(err) => {
                format!("{:?}", err.kind()).chars().take_while(char::is_ascii_alphabetic).collect()
            }
        };
        written
    }

    /// Deletes the descendants of `top` that exist now, if there are at most `max_nodes` with `top`.
    /// Returns their number.
    async fn delete_below(
        &self,
        top: &ZkPath,
        expected: &Expected,
        max_nodes: usize,
    ) -> Result<usize, Error> {
        let conn = &self.source.conn;
        let refuse = |kind| Error::new("delete", top, kind);
        let protection = match top.components().skip(2).collect::<Vec<_>>()[..] {
            [] => Some("it is a whole cell; use zk rm --force-top"),
            ["zookeeper"] | ["zookeeper", "quota"] => Some("it belongs to the servers"),
            [_] if !expected.force_top => Some("it is directly below its cell; add force_top=true"),
            _ => None,
        };
        if let Some(why) = protection {
            return Err(refuse(ErrorKind::BadArguments).with_detail(why));
        }
        expected.check_czxid(self.source, top).await?;
        let uncached = &*self.source.uncached;
        let stat = uncached.exists(top).await?.ok_or_else(|| refuse(ErrorKind::NoNode))?;
        if matches!(expected.version(), Version::Exact(version) if version != stat.version) {
            return Err(refuse(ErrorKind::BadVersion));
        }
        let paths = tree::walk(uncached, top).await?;
        if paths.len() >= max_nodes {
            let why = format!(
                "it has {} nodes now, not {max_nodes}; nothing was deleted",
                paths.len() + 1
            );
            return Err(refuse(ErrorKind::NotEmpty).with_detail(why));
        }
        let mut deleted = 0;
        for paths in paths.rchunks(NODES_PER_DELETE) {
            let delete =
                |path: &ZkPath| MultiOp::Delete { path: path.clone(), version: Version::Any };
            let write = async {
                let skipped =
                    write_in_batches(conn, paths.iter().map(delete).collect(), "delete").await?;
                match skipped.iter().find(|it| it.kind == ErrorKind::NotEmpty) {
                    Some(it) => Err(Error::new("delete", &it.path, ErrorKind::NotEmpty)),
                    None => Ok(paths.len() - skipped.len()),
                }
            };
            let partial =
                |err: Error| err.with_detail("other nodes of the subtree may have been deleted");
            deleted += self.audited((OpCode::Delete, paths), write).await.map_err(partial)?;
        }
        Ok(deleted)
    }
}

/// Sets the data of a node; without a version, creates it.
pub(super) async fn put(
    State(app): State<AppState>,
    Extension(user): Extension<HttpUser>,
    Source(source): Source,
    NodePath(path): NodePath,
    Params(expected): Params<Expected>,
    body: Bytes,
) -> Reply<Json<Value>> {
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
    let writer = Writer { app: &app, user: &user, source: &source };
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
    let writer = Writer { app: &app, user: &user, source: &source };
    let below = match expected.nodes {
        Some(nodes @ 2..) => {
            writer.delete_below(&path, &expected, nodes).await.map_err(|err| error_reply(&err))?
        }
        _ => 0,
    };
    let write = async {
        expected.check_czxid(&source, &path).await?;
        source.conn.delete(&path, expected.version()).await
    };
    let deleted = writer.audited((OpCode::Delete, slice::from_ref(&path)), write).await;
    deleted.map_err(|err| match below {
        0 => error_reply(&err),
        _ => error_reply(&err.with_detail(format!("{below} nodes below it were deleted"))),
    })?;
    Ok(Json(json!({ "path": path.as_str(), "deleted": below + 1 })))
}

/// Parses a number or `any`. A node can have version -1, so that number is a condition like the others.
fn parse_version<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<Version>, D::Error> {
    let text = String::deserialize(input)?;
    if text == "any" {
        return Ok(Some(Version::Any));
    }
    let number = text.parse().map_err(|_| serde::de::Error::custom("expected a number, or any"))?;
    Ok(Some(Version::Exact(number)))
}
