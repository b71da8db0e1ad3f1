//! Reads nodes, and returns the edits for a change, a delete or a sync. Nothing here changes a node.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use zkcells::tree::{self, Entry, Pair, ScanOptions, Source, Subtree};
use zkcells::unstable::if_exists;
use zkcells::unstable::tree::{BatchReader, Window, is_same_acl_version};
use zkcells::{
    Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Node, Read, ReadReply, Result,
    ZkPath,
};

use super::apply::{MAX_CONCURRENT_ACLS, read_acl};
use super::{Edit, MAX_COUNTER_STEPS, OPERATION};
use crate::sync::{Step, SyncOptions, overlap, sync};

/// The most bytes that the edits of one delete or sync may hold. They stay in memory.
const MAX_SUBTREE_BYTES: usize = 128 << 20;

/// Returns the edits for what [`retry_change`](zkcells::change::retry_change) would do now.
///
/// `compute` gets the node, or `None` if it does not exist. It returns the new data, or `None` to write nothing.
/// Data that has not changed gives no edit. A missing node is created with its missing ancestors.
/// See the [module](super) for an example.
///
/// # Errors
///
/// The errors of `compute`, and of reads.
///
/// # Cancel safety
///
/// It only reads.
pub async fn plan_change<D: Into<Bytes>>(
    conn: &dyn Conn,
    path: &ZkPath,
    compute: impl FnOnce(Option<&Node>) -> Result<Option<D>>,
) -> Result<Vec<Edit>> {
    let node = if_exists(conn.get(path).await)?;
    let Some(data) = compute(node.as_ref())?.map(Into::into) else { return Ok(Vec::new()) };
    match node {
        Some(node) if node.data == data => Ok(Vec::new()),
        Some(node) => Ok(vec![Edit::Set { before: Entry::without_acl(path.clone(), node), data }]),
        None => plan_create(conn, path, data, &CreateOptions::default()).await,
    }
}

/// Returns the edits that create the missing ancestors of `path`, and then `path` itself.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, Mode, ZkPath};
/// use zkcells_change::rollout;
/// let path = ZkPath::new("/app/config")?;
/// let edits = rollout::plan_create(&MemoryConn::new(), &path, "on".into(), &Mode::Persistent.into()).await?;
/// assert_eq!(edits[0].path(), "/app");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadArguments` for an ephemeral mode. An existing node fails the rollout.
///
/// # Cancel safety
///
/// It only reads.
pub async fn plan_create(
    conn: &dyn Conn,
    path: &ZkPath,
    data: Bytes,
    options: &CreateOptions,
) -> Result<Vec<Edit>> {
    if options.mode.is_ephemeral() {
        let err = Error::new(OPERATION, path, ErrorKind::BadArguments);
        return Err(err.with_detail("a plan cannot create ephemeral nodes"));
    }
    let mut edits = ancestor_edits(conn, path).await;
    edits.push(Edit::create(path.clone(), data, options.clone()));
    Ok(edits)
}

/// Returns the ancestors of `paths` that are known to be missing, apart from `/zk` and the cells.
///
/// # Cancel safety
///
/// It only reads.
pub async fn missing_ancestors(conn: &dyn Conn, paths: &[ZkPath]) -> BTreeSet<ZkPath> {
    let is_below_cell = |path: &ZkPath| {
        !matches!(path.components().take(3).collect::<Vec<_>>()[..], [] | ["zk"] | ["zk", _])
    };
    let mut ancestors = BTreeSet::new();
    for path in paths {
        ancestors
            .extend(std::iter::successors(path.parent(), ZkPath::parent).take_while(is_below_cell));
    }
    let reads = ancestors.into_iter().map(Read::Exists).collect();
    let mut reader = BatchReader::new(conn, reads, Window::BULK);
    let mut missing = BTreeSet::new();
    while let Some(batch) = reader.next().await {
        // The create reports an error that matters.
        let absent =
            batch.into_replies().filter(|(_, reply)| matches!(reply, Ok(ReadReply::Exists(None))));
        missing.extend(absent.map(|(path, _)| path));
    }
    missing
}

/// Returns the creates for the missing ancestors of `path`, parents first.
async fn ancestor_edits(conn: &dyn Conn, path: &ZkPath) -> Vec<Edit> {
    let missing = missing_ancestors(conn, std::slice::from_ref(path)).await;
    missing
        .into_iter()
        .map(|path| Edit::create(path, Bytes::new(), CreateOptions::default()))
        .collect()
}

/// Returns the deletes for the nodes of the subtree `path` that `options` selects, with their data and ACLs.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryEnsemble, ZkPath};
/// use zkcells_change::rollout;
/// let conn = MemoryEnsemble::from_json(r#"{"/app/config": "on"}"#)?.connect();
/// let edits = rollout::plan_removal(&conn, &ZkPath::new("/app")?, Default::default()).await?;
/// assert_eq!(edits[0].path(), "/app/config");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoNode` if `path` is missing, `NoAuth` if a node cannot be read, and `TooLarge` for more than 128 MiB.
///
/// # Cancel safety
///
/// It only reads.
pub async fn plan_removal(
    conn: &dyn Conn,
    path: &ZkPath,
    options: ScanOptions,
) -> Result<Vec<Edit>> {
    let mut entries = tree::scan(conn, path, options.including_acls());
    let mut edits = Vec::new();
    let mut bytes = 0;
    while let Some(entry) = entries.next().await {
        let edit = Edit::Delete(entry?);
        bytes += edit.size();
        if bytes > MAX_SUBTREE_BYTES {
            return Err(too_large(path));
        }
        edits.push(edit);
    }
    edits.reverse();
    Ok(edits)
}

fn too_large(path: &ZkPath) -> Error {
    let why = format!(
        "a plan holds at most {} MiB; a copy of one source to one target is streamed, with --yes and without --partial",
        MAX_SUBTREE_BYTES >> 20
    );
    Error::new(OPERATION, path, ErrorKind::TooLarge).with_detail(why)
}

/// The result of [`plan_sync`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PlannedSync {
    /// The edits.
    pub edits: Vec<Edit>,
    /// The number of persistent nodes that only the target has, and that stay.
    pub kept: usize,
}

/// Returns the edits for what [`sync`] would do now. Extra nodes are deleted only if `may_delete` allows it.
///
/// Unlike `sync`, a rollout never changes an ACL temporarily. So the ACL of a new node must allow this client to
/// create its children.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::tree::Subtree;
/// use zkcells::MemoryEnsemble;
/// use zkcells_change::rollout;
/// let conn = MemoryEnsemble::from_json(r#"{"/a/motd": "hello", "/b/motd": "bye"}"#)?.connect();
/// let source = Subtree::at(&conn, "/a")?;
/// let target = Subtree::at(&conn, "/b")?;
/// let planned = rollout::plan_sync(&source, &target, &Default::default(), &|_| true).await?;
/// assert_eq!(planned.edits[0].name(), "set");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of `sync`, and the first reason for which it would skip a subtree. `TooLarge` for more than
/// 128 MiB, or for a counter that is more than [`MAX_COUNTER_STEPS`] behind.
///
/// # Cancel safety
///
/// It only reads, except that it may write the same ACL again to find out whether the trees overlap. It does not do so if
/// [`SyncOptions::dry_run`] is set, so such a plan must not be applied.
pub async fn plan_sync(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
    may_delete: &(dyn Fn(&ZkPath) -> bool + Sync),
) -> Result<PlannedSync> {
    if !options.dry_run {
        // The dry run below cannot find all overlaps.
        overlap::check(source, target, options).await?;
    }
    let options = SyncOptions { dry_run: true, report_differences: true, ..options.clone() };
    let mut collector = Collector { options: &options, may_delete, state: Collected::default() };
    sync(source, target, &options, |step| collector.add(step)).await?;
    let Collected { mut edits, mut counters, mut deletes, failure, bytes, mut kept, .. } =
        collector.state;
    failure.map_or(Ok(()), Err)?;
    if bytes > MAX_SUBTREE_BYTES {
        return Err(too_large(&target.scope.top()));
    }
    if let Some(Edit::Create(first)) = edits.first() {
        edits.splice(0..0, ancestor_edits(target.conn, &first.path).await);
    }
    deletes.reverse();
    let extra = deletes.len();
    let deletes = with_acls(target.conn, without_parents_of_kept_nodes(deletes)).await?;
    kept += extra - deletes.len();
    edits.append(&mut counters);
    edits.extend(deletes.into_iter().map(Edit::Delete));
    Ok(PlannedSync { edits, kept })
}

/// Turns the steps of a dry run into edits.
struct Collector<'a> {
    options: &'a SyncOptions,
    may_delete: &'a (dyn Fn(&ZkPath) -> bool + Sync),
    state: Collected,
}

#[derive(Default)]
struct Collected {
    edits: Vec<Edit>,
    counters: Vec<Edit>,
    /// The extra nodes that may be deleted, parents first.
    deletes: Vec<Entry>,
    /// The source of the last difference, with its path in the target.
    last_source: Option<Entry>,
    /// The sequence counters of the source that the target lags behind.
    sequences: HashMap<ZkPath, u32>,
    kept: usize,
    bytes: usize,
    failure: Option<Error>,
}

impl Collector<'_> {
    fn add(&mut self, step: Step) {
        let state = &mut self.state;
        match step {
            _ if state.bytes > MAX_SUBTREE_BYTES => {}
            Step::Differs(pair) => self.add_pair(*pair),
            Step::CounterRaised(path, by) | Step::VersionRaised(path, by)
                if by > MAX_COUNTER_STEPS =>
            {
                let why = format!(
                    "a counter is {by} behind, and each step is a write; leave out counters"
                );
                let err = Error::new(OPERATION, path, ErrorKind::TooLarge).with_detail(why);
                state.failure.get_or_insert(err);
            }
            Step::CounterRaised(path, _) => {
                let to = state.sequences.remove(&path);
                state.counters.extend(to.map(|to| Edit::RaiseCounter { path, to }));
            }
            Step::VersionRaised(path, _) => {
                let source = state.last_source.take_if(|source| source.path == path);
                state.counters.extend(source.map(Edit::RaiseVersion));
            }
            // The parent of an ephemeral node stays, and is counted as kept.
            Step::Skipped(err) if err.kind() != ErrorKind::NotEmpty => {
                state.failure.get_or_insert(err);
            }
            _ => {}
        }
    }

    fn add_pair(&mut self, mut pair: Pair) {
        let state = &mut self.state;
        if let Some(source) = &mut pair.source {
            if self.options.containers.iter().any(|filter| filter.matches(&pair.path)) {
                source.mode = Some(Mode::Container);
            }
            if source.acl.is_empty() && pair.target.is_none() {
                source.acl = self.options.acl.clone();
            }
            state.last_source.insert(source.clone()).path = pair.path.clone();
        }
        if let Some(source) = pair.source.as_ref().filter(|_| pair.counter_lag() > 0) {
            state.sequences.insert(pair.path.clone(), source.stat.next_sequence());
        }
        for edit in Edit::of_pair(pair) {
            let size = edit.size();
            match edit {
                Edit::Delete(node) if self.options.keep_extra || !(self.may_delete)(&node.path) => {
                    state.kept += 1;
                    continue;
                }
                Edit::Delete(node) => state.deletes.push(node),
                edit => state.edits.push(edit),
            }
            state.bytes += size;
        }
    }
}

/// Removes the nodes that would still have children from `deletes`, which has children before their parents.
fn without_parents_of_kept_nodes(mut deletes: Vec<Entry>) -> Vec<Entry> {
    let mut deleted_children: HashMap<ZkPath, i32> = HashMap::new();
    deletes.retain(|node| {
        let is_emptied =
            node.stat.num_children <= deleted_children.get(&node.path).copied().unwrap_or(0);
        if let Some(parent) = node.path.parent().filter(|_| is_emptied) {
            *deleted_children.entry(parent).or_default() += 1;
        }
        is_emptied
    });
    deletes
}

/// Reads the ACLs that `nodes` lack. Without them, a delete could not be rolled back.
async fn with_acls(conn: &dyn Conn, mut nodes: Vec<Entry>) -> Result<Vec<Entry>> {
    let mut lacking: Vec<_> = nodes.iter_mut().filter(|node| node.acl.is_empty()).collect();
    let reads: Vec<_> = lacking.iter().map(|node| read_acl(conn, node.path.clone())).collect();
    let found: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_ACLS).collect().await;
    for (node, found) in lacking.iter_mut().zip(found) {
        let found = found?;
        if !is_same_acl_version(&node.stat, &found.stat) {
            let err = Error::new(OPERATION, &node.path, ErrorKind::Contended);
            return Err(err.with_detail("its ACL changed while it was read; try again"));
        }
        node.acl = found.acl;
    }
    Ok(nodes)
}
