//! Turns edits into requests, and sends them.
//!
//! A *group* is consecutive edits that are sent as a unit, usually one transaction. A *run* is the groups that are sent
//! without waiting for each other. ZooKeeper cannot set a sequence counter or a version, so they are *raised* in
//! *steps* of one: a counter by creating and deleting a child, and a version by setting the data.

use std::collections::HashSet;

use bytes::Bytes;
use futures::future::join_all;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::internal::tree::{TreePin, attribute_error, parent_options, read_entries};
use zkcells::internal::{MAX_REQUEST, Position, if_exists};
use zkcells::tree::Entry;
use zkcells::{
    Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, MultiOp, MultiReply, Pending, Read,
    Result, Stat, Version, ZkPath,
};

use super::acls::{MAX_CONCURRENT_ACLS, read_with_acl};
use super::plan::OPERATION;
use super::progress::{is_half_created, is_stored_acl};
use super::{Edit, EditKind};
use crate::batch::{SmallBatch, counter_step};

/// How many transactions of one cell are sent without waiting for a reply.
pub(super) const MAX_PIPELINED: usize = 16;
/// How many subtrees are deleted at the same time.
const MAX_CONCURRENT_TREES: usize = 4;
/// How many counters and versions are raised together.
const MAX_RAISED_NODES: usize = 1000;

/// The most bytes of steps of a version in one request.
const MAX_VERSION_STEP_BYTES: usize = 100_000;
/// Room for what a chroot or a mount adds to a path.
const MOUNT_MARGIN: usize = 128;

/// What a rollout needs from the reply to an edit.
#[derive(Clone)]
pub(super) enum Written {
    Done,
    /// A sequential create has made this node.
    Numbered(ZkPath),
    /// The node has a new ACL, and this `Stat`.
    Acl(Stat),
}

/// The result of an edit.
type Sent = Result<Written>;

fn created(edit: &Edit, path: &ZkPath) -> Written {
    match edit {
        Edit::Blind(MultiOp::Create { options, .. }) if options.mode.is_sequential() => {
            Written::Numbered(path.clone())
        }
        _ => Written::Done,
    }
}

/// Returns how many of the first `edits` are a group: a transaction, some ACLs, counters or subtrees, or one other edit.
fn group_length(edits: &[&Edit]) -> usize {
    let count = |limit, is_alike: fn(&Edit) -> bool| {
        edits.iter().take(limit).take_while(|edit| is_alike(edit)).count()
    };
    let mut batch = SmallBatch::default();
    for op in edits.iter().take_while(|it| it.is_conditional()).map_while(|edit| operation(edit)) {
        if !batch.can_add(std::slice::from_ref(&op)) {
            break;
        }
        batch.extend(vec![op]);
    }
    // A group sets each node's ACL only once. If two replies were lost, the node would not show the first outcome.
    let mut paths = HashSet::new();
    let is_other_acl =
        |edit: &&&Edit| matches!(edit, Edit::SetAcl { .. }) && paths.insert(edit.path().clone());
    let acls = edits.iter().take(MAX_CONCURRENT_ACLS).take_while(is_other_acl).count();
    let trees = count(MAX_CONCURRENT_TREES, |edit| matches!(edit, Edit::DeleteAll { .. }));
    let counters = count(MAX_RAISED_NODES, Edit::is_raise);
    // Each count starts at the first edit, so at most one of the four is not 0.
    batch.ops.len().max(acls).max(trees).max(counters).max(edits.len().min(1))
}

/// Returns the lengths of up to `limit` groups at the start of `edits` that need not wait for each other.
///
/// These are transactions that only delete, or that only create and set. So nothing is deleted before all earlier writes
/// are confirmed. A transaction that needs the nodes of an earlier one fails without them.
pub(super) fn next_run(mut edits: &[&Edit], limit: usize) -> Vec<usize> {
    let is_delete = |edit: &&Edit| matches!(edit, Edit::Delete(_));
    let is_small_write = |edit: &&Edit| match edit {
        Edit::Create(Entry { data, .. }) | Edit::Set { data, .. } => data.len() <= MAX_REQUEST / 2,
        _ => false,
    };
    let deletes = edits.first().is_some_and(is_delete);
    let is_alike = |edit: &&Edit| if deletes { is_delete(edit) } else { is_small_write(edit) };
    let mut lengths = Vec::new();
    while !edits.is_empty() && lengths.len() < limit {
        let (group, rest) = edits.split_at(group_length(edits));
        if !group.iter().all(is_alike) {
            return if lengths.is_empty() { vec![group.len()] } else { lengths };
        }
        lengths.push(group.len());
        edits = rest;
    }
    lengths
}

/// Returns `edit` as one operation of a transaction, if it is one.
fn operation(edit: &Edit) -> Option<MultiOp> {
    let path = edit.path().clone();
    match edit {
        Edit::Create(node) => Some(MultiOp::create(path, node.data.clone(), create_options(node))),
        Edit::Set { before, data } => Some(set(&path, data.clone(), before.stat.version)),
        Edit::Delete(node) => Some(MultiOp::delete(path, Version::Exact(node.stat.version))),
        Edit::Blind(op) => Some(op.clone()),
        _ => None,
    }
}

/// Returns the operations of `edit` in a transaction. The counters of a node are raised as planned, without a read.
pub(crate) fn operations(edit: &Edit) -> impl Iterator<Item = MultiOp> {
    operation(edit).into_iter().chain(steps(edit, planned_start(edit)).flatten())
}

fn set(path: &ZkPath, data: Bytes, version: i32) -> MultiOp {
    MultiOp::set(path.clone(), data, Version::Exact(version))
}

fn create_options(node: &Entry) -> CreateOptions {
    let mode =
        if node.stat.is_container() { Mode::Container } else { node.mode.unwrap_or_default() };
    CreateOptions::from(mode).with_acl(node.acl.clone())
}

/// Sends `edits` in groups of these `lengths`, all at once and in order. Returns the result of each edit.
pub(super) async fn send_run(
    conn: &dyn Conn,
    pin: &TreePin,
    edits: &[&Edit],
    lengths: &[usize],
) -> Vec<Sent> {
    if let Some(MultiOp::Create { path, options, .. }) =
        edits.first().and_then(|edit| operation(edit))
        && let Err(err) = create_cell_root(conn, pin, &path, &options).await
    {
        return vec![Err(err); edits.len()];
    }
    let mut rest = edits;
    let mut groups = Vec::new();
    for length in lengths {
        let (group, later) = rest.split_at(*length);
        groups.push(send_group(conn, pin, group));
        rest = later;
    }
    join_all(groups).await.into_iter().flatten().collect()
}

/// Creates the root of a cell on an empty ensemble, if `path` is directly below it. Plans leave it out, and also
/// `/zk`, which is a plain node on a single ensemble.
async fn create_cell_root(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    options: &CreateOptions,
) -> Result<()> {
    let Some(parent) = path.parent().filter(|parent| Position::of(parent).is_shared()) else {
        return Ok(());
    };
    // On an ensemble in use, this fails with `NoCellRoot`.
    if conn.exists(&parent).await?.is_some() {
        return Ok(());
    }
    // An explicit create of a root may have any ACL.
    let options = if Position::of(path).is_cell_root() {
        CreateOptions::default()
    } else {
        parent_options(&parent, options)?
    };
    pin.ensure_path(conn, &parent, &options).await
}

async fn send_group(conn: &dyn Conn, pin: &TreePin, group: &[&Edit]) -> Vec<Sent> {
    let results = if group.iter().all(|edit| edit.is_raise()) {
        raise(conn, pin, group).await.map(|()| vec![Written::Done; group.len()])
    } else if matches!(group, [Edit::SetAcl { .. } | Edit::DeleteAll { .. }, ..])
        || matches!(group, [only] if only.kind() != EditKind::Check)
    {
        // ACLs and subtrees cannot be part of a `multi`, and a single write may be too large for one. A check exists
        // only inside a `multi`, so it never comes here.
        let writes: Vec<_> = group.iter().map(|edit| send_alone(conn, pin, edit)).collect();
        return join_all(writes).await;
    } else {
        send_transaction(conn, pin, group).await
    };
    match results {
        Ok(written) => written.into_iter().map(Ok).collect(),
        Err(err) => vec![Err(err); group.len()],
    }
}

async fn send_transaction(conn: &dyn Conn, pin: &TreePin, group: &[&Edit]) -> Result<Vec<Written>> {
    let mut ops = Vec::new();
    // The position of the last operation of each edit.
    let mut last_ops = Vec::new();
    for edit in group {
        ops.extend(operations(edit));
        last_ops.push(ops.len().saturating_sub(1));
    }
    let replies = match pin.send_batch(conn, ops.clone()).await {
        Ok(Reply::Multi(replies)) if replies.len() == ops.len() => replies,
        Ok(_) => return Err(Error::unexpected_reply(OPERATION, "").after_write()),
        Err(err) => {
            let index = err.index();
            return Err(attribute_error(err, &ops, OPERATION).at_index(index));
        }
    };
    let written = |(edit, last_op): (&&Edit, usize)| match replies.get(last_op) {
        Some(MultiReply::Created { path, .. }) => created(edit, path),
        _ => Written::Done,
    };
    Ok(group.iter().zip(last_ops).map(written).collect())
}

async fn send_alone(conn: &dyn Conn, pin: &TreePin, edit: &Edit) -> Sent {
    let sent = match (edit, operation(edit)) {
        (_, Some(op)) => pin.send_one(conn, op),
        (Edit::SetAcl { before, acl }, _) => {
            let op = Op::set_acl(acl.clone(), Version::Exact(before.stat.aversion));
            pin.send(conn, Request::new(op, before.path.clone()))
        }
        (Edit::DeleteAll { path, listed, .. }, _) => {
            // Pin the subtree before `sync`, so that `sync` verifies the session that sends the deletes.
            let subtree = TreePin::take(conn, path).await?;
            pin.sync(conn, path).await?;
            return if_exists(subtree.remove_all(conn, path, listed).await).map(|_| Written::Done);
        }
        _ => return Err(Error::new(OPERATION, edit.path(), ErrorKind::BadArguments)),
    };
    match (sent.await, edit) {
        (Ok(Reply::Created(path, _)), _) => Ok(created(edit, &path)),
        (Ok(Reply::Stat(stat)), Edit::SetAcl { .. }) => Ok(Written::Acl(stat)),
        (Ok(_), _) => Ok(Written::Done),
        (Err(err), Edit::Create(node)) if err.kind() == ErrorKind::TooLarge => {
            create_in_two_writes(conn, pin, node).await
        }
        (Err(err), _) => Err(err),
    }
}

/// Creates a node whose data may fit into a `set`, but not into a `create`, which also has the ACL. Or finishes that.
async fn create_in_two_writes(conn: &dyn Conn, pin: &TreePin, node: &Entry) -> Sent {
    let path = node.path.clone();
    let is_own = |existing: Entry| {
        is_half_created(node, &existing)
            && (node.acl.is_empty() || is_stored_acl(&node.acl, &existing.acl))
    };
    // An earlier attempt may have stopped after the first of the two writes.
    if !if_exists(read_with_acl(conn, &path).await)?.is_some_and(is_own) {
        let options = create_options(node);
        let create = MultiOp::create(path.clone(), Bytes::new(), options);
        pin.send_one(conn, create).await?;
    }
    match pin.send_one(conn, set(&path, node.data.clone(), 0)).await {
        Ok(_) => Ok(Written::Done),
        Err(err) if err.kind() == ErrorKind::TooLarge => {
            // The data does not fit into a `set` either, so the empty node must not stay.
            let delete = MultiOp::delete(path, Version::Exact(0));
            pin.send_one(conn, delete).await.map_err(Error::after_write).and(Err(err))
        }
        Err(err) => Err(err.after_write()),
    }
}

/// Raises counters and versions from their present values. Each request waits for the last, so that none is too high.
async fn raise(conn: &dyn Conn, pin: &TreePin, group: &[&Edit]) -> Result<()> {
    let reads = group.iter().map(|edit| Read::Get(edit.path().clone())).collect();
    let send_steps = async |SmallBatch { ops, .. }, has_written: bool| {
        let sent = send_ops(conn, pin, ops.clone()).await;
        let sent = sent.map_err(|err| attribute_error(err, &ops, OPERATION));
        if has_written { sent.map_err(Error::after_write) } else { sent }
    };
    let mut has_written = false;
    let mut batch = SmallBatch::default();
    for (edit, node) in group.iter().zip(read_entries(conn, reads).await) {
        let start = match (edit, node) {
            (Edit::RaiseVersion(wanted), Ok(node)) if wanted.data == node.data => {
                node.stat.version.cast_unsigned()
            }
            // Another client has written it. Starting at the maximum yields no steps, so its data stays.
            (Edit::RaiseVersion(_), Ok(_)) => u32::MAX,
            (_, Ok(node)) => node.stat.next_sequence(),
            // A node may accept writes although it cannot be read, so the value in the plan is used.
            (_, Err(err)) if err.kind() == ErrorKind::NoAuth => planned_start(edit),
            (_, Err(err)) => return Err(err),
        };
        for ops in steps(edit, start) {
            if !batch.can_add(&ops) {
                send_steps(std::mem::take(&mut batch), has_written).await?;
                has_written = true;
            }
            batch.extend(ops);
        }
    }
    send_steps(batch, has_written).await.map(drop)
}

/// Sends `ops` as one request. A single operation is sent as it is, because it may be too large for a `multi`.
pub(crate) fn send_ops(conn: &dyn Conn, pin: &TreePin, ops: Vec<MultiOp>) -> Pending<Reply> {
    match &ops[..] {
        [op] => pin.send_one(conn, op.clone()),
        _ => pin.send_batch(conn, ops),
    }
}

/// Returns the value from which the plan expects `edit` to raise its counter, or the version of a new node.
fn planned_start(edit: &Edit) -> u32 {
    if let Edit::RaiseCounter { to, by, .. } = edit { to.saturating_sub(*by) } else { 0 }
}

/// Returns the writes that raise the counter or the version of `edit` from `start`. Each list must be in one request.
fn steps(edit: &Edit, start: u32) -> Box<dyn Iterator<Item = Vec<MultiOp>> + Send + '_> {
    match edit {
        Edit::RaiseCounter { path, to, .. } => {
            Box::new((start..*to).map(|_| counter_step(path).to_vec()))
        }
        Edit::RaiseVersion(Entry { path, data, stat, .. }) => {
            let end = stat.version.cast_unsigned();
            let size = |data| set(path, data, 0).wire_size() + MOUNT_MARGIN;
            let room = MAX_REQUEST.saturating_sub(size(data.clone())).min(MAX_VERSION_STEP_BYTES);
            // A list has one write with the real data, and as many empty writes as fit beside it.
            let length = 1 + room / size(Bytes::new());
            // Other clients never see the empty data, because each list ends with the real data.
            Box::new((start..end).step_by(length).map(move |first| {
                let mut versions = (first..end).take(length).peekable();
                let mut ops = Vec::new();
                while let Some(version) = versions.next() {
                    let data = if versions.peek().is_some() { Bytes::new() } else { data.clone() };
                    ops.push(set(path, data, version.cast_signed()));
                }
                ops
            }))
        }
        _ => Box::new(std::iter::empty()),
    }
}
