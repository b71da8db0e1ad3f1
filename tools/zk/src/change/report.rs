//! Prints plans, and the results of rollouts.
//!
//! A [`Group`] is an edit that is printed once for all cells that have it. A *wave* is a set of cells that a rollout
//! writes before it pauses or runs its check.

use std::collections::{BTreeMap, HashMap};

use zkcells::{Error, ZkPath};
use zkcells_change::executor::Execution;
use zkcells_change::fields::FieldName;
use zkcells_change::journal::{ChangeId, Schedule};
use zkcells_change::plans::{self, Group, Length, Masking};
use zkcells_change::rollout::{
    CellOutcome, CellPlan, CellReport, Edit, MAX_PROBLEMS, Plan, Rollout, waves,
};
use zkcells_data::inspect::item::Item;
use zkcells_wire::quota::LIMITS_NODE;

use super::guards::CopyKind;
use super::targets::cell_of;
use crate::context::Context;
use crate::exit::Stop;
use crate::term::describe::{counted, printable};
use crate::term::names::display_name;
use crate::term::output::{Colour, Output, print_message, with_causes};

/// The most groups above a prompt.
const MAX_GROUPS: usize = 40;
/// The most cells that one group names above a prompt.
const MAX_NAMED_CELLS: usize = 20;
/// The most problems that are printed for one cell.
const MAX_PRINTED_PROBLEMS: usize = 10;
/// The most waves that a plan lists.
const MAX_WAVES: usize = 12;

/// Follows the advice to repeat a command if there is no journal, which would refuse a repeat that appends twice.
pub(super) const UNLESS_IT_APPENDS: &str = " (unless it appends or removes by position)";

/// Returns the end of a message about a change that is partly applied.
///
/// A repeated move would find its copies in the way, and a repeated rollout could not roll back the cells that it has
/// written. A transaction or a single write may be applied already, and its repeat could create a second sequential node.
pub(super) fn repeat_advice(Execution { change, can_be_undone, .. }: &Execution) -> String {
    let plan = change.rollout.plan();
    if plan.is_move
        || plan.is_atomic()
        || plan.is_single_write()
        || !change.header.schedule.waves.is_empty()
    {
        return String::new();
    }
    let caveat = if *can_be_undone { "" } else { UNLESS_IT_APPENDS };
    format!("; to finish, repeat the original command{caveat}")
}

/// What is shown besides a plan, and what is left out of it.
#[derive(Default)]
pub(crate) struct View {
    /// The cells that were read, and need no edit.
    pub(crate) unchanged: Vec<String>,
    /// The end of the summary, such as the zxid of a source.
    pub(crate) notes: Vec<String>,
    /// Whether the change has needed no confirmation. With nothing else to report, it then succeeds silently.
    pub(crate) is_small: bool,
    /// Whether `--yes` was given, so that a rollout does not ask between its waves.
    pub(crate) is_unattended: bool,
    /// Whether it is a plain create or set of one node. Its success is reported only on a terminal, so that cron sends
    /// no mail.
    pub(crate) is_routine: bool,
    /// Whether it is an undo, whose cells are shown as rolled back.
    pub(crate) is_undo: bool,
    /// Whether the edits are for quotas, of which only the limits are shown.
    pub(crate) is_for_quotas: bool,
    /// What an advised `zk undo` or `zk apply` needs to reach the same servers.
    pub(crate) server_option: String,
    /// The fields that the command line names, which even a masked plan shows.
    pub(crate) named_fields: Vec<FieldName>,
    /// How to apply the plan without a terminal, if adding `--yes` is not enough.
    pub(crate) yes_advice: Option<String>,
    /// What the change copies, which decides the advice if it would open a node.
    pub(crate) copy_kind: CopyKind,
}

impl View {
    fn shows(&self, edit: &Edit) -> bool {
        !self.is_for_quotas || edit.path().name() == LIMITS_NODE
    }

    /// Returns the number of nodes for each name of the shown edits.
    pub(super) fn counts(&self, cell: &CellPlan) -> BTreeMap<&'static str, usize> {
        if !self.is_for_quotas {
            return cell.edits.node_counts();
        }
        let mut counts = BTreeMap::new();
        // The executor reports a plan that cannot be read.
        for edit in cell.edits.iter().flatten().filter(|edit| self.shows(edit)) {
            *counts.entry(edit.name()).or_default() += 1;
        }
        counts
    }
}

/// Returns lines about the waves of `plan`, and about what follows each.
pub(crate) fn describe(schedule: &Schedule, plan: &Plan) -> Vec<String> {
    let cells = plan.cells();
    let waves = waves(&schedule.waves, cells.len());
    let mut lines = Vec::new();
    for (number, wave) in (1..).zip(&waves).take(MAX_WAVES).filter(|_| waves.len() > 1) {
        let names: Vec<_> =
            cells.iter().take(wave.end).skip(wave.start).map(|it| it.cell.as_str()).collect();
        lines.push(format!("wave {number}: {}", printable(&names.join(" "))));
    }
    if waves.len() > MAX_WAVES {
        lines.push(format!("and {}", counted(waves.len() - MAX_WAVES, "more wave")));
    }
    lines.extend(
        schedule.pause.map(|pause| format!("pause: {}", humantime::format_duration(pause))),
    );
    lines.extend(schedule.command.as_ref().map(|command| format!("check: {}", printable(command))));
    lines
}

/// Returns the JSON object for a write. A result adds `outcome`, `change` and `problem` to what a plan has.
fn item(path: &ZkPath, action: &str) -> Item {
    let cell = Some(cell_of(path.as_str())).filter(|cell| !cell.is_empty());
    Item::new(path).with("action", action).with("cell", cell)
}

/// Returns the path of `group`, with its cells as a pattern.
fn name(group: &Group, max_cells: usize) -> String {
    match &group.cells[..] {
        [cell] if cell.is_empty() => display_name(&group.path),
        [cell] => display_name(format!("/zk/{cell}{}", group.path)),
        cells => {
            let named = cells.get(..max_cells).unwrap_or(cells).join(",");
            let path = display_name(&group.path);
            if cells.len() > max_cells {
                format!("/zk/{{{named},…}}{path}  ({} cells)", cells.len())
            } else {
                format!("/zk/{{{named}}}{path}")
            }
        }
    }
}

/// Prints the edits of `plan`. If a prompt follows, a long list is shortened, and it goes to the terminal even if the
/// output is redirected.
pub(super) fn print_plan(
    context: &mut Context,
    plan: &Plan,
    view: &View,
    is_prompt: bool,
    masking: &Masking,
) -> Result<(), Stop> {
    let out = &mut context.out;
    if (out.is_json() || out.is_null_terminated()) && !is_prompt {
        return print_each_edit(out, plan, view, masking);
    }
    let max_groups = if is_prompt { MAX_GROUPS } else { usize::MAX };
    let max_cells = if is_prompt { MAX_NAMED_CELLS } else { usize::MAX };
    let length = if is_prompt { Length::Short } else { Length::Full };
    let is_shown = |edit: &Edit| view.shows(edit);
    let mut shown_groups = 0;
    let mut unshown = total(plan.cells().iter().map(|cell| view.counts(cell)));
    for groups in plans::groups(plan, &is_shown, masking, length)? {
        let mut lines = Vec::new();
        for group in groups?.iter().take(max_groups - shown_groups) {
            let colour = match group.action {
                "create" => Colour::Green,
                "delete" => Colour::Red,
                _ => Colour::Yellow,
            };
            let action = out.paint(colour, format!("{:8}", group.action));
            lines.push(format!("{action}{}", name(group, max_cells)));
            lines.extend(group.details.iter().map(|line| format!("          {line}")));
            shown_groups += 1;
            unshown.entry(group.action).and_modify(|it| *it = it.saturating_sub(group.nodes));
        }
        let rest = counted_kinds(&unshown).join(", ");
        let is_cut = shown_groups == max_groups && !rest.is_empty();
        lines.extend(is_cut.then(|| format!("not shown: {rest}; --dry-run shows all")));
        if is_prompt && !out.shows_headers() {
            lines.iter().for_each(print_message);
        } else {
            lines.iter().try_for_each(|line| out.line(line))?;
        }
        if is_cut {
            break;
        }
    }
    out.flush()
}

/// Prints the edits of `plan` for a program, without grouping them.
fn print_each_edit(
    out: &mut Output,
    plan: &Plan,
    view: &View,
    masking: &Masking,
) -> Result<(), Stop> {
    for edit in plan.edits() {
        let edit = edit?;
        if !view.shows(&edit) {
            continue;
        }
        out.item(|| {
            let mut lines = masking.details(&edit);
            lines.extend(plan.reverts_unconfirmed(edit.path()).then(|| plans::UNCONFIRMED.into()));
            item(edit.path(), edit.name()).with("details", (!lines.is_empty()).then_some(lines))
        })?;
        // With -0, the reader needs each path by itself.
        out.line(display_name(edit.path()))?;
    }
    Ok(())
}

/// Adds up the counts of several `cells`.
fn total(
    cells: impl Iterator<Item = BTreeMap<&'static str, usize>>,
) -> BTreeMap<&'static str, usize> {
    let mut total: BTreeMap<&'static str, usize> = BTreeMap::new();
    for (name, count) in cells.flatten() {
        *total.entry(name).or_default() += count;
    }
    total
}

/// Returns a text such as `2 deleted` for each of `counts` that is not 0.
fn counted_kinds(counts: &BTreeMap<&'static str, usize>) -> Vec<String> {
    let kinds = [
        ("create", "created"),
        ("set", "set"),
        ("acl", "with a new ACL"),
        ("counter", "with a raised counter"),
        ("version", "with a raised version"),
        ("delete", "deleted"),
        ("check", "checked"),
    ];
    let count = |name: &'static str| counts.get(name).copied().unwrap_or(0);
    let kinds = kinds.into_iter().filter(|&(name, _)| count(name) > 0);
    kinds.map(|(name, word)| format!("{} {word}", count(name))).collect()
}

/// Returns the number of nodes for each kind of edit, the number of cells if there are several, and the notes.
pub(crate) fn summary(plan: &Plan, view: &View) -> String {
    let cells = plan.cells().iter().map(|cell| view.counts(cell));
    let cells: Vec<_> = cells.filter(|counts| !counts.is_empty()).collect();
    let counts = counted_kinds(&total(cells.iter().cloned()));
    let edits = match cells.len() {
        0 if view.is_for_quotas && !plan.is_empty() => "no changes to limits".into(),
        0 => "no changes".into(),
        1 => counts.join(", "),
        cells if counts.len() > 1 => format!("{}, in {cells} cells", counts.join(", ")),
        cells => format!("{} in {cells} cells", counts.join(", ")),
    };
    [&[edits], &view.notes[..]].concat().join("; ")
}

/// Prints the first of the `problems` of some nodes.
fn print_problems(context: &Context, problems: &[Error]) {
    problems.iter().take(MAX_PRINTED_PROBLEMS).for_each(|err| context.print(err.clone()));
    if problems.len() > MAX_PRINTED_PROBLEMS {
        let more = counted_problems(problems, MAX_PRINTED_PROBLEMS, "more node");
        print_message(format!("and {more}; --json lists them"));
    }
}

/// Returns the number of `problems` after the first `shown`, followed by `noun`. The list may have been cut.
pub(crate) fn counted_problems(problems: &[Error], shown: usize, noun: &str) -> String {
    let bound = if problems.len() >= MAX_PROBLEMS { "at least " } else { "" };
    format!("{bound}{}", counted(problems.len() - shown, noun))
}

/// Prints the `problems` of nodes that a plan leaves as they are, and makes the result partial.
pub(crate) fn print_incomplete(context: &mut Context, problems: &[Error]) -> Result<(), Stop> {
    print_problems(context, problems);
    for err in problems {
        context.count_difference();
        if let Ok(path) = ZkPath::new(err.path()) {
            context.out.item(|| item(&path, "keep").with("problem", problem_text(err)))?;
        }
    }
    Ok(())
}

fn problem_text(err: &Error) -> String {
    with_causes(&err.clone().with_op("")).trim().to_owned()
}

/// Prints the results `cells` of `rollout`, which is the change `id`: the problems, and each edit as JSON or each cell as
/// text. A single cell gets no line.
pub(crate) fn print_outcomes(
    context: &mut Context,
    rollout: &Rollout,
    cells: &[CellReport],
    view: &View,
    id: Option<ChangeId>,
) -> Result<(), Stop> {
    for cell in cells {
        print_problems(context, &cell.problems);
    }
    let out = &mut context.out;
    if out.is_json() {
        let problems = cells.iter().flat_map(|cell| &cell.problems);
        let problems: HashMap<_, _> = problems.map(|err| (err.path(), err)).collect();
        for outcome in rollout.outcomes(cells) {
            let (edit, outcome) = outcome?;
            if view.shows(&edit) {
                let problem = problems.get(edit.path().as_str()).map(|err| problem_text(err));
                let item = item(edit.path(), edit.name()).with("outcome", outcome.name());
                out.item(|| {
                    item.with("change", id.map(|id| id.to_string())).with("problem", problem)
                })?;
            }
        }
        return out.flush();
    }
    let mut rows = Vec::new();
    for (plan, cell) in rollout.plan().cells().iter().zip(cells) {
        let is_shown = !view.counts(plan).is_empty();
        let outcome = match cell.outcome {
            CellOutcome::Changed if cell.problems.is_empty() && !is_shown => {
                CellOutcome::Unchanged.name().into()
            }
            CellOutcome::Changed if cell.problems.is_empty() => {
                let outcome = if view.is_undo { CellOutcome::RolledBack } else { cell.outcome };
                out.paint(Colour::Green, outcome.name())
            }
            CellOutcome::Changed | CellOutcome::Unknown => {
                out.paint(Colour::Red, cell.outcome.name())
            }
            CellOutcome::RolledBack => out.paint(Colour::Yellow, cell.outcome.name()),
            CellOutcome::Unchanged => cell.outcome.name().into(),
        };
        rows.push((&cell.cell, outcome));
    }
    rows.extend(view.unchanged.iter().map(|cell| (cell, CellOutcome::Unchanged.name().to_owned())));
    let width = rows.iter().map(|(cell, _)| cell.len()).max().unwrap_or(0);
    for (cell, outcome) in rows.iter().filter(|_| rows.len() > 1) {
        out.line(format!("{:width$}  {outcome}", printable(cell)))?;
    }
    out.flush()
}
