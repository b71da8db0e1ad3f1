//! `MountedConn`: a wrapper that shows one subtree of a connection as the whole tree.
//!
//! `Chroot` does the work, for this wrapper and for the chroot of a `ZkConn`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::{Conn, Pending};
use crate::model::{
    Error, ErrorKind, Hosts, IntoPath, LeaveWatch, Mode, Op, Rebase, Reply, Request, Result, ZkPath,
};

/// A connection whose `/` is a node of another connection, so that code written for `/svc/…` runs on any cell.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::sync::Arc;
/// use zkcells::{Cells, ConnExt, MetaConn, Mode, MountedConn, tree};
/// let all = Arc::new(MetaConn::new(Cells::builder().cell("nyc", "memory:").build()?));
/// let nyc = MountedConn::new(all.clone(), "/zk/nyc");
/// let (path, _) = tree::create_all(&nyc, "/svc/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(path, "/svc/motd");
/// assert_eq!(all.get("/zk/nyc/svc/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// It works like the chroot of a connect string. Paths in replies, errors, watch events and leases are the
/// caller's. Paths inside node data, and in the explanation of an error, are not changed. No path leads
/// out of the subtree. [`close`](Conn::close) closes the inner connection, also for its other users.
///
/// A root inside a cell must exist: creating `/` creates it, with its ancestors. Below a mount of `/zk`
/// itself, [views](crate::view) cannot follow a wildcard for the cell.
#[derive(Clone, Debug)]
#[doc(alias = "chroot")]
#[doc(alias = "usingNamespace")]
pub struct MountedConn {
    inner: Arc<dyn Conn>,
    chroot: Result<Arc<Chroot>>,
}

impl MountedConn {
    /// Mounts the node `root` of `inner` as `/`. If `root` is not a valid path, each call fails with `BadPath`.
    pub fn new(inner: impl Conn, root: impl IntoPath) -> Self {
        let chroot = root.into_path().map(|root| {
            let if_missing = format!("the mounted node {root} is missing; create / first");
            Chroot::new(root, if_missing)
        });
        MountedConn { inner: Arc::new(inner), chroot }
    }
}

impl Conn for MountedConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        match &self.chroot {
            Ok(chroot) => chroot.call(request, &self.inner, Conn::call),
            Err(err) => Pending::ready(Err(err.clone().with_op("mount"))),
        }
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for MountedConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let root = self.chroot.as_ref().map_or_else(Error::path, |it| it.rebase.to().as_str());
        write!(f, "mounted({root}, {})", self.inner)
    }
}

/// The node that a connection shows as `/`.
#[derive(Debug)]
pub(crate) struct Chroot {
    rebase: Rebase,
    /// The explanation of `NoNode` if that node is missing.
    if_missing: String,
    /// Whether that node has been seen on the servers.
    exists: AtomicBool,
}

impl Chroot {
    fn new(root: ZkPath, if_missing: String) -> Arc<Self> {
        let rebase = Rebase::new(ZkPath::root(), root);
        Arc::new(Chroot { rebase, if_missing, exists: AtomicBool::new(false) })
    }

    /// The chroot of `hosts`, if they have one.
    pub(crate) fn of(hosts: &Hosts) -> Option<Arc<Self>> {
        let root = Some(hosts.chroot()).filter(|root| !root.is_root())?;
        let if_missing = format!("the chroot {root} is not on its servers; check the address");
        Some(Chroot::new(root.clone(), if_missing))
    }

    /// Maps the caller's paths to server paths.
    pub(crate) fn rebase(&self) -> &Rebase {
        &self.rebase
    }

    /// Maps `request` into the chroot, and passes it to `send` with `conn`.
    ///
    /// If the chroot is missing, every request fails with `NoNode`. Until the chroot has been seen,
    /// such an error is checked and explained. Only creating `/` creates the chroot, with its
    /// ancestors.
    pub(crate) fn call<C: Clone + Send + Sync + 'static>(
        self: &Arc<Self>,
        request: Request,
        conn: &C,
        send: fn(&C, Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        let creates_root = request.path.is_root() && matches!(request.op, Op::Create { .. });
        if self.exists.load(Ordering::Relaxed) && !creates_root {
            return self.rebase.call(request, |request| send(conn, request));
        }
        let send_subrequest =
            |op: Op, path: &ZkPath| send(conn, request.subrequest(op, path.clone()));
        let mut ancestors = Vec::new();
        if creates_root {
            let mut path = self.rebase.to().parent();
            while let Some(ancestor) = path.filter(|path| !path.is_root()) {
                path = ancestor.parent();
                ancestors.push(ancestor);
            }
        }
        let create = || Op::Create { data: Bytes::new(), options: Mode::Persistent.into() };
        let ancestors: Vec<_> =
            ancestors.iter().rev().map(|path| send_subrequest(create(), path)).collect();
        let check = request.subrequest(Op::Exists(LeaveWatch::No), self.rebase.to().clone());
        let result = self.rebase.call(request, |request| send(conn, request));
        let conn = conn.clone();
        let chroot = self.clone();
        Pending::new(async move {
            let result = result.await;
            // Dropping these earlier would cancel the unsent requests. Their errors show in `result`.
            drop(ancestors);
            let is_no_node = |err: &Error| err.kind() == ErrorKind::NoNode;
            let has_no_node = match &result {
                Ok(Reply::Many(found)) => {
                    found.iter().filter_map(|one| one.as_ref().err()).any(is_no_node)
                }
                result => result.as_ref().err().is_some_and(is_no_node),
            };
            if !has_no_node {
                return result;
            }
            if !matches!(send(&conn, check).await, Ok(Reply::Exists(None, _))) {
                chroot.exists.store(true, Ordering::Relaxed);
                return result;
            }
            let explain = |err: Error| {
                if !is_no_node(&err) {
                    return err;
                }
                err.with_detail(&chroot.if_missing)
            };
            match result {
                Ok(Reply::Many(found)) => {
                    Ok(Reply::Many(found.into_iter().map(|one| one.map_err(explain)).collect()))
                }
                result => result.map_err(explain),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::{Multi, MultiReply, TreeEvent, Version};

    #[tokio::test]
    async fn all_paths_are_the_callers() {
        let inner = Arc::new(MemoryConn::new());
        let conn = MountedConn::new(inner.clone(), "/a/b");
        conn.create("/", "", Mode::Persistent).await.unwrap();
        let mut tree = conn.watch_tree("/").await.unwrap();
        // The same names as in the root, which a second mapping would remove.
        let ops =
            Multi::new().create("/a", "", Mode::Persistent).create("/a/b", "", Mode::Ephemeral);
        let replies = conn.multi(ops).await.unwrap();
        assert!(matches!(&replies[1], MultiReply::Created { path, .. } if *path == "/a/b"));
        assert!(matches!(tree.next().await, Some(TreeEvent::Changed(event)) if event.path == "/a"));
        assert_eq!(inner.ephemerals("/").await.unwrap(), ["/a/b/a/b"]);
        assert_eq!(conn.ephemerals("/").await.unwrap(), ["/a/b"]);
        assert_eq!(*conn.lease("/a/b").await.unwrap().path(), "/a/b");
        let (_, watch) = conn.get_watch("/a/b").await.unwrap();
        conn.delete("/a/b", Version::Any).await.unwrap();
        assert_eq!(watch.await.path, "/a/b");
        let ops = Multi::new().check("/a", Version::Any).delete("/a/b", Version::Any);
        let err = conn.multi(ops).await.unwrap_err();
        assert_eq!(err.to_string(), "multi[1] /a/b: no such node");
    }

    #[tokio::test]
    async fn a_root_that_was_deleted_with_its_parent_can_be_created_again() {
        let inner = Arc::new(MemoryConn::new());
        let conn = MountedConn::new(inner.clone(), "/a/b");
        for _ in 0..2 {
            conn.create("/", "", Mode::Persistent).await.unwrap();
            conn.get("/missing").await.unwrap_err();
            crate::tree::remove_all(&inner, "/a").await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_missing_or_bad_root_is_named() {
        let conn = MountedConn::new(MemoryConn::new(), "/a");
        let err = crate::tree::create_all(&conn, "/b/c", "", Mode::Persistent).await.unwrap_err();
        assert!(err.to_string().contains("the mounted node /a is missing"), "{err}");
        let err = MountedConn::new(MemoryConn::new(), "a").get("/b").await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::BadPath, "a"));
    }
}
