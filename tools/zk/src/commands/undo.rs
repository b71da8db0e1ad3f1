//! `zk undo` and `zk apply`: revert a change in the journal, and apply a saved plan.
//!
//! An undo is a change of its own, so it can be undone, too, unless it reverts a move. A change is *in place*
//! until it is rolled back.
//!
//! The name of a cell may lead to other servers than when the change was planned. So both subcommands first identify
//! the tree of each cell, and then *pin* it, which keeps their writes in that tree.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::Path;

use zkcells::internal::tree::{Recognition, TreePin, read_entries};
use zkcells::{Acl, Conn, Error, ErrorKind, Read, ZkPath};
use zkcells_change::Fingerprint;
use zkcells_change::executor::{Approval, Proposal};
use zkcells_change::journal::{Change, ChangeId, Ending, Header, Journal, Kind, Listed, Tree};
use zkcells_change::rollout::{
    Edit, Plan, Reversal, Reverts, Rollback, Rollout, RolloutEvent, Unsupervised, is_withheld,
};
use zkcells_change::rules::AclOrigin;
use zkcells_data::inspect::item::Item;

use crate::change::guards::CopyKind;
use crate::change::identity::{self, Current, Pins};
use crate::change::report::{self, View};
use crate::change::terminal::{self, Executed};
use crate::change::{ConfirmArgs, NewAclArgs, PlanArgs, earlier_runs, quotas};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::location::resolve_local;
use crate::input::target;
use crate::term::describe::{counted, printable, time};
use crate::term::output::{print_message, table_with_header};
use crate::term::prompt;

const SHOW_HINT: &str = "--show PATH prints the old data or ACL of a node";
const ORIGINALS_NOTE: &str =
    "the copies stay, and nodes that were consumed since the move may return";
const COPY_GONE_NOTE: &str = "some copies are gone, so this restores nodes that were consumed or deleted since the move; with --yes, only the present nodes move back";
const REPEAT_NOTE: &str = "a rollback was started before, so this may also revert a later run of the change, or restore nodes that were consumed since";

/// The arguments of `zk undo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without CHANGE, zk undo reverts your latest change; run it again for the one before.
To choose a change, pass the id that it has printed, or take the id from --list.
A create or set of one node prints its id only on a terminal.

Undo reverts each node that is still as the change left it, even if another client has
made the same write or delete. Deleted nodes get their data, ACLs and sequence counters
back. If another client has changed a node since, undo leaves that node alone, and exits
with 3. If an undo is incomplete, run it again: it skips the nodes that are already
reverted. You can also undo an undo. If an earlier, unfinished run of the same command is
still in place, undo names that run, and exits with 3.

Old data is kept in a journal that only you can read, in ~/.local/state/zkcells/journal.
Set ZK_JOURNAL to another directory, or to `off`. The journal keeps up to 1,000 changes
and 512 MiB for 30 days, but the changes of the last day may take up to 8 GiB. Deletes
have additional room, so that other writes do not evict them. The next write removes
expired changes.

Rare cases:
  - The undo of a move cannot be undone. If a move is two changes, its copy cannot be
    undone either; see zk mv --help.
  - A client may have consumed a node that an earlier undo may have restored, or whose
    moved copy is gone. So zk restores it only if you confirm on a terminal, without --yes.
    Otherwise zk names it, and exits with 3. A missing directory still returns whole.
  - Undoing a change again after a complete rollback also needs a terminal, unless the
    change has unconfirmed writes, which may have arrived since.

Examples:
  zk undo             revert the latest change, after a confirmation
  zk undo --list
  zk undo 17-3fa9c1 --yes
  zk undo 17-3fa9c1 --show /zk/nyc/app/config > old.json")]
pub(crate) struct UndoArgs {
    /// List the changes in the journal, newest first
    #[arg(short, long, conflicts_with_all = ["change", "yes", "dry_run", "partial", "other_tree"])]
    pub(super) list: bool,
    /// Print the data that this node had before the change, unmasked, or its old ACL if only that changed
    #[arg(long, value_name = "PATH", conflicts_with_all = ["list", "dry_run"])]
    show: Option<String>,
    /// Skip cells that are down; repeat the undo when they have recovered
    #[arg(long)]
    partial: bool,
    /// Undo the change even if a cell has a different address or tree now, for example after a restore
    #[arg(long, requires = "change")]
    other_tree: bool,
    /// Do not record this undo in the journal, for example if the disk is full; it then cannot be undone
    #[arg(long, conflicts_with = "list")]
    no_undo: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// The id of the change; --yes needs it [default: the latest change that is not undone]
    change: Option<ChangeId>,
}

/// The arguments of `zk apply`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
zk refuses the plan if a cell is down, if a cell has a different address or tree now, or
if a node that was read for the plan has changed. The file includes the options --no-undo,
--waves and --check. Apply only files that you trust, because zk runs their check command.

Examples:
  zk patch '/zk/*/app/config' pool=20 --save pool.plan
  zk apply pool.plan --dry-run      review it
  zk apply pool.plan --yes")]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Do not record the data of this change in the journal; it then cannot be undone
    #[arg(long)]
    no_undo: bool,
    /// Apply the plan even if a cell has a different address or tree, for example to a clone
    #[arg(long)]
    other_tree: bool,
    #[command(flatten)]
    new_acl: NewAclArgs,
    /// A file written by --save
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
        Some(Ending::Done) if !change.header.allows_undo() => "done, no undo",
        Some(Ending::Done) => "done",
        Some(Ending::Failed) => "failed",
        Some(Ending::RolledBack) => "rolled back",
        Some(Ending::PartlyRolledBack) => "partly rolled back",
        Some(Ending::Unfinished) => "unfinished",
    }
}

fn list(context: &mut Context, journal: &Journal) -> Result<(), Stop> {
    let mut rows = Vec::new();
    for change in journal.changes()? {
        let header = &change.header;
        context.out.item(|| {
            let item =
                Item::default().with("change", change.id.to_string()).with("time", header.time);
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

/// Prints the data that the node `text` had before `change`, or else its ACL.
fn show(context: &mut Context, change: &Change, text: &str) -> Result<(), Stop> {
    let path = target::literal(text)?;
    let mut old_acl = None;
    for edit in change.rollout.plan().edits() {
        let edit = edit?;
        if resolve_local(context, edit.path()) != resolve_local(context, &path) {
            continue;
        }
        match edit {
            Edit::Set { before, .. } | Edit::Delete(before) => {
                context.count_success();
                context.out.item(|| Item::new(&path).with_data(&before.data))?;
                return context.out.data(&before.data);
            }
            // The node is new, so its ACL edits only replace a temporary ACL.
            Edit::Create(_) => break,
            Edit::SetAcl { before, .. } => old_acl = old_acl.or(Some(before.acl)),
            _ => {}
        }
    }
    let acl =
        old_acl.ok_or_else(|| refusal("the change has no old data for this path").at(&path))?;
    print_message("only its ACL was changed, so this is its old ACL");
    context.count_success();
    context.out.item(|| Item::new(&path).with("acl", &acl))?;
    context.out.line(printable(&Vec::from_iter(acl.iter().map(Acl::notation)).join(",")))
}

fn introduce(name: &str, header: &Header) {
    print_message(format!(
        "{name} of {}: {}",
        time(header.time, "%F %T"),
        printable(&header.title)
    ));
}

/// Returns the change that `change` undoes, the change that this one undoes, and so on.
fn reverted_changes(journal: &Journal, change: &Listed) -> impl Iterator<Item = ChangeId> {
    let undone = |id: &ChangeId| journal.find(*id)?.header.undoes.filter(|earlier| earlier < id);
    std::iter::successors(change.header.undoes, undone)
}

/// Returns the error for a change that cannot be undone.
fn not_undoable(header: &Header) -> Error {
    let why = if header.kind == Kind::Irreversible {
        "it cannot be undone"
    } else if header.undoes.is_some() {
        "it is the undo of a move, and cannot be undone; to move the nodes again, use zk mv"
    } else {
        "it has made the copies of a move in two changes, and cannot be undone; to revert the move, \
         undo the delete, if there is one, compare the trees with zk diff, and only then delete the copies with zk rm -r"
    };
    refusal(format!("{why}; to go further back, name an earlier change by its id"))
}

/// Fails if `plan`, which undoes the change `listed`, deletes or overwrites a node that a later move has made.
fn check_later_moves(
    context: &Context,
    journal: &Journal,
    listed: &Listed,
    plan: &Plan,
) -> Result<(), Error> {
    let is_move_in_place = |it: &Listed| {
        it.header.is_move() && it.header.undoes.is_none() && it.ending != Some(Ending::RolledBack)
    };
    for later in
        journal.changes()?.take_while(|later| later.id > listed.id).filter(is_move_in_place)
    {
        // A move that still runs, or whose plan a crash has cut, must not block all other undos.
        let Ok((moved, _)) = journal.load(later.id) else { continue };
        let copies = created_paths(context, moved.rollout.plan())?;
        for edit in plan.edits() {
            if let Edit::Delete(node) | Edit::Set { before: node, .. } = edit?
                && copies.contains(&resolve_local(context, &node.path))
            {
                let mut why =
                    "a later move has made this node, which may be its only copy; ".to_owned();
                if later.header.allows_undo() {
                    why += &format!("run zk undo {} first, or ", later.id);
                }
                why += "change it with zk rm -r or zk set";
                return Err(refusal(why).at(&node.path));
            }
        }
    }
    Ok(())
}

fn created_paths(context: &Context, plan: &Plan) -> Result<HashSet<ZkPath>, Error> {
    let mut paths = HashSet::new();
    for edit in plan.edits() {
        if let Edit::Create(node) = edit? {
            paths.insert(resolve_local(context, &node.path));
        }
    }
    Ok(paths)
}

fn is_undone(change: &Listed) -> bool {
    matches!(change.ending, Some(Ending::RolledBack | Ending::PartlyRolledBack))
}

/// Whether an undo of the change `id` has itself been undone.
fn was_redone(journal: &Journal, id: ChangeId) -> Result<bool, Error> {
    let mut later = journal.changes()?.take_while(|later| later.id > id);
    Ok(later.any(|it| it.header.undoes == Some(id) && is_undone(&it)))
}

/// Whether `change` reverts the first change of its chain. The undo of an undo repeats that change instead.
fn is_undo(journal: &Journal, change: &Listed) -> bool {
    !reverted_changes(journal, change).count().is_multiple_of(2)
}

/// Returns the change `id`, or else the last one that is still in place. An undo does not count, but its undo does.
fn select(journal: &Journal, id: Option<ChangeId>) -> Result<Listed, Error> {
    let mut changes = journal.changes()?;
    let listed = match id {
        Some(id) => journal.find(id).ok_or_else(|| {
            refusal(format!(
                "this journal has no change {id}; it may have expired, or belong to another user or machine; see zk undo --list"
            ))
        }),
        None => changes
            .find(|it| !is_undo(journal, it) && !is_undone(it))
            .ok_or_else(|| refusal("the journal has no change to undo; see zk undo --list")),
    }?;
    introduce(&format!("change {}", listed.id), &listed.header);
    Ok(listed)
}

/// Ties `change` to the `current` tree of `cell`. Fails if that may be another tree or a clone, unless it `is_accepted`.
fn pin_tree(
    change: &mut Change,
    cell: &str,
    current: Current,
    is_accepted: bool,
) -> Result<TreePin, Error> {
    if (current.recognition != Recognition::Same || current.may_be_copy) && !is_accepted {
        let advice =
            "use the same configuration or --server, or accept this tree with --other-tree";
        return Err(identity::other_tree(change, cell, advice));
    }
    change.rollout.set_pin(cell, current.pin.clone());
    // The journal must record where the change was made.
    change.trees.insert(cell.into(), current.tree);
    Ok(current.pin)
}

/// Ties the rollback of `change` to the trees that `conn` leads to. Fails if one of them may be another tree.
async fn pin_trees(
    context: &Context,
    conn: &dyn Conn,
    change: &mut Change,
    args: &UndoArgs,
) -> Result<Pins, Error> {
    let mut pins = Pins::new();
    for (cell, found) in identity::find_trees(context, conn, change).await {
        match found {
            Ok(current) => {
                let pin = pin_tree(change, &cell, current, args.other_tree)?;
                pins.insert(cell, pin);
            }
            Err(err) => change.rollout.set_unreachable(&cell, err),
        }
    }
    Ok(pins)
}

/// Fails if `undo` deletes a copy that is also the original of the move `moved`, because both paths now lead to it.
async fn check_distinct_sides(conn: &dyn Conn, moved: &Plan, undo: &Plan) -> Result<(), Error> {
    let mut copies = HashSet::new();
    for edit in undo.edits() {
        if let Edit::Delete(node) = edit? {
            copies.insert((node.stat.czxid, node.stat.ctime));
        }
    }
    let mut originals = Vec::new();
    for edit in moved.edits() {
        if let Edit::Delete(node) = edit? {
            originals.push(Read::Exists(node.path));
        }
    }
    for node in read_entries(conn, originals).await {
        match node {
            Ok(node) if copies.contains(&(node.stat.czxid, node.stat.ctime)) => {
                let why = "both sides of the move now point to the same node, so the undo would delete its only copy; \
                           use the configuration of the move";
                return Err(refusal(why).at(&node.path));
            }
            Err(err) if err.is_unavailable() => return Err(err),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the change that applies `plan` to undo `original`, which is the change `id`.
async fn inverse_of(
    context: &Context,
    conn: &dyn Conn,
    (id, original): (ChangeId, &Change),
    plan: Plan,
    pins: &Pins,
) -> Result<Change, Error> {
    let mut change = Change::new(format!("undo {id}"), plan);
    change.header.undoes = Some(id);
    change.header.acl_origin = AclOrigin::Requested;
    change.header.is_for_quotas = original.header.is_for_quotas;
    // `trees_of` needs the original trees to find renamed cells.
    change.trees = original.trees.clone();
    change.trees = identity::trees_of(context, conn, "", &change, pins).await?;
    for (cell, tree) in &mut change.trees {
        // Only the original knows the address of a cell that has been renamed.
        if let Some(known) = original.trees.get(cell) {
            *tree = Tree { identity: tree.identity.clone(), ..known.clone() };
        }
    }
    for (cell, pin) in pins {
        change.rollout.set_pin(cell, pin.clone());
    }
    Ok(change)
}

pub(super) async fn undo(context: &mut Context, args: UndoArgs) -> Result<(), Stop> {
    let journal = open_journal()?;
    if args.list {
        return list(context, &journal);
    }
    if args.confirm.yes && !args.confirm.dry_run && args.change.is_none() {
        let why = "--yes needs the id of the change, because the last one may not be the one you mean; see zk undo --list";
        return Err(Stop::Usage(refusal(why)));
    }
    let listed = select(&journal, args.change)?;
    let has_plan = listed.header.kind != Kind::Irreversible;
    if has_plan && let Some(path) = &args.show {
        return show(context, &journal.load(listed.id)?.0, path);
    }
    if !listed.header.allows_undo() {
        return Err(not_undoable(&listed.header).into());
    }
    let mut rollback = Rollback::default();
    while !rollback.is_over {
        if undo_round(context, &journal, &listed, &args, &mut rollback).await?.is_break() {
            return Ok(());
        }
    }
    // Once a cell is back, its copies show whether their originals may be restored.
    let needs_review = rollback.problems.iter().any(is_withheld)
        && !rollback.problems.iter().any(Error::is_unavailable);
    match Ending::after_rolling_back(&rollback.problems) {
        Ending::Unfinished if needs_review => print_message(format!(
            "not rolled back: {}; to review them, run zk undo {} on a terminal, without --yes",
            report::counted_problems(&rollback.problems, 0, "node"),
            listed.id
        )),
        Ending::Unfinished => print_message(unfinished(listed.id)),
        Ending::PartlyRolledBack if rollback.has_written => print_message(format!(
            "not rolled back: {}; {SHOW_HINT}",
            report::counted_problems(&rollback.problems, 0, "node")
        )),
        Ending::PartlyRolledBack => {
            print_message(format!("nothing could be rolled back; {SHOW_HINT}"))
        }
        _ if !rollback.has_written => print_message("there was nothing to roll back"),
        _ => {}
    }
    if earlier_runs::mention_if_in_place(context, listed.id, &listed.header).await {
        context.count_difference();
    }
    if listed.header.is_move() && !rollback.problems.iter().all(is_withheld) {
        print_message(
            "to remove copies that stay, compare the trees with zk diff, and then use zk rm -r",
        );
    }
    Ok(())
}

/// Plans and executes one round of the undo of the change `listed`. Breaks after a dry run, or a failure that it has reported.
async fn undo_round(
    context: &mut Context,
    journal: &Journal,
    listed: &Listed,
    args: &UndoArgs,
    rollback: &mut Rollback,
) -> Result<ControlFlow<()>, Stop> {
    let id = listed.id;
    let (mut original, mut file) = journal.load(id)?;
    // A repeat after a complete rollback, or after a redo, is meant to revert everything again. It needs a review below.
    let is_repeat = listed.ending == Some(Ending::RolledBack) || was_redone(journal, id)?;
    if is_repeat {
        original.rollout.forget_reverted();
    }
    let is_unattended = args.confirm.yes || !prompt::is_possible();
    if is_unattended {
        original.rollout.withhold_doubtful_restores();
    }
    let reverted = original.rollout.reverted_edits();
    if reverted > 0 && !rollback.has_written {
        let edits = counted(reverted, "edit");
        print_message(format!(
            "skipping {edits} that an earlier rollback has reverted, except below a node that is restored now"
        ));
    }
    let conn = identity::connect(context, &original);
    let pins = pin_trees(context, &*conn, &mut original, args).await?;
    let Reversal {
        plan,
        mut unreverted,
        unreachable,
        reverts,
        restores_consumed,
        restores_again,
        ..
    } = original.rollout.reversal(&*conn).await;
    // An I/O error is a problem of this machine, not an outage that `--partial` may skip.
    if let Some(io_error) = unreachable.iter().find(|err| err.kind() == ErrorKind::Io) {
        return Err(io_error.clone().into());
    }
    if !unreachable.is_empty() && !args.partial {
        unreachable.into_iter().for_each(|err| context.print(err));
        let why = "nothing was changed; add --partial to roll back the other cells";
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    let done = original.rollout.plan();
    let is_only_delete = done.is_move && done.creates() == 0;
    if restores_consumed {
        context.count_difference();
    }
    if !done.is_move {
        check_later_moves(context, journal, listed, &plan)?;
    } else if args.other_tree && plan.deletes() > 0 {
        check_distinct_sides(&*conn, done, &plan).await?;
    }
    // After an unconfirmed write, a missing or changed node may be that write's doing.
    if is_unattended
        && is_repeat
        && !rollback.has_written
        && !args.confirm.dry_run
        && (!plan.is_empty() || unreverted.iter().any(is_withheld))
        && !original.rollout.has_unconfirmed_writes()
    {
        let why = "this change was already rolled back, or its undo was undone, so a repeat would revert later \
                   writes, or restore consumed nodes; nothing was changed; to review this plan, run it on a \
                   terminal without --yes";
        return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
    }
    // Even an empty plan needs confirmation if it closes an interrupted change, or if a cell may recover.
    let asks_if_empty = listed.ending.is_none() || !unreachable.is_empty();
    unreverted.splice(0..0, unreachable);
    // Otherwise the next round reports the nodes that still stay.
    if args.confirm.dry_run || !rollback.will_repeat(&plan, &unreverted, false) {
        report::print_incomplete(context, &unreverted)?;
    }
    context.count_success();
    // Only the id makes sure that `--yes` means the change that was shown.
    let yes_advice =
        args.change.is_none().then(|| format!("run zk undo {id} --yes, with the same options"));
    let mut run = None;
    if !plan.is_empty() || args.confirm.dry_run {
        let mut view = View { yes_advice, ..View::default() };
        if plan.unconfirmed_nodes() > 0 {
            view.notes
                .push(format!("reverts {}", counted(plan.unconfirmed_nodes(), "unconfirmed edit")));
        }
        // Neither a rollback that was killed, nor that of an unconfirmed write, is recorded.
        let may_revert_twice = original.rollout.is_rolling_back()
            && (reverted == 0
                || listed.ending.is_none()
                || plan.unconfirmed_nodes() > 0
                || restores_again);
        view.notes.extend((may_revert_twice && !plan.is_empty()).then(|| REPEAT_NOTE.into()));
        view.notes.extend(restores_consumed.then(|| COPY_GONE_NOTE.into()));
        view.notes.extend((is_only_delete && !plan.is_empty()).then(|| ORIGINALS_NOTE.into()));
        let plan_args = PlanArgs::confirming(args.confirm);
        let mut change = inverse_of(context, &*conn, (id, &original), plan, &pins).await?;
        change.header.no_undo = args.no_undo;
        quotas::check_plan(context, &change).await?;
        let mut proposal = Proposal::new(change, context.new_acls(&conn));
        proposal.consent.always_asks = true;
        let approved = terminal::approve(context, &*conn, proposal, view, &plan_args).await;
        let Some(approved) = approved? else { return Ok(ControlFlow::Break(())) };
        let plan = approved.assessed.change().rollout.plan();
        // While the user reviewed the plan, another client may have deleted the nodes of the move that are to stay.
        // The plan has no edits for them, so only reading them again shows that.
        if plan.is_move
            && approved.approval == Approval::AfterReview
            && !original.rollout.reversal(&*conn).await.plan.has_same_edits(plan)
        {
            let why = "nothing was changed, because the nodes have changed since the plan was made; try again";
            return Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
        }
        run = Some(approved.begin(&*conn).await?);
    } else if asks_if_empty && !args.confirm.yes {
        prompt::confirm_plan("roll this change back?", yes_advice.as_deref()).await?;
    }
    drop(original);
    file.add_event(&RolloutEvent::RollingBack);
    for event in reverts.iter().flat_map(Reverts::announcements) {
        file.add_event(&event);
    }
    let mut note_finished = |undo: &Rollout| {
        // Without these events, a repeat looks at all nodes again, and says so.
        Reverts::events(&reverts, undo).iter().flatten().for_each(|event| file.add_event(event));
    };
    // A repeat that does not succeed leaves the change as undone as it was.
    let earlier_ending = listed.ending.filter(|_| is_undone(listed));
    let mut written = Plan::default();
    let mut skipped = Vec::new();
    if let Some((execution, view)) = run {
        let executed =
            terminal::write_then(context, &conn, execution, &view, &mut note_finished).await;
        (written, skipped) = match executed {
            Ok(Executed::Applied(undo, skipped)) => (undo.into_plan(), skipped),
            failed => {
                file.end(earlier_ending.unwrap_or(Ending::Unfinished));
                failed?;
                print_message(unfinished(id));
                return Ok(ControlFlow::Break(()));
            }
        };
    } else {
        note_finished(&Rollout::new(Plan::default()));
    }
    let has_skipped = !skipped.is_empty();
    if has_skipped {
        context.count_difference();
    }
    unreverted.extend(skipped);
    rollback.end_round(&written, unreverted, has_skipped);
    let kept = earlier_ending.filter(|_| !rollback.problems.is_empty());
    file.end(kept.unwrap_or_else(|| Ending::after_rolling_back(&rollback.problems)));
    Ok(ControlFlow::Continue(()))
}

fn unfinished(id: ChangeId) -> String {
    format!(
        "the rollback is incomplete; fix the errors above, and run zk undo {id} again, with the same options"
    )
}

/// Ties `change` to the trees that `conn` leads to. Fails if they are other trees, or if a node that it has read has changed.
async fn check_trees(
    context: &Context,
    conn: &dyn Conn,
    change: &mut Change,
    args: &ApplyArgs,
) -> Result<(), Error> {
    for (cell, found) in identity::find_trees(context, conn, change).await {
        pin_tree(change, &cell, found?, args.other_tree)?;
    }
    Fingerprint::check_all(conn, &change.reads).await
}

/// Returns the error for a plan that does not start because of `err`.
fn cancelled(context: &Context, err: Error) -> Stop {
    if err.kind() == ErrorKind::WrongEnsemble {
        return err.into();
    }
    context.print(err);
    Error::from(ErrorKind::Cancelled).with_detail("nothing was changed; make the plan again").into()
}

pub(super) async fn apply(context: &mut Context, args: ApplyArgs) -> Result<(), Stop> {
    if args.plan.parse::<ChangeId>().is_ok() && !Path::new(&args.plan).exists() {
        let why = "expected a file from --save; to finish an interrupted change, repeat its command, or revert it with zk undo";
        return Err(Stop::Usage(refusal(why)));
    }
    let mut change = Change::open(Path::new(&args.plan))?;
    introduce("plan", &change.header);
    let conn = identity::connect(context, &change);
    let stale = |err| cancelled(context, err);
    check_trees(context, &*conn, &mut change, &args).await.map_err(stale)?;
    change.rollout.compare(&*conn, &Unsupervised).await.map_err(stale)?;
    quotas::check_plan(context, &change).await?;
    // A parent may have become private since the plan was made.
    let mut new_acls = context.new_acls(&conn);
    new_acls.stated = args.new_acl.parse()?;
    let has_acl = |edit: Edit| edit.new_acl().is_some_and(|acl| !acl.is_empty());
    if !new_acls.stated.is_empty() && change.rollout.plan().edits().flatten().any(has_acl) {
        return Err(Stop::usage("--acl", "the plan already has ACLs; make it again with --acl"));
    }
    if !change.header.is_for_quotas {
        new_acls.check_existing(&*conn, change.rollout.plan()).await?;
        new_acls.apply(&*conn, change.rollout.plan_mut()).await?;
    }
    let acl_origin =
        if new_acls.stated.is_empty() { change.header.acl_origin } else { AclOrigin::Requested };
    let Header {
        title,
        arguments,
        kind,
        schedule,
        is_for_quotas,
        no_undo,
        is_partial,
        drops_acls,
        ..
    } = change.header;
    change.header = Header::new(title, kind);
    change.header.arguments = arguments;
    change.header.is_partial = is_partial;
    change.header.schedule = schedule;
    change.header.is_for_quotas = is_for_quotas;
    change.header.drops_acls = drops_acls;
    change.header.acl_origin = acl_origin;
    change.header.no_undo = args.no_undo || no_undo;
    if is_partial {
        print_message(
            "this plan leaves out the nodes or cells that were reported when it was saved",
        );
        context.count_difference();
    }
    let plan_args = PlanArgs::confirming(args.confirm);
    let mut proposal = Proposal::new(change, new_acls);
    proposal.consent.always_asks = true;
    let view = View { copy_kind: CopyKind::Saved, ..View::default() };
    terminal::execute(context, &conn, proposal, view, &plan_args).await.map(drop)
}
