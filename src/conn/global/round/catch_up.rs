//! The catch-up: copies a tree that has changed too much for a cut, or whose changes are not known.
//!
//! It copies nodes in chunks, as they are at that moment. The next cut corrects those that have changed meanwhile.

use super::super::pairs::{CHUNK_SIZE, Pairs, children_only_in, read_pairs};
use super::apply::{Copier, Part};
use super::collect::Changes;
use super::compare::with_ancestors;
use crate::conn::Conn;
use crate::model::{ErrorKind, Result, Stat, ZkPath};
use crate::tree::{self, ScanOptions};

/// Whether a node is known to be unchanged since `zxid`. An ACL change has no zxid, so `aversion` must be 0.
fn is_unchanged_since(stat: &Stat, zxid: i64) -> bool {
    // Once the sequence counter is exhausted, a new child no longer changes `pzxid`.
    zxid > 0
        && stat.mzxid.max(stat.pzxid) <= zxid
        && stat.aversion == 0
        && stat.sequences_left() > 0
}

/// Whether the node `path` exists on both sides, and has children on the replica.
fn has_replica_children(pairs: &Pairs, path: &ZkPath) -> bool {
    let Some(Some(pair)) = pairs.get(path) else { return false };
    pair.source.is_some() && pair.target.as_ref().is_some_and(|it| it.stat.num_children > 0)
}

impl Copier<'_> {
    /// Copies `changes` from `primary`. Returns whether that took a scan.
    pub(super) async fn catch_up(&mut self, primary: &dyn Conn, changes: Changes) -> Result<bool> {
        // Each subtree comes with the zxid up to which the replica has its changes.
        let mut scans = Vec::new();
        if changes.has_gap {
            let applied = &self.replica.applied;
            // An earlier replicator may have missed nodes that this one can see.
            let sees_more = self.sees_all_nodes && !applied.sees_all_nodes;
            scans.push((self.options.top.clone(), if sees_more { 0 } else { applied.beat.zxid }));
            scans.extend(self.counters.take_unlisted().into_iter().map(|path| (path, 0)));
        }
        if changes.retries_skipped {
            scans.extend(self.skipped.drain(..).map(|path| (path, 0)));
        }
        for (root, since) in &scans {
            self.scan(primary, root, *since).await?;
        }
        self.copy_and_prune(primary, &Vec::from_iter(changes.paths)).await?;
        // Counters come last, because each copied child raises them.
        for chunk in self.counters.take_all().chunks(CHUNK_SIZE) {
            self.copy(self.read(primary, chunk).await?, Part::WithCounters).await?;
        }
        self.known.clear();
        Ok(!scans.is_empty())
    }

    /// Copies the nodes at and below `root` that have changed since the zxid `since`.
    async fn scan(&mut self, primary: &dyn Conn, root: &ZkPath, since: i64) -> Result<()> {
        let excluded = self.options.scope(root).excluded;
        let mut entries = tree::scan(primary, root, ScanOptions { excluded, ..Default::default() });
        let mut paths = Vec::new();
        while let Some(entry) = entries.next().await {
            self.replica.applied.scanned += 1;
            match entry {
                Ok(entry) if is_unchanged_since(&entry.stat, since) => {}
                Ok(entry) => paths.push(entry.path),
                // Such a node is compared too, so that it is deleted on the replica or listed as skipped.
                Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {
                    paths.push(ZkPath::new(err.path())?);
                }
                Err(err) => return Err(err),
            }
            if paths.len() >= CHUNK_SIZE {
                self.copy_and_prune(primary, &std::mem::take(&mut paths)).await?;
            }
        }
        self.copy_and_prune(primary, &paths).await
    }

    /// Copies `paths`, and deletes their children that only the replica has.
    async fn copy_and_prune(&mut self, primary: &dyn Conn, paths: &[ZkPath]) -> Result<()> {
        for chunk in paths.chunks(CHUNK_SIZE) {
            let pairs = self.read(primary, chunk).await?;
            // A scan of the primary cannot find deleted nodes. Only the child lists of their parents show them.
            let lists = chunk
                .iter()
                .filter(|path| has_replica_children(&pairs, path))
                .map(|path| children_only_in(&self.conn, primary, path));
            let extra = futures::future::try_join_all(lists.collect::<Vec<_>>()).await?.concat();
            self.copy(pairs, Part::WithoutCounters).await?;
            for chunk in extra.chunks(CHUNK_SIZE) {
                self.copy(self.read(primary, chunk).await?, Part::WithoutCounters).await?;
            }
        }
        Ok(())
    }

    /// Reads `paths` and their ancestors on both ensembles.
    async fn read(&self, primary: &dyn Conn, paths: &[ZkPath]) -> Result<Pairs> {
        read_pairs(self.options, primary, &self.conn, with_ancestors(paths)).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cell, path};
    use super::*;
    use crate::conn::ConnExt as _;
    use crate::model::{Mode, Version};

    fn gap() -> Changes {
        Changes { has_gap: true, ..Changes::default() }
    }

    #[tokio::test]
    async fn a_scan_finds_sets_creates_and_deletes_without_events() {
        let cell = Cell::with_tree(r#"{"/a/set": "0", "/b/gone/child": ""}"#).await;
        cell.primary.set("/a/set", "1", Version::Any).await.unwrap();
        cell.primary.create("/new", "", Mode::Persistent).await.unwrap();
        tree::remove_all(&cell.primary, "/b/gone").await.unwrap();
        assert!(cell.copier().catch_up(&cell.primary, gap()).await.unwrap());
        assert_eq!(cell.replica_data("/a/set").await.unwrap(), "1");
        assert!(cell.replica_data("/new").await.is_some());
        assert!(cell.replica_data("/b/gone").await.is_none());
    }

    #[tokio::test]
    async fn children_in_later_chunks_do_not_raise_a_counter_twice() {
        let cell = Cell::with_tree(r#"{"/a": ""}"#).await;
        let children = (0..CHUNK_SIZE + 50).map(|n| (format!("/a/{n}"), ""));
        tree::create_many(&cell.primary, children, Mode::Persistent).await.unwrap();
        cell.primary.delete("/a/0", Version::Any).await.unwrap();
        cell.copier().catch_up(&cell.primary, gap()).await.unwrap();
        let counter = cell.replica.get("/a").await.unwrap().stat.next_sequence();
        assert_eq!(counter as usize, CHUNK_SIZE + 50);
    }

    #[tokio::test]
    async fn a_scan_leaves_excluded_subtrees_alone_on_both_sides() {
        let mut cell = Cell::with_tree("{}").await;
        cell.options.excluded = vec![path("/locks")];
        tree::ensure_path(&cell.primary, "/locks/primary").await.unwrap();
        tree::ensure_path(&cell.replica, "/locks/replica").await.unwrap();
        cell.copier().catch_up(&cell.primary, gap()).await.unwrap();
        assert_eq!(cell.replica.children("/locks").await.unwrap().names, ["replica"]);
    }

    #[test]
    fn a_node_with_a_changed_acl_or_a_full_counter_is_never_known_to_be_unchanged() {
        let old = Stat { mzxid: 5, pzxid: 5, ..Stat::default() };
        assert!(is_unchanged_since(&old, 5));
        assert!(!is_unchanged_since(&Stat { pzxid: 6, ..old }, 5));
        assert!(!is_unchanged_since(&Stat { aversion: 1, ..old }, 5));
        assert!(!is_unchanged_since(&Stat { cversion: -2, ..old }, 5));
    }
}
