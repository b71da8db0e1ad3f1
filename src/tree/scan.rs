//! Reads a subtree as a stream of nodes, in bounded memory.
//!
//! A queue holds the work in the order of the result. Each round sends the requests for the front of
//! the queue at the same time, and puts the replies in their places. Each cell has its own queue, so that it
//! neither waits for another cell nor competes for the front.
//!
//! ```text
//! Unread ──▶ Unlisted ──▶ Listing ──▶ Done, followed by a new item for its children (Names or Cells)
//!    └──▶ Done, if the node has no children, is at the depth limit, or cannot be read
//! ```
//!
//! The *window* is the number of nodes in a round; it adapts to the size of their data. With ACLs, a round has several
//! *steps*. Each step reads some ACLs, whose replies show how many of the nodes fit into the round.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::{fmt, vec};

use bytes::Bytes;
use futures::future::join;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};

use super::MAX_ATTEMPTS;
use super::concat::concat;
use super::owning::owning;
use super::read::{
    BatchReader, MAX_PENDING_BYTES, NODES_PER_ROUND_TRIP, Window, nodes_that_fit, read_each,
    read_sized,
};
use super::stats::stats;
use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Allowance, Children, Error, ErrorKind, IntoPath, LeaveWatch, Mode, Moment, Node, Op, Read,
    ReadReply, Reply, Request, Result, SizeEstimate, Stat, ZkPath,
};

/// The maximum number of nodes in one round.
const MAX_ROUND_NODES: usize = 8000;
/// The maximum number of lists of children in one round.
const MAX_ROUND_LISTS: usize = 1000;
/// The most requests for ACLs and lists that wait together. A session's queue has room for 32 such scans.
const MAX_STEP_REQUESTS: usize = 2000;
/// With this much data, a round without ACLs cancels its other reads.
const MAX_ROUND_BYTES: usize = 2 * MAX_PENDING_BYTES;
/// The window grows to at most this many times the nodes of the last round, because later nodes may be larger.
const MAX_WINDOW_GROWTH: usize = 4;
/// How many cells are read at the same time.
const MAX_CONCURRENT_CELLS: usize = 64;
/// If more cells than this are read, their rounds are smaller, so that they have no more nodes together.
const MAX_FULL_ROUNDS: usize = 4;
/// With more children, `/zk` is an ordinary directory of one ensemble.
const MAX_CELLS: usize = 1000;

const OPERATION: &str = "scan";

/// A node with its path, as [`scan()`] and [`diff`](super::diff()) return it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The absolute path.
    pub path: ZkPath,
    /// The data, which may be [null](crate::null). It is empty if the scan has [left it out](ScanOptions::without_data).
    pub data: Bytes,
    /// The metadata.
    pub stat: Stat,
    /// The ACL that the node had when its data and children were read; empty if ACLs were not read.
    ///
    /// Without the `ADMIN` permission, servers hide password hashes. **Do not give such an ACL to another node**,
    /// because it would lock those users out. [`Acl::is_hidden`] detects it.
    pub acl: Vec<Acl>,
    /// The mode with which to create the node again, if it is known. A scan leaves it `None`, because servers do not
    /// show it.
    pub mode: Option<Mode>,
}

impl Entry {
    /// Returns an entry whose ACL and mode are unknown.
    pub fn new(path: ZkPath, data: Bytes, stat: Stat) -> Self {
        Entry { path, data, stat, acl: Vec::new(), mode: None }
    }

    /// Replaces the ACL.
    #[must_use]
    pub fn with_acl(self, acl: Vec<Acl>) -> Self {
        Entry { acl, ..self }
    }

    /// Replaces the mode.
    #[must_use]
    pub fn with_mode(self, mode: Option<Mode>) -> Self {
        Entry { mode, ..self }
    }

    /// Returns the entry of a node whose ACL was not read.
    pub(super) fn without_acl(path: ZkPath, Node { data, stat }: Node) -> Self {
        Entry::new(path, data, stat)
    }
}

/// Nodes in the order of [`walk`](super::walk()). An error takes the place of a subtree.
pub(super) type EntryStream<'a> = BoxStream<'a, Result<Entry>>;

/// The stream that [`scan()`] returns.
#[must_use = "nodes are read only while the stream is polled"]
pub struct Entries(EntryStream<'static>);

impl Entries {
    /// Returns the next node, or `None` after the last. Dropping the future loses no node.
    pub async fn next(&mut self) -> Option<Result<Entry>> {
        self.0.next().await
    }
}

impl Stream for Entries {
    type Item = Result<Entry>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entries")
    }
}

/// The options of [`scan()`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScanOptions {
    /// The deepest level; 0 is the first node alone. Default: no limit.
    pub max_depth: Option<usize>,
    /// Whether ACLs are read, which takes one request for each node. Default: no.
    pub acl: bool,
    /// Whether the data of nodes is left out. Default: no.
    ///
    /// The result can then include childless nodes that the session may not read: on servers before 3.8.4 and 3.9.2,
    /// or with ACLs and the `ADMIN` permission.
    pub only_stats: bool,
    /// The most nodes that are read at once, for a caller that limits its rate. Default and maximum: 8,000.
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

    /// Leaves out `path` and its descendants. `path` is absolute, and not relative to the top of the scan.
    ///
    /// If it is that top node or one of its ancestors, the scan is empty.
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

/// Like [`read`](super::read()), but can also read ACLs, and leave out data, deep levels or subtrees.
///
/// Each node comes before its children, and siblings are sorted. The stream keeps `conn`, so it borrows nothing. To
/// scan all cells of a `MetaConn`, start at `/zk`.
///
/// The result is not a snapshot. Apart from one list of children for each level of the tree, its memory is bounded:
/// for each level of a cell, it sends no further read once 8 MiB wait for the caller. Large nodes reach that at once,
/// and the [reads in flight](crate::promises#load-on-servers) add to it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::tree::{self, ScanOptions};
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/app/motd": "hello"}"#)?.connect();
/// let mut entries = tree::scan(conn, "/app", ScanOptions::default().including_acls().without_data());
/// let mut bytes = 0;
/// while let Some(entry) = entries.next().await.transpose()? {
///     assert_eq!(entry.acl, zkcells::Acl::open());
///     bytes += entry.stat.data_length;
/// }
/// assert_eq!(bytes, 5);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// An error names a node that could not be read, and the stream continues after its subtree. **After `Closed`, or an
/// error that [`is_unavailable`](Error::is_unavailable), the rest of that cell is skipped**, not only the named node.
/// Outside `/zk`, all nodes count as one cell.
///
/// `NoNode` is only reported for `path`. A node whose ACL changes while it is read is read again; `Contended` if that
/// happens on every try.
///
/// # Cancel safety
///
/// Dropping the future of `next` loses no node.
pub fn scan(conn: impl Conn, path: impl IntoPath, options: ScanOptions) -> Entries {
    scan_owned(Box::new(conn), path.into_path(), options)
}

fn scan_owned(conn: Box<dyn Conn>, path: Result<ZkPath>, options: ScanOptions) -> Entries {
    Entries(owning(conn, move |conn| match path {
        Ok(path) => scan_all(&**conn, vec![path], options),
        Err(err) => stream::iter([Err(err.with_op(OPERATION))]).boxed(),
    }))
}

/// Like [`scan()`], for several subtrees of a borrowed connection.
///
/// For each level of the tree, memory holds one list of children and at most 8,000 nodes, with about 4 MiB of data.
/// With ACLs, that is exceeded by at most one node. Without them, it is an estimate from the sizes of earlier nodes. In
/// the first round, and if later nodes are larger, no read is sent after 8 MiB have arrived.
///
/// Up to 64 cells are read in parallel, with 32,000 nodes per level together. They share 64 MiB for the nodes that
/// they read before their turn. Each can exceed its share by one round, so 32 cells with large nodes can take 450 MB.
pub fn scan_all(conn: &dyn Conn, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
    scan_cells(conn, roots, 0, options)
}

/// Yields the nodes of one of `scans` after the other, each with the index of its scan. Up to `concurrency` read ahead.
pub fn concat_scans<'a>(
    scans: impl Iterator<Item = EntryStream<'a>> + Send + 'a,
    concurrency: usize,
) -> BoxStream<'a, (usize, Result<Entry>)> {
    let heap_size = |read: &Result<Entry>| {
        read.as_ref().map_or(0, |entry| entry.path.as_str().len() + entry.data.len())
    };
    concat(scans, concurrency, heap_size)
}

/// Scans `roots`, which are at `depth`, with one `Scan` for each cell.
fn scan_cells(
    conn: &dyn Conn,
    mut roots: Vec<ZkPath>,
    depth: usize,
    options: ScanOptions,
) -> EntryStream<'_> {
    roots.retain(|root| !options.excludes(root));
    let cells: Vec<Vec<ZkPath>> = roots
        .chunk_by(|one, other| Cells::cell_of(one).ok() == Cells::cell_of(other).ok())
        .map(<[ZkPath]>::to_vec)
        .collect();
    let round_divisor = cells.len().min(MAX_CONCURRENT_CELLS).div_ceil(MAX_FULL_ROUNDS);
    let scans = cells.into_iter().map(move |roots| {
        let max_nodes =
            options.max_round.unwrap_or(usize::MAX).clamp(1, MAX_ROUND_NODES / round_divisor);
        let scan = Scan {
            conn,
            options: options.clone(),
            queue: roots.into_iter().map(|path| ScanItem::unread(path, depth)).collect(),
            cells: None,
            // Each cell has its own allowance, so many cells with large nodes must not all reach it at once.
            window: if options.only_stats || options.acl || round_divisor == 1 {
                max_nodes
            } else {
                max_nodes.min(NODES_PER_ROUND_TRIP / round_divisor)
            },
            max_nodes,
        };
        stream::unfold(scan, |mut scan| async { Some((scan.next().await?, scan)) }).boxed()
    });
    concat_scans(scans, MAX_CONCURRENT_CELLS).map(|(_, entry)| entry).boxed()
}

/// One entry in the queue of a scan.
struct ScanItem {
    path: ZkPath,
    depth: usize,
    state: ItemState,
    /// How often the ACL has changed while the node was read.
    conflicts: u32,
}

impl ScanItem {
    fn unread(path: ZkPath, depth: usize) -> Self {
        ScanItem { path, depth, state: ItemState::Unread, conflicts: 0 }
    }

    /// Takes the `entry` that was read at `now`.
    fn accept(&mut self, entry: Result<Entry>, max_depth: Option<usize>, now: Moment) {
        self.state = match entry {
            Ok(entry) if entry.stat.num_children > 0 && max_depth != Some(self.depth) => {
                ItemState::Unlisted(entry, now)
            }
            entry => ItemState::Done(entry),
        };
    }

    /// Discards what was read, because the old ACL may be too open for the new data or children.
    fn read_again(&mut self) {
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

/// How far the node of a queue entry has been read.
enum ItemState {
    Unread,
    /// The node was read at this time, and its children are not listed yet.
    Unlisted(Entry, Moment),
    /// The request for the node's children was sent.
    Listing(Entry, Pending<Children>),
    /// The children that have no place in the queue yet.
    Names(vec::IntoIter<String>),
    /// The children of `/zk`, which get their own scans.
    Cells(Vec<ZkPath>),
    Done(Result<Entry>),
}

/// The state of a running scan.
struct Scan<'a> {
    conn: &'a dyn Conn,
    options: ScanOptions,
    queue: VecDeque<ScanItem>,
    /// The scans of the cells, whose nodes come before the nodes in `queue`.
    cells: Option<EntryStream<'a>>,
    /// The number of nodes in the next round.
    window: usize,
    max_nodes: usize,
}

impl Scan<'_> {
    async fn next(&mut self) -> Option<Result<Entry>> {
        loop {
            if let Some(cells) = &mut self.cells {
                match cells.next().await {
                    None => self.cells = None,
                    entry => return entry,
                }
            }
            let item = self.queue.pop_front()?;
            match item.state {
                ItemState::Cells(roots) => {
                    self.cells =
                        Some(scan_cells(self.conn, roots, item.depth + 1, self.options.clone()));
                }
                ItemState::Done(Ok(entry)) => return Some(Ok(entry)),
                ItemState::Names(ref names) if names.as_slice().is_empty() => {}
                // Deleted since it was listed.
                ItemState::Done(Err(err)) if err.kind() == ErrorKind::NoNode && item.depth > 0 => {}
                ItemState::Done(Err(err)) => {
                    // The other nodes of this cell would fail in the same way.
                    if err.is_unavailable() || err.kind() == ErrorKind::Closed {
                        let cell = Cells::cell_of(&item.path).ok();
                        self.queue.retain(|other| Cells::cell_of(&other.path).ok() != cell);
                    }
                    return Some(Err(err.with_op(OPERATION).at(item.path)));
                }
                _ => {
                    self.queue.push_front(item);
                    // Unboxed, this large future would be moved for each node.
                    Box::pin(self.run_round()).await;
                }
            }
        }
    }

    async fn run_round(&mut self) {
        let mut front = self.take_front();
        let lists =
            front.iter().filter(|item| matches!(item.state, ItemState::Listing(..))).count();
        let unread =
            front.iter_mut().filter(|item| matches!(item.state, ItemState::Unread)).collect();
        self.read(unread, lists).await;
        for mut item in front.into_iter().rev() {
            match std::mem::replace(&mut item.state, ItemState::Unread) {
                ItemState::Listing(entry, children) => match children.await {
                    Ok(children) => self.add_children(&mut item, entry, children).await,
                    Err(err) => item.state = ItemState::Done(Err(err)),
                },
                state => item.state = state,
            }
            self.queue.push_front(item);
        }
    }

    /// Completes `item`, and puts its `children` at the front of the queue.
    async fn add_children(&mut self, item: &mut ScanItem, mut entry: Entry, children: Children) {
        let Children { names, stat } = children;
        if self.options.acl && !has_kept_acl(self.conn, &item.path, entry.stat, stat).await {
            return item.read_again();
        }
        let state = if item.path.as_str() == Cells::PREFIX && names.len() <= MAX_CELLS {
            ItemState::Cells(names.iter().map(|name| item.path.child(name)).collect())
        } else {
            ItemState::Names(names.into_iter())
        };
        self.queue
            .push_front(ScanItem { state, ..ScanItem::unread(item.path.clone(), item.depth) });
        // The sequence counter must not be older than the names.
        let Stat { cversion, num_children, pzxid, .. } = stat;
        entry.stat = Stat { cversion, num_children, pzxid, ..entry.stat };
        item.state = ItemState::Done(Ok(entry));
    }

    /// Takes the work of one round from the queue, and asks for its lists of children.
    fn take_front(&mut self) -> Vec<ScanItem> {
        let mut front = Vec::new();
        let mut listed_children = 0;
        let mut lists = 0;
        while front.len() + listed_children < self.window
            && lists < MAX_ROUND_LISTS
            && let Some(mut item) = self.queue.pop_front()
        {
            match item.state {
                ItemState::Names(ref mut names) => {
                    for name in names.by_ref().take(self.window - front.len() - listed_children) {
                        let path = item.path.child(&name);
                        if !self.options.excludes(&path) {
                            front.push(ScanItem::unread(path, item.depth + 1));
                        }
                    }
                    if !names.as_slice().is_empty() {
                        self.queue.push_front(item);
                    }
                }
                ItemState::Unlisted(entry, at) => {
                    lists += 1;
                    let children = list(self.conn, &entry, at);
                    listed_children += entry.stat.num_children.unsigned_abs() as usize;
                    let state = ItemState::Listing(entry, children);
                    front.push(ScanItem { state, ..item });
                }
                _ => front.push(item),
            }
        }
        front
    }

    /// Reads as many nodes of `unread` as fit into a round, which has requested so many `lists`.
    async fn read(&mut self, unread: Vec<&mut ScanItem>, lists: usize) {
        let RoundSize { nodes, bytes } = if self.options.acl {
            self.read_with_acls(unread, MAX_STEP_REQUESTS - lists).await
        } else if self.options.only_stats {
            return read_stats(self.conn, unread, self.options.max_depth).await;
        } else {
            read_unsized(self.conn, unread, self.options.max_depth).await
        };
        if nodes > 0 {
            let max_window = self.window.max(nodes * MAX_WINDOW_GROWTH).min(self.max_nodes);
            self.window = nodes_that_fit(bytes.div_ceil(nodes)).min(max_window);
        }
    }

    /// Reads `step_nodes` nodes at a time until the round is full.
    async fn read_with_acls(
        &mut self,
        mut unread: Vec<&mut ScanItem>,
        step_nodes: usize,
    ) -> RoundSize {
        let conn = self.conn;
        let mut room = if self.options.only_stats { usize::MAX } else { MAX_PENDING_BYTES };
        let mut nodes = 0;
        let mut bytes = 0;
        let mut chosen = Vec::new();
        loop {
            let count = if room == 0 { 0 } else { unread.len().min(step_nodes) };
            let step = unread.drain(..count).collect();
            nodes += chosen.len();
            // The ACLs of one step share their round trip with the data of the step before.
            let (read, next) = join(self.read_data(chosen), read_acls(conn, step, &mut room)).await;
            bytes += read;
            // If the cell is down, each further step would cost another timeout.
            if next.is_empty() {
                return RoundSize { nodes, bytes };
            }
            chosen = next;
        }
    }

    /// Reads the `chosen` nodes, and returns the size of their data.
    async fn read_data(&mut self, chosen: Vec<Chosen<'_>>) -> usize {
        let replies: Vec<Result<ReadReply>> = if self.options.only_stats {
            chosen.iter().map(|node| Ok(ReadReply::Exists(Some(node.stat)))).collect()
        } else {
            let mut reads = Vec::with_capacity(chosen.len());
            for Chosen { item, stat, .. } in &chosen {
                reads.push((Read::Get(item.path.clone()), Some(stat.data_bytes())));
            }
            read_sized(self.conn, reads).await
        };
        let now = Moment::now();
        let mut bytes = 0;
        for (Chosen { item, acl, stat }, reply) in chosen.into_iter().zip(replies) {
            let mut entry = entry_of(&item.path, reply);
            if let Ok(entry) = &mut entry {
                bytes += entry.data.len();
                if !has_kept_acl(self.conn, &item.path, stat, entry.stat).await {
                    item.read_again();
                    continue;
                }
                entry.acl = acl;
                entry.stat.aversion = stat.aversion;
            }
            item.accept(entry, self.options.max_depth, now);
        }
        bytes
    }
}

/// A node whose data is read next, with its ACL and the stat that came with it.
struct Chosen<'a> {
    item: &'a mut ScanItem,
    acl: Vec<Acl>,
    stat: Stat,
}

/// How much a round has read, which decides the length of the next round.
struct RoundSize {
    nodes: usize,
    /// The size of their data.
    bytes: usize,
}

/// Reads nodes of unknown size until the round is full.
async fn read_unsized(
    conn: &dyn Conn,
    mut unread: Vec<&mut ScanItem>,
    max_depth: Option<usize>,
) -> RoundSize {
    let reads = unread.iter().map(|item| Read::Get(item.path.clone())).collect();
    let allowance = Allowance::new(MAX_ROUND_BYTES);
    let mut reader = BatchReader::new(conn, reads, Window::DATA).with_allowance(&allowance);
    let mut nodes = 0;
    let mut bytes = 0;
    let mut is_down = false;
    while !is_down && bytes < MAX_ROUND_BYTES {
        let Some(batch) = reader.next().await else { break };
        let now = Moment::now();
        for (item, (path, reply)) in unread.iter_mut().skip(nodes).zip(batch.into_replies()) {
            let entry = entry_of(&path, reply);
            match &entry {
                Ok(entry) => bytes += entry.data.len(),
                // The next round reads the rest. Reporting at least `MAX_ROUND_BYTES` makes that round shorter, even if
                // the allowance was spent by later nodes, which `bytes` does not count.
                Err(err) if err.kind() == ErrorKind::TooLarge && allowance.is_spent() => {
                    return RoundSize { nodes: nodes.max(1), bytes: bytes.max(MAX_ROUND_BYTES) };
                }
                Err(err) => is_down |= err.is_unavailable(),
            }
            nodes += 1;
            item.accept(entry, max_depth, now);
        }
    }
    RoundSize { nodes, bytes }
}

async fn read_stats(conn: &dyn Conn, unread: Vec<&mut ScanItem>, max_depth: Option<usize>) {
    let paths: Vec<_> = unread.iter().map(|item| item.path.clone()).collect();
    let replies = stats(conn, &paths).await;
    let now = Moment::now();
    for (item, mut reply) in unread.into_iter().zip(replies) {
        // `exists` gives no reason for a missing root of the scan, but the error of `get` can.
        if item.depth == 0 && matches!(reply, Ok(ReadReply::Exists(None))) {
            reply = conn.get(&item.path).await.map(ReadReply::Node);
        }
        let entry = entry_of(&item.path, reply);
        item.accept(entry, max_depth, now);
    }
}

/// Lists the children of `entry`, which was read at `at`.
fn list(conn: &dyn Conn, entry: &Entry, at: Moment) -> Pending<Children> {
    let bytes = entry.stat.names_bytes().saturating_add(entry.stat.data_bytes());
    let mut request = Request::new(Op::Children(LeaveWatch::No), entry.path.clone()).in_scan();
    request.node_size = Some(SizeEstimate { bytes, at });
    conn.call(request).and_then(|reply| match reply {
        Reply::Children(children, _) => Ok(children),
        _ => Err(ErrorKind::Unexpected.into()),
    })
}

/// Whether the ACL of `path` that came with the stat `before` still applied to a read that returned `after`.
async fn has_kept_acl(conn: &dyn Conn, path: &ZkPath, before: Stat, after: Stat) -> bool {
    // A cache may show an old `aversion` indefinitely, because a new ACL fires no watch.
    before.has_acl_version_of(&after)
        || conn.acl(path).await.is_ok_and(|(_, now)| before.has_acl_version_of(&now))
}

/// Reads ACLs, whose replies show the sizes of the nodes. Returns the nodes that fit `room`, and reduces it.
async fn read_acls<'a>(
    conn: &dyn Conn,
    unread: Vec<&'a mut ScanItem>,
    room: &mut usize,
) -> Vec<Chosen<'a>> {
    let mut pending: Vec<_> = unread
        .iter()
        .map(|item| conn.call(Request::new(Op::Acl, item.path.clone()).in_scan()))
        .collect();
    // Replies arrive in order, so waiting for the last one first saves a wakeup for each node.
    if let Some(last) = pending.pop() {
        let reply = last.await;
        pending.push(Pending::ready(reply));
    }
    let mut chosen = Vec::new();
    for (item, reply) in unread.into_iter().zip(pending) {
        match reply.await {
            Ok(Reply::Acl(acl, stat)) => {
                *room = room.saturating_sub(stat.data_bytes());
                if *room == 0 && !chosen.is_empty() {
                    break;
                }
                chosen.push(Chosen { item, acl, stat });
            }
            Ok(_) => item.state = ItemState::Done(Err(ErrorKind::Unexpected.into())),
            Err(err) => item.state = ItemState::Done(Err(err)),
        }
    }
    chosen
}

fn entry_of(path: &ZkPath, reply: Result<ReadReply>) -> Result<Entry> {
    match reply? {
        ReadReply::Node(node) => Ok(Entry::without_acl(path.clone(), node)),
        ReadReply::Exists(Some(stat)) => Ok(Entry::new(path.clone(), Bytes::new(), stat)),
        ReadReply::Exists(None) => Err(Error::new(OPERATION, path, ErrorKind::NoNode)),
        ReadReply::Children(_) => Err(Error::unexpected_reply(OPERATION, path)),
    }
}

/// Reads `paths`, without ACLs.
pub(crate) async fn get_all(conn: &dyn Conn, paths: &[ZkPath]) -> Vec<Result<Entry>> {
    read_entries(conn, paths.iter().cloned().map(Read::Get).collect()).await
}

/// Returns the node of each `Get` or `Exists`. A missing node is `NoNode` for both.
pub async fn read_entries(conn: &dyn Conn, reads: Vec<Read>) -> Vec<Result<Entry>> {
    let replies = read_each(conn, reads.clone(), None).await;
    reads.iter().zip(replies).map(|(read, reply)| entry_of(read.path(), reply)).collect()
}
