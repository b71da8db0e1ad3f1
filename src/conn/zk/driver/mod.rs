//! `Driver`: the background task of a `ZkConn`, which owns the session.
//!
//! Start at `Driver::serve`, the event loop. Its state consists of the parts in `state`, which have the rules. The other
//! modules have no state: they pass an event to the parts that it concerns, in the right order.
//!
//! ```text
//!  event                       handled in                        after each event
//!
//!  reply ────────── Tasks ───▶ replies, unresolved ─┐
//!  watch event ──── Tasks ───▶ watching ────────────┤
//!  call, close ──── ZkConn ──▶ sending, shutdown ───┤
//!  leased node ──── Leases ──▶ leases ──────────────┼──▶ sending ──▶ client crate ──▶ server
//!  dial, break ──── Link ────▶ lifecycle ───────────┤
//!  time ─────────── Timer ───▶ leases, silence ─────┘
//! ```
//!
//! Replies and watch events of the client crate are polled in one set, which yields them in the
//! order of their wake-ups. That is the order on the wire, so an event is delivered before any
//! reply that shows the change.
//!
//! A new network connection catches up in this order:
//!
//! 1. It sends a renewal, because the leases are running out.
//! 2. It sets all watches again, and fires those whose nodes have changed, before any reply can show the change.
//! 3. It finds out which of the writes without a reply were applied.
//! 4. It sends the queued calls, among them those writes that were not applied, in call order.

mod leases;
mod lifecycle;
mod replies;
mod sending;
mod shutdown;
mod silence;
mod state;
mod unresolved;
mod watching;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::mpsc;

use self::state::calls::Calls;
use self::state::closing::Closing;
use self::state::dials::Dials;
use self::state::ephemerals::Ephemerals;
use self::state::leases::Leases;
use self::state::link::Link;
use self::state::own_requests::OwnRequests;
use self::state::reads::{MultiReads, Reads};
use self::state::sessions::Sessions;
use self::state::silence::Silence;
use self::state::tasks::Tasks;
use self::state::timer::Timer;
use super::client::{ServerReply, TrafficMark};
use super::dial::resolve::Lookup;
use super::queue::Command;
use super::read_limits::ReadLimits;
use super::report::SessionReporter;
use super::watches::{OneShotId, SessionWatches};
use crate::conn::engine::unsent::Line;
use crate::conn::options::SessionOptions;
use crate::model::{Hosts, Moment, Result};

/// How many events the driver handles before it lets other tasks run.
const TURNS_PER_YIELD: u64 = 64;
/// How many commands the driver takes between two events. Callers can send them faster than it handles them.
const COMMANDS_PER_TURN: usize = 256;
/// The pause after a panic, so that a panic that repeats does not occupy the thread of all sessions.
const PANIC_PAUSE: Duration = Duration::from_millis(100);

/// A completion that the driver must handle, such as a reply or a watch event.
#[expect(clippy::large_enum_variant, reason = "a box would cost each reply an allocation")]
enum Signal {
    /// The reply to a call has arrived.
    Replied { seq: u64, sent: Moment, result: Result<ServerReply> },
    /// Any other completion, with the function that handles it.
    Callback(Box<dyn FnOnce(&mut Driver) + Send>),
}

fn callback(handler: impl FnOnce(&mut Driver) + Send + 'static) -> Signal {
    Signal::Callback(Box::new(handler))
}

/// The event loop of one `ZkConn`.
pub(super) struct Driver {
    options: Arc<SessionOptions>,
    report: SessionReporter,
    calls: Calls,
    /// `dialled` resets this part.
    reads: Reads,
    /// Whether a server has rejected a merged request. It may also close the connection, so this outlasts `reads`.
    has_rejected_merging: bool,
    /// The names in the credentials of the latest connection.
    identities: Vec<String>,
    dials: Dials,
    closing: Closing,
    timer: Timer,

    // `on_session_end` resets these parts.
    sessions: Sessions,
    watches: SessionWatches,
    leases: Leases,
    ephemerals: Ephemerals,

    // `disconnected` resets these parts.
    /// Pending replies and active watches.
    tasks: Tasks<Signal>,
    link: Link,
    own_requests: OwnRequests<OneShotId>,
    silence: Silence<TrafficMark>,
}

impl Driver {
    pub(super) fn new(
        hosts: Arc<Hosts>,
        lookup: Lookup,
        options: SessionOptions,
        limits: Arc<ReadLimits>,
        report: SessionReporter,
    ) -> Self {
        Driver {
            reads: Reads::new(limits, MultiReads::Avoided, Moment::now()),
            dials: Dials::new(hosts, options.tls.clone(), lookup),
            options: Arc::new(options),
            calls: Calls::default(),
            has_rejected_merging: false,
            identities: Vec::new(),
            closing: Closing::default(),
            timer: Timer::default(),
            sessions: Sessions::default(),
            watches: SessionWatches::new(report.meters().watches.clone()),
            leases: Leases::default(),
            ephemerals: Ephemerals::default(),
            tasks: Tasks::default(),
            link: Link::default(),
            own_requests: OwnRequests::new(),
            silence: Silence::new(),
            report,
        }
    }

    /// Runs until the connection is closed or its last clone is dropped.
    pub(super) async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Command>) {
        while AssertUnwindSafe(self.serve(&mut commands)).catch_unwind().await.is_err() {
            self.recover_from_panic();
            tokio::time::sleep(PANIC_PAUSE).await;
        }
        self.end(commands).await;
    }

    /// Handles events until the session can be closed.
    async fn serve(&mut self, commands: &mut mpsc::UnboundedReceiver<Command>) {
        let mut is_dropped = false;
        for turn in 1_u64.. {
            // A driver that always has work must not keep its own socket and the other sessions waiting.
            if turn.is_multiple_of(TURNS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
            for _ in 0..COMMANDS_PER_TURN {
                let Ok(command) = commands.try_recv() else { break };
                self.handle_command(command);
            }
            self.send();
            if let Some(transport) = self.link.transport() {
                transport.traffic.set_in_flight(self.calls.load(Line::Single).requests);
            }
            self.reconnect_if_unhealthy();
            if self.may_end() {
                return;
            }
            // Any handler may have changed these times.
            let times = [self.calls.unsent_deadline(), self.report.due(), self.closing.deadline()];
            for time in times.into_iter().flatten() {
                self.timer.schedule(time);
            }
            // Replies come first: a call that has its reply must not fail because of a break or a deadline.
            // Commands come last, because there may always be another one.
            tokio::select! {
                biased;
                signal = self.tasks.next() => {
                    self.handle_signal(signal);
                    self.drain();
                }
                event = self.leases.next_event() => self.on_lease_event(event),
                change = self.link.changed() => self.on_link_change(change),
                () = self.timer.fired() => self.on_timer(),
                command = commands.recv(), if !is_dropped => match command {
                    Some(command) => self.handle_command(command),
                    None => {
                        is_dropped = true;
                        self.start_closing(None, Moment::now());
                    }
                },
            }
        }
    }

    /// Handles all signals that are available now.
    fn drain(&mut self) {
        while let Some(signal) = self.tasks.next_ready() {
            self.handle_signal(signal);
        }
    }

    fn handle_signal(&mut self, signal: Signal) {
        match signal {
            Signal::Replied { seq, sent, result } => self.on_reply(seq, sent, result),
            Signal::Callback(handler) => handler(self),
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Call(job) => self.accept(job),
            Command::Move(hosts) => self.move_to(hosts),
            Command::EndRegion(region) => {
                self.watches.end_in(&region);
                self.leases.end_in(&region);
            }
            Command::ReportUncleared(region, err) => {
                if !self.closing.has_started() && self.ephemerals.has_any_in(&region) {
                    self.report.uncleared(&err);
                }
            }
            Command::Close(caller, waited) => {
                self.start_closing(Some(caller), Moment::now().minus(waited))
            }
        }
    }

    /// Fails overdue calls, and runs the periodic checks. Each of them schedules its next run.
    fn on_timer(&mut self) {
        self.report.check_outage();
        self.fail_overdue();
        self.check_leases();
        self.keep_alive();
        self.check_silence();
    }

    /// Polls `task` once, then adds it to `tasks`. The client crate sends a request at its first poll, so
    /// requests leave in the order of these calls.
    fn start_task(&mut self, mut task: BoxFuture<'static, Signal>) {
        match task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(signal) => self.handle_signal(signal),
            Poll::Pending => self.tasks.push(task),
        }
    }
}
