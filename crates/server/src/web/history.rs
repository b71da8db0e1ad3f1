//! `History`: the recent rollouts of the web UI, kept in memory so that their authors can continue or undo them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use zkcells::Moment;
use zkcells_change::executor::Execution;
use zkcells_change::rollout::{Edit, Plan, Receipt, RolloutReport};

use super::sources::HttpClient;

/// The most bytes of all rollouts together.
const MAX_BYTES: usize = 64 << 20;
/// The most bytes of one rollout.
pub(super) const MAX_ROLLOUT_BYTES: usize = MAX_BYTES / 2;
/// The least that a rollout counts, which limits their number.
const MIN_ROLLOUT_BYTES: usize = 256 << 10;
/// What a cell counts beside its data, for its ACL, progress and report.
const BYTES_PER_CELL: usize = 2048;
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// Who has made a rollout. A request must have the same login and the same digest credentials to find it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Author {
    pub(super) client: HttpClient,
    /// The hash of the digest credentials.
    pub(super) credentials: Option<Vec<u8>>,
}

/// How far a rollout is.
pub(super) enum Stage {
    /// It waits for its author after this many cells.
    Paused { written: usize },
    /// It has reached all cells, or was rolled back after a failure.
    Ended(RolloutReport),
    /// An undo has run. Unless it was complete, it may be repeated.
    Undone { report: RolloutReport, is_complete: bool },
}

/// A rollout that has begun.
pub(super) struct Kept {
    /// The path below each cell.
    pub(super) path: String,
    pub(super) execution: Execution,
    pub(super) stage: Stage,
}

/// The lock is held while a request works on the rollout.
pub(super) type SharedRollout = Arc<tokio::sync::Mutex<Kept>>;

struct Entry {
    /// It is random, because tokens without a name look like one client if they have one address.
    id: String,
    author: Author,
    path: String,
    bytes: usize,
    begun: Moment,
    rollout: SharedRollout,
}

/// The oldest rollout comes first.
#[derive(Default)]
pub(super) struct History(Mutex<Vec<Entry>>);

/// Returns how many bytes of the history a rollout of `plan` takes.
pub(super) fn size_of_plan(plan: &Plan) -> usize {
    let size = |edit| match edit {
        Edit::Set { before, data } => {
            let acl: usize = before.acl.iter().map(|it| it.id.len() + size_of_val(it)).sum();
            BYTES_PER_CELL + before.path.as_str().len() + acl + before.data.len() + data.len()
        }
        _ => BYTES_PER_CELL,
    };
    plan.edits().flatten().map(size).sum::<usize>().max(MIN_ROLLOUT_BYTES)
}

impl History {
    /// Adds a rollout, and returns it with its id.
    pub(super) fn add(&self, author: Author, kept: Kept) -> (String, SharedRollout) {
        let id = uuid::Uuid::new_v4().simple().to_string();
        let bytes = size_of_plan(kept.execution.change.rollout.plan());
        let path = kept.path.clone();
        let rollout = Arc::new(tokio::sync::Mutex::new(kept));
        let begun = Moment::now();
        let mut entries = self.0.lock();
        make_room(&mut entries, bytes);
        entries.push(Entry {
            id: id.clone(),
            author,
            path,
            bytes,
            begun,
            rollout: rollout.clone(),
        });
        (id, rollout)
    }

    pub(super) fn find(&self, author: &Author, id: &str) -> Option<SharedRollout> {
        let entries = self.0.lock();
        let entry = entries.iter().find(|it| it.id.as_bytes().ct_eq(id.as_bytes()).into())?;
        (entry.author == *author).then(|| entry.rollout.clone())
    }

    /// Tells the earlier rollouts of the same author and node that the writes of `receipts` have reverted the rollout `id`.
    ///
    /// They would otherwise take these for the writes of another client, and could not be undone.
    pub(super) fn note_reverted(&self, id: &str, receipts: &[Receipt]) {
        let mut entries = self.0.lock();
        let position = entries.iter().position(|it| it.id == id).unwrap_or(entries.len());
        let (earlier, [reverted, ..]) = entries.split_at_mut(position) else { return };
        for entry in earlier {
            if entry.author == reverted.author
                && entry.path == reverted.path
                && let Ok(mut kept) = entry.rollout.try_lock()
            {
                kept.execution.change.rollout.accept(receipts);
                entry.bytes += size_of_val(receipts);
            }
        }
        make_room(&mut entries, 0);
    }

    pub(super) fn forget_old(&self) {
        self.0.lock().retain(|entry| entry.begun.elapsed() < MAX_AGE);
    }
}

/// Frees `bytes`. The client that holds the most loses its oldest rollout, so a busy client displaces only its own.
fn make_room(entries: &mut Vec<Entry>, bytes: usize) {
    while entries.iter().map(|it| it.bytes).sum::<usize>() + bytes > MAX_BYTES {
        let held_by_client = |entry: &Entry| -> usize {
            let own = entries.iter().filter(|it| it.author.client == entry.author.client);
            own.map(|it| it.bytes).sum()
        };
        // Of equal maxima, the last one is returned.
        let largest = entries.iter().enumerate().rev().max_by_key(|(_, it)| held_by_client(it));
        let Some((oldest, _)) = largest else { return };
        entries.remove(oldest);
    }
}
