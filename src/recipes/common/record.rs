//! `GrantRecord`: the last holder of a `QueueLock`, stored in the lock's directory.
//!
//! If grants do not follow the arrival order, a list of names does not show the holder. So a grant is a write
//! of this record, at the version at which it was read.

use serde::{Deserialize, Serialize};

use super::json::Json;
use super::waiter::Waiter;
use crate::model::{Multi, Version, ZkPath};

/// The last grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrantRecord {
    /// The name of the holder's node.
    pub(crate) holder: String,
    /// The transaction that created that node.
    pub(crate) czxid: i64,
}

impl GrantRecord {
    /// Returns the `multi` that records a grant to `waiter`. It fails if the node of `waiter` is deleted, or
    /// `dir` no longer has this `version`.
    pub(crate) fn grant_ops(waiter: &Waiter, dir: &ZkPath, version: i32) -> Multi {
        let record =
            GrantRecord { holder: waiter.path.name().to_owned(), czxid: waiter.stat.czxid };
        Multi::new().check(&waiter.path, Version::Any).set(
            dir,
            record.to_json(),
            Version::Exact(version),
        )
    }

    /// Whether it is the grant of `waiter`.
    pub(crate) fn belongs_to(&self, waiter: &Waiter) -> bool {
        self.holder == waiter.path.name() && self.czxid == waiter.stat.czxid
    }
}
