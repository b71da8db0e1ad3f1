//! `WrittenPaths`: the zxids of the writes that this gateway has relayed to one ensemble.
//!
//! A read must show every write that has finished through the same gateway. So it uses only cache entries and links
//! that have reached the zxid which this table has for its path. Paths share slots, which can only cause a needless
//! `sync`.

use std::hash::{DefaultHasher, Hasher as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};

use zkcells_wire::Request;

use super::record::is_transaction;

const SLOTS: usize = 4096;

/// Returns a hash of `path` that is the same in each run.
pub(super) fn hash_of(path: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(path.as_bytes());
    hasher.finish()
}

#[derive(Default)]
pub(super) struct WrittenPaths {
    /// Allocated at the first write, because most cells of a large fleet get none.
    slots: OnceLock<Box<[AtomicI64]>>,
    /// The last write whose paths are not known, such as the end of a session.
    anywhere: AtomicI64,
    newest: AtomicI64,
}

impl WrittenPaths {
    /// Notes that the transaction `zxid` has changed the node at `path` on the servers.
    pub(super) fn note(&self, path: &str, zxid: i64) {
        self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicI64::new(0)).collect());
        if let Some(slot) = self.slot(path) {
            slot.fetch_max(zxid, Ordering::SeqCst);
        }
        self.newest.fetch_max(zxid, Ordering::SeqCst);
    }

    /// Notes that the transaction `zxid` may have changed any node, but no ACL.
    pub(super) fn note_anywhere(&self, zxid: i64) {
        // The end of a local session changes nothing.
        if !is_transaction(zxid) {
            return;
        }
        self.anywhere.fetch_max(zxid, Ordering::SeqCst);
        self.newest.fetch_max(zxid, Ordering::SeqCst);
    }

    /// Returns the zxid of the last write to `path`, or a later one.
    pub(super) fn to(&self, path: &str) -> i64 {
        self.slot(path).map_or(0, |slot| slot.load(Ordering::SeqCst))
    }

    /// Returns the zxid that a server must have reached before `request`, which has server-side paths.
    pub(super) fn needed_by(&self, request: &Request) -> i64 {
        match request {
            Request::Exists { path, .. }
            | Request::GetData { path, .. }
            | Request::GetChildren { path, .. }
            | Request::GetChildren2 { path, .. }
            | Request::GetAcl { path } => self.to(path).max(self.anywhere()),
            Request::MultiRead { ops } => {
                ops.0.iter().map(|op| self.needed_by(op)).max().unwrap_or(0)
            }
            Request::GetAllChildrenNumber { .. } => self.newest(),
            // Writes pass the leader.
            _ => 0,
        }
    }

    pub(super) fn anywhere(&self) -> i64 {
        self.anywhere.load(Ordering::SeqCst)
    }

    /// Returns the zxid of the last write.
    pub(super) fn newest(&self) -> i64 {
        self.newest.load(Ordering::SeqCst)
    }

    /// Forgets all writes, because the ensemble has lost them.
    pub(super) fn clear(&self) {
        let slots = self.slots.get().into_iter().flatten();
        for zxid in slots.chain([&self.anywhere, &self.newest]) {
            zxid.store(0, Ordering::SeqCst);
        }
    }

    fn slot(&self, path: &str) -> Option<&AtomicI64> {
        self.slots.get()?.get((hash_of(path) % SLOTS as u64) as usize)
    }
}
