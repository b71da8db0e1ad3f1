//! Prints plans, and the results of rollouts.

use zkcells::{Error, ZkPath};
use zkcells_change::plans::{self, Group, Secrets};
use zkcells_change::rollout::{CellOutcome, CellPlan, CellReport};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::term::describe::{counted, printable};
use crate::term::names::{cell_depth, display_name};
use crate::term::output::{Colour, print_message, with_causes};

/// The most groups above a question.
const MAX_GROUPS: usize = 40;
/// The most cells that one group names above a question.
const MAX_NAMED_CELLS: usize = 20;
/// The most problems that are printed for one cell.
const MAX_PROBLEMS: usize = 10;

/// Whether `path` is the node in which `zk sync dir:` records what it manages, or one of its ancestors.
pub(crate) fn is_record(path: &ZkPath) -> bool {
    let below: Vec<_> = path.components().skip(cell_depth()).collect();
    matches!(below[..], ["zkcells"] | ["zkcells", "synced", ..])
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

/// Prints the edits of `cells`. Above a question the list is short, and goes to the terminal in any case.
pub(crate) fn print_plan(
    context: &mut Context,
    cells: &[CellPlan],
    is_question: bool,
    secrets: Secrets,
) -> Result<(), Stop> {
    let mut cells = cells.to_vec();
    cells.iter_mut().for_each(|cell| cell.edits.retain(|edit| !is_record(edit.path())));
    let out = &mut context.out;
    if out.is_json() && !is_question {
        for edit in cells.iter().flat_map(|cell| &cell.edits) {
            let details = Some(plans::details(edit, secrets)).filter(|lines| !lines.is_empty());
            out.item(|| {
                Item::new(edit.path()).with("action", edit.name()).with("details", details)
            })?;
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
pub(crate) fn summary(cells: &[CellPlan]) -> String {
    let edits = || cells.iter().flat_map(|cell| &cell.edits).filter(|edit| !is_record(edit.path()));
    let kinds = [
        ("create", "created"),
        ("set", "set"),
        ("acl", "with a new ACL"),
        ("counter", "with a raised counter"),
        ("version", "with a raised version"),
        ("delete", "deleted"),
    ];
    let counts =
        kinds.map(|(name, word)| (edits().filter(|edit| edit.name() == name).count(), word));
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts: Vec<_> = counts.map(|(count, word)| format!("{count} {word}")).collect();
    let changed = cells.iter().filter(|cell| cell.edits.iter().any(|edit| !is_record(edit.path())));
    match changed.count() {
        0 => "no changes, except to the record of managed nodes".into(),
        1 => counts.join(", "),
        cells if counts.len() > 1 => format!("{}, in {cells} cells", counts.join(", ")),
        cells => format!("{} in {cells} cells", counts.join(", ")),
    }
}

/// Returns a warning for an edit that cannot be rolled back for the reason `why`.
pub(crate) fn warning(why: &Error) -> String {
    format!(
        "this cannot be rolled back: {}: {}",
        display_name(why.path()),
        why.detail().unwrap_or_default()
    )
}

/// Prints the problems of `cells`, and a line for each of them and of the `unchanged` cells, unless there is only one.
pub(crate) fn print_cells(
    context: &mut Context,
    cells: &[CellReport],
    unchanged: &[String],
) -> Result<(), Stop> {
    for cell in cells {
        cell.problems.iter().take(MAX_PROBLEMS).for_each(|err| context.print(err.clone()));
        if cell.problems.len() > MAX_PROBLEMS {
            print_message(format!(
                "and {}; --json lists all",
                counted(cell.problems.len() - MAX_PROBLEMS, "more node")
            ));
        }
    }
    let written = cells.iter().map(|cell| (&cell.cell, cell.outcome, &cell.problems[..]));
    let rows: Vec<_> = written
        .chain(unchanged.iter().map(|cell| (cell, CellOutcome::Unchanged, &[][..])))
        .collect();
    let width = rows.iter().map(|(cell, ..)| cell.len()).max().unwrap_or(0);
    for (cell, outcome, problems) in &rows {
        let problems: Vec<_> =
            problems.iter().map(|err| with_causes(&err.clone().with_op(""))).collect();
        context.out.item(|| {
            let item = Item::default().with("cell", Some(cell).filter(|cell| !cell.is_empty()));
            item.with("outcome", outcome.name())
                .with("problems", Some(&problems).filter(|it| !it.is_empty()))
        })?;
        if rows.len() > 1 {
            let outcome = match outcome {
                CellOutcome::Changed if problems.is_empty() => {
                    context.out.paint(Colour::Green, outcome.name())
                }
                CellOutcome::Changed | CellOutcome::Unknown => {
                    context.out.paint(Colour::Red, outcome.name())
                }
                CellOutcome::RolledBack => context.out.paint(Colour::Yellow, outcome.name()),
                CellOutcome::Unchanged => outcome.name().into(),
            };
            context.out.line(format!("{:width$}  {outcome}", printable(cell)))?;
        }
    }
    context.out.flush()
}
