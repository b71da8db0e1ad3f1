//! Executes a plan: assesses its damage, shows it, asks, writes the journal, writes the nodes, and reports.

use std::io::BufWriter;
use std::path::Path;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _};
use zkcells::{Conn, Error, ErrorKind};
use zkcells_change::Fingerprint;
use zkcells_change::damage::{Damage, irreversibility};
use zkcells_change::journal::{
    Change, Ending, Header, Journal, JournalFile, Kind, Listed, Schedule,
};
use zkcells_change::rollout::{
    CellOutcome, CellReport, Edit, Plan, PlanAge, Rollout, RolloutOptions,
};

use super::report::{self, View};
use super::supervisor::CommandSupervisor;
use super::targets::cell_of;
use super::{ConfirmArgs, PlanArgs};
use crate::context::Context;
use crate::exit::{FAILED, Stop};
use crate::input::address;
use crate::input::new_file::NewFile;
use crate::term::describe::{counted, printable};
use crate::term::names::{cell_depth, display_name, shell_quoted};
use crate::term::output::{print_message, with_causes};
use crate::term::prompt;

/// How many nodes may be deleted or overwritten without a question.
pub(super) const MAX_UNCONFIRMED_NODES: usize = 100;
/// The most warnings of one kind.
pub(super) const MAX_WARNINGS: usize = 5;
/// How many of the nodes that a plan has read are compared at the same time.
const MAX_CONCURRENT_READS: usize = 64;
/// The most characters of the arguments in the title of a change.
const MAX_TITLE_CHARS: usize = 200;

/// What the command line says about the damage of a change.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Consent {
    /// Whether the change reaches nodes or cells that the user has not named, so that any plan is shown.
    pub(crate) always_asks: bool,
    /// Whether whole cells and the nodes directly below them may be deleted.
    pub(crate) accepts_tops: bool,
    /// Whether an ACL may lock this client out.
    pub(crate) accepts_lockouts: bool,
    /// Whether edits that cannot be undone need only a warning.
    pub(crate) accepts_irreversible: bool,
}

/// A change that is ready to be executed.
pub(crate) struct Proposal {
    pub(crate) change: Change,
    pub(crate) view: View,
    pub(crate) consent: Consent,
    pub(crate) age: PlanAge,
}

/// The result of [`execute`].
pub(crate) enum Executed {
    /// The nodes are as this plan wants them.
    Applied(Plan),
    /// The plan was only shown, or has failed. That was reported.
    NotApplied,
    /// Nothing was shown, written or reported, and another client may be the cause of this error.
    Conflict(Plan, Error),
}

/// Returns the title of a change in the journal.
pub(crate) fn title(context: &Context, subject: &str) -> String {
    let subject = address::safe_file_name(subject);
    let start: String = subject.chars().take(MAX_TITLE_CHARS).collect();
    let end = if start.len() < subject.len() { "…" } else { "" };
    format!("{} {start}{end}", context.subcommand())
}

/// Executes `proposal`, as `args` say.
pub(crate) async fn execute(
    context: &mut Context,
    conn: &Arc<dyn Conn>,
    proposal: Proposal,
    args: &PlanArgs,
) -> Result<Executed, Stop> {
    let Proposal { mut change, view, mut consent, mut age } = proposal;
    let plan = change.rollout.plan();
    let is_only_shown = args.confirm.dry_run || args.save.is_some();
    let wants_undo = !args.no_undo && !matches!(Journal::from_env(), Ok(None));
    consent.accepts_irreversible |= !wants_undo;
    let mut damage = Damage::of(&**conn, plan, cell_depth()).await;
    if !wants_undo && !args.is_rollout() {
        damage.irreversible.clear();
    }
    let is_small = !warn_about(&damage, plan, consent) && !is_only_shown;
    context.count_success();
    if !is_small {
        mention_interrupted_change();
        if !args.confirm.yes || is_only_shown {
            report::describe(&change.header.schedule, plan).iter().for_each(print_message);
            age = PlanAge::Unknown;
        }
        let confirm_args = ConfirmArgs { dry_run: is_only_shown, ..args.confirm };
        let is_confirmed = confirm(context, plan, &view, confirm_args).await?;
        if let Some(file) = &args.save {
            return save(&change, file).map(|()| Executed::NotApplied);
        }
        if is_only_shown {
            return Ok(Executed::NotApplied);
        }
        if !is_confirmed {
            report::print_outcomes(context, &change.rollout, &[], &view, None)?;
        }
    }
    if plan.is_empty() {
        return Ok(Executed::Applied(Plan::default()));
    }
    if !is_small && !args.confirm.yes {
        check_reads(&**conn, &change.reads).await?;
    }
    // Fingerprints hold only until the first write, except in a canary without edits.
    let canaries = plan.cells().iter().filter(|cell| cell.edits.is_empty());
    let canaries: Vec<_> = canaries.map(|cell| cell.cell.clone()).collect();
    change.reads.retain(|read| canaries.iter().any(|cell| cell == cell_of(&read.path)));
    let file = if args.no_undo {
        begin_without_undo(change.header.title.clone())
    } else {
        begin(&change)?
    };
    if let Some(file) = file.as_ref().filter(|_| !is_small) {
        file.sync()?;
    }
    let Change { header, rollout, reads, .. } = change;
    let run = Run { rollout, schedule: header.schedule, reads, file, view, age, is_small };
    write(context, conn, run).await
}

/// Fails if one of the nodes that a plan has read has changed since.
pub(crate) async fn check_reads(conn: &dyn Conn, reads: &[Fingerprint]) -> Result<(), Error> {
    let checks: Vec<_> = reads.iter().map(|read| read.is_current(conn)).collect();
    let checks: Vec<_> = stream::iter(checks).buffered(MAX_CONCURRENT_READS).collect().await;
    for (read, is_current) in reads.iter().zip(checks) {
        if !is_current? {
            let why = "it or a node below it has changed since the plan was made";
            return Err(Error::new("", &*read.path, ErrorKind::BadVersion).with_detail(why));
        }
    }
    Ok(())
}

/// Prints warnings about `damage`. Returns whether the plan needs a question.
fn warn_about(damage: &Damage, plan: &Plan, consent: Consent) -> bool {
    let warn = |lines: Vec<String>| {
        lines.iter().take(MAX_WARNINGS).for_each(print_message);
        if lines.len() > MAX_WARNINGS {
            print_message(format!(
                "the same holds for {}",
                counted(lines.len() - MAX_WARNINGS, "more node")
            ));
        }
        !lines.is_empty()
    };
    let tops = damage.tops.iter().filter(|_| !consent.accepts_tops);
    let has_tops =
        warn(tops.map(|path| format!("this deletes a top node: {}", display_name(path))).collect());
    let lockouts = damage.lockouts.iter().filter(|_| !consent.accepts_lockouts);
    let lockouts = lockouts.map(|path| {
        format!(
            "this may lock you out of {}: you are not an administrator in its new ACL",
            display_name(path)
        )
    });
    let has_lockouts = warn(lockouts.collect());
    let irreversible = damage.irreversible.iter().map(irreversibility_warning);
    let is_irreversible = warn(irreversible.collect());
    // With --server, the children of /zk are plain nodes.
    let spans_cells = plan.cells().len() > 1 && cell_depth() > 0;
    consent.always_asks
        || has_tops
        || has_lockouts
        || (is_irreversible && !consent.accepts_irreversible)
        || damage.nodes > if spans_cells { 0 } else { MAX_UNCONFIRMED_NODES }
}

pub(super) fn irreversibility_warning(why: &Error) -> String {
    let path = display_name(why.path());
    format!("this cannot be undone: {path}: {}", why.detail().unwrap_or_default())
}

fn mention_interrupted_change() {
    let journal = Journal::from_env().ok().flatten();
    if let Some(Listed { id, header, .. }) = journal.and_then(|it| it.last_interrupted()) {
        let title = printable(&header.title);
        print_message(format!(
            "change {id} ({title}) was interrupted; see zk apply {id} and zk undo {id}"
        ));
    }
}

/// Shows `plan` and asks, as `args` say. Returns whether there is something to write now.
pub(crate) async fn confirm(
    context: &mut Context,
    plan: &Plan,
    view: &View,
    args: ConfirmArgs,
) -> Result<bool, Stop> {
    let is_confirmed = args.yes && !args.dry_run;
    if plan.is_empty() {
        print_message(if is_confirmed { "done: no changes" } else { "plan: no changes" });
        return Ok(false);
    }
    if is_confirmed {
        return Ok(true);
    }
    report::print_plan(
        context,
        plan,
        view,
        !args.dry_run && prompt::is_possible(),
        args.shown.secrets(),
    )?;
    print_message(format!("plan: {}", report::summary(plan, view)));
    if !args.dry_run {
        prompt::confirm_plan("apply this plan?").await?;
    }
    Ok(!args.dry_run)
}

fn save(change: &Change, name: &Path) -> Result<(), Stop> {
    if name == Path::new("-") {
        let err = Error::new("", "--save", ErrorKind::BadArguments);
        return Err(Stop::Usage(
            err.with_detail("standard output is for the readable plan; name a file"),
        ));
    }
    let output = NewFile::create(name)?;
    change.write_to(&mut BufWriter::new(&output.file)).map_err(|err| output.error(err))?;
    output.finish()?;
    // A number would name a change in the journal.
    let name = name.to_string_lossy();
    let prefix = if name.parse::<u64>().is_ok() { "./" } else { "" };
    print_message(format!("saved; zk apply {prefix}{} applies it", shell_quoted(&name)));
    Ok(())
}

/// Stores `change` in the journal, unless that is turned off.
pub(crate) fn begin(change: &Change) -> Result<Option<JournalFile>, Error> {
    let begun =
        Journal::from_env().and_then(|journal| journal.map(|it| it.begin(change)).transpose());
    begun.map_err(|err| {
        let why = err.detail().map_or_else(|| with_causes(&err), String::from);
        err.with_detail(format!(
            "{why}; nothing was changed, because zk undo needs this journal; \
             set ZK_JOURNAL to another directory, or add --no-undo"
        ))
    })
}

/// Stores a change without edits, of which more may be added if `kind` allows.
pub(super) fn begin_empty(title: String, kind: Kind) -> Result<Option<JournalFile>, Error> {
    let rollout = Rollout::new(Plan::default());
    begin(&Change {
        header: Header::new(title, kind),
        trees: Default::default(),
        reads: Vec::new(),
        rollout,
    })
}

/// Notes in the journal that a change cannot be undone, so that `zk undo` does not pass over it.
pub(super) fn begin_without_undo(title: String) -> Option<JournalFile> {
    // Such a change loses nothing with the journal.
    begin_empty(title, Kind::Irreversible).ok().flatten()
}

/// Returns the end of the last line of a change: its number, and how to undo it.
pub(super) fn undo_hint(file: Option<&JournalFile>) -> String {
    match file {
        None => String::new(),
        Some(JournalFile { id, kind: Kind::Irreversible, .. }) => {
            format!("; change {id} cannot be undone")
        }
        Some(JournalFile { id, .. }) => format!("; zk undo {id} reverts it"),
    }
}

/// Whether no part of `edit` can be undone. A node whose counter is too high is still restored.
fn is_final(edit: &Edit) -> bool {
    irreversibility(edit).is_some_and(|why| why.kind() != ErrorKind::TooLarge)
}

/// A rollout that is confirmed, and is in the journal.
pub(crate) struct Run {
    pub(crate) rollout: Rollout,
    pub(crate) schedule: Schedule,
    /// The nodes that must be unchanged after each check.
    pub(crate) reads: Vec<Fingerprint>,
    pub(crate) file: Option<JournalFile>,
    pub(crate) view: View,
    pub(crate) age: PlanAge,
    /// Whether it has needed no question. Without a number to print, it then succeeds silently.
    pub(crate) is_small: bool,
}

/// Writes the nodes, and reports the result.
pub(crate) async fn write(
    context: &mut Context,
    conn: &Arc<dyn Conn>,
    run: Run,
) -> Result<Executed, Stop> {
    let Run { mut rollout, schedule, reads, file, view, age, is_small } = run;
    let mut options = RolloutOptions::default();
    options.waves = schedule.waves.clone();
    options.age = age;
    let id = file.as_ref().map(|file| file.id);
    let has_edits = file.as_ref().is_some_and(|file| file.kind != Kind::Irreversible);
    let hint = match id {
        Some(id) if rollout.plan().edits().all(is_final) => {
            format!("; change {id} cannot be undone")
        }
        _ => undo_hint(file.as_ref()),
    };
    let mut supervisor = CommandSupervisor::new(schedule, file, rollout.remaining());
    supervisor.reads = Some((conn.clone(), reads));
    let report = rollout.run(&supervisor.observe(conn), &options, &supervisor).await;
    let writes = supervisor.writes();
    let file = supervisor.finish();
    let any = |outcome| report.cells.iter().any(|cell: &CellReport| cell.outcome == outcome);
    let Some(failure) = report.failure else {
        file.into_iter().for_each(|file| file.end(Ending::Done));
        if !is_small || context.out.is_json() {
            report::print_outcomes(context, &rollout, &report.cells, &view, id)?;
        }
        if !is_small || id.is_some() {
            print_message(format!("done: {}{hint}", report::summary(rollout.plan(), &view)));
        }
        return Ok(Executed::Applied(rollout.into_plan()));
    };
    let is_unchanged = report.cells.iter().all(|cell| cell.outcome == CellOutcome::Unchanged);
    match file {
        Some(file) if is_unchanged => file.discard(),
        Some(file) if rollout.plan().is_atomic() && any(CellOutcome::Unknown) => {
            file.end(Ending::Unfinished)
        }
        Some(file) => file.end(Ending::after_rolling_back(&report.cells)),
        None => {}
    }
    if is_unchanged && report.cells.len() == 1 {
        use ErrorKind::{BadVersion, NoNode, NodeExists, NotEmpty};
        let is_conflict =
            is_small && matches!(failure.kind(), BadVersion | NoNode | NodeExists | NotEmpty);
        return if is_conflict {
            Ok(Executed::Conflict(rollout.into_plan(), failure))
        } else {
            Err(failure.into())
        };
    }
    context.print(failure.at_index(None));
    context.exit_with(FAILED);
    let id = id.filter(|_| !is_unchanged);
    report::print_outcomes(context, &rollout, &report.cells, &view, id)?;
    let change = id.map(|id| format!("change {id} ")).unwrap_or_default();
    let extent = if rollout.plan().is_atomic() { "applied as a whole" } else { "partly applied" };
    print_message(match id.filter(|_| has_edits) {
        Some(id) if any(CellOutcome::Unknown) => {
            format!("{change}failed, and may be {extent}; run zk undo {id} when all cells respond")
        }
        _ if any(CellOutcome::Unknown) => {
            format!(
                "{change}failed after {} or more, and may be {extent}",
                counted(writes, "write")
            )
        }
        _ if any(CellOutcome::Changed) => {
            format!("{change}failed, and was rolled back except for the nodes above")
        }
        _ if any(CellOutcome::RolledBack) => format!("{change}failed, and was rolled back"),
        _ => "failed, and nothing was changed".into(),
    });
    Ok(Executed::NotApplied)
}
