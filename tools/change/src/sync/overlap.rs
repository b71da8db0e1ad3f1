//! Rejects a sync between trees that overlap: the copy would be copied again, or the source deleted.
//!
//! One node can be reached by several addresses and mounts. A *mount* is the top of a chroot or of a cell, which hides
//! its real path on the servers. So nodes are compared by path if possible, and otherwise by `Stat`. Equal stats prove
//! nothing, so a match is confirmed by a write, except in a dry run.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{join_all, try_join_all};
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::internal::tree::{Scope, read_batch, repeat_if_lost};
use zkcells::internal::{Position, Rebase, if_exists};
use zkcells::{
    Cells, Children, Conn, ConnExt as _, Error, ErrorKind, Read, ReadReply, Result, Stat, Version,
    ZkPath,
};
use zkcells_data::sources::{Source, Subtree, is_one_cell};

use super::SyncOptions;
use super::probe::OPERATION;

/// How many nodes a search reads at the same time.
const MAX_CONCURRENT_READS: usize = 1000;

/// A node, and the connection that reaches it.
#[derive(Clone, Copy)]
struct NodeRef<'a> {
    conn: &'a dyn Conn,
    path: &'a ZkPath,
}

/// The top of the source (`from`) and of the target (`to`), and how they can be compared.
struct Facts<'a> {
    from: &'a ZkPath,
    to: &'a ZkPath,
    is_one_namespace: bool,
    dry_run: bool,
}

/// Whether two trees overlap, or how to find out.
#[derive(Debug, PartialEq)]
enum Decision {
    Disjoint,
    Overlapping,
    CompareAncestors,
    SearchAndConfirm,
}

/// Decides by the paths if both are in one namespace: the trees overlap if one path is a prefix of the other.
///
/// Otherwise any node may have a second path, so the trees must be searched. A dry run cannot confirm a match by a
/// write, so it only compares each top with the ancestors of the other.
fn decide(Facts { from, to, is_one_namespace, dry_run }: Facts<'_>) -> Decision {
    if !is_one_namespace {
        return if dry_run { Decision::CompareAncestors } else { Decision::SearchAndConfirm };
    }
    let skipped_names = match (Cells::cell_of(from), Cells::cell_of(to)) {
        // `local` is an alias of the other cell, so only the components after `/zk/<cell>` are compared.
        (Ok(one), Ok(other)) if one.is_local() || other.is_local() => 2,
        _ => 0,
    };
    let mut names = from.components().zip(to.components()).skip(skipped_names);
    if names.all(|(one, other)| one == other) { Decision::Overlapping } else { Decision::Disjoint }
}

/// Fails if `source` and `target` have a node in common. It changes no data, children or permissions.
pub(crate) async fn check(
    source: &dyn Source,
    target: &Subtree<'_>,
    options: &SyncOptions,
) -> Result<()> {
    let Some(conn) = source.conn() else { return Ok(()) };
    let dry_run = options.dry_run;
    let from = NodeRef { conn, path: &source.scope().top() };
    let to = NodeRef { conn: target.conn, path: &target.scope.top() };
    // The target may be inside the source if the source excludes it.
    if let Some((ancestor, inside)) = locate(from, to).await?
        && source.scope().excluded.iter().any(|excluded| inside.is_in(excluded))
        && (dry_run
            || confirm_by_acl_write(from, NodeRef { conn: to.conn, path: &ancestor }).await?)
    {
        return Ok(());
    }
    let is_one_namespace = is_one_namespace(from, to).await?;
    let overlaps = match decide(Facts { from: from.path, to: to.path, is_one_namespace, dry_run }) {
        Decision::Disjoint => false,
        Decision::Overlapping => true,
        Decision::CompareAncestors => seem_nested(from, to).await?,
        Decision::SearchAndConfirm => search_and_confirm(conn, source.scope(), target).await?,
    };
    if overlaps { Err(overlap_error(from.path, to.path)) } else { Ok(()) }
}

/// Whether both paths use one connection and one cell. Two cells can be mounted on the same nodes.
async fn is_one_namespace(from: NodeRef<'_>, to: NodeRef<'_>) -> Result<bool> {
    match (Cells::cell_of(from.path), Cells::cell_of(to.path)) {
        _ if !std::ptr::addr_eq(from.conn, to.conn) => Ok(false),
        (Ok(one), Ok(other)) if one != other => is_one_cell(to.conn, from.path, to.path).await,
        _ => Ok(true),
    }
}

/// Searches the source (`scope` on `conn`) and `target` for each other's top. Returns whether a write confirms a match.
async fn search_and_confirm(conn: &dyn Conn, scope: &Scope, target: &Subtree<'_>) -> Result<bool> {
    let source = Subtree { conn, scope: scope.clone() };
    let target = Subtree { conn: target.conn, scope: scope.in_target(&target.scope, &[]) };
    let (mut suspects, in_target) =
        tokio::try_join!(find_inside(&source, &target), find_inside(&target, &source))?;
    suspects.extend(in_target.into_iter().map(|(to, from)| (from, to)));
    for (from, to) in suspects {
        let to = NodeRef { conn: target.conn, path: &to };
        if confirm_by_acl_write(NodeRef { conn, path: &from }, to).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the subtree to exclude from `source`, if that is a whole ensemble or cell with `target` inside.
///
/// It includes the ancestors of `target` that hold nothing else.
pub async fn target_inside(source: &Subtree<'_>, target: &Subtree<'_>) -> Result<Option<ZkPath>> {
    let from = NodeRef { conn: source.conn, path: &source.scope.top() };
    let to = NodeRef { conn: target.conn, path: &target.scope.top() };
    let Some((_, mut inside)) = locate(from, to).await? else { return Ok(None) };
    while let Some(parent) = inside.parent().filter(|parent| parent != from.path) {
        if let Some(Children { names, stat }) = if_exists(source.conn.children(&parent).await)?
            && (stat.data_length > 0 || names.iter().any(|name| name != inside.name()))
        {
            break;
        }
        inside = parent;
    }
    Ok(Some(inside))
}

/// Returns the ancestor of `to` that seems to be the mount `from`, and the path of `to` below `from`.
async fn locate(from: NodeRef<'_>, to: NodeRef<'_>) -> Result<Option<(ZkPath, ZkPath)>> {
    if !Position::of(from.path).is_mount() {
        return Ok(None);
    }
    let ancestors: Vec<_> = std::iter::successors(to.path.parent(), ZkPath::parent).collect();
    for ancestor in ancestors {
        let is_top = if std::ptr::addr_eq(from.conn, to.conn) && to.path.is_in(from.path) {
            ancestor == *from.path
        } else {
            has_same_history(from, NodeRef { conn: to.conn, path: &ancestor }).await?
        };
        if is_top {
            let inside = Rebase::new(ancestor.clone(), from.path.clone()).apply(to.path);
            return Ok(inside.map(|inside| (ancestor, inside)));
        }
    }
    Ok(None)
}

/// Returns the nodes of `outer` that may be a root of `inner` or its ancestor, each with that path.
///
/// A chroot or a mount hides the ancestors of its top from `inner`, so that top is searched in `outer`.
/// No node is older than its parent, so the search skips all subtrees that are newer.
async fn find_inside(outer: &Subtree<'_>, inner: &Subtree<'_>) -> Result<Vec<(ZkPath, ZkPath)>> {
    let wanted = roots_and_ancestors(inner).await?;
    // The `czxid` of the newest node whose real ancestors may be hidden. The search descends into no newer node.
    let mut mount_czxid = 0;
    for (path, stat) in &wanted {
        let has_parent = path.parent().is_some_and(|parent| wanted.contains_key(&parent));
        if Position::of(path).is_mount() || !has_parent {
            mount_czxid = mount_czxid.max(stat.czxid);
        }
    }
    let mut unread = outer.scope.roots.clone();
    let mut found = Vec::new();
    while !unread.is_empty() {
        let paths = unread.split_off(unread.len().saturating_sub(MAX_CONCURRENT_READS));
        let stats: Vec<_> = paths.iter().map(|path| outer.conn.exists(path).start()).collect();
        let mut parents = Vec::new();
        for (path, stat) in paths.into_iter().zip(stats) {
            let Some(stat) = if_readable(stat.await)?.flatten() else { continue };
            for (wanted_path, wanted_stat) in &wanted {
                if creation(wanted_stat) == creation(&stat) && names_match(wanted_path, &path) {
                    found.push((path.clone(), wanted_path.clone()));
                }
            }
            if stat.czxid <= mount_czxid && stat.num_children > 0 {
                parents.push(children(outer.conn, &outer.scope, path));
            }
        }
        for listed in join_all(parents).await {
            unread.extend(listed?);
        }
    }
    Ok(found)
}

/// Returns the roots of `tree` and their ancestors, as far as they exist. The cells count as roots of `/zk`.
async fn roots_and_ancestors(tree: &Subtree<'_>) -> Result<BTreeMap<ZkPath, Stat>> {
    let mut paths = BTreeSet::new();
    for root in &tree.scope.roots {
        paths.extend(std::iter::successors(Some(root.clone()), ZkPath::parent));
        if *root == Cells::PREFIX {
            paths.extend(children(tree.conn, &tree.scope, root.clone()).await?);
        }
    }
    let reads: Vec<_> = paths.iter().map(|path| NodeRef { conn: tree.conn, path }.stat()).collect();
    let stats = try_join_all(reads).await?;
    Ok(paths.into_iter().zip(stats).filter_map(|(path, stat)| Some((path, stat?))).collect())
}

/// Returns the children of `path` that are in `scope`.
async fn children(conn: &dyn Conn, scope: &Scope, path: ZkPath) -> Result<Vec<ZkPath>> {
    let replies = read_batch(conn, vec![Read::Children(path.clone())]).await;
    let reply = replies.and_then(|mut replies| replies.pop().transpose());
    let Some(ReadReply::Children(names)) = if_readable(reply)?.flatten() else {
        return Ok(Vec::new());
    };
    let paths = names.iter().map(|name| path.child(name));
    Ok(paths.filter(|path| !scope.excluded.contains(path)).collect())
}

/// Ignores the error of a single node, which the copy cannot enter either.
fn if_readable<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(err) if err.is_unavailable() => Err(err.with_op(OPERATION)),
        read => Ok(read.ok()),
    }
}

/// Confirms that `source` and `target` are one node. It writes the ACL of `target` unless paths or stats decide.
async fn confirm_by_acl_write(source: NodeRef<'_>, target: NodeRef<'_>) -> Result<bool> {
    if std::ptr::addr_eq(source.conn, target.conn) && source.path == target.path {
        return Ok(true);
    }
    if !has_same_history(source, target).await? {
        return Ok(false);
    }
    // Ensembles that started from one snapshot have equal stats, too. Only a write tells them
    // apart. Writing the same ACL again changes `aversion` alone, and fires no watch.
    let rewrite = || async move {
        let (acl, stat) = target.conn.acl(target.path).await?;
        let op = Op::set_acl(acl, Version::Exact(stat.aversion));
        match target.conn.call(Request::new(op, target.path.clone()).reorderable()).await? {
            Reply::Stat(stat) => Ok(stat),
            _ => Err(Error::unexpected_reply(OPERATION, target.path)),
        }
    };
    let written = repeat_if_lost(rewrite).await.map_err(|err| match err.kind() {
        ErrorKind::NoAuth => err.with_op(OPERATION).with_detail(format!(
            "it may be the same node as {}; the permission ADMIN is needed to find out",
            source.path
        )),
        _ => err.with_op(OPERATION),
    })?;
    Ok(source.stat().await?.is_some_and(|stat| stat.aversion >= written.aversion))
}

impl NodeRef<'_> {
    /// Returns the current stat, or `None` if the node is missing, unreadable or virtual.
    async fn stat(self) -> Result<Option<Stat>> {
        match tokio::join!(self.conn.sync(self.path), self.conn.exists(self.path)) {
            (Err(err), _) | (_, Err(err)) if err.is_unavailable() => Err(err.with_op(OPERATION)),
            (_, stat) => Ok(stat.ok().flatten().filter(|stat| stat.pzxid != 0)),
        }
    }
}

/// Whether one node looks like an ancestor of the other. Nodes that one transaction has created can look alike.
async fn seem_nested(one: NodeRef<'_>, other: NodeRef<'_>) -> Result<bool> {
    let (one_stat, other_stat) = tokio::try_join!(one.stat(), other.stat())?;
    Ok((other_stat.is_some() && seems_below(one, other).await?)
        || (one_stat.is_some() && seems_below(other, one).await?))
}

/// Whether an ancestor of `inner` looks like `outer`.
async fn seems_below(inner: NodeRef<'_>, outer: NodeRef<'_>) -> Result<bool> {
    let ancestors = std::iter::successors(inner.path.parent(), ZkPath::parent);
    let ancestors: Vec<_> = ancestors.filter(|path| names_match(outer.path, path)).collect();
    let checks: Vec<_> = ancestors
        .iter()
        .map(|path| look_alike(outer, NodeRef { conn: inner.conn, path }))
        .collect();
    Ok(try_join_all(checks).await?.contains(&true))
}

/// Whether two paths can end at one node. Only the top of a mount has another name.
fn names_match(one: &ZkPath, other: &ZkPath) -> bool {
    one.name() == other.name() || Position::of(one).is_mount() || Position::of(other).is_mount()
}

/// Whether two nodes have the same history and, unless they have changed meanwhile, the same children.
async fn look_alike(one: NodeRef<'_>, other: NodeRef<'_>) -> Result<bool> {
    if !has_same_history(one, other).await? {
        return Ok(false);
    }
    Ok(match tokio::join!(one.conn.children(one.path), other.conn.children(other.path)) {
        (Ok(one), Ok(other)) => one.stat != other.stat || one.names == other.names,
        _ => true,
    })
}

/// Whether the stats of two nodes are what one node would show, even while other clients change it.
async fn has_same_history(one: NodeRef<'_>, other: NodeRef<'_>) -> Result<bool> {
    let Some(before) = one.stat().await? else { return Ok(false) };
    let between = other.stat().await?.filter(|stat| creation(stat) == creation(&before));
    let Some(between) = between else { return Ok(false) };
    let Some(after) = one.stat().await? else { return Ok(false) };
    Ok(counters_are_in_order([before, between, after]))
}

/// Whether three consecutive reads can be of one node: its counters never decrease.
fn counters_are_in_order(reads: [Stat; 3]) -> bool {
    let is_monotonic = |counter: fn(&Stat) -> i64| reads.iter().map(counter).is_sorted();
    is_monotonic(|stat| stat.mzxid)
        && is_monotonic(|stat| stat.pzxid)
        && is_monotonic(|stat| stat.aversion.into())
        && is_monotonic(|stat| stat.next_sequence().into())
}

/// Returns the part of `stat` that never changes.
fn creation(stat: &Stat) -> (i64, i64) {
    (stat.czxid, stat.ctime)
}

fn overlap_error(from: &ZkPath, to: &ZkPath) -> Error {
    let why = format!("it overlaps with {from}; choose a path outside of the source");
    Error::new(OPERATION, to, ErrorKind::BadArguments).with_detail(why)
}

#[cfg(test)]
mod tests {
    use super::Decision::{CompareAncestors, Disjoint, Overlapping, SearchAndConfirm};
    use super::*;

    #[test]
    fn paths_decide_only_in_one_namespace() {
        // from, to, is_one_namespace, dry_run, decision
        let rows = [
            ("/a", "/a", false, false, SearchAndConfirm),
            ("/a", "/b", false, false, SearchAndConfirm),
            ("/zk/local/a", "/zk/nyc/a", false, false, SearchAndConfirm),
            ("/a", "/a", false, true, CompareAncestors),
            ("/a", "/a", true, false, Overlapping),
            ("/a", "/a/b", true, false, Overlapping),
            ("/a/b", "/a", true, true, Overlapping),
            ("/a", "/ab", true, false, Disjoint),
            ("/a/b", "/a/c", true, true, Disjoint),
            ("/zk", "/zk/local/a", true, false, Overlapping),
            ("/a", "/zk/local/a", true, false, Disjoint),
            ("/zk/local/a", "/zk/nyc/a/b", true, false, Overlapping),
            ("/zk/nyc/a/b", "/zk/local/a", true, false, Overlapping),
            ("/zk/local/a", "/zk/nyc/b", true, false, Disjoint),
            ("/zk/sfo/a", "/zk/nyc/a", true, false, Disjoint),
        ];
        for (row, (from, to, is_one_namespace, dry_run, expected)) in rows.into_iter().enumerate() {
            let from = &ZkPath::new(from).unwrap();
            let to = &ZkPath::new(to).unwrap();
            let decision = decide(Facts { from, to, is_one_namespace, dry_run });
            assert_eq!(decision, expected, "row {row}: {from} to {to}");
        }
    }

    #[test]
    fn no_counter_of_one_node_decreases() {
        let counters: [fn(i32) -> Stat; 4] = [
            |value| Stat { mzxid: value.into(), ..Stat::default() },
            |value| Stat { pzxid: value.into(), ..Stat::default() },
            |value| Stat { aversion: value, ..Stat::default() },
            |value| Stat { cversion: value, num_children: value, ..Stat::default() },
        ];
        let rows = [([1, 1, 1], true), ([1, 2, 3], true), ([2, 1, 3], false), ([1, 3, 2], false)];
        for stat_with in counters {
            for (values, expected) in rows {
                let reads = values.map(stat_with);
                assert_eq!(counters_are_in_order(reads), expected, "{reads:?}");
            }
        }
    }
}
