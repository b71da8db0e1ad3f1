//! `WireError`: the reasons why bytes are not a valid ZooKeeper message.

/// Why bytes could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum WireError {
    /// The payload ends before the record does.
    #[error("the record is at least {missing} bytes longer than its frame")]
    Short {
        /// The number of missing bytes.
        missing: usize,
    },
    /// The record ends before the payload does.
    #[error("{extra} bytes follow the record")]
    Trailing {
        /// The number of surplus bytes.
        extra: usize,
    },
    /// A length below -1.
    #[error("an invalid length of {0}")]
    Length(i32),
    /// The length of a frame is negative or above the limit.
    #[error("a frame of {length} bytes; the limit is {limit}")]
    FrameLength {
        /// The length in the frame.
        length: i32,
        /// The limit.
        limit: usize,
    },
    /// Null (a length of -1) where a value is required.
    #[error("null where a value is needed")]
    Null,
    /// A string that is not UTF-8.
    #[error("a string that is not UTF-8")]
    Text,
    /// An unknown operation, or an operation that is not allowed here.
    #[error("unknown operation {0}")]
    OpCode(i32),
    /// A reply without a request.
    #[error("a reply to the unknown xid {0}")]
    Xid(i32),
}

/// Describes the error for a file, which has records but no frames.
impl From<WireError> for std::io::Error {
    fn from(err: WireError) -> Self {
        let text = match err {
            WireError::Short { .. } => "a field is longer than its record".into(),
            WireError::Length(length) => format!("the length {length} is out of range"),
            other => other.to_string(),
        };
        Self::new(std::io::ErrorKind::InvalidData, text)
    }
}
