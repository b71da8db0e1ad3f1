//! Finds out what the other children of a queue's directory are, as far as their names leave that open.
//!
//! A directory with only contenders of known names, and without data, costs no request.

use super::judge::{Listing, OwnNode};
use super::layout::Layout;
use super::node_kind::NodeKind;
use super::node_names::{ContenderName, LockRole};
use super::permits::find_semaphore;
use super::rivals::find_candidate_below;
use super::unknown::ephemeral_children;
use crate::model::{Children, Result};
use crate::recipes::common::record::GrantRecord;
use crate::recipes::common::waiter::Waiter;

/// Turns the `children` of the directory of a lock or an election into a listing that can be judged.
///
/// Retries after transient errors.
pub(crate) async fn recognize(
    waiter: &Waiter,
    own: OwnNode<'_>,
    children: Children,
) -> Result<Listing> {
    let Some(why) = other_recipe(waiter, &children).await? else {
        return recognize_contenders(waiter, own, children.names).await;
    };
    Ok(Listing {
        names: children.names,
        other_recipe: Some(why),
        ..Listing::new(&waiter.limit.path)
    })
}

/// The part of [`recognize`] that a semaphore needs, too: numbered children, and the candidates of a Vitess election.
pub(crate) async fn recognize_contenders(
    waiter: &Waiter,
    own: OwnNode<'_>,
    mut names: Vec<String>,
) -> Result<Listing> {
    let dir = &waiter.limit.path;
    let unclear: Vec<String> = names
        .extract_if(.., |name| name != own.name && needs_stat(name, own.layout, own.role))
        .collect();
    loop {
        let read = async {
            let unknown = ephemeral_children(&waiter.conn, dir, &unclear).await?;
            Ok((unknown, find_candidate_below(&waiter.conn, dir, &names, own.role).await?))
        };
        match read.await {
            Ok((unknown, other_recipe)) => {
                names.extend(unknown.iter().map(|one| one.path.name().to_owned()));
                return Ok(Listing { dir: dir.clone(), names, unknown, other_recipe });
            }
            Err(err) => waiter.pause_after(err).await?,
        }
    }
}

/// Whether the child `name` counts only if it is ephemeral, for a contender with this `layout` and `role`.
pub(crate) fn needs_stat(name: &str, layout: Layout, role: LockRole) -> bool {
    match ContenderName::parse(name) {
        // A persistent node can hold a lock, but it has no process that could lead.
        Some(other) => {
            (layout, role) == (Layout::Native, LockRole::Leader) && other.names != layout
        }
        None => NodeKind::may_block_lock(name),
    }
}

/// Describes a semaphore or a held queue lock in the directory of `waiter`.
async fn other_recipe(waiter: &Waiter, children: &Children) -> Result<Option<String>> {
    // Semaphores of other libraries ignore this node, so one can also arrive during the wait.
    if let Some(layout) = find_semaphore(waiter, children).await? {
        return Ok(Some(semaphore_refusal(layout)));
    }
    let is_held = GrantRecord::is_held_beside(waiter, children).await?;
    Ok(is_held
        .then(|| "a queue lock holds it, which has another order; choose another path".into()))
}

/// Explains why a lock cannot use the path of a semaphore with this `layout`.
fn semaphore_refusal(layout: Layout) -> String {
    let which = match layout {
        Layout::Native => "",
        Layout::Curator => " of Curator, such as InterProcessSemaphoreMutex",
        _ => " of Kazoo",
    };
    let unused = match layout {
        Layout::Curator => ", delete its children locks and leases if it is no longer used",
        _ => "",
    };
    format!("it is a semaphore{which}; take one of its permits{unused}, or choose another path")
}
