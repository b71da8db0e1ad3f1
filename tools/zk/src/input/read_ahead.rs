//! `ReadAhead`: prefetches the data of many nodes for `zk cat`, `cp` and `ls`.
//!
//! Results keep the order of the paths. The connection bounds the replies in flight, but not those that wait for the
//! caller. So the stats of many nodes are read first, and then only as much data as may wait.

use std::collections::VecDeque;
use std::sync::Arc;
use std::vec;

use futures::future::join_all;
use zkcells::internal::tree::{NODES_PER_ROUND_TRIP, read_entries, read_sized};
use zkcells::{Acl, Conn, ConnExt as _, Error, Node, Read, ReadReply, Stat, ZkPath};

/// How many stats are read ahead.
const MAX_SIZED_NODES: usize = 2000;
/// How many bytes are read ahead, unless a single node is larger.
const MAX_BUFFERED_BYTES: usize = 16 << 20;

/// The ACL of a node with the stat that came with it, if it was read.
pub(crate) type KnownAcl = Option<(Vec<Acl>, Stat)>;

/// Returns the data of many nodes, one after the other.
pub(crate) struct ReadAhead {
    conn: Arc<dyn Conn>,
    unread: vec::IntoIter<ZkPath>,
    /// The next nodes, each with its size if that was read, or with the error of its stat.
    sized: VecDeque<(ZkPath, Result<Option<usize>, Error>)>,
    /// The replies for the first nodes of `sized` that have no error.
    ready: VecDeque<Result<Node, Error>>,
    /// The ACLs of the nodes of `sized`, if they are read.
    acls: Option<VecDeque<KnownAcl>>,
}

impl ReadAhead {
    pub(crate) fn new(conn: Arc<dyn Conn>, paths: impl IntoIterator<Item = ZkPath>) -> Self {
        let unread = Vec::from_iter(paths).into_iter();
        ReadAhead { conn, unread, sized: VecDeque::new(), ready: VecDeque::new(), acls: None }
    }

    /// Reads ACLs in place of stats, so that they cost no further request. A few nodes need neither.
    pub(crate) fn including_acls(self) -> Self {
        ReadAhead { acls: Some(VecDeque::new()), ..self }
    }

    /// Returns the ACL of the node that `next` has just returned. It must be called for each node, or for none.
    pub(crate) fn take_acl(&mut self) -> KnownAcl {
        self.acls.as_mut()?.pop_front()?
    }

    /// Returns the next reply, in the order of the paths; `None` after the last. It is not cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Result<Node, Error>> {
        let has_new_sizes = self.sized.is_empty();
        if has_new_sizes {
            self.read_sizes().await;
        }
        if self.ready.is_empty() && matches!(self.sized.front(), Some((_, Ok(_)))) {
            self.read_data(has_new_sizes).await;
        }
        match self.sized.pop_front()? {
            (_, Ok(_)) => self.ready.pop_front(),
            (_, Err(err)) => Some(Err(err)),
        }
    }

    async fn read_sizes(&mut self) {
        // So few nodes fit into memory at any size, which saves a round trip.
        if self.unread.len() <= NODES_PER_ROUND_TRIP {
            self.sized.extend(self.unread.by_ref().map(|path| (path, Ok(None))));
            return;
        }
        let paths: Vec<_> = self.unread.by_ref().take(MAX_SIZED_NODES).collect();
        if let Some(acls) = &mut self.acls {
            let replies = paths.iter().map(|path| self.conn.acl(path).start());
            let replies = join_all(replies.collect::<Vec<_>>()).await;
            for (path, reply) in paths.into_iter().zip(replies) {
                let size = match &reply {
                    Err(err) if err.is_unavailable() => Err(err.clone().with_op("get")),
                    // The read of the data reports other errors.
                    reply => Ok(reply.as_ref().ok().and_then(|(_, stat)| size_in(stat))),
                };
                self.sized.push_back((path, size));
                acls.push_back(reply.ok());
            }
            return;
        }
        let reads = paths.iter().cloned().map(Read::Exists).collect();
        let replies = read_entries(&*self.conn, reads).await;
        for (path, reply) in paths.into_iter().zip(replies) {
            let size = match reply {
                Ok(entry) => Ok(size_in(&entry.stat)),
                Err(err) => Err(err.with_op("get")),
            };
            self.sized.push_back((path, size));
        }
    }

    async fn read_data(&mut self, has_new_sizes: bool) {
        let mut reads = Vec::new();
        let mut bytes = 0;
        for (path, size) in &self.sized {
            let Ok(size) = size else { continue };
            bytes += size.unwrap_or(0);
            if bytes > MAX_BUFFERED_BYTES && !reads.is_empty() {
                break;
            }
            // The caller may have paused for any time since older sizes were read.
            reads.push((Read::Get(path.clone()), size.filter(|_| has_new_sizes)));
        }
        let replies = read_sized(&*self.conn, reads.clone()).await;
        self.ready.extend(reads.iter().zip(replies).map(|((read, _), reply)| match reply? {
            ReadReply::Node(node) => Ok(node),
            _ => Err(Error::unexpected_reply("get", read.path())),
        }));
    }
}

fn size_in(stat: &Stat) -> Option<usize> {
    usize::try_from(stat.data_length).ok()
}

#[cfg(test)]
mod tests {
    use zkcells::{ErrorKind, MemoryConn, Mode, tree};
    use zkcells_testkit::Spy;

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
    async fn small_nodes_take_few_requests_and_errors_keep_their_places() {
        for (count, max_requests) in [(10, 1), (2500, 6)] {
            let (conn, mut paths) = nodes((0..count).map(|n| n % 7)).await;
            let mut expected: Vec<_> = (0..count).map(|n| Ok(n % 7)).collect();
            for position in [0, 5] {
                paths.insert(position, ZkPath::new("/missing").unwrap());
                expected.insert(position, Err(ErrorKind::NoNode));
            }
            let spy = Arc::new(Spy::new(conn));
            let mut ahead = ReadAhead::new(spy.clone(), paths);
            let mut seen = Vec::new();
            while let Some(reply) = ahead.next().await {
                seen.push(reply.map(|node| node.data.len()).map_err(|err| err.kind()));
            }
            assert_eq!(seen, expected);
            let sent = spy.take();
            assert!(sent.len() <= max_requests, "{sent:?}");
        }
    }

    #[tokio::test]
    async fn buffered_replies_are_bounded_if_large_nodes_follow_small_ones() {
        let sizes = || (0..110).map(|n| if n < 64 { 1 } else { 1_000_000 });
        let (conn, paths) = nodes(sizes()).await;
        let mut ahead = ReadAhead::new(Arc::new(conn), paths);
        let mut seen = Vec::new();
        while let Some(reply) = ahead.next().await {
            let buffered: usize = ahead.ready.iter().flatten().map(|node| node.data.len()).sum();
            assert!(buffered <= MAX_BUFFERED_BYTES);
            seen.push(reply.unwrap().data.len());
        }
        assert!(seen.into_iter().eq(sizes()));
    }
}
