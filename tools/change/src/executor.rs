//! Executes a change. Each write of a subcommand or of `zk ui` takes these steps, in this order:
//!
//! 1. [`Proposal::assess`] finds out what the plan would destroy, whether the user must confirm that, and whether it
//!    breaks one of the [`rules`](crate::rules).
//! 2. The caller shows the plan and asks, as its medium allows.
//! 3. [`Assessed::begin`] stores the change in the journal.
//! 4. [`Execution::run`] writes the nodes, rolls them back after a failure, and returns the report.
//!
//! ```no_run
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_change::executor::{Approval, Proposal};
//! use zkcells_change::journal::Change;
//! use zkcells_change::new_acls::NewAcls;
//! use zkcells_change::rollout::{Unsupervised, plan_removal};
//! let conn = zkcells::MemoryEnsemble::from_json(r#"{"/app/config": "on"}"#)?.connect();
//! let plan = plan_removal(&conn, &"/app".parse()?).await?;
//! let cells = zkcells::Cells::builder().cell("nyc", "memory:").build()?;
//! let new_acls = NewAcls::new(cells, zkcells::internal::Namespace::Single);
//! let proposal = Proposal::new(Change::new("rm /app".into(), plan), new_acls);
//! let assessed = proposal.assess(&conn).await?;
//! assert!(assessed.needs_confirmation, "it deletes a top-level node");
//! let mut execution = assessed.begin(&conn, Approval::InAdvance).await?;
//! assert!(execution.run(&conn, &Unsupervised).await.failure.is_none());
//! # Ok(()) }
//! ```

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use zkcells::internal::Namespace;
use zkcells::{Conn, Error, ErrorKind, Result, ZkPath};

use crate::access::{Judge, Verdict};
use crate::damage::{Cases, Damage};
use crate::journal::{Change, ChangeId, Ending, Journal, JournalFile};
use crate::new_acls::NewAcls;
use crate::origins::Origins;
use crate::rollout::{
    CellOutcome, CellPlan, PlanAge, RolloutEvent, RolloutOptions, RolloutReport, Supervisor,
    cell_name,
};
use crate::rules::{AclOrigin, Objections};
use crate::slashes::{self, FinalSlash};
use crate::{Depth, Fingerprint};

/// How many nodes of one cell may be deleted or overwritten without a confirmation.
const MAX_NODES_WITHOUT_PROMPT: usize = 100;
/// How many fingerprints of parents are taken at the same time.
const MAX_CONCURRENT_READS: usize = 256;

/// The user's decision about the damage of a change.
#[derive(Clone, Copy, Debug, Default)]
pub struct Consent {
    /// Whether the change reaches nodes or cells that the user has not named, so that any plan is shown.
    pub always_asks: bool,
    /// Whether whole cells and the nodes directly below them may be deleted.
    pub accepts_tops: bool,
    /// Whether an ACL may lock this client out.
    pub accepts_lockouts: bool,
    /// Whether edits that cannot be undone need only a warning.
    pub accepts_irreversible: bool,
    /// Whether the change proceeds if no directory for the journal can be created. See [`Execution::journal_error`].
    pub accepts_no_journal: bool,
    /// Whether a node that is already gone needs no delete, and no new ACL.
    pub accepts_missing: bool,
}

/// Whether the user has confirmed a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Approval {
    /// No.
    None,
    /// Without having seen it, as by `--yes`.
    InAdvance,
    /// After having seen it. Its nodes may have changed meanwhile.
    AfterReview,
}

/// A change that has been planned.
#[derive(Debug)]
#[non_exhaustive]
pub struct Proposal {
    /// The plan, its waves and its trees.
    pub change: Change,
    /// Default: none.
    pub consent: Consent,
    /// Default: unknown.
    pub age: PlanAge,
    /// The cells of the connection, with their default ACLs and their credentials.
    pub new_acls: NewAcls,
    /// What the sources of its copies allow. Default: it has no copies.
    pub origins: Arc<Origins>,
    /// The arguments that end with a slash. Default: none.
    pub final_slashes: Vec<FinalSlash>,
}

impl Proposal {
    /// Returns the proposal to make `change` on the connection that `new_acls` describes.
    pub fn new(change: Change, new_acls: NewAcls) -> Proposal {
        Proposal {
            change,
            consent: Consent::default(),
            age: PlanAge::Unknown,
            new_acls,
            origins: Arc::default(),
            final_slashes: Vec::new(),
        }
    }

    /// Assesses the damage, and applies the rules.
    ///
    /// # Errors
    ///
    /// Those of [`Damage::of`], and of a cell that is unavailable.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn assess(self, conn: &dyn Conn) -> Result<Assessed> {
        let Proposal { change, consent, .. } = &self;
        let plan = change.rollout.plan();
        let namespace = self.new_acls.namespace();
        let mut damage = Damage::of(conn, plan, namespace).await?;
        let drops_acls = change.header.drops_acls;
        let judge = Judge { conn, rule: &self.new_acls, origins: &self.origins, drops_acls };
        let Verdict { exposure, needs_origins, parents } = match change.header.acl_origin {
            AclOrigin::Copied => judge.plan(plan).await?,
            AclOrigin::Requested => Verdict::default(),
        };
        let objections =
            Objections { exposure, final_slash: slashes::find(&self.final_slashes, plan)? };
        let is_wholly_irreversible = damage.final_edits == plan.len();
        let wants_undo = !change.header.no_undo && !matches!(Journal::from_env(), Ok(None));
        // A rollout may have to be rolled back even without a journal.
        if !wants_undo && change.header.schedule.waves.is_empty() {
            damage.irreversible = Cases::default();
        }
        // A change to quotas deletes the nodes that store them, not the top nodes to which they apply.
        if consent.accepts_tops || change.header.is_for_quotas {
            damage.tops = Cases::default();
        }
        if consent.accepts_lockouts {
            damage.lockouts = Cases::default();
        }
        // On a single ensemble, the children of /zk are plain nodes.
        let spans_cells = plan.cells().len() > 1 && namespace == Namespace::Cells;
        let max_nodes = if spans_cells { 0 } else { MAX_NODES_WITHOUT_PROMPT };
        let prevents_undo = damage.irreversible.count > 0 && wants_undo;
        let needs_confirmation = consent.always_asks
            || objections.final_slash.is_some()
            || damage.tops.count + damage.lockouts.count > 0
            || (prevents_undo && !consent.accepts_irreversible)
            || damage.nodes > max_nodes;
        Ok(Assessed {
            damage,
            objections,
            needs_confirmation,
            is_wholly_irreversible,
            judged_parents: needs_origins.then_some(parents),
            proposal: self,
        })
    }
}

/// A change whose damage is known.
#[derive(Debug)]
pub struct Assessed {
    /// The damage to warn about.
    pub damage: Damage,
    /// The rules that the plan breaks. [`begin`](Self::begin) enforces them.
    pub objections: Objections,
    /// Whether the user must confirm the plan.
    pub needs_confirmation: bool,
    is_wholly_irreversible: bool,
    /// The parents of its new nodes, if the plan cannot be judged again without its origins.
    judged_parents: Option<Vec<ZkPath>>,
    proposal: Proposal,
}

impl Assessed {
    /// Returns the change, to show or to save it.
    pub fn change(&self) -> &Change {
        &self.proposal.change
    }

    /// Prepares the change for a file, which lacks the ACLs of its sources.
    ///
    /// If the verdict rests on those, the file keeps the verdict instead, for as long as the parents stay as they are.
    ///
    /// # Errors
    ///
    /// Those of a cell that is unavailable.
    pub async fn prepare_to_save(&mut self, conn: &dyn Conn) -> Result<()> {
        let Some(parents) =
            self.judged_parents.take().filter(|_| self.objections.exposure.is_none())
        else {
            return Ok(());
        };
        let reads: Vec<_> =
            parents.iter().map(|it| Fingerprint::take(conn, it, Depth::Node, &[])).collect();
        let reads: Vec<_> =
            stream::iter(reads).buffered(MAX_CONCURRENT_READS).try_collect().await?;
        self.proposal.change.reads.extend(reads);
        self.proposal.change.header.acl_origin = AclOrigin::Requested;
        Ok(())
    }

    /// Stores the change in the journal. Nothing is written to the servers yet.
    ///
    /// # Errors
    ///
    /// `Cancelled` if the plan breaks a rule or lacks its confirmation, `BadVersion` if a node that it has read has
    /// changed during the review, and `Io` if the journal cannot be written.
    pub async fn begin(self, conn: &dyn Conn, approval: Approval) -> Result<Execution> {
        let Proposal { mut change, mut age, consent, .. } = self.proposal;
        self.objections.check(approval == Approval::AfterReview, |_| "state an ACL")?;
        if self.needs_confirmation && approval == Approval::None {
            return Err(Error::from(ErrorKind::Cancelled).with_detail("the plan was not confirmed"));
        }
        if approval == Approval::AfterReview {
            age = PlanAge::Unknown;
            Fingerprint::check_all(conn, &change.reads).await?;
        }
        // The remaining fingerprints are checked after each wave. The rollout's own writes could change them, so they
        // are kept only in cells without edits: canaries (cells that go first) that already have the change.
        let canaries = change.rollout.plan().cells().iter().filter(|cell| cell.edits.is_empty());
        let canaries: Vec<_> = canaries.map(|cell| cell.cell.clone()).collect();
        change.reads.retain(|read| canaries.iter().any(|cell| cell == cell_name(&read.path)));
        change.use_default_acls();
        let journal = Journal::create();
        let journal_error = journal.as_ref().err().filter(|_| !change.header.no_undo).cloned();
        let mut file = match journal.and_then(|it| it.map(|it| it.begin(&change)).transpose()) {
            Ok(file) => file,
            Err(err) if err.kind() == ErrorKind::Config => return Err(err),
            // The journal would only have listed this change, so the change can do without it.
            Err(_) if change.header.no_undo => None,
            Err(_) if journal_error.is_some() && consent.accepts_no_journal => None,
            Err(err) => return Err(with_journal_advice(err)),
        };
        // A plan that is risky enough for a confirmation must survive a power loss, so it is synced to disk.
        if self.needs_confirmation
            && let Some(Err(err)) = file.as_ref().map(JournalFile::sync)
            && let Some(file) = file.take()
        {
            file.discard();
            return Err(with_journal_advice(err));
        }
        let can_be_undone = file.is_some()
            && !change.header.no_undo
            && change.header.allows_undo()
            && !self.is_wholly_irreversible;
        // Without a journal, a node that the rollback leaves out would be lost.
        if can_be_undone {
            change.rollout.withhold_doubtful_restores();
        }
        Ok(Execution {
            id: file.as_ref().map(|file| file.id),
            can_be_undone,
            change,
            journal_error,
            file: Mutex::new(file),
            age,
            ignores_missing: consent.accepts_missing,
        })
    }
}

fn with_journal_advice(err: Error) -> Error {
    let why = err.detail().unwrap_or_default().to_owned();
    err.with_detail(format!(
        "{why}; nothing was changed, because zk undo needs this journal; \
         set ZK_JOURNAL to another directory, or add --no-undo"
    ))
}

/// A change that is in the journal.
#[derive(Debug)]
pub struct Execution {
    /// The change and its progress.
    pub change: Change,
    /// Its id in the journal. A change that ends without a write loses it.
    pub id: Option<ChangeId>,
    /// Whether at least a part of it can be undone: its header allows that, and the journal has what is needed.
    pub can_be_undone: bool,
    /// Why there is no journal, although the user wants one. The caller must say so before it writes.
    pub journal_error: Option<Error>,
    file: Mutex<Option<JournalFile>>,
    age: PlanAge,
    ignores_missing: bool,
}

impl Execution {
    /// Writes the nodes, and ends the entry in the journal. `checker` decides after each wave whether to continue.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the journal shows the change as interrupted. Call [`interrupt`](Self::interrupt) then.
    pub async fn run(&mut self, conn: &dyn Conn, checker: &dyn Supervisor) -> RolloutReport {
        let Change { header, reads, rollout, .. } = &mut self.change;
        let is_undo = header.undoes.is_some();
        let waves = header.schedule.waves.clone();
        let options =
            RolloutOptions { waves, age: self.age, is_undo, ignores_missing: self.ignores_missing };
        let recorder = Recorder { file: &self.file, conn, reads, checker };
        let report = rollout.run(conn, &options, &recorder).await;
        let Some(file) = self.file.get_mut().take() else { return report };
        if report.cells.iter().all(|cell| cell.outcome == CellOutcome::Unchanged)
            && !rollout.has_unconfirmed_writes()
        {
            self.id = None;
            file.discard();
        } else if report.failure.is_none() {
            file.end(Ending::Done);
        } else if rollout.is_rolling_back() {
            file.end(Ending::after_rolling_back(report.cells.iter().flat_map(|it| &it.problems)));
        } else {
            file.end(if is_undo { Ending::Failed } else { Ending::Unfinished });
        }
        report
    }

    /// Discards the entry of a change that will not be run.
    pub fn cancel(mut self) {
        if let Some(file) = self.file.get_mut().take() {
            file.discard();
        }
    }

    /// Records which edits a dropped [`run`](Self::run) has not sent, so that an undo leaves their nodes alone.
    pub fn interrupt(&mut self) {
        if let Some(mut file) = self.file.get_mut().take() {
            self.change.rollout.unwritten().for_each(|event| file.add_event(&event));
        }
    }
}

/// Writes the events of a rollout to the journal.
struct Recorder<'a> {
    file: &'a Mutex<Option<JournalFile>>,
    conn: &'a dyn Conn,
    /// The nodes that must be unchanged after each check.
    reads: &'a [Fingerprint],
    checker: &'a dyn Supervisor,
}

impl Supervisor for Recorder<'_> {
    fn record(&self, event: &RolloutEvent) {
        if let Some(file) = &mut *self.file.lock() {
            file.add_event(event);
        }
    }

    fn check<'a>(
        &'a self,
        wave: &'a [CellPlan],
        next: &'a [CellPlan],
        left: usize,
    ) -> BoxFuture<'a, Result<()>> {
        let check = async move {
            self.checker.check(wave, next, left).await?;
            Fingerprint::check_all(self.conn, self.reads).await
        };
        check.boxed()
    }
}
