//! `Relay`: the link of one client to one cell, which matches replies with their requests.
//!
//! On a replicated cell, it also finds out when the replicas have the client's writes.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, FutureExt as _};
use zkcells::{Error, Moment};
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::create_flags;
use zkcells_wire::{OpCode, Request, Response, WatchEvent, raw};

use super::auditor::Auditor;
use super::cell::{LinkPermit, Upstream};
use super::link::{MAX_REPLY, ServerLink, next_xid};

/// How many requests of one client may wait for replies.
pub(super) const MAX_IN_FLIGHT: usize = 1024;

/// How many bytes of requests of one client may wait for replies. The last request may exceed the limit.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;

/// The xid with which the audit log asks for a client's identities. Other requests never have it.
const WHO_AM_I_XID: i32 = 0;

/// A link with its requests in flight. Each request carries a `T` that tells who gets the reply.
pub(super) struct Relay<T> {
    pub(super) link: ServerLink,
    in_flight: VecDeque<Sent<T>>,
    in_flight_bytes: usize,
    last_xid: i32,
    replication: Option<Box<Replication>>,
    auditor: Option<Box<Auditor>>,
    _permit: LinkPermit,
}

/// A request in flight.
pub(super) struct Sent<T> {
    pub(super) op: OpCode,
    pub(super) at: Moment,
    /// The paths as the client wrote them.
    pub(super) paths: Vec<String>,
    pub(super) purpose: T,
    xid: i32,
    bytes: usize,
    /// The request itself, if it is a write to a replicated cell.
    write: Option<Box<Request>>,
}

/// A frame of the server.
pub(super) enum Incoming<T> {
    Event(i64, WatchEvent),
    Reply(Sent<T>, RawReply),
}

impl<T> Relay<T> {
    pub(super) fn new(
        link: ServerLink,
        permit: LinkPermit,
        upstream: &Arc<Upstream>,
        auditor: Option<Box<Auditor>>,
    ) -> Self {
        let session = link.session().map_or(0, |session| session.session_id);
        let auditor = auditor.map(|auditor| auditor.in_session(upstream, session));
        let replication = upstream.is_replicated().then(|| Box::new(Replication::new(upstream)));
        let in_flight = VecDeque::new();
        Relay {
            link,
            in_flight,
            in_flight_bytes: 0,
            last_xid: 0,
            replication,
            auditor,
            _permit: permit,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.is_unconfirmed()
    }

    /// Returns the purposes of the requests in flight, oldest first.
    pub(super) fn purposes(&self) -> impl Iterator<Item = &T> {
        self.in_flight.iter().map(|sent| &sent.purpose)
    }

    /// Whether further requests must wait.
    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() >= MAX_IN_FLIGHT || self.in_flight_bytes >= MAX_IN_FLIGHT_BYTES
    }

    /// Adds `request`, which has server-side paths, to the link's output.
    pub(super) fn send(&mut self, request: Request, paths: Vec<String>, purpose: T, at: Moment) {
        let op = request.op();
        let output = &mut self.link.socket.output;
        let xid = next_xid(&mut self.last_xid, op);
        let before = output.len();
        if let Some(auditor) = &mut self.auditor {
            if auditor.needs_who_am_i(&request) && self.link.has_who_am_i {
                raw::put_request(output, WHO_AM_I_XID, &Request::WhoAmI {});
            }
            auditor.on_request(xid, &request, &paths);
        }
        raw::put_request(output, xid, &request);
        let bytes = output.len() - before;
        self.in_flight_bytes += bytes;
        // Requests without a client's path are the gateway's own.
        let needs_replicas = self.replication.is_some() && !paths.is_empty();
        let write = (needs_replicas && request.is_transaction()).then(|| Box::new(request));
        self.in_flight.push_back(Sent { op, at, paths, purpose, xid, bytes, write });
    }

    /// Returns the next frame of the server.
    ///
    /// While writes are being confirmed, nothing is read, so that a busy client's replies are not held forever.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Incoming<T>>> {
        let reply = loop {
            if self.replication.as_ref().is_some_and(|it| it.confirming.is_some()) {
                return Poll::Pending;
            }
            let Some(payload) = self.link.socket.next_frame(MAX_REPLY)? else {
                std::task::ready!(self.link.socket.poll_fill(cx))?;
                continue;
            };
            let reply = RawReply::split(payload).map_err(io::Error::other)?;
            match &mut self.auditor {
                Some(auditor) if reply.xid == WHO_AM_I_XID => auditor.on_who_am_i(&reply),
                _ => break reply,
            }
        };
        if let Some(event) = reply.event().map_err(io::Error::other)? {
            return Poll::Ready(Ok(Incoming::Event(reply.zxid, event)));
        }
        // Replies to `auth` and `sasl` overtake others.
        let index = self.in_flight.iter().position(|sent| sent.xid == reply.xid);
        let sent = index.and_then(|index| self.in_flight.remove(index));
        let sent = sent.ok_or_else(|| io::Error::other("a reply without a request"))?;
        self.auditor.iter_mut().for_each(|auditor| auditor.on_reply(&reply));
        self.in_flight_bytes -= sent.bytes;
        if self.in_flight.is_empty() {
            self.in_flight.shrink_to(4);
        }
        if let (Some(replication), Some(write)) = (&mut self.replication, &sent.write)
            && let Ok(response) = reply.decode(sent.op)
        {
            replication.note(write, &response);
        }
        Poll::Ready(Ok(Incoming::Reply(sent, reply)))
    }

    /// Whether replies have been returned for writes that the replicas may lack. The client must not get them.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.replication.as_ref().is_some_and(|it| it.written.is_some() || it.confirming.is_some())
    }

    /// Writes the link's output, and drives the confirmation of writes. Returns whether any have just been confirmed.
    pub(super) fn drive(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        self.link.socket.write_all(cx)?;
        let Some(replication) = &mut self.replication else { return Ok(false) };
        replication.poll_confirmed(cx).map_err(io::Error::other)
    }
}

/// The writes of one link to a replicated cell.
struct Replication {
    upstream: Arc<Upstream>,
    /// The persistent nodes that were written since the last confirmation began. `None` if nothing was written.
    written: Option<Vec<String>>,
    confirming: Option<BoxFuture<'static, Result<(), Error>>>,
    /// The ephemeral nodes that this link has created. Replicas never get them, so a lock can be released
    /// while a replica is down.
    ephemerals: HashSet<String>,
}

impl Replication {
    /// How many ephemeral nodes are remembered. Writes to others wait for the replicas.
    const MAX_EPHEMERALS: usize = 1024;

    fn new(upstream: &Arc<Upstream>) -> Self {
        let upstream = upstream.clone();
        let ephemerals = HashSet::new();
        Replication { upstream, written: None, confirming: None, ephemerals }
    }

    /// Notes a successful write.
    fn note(&mut self, request: &Request, response: &Response) {
        let written = self.written.get_or_insert_default();
        match (request, response) {
            (Request::Multi { ops }, Response::Multi { results }) => {
                for (op, result) in ops.0.iter().zip(&results.0) {
                    result.iter().for_each(|response| self.note(op, response));
                }
            }
            (
                Request::Create { flags, .. } | Request::Create2 { flags, .. },
                Response::Create { path } | Response::Create2 { path, .. },
            ) if create_flags::is_ephemeral(*flags) => {
                if self.ephemerals.len() < Self::MAX_EPHEMERALS {
                    self.ephemerals.insert(path.clone());
                }
            }
            (
                _,
                Response::Create { path }
                | Response::Create2 { path, .. }
                | Response::CreateContainer { path, .. }
                | Response::CreateTtl { path, .. },
            ) => {
                self.ephemerals.remove(path);
                written.push(path.clone());
            }
            (_, Response::SetData { stat } | Response::SetAcl { stat }) if stat.is_ephemeral() => {}
            (Request::Delete { path, .. }, _) if self.ephemerals.remove(path) => {}
            (Request::Check { .. }, _) => {}
            (request, _) => written.extend(request.path().map(String::from)),
        }
    }

    fn poll_confirmed(&mut self, cx: &mut Context<'_>) -> Result<bool, Error> {
        if self.confirming.is_none() {
            self.confirming =
                self.written.take().map(|paths| self.upstream.confirm(&paths).boxed());
        }
        let Some(confirming) = &mut self.confirming else { return Ok(false) };
        let is_confirmed = confirming.poll_unpin(cx)?.is_ready();
        if is_confirmed {
            self.confirming = None;
        }
        Ok(is_confirmed)
    }
}
