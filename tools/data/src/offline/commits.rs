//! Finds the logged transactions that were perhaps never committed.
//!
//! Servers log a transaction before a quorum has accepted it, and never log its commit. If the next leader lacks
//! it, that leader either truncates the log, or sends a snapshot. A snapshot leaves the record in the log.
//!
//! So the end of an epoch is certain only if the log continues into the next epoch. Otherwise snapshots are the
//! evidence: a zxid that a later epoch still has in a stat was committed, and so were all zxids before it.

use super::files::NumberedFile;
use super::log::{Logs, epoch_of, epoch_start, is_epoch_start};
use super::snapshot::Snapshot;

/// Returns the zxid after which the logged transactions of `epoch` are doubtful, if any are.
///
/// It is the start of the epoch if none is known to be committed.
pub(super) fn doubtful_after(
    epoch: i64,
    logs: &[NumberedFile],
    snapshots: &[NumberedFile],
) -> Option<i64> {
    // Only a standalone server has the epoch 0, and it commits all that it logs.
    if epoch == 0 {
        return None;
    }
    // Without a readable log, there is no transaction to doubt.
    let end = EpochEnd::read(epoch, logs, snapshots)?;
    let has_snapshot_between = snapshots
        .iter()
        .any(|file| epoch_of(file.zxid) > epoch && end.next.is_none_or(|next| file.zxid < next));
    // The log continues into the next epoch, or no later epoch is known.
    if !has_snapshot_between && !end.has_gap {
        return None;
    }
    let committed = last_proven_commit(epoch, end.last, snapshots);
    (committed < end.last_write).then_some(committed)
}

/// Returns the last zxid of `epoch` that `snapshots` prove to be committed, or else the start of the epoch.
fn last_proven_commit(epoch: i64, last_logged: i64, snapshots: &[NumberedFile]) -> i64 {
    // A snapshot is named after the last applied zxid, and a running server applies only committed transactions. But a
    // restart applies the whole log, so a snapshot at `last_logged` proves nothing.
    let applied = snapshots.iter().map(|file| file.zxid).filter(|zxid| *zxid < last_logged);
    let mut committed = applied.fold(epoch_start(epoch), i64::max);
    let mut later = snapshots.iter().filter(|file| epoch_of(file.zxid) > epoch);
    if let Some(Snapshot { store, .. }) = later.find_map(|file| Snapshot::read(&file.path).ok()) {
        let stats = store.ids().map(|id| store.meta(id));
        let zxids = stats.flat_map(|meta| [meta.czxid, meta.mzxid, meta.pzxid]);
        committed = zxids.filter(|zxid| epoch_of(*zxid) == epoch).fold(committed, i64::max);
    }
    committed
}

/// Describes which transactions may be uncommitted and what to do, for the result of [`doubtful_after`].
pub(super) fn describe_doubt(after: i64) -> String {
    let advice = if is_epoch_start(after) {
        String::new()
    } else {
        format!("use --at {after:#x} for the last certain tree, or ")
    };
    format!(
        "the transactions of epoch {:#x} after {after:#x} were perhaps never committed; \
         {advice}read another server's files",
        epoch_of(after)
    )
}

/// How the logs of one epoch end.
struct EpochEnd {
    /// The last logged transaction of the epoch.
    last: i64,
    /// No later transaction of the epoch changes the tree.
    last_write: i64,
    /// The first logged transaction of a later epoch.
    next: Option<i64>,
    /// Whether transactions are missing before `next`.
    has_gap: bool,
}

impl EpochEnd {
    /// Reads from the last readable log that starts in `epoch` or before. Returns `None` if there is no such log.
    fn read(epoch: i64, logs: &[NumberedFile], snapshots: &[NumberedFile]) -> Option<Self> {
        let is_readable = |file: &NumberedFile| {
            matches!(Logs::new(std::slice::from_ref(file), None).next(), Some(Ok(_)))
        };
        let start =
            logs.iter().rposition(|file| epoch_of(file.zxid) <= epoch && is_readable(file))?;
        let (_, logs) = logs.split_at(start);
        let mut end: Option<EpochEnd> = None;
        let mut has_gap = false;
        for transaction in Logs::new(logs, None).with_snapshots(snapshots) {
            let Ok(transaction) = transaction else {
                has_gap = true;
                continue;
            };
            let zxid = transaction.zxid;
            if epoch_of(zxid) > epoch {
                return end.map(|end| EpochEnd { next: Some(zxid), has_gap, ..end });
            }
            let last_write = if transaction.keeps_tree() {
                // Earlier logs are not read, so the transaction just before this log is assumed to be a write.
                end.map_or(zxid.saturating_sub(1), |end| end.last_write)
            } else {
                zxid
            };
            has_gap = false;
            end = Some(EpochEnd { last: zxid, last_write, next: None, has_gap });
        }
        end
    }
}
