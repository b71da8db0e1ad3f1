//! `ReadAhead`: prefetches the data of many nodes for `zk cat`, `cp` and `ls`.
//!
//! Reads are pipelined, results keep the order of the paths, and memory is bounded.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::task::JoinHandle;
use zkcells::{Conn, ConnExt as _, Error, Node, Read, ReadReply, ZkPath};

/// The maximum number of nodes that one request reads.
const MAX_NODES_PER_REQUEST: usize = 32;
/// How many requests may be pending.
const MAX_IN_FLIGHT: usize = 128;

/// How many requests may be pending while the size of the nodes is unknown.
const INITIAL_IN_FLIGHT: usize = 2;

/// How many bytes may be requested at once, estimated from the nodes so far. A slow network must deliver
/// them within the deadline of a request.
const MAX_PENDING_BYTES: usize = 4 << 20;

/// How many bytes may wait for the output. A reply beyond that is dropped and requested again.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

type Replies = Vec<Result<Node, Error>>;

/// Returns the data of many nodes, one after the other.
pub(crate) struct ReadAhead {
    conn: Arc<dyn Conn>,
    /// Replies that `next` returns without waiting.
    ready: std::vec::IntoIter<Result<Node, Error>>,
    /// Paths that are not requested yet.
    paths: VecDeque<ZkPath>,
    pending: VecDeque<(Vec<ZkPath>, ReadTask)>,
    /// The bytes of the replies that finished tasks in `pending` hold.
    buffered: Arc<AtomicUsize>,
    /// The number and the total size of the nodes read so far.
    totals: (usize, usize),
}

/// A pending request. Its result is the replies and their size, or `None` if the buffer was full.
struct ReadTask(JoinHandle<Option<(Replies, usize)>>);

impl Drop for ReadTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ReadAhead {
    pub(crate) fn new(conn: Arc<dyn Conn>, paths: impl IntoIterator<Item = ZkPath>) -> Self {
        ReadAhead {
            conn,
            ready: Vec::new().into_iter(),
            paths: paths.into_iter().collect(),
            pending: VecDeque::new(),
            buffered: Arc::default(),
            totals: (0, 0),
        }
    }

    /// Returns the next reply, in the order of the paths; `None` after the last.
    pub(crate) async fn next(&mut self) -> Option<Result<Node, Error>> {
        if self.ready.len() == 0 {
            self.ready = self.next_replies().await?.into_iter();
        }
        self.ready.next()
    }

    async fn next_replies(&mut self) -> Option<Replies> {
        let (nodes, requests) = self.bounds();
        while self.pending.len() < requests && !self.paths.is_empty() {
            let paths: Vec<ZkPath> = self.paths.drain(..nodes.min(self.paths.len())).collect();
            let task = self.start(paths.clone());
            self.pending.push_back((paths, task));
        }
        let (paths, mut task) = self.pending.pop_front()?;
        let (replies, bytes) = match (&mut task.0).await {
            Ok(Some((replies, bytes))) => {
                self.buffered.fetch_sub(bytes, Ordering::Relaxed);
                (replies, bytes)
            }
            // The buffer was full. These replies are returned at once, so they need no room in it.
            Ok(None) | Err(_) => {
                let replies = read(&*self.conn, paths).await;
                let bytes = size(&replies);
                (replies, bytes)
            }
        };
        self.totals = (self.totals.0 + replies.len(), self.totals.1 + bytes);
        Some(replies)
    }

    /// Returns how many nodes a request reads, and how many requests may be pending.
    fn bounds(&self) -> (usize, usize) {
        let (nodes, bytes) = self.totals;
        if nodes == 0 {
            return (MAX_NODES_PER_REQUEST, INITIAL_IN_FLIGHT);
        }
        let fit = MAX_PENDING_BYTES / (bytes / nodes + 1);
        (fit.clamp(1, MAX_NODES_PER_REQUEST), (fit / MAX_NODES_PER_REQUEST).clamp(1, MAX_IN_FLIGHT))
    }

    fn start(&self, paths: Vec<ZkPath>) -> ReadTask {
        let replies = read(&*self.conn, paths);
        let buffered = self.buffered.clone();
        ReadTask(tokio::spawn(async move {
            let replies = replies.await;
            let bytes = size(&replies);
            if buffered.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_BUFFERED_BYTES {
                buffered.fetch_sub(bytes, Ordering::Relaxed);
                return None;
            }
            Some((replies, bytes))
        }))
    }
}

fn size(replies: &Replies) -> usize {
    replies.iter().flatten().map(|node| node.data.len()).sum()
}

/// Reads `paths` in one request, which is sent before this function returns.
fn read(conn: &dyn Conn, paths: Vec<ZkPath>) -> impl Future<Output = Replies> + Send + use<> {
    let replies = conn.read_many(paths.iter().cloned().map(Read::Get));
    async move {
        let unexpected = |path| Err(Error::unexpected_reply("get", path));
        match replies.await {
            Ok(replies) => std::iter::zip(replies, &paths)
                .map(|(answer, path)| match answer? {
                    ReadReply::Node(node) => Ok(node),
                    _ => unexpected(path),
                })
                .collect(),
            Err(err) => paths.iter().map(|path| Err(err.clone().at(path))).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use zkcells::unstable::Spy;
    use zkcells::{MemoryConn, Mode, tree};

    use super::*;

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
    async fn small_nodes_are_read_in_two_round_trips() {
        let (conn, paths) = nodes((0..2000).map(|n| n % 7)).await;
        let spy = Arc::new(Spy::new(conn));
        let mut ahead = ReadAhead::new(spy.clone(), paths);
        assert_eq!(ahead.next_replies().await.unwrap().len(), MAX_NODES_PER_REQUEST);
        assert_eq!(spy.take().len(), INITIAL_IN_FLIGHT);
        let mut sizes: Vec<usize> = (0..MAX_NODES_PER_REQUEST).map(|n| n % 7).collect();
        sizes.extend(
            ahead.next_replies().await.unwrap().iter().flatten().map(|node| node.data.len()),
        );
        assert_eq!(
            spy.take().len(),
            2000_usize.div_ceil(MAX_NODES_PER_REQUEST) - INITIAL_IN_FLIGHT
        );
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
            while ahead.pending.iter().any(|(_, task)| !task.0.is_finished()) {
                tokio::task::yield_now().await;
            }
            assert!(ahead.buffered.load(Ordering::Relaxed) <= MAX_BUFFERED_BYTES);
            seen.extend(replies.iter().flatten().map(|node| node.data.len()));
        }
        assert!(seen.into_iter().eq(sizes()));
    }
}
