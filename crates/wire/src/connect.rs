//! The first payload in each direction, which opens or resumes a session.

use bytes::{Bytes, BytesMut};

use super::error::WireError;
use super::jute::{Hidden, JuteRecord, decode_whole};
use super::records::field_order;

/// The first payload of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectRequest {
    /// Always 0.
    pub protocol_version: i32,
    /// The latest transaction that the client has seen. A server that has not seen it closes the
    /// connection.
    pub last_zxid_seen: i64,
    /// The requested session timeout in milliseconds.
    pub timeout: i32,
    /// The session to resume; 0 for a new one.
    pub session_id: i64,
    /// The password of the session.
    pub passwd: Hidden,
    /// Whether a read-only server is acceptable. Old clients omit this.
    pub read_only: Option<bool>,
}

/// The first payload of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectResponse {
    /// Always 0.
    pub protocol_version: i32,
    /// The granted session timeout in milliseconds; 0 if the session has ended.
    pub timeout: i32,
    /// The session; 0 if it has ended.
    pub session_id: i64,
    /// The password to resume the session.
    pub passwd: Hidden,
    /// Whether the server is read-only. Omitted for clients that omit it.
    pub read_only: Option<bool>,
}

field_order! { ConnectRequest: protocol_version, last_zxid_seen, timeout, session_id, passwd, read_only }
field_order! { ConnectResponse: protocol_version, timeout, session_id, passwd, read_only }

impl ConnectRequest {
    /// Decodes a payload.
    ///
    /// # Errors
    ///
    /// A [`WireError`] if the bytes are invalid.
    pub fn decode(payload: Bytes) -> Result<Self, WireError> {
        decode_whole(payload)
    }

    /// Encodes the payload.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::new();
        self.write(&mut to);
        to.freeze()
    }
}

impl ConnectResponse {
    /// The reply to a client whose session has ended or never existed.
    pub fn expired(request: &ConnectRequest) -> Self {
        ConnectResponse {
            protocol_version: 0,
            timeout: 0,
            session_id: 0,
            passwd: Hidden::from(&[0; 16][..]),
            read_only: request.read_only.map(|_| false),
        }
    }

    /// Decodes a payload.
    ///
    /// # Errors
    ///
    /// A [`WireError`] if the bytes are invalid.
    pub fn decode(payload: Bytes) -> Result<Self, WireError> {
        decode_whole(payload)
    }

    /// Encodes the payload.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::new();
        self.write(&mut to);
        to.freeze()
    }
}

/// The last byte, which old versions omit.
impl JuteRecord for Option<bool> {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        if from.is_empty() { Ok(None) } else { bool::read(from).map(Some) }
    }

    fn write(&self, to: &mut BytesMut) {
        if let Some(flag) = self {
            flag.write(to);
        }
    }
}
