//! Dials, disconnects and ends sessions. These are the events that concern nearly all parts of the state.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;

use super::state::ephemerals::Ephemerals;
use super::state::link::{Link, LinkChange};
use super::state::own_requests::OwnRequests;
use super::state::reads::MultiReads;
use super::state::silence::Silence;
use super::state::tasks::Tasks;
use super::{Driver, callback};
use crate::conn::zk::client::{BreakCause, ClientHandle, ServerReply, ServerWatch};
use crate::conn::zk::dial::{DialError, Dialled, Probing, until_writable, version};
use crate::conn::zk::report::SessionEnd;
use crate::model::{
    DEFAULT_TIMEOUT, ErrorKind, EventKind, GIVE_UP_AFTER, Hosts, LeaveWatch, Moment, Op, Reply,
    Session, SessionState, ZkPath,
};
use crate::runtime::background::spawn_here;

const NOT_RESUMED: &str = "a session for stale reads is replaced at each reconnect";

impl Driver {
    pub(super) fn on_link_change(&mut self, change: LinkChange) {
        match change {
            LinkChange::Dialled(dialled) => self.dialled(*dialled),
            LinkChange::DialFailed(err) => self.dial_failed(err),
            // An existing session needs a connection even if there are no calls.
            LinkChange::PauseOver if self.sessions.current().is_some() => self.dial(),
            LinkChange::PauseOver => {}
            LinkChange::Broken(cause) => {
                self.disconnected();
                match cause {
                    BreakCause::SessionExpired => self.on_session_end(SessionEnd::Expired),
                    BreakCause::Disconnected => self.dial(),
                }
            }
        }
    }

    pub(super) fn dial(&mut self) {
        self.report.dialling(self.dials.hosts());
        let granted = self.sessions.current().map(Session::timeout);
        self.dials.allow_backoff(granted.unwrap_or(self.options.timeout()));
        // A longer pause could cost a lease, or keep a caller waiting.
        if self.leases.has_renewed() || self.calls.has_direct() {
            self.dials.suspend_backoff();
        }
        // Only a probe shows the kind of the server, which decides whether a lost write is sent again.
        let probing =
            if self.calls.has_unresolved() { Probing::First } else { Probing::AfterFailure };
        let dial = self.dials.next(self.sessions.current(), self.options.clone(), probing);
        self.link = Link::dialling(dial);
    }

    fn dialled(&mut self, dialled: Dialled) {
        self.dials.succeeded();
        let Dialled { transport, server, sent, is_shortened, keeper, identities } = dialled;
        self.identities = identities;
        let client = &transport.client;
        // This dial has stopped early, so that leases are shortened without delay. Its connection must not be used.
        if is_shortened {
            self.shorten_timeout(client.session_timeout(), sent);
            return self.dial();
        }
        if self.sessions.current().is_some_and(|session| session.id() != client.session_id()) {
            // The server returned a different session, so the previous session has ended.
            self.on_session_end(SessionEnd::Expired);
        }
        match self.sessions.resume(sent) {
            Some(session) => self.report.resumed(session),
            None => self.open_session(client, &server.host, sent),
        }
        self.sessions.set_keeper(keeper);
        let multi_reads = if zkcells_wire::rules::is_gateway_session(client.session_id()) {
            MultiReads::BypassCache
        } else if self.sessions.has_multi_read() && !self.has_rejected_merging {
            MultiReads::Preferred
        } else {
            MultiReads::Avoided
        };
        self.reads.connected(multi_reads, Moment::now());
        self.dials.attached(client.resume_token(), server);
        if let Some(sender) = self.sessions.sender() {
            let servers = self.dials.servers();
            sender.on_version_request(move || version(servers.clone()));
        }
        let is_read_only = client.is_read_only();
        self.link = Link::up(transport);
        if is_read_only {
            // Writes of an expired session may be unresolved, and this server may lack them.
            self.give_up_unresolved();
            self.seek_writable();
        }
        self.renew();
        self.renew_keeper_session();
        self.restore_watches();
        if self.options.follows_members {
            self.follow_members();
        }
    }

    /// Commits something three times in each session timeout, if the server is Keeper. A disconnect ends this.
    ///
    /// Reads on its followers do not renew a session, and the client crate sends no ping while it sends reads.
    fn renew_keeper_session(&mut self) {
        let Some(session) = self.sessions.current().filter(|session| session.is_keeper()) else {
            return;
        };
        let due = tokio::time::sleep(session.timeout() / 3).map(|()| {
            callback(|driver| {
                driver.send_internal(Op::Sync, ZkPath::root(), |_, _| {});
                driver.renew_keeper_session();
            })
        });
        self.start_task(due.boxed());
    }

    /// Gives the members of the ensemble to later dials, now and after each change. A disconnect ends this.
    ///
    /// The connection stays where it is: a removed member serves until it is stopped.
    fn follow_members(&mut self) {
        let path = ZkPath::root().child("zookeeper").child("config");
        self.send_internal(Op::Get(LeaveWatch::Yes), path, |driver, result| {
            let Ok(ServerReply { reply: Reply::Node(node, _), watcher }) = result else { return };
            let is_followed = driver.dials.servers().follow(&node.data);
            if !is_followed && !node.data.is_empty() {
                driver.report.unknown_members();
            }
            if let Some(ServerWatch::Once(watcher)) = watcher {
                let changed = watcher.map(|event| {
                    callback(move |driver| {
                        if event.is_some_and(|kind| kind != EventKind::SessionEnded) {
                            driver.follow_members();
                        }
                    })
                });
                driver.start_task(changed.boxed());
            }
        });
    }

    /// Starts the session that `host` has granted to `client`, for a request that was sent at `sent`.
    fn open_session(&mut self, client: &ClientHandle, host: &str, sent: Moment) {
        let (sender, session) = self.sessions.open(
            self.report.cell(),
            client.session_id(),
            client.session_timeout(),
            sent,
        );
        if let Some(tick) = self.options.tick {
            sender.set_tick(tick);
        }
        self.report.opened(session);
        if client.is_read_only() {
            sender.mark_read_only();
            self.report.read_only(session, host);
        } else {
            self.sessions.mark_writable();
        }
    }

    /// Ends the read-only session as soon as any server has a quorum. A disconnect cancels the search.
    ///
    /// Its own server closes the connection when it rejoins, but that server may stay cut off.
    fn seek_writable(&mut self) {
        let servers = self.dials.servers();
        let seeking = async move {
            until_writable(&servers).await;
            callback(Driver::end_session)
        };
        self.start_task(seeking.boxed());
    }

    /// Makes the session and its leases use `timeout`, granted to a request that was sent at `sent`.
    fn shorten_timeout(&mut self, timeout: Duration, sent: Moment) {
        let Some(sender) = self.sessions.sender() else { return };
        let Some(session) = self.sessions.current() else { return };
        sender.shorten_timeout(timeout, sent);
        self.report.shortened(session);
        self.leases.shorten(session.valid_until());
        self.timer.schedule(session.valid_until());
    }

    /// Schedules the next dial, and gives up the session or the queued calls if waiting cannot help them.
    fn dial_failed(&mut self, err: DialError) {
        let now = Moment::now();
        self.report.dial_failed(&err);
        if self.dials.is_first_miss(&err) {
            self.report.unreached(&err);
        }
        if err.kind == ErrorKind::SessionExpired {
            return self.on_session_end(SessionEnd::Expired);
        }
        // A read-only server cannot resume the session, so reading from it takes a new session.
        if self.options.allow_read_only && err.has_read_only && self.sessions.is_overdue(now) {
            return self.on_session_end(SessionEnd::Abandoned("only read-only servers respond"));
        }
        self.dials.failed(err, now);
        self.link = Link::pausing(self.dials.next_pause());
        let is_hopeless = self.dials.is_hopeless(self.options.give_up_after, now);
        if is_hopeless || self.dials.has_refused_for(GIVE_UP_AFTER, now) {
            for job in self.calls.remove_unsent(|job| is_hopeless || job.request.bulk.fails_fast) {
                self.fail_unsent(job);
            }
        }
    }

    /// Replaces the server list. An open connection switches later, in `try_switch_servers`.
    pub(super) fn move_to(&mut self, hosts: Arc<Hosts>) {
        self.dials.move_to(hosts);
        if self.link.transport().is_some() {
            self.link.mark_moving();
        } else if !self.link.is_idle() {
            // The dial or the pause that is under way is for the old servers.
            self.dial();
        }
    }

    /// Reconnects to the servers set by `move_to` unless a call needs this connection. Returns whether it did.
    pub(super) fn try_switch_servers(&mut self) -> bool {
        // While watches are restored, no call is in flight, and the check of lost writes has not begun.
        if self.calls.has_pending() && !self.own_requests.is_restoring() {
            return false;
        }
        self.disconnected();
        self.dial();
        true
    }

    /// Replaces a connection that is up but does not work: its server is silent or has lost the quorum, or
    /// the task of the client crate has died. Pauses first, because the next connection may fail at once, too.
    pub(super) fn reconnect_if_unhealthy(&mut self) {
        // A gateway fails the calls for a cell that is down, but still serves its other cells. Wait for those replies,
        // because a reconnect would lose them.
        let awaits_replies = self.link.is_failing() && self.calls.first_in_flight().is_some();
        // If the client crate has noticed the break too, `on_link_change` follows, with the cause.
        if self.link.is_unhealthy() && !awaits_replies && self.link.client().is_some() {
            self.dials.demote_server();
            let pause = if self.link.is_failing() {
                self.dials.pause_after_failed_call(Moment::now())
            } else {
                self.dials.next_pause()
            };
            self.disconnected();
            self.link = Link::pausing(pause);
        }
    }

    /// Handles a broken connection. The session may survive.
    fn disconnected(&mut self) {
        // Replies and events that arrived before the break still count.
        self.drain();
        // The tasks go before the link: polling the client crate's watchers after its task has exited would panic.
        self.tasks = Tasks::default();
        self.link = Link::default();
        self.own_requests = OwnRequests::new();
        self.silence = Silence::new();
        self.watches.disconnected();
        self.leases.disconnected();
        self.ephemerals.disconnected();
        self.sessions.disconnected(Moment::now());
        if let Some(session) = self.sessions.current() {
            self.report.disconnected(session);
        }
        self.lose_replies();
        // zookeeper-client 0.11 does not ask for read-only mode when it resumes a session, so stale reads need a new one.
        let needs_new =
            |session: &Session| session.is_read_only() || self.options.accepts_stale_reads;
        if self.sessions.current().is_some_and(needs_new) {
            self.on_session_end(SessionEnd::Abandoned(NOT_RESUMED));
        }
        // A member of Keeper that stops closes its sessions at once, so no lease may outlast the connection.
        if self.sessions.current().is_some_and(Session::is_keeper) {
            self.on_session_end(SessionEnd::Abandoned("ClickHouse Keeper resumes no session"));
        }
    }

    /// Gives up the session and all calls, because a handler has stopped halfway. The next call opens a new session.
    ///
    /// The old session is left to expire. Closing it would hand its locks over before their holders have stopped.
    pub(super) fn recover_from_panic(&mut self) {
        self.report.panicked();
        // Their handlers could panic again.
        self.tasks = Tasks::default();
        self.disconnected();
        self.on_session_end(SessionEnd::Abandoned("the task of the connection has panicked"));
        self.give_up_unresolved();
        while let Some((_, mut job)) = self.calls.pop_unsent() {
            job.fail(ErrorKind::NotSent, "the task of the connection has panicked; try again");
        }
    }

    /// Abandons the session, and closes it on the server if one is connected.
    fn end_session(&mut self) {
        self.drain();
        if let Some(transport) = self.link.take() {
            // The close is queued now, before the watchers are dropped.
            let closing = tokio::time::timeout(DEFAULT_TIMEOUT, transport.close());
            spawn_here(async { _ = closing.await });
        }
        self.disconnected();
        self.on_session_end(SessionEnd::Abandoned(NOT_RESUMED));
    }

    /// Handles the end of the session. Its watches and leases are dropped, which reports the end to callers.
    ///
    /// Queued and unresolved calls stay. The next session takes those that are not bound to this one.
    fn on_session_end(&mut self, end: SessionEnd) {
        self.link = Link::default();
        self.dials.session_ended();
        self.watches.clear();
        self.ephemerals = Ephemerals::default();
        let held = self.leases.end_all();
        if let Some(session) = self.sessions.current() {
            self.report.ended(session, end, held);
        }
        self.sessions.end(SessionState::Expired);
    }
}
