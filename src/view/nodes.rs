//! The node storage of a `TreeView`.
//!
//! `Snapshot` is a copy-on-write map from paths to nodes. `NodeStore` applies read results (`Updates`) to that
//! map and returns the differences as `Change` events.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use std::sync::Arc;

use super::changes::Change;
use crate::model::{Error, Failed, Node, ZkPath};

/// The nodes of a [`TreeView`](super::TreeView) at one time. Later changes do not affect it.
///
/// Taking a snapshot costs nothing. While a snapshot exists, the next change of the view copies the list of
/// nodes once, but not their data.
#[derive(Clone, Debug, Default)]
pub struct Snapshot(pub(super) Arc<BTreeMap<ZkPath, Node>>);

impl Snapshot {
    /// Returns the node at `path`.
    pub fn get(&self, path: impl AsRef<str>) -> Option<&Node> {
        self.0.get(path.as_ref())
    }

    /// Returns the names of the children of `path` that the view has, in ascending order.
    pub fn children(&self, path: impl AsRef<str>) -> Vec<&str> {
        let parent = path.as_ref().trim_end_matches('/');
        let prefix = format!("{parent}/");
        let mut names = Vec::new();
        let mut from = Bound::Included(prefix.clone());
        while let Some((path, _)) =
            self.0.range::<str, _>((from.as_ref().map(String::as_str), Bound::Unbounded)).next()
            && let Some(name) = path.as_str().strip_prefix(&prefix)
        {
            from = match name.split_once('/') {
                // Skips the nodes below this child: `0` follows `/`.
                Some((child, _)) => Bound::Included(format!("{prefix}{child}0")),
                None => {
                    names.push(name);
                    Bound::Excluded(path.to_string())
                }
            };
        }
        // The path `/` matches its own prefix, with an empty name.
        names.retain(|name| !name.is_empty());
        names
    }

    /// The nodes in the order of their paths as text.
    pub fn iter(&self) -> btree_map::Iter<'_, ZkPath, Node> {
        self.0.iter()
    }

    /// The number of nodes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<'a> IntoIterator for &'a Snapshot {
    type Item = (&'a ZkPath, &'a Node);
    type IntoIter = btree_map::Iter<'a, ZkPath, Node>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// The newest state of some nodes, in the order of their paths; `None` for a node that does not exist.
pub(super) type Updates = Vec<(ZkPath, Option<Node>)>;

/// Sorts `updates`. The sort is unstable, so each path must occur only once.
pub(super) fn sort(updates: &mut Updates) {
    updates.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
}

/// Whether `updates` has the node at `path`.
pub(super) fn has(updates: &Updates, path: &ZkPath) -> bool {
    updates.binary_search_by(|(other, _)| other.cmp(path)).is_ok()
}

/// The current nodes of a view.
#[derive(Debug, Default)]
pub(super) struct NodeStore {
    pub(super) snapshot: Snapshot,
    /// Bytes of paths and data.
    pub(super) bytes: usize,
    /// Nodes that exist and may not be read.
    pub(super) unreadable: BTreeMap<ZkPath, Error>,
    pub(super) outline: Outline,
}

/// The paths at which a node can appear without an event: directories, and names that the pattern spells out.
///
/// A directory has the `pzxid` from before its last listing, if that is known. The stat in the snapshot can be newer.
pub(super) type Outline = BTreeMap<ZkPath, Option<i64>>;

impl NodeStore {
    /// Whether `path` has been read, whatever was found there.
    pub(super) fn knows(&self, path: &ZkPath) -> bool {
        self.snapshot.0.contains_key(path)
            || self.outline.contains_key(path)
            || self.unreadable.contains_key(path)
    }

    /// The paths of the snapshot and of the outline, each once.
    pub(super) fn paths(&self) -> impl Iterator<Item = &ZkPath> {
        let outline = self.outline.keys().filter(|path| !self.snapshot.0.contains_key(*path));
        self.snapshot.0.keys().chain(outline)
    }

    /// Returns the paths below `dir` that are not at or below one of its children `names`, which must be sorted.
    pub(super) fn unlisted(&self, dir: &ZkPath, names: &[String]) -> Vec<ZkPath> {
        let prefix = format!("{}/", dir.as_str().trim_end_matches('/'));
        let below = (Bound::Excluded(prefix.as_str()), Bound::Unbounded);
        let is_below = |path: &&ZkPath| path.as_str().starts_with(&prefix);
        let nodes = self.snapshot.0.range::<str, _>(below).map(|(path, _)| path);
        let outline = self.outline.range::<str, _>(below).map(|(path, _)| path);
        let is_unlisted = |path: &&ZkPath| {
            let child = path.as_str()[prefix.len()..].split('/').next().unwrap_or_default();
            names.binary_search_by(|name| name.as_str().cmp(child)).is_err()
        };
        let paths = nodes.take_while(is_below).chain(outline.take_while(is_below));
        paths.filter(is_unlisted).cloned().collect()
    }

    /// The unreadable nodes with their errors.
    pub(super) fn failures(&self) -> Vec<Failed> {
        let unreadable = self.unreadable.clone().into_iter();
        unreadable.map(|(prefix, error)| Failed { prefix, error }).collect()
    }

    /// Whether `updates` has a node that was unreadable, so that the nodes below it are unknown.
    pub(super) fn gains_access(&self, updates: &Updates) -> bool {
        updates.iter().any(|(path, node)| node.is_some() && self.unreadable.contains_key(path))
    }

    /// Marks each stored node that `updates` lacks as deleted in `updates`. Call this after a full read.
    pub(super) fn mark_missing_as_deleted(&self, updates: &mut Updates) {
        let gone = self.snapshot.0.keys().filter(|path| !has(updates, path));
        let gone: Vec<_> = gone.map(|path| (path.clone(), None)).collect();
        if !gone.is_empty() {
            updates.extend(gone);
            sort(updates);
        }
    }

    /// Fills an empty view without reporting changes. Takes less memory than [`update`](Self::update).
    pub(super) fn fill(&mut self, updates: Updates) {
        let nodes = updates.into_iter().filter_map(|(path, node)| Some((path, node?))).collect();
        self.snapshot = Snapshot(Arc::new(nodes));
        self.bytes = self.snapshot.iter().map(|(path, node)| size(path, node)).sum();
    }

    /// Applies `updates`. Returns the differences: deletions first, children before their parents.
    pub(super) fn update(&mut self, updates: Updates) -> Vec<Change> {
        let mut changes = Vec::new();
        let nodes = Arc::make_mut(&mut self.snapshot.0);
        for (path, new) in updates.iter().rev() {
            let Some(old) = nodes.get(path.as_str()) else { continue };
            if new.as_ref().is_none_or(|new| new.stat.czxid != old.stat.czxid) {
                self.bytes -= size(path, old);
                nodes.remove(path.as_str());
                changes.push(Change::Deleted(path.clone()));
            }
        }
        for (path, new) in updates {
            let Some(new) = new else { continue };
            self.bytes += size(&path, &new);
            let Some(old) = nodes.insert(path.clone(), new.clone()) else {
                changes.push(Change::Created(path, new));
                continue;
            };
            self.bytes -= size(&path, &old);
            // After a reload, the node may come from another ensemble, whose zxids are unrelated.
            if old.stat.mzxid != new.stat.mzxid || old.data != new.data {
                changes.push(Change::Updated(path, new));
            }
        }
        changes
    }
}

/// The bytes that count for [`ViewOptions::with_max_bytes`](super::ViewOptions::with_max_bytes).
pub(super) fn size(path: &ZkPath, node: &Node) -> usize {
    path.as_str().len() + node.data.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Stat;

    fn node(czxid: i64, mzxid: i64) -> Option<Node> {
        Some(Node { stat: Stat { czxid, mzxid, ..Stat::default() }, data: "x".into() })
    }

    fn news(nodes: &[(&str, Option<Node>)]) -> Updates {
        let node = |(path, node): &(&str, Option<Node>)| (ZkPath::new(path).unwrap(), node.clone());
        let mut news = nodes.iter().map(node).collect();
        sort(&mut news);
        news
    }

    fn shown(changes: Vec<Change>) -> Vec<String> {
        let sign = |change: &Change| match change {
            Change::Created(..) => '+',
            Change::Updated(..) => '~',
            Change::Deleted(_) => '-',
            _ => '?',
        };
        changes.iter().map(|change| format!("{}{}", sign(change), change.path())).collect()
    }

    #[test]
    fn a_parent_is_created_first_and_deleted_last() {
        let mut nodes = NodeStore::default();
        let changes = nodes.update(news(&[("/a/b", node(2, 2)), ("/a", node(1, 1))]));
        assert_eq!(shown(changes), ["+/a", "+/a/b"]);
        assert_eq!(nodes.bytes, "/a/a/bxx".len());
        let changes = nodes.update(news(&[("/a/b", None), ("/a", None), ("/c", None)]));
        assert_eq!(shown(changes), ["-/a/b", "-/a"]);
        assert_eq!((nodes.bytes, nodes.snapshot.len()), (0, 0));
    }

    /// Both nodes have data version 0.
    #[test]
    fn a_node_that_was_created_again_is_reported_as_deleted_and_created() {
        let mut nodes = NodeStore::default();
        nodes.update(news(&[("/a", node(1, 1)), ("/a/b", node(2, 2))]));
        let changes = nodes.update(news(&[("/a", node(5, 5)), ("/a/b", node(6, 6))]));
        assert_eq!(shown(changes), ["-/a/b", "-/a", "+/a", "+/a/b"]);
        let changes = nodes.update(news(&[("/a", node(5, 7)), ("/a/b", node(6, 6))]));
        assert_eq!(shown(changes), ["~/a"]);
    }

    #[test]
    fn nodes_that_were_not_found_are_deleted() {
        let mut nodes = NodeStore::default();
        nodes.update(news(&[("/a", node(1, 1)), ("/b", node(2, 2))]));
        let mut all = news(&[("/b", node(2, 2))]);
        nodes.mark_missing_as_deleted(&mut all);
        assert_eq!(shown(nodes.update(all)), ["-/a"]);
    }

    #[test]
    fn children_are_found_among_similar_names() {
        let mut nodes = NodeStore::default();
        let paths = ["/", "/a", "/a/b", "/a/b/c", "/a/b-", "/a/b!", "/a/b0", "/a-", "/a-/x"];
        let all: Vec<_> = paths.iter().map(|path| (*path, node(1, 1))).collect();
        nodes.fill(news(&all));
        assert_eq!(nodes.bytes, paths.iter().map(|path| path.len() + 1).sum::<usize>());
        assert_eq!(nodes.snapshot.children("/"), ["a", "a-"]);
        assert_eq!(nodes.snapshot.children("/a"), ["b", "b!", "b-", "b0"]);
        assert!(nodes.snapshot.children("/a/b/c").is_empty());
    }
}
