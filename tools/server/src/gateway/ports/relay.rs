//! `Relay`: the requests of one client on its own link to one cell. It matches replies with them, and has no I/O.
//!
//! It also notes each write for the audit log.

use std::collections::VecDeque;
use std::io;

use bytes::{Bytes, BytesMut};
use zkcells::Moment;
use zkcells_wire::raw::RawReply;
use zkcells_wire::{OpCode, Request, WatchEvent, raw};

use crate::gateway::xids::next_xid;
use crate::observe::auditor::{Auditor, Receipt};

/// How many requests of one client may wait for replies.
pub(super) const MAX_IN_FLIGHT: usize = 1024;

/// How many bytes of requests of one client may wait for replies. The last request may exceed the limit.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;

/// The requests in flight on a link. Each carries a `T` that identifies who gets the reply.
pub(super) struct Relay<T> {
    /// The frames that the link must send.
    pub(super) output: BytesMut,
    in_flight: VecDeque<Sent<T>>,
    in_flight_bytes: usize,
    last_xid: i32,
    pub(super) auditor: Option<Box<Auditor>>,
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
    pub(super) fn new(auditor: Option<Box<Auditor>>) -> Self {
        Relay {
            output: BytesMut::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_xid: 0,
            auditor,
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

    /// Adds `request`, which has server-side paths, to the output. The gateway's own requests have no `paths`.
    pub(super) fn send(&mut self, request: Request, paths: Vec<String>, purpose: T, at: Moment) {
        let op = request.op();
        let xid = next_xid(&mut self.last_xid, op);
        let before = self.output.len();
        if let Some(auditor) = &mut self.auditor {
            auditor.on_request(xid, &request, &paths);
        }
        raw::put_request(&mut self.output, xid, &request);
        let bytes = self.output.len() - before;
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(Sent { op, at, paths, purpose, receipt: None, xid, bytes });
    }

    /// Takes a frame of the server.
    pub(super) fn receive(&mut self, payload: Bytes) -> io::Result<Incoming<T>> {
        let reply = RawReply::split(payload).map_err(io::Error::other)?;
        if let Some(event) = reply.event().map_err(io::Error::other)? {
            return Ok(Incoming::Event(reply.zxid, event));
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
        Ok(Incoming::Reply(sent, reply))
    }
}
