//! Reads the fields of ZooKeeper's files, and never allocates more than the bytes that are really there.

use crate::archive::read_error_kind;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;

use adler2::Adler32;
use zkcells::{Acl, Error, ErrorKind, Perms};
use zkcells_wire::JuteInput;

pub(super) const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// The start of snappy-java's own frame, which is not the standard Snappy frame.
pub(super) const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";
/// The size limit of a field or log record. Servers allow 1 MiB unless `jute.maxbuffer` is raised.
pub(super) const MAX_FIELD_BYTES: usize = 256 << 20;
/// The size limit of a Snappy block. Servers write blocks of 32 KiB.
const MAX_BLOCK_BYTES: usize = 4 << 20;
const CHUNK_BYTES: usize = 64 << 10;

/// Returns the error for a failed read of `file`.
pub(super) fn read_error(file: &Path, err: &io::Error) -> Error {
    Error::new("read", file.to_string_lossy(), read_error_kind(err)).with_detail(err.to_string())
}

/// Returns the error about the content of `file`.
pub(super) fn file_error(file: &Path, why: impl Display) -> Error {
    Error::new("read", file.to_string_lossy(), ErrorKind::BadData).with_detail(why.to_string())
}

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(super) fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the file is truncated")
}

/// The fields of files. Their sizes are limited, and null counts as empty where servers write it so.
pub(super) trait Fields: JuteInput<Error: Into<io::Error>> {
    fn count(&mut self) -> io::Result<usize> {
        Ok(self.length(MAX_FIELD_BYTES).map_err(Into::into)?.unwrap_or(0))
    }

    fn buffer(&mut self) -> io::Result<Option<&[u8]>> {
        let length = self.length(MAX_FIELD_BYTES).map_err(Into::into)?;
        length.map(|length| self.bytes(length)).transpose().map_err(Into::into)
    }

    fn text(&mut self) -> io::Result<&str> {
        str::from_utf8(self.buffer()?.unwrap_or_default())
            .map_err(|_| invalid("a string is not UTF-8"))
    }

    fn acl(&mut self) -> io::Result<Vec<Acl>> {
        let mut acl = Vec::new();
        for _ in 0..self.count()? {
            let perms = Perms::from_bits(self.int().map_err(Into::into)?.cast_unsigned());
            let scheme = self.text()?.to_owned();
            if scheme.is_empty() {
                return Err(invalid("an ACL entry has no scheme"));
            }
            // Servers write a character above U+FFFF as two surrogates, which is not UTF-8.
            let id = String::from_utf8_lossy(self.buffer()?.unwrap_or_default());
            acl.push(Acl::new(perms, scheme, id));
        }
        Ok(acl)
    }
}

impl Fields for &[u8] {}
impl Fields for Input {}

/// A buffered stream that knows its offset, and the checksum of all consumed bytes.
pub(super) struct Input {
    from: Box<dyn Read + Send>,
    buffer: Vec<u8>,
    /// How many bytes of `buffer` are consumed.
    consumed: usize,
    /// The offset and checksum at the start of `buffer`.
    start: u64,
    checksum: Adler32,
    is_compressed: bool,
}

impl Input {
    pub(super) fn new(from: impl Read + Send + 'static) -> Self {
        let from = Box::new(from);
        let checksum = Adler32::new();
        Input { from, buffer: Vec::new(), consumed: 0, start: 0, checksum, is_compressed: false }
    }

    /// Opens a file that may be compressed with gzip or Snappy.
    pub(super) fn unpack(file: &Path) -> io::Result<Self> {
        let mut from = BufReader::new(File::open(file)?);
        let input = if from.fill_buf()?.starts_with(GZIP_MAGIC) {
            Input::new(flate2::bufread::GzDecoder::new(from))
        } else if from.fill_buf()?.starts_with(SNAPPY_MAGIC) {
            let mut blocks = Input::new(from);
            // Two version numbers follow the magic.
            blocks.bytes(SNAPPY_MAGIC.len() + 8)?;
            Input::new(SnappyBlocks { blocks, block: io::Cursor::default() })
        } else {
            return Ok(Input::new(from));
        };
        Ok(Input { is_compressed: true, ..input })
    }

    pub(super) fn offset(&self) -> u64 {
        self.start + self.consumed as u64
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Describes `offset` for a message.
    pub(super) fn place(&self, offset: u64) -> String {
        format!("{}offset {offset}", if self.is_compressed { "uncompressed " } else { "" })
    }

    /// Returns the Adler-32 of all consumed bytes.
    pub(super) fn checksum(&mut self) -> u32 {
        self.discard_consumed();
        self.checksum.checksum()
    }

    fn discard_consumed(&mut self) {
        self.checksum.write_slice(&self.buffer[..self.consumed]);
        self.buffer.drain(..self.consumed);
        self.start += std::mem::take(&mut self.consumed) as u64;
    }

    /// Returns the next `count` bytes without consuming them; fewer at the end.
    pub(super) fn peek(&mut self, count: usize) -> io::Result<&[u8]> {
        if self.buffer.len() - self.consumed < count {
            self.discard_consumed();
            let wanted = (count - self.buffer.len()).max(CHUNK_BYTES);
            self.from.by_ref().take(wanted as u64).read_to_end(&mut self.buffer)?;
        }
        // Invariant: `consumed` never exceeds the length of `buffer`.
        Ok(&self.buffer[self.consumed..self.buffer.len().min(self.consumed + count)])
    }

    /// Skips zeros, and returns whether they reach the end of the input. Nothing can be read afterwards.
    pub(super) fn skip_zeros_to_end(&mut self) -> io::Result<bool> {
        static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];
        loop {
            let chunk = self.peek(CHUNK_BYTES)?;
            if chunk.is_empty() || !ZEROS.starts_with(chunk) {
                return Ok(chunk.is_empty());
            }
            // The checksum of the zeros is never needed.
            let length = chunk.len();
            self.buffer.drain(self.consumed..self.consumed + length);
        }
    }
}

impl JuteInput for Input {
    type Error = io::Error;

    #[inline]
    fn bytes(&mut self, count: usize) -> io::Result<&[u8]> {
        if self.buffer.len() - self.consumed < count && self.peek(count)?.len() < count {
            return Err(truncated());
        }
        self.consumed += count;
        Ok(&self.buffer[self.consumed - count..self.consumed])
    }
}

/// Decompresses the length-prefixed blocks of snappy-java.
struct SnappyBlocks {
    blocks: Input,
    block: io::Cursor<Vec<u8>>,
}

impl Read for SnappyBlocks {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.block.fill_buf()?.is_empty() && !self.blocks.peek(1)?.is_empty() {
            let packed = self.blocks.buffer()?.unwrap_or_default();
            if snap::raw::decompress_len(packed)? > MAX_BLOCK_BYTES {
                return Err(invalid("a Snappy block is too large"));
            }
            self.block = io::Cursor::new(snap::raw::Decoder::new().decompress_vec(packed)?);
        }
        self.block.read(to)
    }
}
