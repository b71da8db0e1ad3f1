//! Takes a call from its caller to the client crate, or fails it on the way. Also sends the driver's own requests.
//!
//! *Bulk reads*, such as scans, wait until their replies fit a memory budget; see `Reads`. All other calls are
//! *single* calls, which leave in FIFO order. `seq` is a call's position in the queue.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use zkcells_wire::rules::is_gateway_session;

use super::state::calls::SendTurn;
use super::state::ephemerals::EphemeralRoom;
use super::state::merge::merge;
use super::{Driver, Signal, callback};
use crate::conn::zk::client::{ClientHandle, ServerReply, Transport};
use crate::conn::zk::queue::Job;
use crate::conn::zk::read_limits::Load;
use crate::conn::zk::read_many::without_repeats;
use crate::conn::zk::watches::{MAX_WATCHED_BYTES, MAX_WATCHES, OneShotId};
use crate::model::origin::Origin;
use crate::model::{
    ErrorKind, GIVE_UP_AFTER, Hosts, LeaveWatch, Moment, Op, Reply, Request, Result, WatchKind,
    ZkPath, largest_request,
};

impl Driver {
    /// Queues a new call, unless it can complete without a connection.
    pub(super) fn accept(&mut self, mut job: Box<Job>) {
        if self.closing.has_started() {
            job.refuse();
        } else if let Err(err) = job.request.check_session(self.sessions.id()) {
            job.respond(Err(err));
        } else if let Some(lease) = self.local_lease(&job.request) {
            job.respond(Ok(lease));
        } else if job.request.bulk.fails_fast
            // Only during the short pause is the last refusal recent. Otherwise the next dial decides.
            && self.link.is_pausing()
            && self.dials.has_refused_for(GIVE_UP_AFTER, Moment::now())
        {
            self.fail_unsent(job);
        } else {
            if job.request.origin == Origin::Direct && self.link.transport().is_none() {
                self.dials.suspend_backoff();
            }
            job.detect_release(|path| self.ephemerals.contains(path));
            self.calls.push(job);
        }
    }

    /// Sends queued calls. Dials if they need a connection.
    pub(super) fn send(&mut self) {
        if self.link.is_moving() && !self.try_switch_servers() {
            return;
        }
        // Only a server can resolve lost replies, and everything else waits for that.
        if self.calls.has_unresolved() && self.link.is_idle() {
            return self.dial();
        }
        self.restore_one_shots();
        while !self.own_requests.is_restoring()
            && !self.ephemerals.is_listing()
            && !self.link.is_unhealthy()
        {
            let now = Moment::now();
            match self.calls.next_turn(now) {
                SendTurn::Now if self.link.is_idle() => return self.dial(),
                SendTurn::Now => {}
                SendTurn::At(later) => return self.timer.schedule(later),
                SendTurn::NotYet => return,
            }
            let Some(client) = self.link.client().cloned() else { return };
            let single = self.calls.first_single(now);
            match self.reads.next(&self.calls, single, now)[..] {
                [] => {
                    if let Some(deadline) = self.reads.merge_deadline(&self.calls, now) {
                        self.timer.schedule(deadline);
                    }
                    return;
                }
                [(seq, load)] => self.start(&client, seq, load, now),
                ref merged => self.start_merged(&client, merged, now),
            }
        }
    }

    /// Removes the unsent call `seq`. Returns it if it still needs the server.
    fn take_unsent(&mut self, seq: u64, now: Moment) -> Option<Box<Job>> {
        let mut job = self.calls.take_unsent(seq)?;
        job.state.slot = None;
        if job.is_withdrawn() {
            return None;
        }
        if self.calls.postpone_deadline(&mut job, now) <= now {
            self.fail_unsent(job);
            return None;
        }
        let refusal = job.check_sendable(self.sessions.id()).err().map(Err);
        if let Some(result) = refusal.or_else(|| self.local_reply(&job.request)) {
            job.respond(result);
            return None;
        }
        if let Some(provenance) = &job.request.route.provenance {
            if self.options.accepts_stale_reads {
                // A read server makes its sessions read-only when its cell fails. What it has shown must outlast that.
                provenance.add(self.sessions.until_next_writable());
            } else if let Some(session) = self.sessions.current() {
                provenance.add_session(session.clone());
            }
        }
        Some(job)
    }

    /// Sends the call `seq`, if it is within the session's limits. It counts as `load`.
    fn start(&mut self, client: &ClientHandle, seq: u64, load: Load, now: Moment) {
        let Some(job) = self.take_unsent(seq, now) else { return };
        let request = job.request.clone();
        let Some(mut job) = self.reserve_ephemerals(seq, job) else { return };
        job.state.watched = match self.reserve_watch(seq, &request) {
            Ok(watched) => watched,
            Err(err) => return job.respond(Err(err)),
        };
        self.timer.schedule(request.deadline());
        let on_reply = move |result| Signal::Replied { seq, sent: now, result };
        job.sending(self.sessions.id());
        let reply = if let Some(parts) = self.reads.parts(&request) {
            client.send_parts(parts).map(on_reply).boxed()
        } else {
            client.send(request.clone(), job.state.watched, on_reply)
        };
        // The reply may be ready at once, so the call must be in flight before its task starts.
        self.calls.sent(seq, job, load, now);
        self.await_reply(reply, now);
        // Before 3.9, a recursive watch replaces the child watch on its path.
        if matches!(request.op, Op::WatchTree) {
            self.restore_one_shot(OneShotId::new(&request.path, WatchKind::Children));
        }
    }

    /// Sends the unsent `calls`, which are plain reads, as one multi-read.
    fn start_merged(&mut self, client: &ClientHandle, calls: &[(u64, Load)], now: Moment) {
        let mut merged = Vec::with_capacity(calls.len());
        let mut reads = Vec::with_capacity(calls.len());
        for &(seq, mut load) in calls {
            let Some(job) = self.take_unsent(seq, now) else { continue };
            merge(&job.request, &mut reads);
            // The calls share one request, so only the first counts it.
            load.requests = usize::from(merged.is_empty());
            self.timer.schedule(job.request.deadline());
            self.calls.sent(seq, job, load, now);
            merged.push(seq);
        }
        let Some(path) = reads.first().map(|read| read.path().clone()) else { return };
        let (positions, reads) = without_repeats(reads);
        let request = Arc::new(Request::new(Op::ReadMany(reads), path));
        let on_reply = move |result| {
            callback(move |driver| driver.on_merged_reply(&merged, &positions, now, result))
        };
        let watched = false;
        self.await_reply(client.send(request, watched, on_reply), now);
    }

    fn await_reply(&mut self, reply: BoxFuture<'static, Signal>, now: Moment) {
        self.postpone_keep_alive(now);
        self.expect_reply();
        self.start_task(reply);
    }

    /// The reply to a request that needs no server.
    fn local_reply(&mut self, request: &Request) -> Option<Result<Reply>> {
        if let Err(err) = self.sessions.check(request) {
            return Some(Err(err));
        }
        match request.op {
            Op::Session => Some(Ok(Reply::Session(self.sessions.current()?.clone()))),
            Op::Namespace if is_gateway_session(self.sessions.current()?.id()) => {
                // A read port does not tell its clients which cell is local.
                Some(Ok(Reply::with_cells(&request.path, None)))
            }
            Op::Namespace => Some(Ok(Reply::NO_CELLS)),
            _ => self.local_lease(request).map(Ok),
        }
    }

    /// Reserves space for the ephemeral nodes of `job`, and returns it if it may be sent now.
    ///
    /// Otherwise the call fails, or waits until the server has listed the nodes that still exist.
    fn reserve_ephemerals(&mut self, seq: u64, mut job: Box<Job>) -> Option<Box<Job>> {
        let limit = largest_request(self.options.max_request);
        match self.ephemerals.reserve(seq, &job.request, limit) {
            EphemeralRoom::Reserved => return Some(job),
            EphemeralRoom::Full => {
                let why = format!(
                    "the paths of a session's ephemeral nodes are limited to {limit} bytes; use more \
                     sessions, or raise jute.maxbuffer on all servers and max_request here"
                );
                job.fail(ErrorKind::TooLarge, why);
            }
            EphemeralRoom::Unknown => {
                self.ephemerals.start_listing(self.calls.last_seq());
                self.calls.put_back(seq, job);
                self.send_internal(Op::Ephemerals, ZkPath::root(), |driver, result| {
                    match result.map(|result| result.reply) {
                        Ok(Reply::Paths(paths)) => driver.ephemerals.listed(Some(paths)),
                        _ => driver.ephemerals.listed(None),
                    }
                });
            }
        }
        None
    }

    /// Reserves space for the watch of `request`. Returns whether the server must set the watch.
    fn reserve_watch(&mut self, seq: u64, request: &Request) -> Result<bool> {
        let path = &request.path;
        if matches!(request.op, Op::WatchTree) {
            self.watches.tree_requested(path);
        }
        let Some(watch_kind) = request.op.watch_kind() else { return Ok(false) };
        let id = OneShotId::new(path, watch_kind);
        if self.watches.reserve(&id) {
            // A recursive watch that feeds this watch its events replaces the watch on the server.
            let is_fed = self.watches.is_fed(&id);
            if is_fed {
                self.watches.feed_requested(path, seq);
            }
            return Ok(!is_fed);
        }
        Err(request.error(ErrorKind::TooManyWatches).with_detail(format!(
            "a session is limited to {MAX_WATCHES} watches and {} MiB of watched paths; use a tree watch",
            MAX_WATCHED_BYTES >> 20
        )))
    }

    /// Sends a request of the driver itself, and passes the reply or the error to `handler`.
    ///
    /// `handler` is not called if the link is not up, or if `disconnected` drops the pending request first.
    pub(super) fn send_internal(
        &mut self,
        op: Op,
        path: ZkPath,
        handler: impl FnOnce(&mut Driver, Result<ServerReply>) + Send + 'static,
    ) {
        // `Link::client` is not used here: a client that has just lost its connection must give `handler`
        // an error.
        let Some(Transport { client, .. }) = self.link.transport() else { return };

        let on_reply = move |result| {
            callback(move |driver| {
                driver.own_requests.replied();
                driver.silence.replied();
                handler(driver, result);
            })
        };
        let task = client.clone().send_until_admitted(Request::new(op, path)).map(on_reply).boxed();
        self.own_requests.sent();
        self.expect_reply();
        self.start_task(task);
    }

    /// Puts a call back into the queue, at its old position.
    pub(super) fn requeue(&mut self, seq: u64, mut job: Box<Job>) {
        if job.is_withdrawn() {
            return;
        }
        if self.closing.has_started() {
            return job.refuse();
        }
        self.report.retried(&job.request);
        job.state.first_lost.get_or_insert_with(Moment::now);
        self.calls.put_back(seq, job);
    }

    /// Sends a request at least four times per session timeout while replies are pending or a subtree is watched.
    ///
    /// The client crate sends no ping while a ping is outstanding. While a large reply arrives
    /// over a slow link, that can take longer than the session timeout. It also hides the replies to its pings,
    /// which views and caches would need to know their age.
    pub(super) fn keep_alive(&mut self) {
        let Some(due) = self.own_requests.keep_alive_due() else { return };
        if self.calls.first_in_flight().is_none() && !self.watches.has_any_tree() {
            return;
        }
        if !due.is_past() {
            return self.timer.schedule(due);
        }
        let now = Moment::now();
        self.postpone_keep_alive(now);
        self.send_internal(Op::Exists(LeaveWatch::No), ZkPath::root(), move |driver, result| {
            driver.record_contact(now, &result);
        });
    }

    pub(super) fn postpone_keep_alive(&mut self, now: Moment) {
        if let Some(session) = self.sessions.current() {
            let due = self.own_requests.postpone_keep_alive(now, session.timeout());
            self.timer.schedule(due);
        }
    }

    /// Fails the calls whose deadlines have passed.
    pub(super) fn fail_overdue(&mut self) {
        while let Some(job) = self.calls.pop_overdue() {
            self.fail_unsent(job);
        }
        if let Some(next) =
            self.calls.time_out_pending(Moment::now(), || no_reply(self.dials.hosts()))
        {
            self.timer.schedule(next);
        }
        if self.calls.first_in_flight().is_some_and(|job| job.request.deadline().is_past()) {
            self.reads.timed_out();
        }
    }

    /// Fails a call that waits to be sent, with the reason for the wait.
    pub(super) fn fail_unsent(&self, mut job: Box<Job>) {
        let hosts = self.dials.hosts();
        if job.state.was_ignored {
            return job.fail_without_reply(no_reply(hosts));
        }
        if let Some((kind, why)) = self.dials.explain_failure() {
            return job.fail(kind, why);
        }
        let why = if self.calls.is_throttled() {
            "throttled requests until the deadline; reduce its load, or try again later"
        } else if job.state.refusals > 1 {
            "failed each attempt; if it is a gateway, the cell is down or its name is misspelled"
        } else if self.own_requests.is_restoring() {
            "was still restoring this session's watches at the deadline; try again, or use fewer watches"
        } else {
            "did not accept the request by the deadline; check that the servers are up"
        };
        job.fail(ErrorKind::NotSent, format!("{hosts} {why}"));
    }
}

fn no_reply(hosts: &Hosts) -> String {
    format!("{hosts} did not reply by the deadline")
}
