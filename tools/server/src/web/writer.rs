//! `Writer`: the conditions of a write over HTTP, and its lines in the audit log.

use std::sync::Arc;

use serde::Deserialize;
use zkcells::{Cells, Error, ErrorKind, Stat, Version, ZkPath};
use zkcells_wire::OpCode;

use super::admission::HttpUser;
use super::site::Site;
use super::sources::HttpSource;
use crate::observe::auditor::{AuditedOp, Auditor, OUTCOME_UNKNOWN};

/// The query parameters that specify which `Stat` the node must have. A misspelled one must not drop its condition.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Expected {
    #[serde(default, deserialize_with = "parse_version")]
    pub(super) version: Option<Version>,
    pub(super) czxid: Option<i64>,
    /// For a delete: the maximum number of nodes in the subtree. Without it, the node must have no children.
    pub(super) nodes: Option<usize>,
    /// The most warnings that the write may have: those that its user has seen.
    pub(super) warnings: Option<usize>,
    /// Whether that subtree may be directly below its cell, as with `zk rm --force-top`.
    #[serde(default)]
    force_top: bool,
    /// Whether the write is only planned.
    #[serde(default)]
    pub(super) dry_run: bool,
}

impl Expected {
    pub(super) fn version(&self) -> Version {
        self.version.unwrap_or(Version::Any)
    }

    pub(super) fn is_subtree(&self) -> bool {
        self.nodes.is_some_and(|nodes| nodes > 1)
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
}

/// Logs a write when it is dropped, so that a write which a shutdown interrupts is logged, too.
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
        op: OpCode,
        paths: &[ZkPath],
        write: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let site = &self.site;
        let cell =
            paths.first().and_then(|path| site.cells().cell(&Cells::cell_of(path).ok()?).ok());
        let cell = cell.map(|config| config.name);
        let mut auditor = Auditor::new(site.resources.audit.as_ref(), self.user.address, None);
        if let Some(auditor) = &mut auditor {
            if let Some(name) = &self.user.name {
                auditor.add_identity(&format!("http:{name}"));
            }
            if let Some(name) = &self.source.user {
                auditor.add_identity(&format!("digest:{name}"));
            }
            if let Some(cell) = &cell {
                auditor.set_cell(cell.clone(), None);
            }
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
            // The log gets the name of the variant, without any fields.
            Err(err) => {
                format!("{:?}", err.kind()).chars().take_while(char::is_ascii_alphabetic).collect()
            }
        };
        written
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
