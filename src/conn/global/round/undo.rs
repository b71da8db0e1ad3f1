//! Undo records: how a replica returns to its last cut if a round was applied only in part.
//!
//! A round that fits one `multi` takes the replica from one cut to the next. Before any other write to the tree,
//! the copier saves the old state of the node in a *record*, a child of the metadata node `undo`:
//!
//! | name | meaning |
//! |---|---|
//! | `absent.<path>` | the node did not exist |
//! | `<counter>.<path>` | the node had this sequence counter, and the data and ACL of the record |
//!
//! So only clients that may read a node may read its saved data. Records count only while the replica is
//! [`Integrity::Undoable`]. An undo loses no confirmed write, because the position moves only at the end of a round.
//! If a record cannot be written, the replica is [`Integrity::MaybeInconsistent`] until its next cut.

use std::collections::{BTreeMap, BTreeSet};

use super::super::nodes::{Integrity, decode_path, encode_path};
use super::super::pairs::{CHUNK_SIZE, Nodes, Pairs, read};
use super::apply::{Batches, Copier, Part, is_refusal};
use super::plan::delete;
use crate::conn::ConnExt as _;
use crate::model::{CreateOptions, Error, ErrorKind, MultiOp, Result, Stat, ZkPath, if_exists};
use crate::tree::Entry;

/// The most bytes of node data in the records of one replica.
const MAX_SAVED_BYTES: usize = 32 << 20;
/// The most subtrees that are listed as possibly inconsistent.
const MAX_INCONSISTENT_SUBTREES: usize = 12;
/// The most bytes in their paths. Each batch contains them.
const MAX_INCONSISTENT_PATH_BYTES: usize = 600;

/// The undo records of a replica.
#[derive(Default)]
pub(super) struct Records {
    /// Whether the node `undo` exists.
    has_parent: bool,
    /// The path of the record of each saved node.
    by_path: BTreeMap<ZkPath, ZkPath>,
    /// The size of the list of all records, in bytes.
    list_size: usize,
}

impl Records {
    fn insert(&mut self, path: ZkPath, record: ZkPath) {
        self.list_size += listed_size(&record);
        self.by_path.insert(path, record);
    }
}

fn listed_size(record: &ZkPath) -> usize {
    4 + record.name().len()
}

impl Copier<'_> {
    /// Lists the records that earlier replicators have left.
    pub(crate) async fn load_records(&mut self) -> Result<()> {
        let parent = self.options.undo();
        let children = if_exists(self.conn.children(&parent).await)?;
        self.records = Records { has_parent: children.is_some(), ..Records::default() };
        for name in children.unwrap_or_default().names {
            if let Some(path) = name.split_once('.').and_then(|(_, path)| decode_path(path)) {
                self.records.insert(path, parent.child(&name));
            }
        }
        Ok(())
    }

    /// Deletes the records, unless they still count.
    pub(crate) async fn clear_records(&mut self) -> Result<()> {
        if matches!(self.replica.applied.integrity, Integrity::Undoable { .. }) {
            return Ok(());
        }
        let mut batches = Batches::default();
        self.records.list_size = 0;
        for record in std::mem::take(&mut self.records.by_path).into_values() {
            batches.push([delete(record)]);
        }
        for batch in batches.0 {
            self.send(batch.ops, None).await?;
        }
        Ok(())
    }

    /// Saves the nodes `paths`, or marks them as possibly inconsistent. `pairs` has nodes that were read already.
    ///
    /// The next batch stores the new [`Integrity`], so one must be sent before or with the change.
    pub(super) async fn save(&mut self, paths: &[ZkPath], pairs: &Pairs) -> Result<()> {
        // An incomplete first copy has no state to return to.
        if self.replica.applied.position.is_none() {
            return Ok(());
        }
        // Records from before the last cut are outdated, and would keep their nodes from being saved again.
        self.clear_records().await?;
        for chunk in paths.chunks(CHUNK_SIZE) {
            if !self.try_save(chunk, pairs).await? {
                self.mark_inconsistent(paths);
                break;
            }
        }
        Ok(())
    }

    /// Writes the missing records of `paths`. Returns `false` if that is not possible.
    async fn try_save(&mut self, paths: &[ZkPath], pairs: &Pairs) -> Result<bool> {
        let mut bytes = match self.replica.applied.integrity {
            Integrity::AtCut => 0,
            Integrity::Undoable { bytes } => bytes,
            Integrity::MaybeInconsistent(_) => return Ok(false),
        };
        let mut old = Nodes::new();
        let mut unread = Vec::new();
        for path in paths.iter().filter(|path| !self.records.by_path.contains_key(*path)) {
            match pairs.get(path) {
                Some(Some(pair)) => drop(old.insert(path.clone(), Ok(pair.target.clone()))),
                _ => unread.push(path.clone()),
            }
        }
        old.extend(unread.iter().cloned().zip(read(&self.conn, &unread).await));

        let parent = self.options.undo();
        let mut batches = Batches::default();
        let create = |path, data, options| [MultiOp::Create { path, data, options }];
        if !self.records.has_parent {
            batches.push(create(parent.clone(), Default::default(), CreateOptions::default()));
        }
        let mut list_size = self.records.list_size;
        let mut saved = BTreeMap::new();
        for (path, node) in old {
            let (kind, data, options) = match node {
                // The record needs the node's ACL, which cannot be copied without its password hashes.
                Ok(Some(node)) if node.hidden_acl().is_some() => return Ok(false),
                Ok(Some(Entry { data, stat, acl, .. })) if !stat.is_ephemeral() => {
                    (stat.next_sequence().to_string(), data, CreateOptions::default().with_acl(acl))
                }
                Ok(_) => ("absent".into(), Default::default(), CreateOptions::default()),
                Err(err) if is_refusal(&err) => return Ok(false),
                Err(err) => return Err(err),
            };
            let record = parent.child(&format!("{kind}.{}", encode_path(&path)));
            bytes += data.len();
            list_size += listed_size(&record);
            saved.insert(record.clone(), path);
            batches.push(create(record, data, options));
        }
        // `load_records` must be able to list all records in one reply.
        if bytes > MAX_SAVED_BYTES || list_size > self.options.max_multi() {
            return Ok(false);
        }
        // Each batch stores the integrity, so the records count from the first batch on.
        self.replica.applied.integrity = Integrity::Undoable { bytes };
        for batch in batches.0 {
            let records: Vec<_> = batch.ops.iter().map(|op| op.path().clone()).collect();
            match self.send(batch.ops, None).await {
                Err(err) if is_refusal(&err) => return Ok(false),
                sent => sent?,
            }
            self.records.has_parent = true;
            for (record, path) in records.iter().filter_map(|it| saved.remove_entry(it)) {
                self.records.insert(path, record);
            }
        }
        Ok(true)
    }

    /// Gives up the undo: `paths` and all nodes that were changed since the last cut may be inconsistent.
    fn mark_inconsistent(&mut self, paths: &[ZkPath]) {
        let earlier = match &self.replica.applied.integrity {
            Integrity::MaybeInconsistent(earlier) => earlier.clone(),
            _ => self.saved_subtrees(),
        };
        let all = earlier.into_iter().chain(paths.iter().cloned()).collect();
        self.replica.applied.integrity = Integrity::MaybeInconsistent(covering(all));
    }

    /// Returns a few subtrees that contain all saved nodes.
    pub(crate) fn saved_subtrees(&self) -> Vec<ZkPath> {
        covering(self.records.by_path.keys().cloned().collect())
    }

    /// Reads the saved states of the nodes `paths`.
    async fn read_records(&self, paths: &[ZkPath]) -> Nodes {
        let records: Vec<_> =
            paths.iter().filter_map(|path| self.records.by_path.get(path).cloned()).collect();
        let restore = |path: &ZkPath, record: Entry| {
            // The name `absent` is not a number, so it yields `None`: the node did not exist.
            let counter: u32 = record.path.name().split_once('.')?.0.parse().ok()?;
            // Without children, `next_sequence` is half of `cversion`.
            let stat = Stat { cversion: counter.wrapping_mul(2).cast_signed(), ..Stat::default() };
            Some(Entry { path: path.clone(), stat, ..record })
        };
        let nodes = paths.iter().zip(read(&self.conn, &records).await).map(|(path, record)| {
            let record =
                record.and_then(|it| it.ok_or_else(|| Error::new("get", path, ErrorKind::NoNode)));
            (path.clone(), record.map(|record| restore(path, record)))
        });
        nodes.collect()
    }

    /// Whether this connection may read all records.
    pub(crate) async fn can_read_records(&self) -> bool {
        let paths: Vec<_> = self.records.by_path.keys().cloned().collect();
        // A running replicator may delete records meanwhile, and `undo` reports other errors.
        self.read_records(&paths).await.values().all(|it| !it.as_ref().is_err_and(is_refusal))
    }

    /// Returns an undoable replica to its last cut. It stays undoable if this connection lacks permissions.
    ///
    /// The replica must be sealed. After an interruption, another call finishes the work.
    pub(crate) async fn undo(&mut self) -> Result<()> {
        let paths: Vec<_> = self.records.by_path.keys().cloned().collect();
        // Parents sort before their children, so each chunk finds its ancestors restored.
        for chunk in paths.chunks(CHUNK_SIZE) {
            match self.restore(chunk).await {
                Ok(true) => {}
                Err(err) if !is_refusal(&err) => return Err(err),
                _ => return Ok(()),
            }
        }
        if matches!(self.replica.applied.integrity, Integrity::Undoable { .. }) {
            self.replica.applied.integrity = Integrity::AtCut;
        }
        // The new integrity must be stored before the records are deleted, in case this call is interrupted.
        self.fence().await?;
        self.clear_records().await
    }

    /// Gives the nodes `paths` their saved states. Returns whether all could be written.
    async fn restore(&mut self, paths: &[ZkPath]) -> Result<bool> {
        let saved = self.read_records(paths).await;
        self.known.clear();
        self.known.load(self.options, &self.conn, paths).await?;
        let Some(pairs) = self.known.pair(saved, &[])? else { return Ok(false) };
        self.skipped.clear();
        let listed = self.counters.summary().listed;
        self.write(&pairs, Part::WithCounters).await?;
        // A counter that was low at the last cut must reach the primary's value, not only the saved one.
        listed.into_iter().for_each(|counter| self.counters.note(counter));
        self.replica.applied.low_counters = self.counters.summary();
        Ok(self.skipped.is_empty())
    }
}

/// Returns a few subtrees that contain all `paths`. The deepest paths are replaced by their parents as needed.
pub(super) fn covering(mut paths: BTreeSet<ZkPath>) -> Vec<ZkPath> {
    let depth = |path: &ZkPath| path.components().count();
    loop {
        let is_top = |path: &&ZkPath| {
            !std::iter::successors(path.parent(), ZkPath::parent).any(|it| paths.contains(&it))
        };
        let tops: Vec<_> = paths.iter().filter(is_top).cloned().collect();
        let bytes: usize = tops.iter().map(|path| path.as_str().len()).sum();
        if tops.len() <= MAX_INCONSISTENT_SUBTREES && bytes <= MAX_INCONSISTENT_PATH_BYTES {
            return tops;
        }
        let deepest = tops.iter().map(depth).max();
        let shorten =
            |path: ZkPath| path.parent().filter(|_| Some(depth(&path)) == deepest).unwrap_or(path);
        paths = tops.into_iter().map(shorten).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cell, applied, apply, node, nodes};
    use super::*;
    use crate::conn::Pending;
    use crate::model::{Acl, Op, Perms};

    /// Returns a cell whose replica has a part of a round: `/a` is set and `/new` created, but an ACL is missing.
    async fn with_unfinished_round() -> (Cell, super::super::super::nodes::MemberState) {
        let cell = Cell::with_tree(r#"{"/a": "old"}"#).await;
        cell.replica.on(|request| {
            let is_acl = matches!(request.op, Op::SetAcl { .. });
            is_acl.then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
        });
        let changed = Entry { acl: vec![Acl::world(Perms::READ)], ..node("/a", "new", 0) };
        let mut copier = cell.copier();
        apply(&mut copier, nodes([changed, node("/new", "", 0)])).await.unwrap_err();
        let state = copier.replica;
        (cell, state)
    }

    #[tokio::test]
    async fn an_unfinished_round_keeps_the_position_and_is_undone() {
        let (mut cell, state) = with_unfinished_round().await;
        assert_eq!(cell.replica_data("/a").await.unwrap(), "new");
        assert_eq!(applied(&cell).await.position, cell.state.applied.position);
        cell.state = state;
        let mut copier = cell.copier();
        copier.load_records().await.unwrap();
        copier.undo().await.unwrap();
        assert_eq!(cell.replica_data("/a").await.unwrap(), "old");
        assert_eq!(cell.replica_data("/new").await, None);
        assert_eq!(applied(&cell).await.integrity, Integrity::AtCut);
    }

    #[tokio::test]
    async fn the_next_complete_round_deletes_the_records() {
        let (mut cell, state) = with_unfinished_round().await;
        cell.state = state;
        let mut copier = cell.copier();
        copier.start().await.unwrap();
        apply(&mut copier, nodes([])).await.unwrap();
        assert!(cell.replica.children(cell.options.undo()).await.unwrap().names.is_empty());
    }

    fn cover(paths: impl IntoIterator<Item = String>) -> Vec<ZkPath> {
        covering(paths.into_iter().map(|path| ZkPath::new(path).unwrap()).collect())
    }

    #[test]
    fn many_or_long_paths_are_replaced_by_their_ancestors() {
        assert_eq!(cover(["/a", "/a/b/c", "/a-b"].map(String::from)), ["/a", "/a-b"]);
        assert_eq!(
            cover((0..50).map(|n| format!("/a/b/{n}")).chain(["/c".into()])),
            ["/a/b", "/c"]
        );
        assert_eq!(cover([format!("/{}", "x".repeat(1000))]), ["/"]);
    }
}
