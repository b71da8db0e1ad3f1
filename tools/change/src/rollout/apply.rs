//! Applies the edits of one cell: compares its nodes with the plan, and then writes one run of requests at a time.
//!
//! A *run* is the requests that are sent together. An edit is *open* while it is pending or its outcome is unknown.
//!
//! A [`TreePin`] keeps the requests from reaching another tree after a new session. A *blind* edit is an
//! [`Edit::Blind`].
//!
//! After a lost request or reply, the nodes of its edits are read:
//!
//! | a node is | then |
//! |---|---|
//! | as the edit leaves it | the edit is applied |
//! | as the plan saw it | the edit is sent again |
//! | anything else | another client has changed it, so the rollout fails |
//!
//! The lost request may still arrive. The writes are conditional, so only one succeeds, and the nodes are read again if
//! the second one fails. Steps of a sequence counter have no condition: a late copy leaves the counter ahead, which is
//! harmless.

use std::collections::HashMap;

use futures::stream::{self, StreamExt as _};
use zkcells::conn::plumbing::{Op, Request};
use zkcells::internal::tree::{TreePin, read_entries, read_sized};
use zkcells::internal::{Position, if_exists};
use zkcells::tree::Entry;
use zkcells::{Conn, Error, ErrorKind, MultiOp, Perms, Read, Result, Stat, Version, ZkPath};

use super::acls::{MAX_CONCURRENT_ACLS, add_acls, read_acl};
use super::plan::OPERATION;
use super::progress::{
    CellProgress, Supervisor, is_as_planned, is_half_created, is_in_place, is_large, is_result_of,
};
use super::send::{MAX_PIPELINED, Written, next_run, send_run};
use super::{CellPlan, Edit, EditState, Page, RolloutEvent};

/// How often a cell is read and written again after lost replies.
pub(super) const MAX_ROUNDS: usize = 4;

/// What is read of the nodes of edits, besides their stats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// Nothing, which is enough to compare versions.
    Stats,
    /// The same, while the nodes are known to have the sizes that the plan has for them.
    SizedStats,
    /// What shows the result of an edit: the ACL for `SetAcl`, nothing for `Delete`, and the data otherwise.
    Results,
    /// Like `Results`, with the data for `Delete`.
    All,
}

/// Returns the detail that shows whether the nodes of `progress` are as planned.
fn for_versions(progress: &CellProgress) -> Detail {
    // An undo must notice which nodes are unreadable, and older servers show their stats.
    match progress.unreverted {
        Some(_) => Detail::Results,
        None if progress.knows_sizes => Detail::SizedStats,
        None => Detail::Stats,
    }
}

/// Returns a stat with the size that the node of `edit` has before the edit is applied.
fn planned_stat(edit: &Edit) -> Option<Stat> {
    match edit {
        Edit::Create(_) => Some(Stat::default()),
        Edit::Set { before, .. } | Edit::Delete(before) => Some(before.stat),
        // An earlier edit may write the data of this node.
        _ => None,
    }
}

/// Returns the present node of each edit, after all writes that the ensemble has committed.
///
/// The outer error is for an unreachable cell, or another tree.
pub(super) async fn read(
    conn: &dyn Conn,
    pin: &TreePin,
    edits: &[&Edit],
    detail: Detail,
) -> Result<Vec<Result<Option<Entry>>>> {
    let Some(first) = edits.first() else { return Ok(Vec::new()) };
    let is_acl = |edit: &Edit| {
        matches!(edit, Edit::SetAcl { .. }) && !matches!(detail, Detail::Stats | Detail::SizedStats)
    };
    let is_unread = |edit: &Edit| !edit.is_conditional();
    let mut batched = Vec::new();
    let mut with_acl = Vec::new();
    for edit in edits {
        let path = edit.path().clone();
        match (edit, detail) {
            _ if is_unread(edit) => {}
            _ if is_acl(edit) => with_acl.push(read_acl(conn, path)),
            (_, Detail::SizedStats) => batched.push((Read::Exists(path), planned_stat(edit))),
            (_, Detail::Stats) | (Edit::Delete(_), Detail::Results) => {
                batched.push((Read::Exists(path), None))
            }
            _ => batched.push((Read::Get(path), None)),
        }
    }
    // The prefix of a sequential node may end with a slash, and is then no path to sync.
    let parent = first.path().parent().filter(|_| first.path().is_bare_prefix());
    // The reads are queued behind the sync, so that it costs no round trip of its own.
    let (synced, mut nodes, acls) = tokio::join!(
        pin.sync(conn, parent.as_ref().unwrap_or(first.path())),
        read_sized(conn, batched),
        stream::iter(with_acl).buffered(MAX_CONCURRENT_ACLS).collect::<Vec<_>>()
    );
    // An edit may create the root of its cell.
    let lacks_root = |err: &Error| err.kind() == ErrorKind::NoCellRoot;
    synced.or_else(|err| {
        if lacks_root(&err) && Position::of(first.path()).is_cell_root() {
            Ok(())
        } else {
            Err(err)
        }
    })?;
    // With the `ADMIN` permission alone, newer servers show a node's stat only with its ACL.
    let batched = edits.iter().filter(|edit| !is_unread(edit) && !is_acl(edit));
    let mut rereads = Vec::new();
    for (edit, node) in batched.zip(&mut nodes) {
        if matches!((edit, &node), (Edit::SetAcl { .. }, Err(err)) if err.kind() == ErrorKind::NoAuth)
        {
            rereads.push(async move { *node = read_acl(conn, edit.path().clone()).await });
        }
    }
    stream::iter(rereads).buffered(MAX_CONCURRENT_ACLS).collect::<()>().await;
    let mut nodes = nodes.into_iter();
    let mut acls = acls.into_iter();
    let mut all = Vec::new();
    for edit in edits {
        if is_unread(edit) {
            all.push(Ok(None));
            continue;
        }
        let reply = if is_acl(edit) { acls.next() } else { nodes.next() };
        match reply.unwrap_or_else(|| Err(Error::unexpected_reply(OPERATION, edit.path()))) {
            Err(err) if err.is_unavailable() => return Err(err),
            Err(err) if lacks_root(&err) => all.push(Ok(None)),
            reply => all.push(if_exists(reply)),
        }
    }
    Ok(all)
}

/// What a comparison knows from earlier edits.
#[derive(Default)]
struct EarlierEdits {
    /// How many children of each node they delete.
    deleted_children: HashMap<ZkPath, i32>,
    /// The top of the last subtree that they create.
    new_top: Option<ZkPath>,
}

impl EarlierEdits {
    fn is_new(&self, path: &ZkPath) -> bool {
        self.new_top.as_ref().is_some_and(|top| path.is_in(top))
    }

    /// Returns `true` for a create below a missing node, which needs no read. Notes any other create as `new_top`.
    fn skip_or_note_create(&mut self, edit: &Edit) -> bool {
        let Edit::Create(node) = edit else { return false };
        let is_below = self.is_new(&node.path);
        if !is_below {
            self.new_top = Some(node.path.clone());
        }
        is_below
    }
}

/// Fails unless the nodes of all open edits are as planned.
pub(super) async fn compare(
    conn: &dyn Conn,
    plan: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    let mut earlier = EarlierEdits::default();
    let is_unsent = !progress.has_sent();
    for (number, subtree) in plan.edits.created_subtrees().enumerate() {
        // The page only creates nodes below a missing node, so it need not even be loaded.
        if is_unsent && subtree.is_some_and(|subtree| earlier.is_new(subtree)) {
            continue;
        }
        let page = plan.edits.page(number)?;
        compare_page(conn, plan, &page, &mut earlier, progress, supervisor).await?;
    }
    progress.knows_sizes = true;
    Ok(())
}

/// Like `compare`, for one page. It also finds out which edits of unknown outcome were applied.
///
/// An undo or a rollback skips the edits whose nodes have changed, instead of failing.
async fn compare_page(
    conn: &dyn Conn,
    plan: &CellPlan,
    page: &Page,
    earlier: &mut EarlierEdits,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
) -> Result<()> {
    if let Some(edit) = lost_without_evidence(plan, page, progress) {
        return Err(outcome_unknown(edit));
    }
    let is_unknown = |index| progress.state(index) == EditState::Unknown;
    let mut open = open_edits(page, progress);
    open.retain(|(index, edit)| is_unknown(*index) || !earlier.skip_or_note_create(edit));
    let edits: Vec<_> = open.iter().map(|(_, edit)| *edit).collect();
    // Only the data shows whether a lost write was applied.
    let has_lost = open.iter().any(|(index, _)| is_unknown(*index));
    let detail = if has_lost { Detail::Results } else { for_versions(progress) };
    let mut nodes = read(conn, &progress.pin, &edits, detail).await?;
    // After the lost create of a protected node, the ACL is compared, too. Otherwise an unprotected node that another
    // client has created with the same data would pass for the result.
    let protected = open.iter().zip(&mut nodes).filter_map(|((index, edit), node)| {
        let node = node.as_mut().ok()?.as_mut()?;
        (is_unknown(*index) && creates_without(edit, Perms::ALL)).then_some(node)
    });
    let protected = protected.collect();
    add_acls(conn, protected).await?;
    let lacks_node = nodes.iter().any(|node| matches!(node, Ok(None)));
    let mut applied = Vec::new();
    let mut gone = Vec::new();
    let mut conflicts = Vec::new();
    for ((index, edit), node) in open.into_iter().zip(nodes) {
        let is_unknown = progress.state(index) == EditState::Unknown;
        let is_hidden = node.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoAuth);
        let is_one_write = matches!(edit, Edit::Create(new) if !is_large(new));
        // This create makes its node unreadable, so `NoAuth` is all the evidence that there can be.
        if is_unknown && is_hidden && is_one_write && creates_without(edit, Perms::READ) {
            applied.push(index);
            continue;
        }
        // An earlier edit of an undo may make the node readable.
        if is_hidden && progress.unreverted.is_some() {
            continue;
        }
        let node = node?;
        let node = node.as_ref();
        // A transaction would fail as a whole without that node.
        if node.is_none() && !plan.is_atomic && progress.may_be_gone(edit) {
            gone.push(index);
        } else if is_unknown && is_result_of(edit, node) {
            applied.push(index);
            if let (Edit::SetAcl { .. }, Some(node)) = (edit, node) {
                progress.note_own_acl(&node.path, &node.stat);
            }
        } else if is_unknown
            && matches!((edit, node), (Edit::Create(new), Some(node)) if is_half_created(new, node))
        {
            // A large node is created empty and then set. The edit stays open, so that sending it again sets the data.
        } else if !progress.may_apply(edit, node) {
            conflicts.push((index, edit, changed_since_plan(edit, node)));
        } else if let Edit::Delete(_) | Edit::Blind(MultiOp::Delete { .. }) = edit {
            // The plan deletes children before their parent, so any further child belongs to another client.
            let deleted = earlier.deleted_children.remove(edit.path()).unwrap_or(0);
            let has_others = |node: &Entry| node.stat.num_children > deleted;
            let mut is_not_empty = node.is_some_and(has_others);
            // Bulk reads have no order, so a child may have been deleted after its parent was read.
            if is_not_empty && lacks_node {
                let again = read(conn, &progress.pin, &[edit], Detail::Stats).await?.pop();
                is_not_empty = again.transpose()?.flatten().as_ref().is_some_and(has_others);
            }
            if is_not_empty {
                let err = Error::new(OPERATION, edit.path(), ErrorKind::NotEmpty);
                conflicts.push((
                    index,
                    edit,
                    err.with_detail("it has children that are not in the plan"),
                ));
            } else if let Some(parent) = edit.path().parent() {
                *earlier.deleted_children.entry(parent).or_default() += 1;
            }
        }
    }
    // A transaction is applied as a whole. If all its conditional edits show, the others were applied, too. If only
    // some do, another client has written these nodes.
    if plan.is_atomic && !applied.is_empty() {
        let conditional: Vec<_> = edits.iter().filter(|edit| edit.is_conditional()).collect();
        if let Some(edit) = conditional.first().filter(|_| applied.len() < conditional.len()) {
            return Err(outcome_unknown(edit));
        }
        applied = (0..plan.edits.len()).collect();
    }
    progress.advance(applied, EditState::Applied, supervisor);
    progress.settle_gone(gone, supervisor);
    conflicts.into_iter().try_for_each(|(index, edit, why)| progress.skip(index, edit, why))
}

/// Whether `edit` creates a node with an ACL that does not give `perms` to all clients.
fn creates_without(edit: &Edit, perms: Perms) -> bool {
    let Edit::Create(Entry { acl, .. }) = edit else { return false };
    !acl.is_empty() && !acl.iter().any(|entry| entry.scheme == "world" && entry.perms.has(perms))
}

/// Returns a blind write that may have been applied, if no other write of its transaction can show that.
fn lost_without_evidence<'a>(
    plan: &CellPlan,
    page: &'a Page,
    progress: &CellProgress,
) -> Option<&'a Edit> {
    if plan.is_atomic && page.edits.iter().any(Edit::is_conditional) {
        return None;
    }
    unknown_edits(page, progress)
        .find(|edit| matches!(edit, Edit::Blind(op) if !matches!(op, MultiOp::Check { .. })))
}

fn unknown_edits<'a>(page: &'a Page, progress: &CellProgress) -> impl Iterator<Item = &'a Edit> {
    let edits = page.numbered().filter(|(index, _)| progress.state(*index) == EditState::Unknown);
    edits.map(|(_, edit)| edit)
}

fn outcome_unknown(edit: &Edit) -> Error {
    Error::new(OPERATION, edit.path(), ErrorKind::OutcomeUnknown)
        .with_detail("the nodes do not show whether it was applied")
}

/// Fails if another client has reverted or replaced an edit that was applied.
pub(super) async fn verify(
    conn: &dyn Conn,
    plan: &CellPlan,
    progress: &CellProgress,
) -> Result<()> {
    for page in plan.edits.pages() {
        let page = page?;
        let is_applied = |(index, edit): &(usize, &Edit)| {
            progress.state(*index) == EditState::Applied && edit.is_conditional()
        };
        let applied: Vec<_> = page.numbered().filter(is_applied).map(|(_, edit)| edit).collect();
        let nodes = read(conn, &progress.pin, &applied, Detail::Results).await?;
        for (edit, node) in applied.into_iter().zip(nodes) {
            // The change may have revoked the READ permission.
            let Ok(node) = node else { continue };
            // A later edit of this rollout may have replaced the ACL.
            let was_temporary = matches!(edit, Edit::SetAcl { .. })
                && node.as_ref().is_some_and(|node| progress.has_own_acl(node));
            if !was_temporary && !is_in_place(edit, node.as_ref()) {
                let err = Error::new(OPERATION, edit.path(), ErrorKind::BadVersion);
                return Err(err.with_detail(
                    "it no longer has this change, because another client has written it",
                ));
            }
        }
    }
    Ok(())
}

/// Returns the edits of `page` that are still to be written, with their positions.
fn open_edits<'a>(page: &'a Page, progress: &CellProgress) -> Vec<(usize, &'a Edit)> {
    let is_open = |index| matches!(progress.state(index), EditState::Pending | EditState::Unknown);
    page.numbered().filter(|(index, _)| is_open(*index)).collect()
}

fn changed_since_plan(edit: &Edit, node: Option<&Entry>) -> Error {
    let (kind, action) = match (edit, node) {
        (Edit::Create(_), _) => (ErrorKind::NodeExists, "created"),
        (_, None) => (ErrorKind::NoNode, "deleted"),
        _ => (ErrorKind::BadVersion, "changed"),
    };
    Error::new(OPERATION, edit.path(), kind)
        .with_detail(format!("another client has {action} it since the plan was made"))
}

/// Which edits are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WantedEdits {
    All(PlanAge),
    /// The copies of a move.
    BeforeDeletes,
}

/// Applies the edits of `part` that have not been applied.
pub(super) async fn write(
    conn: &dyn Conn,
    plan: &CellPlan,
    progress: &mut CellProgress,
    supervisor: &dyn Supervisor,
    part: WantedEdits,
) -> Result<()> {
    let connection = connection_of(&progress.pin);
    let samples = Vec::new();
    let mut writer =
        CellWriter { conn, plan, progress, supervisor, connection, samples, max_edits: usize::MAX };
    let mut pages = plan.edits.pages();
    let mut next = pages.next();
    while let Some(page) = next {
        let mut page = page?;
        let first_delete = page.edits.iter().position(|edit| matches!(edit, Edit::Delete(_)));
        if let (WantedEdits::BeforeDeletes, Some(length)) = (part, first_delete) {
            page.edits.truncate(length);
            return writer.write_page(&page, part).await;
        }
        // The next page is decoded while the servers work.
        let written;
        (written, next) =
            tokio::join!(biased; writer.write_page(&page, part), async { pages.next() });
        written?;
    }
    Ok(())
}

/// Identifies one uninterrupted connection of a session.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ConnectionId {
    session: i64,
    interruptions: u64,
}

/// Returns a value that changes whenever the session of `pin` loses its connection.
fn connection_of(pin: &TreePin) -> Option<ConnectionId> {
    pin.session().map(|session| ConnectionId {
        session: session.id(),
        interruptions: session.interruptions(),
    })
}

/// The writes to one cell.
struct CellWriter<'a> {
    conn: &'a dyn Conn,
    plan: &'a CellPlan,
    progress: &'a mut CellProgress,
    supervisor: &'a dyn Supervisor,
    /// The connection on which `samples` were confirmed.
    connection: Option<ConnectionId>,
    /// One edit of each of the last confirmed requests. After a reconnect, their nodes show whether writes were lost.
    samples: Vec<Edit>,
    /// The most edits in the next run. It shrinks to find an edit that the servers refuse, and then grows again.
    max_edits: usize,
}

impl CellWriter<'_> {
    /// Writes the open edits of `page`, run by run. After a lost reply or a race, compares the nodes and retries.
    async fn write_page(&mut self, page: &Page, part: WantedEdits) -> Result<()> {
        let CellWriter { conn, plan, supervisor, .. } = *self;
        let open = open_edits(page, self.progress);
        // One request for nodes that were just read needs no comparison.
        let mut is_just_read = part == WantedEdits::All(PlanAge::JustRead)
            && !plan.edits.is_paged()
            && !self.progress.is_move
            && self.next_run(&open, 1) == [open.len()];
        // In a paged plan, `skip_changed` reads the nodes that each run replaces.
        let mut needs_comparison = !(is_just_read || plan.edits.is_paged());
        let mut tops: Vec<_> =
            open.iter().filter_map(|(index, edit)| Some((*index, restored_top(edit)?))).collect();
        let mut stalled_rounds = 0;
        let mut last_open = open.len();
        loop {
            if std::mem::take(&mut needs_comparison) {
                let mut earlier = EarlierEdits::default();
                compare_page(conn, plan, page, &mut earlier, self.progress, supervisor).await?;
                is_just_read = true;
            }
            self.record_restored(&mut tops).await;
            self.check_samples().await?;
            self.skip_forbidden(page)?;
            let open = open_edits(page, self.progress);
            let Some(&(first_index, first)) = open.first() else { return Ok(()) };
            // An empty tree has no node to identify it yet, so the first request is sent alone.
            let limit = if self.identify_tree().await { MAX_PIPELINED } else { 1 };
            let lengths = self.next_run(&open, limit);
            let run: Vec<_> = open.iter().take(lengths.iter().sum()).copied().collect();
            if !std::mem::take(&mut is_just_read) && self.skip_changed(&run).await? {
                continue;
            }
            let written = self.write_run(&run, &lengths).await;
            let still_open = open_edits(page, self.progress).len();
            let has_advanced = still_open < open.len();
            // Another client that deletes the same nodes may win each race.
            let is_stalled = std::mem::replace(&mut last_open, still_open) <= still_open;
            stalled_rounds = if is_stalled { stalled_rounds + 1 } else { 0 };
            let Err(err) = written else {
                self.max_edits = self.max_edits.saturating_mul(2);
                continue;
            };
            let is_other_tree = err.kind() == ErrorKind::WrongEnsemble;
            let is_refused = !is_other_tree && !err.may_have_applied() && !err.is_unavailable();
            let lost: Vec<_> = unknown_edits(page, self.progress).collect();
            // If an edit was sent twice, it may have been refused because the first, lost request was applied.
            let may_be_applied = lost.iter().any(|edit| edit.is_conditional());
            // An undo or a rollback continues without a refused edit. Halving the run finds out which edit that is.
            if self.progress.unreverted.is_some() && is_refused && !may_be_applied {
                if run.len() == 1 {
                    self.progress.skip(first_index, first, err)?;
                }
                self.max_edits = run.len().div_ceil(2);
                stalled_rounds = 0;
                continue;
            }
            // A lost blind write could be applied twice, and `remove_all` has already tried again.
            let must_not_resend = lost_without_evidence(plan, page, self.progress).is_some()
                || lost.iter().any(|edit| matches!(edit, Edit::DeleteAll { .. }));
            // A request may have overtaken the one that creates its parents. A node that may be gone is read again.
            let may_be_race = matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NotEmpty)
                && (has_advanced || run.iter().any(|(_, edit)| self.progress.may_be_gone(edit)));
            let may_retry = !lost.is_empty()
                || may_be_race
                || (err.is_transient() && err.kind() != ErrorKind::NotSent);
            if is_other_tree || must_not_resend || !may_retry || stalled_rounds == MAX_ROUNDS {
                return Err(err);
            }
            needs_comparison = true;
        }
    }

    /// Records the new `czxid` of those `tops` that have been created, and removes them from the list.
    async fn record_restored(&self, tops: &mut Vec<(usize, &Entry)>) {
        let created: Vec<_> = tops
            .extract_if(.., |(index, _)| self.progress.state(*index) == EditState::Applied)
            .collect();
        let reads = created.iter().map(|(_, old)| Read::Exists(old.path.clone())).collect();
        for ((_, old), new) in created.into_iter().zip(read_entries(self.conn, reads).await) {
            // Without this record, a later undo may need `--other-tree`.
            let Ok(new) = new else { continue };
            self.supervisor.record(&RolloutEvent::Restored {
                path: old.path.to_string(),
                old_czxid: old.stat.czxid,
                new_czxid: new.stat.czxid,
            });
        }
    }

    /// Returns the number of edits in each of the next requests, of which there are at most `limit`.
    fn next_run(&self, open: &[(usize, &Edit)], limit: usize) -> Vec<usize> {
        let edits: Vec<&Edit> = open.iter().take(self.max_edits).map(|(_, edit)| *edit).collect();
        if self.plan.is_atomic { vec![edits.len()] } else { next_run(&edits, limit) }
    }

    /// Skips the edits of `page` that must not be sent, because of the nodes that have stayed so far.
    fn skip_forbidden(&mut self, page: &Page) -> Result<()> {
        for (index, edit) in open_edits(page, self.progress) {
            let Some(unreverted) = &self.progress.unreverted else { break };
            if let Some(why) = unreverted.objection(edit) {
                self.progress.skip(index, edit, why)?;
            }
        }
        Ok(())
    }

    /// Reads the nodes that `run` replaces, because a version alone misses a node that was created again.
    ///
    /// Skips the edits whose nodes have changed, and returns whether there were any. Only an undo or a rollback may skip
    /// a node that still exists.
    async fn skip_changed(&mut self, run: &[(usize, &Edit)]) -> Result<bool> {
        let progress = &mut *self.progress;
        let replaces = |(_, edit): &(usize, &Edit)| {
            matches!(edit, Edit::Set { .. } | Edit::SetAcl { .. } | Edit::Delete(_))
        };
        let (indices, edits): (Vec<_>, Vec<_>) = run.iter().copied().filter(replaces).unzip();
        let nodes = read(self.conn, &progress.pin, &edits, for_versions(progress)).await?;
        for ((index, edit), node) in indices.into_iter().zip(edits).zip(nodes) {
            // An earlier edit may have revoked the READ permission.
            let Ok(node) = node else { continue };
            if node.is_none() && progress.may_be_gone(edit) {
                progress.settle_gone(vec![index], self.supervisor);
            } else if !progress.may_apply(edit, node.as_ref()) {
                progress.skip(index, edit, changed_since_plan(edit, node.as_ref()))?;
            }
        }
        let is_settled =
            |index| matches!(progress.state(index), EditState::Applied | EditState::Skipped);
        Ok(run.iter().any(|(index, _)| is_settled(*index)))
    }

    /// Fails if the servers have lost confirmed writes while the connection was interrupted, as in a restore.
    async fn check_samples(&mut self) -> Result<()> {
        let connection = connection_of(&self.progress.pin);
        if connection != std::mem::replace(&mut self.connection, connection) {
            let samples: Vec<_> = self.samples.iter().collect();
            let nodes = read(self.conn, &self.progress.pin, &samples, Detail::Results).await?;
            for (edit, node) in samples.into_iter().zip(nodes) {
                if node.is_ok_and(|node| is_as_planned(edit, node.as_ref())) {
                    let err = Error::new(OPERATION, edit.path(), ErrorKind::Contended);
                    return Err(err.with_detail(
                        "a confirmed write to it is gone, so its servers were restored \
                         or another client has undone it; try again",
                    ));
                }
            }
        }
        // Servers lose their latest writes first, so the last sample stands for all earlier ones.
        self.samples.drain(..self.samples.len().saturating_sub(1));
        Ok(())
    }

    /// If no node identifies the tree, lets a written one do that. Returns whether the tree is now identified.
    async fn identify_tree(&mut self) -> bool {
        let pin = &self.progress.pin;
        if pin.session().is_none() || !pin.identity().is_empty() {
            return true;
        }
        let Some(sample) = self.samples.last() else { return false };
        match TreePin::take(self.conn, sample.path()).await {
            Ok(pin) if connection_of(&pin) == self.connection => self.progress.pin = pin,
            _ => return false,
        }
        true
    }

    /// Sends `run` in requests of these `lengths`, and records their results.
    async fn write_run(&mut self, run: &[(usize, &Edit)], lengths: &[usize]) -> Result<()> {
        let (indices, edits): (Vec<usize>, Vec<&Edit>) = run.iter().copied().unzip();
        let CellWriter { conn, plan, supervisor, .. } = *self;
        let progress = &mut *self.progress;
        let is_new = |index: &usize| progress.state(*index) == EditState::Pending;
        let new: Vec<usize> = indices.iter().copied().filter(is_new).collect();
        progress.set_states(&indices, EditState::Unknown);
        let results = send_run(conn, &progress.pin, &edits, lengths).await;
        let mut applied = Vec::new();
        let mut refused = Vec::new();
        let mut published = Vec::new();
        let mut failure = None;
        for ((index, edit), result) in indices.iter().copied().zip(&edits).zip(results) {
            match result {
                Ok(Written::Acl(stat)) if progress.publishes_newer_data(edit, &stat) => {
                    published.push((index, *edit, stat));
                }
                Ok(written) => {
                    match written {
                        Written::Done => {}
                        Written::Numbered(path) => {
                            progress.record_created_path(index, path.as_str(), supervisor)
                        }
                        Written::Acl(stat) => progress.note_own_acl(edit.path(), &stat),
                    }
                    applied.push(index);
                }
                // A blind delete is sent alone, so the error is its own.
                Err(err)
                    if progress.ignores_missing
                        && err.kind() == ErrorKind::NoNode
                        && matches!(edit, Edit::Blind(MultiOp::Delete { .. })) =>
                {
                    applied.push(index)
                }
                Err(err) => {
                    // An edit that was already `Unknown` stays so, because its earlier request may have been applied.
                    if new.binary_search(&index).is_ok() && !err.may_have_applied() {
                        refused.push(index);
                    }
                    // An operation has the same index as its edit only in a whole transaction.
                    let position = err.index().filter(|_| plan.is_atomic && !progress.is_move);
                    failure.get_or_insert_with(|| err.at_index(position));
                }
            }
        }
        let mut sent = indices.iter().zip(edits);
        for length in lengths {
            let request = sent.by_ref().take(*length);
            let confirmed = request.filter(|(index, _)| applied.binary_search(index).is_ok());
            let sample = confirmed.map(|(_, edit)| edit).filter(|edit| is_lasting(edit)).last();
            self.samples.extend(sample.cloned());
        }
        progress.advance(applied, EditState::Applied, supervisor);
        // Refused edits may be sent again, so the journal gets their state only at the end of the rollout.
        progress.set_states(&refused, EditState::Pending);
        self.narrow_again(published).await?;
        failure.map_or(Ok(()), Err)
    }

    /// Reverts and skips the edits in `published`. Each has widened the ACL of a node whose data, by the stat in the
    /// reply, is newer than planned, and so may be private.
    ///
    /// ZooKeeper cannot make a new ACL conditional on the data version.
    async fn narrow_again(&mut self, published: Vec<(usize, &Edit, Stat)>) -> Result<()> {
        let mut writes = Vec::new();
        for (index, edit, stat) in published {
            let Edit::SetAcl { before, .. } = edit else { continue };
            let op = Op::set_acl(before.acl.clone(), Version::Exact(stat.aversion));
            let write = self.progress.pin.send(self.conn, Request::new(op, before.path.clone()));
            writes.push((index, edit, write));
        }
        for (index, edit, write) in writes {
            let extent = if write.await.is_ok() { "for a moment" } else { "and may still do so" };
            let why = format!(
                "its data changed as its old ACL was restored, which admitted more clients {extent}"
            );
            let err = Error::new(OPERATION, edit.path(), ErrorKind::BadVersion);
            self.progress.skip(index, edit, err.with_detail(why).after_write())?;
        }
        Ok(())
    }
}

/// Returns the deleted node that `edit` creates again, if it may have been the last node to identify its tree.
fn restored_top(edit: &Edit) -> Option<&Entry> {
    let Edit::Create(node) = edit else { return None };
    let is_top = || {
        node.path
            .parent()
            .is_some_and(|parent| parent.is_root() || Position::of(&parent).is_shared())
    };
    (node.stat.czxid != 0 && is_top()).then_some(node)
}

/// Whether the node of `edit` shows for good that the edit was applied. Servers delete containers and TTL nodes.
fn is_lasting(edit: &Edit) -> bool {
    matches!(edit, Edit::Create(Entry { mode: None, .. }) | Edit::Set { .. } | Edit::Delete(_))
}

/// How long ago the nodes of a plan were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PlanAge {
    /// A user may have looked at the plan since, so its nodes are read again.
    #[default]
    Unknown,
    /// While this process has made the plan, without a pause since. Its nodes are read again, but probably have their sizes.
    Recent,
    /// In the last round trip, so a plan that is one request is sent at once.
    JustRead,
}
