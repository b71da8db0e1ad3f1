//! Splits and writes frames without decoding their bodies, for servers and proxies.

use bytes::{BufMut as _, Bytes, BytesMut};

use super::code::{ErrorCode, xid};
use super::error::WireError;
use super::event::WatchEvent;
use super::jute::JuteRecord;
use super::response::Response;
use crate::{OpCode, Request, Stat};

/// Returns the xid, the opcode and the body of a request.
pub fn split_request(mut payload: Bytes) -> Result<(i32, i32, Bytes), WireError> {
    Ok((i32::read(&mut payload)?, i32::read(&mut payload)?, payload))
}

/// Appends a frame whose payload `write` appends.
pub fn put_frame(to: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let start = to.len();
    to.put_i32(0);
    write(to);
    let length = i32::try_from(to.len() - start - 4).unwrap_or(i32::MAX);
    if let Some(head) = to.get_mut(start..start + 4) {
        head.copy_from_slice(&length.to_be_bytes());
    }
}

/// Appends a reply whose body `write` appends.
pub fn put_reply_with(
    to: &mut BytesMut,
    (xid, zxid, code): (i32, i64, ErrorCode),
    write: impl FnOnce(&mut BytesMut),
) {
    put_frame(to, |to| {
        xid.write(to);
        zxid.write(to);
        code.write(to);
        write(to);
    });
}

/// Appends the frame of a reply.
pub fn put_reply(to: &mut BytesMut, xid: i32, zxid: i64, result: &Result<Response, ErrorCode>) {
    match result {
        Ok(response) => put_reply_with(to, (xid, zxid, ErrorCode::OK), |to| response.write(to)),
        Err(code) => put_reply_with(to, (xid, zxid, *code), |_| {}),
    }
}

/// Appends the reply to a failed SASL message. Unlike other errors, it has a body: a null token.
pub fn put_sasl_failure(to: &mut BytesMut, xid: i32) {
    put_reply_with(to, (xid, 0, ErrorCode::AUTH_FAILED), |to| (-1_i32).write(to));
}

/// Appends the frame of a watch event.
pub fn put_event(to: &mut BytesMut, zxid: i64, event: &WatchEvent) {
    put_reply_with(to, (xid::EVENT, zxid, ErrorCode::OK), |to| event.write(to));
}

/// The encoded size of a `Stat`.
const STAT_BYTES: usize = 68;

/// A reply or an event, with its body as the server sent it.
#[derive(Clone, Debug)]
pub struct RawReply {
    /// The number of the request.
    pub xid: i32,
    /// The last transaction of the server.
    pub zxid: i64,
    /// The result.
    pub code: ErrorCode,
    /// The bytes after the header.
    pub body: Bytes,
}

impl RawReply {
    /// Decodes the header of `payload`. Fails if it is too short.
    pub fn split(mut payload: Bytes) -> Result<Self, WireError> {
        let from = &mut payload;
        let xid = i32::read(from)?;
        let zxid = i64::read(from)?;
        let code = ErrorCode::read(from)?;
        Ok(RawReply { xid, zxid, code, body: payload })
    }

    /// Returns the event, or `None` if this is the reply to a request.
    ///
    /// The path need not be UTF-8: servers echo the invalid paths of a `setWatches` in their own encoding.
    pub fn event(&self) -> Result<Option<WatchEvent>, WireError> {
        if self.xid != xid::EVENT {
            return Ok(None);
        }
        let from = &mut self.body.clone();
        let kind = i32::read(from)?;
        let state = i32::read(from)?;
        let path = Option::<Bytes>::read(from)?.unwrap_or_default();
        Ok(Some(WatchEvent { kind, state, path: String::from_utf8_lossy(&path).into_owned() }))
    }

    /// Decodes the reply to a request for `op`. A malformed body counts as `MarshallingError`.
    pub fn decode(&self, op: OpCode) -> Result<Response, ErrorCode> {
        if self.code != ErrorCode::OK {
            return Err(self.code);
        }
        Response::read(op, &mut self.body.clone()).map_err(|_| ErrorCode::MARSHALLING)
    }

    /// Splits a body that ends in a `Stat`, as the replies to `exists`, `getData` and `getChildren2` do.
    pub fn split_stat(&self) -> Result<(Bytes, Stat), ErrorCode> {
        if self.code != ErrorCode::OK {
            return Err(self.code);
        }
        let mut stat = self.body.clone();
        let before = stat.split_to(self.body.len().saturating_sub(STAT_BYTES));
        Ok((before, Stat::read(&mut stat).map_err(|_| ErrorCode::MARSHALLING)?))
    }
}

/// Appends the frame of a request.
pub fn put_request(to: &mut BytesMut, xid: i32, request: &Request) {
    put_frame(to, |to| {
        xid.write(to);
        request.op().write(to);
        request.write(to);
    });
}
