//! `Machine`: all decisions for one connection to the read port. Inputs and the time go in, frames and commands come out.
//!
//! A session has no state beyond its connection, so a resumed one starts like a new one.
//!
//! A *route* is how the client reaches one cell: by the *shared link*, which is the gateway's anonymous session with
//! the cache, or by a *dedicated session* of its own. To *dial* is to open such a session, and to *hang up* is to close
//! it. A client is *leaving* once it is due to be disconnected, which makes it reconnect. T is its session timeout.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use zkcells::Moment;
use zkcells_test_server::internal::four_letter_words::Health;
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ConnectResponse, ErrorCode, Hidden, Request, Response, WatchEvent, raw, xid};

use super::client::{Client, ReadOnly};
use super::clock::Clock;
use super::dispatch::{Dispatcher, Next};
use super::queue::{LinkRequirement, QueuedRequest, Work};
use super::routes::{OutageImpact, Reading, Routes};
use super::session::{Purpose, Stage};
use super::{Command, Context, Dial, Input, Stop};
use crate::gateway::cache::peer::{PeerMessage, SessionKind};
use crate::gateway::ports::relay::{Incoming, Relay, Sent};
use crate::gateway::upstream::link::handshake;

/// How often a client with stale reads checks whether the gateway has become read-only.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A dedicated session that a client has only for reading much is closed after this time without a request.
const IDLE_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client that only reads much waits for a dedicated session. Then it stays on the shared link.
const BULK_DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A ping overtakes a request that has waited this long, or T/4, so that a slow cell does not time the client out.
const MAX_PING_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Machine {
    cx: Context,
    dispatcher: Dispatcher,
    /// The route for which a link is being opened, and why. No request starts meanwhile.
    dialing: Option<(usize, LinkRequirement)>,
    commands: Vec<Command>,
    /// The bytes that the client's socket has not taken yet.
    unsent: usize,
    /// When the ping arrived that waits for earlier requests. No later request is read meanwhile, because some clients
    /// match replies by their position.
    waiting_ping: Option<Moment>,
    /// The pings whose replies are due. They are only counted, so that they take no memory while the client does not read.
    pongs_due: usize,
}

/// The interface for the driver.
impl Machine {
    /// Replies to the handshake of `client`.
    ///
    /// Returns `None` if the connection must close without a reply, so that the client tries another gateway.
    pub(super) fn new(mut client: Client, now: Moment) -> Option<Machine> {
        let health = client.core.health(now);
        // A server without a quorum also closes the connection without a reply.
        if !client.is_served_at(health) {
            client.core.refuse(client.peer.address, "all cells are down");
            return None;
        }
        if health == Health::ReadOnly {
            client.read_only = ReadOnly::Announced;
        }
        let output = greeting(&client);
        Some(Machine {
            cx: Context { client, routes: Routes::default(), clock: Clock::new(now), output },
            dispatcher: Dispatcher::default(),
            dialing: None,
            commands: Vec::new(),
            unsent: 0,
            waiting_ping: None,
            pongs_due: 0,
        })
    }

    pub(super) fn handle(&mut self, input: Input) -> Result<(), Stop> {
        match input {
            Input::Time(now) => return self.on_time(now),
            Input::ClientBytes => self.cx.clock.last_heard = self.cx.clock.now,
            Input::Request { xid, request, bytes } => return self.on_request(xid, request, bytes),
            Input::Sent { unsent } => self.unsent = unsent,
            Input::LinkBytes { route: index } => {
                if let Some(session) = &mut self.cx.routes[index].session {
                    session.on_bytes(self.cx.clock.now);
                }
            }
            Input::LinkFrame { route, payload } => return self.on_link_frame(route, payload),
            Input::LinkBroke { route } => return self.lose_link(route),
            Input::Dialed(greeting) => return self.on_dialed(greeting),
        }
        Ok(())
    }

    /// Does all that the inputs so far allow. It must run again at [`wake_at`](Self::wake_at), or if a message arrives.
    pub(super) fn advance(&mut self) -> Result<(), Stop> {
        let cx = &mut self.cx;
        // Each check below that waits for a time schedules its wake-up again, through `poll_reached`.
        cx.clock.reset_wake(cx.clock.last_heard.plus(cx.client.timeout));
        self.take_messages()?;
        self.drop_silent_links()?;
        self.reply_to_pings();
        while self.step()? {}
        self.dispatcher.limit_sync(&mut self.cx);
        self.release_ping();
        self.reply_to_pings();
        self.tend_routes();
        let watches = self.dispatcher.own_watches(&self.cx).paths;
        self.cx.client.peer.watches.store(watches, Ordering::Relaxed);
        self.announce_read_only();
        self.check_departure()
    }

    pub(super) fn take_commands(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.commands)
    }

    /// Takes the frames for the client.
    pub(super) fn take_output(&mut self) -> BytesMut {
        self.unsent += self.cx.output.len();
        std::mem::take(&mut self.cx.output)
    }

    /// Returns the relay of a route, whose output must be sent on its link.
    pub(super) fn relay(&mut self, index: usize) -> Option<&mut Relay<Purpose>> {
        Some(&mut self.cx.routes[index].session.as_mut()?.relay)
    }

    pub(super) fn now(&self) -> Moment {
        self.cx.clock.now
    }

    pub(super) fn wake_at(&self) -> Moment {
        self.cx.clock.wake_at()
    }

    pub(super) fn is_dialing(&self) -> bool {
        self.dialing.is_some()
    }

    pub(super) fn accepts_requests(&self) -> bool {
        !self.dispatcher.queue.is_full() && !self.is_leaving() && self.waiting_ping.is_none()
    }

    /// Returns the size of the frames for the client that have not been sent.
    pub(super) fn backlog(&self) -> usize {
        self.cx.output.len() + self.unsent
    }

    /// Whether there is no room for another frame.
    pub(super) fn is_backlogged(&self) -> bool {
        self.backlog() > self.cx.client.core.options.limits.unsent
    }

    /// Whether only the client's socket keeps the machine from making progress.
    pub(super) fn waits_for_socket(&self) -> bool {
        self.is_backlogged() || self.is_leaving() || self.cx.client.core.is_draining()
    }

    /// Closes all dedicated sessions, and gives up the routes with their watches. The machine takes no further input.
    pub(super) fn end(&mut self) {
        self.cx.routes.indexes().for_each(|index| self.hang_up(index));
        self.cx.routes = Routes::default();
    }
}

/// Returns the reply to the handshake of `client`.
fn greeting(client: &Client) -> BytesMut {
    let timeout = i32::try_from(client.timeout.as_millis()).unwrap_or(i32::MAX);
    let session_id = client.password.session_id();
    client.peer.set_session(session_id, timeout.into());
    // The port rejects writes, but announces read-only mode only during an outage. Otherwise clients would refuse the
    // port, or keep searching for a writable server.
    let read_only = match client.read_only {
        ReadOnly::Unknown => None,
        mode => Some(mode == ReadOnly::Announced),
    };
    let passwd = Hidden::from(client.password.bytes());
    let greeting = ConnectResponse { protocol_version: 0, timeout, session_id, passwd, read_only };
    let mut frame = BytesMut::new();
    raw::put_frame(&mut frame, |to| to.put_slice(&greeting.encode()));
    frame
}

/// The client's side: its requests, and the end of its connection.
impl Machine {
    /// Whether the client has no outstanding requests or unsent replies.
    fn is_quiet(&self) -> bool {
        self.dispatcher.queue.is_empty()
            && self.dispatcher.is_idle(&self.cx)
            && self.backlog() + self.pongs_due == 0
    }

    fn is_leaving(&self) -> bool {
        self.cx.clock.leave_at().is_some_and(|at| at <= self.cx.clock.now)
    }

    fn on_time(&mut self, now: Moment) -> Result<(), Stop> {
        let Context { client, clock, .. } = &mut self.cx;
        clock.now = now;
        let is_silent = clock.last_heard.plus(client.timeout) <= now;
        if client.peer.is_cut() || is_silent { Err(Stop::Abort) } else { Ok(()) }
    }

    /// Makes a client reconnect that would get stale reads without knowing it. Only a handshake can announce them.
    fn announce_read_only(&mut self) {
        // A client that is leaving sends no further request, so a pending miss would hold up its cached reads.
        let is_busy = !self.dispatcher.queue.is_empty() || self.has_link();
        let Context { client, routes, clock, .. } = &mut self.cx;
        if client.read_only != ReadOnly::Allowed || is_busy {
            return;
        }
        // The health takes a lock that all clients share, so it is not asked while the client's cells are up.
        let has_cells = routes.indexes().next().is_some();
        if has_cells && routes.indexes().all(|index| routes[index].upstream().is_up()) {
            return;
        }
        if client.core.health(clock.now) == Health::ReadOnly {
            clock.leave_within(Duration::ZERO);
        } else if has_cells {
            // No message says when the failover time of its cell ends, or the last other cell fails.
            clock.poll_reached(clock.now.plus(HEALTH_CHECK_INTERVAL));
        }
    }

    /// Whether the client has a dedicated session with a server that has a quorum.
    fn has_link(&self) -> bool {
        self.cx.routes.sessions().any(|session| session.stage != Stage::ReadOnly)
    }

    /// Disconnects a client that must reconnect, once its requests have replies, or T/12 later.
    fn check_departure(&mut self) -> Result<(), Stop> {
        let is_quiet = self.is_quiet();
        let Context { client, clock, .. } = &mut self.cx;
        let is_due = clock.leave_at().is_some_and(|at| {
            clock.poll_reached(at) && (is_quiet || clock.poll_reached(at.plus(client.timeout / 12)))
        });
        if is_due || (is_quiet && client.core.is_draining()) {
            Err(Stop::Disconnect)
        } else {
            Ok(())
        }
    }

    fn on_request(
        &mut self,
        xid: i32,
        request: Result<Request, ErrorCode>,
        bytes: usize,
    ) -> Result<(), Stop> {
        self.cx.clock.last_heard = self.cx.clock.now;
        let cx = &self.cx;
        let work = match request {
            Ok(Request::Ping {}) => {
                // A client without a working dedicated session is disconnected if this gateway no longer suits it, for
                // example because all cells are down. Another gateway may still reach them.
                if !self.has_link() && cx.client.should_leave(cx.clock.now) {
                    return Err(Stop::Disconnect);
                }
                self.waiting_ping = Some(cx.clock.now);
                self.release_ping();
                return Ok(());
            }
            Ok(request) => Work::Request(request),
            Err(code) => Work::Reply(Err(code)),
        };
        self.dispatcher.queue.push(QueuedRequest { xid, arrived: cx.clock.now, bytes, work });
        Ok(())
    }

    /// Makes the reply to the waiting ping due, once the earlier requests have replies or the oldest has waited too long.
    fn release_ping(&mut self) {
        let Some(arrived) = self.waiting_ping else { return };
        let delay = MAX_PING_DELAY.min(self.cx.client.timeout / 4);
        let queued = self.dispatcher.queue.first().map(|step| step.arrived);
        let busy = self.cx.routes.sessions().filter(|session| !session.is_idle());
        let oldest = busy.filter_map(|session| session.relay.oldest()).chain(queued).min();
        if oldest.is_none_or(|at| self.cx.clock.poll_reached(at.min(arrived).plus(delay))) {
            self.waiting_ping = None;
            self.pongs_due += 1;
        }
    }

    fn reply_to_pings(&mut self) {
        while self.pongs_due > 0 && !self.is_backlogged() {
            self.cx.reply(xid::PING, &Ok(Response::Ping {}));
            self.pongs_due -= 1;
        }
    }

    /// Starts the next request, or what it needs first. Returns `false` if the machine must wait for an input.
    fn step(&mut self) -> Result<bool, Stop> {
        if let Some((index, required)) = self.dialing {
            let is_hopeless = self.poll_hopeless_to_dial(index, required);
            return if is_hopeless { self.on_dialed(None).map(|()| true) } else { Ok(false) };
        }
        if self.is_backlogged() {
            return Ok(false);
        }
        match self.dispatcher.start_next(&mut self.cx)? {
            Next::Continue => {}
            // The request may be waiting for a message that has arrived since the last look.
            Next::Wait => return self.take_messages(),
            Next::Dial(index, required) => self.dial(index, required)?,
            Next::HangUp(index) => self.hang_up(index),
        }
        Ok(true)
    }
}

/// The cells' side: messages of the shared links, and the dedicated sessions.
impl Machine {
    /// Handles the messages of the shared links. Returns whether there were any.
    fn take_messages(&mut self) -> Result<bool, Stop> {
        let messages = self.cx.client.peer.take_messages();
        let has_messages = !messages.is_empty();
        messages.into_iter().try_for_each(|message| self.on_message(message))?;
        Ok(has_messages)
    }

    fn on_message(&mut self, message: PeerMessage) -> Result<(), Stop> {
        let cx = &mut self.cx;
        match message {
            PeerMessage::Event { route, alias, kind, zxid, path } => {
                if let Some(path) = cx.routes[route].mount().to_client(alias, &path) {
                    raw::put_event(&mut cx.output, zxid, &WatchEvent::of(kind, path));
                }
            }
            PeerMessage::Found { found, bytes } => self.dispatcher.on_found(cx, found, bytes),
            PeerMessage::Reply(reply) => self.dispatcher.on_forwarded(cx, &reply)?,
            PeerMessage::Reset(index) => {
                cx.routes[index].impact = OutageImpact::WatchesLost;
                cx.clock.leave_within(Duration::ZERO);
            }
            PeerMessage::LinkDown(index) => {
                self.dispatcher.on_link_down(index);
                let route = &mut cx.routes[index];
                let give_up_at = cx.client.give_up_at(route.upstream(), cx.clock.now);
                let stale_until = cx.client.stale_until(route.upstream(), cx.clock.now);
                route.watch_deadline = stale_until.max(Some(give_up_at));
            }
            PeerMessage::LinkUp(index, tag) => {
                let route = &mut cx.routes[index];
                route.watch_deadline = None;
                // A dedicated session may still be on servers of the former history.
                route.tag = tag.filter(|_| route.session.is_none() || route.tag == tag);
                let is_read_only = cx.client.read_only == ReadOnly::Announced
                    || route.session.as_ref().is_some_and(|it| it.stage == Stage::ReadOnly);
                // A client that has lost a request or a watch, or is read-only, can now reconnect with success.
                if is_read_only || route.impact > OutageImpact::None {
                    cx.clock.leave_within(Duration::ZERO);
                }
            }
            PeerMessage::CellsChanged => self.dispatcher.on_cells_changed(cx),
            // This message only wakes the machine. `check_departure` closes the connection.
            PeerMessage::Draining => {}
        }
        Ok(())
    }

    /// Starts to open a dedicated session for the route `index`.
    fn dial(&mut self, index: usize, required: LinkRequirement) -> Result<(), Stop> {
        self.dialing = Some((index, required));
        if self.poll_hopeless_to_dial(index, required) {
            return self.on_dialed(None);
        }
        let Context { client, routes, clock, .. } = &self.cx;
        let mut handshake = handshake(client.timeout, None);
        handshake.read_only = Some(required == LinkRequirement::ReadOnlySession);
        let limit =
            if required == LinkRequirement::Bulk { BULK_DIAL_TIMEOUT } else { Duration::MAX };
        self.commands.push(Command::Dial(Dial {
            route: index,
            upstream: routes[index].upstream().clone(),
            handshake,
            deadline: clock.now.plus(limit.min(client.patience())),
        }));
        Ok(())
    }

    /// Whether the cell of the route `index` has refused this client before, or has been down for too long.
    fn poll_hopeless_to_dial(&mut self, index: usize, required: LinkRequirement) -> bool {
        let route = &self.cx.routes[index];
        let down_since = route.upstream().shared.status().down_since();
        let down_since = down_since.filter(|_| required != LinkRequirement::ReadOnlySession);
        route.impact >= OutageImpact::Refused
            || down_since
                .is_some_and(|since| self.dispatcher.poll_given_up(&mut self.cx, index, since))
    }

    fn on_dialed(&mut self, greeting: Option<ConnectResponse>) -> Result<(), Stop> {
        // These messages were posted before the session was opened.
        self.take_messages()?;
        let Some((index, required)) = self.dialing.take() else { return Ok(()) };
        let Context { client, routes, clock, .. } = &mut self.cx;
        let route = &mut routes[index];
        // A timeout of 0 in the reply means that the server has refused the session.
        match greeting.filter(|greeting| greeting.timeout > 0) {
            Some(greeting) => route.install(client, &greeting, clock.now),
            // A bulk reader does not depend on the session, so it continues over the shared link.
            None if required == LinkRequirement::Bulk => route.reading = Reading::Crowded,
            None => {
                route.impact = route.impact.max(OutageImpact::Refused);
                self.dispatcher.fail(&mut self.cx)?;
            }
        }
        // Events from the shared link come before any frame of a session that has just replaced it.
        self.take_messages().map(drop)
    }

    fn on_link_frame(&mut self, index: usize, payload: Bytes) -> Result<(), Stop> {
        let Context { routes, output, .. } = &mut self.cx;
        let route = &mut routes[index];
        let Some(session) = &mut route.session else { return Ok(()) };
        match session.relay.receive(payload) {
            Ok(Incoming::Event(zxid, event)) => {
                session.deliver(&route.translation.mount, zxid, event, output);
                Ok(())
            }
            Ok(Incoming::Reply(sent, reply)) => {
                session.on_reply(&sent, reply.code);
                self.on_reply(index, &sent, &reply)
            }
            Err(_) => self.lose_link(index),
        }
    }

    fn on_reply(
        &mut self,
        index: usize,
        sent: &Sent<Purpose>,
        reply: &RawReply,
    ) -> Result<(), Stop> {
        let cx = &mut self.cx;
        let route = &cx.routes[index];
        match (sent.purpose, reply.code) {
            (Purpose::Client(xid, _), _) => {
                cx.client.position.advance(route.tag, reply.zxid);
                let header = (xid, cx.client.position.encode());
                route.translation.put_reply(&mut cx.output, header, (sent.op, &sent.paths), reply);
                Ok(())
            }
            (_, code @ (ErrorCode::AUTH_FAILED | ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH)) => {
                self.on_rejected(index, code);
                Err(Stop::Disconnect)
            }
            (Purpose::Content, _) => {
                let result = route.translation.inbound(sent.op, &sent.paths, reply);
                self.dispatcher.scatter_gather.add(index, result, reply.body.len())
            }
            (Purpose::CatchUp(zxid), ErrorCode::OK) if reply.zxid >= zxid => Ok(()),
            (Purpose::Credentials | Purpose::Watches, ErrorCode::OK) | (Purpose::Nobody, _) => {
                Ok(())
            }
            // The session is behind what the client has seen, or lacks its credentials or watches.
            (Purpose::CatchUp(_) | Purpose::Credentials | Purpose::Watches, _) => {
                self.lose_link(index)
            }
        }
    }

    /// Notifies the client that a cell has rejected its credentials, or demands some.
    fn on_rejected(&mut self, index: usize, code: ErrorCode) {
        let cx = &mut self.cx;
        if code == ErrorCode::AUTH_FAILED {
            cx.client.log_refusal("a cell has rejected its credentials");
            return raw::put_reply(&mut cx.output, xid::AUTH, 0, &Err(code));
        }
        cx.client.log_refusal("a cell demands authentication");
        // The client's oldest request gets the error.
        let mut purposes =
            cx.routes.session(index).into_iter().flat_map(|session| session.relay.purposes());
        let in_flight = purposes.find_map(|purpose| match purpose {
            Purpose::Client(xid, _) => Some(*xid),
            _ => None,
        });
        drop(purposes);
        if let Some(xid) = in_flight.or(self.dispatcher.queue.first().map(|step| step.xid)) {
            cx.reply(xid, &Err(code));
        }
    }

    /// Closes the dedicated session of a route, if it has one.
    fn hang_up(&mut self, index: usize) {
        let Some(mut session) = self.cx.routes[index].remove_session() else { return };
        let last_frames = session.close(self.cx.clock.now);
        self.commands.push(Command::HangUp { route: index, last_frames });
        if self.cx.routes.sessions().next().is_none() {
            *self.cx.client.peer.kind.lock() = SessionKind::Shared;
        }
    }

    /// Handles the failure of a link. The client must reconnect only if it loses watches or replies with it.
    fn lose_link(&mut self, index: usize) -> Result<(), Stop> {
        let Some(session) = self.cx.routes.session(index) else { return Ok(()) };
        let has_watches = session.has_watches();
        let purposes: Vec<Purpose> = session.relay.purposes().copied().collect();
        self.hang_up(index);
        let cx = &mut self.cx;
        if has_watches {
            cx.routes[index].impact = OutageImpact::WatchesLost;
            cx.clock.leave_within(Duration::ZERO);
        }
        for purpose in
            purposes.into_iter().filter(|it| matches!(it, Purpose::Client(..) | Purpose::Content))
        {
            cx.on_connection_loss()?;
            cx.routes[index].impact = cx.routes[index].impact.max(OutageImpact::Failed);
            let failure = Err(ErrorCode::CONNECTION_LOSS);
            match purpose {
                Purpose::Client(xid, _) => cx.reply(xid, &failure),
                _ => self.dispatcher.scatter_gather.add(index, failure, 0)?,
            }
        }
        Ok(())
    }

    /// Gives up the dedicated sessions whose servers have stopped replying.
    fn drop_silent_links(&mut self) -> Result<(), Stop> {
        let is_backlogged = self.is_backlogged();
        for index in self.cx.routes.indexes() {
            let Some(session) = &mut self.cx.routes[index].session else { continue };
            // Links are not read while the client is backlogged, so their silence is not the server's fault.
            if is_backlogged {
                session.on_bytes(self.cx.clock.now);
            }
            let Some(since) = session.silent_since() else { continue };
            let has_given_up = if session.is_idle() {
                // Only a ping is late, which holds up no request.
                self.cx.clock.poll_reached(since.plus(self.cx.client.patience()))
            } else {
                self.dispatcher.poll_given_up(&mut self.cx, index, since)
            };
            if has_given_up {
                self.lose_link(index)?;
            }
        }
        Ok(())
    }

    /// Pings the dedicated sessions, closes those that are no longer needed, and disconnects watchers after a long outage.
    fn tend_routes(&mut self) {
        let is_unused = self.dispatcher.queue.is_empty();
        for index in self.cx.routes.indexes() {
            let Context { client, routes, clock, .. } = &mut self.cx;
            let route = &mut routes[index];
            let is_overdue = route.watch_deadline.take_if(|at| clock.poll_reached(*at)).is_some();
            if is_overdue && route.shared_watches().paths > 0 {
                clock.leave_within(Duration::ZERO);
            }
            let could_share = is_unused && route.could_share(client);
            let Some(session) = &mut route.session else { continue };
            session.keep_alive(clock, client.timeout);
            // The result is unused: this only schedules the wake-up at which `drop_silent_links` gives up.
            if let Some(since) = session.silent_since() {
                clock.poll_reached(since.plus(client.patience()));
            }
            if could_share
                && session.is_idle()
                && session.last_used.plus(IDLE_SESSION_TIMEOUT) <= clock.now
            {
                self.hang_up(index);
            }
        }
    }
}
