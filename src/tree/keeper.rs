//! What comparisons, copies and backups must know about ClickHouse Keeper.
//!
//! This crate derives a node's sequence counter from its `cversion`. On Keeper, setting a child's data also raises the
//! parent's `cversion`, so the derived counter can be too high.

use std::collections::HashMap;

use super::diff::{Pair, Source};
use super::scan::Entry;
use crate::cells::Cells;
use crate::conn::ConnExt as _;
use crate::model::{CellName, Error, ErrorKind, Result, ZkPath};

/// Whether `path` of `tree` is on Keeper. If no server is reachable, the reads of the tree report that.
async fn is_on_keeper(tree: &dyn Source, path: &ZkPath) -> bool {
    let Some(conn) = tree.conn() else { return false };
    conn.session(path).await.is_ok_and(|session| session.is_keeper())
}

/// Finds the sequence counters of a tree that cannot be trusted.
pub(super) struct Counters<'a> {
    tree: &'a dyn Source,
    /// Whether each cell is on Keeper. Paths outside of cells have the key `None`.
    is_keeper: HashMap<Option<CellName>, bool>,
}

impl<'a> Counters<'a> {
    pub(super) fn of(tree: &'a dyn Source) -> Self {
        Counters { tree, is_keeper: HashMap::new() }
    }

    /// Fails with `Unsupported` if the counter of `entry` is unknown.
    async fn check(&mut self, entry: &Entry) -> Result<()> {
        // If no child was ever deleted or set, the counter is right on any server.
        if entry.stat.cversion == entry.stat.num_children {
            return Ok(());
        }
        let cell = Cells::cell_of(&entry.path).ok();
        let is_keeper = match self.is_keeper.get(&cell) {
            Some(known) => *known,
            None => is_on_keeper(self.tree, &entry.path).await,
        };
        self.is_keeper.insert(cell, is_keeper);
        if !is_keeper {
            return Ok(());
        }
        Err(Error::new("diff", &entry.path, ErrorKind::Unsupported)
            .with_detail("ClickHouse Keeper does not show sequence counters; leave them out"))
    }
}

/// Fails with `Unsupported` if the lag of the counter of `pair` is unknown.
pub(super) async fn check_counters(
    pair: &Pair,
    source: &mut Counters<'_>,
    target: &mut Counters<'_>,
) -> Result<()> {
    let Some(from) = &pair.source else { return Ok(()) };
    source.check(from).await?;
    match &pair.target {
        // The target's counter is at least its number of children, so it can lag only if the source's is higher.
        Some(to) if from.stat.next_sequence() > to.stat.num_children.unsigned_abs() => {
            target.check(to).await
        }
        _ => Ok(()),
    }
}
