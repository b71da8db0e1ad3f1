//! Connections: the trait [`Conn`], its contract, and its implementations.
//!
//! `ZkConn` talks to one ZooKeeper ensemble, and `MemoryConn` to an in-memory ensemble. `MetaConn` routes paths to
//! cells, and [`GlobalConn`](crate::GlobalConn) waits until the copies of a subtree have each write. `CachedConn`, `MountedConn` and
//! `ScopedConn` wrap another connection. Callers use the methods of `ConnExt`.
//!
//! # Order of calls
//!
//! A session applies calls in the order of their first polls, as [`promises`](crate::promises#order) describes. Only
//! these things change that order:
//!
//! - Lease renewals are sent before all other calls, and later calls can overtake bulk reads.
//! - After a reconnect, calls wait until watches are restored and lost writes are checked.
//! - A write waits in three cases: behind an idempotent write of its task, if it is a [release](#releases), or after
//!   [throttling](#throttling). Its task's later calls then wait too, but other tasks can overtake it.
//! - A request can be resent after later writes have been sent. *Repeatable* writes may be resent that way. They are
//!   idempotent writes, `retry_change`, bulk writes and the writes of recipes. Any other write fails instead if it
//!   would be resent after a release, or after a *related* write of its task, which is a write to the same node, its
//!   parent or a child.
//!
//! # Releases
//!
//! A *release* deletes a guard's node, or another ephemeral node of the session. A write that was made under a lock
//! must not arrive after the lock's release. So a release is sent after all earlier writes, and first waits for the
//! results of the repeatable writes among them.
//!
//! - A release does not wait for retried attempts to join a lock, for later rounds of `retry_change`, or for other
//!   releases. The one exception is that a guard's release may wait for the deletion of an ephemeral node that has no
//!   guard.
//! - While the release of a guard waits, its task's repeatable writes can overtake it, unless their paths include the
//!   guard's node or one of its ancestors. Await `release()` if that order matters.
//!
//! # Queued writes
//!
//! If a write fails with `OutcomeUnknown` or `NotSent`, the writes that its task has queued behind it in that cell
//! [fail, too](crate::promises#queued-writes):
//!
//! ```
//! use zkcells::{ConnExt, ErrorKind, MemoryEnsemble, Version, fault::OpKind};
//!
//! #[tokio::main]
//! async fn main() -> zkcells::Result<()> {
//!     let conn = MemoryEnsemble::from_json(r#"{"/data": "", "/ready": ""}"#)?.connect();
//!     conn.swallow_reply(OpKind::Set);
//!     let (data, ready) = tokio::join!(conn.set("/data", "7", Version::Any), conn.set("/ready", "yes", Version::Any));
//!     assert_eq!(data.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
//!     assert_eq!(ready.unwrap_err().kind(), ErrorKind::NotSent);
//!     Ok(())
//! }
//! ```
//!
//! - The task's new writes fail, too, until one of the failed writes has returned, or all are dropped. So make
//!   dependent writes the direct arguments of one `join!` or `join_all`. Nested joins can poll in another order, and a
//!   `buffered` stream sends more writes after a failure.
//! - `try_join!` returns any one of the errors, so its `NotSent` can hide the `OutcomeUnknown` of an earlier write.
//! - A rejected write, such as one with `BadVersion`, does not stop later writes.
//! - If a server throttles `/data` after `/ready` was sent, `/ready` can succeed alone.
//! - Other tasks, reads, clean-up, recipes, `retry_change`, `ensure_path` and bulk writes are exempt.
//!
//! # Throttling
//!
//! - A request that a server throttles is resent unless it was overtaken, as described below. It fails with `NotSent`
//!   at its deadline. Watches continue, and leases need a renewal in time.
//! - For 30 s after throttling, a write waits for its task's earlier calls, and a release waits for the single calls of
//!   all tasks.
//! - After throttling, all writes are treated as [related](#order-of-calls), so a write that is not repeatable fails if
//!   it would be resent after any later write of its task.
//! - A throttled read fails if resending it would show its task's later write.
//!
//! A throttled write fails if a later write has overtaken it, because the later write may have released a lock. A retry
//! would then write outside that lock.

#[cfg(feature = "cache")]
pub(crate) mod cached;
mod call;
pub(crate) mod change;
pub(crate) mod engine;
mod ext;
pub(crate) mod intercept;
pub(crate) mod memory;
pub(crate) mod meta;
pub(crate) mod mounted;
pub(crate) mod options;
pub(crate) mod order;
mod pending;
mod rebase;
pub(crate) mod receipt;
pub(crate) mod root;
pub(crate) mod scoped;
pub(crate) mod spans;
pub(crate) mod zk;

/// Types for implementations of [`Conn`]: requests, replies, and the senders of watches and sessions.
///
/// Programs that only use connections do not need them.
pub mod plumbing {
    pub use crate::model::{
        LeaseFrom, LeaseSender, LeaveWatch, Op, Reply, Request, SessionSender, TreeSender,
        Unclaimed, WatchSender,
    };
}

use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

pub use call::Call;
pub use ext::ConnExt;
pub(crate) use ext::lease_from;
pub use memory::{MemoryConn, MemoryEnsemble};
pub use pending::Pending;
pub(crate) use pending::{Responder, yield_once};

use crate::model::{Reply, Request};

/// How long `close` waits for an unresponsive server.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection: takes requests and returns replies.
///
/// All operations go through one method, so that routing, deadlines and faults need one function
/// each. Callers use the methods of [`ConnExt`], which every connection has.
///
/// # Contract
///
/// A wrapper keeps the contract if it forwards every request, also of an unknown operation, in the order of the calls,
/// and also `close`. If it changes paths, it changes them back in replies, events and errors.
///
/// A connection that answers or resends requests itself must follow five rules:
///
/// 1. **Keep the order.** `call` queues the request before it returns, and never blocks. A session sends the requests of
///    all tasks in that order, also across a reconnect, with [these exceptions](self#order-of-calls).
/// 2. **Reply by the deadline**, which is `request.deadline()` and includes dialling.
/// 3. **Report the true outcome.** `NotSent` means that the request was not applied. Without a reply, a sent write fails
///    with `OutcomeUnknown`, and a read with `ConnectionLoss` or `Timeout`.
/// 4. **Send no write late.** Never resend a write in another session, or after a later [release](self#releases) may have
///    been applied. After `OutcomeUnknown` or `NotSent`, fail the task's [queued writes](self#queued-writes).
/// 5. **Deliver an event before any reply that shows its change.** A read that is called after an event of any
///    watch of the connection is not older than that event.
///
/// [`call`](Self::call) and [`close`](Self::close) have the details. [`promises`](crate::promises) and
/// [`limits`](crate::limits) describe the result for callers, with its exceptions.
///
/// `Display` is nested, for example `meta(nyc=zk(127.0.0.1:2181))`, so that messages name the
/// connection.
///
/// # A wrapper that limits the rate
///
/// A wrapper that delays calls must delay **all** of them, in their order. Recipes send a read right behind a write
/// without waiting for its reply. If that read overtook the write, a lock would miss its own node, and fail.
///
/// ```
/// use std::fmt;
/// use std::sync::{Arc, Mutex};
/// use std::time::Duration;
/// use tokio::sync::{mpsc, oneshot};
/// use tokio::time::{Instant, sleep_until};
/// use zkcells::conn::plumbing::{Reply, Request};
/// use zkcells::{Conn, Error, ErrorKind, MemoryConn, Pending, recipes::Lock};
///
/// type Job = (Instant, Box<dyn FnOnce() + Send>);
///
/// /// Forwards one call in each `period`.
/// #[derive(Debug)]
/// struct LimitedConn {
///     inner: Arc<dyn Conn>,
///     period: Duration,
///     next_turn: Mutex<Instant>,
///     jobs: mpsc::UnboundedSender<Job>,
/// }
///
/// impl LimitedConn {
///     fn new(inner: impl Conn, period: Duration) -> Self {
///         let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
///         // One task forwards all calls, so none overtakes another. It exits when the wrapper is dropped.
///         tokio::spawn(async move {
///             while let Some((turn, forward)) = queue.recv().await {
///                 sleep_until(turn).await;
///                 forward();
///             }
///         });
///         LimitedConn { inner: Arc::new(inner), period, next_turn: Mutex::new(Instant::now()), jobs }
///     }
/// }
///
/// /// Returns the reply of a call that has yet to be forwarded.
/// fn later<T: Send + 'static>(forwarded: oneshot::Receiver<Pending<T>>) -> Pending<T> {
///     Pending::new(async move { forwarded.await.map_err(|_| Error::from(ErrorKind::Closed))?.await })
/// }
///
/// impl Conn for LimitedConn {
///     fn call(&self, request: Request) -> Pending<Reply> {
///         let mut next_turn = self.next_turn.lock().unwrap();
///         let turn = Instant::now().max(*next_turn);
///         if turn - Instant::now() > request.deadline().remaining() {
///             // The inner connection fails it unsent, and also stops the writes behind it. That bounds the queue.
///             return self.inner.call(request.with_timeout(Duration::ZERO));
///         }
///         *next_turn = turn + self.period;
///         let (sender, forwarded) = oneshot::channel();
///         let (inner, caller) = (self.inner.clone(), tracing::Span::current());
///         let forward = move || {
///             if !sender.is_closed() {
///                 drop(sender.send(caller.in_scope(|| inner.call(request))));
///             }
///         };
///         // The call is queued before this returns, not when its reply is first polled.
///         drop(self.jobs.send((turn, Box::new(forward))));
///         later(forwarded)
///     }
///
///     fn close(&self) -> Pending<()> {
///         let (sender, forwarded) = oneshot::channel();
///         let inner = self.inner.clone();
///         drop(self.jobs.send((Instant::now(), Box::new(move || drop(sender.send(inner.close()))))));
///         later(forwarded)
///     }
/// }
///
/// impl fmt::Display for LimitedConn {
///     fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
///         write!(f, "limited({})", self.inner)
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> zkcells::Result<()> {
/// let conn = Arc::new(LimitedConn::new(MemoryConn::new(), Duration::from_millis(10)));
/// let start = Instant::now();
/// for _ in 0..30 {
///     Lock::new(conn.clone(), "/app/lock").acquire().await?.release().await;
/// }
/// assert!(start.elapsed() > Duration::from_millis(600));
/// conn.close().await
/// # }
/// ```
#[diagnostic::on_unimplemented(
    note = "recipes and views keep their connection: pass `conn.clone()` or an `Arc`, not `&conn`"
)]
pub trait Conn: Debug + Display + Send + Sync + 'static {
    /// Queues `request` and returns its future reply.
    ///
    /// - It rejects a request that fails [`Request::check`].
    /// - The reply has the variant that [`Reply`] documents. Paths in replies, events and errors are spelled as in the
    ///   request.
    /// - Dropping the [`Pending`] cancels the request, unless it was already sent. If the request
    ///   [deletes abandoned nodes](Request::delete_if_abandoned) and its reply is not claimed, its ephemeral nodes are
    ///   deleted, even after an error.
    /// - If it shows several cells, it says so in its reply to [`Op::Namespace`](plumbing::Op::Namespace). A connection
    ///   without cells may fail that request with `Unsupported`.
    /// - A watch fires once: at a change, or when the session of its read ends. It survives a reconnect, and dropping it
    ///   removes it.
    fn call(&self, request: Request) -> Pending<Reply>;

    /// Closes the sessions of this connection, and resolves when the servers have confirmed that.
    ///
    /// Queued requests get their replies, later ones fail with `Closed`, and watches report `SessionEnded`.
    ///
    /// It never waits for a dial, and gives up after 2 s without a complete reply. That is not an error, so a program
    /// can finish with `conn.close().await?`. The remaining calls then fail, and the session, with its ephemeral nodes,
    /// may be left to expire. The unsent part of a long `read_many` always fails.
    ///
    /// Within those 2 s, it first tries once to remove the [directories](crate::recipes#directories) that recipes have
    /// created. That takes up to three round trips. A program that exits earlier, as after a short
    /// [timeout](crate::ScopedConn::with_timeout), leaves the session to expire.
    ///
    /// Unlike a [`Call`], it starts at once, even if it is never awaited. Calls that have not been polled then fail.
    /// A `GlobalConn` first waits for its copies to confirm earlier calls, at most until their deadlines.
    fn close(&self) -> Pending<()>;
}

impl<C: Conn + ?Sized> Conn for Arc<C> {
    fn call(&self, request: Request) -> Pending<Reply> {
        (**self).call(request)
    }

    fn close(&self) -> Pending<()> {
        (**self).close()
    }
}

/// If nodes have more data than this, `exists` is sent alone, because a multi-read would return the data.
pub(crate) const LARGE_NODE_BYTES: usize = 4 * 1024;
