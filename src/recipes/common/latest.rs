//! `Latest`: a receiver of a `watch` channel that can be polled, for handles that are also streams.

use std::ops::Deref;
use std::task::{Context, Poll, ready};

use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::unconstrained;

/// The newest value of a background task. A clone has seen the same values.
pub(crate) struct Latest<T> {
    receiver: watch::Receiver<T>,
    /// Wakes the task that polls. The mutex is never locked; it makes the type `Sync`.
    wakeup: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl<T> Latest<T> {
    pub(crate) fn new(receiver: watch::Receiver<T>) -> Self {
        Latest { receiver, wakeup: Mutex::new(None) }
    }
}

impl<T: Send + Sync + 'static> Latest<T> {
    /// Polls for a value that was not seen yet, and maps it with `read`. Returns `None` once the task has exited.
    pub(crate) fn poll_new<U>(
        &mut self,
        cx: &mut Context<'_>,
        read: impl FnOnce(&T) -> U,
    ) -> Poll<Option<U>> {
        loop {
            // This is checked first, so that the last value of an ended task is still returned.
            let has_ended = self.receiver.has_changed().is_err();
            {
                let value = self.receiver.borrow_and_update();
                if value.has_changed() {
                    *self.wakeup.get_mut() = None;
                    return Poll::Ready(Some(read(&value)));
                }
            }
            if has_ended {
                return Poll::Ready(None);
            }
            let wakeup = self.wakeup.get_mut().get_or_insert_with(|| {
                let mut receiver = self.receiver.clone();
                unconstrained(async move { drop(receiver.changed().await) }).boxed()
            });
            ready!(wakeup.poll_unpin(cx));
            *self.wakeup.get_mut() = None;
        }
    }
}

impl<T> Deref for Latest<T> {
    type Target = watch::Receiver<T>;

    fn deref(&self) -> &Self::Target {
        &self.receiver
    }
}

impl<T> Clone for Latest<T> {
    fn clone(&self) -> Self {
        Latest::new(self.receiver.clone())
    }
}
