//! `RootCheck`: keeps a cell whose configuration misses its nodes from looking empty.
//!
//! One `exists` for the root of the cell follows the first request, in the same round trip. Only replies such as
//! "no such node" wait for it. If the root is missing, the top level of the ensemble shows whether the cell is new.
//! Once the cell has passed, requests are only forwarded.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};

use crate::cells::{CellConfig, Cells, TopLevel};
use crate::conn::{Conn, Pending};
use crate::model::{
    Error, ErrorKind, LeaveWatch, MultiOp, Op, ReadReply, Reply, Request, Result, ZkPath,
};

/// A connection that turns "no such node" into `NoCellRoot` while the root is missing on an ensemble in use.
pub(super) struct RootCheck(Arc<CheckedCell>);

struct CheckedCell {
    inner: Arc<dyn Conn>,
    /// The connection below a read server, which shows only the cell itself.
    ensemble: Arc<dyn Conn>,
    config: CellConfig,
    root: ZkPath,
    /// Whether the `exists` after the first request has found the root.
    probe: OnceLock<Shared<BoxFuture<'static, bool>>>,
    has_passed: AtomicBool,
}

impl RootCheck {
    /// Wraps `inner`, unless the cell needs no check.
    pub(super) fn wrap(
        inner: Arc<dyn Conn>,
        ensemble: Arc<dyn Conn>,
        config: &CellConfig,
    ) -> Arc<dyn Conn> {
        if !config.may_lack_root() {
            return inner;
        }
        Arc::new(RootCheck(Arc::new(CheckedCell {
            inner,
            ensemble,
            config: config.clone(),
            root: config.mount().to().clone(),
            probe: OnceLock::new(),
            has_passed: AtomicBool::new(false),
        })))
    }
}

impl CheckedCell {
    /// Whether `request` needs no root, or creates the root or one of its ancestors.
    fn is_exempt(&self, request: &Request) -> bool {
        match &request.op {
            Op::Create { options, .. } => {
                !options.mode.is_sequential() && self.root.is_in(&request.path)
            }
            Op::Multi(ops) => ops
                .iter()
                .any(|op| matches!(op, MultiOp::Create { path, .. } if *path == self.root)),
            Op::Session | Op::WhoAmI | Op::Sync | Op::Ephemerals => true,
            _ => false,
        }
    }

    /// Fails with `NoCellRoot`, unless the root exists by now or the cell is new. `exists` asks for the root.
    async fn check(&self, exists: Request) -> Result<()> {
        let list = exists.subrequest(Op::Children(LeaveWatch::No), ZkPath::root());
        // In this order, a root that another client creates meanwhile does not count as a foreign node.
        let listed = self.ensemble.call(list).and_then(|reply| match reply {
            Reply::Children(children, _) => Ok(children),
            _ => Err(Error::unexpected_reply("children", "/")),
        });
        let zk = exists.subrequest(Op::Exists(LeaveWatch::No), ZkPath::new(Cells::PREFIX)?);
        let zk = self.ensemble.call(zk);
        let found = self.ensemble.call(exists);
        if shows_node(found.await)? {
            return Ok(());
        }
        let zk = match zk.await {
            Ok(Reply::Exists(stat, _)) => stat,
            Err(err) if err.kind() != ErrorKind::NoAuth => return Err(err),
            _ => None,
        };
        let top_level = TopLevel::of(listed.await)?.without_empty_zk(zk);
        match self.config.explain_missing_root(&top_level) {
            Some(why) => Err(Error::from(ErrorKind::NoCellRoot).with_detail(why)),
            None => Ok(()),
        }
    }
}

/// Whether the reply to an `exists` shows that the node exists.
fn shows_node(reply: Result<Reply>) -> Result<bool> {
    match reply {
        Ok(reply) => Ok(matches!(reply, Reply::Exists(Some(_), _))),
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
        Err(err) => Err(err),
    }
}

/// Whether a missing root would cause `reply`. A recursive watch can be set on any path.
fn fits_missing_root(reply: &Result<Reply>) -> bool {
    match reply {
        Ok(Reply::Exists(None, _) | Reply::Tree(_)) => true,
        Ok(Reply::Many(replies)) => replies.iter().all(|reply| match reply {
            Ok(reply) => *reply == ReadReply::Exists(None),
            Err(err) => err.kind() == ErrorKind::NoNode,
        }),
        Ok(_) => false,
        Err(err) => err.kind() == ErrorKind::NoNode,
    }
}

impl Conn for RootCheck {
    fn call(&self, request: Request) -> Pending<Reply> {
        if self.0.has_passed.load(Ordering::Relaxed) || self.0.is_exempt(&request) {
            return self.0.inner.call(request);
        }
        let cell = self.0.clone();
        let op = request.op.name();
        let path = request.path.clone();
        let is_write = request.op.is_write();
        let exists = request.subrequest(Op::Exists(LeaveWatch::No), cell.root.clone());
        let reply = cell.inner.call(request);
        let send_probe = || {
            let found = cell.inner.call(exists.clone());
            async move { shows_node(found.await).unwrap_or(false) }.boxed().shared()
        };
        let probe = cell.probe.get_or_init(send_probe).clone();
        Pending::new(async move {
            let reply = reply.await;
            if !fits_missing_root(&reply) {
                if probe.now_or_never() == Some(true) {
                    cell.has_passed.store(true, Ordering::Relaxed);
                }
                return reply;
            }
            let has_passed = cell.has_passed.load(Ordering::Relaxed) || probe.await;
            let checked = if has_passed { Ok(()) } else { cell.check(exists).await };
            match checked {
                Ok(()) => {
                    cell.has_passed.store(true, Ordering::Relaxed);
                    reply
                }
                // Calls before `close` get their replies.
                Err(err) if err.kind() == ErrorKind::Closed => reply,
                // The errors of reads do not imply that the write was not applied.
                Err(err)
                    if is_write
                        && matches!(err.kind(), ErrorKind::Timeout | ErrorKind::ConnectionLoss) =>
                {
                    Err(Error::new(op, path, ErrorKind::NotSent).with_cause(err))
                }
                Err(err) => Err(err.with_op(op).at(path)),
            }
        })
    }

    fn close(&self) -> Pending<()> {
        self.0.inner.close()
    }
}

impl fmt::Display for RootCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.inner, f)
    }
}

impl fmt::Debug for RootCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootCheck").field("inner", &self.0.inner).finish_non_exhaustive()
    }
}
