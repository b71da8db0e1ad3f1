//! The session life cycle in the `ZkConn` driver: connect, disconnect, reconnect with backoff, and expiry.
//!
//! `DriverLink` is the state of the network connection. `LiveSession` is the session, which can outlive a `DriverLink`.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::sleep;

use super::ephemerals::Ephemerals;
use super::state::tasks::Tasks;
use super::{Driver, Signal, callback};
use crate::conn::zk::client::{BreakCause, ClientHandle, ResumeToken, Transport};
use crate::conn::zk::dial::probe::{Avoided, Candidate};
use crate::conn::zk::dial::{DialError, Dialled, WantedSession, dial, version};
use crate::model::{Deadline, ErrorKind, Hosts, Session, SessionSender, SessionState};

/// The initial backoff between dials. It doubles with each consecutive failure, and has jitter.
const BASE_DIAL_DELAY: Duration = Duration::from_millis(50);
/// The longest delay between dials. It limits how long a restarted server waits for clients.
const MAX_DIAL_DELAY: Duration = Duration::from_millis(500);

/// The connection to a server.
#[derive(Default)]
pub(super) enum DriverLink {
    /// Not connected, and not trying.
    #[default]
    Idle,
    /// Dialling, or pausing before a dial.
    Dialling(BoxFuture<'static, Signal>),
    Up(Transport),
}

/// A session that has not ended, as far as this process knows.
pub(super) struct LiveSession {
    pub(super) session: Session,
    pub(super) sender: SessionSender,
    token: ResumeToken,
    /// The server of the current or last connection.
    pub(super) server: Candidate,
    avoided: Avoided,
    /// When the last connection broke; `None` while connected.
    pub(super) disconnected_at: Option<Deadline>,
}

impl LiveSession {
    /// Prefers other servers to the current one, which is silent or may still hold a write.
    pub(super) fn avoid_server(&mut self) {
        self.avoided.add(&self.server);
    }
}

impl DriverLink {
    /// Waits until a dial finishes or the connection breaks. Never returns while idle. Cancel-safe.
    pub(super) async fn next(&mut self) -> Signal {
        match self {
            DriverLink::Idle => std::future::pending().await,
            DriverLink::Dialling(dialling) => dialling.await,
            DriverLink::Up(transport) => {
                let cause = transport.broken().await;
                callback(move |driver| driver.on_link_down(cause))
            }
        }
    }

    /// Returns the client while it is connected.
    pub(super) fn client(&self) -> Option<&ClientHandle> {
        match self {
            DriverLink::Up(Transport { client, .. }) if client.is_connected() => Some(client),
            _ => None,
        }
    }
}

impl Driver {
    /// Abandons the session, and closes it on the server if one is connected.
    pub(super) fn end_session(&mut self) {
        self.drain();
        if let DriverLink::Up(transport) = std::mem::take(&mut self.link) {
            tokio::spawn(tokio::time::timeout(Deadline::DEFAULT, transport.close()));
        }
        self.disconnected();
        self.on_session_end();
    }

    /// Handles a broken connection, or the end of the session by a server.
    fn on_link_down(&mut self, cause: BreakCause) {
        self.disconnected();
        match cause {
            BreakCause::SessionExpired => self.on_session_end(),
            BreakCause::Disconnected => self.dial(),
        }
    }

    pub(super) fn dial(&mut self) {
        self.report.dialling(&self.hosts);
        let (resolver, options) = (self.resolver.clone(), self.options.clone());
        let wanted = match &self.live_session {
            Some(live) => WantedSession::Resume(live.token.clone(), live.session.timeout()),
            None if self.generation > 0 => WantedSession::Next,
            None => WantedSession::First,
        };
        let avoided = self.live_session.as_ref().map(|live| live.avoided.clone());
        let dialling = async move {
            let dialled = dial(&resolver, &options, wanted, &avoided.unwrap_or_default()).await;
            callback(|driver| match dialled {
                Ok(dialled) => driver.dialled(dialled),
                Err(err) => driver.dial_failed(err),
            })
        };
        self.link = DriverLink::Dialling(dialling.boxed());
    }

    fn dialled(&mut self, dialled: Dialled) {
        self.failed_dials = 0;
        self.last_failure = None;
        self.unreachable_since = None;
        let Dialled { transport, server, sent, is_shortened, keeper } = dialled;
        let client = &transport.client;
        if is_shortened {
            self.shorten_timeout(client.session_timeout(), sent);
            return self.dial();
        }
        self.keeper = keeper;
        let id = client.session_id();
        if self.live_session.as_ref().is_some_and(|live| live.session.id() != id) {
            // The server returned a different session, so the previous session has ended.
            self.on_session_end();
        }
        match &mut self.live_session {
            Some(live) => {
                live.token = client.resume_token();
                live.server = server;
                live.disconnected_at = None;
                live.sender.committed(sent);
                live.sender.set(SessionState::Connected);
                self.report.resumed(&live.session);
            }
            None => {
                self.generation += 1;
                let (cell, timeout) = (self.report.cell(), client.session_timeout());
                let (sender, session) = Session::channel(cell, id, timeout, self.generation, sent);
                if let Some(tick) = self.options.tick {
                    sender.set_tick(tick);
                }
                self.report.opened(&session);
                if client.is_read_only() {
                    sender.mark_read_only();
                    self.report.read_only(&session, &server.host);
                }
                let (token, avoided) = (client.resume_token(), Avoided::default());
                self.live_session = Some(LiveSession {
                    session,
                    sender,
                    token,
                    server,
                    avoided,
                    disconnected_at: None,
                });
            }
        }
        if let Some(LiveSession { sender, .. }) = &self.live_session {
            if self.keeper.is_some() {
                sender.mark_keeper();
            }
            let (resolver, options) = (self.resolver.clone(), self.options.clone());
            sender.on_version_request(move || version(resolver.clone(), options.clone()));
        }
        let is_read_only = client.is_read_only();
        self.link = DriverLink::Up(transport);
        if is_read_only {
            // Writes of an expired session may be unresolved, and this server may lack them.
            self.give_up_unresolved();
            self.seek_writable();
        }
        self.renew();
        self.restore_watches();
    }

    /// Makes the session and its leases use `timeout`, granted to a request that was sent at `sent`.
    fn shorten_timeout(&mut self, timeout: Duration, sent: Deadline) {
        let Some(live) = &self.live_session else { return };
        live.sender.shorten_timeout(timeout, sent);
        self.report.shortened(&live.session);
        let until = live.session.valid_until();
        self.leases.shorten(until);
        self.schedule_timer(until);
    }

    /// Replaces the server list. An open connection switches later, in `try_switch_servers`.
    pub(super) fn move_to(&mut self, hosts: Arc<Hosts>) {
        self.resolver = self.resolver.with_hosts(&hosts);
        self.hosts = hosts;
        self.unreachable_since = None;
        self.failed_dials = 0;
        match self.link {
            DriverLink::Idle => {}
            DriverLink::Up(..) => self.is_move_pending = true,
            DriverLink::Dialling(_) => self.dial(),
        }
    }

    /// Reconnects to the servers set by `move_to` if no request is pending. Returns whether it did.
    pub(super) fn try_switch_servers(&mut self) -> bool {
        if !self.sent.is_empty() || !self.unresolved.is_empty() {
            return false;
        }
        self.is_move_pending = false;
        if matches!(self.link, DriverLink::Up(..)) {
            self.disconnected();
            self.dial();
        }
        true
    }

    /// Replaces a connection that is up but does not work: its server is silent or has lost the quorum, or
    /// the task of the client crate has died. Pauses first, because the next connection may fail at once, too.
    pub(super) fn reconnect_if_unhealthy(&mut self) {
        if std::mem::take(&mut self.needs_reconnect) && self.link.client().is_some() {
            self.disconnected();
            self.dial_after(BASE_DIAL_DELAY * 2);
        }
    }

    /// Waits between half of `delay` and all of it, and then dials if a connection is needed.
    fn dial_after(&mut self, delay: Duration) {
        let pause = sleep(delay.mul_f64(0.5 + fastrand::f64() / 2.0));
        let paused = |driver: &mut Driver| {
            driver.link = DriverLink::Idle;
            // An existing session needs a connection even if there are no calls.
            if driver.live_session.is_some() {
                driver.dial();
            }
        };
        self.link = DriverLink::Dialling(pause.map(move |()| callback(paused)).boxed());
    }

    /// Schedules the next dial.
    ///
    /// Queued calls wait until their deadlines. They fail now if authentication failed, or if an ensemble that
    /// has never responded refuses connections for `give_up_after`.
    fn dial_failed(&mut self, err: DialError) {
        self.report.dial_failed(&err);
        self.failed_dials += 1;
        let doubled =
            BASE_DIAL_DELAY.saturating_mul(1 << self.failed_dials.min(8)).min(MAX_DIAL_DELAY);
        self.dial_after(doubled);
        let kind = err.kind;
        let mut give_up = kind == ErrorKind::AuthFailed;
        if self.generation == 0 && kind == ErrorKind::NotSent {
            if self.unreachable_since.is_none() {
                self.report.unreached(&err);
            }
            let since = *self.unreachable_since.get_or_insert_with(Deadline::now);
            let wait = self.options.give_up_after;
            give_up = err.is_refusal && wait.is_some_and(|wait| since.plus(wait).is_past());
        }
        if kind == ErrorKind::SessionExpired || self.should_give_up_session(&err) {
            self.on_session_end();
            return;
        }
        self.last_failure = Some(err);
        if give_up {
            while let Some((_, job)) = self.queue.pop() {
                self.fail_unsent(job);
            }
        }
    }

    /// Handles a broken connection. The session may survive.
    fn disconnected(&mut self) {
        self.drain();
        // Polling the client crate's watchers after its task has ended would panic.
        self.running = Tasks::default();
        self.link = DriverLink::Idle;
        self.is_move_pending = false;
        self.needs_reconnect = false;
        self.silence = None;
        self.is_probing = false;
        self.internal_in_flight = 0;
        self.to_restore = None;
        self.zxids = Arc::default();
        self.watches.disconnected();
        self.leases.disconnected();
        self.ephemerals.disconnected();
        if let Some(live) = &mut self.live_session {
            live.disconnected_at.get_or_insert_with(Deadline::now);
            live.sender.set(SessionState::Disconnected);
            self.report.disconnected(&live.session);
        }
        let mut broken: Vec<_> = std::mem::take(&mut self.sent).into_iter().collect();
        broken.sort_unstable_by_key(|(seq, _)| *seq);
        for (seq, job) in broken {
            self.on_failure(seq, job, ErrorKind::ConnectionLoss.into());
        }
        if self.live_session.as_ref().is_some_and(|live| live.session.is_read_only()) {
            self.on_session_end();
        }
    }

    /// Handles the end of the session. Its watches and leases are dropped, which reports the end to callers.
    fn on_session_end(&mut self) {
        self.link = DriverLink::Idle;
        self.watches.clear();
        self.ephemerals = Ephemerals::default();
        let held = self.leases.end_all();
        if let Some(live) = self.live_session.take() {
            self.report.expired(&live.session, held);
            live.sender.set(SessionState::Expired);
        }
    }
}
