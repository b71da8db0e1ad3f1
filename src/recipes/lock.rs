//! An exclusive lock: one holder at a time, in arrival order.
//!
//! ```text
//! <path>                                 persistent; removed after its last use, unless it has data
//! <path>/!…!write-<id>__lock__0000000007 one per contender: ephemeral sequential, its owner as JSON
//! ```
//!
//! The contender with the lowest number holds the lock. Each other contender waits for its predecessor, so a
//! release wakes only one waiter. A node is deleted when its wait is abandoned, or its guard or session ends.
//! Clients of Vitess, Curator, Kazoo and zksync can share a path with this lock: see `Lock::with_layout`.

use super::common::{
    Contender, ContenderQueue, Guard, Layout, LockRole, NameChoice, Wait, contenders,
};
use crate::conn::Conn;
use crate::conn::scoped::ScopedConn;
use crate::model::{Acl, IntoPath, Result};

/// A lock at a path. At most one [`Guard`] of it is valid at a time.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::Lock;
/// let conn = MemoryConn::new();
/// let lock = Lock::new(conn.clone(), "/app/lock");
/// let guard = lock.acquire().await?;
/// assert!(lock.try_acquire().await?.is_none());
/// println!("held, with token {}", guard.token());
/// guard.release().await;
/// if let Some(guard) = lock.try_acquire().await? {
///     guard.run(async |_| println!("held again")).await?;
/// }
/// # Ok(()) }
/// ```
///
/// The lock is not reentrant: two acquires in one process exclude each other, too. After a release, the lock is free
/// within half a second, unless the release [waits for earlier calls](crate::promises#order). If the holder dies, the
/// lock is free within the session timeout plus two server ticks.
///
/// You can lock the node that you write, because the lock never changes or deletes data at its path. It creates a
/// missing path, and [removes it](super#directories) after its last use unless it has data. But do not store data in a
/// container node, which the servers delete together with its data. The `locks` of `Layout::VitessTopo` is a container,
/// and so is a path that Curator or zkcells 0.1.0 has created.
///
/// The locks of Kazoo and Curator wait for this lock, but their semaphores, such as `InterProcessSemaphoreMutex`, do
/// not. If one of their locks is ahead in the queue, this lock fails, so choose [their layout](Self::with_layout) to
/// share a path with them.
///
/// Modelled on Vitess's `ZLocker` and the lock recipe in ZooKeeper's documentation.
#[derive(Clone, Debug)]
#[doc(alias = "ZLocker")]
#[doc(alias = "InterProcessMutex")]
pub struct Lock {
    queue: ContenderQueue,
}

impl Lock {
    /// A lock at `path`. No request is sent; an invalid path is reported on first use.
    #[doc(alias = "CreateMutex")]
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let path = path.into_path();
        Lock { queue: ContenderQueue::new(conn, path, LockRole::Lock) }
    }

    /// Uses the node names of another library, to take turns with its clients.
    ///
    /// The lock then waits for nodes in any layout. But Kazoo and Curator ignore each other's node names, and the names
    /// of the other layouts, so **all libraries that use the path must recognize this layout**. Mixed names only cause
    /// a warning in the log.
    ///
    /// | layout | node | shared with |
    /// |---|---|---|
    /// | `Native` | [the default name](crate::recipes::Layout#the-default-name) | this crate; Kazoo and Curator wait for it |
    /// | `Vitess` | `lock-0000000007` | Vitess's old `go/zk` |
    /// | `VitessTopo` | `0000000007` | [today's Vitess](Layout#locks-of-todays-vitess); the path must end in `locks` |
    /// | `Curator` | `_c_2f0c…-lock-0000000007` | `InterProcessMutex`, `LeaderSelector`, go-zookeeper |
    /// | `CuratorLatch` | `_c_2f0c…-latch-0000000007` | `LeaderLatch` |
    /// | `Kazoo` | `2f0c…__lock__0000000007` | its `Lock`, `WriteLock` and `Election` |
    /// | `Zksync` | `_c_2f0c…-write-0000000007` | its `RWMutex` |
    ///
    /// **No chosen layout excludes Curator's `InterProcessReadWriteLock`.** Share its path with an
    /// [`RwLock`](super::RwLock).
    ///
    /// [`Layout`](crate::recipes::Layout#shared-lock-paths) has the limits of each layout, and the rules for unknown
    /// names.
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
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

    /// Requires that the parent of the lock's path exists, instead of creating it.
    ///
    /// Use it for a lock below the record that it protects, such as a shard. The lock then cannot create a record whose
    /// path was mistyped, or restore a deleted one: [`acquire`](Self::acquire) fails with `NoNode` instead. The lock
    /// still creates its own path, and sends no additional request.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::Lock;
    /// use zkcells::{ErrorKind, MemoryConn, tree};
    /// let conn = MemoryConn::new();
    /// let lock = Lock::new(conn.clone(), "/shards/0/lock").with_required_parent();
    /// assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::NoNode);
    /// tree::ensure_path(&conn, "/shards/0").await?;
    /// assert!(lock.acquire().await?.is_valid());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_required_parent(mut self) -> Self {
        self.queue.requires_parent = true;
        self
    }

    /// Stores `info` in this client's nodes, such as the reason for the hold. It is a field of their
    /// [`Owner`](super::Owner), and `zk who` shows it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::{Lock, Owner};
    /// use zkcells::{ConnExt, MemoryConn};
    /// let conn = MemoryConn::new();
    /// let guard = Lock::new(conn.clone(), "/app/shard").with_info("backup").acquire().await?;
    /// let owner = Owner::parse(&conn.get(guard.path()).await?.data).unwrap();
    /// assert_eq!(owner.info.as_deref(), Some("backup"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_info(mut self, info: impl Into<String>) -> Self {
        self.queue.info = Some(info.into());
        self
    }

    /// Waits for the lock. Use [`Wait`] to set a timeout.
    ///
    /// If the session ends during the wait, the wait continues in a new session, at the end of the queue.
    ///
    /// # Errors
    ///
    /// - `Revoked` if another client deletes this client's node.
    /// - Errors from creating the node, such as `NoAuth`, or `NotSent` or `OutcomeUnknown` in an outage. Once the node
    ///   exists, unreachable servers do not end the wait.
    /// - `BadArguments` if an older contender needs a [layout](Self::with_layout), or if the path belongs to another
    ///   recipe: an `Election` in use, a `ShardLock`, a held `QueueLock`, or a [`Semaphore`](super::Semaphore) in any
    ///   layout, which includes Curator's `InterProcessSemaphoreMutex`.
    /// - `BadArguments` if the path and the layout would miss or break a [lock of
    ///   Vitess](Layout#locks-of-todays-vitess).
    /// - `NoNode` if a [required parent](Self::with_required_parent) is missing. With `Layout::VitessTopo`, the parent
    ///   of `locks` is required, except for a named lock of Vitess.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the queue; this client's node is deleted in the background.
    #[doc(alias = "Lock")]
    #[doc(alias = "LockWithTimeout")]
    pub fn acquire<'a>(&self) -> Wait<'a, Guard> {
        let queue = self.queue.clone();
        Wait::new("acquire", &self.queue.dir, async move |limit| queue.acquire(&limit).await)
    }

    /// Acquires the lock if it is free. Otherwise deletes this client's node and returns `None`.
    ///
    /// **Keep the guard.** `try_acquire().await?.is_some()` releases the lock before any work can start.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire), except that an outage ends the call with [these
    /// errors](Wait#calls-that-may-not-wait).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn try_acquire(&self) -> Result<Option<Guard>> {
        self.acquire().without_waiting().await
    }

    /// The holder of the lock and its waiters, in that order.
    ///
    /// # Errors
    ///
    /// The errors of `children`, except `NoNode`: a missing path has no contenders. `NoAuth` if this client may not
    /// read the stat of a holder. An unreadable waiter is left out instead.
    pub async fn contenders(&self) -> Result<Vec<Contender>> {
        let dir = self.queue.dir.clone().map_err(|err| err.with_op("contenders"))?;
        contenders(&self.queue.conn, dir).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use zkcells_testkit::UntilStalled as _;

    use super::*;
    use crate::conn::{ConnExt as _, MemoryConn, MemoryEnsemble};
    use crate::model::{ErrorKind, Loss, Mode, Multi, Request, Version};
    use crate::recipes::common::Released;
    use crate::spy::Spy;

    fn lock(ensemble: &MemoryEnsemble) -> (Arc<MemoryConn>, Lock) {
        let conn = Arc::new(ensemble.connect());
        (conn.clone(), Lock::new(conn, "/app/lock"))
    }

    /// Returns a lock whose names repeat in a new directory.
    fn lock_without_ids(ensemble: &MemoryEnsemble) -> (Arc<MemoryConn>, Lock) {
        let (conn, lock) = lock(ensemble);
        (conn, lock.with_layout(Layout::Vitess))
    }

    #[tokio::test]
    async fn an_uncontended_acquire_takes_one_round_trip() {
        let spy = Arc::new(Spy::new(MemoryConn::new()));
        let lock = Lock::new(spy.clone(), "/lock");
        lock.acquire().await.unwrap().release().await;
        spy.take();
        let guard = lock.acquire().await.unwrap();
        // Both requests are sent at once; the lease needs no request.
        let node = guard.path().to_string();
        let create = format!("create {}", node.strip_suffix("0000000001").unwrap());
        assert_eq!(spy.take(), [create, "children /lock".into(), format!("lease {node}")]);
        guard.release().await;
        assert_eq!(spy.take(), [format!("delete {node}")]);
    }

    #[tokio::test]
    async fn a_directory_with_an_unknown_create_is_read_again() {
        let mut done = false;
        let spy = Spy::meddling(MemoryConn::new(), move |request, _| {
            let makes = request.op.name() == "create" && request.path == "/lock";
            (makes && !std::mem::replace(&mut done, true))
                .then(|| request.error(ErrorKind::OutcomeUnknown))
        });
        let guard = Lock::new(spy, "/lock").acquire().await.unwrap();
        assert_eq!(guard.release().await, Released::Released);
    }

    #[tokio::test]
    async fn turns_are_in_order_and_tokens_grow() {
        let ensemble = MemoryEnsemble::new();
        let (_a, first) = lock(&ensemble);
        let (_b, second) = lock(&ensemble);
        let held = first.acquire().await.unwrap();
        let mut next = Box::pin(second.acquire());
        assert!(next.as_mut().until_stalled().is_none());
        let line = first.contenders().await.unwrap();
        assert_eq!(line.iter().map(|one| one.holds).collect::<Vec<_>>(), [true, false]);
        assert_eq!(line[0].path, *held.path());
        assert_eq!(&line[0].token, held.token());
        let old = held.token().clone();
        assert_eq!(held.release().await, Released::Released);
        let guard = next.await.unwrap();
        assert!(*guard.token() > old);
    }

    #[tokio::test]
    async fn a_guarded_multi_reports_the_indexes_of_the_caller() {
        let (conn, lock) = lock(&MemoryEnsemble::new());
        let guard = lock.acquire().await.unwrap();
        let err = guard
            .multi(Multi::new().check("/app", Version::Any).check("/none", Version::Any))
            .start();
        let err = err.await.unwrap_err();
        assert_eq!((err.kind(), err.index()), (ErrorKind::NoNode, Some(1)));
        let done = guard.multi(Multi::new().create("/job", "", Mode::Persistent)).await.unwrap();
        assert_eq!(done.len(), 1);
        assert!(guard.multi(Multi::new()).await.unwrap().is_empty());
        conn.delete(guard.path(), Version::Any).await.unwrap();
        let err = guard.multi(Multi::new().delete("/job", Version::Any)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Revoked);
        assert!(conn.exists("/job").await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_new_session_does_not_resume_the_old_one() {
        let ensemble = MemoryEnsemble::new();
        let (conn, first) = lock_without_ids(&ensemble);
        let guard = first.acquire().await.unwrap();
        ensemble.expire(guard.session().id());
        // The directory is created again, so numbers start again, and the names are the same.
        let other = ensemble.connect();
        other.delete("/app/lock", Version::Any).await.unwrap();
        let (_other, second) = lock_without_ids(&ensemble);
        let theirs = second.acquire().await.unwrap();
        assert_eq!(theirs.path(), guard.path());
        // A request of the old guard before it reports the loss.
        let multi = guard
            .held()
            .conn
            .multi(Multi::new().check(guard.path(), Version::Any).create(
                "/job",
                "",
                Mode::Persistent,
            ))
            .start();
        assert_eq!(multi.await.unwrap_err().kind(), ErrorKind::SessionExpired);
        assert!(conn.exists("/job").await.unwrap().is_none());
        assert_eq!(guard.release().await, Released::WasLost);
        assert!(theirs.is_valid());
        assert!(conn.exists(theirs.path()).await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_recreated_node_does_not_belong_to_the_guard() {
        let (conn, lock) = lock(&MemoryEnsemble::new());
        let guard = lock.acquire().await.unwrap();
        let path = guard.path().clone();
        conn.multi(Multi::new().delete(&path, Version::Any).create(&path, "", Mode::Ephemeral))
            .await
            .unwrap();
        assert_eq!(guard.lost().await, Loss::Deleted);
        assert_eq!(guard.release().await, Released::WasLost);
        assert!(conn.exists(&path).await.unwrap().is_some(), "another client's node was removed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_or_late_acquire_leaves_no_node() {
        let ensemble = MemoryEnsemble::new();
        let (conn, first) = lock(&ensemble);
        let held = first.acquire().await.unwrap();
        let (_other, second) = lock(&ensemble);
        assert!(second.try_acquire().await.unwrap().is_none());
        assert_eq!(conn.children("/app/lock").await.unwrap().names.len(), 1);
        let err = second.acquire().within(Duration::from_secs(1)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        assert_eq!(
            err.to_string(),
            format!(
                "acquire /app/lock: timed out: 1 ahead, the next of them {}; held by {}",
                held.path().name(),
                crate::recipes::Owner::here("")
            )
        );
        let err = second.acquire().within(Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        let err = second.acquire().until(std::future::ready(())).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Cancelled);
    }

    #[tokio::test]
    async fn foreign_children_are_ignored_and_other_systems_respected() {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = lock(&ensemble);
        for name in ["!first", "lock-abc", "read-1"] {
            crate::tree::create_all(&conn, format!("/app/lock/{name}"), "", Mode::Persistent)
                .await
                .unwrap();
        }
        lock.acquire().await.unwrap().release().await;
        let lock = lock.with_layout(Layout::Vitess);
        for stem in [
            "_c_01234567-89ab-cdef-0123-456789abcdef-lock-",
            "0123456789abcdef0123456789abcdef__lock__",
            "_c_0123456789abcdef0123456789abcdef-write-",
            "_c_0123456789abcdef0123456789abcdef-read-",
            "lock-",
        ] {
            let path = format!("/app/lock/{stem}");
            let (node, _) = conn.create(path, "", Mode::EphemeralSequential).await.unwrap();
            assert!(lock.try_acquire().await.unwrap().is_none(), "{stem}");
            conn.delete(&node, Version::Any).await.unwrap();
            assert!(lock.try_acquire().await.unwrap().is_some(), "{stem}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn names_continue_after_the_last_number() {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = lock(&ensemble);
        let held = lock.acquire().await.unwrap();
        ensemble.set_sequence("/app/lock", i32::MAX - 1).unwrap();
        assert!(lock.try_acquire().await.unwrap().is_none());
        // The next number after the overflow, as servers print it.
        let wrapped = "/app/lock/lock--2147483648";
        conn.create(wrapped, "", Mode::Ephemeral).await.unwrap();
        let line = lock.contenders().await.unwrap();
        assert_eq!(line.len(), 2);
        assert_eq!((&line[0].path, line[0].holds), (held.path(), true));
        conn.create("/app/lock/lock-2147483647", "", Mode::Ephemeral).await.unwrap();
        let err = lock.acquire().within(Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout, "{err}");
        assert!(err.to_string().contains("numbers are used up"), "{err}");
    }

    #[test]
    fn guards_and_their_futures_are_send_and_sync() {
        fn send<T: Send + 'static>(_: &T) {}
        fn shared<T: Send + Sync + 'static>() {}
        shared::<Lock>();
        shared::<Guard>();
        let lock = Lock::new(MemoryConn::new(), "/lock");
        send(&async move {
            let guard = lock.acquire().within(Duration::from_secs(1)).await;
            if let Ok(guard) = guard {
                guard.lost().await;
                guard.release().await;
            }
        });
    }

    #[tokio::test]
    async fn a_node_dropped_after_a_break_is_read_before_its_deletion() {
        let ensemble = MemoryEnsemble::new();
        let (conn, mine) = lock_without_ids(&ensemble);
        let guard = mine.acquire().await.unwrap();
        conn.lose_connection();
        // The directory is deleted and created again: numbers start again.
        let operator = ensemble.connect();
        operator.delete(guard.path(), Version::Any).await.unwrap();
        operator.delete("/app/lock", Version::Any).await.unwrap();
        let (_other, theirs) = lock_without_ids(&ensemble);
        let theirs = theirs.acquire().await.unwrap();
        assert_eq!(theirs.path(), guard.path());
        drop(guard);
        conn.accept();
        // After all requests of the background thread.
        for _ in 0..100 {
            conn.sync("/").await.unwrap();
            tokio::task::yield_now().await;
        }
        assert!(
            operator.exists(theirs.path()).await.unwrap().is_some(),
            "another client's node is gone"
        );
        assert!(theirs.is_valid());
    }

    #[tokio::test]
    async fn a_node_created_in_spite_of_an_error_is_deleted() {
        let ensemble = MemoryEnsemble::new();
        let mut done = false;
        let spy = Spy::meddling(ensemble.connect(), move |request, other| {
            let creates = request.op.name() == "create" && request.path != "/lock";
            (creates && !std::mem::replace(&mut done, true)).then(|| {
                let applied = other.call(Request { session: None, ..request.clone() });
                assert!(applied.until_stalled().unwrap().is_ok());
                request.error(ErrorKind::NotReplicated)
            })
        });
        let conn = Arc::new(spy);
        conn.create("/lock", "", Mode::Persistent).await.unwrap();
        let err = Lock::new(conn.clone(), "/lock").acquire().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NotReplicated);
        tokio::time::timeout(Duration::from_secs(20), async {
            while !conn.children("/lock").await.unwrap().names.is_empty() {
                tokio::task::yield_now().await;
            }
        })
        .await
        .unwrap();
    }

    #[tokio::test]
    async fn waiting_continues_in_a_new_session() {
        let ensemble = MemoryEnsemble::new();
        let (_a, first) = lock(&ensemble);
        let (conn, second) = lock(&ensemble);
        let held = first.acquire().await.unwrap();
        let mut endless = Box::pin(second.acquire());
        let mut bounded = Box::pin(second.acquire().within(Duration::from_secs(30)));
        assert!(
            endless.as_mut().until_stalled().is_none()
                && bounded.as_mut().until_stalled().is_none()
        );
        let old = conn.session("/").await.unwrap();
        ensemble.expire(old.id());
        let waits = futures::future::select(endless, bounded);
        let mut waits = Box::pin(waits);
        while first.contenders().await.unwrap().len() < 3 {
            assert!((&mut waits).until_stalled().is_none(), "waiting ended with the session");
            tokio::task::yield_now().await;
        }
        held.release().await;
        let guard = waits.await.factor_first().0.unwrap();
        assert_ne!(guard.session().id(), old.id());
    }

    #[tokio::test]
    async fn a_refused_try_creates_no_node() {
        let ensemble = MemoryEnsemble::new();
        let (_a, first) = lock(&ensemble);
        let _held = first.acquire().await.unwrap();
        let spy = Arc::new(Spy::new(ensemble.connect()));
        assert!(Lock::new(spy.clone(), "/app/lock").try_acquire().await.unwrap().is_none());
        assert_eq!(spy.take(), ["children /app/lock", "sync /app/lock", "children /app/lock"]);
    }
}
