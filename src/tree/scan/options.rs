//! What a scan reads, and what it leaves out.

use std::sync::Arc;

use crate::conn::Conn;
use crate::model::{Stat, ZkPath};

/// The options of [`scan()`](super::scan()).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScanOptions {
    /// The deepest level to read; 0 is only the root of the subtree. Default: no limit.
    pub max_depth: Option<usize>,
    /// Whether ACLs are read, which takes one request for each node. Default: no.
    pub acl: bool,
    /// Whether the data of nodes is left out. Default: no.
    ///
    /// The result can then include childless nodes that the session may not read. That happens on servers before 3.8.4
    /// and 3.9.2, or if the scan reads ACLs and the session has the `ADMIN` permission.
    pub only_stats: bool,
    /// The most nodes that are read at once, for a caller that limits its rate. Default and maximum: 32,768.
    #[doc(hidden)] // The tools limit their rate with it. Rounds are not part of the API.
    pub max_round: Option<usize>,
    /// The absolute paths of subtrees that are left out.
    pub excluded: Vec<ZkPath>,
}

impl ScanOptions {
    /// Sets [`max_depth`](Self::max_depth).
    #[must_use]
    pub fn with_max_depth(mut self, depth: usize) -> Self {
        self.max_depth = Some(depth);
        self
    }

    /// Also reads ACLs.
    #[must_use]
    pub fn including_acls(mut self) -> Self {
        self.acl = true;
        self
    }

    /// Sets [`only_stats`](Self::only_stats), so that the data of large nodes is not transferred.
    #[must_use]
    pub fn without_data(mut self) -> Self {
        self.only_stats = true;
        self
    }

    /// Leaves out `path` and its descendants. `path` is absolute, not relative to the root of the scan.
    ///
    /// If `path` is the root of the scan or one of its ancestors, the scan is empty.
    #[must_use]
    pub fn with_excluded(mut self, path: ZkPath) -> Self {
        self.excluded.push(path);
        self
    }

    /// Whether `path` is in an excluded subtree.
    pub fn excludes(&self, path: &ZkPath) -> bool {
        self.excluded.iter().any(|excluded| path.is_in(excluded))
    }
}

/// Narrows a scan to what a search needs.
pub trait ScanFilter: Sync {
    /// The data of a larger node is left out, unless the nodes before it were all small.
    fn max_data_bytes(&self) -> usize;

    /// Whether the children `names` of `path` are read. It is called before the scan yields `path`.
    fn enters(&self, path: &ZkPath, names: &[String]) -> bool;
}

/// What all cells and steps of a scan have in common.
#[derive(Clone)]
pub(super) struct Scan<'a> {
    pub(super) conn: &'a dyn Conn,
    pub(super) options: Arc<ScanOptions>,
    pub(super) filter: Option<&'a dyn ScanFilter>,
}

impl Scan<'_> {
    /// The size of the largest node whose data is read; `None` if no data is.
    pub(super) fn max_data_bytes(&self) -> Option<usize> {
        let max = self.filter.map_or(usize::MAX, ScanFilter::max_data_bytes);
        (!self.options.only_stats).then_some(max)
    }

    pub(super) fn wants_data(&self, stat: &Stat) -> bool {
        self.max_data_bytes().is_some_and(|max| stat.data_bytes() <= max)
    }
}
