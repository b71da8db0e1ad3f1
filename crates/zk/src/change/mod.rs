//! Changes by plan, for all subcommands that write: show the plan, ask, roll it out, and report each cell.
//!
//! A small change in one cell is written directly by its subcommand, which only records it in the `journal`.

pub(crate) mod data;
pub(crate) mod deleted;
pub(crate) mod journal;
mod report;
pub(crate) mod supervisor;
pub(crate) mod targets;
pub(crate) mod trees;
pub(crate) mod waves;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use zkcells::{Conn, Error, ErrorKind, ZkPath};
use zkcells_change::fields::check_json;
use zkcells_change::rollout::{CellOutcome, CellPlan, Edit, Plan, Rollout, RolloutOptions};
use zkcells_data::inspect::item::Item;

use self::journal::{Ending, Journal, JournalFile, Listed};
pub(crate) use self::report::{is_record, print_cells, print_plan, summary, warning};
use self::supervisor::CommandSupervisor;
use self::waves::CheckSettings;
use crate::context::Context;
use crate::exit::{FAILED, Stop};
use crate::input::args::SecretArgs;
use crate::term::describe::{counted, printable};
use crate::term::names::display_name;
use crate::term::output::print_message;
use crate::term::progress::Progress;
use crate::term::prompt;

/// How many nodes or subtrees are read for a plan at the same time.
const MAX_CONCURRENT_PLANS: usize = 512;
/// The most bytes of a whole plan.
pub(crate) const MAX_PLAN_BYTES: usize = 256 << 20;
/// The most warnings about edits that cannot be rolled back.
const MAX_WARNINGS: usize = 5;

/// The most errors that are printed about cells that cannot take a change.
const MAX_FAILURES: usize = 5;

const HEADING: &str = "Plans and rollouts";

/// The options that confirm a plan.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Show what would change, and change nothing
    #[arg(short = 'n', long, help_heading = HEADING)]
    pub(crate) dry_run: bool,
    /// Apply the plan without asking
    #[arg(short, long, help_heading = HEADING)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) shown: SecretArgs,
}

/// The options of all subcommands that change nodes by a plan.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    /// Leave out the cells that are down or cannot take the change; the exit code is then 3
    #[arg(long, help_heading = HEADING)]
    pub(crate) partial: bool,
    /// Cells per wave, such as 1,5,20; the last number repeats [default: all; 1 with --check or --pause]
    #[arg(long, value_name = "SIZES", value_delimiter = ',', help_heading = HEADING)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    waves: Vec<u32>,
    /// Begin with these cells
    #[arg(long, value_name = "CELLS", value_delimiter = ',', help_heading = HEADING)]
    first: Vec<String>,
    /// Wait this long after each wave, before its check
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, help_heading = HEADING)]
    pause: Option<Duration>,
    /// Run this shell command after each wave, whose cells are in $ZK_CELLS, separated by spaces; if it fails, all is rolled back
    #[arg(long, value_name = "COMMAND", help_heading = HEADING)]
    check: Option<String>,
    /// How long one check may take [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, help_heading = HEADING)]
    #[arg(requires = "check")]
    check_timeout: Option<Duration>,
    /// Keep the change out of the journal of zk undo
    #[arg(long, help_heading = HEADING)]
    pub(crate) no_undo: bool,
}

/// The option of all subcommands that write data that the user has typed.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct JsonArgs {
    /// Allow data that is not JSON to replace a JSON object or array
    #[arg(long)]
    pub(crate) allow_invalid_json: bool,
}

impl JsonArgs {
    /// Fails if one of `edits` turns valid JSON into invalid JSON, unless that is allowed.
    pub(crate) fn check(self, edits: &[Edit]) -> Result<(), Error> {
        edits.iter().try_for_each(|edit| match edit {
            Edit::Set { before, data } if !self.allow_invalid_json => {
                check_json(&before.path, &before.data, data)
            }
            _ => Ok(()),
        })
    }
}

impl PlanArgs {
    /// Whether an option asks for a rollout, even if there is only one cell.
    pub(crate) fn is_rollout(&self) -> bool {
        !self.waves.is_empty() || self.pause.is_some() || self.check.is_some()
    }

    /// Whether even a change of one node needs a plan.
    pub(crate) fn needs_plan(&self) -> bool {
        self.confirm.dry_run || self.is_rollout()
    }

    fn settings(&self) -> CheckSettings {
        let mut waves: Vec<usize> = self.waves.iter().map(|size| *size as usize).collect();
        if waves.is_empty() && (self.is_rollout() || !self.first.is_empty()) {
            waves.push(1);
        }
        CheckSettings {
            waves,
            pause: self.pause,
            command: self.check.clone(),
            timeout: self.check_timeout.unwrap_or(Duration::from_secs(600)),
            directory: std::env::current_dir().ok(),
        }
    }
}

/// A change while it is planned.
pub(crate) struct Planner<'a> {
    args: &'a PlanArgs,
    conn: Arc<dyn Conn>,
    /// The subcommand's main argument, for the journal.
    subject: String,
    plan: Plan,
    bytes: usize,
    /// The cells that were read, with or without edits.
    cells: Vec<String>,
    /// The errors that stop the change, unless it may be partial.
    failures: Vec<Error>,
    /// The cells that a partial change leaves out.
    left_out: Vec<String>,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(conn: Arc<dyn Conn>, args: &'a PlanArgs, subject: &str) -> Self {
        Planner {
            args,
            conn,
            subject: subject.into(),
            plan: Plan::default(),
            bytes: 0,
            cells: Vec::new(),
            failures: Vec::new(),
            left_out: Vec::new(),
        }
    }

    /// Notes that a cell or a node cannot take the change.
    pub(crate) fn fail(&mut self, err: Error) {
        let cell = |err: &Error| targets::cell_of(err.path()).to_owned();
        let is_known = |known: &Error| known.is_unavailable() && cell(known) == cell(&err);
        if !self.failures.iter().any(is_known) {
            self.failures.push(err);
        }
    }

    /// Adds the edits for the node or subtree `path`.
    pub(crate) fn add(&mut self, path: &str, edits: Result<Vec<Edit>, Error>) {
        match edits {
            Ok(edits) => {
                let cell = targets::cell_of(path);
                if !self.cells.iter().any(|known| known == cell) {
                    self.cells.push(cell.into());
                }
                self.bytes += edits.iter().map(Edit::size).sum::<usize>();
                if self.bytes <= MAX_PLAN_BYTES {
                    self.plan.extend(edits);
                }
            }
            Err(err) if err.path().is_empty() => self.fail(err.at(path)),
            Err(err) => self.fail(err),
        }
    }

    /// Runs `reads` concurrently, and adds the edits that each returns for its path.
    pub(crate) async fn add_all<F>(&mut self, reads: Vec<(String, F)>)
    where
        F: Future<Output = Result<Vec<Edit>, Error>>,
    {
        let progress = Progress::new("paths planned");
        progress.add_total(reads.len());
        let (paths, reads): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
        let mut results = stream::iter(reads).buffered(MAX_CONCURRENT_PLANS);
        for path in paths {
            let Some(edits) = results.next().await.filter(|_| self.bytes <= MAX_PLAN_BYTES) else {
                break;
            };
            progress.add(1);
            self.add(&path, edits);
        }
    }

    /// Whether the plan would change a node, apart from the records of `zk sync`.
    pub(crate) fn has_changes(&self) -> bool {
        self.plan.edits().any(|edit| !is_record(edit.path()))
    }

    /// Reports the failures. Returns an error if they stop the change.
    pub(crate) fn check_failures(&mut self, context: &mut Context) -> Result<(), Stop> {
        let stop = |kind, why: String| Err(Stop::Failed(Error::from(kind).with_detail(why)));
        if self.bytes > MAX_PLAN_BYTES {
            let why = format!(
                "a plan holds at most {} MiB; change fewer cells at a time",
                MAX_PLAN_BYTES >> 20
            );
            return stop(ErrorKind::TooLarge, why);
        }
        let mut failures = std::mem::take(&mut self.failures);
        if self.cells.is_empty() && failures.len() == 1 {
            return Err(Stop::Failed(failures.remove(0)));
        }
        let failed: Vec<String> =
            failures.iter().map(|err| targets::cell_of(err.path()).into()).collect();
        failures.iter().take(MAX_FAILURES).for_each(|err| context.print(err.clone()));
        if let Some(more) = failed.get(MAX_FAILURES..).filter(|more| !more.is_empty()) {
            let mut cells = more.to_vec();
            cells.dedup();
            print_message(format!("and {} more, in {}", more.len(), cells.join(" ")));
        }
        if failed.is_empty() {
            return Ok(());
        }
        self.cells.retain(|cell| !failed.contains(cell));
        if self.cells.is_empty() {
            return stop(ErrorKind::Cancelled, "nothing was changed".into());
        }
        if !self.args.partial && !self.args.confirm.dry_run {
            return stop(
                ErrorKind::Cancelled,
                "nothing was changed; add --partial to change the other cells".into(),
            );
        }
        context.count_difference();
        self.left_out = failed.clone();
        self.left_out.dedup();
        let kept = self.plan.cells().iter().filter(|plan| !failed.contains(&plan.cell));
        self.plan = kept.flat_map(|plan| plan.edits.clone()).collect();
        Ok(())
    }

    /// Shows the plan, asks, and applies it. Returns whether the nodes are now as the plan wants them.
    pub(crate) async fn run(mut self, context: &mut Context) -> Result<bool, Stop> {
        self.check_failures(context)?;
        let left_out = std::mem::take(&mut self.left_out);
        let done = self.confirm_and_apply(context).await;
        if !left_out.is_empty() && done.is_ok() {
            print_message(format!(
                "left out: {}; repeat the command for these cells later",
                left_out.join(" ")
            ));
        }
        done
    }

    async fn confirm_and_apply(mut self, context: &mut Context) -> Result<bool, Stop> {
        let args = self.args;
        if let Some(name) = args.first.iter().find(|name| !self.cells.contains(name)) {
            let err = Error::new("", "--first", ErrorKind::BadArguments);
            return Err(Stop::Usage(
                err.with_detail(format!("the change is not for a cell named {name}")),
            ));
        }
        self.plan.put_first(&args.first);
        let is_planned = |cell: &String| self.plan.cells().iter().any(|plan| plan.cell == *cell);
        let unchanged: Vec<String> =
            self.cells.iter().filter(|cell| !is_planned(cell)).cloned().collect();
        let mut reasons = self.plan.edits().filter_map(Edit::irreversibility);
        reasons.by_ref().take(MAX_WARNINGS).for_each(|why| print_message(report::warning(&why)));
        match reasons.count() {
            0 => {}
            more => print_message(format!("{} more cannot be rolled back", counted(more, "node"))),
        }
        context.count_success();
        let settings = args.settings();
        let journal = Journal::of(context, &self.conn).filter(|_| !args.no_undo);
        if let Some(Listed { id, header, .. }) =
            journal.as_ref().and_then(Journal::last_interrupted)
        {
            let title = printable(&header.title);
            print_message(format!(
                "change {id} ({title}) was interrupted; see zk resume {id} and zk undo {id}"
            ));
        }
        if !args.confirm.yes || args.confirm.dry_run {
            settings.describe(self.plan.cells()).iter().for_each(print_message);
        }
        if !confirm(context, self.plan.cells(), args.confirm).await? {
            let is_done = self.plan.is_empty() && !args.confirm.dry_run;
            if is_done {
                print_cells(context, &[], &unchanged)?;
            }
            return Ok(is_done);
        }
        let file = journal
            .map(|it| it.begin_plan(context, &self.subject, &self.plan, &settings))
            .transpose()?;
        execute(context, &*self.conn, Rollout::new(self.plan), settings, file, &unchanged).await
    }
}

/// Shows the plan for `cells` and asks, as `args` say. Returns whether to go on.
pub(crate) async fn confirm(
    context: &mut Context,
    cells: &[CellPlan],
    args: ConfirmArgs,
) -> Result<bool, Stop> {
    if cells.is_empty() {
        print_message(if args.yes && !args.dry_run {
            "done: no changes"
        } else {
            "plan: no changes"
        });
        return Ok(false);
    }
    if args.yes && !args.dry_run {
        return Ok(true);
    }
    print_plan(context, cells, !args.dry_run && prompt::is_possible(), args.shown.secrets())?;
    print_message(format!("plan: {}", summary(cells)));
    if !args.dry_run {
        prompt::confirm_plan("apply this plan?").await?;
    }
    Ok(!args.dry_run)
}

/// Like `confirm`, for a change that is not a rollout: it does `action` to each of `paths`.
pub(crate) async fn confirm_list(
    context: &mut Context,
    action: &str,
    paths: impl ExactSizeIterator<Item = &ZkPath>,
    args: ConfirmArgs,
) -> Result<bool, Stop> {
    if args.yes && !args.dry_run {
        return Ok(true);
    }
    if paths.len() == 0 {
        print_message("plan: no changes");
        return Ok(false);
    }
    let count = counted(paths.len(), "node");
    for path in paths {
        context.out.item(|| Item::new(path).with("action", action))?;
        context.out.line(format!("{action}  {}", display_name(path)))?;
    }
    context.out.flush()?;
    print_message(format!("plan: {action} for {count}; zk undo cannot roll that back"));
    if !args.dry_run {
        prompt::confirm_plan("apply this plan?").await?;
    }
    Ok(!args.dry_run)
}

/// Runs `rollout`, and prints the result for each cell. Returns whether it has succeeded.
pub(crate) async fn execute(
    context: &mut Context,
    conn: &dyn Conn,
    mut rollout: Rollout,
    settings: CheckSettings,
    file: Option<JournalFile>,
    unchanged: &[String],
) -> Result<bool, Stop> {
    let mut options = RolloutOptions::default();
    options.waves = settings.waves.clone();
    let supervisor = CommandSupervisor::new(settings, file, rollout.remaining());
    let report = rollout.run(conn, &options, &supervisor).await;
    let has_journal = supervisor.finish(match &report.failure {
        None => Ending::Done,
        Some(_) => Ending::after_rolling_back(&report.cells),
    });
    let has_failed = report.failure.is_some();
    report.failure.into_iter().for_each(|err| context.print(err));
    print_cells(context, &report.cells, unchanged)?;
    if has_failed {
        context.exit_with(FAILED);
        let any = |outcome| report.cells.iter().any(|cell| cell.outcome == outcome);
        print_message(match (any(CellOutcome::Unknown), any(CellOutcome::Changed)) {
            (true, _) if has_journal => {
                "failed, and not all is known to be rolled back; run zk undo when all cells respond"
            }
            (true, _) => "failed, and not all is known to be rolled back",
            (false, true) => "failed, and all was rolled back except the nodes above",
            (false, false) if any(CellOutcome::RolledBack) => "failed, and all was rolled back",
            (false, false) => "failed, and nothing was changed",
        });
    } else {
        let undo = if has_journal { "; zk undo reverts it" } else { "" };
        print_message(format!("done: {}{undo}", summary(rollout.plan().cells())));
    }
    Ok(!has_failed)
}
