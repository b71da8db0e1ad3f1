//! `CachedConn`: a wrapper that caches reads in memory and invalidates them by watch events.
//!
//! One recursive watch per cell reports every change. The connection delivers its events before any
//! later reply, so an entry is invalid before its caller can have seen anything newer. That keeps the
//! guarantees of a ZooKeeper session: callers see their own writes, and never read backwards.
//!
//! Correctness does not depend on which entries `moka` keeps. Each entry has the [stamp](ticket) that its
//! path had before the read, and is valid only while that stamp is current. So a late reply cannot hide a
//! change.
//!
//! A caller's own watch can report a change before the cache's watch does. So after such an event, reads go to the
//! servers until one of them has its reply.
//!
//! A [`Ticket`] holds that stamp, and also becomes invalid when the watch may have missed events. A [`WatchedSubtree`]
//! is what one watch covers: a cell, or a whole ensemble.

mod entry;
mod fallback;
mod options;
mod order;
mod preload;
pub(crate) mod subtree;
mod ticket;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

pub use self::options::CacheOptions;
pub(crate) use self::subtree::Listener;

use self::entry::{CacheEntry, CachedValue, Key, ReadKind};
use self::options::Callers;
use self::subtree::{Subtrees, WatchedSubtree};
use self::ticket::{Connectivity, Ticket};
use super::{Call, Conn, Pending};
use crate::model::{
    Batching, Error, LeaveWatch, Moment, Op, Read, ReadReply, Reply, Request, Result, Scheduling,
    Stat, ZkPath,
};
use crate::runtime::background::{BACKGROUND, check_not_forked};
use crate::runtime::join::join_all;

/// How many reads may wait for the watch of their cell, to be repeated then.
const MAX_UNWATCHED_READS: usize = 1000;

/// A connection that serves reads from memory. Everything else goes to the connection that it wraps.
///
/// Callers see what they would see without it: their own writes, and never an older state after a newer
/// state or its event. Missing nodes are cached, too. Reads that leave a watch, and reads of ACLs, always go to the
/// servers.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{CacheOptions, CachedConn, ConnExt, MemoryConn, Mode, Read, Version, ZkPath};
/// let conn = CachedConn::new(MemoryConn::new(), CacheOptions::default());
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// conn.watched("/motd").await;
/// conn.get("/motd").await?;
/// // This read reaches no server.
/// let read = conn.read(Read::Get(ZkPath::new("/motd")?)).await?;
/// assert!(read.is_cached && read.is_reachable);
/// conn.set("/motd", "bye", Version::Any).await?;
/// assert_eq!(conn.get("/motd").await?.data, "bye");
/// # Ok(()) }
/// ```
///
/// As long as a cell replies, a read never overtakes an earlier write or [`sync`](crate::ConnExt::sync): all reads
/// of that cell go to the servers until you have awaited the earlier call. After you call `sync`, the next read of each
/// node in the cell goes to the servers, too. The syncs that recipes and helpers send do not have that effect.
///
/// Within one cell, a [`read_many`](crate::ConnExt::read_many) is served either entirely from memory or entirely by the
/// servers. Concurrent misses of a node share one request if they are [declared
/// idempotent](crate::ScopedConn::with_idempotence).
///
/// # Limits
///
/// - ZooKeeper reports no changes of ACLs, and since 3.8.4 and 3.9.2 no changes of nodes that the session may not read.
///   So a cached listing can miss an unreadable child, or still show a deleted one, until the [ACL
///   bound](CacheOptions::with_acl_bound) has passed or you call `sync`. That bound does not apply to a stale read
///   during an outage.
/// - A read from memory can overtake an earlier read that is still in flight. Await the first read if their order
///   matters, or send up to 32 reads in one `read_many`.
/// - After each event of your own watches and views on this connection, the reads of that cell go to the servers for
///   one round trip. Give a busy view the wrapped connection instead.
/// - If the future of a write is dropped, reads of other nodes no longer wait for that write.
///
/// Servers before 3.6 have no recursive watches. Then all reads go to the servers.
///
/// The cache sets one recursive watch on the whole of each cell that you read, so it receives an event for every change
/// in that cell, even if it holds only one node. In a busy cell, wrap a [`MountedConn`](crate::MountedConn) of the
/// subtree that you read.
///
/// [`CacheOptions::with_max_stale`] keeps reads working in outages, as Vitess's `zkocc` does.
///
/// # Faults
///
/// - Entries from before a reconnect are never used after it.
/// - After a session expiry, nothing is served from memory until the new session watches the cell.
/// - A certificate that is unreadable or rejected is treated as a lost connection. Before the first session, calls fail
///   with `AuthFailed`.
/// - An unreachable cell does not affect reads of other cells, and traffic to other cells does not evict its entries.
/// - The cache keeps working while the caller's runtime is idle, blocked or gone.
///
/// # Stale reads
///
/// [`CacheOptions::with_max_stale`] says which reads fall back to memory in an outage. These limits apply, too:
///
/// - A reconnect invalidates all entries of a cell, so a cell that fails again at once has few entries left.
/// - A change invalidates the entries of its node, and a create or delete also invalidates the parent's entries. A
///   preload reads these nodes again in its next round, after a pause of half of `acl_bound`.
/// - Reads are not cached until their cell is watched. If the watch is set within 10 s, the cache repeats the earlier
///   reads to fill its entries. It remembers at most 1,000 of them for all cells together, duplicates included. A
///   preload has no such limit.
/// - While the cache has no watch on the local cell, a `read_many` that includes `/zk/local` gets no stale data from
///   any cell.
/// - The cache cannot tell whether an unwatched cell is local, so writing to it also invalidates that path under
///   `/zk/local`. Likewise, writing to an unwatched `/zk/local` invalidates that path in every cell.
/// - A revoked permission is noticed only with the next reply for that node, and a preload does not read valid entries
///   again. So a node that has not been read since the revocation can be served in an outage, however long ago its ACL
///   changed.
/// - ZooKeeper sends no events for nodes that you cannot read, so a stale read may report them and their descendants
///   as missing, or miss their changes. That can happen even after a `sync`, and even if you have seen those nodes.
#[derive(Clone)]
#[doc(alias = "zkocc")]
pub struct CachedConn {
    state: Arc<CacheState>,
    /// Dropping the last clone ends the background tasks, which would otherwise keep each other's `state` alive.
    _owner: watch::Sender<()>,
}

/// The state of a `CachedConn`: the wrapped connection, the entries, and the watches that invalidate them.
struct CacheState {
    conn: Arc<dyn Conn>,
    options: CacheOptions,
    callers: Callers,
    /// Whether reads may [fall back](fallback) to entries of any age.
    has_fallback: bool,
    /// Closed when the last `CachedConn` is dropped.
    owner: watch::Receiver<()>,
    subtrees: Subtrees,
    /// Limits the reads that are repeated once their cell is watched.
    unwatched_reads: Arc<Semaphore>,
    /// Reads in flight. Later reads with the same key may share their reply.
    fills: Mutex<HashMap<Key, Fill>>,
}

/// The reply to a read that may have several callers.
type FillReply = BoxFuture<'static, Result<CachedValue>>;

/// A read in flight whose reply will be cached.
struct Fill {
    id: u64,
    ticket: Ticket,
    deadline: Moment,
    response: WeakShared<FillReply>,
}

/// The reply to [`CachedConn::read`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CachedReply {
    /// The reply.
    pub reply: ReadReply,
    /// Whether it came from memory.
    pub is_cached: bool,
    /// How long ago a server sent it. While the cell is reachable, a change invalidates it when its event arrives.
    pub age: Duration,
    /// Whether the cell replies. If not, the read has fallen back to memory, and the node may have changed.
    pub is_reachable: bool,
}

impl CachedConn {
    /// Caches reads of `conn`. Sends no request yet, except for [`CacheOptions::with_preload`].
    pub fn new(conn: impl Conn, options: CacheOptions) -> CachedConn {
        Self::start(Arc::new(conn), options, Callers::One, Box::new(|_| {}))
    }

    /// A cache for independent callers, whose reads can overtake requests in flight. Its cells share one size limit.
    ///
    /// `listener` learns of each change after the cache, and before any later reply. It runs on the thread
    /// of the connection. It must be fast and must not use the connection.
    #[doc(hidden)] // For the web UI, which shares the inside of the cache.
    pub fn with_listener(conn: impl Conn, options: CacheOptions, listener: Listener) -> CachedConn {
        Self::start(Arc::new(conn), options, Callers::Independent, listener)
    }

    fn start(
        conn: Arc<dyn Conn>,
        options: CacheOptions,
        callers: Callers,
        listener: Listener,
    ) -> CachedConn {
        let fills = Mutex::default();
        let has_fallback = callers.have_fallback(&options);
        let subtrees = Subtrees::new(conn.clone(), listener, options.clone(), callers);
        let (sender, owner) = watch::channel(());
        let unwatched_reads = Arc::new(Semaphore::new(MAX_UNWATCHED_READS));
        let state = CacheState {
            conn,
            options,
            callers,
            has_fallback,
            owner,
            subtrees,
            unwatched_reads,
            fills,
        };
        let state = Arc::new(state);
        preload::start(&state);
        CachedConn { state, _owner: sender }
    }

    /// Waits until the cell of `path` is watched, so that its reads can be cached.
    ///
    /// The first read also starts the watch, so calling this is optional.
    ///
    /// It also returns, without a watch, if the servers have no recursive watches, or the connection is closed. It
    /// keeps waiting while the cell is down or misconfigured.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn watched(&self, path: impl AsRef<str>) {
        self.state.subtrees.watched(path.as_ref()).await;
    }

    /// Whether changes of `path` are watched now, on a session that is connected and replies. It does not wait.
    ///
    /// Like the first read, it starts the watch of that cell.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{CacheOptions, CachedConn, MemoryConn, ZkPath};
    /// let cache = CachedConn::new(MemoryConn::new(), CacheOptions::default());
    /// cache.watched("/").await;
    /// assert!(cache.is_watched(&ZkPath::root()));
    /// # Ok(()) }
    /// ```
    pub fn is_watched(&self, path: &ZkPath) -> bool {
        let ticket = self.state.subtrees.ticket(path);
        ticket.is_some_and(|ticket| ticket.connectivity() == Connectivity::Connected)
    }

    /// Returns the size of the entries of a cache with a listener, as [`CacheOptions::with_max_bytes`] counts it.
    #[doc(hidden)] // For the web UI, which shares the inside of the cache.
    pub fn cached_bytes(&self) -> u64 {
        let Some(entries) = self.state.subtrees.shared_entries() else { return 0 };
        // `moka` updates its total lazily.
        entries.run_pending_tasks();
        entries.weighted_size()
    }

    /// Reads a node, and reports where the reply comes from.
    ///
    /// # Errors
    ///
    /// The errors of `get`, `children` and `exists`.
    pub fn read(&self, read: Read) -> Call<'_, CachedReply> {
        Call::new(move |deadline| {
            let request =
                Request::new(read.op(), read.path().clone()).with_chosen_deadline(deadline);
            cached_reply(self.state.read(request, ReadKind::of(&read)), read)
        })
    }

    /// Reads as [`read_many`](crate::ConnExt::read_many) does, and reports where each reply comes from.
    pub fn read_together(&self, reads: Vec<Read>) -> Call<'_, Vec<Result<CachedReply>>> {
        Call::new(move |deadline| {
            let Some(first) = reads.first() else { return Pending::ready(Ok(Vec::new())) };
            let request = Request::new(Op::ReadMany(Vec::new()), first.path().clone());
            self.state.read_many(&request.with_chosen_deadline(deadline), reads)
        })
    }

    /// Like [`read`](Self::read), but the reply includes every write that was confirmed to any client before this call.
    ///
    /// It waits for a [`sync`](crate::ConnExt::sync), which needs a majority of the servers.
    ///
    /// Only the data of an existing node can then come from memory. Its ACL, and the counters of children in
    /// its stat, have the [limits](Self#limits) of other cached replies.
    ///
    /// # Errors
    ///
    /// The errors of `read` and `sync`. Without a quorum, it fails, even with [`CacheOptions::with_max_stale`].
    pub fn fresh(&self, read: Read) -> Call<'_, CachedReply> {
        Call::new(move |deadline| {
            let request = move |op, read: &Read| {
                Request::new(op, read.path().clone()).with_chosen_deadline(deadline)
            };
            let synced = self.state.send(request(Op::Sync, &read));
            let cache = self.state.clone();
            Pending::new(async move {
                synced.await?;
                let request = request(read.op(), &read);
                let kind = ReadKind::of(&read);
                let reply = match cache.lookup(&request, kind, Reuse::Data) {
                    Ok(hit) => Pending::ready(hit.into_reply()),
                    Err(reuse) => cache.fetch(request, kind, reuse).and_then(from_servers),
                };
                cached_reply(reply, read).await
            })
        })
    }
}

/// Which earlier replies may serve a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reuse {
    /// All entries, and reads in flight.
    All,
    /// Only the data of existing nodes. Unlike a new child, a new value always causes an event.
    Data,
    Nothing,
}

/// A reply from memory.
struct Hit {
    reply: Result<Reply>,
    ticket: Ticket,
    age: Duration,
    is_reachable: bool,
}

impl Hit {
    /// Returns the reply to `request` from `entry`, if that is valid and has it.
    fn of(entry: &CacheEntry, kind: ReadKind, request: &Request) -> Option<Hit> {
        if !entry.ticket.is_current() {
            return None;
        }
        let reply = entry.value.reply(kind, request)?;
        let age = entry.sent.elapsed();
        Some(Hit { reply, ticket: entry.ticket.clone(), age, is_reachable: true })
    }

    fn into_reply(self) -> Result<(Reply, ReplyFreshness)> {
        let freshness = self.freshness();
        Ok((self.reply?, freshness))
    }

    fn freshness(&self) -> ReplyFreshness {
        ReplyFreshness { is_cached: true, age: self.age, is_reachable: self.is_reachable }
    }
}

/// The fields of a [`CachedReply`] that are known before the reply itself.
#[derive(Clone, Copy)]
struct ReplyFreshness {
    is_cached: bool,
    age: Duration,
    is_reachable: bool,
}

impl ReplyFreshness {
    const FROM_SERVER: Self = Self { is_cached: false, age: Duration::ZERO, is_reachable: true };

    fn attach_to(self, reply: ReadReply) -> CachedReply {
        let ReplyFreshness { is_cached, age, is_reachable } = self;
        CachedReply { reply, is_cached, age, is_reachable }
    }
}

fn from_servers(reply: Reply) -> Result<(Reply, ReplyFreshness)> {
    Ok((reply, ReplyFreshness::FROM_SERVER))
}

fn cached_reply(reply: Pending<(Reply, ReplyFreshness)>, read: Read) -> Pending<CachedReply> {
    reply.and_then(move |(reply, freshness)| Ok(freshness.attach_to(read.reply(reply)?)))
}

/// The reply to [`CachedConn::read_together`].
type CachedReplies = Vec<Result<CachedReply>>;

/// Converts the reply to a `read_many` of `path`, whose results have this `freshness` in their order.
fn cached_replies(
    path: &ZkPath,
    reply: Reply,
    freshness: impl IntoIterator<Item = ReplyFreshness>,
) -> Result<CachedReplies> {
    let Reply::Many(replies) = reply else {
        return Err(Error::unexpected_reply("read_many", path));
    };
    let replies = replies.into_iter().zip(freshness);
    Ok(replies.map(|(reply, freshness)| Ok(freshness.attach_to(reply?))).collect())
}

impl CacheState {
    fn call(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        let cacheable_kind = match &request.op {
            // A read for a specific session must reach that session.
            _ if request.session.is_some() && !request.op.is_write() => None,
            // Only the inner connection knows to which cell and root a request is routed.
            _ if request.route.provenance.is_some() => None,
            // The same holds for a pinned request, but a sync must still invalidate entries.
            _ if request.route.pin.is_some() && !matches!(request.op, Op::Sync) => None,
            Op::Get(LeaveWatch::No) => Some(ReadKind::Node),
            Op::Exists(LeaveWatch::No) => Some(ReadKind::Stat),
            Op::Children(LeaveWatch::No) => Some(ReadKind::Children),
            Op::ReadMany(reads) if request.bulk.batching == Batching::Paced => {
                return self.read_many(&request, reads.clone()).and_then(|replies| {
                    let replies = replies.into_iter().map(|cached| Ok(cached?.reply));
                    Ok(Reply::Many(replies.collect()))
                });
            }
            Op::Sync => return self.sync(request),
            // The inner connection would wait for a session, but a search may have to fall back in an outage.
            Op::Namespace if self.subtrees.is_one_ensemble() => {
                return Pending::ready(Ok(Reply::NO_CELLS));
            }
            _ => None,
        };
        let Some(kind) = cacheable_kind else {
            return match &request.op {
                op if op.is_write() => self.write(request),
                op if op.watch_kind().is_some() || matches!(op, Op::WatchTree) => {
                    self.watch(request)
                }
                _ => self.send(request),
            };
        };
        self.read(request, kind).and_then(|(reply, _)| Ok(reply))
    }

    /// Sends a request that leaves a watch, and makes the cache learn of each event before the caller does.
    fn watch(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        let hook = self.subtrees.event_hook(request.path.clone());
        self.send(request).and_then(move |mut reply| {
            match &mut reply {
                Reply::Node(_, Some(watch))
                | Reply::Children(_, Some(watch))
                | Reply::Exists(_, Some(watch)) => watch.before_events(hook),
                Reply::Tree(watch) => watch.before_events(hook),
                _ => {}
            }
            Ok(reply)
        })
    }

    fn write(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        self.subtrees.invalidate_written(&request);
        let needs_guard = self.has_fallback || matches!(request.op, Op::SetAcl { .. });
        let guard =
            needs_guard.then(|| WriteGuard { cache: self.clone(), request: Some(request.clone()) });
        let reply = match self.callers {
            Callers::One => {
                let subtrees = self.subtrees.with_aliases(&request.path);
                order::track(subtrees, request, |request| self.send(request))
            }
            Callers::Independent => self.send(request.reorderable()),
        };
        let Some(guard) = guard else { return reply };
        reply.and_then(move |reply| {
            guard.succeeded();
            Ok(reply)
        })
    }

    /// Syncs, and then invalidates the entries of the cell, because they may lack changes without an event.
    ///
    /// The syncs of recipes and helpers are pinned or reorderable. They only make a follower catch up, and events
    /// report those changes. So they invalidate only their own node, and a preload need not read its tree again.
    fn sync(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        let subtrees = self.subtrees.with_aliases(&request.path);
        let outdated = subtrees.clone();
        let is_internal = request.route.pin.is_some() || request.order.is_reorderable;
        let own_node = is_internal.then(|| (self.clone(), request.path.clone()));
        let outdate = move |reply| {
            match own_node {
                Some((cache, path)) => cache.subtrees.invalidate_node(&path),
                None => outdated.iter().for_each(|subtree| subtree.synced()),
            }
            Ok(reply)
        };
        let sync = |request| self.send(request).and_then(outdate);
        match self.callers {
            Callers::One => order::track(subtrees, request, sync),
            Callers::Independent => sync(request),
        }
    }

    /// Serves `request` from a fresh entry, or else from the servers, or else by a fallback.
    fn read(
        self: &Arc<Self>,
        request: Request,
        kind: ReadKind,
    ) -> Pending<(Reply, ReplyFreshness)> {
        let reuse = match self.lookup(&request, kind, Reuse::All) {
            Ok(hit) => return Pending::ready(hit.into_reply()),
            Err(reuse) => reuse,
        };
        if !self.may_fall_back(&request) {
            return self.fetch(request, kind, reuse).and_then(from_servers);
        }
        let read = kind.read(request.path.clone());
        let fetch = move |cache: &Arc<Self>, request| cache.fetch(request, kind, reuse);
        let served = self.fetch_or_fall_back(request, std::slice::from_ref(&read), Box::new(fetch));
        served.and_then(move |served| match served {
            Served::Servers(reply) => from_servers(reply),
            Served::Memory(mut hits) => {
                let unexpected = || Error::unexpected_reply(read.name(), read.path());
                hits.pop().ok_or_else(unexpected)?.into_reply()
            }
        })
    }

    /// Returns the fresh entry for `request` that `reuse` allows, or else what its fetch may still reuse.
    fn lookup(&self, request: &Request, kind: ReadKind, reuse: Reuse) -> Result<Hit, Reuse> {
        // A read must not overtake a pending write or sync.
        let subtree = self.subtrees.of(request.path.as_str()).filter(|it| it.in_flight.is_empty());
        let Some(subtree) = subtree else { return Err(Reuse::Nothing) };
        let hit = self.find(&subtree, request, kind, self.options.acl_bound);
        hit.filter(|hit| reuse == Reuse::All || matches!(hit.reply, Ok(Reply::Node(..))))
            .ok_or(reuse)
    }

    /// Returns the reply to `request` if it is cached and not older than `max_age`.
    fn find(
        &self,
        subtree: &WatchedSubtree,
        request: &Request,
        kind: ReadKind,
        max_age: Duration,
    ) -> Option<Hit> {
        // No event reaches the child of a `fork`.
        check_not_forked().ok()?;
        kind.sources().iter().find_map(|source| {
            let entry = subtree.entries.get(&Key { path: request.path.clone(), kind: *source })?;
            // This comes first: once the events are settled, they have invalidated their entries.
            let may_lag = entry.ticket.may_lag();
            let hit = Hit::of(&entry, kind, request)?;
            let age = hit.age;
            let is_fresh = age <= max_age && !may_lag && !entry.ticket.predates_sync();
            let is_reachable = match entry.ticket.connectivity() {
                Connectivity::Connected if is_fresh => true,
                // Independent callers get only entries that were fresh when the outage began: the ACL of an older
                // entry may have changed. For one caller, `fallback` decides.
                Connectivity::Outage(outage)
                    if self.callers == Callers::Independent
                        && outage < self.options.max_stale
                        && age.saturating_sub(outage) <= max_age =>
                {
                    false
                }
                _ => return None,
            };
            Some(Hit { is_reachable, ..hit })
        })
    }

    /// Reads from the servers, and stores the reply. With `Reuse::All`, it may join such a read in flight.
    fn fetch(self: &Arc<Self>, request: Request, kind: ReadKind, reuse: Reuse) -> Pending<Reply> {
        let Some(ticket) = self.subtrees.ticket(&request.path) else {
            return self.send(request);
        };
        let key = Key { path: request.path.clone(), kind };
        // A shared read can be sent or repeated after the later writes of this task, and would then show them.
        let is_unordered = self.callers == Callers::Independent || request.order.is_idempotent;
        let mut fills = self.fills.lock();
        let joined = fills.get(&key).and_then(|fill| {
            // The read in flight must have missed no change, and must end by this request's deadline.
            let can_join = is_unordered
                && reuse == Reuse::All
                && fill.ticket.is_current()
                && !fill.ticket.predates_sync()
                && !fill.ticket.predates_event()
                && fill.deadline <= request.deadline();
            if can_join { fill.response.upgrade() } else { None }
        });
        let is_joined = joined.is_some();
        let response = joined.unwrap_or_else(|| {
            let id = fastrand::u64(..);
            let deadline = request.deadline();
            let stored = ticket.clone();
            let sent = Moment::now();
            let read = self.send(request.clone());
            // The guard locks `fills` when it is dropped. It is created after the call, so that a panic in the call
            // cannot deadlock.
            let guard = FillGuard { cache: self.clone(), key: key.clone(), id };
            let response = async move { guard.finish(read.await, stored, sent) }.boxed().shared();
            // The read of a scan waits behind that scan and can outlast its deadline, so no other read may join it.
            let is_bulk = request.bulk.scheduling != Scheduling::Single;
            if let Some(response) = response.downgrade().filter(|_| !is_bulk) {
                fills.insert(key, Fill { id, ticket, deadline, response });
            }
            response
        });
        drop(fills);
        let cache = self.clone();
        Pending::new(async move {
            match response.await {
                Ok(value) => {
                    let unexpected =
                        || Err(Error::unexpected_reply(request.op.name(), &request.path));
                    value.reply(kind, &request).unwrap_or_else(unexpected)
                }
                // The shared read may have had an earlier deadline, so try again.
                Err(_) if is_joined => cache.send(request).await,
                Err(err) => Err(err),
            }
        })
    }

    /// Returns the cached reply to each of `reads`. One miss in a cell discards all hits in that cell.
    ///
    /// A reply from the servers could be newer than the cached replies, including the replies that follow it. A scan needs
    /// that order only among the reads of one node.
    fn find_many(&self, request: &Request, reads: &[Read]) -> Vec<Option<Hit>> {
        let subtrees: Vec<_> =
            reads.iter().map(|read| self.subtrees.of(read.path().as_str())).collect();
        let find = |(read, subtree): (&Read, &Option<Arc<WatchedSubtree>>)| {
            let subtree = subtree.as_ref().filter(|subtree| subtree.in_flight.is_empty())?;
            let request = request.subrequest(read.op(), read.path().clone());
            self.find(subtree, &request, ReadKind::of(read), self.options.acl_bound)
        };
        let mut hits: Vec<Option<Hit>> = reads.iter().zip(&subtrees).map(find).collect();
        if request.bulk.scheduling == Scheduling::Scan {
            let mut rest = hits.as_mut_slice();
            for node in reads.chunk_by(|one, other| one.path() == other.path()) {
                let Some(own) = rest.split_off_mut(..node.len()) else { break };
                if !own.iter().all(|hit| hit.as_ref().is_some_and(|hit| hit.ticket.is_current())) {
                    own.fill_with(|| None);
                }
            }
            return hits;
        }
        let mut incomplete: Vec<&WatchedSubtree> = Vec::new();
        for (hit, subtree) in hits.iter().zip(&subtrees) {
            // An event may have arrived between two lookups.
            let is_current = hit.as_ref().is_some_and(|hit| hit.ticket.is_current());
            if let Some(subtree) = subtree.as_deref().filter(|_| !is_current)
                && !incomplete.iter().any(|known| std::ptr::eq(*known, subtree))
            {
                incomplete.push(subtree);
            }
        }
        for (hit, subtree) in hits.iter_mut().zip(&subtrees) {
            if subtree.as_ref().is_none_or(|own| incomplete.iter().any(|other| own.may_be(other))) {
                *hit = None;
            }
        }
        hits
    }

    /// Serves `reads` from memory in the cells in which all are fresh, and the rest from the servers or by a fallback.
    fn read_many(self: &Arc<Self>, request: &Request, reads: Vec<Read>) -> Pending<CachedReplies> {
        let hits = self.find_many(request, &reads);
        if !self.may_fall_back(request) || hits.iter().all(Option::is_some) {
            return self.serve(request, reads, hits);
        }
        // Each cell gets its own request, because one reply for all would wait for the slowest.
        let cells = self.subtrees.split_by_cell(reads.into_iter().zip(hits));
        let is_one_cell = cells.len() == 1;
        let parts = cells.into_iter().map(|part| {
            let reply = self.read_cell(request, part.reads.clone(), part.values);
            reply.map(|result| (part.indices, part.reads, result))
        });
        let parts = join_all(parts);
        Pending::new(async move {
            let mut all = Vec::new();
            for (indices, reads, result) in parts.await {
                let replies = match result {
                    Ok(replies) => replies,
                    Err(err) if is_one_cell => return Err(err),
                    Err(err) => {
                        let of = |read: &Read| err.clone().with_op(read.name()).at(read.path());
                        reads.iter().map(|read| Err(of(read))).collect()
                    }
                };
                all.extend(indices.into_iter().zip(replies));
            }
            all.sort_by_key(|(index, _)| *index);
            Ok(all.into_iter().map(|(_, reply)| reply).collect())
        })
    }

    /// Serves the `reads` of one cell from their fresh `hits`, or else from the servers, or else by a fallback.
    fn read_cell(
        self: &Arc<Self>,
        request: &Request,
        reads: Vec<Read>,
        hits: Vec<Option<Hit>>,
    ) -> Pending<CachedReplies> {
        if hits.iter().all(Option::is_some) {
            return self.serve(request, reads, hits);
        }
        // `fetch_missing` replaces the operation.
        let request = request.subrequest(Op::ReadMany(Vec::new()), request.path.clone());
        let missing = reads.clone();
        let fetch = move |cache: &Arc<Self>, request: Request| {
            let hits = match request.bulk.scheduling {
                Scheduling::Scan => cache.find_many(&request, &missing),
                _ => missing.iter().map(|_| None).collect(),
            };
            cache.fetch_missing(&request, missing.clone(), hits)
        };
        let path = request.path.clone();
        let served = self.fetch_or_fall_back(request, &reads, Box::new(fetch));
        served.and_then(move |served| match served {
            Served::Servers(reply) => {
                cached_replies(&path, reply, std::iter::repeat(ReplyFreshness::FROM_SERVER))
            }
            Served::Memory(hits) => {
                let replies = hits.into_iter().zip(reads).map(|(hit, read)| {
                    let (reply, freshness) = hit.into_reply()?;
                    Ok(freshness.attach_to(read.reply(reply)?))
                });
                Ok(replies.collect())
            }
        })
    }

    /// Like `fetch_missing`, and reports where each reply comes from.
    fn serve(
        self: &Arc<Self>,
        request: &Request,
        reads: Vec<Read>,
        hits: Vec<Option<Hit>>,
    ) -> Pending<CachedReplies> {
        let freshness: Vec<_> = hits
            .iter()
            .map(|hit| hit.as_ref().map_or(ReplyFreshness::FROM_SERVER, Hit::freshness))
            .collect();
        let path = request.path.clone();
        let reply = self.fetch_missing(request, reads, hits);
        reply.and_then(move |reply| cached_replies(&path, reply, freshness))
    }

    /// Serves `reads` from `hits`. Fetches the misses with one request, and stores the replies.
    fn fetch_missing(
        self: &Arc<Self>,
        request: &Request,
        reads: Vec<Read>,
        hits: Vec<Option<Hit>>,
    ) -> Pending<Reply> {
        let mut replies = Vec::with_capacity(reads.len());
        let mut missing = Vec::new();
        for (index, (read, hit)) in reads.into_iter().zip(hits).enumerate() {
            match hit {
                Some(found) => replies.push(found.reply.and_then(|reply| read.reply(reply))),
                None => {
                    // A placeholder, which remains only if the response has too few results.
                    replies.push(Err(Error::unexpected_reply(read.name(), read.path())));
                    missing.push((index, self.subtrees.ticket(read.path()), read));
                }
            }
        }
        if missing.is_empty() {
            return Pending::ready(Ok(Reply::Many(replies)));
        }
        let reads: Vec<_> = missing.iter().map(|(.., read)| read.clone()).collect();
        let pending =
            self.send(request.subrequest(Op::ReadMany(reads.clone()), request.path.clone()));
        let cache = self.clone();
        let sent = Moment::now();
        pending.and_then(move |response| {
            let Reply::Many(found) = response else { return Ok(response) };
            // A listing has no stat here, so it can be cached only beside another read of the same node.
            let stats: Vec<_> =
                (0..found.len()).map(|at| stat_beside(at, &reads, &found)).collect();
            for (((index, ticket, read), reply), stat) in missing.into_iter().zip(found).zip(stats)
            {
                let value = CachedValue::of_read(&reply, stat);
                if let (Some(ticket), Some(value)) = (ticket, value) {
                    cache.store(read.path(), value, ticket, sent);
                }
                replies[index] = reply;
            }
            Ok(Reply::Many(replies))
        })
    }

    /// Runs `task` in the background until the last `CachedConn` is dropped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut owner = self.owner.clone();
        // Without a thread, no cell is watched and nothing is cached, so the task would have nothing to do.
        let _ = BACKGROUND.spawn(async move {
            tokio::select! {
                biased;
                _ = owner.changed() => {}
                () = task => {}
            }
        });
    }

    /// Caches `value` for `path`, unless a change has invalidated `ticket`.
    fn store(&self, path: &ZkPath, value: CachedValue, ticket: Ticket, sent: Moment) {
        ticket.settle_events();
        if let Some(subtree) = self.subtrees.of(path.as_str()).filter(|_| ticket.is_current()) {
            let key = Key { path: path.clone(), kind: value.kind() };
            subtree.entries.insert(key, Arc::new(CacheEntry { value, ticket, sent }));
        }
    }
}

/// Returns the stat that a neighbour of the read `at` has found for the same node.
fn stat_beside(at: usize, reads: &[Read], found: &[Result<ReadReply>]) -> Option<Stat> {
    let path = reads.get(at)?.path();
    [at.wrapping_sub(1), at + 1].into_iter().find_map(|other| match found.get(other)? {
        _ if reads.get(other)?.path() != path => None,
        Ok(ReadReply::Node(node)) => Some(node.stat),
        Ok(ReadReply::Exists(stat)) => *stat,
        _ => None,
    })
}

/// Invalidates the nodes of a write once more when it is dropped.
///
/// A read of another task can overtake the write, and cache the old state. No event invalidates that entry if the write
/// sets an ACL, or if the cell has stopped replying.
struct WriteGuard {
    cache: Arc<CacheState>,
    /// `None` once an event has done that.
    request: Option<Request>,
}

impl WriteGuard {
    fn succeeded(mut self) {
        self.request.take_if(|request| !matches!(request.op, Op::SetAcl { .. }));
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        if let Some(request) = &self.request {
            self.cache.subtrees.invalidate_written(request);
        }
    }
}

/// Removes a read from [`CacheState::fills`] when it has ended or is no longer needed.
struct FillGuard {
    cache: Arc<CacheState>,
    key: Key,
    id: u64,
}

impl FillGuard {
    fn finish(self, reply: Result<Reply>, ticket: Ticket, sent: Moment) -> Result<CachedValue> {
        let value = CachedValue::of(reply, &self.key.path)?;
        self.cache.store(&self.key.path, value.clone(), ticket, sent);
        Ok(value)
    }
}

impl Drop for FillGuard {
    fn drop(&mut self) {
        let mut fills = self.cache.fills.lock();
        if fills.get(&self.key).is_some_and(|fill| fill.id == self.id) {
            fills.remove(&self.key);
        }
    }
}

impl Conn for CachedConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.state.call(request)
    }

    fn close(&self) -> Pending<()> {
        self.state.conn.close()
    }
}

impl fmt::Display for CachedConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cached({})", self.state.conn)
    }
}

impl fmt::Debug for CachedConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedConn").field("conn", &self.state.conn).finish_non_exhaustive()
    }
}

/// Where the reply to a read that may fall back has come from.
enum Served {
    Servers(Reply),
    /// One hit for each node of the request.
    Memory(Vec<Hit>),
}

#[cfg(test)]
mod tests;
