//! `ScanQueue`: the work of one cell's scan, in the order of its result.
//!
//! The queue consists of *parts*. A part either waits, or is being read by a [`Step`]. When a step ends, its items
//! return to their place, and the next steps start at once. So the requests of several steps overlap, and the
//! connection has work for as long as the caller takes the nodes.
//!
//! Steps start only within the *window*, which is a number of nodes from the front. It adapts to the size of their data.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::StreamExt as _;

use super::item::{ItemState, ScanItem};
use super::step::{Step, StepResult};
use super::{Entry, EntryStream, OPERATION, Scan};
use crate::cells::Cells;
use crate::model::{Allowance, CellName, ErrorKind, Result, ZkPath};
use crate::tree::read::{
    MAX_PENDING_BYTES, NODES_PER_REQUEST, NODES_PER_ROUND_TRIP, nodes_that_fit,
};

/// The most reads in one step.
const MAX_STEP_READS: usize = 250;
/// A smaller window is divided into this many steps.
const STEPS_PER_WINDOW: usize = 4;
/// The most reads in all running steps. More would wait for so long that the sizes of their lists expire.
const MAX_RUNNING_READS: usize = 4000;
/// The same without data. Stats are queued in batches, which cost less.
const MAX_RUNNING_STATS: usize = 5000;
/// The same with ACLs, each of which is a call, and for a search, of which many run at once. A session's queue has room
/// for 32 scans with ACLs, or 64 searches.
const MAX_RUNNING_ACLS: usize = 2000;
/// A list is a call too, so it counts as this many reads.
const READS_PER_LIST: usize = MAX_RUNNING_STATS.div_ceil(MAX_RUNNING_ACLS);
/// Each node that is read widens the window by at most this many, because later nodes may be larger.
const MAX_GROWTH_PER_NODE: usize = 3;

/// Items that are next to each other in the queue.
struct Part<'a> {
    state: PartState<'a>,
    /// Its nodes, with the children that a running step lists.
    nodes: usize,
    /// The size of the data that it has.
    bytes: usize,
}

enum PartState<'a> {
    /// Some of these items need a step.
    Waiting(VecDeque<ScanItem>),
    Running {
        step: BoxFuture<'a, StepResult>,
        reads: usize,
        /// The path of its last item.
        last: ZkPath,
    },
    Done(VecDeque<ScanItem>),
}

impl Part<'_> {
    fn new(items: VecDeque<ScanItem>) -> Self {
        let nodes = items.len();
        let bytes = items.iter().map(ScanItem::bytes).sum();
        Part { state: PartState::of(items), nodes, bytes }
    }
}

impl PartState<'_> {
    fn of(items: VecDeque<ScanItem>) -> Self {
        if items.iter().all(ScanItem::is_done) {
            PartState::Done(items)
        } else {
            PartState::Waiting(items)
        }
    }
}

/// The items that one step takes from a part.
#[derive(Default)]
struct Taken {
    items: Vec<ScanItem>,
    reads: usize,
    nodes: usize,
    /// The size of the data that they have already.
    bytes: usize,
}

/// The state of a running scan.
pub(super) struct ScanQueue<'a> {
    scan: Scan<'a>,
    parts: VecDeque<Part<'a>>,
    /// The scans of the cells, whose nodes come before the nodes in `parts`.
    cells: Option<EntryStream<'a>>,
    window: usize,
    max_window: usize,
    /// The reads of all running steps.
    running: usize,
    /// How much more data may wait for the caller.
    allowance: Allowance,
    /// Whether the latest step has had many nodes, and none whose data the scan leaves out.
    expects_small: bool,
    /// The latest cell that has failed as a whole. Its other nodes would fail in the same way.
    down: Option<Option<CellName>>,
}

impl<'a> ScanQueue<'a> {
    pub(super) fn new(
        scan: Scan<'a>,
        roots: VecDeque<ScanItem>,
        window: usize,
        max_window: usize,
    ) -> Self {
        ScanQueue {
            allowance: scan.new_allowance(),
            scan,
            parts: VecDeque::from([Part::new(roots)]),
            cells: None,
            window,
            max_window,
            running: 0,
            expects_small: false,
            down: None,
        }
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Entry>>> {
        loop {
            if let Some(cells) = &mut self.cells {
                match ready!(cells.poll_next_unpin(cx)) {
                    None => self.cells = None,
                    entry => return Poll::Ready(entry),
                }
            }
            if let Some(item) = self.pop_done() {
                match self.finish(item) {
                    None => continue,
                    entry => return Poll::Ready(entry),
                }
            }
            if self.parts.is_empty() {
                return Poll::Ready(None);
            }
            self.start_steps();
            ready!(self.poll_steps(cx));
        }
    }

    /// Removes the first item, if it needs no further step.
    fn pop_done(&mut self) -> Option<ScanItem> {
        loop {
            let part = self.parts.front_mut()?;
            let (PartState::Waiting(items) | PartState::Done(items)) = &mut part.state else {
                return None;
            };
            let Some(first) = items.front() else {
                self.parts.pop_front();
                continue;
            };
            let is_down = is_in_cell(&first.path, self.down.as_ref());
            if !is_down && !first.is_done() {
                return None;
            }
            let item = items.pop_front()?;
            part.nodes -= 1;
            part.bytes -= item.bytes();
            self.allowance.refund(item.bytes());
            if !is_down {
                return Some(item);
            }
        }
    }

    /// Returns what the caller gets for `item`.
    fn finish(&mut self, item: ScanItem) -> Option<Result<Entry>> {
        match item.state {
            ItemState::Done(Ok(entry)) => Some(Ok(entry)),
            // Deleted since it was listed.
            ItemState::Done(Err(err)) if err.kind() == ErrorKind::NoNode && item.depth > 0 => None,
            ItemState::Done(Err(err)) => {
                if err.is_unavailable() || err.kind() == ErrorKind::Closed {
                    self.skip_cell(Cells::cell_of(&item.path).ok());
                }
                Some(Err(err.with_op(OPERATION).at(item.path)))
            }
            ItemState::Cells(roots) => {
                self.cells = Some(self.scan.clone().start(roots, item.depth + 1));
                None
            }
            _ => None,
        }
    }

    /// Cancels the steps of `cell`, each of which would cost another timeout, and leaves out its other items.
    fn skip_cell(&mut self, cell: Option<CellName>) {
        self.down = Some(cell);
        self.parts.retain(|part| match &part.state {
            PartState::Running { reads, last, .. } if is_in_cell(last, self.down.as_ref()) => {
                self.running -= reads;
                false
            }
            _ => true,
        });
    }

    /// Starts the steps for which there is room, from the front.
    fn start_steps(&mut self) {
        let step_reads = (self.window / STEPS_PER_WINDOW)
            .clamp(NODES_PER_REQUEST, MAX_STEP_READS)
            .min(self.window);
        let max_running = match self.scan.max_data_bytes() {
            _ if self.scan.options.acl || self.scan.filter.is_some() => MAX_RUNNING_ACLS,
            None => MAX_RUNNING_STATS,
            Some(_) => MAX_RUNNING_READS,
        };
        let mut room = self.window;
        let mut bytes = 0;
        let mut index = 0;
        // Only whole steps start, or they would become ever smaller.
        while room >= step_reads
            && bytes < MAX_PENDING_BYTES
            && self.running + step_reads <= max_running.min(self.window)
            && let Some(part) = self.parts.get(index)
        {
            if matches!(part.state, PartState::Waiting(_)) {
                // The data that waits behind the front must not keep the front from being read.
                if index == 0 && (self.running == 0 || self.allowance.is_spent()) {
                    self.allowance = self.scan.new_allowance();
                }
                if self.allowance.is_spent() {
                    return;
                }
                self.start_step(index, step_reads, room);
                continue;
            }
            room = room.saturating_sub(part.nodes);
            bytes += part.bytes;
            index += 1;
        }
    }

    /// Moves the first items of the waiting part at `index` to a step, which is then at that index.
    fn start_step(&mut self, index: usize, max_reads: usize, max_nodes: usize) {
        let Some(Part { state: PartState::Waiting(mut rest), bytes: all_bytes, .. }) =
            self.parts.remove(index)
        else {
            return;
        };
        let Taken { items, reads, nodes, bytes } = self.take(&mut rest, max_reads, max_nodes);
        if !rest.is_empty() {
            let nodes = rest.len();
            let rest = Part { state: PartState::of(rest), nodes, bytes: all_bytes - bytes };
            self.parts.insert(index, rest);
        }
        let last = items.last().map_or_else(ZkPath::root, |item| item.path.clone());
        let is_alone = self.running == 0;
        let step = Step {
            scan: self.scan.clone(),
            allowance: self.allowance.clone(),
            is_alone,
            is_small_level: is_alone && reads <= NODES_PER_ROUND_TRIP && reads < max_reads,
            expects_small: self.expects_small,
        };
        self.running += reads;
        let state = PartState::Running { step: step.run(items).boxed(), reads, last };
        self.parts.insert(index, Part { state, nodes, bytes });
    }

    /// Takes the first of `items`, until they need `max_reads`, or have `max_nodes` or much data.
    fn take(&self, items: &mut VecDeque<ScanItem>, max_reads: usize, max_nodes: usize) -> Taken {
        let mut taken = Taken::default();
        while taken.reads < max_reads
            && taken.nodes < max_nodes
            && taken.bytes < MAX_PENDING_BYTES
            && let Some(mut item) = items.pop_front()
        {
            if let ItemState::Names(names) = &mut item.state {
                let Some(name) = names.next() else { continue };
                let child = ScanItem::unread(item.path.child(&name), item.depth + 1);
                if !names.as_slice().is_empty() {
                    items.push_front(item);
                }
                if self.scan.options.excludes(&child.path) {
                    continue;
                }
                item = child;
            }
            match &item.state {
                ItemState::Unread => taken.reads += 1,
                ItemState::Unlisted(entry, _) => {
                    taken.reads += READS_PER_LIST;
                    taken.nodes += entry.stat.num_children.unsigned_abs() as usize;
                }
                _ => {}
            }
            taken.nodes += 1;
            taken.bytes += item.bytes();
            taken.items.push(item);
        }
        taken
    }

    /// Returns the items of the steps that have ended to their parts. It is ready if there were any.
    fn poll_steps(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut progress = Poll::Pending;
        for (index, part) in self.parts.iter_mut().enumerate() {
            let PartState::Running { step, reads, .. } = &mut part.state else { continue };
            let Poll::Ready(StepResult { items, read }) = step.poll_unpin(cx) else { continue };
            self.running -= *reads;
            *part = Part::new(items);
            progress = Poll::Ready(());
            if read.nodes > 0 {
                let grown = self.max_window.min(self.window + read.nodes * MAX_GROWTH_PER_NODE);
                self.window = nodes_that_fit(read.bytes.div_ceil(read.nodes)).min(grown);
                self.expects_small = read.nodes >= NODES_PER_REQUEST && !read.has_unwanted_data;
            } else if read.bytes > 0 && index == 0 {
                // Later nodes have spent the allowance. With this window, none can do that again.
                self.window = 1;
            }
        }
        progress
    }
}

fn is_in_cell(path: &ZkPath, cell: Option<&Option<CellName>>) -> bool {
    cell.is_some_and(|cell| Cells::cell_of(path).ok() == *cell)
}
