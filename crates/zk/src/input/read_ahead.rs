//! `ReadAhead`: prefetches the data of many nodes for `zk cat`, `cp` and `ls`.
//!
//! Reads are pipelined, results keep the order of the paths, and memory is bounded.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::task::JoinSet;
use zkcells::internal::tree::{BatchReader, Window, read_batch};
use zkcells::{Conn, Error, ErrorKind, Node, Pending, Read, ReadReply, ZkPath};

/// How many bytes may wait for the output. A reply beyond that is dropped and requested again.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// The error of a batch whose replies were dropped.
const DROPPED: ErrorKind = ErrorKind::Cancelled;

type Replies = Vec<Result<ReadReply, Error>>;

/// Returns the data of many nodes, one after the other.
pub(crate) struct ReadAhead {
    conn: Arc<dyn Conn>,
    reader: BatchReader<'static>,
    /// Replies that `next` returns without waiting.
    ready: std::vec::IntoIter<Result<Node, Error>>,
    /// The bytes of the replies that have arrived, and that `reader` has not returned yet.
    buffered: Arc<AtomicUsize>,
    nodes_read: usize,
    bytes_read: usize,
}

impl ReadAhead {
    pub(crate) fn new(conn: Arc<dyn Conn>, paths: impl IntoIterator<Item = ZkPath>) -> Self {
        let buffered = Arc::<AtomicUsize>::default();
        let send = {
            let conn = conn.clone();
            let buffered = buffered.clone();
            move |reads: Vec<Read>| buffer(read_batch(&*conn, reads), buffered.clone())
        };
        let reads = paths.into_iter().map(Read::Get).collect();
        let reader = BatchReader::with_sender(send, reads, Window::for_data(0, 0));
        ReadAhead {
            conn,
            reader,
            ready: Vec::new().into_iter(),
            buffered,
            nodes_read: 0,
            bytes_read: 0,
        }
    }

    /// Returns the next reply, in the order of the paths; `None` after the last.
    pub(crate) async fn next(&mut self) -> Option<Result<Node, Error>> {
        if self.ready.len() == 0 {
            self.ready = self.next_replies().await?.into_iter();
        }
        self.ready.next()
    }

    async fn next_replies(&mut self) -> Option<Vec<Result<Node, Error>>> {
        let mut batch = self.reader.next().await?;
        self.buffered.fetch_sub(batch.replies.as_ref().map_or(0, size), Ordering::Relaxed);
        if batch.replies.as_ref().is_err_and(|err| err.kind() == DROPPED) {
            // These replies are returned at once, so they need no room in the buffer.
            batch.replies =
                read_batch(&*self.conn, batch.paths.iter().cloned().map(Read::Get).collect()).await;
        }
        self.nodes_read += batch.paths.len();
        self.bytes_read += batch.replies.as_ref().map_or(0, size);
        self.reader.set_window(Window::for_data(self.nodes_read, self.bytes_read));
        let nodes = batch.into_replies().map(|(path, reply)| match reply? {
            ReadReply::Node(node) => Ok(node),
            _ => Err(Error::unexpected_reply("get", path)),
        });
        Some(nodes.collect())
    }
}

/// Adds `replies` to `buffered`, or drops them if they do not fit. A task does that, even while the output blocks.
fn buffer(replies: Pending<Replies>, buffered: Arc<AtomicUsize>) -> Pending<Replies> {
    // Dropping the set aborts its task.
    let mut task = JoinSet::new();
    task.spawn(async move {
        let replies = replies.await?;
        let bytes = size(&replies);
        if buffered.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_BUFFERED_BYTES {
            buffered.fetch_sub(bytes, Ordering::Relaxed);
            return Err(DROPPED.into());
        }
        Ok(replies)
    });
    Pending::new(async move {
        match task.join_next().await {
            Some(Ok(replies)) => replies,
            _ => Err(DROPPED.into()),
        }
    })
}

fn size(replies: &Replies) -> usize {
    let data_size = |reply: &ReadReply| match reply {
        ReadReply::Node(node) => node.data.len(),
        _ => 0,
    };
    replies.iter().flatten().map(data_size).sum()
}

#[cfg(test)]
mod tests {
    use zkcells::{MemoryConn, Mode, tree};
    use zkcells_testkit::Spy;

    use super::*;
    use zkcells::internal::tree::NODES_PER_ROUND_TRIP;

    const INITIAL_IN_FLIGHT: usize = 2;

    async fn nodes(sizes: impl Iterator<Item = usize>) -> (MemoryConn, Vec<ZkPath>) {
        let conn = MemoryConn::new();
        let nodes: Vec<_> = sizes
            .enumerate()
            .map(|(n, size)| (ZkPath::new(format!("/d/{n:05}")).unwrap(), vec![b'x'; size]))
            .collect();
        tree::create_many(&conn, nodes.clone(), Mode::Persistent).await.unwrap();
        (conn, nodes.into_iter().map(|(path, _)| path).collect())
    }

    #[tokio::test]
    async fn the_window_grows_after_the_first_small_nodes() {
        let (conn, paths) = nodes((0..2000).map(|n| n % 7)).await;
        let spy = Arc::new(Spy::new(conn));
        let mut ahead = ReadAhead::new(spy.clone(), paths);
        assert_eq!(ahead.next_replies().await.unwrap().len(), NODES_PER_ROUND_TRIP);
        assert_eq!(spy.take().len(), INITIAL_IN_FLIGHT);
        let mut sizes: Vec<usize> = (0..NODES_PER_ROUND_TRIP).map(|n| n % 7).collect();
        sizes.extend(
            ahead.next_replies().await.unwrap().iter().flatten().map(|node| node.data.len()),
        );
        assert_eq!(spy.take().len(), Window::for_data(1, 1).batches - 1);
        while let Some(replies) = ahead.next_replies().await {
            sizes.extend(replies.iter().flatten().map(|node| node.data.len()));
        }
        assert!(sizes.into_iter().eq((0..2000).map(|n| n % 7)));
    }

    #[tokio::test]
    async fn buffered_replies_are_bounded_if_large_nodes_follow_small_ones() {
        let sizes = || (0..300).map(|n| if n < 64 { 1 } else { 1_000_000 });
        let (conn, paths) = nodes(sizes()).await;
        let mut ahead = ReadAhead::new(Arc::new(conn), paths);
        let mut seen = Vec::new();
        while let Some(replies) = ahead.next_replies().await {
            // Simulates a slow output: all pending replies arrive meanwhile.
            while tokio::runtime::Handle::current().metrics().num_alive_tasks() > 0 {
                tokio::task::yield_now().await;
            }
            assert!(ahead.buffered.load(Ordering::Relaxed) <= MAX_BUFFERED_BYTES);
            seen.extend(replies.iter().flatten().map(|node| node.data.len()));
        }
        assert!(seen.into_iter().eq(sizes()));
    }
}
