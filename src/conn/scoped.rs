//! `ScopedConn`: the wrapper that sets the timeout, the session or the order of each request.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{Conn, Pending};
use crate::model::{
    Batching, Cleanup, DEFAULT_TIMEOUT, DirectoryIntent, DirectoryUse, Lease, Reply, Request,
    Scheduling, Session,
};
use crate::runtime::background::sleep;

/// A connection that applies settings, such as a timeout, to each request that it forwards.
///
/// Other users of the inner connection are not affected. A wrapper does no I/O, so make one wherever you need it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::time::Duration;
/// use zkcells::{ConnExt, MemoryConn, ScopedConn};
/// let conn = ScopedConn::new(MemoryConn::new()).with_timeout(Duration::from_secs(2));
/// assert!(conn.exists("/motd").await?.is_none());
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[doc(alias = "timeout")]
pub struct ScopedConn<C = Arc<dyn Conn>> {
    inner: C,
    timeout: Option<Duration>,
    session: Option<i64>,
    is_reorderable: bool,
    is_idempotent: bool,
    is_release: bool,
    has_bulk_reads: bool,
    fails_fast: bool,
    lease: Option<Arc<Lease>>,
    cleanup: Option<Cleanup>,
    /// Set for a recipe. Its waits, guards and pending deletions all have a clone of its connection.
    directory_use: Option<DirectoryUse>,
    before_close: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl<C: Conn> ScopedConn<C> {
    /// Returns a connection that forwards requests to `inner` unchanged.
    pub fn new(inner: C) -> Self {
        ScopedConn {
            inner,
            timeout: None,
            session: None,
            is_reorderable: false,
            is_idempotent: false,
            is_release: false,
            has_bulk_reads: false,
            fails_fast: false,
            lease: None,
            cleanup: None,
            directory_use: None,
            before_close: None,
        }
    }

    /// Gives each request a deadline of `timeout` after the call.
    ///
    /// It replaces only the default of 10 s. A call that has a time limit of its own keeps it, and of two nested
    /// wrappers the outer one applies. [`close`](Conn::close) waits at most `timeout`, too, and then continues in the
    /// background. Recipes clean up their nodes regardless of this timeout.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sends requests in `session` only. When that session has ended, they fail with `SessionExpired`.
    ///
    /// Other connections continue in a new session. Use this for work that depends on an ephemeral node: in a later
    /// session, a node of the same name may belong to another client.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, ErrorKind, MemoryEnsemble, ScopedConn};
    /// let ensemble = MemoryEnsemble::new();
    /// let conn = ensemble.connect();
    /// let session = conn.session("/").await?;
    /// let bound = ScopedConn::new(conn.clone()).with_session(&session);
    /// ensemble.expire(session.id());
    /// assert!(conn.exists("/").await?.is_some());
    /// let err = bound.exists("/").await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::SessionExpired);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_session(mut self, session: &Session) -> Self {
        self.session = Some(session.id());
        self
    }

    /// Declares that the calls are safe to repeat, so that they survive a lost reply, as at a server's restart.
    ///
    /// By default, a write that may have been applied fails with `OutcomeUnknown`. On this connection it is resent, in
    /// its task's order. So it can be applied twice, and the second attempt can overwrite what another client wrote in
    /// between. A read is resent even if it can then show a later write of its task.
    ///
    /// After a lost reply, a create succeeds if it finds a new node with its data, and a delete if it finds no node. So
    /// do not use this to decide which client was first. A second attempt can fail with `NodeExists`, `NoNode` or
    /// `NotEmpty` like any other, but [`may_have_applied`](crate::Error::may_have_applied) is then true.
    ///
    /// A delete is not repeated if another client may have replaced this session's ephemeral node, as the next leader
    /// does. It fails with `OutcomeUnknown`.
    ///
    /// If the servers have local sessions, a restart ends the session unless it holds an ephemeral node. Its writes in
    /// flight then fail despite this declaration.
    ///
    /// Writes that are not safe to repeat always fail with `BadArguments`: a sequential create, a write with
    /// `Version::Exact`, and a `multi` that creates or deletes. Send them on the inner connection.
    ///
    /// Until an idempotent write has its result, two kinds of later writes of its task wait, for one round trip each: a
    /// write to the same node, unless both writes only set data, and any write that is not declared idempotent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn, Mode, ScopedConn, Version, fault::OpKind};
    /// let memory = MemoryConn::new();
    /// memory.create("/status", "starting", Mode::Persistent).await?;
    /// memory.swallow_reply(OpKind::Set);
    /// let conn = ScopedConn::new(memory).with_idempotence();
    /// conn.set("/status", "ready", Version::Any).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The declaration also covers `Grant::multi`, `tree::put` and `tree::create_all`. It has no effect on
    /// `retry_change`, on bulk writes, or on the writes that locks, queues and counters make for themselves.
    /// [`limits`](crate::limits#lost-and-delayed-writes) lists the cases that remain `OutcomeUnknown`, such as the end of
    /// the session.
    #[must_use]
    #[doc(alias = "idempotent")]
    #[doc(alias = "retry")]
    pub fn with_idempotence(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// Exempts the requests from their task's order, for code that awaits each write that it depends on.
    ///
    /// Such writes are not stopped by a lost write, and stop no other write. If a server throttles them, they are sent
    /// again even after later writes. A release waits for their results.
    #[doc(hidden)] // For the tools. It gives up the promises about order, and its rules may change.
    #[must_use]
    pub fn with_reordering(mut self) -> Self {
        self.is_reorderable = true;
        self
    }

    /// Makes all plain reads bulk reads, for programs that read many nodes at once on behalf of their users.
    #[doc(hidden)] // For the tools. It exposes how requests are scheduled, which may change.
    #[must_use]
    pub fn with_bulk_reads(mut self) -> Self {
        self.has_bulk_reads = true;
        self
    }

    /// Does not let requests wait until their deadlines for servers that refuse connections.
    #[doc(hidden)] // For the tools. It exposes how requests are scheduled, which may change.
    #[must_use]
    pub fn failing_fast(mut self) -> Self {
        self.fails_fast = true;
        self
    }

    /// Undoes [`with_reordering`](Self::with_reordering) for this wrapper.
    #[must_use]
    pub(crate) fn without_reordering(mut self) -> Self {
        self.is_reorderable = false;
        self
    }

    /// Marks the writes as the release of a guard. No lost write stops them, and no earlier write is resent after them.
    #[must_use]
    pub(crate) fn for_release(mut self) -> Self {
        self.is_release = true;
        self.with_reordering()
    }

    /// Resends no write after `lease` has lapsed.
    #[must_use]
    pub(crate) fn with_lease(mut self, lease: &Lease) -> Self {
        self.lease = Some(Arc::new(lease.clone()));
        self
    }

    /// Drops `cleanup` once all clones of this wrapper are dropped, and the `OwnedNode`s made with them are deleted.
    ///
    /// That includes the nodes of creates that were abandoned in flight.
    #[must_use]
    pub(crate) fn with_cleanup(mut self, cleanup: impl fmt::Debug + Send + Sync + 'static) -> Self {
        self.cleanup = Some(Arc::new(cleanup));
        self
    }

    /// Calls `action` at each `close`, before the inner connection is closed.
    #[must_use]
    pub(crate) fn before_close(mut self, action: impl Fn() + Send + Sync + 'static) -> Self {
        self.before_close = Some(Arc::new(action));
        self
    }
}

impl ScopedConn {
    /// Whether this wrapper has a [session](Self::with_session). The connection inside it may have one, too.
    pub(crate) fn is_bound(&self) -> bool {
        self.session.is_some()
    }

    /// Returns the connection of a recipe, whose own writes are independent of the other users of `conn`.
    ///
    /// `Grant::multi` undoes only this wrapper's reordering, not any that `conn` has of its own.
    pub(crate) fn for_recipe(conn: impl Conn) -> Self {
        let conn = ScopedConn::new(Arc::new(conn) as Arc<dyn Conn>).with_reordering();
        ScopedConn { directory_use: Some(DirectoryUse::new(())), ..conn }
    }

    /// Returns a receiver that is closed when the last clone of this recipe's connection is dropped.
    pub(crate) fn directory_use(&self) -> watch::Receiver<()> {
        self.directory_use.clone().unwrap_or_default().subscribe()
    }

    /// Returns the connection for clean-up, which must not keep failing because its caller has a short timeout.
    pub(crate) fn for_cleanup(conn: impl Conn) -> Self {
        ScopedConn::new(Arc::new(conn) as Arc<dyn Conn>).with_timeout(DEFAULT_TIMEOUT)
    }
}

impl<C: Conn> Conn for ScopedConn<C> {
    fn call(&self, mut request: Request) -> Pending<Reply> {
        if let Some(timeout) = self.timeout {
            request = request.with_default_timeout(timeout);
        }
        if self.is_reorderable {
            request = request.reorderable();
        }
        if self.has_bulk_reads
            && request.bulk.scheduling == Scheduling::Single
            && request.op.is_plain_read()
            && request.bulk.batching == Batching::Paced
        {
            request.bulk.scheduling = Scheduling::Short;
        }
        if request.delete_if_abandoned {
            request.ownership.cleanup = request.ownership.cleanup.or_else(|| self.cleanup.clone());
        }
        if self.directory_use.is_some()
            && !matches!(request.ownership.directory, DirectoryIntent::Create(_))
        {
            request.ownership.directory = DirectoryIntent::Recipe;
        }
        request.order.is_idempotent |= self.is_idempotent;
        request.bulk.fails_fast |= self.fails_fast;
        request.order.is_release |= self.is_release;
        request.order.lease = request.order.lease.or_else(|| self.lease.clone());
        request.session = self.session.or(request.session);
        self.inner.call(request)
    }

    fn close(&self) -> Pending<()> {
        if let Some(action) = &self.before_close {
            action();
        }
        let closed = self.inner.close();
        let Some(timeout) = self.timeout else { return closed };
        Pending::new(async move {
            tokio::select! {
                biased;
                closed = closed => closed,
                () = sleep(timeout) => Ok(()),
            }
        })
    }
}

impl<C: Conn> fmt::Display for ScopedConn<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = &self.inner;
        match (self.timeout, self.session) {
            (Some(timeout), Some(id)) => write!(f, "timeout({timeout:?}, bound({id:#x}, {inner}))"),
            (Some(timeout), None) => write!(f, "timeout({timeout:?}, {inner})"),
            (None, Some(id)) => write!(f, "bound({id:#x}, {inner})"),
            (None, None) => fmt::Display::fmt(inner, f),
        }
    }
}

impl<C: fmt::Debug> fmt::Debug for ScopedConn<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScopedConn").field("inner", &self.inner).finish_non_exhaustive()
    }
}
