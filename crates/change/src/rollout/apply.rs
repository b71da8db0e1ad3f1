//! Applies the edits of one cell: compares its nodes with the plan, and then writes one transaction at a time.

use std::collections::HashMap;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use zkcells::tree::{Entry, ensure_path};
use zkcells::unstable::if_exists;
use zkcells::unstable::tree::{Batch, TreePin, attribute_error, get_all};
use zkcells::{
    Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, MultiOp, Result, Version, ZkPath,
};

use super::progress::{CellProgress, is_as_planned, is_half_created, is_result_of};
use super::{Edit, EditState, OPERATION, Receipt, Supervisor};
use crate::sync::SyncOptions;
use crate::sync::writer::{SyncWriter, VersionRaise, create_large};

/// How often a cell is read and written again after lost replies.
pub(super) const MAX_ROUNDS: usize = 4;
/// How many ACLs are read or written at the same time. ZooKeeper cannot batch these requests.
pub(super) const MAX_CONCURRENT_ACLS: usize = 256;

/// Returns the present node of each edit, after all writes that the ensemble has committed.
///
/// It has the ACL for `SetAcl`, and the data otherwise. The outer error is for an unreachable cell.
pub(super) async fn read(conn: &dyn Conn, edits: &[&Edit]) -> Result<Vec<Result<Option<Entry>>>> {
    let Some(first) = edits.first() else { return Ok(Vec::new()) };
    let is_acl = |edit: &Edit| matches!(edit, Edit::SetAcl { .. });
    let paths =
        |acl| edits.iter().filter(move |edit| is_acl(edit) == acl).map(|edit| edit.path().clone());
    // The reads are queued behind the sync, so that it costs no round trip of its own.
    let synced = conn.sync(first.path());
    let with_data: Vec<_> = paths(false).collect();
    let with_acl: Vec<_> = paths(true).map(|path| read_acl(conn, path)).collect();
    let (synced, nodes, acls) = tokio::join!(
        synced,
        get_all(conn, &with_data),
        stream::iter(with_acl).buffered(MAX_CONCURRENT_ACLS).collect::<Vec<_>>()
    );
    synced?;
    let mut nodes = nodes.into_iter();
    let mut acls = acls.into_iter();
    let mut all = Vec::new();
    for edit in edits {
        let reply = if is_acl(edit) { acls.next() } else { nodes.next() };
        match reply.unwrap_or_else(|| Err(Error::unexpected_reply(OPERATION, edit.path()))) {
            Err(err) if err.is_unavailable() => return Err(err),
            reply => all.push(if_exists(reply)),
        }
    }
    Ok(all)
}

pub(super) async fn read_acl(conn: &dyn Conn, path: ZkPath) -> Result<Entry> {
    let (acl, stat) = conn.acl(&path).await?;
    Ok(Entry::new(path, Bytes::new(), stat).with_acl(acl))
}

/// Finds out which edits in doubt were applied. Fails unless the nodes of all others are as planned.
pub(super) async fn compare(
    conn: &dyn Conn,
    edits: &[Edit],
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    let open = open_edits(edits, progress);
    let nodes = read(conn, &open.iter().map(|(_, edit)| *edit).collect::<Vec<_>>()).await?;
    let mut applied = Vec::new();
    let mut receipts = Vec::new();
    let mut conflict = None;
    let mut deleted_children: HashMap<ZkPath, i32> = HashMap::new();
    for ((index, edit), node) in open.into_iter().zip(nodes) {
        let node = node?;
        let node = node.as_ref();
        let is_in_doubt = progress.states.get(index) == Some(&EditState::InDoubt);
        let has_expired =
            node.is_none() && matches!(edit, Edit::Delete(it) if it.stat.is_ephemeral());
        if has_expired || (is_in_doubt && is_result_of(edit, node)) {
            applied.push(index);
            receipts.extend(match (edit, node) {
                (Edit::Create(_), Some(node)) => {
                    Some(Receipt::of_data(&node.path, node.stat.czxid, node.stat.version))
                }
                _ => Receipt::of_edit(edit),
            });
        } else if is_in_doubt
            && matches!((edit, node), (Edit::Create(new), Some(node)) if is_half_created(new, node))
        {
            // Sending it again makes the second write.
        } else if !is_as_planned(edit, node) {
            conflict.get_or_insert_with(|| changed_since_plan(edit, node));
        } else if let (Edit::Delete(_), Some(node)) = (edit, node) {
            if node.stat.num_children > deleted_children.get(&node.path).copied().unwrap_or(0) {
                let err = Error::new(OPERATION, &node.path, ErrorKind::NotEmpty);
                conflict.get_or_insert(err.with_detail("it has children that are not in the plan"));
            }
            if let Some(parent) = node.path.parent() {
                *deleted_children.entry(parent).or_default() += 1;
            }
        }
    }
    progress.keep(receipts, supervisor)?;
    progress.advance(applied, EditState::Applied, supervisor)?;
    conflict.map_or(Ok(()), Err)
}

fn open_edits<'a>(edits: &'a [Edit], progress: &CellProgress) -> Vec<(usize, &'a Edit)> {
    let is_open =
        |(index, _): &(usize, &Edit)| progress.states.get(*index) != Some(&EditState::Applied);
    edits.iter().enumerate().filter(is_open).collect()
}

fn changed_since_plan(edit: &Edit, node: Option<&Entry>) -> Error {
    let (kind, verb) = match (edit, node) {
        (Edit::Create(_), _) => (ErrorKind::NodeExists, "created"),
        (_, None) => (ErrorKind::NoNode, "deleted"),
        _ => (ErrorKind::BadVersion, "changed"),
    };
    Error::new(OPERATION, edit.path(), kind)
        .with_detail(format!("another client has {verb} it since the plan was made"))
}

/// Applies the edits that have not been applied.
pub(super) async fn write(
    conn: &dyn Conn,
    edits: &[Edit],
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    let mut fruitless_rounds = 0;
    loop {
        compare(conn, edits, progress, supervisor).await?;
        let open = open_edits(edits, progress);
        let Err(err) = write_open(conn, &open, progress, supervisor).await else { return Ok(()) };
        // A write whose reply was lost may still arrive. Sending it again settles that, because it is conditional:
        // only one of the two can succeed. An ephemeral node may have expired since it was read.
        let may_settle = progress.states.contains(&EditState::InDoubt)
            || err.kind() == ErrorKind::NoNode
            || (err.is_transient() && err.kind() != ErrorKind::NotSent);
        let has_advanced = open_edits(edits, progress).len() < open.len();
        fruitless_rounds = if has_advanced { 0 } else { fruitless_rounds + 1 };
        if !may_settle || fruitless_rounds == MAX_ROUNDS {
            return Err(err);
        }
    }
}

async fn write_open(
    conn: &dyn Conn,
    open: &[(usize, &Edit)],
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    let (indices, edits): (Vec<usize>, Vec<&Edit>) = open.iter().copied().unzip();
    let mut indices = indices.into_iter();
    for (number, group) in groups(&edits).into_iter().enumerate() {
        // The caller has just read the nodes of the first group.
        if number > 0
            && let Some(edit) = stale(conn, group).await?.first()
        {
            return Err(Error::new(OPERATION, edit.path(), ErrorKind::Contended));
        }
        let indices: Vec<_> = indices.by_ref().take(group.len()).collect();
        let is_new = |index: &usize| progress.states.get(*index) == Some(&EditState::Pending);
        let was_pending: Vec<bool> = indices.iter().map(is_new).collect();
        if let Err(err) = progress.advance(indices.clone(), EditState::InDoubt, supervisor) {
            let unsent = indices.iter().zip(was_pending).filter(|(_, was_pending)| *was_pending);
            progress.set_states(
                &unsent.map(|(index, _)| *index).collect::<Vec<_>>(),
                EditState::Pending,
            );
            return Err(err);
        }
        let results = send(conn, group).await;
        let mut applied = Vec::new();
        let mut refused = Vec::new();
        let mut receipts = Vec::new();
        let mut failure = None;
        for ((index, was_pending), result) in indices.into_iter().zip(was_pending).zip(results) {
            match result {
                Ok(receipt) => {
                    applied.push(index);
                    receipts.extend(receipt);
                }
                Err(err) => {
                    if was_pending && !err.may_have_applied() {
                        refused.push(index);
                    }
                    failure.get_or_insert(err);
                }
            }
        }
        // All three are noted in memory, even if the journal fails.
        let recorded = [
            progress.keep(receipts, supervisor),
            progress.advance(applied, EditState::Applied, supervisor),
            progress.advance(refused, EditState::Pending, supervisor),
        ];
        failure.map_or(Ok(()), Err)?;
        recorded.into_iter().collect::<Result<()>>()?;
    }
    Ok(())
}

/// Returns the edits of `group` whose nodes have changed since the plan. A version alone misses a node that is new.
pub(super) async fn stale<'a>(conn: &dyn Conn, group: &[&'a Edit]) -> Result<Vec<&'a Edit>> {
    let replaces =
        |edit: &&Edit| matches!(edit, Edit::Set { .. } | Edit::SetAcl { .. } | Edit::Delete(_));
    let edits: Vec<&Edit> = group.iter().copied().filter(replaces).collect();
    let nodes = read(conn, &edits).await?;
    // An earlier edit may have taken away the permission to read.
    let pairs = edits.into_iter().zip(nodes).filter_map(|(edit, node)| Some((edit, node.ok()?)));
    Ok(pairs
        .filter(|(edit, node)| !is_as_planned(edit, node.as_ref()))
        .map(|(edit, _)| edit)
        .collect())
}

/// Divides `edits` into runs that are sent together: a transaction, some ACLs, or one counter.
pub(super) fn groups<'a, 'b>(edits: &'a [&'b Edit]) -> Vec<&'a [&'b Edit]> {
    let mut groups = Vec::new();
    let mut rest = edits;
    while !rest.is_empty() {
        let acls = rest
            .iter()
            .take(MAX_CONCURRENT_ACLS)
            .take_while(|edit| matches!(edit, Edit::SetAcl { .. }));
        let mut batch = Batch::default();
        for op in rest.iter().map_while(|edit| operation(edit)) {
            if !batch.can_add(std::slice::from_ref(&op)) {
                break;
            }
            batch.extend([op]);
        }
        let (group, later) = rest.split_at(acls.count().max(batch.ops.len()).max(1));
        groups.push(group);
        rest = later;
    }
    groups
}

/// Returns `edit` as a part of a transaction, if it can be one.
fn operation(edit: &Edit) -> Option<MultiOp> {
    let path = edit.path().clone();
    match edit {
        Edit::Create(node) => {
            Some(MultiOp::Create { path, data: node.data.clone(), options: create_options(node) })
        }
        Edit::Set { before, data } => Some(MultiOp::Set {
            path,
            data: data.clone(),
            version: Version::Exact(before.stat.version),
        }),
        Edit::Delete(node) => {
            Some(MultiOp::Delete { path, version: Version::Exact(node.stat.version) })
        }
        _ => None,
    }
}

fn create_options(node: &Entry) -> CreateOptions {
    let mode =
        if node.stat.is_container() { Mode::Container } else { node.mode.unwrap_or_default() };
    CreateOptions::from(mode).with_acl(node.acl.clone())
}

/// Sends one of the [`groups`], and returns the result of each edit.
pub(super) async fn send(conn: &dyn Conn, group: &[&Edit]) -> Vec<Result<Option<Receipt>>> {
    let ops: Vec<MultiOp> = group.iter().filter_map(|edit| operation(edit)).collect();
    if let Some(Edit::Create(node)) = group.first()
        && let Err(err) = create_cell_root(conn, &node.path).await
    {
        return vec![Err(err); group.len()];
    }
    if ops.len() < 2 {
        let writes: Vec<_> = group.iter().map(|edit| send_one(conn, edit)).collect();
        return futures::future::join_all(writes).await;
    }
    match conn.multi(ops.clone()).await {
        Ok(replies) if replies.len() == group.len() => {
            // All nodes that one transaction creates have the same `czxid`, which its reply lacks.
            let czxid = match group.iter().find(|edit| matches!(edit, Edit::Create(_))) {
                Some(edit) => {
                    conn.exists(edit.path()).await.ok().flatten().map_or(0, |stat| stat.czxid)
                }
                None => 0,
            };
            let receipt = |edit: &&Edit| match edit {
                Edit::Create(node) => Some(Receipt::of_data(&node.path, czxid, 0)),
                edit => Receipt::of_edit(edit),
            };
            group.iter().map(receipt).map(Ok).collect()
        }
        Ok(_) => {
            vec![Err(Error::unexpected_reply(OPERATION, "").after_write_if(true)); group.len()]
        }
        Err(err) => vec![Err(attribute_error(err, &ops, OPERATION)); group.len()],
    }
}

/// Creates the node of a cell that has never been written, if `path` is directly below it. Plans leave it out.
async fn create_cell_root(conn: &dyn Conn, path: &ZkPath) -> Result<()> {
    let is_cell =
        |parent: &ZkPath| matches!(parent.components().collect::<Vec<_>>()[..], ["zk", _]);
    match path.parent().filter(is_cell) {
        Some(cell) if conn.exists(&cell).await?.is_none() => ensure_path(conn, cell).await,
        _ => Ok(()),
    }
}

async fn send_one(conn: &dyn Conn, edit: &Edit) -> Result<Option<Receipt>> {
    let path = edit.path();
    match edit {
        Edit::Create(node) => {
            let options = create_options(node);
            let stat = match conn.create(path, &node.data, &options).await {
                Err(err) if err.kind() == ErrorKind::TooLarge => {
                    return create_in_two_writes(conn, node).await.map(Some);
                }
                created => created?.1,
            };
            return Ok(Some(Receipt::of_data(path, stat.czxid, 0)));
        }
        Edit::Set { before, data } => {
            conn.set(path, data, Version::Exact(before.stat.version)).await?;
        }
        Edit::SetAcl { before, acl } => {
            conn.set_acl(path, acl.clone(), Version::Exact(before.stat.aversion)).await?;
        }
        Edit::Delete(node) => conn.delete(path, Version::Exact(node.stat.version)).await?,
        Edit::RaiseCounter { .. } | Edit::RaiseVersion(_) => return raise(conn, edit).await,
    }
    Ok(Receipt::of_edit(edit))
}

/// Creates a node that is too large for one create, or finishes that.
async fn create_in_two_writes(conn: &dyn Conn, node: &Entry) -> Result<Receipt> {
    let path = &node.path;
    let existing =
        if_exists(conn.get(path).await)?.map(|found| Entry::without_acl(path.clone(), found));
    let written = match existing {
        Some(existing) if is_half_created(node, &existing) => {
            conn.set(path, &node.data, Version::Exact(0)).await.map(drop)
        }
        _ => create_large(conn, &TreePin::default(), path, &node.data, &create_options(node)).await,
    };
    written.map_err(|err| {
        let may_be_halfway = err.is_unavailable();
        err.after_write_if(may_be_halfway)
    })?;
    let czxid = conn.exists(path).await.ok().flatten().map_or(0, |stat| stat.czxid);
    Ok(Receipt::of_data(path, czxid, 1))
}

/// Raises a counter or a version from its present value.
async fn raise(conn: &dyn Conn, edit: &Edit) -> Result<Option<Receipt>> {
    let path = edit.path();
    let node = conn.get(path).await?;
    let mut ignore = drop;
    let mut writer = SyncWriter::new(conn, &SyncOptions::default(), &mut ignore);
    let mut receipt = None;
    match edit {
        Edit::RaiseCounter { to, .. } => {
            writer.raise_counter(path, to.saturating_sub(node.stat.next_sequence()), *to).await?;
        }
        Edit::RaiseVersion(wanted) if wanted.data == node.data => {
            let from = node.stat.version.cast_unsigned();
            let to = wanted.stat.version.cast_unsigned();
            if from < to {
                writer.raise_version(path, VersionRaise { from, to, data: node.data }).await?;
                receipt = Some(Receipt::of_data(path, node.stat.czxid, wanted.stat.version));
            }
        }
        _ => {}
    }
    writer.flush().await.map(|()| receipt)
}
