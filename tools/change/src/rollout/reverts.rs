//! `Reverts`: records what a rollback does, so that the next rollback does not revert an edit twice.
//!
//! A worker may consume a node as soon as it is restored, and then it is missing just as before. So each restore is
//! recorded as possible before it is sent. Afterwards, the finished edits and the unsent restores are recorded.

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
    /// The same for the deletes whose nodes are created again for the first time, whether or not they are confirmed.
    pub(super) restores: Vec<(usize, u64)>,
}

impl Reverts {
    /// Returns the events that must be recorded before the reversal is written.
    pub fn announcements(&self) -> Vec<RolloutEvent> {
        self.restore_events(|_| true, true)
    }

    fn restore_events(
        &self,
        has_key: impl Fn(u64) -> bool,
        are_possible: bool,
    ) -> Vec<RolloutEvent> {
        let restores = self.restores.iter().filter(|(_, key)| has_key(*key));
        let positions: Vec<usize> = restores.map(|(position, _)| *position).collect();
        let event = |edits: &[usize]| RolloutEvent::Restores {
            cell: self.cell,
            edits: edits.to_vec(),
            are_possible,
        };
        positions.chunks(MAX_EDITS_PER_EVENT).map(event).collect()
    }

    /// Returns the events that record which edits of `cells` are reverted, once `undo` has written what it could.
    ///
    /// # Errors
    ///
    /// `Io` if the plan of `undo` cannot be read.
    pub fn events(cells: &[Reverts], undo: &Rollout) -> Result<Vec<RolloutEvent>> {
        let mut unfinished = Unfinished::default();
        for (plan, progress) in undo.plan.cells().iter().zip(&undo.progress) {
            unfinished.add(plan, progress)?;
        }
        Ok(cells.iter().flat_map(|cell| cell.without(&unfinished)).collect())
    }

    /// Returns the events for the edits whose nodes are not `unfinished`, and for the restores that were not made.
    pub(super) fn without(&self, unfinished: &Unfinished) -> Vec<RolloutEvent> {
        let finished = self.edits.iter().filter(|(_, key)| !unfinished.nodes.contains(key));
        let finished: Vec<usize> = finished.map(|(position, _)| *position).collect();
        let event = |edits: &[usize]| RolloutEvent::Edits {
            cell: self.cell,
            edits: edits.to_vec(),
            state: EditState::Reverted,
        };
        let unmade = self.restore_events(|key| unfinished.uncreated.contains(&key), false);
        finished.chunks(MAX_EDITS_PER_EVENT).map(event).chain(unmade).collect()
    }
}

/// What the writes of a reversal have not done. It has the [`key_of`] each path.
#[derive(Default)]
pub(super) struct Unfinished {
    /// The nodes with an edit that is not known to be applied, and the ancestors that such an edit needs.
    nodes: HashSet<u64>,
    /// The nodes whose creates were not sent, or were refused.
    uncreated: HashSet<u64>,
}

impl Unfinished {
    pub(super) fn add(&mut self, plan: &CellPlan, progress: &CellProgress) -> Result<()> {
        if progress.count(EditState::Applied) == plan.edits.len() {
            return Ok(());
        }
        for (position, edit) in plan.edits.iter().enumerate() {
            if progress.state(position) != EditState::Applied {
                let edit = edit?;
                self.nodes.insert(key_of(edit.path()));
                if let Edit::Create(node) = edit {
                    self.nodes.extend(ancestor_keys(&node.path));
                    self.uncreated
                        .extend((!progress.was_sent(position)).then(|| key_of(&node.path)));
                }
            }
        }
        Ok(())
    }
}
