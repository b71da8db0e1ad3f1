//! The nodes of a `Semaphore` in its native layout. Locks recognize them too, and refuse such a path.

use serde::{Deserialize, Serialize};

use super::json::Json;
use super::node_names::{ContenderName, distance, sequence_of};
use super::waiter::Waiter;
use crate::conn::ConnExt;
use crate::model::{Children, ErrorKind, Result};

/// A `LimitRecord` has at most this size, even with spaces.
const MAX_RECORD_BYTES: i32 = 40;

/// The data of the semaphore's directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LimitRecord {
    pub(crate) permits: u32,
}

impl LimitRecord {
    /// The limit that `data` stores, if any.
    pub(crate) fn parse(data: &[u8]) -> Option<u32> {
        // Serde would also accept the list `[3]`.
        let is_object = data.trim_ascii_start().starts_with(b"{");
        // Locks do not read larger data, so they would not notice the semaphore.
        let is_small = i32::try_from(data.len()).is_ok_and(|size| size <= MAX_RECORD_BYTES);
        LimitRecord::from_json(data).filter(|_| is_object && is_small).map(|record| record.permits)
    }
}

/// The parts of a contender's name, `permits-<count>-<id>-<sequence>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PermitName<'a> {
    pub(crate) name: &'a str,
    pub(crate) count: u32,
    pub(crate) sequence: i32,
}

impl<'a> PermitName<'a> {
    /// The name of a node without its number.
    pub(crate) fn stem(count: u32, id: &str) -> String {
        format!("permits-{count}-{id}-")
    }

    /// Parses the name of a node; `None` if it is not a contender's.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        let (count, rest) = name.strip_prefix("permits-")?.split_once('-')?;
        let (_id, sequence) = rest.split_once('-')?;
        Some(PermitName { name, count: count.parse().ok()?, sequence: sequence_of(sequence)? })
    }

    /// The contenders among `names` in the order of arrival, each with the sum of the counts up to its own.
    pub(crate) fn queue(names: &'a [String]) -> Vec<(Self, u64)> {
        let mut queue: Vec<Self> = names.iter().filter_map(|name| Self::parse(name)).collect();
        queue.sort_by_key(|one| one.sequence.cast_unsigned());
        let sums = queue.into_iter().scan(0, |sum, one| {
            *sum += u64::from(one.count);
            Some((one, *sum))
        });
        sums.collect()
    }
}

/// Whether the directory in which `waiter` queues for a lock is a semaphore.
///
/// Costs a read only if the directory has a few bytes of data. A later contender of a semaphore does not count:
/// it sees the node of `waiter`, and leaves.
pub(super) async fn is_semaphore(waiter: &Waiter, listing: &Children) -> Result<bool> {
    let Some(own) = ContenderName::of_contender(waiter.path.name()) else { return Ok(false) };
    let mut permits = listing.names.iter().filter_map(|name| PermitName::parse(name));
    if permits.any(|other| distance(other.sequence, own.sequence) > 0) {
        return Ok(true);
    }
    if !(1..=MAX_RECORD_BYTES).contains(&listing.stat.data_length) {
        return Ok(false);
    }
    loop {
        match waiter.conn.get(&waiter.limit.path).await {
            Ok(node) => return Ok(LimitRecord::parse(&node.data).is_some()),
            Err(err) if err.kind() == ErrorKind::NoAuth => return Ok(false),
            Err(err) => waiter.pause_after(err).await?,
        }
    }
}
