//! Prints plans, and the results of rollouts.

use std::collections::{HashMap, HashSet};

use zkcells::ZkPath;
use zkcells_change::journal::Schedule;
use zkcells_change::plans::{self, Group, Secrets};
use zkcells_change::rollout::{CellOutcome, CellReport, Edit, Plan, Rollout, RolloutOptions};
use zkcells_data::inspect::item::Item;

use super::targets::cell_of;
use crate::context::Context;
use crate::exit::Stop;
use crate::term::describe::{counted, printable};
use crate::term::names::display_name;
use crate::term::output::{Colour, print_message, with_causes};

/// The most groups above a question.
const MAX_GROUPS: usize = 40;
/// The most cells that one group names above a question.
const MAX_NAMED_CELLS: usize = 20;
/// The most problems that are printed for one cell.
const MAX_PROBLEMS: usize = 10;

/// The most waves that a plan lists.
const MAX_WAVES: usize = 12;

/// What is shown besides a plan, and what is left out of it.
#[derive(Default)]
pub(crate) struct View {
    /// The cells that were read, and need no edit.
    pub(crate) unchanged: Vec<String>,
    /// The nodes of the record of `zk sync`.
    pub(crate) hidden: HashSet<ZkPath>,
}

impl View {
    fn shows(&self, edit: &Edit) -> bool {
        !self.hidden.contains(edit.path())
    }
}

/// Returns lines about the waves of `plan`, and about what follows each.
pub(crate) fn describe(schedule: &Schedule, plan: &Plan) -> Vec<String> {
    let cells = plan.cells();
    let mut options = RolloutOptions::default();
    options.waves = schedule.waves.clone();
    let waves = options.divide(cells.len());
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
pub(crate) fn item(path: &ZkPath, action: &str) -> Item {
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

/// Prints the edits of `plan`. Above a question the list is short, and goes to the terminal in any case.
pub(super) fn print_plan(
    context: &mut Context,
    plan: &Plan,
    view: &View,
    is_question: bool,
    secrets: Secrets,
) -> Result<(), Stop> {
    let mut cells = plan.cells().to_vec();
    cells.iter_mut().for_each(|cell| cell.edits.retain(|edit| view.shows(edit)));
    let out = &mut context.out;
    if (out.is_json() || out.is_null_terminated()) && !is_question {
        for edit in cells.iter().flat_map(|cell| &cell.edits) {
            let details = || Some(plans::details(edit, secrets)).filter(|lines| !lines.is_empty());
            out.item(|| item(edit.path(), edit.name()).with("details", details()))?;
            // With -0, the reader needs each path by itself.
            out.line(display_name(edit.path()))?;
        }
        return Ok(());
    }
    let groups = plans::groups(&cells, secrets);
    let (max_groups, max_cells) =
        if is_question { (MAX_GROUPS, MAX_NAMED_CELLS) } else { (usize::MAX, usize::MAX) };
    let mut lines = Vec::new();
    for group in groups.iter().take(max_groups) {
        let colour = match group.action {
            "create" => Colour::Green,
            "delete" => Colour::Red,
            _ => Colour::Yellow,
        };
        lines.push(format!(
            "{}{}",
            out.paint(colour, format!("{:8}", group.action)),
            name(group, max_cells)
        ));
        lines.extend(group.details.iter().map(|line| format!("          {line}")));
    }
    if groups.len() > max_groups {
        lines.push(format!("and {} more; --dry-run lists all", groups.len() - max_groups));
    }
    if is_question && !out.shows_headers() {
        lines.iter().for_each(print_message);
        return Ok(());
    }
    lines.iter().try_for_each(|line| out.line(line))?;
    out.flush()
}

/// Returns the number of edits of each kind, and of cells if there are several.
pub(crate) fn summary(plan: &Plan, view: &View) -> String {
    let edits = || plan.edits().filter(|edit| view.shows(edit));
    let kinds = [
        ("create", "created"),
        ("set", "set"),
        ("acl", "with a new ACL"),
        ("counter", "with a raised counter"),
        ("version", "with a raised version"),
        ("delete", "deleted"),
        ("check", "checked"),
    ];
    let counts =
        kinds.map(|(name, word)| (edits().filter(|edit| edit.name() == name).count(), word));
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts: Vec<_> = counts.map(|(count, word)| format!("{count} {word}")).collect();
    let changed = plan.cells().iter().filter(|cell| cell.edits.iter().any(|edit| view.shows(edit)));
    match changed.count() {
        0 => "no changes, except to the record of managed nodes".into(),
        1 => counts.join(", "),
        cells if counts.len() > 1 => format!("{}, in {cells} cells", counts.join(", ")),
        cells => format!("{} in {cells} cells", counts.join(", ")),
    }
}

/// Prints the results `cells` of `rollout`, which is the change `id`: the problems, and each edit as JSON or each cell as
/// text. A single cell gets no line.
pub(crate) fn print_outcomes(
    context: &mut Context,
    rollout: &Rollout,
    cells: &[CellReport],
    view: &View,
    id: Option<u64>,
) -> Result<(), Stop> {
    for cell in cells {
        cell.problems.iter().take(MAX_PROBLEMS).for_each(|err| context.print(err.clone()));
        if cell.problems.len() > MAX_PROBLEMS {
            let more = counted(cell.problems.len() - MAX_PROBLEMS, "more node");
            print_message(format!("and {more}; --json lists all"));
        }
    }
    let out = &mut context.out;
    if out.is_json() {
        let problems = cells.iter().flat_map(|cell| &cell.problems);
        let problems: HashMap<_, _> = problems.map(|err| (err.path(), err)).collect();
        for (edit, outcome) in
            rollout.outcomes(cells).into_iter().filter(|(edit, _)| view.shows(edit))
        {
            let problem = problems
                .get(edit.path().as_str())
                .map(|err| with_causes(&(*err).clone().with_op("")));
            out.item(|| {
                let item = item(edit.path(), edit.name()).with("outcome", outcome.name());
                item.with("change", id).with("problem", problem.as_deref().map(str::trim))
            })?;
        }
        return out.flush();
    }
    let mut rows = Vec::new();
    for (plan, cell) in rollout.plan().cells().iter().zip(cells) {
        let is_shown = plan.edits.iter().any(|edit| view.shows(edit));
        let outcome = match cell.outcome {
            CellOutcome::Changed if cell.problems.is_empty() && !is_shown => {
                CellOutcome::Unchanged.name().into()
            }
            CellOutcome::Changed if cell.problems.is_empty() => {
                out.paint(Colour::Green, cell.outcome.name())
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
