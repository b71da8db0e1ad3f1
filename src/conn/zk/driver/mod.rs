//! `Driver`: the background task of a `ZkConn`, which owns the session.
//!
//! Start at `Driver::run`, the event loop. It sends requests in order through the client crate, enforces
//! deadlines, and delivers replies and events. Submodules handle `replies`, reconnects and expiry (`lifecycle`),
//! silent servers (`silence`), lost replies (`unresolved`), watches (`watching`), renewals (`leases`), the limit
//! for ephemeral nodes (`ephemerals`), servers without a quorum (`read_only`), busy servers (`throttle`) and `shutdown`.
//!
//! Replies and watch events of the client crate are polled in one set, which yields them in the
//! order of their wake-ups. That is the order on the wire, so an event is delivered before any
//! reply that shows the change.

mod ephemerals;
mod leases;
mod lifecycle;
mod read_only;
mod replies;
mod shutdown;
mod silence;
mod state;
mod throttle;
mod unresolved;
mod watching;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::task::noop_waker_ref;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use self::ephemerals::Ephemerals;
use self::lifecycle::{DriverLink, LiveSession};
use self::shutdown::Closing;
use self::silence::Silence;
use self::state::leases::Leases;
use self::state::tasks::Tasks;
use self::throttle::Throttle;
use super::client::{ClientHandle, ServerReply, Transport};
use super::dial::DialError;
use super::dial::resolve::{HostResolver, Lookup};
use super::keeper::Keeper;
use super::queue::{Command, Job, UnsentCalls};
use super::report::SessionReporter;
use super::watches::{MAX_WATCHED_BYTES, MAX_WATCHES, OneShotId, SessionWatches};
use crate::conn::engine::meters::Meters;
use crate::conn::engine::zxids::SeenZxids;
use crate::conn::options::SessionOptions;
use crate::model::{
    Deadline, Error, ErrorKind, Hosts, LeaveWatch, Op, Reply, Request, Session, ZkPath,
};

/// The maximum number of requests in flight.
const MAX_IN_FLIGHT: usize = 256;
/// Tokio's timers are bounded; deadlines are not.
const MAX_SLEEP: Duration = Duration::from_secs(3600);

/// A completion that the driver must handle, such as a reply or a watch event.
enum Signal {
    /// The reply to a call has arrived.
    Replied { seq: u64, sent: Deadline, result: Result<ServerReply, Error> },
    /// Any other completion, with the function that handles it.
    Callback(Box<dyn FnOnce(&mut Driver) + Send>),
}

fn callback(handler: impl FnOnce(&mut Driver) + Send + 'static) -> Signal {
    Signal::Callback(Box::new(handler))
}

/// The state of the event loop of one `ZkConn`. The submodules add its handlers.
pub(super) struct Driver {
    hosts: Arc<Hosts>,
    resolver: Arc<HostResolver>,
    options: Arc<SessionOptions>,
    commands: mpsc::UnboundedReceiver<Command>,
    /// Calls that have not been sent, in call order.
    queue: UnsentCalls,
    /// Calls in flight.
    sent: HashMap<u64, Job>,
    /// The number of the driver's own requests in flight.
    internal_in_flight: usize,
    /// The number of replies so far.
    replies: u64,
    silence: Option<Silence>,
    /// Whether the servers are being probed because of a silence.
    is_probing: bool,
    /// Writes whose replies were lost, until their outcomes are resolved.
    ///
    /// Meanwhile nothing is sent, because writes that were not applied are sent again, in their
    /// order.
    unresolved: BTreeMap<u64, Job>,
    /// Shared with the tasks that resolve outcomes.
    zxids: Arc<Mutex<SeenZxids>>,
    throttle: Throttle,
    next_seq: u64,
    /// Pending replies and active watches.
    running: Tasks<Signal>,
    link: DriverLink,
    /// The features of the last server, if it is ClickHouse Keeper.
    keeper: Option<Keeper>,
    /// Whether to move to other servers when no request is pending.
    is_move_pending: bool,
    /// The current session; `None` before the first one, and after a session has ended.
    live_session: Option<LiveSession>,
    watches: SessionWatches,
    /// One-shot watches that the new connection has not requested yet. No call is sent until all are set.
    to_restore: Option<Vec<OneShotId>>,
    leases: Leases,
    ephemerals: Ephemerals,
    /// How many sessions this connection has opened.
    generation: u64,
    /// Whether the connection is silent or broken, although the client crate considers it connected.
    needs_reconnect: bool,
    /// When the last request was sent.
    last_sent: Deadline,
    failed_dials: u32,
    last_failure: Option<DialError>,
    /// When dials began to fail, if no session was ever opened.
    unreachable_since: Option<Deadline>,
    /// When `on_timer` must run next. Queued calls and the outage report may wake it earlier.
    next_timer: Option<Deadline>,
    closing: Option<Closing>,
    /// Whether the last clone of the connection was dropped.
    is_dropped: bool,
    report: SessionReporter,
    meters: Arc<Meters>,
}

impl Driver {
    pub(super) fn new(
        hosts: Arc<Hosts>,
        lookup: Lookup,
        options: Arc<SessionOptions>,
        commands: mpsc::UnboundedReceiver<Command>,
        report: SessionReporter,
        meters: Arc<Meters>,
    ) -> Self {
        Driver {
            resolver: HostResolver::new(&hosts, lookup),
            hosts,
            options,
            commands,
            queue: UnsentCalls::default(),
            sent: HashMap::new(),
            internal_in_flight: 0,
            replies: 0,
            silence: None,
            is_probing: false,
            unresolved: BTreeMap::new(),
            zxids: Arc::default(),
            throttle: Throttle::new(),
            next_seq: 0,
            running: Tasks::default(),
            link: DriverLink::Idle,
            keeper: None,
            is_move_pending: false,
            live_session: None,
            watches: SessionWatches::new(meters.watches.clone()),
            to_restore: None,
            leases: Leases::default(),
            ephemerals: Ephemerals::default(),
            generation: 0,
            needs_reconnect: false,
            last_sent: Deadline::now(),
            failed_dials: 0,
            last_failure: None,
            unreachable_since: None,
            next_timer: None,
            closing: None,
            is_dropped: false,
            report,
            meters,
        }
    }

    /// Runs until the connection is closed or its last clone is dropped.
    pub(super) async fn run(mut self) {
        loop {
            while let Ok(command) = self.commands.try_recv() {
                self.handle_command(command);
            }
            self.send();
            self.reconnect_if_unhealthy();
            if self.may_end() {
                return self.end().await;
            }
            let others = self.queue.deadline().into_iter().chain(self.report.due());
            let wake_at = self.next_timer.into_iter().chain(others).min();
            let wake_at = wake_at.map(|at| Instant::now() + at.remaining().min(MAX_SLEEP));
            tokio::select! {
                biased;
                signal = self.running.next() => {
                    self.handle_signal(signal);
                    self.drain();
                }
                command = self.commands.recv(), if !self.is_dropped => match command {
                    Some(command) => self.handle_command(command),
                    None => {
                        self.is_dropped = true;
                        self.start_closing();
                    }
                },
                event = self.leases.next_event() => self.on_lease_event(event),
                signal = self.link.next() => self.handle_signal(signal),
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {
                    self.on_timer();
                }
            }
        }
    }

    /// Handles all signals that are available now.
    fn drain(&mut self) {
        while let Some(signal) = self.running.next_ready() {
            self.handle_signal(signal);
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Call(mut job) if self.closing.is_some() => job.refuse(),
            Command::Call(mut job) => match self.check_session(&job.request) {
                Ok(()) if matches!(job.request.op, Op::EndSession) => {
                    self.end_session();
                    job.answer(Ok(Reply::Done));
                }
                Ok(()) => match self.local_lease(&job.request) {
                    Some(lease) => job.answer(Ok(lease)),
                    None => {
                        self.next_seq += 1;
                        self.queue.insert(self.next_seq, job);
                    }
                },
                Err(err) => job.answer(Err(err)),
            },
            Command::Move(hosts) => self.move_to(hosts),
            Command::EndRegion(region) => {
                self.watches.end_in(&region);
                self.leases.end_in(&region);
            }
            Command::Close(responder) => {
                self.start_closing();
                if let Some(closing) = &mut self.closing {
                    closing.add_waiter(responder);
                }
            }
        }
    }

    /// Makes `on_timer` run no later than `deadline`.
    fn schedule_timer(&mut self, deadline: Deadline) {
        self.next_timer = Some(self.next_timer.map_or(deadline, |next| next.min(deadline)));
    }

    // --- sending ------------------------------------------------------------------------------

    /// Sends queued calls. Dials if there is no connection.
    fn send(&mut self) {
        if self.is_move_pending && !self.try_switch_servers() {
            return;
        }
        // Only a server can resolve lost replies, and everything else waits for that.
        if !self.unresolved.is_empty() && matches!(self.link, DriverLink::Idle) {
            return self.dial();
        }
        self.restore_one_shots();
        while self.has_room_to_send()
            && self.to_restore.is_none()
            && !self.ephemerals.is_listing
            && !self.queue.is_empty()
            && self.unresolved.is_empty()
            && !self.needs_reconnect
        {
            let Some(client) = self.link.client().cloned() else {
                if matches!(self.link, DriverLink::Idle) {
                    self.dial();
                }
                return;
            };
            if let Some((seq, job)) = self.queue.pop() {
                self.start(&client, seq, job);
            }
        }
    }

    fn start(&mut self, client: &ClientHandle, seq: u64, mut job: Job) {
        job.state.slot = None;
        if job.is_withdrawn() {
            return;
        }
        if job.request.deadline().is_past() {
            return self.fail_unsent(job);
        }
        let request = job.request.clone();
        if let Some(result) = self.local_reply(&request) {
            return job.answer(result);
        }
        let Some(mut job) = self.reserve_ephemerals(seq, job) else { return };
        job.state.watched = match self.reserve_watch(seq, &request) {
            Ok(watched) => watched,
            Err(err) => return job.answer(Err(err)),
        };
        if request.op.is_write() {
            job.zxid_before = self.zxids.lock().bound(&request.path);
        }
        let sent = Deadline::now();
        self.last_sent = sent;
        let on_reply = move |result| Signal::Replied { seq, sent, result };
        let result = client.send(request, job.state.watched, on_reply);
        self.schedule_timer(job.request.deadline());
        if let Some(live) = &self.live_session {
            let pause = keep_alive_interval(&live.session);
            self.schedule_timer(sent.plus(pause));
        }
        self.sent.insert(seq, job);
        self.expect_reply();
        self.start_task(result);
    }

    /// The reply to a request that needs no server.
    fn local_reply(&mut self, request: &Request) -> Option<Result<Reply, Error>> {
        if let Err(err) = self.check_session(request) {
            return Some(Err(err));
        }
        let session = self.live_session.as_ref().map(|live| live.session.clone())?;
        if let Err(err) = read_only::check(&session, request) {
            return Some(Err(err));
        }
        match request.op {
            Op::Session => Some(Ok(Reply::Session(session))),
            Op::Lease { .. } => self.local_lease(request).map(Ok),
            _ => self.keeper.as_ref()?.check(request).err().map(Err),
        }
    }

    /// Whether a watcher of the client crate may be dropped before it has fired.
    fn can_remove_watches(&self) -> bool {
        self.keeper.as_ref().is_none_or(Keeper::removes_watches)
    }

    /// Rejects a request for a session that has ended.
    fn check_session(&self, request: &Request) -> Result<(), Error> {
        request.check_session(self.live_session.as_ref().map_or(0, |live| live.session.id()))
    }

    /// Reserves space for the watch of `request`. Returns whether the server must set the watch.
    fn reserve_watch(&mut self, seq: u64, request: &Request) -> Result<bool, Error> {
        let path = &request.path;
        if matches!(request.op, Op::WatchTree) {
            self.watches.tree_requested(path);
        }
        let Some(watch_kind) = request.op.watch_kind() else { return Ok(false) };
        // A one-shot watch would break a recursive watch on the same path, so it is fed from that watch's events.
        if self.watches.has_tree(path) {
            self.watches.feed_requested(path, watch_kind, seq);
            return Ok(false);
        }
        if self.watches.reserve(path, watch_kind) {
            return Ok(true);
        }
        Err(request.error(ErrorKind::TooManyWatches).with_detail(format!(
            "a session is limited to {MAX_WATCHES} watches and {} MiB of watched paths; use a tree watch",
            MAX_WATCHED_BYTES >> 20
        )))
    }

    /// Polls `task` once, then adds it to `running`. The client crate sends a request at its first poll, so
    /// requests leave in the order of these calls.
    fn start_task(&mut self, mut task: BoxFuture<'static, Signal>) {
        match task.as_mut().poll(&mut Context::from_waker(noop_waker_ref())) {
            Poll::Ready(signal) => self.handle_signal(signal),
            Poll::Pending => self.running.push(task),
        }
    }

    /// Sends a request of the driver itself, and passes the reply or the error to `handler`.
    ///
    /// `handler` is not called if the link is not up, or if `disconnected` drops the pending request first.
    fn send_internal(
        &mut self,
        op: Op,
        path: ZkPath,
        handler: impl FnOnce(&mut Driver, Result<ServerReply, Error>) + Send + 'static,
    ) {
        // `DriverLink::client` is not used here: a client that has just lost its connection must give `handler`
        // an error.
        let DriverLink::Up(Transport { client, .. }) = &self.link else { return };

        let on_reply = move |result| {
            callback(move |driver| {
                driver.internal_in_flight -= 1;
                driver.replies += 1;
                handler(driver, result);
            })
        };
        let task = client.clone().send_until_admitted(Request::new(op, path)).map(on_reply).boxed();
        self.internal_in_flight += 1;
        self.expect_reply();
        self.start_task(task);
    }

    /// Puts a call back into the queue, at its old position.
    fn requeue(&mut self, seq: u64, mut job: Job) {
        if job.is_withdrawn() {
            return;
        }
        if self.closing.is_some() {
            return job.refuse();
        }
        self.report.retried(&job.request);
        self.queue.insert(seq, job);
    }

    /// Sends a request at least four times per session timeout while replies are pending.
    ///
    /// The client crate sends no ping while a ping is unanswered. While a large reply arrives
    /// over a slow link, that can take longer than the session timeout.
    fn keep_alive(&mut self) {
        let Some(live) = self.live_session.as_ref().filter(|_| !self.sent.is_empty()) else {
            return;
        };
        let pause = keep_alive_interval(&live.session);
        if self.last_sent.plus(pause).is_past() {
            self.last_sent = Deadline::now();
            self.send_internal(Op::Exists(LeaveWatch::No), ZkPath::root(), |_, _| {});
        }
        self.schedule_timer(self.last_sent.plus(pause));
    }

    // --- deadlines ----------------------------------------------------------------------------

    /// Fails overdue calls, runs the periodic checks, and schedules the next timer.
    fn on_timer(&mut self) {
        self.next_timer = None;
        self.report.check_outage();
        while let Some(job) = self.queue.pop_overdue() {
            self.fail_unsent(job);
        }
        let mut next = None;
        let jobs = self.sent.values_mut().chain(self.unresolved.values_mut());
        for job in jobs.filter(|job| !job.is_withdrawn()) {
            if job.request.deadline().is_past() {
                // The job is kept, so that a late reply or a broken connection still finds it.
                job.unanswered(format!("{} did not reply by the deadline", self.hosts));
            } else {
                next = Some(next.unwrap_or(job.request.deadline()).min(job.request.deadline()));
            }
        }
        let closing = self.closing.as_ref().map(|closing| closing.deadline);
        self.check_leases();
        for deadline in next.into_iter().chain(closing) {
            self.schedule_timer(deadline);
        }
        self.keep_alive();
        self.check_silence();
    }

    /// Fails a call that waits to be sent.
    fn fail_unsent(&self, mut job: Job) {
        if job.state.was_ignored {
            return job.unanswered(format!("{} did not reply by the deadline", self.hosts));
        }
        let (kind, why) = match &self.last_failure {
            Some(DialError { kind: kind @ ErrorKind::AuthFailed, why, .. }) => (*kind, why.clone()),
            Some(DialError { why, advice, .. }) => {
                (ErrorKind::NotSent, format!("no server reached ({why}); {advice}"))
            }
            None if self.is_throttled() => (
                ErrorKind::NotSent,
                format!(
                    "{} throttled requests until the deadline; reduce its load, or try again later",
                    self.hosts
                ),
            ),
            None => {
                let hosts = &self.hosts;
                let why = "did not accept the request by the deadline; check that the servers are \
                           up";
                (ErrorKind::NotSent, format!("{hosts} {why}"))
            }
        };
        job.fail(kind, why);
    }
}

/// The longest time without a request to the server while replies are pending.
fn keep_alive_interval(session: &Session) -> Duration {
    session.timeout() / 4
}
