//! `Tasks`: futures that one task polls together, in the order of their wake-ups.

use std::future::pending;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};

/// A set of futures. Dropping it cancels them.
pub(crate) struct Tasks<T>(FuturesUnordered<BoxFuture<'static, T>>);

impl<T> Default for Tasks<T> {
    fn default() -> Self {
        Tasks(FuturesUnordered::new())
    }
}

impl<T> Tasks<T> {
    pub(crate) fn push(&mut self, task: BoxFuture<'static, T>) {
        self.0.push(task);
    }

    /// Waits for the next result, or forever if the set is empty. Cancel-safe.
    pub(crate) async fn next(&mut self) -> T {
        match self.0.next().await {
            Some(result) => result,
            None => pending().await,
        }
    }

    /// Returns a result that is available now.
    pub(crate) fn next_ready(&mut self) -> Option<T> {
        self.0.next().now_or_never().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    const COUNT: usize = 5000;

    /// Returns tasks whose channels are ready, and the count of their polls.
    fn ready_tasks() -> (Tasks<usize>, Arc<AtomicUsize>) {
        let mut tasks = Tasks::default();
        let polls = Arc::new(AtomicUsize::new(0));
        for number in 0..COUNT {
            let (sender, mut receiver) = oneshot::channel();
            sender.send(number).unwrap();
            let polls = polls.clone();
            tasks.push(Box::pin(poll_fn(move |cx| {
                polls.fetch_add(1, Ordering::Relaxed);
                receiver.poll_unpin(cx).map(Result::unwrap)
            })));
        }
        (tasks, polls)
    }

    #[test]
    fn tasks_that_end_together_are_polled_once_and_in_order() {
        let (mut tasks, polls) = ready_tasks();
        assert!(std::iter::from_fn(|| tasks.next_ready()).eq(0..COUNT));
        assert_eq!(polls.load(Ordering::Relaxed), COUNT);
    }
}
