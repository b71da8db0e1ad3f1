//! `Call`, the lazy future that the methods of `ConnExt` return.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::Pending;
use crate::model::{IntoDeadline, Moment, Result};

/// An operation that is queued when it is first polled, and returns a `Result<T>`. `F` is the type of its future reply.
///
/// To have several requests in flight, poll their calls together, with `join!` or a stream's `buffered`:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::time::Duration;
/// use zkcells::{ConnExt, MemoryConn};
/// let conn = MemoryConn::new();
/// let (motd, top) = tokio::join!(conn.get_opt("/motd"), conn.children("/").within(Duration::from_secs(2)));
/// assert!(motd?.is_none() && top?.names == ["zookeeper"]);
/// # Ok(()) }
/// ```
///
/// A call borrows its connection. To spawn it, move a clone of the connection into an `async` block.
///
/// # Cancel safety
///
/// A call that was never polled has done nothing. Dropping it later cancels its request, unless that was already sent.
/// So a write that is dropped after a poll may or may not be applied.
#[must_use = "it does nothing until it is awaited"]
pub struct Call<'a, T, F = Pending<T>> {
    start: Option<Box<dyn FnOnce(Option<Moment>) -> F + Send + 'a>>,
    deadline: Option<Moment>,
    running: Option<F>,
    result: PhantomData<fn() -> T>,
}

impl<'a, T, F> Call<'a, T, F> {
    /// A call whose first poll runs `start`, with the deadline that the caller has chosen, if any.
    pub(crate) fn new(start: impl FnOnce(Option<Moment>) -> F + Send + 'a) -> Self {
        Call { start: Some(Box::new(start)), deadline: None, running: None, result: PhantomData }
    }

    /// Sets the deadline: an `Instant`, or a `Duration` from now. It has no effect after the first poll.
    ///
    /// It replaces the default, which is 10 s or the [connection's timeout](crate::ScopedConn::with_timeout) from the
    /// first poll. Unlike with `tokio::time::timeout`, the error tells whether a write may have been applied.
    #[doc(alias = "timeout")]
    pub fn within(mut self, deadline: impl IntoDeadline) -> Self {
        self.deadline = Some(deadline.into_deadline());
        self
    }

    fn running(&mut self) -> &mut F {
        // Invariant: `start` is taken only here, where `running` is set.
        self.running.get_or_insert_with(|| self.start.take().expect("not started")(self.deadline))
    }
}

impl<'a, T: Send + 'static> Call<'a, T> {
    /// A call that needs no request.
    pub(crate) fn ready(result: Result<T>) -> Self {
        Call::new(move |_| Pending::ready(result))
    }

    /// Queues the request now, as the first poll would, and returns its reply as a future that borrows nothing.
    ///
    /// Use it to send requests in a fixed order without waiting for each reply. Await every result, because it reports
    /// the errors, and because a call may need polls to finish.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// let created = conn.create("/motd", "hello", Mode::Persistent).start();
    /// let read = conn.get("/motd").start();
    /// assert_eq!(read.await?.data, "hello");
    /// created.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A write may be applied even if the result is dropped without a poll, as in a disabled branch of `select!`.
    pub fn start(mut self) -> Pending<T> {
        self.running();
        // Invariant: the line above has set it.
        self.running.expect("started")
    }

    /// Like `start`, for a call that is part of another one with this `deadline`.
    pub(crate) fn start_by(self, deadline: Option<Moment>) -> Pending<T> {
        Call { deadline, ..self }.start()
    }

    pub(crate) fn map_result<U: Send + 'static>(
        self,
        change: impl FnOnce(Result<T>) -> Result<U> + Send + 'static,
    ) -> Call<'a, U> {
        Call::new(move |deadline| self.start_by(deadline).map_result(change))
    }
}

impl<T, F: Future<Output = Result<T>> + Unpin> Future for Call<'_, T, F> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        Pin::new(self.get_mut().running()).poll(cx)
    }
}

impl<T, F> fmt::Debug for Call<'_, T, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Call")
    }
}
