//! `judge`: decides from a listing whether a contender holds, waits or refuses. It does no I/O.
//!
//! | an older node with | a contender with the default name | a contender with a chosen layout |
//! |---|---|---|
//! | the default name of its recipe | waits | waits |
//! | the default name of another recipe | refuses | waits |
//! | any other name | refuses | waits |
//!
//! Waiting behind another name would be safe, but could last for ever: Curator sorts the default name first, so its
//! waiter would wait for this contender in turn. A younger node is never in the way, because its client sees this one.

use super::layout::Layout;
use super::node_kind::{number_of, shard_lock_refusal};
use super::node_names::{
    ContenderName, LockRole, PermitName, QueuePosition, distance, queue_position,
};
use super::unknown::UnknownContender;
use crate::model::ZkPath;
use crate::recipes::common::topo_paths::LOCKS;
use crate::recipes::common::waiter::Waiter;

/// The children of a queue's directory, with all that their names alone do not show.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) dir: ZkPath,
    /// The children, without the numbered ones that have turned out to be no contenders.
    pub(crate) names: Vec<String>,
    /// The children that are contenders only because they are ephemeral.
    pub(crate) unknown: Vec<UnknownContender>,
    /// Describes another recipe that uses the path, and what to do about it.
    pub(crate) other_recipe: Option<String>,
}

impl Listing {
    /// Returns an empty listing of `dir`.
    pub(crate) fn new(dir: &ZkPath) -> Self {
        Listing { dir: dir.clone(), names: Vec::new(), unknown: Vec::new(), other_recipe: None }
    }
}

/// The contender for which a listing is judged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnNode<'a> {
    pub(crate) name: &'a str,
    pub(crate) czxid: i64,
    pub(crate) layout: Layout,
    pub(crate) role: LockRole,
}

impl<'a> OwnNode<'a> {
    pub(crate) fn of(waiter: &'a Waiter, layout: Layout, role: LockRole) -> Self {
        OwnNode { name: waiter.path.name(), czxid: waiter.stat.czxid, layout, role }
    }
}

/// What a contender does after a listing.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It has no contender to wait for.
    Hold,
    /// It waits for `nearest`, the last of the `ahead` contenders before it.
    WaitFor { nearest: String, ahead: usize },
    /// It is first among the known names, but waits for this older node, which may hold the lock.
    WaitForUnknown(UnknownContender),
    /// It cannot share this directory, for this reason.
    Refuse(String),
    /// Its node is gone.
    Missing,
}

/// Returns what the contender `own` of a lock or an election does after `listing`.
pub(crate) fn judge(own: OwnNode<'_>, listing: &Listing) -> Verdict {
    match (queue_position(&listing.names, own.name, own.role), refusal(own, listing)) {
        (QueuePosition::Missing, _) => Verdict::Missing,
        (_, Some(why)) => Verdict::Refuse(why),
        (QueuePosition::Behind(nearest, ahead), None) => Verdict::WaitFor { nearest, ahead },
        (QueuePosition::First, None) => {
            older_unknown(own, listing).cloned().map_or(Verdict::Hold, Verdict::WaitForUnknown)
        }
    }
}

/// Explains why `own` cannot share the directory. A semaphore needs only this part of [`judge`].
pub(crate) fn refusal(own: OwnNode<'_>, listing: &Listing) -> Option<String> {
    let other_recipe = listing.other_recipe.clone().or_else(|| shard_lock_refusal(&listing.names));
    if other_recipe.is_some() || own.layout != Layout::Native {
        return other_recipe;
    }
    let sequence = i32::try_from(number_of(own.name)?).ok()?;
    let older = listing.names.iter().filter_map(|name| {
        let age = distance(foreign_sequence(own.role, name)?, sequence);
        (age > 0).then_some((age, name.as_str()))
    });
    // The advice for an unknown name would not be safe beside a known one.
    let oldest = older.max().map(|(_, name)| name);
    let name = oldest.or_else(|| Some(older_unknown(own, listing)?.path.name()))?;
    let is_topo =
        ContenderName::of_contender(name).is_some_and(|it| it.names == Layout::VitessTopo);
    // No lock can have that layout in this directory.
    let advice = if is_topo && listing.dir.name() != LOCKS {
        "and is named like a candidate of Vitess; use an election with the vitess-topo layout, or choose another path"
            .into()
    } else {
        advice(own.role, name)
    };
    Some(format!("{} is ahead, {advice}", listing.dir.child(name)))
}

/// Returns the number of the contender `name`, if that name is known, and not the default name of the recipe of `role`.
fn foreign_sequence(role: LockRole, name: &str) -> Option<i32> {
    if let Some(permit) = PermitName::parse(name) {
        return (permit.is_bare || role != LockRole::Permits).then_some(permit.sequence);
    }
    let other = ContenderName::of_contender(name)?;
    let shares_queue = other.names == Layout::Native && other.role.recipe() == role.recipe();
    (!shares_queue).then_some(other.sequence)
}

fn older_unknown<'a>(own: OwnNode<'_>, listing: &'a Listing) -> Option<&'a UnknownContender> {
    listing.unknown.iter().rfind(|one| one.is_before(own.name, Some(own.czxid)))
}

/// Says whose node `name` is, and how a client with this `role` can share the path with it.
pub(crate) fn advice(role: LockRole, name: &str) -> String {
    if PermitName::parse(name).is_some() {
        return match role {
            LockRole::Permits => {
                "and belongs to a semaphore of an older zkcells; stop its clients first"
            }
            _ => "and belongs to a semaphore; take one of its permits, or choose another path",
        }
        .into();
    }
    let Some(other) = ContenderName::of_contender(name) else {
        let remedy = remedy(role, Layout::Curator, LockRole::Lock);
        return format!(
            "and has an unknown name; {remedy} if its client waits for all numbered nodes, or else choose another path"
        );
    };
    match other.names {
        Layout::Native if (role, other.role) == (LockRole::Leader, LockRole::Leader) => {
            "and has the default name; choose the default layout".into()
        }
        Layout::Native => format!("and belongs to {}; choose another path", other.role.recipe()),
        layout => {
            let remedy = remedy(role, layout, other.role);
            format!("and belongs to a lock or an election with the names of {layout}; {remedy}")
        }
    }
}

/// Returns how a client with the role `own` can queue with a contender that has this `layout` and the role `other`.
fn remedy(own: LockRole, layout: Layout, other: LockRole) -> String {
    use LockRole::{Leader, Lock, Permits, Reader, Writer};
    match (own, layout, other) {
        // No election has these names directly below its path.
        (Leader, Layout::Vitess, _) | (Leader, _, Reader | Writer) => {
            "no election has that name, so choose another path".into()
        }
        (Lock | Permits, Layout::Curator, Reader | Writer) => {
            "take a read-write lock with the curator layout".into()
        }
        (Reader | Writer, Layout::Kazoo, _) => {
            "choose the kazoo layout, and use WriteLock in Kazoo, whose Lock ignores readers".into()
        }
        (Reader | Writer, Layout::Vitess, _) => {
            "choose the zksync layout, or take a plain lock with the vitess layout".into()
        }
        (Lock | Leader, ..)
        | (Reader | Writer, Layout::Zksync, _)
        | (Reader | Writer, Layout::Curator, Reader | Writer) => {
            format!("choose the {layout} layout")
        }
        (Reader | Writer | Permits, ..) => format!("take a plain lock with the {layout} layout"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recipes::common::layouts::node_names::stem;

    fn name(layout: Layout, role: LockRole, sequence: u32) -> String {
        format!("{}{sequence:010}", stem(layout, role, "a").unwrap())
    }

    fn native(sequence: u32) -> String {
        name(Layout::Native, LockRole::Lock, sequence)
    }

    /// Returns the verdict for the contender with the number 5, which is added to `others`.
    fn verdict(layout: Layout, role: LockRole, others: &[String]) -> Verdict {
        let own = name(layout, role, 5);
        let names = [others, std::slice::from_ref(&own)].concat();
        let own = OwnNode { name: &own, czxid: 5, layout, role };
        judge(own, &Listing { names, ..Listing::new(&ZkPath::root()) })
    }

    #[test]
    fn a_contender_waits_for_its_neighbour() {
        let verdict = |others: &[String]| verdict(Layout::Native, LockRole::Lock, others);
        assert_eq!(
            verdict(&[3, 1, 7].map(native)),
            Verdict::WaitFor { nearest: native(3), ahead: 2 }
        );
        assert_eq!(verdict(&[native(7)]), Verdict::Hold);
    }

    #[test]
    fn only_the_default_name_refuses_and_only_behind_an_older_stranger() {
        for (layout, role) in
            [(Layout::Kazoo, LockRole::Reader), (Layout::Native, LockRole::Leader)]
        {
            let older = [name(layout, role, 4)];
            assert!(matches!(
                verdict(Layout::Native, LockRole::Reader, &older),
                Verdict::Refuse(_)
            ));
            assert!(matches!(
                verdict(Layout::Curator, LockRole::Lock, &older),
                Verdict::WaitFor { .. }
            ));
            assert_eq!(
                verdict(Layout::Native, LockRole::Lock, &[name(layout, role, 6)]),
                Verdict::Hold
            );
        }
    }

    #[test]
    fn a_removed_contender_is_reported_as_missing() {
        let own =
            OwnNode { name: &native(5), czxid: 5, layout: Layout::Native, role: LockRole::Lock };
        let names = vec![name(Layout::Kazoo, LockRole::Lock, 4)];
        assert_eq!(
            judge(own, &Listing { names, ..Listing::new(&ZkPath::root()) }),
            Verdict::Missing
        );
    }
}
