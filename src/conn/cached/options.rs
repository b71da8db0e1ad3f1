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

    /// Sets the size limit for the entries **of each cell**: paths, data, and 200 bytes per entry. By default 64 MiB.
    ///
    /// A burst of new entries can exceed it for a short time. Each cell in use also needs 256 KiB to track changes,
    /// and frees its expired entries only when it is read.
    #[must_use]
    pub fn with_max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Sets how long a cell may be unreachable before its entries are no longer used. By default zero: then
    /// reads wait for the servers, as without a cache.
    ///
    /// An outage counts from the last reply, even if it is detected later. If the servers go silent, reads of expired
    /// entries wait for them until then.
    ///
    /// Only entries that were not older than [`with_acl_bound`](Self::with_acl_bound) when the outage began are used.
    /// [`with_preload`](Self::with_preload) keeps its entries within that age. While a write or `sync` waits for the cell,
    /// later reads wait behind it.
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

    /// Adds a subtree that is read in advance, and again before its entries expire.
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
