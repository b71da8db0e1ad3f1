//! The retry policy of recipes: which errors a waiter outlasts, and how long to pause before a retry.

use std::time::Duration;

use crate::conn::{Conn, ConnExt};
use crate::model::{Error, ErrorKind, Result};
use crate::runtime::background::sleep;
use crate::runtime::backoff::Backoff;

/// The pause before a retry after a transient error.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The pause after an error that needs a change elsewhere, such as another ACL, and for retries that are not urgent.
pub(crate) const LONG_PAUSE: Duration = Duration::from_secs(1);

/// The pauses after failed attempts to acquire.
const ACQUIRE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// Whether the session is unusable: it expired, or its connection or cell is gone.
pub(crate) fn is_session_over(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::SessionExpired | ErrorKind::Closed | ErrorKind::UnknownCell)
}

/// The pause before a retry in the same session, if that can help.
pub(crate) fn retry_pause(err: &Error) -> Option<Duration> {
    match err.kind() {
        ErrorKind::TooManyWatches => Some(LONG_PAUSE),
        _ => err.has_no_reply().then_some(RETRY_PAUSE),
    }
}

/// Calls `acquire` until it succeeds, with pauses after transient errors.
///
/// # Errors
///
/// Any error that is not transient. `SessionExpired` if the connection is bound to a session that has ended.
pub(crate) async fn acquire_with_retries<T, F>(
    conn: &dyn Conn,
    acquire: impl Fn() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut pauses = ACQUIRE_BACKOFF;
    loop {
        match acquire().await {
            Err(err) if err.kind() == ErrorKind::SessionExpired => {
                pause_or_reopen(conn, err).await?;
            }
            Err(err) if err.is_transient() => sleep(pauses.next_delay()).await,
            acquired => return acquired,
        }
    }
}

/// Pauses after a transient error, for waiters without a node of their own.
///
/// # Errors
///
/// `err`, if it is not transient.
pub(crate) async fn pause_after(err: Error) -> Result<()> {
    let Some(pause) = retry_pause(&err) else { return Err(err) };
    sleep(pause).await;
    Ok(())
}

/// Same as [`pause_after`], but also pauses after the session has ended, if the connection opens another one.
///
/// # Errors
///
/// `err`, if it is not transient.
pub(crate) async fn pause_or_reopen(conn: &dyn Conn, err: Error) -> Result<()> {
    if err.kind() != ErrorKind::SessionExpired {
        return pause_after(err).await;
    }
    match conn.session(err.path()).await {
        Ok(_) => sleep(RETRY_PAUSE).await,
        // The connection is bound to the session that has ended.
        Err(again) if again.kind() == ErrorKind::SessionExpired => return Err(err),
        Err(again) => pause_after(again).await?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use zkcells_testkit::UntilStalled as _;

    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::Op;
    use crate::recipes::{
        CyclicBarrier, DoubleBarrier, Election, Layout, Lock, Queue, RwLock, Semaphore, ShardLock,
    };
    use crate::spy::Spy;
    use crate::{Mode, tree};

    /// Starts an endless outage at each request of `attempt` in turn, until it needs no further request.
    async fn check_outages<T>(name: &str, attempt: impl AsyncFn(Spy) -> Result<Option<T>>) {
        for kind in [ErrorKind::NotSent, ErrorKind::Timeout] {
            for replies in 0.. {
                let mut sent = 0;
                let conn = Spy::meddling(MemoryConn::new(), move |request, _| {
                    sent += 1;
                    // An unconfirmed release would take as long as its lease.
                    (sent > replies && !request.is_release).then(|| request.error(kind))
                });
                match tokio::time::timeout(Duration::from_secs(60), attempt(conn)).await {
                    Ok(Ok(Some(_))) => break,
                    Ok(Ok(None)) => panic!("{name} looks held after {replies} replies"),
                    Ok(Err(err)) => assert_eq!(err.kind(), kind, "{name} after {replies} replies"),
                    Err(_) => panic!("{name} waits after {replies} replies"),
                }
            }
        }
    }

    #[tokio::test]
    async fn a_try_does_not_wait_for_an_outage_to_end() {
        check_outages("lock", async |conn| Lock::new(conn, "/a").try_acquire().await).await;
        check_outages("reader", async |conn| RwLock::new(conn, "/a").try_read().await).await;
        check_outages("writer", async |conn| RwLock::new(conn, "/a").try_write().await).await;
        check_outages("election", async |conn| Election::new(conn, "/a").try_campaign().await)
            .await;
        for layout in [Layout::default(), Layout::Curator, Layout::Kazoo] {
            let attempt =
                async |conn| Semaphore::new(conn, "/a", 2).with_layout(layout).try_acquire().await;
            check_outages(&format!("{layout:?} semaphore"), attempt).await;
        }
    }

    #[tokio::test]
    async fn a_cyclic_barrier_with_a_zero_timeout_fails_in_an_outage() {
        let wait = async |conn| CyclicBarrier::new(conn, "/a", 1).wait().without_waiting().await;
        check_outages("cyclic barrier", wait).await;
    }

    #[tokio::test]
    async fn the_last_party_must_not_retry_if_an_outage_hides_its_arrival() {
        let conn = MemoryConn::new();
        let mut first = CyclicBarrier::new(conn.ensemble().connect(), "/a", 2).wait();
        // The first party arrives before the second one starts.
        let has_arrived = async {
            while !conn.children("/a").await.is_ok_and(|it| !it.names.is_empty()) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            passed = &mut first => panic!("{passed:?}"),
            () = has_arrived => {}
        }
        let mut is_down = false;
        let spy = Spy::meddling(conn, move |request, other| {
            if is_down {
                return Some(request.error(ErrorKind::NotSent));
            }
            let Op::Multi(ops) = &request.op else { return None };
            other.multi(ops.clone()).until_stalled().unwrap().unwrap();
            is_down = true;
            Some(request.error(ErrorKind::OutcomeUnknown))
        });
        let last = CyclicBarrier::new(spy, "/a", 2).wait().within(Duration::ZERO);
        let err = tokio::time::timeout(Duration::from_secs(60), last).await.unwrap().unwrap_err();
        assert!(!err.is_safe_to_retry(), "{err}");
        assert_eq!(first.await.unwrap(), 1);
    }

    #[tokio::test]
    async fn a_double_barrier_with_a_zero_timeout_fails_in_an_outage() {
        let pass = async |conn| {
            let inside =
                DoubleBarrier::new(conn, "/a", "only", 1).enter().within(Duration::ZERO).await?;
            let left = inside.exit().without_waiting().await;
            left.inspect_err(|err| assert!(!err.is_safe_to_retry(), "{err}"))
        };
        check_outages("double barrier", pass).await;
    }

    #[tokio::test]
    async fn a_shard_lock_with_a_zero_timeout_fails_in_an_outage() {
        let acquire = async |conn| {
            let lock = ShardLock::new(conn, "/a").with_wait_time(Duration::ZERO);
            lock.acquire().without_waiting().await
        };
        check_outages("shard lock", acquire).await;
    }

    #[tokio::test]
    async fn a_put_into_a_full_queue_with_a_zero_timeout_fails_in_an_outage() {
        let put = async |conn| {
            tree::create_all(&conn, "/a/items/100/item", "", Mode::Persistent).await?;
            let queue = Queue::new(conn, "/a").with_max_len(1);
            let err = queue.put("second").within(Duration::ZERO).await.unwrap_err();
            if err.to_string().contains("the queue is full") { Ok(Some(())) } else { Err(err) }
        };
        check_outages("full queue", put).await;
    }
}
