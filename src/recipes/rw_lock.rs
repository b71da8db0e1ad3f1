//! A read-write lock: one writer, or any number of readers, in arrival order.
//!
//! ```text
//! <path>                                   persistent; removed after its last use, unless it has data
//! <path>/!…!read-<id>__lock__0000000007    one per reader: ephemeral, its owner as JSON
//! <path>/!…!write-<id>__lock__0000000008   one per writer, likewise
//!
//!          every writer before us gone            downgrade
//!   reader ───────────────────────────▶ reads ◀────────────── writes
//!          every contender before us gone                       ▲
//!   writer ─────────────────────────────────────────────────────┘
//! ```
//!
//! A reader waits for the nearest writer before it, a writer for the nearest contender of either kind. Each has
//! one watch, and a release wakes only the waiters whose turn it may be. A contender queued after a waiting
//! writer waits for that writer, so neither writers nor readers starve.
//!
//! A downgrade is one transaction that deletes the writer's node and creates a reader's node with the same
//! number. No later writer gets in between. A server never reuses a sequence number, so the explicit name is
//! free. The deletion wakes the readers that wait for the writer. There is no upgrade: two readers that tried
//! it would wait for each other.
//!
//! When a session ends, its node is deleted, which releases the lock. Children that are not contenders (see
//! [shared lock paths](crate::recipes::Layout#shared-lock-paths)) are ignored here; clients of zksync fail on them.
//!
//! Clients of zksync, Curator (`InterProcessReadWriteLock`) and Kazoo (`ReadLock`, `WriteLock`) can share a
//! path with this lock if it has their [`Layout`]. The plain locks of Curator and Kazoo cannot: see
//! [`RwLock::with_layout`].

use std::ops::Deref;

use super::common::layouts::node_names;
use super::common::{
    Contender, ContenderName, ContenderQueue, Guard, Json, Layout, LockMode, LockRole, NameChoice,
    Owner, Released, Token, Wait, WaitLimit, Waiter, contenders, loss_error, with_long_timeout,
};
use crate::conn::Conn;
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, IntoPath, Loss, Mode, Multi, Result, Version,
};
use crate::recipes::common::Grant;

/// A read-write lock at a path.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::RwLock;
/// let conn = MemoryConn::new();
/// let lock = RwLock::new(conn.clone(), "/app/table");
/// let one = lock.read().await?;
/// let two = lock.read().await?;
/// assert!(lock.try_write().await?.is_none());
/// one.release().await;
/// two.release().await;
/// let writes = lock.write().await?;
/// assert!(lock.try_read().await?.is_none());
/// let reads = writes.downgrade().await?;
/// let other = lock.try_read().await?.expect("readers share the lock");
/// assert!(reads.is_valid() && other.is_valid());
/// # Ok(()) }
/// ```
///
/// The lock is not reentrant. It costs as much as a [`Lock`](super::Lock), and becomes free as quickly after a release
/// or the death of a holder. The locks of Kazoo and Curator wait for it, and their readers wait even for its readers.
///
/// Modelled on zksync's `RWMutex`.
#[derive(Clone, Debug)]
#[doc(alias = "RWMutex")]
#[doc(alias = "ReentrantZkReadWriteLock")]
#[doc(alias = "InterProcessReadWriteLock")]
pub struct RwLock {
    queue: ContenderQueue,
}

impl RwLock {
    /// A lock at `path`. No request is sent; an invalid path is reported on first use.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let path = path.into_path();
        RwLock { queue: ContenderQueue::new(conn, path, LockRole::Writer) }
    }

    /// Uses the node names of `Curator`, `Kazoo` or `Zksync`, to take turns with their clients. The rules of
    /// [`Lock::with_layout`](super::Lock::with_layout) apply. The other layouts have no readers, so the first use
    /// fails with `BadArguments`.
    ///
    /// **The other clients must use their read-write lock, too.** With a layout, this lock does not exclude Curator's
    /// `InterProcessMutex`, and its readers do not exclude Kazoo's `Lock`. A [`Lock`](super::Lock) of this crate is
    /// treated as a writer, but Curator's `InterProcessReadWriteLock` ignores that `Lock` in every layout except the
    /// default.
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
        let supported = [Layout::Zksync, Layout::Curator, Layout::Kazoo];
        self.queue.dir = layout.checked("read-write lock", &supported, self.queue.dir);
        self.queue.names = NameChoice::new(layout);
        self
    }

    /// Uses `acl` for this client's nodes, and for the directory if it has to be created. Holders must be
    /// able to read their own node.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.queue.acl = acl.into();
        self
    }

    /// Stores `info` in this client's nodes, such as the reason for the hold. It is a field of their
    /// [`Owner`], and `zk who` shows it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::{RwLock, Owner};
    /// use zkcells::{ConnExt, MemoryConn};
    /// let conn = MemoryConn::new();
    /// let guard = RwLock::new(conn.clone(), "/app/shard").with_info("backup").read().await?;
    /// let owner = Owner::parse(&conn.get(guard.path()).await?.data).unwrap();
    /// assert_eq!(owner.info.as_deref(), Some("backup"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_info(mut self, info: impl Into<String>) -> Self {
        self.queue.info = Some(info.into());
        self
    }

    /// Waits for a shared lock, until no writer is ahead. Use [`Wait`] to set a timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::{LockMode, RwLock};
    /// let lock = RwLock::new(MemoryConn::new(), "/app/table");
    /// let guard = lock.read().await?;
    /// assert_eq!(guard.token().mode(), LockMode::Shared);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Lock::acquire`](super::Lock::acquire).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the queue; this client's node is deleted in the background.
    pub fn read<'a>(&self) -> Wait<'a, Guard> {
        let this = self.clone();
        Wait::new("read", &self.queue.dir, async move |limit| {
            ContenderQueue { role: LockRole::Reader, ..this.queue.clone() }.acquire(&limit).await
        })
    }

    /// Acquires a shared lock if no writer is ahead. Otherwise deletes this client's node and returns `None`.
    ///
    /// # Errors
    ///
    /// Same as [`read`](Self::read), except that an outage ends the call with [these
    /// errors](Wait#calls-that-may-not-wait).
    ///
    /// # Cancel safety
    ///
    /// Same as [`read`](Self::read).
    pub async fn try_read(&self) -> Result<Option<Guard>> {
        self.read().without_waiting().await
    }

    /// Waits for the exclusive lock, until no contender is ahead. Use [`Wait`] to set a timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::{Released, RwLock};
    /// let lock = RwLock::new(MemoryConn::new(), "/app/table");
    /// let guard = lock.write().await?;
    /// println!("exclusive, with token {}", guard.token());
    /// assert_eq!(guard.release().await, Released::Released);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Same as [`read`](Self::read).
    pub fn write<'a>(&self) -> Wait<'a, WriteGuard> {
        let this = self.clone();
        Wait::new("write", &self.queue.dir, async move |limit| {
            let guard = this.queue.acquire(&limit).await?;
            Ok(WriteGuard { guard, acl: this.queue.acl.clone(), info: this.queue.info.clone() })
        })
    }

    /// Acquires the exclusive lock if no contender is ahead. Otherwise deletes this client's node and returns
    /// `None`.
    ///
    /// # Errors
    ///
    /// Same as [`read`](Self::read), except that an outage ends the call with [these
    /// errors](Wait#calls-that-may-not-wait).
    ///
    /// # Cancel safety
    ///
    /// Same as [`read`](Self::read).
    pub async fn try_write(&self) -> Result<Option<WriteGuard>> {
        self.write().without_waiting().await
    }

    /// The holders of the lock and its waiters, in that order.
    ///
    /// # Errors
    ///
    /// Same as [`Lock::contenders`](super::Lock::contenders).
    pub async fn contenders(&self) -> Result<Vec<Contender>> {
        let dir = self.queue.dir.clone().map_err(|err| err.with_op("contenders"))?;
        contenders(&self.queue.conn, dir).await
    }
}

/// The guard of a writer of an [`RwLock`]. It can be downgraded to a read lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::{Guard, RwLock};
/// let lock = RwLock::new(MemoryConn::new(), "/app/table");
/// let writes = lock.write().await?;
/// assert!(writes.is_valid());
/// Guard::from(writes).run(async |_| { /* alone */ }).await?;
/// # Ok(()) }
/// ```
///
/// Dropping it releases in the background, without waiting.
#[derive(Debug)]
#[must_use = "dropping it releases what is held"]
pub struct WriteGuard {
    guard: Guard,
    acl: Vec<Acl>,
    info: Option<String>,
}

impl WriteGuard {
    /// Turns the writer into a reader at the same position. No other writer gets in between, and readers that
    /// are next in the queue acquire the lock.
    ///
    /// The [token](crate::recipes::Grant::token) keeps its zxid and becomes shared. So a resource that has seen
    /// it rejects it only after a later writer.
    ///
    /// # Errors
    ///
    /// `Revoked` or `SessionExpired` if the lock was lost; errors from creating the reader's node, such as
    /// `NoAuth`. After an error nothing is held. If the cell is unreachable, the call waits as long as the
    /// session may be alive.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future releases in the background.
    pub async fn downgrade(self) -> Result<Guard> {
        const OP: &str = "downgrade";
        let WriteGuard { guard, acl, info } = self;
        let (writer, mut own_node) = guard.into_parts();
        let path = writer.path();
        let session = writer.session();
        let token = writer.token();
        if let Some(loss) = writer.loss() {
            return Err(loss_error(OP, path, loss));
        }
        // Clones of the lease must not claim exclusive access once readers can acquire.
        writer.lease().release();
        let unexpected = || Error::new(OP, path, ErrorKind::Unexpected);
        let dir = path.parent().ok_or_else(unexpected)?;
        let parsed = ContenderName::parse(path.name()).ok_or_else(unexpected)?;
        let id = node_names::random_id_for(parsed.names);
        let stem = node_names::stem(parsed.names, LockRole::Reader, &id).ok_or_else(unexpected)?;
        let reader = dir.child(&format!("{stem}{:010}", parsed.sequence));
        let owner = Owner { granted: token.zxid(), info, ..Owner::here(&id) };
        let options = CreateOptions::from(Mode::Ephemeral).with_acl(acl).with_id(id.as_str());
        let exchange =
            Multi::new().delete(path, Version::Any).create(&reader, owner.to_json(), options);
        let limit = WaitLimit::none(OP, reader);
        let created =
            OwnedNode::create_last(&with_long_timeout(&writer.conn, session), session, exchange);
        let created = Waiter::new(&writer.conn, session, &limit, created).await;
        let mut waiter = created.map_err(|err| match (err.kind(), err.index()) {
            _ if session.state().is_over() => loss_error(OP, path, Loss::SessionEnded),
            // After a lost reply, the outcome stays unknown only if both nodes are gone.
            (ErrorKind::NoNode, Some(0)) | (ErrorKind::OutcomeUnknown, _) => {
                loss_error(OP, path, Loss::Deleted)
            }
            _ => err.with_op(OP),
        })?;
        // The same transaction deleted the writer's node.
        own_node.disown();
        let lease = waiter.lease().await.map_err(|err| err.with_op(OP))?;
        let token = Token::new(token.cell(), LockMode::Shared, token.zxid());
        Ok(waiter.into_guard(lease, token))
    }

    /// Releases the lock, as [`Guard::release`].
    ///
    /// # Cancel safety
    ///
    /// The release continues in the background when the future is dropped.
    pub async fn release(self) -> Released {
        self.guard.release().await
    }
}

impl Deref for WriteGuard {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.guard
    }
}

impl From<WriteGuard> for Guard {
    fn from(writes: WriteGuard) -> Guard {
        writes.guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;

    #[tokio::test]
    async fn vitess_has_no_readers() {
        let lock = RwLock::new(MemoryConn::new(), "/lock").with_layout(Layout::Vitess);
        assert_eq!(lock.read().await.unwrap_err().kind(), ErrorKind::BadArguments);
        assert_eq!(lock.write().await.unwrap_err().kind(), ErrorKind::BadArguments);
    }

    #[tokio::test]
    async fn the_first_use_reports_a_bad_path() {
        let err = RwLock::new(MemoryConn::new(), "lock").read().await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::BadPath, "read"));
    }
}
