//! The metadata of a node.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The metadata of a node: ZooKeeper's `Stat`.
///
/// Transaction ids (`…zxid`) and times compare within one cell only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[doc(alias = "ZkStat")]
pub struct Stat {
    /// The transaction that created the node.
    pub czxid: i64,
    /// The transaction that last set its data.
    pub mzxid: i64,
    /// When it was created, in milliseconds since 1970 by the server's clock.
    pub ctime: i64,
    /// When its data was last set, in milliseconds since 1970 by the server's clock.
    pub mtime: i64,
    /// How often its data was set.
    pub version: i32,
    /// How often its set of children changed.
    pub cversion: i32,
    /// How often its ACL was set.
    pub aversion: i32,
    /// The session that an ephemeral node belongs to; 0 for every other node. (Servers mark
    /// containers and TTL nodes here, but do not show it.)
    ///
    /// JSON has it in hexadecimal, because many readers round such large numbers.
    #[serde(serialize_with = "hexadecimal", deserialize_with = "from_hexadecimal")]
    #[doc(alias = "EphemeralOwner")]
    pub ephemeral_owner: i64,
    /// The length of its data in bytes.
    #[doc(alias = "DataLength")]
    pub data_length: i32,
    /// How many children it has.
    #[doc(alias = "NumChildren")]
    pub num_children: i32,
    /// The transaction that last created or deleted a child.
    pub pzxid: i64,
}

impl Stat {
    /// The size of the data.
    #[doc(hidden)]
    pub fn data_bytes(&self) -> usize {
        self.data_length.unsigned_abs() as usize
    }

    /// A generous size for the names of the children, whose lengths no stat shows.
    #[doc(hidden)]
    pub fn names_bytes(&self) -> usize {
        const NAME_BYTES: usize = 4 * 1024;
        (self.num_children.unsigned_abs() as usize).saturating_mul(NAME_BYTES)
    }

    /// Whether two stats of one path show the same node with the same ACL.
    #[doc(hidden)]
    pub fn has_acl_version_of(&self, other: &Stat) -> bool {
        (self.czxid, self.aversion) == (other.czxid, other.aversion)
    }

    /// The number that the next sequential child gets: how many children were ever created.
    ///
    /// On ClickHouse Keeper it is only an upper bound, because setting a child raises `cversion`, too.
    pub fn next_sequence(&self) -> u32 {
        // `cversion` counts creations and deletions, and may have wrapped around.
        self.cversion.wrapping_add(self.num_children).cast_unsigned() / 2
    }

    /// How many more children get a sequence number of their own.
    ///
    /// At 0, servers repeat numbers, and a new child no longer changes `pzxid`.
    pub fn sequences_left(&self) -> u32 {
        i32::MAX.unsigned_abs() - self.next_sequence()
    }

    /// Whether the node has gained or lost a child since it had the stat `before`.
    #[doc(hidden)]
    pub fn has_other_children_than(&self, before: &Stat) -> bool {
        // A deletion always changes `pzxid`, and creates alone always change the count.
        self.pzxid != before.pzxid || self.num_children != before.num_children
    }

    /// Whether the node is ephemeral: it is deleted when the session that created it ends.
    pub fn is_ephemeral(&self) -> bool {
        self.ephemeral_owner != 0 && !self.is_container()
    }

    /// Whether the server shows the node as a container. ClickHouse Keeper does, ZooKeeper never.
    pub fn is_container(&self) -> bool {
        self.ephemeral_owner == i64::MIN
    }

    /// [`ctime`](Self::ctime) as a time.
    #[doc(alias = "CTime")]
    pub fn created(&self) -> SystemTime {
        time(self.ctime)
    }

    /// [`mtime`](Self::mtime) as a time.
    #[doc(alias = "MTime")]
    pub fn modified(&self) -> SystemTime {
        time(self.mtime)
    }
}

fn hexadecimal<S: Serializer>(session: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{session:#x}"))
}

fn from_hexadecimal<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse_id(&text).ok_or_else(|| de::Error::custom("expected a session id such as 0x1f"))
}

/// Parses a session id or a zxid as servers print it: `0x`, and hexadecimal digits.
///
/// ```
/// use zkcells_wire::parse_id;
/// assert_eq!(["0x1f", "0xffffffffffffffff", "1f"].map(parse_id), [Some(31), Some(-1), None]);
/// ```
pub fn parse_id(text: &str) -> Option<i64> {
    let digits = text.strip_prefix("0x").or(text.strip_prefix("0X"))?;
    let id = u64::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'))?;
    Some(id.cast_signed())
}

fn time(millis: i64) -> SystemTime {
    let distance = Duration::from_millis(millis.unsigned_abs());
    let time = if millis < 0 {
        SystemTime::UNIX_EPOCH.checked_sub(distance)
    } else {
        SystemTime::UNIX_EPOCH.checked_add(distance)
    };
    time.unwrap_or(SystemTime::UNIX_EPOCH)
}
