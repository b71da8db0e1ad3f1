//! The primitives of ZooKeeper's encoding: big-endian numbers and length prefixes.

use std::fmt;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::error::WireError;

/// A value that can be encoded and decoded.
pub trait JuteRecord: Sized {
    /// Consumes one value. Fails if the bytes are invalid, or too few.
    fn read(from: &mut Bytes) -> Result<Self, WireError>;
    /// Appends the value.
    fn write(&self, to: &mut BytesMut);
}

/// A source of encoded fields, which lends them without a copy: a slice, or a file that is too large for memory.
pub trait JuteInput {
    /// The error of all reads.
    type Error: From<WireError>;

    /// Consumes the next `count` bytes.
    fn bytes(&mut self, count: usize) -> Result<&[u8], Self::Error>;

    /// Consumes the next `N` bytes.
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Self::Error> {
        Ok(self.bytes(N)?.try_into().map_err(|_| WireError::Short { missing: 1 })?)
    }

    /// Reads an `int`.
    fn int(&mut self) -> Result<i32, Self::Error> {
        self.array().map(i32::from_be_bytes)
    }

    /// Reads a `long`.
    fn long(&mut self) -> Result<i64, Self::Error> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads a length or count of at most `limit`; `None` is null.
    fn length(&mut self, limit: usize) -> Result<Option<usize>, Self::Error> {
        let length = self.int()?;
        match usize::try_from(length) {
            Ok(length) if length <= limit => Ok(Some(length)),
            _ if length == -1 => Ok(None),
            _ => Err(WireError::Length(length).into()),
        }
    }
}

impl JuteInput for &[u8] {
    type Error = WireError;

    #[inline]
    fn bytes(&mut self, count: usize) -> Result<&[u8], WireError> {
        let missing = count.saturating_sub(self.len());
        self.split_off(..count).ok_or(WireError::Short { missing })
    }
}

/// Reads from the start of `from`, and consumes the bytes that were read.
fn consume<T>(
    from: &mut Bytes,
    read: impl FnOnce(&mut &[u8]) -> Result<T, WireError>,
) -> Result<T, WireError> {
    let mut rest = &from[..];
    let value = read(&mut rest)?;
    from.advance(from.len() - rest.len());
    Ok(value)
}

/// Appends a `buffer` or `ustring`; `None` is null.
pub fn write_buffer(bytes: Option<&[u8]>, to: &mut BytesMut) {
    match bytes {
        None => to.put_i32(-1),
        Some(bytes) => {
            write_length(bytes.len(), to);
            to.put_slice(bytes);
        }
    }
}

/// Decodes a payload that is a single record.
pub(super) fn decode_whole<T: JuteRecord>(mut payload: Bytes) -> Result<T, WireError> {
    let record = T::read(&mut payload)?;
    expect_end(&payload)?;
    Ok(record)
}

/// Fails if bytes are left.
pub(super) fn expect_end(rest: &Bytes) -> Result<(), WireError> {
    if rest.is_empty() { Ok(()) } else { Err(WireError::Trailing { extra: rest.len() }) }
}

fn ensure_remaining(from: &Bytes, length: usize) -> Result<(), WireError> {
    match length.checked_sub(from.len()) {
        None | Some(0) => Ok(()),
        Some(missing) => Err(WireError::Short { missing }),
    }
}

/// Reads a length. Returns `None` for null.
fn read_length(from: &mut Bytes) -> Result<Option<usize>, WireError> {
    consume(from, |rest| rest.length(usize::MAX))
}

/// Writes a length. No part of a frame is longer than `i32::MAX`.
fn write_length(length: usize, to: &mut BytesMut) {
    to.put_i32(i32::try_from(length).unwrap_or(i32::MAX));
}

impl JuteRecord for i32 {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        consume(from, |rest| rest.int())
    }

    fn write(&self, to: &mut BytesMut) {
        to.put_i32(*self);
    }
}

impl JuteRecord for i64 {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        consume(from, |rest| rest.long())
    }

    fn write(&self, to: &mut BytesMut) {
        to.put_i64(*self);
    }
}

impl JuteRecord for bool {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        ensure_remaining(from, 1)?;
        // As in Java, any other number is true, too.
        Ok(from.get_u8() != 0)
    }

    fn write(&self, to: &mut BytesMut) {
        to.put_u8((*self).into());
    }
}

/// A `buffer`; null is `None`.
impl JuteRecord for Option<Bytes> {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        let Some(length) = read_length(from)? else { return Ok(None) };
        ensure_remaining(from, length)?;
        Ok(Some(from.split_to(length)))
    }

    fn write(&self, to: &mut BytesMut) {
        write_buffer(self.as_deref(), to);
    }
}

/// A `ustring`; null is `None`.
impl JuteRecord for Option<String> {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        let Some(bytes) = Option::<Bytes>::read(from)? else { return Ok(None) };
        let text = std::str::from_utf8(&bytes).map_err(|_| WireError::Text)?;
        Ok(Some(text.to_owned()))
    }

    fn write(&self, to: &mut BytesMut) {
        write_buffer(self.as_deref().map(str::as_bytes), to);
    }
}

/// A `ustring` that is never null.
impl JuteRecord for String {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        Option::<String>::read(from)?.ok_or(WireError::Null)
    }

    fn write(&self, to: &mut BytesMut) {
        write_buffer(Some(self.as_bytes()), to);
    }
}

/// A `vector`; null is `None`.
impl<T: JuteRecord> JuteRecord for Option<Vec<T>> {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        let Some(count) = read_length(from)? else { return Ok(None) };
        // Every element has at least a length, so a count that cannot fit is rejected before memory
        // is allocated.
        ensure_remaining(from, count.saturating_mul(4))?;
        (0..count).map(|_| T::read(from)).collect::<Result<_, _>>().map(Some)
    }

    fn write(&self, to: &mut BytesMut) {
        match self {
            None => to.put_i32(-1),
            Some(elements) => elements.write(to),
        }
    }
}

/// A `vector` that is never null.
impl<T: JuteRecord> JuteRecord for Vec<T> {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        Option::<Vec<T>>::read(from)?.ok_or(WireError::Null)
    }

    fn write(&self, to: &mut BytesMut) {
        write_length(self.len(), to);
        for element in self {
            element.write(to);
        }
    }
}

/// A secret `buffer`. `Debug` prints `***`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Hidden(pub Option<Bytes>);

impl From<&[u8]> for Hidden {
    fn from(bytes: &[u8]) -> Self {
        Hidden(Some(Bytes::copy_from_slice(bytes)))
    }
}

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl JuteRecord for Hidden {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        Option::<Bytes>::read(from).map(Hidden)
    }

    fn write(&self, to: &mut BytesMut) {
        self.0.write(to);
    }
}
