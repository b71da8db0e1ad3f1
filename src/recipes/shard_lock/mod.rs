//! A shard lock: the workers of a job divide [0, 1) among themselves.
//!
//! The workers that divide the interval at one time form a group, or generation. A reshard replaces that group
//! with a new group. Workers of the Node.js package `shard-lock` ("Node.js workers") can share the path.
//!
//! ```text
//! <path>                                persistent; created if its parent exists, and never deleted
//! <path>/group-0000000007               persistent; one per generation of ranges
//!     no data                           awaits members
//!     a little-endian int32 for each    published: its members' numbers, in the order of the ranges
//! <path>/group-…/node-0000000003        ephemeral sequential: a member; its owner as JSON
//! <path>/group-…/ack-0000000005         persistent sequential: a member left because it was done
//! ```
//!
//! A generation:
//!
//! ```text
//!   join ──▶ waiting ──▶ published with it ──▶ held ──▶ released, acknowledged, or lost
//!    ▲          │ too late for the list          │ a worker joins the next group,
//!    └──────────┘                                ▼ or leaves this one without an ack
//!                                         requested: finish, release, acquire again
//! ```
//!
//! The first member by name leads. It waits until no range of an older group is held, then for `wait_time`, so
//! that workers that start together get into one generation, and publishes the list of members. The member at
//! position i of n holds [i/n, (i+1)/n). The stored list alone decides. If a leader dies, the next member
//! leads.
//!
//! **Races.** A join is one transaction that depends on the group's data version, so no member gets into a
//! published group. A publication is one transaction that fails if a member has joined or another leader has
//! published since the list was read. Node.js leaders have no such conditions. A member that is not in the list
//! deletes its node and joins the next group, within the same call.
//!
//! **Loss.** A member's node is ephemeral, and is also deleted however the wait or the guard ends. The guard is
//! lost first, like every [`Guard`](super::Guard). So the next generation starts when each holder has released,
//! has acknowledged, or is certain to have noticed its loss. A holder that does not react delays all others;
//! [`contenders`](ShardLock::contenders) shows it.
//!
//! **Compatibility.** The layout, the list format and the order match `shard-lock` 2.0.1 (Node.js), so both
//! kinds of workers can share a path. (1.x wrote its list as text.) There are three differences. The Node.js
//! package deletes the path after the last worker, and creates it again. That loses the ACL, and a worker that
//! joins at that moment assumes that it is alone. So here the path is never deleted. The Node.js package treats
//! any child of the path as a group, and any name with `node-` as a member; here, foreign names are ignored. A
//! Node.js worker that joins too late can leave a member without a worker: then the generation lasts as long as
//! that session.
//!
//! **Groups.** An empty group does not count as a request to reshard. The last member that leaves without a
//! range deletes the group. Node.js workers can create two groups that await members. Then the first by name is
//! published first, and the leader of the later group moves there. A list from a copied tree, with member
//! numbers of another tree, counts as a group whose members have left.
//!
//! **Limits.** With Node.js workers, a join under one of their leaders can be delayed past a whole generation
//! and a deletion of the path: then it can clear a later list of the same version. A Node.js worker that joins
//! an earlier, empty group between the read and the publication of this crate's leader publishes a second
//! generation. Then the worker of this crate backs off if it has no guard yet; otherwise two generations are
//! held until one of them ends. Such a group exists only after a Node.js worker has deleted the path and
//! created it again.
//!
//! A copied tree can contain members without a session. The leader of their group, or the next waiter,
//! reports them. If such a member is in a published list, the member holds its range until it is deleted;
//! [`contenders`](ShardLock::contenders) shows it with session 0.
//!
//! Each publication raises the data version of the path, and keeps its data. So a compare-and-set on the path
//! may have to be repeated, and constant writes to the path can delay leaders.

mod contenders;
mod groups;
mod guard;
mod join;
mod list;
mod member;
mod run;
mod sequence_numbers;
mod shard;

use std::time::Duration;

pub use contenders::ShardContender;
pub(crate) use contenders::shard_contenders;
pub use guard::ShardGuard;
pub use shard::Shard;

/// Whether `name` is the name of a group below the path of a shard lock.
pub(crate) fn is_shard_group(name: &str) -> bool {
    sequence_numbers::number_of_group(name).is_some()
}

use crate::conn::Conn;
use crate::conn::scoped::ScopedConn;
use crate::model::{Acl, IntoPath, Result, ZkPath};
use crate::recipes::common::{Wait, retry_after_expiry};

/// The operation name in error messages.
const OP: &str = "acquire";
/// How long a leader waits for other members by default.
const DEFAULT_WAIT_TIME: Duration = Duration::from_millis(500);

/// A lock that divides [0, 1) into equal ranges, one for each worker that uses its path.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::time::Duration;
/// use zkcells::MemoryEnsemble;
/// use zkcells::recipes::ShardLock;
/// let ensemble = MemoryEnsemble::new();
/// let worker = || ShardLock::new(ensemble.connect(), "/table").with_wait_time(Duration::from_millis(500));
/// let one = worker();
/// let two = worker();
/// let (a, b) = tokio::try_join!(one.acquire(), two.acquire())?;
/// let first = if a.index() == 0 { &a } else { &b };
/// assert_eq!((first.range(), first.count()), (0.0..0.5, 2));
/// // A third worker comes: the holders finish, and acquire again.
/// let three = worker();
/// let (third, again) = tokio::join!(three.acquire(), async {
///     a.requested().await?;
///     a.ack().await;
///     b.ack().await;
///     tokio::try_join!(one.acquire(), two.acquire())
/// });
/// assert_eq!((third?.count(), again?.0.count()), (3, 3));
/// # Ok(()) }
/// ```
///
/// Each acquire is a member of its own, so one connection can hold several ranges. [`run`](Self::run) is the
/// usual loop around it. `cargo run --example shards` shows it with a table: one worker dies, one joins, and
/// each row is processed once.
///
/// Based on `shard-lock` (Manuel Valls, 2017).
#[derive(Clone, Debug)]
pub struct ShardLock {
    conn: ScopedConn,
    path: Result<ZkPath>,
    wait_time: Duration,
    acl: Vec<Acl>,
}

impl ShardLock {
    /// A shard lock at `path`. No request is sent; an invalid path is reported on first use.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let path = path.into_path();
        ShardLock { conn, path, wait_time: DEFAULT_WAIT_TIME, acl: Vec::new() }
    }

    /// Sets how long this worker waits for other members if it leads; 500 ms by default. With a shorter time
    /// ranges are assigned sooner, but each worker that joins later causes a reshard.
    #[must_use]
    pub fn with_wait_time(mut self, wait_time: Duration) -> Self {
        self.wait_time = wait_time;
        self
    }

    /// Uses `acl` for all created nodes. All workers need all permissions on the path and on all its groups,
    /// and must be able to read each other's nodes.
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Waits for a range: until older ranges are released, and then for other members. Use [`Wait`] to set a
    /// timeout.
    ///
    /// A leader waits for the [wait time](Self::with_wait_time) after older ranges are released. So the timeout
    /// must be longer than that.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::sync::Arc;
    /// use std::time::Duration;
    /// use zkcells::recipes::ShardLock;
    /// use zkcells::{ErrorKind, MemoryConn};
    /// let shards = ShardLock::new(MemoryConn::new(), "/table").with_wait_time(Duration::ZERO);
    /// let _slow = shards.acquire().await?;
    /// let err = shards.acquire().within(Duration::from_millis(50)).await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::Timeout);
    /// // Who holds it up?
    /// let slow = shards.contenders().await?.into_iter().find(|one| one.holds()).unwrap();
    /// println!("{} on {:?}", err, slow.owner.map(|owner| (owner.hostname, owner.pid)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `NoNode` if the parent of the path does not exist. `Revoked` if another client deletes this worker's
    /// node. `BadData`, with the node, if a group's data is not a list, or a member has no session.
    /// `Contended` after a hundred conflicts, which happens if hundreds of workers join at once under a Node.js
    /// leader. Errors from creating this worker's node, such as `NoAuth`, or `NotSent` if no server is
    /// reachable. Once the node exists, unreachable servers do not end the wait.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the group. This worker's node is deleted in the background, and the group
    /// if it is empty then. The same happens after an error.
    pub fn acquire<'a>(&self) -> Wait<'a, ShardGuard> {
        let this = self.clone();
        Wait::new(OP, &self.path, async move |limit| {
            let acquired = || async {
                loop {
                    // `None` means that this worker must join another group.
                    if let Some(guard) = this.join(&limit).await?.wait().await? {
                        return Ok(guard);
                    }
                }
            };
            retry_after_expiry(&limit, acquired).await
        })
    }

    /// Lists the holders by range, and then the waiters in queue order.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let lock = zkcells::recipes::ShardLock::new(zkcells::MemoryConn::new(), "/table");
    /// let _shard = lock.acquire().await?;
    /// let workers = lock.contenders().await?;
    /// assert_eq!(workers[0].range(), Some(0.0..1.0));
    /// assert_eq!(workers[0].owner.as_ref().unwrap().pid, std::process::id());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of `children`, except `NoNode`: a missing path has no contenders. `BadData` if a group's data
    /// is not a list. `NoAuth` if a holder's stat may not be read; such a waiter is left out.
    pub async fn contenders(&self) -> Result<Vec<ShardContender>> {
        let path = self.path.clone().map_err(|err| err.with_op("contenders"))?;
        shard_contenders(&self.conn, path).await
    }
}

#[cfg(test)]
mod tests;
