//! Compares two trees, each of them live or in a backup file.
//!
//! Each side is a `Source` of sorted nodes. `diff` merges the two streams and yields a `Pair` for each
//! differing node. `sync` builds on the same merge.
//!
//! A *bare* tree has only names and data, as a directory of files does. *Reserved* nodes, such as `/zookeeper`, belong
//! to the servers and are not compared.

use std::cmp::Ordering;

use bytes::Bytes;
use futures::future::{self, join};
use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};

use super::keeper::{Counters, check_counters};
use super::scan::{Entries, Entry, ScanOptions, scan_all};
use super::scope::Scope;
use super::topology::{CaptureInfo, Reserved};
use super::versions::Versions;
use super::walk::depth_first;
use crate::conn::Conn;
use crate::model::{Acl, Error, ErrorKind, IntoPath, Rebase, Result, Stat, ZkPath, null};

/// A tree that can be read more than once: a [`Subtree`] or a backup.
pub trait Source: Send + Sync {
    /// Returns which nodes belong to the tree.
    fn scope(&self) -> &Scope;

    /// Reads the subtrees `roots`, like [`scan`](super::scan::scan).
    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_>;

    /// Returns the connection to the tree, unless it is in a file.
    fn conn(&self) -> Option<&dyn Conn> {
        None
    }

    /// Returns whether the tree is a state that its ensemble really had.
    fn consistency(&self) -> Consistency {
        Consistency::Unknown
    }

    /// Returns where and when the tree was read, as far as that is known.
    fn capture_info(&self) -> CaptureInfo {
        CaptureInfo::default()
    }

    /// Returns the roots and cells that a partial backup lacks. A comparison does not read them in its target.
    fn missing(&self) -> &[ZkPath] {
        &[]
    }

    /// Whether entries have the whole [`Stat`](crate::Stat). Directories of files have none.
    fn has_stats(&self) -> bool {
        true
    }

    /// Whether entries can have ACLs. A backup may have been written without them.
    fn has_acls(&self) -> bool {
        true
    }

    /// Whether entries have only names and data, as files do.
    ///
    /// Then stats are not compared, and empty data equals null data. ACLs are compared only if it
    /// [has ACLs](Self::has_acls), and only for the entries that have one.
    fn has_only_data(&self) -> bool {
        false
    }
}

/// Whether a [`Source`] is a state that its ensemble really had.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// Nothing is known, as for a live tree.
    Unknown,
    /// It is the state after this zxid. There is one entry for each ensemble, with its first root.
    At(Vec<(ZkPath, i64)>),
    /// It may mix older and newer nodes, for this reason.
    Inconsistent(String),
}

/// Nodes of a connection, as one side of [`diff`] or of a sync.
#[derive(Clone, Debug)]
pub struct Subtree<'a> {
    /// The connection.
    pub conn: &'a dyn Conn,
    /// The nodes.
    pub scope: Scope,
}

impl<'a> Subtree<'a> {
    /// The node `path` and its descendants.
    ///
    /// # Errors
    ///
    /// `BadPath` if `path` is not valid.
    pub fn at(conn: &'a dyn Conn, path: impl IntoPath) -> Result<Self> {
        Ok(Subtree { conn, scope: Scope::new([path.into_path()?]) })
    }
}

impl Source for Subtree<'_> {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
        scan_all(self.conn, roots, options)
    }

    fn conn(&self) -> Option<&dyn Conn> {
        Some(self.conn)
    }
}

/// The node properties to compare and copy besides names and data.
///
/// Default: ACLs, sequence counters, and the versions that are known counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Aspects {
    /// ACLs.
    pub acl: bool,
    /// Sequence counters.
    pub counters: bool,
    /// Data versions. They are ignored if a tree has [no stats](Source::has_stats).
    pub versions: Versions,
}

impl Aspects {
    /// Returns the aspects that both trees have.
    pub fn common(self, source: &dyn Source, target: &dyn Source) -> Self {
        let has_versions = source.has_stats() && target.has_stats();
        if has_versions { self } else { Aspects { versions: Versions::Ignored, ..self } }
    }
}

impl Default for Aspects {
    fn default() -> Self {
        Aspects { acl: true, counters: true, versions: Versions::Counters }
    }
}

/// The same node in two trees.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pair {
    /// The path in the target.
    pub path: ZkPath,
    /// The node in the source, with its path there.
    pub source: Option<Entry>,
    /// The node in the target.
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

    /// Whether both nodes exist, and one of `versions` differs. A known counter may be ahead in the target.
    pub fn version_differs(&self, versions: Versions) -> bool {
        self.both().is_some_and(|(source, target)| {
            let [from, to] = [source, target].map(|it| it.stat.version.cast_unsigned());
            versions.include(source) && (from > to || (from < to && versions == Versions::All))
        })
    }

    /// Returns the pair without ephemeral nodes, if it then differs.
    pub fn into_difference(mut self, aspects: Aspects) -> Option<Pair> {
        self.source.take_if(|entry| entry.stat.is_ephemeral());
        self.target.take_if(|entry| entry.stat.is_ephemeral());
        let differs = self.source.is_some() != self.target.is_some()
            || self.data_differs()
            || self.acl_differs()
            || self.version_differs(aspects.versions)
            || (aspects.counters && self.counter_lag() > 0);
        differs.then_some(self)
    }
}

/// Returns the nodes in which `target` differs from `source`, in the order of [`walk`](super::walk).
///
/// Ephemeral nodes, zxids and times are not compared. It needs as much memory as two [scans](super::scan::scan).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use futures::TryStreamExt;
/// use zkcells::internal::tree::{self, Aspects, Subtree};
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/a/motd": "hello", "/b/motd": "bye"}"#)?.connect();
/// let a = Subtree::at(&conn, "/a")?;
/// let b = Subtree::at(&conn, "/b")?;
/// let found: Vec<_> = tree::diff(&a, &b, Aspects::default()).try_collect().await?;
/// assert!(found.len() == 1 && found[0].path == "/b/motd" && found[0].data_differs());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoAuth` names a subtree that was not compared, and the stream continues. Any other error ends it,
/// such as `NoNode` for a missing root of `source`, or `Unsupported` for a sequence counter that
/// ClickHouse Keeper does not show. `InvalidAcl` if ACLs are compared, but a backup has none.
///
/// # Cancel safety
///
/// Dropping the future of `next` loses nothing.
pub fn diff<'a>(
    source: &'a dyn Source,
    target: &'a dyn Source,
    aspects: Aspects,
) -> impl Stream<Item = Result<Pair>> + Send + Unpin + 'a {
    let aspects = aspects.common(source, target);
    pairs(source, target, aspects)
        .try_filter_map(move |pair| future::ok(pair.into_difference(aspects)))
        .boxed()
}

/// Returns the mapping of paths from `source` to `target`, and the common scope in paths of `target`.
pub fn common_scope(source: &Scope, target: &Scope) -> (Rebase, Scope) {
    let to_target = Rebase::new(source.top(), target.top());
    let excluded = [rebase_all(&source.excluded, &to_target), target.excluded.clone()].concat();
    let roots = if target.roots.len() > 1 {
        target.roots.clone()
    } else {
        rebase_all(&source.roots, &to_target)
    };
    (to_target, Scope { roots, excluded })
}

/// Returns the part of `target` that is read for a comparison with `source`.
pub fn compared_scope(source: &dyn Source, target: &Scope) -> Scope {
    let (to_target, mut scope) = common_scope(source.scope(), target);
    scope.excluded.extend(rebase_all(source.missing(), &to_target));
    scope
}

fn rebase_all(paths: &[ZkPath], by: &Rebase) -> Vec<ZkPath> {
    paths.iter().filter_map(|path| by.apply(path)).collect()
}

/// Like [`diff`], but also yields equal and ephemeral nodes.
pub fn pairs<'a>(
    source: &'a dyn Source,
    target: &'a dyn Source,
    aspects: Aspects,
) -> impl Stream<Item = Result<Pair>> + Send + Unpin + 'a {
    stream::once(open_pairs(source, target, aspects)).try_flatten().boxed()
}

/// Returns the error for a copy or a comparison that needs the ACL of `path`, which a backup lacks.
pub fn no_acls(path: &ZkPath) -> Error {
    Error::new("diff", path, ErrorKind::InvalidAcl).with_detail(
        "the backup has no ACLs, so they cannot be compared, and a copy may be open to all \
         clients; leave ACLs out to accept that",
    )
}

/// Replaces the nodes at the paths that the other tree has `reserved` with errors, so that none is dropped silently.
fn refuse_reserved(entries: Entries<'_>, reserved: Vec<ZkPath>) -> Entries<'_> {
    let why = "the other ensemble reserves this name; choose another path, or exclude this node";
    let check = move |entry: Result<Entry>| match entry {
        Ok(entry) if reserved.contains(&entry.path) => {
            Err(Error::new("diff", entry.path, ErrorKind::NoAuth).with_detail(why))
        }
        entry => entry,
    };
    Entries::new(entries.map(check))
}

async fn open_pairs<'a>(
    source: &'a dyn Source,
    target: &'a dyn Source,
    aspects: Aspects,
) -> Result<BoxStream<'a, Result<Pair>>> {
    let source_is_bare = source.has_only_data();
    let target_is_bare = target.has_only_data();
    let mut aspects = aspects;
    if source_is_bare || target_is_bare {
        // Plain files without ACLs are compared without them, whereas such a backup is an error.
        aspects.acl &= [source, target].iter().all(|tree| tree.has_acls() || !tree.has_only_data());
        aspects.counters = false;
    }
    if aspects.acl
        && let Some(tree) = [source, target].into_iter().find(|tree| !tree.has_acls())
    {
        return Err(no_acls(&tree.scope().top()));
    }
    let (to_target, common) = common_scope(source.scope(), target.scope());
    let compared = compared_scope(source, target.scope());
    let to_source = to_target.inverse();
    let (in_source, in_target) = tokio::try_join!(
        Reserved::find(source.conn(), source.scope()),
        Reserved::find(target.conn(), &compared)
    )?;
    let counters =
        aspects.counters.then(|| (Counters::of(source.conn()), Counters::of(target.conn())));
    let options = |excluded| ScanOptions { acl: aspects.acl, excluded, ..ScanOptions::default() };
    // Each side leaves out its own reserved nodes, and reports its nodes at the paths that the other side reserves.
    let excluded = [rebase_all(&common.excluded, &to_source), in_source.subtrees.clone()].concat();
    let source = source.entries(source.scope().roots.clone(), options(excluded));
    let source = refuse_reserved(source, rebase_all(&in_target.subtrees, &to_source));
    let target =
        target.entries(compared.roots, options([compared.excluded, in_target.subtrees].concat()));
    // A root that the target lacks is a difference, not an error.
    let target =
        refuse_reserved(target, rebase_all(&in_source.subtrees, &to_target)).filter(|entry| {
            future::ready(!entry.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoNode))
        });
    let merge = Merge {
        source: MergeSide { entries: source.fuse(), to_target: Some(to_target), head: None },
        target: MergeSide { entries: Entries::new(target).fuse(), to_target: None, head: None },
        unreadable: None,
        counters,
        source_is_bare,
        target_is_bare,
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
    /// A bare tree has only names and data.
    source_is_bare: bool,
    target_is_bare: bool,
}

/// Gives `bare`, which has only a name and data, the rest of `other`, so that it does not differ in that.
///
/// Null data in `bare` means that it does not state any data either.
fn fill_in(bare: &mut Entry, other: &Entry) {
    bare.stat = Stat { ephemeral_owner: 0, ..other.stat };
    if null::is_null(&bare.data) || (bare.data.is_empty() && other.data.is_empty()) {
        bare.data = other.data.clone();
    }
}

impl Merge<'_> {
    /// Fills in what the node of a bare tree does not state.
    fn complete_bare_node(&self, pair: &mut Pair) {
        match (&mut pair.source, &mut pair.target) {
            (Some(source), Some(target)) if self.source_is_bare => fill_in(source, target),
            (Some(source), Some(target)) if self.target_is_bare => fill_in(target, source),
            // Null data is empty, too. Here it means "not stated", so a new node must not get it.
            (Some(source), None) if self.source_is_bare && source.data.is_empty() => {
                source.data = Bytes::new();
            }
            _ => {}
        }
    }

    /// Returns the next pair or unreadable subtree. The outer error aborts the comparison.
    async fn next(&mut self) -> Result<Option<Result<Pair>>> {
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
                let mut pair = Pair { path, source, target };
                self.complete_bare_node(&mut pair);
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
    entries: stream::Fuse<Entries<'a>>,
    /// Maps this side's paths to the target's paths; `None` for the target itself.
    to_target: Option<Rebase>,
    /// The next node, and its path in the target.
    head: Option<(ZkPath, Result<Entry>)>,
}

impl MergeSide<'_> {
    /// Returns the path in the target of the next node outside of `skip`.
    async fn peek(&mut self, skip: Option<&ZkPath>) -> Result<Option<ZkPath>> {
        loop {
            self.head.take_if(|(path, _)| skip.is_some_and(|skip| path.is_in(skip)));
            if let Some((path, _)) = &self.head {
                return Ok(Some(path.clone()));
            }
            let Some(entry) = self.entries.next().await else { return Ok(None) };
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
