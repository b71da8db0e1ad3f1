//! `Pending`, the future that `Conn::call` returns, and `Responder`, which completes it.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::model::budget::Budget;
use crate::model::panics::contain;
use crate::model::{Error, Result};

/// The future reply to a request. It borrows nothing.
///
/// The request was queued before this was returned. Dropping this cancels a request that was not
/// sent yet. A request that was sent continues, and its reply is discarded.
#[must_use = "the reply reports whether the request succeeded"]
pub struct Pending<T>(PendingState<T>);

enum PendingState<T> {
    Ready(Option<Result<T>>),
    /// The mutex is never locked. It makes the type `Sync`.
    Running(Mutex<BoxFuture<'static, Result<T>>>, Budget),
}

impl<T: Send + 'static> Pending<T> {
    /// A reply that is available at once.
    pub fn ready(reply: Result<T>) -> Self {
        Pending(PendingState::Ready(Some(reply)))
    }

    /// The reply that `future` returns.
    pub fn new(future: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Pending(PendingState::Running(Mutex::new(Box::pin(future)), Budget::default()))
    }

    /// A reply and its sender. If the [`Responder`] is dropped, the reply is the error `gone`.
    pub(crate) fn channel(gone: impl FnOnce() -> Error + Send + 'static) -> (Responder<T>, Self) {
        let (sender, reply) = oneshot::channel();
        let pending = Pending::new(async move { reply.await.unwrap_or_else(|_| Err(gone())) });
        (Responder(sender), pending)
    }

    /// The reply, if it was available at once.
    pub(crate) fn peek(&self) -> Option<&Result<T>> {
        match &self.0 {
            PendingState::Ready(reply) => reply.as_ref(),
            PendingState::Running(..) => None,
        }
    }

    /// Maps a successful reply with `next`, which may fail.
    pub fn and_then<U: Send + 'static>(
        self,
        next: impl FnOnce(T) -> Result<U> + Send + 'static,
    ) -> Pending<U> {
        self.map_result(|reply| reply.and_then(next))
    }

    /// Maps the error with `change`.
    pub fn map_err(self, change: impl FnOnce(Error) -> Error + Send + 'static) -> Pending<T> {
        self.map_result(|reply| reply.map_err(change))
    }

    pub(crate) fn map_result<U: Send + 'static>(
        self,
        change: impl FnOnce(Result<T>) -> Result<U> + Send + 'static,
    ) -> Pending<U> {
        match self.0 {
            PendingState::Ready(reply) => Pending(PendingState::Ready(reply.map(change))),
            PendingState::Running(future, _) => Pending::new(async move {
                let future = future.into_inner();
                change(future.await)
            }),
        }
    }
}

// The only pinned part is the boxed future, which its box pins.
impl<T> Unpin for Pending<T> {}

impl<T> Future for Pending<T> {
    type Output = Result<T>;

    /// # Panics
    ///
    /// If polled again after it returned the reply.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            // Invariant: the reply is taken once, by the poll that returns Ready.
            PendingState::Ready(reply) => {
                Poll::Ready(reply.take().expect("polled after its reply"))
            }
            PendingState::Running(future, budget) => {
                budget.poll(cx, |cx| future.get_mut().as_mut().poll(cx))
            }
        }
    }
}

impl<T> fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pending")
    }
}

/// Returns `Poll::Pending` once, so that other futures get a turn. It needs no runtime.
pub(crate) async fn yield_once() {
    let mut has_yielded = false;
    let yielding = std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    yielding.await;
}

/// Sends the reply of a [`Pending`].
#[derive(Debug)]
pub(crate) struct Responder<T>(oneshot::Sender<Result<T>>);

impl<T> Responder<T> {
    /// Sends the reply. Does nothing if the [`Pending`] was dropped.
    pub(crate) fn send(self, reply: Result<T>) {
        // The caller may have dropped the `Pending`, and its waker may panic.
        contain(|| drop(self.0.send(reply)));
    }

    /// Whether the [`Pending`] was dropped.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.0.is_closed()
    }

    /// Resolves when the [`Pending`] is dropped.
    pub(crate) async fn withdrawn(&mut self) {
        self.0.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_reply_can_be_shared_between_threads() {
        fn is_shared<T: Send + Sync + 'static>() {}
        is_shared::<Pending<()>>();
    }
}
