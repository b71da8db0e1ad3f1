//! Changes many cells by a plan, and rolls a change back.
//!
//! A [`Plan`] lists writes together with the nodes that they replace. A [`Rollout`] applies it in waves of cells,
//! and rolls it back after the first failure. The models are `terraform plan` and `kubectl rollout`.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_change::rollout::{self, Plan, Rollout, RolloutOptions, Unsupervised};
//! use zkcells::{ConnExt, MemoryEnsemble, wildcard};
//! let conn = MemoryEnsemble::from_json(r#"{"/zk/nyc/pool": "10", "/zk/sjc/pool": "12"}"#)?.connect();
//!
//! let mut plan = Plan::default();
//! for path in wildcard::resolve(&conn, ["/zk/*/pool"]).await?.complete()? {
//!     plan.extend(rollout::plan_change(&conn, &path, |_| Ok(Some("20"))).await?);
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
//! # Who wins a race
//!
//! Other clients always win. Before each transaction, its nodes are read again, and must have the `czxid` and the
//! version that the plan saw. Each write is then conditional on that version. A write is rolled back only if this
//! rollout was the last to write the node, or by field, if others have only changed other fields of its data.
//!
//! With waves, the written cells are read again after each check. So a canary that was reverted stops the rollout.
//!
//! ZooKeeper cannot tell two cases apart from these:
//!
//! - In the round trip between that read and the write, a client deletes the node and creates it again, with the same
//!   version.
//! - A reply is lost or the process is killed, and another client makes exactly the planned write.
//!
//! # Atomicity
//!
//! The creates, sets and deletes of a cell are sent in transactions of up to 60 kB. A small change is therefore atomic
//! in each cell, unless it changes ACLs or has blind edits, which are sent alone. A [`Plan::transaction`] is always one
//! request. Nothing is atomic across cells.

mod apply;
mod plan;
mod planning;
mod progress;
mod reverse;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::ops::Range;

use futures::future::{self, BoxFuture, FutureExt as _};
use zkcells::unstable::tree::TreePin;

pub use self::plan::{CellPlan, Edit, MAX_COUNTER_STEPS, Plan, cell_name};
pub use self::planning::{
    PlannedSync, missing_ancestors, plan_change, plan_create, plan_removal, plan_sync,
};
use self::progress::CellProgress;
pub use self::progress::{EditState, Evidence, Receipt, RolloutEvent};
pub use self::reverse::Reversal;
use zkcells::{Conn, Error, ErrorKind, Result};

const OPERATION: &str = "rollout";

/// The options of [`Rollout::run`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RolloutOptions {
    /// The number of cells in each wave. The last number repeats. Default: all cells are one wave.
    pub waves: Vec<usize>,
    /// How long ago the nodes of the plan were read.
    pub age: PlanAge,
}

/// How long ago the nodes of a plan were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PlanAge {
    /// A user may have looked at the plan since, so its nodes are read again.
    #[default]
    Unknown,
    /// In the last round trip, so a plan that is one request is sent at once.
    JustRead,
}

impl RolloutOptions {
    /// Returns the positions of the cells of each wave, for a plan with this many `cells`.
    pub fn divide(&self, cells: usize) -> Vec<Range<usize>> {
        waves(&self.waves, cells, 0)
    }
}

/// Keeps the journal of a rollout, and decides whether it goes on.
pub trait Supervisor: Send + Sync {
    /// Stores `event`, so that [`Rollout::replay`] can restore the state after a crash.
    ///
    /// # Errors
    ///
    /// An error stops the rollout before its next write. It does not stop the writes that roll it back.
    fn record(&self, event: &RolloutEvent) -> Result<()>;

    /// Is called after each wave has been written, including the last. `left` is the number of cells after it.
    ///
    /// # Errors
    ///
    /// An error makes the rollout roll back all its writes.
    fn check<'a>(&'a self, wave: &'a [CellPlan], left: usize) -> BoxFuture<'a, Result<()>>;
}

/// A [`Supervisor`] without a journal and without checks.
#[derive(Clone, Copy, Debug)]
pub struct Unsupervised;

impl Supervisor for Unsupervised {
    fn record(&self, _: &RolloutEvent) -> Result<()> {
        Ok(())
    }

    fn check<'a>(&'a self, _: &'a [CellPlan], _: usize) -> BoxFuture<'a, Result<()>> {
        future::ok(()).boxed()
    }
}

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
    /// The first failure, which made the rollout roll back its writes.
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
    /// The number of cells that were written and have passed their check.
    checked: usize,
    is_rolling_back: bool,
}

impl Rollout {
    /// Returns a rollout that has not begun.
    pub fn new(plan: Plan) -> Self {
        let progress = plan.cells().iter().enumerate().map(CellProgress::new).collect();
        Rollout { plan, progress, checked: 0, is_rolling_back: false }
    }

    /// Returns the plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the plan, whose sequential creates have become creates of the nodes that they have made.
    pub fn into_plan(self) -> Plan {
        self.plan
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

    /// Sets what shows that a node of `cell` may be rolled back.
    pub fn set_evidence(&mut self, cell: &str, evidence: Evidence) {
        if let Some(progress) = self.progress_of(cell) {
            progress.evidence = evidence;
        }
    }

    /// Leaves `cell` out of a rollback, which reports `why`.
    pub fn set_unreachable(&mut self, cell: &str, why: Error) {
        if let Some(progress) = self.progress_of(cell) {
            progress.unreachable = Some(why);
        }
    }

    /// Returns each edit with its outcome, given the reports `cells` of the last run or rollback.
    pub fn outcomes<'a>(&'a self, cells: &[CellReport]) -> Vec<(&'a Edit, CellOutcome)> {
        let mut outcomes = Vec::new();
        for ((plan, progress), report) in self.plan.cells().iter().zip(&self.progress).zip(cells) {
            let left: HashSet<&str> = report.problems.iter().map(Error::path).collect();
            for (edit, state) in plan.edits.iter().zip(&progress.states) {
                let outcome = match (state, report.outcome) {
                    (EditState::Pending, _) => CellOutcome::Unchanged,
                    (EditState::RolledBack, _) => CellOutcome::RolledBack,
                    (EditState::InDoubt, CellOutcome::Changed)
                        if !left.contains(edit.path().as_str()) =>
                    {
                        CellOutcome::RolledBack
                    }
                    (_, outcome) => outcome,
                };
                outcomes.push((edit, outcome));
            }
        }
        outcomes
    }

    /// Returns the cells that have not been written and checked yet.
    pub fn remaining(&self) -> &[CellPlan] {
        self.plan.cells().get(self.checked..).unwrap_or_default()
    }

    /// Returns the edits that are not known to be applied.
    pub fn pending(&self) -> Plan {
        let cells = self.plan.cells().iter().zip(&self.progress);
        let edits = cells.flat_map(|(plan, progress)| plan.edits.iter().zip(&progress.states));
        edits
            .filter(|(_, state)| **state != EditState::Applied)
            .map(|(edit, _)| edit.clone())
            .collect()
    }

    /// Finds out what became of the writes in flight, and compares the whole plan with its nodes.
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
        self.each_cell(conn, self.checked..total, Stage::Compare, supervisor).await?;
        self.each_cell(conn, 0..total, Stage::Verify, supervisor).await
    }

    /// Returns events that restore the receipts and the applied edits, for a journal that has missed them.
    pub fn progress_events(&self) -> Vec<RolloutEvent> {
        let mut events = Vec::new();
        for (cell, progress) in self.progress.iter().enumerate() {
            let states = progress.states.iter().enumerate();
            let edits =
                states.filter(|(_, state)| **state == EditState::Applied).map(|(index, _)| index);
            events.push(RolloutEvent::Wrote(progress.receipts.iter().cloned().collect()));
            events.push(RolloutEvent::Edits {
                cell,
                edits: edits.collect(),
                state: EditState::Applied,
            });
        }
        events
    }

    /// Restores the state after `event`, which a [`Supervisor`] has recorded for the same plan.
    pub fn replay(&mut self, event: &RolloutEvent) {
        match event {
            RolloutEvent::Edits { cell, edits, state } => {
                if let Some(progress) = self.progress.get_mut(*cell) {
                    progress.set_states(edits, *state);
                }
            }
            RolloutEvent::Wrote(receipts) => self.accept(receipts),
            RolloutEvent::Named { cell, edit, path } => self.plan.name(*cell, *edit, path),
            RolloutEvent::Checked(cells) => self.checked = *cells,
            RolloutEvent::RollingBack => self.is_rolling_back = true,
        }
    }

    /// Treats the writes with these receipts as its own.
    ///
    /// If a later rollout has changed a node and rolled that back, this one can then still be rolled back.
    pub fn accept(&mut self, receipts: &[Receipt]) {
        for receipt in receipts {
            if let Some(progress) = self.progress_of(receipt.cell()) {
                progress.receipts.insert(receipt.clone());
            }
        }
    }

    /// Applies the rest of the plan, wave by wave. After the first failure, rolls back all that was applied.
    ///
    /// All cells are compared with the plan before the first write. So a cell that is down, or a node that has
    /// changed, stops the rollout before it starts.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the cells stay as they are. Another call goes on, and
    /// [`roll_back`](Self::roll_back) goes back. Both find out what became of the writes in flight.
    pub async fn run(
        &mut self,
        conn: &dyn Conn,
        options: &RolloutOptions,
        supervisor: &dyn Supervisor,
    ) -> RolloutReport {
        let failure = self.apply(conn, options, supervisor).await.err();
        let report = |plan: &CellPlan, outcome| CellReport {
            cell: plan.cell.clone(),
            outcome,
            problems: Vec::new(),
        };
        let is_in_doubt = self.progress.iter().any(|it| it.states.contains(&EditState::InDoubt));
        let cells = self.plan.cells().iter();
        let cells = if failure.is_none() {
            let outcome = |plan: &CellPlan| {
                if plan.edits.is_empty() { CellOutcome::Unchanged } else { CellOutcome::Changed }
            };
            cells.map(|plan| report(plan, outcome(plan))).collect()
        } else if self.plan.is_atomic() && is_in_doubt {
            // Rolling back the edits that look applied could leave a part of the transaction.
            cells.map(|plan| report(plan, CellOutcome::Unknown)).collect()
        } else {
            self.roll_back(conn, supervisor).await
        };
        RolloutReport { failure, cells }
    }

    async fn apply(
        &mut self,
        conn: &dyn Conn,
        options: &RolloutOptions,
        supervisor: &dyn Supervisor,
    ) -> Result<()> {
        if self.is_rolling_back {
            let err = Error::new(OPERATION, "", ErrorKind::BadArguments);
            return Err(err.with_detail("it was being rolled back, so it cannot go on"));
        }
        let total = self.progress.len();
        let waves = waves(&options.waves, total, self.checked);
        // With a single cell, nothing is written before the comparison that precedes each write.
        if self.remaining().len() > 1 {
            self.compare(conn, supervisor).await?;
        }
        let age = if total == 1 { options.age } else { PlanAge::Unknown };
        for wave in waves {
            self.each_cell(conn, wave.clone(), Stage::Write(age), supervisor).await?;
            let cells = self.plan.cells().get(wave.clone()).unwrap_or_default();
            supervisor.check(cells, total - wave.end).await?;
            if !options.waves.is_empty() {
                self.each_cell(conn, 0..wave.end, Stage::Verify, supervisor).await?;
            }
            supervisor.record(&RolloutEvent::Checked(wave.end))?;
            self.checked = wave.end;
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
                Stage::Write(age) => apply::write(conn, plan, progress, supervisor, age).boxed(),
                Stage::Verify => apply::verify(conn, plan, progress).boxed(),
            });
        }
        // All at once, so that any number of cells that are down cost one deadline.
        let results = future::join_all(tasks).await;
        self.adopt_names();
        results.into_iter().collect()
    }

    /// Gives the sequential creates of the plan the paths that they have made.
    fn adopt_names(&mut self) {
        for (cell, progress) in self.progress.iter_mut().enumerate() {
            for (edit, path) in progress.names.drain(..) {
                self.plan.name(cell, edit, &path);
            }
        }
    }

    /// Returns the writes that [`roll_back`](Self::roll_back) would make now, and the nodes that it would leave.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn reversal(&self, conn: &dyn Conn) -> Reversal {
        let cells = self.plan.cells().iter().zip(&self.progress);
        let tasks: Vec<_> =
            cells.map(|(plan, progress)| reverse::plan(conn, &plan.edits, progress)).collect();
        let mut all = Reversal::default();
        for cell in future::join_all(tasks).await {
            match cell {
                Ok(cell) => {
                    all.plan.extend(cell.edits);
                    all.left.extend(cell.left);
                }
                Err(err) => all.unreachable.push(err),
            }
        }
        all
    }

    /// Rolls back what was applied, in all cells at once. Nodes that other clients have written since are left.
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
        // A journal that fails must not keep a failed change in place.
        let _ = supervisor.record(&RolloutEvent::RollingBack);
        let cells = self.plan.cells().iter().zip(&mut self.progress);
        let tasks: Vec<_> = cells
            .map(|(plan, progress)| reverse::roll_back(conn, plan, progress, supervisor))
            .collect();
        future::join_all(tasks).await
    }
}

#[derive(Clone, Copy)]
enum Stage {
    Compare,
    Write(PlanAge),
    Verify,
}

/// Divides `total` cells into waves of `sizes`, and returns the parts from the cell `start` on.
fn waves(sizes: &[usize], total: usize, start: usize) -> Vec<Range<usize>> {
    let mut waves = Vec::new();
    let mut sizes = sizes.iter().copied();
    let mut size = total;
    let mut first = 0;
    while first < total {
        size = sizes.next().unwrap_or(size).max(1);
        let end = first.saturating_add(size).min(total);
        if end > start {
            waves.push(first.max(start)..end);
        }
        first = end;
    }
    waves
}
