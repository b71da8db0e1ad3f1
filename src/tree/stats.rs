//! Reads the stats of many nodes.

use super::read::read_each;
use crate::conn::{Conn, LARGE_NODE_BYTES};
use crate::model::{Read, ReadReply, Result, Stat, ZkPath};

/// Whether the node has so much data that it should be read only if it is needed.
pub(crate) fn is_large(stat: &Stat) -> bool {
    stat.data_bytes() > LARGE_NODE_BYTES
}

/// Returns the replies to `exists` for `paths`, in order.
pub(crate) async fn stats(conn: &dyn Conn, paths: &[ZkPath]) -> Vec<Result<ReadReply>> {
    read_each(conn, paths.iter().cloned().map(Read::Exists).collect(), |request| request).await
}
