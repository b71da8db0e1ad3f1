//! A connection to a cell port. The client's session is the cell's own, so the gateway keeps no state about it.
//!
//! A *cell port* shows one cell as `/`. Each client has its own *link*, which is a connection to a server of that cell.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use zkcells::Moment;
use zkcells_test_server::internal::socket::Socket;
use zkcells_test_server::internal::{ClientStream, has_left};
use zkcells_wire::rules::is_gateway_session;
use zkcells_wire::server::watch_table::{Kinds, WatchLists};
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, OpCode, Request, Response, raw, xid,
};

use super::ends::{Arrival, ClientEnd, ExcessShare, LinkEnd};
use super::meter::Meter;
use super::relay::{Incoming, Relay};
use super::translation::{SaslIdentity, Translation};
use super::watch_change::WatchChange;
use crate::gateway::cache::entries::hash_of;
use crate::gateway::cache::peer::{Peer, SessionKind};
use crate::gateway::cache::position::ClientPosition;
use crate::gateway::state::Core;
use crate::gateway::upstream::cell::{LinkPermit, Upstream};
use crate::gateway::upstream::link::{Obstacle, Refusal, ServerLink};
use crate::gateway::upstream::slots::Priority;
use crate::observe::auditor::{Auditor, Receipt};

/// How long the servers may take for a handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a resuming session tries again after it has displaced a reader, and how long a server gets each time to
/// notice the closed connection.
const RESUME_RETRIES: usize = 4;
const RESUME_PAUSE: Duration = Duration::from_millis(250);

/// What to do with a reply.
enum PortPurpose {
    /// Relay it with this xid.
    Relay(i32, WatchChange),
    /// The client's request could not be decoded. A placeholder request keeps its place among the replies.
    Refuse(i32, ErrorCode),
    /// It is the reply to a `whoAmI`, for which a request waits.
    Identify,
}

/// The client's watches, by the hashes of their paths. They are kept only to be counted.
struct WatchCount {
    kinds: HashMap<u64, Kinds>,
    limit: usize,
}

impl WatchCount {
    fn change(&mut self, path: &str, (added, removed): (Kinds, Kinds)) {
        if added == Kinds::NONE && removed == Kinds::NONE {
            return;
        }
        let hash = hash_of(path);
        let kinds = self.kinds.remove(&hash).unwrap_or(Kinds::NONE).with(added).without(removed);
        if kinds != Kinds::NONE && self.kinds.len() < self.limit {
            self.kinds.insert(hash, kinds);
        }
    }
}

struct CellPortConnection {
    core: Arc<Core>,
    peer: Arc<Peer>,
    client: ClientEnd,
    link: LinkEnd,
    translation: Translation,
    relay: Relay<PortPurpose>,
    has_who_am_i: bool,
    /// The frames that the client's end has not taken yet, and the writes whose replies are among them.
    output: BytesMut,
    receipts: Vec<Receipt>,
    /// The request that waits for the client's SASL identity. No later request is read meanwhile.
    waiting: Option<Box<(Request, PortPurpose)>>,
    watches: WatchCount,
    excess: ExcessShare,
}

/// Relays the handshake `request` and all later frames, until one side closes its connection.
pub(super) async fn serve(
    core: Arc<Core>,
    upstream: Arc<Upstream>,
    peer: Arc<Peer>,
    mut socket: Socket<ClientStream>,
    mut request: ConnectRequest,
) {
    // The client comes from a read port. Servers would refuse its zxid forever, and never report an expiry.
    if is_gateway_session(request.session_id) {
        let reason = "its session is from a read port; do not mix read ports and cell ports in a connect string";
        core.refuse(peer.address, reason);
        socket.put(&ConnectResponse::expired(&request).encode());
        return Box::pin(socket.close()).await;
    }
    // After that expiry, some clients keep the zxid for their next session.
    if ClientPosition::is_header(request.last_zxid_seen) {
        request.last_zxid_seen = 0;
    }
    *peer.kind.lock() = SessionKind::CellPort;
    let _subscription = upstream.subscribe(&peer, 0);
    let deadline = Moment::after(DIAL_TIMEOUT);
    Box::pin(upstream.ensure_root()).await;
    let opening = Box::pin(open_link(&upstream, &peer, &mut socket, &request, deadline));
    let (link, permit) = match opening.await {
        Ok(Some(opened)) => opened,
        Ok(None) => return,
        Err(refusal) => {
            let reason = format!("no connection to {}: {}", upstream.name(), refusal.why);
            return core.refuse(peer.address, reason);
        }
    };
    let mut client = ClientEnd::new(socket, Meter::new(&core, &peer, Some(upstream.name())));
    let mut greeting = BytesMut::new();
    raw::put_frame(&mut greeting, |to| to.put_slice(&link.greeting));
    client.send(greeting);
    let Some(session) = link.session().filter(|session| session.timeout > 0) else {
        return client.close().await;
    };
    peer.set_session(session.session_id, session.timeout.into());
    // The servers close an idle link much sooner, unless they are frozen.
    let idle_limit = link.timeout() * 2;
    let mut auditor = Auditor::new(core.audit.as_ref(), peer.address, Some(session.session_id));
    if let Some(auditor) = &mut auditor {
        auditor.set_cell(upstream.config.name.clone(), Some(upstream.in_tree.clone()));
    }
    let mut translation = Translation::new(upstream.clone(), upstream.as_root.clone());
    // A gateway to one ensemble has no read port, and its tree may well have cells in `/zk`.
    translation.refuses_prefix = core.options.root.is_none();
    let mut connection = CellPortConnection {
        translation,
        relay: Relay::new(auditor),
        has_who_am_i: link.has_who_am_i,
        link: LinkEnd::new(link, permit),
        output: BytesMut::new(),
        receipts: Vec::new(),
        waiting: None,
        watches: WatchCount { kinds: HashMap::new(), limit: core.options.max_watches },
        excess: ExcessShare::new(core.excess_bytes.clone()),
        core,
        peer,
        client,
    };
    connection.run(idle_limit).await;
    if !connection.peer.is_cut() {
        connection.close().await;
    }
}

/// Opens the link for the handshake `request`. Returns `None` if the client has left.
///
/// If the servers are full, a resuming session takes the connection of a reader.
async fn open_link(
    upstream: &Arc<Upstream>,
    peer: &Arc<Peer>,
    socket: &mut Socket<ClientStream>,
    request: &ConnectRequest,
    deadline: Moment,
) -> Result<Option<(ServerLink, LinkPermit)>, Refusal> {
    let priority =
        if request.session_id == 0 { Priority::Writer } else { Priority::ResumingWriter };
    let mut retries = 0;
    // After a pause, the client may use another gateway, and must keep its session there.
    while !has_left(socket) {
        // The socket is not `Sync`, so the closure needs a mutable reference.
        let client = &mut *socket;
        let opened =
            upstream.open(peer, request, priority, deadline, move || has_left(client)).await;
        let refusal = match opened {
            Ok(opened) => return Ok(Some(opened)),
            Err(_) if priority == Priority::ResumingWriter && has_left(socket) => break,
            Err(refusal) => refusal,
        };
        if priority == Priority::Writer || retries == RESUME_RETRIES {
            return Err(refusal);
        }
        let has_displaced = refusal.obstacle == Obstacle::Full && upstream.displace_reader();
        // Retries begin only if a reader has made room. They then continue, because the server may take a while to
        // notice the closed connection.
        if !has_displaced && retries == 0 {
            return Err(refusal);
        }
        retries += 1;
        tokio::time::sleep(RESUME_PAUSE).await;
    }
    Ok(None)
}

impl CellPortConnection {
    /// Relays frames until the connection must close, or a whole period of `idle_limit` passes without any.
    async fn run(&mut self, idle_limit: Duration) {
        let mut idle = std::pin::pin!(tokio::time::sleep(idle_limit));
        // Activity only sets this flag, so that the timer is not reset for each frame.
        let mut was_active = true;
        poll_fn(|cx| {
            loop {
                let Ok(is_active) = self.step(cx) else { return Poll::Ready(()) };
                if is_active {
                    was_active = true;
                    continue;
                }
                ready!(idle.as_mut().poll(cx));
                if !std::mem::take(&mut was_active) {
                    return Poll::Ready(());
                }
                idle.as_mut().reset(tokio::time::Instant::now() + idle_limit);
            }
        })
        .await;
    }

    fn unsent(&self) -> usize {
        self.client.unsent() + self.output.len()
    }

    /// Moves frames in both directions. Returns whether there were any.
    fn step(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        self.peer.register(cx.waker());
        // A message only wakes this task.
        self.peer.take_messages();
        if self.peer.is_cut() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let forwarded = self.forward_requests(cx);
        // Also the last requests of a client that has left must be sent, such as `closeSession`.
        self.link.flush(&mut self.relay, cx)?;
        let mut is_active = forwarded?;
        while self.unsent() <= self.core.options.limits.unsent
            && let Poll::Ready(arrival) = self.link.poll_next(cx)?
        {
            is_active = true;
            if let Arrival::Frame(payload) = arrival {
                let incoming = self.relay.receive(payload)?;
                self.receive(incoming)?;
            }
            let held = self.unsent() + self.link.unread();
            self.excess.hold(held, &self.core, &self.peer)?;
        }
        self.peer.watches.store(self.watches.kinds.len(), Ordering::Relaxed);
        self.hand_over_output();
        let written = self.client.flush(cx)?;
        self.excess.hold(self.unsent() + self.link.unread(), &self.core, &self.peer)?;
        let is_quiet = self.client.socket.unread() == 0 && self.unsent() == 0;
        if self.core.is_draining() && self.relay.is_idle() && is_quiet {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(is_active || written > 0)
    }

    fn hand_over_output(&mut self) {
        self.client.send(std::mem::take(&mut self.output));
        self.client.log_when_sent(self.receipts.drain(..));
    }

    /// Forwards the client's requests as far as the limits allow. Returns whether there was any input.
    fn forward_requests(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let now = Moment::now();
        let mut count = 0;
        let mut has_read = false;
        while self.waiting.is_none() && !self.relay.is_full() && !self.client.meter.poll_pause(cx) {
            let payload = self.client.socket.next_frame(self.core.options.limits.frame);
            let Some(payload) = payload.inspect_err(|_| self.client.meter.on_invalid_frame())?
            else {
                if self.client.socket.poll_fill(cx)?.is_pending() {
                    break;
                }
                has_read = true;
                continue;
            };
            self.forward_request(payload, now)?;
            count += 1;
        }
        self.core.count_requests(&self.peer, count);
        Ok(has_read || count > 0)
    }

    /// Decodes and counts one request, and sends it unless it must wait for the SASL identity.
    fn forward_request(&mut self, payload: Bytes, now: Moment) -> io::Result<()> {
        let bytes = payload.len();
        let (xid, op, body) = raw::split_request(payload).map_err(io::Error::other)?;
        let decoded = OpCode::try_from(op)
            .map_err(|_| ErrorCode::UNIMPLEMENTED)
            .and_then(|op| Request::decode_start(op, body).map_err(|_| ErrorCode::MARSHALLING));
        self.client.meter.on_request(xid, decoded.as_ref().ok(), bytes, now);
        let purpose = match &decoded {
            Ok(Request::Ping {}) => PortPurpose::Relay(xid::PING, WatchChange::None),
            Ok(request) => PortPurpose::Relay(xid, WatchChange::of(request)),
            Err(code) => PortPurpose::Refuse(xid, *code),
        };
        // An undecodable request is replaced by a harmless read, so that its error is sent in the right order.
        let request =
            decoded.unwrap_or_else(|_| Request::Exists { path: "/".into(), watch: false });
        if matches!(request.op(), OpCode::SetWatches | OpCode::SetWatches2)
            && let Some((lists, _)) = WatchLists::of(request.clone())
        {
            for (list, path) in lists.iter() {
                self.watches.change(path, (list.kinds(), Kinds::NONE));
            }
        }
        if self.needs_sasl_identity(&request) {
            self.relay.send(Request::WhoAmI {}, Vec::new(), PortPurpose::Identify, now);
            self.waiting = Some(Box::new((request, purpose)));
        } else {
            self.send(request, purpose, now);
        }
        Ok(())
    }

    /// Whether `request` must wait until the server has named the client's SASL identity, for the audit log or an ACL.
    fn needs_sasl_identity(&self, request: &Request) -> bool {
        request.is_transaction()
            && self.has_who_am_i
            && self.translation.sasl == SaslIdentity::Unknown
            && (self.relay.auditor.is_some() || self.translation.upstream.has_certificate())
    }

    fn send(&mut self, mut request: Request, purpose: PortPurpose, now: Moment) {
        let paths = self.translation.outbound(&mut request);
        // The reply to such a write cannot say what is wrong with it.
        if request.is_transaction()
            && let Some(prefix) = paths.iter().find_map(|path| self.translation.prefix_of(path))
        {
            self.core.request_log.prefixed_write(self.peer.address, prefix);
        }
        self.relay.send(request, paths, purpose, now);
    }

    fn receive(&mut self, incoming: Incoming<PortPurpose>) -> io::Result<()> {
        let output = &mut self.output;
        match incoming {
            Incoming::Event(zxid, mut event) => {
                if let Some(path) = self.translation.mount.to_client(0, &event.path) {
                    let ended = event.change().map_or(Kinds::NONE, Kinds::ended_by);
                    self.watches.change(&path, (Kinds::NONE, ended));
                    event.path = path;
                    raw::put_event(output, zxid, &event);
                }
            }
            Incoming::Reply(sent, reply) => match sent.purpose {
                PortPurpose::Relay(xid, change) => {
                    if let Some(path) = sent.paths.first() {
                        self.watches.change(path, change.effect(reply.code));
                    }
                    let request = (sent.op, &sent.paths[..]);
                    self.translation.put_reply(output, (xid, reply.zxid), request, &reply);
                    self.receipts.extend(sent.receipt);
                }
                PortPurpose::Identify => {
                    if let Ok(Response::WhoAmI { identities }) = reply.decode(OpCode::WhoAmI) {
                        let user = identities
                            .into_iter()
                            .find(|it| it.scheme == "sasl")
                            .and_then(|it| it.user);
                        if let Some(auditor) = &mut self.relay.auditor {
                            auditor.name_sasl_user(user.as_deref());
                        }
                        self.translation.sasl =
                            user.map_or(SaslIdentity::None, SaslIdentity::Known);
                    }
                    if let Some((request, purpose)) = self.waiting.take().map(|it| *it) {
                        self.send(request, purpose, Moment::now());
                    }
                }
                // Like a server, the gateway replies to an unknown operation with the zxid -1, and closes.
                PortPurpose::Refuse(xid, code @ ErrorCode::UNIMPLEMENTED) => {
                    raw::put_reply(output, xid, -1, &Err(code));
                    return Err(io::ErrorKind::Unsupported.into());
                }
                PortPurpose::Refuse(xid, code) => {
                    raw::put_reply(output, xid, reply.zxid, &Err(code))
                }
            },
        }
        Ok(())
    }

    /// Delivers the last frames of each side, such as `closeSession` and its reply.
    async fn close(&mut self) {
        self.hand_over_output();
        Box::pin(futures::future::join(self.client.close(), self.link.close())).await;
    }
}
