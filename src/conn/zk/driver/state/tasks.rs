//! `Tasks`: futures that one Tokio task polls together, in the order of their wake-ups.

use std::future::pending;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::coop::{cooperative, unconstrained};

/// A set of futures. Dropping it cancels them.
///
/// They are exempt from Tokio's budget of 128 operations per turn. Beyond that budget, a ready channel claims to be
/// pending, and the set would go on to poll all other woken futures in vain, in every turn. That takes quadratic time
/// when many watches or leases end at once.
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
    ///
    /// Each result counts against the budget, so a loop over this function lets other sessions run.
    pub(crate) async fn next(&mut self) -> T {
        match cooperative(unconstrained(self.0.next())).await {
            Some(result) => result,
            None => pending().await,
        }
    }

    /// Returns a result that is available now.
    pub(crate) fn next_ready(&mut self) -> Option<T> {
        unconstrained(self.0.next()).now_or_never().flatten()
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

    #[tokio::test]
    async fn tasks_that_end_together_are_polled_once_and_let_others_run() {
        let (mut tasks, polls) = ready_tasks();
        let other_session = tokio::spawn(async {});
        for _ in 0..COUNT {
            tasks.next().await;
        }
        assert_eq!(polls.load(Ordering::Relaxed), COUNT);
        assert!(other_session.is_finished());
    }

    #[tokio::test]
    async fn all_ready_results_are_available_in_order() {
        let (mut tasks, _) = ready_tasks();
        assert!(std::iter::from_fn(|| tasks.next_ready()).eq(0..COUNT));
    }
}
