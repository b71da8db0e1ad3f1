//! `ScanQueue`: the work of one cell's scan, in the order of its result.
//!
//! Whenever the first item is not done, one [`Step`] advances a batch of items from the front. A batch should cover
//! a whole level of the tree, because the connection samples the sizes of each batch anew.

use std::collections::VecDeque;

use futures::stream::StreamExt as _;

use super::entry::{Entry, EntryStream, OPERATION};
use super::item::{ItemState, ScanItem};
use super::options::Scan;
use super::step::Step;
use crate::cells::Cells;
use crate::model::{CellName, ErrorKind, Result, ZkPath};

/// The most nodes in a batch of a search that reads their stats before their data.
const MAX_CAUTIOUS_NODES: usize = 1000;

/// The state of a running scan.
pub(super) struct ScanQueue<'a> {
    step: Step<'a>,
    items: VecDeque<ScanItem>,
    /// The scans of the cells, whose nodes come before the nodes in `items`.
    cells: Option<EntryStream<'a>>,
    max_length: usize,
    /// The latest cell that has failed as a whole. Its other nodes would fail in the same way.
    down: Option<Option<CellName>>,
}

impl<'a> ScanQueue<'a> {
    /// Returns a scan of `roots`, whose batches have up to `max_length` nodes and about `room` bytes.
    pub(super) fn new(
        scan: Scan<'a>,
        roots: VecDeque<ScanItem>,
        max_length: usize,
        room: usize,
    ) -> Self {
        let step = Step { scan, room, fitting_nodes: max_length, expects_small: false };
        ScanQueue { step, items: roots, cells: None, max_length, down: None }
    }

    pub(super) async fn next(&mut self) -> Option<Result<Entry>> {
        loop {
            if let Some(cells) = &mut self.cells {
                match cells.next().await {
                    None => self.cells = None,
                    entry => return entry,
                }
            }
            let first = self.items.front()?;
            if self.is_down(&first.path) {
                self.items.pop_front();
            } else if !first.is_done() {
                let batch = self.take_batch();
                let advanced = self.step.advance(batch).await;
                advanced.into_iter().rev().for_each(|item| self.items.push_front(item));
            } else if let Some(entry) = self.finish_first() {
                return Some(entry);
            }
        }
    }

    fn is_down(&self, path: &ZkPath) -> bool {
        self.down.as_ref().is_some_and(|cell| Cells::cell_of(path).ok() == *cell)
    }

    /// Removes the first item, and returns what the caller gets for it.
    fn finish_first(&mut self) -> Option<Result<Entry>> {
        let item = self.items.pop_front()?;
        match item.state {
            ItemState::Done(Ok(entry)) => Some(Ok(entry)),
            // Deleted since it was listed.
            ItemState::Done(Err(err)) if err.kind() == ErrorKind::NoNode && item.depth > 0 => None,
            ItemState::Done(Err(err)) => {
                if err.is_unavailable() || err.kind() == ErrorKind::Closed {
                    self.down = Some(Cells::cell_of(&item.path).ok());
                }
                Some(Err(err.with_op(OPERATION).at(item.path)))
            }
            ItemState::Cells(roots) => {
                self.cells = Some(self.step.scan.clone().start(roots, item.depth + 1));
                None
            }
            _ => None,
        }
    }

    /// Takes the first items, until they and the children that they will list fill a batch, or hold much data already.
    fn take_batch(&mut self) -> Vec<ScanItem> {
        let mut length = self.step.fitting_nodes.min(self.max_length);
        if self.step.scan.filter.is_some() && !self.step.expects_small {
            length = length.min(MAX_CAUTIOUS_NODES);
        }
        let mut batch = Vec::new();
        let mut nodes = 0;
        let mut bytes = 0;
        while nodes < length
            && bytes <= self.step.room / 2
            && let Some(mut item) = self.items.pop_front()
        {
            if let ItemState::Names(names) = &mut item.state {
                let Some(name) = names.next() else { continue };
                let child = ScanItem::unread(item.path.child(&name), item.depth + 1);
                if !names.as_slice().is_empty() {
                    self.items.push_front(item);
                }
                if self.step.scan.options.excludes(&child.path) {
                    continue;
                }
                item = child;
            }
            if let ItemState::Sized(entry) | ItemState::Unlisted(entry) = &item.state {
                nodes += entry.stat.num_children.unsigned_abs() as usize;
            }
            nodes += 1;
            bytes += item.bytes();
            batch.push(item);
        }
        batch
    }
}
