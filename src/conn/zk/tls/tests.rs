use super::*;

#[test]
fn ports_and_brackets_are_not_part_of_a_name() {
    for (host, name) in [("zk1.example:2281", "zk1.example"), ("[::1]:2281", "::1")] {
        assert_eq!(without_port(host), name);
    }
}
