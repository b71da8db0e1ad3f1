//! `Relay`: the requests of one client on its own link to one cell. It matches replies with them, and has no I/O.
//!
//! It also notes each write for the audit log, and sets the watch of the fence.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zkcells::Moment;
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ErrorCode, OpCode, Request, WatchEvent, raw};

use crate::gateway::observe::auditor::{Auditor, Receipt};
use crate::gateway::upstream::cell::Upstream;
use crate::gateway::upstream::fence::Fence;
use crate::socket::next_xid;

/// How many requests of one client may wait for replies.
pub(super) const MAX_IN_FLIGHT: usize = 1024;

/// How many bytes of requests of one client may wait for replies. The last request may exceed the limit.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;

/// The xid of the `exists` that sets the watch of the fence. It is among the first requests of a link.
const FENCE_XID: i32 = i32::MAX;

/// How many bytes of frames may wait for that request, if the server has throttled it.
const MAX_HELD_BYTES: usize = 64 << 20;

/// The requests in flight on a link. Each carries a `T` that identifies who gets the reply.
pub(super) struct Relay<T> {
    /// The frames that the link must send.
    pub(super) output: BytesMut,
    upstream: Arc<Upstream>,
    in_flight: VecDeque<Sent<T>>,
    in_flight_bytes: usize,
    last_xid: i32,
    pub(super) auditor: Option<Box<Auditor>>,
    guard: Guard,
}

/// How far the fence of the cell is set up on a link.
#[derive(PartialEq, Eq)]
enum Guard {
    /// The watch must wait for the client's credentials, because a server that demands them would end the session.
    Due,
    /// The request for the watch is ahead of all others.
    Asked,
    /// The server has throttled it, so these frames, of this size, must wait for its repetition.
    Holding(VecDeque<Bytes>, usize),
    /// They may pass, before any later frame.
    Releasing(VecDeque<Bytes>),
    Done,
}

/// A request in flight.
pub(super) struct Sent<T> {
    pub(super) op: OpCode,
    pub(super) at: Moment,
    /// The paths as the client wrote them.
    pub(super) paths: Vec<String>,
    pub(super) purpose: T,
    /// The lines of the audit log for a write, once it has a reply.
    pub(super) receipt: Option<Receipt>,
    xid: i32,
    bytes: usize,
}

/// A frame of the server.
pub(super) enum Incoming<T> {
    Event(i64, WatchEvent),
    Reply(Sent<T>, RawReply),
}

impl<T> Relay<T> {
    pub(super) fn new(upstream: &Arc<Upstream>, auditor: Option<Box<Auditor>>) -> Self {
        Relay {
            output: BytesMut::new(),
            upstream: upstream.clone(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_xid: 0,
            auditor,
            guard: if upstream.guards_links() { Guard::Due } else { Guard::Done },
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Returns when the oldest request in flight was sent.
    pub(super) fn oldest(&self) -> Option<Moment> {
        self.in_flight.front().map(|sent| sent.at)
    }

    /// Returns the purposes of the requests in flight, oldest first.
    pub(super) fn purposes(&self) -> impl Iterator<Item = &T> {
        self.in_flight.iter().map(|sent| &sent.purpose)
    }

    /// Whether further requests must wait.
    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() >= MAX_IN_FLIGHT || self.in_flight_bytes >= MAX_IN_FLIGHT_BYTES
    }

    /// Sets the watch of the fence before the first request that needs it.
    fn guard_before(&mut self, op: OpCode) {
        if self.guard == Guard::Due
            && !matches!(op, OpCode::Auth | OpCode::Sasl)
            && let Some(fence) = self.upstream.fence.clone()
        {
            self.guard = Guard::Asked;
            self.watch_state(&fence);
        }
    }

    fn watch_state(&mut self, fence: &Fence) {
        let path = fence.paths.state.to_string();
        raw::put_request(&mut self.output, FENCE_XID, &Request::Exists { path, watch: true });
    }

    /// Returns the frames that must be [received](Self::receive) again, before any other.
    pub(super) fn take_released(&mut self) -> Option<VecDeque<Bytes>> {
        let Guard::Releasing(frames) = &mut self.guard else { return None };
        let frames = std::mem::take(frames);
        self.guard = Guard::Done;
        Some(frames)
    }

    /// Takes a frame while the watch of the fence is being set. Returns it if it may pass.
    fn guarded(&mut self, payload: Bytes) -> io::Result<Option<RawReply>> {
        let mut reply = RawReply::split(payload.clone()).map_err(io::Error::other)?;
        let upstream = self.upstream.clone();
        let Some(fence) = &upstream.fence else { return Ok(Some(reply)) };
        if reply.xid != FENCE_XID {
            match &mut self.guard {
                Guard::Holding(_, bytes) if *bytes > MAX_HELD_BYTES => {
                    return Err(io::ErrorKind::OutOfMemory.into());
                }
                Guard::Holding(frames, bytes) => {
                    *bytes += payload.len();
                    frames.push_back(payload);
                }
                Guard::Releasing(frames) => frames.push_back(payload),
                _ => return Ok(Some(reply)),
            }
            return Ok(None);
        }
        match (reply.code, &mut self.guard) {
            (ErrorCode::NO_NODE, Guard::Asked) => self.guard = Guard::Done,
            (ErrorCode::NO_NODE, Guard::Holding(frames, _)) => {
                self.guard = Guard::Releasing(std::mem::take(frames))
            }
            (ErrorCode::THROTTLED_OP, guard) => {
                if *guard == Guard::Asked {
                    *guard = Guard::Holding(VecDeque::new(), 0);
                }
                self.watch_state(fence);
            }
            // The server closes the connection, and would have given the reason in its reply to the client's request.
            (ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH, Guard::Asked) => {
                let next = self
                    .in_flight
                    .iter()
                    .find(|sent| !matches!(sent.op, OpCode::Auth | OpCode::Sasl));
                reply.xid = next.ok_or(io::ErrorKind::InvalidData)?.xid;
                return Ok(Some(reply));
            }
            _ => return Err(fence.on_state_seen()),
        }
        Ok(None)
    }

    /// Adds `request`, which has server-side paths, to the output. The gateway's own requests have no `paths`.
    pub(super) fn send(&mut self, request: Request, paths: Vec<String>, purpose: T, at: Moment) {
        let op = request.op();
        let xid = next_xid(&mut self.last_xid, op);
        self.guard_before(op);
        if op == OpCode::Sasl
            && let Some(fence) = &self.upstream.fence
        {
            fence.on_sasl();
        }
        let before = self.output.len();
        if let Some(auditor) = &mut self.auditor {
            auditor.on_request(xid, &request, &paths);
        }
        raw::put_request(&mut self.output, xid, &request);
        let bytes = self.output.len() - before;
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(Sent { op, at, paths, purpose, receipt: None, xid, bytes });
    }

    /// Takes a frame of the server. Returns `None` if it was for the relay itself.
    pub(super) fn receive(&mut self, payload: Bytes) -> io::Result<Option<Incoming<T>>> {
        let reply = if self.guard == Guard::Done {
            RawReply::split(payload).map_err(io::Error::other)?
        } else {
            let Some(reply) = self.guarded(payload)? else { return Ok(None) };
            reply
        };
        if let Some(event) = reply.event().map_err(io::Error::other)? {
            self.upstream.check_event(&event.path)?;
            return Ok(Some(Incoming::Event(reply.zxid, event)));
        }
        // Replies to `auth` and `sasl` overtake others.
        let index = self.in_flight.iter().position(|sent| sent.xid == reply.xid);
        let sent = index.and_then(|index| self.in_flight.remove(index));
        let mut sent = sent.ok_or_else(|| io::Error::other("a reply without a request"))?;
        sent.receipt = self.auditor.as_mut().and_then(|auditor| auditor.on_reply(&reply));
        self.in_flight_bytes -= sent.bytes;
        if self.in_flight.is_empty() {
            self.in_flight.shrink_to(4);
        }
        Ok(Some(Incoming::Reply(sent, reply)))
    }
}
