use super::*;

fn digest(secret: &str) -> Identity {
    Identity::authenticate("digest", secret).unwrap()
}

#[test]
fn acls_are_refused_as_by_servers() {
    let own = [Identity::localhost()];
    let id = |scheme, id| vec![Acl::new(Perms::ALL, scheme, id)];
    for good in [
        id("world", "anyone"),
        id("digest", "user:hash"),
        id("digest", ":hash"),
        id("digest", "user:hash:"),
        id("ip", "10.0.0.1"),
        id("ip", "10.0.0.0/8"),
    ] {
        assert!(fix_up(&good, &own, false).is_ok(), "{good:?}");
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
        assert_eq!(fix_up(&bad, &own, false).unwrap_err().kind(), ErrorKind::InvalidAcl, "{bad:?}");
    }
}

#[test]
fn auth_stands_for_every_authenticated_identity() {
    let own = [Identity::localhost(), digest("a:1"), digest("b:2")];
    let list = [Acl::creator(Perms::READ), Acl::creator(Perms::READ)];
    let fixed = fix_up(&list, &own, false).unwrap();
    assert_eq!(*fixed, [Acl::digest(Perms::READ, "a", "1"), Acl::digest(Perms::READ, "b", "2")]);
}

#[test]
fn one_of_the_wanted_permissions_is_enough() {
    let acl = [Acl::digest(Perms::ADMIN, "a", "1"), Acl::new(Perms::WRITE, "ip", "127.0.0.0/8")];
    let me = [Identity::localhost()];
    assert!(allows(&acl, Perms::WRITE, &me));
    assert!(!allows(&acl, Perms::READ | Perms::ADMIN, &me));
    assert!(allows(&acl, Perms::READ | Perms::ADMIN, &[digest("a:1")]));
    assert!(!allows(&acl, Perms::ADMIN, &[digest("a:2")]));
    assert!(allows(&acl, Perms::READ, &[Identity::superuser()]));
    assert!(allows(&[Acl::new(Perms::READ, "ip", "1.2.3.4/0")], Perms::READ, &me));
    assert!(!allows(&[Acl::new(Perms::READ, "ip", "127.0.0.2")], Perms::READ, &me));
}
