//! A connection to a cell port. The client's session is the cell's own, so the gateway keeps no state about it.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use zkcells::Moment;
use zkcells_wire::{ConnectRequest, ErrorCode, OpCode, Request, raw, xid};

use super::auditor::Auditor;
use super::cell::Upstream;
use super::meter::Meter;
use super::paths::Translation;
use super::peer::{Peer, SessionKind};
use super::relay::{Incoming, Relay};
use super::state::Core;
use super::stream::{ClientStream, has_left};
use crate::socket::Socket;

/// How long the servers may take for a handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// What to do with a reply.
enum PortPurpose {
    /// Relay it with this xid.
    Relay(i32),
    /// The client's request could not be decoded. A placeholder request keeps its place among the replies.
    Refuse(i32, ErrorCode),
}

struct CellPortConnection {
    core: Arc<Core>,
    peer: Arc<Peer>,
    socket: Socket<ClientStream>,
    meter: Meter,
    translation: Translation,
    relay: Relay<PortPurpose>,
    /// How many bytes of the output may be sent. The rest waits for the replicas of a replicated cell.
    released: usize,
}

/// Relays the handshake `request` and all later frames, until one side closes its connection.
pub(super) async fn serve(
    core: Arc<Core>,
    upstream: Arc<Upstream>,
    peer: Arc<Peer>,
    mut socket: Socket<ClientStream>,
    mut request: ConnectRequest,
) {
    *peer.kind.lock() = SessionKind::CellPort;
    let _subscription = upstream.subscribe(&peer, 0);
    let deadline = Moment::after(DIAL_TIMEOUT);
    Box::pin(upstream.ensure_root(deadline)).await;
    if upstream.is_replicated() && request.last_zxid_seen > 0 {
        // After a promotion, servers would refuse a client that is ahead forever, and never report its session as
        // expired.
        let sync = [Request::Sync { path: "/".into() }];
        let synced = Box::pin(upstream.shared.call(&sync, deadline)).await;
        if synced.is_some_and(|synced| synced.reply.zxid < request.last_zxid_seen) {
            request.last_zxid_seen = 0;
        }
    }
    // The server may have lost its quorum since the last probe, and a read-only session could never move.
    request.read_only = request.read_only.map(|_| false);
    // After a pause of this process, the client may use another gateway, and must keep its session there.
    if has_left(&socket) {
        return;
    }
    let (link, permit) = match Box::pin(upstream.open(&request, deadline)).await {
        Ok(opened) => opened,
        Err(refusal) => {
            let reason = format!("no connection to {}: {}", upstream.name(), refusal.why);
            return core.refuse(peer.address, reason);
        }
    };
    upstream.shared.detach(peer.key);
    socket.put(&link.greeting);
    let Some(session) = link.session().filter(|session| session.timeout > 0) else {
        return socket.close().await;
    };
    *peer.session.lock() = (session.session_id, session.timeout.into());
    // The servers close an idle link much sooner, unless they are frozen.
    let idle_limit = link.timeout() * 2;
    let auditor = Auditor::new(&core, peer.address, Some(session.session_id));
    let mut connection = CellPortConnection {
        meter: Meter::new(&core, &peer, Some(upstream.name())),
        core,
        peer,
        released: 0,
        socket,
        translation: Translation::new(upstream.clone(), upstream.as_root.clone()),
        relay: Relay::new(link, permit, &upstream, auditor),
    };
    connection.run(idle_limit).await;
    if !connection.peer.is_cut() {
        connection.close().await;
    }
}

impl CellPortConnection {
    async fn run(&mut self, idle_limit: Duration) {
        let mut idle = std::pin::pin!(tokio::time::sleep(idle_limit));
        let mut was_active = true;
        poll_fn(|cx| {
            loop {
                match self.step(cx) {
                    Ok(true) => was_active = true,
                    Ok(false) if idle.as_mut().poll(cx).is_pending() => return Poll::Pending,
                    Ok(false) if std::mem::take(&mut was_active) => {
                        idle.as_mut().reset(tokio::time::Instant::now() + idle_limit);
                    }
                    Ok(false) | Err(_) => return Poll::Ready(()),
                }
            }
        })
        .await;
    }

    /// Moves frames in both directions. Returns whether there were any.
    fn step(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        self.peer.register(cx.waker());
        // Mail only wakes this task.
        self.peer.take_mail();
        if self.peer.is_cut() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let mut is_active = self.forward_requests(cx)?;
        is_active |= self.relay.drive(cx)?;
        self.release();
        while self.socket.output.len() <= self.core.options.limits.unsent
            && let Poll::Ready(incoming) = self.relay.poll_next(cx)?
        {
            is_active = true;
            self.receive(incoming)?;
        }
        self.release();
        let written = self.socket.write(cx, self.released)?;
        self.released -= written;
        let is_quiet = self.socket.unread() == 0 && self.socket.output.is_empty();
        if self.core.is_draining() && self.relay.is_idle() && is_quiet {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(is_active || written > 0)
    }

    fn release(&mut self) {
        if !self.relay.is_unconfirmed() {
            self.meter.on_output(self.socket.output.get(self.released..).unwrap_or_default());
            self.released = self.socket.output.len();
        }
    }

    fn forward_requests(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let now = Moment::now();
        let mut count = 0;
        let mut has_read = false;
        while !self.relay.is_full() && !self.meter.is_paused(cx) {
            let payload = self.socket.next_frame(self.core.options.limits.frame);
            let Some(payload) = payload.inspect_err(|_| self.meter.on_invalid_frame())? else {
                if self.socket.poll_fill(cx)?.is_pending() {
                    break;
                }
                has_read = true;
                continue;
            };
            let bytes = payload.len();
            let (xid, op, body) = raw::split_request(payload).map_err(io::Error::other)?;
            let decoded = OpCode::try_from(op)
                .map_err(|_| ErrorCode::UNIMPLEMENTED)
                .and_then(|op| Request::decode_start(op, body).map_err(|_| ErrorCode::MARSHALLING));
            self.meter.on_request(xid, decoded.as_ref().ok(), bytes, now);
            let (mut request, purpose) = match decoded {
                Ok(ping @ Request::Ping {}) => (ping, PortPurpose::Relay(xid::PING)),
                Ok(request) => (request, PortPurpose::Relay(xid)),
                Err(code) => (
                    Request::Exists { path: "/".into(), watch: false },
                    PortPurpose::Refuse(xid, code),
                ),
            };
            let paths = self.translation.outbound(&mut request);
            self.relay.send(request, paths, purpose, now);
            count += 1;
        }
        self.core.count_requests(&self.peer, count);
        Ok(has_read || count > 0)
    }

    fn receive(&mut self, incoming: Incoming<PortPurpose>) -> io::Result<()> {
        let output = &mut self.socket.output;
        match incoming {
            Incoming::Event(zxid, mut event) => {
                if let Some(path) = self.translation.mount.to_client(0, &event.path) {
                    event.path = path;
                    raw::put_event(output, zxid, &event);
                }
            }
            Incoming::Reply(sent, reply) => match sent.purpose {
                PortPurpose::Relay(xid) => {
                    let request = (sent.op, &sent.paths[..]);
                    self.translation.put_reply(output, (xid, reply.zxid), request, &reply);
                }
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
        self.release();
        self.socket.output.truncate(self.released);
        Box::pin(futures::future::join(self.socket.close(), self.relay.link.socket.close())).await;
    }
}
