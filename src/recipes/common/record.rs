//! `GrantRecord`: the last holder of a `QueueLock`, stored in the lock's directory.
//!
//! If grants do not follow the arrival order, a list of names does not show the holder. So a grant is a write
//! of this record, at the version at which it was read.

use serde::{Deserialize, Serialize};

use super::json::Json;
use super::layouts::node_names::ContenderName;
use super::waiter::Waiter;
use crate::conn::ConnExt as _;
use crate::model::{Children, Multi, Result, Version, ZkPath};

/// The size of a record without its holder's name. It depends on the digits of `czxid`.
const RECORD_BYTES: std::ops::Range<usize> = 23..42;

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

    /// Whether a `QueueLock` holds the directory in which `waiter` queues for a plain lock.
    ///
    /// Costs a round trip only if the data has about the size of a record that names another child.
    pub(super) async fn is_held_beside(waiter: &Waiter, listing: &Children) -> Result<bool> {
        let fits_data_size = |name: &str| {
            let json_len = name.len() + name.matches(['"', '\\']).count();
            RECORD_BYTES.contains(&listing.stat.data_bytes().saturating_sub(json_len))
        };
        let mut possible_holders = listing
            .names
            .iter()
            .filter(|name| fits_data_size(name) && ContenderName::parse(name).is_none());
        if possible_holders.clone().all(|name| name == waiter.path.name()) {
            return Ok(false);
        }
        let record = loop {
            match waiter.conn.get(&waiter.limit.path).await {
                Ok(node) => break GrantRecord::from_json(&node.data),
                Err(err) => waiter.pause_after(err).await?,
            }
        };
        Ok(record.is_some_and(|record| possible_holders.any(|name| *name == record.holder)))
    }

    /// Whether it is the grant of `waiter`.
    pub(crate) fn belongs_to(&self, waiter: &Waiter) -> bool {
        self.holder == waiter.path.name() && self.czxid == waiter.stat.czxid
    }
}
