//! Turns bytes into text: UTF-8, or the encoding that a byte order mark names.
//!
//! NUL is no text. It is what UTF-16 without a mark, and UTF-32, decode to.

use std::borrow::Cow;
use std::io::{self, BufRead, Read};
use std::ops::Range;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// How many bytes of text a [`TextReader`] decodes at once.
const BUFFER_BYTES: usize = 16 << 10;

/// The error for bytes that do not decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is neither UTF-8 nor UTF-16 with a byte order mark; save it as UTF-8")]
pub struct NotText;

impl From<NotText> for io::Error {
    fn from(err: NotText) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, err)
    }
}

impl From<NotText> for String {
    fn from(err: NotText) -> Self {
        err.to_string()
    }
}

/// Returns the text in `bytes`, without a byte order mark.
///
/// ```
/// assert_eq!(zkcells_text::decode(b"\xff\xfeo\0n\0").as_deref(), Ok("on"));
/// assert!(zkcells_text::decode(b"caf\xe9").is_err());
/// ```
///
/// # Errors
///
/// Fails if a byte does not decode.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors || text.contains('\0') { Err(NotText) } else { Ok(text) }
}

/// Like [`decode`], but bytes without a mark are Latin-1, as in Java's properties files.
///
/// # Errors
///
/// Fails if a byte does not decode.
pub fn decode_latin1(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    match split_mark(bytes) {
        (None, _) if !bytes.contains(&0) => Ok(encoding_rs::mem::decode_latin1(bytes)),
        _ => decode(bytes),
    }
}

/// The kind of a byte order mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// The bytes `EF BB BF`.
    Utf8,
    /// UTF-16, in either byte order.
    Utf16,
}

/// Returns the byte order mark at the start of `bytes`, and the bytes after it.
pub fn split_mark(bytes: &[u8]) -> (Option<Mark>, &[u8]) {
    let Some((encoding, length)) = Encoding::for_bom(bytes) else { return (None, bytes) };
    (Some(if encoding == UTF_8 { Mark::Utf8 } else { Mark::Utf16 }), bytes.split_at(length).1)
}

/// Returns the byte order mark and the text of `bytes` that are to be changed in place. The mark may be empty.
///
/// # Errors
///
/// Fails unless `bytes` are UTF-8, because other encodings are never written.
pub fn editable(bytes: &[u8]) -> Result<(&[u8], Cow<'_, str>), String> {
    match split_mark(bytes) {
        (Some(Mark::Utf16), _) => Err("it is UTF-16, which is not edited; save it as UTF-8".into()),
        (_, rest) => Ok((bytes.split_at(bytes.len() - rest.len()).0, decode(bytes)?)),
    }
}

/// Decodes a stream as [`decode`] does, and yields UTF-8. A read fails when it reaches bytes that do not decode.
pub struct TextReader<R> {
    from: R,
    decoder: Decoder,
    buffer: Vec<u8>,
    unread: Range<usize>,
    /// What follows the buffer, once that is known: the end, or bytes that do not decode.
    ending: Option<Result<(), NotText>>,
}

impl<R: BufRead> TextReader<R> {
    /// Wraps `from`.
    pub fn new(from: R) -> Self {
        TextReader {
            from,
            decoder: UTF_8.new_decoder(),
            buffer: vec![0; BUFFER_BYTES],
            unread: 0..0,
            ending: None,
        }
    }

    fn refill(&mut self) -> io::Result<()> {
        let bytes = self.from.fill_buf()?;
        let is_last = bytes.is_empty();
        let (result, read, written) =
            self.decoder.decode_to_utf8_without_replacement(bytes, &mut self.buffer, is_last);
        self.from.consume(read);
        let text = self.buffer.split_at(written).0;
        // `contains` is much faster than a search for the position.
        let nul = text.contains(&0).then(|| text.iter().take_while(|byte| **byte != 0).count());
        self.unread = 0..nul.unwrap_or(written);
        if nul.is_some() || matches!(result, DecoderResult::Malformed(..)) {
            self.ending = Some(Err(NotText));
        } else if is_last {
            self.ending = Some(Ok(()));
        }
        Ok(())
    }
}

impl<R: BufRead> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() {
            if let Some(ending) = self.ending {
                ending?;
                break;
            }
            self.refill()?;
        }
        Ok(self.buffer.get(self.unread.clone()).unwrap_or_default())
    }

    fn consume(&mut self, amount: usize) {
        self.unread.start += amount;
    }
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(to)?;
        self.consume(count);
        Ok(count)
    }
}
