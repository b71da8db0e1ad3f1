//! Detects, decompresses and compresses node data in gzip, zlib and zstd.

use std::io;
use std::io::Read;

use flate2::bufread::{GzEncoder, MultiGzDecoder, ZlibDecoder, ZlibEncoder};

use super::MAX_UNPACKED;

/// A format of compressed data.
///
/// ```
/// use zkcells_data::decode::Compression;
///
/// let packed = Compression::Gzip.pack(b"hello")?;
/// assert_eq!(Compression::unpack(&packed), Some((Compression::Gzip, b"hello".to_vec())));
/// assert_eq!(Compression::unpack(b"hello"), None);
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// RFC 1952, used by Helix, Pinot, Druid and Curator.
    Gzip,
    /// RFC 1950, used by Solr and Zuul.
    Zlib,
    /// RFC 8878, used by Storm and Pulsar.
    Zstd,
}

impl Compression {
    /// Returns the format and the content of `data`.
    ///
    /// Returns `None` if `data` is not compressed, is damaged, ends with other bytes, or contains
    /// more than [`MAX_UNPACKED`] bytes.
    pub fn unpack(mut data: &[u8]) -> Option<(Self, Vec<u8>)> {
        let (format, content) = Self::unpack_start(&mut data)?;
        (data.is_empty() && content.len() <= MAX_UNPACKED).then_some((format, content))
    }

    /// Whether `data` is compressed, and contains more than [`MAX_UNPACKED`] bytes.
    pub fn is_too_large(mut data: &[u8]) -> bool {
        Self::unpack_start(&mut data).is_some_and(|(_, content)| content.len() > MAX_UNPACKED)
    }

    /// Unpacks at most one byte more than `MAX_UNPACKED`, and leaves the unread bytes in `data`.
    fn unpack_start(data: &mut &[u8]) -> Option<(Self, Vec<u8>)> {
        let format = Self::of(data)?;
        let content = match format {
            Self::Gzip => read_bounded(MultiGzDecoder::new(data)),
            Self::Zlib => read_bounded(ZlibDecoder::new(data)),
            #[cfg(feature = "zstd")]
            Self::Zstd => read_bounded(zstd::Decoder::with_buffer(data).ok()?),
            #[cfg(not(feature = "zstd"))]
            Self::Zstd => None,
        };
        Some((format, content?))
    }

    /// Returns the format that the first bytes of `data` announce.
    pub fn of(data: &[u8]) -> Option<Self> {
        match data {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..] => Some(Self::Zlib),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Compresses `content` at the default level of the format.
    ///
    /// # Errors
    ///
    /// Fails if the compressor cannot allocate memory.
    pub fn pack(self, content: &[u8]) -> io::Result<Vec<u8>> {
        let level = flate2::Compression::default();
        let mut packed = Vec::new();
        match self {
            Self::Gzip => GzEncoder::new(content, level).read_to_end(&mut packed)?,
            Self::Zlib => ZlibEncoder::new(content, level).read_to_end(&mut packed)?,
            // Unlike the streaming encoder, this stores the content size in the frame. Some readers need it.
            #[cfg(feature = "zstd")]
            Self::Zstd => return zstd::bulk::compress(content, 0),
            #[cfg(not(feature = "zstd"))]
            Self::Zstd => return Err(crate::no_zstd()),
        };
        Ok(packed)
    }

    /// The name in lower case, such as `gzip`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zlib => "zlib",
            Self::Zstd => "zstd",
        }
    }
}

/// Reads `decoder` to its end, or until it exceeds `MAX_UNPACKED` bytes. Returns `None` on an error.
fn read_bounded(decoder: impl Read) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    decoder.take(MAX_UNPACKED as u64 + 1).read_to_end(&mut content).ok()?;
    Some(content)
}
