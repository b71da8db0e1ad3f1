//! `join_all` and `try_join_all` of the crate `futures`, with one instance for all types of futures.
//!
//! Each instance has its own `FuturesUnordered`, which takes long to compile. So the futures are boxed, and leave their
//! outputs in slots.

use futures::FutureExt as _;
use futures::future::BoxFuture;

use crate::model::Result;

/// Polls `futures` concurrently, first in their order, and returns their outputs in that order.
pub(crate) fn join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item = impl Future<Output = T> + Send + 'a>,
) -> BoxFuture<'a, Vec<T>> {
    let mut boxed = Vec::new();
    for future in futures {
        boxed.push(future.map(Ok).boxed());
    }
    // None of these futures fails.
    collect(boxed).map(Result::unwrap_or_default).boxed()
}

/// Like [`join_all`], but returns the first error and drops the other futures.
///
/// With more than 30 futures, an error is returned only after all earlier futures have completed.
pub(crate) fn try_join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item = impl Future<Output = Result<T>> + Send + 'a>,
) -> BoxFuture<'a, Result<Vec<T>>> {
    let mut boxed = Vec::new();
    for future in futures {
        boxed.push(future.boxed());
    }
    collect(boxed).boxed()
}

async fn collect<T: Send>(futures: Vec<BoxFuture<'_, Result<T>>>) -> Result<Vec<T>> {
    let mut slots = Vec::new();
    slots.resize_with(futures.len(), || None);
    let mut tasks = Vec::new();
    for (future, slot) in futures.into_iter().zip(&mut slots) {
        tasks.push(future.map(|output| output.map(|output| *slot = Some(output))).boxed());
    }
    run_all(tasks).await?;
    let mut outputs = Vec::with_capacity(slots.len());
    for output in slots.into_iter().flatten() {
        outputs.push(output);
    }
    Ok(outputs)
}

fn run_all<'a>(tasks: Vec<BoxFuture<'a, Result<()>>>) -> BoxFuture<'a, Result<Vec<()>>> {
    futures::future::try_join_all(tasks).boxed()
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::model::ErrorKind;

    #[tokio::test]
    async fn outputs_keep_the_order_of_their_futures() {
        let slower_first = (0..100).map(async |number| {
            for _ in number..100 {
                tokio::task::yield_now().await;
            }
            number
        });
        assert!(join_all(slower_first).await.into_iter().eq(0..100));
    }

    #[tokio::test]
    async fn an_error_does_not_wait_for_the_other_futures() {
        let failing = std::future::ready(Err(ErrorKind::NoNode.into()));
        let futures: [BoxFuture<Result<()>>; 2] = [pending().boxed(), failing.boxed()];
        assert_eq!(try_join_all(futures).await.unwrap_err().kind(), ErrorKind::NoNode);
    }
}
