//! `Relay`: the requests of one client on its own link to one cell. It matches replies with them, and has no I/O.
//!
//! It also notes each write: for the audit log, for the readers of this gateway, and for the replicas of the cell.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zkcells::Moment;
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::create_flags;
use zkcells_wire::{ErrorCode, OpCode, Request, Response, WatchEvent, raw};

use super::auditor::{Auditor, Receipt};
use super::cell::Upstream;
use super::fence::Fence;
use super::link::next_xid;
use super::record::OWN_TOP;
use super::written::WrittenPaths;

/// How many requests of one client may wait for replies.
pub(super) const MAX_IN_FLIGHT: usize = 1024;

/// How many bytes of requests of one client may wait for replies. The last request may exceed the limit.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;

/// The xid of the questions that the relay asks for itself. Other requests never have it.
const OWN_XID: i32 = 0;

/// The xid of the `exists` that sets the watch of the fence. It is among the first requests of a link.
const FENCE_XID: i32 = i32::MAX;

/// How many bytes of frames may wait for that request, if the server has throttled it.
const MAX_HELD_BYTES: usize = 64 << 20;

/// A question that the relay asks just before a request of the client.
#[derive(Clone, Copy)]
enum Question {
    /// The client's SASL identity, for the audit log.
    WhoAmI,
    /// The number of the gateway's own nodes, which clients must not count.
    HiddenNodes,
}

/// The requests in flight on a link. Each carries a `T` that tells who gets the reply.
pub(super) struct Relay<T> {
    /// The frames that the link must send.
    pub(super) output: BytesMut,
    upstream: Arc<Upstream>,
    in_flight: VecDeque<Sent<T>>,
    in_flight_bytes: usize,
    last_xid: i32,
    questions: VecDeque<Question>,
    /// The reply to the last [`Question::HiddenNodes`].
    hidden_nodes: i32,
    replication: Option<Box<Replication>>,
    auditor: Option<Box<Auditor>>,
    has_who_am_i: bool,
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
    /// The request itself, if it is a write of the client, or counts hidden nodes.
    request: Option<Box<Request>>,
}

/// A frame of the server.
pub(super) enum Incoming<T> {
    Event(i64, WatchEvent),
    Reply(Sent<T>, RawReply),
}

impl<T> Relay<T> {
    /// Returns the relay for the session with the id `session`.
    pub(super) fn new(
        upstream: &Arc<Upstream>,
        (session, has_who_am_i): (i64, bool),
        auditor: Option<Box<Auditor>>,
    ) -> Self {
        Relay {
            output: BytesMut::new(),
            upstream: upstream.clone(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_xid: 0,
            questions: VecDeque::new(),
            hidden_nodes: 0,
            replication: upstream.is_replicated().then(Box::default),
            auditor: auditor.map(|auditor| auditor.in_session(upstream, session)),
            has_who_am_i,
            guard: if upstream.guards_links() { Guard::Due } else { Guard::Done },
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.is_unconfirmed()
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

    fn ask(&mut self, question: Question, request: &Request) {
        self.questions.push_back(question);
        raw::put_request(&mut self.output, OWN_XID, request);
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
            // The server closes the connection, and would have told the client's request why.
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
        let before = self.output.len();
        if self.auditor.as_mut().is_some_and(|it| it.needs_who_am_i(&request)) && self.has_who_am_i
        {
            self.ask(Question::WhoAmI, &Request::WhoAmI {});
        }
        if let Some(auditor) = &mut self.auditor {
            auditor.on_request(xid, &request, &paths);
        }
        let counts_hidden = self.upstream.in_tree.counts_hidden_nodes(&request);
        if counts_hidden {
            let path = self.upstream.below_chroot(OWN_TOP);
            self.ask(Question::HiddenNodes, &Request::GetAllChildrenNumber { path });
        }
        raw::put_request(&mut self.output, xid, &request);
        let bytes = self.output.len() - before;
        self.in_flight_bytes += bytes;
        let is_write = request.is_transaction() && !paths.is_empty();
        let request = (is_write || counts_hidden).then(|| Box::new(request));
        self.in_flight.push_back(Sent {
            op,
            at,
            paths,
            purpose,
            receipt: None,
            xid,
            bytes,
            request,
        });
    }

    /// Takes a frame of the server. Returns `None` if it was for the relay itself.
    pub(super) fn receive(&mut self, payload: Bytes) -> io::Result<Option<Incoming<T>>> {
        let mut reply = if self.guard == Guard::Done {
            RawReply::split(payload).map_err(io::Error::other)?
        } else {
            let Some(reply) = self.guarded(payload)? else { return Ok(None) };
            reply
        };
        if let Some(event) = reply.event().map_err(io::Error::other)? {
            if let Some(fence) = &self.upstream.fence {
                fence.on_event(&event.path)?;
            }
            return Ok(Some(Incoming::Event(reply.zxid, event)));
        }
        if reply.xid == OWN_XID {
            self.on_answer(&reply);
            return Ok(None);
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
        if sent.op == OpCode::CloseSession {
            self.upstream.written.note_anywhere(reply.zxid);
        }
        match sent.request.take().map(|request| (request, reply.decode(sent.op))) {
            Some((_, Ok(Response::GetAllChildrenNumber { total }))) => {
                let total = total.saturating_sub(self.hidden_nodes).max(0);
                reply.body = Response::GetAllChildrenNumber { total }.encode();
            }
            Some((write, Ok(response))) => {
                note_paths(&self.upstream.written, (&write, &response), reply.zxid);
                if let Some(replication) = &mut self.replication {
                    replication.note(&write, &response);
                }
            }
            _ => {}
        }
        Ok(Some(Incoming::Reply(sent, reply)))
    }

    fn on_answer(&mut self, reply: &RawReply) {
        match (self.questions.pop_front(), &mut self.auditor) {
            (Some(Question::WhoAmI), Some(auditor)) => auditor.on_who_am_i(reply),
            (Some(Question::HiddenNodes), _) => {
                self.hidden_nodes = match reply.decode(OpCode::GetAllChildrenNumber) {
                    Ok(Response::GetAllChildrenNumber { total }) => total.saturating_add(1),
                    Err(ErrorCode::NO_NODE) => 0,
                    // The client may not count the records, but the two directories are there.
                    _ => 2,
                };
            }
            _ => {}
        }
    }

    /// Whether replies have been returned for writes that the replicas may lack. The client must not get them.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.replication.as_ref().is_some_and(|it| it.written.is_some() || it.is_confirming)
    }

    /// Returns the writes that the replicas must confirm next, unless a confirmation is under way.
    pub(super) fn begin_confirmation(&mut self) -> Option<Unconfirmed> {
        let replication = self.replication.as_mut().filter(|it| !it.is_confirming)?;
        replication.is_confirming = replication.written.is_some();
        replication.written.take()
    }

    pub(super) fn end_confirmation(&mut self) {
        if let Some(replication) = &mut self.replication {
            replication.is_confirming = false;
        }
    }
}

/// Returns the path of the node that `response` says was created.
pub(super) fn created_path(response: &Response) -> Option<&str> {
    match response {
        Response::Create { path }
        | Response::Create2 { path, .. }
        | Response::CreateContainer { path, .. }
        | Response::CreateTtl { path, .. } => Some(path),
        _ => None,
    }
}

/// Notes the nodes that a write has changed in the transaction `zxid`.
fn note_paths(written: &WrittenPaths, (request, response): (&Request, &Response), zxid: i64) {
    if let (Request::Multi { ops }, Response::Multi { results }) = (request, response) {
        for (op, result) in ops.0.iter().zip(&results.0) {
            if let Ok(response) = result {
                note_paths(written, (op, response), zxid);
            }
        }
        return;
    }
    let created = created_path(response);
    let Some(path) = created.or(request.path()).filter(|_| request.op() != OpCode::Check) else {
        return;
    };
    written.note(path, zxid);
    if let Some((parent, _)) = path.rsplit_once('/')
        && (created.is_some() || request.op() == OpCode::Delete)
    {
        written.note(if parent.is_empty() { "/" } else { parent }, zxid);
    }
}

/// Writes to a replicated cell that wait for its replicas.
#[derive(Default)]
pub(super) struct Unconfirmed {
    /// The persistent nodes that were written.
    pub(super) paths: Vec<String>,
    pub(super) creates_ephemeral: bool,
}

/// The writes of one link to a replicated cell.
#[derive(Default)]
struct Replication {
    /// The writes since the last confirmation began.
    written: Option<Unconfirmed>,
    is_confirming: bool,
    /// The ephemeral nodes that this link has created. Replicas never get them, so a lock can be released
    /// while a replica is down.
    ephemerals: HashSet<String>,
}

impl Replication {
    /// How many ephemeral nodes are remembered, and how long their paths may be. Writes to others wait for the replicas.
    const MAX_EPHEMERALS: usize = 1024;
    const MAX_PATH: usize = 1024;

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
                written.creates_ephemeral = true;
                if self.ephemerals.len() < Self::MAX_EPHEMERALS && path.len() <= Self::MAX_PATH {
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
                written.paths.push(path.clone());
            }
            (_, Response::SetData { stat } | Response::SetAcl { stat }) if stat.is_ephemeral() => {}
            (Request::Delete { path, .. }, _) if self.ephemerals.remove(path) => {}
            (Request::Check { .. }, _) => {}
            (request, _) => written.paths.extend(request.path().map(String::from)),
        }
    }
}
