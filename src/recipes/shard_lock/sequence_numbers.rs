//! Parses the sequence numbers in the node names of a `ShardLock`, such as `group-N` and `node-N`.

use super::OP;
use crate::model::{Error, ErrorKind, ZkPath};

/// The names of groups, members and acks, without their numbers.
pub(super) const GROUP: &str = "group-";
pub(super) const NODE: &str = "node-";
pub(super) const ACK: &str = "ack-";
/// The prefix of names with an id, by which the owner finds its node after a lost reply.
const PROTECTED_PREFIX: &str = "_c_";

/// The sequence number at the end of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SequenceNumber {
    Valid(i32),
    /// It is negative or too large, so it no longer shows the order of creation.
    Overflowed,
}

impl SequenceNumber {
    pub(super) fn valid(self) -> Option<i32> {
        match self {
            SequenceNumber::Valid(number) => Some(number),
            SequenceNumber::Overflowed => None,
        }
    }
}

/// The number in the name of a member; `None` for other names, and after an overflow.
pub(super) fn member_number(name: &str) -> Option<i32> {
    number_in(name, NODE)?.valid()
}

/// Parses the number in a group's name. `None` for other names.
pub(super) fn number_of_group(name: &str) -> Option<SequenceNumber> {
    number_of(name.strip_prefix(GROUP)?)
}

/// Parses the number in `<stem>N` or `_c_<id>-<stem>N`. `None` for other names.
pub(super) fn number_in(name: &str, stem: &str) -> Option<SequenceNumber> {
    let (before, text) = name.rsplit_once(stem)?;
    let id = before.strip_prefix(PROTECTED_PREFIX).and_then(|id| id.strip_suffix('-'));
    let is_valid_prefix = before.is_empty() || id.is_some_and(|id| !id.is_empty());
    is_valid_prefix.then(|| number_of(text)).flatten()
}

/// Parses a sequence number. `None` for other text.
fn number_of(text: &str) -> Option<SequenceNumber> {
    // Servers print the number as `%010d`.
    let digits = text.strip_prefix('-').unwrap_or(text);
    if digits.len() < 10 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number = text.parse::<i32>().ok().filter(|number| *number >= 0);
    Some(number.map_or(SequenceNumber::Overflowed, SequenceNumber::Valid))
}

/// Returns the error for a sequence counter that has overflowed.
pub(super) fn overflow_error(path: &ZkPath) -> Error {
    Error::new(OP, path, ErrorKind::SequenceExhausted)
        .with_detail("delete the path of the shard lock while it is not in use")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_and_protected_names_are_parsed() {
        assert_eq!(number_of_group("group-0000000007"), Some(SequenceNumber::Valid(7)));
        assert_eq!(number_of_group("group--2147483648"), Some(SequenceNumber::Overflowed));
        for foreign in [
            "group-7",
            "group-",
            "group-00000000x7",
            "group",
            "xgroup-0000000007",
            "group-x-group-0000000007",
            "lock-0000000007",
        ] {
            assert_eq!(number_of_group(foreign), None, "{foreign}");
        }
        assert_eq!(member_number("node-0000000012"), Some(12));
        assert_eq!(member_number("_c_0123-node-0000000012"), Some(12));
        for foreign in [
            "ack-0000000012",
            "x-node-0000000012",
            "mynode-0000000012",
            "_c_node-0000000012",
            "_c_-node-0000000012",
            "_c_0123node-0000000012",
            "node-12",
            "node-+000000012",
            "node-0000000012x",
        ] {
            assert_eq!(number_in(foreign, NODE), None, "{foreign}");
        }
    }
}
