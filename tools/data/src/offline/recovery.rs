//! `Recovery`: a subtree with all nodes that clients have deleted since a point in the logs.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use zkcells::tree::Entry;
use zkcells::{Error, Mode, Stat, ZkPath};

use super::replay::FIRST_ZXIDS;
use super::{History, LoggedOp, OfflineOptions, Point};

/// The persistent nodes of a subtree. Each is as it was just before its first deletion, or else at the end of the logs.
#[derive(Debug, Default)]
pub struct Recovery {
    /// The nodes that are left out, because they were created and deleted after the first deletion of their subtree.
    pub omitted: BTreeSet<ZkPath>,
    present: HashMap<ZkPath, Entry>,
    deleted: HashMap<ZkPath, Entry>,
    /// The containers and TTL nodes that the servers have deleted. They are recovered only as parents.
    expired: HashMap<ZkPath, Entry>,
}

impl Recovery {
    /// Returns `options.at`, or the first transaction of the ensemble if that is later.
    pub fn start(directory: &Path, options: &OfflineOptions) -> Option<Point> {
        let all = OfflineOptions { at: None, ..options.clone() };
        match History::open(directory, &all).ok().and_then(|mut history| history.next()) {
            Some(Ok(first))
                if FIRST_ZXIDS.contains(&first.zxid) && options.at?.is_before(&first) =>
            {
                Some(Point::Zxid(first.zxid))
            }
            _ => options.at,
        }
    }

    /// Follows `history` from `zxid` on, when the subtree `top` had the persistent `nodes`. It blocks.
    ///
    /// # Errors
    ///
    /// `BadData` if the logs have a gap or damage after `zxid`.
    pub fn read(
        history: History,
        mut zxid: i64,
        top: &ZkPath,
        nodes: Vec<Entry>,
    ) -> Result<Recovery, Error> {
        let present = nodes.into_iter().map(|node| (node.path.clone(), node)).collect();
        let mut recovery = Recovery { present, ..Recovery::default() };
        let mut history = history.after(zxid);
        for transaction in &mut history {
            let transaction = transaction?;
            zxid = transaction.zxid;
            for change in transaction.changes {
                recovery.apply(change, zxid, top);
            }
        }
        history.check_end(zxid).map(|()| recovery)
    }

    fn apply(&mut self, change: LoggedOp, zxid: i64, top: &ZkPath) {
        match change {
            LoggedOp::Create { path, data, acl, mode, next_sequence } if path.is_in(top) => {
                // The counter of a deleted parent is raised, too. Once recovered, it must not reuse the sequence
                // numbers of a node that was created in its place.
                for nodes in [&mut self.present, &mut self.deleted] {
                    if let Some(parent) = path.parent().and_then(|parent| nodes.get_mut(&parent)) {
                        let next = parent.stat.next_sequence().max(next_sequence.cast_unsigned());
                        set_counts(&mut parent.stat, next, 0);
                    }
                }
                if !mode.is_ephemeral() {
                    let node =
                        Entry::new(path.clone(), data, Stat { czxid: zxid, ..Stat::default() });
                    let mode = (mode != Mode::Persistent).then_some(mode);
                    self.present.insert(path, node.with_acl(acl).with_mode(mode));
                }
            }
            LoggedOp::Set { path, data, version } => {
                let Some(node) = self.present.get_mut(&path) else { return };
                node.data = data;
                node.stat.version = version;
            }
            LoggedOp::SetAcl { path, acl, .. } => {
                let Some(node) = self.present.get_mut(&path) else { return };
                node.acl = acl;
            }
            LoggedOp::Delete(path) => {
                // No client has seen a node that one transaction has created and deleted.
                let Some(node) = self.present.remove(&path).filter(|node| node.stat.czxid != zxid)
                else {
                    return;
                };
                if self.is_in_deleted(&path) {
                    self.omitted.insert(path);
                } else {
                    self.deleted.insert(path, node);
                }
            }
            LoggedOp::Expire(path) => {
                let Some(node) = self.present.remove(&path) else { return };
                self.expired.entry(path).or_insert(node);
            }
            _ => {}
        }
    }

    fn is_in_deleted(&self, path: &ZkPath) -> bool {
        std::iter::successors(Some(path.clone()), ZkPath::parent)
            .any(|path| self.deleted.contains_key(&path))
    }

    /// Returns the nodes, in any order.
    pub fn into_nodes(mut self) -> Vec<Entry> {
        let mut nodes = std::mem::take(&mut self.present);
        nodes.retain(|path, _| !self.is_in_deleted(path));
        for path in self.deleted.keys() {
            let ancestors = std::iter::successors(path.parent(), ZkPath::parent);
            for parent in ancestors.filter_map(|path| self.expired.remove(&path)) {
                nodes.entry(parent.path.clone()).or_insert(parent);
            }
        }
        nodes.extend(self.deleted);
        let mut children: HashMap<ZkPath, i32> = HashMap::new();
        for parent in nodes.keys().filter_map(ZkPath::parent) {
            *children.entry(parent).or_default() += 1;
        }
        for (path, node) in &mut nodes {
            let next = node.stat.next_sequence();
            set_counts(&mut node.stat, next, children.get(path).copied().unwrap_or(0));
        }
        nodes.into_values().collect()
    }
}

/// Makes `stat` show the sequence counter `next`, and this many `children`.
fn set_counts(stat: &mut Stat, next: u32, children: i32) {
    stat.num_children = children;
    // It counts creates and deletes, and each child that is gone had both.
    stat.cversion = next.wrapping_mul(2).cast_signed().wrapping_sub(children);
}
