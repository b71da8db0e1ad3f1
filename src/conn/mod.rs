//! Connections: the trait [`Conn`], its contract, and its implementations.
//!
//! `ZkConn` talks to one ZooKeeper ensemble, and `MemoryConn` to an in-memory ensemble. `MetaConn` routes paths to
//! cells, and `GlobalConn` waits until the copies of a subtree have each write. `CachedConn`, `MountedConn` and
//! `ScopedConn` wrap another connection. Callers use the methods of `ConnExt`.

#[cfg(feature = "cache")]
pub(crate) mod cached;
pub(crate) mod change;
pub(crate) mod engine;
mod ext;
pub(crate) mod global;
mod intercept;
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

pub use ext::ConnExt;
pub use intercept::Intercept;
pub use memory::{MemoryConn, MemoryEnsemble};
pub use pending::Pending;
pub(crate) use pending::Responder;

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
/// Implementations must keep these rules. The contract suite in `zkcells-testkit` checks them:
///
/// - **Order.** `call` queues the request before it returns, and never blocks. A task's requests to one cell are sent in
///   the order of the calls, also across a reconnect. Outside a Tokio task, the thread counts as the task. A throttled
///   write that a later write of its task has overtaken fails with `NotSent`. A read or a watch is not repeated once
///   its task has sent a later write that it could show, such as a write to its node or a create of a child. It fails
///   with `ConnectionLoss`, unless it is [declared safe to repeat](crate::ScopedConn::with_idempotence).
///   Later calls can overtake a long [`read_many`](ConnExt::read_many), and [some writes](crate::promises) can overtake
///   the release of a guard.
/// - **Prefix.** Once a write is lost, which means that it fails with `OutcomeUnknown` or `NotSent`, the writes that its
///   task has queued behind it in that cell are not sent or resent. They fail with `NotSent`, or with `OutcomeUnknown`
///   if they may have been applied. So do new writes of that task, until it has awaited one of these errors, or has
///   awaited or dropped all its stopped writes. Reads, other tasks, and the requests of recipes are exempt.
/// - **Resends.** A write is not resent in another session, or after a later release of its session may have been
///   applied. A release deletes the node of a guard, or another ephemeral node of the session. It is sent after the
///   earlier writes of all tasks. Otherwise, the requests of different tasks have no order. This holds for each request: a
///   call of several requests, such as `retry_change`, makes new ones for as long as it is polled.
///   Other releases, and the creates of contenders, [can still follow](crate::promises) a release.
/// - **Ownership.** The returned [`Pending`] borrows nothing. Dropping it cancels a request that
///   was not sent yet. A request that was sent continues.
/// - **Abandoned nodes.** If a request [deletes abandoned nodes](Request::delete_if_abandoned) and its
///   caller does not claim the reply, its ephemeral nodes are deleted, even after a lost reply or an error.
/// - **Deadline.** The reply comes by `request.deadline()`, dialling included, whatever the server
///   does.
/// - **Outcome.** `NotSent` means that the request was not applied. If a write was sent and its
///   reply is missing, the error is `OutcomeUnknown`; for a read it is `ConnectionLoss` or
///   `Timeout`.
/// - **Spelling.** Paths in replies, events and errors are spelled like the path of the request.
/// - **Watches.** A watch uses the same session as the read that left it. It fires once, for the
///   change or at the end of the session, and not after a reply that shows the change. It survives
///   a reconnect. Dropping it removes it.
/// - **Limits.** Requests for which servers would close the connection are rejected ([`Request::check`]).
/// - **Reply.** The reply is of the variant that [`Reply`] documents for the operation. A wrapper
///   forwards operations that it does not know.
/// - **Close.** `close` ends the session and resolves when the server has confirmed that. Earlier calls get
///   their replies, later calls fail with `Closed`, and watches report `SessionEnded`. `close` never waits
///   for a dial, and gives up after 2 s without a complete reply. That is not an error, but the remaining calls
///   fail, and the session may be left to expire.
///   A `GlobalConn` first waits for its copies to confirm earlier calls, at most until their deadlines.
///
/// `Display` is nested, for example `meta(nyc=zk(127.0.0.1:2181))`, so that messages name the
/// connection.
#[diagnostic::on_unimplemented(
    note = "recipes and views keep their connection: pass `conn.clone()` or an `Arc`, not `&conn`"
)]
pub trait Conn: Debug + Display + Send + Sync + 'static {
    /// Queues `request` and returns its future reply.
    fn call(&self, request: Request) -> Pending<Reply>;

    /// Closes the sessions of this connection.
    ///
    /// An unreachable server is not an error, so a program can finish with `conn.close().await?`. The
    /// session, with its ephemeral nodes, then expires after the session timeout.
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
