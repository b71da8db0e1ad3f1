//! Lets a stream own the connections that it reads from, so that a function can return it.

use std::sync::Arc;
use std::task::Poll;

use futures::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;

/// Returns the items of the stream that `open` makes from `owner`.
///
/// Safe code can keep a value together with a borrow of it only in a future. That future passes on one item per poll.
/// Unlike with a channel, it does not read ahead, so it starts no request that would then wait for a slow caller.
pub(super) fn owning<O: Send + Sync + 'static, T: Send + 'static>(
    owner: O,
    open: impl for<'a> FnOnce(&'a O) -> BoxStream<'a, T> + Send + 'static,
) -> BoxStream<'static, T> {
    let slot = Arc::new(Mutex::new(None));
    let sender = slot.clone();
    let mut reading = Box::pin(async move {
        let mut items = open(&owner);
        while let Some(item) = items.next().await {
            *sender.lock() = Some(item);
            // This needs no wakeup, because the stream returns the item, and the caller polls again for the next one.
            futures::pending!();
        }
    });
    let items = stream::poll_fn(move |cx| match reading.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(None),
        Poll::Pending => slot.lock().take().map_or(Poll::Pending, |item| Poll::Ready(Some(item))),
    });
    items.fuse().boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn items_are_read_only_on_demand_and_the_owner_is_dropped_at_the_end() {
        let reads = Arc::new(AtomicUsize::new(0));
        let mut items = owning(reads.clone(), |reads| {
            stream::repeat_with(|| reads.fetch_add(1, Ordering::Relaxed)).take(2).boxed()
        });
        for index in 0..2 {
            assert_eq!(items.next().await, Some(index));
            assert_eq!(reads.load(Ordering::Relaxed), index + 1);
        }
        assert_eq!(items.next().await, None);
        assert_eq!(items.next().await, None);
        assert_eq!(Arc::strong_count(&reads), 1);
    }
}
