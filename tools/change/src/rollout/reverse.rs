//! Rolls back the edits of one cell.
//!
//! The writes follow from the present state of the nodes, so an attempt that was interrupted at any point is finished
//! by the next one. Only the nodes that an earlier attempt is known to have finished are left out; see [`Reverts`].
//!
//! The edits are visited from the last to the first. A node may have up to three: a temporary ACL or a create, new data,
//! and its final ACL. The rollback then sets the temporary ACL again, and replaces it at the end.
//!
//! - The *inverse* of an edit is the write that reverts it. A node *stays*, or is *left*, if it is not reverted.
//! - A *temporary ACL* is in force only while a node is written. An [`Edit::later_acl`] replaces it by the final ACL.
//! - A *redo* is the undo of an undo.
//! - A move creates *copies*, and deletes their *originals*. See [`Copies`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use zkcells::internal::tree::read_entries;
use zkcells::tree::{Entry, Versions};
use zkcells::{
    Acl, Conn, ConnExt as _, Error, ErrorKind, Identity, MultiOp, Perms, Read, Result, ZkPath, null,
};
use zkcells_data::sources::hidden_acl;

use super::acls::{add_acls, or_empty};
use super::apply::{self, Detail, MAX_ROUNDS, PlanAge, WantedEdits};
use super::plan::{OPERATION, after_create, after_set_acl, counter_too_high, key_of, unrestorable};
use super::planning::missing_ancestors;
use super::progress::{
    CellProgress, Supervisor, has_data, is_half_created, is_large, is_placeholder, is_stored_acl,
};
use super::reverts::{Reverts, Unfinished};
use super::unreverted::{CHANGED, CHANGED_ACL, Copies, NEW_DATA, UnrevertedNodes, stays, withheld};
use super::{
    CellOutcome, CellPlan, CellReport, Edit, EditKind, EditState, Edits, Page, Plan, RolloutEvent,
};
use crate::openness::{admits_others, is_for, is_open};

/// The result of [`Rollout::reversal`](super::Rollout::reversal).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Reversal {
    /// The writes that roll the rollout back.
    pub plan: Plan,
    /// The nodes that stay as they are, and why. See [`MAX_PROBLEMS`](super::MAX_PROBLEMS).
    pub unreverted: Vec<Error>,
    /// The sets that would restore those of `unreverted` that were created again without data. A rollback does not make them,
    /// because such a node may be a container, which the servers delete with its data.
    pub emptied: Plan,
    /// For each cell that was read, the edits that `plan` reverts.
    pub reverts: Vec<Reverts>,
    /// One error for each cell that could not be read.
    pub unreachable: Vec<Error>,
    /// Whether `plan` restores an original of a move whose copy is gone.
    pub restores_consumed: bool,
    /// Whether `plan` restores a node that an earlier rollback may have restored.
    pub restores_again: bool,
}

/// The rounds of a rollback or an undo. In each round, the caller plans a reversal and writes it.
///
/// A second round follows only if the first changes ACLs, and either a node was unreadable, which may be readable now,
/// or a write was skipped, so that a node may still have a temporary ACL.
#[derive(Debug, Default)]
pub struct Rollback {
    rounds: u32,
    /// Whether no further round is needed.
    pub is_over: bool,
    /// Whether a round had writes.
    pub has_written: bool,
    /// The nodes that stay, and why.
    pub problems: Vec<Error>,
}

impl Rollback {
    /// Whether another round follows the current one, which writes `plan`, leaves `problems`, and `has_skipped` writes.
    pub fn will_repeat(&self, plan: &Plan, problems: &[Error], has_skipped: bool) -> bool {
        self.rounds == 0
            && (has_skipped || problems.iter().any(|err| err.kind() == ErrorKind::NoAuth))
            && plan.cells().iter().any(|cell| cell.edits.has(EditKind::SetAcl))
    }

    /// Ends the current round. The arguments are as for [`will_repeat`](Self::will_repeat).
    pub fn end_round(&mut self, plan: &Plan, problems: Vec<Error>, has_skipped: bool) {
        self.is_over = !self.will_repeat(plan, &problems, has_skipped);
        self.rounds += 1;
        self.has_written |= !plan.is_empty();
        // A round finds all earlier problems again, except that an ACL was widened over newer data.
        self.problems.retain(Error::may_have_applied);
        self.problems.extend(problems);
    }
}

/// The reversal of one cell. Its hash maps are keyed by [`key_of`] a path.
#[derive(Default)]
pub(super) struct CellReversal {
    pub(super) plan: Plan,
    pub(super) unreverted: UnrevertedNodes,
    pub(super) emptied: Plan,
    pub(super) restores_consumed: bool,
    pub(super) restores_again: bool,
    pub(super) reverts: Reverts,
    /// Whether an edit may have been applied although the node does not show it.
    has_unknown_edit: bool,
    /// The positions of the unconfirmed edits whose nodes show their results.
    appeared: Vec<usize>,
    /// Whether some writes of `plan` were skipped.
    has_skipped: bool,
    /// The counters to raise, after the children have been created.
    counters: Plan,
    /// The edits that replace the temporary ACLs that `plan` has set so far. They come last, unless the node is
    /// deleted or gets its old ACL earlier.
    last_acls: BTreeMap<ZkPath, Edit>,
    /// The nodes whose ACL edits have been visited, so that `unreverted` knows if they have another ACL.
    checked_acls: HashSet<u64>,
    /// The ACLs that the rollout has set before it replaced the data.
    acls_before_sets: HashMap<u64, Vec<Acl>>,
    /// The nodes whose old data `plan` restores.
    with_old_data: HashSet<u64>,
    /// How many children of each node `plan` deletes, and how many it creates.
    deleted_children: HashMap<u64, i32>,
    created_children: HashMap<u64, u32>,
    /// The nodes that `plan` creates, as far as later inverses may depend on them.
    restored: HashSet<u64>,
    /// The ancestors of the current page's deleted nodes that are missing, too.
    missing: BTreeSet<ZkPath>,
    /// Who this client is, if the plan has temporary ACLs. Servers before 3.7 do not report it.
    identities: Vec<Identity>,
}

/// Reads the nodes of the edits that were sent, and returns the writes that roll them back.
///
/// `copies` is the result of the cells after this one. `without_copies` has the [`key_of`] each original whose copy is gone.
pub(super) async fn plan(
    conn: &dyn Conn,
    edits: &Edits,
    progress: &CellProgress,
    copies: Copies,
    without_copies: &HashSet<u64>,
) -> Result<CellReversal> {
    let mut reversal =
        CellReversal { unreverted: UnrevertedNodes::new(copies), ..CellReversal::default() };
    // The originals of a move must be checked even if nothing was sent here, because their copies may be deleted only
    // if they still exist.
    if !progress.has_sent() && copies != Copies::Redundant {
        return Ok(reversal);
    }
    progress.unreachable.clone().map_or(Ok(()), Err)?;
    reversal.acls_before_sets = acls_before_sets(edits)?;
    for page in edits.pages().rev() {
        reversal.add_page(conn, &page?, progress, without_copies).await?;
    }
    reversal.add_needed_counters()?;
    for edit in std::mem::take(&mut reversal.last_acls).into_values() {
        reversal.plan.push(edit);
    }
    reversal.reverts.cell = progress.cell;
    reversal.reverts.edits.retain(|(_, key)| !reversal.unreverted.is_unfinished(*key));
    Ok(reversal)
}

/// Returns the ACLs that `edits` give to nodes before they replace their data, by [`key_of`] their paths.
fn acls_before_sets(edits: &Edits) -> Result<HashMap<u64, Vec<Acl>>> {
    let mut before_sets = HashMap::new();
    if !edits.has(EditKind::SetAcl) || !edits.has(EditKind::Set) {
        return Ok(before_sets);
    }
    let mut written = HashMap::new();
    for edit in edits.without_creates() {
        match edit? {
            Edit::SetAcl { before, acl } => {
                written.insert(key_of(&before.path), acl);
            }
            Edit::Set { before, .. } => {
                before_sets.extend(written.remove_entry(&key_of(&before.path)));
            }
            _ => {}
        }
    }
    Ok(before_sets)
}

/// Returns the present node of each of the `numbered` edits, with the data and the ACL that the reversal compares.
async fn read_nodes(
    conn: &dyn Conn,
    numbered: &[(usize, &Edit)],
    progress: &CellProgress,
) -> Result<Vec<Result<Option<Entry>>>> {
    let edits: Vec<&Edit> = numbered.iter().map(|(_, edit)| *edit).collect();
    // Only its data shows whether a deleted node has been restored.
    let mut nodes = apply::read(conn, &progress.pin, &edits, Detail::All).await?;
    let mut without_acl = Vec::new();
    let mut without_data = Vec::new();
    for ((index, edit), node) in numbered.iter().zip(&mut nodes) {
        let Ok(Some(node)) = node else { continue };
        match edit {
            Edit::Delete(before) if was_never_deleted(node, before, progress.state(*index)) => {}
            Edit::Create(_) | Edit::Set { .. } | Edit::Delete(_) => without_acl.push(node),
            Edit::SetAcl { before, .. } if !before.data.is_empty() && has_size_of(node, before) => {
                without_data.push(node)
            }
            _ => {}
        }
    }
    add_acls(conn, without_acl).await?;
    let reads = without_data.iter().map(|node| Read::Get(node.path.clone())).collect();
    for (node, found) in without_data.into_iter().zip(read_entries(conn, reads).await) {
        node.data = or_empty(found.map(|found| found.data))?;
    }
    Ok(nodes)
}

/// Whether `node` is still the node `before`, whose delete has the `state`.
///
/// The `czxid` alone does not show that, because a restored ensemble has the node again, perhaps with older data.
fn was_never_deleted(node: &Entry, before: &Entry, state: EditState) -> bool {
    let later_writes = node.stat.version.wrapping_sub(before.stat.version);
    let has_lost_data = later_writes < 0 || (later_writes == 0 && node.data != before.data);
    let is_confirmed = matches!(state, EditState::Applied | EditState::Reverted);
    !is_confirmed && node.stat.czxid == before.stat.czxid && !has_lost_data
}

/// Whether one of the two nodes is ephemeral, and the other does not belong to the same session.
fn has_other_owner(node: &Entry, before: &Entry) -> bool {
    (node.stat.is_ephemeral() || before.stat.is_ephemeral())
        && node.stat.ephemeral_owner != before.stat.ephemeral_owner
}

fn has_size_of(node: &Entry, before: &Entry) -> bool {
    usize::try_from(node.stat.data_length) == Ok(before.data.len())
}

/// Whether `node`, whose data may be unreadable, is known to have the data that it had as `before`.
fn has_kept_data(node: &Entry, before: &Entry) -> bool {
    let has_same_version =
        node.stat.czxid == before.stat.czxid && node.stat.version == before.stat.version;
    has_same_version || (has_size_of(node, before) && node.data == before.data)
}

/// Whether `node` has the `acl` that an edit has sent, which gave it the ACL version `aversion`.
///
/// At a later version, `auth` stands for only one user, because another client may have added the others.
fn has_acl(node: &Entry, acl: &[Acl], aversion: i32) -> bool {
    !acl.is_empty()
        && is_stored_acl(acl, &node.acl)
        && (node.acl.len() <= acl.len() || node.stat.aversion == aversion)
}

fn grants(acl: &[Acl], perms: Perms) -> bool {
    acl.iter().any(|entry| entry.perms.has(perms))
}

/// Returns the ACL under which the deleted `node` is restored, if its own lets no client make the writes for that.
///
/// Only administrators gain permissions, which they could give themselves anyway.
fn temporary_acl(node: &Entry) -> Option<Vec<Acl>> {
    let lacks_write = is_large(node) && !grants(&node.acl, Perms::WRITE);
    let mut added = if lacks_write { Perms::WRITE } else { Perms::NONE };
    // A node that has never had a child needs neither children nor a counter restored.
    if !grants(&node.acl, Perms::CREATE) && node.stat.next_sequence() > 0 {
        added = added | Perms::CREATE | Perms::DELETE;
    }
    let mut acl = node.acl.clone();
    for entry in acl.iter_mut().filter(|entry| entry.perms.has(Perms::ADMIN)) {
        entry.perms = entry.perms | added;
    }
    (acl != node.acl).then_some(acl)
}

/// Returns the ACL that a rollback uses in place of `temporary`, which the rollout has replaced by `last`.
///
/// Only the original command may open a protected node to all clients, so the rollback uses this session's credentials.
fn without_opening(temporary: &[Acl], last: &[Acl]) -> Vec<Acl> {
    let opens = |entry: &Acl| *entry == Acl::world(Perms::ALL) && !is_open(last);
    let entry = |entry: &Acl| if opens(entry) { Acl::creator(Perms::ALL) } else { entry.clone() };
    temporary.iter().map(entry).collect()
}

impl CellReversal {
    /// Reads the nodes of `page`, and adds the inverses of its edits, the last edit first.
    async fn add_page(
        &mut self,
        conn: &dyn Conn,
        page: &Page,
        progress: &CellProgress,
        without_copies: &HashSet<u64>,
    ) -> Result<()> {
        let checks_originals = self.unreverted.copies == Copies::Redundant;
        let is_needed = |(index, edit): &(usize, &Edit)| match progress.state(*index) {
            EditState::Unknown | EditState::Applied => true,
            // The final ACL was not set, so the node may still have its temporary one.
            EditState::Pending if edit.is_later_acl() => true,
            EditState::Reverted => matches!(edit, Edit::Delete(_)),
            _ => checks_originals && matches!(edit, Edit::Delete(_)),
        };
        let needed: Vec<_> = page.numbered().rev().filter(is_needed).collect();
        let edits: Vec<&Edit> = needed.iter().map(|(_, edit)| *edit).collect();
        let deletes = edits.iter().filter(|edit| matches!(edit, Edit::Delete(_)));
        let deleted: Vec<_> = deletes.map(|edit| edit.path().clone()).collect();
        let nodes = read_nodes(conn, &needed, progress);
        let (nodes, missing) = tokio::join!(biased; nodes, missing_ancestors(conn, &deleted));
        let nodes = nodes?;
        self.missing = missing;
        if let Some(edit) = edits.iter().find(|edit| edit.is_later_acl()) {
            self.identities = or_empty(conn.who_am_i(edit.path()).await)?;
        }
        for ((index, edit), node) in needed.into_iter().zip(nodes) {
            let state = progress.state(index);
            if state == EditState::Applied {
                self.reverts.edits.push((index, key_of(edit.path())));
            }
            let has_restored_parent = || {
                edit.path().parent().is_some_and(|parent| self.restored.contains(&key_of(parent)))
            };
            let may_be_restored = progress.possible_restores.contains(&index);
            let lacks_copy = without_copies.contains(&key_of(edit.path()));
            let creates = self.plan.creates();
            match (edit, node) {
                // Its parent has been deleted again, and comes back whole.
                (Edit::Delete(before), Ok(None))
                    if state == EditState::Reverted && has_restored_parent() =>
                {
                    self.restore(edit, before);
                    if self.unreverted.contains(edit.path()) {
                        self.unreverted.miss_original();
                    }
                }
                _ if state == EditState::Reverted && !checks_originals => {}
                (Edit::Delete(_), Ok(None)) if state == EditState::Reverted => {
                    self.leave(edit, "it was restored before, and has been deleted since");
                    self.unreverted.miss_original();
                }
                // Another client may have deleted an original that the move has left, or restored its ensemble.
                (Edit::Delete(original), node)
                    if matches!(state, EditState::Pending | EditState::Skipped) =>
                {
                    if node.ok().flatten().is_none_or(|it| !was_never_deleted(&it, original, state))
                    {
                        self.unreverted.miss_original();
                    }
                }
                (Edit::Delete(_), Ok(None)) if progress.withholds_restores && lacks_copy => {
                    self.unreverted
                        .add(edit, withheld(edit, "its moved copy is gone or unreachable"));
                }
                // A missing directory returns whole.
                (Edit::Delete(before), Ok(None))
                    if progress.withholds_restores
                        && may_be_restored
                        && before.stat.num_children == 0
                        && !has_restored_parent() =>
                {
                    self.unreverted.add(edit, withheld(edit, "it may have been restored before"));
                    self.unreverted.miss_original();
                }
                // The rollout may have stopped between a temporary ACL and this edit.
                (Edit::SetAcl { before, acl }, node) if state == EditState::Pending => {
                    if let Ok(Some(node)) = node
                        && node.stat.aversion == before.stat.aversion
                        && is_stored_acl(&before.acl, &node.acl)
                    {
                        self.close_temporary_acl(before, acl, node);
                    }
                }
                (_, node) => {
                    let inverses = self.plan.len();
                    self.add(edit, state, node, progress);
                    if state == EditState::Unknown {
                        self.has_unknown_edit |= self.unreverted.contains(edit.path());
                        if self.plan.len() > inverses {
                            self.plan.unconfirmed.insert(key_of(edit.path()));
                            self.appeared.push(index);
                        }
                    }
                    if matches!(edit, Edit::Delete(_)) && self.unreverted.contains(edit.path()) {
                        self.unreverted.miss_original();
                    }
                }
            }
            if self.plan.creates() > creates {
                self.restores_consumed |= lacks_copy;
                self.restores_again |= may_be_restored;
                self.reverts
                    .restores
                    .extend((!may_be_restored).then(|| (index, key_of(edit.path()))));
            }
        }
        // An ACL that only looks temporary belongs to another client, if the rollout has not set it.
        for (index, edit) in page.numbered() {
            let sets_first_acl =
                matches!(edit, Edit::Create(_) | Edit::SetAcl { .. }) && !edit.is_later_acl();
            if sets_first_acl && progress.state(index) == EditState::Pending {
                self.last_acls.remove(edit.path());
            }
        }
        Ok(())
    }

    /// Adds the inverse of `edit`, given its present `node`.
    fn add(
        &mut self,
        edit: &Edit,
        state: EditState,
        node: Result<Option<Entry>>,
        progress: &CellProgress,
    ) {
        let node = match node {
            Ok(node) => node,
            Err(err) => return self.unreverted.add(edit, err),
        };
        match (edit, node) {
            (Edit::Create(_), None) => {}
            (Edit::Create(new), Some(mut node)) => {
                let is_unfinished = state == EditState::Unknown && is_half_created(new, &node);
                // Some applications use the version as a counter, and raise it without changing the data.
                let has_advanced_counter =
                    Versions::Counters.include(&node) && node.stat.version > new.stat.version;
                if node.stat.is_ephemeral()
                    || has_advanced_counter
                    || !(has_data(&node, &new.data) || is_unfinished)
                {
                    self.leave(edit, CHANGED);
                } else if self.has_created_acl(new, &node, progress) {
                    // A redo needs the password hashes, which the plan has.
                    if hidden_acl(&node).is_some() && new.acl.iter().all(|it| it.scheme != "auth") {
                        node.acl.clone_from(&new.acl);
                    }
                    self.delete(edit, node);
                } else {
                    self.leave(edit, CHANGED_ACL);
                }
            }
            (Edit::Set { before, .. }, Some(node)) if null::is_same(&node.data, &before.data) => {}
            (Edit::Set { before, data }, Some(node)) => {
                if node.data != *data || has_other_owner(&node, before) {
                    self.leave(edit, CHANGED);
                } else if !self.has_old_acl(before, &node) {
                    self.leave(edit, CHANGED_ACL);
                } else if self.push(edit, Edit::Set { before: node, data: before.data.clone() }) {
                    self.with_old_data.insert(key_of(&before.path));
                }
            }
            (Edit::SetAcl { before, acl }, Some(node)) => {
                self.checked_acls.insert(key_of(&node.path));
                if edit.is_later_acl() {
                    self.revert_final_acl(edit, before, acl, node);
                } else {
                    self.revert_acl(edit, before, acl, node);
                }
            }
            // This redoes a create with a temporary ACL, which the undo has set again before its delete.
            (Edit::SetAcl { before, acl }, None)
                if self.restored.contains(&key_of(&before.path)) =>
            {
                self.set_acl_last(after_create(&before.path, acl), &before.acl);
            }
            // The first edit of the node decides whether it may be missing.
            (Edit::SetAcl { .. }, None) if edit.is_later_acl() => {}
            (Edit::Set { .. } | Edit::SetAcl { .. }, None) => {
                self.leave(edit, "it has been deleted since")
            }
            (Edit::Delete(before), None) => self.restore(edit, before),
            // It was never deleted, or its owner has created it again.
            (Edit::Delete(before), Some(node))
                if was_never_deleted(&node, before, state) || before.stat.is_ephemeral() => {}
            (Edit::Delete(before), Some(node)) => self.finish_restore(edit, before, node),
            (Edit::Blind(MultiOp::Create { path, options, .. }), _)
                if options.mode.is_sequential() =>
            {
                let why = "the sequence number of the new node is unknown, so it is not deleted";
                let err = Error::new(OPERATION, path, ErrorKind::Unsupported);
                self.unreverted.add(edit, err.with_detail(why));
            }
            _ => {
                if let Some(why) = edit.irreversibility() {
                    self.unreverted.add(edit, why);
                }
            }
        }
    }

    /// Whether `node` has the ACL that the rollout has given the node `new`.
    fn has_created_acl(&self, new: &Entry, node: &Entry, progress: &CellProgress) -> bool {
        match &progress.default_acl {
            // A later edit has set its final ACL, which has been compared.
            _ if self.last_acls.contains_key(&node.path) => true,
            _ if !new.acl.is_empty() => self.has_first_acl(node, &new.acl, 0),
            Some(default) => has_acl(node, default, 0),
            None => node.stat.aversion == 0,
        }
    }

    /// Whether the data of `before` would be restored to `node` under an ACL that this data has had.
    fn has_old_acl(&self, before: &Entry, node: &Entry) -> bool {
        let key = key_of(&node.path);
        // The inverse of a later edit restores the ACL first. If it cannot, `unreverted` forbids the write of the data.
        if self.checked_acls.contains(&key) {
            return true;
        }
        if before.acl.is_empty() {
            return before.stat.has_acl_version_of(&node.stat);
        }
        let is_present =
            |acl: &Vec<Acl>| self.has_first_acl(node, acl, before.stat.aversion.wrapping_add(1));
        is_present(&before.acl) || self.acls_before_sets.get(&key).is_some_and(is_present)
    }

    /// Gives `node` the temporary ACL of `before` again, which `edit` has replaced by `acl`.
    fn revert_final_acl(&mut self, edit: &Edit, before: &Entry, acl: &[Acl], node: Entry) {
        if has_acl(&node, acl, before.stat.aversion.wrapping_add(1)) {
            let temporary = without_opening(&before.acl, acl);
            // The temporary ACL of a new node only adds permissions for this client or its administrators.
            let is_new = before.stat.aversion == 0;
            if !is_new && admits_others(&temporary, acl) && !has_kept_data(&node, before) {
                return self.leave(edit, NEW_DATA);
            }
            self.set_acl_last(after_set_acl(node.clone(), temporary.clone()), acl);
            self.plan.push(Edit::SetAcl { before: node, acl: temporary });
        } else if self.has_temporary_acl(&node, before, acl) {
            self.close_temporary_acl(before, acl, node);
        } else {
            // It may have its old ACL. The earlier edits of the node find that out.
            self.checked_acls.remove(&key_of(&node.path));
        }
    }

    /// Whether `node` has the temporary ACL of `planned`, from the rollout or a rollback. `last` is to replace that ACL.
    fn has_temporary_acl(&self, node: &Entry, planned: &Entry, last: &[Acl]) -> bool {
        if node.stat.aversion == planned.stat.aversion && is_stored_acl(&planned.acl, &node.acl) {
            return true;
        }
        let temporary = without_opening(&planned.acl, last);
        is_stored_acl(&temporary, &node.acl) && !self.has_other_user(node, &temporary)
    }

    /// Whether `node` has another user than this client in place of the `auth` in `acl`.
    ///
    /// A colleague may have added that user to a final ACL, which then looks like the temporary one.
    fn has_other_user(&self, node: &Entry, acl: &[Acl]) -> bool {
        let is_own =
            |entry: &Acl| acl.contains(entry) || self.identities.iter().any(|it| is_for(entry, it));
        acl.iter().any(|entry| entry.scheme == "auth")
            && !self.identities.is_empty()
            && !node.acl.iter().all(is_own)
    }

    /// Like [`has_acl`], for an `acl` that may have been temporary.
    fn has_first_acl(&self, node: &Entry, acl: &[Acl], aversion: i32) -> bool {
        has_acl(node, acl, aversion)
            && (node.stat.aversion == aversion || !self.has_other_user(node, acl))
    }

    /// Notes that `node` has the temporary ACL of `planned`. If it stays, it gets as much of `last` as its data allows.
    fn close_temporary_acl(&mut self, planned: &Entry, last: &[Acl], node: Entry) {
        let mut acl = last.to_vec();
        // `last` was meant for the planned data, so it must not admit more clients to other data.
        if !has_size_of(&node, planned) || node.data != planned.data {
            acl.retain(|entry| !admits_others(std::slice::from_ref(entry), &node.acl));
        }
        // Dropping entries must not leave the node without an administrator.
        if acl.len() < last.len() && !grants(&acl, Perms::ADMIN) {
            acl.extend(node.acl.iter().filter(|entry| entry.perms.has(Perms::ADMIN)).cloned());
        }
        if acl.is_empty() {
            acl.clone_from(&node.acl);
        }
        self.set_acl_last(node, &acl);
    }

    /// Gives `node` the ACL of `before` again, which `edit` has replaced by `acl`.
    fn revert_acl(&mut self, edit: &Edit, before: &Entry, acl: &[Acl], mut node: Entry) {
        let present_aversion = node.stat.aversion;
        let is_temporary = self.predict_acl(&mut node);
        let gets_old_data = self.with_old_data.contains(&key_of(&node.path));
        if is_stored_acl(&before.acl, &node.acl) {
            self.last_acls.remove(&node.path);
        } else if !is_temporary
            && !self.has_first_acl(&node, acl, before.stat.aversion.wrapping_add(1))
        {
            self.leave(edit, CHANGED_ACL);
        } else if has_other_owner(&node, before) {
            self.leave(edit, CHANGED);
        } else if let Some(why) = edit.irreversibility() {
            self.unreverted.add(edit, why);
        } else if admits_others(&before.acl, &node.acl)
            && !gets_old_data
            && !has_kept_data(&node, before)
        {
            self.leave(edit, NEW_DATA);
        } else {
            // An earlier inverse restores the data, so this one must expect the node in that state.
            if gets_old_data {
                node.data = before.data.clone();
                node.stat.version = node.stat.version.wrapping_add(1);
            }
            let acl = before.acl.clone();
            let inverse = if node.stat.aversion != present_aversion {
                Edit::later_acl(node, acl)
            } else {
                Edit::SetAcl { before: node, acl }
            };
            if self.push(edit, inverse) {
                self.last_acls.remove(edit.path());
            }
        }
    }

    /// Updates the entry `node` to the temporary ACL that the inverses so far leave it with. Returns whether it has
    /// one.
    fn predict_acl(&self, node: &mut Entry) -> bool {
        let Some(Edit::SetAcl { before: temporary, .. }) = self.last_acls.get(&node.path) else {
            return false;
        };
        node.stat.aversion = temporary.stat.aversion;
        node.acl.clone_from(&temporary.acl);
        true
    }

    /// Finishes the restore of the node `before`, which `delete` has deleted, unless `node` is another client's.
    fn finish_restore(&mut self, delete: &Edit, before: &Entry, node: Entry) {
        if node.stat.is_ephemeral() {
            return self.leave(delete, "it has been created again, as an ephemeral node");
        }
        let has_old_data = has_data(&node, &before.data);
        let is_temporary = unrestorable(before).is_none()
            && node.stat.aversion == 0
            && temporary_acl(before).is_some_and(|acl| is_stored_acl(&acl, &node.acl));
        if is_temporary {
            self.set_acl_last(after_create(&node.path, &node.acl), &before.acl);
        }
        let has_old_acl = is_temporary || has_acl(&node, &before.acl, 0);
        let fill = || Edit::Set { before: node.clone(), data: before.data.clone() };
        if has_old_acl && is_half_created(before, &node) {
            self.plan.push(fill());
        } else if !has_old_data {
            if has_old_acl && is_placeholder(&node) && grants(&before.acl, Perms::WRITE) {
                self.emptied.push(fill());
            }
            let how = if is_placeholder(&node) {
                "perhaps as a container that would lose its data"
            } else {
                "with other data"
            };
            self.leave(delete, &format!("it has been restored or created again, {how}"));
        } else if !has_old_acl && !before.acl.is_empty() {
            self.leave(delete, "it has been restored or created again, with another ACL");
        }
        self.raise_counters(delete, before, Some(&node));
    }

    /// Adds the `inverse` of `edit`, unless what has stayed so far forbids that. Returns whether it was added.
    fn push(&mut self, edit: &Edit, inverse: Edit) -> bool {
        if let Some(why) = self.unreverted.objection(&inverse) {
            self.unreverted.add(edit, why);
            return false;
        }
        self.plan.push(inverse);
        true
    }

    /// Notes that `node` has a temporary ACL, and must end with `acl` if it stays.
    fn set_acl_last(&mut self, mut node: Entry, acl: &[Acl]) {
        // Unlike a plan, `last_acls` is never moved to a file, so the data is dropped to save memory.
        node.data = Bytes::new();
        self.last_acls.insert(node.path.clone(), Edit::later_acl(node, acl.to_vec()));
    }

    /// Deletes the `node` that the edit `create` has made.
    fn delete(&mut self, create: &Edit, mut node: Entry) {
        let path = node.path.clone();
        let deleted_children = self.deleted_children.remove(&key_of(&path)).unwrap_or(0);
        // If the copies are needed, `push` reports that instead.
        if node.stat.num_children > deleted_children && self.unreverted.copies != Copies::Needed {
            let why = "it has children that other clients have written";
            return self.leave(create, why);
        }
        // The node will have its temporary ACL when the delete is sent, so the delete must expect that ACL.
        self.predict_acl(&mut node);
        if self.push(create, Edit::Delete(node)) {
            self.last_acls.remove(&path);
            if let Some(parent) = path.parent() {
                *self.deleted_children.entry(key_of(parent)).or_default() += 1;
            }
        }
    }

    /// Adds the counters to `plan`, except where the creates of the children raise them far enough.
    fn add_needed_counters(&mut self) -> Result<()> {
        for edit in self.counters.edits() {
            let mut edit = edit?;
            if let Edit::RaiseCounter { path, by, .. } = &mut edit {
                let created = self.created_children.get(&key_of(&*path)).copied().unwrap_or(0);
                *by = by.saturating_sub(created);
            }
            if !matches!(edit, Edit::RaiseCounter { by: 0, .. }) {
                self.plan.push(edit);
            }
        }
        Ok(())
    }

    /// Notes that `edit` is not reverted, because another client has changed its node.
    fn leave(&mut self, edit: &Edit, why: &str) {
        self.unreverted.add(edit, stays(edit, why));
    }

    /// Creates the node `before` again, which `delete` has deleted.
    fn restore(&mut self, delete: &Edit, before: &Entry) {
        if let Some(why) = unrestorable(before) {
            return self.unreverted.add(delete, why);
        }
        if let Some(parent) = before.path.parent() {
            if self.missing.contains(&parent) && !self.restored.contains(&key_of(&parent)) {
                let err = Error::new(OPERATION, &before.path, ErrorKind::NoNode);
                let why = "its parent is missing; restore that first";
                return self.unreverted.add(delete, err.with_detail(why));
            }
            *self.created_children.entry(key_of(parent)).or_default() += 1;
        }
        let mut node = before.clone();
        if let Some(acl) = temporary_acl(before) {
            self.set_acl_last(after_create(&before.path, &acl), &before.acl);
            node.acl = acl;
        }
        // `restored` is only needed to restore children and to revert ACL edits, so other nodes are left out.
        if before.stat.num_children > 0 || before.stat.aversion != 0 {
            self.restored.insert(key_of(&before.path));
        }
        self.plan.push(Edit::Create(node));
        self.raise_counters(delete, before, None);
    }

    /// Adds the edits that raise the counters of `now` to match the node `before`, which `delete` has deleted.
    fn raise_counters(&mut self, delete: &Edit, before: &Entry, now: Option<&Entry>) {
        let to = before.stat.next_sequence();
        let by = to.saturating_sub(now.map_or(0, |node| node.stat.next_sequence()));
        let version = before.stat.version.cast_unsigned();
        let version_lags = Versions::Counters.include(before)
            && version > now.map_or(0, |node| node.stat.version.cast_unsigned())
            && now.is_none_or(|node| node.data == before.data);
        if let Some(why) = counter_too_high(before).filter(|_| by > 0 || version_lags) {
            return self.unreverted.add(delete, why);
        }
        if by > 0 {
            self.counters.push(Edit::RaiseCounter { path: before.path.clone(), to, by });
        }
        if version_lags {
            self.counters.push(Edit::RaiseVersion(before.clone()));
        }
    }
}

/// Rolls back all that can be rolled back in one cell. Returns its report, and what is now known about `copies`.
pub(super) async fn roll_back(
    conn: &dyn Conn,
    cell: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
    copies: Copies,
    without_copies: &HashSet<u64>,
) -> (CellReport, Copies) {
    let report = |outcome, problems| CellReport { cell: cell.cell.clone(), outcome, problems };
    let mut rollback = Rollback::default();
    let mut last = CellReversal::default();
    let mut failures = 0;
    progress.stayed = None;
    while !rollback.is_over {
        last = match attempt(conn, cell, progress, supervisor, copies, without_copies).await {
            Ok(done) => done,
            // A timeout is not retried, because the deadline has passed.
            Err(err)
                if failures + 1 < MAX_ROUNDS
                    && err.is_transient()
                    && !matches!(err.kind(), ErrorKind::NotSent | ErrorKind::Timeout) =>
            {
                failures += 1;
                continue;
            }
            Err(err) => return (report(CellOutcome::Unknown, vec![err]), copies.after_failure()),
        };
        let problems = std::mem::take(&mut last.unreverted.errors);
        rollback.end_round(&last.plan, problems, last.has_skipped);
        // These edits can no longer arrive late.
        progress.advance(std::mem::take(&mut last.appeared), EditState::Applied, supervisor);
    }
    let outcome = if last.has_unknown_edit {
        CellOutcome::Unknown
    } else if !rollback.problems.is_empty() {
        CellOutcome::Changed
    } else if rollback.has_written || progress.states.contains(&EditState::Applied) {
        CellOutcome::RolledBack
    } else {
        CellOutcome::Unchanged
    };
    let copies = last.unreverted.copies;
    progress.stayed = Some(last.unreverted);
    (report(outcome, rollback.problems), copies)
}

/// Plans the reversal of `cell`, and writes it.
async fn attempt(
    conn: &dyn Conn,
    cell: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
    copies: Copies,
    without_copies: &HashSet<u64>,
) -> Result<CellReversal> {
    let mut reversal = plan(conn, &cell.edits, progress, copies, without_copies).await?;
    let record = |progress: &mut CellProgress, events: Vec<RolloutEvent>| {
        for event in events {
            progress.note_restores(&event);
            supervisor.record(&event);
        }
    };
    record(progress, reversal.reverts.announcements());
    let mut unfinished = Unfinished::default();
    let mut result = Ok(());
    // The inverses of one cell are in that cell, so there is at most one turn.
    for inverse in reversal.plan.cells() {
        let mut writing = CellProgress::new(0, inverse, progress.is_move);
        writing.pin = progress.pin.clone();
        writing.unreverted = Some(UnrevertedNodes::new(reversal.unreverted.copies));
        let supervisor = OnlyRestores(supervisor);
        let written = apply::write(
            conn,
            inverse,
            &mut writing,
            &supervisor,
            WantedEdits::All(PlanAge::Unknown),
        )
        .await;
        result = result.and(written);
        unfinished.add(inverse, &writing)?;
        let skipped = writing.unreverted.take().unwrap_or_default();
        reversal.has_skipped |= !skipped.is_empty();
        reversal.unreverted.merge(skipped);
        progress.pin = writing.pin;
    }
    record(progress, reversal.reverts.without(&unfinished));
    result.map(|()| reversal)
}

/// Records the top nodes that a rollback restores. Its other events are about the inverse plan, which is not in the journal.
struct OnlyRestores<'a>(&'a dyn Supervisor);

impl Supervisor for OnlyRestores<'_> {
    fn record(&self, event: &RolloutEvent) {
        if matches!(event, RolloutEvent::Restored { .. }) {
            self.0.record(event);
        }
    }
}
