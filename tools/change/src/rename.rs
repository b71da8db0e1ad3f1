//! Plans the move of a subtree: a copy, and the deletes of its originals.
//!
//! Both come from one reading of the source, so a node is deleted only at the version that the target has a copy of.
//! A client that writes to the source wins the race, and the move is rolled back.

use std::collections::HashSet;

use zkcells::tree::{Entry, Pair};
use zkcells::{Acl, Conn, ConnExt as _, Error, ErrorKind, MultiOp, Perms, Result, Version, ZkPath};
use zkcells_data::sources::{Subtree, scope_without_reserved};

use crate::copy::plan_copy;
use crate::origins::Origins;
use crate::rollout::{Edit, Plan, Removal, add_acls_to_deletes, operations};
use crate::sync::probe::rejection;
use crate::sync::{PlannedSync, SyncOptions, Visitor, overlap};

/// The largest transaction. Its reply and its log record are larger, and must fit `jute.maxbuffer`, too.
const MAX_TRANSACTION_BYTES: usize = 512 << 10;

const OPERATION: &str = "rename";

/// The result of [`plan_rename`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PlannedRename {
    /// The edits for the target.
    pub copy: PlannedSync,
    /// What the originals allow.
    pub origins: Origins,
    /// The edits for the source. They follow `copy`, in a plan that [is a move](Plan::is_move).
    pub deletes: Plan,
    /// The number of nodes whose data version is above 0, and is not kept.
    pub reset_versions: usize,
}

/// Returns the edits that move `source` to `target`, which must not exist.
///
/// - The copy is made as by [`plan_sync`](crate::plan_sync). Times and zxids are new.
/// - If the source is a whole ensemble or cell, the target may be inside it, as for a new chroot. The target,
///   its ancestors, and the excluded subtrees of `source` stay where they are.
/// - A node that another client creates or sets in the source is never lost.
///
/// A delete can only check the data version. All other changes are checked one round trip earlier. In that
/// time, a new ACL, a raised counter, or a node that is replaced by one of the same version goes unnoticed.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_data::sources::Subtree;
/// use zkcells_change::rollout::Plan;
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/old/motd": "hello"}"#)?.connect();
/// let old = Subtree::at(&conn, "/old")?;
/// let new = Subtree::at(&conn, "/new")?;
/// let mut planned = zkcells_change::plan_rename(&old, &new, &Default::default(), &mut |_| Ok(())).await?;
/// let mut plan = Plan::default();
/// planned.copy.add_to(&mut plan)?;
/// plan.append(planned.deletes);
/// plan.is_move = true;
/// assert!(zkcells_change::as_transaction(&plan).is_some());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NodeExists` if the target exists, and `NoNode` if the source does not.
/// - `BadArguments` if the trees overlap, a tree has several roots, or the source has an ephemeral node.
/// - `NoAuth` if a part of the source cannot be read or copied. With [`Aspects::acl`](zkcells::tree::Aspects::acl), also
///   if it cannot be deleted, except in a dry run.
/// - `TooLarge` if a node does not fit into the target.
///
/// # Cancel safety
///
/// See [`plan_sync`](crate::plan_sync).
#[doc(alias = "mv", alias = "move")]
pub async fn plan_rename(
    source: &Subtree<'_>,
    target: &Subtree<'_>,
    options: &SyncOptions,
    visit: Visitor<'_>,
) -> Result<PlannedRename> {
    plan(source, target, options, visit).await.map_err(|err| err.with_op(OPERATION))
}

async fn plan(
    source: &Subtree<'_>,
    target: &Subtree<'_>,
    options: &SyncOptions,
    visit: Visitor<'_>,
) -> Result<PlannedRename> {
    let to = target.scope.top();
    if source.scope.roots.len() != 1 || target.scope.roots.len() != 1 {
        let err = Error::new(OPERATION, to, ErrorKind::BadArguments);
        return Err(err.with_detail("each tree must have one root; move one at a time"));
    }
    let conn = source.conn;
    let mut source = Subtree { conn, scope: scope_without_reserved(source).await? };
    let (synced, stat) = tokio::join!(target.conn.sync(&to), target.conn.exists(&to));
    if stat?.is_some() {
        return Err(Error::new(OPERATION, to, ErrorKind::NodeExists));
    }
    synced?;
    let inside = overlap::target_inside(&source, target).await?;
    source.scope.excluded.extend(inside);

    let mut originals = Originals::default();
    if let Some(parent) = source.scope.top().parent() {
        // An ACL that cannot be read counts as restrictive.
        let (acl, _) = conn.acl(&parent).await.unwrap_or_default();
        originals.ancestors.push((parent, acl));
    }
    let mut reset_versions = 0;
    let mut add = |pair: &Pair| {
        if pair.target.is_some() {
            return Err(Error::new(OPERATION, &pair.path, ErrorKind::NodeExists));
        }
        if let Some(node) = &pair.source {
            let is_kept = options.aspects.versions.include(node);
            reset_versions += usize::from(node.stat.version != 0 && !is_kept);
            originals.add(node, &source.scope.excluded)?;
        }
        visit(pair)
    };
    let options = SyncOptions { keep_extra: true, ..options.clone() };
    let (copy, origins) = plan_copy(&source, target, &options, &mut add).await?;
    if let Some(why) = copy.skipped.first() {
        return Err(why.clone());
    }
    let mut deletes = originals.removal.finish();
    if !options.aspects.acl {
        deletes = add_acls_to_deletes(conn, deletes).await?;
    } else if !options.dry_run {
        check_deletable(conn, originals.to_probe).await?;
    }
    Ok(PlannedRename { copy, origins, deletes, reset_versions })
}

/// The nodes of the source that are deleted.
#[derive(Default)]
struct Originals {
    removal: Removal,
    /// The ancestors of the current node, with their ACLs.
    ancestors: Vec<(ZkPath, Vec<Acl>)>,
    /// One child for each ACL that does not let everyone delete children.
    to_probe: Vec<ZkPath>,
    probed_acls: HashSet<Vec<Acl>>,
}

impl Originals {
    /// Plans the delete of the next `node` of a depth-first scan, unless it is `/` or contains an `excluded` subtree.
    fn add(&mut self, node: &Entry, excluded: &[ZkPath]) -> Result<()> {
        let Entry { path, stat, acl, .. } = node;
        if stat.is_ephemeral() {
            let err = Error::new(OPERATION, path, ErrorKind::BadArguments);
            return Err(err.with_detail("it is ephemeral, and cannot be moved; stop its owner"));
        }
        while self.ancestors.pop_if(|(ancestor, _)| !path.is_in(ancestor)).is_some() {}
        if !path.is_root() && !excluded.iter().any(|kept| kept.is_in(path)) {
            let needs_probe = self.ancestors.last().is_some_and(|(_, acl)| {
                let is_open =
                    acl.iter().any(|it| it.scheme == "world" && it.perms.has(Perms::DELETE));
                !is_open && self.probed_acls.insert(acl.clone())
            });
            self.to_probe.extend(needs_probe.then(|| path.clone()));
            self.removal.add(node.clone());
        }
        if stat.num_children > 0 {
            self.ancestors.push((path.clone(), acl.clone()));
        }
        Ok(())
    }
}

/// Fails if the session may not delete one of `nodes`.
async fn check_deletable(conn: &dyn Conn, nodes: Vec<ZkPath>) -> Result<()> {
    for path in nodes {
        // Servers check the permission first. A node cannot be deleted twice, so this never changes anything.
        let delete = MultiOp::delete(path.clone(), Version::Exact(i32::MAX));
        if rejection(conn, vec![delete; 2]).await?.kind() == ErrorKind::NoAuth {
            let err = Error::new(OPERATION, path, ErrorKind::NoAuth);
            return Err(err.with_detail("a move needs the permission DELETE on its parent"));
        }
    }
    Ok(())
}

/// Returns the move `plan`, which is in one cell, as one transaction.
///
/// Returns `None` if it changes ACLs, or if its writes have more than 512 KiB.
pub fn as_transaction(plan: &Plan) -> Option<Plan> {
    let mut edits = Vec::new();
    let mut room = MAX_TRANSACTION_BYTES;
    for edit in plan.edits() {
        let edit = edit.ok().filter(|edit| !matches!(edit, Edit::SetAcl { .. }))?;
        for op in operations(&edit) {
            room = room.checked_sub(op.wire_size())?;
        }
        edits.push(edit);
    }
    let mut transaction = Plan::transaction(edits);
    transaction.is_move = true;
    Some(transaction)
}
