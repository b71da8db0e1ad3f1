//! Step 3 of a round: pairs the nodes of the cut with the same nodes on the replica.
//!
//! Only the replicator writes to a replica, so it remembers what it has read and written there. If another client
//! writes there anyway, the audit marks the node, and every mark makes the replicator forget all nodes.

use std::collections::BTreeSet;

use super::super::GlobalOptions;
use super::super::pairs::{Nodes, Pairs, pair, read};
use crate::conn::Conn;
use crate::model::{ErrorKind, MultiOp, Node, Result, Stat, ZkPath};
use crate::tree::Entry;

/// How many nodes are remembered between rounds.
const MAX_NODES: usize = 10_000;
/// How many bytes of data may be added before all nodes are forgotten.
const MAX_BYTES: usize = 8 << 20;

/// The nodes that the replica is known to have or to lack.
#[derive(Default)]
pub(super) struct ReplicaNodes {
    nodes: Nodes,
    /// The size of all data that was added, including data that was replaced since.
    bytes: usize,
}

/// Returns `paths` and all their ancestors, parents first.
pub(super) fn with_ancestors<'a>(paths: impl IntoIterator<Item = &'a ZkPath>) -> BTreeSet<ZkPath> {
    let lineage = |path: &ZkPath| std::iter::successors(Some(path.clone()), ZkPath::parent);
    paths.into_iter().flat_map(lineage).collect()
}

impl ReplicaNodes {
    /// Reads the `paths` and ancestors that are replicated, and not known yet.
    pub(super) async fn load(
        &mut self,
        options: &GlobalOptions,
        replica: &dyn Conn,
        paths: &[ZkPath],
    ) -> Result<()> {
        let is_missing =
            |path: &ZkPath| options.is_replicated(path) && !self.nodes.contains_key(path);
        let missing: Vec<_> = with_ancestors(paths).into_iter().filter(is_missing).collect();
        let found = read(replica, &missing).await;
        for (path, node) in missing.into_iter().zip(found) {
            match &node {
                Ok(Some(entry)) => self.bytes += entry.data.len(),
                // `NoAuth` is stored instead, so that the plan skips the subtree and the round continues.
                Err(err) if err.kind() != ErrorKind::NoAuth => return Err(err.clone()),
                _ => {}
            }
            self.nodes.insert(path, node);
        }
        Ok(())
    }

    /// Pairs `sources` with the nodes that `load` has read. Their other ancestors are paired with themselves.
    ///
    /// Returns `None` if the replica lacks such an ancestor, unless it is in one of the subtrees `skipped`.
    pub(super) fn pair(&self, mut sources: Nodes, skipped: &[ZkPath]) -> Result<Option<Pairs>> {
        // A node that the primary has deleted needs no ancestors on the replica.
        let existing = sources.iter().filter(|(_, it)| !matches!(it, Ok(None)));
        let required = with_ancestors(existing.map(|(path, _)| path));
        let mut pairs = Pairs::new();
        for path in with_ancestors(sources.keys()) {
            // Ancestors above the replicated tree are never read.
            let Some(target) = self.nodes.get(&path).cloned() else { continue };
            // The left side is `None` for an ancestor that is not among `sources`. On the right side, `Ok(None)` is a
            // node that the replica lacks, and `Err` is a node that may not be read.
            let source = match (sources.remove(&path), &target) {
                (Some(source), _) => source,
                // The ancestor has not changed, so the replica's node stands in for the primary's. An ephemeral node
                // cannot: it is not a copy, and can have no children.
                (None, Ok(Some(same))) if !same.stat.is_ephemeral() => {
                    // The zxids of the replica mean nothing on the primary.
                    let stat = Stat { mzxid: 0, pzxid: 0, ..same.stat };
                    Ok(Some(Entry { stat, ..same.clone() }))
                }
                // The pair becomes `None`, which makes the plan skip the subtree.
                (None, Err(err)) => Err(err.clone()),
                _ if skipped.iter().any(|top| path.is_in(top)) || !required.contains(&path) => {
                    continue;
                }
                // The ancestor must be created, but `sources` has neither its data nor its ACL.
                _ => return Ok(None),
            };
            pairs.insert(path.clone(), pair(path, source, target)?);
        }
        Ok(Some(pairs))
    }

    /// Follows the writes `ops`, which the replica has applied.
    pub(super) fn replay(&mut self, ops: &[MultiOp]) {
        for op in ops {
            match op {
                MultiOp::Create { path, data, options } => {
                    // The default stat has the right counters and ACL version. Plans do not use the replica's zxids.
                    let node = Node { data: data.clone(), stat: Stat::default() };
                    let entry = Entry::without_acl(path.clone(), node);
                    self.bytes += data.len();
                    self.nodes.insert(
                        path.clone(),
                        Ok(Some(Entry { acl: options.acl.clone(), ..entry })),
                    );
                    self.count_child(path, 1);
                }
                MultiOp::Set { path, data, .. } => {
                    if let Some(Ok(Some(entry))) = self.nodes.get_mut(path) {
                        self.bytes += data.len();
                        entry.data = data.clone();
                    }
                }
                MultiOp::Delete { path, .. } => {
                    self.nodes.insert(path.clone(), Ok(None));
                    self.count_child(path, -1);
                }
                MultiOp::Check { .. } => {}
            }
        }
        if self.nodes.len() > MAX_NODES || self.bytes > MAX_BYTES {
            self.clear();
        }
    }

    /// Updates the stat of the parent of `child`, which has gained or lost a child.
    fn count_child(&mut self, child: &ZkPath, change: i32) {
        if let Some(Ok(Some(parent))) = child.parent().and_then(|it| self.nodes.get_mut(&it)) {
            // `next_sequence` is computed from both fields, so a create raises it and a delete does not.
            parent.stat.num_children += change;
            parent.stat.cversion = parent.stat.cversion.wrapping_add(1);
        }
    }

    pub(super) fn forget(&mut self, path: &ZkPath) {
        self.nodes.remove(path);
    }

    pub(super) fn clear(&mut self) {
        *self = ReplicaNodes::default();
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cell, node, nodes, path, record};
    use super::*;
    use crate::conn::ConnExt as _;
    use crate::model::{Acl, CreateOptions, Multi, Version};

    async fn loaded(cell: &Cell, paths: &[&str]) -> ReplicaNodes {
        let mut known = ReplicaNodes::default();
        let paths: Vec<_> = paths.iter().map(|it| path(it)).collect();
        known.load(&cell.options, &cell.replica, &paths).await.unwrap();
        known
    }

    #[tokio::test]
    async fn ancestors_outside_the_cut_do_not_differ() {
        let cell = Cell::with_tree(r#"{"/a": "kept", "/a/b": "old"}"#).await;
        let known = loaded(&cell, &["/a/b"]).await;
        let pairs = known.pair(nodes([node("/a/b", "new", 0)]), &[]).unwrap().unwrap();
        let differs: Vec<_> = pairs.values().flatten().map(|it| it.data_differs()).collect();
        assert_eq!(differs, [false, false, true]);
    }

    #[tokio::test]
    async fn a_missing_ancestor_needs_a_catch_up_unless_it_was_skipped_or_is_not_needed() {
        let cell = Cell::with_tree("{}").await;
        let known = loaded(&cell, &["/a/b"]).await;
        let created = || nodes([node("/a/b", "", 0)]);
        assert!(known.pair(created(), &[]).unwrap().is_none());
        assert!(known.pair(created(), &[path("/a")]).unwrap().is_some());
        assert!(known.pair([(path("/a/b"), Ok(None))].into(), &[]).unwrap().is_some());
    }

    #[tokio::test]
    async fn replayed_writes_give_what_the_replica_has_without_a_request() {
        let cell = Cell::with_tree(r#"{"/a/old": "", "/a/set": "0"}"#).await;
        let paths = ["/a", "/a/new", "/a/old", "/a/set"];
        let mut known = loaded(&cell, &paths).await;
        let multi = Multi::new()
            .create("/a/new", "x", CreateOptions::default().with_acl(Acl::open()))
            .delete("/a/old", Version::Any)
            .set("/a/set", "1", Version::Any);
        cell.replica.multi(multi.clone()).await.unwrap();
        known.replay(&multi.into_ops().unwrap());
        let read = loaded(&cell, &paths).await;
        let summary = |nodes: &ReplicaNodes| -> Vec<_> {
            let all = nodes.nodes.values().map(|it| it.clone().unwrap());
            all.map(|it| {
                it.map(|it| (it.data, it.acl, it.stat.next_sequence(), it.stat.num_children))
            })
            .collect()
        };
        assert_eq!(summary(&known), summary(&read));
        let requests = record(&cell.replica);
        known.load(&cell.options, &cell.replica, &paths.map(path)).await.unwrap();
        assert!(requests.lock().is_empty());
    }

    #[test]
    fn memory_is_bounded() {
        let mut known = ReplicaNodes::default();
        let data = bytes::Bytes::from(vec![0; MAX_BYTES + 1]);
        known.replay(&[MultiOp::Create { path: path("/a"), data, options: Default::default() }]);
        assert!(known.nodes.is_empty());
    }
}
