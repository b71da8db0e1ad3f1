//! Builds, parses and orders the names of contenders for locks and semaphores, in the formats of each library.
//!
//! `Layout` selects a format. `queue_position` finds the node that a contender must wait for.

use std::fmt;

use super::layout::Layout;

/// The directory of the holders and the first waiter of Curator's semaphore.
pub(crate) const CURATOR_LEASES: &str = "leases";
/// The directory of the mutex of Curator's semaphore.
pub(crate) const CURATOR_MUTEX: &str = "locks";

/// The directory of the candidates of an election in `Layout::Vitess`.
pub(crate) const CANDIDATES: &str = "candidates";
/// The child of an election that describes its leader.
pub(crate) const LEADER: &str = "leader";

/// The start of each default name. [`Layout`] explains it.
const NATIVE_HEAD: &str = "!lock-!latch-!__WRIT__!";
/// The text between the id and the number of each default name. Kazoo waits for nodes that have it.
const NATIVE_TAIL: &str = "__lock__";

/// Whether a lock has one holder or several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockMode {
    /// One holder.
    Exclusive,
    /// Any number of readers.
    Shared,
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LockMode::Exclusive => "exclusive",
            LockMode::Shared => "shared",
        })
    }
}

impl Layout {
    /// Whether the name of a lock's node has a random id. Otherwise the data needs one, so that the node is found after
    /// a lost reply.
    pub(crate) fn has_id(self) -> bool {
        !matches!(self, Layout::Vitess | Layout::VitessTopo)
    }
}

/// The kind of access that a contender requests. It decides the node name and which contenders to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockRole {
    /// A lock without readers.
    Lock,
    Reader,
    Writer,
    /// A candidate of an election. Only the default name differs from a lock's.
    Leader,
    /// A contender of a semaphore in the default layout, whose name is a [`PermitName`].
    Permits,
}

impl LockRole {
    pub(crate) fn mode(self) -> LockMode {
        if self == LockRole::Reader { LockMode::Shared } else { LockMode::Exclusive }
    }

    /// The recipe that it belongs to, for messages. Default contenders share a queue only within one recipe.
    pub(crate) fn recipe(self) -> &'static str {
        match self {
            LockRole::Lock | LockRole::Reader | LockRole::Writer => "a lock",
            LockRole::Leader => "an election",
            LockRole::Permits => "a semaphore",
        }
    }

    /// Whether it waits for an earlier contender with this name.
    pub(crate) fn waits_for(self, name: &ContenderName<'_>) -> bool {
        self != LockRole::Reader || name.mode == LockMode::Exclusive
    }
}

/// The name formats of other systems: system, role, the text before the id (`None` without an id), and the text before
/// the number. A system without a `Writer` row uses its `Lock` row for writers.
const FORMATS: &[(Layout, LockRole, Option<&str>, &str)] = &[
    (Layout::Vitess, LockRole::Lock, None, "lock-"),
    (Layout::Curator, LockRole::Lock, Some("_c_"), "-lock-"),
    (Layout::CuratorLatch, LockRole::Lock, Some("_c_"), "-latch-"),
    (Layout::Kazoo, LockRole::Lock, Some(""), "__lock__"),
    (Layout::Zksync, LockRole::Lock, Some("_c_"), "-write-"),
    (Layout::Zksync, LockRole::Reader, Some("_c_"), "-read-"),
    (Layout::Kazoo, LockRole::Reader, Some(""), "__rlock__"),
    (Layout::Curator, LockRole::Writer, Some("_c_"), "-__WRIT__"),
    (Layout::Curator, LockRole::Reader, Some("_c_"), "-__READ__"),
    (Layout::VitessTopo, LockRole::Lock, None, ""),
];

/// The parts of the name of a contender's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContenderName<'a> {
    pub(crate) names: Layout,
    pub(crate) role: LockRole,
    pub(crate) mode: LockMode,
    /// The random id in the name, if the system uses one.
    pub(crate) id: Option<&'a str>,
    pub(crate) sequence: i32,
}

impl<'a> ContenderName<'a> {
    /// Parses the name of any node; `None` unless the name alone shows a contender, which a bare number does not.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        Self::of_contender(name).filter(|name| name.names != Layout::VitessTopo)
    }

    /// Parses the name of a node that is known to be a contender; `None` if it is a permit, or in no known format.
    pub(crate) fn of_contender(name: &'a str) -> Option<Self> {
        let Some((role, id, sequence)) = split_native(name) else { return Self::of_foreign(name) };
        let role = match role {
            "write" => LockRole::Lock,
            "read" => LockRole::Reader,
            "lead" => LockRole::Leader,
            _ if PermitName::parse(name).is_some() => return None,
            // A role of a later release counts as a lock of Kazoo.
            _ => return Self::of_foreign(name),
        };
        Some(ContenderName {
            names: Layout::Native,
            role,
            mode: role.mode(),
            id: Some(id),
            sequence,
        })
    }

    fn of_foreign(name: &'a str) -> Option<Self> {
        FORMATS.iter().find_map(|(names, role, head, stem)| {
            let (before, sequence) =
                if stem.is_empty() { ("", name) } else { name.rsplit_once(stem)? };
            let id = match head {
                None if before.is_empty() => None,
                None => return None,
                Some(head) => Some(before.strip_prefix(head).filter(|id| !id.is_empty())?),
            };
            let names = *names;
            let mode = role.mode();
            let role = *role;
            Some(ContenderName { names, role, mode, id, sequence: sequence_of(sequence)? })
        })
    }
}

/// Returns the role, the id and the number of a default name.
fn split_native(name: &str) -> Option<(&str, &str, i32)> {
    let (rest, sequence) = name.strip_prefix(NATIVE_HEAD)?.rsplit_once(NATIVE_TAIL)?;
    let (role, id) = rest.rsplit_once('-')?;
    Some((role, id, sequence_of(sequence)?))
}

/// Returns a default name without its number.
fn native_stem(role: &str, id: &str) -> String {
    format!("{NATIVE_HEAD}{role}-{id}{NATIVE_TAIL}")
}

/// The parts of the name of a native semaphore's contender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PermitName<'a> {
    pub(crate) name: &'a str,
    pub(crate) count: u32,
    pub(crate) sequence: i32,
    /// Whether it is `permits-<count>-<id>-<sequence>`, as the first release writes it. Other libraries ignore that name.
    pub(crate) is_bare: bool,
}

impl<'a> PermitName<'a> {
    /// The name of a node without its number.
    pub(crate) fn stem(count: u32, id: &str) -> String {
        native_stem(&format!("permits-{count}"), id)
    }

    /// Parses the name of a node; `None` if it is not a contender's.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        if let Some((role, _id, sequence)) = split_native(name) {
            let count = role.strip_prefix("permits-")?.parse().ok()?;
            return Some(PermitName { name, count, sequence, is_bare: false });
        }
        let (count, rest) = name.strip_prefix("permits-")?.split_once('-')?;
        let (_id, sequence) = rest.split_once('-')?;
        let sequence = sequence_of(sequence)?;
        Some(PermitName { name, count: count.parse().ok()?, sequence, is_bare: true })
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

/// Whether `name` alone shows a contender of a lock, an election or a native semaphore.
pub(crate) fn is_contender(name: &str) -> bool {
    ContenderName::parse(name).is_some() || PermitName::parse(name).is_some()
}

/// The sequence number in the name of a Curator lease; `None` for other names.
pub(crate) fn curator_lease_number(name: &str) -> Option<i32> {
    sequence_of(name.strip_prefix("_c_")?.rsplit_once("-lease-")?.1)
}

/// Servers print numbers as `%010d`, so numbers after the overflow have a minus sign.
pub(crate) fn sequence_of(text: &str) -> Option<i32> {
    (text.len() >= 10 && !text.starts_with('+')).then(|| text.parse().ok())?
}

/// The name of a contender's node without its number, with `id` if the system uses one. `None` if `role` is
/// `Permits`, or if it is `Reader` or `Writer`, and the system has no read-write lock.
pub(crate) fn stem(names: Layout, role: LockRole, id: &str) -> Option<String> {
    if names == Layout::Native {
        return match role {
            LockRole::Lock | LockRole::Writer => Some(native_stem("write", id)),
            LockRole::Reader => Some(native_stem("read", id)),
            LockRole::Leader => Some(native_stem("lead", id)),
            LockRole::Permits => None,
        };
    }
    let form =
        |wanted| FORMATS.iter().find(|&&(layout, role, ..)| layout == names && role == wanted);
    let (.., head, stem) = match role {
        LockRole::Writer => {
            // Only a system with readers has writers.
            form(LockRole::Reader)?;
            form(LockRole::Writer).or(form(LockRole::Lock))?
        }
        LockRole::Leader => form(LockRole::Lock)?,
        role => form(role)?,
    };
    Some(head.map_or_else(|| stem.to_string(), |head| format!("{head}{id}{stem}")))
}

/// A random id in the format of `names`. Curator expects a UUID of 36 characters.
pub(crate) fn random_id_for(names: Layout) -> String {
    match names {
        Layout::Curator | Layout::CuratorLatch => uuid::Uuid::new_v4().to_string(),
        _ => random_id(),
    }
}

/// A random id, 32 hexadecimal digits.
pub(crate) fn random_id() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

/// How far number `a` is before number `b`: positive if `a` was given first. Negative numbers come after
/// 2147483647.
pub(crate) fn distance(a: i32, b: i32) -> i64 {
    i64::from(b.cast_unsigned()) - i64::from(a.cast_unsigned())
}

/// The position of a contender among the children of its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueuePosition {
    /// This client's node is not listed.
    Missing,
    /// There is no contender to wait for.
    First,
    /// The nearest contender to wait for, and the total number of contenders to wait for.
    Behind(String, usize),
}

/// The position of `own` among `names`, counting the contenders that `role` waits for. Unknown
/// names are ignored. Bare numbers count, so the caller removes the persistent ones.
pub(crate) fn queue_position(names: &[String], own: &str, role: LockRole) -> QueuePosition {
    let Some(mine) = ContenderName::of_contender(own) else { return QueuePosition::Missing };
    if !names.iter().any(|name| name == own) {
        return QueuePosition::Missing;
    }
    let before = names.iter().filter_map(|name| {
        let other = ContenderName::of_contender(name)?;
        let ahead = distance(other.sequence, mine.sequence);
        (ahead > 0 && role.waits_for(&other)).then_some((ahead, name))
    });
    let count = before.clone().count();
    match before.min() {
        None => QueuePosition::First,
        Some((_, nearest)) => QueuePosition::Behind(nearest.clone(), count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_all_systems_are_read() {
        for (name, names, mode) in [
            ("lock-0000000007", Layout::Vitess, LockMode::Exclusive),
            (
                "_c_01234567-89ab-cdef-0123-456789abcdef-lock-0000000007",
                Layout::Curator,
                LockMode::Exclusive,
            ),
            (
                "_c_01234567-89ab-cdef-0123-456789abcdef-latch-0000000007",
                Layout::CuratorLatch,
                LockMode::Exclusive,
            ),
            (
                "_c_01234567-89ab-cdef-0123-456789abcdef-__READ__0000000007",
                Layout::Curator,
                LockMode::Shared,
            ),
            (
                "0123456789abcdef0123456789abcdef__lock__0000000007",
                Layout::Kazoo,
                LockMode::Exclusive,
            ),
            (
                "0123456789abcdef0123456789abcdef__rlock__0000000007",
                Layout::Kazoo,
                LockMode::Shared,
            ),
            (
                "_c_0123456789abcdef0123456789abcdef-write-0000000007",
                Layout::Zksync,
                LockMode::Exclusive,
            ),
            (
                "_c_0123456789abcdef0123456789abcdef-read-0000000007",
                Layout::Zksync,
                LockMode::Shared,
            ),
        ] {
            let read = ContenderName::parse(name).unwrap();
            assert_eq!((read.names, read.mode, read.sequence), (names, mode, 7), "{name}");
        }
    }

    #[test]
    fn own_names_are_parsed() {
        for names in [
            Layout::Native,
            Layout::Vitess,
            Layout::Curator,
            Layout::CuratorLatch,
            Layout::Kazoo,
            Layout::Zksync,
        ] {
            for role in [LockRole::Lock, LockRole::Reader, LockRole::Writer, LockRole::Leader] {
                let id = random_id_for(names);
                let Some(stem) = stem(names, role, &id) else {
                    assert_ne!(role, LockRole::Lock);
                    assert!(matches!(names, Layout::Vitess | Layout::CuratorLatch));
                    continue;
                };
                let name = format!("{stem}0000000012");
                let read = ContenderName::parse(&name).unwrap();
                assert_eq!(
                    (read.names, read.mode, read.sequence),
                    (names, role.mode(), 12),
                    "{name}"
                );
                assert!(read.id.is_none_or(|read| read == id), "{name}");
            }
        }
    }

    #[test]
    fn foreign_names_are_not_contenders() {
        for name in [
            "lock-7",
            "lock-",
            "xlock-0000000007",
            "lock-00000000x7",
            "__lock__0000000007",
            "read-1",
        ] {
            assert_eq!(ContenderName::parse(name), None, "{name}");
        }
    }

    #[test]
    fn numbers_continue_after_the_overflow() {
        let names: Vec<String> = ["lock--2147483648", "lock-2147483646", "lock-2147483647", "x"]
            .map(str::to_owned)
            .into();
        let at = |own: &str| queue_position(&names, own, LockRole::Lock);
        assert_eq!(at("lock-2147483646"), QueuePosition::First);
        assert_eq!(at("lock-2147483647"), QueuePosition::Behind("lock-2147483646".into(), 1));
        assert_eq!(at("lock--2147483648"), QueuePosition::Behind("lock-2147483647".into(), 2));
        assert_eq!(at("lock-0000000001"), QueuePosition::Missing);
    }
}
