//! `zk undo` and `zk apply`: revert a change in the journal, and apply a saved or an interrupted plan.

use std::collections::HashMap;
use std::path::Path;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use zkcells::unstable::tree::{Recognition, TreePin};
use zkcells::{Error, ErrorKind};
use zkcells_change::journal::{
    self, Change, Ending, Header, Journal, JournalFile, Kind, Listed, Schedule,
};
use zkcells_change::rollout::{
    CellOutcome, CellPlan, EditState, Evidence, Plan, PlanAge, Rollout, RolloutEvent, Supervisor,
    Unsupervised,
};
use zkcells_data::inspect::item::Item;

use crate::change::executor::{self, Consent, Proposal, Run};
use crate::change::report::{self, View};
use crate::change::supervisor::CommandSupervisor;
use crate::change::{ConfirmArgs, PlanArgs, identity};
use crate::context::Context;
use crate::exit::Stop;
use crate::term::describe::{counted, printable, time};
use crate::term::output::{print_message, table_with_header};
use crate::term::prompt;

/// The most nodes that are named above a plan as staying.
const MAX_LEFT: usize = 10;

/// The arguments of `zk undo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each write prints the number of its change. Deleted nodes are restored with their data,
ACLs and sequence counters. Nodes that another client has written since stay as they
are, and the exit code is then 3; if it has only changed other fields, yours are
reverted. An undo is a change, too, and can be undone. mv and quota cannot be undone.

The journal has the old data of these nodes, which only you can read. It keeps 1,000
changes, 512 MiB or 30 days, in ~/.local/state/zkcells/journal. Set ZK_JOURNAL to
another directory, or to `off`.

Examples:
  zk undo             the last change that is still in place, after a question
  zk undo --list
  zk undo 17 --yes")]
pub(crate) struct UndoArgs {
    /// List the changes in the journal, newest first
    #[arg(short, long, conflicts_with_all = ["change", "yes", "dry_run", "partial", "other_tree"])]
    pub(super) list: bool,
    /// Go on even if a cell is down; run the command again when it has recovered
    #[arg(long)]
    partial: bool,
    /// Accept another tree or address than the change was made on, as after a restore
    #[arg(long, requires = "change")]
    other_tree: bool,
    /// Keep this undo out of the journal, as on a full disk; it cannot be undone then
    #[arg(long, conflicts_with = "list")]
    no_undo: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// The number of the change; --yes needs it [default: the last one that is still in place]
    change: Option<u64>,
}

/// The arguments of `zk apply`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A plan does not start if a cell is down or leads to another tree, or if a node that it
has read has changed. A later conflict rolls it back. It keeps its waves and its check
command, so apply only a file that you trust.

Examples:
  zk patch '/zk/*/app/config' pool=20 --save pool.plan
  zk apply pool.plan --dry-run      review it
  zk apply pool.plan --yes
  zk apply 17                       continue an interrupted change")]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Give up zk undo for a saved plan: keep its data out of the journal
    #[arg(long)]
    no_undo: bool,
    /// A file written by --save, or the number of an interrupted change
    #[arg(value_name = "PLAN")]
    plan: String,
}

fn refusal(why: impl Into<String>) -> Error {
    Error::from(ErrorKind::BadArguments).with_detail(why)
}

fn open_journal() -> Result<Journal, Error> {
    Journal::from_env()?
        .ok_or_else(|| refusal("the journal is turned off; set ZK_JOURNAL to a directory"))
}

fn state(change: &Listed) -> &'static str {
    match change.ending {
        None if change.is_running => "running",
        None => "interrupted",
        Some(Ending::Done) if change.header.kind == Kind::Irreversible => "done, no undo",
        Some(Ending::Done) => "done",
        Some(Ending::Failed) => "failed",
        Some(Ending::RolledBack) => "rolled back",
        Some(Ending::PartlyRolledBack) => "partly rolled back",
        Some(Ending::Unfinished) => "unfinished",
    }
}

fn list(context: &mut Context, journal: &Journal) -> Result<(), Stop> {
    let mut rows = Vec::new();
    for change in journal.ids()?.into_iter().filter_map(|id| journal.list(id)) {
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

fn introduce(name: &str, header: &Header) {
    print_message(format!(
        "{name} of {}: {}",
        time(header.time, "%F %T"),
        printable(&header.title)
    ));
}

/// Returns the change `id`, or else the last one that is still in place. An undo does not count, but its undo does.
fn select(journal: &Journal, id: Option<u64>) -> Result<Listed, Error> {
    let ids = journal.ids()?;
    let is_in_place = |it: &Listed| {
        let undone = |id: &u64| journal.list(*id)?.header.undoes.filter(|earlier| earlier < id);
        std::iter::successors(it.header.undoes, undone).count() % 2 == 0
            && !matches!(it.ending, Some(Ending::RolledBack | Ending::PartlyRolledBack))
    };
    let listed = match id {
        Some(id) => journal
            .list(id)
            .ok_or_else(|| refusal(format!("the journal has no change {id}; see zk undo --list"))),
        None => ids
            .into_iter()
            .filter_map(|id| journal.list(id))
            .find(is_in_place)
            .ok_or_else(|| refusal("the journal has no change to undo; see zk undo --list")),
    }?;
    introduce(&format!("change {}", listed.id), &listed.header);
    Ok(listed)
}

/// The pin of each cell that an undo writes to.
type Pins = HashMap<String, TreePin>;

/// Ties the rollback of `change` to the trees that `context` leads to. Fails if one of them may be another tree.
async fn attach(context: &Context, change: &mut Change, args: &UndoArgs) -> Result<Pins, Error> {
    let mut pins = Pins::new();
    for (cell, found) in identity::find_trees(context, change).await {
        let current = match found {
            Ok(current) => current,
            Err(err) => {
                change.rollout.set_unreachable(&cell, err);
                continue;
            }
        };
        match current.recognition {
            Recognition::Same if !current.may_be_copy || args.other_tree => {}
            Recognition::Same | Recognition::Other if !args.other_tree => {
                let advice =
                    "use the same configuration or --server, or accept this tree with --other-tree";
                return Err(identity::other_tree(change, &cell, advice));
            }
            _ => change.rollout.set_evidence(&cell, Evidence::Content),
        }
        change.rollout.set_pin(&cell, current.pin.clone());
        pins.insert(cell, current.pin);
    }
    Ok(pins)
}

/// Records a rollback in the file of its change, and its writes also in the file of the undo.
struct UndoSupervisor {
    original: CommandSupervisor,
    undo: Mutex<Option<JournalFile>>,
}

impl Supervisor for UndoSupervisor {
    fn record(&self, event: &RolloutEvent) -> Result<(), Error> {
        let recorded = self.original.record(event);
        match (event, &mut *self.undo.lock()) {
            (RolloutEvent::Wrote(_), Some(file)) => recorded.and(file.add_event(event)),
            _ => recorded,
        }
    }

    fn check<'a>(&'a self, wave: &'a [CellPlan], left: usize) -> BoxFuture<'a, Result<(), Error>> {
        Unsupervised.check(wave, left)
    }
}

/// Stores `plan`, which undoes the change `listed`, as a change whose writes are on their way.
async fn begin_undo(
    context: &Context,
    listed: &Listed,
    plan: &Plan,
    pins: &Pins,
) -> Result<Option<JournalFile>, Error> {
    if plan.is_empty() {
        return Ok(None);
    }
    let mut header = Header::new(format!("undo {}", listed.id), Kind::of(plan));
    header.undoes = Some(listed.id);
    let trees = identity::trees_of(context, &*context.conn, "", plan, pins).await?;
    let change = Change { header, trees, reads: Vec::new(), rollout: Rollout::new(plan.clone()) };
    let Some(mut file) = executor::begin(&change)? else { return Ok(None) };
    journal::events_for_all(plan, EditState::InDoubt)
        .iter()
        .try_for_each(|event| file.add_event(event))?;
    Ok(Some(file))
}

pub(super) async fn undo(context: &mut Context, args: UndoArgs) -> Result<(), Stop> {
    let journal = open_journal()?;
    if args.list {
        return list(context, &journal);
    }
    if args.confirm.yes && !args.confirm.dry_run && args.change.is_none() {
        let why = "--yes needs the number of the change, because the last one may not be the one you mean; see zk undo --list";
        return Err(Stop::Usage(refusal(why)));
    }
    let listed = select(&journal, args.change)?;
    if listed.header.kind == Kind::Irreversible {
        return Err(refusal("it cannot be undone; name an earlier change by its number").into());
    }
    if listed.ending == Some(Ending::RolledBack) {
        return Err(refusal("it has already been rolled back").into());
    }
    let (mut change, file) = journal.load(listed.id)?;
    let pins = attach(context, &mut change, &args).await?;
    let conn = context.conn.clone();
    let reversal = change.rollout.reversal(&*conn).await;
    let is_shown = !args.confirm.yes || args.confirm.dry_run;
    if !reversal.unreachable.is_empty() && !args.partial {
        reversal.unreachable.into_iter().for_each(|err| context.print(err));
        let why = "nothing was changed; add --partial to roll back the other cells";
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    let plan = &reversal.plan;
    // Otherwise the result names them.
    if is_shown && (args.confirm.dry_run || !plan.is_empty()) {
        let problems = reversal.unreachable.iter().chain(&reversal.left);
        problems.take(MAX_LEFT).for_each(|err| context.print(err.clone()));
    }
    context.count_success();
    let view = View::default();
    if (args.confirm.dry_run || !plan.is_empty())
        && !executor::confirm(context, plan, &view, args.confirm).await?
    {
        return Ok(());
    }
    // Even an empty plan needs a question if the rollback ends an interrupted change, or may reach a cell that recovers.
    if is_shown && plan.is_empty() && (listed.ending.is_none() || !reversal.unreachable.is_empty())
    {
        prompt::confirm_plan("roll this change back?").await?;
    }
    let mut rollout = change.rollout;
    if is_shown && !plan.is_empty() && !rollout.reversal(&*conn).await.plan.edits().eq(plan.edits())
    {
        let why = "nodes have changed since the plan was shown, so nothing was written; try again";
        return Err(Error::from(ErrorKind::BadVersion).with_detail(why).into());
    }
    let undo = if args.no_undo { None } else { begin_undo(context, &listed, plan, &pins).await? };
    let undo = Mutex::new(undo);
    let original = CommandSupervisor::new(Schedule::default(), Some(file), plan.cells());
    let observed = original.observe(&conn);
    let supervisor = UndoSupervisor { original, undo };
    let reports = rollout.roll_back(&observed, &supervisor).await;
    drop(observed);
    let ending = Ending::after_rolling_back(&reports);
    supervisor.original.finish().into_iter().for_each(|file| file.end(ending));
    let id = supervisor.undo.into_inner().map(|file| end_undo(file, plan, ending));
    report::print_outcomes(context, &rollout, &reports, &view, id)?;
    if reports
        .iter()
        .any(|cell| matches!(cell.outcome, CellOutcome::Changed | CellOutcome::Unknown))
    {
        context.count_difference();
    }
    let redo = id.map(|id| format!("; zk undo {id} reverts this undo")).unwrap_or_default();
    print_message(match ending {
        Ending::Unfinished => {
            format!(
                "not all was rolled back; fix the errors above, and run zk undo {} again",
                listed.id
            )
        }
        Ending::PartlyRolledBack if plan.is_empty() => "nothing could be rolled back".into(),
        Ending::PartlyRolledBack => format!("rolled back, except for the nodes above{redo}"),
        _ if plan.is_empty() => "there was nothing to roll back".into(),
        _ => format!("rolled back: {}{redo}", report::summary(plan, &view)),
    });
    Ok(())
}

/// Ends the `file` of the undo `plan`, whose original has the `ending`. Returns its number.
fn end_undo(mut file: JournalFile, plan: &Plan, ending: Ending) -> u64 {
    let id = file.id;
    let applied = journal::events_for_all(plan, EditState::Applied);
    let is_done =
        ending != Ending::Unfinished && applied.iter().all(|event| file.add_event(event).is_ok());
    file.end(if is_done { Ending::Done } else { Ending::Failed });
    id
}

/// Where a plan comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Saved,
    Journal,
}

/// Fails unless the rest of `change` can be applied to the trees that `context` leads to, and ties it to them.
///
/// A saved plan may be applied to a copy of its tree, but an interrupted change must not be continued there.
async fn check_applicable(
    context: &Context,
    change: &mut Change,
    origin: Origin,
) -> Result<(), Error> {
    let conn = &*context.conn;
    for (cell, found) in identity::find_trees(context, change).await {
        let current = found?;
        if current.recognition == Recognition::Other
            || (origin == Origin::Journal && current.may_be_copy)
        {
            return Err(identity::other_tree(
                change,
                &cell,
                "use the same configuration or --server, or plan again",
            ));
        }
        if current.may_be_copy {
            let place = if cell.is_empty() { "the tree" } else { &cell };
            print_message(format!(
                "{place} has another address than in the plan, so it may be a copy"
            ));
        }
        // The journal must say where the change was made.
        if let Some((tree, address)) = change.trees.get_mut(&cell).zip(current.address) {
            (tree.servers, tree.server_path) = address;
        }
        change.rollout.set_pin(&cell, current.pin);
    }
    executor::check_reads(conn, &change.reads).await?;
    change.rollout.compare(conn, &Unsupervised).await
}

pub(super) async fn apply(context: &mut Context, args: ApplyArgs) -> Result<(), Stop> {
    if let Ok(id) = args.plan.parse() {
        return resume(context, id, args.confirm).await;
    }
    let mut change = Change::open(Path::new(&args.plan))?;
    introduce("plan", &change.header);
    if let Err(err) = check_applicable(context, &mut change, Origin::Saved).await {
        if err.kind() == ErrorKind::WrongEnsemble {
            return Err(err.into());
        }
        context.print(err);
        return Err(Error::from(ErrorKind::Cancelled)
            .with_detail("nothing was changed; make the plan again")
            .into());
    }
    let schedule = Schedule { directory: std::env::current_dir().ok(), ..change.header.schedule };
    change.header = Header::new(change.header.title, change.header.kind);
    change.header.schedule = schedule;
    let consent = Consent { always_asks: true, ..Consent::default() };
    let proposal = Proposal { change, view: View::default(), consent, age: PlanAge::Unknown };
    let plan_args = PlanArgs::confirming(args.confirm, args.no_undo);
    let conn = context.conn.clone();
    executor::execute(context, &conn, proposal, &plan_args).await.map(drop)
}

/// Continues the interrupted change `id`.
async fn resume(context: &mut Context, id: u64, args: ConfirmArgs) -> Result<(), Stop> {
    let journal = open_journal()?;
    let listed = select(&journal, Some(id))?;
    if listed.ending.is_some() {
        return Err(
            refusal(format!("it was not interrupted; its state is: {}", state(&listed))).into()
        );
    }
    if let Some(original) = listed.header.undoes {
        return Err(refusal(format!("it is an undo; zk undo {original} finishes it")).into());
    }
    let (mut change, mut file) = journal.load(id)?;
    if file.is_rolling_back {
        return Err(refusal(format!("it was being rolled back; zk undo {id} finishes that")).into());
    }
    if !matches!(listed.header.kind, Kind::Plan { .. }) || change.rollout.plan().is_empty() {
        return Err(refusal("it has no plan; run its command again").into());
    }
    let schedule = listed.header.schedule;
    if let Some(command) = &schedule.command {
        if let Some(directory) = schedule.directory.as_ref().filter(|directory| !directory.is_dir())
        {
            let why = format!(
                "its check runs in {}, which is gone; nothing was changed",
                directory.display()
            );
            return Err(refusal(why).into());
        }
        print_message(format!("check: {}", printable(command)));
    }
    context.count_success();
    // Unlike a running rollout, this does not roll back by itself: the user is here to decide.
    if let Err(err) = check_applicable(context, &mut change, Origin::Journal).await {
        if err.kind() == ErrorKind::WrongEnsemble {
            return Err(err.into());
        }
        context.print(err);
        let why = format!("nothing was changed; zk undo {id} rolls back what has been written");
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    let Change { rollout, reads, .. } = change;
    let pending = rollout.pending();
    let total = rollout.plan().cells().len();
    let checked = total - rollout.remaining().len();
    print_message(format!(
        "{} of {} written, {checked} checked",
        total - pending.cells().len(),
        counted(total, "cell")
    ));
    let view = View::default();
    if !pending.is_empty() {
        executor::confirm(context, &pending, &view, args).await?;
    } else if !args.yes && !args.dry_run {
        // A check that fails would roll the change back.
        prompt::confirm_plan("finish this change?").await?;
    }
    if args.dry_run {
        return Ok(());
    }
    // The comparison has found out which writes had arrived.
    rollout.progress_events().iter().try_for_each(|event| file.add_event(event))?;
    let run = Run {
        rollout,
        schedule,
        reads,
        file: Some(file),
        view,
        age: PlanAge::Unknown,
        is_small: false,
    };
    let conn = context.conn.clone();
    executor::write(context, &conn, run).await.map(drop)
}
