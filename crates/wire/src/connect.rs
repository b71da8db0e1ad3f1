//! The first payload in each direction, which opens or resumes a session.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::error::WireError;
use super::jute::{Hidden, JuteRecord, expect_end};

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

impl ConnectRequest {
    /// Decodes a payload.
    ///
    /// # Errors
    ///
    /// A [`WireError`] if the bytes are invalid.
    pub fn decode(mut payload: Bytes) -> Result<Self, WireError> {
        let from = &mut payload;
        Ok(ConnectRequest {
            protocol_version: JuteRecord::read(from)?,
            last_zxid_seen: JuteRecord::read(from)?,
            timeout: JuteRecord::read(from)?,
            session_id: JuteRecord::read(from)?,
            passwd: JuteRecord::read(from)?,
            read_only: read_only(from)?,
        })
    }

    /// Encodes the payload.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::new();
        self.protocol_version.write(&mut to);
        self.last_zxid_seen.write(&mut to);
        self.timeout.write(&mut to);
        self.session_id.write(&mut to);
        self.passwd.write(&mut to);
        write_read_only(self.read_only, &mut to);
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
    pub fn decode(mut payload: Bytes) -> Result<Self, WireError> {
        let from = &mut payload;
        Ok(ConnectResponse {
            protocol_version: JuteRecord::read(from)?,
            timeout: JuteRecord::read(from)?,
            session_id: JuteRecord::read(from)?,
            passwd: JuteRecord::read(from)?,
            read_only: read_only(from)?,
        })
    }

    /// Encodes the payload.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::new();
        self.protocol_version.write(&mut to);
        self.timeout.write(&mut to);
        self.session_id.write(&mut to);
        self.passwd.write(&mut to);
        write_read_only(self.read_only, &mut to);
        to.freeze()
    }
}

/// The last byte, which old versions omit.
fn read_only(from: &mut Bytes) -> Result<Option<bool>, WireError> {
    if !from.has_remaining() {
        return Ok(None);
    }
    let read_only = bool::read(from)?;
    expect_end(from)?;
    Ok(Some(read_only))
}

fn write_read_only(read_only: Option<bool>, to: &mut BytesMut) {
    if let Some(read_only) = read_only {
        to.put_u8(read_only.into());
    }
}
