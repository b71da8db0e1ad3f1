//! The shared link of a cell: one anonymous session that reads, with a cache that behaves like a follower.
//!
//! This is a state machine without I/O. Its inputs are the reads of clients, and what `link_task` reports: a new
//! link, frames, ticks and a break. Its outputs are requests for the server, and messages for the clients.
//!
//! Everything happens under one lock and in the order of the link's frames. So a client's inbox has an event
//! after the result that set the watch, and before any result that shows the change.
//!
//! The *ACL bound* is the maximum age of an entry, because a new ACL raises no event. The *sync link* is a second
//! session, so that a `sync` does not hold up reads. [`super::entries`] defines the terms of the cache.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use zkcells::{CacheOptions, EventKind, Moment};
use zkcells_wire::raw::RawReply;
use zkcells_wire::server::watch_table::{Kinds, List};
use zkcells_wire::{ErrorCode, Request, WatchEvent, raw};

use super::counts::CacheCounts;
use super::entries::{CacheReader, Content, Freshness, LinkCache, WantedWatch};
use super::peer::{Peer, PeerMessage, ReadResult, SharedReply};
use super::position::{Tag, is_transaction};
use crate::gateway::xids::next_xid;

/// With this many requests in flight, nothing is read ahead.
const MAX_AHEAD: usize = 2048;

/// How many bytes are read ahead for one client, or taken from the cache in one batch.
const MAX_AHEAD_BYTES: usize = 128 << 10;

/// The bytes of a read and its reply, without path and data.
const READ_OVERHEAD: usize = 200;

/// With this many requests in flight, refreshes of watched nodes wait, so that clients go first.
const MAX_REFRESHING: usize = 512;

/// How many watched nodes are refreshed per second, so that idle watches cannot overload a server.
const REFRESH_RATE: u32 = 2000;

/// The shortest time between two reads of a watched node, whatever the ACL bound is.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a shared link.
///
/// | call | new phase |
/// |---|---|
/// | `on_connected` | `Up` |
/// | `on_enforcing` | `Enforcing` |
/// | `on_broken` | `Stale` |
/// | `on_refused` | `Down`, but `Stale` stays |
/// | `retire` | `Down` |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The first attempt to connect has not finished.
    Starting,
    Up,
    /// The cell is up, but rejects anonymous sessions.
    Enforcing,
    /// The link has broken, and the cache is as it was then.
    Stale,
    /// There is neither a link nor a cache.
    Down,
}

/// The phase, and when the cell was last known to be up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedLinkStatus {
    pub(crate) phase: Phase,
    since: Moment,
    /// When the phase last changed. That is later than `since` if the server had been silent before the link broke.
    pub(crate) changed_at: Moment,
    /// The history of the cell that the last link has shown, if there was a link.
    pub(crate) tag: Option<Tag>,
}

/// How a new link continues the last one.
pub(crate) enum Continuity {
    /// It has set the watches of the last one again. These events were missed, each with its zxid.
    Restored(Vec<(i64, WatchEvent)>),
    /// There was no earlier link, or it broke too long ago to restore its watches.
    Fresh,
    /// The cell may have another history now.
    Broken,
}

impl SharedLinkStatus {
    /// Returns when the cell became unavailable, or `None` if it is available.
    pub(crate) fn down_since(self) -> Option<Moment> {
        (!matches!(self.phase, Phase::Up | Phase::Enforcing)).then_some(self.since)
    }
}

/// A read of one node that the cache could serve.
pub(crate) struct NodeRead<'a> {
    /// The path on the servers.
    pub(crate) path: Cow<'a, str>,
    pub(crate) part: Content,
    pub(crate) watch: WantedWatch,
}

/// Which entries a client may use.
#[derive(Clone, Copy)]
pub(crate) struct ReadTerms {
    pub(crate) now: Moment,
    /// The sequence number of the link's reply to the client's last `sync`.
    pub(crate) synced: u64,
    /// Whether the client accepts the cache of a cell that is down.
    pub(crate) accepts_stale: bool,
}

/// The outcome of a client's read.
pub(crate) enum ReadOutcome {
    Hit(ReadResult),
    StaleHit(ReadResult),
    /// The result will come as a message.
    Fetching,
    /// The node is not worth an entry yet, so the read must be forwarded.
    NotAdmitted,
    NotSent(NotSent),
}

/// Why the link has not taken a request.
pub(crate) enum NotSent {
    /// The client must take its messages first.
    MessagesFirst,
    Down,
}

/// Who gets a reply.
enum SharedPurpose {
    Nobody,
    ChildWatches(Vec<Arc<str>>),
    DataWatch(Arc<str>),
    Fetch(Arc<str>, Content),
    /// An `exists` that shows whether a watched node has changed without an event.
    Renewal(Arc<str>),
    Client(i64),
    Caller(oneshot::Sender<SharedReply>),
}

/// The requests of the current link.
#[derive(Default)]
struct Requests {
    output: BytesMut,
    in_flight: VecDeque<(i32, SharedPurpose)>,
    last_xid: i32,
    /// The client of each `sync` that the sync link has not taken yet.
    syncs: Vec<i64>,
    /// Events wait for the next reply, which comes after all events of their transaction.
    staged: Vec<(Arc<str>, EventKind, i64)>,
    /// Since when the server has sent nothing although a reply is due.
    silent_since: Option<Moment>,
}

impl Requests {
    fn send(&mut self, request: &Request, purpose: SharedPurpose) {
        let xid = next_xid(&mut self.last_xid, request.op());
        raw::put_request(&mut self.output, xid, request);
        self.in_flight.push_back((xid, purpose));
    }

    fn ping_if_idle(&mut self) {
        if self.in_flight.is_empty() {
            self.send(&Request::Ping {}, SharedPurpose::Nobody);
        }
    }

    fn remove_watches(&mut self, path: &str) {
        // 3 is ZooKeeper's `WatcherType.Any`.
        self.send(&Request::RemoveWatches { path: path.into(), kind: 3 }, SharedPurpose::Nobody);
    }
}

/// The watched nodes that are due to be read again.
struct Refreshes {
    paths: Vec<Arc<str>>,
    /// How many of them may be read before the next tick.
    allowed: u32,
    /// How many bytes of their data and children may be fetched before the next tick.
    allowed_bytes: usize,
    /// When the current period of the cache's recent reads began.
    period_start: Moment,
}

struct SharedLinkState {
    cache: LinkCache,
    counts: CacheCounts,
    requests: Requests,
    refreshes: Refreshes,
    /// The cache and the clients' inboxes are as of this zxid.
    zxid: i64,
    /// The same, unless that only marks the start of an epoch.
    last_transaction: i64,
    /// The number of replies so far, which is the sequence number of the latest.
    replies: u64,
    is_retired: bool,
}

/// A fetch that is about to be sent: the path, the part, and the watches that the link has on the node.
type NewFetch = (Arc<str>, Content, Kinds);

impl SharedLinkState {
    fn set_zxid(&mut self, zxid: i64) {
        self.zxid = zxid;
        if is_transaction(zxid) {
            self.last_transaction = zxid;
        }
    }

    fn freshness(&self, at: Moment) -> Freshness {
        Freshness { at, reply: self.replies }
    }

    /// Records a fetch. Returns `None` if such a fetch is in flight.
    fn begin_fetch(
        &mut self,
        node: (&str, Content),
        now: Moment,
        waiter: Option<(CacheReader, WantedWatch)>,
    ) -> Option<NewFetch> {
        if self.cache.join_fetch(node, waiter) {
            return None;
        }
        let sent = self.freshness(now);
        let (path, link_watches) = self.cache.begin_fetch(node, sent, waiter);
        Some((path, node.1, link_watches))
    }

    /// Sends fetches, with the requests that set the watches which the link lacks.
    fn send_fetches(&mut self, fetches: impl IntoIterator<Item = NewFetch> + Clone) {
        let unwatched = fetches.clone().into_iter().filter(|it| !it.2.has(Kinds::CHILDREN));
        let unwatched: Vec<_> = unwatched.map(|it| it.0).collect();
        if !unwatched.is_empty() {
            // A stat changes with the children, too. This sets child watches without transferring any list.
            let child = unwatched.iter().map(ToString::to_string).collect();
            let set_watches =
                Request::SetWatches { relative_zxid: i64::MAX, data: vec![], exist: vec![], child };
            self.requests.send(&set_watches, SharedPurpose::ChildWatches(unwatched));
        }
        for (key, part, link_watches) in fetches {
            let path = key.to_string();
            let watch = true;
            // An entry needs a data watch. If the read may not leave one, an `exists` goes first.
            let sets_data_watch = match part {
                Content::Stat => true,
                // On a missing node, only `exists` leaves a watch.
                Content::Data => link_watches != Kinds::NONE,
                Content::Children => link_watches.has(Kinds::DATA),
            };
            if !sets_data_watch {
                let exists = Request::Exists { path: path.clone(), watch };
                self.requests.send(&exists, SharedPurpose::DataWatch(key.clone()));
            }
            let read = match part {
                Content::Stat => Request::Exists { path, watch },
                Content::Data => Request::GetData { path, watch },
                Content::Children => Request::GetChildren2 { path, watch },
            };
            self.requests.send(&read, SharedPurpose::Fetch(key, part));
        }
    }

    fn fetch_in_background(&mut self, node: (&str, Content), now: Moment) {
        let fetch = self.begin_fetch(node, now, None);
        self.send_fetches(fetch);
    }

    /// Reads a node again, if it is still watched. A part that has left the cache is fetched if it fits the budget.
    fn refresh(&mut self, path: Arc<str>, now: Moment) {
        if !self.cache.is_watched(&path) {
            return;
        }
        let missing = self.cache.missing_part(&path);
        match missing.map(|part| (part, self.cache.expected_bytes(&path, part))) {
            // The size of the part is unknown until the stat is cached again.
            Some((_, None)) => self.fetch_in_background((&path, Content::Stat), now),
            Some((part, Some(bytes))) if bytes <= self.refreshes.allowed_bytes => {
                self.refreshes.allowed_bytes -= bytes;
                self.fetch_in_background((&path, part), now);
            }
            _ => {
                // No part is missing, or it is too large for this tick, so only the stat is checked.
                let exists = Request::Exists { path: path.to_string(), watch: true };
                self.requests.send(&exists, SharedPurpose::Renewal(path));
            }
        }
    }

    fn evict(&mut self, path: &str) {
        if self.cache.evict(path) {
            self.requests.remove_watches(path);
        }
    }

    /// Applies the events that have come before a reply. Returns the paths of deleted nodes.
    fn apply_staged_events(&mut self) -> Vec<Arc<str>> {
        let mut deleted = Vec::new();
        for (path, kind, zxid) in std::mem::take(&mut self.requests.staged) {
            self.cache.apply(&path, kind, zxid);
            if kind == EventKind::Deleted {
                deleted.push(path);
            }
        }
        deleted
    }
}

/// The shared link of one cell, across reconnects.
pub(crate) struct SharedLink {
    state: Mutex<SharedLinkState>,
    /// Changes only while `state` is locked.
    status: Mutex<SharedLinkStatus>,
    /// Wakes the task that owns the socket.
    waker: AtomicWaker,
    options: CacheOptions,
}

/// What clients and other parts of the gateway ask of the link.
impl SharedLink {
    /// `total` counts the bytes of all caches of the gateway.
    pub(crate) fn new(options: CacheOptions, total: Arc<AtomicU64>, now: Moment) -> Self {
        let state = SharedLinkState {
            cache: LinkCache::new(total),
            counts: CacheCounts::default(),
            requests: Requests::default(),
            refreshes: Refreshes {
                paths: Vec::new(),
                allowed: 0,
                allowed_bytes: 0,
                period_start: now,
            },
            zxid: 0,
            last_transaction: 0,
            replies: 0,
            is_retired: false,
        };
        SharedLink {
            state: Mutex::new(state),
            status: Mutex::new(SharedLinkStatus {
                phase: Phase::Starting,
                since: now,
                changed_at: now,
                tag: None,
            }),
            waker: AtomicWaker::new(),
            options,
        }
    }

    pub(crate) fn with_cache<T>(&self, action: impl FnOnce(&mut LinkCache) -> T) -> T {
        action(&mut self.state.lock().cache)
    }

    pub(crate) fn counts(&self) -> CacheCounts {
        self.state.lock().counts
    }

    pub(crate) fn status(&self) -> SharedLinkStatus {
        *self.status.lock()
    }

    /// Returns until when the cache may be read, if the cell is down and that time is after `now`.
    pub(crate) fn stale_until(&self, now: Moment) -> Option<Moment> {
        let SharedLinkStatus { phase, since, .. } = self.status();
        Some(since.plus(self.options.max_stale())).filter(|end| phase == Phase::Stale && now < *end)
    }

    /// Returns the cell's newest zxid that the link has seen.
    pub(crate) fn zxid(&self) -> i64 {
        self.state.lock().zxid
    }

    /// Returns the newest zxid that the link has seen, and that all servers of the cell must reach.
    pub(crate) fn last_transaction(&self) -> i64 {
        self.state.lock().last_transaction
    }

    pub(crate) fn subscribe(&self, peer: &Arc<Peer>, route: usize) {
        let mut state = self.state.lock();
        state.cache.subscribe(peer, route);
        if state.is_retired {
            peer.cut();
        }
    }

    /// Takes the watches of a client that moves to its own link, and the zxid up to which it has their events.
    pub(crate) fn detach(&self, key: i64) -> (Vec<(usize, List, Arc<str>)>, i64) {
        let mut state = self.state.lock();
        (state.cache.take_watches(key), state.last_transaction)
    }

    /// Returns how new an entry must be at the time `as_of`.
    fn least_freshness(&self, as_of: Moment, synced: u64) -> Freshness {
        Freshness { at: as_of.minus(self.options.acl_bound()), reply: synced }
    }

    /// Serves the first read in a client's queue from the cache as it is now, and registers its watch.
    pub(crate) fn read(
        &self,
        (peer, reader): (&Peer, CacheReader),
        read: &NodeRead<'_>,
        terms: ReadTerms,
    ) -> ReadOutcome {
        let state = &mut *self.state.lock();
        // A queued event must reach the client before a result that shows its change. The link posts events under the
        // same lock, so none can come between this check and the read.
        if peer.has_messages() {
            return ReadOutcome::NotSent(NotSent::MessagesFirst);
        }
        let status = self.status();
        let is_up = status.phase == Phase::Up;
        if !(is_up || (terms.accepts_stale && self.stale_until(terms.now).is_some())) {
            return ReadOutcome::NotSent(NotSent::Down);
        }
        let node = (&*read.path, read.part);
        // Entries do not age during an outage: the ACL bound is measured from its start.
        let as_of = if is_up { terms.now } else { status.since };
        let found = state.cache.get(node.0, node.1, self.least_freshness(as_of, terms.synced));
        match found.map(|result| ReadResult { zxid: state.zxid, result }) {
            Some(found) => {
                state.cache.watch((reader, read.watch), node, &found.result);
                if is_up {
                    state.counts.add_hit();
                    ReadOutcome::Hit(found)
                } else {
                    state.counts.add_stale_hit();
                    ReadOutcome::StaleHit(found)
                }
            }
            None if !is_up => ReadOutcome::NotSent(NotSent::Down),
            None if read.watch == WantedWatch::NoWatch && !state.cache.admits(node.0) => {
                ReadOutcome::NotAdmitted
            }
            None => {
                let fetch = state.begin_fetch(node, terms.now, Some((reader, read.watch)));
                state.counts.add_miss();
                state.send_fetches(fetch);
                self.waker.wake();
                ReadOutcome::Fetching
            }
        }
    }

    /// Serves the first `reads` in a client's queue, up to one that sets a watch, is no cache hit, or makes the
    /// batch too large.
    ///
    /// They share one lock, for which the threads would otherwise contend at each pipelined read.
    pub(crate) fn read_hits<'a>(
        &self,
        peer: &Peer,
        reads: impl Iterator<Item = NodeRead<'a>>,
        terms: ReadTerms,
    ) -> Vec<ReadResult> {
        let mut hits = Vec::with_capacity(reads.size_hint().1.unwrap_or_default());
        let state = &mut *self.state.lock();
        if peer.has_messages() || self.status().phase != Phase::Up {
            return hits;
        }
        let least = self.least_freshness(terms.now, terms.synced);
        let mut bytes = 0;
        for read in reads.take_while(|read| read.watch == WantedWatch::NoWatch) {
            let Some(result) = state.cache.get(&read.path, read.part, least) else { break };
            bytes += result.as_ref().map_or(0, |(body, _)| body.len());
            if bytes > MAX_AHEAD_BYTES {
                break;
            }
            state.counts.add_hit();
            hits.push(ReadResult { zxid: state.zxid, result });
        }
        hits
    }

    /// Fetches what the next `reads` of a client will need, so that pipelined misses share their round trips.
    ///
    /// A node's data or children are fetched only once its stat has shown that they fit the client's budget.
    pub(crate) fn read_ahead<'a>(
        &self,
        reads: impl Iterator<Item = NodeRead<'a>>,
        terms: ReadTerms,
    ) {
        let state = &mut *self.state.lock();
        let is_busy = state.requests.in_flight.len() >= MAX_AHEAD;
        // With an ACL bound of zero, an entry would expire before the read that it was fetched for.
        if self.status().phase != Phase::Up || is_busy || self.options.acl_bound().is_zero() {
            return;
        }
        let mut fetches = Vec::new();
        let mut bytes = 0;
        // In a small cache, the last of these entries would evict the first before its read.
        let room = usize::try_from(self.options.max_bytes() / 4).unwrap_or(usize::MAX);
        let least = self.least_freshness(terms.now, terms.synced);
        for NodeRead { path, part, watch } in reads {
            let is_admitted = watch != WantedWatch::NoWatch || state.cache.admits(&path);
            if !is_admitted || state.cache.get(&path, part, least).is_some() {
                continue;
            }
            let expected = state.cache.expected_bytes(&path, part);
            bytes += READ_OVERHEAD + path.len() + expected.unwrap_or_default();
            if bytes > MAX_AHEAD_BYTES.min(room) {
                break;
            }
            let next = if expected.is_some() { part } else { Content::Stat };
            if let Some(fetch) = state.begin_fetch((&path, next), terms.now, None) {
                if next == part {
                    state.counts.add_prefetch();
                }
                fetches.push(fetch);
            }
        }
        state.send_fetches(fetches);
        self.waker.wake();
    }

    /// Notes a read of `path` that bypasses the cache. Returns whether the cache would have taken it.
    pub(crate) fn note_bypass(&self, path: &str) -> bool {
        let mut state = self.state.lock();
        state.counts.add_bypass();
        state.cache.recent.note(path) || state.cache.has_node(path)
    }

    /// Sends a client's request, which has server-side paths. The reply will come as a message.
    ///
    /// A `sync` takes the sync link, so the client must have no other kind of request in flight with it.
    pub(crate) fn forward(&self, peer: &Peer, request: &Request) -> Result<(), NotSent> {
        let mut state = self.state.lock();
        if peer.has_messages() {
            return Err(NotSent::MessagesFirst);
        }
        if self.status().phase != Phase::Up {
            return Err(NotSent::Down);
        }
        if matches!(request, Request::Sync { .. }) {
            state.requests.syncs.push(peer.key);
            // The reply brings the zxid up to date, and its absence reveals a frozen server.
            state.requests.ping_if_idle();
        } else {
            state.requests.send(request, SharedPurpose::Client(peer.key));
        }
        self.waker.wake();
        Ok(())
    }

    /// Sends requests of the gateway. Returns `None` unless the link is up.
    pub(crate) fn submit(
        &self,
        requests: &[Request],
    ) -> Option<Vec<oneshot::Receiver<SharedReply>>> {
        let mut state = self.state.lock();
        if self.status().phase != Phase::Up {
            return None;
        }
        let send = |request| {
            let (sender, reply) = oneshot::channel();
            state.requests.send(request, SharedPurpose::Caller(sender));
            reply
        };
        let replies = requests.iter().map(send).collect();
        self.waker.wake();
        Some(replies)
    }

    /// Evicts the oldest entries until `is_enough`. Returns whether any entry was evicted.
    pub(crate) fn evict_until(&self, is_enough: impl Fn() -> bool) -> bool {
        let mut state = self.state.lock();
        let mut has_evicted = false;
        while let Some(path) = state.cache.oldest().filter(|_| !is_enough()) {
            state.evict(&path);
            has_evicted = true;
        }
        self.waker.wake();
        has_evicted
    }

    /// Disconnects all clients of the cell, now and later.
    pub(crate) fn retire(&self, now: Moment) {
        let mut state = self.state.lock();
        state.is_retired = true;
        state.requests = Requests::default();
        state.cache.cut_all();
        self.set_status(Phase::Down, now, now);
    }
}

/// What the task that owns the socket reports and asks.
impl SharedLink {
    fn set_status(&self, phase: Phase, since: Moment, now: Moment) {
        let mut status = self.status.lock();
        *status = SharedLinkStatus { phase, since, changed_at: now, ..*status };
    }

    /// Notes that no link could be opened.
    pub(crate) fn on_refused(&self, now: Moment) {
        let mut state = self.state.lock();
        let status = self.status();
        if status.phase != Phase::Stale && status.phase != Phase::Down {
            self.set_status(Phase::Down, status.down_since().unwrap_or(now), now);
            state.cache.announce_break();
        }
    }

    /// Notes that the cell rejects anonymous sessions.
    pub(crate) fn on_enforcing(&self, now: Moment) {
        let mut state = self.state.lock();
        if self.status().phase != Phase::Enforcing {
            // An earlier link has read anonymously. What it has cached must not be served without authentication now.
            if self.status.lock().tag.take().is_some() {
                state.cache.reset_clients();
                state.cache.clear();
            }
            self.set_status(Phase::Enforcing, now, now);
            state.cache.announce_recovery(None);
        }
    }

    /// Starts to use a new link, whose server has reached `zxid` of the history `tag`.
    pub(crate) fn on_connected(
        &self,
        zxid: i64,
        tag: Option<Tag>,
        continuity: Continuity,
        now: Moment,
    ) {
        let state = &mut *self.state.lock();
        state.requests = Requests::default();
        match continuity {
            Continuity::Restored(missed) => {
                for (zxid, event) in missed {
                    if let Some(kind) = event.change() {
                        state.cache.apply(&event.path.into(), kind, zxid);
                    }
                }
            }
            Continuity::Fresh => state.cache.clear(),
            Continuity::Broken => {
                // The servers of another history may never reach the old zxid.
                state.last_transaction = 0;
                state.cache.reset_clients();
                state.cache.clear();
            }
        }
        state.set_zxid(zxid);
        self.status.lock().tag = tag;
        self.set_status(Phase::Up, now, now);
        state.cache.announce_recovery(tag);
    }

    /// Notes that the link has broken. If its server was silent, the outage has begun with that silence.
    pub(crate) fn on_broken(&self, now: Moment) {
        let mut state = self.state.lock();
        self.set_status(Phase::Stale, state.requests.silent_since.unwrap_or(now), now);
        state.requests = Requests::default();
        state.cache.announce_break();
    }

    /// Returns how long the server has sent nothing although a reply is due.
    pub(crate) fn silence(&self, now: Moment) -> Duration {
        self.state
            .lock()
            .requests
            .silent_since
            .map(|since| now.duration_since(since))
            .unwrap_or_default()
    }

    /// Returns how often [`on_tick`](Self::on_tick) is due on a link that is pinged at `ping_interval`.
    pub(crate) fn tick_interval(&self, ping_interval: Duration) -> Duration {
        (self.options.acl_bound() / 4).min(ping_interval / 2).max(MIN_REFRESH_INTERVAL / 4)
    }

    /// Drops expired entries, and lists the watched nodes to refresh before their entries expire.
    pub(crate) fn on_tick(&self, interval: Duration, now: Moment) {
        let mut state = self.state.lock();
        let bound = self.options.acl_bound();
        // A round of refreshes ends before the next one is listed.
        let is_between_rounds = state.refreshes.paths.is_empty();
        // Refreshing at 70 % of the bound leaves time before the entry expires. `Duration::MAX` selects no node.
        let age = if is_between_rounds {
            (bound * 7 / 10).max(MIN_REFRESH_INTERVAL)
        } else {
            Duration::MAX
        };
        let refresh = now.minus(age);
        let [watched, unused] = state.cache.due(refresh, now.minus(bound));
        unused.iter().for_each(|path| state.evict(path));
        if is_between_rounds {
            state.refreshes.paths = watched;
        }
        state.refreshes.allowed =
            (interval * REFRESH_RATE).as_secs().try_into().unwrap_or(REFRESH_RATE);
        state.refreshes.allowed_bytes = MAX_AHEAD_BYTES;
        if state.refreshes.period_start.plus(bound / 2) <= now {
            state.refreshes.period_start = now;
            state.cache.recent.start_period();
        }
    }

    /// Makes sure that the server has to reply.
    pub(crate) fn ping(&self) {
        self.state.lock().requests.ping_if_idle();
    }

    /// Takes the client of each new `sync`. `waker` is woken when there are more.
    pub(crate) fn poll_syncs(&self, waker: &Waker) -> Poll<Vec<i64>> {
        self.waker.register(waker);
        let clients = std::mem::take(&mut self.state.lock().requests.syncs);
        if clients.is_empty() { Poll::Pending } else { Poll::Ready(clients) }
    }

    /// Sends a `sync` for each of `clients`, which the sync link could not serve.
    pub(crate) fn send_syncs(&self, clients: &[i64]) {
        let mut state = self.state.lock();
        for key in clients {
            state.requests.send(&Request::Sync { path: "/".into() }, SharedPurpose::Client(*key));
        }
        self.waker.wake();
    }

    /// Posts `reply` to `clients`, as if it were the link's last reply. The link must have seen its zxid.
    pub(crate) fn finish_syncs(&self, clients: &[i64], reply: &RawReply) {
        let state = self.state.lock();
        let number = state.replies;
        for key in clients {
            let reply = RawReply { zxid: state.zxid, ..reply.clone() };
            state.cache.post(*key, |_| PeerMessage::Reply(SharedReply { reply, number }));
        }
    }

    /// Returns the requests to send now. `waker` is woken when there are more.
    pub(crate) fn take_output(&self, waker: &Waker, now: Moment) -> BytesMut {
        self.waker.register(waker);
        let state = &mut *self.state.lock();
        while state.requests.in_flight.len() < MAX_REFRESHING
            && state.refreshes.allowed > 0
            && let Some(path) = state.refreshes.paths.pop()
        {
            state.refreshes.allowed -= 1;
            state.refresh(path, now);
        }
        let requests = &mut state.requests;
        // Staged events wait for a reply, so an idle link must cause one.
        if !requests.staged.is_empty() {
            requests.ping_if_idle();
        }
        if !requests.in_flight.is_empty() {
            requests.silent_since.get_or_insert(now);
        }
        std::mem::take(&mut requests.output)
    }

    /// Notes that bytes have arrived, and handles the frames that they complete.
    pub(crate) fn on_input(&self, frames: Vec<Bytes>, now: Moment) -> io::Result<()> {
        let state = &mut *self.state.lock();
        state.requests.silent_since = None;
        for payload in frames {
            let reply = RawReply::split(payload).map_err(io::Error::other)?;
            let Some(event) = reply.event().map_err(io::Error::other)? else {
                self.on_reply(state, reply, now)?;
                continue;
            };
            if let Some(kind) = event.change() {
                state.requests.staged.push((event.path.into(), kind, reply.zxid));
            }
        }
        Ok(())
    }

    fn on_reply(
        &self,
        state: &mut SharedLinkState,
        reply: RawReply,
        now: Moment,
    ) -> io::Result<()> {
        let expected = state.requests.in_flight.pop_front().filter(|(xid, _)| *xid == reply.xid);
        let (_, purpose) = expected.ok_or_else(|| io::Error::other("a reply came out of order"))?;
        let deleted = state.apply_staged_events();
        state.set_zxid(state.zxid.max(reply.zxid));
        state.replies += 1;
        let number = state.replies;
        let is_ok = reply.code == ErrorCode::OK;
        let exists_has_watch = is_ok || reply.code == ErrorCode::NO_NODE;
        match purpose {
            SharedPurpose::ChildWatches(paths) if is_ok => {
                // For a missing node, the server sends a `Deleted` event instead of setting the watch.
                for path in paths.iter().filter(|path| !deleted.contains(path)) {
                    state.cache.mark_watched(path, Kinds::CHILDREN);
                }
            }
            SharedPurpose::DataWatch(path) if exists_has_watch => {
                state.cache.mark_watched(&path, Kinds::DATA)
            }
            SharedPurpose::Fetch(path, part) => {
                match part {
                    Content::Stat if exists_has_watch => {
                        state.cache.mark_watched(&path, Kinds::DATA)
                    }
                    Content::Data if is_ok => state.cache.mark_watched(&path, Kinds::DATA),
                    Content::Children if is_ok => state.cache.mark_watched(&path, Kinds::CHILDREN),
                    _ => {}
                }
                let found = ReadResult { zxid: state.zxid, result: reply.split_stat() };
                let fetched = state.freshness(now);
                state.cache.finish_fetch(&path, &found, fetched);
            }
            SharedPurpose::Renewal(path) => {
                if exists_has_watch {
                    state.cache.mark_watched(&path, Kinds::DATA);
                }
                let stat = reply.split_stat().ok().map(|(_, stat)| stat);
                let fetched = state.freshness(now);
                // If the stat has changed or is unknown, a fetch replaces the entry and fires the watches that have
                // missed a change.
                if !exists_has_watch || !state.cache.renew(&path, stat, fetched) {
                    state.fetch_in_background((&path, Content::Stat), now);
                }
            }
            SharedPurpose::Client(key) => {
                state.cache.post(key, |_| PeerMessage::Reply(SharedReply { reply, number }))
            }
            // The caller may be gone.
            SharedPurpose::Caller(sender) => drop(sender.send(SharedReply { reply, number })),
            SharedPurpose::Nobody
            | SharedPurpose::ChildWatches(_)
            | SharedPurpose::DataWatch(_) => {}
        }
        Ok(())
    }
}
