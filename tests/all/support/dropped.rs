//! Futures that are dropped before they complete.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use zkcells::{MemoryConn, MemoryEnsemble};

/// The delay of replies, by the clock of the ensemble.
pub const LATE: Duration = Duration::from_secs(1);

/// Polls `future` so many times, and drops it. Returns its result if it ended.
///
/// Replies to `conn` are late meanwhile, so each await of one needs a poll.
pub async fn drop_after<T>(
    polls: usize,
    future: impl Future<Output = T>,
    conn: &MemoryConn,
    ensemble: &MemoryEnsemble,
) -> Option<T> {
    conn.delay(LATE);
    let mut result = None;
    {
        let mut future = pin!(future);
        for _ in 0..polls {
            if let Poll::Ready(end) = futures::poll!(&mut future) {
                result = Some(end);
                break;
            }
            ensemble.advance(LATE);
            tokio::task::yield_now().await;
        }
    }
    conn.delay(Duration::ZERO);
    ensemble.advance(LATE);
    result
}
