//! An *unwritten* node is empty and has never been set, as a lock or a child's create leaves it.
//!
//! The first write of a `TypedNode` takes it as missing, so its ACL must be the one that a create would have set.

use crate::conn::{Conn, ConnExt as _};
use crate::model::{Acl, Error, ErrorKind, Identity, Result, Stat, ZkPath};

pub(super) fn is_unwritten(stat: &Stat) -> bool {
    stat.data_length <= 0 && stat.version == 0 && !stat.is_ephemeral()
}

/// Identifies the ACL of a node: its `czxid` and its `aversion`.
pub(super) type AclVersion = (i64, i32);

/// Checks that the node at `path` has the ACL `wanted`, and returns the version of that ACL.
///
/// # Errors
///
/// `InvalidAcl` if it has another ACL, and the errors of `acl` and `who_am_i`.
pub(super) async fn check_acl(
    conn: &dyn Conn,
    path: &ZkPath,
    wanted: &[Acl],
) -> Result<AclVersion> {
    let (stored, stat) = conn.acl(path).await?;
    let mut creators = Vec::new();
    if wanted.iter().any(|entry| entry.scheme == "auth") {
        creators = conn.who_am_i(path).await?;
    }
    let is_wanted = |one: &Acl| wanted.iter().any(|entry| stands_for(entry, one, &creators));
    let is_stored = |entry: &Acl| stored.iter().any(|one| stands_for(entry, one, &creators));
    if stored.iter().all(is_wanted) && wanted.iter().all(is_stored) {
        return Ok((stat.czxid, stat.aversion));
    }
    let why = "the ACL of this empty node differs from with_acl; set that ACL first";
    Err(Error::new("", path, ErrorKind::InvalidAcl).with_detail(why))
}

/// Whether servers would store `entry` as `stored` for these `creators`, as far as a hidden hash shows that.
fn stands_for(entry: &Acl, stored: &Acl, creators: &[Identity]) -> bool {
    // An `ip` identity is not authenticated, so `auth` leaves it out.
    let is_creator =
        |it: &Identity| it.scheme != "ip" && it.scheme == stored.scheme && it.user == user(stored);
    entry.perms == stored.perms
        && match &*entry.scheme {
            "auth" => creators.iter().any(is_creator),
            scheme if stored.is_hidden() => scheme == "digest" && user(entry) == user(stored),
            _ => entry == stored,
        }
}

/// Returns the id of `entry` without the hash of a password.
fn user(entry: &Acl) -> &str {
    let split = entry.id.split_once(':').filter(|_| entry.scheme == "digest");
    split.map_or(&entry.id, |(user, _)| user)
}
