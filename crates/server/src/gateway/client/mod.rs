//! A connection to the main port: one task that owns the client's socket and its dedicated sessions.
//!
//! This file moves bytes and keeps time. `dispatch` starts requests in order, `sessions` opens, records and
//! resumes dedicated sessions, `answers` has what the gateway answers itself, and `above` the nodes above
//! the cells. T is the client's session timeout.

mod above;
mod answers;
mod dispatch;
mod route;
mod sessions;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, Sleep, sleep};
use zkcells::{CellName, Moment};
use zkcells_wire::server::watch_table::WatchTable;
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, Hidden, OpCode, Request, Response, WatchEvent, raw,
    xid,
};

use self::dispatch::{QueuedStep, StepAction};
use self::route::{ClientRoute, SessionPurpose};
use self::sessions::Home;
use super::meter::Meter;
use super::options::GatewayRule;
use super::peer::{Mail, Peer};
use super::record::{ClientPosition, Password};
use super::relay::{Incoming, MAX_IN_FLIGHT, MAX_IN_FLIGHT_BYTES};
use super::state::Core;
use super::stream::ClientStream;
use crate::four_letter_words::Health;
use crate::socket::Socket;

/// How many bytes of requests are read before the handshake is answered.
const EARLY_INPUT: usize = 64 << 10;

/// Why a request, or the whole connection, cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientStop {
    /// The cell is down, and the request was not sent. The connection stays open.
    Unavailable,
    /// Close the connection, and send nothing more.
    Abort,
    /// Close the connection after the frames that may be sent.
    Disconnect,
    /// The output ends in a final reply. Send it, and close the connection.
    Finish,
}

struct MainPortClient {
    core: Arc<Core>,
    /// The cell that the port shows as `/`, if it does not show all cells.
    root: Option<CellName>,
    peer: Arc<Peer>,
    socket: Socket<ClientStream>,
    meter: Meter,
    password: Password,
    id: i64,
    timeout: Duration,
    is_resumed: bool,
    /// Whether the handshake has been answered.
    is_greeted: bool,
    /// Whether the client has sent `closeSession`. It is carried out even if the client does not wait.
    wants_close: bool,
    has_left: bool,

    /// The requests that have not started, behind the requests in flight on a shared link.
    queue: VecDeque<QueuedStep>,
    queued_bytes: usize,
    /// How many steps at the front of the queue are in flight on the shared link of the current route.
    forwarded: usize,
    /// How many steps at the front of the queue have been fetched ahead.
    prefetched: usize,
    pongs_due: usize,

    routes: Vec<ClientRoute>,
    /// The route of the last request. Rule 2: only this route may have requests in flight.
    current: usize,
    home: Option<Home>,
    position: ClientPosition,
    /// The client's `auth` requests.
    credentials: Vec<Request>,
    /// Whether the client has sent a `sync` for all cells. Cells that it uses later must catch up first.
    has_synced_all: bool,
    watches_above: WatchTable,
    /// An upper bound on the number of watched paths.
    watch_estimate: usize,

    /// The time of the current pass.
    now: Moment,
    last_heard: Moment,
    last_sent: Moment,
    /// When the client last had nothing outstanding.
    last_quiet: Moment,
    /// Requests that arrive until then follow a long silence, so the client may have sent them before it left.
    doubted_until: Option<Moment>,
    /// How many bytes of the output may be sent.
    released: usize,
    /// When the first request in the queue stops waiting for its cell.
    give_up_at: Option<Moment>,
    timer: (Pin<Box<Sleep>>, Moment),
}

/// Answers the handshake `request`, and serves the client until its connection closes.
pub(super) async fn serve(
    core: Arc<Core>,
    root: Option<CellName>,
    peer: Arc<Peer>,
    mut socket: Socket<ClientStream>,
    request: ConnectRequest,
) {
    let session = request.session_id;
    let read_only = request.read_only.map(|_| false);
    let password = match session {
        0 => Password::random(),
        _ => Password::of(session, request.passwd.0.as_deref().unwrap_or_default()),
    };
    let Some(password) = password else {
        if session != 0 {
            socket.put(&ConnectResponse::expired(&request).encode());
        }
        return Box::pin(socket.close()).await;
    };
    let _claim = core.claim_session(password.session_id(), &peer);
    let mut client = MainPortClient::new(core, root, peer, socket, password, &request);
    drop(request);
    let Err(stop) = client.run(read_only).await;
    Box::pin(client.end(stop)).await;
}

impl MainPortClient {
    fn new(
        core: Arc<Core>,
        root: Option<CellName>,
        peer: Arc<Peer>,
        socket: Socket<ClientStream>,
        password: Password,
        request: &ConnectRequest,
    ) -> Box<MainPortClient> {
        let now = Moment::now();
        let is_resumed = request.session_id != 0;
        Box::new(MainPortClient {
            meter: Meter::new(&core, &peer, root.as_ref().map(CellName::as_str)),
            id: password.session_id(),
            timeout: core.grant(request.timeout),
            is_resumed,
            is_greeted: false,
            wants_close: false,
            has_left: false,
            queue: VecDeque::new(),
            queued_bytes: 0,
            forwarded: 0,
            prefetched: 0,
            pongs_due: 0,
            routes: Vec::new(),
            current: 0,
            home: None,
            position: if is_resumed {
                ClientPosition::decode(request.last_zxid_seen)
            } else {
                ClientPosition::START
            },
            credentials: Vec::new(),
            has_synced_all: false,
            watches_above: WatchTable::default(),
            watch_estimate: 0,
            now,
            last_heard: now,
            last_sent: now,
            last_quiet: now,
            doubted_until: None,
            released: 0,
            give_up_at: None,
            timer: (Box::pin(sleep(Duration::ZERO)), now),
            core,
            root,
            peer,
            socket,
            password,
        })
    }

    async fn run(
        &mut self,
        read_only: Option<bool>,
    ) -> Result<std::convert::Infallible, ClientStop> {
        let is_alive = !self.is_resumed || Box::pin(self.resume()).await?;
        let timeout = i32::try_from(self.timeout.as_millis()).unwrap_or(i32::MAX);
        let (timeout, session_id, password) =
            if is_alive { (timeout, self.id, self.password.bytes()) } else { (0, 0, &[0; 16][..]) };
        let passwd = Hidden::from(password);
        let greeting =
            ConnectResponse { protocol_version: 0, timeout, session_id, passwd, read_only };
        self.socket.put(&greeting.encode());
        drop(greeting);
        if !is_alive {
            self.log_refusal("its session has expired");
            return Err(ClientStop::Finish);
        }
        self.is_greeted = true;
        self.core.forget_refusals(self.id);
        *self.peer.session.lock() = (session_id, timeout.into());
        loop {
            self.pump().await?;
            while self.start_next().await? {}
            if self.core.is_draining() && self.is_quiet() {
                return Err(ClientStop::Disconnect);
            }
        }
    }

    /// Whether the client has no outstanding requests or unsent replies.
    fn is_quiet(&self) -> bool {
        self.queue.is_empty()
            && self.is_idle()
            && self.socket.unread() + self.socket.output.len() == 0
    }

    /// Rule 3: drops the links without closing their sessions, so that the client can resume them anywhere.
    async fn end(&mut self, stop: ClientStop) {
        if !self.keeps(GatewayRule::NeverKeepsAlive) {
            self.abandon_sessions().await;
        }
        self.release();
        let is_unconfirmed = self.sessions().any(|session| session.relay.is_unconfirmed());
        if stop != ClientStop::Finish || is_unconfirmed {
            self.socket.output.truncate(self.released);
        }
        self.meter.on_output(self.socket.output.get(self.released..).unwrap_or_default());
        self.routes.clear();
        if stop != ClientStop::Abort {
            self.socket.close().await;
        }
    }

    fn log_refusal(&self, reason: impl Into<String>) {
        self.core.log.refused(self.peer.address, reason.into());
    }

    fn keeps(&self, rule: GatewayRule) -> bool {
        self.core.settings.keeps(rule)
    }

    /// Waits until something has happened.
    async fn pump(&mut self) -> Result<(), ClientStop> {
        poll_fn(|cx| self.poll_io(cx)).await
    }

    /// Waits for `work`, while pings are answered and events are delivered.
    async fn wait<T>(&mut self, work: impl Future<Output = T>) -> Result<T, ClientStop> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            loop {
                let io = self.poll_io(cx)?;
                if let Poll::Ready(done) = work.as_mut().poll(cx) {
                    return Poll::Ready(Ok(done));
                }
                std::task::ready!(io);
            }
        })
        .await
    }

    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ClientStop>> {
        self.peer.register(cx.waker());
        let deadline = self.check_time()?;
        let mut has_news = self.flush(cx)?;
        has_news |= self.take_mail()?;
        has_news |= self.read_links(cx)?;
        has_news |= self.read_client(cx)?;
        has_news |= self.give_up_at.take_if(|at| *at <= self.now).is_some();
        if has_news {
            return Poll::Ready(Ok(()));
        }
        let due = self.give_up_at.map_or(deadline, |at| at.min(deadline));
        let (timer, armed) = &mut self.timer;
        if timer.is_elapsed() || due < *armed {
            timer.as_mut().reset(Instant::now() + due.remaining());
            *armed = due;
        }
        timer.as_mut().poll(cx).map(Ok)
    }

    /// Fails if the client may have abandoned this connection. Otherwise returns the time at which it may.
    ///
    /// Clients that wait for a reply leave after 2T/3 of silence. So a gateway that wakes up from a pause does not act
    /// for a client that has left.
    fn check_time(&mut self) -> Result<Moment, ClientStop> {
        self.now = Moment::now();
        let mut deadline = self.last_heard.plus(self.timeout);
        if self.is_greeted && self.is_quiet() {
            self.last_quiet = self.now;
        } else if self.keeps(GatewayRule::FirstWriteWhileConnected) {
            deadline = deadline.min(self.last_sent.max(self.last_quiet).plus(self.timeout / 2));
        }
        if self.peer.is_cut() || deadline <= self.now {
            Err(ClientStop::Abort)
        } else {
            Ok(deadline)
        }
    }

    fn is_backlogged(&self) -> bool {
        self.socket.output.len() > self.core.options.limits.unsent
    }

    /// Writes to the links and to the client. Returns whether that may have unblocked something.
    fn flush(&mut self, cx: &mut Context<'_>) -> Result<bool, ClientStop> {
        self.ping_sessions();
        let mut has_news = false;
        for session in self.routes.iter_mut().filter_map(|route| route.session.as_mut()) {
            has_news |= session.relay.drive(cx).map_err(|_| ClientStop::Disconnect)?;
        }
        self.release();
        if self.released == 0 {
            return Ok(has_news);
        }
        let is_blocked = self.is_backlogged() || self.core.is_draining();
        let written = match self.socket.write(cx, self.released) {
            Ok(written) => written,
            Err(_) if self.wants_close => {
                self.socket.output.clear();
                self.released
            }
            Err(_) => return Err(ClientStop::Abort),
        };
        if written > 0 {
            self.released -= written;
            self.last_sent = self.now;
        }
        Ok(has_news || (is_blocked && written > 0))
    }

    /// Rule 3: pings a session only soon after hearing from the client, and at most every T/6.
    fn ping_sessions(&mut self) {
        let now = self.now;
        let sixth = self.timeout / 6;
        let is_held = self.released < self.socket.output.len();
        let may_prove = is_held && now < self.last_heard.plus(self.timeout / 3);
        for session in self.routes.iter_mut().filter_map(|route| route.session.as_mut()) {
            let due = session.last_request.plus(sixth);
            if due <= self.last_heard || (may_prove && due <= now) {
                session.ping(now);
            }
        }
    }

    /// Rule 4: releases the output only while each dedicated session is known to be alive.
    ///
    /// So a client reports "disconnected" before any cell can expire one of its sessions, and leaves a
    /// frozen server.
    fn release(&mut self) {
        if self.released == self.socket.output.len() {
            return;
        }
        let recent = self.now.minus(self.timeout / 6);
        let needs_proof = self.keeps(GatewayRule::ProvedAlive);
        let may_send = self.sessions().all(|session| {
            !(needs_proof && session.lacks_proof(recent) || session.relay.is_unconfirmed())
        });
        if may_send {
            self.meter.on_output(self.socket.output.get(self.released..).unwrap_or_default());
            self.released = self.socket.output.len();
            for session in self.routes.iter_mut().filter_map(|route| route.session.as_mut()) {
                session.spoke = None;
            }
        }
    }

    fn read_client(&mut self, cx: &mut Context<'_>) -> Result<bool, ClientStop> {
        let mut count = 0;
        let mut has_read = false;
        let limit = self.core.options.limits.frame;
        while self.queue.len() < MAX_IN_FLIGHT
            && self.queued_bytes < MAX_IN_FLIGHT_BYTES
            && !self.meter.is_paused(cx)
        {
            let payload = if self.is_greeted { self.socket.next_frame(limit) } else { Ok(None) };
            let payload = payload.inspect_err(|_| self.meter.on_invalid_frame());
            // Like ZooKeeper, closes the connection without a reply if the frame length is invalid.
            if let Some(payload) = payload.map_err(|_| ClientStop::Disconnect)? {
                self.enqueue(payload)?;
                count += 1;
                continue;
            }
            let is_early = !self.is_greeted && self.socket.unread() >= EARLY_INPUT;
            if has_read || self.has_left || is_early {
                break;
            }
            let outlives_client =
                self.wants_close || !self.keeps(GatewayRule::FirstWriteWhileConnected);
            match self.socket.poll_fill(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(())) => has_read = true,
                Poll::Ready(Err(_)) if outlives_client => self.has_left = true,
                Poll::Ready(Err(_)) => return Err(ClientStop::Abort),
            }
        }
        if has_read || count > 0 {
            if self.last_sent.plus(self.timeout / 2) <= self.now {
                self.doubted_until = Some(self.now.plus(self.timeout / 20));
            }
            self.last_heard = self.now;
            self.core.count_requests(&self.peer, count);
        }
        let mut has_news = has_read || count > 0;
        while self.pongs_due > 0 && !self.is_backlogged() {
            self.reply(xid::PING, &Ok(Response::Ping {}));
            self.pongs_due -= 1;
            has_news = true;
        }
        Ok(has_news)
    }

    /// Whether this gateway can do nothing for the client.
    fn is_stranded(&self) -> bool {
        self.sessions().next().is_none() && self.core.health(self.root.as_ref()) == Health::Down
    }

    fn enqueue(&mut self, payload: Bytes) -> Result<(), ClientStop> {
        let bytes = payload.len();
        let (xid, op, body) = raw::split_request(payload).map_err(|_| ClientStop::Disconnect)?;
        // Current servers accept `check` only inside a multi.
        let op = OpCode::try_from(op).ok().filter(|op| *op != OpCode::Check);
        let decoded = op.map(|op| Request::decode_start(op, body));
        self.meter.on_request(
            xid,
            decoded.as_ref().and_then(|it| it.as_ref().ok()),
            bytes,
            self.now,
        );
        let action = match decoded {
            // Another gateway may still reach the cells.
            Some(Ok(Request::Ping {})) if self.is_stranded() => {
                return Err(ClientStop::Disconnect);
            }
            Some(Ok(Request::Ping {})) => {
                self.pongs_due += 1;
                return Ok(());
            }
            Some(Ok(request)) => StepAction::Request(request),
            Some(Err(_)) => StepAction::Reply(Err(ErrorCode::MARSHALLING)),
            None => StepAction::Unknown,
        };
        self.wants_close |= op == Some(OpCode::CloseSession);
        self.queued_bytes += bytes;
        self.queue.push_back(QueuedStep { xid, arrived: self.now, bytes, action });
        Ok(())
    }

    /// Adds a reply that shows nothing new of any cell.
    fn reply(&mut self, xid: i32, result: &Result<Response, ErrorCode>) {
        raw::put_reply(&mut self.socket.output, xid, self.position.encode(), result);
    }

    /// Handles the messages of the shared links. Returns whether there were any.
    fn take_mail(&mut self) -> Result<bool, ClientStop> {
        let mail = self.peer.take_mail();
        let has_mail = !mail.is_empty();
        for mail in mail {
            match mail {
                Mail::Event { route, spelling, kind, zxid, path } => {
                    if let Some(path) = self.route(route).mount().to_client(spelling, &path) {
                        let zxid = ClientPosition::event_zxid(zxid);
                        let event = WatchEvent::of(kind, path);
                        raw::put_event(&mut self.socket.output, zxid, &event);
                    }
                }
                Mail::Found(found) => self.finish_read(found),
                Mail::Reply(reply) => self.finish_forwarded(&reply),
                Mail::LinkChanged(index) => {
                    if index == self.current {
                        self.forwarded = 0;
                        self.prefetched = 0;
                    }
                    self.route(index).check_owed_watches()?;
                }
                Mail::CellsChanged => self.on_cells_changed()?,
                Mail::Draining => {}
            }
        }
        Ok(has_mail)
    }

    /// Whether there is room for another frame of a route. A full output that waits for a session's sign of life must
    /// not keep that reply from being read.
    fn may_read_link(&self, index: usize) -> bool {
        let recent = self.now.minus(self.timeout / 6);
        let is_awaited =
            || self.route(index).session.as_ref().is_some_and(|it| it.lacks_proof(recent));
        !self.is_backlogged() || (self.released == 0 && is_awaited())
    }

    /// Handles the frames of the dedicated sessions. Returns whether there were any.
    fn read_links(&mut self, cx: &mut Context<'_>) -> Result<bool, ClientStop> {
        let mut has_news = false;
        for index in 0..self.routes.len() {
            while self.may_read_link(index)
                && let Some(session) = &mut self.route_mut(index).session
                && let Poll::Ready(incoming) = session.relay.poll_next(cx)
            {
                has_news = true;
                self.receive(index, incoming.map_err(|_| ClientStop::Disconnect)?)?;
            }
        }
        if has_news {
            self.peer.watches.store(self.own_watches(), Ordering::Relaxed);
        }
        Ok(has_news)
    }

    fn receive(
        &mut self,
        index: usize,
        incoming: Incoming<SessionPurpose>,
    ) -> Result<(), ClientStop> {
        let now = self.now;
        let output = &mut self.socket.output;
        let Some(route) = self.routes.get_mut(index) else { return Ok(()) };
        let Some(session) = &mut route.session else { return Ok(()) };
        let (sent, reply) = match incoming {
            Incoming::Reply(sent, reply) => (sent, reply),
            Incoming::Event(zxid, event) => {
                session.spoke = Some(now);
                session.deliver(
                    &route.translation.mount,
                    ClientPosition::event_zxid(zxid),
                    event,
                    output,
                );
                return Ok(());
            }
        };
        session.zxid = session.zxid.max(reply.zxid);
        // Servers do not count `auth` as a sign of life.
        if sent.op != OpCode::Auth {
            session.proved = session.proved.max(sent.at);
        }
        match (sent.purpose, reply.code) {
            (SessionPurpose::Client(xid, change), _) => {
                session.spoke = Some(now);
                session.awaited -= 1;
                session.note(change, &sent.paths, reply.code);
                self.position.advance(route.translation.upstream.tag, reply.zxid);
                let header = (xid, self.position.encode());
                route.translation.put_reply(output, header, (sent.op, &sent.paths), &reply);
            }
            (_, code @ ErrorCode::AUTH_FAILED) => {
                raw::put_reply(output, xid::AUTH, 0, &Err(code));
                self.log_refusal("a cell has rejected its credentials");
                return Err(ClientStop::Finish);
            }
            (_, code @ ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH) => {
                self.core.log.refused(self.peer.address, "a cell demands authentication".into());
                // The client's oldest request gets the error.
                let in_flight = session.relay.purposes().find_map(|purpose| match purpose {
                    SessionPurpose::Client(xid, _) => Some(*xid),
                    _ => None,
                });
                if let Some(xid) = in_flight.or(self.queue.front().map(|step| step.xid)) {
                    self.reply(xid, &Err(code));
                }
                return Err(ClientStop::Finish);
            }
            (SessionPurpose::Gateway | SessionPurpose::Repeatable, _) => {
                session.own_reply = Some((sent.paths, reply))
            }
            (SessionPurpose::Close, _) => route.session = None,
            (SessionPurpose::CatchUp(zxid), ErrorCode::OK) if reply.zxid >= zxid => {}
            // Only a request of the gateway is behind it, which `call` repeats.
            (SessionPurpose::CatchUp(zxid), ErrorCode::THROTTLED_OP)
                if session
                    .relay
                    .purposes()
                    .all(|purpose| matches!(purpose, SessionPurpose::Repeatable)) =>
            {
                session.catch_up = Some(zxid)
            }
            (SessionPurpose::Setup, ErrorCode::OK) | (SessionPurpose::Ignore, _) => {}
            (SessionPurpose::Watches, ErrorCode::OK) => session.awaited -= 1,
            (SessionPurpose::CatchUp(_) | SessionPurpose::Setup | SessionPurpose::Watches, _) => {
                return Err(ClientStop::Disconnect);
            }
        }
        Ok(())
    }
}
