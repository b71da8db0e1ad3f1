//! Frames: a length of four bytes, followed by the payload.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::error::WireError;

/// The default limit for frames from clients (`jute.maxbuffer`), plus headers.
pub const FROM_CLIENT: usize = 0xf_ffff + 1024;

/// The limit for frames from servers. Lists may be longer than any request.
pub const FROM_SERVER: usize = 256 << 20;

/// Removes the first payload from `stream`. Returns `None` while it is incomplete.
///
/// Memory is allocated as bytes arrive, not by the announced length.
///
/// ```
/// use bytes::BytesMut;
/// use zkcells_wire::frame;
/// let mut stream = BytesMut::from(&b"\0\0\0\x02hi\0"[..]);
/// assert_eq!(frame::next(&mut stream, 10)?.as_deref(), Some(&b"hi"[..]));
/// assert_eq!(frame::next(&mut stream, 10)?, None);
/// # Ok::<(), zkcells_wire::WireError>(())
/// ```
///
/// # Errors
///
/// `FrameLength` if the length is negative or above `limit`. The stream is then unusable.
pub fn next(stream: &mut BytesMut, limit: usize) -> Result<Option<Bytes>, WireError> {
    let Some(head) = stream.first_chunk::<4>() else { return Ok(None) };
    let length = i32::from_be_bytes(*head);
    let size = usize::try_from(length).ok().filter(|size| *size <= limit);
    let size = size.ok_or(WireError::FrameLength { length, limit })?;
    if stream.len() - 4 < size {
        return Ok(None);
    }
    stream.advance(4);
    Ok(Some(stream.split_to(size).freeze()))
}

/// Puts the length in front of a payload.
pub fn framed(payload: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(4 + payload.len());
    // Longer payloads cannot be encoded; the receiver rejects this length.
    frame.put_i32(i32::try_from(payload.len()).unwrap_or(i32::MIN));
    frame.put_slice(payload);
    frame.freeze()
}

/// The four-letter word at the start of a connection, if the client sent it instead of a frame.
///
/// As the length of a frame it would be above all limits.
///
/// ```
/// use zkcells_wire::frame;
/// assert_eq!(frame::four_letter_word(b"srvr"), Some("srvr"));
/// assert_eq!(frame::four_letter_word(b"\0\0\0\x2d\0"), None);
/// ```
pub fn four_letter_word(stream: &[u8]) -> Option<&str> {
    let word = stream.first_chunk::<4>()?;
    let is_word = word.iter().all(u8::is_ascii_lowercase);
    std::str::from_utf8(word).ok().filter(|_| is_word)
}
