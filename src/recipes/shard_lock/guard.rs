//! The guard of one range of a shard lock: `ack` reports finished work, `release` gives the range up early.

use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::watch;

use super::OP;
use super::decision::DecisionTask;
use super::generation::{ACK, node_of};
use super::shard::{Assignment, Shard};
use crate::model::{CreateOptions, Error, ErrorKind, Mode, Multi, Result};
use crate::recipes::common::{Guard, Released};
use crate::runtime::background::BACKGROUND;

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
/// Dropping it releases in the background, without waiting.
#[derive(Debug)]
#[must_use = "dropping it releases the range"]
pub struct ShardGuard {
    guard: Guard,
    shard: Shard,
}

impl ShardGuard {
    /// Starts the background task of the guard.
    pub(super) fn new(guard: Guard, assignment: Assignment) -> Result<Self> {
        let assignment = Arc::new(assignment);
        let (sender, decision) = watch::channel(None);
        BACKGROUND
            .spawn(DecisionTask::new(guard.held().clone(), assignment.clone()).run(sender))
            .map_err(|why| Error::new(OP, &assignment.path, ErrorKind::NotSent).with_detail(why))?;
        let shard = Shard::new(guard.held().clone(), assignment, decision);
        Ok(ShardGuard { guard, shard })
    }

    /// The range, to be cloned for the work on it. The guard also dereferences to it.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Releases the range before its work is done, and returns whether it was held until then. The other
    /// holders will reshard.
    ///
    /// The call returns at the latest when the lease expires.
    ///
    /// # Cancel safety
    ///
    /// The operation continues in the background when the future is dropped.
    pub async fn release(self) -> Released {
        self.guard.release().await
    }

    /// Releases the range because its work is done, and returns whether it was held until then. The other
    /// holders need not reshard.
    ///
    /// One transaction creates the ack and deletes this worker's node, so lost replies cause no second ack.
    /// There is no ack after a loss: it is not sent after [`valid_until`](crate::Lease::valid_until). If
    /// servers reject the ack, for example because of an ACL, the range is released without it.
    ///
    /// # Cancel safety
    ///
    /// The operation continues in the background when the future is dropped.
    pub async fn ack(mut self) -> Released {
        if self.guard.is_valid() {
            let Assignment { dir, owner, acl, .. } = self.shard.assignment();
            let options = CreateOptions::from(Mode::Persistent).with_acl(acl.clone());
            let ack = Multi::new().create(node_of(dir, ACK, &owner.id), "", options);
            let by = self.guard.valid_until();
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
