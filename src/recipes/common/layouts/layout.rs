//! `Layout`: the library whose nodes a recipe uses.

use std::fmt;

use crate::model::{Error, ErrorKind, Result, ZkPath};

/// The library whose nodes a recipe uses, so that clients of that library can share its path.
///
/// Clients exclude each other if they use the same layout. Each recipe's `with_layout` describes the nodes and their
/// limits. If a recipe does not support the layout, it fails with `BadArguments` when it is used.
///
/// | recipe | `Native` is | other layouts |
/// |---|---|---|
/// | [`Lock`](crate::recipes::Lock::with_layout), [`Election`](crate::recipes::Election::with_layout) | the default name | all |
/// | [`RwLock`](crate::recipes::RwLock::with_layout) | the default name | `Curator`, `Kazoo`, `Zksync` |
/// | [`Semaphore`](crate::recipes::Semaphore::with_layout) | the default name | `Curator`, `Kazoo` |
/// | [`Queue`](crate::recipes::Queue::with_layout) | this crate's own | `Curator`, `Kazoo` |
/// | [`Group`](crate::recipes::Group::with_layout) | `Curator` | `Kazoo` |
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::{Layout, Lock};
/// let guard = Lock::new(MemoryConn::new(), "/app/lock").with_layout(Layout::Kazoo).acquire().await?;
/// assert!(guard.path().name().contains("__lock__"));
/// # Ok(()) }
/// ```
///
/// # The default name
///
/// ```text
/// !lock-!latch-!__WRIT__!<role>-<id>__lock__0000000007
/// ```
///
/// The role is `write`, `read`, `lead` or `permits-<count>`. The random id keeps a former holder's `multi` or release
/// from hitting the node of its successor. In a shell, put the name in single quotes.
///
/// The rest of the name makes other libraries wait for the node. Curator's mutex, latch and read-write lock each sort
/// names by the text after their own keyword, and `!` sorts first. Kazoo looks for `__lock__` before the number.
///
/// If a recipe in the default layout finds an older contender with any other name, it fails with `BadArguments`, and
/// the error names the layout to choose. It cannot wait instead, because a Curator client would wait for it in turn.
///
/// A `Lock` and an `RwLock` at the same path share one queue. If any other two recipes in the default layout use the
/// same path, the later one fails.
///
/// Some clients do not wait for the default name:
///
/// - ZooKeeper's own `WriteLock` recipe acquires while a default lock is held, and go-zookeeper's `Lock` fails and
///   leaves its node behind. To share a path with either, choose a layout.
/// - Curator's semaphores, such as `InterProcessSemaphoreMutex`, and Vitess's `ZElector` use only subdirectories. So if
///   they arrive later, a lock or an election does not exclude them. A [`Semaphore`](crate::recipes::Semaphore) does
///   keep Curator's semaphores out.
/// - Kazoo's semaphore counts a lock's node as one permit.
///
/// # Shared lock paths
///
/// If you choose a layout, a lock or an election waits for all other contenders. But only clients of that library and
/// of this crate are sure to wait for it.
///
/// An older ephemeral child with an unknown name that ends in ten digits is treated as an exclusive holder, unless the
/// name ends in `-` and 32 hexadecimal digits. In any layout, children with these names cost one more round trip, even
/// if they are persistent. If the child is unreadable, it is assumed to be ephemeral, so it can block the lock until it
/// is deleted.
///
/// The layouts have these limits:
///
/// - Keep other children out of a directory that `go/zk`, zksync or a `LeaderLatch` uses, because those clients wait
///   for them or fail.
/// - Curator's mutex and its read-write lock ignore each other's nodes. So even with `Layout::Curator`, a `Lock` does
///   not exclude `InterProcessReadWriteLock`, and an `RwLock` does not exclude `InterProcessMutex`.
/// - The names of `Vitess` and `VitessTopo` have no id, so they repeat after a recursive delete. Until a holder is
///   notified of that delete, its [`multi`](crate::recipes::Grant::multi) and its release can hit its successor.
/// - A `Lock` and a `QueueLock` refuse each other's directory, but can miss each other if they arrive in the same round
///   trip, or if the lock has the layout `VitessTopo`.
/// - Kazoo does not recreate a deleted directory, so its layout creates a persistent one. With
///   `extra_lock_patterns=["lock-"]`, Kazoo also sees `Layout::Vitess`.
///
/// # Locks of today's Vitess
///
/// Vitess locks a keyspace, a shard or a name through the child `locks` of its node. To take turns with it, use a
/// `Lock` in the layout `VitessTopo` on that child, such as `<root>/keyspaces/commerce/shards/0/locks`. That lock fails
/// with `BadArguments` on a path with another name.
///
/// On [such a path](crate::vitess::check_not_topo_lock), only a `Lock` in `VitessTopo` or the default layout is
/// allowed. Other locks, elections, semaphores, groups, queues, counters and barriers fail with `BadArguments`,
/// because Vitess would overtake their nodes or be blocked by them. For example, `TryLock` of Vitess 24.0.5 fails while
/// `locks` has any child. A semaphore also refuses the parent of such a path. No recipe may be below the `locks` of a
/// keyspace or a shard.
///
/// **These mistakes are not detected, and can give two holders:** a lock in another layout on the shard itself or on
/// `routing_rules/locks`, and an election in the layout `Vitess` instead of `VitessTopo`.
///
/// A `VitessTopo` lock creates and deletes these directories:
///
/// - It creates `locks` as a container, which the servers delete even if it has data. The parent must exist, unless it
///   is below `internal/named_locks`. There, `internal` must have the sibling `cells`, as in a global topology.
/// - The last contender deletes `locks`, unless it has data or a changed ACL. It then deletes the empty ancestors that
///   have no data, but only below `keyspaces`, or up to `internal` for a named lock. So a shard that Vitess has deleted
///   during the hold disappears from its listings.
/// - [`release`](crate::recipes::Guard::release) waits for those deletes. The ancestors can stay if the process
///   crashes, loses its session, or exits right after it has dropped the guard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Layout {
    /// The recipe's default layout.
    #[default]
    Native,
    /// Vitess's old package `go/zk`, and menagerie.
    Vitess,
    /// `zk2topo`, the topology server of current Vitess releases.
    VitessTopo,
    /// Apache Curator.
    Curator,
    /// Curator's `LeaderLatch`, with which Spark and Flink elect their leaders.
    CuratorLatch,
    /// Kazoo, for Python.
    Kazoo,
    /// zksync, for Go.
    Zksync,
}

impl Layout {
    /// Returns the name in lower case, such as `curator-latch`.
    pub fn name(self) -> &'static str {
        match self {
            Layout::Native => "native",
            Layout::Vitess => "vitess",
            Layout::VitessTopo => "vitess-topo",
            Layout::Curator => "curator",
            Layout::CuratorLatch => "curator-latch",
            Layout::Kazoo => "kazoo",
            Layout::Zksync => "zksync",
        }
    }

    /// Fails unless this layout is `Native`, or one of the layouts that the `recipe` at `path` supports.
    pub(crate) fn check(self, recipe: &str, supported: &[Layout], path: &str) -> Result<()> {
        if self == Layout::Native || supported.contains(&self) {
            return Ok(());
        }
        let names: Vec<_> = supported.iter().map(|layout| layout.name()).collect();
        let (last, others) = names.split_last().unwrap_or((&"native", &[]));
        let why = format!("{self} has no {recipe}; use {} or {last}", others.join(", "));
        Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why))
    }

    /// Like [`check`](Self::check), for a recipe that reports the error of its `path` when it is used.
    pub(crate) fn checked(
        self,
        recipe: &str,
        supported: &[Layout],
        path: Result<ZkPath>,
    ) -> Result<ZkPath> {
        let path = path?;
        self.check(recipe, supported, path.as_str()).map(|()| path)
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::recipes::{Election, Group, Lock, Queue, RwLock, Semaphore};

    #[tokio::test]
    async fn a_layout_that_a_recipe_lacks_is_refused_before_any_write() {
        let conn = Arc::new(MemoryConn::new());
        let conn = || conn.clone();
        let latch = Layout::CuratorLatch;
        let refusals = [
            RwLock::new(conn(), "/a").with_layout(latch).read().await.map(drop),
            Semaphore::new(conn(), "/a", 1).with_layout(latch).acquire().await.map(drop),
            Queue::new(conn(), "/a").with_layout(latch).put("job").await.map(drop),
            Group::new(conn(), "/a").with_layout(latch).join("web", "").await.map(drop),
        ];
        for refusal in refusals {
            let err = refusal.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::BadArguments, "{err}");
            assert!(err.to_string().contains("has no"), "{err}");
        }
        assert_eq!(conn().exists("/a").await.unwrap(), None);
    }

    #[tokio::test]
    async fn native_means_the_default_of_each_recipe() {
        let conn = Arc::new(MemoryConn::new());
        let lock = Lock::new(conn.clone(), "/lock").with_layout(Layout::Native);
        assert!(lock.acquire().await.unwrap().path().name().contains("!write-"));
        let shared = RwLock::new(conn.clone(), "/shared").with_layout(Layout::Native);
        assert!(shared.read().await.unwrap().path().name().contains("!read-"));
        let election = Election::new(conn.clone(), "/election").with_layout(Layout::Native);
        let _leader = election.campaign().await.unwrap();
        assert!(conn.exists("/election/leader").await.unwrap().is_some());
        let group = Group::new(conn.clone(), "/group").with_layout(Layout::Native);
        assert_eq!(group.join("web", "").await.unwrap().path().name(), "web");
    }

    #[tokio::test]
    async fn a_queue_in_curators_layout_needs_a_lock_path() {
        let queue = Queue::new(MemoryConn::new(), "/q").with_layout(Layout::Curator);
        let err = queue.put("job").await.unwrap_err();
        assert!(err.to_string().contains("with_lock_path"), "{err}");
        queue.with_lock_path("/locks").put("job").await.unwrap();
    }
}
