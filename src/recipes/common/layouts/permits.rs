//! The nodes of a `Semaphore` in each layout. Locks recognize them too, and refuse such a path.

use futures::future::try_join3;
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::node_kind::NodeKind::SemaphoreChild;
use super::node_names::{
    CURATOR_LEASES, CURATOR_MUTEX, ContenderName, PermitName, curator_lease_number, distance,
};
use crate::conn::{Conn, ConnExt};
use crate::model::{Children, Node, Position, Result, ZkPath};
use crate::recipes::common::json::Json;
use crate::recipes::common::read_nodes::if_readable;
use crate::recipes::common::waiter::Waiter;

/// A `LimitRecord` has at most this size, even with spaces.
const MAX_RECORD_BYTES: i32 = 40;

/// The data of the semaphore's directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LimitRecord {
    pub(crate) permits: u32,
    /// Whether the limit also applies to clients with a lower one. Only `set_limit` and operators write this.
    #[serde(rename = "override", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) overrides: bool,
}

impl LimitRecord {
    /// The limit in `dir` for a client whose code has the limit `own`; `None` if no valid limit is stored.
    pub(crate) fn in_force(dir: &Node, own: u32) -> Option<u32> {
        let LimitRecord { permits, overrides } = Self::parse(&dir.data)?;
        Some(if overrides { permits } else { permits.min(own) })
    }

    /// The record in `data`, if any.
    pub(crate) fn parse(data: &[u8]) -> Option<Self> {
        // Serde would also accept the list `[3]`.
        let is_object = data.trim_ascii_start().starts_with(b"{");
        // Locks do not read larger data, so they would not notice the semaphore.
        let is_small = i32::try_from(data.len()).is_ok_and(|size| size <= MAX_RECORD_BYTES);
        LimitRecord::from_json(data).filter(|_| is_object && is_small)
    }
}

/// The nodes of a semaphore.
impl Layout {
    /// The directory of the mutex for which the waiters of the semaphore at `dir` queue.
    pub(crate) fn mutex_dir(self, dir: &ZkPath) -> Option<ZkPath> {
        match self {
            Layout::Curator => Some(dir.child(CURATOR_MUTEX)),
            Layout::Kazoo => ZkPath::new(format!("{dir}-__lock__")).ok(),
            _ => None,
        }
    }
}

/// Returns the layout of the semaphore, if any, in whose directory `waiter` queues for a lock.
///
/// It confirms the hints in `listing`: a few bytes of data, or a name that may be a semaphore's. That costs one round
/// trip if there is a hint. A later contender of a native semaphore does not count: it sees the node of `waiter`, and
/// leaves.
pub(crate) async fn find_semaphore(waiter: &Waiter, listing: &Children) -> Result<Option<Layout>> {
    let Some(own) = ContenderName::of_contender(waiter.path.name()) else { return Ok(None) };
    let mut permits = listing.names.iter().filter_map(|name| PermitName::parse(name));
    if permits.any(|other| distance(other.sequence, own.sequence) > 0) {
        return Ok(Some(Layout::Native));
    }
    let conn = &waiter.conn;
    let dir = &waiter.limit.path;
    loop {
        let native = has_native_limit(conn, dir, listing);
        let curator = is_curator_semaphore(conn, dir, listing);
        let kazoo = is_kazoo_semaphore(conn, dir, listing);
        match try_join3(native, curator, kazoo).await {
            Ok((true, _, _)) => return Ok(Some(Layout::Native)),
            Ok((_, true, _)) => return Ok(Some(Layout::Curator)),
            Ok((_, _, is_kazoo)) => return Ok(is_kazoo.then_some(Layout::Kazoo)),
            Err(err) => waiter.pause_after(err).await?,
        }
    }
}

fn may_have_limit(listing: &Children) -> bool {
    (1..=MAX_RECORD_BYTES).contains(&listing.stat.data_length)
}

async fn has_native_limit(conn: &dyn Conn, dir: &ZkPath, listing: &Children) -> Result<bool> {
    if !may_have_limit(listing) {
        return Ok(false);
    }
    let node = if_readable(conn.get(dir).await)?;
    Ok(node.is_some_and(|node| LimitRecord::parse(&node.data).is_some()))
}

/// Whether `dir` has Curator's two directories. Their names are common, so their children decide.
async fn is_curator_semaphore(conn: &dyn Conn, dir: &ZkPath, listing: &Children) -> Result<bool> {
    if !SemaphoreChild.is_among(Layout::Curator, &listing.names) {
        return Ok(false);
    }
    // A contender creates its lease before it releases the mutex, so reads in this order cannot miss it.
    let mutex = conn.children(dir.child(CURATOR_MUTEX)).start();
    let leases = conn.children(dir.child(CURATOR_LEASES)).start();
    let mutex = if_readable(mutex.await)?.map(|children| children.names);
    let leases = if_readable(leases.await)?.map(|children| children.names);
    let is_idle =
        mutex.as_ref().is_some_and(Vec::is_empty) && leases.as_ref().is_some_and(Vec::is_empty);
    let mut waiters = mutex.iter().flatten().filter_map(|name| ContenderName::parse(name));
    let has_waiter = waiters.any(|waiter| waiter.names == Layout::Curator);
    let has_lease = leases.iter().flatten().any(|name| curator_lease_number(name).is_some());
    Ok(is_idle || has_waiter || has_lease)
}

/// Whether `dir` may have a limit or a holder of Kazoo, and has Kazoo's mutex as its sibling.
async fn is_kazoo_semaphore(conn: &dyn Conn, dir: &ZkPath, listing: &Children) -> Result<bool> {
    let has_signs =
        may_have_limit(listing) || SemaphoreChild.is_among(Layout::Kazoo, &listing.names);
    // The sibling of a cell's root would be another cell.
    let Some(mutex) =
        Layout::Kazoo.mutex_dir(dir).filter(|_| has_signs && !Position::of(dir).is_mount())
    else {
        return Ok(false);
    };
    Ok(if_readable(conn.exists(&mutex).await)?.flatten().is_some())
}
