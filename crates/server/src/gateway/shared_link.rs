//! The shared link of a cell: one anonymous session that only reads, with a cache that behaves like a follower.
//!
//! Everything happens under one lock and in the order of the link's frames. So a client's mail has an event
//! after the result that set the watch, and before any result that shows the change.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use zkcells::unstable::Backoff;
use zkcells::{EventKind, Moment};
use zkcells_wire::raw::RawReply;
use zkcells_wire::server::watch_table::{Kinds, List};
use zkcells_wire::{ErrorCode, Request, raw};

use super::cache::{CacheReader, Freshness, LinkCache, Part, ReadResult, WantedWatch};
use super::cell::GatewaySettings;
use super::link::{MAX_REPLY, ServerLink, next_xid};
use super::metrics::CacheCounts;
use super::options::GatewayRule;
use super::peer::{Mail, Peer};

/// How long the link may be idle before it is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long the server may send nothing while a reply is due. Then the link counts as broken.
const MAX_SILENCE: Duration = Duration::from_secs(3);

/// With this many requests in flight, nothing is prefetched.
const MAX_AHEAD: usize = 2048;

/// With this many requests in flight, refreshes of watched nodes wait, so that clients go first.
const MAX_REFRESHING: usize = 512;

/// How many watched nodes are refreshed per second, so that idle watches cannot overload a server.
const REFRESH_RATE: u32 = 2000;

/// The shortest time between two reads of a watched node, whatever the ACL bound is.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a shared link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The first attempt to connect has not finished.
    Starting,
    /// A new link sets the clients' watches again. Reads wait, because they could show changes before their events.
    Restoring,
    Up,
    /// The cell is up, but rejects anonymous sessions.
    Enforcing,
    /// The link has broken, and the cache is as it was then.
    Stale,
    Down,
}

/// The phase, and when the cell was last known to be up.
#[derive(Clone, Copy, Debug)]
pub(super) struct SharedLinkStatus {
    pub(super) phase: Phase,
    since: Moment,
}

impl SharedLinkStatus {
    /// Returns when the cell became unavailable, or `None` if it is available.
    pub(super) fn down_since(self) -> Option<Moment> {
        (!matches!(self.phase, Phase::Up | Phase::Enforcing)).then_some(self.since)
    }
}

/// A reply on the shared link.
pub(super) struct SharedReply {
    pub(super) reply: RawReply,
    /// How many replies the link has received, this one included.
    pub(super) number: u64,
}

/// What became of a client's request.
pub(super) enum SharedOutcome<T> {
    Done(T),
    /// The result will come as mail.
    Sent,
    /// The client must take its mail first.
    MailFirst,
    /// The link is down.
    Down,
}

/// Who gets a reply.
enum SharedPurpose {
    Nobody,
    /// The clients' watches on a new link.
    Watches,
    ChildWatch(Arc<str>),
    DataWatch(Arc<str>),
    Fetch(Arc<str>, Part),
    /// An `exists` that shows whether a watched node has changed without an event.
    Renewal(Arc<str>),
    Client(i64),
    Caller(oneshot::Sender<SharedReply>),
}

/// The shared link of one cell, across reconnects.
pub(super) struct SharedLink {
    state: Mutex<SharedLinkState>,
    /// Changes only while `state` is locked.
    status: watch::Sender<SharedLinkStatus>,
    /// Wakes the task that owns the socket.
    waker: AtomicWaker,
    settings: Arc<GatewaySettings>,
}

struct SharedLinkState {
    cache: LinkCache,
    counts: CacheCounts,
    output: BytesMut,
    in_flight: VecDeque<(i32, SharedPurpose)>,
    last_xid: i32,
    /// Rule 8: events wait for the next reply, which comes after all events of their transaction.
    staged: Vec<(Arc<str>, EventKind, i64)>,
    to_refresh: Vec<Arc<str>>,
    /// How many of them may be read before the next tick.
    refreshes_left: u32,
    /// The cache and the clients' mail are as of this zxid.
    zxid: i64,
    /// The zxid of the last reply. It is ahead of `zxid` while watches are restored.
    newest: i64,
    replies: u64,
    /// Since when the server has sent nothing although a reply is due.
    asked: Option<Moment>,
    is_retired: bool,
}

impl SharedLinkState {
    fn send(&mut self, request: &Request, purpose: SharedPurpose) {
        let xid = next_xid(&mut self.last_xid, request.op());
        raw::put_request(&mut self.output, xid, request);
        self.in_flight.push_back((xid, purpose));
    }

    fn evict(&mut self, path: &str) {
        if self.cache.evict(path) {
            self.send(
                &Request::RemoveWatches { path: path.into(), kind: 3 },
                SharedPurpose::Nobody,
            );
        }
    }
}

impl SharedLink {
    pub(super) fn new(settings: Arc<GatewaySettings>) -> Self {
        let state = SharedLinkState {
            cache: LinkCache::new(settings.cached_bytes.clone()),
            counts: CacheCounts::default(),
            output: BytesMut::new(),
            in_flight: VecDeque::new(),
            last_xid: 0,
            staged: Vec::new(),
            to_refresh: Vec::new(),
            refreshes_left: 0,
            zxid: 0,
            newest: 0,
            replies: 0,
            asked: None,
            is_retired: false,
        };
        let status =
            watch::Sender::new(SharedLinkStatus { phase: Phase::Starting, since: Moment::now() });
        SharedLink { state: Mutex::new(state), status, waker: AtomicWaker::new(), settings }
    }

    pub(super) fn with_cache<T>(&self, action: impl FnOnce(&mut LinkCache) -> T) -> T {
        action(&mut self.state.lock().cache)
    }

    pub(super) fn counts(&self) -> CacheCounts {
        self.state.lock().counts
    }

    pub(super) fn status(&self) -> SharedLinkStatus {
        let status = *self.status.borrow();
        match status.phase {
            Phase::Stale if status.since.plus(self.settings.cache.max_stale()).is_past() => {
                SharedLinkStatus { phase: Phase::Down, ..status }
            }
            _ => status,
        }
    }

    /// Waits until `accept` is true for the phase. Returns `None` at the deadline.
    async fn until(&self, deadline: Moment, accept: fn(Phase) -> bool) -> Option<Phase> {
        let mut status = self.status.subscribe();
        let reached = timeout(deadline.remaining(), status.wait_for(|status| accept(status.phase)));
        Some(reached.await.ok()?.ok()?.phase)
    }

    /// Returns how long the server has sent nothing although a reply is due.
    pub(super) fn silence(&self) -> Duration {
        self.state.lock().asked.map(Moment::elapsed).unwrap_or_default()
    }

    /// Returns the cell's newest zxid that the link has seen.
    pub(super) fn zxid(&self) -> Option<i64> {
        Some(self.state.lock().newest).filter(|_| self.status().phase != Phase::Enforcing)
    }

    pub(super) fn subscribe(&self, peer: &Arc<Peer>, route: usize) {
        let mut state = self.state.lock();
        state.cache.subscribe(peer, route);
        if state.is_retired {
            peer.cut();
        }
    }

    /// Disconnects all clients of the cell, now and later.
    pub(super) fn retire(&self) {
        let mut state = self.state.lock();
        state.is_retired = true;
        state.in_flight.clear();
        state.cache.cut_all();
        self.set_status(&state, Phase::Down, Moment::now());
    }

    /// Takes the watches of a client that moves to its own link, and the zxid up to which it has their events.
    pub(super) fn detach(&self, key: i64) -> (Vec<(usize, List, Arc<str>)>, i64) {
        let mut state = self.state.lock();
        (state.cache.detach(key), state.zxid)
    }

    /// Rule 7: answers the first read in a client's queue from the cache as it is now, and registers its watch.
    pub(super) fn read(
        &self,
        peer: &Peer,
        waiter: (CacheReader, WantedWatch),
        (path, part): (&str, Part),
        (now, after_reply): (Moment, u64),
    ) -> SharedOutcome<ReadResult> {
        let mut state = self.state.lock();
        if peer.has_mail() {
            return SharedOutcome::MailFirst;
        }
        let SharedLinkStatus { phase, since } = self.status();
        let as_of = match phase {
            Phase::Up => now,
            Phase::Stale => since,
            _ => return SharedOutcome::Down,
        };
        let fresh = Freshness { after: as_of.minus(self.settings.cache.acl_bound()), after_reply };
        if let Some(result) = state.cache.get(path, part, fresh) {
            state.cache.watch(waiter, (path, part), &result);
            state.counts.add_hit();
            state.counts.stale += u64::from(phase == Phase::Stale);
            return SharedOutcome::Done(ReadResult { zxid: state.zxid, result });
        }
        if phase != Phase::Up {
            return SharedOutcome::Down;
        }
        state.counts.add_miss();
        self.fetch(&mut state, path, part, Some(waiter));
        SharedOutcome::Sent
    }

    /// Fetches a node that a client will read soon. Returns `false` if the link is too busy for that.
    pub(super) fn prefetch(
        &self,
        path: &str,
        part: Part,
        (now, after_reply): (Moment, u64),
    ) -> bool {
        let mut state = self.state.lock();
        let bound = self.settings.cache.acl_bound();
        if self.status().phase != Phase::Up || state.in_flight.len() >= MAX_AHEAD || bound.is_zero()
        {
            return false;
        }
        if state.cache.get(path, part, Freshness { after: now.minus(bound), after_reply }).is_none()
        {
            state.counts.add_prefetch();
            self.fetch(&mut state, path, part, None);
        }
        true
    }

    fn fetch(
        &self,
        state: &mut SharedLinkState,
        path: &str,
        part: Part,
        waiter: Option<(CacheReader, WantedWatch)>,
    ) {
        let Some(key) = state.cache.begin_fetch(path, part, waiter) else { return };
        let path = || path.to_string();
        let watch = true;
        // A stat changes with the children, too. This sets a child watch without transferring their list.
        let child =
            if self.settings.keeps(GatewayRule::BackedByWatches) { vec![path()] } else { vec![] };
        let arm =
            Request::SetWatches { relative_zxid: i64::MAX, data: vec![], exist: vec![], child };
        state.send(&arm, SharedPurpose::ChildWatch(key.clone()));
        let exists = Request::Exists { path: path(), watch };
        let read = match part {
            Part::Stat => exists.clone(),
            Part::Data => Request::GetData { path: path(), watch },
            Part::Children => Request::GetChildren2 { path: path(), watch },
        };
        if part != Part::Stat {
            // Only `exists` leaves a watch on a missing node.
            state.send(&exists, SharedPurpose::DataWatch(key.clone()));
        }
        state.send(&read, SharedPurpose::Fetch(key, part));
        self.waker.wake();
    }

    /// Sends a client's request that the cache cannot answer.
    pub(super) fn forward(
        &self,
        peer: &Peer,
        request: &Request,
    ) -> SharedOutcome<std::convert::Infallible> {
        let mut state = self.state.lock();
        if peer.has_mail() {
            return SharedOutcome::MailFirst;
        }
        if self.status().phase != Phase::Up {
            return SharedOutcome::Down;
        }
        state.send(request, SharedPurpose::Client(peer.key));
        self.waker.wake();
        SharedOutcome::Sent
    }

    /// Sends `requests`, resends them if the link breaks or one is throttled, and returns the last reply.
    ///
    /// Returns `None` if the link is down at the deadline, or if the cell enforces authentication.
    pub(super) async fn call(&self, requests: &[Request], deadline: Moment) -> Option<SharedReply> {
        let mut pauses = Backoff::THROTTLED;
        let give_up = deadline.max(Moment::after(MAX_SILENCE));
        loop {
            let is_settled = |phase| matches!(phase, Phase::Up | Phase::Enforcing);
            self.until(deadline, is_settled).await.filter(|phase| *phase == Phase::Up)?;
            let mut replies = Vec::new();
            {
                let mut state = self.state.lock();
                if self.status().phase != Phase::Up {
                    continue;
                }
                for request in requests {
                    let (sender, reply) = oneshot::channel();
                    state.send(request, SharedPurpose::Caller(sender));
                    replies.push(reply);
                }
                self.waker.wake();
            }
            let Ok(mut replies) = futures::future::try_join_all(replies).await else { continue };
            if replies.iter().all(|it| it.reply.code != ErrorCode::THROTTLED_OP) {
                return replies.pop();
            }
            if give_up.is_past() {
                return None;
            }
            sleep(pauses.next_delay()).await;
        }
    }

    /// Evicts the oldest entries until `is_enough`. Returns whether any entry was evicted.
    pub(super) fn evict_until(&self, is_enough: impl Fn() -> bool) -> bool {
        let mut state = self.state.lock();
        let mut has_evicted = false;
        while let Some(path) = state.cache.oldest().filter(|_| !is_enough()) {
            state.evict(&path);
            has_evicted = true;
        }
        self.waker.wake();
        has_evicted
    }

    fn set_status(&self, state: &SharedLinkState, phase: Phase, since: Moment) {
        if self.status.send_replace(SharedLinkStatus { phase, since }).phase != phase {
            state.cache.announce_link_change();
        }
    }

    /// Notes that no link could be opened.
    pub(super) fn set_down(&self) {
        let state = self.state.lock();
        let status = self.status();
        let phase = if status.phase == Phase::Stale { Phase::Stale } else { Phase::Down };
        self.set_status(&state, phase, status.down_since().unwrap_or_else(Moment::now));
    }

    /// Notes that the cell rejects anonymous sessions. Clients with watches here must reconnect.
    pub(super) fn set_enforcing(&self) {
        let mut state = self.state.lock();
        if state.cache.clear().iter().next().is_some() {
            state.cache.cut_all();
        }
        self.set_status(&state, Phase::Enforcing, Moment::now());
    }

    /// Serves clients through `link`, whose server has reached `zxid`, until it breaks or `leave` is ready.
    /// Returns the reason.
    pub(super) async fn serve(
        &self,
        mut link: ServerLink,
        zxid: i64,
        leave: impl Future<Output = ()>,
    ) -> io::Error {
        {
            let mut state = self.state.lock();
            if zxid < state.zxid {
                // The cell's data was wiped or restored.
                state.cache.cut_all();
                state.zxid = zxid;
            }
            state.output.clear();
            state.in_flight.clear();
            state.to_refresh.clear();
            state.newest = zxid;
            for request in state.cache.clear().into_requests(state.zxid) {
                state.send(&request, SharedPurpose::Watches);
            }
            let since = self.status().down_since().unwrap_or_else(Moment::now);
            self.set_status(&state, Phase::Restoring, since);
        }
        let mut heard = Moment::now();
        let err = tokio::select! {
            Err(err) = self.exchange(&mut link, &mut heard) => err,
            () = leave => io::Error::other("its server is silent, and another one is not"),
        };
        let mut state = self.state.lock();
        state.asked = None;
        state.in_flight.clear();
        state.staged.clear();
        match self.status().down_since() {
            None => self.set_status(&state, Phase::Stale, heard),
            Some(since) => self.set_status(&state, Phase::Down, since),
        }
        err
    }

    async fn exchange(
        &self,
        link: &mut ServerLink,
        heard: &mut Moment,
    ) -> io::Result<std::convert::Infallible> {
        let bound = self.settings.cache.acl_bound();
        let ping_interval = PING_INTERVAL.min(link.timeout() / 4);
        let mut ticks = interval((bound / 4).min(ping_interval / 2).max(MIN_REFRESH_INTERVAL / 4));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let socket = &mut link.socket;
        poll_fn(|cx| {
            loop {
                self.waker.register(cx.waker());
                let has_read = socket.poll_fill(cx)?.is_ready();
                let is_tick = ticks.poll_tick(cx).is_ready();
                let mut state = self.state.lock();
                if has_read {
                    *heard = Moment::now();
                    state.asked = None;
                }
                while let Some(payload) = socket.next_reply(MAX_REPLY, ErrorCode::MARSHALLING)? {
                    self.receive(&mut state, payload)?;
                }
                if is_tick {
                    if state.asked.is_some_and(|asked| asked.elapsed() > MAX_SILENCE) {
                        return Poll::Ready(Err(io::Error::other(
                            "the server has stopped replying",
                        )));
                    }
                    self.sweep(&mut state);
                    let allowed = (ticks.period() * REFRESH_RATE).as_secs();
                    state.refreshes_left = allowed.try_into().unwrap_or(REFRESH_RATE);
                }
                self.refresh(&mut state);
                let is_idle = is_tick && heard.elapsed() >= ping_interval;
                if state.in_flight.is_empty() && (is_idle || !state.staged.is_empty()) {
                    state.send(&Request::Ping {}, SharedPurpose::Nobody);
                }
                if !state.in_flight.is_empty() {
                    state.asked.get_or_insert_with(Moment::now);
                }
                socket.output.unsplit(std::mem::take(&mut state.output));
                drop(state);
                socket.write_all(cx)?;
                self.settings.trim_caches();
                if !has_read && !is_tick {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Drops expired entries, and lists the watched nodes to refresh before their entries expire.
    fn sweep(&self, state: &mut SharedLinkState) {
        let now = Moment::now();
        let bound = self.settings.cache.acl_bound();
        let refresh = now.minus((bound * 7 / 10).max(MIN_REFRESH_INTERVAL));
        let [watched, unused] = state.cache.due(refresh, now.minus(bound));
        unused.iter().for_each(|path| state.evict(path));
        if state.to_refresh.is_empty() && self.status().phase == Phase::Up {
            state.to_refresh = watched;
        }
    }

    /// Refreshes the next watched nodes. A new link is up once the server has all its watches.
    fn refresh(&self, state: &mut SharedLinkState) {
        let is_restoring = self.status().phase == Phase::Restoring;
        while state.in_flight.len() < MAX_REFRESHING
            && state.refreshes_left > 0
            && let Some(path) = state.to_refresh.pop()
        {
            state.refreshes_left = state.refreshes_left.saturating_sub(1);
            match state.cache.missing_part(&path) {
                Some(part) => self.fetch(state, &path, part, None),
                None => {
                    let exists = Request::Exists { path: path.to_string(), watch: true };
                    state.send(&exists, SharedPurpose::Renewal(path));
                }
            }
        }
        let is_settled = state.in_flight.is_empty() && state.staged.is_empty();
        if is_settled && is_restoring {
            state.zxid = state.newest;
            self.set_status(state, Phase::Up, Moment::now());
        }
    }

    fn receive(&self, state: &mut SharedLinkState, payload: Bytes) -> io::Result<()> {
        let reply = RawReply::split(payload).map_err(io::Error::other)?;
        if let Some(event) = reply.event().map_err(io::Error::other)? {
            let Some(kind) = event.change() else { return Ok(()) };
            if self.settings.keeps(GatewayRule::EventsAtNextReply) {
                state.staged.push((event.path.into(), kind, reply.zxid));
            } else {
                state.cache.apply(&event.path.into(), kind, reply.zxid);
            }
            return Ok(());
        }
        let expected = state.in_flight.pop_front().filter(|(xid, _)| *xid == reply.xid);
        let (_, purpose) = expected.ok_or_else(|| io::Error::other("a reply came out of order"))?;
        let staged = std::mem::take(&mut state.staged);
        staged.iter().for_each(|(path, kind, zxid)| state.cache.apply(path, *kind, *zxid));
        state.newest = reply.zxid.max(state.newest);
        if self.status().phase == Phase::Up {
            state.zxid = state.newest;
        }
        state.replies += 1;
        let is_ok = reply.code == ErrorCode::OK;
        let number = state.replies;
        let exists_has_watch = is_ok || reply.code == ErrorCode::NO_NODE;
        match purpose {
            SharedPurpose::ChildWatch(path) => {
                let is_missing = staged.iter().any(|it| it.0 == path && it.1 == EventKind::Deleted);
                if is_ok && !is_missing {
                    state.cache.arm(&path, Kinds::CHILDREN);
                }
            }
            SharedPurpose::DataWatch(path) if exists_has_watch => {
                state.cache.arm(&path, Kinds::DATA)
            }
            SharedPurpose::Fetch(path, part) => {
                match part {
                    Part::Stat if exists_has_watch => state.cache.arm(&path, Kinds::DATA),
                    Part::Data if is_ok => state.cache.arm(&path, Kinds::DATA),
                    Part::Children if is_ok => state.cache.arm(&path, Kinds::CHILDREN),
                    _ => {}
                }
                let found = ReadResult { zxid: state.zxid, result: reply.split_stat() };
                state.cache.finish_fetch(&path, part, &found, number);
            }
            SharedPurpose::Renewal(path) => {
                if exists_has_watch {
                    state.cache.arm(&path, Kinds::DATA);
                }
                let stat = reply.split_stat().ok().map(|(_, stat)| stat);
                if !exists_has_watch || !state.cache.renew(&path, stat, number) {
                    self.fetch(state, &path, Part::Stat, None);
                }
            }
            SharedPurpose::Client(key) => {
                if let Some(peer) = state.cache.peer(key) {
                    peer.post(Mail::Reply(SharedReply { reply, number }));
                }
            }
            // The caller may be gone.
            SharedPurpose::Caller(sender) => drop(sender.send(SharedReply { reply, number })),
            SharedPurpose::Watches if !is_ok => {
                return Err(io::Error::other(reply.code.to_string()));
            }
            SharedPurpose::Nobody | SharedPurpose::Watches | SharedPurpose::DataWatch(_) => {}
        }
        Ok(())
    }
}
