//! The warnings about a planned write, which the web UI shows before it asks.

use zkcells::internal::Rebase;
use zkcells::{Error, ZkPath};
use zkcells_change::executor::Assessed;
use zkcells_change::rollout::Edit;

/// Returns the warnings about `assessed`, the gravest first. `rebase` maps its paths to those of the web UI.
pub(super) fn of(assessed: &Assessed, rebase: Option<&Rebase>) -> Result<Vec<String>, Error> {
    let shown = |path: &str| {
        let rebased = rebase.and_then(|rebase| rebase.apply(&ZkPath::new(path).ok()?));
        rebased.map_or_else(|| path.to_owned(), |path| path.to_string())
    };
    let mut warnings = Vec::new();
    // The damage has these nodes only if there is a journal.
    let mut ephemerals = Vec::new();
    for edit in assessed.change().rollout.plan().edits() {
        if let Edit::Delete(node) = edit?
            && node.stat.is_ephemeral()
        {
            ephemerals.push(node.path);
        }
    }
    match &ephemerals[..] {
        [] => {}
        [one] => warnings.push(format!(
            "The owner of the ephemeral node {} is still running, and loses its lock or registration.",
            shown(one.as_str())
        )),
        [first, ..] => warnings.push(format!(
            "The owners of {} ephemeral nodes, such as {}, are still running, and lose their locks or registrations.",
            ephemerals.len(),
            shown(first.as_str())
        )),
    }
    let irreversible = &assessed.damage.irreversible;
    for why in &irreversible.first {
        let detail = why.detail().unwrap_or_default();
        warnings.push(format!("This cannot be undone: {}: {detail}.", shown(why.path())));
    }
    if irreversible.count > irreversible.first.len() {
        warnings.push(format!("In all, this cannot be undone for {} nodes.", irreversible.count));
    }
    Ok(warnings)
}
