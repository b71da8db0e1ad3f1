use super::*;

fn children(names: &[&str], cversion: i32) -> Children {
    let num_children = i32::try_from(names.len()).unwrap();
    let stat = Stat { cversion, num_children, ..Stat::default() };
    Children { names: names.iter().map(|name| name.to_string()).collect(), stat }
}

#[test]
fn departed_members_are_counted() {
    // a and b were there; c and `ready` came, and a has left: 4 creations, 3 children.
    let (first, now) = (children(&["a", "b"], 2), children(&["b", "c", READY], 5));
    assert_eq!(max_members(&first, &now), 3);
    // `ready` existed at the first look, so it may count every child there ever was.
    assert_eq!(max_members(&now, &now), 3);
    // Only `ready` was created.
    assert_eq!(max_members(&first, &children(&["a", "b", READY], 3)), 2);
}

#[test]
fn a_ready_deleted_by_this_crate_did_not_count_current_members() {
    let dir = |mzxid, version| {
        let stat = Stat { mzxid, version, ..Stat::default() };
        Children { names: Vec::new(), stat }
    };
    let first = dir(5, 2);
    // No client of this crate wrote the directory, or one created `ready`.
    assert!(may_have_missed_foreign_ready(7, &first, &first));
    assert!(may_have_missed_foreign_ready(7, &first, &dir(8, 3)));
    // Clients of this crate created and deleted it.
    assert!(!may_have_missed_foreign_ready(7, &first, &dir(9, 4)));
    // It may have been created and deleted before the first look.
    assert!(!may_have_missed_foreign_ready(4, &first, &first));
}
