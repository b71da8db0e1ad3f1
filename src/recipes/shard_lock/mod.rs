//! A shard lock: the workers of a job divide [0, 1) among themselves.
//!
//! The workers that divide the interval at one time form a *generation*. A *reshard* replaces it with the next one.
//!
//! ```text
//! <path>                             persistent; created if its parent exists, and never changed or deleted
//! <path>/shard-generation            persistent; the record: the ids of the generation's workers, as JSON
//! <path>/…/worker-<id>               ephemeral; a holder if the record lists it, or else a waiter; its owner as JSON
//! <path>/…/ack-<id>                  persistent; that holder has left because its work was done
//! <path>/…/reshard-decided           persistent; the decision to reshard, which the API calls a request
//! ```
//!
//! ```text
//!         a waiter exists, or a holder          all holders        the last holder leaves,
//!         has left without an ack               have answered      and a waiter publishes
//!   held ─────────────────────────────▶ pending ─────────────▶ decided ─────────────────▶ next generation
//!     ▲        the last waiter gives up    │
//!     └────────────────────────────────────┘
//! ```
//!
//! The worker at position i of n in the record holds [i/n, (i+1)/n). The zxid of the record is the token.
//!
//! **Safety.** A waiter publishes a record only after it has seen that all workers of the previous record are gone,
//! and only at the version of that record. Ids are random, so a worker that is gone never returns. Its guard was
//! released or lost first, like every [`Guard`](super::Guard). So the ranges of valid guards never overlap.
//!
//! **Races.** Any waiter may publish, and the first one wins. A worker that joins too late for that record is a
//! waiter, so it causes the next reshard. The workers are children of the record, which therefore cannot be deleted
//! while it is in use.

mod acquire;
mod contenders;
mod decision;
mod generation;
mod guard;
mod run;
mod shard;

use std::time::Duration;

pub use contenders::ShardContender;
pub(crate) use contenders::shard_contenders;
pub use guard::ShardGuard;
pub use shard::Shard;

use crate::conn::Conn;
use crate::conn::scoped::ScopedConn;
use crate::model::{Acl, IntoPath, Result, ZkPath};
use crate::recipes::common::{Wait, retry_after_expiry};

/// The operation name in error messages.
const OP: &str = "acquire";
/// How long a worker waits for others to join by default.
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
/// Each call of `acquire` is a separate worker, so one connection can hold several ranges. Most programs use
/// [`run`](Self::run), which acquires in a loop. Give each row of your data a position that all processes agree on,
/// such as `id as f64 / rows as f64`. `cargo run --example shards` shows workers that share a table, while one worker
/// dies and another joins.
///
/// When a worker joins, dies or releases its range early, all ranges are assigned again. This is called a *reshard*,
/// and the ranges that are assigned together form a *generation*.
///
/// # When to prefer fixed partitions
///
/// Each reshard stops all workers, which suits a batch job. For a service that is deployed by rolling restarts, or that
/// keeps state for its rows, copy `examples/partitions` instead. That example gives 64 partitions sticky owners, so
/// restarting one worker does not stop the others, as it does with a `ShardLock`. But it needs worker ids that survive
/// a restart.
///
/// # Crashes
///
/// A crashed worker keeps its range until its session expires. **The other holders keep working meanwhile**, because a
/// reshard is [requested](Shard::requested) only when all holders have shown that they are alive. For the reshard
/// itself, they pause for about the [wait time](Self::with_wait_time).
///
/// - Until the reshard, nobody works on the crashed worker's range, or on a range that is released meanwhile. New
///   workers wait, and so does a restarted process.
/// - No range is assigned until the sessions of *all* crashed holders have expired, so each further crash within a
///   session timeout extends the wait.
/// - A worker that crashes while it waits is still assigned a range. Each reshard assigns the ranges in random order,
///   so a worker in a crash loop does not always block the same range.
/// - A holder that crashes after it has shown that it is alive delays all workers until its session expires. A holder
///   that ignores the request delays them for as long as it keeps its range. Once the others have released,
///   [`contenders`](Self::contenders) shows only that holder.
///
/// # Limits
///
/// - The lock suits up to about a hundred workers, because while a reshard is pending, each holder reads the nodes of
///   all holders whenever a worker leaves.
/// - New ranges are assigned only after every holder has released or lost its old range.
/// - Do not write to the lock's nodes while it is in use, for example with a restore. Ranges could then overlap for a
///   session timeout, or a reshard could stall.
/// - Holders read and write for each reshard, so an exceeded quota or another worker's ACL can make them fail.
///
/// The ranges and signals follow npm's `shard-lock` (Manuel Valls, 2017). The nodes differ, so the two cannot share a
/// path.
#[derive(Clone, Debug)]
pub struct ShardLock {
    conn: ScopedConn,
    path: Result<ZkPath>,
    wait_time: Duration,
    acl: Vec<Acl>,
}

impl ShardLock {
    /// A shard lock at `path`. No request is sent; an invalid path is reported on first use.
    ///
    /// Unlike other locks, it needs its parent to exist; see [`tree::ensure_path`](crate::tree::ensure_path).
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let path = path.into_path();
        ShardLock { conn, path, wait_time: DEFAULT_WAIT_TIME, acl: Vec::new() }
    }

    /// Sets how long this worker waits for others to join before it assigns the ranges; 500 ms by default. With a
    /// shorter time ranges are assigned sooner, but each worker that joins later causes a reshard. The waiter whose
    /// time expires first decides for all.
    ///
    /// **The wait time must exceed several round trips to the servers.** Otherwise the holders of the last ranges
    /// rejoin too late, and cause the next reshard. With zero, reshards can follow each other although no worker starts
    /// or stops.
    #[must_use]
    pub fn with_wait_time(mut self, wait_time: Duration) -> Self {
        self.wait_time = wait_time;
        self
    }

    /// Uses `acl` for all created nodes. All workers need all permissions on them.
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Waits for a range: until older ranges are released, and then for other workers. Use [`Wait`] to set a
    /// timeout.
    ///
    /// The [wait time](Self::with_wait_time) starts after older ranges are released. So the timeout must be longer
    /// than that.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::sync::Arc;
    /// use std::time::Duration;
    /// use zkcells::recipes::ShardLock;
    /// use zkcells::{ErrorKind, MemoryConn};
    /// let shards = ShardLock::new(MemoryConn::new(), "/table");
    /// let _slow = shards.acquire().await?;
    /// let err = shards.acquire().within(Duration::from_secs(1)).await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::Timeout);
    /// // Who holds it up?
    /// for holder in shards.contenders().await?.iter().filter(|one| one.holds()) {
    ///     println!("{err}: {:?}", holder.owner);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - `NoNode` if the parent of the path does not exist.
    /// - `BadArguments` if the path has children that do not belong to the lock. Workers that already hold a range
    ///   ignore these children.
    /// - `BadData` if the lock's record has foreign data, or if a worker's node is not ephemeral, as in a copied tree.
    ///   The error names the node.
    /// - `Revoked` if another client deletes this worker's node.
    /// - Errors from creating that node, such as `NoAuth`, or `NotSent` if no server is reachable. Once the node
    ///   exists, unreachable servers do not end the wait.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future deletes this worker's node in the background, and so does an error. That does not undo a
    /// reshard that is already requested. If this worker has just been assigned a range, it releases that range.
    pub fn acquire<'a>(&self) -> Wait<'a, ShardGuard> {
        let this = self.clone();
        Wait::new(OP, &self.path, async move |limit| {
            retry_after_expiry(&limit, || this.acquire_once(&limit)).await
        })
    }

    /// Lists the holders by range, and then the waiters in the order of their arrival.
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
    /// The errors of `children`, except `NoNode`: a missing path has no contenders. `BadData` if the lock's record
    /// has foreign data. `NoAuth` if a worker's node may not be read.
    pub async fn contenders(&self) -> Result<Vec<ShardContender>> {
        let path = self.path.clone().map_err(|err| err.with_op("contenders"))?;
        shard_contenders(&self.conn, &path).await
    }
}

#[cfg(test)]
mod tests;
