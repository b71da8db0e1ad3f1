//! `Fingerprint`: detects that nodes which a saved plan has read, but does not write, have changed.

use futures::stream::{self, StreamExt as _};
use serde::{Deserialize, Serialize};
use sha1::{Digest as _, Sha1};
use zkcells::internal::tree::scan_all;
use zkcells::tree::ScanOptions;
use zkcells::{Conn, Error, ErrorKind, Result, ZkPath};

use crate::plans::Secrets;

/// How many fingerprints of nodes, or of subtrees, are compared at the same time.
const MAX_CONCURRENT_NODES: usize = 1000;
const MAX_CONCURRENT_TREES: usize = 32;

/// How much a plan has read at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Depth {
    /// Only the node.
    Node,
    /// Also its persistent descendants.
    Subtree,
}

/// A hash of the names, the last writes and the ACLs of some nodes.
///
/// A saved plan does not notice nodes that newly match a wildcard, or changes in a source that is a file or has its own
/// address or credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The node, or the top of the subtree.
    pub path: String,
    depth: Depth,
    /// The subtrees that the plan has not read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    excluded: Vec<String>,
    hash: [u8; 20],
}

impl Fingerprint {
    /// Reads the fingerprint of `path`, which need not exist, without the subtrees `excluded`.
    ///
    /// # Errors
    ///
    /// The errors of reads, except for missing and unreadable nodes.
    pub async fn take(
        conn: &dyn Conn,
        path: &ZkPath,
        depth: Depth,
        excluded: &[ZkPath],
    ) -> Result<Fingerprint> {
        let mut options = ScanOptions::default().including_acls();
        options.max_depth = (depth == Depth::Node).then_some(0);
        options.only_stats = true;
        // A plan with many roots has excludes for each of them.
        let is_related = |other: &&ZkPath| other.is_in(path) || path.is_in(other);
        options.excluded = excluded.iter().filter(is_related).cloned().collect();
        let excluded = options.excluded.iter().map(ZkPath::to_string).collect();
        let mut entries = scan_all(conn, vec![path.clone()], options);
        let mut hash = Sha1::new();
        while let Some(entry) = entries.next().await {
            match entry {
                Ok(node) if node.stat.is_ephemeral() && node.path != *path => {}
                Ok(node) => {
                    // Servers show password hashes only to administrators, and another user may apply the plan.
                    let acl = Secrets::Masked.acl_entries(&node.acl).join(",");
                    hash.update(format!("{} {} {acl}\n", node.path, node.stat.mzxid));
                }
                Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoCellRoot) => {}
                Err(err) if err.kind() == ErrorKind::NoAuth => hash.update(err.path()),
                Err(err) => return Err(err),
            }
        }
        Ok(Fingerprint { path: path.to_string(), depth, excluded, hash: hash.finalize().into() })
    }

    /// Checks that the nodes of `all` are still as they were.
    ///
    /// # Errors
    ///
    /// `BadVersion` if they are not, and the errors of [`take`](Self::take).
    pub async fn check_all(conn: &dyn Conn, all: &[Fingerprint]) -> Result<()> {
        let checks: Vec<_> = all.iter().map(|one| one.check(conn)).collect();
        let has_trees = all.iter().any(|one| one.depth == Depth::Subtree);
        let limit = if has_trees { MAX_CONCURRENT_TREES } else { MAX_CONCURRENT_NODES };
        let checks: Vec<_> = stream::iter(checks).buffered(limit).collect().await;
        checks.into_iter().collect()
    }

    async fn check(&self, conn: &dyn Conn) -> Result<()> {
        let excluded: Vec<_> = self.excluded.iter().map(ZkPath::new).collect::<Result<_>>()?;
        if Fingerprint::take(conn, &ZkPath::new(&self.path)?, self.depth, &excluded).await? == *self
        {
            return Ok(());
        }
        let why = "it or a node below it has changed since the plan was made";
        Err(Error::new("", &*self.path, ErrorKind::BadVersion).with_detail(why))
    }
}
