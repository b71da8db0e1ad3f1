//! Nodes: data, [`Stat`], ACLs, and options for creating them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use sha1::{Digest as _, Sha1};

pub use zkcells_wire::Stat;

use super::error::{Error, Result};
use super::error_kind::ErrorKind;
use super::path::ZkPath;

/// A node's data together with its [`Stat`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// The data, at most about 1 MiB.
    pub data: Bytes,
    /// Its stat.
    pub stat: Stat,
}

/// The names of a node's children, sorted by their bytes, with the node's [`Stat`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Children {
    /// The names, not paths, in ascending order.
    pub names: Vec<String>,
    /// The stat of the parent.
    pub stat: Stat,
}

impl IntoIterator for Children {
    type Item = String;
    type IntoIter = std::vec::IntoIter<String>;
    fn into_iter(self) -> Self::IntoIter {
        self.names.into_iter()
    }
}

impl<'a> IntoIterator for &'a Children {
    type Item = &'a String;
    type IntoIter = std::slice::Iter<'a, String>;
    fn into_iter(self) -> Self::IntoIter {
        self.names.iter()
    }
}

/// A set of permissions on a node.
///
/// ```
/// use zkcells::Perms;
/// assert!(Perms::ALL.has(Perms::CREATE | Perms::DELETE));
/// assert_eq!((Perms::READ | Perms::ADMIN).to_string(), "r---a");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Perms(u32);

impl Perms {
    /// No permission.
    pub const NONE: Perms = Perms(0);
    /// Read the data and list the children.
    pub const READ: Perms = Perms(1);
    /// Set the data.
    pub const WRITE: Perms = Perms(2);
    /// Create children.
    pub const CREATE: Perms = Perms(4);
    /// Delete children.
    pub const DELETE: Perms = Perms(8);
    /// Set the ACL.
    pub const ADMIN: Perms = Perms(16);
    /// All permissions.
    pub const ALL: Perms = Perms(31);

    /// Permissions from ZooKeeper's bits. Unknown bits are ignored.
    pub const fn from_bits(bits: u32) -> Self {
        Perms(bits & 31)
    }

    /// ZooKeeper's bits.
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// Whether this set includes all of `other`.
    pub const fn has(self, other: Perms) -> bool {
        self.0 & other.0 == other.0
    }
}

impl std::ops::BitOr for Perms {
    type Output = Perms;
    fn bitor(self, other: Perms) -> Perms {
        Perms(self.0 | other.0)
    }
}

impl std::ops::BitAnd for Perms {
    type Output = Perms;
    fn bitand(self, other: Perms) -> Perms {
        Perms(self.0 & other.0)
    }
}

/// Prints as `rwdca`, with `-` for missing permissions, in the order of Vitess's `zk stat`.
impl fmt::Display for Perms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (perm, letter) in [
            (Perms::READ, 'r'),
            (Perms::WRITE, 'w'),
            (Perms::DELETE, 'd'),
            (Perms::CREATE, 'c'),
            (Perms::ADMIN, 'a'),
        ] {
            write!(f, "{}", if self.has(perm) { letter } else { '-' })?;
        }
        Ok(())
    }
}

/// In the order of ZooKeeper's bits.
const PERM_NAMES: [&str; 5] = ["read", "write", "create", "delete", "admin"];

/// Serializes the names of the permissions, such as `["read", "write"]`.
impl Serialize for Perms {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let names = PERM_NAMES.iter().enumerate().filter(|(bit, _)| self.has(Perms(1 << bit)));
        // Binary formats need the length in advance.
        names.map(|(_, name)| name).collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Perms {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut perms = Perms::NONE;
        for name in Vec::<String>::deserialize(deserializer)? {
            let bit = PERM_NAMES.iter().position(|known| *known == name);
            let bit = bit.ok_or_else(|| de::Error::unknown_variant(&name, &PERM_NAMES))?;
            perms = perms | Perms(1 << bit);
        }
        Ok(perms)
    }
}

/// One entry of a node's ACL: an identity and its permissions.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acl {
    /// The authentication scheme: `world`, `auth`, `digest`, `ip`, `sasl`, `x509`.
    pub scheme: String,
    /// The identity, in the format of the scheme.
    pub id: String,
    /// The permissions.
    pub perms: Perms,
}

impl Acl {
    /// An entry for any scheme.
    pub fn new(perms: Perms, scheme: impl Into<String>, id: impl Into<String>) -> Self {
        Acl { perms, scheme: scheme.into(), id: id.into() }
    }

    /// An entry for all clients.
    pub fn world(perms: Perms) -> Self {
        Acl::new(perms, "world", "anyone")
    }

    /// An entry for the creator of the node, with all credentials of the session.
    pub fn creator(perms: Perms) -> Self {
        Acl::new(perms, "auth", "")
    }

    /// An entry for a user with a password.
    ///
    /// ZooKeeper stores `base64(sha1(user:password))` without salt, so a client that can read the hash can
    /// try to guess the password.
    ///
    /// ```
    /// use zkcells::{Acl, Perms};
    /// let acl = Acl::digest(Perms::ALL, "super", "test");
    /// assert_eq!(acl.id, "super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
    /// ```
    pub fn digest(perms: Perms, user: &str, password: &str) -> Self {
        let hash = STANDARD.encode(Sha1::digest(format!("{user}:{password}")));
        Acl::new(perms, "digest", format!("{user}:{hash}"))
    }

    /// Whether the server has hidden the password hash, as it does from clients without `ADMIN`.
    ///
    /// A write of such an entry fails with `InvalidAcl`, because no password matches it.
    pub fn is_hidden(&self) -> bool {
        self.scheme == "digest" && self.id.ends_with(":x")
    }

    /// Whether both entries are for the same clients. If a hash [is hidden](Self::is_hidden), only users are compared.
    ///
    /// ```
    /// use zkcells::{Acl, Perms};
    /// let listed = Acl::new(Perms::READ, "digest", "alice:x");
    /// assert!(listed.is_hidden() && listed.is_same_identity(&Acl::digest(Perms::ALL, "alice", "secret")));
    /// ```
    pub fn is_same_identity(&self, other: &Acl) -> bool {
        if self.is_hidden() || other.is_hidden() {
            return self.scheme == other.scheme
                && self.id.split(':').next() == other.id.split(':').next();
        }
        (&self.scheme, &self.id) == (&other.scheme, &other.id)
    }

    /// The entry in the notation that [`FromStr`] parses: `world:anyone:rwcda`.
    ///
    /// A digest hash that is not SHA-1 gets the prefix `hash=`.
    pub fn notation(&self) -> String {
        let perms = self.perms.to_string().replace('-', "");
        let id = match self.unusual_hash() {
            Some((user, hash)) => format!("{user}:{HASH_PREFIX}{hash}"),
            None => self.id.clone(),
        };
        format!("{}:{id}:{}", self.scheme, if perms.is_empty() { "-" } else { &perms })
    }

    /// Returns the user and the hash of a digest entry, unless the hash is hidden or has SHA-1's format.
    fn unusual_hash(&self) -> Option<(&str, &str)> {
        let (user, hash) = self.id.split_once(':')?;
        let is_sha1 = STANDARD.decode(hash).is_ok_and(|hash| hash.len() == Sha1::output_size());
        (self.scheme == "digest" && !is_sha1 && !self.is_hidden()).then_some((user, hash))
    }

    /// The ACL that gives all permissions to all clients.
    pub fn open() -> Vec<Acl> {
        vec![Acl::world(Perms::ALL)]
    }
}

/// Parses the notation of `zkCli.sh`: `world:anyone:cdrwa`, `auth::rw`, `digest:alice:<hash>:r`.
///
/// The hash is SHA-1 in Base64. For servers with another `digestAlg`, write `digest:alice:hash=<hash>:r`,
/// because such hashes look like generated passwords.
///
/// ```
/// use zkcells::{Acl, Perms};
/// let acl: Acl = "ip:10.0.0.0/8:r".parse()?;
/// assert_eq!(acl, Acl::new(Perms::READ, "ip", "10.0.0.0/8"));
/// # Ok::<(), zkcells::Error>(())
/// ```
impl FromStr for Acl {
    type Err = Error;

    /// # Errors
    ///
    /// `InvalidAcl`, also for a password in place of a hash, which would lock everyone out. The error
    /// contains no password.
    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (who, letters) = text.rsplit_once(':')?;
            let (scheme, id) = who.split_once(':')?;
            let mut perms = Perms::NONE;
            for letter in letters.chars().filter(|letter| *letter != '-') {
                // In the order of ZooKeeper's bits.
                perms = perms | Perms::from_bits(1 << "rwcda".find(letter)?);
            }
            // Servers ignore the id of `auth`, where many guides put a password.
            let id = if scheme == "auth" { "" } else { id };
            (!scheme.is_empty() && !letters.is_empty()).then(|| Acl::new(perms, scheme, id))
        };
        let why = match parse() {
            None => "expected SCHEME:ID:PERMISSIONS with letters of cdrwa, such as world:anyone:r",
            Some(entry) if entry.is_hidden() => {
                "x is not a hash; servers show it to clients without `a`"
            }
            Some(entry) => {
                let Some((user, hash)) = entry.unusual_hash() else { return Ok(entry) };
                if let Some(hash) = hash.strip_prefix(HASH_PREFIX) {
                    return Ok(Acl::new(entry.perms, "digest", format!("{user}:{hash}")));
                }
                "expected the SHA-1 of user:password in Base64 (or hash=BASE64 for another algorithm), \
                 not the password"
            }
        };
        Err(Error::new("acl", without_password(text), ErrorKind::InvalidAcl).with_detail(why))
    }
}

/// Marks a digest hash that is not SHA-1 in the notation of an [`Acl`].
const HASH_PREFIX: &str = "hash=";

/// Returns the ACL entry `text` for a message, without the part that may be a password.
pub(crate) fn without_password(text: &str) -> String {
    let text = match text.splitn(3, ':').collect::<Vec<_>>()[..] {
        [scheme, user, _] if !matches!(scheme, "world" | "ip") => format!("{scheme}:{user}:***"),
        _ => text.into(),
    };
    text.escape_debug().take(200).collect()
}

/// Prints as `world:anyone rwdca`.
impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{} {}", self.scheme, self.id, self.perms)
    }
}

/// Vitess's permissions for nodes with children: all.
pub const PERM_DIRECTORY: Perms = Perms::ALL;
/// Vitess's permissions for nodes without children: `READ`, `WRITE` and `ADMIN`.
pub const PERM_FILE: Perms = Perms(1 | 2 | 16);

/// Whether `acl` is the ACL of a directory in Vitess's sense: every entry has [`PERM_DIRECTORY`].
///
/// True for an empty ACL.
#[doc(alias = "IsDirectory")]
pub fn is_directory(acl: &[Acl]) -> bool {
    acl.iter().all(|entry| entry.perms == PERM_DIRECTORY)
}

/// The lifetime of a node, and whether it is sequential.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// Exists until it is deleted.
    #[default]
    Persistent,
    /// Like [`Persistent`](Mode::Persistent); the server appends a number of ten digits to the
    /// name.
    PersistentSequential,
    /// Exists until it is deleted or its session ends.
    Ephemeral,
    /// Like [`Ephemeral`](Mode::Ephemeral); the server appends a number to the name.
    EphemeralSequential,
    /// Exists until its last child is deleted. Servers check that about once a minute.
    Container,
    /// Exists until it has been unchanged and without children for this long, in whole
    /// milliseconds.
    ///
    /// Fails with `Unsupported` unless the servers allow it (`zookeeper.extendedTypesEnabled`).
    Ttl(Duration),
    /// Like [`Ttl`](Mode::Ttl); the server appends a number to the name.
    TtlSequential(Duration),
}

impl Mode {
    /// Whether the server appends a number to the name.
    pub fn is_sequential(self) -> bool {
        matches!(
            self,
            Mode::PersistentSequential | Mode::EphemeralSequential | Mode::TtlSequential(_)
        )
    }

    /// Whether the node is deleted when its session ends.
    pub fn is_ephemeral(self) -> bool {
        matches!(self, Mode::Ephemeral | Mode::EphemeralSequential)
    }

    /// Fails if this mode does not suit `op`, which also succeeds if `path` exists already.
    pub(crate) fn check_for_existing(self, op: &'static str, path: &ZkPath) -> Result<()> {
        let why = if self.is_sequential() {
            "each sequential node gets a new name; use create"
        } else if self.is_ephemeral() {
            "an ephemeral node may exist already, and end with another session; use create or a PidNode"
        } else {
            return Ok(());
        };
        Err(Error::new(op, path, ErrorKind::BadArguments).with_detail(why))
    }

    /// The TTL, if any.
    pub fn ttl(self) -> Option<Duration> {
        match self {
            Mode::Ttl(ttl) | Mode::TtlSequential(ttl) => Some(ttl),
            _ => None,
        }
    }
}

/// Options for creating a node: [`Mode`] and ACL.
///
/// A [`Mode`] converts to options with the default ACL of the connection
/// ([`SessionOptions::with_acl`](crate::SessionOptions::with_acl)).
///
/// ```
/// use zkcells::{Acl, CreateOptions, Mode, Perms};
/// let options = CreateOptions::from(Mode::Ephemeral).with_acl([Acl::world(Perms::READ)]);
/// assert_eq!(options.acl[0].perms, Perms::READ);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreateOptions {
    /// The lifetime and naming.
    pub mode: Mode,
    /// The ACL. An empty list stands for the default of the connection.
    pub acl: Vec<Acl>,
    /// A unique string in the node's name or data. See [`with_id`](Self::with_id).
    pub id: Option<Arc<str>>,
    /// Whether the create is refused unless its ACL is private. Only the connection knows its default ACL.
    pub(crate) must_be_private: bool,
}

impl CreateOptions {
    /// Declares that the node's name or data contains `id`, and no other node does.
    ///
    /// If the reply to the create is lost, the connection recognizes the node by its id, so the call usually succeeds.
    /// It fails with `OutcomeUnknown`, and creates no second node, if the node is missing and its parent has changed,
    /// because another client may have deleted the node. It also fails that way if the id is in the node's data, and
    /// that data has changed. [`ZkConn`](crate::ZkConn#lost-replies) lists the other cases.
    #[must_use]
    pub fn with_id(mut self, id: impl Into<Arc<str>>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets the ACL.
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Whether anonymous clients may neither write the node, nor create or delete its children.
    pub(crate) fn is_private(&self) -> bool {
        let writes = Perms::WRITE | Perms::CREATE | Perms::DELETE | Perms::ADMIN;
        let is_open = |entry: &Acl| entry.scheme == "world" && entry.perms & writes != Perms::NONE;
        !self.acl.is_empty() && !self.acl.iter().any(is_open)
    }
}

impl Default for CreateOptions {
    fn default() -> Self {
        Mode::Persistent.into()
    }
}

impl From<Mode> for CreateOptions {
    fn from(mode: Mode) -> Self {
        CreateOptions { mode, acl: Vec::new(), id: None, must_be_private: false }
    }
}

impl From<&CreateOptions> for CreateOptions {
    fn from(options: &CreateOptions) -> Self {
        options.clone()
    }
}

/// The version that a write expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Version {
    /// Any version.
    Any,
    /// Exactly this version; otherwise the write fails with `BadVersion`.
    ///
    /// Versions turn negative after 2³¹ writes, and eventually pass through -1, which servers read as "any version". So
    /// `Exact(-1)` has special rules:
    ///
    /// - A set or a delete is sent as a transaction, which keeps it conditional.
    /// - The set also needs the permission `READ`.
    /// - The delete also needs `WRITE`, and watches see a change of data before the deletion.
    /// - A check or an ACL change fails with `BadArguments`.
    Exact(i32),
}

impl Version {
    /// The version that a request cannot name.
    pub(crate) const MINUS_ONE: Version = Version::Exact(-1);

    /// ZooKeeper's number; -1 for any.
    pub fn number(self) -> i32 {
        match self {
            Version::Any => -1,
            Version::Exact(version) => version,
        }
    }

    /// Whether a node with `version` is accepted.
    pub fn allows(self, version: i32) -> bool {
        match self {
            Version::Any => true,
            Version::Exact(expected) => expected == version,
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Version::Any => f.write_str("any"),
            Version::Exact(version) => write!(f, "{version}"),
        }
    }
}

#[doc(hidden)] // SemVer does not cover `zkcells-wire`.
impl From<Acl> for zkcells_wire::Acl {
    fn from(acl: Acl) -> Self {
        Self { perms: acl.perms.bits().cast_signed(), scheme: acl.scheme, id: acl.id }
    }
}

#[doc(hidden)] // SemVer does not cover `zkcells-wire`.
impl From<zkcells_wire::Acl> for Acl {
    fn from(acl: zkcells_wire::Acl) -> Self {
        Acl::new(Perms::from_bits(acl.perms.cast_unsigned()), acl.scheme, acl.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vitess_permission_sets() {
        assert_eq!(PERM_DIRECTORY.bits(), 31);
        assert_eq!(PERM_FILE.bits(), 19);
        assert!(is_directory(&[]));
        assert!(is_directory(&Acl::open()));
        assert!(!is_directory(&[Acl::world(Perms::ALL), Acl::world(PERM_FILE)]));
    }

    #[test]
    fn stats_and_acls_survive_json() {
        // Servers with an id above 127 have negative session ids.
        let stat = Stat { ephemeral_owner: i64::MIN + 7, version: 3, ..Stat::default() };
        let acl: Vec<_> = (0..32).map(|bits| Acl::world(Perms::from_bits(bits))).collect();
        let json = serde_json::to_string(&(stat, &acl)).unwrap();
        assert_eq!(serde_json::from_str::<(Stat, Vec<Acl>)>(&json).unwrap(), (stat, acl));
        assert!(serde_json::from_str::<Perms>(r#"["all"]"#).is_err());
    }
}
