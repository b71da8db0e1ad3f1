//! Reads a subtree as a stream of nodes, in bounded memory.
//!
//! A queue holds the work in the order of the result. Each round sends the requests for the front of
//! the queue at the same time, and puts the replies in their places.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::{fmt, vec};

use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};

use super::MAX_ATTEMPTS;
use super::read::{BatchReader, MAX_PENDING_BYTES, NODES_PER_ROUND_TRIP, Window, nodes_that_fit};
use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Children, Error, ErrorKind, IntoPath, Mode, Node, Read, ReadReply, Result, Stat, ZkPath,
};

/// The maximum number of nodes in one round.
const MAX_ROUND_NODES: usize = 2048;

const OPERATION: &str = "scan";

/// A node with its path.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The absolute path.
    pub path: ZkPath,
    /// The data, which may be [null](crate::null).
    pub data: Bytes,
    /// The metadata.
    pub stat: Stat,
    /// The ACL that the node had when its data and children were read; empty if ACLs were not read.
    pub acl: Vec<Acl>,
    /// `Container` or `Ttl` if the source shows that. Data directories do; ZooKeeper servers do not.
    pub mode: Option<Mode>,
}

impl Entry {
    /// Returns an entry whose ACL and mode are unknown, for an implementation of [`Source`](super::diff::Source).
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

    /// Returns an error if the ACL lacks its password hashes. A copy would lock the owner out.
    pub fn hidden_acl(&self) -> Option<Error> {
        self.acl.iter().any(Acl::is_hidden).then(|| {
            Error::new("sync", &self.path, ErrorKind::NoAuth).with_detail(
                "only clients with the ADMIN permission see its whole ACL; \
                 use such credentials, or leave out ACLs",
            )
        })
    }

    /// Returns the entry of a node whose ACL was not read.
    pub fn without_acl(path: ZkPath, Node { data, stat }: Node) -> Self {
        Entry::new(path, data, stat)
    }
}

/// Nodes in the order of [`walk`](super::walk). An error takes the place of a subtree.
#[must_use = "nodes are read only while the stream is polled"]
pub struct Entries<'a>(BoxStream<'a, Result<Entry>>);

impl<'a> Entries<'a> {
    /// Wraps `entries`, for an implementation of [`Source`](super::diff::Source).
    pub fn new(entries: impl Stream<Item = Result<Entry>> + Send + 'a) -> Self {
        Entries(entries.boxed())
    }

    /// Returns the next node; `None` after the last.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no node.
    pub async fn next(&mut self) -> Option<Result<Entry>> {
        self.0.next().await
    }
}

impl Stream for Entries<'_> {
    type Item = Result<Entry>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Entries<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entries")
    }
}

/// The options of [`scan`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ScanOptions {
    /// The deepest level; 0 is the first node alone. Default: no limit.
    pub max_depth: Option<usize>,
    /// Whether ACLs are read, which takes one request for each node. Default: no.
    pub acl: bool,
    /// Subtrees that are left out.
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

    /// Whether `path` is in an excluded subtree.
    pub fn excludes(&self, path: &ZkPath) -> bool {
        self.excluded.iter().any(|excluded| path.is_in(excluded))
    }
}

/// Reads `path` and all its descendants. Each node comes before its children, and siblings are sorted.
///
/// The result is not a snapshot. For each level of the tree, memory holds one list of children and
/// at most 2,048 nodes. Their data is limited to 4 MiB: exactly with ACLs, and otherwise by
/// the sizes of earlier nodes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use futures::TryStreamExt;
/// use zkcells::{MemoryConn, Mode, tree, internal};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/motd", "hello", Mode::Persistent).await?;
/// let nodes: Vec<_> = internal::tree::scan(&conn, "/app", Default::default()).try_collect().await?;
/// assert_eq!((nodes[1].path.as_str(), &nodes[1].data[..]), ("/app/motd", &b"hello"[..]));
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// An error names a node that could not be read, and the stream continues after its subtree. If a cell is
/// unreachable, the stream continues with the next cell. `NoNode` is only reported for `path`. A node whose ACL
/// changes while it is read is read again; `Contended` if that happens on every try.
///
/// # Cancel safety
///
/// Dropping the future of `next` loses no node.
pub fn scan(conn: &dyn Conn, path: impl IntoPath, options: ScanOptions) -> Entries<'_> {
    match path.into_path() {
        Ok(path) => scan_all(conn, vec![path], options),
        Err(err) => Entries::new(stream::iter([Err(err.with_op(OPERATION))])),
    }
}

/// Like [`scan`], for several subtrees.
pub fn scan_all(conn: &dyn Conn, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
    let roots = roots.into_iter().filter(|root| !options.excludes(root));
    let queue = roots.map(|path| ScanItem::unread(path, 0)).collect();
    let scan = Scan { conn, options, queue, window: NODES_PER_ROUND_TRIP };
    Entries::new(stream::unfold(scan, |mut scan| async { Some((scan.next().await?, scan)) }).fuse())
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
    /// The node was read, and its children are not listed yet.
    Unlisted(Entry),
    /// The request for the node's children was sent.
    Listing(Entry, Pending<Children>),
    /// The children that have no place in the queue yet.
    Names(vec::IntoIter<String>),
    Done(Result<Entry>),
}

/// The state of a running scan.
struct Scan<'a> {
    conn: &'a dyn Conn,
    options: ScanOptions,
    queue: VecDeque<ScanItem>,
    /// The number of nodes in the next round.
    window: usize,
}

impl Scan<'_> {
    async fn next(&mut self) -> Option<Result<Entry>> {
        loop {
            let work = self.queue.pop_front()?;
            match work.state {
                ItemState::Done(Ok(entry)) => return Some(Ok(entry)),
                // Deleted since it was listed.
                ItemState::Done(Err(err)) if err.kind() == ErrorKind::NoNode && work.depth > 0 => {}
                ItemState::Done(Err(err)) => {
                    if err.is_unavailable() || err.kind() == ErrorKind::Closed {
                        let cell = Cells::cell_of(&work.path).ok();
                        self.queue.retain(|other| Cells::cell_of(&other.path).ok() != cell);
                    }
                    return Some(Err(err.with_op(OPERATION).at(work.path)));
                }
                _ => {
                    self.queue.push_front(work);
                    self.run_round().await;
                }
            }
        }
    }

    async fn run_round(&mut self) {
        let mut front = self.take_front();
        self.read(
            front.iter_mut().filter(|work| matches!(work.state, ItemState::Unread)).collect(),
        )
        .await;
        for mut work in front.into_iter().rev() {
            match std::mem::replace(&mut work.state, ItemState::Unread) {
                ItemState::Listing(entry, children) => match children.await {
                    Ok(children) => self.add_children(&mut work, entry, children).await,
                    Err(err) => work.state = ItemState::Done(Err(err)),
                },
                state => work.state = state,
            }
            self.queue.push_front(work);
        }
    }

    /// Completes `work`, and puts its `children` at the front of the queue.
    async fn add_children(&mut self, work: &mut ScanItem, mut entry: Entry, children: Children) {
        let Children { names, stat } = children;
        if self.options.acl && !has_kept_acl(self.conn, &work.path, entry.stat, stat).await {
            return work.read_again();
        }
        let state = ItemState::Names(names.into_iter());
        self.queue
            .push_front(ScanItem { state, ..ScanItem::unread(work.path.clone(), work.depth) });
        // The sequence counter must not be older than the names.
        let Stat { cversion, num_children, pzxid, .. } = stat;
        entry.stat = Stat { cversion, num_children, pzxid, ..entry.stat };
        work.state = ItemState::Done(Ok(entry));
    }

    /// Takes the work of one round from the queue, and asks for its lists of children.
    fn take_front(&mut self) -> Vec<ScanItem> {
        let mut front = Vec::new();
        let mut listed = 0;
        while front.len() + listed < self.window
            && let Some(mut work) = self.queue.pop_front()
        {
            match work.state {
                ItemState::Names(ref mut names) => {
                    let Some(name) = names.next() else { continue };
                    let path = work.path.child(&name);
                    if !self.options.excludes(&path) {
                        front.push(ScanItem::unread(path, work.depth + 1));
                    }
                    self.queue.push_front(work);
                }
                ItemState::Unlisted(entry) => {
                    listed += entry.stat.num_children.unsigned_abs() as usize;
                    let state = ItemState::Listing(entry, self.conn.children(&work.path));
                    front.push(ScanItem { state, ..work });
                }
                _ => front.push(work),
            }
        }
        front
    }

    /// Reads as many nodes of `unread` as fit into a round.
    async fn read(&mut self, unread: Vec<&mut ScanItem>) {
        let chosen = if self.options.acl {
            read_acls(self.conn, unread).await
        } else {
            unread.into_iter().map(|work| (work, None)).collect()
        };
        let paths: Vec<_> = chosen.iter().map(|(work, _)| work.path.clone()).collect();
        let mut bytes = 1;
        for ((work, acl), mut entry) in chosen.into_iter().zip(get_all(self.conn, &paths).await) {
            bytes += entry.as_ref().map_or(0, |entry| entry.data.len());
            if let (Some((acl, stat)), Ok(entry)) = (acl, &mut entry) {
                if !has_kept_acl(self.conn, &work.path, stat, entry.stat).await {
                    work.read_again();
                    continue;
                }
                entry.acl = acl;
                entry.stat.aversion = stat.aversion;
            }
            let is_last_level = self.options.max_depth == Some(work.depth);
            work.state = match entry {
                Ok(entry) if entry.stat.num_children > 0 && !is_last_level => {
                    ItemState::Unlisted(entry)
                }
                entry => ItemState::Done(entry),
            };
        }
        if !paths.is_empty() {
            let max_window = self.window.max(paths.len() * 4).min(MAX_ROUND_NODES);
            self.window = nodes_that_fit(bytes.div_ceil(paths.len())).min(max_window);
        }
    }
}

/// Whether the ACL of `path` that came with the stat `before` still applied to a read that returned `after`.
async fn has_kept_acl(conn: &dyn Conn, path: &ZkPath, before: Stat, after: Stat) -> bool {
    // A cache may show an old `aversion` indefinitely, because a new ACL fires no watch.
    before.has_acl_version_of(&after)
        || conn.acl(path).await.is_ok_and(|(_, now)| before.has_acl_version_of(&now))
}

/// Reads ACLs. Their replies show the sizes of the nodes, so only the nodes that fit are returned.
async fn read_acls<'a>(
    conn: &dyn Conn,
    unread: Vec<&'a mut ScanItem>,
) -> Vec<(&'a mut ScanItem, Option<(Vec<Acl>, Stat)>)> {
    let replies: Vec<_> = unread.iter().map(|work| conn.acl(&work.path)).collect();
    let mut chosen = Vec::new();
    let mut bytes = 0;
    for (work, reply) in unread.into_iter().zip(replies) {
        match reply.await {
            Ok((acl, stat)) => {
                bytes += stat.data_length.unsigned_abs() as usize;
                if bytes > MAX_PENDING_BYTES && !chosen.is_empty() {
                    break;
                }
                chosen.push((work, Some((acl, stat))));
            }
            Err(err) => work.state = ItemState::Done(Err(err)),
        }
    }
    chosen
}

/// Reads `paths`, without ACLs.
pub async fn get_all(conn: &dyn Conn, paths: &[ZkPath]) -> Vec<Result<Entry>> {
    let reads = paths.iter().cloned().map(Read::Get).collect();
    let mut reader = BatchReader::new(conn, reads, Window::BULK);
    let mut entries = Vec::with_capacity(paths.len());
    while let Some(batch) = reader.next().await {
        entries.extend(batch.into_replies().map(|(path, reply)| match reply? {
            ReadReply::Node(node) => Ok(Entry::without_acl(path, node)),
            _ => Err(Error::unexpected_reply(OPERATION, path)),
        }));
    }
    entries
}
