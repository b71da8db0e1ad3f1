//! Reads many nodes together, for listings of contenders.

use bytes::Bytes;

use crate::conn::{Conn, ConnExt};
use crate::model::{ErrorKind, Read, ReadReply, Result, Stat, ZkPath};
use crate::tree::read::read_batch;

/// The result of reading one listed node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeRead {
    /// Its data and stat. The data is empty if the server shows only the stat.
    Node(Bytes, Stat),
    /// The node exists, but neither its data nor its stat may be read.
    Hidden,
    /// It was deleted since the listing.
    Gone,
}

impl NodeRead {
    /// The data and the stat.
    pub(crate) fn into_parts(self) -> Option<(Bytes, Stat)> {
        match self {
            NodeRead::Node(data, stat) => Some((data, stat)),
            NodeRead::Hidden | NodeRead::Gone => None,
        }
    }
}

/// Reads the nodes at `paths`, in that order.
///
/// # Errors
///
/// The errors of `read_many` and of each read, except `NoNode` and `NoAuth`.
pub(crate) async fn read_nodes(conn: &dyn Conn, paths: &[ZkPath]) -> Result<Vec<NodeRead>> {
    let read = read_batch(conn, paths.iter().cloned().map(Read::Get).collect()).await?;
    let mut nodes = Vec::with_capacity(paths.len());
    for read in read {
        nodes.push(match read {
            Ok(ReadReply::Node(node)) => NodeRead::Node(node.data, node.stat),
            Err(err) if err.kind() == ErrorKind::NoAuth => NodeRead::Hidden,
            Err(err) if err.kind() != ErrorKind::NoNode => return Err(err),
            _ => NodeRead::Gone,
        });
    }
    let hidden = || paths.iter().zip(&nodes).filter(|(_, node)| **node == NodeRead::Hidden);
    if hidden().next().is_none() {
        return Ok(nodes);
    }
    // Older servers return the stat without the `READ` permission.
    let stats = conn.read_many(hidden().map(|(path, _)| Read::Exists(path.clone()))).await?;
    let hidden = nodes.iter_mut().filter(|node| **node == NodeRead::Hidden);
    for (node, reply) in hidden.zip(stats) {
        match reply {
            Ok(ReadReply::Exists(Some(stat))) => *node = NodeRead::Node(Bytes::new(), stat),
            Ok(_) => *node = NodeRead::Gone,
            Err(err) if err.kind() == ErrorKind::NoAuth => {}
            Err(err) => return Err(err),
        }
    }
    Ok(nodes)
}

/// Returns `None` if the node is missing, or may not be read.
pub(crate) fn if_readable<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => Ok(None),
        read => read.map(Some),
    }
}
