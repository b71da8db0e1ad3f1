//! Encodes and decodes the member list in a `ShardLock` group's data: one little-endian int32 per member.
//!
//! The position of a member in the list decides its range.

use super::OP;
use super::sequence_numbers::overflow_error;
use crate::model::{Error, ErrorKind, Node, Result, ZkPath};
use crate::recipes::common::foreign_data;

/// The members in a group's data; `None` before the publication.
///
/// The members need not exist: the list may come from a copied tree.
///
/// # Errors
///
/// `BadData` if the data is not a member list, and `SequenceExhausted` if it has a negative number.
pub(super) fn decode(path: &ZkPath, node: &Node) -> Result<Option<Vec<i32>>> {
    let data = &node.data;
    if data.is_empty() {
        return Ok(None);
    }
    let bad = |why: String| Error::new(OP, path, ErrorKind::BadData).with_detail(why);
    // Read as int32, digits and commas give numbers of at least 741092396, which no group reaches.
    if data.iter().all(|byte| byte.is_ascii_digit() || *byte == b',') {
        return Err(bad(
            "the data has the text format of shard-lock 1.x; expected 4 bytes for each member, \
             as in 2.x"
                .into(),
        ));
    }
    let (numbers, rest) = data.as_chunks::<4>();
    if !rest.is_empty() {
        let why = format!("its data has {} bytes; expected 4 for each member", data.len());
        return Err(bad(why));
    }
    // A group whose members are gone is deleted, so foreign text must not pass for a list of huge numbers.
    let is_printable = |it: char| it.is_whitespace() || !it.is_control();
    if str::from_utf8(data).is_ok_and(|text| text.chars().all(is_printable)) {
        return Err(foreign_data::refusal("a shard lock", path).with_op(OP));
    }
    let members: Vec<i32> = numbers.iter().map(|bytes| i32::from_le_bytes(*bytes)).collect();
    if members.iter().any(|number| *number < 0) {
        return Err(overflow_error(path));
    }
    let mut sorted = members.clone();
    sorted.sort_unstable();
    sorted.dedup();
    if sorted.len() < members.len() {
        return Err(bad("its data lists a member twice".into()));
    }
    Ok(Some(members))
}

/// The data for a list of these members.
pub(super) fn encode(members: impl IntoIterator<Item = i32>) -> Vec<u8> {
    members.into_iter().flat_map(i32::to_le_bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Stat;

    fn read(data: &[u8]) -> Result<Option<Vec<i32>>> {
        let group = ZkPath::new("/sys/group-0000000002").unwrap();
        decode(&group, &Node { data: data.to_vec().into(), stat: Stat::default() })
    }

    #[test]
    fn lists_have_the_format_of_the_nodejs_package() {
        let bytes = [0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0];
        assert_eq!(read(&bytes).unwrap(), Some(vec![0, 1, 2]));
        assert_eq!(encode([0, 1, 2]), bytes);
        assert_eq!(encode([258]), [2, 1, 0, 0]);
        assert_eq!(read(b"").unwrap(), None);
    }

    #[test]
    fn invalid_data_is_an_error_that_names_the_group() {
        for (bytes, why) in [
            (&b"abcde"[..], "has 5 bytes"),
            (b"0,1,2", "text format"),
            (b"0,10", "text format"),
            (b"\xff\xff\xff\xff", "used up"),
            (b"\0\0\0\0\0\0\0\0", "a member twice"),
        ] {
            let err = read(bytes).unwrap_err();
            let group = "/sys/group-0000000002";
            let kind =
                if why == "used up" { ErrorKind::SequenceExhausted } else { ErrorKind::BadData };
            assert_eq!((err.kind(), err.path()), (kind, group), "{err}");
            assert!(err.to_string().contains(why), "{err}");
        }
    }
}
