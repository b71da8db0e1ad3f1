//! Lists the workers of a `ShardLock` without joining: the holders with their ranges, and the waiters.

use super::generation::{Listing, Record, WORKER, node_of, read_workers};
use super::shard::nth_range;
use crate::conn::{Conn, ConnExt};
use crate::model::{ErrorKind, Result, Stat, ZkPath};
use crate::recipes::common::layouts::node_kind::SHARD_GENERATION;
use crate::recipes::common::{LockMode, Owner, Token};

/// A worker that holds a range or waits for one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardContender {
    /// Its node.
    pub path: ZkPath,
    /// The number of its range, from 0; `None` while it waits.
    pub index: Option<usize>,
    /// The number of ranges in its generation; `None` while it waits.
    pub of: Option<usize>,
    /// The owner in the node's data.
    pub owner: Option<Owner>,
    /// The stat of its node, with its time of creation and its session.
    pub stat: Stat,
    /// The token of its range; `None` while it waits.
    pub token: Option<Token>,
}

impl ShardContender {
    /// Whether it holds a range. Waiters wait for these workers.
    pub fn holds(&self) -> bool {
        self.index.is_some()
    }

    /// Its part of `0.0..1.0`; `None` while it waits.
    pub fn range(&self) -> Option<std::ops::Range<f64>> {
        Some(nth_range(self.index?, self.of?))
    }
}

/// Lists the workers of the shard lock at `path`: holders by range, then waiters in the order of their arrival.
///
/// # Errors
///
/// Same as `ShardLock::contenders`.
pub(crate) async fn shard_contenders(
    conn: &dyn Conn,
    path: &ZkPath,
) -> Result<Vec<ShardContender>> {
    match read_contenders(conn, &path.child(SHARD_GENERATION)).await {
        Err(err) if err.kind() == ErrorKind::NoNode => Ok(Vec::new()),
        // An outage has nothing to do with the node that was read.
        Err(err) if err.is_unavailable() => Err(err.at(path).with_op("contenders")),
        found => found.map_err(|err| err.with_op("contenders")),
    }
}

async fn read_contenders(conn: &dyn Conn, dir: &ZkPath) -> Result<Vec<ShardContender>> {
    // The record is read last, so that no holder looks like a waiter.
    let children = conn.children(dir).await?;
    let node = conn.get(dir).await?;
    let record = Record::parse(dir, &node.data)?;
    let Listing { holders, waiters, .. } = Listing::of(&record, &children);
    let token = Token::of(&conn.session(dir).await?, LockMode::Exclusive, node.stat.mzxid);
    let mut contenders = Vec::new();
    for (id, node) in read_workers(conn, dir, &[holders, waiters].concat()).await? {
        let index = record.index_of(id);
        contenders.push(ShardContender {
            path: node_of(dir, WORKER, id),
            index,
            of: index.map(|_| record.workers.len()),
            owner: Owner::parse(&node.data),
            stat: node.stat,
            token: index.map(|_| token.clone()),
        });
    }
    contenders.sort_by_key(|one| (one.index.is_none(), one.index, one.stat.czxid));
    Ok(contenders)
}
