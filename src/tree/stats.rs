//! Reads the stats of many nodes: in batches, except for nodes with much data.

use super::read::{BatchReader, Window};
use crate::conn::{Conn, ConnExt as _, LARGE_NODE_BYTES};
use crate::model::{Read, ReadReply, Result, Stat, ZkPath};

/// The smallest number of siblings that is worth a request for the size of one of them: a full multi-read.
const MIN_SAMPLED_SIBLINGS: usize = 32;
/// How many stats of large nodes are requested at the same time.
const MAX_SINGLES_IN_FLIGHT: usize = 1024;

/// Whether the node has too much data to read its stat in a multi-read, whose reply includes the data.
pub fn is_large(stat: &Stat) -> bool {
    stat.data_length.unsigned_abs() as usize > LARGE_NODE_BYTES
}

/// Returns the replies to `exists` for `paths`, in order. Of many adjacent siblings, one shows whether they are large.
pub async fn stats(conn: &dyn Conn, paths: &[ZkPath]) -> Vec<Result<ReadReply>> {
    let mut directories = Vec::new();
    for siblings in paths.chunk_by(|one, other| one.parent() == other.parent()) {
        let sample = siblings.get(MIN_SAMPLED_SIBLINGS - 1).map(|path| conn.exists(path));
        directories.push((siblings, sample));
    }
    let mut nodes = Vec::new();
    for (siblings, sample) in directories {
        // The reads below report errors.
        let are_large = match sample {
            Some(stat) => matches!(stat.await, Ok(Some(stat)) if is_large(&stat)),
            None => false,
        };
        nodes.extend(siblings.iter().map(|path| (path, are_large)));
    }
    stats_by_size(conn, &nodes).await
}

/// Like `stats`, for paths that each come with whether the node [is large](is_large).
pub async fn stats_by_size(conn: &dyn Conn, nodes: &[(&ZkPath, bool)]) -> Vec<Result<ReadReply>> {
    let mut batch = Vec::new();
    let mut large = Vec::new();
    for (path, is_large) in nodes {
        if *is_large {
            large.push(*path);
        } else {
            batch.push(Read::Exists((*path).clone()));
        }
    }
    let batched = BatchReader::new(conn, batch, Window::BULK).read_to_end().await;
    let mut singles = Vec::new();
    for paths in large.chunks(MAX_SINGLES_IN_FLIGHT) {
        let pending: Vec<_> = paths.iter().map(|path| conn.exists(*path)).collect();
        for stat in pending {
            singles.push(stat.await.map(ReadReply::Exists));
        }
    }
    let mut batched = batched.unwrap_or_else(|err| vec![Err(err); nodes.len()]).into_iter();
    let mut singles = singles.into_iter();
    nodes
        .iter()
        .filter_map(|(_, is_large)| if *is_large { singles.next() } else { batched.next() })
        .collect()
}
