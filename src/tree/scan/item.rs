//! `ScanItem`: one entry in the queue of a scan.
//!
//! ```text
//! Unread ──▶ Sized ──▶ Unlisted ──▶ Done, followed by a new item for its children (Names or Cells)
//! ```
//!
//! An item skips the states that it does not need, and is `Done` after any error.

use std::vec;

use super::entry::{Entry, OPERATION};
use crate::model::{Error, ErrorKind, Result, ZkPath};
use crate::tree::MAX_ATTEMPTS;

pub(super) struct ScanItem {
    pub(super) path: ZkPath,
    pub(super) depth: usize,
    pub(super) state: ItemState,
    /// How often the ACL has changed while the node was read.
    conflicts: u32,
}

/// How far the node of an item has been read.
pub(super) enum ItemState {
    Unread,
    /// Its stat was read, with its ACL if the scan needs that, but not its data.
    Sized(Entry),
    /// The node was read, and its children are not listed yet.
    Unlisted(Entry),
    /// The children that have no place in the queue yet.
    Names(vec::IntoIter<String>),
    /// The children of `/zk`, which get their own scans.
    Cells(Vec<ZkPath>),
    Done(Result<Entry>),
}

impl ScanItem {
    pub(super) fn unread(path: ZkPath, depth: usize) -> Self {
        ScanItem { path, depth, state: ItemState::Unread, conflicts: 0 }
    }

    /// Whether the item needs no further step.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, ItemState::Done(_) | ItemState::Cells(_))
    }

    /// The size of the data that it holds.
    pub(super) fn bytes(&self) -> usize {
        match &self.state {
            ItemState::Unlisted(entry) | ItemState::Done(Ok(entry)) => entry.data.len(),
            _ => 0,
        }
    }

    /// Discards what was read, because the old ACL may be too open for the new data or children.
    pub(super) fn read_again(&mut self) {
        self.conflicts += 1;
        self.state = if self.conflicts < MAX_ATTEMPTS {
            ItemState::Unread
        } else {
            let err = Error::new(OPERATION, &self.path, ErrorKind::Contended);
            ItemState::Done(Err(
                err.with_detail("its ACL changed during every read; try again later")
            ))
        };
    }
}
