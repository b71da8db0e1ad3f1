//! Reads a subtree as a stream of nodes, in bounded memory.
//!
//! Each cell has its own [`ScanQueue`], so that it neither waits for another cell nor competes for memory.

mod item;
mod queue;
mod step;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};

use self::item::ScanItem;
use self::queue::ScanQueue;
use super::concat::concat;
use super::owning::owning;
use super::read::{BATCH_ROOM, MAX_BATCH_NODES, read_all};
use crate::cells::Cells;
use crate::conn::Conn;
use crate::model::{
    Acl, Error, ErrorKind, IntoPath, Mode, Node, NodeSize, Read, ReadReply, Result, Stat, ZkPath,
};

/// How many cells are read at the same time.
const MAX_CONCURRENT_CELLS: usize = 64;
/// If more cells than this are read, their batches are smaller, so that they have no more nodes and data together.
const MAX_FULL_BATCHES: usize = 4;
/// The most nodes in a batch of a search. Many run at once, and most stop early.
const MAX_SEARCH_NODES: usize = 8192;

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
#[must_use = "a scan does nothing until it is polled"]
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
/// The result is not a snapshot. The scan reads ahead in batches of up to 32,768 nodes and about 16 MiB, so it yields its
/// nodes in bursts, and reads nothing while the caller pauses. For each level of a cell, memory holds one batch and one list
/// of children. A batch can have two or three times as much data if it finds large nodes among many small ones.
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
/// Up to 64 cells are read in parallel, with the memory of four batches together. They share another 64 MiB for the nodes
/// that they read before their turn.
pub fn scan_all(conn: &dyn Conn, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
    Scan { conn, options: Arc::new(options), filter: None }.start(roots, 0)
}

/// Narrows a scan to what a search needs.
pub trait ScanFilter: Sync {
    /// The data of a larger node is left out, unless the nodes before it were all small.
    fn max_data_bytes(&self) -> usize;

    /// Whether the children `names` of `path` are read. It is called before the scan yields `path`.
    fn enters(&self, path: &ZkPath, names: &[String]) -> bool;
}

/// Like [`scan_all`], with a `filter`.
pub fn scan_filtered<'a>(
    conn: &'a dyn Conn,
    roots: Vec<ZkPath>,
    options: ScanOptions,
    filter: &'a dyn ScanFilter,
) -> EntryStream<'a> {
    Scan { conn, options: Arc::new(options), filter: Some(filter) }.start(roots, 0)
}

/// Yields the nodes of one of `scans` after the other, each with the index of its scan. Up to `concurrency` read ahead.
pub fn concat_scans<'a>(
    scans: impl Iterator<Item = EntryStream<'a>> + Send + 'a,
    concurrency: usize,
) -> BoxStream<'a, (usize, Result<Entry>)> {
    concat(scans, concurrency, heap_size)
}

pub(super) fn heap_size(read: &Result<Entry>) -> usize {
    read.as_ref().map_or(0, |entry| entry.path.as_str().len() + entry.data.len())
}

/// What all cells and steps of a scan have in common.
#[derive(Clone)]
struct Scan<'a> {
    conn: &'a dyn Conn,
    options: Arc<ScanOptions>,
    filter: Option<&'a dyn ScanFilter>,
}

impl<'a> Scan<'a> {
    /// Scans `roots`, which are at `depth`, with one queue for each cell.
    fn start(self, mut roots: Vec<ZkPath>, depth: usize) -> EntryStream<'a> {
        roots.retain(|root| !self.options.excludes(root));
        let cells: Vec<Vec<ZkPath>> = roots
            .chunk_by(|one, other| Cells::cell_of(one).ok() == Cells::cell_of(other).ok())
            .map(<[ZkPath]>::to_vec)
            .collect();
        let divisor = cells.len().min(MAX_CONCURRENT_CELLS).div_ceil(MAX_FULL_BATCHES);
        let scans = cells.into_iter().map(move |roots| {
            let most = if self.filter.is_some() { MAX_SEARCH_NODES } else { MAX_BATCH_NODES };
            let max_length = self.options.max_round.unwrap_or(most).clamp(1, most / divisor);
            let roots = roots.into_iter().map(|path| ScanItem::unread(path, depth)).collect();
            let queue = ScanQueue::new(self.clone(), roots, max_length, BATCH_ROOM / divisor);
            stream::unfold(queue, |mut queue| async { Some((queue.next().await?, queue)) })
                .fuse()
                .boxed()
        });
        concat_scans(scans, MAX_CONCURRENT_CELLS).map(|(_, entry)| entry).boxed()
    }

    /// The size of the largest node whose data is read; `None` if no data is.
    fn max_data_bytes(&self) -> Option<usize> {
        let max = self.filter.map_or(usize::MAX, ScanFilter::max_data_bytes);
        (!self.options.only_stats).then_some(max)
    }

    fn wants_data(&self, stat: &Stat) -> bool {
        self.max_data_bytes().is_some_and(|max| stat.data_bytes() <= max)
    }
}

pub(super) fn entry_of(path: &ZkPath, reply: Result<ReadReply>) -> Result<Entry> {
    match reply? {
        ReadReply::Node(node) => Ok(Entry::without_acl(path.clone(), node)),
        ReadReply::Exists(Some(stat)) => Ok(Entry::new(path.clone(), Bytes::new(), stat)),
        ReadReply::Exists(None) => Err(Error::new(OPERATION, path, ErrorKind::NoNode)),
        ReadReply::Children(_) => Err(Error::unexpected_reply(OPERATION, path)),
    }
}

/// Returns the node of each `Get` or `Exists`. A missing node is `NoNode` for both.
pub async fn read_entries(conn: &dyn Conn, reads: Vec<Read>) -> Vec<Result<Entry>> {
    read_sized(conn, reads.into_iter().map(|read| (read, None)).collect()).await
}

/// Like [`read_entries`], with a recent stat for some nodes, which spares the connection a sample.
pub async fn read_sized(conn: &dyn Conn, reads: Vec<(Read, Option<Stat>)>) -> Vec<Result<Entry>> {
    let sized = reads.iter().map(|(read, stat)| (read.clone(), stat.as_ref().map(NodeSize::of)));
    let replies = read_all(conn, sized.collect()).await;
    reads.iter().zip(replies).map(|((read, _), reply)| entry_of(read.path(), reply)).collect()
}
