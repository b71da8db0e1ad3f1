//! `zk undo` and `zk resume`: roll back or finish a change in the journal.

use zkcells::{Error, ErrorKind};
use zkcells_change::rollout::{CellOutcome, Unsupervised};
use zkcells_data::inspect::item::Item;

use crate::change::journal::{Ending, Journal, Listed, Loaded};
use crate::change::supervisor::CommandSupervisor;
use crate::change::waves::CheckSettings;
use crate::change::{self, ConfirmArgs};
use crate::context::Context;
use crate::exit::Stop;
use crate::term::describe::{counted, printable, time};
use crate::term::output::{print_message, table_with_header};

/// The most nodes that are named above a plan as staying.
const MAX_LEFT: usize = 10;

/// The arguments of `zk undo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Rolls back a change of create, touch, set, patch, edit, rm, cp, sync, restore, acl, chmod
or dns rm. Deleted nodes return with their data, ACLs and sequence counters. Nodes that
another client has written since stay as they are, and the exit code is then 3.

The journal has the old data of these nodes, which only you can read. It keeps 1,000
changes, 512 MiB or 30 days, in ~/.local/state/zkcells/journal. Set ZK_JOURNAL to
another directory, or to `off`.

Examples:
  zk undo             the last change that has not been rolled back
  zk undo --list
  zk undo 17 --yes")]
pub(crate) struct UndoArgs {
    /// List the changes in the journal, newest first
    #[arg(short, long, conflicts_with_all = ["change", "yes", "dry_run", "partial"])]
    pub(super) list: bool,
    /// Go on even if a cell is down; run the command again when it has recovered
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// The number of the change [default: the last one on these cells]
    change: Option<u64>,
}

/// The arguments of `zk resume`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The rollout goes on with its own plan, waves and check command. If a node has changed
since the plan was made, or a cell is down, it does not start.

Example:
  zk resume")]
pub(crate) struct ResumeArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// The number of the change, as in zk undo --list [default: the last interrupted one]
    change: Option<u64>,
}

fn refusal(why: impl Into<String>) -> Error {
    Error::from(ErrorKind::BadArguments).with_detail(why)
}

fn journal() -> Result<Journal, Error> {
    Journal::from_env().ok_or_else(|| refusal("there is no journal; set ZK_JOURNAL to a directory"))
}

fn state(change: &Listed) -> &'static str {
    match change.ending {
        None if change.is_running => "running",
        None => "interrupted",
        Some(Ending::Done) => "done",
        Some(Ending::RolledBack) => "rolled back",
        Some(Ending::PartlyRolledBack) => "partly rolled back",
        Some(Ending::Unfinished) => "unfinished",
    }
}

fn list(context: &mut Context, journal: &Journal) -> Result<(), Stop> {
    let mut rows = Vec::new();
    let ids = journal.ids().map_err(|err| journal.error(err))?;
    for change in ids.into_iter().filter_map(|id| journal.list(id)) {
        let header = &change.header;
        context.out.item(|| {
            let item = Item::default().with("change", change.id).with("time", header.time);
            item.with("state", state(&change)).with("command", &header.title)
        })?;
        let when = time(header.time, "%F %T");
        rows.push(vec![
            change.id.to_string(),
            when,
            state(&change).into(),
            printable(&header.title),
        ]);
    }
    table_with_header(&mut context.out, &["CHANGE", "TIME", "STATE", "COMMAND"], &rows)
}

/// Loads the change `id`, or else the last one on the cells of `context` for which `is_wanted` is true.
fn select(
    context: &Context,
    journal: &Journal,
    id: Option<u64>,
    is_wanted: fn(&Listed) -> bool,
) -> Result<Option<(Listed, Loaded)>, Error> {
    let ids = journal.ids().map_err(|err| journal.error(err))?;
    let selected = ids.into_iter().filter(|other| id.is_none_or(|id| id == *other));
    for listed in
        selected.filter_map(|id| journal.list(id)).filter(|it| id.is_some() || is_wanted(it))
    {
        let loaded = journal.load(listed.id)?;
        match loaded.check_servers(context) {
            Ok(()) => {
                let when = time(listed.header.time, "%F %T");
                print_message(format!(
                    "change {} of {when}: {}",
                    listed.id,
                    printable(&listed.header.title)
                ));
                return Ok(Some((listed, loaded)));
            }
            Err(err) if id.is_some() => return Err(err),
            Err(_) => {}
        }
    }
    match id {
        Some(id) => Err(refusal(format!("the journal has no change {id}; see zk undo --list"))),
        None => Ok(None),
    }
}

pub(super) async fn undo(context: &mut Context, args: UndoArgs) -> Result<(), Stop> {
    let journal = journal()?;
    if args.list {
        return list(context, &journal);
    }
    let is_in_place =
        |it: &Listed| !matches!(it.ending, Some(Ending::RolledBack | Ending::PartlyRolledBack));
    let selected = select(context, &journal, args.change, is_in_place)?;
    let (listed, Loaded { mut rollout, file, .. }) = selected.ok_or_else(|| {
        refusal("the journal has no change to roll back on these cells; see zk undo --list")
    })?;
    if listed.ending == Some(Ending::RolledBack) {
        return Err(refusal("it has already been rolled back").into());
    }
    let conn = context.conn.clone();
    let mut reversal = rollout.reversal(&*conn).await;
    if !reversal.left.is_empty() {
        rollout.accept(&journal.later_receipts(listed.id));
        reversal = rollout.reversal(&*conn).await;
    }
    let is_shown = !args.confirm.yes || args.confirm.dry_run;
    if !reversal.unreachable.is_empty() && !args.partial {
        reversal.unreachable.into_iter().for_each(|err| context.print(err));
        let why = "nothing was changed; add --partial to roll back the other cells";
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    // Otherwise the result names them.
    if is_shown && (args.confirm.dry_run || !reversal.plan.is_empty()) {
        let problems = reversal.unreachable.iter().chain(&reversal.left);
        problems.take(MAX_LEFT).for_each(|err| context.print(err.clone()));
    }
    context.count_success();
    let cells = reversal.plan.cells();
    if (args.confirm.dry_run || !cells.is_empty())
        && !change::confirm(context, cells, args.confirm).await?
    {
        return Ok(());
    }
    if is_shown
        && !cells.is_empty()
        && !rollout.reversal(&*conn).await.plan.edits().eq(reversal.plan.edits())
    {
        let why = "nodes have changed since the plan was shown, so nothing was written; try again";
        return Err(Error::from(ErrorKind::BadVersion).with_detail(why).into());
    }
    let supervisor = CommandSupervisor::new(CheckSettings::default(), Some(file), &[]);
    let reports = rollout.roll_back(&*conn, &supervisor).await;
    let ending = Ending::after_rolling_back(&reports);
    supervisor.finish(ending);
    change::print_cells(context, &reports, &[])?;
    if reports
        .iter()
        .any(|cell| matches!(cell.outcome, CellOutcome::Changed | CellOutcome::Unknown))
    {
        context.count_difference();
    }
    print_message(match ending {
        Ending::Unfinished => {
            format!(
                "not all was rolled back; fix the errors above, and run zk undo {} again",
                listed.id
            )
        }
        Ending::PartlyRolledBack if cells.is_empty() => "nothing could be rolled back".into(),
        Ending::PartlyRolledBack => "rolled back, except for the nodes above".into(),
        _ if cells.is_empty() => "there was nothing to roll back".into(),
        _ => format!("rolled back: {}", change::summary(cells)),
    });
    Ok(())
}

pub(super) async fn resume(context: &mut Context, args: ResumeArgs) -> Result<(), Stop> {
    let selected = select(context, &journal()?, args.change, |it| it.ending.is_none())?;
    let (listed, Loaded { mut rollout, file, .. }) = selected.ok_or_else(|| {
        refusal("the journal has no interrupted change on these cells; see zk undo --list")
    })?;
    if listed.ending.is_some() {
        return Err(refusal(format!("it was not interrupted, but is {}", state(&listed))).into());
    }
    if file.is_rolling_back {
        return Err(refusal(format!(
            "it was being rolled back; zk undo {} finishes that",
            listed.id
        ))
        .into());
    }
    if !listed.header.has_plan() || rollout.plan().is_empty() {
        return Err(refusal("it has no plan; run its command again").into());
    }
    let settings = listed.header.settings;
    if let Some(command) = &settings.command {
        print_message(format!("check: {}", printable(command)));
    }
    context.count_success();
    let conn = context.conn.clone();
    // Unlike a running rollout, this does not go back by itself: the user is here to decide.
    if let Err(err) = rollout.compare(&*conn, &Unsupervised).await {
        context.print(err);
        let why =
            format!("nothing was changed; zk undo {} rolls back what has been written", listed.id);
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    let pending = rollout.pending();
    let total = rollout.plan().cells().len();
    let checked = total - rollout.remaining().len();
    print_message(format!(
        "{} of {} written, {checked} checked",
        total - pending.cells().len(),
        counted(total, "cell")
    ));
    let is_confirmed = match pending.cells() {
        [] => !args.confirm.dry_run,
        cells => change::confirm(context, cells, args.confirm).await?,
    };
    if !is_confirmed {
        return Ok(());
    }
    change::execute(context, &*conn, rollout, settings, Some(file), &[]).await.map(drop)
}
