//! Rolls back the edits of one cell.
//!
//! The writes follow from the present state of the nodes, not from a record of earlier attempts. So an attempt that
//! was interrupted at any point is finished by the next one.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use zkcells::tree::{Entry, Versions};
use zkcells::{Acl, Conn, Error, ErrorKind, MultiOp, Perms, Result, Stat, ZkPath};

use super::apply::{MAX_CONCURRENT_ACLS, MAX_ROUNDS, groups, read, read_acl, send, stale};
use super::plan::{counter_too_high, unrestorable};
use super::progress::{
    CellProgress, is_as_planned, is_half_created, is_placeholder, is_result_of, is_stored_acl,
};
use super::{
    CellOutcome, CellPlan, CellReport, Edit, EditState, Evidence, OPERATION, Plan, Receipt,
    Supervisor,
};
use crate::fields::merge;

/// The result of [`Rollout::reversal`](super::Rollout::reversal).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Reversal {
    /// The writes that roll the rollout back.
    pub plan: Plan,
    /// The nodes that stay as they are, and why.
    pub left: Vec<Error>,
    /// One error for each cell that could not be read.
    pub unreachable: Vec<Error>,
}

/// The reversal of one cell.
#[derive(Default)]
pub(super) struct CellReversal {
    pub(super) edits: Vec<Edit>,
    pub(super) left: Vec<Error>,
    /// Whether an edit may have been applied although the node does not show it.
    has_doubt: bool,
    /// The counters to raise, after the children have been created.
    counters: Vec<Edit>,
    /// The final ACLs of restored nodes that forbid children, to set after all else.
    acls: Vec<Edit>,
    /// The nodes whose ACL is not rolled back. Their old data may be a secret, so it does not return either.
    with_other_acl: HashSet<ZkPath>,
    /// How many children of each node `edits` deletes.
    deleted_children: HashMap<ZkPath, i32>,
}

/// Reads the nodes of the edits that were sent, and returns the writes that roll them back.
pub(super) async fn plan(
    conn: &dyn Conn,
    edits: &[Edit],
    progress: &CellProgress,
) -> Result<CellReversal> {
    let sent = edits.iter().zip(&progress.states).rev();
    let sent = sent.filter(|(_, state)| matches!(state, EditState::InDoubt | EditState::Applied));
    let (sent, others): (Vec<_>, Vec<_>) = sent.partition(|(edit, _)| edit.is_conditional());
    let (sent, states): (Vec<&Edit>, Vec<EditState>) =
        sent.into_iter().map(|(edit, state)| (edit, *state)).unzip();
    if let Some(err) = progress.unreachable.as_ref().filter(|_| !sent.is_empty()) {
        return Err(err.clone());
    }
    let mut nodes = read(conn, &progress.pin, &sent).await?;
    add_acls_of_new_nodes(conn, &sent, &mut nodes).await;
    let mut reversal = CellReversal::default();
    for (edit, state) in others {
        let why = match edit {
            Edit::Blind(MultiOp::Create { path, options, .. }) if options.mode.is_sequential() => {
                let err = Error::new(OPERATION, path, ErrorKind::Unsupported);
                Some(err.with_detail("the number of the new node is not known, so it stays"))
            }
            edit => edit.irreversibility(),
        };
        reversal.has_doubt |= why.is_some() && *state == EditState::InDoubt;
        reversal.left.extend(why);
    }
    for ((edit, state), node) in sent.into_iter().zip(states).zip(nodes) {
        match node {
            Ok(node) => reversal.add(edit, state, node, progress),
            Err(err) => {
                if matches!(edit, Edit::SetAcl { .. }) {
                    reversal.with_other_acl.insert(edit.path().clone());
                }
                reversal.left.push(err);
            }
        }
    }
    reversal.add_needed_counters();
    reversal.edits.extend(reversal.acls.drain(..).rev());
    Ok(reversal)
}

/// Adds the ACLs of the nodes that exist in the place of deleted ones, and of created ones, so that their deletes can be
/// undone.
async fn add_acls_of_new_nodes(
    conn: &dyn Conn,
    edits: &[&Edit],
    nodes: &mut [Result<Option<Entry>>],
) {
    let mut new = Vec::new();
    for (edit, node) in edits.iter().zip(nodes) {
        let Ok(Some(node)) = node else { continue };
        let is_literal = |acl: &[Acl]| !acl.is_empty() && acl.iter().all(|it| it.scheme != "auth");
        match edit {
            Edit::Delete(before) if before.stat.czxid != node.stat.czxid => new.push(node),
            Edit::Create(planned) if node.stat.aversion == 0 && is_literal(&planned.acl) => {
                node.acl.clone_from(&planned.acl);
            }
            Edit::Create(_) => new.push(node),
            _ => {}
        }
    }
    let reads: Vec<_> = new.iter().map(|node| read_acl(conn, node.path.clone())).collect();
    let found: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_ACLS).collect().await;
    for (node, found) in new.into_iter().zip(found) {
        node.acl = found.map(|found| found.acl).unwrap_or_default();
    }
}

/// Returns the ACL under which the children of `node` can be created, if its own lets no client do that.
///
/// Only administrators gain permissions, which they could give themselves anyway.
fn temporary_acl(node: &Entry) -> Option<Vec<Acl>> {
    let forbids_children = !node.acl.iter().any(|entry| entry.perms.has(Perms::CREATE));
    let mut acl = node.acl.clone();
    for entry in acl.iter_mut().filter(|entry| entry.perms.has(Perms::ADMIN)) {
        entry.perms = entry.perms | Perms::CREATE | Perms::DELETE;
    }
    (forbids_children && node.stat.next_sequence() > 0 && acl != node.acl).then_some(acl)
}

impl CellReversal {
    fn add(&mut self, edit: &Edit, state: EditState, node: Option<Entry>, progress: &CellProgress) {
        if is_as_planned(edit, node.as_ref()) {
            return;
        }
        let is_unconfirmed_result =
            state == EditState::InDoubt && is_result_of(edit, node.as_ref());
        let Some(node) = node else {
            return match edit {
                Edit::Delete(before) => self.restore(before),
                _ => self.leave(edit, state, "it has been deleted since"),
            };
        };
        match edit {
            Edit::Create(new) => {
                let is_own = is_unconfirmed_result
                    || (state == EditState::InDoubt && is_half_created(new, &node))
                    || (progress.has_written_data(&node) && node.data == new.data);
                let has_own_acl = node.stat.aversion == 0
                    || progress.has_written_acl(&node)
                    || (!new.acl.is_empty() && is_stored_acl(&new.acl, &node.acl));
                if !(is_own && has_own_acl) {
                    self.leave(edit, state, CHANGED);
                } else if node.stat.num_children
                    > self.deleted_children.get(&node.path).copied().unwrap_or(0)
                {
                    self.leave(
                        edit,
                        EditState::Applied,
                        "it has children that other clients have written",
                    );
                } else {
                    if let Some(parent) = node.path.parent() {
                        *self.deleted_children.entry(parent).or_default() += 1;
                    }
                    self.edits.push(Edit::Delete(node));
                }
            }
            Edit::Set { before, .. }
                if node.data == before.data && self.with_other_acl.contains(&node.path) => {}
            Edit::Set { .. } if self.with_other_acl.contains(&node.path) => {
                self.leave(edit, EditState::Applied, OTHER_ACL)
            }
            Edit::Set { before, data } => {
                if is_unconfirmed_result || (progress.has_written_data(&node) && node.data == *data)
                {
                    self.edits.push(Edit::Set { before: node, data: before.data.clone() });
                } else if node.data != before.data {
                    let is_same_node = node.stat.czxid == before.stat.czxid
                        || progress.evidence == Evidence::Content;
                    // A client that has written the same data again wants it to stay.
                    let may_merge =
                        is_same_node && state == EditState::Applied && node.data != *data;
                    match may_merge.then(|| merge(data, &before.data, &node.data)).flatten() {
                        Some(merged) if merged == node.data => {}
                        Some(merged) => {
                            self.edits.push(Edit::Set { before: node, data: merged.into() })
                        }
                        None => self.leave(edit, state, CHANGED),
                    }
                }
            }
            Edit::SetAcl { before, acl } => {
                if is_unconfirmed_result
                    || (progress.has_written_acl(&node) && is_stored_acl(acl, &node.acl))
                {
                    match edit.irreversibility() {
                        Some(why) => {
                            self.with_other_acl.insert(node.path);
                            self.left.push(why);
                        }
                        None => {
                            self.edits.push(Edit::SetAcl { before: node, acl: before.acl.clone() })
                        }
                    }
                } else if !is_stored_acl(&before.acl, &node.acl) {
                    self.with_other_acl.insert(node.path);
                    self.leave(edit, state, "its ACL has been changed since");
                }
            }
            // It was never deleted.
            Edit::Delete(before) if node.stat.czxid == before.stat.czxid => {}
            Edit::Delete(before) if before.stat.is_ephemeral() => {}
            Edit::Delete(before) => {
                let has_temporary_acl =
                    node.stat.aversion == 0 && temporary_acl(before).as_ref() == Some(&node.acl);
                let has_old_acl = has_temporary_acl
                    || before.acl.is_empty()
                    || is_stored_acl(&before.acl, &node.acl);
                let may_fill = progress.evidence == Evidence::ReceiptsOrEmpty
                    && is_placeholder(&node)
                    && !before.data.is_empty();
                if has_old_acl && (may_fill || is_half_created(before, &node)) {
                    self.edits.push(Edit::Set { before: node.clone(), data: before.data.clone() });
                } else if node.data != before.data {
                    self.leave(edit, state, "it has been created again, with other data");
                } else if !has_old_acl {
                    self.leave(edit, state, "it has been created again, with another ACL");
                }
                if has_temporary_acl {
                    self.acls.push(Edit::SetAcl { before: node.clone(), acl: before.acl.clone() });
                }
                if !node.stat.is_ephemeral() {
                    self.raise_counters(before, Some(&node));
                }
            }
            _ => {}
        }
    }

    /// Adds the counters to `edits`, except where the creates of the children raise them far enough.
    fn add_needed_counters(&mut self) {
        let mut created_children: HashMap<ZkPath, u32> = HashMap::new();
        let created = self.edits.iter().filter(|edit| matches!(edit, Edit::Create(_)));
        for parent in created.filter_map(|edit| edit.path().parent()) {
            *created_children.entry(parent).or_default() += 1;
        }
        self.counters.retain(|edit| match edit {
            Edit::RaiseCounter { path, to } => {
                *to > created_children.get(path).copied().unwrap_or(0)
            }
            _ => true,
        });
        self.edits.append(&mut self.counters);
    }

    fn leave(&mut self, edit: &Edit, state: EditState, why: &str) {
        self.has_doubt |= state == EditState::InDoubt;
        self.left.push(stays(edit, why));
    }

    fn restore(&mut self, before: &Entry) {
        match unrestorable(before) {
            Some(why) => self.left.push(why),
            None => {
                let mut node = before.clone();
                if let Some(acl) = temporary_acl(before) {
                    let new = Entry::new(node.path.clone(), Bytes::new(), Stat::default())
                        .with_acl(acl.clone());
                    self.acls.push(Edit::SetAcl {
                        before: new,
                        acl: std::mem::replace(&mut node.acl, acl),
                    });
                }
                self.edits.push(Edit::Create(node));
                self.raise_counters(before, None);
            }
        }
    }

    /// Adds the edits that raise the counters of `now` to match the deleted node `before`.
    fn raise_counters(&mut self, before: &Entry, now: Option<&Entry>) {
        let to = before.stat.next_sequence();
        let lags = to > now.map_or(0, |node| node.stat.next_sequence());
        let version = before.stat.version.cast_unsigned();
        let version_lags = Versions::Counters.include(before)
            && version > now.map_or(0, |node| node.stat.version.cast_unsigned())
            && now.is_none_or(|node| node.data == before.data);
        if let Some(why) = counter_too_high(before).filter(|_| lags || version_lags) {
            return self.left.push(why);
        }
        if lags {
            self.counters.push(Edit::RaiseCounter { path: before.path.clone(), to });
        }
        if version_lags {
            self.counters.push(Edit::RaiseVersion(before.clone()));
        }
    }
}

const CHANGED: &str = "it has been written since";
const OTHER_ACL: &str = "its old ACL does not return, which may have protected its old data";

fn stays(edit: &Edit, why: &str) -> Error {
    Error::new(OPERATION, edit.path(), ErrorKind::BadVersion)
        .with_detail(format!("{why}, so it stays as it is"))
}

/// Rolls back all that can be rolled back in one cell.
pub(super) async fn roll_back(
    conn: &dyn Conn,
    cell: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> CellReport {
    let report = |outcome, problems| CellReport { cell: cell.cell.clone(), outcome, problems };
    let mut was_changed = progress
        .states
        .iter()
        .any(|state| matches!(state, EditState::Applied | EditState::RolledBack));
    let mut lost = Vec::new();
    for round in 1..=MAX_ROUNDS {
        let mut reversal = match plan(conn, &cell.edits, progress).await {
            Ok(reversal) => reversal,
            // After a timeout, the cell has had its time.
            Err(err)
                if err.is_transient()
                    && !matches!(err.kind(), ErrorKind::NotSent | ErrorKind::Timeout) =>
            {
                lost = vec![err];
                continue;
            }
            Err(err) => return report(CellOutcome::Unknown, vec![err]),
        };
        was_changed |= !reversal.edits.is_empty();
        let edits: Vec<&Edit> = reversal.edits.iter().collect();
        if let Err(err) = write_all(conn, &edits, &mut reversal.left, progress, supervisor).await {
            lost = vec![err];
            continue;
        }
        // A node may be readable again under its old ACL.
        let is_denied = reversal.left.iter().any(|err| err.kind() == ErrorKind::NoAuth);
        if round == 1 && is_denied && edits.iter().any(|edit| matches!(edit, Edit::SetAcl { .. })) {
            continue;
        }
        let left: HashSet<&str> = reversal.left.iter().map(Error::path).collect();
        let edits = cell.edits.iter().zip(&progress.states).enumerate();
        let finished = edits.filter(|(_, (edit, state))| {
            // An edit in doubt that was not found may still arrive, so a later attempt looks again.
            **state == EditState::Applied && !left.contains(edit.path().as_str())
        });
        let finished = finished.map(|(index, _)| index).collect();
        // A journal that fails must not keep a failed change in place.
        let _ = progress.advance(finished, EditState::RolledBack, supervisor);
        let outcome = match reversal {
            CellReversal { has_doubt: true, .. } => CellOutcome::Unknown,
            _ if !reversal.left.is_empty() => CellOutcome::Changed,
            _ if was_changed => CellOutcome::RolledBack,
            _ => CellOutcome::Unchanged,
        };
        return report(outcome, reversal.left);
    }
    report(CellOutcome::Unknown, lost)
}

/// Writes `edits`, and adds those that servers refuse to `left`. Fails if a reply is missing.
async fn write_all(
    conn: &dyn Conn,
    edits: &[&Edit],
    left: &mut Vec<Error>,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    let mut unsent: Vec<Vec<&Edit>> = groups(edits).into_iter().rev().map(<[_]>::to_vec).collect();
    let mut with_other_acl = HashSet::new();
    let mut is_just_read = true;
    while let Some(mut group) = unsent.pop() {
        let changed = if std::mem::take(&mut is_just_read) {
            Vec::new()
        } else {
            stale(conn, &progress.pin, &group).await?
        };
        group.retain(|edit| {
            let why = if changed.iter().any(|other| std::ptr::eq(*other, *edit)) {
                CHANGED
            } else if matches!(edit, Edit::Set { .. }) && with_other_acl.contains(edit.path()) {
                OTHER_ACL
            } else {
                return true;
            };
            if matches!(edit, Edit::SetAcl { .. }) {
                with_other_acl.insert(edit.path().clone());
            }
            left.push(stays(edit, why));
            false
        });
        let results = send(conn, &progress.pin, &group).await;
        let is_transaction = group.len() > 1 && !matches!(group.first(), Some(Edit::SetAcl { .. }));
        let mut receipts: Vec<Receipt> = Vec::new();
        let mut lost = None;
        for (edit, result) in group.iter().zip(results) {
            match result {
                Ok(receipt) => receipts.extend(receipt),
                Err(err) if err.may_have_applied() || err.is_unavailable() => {
                    lost = Some(err.at_index(None))
                }
                // One edit has failed the whole transaction. Halving it finds that edit.
                Err(_) if is_transaction => {
                    let (first, second) = group.split_at(group.len() / 2);
                    unsent.extend([second.to_vec(), first.to_vec()]);
                    break;
                }
                Err(err) => {
                    if matches!(edit, Edit::SetAcl { .. }) {
                        with_other_acl.insert(edit.path().clone());
                    }
                    left.push(err.at_index(None));
                }
            }
        }
        // A journal that fails must not keep a failed change in place.
        let _ = progress.keep(receipts, supervisor);
        lost.map_or(Ok(()), Err)?;
    }
    Ok(())
}
