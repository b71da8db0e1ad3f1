//! Compares ACLs, so that a copy is never more open than its source.

use zkcells::{Acl, Identity, Perms};
use zkcells_wire::rules::in_network;

/// Whether `acl` protects nothing, because every client may replace it.
pub fn is_open(acl: &[Acl]) -> bool {
    acl.iter().any(|entry| is_world(entry) && entry.perms.has(Perms::ADMIN))
}

/// Whether `acl` hides the data from some client. An empty ACL is unknown, so it counts as private.
pub fn is_private(acl: &[Acl]) -> bool {
    reveals(&Acl::open(), acl)
}

/// Returns which of `READ` and `WRITE` a client gets from `acl` without authenticating. `ADMIN` leads to both.
pub(crate) fn public_access(acl: &[Acl]) -> Perms {
    let perms = if is_open(acl) { Perms::ALL } else { granted(acl, &Acl::world(Perms::NONE)) };
    perms & (Perms::READ | Perms::WRITE)
}

/// Whether `copy` gives some client a permission that `source` does not give it.
pub fn is_more_open(copy: &[Acl], source: &[Acl]) -> bool {
    copy.iter().any(|entry| !granted(source, entry).has(entry.perms))
}

/// Like [`is_more_open`], but ignores `auth` in `new`. It stands for this client, which administers the node anyway.
pub fn admits_others(new: &[Acl], old: &[Acl]) -> bool {
    new.iter().any(|entry| entry.scheme != "auth" && !granted(old, entry).has(entry.perms))
}

/// Whether `copy` lets some client read what `source` hides from it. `ADMIN` leads to `READ`.
pub fn reveals(copy: &[Acl], source: &[Acl]) -> bool {
    let can_read = |perms: Perms| perms & (Perms::READ | Perms::ADMIN) != Perms::NONE;
    copy.iter().any(|entry| can_read(entry.perms) && !can_read(granted(source, entry)))
}

/// Whether the ACL `source` may replace the `existing` ACL of a copy.
///
/// No client may gain a permission, and a protected node must keep an administrator.
pub(crate) fn may_replace(existing: &[Acl], source: &[Acl]) -> bool {
    let has_admin = source.iter().any(|entry| entry.perms.has(Perms::ADMIN));
    is_open(existing) || (has_admin && !is_more_open(source, existing))
}

/// Returns the permissions that `acl` surely gives to the clients of `entry`.
pub(crate) fn granted(acl: &[Acl], entry: &Acl) -> Perms {
    let matching = acl.iter().filter(|other| is_world(other) || other.is_same_identity(entry));
    matching.fold(Perms::NONE, |perms, other| perms | other.perms)
}

/// Returns the permissions that a client with `perms` has, or can give itself.
pub(crate) fn reachable(perms: Perms) -> Perms {
    if perms.has(Perms::ADMIN) { Perms::ALL } else { perms }
}

/// Whether `entry` applies to a session with `identity`. Passwords are not compared.
pub(crate) fn is_for(entry: &Acl, identity: &Identity) -> bool {
    entry.scheme == identity.scheme
        && match &*entry.scheme {
            "digest" => entry.id.split(':').next() == Some(&*identity.user),
            "ip" => in_network(&identity.user, &entry.id),
            _ => entry.id == identity.user,
        }
}

fn is_world(entry: &Acl) -> bool {
    entry.scheme == "world"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &str) -> Vec<Acl> {
        entries.split(',').map(|entry| entry.parse().unwrap()).collect()
    }

    #[test]
    fn an_acl_is_more_open_if_any_client_gains_a_permission() {
        for (copy, source, more_open, revealing) in [
            ("sasl:ann:cdrwa", "world:anyone:cdrwa", false, false),
            ("sasl:ann:rw", "world:anyone:r,sasl:ann:w", false, false),
            ("world:anyone:rw", "world:anyone:r", true, false),
            ("sasl:bob:r", "sasl:ann:r", true, true),
            ("world:anyone:a", "sasl:ann:cdrwa", true, true),
        ] {
            let found = [is_more_open, reveals].map(|check| check(&acl(copy), &acl(source)));
            assert_eq!(found, [more_open, revealing], "{copy} {source}");
        }
    }
}
