//! Which copies a `GlobalConn` consults: a fixed list, or one in each cell that matches a pattern.

use std::sync::Arc;

use parking_lot::Mutex;

use super::confirm::TreeCopy;
use crate::cells::Cells;
use crate::conn::Conn;
use crate::conn::meta::MetaConn;
use crate::mirror::nodes::MirrorPaths;
use crate::model::{CellName, Error, ErrorKind, Result, ZkPath};
use crate::wildcard::Pattern;

/// The copies of a `GlobalConn`. Clones share them.
#[derive(Clone, Debug)]
pub(super) enum Copies {
    Listed(Arc<[TreeCopy]>),
    Matching(Arc<MatchingCopies>),
}

impl Copies {
    /// Returns the copies for a request that is sent now.
    pub(super) fn current(&self) -> Result<Arc<[TreeCopy]>> {
        match self {
            Copies::Listed(copies) => Ok(copies.clone()),
            Copies::Matching(matching) => matching.current(),
        }
    }
}

/// One copy in each cell of `conn` that matches `pattern`, except in the cell of `top`.
#[derive(Debug)]
pub(super) struct MatchingCopies {
    conn: MetaConn,
    top: ZkPath,
    pub(super) pattern: Pattern,
    latest: Mutex<Option<Configured>>,
}

/// The copies according to one configuration.
#[derive(Debug)]
struct Configured {
    cells: Cells,
    copies: Arc<[TreeCopy]>,
}

impl MatchingCopies {
    /// Fails if `pattern` is probably a mistake, because writes would then silently wait for too few copies.
    pub(super) fn new(conn: MetaConn, top: ZkPath, pattern: Pattern) -> Result<Self> {
        let cells = conn.cells();
        let source = source_cell(&cells, &top)?;
        let listed = cells.listed();
        let refusal = |why: String| {
            Error::new("pattern", pattern.as_str(), ErrorKind::BadArguments).with_detail(why)
        };
        let is_target = |name: &str| listed.iter().any(|it| it.as_str() == name && *it != source);
        let Some(copy) = listed.iter().find_map(|cell| path_in(&pattern, cell)) else {
            let why = "it must match a configured cell, and only the name of the cell can have wildcards, \
                       as in /zk/*/config";
            return Err(refusal(why.into()));
        };
        if let Some(name) = pattern.named_cells().iter().find(|name| !is_target(name)) {
            let why =
                format!("{name} is the source's cell, or is not configured; name other cells");
            return Err(refusal(why));
        }
        MirrorPaths::new(copy)?;
        Ok(MatchingCopies { conn, top, pattern, latest: Mutex::default() })
    }

    fn current(&self) -> Result<Arc<[TreeCopy]>> {
        let mut latest = self.latest.lock();
        let cells = self.conn.cells();
        let old = match &*latest {
            Some(latest) if latest.cells.is_clone_of(&cells) => return Ok(latest.copies.clone()),
            Some(latest) => &*latest.copies,
            None => &[],
        };
        let source = source_cell(&cells, &self.top)?;
        let targets = cells.listed().into_iter().filter(|cell| *cell != source);
        let paths = targets.filter_map(|cell| path_in(&self.pattern, &cell));
        let copies: Arc<[_]> = paths.map(|path| self.copy_at(path, old)).collect::<Result<_>>()?;
        *latest = Some(Configured { cells, copies: copies.clone() });
        Ok(copies)
    }

    /// Returns the copy at `path`. One of `old` is kept, so that its mirror still has at most one request.
    fn copy_at(&self, path: ZkPath, old: &[TreeCopy]) -> Result<TreeCopy> {
        if let Some(copy) = old.iter().find(|copy| copy.paths.copy == path) {
            return Ok(copy.clone());
        }
        let conn: Arc<dyn Conn> = Arc::new(self.conn.clone());
        let paths = MirrorPaths::new(&path)?;
        Ok(TreeCopy::new(conn.clone(), self.top.clone(), conn, paths, &[path]))
    }
}

/// Returns the real name of the cell of `top`.
fn source_cell(cells: &Cells, top: &ZkPath) -> Result<CellName> {
    cells.resolve(&Cells::cell_of(top)?)
}

/// Returns the only path in `cell` that matches `pattern`; `None` if the pattern has none there, or several.
fn path_in(pattern: &Pattern, cell: &CellName) -> Option<ZkPath> {
    Some(pattern.extend_to_wildcard(Cells::path_of(cell))).filter(|path| pattern.matches(path))
}
