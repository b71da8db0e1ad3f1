//! Renders node data as human-readable text.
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
//! The first bytes and the last components of the path select the format, so a chroot changes nothing.
//! Different data can have the same text: compare and copy bytes, never text.

mod compression;
mod formats;
mod java;
mod layout;
mod protobuf;

use std::borrow::Cow;

pub use compression::Compression;
use zkcells::ZkPath;

/// The size limit of decompressed data in bytes. Larger data stays compressed.
pub const MAX_UNPACKED: usize = 32 << 20;

/// Returns the data of the node `path` as human-readable text.
///
/// The text has no control characters except newlines and tabs.
///
/// ```
/// use zkcells::ZkPath;
/// use zkcells_data::decode;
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
pub struct Decoded<'a> {
    /// The names of the formats that were decoded, the outer one first.
    pub formats: Vec<&'static str>,
    /// Text, or bytes of an unknown format.
    pub content: Cow<'a, [u8]>,
}

impl<'a> Decoded<'a> {
    /// Decodes the `data` of the node `path`.
    pub fn new(path: &ZkPath, data: &'a [u8]) -> Self {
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
    pub fn as_str(&self) -> Option<&str> {
        as_text(&self.content)
    }

    /// Returns the content as [`text`] does.
    pub fn text(&self) -> String {
        match self.as_str() {
            Some(text) => escaped(layout::indented_json(text).as_deref().unwrap_or(text)),
            None => layout::hex_dump(&self.content),
        }
    }

    /// Returns the start of the content in one line, with an ellipsis after `width` characters.
    pub fn line(&self, width: usize) -> String {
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

/// Whether a terminal may interpret `c`: a control character, or one that changes the direction of text.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes [control characters](is_terminal_control), except newlines and tabs.
pub fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        if is_terminal_control(c) && !matches!(c, '\n' | '\t') {
            safe.extend(c.escape_default())
        } else {
            safe.push(c)
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Compression; 3] = [Compression::Gzip, Compression::Zlib, Compression::Zstd];

    fn shown(path: &str, data: &[u8]) -> String {
        text(&ZkPath::new(path).unwrap(), data)
    }

    #[test]
    fn only_complete_data_is_unpacked() {
        for compression in ALL {
            let packed = compression.pack(b"hello").unwrap();
            assert_eq!(Compression::unpack(&packed), Some((compression, b"hello".to_vec())));
            assert_eq!(Compression::unpack(&[&packed[..], b"x"].concat()), None, "{compression:?}");
            for end in 0..packed.len() {
                assert_eq!(Compression::unpack(&packed[..end]), None, "{compression:?} {end}");
            }
        }
    }

    #[test]
    fn unpacked_data_has_a_size_limit() {
        let frame = Compression::Zstd.pack(&vec![0; MAX_UNPACKED / 32]).unwrap();
        assert!(Compression::unpack(&frame.repeat(32)).is_some());
        assert!(Compression::unpack(&frame.repeat(33)).is_none());
    }

    #[test]
    fn text_that_starts_like_a_format_stays_text() {
        for plain in ["", "x^2", "hi", "PBUF", "{not json", "10.0.0.7", "nn1"] {
            for path in ["/a", "/VSchema", "/ActiveBreadCrumb", "/managed-ledgers/a"] {
                assert_eq!(shown(path, plain.as_bytes()), plain);
            }
        }
    }

    #[test]
    fn indented_json_keeps_numbers_strings_and_order() {
        let json = br#"{"z":123456789012345678901.0, "a":["\\","\",{ "],"e":{ }}"#;
        let expected = r#"{
  "z": 123456789012345678901.0,
  "a": [
    "\\",
    "\",{ "
  ],
  "e": {}
}
"#;
        assert_eq!(shown("/a", json), expected);
    }

    #[test]
    fn json_is_not_indented_beyond_the_size_limit() {
        let json = "[".repeat(20_000) + &"]".repeat(20_000);
        assert!(shown("/a", json.as_bytes()) == json);
    }

    #[test]
    fn deep_messages_are_shown_as_bytes() {
        let nest = |inner: Vec<u8>, _| [vec![0x0a, inner.len() as u8], inner].concat();
        assert!(shown("/CellsAlias", &(0..60).fold(vec![8, 1], nest)).contains("1: <0a "));
    }

    #[test]
    fn damaged_data_is_shown_without_control_characters() {
        let samples = concat!(env!("ZKCELLS_REPOSITORY"), "/tools/tests/data/encoded/samples");
        for line in std::fs::read_to_string(samples).unwrap().lines() {
            use base64::prelude::*;
            let (path, data) = line.split_once(' ').unwrap();
            let data = BASE64_STANDARD.decode(data).unwrap();
            for at in 0..data.len() {
                let changed =
                    [0, 0x1b, 0x7f, 0xff].map(|it| [&data[..at], &[it], &data[at + 1..]].concat());
                for damaged in changed.iter().map(Vec::as_slice).chain([&data[..at]]) {
                    let text = shown(path, damaged).replace(['\n', '\t'], "");
                    assert!(!text.contains(char::is_control), "{path} {damaged:?}");
                }
            }
        }
    }
}
