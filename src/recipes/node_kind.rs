//! `NodeKind`: which recipe has written a node.

use super::barrier::parse_barrier_owner;
use super::common::node_names::curator_lease_number;
use super::common::unknown::may_be_unknown_contender;
use super::common::{ContenderName, GrantRecord, Json as _, Layout};
use super::double_barrier::READY;
use super::double_barrier::round::MemberData;
use super::group::{GROUP_MARKER, layout_of};
use super::shard_lock::GENERATION;

/// The subpaths that hold election candidates in Vitess and this crate, Flink, Spark and Tooz.
pub(super) const CANDIDATE_DIRS: [&str; 5] =
    ["candidates", "latch", "leader/latch", "leader_election", "leader"];

/// The role of a node in a recipe, as far as its name or its data shows it. It is for tools that search a tree.
///
/// ```
/// use zkcells::internal::NodeKind;
/// assert_eq!(NodeKind::of_name("lock-0000000007"), Some(NodeKind::Contender));
/// assert_eq!(NodeKind::of_name("motd"), None);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeKind {
    /// A holder or a waiter of a lock or an election.
    Contender,
    /// A name that is only a sequence number. If the node is ephemeral, it is a contender in [`Layout::VitessTopo`].
    BareNumber,
    /// A permit of a semaphore in Curator's layout.
    CuratorLease,
    /// A member of a group in Kazoo's layout.
    KazooParty,
    /// The parent of the workers of a [`ShardLock`](super::ShardLock).
    ShardGroup,
    /// A [`Barrier`](super::Barrier) that is closed.
    ClosedBarrier,
    /// A [`QueueLock`](super::QueueLock), whose data names its last holder.
    LastHolder,
    /// A party of a [`DoubleBarrier`](super::DoubleBarrier).
    BarrierParty,
}

impl NodeKind {
    /// The data of the directory of a [`Group`](super::Group) that this crate has created.
    pub const GROUP_DATA: &str = GROUP_MARKER;

    /// Recognizes the `name` of a node.
    pub fn of_name(name: &str) -> Option<NodeKind> {
        if ContenderName::parse(name).is_some() {
            Some(NodeKind::Contender)
        } else if ContenderName::of_contender(name).is_some() {
            Some(NodeKind::BareNumber)
        } else if curator_lease_number(name).is_some() {
            Some(NodeKind::CuratorLease)
        } else if layout_of(name) == Ok(Layout::Kazoo) {
            Some(NodeKind::KazooParty)
        } else {
            (name == GENERATION).then_some(NodeKind::ShardGroup)
        }
    }

    /// Recognizes the `data` of a node.
    pub fn of_data(data: &[u8]) -> Option<NodeKind> {
        if parse_barrier_owner(data).is_some() {
            return Some(NodeKind::ClosedBarrier);
        }
        if MemberData::from_json(data).is_some() {
            return Some(NodeKind::BarrierParty);
        }
        GrantRecord::from_json(data).map(|_| NodeKind::LastHolder)
    }

    /// Whether a semaphore in some layout has children with this `name`.
    pub fn may_belong_to_semaphore(name: &str) -> bool {
        [Layout::Native, Layout::Curator, Layout::Kazoo].iter().any(|layout| layout.has_child(name))
    }

    /// Whether a child with this `name` can have the candidates of an election below it.
    pub fn may_hold_candidates(name: &str) -> bool {
        CANDIDATE_DIRS.contains(&name)
    }

    /// Whether a child with this `name` can show that its parent is a recipe.
    pub fn is_name_in_recipe(name: &str) -> bool {
        name == READY
            || NodeKind::of_name(name).is_some()
            || NodeKind::may_belong_to_semaphore(name)
    }

    /// Whether an ephemeral node with this `name` blocks a lock, although its name alone shows no contender.
    pub fn may_block_lock(name: &str) -> bool {
        may_be_unknown_contender(name)
    }
}
