//! What a rollout knows about its own writes, and how it recognizes them in a node.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use zkcells::internal::MAX_REQUEST;
use zkcells::internal::tree::{Entry, TreePin};
use zkcells::{Acl, Error, Result, Stat, ZkPath};
use zkcells_wire::quota::STATS_NODE;

use super::left::Left;
use super::plan::{cell_name, key_of};
use super::{CellPlan, Edit, Supervisor};
use crate::fields::merge;

/// How far one edit has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EditState {
    /// It was not sent, or the server has refused it.
    Pending,
    /// It may have been sent, and there is no reply.
    #[serde(rename = "in_doubt")]
    Unknown,
    /// It was applied.
    Applied,
    /// It was applied and rolled back. Later attempts leave its node alone.
    RolledBack,
    /// It belongs to an undo or a rollback, which continues without it. This state is not recorded.
    Skipped,
}

/// An entry in the journal of a rollout. It can be stored with serde.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RolloutEvent {
    /// Some edits have a new state. `Unknown` is recorded before they are sent.
    Edits {
        /// The position of the cell in the plan.
        cell: usize,
        /// The positions of the edits in that cell.
        edits: Vec<usize>,
        /// Their state.
        state: EditState,
    },
    /// These writes were confirmed, whether they applied an edit or rolled one back.
    Wrote(Vec<Receipt>),
    /// A sequential create has made the node `path`.
    Named {
        /// The position of the cell in the plan.
        cell: usize,
        /// The position of the edit in that cell.
        edit: usize,
        /// The path with its number.
        path: String,
    },
    /// The rollout has begun to roll back its writes.
    RollingBack,
}

/// Identifies a write by the version that it gave to a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Receipt {
    path: String,
    /// 0 if the reply to a create had no `Stat`.
    czxid: i64,
    version: WrittenVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum WrittenVersion {
    Data(i32),
    /// The data version of a new node whose create took several writes.
    Created(i32),
    Acl(i32),
}

impl Receipt {
    /// Returns the receipt for the write that gave the node with this `czxid` its data `version`.
    pub(super) fn of_data(path: &ZkPath, czxid: i64, version: i32) -> Self {
        Receipt { path: path.to_string(), czxid, version: WrittenVersion::Data(version) }
    }

    fn of_acl(path: &ZkPath, czxid: i64, aversion: i32) -> Self {
        Receipt { path: path.to_string(), czxid, version: WrittenVersion::Acl(aversion) }
    }

    /// Returns the receipt of the write `edit`, which has left its node with `stat`. Deletes and sequence counters have none.
    pub(super) fn of_result(edit: &Edit, stat: &Stat) -> Option<Self> {
        match edit {
            Edit::Create(_) if stat.version != 0 => {
                let version = WrittenVersion::Created(stat.version);
                Some(Receipt { path: edit.path().to_string(), czxid: stat.czxid, version })
            }
            Edit::Create(_) | Edit::Set { .. } | Edit::RaiseVersion(_) => {
                Some(Receipt::of_data(edit.path(), stat.czxid, stat.version))
            }
            Edit::SetAcl { .. } => Some(Receipt::of_acl(edit.path(), stat.czxid, stat.aversion)),
            _ => None,
        }
    }

    /// Returns the keys of the writes that this receipt confirms.
    fn keys(&self) -> [u64; 2] {
        let WrittenVersion::Created(version) = self.version else { return [key_of(self); 2] };
        [0, version].map(|it| key_of(Receipt { version: WrittenVersion::Data(it), ..self.clone() }))
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn czxid(&self) -> i64 {
        self.czxid
    }

    pub(super) fn cell(&self) -> &str {
        cell_name(&self.path)
    }
}

/// The progress of a rollout in one cell.
#[derive(Debug)]
pub(super) struct CellProgress {
    /// The position of the cell in the plan.
    cell: usize,
    /// One entry for each edit.
    pub(super) states: Vec<EditState>,
    /// The keys of the receipts of this rollout.
    receipts: HashSet<u64>,
    /// The keys of the receipts of later undos and rollbacks. These may have restored what another client has written.
    later_receipts: HashSet<u64>,
    /// See [`Plan::is_move`](super::Plan::is_move).
    pub(super) is_move: bool,
    /// The positions of confirmed sequential creates that the plan does not name yet, and their paths.
    pub(super) names: Vec<(usize, String)>,
    pub(super) pin: TreePin,
    pub(super) evidence: Evidence,
    /// Set in an undo or a rollback, which notes and skips an edit that cannot be written. Other rollouts fail then.
    pub(super) left: Option<Left>,
    /// Why the cell must not be read or written.
    pub(super) unreachable: Option<Error>,
}

/// What shows that a node may be rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Evidence {
    /// Its last write has a receipt, or only other fields of its data have changed since.
    #[default]
    Receipts,
    /// It has the data or the ACL that was written. After a restore, receipts match no node.
    Content,
    /// Like `Receipts`, but a deleted leaf is refilled like a parent, if a client has since created it without data.
    ReceiptsOrEmpty,
}

impl CellProgress {
    pub(super) fn new(cell: usize, plan: &CellPlan, is_move: bool) -> Self {
        let states = vec![EditState::Pending; plan.edits.len()];
        CellProgress {
            cell,
            states,
            receipts: HashSet::new(),
            later_receipts: HashSet::new(),
            is_move,
            names: Vec::new(),
            pin: TreePin::default(),
            evidence: Evidence::default(),
            left: None,
            unreachable: None,
        }
    }

    pub(super) fn state(&self, edit: usize) -> EditState {
        self.states.get(edit).copied().unwrap_or(EditState::Pending)
    }

    /// Whether an edit may be in effect.
    pub(super) fn has_sent(&self) -> bool {
        self.states.iter().any(|state| matches!(state, EditState::Unknown | EditState::Applied))
    }

    /// Skips the `edit` at `position`, or fails with `why` if edits must not be skipped.
    pub(super) fn skip(&mut self, position: usize, edit: &Edit, why: Error) -> Result<()> {
        let Some(left) = &mut self.left else { return Err(why) };
        left.skip(edit, why);
        self.set_states(&[position], EditState::Skipped);
        Ok(())
    }

    /// Takes over the receipts and the pin of the writes that roll this cell back.
    pub(super) fn adopt(&mut self, inverse: CellProgress) {
        self.receipts.extend(inverse.receipts);
        self.pin = inverse.pin;
    }

    pub(super) fn accept(&mut self, receipt: &Receipt) {
        self.receipts.extend(receipt.keys());
    }

    pub(super) fn accept_later(&mut self, receipt: &Receipt) {
        self.later_receipts.extend(receipt.keys());
    }

    fn has(&self, receipt: Receipt) -> bool {
        let key = key_of(receipt);
        self.receipts.contains(&key) || self.later_receipts.contains(&key)
    }

    pub(super) fn set_states(&mut self, edits: &[usize], state: EditState) {
        for index in edits {
            if let Some(slot) = self.states.get_mut(*index) {
                *slot = state;
            }
        }
    }

    /// Sets the state of `edits`, and records that.
    pub(super) fn advance(
        &mut self,
        edits: Vec<usize>,
        state: EditState,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        if edits.is_empty() {
            return Ok(());
        }
        self.set_states(&edits, state);
        supervisor.record(&RolloutEvent::Edits { cell: self.cell, edits, state })
    }

    /// Keeps the `path` that the sequential create `edit` has made, and records it.
    pub(super) fn name(
        &mut self,
        edit: usize,
        path: &str,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        self.names.push((edit, path.into()));
        supervisor.record(&RolloutEvent::Named { cell: self.cell, edit, path: path.into() })
    }

    /// Keeps `receipts`, and records them.
    pub(super) fn keep(
        &mut self,
        receipts: Vec<Receipt>,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        if receipts.is_empty() {
            return Ok(());
        }
        self.receipts.extend(receipts.iter().flat_map(Receipt::keys));
        supervisor.record(&RolloutEvent::Wrote(receipts))
    }

    /// Whether the last write to the data of `node` has a receipt, or the evidence needs none.
    pub(super) fn has_written_data(&self, node: &Entry) -> bool {
        let has = |czxid| self.has(Receipt::of_data(&node.path, czxid, node.stat.version));
        self.evidence == Evidence::Content || has(node.stat.czxid) || has(0)
    }

    /// Whether the last write to the ACL of `node` has a receipt. A create writes the first ACL.
    pub(super) fn has_acl_receipt(&self, node: &Entry) -> bool {
        self.has(Receipt::of_acl(&node.path, node.stat.czxid, node.stat.aversion))
            || (node.stat.aversion == 0 && self.has_created(node))
    }

    /// Whether the create of `node` has a receipt.
    pub(super) fn has_created(&self, node: &Entry) -> bool {
        [node.stat.czxid, 0]
            .into_iter()
            .any(|czxid| self.has(Receipt::of_data(&node.path, czxid, 0)))
    }

    /// Whether the `Stat` of `node` shows the ACL that it had as `before`, or an ACL that this rollout has written itself.
    pub(super) fn has_known_acl(&self, before: &Entry, node: &Entry) -> bool {
        let receipt = Receipt::of_acl(&node.path, node.stat.czxid, node.stat.aversion);
        before.stat.has_acl_version_of(&node.stat) || self.receipts.contains(&key_of(receipt))
    }

    /// Like [`is_as_planned`], with two more conditions.
    ///
    /// The original of a move must have the sequence counter that its copy got. New data must not be written under an
    /// unknown ACL.
    pub(super) fn may_apply(&self, edit: &Edit, node: Option<&Entry>) -> bool {
        match (edit, node) {
            (Edit::Delete(before), Some(node))
                if self.is_move && node.stat.next_sequence() > before.stat.next_sequence() =>
            {
                false
            }
            (Edit::Set { before, .. }, Some(node)) if !self.has_known_acl(before, node) => false,
            _ => is_as_planned(edit, node),
        }
    }
}

/// Whether `node` has `data`. Servers write the usage of a quota themselves, so any data counts there.
pub(super) fn has_data(node: &Entry, data: &[u8]) -> bool {
    node.data == data || node.path.name() == STATS_NODE
}

/// Whether `node` is what remains if the create of the large node `new` stops after the first of its two writes.
pub(super) fn is_half_created(new: &Entry, node: &Entry) -> bool {
    is_large(new) && is_placeholder(node)
}

/// Whether the create of `new` may take two writes.
pub(super) fn is_large(new: &Entry) -> bool {
    new.data.len() > MAX_REQUEST / 2
}

/// Whether `node` was created without data, and has not been set.
pub(super) fn is_placeholder(node: &Entry) -> bool {
    node.data.is_empty() && node.stat.version == 0 && !node.stat.is_ephemeral()
}

/// Whether one write leads from the version `before` to `after`. Newer servers skip -1, which stands for any version.
fn follows(before: i32, after: i32) -> bool {
    after == before.wrapping_add(1) || (before == -2 && after == 0)
}

/// Whether `node` is still the one that the plan saw for `edit`. `None` is a missing node.
pub(super) fn is_as_planned(edit: &Edit, node: Option<&Entry>) -> bool {
    let Some(Entry { stat, .. }) = node else {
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
            node.data == *data
                || merge(&before.data, data, &node.data).is_some_and(|it| it == node.data)
        }
        (Edit::SetAcl { acl, .. }, Some(node)) => is_stored_acl(acl, &node.acl),
        (Edit::Set { .. } | Edit::SetAcl { .. }, None) => false,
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
