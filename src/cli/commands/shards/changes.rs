//! The stream of change notifications that makes `zk shards --watch` redraw a shard lock.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, Stream};

use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, TreeWatch, ZkPath};
use crate::runtime::backoff::Backoff;

/// The backoff before an unavailable cell is watched again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Returns an item after each change at or below `path`, or an error if the cell does not answer.
///
/// An unavailable cell is tried again. The stream ends after other errors.
pub(super) fn changes(
    conn: Arc<dyn Conn>,
    path: ZkPath,
) -> impl Stream<Item = Result<(), Error>> + Send {
    let watcher = Watcher { conn, path, tree: None, pause: None, backoff: RETRY_BACKOFF };
    stream::unfold(Some(watcher), |watcher| async {
        let mut watcher = watcher?;
        let change = watcher.next().await;
        let continues = change.as_ref().err().is_none_or(Error::is_unavailable);
        Some((change, continues.then_some(watcher)))
    })
}

/// A recursive watch on `path` that is set again after its session ends.
struct Watcher {
    conn: Arc<dyn Conn>,
    path: ZkPath,
    tree: Option<TreeWatch>,
    /// The pause before the next try.
    pause: Option<Duration>,
    backoff: Backoff,
}

impl Watcher {
    async fn next(&mut self) -> Result<(), Error> {
        if let Some(tree) = &mut self.tree
            && tree.next().await.is_some()
        {
            return Ok(());
        }
        // There is no watch yet, or its session has ended. The caller reads the state once it is set.
        self.tree = None;
        if let Some(pause) = self.pause.take() {
            tokio::time::sleep(pause).await;
        }
        match self.conn.watch_tree(&self.path).await {
            Ok(tree) => {
                self.tree = Some(tree);
                self.backoff.reset();
                Ok(())
            }
            Err(err) => {
                self.pause = Some(self.backoff.next_delay());
                Err(err)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::StreamExt as _;

    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::{ErrorKind, Mode, Op};
    use crate::spy::Spy;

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
