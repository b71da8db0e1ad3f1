//! `Writer`: the conditions of a write over HTTP, its lines in the audit log, and deletes without a journal.

use std::sync::Arc;

use serde::Deserialize;
use zkcells::internal::tree::write_in_batches;
use zkcells::{Cells, ConnExt as _, Error, ErrorKind, MultiOp, Stat, Version, ZkPath, tree};
use zkcells_wire::OpCode;

use super::admission::HttpUser;
use super::site::Site;
use super::sources::HttpSource;
use crate::gateway::observe::auditor::{AuditedOp, Auditor, OUTCOME_UNKNOWN};

/// How many nodes of a subtree are deleted, and audited, in one step.
const NODES_PER_DELETE: usize = 500;

/// The query parameters that specify which `Stat` the node must have. A misspelled one must not drop its condition.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Expected {
    #[serde(default, deserialize_with = "parse_version")]
    pub(super) version: Option<Version>,
    pub(super) czxid: Option<i64>,
    /// For a delete: the maximum number of nodes in the subtree. Without it, the node must have no children.
    pub(super) nodes: Option<usize>,
    /// Whether that subtree may be directly below its cell, as with `zk rm --force-top`.
    #[serde(default)]
    force_top: bool,
}

impl Expected {
    pub(super) fn version(&self) -> Version {
        self.version.unwrap_or(Version::Any)
    }

    pub(super) fn is_subtree(&self) -> bool {
        self.nodes > Some(1)
    }

    /// Fails if the node or subtree `top` must not be deleted.
    pub(super) fn check_top(&self, top: &ZkPath) -> Result<(), Error> {
        let why = match top.components().skip(2).collect::<Vec<_>>()[..] {
            [] => "it is a whole cell; use zk rm --force-top",
            ["zookeeper"] | ["zookeeper", "quota"] => "it belongs to the servers",
            [_] if self.is_subtree() && !self.force_top => {
                "it is directly below its cell; add force_top=true"
            }
            _ => return Ok(()),
        };
        Err(Error::new("delete", top, ErrorKind::BadArguments).with_detail(why))
    }

    /// Fails if the subtree `top` has too many `nodes`.
    fn check_count(&self, top: &ZkPath, nodes: usize) -> Result<(), Error> {
        let Some(max_nodes) = self.nodes.filter(|max| nodes > *max) else { return Ok(()) };
        let why = format!("it has {nodes} nodes now, not {max_nodes}; nothing was deleted");
        Err(Error::new("delete", top, ErrorKind::NotEmpty).with_detail(why))
    }

    /// Fails if `stat` has another `czxid` or another version.
    pub(super) fn check_stat(&self, path: &ZkPath, stat: &Stat) -> Result<(), Error> {
        let err = Error::new("check", path, ErrorKind::BadVersion);
        if self.czxid.is_some_and(|czxid| czxid != stat.czxid) {
            return Err(err.with_detail("the node was deleted and created again"));
        }
        match self.version() {
            Version::Exact(version) if version != stat.version => Err(err),
            _ => Ok(()),
        }
    }

    /// Fails if the node at `path` was created again: its version then restarts at 0.
    ///
    /// ZooKeeper cannot make a write depend on `czxid`, so one round trip remains unguarded.
    pub(super) async fn check_czxid(
        &self,
        source: &HttpSource,
        path: &ZkPath,
    ) -> Result<(), Error> {
        if self.czxid.is_none() {
            return Ok(());
        }
        let conn = &source.uncached;
        conn.sync(path).await?;
        match conn.exists(path).await? {
            Some(stat) => self.check_stat(path, &stat),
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
pub(super) struct Writer {
    pub(super) site: Arc<Site>,
    pub(super) user: HttpUser,
    pub(super) source: Arc<HttpSource>,
}

impl Writer {
    /// Runs `write`, which does `op` to `paths` of one cell, and adds it to the audit log.
    pub(super) async fn audited<T>(
        &self,
        (op, paths): (OpCode, &[ZkPath]),
        write: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let site = &self.site;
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
            // Some or all of the write may have been applied.
            Err(err) if paths.len() > 1 || err.may_have_applied() => OUTCOME_UNKNOWN.into(),
            Err(err) => {
                format!("{:?}", err.kind()).chars().take_while(char::is_ascii_alphabetic).collect()
            }
        };
        written
    }

    /// Deletes the descendants of `top` that exist now, unless they are more than expected. Returns their number.
    pub(super) async fn delete_below(
        &self,
        top: &ZkPath,
        expected: &Expected,
    ) -> Result<usize, Error> {
        let conn = &self.source.conn;
        let uncached = &*self.source.uncached;
        uncached.sync(top).await?;
        let missing = || Error::new("delete", top, ErrorKind::NoNode);
        expected.check_stat(top, &uncached.exists(top).await?.ok_or_else(missing)?)?;
        let paths = tree::walk(uncached, top).await?;
        expected.check_count(top, paths.len() + 1)?;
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
            let partial = |err: Error| {
                err.with_detail("other nodes of the subtree may have been deleted").after_write()
            };
            deleted += self.audited((OpCode::Delete, paths), write).await.map_err(partial)?;
        }
        Ok(deleted)
    }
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
