//! Starts a client's requests in order, and picks the link for each.
//!
//! Rule 2: a request starts when all earlier ones are answered, or were sent on the same link. So replies,
//! events and writes keep their order.

use std::sync::atomic::Ordering;

use bytes::{BufMut as _, Bytes};
use zkcells::Moment;
use zkcells_wire::server::watch_table::{Kinds, List, WatchLists};
use zkcells_wire::{ErrorCode, OpCode, Request, Response, raw};

use super::route::{SessionPurpose, WatchChange};
use super::{ClientStop, MainPortClient};
use crate::gateway::cache::{CacheReader, Part, ReadResult, WantedWatch};
use crate::gateway::options::GatewayRule;
use crate::gateway::record::ClientPosition;
use crate::gateway::shared_link::{SharedOutcome, SharedReply};

/// A longer request moves its client to a dedicated session, so that it does not delay other clients.
const MAX_SHARED_REQUEST: usize = 4096;

/// A multi-read with more reads moves its client to a dedicated session, because each read may return 1 MiB.
const MAX_SHARED_READS: usize = 16;

/// How many requests of one client may be in flight on a shared link. Only short replies are pipelined.
const MAX_FORWARDED: usize = 64;

/// How many reads of one client are fetched ahead.
const MAX_PREFETCHED: usize = 256;

pub(super) const TOO_MANY_WATCHES: &str = "it watches too many paths; raise --max-watches";

/// A request of the client, or a part of one.
pub(super) struct QueuedStep {
    pub(super) xid: i32,
    pub(super) arrived: Moment,
    /// The size of the request.
    pub(super) bytes: usize,
    pub(super) action: StepAction,
}

pub(super) enum StepAction {
    Request(Request),
    /// The reply is known already.
    Reply(Result<Response, ErrorCode>),
    /// The request has an unknown opcode.
    Unknown,
    /// The part of a `setWatches` for one route, with the header zxid that the client has seen.
    Watches(usize, Box<WatchLists>, ClientPosition),
    /// One watch to restore on the shared link of a route, with the cell's zxid that the client has seen.
    Watch(usize, List, String, i64),
}

/// The kinds of watches that a `checkWatches` or `removeWatches` asks about, and the kinds that it removes.
type Removal = Result<(Kinds, Kinds), ErrorCode>;

/// What a request needs of its route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    SharedLink,
    Session,
    /// A session with a record.
    Record,
}

impl StepAction {
    /// Returns the path, the part and the watch of a read that the cache can answer.
    fn cached_read(&self) -> Option<(&str, Part, WantedWatch)> {
        let wanted = |watch: &bool| if *watch { WantedWatch::Watch } else { WantedWatch::NoWatch };
        Some(match self {
            StepAction::Watch(_, list, path, since) => {
                (path, Part::Stat, WantedWatch::Restored(*list, *since))
            }
            StepAction::Request(Request::Exists { path, watch }) => {
                (path, Part::Stat, wanted(watch))
            }
            StepAction::Request(Request::GetData { path, watch }) => {
                (path, Part::Data, wanted(watch))
            }
            StepAction::Request(
                Request::GetChildren { path, watch } | Request::GetChildren2 { path, watch },
            ) => (path, Part::Children, wanted(watch)),
            _ => return None,
        })
    }
}

/// Whether `request` is a multi that only checks versions. Like `sync`, it makes the server catch up.
pub(super) fn only_checks(request: &Request) -> bool {
    matches!(request, Request::Multi { ops } if ops.0.iter().all(|op| op.op() == OpCode::Check))
}

/// Returns what `request`, whose size is `bytes`, needs of its route.
pub(super) fn need_of(request: &Request, bytes: usize) -> Need {
    match request {
        write if write.is_transaction() && !only_checks(write) => Need::Record,
        Request::AddWatch { .. } => Need::Session,
        Request::MultiRead { ops } if ops.0.len() > MAX_SHARED_READS => Need::Session,
        _ if bytes > MAX_SHARED_REQUEST => Need::Session,
        _ => Need::SharedLink,
    }
}

impl MainPortClient {
    /// Whether no request of the client is in flight.
    pub(super) fn is_idle(&self) -> bool {
        let session = self.routes.get(self.current).and_then(|route| route.session.as_ref());
        self.forwarded == 0
            && session.is_none_or(|it| it.awaited == 0 && !it.relay.is_unconfirmed())
    }

    pub(super) fn pop(&mut self) -> Option<QueuedStep> {
        let step = self.queue.pop_front()?;
        self.queued_bytes -= step.bytes;
        self.prefetched = self.prefetched.saturating_sub(1);
        if self.queue.is_empty() {
            self.queue.shrink_to(4);
        }
        Some(step)
    }

    /// Starts the next request. Returns `false` if there is none, or if it must wait.
    pub(super) async fn start_next(&mut self) -> Result<bool, ClientStop> {
        if self.is_backlogged() || self.queue.len() <= self.forwarded {
            return Ok(false);
        }
        let target = self.target();
        let is_idle = self.is_idle();
        let adds_watch = match self.queue.get(self.forwarded).map(|step| &step.action) {
            Some(StepAction::Request(request)) => WatchChange::of(request).adds(),
            _ => false,
        };
        let is_near_limit = adds_watch && self.watch_estimate >= self.core.options.max_watches;
        if is_near_limit && is_idle && !self.has_room_for_watches(1) {
            self.log_refusal(TOO_MANY_WATCHES);
            return self.fail(ErrorCode::THROTTLED_OP);
        }
        let may_overtake = self.forwarded == 0 && !self.keeps(GatewayRule::OneCellAtATime);
        let started = match target {
            _ if is_near_limit && !is_idle => return Ok(false),
            Some((index, need)) if self.is_ready(index, need) => {
                if !is_idle && index != self.current && !may_overtake {
                    return Ok(false);
                }
                self.current = index;
                self.start(index, is_idle)
            }
            _ if !is_idle => return Ok(false),
            Some((index, need)) => {
                let prepared = Box::pin(self.prepare(index, need)).await;
                return prepared.map(|()| true).or_else(|stop| self.on_stop(stop));
            }
            None => Box::pin(self.answer()).await.map(|()| true),
        };
        self.watch_estimate += usize::from(adds_watch && started == Ok(true));
        started.or_else(|stop| self.on_stop(stop))
    }

    /// Fails the first request if its cell is down. Other reasons close the connection.
    fn on_stop(&mut self, stop: ClientStop) -> Result<bool, ClientStop> {
        if stop != ClientStop::Unavailable {
            return Err(stop);
        }
        self.core.unsent.fetch_add(1, Ordering::Relaxed);
        self.log_refusal("a request was not sent, because its cell is down or full");
        // After `ConnectionLoss` on an open connection, Curator gives up its locks in all cells.
        self.fail(if self.home.is_some() { ErrorCode::SYSTEM } else { ErrorCode::CONNECTION_LOSS })
    }

    /// Answers the first request with `code`.
    fn fail(&mut self, code: ErrorCode) -> Result<bool, ClientStop> {
        self.audit_own_answer(&Err(code));
        match self.pop() {
            Some(QueuedStep {
                action: StepAction::Watches(index, ..) | StepAction::Watch(index, ..),
                ..
            }) => {
                self.route_mut(index).owes_watches = true;
                self.route(index).check_owed_watches()?;
            }
            Some(step) => self.reply(step.xid, &Err(code)),
            None => {}
        }
        Ok(true)
    }

    /// Returns the route of the next request and what it needs there; `None` if the gateway answers it.
    fn target(&mut self) -> Option<(usize, Need)> {
        // The queue is taken out of `self`, because finding a route may add a route.
        let queue = std::mem::take(&mut self.queue);
        let target = queue.get(self.forwarded).and_then(|step| match &step.action {
            StepAction::Request(request) => {
                Some((self.route_of(request)?, need_of(request, step.bytes)))
            }
            StepAction::Watches(index, lists, _) => {
                let is_plain = |(list, path): (List, &String)| {
                    !matches!(list, List::Persistent | List::Recursive)
                        && path.len() < MAX_SHARED_REQUEST
                };
                Some((
                    *index,
                    if lists.iter().all(is_plain) { Need::SharedLink } else { Need::Session },
                ))
            }
            StepAction::Watch(index, ..) => Some((*index, Need::SharedLink)),
            StepAction::Reply(_) | StepAction::Unknown => None,
        });
        self.queue = queue;
        target
    }

    /// Returns the route for `request`, if all of it belongs to one cell.
    fn route_of(&mut self, request: &Request) -> Option<usize> {
        match request {
            Request::GetEphemerals { .. } => None,
            Request::Multi { ops } | Request::MultiRead { ops } => {
                let first = self.locate(request.path().unwrap_or_default())?;
                let mount = self.route(first).mount();
                let is_inside =
                    |op: &Request| op.path().is_some_and(|path| mount.split(path).is_some());
                ops.0.iter().all(is_inside).then_some(first)
            }
            request => self.locate(request.path()?),
        }
    }

    /// Raises `need` if the client cannot use the shared link of a route at all.
    pub(super) fn least_need(&self, index: usize, need: Need) -> Need {
        let is_private =
            !self.credentials.is_empty() || self.route(index).upstream().is_enforcing();
        if is_private { need.max(Need::Session) } else { need }
    }

    pub(super) fn is_ready(&self, index: usize, need: Need) -> bool {
        let route = self.route(index);
        match &route.session {
            _ if route.owes_watches => false,
            Some(session) => session.has_record || need < Need::Record,
            None => route.is_entered && self.least_need(index, need) == Need::SharedLink,
        }
    }

    /// Starts the next request on a route that is ready for it.
    fn start(&mut self, index: usize, is_idle: bool) -> Result<bool, ClientStop> {
        let Some(step) = self.queue.get(self.forwarded) else { return Ok(false) };
        let route = self.route(index);
        let is_cached = step.action.cached_read().is_some();
        let removal = matches!(
            step.action,
            StepAction::Request(Request::CheckWatches { .. } | Request::RemoveWatches { .. })
        );
        let is_request = matches!(step.action, StepAction::Request(_));
        match &route.session {
            Some(_) if is_cached && !self.keeps(GatewayRule::OneRoute) && is_idle => {
                self.read(index)
            }
            Some(session) if session.relay.is_full() || self.forwarded > 0 => Ok(false),
            Some(_) if is_cached && !self.keeps(GatewayRule::OneRoute) => Ok(false),
            Some(_) if removal && route.mount().spellings() > 1 && !is_idle => Ok(false),
            Some(_) if removal => Ok(self.remove_one_spelling(index) || self.relay(index)?),
            Some(_) => self.relay(index),
            None if !is_cached && !removal && is_request => self.forward(index),
            None if self.forwarded > 0 => Ok(false),
            None if is_cached => self.read(index),
            None if removal => self.remove_shared_watch(index),
            None => self.restore_shared_watches(index),
        }
    }

    /// Sends the first request on a dedicated session.
    fn relay(&mut self, index: usize) -> Result<bool, ClientStop> {
        let now = self.now;
        let Some(QueuedStep { xid, action, .. }) = self.pop() else {
            return Ok(false);
        };
        match action {
            StepAction::Request(request) => {
                let purpose = SessionPurpose::Client(xid, WatchChange::of(&request));
                self.route_mut(index).send(request, purpose, now);
            }
            StepAction::Watches(_, lists, seen) => {
                let since = self.zxid_seen(index, seen);
                self.route_mut(index).set_watches(*lists, since, now);
            }
            StepAction::Watch(_, list, path, since) => {
                self.route_mut(index).set_watches([(list, path)].into_iter().collect(), since, now);
            }
            StepAction::Reply(_) | StepAction::Unknown => {}
        }
        Ok(true)
    }

    /// Returns the cell's zxid up to which the client has events; 0 unless it is the client's main cell.
    fn zxid_seen(&self, index: usize, seen: ClientPosition) -> i64 {
        let upstream = self.route(index).upstream();
        let is_unambiguous =
            self.core.upstreams().iter().filter(|it| it.tag == upstream.tag).count() == 1;
        let own = self.route(index).session.as_ref().map_or(0, |session| session.zxid);
        let newest = upstream.shared.zxid().map(|shared| shared.max(own));
        if is_unambiguous { seen.zxid_in(upstream.tag, newest) } else { 0 }
    }

    /// Replaces the first step with one step for each of its watches.
    fn restore_shared_watches(&mut self, index: usize) -> Result<bool, ClientStop> {
        if let Some(QueuedStep {
            xid, arrived, action: StepAction::Watches(_, lists, seen), ..
        }) = self.pop()
        {
            let since = self.zxid_seen(index, seen);
            for (list, path) in lists.into_paths().rev() {
                let action = StepAction::Watch(index, list, path, since);
                self.queue.push_front(QueuedStep { xid, arrived, bytes: 0, action });
            }
        }
        Ok(true)
    }

    /// Answers the first request from the cache, or starts a fetch of its node.
    fn read(&mut self, index: usize) -> Result<bool, ClientStop> {
        let read = self.queue.front().and_then(|step| step.action.cached_read());
        let Some((path, part, wanted)) = read else { return Ok(false) };
        let route = self.route(index);
        let waiter =
            (CacheReader { key: self.peer.key, spelling: route.mount().spelling(path) }, wanted);
        let node = (&*route.mount().to_server(path), part);
        match route.upstream().shared.read(&self.peer, waiter, node, (self.now, route.synced)) {
            SharedOutcome::Done(found) => {
                self.finish_read(found);
                Ok(true)
            }
            SharedOutcome::Sent => {
                self.forwarded = 1;
                self.prefetch(index);
                Ok(true)
            }
            SharedOutcome::MailFirst => self.take_mail(),
            SharedOutcome::Down => self.wait_for_link(index),
        }
    }

    /// Prefetches the nodes of the following reads, so that pipelined misses cost one round trip.
    fn prefetch(&mut self, index: usize) {
        let route = self.route(index);
        let start = self.prefetched.max(1);
        let ahead = self.queue.iter().take(MAX_PREFETCHED).skip(start).take_while(|step| {
            let Some((path, part, _)) = step.action.cached_read() else { return false };
            let mount = route.mount();
            let fresh = (self.now, route.synced);
            step.bytes <= MAX_SHARED_REQUEST
                && mount.split(path).is_some()
                && route.upstream().shared.prefetch(&mount.to_server(path), part, fresh)
        });
        self.prefetched = start + ahead.count();
    }

    /// Answers the first request, a read, with `found`.
    pub(super) fn finish_read(&mut self, found: ReadResult) {
        self.forwarded = 0;
        let Some(QueuedStep { xid, action: StepAction::Request(request), .. }) = self.pop() else {
            return;
        };
        let route = self.route(self.current);
        let is_config = request.path().is_some_and(|path| route.translation.is_config(path));
        self.position.advance(route.upstream().tag, found.zxid);
        let (mut body, mut stat) = match found.result {
            Ok(found) => found,
            Err(code) => return self.reply(xid, &Err(code)),
        };
        if is_config {
            stat.data_length = 0;
            if request.op() == OpCode::GetData {
                body = Bytes::from_static(&[0; 4]);
            }
        }
        let header = (xid, self.position.encode(), ErrorCode::OK);
        raw::put_reply_with(&mut self.socket.output, header, |to| {
            to.put_slice(&body);
            if request.op() != OpCode::GetChildren {
                raw::put_stat(to, &stat);
            }
        });
    }

    /// Sends the next request on the shared link. It stays in the queue, to be sent again if the link breaks.
    fn forward(&mut self, index: usize) -> Result<bool, ClientStop> {
        let mut steps = self.queue.iter().take(self.forwarded + 1);
        let Some(QueuedStep { xid, action: StepAction::Request(request), .. }) = steps.next_back()
        else {
            return Ok(false);
        };
        let has_long_reply = |step: &QueuedStep| match &step.action {
            StepAction::Request(Request::MultiRead { .. } | Request::GetAcl { .. }) => true,
            action => action.cached_read().is_some(),
        };
        if self.forwarded >= MAX_FORWARDED || steps.next_back().is_some_and(has_long_reply) {
            return Ok(false);
        }
        if let (Request::Sync { path }, false, 0) =
            (request, self.keeps(GatewayRule::ReadWhenFirst), self.forwarded)
        {
            let xid = *xid;
            let reply = Ok(Response::Sync { path: path.clone() });
            self.reply(xid, &reply);
            return Ok(self.pop().is_some());
        }
        let mut request = request.clone();
        self.route_mut(index).translation.outbound(&mut request);
        match self.route(index).upstream().shared.forward(&self.peer, &request) {
            SharedOutcome::Sent => {
                self.forwarded += 1;
                Ok(true)
            }
            SharedOutcome::MailFirst => self.take_mail(),
            SharedOutcome::Down if self.forwarded > 0 => Ok(false),
            SharedOutcome::Down => self.wait_for_link(index),
        }
    }

    /// Answers the first request, which was forwarded.
    pub(super) fn finish_forwarded(&mut self, SharedReply { reply, number }: &SharedReply) {
        self.forwarded = self.forwarded.saturating_sub(1);
        let Some(QueuedStep { xid, action: StepAction::Request(mut request), .. }) = self.pop()
        else {
            return;
        };
        let Some(route) = self.routes.get_mut(self.current) else { return };
        if matches!(request, Request::Sync { .. } | Request::Multi { .. }) {
            route.synced = *number;
        }
        let paths = route.translation.outbound(&mut request);
        self.position.advance(route.upstream().tag, reply.zxid);
        let header = (xid, self.position.encode());
        route.translation.put_reply(&mut self.socket.output, header, (request.op(), &paths), reply);
    }

    /// Returns until when the first request waits for a cell that is down.
    ///
    /// That is T/3 from its arrival or from the start of the outage. So the requests of a client wait
    /// together, and fail at once during a long outage.
    pub(super) fn patience(&self, index: usize) -> Moment {
        let arrived = self.queue.front().map_or(self.now, |step| step.arrived);
        let down_since = self.route(index).upstream().shared.status().down_since();
        down_since.map_or(self.now, |since| since.min(arrived)).plus(self.timeout / 3)
    }

    fn wait_for_link(&mut self, index: usize) -> Result<bool, ClientStop> {
        let deadline = self.patience(index);
        if deadline <= self.now {
            return Err(ClientStop::Unavailable);
        }
        self.give_up_at = Some(deadline);
        Ok(false)
    }

    /// Returns the xid, the path and the kinds of the first request, a `checkWatches` or `removeWatches`.
    fn removal(&self) -> Option<(i32, &str, Removal)> {
        let QueuedStep { xid, action: StepAction::Request(request), .. } = self.queue.front()?
        else {
            return None;
        };
        Some((*xid, request.path()?, self.kinds_of(request)?))
    }

    /// Returns the kinds of watches in `request`, if it is a `checkWatches` or `removeWatches`.
    pub(super) fn kinds_of(&self, request: &Request) -> Option<Removal> {
        let kinds = |kind: &i32| Kinds::of(*kind, self.core.options.version >= [3, 9, 0]);
        match request {
            Request::CheckWatches { kind, .. } => {
                Some(kinds(kind).map(|kinds| (kinds, Kinds::NONE)))
            }
            Request::RemoveWatches { kind, .. } => Some(kinds(kind).map(|kinds| (kinds, kinds))),
            _ => None,
        }
    }

    /// Answers the first request, a `checkWatches` or `removeWatches`. Neither reply has a body.
    fn finish_removal(&mut self, xid: i32, has_watch: Result<bool, ErrorCode>) {
        let found = has_watch.and_then(|has| has.then_some(()).ok_or(ErrorCode::NO_WATCHER));
        self.pop();
        self.reply(xid, &found.map(|()| Response::CheckWatches {}));
    }

    fn remove_shared_watch(&mut self, index: usize) -> Result<bool, ClientStop> {
        let Some((xid, path, kinds)) = self.removal() else { return Ok(false) };
        let route = self.route(index);
        let reader = CacheReader { key: self.peer.key, spelling: route.mount().spelling(path) };
        let path = route.mount().to_server(path);
        let has_watch = kinds.map(|(kinds, remove)| {
            route
                .upstream()
                .shared
                .with_cache(|cache| cache.has_watch(reader, &path, kinds, remove))
        });
        // A watch that has fired is gone, and its event comes first.
        self.take_mail()?;
        self.finish_removal(xid, has_watch);
        Ok(true)
    }

    /// Answers a `checkWatches` or `removeWatches` if the server's watch also serves the cell's other spelling.
    fn remove_one_spelling(&mut self, index: usize) -> bool {
        let Some((xid, path, Ok((kinds, remove)))) = self.removal() else { return false };
        let path = path.to_string();
        let mount = self.route(index).translation.mount.clone();
        let other = mount.to_client(1 - mount.spelling(&path), &mount.to_server(&path));
        let other = other.filter(|_| mount.spellings() > 1);
        let Some(session) = &mut self.route_mut(index).session else { return false };
        if !other.is_some_and(|other| session.watches.has(0, &other, kinds)) {
            return false;
        }
        let has_watch = session.watches.has(0, &path, kinds);
        session.watches.remove(0, &path, remove);
        self.finish_removal(xid, Ok(has_watch));
        true
    }
}
