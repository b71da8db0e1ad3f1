//! The task of a connection to the read port. It owns the sockets and the timer, and decides nothing.
//!
//! The [`Machine`] makes the decisions. A *route* is the index of a cell among those that the client uses. Most clients
//! read through a session that they share, whose socket belongs to another task. A client that cannot share it, for
//! example because it has credentials, gets a *dedicated session* in that cell. This task opens (*dials*) and owns the
//! *link* of such a session, which is its connection to a server.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use tokio::time::{Instant, Sleep, sleep};
use zkcells::Moment;
use zkcells::internal::Backoff;
use zkcells_test_server::internal::ClientStream;
use zkcells_test_server::internal::socket::Socket;
use zkcells_wire::rules::is_gateway_session;
use zkcells_wire::{ConnectRequest, ConnectResponse, ErrorCode, OpCode, Request, raw};

use super::client::Client;
use super::machine::Machine;
use super::{Command, Dial, Input, Stop};
use crate::gateway::cache::peer::Peer;
use crate::gateway::password::Password;
use crate::gateway::ports::ends::{Arrival, ClientEnd, ExcessShare, LinkEnd};
use crate::gateway::ports::meter::Meter;
use crate::gateway::state::Core;
use crate::gateway::upstream::link::Obstacle;
use crate::gateway::upstream::slots::Priority;

/// How many bytes are read while the machine takes no requests. Reading shows when the client leaves.
const MAX_READ_AHEAD_BYTES: usize = 64 << 10;

/// A new link, with its route and the server's reply to the handshake.
struct NewLink {
    route: usize,
    link: LinkEnd,
    greeting: ConnectResponse,
}

struct Connection {
    machine: Machine,
    core: Arc<Core>,
    peer: Arc<Peer>,
    client: ClientEnd,
    /// The links of the dedicated sessions, each with its route.
    links: Vec<(usize, LinkEnd)>,
    dial: Option<BoxFuture<'static, Option<NewLink>>>,
    timer: Pin<Box<Sleep>>,
    timer_due: Moment,
    excess: ExcessShare,
}

/// Replies to the handshake `request`, and serves the client until its connection closes.
pub(crate) async fn serve(
    core: Arc<Core>,
    peer: Arc<Peer>,
    mut socket: Socket<ClientStream>,
    request: ConnectRequest,
) {
    let password = match request.session_id {
        0 => Password::issue(),
        session => Password::check(session, request.passwd.0.as_deref().unwrap_or_default()),
    };
    let Some(password) = password else {
        if !is_gateway_session(request.session_id) {
            let reason = "its session is from a cell port or a server; do not mix them with read ports in a connect string";
            core.refuse(peer.address, reason);
        }
        socket.put(&ConnectResponse::expired(&request).encode());
        return Box::pin(socket.close()).await;
    };
    let now = Moment::now();
    let client = Client::new(core.clone(), peer.clone(), &request, password);
    drop(request);
    let Some(machine) = Machine::new(client, now) else { return };
    let mut connection = Box::new(Connection {
        client: ClientEnd::new(socket, Meter::new(&core, &peer, None)),
        links: Vec::new(),
        dial: None,
        timer: Box::pin(sleep(Duration::ZERO)),
        timer_due: now,
        excess: ExcessShare::new(core.excess_bytes.clone()),
        machine,
        core,
        peer,
    });
    let Err(stop) = poll_fn(|cx| connection.poll(cx)).await;
    Box::pin(connection.end(stop)).await;
}

impl Connection {
    /// Repeats all steps until none makes progress, because each can unblock another. A step returns whether it did.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Infallible, Stop>> {
        loop {
            self.peer.register(cx.waker());
            self.machine.handle(Input::Time(Moment::now()))?;
            let mut has_progressed = self.read_links(cx)?;
            has_progressed |= self.poll_dial(cx)?;
            has_progressed |= self.read_client(cx)?;
            let was_accepting = self.machine.accepts_requests();
            self.machine.advance()?;
            has_progressed |= !was_accepting && self.machine.accepts_requests();
            has_progressed |= self.start_commands();
            has_progressed |= self.write(cx)?;
            if !has_progressed && self.poll_timer(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let due = self.machine.wake_at();
        // A timer that fires early costs less than moving it at each request.
        if self.timer.is_elapsed() || due < self.timer_due {
            self.timer.as_mut().reset(Instant::now() + due.remaining());
            self.timer_due = due;
        }
        self.timer.as_mut().poll(cx)
    }

    /// Passes what the servers have sent to the machine, as long as it has room for more output to the client.
    fn read_links(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let mut has_progressed = false;
        let mut unread: usize = self.links.iter().map(|(_, link)| link.unread()).sum();
        for (route, link) in &mut self.links {
            let unread_elsewhere = unread - link.unread();
            // A route has no relay once the machine has closed its session, which any input may cause.
            while self.machine.relay(*route).is_some()
                && !self.machine.is_backlogged()
                && let Poll::Ready(arrival) = link.poll_next(cx)
            {
                has_progressed = true;
                unread = unread_elsewhere + link.unread();
                self.machine.handle(match arrival {
                    Ok(Arrival::Frame(payload)) => Input::LinkFrame { route: *route, payload },
                    Ok(Arrival::Bytes) => Input::LinkBytes { route: *route },
                    Err(_) => Input::LinkBroke { route: *route },
                })?;
                let held = self.machine.backlog() + unread;
                self.excess.hold(held, &self.core, &self.peer).map_err(|_| Stop::Abort)?;
            }
        }
        self.excess
            .hold(self.machine.backlog() + unread, &self.core, &self.peer)
            .map_err(|_| Stop::Abort)?;
        Ok(has_progressed)
    }

    fn poll_dial(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let Some(Poll::Ready(opened)) = self.dial.as_mut().map(|it| it.poll_unpin(cx)) else {
            return Ok(false);
        };
        self.dial = None;
        let Some(NewLink { route, link, greeting }) = opened else {
            return self.machine.handle(Input::Dialed(None)).map(|()| true);
        };
        self.machine.handle(Input::Dialed(Some(greeting)))?;
        if self.machine.relay(route).is_some() {
            self.links.reserve_exact(1);
            self.links.push((route, link));
        }
        Ok(true)
    }

    fn read_client(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let mut count = 0;
        let mut has_read = false;
        while !self.client.meter.poll_pause(cx) {
            let is_accepting = self.machine.accepts_requests();
            if is_accepting && self.read_request()? {
                count += 1;
                continue;
            }
            let is_buffer_full =
                !is_accepting && self.client.socket.unread() >= MAX_READ_AHEAD_BYTES;
            // The socket is read once per call, so that a client that keeps sending cannot starve the other steps.
            if has_read || is_buffer_full {
                break;
            }
            match self.client.socket.poll_fill(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(())) => {
                    has_read = true;
                    self.machine.handle(Input::ClientBytes)?;
                }
                Poll::Ready(Err(_)) => return Err(Stop::Abort),
            }
        }
        self.core.count_requests(&self.peer, count);
        Ok(has_read || count > 0)
    }

    /// Passes the next request to the machine. Returns `false` if none has arrived.
    fn read_request(&mut self) -> Result<bool, Stop> {
        let ClientEnd { socket, meter, .. } = &mut self.client;
        // Like ZooKeeper, closes the connection without a reply if the frame length is invalid.
        let payload = socket
            .next_frame(self.core.options.limits.frame)
            .inspect_err(|_| meter.on_invalid_frame());
        let Some(payload) = payload.map_err(|_| Stop::Disconnect)? else { return Ok(false) };
        let bytes = payload.len();
        let (xid, op, body) = raw::split_request(payload).map_err(|_| Stop::Disconnect)?;
        // Current servers accept `check` only inside a multi.
        let op = OpCode::try_from(op)
            .ok()
            .filter(|op| *op != OpCode::Check)
            .ok_or(ErrorCode::UNIMPLEMENTED);
        let request =
            op.and_then(|op| Request::decode_start(op, body).map_err(|_| ErrorCode::MARSHALLING));
        meter.on_request(xid, request.as_ref().ok(), bytes, self.machine.now());
        self.machine.handle(Input::Request { xid, request, bytes })?;
        Ok(true)
    }

    /// Starts the machine's commands. Returns whether there were any.
    fn start_commands(&mut self) -> bool {
        let commands = self.machine.take_commands();
        let has_commands = !commands.is_empty();
        for command in commands {
            match command {
                Command::Dial(command) => {
                    self.dial = Some(dial(command, self.peer.clone()).boxed())
                }
                Command::HangUp { route, last_frames: mut last } => {
                    for (_, mut link) in self.links.extract_if(.., |(own, _)| *own == route) {
                        link.send_last(last.split());
                    }
                }
            }
        }
        // Cancels the dial if the machine has given up on it.
        self.dial.take_if(|_| !self.machine.is_dialing());
        has_commands
    }

    /// Writes to the links and to the client. Returns whether that may have unblocked the machine.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let mut has_progressed = false;
        for (route, link) in &mut self.links {
            let Some(relay) = self.machine.relay(*route) else { continue };
            if link.flush(relay, cx).is_err() {
                has_progressed = true;
                self.machine.handle(Input::LinkBroke { route: *route })?;
            }
        }
        self.client.send(self.machine.take_output());
        let was_blocked = self.machine.waits_for_socket();
        match self.client.flush(cx) {
            Ok(0) => return Ok(has_progressed),
            Ok(_) => {}
            Err(_) => return Err(Stop::Abort),
        }
        self.machine.handle(Input::Sent { unsent: self.client.unsent() })?;
        // The socket has taken some bytes, so a machine that was waiting for it may now continue.
        Ok(has_progressed || was_blocked)
    }

    async fn end(&mut self, stop: Stop) {
        self.machine.end();
        self.start_commands();
        self.dial = None;
        if stop == Stop::Disconnect {
            self.client.send(self.machine.take_output());
            self.client.close().await;
        }
    }
}

/// Tries to open a link until the deadline, unless the cell is full.
async fn dial(
    Dial { route, upstream, handshake, deadline }: Dial,
    peer: Arc<Peer>,
) -> Option<NewLink> {
    let mut pauses = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
    loop {
        match upstream.open(&peer, &handshake, Priority::Reader, deadline, || false).await {
            Ok((link, permit)) => {
                let greeting = link.session()?;
                return Some(NewLink { route, link: LinkEnd::new(link, permit), greeting });
            }
            Err(refusal) if refusal.obstacle == Obstacle::Full || deadline.is_past() => {
                return None;
            }
            Err(_) => sleep(pauses.next_delay().min(deadline.remaining())).await,
        }
    }
}
