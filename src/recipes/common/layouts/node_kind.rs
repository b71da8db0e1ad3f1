//! The table that says which recipe, in which layout, has children with a given name.
//!
//! Few names prove their recipe, and those make other recipes refuse the path. A name such as `locks` or `queue-7` is
//! only a hint, because anybody might choose it. It tells the layouts of its own recipe apart.

use std::fmt;

use super::layout::Layout;
use super::node_names::{
    CURATOR_LEASES, CURATOR_MUTEX, ContenderName, PermitName, curator_lease_number,
};
use crate::recipes::common::directory::GROUP_MARKER;

/// Follows the id in the name of a member of Kazoo's `Party`.
pub(crate) const PARTY_SUFFIX: &str = "__party__";
/// The child of a shard lock's path that has its record and its workers.
pub(crate) const SHARD_GENERATION: &str = "shard-generation";
/// The length of a sequence number in a name.
const DIGITS: usize = 10;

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
    /// A child of the path of a semaphore.
    SemaphoreChild,
    /// A permit of a semaphore in Curator's layout.
    CuratorLease,
    /// A child of the path of a work queue.
    QueueChild,
    /// A member of a group in Kazoo's layout.
    KazooParty,
    /// A member of Kazoo's `ShallowParty`.
    ShallowParty,
    /// The parent of the workers of a [`ShardLock`](crate::recipes::ShardLock).
    ShardGeneration,
    /// A [`Barrier`](crate::recipes::Barrier) that is closed.
    ClosedBarrier,
    /// A [`QueueLock`](crate::recipes::QueueLock), whose data names its last holder.
    LastHolder,
    /// A party of a [`DoubleBarrier`](crate::recipes::DoubleBarrier).
    BarrierParty,
}

/// The name of a node, with its row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownName<'a> {
    name: &'a str,
    pub(crate) kind: NodeKind,
    /// The layout that shares the path with this node; `None` if there is no such layout.
    pub(crate) layout: Option<Layout>,
    /// Describes the recipe in messages.
    pub(crate) recipe: &'static str,
}

impl<'a> KnownName<'a> {
    /// Looks up `name`. The first row that matches applies.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        use Layout::{Curator, Kazoo, Native, VitessTopo};
        use NodeKind::*;
        let starts_with = |prefix: &str| name.starts_with(prefix);
        let (kind, layout, recipe) = match name {
            _ if name.contains(PARTY_SUFFIX) => (KazooParty, Some(Kazoo), "Kazoo's Party"),
            "items" => (QueueChild, Some(Native), "a queue in the native layout"),
            "entries" | "taken" => (QueueChild, Some(Kazoo), "Kazoo's LockingQueue"),
            _ if starts_with("queue-|") => (QueueChild, None, "Curator's delay queue or id queue"),
            _ if starts_with("queue-") => (QueueChild, Some(Curator), "Curator's DistributedQueue"),
            _ if starts_with("qn-") => (QueueChild, None, "Curator's SimpleDistributedQueue"),
            _ if starts_with("entry-") => (QueueChild, None, "Kazoo's Queue, which has no claims"),
            _ if PermitName::parse(name).is_some() => {
                (SemaphoreChild, Some(Native), "a semaphore in the native layout")
            }
            CURATOR_LEASES | CURATOR_MUTEX => {
                (SemaphoreChild, Some(Curator), "Curator's semaphore")
            }
            _ if curator_lease_number(name).is_some() => {
                (CuratorLease, None, "Curator's semaphore")
            }
            _ if is_random_id(name) => (SemaphoreChild, Some(Kazoo), "Kazoo's Semaphore"),
            _ if starts_with_random_id(name) => (ShallowParty, None, "Kazoo's ShallowParty"),
            SHARD_GENERATION => (ShardGeneration, None, "a shard lock"),
            _ => match ContenderName::of_contender(name)?.names {
                VitessTopo => (BareNumber, Some(VitessTopo), "a lock of zk2topo"),
                layout => (Contender, Some(layout), "a lock or an election"),
            },
        };
        Some(KnownName { name, kind, layout, recipe })
    }

    /// Whether the name alone proves the recipe.
    fn is_proof(self) -> bool {
        match self.kind {
            NodeKind::Contender | NodeKind::KazooParty | NodeKind::ShardGeneration => true,
            NodeKind::SemaphoreChild => self.layout == Some(Layout::Native),
            _ => false,
        }
    }

    /// Whether a recipe whose children are of the kind `own` must refuse this child, if it has this `layout`.
    pub(crate) fn conflicts_with(self, own: NodeKind, layout: Layout) -> bool {
        if self.kind == own { self.layout != Some(layout) } else { self.is_proof() }
    }

    /// Explains the conflict to a recipe whose children are of the kind `own`.
    pub(crate) fn refusal(self, own: NodeKind) -> String {
        match self.layout.filter(|_| self.kind == own) {
            // The options of `zk` have no value for this layout.
            Some(Layout::Native) => format!("{self}; choose the default layout, or another path"),
            Some(layout) => format!("{self}; choose the {layout} layout, or another path"),
            None => format!("{self}; choose another path"),
        }
    }
}

impl fmt::Display for KnownName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "its child {} belongs to {}", self.name, self.recipe)
    }
}

impl NodeKind {
    /// The data of the directory of a [`Group`](crate::recipes::Group) that this crate has created.
    pub const GROUP_DATA: &str = GROUP_MARKER;

    /// Recognizes the `name` of a node.
    pub fn of_name(name: &str) -> Option<NodeKind> {
        KnownName::parse(name).map(|known| known.kind)
    }

    /// Whether an ephemeral node with this `name` blocks a lock, although its name alone shows no contender.
    ///
    /// That includes the bare numbers of zk2topo.
    pub fn may_block_lock(name: &str) -> bool {
        // The nodes of other recipes are named by random ids, which can end in ten digits by chance.
        let ends_with_id = name.rsplit('-').next().is_some_and(is_random_id);
        number_of(name).is_some()
            && !ends_with_id
            && !KnownName::parse(name).is_some_and(KnownName::is_proof)
    }

    /// Whether one of `names` has this kind, in this `layout`.
    pub(crate) fn is_among(self, layout: Layout, names: &[String]) -> bool {
        let mut known = names.iter().filter_map(|name| KnownName::parse(name));
        known.any(|known| known.kind == self && known.layout == Some(layout))
    }

    /// Returns the first of `names` that a recipe with children of this kind must refuse, if it has this `layout`.
    pub(crate) fn find_conflict(self, layout: Layout, names: &[String]) -> Option<KnownName<'_>> {
        let mut known = names.iter().filter_map(|name| KnownName::parse(name));
        known.find(|known| known.conflicts_with(self, layout))
    }
}

/// Explains why a lock or an election must refuse a path with the children `names`, if a shard lock uses it.
pub(crate) fn shard_lock_refusal(names: &[String]) -> Option<String> {
    let name = names.iter().find(|name| *name == SHARD_GENERATION)?;
    Some(KnownName::parse(name)?.refusal(NodeKind::Contender))
}

/// Returns the number in the last ten characters of `name`.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    let digits = name.get(name.len().checked_sub(DIGITS)?..)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

/// Whether `text` is a UUID in 32 hexadecimal digits.
pub(crate) fn is_random_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn starts_with_random_id(name: &str) -> bool {
    name.split_once('-').is_some_and(|(head, _)| is_random_id(head))
}
