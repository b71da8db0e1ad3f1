//! `MountedConn`: a wrapper that shows one subtree of a connection as the whole tree.
//!
//! `Chroot` does the work, for this wrapper and for the chroot of a `ZkConn`.

use std::fmt;
use std::sync::Arc;

use super::root::{Root, RootKind};
use super::{Conn, Pending};
use crate::model::{Error, Hosts, IntoPath, Rebase, Reply, Request, Result, ZkPath};

/// A connection whose `/` is a node of another connection, so that code written for `/svc/…` runs on any cell.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{Cells, ConnExt, MetaConn, Mode, MountedConn, tree};
/// let all = MetaConn::new(Cells::builder().cell("nyc", "memory:").build()?);
/// let nyc = MountedConn::new(all.clone(), "/zk/nyc");
/// let (path, _) = tree::create_all(&nyc, "/svc/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(path, "/svc/motd");
/// assert_eq!(all.get("/zk/nyc/svc/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// It works like the chroot of a connect string. Paths in replies, errors, watch events and leases are the caller's.
/// Paths inside node data, and in the explanation of an error, are not changed. No path can reach a node outside the
/// subtree. [`close`](Conn::close) closes the inner connection, also for its other users.
///
/// Recipes create their missing ancestors, but never the mounted node. That is useful for a queue or a PID node
/// that belongs to a record, such as a tablet. If you mount the record's node, the recipe cannot create a record whose
/// path was mistyped, or bring back a deleted one.
///
/// The mounted node must exist, or calls fail with [`NoCellRoot`](crate::ErrorKind::NoCellRoot). Create it with
/// [`ensure_path`](crate::tree::ensure_path) on the inner connection.
///
/// Views and caches find the cells below a mount of `/zk` itself, but searches, scans and bulk writes treat that mount as
/// one ensemble. So a search ends at the first cell that is down, and a bulk write to two cells fails with `CrossCell`.
/// [`failed_cells`](crate::Partial::failed_cells) names no cell there, so check [`failed`](crate::Partial::failed).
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
        let chroot = root.into_path().map(|root| Chroot::new(root, RootKind::Mount));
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
    root: Arc<Root>,
}

impl Chroot {
    fn new(root: ZkPath, kind: RootKind) -> Arc<Self> {
        let rebase = Rebase::new(ZkPath::root(), root.clone());
        Arc::new(Chroot { rebase, root: Root::new(root, kind) })
    }

    /// The chroot of `hosts`, if they have one.
    pub(crate) fn of(hosts: &Hosts) -> Option<Arc<Self>> {
        let root = Some(hosts.chroot()).filter(|root| !root.is_root())?;
        Some(Chroot::new(root.clone(), RootKind::Chroot))
    }

    /// Maps the caller's paths to server paths.
    pub(crate) fn rebase(&self) -> &Rebase {
        &self.rebase
    }

    /// Maps `request` into the chroot, and passes it to `send` with `conn`.
    pub(crate) fn call<C: Clone + Send + Sync + 'static>(
        &self,
        request: Request,
        conn: &C,
        send: fn(&C, Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        self.rebase.call(request, |request| self.root.call(request, conn, send))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Intercept;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::Scheduling;
    use crate::model::{ErrorKind, Mode, Multi, MultiReply, Op, TreeEvent, Version};

    #[tokio::test]
    async fn all_paths_are_the_callers() {
        let inner = Arc::new(MemoryConn::new());
        let conn = MountedConn::new(inner.clone(), "/a/b");
        inner.create("/a", "", Mode::Persistent).await.unwrap();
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
    async fn the_probe_of_the_root_does_not_queue_behind_a_scan() {
        let (sender, sent) = std::sync::mpsc::channel();
        let inner = Intercept::new(Arc::new(MemoryConn::new())).on(move |request| {
            sender
                .send((request.path.to_string(), request.bulk.scheduling == Scheduling::Scan))
                .unwrap();
            None
        });
        let read = Request::new(Op::Acl, ZkPath::new("/b").unwrap());
        let _reply = MountedConn::new(inner, "/a")
            .call(read.with(|new| new.bulk.scheduling = Scheduling::Scan));
        let sent: Vec<_> = sent.try_iter().collect();
        assert_eq!(sent, [("/a/b".to_string(), true), ("/a".to_string(), false)]);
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
