//! Finds out whether a write was applied after its reply was lost.
//!
//! `ZkConn` and `MemoryConn` call `resolve` after a reconnect. It reads the affected nodes and returns a
//! `WriteOutcome`.
//!
//! The check runs after the quorum has committed something newer. So nothing that an earlier connection of
//! the session sent can still be applied. ZooKeeper has two exceptions: `ZkConn` avoids one when it chooses a
//! server (see `Avoided`), and `late_copy` describes the other.
//!
//! The checks compare zxids with `zxid_before`, the highest zxid seen when the write was sent. A node whose
//! `mzxid` is not higher was not set by the write. A parent whose `pzxid` is not higher got no child from it.
//!
//! A *late copy* is the first attempt of a write, which a follower may still forward after the check. The *id* of a
//! create is a unique text in the node's name or data, by which its creator recognizes the node.

use super::late_copy::{IssuingSession, LateCopy};
use super::node_batch::NodeBatch;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    CallKind, CreateOptions, ErrorKind, MultiOp, MultiReply, Op, Reply, Request, Result, Stat,
    Version, ZkPath,
};

/// How many operations of a multi, or candidates for a sequential node, are read together.
const BATCH_LEN: usize = 32;

/// The outcome of a write, or of one operation.
#[derive(Debug)]
pub(crate) enum WriteOutcome<T = Reply> {
    /// It was applied; this is its result.
    Applied(T),
    /// It was not applied, so it can be sent again.
    NotApplied,
    /// It may have been applied, or a late copy may still be, but it is safe to send again.
    Repeatable,
    /// The servers cannot tell. The text describes what they show.
    Unknown(String),
}

/// The outcome of one operation. If it created a node, with its path and stat.
type OpOutcome = WriteOutcome<(ZkPath, Stat)>;

/// Finds out whether `request` was applied, by reading through `conn`.
///
/// `zxid_before` is the highest zxid that was seen when the request was sent, or `i64::MIN` if that session has ended.
/// `issuer` describes that session.
///
/// # Errors
///
/// The errors of `conn`, except `NoNode`.
pub(crate) async fn resolve(
    conn: &dyn Conn,
    request: &Request,
    issuer: IssuingSession,
    zxid_before: i64,
    late_copy: LateCopy,
) -> Result<WriteOutcome> {
    let outcome = resolve_by_evidence(conn, request, zxid_before, late_copy).await;
    let is_inconclusive = match &outcome {
        Ok(WriteOutcome::Applied(_) | WriteOutcome::NotApplied) => false,
        Ok(WriteOutcome::Repeatable | WriteOutcome::Unknown(_)) => true,
        Err(err) => err.kind() == ErrorKind::NoAuth,
    };
    if !is_inconclusive || !CallKind::of(request).rules().may_repeat {
        return outcome;
    }
    // A later session may be on another ensemble, whose nodes prove nothing.
    let has_session_ended = zxid_before == i64::MIN;
    if has_session_ended || !matches!(request.op, Op::Create { .. } | Op::Delete { .. }) {
        return Ok(WriteOutcome::Repeatable);
    }
    // A second create or delete would be rejected. So the write counts as applied if the node is as it should be, even
    // if another client has caused that.
    if matches!(request.op, Op::Delete { .. }) {
        return resolve_idempotent_delete(conn, &request.path, issuer, zxid_before).await;
    }
    let has_expected_owner = |stat: &Stat, options: &CreateOptions| {
        let owner = stat.is_ephemeral().then_some(stat.ephemeral_owner);
        owner == options.mode.is_ephemeral().then_some(issuer.session)
    };
    Ok(match (&request.op, conn.get_opt(&request.path).await) {
        (Op::Create { data, options }, Ok(Some(node)))
            if node.data == *data
                && node.stat.czxid > zxid_before
                && has_expected_owner(&node.stat, options) =>
        {
            let stat = at_creation(&node.stat, data);
            WriteOutcome::Applied(Reply::Created(request.path.clone(), stat))
        }
        (_, Err(err)) if err.kind() != ErrorKind::NoAuth => return Err(err),
        _ => WriteOutcome::Repeatable,
    })
}

/// Allows a second delete of `path`, unless another client may have replaced an ephemeral node of `issuer` there.
async fn resolve_idempotent_delete(
    conn: &dyn Conn,
    path: &ZkPath,
    issuer: IssuingSession,
    zxid_before: i64,
) -> Result<WriteOutcome> {
    let may_be_successor = match conn.exists(path).await {
        Ok(None) => return Ok(WriteOutcome::Applied(Reply::Done)),
        Ok(Some(stat)) => {
            // After a create with an unknown outcome, a session can own a node without knowing it.
            let may_have_owned =
                issuer.needs_own_node || (issuer.may_be_upgraded && stat.is_ephemeral());
            may_have_owned && stat.ephemeral_owner != issuer.session && stat.czxid > zxid_before
        }
        Err(err) if err.kind() == ErrorKind::NoAuth => issuer.needs_own_node,
        Err(err) => return Err(err),
    };
    Ok(if may_be_successor {
        WriteOutcome::Unknown("the node may belong to another client now".into())
    } else {
        WriteOutcome::Repeatable
    })
}

/// Like [`resolve`], for a write that must not be applied twice.
async fn resolve_by_evidence(
    conn: &dyn Conn,
    request: &Request,
    zxid_before: i64,
    late_copy: LateCopy,
) -> Result<WriteOutcome> {
    // Checks change nothing and can be repeated.
    if request.only_checks() {
        return Ok(WriteOutcome::NotApplied);
    }
    // The version is read before the outcome. In the other order, a late copy that arrives between the two reads would
    // look like a write that was not applied and no longer can be.
    let guard = match late_copy {
        LateCopy::Impossible => return resolve_so_far(conn, request, zxid_before).await,
        LateCopy::Possible => version_guard(conn, request).await?,
    };
    Ok(match (resolve_so_far(conn, request, zxid_before).await?, guard) {
        // A retry is safe, because only one of the two copies can use up the version.
        (WriteOutcome::NotApplied, VersionGuard::Open) => WriteOutcome::Repeatable,
        // Nothing would keep both the late copy and a retry from being applied.
        (WriteOutcome::NotApplied | WriteOutcome::Repeatable, VersionGuard::None) => {
            WriteOutcome::Unknown(
                "it shows no effect yet, but servers with local sessions can still apply it".into(),
            )
        }
        (outcome, _) => outcome,
    })
}

/// How an expected version keeps two copies of a write from both being applied.
enum VersionGuard {
    /// The write uses up no version.
    None,
    /// The first copy to arrive uses up the version.
    Open,
    /// The version is used up, so no copy can be applied any more.
    Passed,
}

/// Finds out whether an expected version in `request` allows at most one of its copies to be applied.
async fn version_guard(conn: &dyn Conn, request: &Request) -> Result<VersionGuard> {
    let condition = match &request.op {
        Op::Set { version: Version::Exact(expected), .. } => Some((&request.path, *expected)),
        Op::SetAcl { version: Version::Exact(_), .. } => return Ok(VersionGuard::Open),
        Op::Multi(ops) => ops.iter().find_map(|op| match op {
            MultiOp::Set { path, version: Version::Exact(expected), .. }
                if is_set_once(ops, path) =>
            {
                Some((path, *expected))
            }
            _ => None,
        }),
        _ => None,
    };
    let Some((path, expected)) = condition else { return Ok(VersionGuard::None) };
    Ok(match unless_denied(conn.exists(path).await)?.flatten() {
        Some(stat) if stat.version.wrapping_sub(expected) > 0 => VersionGuard::Passed,
        Some(_) => VersionGuard::Open,
        None => VersionGuard::None,
    })
}

/// Finds out whether `request` has been applied until now.
async fn resolve_so_far(
    conn: &dyn Conn,
    request: &Request,
    zxid_before: i64,
) -> Result<WriteOutcome> {
    let is_single_write = match &request.op {
        // Checks and the retryable prefix can be repeated, so they do not count.
        Op::Multi(ops) => {
            let asked = ops.iter().skip(request.ownership.retryable_prefix);
            asked.filter(|op| !matches!(op, MultiOp::Check { .. })).count() == 1
        }
        _ => true,
    };
    let owner = request.session.filter(|_| request.delete_if_abandoned);
    let retryable_prefix = request.ownership.retryable_prefix;
    let nodes = NodeBatch::new(conn);
    let must_find = request.delete_if_abandoned;
    let may_recreate = is_single_write && request.delete_if_abandoned;
    let mut resolver =
        Resolver { nodes, zxid_before, must_find, may_recreate, retryable_prefix, owner };
    let path = &request.path;
    let step = match &request.op {
        Op::Create { data, options } => resolver.create(path, data, options).await?,
        Op::Set { data, version } => resolver.set(path, data, *version).await?,
        Op::Delete { .. } => resolver.delete(path).await?,
        Op::SetAcl { version, .. } => resolver.set_acl(path, *version).await?,
        Op::Multi(ops) => return resolver.multi(ops).await,
        op => OpOutcome::Unknown(format!("the outcome of {} cannot be checked", op.name())),
    };
    Ok(match step {
        OpOutcome::Applied((path, stat)) => WriteOutcome::Applied(Reply::Created(path, stat)),
        OpOutcome::NotApplied => WriteOutcome::NotApplied,
        OpOutcome::Repeatable => WriteOutcome::Repeatable,
        OpOutcome::Unknown(seen) => WriteOutcome::Unknown(seen),
    })
}

/// The context for resolving one write: the nodes as they are now, and the last zxid before the write.
struct Resolver<'a> {
    nodes: NodeBatch<'a>,
    zxid_before: i64,
    /// Whether a created node is sought among all its siblings. The node of a recipe would otherwise block other clients.
    must_find: bool,
    /// Whether the write only creates a node that is deleted if abandoned. If another client has deleted that ephemeral
    /// node, a new one just replaces it. Any other node may have been consumed, so it must not be created twice.
    may_recreate: bool,
    /// How many operations at the start may be applied twice.
    retryable_prefix: usize,
    /// The session of a write that creates the node of a recipe.
    owner: Option<i64>,
}

impl Resolver<'_> {
    /// Reads together what the checks of `ops` will ask for.
    async fn read_ahead(&mut self, ops: &[MultiOp]) {
        let mut paths = Vec::new();
        for op in ops {
            match op {
                MultiOp::Create { path, options, .. } if options.mode.is_sequential() => {
                    paths.push(parent_of(path));
                    // An error is ignored here, because the check of this operation gets it again.
                    if has_id_in_name(path, options) {
                        paths.extend(self.candidates(path).await.unwrap_or_default());
                    }
                }
                MultiOp::Create { path, .. } | MultiOp::Delete { path, .. } => {
                    paths.extend([parent_of(path), path.clone()]);
                }
                MultiOp::Set { path, .. } => paths.push(path.clone()),
                MultiOp::Check { .. } => {}
            }
        }
        self.nodes.read(paths).await;
    }

    /// Lists the nodes that a sequential create of `prefix` may have made.
    async fn candidates(&mut self, prefix: &ZkPath) -> Result<Vec<ZkPath>> {
        let parent = parent_of(prefix);
        let names = self.nodes.children(&parent).await?;
        let numbered =
            names.iter().filter(|name| name.strip_prefix(prefix.name()).is_some_and(is_sequence));
        Ok(numbered.map(|name| parent.child(name)).collect())
    }

    /// Whether a node with the data `found` is the result of a create with `data` and `id`.
    ///
    /// The id alone is no proof, because it may be a part of another client's id.
    fn has_id_in_data(&self, found: &[u8], stat: &Stat, data: &[u8], id: &str) -> bool {
        contains(found, id) && (found == data || self.owner == Some(stat.ephemeral_owner))
    }

    /// The outcome of a create whose node is missing, although its parent has changed.
    fn missing(&self, options: &CreateOptions) -> OpOutcome {
        if self.may_recreate && options.mode.is_ephemeral() && options.id.is_some() {
            OpOutcome::Repeatable
        } else {
            OpOutcome::Unknown("there is no node now".into())
        }
    }

    /// Whether the parent of `path` is known to have neither gained nor lost a child since the write was sent.
    async fn is_parent_unchanged(&self, path: &ZkPath) -> Result<bool> {
        let parent = parent_of(path);
        let stat = unless_denied(self.nodes.stat(&parent).await)?.flatten();
        // Once the sequence counter is exhausted, a new child no longer changes `pzxid`.
        Ok(stat.is_some_and(|stat| stat.pzxid <= self.zxid_before && stat.sequences_left() > 0))
    }

    async fn create(
        &mut self,
        path: &ZkPath,
        data: &[u8],
        options: &CreateOptions,
    ) -> Result<OpOutcome> {
        if self.is_parent_unchanged(path).await? {
            return Ok(OpOutcome::NotApplied);
        }
        if options.mode.is_sequential() {
            return self.create_sequential(path, data, options).await;
        }
        let Some(stat) = self.nodes.stat(path).await? else {
            return Ok(self.missing(options));
        };
        // The node is older than the write, so the create cannot have succeeded.
        if stat.czxid <= self.zxid_before {
            return Ok(OpOutcome::NotApplied);
        }
        let owner = self.owner.filter(|_| options.mode.is_ephemeral());
        // Two processes can write the same data, but not in the same session.
        if owner.is_some_and(|owner| owner != stat.ephemeral_owner) {
            return Ok(OpOutcome::Unknown("the node belongs to another client now".into()));
        }
        let applied = |stat| OpOutcome::Applied((path.clone(), at_creation(stat, data)));
        if has_id_in_name(path, options) {
            return Ok(applied(&stat));
        }
        let Some((found, stat)) = self.nodes.data(path).await? else {
            return Ok(OpOutcome::Unknown("the node cannot be read".into()));
        };
        Ok(match &options.id {
            Some(id) if self.has_id_in_data(&found, &stat, data, id) => applied(&stat),
            // Our node may have existed before the current node.
            Some(_) => OpOutcome::Unknown("the node belongs to another client now".into()),
            None if found == data && owner.is_some() => applied(&stat),
            // Without an id or an owner, another client may have created the same node.
            None if found == data => {
                OpOutcome::Unknown("there is a node with the same data".into())
            }
            None => OpOutcome::Unknown("there is a node with different data".into()),
        })
    }

    async fn create_sequential(
        &mut self,
        path: &ZkPath,
        data: &[u8],
        options: &CreateOptions,
    ) -> Result<OpOutcome> {
        let Some(id) = &options.id else {
            return Ok(OpOutcome::Unknown("its sequence number is not known".into()));
        };
        let candidates = match self.candidates(path).await {
            Err(err) if err.kind() == ErrorKind::NoNode => {
                return Ok(OpOutcome::Unknown("the parent is gone".into()));
            }
            candidates => candidates?,
        };
        let mut may_be_ours = false;
        // Our node is probably among the newest.
        for batch in candidates.rchunks(BATCH_LEN) {
            // The id in the name is enough, even if the data is unreadable.
            let is_named = has_id_in_name(path, options);
            if !is_named {
                self.nodes.read(batch.to_vec()).await;
            }
            let mut older = 0;
            let mut denied = 0;
            for found in batch.iter().rev() {
                let Some(stat) = unless_denied(self.nodes.stat(found).await)? else {
                    // It may be ours. The search goes on, because a readable node may turn out to be.
                    denied += 1;
                    may_be_ours = true;
                    continue;
                };
                let Some(stat) = stat else { continue };
                if stat.czxid <= self.zxid_before {
                    older += 1;
                    continue;
                }
                let applied = OpOutcome::Applied((found.clone(), at_creation(&stat, data)));
                if is_named {
                    return Ok(applied);
                }
                match self.nodes.data(found).await? {
                    Some((text, stat)) if self.has_id_in_data(&text, &stat, data, id) => {
                        return Ok(applied);
                    }
                    // The data may have had the id before it was changed.
                    Some((_, stat)) => may_be_ours |= stat.mzxid != stat.czxid,
                    // An unreadable node may have the id in its data.
                    None => may_be_ours = true,
                }
            }
            // This proves nothing, because a name can be given by hand, and the counter can overflow.
            if older > 0 && older + denied == BATCH_LEN && !self.must_find {
                return Ok(OpOutcome::Unknown("none of the newest nodes shows its id".into()));
            }
        }
        Ok(if may_be_ours {
            OpOutcome::Unknown(
                "a new node may be ours, but is unreadable or does not show its id".into(),
            )
        } else {
            self.missing(options)
        })
    }

    async fn set(&self, path: &ZkPath, data: &[u8], version: Version) -> Result<OpOutcome> {
        let Some((found, stat)) = self.nodes.data(path).await? else {
            return Ok(OpOutcome::Unknown("the node is gone, or cannot be read".into()));
        };
        if stat.mzxid <= self.zxid_before {
            return Ok(OpOutcome::NotApplied);
        }
        // A node that was created again has started at version 0, so its version proves nothing.
        let same_node = stat.czxid <= self.zxid_before;
        Ok(match version {
            Version::Exact(expected) if same_node && stat.version == expected => {
                OpOutcome::NotApplied
            }
            // Only one write creates the next version of a node, and it was not ours.
            Version::Exact(expected)
                if same_node && stat.version == expected.wrapping_add(1) && found != data =>
            {
                OpOutcome::NotApplied
            }
            // Equal data is no proof, because another client may have written the same.
            _ if found == data => {
                OpOutcome::Unknown(format!("version {} has the same data", stat.version))
            }
            _ => OpOutcome::Unknown(format!("version {} has different data", stat.version)),
        })
    }

    async fn delete(&self, path: &ZkPath) -> Result<OpOutcome> {
        Ok(match self.nodes.stat(path).await? {
            Some(stat) if stat.czxid <= self.zxid_before => OpOutcome::NotApplied,
            Some(_) => OpOutcome::Unknown("there is a node, which may be a new one".into()),
            None if self.is_parent_unchanged(path).await? => OpOutcome::NotApplied,
            None => OpOutcome::Unknown("there is no node now".into()),
        })
    }

    async fn set_acl(&self, path: &ZkPath, version: Version) -> Result<OpOutcome> {
        let stat = self.nodes.stat(path).await?;
        Ok(match (stat, version) {
            (Some(stat), Version::Exact(expected))
                if stat.czxid <= self.zxid_before && stat.aversion == expected =>
            {
                OpOutcome::NotApplied
            }
            (Some(stat), _) => OpOutcome::Unknown(format!("the ACL version is {}", stat.aversion)),
            (None, _) => OpOutcome::Unknown("the node is gone".into()),
        })
    }

    /// The outcome of a transaction. If it is known for one operation, it is known for all.
    async fn multi(&mut self, ops: &[MultiOp]) -> Result<WriteOutcome> {
        let mut seen = String::new();
        for (index, op) in ops.iter().enumerate() {
            self.read_ahead(batch_starting_at(ops, index)).await;
            let step = match op {
                MultiOp::Create { path, data, options } => self.create(path, data, options).await,
                MultiOp::Set { path, data, version } => self.set(path, data, *version).await,
                MultiOp::Delete { path, .. } => self.delete(path).await,
                MultiOp::Check { .. } => continue,
            };
            let denied = || OpOutcome::Unknown("it cannot be read".into());
            let step = unless_denied(step)?.unwrap_or_else(denied);
            match step {
                OpOutcome::NotApplied => return Ok(WriteOutcome::NotApplied),
                OpOutcome::Applied(created) => {
                    return self.applied_multi(ops, index, created).await;
                }
                OpOutcome::Repeatable => return Ok(WriteOutcome::Repeatable),
                OpOutcome::Unknown(what) => seen = format!("{}: {what}", op.path()),
            }
        }
        Ok(WriteOutcome::Unknown(seen))
    }

    /// The reply to a multi whose operation number `found` has `created` a node, as far as the servers still show it.
    async fn applied_multi(
        &mut self,
        ops: &[MultiOp],
        found: usize,
        created: (ZkPath, Stat),
    ) -> Result<WriteOutcome> {
        let zxid = created.1.czxid;
        let mut replies = Vec::with_capacity(ops.len());
        for (index, op) in ops.iter().enumerate() {
            self.read_ahead(batch_starting_at(ops, index)).await;
            replies.push(match op {
                _ if index == found => {
                    MultiReply::Created { path: created.0.clone(), stat: Some(created.1) }
                }
                MultiOp::Create { path, data, options } => {
                    match unless_denied(self.create(path, data, options).await)? {
                        Some(OpOutcome::Applied((path, stat))) => {
                            MultiReply::Created { path, stat: Some(stat) }
                        }
                        _ if index < self.retryable_prefix => MultiReply::Checked,
                        _ if options.mode.is_sequential() => {
                            let lost = "it was applied, but a sequence number is not known";
                            return Ok(WriteOutcome::Unknown(lost.into()));
                        }
                        _ => MultiReply::Created { path: path.clone(), stat: None },
                    }
                }
                MultiOp::Set { path, .. } => {
                    match unless_denied(self.nodes.stat(path).await)?.flatten() {
                        // Another client's version is not ours: a caller who used it would overwrite
                        // that client's data.
                        Some(stat) if stat.mzxid == zxid && is_set_once(ops, path) => {
                            MultiReply::Set(stat)
                        }
                        _ if index < self.retryable_prefix => MultiReply::Checked,
                        _ => {
                            let lost = format!(
                                "it was applied, but the resulting stat of {path} is not known"
                            );
                            return Ok(WriteOutcome::Unknown(lost));
                        }
                    }
                }
                MultiOp::Delete { .. } => MultiReply::Deleted,
                MultiOp::Check { .. } => MultiReply::Checked,
            });
        }
        Ok(WriteOutcome::Applied(Reply::Multi(replies)))
    }
}

/// Turns `NoAuth` into `None`, because other nodes may still show the outcome.
///
/// Since ZooKeeper 3.8.4 and 3.9.2, even the stat of a node needs the `READ` permission.
fn unless_denied<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the batch of `ops` that starts at `index`; it is empty if `index` is inside a batch.
fn batch_starting_at(ops: &[MultiOp], index: usize) -> &[MultiOp] {
    let batch = ops.chunks(BATCH_LEN).nth(index / BATCH_LEN);
    batch.filter(|_| index.is_multiple_of(BATCH_LEN)).unwrap_or_default()
}

/// Whether a multi sets `path` once and does not delete it.
fn is_set_once(ops: &[MultiOp], path: &ZkPath) -> bool {
    let touches = |op: &&MultiOp| {
        matches!(op, MultiOp::Set { .. } | MultiOp::Delete { .. }) && op.path() == path
    };
    ops.iter().filter(touches).count() == 1
}

/// The stat that a node had when it was created with `data`.
fn at_creation(stat: &Stat, data: &[u8]) -> Stat {
    Stat {
        czxid: stat.czxid,
        mzxid: stat.czxid,
        pzxid: stat.czxid,
        ctime: stat.ctime,
        mtime: stat.ctime,
        ephemeral_owner: stat.ephemeral_owner,
        data_length: i32::try_from(data.len()).unwrap_or(i32::MAX),
        ..Stat::default()
    }
}

/// The parent of `path`, also for the prefix of a sequential node.
fn parent_of(path: &ZkPath) -> ZkPath {
    path.parent().unwrap_or_else(ZkPath::root)
}

fn has_id_in_name(path: &ZkPath, options: &CreateOptions) -> bool {
    options.id.as_deref().is_some_and(|id| path.name().contains(id))
}

/// Whether `text` is a number as servers append it to the name of a sequential node.
fn is_sequence(text: &str) -> bool {
    text.parse::<i32>().is_ok_and(|number| format!("{number:010}") == text)
}

fn contains(data: &[u8], id: &str) -> bool {
    data.windows(id.len().max(1)).any(|window| window == id.as_bytes())
}
