//! ZooKeeper's wire protocol: encodes and decodes all requests and replies.
//!
//! A connection is a stream of [frames](frame): a length and a payload. The first payload each way
//! is a [`ConnectRequest`] and a [`ConnectResponse`]; afterwards clients send a header (an `xid`
//! and an [`OpCode`]) with a [`Request`], and servers reply with a header (the same `xid`, a zxid, an
//! [`ErrorCode`]) and a [`Response`], or send a [`WatchEvent`]. The format of a reply
//! depends on its request, so decoding both directions needs a [`Dialogue`] per connection.
//!
//! This crate does no I/O, never panics on invalid bytes, and allocates memory only for bytes that
//! have arrived.
//!
//! ```
//! # fn main() -> Result<(), zkcells_wire::WireError> {
//! use zkcells_wire::{ClientFrame, Dialogue, Request, Response, ServerFrame};
//! let request = Request::Exists { path: "/motd".into(), watch: false };
//! let mut dialogue = Dialogue::connected();
//! let sent = ClientFrame::Request { xid: 7, request: request.clone() }.encode();
//! assert_eq!(dialogue.client(sent)?, ClientFrame::Request { xid: 7, request });
//! let stat = zkcells_wire::Stat::default();
//! let reply = ServerFrame::Reply { xid: 7, zxid: 1, result: Ok(Response::Exists { stat }) };
//! assert_eq!(dialogue.server(reply.encode())?, reply);
//! # Ok(()) }
//! ```

mod code;
mod connect;
mod dialogue;
mod error;
mod event;
pub mod frame;
mod jute;
pub mod membership;
mod multi;
pub mod quota;
pub mod raw;
mod records;
mod request;
mod response;
pub mod rules;
pub mod server;
mod srvr;
mod stat;

pub use code::{ErrorCode, OpCode, xid};
pub use connect::{ConnectRequest, ConnectResponse};
pub use dialogue::{ClientFrame, Dialogue, ServerFrame};
pub use error::WireError;
pub use event::{EventKind, WatchEvent};
pub use jute::{Hidden, JuteInput, JuteRecord, write_buffer};
pub use multi::{MultiRequest, MultiResult};
pub use records::{Acl, ClientInfo};
pub use request::Request;
pub use response::Response;
pub use srvr::{SrvrReply, parse_version};
pub use stat::{Stat, parse_id};

#[cfg(test)]
mod tests;
