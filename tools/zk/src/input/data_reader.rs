//! `DataReader`: returns the data of many nodes in order, for `zk cat`, `cp`, `ls` and the planner.

use std::collections::VecDeque;
use std::sync::Arc;
use std::vec;

use futures::future::join_all;
use zkcells::internal::tree::BatchReader;
use zkcells::{Acl, Conn, ConnExt as _, Error, Node, Read, ReadReply, Stat, ZkPath};

/// How many ACLs are read ahead.
const MAX_ACLS: usize = 8192;

/// The ACL of a node with the stat that came with it, if it was read.
pub(crate) type KnownAcl = Option<(Vec<Acl>, Stat)>;

/// Returns the data of many nodes, one after the other.
pub(crate) struct DataReader {
    conn: Arc<dyn Conn>,
    reader: BatchReader,
    /// The paths that `reader` gets once their ACLs were read.
    without_acl: vec::IntoIter<ZkPath>,
    /// The ACLs of the nodes in `reader`, if they are read.
    acls: VecDeque<KnownAcl>,
}

impl DataReader {
    pub(crate) fn new(conn: Arc<dyn Conn>, paths: impl IntoIterator<Item = ZkPath>) -> Self {
        let reader = BatchReader::new(paths.into_iter().map(Read::Get));
        DataReader { conn, reader, without_acl: Vec::new().into_iter(), acls: VecDeque::new() }
    }

    /// Like `new`, but first reads the ACLs, whose stats show the sizes of the nodes.
    pub(crate) fn with_acls(conn: Arc<dyn Conn>, paths: Vec<ZkPath>) -> Self {
        DataReader { without_acl: paths.into_iter(), ..Self::new(conn, []) }
    }

    /// Returns the ACL of the node that `next` has just returned. It must be called for each node, or for none.
    pub(crate) fn take_acl(&mut self) -> KnownAcl {
        self.acls.pop_front()?
    }

    /// Returns the next reply, in the order of the paths; `None` after the last. It is not cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Result<Node, Error>> {
        if self.acls.is_empty() && self.without_acl.len() > 0 {
            let paths: Vec<_> = self.without_acl.by_ref().take(MAX_ACLS).collect();
            let replies = paths.iter().map(|path| self.conn.acl(path).start());
            // The reads of the data report errors.
            let replies = join_all(Vec::from_iter(replies)).await.into_iter().map(Result::ok);
            for (path, acl) in paths.into_iter().zip(replies) {
                self.reader.push(Read::Get(path), acl.as_ref().map(|(_, stat)| stat));
                self.acls.push_back(acl);
            }
        }
        let (path, reply) = self.reader.next(&*self.conn).await?;
        Some(reply.and_then(|reply| match reply {
            ReadReply::Node(node) => Ok(node),
            _ => Err(Error::unexpected_reply("get", path)),
        }))
    }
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
            let mut ahead = DataReader::new(spy.clone(), paths);
            let mut seen = Vec::new();
            while let Some(reply) = ahead.next().await {
                seen.push(reply.map(|node| node.data.len()).map_err(|err| err.kind()));
            }
            assert_eq!(seen, expected);
            let sent = spy.take();
            assert!(sent.len() <= max_requests, "{sent:?}");
        }
    }
}
