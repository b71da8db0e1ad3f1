//! Applies the edits of one cell: compares its nodes with the plan, and then writes one transaction at a time.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::stream::{self, StreamExt as _};
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::tree::{Entry, ensure_path, remove_all};
use zkcells::unstable::if_exists;
use zkcells::unstable::tree::{Batch, TreePin, attribute_error, get_all, send_batch, send_one};
use zkcells::{
    Cells, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, MultiOp, MultiReply, Result,
    Version, ZkPath,
};

use super::progress::{CellProgress, is_as_planned, is_half_created, is_in_place, is_result_of};
use super::{CellPlan, Edit, EditState, OPERATION, PlanAge, Receipt, Supervisor};
use crate::sync::SyncOptions;
use crate::sync::writer::{SyncWriter, VersionRaise, create_large};

/// How often a cell is read and written again after lost replies.
pub(super) const MAX_ROUNDS: usize = 4;
/// How many ACLs are read or written at the same time. ZooKeeper cannot batch these requests.
pub(super) const MAX_CONCURRENT_ACLS: usize = 256;

/// How many subtrees are deleted at the same time.
const MAX_CONCURRENT_TREES: usize = 4;

/// Returns the present node of each edit, after all writes that the ensemble has committed.
///
/// It has the ACL for `SetAcl`, and the data otherwise. The outer error is for an unreachable cell, or another tree.
pub(super) async fn read(
    conn: &dyn Conn,
    pin: &TreePin,
    edits: &[&Edit],
) -> Result<Vec<Result<Option<Entry>>>> {
    let Some(first) = edits.first() else { return Ok(Vec::new()) };
    let is_acl = |edit: &Edit| matches!(edit, Edit::SetAcl { .. });
    let is_unread = |edit: &Edit| matches!(edit, Edit::Blind(_) | Edit::DeleteAll { .. });
    let paths = |acl| {
        let selected = edits.iter().filter(move |edit| is_acl(edit) == acl && !is_unread(edit));
        selected.map(|edit| edit.path().clone())
    };
    let with_data: Vec<_> = paths(false).collect();
    let with_acl: Vec<_> = paths(true).map(|path| read_acl(conn, path)).collect();
    let in_cell = first.path().parent().filter(|_| first.path().is_bare_prefix());
    // The reads are queued behind the sync, so that it costs no round trip of its own.
    let (synced, nodes, acls) = tokio::join!(
        pin.sync(conn, in_cell.as_ref().unwrap_or(first.path())),
        get_all(conn, &with_data),
        stream::iter(with_acl).buffered(MAX_CONCURRENT_ACLS).collect::<Vec<_>>()
    );
    // An edit may create the root of its cell.
    let lacks_root = |err: &Error| err.kind() == ErrorKind::NoCellRoot;
    synced
        .or_else(|err| if lacks_root(&err) && is_cell(first.path()) { Ok(()) } else { Err(err) })?;
    let mut nodes = nodes.into_iter();
    let mut acls = acls.into_iter();
    let mut all = Vec::new();
    for edit in edits {
        if is_unread(edit) {
            all.push(Ok(None));
            continue;
        }
        let reply = if is_acl(edit) { acls.next() } else { nodes.next() };
        match reply.unwrap_or_else(|| Err(Error::unexpected_reply(OPERATION, edit.path()))) {
            Err(err) if err.is_unavailable() => return Err(err),
            Err(err) if lacks_root(&err) => all.push(Ok(None)),
            reply => all.push(if_exists(reply)),
        }
    }
    Ok(all)
}

fn is_cell(path: &ZkPath) -> bool {
    path.parent().is_some_and(|parent| parent == Cells::PREFIX)
}

pub(super) async fn read_acl(conn: &dyn Conn, path: ZkPath) -> Result<Entry> {
    let (acl, stat) = conn.acl(&path).await?;
    Ok(Entry::new(path, Bytes::new(), stat).with_acl(acl))
}

/// Finds out which edits in doubt were applied. Fails unless the nodes of all others are as planned.
pub(super) async fn compare(
    conn: &dyn Conn,
    plan: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    if let Some(edit) = lost_without_evidence(plan, progress) {
        return Err(unknown(edit));
    }
    let open = open_edits(&plan.edits, progress);
    let edits: Vec<_> = open.iter().map(|(_, edit)| *edit).collect();
    let nodes = read(conn, &progress.pin, &edits).await?;
    let mut applied = Vec::new();
    let mut receipts = Vec::new();
    let mut conflict = None;
    let mut deleted_children: HashMap<ZkPath, i32> = HashMap::new();
    for ((index, edit), node) in open.into_iter().zip(nodes) {
        let node = node?;
        let node = node.as_ref();
        let is_in_doubt = progress.states.get(index) == Some(&EditState::InDoubt);
        let has_expired = node.is_none() && !plan.is_atomic && is_ephemeral_delete(edit);
        if has_expired || (is_in_doubt && is_result_of(edit, node)) {
            applied.push(index);
            receipts.extend(node.and_then(|node| Receipt::of_result(edit, &node.stat)));
        } else if is_in_doubt
            && matches!((edit, node), (Edit::Create(new), Some(node)) if is_half_created(new, node))
        {
            // Sending it again makes the second write.
        } else if !is_as_planned(edit, node) {
            conflict.get_or_insert_with(|| changed_since_plan(edit, node));
        } else if let Edit::Delete(_) | Edit::Blind(MultiOp::Delete { .. }) = edit {
            let deleted = deleted_children.get(edit.path()).copied().unwrap_or(0);
            if node.is_some_and(|node| node.stat.num_children > deleted) {
                let err = Error::new(OPERATION, edit.path(), ErrorKind::NotEmpty);
                conflict.get_or_insert(err.with_detail("it has children that are not in the plan"));
            }
            if let Some(parent) = edit.path().parent() {
                *deleted_children.entry(parent).or_default() += 1;
            }
        }
    }
    if plan.is_atomic && !applied.is_empty() {
        let conditional: Vec<_> = edits.iter().filter(|edit| edit.is_conditional()).collect();
        if let Some(edit) = conditional.first().filter(|_| applied.len() < conditional.len()) {
            return Err(unknown(edit));
        }
        applied = (0..plan.edits.len()).collect();
    }
    progress.keep(receipts, supervisor)?;
    progress.advance(applied, EditState::Applied, supervisor)?;
    conflict.map_or(Ok(()), Err)
}

/// Returns a blind write that may have been applied, if no other write of its transaction can show that.
fn lost_without_evidence<'a>(plan: &'a CellPlan, progress: &CellProgress) -> Option<&'a Edit> {
    if plan.is_atomic && plan.edits.iter().any(Edit::is_conditional) {
        return None;
    }
    in_doubt(plan, progress)
        .find(|edit| matches!(edit, Edit::Blind(op) if !matches!(op, MultiOp::Check { .. })))
}

fn in_doubt<'a>(plan: &'a CellPlan, progress: &CellProgress) -> impl Iterator<Item = &'a Edit> {
    let edits = plan.edits.iter().zip(&progress.states);
    edits.filter(|(_, state)| **state == EditState::InDoubt).map(|(edit, _)| edit)
}

fn is_ephemeral_delete(edit: &Edit) -> bool {
    matches!(edit, Edit::Delete(node) if node.stat.is_ephemeral())
}

fn unknown(edit: &Edit) -> Error {
    Error::new(OPERATION, edit.path(), ErrorKind::OutcomeUnknown)
        .with_detail("the nodes do not show whether it was")
}

/// Fails if another client has reverted or replaced an edit that was applied.
pub(super) async fn verify(
    conn: &dyn Conn,
    plan: &CellPlan,
    progress: &CellProgress,
) -> Result<()> {
    let edits = plan.edits.iter().zip(&progress.states);
    let applied =
        edits.filter(|(edit, state)| **state == EditState::Applied && edit.is_conditional());
    let applied: Vec<_> = applied.map(|(edit, _)| edit).collect();
    let nodes = read(conn, &progress.pin, &applied).await?;
    for (edit, node) in applied.into_iter().zip(nodes) {
        // The change may have taken away the permission to read.
        if node.is_ok_and(|node| !is_in_place(edit, node.as_ref())) {
            let err = Error::new(OPERATION, edit.path(), ErrorKind::BadVersion);
            return Err(err.with_detail(
                "it no longer has this change, because another client has written it",
            ));
        }
    }
    Ok(())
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

/// Applies the edits that have not been applied. A single request for nodes that were just read needs no comparison.
pub(super) async fn write(
    conn: &dyn Conn,
    plan: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
    age: PlanAge,
) -> Result<()> {
    let edits = &plan.edits;
    let is_one_request = plan.is_atomic || groups(&edits.iter().collect::<Vec<_>>()).len() == 1;
    let mut is_known = age == PlanAge::JustRead && is_one_request;
    let mut fruitless_rounds = 0;
    loop {
        if !std::mem::take(&mut is_known) {
            compare(conn, plan, progress, supervisor).await?;
        }
        let open = open_edits(edits, progress);
        let Err(err) = write_open(conn, plan, &open, progress, supervisor).await else {
            return Ok(());
        };
        // `remove_all` has already tried again.
        if lost_without_evidence(plan, progress).is_some()
            || in_doubt(plan, progress).any(|edit| matches!(edit, Edit::DeleteAll { .. }))
        {
            return Err(err);
        }
        // A write whose reply was lost may still arrive. Sending it again settles that, because it is conditional:
        // only one of the two can succeed. An ephemeral node may have expired since it was read.
        let may_settle = progress.states.contains(&EditState::InDoubt)
            || (err.kind() == ErrorKind::NoNode
                && open.iter().any(|(_, edit)| is_ephemeral_delete(edit)))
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
    plan: &CellPlan,
    open: &[(usize, &Edit)],
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    let (indices, edits): (Vec<usize>, Vec<&Edit>) = open.iter().copied().unzip();
    let mut indices = indices.into_iter();
    let groups =
        if plan.is_atomic && !edits.is_empty() { vec![&edits[..]] } else { groups(&edits) };
    for (number, group) in groups.into_iter().enumerate() {
        // The caller has just read the nodes of the first group.
        if number > 0
            && let Some(edit) = stale(conn, &progress.pin, group).await?.first()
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
        let results = send(conn, &progress.pin, group).await;
        let mut applied = Vec::new();
        let mut refused = Vec::new();
        let mut receipts = Vec::new();
        let mut failure = None;
        let mut named = Ok(());
        for ((index, was_pending), result) in indices.into_iter().zip(was_pending).zip(results) {
            match result {
                Ok(receipt) => {
                    if let (Some(Edit::Blind(MultiOp::Create { options, .. })), Some(receipt)) =
                        (plan.edits.get(index), &receipt)
                        && options.mode.is_sequential()
                    {
                        named = named.and(progress.name(index, receipt.path(), supervisor));
                    }
                    applied.push(index);
                    receipts.extend(receipt);
                }
                Err(err) => {
                    if was_pending && !err.may_have_applied() {
                        refused.push(index);
                    }
                    // Only in a whole transaction is the position of an operation that of its edit.
                    let position = err.index().filter(|_| plan.is_atomic);
                    failure.get_or_insert(err.at_index(position));
                }
            }
        }
        // All are noted in memory, even if the journal fails.
        let recorded = [
            named,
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
pub(super) async fn stale<'a>(
    conn: &dyn Conn,
    pin: &TreePin,
    group: &[&'a Edit],
) -> Result<Vec<&'a Edit>> {
    let replaces =
        |edit: &&Edit| matches!(edit, Edit::Set { .. } | Edit::SetAcl { .. } | Edit::Delete(_));
    let edits: Vec<&Edit> = group.iter().copied().filter(replaces).collect();
    let nodes = read(conn, pin, &edits).await?;
    // An earlier edit may have taken away the permission to read.
    let pairs = edits.into_iter().zip(nodes).filter_map(|(edit, node)| Some((edit, node.ok()?)));
    Ok(pairs
        .filter(|(edit, node)| !is_as_planned(edit, node.as_ref()))
        .map(|(edit, _)| edit)
        .collect())
}

/// Divides `edits` into runs that are sent together: a transaction, some ACLs, some subtrees, or one other edit.
pub(super) fn groups<'a, 'b>(edits: &'a [&'b Edit]) -> Vec<&'a [&'b Edit]> {
    let mut groups = Vec::new();
    let mut rest = edits;
    while !rest.is_empty() {
        let acls = rest
            .iter()
            .take(MAX_CONCURRENT_ACLS)
            .take_while(|edit| matches!(edit, Edit::SetAcl { .. }));
        let trees = rest
            .iter()
            .take(MAX_CONCURRENT_TREES)
            .take_while(|edit| matches!(edit, Edit::DeleteAll { .. }));
        let mut batch = Batch::default();
        for op in
            rest.iter().take_while(|edit| edit.is_conditional()).map_while(|edit| operation(edit))
        {
            if !batch.can_add(std::slice::from_ref(&op)) {
                break;
            }
            batch.extend([op]);
        }
        let (group, later) =
            rest.split_at(acls.count().max(trees.count()).max(batch.ops.len()).max(1));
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
        Edit::Blind(op) => Some(op.clone()),
        _ => None,
    }
}

fn create_options(node: &Entry) -> CreateOptions {
    let mode =
        if node.stat.is_container() { Mode::Container } else { node.mode.unwrap_or_default() };
    CreateOptions::from(mode).with_acl(node.acl.clone())
}

/// Sends one of the [`groups`], or a whole transaction, and returns the result of each edit.
pub(super) async fn send(
    conn: &dyn Conn,
    pin: &TreePin,
    group: &[&Edit],
) -> Vec<Result<Option<Receipt>>> {
    let ops: Vec<MultiOp> = group.iter().filter_map(|edit| operation(edit)).collect();
    if let Some(MultiOp::Create { path, .. }) = ops.first()
        && let Err(err) = create_cell_root(conn, path).await
    {
        return vec![Err(err); group.len()];
    }
    if !matches!(ops[..], [_, _, ..] | [MultiOp::Check { .. }]) {
        let writes: Vec<_> = group.iter().map(|edit| send_alone(conn, pin, edit)).collect();
        return futures::future::join_all(writes).await;
    }
    let sent = send_batch(conn, pin, ops.clone());
    // All nodes that one transaction creates have the same `czxid`, which its reply may lack.
    let created = group.iter().find(|edit| matches!(edit, Edit::Create(_)));
    let created = created.map(|edit| conn.exists(edit.path()));
    match sent.await {
        Ok(Reply::Multi(replies)) if replies.len() == group.len() => {
            let created = OptionFuture::from(created).await.and_then(|stat| stat.ok().flatten());
            let czxid = created.map_or(0, |stat| stat.czxid);
            let receipt = |(edit, reply): (&&Edit, MultiReply)| match reply {
                MultiReply::Created { path, stat } => {
                    Some(Receipt::of_data(&path, stat.map_or(czxid, |stat| stat.czxid), 0))
                }
                MultiReply::Set(stat) => Receipt::of_result(edit, &stat),
                _ => None,
            };
            group.iter().zip(replies).map(receipt).map(Ok).collect()
        }
        Ok(_) => vec![Err(Error::unexpected_reply(OPERATION, "").after_write()); group.len()],
        Err(err) => {
            let index = err.index();
            vec![Err(attribute_error(err, &ops, OPERATION).at_index(index)); group.len()]
        }
    }
}

/// Creates the node of a cell that has never been written, if `path` is directly below it. Plans leave it out, and also
/// `/zk`, which is a plain node on a single ensemble.
async fn create_cell_root(conn: &dyn Conn, path: &ZkPath) -> Result<()> {
    match path.parent().filter(|parent| is_cell(parent) || is_cell(path)) {
        Some(parent) if conn.exists(&parent).await?.is_none() => ensure_path(conn, parent).await,
        _ => Ok(()),
    }
}

async fn send_alone(conn: &dyn Conn, pin: &TreePin, edit: &Edit) -> Result<Option<Receipt>> {
    let sent = match (edit, operation(edit)) {
        (_, Some(op)) => send_one(conn, pin, op),
        (Edit::SetAcl { before, acl }, _) => {
            let op = Op::SetAcl { acl: acl.clone(), version: Version::Exact(before.stat.aversion) };
            pin.send(conn, Request::new(op, before.path.clone()))
        }
        (Edit::DeleteAll { path, .. }, _) => {
            pin.sync(conn, path).await?;
            return if_exists(remove_all(conn, path).await).map(|_| None);
        }
        _ => return raise(conn, pin, edit).await,
    };
    match (sent.await, edit) {
        (Ok(Reply::Created(path, stat)), _) => Ok(Some(Receipt::of_data(&path, stat.czxid, 0))),
        (Ok(Reply::Stat(stat)), _) => Ok(Receipt::of_result(edit, &stat)),
        (Ok(_), _) => Ok(None),
        (Err(err), Edit::Create(node)) if err.kind() == ErrorKind::TooLarge => {
            create_in_two_writes(conn, pin, node).await.map(Some)
        }
        (Err(err), _) => Err(err),
    }
}

/// Creates a node that is too large for one create, or finishes that.
async fn create_in_two_writes(conn: &dyn Conn, pin: &TreePin, node: &Entry) -> Result<Receipt> {
    let path = &node.path;
    let existing =
        if_exists(conn.get(path).await)?.map(|found| Entry::without_acl(path.clone(), found));
    let written = match existing {
        Some(existing) if is_half_created(node, &existing) => {
            let set = MultiOp::Set {
                path: path.clone(),
                data: node.data.clone(),
                version: Version::Exact(0),
            };
            send_one(conn, pin, set).await.map(drop)
        }
        _ => create_large(conn, pin, path, &node.data, &create_options(node)).await,
    };
    written.map_err(|err| {
        let may_be_halfway = err.is_unavailable();
        err.after_write_if(may_be_halfway)
    })?;
    let czxid = conn.exists(path).await.ok().flatten().map_or(0, |stat| stat.czxid);
    Ok(Receipt::of_data(path, czxid, 1))
}

/// Raises a counter or a version from its present value.
async fn raise(conn: &dyn Conn, pin: &TreePin, edit: &Edit) -> Result<Option<Receipt>> {
    let path = edit.path();
    let node = conn.get(path).await?;
    let mut ignore = drop;
    let mut writer = SyncWriter::new(conn, &SyncOptions::default(), &mut ignore);
    writer.add_pin(path, pin.clone());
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
