//! Routes the calls of a `GlobalConn` to the primary. Until a primary is verified, they queue in the `Gate`.
//!
//! A *route* is the primary as a survey found it, together with the session in which its identity was read.
//! Calls are bound to that session, so no call reaches an ensemble that has lost its data since then. A disconnect
//! ends the route.
//!
//! A primary that was down cannot know whether it was replaced. So a new route carries calls only after a term
//! check, and each grant has another one; see `witness`.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;

use super::nodes::MemberState;
use super::topology::{MemberSurvey, STRAGGLER_WAIT};
use super::witness::Purpose;
use super::{ReplicatedCell, Setup, reason, until, write};
use crate::cells::Reads;
use crate::conn::engine::unsent::{Unsent, UnsentCalls};
use crate::conn::{Conn as _, ConnExt as _, Pending};
use crate::model::{
    DEFAULT_TIMEOUT, Error, ErrorKind, LeaseFrom, Moment, Op, Reply, Request, Result, Session,
    SessionState, Version, Watch,
};
use crate::runtime::background::{or_pending, sleep};

/// The maximum number of retries of a call whose route was out of date. Each retry adds to the stack of its future.
const MAX_RETRIES: u8 = 16;
/// The time after which an ensemble that failed is read again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The primary, as it was verified.
pub(super) type Route = MemberState;

/// Identifies a route: the index of its ensemble, the version of its identity, and its session.
pub(super) type RouteKey = (usize, Version, i64);

/// The queue of calls that wait for a verified primary.
#[derive(Default)]
pub(super) struct Gate {
    waiting: UnsentCalls<QueuedCall>,
    /// The number of calls so far.
    calls: u64,
    /// The last verified primary.
    pub(super) last: Option<Arc<Route>>,
    trust: Trust,
    /// The number of calls before the last survey began. Only these may be rejected because of it.
    surveyed_calls: u64,
    /// The reason why calls are not sent. A call that times out in the gate reports this.
    problem: Option<Error>,
    is_closed: bool,
}

/// Whether the primary of the route is known not to have been replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Trust {
    /// Too few replicas are known so far, or a promotion is under way.
    #[default]
    Waiting,
    /// All ensembles have replied or failed, and too few of them are replicas of this primary.
    Refused,
    /// The term check is under way.
    Checking,
    Checked,
}

/// What a survey shows about the replicas of a primary.
#[derive(Clone, Copy, Debug)]
enum Evidence {
    EnoughReplicas,
    /// Too few replicas, and a member is sealed for a later term.
    LaterSeal,
    TooFewSoFar,
    TooFew,
}

impl Trust {
    /// Returns the trust in the same route after a survey.
    fn after(self, evidence: Evidence) -> Trust {
        match (self, evidence) {
            (_, Evidence::LaterSeal) => Trust::Waiting,
            // The loss of a replica does not stop a session that has been connected since its check.
            (Trust::Checked, _) => Trust::Checked,
            (_, Evidence::EnoughReplicas) | (Trust::Checking, Evidence::TooFewSoFar) => {
                Trust::Checking
            }
            (_, Evidence::TooFewSoFar) => Trust::Waiting,
            (_, Evidence::TooFew) => Trust::Refused,
        }
    }
}

/// What the gate does with a call.
enum Admission {
    Send,
    Wait,
    Reject(Error),
}

/// The failed attempts of a call.
pub(super) struct Retry {
    /// The route of the last attempt.
    route: Arc<Route>,
    count: u8,
}

/// A request that waits in the `Gate`.
struct QueuedCall {
    request: Request,
    number: u64,
    retries: u8,
    /// The primary from which versions in the request were read.
    origin: Option<Arc<Route>>,
    /// Passes the pending reply to the caller once the request is sent or rejected.
    sent: oneshot::Sender<Pending<Reply>>,
}

impl Unsent for QueuedCall {
    fn deadline(&self) -> Moment {
        self.request.deadline()
    }

    fn is_withdrawn(&self) -> bool {
        self.sent.is_closed()
    }

    fn size(&self) -> usize {
        self.request.wire_size()
    }
}

impl ReplicatedCell {
    /// Sends `request`, or queues it in the gate.
    pub(super) fn call(self: &Arc<Self>, request: Request, retry: Option<Retry>) -> Pending<Reply> {
        self.start();
        let mut gate = self.gate.lock();
        if gate.is_closed {
            return Pending::ready(Err(request.error(ErrorKind::Closed)));
        }
        gate.calls += 1;
        // This also removes the first calls if their callers are gone, so that they do not make this call wait.
        if let Err(full) = gate.waiting.check_room(&request) {
            return Pending::ready(Err(full));
        }
        let route = self.route.borrow().clone().filter(|route| {
            route.session.state() == SessionState::Connected
                && matches!(self.admit(&gate, route, &request), Admission::Send)
        });
        // A call must not overtake waiting ones. A retry always queues, because `send_queued` must check that its
        // versions are from the same primary.
        if let Some(route) = route
            && retry.is_none()
            && gate.waiting.is_empty()
        {
            return self.send(&route, request, gate.calls, 0);
        }
        let not_sent = request.error(ErrorKind::NotSent);
        let deadline = request.deadline();
        let (sent, released) = oneshot::channel();
        let retries = retry.as_ref().map_or(0, |retry| retry.count);
        let origin = retry.map(|retry| retry.route).or(gate.last.clone());
        let call = QueuedCall { request, number: gate.calls, retries, origin, sent };
        gate.waiting.push(call);
        self.queued.notify_one();
        Pending::new(self.clone().wait_in_gate(released, deadline, not_sent))
    }

    /// Decides whether `route` may carry `request` now.
    fn admit(&self, gate: &Gate, route: &Route, request: &Request) -> Admission {
        let is_write = request.op.is_write() || request.confirms_earlier_writes();
        let may_be_stale = self.options.allow_stale_reads && !is_write && !is_grant(request);
        match (gate.trust, &gate.problem) {
            _ if is_write && route.identity.sealed.is_some() => {
                Admission::Reject(self.sealed_error(route.index))
            }
            (Trust::Checked, _) => Admission::Send,
            (Trust::Waiting | Trust::Refused, _) if may_be_stale => Admission::Send,
            (Trust::Refused, Some(problem)) => Admission::Reject(problem.clone()),
            _ => Admission::Wait,
        }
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
    fn send(
        self: &Arc<Self>,
        route: &Arc<Route>,
        request: Request,
        number: u64,
        retries: u8,
    ) -> Pending<Reply> {
        if let Some(turn) = &request.turn {
            self.last_write.lock().record(turn, key_of(route));
        }
        let bound =
            Request { session: request.session.or(Some(route.session.id())), ..request.clone() };
        let reply = if request.op.is_write() {
            self.write(route, bound)
        } else if request.confirms_earlier_writes() {
            self.confirm_earlier(route, bound)
        } else {
            self.ensemble(route.index).call(bound)
        };
        Pending::new(self.clone().finish_call(route.clone(), request, number, retries, reply))
    }

    /// Awaits the primary's `reply`. Repeats the call if `route` was out of date and a retry is safe.
    async fn finish_call(
        self: Arc<Self>,
        route: Arc<Route>,
        request: Request,
        number: u64,
        retries: u8,
        reply: Pending<Reply>,
    ) -> Result<Reply> {
        let mut reply = reply.await;
        // The term check vouches only for replies that came before it, so it cannot be sent with the request.
        if is_grant(&request)
            && let Ok(unchecked) = reply
        {
            let granted = self.grant(&route, unchecked, request.deadline()).await;
            reply = granted.map_err(|err| err.with_op(request.op.name()).at(&request.path));
        }
        if shows_outdated_route(&request, &reply) {
            self.invalidate_route(&route);
            // A write must not be repeated after later calls.
            let is_overtaken = request.op.is_write() && self.gate.lock().calls != number;
            if is_overtaken || retries == MAX_RETRIES {
                let why = "the session or the primary has changed; try again";
                return Err(request.error(ErrorKind::NotSent).with_detail(why));
            }
            return self.call(request, Some(Retry { route, count: retries + 1 })).await;
        }
        let has_failed = reply.as_ref().is_err_and(|err| err.kind() != ErrorKind::NoNode);
        if self.options.reads == Reads::Compare && !has_failed {
            self.compare(&route, &request).await?;
        }
        match reply? {
            Reply::Session(session) => {
                let name = self.options.home.name();
                let epoch = route.identity.term.epoch;
                Ok(Reply::Session(session.in_epoch(name, &route.identity.cell, epoch)))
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

    pub(super) fn is_current(&self, route: &Arc<Route>) -> bool {
        self.route.borrow().as_ref().is_some_and(|now| Arc::ptr_eq(now, route))
    }

    /// Rejects waiting and new calls. Returns `false` if the gate was closed already.
    pub(super) fn close_gate(&self) -> bool {
        let mut gate = self.gate.lock();
        gate.reject(u64::MAX, &ErrorKind::Closed.into());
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

    /// Runs the term check of each new route, and then sends the calls that have waited for it.
    pub(super) async fn check_routes(self: &Arc<Self>) {
        // A stopped connection fails each check at once.
        while !*self.is_stopped.borrow() {
            let route = {
                let gate = self.gate.lock();
                self.route.borrow().clone().filter(|_| gate.trust == Trust::Checking)
            };
            let Some(route) = route else {
                self.needs_check.notified().await;
                continue;
            };
            let checked = tokio::select! {
                biased;
                () = self.route_lost(&route) => continue,
                checked = self.check_term(&route, Purpose::Session, Moment::after(RETRY_INTERVAL * 5)) => checked,
            };
            let mut gate = self.gate.lock();
            // A survey may have replaced the route or withdrawn the trust during the check.
            if self.is_current(&route) && gate.trust == Trust::Checking {
                gate.problem = checked.err();
                if gate.problem.is_none() {
                    gate.trust = Trust::Checked;
                    self.release_calls(&mut gate, &route);
                }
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
        // When to read the ensembles again that have failed. That waits for a route that needs the other reads.
        let mut retry = None::<Moment>;
        // When to decide without the ensembles that have not replied yet.
        let mut decide_by = None::<Moment>;
        let started = Moment::now();
        let mut has_decided = false;
        loop {
            let lacks_replicas =
                self.route.borrow().is_some() && self.gate.lock().trust == Trust::Waiting;
            let may_retry = reads.is_empty() || !lacks_replicas;
            tokio::select! {
                biased;
                Some(()) = changes.next() => return,
                () = or_pending(retry.map(|at| sleep(at.remaining()))), if may_retry => return,
                Some((index, read)) = reads.next() => {
                    survey.replies[index] = read.map(|(member, watch)| {
                        changes.push(watch.until_stale());
                        member
                    });
                    if survey.replies[index].is_err() {
                        retry = retry.or(Some(Moment::after(RETRY_INTERVAL)));
                    }
                }
                // These two branches only end the wait, so that the decision below is made.
                () = or_pending(decide_by.map(|end| sleep(end.remaining()))), if !has_decided => {}
                () = std::future::ready(()), if reads.is_empty() && !has_decided => {}
                // A call is rejected only because of replies that are newer than the call.
                () = self.queued.notified(), if has_decided => {
                    if !self.send_waiting_calls() {
                        return;
                    }
                    continue;
                }
            }
            match survey.primary() {
                Err(err) if err.kind() == ErrorKind::NotSent => {
                    self.gate.lock().problem = Some(err);
                    decide_by = None;
                    self.end_session_if_replaced(&survey);
                    // Calls keep their own deadlines, unless the connection has given up early.
                    if reads.is_empty() && started.elapsed() >= DEFAULT_TIMEOUT {
                        return;
                    }
                }
                // The primary or a lasting error is known, so an ensemble that is down must not delay calls for long.
                _ => decide_by = decide_by.or(Some(Moment::after(STRAGGLER_WAIT))),
            }
            if reads.is_empty() || decide_by.is_some_and(Moment::is_past) {
                if self.options.auto_init
                    && self.enroll(Setup::default()).await.is_ok_and(|changed| changed)
                {
                    return;
                }
                if survey.block_outdated().await.is_err() {
                    return sleep(RETRY_INTERVAL / 10).await;
                }
                self.decide(&survey, calls, reads.len());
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

    /// Sends the calls that the last decision admits. Returns `false` if it would reject one.
    fn send_waiting_calls(self: &Arc<Self>) -> bool {
        let mut gate = self.gate.lock();
        let route = self.route.borrow().clone();
        let Some(route) = route.filter(|it| it.session.state() == SessionState::Connected) else {
            return gate.waiting.is_empty();
        };
        self.release_calls(&mut gate, &route);
        let is_rejected = |call: &QueuedCall| {
            matches!(self.admit(&gate, &route, &call.request), Admission::Reject(_))
        };
        !gate.waiting.iter().any(is_rejected)
    }

    /// Publishes the result of `survey`, and sends or rejects waiting calls.
    ///
    /// The survey began after `calls` calls, and still waits for `outstanding` ensembles.
    fn decide(self: &Arc<Self>, survey: &MemberSurvey, calls: u64, outstanding: usize) {
        let replicas: Vec<_> = (0..self.ensembles.len())
            .map(|index| survey.replica(index).map(|it| it.identity.member.clone()))
            .collect();
        self.replicas.send_replace(replicas.clone());
        let mut gate = self.gate.lock();
        gate.surveyed_calls = calls;
        let primary = survey.primary().and_then(|it| self.check_definition(it).map(|()| it));
        let route = primary.and_then(|primary| self.route_to(primary, &mut gate.last));
        if !route.as_ref().is_ok_and(|route| self.is_current(route)) {
            gate.trust = Trust::Waiting;
            // No route is current during the reset, so observers of the old route cannot store a position afterwards,
            // and the reset cannot erase a position of the new route.
            self.route.send_replace(None);
            self.confirmations.reset();
            self.route.send_replace(route.clone().ok());
        }
        match route {
            Ok(route) => {
                self.update_trust(&mut gate, &route, survey, &replicas, outstanding);
                self.release_calls(&mut gate, &route);
            }
            Err(err) => {
                // Until `init` has run, the first ensemble serves reads.
                if gate.last.is_none() && survey.is_new() {
                    gate.release(|call| {
                        let is_served = call.number <= calls && !call.request.op.is_write();
                        is_served.then(|| self.ensemble(0).call(call.request.clone()))
                    });
                }
                gate.reject(calls, &err);
                gate.problem = Some(err);
            }
        }
        if !gate.waiting.is_empty() {
            self.queued.notify_one();
        }
    }

    /// Updates the trust in `route` by the `replicas` that `survey` has found.
    fn update_trust(
        &self,
        gate: &mut Gate,
        route: &Route,
        survey: &MemberSurvey,
        replicas: &[Result<String>],
        outstanding: usize,
    ) {
        let needed = Purpose::Session.witnesses(&route.identity);
        let others = || replicas.iter().enumerate().filter(|(index, _)| *index != route.index);
        let problems: Vec<_> =
            others().filter_map(|(_, it)| it.as_ref().err().map(reason)).collect();
        let is_sealed = |it: &&MemberState| it.identity.sealed > Some(route.identity.term);
        let evidence = if others().count() - problems.len() >= needed {
            Evidence::EnoughReplicas
        } else if survey.members().iter().any(is_sealed) {
            Evidence::LaterSeal
        } else if outstanding > 0 {
            Evidence::TooFewSoFar
        } else {
            Evidence::TooFew
        };
        gate.trust = if needed == 0 { Trust::Checked } else { gate.trust.after(evidence) };
        match gate.trust {
            Trust::Checked => gate.problem = None,
            Trust::Checking => {
                let problems = ["they have not responded to the new check yet".into()];
                gate.problem = Some(self.unchecked_error(route.index, &problems));
                self.needs_check.notify_one();
            }
            _ => gate.problem = Some(self.unchecked_error(route.index, &problems)),
        }
    }

    /// Sends the waiting calls that `route` may carry, and rejects those that it will not.
    fn release_calls(self: &Arc<Self>, gate: &mut Gate, route: &Arc<Route>) {
        let admissions: Vec<_> =
            gate.waiting.iter().map(|call| self.admit(gate, route, &call.request)).collect();
        let mut admissions = admissions.into_iter();
        let surveyed_calls = gate.surveyed_calls;
        // No call may overtake an earlier one that still waits.
        let mut is_blocked = false;
        gate.release(|call| {
            let reply = match admissions.next()? {
                _ if call.sent.is_closed() => Some(call.fail(ErrorKind::Cancelled.into())),
                Admission::Send if !is_blocked => {
                    Some(self.send_queued(route, call).unwrap_or_else(|err| call.fail(err)))
                }
                Admission::Reject(err) if call.number <= surveyed_calls => Some(call.fail(err)),
                _ => None,
            };
            is_blocked |= reply.is_none();
            reply
        });
    }

    /// Sends a call that has waited in the gate, unless `route` cannot take it.
    fn send_queued(
        self: &Arc<Self>,
        route: &Arc<Route>,
        call: &QueuedCall,
    ) -> Result<Pending<Reply>> {
        let is_other_primary = call.origin.as_ref().is_some_and(|it| it.index != route.index);
        if is_other_primary && write::is_conditional(&call.request) {
            let why = "the new primary has different node versions; read again";
            return Err(self.error(ErrorKind::BadVersion, why));
        }
        Ok(self.send(route, call.request.clone(), call.number, call.retries))
    }

    /// Ends the session on the last primary if `survey` has found a newer term.
    fn end_session_if_replaced(self: &Arc<Self>, survey: &MemberSurvey) {
        let last = self.gate.lock().last.clone();
        if let Some(old) = last
            && survey.newest().is_ok_and(|newest| newest.term > old.identity.term)
        {
            self.end_session(&old);
        }
    }

    /// Returns the route to `primary`, and ends the session on the `last` primary if that was replaced.
    fn route_to(
        self: &Arc<Self>,
        primary: &MemberState,
        last: &mut Option<Arc<Route>>,
    ) -> Result<Arc<Route>> {
        if let Some(same) = self.route.borrow().clone().filter(|now| key_of(now) == key_of(primary))
        {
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

fn key_of(route: &Route) -> RouteKey {
    (route.index, route.version, route.session.id())
}

/// Whether the reply to `request` lets a recipe hold something.
fn is_grant(request: &Request) -> bool {
    matches!(request.op, Op::Lease { from, .. } if from != LeaseFrom::Nothing)
        || request.checks_primary()
}

/// Whether `reply` shows that the route of `request` was out of date, so that nothing was done.
fn shows_outdated_route(request: &Request, reply: &Result<Reply>) -> bool {
    let is_outdated = |err: &Error| match err.kind() {
        // A caller that has named its session must see the expiry. Any other call can use the next session.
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

impl IdentityWatch {
    /// Waits until the ensemble must be read again.
    async fn until_stale(self) {
        tokio::select! {
            biased;
            _ = self.watch => {}
            () = self.session.disconnected() => {}
        }
    }
}

impl QueuedCall {
    fn fail(&self, err: Error) -> Pending<Reply> {
        self.request.report_failure(err.kind());
        Pending::ready(Err(err.with_op(self.request.op.name()).at(&self.request.path)))
    }
}

impl Gate {
    /// Passes on the reply that `reply_for` has for each waiting call, in order. The other calls keep waiting.
    fn release(&mut self, mut reply_for: impl FnMut(&QueuedCall) -> Option<Pending<Reply>>) {
        for call in self.waiting.take() {
            match reply_for(&call) {
                // The caller may have just dropped its future.
                Some(reply) => drop(call.sent.send(reply)),
                None => self.waiting.push(call),
            }
        }
    }

    /// Rejects the waiting calls up to the number `last`.
    fn reject(&mut self, last: u64, err: &Error) {
        self.release(|call| (call.number <= last).then(|| call.fail(err.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::Evidence::*;
    use super::Trust::*;

    #[test]
    fn no_survey_alone_makes_a_route_trusted() {
        for trust in [Waiting, Refused, Checking] {
            for evidence in [EnoughReplicas, LaterSeal, TooFewSoFar, TooFew] {
                assert_ne!(trust.after(evidence), Checked);
            }
            assert_eq!(trust.after(EnoughReplicas), Checking);
        }
    }

    #[test]
    fn only_a_later_seal_ends_the_trust_in_a_checked_route() {
        assert_eq!(Checked.after(TooFew), Checked);
        assert_eq!(Checked.after(LaterSeal), Waiting);
    }
}
