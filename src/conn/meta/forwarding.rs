//! `Forwarding`: a connection to a cell that obeys the fence of `zk split`, and follows the cell to its new servers.
//!
//! While the watch on the cell's state node is set and has not fired, calls and replies pass. At any other time they
//! wait in one queue for a *check*, which reads the state and sets the watch again:
//!
//! | state | calls | replies |
//! |---|---|---|
//! | none | are sent | pass: a later pause includes their writes |
//! | paused | wait | wait |
//! | moved | go to the new servers | fail, because the copy may lack their writes |
//!
//! The first reads are sent together with the first check, so only a first write costs a round trip. The session does
//! not move with the cell: it ends, with its watches.
//!
//! While the new servers fail, the old ones are asked whether the move was reverted.
//!
//! Only a cell with `may_move_to` has this wrapper. If a reload removes that key, the wrapper stays for the sake of the
//! session, but checks nothing.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{AbortHandle, abortable};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::split::{self, SplitPaths, State};
use crate::cells::{Address, CellConfig};
use crate::conn::engine::unsent::{Unsent, UnsentCalls};
use crate::conn::zk::ZkConn;
use crate::conn::{CLOSE_TIMEOUT, Conn, ConnExt as _, Pending};
use crate::model::{
    DEFAULT_TIMEOUT, Error, ErrorKind, EventKind, LastDestination, LeaveWatch, Moment, Op, Reply,
    Request, Result, Version, Watch, WriteOrder, if_exists, paused_clock,
};
use crate::runtime::background::{SESSION_IO, check_not_forked};

/// The pause after a failed check, if no call waits for the next one.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Opens a connection to the servers in a configuration.
pub(super) type Dial = Box<dyn Fn(&CellConfig) -> Result<ZkConn> + Send + Sync>;

/// A connection to a cell, wherever it is.
pub(super) struct Forwarding(Arc<Cell>);

/// Changes the address of a [`Forwarding`] after a reload.
#[derive(Clone)]
pub(super) struct AddressHandle(Arc<Cell>);

struct Cell {
    paths: SplitPaths,
    dial: Dial,
    /// Covers the writes that wait for a check, too.
    order: WriteOrder,
    place: Mutex<Place>,
}

/// Where the cell is, and what is known about its state there.
struct Place {
    config: CellConfig,
    conn: ZkConn,
    /// How often the connection has changed its ensemble.
    forwards: usize,
    /// The value of `forwards` at the last write.
    last_write: LastDestination<usize>,
    /// The forwarding addresses that have led here.
    trail: Vec<Hop>,
    /// Whether the previous ensemble is being asked about a revert.
    is_looking_back: bool,
    /// The watch on the missing state node, until it fires.
    watch: Option<Watch>,
    /// Whether a state node was seen, and not its end.
    has_seen_state: bool,
    /// Whether these servers have been asked before. A later check may reach a server that lags, and so needs a `sync`.
    was_checked: bool,
    check: Option<Check>,
    checks: u64,
    waiting: UnsentCalls<Waiting>,
    is_closed: bool,
}

/// A forwarding address that was followed.
struct Hop {
    /// The servers that had it.
    from: Address,
    /// The copy that it has named.
    copy: String,
    /// Whether the configuration has its address by now.
    is_configured: bool,
}

/// The task that reads the state, and then waits for the watch.
struct Check {
    task: AbortHandle,
    /// When it gives up; `None` once it has a result.
    deadline: Option<Moment>,
}

enum Waiting {
    Call(Box<Call>),
    /// A reply that has arrived, with its deadline.
    Reply(oneshot::Sender<Result<()>>, Moment),
    Close(oneshot::Sender<Pending<()>>, Moment),
}

struct Call {
    request: Request,
    /// The reply, if this is a read that was sent ahead.
    early: Option<Pending<Reply>>,
    caller: oneshot::Sender<Pending<Reply>>,
}

/// The result of a check.
enum Found {
    Serving(Watch),
    /// With the state, unless the node was deleted before it could be read.
    Closed(Option<State>, Watch),
}

impl Unsent for Waiting {
    fn deadline(&self) -> Moment {
        match self {
            Waiting::Call(call) => call.request.deadline(),
            Waiting::Reply(_, deadline) | Waiting::Close(_, deadline) => *deadline,
        }
    }

    fn is_withdrawn(&self) -> bool {
        match self {
            Waiting::Call(call) => call.caller.is_closed(),
            Waiting::Reply(caller, _) => caller.is_closed(),
            Waiting::Close(..) => false,
        }
    }

    fn size(&self) -> usize {
        match self {
            Waiting::Call(call) => call.request.wire_size(),
            Waiting::Reply(..) | Waiting::Close(..) => 0,
        }
    }
}

impl Waiting {
    fn is_unsent(&self) -> bool {
        !matches!(self, Waiting::Call(call) if call.early.is_some())
    }
}

impl Forwarding {
    /// Wraps `conn`, which leads to the cell `config`, whose nodes are `paths`. Does no I/O.
    pub(super) fn new(conn: ZkConn, config: &CellConfig, paths: SplitPaths, dial: Dial) -> Self {
        let order = conn.write_order();
        let place = Place {
            conn,
            config: config.clone(),
            forwards: 0,
            last_write: LastDestination::default(),
            trail: Vec::new(),
            is_looking_back: false,
            watch: None,
            has_seen_state: false,
            was_checked: false,
            check: None,
            checks: 0,
            waiting: UnsentCalls::default(),
            is_closed: false,
        };
        Forwarding(Arc::new(Cell { paths, dial, order, place: Mutex::new(place) }))
    }

    pub(super) fn address_handle(&self) -> AddressHandle {
        AddressHandle(self.0.clone())
    }
}

impl AddressHandle {
    /// Takes the `may_move_to` of `config`.
    pub(super) fn allow(&self, config: &CellConfig) {
        let place = &mut *self.0.place.lock();
        let before = std::mem::replace(&mut place.config.may_move_to, config.may_move_to.clone());
        match (before, &config.may_move_to) {
            (None, Some(_)) if !place.is_closed => {
                // The session is in use without a check, so even calls that are bound to it must wait.
                place.has_seen_state = true;
                self.0.start_check(place, Moment::after(DEFAULT_TIMEOUT));
            }
            (Some(_), None) => {
                place.stop_checking();
                self.0.serve(place, None);
            }
            _ => {}
        }
    }

    /// Returns the configuration with the address to which the cell has moved, if a request has been forwarded.
    pub(super) fn destination(&self) -> Option<CellConfig> {
        let place = self.0.place.lock();
        (!place.trail.is_empty()).then(|| place.config.clone())
    }

    /// Takes the address of `config` as configured, if a forwarding address has led there. Returns whether it has.
    pub(super) fn catch_up(&self, config: &CellConfig) -> bool {
        let mut place = self.0.place.lock();
        let is_there = match (&place.config.address, &config.address) {
            (Address::Zk(now), Address::Zk(new)) => {
                now.has_servers_of(new) && now.chroot() == new.chroot()
            }
            _ => false,
        };
        let Some(hop) = place.trail.last_mut() else { return false };
        hop.is_configured = is_there;
        is_there
    }

    /// Moves the session to other servers of the configured ensemble. Returns `false` if that is not possible.
    pub(super) fn move_to(&self, config: &CellConfig) -> bool {
        let mut place = self.0.place.lock();
        let Address::Zk(hosts) = &config.address else { return false };
        let has_moved = place.trail.is_empty() && place.conn.move_to(hosts.clone());
        if has_moved {
            place.config = config.clone();
        }
        has_moved
    }
}

impl Place {
    /// Whether the state node has been missing since the last check.
    fn is_serving(&mut self) -> bool {
        if let Some(kind) = self.watch.as_mut().and_then(Watch::try_take) {
            self.on_event(kind);
        }
        self.watch.is_some()
    }

    fn on_event(&mut self, kind: EventKind) {
        self.watch = None;
        self.has_seen_state |= kind != EventKind::SessionEnded;
    }

    /// Whether a request or its reply may pass.
    ///
    /// Callers get only sessions that were checked. So until an event, a request that is bound to a session is either
    /// watched, or fails because that session has ended. After `close`, nothing is sent and nothing can be checked.
    fn admits(&mut self, is_bound: bool) -> bool {
        self.config.may_move_to.is_none()
            || self.is_serving()
            || (!self.has_seen_state && (is_bound || self.is_closed))
    }

    fn stop_checking(&mut self) {
        if let Some(check) = self.check.take() {
            check.task.abort();
        }
    }
}

impl Cell {
    /// Sends `request` to the current servers.
    fn send(self: &Arc<Self>, place: &mut Place, request: Request) -> Pending<Reply> {
        if let Some(turn) = &request.turn {
            place.last_write.record(turn, place.forwards);
        }
        let reply = place.conn.call(request.clone());
        self.fenced(place, request, reply)
    }

    /// Holds `reply` back unless the cell is known to be served here after it has arrived.
    fn fenced(
        self: &Arc<Self>,
        place: &Place,
        request: Request,
        reply: Pending<Reply>,
    ) -> Pending<Reply> {
        if matches!(request.op, Op::EndSession) {
            return reply;
        }
        let cell = self.clone();
        let forwards = place.forwards;
        Pending::new(async move {
            let reply = reply.await;
            if is_inconclusive(&reply) {
                cell.look_back(&mut cell.place.lock());
                return reply;
            }
            let Some(checked) = cell.vouch(forwards, &request) else { return reply };
            let Err(why) = checked.await else { return reply };
            let kind = if request.op.is_write() {
                ErrorKind::OutcomeUnknown
            } else {
                ErrorKind::ConnectionLoss
            };
            Err(restated(&why, &request, kind))
        })
    }

    /// Returns the check for which the reply to `request` must wait, if any. It came after `forwards` moves.
    fn vouch(self: &Arc<Self>, forwards: usize, request: &Request) -> Option<Pending<()>> {
        let place = &mut *self.place.lock();
        if place.forwards != forwards {
            return Some(Pending::ready(Err(has_moved())));
        }
        if place.admits(request.session.is_some()) {
            return None;
        }
        if place.is_closed {
            return Some(Pending::ready(Err(ErrorKind::Closed.into())));
        }
        let (caller, checked) = oneshot::channel();
        self.enqueue(place, Waiting::Reply(caller, request.deadline()));
        Some(Pending::new(async {
            checked.await.unwrap_or_else(|_| Err(ErrorKind::Closed.into()))
        }))
    }

    fn enqueue(self: &Arc<Self>, place: &mut Place, waiting: Waiting) {
        let deadline = waiting.deadline();
        place.waiting.push(waiting);
        if place.check.as_ref().and_then(|check| check.deadline).is_none_or(|end| deadline < end) {
            self.start_check(place, deadline);
        }
    }

    /// Replaces the running check. The read is sent before this returns.
    fn start_check(self: &Arc<Self>, place: &mut Place, deadline: Moment) {
        place.stop_checking();
        let servers = place.conn.without_chroot();
        let send =
            |op| servers.call(Request::new(op, self.paths.state.clone()).with_deadline(deadline));
        // Read-only servers reject it, and they confirm no writes. Other errors fail the `exists`, too.
        let synced = std::mem::replace(&mut place.was_checked, true).then(|| send(Op::Sync));
        let found = send(Op::Exists(LeaveWatch::Yes));
        place.checks += 1;
        let number = place.checks;
        let cell = self.clone();
        let (task, handle) = abortable(async move {
            let found = cell.read(&servers, found.await, deadline).await;
            drop(synced);
            cell.conclude(number, &servers, found, deadline).await;
        });
        place.check = Some(Check { task: handle, deadline: Some(deadline) });
        // Cannot fail: the session has started that thread.
        let _ = SESSION_IO.spawn(task.map(drop));
    }

    async fn read(
        &self,
        servers: &ZkConn,
        found: Result<Reply>,
        deadline: Moment,
    ) -> Result<Found> {
        let path = &self.paths.state;
        match found? {
            Reply::Exists(None, Some(watch)) => {
                let was_forwarded =
                    self.place.lock().trail.last().is_some_and(|hop| !hop.is_configured);
                if was_forwarded {
                    let exists =
                        Request::new(Op::Exists(LeaveWatch::No), self.paths.directory.clone());
                    if let Reply::Exists(None, _) =
                        servers.call(exists.with_deadline(deadline)).await?
                    {
                        return Err(not_sent(SplitPaths::LACKS_COPY.to_string()));
                    }
                }
                Ok(Found::Serving(watch))
            }
            Reply::Exists(Some(_), Some(watch)) => {
                self.place.lock().has_seen_state = true;
                let get =
                    Request::new(Op::Get(LeaveWatch::No), path.clone()).with_deadline(deadline);
                let Some(Reply::Node(node, _)) = if_exists(servers.call(get).await)? else {
                    return Ok(Found::Closed(None, watch));
                };
                let state = State::parse(&node.data).map_err(not_sent)?;
                Ok(Found::Closed(Some(state), watch))
            }
            _ => Err(Error::unexpected_reply("exists", path)),
        }
    }

    /// Acts on the result of the check `number`, and starts the next check when it is due.
    async fn conclude(
        self: &Arc<Self>,
        number: u64,
        servers: &ZkConn,
        found: Result<Found>,
        deadline: Moment,
    ) {
        let expected = self.place.lock().trail.last().map(|hop| hop.copy.clone());
        let failure = match found {
            Ok(Found::Serving(watch)) => {
                self.if_current(number, |place| self.serve(place, Some(watch)));
                self.until_event(number).await;
                None
            }
            Ok(Found::Closed(None, _)) => None,
            Ok(Found::Closed(Some(State::Moved { to, copy }), _)) => {
                self.if_current(number, |place| self.follow(place, &to, copy).err()).flatten()
            }
            Ok(Found::Closed(Some(State::Arriving { copy }), _))
                if Some(&copy) == expected.as_ref() =>
            {
                if_exists(servers.delete(&self.paths.state, Version::Any).await).err()
            }
            Ok(Found::Closed(Some(state @ State::Paused { .. }), watch)) => {
                let has_ended = tokio::time::timeout(deadline.remaining(), watch).await.is_ok();
                (!has_ended).then(|| not_sent(state.explain()))
            }
            Ok(Found::Closed(Some(state), _)) => Some(not_sent(state.explain())),
            Err(err) => Some(err),
        };
        if let Some(err) = &failure {
            self.look_back(&mut self.place.lock());
            let is_idle = self.if_current(number, |place| self.fail(place, err, deadline));
            if is_idle == Some(true) {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        self.if_current(number, |place| {
            let earliest = place.waiting.deadline();
            // The callers' watches must not stay at the old servers, even if no call follows.
            let unasked = place.has_seen_state.then(|| Moment::after(DEFAULT_TIMEOUT));
            match earliest.or(unasked).filter(|_| !place.is_closed) {
                Some(deadline) => self.start_check(place, deadline),
                None => place.check = None,
            }
        });
    }

    /// Runs `action`, unless another check has replaced the check `number`.
    fn if_current<T>(&self, number: u64, action: impl FnOnce(&mut Place) -> T) -> Option<T> {
        let place = &mut *self.place.lock();
        (place.checks == number && place.check.is_some()).then(|| action(place))
    }

    async fn until_event(&self, number: u64) {
        poll_fn(|cx| {
            let is_waiting = self.if_current(number, |place| {
                let polled = place.watch.as_mut().map(|watch| Pin::new(watch).poll(cx));
                if let Some(Poll::Ready(event)) = polled {
                    place.on_event(event.kind);
                }
                place.watch.is_some() && !place.is_closed
            });
            if is_waiting == Some(true) { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Resumes everything that is waiting, in order.
    fn serve(self: &Arc<Self>, place: &mut Place, watch: Option<Watch>) {
        place.watch = watch;
        place.has_seen_state = false;
        if let Some(check) = &mut place.check {
            check.deadline = None;
        }
        for waiting in place.waiting.take() {
            // Each caller may be gone.
            match waiting {
                _ if waiting.is_withdrawn() => {}
                Waiting::Call(call) => {
                    let Call { request, early, caller } = *call;
                    drop(caller.send(match early {
                        Some(reply) => self.fenced(place, request, reply),
                        None => self.send(place, request),
                    }));
                }
                Waiting::Reply(caller, _) => drop(caller.send(Ok(()))),
                Waiting::Close(caller, _) => drop(caller.send(Self::close(place))),
            }
        }
    }

    /// Switches to the servers `to`.
    fn follow(&self, place: &mut Place, to: &str, copy: String) -> Result<()> {
        if place.is_closed {
            return Err(ErrorKind::Closed.into());
        }
        if place.trail.len() >= SplitPaths::MAX_FORWARDS {
            return Err(not_sent(
                "its forwarding addresses form a loop; correct its address".into(),
            ));
        }
        let config = place.config.forwarded(to).map_err(not_sent)?;
        let conn = (self.dial)(&config)?;
        split::warn_of_move(&config);
        place.trail.push(Hop { from: place.config.address.clone(), copy, is_configured: false });
        Self::switch(place, config.address, conn);
        Ok(())
    }

    /// Asks the previous ensemble in the background whether the move was reverted, and returns there if so.
    fn look_back(self: &Arc<Self>, place: &mut Place) {
        let Some(hop) = place.trail.last() else { return };
        if place.is_looking_back || place.is_closed || place.config.may_move_to.is_none() {
            return;
        }
        let previous = CellConfig { address: hop.from.clone(), ..place.config.clone() };
        let record = self.paths.revert_of(&hop.copy);
        let Ok(conn) = (self.dial)(&previous) else { return };
        place.is_looking_back = true;
        let forwards = place.forwards;
        let cell = self.clone();
        // Cannot fail: the session has started that thread.
        let _ = SESSION_IO.spawn(async move {
            let found = conn.without_chroot().exists(&record).await;
            let is_reverted = matches!(found, Ok(Some(_)));
            if !is_reverted {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            let place = &mut *cell.place.lock();
            place.is_looking_back = false;
            if !is_reverted || place.forwards != forwards || place.is_closed {
                // Closing continues in the background.
                return drop(conn.close());
            }
            place.trail.pop();
            Self::switch(place, previous.address, conn);
            place.watch = None;
            place.has_seen_state = true;
            let earliest = place.waiting.deadline();
            cell.start_check(place, earliest.unwrap_or_else(|| Moment::after(DEFAULT_TIMEOUT)));
        });
    }

    /// Replaces the connection by `conn`, which leads to `address`.
    fn switch(place: &mut Place, address: Address, conn: ZkConn) {
        // Closing continues in the background.
        drop(std::mem::replace(&mut place.conn, conn).close());
        place.config.address = address;
        place.forwards += 1;
        place.was_checked = false;
        for waiting in place.waiting.take() {
            match waiting {
                Waiting::Call(mut call) => {
                    call.early = None;
                    place.waiting.push(Waiting::Call(call));
                }
                // The caller may be gone.
                Waiting::Reply(caller, _) => drop(caller.send(Err(has_moved()))),
                close @ Waiting::Close(..) => place.waiting.push(close),
            }
        }
    }

    /// Fails what cannot wait for another check, after one that had `deadline`. Returns whether nothing is left.
    fn fail(self: &Arc<Self>, place: &mut Place, err: &Error, deadline: Moment) -> bool {
        if let Some(check) = &mut place.check {
            check.deadline = None;
        }
        // An error before the deadline means that waiting does not help.
        let is_final = !deadline.is_past()
            || place
                .waiting
                .iter()
                .any(|it| matches!(it, Waiting::Close(..)) && it.deadline().is_past());
        for waiting in place.waiting.take() {
            // Each caller may be gone.
            match waiting {
                _ if !is_final && !waiting.deadline().is_past() => place.waiting.push(waiting),
                Waiting::Call(call) => {
                    let Call { request, early, caller } = *call;
                    drop(caller.send(match early.filter(|_| !place.has_seen_state) {
                        Some(reply) => self.fenced(place, request, reply),
                        None => {
                            let err = unsent(err, &request);
                            request.report_failure(err.kind());
                            Pending::ready(Err(err))
                        }
                    }));
                }
                Waiting::Reply(caller, _) => drop(caller.send(Err(err.clone()))),
                Waiting::Close(caller, _) => drop(caller.send(Self::close(place))),
            }
        }
        place.waiting.is_empty()
    }

    fn close(place: &mut Place) -> Pending<()> {
        place.is_closed = true;
        // Reads that were sent ahead still need the result of their check, which ends with the connection.
        if place.waiting.is_empty() {
            place.stop_checking();
        }
        place.conn.close()
    }
}

/// Whether `reply` reveals nothing about the nodes.
fn is_inconclusive(reply: &Result<Reply>) -> bool {
    let is_silent = |err: &Error| {
        err.is_unavailable() || matches!(err.kind(), ErrorKind::OutcomeUnknown | ErrorKind::Closed)
    };
    match reply {
        Ok(Reply::Many(replies)) => {
            replies.iter().all(|reply| reply.as_ref().is_err_and(is_silent))
        }
        Ok(_) => false,
        Err(err) => is_silent(err),
    }
}

fn not_sent(why: String) -> Error {
    Error::from(ErrorKind::NotSent).with_detail(why)
}

fn has_moved() -> Error {
    not_sent("a split has moved the cell meanwhile".into())
}

/// Returns the error of a check as the error `kind` of `request`.
fn restated(err: &Error, request: &Request, kind: ErrorKind) -> Error {
    match err.detail() {
        Some(why) => request.error(kind).with_detail(why),
        None => request.error(kind),
    }
}

/// Returns the error of `request`, which was not sent because its check has failed with `err`.
fn unsent(err: &Error, request: &Request) -> Error {
    match err.kind() {
        ErrorKind::AuthFailed | ErrorKind::Closed | ErrorKind::Config => {
            restated(err, request, err.kind())
        }
        ErrorKind::NoAuth => {
            let why = format!("the cell's state node {} cannot be read", err.path());
            request.error(ErrorKind::NotSent).with_detail(why)
        }
        _ => restated(err, request, ErrorKind::NotSent),
    }
}

impl Forwarding {
    /// Sends `request`, or lets it wait for a check.
    fn send_or_hold(&self, request: Request) -> Pending<Reply> {
        let deadline = paused_clock::to_real_time(request.deadline());
        let request = request.with_deadline(deadline);
        let place = &mut *self.0.place.lock();
        let is_closing = matches!(place.waiting.last(), Some(Waiting::Close(..)));
        if is_closing || place.is_closed {
            return Pending::ready(Err(request.error(ErrorKind::Closed)));
        }
        let ends_session = matches!(request.op, Op::EndSession) && place.waiting.is_empty();
        if ends_session || place.admits(request.session.is_some()) {
            return self.0.send(place, request);
        }
        if let Err(err) = place.conn.check(&request) {
            return Pending::ready(Err(err));
        }
        if let Err(full) = place.waiting.check_room(&request) {
            return Pending::ready(Err(full));
        }
        let only_reads =
            !request.op.is_write() && !matches!(request.op, Op::Lease { .. } | Op::EndSession);
        let goes_ahead = only_reads
            && !place.has_seen_state
            && !place.waiting.last().is_some_and(|last| last.is_unsent());
        let ahead = goes_ahead.then(|| request.clone());
        let closed = request.error(ErrorKind::Closed);
        let (caller, sent) = oneshot::channel();
        self.0.enqueue(place, Waiting::Call(Box::new(Call { request, early: None, caller })));
        if let (Some(request), Some(Waiting::Call(call))) = (ahead, place.waiting.last()) {
            call.early = Some(place.conn.call(request));
        }
        Pending::new(async { sent.await.map_err(|_| closed)?.await })
    }
}

impl Conn for Forwarding {
    fn call(&self, request: Request) -> Pending<Reply> {
        if let Err(why) = check_not_forked() {
            return Pending::ready(Err(request.error(ErrorKind::Closed).with_detail(why)));
        }
        self.0.order.call(request, |request| self.send_or_hold(request))
    }

    fn close(&self) -> Pending<()> {
        if check_not_forked().is_err() {
            // The session belongs to the parent process.
            return Pending::ready(Ok(()));
        }
        let place = &mut *self.0.place.lock();
        place.waiting.sweep();
        if place.is_closed || !place.waiting.iter().any(Waiting::is_unsent) {
            return Cell::close(place);
        }
        let (caller, closing) = oneshot::channel();
        self.0.enqueue(place, Waiting::Close(caller, Moment::after(CLOSE_TIMEOUT)));
        Pending::new(async {
            match closing.await {
                Ok(closed) => closed.await,
                Err(_) => Ok(()),
            }
        })
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        // Closing continues in the background.
        drop(self.close());
    }
}

impl fmt::Display for Forwarding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.place.lock().conn, f)
    }
}

impl fmt::Debug for Forwarding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.place.lock().conn, f)
    }
}
