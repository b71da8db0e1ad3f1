//! The guard of one range of a shard lock: `ack` reports finished work, `release` gives the range up early.

use std::ops::Deref;

use super::sequence_numbers::ACK;
use super::shard::{Assignment, Shard};
use crate::model::{Acl, CreateOptions, Mode, Multi};
use crate::recipes::common::{Guard, Json, Owner, Released, node_names};

/// The guard of a range. The range is held until it is released, acknowledged, dropped or lost.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::{Released, ShardLock};
/// let shard = ShardLock::new(MemoryConn::new(), "/table").acquire().await?;
/// for position in [0.0, 0.5, 0.999] {
///     assert!(shard.contains(position));
/// }
/// assert!(!shard.check().await?, "no worker came or left");
/// assert_eq!(shard.ack().await, Released::Released);
/// # Ok(()) }
/// ```
///
/// Dropping it releases in the background, without waiting, and deletes the group after the last member.
#[derive(Debug)]
#[must_use = "dropping it releases the range"]
pub struct ShardGuard {
    guard: Guard,
    shard: Shard,
    acl: Vec<Acl>,
}

impl ShardGuard {
    pub(super) fn new(guard: Guard, assignment: Assignment, acl: Vec<Acl>) -> Self {
        let shard = Shard::new(guard.held().clone(), assignment);
        ShardGuard { guard, shard, acl }
    }

    /// The range, to be cloned for the work on it. The guard also dereferences to it.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Releases the range before its work is done, and returns whether it was held until then. The other
    /// members get a request to reshard.
    ///
    /// The call returns at the latest when the lease expires. The last member deletes the group in the background,
    /// as long as the session is alive; otherwise the next worker does.
    ///
    /// # Cancel safety
    ///
    /// The operation continues in the background when the future is dropped.
    pub async fn release(self) -> Released {
        self.guard.release().await
    }

    /// Releases the range because its work is done, and returns whether it was held until then. The other
    /// members need not reshard.
    ///
    /// One transaction creates the ack and deletes this worker's node, so lost replies cause no second ack.
    /// There is no ack after a loss: it is not sent after [`valid_until`](crate::Lease::valid_until). If
    /// servers reject the ack, for example because of the group's ACL, the range is released without it.
    ///
    /// # Cancel safety
    ///
    /// The operation continues in the background when the future is dropped.
    pub async fn ack(mut self) -> Released {
        if self.guard.is_valid() {
            let id = node_names::random_id();
            let options = CreateOptions::from(Mode::PersistentSequential)
                .with_acl(self.acl.clone())
                .with_id(id.as_str());
            let path = self.shard.group().child(ACK);
            let by = self.guard.valid_until();
            let ack = Multi::new().create(path, Owner::here(&id).to_json(), options);
            self.guard.own_node_mut().on_release_write(ack, Some(by));
        }
        self.guard.release().await
    }
}

impl Deref for ShardGuard {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}
