//! `CachedConn`: a wrapper that caches reads in memory and invalidates them by watch events.
//!
//! One recursive watch per cell reports every change. The connection delivers its events before any
//! later reply, so an entry is invalid before its caller can have seen anything newer. That keeps the
//! guarantees of a ZooKeeper session: callers see their own writes, and never read backwards.
//!
//! Correctness does not depend on which entries `moka` keeps. Each entry has the [stamp](stamps) that its
//! path had before the read, and is valid only while that stamp is current. So a late reply cannot hide a
//! change.

mod entry;
mod options;
mod preload;
mod stamps;
mod subtree;
mod sync_queue;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};

pub use self::options::CacheOptions;
pub(crate) use self::subtree::{Listener, Notification};

use self::entry::{Entry, Key, Kind, Value};
use self::subtree::{Subtrees, Ticket};
use self::sync_queue::SyncQueues;
use super::{Conn, ConnExt as _, Pending};
use crate::deadline::Deadline;
use crate::error::Error;
use crate::path::ZkPath;
use crate::request::{LeaveWatch, Op, Read, ReadReply, Reply, Request};

/// A connection that answers reads from memory. All else goes to the connection that it wraps.
///
/// Callers see what they would see without it: their own writes, and never an older state after a newer
/// one. Missing nodes are cached, too. Reads that leave a watch, and reads of access lists, always go to
/// the servers.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{CacheOptions, CachedConn, ConnExt, MemoryConn, Mode, Read, Version, ZkPath};
/// let conn = CachedConn::new(MemoryConn::new(), CacheOptions::default());
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// conn.watched("/motd").await;
/// conn.get("/motd").await?;
/// // No server is asked here.
/// let read = conn.read(Read::Get(ZkPath::new("/motd")?)).await?;
/// assert!(read.is_cached && read.is_reachable);
/// conn.set("/motd", "bye", Version::Any).await?;
/// assert_eq!(conn.get("/motd").await?.data, "bye");
/// # Ok(()) }
/// ```
///
/// [`sync`](crate::ConnExt::sync) makes later reads as new as all writes that were confirmed to any
/// client before. Callers that wait for it at the same time share one request.
///
/// # Limits
///
/// ZooKeeper reports neither changes of access lists nor changes of nodes that the session may not read.
/// [`CacheOptions::acl_bound`] limits how long they can stay unnoticed.
///
/// Servers before 3.6 have no recursive watches. Then all reads go to the servers.
///
/// The stale reads of Vitess's `zkocc` are those with [`CacheOptions::max_stale`].
#[derive(Clone)]
#[doc(alias = "zkocc")]
pub struct CachedConn(Arc<Cache>);

/// The state of a `CachedConn`: the wrapped connection, the entries, and the watches that invalidate them.
struct Cache {
    conn: Arc<dyn Conn>,
    options: CacheOptions,
    entries: moka::sync::Cache<Key, Arc<Entry>>,
    subtrees: Subtrees,
    /// Reads in flight. Later reads with the same key share their reply.
    fills: Mutex<HashMap<Key, Fill>>,
    sync_queues: Arc<SyncQueues>,
}

/// The reply to a read that may have several callers.
type Answer = BoxFuture<'static, Result<Value, Error>>;

/// A read in flight whose reply will be cached.
struct Fill {
    id: u64,
    ticket: Ticket,
    deadline: Deadline,
    answer: WeakShared<Answer>,
}

/// The cap on the lifetime of entries, because `moka` panics on extreme durations.
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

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
    /// Whether a server of the cell answers. If not, the node may have changed.
    pub is_reachable: bool,
}

impl CachedConn {
    /// Caches reads of `conn`. Sends no request yet, except for [`CacheOptions::preload`].
    pub fn new(conn: impl Conn, options: CacheOptions) -> CachedConn {
        Self::with_listener(conn, options, Box::new(|_| {}))
    }

    /// As [`new`](Self::new). `listener` learns of each change after the cache, and before any later reply.
    ///
    /// It runs on the thread of the connection. It must be fast and must not use the connection.
    pub(crate) fn with_listener(
        conn: impl Conn,
        options: CacheOptions,
        listener: Listener,
    ) -> CachedConn {
        let conn: Arc<dyn Conn> = Arc::new(conn);
        let entries = moka::sync::Cache::builder()
            .max_capacity(options.max_bytes)
            .weigher(|key: &Key, entry: &Arc<Entry>| entry.size(key))
            .eviction_policy(moka::policy::EvictionPolicy::lru())
            .time_to_live(options.acl_bound.saturating_add(options.max_stale).min(MAX_TTL))
            .build();
        let subtrees = Subtrees::new(conn.clone(), listener);
        let (fills, sync_queues) = (Mutex::default(), Arc::default());
        let cache = Arc::new(Cache { conn, options, entries, subtrees, fills, sync_queues });
        preload::start(&cache);
        CachedConn(cache)
    }

    /// Waits until the cell of `path` is watched, so that its reads can be cached.
    ///
    /// The first read also starts the watch, so calling this is optional.
    ///
    /// Returns at once if the cell cannot be watched.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn watched(&self, path: impl AsRef<str>) {
        self.0.subtrees.watched(path.as_ref()).await;
    }

    /// Whether changes of `path` are watched now.
    #[cfg(feature = "serve")]
    pub(crate) fn is_watched(&self, path: &ZkPath) -> bool {
        self.0.subtrees.ticket(path).is_some()
    }

    /// Reads a node, and says where the reply comes from.
    ///
    /// # Errors
    ///
    /// As `get`, `children` and `exists`.
    pub fn read(&self, read: Read) -> Pending<CachedReply> {
        let request = Request::new(read.op(), read.path().clone());
        let kind = Kind::of(&read);
        let (reply, is_cached, age, is_reachable) =
            match self.0.find(&request, kind, self.0.options.acl_bound) {
                Some(found) => (Pending::ready(found.reply), true, found.age, found.is_reachable),
                None => (self.0.fetch(request, kind), false, Duration::ZERO, true),
            };
        reply.and_then(move |reply| {
            Ok(CachedReply { reply: read.reply(reply)?, is_cached, age, is_reachable })
        })
    }

    /// Reads a node as [`read`](Self::read) does, but not older than any write that was confirmed to any
    /// client before this call.
    ///
    /// It waits for a [`sync`](crate::ConnExt::sync), and so for a majority of the servers. Callers that wait
    /// at the same time share one.
    ///
    /// # Errors
    ///
    /// Also those of `sync`: without a majority, it fails.
    pub fn fresh(&self, read: Read) -> Pending<CachedReply> {
        let (synced, conn) = (self.sync(read.path()), self.clone());
        Pending::new(async move {
            synced.await?;
            conn.read(read).await
        })
    }
}

/// A reply from memory.
struct Hit {
    reply: Result<Reply, Error>,
    age: Duration,
    is_reachable: bool,
}

impl Cache {
    fn call(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        let kind = match &request.op {
            // A read for a specific session must reach that session.
            _ if request.session.is_some() && !request.op.is_write() => None,
            Op::Get(LeaveWatch::No) => Some(Kind::Node),
            Op::Exists(LeaveWatch::No) => Some(Kind::Stat),
            Op::Children(LeaveWatch::No) => Some(Kind::Children),
            Op::ReadMany(reads) => {
                return self.read_many(&request, reads.clone(), self.options.acl_bound);
            }
            Op::Sync => {
                return match self.subtrees.root(&request.path) {
                    Some(root) => self.sync_queues.wait(&self.conn, &root, request),
                    None => self.conn.call(request),
                };
            }
            _ => None,
        };
        let Some(kind) = kind else {
            if request.op.is_write() {
                self.subtrees.invalidate_written(&request);
            }
            return self.conn.call(request);
        };
        match self.find(&request, kind, self.options.acl_bound) {
            Some(found) => Pending::ready(found.reply),
            None => self.fetch(request, kind),
        }
    }

    /// Returns the reply to `request` if it is cached and not older than `max_age`.
    fn find(&self, request: &Request, kind: Kind, max_age: Duration) -> Option<Hit> {
        kind.sources().iter().find_map(|source| {
            let entry = self.entries.get(&Key { path: request.path.clone(), kind: *source })?;
            let age = entry.sent.elapsed();
            let is_reachable = match entry.ticket.outage()? {
                None if age <= max_age => true,
                // During an outage, use only entries that were fresh when it began: the ACL of an older one
                // may have changed.
                Some(outage)
                    if outage < self.options.max_stale && age.saturating_sub(outage) <= max_age =>
                {
                    false
                }
                _ => return None,
            };
            if !self.subtrees.is_current(&entry.ticket) {
                return None;
            }
            Some(Hit { reply: entry.value.reply(kind, request)?, age, is_reachable })
        })
    }

    /// Reads from the servers, and stores the reply. Joins such a read if one is under way.
    fn fetch(self: &Arc<Self>, request: Request, kind: Kind) -> Pending<Reply> {
        let Some(ticket) = self.subtrees.ticket(&request.path) else {
            return self.conn.call(request);
        };
        let key = Key { path: request.path.clone(), kind };
        let mut fills = self.fills();
        let joined = fills.get(&key).and_then(|fill| {
            // The read in flight must have missed no change, and must end by the deadline of this one.
            let can_join =
                self.subtrees.is_current(&fill.ticket) && fill.deadline <= request.deadline;
            if can_join { fill.answer.upgrade() } else { None }
        });
        let is_joined = joined.is_some();
        let answer = joined.unwrap_or_else(|| {
            let (id, deadline) = (fastrand::u64(..), request.deadline);
            let guard = FillGuard { cache: self.clone(), key: key.clone(), id };
            let (stored, sent) = (ticket.clone(), Deadline::now());
            let read = self.conn.call(request.clone());
            let answer = async move { guard.finish(read.await, stored, sent) }.boxed().shared();
            if let Some(answer) = answer.downgrade() {
                fills.insert(key, Fill { id, ticket, deadline, answer });
            }
            answer
        });
        drop(fills);
        let conn = self.conn.clone();
        Pending::new(async move {
            match answer.await {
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

    /// Answers the cached `reads` from memory, and fetches the others with one request.
    fn read_many(
        self: &Arc<Self>,
        request: &Request,
        reads: Vec<Read>,
        max_age: Duration,
    ) -> Pending<Reply> {
        let mut replies = Vec::with_capacity(reads.len());
        let mut missing = Vec::new();
        for (index, read) in reads.into_iter().enumerate() {
            let one = request.subrequest(read.op(), read.path().clone());
            match self.find(&one, Kind::of(&read), max_age).filter(|_| request.session.is_none()) {
                Some(found) => replies.push(found.reply.and_then(|reply| read.reply(reply))),
                None => {
                    replies.push(Err(Error::unexpected_reply(read.name(), read.path())));
                    missing.push((index, self.subtrees.ticket(read.path()), read));
                }
            }
        }
        if missing.is_empty() {
            return Pending::ready(Ok(Reply::Many(replies)));
        }
        let reads = missing.iter().map(|(.., read)| read.clone()).collect();
        let answer = self.conn.call(request.subrequest(Op::ReadMany(reads), request.path.clone()));
        let (cache, sent) = (self.clone(), Deadline::now());
        answer.and_then(move |answer| {
            let Reply::Many(found) = answer else { return Ok(answer) };
            for ((index, ticket, read), reply) in missing.into_iter().zip(found) {
                if let (Some(ticket), Some(value)) = (ticket, Value::of_read(&reply)) {
                    cache.store(read.path(), value, ticket, sent);
                }
                replies[index] = reply;
            }
            Ok(Reply::Many(replies))
        })
    }

    /// Caches `value` for `path`, unless a change has invalidated `ticket`.
    fn store(&self, path: &ZkPath, value: Value, ticket: Ticket, sent: Deadline) {
        if self.subtrees.is_current(&ticket) {
            let key = Key { path: path.clone(), kind: value.kind() };
            self.entries.insert(key, Arc::new(Entry { value, ticket, sent }));
        }
    }

    fn fills(&self) -> MutexGuard<'_, HashMap<Key, Fill>> {
        self.fills.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes a read from [`Cache::fills`] when it has ended or is no longer needed.
struct FillGuard {
    cache: Arc<Cache>,
    key: Key,
    id: u64,
}

impl FillGuard {
    fn finish(
        self,
        reply: Result<Reply, Error>,
        ticket: Ticket,
        sent: Deadline,
    ) -> Result<Value, Error> {
        let value = Value::of(reply, &self.key.path)?;
        self.cache.store(&self.key.path, value.clone(), ticket, sent);
        Ok(value)
    }
}

impl Drop for FillGuard {
    fn drop(&mut self) {
        let mut fills = self.cache.fills();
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
        f.debug_struct("CachedConn")
            .field("conn", &self.0.conn)
            .field("entries", &self.0.entries.entry_count())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
