//! Builds, parses and orders the names of lock nodes, in the formats of Vitess, Curator, Kazoo and zksync.
//!
//! `LockNames` selects a format. `queue_position` finds the node that a contender must wait for.

use std::fmt;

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

/// The system whose node names a lock uses.
///
/// Clients of that system and of this crate are mutually exclusive on a shared path. A contender waits for
/// nodes with any of these names, whichever it uses itself. Kazoo and Curator do not: they acquire the lock
/// despite a holder whose name they do not recognize.
///
/// Without `with_names`, a contender therefore adopts the names of the contenders that it finds, keeps them for
/// later acquires, and logs a warning. If no name is visible to all of them, it fails with `BadArguments`. **An
/// empty queue does not show who else uses it, so always call `with_names` for a shared path.** Explicitly
/// chosen names are never changed; mixed names are then only logged.
///
/// An ephemeral child with any other name that ends in ten digits counts as an exclusive holder, if it is older than
/// the contender's node. Its client may not wait for this crate's nodes in turn. Such children cost one more round
/// trip, even if they are persistent. A child whose stat this session may not read is assumed to be ephemeral, and
/// its number gives its age. So an unreadable persistent child can block the lock until it is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockNames {
    /// `lock-0000000007`, as in Vitess's old package `go/zk`, and in menagerie. If clients of that package use the
    /// directory, it must not have other children: they wait for any name that sorts before their own. Today's Vitess
    /// does not wait for these names; see [`VitessTopo`](Self::VitessTopo).
    #[default]
    Vitess,
    /// `_c_2f0c…-lock-0000000007`, as in Curator's `InterProcessMutex` and `LeaderSelector`, and in
    /// go-zookeeper's lock.
    Curator,
    /// `_c_2f0c…-latch-0000000007`, as in Curator's `LeaderLatch`, with which Spark and Flink elect their
    /// leaders. It has no readers. Keep other children out of the directory: Curator waits for any child whose
    /// name sorts before a digit.
    CuratorLatch,
    /// `2f0c…__lock__0000000007`, as in Kazoo's `Lock` and `Election`. Kazoo's clients do not create a
    /// deleted directory again, so this crate creates it as persistent. In Kazoo 2.11, `Lock` ignores the
    /// readers of an [`RwLock`](crate::recipes::RwLock), and `WriteLock` waits for them.
    Kazoo,
    /// `_c_2f0c…-write-0000000007`, as in the write side of zksync's `RWMutex`. If its clients use the
    /// directory, it must not have other children: they fail on them.
    Zksync,
    /// `0000000007`, as in `zk2topo`, the topology server of today's Vitess. The path of its lock is the child `locks`
    /// of a keyspace or a shard. Its `TryLock` fails while that directory exists, so the last contender to leave
    /// deletes a directory of that name, if its data version is 0, even if it was created with data. Only
    /// ephemeral nodes count as contenders.
    VitessTopo,
}

impl LockNames {
    /// The name of the system in lower case, such as `curator-latch`.
    pub fn name(self) -> &'static str {
        match self {
            LockNames::Vitess => "vitess",
            LockNames::Curator => "curator",
            LockNames::CuratorLatch => "curator-latch",
            LockNames::Kazoo => "kazoo",
            LockNames::Zksync => "zksync",
            LockNames::VitessTopo => "vitess-topo",
        }
    }

    /// Whether a name has a random id. Otherwise the data needs one, so that the node is found after a lost reply.
    pub(crate) fn has_id(self) -> bool {
        !matches!(self, LockNames::Vitess | LockNames::VitessTopo)
    }
}

/// The kind of access that a contender requests. It decides the node name and which contenders to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockRole {
    /// A lock without readers.
    Lock,
    Reader,
    Writer,
}

impl LockRole {
    pub(crate) fn mode(self) -> LockMode {
        if self == LockRole::Reader { LockMode::Shared } else { LockMode::Exclusive }
    }

    /// Whether it waits for an earlier contender with this name.
    pub(crate) fn waits_for(self, name: &ContenderName<'_>) -> bool {
        self != LockRole::Reader || name.mode == LockMode::Exclusive
    }
}

/// All name formats: system, role, the text before the id (`None` without an id), and the text before the
/// number. A system without a `Writer` row uses its `Lock` row for writers.
const FORMATS: &[(LockNames, LockRole, Option<&str>, &str)] = &[
    (LockNames::Vitess, LockRole::Lock, None, "lock-"),
    (LockNames::Curator, LockRole::Lock, Some("_c_"), "-lock-"),
    (LockNames::CuratorLatch, LockRole::Lock, Some("_c_"), "-latch-"),
    (LockNames::Kazoo, LockRole::Lock, Some(""), "__lock__"),
    (LockNames::Zksync, LockRole::Lock, Some("_c_"), "-write-"),
    (LockNames::Zksync, LockRole::Reader, Some("_c_"), "-read-"),
    (LockNames::Kazoo, LockRole::Reader, Some(""), "__rlock__"),
    (LockNames::Curator, LockRole::Writer, Some("_c_"), "-__WRIT__"),
    (LockNames::Curator, LockRole::Reader, Some("_c_"), "-__READ__"),
    (LockNames::VitessTopo, LockRole::Lock, None, ""),
];

/// The parts of the name of a contender's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContenderName<'a> {
    pub(crate) names: LockNames,
    pub(crate) role: LockRole,
    pub(crate) mode: LockMode,
    /// The random id in the name, if the system uses one.
    pub(crate) id: Option<&'a str>,
    pub(crate) sequence: i32,
}

impl<'a> ContenderName<'a> {
    /// Parses the name of any node; `None` unless the name alone shows a contender, which a bare number does not.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        Self::of_contender(name).filter(|name| name.names != LockNames::VitessTopo)
    }

    /// Parses the name of a node that is known to be a contender; `None` if the name is in no known format.
    pub(crate) fn of_contender(name: &'a str) -> Option<Self> {
        FORMATS.iter().find_map(|(names, role, head, stem)| {
            let (before, sequence) =
                if stem.is_empty() { ("", name) } else { name.rsplit_once(stem)? };
            let id = match head {
                None => before.is_empty().then_some(None)?,
                Some(head) => Some(before.strip_prefix(head).filter(|id| !id.is_empty())?),
            };
            let names = *names;
            let mode = role.mode();
            let role = *role;
            Some(ContenderName { names, role, mode, id, sequence: sequence_of(sequence)? })
        })
    }
}

/// Servers print numbers as `%010d`, so numbers after the overflow have a minus sign.
pub(crate) fn sequence_of(text: &str) -> Option<i32> {
    (text.len() >= 10 && !text.starts_with('+')).then(|| text.parse().ok())?
}

/// The name of a contender's node without its number, with `id` if the system uses one. `None` if `role` is
/// `Reader` or `Writer`, and the system has no read-write lock.
pub(crate) fn stem(names: LockNames, role: LockRole, id: &str) -> Option<String> {
    let form = |role| FORMATS.iter().find(|form| (form.0, form.1) == (names, role));
    let (.., head, stem) = match role {
        LockRole::Writer => {
            form(LockRole::Reader).and(form(LockRole::Writer).or(form(LockRole::Lock)))?
        }
        role => form(role)?,
    };
    Some(head.map_or_else(|| stem.to_string(), |head| format!("{head}{id}{stem}")))
}

/// A random id in the format of `names`. Curator expects a UUID of 36 characters.
pub(crate) fn random_id_for(names: LockNames) -> String {
    match names {
        LockNames::Curator | LockNames::CuratorLatch => uuid::Uuid::new_v4().to_string(),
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
            ("lock-0000000007", LockNames::Vitess, LockMode::Exclusive),
            (
                "_c_01234567-89ab-cdef-0123-456789abcdef-lock-0000000007",
                LockNames::Curator,
                LockMode::Exclusive,
            ),
            (
                "_c_01234567-89ab-cdef-0123-456789abcdef-latch-0000000007",
                LockNames::CuratorLatch,
                LockMode::Exclusive,
            ),
            (
                "_c_01234567-89ab-cdef-0123-456789abcdef-__READ__0000000007",
                LockNames::Curator,
                LockMode::Shared,
            ),
            (
                "0123456789abcdef0123456789abcdef__lock__0000000007",
                LockNames::Kazoo,
                LockMode::Exclusive,
            ),
            (
                "0123456789abcdef0123456789abcdef__rlock__0000000007",
                LockNames::Kazoo,
                LockMode::Shared,
            ),
            (
                "_c_0123456789abcdef0123456789abcdef-write-0000000007",
                LockNames::Zksync,
                LockMode::Exclusive,
            ),
            (
                "_c_0123456789abcdef0123456789abcdef-read-0000000007",
                LockNames::Zksync,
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
            LockNames::Vitess,
            LockNames::Curator,
            LockNames::CuratorLatch,
            LockNames::Kazoo,
            LockNames::Zksync,
        ] {
            for role in [LockRole::Lock, LockRole::Reader, LockRole::Writer] {
                let id = random_id_for(names);
                let Some(stem) = stem(names, role, &id) else {
                    assert_ne!(role, LockRole::Lock);
                    assert!(matches!(names, LockNames::Vitess | LockNames::CuratorLatch));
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
