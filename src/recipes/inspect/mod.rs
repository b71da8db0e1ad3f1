//! Describes the nodes of recipes without taking part in them, for dashboards and tools.
//!
//! Locks and elections are listed by [`contenders`](super::contenders), and shard locks by
//! [`shard_contenders`](super::shard_contenders). All functions only read, so they are cancel safe. A result takes
//! several reads, and is no snapshot of one moment.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells::recipes::Semaphore;
//! use zkcells::recipes::inspect::{SemaphoreState, recipe_of};
//! let conn = std::sync::Arc::new(zkcells::MemoryConn::new());
//! let path = zkcells::ZkPath::new("/uploads")?;
//! let permits = Semaphore::new(conn.clone(), &path, 5).acquire_many(2).await?;
//!
//! let state = SemaphoreState::find(&conn, &path).await?.expect("a semaphore");
//! assert_eq!((state.held(), state.limit), (2, Some(5)));
//! assert_eq!(recipe_of(permits.path()), Some(path));
//! # Ok(()) }
//! ```

mod barriers;
mod semaphores;

pub use self::barriers::BarrierState;
pub use self::semaphores::{PermitContender, SemaphoreState};
use super::barrier::parse_barrier_owner;
pub use super::common::PartyInfo;
use super::common::{
    Contender, ContenderName, GrantRecord, Json as _, Layout, LockMode, contenders_among,
    mixed_names_warning,
};
pub use super::cyclic_barrier::CyclicSnapshot;
pub use super::double_barrier::DoubleSnapshot;
use super::group::{GROUP_MARKER, layout_of};
use super::semaphore_layout::curator_lease_number;
use super::shard_lock::is_shard_group;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Children, Result, ZkPath, if_exists};

/// What a recipe has stored in the node at its own path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeData {
    /// The process that has closed a [`Barrier`](super::Barrier).
    ClosedBarrier,
    /// The last holder of a [`Lock`](super::Lock) with a delay.
    LastHolder,
}

impl NodeData {
    /// Recognizes `data`; `None` if it is something else.
    pub fn parse(data: &[u8]) -> Option<NodeData> {
        if parse_barrier_owner(data).is_some() {
            return Some(NodeData::ClosedBarrier);
        }
        GrantRecord::from_json(data).map(|_| NodeData::LastHolder)
    }
}

/// Whether `path` is named like a contender of a lock or an election, by any of the [`Layout`] but the bare
/// numbers of [`Layout::VitessTopo`].
pub fn is_contender(path: &ZkPath) -> bool {
    ContenderName::parse(path.name()).is_some()
}

/// Like [`contenders`](super::contenders), for a path that may not be a lock: the list is empty unless a contender has
/// one of the [`Layout`].
///
/// # Errors
///
/// The errors of [`contenders`](super::contenders).
pub async fn contenders_if_lock(conn: &dyn Conn, path: &ZkPath) -> Result<Vec<Contender>> {
    let names = if_exists(conn.children(path).await)?.map(|it| it.names).unwrap_or_default();
    // The numbered items of a work queue are not read.
    if !names.iter().any(|name| ContenderName::of_contender(name).is_some()) {
        return Ok(Vec::new());
    }
    let found = contenders_among(conn, path, &names).await?;
    Ok(if found.iter().any(|one| one.layout.is_some()) { found } else { Vec::new() })
}

/// Returns the path of the recipe that the node of a participant belongs to; `None` for the root.
pub fn recipe_of(participant: &ZkPath) -> Option<ZkPath> {
    let parent = participant.parent()?;
    let is_nested =
        is_shard_group(parent.name()) || curator_lease_number(participant.name()).is_some();
    if is_nested { parent.parent() } else { Some(parent) }
}

/// Returns a warning if some of `contenders` may not see each other, so that several can hold the lock.
pub fn unseen_contenders(contenders: &[Contender]) -> Option<String> {
    let names = contenders.iter().map(|one| one.path.name());
    mixed_names_warning(names).or_else(|| kazoo_reader_warning(contenders))
}

/// Returns a warning if an exclusive Kazoo contender is behind readers only. Its name does not show whether
/// it waits for them.
fn kazoo_reader_warning(contenders: &[Contender]) -> Option<String> {
    let next = contenders.iter().position(|one| one.mode == LockMode::Exclusive)?;
    (next > 0 && contenders.get(next)?.layout == Some(Layout::Kazoo)).then(|| {
        "Kazoo's Lock ignores readers, so the first waiter holds, too, unless it uses WriteLock"
            .into()
    })
}

/// Whether `path`, which has these `children`, is a [`Group`](super::Group) of this crate, or a party of Kazoo.
///
/// # Errors
///
/// The errors of `get`. The node is only read if its size fits a group.
pub async fn is_group(conn: &dyn Conn, path: &ZkPath, children: &Children) -> Result<bool> {
    let is_party = |name: &String| layout_of(name) == Ok(Layout::Kazoo);
    if !children.names.is_empty() && children.names.iter().all(is_party) {
        return Ok(true);
    }
    let may_be_marked = usize::try_from(children.stat.data_length) == Ok(GROUP_MARKER.len());
    Ok(may_be_marked && conn.get(path).await?.data == GROUP_MARKER)
}

/// Returns the id of the member of a group that has this node.
pub fn member_id(path: &ZkPath, data: &[u8]) -> String {
    match layout_of(path.name()) {
        Ok(Layout::Kazoo) => String::from_utf8_lossy(data).into_owned(),
        _ => path.name().to_owned(),
    }
}
