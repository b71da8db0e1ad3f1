//! Changes many cells by a plan, and rolls a change back.
//!
//! A [`Plan`] lists writes together with the nodes that they replace. A [`Rollout`] applies it in waves of cells,
//! and [usually](Rollout::run) rolls it back after a failure. The models are `terraform plan` and `kubectl rollout`.
//!
//! The guide `etc/docs/changes.md` describes what users see, and lists the limits of plans, undos and moves.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_change::rollout::{self, Edit, Plan, Rollout, RolloutOptions, Unsupervised};
//! use zkcells::{ConnExt, MemoryEnsemble, wildcard};
//! let conn = MemoryEnsemble::from_json(r#"{"/zk/nyc/pool": "10", "/zk/sjc/pool": "12"}"#)?.connect();
//!
//! let mut plan = Plan::default();
//! for path in wildcard::resolve(&conn, "/zk/*/pool").await?.complete()? {
//!     let before = rollout::read_with_acl(&conn, &path).await?;
//!     plan.push(Edit::Set { before, data: "20".into() });
//! }
//! let mut rollout = Rollout::new(plan);
//! let report = rollout.run(&conn, &RolloutOptions::default(), &Unsupervised).await;
//! assert!(report.failure.is_none());
//! assert_eq!(conn.get("/zk/sjc/pool").await?.data, "20");
//!
//! rollout.roll_back(&conn, &Unsupervised).await;
//! assert_eq!(conn.get("/zk/sjc/pool").await?.data, "12");
//! # Ok(()) }
//! ```
//!
//! # Terms
//!
//! - A *wave* is the cells that are written together. A *canary* is a cell that goes first, to try the change.
//! - A *rollback* reverts a failed rollout. An *undo* applies the [`Reversal`] of an earlier rollout as a new plan.
//! - A *move* creates *copies* of nodes, and then deletes the *originals*.
//!
//! # Who wins a race
//!
//! Other clients win. Before transactions are sent, their nodes are read again, and must have the `czxid` and the
//! version that the plan saw. Each write is then conditional on that version. A rollback reverts a node only while it
//! has the data and the ACL that the plan gave it, whoever has written them. See [`Rollout::roll_back`].
//!
//! With waves, the written cells are read again after each check. So a canary that was reverted stops the rollout.
//!
//! Between that read and the write, the server checks only the version that the write names. "Races with other clients"
//! in `etc/docs/changes.md` lists what this can miss.
//!
//! # Atomicity
//!
//! The creates, sets and deletes of a cell are sent in transactions of up to 60 kB, whereas changes of ACLs and blind
//! edits are sent alone. A [`Plan::transaction`] is always one request. Nothing is atomic across cells. Up to 16
//! transactions are sent without waiting for a reply, but a delete always waits for the creates and sets before it.

mod acls;
mod apply;
mod edits;
#[cfg(test)]
mod model_tests;
mod moved;
mod plan;
mod planning;
mod progress;
mod reverse;
mod reverts;
mod send;
mod stored;
#[cfg(test)]
mod tests;
mod unreverted;

use std::collections::HashSet;
use std::ops::Range;

use futures::future::{self, FutureExt as _};
use zkcells::internal::tree::TreePin;
use zkcells::{Acl, Conn, Error, ErrorKind, Result};

pub use self::acls::read_with_acl;
pub use self::apply::PlanAge;
use self::apply::WantedEdits;
pub use self::edits::{Edits, Page};
pub use self::plan::{CellPlan, Edit, Plan, cell_name};
pub(crate) use self::plan::{
    EditKind, acl_key, after_create, after_set_acl, conflicting_parent, key_of, new_parent,
};
pub(crate) use self::planning::{Removal, add_acls_to_deletes};
pub use self::planning::{
    add_acls_to_sets, missing_ancestors, plan_create, plan_removal, plan_removal_of_at_most,
};
use self::progress::CellProgress;
pub(crate) use self::progress::is_placeholder;
pub use self::progress::{EditState, RolloutEvent, Supervisor};
pub use self::reverse::{Reversal, Rollback};
pub use self::reverts::Reverts;
pub(crate) use self::send::{operations, send_ops};
use self::unreverted::{Copies, UnrevertedNodes};
pub use self::unreverted::{MAX_PROBLEMS, is_withheld};
use crate::openness::{is_open, reveals};

/// The options of [`Rollout::run`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RolloutOptions {
    /// The number of cells in each wave. The last number repeats. Default: all cells are one wave.
    pub waves: Vec<usize>,
    /// How long ago the nodes of the plan were read.
    pub age: PlanAge,
    /// Whether the plan is an undo. It then skips the edits that meet a conflict or are refused, and a failure does not
    /// roll it back. Default: no.
    pub is_undo: bool,
    /// Whether the delete or the new ACL of a node that is already gone is skipped. Default: it is a conflict.
    pub ignores_missing: bool,
}

/// A [`Supervisor`] without a journal and without checks.
#[derive(Clone, Copy, Debug)]
pub struct Unsupervised;

impl Supervisor for Unsupervised {}

/// The state in which a rollout has left a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CellOutcome {
    /// Writes were applied. If they were to be rolled back, [`CellReport::problems`] names those that were not.
    Changed,
    /// Nothing was written.
    Unchanged,
    /// Writes were applied, and all were rolled back.
    RolledBack,
    /// The cell did not respond, or another client has overwritten a write whose reply was lost.
    Unknown,
}

impl CellOutcome {
    /// Returns `changed`, `unchanged`, `rolled back` or `unknown`.
    pub fn name(self) -> &'static str {
        match self {
            CellOutcome::Changed => "changed",
            CellOutcome::Unchanged => "unchanged",
            CellOutcome::RolledBack => "rolled back",
            CellOutcome::Unknown => "unknown",
        }
    }
}

/// The result of a rollout in one cell.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CellReport {
    /// The name of the cell, as in [`CellPlan::cell`].
    pub cell: String,
    /// The state of the cell.
    pub outcome: CellOutcome,
    /// The nodes that were not rolled back and why, or the reason why the outcome is unknown.
    pub problems: Vec<Error>,
}

/// The result of a rollout.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "a rollout reports its failure here"]
pub struct RolloutReport {
    /// The first failure, which has stopped the rollout.
    pub failure: Option<Error>,
    /// The cells, in the order of the plan.
    pub cells: Vec<CellReport>,
}

/// A plan, and how far it has been applied. See the [module](self) for an example.
#[derive(Debug)]
pub struct Rollout {
    plan: Plan,
    /// One entry for each cell of `plan`.
    progress: Vec<CellProgress>,
    is_rolling_back: bool,
}

impl Rollout {
    /// Returns a rollout that has not begun.
    pub fn new(plan: Plan) -> Self {
        let cells = plan.cells().iter().enumerate();
        let progress = cells.map(|(at, cell)| CellProgress::new(at, cell, plan.is_move)).collect();
        Rollout { plan, progress, is_rolling_back: false }
    }

    /// Returns a rollout whose edits all have `state`.
    pub fn with_state(plan: Plan, state: EditState) -> Self {
        let mut rollout = Rollout::new(plan);
        for progress in &mut rollout.progress {
            progress.states.fill(state);
        }
        rollout
    }

    /// Returns the plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the plan, whose sequential creates have become creates of the nodes that they have made.
    pub fn into_plan(self) -> Plan {
        self.plan
    }

    /// Returns the plan, so that details can be added to its edits. Their number must stay.
    pub fn plan_mut(&mut self) -> &mut Plan {
        &mut self.plan
    }

    fn progress_of(&mut self, cell: &str) -> Option<&mut CellProgress> {
        self.progress.get_mut(self.plan.position(cell)?)
    }

    /// Keeps the writes to `cell` in the tree of `pin`. Without it, they go wherever the connection leads.
    pub fn set_pin(&mut self, cell: &str, pin: TreePin) {
        if let Some(progress) = self.progress_of(cell) {
            progress.pin = pin;
        }
    }

    /// Sets the default ACL of `cell`. Without it, a new node counts as having that ACL only until its ACL is set.
    pub(crate) fn set_default_acl(&mut self, cell: &str, acl: Option<Vec<Acl>>) {
        if let Some(progress) = self.progress_of(cell) {
            progress.default_acl = acl;
        }
    }

    /// Leaves `cell` out of a rollback, which reports `why`.
    pub fn set_unreachable(&mut self, cell: &str, why: Error) {
        if let Some(progress) = self.progress_of(cell) {
            progress.unreachable = Some(why);
        }
    }

    /// Returns each edit with its outcome, given the reports `cells` of the last run or rollback.
    ///
    /// For errors, see [`Edits`].
    pub fn outcomes<'a>(
        &'a self,
        cells: &'a [CellReport],
    ) -> impl Iterator<Item = Result<(Edit, CellOutcome)>> {
        let cells = self.plan.cells().iter().zip(&self.progress).zip(cells);
        cells.flat_map(|((plan, progress), report)| {
            plan.edits.iter().zip(&progress.states).map(move |(edit, state)| {
                let edit = edit?;
                let is_reverted =
                    progress.stayed.as_ref().is_some_and(|it| !it.contains(edit.path()));
                let outcome = match (state, report.outcome) {
                    (EditState::Pending | EditState::Skipped, _) => CellOutcome::Unchanged,
                    (EditState::Applied, _) if is_reverted => CellOutcome::RolledBack,
                    // The rollback has read this node, and has found nothing to revert.
                    (EditState::Unknown, CellOutcome::Changed) if is_reverted => {
                        CellOutcome::Unchanged
                    }
                    (_, outcome) => outcome,
                };
                Ok((edit, outcome))
            })
        })
    }

    /// Whether it has begun to roll back, in this process or in a [replayed](Self::replay) one.
    pub fn is_rolling_back(&self) -> bool {
        self.is_rolling_back
    }

    /// Compares the whole plan with its nodes.
    ///
    /// # Errors
    ///
    /// The error that would make [`run`](Self::run) roll the rollout back: a cell is down, or a node has changed.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn compare(&mut self, conn: &dyn Conn, supervisor: &dyn Supervisor) -> Result<()> {
        let total = self.progress.len();
        self.each_cell(conn, 0..total, Stage::Compare, supervisor).await?;
        self.each_cell(conn, 0..total, Stage::Verify, supervisor).await
    }

    /// Restores the state after `event`, which a [`Supervisor`] has recorded for the same plan.
    pub fn replay(&mut self, event: &RolloutEvent) {
        match event {
            RolloutEvent::Edits { cell, edits, state } => {
                if let Some(progress) = self.progress.get_mut(*cell) {
                    progress.set_states(edits, *state);
                }
            }
            RolloutEvent::Named { cell, edit, path } => {
                self.plan.set_created_path(*cell, *edit, path)
            }
            RolloutEvent::Restores { cell, .. } => {
                if let Some(progress) = self.progress.get_mut(*cell) {
                    progress.note_restores(event);
                }
            }
            RolloutEvent::RollingBack => self.is_rolling_back = true,
            RolloutEvent::Restored { .. } => {}
        }
    }

    /// Returns the number of edits that a rollback leaves out, because an earlier one has [reverted](EditState::Reverted) them.
    pub fn reverted_edits(&self) -> usize {
        self.progress.iter().map(|it| it.count(EditState::Reverted)).sum()
    }

    /// Makes the next rollback look at all applied edits again.
    pub fn forget_reverted(&mut self) {
        for CellProgress { states, possible_restores, .. } in &mut self.progress {
            for (position, state) in states.iter_mut().enumerate() {
                if *state == EditState::Reverted {
                    *state = EditState::Applied;
                    possible_restores.insert(position);
                }
            }
        }
    }

    /// Makes a rollback leave out, and report, each deleted node that a client may have consumed since: a leaf that an
    /// earlier rollback may have restored, and an original of a move whose copy is gone.
    pub fn withhold_doubtful_restores(&mut self) {
        for progress in &mut self.progress {
            progress.withholds_restores = true;
        }
    }

    /// Returns the originals of a move whose copies are gone, by the [`key_of`] their paths.
    async fn originals_without_copies(&self, conn: &dyn Conn) -> HashSet<u64> {
        // The rollback itself reports a plan that cannot be read.
        moved::originals_without_copies(conn, &self.plan, &self.progress).await.unwrap_or_default()
    }

    /// Returns the edits that are or may be in effect. For errors, see [`Edits`].
    pub fn sent_edits(&self) -> impl Iterator<Item = Result<Edit>> {
        self.plan.cells().iter().zip(&self.progress).flat_map(|(cell, progress)| {
            let edits = cell.edits.iter().enumerate();
            edits.filter(|(position, _)| progress.was_sent(*position)).map(|(_, edit)| edit)
        })
    }

    /// Whether any edit is or may have been applied.
    fn has_sent(&self) -> bool {
        self.progress.iter().any(CellProgress::has_sent)
    }

    /// Returns the number of edits that were [skipped](EditState::Skipped).
    pub fn skipped_edits(&self) -> usize {
        self.progress.iter().map(|it| it.count(EditState::Skipped)).sum()
    }

    /// Whether a write may have been sent, and has no reply.
    pub fn has_unconfirmed_writes(&self) -> bool {
        self.progress.iter().any(|it| it.states.contains(&EditState::Unknown))
    }

    /// Returns the events that list the unsent and the refused edits. Record them only if no further edit will be sent.
    pub(crate) fn unwritten(&self) -> impl Iterator<Item = RolloutEvent> {
        self.progress.iter().filter_map(CellProgress::unwritten)
    }

    /// Applies the plan, wave by wave. After the first failure, rolls back all that was applied.
    ///
    /// All cells are compared with the plan before the first write. So a cell that is down, or a node that has
    /// changed, stops the rollout before it starts.
    ///
    /// A conflict only stops a change to one cell, unless it has waves or is a move. The other client may rely on the
    /// writes so far, and a rollback would reset the versions of the deleted nodes.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the cells stay as they are. Only [`roll_back`](Self::roll_back) may follow.
    pub async fn run(
        &mut self,
        conn: &dyn Conn,
        options: &RolloutOptions,
        supervisor: &dyn Supervisor,
    ) -> RolloutReport {
        for progress in self.progress.iter_mut().filter(|_| options.is_undo) {
            let copies = if progress.is_move { Copies::Redundant } else { Copies::None };
            progress.unreverted = Some(UnrevertedNodes::new(copies));
        }
        for progress in &mut self.progress {
            progress.ignores_missing = options.ignores_missing;
            progress.knows_sizes = options.age != PlanAge::Unknown;
        }
        let failure = self.apply(conn, options, supervisor).await.err();
        self.unwritten().for_each(|event| supervisor.record(&event));
        // An unconfirmed write may still arrive. A rollback would then leave a part of a transaction, or lose a moved
        // node.
        let must_wait =
            (self.plan.is_atomic() || self.plan.is_move) && self.has_unconfirmed_writes();
        let stops_at_conflict = failure.as_ref().is_some_and(is_conflict)
            && options.waves.is_empty()
            && self.may_stay_partial();
        let cells = if failure.is_none() || options.is_undo || must_wait || stops_at_conflict {
            self.plan.cells().iter().zip(&self.progress).map(present_state).collect()
        } else {
            self.roll_back(conn, supervisor).await
        };
        RolloutReport { failure, cells }
    }

    /// Whether this is a partly applied change to one cell that is safe to leave as it is.
    fn may_stay_partial(&self) -> bool {
        let [progress] = &self.progress[..] else { return false };
        // A protected node must not keep a temporary ACL that opens it to all clients, nor new data under its old ACL.
        let mut with_new_data: HashSet<u64> = HashSet::new();
        let opens_node = |edit: Edit| match &edit {
            Edit::SetAcl { before, acl } if edit.is_later_acl() => {
                is_open(&before.acl) && !is_open(acl)
            }
            Edit::SetAcl { before, acl } => {
                with_new_data.contains(&key_of(&before.path)) && reveals(&before.acl, acl)
            }
            Edit::Set { before, .. } => {
                with_new_data.insert(key_of(&before.path));
                false
            }
            _ => false,
        };
        progress.states.contains(&EditState::Applied)
            && !self.plan.is_move
            && !self.plan.edits().flatten().any(opens_node)
    }

    async fn apply(
        &mut self,
        conn: &dyn Conn,
        options: &RolloutOptions,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        let total = self.progress.len();
        let sizes = if self.plan.is_move { &[1] } else { &options.waves[..] };
        let waves = waves(sizes, total);
        // A plan with one page in one cell needs no comparison here, because it is compared just before it is written.
        let is_paged = self.plan.cells().iter().any(|cell| cell.edits.is_paged());
        if total > 1 || (is_paged && options.age != PlanAge::JustRead) {
            self.compare(conn, supervisor).await?;
        }
        let age = if total == 1 { options.age } else { PlanAge::Unknown };
        let has_deletes = |cell: &CellPlan| cell.edits.has(EditKind::Delete);
        // A move has no deletes if a separate change deletes the originals.
        let first_deleting = self.plan.cells().iter().position(has_deletes);
        let last_copying = first_deleting.unwrap_or(total.saturating_sub(1));
        for (index, wave) in waves.iter().enumerate() {
            if self.plan.is_move && !self.plan.is_atomic() {
                self.copy(conn, wave.clone(), last_copying, supervisor).await?;
            }
            self.each_cell(conn, wave.clone(), Stage::Write(WantedEdits::All(age)), supervisor)
                .await?;
            let cells = self.plan.cells().get(wave.clone()).unwrap_or_default();
            let next = waves.get(index + 1).and_then(|next| self.plan.cells().get(next.clone()));
            supervisor.check(cells, next.unwrap_or_default(), total - wave.end).await?;
            // A check or a pause may have taken any time. A move has neither.
            for progress in self.progress.iter_mut().filter(|it| !it.is_move) {
                progress.knows_sizes = false;
            }
            if !options.waves.is_empty() {
                self.each_cell(conn, 0..wave.end, Stage::Verify, supervisor).await?;
            }
        }
        Ok(())
    }

    /// Writes the copies of a move in `wave`. After the copies in the cell `last`, checks that all copies and originals
    /// are as planned.
    async fn copy(
        &mut self,
        conn: &dyn Conn,
        wave: Range<usize>,
        last: usize,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        self.each_cell(conn, wave.clone(), Stage::Write(WantedEdits::BeforeDeletes), supervisor)
            .await?;
        if wave.contains(&last) {
            self.compare(conn, supervisor).await?;
        }
        // In an undo, an original that one cell could not restore forbids deleting the copies in all cells.
        let copies =
            self.progress.iter().filter_map(|it| Some(it.unreverted.as_ref()?.copies)).max();
        for unreverted in self.progress.iter_mut().filter_map(|it| it.unreverted.as_mut()) {
            unreverted.copies = copies.unwrap_or_default();
        }
        Ok(())
    }

    /// Runs `stage` in all `cells` to its end, and returns the first error.
    async fn each_cell(
        &mut self,
        conn: &dyn Conn,
        cells: Range<usize>,
        stage: Stage,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        let all = self.plan.cells().iter().zip(&mut self.progress);
        let mut tasks = Vec::new();
        for (plan, progress) in all.take(cells.end).skip(cells.start) {
            tasks.push(match stage {
                Stage::Compare => apply::compare(conn, plan, progress, supervisor).boxed(),
                Stage::Write(part) => apply::write(conn, plan, progress, supervisor, part).boxed(),
                Stage::Verify => apply::verify(conn, plan, progress).boxed(),
            });
        }
        // All at once, so that any number of cells that are down cost one deadline.
        let results = future::join_all(tasks).await;
        self.adopt_created_paths();
        results.into_iter().collect()
    }

    /// Gives the sequential creates of the plan the paths that they have made.
    fn adopt_created_paths(&mut self) {
        for (cell, progress) in self.progress.iter_mut().enumerate() {
            for (edit, path) in progress.created_paths.drain(..) {
                self.plan.set_created_path(cell, edit, &path);
            }
        }
    }

    /// Returns the writes that [`roll_back`](Self::roll_back) would make now, and the nodes that it would leave.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn reversal(&self, conn: &dyn Conn) -> Reversal {
        let mut all = Reversal::default();
        all.plan.is_move = self.plan.is_move;
        let without_copies = self.originals_without_copies(conn).await;
        let mut copies = self.copies();
        let mut cells: Vec<_> = self.plan.cells().iter().zip(&self.progress).collect();
        while !cells.is_empty() {
            let wave = cells.split_off(rollback_wave_start(&self.plan, cells.len()));
            let mut tasks = Vec::new();
            for (plan, progress) in &wave {
                tasks.push(reverse::plan(conn, &plan.edits, progress, copies, &without_copies));
            }
            for found in future::join_all(tasks).await {
                match found {
                    Ok(found) => {
                        all.reverts.push(found.reverts);
                        copies = found.unreverted.copies;
                        all.restores_consumed |= found.restores_consumed;
                        all.restores_again |= found.restores_again;
                        all.plan.append(found.plan);
                        all.emptied.append(found.emptied);
                        all.unreverted.extend(found.unreverted.errors);
                    }
                    Err(err) => {
                        copies = copies.after_failure();
                        all.unreachable.push(err);
                    }
                }
            }
        }
        all
    }

    /// Rolls back every edit, except those that are known to be unsent or refused.
    ///
    /// | the node is now | the rollback |
    /// |---|---|
    /// | as before the edit | skips it |
    /// | as the plan, or an interrupted rollback, left it | reverts it, at the version that it has read |
    /// | anything else | leaves it, and reports it |
    ///
    /// ZooKeeper records no authors, so it also reverts an identical write or delete of another client. For example, a
    /// second rollback restores the nodes that were deleted again after the first, unless they are
    /// [withheld](Self::withhold_doubtful_restores).
    ///
    /// Deleted nodes return with their data, ACLs and sequence counters. Their zxids and times are new, and so are
    /// their versions, except for [known counters](zkcells::tree::Versions::Counters). Ephemeral nodes do not return.
    /// Containers and TTL nodes return as persistent nodes, because servers do not show these modes.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, another call does the rest.
    pub async fn roll_back(
        &mut self,
        conn: &dyn Conn,
        supervisor: &dyn Supervisor,
    ) -> Vec<CellReport> {
        self.is_rolling_back = true;
        supervisor.record(&RolloutEvent::RollingBack);
        let withholds = self.progress.iter().any(|it| it.withholds_restores);
        let without_copies =
            if withholds { self.originals_without_copies(conn).await } else { HashSet::new() };
        let mut reports = Vec::new();
        let mut copies = self.copies();
        let mut cells: Vec<_> = self.plan.cells().iter().zip(&mut self.progress).collect();
        while !cells.is_empty() {
            let mut tasks = Vec::new();
            for (plan, progress) in cells.split_off(rollback_wave_start(&self.plan, cells.len())) {
                tasks.push(reverse::roll_back(
                    conn,
                    plan,
                    progress,
                    supervisor,
                    copies,
                    &without_copies,
                ));
            }
            for (report, known) in future::join_all(tasks).await.into_iter().rev() {
                reports.push(report);
                copies = known;
            }
        }
        reports.reverse();
        reports
    }

    /// Returns what a rollback assumes about the copies of a move before it has read the originals.
    fn copies(&self) -> Copies {
        if self.plan.is_move && self.has_sent() { Copies::Redundant } else { Copies::None }
    }
}

/// Whether `err` means that a node is not as a plan expects it.
pub fn is_conflict(err: &Error) -> bool {
    use ErrorKind::{BadVersion, NoNode, NodeExists, NotEmpty};
    matches!(err.kind(), BadVersion | NoNode | NodeExists | NotEmpty)
}

/// Whether another rollback would leave the node of `problem`, too. An outage or missing credentials may pass.
pub(crate) fn is_permanent(problem: &Error) -> bool {
    is_conflict(problem) || matches!(problem.kind(), ErrorKind::TooLarge | ErrorKind::Unsupported)
}

/// Returns the first cell of those that are rolled back next, among the first `cells` of `plan`.
///
/// A move goes back one cell at a time, so that the originals are restored before their copies are deleted.
fn rollback_wave_start(plan: &Plan, cells: usize) -> usize {
    if plan.is_move { cells.saturating_sub(1) } else { 0 }
}

/// Returns the report for a cell that is not rolled back.
fn present_state((plan, progress): (&CellPlan, &CellProgress)) -> CellReport {
    let outcome = if progress.states.contains(&EditState::Unknown) {
        CellOutcome::Unknown
    } else if progress.states.contains(&EditState::Applied) {
        CellOutcome::Changed
    } else {
        CellOutcome::Unchanged
    };
    let problems = progress
        .unreverted
        .as_ref()
        .map(|unreverted| unreverted.errors.clone())
        .unwrap_or_default();
    CellReport { cell: plan.cell.clone(), outcome, problems }
}

#[derive(Clone, Copy)]
enum Stage {
    Compare,
    Write(WantedEdits),
    Verify,
}

/// Divides `total` cells into waves of `sizes`.
pub fn waves(sizes: &[usize], total: usize) -> Vec<Range<usize>> {
    let mut waves = Vec::new();
    let mut sizes = sizes.iter().copied();
    let mut size = total;
    let mut first = 0;
    while first < total {
        size = sizes.next().unwrap_or(size).max(1);
        let end = first.saturating_add(size).min(total);
        waves.push(first..end);
        first = end;
    }
    waves
}
