//! What comparisons, copies and backups must know about ClickHouse Keeper.
//!
//! This crate derives a node's sequence counter from its `cversion`. On Keeper, setting a child's data also raises the
//! parent's `cversion`, so the derived counter can be too high.

use std::collections::HashMap;

use super::scan::Entry;
use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{CellName, Error, ErrorKind, Result, ZkPath};

/// Whether `path` is on Keeper. If no server is reachable, the reads of the tree report that.
async fn is_on_keeper(conn: Option<&dyn Conn>, path: &ZkPath) -> bool {
    let Some(conn) = conn else { return false };
    conn.session(path).await.is_ok_and(|session| session.is_keeper())
}

/// Finds the sequence counters of a tree that cannot be trusted.
pub(super) struct Counters<'a> {
    /// The connection to the tree, unless it is in a file.
    conn: Option<&'a dyn Conn>,
    /// Whether each cell is on Keeper. Paths outside of cells have the key `None`.
    is_keeper: HashMap<Option<CellName>, bool>,
}

impl<'a> Counters<'a> {
    pub(super) fn of(conn: Option<&'a dyn Conn>) -> Self {
        Counters { conn, is_keeper: HashMap::new() }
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
            None => is_on_keeper(self.conn, &entry.path).await,
        };
        self.is_keeper.insert(cell, is_keeper);
        if !is_keeper {
            return Ok(());
        }
        Err(Error::new("diff", &entry.path, ErrorKind::Unsupported)
            .with_detail("ClickHouse Keeper does not show sequence counters; leave them out"))
    }
}

/// Fails with `Unsupported` if it is unknown how far the counter of `to` is behind the counter of `from`.
pub(super) async fn check_counters(
    from: &Entry,
    to: Option<&Entry>,
    source: &mut Counters<'_>,
    target: &mut Counters<'_>,
) -> Result<()> {
    source.check(from).await?;
    match to {
        // The target's counter is at least its number of children, so it can lag only if the source's is higher.
        Some(to) if from.stat.next_sequence() > to.stat.num_children.unsigned_abs() => {
            target.check(to).await
        }
        _ => Ok(()),
    }
}
