//! Rolls back the edits of one cell.
//!
//! The writes follow from the present state of the nodes, not from a record of earlier attempts. So an attempt that
//! was interrupted at any point is finished by the next one.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use zkcells::internal::tree::{Entry, Versions};
use zkcells::{Acl, Conn, Error, ErrorKind, MultiOp, Perms, Read, Result, ZkPath};

use super::apply::{self, MAX_ROUNDS, Part, add_acls, read_with};
use super::left::{CHANGED, CHANGED_ACL, Copies, Left, stays};
use super::plan::{counter_too_high, key_of, unrestorable};
use super::progress::{
    CellProgress, has_data, is_as_planned, is_half_created, is_placeholder, is_result_of,
    is_stored_acl,
};
use super::{
    CellOutcome, CellPlan, CellReport, Edit, EditState, Edits, Evidence, OPERATION, Page, Plan,
    PlanAge, RolloutEvent, Supervisor, missing_ancestors,
};
use crate::fields::{drops_comments, merge};
use crate::openness::{is_open, may_replace};

/// The result of [`Rollout::reversal`](super::Rollout::reversal).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Reversal {
    /// The writes that roll the rollout back.
    pub plan: Plan,
    /// The nodes that stay as they are, and why. See [`MAX_PROBLEMS`](super::MAX_PROBLEMS).
    pub left: Vec<Error>,
    /// One error for each cell that could not be read.
    pub unreachable: Vec<Error>,
    /// What the journal of the rollout must record once `plan` is applied.
    pub finished: Vec<RolloutEvent>,
}

/// The reversal of one cell. Its hash maps are keyed by [`key_of`] a path.
#[derive(Default)]
pub(super) struct CellReversal {
    pub(super) plan: Plan,
    pub(super) left: Left,
    /// Whether an edit may have been applied although the node does not show it.
    has_unknown_edit: bool,
    /// Whether some writes of `plan` were skipped.
    has_skipped: bool,
    /// The counters to raise, after the children have been created.
    counters: Plan,
    /// The edits that replace the temporary ACLs that `plan` has set so far. They come last, unless the node is
    /// deleted or gets its old ACL earlier.
    last_acls: BTreeMap<ZkPath, Edit>,
    /// The nodes whose ACL edits have been visited, so that `left` knows if they have another ACL.
    checked_acls: HashSet<u64>,
    /// The ACLs that the rollout has set before it replaced the data.
    acls_before_sets: HashMap<u64, Vec<Acl>>,
    /// How many children of each node `plan` deletes, and how many it creates.
    deleted_children: HashMap<u64, i32>,
    created_children: HashMap<u64, u32>,
    /// The nodes that `plan` creates, as far as later inverses may depend on them.
    restored: HashSet<u64>,
    /// The version up to which the rollout may have raised each node.
    raised_versions: HashMap<u64, u32>,
    /// The ancestors of the current page's deleted nodes that are missing, too.
    missing: BTreeSet<ZkPath>,
}

/// Reads the nodes of the edits that were sent, and returns the writes that roll them back.
///
/// `copies` is the result of the cells after this one.
pub(super) async fn plan(
    conn: &dyn Conn,
    edits: &Edits,
    progress: &CellProgress,
    copies: Copies,
) -> Result<CellReversal> {
    let mut reversal = CellReversal { left: Left::new(copies), ..CellReversal::default() };
    // The originals of a move must be checked even if nothing was sent here, because their copies may be deleted only
    // if they still exist.
    if !progress.has_sent() && copies != Copies::Redundant {
        return Ok(reversal);
    }
    progress.unreachable.clone().map_or(Ok(()), Err)?;
    reversal.acls_before_sets = acls_before_sets(edits)?;
    for page in edits.pages().rev() {
        reversal.add_page(conn, &page?, progress).await?;
    }
    reversal.add_needed_counters()?;
    for edit in std::mem::take(&mut reversal.last_acls).into_values() {
        reversal.plan.push(edit);
    }
    Ok(reversal)
}

/// Returns the ACLs that `edits` give to nodes before they replace their data, by [`key_of`] their paths.
fn acls_before_sets(edits: &Edits) -> Result<HashMap<u64, Vec<Acl>>> {
    let mut before_sets = HashMap::new();
    if !["acl", "set"].iter().all(|name| edits.counts().contains_key(name)) {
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

/// Returns the positions of the `edits` that need no further attempt, because their nodes are not `left`.
///
/// An edit of unknown outcome that was not found may still arrive, so a later attempt looks again.
pub(super) fn finished(edits: &Edits, progress: &CellProgress, left: &Left) -> Result<Vec<usize>> {
    let is_applied = |index: &usize| progress.state(*index) == EditState::Applied;
    if left.is_empty() {
        return Ok((0..edits.len()).filter(is_applied).collect());
    }
    let mut finished = Vec::new();
    for (index, edit) in edits.iter().enumerate() {
        if is_applied(&index) && !left.contains(edit?.path()) {
            finished.push(index);
        }
    }
    Ok(finished)
}

/// Gives `nodes` the ACLs that the reversal compares, and that an undo of its writes needs.
///
/// An ACL is read only if it does not follow from the edit.
async fn add_present_acls(
    conn: &dyn Conn,
    edits: &[(usize, &Edit)],
    nodes: &mut [Result<Option<Entry>>],
    progress: &CellProgress,
) {
    let evidence = progress.evidence;
    let mut unknown = Vec::new();
    for ((index, edit), node) in edits.iter().zip(nodes) {
        let Ok(Some(node)) = node else { continue };
        // A restore resets ACL versions.
        let has_first_acl = progress.state(*index) == EditState::Applied
            && node.stat.aversion == 0
            && evidence != Evidence::Content;
        let is_literal = |acl: &[Acl]| !acl.is_empty() && acl.iter().all(|it| it.scheme != "auth");
        match edit {
            Edit::Delete(before) if before.stat.czxid != node.stat.czxid => unknown.push(node),
            Edit::Create(planned) if has_first_acl && is_literal(&planned.acl) => {
                node.acl.clone_from(&planned.acl);
            }
            Edit::Set { before, .. }
                if evidence != Evidence::Content
                    && !before.acl.is_empty()
                    && before.stat.has_acl_version_of(&node.stat) =>
            {
                node.acl.clone_from(&before.acl);
            }
            Edit::Create(_) | Edit::Set { .. } => unknown.push(node),
            _ => {}
        }
    }
    add_acls(conn, unknown).await;
}

fn grants(acl: &[Acl], perms: Perms) -> bool {
    acl.iter().any(|entry| entry.perms.has(perms))
}

/// Returns the ACL under which the deleted `node` is restored, if its own lets no client create its children, or gives
/// no client the `needed` permission.
///
/// Only administrators gain permissions, which they could give themselves anyway.
fn temporary_acl(node: &Entry, needed: Perms) -> Option<Vec<Acl>> {
    let mut added = if grants(&node.acl, needed) { Perms::NONE } else { needed };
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

/// Returns the temporary ACL under which a recreated node gets the data and the children of the deleted `node`.
///
/// The data cannot be written under the present ACL instead, because that may reveal it.
fn refill_acl(node: &Entry) -> Option<Vec<Acl>> {
    temporary_acl(node, if node.data.is_empty() { Perms::NONE } else { Perms::WRITE })
}

/// Returns the ACL that the inverse of `edit` sets, if `edit` replaces a temporary ACL.
///
/// Only the original command may open a protected node to all clients, so the inverse uses this session's credentials.
fn temporary_acl_of(edit: &Edit) -> Option<Vec<Acl>> {
    let Edit::SetAcl { before, acl } = edit else { return None };
    let opens = |entry: &Acl| *entry == Acl::world(Perms::ALL) && !is_open(acl);
    let entry = |entry: &Acl| if opens(entry) { Acl::creator(Perms::ALL) } else { entry.clone() };
    edit.is_later_acl().then(|| before.acl.iter().map(entry).collect())
}

impl CellReversal {
    /// Reads the nodes of `page`, and adds the inverses of its edits, the last edit first.
    async fn add_page(
        &mut self,
        conn: &dyn Conn,
        page: &Page,
        progress: &CellProgress,
    ) -> Result<()> {
        let checks_originals = self.left.copies == Copies::Redundant;
        let is_needed = |(index, edit): &(usize, &Edit)| match progress.state(*index) {
            EditState::Unknown | EditState::Applied => true,
            _ => checks_originals && matches!(edit, Edit::Delete(_)),
        };
        let needed: Vec<_> = page.numbered().rev().filter(is_needed).collect();
        let edits: Vec<&Edit> = needed.iter().map(|(_, edit)| *edit).collect();
        let deletes = edits.iter().filter(|edit| matches!(edit, Edit::Delete(_)));
        let deleted: Vec<_> = deletes.map(|edit| edit.path().clone()).collect();
        // Only its data shows whether a deleted node has been restored.
        let nodes = read_with(conn, &progress.pin, &edits, Read::Get);
        let (nodes, missing) = tokio::join!(biased; nodes, missing_ancestors(conn, &deleted));
        let mut nodes = nodes?;
        self.missing = missing;
        add_present_acls(conn, &needed, &mut nodes, progress).await;
        for ((index, edit), node) in needed.into_iter().zip(nodes) {
            let state = progress.state(index);
            let is_there = match (edit, node) {
                // Another client may have deleted an original that the move has left, or that has been restored.
                (Edit::Delete(original), node)
                    if !matches!(state, EditState::Unknown | EditState::Applied) =>
                {
                    node.ok().flatten().is_some_and(|node| {
                        node.stat.czxid == original.stat.czxid
                            || (state == EditState::RolledBack
                                && (progress.has_created(&node) || node.data == original.data))
                    })
                }
                (_, node) => {
                    self.add(edit, index, node, progress);
                    !matches!(edit, Edit::Delete(_)) || !self.left.contains(edit.path())
                }
            };
            if !is_there {
                self.left.miss_original();
            }
        }
        Ok(())
    }

    /// Adds the inverse of the `edit` at `index`, given its `node`.
    fn add(
        &mut self,
        edit: &Edit,
        index: usize,
        node: Result<Option<Entry>>,
        progress: &CellProgress,
    ) {
        let state = progress.state(index);
        let path = edit.path();
        if matches!(edit, Edit::SetAcl { .. }) {
            self.checked_acls.insert(key_of(path));
        }
        match edit {
            _ if !edit.is_conditional() => return self.add_unconditional(edit, state),
            // The node has a temporary ACL by now, from the inverse of a later edit.
            Edit::SetAcl { before, .. } if self.last_acls.contains_key(path) => {
                if let Some(Edit::SetAcl { before: temporary, .. }) = self.last_acls.get(path) {
                    let inverse =
                        Edit::SetAcl { before: temporary.clone(), acl: before.acl.clone() };
                    self.restore_acl(edit, inverse);
                }
                return;
            }
            // This redoes a create with a temporary ACL, which the undo has set again before its delete.
            Edit::SetAcl { before, acl } if self.restored.contains(&key_of(path)) => {
                return self.set_acl_last(path, acl.clone(), 0, before.acl.clone());
            }
            _ => {}
        }
        // A restored node starts the ACL version again, so it may look as if this was never applied.
        let is_applied_acl = edit.is_later_acl() && state == EditState::Applied;
        let node = match node {
            Ok(Some(node)) if is_applied_acl => Some(node),
            // The node shows no effect of the edit, so there is nothing to roll back.
            Ok(node) if is_as_planned(edit, node.as_ref()) => {
                self.resume_temporary_acl(edit, node);
                // In another tree, the `Stat` may match by chance, so the ACL has yet to be compared.
                if matches!(edit, Edit::SetAcl { .. }) && !self.last_acls.contains_key(path) {
                    self.checked_acls.remove(&key_of(path));
                }
                return;
            }
            Ok(node) => node,
            Err(err) => return self.left.add(edit, err),
        };
        let is_unconfirmed_result =
            state == EditState::Unknown && is_result_of(edit, node.as_ref());
        let Some(node) = node else {
            return match edit {
                Edit::Delete(before) => self.restore(edit, before),
                _ => self.leave(edit, state, "it has been deleted since"),
            };
        };
        let by_content = progress.evidence == Evidence::Content;
        // The steps that raise a version have no receipts of their own, so any version up to the target counts.
        let raised = self.raised_versions.get(&key_of(path));
        let has_own_version = progress.has_written_data(&node)
            || raised.is_some_and(|highest| node.stat.version.cast_unsigned() <= *highest);
        match edit {
            Edit::Create(new) => {
                let is_own = is_unconfirmed_result
                    || (state == EditState::Unknown && is_half_created(new, &node))
                    || (has_own_version && has_data(&node, &new.data));
                // Without a planned ACL, the node has got the default ACL of its connection.
                let has_own_acl = (node.stat.aversion == 0 && (!by_content || new.acl.is_empty()))
                    || progress.has_acl_receipt(&node)
                    || self.last_acls.contains_key(path)
                    || (!new.acl.is_empty() && is_stored_acl(&new.acl, &node.acl));
                if is_own && has_own_acl {
                    self.delete(edit, node);
                } else {
                    self.leave(edit, state, CHANGED);
                }
            }
            Edit::Set { before, data } => {
                let is_own = is_unconfirmed_result || (has_own_version && node.data == *data);
                // An earlier attempt or another client has already restored the old data.
                if !is_own && node.data == before.data {
                    return;
                }
                let is_same_node = node.stat.czxid == before.stat.czxid || by_content;
                if !is_own {
                    self.left.note_other_data(path);
                }
                let has_old_acl = self.has_old_acl(before, &node, progress);
                // A client that has written the same data again wants it to stay.
                let may_merge = is_same_node && state == EditState::Applied && node.data != *data;
                // If another client has written the node since, only the fields that this edit has changed are
                // reverted.
                let merged = || {
                    merge(data, &before.data, &node.data)
                        .filter(|_| may_merge && !drops_comments(&before.data, data))
                };
                match if is_own { Some(before.data.clone()) } else { merged().map(Into::into) } {
                    // No field of this edit is left in the node.
                    Some(data) if data == node.data && !is_own => {}
                    Some(_) if !has_old_acl => self.leave(edit, state, CHANGED_ACL),
                    Some(data) => {
                        self.push(edit, Edit::Set { before: node, data });
                    }
                    None => self.leave(edit, state, CHANGED),
                }
            }
            Edit::SetAcl { before, acl } => {
                let has_receipt = progress.has_acl_receipt(&node);
                let is_own = is_unconfirmed_result
                    || ((has_receipt || by_content) && is_stored_acl(acl, &node.acl));
                if let Some(temporary) = temporary_acl_of(edit).filter(|_| is_own) {
                    let aversion = node.stat.aversion.wrapping_add(1);
                    self.set_acl_last(path, temporary.clone(), aversion, acl.clone());
                    self.plan.push(Edit::SetAcl { before: node, acl: temporary });
                } else if is_own {
                    self.restore_acl(edit, Edit::SetAcl { before: node, acl: before.acl.clone() });
                } else if edit.is_later_acl() || is_stored_acl(&before.acl, &node.acl) {
                    self.resume_temporary_acl(edit, Some(node));
                    // The first step of this ACL reports another client's ACL, but it is reversed after the data.
                    if edit.is_later_acl() && !self.last_acls.contains_key(path) {
                        self.left.note_other_acl(path);
                    }
                } else {
                    self.leave(edit, state, CHANGED_ACL);
                }
            }
            // It was never deleted.
            Edit::Delete(before) if node.stat.czxid == before.stat.czxid => {}
            Edit::Delete(before) if before.stat.is_ephemeral() => {}
            Edit::Delete(before) => {
                if let Some(why) = self.resume_restore(before, &node, progress) {
                    self.leave(edit, state, &format!("it has been created again, with {why}"));
                }
                if !node.stat.is_ephemeral() {
                    self.raise_counters(edit, before, Some(&node));
                }
            }
            _ => {}
        }
    }

    /// Adds the writes that turn `node` into the deleted node `before`, or returns what prevents that.
    ///
    /// An earlier attempt or another client has created `node`.
    fn resume_restore(
        &mut self,
        before: &Entry,
        node: &Entry,
        progress: &CellProgress,
    ) -> Option<&'static str> {
        // Applications create their missing parents again, without data.
        let is_parent = before.stat.num_children > 0 || node.stat.num_children > 0;
        let may_fill = is_half_created(before, node)
            || (is_placeholder(node)
                && (is_parent || progress.evidence == Evidence::ReceiptsOrEmpty));
        let has_old_data = has_data(node, &before.data);
        let temporary = if node.stat.aversion == 0 {
            temporary_acl(before, Perms::NONE)
        } else {
            refill_acl(before)
                .filter(|_| may_fill || has_old_data || progress.has_acl_receipt(node))
        };
        let is_restorable = unrestorable(before).is_none();
        let has_temporary_acl =
            is_restorable && temporary.is_some_and(|acl| is_stored_acl(&acl, &node.acl));
        if has_temporary_acl {
            self.set_acl_last(&node.path, node.acl.clone(), node.stat.aversion, before.acl.clone());
        }
        let has_old_acl =
            has_temporary_acl || before.acl.is_empty() || is_stored_acl(&before.acl, &node.acl);
        if !may_fill && !has_old_data {
            return Some("other data");
        }
        let lacks_children = node.stat.next_sequence() < before.stat.next_sequence();
        if has_old_acl && has_old_data && !(may_fill && lacks_children) {
            return None;
        }
        // No client may gain a permission, and an ACL that was set on purpose stays.
        let may_protect =
            node.stat.aversion == 0 && is_restorable && may_replace(&node.acl, &before.acl);
        if may_fill && (has_old_acl || may_protect) {
            self.refill(before, node)
        } else {
            Some("another ACL")
        }
    }

    /// Gives the empty `node` the ACL and then the data of the deleted node `before`, or returns what prevents that.
    fn refill(&mut self, before: &Entry, node: &Entry) -> Option<&'static str> {
        if unrestorable(before).is_none() {
            let acl = refill_acl(before).unwrap_or_else(|| before.acl.clone());
            if !before.data.is_empty() && !grants(&acl, Perms::WRITE) {
                return Some("no data, and its old ACL lets no client write");
            }
            let is_temporary = acl != before.acl;
            // A later attempt would not recognize a temporary ACL that the node has had since its creation.
            let is_unrecognized = is_temporary && !self.last_acls.contains_key(&node.path);
            if is_unrecognized || !is_stored_acl(&acl, &node.acl) {
                if is_temporary {
                    let aversion = node.stat.aversion.wrapping_add(1);
                    self.set_acl_last(&node.path, acl.clone(), aversion, before.acl.clone());
                }
                self.plan.push(Edit::SetAcl { before: node.clone(), acl });
            }
        }
        if !before.data.is_empty() {
            self.plan.push(Edit::Set { before: node.clone(), data: before.data.clone() });
        }
        None
    }

    /// Whether the data of `before` would be restored to `node` under an ACL that this data has had.
    fn has_old_acl(&self, before: &Entry, node: &Entry, progress: &CellProgress) -> bool {
        let key = key_of(&node.path);
        // The inverse of a later edit restores the ACL first. If it cannot, `left` forbids the write of the data.
        if self.checked_acls.contains(&key) {
            return true;
        }
        let by_content = progress.evidence == Evidence::Content;
        if !by_content && progress.has_known_acl(before, node) {
            return true;
        }
        let has = |acl: &[Acl]| !acl.is_empty() && is_stored_acl(acl, &node.acl);
        let may_be_own = by_content || progress.has_acl_receipt(node);
        has(&before.acl)
            || (may_be_own && self.acls_before_sets.get(&key).is_some_and(|it| has(it)))
    }

    fn add_unconditional(&mut self, edit: &Edit, state: EditState) {
        let why = match edit {
            Edit::RaiseVersion(node) => {
                self.raised_versions.insert(key_of(&node.path), node.stat.version.cast_unsigned());
                None
            }
            Edit::Blind(MultiOp::Create { path, options, .. }) if options.mode.is_sequential() => {
                let err = Error::new(OPERATION, path, ErrorKind::Unsupported);
                Some(err.with_detail(
                    "the sequence number of the new node is unknown, so it is not deleted",
                ))
            }
            edit => edit.irreversibility(),
        };
        if let Some(why) = why {
            self.has_unknown_edit |= state == EditState::Unknown;
            self.left.add(edit, why);
        }
    }

    /// Adds the `inverse` of `edit`, unless what has stayed so far forbids that. Returns whether it was added.
    fn push(&mut self, edit: &Edit, inverse: Edit) -> bool {
        if let Some(why) = self.left.objection(&inverse) {
            self.left.add(edit, why);
            return false;
        }
        self.plan.push(inverse);
        true
    }

    /// Notes that the node `path` has the ACL `temporary` at `aversion`, and must end with `acl` if it stays.
    fn set_acl_last(&mut self, path: &ZkPath, temporary: Vec<Acl>, aversion: i32, acl: Vec<Acl>) {
        self.last_acls
            .insert(path.clone(), Edit::later_acl(path.clone(), temporary, aversion, acl));
    }

    /// Notes the temporary ACL that `edit` replaces, if an earlier attempt has left it on `node`.
    fn resume_temporary_acl(&mut self, edit: &Edit, node: Option<Entry>) {
        if let (Edit::SetAcl { before, acl }, Some(node), Some(temporary)) =
            (edit, node, temporary_acl_of(edit))
            && [&temporary, &before.acl].iter().any(|acl| is_stored_acl(acl, &node.acl))
        {
            self.set_acl_last(&node.path, node.acl.clone(), node.stat.aversion, acl.clone());
        }
    }

    /// Deletes the `node` that the edit `create` has made.
    fn delete(&mut self, create: &Edit, mut node: Entry) {
        let path = node.path.clone();
        let deleted_children = self.deleted_children.remove(&key_of(&path)).unwrap_or(0);
        // If the copies are needed, `push` reports that instead.
        if node.stat.num_children > deleted_children && self.left.copies != Copies::Needed {
            let why = "it has children that other clients have written";
            return self.leave(create, EditState::Applied, why);
        }
        // The node will have its temporary ACL when the delete is sent, so the delete must expect that ACL.
        if let Some(Edit::SetAcl { before: temporary, .. }) = self.last_acls.get(&path) {
            node.stat.aversion = temporary.stat.aversion;
            node.acl.clone_from(&temporary.acl);
        }
        if self.push(create, Edit::Delete(node)) {
            self.last_acls.remove(&path);
            if let Some(parent) = path.parent() {
                *self.deleted_children.entry(key_of(parent)).or_default() += 1;
            }
        }
    }

    /// Adds the `inverse` of the ACL change `edit`, unless the old ACL cannot or must not be restored.
    fn restore_acl(&mut self, edit: &Edit, inverse: Edit) {
        if let Some(why) = edit.irreversibility() {
            self.left.add(edit, why);
        } else if self.push(edit, inverse) {
            self.last_acls.remove(edit.path());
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

    fn leave(&mut self, edit: &Edit, state: EditState, why: &str) {
        self.has_unknown_edit |= state == EditState::Unknown;
        self.left.add(edit, stays(edit, why));
    }

    /// Creates the node `before` again, which `delete` has deleted.
    fn restore(&mut self, delete: &Edit, before: &Entry) {
        if let Some(why) = unrestorable(before) {
            return self.left.add(delete, why);
        }
        if let Some(parent) = before.path.parent() {
            if self.missing.contains(&parent) && !self.restored.contains(&key_of(&parent)) {
                let err = Error::new(OPERATION, &before.path, ErrorKind::NoNode);
                let why = "its parent is missing; restore that first";
                return self.left.add(delete, err.with_detail(why));
            }
            *self.created_children.entry(key_of(parent)).or_default() += 1;
        }
        let mut node = before.clone();
        if let Some(acl) = temporary_acl(before, Perms::NONE) {
            self.set_acl_last(&before.path, acl.clone(), 0, before.acl.clone());
            node.acl = acl;
        }
        // A leaf matters only to an earlier edit of its ACL.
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
            return self.left.add(delete, why);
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
) -> (CellReport, Copies) {
    let mut was_changed = progress
        .states
        .iter()
        .any(|state| matches!(state, EditState::Applied | EditState::RolledBack));
    let mut round = 0;
    let reversal = loop {
        round += 1;
        match attempt(conn, cell, progress, supervisor, copies).await {
            Ok(done)
                if round == 1
                    && needs_second_round(&done.plan, &done.left.errors, done.has_skipped) =>
            {
                was_changed = true;
            }
            // A timeout is not retried, because the deadline has passed.
            Err(err)
                if round < MAX_ROUNDS
                    && err.is_transient()
                    && !matches!(err.kind(), ErrorKind::NotSent | ErrorKind::Timeout) => {}
            result => break result,
        }
    };
    let report = |outcome, problems| CellReport { cell: cell.cell.clone(), outcome, problems };
    let CellReversal { plan, left, has_unknown_edit, .. } = match reversal {
        Ok(reversal) => reversal,
        Err(err) => return (report(CellOutcome::Unknown, vec![err]), copies.after_failure()),
    };
    // A journal that fails must not keep a failed change in place.
    let _ = finished(&cell.edits, progress, &left)
        .and_then(|finished| progress.advance(finished, EditState::RolledBack, supervisor));
    let outcome = if has_unknown_edit {
        CellOutcome::Unknown
    } else if !left.is_empty() {
        CellOutcome::Changed
    } else if was_changed || !plan.is_empty() {
        CellOutcome::RolledBack
    } else {
        CellOutcome::Unchanged
    };
    (report(outcome, left.errors), left.copies)
}

/// Whether a reversal must be planned again after `plan`. That is only so if `plan` changes ACLs.
///
/// Nodes that are `left` may be readable now. If it `has_skipped` writes, a node may still have a temporary ACL.
pub fn needs_second_round(plan: &Plan, left: &[Error], has_skipped: bool) -> bool {
    (has_skipped || left.iter().any(|err| err.kind() == ErrorKind::NoAuth))
        && plan.cells().iter().any(|cell| cell.edits.counts().contains_key("acl"))
}

/// Plans the reversal of `cell`, and writes it.
async fn attempt(
    conn: &dyn Conn,
    cell: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
    copies: Copies,
) -> Result<CellReversal> {
    let mut reversal = plan(conn, &cell.edits, progress, copies).await?;
    for inverse in reversal.plan.cells() {
        let mut writing = CellProgress::new(0, inverse, progress.is_move);
        writing.pin = progress.pin.clone();
        writing.left = Some(Left::new(reversal.left.copies));
        let supervisor = OnlyReceipts(supervisor);
        let written =
            apply::write(conn, inverse, &mut writing, &supervisor, Part::All(PlanAge::Unknown))
                .await;
        let skipped = writing.left.take().unwrap_or_default();
        reversal.has_skipped |= !skipped.is_empty();
        reversal.left.merge(skipped);
        progress.adopt(writing);
        written?;
    }
    Ok(reversal)
}

/// Records the receipts of a rollback. Its other events are about the inverse plan, which is not in the journal.
struct OnlyReceipts<'a>(&'a dyn Supervisor);

impl Supervisor for OnlyReceipts<'_> {
    fn record(&self, event: &RolloutEvent) -> Result<()> {
        if matches!(event, RolloutEvent::Wrote(_)) {
            // A journal that fails must not keep a failed change in place.
            let _ = self.0.record(event);
        }
        Ok(())
    }
}
