//! Finds the originals of a move whose copies are gone, because restoring them would bring consumed nodes back.

use std::collections::HashSet;

use zkcells::internal::Rebase;
use zkcells::{Conn, Result, ZkPath};

use super::apply::{self, Detail};
use super::progress::CellProgress;
use super::{Edit, EditKind, EditState, Plan, key_of};

/// Returns the [`key_of`] each original of the move `plan` whose copy is missing.
///
/// So may be all copies in a cell that an undo skips. Those in a cell that fails only now are assumed to exist.
pub(super) async fn originals_without_copies(
    conn: &dyn Conn,
    plan: &Plan,
    progress: &[CellProgress],
) -> Result<HashSet<u64>> {
    let cells = || plan.cells().iter().zip(progress);
    let may_restore = cells().any(|(cell, it)| it.has_sent() && cell.edits.has(EditKind::Delete));
    let mut originals = HashSet::new();
    if !plan.is_move || !may_restore {
        return Ok(originals);
    }
    let mut copies = HashSet::new();
    let mut gone = HashSet::new();
    for (cell, progress) in cells() {
        let mut is_reachable = progress.unreachable.is_none();
        for page in cell.edits.pages() {
            let page = page?;
            let mut sent = Vec::new();
            for (at, edit) in page.numbered().filter(|(_, edit)| matches!(edit, Edit::Create(_))) {
                copies.insert(key_of(edit.path()));
                // An earlier rollback records a missing copy as reverted, even if it withholds the original.
                let was_sent = progress.was_sent(at) || progress.state(at) == EditState::Reverted;
                sent.extend((is_reachable && was_sent).then_some(edit));
                gone.extend(
                    (progress.unreachable.is_some() && was_sent).then(|| key_of(edit.path())),
                );
            }
            let Ok(nodes) = apply::read(conn, &progress.pin, &sent, Detail::Stats).await else {
                is_reachable = false;
                continue;
            };
            let missing = sent.iter().zip(nodes).filter(|(_, node)| matches!(node, Ok(None)));
            gone.extend(missing.map(|(edit, _)| key_of(edit.path())));
        }
    }
    if gone.is_empty() {
        return Ok(originals);
    }
    let moves = roots_of(plan)?;
    let mut moves = moves.iter().peekable();
    for edit in plan.edits() {
        let Edit::Delete(original) = edit? else { continue };
        let copy = moves.peek().and_then(|root| root.apply(&original.path)).map(key_of);
        // An original whose copy cannot be identified may be one of those that are gone.
        if copy.is_none_or(|copy| gone.contains(&copy) || !copies.contains(&copy)) {
            originals.insert(key_of(&original.path));
        }
        moves.next_if(|root| *root.from() == original.path);
    }
    Ok(originals)
}

/// Returns the mapping from each moved subtree to its copy, in the order of the deletes.
///
/// A move first creates the missing ancestors, and then one copy for each delete. Several subtrees keep their names.
fn roots_of(plan: &Plan) -> Result<Vec<Rebase>> {
    let mut ancestors = plan.creates().saturating_sub(plan.deletes());
    let mut first_copy = None;
    let mut roots: Vec<ZkPath> = Vec::new();
    for edit in plan.edits() {
        match edit? {
            Edit::Create(_) if ancestors > 0 => ancestors -= 1,
            Edit::Create(copy) => _ = first_copy.get_or_insert(copy.path),
            Edit::Delete(node) => {
                // Children are deleted before their parents.
                while roots.pop_if(|root| root.is_in(&node.path)).is_some() {}
                roots.push(node.path);
            }
            _ => {}
        }
    }
    let Some(first_copy) = first_copy else { return Ok(Vec::new()) };
    let directory = first_copy.parent().filter(|_| roots.len() > 1);
    let copy_of =
        |root: &ZkPath| directory.as_ref().map_or(first_copy.clone(), |it| it.child(root.name()));
    Ok(roots.iter().map(|root| Rebase::new(root.clone(), copy_of(root))).collect())
}
