//! Finds the quotas above and below a node, because ZooKeeper does not support nested quotas.
//!
//! The quota of the node `/a` is stored in its *directory*, `/zookeeper/quota/a`. A [`Route`] maps nodes to
//! directories.

use futures::future::try_join_all;
use zkcells::internal::if_exists;
use zkcells::tree::Entry;
use zkcells::{ConnExt as _, Error, ErrorKind, ZkPath, tree};
use zkcells_change::journal::Change;
use zkcells_change::rollout::Edit;
use zkcells_wire::quota::LIMITS_NODE;

use super::identity;
use super::routes::{Route, quota_root};
use crate::context::Context;
use crate::term::names::display_name;

/// Returns the node whose quota is in `directory`. A quota above the cell maps to the top of the cell.
pub(crate) fn node_of(route: &Route, directory: &ZkPath) -> ZkPath {
    route.rebase.inverse().apply(directory).unwrap_or_else(|| route.rebase.from().clone())
}

/// Returns the directories of the quotas at, above and below `path`.
pub(crate) async fn related(route: &Route, path: &ZkPath) -> Result<Vec<ZkPath>, Error> {
    let own = route.rebase.apply(path).ok_or(ErrorKind::BadPath)?;
    let above = std::iter::successors(own.parent(), ZkPath::parent);
    let above = above.take_while(|directory| directory.is_in(&quota_root()));
    let mut limits: Vec<_> = above.map(|directory| directory.child(LIMITS_NODE)).collect();
    let stats: Vec<_> = limits.iter().map(|path| route.conn.exists(path).start()).collect();
    let below = if_exists(tree::walk(&*route.conn, &own).await)?.unwrap_or_default();
    let mut stats = try_join_all(stats).await?.into_iter();
    limits.retain(|_| stats.next().flatten().is_some());
    limits.extend(below.into_iter().filter(|node| node.name() == LIMITS_NODE));
    Ok(limits.iter().filter_map(ZkPath::parent).collect())
}

/// Fails if there is a quota above or below `path`.
pub(crate) async fn check_not_nested(route: &Route, path: &ZkPath) -> Result<(), Error> {
    let own = route.rebase.apply(path);
    let related = related(route, path).await?;
    let Some(other) = related.iter().find(|it| Some(*it) != own.as_ref()) else { return Ok(()) };
    let other = display_name(node_of(route, other));
    let why = format!("quotas cannot be nested; remove the quota on {other} first");
    Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why))
}

/// Fails if the undo or the saved plan `change` would nest quotas.
pub(crate) async fn check_plan(context: &Context, change: &Change) -> Result<(), Error> {
    if !change.header.is_for_quotas {
        return Ok(());
    }
    let routes = identity::quota_routes(context, change);
    for edit in change.rollout.plan().edits() {
        if let Edit::Create(Entry { path, .. }) = edit?
            && let Some(node) = path.parent().filter(|_| path.name() == LIMITS_NODE)
        {
            check_not_nested(routes.of(&node)?, &node).await?;
        }
    }
    Ok(())
}
