//! `Machine`: all decisions for one connection to the main port. Inputs and the time go in, frames and commands come out.
//!
//! ```text
//!  a new session ─────────────────┐      ┌──▶ SettingUp ──┐
//!                                 ▼      │                │
//!  a resume ──▶ Resuming ──▶  Serving ◀──┴──▶ Adopting  ◀─┘   (both return to Serving)
//!                  │              │
//!                  └── expired ──▶ Closing ◀── closeSession
//! ```
//!
//! In any activity, the connection can [`Stop`]. That closes its links, and leaves its sessions open (rule 3).

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use zkcells::{EventKind, Moment};
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ConnectResponse, ErrorCode, Hidden, Request, Response, WatchEvent, raw, xid};

use super::client::{Client, Evidence, ReadOnly};
use super::clock::Clock;
use super::dispatch::{Dispatcher, Next};
use super::queue::{Step, Work};
use super::routes::{Harm, Routes};
use super::session::{Binding, Purpose, Stage};
use super::setup::Setup;
use super::takeover::{Takeover, Verdict};
use super::{Action, Command, Context, Input, Outcome, Setback, Stop};
use crate::four_letter_words::Health;
use crate::gateway::ends::Batch;
use crate::gateway::peer::{Mail, SessionKind};
use crate::gateway::record::{DIRECTORY, Standing};
use crate::gateway::relay::{Incoming, Relay, Sent};

/// A dedicated session that a client has only for reading much is closed after this time without a request.
const IDLE_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// What the machine does besides relaying frames. Requests start only while it is `Serving`.
enum Activity {
    /// The handshake has not been answered.
    Resuming(Box<Takeover>),
    Serving,
    SettingUp(Box<Setup>),
    Adopting(Box<Takeover>),
    /// It waits until all dedicated sessions are closed.
    Closing(Farewell),
}

/// The last frame of a session.
#[derive(Clone, Copy)]
enum Farewell {
    /// The reply to the `closeSession` with this xid.
    Closed(i32),
    /// The reply to the handshake.
    Expired,
    /// None. The client learns of the end in its next handshake.
    Silent,
}

/// The frames on their way to the client, behind those in `Context::output`.
#[derive(Default)]
struct Outflow {
    released: Batch,
    /// The bytes that the socket has not taken yet.
    unsent: usize,
    pongs_due: usize,
    /// When the newest of those pings has arrived.
    pinged: Option<Moment>,
    /// Since when frames have waited for a proof.
    held_since: Option<Moment>,
}

pub(super) struct Machine {
    cx: Context,
    dispatcher: Dispatcher,
    activity: Activity,
    /// Whether the activity waits for an [`Outcome`].
    is_waiting: bool,
    commands: Vec<Command>,
    outflow: Outflow,
    /// Whether the client has sent anything since its greeting, and so has the ticket of this connection.
    has_spoken: bool,
    /// Whether the client has sent `closeSession`. It is carried out even if the client does not wait.
    wants_close: bool,
}

/// What the driver asks and tells.
impl Machine {
    /// Starts to answer the handshake of `client`.
    ///
    /// Returns `None` if the connection must close without a reply, so that the client tries another gateway.
    pub(super) fn new(client: Client, evidence: Evidence, now: Moment) -> Option<Machine> {
        // Like a server without a quorum.
        if !client.is_served_at(client.health(now)) {
            client.core.refuse(client.peer.address, "all cells of the port are down");
            return None;
        }
        let cx = Context {
            client,
            routes: Routes::default(),
            clock: Clock::new(now),
            output: Batch::default(),
        };
        let mut machine = Machine {
            cx,
            dispatcher: Dispatcher::default(),
            activity: Activity::Serving,
            is_waiting: false,
            commands: Vec::new(),
            outflow: Outflow::default(),
            has_spoken: false,
            wants_close: false,
        };
        if machine.cx.client.is_resumed() {
            machine.activity =
                Activity::Resuming(Box::new(Takeover::resume(&mut machine.cx, evidence).ok()?));
        } else {
            machine.greet();
        }
        Some(machine)
    }

    pub(super) fn handle(&mut self, input: Input) -> Result<(), Stop> {
        match input {
            Input::Time(now) => return self.on_time(now),
            Input::ClientBytes => {
                // A client that reads slowly has frames to read, although its socket takes no more for a while.
                if self.outflow.unsent > 0 {
                    self.cx.clock.on_sent();
                }
                self.cx.clock.on_heard(self.cx.client.timeout);
            }
            Input::Request(xid, request, bytes) => return self.on_request(xid, request, bytes),
            Input::Sent(unsent) => {
                self.outflow.unsent = unsent;
                self.cx.clock.on_sent();
            }
            Input::LinkBytes(index) => {
                if let Some(session) = &mut self.cx.routes[index].session {
                    session.on_bytes(self.cx.clock.now);
                }
            }
            Input::LinkFrame(index, payload) => return self.on_link_frame(index, payload),
            Input::LinkBroke(index) => return self.lose_link(index),
            Input::Outcome(outcome) => return self.complete(outcome),
        }
        Ok(())
    }

    /// Does all that the inputs so far allow. It must run again at [`wake_at`](Self::wake_at), or if there is mail.
    pub(super) fn advance(&mut self) -> Result<(), Stop> {
        let cx = &mut self.cx;
        cx.clock.reset_wake(cx.clock.last_heard.plus(cx.client.timeout));
        self.take_mail()?;
        self.drop_silent_links()?;
        while self.step()? {}
        self.answer_pings();
        self.release();
        self.tend_sessions();
        self.cx
            .client
            .peer
            .watches
            .store(self.dispatcher.own_watches(&self.cx).paths, Ordering::Relaxed);
        self.check_departure()
    }

    pub(super) fn take_commands(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.commands)
    }

    /// Takes the frames that may be sent to the client.
    pub(super) fn take_output(&mut self) -> Batch {
        self.outflow.unsent += self.outflow.released.frames.len();
        std::mem::take(&mut self.outflow.released)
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

    pub(super) fn wants_close(&self) -> bool {
        self.wants_close
    }

    pub(super) fn accepts_requests(&self) -> bool {
        self.is_greeted() && !self.dispatcher.queue.is_full() && !self.is_leaving()
    }

    /// Whether there is room for another frame of a route. A full output that waits for a session's sign of life must
    /// not keep that reply from being read.
    pub(super) fn accepts_frames(&self, index: usize) -> bool {
        let is_awaited = || {
            self.cx.routes.session(index).is_some_and(|it| {
                it.holds_output(self.recent(self.outflow.held_since)) && !it.relay.is_unconfirmed()
            })
        };
        !self.is_backlogged() || (self.outflow.unsent == 0 && is_awaited())
    }

    /// Returns the size of the frames for the client that have not been sent.
    pub(super) fn backlog(&self) -> usize {
        self.cx.output.frames.len() + self.outflow.released.frames.len() + self.outflow.unsent
    }

    /// Whether only the client's socket keeps the machine from going on.
    pub(super) fn waits_for_socket(&self) -> bool {
        self.is_backlogged() || self.is_leaving() || self.cx.client.core.is_draining()
    }

    /// Prepares the last frames of a connection that ends with `stop`.
    pub(super) fn end(&mut self, stop: Stop) {
        self.release();
        let cx = &mut self.cx;
        if stop == Stop::Finish
            && !cx.routes.sessions().any(|session| session.relay.is_unconfirmed())
        {
            self.outflow.released.append(std::mem::take(&mut cx.output));
        }
        // So the session timeout counts from the client's last frame, as on a server.
        for session in cx.routes.sessions_mut().filter(|session| session.owes_ping(&cx.clock)) {
            session.ping(&cx.clock, cx.client.timeout);
        }
        cx.client.remember_departure(cx.clock.last_heard);
    }

    /// Gives up the routes with their watches. The machine takes no further input.
    pub(super) fn leave_cells(&mut self) {
        self.cx.routes = Routes::default();
    }
}

/// The client's side: its handshake, its requests, and the frames for it.
impl Machine {
    fn is_greeted(&self) -> bool {
        !matches!(self.activity, Activity::Resuming(_) | Activity::Closing(Farewell::Expired))
    }

    fn greet(&mut self) {
        let client = &mut self.cx.client;
        if client.allows_read_only() && client.health(self.cx.clock.now) == Health::ReadOnly {
            client.read_only = ReadOnly::Announced;
        }
        let timeout = i32::try_from(client.timeout.as_millis()).unwrap_or(i32::MAX);
        *client.peer.session.lock() = (client.id, timeout.into());
        client.issue_ticket();
        let session = (client.id, client.password.bytes());
        self.put_greeting(timeout, session);
    }

    fn put_greeting(&mut self, timeout: i32, (session_id, password): (i64, Vec<u8>)) {
        let read_only = match self.cx.client.read_only {
            ReadOnly::Unknown => None,
            mode => Some(mode == ReadOnly::Announced),
        };
        let passwd = Hidden::from(&password[..]);
        let greeting =
            ConnectResponse { protocol_version: 0, timeout, session_id, passwd, read_only };
        raw::put_frame(&mut self.cx.output.frames, |to| to.put_slice(&greeting.encode()));
    }

    /// Whether the client has no outstanding requests or unsent replies.
    fn is_quiet(&self) -> bool {
        matches!(self.activity, Activity::Serving)
            && self.dispatcher.queue.is_empty()
            && self.dispatcher.is_idle(&self.cx)
            && self.backlog() + self.outflow.pongs_due == 0
    }

    fn is_backlogged(&self) -> bool {
        self.backlog() > self.cx.client.core.options.limits.unsent
    }

    fn is_leaving(&self) -> bool {
        !self.wants_close && self.cx.clock.leave_at().is_some_and(|at| at <= self.cx.clock.now)
    }

    fn on_time(&mut self, now: Moment) -> Result<(), Stop> {
        let is_quiet = self.is_quiet();
        let Context { client, clock, .. } = &mut self.cx;
        clock.advance_to(now, is_quiet);
        if client.peer.is_cut() || clock.abandoned_at(client.timeout, is_quiet) <= now {
            return Err(Stop::Abort);
        }
        Ok(())
    }

    /// Rule 10: disconnects a client that must reconnect, once its requests are answered or T/12 later.
    fn check_departure(&mut self) -> Result<(), Stop> {
        let is_quiet = self.is_quiet();
        let Context { client, clock, .. } = &mut self.cx;
        clock.has_reached(clock.abandoned_at(client.timeout, is_quiet));
        let is_due = match clock.leave_at().filter(|_| !self.wants_close) {
            Some(at) => {
                clock.has_reached(at)
                    && (is_quiet || clock.has_reached(at.plus(client.timeout / 12)))
            }
            None => false,
        };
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
        let cx = &mut self.cx;
        cx.clock.on_heard(cx.client.timeout);
        if !std::mem::replace(&mut self.has_spoken, true) && cx.client.is_resumed() {
            cx.client.core.sessions.confirm(cx.client.id, cx.client.password.ticket);
        }
        let work = match request {
            Ok(Request::Ping {}) => {
                // Another gateway may still reach the cells.
                let has_link = cx.routes.sessions().any(|session| session.stage != Stage::ReadOnly);
                if !has_link && !cx.client.is_served_at(cx.client.health(cx.clock.now)) {
                    return Err(Stop::Disconnect);
                }
                self.outflow.pongs_due += 1;
                self.outflow.pinged = Some(cx.clock.now);
                return Ok(());
            }
            Ok(request) => Work::Request(request),
            Err(code) => Work::Reply(Err(code)),
        };
        self.wants_close |= matches!(work, Work::Request(Request::CloseSession {}));
        self.dispatcher.queue.push(Step { xid, arrived: cx.clock.now, bytes, work });
        Ok(())
    }

    /// Returns the time after which a session must have been asked, for a frame that has waited since `due`.
    ///
    /// With one bound session, a slow proof only delays the frame, as a slow server would. With more, the proofs of the
    /// others would age meanwhile.
    fn recent(&self, due: Option<Moment>) -> Moment {
        let has_several =
            self.cx.routes.sessions().filter(|session| session.is_bound()).nth(1).is_some();
        due.filter(|_| !has_several).unwrap_or(self.cx.clock.now).minus(self.cx.client.timeout / 6)
    }

    /// Rule 4: a ping is answered only when each bound session has answered a recent request.
    fn answer_pings(&mut self) {
        if self.outflow.pongs_due == 0 || self.is_backlogged() {
            return;
        }
        let recent = self.recent(self.outflow.pinged);
        if self.cx.routes.sessions().any(|session| session.lacks_proof(recent)) {
            return;
        }
        self.outflow.held_since = self.outflow.held_since.or(self.outflow.pinged);
        while self.outflow.pongs_due > 0 && !self.is_backlogged() {
            self.cx.reply(xid::PING, &Ok(Response::Ping {}));
            self.outflow.pongs_due -= 1;
        }
    }

    /// Rule 4: releases the output only while each bound session is known to be alive.
    ///
    /// So a client reports "disconnected" before any cell can expire one of its sessions, and leaves a frozen server.
    fn release(&mut self) {
        if self.cx.output.frames.is_empty() {
            return;
        }
        self.outflow.held_since.get_or_insert(self.cx.clock.now);
        let recent = self.recent(self.outflow.held_since);
        if self.cx.routes.sessions().any(|session| session.holds_output(recent)) {
            return;
        }
        self.outflow.held_since = None;
        self.outflow.released.append(std::mem::take(&mut self.cx.output));
        self.cx.routes.sessions_mut().for_each(|session| session.on_output_released());
    }
}

/// The activities.
impl Machine {
    /// Takes the next step of the activity. Returns `false` if it must wait for an input.
    fn step(&mut self) -> Result<bool, Stop> {
        if self.is_waiting {
            return Ok(false);
        }
        let is_backlogged = self.is_backlogged();
        let action = match &mut self.activity {
            Activity::Serving if is_backlogged => return Ok(false),
            Activity::Serving => return self.start_request(),
            Activity::Closing(_) if self.cx.routes.sessions().next().is_some() => return Ok(false),
            Activity::Closing(farewell) => {
                let farewell = *farewell;
                return Err(self.say(farewell));
            }
            Activity::Resuming(takeover) | Activity::Adopting(takeover) => {
                takeover.act(&mut self.cx).map_err(Setback::Stop)
            }
            Activity::SettingUp(setup) => setup.act(&mut self.cx),
        };
        match action.and_then(|action| self.perform(action)) {
            Ok(()) => Ok(true),
            Err(setback) => self.on_setback(setback).map(|()| true),
        }
    }

    fn start_request(&mut self) -> Result<bool, Stop> {
        self.activity = match self.dispatcher.start_next(&mut self.cx)? {
            Next::Continue => return Ok(true),
            Next::Wait => return self.take_mail(),
            Next::SetUp(setup) => Activity::SettingUp(Box::new(setup)),
            Next::Adopt(takeover) => Activity::Adopting(Box::new(takeover)),
            Next::Close(xid) => self.close_sessions(Farewell::Closed(xid)),
        };
        Ok(true)
    }

    fn perform(&mut self, action: Action<Verdict>) -> Result<(), Setback> {
        match action {
            Action::Command(command) => {
                self.commands.push(command);
                self.is_waiting = true;
            }
            Action::Call(index, request) => {
                let is_audited =
                    matches!(&self.activity, Activity::SettingUp(setup) if setup.is_audited());
                let paths = Vec::from_iter(request.path().filter(|_| is_audited).map(String::from));
                let session = self.cx.routes[index].session.as_mut().ok_or(Setback::Unavailable)?;
                session.send(request, paths, Purpose::Procedure, self.cx.clock.now);
                self.is_waiting = true;
            }
            Action::Finish(Verdict::Alive) => {
                if !self.is_greeted() {
                    self.greet();
                }
                self.activity = match Setup::of_unlisted(&self.cx) {
                    Some(setup) => Activity::SettingUp(Box::new(setup)),
                    None => Activity::Serving,
                };
            }
            Action::Finish(Verdict::Expired) => {
                let farewell = if self.is_greeted() { Farewell::Silent } else { Farewell::Expired };
                self.activity = self.close_sessions(farewell);
            }
        }
        Ok(())
    }

    fn complete(&mut self, outcome: Outcome) -> Result<(), Stop> {
        // The mail was posted before the outcome, and may void it.
        self.take_mail()?;
        self.is_waiting = false;
        let completed = match &mut self.activity {
            Activity::Resuming(takeover) | Activity::Adopting(takeover) => {
                takeover.complete(&mut self.cx, outcome).map_err(Setback::Stop)
            }
            Activity::SettingUp(setup) => setup.complete(&mut self.cx, outcome),
            Activity::Serving | Activity::Closing(_) => Ok(()),
        };
        completed.or_else(|setback| self.on_setback(setback))?;
        // Events from the shared link come before any frame of a session that has just replaced it.
        self.take_mail().map(drop)
    }

    fn on_setback(&mut self, setback: Setback) -> Result<(), Stop> {
        match (setback, &self.activity) {
            (Setback::Stop(stop), _) => Err(stop),
            (Setback::Unavailable, Activity::SettingUp(setup)) if setup.is_for_request => {
                self.activity = Activity::Serving;
                self.dispatcher.fail(&mut self.cx).map(drop)
            }
            (Setback::Unavailable, _) => Err(Stop::Disconnect),
        }
    }

    /// Starts to close all dedicated sessions.
    fn close_sessions(&mut self, farewell: Farewell) -> Activity {
        self.is_waiting = false;
        for index in self.cx.routes.indexes() {
            match &mut self.cx.routes[index].session {
                // Its server would refuse the request, so it has to expire.
                Some(session) if session.stage == Stage::Unauthenticated => self.hang_up(index),
                Some(session) => session.close(self.cx.clock.now),
                None => {}
            }
        }
        Activity::Closing(farewell)
    }

    fn say(&mut self, farewell: Farewell) -> Stop {
        self.cx.client.core.sessions.forget(self.cx.client.id);
        match farewell {
            Farewell::Closed(xid) => self.cx.reply(xid, &Ok(Response::CloseSession {})),
            Farewell::Expired => {
                self.cx.output = Batch::default();
                self.put_greeting(0, (0, vec![0; 16]));
            }
            Farewell::Silent => return Stop::Disconnect,
        }
        Stop::Finish
    }
}

/// The cells' side: mail of the shared links, and frames of the dedicated sessions.
impl Machine {
    /// Handles the messages of the shared links. Returns whether there were any.
    fn take_mail(&mut self) -> Result<bool, Stop> {
        let mail = self.cx.client.peer.take_mail();
        let has_mail = !mail.is_empty();
        mail.into_iter().try_for_each(|mail| self.on_mail(mail))?;
        Ok(has_mail)
    }

    fn on_mail(&mut self, mail: Mail) -> Result<(), Stop> {
        let cx = &mut self.cx;
        match mail {
            Mail::Event { route, spelling, kind, zxid, path } => {
                if let Some(path) = cx.routes[route].mount().to_client(spelling, &path) {
                    raw::put_event(&mut cx.output.frames, zxid, &WatchEvent::of(kind, path));
                }
            }
            Mail::Found { found, bytes } => self.dispatcher.on_found(cx, found, bytes),
            Mail::Reply(reply) => self.dispatcher.on_forwarded(cx, &reply)?,
            Mail::RecordAppeared(index) => return self.on_record_appeared(index),
            Mail::WatchesLost(index) => {
                cx.routes[index].harm = Harm::Deaf;
                cx.clock.leave_within(Duration::ZERO);
            }
            Mail::LinkDown(index) => {
                self.dispatcher.on_link_down(index);
                let route = &mut cx.routes[index];
                if route.watched_record.take().is_some() && route.session.is_none() {
                    route.is_entered = false;
                }
            }
            Mail::LinkUp(index) => {
                let is_read_only =
                    cx.routes.session(index).is_some_and(|it| it.stage == Stage::ReadOnly);
                if is_read_only || cx.routes[index].harm > Harm::None {
                    cx.clock.leave_within(Duration::ZERO);
                }
            }
            Mail::CellsChanged => self.dispatcher.on_cells_changed(cx),
            Mail::Draining => {}
        }
        Ok(())
    }

    /// Disconnects the client if a former gateway has stored its record, and so may have written. The client must not
    /// see that write before the next connection has adopted its session.
    fn on_record_appeared(&self, index: usize) -> Result<(), Stop> {
        let is_own = self.cx.routes[index].binding() != Binding::None
            || matches!(&self.activity, Activity::SettingUp(setup) if setup.is_storing_for(index));
        if is_own { Ok(()) } else { Err(Stop::Disconnect) }
    }

    fn on_link_frame(&mut self, index: usize, payload: Bytes) -> Result<(), Stop> {
        let Context { client, routes, clock, output } = &mut self.cx;
        let route = &mut routes[index];
        let Some(session) = &mut route.session else { return Ok(()) };
        match session.relay.receive(payload) {
            Ok(None) => Ok(()),
            Ok(Some(Incoming::Event(_, event)))
                if is_own_record(client, route.translation.upstream.name(), &event) =>
            {
                self.on_record_appeared(index)
            }
            Ok(Some(Incoming::Event(zxid, event))) => {
                session.deliver(
                    &route.translation.mount,
                    (zxid, event),
                    &mut output.frames,
                    clock.now,
                );
                Ok(())
            }
            Ok(Some(Incoming::Reply(sent, reply))) => {
                session.on_reply(&sent, (reply.zxid, reply.code), clock.now);
                self.on_reply(index, sent, reply)
            }
            Err(_) => self.lose_link(index),
        }
    }

    fn on_reply(&mut self, index: usize, sent: Sent<Purpose>, reply: RawReply) -> Result<(), Stop> {
        let cx = &mut self.cx;
        let route = &cx.routes[index];
        cx.output.receipts.extend(sent.receipt);
        match (sent.purpose, reply.code) {
            (Purpose::Client(xid, _), _) => {
                cx.client.position.advance(route.mount().tag, reply.zxid);
                let header = (xid, cx.client.position.encode());
                route.translation.put_reply(
                    &mut cx.output.frames,
                    header,
                    (sent.op, &sent.paths),
                    &reply,
                );
                Ok(())
            }
            (_, code @ (ErrorCode::AUTH_FAILED | ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH)) => {
                Err(self.on_rejected(index, code))
            }
            (Purpose::Part, _) => {
                let result = route.translation.inbound(sent.op, &sent.paths, &reply);
                self.dispatcher.on_part(index, result, reply.body.len())
            }
            (Purpose::Procedure, _) => self.complete(Outcome::Replied(reply)),
            (Purpose::Close, _) => {
                self.hang_up(index);
                Ok(())
            }
            (Purpose::CatchUp(zxid), ErrorCode::OK) if reply.zxid >= zxid => {
                self.on_caught_up(index, reply.zxid)
            }
            (Purpose::RecordWatch, ErrorCode::OK | ErrorCode::NO_AUTH) => {
                self.on_record_appeared(index)
            }
            (Purpose::RecordWatch, ErrorCode::NO_NODE)
            | (Purpose::Credentials | Purpose::Watches, ErrorCode::OK)
            | (Purpose::Nobody, _) => Ok(()),
            (
                Purpose::CatchUp(_)
                | Purpose::Credentials
                | Purpose::Watches
                | Purpose::RecordWatch,
                _,
            ) => self.lose_link(index),
        }
    }

    /// Rule 11, for a cell without a shared link: ends the session of a client that has seen more than the cell has.
    fn on_caught_up(&mut self, index: usize, zxid: i64) -> Result<(), Stop> {
        let client = &self.cx.client;
        let upstream = self.cx.routes[index].upstream();
        if upstream.is_enforcing()
            && client.standing(client.position, upstream, zxid) == Standing::Ahead
        {
            client.log_refusal(format!("it has seen a later zxid than {} has", upstream.name()));
            // The replies to the requests behind the `sync` must not reach the client.
            self.close_sessions(Farewell::Silent);
            return Err(Stop::Abort);
        }
        Ok(())
    }

    /// Tells the client that a cell has rejected its credentials, or demands some.
    fn on_rejected(&mut self, index: usize, code: ErrorCode) -> Stop {
        let cx = &mut self.cx;
        if code == ErrorCode::AUTH_FAILED {
            cx.client.log_refusal("a cell has rejected its credentials");
            raw::put_reply(&mut cx.output.frames, xid::AUTH, 0, &Err(code));
            return Stop::Finish;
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
        Stop::Finish
    }

    /// Closes the link of a route, and leaves its session as it is.
    fn hang_up(&mut self, index: usize) {
        self.cx.routes[index].remove_session();
        self.commands.push(Command::HangUp(index));
        if self.cx.routes.sessions().next().is_none() {
            *self.cx.client.peer.kind.lock() = SessionKind::Shared;
        }
    }

    /// Handles the failure of a link. Only a session in which the client has written takes the connection with it.
    fn lose_link(&mut self, index: usize) -> Result<(), Stop> {
        let Some(session) = self.cx.routes.session(index) else { return Ok(()) };
        if session.is_bound() {
            return Err(Stop::Disconnect);
        }
        let has_watches = session.has_watches();
        let purposes: Vec<Purpose> = session.relay.purposes().copied().collect();
        self.hang_up(index);
        let cx = &mut self.cx;
        if has_watches {
            cx.routes[index].harm = Harm::Deaf;
            cx.clock.leave_within(Duration::ZERO);
        }
        for purpose in purposes {
            let failure = Err(ErrorCode::CONNECTION_LOSS);
            match purpose {
                Purpose::Client(xid, _) => self.cx.reply(xid, &failure),
                Purpose::Part => self.dispatcher.on_part(index, failure, 0)?,
                Purpose::Procedure => self.complete(Outcome::Unavailable)?,
                _ => continue,
            }
            let route = &mut self.cx.routes[index];
            route.harm = route.harm.max(Harm::Failed);
            self.cx.clock.leave_within(self.cx.client.timeout / 4);
        }
        Ok(())
    }

    /// Gives up the unbound sessions whose servers have stopped replying. Rule 4 does that for bound ones.
    fn drop_silent_links(&mut self) -> Result<(), Stop> {
        let is_backlogged = self.is_backlogged();
        for index in self.cx.routes.indexes() {
            let Context { client, routes, clock, .. } = &mut self.cx;
            let route = &mut routes[index];
            let Some(session) = route.session.as_mut().filter(|session| !session.is_bound()) else {
                continue;
            };
            if is_backlogged {
                session.on_bytes(clock.now);
            }
            let Some(since) = session.silent_since() else { continue };
            let upstream = &route.translation.upstream;
            let is_down = !upstream.is_up() && session.stage != Stage::ReadOnly;
            let limit = if is_down { client.patience(upstream) } else { client.timeout / 3 };
            if clock.has_reached(since.plus(limit)) {
                self.lose_link(index)?;
            }
        }
        Ok(())
    }

    /// Pings the dedicated sessions, and closes those that are no longer needed.
    fn tend_sessions(&mut self) {
        let is_proof_wanted = self.outflow.pongs_due > 0 || !self.cx.output.frames.is_empty();
        let is_unused =
            matches!(self.activity, Activity::Serving) && self.dispatcher.queue.is_empty();
        let Context { client, routes, clock, .. } = &mut self.cx;
        for index in routes.indexes() {
            let could_share = is_unused && routes[index].could_share(client, clock.now);
            let Some(session) = &mut routes[index].session else { continue };
            if could_share
                && session.is_idle()
                && session.last_used.plus(IDLE_SESSION_TIMEOUT) <= clock.now
            {
                session.close(clock.now);
            }
            session.keep_alive(clock, client.timeout, is_proof_wanted);
            if let Some(since) = session.silent_since().filter(|_| !session.is_bound()) {
                clock.has_reached(since.plus(client.timeout / 3));
            }
        }
    }
}

/// Whether `event` says that the client's record 0 has appeared in `cell`.
fn is_own_record(client: &Client, cell: &str, event: &WatchEvent) -> bool {
    event.change() == Some(EventKind::Created)
        && event.path.contains(DIRECTORY)
        && event.path.ends_with(&client.password.record_path(cell, 0))
}
