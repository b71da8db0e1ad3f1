//! Compares two trees.
//!
//! Each side is a stream of sorted nodes. `pairs` merges the two streams, and `difference` keeps the pairs that differ.
//! Mirrors and the tools build on the same merge.
//!
//! *Reserved* nodes, such as `/zookeeper`, belong to the servers and are not compared.

use std::cmp::Ordering;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::{self, join};
use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};

use super::concat::Prefetched;
use super::keeper::{Counters, check_counters};
use super::owning::owning;
use super::scan::{Entry, EntryStream, ScanOptions, heap_size, scan_all};
use super::scope::{Scope, rebase_all};
use super::topology::Reserved;
use super::versions::Versions;
use super::walk::depth_first;
use crate::conn::Conn;
use crate::model::{Acl, Error, ErrorKind, IntoPath, Rebase, Result, ZkPath, null};

/// How much one side may read while the other one waits.
const MAX_LEAD_BYTES: usize = 8 << 20;

/// Returns the nodes in which the subtree `target_path` differs from `source_path`, in the order of a scan.
///
/// The subtrees may be on different connections. The stream keeps both connections, so it borrows nothing. It needs as
/// much memory as two [scans](super::scan()), and up to 8 MiB more for each side. Like a scan, it does not read a
/// snapshot.
///
/// Ephemeral nodes are treated as missing. Zxids and times are not compared. At the root of an ensemble, `/zookeeper`
/// and `/zkcells` are left out, and so is `/keeper` on ClickHouse Keeper.
///
/// By default, it also compares ACLs and sequence counters. Each created child raises its parent's counter, even an
/// ephemeral one, so the directory of a lock can differ although its data is equal. Use [`Aspects::without_counters`]
/// to ignore the counters. Without the `ADMIN` permission, servers hide password hashes, so `digest` entries of the
/// same user look equal.
///
/// [Null data](crate::null) differs from empty data. A `MemoryConn` keeps it, but a session with a server keeps it only
/// with [`SessionOptions::with_null_data`](crate::SessionOptions::with_null_data). If neither connection keeps it, that
/// difference is missed. If only one does, two nodes with null data are reported as different.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::tree::{self, Aspects};
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/live/motd": "hello", "/test/motd": "bye"}"#)?.connect();
/// let mut differences = tree::diff(conn.clone(), "/live", conn, "/test", Aspects::default());
/// let pair = differences.next().await.unwrap()?;
/// assert!(pair.path == "/test/motd" && pair.data_differs());
/// assert!(differences.next().await.is_none());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoAuth` names a subtree that was not compared, because it may not be read or the other ensemble reserves its name.
/// The stream then continues. Any other error ends it, such as `NoNode` if `source_path` is missing, or `Unsupported` for
/// a sequence counter that ClickHouse Keeper does not show. A missing `target_path` is a difference.
///
/// # Cancel safety
///
/// Dropping the future of `next` loses no difference.
pub fn diff(
    source: impl Conn,
    source_path: impl IntoPath,
    target: impl Conn,
    target_path: impl IntoPath,
    aspects: Aspects,
) -> Differences {
    let source = OwnedTree::new(Box::new(source), source_path.into_path());
    let target = OwnedTree::new(Box::new(target), target_path.into_path());
    diff_owned(source, target, aspects)
}

fn diff_owned(
    source: Result<OwnedTree>,
    target: Result<OwnedTree>,
    aspects: Aspects,
) -> Differences {
    let trees = match (source, target) {
        (Ok(source), Ok(target)) => (source, target),
        (Err(err), _) | (_, Err(err)) => return Differences(stream::iter([Err(err)]).boxed()),
    };
    Differences(owning(trees, move |(source, target)| {
        pairs(source.side(), target.side(), aspects)
            .try_filter_map(move |pair| future::ok(difference(pair, aspects)))
            .boxed()
    }))
}

/// A live subtree with its connection.
struct OwnedTree {
    conn: Box<dyn Conn>,
    scope: Scope,
}

impl OwnedTree {
    fn new(conn: Box<dyn Conn>, path: Result<ZkPath>) -> Result<Self> {
        Ok(OwnedTree { conn, scope: Scope::new([path?]) })
    }

    fn side(&self) -> ComparedTree<'_> {
        let conn = &*self.conn;
        let read = Box::new(move |roots, options| scan_all(conn, roots, options));
        ComparedTree { conn: Some(conn), scope: &self.scope, missing: &[], read }
    }
}

/// The stream that [`diff()`] returns.
#[must_use = "trees are compared only while the stream is polled"]
pub struct Differences(BoxStream<'static, Result<Pair>>);

impl Differences {
    /// Returns the next difference, or `None` after the last. Dropping the future loses no difference.
    pub async fn next(&mut self) -> Option<Result<Pair>> {
        futures::StreamExt::next(self).await
    }
}

impl Stream for Differences {
    type Item = Result<Pair>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx).map_err(|err| err.with_op("diff"))
    }
}

impl fmt::Debug for Differences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Differences")
    }
}

/// The node properties that [`diff()`] compares besides names and data.
///
/// Default: ACLs, sequence counters, and the versions that are known counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Aspects {
    /// Whether ACLs are compared, which takes one request for each node.
    pub acl: bool,
    /// Whether a node differs if its sequence counter is behind in the target.
    pub counters: bool,
    /// Which data versions are compared.
    pub versions: Versions,
}

impl Aspects {
    /// Leaves out ACLs.
    #[must_use]
    pub fn without_acls(self) -> Self {
        Aspects { acl: false, ..self }
    }

    /// Leaves out sequence counters.
    #[must_use]
    pub fn without_counters(self) -> Self {
        Aspects { counters: false, ..self }
    }

    /// Sets [`versions`](Self::versions).
    #[must_use]
    pub fn with_versions(self, versions: Versions) -> Self {
        Aspects { versions, ..self }
    }
}

impl Default for Aspects {
    fn default() -> Self {
        Aspects { acl: true, counters: true, versions: Versions::Counters }
    }
}

/// The same node in two trees, as [`diff()`] returns it. At least one of them has the node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pair {
    /// The path in the target.
    pub path: ZkPath,
    /// The node in the source, with its path there; `None` if only the target has it.
    pub source: Option<Entry>,
    /// The node in the target; `None` if only the source has it.
    pub target: Option<Entry>,
}

impl Pair {
    fn both(&self) -> Option<(&Entry, &Entry)> {
        self.source.as_ref().zip(self.target.as_ref())
    }

    /// Whether both nodes exist and have different data. Null differs from empty.
    pub fn data_differs(&self) -> bool {
        self.both().is_some_and(|(source, target)| !null::is_same(&source.data, &target.data))
    }

    /// Whether both ACLs were read and differ.
    ///
    /// Servers hide password hashes from readers without `ADMIN`. Then only users are compared.
    pub fn acl_differs(&self) -> bool {
        let Some((Entry { acl: source, .. }, Entry { acl: target, .. })) = self.both() else {
            return false;
        };
        let is_same =
            |one: &Acl, other: &Acl| one.is_same_identity(other) && one.perms == other.perms;
        let lacks = |list: &[Acl], all: &[Acl]| {
            !all.iter().all(|one| list.iter().any(|other| is_same(one, other)))
        };
        !source.is_empty() && !target.is_empty() && (lacks(source, target) || lacks(target, source))
    }

    /// How far the sequence counter of the target is behind. Being ahead is harmless and cannot be undone.
    pub fn counter_lag(&self) -> u32 {
        let counter =
            |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.stat.next_sequence());
        counter(&self.source).saturating_sub(counter(&self.target))
    }

    /// Whether both nodes exist, `versions` includes the node, and its data versions differ.
    ///
    /// With [`Versions::Counters`], a higher version in the target is not a difference.
    pub fn version_differs(&self, versions: Versions) -> bool {
        self.both().is_some_and(|(source, target)| {
            let [from, to] = [source, target].map(|it| it.stat.version.cast_unsigned());
            versions.include(source) && (from > to || (from < to && versions == Versions::All))
        })
    }
}

/// Returns `pair` without its ephemeral nodes, if it then differs.
pub fn difference(mut pair: Pair, aspects: Aspects) -> Option<Pair> {
    pair.source.take_if(|entry| entry.stat.is_ephemeral());
    pair.target.take_if(|entry| entry.stat.is_ephemeral());
    let differs = pair.source.is_some() != pair.target.is_some()
        || pair.data_differs()
        || pair.acl_differs()
        || pair.version_differs(aspects.versions)
        || (aspects.counters && pair.counter_lag() > 0);
    differs.then_some(pair)
}

/// One side of a comparison: a live tree, or a tree that the caller reads from a file.
pub struct ComparedTree<'a> {
    /// The connection to the tree, unless it is in a file.
    pub conn: Option<&'a dyn Conn>,
    /// Which nodes belong to the tree.
    pub scope: &'a Scope,
    /// The subtrees that a partial source lacks. They are not read in the target.
    pub missing: &'a [ZkPath],
    /// Reads subtrees, like [`scan_all`].
    pub read: ReadSubtrees<'a>,
}

type ReadSubtrees<'a> = Box<dyn FnOnce(Vec<ZkPath>, ScanOptions) -> EntryStream<'a> + Send + 'a>;

/// Returns each node of either tree with its counterpart, also if they are equal or ephemeral.
pub fn pairs<'a>(
    source: ComparedTree<'a>,
    target: ComparedTree<'a>,
    aspects: Aspects,
) -> BoxStream<'a, Result<Pair>> {
    stream::once(open_pairs(source, target, aspects)).try_flatten().boxed()
}

/// Replaces the nodes at the paths that the other tree has `reserved` with errors, so that none is dropped silently.
fn refuse_reserved(entries: EntryStream<'_>, reserved: Vec<ZkPath>) -> EntryStream<'_> {
    let why = "the other ensemble reserves this name; choose another path, or exclude this node";
    let check = move |entry: Result<Entry>| match entry {
        Ok(entry) if reserved.contains(&entry.path) => {
            Err(Error::new("diff", entry.path, ErrorKind::NoAuth).with_detail(why))
        }
        entry => entry,
    };
    entries.map(check).boxed()
}

async fn open_pairs<'a>(
    source: ComparedTree<'a>,
    target: ComparedTree<'a>,
    aspects: Aspects,
) -> Result<BoxStream<'a, Result<Pair>>> {
    let to_target = source.scope.rebase_to(target.scope);
    let common = source.scope.in_target(target.scope, &[]);
    let compared = source.scope.in_target(target.scope, source.missing);
    let to_source = to_target.inverse();
    let (in_source, in_target) = tokio::try_join!(
        Reserved::find(source.conn, source.scope),
        Reserved::find(target.conn, &compared)
    )?;
    let counters = aspects.counters.then(|| (Counters::of(source.conn), Counters::of(target.conn)));
    let options = |excluded| ScanOptions { acl: aspects.acl, excluded, ..ScanOptions::default() };
    // Each side leaves out its own reserved nodes, and reports its nodes at the paths that the other side reserves.
    let excluded = [rebase_all(&common.excluded, &to_source), in_source.subtrees.clone()].concat();
    let source = (source.read)(source.scope.roots.clone(), options(excluded));
    let source = refuse_reserved(source, rebase_all(&in_target.subtrees, &to_source));
    let target =
        (target.read)(compared.roots, options([compared.excluded, in_target.subtrees].concat()));
    // A root that the target lacks is a difference, not an error.
    let target =
        refuse_reserved(target, rebase_all(&in_source.subtrees, &to_target)).filter(|entry| {
            future::ready(!entry.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoNode))
        });
    let merge = Merge {
        source: MergeSide::new(source, Some(to_target)),
        target: MergeSide::new(target.boxed(), None),
        unreadable: None,
        counters,
    };
    let pairs = stream::try_unfold(merge, |mut merge| async {
        Ok::<_, Error>(merge.next().await?.map(|pair| (pair, merge)))
    });
    Ok(pairs.map(|pair| pair?).boxed())
}

/// Joins two sorted streams of nodes.
struct Merge<'a> {
    source: MergeSide<'a>,
    target: MergeSide<'a>,
    /// The last subtree that one side could not read.
    unreadable: Option<ZkPath>,
    /// The sequence counters of source and target, if they are compared.
    counters: Option<(Counters<'a>, Counters<'a>)>,
}

impl Merge<'_> {
    /// Waits until both sides have a node or have ended. Meanwhile the faster side goes on reading.
    fn poll_sides(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut sides = [&mut self.source, &mut self.target];
        let ready = sides.each_mut().map(|side| side.head.is_some() || side.entries.is_ready(cx));
        if ready == [true; 2] {
            return Poll::Ready(());
        }
        for (side, _) in sides.into_iter().zip(ready).filter(|(_, is_ready)| *is_ready) {
            side.entries.fill(cx, MAX_LEAD_BYTES);
        }
        Poll::Pending
    }

    /// Returns the next pair or unreadable subtree. The outer error aborts the comparison.
    async fn next(&mut self) -> Result<Option<Result<Pair>>> {
        future::poll_fn(|cx| self.poll_sides(cx)).await;
        let skip = self.unreadable.as_ref();
        let (source, target) = join(self.source.peek(skip), self.target.peek(skip)).await;
        let (order, path) = match (source?, target?) {
            (None, None) => return Ok(None),
            (Some(path), None) => (Ordering::Less, path),
            (None, Some(path)) => (Ordering::Greater, path),
            (Some(source), Some(target)) => match depth_first(&source, &target) {
                Ordering::Greater => (Ordering::Greater, target),
                order => (order, source),
            },
        };
        // Only the side with the earlier path advances, or both if they have the same node.
        let source = self.source.head.take_if(|_| order.is_le()).map(|(_, entry)| entry);
        let target = self.target.head.take_if(|_| order.is_ge()).map(|(_, entry)| entry);
        Ok(Some(match (source.transpose(), target.transpose()) {
            (Ok(source), Ok(target)) => {
                let pair = Pair { path, source, target };
                if let Some((source, target)) = &mut self.counters
                    && let Some(from) = &pair.source
                {
                    check_counters(from, pair.target.as_ref(), source, target).await?;
                }
                Ok(pair)
            }
            (Err(err), _) | (_, Err(err)) => {
                self.unreadable = Some(path);
                Err(err)
            }
        }))
    }
}

/// One input stream of a `Merge`, with one node of lookahead.
struct MergeSide<'a> {
    entries: Prefetched<EntryStream<'a>>,
    /// Maps this side's paths to the target's paths; `None` for the target itself.
    to_target: Option<Rebase>,
    /// The next node, and its path in the target.
    head: Option<(ZkPath, Result<Entry>)>,
}

impl<'a> MergeSide<'a> {
    fn new(entries: EntryStream<'a>, to_target: Option<Rebase>) -> Self {
        MergeSide { entries: Prefetched::new(entries, heap_size), to_target, head: None }
    }

    /// Returns the path in the target of the next node outside of `skip`.
    async fn peek(&mut self, skip: Option<&ZkPath>) -> Result<Option<ZkPath>> {
        loop {
            self.head.take_if(|(path, _)| skip.is_some_and(|skip| path.is_in(skip)));
            if let Some((path, _)) = &self.head {
                return Ok(Some(path.clone()));
            }
            let next = future::poll_fn(|cx| self.entries.poll_next(cx));
            let Some(entry) = next.await else { return Ok(None) };
            let path = match &entry {
                Ok(entry) => entry.path.clone(),
                Err(err) if err.kind() == ErrorKind::NoAuth => ZkPath::new(err.path())?,
                Err(err) => return Err(err.clone()),
            };
            let path = self
                .to_target
                .as_ref()
                .map_or(Some(path.clone()), |to_target| to_target.apply(&path));
            self.head = path.map(|path| (path, entry));
        }
    }
}
