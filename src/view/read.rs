//! Fetches nodes for a `TreeView`: the whole subtree (`read_all`), or only changed paths (`read_some`).

use std::collections::BTreeMap;

use super::filter::NodeFilter;
use super::nodes::{Updates, size, sort};
use super::options::ViewOptions;
use crate::conn::Conn;
use crate::model::{Error, ErrorKind, Read, ReadReply, Result, ZkPath, if_exists};
use crate::tree::LevelWalk;
use crate::tree::read::Window;

/// The result of a read: the nodes, and the paths that failed with `NoAuth`.
#[derive(Debug, Default)]
pub(super) struct FetchedNodes {
    pub(super) nodes: Updates,
    pub(super) unreadable: BTreeMap<ZkPath, Error>,
}

impl FetchedNodes {
    /// Returns `reply`, or `None` if the node is missing or unreadable. Any other error fails the whole read.
    fn accept(&mut self, path: &ZkPath, reply: Result<ReadReply>) -> Result<Option<ReadReply>> {
        match reply {
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                self.unreadable.insert(path.clone(), err);
                Ok(None)
            }
            reply => if_exists(reply),
        }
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
    let mut bytes = 0;
    let mut levels =
        LevelWalk::new(conn, first_read(filter, filter.root.clone())).with_window(Window::DATA);
    while let Some((path, reply)) = levels.next().await? {
        match found.accept(&path, reply)? {
            Some(ReadReply::Node(node)) => {
                if node.stat.num_children > 0 && filter.has_below(&path) {
                    levels.add([Read::Children(path.clone())]);
                }
                bytes += size(&path, &node);
                found.nodes.push((path, Some(node)));
                check_size(filter, options, found.nodes.len(), bytes)?;
            }
            Some(ReadReply::Children(names)) => {
                levels.add(names.iter().filter_map(|name| first_read(filter, path.child(name))));
            }
            // Unreadable, deleted since its parent was read, or not created yet.
            None | Some(ReadReply::Exists(_)) => {}
        }
    }
    sort(&mut found.nodes);
    Ok(found)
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
    let mut replies = LevelWalk::new(conn, paths.into_iter().map(Read::Get));
    let mut found = FetchedNodes::default();
    while let Some((path, reply)) = replies.next().await? {
        let node = match found.accept(&path, reply)? {
            Some(ReadReply::Node(node)) => Some(node),
            _ => None,
        };
        found.nodes.push((path, node));
    }
    sort(&mut found.nodes);
    Ok(found)
}

/// Returns the first read at or below `path`, if the view may have nodes there.
fn first_read(filter: &NodeFilter, path: ZkPath) -> Option<Read> {
    let path = filter.skip_literal_names(path);
    if filter.has(&path) {
        Some(Read::Get(path))
    } else if filter.has_below(&path) {
        Some(Read::Children(path))
    } else {
        None
    }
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
