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
        ("0123456789abcdef0123456789abcdef__rlock__0000000007", LockNames::Kazoo, LockMode::Shared),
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
        for role in [Role::Lock, Role::Reader, Role::Writer] {
            let id = random_id_for(names);
            let Some(stem) = stem(names, role, &id) else {
                assert_ne!(role, Role::Lock);
                assert!(matches!(names, LockNames::Vitess | LockNames::CuratorLatch));
                continue;
            };
            let name = format!("{stem}0000000012");
            let read = ContenderName::parse(&name).unwrap();
            assert_eq!((read.names, read.mode, read.sequence), (names, role.mode(), 12), "{name}");
            assert!(read.id.is_none_or(|read| read == id), "{name}");
        }
    }
}

#[test]
fn foreign_names_are_not_contenders() {
    for name in
        ["lock-7", "lock-", "xlock-0000000007", "lock-00000000x7", "__lock__0000000007", "read-1"]
    {
        assert_eq!(ContenderName::parse(name), None, "{name}");
    }
}

#[test]
fn numbers_continue_after_the_overflow() {
    let names: Vec<String> =
        ["lock--2147483648", "lock-2147483646", "lock-2147483647", "x"].map(str::to_owned).into();
    let at = |own: &str| queue_position(&names, own, Role::Lock);
    assert_eq!(at("lock-2147483646"), QueuePosition::First);
    assert_eq!(at("lock-2147483647"), QueuePosition::Behind("lock-2147483646".into(), 1));
    assert_eq!(at("lock--2147483648"), QueuePosition::Behind("lock-2147483647".into(), 2));
    assert_eq!(at("lock-0000000001"), QueuePosition::Missing);
}
