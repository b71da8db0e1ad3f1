//! Applies the chroot of a `ZkConn` to its requests, and explains errors that a missing chroot causes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::ZkConn;
use crate::conn::{Pending, rebase};
use crate::model::{Error, ErrorKind, Hosts, LeaveWatch, Mode, Op, Rebase, Reply, Request, ZkPath};

/// The chroot of a connection.
#[derive(Debug)]
pub(super) struct Chroot {
    rebase: Rebase,
    /// Whether the chroot node has been seen on the servers.
    exists: AtomicBool,
}

impl Chroot {
    /// The chroot of `hosts`, if they have one.
    pub(super) fn of(hosts: &Hosts) -> Option<Arc<Self>> {
        let rebase = Rebase::new(ZkPath::root(), hosts.chroot().clone());
        let exists = AtomicBool::new(false);
        (!rebase.is_identity()).then(|| Arc::new(Chroot { rebase, exists }))
    }

    /// Maps the caller's paths to server paths.
    pub(super) fn rebase(&self) -> &Rebase {
        &self.rebase
    }
}

impl ZkConn {
    /// Sends `request` below `chroot`.
    ///
    /// If the chroot is missing, every request fails with `NoNode`. Until the chroot has been seen,
    /// such an error is checked and explained. Only creating `/` creates the chroot, with its
    /// ancestors.
    pub(super) fn call_in_chroot(&self, chroot: &Arc<Chroot>, request: Request) -> Pending<Reply> {
        if chroot.exists.load(Ordering::Relaxed) {
            return rebase::call(&chroot.rebase, request, |request| self.enqueue(request));
        }
        let enqueue_subrequest =
            |op: Op, path: &ZkPath| self.enqueue(request.subrequest(op, path.clone()));
        let mut ancestors = Vec::new();
        if request.path.is_root() && matches!(request.op, Op::Create { .. }) {
            let mut path = chroot.rebase.to().parent();
            while let Some(ancestor) = path.filter(|path| !path.is_root()) {
                path = ancestor.parent();
                ancestors.push(ancestor);
            }
        }
        let create = || Op::Create { data: Bytes::new(), options: Mode::Persistent.into() };
        let ancestors: Vec<_> =
            ancestors.iter().rev().map(|path| enqueue_subrequest(create(), path)).collect();
        let check = request.subrequest(Op::Exists(LeaveWatch::No), chroot.rebase.to().clone());
        let result = rebase::call(&chroot.rebase, request, |request| self.enqueue(request));
        let (conn, chroot) = (self.clone(), chroot.clone());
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
            if !matches!(conn.enqueue(check).await, Ok(Reply::Exists(None, _))) {
                chroot.exists.store(true, Ordering::Relaxed);
                return result;
            }
            let explain = |err: Error| {
                if !is_no_node(&err) {
                    return err;
                }
                err.with_detail(format!(
                    "the chroot {} is not on its servers; check the address",
                    chroot.rebase.to()
                ))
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
