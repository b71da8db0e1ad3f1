//! How far the edits of a rollout have come, and how a node compares with an edit.

use std::collections::HashSet;

use futures::future::BoxFuture;
use futures::{FutureExt as _, future};
use serde::{Deserialize, Serialize};
use zkcells::internal::MAX_REQUEST;
use zkcells::internal::tree::TreePin;
use zkcells::tree::Entry;
use zkcells::{Acl, Error, Result, Stat, ZkPath};
use zkcells_wire::quota::STATS_NODE;

use super::plan::key_of;
use super::unreverted::UnrevertedNodes;
use super::{CellPlan, Edit};
use crate::fields::includes_changes;
use crate::openness::admits_others;

/// How far one edit has come.
///
/// | from | to | when |
/// |---|---|---|
/// | `Pending` | `Unknown` | it is about to be sent |
/// | `Unknown` | `Applied` | the reply confirms it, or its node shows the result |
/// | `Unknown` | `Pending` | it was refused, and no earlier request for it was lost |
/// | `Pending` | `Applied` | it deletes an ephemeral node that is already gone |
/// | `Pending` | `Skipped` | with `ignores_missing`, its node is already gone |
/// | `Pending`, `Unknown` | `Skipped` | an undo or a rollback cannot write it |
/// | `Applied` | `Reverted` | a replay finds that a rollback or an undo has finished its node |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EditState {
    /// It was not sent, or the server has refused it.
    Pending,
    /// It may have been sent, and there is no reply.
    Unknown,
    /// It was applied.
    Applied,
    /// It is left out, because an undo or a rollback cannot write it, or its node is already gone.
    Skipped,
    /// It was applied, and its node was rolled back. A later attempt must not restore that node twice, because a worker
    /// may have consumed it since.
    Reverted,
}

/// An entry in the journal of a rollout. It can be stored with serde.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RolloutEvent {
    /// Some edits have a new state. An edit without a record counts as `Unknown`, because a crash can lose records.
    Edits {
        /// The position of the cell in the plan.
        cell: usize,
        /// The positions of the edits in that cell.
        edits: Vec<usize>,
        /// Their state.
        state: EditState,
    },
    /// A deleted top node was created again. It takes the place of the old node in the identity of its tree.
    Restored {
        /// The node.
        path: String,
        /// The `czxid` of the deleted node.
        old_czxid: i64,
        /// The `czxid` of the new node.
        new_czxid: i64,
    },
    /// A sequential create has made the node `path`.
    Named {
        /// The position of the cell in the plan.
        cell: usize,
        /// The position of the edit in that cell.
        edit: usize,
        /// The path with its number.
        path: String,
    },
    /// A rollback or an undo is about to create the nodes again that some edits have deleted, or has not done so after all.
    Restores {
        /// The position of the cell in the plan.
        cell: usize,
        /// The positions of the deletes in that cell.
        edits: Vec<usize>,
        /// Whether the creates may be applied.
        are_possible: bool,
    },
    /// A rollback or an undo has begun, so the ending that the journal has for the rollout no longer holds.
    RollingBack,
}

/// The progress of a rollout in one cell.
#[derive(Debug)]
pub(super) struct CellProgress {
    /// The position of the cell in the plan.
    pub(super) cell: usize,
    /// One entry for each edit.
    pub(super) states: Vec<EditState>,
    /// The [`acl_version_key`] of each ACL that this process has set.
    own_acls: HashSet<u64>,
    /// See [`Plan::is_move`](super::Plan::is_move).
    pub(super) is_move: bool,
    /// See [`RolloutOptions::ignores_missing`](super::RolloutOptions::ignores_missing).
    pub(super) ignores_missing: bool,
    /// Whether the nodes were just read or compared with the plan, so that they probably still have its sizes.
    pub(super) knows_sizes: bool,
    /// The positions of confirmed sequential creates that the plan does not name yet, and their paths.
    pub(super) created_paths: Vec<(usize, String)>,
    pub(super) pin: TreePin,
    /// The ACL of a node that is created without one, if it is known.
    pub(super) default_acl: Option<Vec<Acl>>,
    /// Set in an undo or a rollback, which notes and skips an edit that cannot be written. Other rollouts fail then.
    pub(super) unreverted: Option<UnrevertedNodes>,
    /// The nodes that stayed in the last [rollback](super::Rollout::roll_back) of this process, if that has ended.
    pub(super) stayed: Option<UnrevertedNodes>,
    /// Why the cell must not be read or written.
    pub(super) unreachable: Option<Error>,
    /// The positions of the deletes whose nodes a rollback may have created again.
    pub(super) possible_restores: HashSet<usize>,
    /// See [`Rollout::withhold_doubtful_restores`](super::Rollout::withhold_doubtful_restores).
    pub(super) withholds_restores: bool,
}

impl CellProgress {
    pub(super) fn new(cell: usize, plan: &CellPlan, is_move: bool) -> Self {
        let states = vec![EditState::Pending; plan.edits.len()];
        CellProgress {
            cell,
            states,
            own_acls: HashSet::new(),
            is_move,
            ignores_missing: false,
            knows_sizes: false,
            created_paths: Vec::new(),
            pin: TreePin::default(),
            default_acl: None,
            unreverted: None,
            stayed: None,
            unreachable: None,
            possible_restores: HashSet::new(),
            withholds_restores: false,
        }
    }

    /// Follows `event` if it is about restores.
    pub(super) fn note_restores(&mut self, event: &RolloutEvent) {
        let RolloutEvent::Restores { edits, are_possible, .. } = event else { return };
        for position in edits {
            if *are_possible {
                self.possible_restores.insert(*position);
            } else {
                self.possible_restores.remove(position);
            }
        }
    }

    pub(super) fn state(&self, edit: usize) -> EditState {
        self.states.get(edit).copied().unwrap_or(EditState::Pending)
    }

    /// Whether `edit` is no conflict if its node is gone. An ephemeral node may have expired.
    pub(super) fn may_be_gone(&self, edit: &Edit) -> bool {
        match edit {
            Edit::Delete(node) => self.ignores_missing || node.stat.is_ephemeral(),
            Edit::SetAcl { .. } => self.ignores_missing && !edit.is_later_acl(),
            _ => false,
        }
    }

    /// Settles the edits at `positions`, whose nodes are gone.
    ///
    /// With `ignores_missing`, an unsent delete is skipped, so that no rollback restores a node that another client has consumed.
    pub(super) fn settle_gone(&mut self, positions: Vec<usize>, supervisor: &dyn Supervisor) {
        let (sent, unsent) =
            positions.into_iter().partition(|at| self.was_sent(*at) || !self.ignores_missing);
        self.advance(sent, EditState::Applied, supervisor);
        self.advance(unsent, EditState::Skipped, supervisor);
    }

    /// Whether the edit at this position may be in effect.
    pub(super) fn was_sent(&self, edit: usize) -> bool {
        matches!(self.state(edit), EditState::Unknown | EditState::Applied)
    }

    /// Whether an edit may be in effect.
    pub(super) fn has_sent(&self) -> bool {
        (0..self.states.len()).any(|edit| self.was_sent(edit))
    }

    /// Skips the `edit` at `position`, or fails with `why` if edits must not be skipped.
    pub(super) fn skip(&mut self, position: usize, edit: &Edit, why: Error) -> Result<()> {
        let Some(unreverted) = &mut self.unreverted else { return Err(why) };
        unreverted.skip(edit, why);
        self.set_states(&[position], EditState::Skipped);
        Ok(())
    }

    pub(super) fn set_states(&mut self, edits: &[usize], state: EditState) {
        for index in edits {
            if let Some(slot) = self.states.get_mut(*index) {
                *slot = state;
            }
        }
    }

    pub(super) fn count(&self, state: EditState) -> usize {
        self.states.iter().filter(|it| **it == state).count()
    }

    /// Sets the state of `edits`, and records that.
    pub(super) fn advance(
        &mut self,
        edits: Vec<usize>,
        state: EditState,
        supervisor: &dyn Supervisor,
    ) {
        if !edits.is_empty() {
            self.set_states(&edits, state);
            supervisor.record(&RolloutEvent::Edits { cell: self.cell, edits, state });
        }
    }

    /// Returns the event that lists the unsent and the refused edits, if there are any.
    pub(super) fn unwritten(&self) -> Option<RolloutEvent> {
        let is_unwritten =
            |index: &usize| matches!(self.state(*index), EditState::Pending | EditState::Skipped);
        let edits: Vec<_> = (0..self.states.len()).filter(is_unwritten).collect();
        (!edits.is_empty()).then_some(RolloutEvent::Edits {
            cell: self.cell,
            edits,
            state: EditState::Pending,
        })
    }

    /// Keeps the `path` that the sequential create `edit` has made, and records it.
    pub(super) fn record_created_path(
        &mut self,
        edit: usize,
        path: &str,
        supervisor: &dyn Supervisor,
    ) {
        self.created_paths.push((edit, path.into()));
        supervisor.record(&RolloutEvent::Named { cell: self.cell, edit, path: path.into() });
    }

    /// Notes that this rollout has set the ACL of the node `path`, which then had `stat`.
    pub(super) fn note_own_acl(&mut self, path: &ZkPath, stat: &Stat) {
        self.own_acls.insert(acl_version_key(path, stat));
    }

    /// Whether this rollout has set the present ACL of `node`.
    pub(super) fn has_own_acl(&self, node: &Entry) -> bool {
        self.own_acls.contains(&acl_version_key(&node.path, &node.stat))
    }

    /// Whether `edit` belongs to an undo, and widens the ACL of a node whose `stat` shows newer data than planned.
    pub(super) fn publishes_newer_data(&self, edit: &Edit, stat: &Stat) -> bool {
        let Edit::SetAcl { before, acl } = edit else { return false };
        // The version is still lower if an earlier edit sets the data.
        let is_newer = before.stat.version.wrapping_sub(stat.version) < 0;
        self.unreverted.is_some() && is_newer && admits_others(acl, &before.acl)
    }

    /// Like [`is_as_planned`], with the conditions that keep a write from doing harm.
    pub(super) fn may_apply(&self, edit: &Edit, node: Option<&Entry>) -> bool {
        let is_safe = |node: &Entry| match edit {
            // An undo or a move restores the planned sequence counter, so it would repeat newer numbers.
            Edit::Delete(before) => node.stat.next_sequence() <= before.stat.next_sequence(),
            // Data must not be written under an unknown ACL.
            Edit::Set { before, .. } => {
                before.stat.has_acl_version_of(&node.stat) || self.has_own_acl(node)
            }
            _ => !self.publishes_newer_data(edit, &node.stat),
        };
        is_as_planned(edit, node) && node.is_none_or(is_safe)
    }
}

/// Identifies the ACL that the node `path` has at `stat`.
fn acl_version_key(path: &ZkPath, stat: &Stat) -> u64 {
    key_of((path, stat.czxid, stat.aversion))
}

/// Whether `node` has `data`. Servers write the usage of a quota themselves, so any data counts there.
pub(super) fn has_data(node: &Entry, data: &[u8]) -> bool {
    node.data == data || node.path.name() == STATS_NODE
}

/// Whether `node` is what remains if the create of the large node `new` stops after the first of its two writes.
pub(super) fn is_half_created(new: &Entry, node: &Entry) -> bool {
    is_large(new) && is_placeholder(node) && node.stat.next_sequence() == 0
}

/// Whether the create of `new` may take two writes.
pub(super) fn is_large(new: &Entry) -> bool {
    new.data.len() > MAX_REQUEST / 2
}

/// Whether `node` was created without data, and has not been set.
pub(crate) fn is_placeholder(node: &Entry) -> bool {
    node.data.is_empty() && node.stat.version == 0 && !node.stat.is_ephemeral()
}

/// Whether one write leads from the version `before` to `after`. Newer servers skip -1, which stands for any version.
fn follows(before: i32, after: i32) -> bool {
    after == before.wrapping_add(1) || (before == -2 && after == 0)
}

/// Whether `node` is still the one that the plan saw for `edit`. `None` is a missing node.
pub(super) fn is_as_planned(edit: &Edit, node: Option<&Entry>) -> bool {
    let Some(Entry { stat, .. }) = node else {
        // The node of a later ACL may still be missing, because an earlier edit may create it.
        return edit.is_later_acl()
            || !matches!(edit, Edit::Set { .. } | Edit::SetAcl { .. } | Edit::Delete(_));
    };
    // The ACL version may still be lower, if earlier edits of the plan raise it.
    let has_planned_acl = |before: &Entry| before.stat.aversion.wrapping_sub(stat.aversion) >= 0;
    match edit {
        Edit::Create(_) => false,
        Edit::Set { before, .. } => {
            stat.czxid == before.stat.czxid && stat.version == before.stat.version
        }
        Edit::SetAcl { before, .. } => {
            (stat.czxid == before.stat.czxid || edit.is_later_acl()) && has_planned_acl(before)
        }
        Edit::Delete(before) => {
            stat.czxid == before.stat.czxid
                && stat.version == before.stat.version
                && has_planned_acl(before)
        }
        Edit::RaiseCounter { .. }
        | Edit::RaiseVersion(_)
        | Edit::Blind(_)
        | Edit::DeleteAll { .. } => true,
    }
}

/// Whether `node` is exactly what `edit` makes of the node that the plan saw. ACLs that were not read are ignored.
pub(super) fn is_result_of(edit: &Edit, node: Option<&Entry>) -> bool {
    let Some(node) = node else { return matches!(edit, Edit::Delete(_)) };
    let stat = &node.stat;
    match edit {
        Edit::Create(new) => {
            // A large node takes two writes, and a transaction may raise the version of a new node.
            [0, i32::from(is_large(new)), new.stat.version].contains(&stat.version)
                && !stat.is_ephemeral()
                && has_data(node, &new.data)
                && (new.acl.is_empty() || node.acl.is_empty() || is_stored_acl(&new.acl, &node.acl))
        }
        Edit::Set { before, data } => {
            stat.czxid == before.stat.czxid
                && follows(before.stat.version, stat.version)
                && node.data == *data
        }
        Edit::SetAcl { before, acl } => {
            (stat.czxid == before.stat.czxid || edit.is_later_acl())
                && follows(before.stat.aversion, stat.aversion)
                && is_stored_acl(acl, &node.acl)
        }
        _ => false,
    }
}

/// Whether `node` still has what the applied `edit` has given it. Other fields of its data may have changed.
pub(super) fn is_in_place(edit: &Edit, node: Option<&Entry>) -> bool {
    match (edit, node) {
        // Servers delete containers and TTL nodes.
        (Edit::Create(new), None) => new.mode.is_some(),
        (Edit::Create(new), Some(node)) => new.data.is_empty() || has_data(node, &new.data),
        (Edit::Set { before, data }, Some(node)) => {
            node.data == *data || includes_changes(&before.data, data, &node.data)
        }
        (Edit::SetAcl { acl, .. }, Some(node)) => is_stored_acl(acl, &node.acl),
        (Edit::Set { .. } | Edit::SetAcl { .. }, None) => false,
        // The owner of an ephemeral node is expected to create it again.
        (Edit::Delete(before), Some(_)) => before.stat.is_ephemeral(),
        _ => true,
    }
}

/// Whether a server that is sent `sent` may show `shown`. It replaces `auth` by the users of the session.
pub(super) fn is_stored_acl(sent: &[Acl], shown: &[Acl]) -> bool {
    let is_same = |one: &Acl, other: &Acl| one.is_same_identity(other) && one.perms == other.perms;
    let stands_for = |sent: &Acl, shown: &Acl| {
        is_same(sent, shown)
            || (sent.scheme == "auth" && shown.scheme != "world" && sent.perms == shown.perms)
    };
    sent.iter().all(|sent| shown.iter().any(|shown| stands_for(sent, shown)))
        && shown.iter().all(|shown| sent.iter().any(|sent| stands_for(sent, shown)))
}

/// Keeps the journal of a rollout, and decides whether it continues.
pub trait Supervisor: Send + Sync {
    /// Stores an event, so that another process can [replay](super::Rollout::replay) it. A rollback works without any of them.
    fn record(&self, _event: &RolloutEvent) {}

    /// Is called after each wave has been written, including the last. It gets that wave, the next wave, and the
    /// number of cells in all later waves.
    ///
    /// # Errors
    ///
    /// An error makes the rollout roll back all its writes.
    fn check<'a>(
        &'a self,
        _wave: &'a [CellPlan],
        _next: &'a [CellPlan],
        _left: usize,
    ) -> BoxFuture<'a, Result<()>> {
        future::ok(()).boxed()
    }
}
