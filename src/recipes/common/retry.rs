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
    use super::*;
    use crate::conn::MemoryConn;
    use crate::recipes::{Election, Layout, Lock, RwLock, Semaphore};
    use crate::spy::Spy;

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
}
