//! Moves a subtree: in one transaction if it fits, or else by copying, verifying and deleting.
//!
//! Both ways delete a node only at the version that the target has a copy of. So a client that writes to
//! the source wins the race, and the move is tried again or stops. Nothing is ever deleted in the target.

use std::collections::HashSet;

use bytes::Bytes;
use futures::stream::TryStreamExt as _;
use zkcells::tree::{Aspects, Entry, Pair, Subtree, Versions, ensure_path};
use zkcells::unstable::tree::{
    Batch, BatchReader, TreePin, Window, attribute_error, counter_step, hidden_acl, is_one_cell,
    pairs, scope_without_reserved, send_batch,
};
use zkcells::{
    Acl, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, MultiOp, Perms, Read,
    ReadReply, Result, Stat, Version, ZkPath,
};

use crate::MAX_ATTEMPTS;
use crate::sync::{Step, SyncOptions, overlap, sync};

/// The largest transaction. Its reply and its log record are larger, and must fit `jute.maxbuffer`, too.
const MAX_TRANSACTION_BYTES: usize = 512 << 10;

const OPERATION: &str = "rename";

/// The options of [`rename`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RenameOptions {
    /// The node properties to keep besides names and data.
    pub aspects: Aspects,
    /// Whether the move is only checked, and nothing is written. Default: no.
    pub dry_run: bool,
    /// Whether the target may exist, to finish an interrupted move. Default: no.
    ///
    /// Nodes that both trees have are overwritten, and nodes that only the target has are kept.
    pub resume: bool,
    /// The most steps by which counters and versions are raised, each with a write. Default: no limit.
    pub max_steps: Option<u64>,
    /// See [`SyncOptions::open_temporarily`].
    pub open_temporarily: bool,
}

/// What [`rename`] is doing. An atomic move never leaves the first phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RenamePhase {
    /// The source is read.
    Checking,
    /// The target is written. The source is complete.
    Copying,
    /// Both trees are compared. The source is complete.
    Verifying,
    /// The source is deleted. The target has all nodes that are gone.
    Deleting,
}

/// The result of [`rename`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renamed {
    /// The number of nodes in the source.
    pub nodes: usize,
    /// Whether the move was one transaction. A dry run does not notice if permissions prevent that.
    pub is_atomic: bool,
    /// The number of nodes whose data version was above 0, and is not kept.
    pub reset_versions: usize,
}

/// Moves `source` to `target`, which must not exist. Missing ancestors of `target` are created.
///
/// If both trees are in one cell of one connection, and the writes fit into 512 KiB, the move is one
/// transaction. Otherwise the tree is copied with [`sync`], compared with its copy, and deleted. That takes
/// memory for all paths. `report` gets the current phase, about once for each node.
///
/// - Data, null data, ACLs and sequence counters are kept, and the target is never more open than the source.
/// - Versions restart at 0, except for [`Aspects::versions`]. Times and zxids are new. Containers and TTL
///   nodes become persistent.
/// - If the source is a whole ensemble or cell, the target may be inside it, as for a new chroot. The target,
///   its ancestors, and the excluded subtrees of `source` stay where they are.
/// - A node that another client creates or sets in the source is never lost.
///
/// A delete can only check the data version. All other changes are checked one round trip earlier. In that
/// time, a new ACL, a raised counter, or a node that is replaced by one of the same version goes unnoticed.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::tree::{self, Subtree};
/// use zkcells_change::RenameOptions;
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/old/motd": "hello"}"#)?.connect();
/// let old = Subtree::at(&conn, "/old")?;
/// let new = Subtree::at(&conn, "/new")?;
/// assert!(zkcells_change::rename(&old, &new, &RenameOptions::default(), |_| {}).await?.is_atomic);
/// assert_eq!(tree::walk(&conn, "/new").await?, ["/new/motd"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NodeExists` if the target exists, and `NoNode` if the source does not.
/// - `BadArguments` if the trees overlap, a tree has several roots, or the source has an ephemeral node.
/// - `NoAuth` if a part of the source cannot be read, copied or deleted. With [`Aspects::acl`], a missing
///   DELETE permission is found before anything is copied, but not by a dry run.
/// - `TooLarge` if a node does not fit into the target, or [`RenameOptions::max_steps`] is not enough.
/// - `Contended` if other clients change the trees during the move.
/// - `SessionExpired` if a session ends, and `WrongEnsemble` if the next one shows none of the nodes of the first.
///
/// # Cancel safety
///
/// If it fails or the future is dropped, each node is in the source, in the target, or in both.
/// [`RenameOptions::resume`] finishes a move that has reached [`RenamePhase::Copying`].
#[doc(alias = "mv", alias = "move")]
pub async fn rename(
    source: &Subtree<'_>,
    target: &Subtree<'_>,
    options: &RenameOptions,
    mut report: impl FnMut(RenamePhase) + Send,
) -> Result<Renamed> {
    let run = async {
        let source = Subtree { conn: source.conn, scope: scope_without_reserved(source).await? };
        let pin = TreePin::take(source.conn, &source.scope.top()).await?;
        Move { source, target, options, pin }.run(&mut report).await
    };
    run.await.map_err(|err| err.with_op(OPERATION))
}

/// One call of `rename`.
struct Move<'a> {
    source: Subtree<'a>,
    target: &'a Subtree<'a>,
    options: &'a RenameOptions,
    /// The tree of the source.
    pin: TreePin,
}

type Report<'a> = &'a mut (dyn FnMut(RenamePhase) + Send);

/// A node of the source, and its stat when it was read.
type Original = (ZkPath, Stat);

/// An atomic move.
#[derive(Default)]
struct Transaction {
    /// The writes to the target.
    writes: Vec<MultiOp>,
    /// The nodes to delete, parents first.
    originals: Vec<Original>,
    bytes: usize,
}

impl Move<'_> {
    async fn run(&mut self, report: Report<'_>) -> Result<Renamed> {
        let to = self.target.scope.top();
        if self.source.scope.roots.len() != 1 || self.target.scope.roots.len() != 1 {
            let err = Error::new(OPERATION, to, ErrorKind::BadArguments);
            return Err(err.with_detail("each tree must have one root; move one at a time"));
        }
        let is_resumed = self.check_target().await?;
        let inside = overlap::target_inside(&self.source, self.target).await?;
        self.source.scope.excluded.extend(inside);
        overlap::check(&self.source, self.target, &self.sync_options()).await?;
        let may_be_atomic = !is_resumed && self.is_one_cell().await?;
        let mut attempts = 1;
        let (renamed, protected) = loop {
            let (renamed, transaction, protected) = self.plan(may_be_atomic, report).await?;
            if self.options.dry_run {
                return Ok(renamed);
            }
            let Some(transaction) = transaction else { break (renamed, protected) };
            match self.commit(transaction).await {
                Ok(true) => return Ok(renamed),
                Ok(false) => break (renamed, protected),
                Err(err) if err.kind() == ErrorKind::Contended && attempts < MAX_ATTEMPTS => {
                    attempts += 1;
                }
                Err(err) => return Err(err),
            }
        };
        self.check_deletable(protected).await?;
        // Reading a large source takes long.
        self.check_target().await?;
        self.copy(report).await.map_err(Error::after_write)?;
        let originals = self.verify(is_resumed, report).await.map_err(Error::after_write)?;
        self.delete(&originals, report).await.map_err(Error::after_write)?;
        Ok(Renamed { is_atomic: false, ..renamed })
    }

    /// Returns whether the target exists, and fails if it must not.
    async fn check_target(&self) -> Result<bool> {
        let conn = self.target.conn;
        let to = self.target.scope.top();
        let (synced, stat) = tokio::join!(conn.sync(&to), conn.exists(&to));
        let exists = stat?.is_some();
        if exists && !self.options.resume {
            return Err(Error::new(OPERATION, to, ErrorKind::NodeExists));
        }
        synced.map(|()| exists)
    }

    async fn is_one_cell(&self) -> Result<bool> {
        let conn = self.source.conn;
        if !std::ptr::addr_eq(conn, self.target.conn) {
            return Ok(false);
        }
        let from = self.source.scope.top();
        let to = self.target.scope.top();
        is_one_cell(conn, &from, &to).await
    }

    fn sync_options(&self) -> SyncOptions {
        let RenameOptions { aspects, dry_run, open_temporarily, .. } = *self.options;
        SyncOptions { aspects, dry_run, open_temporarily, keep_extra: true, ..Default::default() }
    }

    /// Whether the node `path` of the source is copied, but not deleted.
    fn stays(&self, path: &ZkPath) -> bool {
        path.is_root() || self.source.scope.excluded.iter().any(|kept| kept.is_in(path))
    }

    /// Checks that the whole source can be moved. Returns the transaction, if one is enough, and one child for
    /// each ACL that does not let everyone delete children.
    async fn plan(
        &self,
        may_be_atomic: bool,
        report: Report<'_>,
    ) -> Result<(Renamed, Option<Transaction>, Vec<ZkPath>)> {
        let mut renamed = Renamed::default();
        let mut steps = 0;
        let mut protected = Vec::new();
        let mut tried_acls = HashSet::new();
        let mut ancestors: Vec<(ZkPath, Vec<Acl>)> = Vec::new();
        let mut transaction = may_be_atomic.then(Transaction::default);
        let mut pairs = pairs(&self.source, self.target, self.options.aspects);
        while let Some(pair) = pairs.try_next().await? {
            report(RenamePhase::Checking);
            let Some(entry) = &pair.source else { continue };
            check_movable(entry)?;
            renamed.nodes += 1;
            let aspects = self.options.aspects;
            renamed.reset_versions +=
                usize::from(entry.stat.version != 0 && !aspects.versions.include(entry));
            let done = pair.target.as_ref().map_or(0, |copy| step_count(copy, aspects));
            steps += step_count(entry, aspects).saturating_sub(done);
            let is_deleted = !self.stays(&entry.path);
            while ancestors.pop_if(|(path, _)| !entry.path.is_in(path)).is_some() {}
            if let Some((_, acl)) = ancestors.last()
                && is_deleted
                && restricts_deletes(acl)
                && tried_acls.insert(acl.clone())
            {
                protected.push(entry.path.clone());
            }
            if entry.stat.num_children > 0 {
                ancestors.push((entry.path.clone(), entry.acl.clone()));
            }
            transaction = transaction.and_then(|mut transaction| {
                if is_deleted {
                    transaction.add_original(entry)?;
                }
                transaction.add_copy(&pair.path, entry, aspects)?;
                Some(transaction)
            });
        }
        if self.options.max_steps.is_some_and(|max_steps| steps > max_steps) {
            let err = Error::new(OPERATION, self.source.scope.top(), ErrorKind::TooLarge);
            return Err(err.with_detail(format!(
                "its counters and versions need {steps} writes; allow them with --max-steps {steps}"
            )));
        }
        Ok((Renamed { is_atomic: transaction.is_some(), ..renamed }, transaction, protected))
    }

    /// Fails if the session may not delete the top of the source, or one of the `protected` nodes.
    async fn check_deletable(&self, mut protected: Vec<ZkPath>) -> Result<()> {
        let conn = self.source.conn;
        let top = self.source.scope.top();
        if let Some(parent) = top.parent()
            && self.options.aspects.acl
            && !self.stays(&top)
            && conn.acl(&parent).await.map_or(true, |(acl, _)| restricts_deletes(&acl))
        {
            protected.push(top);
        }
        for path in protected {
            // Servers check the permission first. A node cannot be deleted twice, so this never changes anything.
            let ops = vec![MultiOp::Delete { path, version: Version::Exact(i32::MAX) }; 2];
            if let Err(err) = send_batch(conn, &TreePin::default(), ops.clone()).await
                && err.kind() == ErrorKind::NoAuth
            {
                return Err(delete_error(err, &ops));
            }
        }
        Ok(())
    }

    /// Applies `transaction`. Returns `false` if the move needs several requests after all.
    async fn commit(&self, transaction: Transaction) -> Result<bool> {
        let conn = self.source.conn;
        if let Some(parent) = self.target.scope.top().parent()
            && conn.exists(&parent).await?.is_none()
        {
            self.pin.sync(conn, &self.source.scope.top()).await?;
            ensure_path(conn, parent).await?;
        }
        let Transaction { writes: mut ops, originals, .. } = transaction;
        let first_delete = ops.len();
        ops.extend(originals.iter().rev().map(delete_op));
        check_unchanged(conn, &self.pin, &originals, self.options.aspects).await?;
        let Err(err) = send_batch(conn, &self.pin, ops.clone()).await else { return Ok(true) };
        match (err.kind(), err.index()) {
            (ErrorKind::TooLarge | ErrorKind::CrossCell, _) => Ok(false),
            // The ACL of a new node forbids the next writes. `sync` can set that ACL last.
            (ErrorKind::NoAuth, Some(index)) if (1..first_delete).contains(&index) => Ok(false),
            (_, Some(index)) if index >= first_delete => Err(delete_error(err, &ops)),
            _ => Err(attribute_error(err, &ops, OPERATION)),
        }
    }

    async fn copy(&self, report: Report<'_>) -> Result<()> {
        let options = self.sync_options();
        let mut skipped = None;
        report(RenamePhase::Copying);
        let note = |step| match step {
            Step::Compared => report(RenamePhase::Copying),
            Step::Skipped(err) if skipped.is_none() => skipped = Some(err),
            _ => {}
        };
        sync(&self.source, self.target, &options, note).await?;
        skipped.map_or(Ok(()), Err)
    }

    /// Checks that the target has all of the source. Returns the nodes to delete, parents first.
    async fn verify(&self, is_resumed: bool, report: Report<'_>) -> Result<Vec<Original>> {
        let mut originals = Vec::new();
        let mut pairs = pairs(&self.source, self.target, self.options.aspects);
        while let Some(pair) = pairs.try_next().await? {
            report(RenamePhase::Verifying);
            let mut aspects = self.options.aspects;
            match &pair.source {
                None if is_resumed => continue,
                None => {}
                // Creating the target may have raised this counter.
                Some(entry) if self.stays(&entry.path) => aspects.counters = false,
                Some(entry) => {
                    check_movable(entry)?;
                    originals.push((entry.path.clone(), entry.stat));
                }
            }
            // A copy that was written in more steps than its original is as good.
            if let (Some(entry), Some(copy)) = (&pair.source, &pair.target)
                && copy.stat.version.cast_unsigned() >= entry.stat.version.cast_unsigned()
            {
                aspects.versions = Versions::Ignored;
            }
            match pair.into_difference(aspects) {
                None => {}
                Some(Pair { source: Some(entry), .. }) => return Err(changed(entry.path.as_str())),
                Some(Pair { path, .. }) => {
                    return Err(Error::new(OPERATION, path, ErrorKind::Contended).with_detail(
                        "another client created it, or deleted its original; \
                         stop that client, and delete this node unless it is needed",
                    ));
                }
            }
        }
        Ok(originals)
    }

    /// Deletes `originals`, children first. Each batch waits for the last, so a conflict stops all the rest.
    async fn delete(&self, mut originals: &[Original], report: Report<'_>) -> Result<()> {
        let conn = self.source.conn;
        report(RenamePhase::Deleting);
        while !originals.is_empty() {
            let mut batch = Batch::default();
            for op in originals.iter().rev().map(delete_op) {
                if !batch.can_add(std::slice::from_ref(&op)) {
                    break;
                }
                batch.extend([op]);
            }
            let (rest, next) = originals.split_at(originals.len() - batch.ops.len());
            check_unchanged(conn, &self.pin, next, self.options.aspects).await?;
            send_batch(conn, &self.pin, batch.ops.clone())
                .await
                .map_err(|err| delete_error(err, &batch.ops))?;
            next.iter().for_each(|_| report(RenamePhase::Deleting));
            originals = rest;
        }
        Ok(())
    }
}

/// Each method returns `None` if the transaction becomes too large.
impl Transaction {
    fn add_original(&mut self, entry: &Entry) -> Option<()> {
        let original = (entry.path.clone(), entry.stat);
        self.count(&delete_op(&original))?;
        self.originals.push(original);
        Some(())
    }

    fn add_copy(&mut self, path: &ZkPath, entry: &Entry, aspects: Aspects) -> Option<()> {
        let mode = if entry.stat.is_container() { Mode::Container } else { Mode::Persistent };
        let options = CreateOptions::from(mode).with_acl(entry.acl.clone());
        self.add_write(MultiOp::Create { path: path.clone(), data: entry.data.clone(), options })?;
        for remaining in (0..version_steps(entry, aspects)).rev() {
            let data = if remaining == 0 { entry.data.clone() } else { Bytes::new() };
            self.add_write(MultiOp::Set { path: path.clone(), data, version: Version::Any })?;
        }
        for _ in 0..counter_steps(entry, aspects) {
            counter_step(path).into_iter().try_for_each(|op| self.add_write(op))?;
        }
        Some(())
    }

    fn add_write(&mut self, op: MultiOp) -> Option<()> {
        self.count(&op)?;
        self.writes.push(op);
        Some(())
    }

    fn count(&mut self, op: &MultiOp) -> Option<()> {
        self.bytes += op.wire_size();
        (self.bytes <= MAX_TRANSACTION_BYTES).then_some(())
    }
}

/// Returns how far the sequence counter of a copy must be raised besides creating its children.
fn counter_steps(entry: &Entry, aspects: Aspects) -> u32 {
    let counter = if aspects.counters { entry.stat.next_sequence() } else { 0 };
    counter.saturating_sub(entry.stat.num_children.unsigned_abs())
}

fn version_steps(entry: &Entry, aspects: Aspects) -> u32 {
    if aspects.versions.include(entry) { entry.stat.version.cast_unsigned() } else { 0 }
}

fn step_count(entry: &Entry, aspects: Aspects) -> u64 {
    u64::from(counter_steps(entry, aspects)) + u64::from(version_steps(entry, aspects))
}

/// Whether `acl` is known, and does not let everyone delete children.
fn restricts_deletes(acl: &[Acl]) -> bool {
    !acl.is_empty() && !acl.iter().any(|it| it.scheme == "world" && it.perms.has(Perms::DELETE))
}

fn check_movable(entry: &Entry) -> Result<()> {
    if entry.stat.is_ephemeral() {
        let err = Error::new(OPERATION, &entry.path, ErrorKind::BadArguments);
        return Err(err.with_detail("it is ephemeral, and cannot be moved; stop its owner"));
    }
    hidden_acl(entry).map_or(Ok(()), Err)
}

/// Fails if a node has changed since it was read. A delete would only notice a new data version.
async fn check_unchanged(
    conn: &dyn Conn,
    pin: &TreePin,
    originals: &[Original],
    aspects: Aspects,
) -> Result<()> {
    let Some((first, _)) = originals.first() else { return Ok(()) };
    let state = |stat: &Stat| {
        let counter = aspects.counters.then(|| stat.next_sequence());
        (stat.czxid, stat.mzxid, stat.aversion, counter)
    };
    let reads = originals.iter().map(|(path, _)| Read::Exists(path.clone())).collect();
    pin.sync(conn, first).await?;
    let mut reader = BatchReader::new(conn, reads, Window::BULK);
    let mut originals = originals.iter();
    while let Some(batch) = reader.next().await {
        for (reply, (path, before)) in batch.replies?.into_iter().zip(&mut originals) {
            match reply? {
                ReadReply::Exists(Some(now)) if state(&now) == state(before) => {}
                ReadReply::Exists(None) => return Err(deleted(path.as_str())),
                _ => return Err(changed(path.as_str())),
            }
        }
    }
    Ok(())
}

fn delete_op((path, stat): &Original) -> MultiOp {
    MultiOp::Delete { path: path.clone(), version: Version::Exact(stat.version) }
}

/// Explains the failure of a delete among `ops`.
fn delete_error(err: Error, ops: &[MultiOp]) -> Error {
    let err = attribute_error(err, ops, OPERATION);
    match err.kind() {
        ErrorKind::BadVersion | ErrorKind::NotEmpty => changed(err.path()),
        ErrorKind::NoNode => deleted(err.path()),
        ErrorKind::NoAuth => err.with_detail("a move needs the permission DELETE on its parent"),
        _ => err,
    }
}

fn changed(path: &str) -> Error {
    Error::new(OPERATION, path, ErrorKind::Contended)
        .with_detail("another client changed it during the move; stop that client")
}

fn deleted(path: &str) -> Error {
    Error::new(OPERATION, path, ErrorKind::Contended).with_detail(
        "another client deleted it during the move; stop that client, and delete any copy of this node",
    )
}
