//! Access control of `MemoryEnsemble`: session identities, permission checks and ACL validation.

use std::sync::Arc;

use zkcells_wire::rules::{digest_id, in_network, parse_network};

use crate::model::{Acl, Error, ErrorKind, Perms, Result};

/// An identity of a session in one scheme. Passwords are only kept as hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The scheme, such as `digest`, `sasl` or `ip`.
    pub scheme: &'static str,
    /// The id as an ACL names it.
    pub id: String,
}

impl ClientIdentity {
    /// Returns the `ip` identity that all in-process sessions have.
    pub(super) fn localhost() -> Self {
        ClientIdentity { scheme: "ip", id: "127.0.0.1".into() }
    }

    /// Returns the superuser identity, which passes all ACL checks.
    pub fn superuser() -> Self {
        ClientIdentity { scheme: "super", id: String::new() }
    }

    /// Returns the identity that `secret` authenticates in `scheme`.
    ///
    /// Returns `None` for an unknown scheme, or a digest secret that is not `user:password`.
    pub(super) fn authenticate(scheme: &str, secret: &str) -> Option<Self> {
        match scheme {
            "digest" => secret.contains(':').then(|| ClientIdentity::digest(secret)),
            // There is no list of users, so any password is right.
            "sasl" => Some(ClientIdentity { scheme: "sasl", id: secret.split_once(':')?.0.into() }),
            "kerberos" => Some(ClientIdentity { scheme: "sasl", id: scheme.into() }),
            // Servers accept any secret here and use the address of the client.
            "ip" => Some(ClientIdentity::localhost()),
            _ => None,
        }
    }

    /// The identity of the credential `user:password`. Servers also accept a credential without a password.
    pub fn digest(credential: &str) -> Self {
        ClientIdentity { scheme: "digest", id: digest_id(credential) }
    }

    /// The id as `whoAmI` reports it: without the hash of a password.
    pub fn user(&self) -> &str {
        match self.scheme {
            "digest" => self.id.split(':').next().unwrap_or_default(),
            _ => &self.id,
        }
    }

    /// Whether the scheme `auth` in an ACL includes this identity.
    fn is_authenticated(&self) -> bool {
        matches!(self.scheme, "digest" | "sasl" | "x509")
    }

    fn matches(&self, entry: &Acl) -> bool {
        self.scheme == entry.scheme
            && match self.scheme {
                "ip" => in_network(&self.id, &entry.id),
                _ => self.id == entry.id,
            }
    }
}

/// Fails with `NoAuth` unless one of the identities `who` has one of the permissions `wanted`.
pub(super) fn check(acl: &[Acl], wanted: Perms, who: &[ClientIdentity]) -> Result<()> {
    if allows(acl, wanted, who) {
        return Ok(());
    }
    Err(Error::from(ErrorKind::NoAuth).with_detail(format!("needs {}", perm_names(wanted))))
}

/// Whether one of the identities `who` has one of the permissions `wanted`.
pub(crate) fn allows(acl: &[Acl], wanted: Perms, who: &[ClientIdentity]) -> bool {
    let has = |entry: &Acl| {
        entry.perms & wanted != Perms::NONE
            && (is_anyone(entry) || who.iter().any(|identity| identity.matches(entry)))
    };
    acl.is_empty() || acl.iter().any(has) || who.iter().any(|id| id.scheme == "super")
}

/// Which entries the servers accept in an ACL, besides those that all servers do.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AclFeatures {
    /// Only servers with SASL users accept the scheme `sasl`.
    pub(super) has_sasl: bool,
    pub(super) has_ipv6: bool,
}

/// The ACL as servers store it: without duplicates, and with `auth` replaced with the session's identities.
pub(super) fn fix_up(
    acl: &[Acl],
    who: &[ClientIdentity],
    features: AclFeatures,
) -> Result<Arc<[Acl]>> {
    let invalid = |why: String| Error::from(ErrorKind::InvalidAcl).with_detail(why);
    // Such a session stands for a client of servers that have these schemes.
    let is_secured = who.iter().any(|identity| matches!(identity.scheme, "sasl" | "x509"));
    let mut fixed: Vec<Acl> = Vec::with_capacity(acl.len());
    let mut seen: Vec<&Acl> = Vec::with_capacity(acl.len());
    for entry in acl {
        if seen.contains(&entry) {
            continue;
        }
        seen.push(entry);
        match entry.scheme.as_str() {
            "auth" => {
                let before = fixed.len();
                let authenticated = who.iter().filter(|identity| identity.is_authenticated());
                fixed.extend(
                    authenticated.map(|id| Acl::new(entry.perms, id.scheme, id.id.clone())),
                );
                if fixed.len() == before {
                    return Err(invalid("the scheme auth needs an authenticated session".into()));
                }
            }
            "x509" if is_secured => fixed.push(entry.clone()),
            "sasl" if !features.has_sasl && !is_secured => {
                return Err(invalid("unknown scheme sasl".into()));
            }
            _ if is_well_formed(entry, features) => fixed.push(entry.clone()),
            "world" | "digest" | "ip" | "sasl" => {
                return Err(invalid(format!("{}:{} is malformed", entry.scheme, entry.id)));
            }
            scheme => return Err(invalid(format!("unknown scheme {scheme}"))),
        }
    }
    if fixed.is_empty() {
        return Err(invalid("the list is empty".into()));
    }
    Ok(fixed.into())
}

/// The ACL without password hashes, for clients without `ADMIN`.
pub(crate) fn without_hashes(acl: &[Acl]) -> Vec<Acl> {
    let hidden = |entry: &Acl| match entry.id.split_once(':') {
        Some((user, _)) if entry.scheme == "digest" => {
            Acl::new(entry.perms, "digest", format!("{user}:x"))
        }
        _ => entry.clone(),
    };
    acl.iter().map(hidden).collect()
}

fn is_anyone(entry: &Acl) -> bool {
    entry.scheme == "world" && entry.id == "anyone"
}

fn is_well_formed(entry: &Acl, features: AclFeatures) -> bool {
    match entry.scheme.as_str() {
        "world" => entry.id == "anyone",
        "ip" => parse_network(&entry.id).is_some_and(|(ip, _)| ip.is_ipv4() || features.has_ipv6),
        "digest" => {
            // Like Java's `split`, which ignores empty parts at the end.
            let parts = entry.id.trim_end_matches(':').split(':').count();
            parts == 2
        }
        // An id with a realm must be a Kerberos principal, `name@REALM` or `name/host@REALM`. Any part may be empty.
        "sasl" => entry.id.split_once('@').is_none_or(|(name, realm)| {
            name.matches('/').count() <= 1 && !realm.contains(['/', '@'])
        }),
        _ => false,
    }
}

/// The names of permissions, as in ZooKeeper's manual.
fn perm_names(perms: Perms) -> String {
    let names = [
        (Perms::READ, "READ"),
        (Perms::WRITE, "WRITE"),
        (Perms::CREATE, "CREATE on the parent"),
        (Perms::DELETE, "DELETE on the parent"),
        (Perms::ADMIN, "ADMIN"),
    ];
    let named = names.iter().filter(|(perm, _)| perms.has(*perm)).map(|(_, name)| *name);
    named.collect::<Vec<_>>().join(" or ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(secret: &str) -> ClientIdentity {
        ClientIdentity::authenticate("digest", secret).unwrap()
    }

    #[test]
    fn invalid_acls_are_rejected_as_by_zookeeper() {
        let own = [ClientIdentity::localhost()];
        let id = |scheme, id| vec![Acl::new(Perms::ALL, scheme, id)];
        for good in [
            id("world", "anyone"),
            id("digest", "user:hash"),
            id("digest", ":hash"),
            id("digest", "user:hash:"),
            id("ip", "10.0.0.1"),
            id("ip", "10.0.0.0/8"),
        ] {
            assert!(fix_up(&good, &own, AclFeatures::default()).is_ok(), "{good:?}");
        }
        for bad in [
            vec![],
            id("world", "everyone"),
            id("digest", "user"),
            id("digest", "user:"),
            id("digest", "a:b:c"),
            id("ip", "10.0.0"),
            id("ip", "10.0.0.1/33"),
            id("ip", "::1"),
            id("sasl", "user"),
            id("auth", ""),
        ] {
            assert_eq!(
                fix_up(&bad, &own, AclFeatures::default()).unwrap_err().kind(),
                ErrorKind::InvalidAcl,
                "{bad:?}"
            );
        }
    }

    #[test]
    fn auth_stands_for_every_authenticated_identity() {
        let own = [ClientIdentity::localhost(), digest("a:1"), digest("b:2")];
        let list = [Acl::creator(Perms::READ), Acl::creator(Perms::READ)];
        let fixed = fix_up(&list, &own, AclFeatures::default()).unwrap();
        assert_eq!(
            *fixed,
            [Acl::digest(Perms::READ, "a", "1"), Acl::digest(Perms::READ, "b", "2")]
        );
    }

    #[test]
    fn one_of_the_wanted_permissions_is_enough() {
        let acl =
            [Acl::digest(Perms::ADMIN, "a", "1"), Acl::new(Perms::WRITE, "ip", "127.0.0.0/8")];
        let me = [ClientIdentity::localhost()];
        assert!(allows(&acl, Perms::WRITE, &me));
        assert!(!allows(&acl, Perms::READ | Perms::ADMIN, &me));
        assert!(allows(&acl, Perms::READ | Perms::ADMIN, &[digest("a:1")]));
        assert!(!allows(&acl, Perms::ADMIN, &[digest("a:2")]));
        assert!(allows(&acl, Perms::READ, &[ClientIdentity::superuser()]));
        assert!(allows(&[Acl::new(Perms::READ, "ip", "1.2.3.4/0")], Perms::READ, &me));
        assert!(!allows(&[Acl::new(Perms::READ, "ip", "127.0.0.2")], Perms::READ, &me));
    }
}
