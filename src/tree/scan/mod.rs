//! Reads a subtree as a stream of nodes, in bounded memory.
//!
//! Each cell has its own [`ScanQueue`], so that it neither waits for another cell nor competes for memory.

mod entry;
mod item;
mod options;
mod queue;
mod step;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream, Stream, StreamExt as _};

pub use self::entry::Entry;
use self::entry::OPERATION;
pub(super) use self::entry::{EntryStream, entry_of};
use self::item::ScanItem;
use self::options::Scan;
pub use self::options::{ScanFilter, ScanOptions};
use self::queue::ScanQueue;
use super::concat::concat;
use super::owning::owning;
use super::read::{BATCH_ROOM, MAX_BATCH_NODES, read_all};
use crate::cells::Cells;
use crate::conn::Conn;
use crate::model::{IntoPath, NodeSize, Read, Result, Stat, ZkPath};

/// How many cells are read at the same time.
const MAX_CONCURRENT_CELLS: usize = 64;
/// If more cells than this are read, their batches are smaller, so that they have no more nodes and data together.
const MAX_FULL_BATCHES: usize = 4;
/// The most nodes in a batch of a search. Many run at once, and most stop early.
const MAX_SEARCH_NODES: usize = 8192;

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
/// error that [`is_unavailable`](crate::Error::is_unavailable), the rest of that cell is skipped**, not only the named
/// node. All nodes outside `/zk` are treated as one cell.
///
/// `NoNode` is only reported for `path`. If the ACL of a node changes while the scan reads it, the node is read again.
/// If that happens on every try, the error is `Contended`.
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
