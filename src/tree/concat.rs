//! Reads several subtrees in parallel, and returns their nodes in order.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream, Fuse, Stream, StreamExt as _};

/// How many bytes a stream may yield before its turn. If fewer streams run than are allowed, they share the rest.
const MAX_READ_AHEAD_BYTES: usize = 1 << 20;

/// A stream, with the items that it has yielded before its turn.
pub(super) struct Prefetched<S: Stream> {
    stream: Fuse<S>,
    buffer: VecDeque<S::Item>,
    bytes: usize,
    heap_size: fn(&S::Item) -> usize,
}

impl<S: Stream + Unpin> Prefetched<S> {
    pub(super) fn new(stream: S, heap_size: fn(&S::Item) -> usize) -> Self {
        Prefetched { stream: stream.fuse(), buffer: VecDeque::new(), bytes: 0, heap_size }
    }

    /// Takes items until the stream waits, or `max_bytes` are buffered.
    pub(super) fn fill(&mut self, cx: &mut Context<'_>, max_bytes: usize) {
        while self.bytes < max_bytes
            && let Poll::Ready(Some(item)) = self.stream.poll_next_unpin(cx)
        {
            self.bytes += self.size_of(&item);
            self.buffer.push_back(item);
        }
    }

    /// Whether `poll_next` is ready. If not, the task is woken when it may be.
    pub(super) fn is_ready(&mut self, cx: &mut Context<'_>) -> bool {
        self.fill(cx, 1);
        !self.buffer.is_empty() || self.stream.is_done()
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let Some(item) = self.buffer.pop_front() else { return self.stream.poll_next_unpin(cx) };
        self.bytes -= self.size_of(&item);
        Poll::Ready(Some(item))
    }

    fn size_of(&self, item: &S::Item) -> usize {
        size_of::<S::Item>() + (self.heap_size)(item)
    }
}

/// Yields the items of one of `streams` after the other, each with the index of its stream.
///
/// While a stream waits, the next ones read ahead. At most `concurrency` streams run at the same time.
pub(super) fn concat<'a, S>(
    streams: impl Iterator<Item = S> + Send + 'a,
    concurrency: usize,
    heap_size: fn(&S::Item) -> usize,
) -> BoxStream<'a, (usize, S::Item)>
where
    S: Stream + Unpin + Send + 'a,
    S::Item: Send + 'a,
{
    let mut waiting = Iterator::fuse(streams);
    let mut started: VecDeque<Prefetched<S>> = VecDeque::new();
    let mut index = 0;
    let items = stream::poll_fn(move |cx| {
        loop {
            while started.len() < concurrency
                && let Some(stream) = waiting.next()
            {
                started.push_back(Prefetched::new(stream, heap_size));
            }
            let Some(current) = started.front_mut() else { return Poll::Ready(None) };
            match current.poll_next(cx) {
                Poll::Ready(Some(item)) => return Poll::Ready(Some((index, item))),
                Poll::Ready(None) => {
                    started.pop_front();
                    index += 1;
                }
                Poll::Pending => {
                    let max_bytes = concurrency * MAX_READ_AHEAD_BYTES / started.len();
                    for later in started.iter_mut().skip(1) {
                        later.fill(cx, max_bytes);
                    }
                    return Poll::Pending;
                }
            }
        }
    });
    items.boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn later_streams_read_ahead_only_within_their_bounds() {
        for (concurrency, expected) in [(3, 2 * 4), (40, 3 * 40)] {
            let read = AtomicUsize::new(0);
            let endless = || stream::repeat_with(|| read.fetch_add(1, Ordering::Relaxed)).boxed();
            let streams = [stream::pending().boxed(), endless(), endless(), endless()];
            let mut items = concat(streams.into_iter(), concurrency, |_| MAX_READ_AHEAD_BYTES / 4);
            assert!(items.next().now_or_never().is_none());
            assert_eq!(read.load(Ordering::Relaxed), expected);
        }
    }
}
