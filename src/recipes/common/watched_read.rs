//! Watched reads for recipes, with polling as a fallback. Each read returns a `Hint` for when to read again.
//!
//! A session with too many watches rejects any further read with a watch ([`ErrorKind::TooManyWatches`]). The
//! node is then polled, so a change is seen late but not missed.

use futures::future::select_all;

use super::retry::LONG_PAUSE;
use super::waiter::recheck_interval;
use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{Children, ErrorKind, EventKind, Node, Result, Session, Stat, Watch, ZkPath};
use crate::runtime::background::sleep;
use crate::runtime::backoff;

/// A trigger for the next read: a watch, or a timer.
#[derive(Debug)]
#[must_use = "dropping it withdraws the watch"]
pub(crate) enum Hint {
    /// When the watch fires.
    Watch(Watch),
    /// After about `LONG_PAUSE`, because the watch was rejected.
    Poll,
}

impl Hint {
    /// Waits until it is time to read again. Returns the event, if there is one.
    pub(crate) async fn due(self) -> Option<EventKind> {
        match self {
            Hint::Watch(watch) => Some(watch.await.kind),
            Hint::Poll => {
                // The jitter spreads the reads of many waiters.
                sleep(backoff::about(LONG_PAUSE)).await;
                None
            }
        }
    }
}

/// Waits until one of the `hints` is due.
pub(crate) async fn any_due(hints: impl IntoIterator<Item = Hint>) {
    select_all(hints.into_iter().map(|hint| Box::pin(hint.due()))).await;
}

/// Waits until one of the `hints` is due, or for about a session timeout, because events can be lost.
pub(crate) async fn wait_for_change(session: &Session, hints: impl IntoIterator<Item = Hint>) {
    tokio::select! {
        () = any_due(hints) => {}
        () = sleep(recheck_interval(session)) => {}
    }
}

/// Like [`ConnExt::exists_watch`], but the request is queued before this returns.
pub(crate) fn exists(
    conn: &dyn Conn,
    path: ZkPath,
) -> impl Future<Output = Result<(Option<Stat>, Hint)>> + Send {
    or_unwatched(conn.exists_watch(&path).start(), move || conn.exists(&path).start())
}

/// Like [`ConnExt::get_watch`], but the request is queued before this returns.
pub(crate) fn get(
    conn: &dyn Conn,
    path: ZkPath,
) -> impl Future<Output = Result<(Node, Hint)>> + Send {
    or_unwatched(conn.get_watch(&path).start(), move || conn.get(&path).start())
}

/// Like [`ConnExt::children_watch`], but the request is queued before this returns.
pub(crate) fn children(
    conn: &dyn Conn,
    path: ZkPath,
) -> impl Future<Output = Result<(Children, Hint)>> + Send {
    or_unwatched(conn.children_watch(&path).start(), move || conn.children(&path).start())
}

async fn or_unwatched<T: Send + 'static>(
    watched: Pending<(T, Watch)>,
    unwatched: impl FnOnce() -> Pending<T> + Send,
) -> Result<(T, Hint)> {
    match watched.await {
        Ok((found, watch)) => Ok((found, Hint::Watch(watch))),
        Err(err) if err.kind() == ErrorKind::TooManyWatches => Ok((unwatched().await?, Hint::Poll)),
        Err(err) => Err(err),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::{LeaveWatch, Mode, Op};
    use crate::spy::{Spy, refuse};

    #[tokio::test]
    async fn without_room_for_a_watch_nodes_are_still_read() {
        let full = Spy::meddling(MemoryConn::new(), |request, _| match request.op {
            Op::Exists(LeaveWatch::Yes) | Op::Get(LeaveWatch::Yes) => {
                refuse(request, ErrorKind::TooManyWatches)
            }
            Op::Children(LeaveWatch::Yes) => refuse(request, ErrorKind::TooManyWatches),
            _ => None,
        });
        full.create("/a", "7", Mode::Persistent).await.unwrap();
        let path = ZkPath::new("/a").unwrap();
        let (stat, there) = exists(&full, path.clone()).await.unwrap();
        let (node, got) = get(&full, path.clone()).await.unwrap();
        let (listed, children) = children(&full, path).await.unwrap();
        assert!(stat.is_some() && node.data == "7" && listed.names.is_empty());
        for hint in [there, got, children] {
            assert_eq!(hint.due().await, None);
        }
    }

    #[tokio::test]
    async fn a_watch_returns_its_event() {
        let conn = MemoryConn::new();
        let (stat, made) = exists(&conn, ZkPath::new("/a").unwrap()).await.unwrap();
        conn.create("/a", "", Mode::Persistent).await.unwrap();
        assert_eq!((stat, made.due().await), (None, Some(EventKind::Created)));
    }
}
