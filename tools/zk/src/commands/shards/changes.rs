//! The stream of change notifications that makes `zk shards --watch` redraw a shard lock.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt as _, Stream, StreamExt as _, future, stream};
use zkcells::internal::Backoff;
use zkcells::internal::tree::{Rewatch, WatchConsumer};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, SessionState, TreeWatch, ZkPath};

/// The backoff before an unavailable cell is watched again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Returns an item after each change at or below `path`, or an error as soon as an outage is detected.
///
/// An unavailable cell is tried again. The stream ends after other errors.
pub(super) fn changes(
    conn: Arc<dyn Conn>,
    path: ZkPath,
) -> impl Stream<Item = Result<(), Error>> + Send {
    let (sender, changes) = mpsc::channel(0);
    let follow = async move {
        let consumer = ChangeSender { conn: conn.clone(), sender };
        zkcells::internal::tree::follow(&*conn, &path, RETRY_BACKOFF, consumer).await
    };
    // The second stream has no items. Polling it runs the loop that feeds the first.
    stream::select(changes, stream::once(follow).filter_map(|()| future::ready(None)))
}

/// Sends an item for each new watch, each event, each change of the session state, and each error.
struct ChangeSender {
    conn: Arc<dyn Conn>,
    sender: mpsc::Sender<Result<(), Error>>,
}

impl ChangeSender {
    async fn send(&mut self, change: Result<(), Error>) {
        // Cannot fail: the receiver and the loop are dropped together.
        let _ = self.sender.send(change).await;
    }
}

impl WatchConsumer for ChangeSender {
    async fn consume(&mut self, mut watch: TreeWatch, backoff: &mut Backoff) -> Result<(), Error> {
        let path = watch.path().clone();
        // A watch is silent during an outage, so only the session reports it.
        let mut states = self.conn.session(&path).await?.states();
        backoff.reset();
        loop {
            let change = tokio::select! {
                biased;
                // The stream starts with the current state, so the caller reads once the watch is set.
                Some(state) = states.next() => match state {
                    SessionState::Connected => Ok(()),
                    _ => Err(Error::new("", &path, ErrorKind::ConnectionLoss)),
                },
                event = watch.next() => match event {
                    Some(_) => Ok(()),
                    None => return Ok(()),
                },
            };
            self.send(change).await;
        }
    }

    async fn interrupted(&mut self, err: Option<Error>) -> Rewatch {
        let Some(err) = err else { return Rewatch::Now };
        let rewatch = if err.is_unavailable() { Rewatch::AfterBackoff } else { Rewatch::Never };
        self.send(Err(err)).await;
        rewatch
    }
}

#[cfg(test)]
mod tests {
    use zkcells::conn::plumbing::Op;
    use zkcells::{MemoryConn, Mode};
    use zkcells_testkit::Spy;

    use super::*;

    /// Returns the changes of a cell whose first watch fails with `kind`.
    fn changes_after(kind: ErrorKind) -> (Arc<Spy>, impl Stream<Item = Result<(), Error>> + Send) {
        let mut first = true;
        let spy = Arc::new(Spy::meddling(MemoryConn::new(), move |request, _| {
            let fails = matches!(request.op, Op::WatchTree) && std::mem::take(&mut first);
            fails.then(|| request.error(kind))
        }));
        (spy.clone(), changes(spy, ZkPath::new("/sys").unwrap()))
    }

    #[tokio::test]
    async fn an_unavailable_cell_is_watched_again() {
        let (conn, changes) = changes_after(ErrorKind::NotSent);
        let mut changes = std::pin::pin!(changes);
        assert_eq!(changes.next().await.unwrap().unwrap_err().kind(), ErrorKind::NotSent);
        changes.next().await.unwrap().unwrap();
        conn.create("/sys", "", Mode::Persistent).await.unwrap();
        changes.next().await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_reported_at_once_and_so_is_the_recovery() {
        let conn = MemoryConn::new();
        let changes = changes(Arc::new(conn.clone()), ZkPath::new("/sys").unwrap());
        let mut changes = std::pin::pin!(changes);
        changes.next().await.unwrap().unwrap();
        conn.lose_connection();
        let outage = tokio::time::timeout(Duration::from_millis(1), changes.next()).await;
        assert_eq!(outage.unwrap().unwrap().unwrap_err().kind(), ErrorKind::ConnectionLoss);
        conn.accept();
        changes.next().await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_permanent_error_is_reported_once() {
        let (_conn, changes) = changes_after(ErrorKind::NoAuth);
        let changes: Vec<_> = changes.collect().await;
        assert_eq!(changes.len(), 1);
        assert_eq!(changes[0].as_ref().unwrap_err().kind(), ErrorKind::NoAuth);
    }
}
