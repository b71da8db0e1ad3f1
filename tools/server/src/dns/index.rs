//! `Index`: the entries of a zone by DNS name, and how node paths become such names.
//!
//! A node name may have dots, so several nodes can have the same DNS name. The node with the longest path wins,
//! so that a node `db.prod` cannot add addresses to a protected `prod/db`.
//!
//! The node `<root>/prod/db` has the name `db.prod` and the *depth* 2. A *member* is a node that also adds its entries
//! to its parent's name, such as an ephemeral instance of a service. A cell's *generation* grows each time its nodes
//! are read anew, so that the leftovers of earlier reads can be dropped.

use std::collections::{HashMap, HashSet};

use tracing::{Level, warn};
use zkcells::internal::naming::{is_label, is_member};
use zkcells::internal::telemetry;
use zkcells::naming::{Service, ServiceEntry};
use zkcells::{Node, ZkPath};

/// The longest DNS name in bytes. No query can ask for a longer name.
const MAX_NAME: usize = 253;

/// The entries of all cells by name. Names are relative to the zone and in lower case; the apex is empty.
#[derive(Default)]
pub(super) struct Index(HashMap<Box<str>, Vec<NameSource>>);

/// What one node adds to one name.
pub(super) struct NameSource {
    pub(super) cell: usize,
    generation: u32,
    path: ZkPath,
    /// The number of nodes from the root to the node that has this name. `None` for an empty non-terminal, such as
    /// the name `b` of the node `a.b`: it has no entries, and any depth outranks it.
    depth: Option<usize>,
    pub(super) entries: Box<[ServiceEntry]>,
}

impl Index {
    /// Returns the nodes that make up `name`.
    pub(super) fn get(&self, name: &str) -> impl Iterator<Item = &NameSource> + Clone {
        let sources = self.0.get(name).map_or(&[][..], Vec::as_slice);
        let deepest = sources.iter().map(|source| source.depth).max();
        sources.iter().filter(move |source| Some(source.depth) == deepest)
    }

    /// Adds or replaces the node at `path` of the zone at `root`. Logs what cannot be served as it is.
    pub(super) fn set(
        &mut self,
        cell: usize,
        generation: u32,
        root: &ZkPath,
        path: &ZkPath,
        node: &Node,
    ) {
        let (service, bad) = Service::parse(&node.data);
        if !bad.is_empty() {
            // The reasons quote the node's data.
            let entries = bad.len();
            report(path, move |path| {
                warn!(path, entries, "a name has invalid entries; zk dns get shows them")
            });
        }
        self.remove(cell, root, path);
        let labels = labels_of(path.name());
        let mut names = names_of(root, path);
        let is_member = is_member(node);
        let depth = path.components().count() - root.components().count();
        let mut add = |name: &str, depth: Option<usize>, as_member: bool, entries: &[_]| {
            if name.len() > MAX_NAME {
                return;
            }
            let sources = self.0.entry(name.into()).or_default();
            let is_rival = |other: &NameSource| other.depth.is_some() && other.depth != depth;
            if !as_member && depth.is_some() && sources.iter().any(is_rival) {
                let name = name.to_owned();
                report(path, move |path| {
                    warn!(
                        path,
                        name, "two nodes map to the same DNS name; the longer path is used"
                    );
                });
            }
            let path = path.clone();
            let entries = entries.into();
            sources.push(NameSource { cell, generation, path, depth, entries });
        };
        if path != root {
            warn_about_name(path, &labels, is_member);
            // The last name is the parent's. It is always taken off the list, but only a member adds to it.
            if let Some(parent) = names.pop().filter(|_| is_member) {
                add(&parent, Some(depth - 1), true, &service.entries);
            }
        }
        let mut names = names.iter();
        if let Some(own) = names.next() {
            add(own, Some(depth), false, &service.entries);
        }
        names.for_each(|between| add(between, None, false, &[]));
    }

    /// Removes the node at `path`, also from the members of its parent.
    pub(super) fn remove(&mut self, cell: usize, root: &ZkPath, path: &ZkPath) {
        for name in names_of(root, path) {
            let Some(sources) = self.0.get_mut(&*name) else { continue };
            sources.retain(|source| source.cell != cell || source.path != *path);
            if sources.is_empty() {
                self.0.remove(&*name);
            }
        }
    }

    /// Removes the nodes of `cell` that belong to another generation.
    pub(super) fn keep_generation(&mut self, cell: usize, generation: u32) {
        self.retain(|source| source.cell != cell || source.generation == generation);
    }

    /// Removes all nodes of `cell`.
    pub(super) fn remove_cell(&mut self, cell: usize) {
        self.retain(|source| source.cell != cell);
    }

    fn retain(&mut self, keeps: impl Fn(&NameSource) -> bool) {
        self.0.retain(|_, sources| {
            sources.retain(&keeps);
            !sources.is_empty()
        });
    }
}

/// The names that unreadable nodes may have records for.
#[derive(Default)]
pub(super) struct UnreadableNames {
    /// The names of these nodes, with their depths. Any name below them may exist, too.
    own: HashMap<String, usize>,
    /// The shorter names of each such node, up to its parent's name, because the node may be a member there.
    above: HashSet<String>,
}

impl UnreadableNames {
    /// Adds the unreadable node at `path` of the zone at `root`.
    pub(super) fn add(&mut self, root: &ZkPath, path: &ZkPath) {
        let mut names = names_of(root, path).into_iter();
        let depth = path.components().skip(root.components().count()).count();
        if let Some(name) = names.next() {
            let known = self.own.entry(name).or_default();
            *known = depth.max(*known);
        }
        self.above.extend(names);
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        let suffixes = name.match_indices('.').map(|(dot, _)| name.split_at(dot + 1).1);
        self.above.contains(name) || suffixes.chain([name, ""]).any(|it| self.own.contains_key(it))
    }

    /// Whether an unreadable node may have `name` at a longer path than `source`, and so would win.
    pub(super) fn outranks(&self, name: &str, source: &NameSource) -> bool {
        // An unreadable node with a suffix of `name` may have one level of descendants for each remaining label.
        let suffixes = std::iter::successors(Some(name), |it| Some(it.split_once('.')?.1));
        let depths = suffixes.enumerate().filter_map(|(below, it)| Some(self.own.get(it)? + below));
        depths.max() > source.depth
    }
}

/// Returns the labels for a node name: in lower case, with `-` for each character that DNS does not allow.
fn labels_of(name: &str) -> String {
    name.to_ascii_lowercase()
        .replace(|char: char| char != '.' && !is_label(char.encode_utf8(&mut [0; 4])), "-")
}

/// Returns the DNS name of the node at `path`, then each shorter name up to and including its parent's.
fn names_of(root: &ZkPath, path: &ZkPath) -> Vec<String> {
    let below_root = path.components().skip(root.components().count());
    let mut labels: Vec<String> = below_root.map(labels_of).collect();
    labels.reverse();
    let own_labels = labels.first().map_or(0, |own| own.split('.').count());
    let shorten = |name: &String| Some(name.split_once('.').map_or("", |(_, rest)| rest).into());
    let name = labels.join(".");
    if name.len() > MAX_NAME {
        return vec![name, labels.split_off(1).join(".")];
    }
    std::iter::successors(Some(name), shorten).take(own_labels + 1).collect()
}

/// Logs if no query can reach the node at `path`, or only by another name.
fn warn_about_name(path: &ZkPath, labels: &str, is_member: bool) {
    // A first label with `_` asks for a port.
    if labels.starts_with('_') || !labels.split('.').all(is_label) {
        let reason = "a label is empty, has more than 63 characters, or starts with _";
        report(path, move |path| warn!(path, reason, "node has no DNS name"));
    } else if !is_member && !labels.eq_ignore_ascii_case(path.name()) {
        let name = labels.to_owned();
        report(path, move |path| warn!(path, name, "node has another name in DNS"));
    }
}

/// Logs a `warning` about `path` on another thread, because a blocked subscriber would stall all queries, which wait for the index.
fn report(path: &ZkPath, warning: impl FnOnce(&str) + Send + 'static) {
    let path = path.clone();
    telemetry::send(Level::WARN, move || warning(path.as_str()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deepest_node_of_a_name_wins() {
        let root = ZkPath::root();
        let node = Node { data: "".into(), stat: Default::default() };
        for (paths, name, winner) in [
            (vec!["/a.b"], "b", "/a.b"),
            (vec!["/a.b", "/b"], "b", "/b"),
            (vec!["/b", "/a.b"], "b", "/b"),
            (vec!["/a.b", "/b/a"], "a.b", "/b/a"),
            (vec!["/b/a", "/a.b"], "a.b", "/b/a"),
        ] {
            let mut index = Index::default();
            for path in &paths {
                index.set(0, 0, &root, &ZkPath::new(path).unwrap(), &node);
            }
            let found: Vec<_> = index.get(name).map(|source| source.path.as_str()).collect();
            assert_eq!(found, [winner], "{name} among {paths:?}");
        }
    }

    #[test]
    fn names_that_no_query_can_ask_for_take_no_memory() {
        let root = ZkPath::root();
        let mut index = Index::default();
        let path = root.child(&"x".repeat(300)).child(&["a"; 100].join("."));
        index.set(0, 0, &root, &path, &Node { data: "".into(), stat: Default::default() });
        assert_eq!(index.0.len(), 0);
    }
}
