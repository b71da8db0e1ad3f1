//! `Driver`: the background task of a `ZkConn`, which owns the session.
//!
//! Start at `Driver::run`, the event loop. It sends requests in order through the client crate, `zookeeper_client`,
//! enforces deadlines, and delivers replies and events. Submodules handle replies (`answers`), reconnects and expiry
//! (`life`), lost replies (`unresolved`), watches (`watching`), renewals (`leases`) and shutdown (`end`).
//!
//! Replies and watch events of the client crate are polled in one set, which yields them in the
//! order of their wake-ups. That is the order on the wire, so an event is delivered before any
//! reply that shows the change.

mod answers;
mod end;
mod leases;
mod life;
mod unresolved;
mod watching;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use futures::task::noop_waker_ref;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use zookeeper_client as zk;

use self::end::Closing;
use self::leases::Leases;
use self::life::{Alive, Link};
use super::dial::DialError;
use super::exec::{self, Answer};
use super::names::{Lookup, Names};
use super::queue::{Command, Job, Waiting};
use super::report::Report;
use super::transport::Transport;
use super::watches::{MAX_BYTES, Watches};
use crate::conn::meters::Meters;
use crate::conn::options::SessionOptions;
use crate::deadline::Deadline;
use crate::error::{Error, ErrorKind};
use crate::hosts::Hosts;
use crate::path::ZkPath;
use crate::request::{LeaveWatch, Op, Reply, Request};
use crate::session::Session;

/// Requests sent to a server and not answered yet, at most.
const WINDOW: usize = 256;
/// Tokio's timers are bounded; deadlines are not.
const LONGEST_SLEEP: Duration = Duration::from_secs(3600);

/// A completion that the driver must handle, such as a reply or a watch event.
enum Signal {
    /// A call was answered.
    Answered { seq: u64, sent: Deadline, answer: Result<Answer, Error> },
    /// Anything else, with its handler.
    Then(Box<dyn FnOnce(&mut Driver) + Send>),
}

fn then(handler: impl FnOnce(&mut Driver) + Send + 'static) -> Signal {
    Signal::Then(Box::new(handler))
}

/// The state of the event loop of one `ZkConn`. The submodules add its handlers.
pub(super) struct Driver {
    hosts: Arc<Hosts>,
    names: Arc<Names>,
    options: Arc<SessionOptions>,
    commands: mpsc::UnboundedReceiver<Command>,
    /// Calls that have not been sent, in call order.
    queue: Waiting,
    /// Calls that have been sent and not answered.
    sent: HashMap<u64, Job>,
    /// Writes whose replies were lost, until their outcomes are resolved.
    ///
    /// Meanwhile nothing is sent, because writes that were not applied are sent again, in their
    /// order.
    unresolved: BTreeMap<u64, Job>,
    /// The latest transaction that any reply has shown.
    latest: i64,
    next_seq: u64,
    /// Pending replies and active watches.
    running: FuturesUnordered<BoxFuture<'static, Signal>>,
    link: Link,
    /// Whether to move to other servers when no request is pending.
    moving: bool,
    /// The current session, until a server ends it.
    alive: Option<Alive>,
    watches: Watches,
    leases: Leases,
    generation: u64,
    /// Whether a reply reported a broken connection that the client crate still considers
    /// connected.
    suspect: bool,
    /// When the last request was sent.
    last_sent: Deadline,
    failed_dials: u32,
    last_failure: Option<DialError>,
    /// When the first dial failed; `None` after a successful one.
    unreached_since: Option<Deadline>,
    /// When to check deadlines next.
    check: Option<Deadline>,
    closing: Option<Closing>,
    /// Whether the last clone of the connection was dropped.
    is_dropped: bool,
    report: Report,
    meters: Arc<Meters>,
}

impl Driver {
    pub(super) fn new(
        hosts: Arc<Hosts>,
        lookup: Lookup,
        options: Arc<SessionOptions>,
        commands: mpsc::UnboundedReceiver<Command>,
        report: Report,
        meters: Arc<Meters>,
    ) -> Self {
        Driver {
            names: Names::new(&hosts, lookup),
            hosts,
            options,
            commands,
            queue: Waiting::default(),
            sent: HashMap::new(),
            unresolved: BTreeMap::new(),
            latest: 0,
            next_seq: 0,
            running: FuturesUnordered::new(),
            link: Link::Idle,
            moving: false,
            alive: None,
            watches: Watches::new(meters.watches.clone()),
            leases: Leases::default(),
            generation: 0,
            suspect: false,
            last_sent: Deadline::now(),
            failed_dials: 0,
            last_failure: None,
            unreached_since: None,
            check: None,
            closing: None,
            is_dropped: false,
            report,
            meters,
        }
    }

    /// Runs until the connection is closed or its last clone dropped.
    pub(super) async fn run(mut self) {
        loop {
            while let Ok(command) = self.commands.try_recv() {
                self.command(command);
            }
            self.send();
            if self.may_end() {
                return self.end().await;
            }
            let others = self.queue.deadline().into_iter().chain(self.report.due());
            let check = self.check.into_iter().chain(others).min();
            let check = check.map(|check| Instant::now() + check.remaining().min(LONGEST_SLEEP));
            tokio::select! {
                biased;
                Some(signal) = self.running.next(), if !self.running.is_empty() => {
                    self.signal(signal);
                    self.drain();
                    self.reconnect_if_unhealthy();
                }
                command = self.commands.recv(), if !self.is_dropped => match command {
                    Some(command) => self.command(command),
                    None => {
                        self.is_dropped = true;
                        self.start_closing();
                    }
                },
                (id, watched) = self.leases.watched() => self.lease_watched(id, watched),
                signal = self.link.next() => self.signal(signal),
                () = sleep_until(check.unwrap_or_else(Instant::now)), if check.is_some() => {
                    self.expire();
                }
            }
        }
    }

    /// Handles all signals that are available now.
    fn drain(&mut self) {
        while let Some(Some(signal)) = self.running.next().now_or_never() {
            self.signal(signal);
        }
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Call(mut job) if self.closing.is_some() => job.refuse(),
            Command::Call(mut job) => match self.check_session(&job.request) {
                Ok(()) if matches!(job.request.op, Op::EndSession) => {
                    self.end_session();
                    job.answer(Ok(Reply::Done));
                }
                Ok(()) => match self.lease_at_once(&job.request) {
                    Some(lease) => job.answer(Ok(lease)),
                    None => {
                        self.next_seq += 1;
                        self.queue.insert(self.next_seq, job);
                    }
                },
                Err(err) => job.answer(Err(err)),
            },
            Command::Move(hosts) => self.move_to(hosts),
            Command::Leave(region) => {
                self.watches.end_in(&region);
                self.leases.end_in(&region);
            }
            Command::Close(responder) => {
                self.start_closing();
                if let Some(closing) = &mut self.closing {
                    closing.wait(responder);
                }
            }
        }
    }

    fn check_by(&mut self, deadline: Deadline) {
        self.check = Some(self.check.map_or(deadline, |check| check.min(deadline)));
    }

    // --- sending ------------------------------------------------------------------------------

    /// Sends queued calls. Dials if there is no connection.
    fn send(&mut self) {
        if self.moving && !self.try_switch_servers() {
            return;
        }
        // Only a server can resolve lost replies, and everything else waits for that.
        if !self.unresolved.is_empty() && matches!(self.link, Link::Idle) {
            return self.dial();
        }
        while self.sent.len() < WINDOW && !self.queue.is_empty() && self.unresolved.is_empty() {
            let Some(client) = self.link.client().cloned() else {
                if matches!(self.link, Link::Idle) {
                    self.dial();
                }
                return;
            };
            if let Some((seq, job)) = self.queue.pop() {
                self.start(&client, seq, job);
            }
        }
    }

    fn start(&mut self, client: &Arc<zk::Client>, seq: u64, mut job: Job) {
        job.state.slot = None;
        if job.is_withdrawn() {
            return;
        }
        if job.request.deadline.is_past() {
            return self.not_sent(job);
        }
        let request = job.request.clone();
        if let Some(answer) = self.answer_of_ours(&request) {
            return job.answer(answer);
        }
        job.state.watched = match self.arm(seq, &request) {
            Ok(watched) => watched,
            Err(err) => return job.answer(Err(err)),
        };
        job.before = self.latest;
        let sent = Deadline::now();
        self.last_sent = sent;
        let answered = move |answer| Signal::Answered { seq, sent, answer };
        let request = match self.options.null_data && request.op.is_write() {
            true => super::null_data::to_crate(&request),
            false => request,
        };
        let answer = exec::run(client, request, job.state.watched, answered);
        self.check_by(job.request.deadline);
        if let Some(alive) = &self.alive {
            let pause = keep_alive_pause(&alive.session);
            self.check_by(sent.plus(pause));
        }
        self.sent.insert(seq, job);
        self.push(answer);
    }

    /// The reply to a request that needs no server.
    fn answer_of_ours(&mut self, request: &Request) -> Option<Result<Reply, Error>> {
        if let Err(err) = self.check_session(request) {
            return Some(Err(err));
        }
        let session = self.alive.as_ref().map(|alive| alive.session.clone())?;
        match request.op {
            Op::Session => Some(Ok(Reply::Session(session))),
            Op::Lease { .. } => self.lease_at_once(request).map(Ok),
            _ => None,
        }
    }

    /// Refuses a request for a session that has ended.
    fn check_session(&self, request: &Request) -> Result<(), Error> {
        request.check_session(self.alive.as_ref().map_or(0, |alive| alive.session.id()))
    }

    /// Reserves space for the watch of `request`. Returns whether the server must set the watch.
    fn arm(&mut self, seq: u64, request: &Request) -> Result<bool, Error> {
        let path = &request.path;
        if matches!(request.op, Op::WatchTree) {
            self.watches.tree_requested(path);
        }
        let Some(list) = request.op.list() else { return Ok(false) };
        if self.watches.has_tree(path) {
            self.watches.feed_requested(path, list, seq);
            return Ok(false);
        }
        if self.watches.reserve(path, list) {
            return Ok(true);
        }
        Err(request.error(ErrorKind::TooManyWatches).with_detail(format!(
            "a session carries {MAX_BYTES} bytes of watched paths; use a tree watch"
        )))
    }

    /// Polls `task` once, then keeps it. The client crate sends a request at its first poll, so
    /// requests leave in the order of these calls.
    fn push(&mut self, mut task: BoxFuture<'static, Signal>) {
        match task.as_mut().poll(&mut Context::from_waker(noop_waker_ref())) {
            Poll::Ready(signal) => self.signal(signal),
            Poll::Pending => self.running.push(task),
        }
    }

    /// Sends a request of the driver itself, if there is a connection. `handler` gets the reply,
    /// unless the connection breaks before.
    fn ask(
        &mut self,
        op: Op,
        path: ZkPath,
        handler: impl FnOnce(&mut Driver, Result<Answer, Error>) + Send + 'static,
    ) {
        // Also if the client has just lost its connection: then it answers with an error.
        let Link::Up(Transport { client, .. }, _) = &self.link else { return };
        let (watched, request) = (op.list().is_some(), Arc::new(Request::new(op, path)));
        let answered = move |answer| then(move |driver| handler(driver, answer));
        let asked = exec::run(client, request, watched, answered);
        self.push(asked);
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
    /// The client crate sends no ping before the last one was answered. While a large reply arrives
    /// over a slow line, that can take longer than the session timeout.
    fn keep_alive(&mut self) {
        let Some(alive) = self.alive.as_ref().filter(|_| !self.sent.is_empty()) else { return };
        let pause = keep_alive_pause(&alive.session);
        if self.last_sent.plus(pause).is_past() {
            self.last_sent = Deadline::now();
            self.ask(Op::Exists(LeaveWatch::No), ZkPath::root(), |_, _| {});
        }
        self.check_by(self.last_sent.plus(pause));
    }

    // --- deadlines ----------------------------------------------------------------------------

    fn expire(&mut self) {
        self.check = None;
        self.report.check_outage();
        while let Some(job) = self.queue.pop_past() {
            self.not_sent(job);
        }
        let mut next = None;
        let late = self.sent.values_mut().chain(self.unresolved.values_mut());
        for job in late.filter(|job| !job.is_withdrawn()) {
            if job.request.deadline.is_past() {
                // It still counts as sent until the server answers or the connection breaks.
                job.unanswered(format!("{} did not answer by the deadline", self.hosts));
            } else {
                next = Some(next.unwrap_or(job.request.deadline).min(job.request.deadline));
            }
        }
        let closing = self.closing.as_ref().map(|closing| closing.by);
        let leases = self.check_leases();
        for deadline in next.into_iter().chain(closing).chain(leases) {
            self.check_by(deadline);
        }
        self.keep_alive();
    }

    /// Fails a call that was never sent.
    fn not_sent(&self, mut job: Job) {
        let (kind, why) = match &self.last_failure {
            Some(DialError { kind: kind @ ErrorKind::AuthFailed, why, .. }) => (*kind, why.clone()),
            Some(DialError { why, advice, .. }) => {
                (ErrorKind::NotSent, format!("no server reached ({why}); {advice}"))
            }
            None => {
                let hosts = &self.hosts;
                let why = "did not accept the request by the deadline; check that the servers run \
                           and answer";
                (ErrorKind::NotSent, format!("{hosts} {why}"))
            }
        };
        job.fail(kind, why);
    }
}

/// The longest time without a request to the server while replies are pending.
fn keep_alive_pause(session: &Session) -> Duration {
    session.timeout() / 4
}
