//! `CachedConn`: a wrapper that caches reads in memory and invalidates them by watch events.
//!
//! One recursive watch per cell reports every change. The connection delivers its events before any
//! later reply, so an entry is invalid before its caller can have seen anything newer. That keeps the
//! guarantees of a ZooKeeper session: callers see their own writes, and never read backwards.
//!
//! Correctness does not depend on which entries `moka` keeps. Each entry has the [stamp](stamps) that its
//! path had before the read, and is valid only while that stamp is current. So a late reply cannot hide a
//! change.
//!
//! A [`Ticket`] holds that stamp, and also becomes invalid when the watch may have missed events. A [`WatchedSubtree`]
//! is what one watch covers: a cell, or a whole ensemble.

mod entry;
mod options;
mod order;
mod preload;
mod stamps;
pub(crate) mod subtree;
mod ticket;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};
use parking_lot::Mutex;

pub use self::options::CacheOptions;
pub(crate) use self::subtree::Listener;

use self::entry::{CacheEntry, CachedValue, Key, ReadKind};
use self::order::Callers;
use self::subtree::{Subtrees, WatchedSubtree};
use self::ticket::{Connectivity, Ticket};
use super::{Call, Conn, ConnExt as _, Pending};
use crate::model::{
    Error, LeaveWatch, Moment, Op, Read, ReadReply, Reply, Request, Result, Scheduling, Stat,
    ZkPath,
};
use crate::runtime::background::check_not_forked;

/// A connection that serves reads from memory. Everything else goes to the connection that it wraps.
///
/// Callers see what they would see without it: their own writes, and never an older state after a newer
/// state. Missing nodes are cached, too. Reads that leave a watch, and reads of ACLs, always go to the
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
/// A read never overtakes an earlier write or [`sync`](crate::ConnExt::sync): until the reply to that call
/// has been awaited, all reads of its cell go to the servers. After a `sync`, each node of the cell is read
/// again. A [`read_many`](crate::ConnExt::read_many) is served from memory for all of its nodes in a cell, or
/// for none of them. Concurrent misses of a node share one request if they are
/// [declared idempotent](crate::ScopedConn::with_idempotence).
///
/// # Limits
///
/// - ZooKeeper reports no changes of ACLs, and since 3.8.4 and 3.9.2 no changes of nodes that the session may
///   not read. So a listing can lack such a child, or still have it, for up to
///   [`CacheOptions::with_acl_bound`] or until a `sync`.
/// - A read from memory can overtake an earlier read that is still in flight. Await the first read, or use
///   `read_many`, if their order matters.
/// - If the future of a write is dropped, reads of other nodes no longer wait for that write.
///
/// Servers before 3.6 have no recursive watches. Then all reads go to the servers.
///
/// [`CacheOptions::with_max_stale`] gives the stale reads of Vitess's `zkocc`.
///
/// # Faults
///
/// - Entries from before a reconnect are never used after it.
/// - After a session expiry, nothing is served from memory until the new session watches the cell.
/// - A certificate that is unreadable or rejected counts as a lost connection. Before the first session, calls fail
///   with `AuthFailed`.
/// - An unreachable cell does not affect reads of other cells, and their traffic does not evict its entries.
/// - The cache keeps working while the caller's runtime is idle, blocked or gone.
#[derive(Clone)]
#[doc(alias = "zkocc")]
pub struct CachedConn(Arc<CacheState>);

/// The state of a `CachedConn`: the wrapped connection, the entries, and the watches that invalidate them.
struct CacheState {
    conn: Arc<dyn Conn>,
    options: CacheOptions,
    callers: Callers,
    subtrees: Subtrees,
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
    /// How long ago a server sent it. It is still current while the cell is reachable.
    pub age: Duration,
    /// Whether a server of the cell is reachable. If not, the node may have changed.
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
        let subtrees = Subtrees::new(conn.clone(), listener, options.clone(), callers);
        let fills = Mutex::default();
        let cache = Arc::new(CacheState { conn, options, callers, subtrees, fills });
        preload::start(&cache);
        CachedConn(cache)
    }

    /// Waits until the cell of `path` is watched, so that its reads can be cached.
    ///
    /// The first read also starts the watch, so calling this is optional.
    ///
    /// It returns if the servers have no recursive watches, or the connection is closed. It keeps waiting while the
    /// cell is down or misconfigured.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn watched(&self, path: impl AsRef<str>) {
        self.0.subtrees.watched(path.as_ref()).await;
    }

    /// Whether changes of `path` are watched now, on a session that is connected. It does not wait.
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
        let ticket = self.0.subtrees.ticket(path);
        ticket.is_some_and(|ticket| ticket.connectivity() == Connectivity::Connected)
    }

    /// Returns the size of the entries of a cache with a listener, as [`CacheOptions::with_max_bytes`] counts it.
    #[doc(hidden)] // For the web UI, which shares the inside of the cache.
    pub fn cached_bytes(&self) -> u64 {
        let Some(entries) = self.0.subtrees.shared_entries() else { return 0 };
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
            self.0.read(request, ReadKind::of(&read), Reuse::All).into_reply(read)
        })
    }

    /// Reads as [`read_many`](crate::ConnExt::read_many) does, and reports where each reply comes from.
    pub fn read_together(&self, reads: Vec<Read>) -> Call<'_, Vec<Result<CachedReply>>> {
        Call::new(move |deadline| self.start_reads(reads, deadline))
    }

    fn start_reads(
        &self,
        reads: Vec<Read>,
        deadline: Option<Moment>,
    ) -> Pending<Vec<Result<CachedReply>>> {
        let Some(first) = reads.first() else { return Pending::ready(Ok(Vec::new())) };
        let request = Request::new(Op::ReadMany(Vec::new()), first.path().clone())
            .with_chosen_deadline(deadline);
        let hits = self.0.find_many(&request, &reads, self.0.options.acl_bound);
        let freshness: Vec<_> = hits
            .iter()
            .map(|hit| hit.as_ref().map_or(ReplyFreshness::FROM_SERVER, Hit::freshness))
            .collect();
        self.0.fetch_missing(&request, reads, hits).and_then(move |reply| {
            let Reply::Many(replies) = reply else {
                return Err(Error::unexpected_reply(request.op.name(), &request.path));
            };
            let replies = replies.into_iter().zip(freshness);
            Ok(replies.map(|(reply, freshness)| Ok(freshness.attach_to(reply?))).collect())
        })
    }

    /// Reads a node as [`read`](Self::read) does, but not older than any write that was confirmed to any
    /// client before this call.
    ///
    /// It waits for a [`sync`](crate::ConnExt::sync), and so for a majority of the servers.
    ///
    /// Only the data of an existing node can then come from memory. Its ACL, and the counters of children in
    /// its stat, have the [limits](Self#limits) of other cached replies.
    ///
    /// # Errors
    ///
    /// The errors of `read` and `sync`. Without a quorum, it fails.
    pub fn fresh(&self, read: Read) -> Call<'_, CachedReply> {
        Call::new(move |deadline| {
            let synced = self.0.conn.sync(read.path()).start_by(deadline);
            let cache = self.0.clone();
            Pending::new(async move {
                synced.await?;
                let request =
                    Request::new(read.op(), read.path().clone()).with_chosen_deadline(deadline);
                cache.read(request, ReadKind::of(&read), Reuse::Data).into_reply(read).await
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

/// Where the reply to a read comes from.
enum ReplySource {
    Memory(Hit),
    Servers(Pending<Reply>),
}

impl ReplySource {
    fn into_reply(self, read: Read) -> Pending<CachedReply> {
        let (freshness, reply) = match self {
            ReplySource::Memory(hit) => (hit.freshness(), Pending::ready(hit.reply)),
            ReplySource::Servers(reply) => (ReplyFreshness::FROM_SERVER, reply),
        };
        reply.and_then(move |reply| Ok(freshness.attach_to(read.reply(reply)?)))
    }
}

impl CacheState {
    fn call(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        let cacheable_kind = match &request.op {
            // A read for a specific session must reach that session.
            _ if request.session.is_some() && !request.op.is_write() => None,
            // Only the inner connection knows to which cell and root a request is routed.
            _ if request.provenance.is_some() => None,
            // The same holds for a pinned request, but a sync must still invalidate entries.
            _ if request.pin.is_some() && !matches!(request.op, Op::Sync) => None,
            Op::Get(LeaveWatch::No) => Some(ReadKind::Node),
            Op::Exists(LeaveWatch::No) => Some(ReadKind::Stat),
            Op::Children(LeaveWatch::No) => Some(ReadKind::Children),
            Op::ReadMany(reads) if !request.is_atomic => {
                return self.read_many(&request, reads.clone(), self.options.acl_bound);
            }
            Op::Sync => return self.sync(request),
            _ => None,
        };
        let Some(kind) = cacheable_kind else {
            return if request.op.is_write() {
                self.write(request)
            } else {
                self.conn.call(request)
            };
        };
        match self.read(request, kind, Reuse::All) {
            ReplySource::Memory(hit) => Pending::ready(hit.reply),
            ReplySource::Servers(reply) => reply,
        }
    }

    fn write(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        self.subtrees.invalidate_written(&request);
        let set_acl = matches!(request.op, Op::SetAcl { .. }).then(|| request.clone());
        let reply = match self.callers {
            Callers::One => {
                order::track(self.subtrees.with_aliases(&request.path), self.conn.call(request))
            }
            Callers::Independent => self.conn.call(request.reorderable()),
        };
        let Some(set_acl) = set_acl else { return reply };
        // A read of another task can overtake the write, and a new ACL has no event that would invalidate its entry.
        let cache = self.clone();
        reply.and_then(move |reply| {
            cache.subtrees.invalidate_written(&set_acl);
            Ok(reply)
        })
    }

    /// Syncs, and then invalidates the entries of the cell, because they may lack changes without an event.
    fn sync(&self, request: Request) -> Pending<Reply> {
        let subtrees = self.subtrees.with_aliases(&request.path);
        let outdated = subtrees.clone();
        let outdate = move |reply| {
            outdated.iter().for_each(|subtree| subtree.synced());
            Ok(reply)
        };
        let synced = self.conn.call(request).and_then(outdate);
        match self.callers {
            Callers::One => order::track(subtrees, synced),
            Callers::Independent => synced,
        }
    }

    fn read(self: &Arc<Self>, request: Request, kind: ReadKind, reuse: Reuse) -> ReplySource {
        let Some(subtree) = self.subtrees.of(request.path.as_str()) else {
            return ReplySource::Servers(self.conn.call(request));
        };
        // A read must not overtake a pending write or sync.
        let reuse = if subtree.in_flight.is_empty() { reuse } else { Reuse::Nothing };
        let find = || self.find(&subtree, &request, kind, self.options.acl_bound);
        let hit = match reuse {
            Reuse::All => find(),
            Reuse::Data => find().filter(|hit| matches!(hit.reply, Ok(Reply::Node(..)))),
            Reuse::Nothing => None,
        };
        match hit {
            Some(hit) => ReplySource::Memory(hit),
            None => ReplySource::Servers(self.fetch(request, kind, reuse)),
        }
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
            let age = entry.sent.elapsed();
            let is_reachable = match entry.ticket.connectivity() {
                Connectivity::Connected if age <= max_age && !entry.ticket.predates_sync() => true,
                // During an outage, use only entries that were fresh when it began: the ACL of an older entry
                // may have changed.
                Connectivity::Outage(outage)
                    if outage < self.options.max_stale && age.saturating_sub(outage) <= max_age =>
                {
                    false
                }
                _ => return None,
            };
            if !entry.ticket.is_current() {
                return None;
            }
            let reply = entry.value.reply(kind, request)?;
            Some(Hit { reply, ticket: entry.ticket.clone(), age, is_reachable })
        })
    }

    /// Reads from the servers, and stores the reply. With `Reuse::All`, it may join such a read in flight.
    fn fetch(self: &Arc<Self>, request: Request, kind: ReadKind, reuse: Reuse) -> Pending<Reply> {
        let Some(ticket) = self.subtrees.ticket(&request.path) else {
            return self.conn.call(request);
        };
        let key = Key { path: request.path.clone(), kind };
        // A shared read can be sent or repeated after the later writes of this task, and would then show them.
        let is_unordered = self.callers == Callers::Independent || request.is_idempotent;
        let mut fills = self.fills.lock();
        let joined = fills.get(&key).and_then(|fill| {
            // The read in flight must have missed no change, and must end by this request's deadline.
            let can_join = is_unordered
                && reuse == Reuse::All
                && fill.ticket.is_current()
                && !fill.ticket.predates_sync()
                && fill.deadline <= request.deadline();
            if can_join { fill.response.upgrade() } else { None }
        });
        let is_joined = joined.is_some();
        let response = joined.unwrap_or_else(|| {
            let id = fastrand::u64(..);
            let deadline = request.deadline();
            let stored = ticket.clone();
            let sent = Moment::now();
            let read = self.conn.call(request.clone());
            // The guard locks `fills` when it is dropped. It is created after the call, so that a panic in the call
            // cannot deadlock.
            let guard = FillGuard { cache: self.clone(), key: key.clone(), id };
            let response = async move { guard.finish(read.await, stored, sent) }.boxed().shared();
            // The read of a scan waits behind that scan and can outlast its deadline, so no other read may join it.
            let is_bulk = request.scheduling != Scheduling::Single;
            if let Some(response) = response.downgrade().filter(|_| !is_bulk) {
                fills.insert(key, Fill { id, ticket, deadline, response });
            }
            response
        });
        drop(fills);
        let conn = self.conn.clone();
        Pending::new(async move {
            match response.await {
                Ok(value) => {
                    let unexpected =
                        || Err(Error::unexpected_reply(request.op.name(), &request.path));
                    value.reply(kind, &request).unwrap_or_else(unexpected)
                }
                // The shared read may have had an earlier deadline, so try again.
                Err(_) if is_joined => conn.call(request).await,
                Err(err) => Err(err),
            }
        })
    }

    /// Returns the cached reply to each of `reads`. One miss in a cell discards all hits in that cell.
    ///
    /// A reply from the servers could be newer than the cached replies, including the replies that follow it.
    fn find_many(&self, request: &Request, reads: &[Read], max_age: Duration) -> Vec<Option<Hit>> {
        let subtrees: Vec<_> =
            reads.iter().map(|read| self.subtrees.of(read.path().as_str())).collect();
        let find = |(read, subtree): (&Read, &Option<Arc<WatchedSubtree>>)| {
            let subtree = subtree.as_ref().filter(|subtree| subtree.in_flight.is_empty())?;
            let request = request.subrequest(read.op(), read.path().clone());
            self.find(subtree, &request, ReadKind::of(read), max_age)
        };
        let mut hits: Vec<Option<Hit>> = reads.iter().zip(&subtrees).map(find).collect();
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

    /// Serves `reads` from memory in the cells in which all are cached. Fetches the rest with one request.
    fn read_many(
        self: &Arc<Self>,
        request: &Request,
        reads: Vec<Read>,
        max_age: Duration,
    ) -> Pending<Reply> {
        let hits = self.find_many(request, &reads, max_age);
        self.fetch_missing(request, reads, hits)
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
        let reads = missing.iter().map(|(.., read)| read.clone()).collect();
        let pending = self.conn.call(request.subrequest(Op::ReadMany(reads), request.path.clone()));
        let cache = self.clone();
        let sent = Moment::now();
        pending.and_then(move |response| {
            let Reply::Many(found) = response else { return Ok(response) };
            // A listing has no stat here, so it can be cached only after a `Get` of the same node.
            let mut last_node: Option<(ZkPath, Stat)> = None;
            for ((index, ticket, read), reply) in missing.into_iter().zip(found) {
                let stat = last_node.take().filter(|(path, _)| path == read.path());
                let value = CachedValue::of_read(&reply, stat.map(|(_, stat)| stat));
                if let Some(CachedValue::Node(node)) = &value {
                    last_node = Some((read.path().clone(), node.stat));
                }
                if let (Some(ticket), Some(value)) = (ticket, value) {
                    cache.store(read.path(), value, ticket, sent);
                }
                replies[index] = reply;
            }
            Ok(Reply::Many(replies))
        })
    }

    /// Caches `value` for `path`, unless a change has invalidated `ticket`.
    fn store(&self, path: &ZkPath, value: CachedValue, ticket: Ticket, sent: Moment) {
        if let Some(subtree) = self.subtrees.of(path.as_str()).filter(|_| ticket.is_current()) {
            let key = Key { path: path.clone(), kind: value.kind() };
            subtree.entries.insert(key, Arc::new(CacheEntry { value, ticket, sent }));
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
        self.0.call(request)
    }

    fn close(&self) -> Pending<()> {
        self.0.conn.close()
    }
}

impl fmt::Display for CachedConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cached({})", self.0.conn)
    }
}

impl fmt::Debug for CachedConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedConn").field("conn", &self.0.conn).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
