//! Extracts readable text from node data written by Java's `ObjectOutputStream` or `DataOutputStream`.

use bytes::Buf as _;
use uuid::Uuid;

const MAGIC: &[u8] = b"\xac\xed\x00\x05";
/// The tags of an object and of the description of its class.
const OBJECT: &[u8] = b"\x73\x72";
const STRING: u8 = 0x74;
const BLOCK: u8 = 0x77;
const LONG_BLOCK: u8 = 0x7a;
const LONG_STRING: u8 = 0x7c;

/// How many bytes may be checked without finding a string.
const MAX_CHECKED: usize = 1 << 30;

/// Lists the first class and the strings of an object stream. Numbers are left out.
///
/// The strings are found by their tags, because classes may write their fields in any form.
pub(super) fn strings(data: &[u8]) -> Option<String> {
    let mut rest = data.strip_prefix(MAGIC)?;
    let class = rest.strip_prefix(OBJECT).and_then(|mut rest| take_utf(&mut rest));
    let mut text = class.map(|class| format!("class {class}\n")).unwrap_or_default();
    let mut budget = MAX_CHECKED;
    while !rest.is_empty() {
        let mut after = rest;
        let Some(string) = take_tagged_string(&mut after) else {
            // A letter can look like a tag, and cause a check of many bytes.
            budget = budget.checked_sub(rest.len() - after.len())?;
            rest.advance(1);
            continue;
        };
        // The types of fields are strings too, such as `Ljava/lang/String;` and `[B`.
        let is_type = matches!(string.as_bytes(), [b'L' | b'[', .., b';'] | [b'[', b'A'..=b'Z']);
        if !is_type && !string.is_empty() {
            text.push_str(&format!("{string:?}\n"));
        }
        rest = after;
    }
    (!text.is_empty()).then_some(text)
}

/// Decodes the address and the id of a leader of Flink.
pub(super) fn flink_leader(data: &[u8]) -> Option<String> {
    let mut rest = data.strip_prefix(MAGIC)?;
    let address = take_tagged_string(&mut rest)?;
    let mut id =
        rest.strip_prefix(b"\x73\x72\x00\x0ejava.util.UUID")?.last_chunk::<16>()?.as_slice();
    // Java writes the fields in the order of their names, so `leastSigBits` comes first.
    let low = id.try_get_u64().ok()?;
    let high = id.try_get_u64().ok()?;
    Some(format!("address: {address:?}\nleader_id: {}\n", Uuid::from_u64_pair(high, low)))
}

/// Decodes the state of a component of NiFi: a version, a count, and optional keys and values.
pub(super) fn nifi_state(data: &[u8]) -> Option<String> {
    let mut rest = data.strip_prefix(&[1])?;
    let count = rest.try_get_u32().ok()?;
    let mut next = || match rest.try_get_u8().ok()? {
        0 => Some("null".into()),
        1 => take_utf(&mut rest).map(|text| format!("{text:?}")),
        _ => None,
    };
    let text: Option<String> =
        (0..count).map(|_| Some(format!("{}: {}\n", next()?, next()?))).collect();
    text.filter(|_| rest.is_empty())
}

/// Takes a string object from `data`, or the string at the start of a block.
fn take_tagged_string<'a>(data: &mut &'a [u8]) -> Option<&'a str> {
    let length = match data.try_get_u8().ok()? {
        STRING => return take_utf(data),
        LONG_STRING => {
            let length = data.try_get_u64().ok()?;
            return take_string(data, usize::try_from(length).ok()?);
        }
        BLOCK => data.try_get_u8().ok()?.into(),
        LONG_BLOCK => usize::try_from(data.try_get_u32().ok()?).ok()?,
        _ => return None,
    };
    // A block can hold any bytes, so the string and its length must at least fit into it.
    take_utf(data).filter(|text| !text.is_empty() && size_of::<u16>() + text.len() <= length)
}

/// Takes a string of `writeUTF` from `data`.
fn take_utf<'a>(data: &mut &'a [u8]) -> Option<&'a str> {
    let length = data.try_get_u16().ok()?;
    take_string(data, length.into())
}

fn take_string<'a>(data: &mut &'a [u8], length: usize) -> Option<&'a str> {
    super::as_text(data.split_off(..length)?)
}
