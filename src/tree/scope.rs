//! `Scope`: the subtrees that a comparison, a cut or a mirror covers.

use super::walk::depth_first;
use crate::model::ZkPath;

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
}
