//! Options of a cache: its size, and how stale its replies may be.

use std::time::Duration;

use crate::model::{Error, ErrorKind, IntoPath, Result, ZkPath};

/// How much a [`CachedConn`](crate::CachedConn) keeps, and how old its replies may be.
///
/// ```
/// use std::time::Duration;
/// use zkcells::CacheOptions;
/// // Config is still served for an hour after its servers have failed.
/// let options = CacheOptions::default()
///     .with_max_stale(Duration::from_secs(3600))
///     .with_preload("/zk/local/config")?;
/// assert_eq!(options.max_stale(), Duration::from_secs(3600));
/// # Ok::<(), zkcells::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheOptions {
    pub(crate) max_bytes: u64,
    pub(crate) max_stale: Duration,
    pub(crate) acl_bound: Duration,
    pub(crate) preload: Vec<ZkPath>,
}

impl Default for CacheOptions {
    fn default() -> Self {
        CacheOptions {
            max_bytes: 64 << 20,
            max_stale: Duration::ZERO,
            acl_bound: Duration::from_secs(5),
            preload: Vec::new(),
        }
    }
}

impl CacheOptions {
    /// Returns the setting of [`with_max_bytes`](Self::with_max_bytes).
    pub fn max_bytes(&self) -> u64 {
        self.max_bytes
    }

    /// Returns the setting of [`with_max_stale`](Self::with_max_stale).
    pub fn max_stale(&self) -> Duration {
        self.max_stale
    }

    /// Returns the setting of [`with_acl_bound`](Self::with_acl_bound).
    pub fn acl_bound(&self) -> Duration {
        self.acl_bound
    }

    /// Sets the size limit for the entries **of each cell**. By default 64 MiB.
    ///
    /// The size of an entry is the length of its data, plus twice the length of its path, plus 300 bytes. A burst of
    /// new entries can exceed the limit for a short time. A cell frees its expired entries only when it is read. With
    /// `with_max_stale`, entries stay until they are evicted.
    #[must_use]
    pub fn with_max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Lets reads fall back to memory while their cell is down, silent or slow, for up to `time` after its last reply.
    ///
    /// By default zero: then reads wait for the servers, as without a cache. Choose more than the session timeout,
    /// because the last reply of an idle session can be a quarter of that old.
    ///
    /// A read falls back if its cell has not replied for about 1 s, or at its [deadline](crate::Call::within). Do not
    /// use `tokio::time::timeout`, which drops the read before it can fall back. After a fallback, the request
    /// continues in the background, and refreshes the entry. Until the cell replies again, later reads fall back at
    /// once. [`CachedReply`](crate::CachedReply) shows a fallback. A `read_many` falls back for all its nodes in a
    /// cell, or for none.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::time::Duration;
    /// use zkcells::{CacheOptions, CachedConn, ConnExt, MemoryConn, Mode, Read, ZkPath};
    /// let memory = MemoryConn::new();
    /// memory.create("/motd", "hello", Mode::Persistent).await?;
    /// let options = CacheOptions::default().with_max_stale(Duration::from_secs(3600));
    /// let conn = CachedConn::new(memory.clone(), options);
    /// conn.watched("/motd").await;
    /// conn.get("/motd").await?;
    /// memory.lose_connection();
    /// assert_eq!(conn.get("/motd").await?.data, "hello");
    /// assert!(!conn.read(Read::Get(ZkPath::new("/motd")?)).await?.is_reachable);
    /// # Ok(()) }
    /// ```
    ///
    /// A read can fall back to any valid entry, however old. A valid listing of children also serves to report that a
    /// node is missing. An entry can be evicted, and it is invalidated in these cases:
    ///
    /// - Its node changes.
    /// - Its node is written through the cache, even if the write fails. That includes creating or deleting a child.
    /// - A read of its node fails with `NoAuth`.
    /// - The session reconnects or ends.
    ///
    /// See also the [limits of stale reads](crate::CachedConn#stale-reads).
    ///
    /// Calls that only read, such as wildcards, `tree::read`, `naming::lookup` and `TypedNode::get`, fall back, too, if
    /// their subtree is preloaded. Their results do not show the fallback, so a wildcard does not list the unreachable
    /// cell as failed.
    ///
    /// These reads wait for the servers:
    ///
    /// - A read that has no entry, and no listing that shows its node as missing. So [preload](Self::with_preload) the
    ///   nodes that you need in an outage, and spell the cell as your reads do. A `read_many` caches a listing only if
    ///   it follows a `Get` of the same node.
    /// - `fresh`, reads that leave a watch, and the reads of `retry_change`, locks, elections, groups, queues and barriers.
    /// - A read whose own task has a write or `sync` pending in that cell. The writes of recipes, `retry_change` and
    ///   bulk calls do not block a fallback, so an election can run in the same task as your reads. `TypedNode::set`
    ///   and a guard's `multi` do block it.
    ///
    /// Keep recipes outside the subtrees that you scan, because their attempts to write invalidate their nodes' entries.
    #[must_use]
    pub fn with_max_stale(mut self, time: Duration) -> Self {
        self.max_stale = time;
        self
    }

    /// Sets how long a reply is used before the node is read again. By default 5 s.
    ///
    /// Changes remove entries at once. This bound is for what ZooKeeper does not report: changes of
    /// ACLs, and of nodes that the session may not read.
    #[must_use]
    pub fn with_acl_bound(mut self, time: Duration) -> Self {
        self.acl_bound = time;
        self
    }

    /// Adds a subtree that is read in advance, and checked again twice per [ACL bound](Self::with_acl_bound).
    ///
    /// - **With [`with_max_stale`](Self::with_max_stale)**, the preload keeps the subtree for outages. It reads only
    ///   nodes without a valid entry, so it sends nothing while nothing changes. However, **it does not notice a
    ///   revoked ACL**, so a node that you may no longer read can be served during an outage. Since ZooKeeper 3.8.4 and
    ///   3.9.2, it also misses a new child that is unreadable at first. While the cell replies, your read of an entry
    ///   that is older than the ACL bound still goes to the servers.
    /// - **Without it**, the preload keeps the entries fresh, so that your reads are served from memory. It downloads
    ///   the whole subtree for each check, by default every 2.5 s, so prefer a [view](crate::view) if you have many
    ///   clients.
    ///
    /// In both cases, each check retries the listed nodes that were evicted or that the session may not read. A reconnect
    /// or a `sync` makes it read the whole subtree.
    ///
    /// **The preloaded nodes of a cell must fit into [`with_max_bytes`](Self::with_max_bytes).** If one subtree within a
    /// cell is too large, its preload stops at the limit, logs a warning, and pauses for five minutes or until a
    /// reconnect. An outage then finds only some of the nodes, and none that have changed during the pause.
    ///
    /// Preloaded nodes are also evicted if several subtrees are too large together, if a cell is too large for a preload
    /// of `/zk`, or if your other reads need the room. The cache then logs one warning, but does not pause, so each check
    /// downloads the evicted nodes again.
    ///
    /// # Errors
    ///
    /// `BadPath`; `BadArguments` for a path with any of `*?[{`, because patterns are not expanded.
    pub fn with_preload(mut self, path: impl IntoPath) -> Result<Self> {
        let path = path.into_path().map_err(|err| err.with_op("preload"))?;
        if path.as_str().contains(['*', '?', '[', '{']) {
            let err = Error::new("preload", &path, ErrorKind::BadArguments);
            return Err(err.with_detail("it takes no wildcards; add each subtree by its path"));
        }
        self.preload.push(path);
        Ok(self)
    }
}

/// Who calls a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Callers {
    /// One client. Its calls take effect in their order.
    One,
    /// The clients of the HTTP API. The write of one client does not affect the reads of the others.
    Independent,
}

impl Callers {
    /// Whether reads may fall back to entries of any age. One of several clients may have lost its permission since.
    pub(super) fn have_fallback(self, options: &CacheOptions) -> bool {
        self == Callers::One && !options.max_stale.is_zero()
    }
}
