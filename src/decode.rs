//! Turns the data of nodes into text for people.
//!
//! | data | shown as |
//! |---|---|
//! | gzip, zlib, zstd (Solr, Helix, Pinot, Druid, Storm, Zuul) | the content, decoded again |
//! | JSON (Kafka, Patroni, Curator's discovery, Mesos) | indented JSON |
//! | Java objects (Spark, Flink) | the class and all strings |
//! | protobuf of HBase, HDFS, YARN, Vitess, Pulsar, BookKeeper | fields; unknown ones have numbers as names |
//! | state of NiFi | keys and values |
//! | other data | text, or hexadecimal bytes |
//!
//! The first bytes and the last names of the path select the format, so a chroot changes nothing.
//! Different data can have the same text: compare and copy bytes, never text.
#![cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the command uses all of it"))]

mod compression;
mod formats;
mod java;
mod layout;
mod protobuf;

use std::borrow::Cow;

use crate::path::ZkPath;

pub use compression::Compression;

/// The size limit of unpacked data in bytes. Larger data stays packed.
pub const MAX_UNPACKED: usize = 32 << 20;

/// Returns the data of the node `path` as text for people.
///
/// The text has no control characters except line ends and tabs.
///
/// ```
/// use zkcells::{ZkPath, decode};
///
/// let path = ZkPath::new("/vitess/global/cells/nyc/CellInfo")?;
/// assert_eq!(decode::text(&path, b"\x12\x04/nyc"), "root: \"/nyc\"\n");
/// assert_eq!(decode::text(&path, br#"{"a":1}"#), "{\n  \"a\": 1\n}\n");
/// # Ok::<(), zkcells::Error>(())
/// ```
pub fn text(path: &ZkPath, data: &[u8]) -> String {
    Decoded::new(path, data).text()
}

/// The data of a node after unpacking and decoding, but before indentation or a hex dump.
#[derive(Debug)]
pub(crate) struct Decoded<'a> {
    /// The names of the formats that were decoded, the outer one first.
    pub(crate) formats: Vec<&'static str>,
    /// Text, or bytes of an unknown format.
    pub(crate) content: Cow<'a, [u8]>,
}

impl<'a> Decoded<'a> {
    pub(crate) fn new(path: &ZkPath, data: &'a [u8]) -> Self {
        let (mut formats, mut content) = match Compression::unpack(data) {
            Some((compression, content)) => (vec![compression.name()], Cow::Owned(content)),
            None => (Vec::new(), Cow::Borrowed(data)),
        };
        if let Some((name, text)) = formats::decode(path, &content) {
            formats.push(name);
            content = Cow::Owned(text.into_bytes());
        }
        Decoded { formats, content }
    }

    /// Returns the content if it is text. It may contain escape sequences for terminals.
    pub(crate) fn as_str(&self) -> Option<&str> {
        as_text(&self.content)
    }

    /// Returns the content as [`text`] does.
    pub(crate) fn text(&self) -> String {
        match self.as_str() {
            Some(text) => escaped(layout::indented_json(text).as_deref().unwrap_or(text)),
            None => layout::hex_dump(&self.content),
        }
    }

    /// Returns the start of the content in one line, with an ellipsis after `width` characters.
    pub(crate) fn line(&self, width: usize) -> String {
        let line = match self.as_str() {
            Some(text) => text.split_whitespace().take(width).collect::<Vec<_>>().join(" "),
            None => layout::hex(self.content.get(..width).unwrap_or(&self.content)),
        };
        match line.char_indices().nth(width) {
            Some((end, _)) => escaped(line.split_at(end).0) + "…",
            None => escaped(&line),
        }
    }
}

/// Returns `data` if it is UTF-8 without the control characters that only binary data has.
fn as_text(data: &[u8]) -> Option<&str> {
    let is_binary = |byte: &u8| *byte < b' ' && !matches!(byte, b'\n' | b'\r' | b'\t' | 0x1b);
    std::str::from_utf8(data).ok().filter(|_| !data.iter().any(is_binary))
}

/// Escapes control characters, except line ends and tabs.
pub(crate) fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c.is_control() && !matches!(c, '\n' | '\t') {
            true => safe.extend(c.escape_default()),
            false => safe.push(c),
        }
    }
    safe
}

#[cfg(test)]
mod tests;
