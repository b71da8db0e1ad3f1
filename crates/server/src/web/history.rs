//! `History`: the recent rollouts of the web UI, kept in memory so that their authors can continue or undo them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tokio::time::{Instant, timeout_at};
use zkcells::{Error, Moment};
use zkcells_change::executor::Execution;
use zkcells_change::rollout::{CellOutcome, Edit, Plan, Receipt};

use super::sources::HttpClient;

/// The most bytes of all rollouts together.
const MAX_BYTES: usize = 64 << 20;
/// The most bytes of the rollouts of one client.
pub(super) const MAX_CLIENT_BYTES: usize = MAX_BYTES / 2;
/// The least that a rollout counts, which limits their number.
const MIN_ROLLOUT_BYTES: usize = 256 << 10;
/// What a cell counts beside its data, for its ACL, progress and report.
const BYTES_PER_CELL: usize = 2048;
/// The depth of the deepest node by which a rollout recognizes a cell's tree. This bounds the paths that a pin stores.
pub(super) const MAX_PINNED_DEPTH: usize = 8;
/// How long a shutdown waits for running rollouts. A write and its rollback can each take until their deadline.
const STOP_TIMEOUT: Duration = Duration::from_secs(22);
/// How long a rollout is kept after its last use.
const MAX_IDLE: Duration = Duration::from_secs(24 * 3600);

/// Who has made a rollout. A request must have the same login and the same digest credentials to find it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Author {
    pub(super) client: HttpClient,
    /// The hash of the digest credentials.
    pub(super) credentials: Option<Vec<u8>>,
}

/// How far a rollout is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// It waits for its author after this many cells.
    Paused {
        written: usize,
    },
    Done,
    /// It was rolled back after a failure, as far as possible.
    Failed,
    Undone,
    /// An undo has left some cells changed. It may be repeated.
    PartlyUndone,
}

/// The state of one cell of a rollout.
#[derive(Clone)]
pub(super) struct CellStatus {
    pub(super) outcome: CellOutcome,
    pub(super) problems: Vec<Error>,
}

/// A rollout that has begun.
pub(super) struct StoredRollout {
    /// The path below each cell.
    pub(super) path: String,
    pub(super) execution: Execution,
    pub(super) stage: Stage,
    /// One entry for each cell of the plan.
    pub(super) cells: Vec<CellStatus>,
    /// Why it was rolled back, or why its undo has stopped.
    pub(super) failure: Option<Error>,
}

impl StoredRollout {
    /// Describes the cells that have the change, or may have it, although the rollout is not done.
    fn stranded_cells(&self) -> Vec<String> {
        let cells = self.execution.change.rollout.plan().cells().iter().zip(&self.cells);
        let stranded = cells.filter(|(_, status)| {
            self.stage != Stage::Done
                && matches!(status.outcome, CellOutcome::Changed | CellOutcome::Unknown)
        });
        stranded.map(|(plan, status)| format!("{}: {}", plan.cell, status.outcome.name())).collect()
    }
}

/// The lock is held while a request works on the rollout.
type SharedRollout = Arc<tokio::sync::Mutex<StoredRollout>>;
pub(super) type LockedRollout = tokio::sync::OwnedMutexGuard<StoredRollout>;

/// What a request needs to find a rollout.
#[derive(Clone)]
pub(super) struct RolloutKey {
    pub(super) author: Author,
    /// It is random, because tokens without a name look like one client if they have one address.
    pub(super) id: String,
}

struct Entry {
    key: RolloutKey,
    path: String,
    bytes: usize,
    used: Moment,
    rollout: SharedRollout,
    /// The writes that have reverted later rollouts, and that `rollout` has not accepted yet.
    receipts: Vec<Receipt>,
}

impl Entry {
    fn has_key(&self, key: &RolloutKey) -> bool {
        self.key.author == key.author && self.key.id.as_bytes().ct_eq(key.id.as_bytes()).into()
    }

    /// Whether it is neither paused nor in use.
    fn has_ended(&self) -> bool {
        self.rollout.try_lock().is_ok_and(|it| !matches!(it.stage, Stage::Paused { .. }))
    }
}

#[derive(Default)]
pub(super) struct History {
    /// The oldest rollout comes first.
    entries: Mutex<Vec<Entry>>,
    is_stopping: AtomicBool,
}

/// Returns how many bytes of the history a rollout of `plan` takes.
pub(super) fn size_of_plan(plan: &Plan) -> usize {
    let size = |edit| match edit {
        Edit::Set { before, data } => {
            let acl: usize = before.acl.iter().map(|it| it.id.len() + size_of_val(it)).sum();
            let paths = before.path.as_str().len() * (1 + MAX_PINNED_DEPTH);
            BYTES_PER_CELL + paths + acl + before.data.len() + data.len()
        }
        _ => BYTES_PER_CELL,
    };
    plan.edits().flatten().map(size).sum::<usize>().max(MIN_ROLLOUT_BYTES)
}

impl History {
    /// Fails once the gateway is stopping. A request checks this while it has locked its rollout, and before it writes.
    pub(super) fn check_open(&self) -> Result<(), String> {
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err("the gateway is stopping, so this request has written nothing".into());
        }
        Ok(())
    }

    /// Refuses further writes, and waits for the running rollouts. Passes a line to `warn` for each rollout that stays
    /// unfinished, because the history is lost with the process.
    pub(super) async fn stop(&self, warn: impl Fn(String)) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let deadline = Instant::now() + STOP_TIMEOUT;
        let rollouts: Vec<_> =
            self.entries.lock().iter().map(|it| (it.path.clone(), it.rollout.clone())).collect();
        for (path, rollout) in rollouts {
            if rollout.try_lock().is_err() {
                warn(format!("waiting up to {STOP_TIMEOUT:?} for the rollout of {path}"));
            }
            match timeout_at(deadline, rollout.lock()).await.map(|stored| stored.stranded_cells()) {
                Ok(cells) if cells.is_empty() => {}
                Ok(cells) => warn(format!(
                    "the rollout of {path} is unfinished ({}); finish or revert it with zk patch or zk set",
                    cells.join(", ")
                )),
                Err(_) => warn(format!(
                    "the rollout of {path} was interrupted, and its last writes are not in the audit log; \
                     compare its cells with zk diff"
                )),
            }
        }
    }

    /// Adds a rollout, and returns it locked. To make room, forgets the oldest rollouts that have finished.
    ///
    /// Fails if the gateway is stopping, if the key is in use, or if there is no room without forgetting a paused rollout.
    pub(super) fn add(
        &self,
        key: RolloutKey,
        stored: StoredRollout,
    ) -> Result<LockedRollout, String> {
        let bytes = size_of_plan(stored.execution.change.rollout.plan());
        let mut entries = self.entries.lock();
        self.check_open()?;
        if entries.iter().any(|it| it.has_key(&key)) {
            return Err("a rollout with this id has already begun".into());
        }
        let client = key.author.client.clone();
        let unfinished = || entries.iter().filter(|it| !it.has_ended());
        let own = unfinished().filter(|it| it.key.author.client == client);
        if size_of_entries(own) + bytes > MAX_CLIENT_BYTES
            || size_of_entries(unfinished()) + bytes > MAX_BYTES
        {
            let oldest = unfinished().find(|it| it.key.author == key.author);
            let example = oldest.map(|it| format!(", such as {}", it.key.id)).unwrap_or_default();
            return Err(format!(
                "too many rollouts are paused, so nothing was written; continue or undo some{example}"
            ));
        }
        let path = stored.path.clone();
        let rollout = Arc::new(tokio::sync::Mutex::new(stored));
        let locked = rollout.clone().try_lock_owned().map_err(|_| "the rollout is in use")?;
        let used = Moment::now();
        entries.push(Entry { key, path, bytes, used, rollout, receipts: Vec::new() });
        make_room(&mut entries, &client);
        Ok(locked)
    }

    /// Returns the rollout of `key`, once no other request works on it.
    pub(super) async fn lock(&self, key: &RolloutKey) -> Option<LockedRollout> {
        let rollout = self.entries.lock().iter().find(|it| it.has_key(key))?.rollout.clone();
        let mut stored = rollout.lock_owned().await;
        if let Some(entry) = self.entries.lock().iter_mut().find(|it| it.has_key(key)) {
            stored.execution.change.rollout.accept(&std::mem::take(&mut entry.receipts));
            entry.used = Moment::now();
        }
        Some(stored)
    }

    /// Records in the earlier rollouts of the same author and node that `receipts` reverted the rollout of `key`.
    ///
    /// They would otherwise mistake these for the writes of another client, and could not be undone.
    pub(super) fn note_reverted(&self, key: &RolloutKey, receipts: &[Receipt]) {
        let mut entries = self.entries.lock();
        let position = entries.iter().position(|it| it.has_key(key)).unwrap_or(entries.len());
        let (earlier, [reverted, ..]) = entries.split_at_mut(position) else { return };
        for entry in earlier {
            if entry.key.author == key.author && entry.path == reverted.path {
                entry.receipts.extend_from_slice(receipts);
                entry.bytes += size_of_val(receipts) + receipts.len() * entry.path.len();
            }
        }
        make_room(&mut entries, &key.author.client);
    }

    pub(super) fn forget_old(&self) {
        self.entries.lock().retain(|entry| entry.used.elapsed() < MAX_IDLE);
    }
}

fn size_of_entries<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> usize {
    entries.into_iter().map(|it| it.bytes).sum()
}

/// Evicts rollouts that have finished, oldest first: from `client` while over its limit, then from the client that
/// uses the most memory.
fn make_room(entries: &mut Vec<Entry>, client: &HttpClient) {
    let held_by = |entries: &[Entry], client: &HttpClient| {
        size_of_entries(entries.iter().filter(|it| it.key.author.client == *client))
    };
    while held_by(entries, client) > MAX_CLIENT_BYTES
        && let Some(oldest) =
            entries.iter().position(|it| it.key.author.client == *client && it.has_ended())
    {
        entries.remove(oldest);
    }
    while size_of_entries(entries.iter()) > MAX_BYTES {
        let ended = entries.iter().enumerate().filter(|(_, it)| it.has_ended());
        // Of equal maxima, the last one is returned.
        let largest = ended.rev().max_by_key(|(_, it)| held_by(entries, &it.key.author.client));
        let Some((oldest, _)) = largest else { return };
        entries.remove(oldest);
    }
}
