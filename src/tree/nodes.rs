//! `read`: the simplest form of a scan.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{Stream, StreamExt};

use super::scan::{Entries, Entry, ScanOptions, scan};
use crate::conn::Conn;
use crate::model::{IntoPath, Node, Result, ZkPath};

/// Reads `path` and all its descendants with their data. Each node comes before its children, and siblings are sorted.
///
/// It reads ahead in bounded batches, so the subtree need not fit in memory. The result is not a snapshot. The stream
/// keeps `conn`, so a function can return it. To share a connection, pass a clone or an `Arc<dyn Conn>`. To read ACLs,
/// or only a part of the subtree, use [`scan`](super::scan()).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/app/motd": "hello"}"#)?.connect();
/// let mut nodes = zkcells::tree::read(conn.clone(), "/app");
/// assert_eq!(nodes.next().await.unwrap()?.0, "/app");
/// assert_eq!(nodes.next().await.unwrap()?.1.data, "hello");
/// assert!(nodes.next().await.is_none());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// An error takes the place of an unreadable subtree, and the stream continues after it. After `Closed`, or an error
/// that [`is_unavailable`](crate::Error::is_unavailable), the rest of that cell is skipped. All nodes outside `/zk` are
/// treated as one cell. `NoNode` is only reported for `path`.
pub fn read(conn: impl Conn, path: impl IntoPath) -> Nodes {
    Nodes(scan(conn, path, ScanOptions::default()))
}

/// The stream that [`read()`] returns.
#[derive(Debug)]
#[must_use = "nodes are read only while the stream is polled"]
pub struct Nodes(Entries);

impl Nodes {
    /// Returns the next node, or `None` after the last. Dropping the future loses no node.
    pub async fn next(&mut self) -> Option<Result<(ZkPath, Node)>> {
        StreamExt::next(self).await
    }
}

impl Stream for Nodes {
    type Item = Result<(ZkPath, Node)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let entry = self.0.poll_next_unpin(cx).map_err(|err| err.with_op("read"));
        entry.map_ok(|Entry { path, data, stat, .. }| (path, Node { data, stat }))
    }
}
