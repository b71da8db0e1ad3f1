//! `RootCheck`: checks that the root node of a cell exists, by means of [`Root`].
//!
//! On an empty ensemble, a missing root has just not been created yet. On an ensemble *in use*, which has other nodes,
//! it probably means that the configuration is wrong.

use std::fmt;
use std::sync::Arc;

use crate::cells::{CellConfig, TopLevel};
use crate::conn::root::{Root, RootKind, shows_node};
use crate::conn::{Conn, Pending};
use crate::model::{Error, ErrorKind, LeaveWatch, Op, Reply, Request, ZkPath};

/// A connection that turns "no such node" into `NoCellRoot` while the root is missing on an ensemble in use.
#[derive(Debug)]
pub(super) struct RootCheck {
    inner: Arc<dyn Conn>,
    root: Arc<Root>,
}

impl RootCheck {
    /// Wraps `inner`, unless the cell needs no check.
    pub(super) fn wrap(inner: Arc<dyn Conn>, config: &CellConfig) -> Arc<dyn Conn> {
        if !config.may_lack_root() {
            return inner;
        }
        let path = config.mount().to().clone();
        let config = Arc::new(config.clone());
        let servers = inner.clone();
        let lookup = move |exists: Request| look_up(&*servers, config.clone(), exists);
        Arc::new(RootCheck { inner, root: Root::new(path, RootKind::Cell(Box::new(lookup))) })
    }
}

/// Returns whether `exists` finds the root. Fails with `NoCellRoot` if it is missing on an ensemble in use.
fn look_up(servers: &dyn Conn, config: Arc<CellConfig>, exists: Request) -> Pending<bool> {
    let list = exists.subrequest(Op::Children(LeaveWatch::No), ZkPath::root());
    // In this order, a root that another client creates meanwhile does not count as a foreign node.
    let listed = servers.call(list).and_then(|reply| match reply {
        Reply::Children(children, _) => Ok(children),
        _ => Err(Error::unexpected_reply("children", "/")),
    });
    // An empty `/zk` does not count as a sign of use, so its stat is needed, too.
    let zk = exists.subrequest(Op::Exists(LeaveWatch::No), ZkPath::root().child("zk"));
    let zk = servers.call(zk);
    let found = servers.call(exists);
    Pending::new(async move {
        match shows_node(found.await) {
            Ok(false) => {}
            // The chroot is missing.
            Err(err) if err.kind() == ErrorKind::NoCellRoot => {}
            found => return found,
        }
        let zk = match zk.await {
            Ok(Reply::Exists(stat, _)) => stat,
            Err(err) if !matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::NoCellRoot) => {
                return Err(err);
            }
            _ => None,
        };
        let top_level = TopLevel::of(listed.await)?.without_empty_zk(zk);
        match config.explain_missing_root(&top_level) {
            Some(why) => Err(Error::from(ErrorKind::NoCellRoot).with_detail(why)),
            None => Ok(false),
        }
    })
}

impl Conn for RootCheck {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.root.call(request, &self.inner, Conn::call)
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for RootCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}
