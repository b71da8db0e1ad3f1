//! Routes the calls of a `GlobalConn` to the primary. Until a primary is verified, they queue in the `Gate`.
//!
//! A *route* is the primary as a survey found it, together with the session in which its identity was read.
//! Calls are bound to that session, so no call reaches an ensemble that has lost its data since then.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;

use super::topology::{GRACE, MemberState, MemberSurvey};
use super::{Existing, ReplicatedCell, until, write};
use crate::cells::Reads;
use crate::conn::{Conn as _, ConnExt as _, Pending};
use crate::model::{
    DEFAULT_TIMEOUT, Error, ErrorKind, Moment, Op, Reply, Request, Result, Session, SessionState,
    Watch,
};
use crate::runtime::background::{or_pending, sleep};

/// The maximum number of calls in the `Gate`.
const MAX_WAITING: usize = 64 * 1024;
/// The time after which an ensemble that failed is read again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The primary, as it was verified.
pub(super) type Route = MemberState;

/// The queue of calls that wait for a verified primary.
#[derive(Default)]
pub(super) struct Gate {
    waiting: VecDeque<QueuedCall>,
    /// The number of calls so far.
    calls: u64,
    /// The last verified primary.
    pub(super) last: Option<Arc<Route>>,
    /// The reason why there is no route. A call that times out in the gate reports this.
    problem: Option<Error>,
    is_closed: bool,
}

/// A request that waits in the `Gate`.
struct QueuedCall {
    request: Request,
    number: u64,
    /// The primary from which versions in the request were read.
    origin: Option<Arc<Route>>,
    /// Passes the pending reply to the caller once the request is sent or rejected.
    sent: oneshot::Sender<Pending<Reply>>,
}

impl ReplicatedCell {
    /// Sends `request`, or queues it in the gate. For a retry, `origin` is the route of the first attempt.
    pub(super) fn call(
        self: &Arc<Self>,
        request: Request,
        origin: Option<Arc<Route>>,
    ) -> Pending<Reply> {
        self.start();
        let mut gate = self.gate.lock();
        if gate.is_closed {
            return Pending::ready(Err(request.error(ErrorKind::Closed)));
        }
        gate.calls += 1;
        while gate.waiting.front().is_some_and(|call| call.sent.is_closed()) {
            gate.waiting.pop_front();
        }
        let route = self.route.borrow().clone().filter(|route| {
            route.session.state() == SessionState::Connected
                && (route.identity.sealed.is_none() || !request.op.is_write())
        });
        if let Some(route) = route
            && origin.is_none()
            && gate.waiting.is_empty()
        {
            return self.send(&route, request, gate.calls);
        }
        let not_sent = request.error(ErrorKind::NotSent);
        let deadline = request.deadline();
        if gate.waiting.len() >= MAX_WAITING {
            let err = not_sent.with_detail("too many calls wait for the primary");
            return Pending::ready(Err(err));
        }
        let (sent, released) = oneshot::channel();
        let call =
            QueuedCall { request, number: gate.calls, origin: origin.or(gate.last.clone()), sent };
        gate.waiting.push_back(call);
        self.queued.notify_one();
        Pending::new(self.clone().wait_in_gate(released, deadline, not_sent))
    }

    /// Awaits the reply to a queued call. Fails with `not_sent` if the call is still queued at `deadline`.
    async fn wait_in_gate(
        self: Arc<Self>,
        mut released: oneshot::Receiver<Pending<Reply>>,
        deadline: Moment,
        not_sent: Error,
    ) -> Result<Reply> {
        let reply = tokio::select! {
            Ok(reply) = &mut released => reply,
            () = sleep(deadline.remaining()) => {
                // Under the lock, the call has either been sent, or never will be.
                let gate = self.gate.lock();
                released.close();
                let why = gate.problem.as_ref().and_then(Error::detail);
                let why = why.unwrap_or("the primary is unreachable");
                released.try_recv().map_err(|_| not_sent.with_detail(why))?
            }
        };
        reply.await
    }

    /// Sends `request`, which is the call `number`, in the session of `route`.
    fn send(self: &Arc<Self>, route: &Arc<Route>, request: Request, number: u64) -> Pending<Reply> {
        let bound =
            Request { session: request.session.or(Some(route.session.id())), ..request.clone() };
        let reply = if request.op.is_write() {
            self.write(route, bound)
        } else {
            self.ensemble(route.index).call(bound)
        };
        Pending::new(self.clone().finish_call(route.clone(), request, number, reply))
    }

    /// Awaits the primary's `reply`. Repeats the call if `route` was out of date and a retry is safe.
    async fn finish_call(
        self: Arc<Self>,
        route: Arc<Route>,
        request: Request,
        number: u64,
        reply: Pending<Reply>,
    ) -> Result<Reply> {
        let reply = reply.await;
        if shows_outdated_route(&request, &reply) {
            self.invalidate_route(&route);
            // A write must not be repeated after later calls.
            if request.op.is_write() && self.gate.lock().calls != number {
                let why = "the session or the primary has changed; try again";
                return Err(request.error(ErrorKind::NotSent).with_detail(why));
            }
            return self.call(request, Some(route)).await;
        }
        let has_failed = reply.as_ref().is_err_and(|err| err.kind() != ErrorKind::NoNode);
        if self.options.reads == Reads::Compare && !has_failed {
            self.compare(&route, &request).await?;
        }
        match reply? {
            Reply::Session(session) => {
                let name = self.options.home.name();
                let epoch = route.identity.term.epoch;
                Ok(Reply::Session(session.in_epoch(name, epoch)))
            }
            reply => Ok(reply),
        }
    }

    /// Makes calls wait until the primary is verified again.
    pub(super) fn invalidate_route(&self, route: &Arc<Route>) {
        self.route.send_if_modified(|now| now.take_if(|now| Arc::ptr_eq(now, route)).is_some());
    }

    /// Verifies the primary again. Returns the outdated `route` if the primary is sealed or replaced.
    pub(super) async fn renew_route(&self, route: Arc<Route>, deadline: Moment) -> Arc<Route> {
        self.invalidate_route(&route);
        tokio::select! {
            next = self.next_route() => {
                let is_same_term = next.identity.term == route.identity.term;
                if is_same_term && next.identity.sealed.is_none() { next } else { route }
            }
            () = sleep(deadline.remaining()) => route,
        }
    }

    /// Waits until there is a route, and returns it.
    pub(super) async fn next_route(&self) -> Arc<Route> {
        until(&self.route, Clone::clone).await
    }

    /// Waits until `route` is no longer valid.
    pub(super) async fn route_lost(&self, route: &Arc<Route>) {
        let is_current = |now: &Arc<Route>| Arc::ptr_eq(now, route);
        until(&self.route, |now| (!now.as_ref().is_some_and(is_current)).then_some(())).await;
    }

    /// Rejects waiting and new calls. Returns `false` if the gate was closed already.
    pub(super) fn close_gate(&self) -> bool {
        let mut gate = self.gate.lock();
        gate.release(u64::MAX, |call| Err(call.request.error(ErrorKind::Closed)));
        !std::mem::replace(&mut gate.is_closed, true)
    }

    /// Keeps the route up to date.
    pub(super) async fn supervise(self: &Arc<Self>) {
        loop {
            // The loss of a route abandons the current survey.
            tokio::select! {
                () = self.keep_surveying() => {}
                () = self.next_route_lost() => {}
            }
        }
    }

    async fn keep_surveying(self: &Arc<Self>) {
        loop {
            self.survey_until_change().await;
            tokio::task::yield_now().await;
        }
    }

    /// Waits for a route, and then until it is lost. A disconnect of its session invalidates the route.
    async fn next_route_lost(&self) {
        let route = self.next_route().await;
        tokio::select! {
            () = route.session.disconnected() => self.invalidate_route(&route),
            () = self.route_lost(&route) => {}
        }
    }

    /// Reads all ensembles, and acts on their replies until one of them may be out of date.
    async fn survey_until_change(self: &Arc<Self>) {
        let mut survey = MemberSurvey::new(self);
        let calls = self.gate.lock().calls;
        let read = |index| async move { (index, self.read_and_watch(index).await) };
        let mut reads: FuturesUnordered<_> = (0..self.ensembles.len()).map(read).collect();
        let mut changes = FuturesUnordered::new();
        // When to decide without the ensembles that have not replied yet.
        let mut grace = None::<Moment>;
        let started = Moment::now();
        let mut has_decided = false;
        loop {
            tokio::select! {
                biased;
                Some(()) = changes.next() => return,
                Some((index, read)) = reads.next() => {
                    let (reply, watch) = match read {
                        Ok((member, watch)) => (Ok(member), Some(watch)),
                        Err(err) => (Err(err), None),
                    };
                    survey.replies[index] = reply;
                    changes.push(until_stale(watch));
                }
                () = or_pending(grace.map(|end| sleep(end.remaining()))), if !has_decided => {}
                () = std::future::ready(()), if reads.is_empty() && !has_decided => {}
                // A call is rejected only because of replies that are newer than the call.
                () = self.queued.notified(), if has_decided => {
                    if self.gate.lock().waiting.is_empty() {
                        continue;
                    }
                    return;
                }
            }
            match survey.primary() {
                Err(err) if err.kind() == ErrorKind::NotSent => {
                    self.gate.lock().problem = Some(err);
                    grace = None;
                    self.end_session_if_replaced(&survey);
                    // Calls keep their own deadlines, unless the connection has given up early.
                    if reads.is_empty() && started.elapsed() >= DEFAULT_TIMEOUT {
                        return;
                    }
                }
                _ => grace = grace.or(Some(Moment::after(GRACE))),
            }
            if reads.is_empty() || grace.is_some_and(Moment::is_past) {
                if self.options.auto_init
                    && self.enroll(Existing::Refuse).await.is_ok_and(|changed| changed)
                {
                    return;
                }
                if survey.block_outdated().await.is_err() {
                    return sleep(RETRY_INTERVAL / 10).await;
                }
                self.decide(&survey, calls);
                has_decided = true;
            }
        }
    }

    /// Reads the metadata of the ensemble `index`, and watches its identity.
    async fn read_and_watch(&self, index: usize) -> Result<(Option<MemberState>, IdentityWatch)> {
        let conn = self.ensemble(index);
        let ((_, watch), member, session) = tokio::try_join!(
            conn.exists_watch(&self.options.home),
            self.read_fresh(index),
            conn.session("/")
        )?;
        Ok((member, IdentityWatch { watch, session }))
    }

    /// Publishes the result of `survey`, and sends or rejects waiting calls.
    ///
    /// If the primary rejects writes, only the calls up to the number `calls` leave the gate.
    fn decide(self: &Arc<Self>, survey: &MemberSurvey, calls: u64) {
        let replicas = (0..self.ensembles.len())
            .map(|index| survey.replica(index).map(|it| it.identity.member.clone()));
        self.replicas.send_replace(replicas.collect());
        let mut gate = self.gate.lock();
        let route = survey.primary().and_then(|primary| self.route_to(primary, &mut gate.last));
        self.route.send_replace(route.clone().ok());
        gate.problem = route.clone().err();
        let is_writable = route.as_ref().is_ok_and(|route| route.identity.sealed.is_none());
        let last_released = if is_writable { u64::MAX } else { calls };
        // Until `init` has run, the first ensemble serves reads.
        let is_unused = gate.last.is_none() && survey.is_new();
        gate.release(last_released, |call| {
            if is_unused && !call.request.op.is_write() {
                return Ok(self.ensemble(0).call(call.request.clone()));
            }
            self.send_queued(&route.clone()?, call)
        });
        if !gate.waiting.is_empty() {
            self.queued.notify_one();
        }
    }

    /// Sends a call that has waited in the gate, unless `route` cannot take it.
    fn send_queued(
        self: &Arc<Self>,
        route: &Arc<Route>,
        call: &QueuedCall,
    ) -> Result<Pending<Reply>> {
        if call.request.op.is_write() && route.identity.sealed.is_some() {
            return Err(self.sealed_error(route.index));
        }
        let is_other_primary = call.origin.as_ref().is_some_and(|it| it.index != route.index);
        if is_other_primary && write::is_conditional(&call.request) {
            let why = "the new primary has other versions; read again";
            return Err(self.error(ErrorKind::BadVersion, why));
        }
        Ok(self.send(route, call.request.clone(), call.number))
    }

    /// Ends the session on the last primary if `survey` has found a newer term.
    fn end_session_if_replaced(&self, survey: &MemberSurvey) {
        let last = self.gate.lock().last.clone();
        if let Some(old) = last
            && survey.newest().is_ok_and(|newest| newest.term > old.identity.term)
        {
            self.end_session(&old);
        }
    }

    /// Ends the watches, leases and ephemeral nodes on a replaced primary, so that their owners start again.
    fn end_session(&self, old: &Route) {
        let end = Request::new(Op::EndSession, self.options.home.clone());
        drop(self.ensemble(old.index).call(Request { session: Some(old.session.id()), ..end }));
    }

    /// Returns the route to `primary`, and ends the session on the `last` primary if that was replaced.
    fn route_to(&self, primary: &MemberState, last: &mut Option<Arc<Route>>) -> Result<Arc<Route>> {
        let key = |it: &MemberState| (it.index, it.version, it.session.id());
        if let Some(same) = self.route.borrow().clone().filter(|now| key(now) == key(primary)) {
            return Ok(same);
        }
        if let Some(old) = last.as_ref() {
            if old.identity.cell == primary.identity.cell
                && old.identity.term > primary.identity.term
            {
                return Err(self.error(ErrorKind::NotSent, "only a former primary is reachable"));
            }
            if old.identity.term != primary.identity.term {
                self.end_session(old);
            }
        }
        Ok(last.insert(Arc::new(primary.clone())).clone())
    }
}

/// Whether `reply` shows that the route of `request` was out of date, so that nothing was done.
fn shows_outdated_route(request: &Request, reply: &Result<Reply>) -> bool {
    let is_outdated = |err: &Error| match err.kind() {
        ErrorKind::SessionExpired => request.session.is_none(),
        kind => kind == ErrorKind::WrongEnsemble,
    };
    match reply {
        Ok(Reply::Many(all)) => all.iter().any(|one| one.as_ref().is_err_and(is_outdated)),
        reply => reply.as_ref().is_err_and(is_outdated),
    }
}

/// The watch on the identity of an ensemble, and the session that holds it.
struct IdentityWatch {
    watch: Watch,
    session: Session,
}

/// Waits until an ensemble must be read again. `watch` is `None` if the last read has failed.
async fn until_stale(watch: Option<IdentityWatch>) {
    let Some(IdentityWatch { watch, session }) = watch else { return sleep(RETRY_INTERVAL).await };
    tokio::select! {
        _ = watch => {}
        () = session.disconnected() => {}
    }
}

impl Gate {
    /// Sends or rejects the waiting calls up to the number `last`.
    fn release(&mut self, last: u64, send: impl Fn(&QueuedCall) -> Result<Pending<Reply>>) {
        let count = self.waiting.partition_point(|call| call.number <= last);
        for call in self.waiting.drain(..count).filter(|call| !call.sent.is_closed()) {
            let Request { op, path, .. } = &call.request;
            let reply = send(&call)
                .unwrap_or_else(|err| Pending::ready(Err(err.with_op(op.name()).at(path))));
            // The caller may have just dropped its future.
            let _ = call.sent.send(reply);
        }
    }
}
