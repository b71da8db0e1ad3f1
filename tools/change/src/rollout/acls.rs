//! Reads the ACLs of nodes, which planning, sending and rolling back all need.

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use zkcells::internal::tree::scan_all;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Conn, ConnExt as _, Error, Result, ZkPath};

use super::plan::OPERATION;

/// How many ACLs are read or written at the same time. ZooKeeper cannot batch these requests.
pub(super) const MAX_CONCURRENT_ACLS: usize = 1000;

/// Returns the node `path` with its ACL, as [`Edit::Delete`](super::Edit::Delete) needs it.
///
/// # Errors
///
/// The errors of reads.
///
/// # Cancel safety
///
/// It only reads.
pub async fn read_with_acl(conn: &dyn Conn, path: &ZkPath) -> Result<Entry> {
    let options = ScanOptions::default().with_max_depth(0).including_acls();
    let entry = scan_all(conn, vec![path.clone()], options).next().await;
    entry.unwrap_or_else(|| Err(Error::unexpected_reply(OPERATION, path)))
}

/// Returns the node `path` with its stat and its ACL, but without its data.
pub(super) async fn read_acl(conn: &dyn Conn, path: ZkPath) -> Result<Entry> {
    let (acl, stat) = conn.acl(&path).await?;
    Ok(Entry::new(path, Bytes::new(), stat).with_acl(acl))
}

/// Reads the ACLs of `nodes`, and returns them with their stats.
pub(super) async fn read_acls(conn: &dyn Conn, nodes: &[&mut Entry]) -> Vec<Result<Entry>> {
    let reads: Vec<_> = nodes.iter().map(|node| read_acl(conn, node.path.clone())).collect();
    stream::iter(reads).buffered(MAX_CONCURRENT_ACLS).collect().await
}

/// Gives `nodes` their ACLs, as far as this client may read them. Fails if the cell is unavailable.
pub(super) async fn add_acls(conn: &dyn Conn, nodes: Vec<&mut Entry>) -> Result<()> {
    let found = read_acls(conn, &nodes).await;
    for (node, found) in nodes.into_iter().zip(found) {
        node.acl = or_empty(found.map(|found| found.acl))?;
    }
    Ok(())
}

/// Returns an empty value if the servers have refused `read`. Fails only if the cell is unavailable.
pub(super) fn or_empty<T: Default>(read: Result<T>) -> Result<T> {
    read.or_else(|err| if err.is_unavailable() { Err(err) } else { Ok(T::default()) })
}
