//! `Scope`: the subtrees that a comparison, a cut or a mirror covers.

use super::walk::depth_first;
use crate::model::{Rebase, ZkPath};

/// Which nodes belong to a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// The subtrees, in the order of [`walk`](super::walk()). None contains another.
    pub roots: Vec<ZkPath>,
    /// The excluded parts of `roots`. They are excluded on the other side of a comparison, too.
    pub excluded: Vec<ZkPath>,
}

impl Scope {
    /// The scope of the subtrees `roots`.
    ///
    /// If a root is the top of a live ensemble, comparisons, copies and backups also leave out `/zookeeper` and
    /// `/zkcells`, and `/keeper` on ClickHouse Keeper. Below a chroot, these are ordinary nodes.
    pub fn new(roots: impl IntoIterator<Item = ZkPath>) -> Self {
        let mut roots: Vec<_> = roots.into_iter().collect();
        roots.sort_unstable_by(depth_first);
        roots.dedup_by(|later, earlier| later.is_in(earlier));
        Scope { roots, excluded: Vec::new() }
    }

    /// The subtrees that belong to the ensemble whose root is at `root`.
    pub fn reserved(root: &ZkPath) -> [ZkPath; 2] {
        ["zookeeper", "zkcells"].map(|name| root.child(name))
    }

    /// Whether `path` is in one of the roots, and not excluded.
    pub fn contains(&self, path: &ZkPath) -> bool {
        let is_in = |subtrees: &[ZkPath]| subtrees.iter().any(|subtree| path.is_in(subtree));
        is_in(&self.roots) && !is_in(&self.excluded)
    }

    /// The path that corresponds to the top of the other side: the only root, or else `/`.
    pub fn top(&self) -> ZkPath {
        if let [only] = &self.roots[..] { only.clone() } else { ZkPath::root() }
    }

    /// Returns the mapping of these paths to the paths of `target`.
    pub(super) fn rebase_to(&self, target: &Scope) -> Rebase {
        Rebase::new(self.top(), target.top())
    }

    /// Returns the part of `target` that is compared with this scope, if the source lacks the subtrees `missing`.
    pub fn in_target(&self, target: &Scope, missing: &[ZkPath]) -> Scope {
        let to_target = self.rebase_to(target);
        let mut excluded = rebase_all(&self.excluded, &to_target);
        excluded.extend_from_slice(&target.excluded);
        excluded.extend(rebase_all(missing, &to_target));
        let roots = if target.roots.len() > 1 {
            target.roots.clone()
        } else {
            rebase_all(&self.roots, &to_target)
        };
        Scope { roots, excluded }
    }
}

pub(super) fn rebase_all(paths: &[ZkPath], by: &Rebase) -> Vec<ZkPath> {
    paths.iter().filter_map(|path| by.apply(path)).collect()
}
