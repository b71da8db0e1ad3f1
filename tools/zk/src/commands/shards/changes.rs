//! The stream of change notifications that makes `zk shards --watch` redraw a shard lock.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt as _, Stream, StreamExt as _, future, stream};
use zkcells::internal::Backoff;
use zkcells::internal::tree::{Rewatch, WatchConsumer};
use zkcells::{Conn, Error, TreeWatch, ZkPath};

/// The backoff before an unavailable cell is watched again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Returns an item after each change at or below `path`, or an error if the cell does not respond.
///
/// An unavailable cell is tried again. The stream ends after other errors.
pub(super) fn changes(
    conn: Arc<dyn Conn>,
    path: ZkPath,
) -> impl Stream<Item = Result<(), Error>> + Send {
    let (sender, changes) = mpsc::channel(0);
    let follow = async move {
        zkcells::internal::tree::follow(&*conn, &path, RETRY_BACKOFF, ChangeSender(sender)).await
    };
    // The second stream has no items. Polling it runs the loop that feeds the first.
    stream::select(changes, stream::once(follow).filter_map(|()| future::ready(None)))
}

/// Sends an item for each new watch, each event and each error.
struct ChangeSender(mpsc::Sender<Result<(), Error>>);

impl ChangeSender {
    async fn send(&mut self, change: Result<(), Error>) {
        // Cannot fail: the receiver and the loop are dropped together.
        let _ = self.0.send(change).await;
    }
}

impl WatchConsumer for ChangeSender {
    async fn consume(&mut self, mut watch: TreeWatch, backoff: &mut Backoff) -> Result<(), Error> {
        backoff.reset();
        // The caller reads the state once the watch is set.
        self.send(Ok(())).await;
        while watch.next().await.is_some() {
            self.send(Ok(())).await;
        }
        Ok(())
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
    use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode};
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

    #[tokio::test]
    async fn a_permanent_error_is_reported_once() {
        let (_conn, changes) = changes_after(ErrorKind::NoAuth);
        let changes: Vec<_> = changes.collect().await;
        assert_eq!(changes.len(), 1);
        assert_eq!(changes[0].as_ref().unwrap_err().kind(), ErrorKind::NoAuth);
    }
}
