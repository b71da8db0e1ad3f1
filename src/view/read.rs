//! Fetches nodes for a `TreeView`: the whole subtree (`read_all`), new children (`read_new`), or changed paths (`read_some`).

use std::collections::BTreeMap;

use parking_lot::RwLock;

use super::filter::NodeFilter;
use super::nodes::{NodeStore, Outline, Updates, size, sort};
use super::options::ViewOptions;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, Read, ReadReply, Result, ZkPath, if_exists};
use crate::tree::read::BatchReader;

/// The result of a read: the nodes, and the paths that failed with `NoAuth`.
#[derive(Debug, Default)]
pub(super) struct FetchedNodes {
    pub(super) nodes: Updates,
    pub(super) unreadable: BTreeMap<ZkPath, Error>,
    pub(super) outline: Outline,
}

impl FetchedNodes {
    /// Returns `reply`, or `None` if the node is missing or unreadable. Any other error fails the whole read.
    fn accept<T>(&mut self, path: &ZkPath, reply: Result<T>) -> Result<Option<T>> {
        match reply {
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                self.unreadable.insert(path.clone(), err);
                Ok(None)
            }
            reply => if_exists(reply),
        }
    }

    /// Returns the first read at or below `path`, if the view may have nodes there. Adds it to the outline, unless the
    /// listing of its parent shows when it exists.
    fn first_read(&mut self, filter: &NodeFilter, path: &ZkPath) -> Option<Read> {
        let first = filter.skip_literal_names(path.clone());
        let is_kept = filter.has(&first);
        if !is_kept && !filter.has_below(&first) {
            return None;
        }
        if !is_kept || first != *path {
            self.outline.entry(first.clone()).or_default();
        }
        Some(if is_kept { Read::Get(first) } else { Read::Children(first) })
    }
}

/// Reads all nodes of the view that `filter` describes.
///
/// # Errors
///
/// `TooLarge` if they exceed the limits of `options`, and errors of the connection.
pub(super) async fn read_all(
    conn: &dyn Conn,
    filter: &NodeFilter,
    options: &ViewOptions,
) -> Result<FetchedNodes> {
    let mut found = FetchedNodes::default();
    let first = found.first_read(filter, &filter.root);
    // Without the stat from before the listing, the first check would list the children again.
    let stat = match &first {
        Some(Read::Children(top)) => Some((top.clone(), conn.exists(top).start())),
        _ => None,
    };
    walk(conn, filter, options, Vec::from_iter(first), &|_| true, &mut found).await?;
    if let Some((top, stat)) = stat {
        found.outline.insert(top, stat.await.ok().flatten().map(|stat| stat.pzxid));
    }
    Ok(found)
}

/// Lists `dir`, and reads what `stored` lacks. Also returns the paths that are not listed.
///
/// # Errors
///
/// The errors of [`read_all`].
pub(super) async fn read_new(
    conn: &dyn Conn,
    filter: &NodeFilter,
    options: &ViewOptions,
    stored: &RwLock<NodeStore>,
    dir: &ZkPath,
) -> Result<(FetchedNodes, Vec<ZkPath>)> {
    let mut found = FetchedNodes::default();
    let mut names = found.accept(dir, conn.children(dir).await)?.unwrap_or_default().names;
    if !found.unreadable.is_empty() {
        return Ok((found, Vec::new()));
    }
    names.sort_unstable();
    let unlisted = stored.read().unlisted(dir, &names);
    let is_new = |path: &ZkPath| !stored.read().knows(path);
    let reads = names.iter().filter_map(|name| found.first_read(filter, &dir.child(name)));
    let reads = reads.filter(|read| is_new(read.path())).collect();
    walk(conn, filter, options, reads, &is_new, &mut found).await?;
    Ok((found, unlisted))
}

/// Adds the results of `reads` to `found`, and the nodes below them that are `wanted`.
async fn walk(
    conn: &dyn Conn,
    filter: &NodeFilter,
    options: &ViewOptions,
    reads: Vec<Read>,
    wanted: &(dyn Fn(&ZkPath) -> bool + Sync),
    found: &mut FetchedNodes,
) -> Result<()> {
    let mut bytes = 0;
    let mut levels = BatchReader::new(reads);
    while let Some((path, reply)) = levels.next(conn).await {
        match found.accept(&path, reply)? {
            Some(ReadReply::Node(node)) => {
                if node.stat.num_children > 0 && filter.has_below(&path) {
                    levels.push(Read::Children(path.clone()), Some(&node.stat));
                    found.outline.insert(path.clone(), Some(node.stat.pzxid));
                }
                bytes += size(&path, &node);
                found.nodes.push((path, Some(node)));
                check_size(filter, options, found.nodes.len(), bytes)?;
            }
            Some(ReadReply::Children(names)) => {
                let reads =
                    names.iter().filter_map(|name| found.first_read(filter, &path.child(name)));
                reads.filter(|read| wanted(read.path())).for_each(|read| levels.push(read, None));
            }
            // Unreadable, deleted since its parent was read, or not created yet.
            None | Some(ReadReply::Exists(_)) => {}
        }
    }
    sort(&mut found.nodes);
    Ok(())
}

/// Reads the nodes at `paths`.
///
/// # Errors
///
/// The errors of the connection.
pub(super) async fn read_some(
    conn: &dyn Conn,
    paths: impl IntoIterator<Item = ZkPath>,
) -> Result<FetchedNodes> {
    let mut replies = BatchReader::new(paths.into_iter().map(Read::Get));
    let mut found = FetchedNodes::default();
    while let Some((path, reply)) = replies.next(conn).await {
        let node = match found.accept(&path, reply)? {
            Some(ReadReply::Node(node)) => Some(node),
            _ => None,
        };
        found.nodes.push((path, node));
    }
    sort(&mut found.nodes);
    Ok(found)
}

/// Fails with `TooLarge` if a view has too many `nodes` or `bytes`.
pub(super) fn check_size(
    filter: &NodeFilter,
    options: &ViewOptions,
    nodes: usize,
    bytes: usize,
) -> Result<()> {
    let (limit, unit) = if nodes > options.max_nodes {
        (options.max_nodes, "nodes")
    } else if bytes > options.max_bytes {
        (options.max_bytes, "bytes")
    } else {
        return Ok(());
    };
    Err(Error::new("view", &filter.root, ErrorKind::TooLarge).with_detail(format!(
        "it has more than {limit} {unit}; raise the limit or choose a smaller subtree"
    )))
}
