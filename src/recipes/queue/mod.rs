//! `Queue`: work items that are stored once, claimed by one worker at a time, and removed once.
//!
//! ```text
//!   <path>/items/100/100_<id>-N                 an item of priority 100; persistent
//!   <path>/items/100-delayed/100-<due>_<id>-N   a delayed item; <due> is in Unix milliseconds
//!   <path>/claims/100_<id>-N                    its claim; ephemeral, with the worker's `Owner`
//!   <path>/failed/100_<id>-N-<reason>.M         an item that was set aside
//!   <path>/receipts/receipt-<id>                exists for a moment after each put
//!
//!   put ──▶ (delayed ──▶) ready ──take──▶ claimed ──ack──▶ removed
//!                           ▲───────────────┤ dropped, or the session expired
//!                                           └──▶ set aside
//! ```
//!
//! An item stays in its node until it is removed, so it keeps its position when it is given back. Of two workers
//! that claim one item, the one whose transaction creates the claim wins. `layout` has the nodes of other
//! libraries, `backlog` chooses items, `claim` and `removal` have the transactions, and `run` is a worker's loop.
//! `delivery` runs one handler, and `skipped` has the items that a worker passes over.
//!
//! Workers race for items. With a lock around the head of the queue, one frozen worker would stop all others for a
//! session timeout.

mod backlog;
mod claim;
mod delivery;
mod fenced;
mod idle;
pub(crate) mod layout;
mod list;
mod put;
mod removal;
mod run;
mod skipped;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, select_all};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::{Mutex, OnceCell, watch};
use tracing::warn;

use self::backlog::{Backlog, Choice, Local};
pub use self::claim::Claim;
pub use self::delivery::Delivery;
use self::fenced::Fence;
use self::idle::IdlePlace;
pub use self::layout::SetAsideReason;
use self::layout::{Dirs, acl_for_move};
pub use self::list::{ItemState, QueueItem};
pub use self::put::NewItem;
use self::skipped::Decoder;
use super::common::{
    Grant, Layout, Wait, WaitLimit, check_writable, json, session_for_writes, wait_for_session,
};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::panics::contain;
use crate::model::{Acl, Error, ErrorKind, IntoPath, Moment, Multi, Result, Session, ZkPath};
use crate::runtime::background::{Detached, sleep};
use crate::runtime::backoff;

/// The most items in one transaction.
const MAX_BATCH: usize = 1000;
/// The pauses of a worker that is woken again and again, and finds that others have taken the items.
const IDLE_PAUSES: [Duration; 3] = [Duration::ZERO, Duration::ZERO, Duration::from_millis(250)];
/// The pause after `IDLE_PAUSES`. A wait of twice this length starts them again.
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(1);
/// A take with less time left does not join the line of idle workers, which would cost more than it saves.
const MIN_TIME_IN_LINE: Duration = Duration::from_secs(10);

/// A work queue: each item is stored exactly once, and stays until one worker acknowledges it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::{NewItem, Queue};
/// let queue = Queue::new(MemoryConn::new(), "/app/jobs").with_max_attempts(5);
/// queue.put("resize a.png").await?;
/// queue.put(NewItem::new("resize b.png").with_priority(0)).await?;
///
/// let claim = queue.take().await?;
/// assert_eq!(claim.data(), "resize b.png");
/// claim.ack().await?;
/// # Ok(()) }
/// ```
///
/// **A worker should use [`run`](Self::run)**, which takes and acknowledges items in a loop, and handles failures and
/// outages.
///
/// # Promises
///
/// - An item is *delivered* at least once: if a worker dies before its `ack`, another worker gets the item. Work
///   with effects outside ZooKeeper must be safe to repeat.
/// - An item is *acknowledged* at most once, together with the writes of [`Claim::ack_with`].
/// - Items are taken by priority, then in the order in which they were stored. A watch notifies a worker of more urgent
///   items. For delayed items, and in other libraries' layouts, the worker can notice them later, by 20 µs for each
///   waiting item.
/// - While workers race for the same items, each chooses at random among the first 64 free items or batches of
///   the most urgent priority.
/// - An item loses its position when it is [retried](Claim::retry_after) or postponed. That also happens after an error
///   in [`run`](Self::run), if [`take_json`](Self::take_json) cannot decode it, and if its take is cancelled while
///   [attempts are limited](Self::with_max_attempts). For an exact order, use one worker that calls
///   [`take`](Self::take), set no limit on attempts, and give an item back only by dropping or releasing its claim.
/// - Each put creates a short-lived *receipt* node, which keeps it from being applied twice. After a lost request, the
///   receipt can stay for a day, so that a late copy of the request fails. If the put's second attempt is rejected, for
///   example by a quota, the put reports `OutcomeUnknown`.
///
/// # Cost
///
/// The servers keep all items in memory, so a queue suits thousands of small jobs, not a stream of events.
///
/// A put takes one round trip, or three with a length limit. Once a minute, one more round trip checks the sequence
/// counter.
///
/// Taking and acknowledging an item costs three requests in two round trips, whatever the length of the queue. If the
/// queue has other workers, one more request looks for free items. Other libraries' layouts need one more round trip,
/// and list the queue again from time to time.
///
/// A worker keeps the item names in memory, and has one watch for each priority ever used. So keep the `Queue`, or
/// clone it, instead of creating one per item.
///
/// A new item does not wake all idle workers. A worker that loses an item to another worker joins a waiting line, in
/// which only the first two workers watch the queue. If no worker outside the line is free, an item waits up to 0.2 s
/// for these two, or a few seconds if both are dead. Takes with a timeout below 10 s, and clones that wait at the same
/// time, stay outside the line. Also, any worker that keeps finding the items already taken checks less often, which
/// can delay it by up to a second.
///
/// Claims follow the protocol of Kazoo's `LockingQueue`. See [`with_layout`](Self::with_layout) for sharing a queue
/// with Kazoo or Curator.
///
/// # Faults
///
/// | fault | `put`, `Counter::add` | `take` | `ack` |
/// |---|---|---|---|
/// | a request or reply is lost | is applied once, and succeeds | gets its claim; no other item stays claimed | is applied once, and succeeds |
/// | a reply is lost, then the session expires | is applied once, and succeeds | continues in a new session | `SessionExpired` if it was not applied. If the item is gone, `OutcomeUnknown`; `ack_with` still knows the outcome |
/// | a reply is lost, then no server is reachable | `OutcomeUnknown` after a minute | keeps waiting | `OutcomeUnknown` after about 70 s by default: see [`Claim::ack`] |
/// | the future is dropped, or the process is killed | is applied once or not at all | the item is free at once, or when the session expires; the attempt may count | the item is removed or given back |
///
/// With `with_max_attempts`, workers that fail during their `take` can use up an item's attempts, so that it is set
/// aside without a delivery.
#[derive(Clone)]
#[doc(alias = "LockingQueue", alias = "DistributedQueue")]
pub struct Queue {
    conn: ScopedConn,
    path: Result<ZkPath>,
    layout: Layout,
    lock_path: Option<Result<ZkPath>>,
    max_len: Option<usize>,
    max_attempts: Option<u32>,
    acl: Vec<Acl>,
    /// Selects the skipped items. It is `Raw` except in the clone with which `take_json` takes.
    decoder: Decoder,
    shared: Arc<SharedState>,
}

/// What the clones of a `Queue` share.
#[derive(Default)]
struct SharedState {
    backlog: Mutex<Backlog>,
    local: Arc<watch::Sender<Local>>,
    /// Set once a put has checked the layout.
    prepared: OnceCell<()>,
    /// When a put has last seen plenty of sequence numbers in each lane.
    checked_lanes: parking_lot::Mutex<HashMap<ZkPath, Moment>>,
    /// The session of the last successful claim. Asking the connection would cost a switch of threads.
    session: parking_lot::Mutex<Option<Session>>,
}

impl Queue {
    /// Returns the queue at `path`, in the native layout. The first put or take creates its directories.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        Queue {
            conn: ScopedConn::for_recipe(conn),
            path: path.into_path(),
            layout: Layout::Native,
            lock_path: None,
            max_len: None,
            max_attempts: None,
            acl: Vec::new(),
            decoder: Decoder::Raw,
            shared: Arc::default(),
        }
    }

    /// Uses the nodes of another library's queue. A path that has the nodes of another layout is refused.
    ///
    /// | layout | items | claims | shared with |
    /// |---|---|---|---|
    /// | `Native` | `<path>/items/<priority>` | `<path>/claims` | |
    /// | `Kazoo` | `<path>/entries` | `<path>/taken` | `LockingQueue` |
    /// | `Curator` | `<path>` | [the lock path](Self::with_lock_path) | `DistributedQueue`, `DistributedPriorityQueue` |
    ///
    /// Delays, a length limit and an attempt limit need the native layout, because other libraries' clients would
    /// ignore them. In Curator's layout, an item without a priority is taken before all items with one, and the
    /// messages of a `putMulti` are taken one after another, by one worker at a time.
    ///
    /// Curator's and Kazoo's item names repeat if their directory is deleted. So for one round trip, an `ack` in those
    /// layouts could remove a new item of the same name.
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.path = layout.checked("queue", &[Layout::Curator, Layout::Kazoo], self.path);
        self.layout = layout;
        self.shared = Arc::default();
        self
    }

    /// Sets the `lockPath` of Curator's consumers. [`Layout::Curator`] needs it, and other layouts ignore it.
    ///
    /// A consumer without a lock path ignores claims, and this cannot be detected. Items that are set aside are in
    /// `<lock_path>/failed`. Curator's consumers see a dead worker's item only when the queue next changes.
    #[must_use]
    pub fn with_lock_path(mut self, lock_path: impl IntoPath) -> Self {
        self.lock_path = Some(lock_path.into_path());
        self.shared = Arc::default();
        self
    }

    /// Makes puts wait while the queue has `max_len` items, delayed and claimed items included.
    ///
    /// Items that are set aside do not count, but items that [no worker can decode](Self::take_json) do.
    ///
    /// The limit is not stored, so set it in all producers. A put can miss items that workers
    /// [delay](Claim::retry_after) while it counts, and exceed the limit by that many. Needs the native layout.
    #[must_use]
    pub fn with_max_len(mut self, max_len: usize) -> Self {
        self.max_len = Some(max_len);
        self
    }

    /// Sets an item aside, instead of returning it from a take, once it has been claimed `max_attempts` times.
    ///
    /// A claim is counted even if its worker died, or it was part of a batch. If a take is cancelled while it claims an
    /// item, it [postpones](Claim::postpone) the item without a delay, so that claim is counted only if postponing
    /// fails. That moves the item, so even a single worker can then take items out of order.
    ///
    /// With a limit, [`run`](Self::run) waits longer between the attempts of an item, so that they outlast an outage.
    ///
    /// The limit is not stored, so set it in all workers. Needs the native layout.
    #[must_use]
    pub fn with_max_attempts(mut self, max_attempts: u32) -> Self {
        self.max_attempts = Some(max_attempts);
        self
    }

    /// Sets the ACL of all nodes that this client creates. Producers and workers need all permissions but `ADMIN`.
    ///
    /// Without this setting, an item keeps its own ACL when it is delayed, set aside or requeued. But servers hide
    /// digest hashes from clients without `ADMIN`, and a hidden hash cannot be copied. So these operations fail with
    /// `NoAuth` if the item's ACL has a hidden digest user, unless that user is the only reader.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Stores `item` exactly once, even if replies are lost or the session expires.
    ///
    /// It waits for room in a queue [with a length limit](Self::with_max_len). With a timeout, it also waits for
    /// servers that are not up yet. A timeout or cancellation of the [`Wait`] does not interrupt the write itself.
    ///
    /// # Errors
    ///
    /// - `OutcomeUnknown` if a reply was lost, and no server could be reached for a minute. The item is stored once
    ///   or not at all.
    ///
    /// After all other errors, nothing is stored:
    ///
    /// - `Timeout` or `Cancelled` from the [`Wait`]. `NotSent` if no server is reachable.
    /// - `BadArguments` if the path has another layout, or the layout does not support a setting.
    /// - `TooLarge` above 1,000,000 bytes.
    /// - `SequenceExhausted` after about 2³¹ items of one priority, until workers have taken all of them. This is rare,
    ///   because the numbers restart automatically if any of the last 66 million puts before the limit finds no item of
    ///   its priority.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the item is stored once or not at all.
    pub fn put<'a>(&self, item: impl Into<NewItem>) -> Wait<'a, ()> {
        self.put_all([item])
    }

    /// Like [`put`](Self::put), with `value` as JSON. For a priority, a delay or a batch, use [`NewItem::json`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let queue = zkcells::recipes::Queue::new(zkcells::MemoryConn::new(), "/resize");
    /// queue.put_json(&[640, 480]).await?;
    /// let (size, claim) = queue.take_json::<[u32; 2]>().await?;
    /// assert_eq!(size, [640, 480]);
    /// claim.ack().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// JSON has `null` for NaN and infinity, so [`take_json`](Self::take_json) cannot decode an item with such an
    /// `f64`.
    ///
    /// # Errors
    ///
    /// `BadData` if `value` has no JSON form. The other errors and cancel safety are the same as for `put`.
    pub fn put_json<'a, T: Serialize + ?Sized>(&self, value: &T) -> Wait<'a, ()> {
        match NewItem::json(value) {
            Ok(item) => self.put(item),
            Err(err) => Wait::failed(err.at(self.path.as_ref().map_or("", ZkPath::as_str))),
        }
    }

    /// Stores all `items` in one transaction, or none. The limit is 1,000 items, and 1 MiB including their paths.
    ///
    /// Errors and cancel safety are the same as for [`put`](Self::put).
    pub fn put_all<'a>(&self, items: impl IntoIterator<Item = impl Into<NewItem>>) -> Wait<'a, ()> {
        let items: Vec<NewItem> = items.into_iter().take(MAX_BATCH + 1).map(Into::into).collect();
        let this = self.clone();
        Wait::with_end("put", &self.path, async move |limit, end| {
            put::put(&this, items, None, limit, end).await
        })
    }

    /// Stores `item` and applies `ops` in one transaction, which the servers apply only while `grant` is held.
    ///
    /// So a leader can queue a job and record its progress, and its successor neither repeats nor skips that job. It is
    /// the counterpart of [`Claim::ack_with`]. The grant must come from the queue's connection and cell, and the limits
    /// of [`Grant::multi`] apply.
    ///
    /// The transaction is applied at most once. After a lost reply, the call finds out the outcome, even after a
    /// session expiry, except as listed below or if the queue is deleted. If the request was lost, an ephemeral node
    /// blocks late copies of it, and stays among the receipts.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::{Election, Queue};
    /// use zkcells::{ConnExt, MemoryConn, Mode, Multi, Version};
    /// let conn = MemoryConn::new();
    /// conn.create("/last_job", "0", Mode::Persistent).await?;
    /// let leader = Election::new(conn.clone(), "/scheduler").campaign().await?;
    /// let progress = Multi::new().set("/last_job", "1", Version::Exact(0));
    /// Queue::new(conn, "/jobs").put_with("job 1", &leader, progress).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - `OutcomeUnknown` if a reply was lost, and no server could be reached for a minute, or the queue's receipts
    ///   could not be written. A session expiry hides the outcome only if the queue's connection is bound to that
    ///   session.
    /// - `OutcomeUnknown` with the source `NotReplicated`, if a `GlobalConn` has written the transaction, but a copy
    ///   lacks it.
    ///
    /// After all other errors, nothing is written:
    ///
    /// - `Revoked` or `SessionExpired` if the grant is lost, also during a wait for room.
    /// - `CrossCell` if the grant is in another cell, and `BadArguments` if it belongs to another session. If the two
    ///   connections share a session but have different roots, the call detects that only if the queue's root has no
    ///   node at the grant's path.
    /// - The errors of [`multi`](crate::ConnExt::multi), with indexes into `ops`. They are not retried.
    /// - The other errors of [`put`](Self::put).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the whole transaction is applied once or not at all.
    pub fn put_with<'a>(
        &self,
        item: impl Into<NewItem>,
        grant: &Grant,
        ops: impl Into<Multi>,
    ) -> Wait<'a, ()> {
        let fence = match ops.into().into_ops() {
            Ok(ops) => Fence::new(self, grant, ops),
            Err(err) => return Wait::failed(err.with_op("put")),
        };
        let items = vec![item.into()];
        let this = self.clone();
        Wait::with_end("put", &self.path, async move |limit, end| {
            fence.check(session_for_writes(&this.conn, &limit.path)).await?;
            put::put(&this, items, Some(&fence), limit, fence.or_lost(end)).await
        })
    }

    /// Waits for the next item, and returns its claim. The wait continues across outages and in later sessions.
    ///
    /// # Errors
    ///
    /// - `Timeout` or `Cancelled` from the [`Wait`]. `NotSent` if no server has been reachable since this call
    ///   began, unless it has a timeout.
    /// - `BadArguments` if the path has another layout, or the layout does not support a setting.
    /// - `NoAuth` if the next item may not be read or claimed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no item is lost or stays claimed. Do not keep the future without polling it, because
    /// takes on clones of this queue may have to wait for it.
    pub fn take<'a>(&self) -> Wait<'a, Claim> {
        let this = self.clone();
        Wait::new("take", &self.path, async move |limit| this.take_one(&limit).await)
    }

    /// Returns the claim of the next item; `None` if no item can be taken now.
    ///
    /// Errors and cancel safety are the same as for [`take`](Self::take). An outage ends it like any [call that may not
    /// wait](Wait#calls-that-may-not-wait). An item that it was claiming is free shortly after the connection recovers,
    /// but the attempt may count.
    ///
    /// In an outage, the error can take longer to arrive: as long as [`Claim::ack`] if the call was setting an item aside,
    /// and one more request deadline for each clone of the queue that is also taking.
    pub async fn try_take(&self) -> Result<Option<Claim>> {
        self.take().without_waiting().await
    }

    /// Waits for an item, and claims up to `max` items of its priority in one transaction. `max` is from 1 to 1,000.
    ///
    /// Errors and cancel safety are the same as for [`take`](Self::take).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let queue = zkcells::recipes::Queue::new(zkcells::MemoryConn::new(), "/app/jobs");
    /// queue.put_all(["a", "b", "c"]).await?;
    /// let claims = queue.take_batch(100).await?;
    /// assert_eq!(claims.len(), 3);
    /// queue.ack_all(claims).await?;
    /// # Ok(()) }
    /// ```
    pub fn take_batch<'a>(&self, max: usize) -> Wait<'a, Vec<Claim>> {
        let this = self.clone();
        Wait::new("take", &self.path, async move |limit| this.take_some(max, &limit).await)
    }

    /// Like [`take`](Self::take), and decodes the item as JSON. It logs and skips the items that do not decode:
    ///
    /// - An item that is not JSON at all is set aside.
    /// - JSON that is not a valid `T`, or whose decoding panics, may come from a newer release of your program. So it is
    ///   left to other workers, without a delay and without using an [attempt](Self::with_max_attempts). In the layouts of
    ///   other libraries, it is set aside.
    ///
    /// This queue and its clones log an item that they leave to others once. They do not take it as a `T` again, even if
    /// its data is changed, but takes of other types still get it. **An item that no worker decodes stays ready**, and
    /// counts for [`with_max_len`](Self::with_max_len), until you delete its node.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let queue = zkcells::recipes::Queue::new(zkcells::MemoryConn::new(), "/app/jobs");
    /// queue.put_all(["not JSON", "[1, 2]"]).await?;
    /// let (numbers, claim) = queue.take_json::<Vec<u32>>().await?;
    /// assert_eq!(numbers, [1, 2]);
    /// claim.ack().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Errors and cancel safety are the same as for `take`.
    pub fn take_json<'a, T: DeserializeOwned + Send + 'a>(&self) -> Wait<'a, (T, Claim)> {
        let this = Queue { decoder: Decoder::json::<T>(), ..self.clone() };
        Wait::new("take", &self.path, async move |limit| {
            loop {
                let claim = this.take_one(&limit).await?;
                let decode = || json::decode("take", claim.ticket.item.as_str(), claim.data());
                let why = match contain(decode) {
                    Some(Ok(value)) => return Ok((value, claim)),
                    Some(Err(err)) => err.detail().unwrap_or_default().to_owned(),
                    None => "decoding its data has panicked".to_owned(),
                };
                let may_decode_elsewhere =
                    json::parse::<IgnoredAny>(claim.data()).is_some() && claim.attempt().is_some();
                if may_decode_elsewhere {
                    this.leave_to_others(claim, why).await;
                } else {
                    this.set_aside(claim, SetAsideReason::Undecodable, &why).await?;
                }
            }
        })
    }

    /// Removes the items of `claims` in one transaction: all, or none.
    ///
    /// Errors and cancel safety are the same as for [`Claim::ack`]. If one claim is lost, all items are given back.
    pub async fn ack_all(&self, mut claims: Vec<Claim>) -> Result<()> {
        removal::acknowledge(&mut claims, Vec::new()).await
    }

    /// Returns all items in the order in which they would be taken, then the items that are set aside. The result is
    /// not an atomic snapshot. The timeout starts again with each reply, so a long queue can take longer than one timeout.
    ///
    /// # Errors
    ///
    /// `BadArguments` if the path has another layout, and the errors of reads. A missing queue is empty.
    pub async fn list(&self) -> Result<Vec<QueueItem>> {
        let items = async { list::list(&self.conn, &self.dirs()?).await };
        items.await.map_err(|err| err.with_op("list"))
    }

    /// Moves an item that is set aside to the end of the queue. It keeps its priority, and gets a new name and a new
    /// count of attempts.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use zkcells::{MemoryConn, recipes::Queue};
    /// let queue = Queue::new(MemoryConn::new(), "/app/jobs");
    /// queue.put("send mail").await?;
    /// queue.take().await?.set_aside().await?;
    /// queue.requeue(&queue.list().await?[0]).await?;
    /// assert_eq!(queue.take().await?.data(), "send mail");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `BadArguments` if the item is not set aside in this queue. `NoNode` if another client has requeued or deleted
    /// it. The other errors and cancel safety are the same as for [`put`](Self::put).
    #[doc(alias = "redrive")]
    pub fn requeue<'a>(&'a self, item: &'a QueueItem) -> Wait<'a, ()> {
        Wait::with_end("requeue", &self.path, async move |limit, mut end| {
            if item.path.parent() != Some(self.dirs()?.failed) {
                return Err(Error::new("requeue", &item.path, ErrorKind::BadArguments)
                    .with_detail("it is not set aside in this queue"));
            }
            tokio::select! {
                biased;
                () = limit.wait_for_servers(&self.conn) => {}
                err = &mut end => return Err(err),
            }
            check_writable(&self.conn, &item.path).await?;
            let mut new = NewItem::new(self.conn.get(&item.path).await?.data);
            if let Some(priority) = item.priority {
                // Curator has more priorities, which `put` refuses.
                new = new.with_priority(priority.try_into().unwrap_or(u16::MAX));
            }
            new.replaces = Some(item.path.clone());
            let acl = acl_for_move(&self.conn, &item.path, &self.acl).await;
            let queue = self.clone().with_acl(acl.map_err(|err| err.with_op("requeue"))?);
            put::put(&queue, vec![new], None, limit, end).await
        })
    }

    /// Returns the directories, if the settings are valid.
    fn dirs(&self) -> Result<Dirs> {
        let path = self.path.clone()?;
        let lock_path = self.lock_path.clone().transpose()?;
        let dirs = Dirs::new(&path, self.layout, lock_path.as_ref().unwrap_or(&path));
        let why = match (self.max_len, self.max_attempts) {
            _ if dirs.is_curator() && lock_path.is_none() => {
                "Curator's layout needs the lock path of its consumers; set it with `with_lock_path`"
            }
            (Some(0), _) | (_, Some(0)) => "a limit must be at least 1",
            (Some(_), _) if !dirs.is_native() => {
                "a length limit needs the native layout; other libraries' producers would ignore it"
            }
            (_, Some(_)) if !dirs.is_native() => {
                "an attempt limit needs the native layout; other libraries' workers do not count attempts"
            }
            _ if dirs.claims.is_in(&dirs.items) => "the lock path must be outside the queue's path",
            _ => return Ok(dirs),
        };
        Err(Error::new("queue", &dirs.root, ErrorKind::BadArguments).with_detail(why))
    }

    /// Sets an item aside for `reason` during a take. `why` is for the log.
    ///
    /// After a transient error the item is free again, and a later take retries.
    async fn set_aside(&self, claim: Claim, reason: SetAsideReason, why: &str) -> Result<()> {
        use ErrorKind::{NoAuth, NotEmpty, QuotaExceeded, TooLarge};
        let item = claim.ticket.item.clone();
        let warning = match claim.set_aside_for(reason).await {
            Err(err) if err.is_transient() => return Ok(()),
            Err(err) if matches!(err.kind(), NoAuth | NotEmpty | QuotaExceeded | TooLarge) => {
                self.skip(&item);
                format!("{why}, and is skipped because it cannot be set aside: {err}")
            }
            Err(err) => return Err(err),
            Ok(new) => format!("{why}, so it is set aside as {new}"),
        };
        log_undelivered(&item, &warning);
        Ok(())
    }

    /// Gives back an item that this take cannot decode, and skips it from now on. `why` is for the log.
    async fn leave_to_others(&self, claim: Claim, why: String) {
        let item = claim.ticket.item.clone();
        self.skip(&item);
        // Only a move undoes the attempt, so the move must finish even if the take is cancelled.
        let leave = async move {
            let warning = match claim.postpone(Duration::ZERO).await {
                Ok(()) => format!("{why}, so it is left to other workers"),
                Err(err) => {
                    format!("{why}, so it is left to other workers; the attempt may count: {err}")
                }
            };
            log_undelivered(&item, &warning);
        };
        Detached::new(leave).await;
    }

    /// Keeps the takes with this queue's decoder from choosing `item` again.
    fn skip(&self, item: &ZkPath) {
        self.shared.local.send_modify(|local| local.skipped.insert(item, self.decoder));
    }

    async fn take_one(&self, limit: &WaitLimit) -> Result<Claim> {
        self.take_some(1, limit).await?.pop().ok_or_else(|| limit.error(ErrorKind::Unexpected))
    }

    /// Waits until it has claimed between 1 and `max` items.
    async fn take_some(&self, max: usize, limit: &WaitLimit) -> Result<Vec<Claim>> {
        let dirs = self.dirs()?;
        if !(1..=MAX_BATCH).contains(&max) {
            return Err(limit
                .error(ErrorKind::BadArguments)
                .with_detail("a batch has 1 to 1,000 items"));
        }
        let mut take = Take {
            queue: self,
            dirs,
            max,
            limit,
            failed_attempts: 0,
            short_waits: 0,
            generation_at_wait: None,
            place: None,
        };
        // Without a deadline, an outage fails the take until one step has succeeded.
        let mut retries_outages = limit.deadline.is_some();
        loop {
            match take.step().await {
                Ok(claims) if !claims.is_empty() => return Ok(claims),
                Ok(_) => retries_outages = true,
                Err(err) if retries_outages || err.kind() == ErrorKind::SessionExpired => {
                    limit.note_outage(&err);
                    limit.pause_after(&self.conn, err).await?;
                }
                Err(err) => return Err(err),
            }
        }
    }
}

fn log_undelivered(item: &ZkPath, warning: &str) {
    warn!(target: "zkcells::recipes", path = item.as_str(), warning, "a queue item is not delivered");
}

/// The state of one call that takes items.
struct Take<'a> {
    queue: &'a Queue,
    dirs: Dirs,
    max: usize,
    limit: &'a WaitLimit,
    /// How many steps have claimed nothing since the last wait. The backoff grows with it.
    failed_attempts: u32,
    /// How many waits in a row have ended soon. They slow this worker down, so idle workers cost little.
    short_waits: usize,
    /// `Backlog::generation` at the last wait outside the line of idle workers.
    /// If it differs at the next wait, an item was available and another worker got it.
    generation_at_wait: Option<u32>,
    /// Its place in that line. The line only saves requests, so after an error the take continues outside.
    place: Option<IdlePlace>,
}

impl Take<'_> {
    /// Claims items, or waits for a reason to try again and returns none.
    async fn step(&mut self) -> Result<Vec<Claim>> {
        let Take { queue, limit, .. } = *self;
        let pause = backoff::after_conflicts(self.failed_attempts, Duration::MAX);
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        let backlog = &queue.shared.backlog;
        let mut local = queue.shared.local.subscribe();
        let choice = backlog.lock().await.choose(queue, &self.dirs, self.max).await;
        match choice {
            Ok(Choice::Items { tickets, is_probed }) => {
                let cached = queue.shared.session.lock().take();
                let session = match cached.filter(|session| !session.state().is_over()) {
                    Some(session) => session,
                    None => wait_for_session(&queue.conn, limit).await?,
                };
                let claiming =
                    claim::claim(queue, &self.dirs, session.clone(), tickets, is_probed, limit);
                match claiming.await {
                    Ok(claims) => {
                        *queue.shared.session.lock() = Some(session);
                        return self.usable(claims).await;
                    }
                    Err(err) if matches!(err.kind(), ErrorKind::NodeExists | ErrorKind::NoNode) => {
                        backlog.lock().await.note_conflict(is_probed);
                        pause.await;
                    }
                    Err(err) if err.kind() == ErrorKind::TooLarge && self.max > 1 => self.max /= 2,
                    Err(err) => return Err(err.at_index(None)),
                }
            }
            // The server may lag, or an event may still be on its way, so "empty" needs a new listing.
            Ok(Choice::Wait(_)) if !limit.may_wait && limit.sync_once(&queue.conn).await? => {
                backlog.lock().await.invalidate();
            }
            Ok(Choice::Wait(reasons)) => {
                // A watch does not fire at a disconnect, so an outage looks the same from here.
                let timeout = limit.set_wait_reason("no item is ready, or the cell is unreachable");
                if !limit.may_wait {
                    return Err(timeout);
                }
                pause.await;
                self.join_line_if_surplus().await;
                tokio::select! {
                    () = self.wait(reasons) => self.failed_attempts = 0,
                    _ = local.changed() => {}
                }
            }
            Err(err) if err.kind() == ErrorKind::NoNode => {
                backlog.lock().await.note_deletion();
                pause.await;
            }
            Err(err) => return Err(err),
        }
        Ok(Vec::new())
    }

    /// Joins the line of idle workers if another worker has got an item since this take began to wait.
    async fn join_line_if_surplus(&mut self) {
        if self.place.is_some() {
            return;
        }
        let shared = &self.queue.shared;
        let generation = shared.backlog.lock().await.generation();
        // Clones share their listings, and wake each other anyway.
        let is_only_clone = shared.local.receiver_count() == 1;
        let has_time = self.limit.deadline.is_none_or(|end| end.remaining() > MIN_TIME_IN_LINE);
        let has_lost_item =
            self.generation_at_wait.replace(generation).is_some_and(|before| before != generation);
        if has_lost_item && is_only_clone && has_time {
            // If the line fails, a whole wait outside it comes before the next attempt.
            self.generation_at_wait = None;
            self.place = IdlePlace::join(self.queue, &self.dirs.idle).await.ok();
        }
    }

    /// Waits for one of the `reasons` to look again, and for this worker's turn.
    async fn wait(&mut self, reasons: Vec<BoxFuture<'static, ()>>) {
        let pause = IDLE_PAUSES.get(self.short_waits).unwrap_or(&MAX_IDLE_PAUSE);
        let pause = sleep(backoff::between(*pause / 2, *pause));
        let short_wait_end = Moment::after(2 * MAX_IDLE_PAUSE);
        let changed = join(pause, select_all(reasons));
        match &mut self.place {
            Some(place) => {
                if place.wait(changed).await.is_err() {
                    self.place = None;
                }
            }
            None => drop(changed.await),
        }
        self.short_waits = if short_wait_end.is_past() { 0 } else { self.short_waits + 1 };
    }

    /// Returns the claims that the caller may have, and sets the other items aside.
    async fn usable(&mut self, claims: Vec<Claim>) -> Result<Vec<Claim>> {
        self.failed_attempts = 0;
        let mut usable = Vec::with_capacity(claims.len());
        for mut claim in claims {
            if !claim.decode() {
                self.queue
                    .set_aside(
                        claim,
                        SetAsideReason::Undecodable,
                        "its data is not in Curator's format",
                    )
                    .await?;
            } else if self.queue.max_attempts.is_some_and(|max| claim.attempt() > Some(max)) {
                self.queue
                    .set_aside(claim, SetAsideReason::Attempts, "it has used up its attempts")
                    .await?;
            } else {
                usable.push(claim);
            }
        }
        Ok(usable)
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("path", &self.path)
            .field("layout", &self.layout)
            .field("max_len", &self.max_len)
            .field("max_attempts", &self.max_attempts)
            .finish_non_exhaustive()
    }
}
