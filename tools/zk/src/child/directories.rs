//! `DirectoryConn`: makes the path of `zk lock` and `zk elect` persistent, and removes unused directories afterwards.
//!
//! The library creates a lock's path as a container. But jobs store data in the node that they lock, and the servers
//! delete a container even if it has data.
//!
//! The removal cannot harm another contender. If that contender has its node, the servers refuse the delete.
//! Otherwise its create fails with `NoNode`, and it creates the directories again.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::internal::tree::is_shared;
use zkcells::recipes::{Layout, Released};
use zkcells::{Conn, ConnExt as _, Mode, Pending, Version, ZkPath};

/// The connection of one lock or election. It records the directories that are created through it.
#[derive(Clone, Debug)]
pub(crate) struct DirectoryConn {
    inner: Arc<dyn Conn>,
    path: ZkPath,
    layout: Layout,
    /// The `czxid` of each directory that may be removed. Parents sort before their children.
    created: Arc<Mutex<BTreeMap<ZkPath, i64>>>,
}

impl DirectoryConn {
    /// Wraps `inner` for the recipe at `path`.
    pub(crate) fn new(inner: Arc<dyn Conn>, path: &ZkPath, layout: Layout) -> Self {
        DirectoryConn { inner, path: path.clone(), layout, created: Arc::default() }
    }

    /// Deletes the created directories that are childless, and whose data and ACL were never set.
    ///
    /// Does nothing unless the release was confirmed, because an unreachable cell would delay the exit.
    pub(crate) async fn remove_unused(&self, released: Released) {
        // Kazoo's clients do not create a deleted directory again.
        if released != Released::Released || self.layout == Layout::Kazoo {
            return;
        }
        let created = std::mem::take(&mut *self.created.lock());
        // After an interrupted connection, a delayed duplicate of the release may still arrive. A new directory would
        // repeat the names of nodes, so that duplicate could delete the node of the next holder.
        if created.is_empty()
            || !self.inner.session(&self.path).await.is_ok_and(|it| it.interruptions() == 0)
        {
            return;
        }
        let reads: Vec<_> = created.keys().map(|dir| self.inner.exists(dir).start()).collect();
        let stats = join_all(reads).await;
        let mut deletes = Vec::new();
        for ((dir, czxid), stat) in created.iter().zip(stats).rev() {
            // The delete itself checks the data version and the children.
            if matches!(stat, Ok(Some(stat)) if stat.czxid == *czxid && stat.aversion == 0) {
                deletes.push(self.inner.delete(dir, Version::Exact(0)).start());
            }
        }
        // A directory that stays does no harm, so errors are ignored.
        join_all(deletes).await;
    }
}

impl Conn for DirectoryConn {
    fn call(&self, mut request: Request) -> Pending<Reply> {
        let Op::Create { options, .. } = &mut request.op else { return self.inner.call(request) };
        let path = request.path.clone();
        // Vitess's `TryLock` fails while the directory exists, so the servers must remove it if `zk` is killed.
        if options.mode == Mode::Container && path == self.path && self.layout != Layout::VitessTopo
        {
            options.mode = Mode::Persistent;
        }
        // `/zk` and the roots of cells are shared, and clients fail without them.
        if options.mode.is_ephemeral() || is_shared(&path) {
            return self.inner.call(request);
        }
        let created = self.created.clone();
        self.inner.call(request).and_then(move |reply| {
            if let Reply::Created(_, stat) = &reply {
                created.lock().insert(path, stat.czxid);
            }
            Ok(reply)
        })
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for DirectoryConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use zkcells::recipes::Lock;
    use zkcells::{Acl, MemoryConn, Multi};

    use super::*;

    #[tokio::test]
    async fn only_unchanged_directories_of_this_lock_are_removed() {
        let path = ZkPath::new("/zk/nyc/jobs/a").unwrap();
        for change in ["none", "data", "acl", "child", "replaced", "reconnect"] {
            let other = Arc::new(MemoryConn::new());
            let conn = DirectoryConn::new(other.clone(), &path, Layout::Native);
            let released = Lock::new(conn.clone(), &path).acquire().await.unwrap().release().await;
            let replace =
                Multi::new().delete(&path, Version::Any).create(&path, "42", Mode::Persistent);
            let changed = match change {
                "data" => other.set(&path, "42", Version::Any).await.map(drop),
                "acl" => other.set_acl(&path, Acl::open(), Version::Any).await.map(drop),
                "child" => other.create(path.child("b"), "", Mode::Persistent).await.map(drop),
                "replaced" => other.multi(replace).await.map(drop),
                _ => Ok(()),
            };
            changed.unwrap();
            if change == "reconnect" {
                other.cut();
            }
            conn.remove_unused(released).await;
            // The servers would delete a container in this time.
            other.ensemble().advance(Duration::from_secs(200));
            for dir in ["/zk/nyc/jobs/a", "/zk/nyc/jobs"] {
                assert_eq!(
                    other.exists(dir).await.unwrap().is_none(),
                    change == "none",
                    "{change}"
                );
            }
            assert!(other.exists("/zk/nyc").await.unwrap().is_some());
        }
    }
}
