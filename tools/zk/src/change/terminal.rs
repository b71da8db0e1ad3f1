//! Takes a change through the executor on a terminal: warns, shows the plan, asks, and reports.
//!
//! A change is *small* if it is applied without a confirmation. Its [`Damage`] lists what deserves a warning, such as
//! edits that cannot be undone.

use std::io::{self, BufWriter, IsTerminal as _};
use std::path::Path;
use std::sync::Arc;

use zkcells::{Conn, Error, ErrorKind};
use zkcells_change::damage::{Cases, Damage};
use zkcells_change::executor::{Approval, Assessed, Execution, Proposal};
use zkcells_change::journal::{Change, ChangeId, Journal, Listed};
use zkcells_change::plans::Masking;
use zkcells_change::rollout::{
    CellOutcome, CellReport, Edit, Plan, Rollout, RolloutReport, is_conflict,
};

use super::report::{self, View};
use super::supervisor::{OnEnd, Running};
use super::{ConfirmArgs, PlanArgs, earlier_runs, identity};
use crate::context::Context;
use crate::copy_advice;
use crate::exit::{FAILED, Stop};
use crate::input::new_file::NewFile;
use crate::term::describe::{counted, printable};
use crate::term::names::{display_name, shell_quoted};
use crate::term::output::print_message;
use crate::term::prompt;

/// The result of a change that has not aborted the subcommand with an error.
pub(crate) enum Executed {
    /// The nodes are as the plan of this rollout wants them, except for those that are gone, or that an undo has skipped.
    Applied(Rollout, Vec<Error>),
    /// The plan was only shown, or has failed. That was reported.
    NotApplied,
    /// Nothing was shown, written or reported, and another client may be the cause of this error.
    Conflict(Plan, Error),
}

/// A change that may be written.
pub(crate) struct Approved {
    pub(crate) assessed: Assessed,
    pub(crate) approval: Approval,
    pub(crate) view: View,
}

/// Executes `proposal`, according to `args`.
pub(crate) async fn execute(
    context: &mut Context,
    conn: &Arc<dyn Conn>,
    proposal: Proposal,
    view: View,
    args: &PlanArgs,
) -> Result<Executed, Stop> {
    match approve(context, &**conn, proposal, view, args).await? {
        Some(approved) => approved.commit(context, conn).await,
        None => Ok(Executed::NotApplied),
    }
}

/// Warns about the damage of `proposal`, and shows it and asks if that is needed. Returns `None` if it is only shown.
pub(crate) async fn approve(
    context: &mut Context,
    conn: &dyn Conn,
    proposal: Proposal,
    mut view: View,
    args: &PlanArgs,
) -> Result<Option<Approved>, Stop> {
    let mut assessed = proposal.assess(conn).await?;
    if !args.confirm.dry_run {
        assessed.objections.check(prompt::is_possible(), |it| view.copy_kind.advice(it))?;
    } else if let Some(exposure) = &assessed.objections.exposure {
        context.print(exposure.error(view.copy_kind.advice(exposure)));
        context.count_difference();
    }
    let yes = args.confirm.yes && assessed.objections.final_slash.is_none();
    if let Some(slash) = &assessed.objections.final_slash {
        print_message(format!(
            "{} ends with a slash, perhaps from an empty variable; this selects all of it",
            slash.text.escape_debug()
        ));
    }
    warn_about(&assessed.damage);
    // A mirror's read-only copy hides the password hashes in its ACLs, which can make a change to it irreversible. So
    // this is the chance to say where to write instead, before the user is asked.
    if let Some(why) = assessed.damage.irreversible.first.first()
        && !yes
        && let Some(advice) = copy_advice::advice(conn, why.path()).await
    {
        print_message(advice);
    }
    context.count_success();
    let is_only_shown = args.confirm.dry_run || args.save.is_some();
    view.is_unattended = yes;
    view.is_for_quotas = assessed.change().header.is_for_quotas;
    view.server_option = identity::server_option(context, assessed.change());
    view.is_small = !assessed.needs_confirmation && !is_only_shown;
    if view.is_small {
        return Ok(Some(Approved { assessed, approval: Approval::None, view }));
    }
    warn(&assessed.damage.widened, |path| {
        format!(
            "this widens the ACL of {}: it admits more clients, or grants more permissions",
            display_name(path)
        )
    });
    let Change { header, rollout, .. } = assessed.change();
    view.is_undo = header.undoes.is_some();
    if !view.is_undo {
        mention_interrupted_changes();
    }
    if !yes || is_only_shown {
        report::describe(&header.schedule, rollout.plan()).iter().for_each(print_message);
    }
    let confirm_args = ConfirmArgs { dry_run: is_only_shown, yes, ..args.confirm };
    confirm(context, assessed.change(), &view, confirm_args).await?;
    if let Some(file) = &args.save {
        assessed.prepare_to_save(conn).await?;
        save(assessed.change(), file, &view)?;
    }
    if is_only_shown {
        return Ok(None);
    }
    let approval = if yes { Approval::InAdvance } else { Approval::AfterReview };
    Ok(Some(Approved { assessed, approval, view }))
}

impl Approved {
    /// Stores the change in the journal.
    pub(crate) async fn begin(self, conn: &dyn Conn) -> Result<(Execution, View), Error> {
        Ok((self.assessed.begin(conn, self.approval).await?, self.view))
    }

    /// Stores the change in the journal, writes it, and reports.
    pub(crate) async fn commit(
        self,
        context: &mut Context,
        conn: &Arc<dyn Conn>,
    ) -> Result<Executed, Stop> {
        let rollout = &self.assessed.change().rollout;
        if rollout.plan().is_empty() {
            if !self.view.is_small {
                report::print_outcomes(context, rollout, &[], &self.view, None)?;
            } else if !self.view.notes.is_empty() {
                print_message(format!("done: {}", report::summary(rollout.plan(), &self.view)));
            }
            return Ok(Executed::Applied(Rollout::new(Plan::default()), Vec::new()));
        }
        let (execution, view) = self.begin(&**conn).await?;
        write(context, conn, execution, &view).await
    }
}

fn warn_about(damage: &Damage) {
    warn(&damage.tops, |path| format!("this deletes a top-level node: {}", display_name(path)));
    warn(&damage.lockouts, |path| {
        let path = display_name(path);
        format!("this may lock you out of {path}: you are not an administrator in its new ACL")
    });
    warn(&damage.irreversible, |why| {
        let path = display_name(why.path());
        format!("this cannot be undone: {path}: {}", why.detail().unwrap_or_default())
    });
}

fn warn<T>(cases: &Cases<T>, line: fn(&T) -> String) {
    cases.first.iter().map(line).for_each(print_message);
    if cases.count > cases.first.len() {
        let more = counted(cases.count - cases.first.len(), "more node");
        print_message(format!("and {more}"));
    }
}

fn mention_interrupted_changes() {
    let journal = Journal::from_env().ok().flatten();
    for Listed { id, header, .. } in journal.iter().flat_map(Journal::interrupted) {
        let title = printable(&header.title);
        print_message(format!(
            "change {id} ({title}) was interrupted; zk undo {id} rolls it back, with the same configuration or --server"
        ));
    }
}

/// Shows the plan of `change` and asks, according to `args`. Fails unless the user agrees, or there is nothing to agree to.
async fn confirm(
    context: &mut Context,
    change: &Change,
    view: &View,
    args: ConfirmArgs,
) -> Result<(), Stop> {
    let plan = change.rollout.plan();
    if args.yes && !args.dry_run {
        if plan.is_empty() {
            print_message(format!("done: {}", report::summary(plan, view)));
        }
        return Ok(());
    }
    let asks = !args.dry_run && !plan.is_empty();
    let secrets = args.shown.secrets();
    // The ACLs of the source are unknown then, so all data counts as private.
    let secrets = if change.header.drops_acls { secrets.under(&[]) } else { secrets };
    let mut masking = Masking::new(plan, &context.cells, secrets)?;
    masking.named_fields.clone_from(&view.named_fields);
    report::print_plan(context, plan, view, asks && prompt::is_possible(), &masking)?;
    print_message(format!("plan: {}", report::summary(plan, view)));
    if asks {
        prompt::confirm_plan("apply this plan?", view.yes_advice.as_deref()).await?;
    }
    Ok(())
}

fn save(change: &Change, name: &Path, view: &View) -> Result<(), Stop> {
    if name == Path::new("-") {
        return Err(Stop::usage("--save", "standard output is for the readable plan; name a file"));
    }
    let output = NewFile::create(name)?;
    change.write_to(&mut BufWriter::new(&output.file)).map_err(|err| output.error(err))?;
    output.finish()?;
    let name = shell_quoted(name.to_string_lossy());
    print_message(format!("saved; zk apply {name}{} applies it", view.server_option));
    Ok(())
}

/// Returns the end of the message about the applied change `id`, which can be undone.
fn undo_hint(id: ChangeId, view: &View) -> String {
    let change = if view.is_undo { "this undo" } else { "it" };
    format!("; zk undo {id}{} reverts {change}", view.server_option)
}

/// Writes the nodes, and reports the result.
pub(crate) async fn write(
    context: &mut Context,
    conn: &Arc<dyn Conn>,
    execution: Execution,
    view: &View,
) -> Result<Executed, Stop> {
    write_then(context, conn, execution, view, &mut |_| {}).await
}

/// Like [`write`], and calls `on_end`.
pub(crate) async fn write_then(
    context: &mut Context,
    conn: &Arc<dyn Conn>,
    mut execution: Execution,
    view: &View,
    on_end: &mut OnEnd<'_>,
) -> Result<Executed, Stop> {
    if let Some(err) = &execution.journal_error {
        print_message(format!(
            "this cannot be undone, because {} cannot be created: {}; set ZK_JOURNAL to another directory, or add --no-undo",
            printable(err.path()),
            err.detail().unwrap_or_default()
        ));
    }
    let (RolloutReport { failure, cells, .. }, writes) =
        Running::run(&mut execution, conn, view, on_end).await;
    let repeat = report::repeat_advice(&execution);
    let server = &view.server_option;
    let Execution { change: Change { rollout, header, .. }, id, can_be_undone, .. } = execution;
    let is_undo = view.is_undo;
    let Some(failure) = failure else {
        if !view.is_small || context.out.is_json() {
            report::print_outcomes(context, &rollout, &cells, view, id)?;
        }
        let is_unchanged = cells.iter().all(|cell| cell.outcome == CellOutcome::Unchanged);
        let problems: Vec<_> = cells.into_iter().flat_map(|cell| cell.problems).collect();
        let hint = id.map(|id| {
            if can_be_undone {
                undo_hint(id, view)
            } else {
                format!("; change {id} cannot be undone")
            }
        });
        let summary = report::summary(rollout.plan(), view);
        let gone = rollout.skipped_edits();
        let text = if !is_undo && gone > 0 && rollout.plan().deletes() == 0 {
            format!("done: {summary}, except {gone} that another client has deleted or moved")
        } else if !is_undo && gone > 0 {
            format!("done: {summary}; {gone} of them by another client")
        } else if !is_undo {
            format!("done: {summary}")
        } else if problems.is_empty() {
            format!("rolled back: {summary}")
        } else if is_unchanged {
            "nothing was changed".into()
        } else {
            "rolled back, except for the nodes above".into()
        };
        let is_quiet = view.is_routine && !io::stderr().is_terminal();
        if !view.is_small || (hint.is_some() && !is_quiet) || !view.notes.is_empty() {
            print_message(text + &hint.unwrap_or_default());
        }
        return Ok(Executed::Applied(rollout, problems));
    };
    let is_settled = cells.iter().all(|cell| cell.outcome != CellOutcome::Unknown);
    if let Some(id) = id.filter(|_| can_be_undone && is_settled && rollout.has_unconfirmed_writes())
    {
        print_message(format!(
            "an unconfirmed write may still arrive; zk undo {id}{server} looks again"
        ));
    }
    let is_only_cell_unchanged =
        matches!(cells[..], [CellReport { outcome: CellOutcome::Unchanged, .. }]);
    if is_only_cell_unchanged {
        if !is_conflict(&failure) {
            return Err(failure.into());
        }
        if view.is_small {
            return Ok(Executed::Conflict(rollout.into_plan(), failure));
        }
        context.print(failure);
        let why = "nothing was changed; try again, or stop the other client first";
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    context.print(failure.at_index(None));
    context.exit_with(FAILED);
    report::print_outcomes(context, &rollout, &cells, view, id)?;
    let any = |outcome| cells.iter().any(|cell| cell.outcome == outcome);
    let change = id.map(|id| format!("change {id} ")).unwrap_or_default();
    let extent = if rollout.plan().is_atomic() { "applied as a whole" } else { "partly applied" };
    let is_outcome_unknown = any(CellOutcome::Unknown);
    print_message(match id.filter(|_| can_be_undone && !is_undo) {
        Some(id) if is_outcome_unknown => {
            format!(
                "{change}failed, and may be {extent}; run zk undo {id}{server} when all cells respond"
            )
        }
        _ if is_outcome_unknown || (is_undo && any(CellOutcome::Changed)) => {
            let writes = counted(writes, "write");
            format!("{change}failed after {writes} or more, and may be {extent}")
        }
        id if any(CellOutcome::Changed) && !rollout.is_rolling_back() => {
            let undo =
                id.map(|id| format!("; zk undo {id}{server} rolls back")).unwrap_or_default();
            format!("{change}stopped, and is partly applied{undo}{repeat}")
        }
        _ if any(CellOutcome::Changed) => {
            let mut edits = rollout.outcomes(&cells).flatten();
            if edits.any(|(_, outcome)| outcome == CellOutcome::RolledBack) {
                format!("{change}failed, and was rolled back except for the nodes above")
            } else {
                format!("{change}failed, and nothing could be rolled back")
            }
        }
        _ if let Some(place) = place_of_earlier_change(rollout.plan()) => format!(
            "{change}failed, and its own writes are reverted, but the same change was already there{place}, \
             and stays; see zk undo --list"
        ),
        _ if any(CellOutcome::RolledBack) => format!("{change}failed, and was rolled back"),
        _ => "failed, and nothing was changed".into(),
    });
    if rollout.is_rolling_back()
        && let Some(id) = id
    {
        earlier_runs::mention_if_in_place(context, id, &header).await;
    }
    Ok(Executed::NotApplied)
}

/// Returns where the nodes were already as `plan` wants them, as after an interrupted run. No rollback reverts that.
fn place_of_earlier_change(plan: &Plan) -> Option<String> {
    let is_repeat = |edit| matches!(edit, Ok(Edit::Set { before, data }) if before.data == data);
    let cells = plan.cells().iter().filter(|cell| cell.edits.iter().all(is_repeat));
    match &Vec::from_iter(cells.map(|it| display_name(&it.cell)))[..] {
        [] => None,
        [cell] if cell.is_empty() => Some(String::new()),
        cells => Some(format!(" in {}", cells.join(" "))),
    }
}
