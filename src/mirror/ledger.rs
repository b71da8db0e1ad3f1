//! `Ledger`: the stats at which each node was equal to its copy, so that an idle mirror reads no data.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use crate::model::{MultiOp, Stat, ZkPath};

/// What one attempt of a mirror knows about the nodes of its copy. All paths are the copy's.
#[derive(Default)]
pub(super) struct Ledger {
    /// The keys are hashes of paths, which keeps a large tree at 40 bytes for each entry.
    nodes: HashMap<u64, Known>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Known {
    /// The `mzxid` of the copy when the mirror last wrote or read its data.
    copy: i64,
    /// The state of the source that the copy had then; `None` during a round, or if the node is skipped.
    source: Option<Revision>,
}

/// Identifies the data and the ACL of a node of the source.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Revision {
    mzxid: i64,
    aversion: i32,
}

impl Revision {
    fn of(stat: &Stat) -> Self {
        Revision { mzxid: stat.mzxid, aversion: stat.aversion }
    }
}

impl Known {
    fn equal(source: &Stat, copy: &Stat) -> Self {
        Known { copy: copy.mzxid, source: Some(Revision::of(source)) }
    }
}

impl Ledger {
    fn key(&self, path: &ZkPath) -> u64 {
        self.nodes.hasher().hash_one(path)
    }

    /// Whether the mirror has written or found the node `path`, and has not deleted it since.
    pub(super) fn has(&self, path: &ZkPath) -> bool {
        self.nodes.contains_key(&self.key(path))
    }

    /// Whether the node and its copy are known to have equal data at these stats.
    pub(super) fn is_equal(&self, path: &ZkPath, source: &Stat, copy: &Stat) -> bool {
        self.nodes.get(&self.key(path)) == Some(&Known::equal(source, copy))
    }

    /// Whether another client has caused a difference at `path`. Earlier mirrors wrote up to the zxid `handover`.
    pub(super) fn is_foreign(
        &self,
        path: &ZkPath,
        source: Option<&Stat>,
        copy: Option<&Stat>,
        handover: i64,
    ) -> bool {
        let known = self.nodes.get(&self.key(path));
        let last_own_write = known.map_or(handover, |known| known.copy);
        let copied = known.and_then(|known| known.source);
        let is_source_unchanged = copied.is_some() && copied == source.map(Revision::of);
        is_source_unchanged || copy.is_some_and(|copy| copy.mzxid > last_own_write)
    }

    /// Notes that a comparison has read equal data, unless a round, which may be newer, knows the node.
    pub(super) fn note_compared(&mut self, path: &ZkPath, source: &Stat, copy: &Stat) {
        self.nodes.entry(self.key(path)).or_insert(Known::equal(source, copy));
    }

    /// Notes that the mirror has applied `op` in the transaction `zxid`.
    pub(super) fn note_write(&mut self, op: &MultiOp, zxid: i64) {
        let key = self.key(op.path());
        match op {
            MultiOp::Delete { .. } => self.nodes.remove(&key),
            _ => self.nodes.insert(key, Known { copy: zxid, source: None }),
        };
    }

    /// Notes that a round has left the copy equal to `source`. Before its writes, the copy had the stat `old`.
    pub(super) fn note_copied(&mut self, path: &ZkPath, source: &Stat, old: &Stat) {
        let known = self.nodes.entry(self.key(path)).or_insert(Known::equal(source, old));
        known.copy = known.copy.max(old.mzxid);
        known.source = Some(Revision::of(source));
    }

    /// Notes that the copy of `path` differs from its source on purpose.
    pub(super) fn note_skipped(&mut self, path: &ZkPath) {
        self.nodes.entry(self.key(path)).and_modify(|known| known.source = None);
    }
}
