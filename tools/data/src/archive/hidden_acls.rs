//! Reports the ACLs whose hashes a backup lacks, except on the nodes of mirrors.
//!
//! Servers hide the password hashes of an ACL from clients without `ADMIN`, so such an ACL cannot be restored.
//!
//! A mirror keeps a read-only *copy* of a subtree, and its own state in a sibling whose name ends in [`MIRROR_SUFFIX`].
//! Only a mirror has `ADMIN` on its copy, and it derives those ACLs from the source, so a backup does not need them.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use zkcells::internal::{MIRROR_SUFFIX, enclosing_copy};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Conn, Error, ZkPath};

use super::partial::makes_partial;
use crate::sources::{Source, hidden_acl};

/// How many paths are checked for a copy at once.
const MAX_IN_FLIGHT: usize = 64;

/// What the first pass over a live tree has seen. That pass cannot report yet, because it reaches a copy before the
/// mirror's directory, which shows that it is a copy.
#[derive(Default)]
pub(super) struct HiddenAcls {
    has_any: bool,
    /// The paths that may be in copies.
    candidates: BTreeSet<ZkPath>,
}

/// Returns the path of the copy, if `path` is named like a mirror's directory.
fn copy_of(path: &ZkPath) -> Option<ZkPath> {
    ZkPath::new(path.as_str().strip_suffix(MIRROR_SUFFIX)?).ok()
}

impl HiddenAcls {
    /// Notes that the ACL of `path`, in a tree with these `roots`, has hidden hashes.
    pub(super) fn add(&mut self, path: &ZkPath, roots: &[ZkPath]) {
        self.has_any = true;
        self.candidates.extend(copy_of(path));
        if roots.contains(path) {
            self.candidates.insert(path.clone());
        }
    }

    /// Reads `tree` again if it has hidden hashes, and reports those outside of mirrors.
    pub(super) async fn report(
        mut self,
        tree: &dyn Source,
        scan: ScanOptions,
        report: &mut (impl FnMut(Result<&Entry, &Error>) + Send),
    ) -> Result<(), Error> {
        let Some(conn) = tree.conn().filter(|_| self.has_any) else { return Ok(()) };
        let scope = tree.scope();
        self.candidates.extend(scope.excluded.iter().filter_map(copy_of));
        let copies = self.find_copies(conn).await;
        let is_mirrored = |path: ZkPath| {
            copies.contains(&path) || copy_of(&path).is_some_and(|it| copies.contains(&it))
        };
        let mut entries = tree.entries(scope.roots.clone(), scan);
        while let Some(entry) = entries.next().await {
            let entry = match entry {
                Err(err) if makes_partial(&err) => continue,
                entry => entry?,
            };
            if let Some(err) = hidden_acl(&entry)
                && (!entry.stat.is_ephemeral() || scope.roots.contains(&entry.path))
                && !std::iter::successors(Some(entry.path), ZkPath::parent).any(is_mirrored)
            {
                report(Err(&err));
            }
        }
        Ok(())
    }

    /// Returns the copies among the candidates. After an error, the rest count as ordinary nodes.
    async fn find_copies(&self, conn: &dyn Conn) -> BTreeSet<ZkPath> {
        let lookups: Vec<_> =
            self.candidates.iter().map(|path| enclosing_copy(conn, path)).collect();
        let mut lookups = stream::iter(lookups).buffer_unordered(MAX_IN_FLIGHT);
        let mut copies = BTreeSet::new();
        while let Some(Ok(copy)) = lookups.next().await {
            copies.extend(copy);
        }
        copies
    }
}
