//! JSON that keeps its text: the order of keys, repeated keys, and the digits of numbers.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::files::{check_size, read_stream};
use crate::{NotText, TextReader};

/// The members of an object, in their order. With `&RawValue` for `K`, the keys keep their text, too.
pub struct Members<'a, K = String>(pub Vec<(K, &'a RawValue)>);

impl<'de, K: Deserialize<'de>> Deserialize<'de> for Members<'de, K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members(Vec::new()))
    }
}

impl<'de, K: Deserialize<'de>> Visitor<'de> for Members<'de, K> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// Parses strict JSON that a person has written.
///
/// # Errors
///
/// Fails with the line and the column, and names a comment or a wrong quote there.
pub fn parse<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|err| {
        let line = text.split('\n').nth(err.line().saturating_sub(1)).unwrap_or_default();
        let rest = line.get(err.column().saturating_sub(1)..).filter(|_| err.is_syntax());
        match rest.and_then(|rest| rest.chars().next()) {
            Some('/' | '#') => format!("{err} (JSON has no comments)"),
            Some('\'' | '“' | '”' | '„') => format!("{err} (JSON needs plain double quotes)"),
            _ => err.to_string(),
        }
    })
}

/// Returns the text of `file`, which should be an object. If it starts otherwise, only that start is read.
///
/// # Errors
///
/// Fails if it cannot be read, is no text, or has more than `limit` bytes.
pub fn read_object(file: &File, limit: u64) -> io::Result<String> {
    check_size(file.metadata()?.len(), limit)?;
    let mut reader = TextReader::new(BufReader::new(file));
    let start = reader.fill_buf()?;
    let bytes = match start.trim_ascii_start() {
        [] | [b'{', ..] => read_stream(reader, limit)?,
        _ => start.to_vec(),
    };
    Ok(String::from_utf8(bytes).or(Err(NotText))?)
}

/// Returns the valid JSON `text` without the white space between its tokens.
///
/// ```
/// assert_eq!(zkcells_text::json::compact(r#"{"a \" b": [1.10, 2]}"#), r#"{"a \" b":[1.10,2]}"#);
/// ```
pub fn compact(text: &str) -> String {
    let mut compact = text.to_owned();
    let mut is_in_string = false;
    let mut is_escaped = false;
    compact.retain(|c| {
        is_in_string ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_in_string || !c.is_ascii_whitespace()
    });
    compact
}
