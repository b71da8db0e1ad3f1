//! Parses the sequence numbers in the node names of a `ShardLock`, such as `group-N` and `node-N`.

use super::VERB;
use crate::error::{Error, ErrorKind};
use crate::path::ZkPath;

/// The names of groups, members and acks, without their numbers.
pub(super) const GROUP: &str = "group-";
pub(super) const NODE: &str = "node-";
pub(super) const ACK: &str = "ack-";
/// The prefix of names with an id, by which the owner finds its node after a lost reply.
const PROTECTED: &str = "_c_";

/// The number in the name of a member; `None` if it is no member's.
pub(super) fn member_number(name: &str) -> Option<i32> {
    number_in(name, NODE).flatten()
}

/// Parses the number in a group's name. `None` for other names, `Some(None)` if the counter has overflowed.
pub(super) fn number_of_group(name: &str) -> Option<Option<i32>> {
    number_of(name.strip_prefix(GROUP)?)
}

/// The number after `stem`, with nothing before `stem` or an id. `None` for other names, `Some(None)` after
/// the last number.
pub(super) fn number_in(name: &str, stem: &str) -> Option<Option<i32>> {
    let (before, text) = name.rsplit_once(stem)?;
    let id = before.strip_prefix(PROTECTED).and_then(|id| id.strip_suffix('-'));
    let is_ours = before.is_empty() || id.is_some_and(|id| !id.is_empty());
    is_ours.then(|| number_of(text)).flatten()
}

/// The number that a server wrote.
fn number_of(text: &str) -> Option<Option<i32>> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    if digits.len() < 10 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(text.parse().ok().filter(|number| *number >= 0))
}

/// Returns the error for a sequence counter that has overflowed.
pub(super) fn wrapped(path: &ZkPath) -> Error {
    Error::new(VERB, path, ErrorKind::Unexpected)
        .with_detail("numbers are used up; delete the path of the system while it is not in use")
}

#[cfg(test)]
mod tests;
