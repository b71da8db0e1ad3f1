//! Packs many writes into `multi` requests, for bulk operations such as `create_many` and `remove_all`.
//!
//! A `Batch` is one `multi`. A `Wave` is a set of batches that can be sent concurrently. `write_pinned` sends the
//! waves and skips writes that other clients have already done.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::OnceLock;

use futures::stream::{FuturesOrdered, StreamExt, TryStreamExt};

use super::pin::TreePin;
use super::{MAX_IN_FLIGHT, ancestors};
use crate::cells::Cells;
use crate::conn::{Conn, Pending};
use crate::model::{
    CellName, Error, ErrorKind, LeaveWatch, MAX_REQUEST, MultiOp, Op, Reply, Request, Result,
    ZkPath,
};

/// The maximum number of operations in a batch of a `Wave`.
const MAX_BATCH_OPS: usize = 500;

/// The maximum size of a batch of a `Wave`. It leaves room for the header of the request.
const MAX_BATCH_BYTES: usize = MAX_REQUEST - 64;

/// The writes of one `multi` request.
#[derive(Debug)]
struct Batch {
    /// The writes, in order.
    ops: Vec<MultiOp>,
    bytes: usize,
}

impl Batch {
    /// Adds `ops`, however large the batch becomes.
    fn extend(&mut self, ops: impl IntoIterator<Item = MultiOp>) {
        for op in ops {
            self.bytes += op.wire_size();
            self.ops.push(op);
        }
    }

    /// Whether a batch of a `Wave` can take `count` more operations with a total of `bytes`.
    fn has_room_for(&self, count: usize, bytes: usize) -> bool {
        self.ops.len() + count <= MAX_BATCH_OPS && self.bytes + bytes <= MAX_BATCH_BYTES
    }
}

/// Batches that do not depend on one another.
type Wave = Vec<Batch>;

/// Packs `ops` into waves that depend only on earlier waves. All `ops` must be of one kind and in one cell.
///
/// Parents are created first and deleted last. Small levels share a batch, which is applied in
/// order.
fn waves(mut ops: Vec<MultiOp>) -> Vec<Wave> {
    let depth = |op: &MultiOp| match op {
        // Sets do not depend on one another, so they form one level.
        MultiOp::Set { .. } => 0,
        op => op.path().components().count(),
    };
    match ops.first() {
        Some(MultiOp::Delete { .. }) => ops.sort_by_key(|op| Reverse(depth(op))),
        _ => ops.sort_by(|one, other| (depth(one), one.path()).cmp(&(depth(other), other.path()))),
    }
    let mut levels: Vec<(usize, Wave)> = Vec::new();
    for op in ops {
        let depth = depth(&op);
        match levels.last_mut() {
            Some((last, wave)) if *last == depth => add(wave, op),
            _ => {
                let mut wave = Vec::new();
                add(&mut wave, op);
                levels.push((depth, wave));
            }
        }
    }
    let mut waves: Vec<Wave> = Vec::new();
    for (_, mut level) in levels {
        match (waves.last_mut().map(Vec::as_mut_slice), level.as_mut_slice()) {
            // A level of one batch joins a previous wave of one batch, which saves a round trip.
            (Some([last]), [only]) if last.has_room_for(only.ops.len(), only.bytes) => {
                last.extend(only.ops.drain(..));
            }
            _ => waves.push(level),
        }
    }
    waves
}

/// Adds `op` to the last batch of `wave`, or to a new batch if the last one is full.
fn add(wave: &mut Wave, op: MultiOp) {
    let bytes = op.wire_size();
    match wave.last_mut() {
        Some(last) if last.has_room_for(1, bytes) => last.extend([op]),
        _ => wave.push(Batch { ops: vec![op], bytes }),
    }
}

/// An operation that was not needed, and the reason.
#[derive(Debug)]
#[non_exhaustive]
pub(super) struct Skipped {
    /// The path of the operation.
    pub(super) path: ZkPath,
    /// The error that it got, or would have got.
    pub(super) kind: ErrorKind,
}

/// The first `NotReplicated` error of a bulk write.
///
/// That error means that a `GlobalConn` has applied a write, which a mirror has not confirmed. So the work continues,
/// and the error is reported at the end.
#[derive(Default)]
pub(super) struct Unconfirmed(OnceLock<Error>);

impl Unconfirmed {
    /// Returns the error of `write`, unless it is `NotReplicated`.
    pub(super) fn defer<T>(&self, write: Result<T>) -> Result<()> {
        match write {
            Err(err) if err.kind() == ErrorKind::NotReplicated => {
                self.0.get_or_init(|| err);
                Ok(())
            }
            write => write.map(drop),
        }
    }

    /// Fails with the deferred error, if there is one.
    pub(super) fn report(self, operation: &'static str) -> Result<()> {
        self.0.into_inner().map_or(Ok(()), |err| Err(err.with_op(operation)))
    }
}

/// Whether an error of this `kind` means that `op` is not needed, or must wait for another client.
fn is_skippable(op: &MultiOp, kind: ErrorKind) -> bool {
    match op {
        MultiOp::Create { .. } => kind == ErrorKind::NodeExists,
        MultiOp::Delete { .. } => matches!(kind, ErrorKind::NoNode | ErrorKind::NotEmpty),
        _ => kind == ErrorKind::NoNode,
    }
}

/// Writes `ops`, which are of one kind. Errors name `operation`. Batches that do not depend on one
/// another are sent at the same time.
///
/// Returns the operations that were skipped: nodes that exist already, are gone already, or cannot
/// be deleted because they have children.
pub(super) async fn write_pinned(
    conn: &dyn Conn,
    pin: &TreePin,
    unconfirmed: &Unconfirmed,
    ops: Vec<MultiOp>,
    operation: &'static str,
) -> Result<Vec<Skipped>> {
    // A batch cannot span cells.
    let mut cells: BTreeMap<Option<CellName>, Vec<MultiOp>> = BTreeMap::new();
    for op in ops {
        cells.entry(Cells::cell_of(op.path()).ok()).or_default().push(op);
    }
    let mut skipped = Vec::new();
    let mut batches = 0;
    for wave in cells.into_values().flat_map(waves) {
        batches += wave.len();
        // One batch is atomic, but others may be applied although it fails.
        let describe = |err: Error| err.after_write_if(batches > 1);
        let writes: Vec<_> = wave
            .into_iter()
            .map(|batch| write_batch(conn, pin, unconfirmed, batch.ops, operation))
            .collect();
        let mut writes = futures::stream::iter(writes).buffer_unordered(MAX_IN_FLIGHT);
        while let Some(more) = writes.try_next().await.map_err(describe)? {
            skipped.extend(more);
        }
    }
    Ok(skipped)
}

/// Writes one batch. After a conflict, retries it without the unneeded operations.
///
/// If the retry also conflicts, each operation is sent alone. So the cost stays linear, however many other
/// clients write.
async fn write_batch(
    conn: &dyn Conn,
    pin: &TreePin,
    unconfirmed: &Unconfirmed,
    mut ops: Vec<MultiOp>,
    operation: &'static str,
) -> Result<Vec<Skipped>> {
    let mut skipped = Vec::new();
    for is_retry in [false, true] {
        match unconfirmed.defer(pin.send_batch(conn, ops.clone()).await) {
            Ok(()) => return Ok(skipped),
            // The limit of this cell is lower than the default.
            Err(err) if err.kind() == ErrorKind::TooLarge => break,
            Err(err) if !ops.iter().any(|op| is_skippable(op, err.kind())) => {
                return Err(attribute_error(err, &ops, operation));
            }
            // `remove_unneeded` checks only whether nodes exist, so it cannot resolve `NotEmpty`.
            Err(err) if is_retry || err.kind() == ErrorKind::NotEmpty => break,
            Err(_) => (ops, skipped) = remove_unneeded(conn, ops, operation).await?,
        }
    }
    skipped.extend(write_individually(conn, pin, unconfirmed, ops, operation).await?);
    Ok(skipped)
}

/// Removes operations whose node already exists, or is already deleted.
async fn remove_unneeded(
    conn: &dyn Conn,
    ops: Vec<MultiOp>,
    operation: &'static str,
) -> Result<(Vec<MultiOp>, Vec<Skipped>)> {
    let paths: Vec<ZkPath> = ops.iter().map(|op| op.path().clone()).collect();
    let exists = ancestors::exist(conn, &paths, operation).await?;
    let mut left = Vec::new();
    let mut skipped = Vec::new();
    for ((op, path), exists) in ops.into_iter().zip(paths).zip(exists) {
        let kind = if exists? { ErrorKind::NodeExists } else { ErrorKind::NoNode };
        if is_skippable(&op, kind) {
            skipped.push(Skipped { path, kind });
        } else {
            left.push(op);
        }
    }
    Ok((left, skipped))
}

/// Sends each operation alone, without waiting for replies. The connection keeps their order.
async fn write_individually(
    conn: &dyn Conn,
    pin: &TreePin,
    unconfirmed: &Unconfirmed,
    ops: Vec<MultiOp>,
    operation: &'static str,
) -> Result<Vec<Skipped>> {
    let mut replies: FuturesOrdered<_> =
        ops.iter().map(|op| pin.send_one(conn, op.clone())).collect();
    let mut skipped = Vec::new();
    for op in &ops {
        match replies.next().await.map(|reply| unconfirmed.defer(reply)) {
            Some(Err(err)) if is_skippable(op, err.kind()) => {
                skipped.push(Skipped { path: op.path().clone(), kind: err.kind() });
            }
            Some(Err(err)) => return Err(err.with_op(operation).after_write_if(ops.len() > 1)),
            Some(Ok(_)) | None => {}
        }
    }
    Ok(skipped)
}

pub(super) fn to_request(op: MultiOp) -> Request {
    match op {
        MultiOp::Create { path, data, options } => Request::new(Op::Create { data, options }, path),
        MultiOp::Set { path, data, version } => Request::new(Op::Set { data, version }, path),
        MultiOp::Delete { path, version } => Request::new(Op::Delete { version }, path),
        // No caller batches checks.
        MultiOp::Check { path, .. } => Request::new(Op::Exists(LeaveWatch::No), path),
    }
}

/// Turns the error of a batch into the error of the operation that failed.
pub fn attribute_error(err: Error, ops: &[MultiOp], operation: &'static str) -> Error {
    let err = err.with_op(operation);
    match err.index().and_then(|index| ops.get(index)) {
        None => err,
        Some(op) => err.at(op.path()).at_index(None),
    }
}

impl TreePin {
    /// Sends `ops` as one multi. A later batch may overtake it, because a batch that depends on it fails without it.
    pub fn send_batch(&self, conn: &dyn Conn, ops: Vec<MultiOp>) -> Pending<Reply> {
        let Some(path) = ops.first().map(|op| op.path().clone()) else {
            return Pending::ready(Ok(Reply::Multi(Vec::new())));
        };
        self.send(conn, Request::new(Op::Multi(ops), path).reorderable())
    }

    /// Sends `op` in a request of its own. It is reorderable, so the caller awaits it before a dependent write.
    pub fn send_one(&self, conn: &dyn Conn, op: MultiOp) -> Pending<Reply> {
        self.send(conn, to_request(op).reorderable())
    }
}
