//! `Reverts`: finds the edits that a rollback has finished, so that the next rollback does not revert them twice.

use std::collections::HashSet;

use zkcells::Result;

use super::plan::{ancestor_keys, key_of};
use super::progress::CellProgress;
use super::{CellPlan, Edit, EditState, Rollout, RolloutEvent};

/// The most edits in one event, which is one line of the journal.
const MAX_EDITS_PER_EVENT: usize = 8192;

/// The applied edits of one cell whose nodes a reversal restores completely.
#[derive(Clone, Debug, Default)]
pub struct Reverts {
    /// The position of the cell in the plan.
    pub(super) cell: usize,
    /// The position of each edit, and the [`key_of`] its path.
    pub(super) edits: Vec<(usize, u64)>,
}

impl Reverts {
    /// Returns the events that record which edits of `cells` are reverted, once `undo` has written what it could.
    ///
    /// # Errors
    ///
    /// `Io` if the plan of `undo` cannot be read.
    pub fn events(cells: &[Reverts], undo: &Rollout) -> Result<Vec<RolloutEvent>> {
        let unfinished = unfinished_nodes(undo.plan.cells().iter().zip(&undo.progress))?;
        Ok(cells.iter().flat_map(|cell| cell.without(&unfinished)).collect())
    }

    /// Returns the events for the edits whose nodes are not `unfinished`.
    pub(super) fn without(&self, unfinished: &HashSet<u64>) -> Vec<RolloutEvent> {
        let finished = self.edits.iter().filter(|(_, key)| !unfinished.contains(key));
        let finished: Vec<usize> = finished.map(|(position, _)| *position).collect();
        let event = |edits: &[usize]| RolloutEvent::Edits {
            cell: self.cell,
            edits: edits.to_vec(),
            state: EditState::Reverted,
        };
        finished.chunks(MAX_EDITS_PER_EVENT).map(event).collect()
    }
}

/// Returns the [`key_of`] each path that has an edit in `cells` which is not known to be applied, and of the ancestors
/// that such an edit needs.
pub(super) fn unfinished_nodes<'a>(
    cells: impl IntoIterator<Item = (&'a CellPlan, &'a CellProgress)>,
) -> Result<HashSet<u64>> {
    let mut unfinished = HashSet::new();
    for (plan, progress) in cells {
        if progress.count(EditState::Applied) == plan.edits.len() {
            continue;
        }
        for (position, edit) in plan.edits.iter().enumerate() {
            if progress.state(position) != EditState::Applied {
                let edit = edit?;
                unfinished.insert(key_of(edit.path()));
                if let Edit::Create(node) = edit {
                    unfinished.extend(ancestor_keys(&node.path));
                }
            }
        }
    }
    Ok(unfinished)
}
