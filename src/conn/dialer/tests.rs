use super::*;
use crate::cells::{Reads, Require};

fn set(quorums: &[&str]) -> Replicas {
    let quorums = quorums.iter().map(|hosts| Address::Zk(hosts.parse().unwrap())).collect();
    Replicas { quorums, require: Require::All, reads: Reads::Primary }
}

#[test]
fn quorums_may_change_addresses_but_not_places() {
    let before = set(&["a:1", "b:1", "c:1"]);
    assert!(differs_only_in_addresses(&before, &before));
    assert!(differs_only_in_addresses(&before, &set(&["a:1", "b:2", "c:1"])));
    for after in [&["b:1", "a:1", "c:1"][..], &["a:1", "b:1"], &["b:1", "d:1", "c:1"]] {
        assert!(!differs_only_in_addresses(&before, &set(after)), "{after:?}");
    }
    let others = Replicas { require: Require::AtLeast(1), ..before.clone() };
    assert!(!differs_only_in_addresses(&before, &others));
}
