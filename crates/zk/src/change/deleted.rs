//! `zk restore --deleted`: creates the missing nodes of a subtree again, from the files of a server.

use std::path::Path;

use zkcells::conn::plumbing::Rebase;
use zkcells::tree::{Entry, ScanOptions, Source as _};
use zkcells::unstable::tree::depth_first;
use zkcells::{ConnExt as _, Error, ErrorKind, ZkPath};
use zkcells_change::journal::applied;
use zkcells_change::rollout::Edit;
use zkcells_data::offline::{Deletion, Point};

use super::{PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::location::place_of;
use crate::input::{saved, target};
use crate::term::describe::{counted, time};
use crate::term::names::display_name;
use crate::term::output::print_message;

/// The most nodes that are named as staying.
const MAX_LEFT: usize = 10;

/// Restores the subtree `text` as it was before its deletion, or at the point of `--at`.
pub(crate) async fn restore(
    context: &mut Context,
    directory: &Path,
    text: &str,
    args: &PlanArgs,
) -> Result<(), Stop> {
    let top = target::literal(text)?;
    let conn = context.conn.clone();
    if let Some(parent) = top
        .parent()
        .filter(|parent| target::depth(parent.as_str()) > crate::term::names::cell_depth())
        && conn.exists(&parent).await?.is_none()
    {
        let why = "it is missing, too; restore it instead";
        return Err(Error::new("", parent, ErrorKind::NoNode).with_detail(why).into());
    }
    let saved_top = place_of(context, &top).and_then(|place| place.server_path);
    let saved_top = saved_top.ok_or_else(|| Error::new("", &top, ErrorKind::UnknownCell))?;
    let mut options = context.offline_options.clone();
    if options.at.is_none() {
        let deletion = Deletion::find(directory, &options, &saved_top)?;
        describe(&deletion, &top);
        if deletion.concurrent_writes > 0 {
            context.count_difference();
        }
        options.at = Some(Point::Zxid(deletion.zxid_before));
    }
    let tree = saved::open(directory, &options)?;
    let to_live = Rebase::new(saved_top.clone(), top.clone());
    let mut entries = tree.entries(vec![saved_top], ScanOptions::default().including_acls());
    let mut nodes = Vec::new();
    while let Some(entry) = entries.next().await {
        let entry = entry?;
        if let Some(path) = to_live.apply(&entry.path).filter(|_| !entry.stat.is_ephemeral()) {
            nodes.push(
                Entry::new(path, entry.data, entry.stat).with_acl(entry.acl).with_mode(entry.mode),
            );
        }
    }
    nodes.sort_by(|one, other| depth_first(&other.path, &one.path));
    // This is the undo of a rollout that has deleted all these nodes.
    let mut reversal =
        applied(nodes.into_iter().map(Edit::Delete).collect()).reversal(&*conn).await;
    if let Some(err) = reversal.unreachable.pop() {
        return Err(err.into());
    }
    if !reversal.left.is_empty() {
        context.count_difference();
        reversal.left.iter().take(MAX_LEFT).for_each(|err| context.print(err.clone()));
        print_message(format!("not restored exactly: {}", counted(reversal.left.len(), "node")));
    }
    let mut planner = Planner::new(conn, args, text);
    planner.consent.always_asks = true;
    planner.add(&top, Ok(reversal.plan.edits().cloned().collect()));
    planner.run(context).await.map(drop)
}

fn describe(deletion: &Deletion, top: &ZkPath) {
    let Deletion { session, zxid_before, start, nodes, earlier_nodes, .. } = *deletion;
    let place = if deletion.is_whole { "of" } else { "below" };
    print_message(format!(
        "session {session:#x} deleted {} {place} {} at {}; restoring the state after zxid {zxid_before:#x}",
        counted(nodes, "node"),
        display_name(top),
        time(start, "%F %T"),
    ));
    if deletion.concurrent_writes > 0 {
        let writes = counted(deletion.concurrent_writes, "write");
        print_message(format!(
            "not included: {writes} by other sessions while it went on; zk log shows them"
        ));
    }
    if deletion.later_nodes > 0 {
        let nodes = counted(deletion.later_nodes, "node");
        print_message(format!(
            "{nodes} deleted later; zk log shows when, and --at restores the state of another time"
        ));
    }
    if earlier_nodes > 0 {
        print_message(format!(
            "not included: {} deleted in the 10 minutes before that; --at '{}' goes back further",
            counted(earlier_nodes, "node"),
            time(start - 600_000, "%F %T"),
        ));
    }
}
