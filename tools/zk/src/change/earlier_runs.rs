//! Finds the earlier runs of a command in the journal, so that its repeat and its undo are safe.
//!
//! An *earlier run* is the same command, unfinished and not undone. The journal of another machine is unknown.

use std::collections::{BTreeMap, HashMap};

use zkcells::internal::tree::Recognition;
use zkcells::tree::Entry;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::journal::{Change, ChangeId, Ending, Header, Journal, Listed};
use zkcells_change::plans::below_cell;
use zkcells_change::rollout::Edit;

use super::data::Compute;
use super::draft::Draft;
use super::identity;
use super::targets::cell_of;
use crate::context::Context;
use crate::input::location::resolve_local;
use crate::term::describe::counted;
use crate::term::names::{display_name, shell_quoted};
use crate::term::output::print_message;

/// The most paths that a refusal names.
const MAX_NAMED_PATHS: usize = 10;

/// Returns the journal and its changes, newest first. The executor reports a journal that cannot be read.
fn changes() -> Option<(Journal, Vec<Listed>)> {
    let journal = Journal::from_env().ok()??;
    let changes = journal.changes().ok()?.collect();
    Some((journal, changes))
}

/// Fails if `draft` would apply the patch `compute` to a node that has got it since an earlier run of `header`.
///
/// A plan cannot show that, because a patch by position changes its own result again.
pub(super) fn check_repeat(
    context: &Context,
    header: &Header,
    draft: &Draft,
    compute: Compute<'_>,
) -> Result<(), Error> {
    let Some((journal, changes)) = changes() else { return Ok(()) };
    // A complete run has finished the work of all earlier ones.
    let runs = changes.iter().filter(|it| it.header.is_same_command(header));
    let runs = runs.take_while(|it| it.is_unfinished() || it.ending != Some(Ending::Done));
    let Some(first) = runs.filter(|it| it.is_unfinished()).last() else { return Ok(()) };
    // The remaining cells may have been patched since, by a command with another path.
    let is_patch =
        |it: &&Listed| it.header.title.split(' ').next() == header.title.split(' ').next();
    let since = changes.iter().take_while(|it| it.id >= first.id).filter(is_patch);
    let mut patched: HashMap<ZkPath, Vec<Entry>> = HashMap::new();
    for listed in since.filter(|it| it.ending != Some(Ending::RolledBack)) {
        // A change whose plan was cut has written nothing.
        let Ok(run) = journal.read(listed.id) else { continue };
        for edit in run.rollout.sent_edits() {
            if let Edit::Set { before, data } = edit?
                && compute(&before).is_ok_and(|result| result == data)
            {
                patched.entry(resolve_local(context, &before.path)).or_default().push(before);
            }
        }
    }
    let mut repeated = None;
    let mut remaining = Vec::new();
    for edit in draft.plan.edits() {
        let Edit::Set { before: node, .. } = edit? else { continue };
        let has_changed =
            |then: &Entry| then.stat.czxid == node.stat.czxid && then.data != node.data;
        if patched
            .get(&resolve_local(context, &node.path))
            .is_some_and(|it| it.iter().any(has_changed))
        {
            repeated.get_or_insert(node.path);
        } else {
            remaining.push(node.path);
        }
    }
    let Some(path) = repeated else { return Ok(()) };
    let mut advice = Vec::new();
    if !remaining.is_empty() {
        advice.push(format!(
            "to finish, run it on only {}, without --first; an undo of that will leave change {} in place",
            patterns_of(&remaining),
            first.id
        ));
    }
    if let Some(failure) = draft.first_failure() {
        advice.push(format!(
            "{} could not be read and may still need it, so repeat this command once it can be",
            display_name(failure.path())
        ));
    }
    if advice.is_empty() {
        advice.push(
            "no node still needs it; to apply it again on purpose, spell the path differently, such as with braces"
                .into(),
        );
    }
    let advice = advice.join("; ");
    Err(Error::new("", path, ErrorKind::Cancelled).with_detail(format!(
        "change {} is an unfinished run of this command, so this node would be patched twice; nothing was changed; {advice}",
        first.id
    )))
}

/// Returns `paths` as arguments, one for each node with all its cells.
fn patterns_of(paths: &[ZkPath]) -> String {
    let mut by_node: BTreeMap<&str, Vec<&ZkPath>> = BTreeMap::new();
    for path in paths {
        by_node.entry(below_cell(path, cell_of(path.as_str()))).or_default().push(path);
    }
    let pattern = |paths: &Vec<&ZkPath>| {
        let cells: Vec<_> = paths.iter().map(|path| cell_of(path.as_str())).collect();
        let mut text = display_name(paths.first()?);
        if let [first, _, ..] = cells[..] {
            text =
                text.replacen(&format!("/zk/{first}"), &format!("/zk/{{{}}}", cells.join(",")), 1);
        }
        Some(shell_quoted(text))
    };
    let mut named: Vec<_> = by_node.values().take(MAX_NAMED_PATHS).filter_map(pattern).collect();
    let more = by_node.len() - named.len();
    named.extend(
        (more > 0).then(|| format!("{}, or undo that run first", counted(more, "more node"))),
    );
    named.join(", and on ")
}

/// Names the last earlier run of the change `id`, if its writes are still in place. Returns whether there is one.
pub(crate) async fn mention_if_in_place(context: &Context, id: ChangeId, header: &Header) -> bool {
    let Some((journal, mut runs)) = changes().filter(|_| header.undoes.is_none()) else {
        return false;
    };
    runs.retain(|it| {
        let is_undone = matches!(it.ending, Some(Ending::RolledBack | Ending::PartlyRolledBack));
        it.id < id && it.header.is_same_command(header) && it.header.allows_undo() && !is_undone
    });
    while runs.pop_if(|oldest| !oldest.is_unfinished()).is_some() {}
    for listed in runs {
        let Ok(mut run) =
            journal.load(listed.id).map(|(run, _)| run).or_else(|_| journal.read(listed.id))
        else {
            continue;
        };
        if !pin_to_its_trees(context, &mut run).await {
            continue;
        }
        // This run has finished the work of all earlier ones.
        if !listed.is_unfinished() {
            return false;
        }
        // An undo has already named the nodes that it withholds or cannot revert.
        let was_undone = run.rollout.reverted_edits() > 0;
        if was_undone {
            run.rollout.withhold_doubtful_restores();
        }
        let reversal = run.rollout.reversal(&*identity::connect(context, &run)).await;
        let is_known =
            reversal.unreachable.is_empty() && (was_undone || reversal.unreverted.is_empty());
        let verb = match (reversal.plan.is_empty(), is_known) {
            (true, true) => continue,
            (true, false) => "may still be",
            (false, _) => "is still",
        };
        let server = identity::server_option(context, &run);
        print_message(format!(
            "change {0}, an earlier run of this command, {verb} in place; zk undo {0}{server} rolls it back",
            listed.id
        ));
        return true;
    }
    false
}

/// Ties `run` to its trees. Returns `false` if it was made on other trees than those of the present cells.
async fn pin_to_its_trees(context: &Context, run: &mut Change) -> bool {
    let conn = identity::connect(context, run);
    for (cell, found) in identity::find_trees(context, &*conn, run).await {
        match found {
            Ok(current) if current.recognition == Recognition::Same => {
                run.rollout.set_pin(&cell, current.pin)
            }
            Err(err) if err.is_unavailable() => run.rollout.set_unreachable(&cell, err),
            _ => return false,
        }
    }
    true
}
