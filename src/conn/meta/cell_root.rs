//! Creates the root of a cell (`/zk/<cell>` on its servers) and its ancestors on an empty ensemble.
//!
//! Callers cannot create them, because their paths are not part of this tree.

use bytes::Bytes;

use super::{CellRoute, MetaConn};
use crate::conn::{Conn as _, Pending};
use crate::model::{ErrorKind, Mode, Op, Reply, Request, Result, ZkPath};

impl MetaConn {
    pub(super) fn create(&self, request: Request) -> Result<Pending<Reply>> {
        let route = self.route(&request.path)?;
        if request.is_sequential_create()
            && let Some(why) = refuse_sequential_root(&request.path)
        {
            return Err(request.error(ErrorKind::BadPath).with_detail(why));
        }
        let reply = route.call(request.clone());
        // Further down, a missing parent is the caller's error.
        if !may_lack_cell_root(&request.path) {
            return Ok(reply);
        }
        Ok(Pending::new(async move {
            match reply.await {
                Err(err) if err.kind() == ErrorKind::NoNode => {
                    route.create_cell_root(&request, is_cell_root(&request.path)).await?;
                    route.call(request).await
                }
                reply => reply,
            }
        }))
    }
}

/// Why a sequential create of `path` is rejected: the root of a cell cannot have a sequence number.
pub(super) fn refuse_sequential_root(path: &ZkPath) -> Option<&'static str> {
    is_cell_root(path)
        .then_some("the sequence number would change the name of the cell; add a / or a name")
}

pub(super) fn is_cell_root(path: &ZkPath) -> bool {
    path.components().count() == 2 && !path.is_bare_prefix()
}

/// Whether creating `path` can fail because the root of the cell is missing.
pub(super) fn may_lack_cell_root(path: &ZkPath) -> bool {
    path.components().count() + usize::from(path.is_bare_prefix()) <= 3
}

impl CellRoute {
    /// Creates the cell's root and its missing ancestors. With `creates_root`, the root is left to `request`.
    ///
    /// A missing chroot is only created together with the root of the cell, so that a typo
    /// in an address creates no tree. Other errors are ignored here: the caller repeats `request`,
    /// which shows them.
    ///
    /// # Errors
    ///
    /// `NoNode` if the address has a chroot that does not exist.
    pub(super) async fn create_cell_root(
        &self,
        request: &Request,
        creates_root: bool,
    ) -> Result<()> {
        let root = self.rebase.to();
        let last = if creates_root { root.parent() } else { Some(root.clone()) };
        let create = |path: &ZkPath| {
            let op = Op::Create { data: Bytes::new(), options: Mode::Persistent.into() };
            self.conn.call(request.subrequest(op, path.clone()))
        };
        let mut path = ZkPath::root();
        // At `/`, only a chroot can be missing.
        let mut creating: Vec<_> = creates_root.then(|| create(&path)).into_iter().collect();
        for name in last.iter().flat_map(|last| last.components()) {
            path = path.child(name);
            // Sent in this order, so each finds its parent.
            creating.push(create(&path));
        }
        let results = futures::future::join_all(creating).await;
        // The first create is for `/` or its child, so `NoNode` can only mean a missing chroot.
        match results.into_iter().next() {
            Some(Err(err)) if err.kind() == ErrorKind::NoNode => {
                let err = request.error(ErrorKind::NoNode);
                let cell = &self.cell;
                Err(err.with_detail(format!(
                    "the chroot in the address of {cell} is not on its servers; \
                     check the address, or create /zk/{cell} with its parents"
                )))
            }
            _ => Ok(()),
        }
    }
}
