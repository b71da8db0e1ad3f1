//! `ObservedConn`: a connection wrapper that updates the progress line from the replies passing through.
//!
//! `zk ls`, `rm` and `acl` use it for library calls without a progress callback, such as `tree::walk`.

use std::fmt;
use std::sync::Arc;

use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::{Conn, Pending, ReadReply};

use super::progress::Progress;

/// Calls `count` with each successful reply of `inner`, except to `sync`, whose reply looks like a delete's.
#[derive(Debug)]
pub(crate) struct ObservedConn {
    pub(crate) inner: Arc<dyn Conn>,
    pub(crate) progress: Progress,
    pub(crate) count: fn(&Progress, &Reply),
}

impl ObservedConn {
    /// Wraps `inner` with a progress line that counts listed nodes.
    pub(crate) fn listing(inner: Arc<dyn Conn>) -> Self {
        let progress = Progress::new("nodes found");
        ObservedConn {
            inner,
            progress,
            count: |progress, reply| progress.add(count_children(reply)),
        }
    }
}

/// Returns how many children `reply` names.
pub(crate) fn count_children(reply: &Reply) -> usize {
    let names = |reply: &ReadReply| match reply {
        ReadReply::Children(names) => names.len(),
        _ => 0,
    };
    match reply {
        Reply::Children(children, _) => children.names.len(),
        Reply::Many(replies) => replies.iter().flatten().map(names).sum(),
        _ => 0,
    }
}

impl Conn for ObservedConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        if matches!(request.op, Op::Sync) {
            return self.inner.call(request);
        }
        let progress = self.progress.clone();
        let count = self.count;
        self.inner.call(request).and_then(move |reply| {
            count(&progress, &reply);
            Ok(reply)
        })
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl fmt::Display for ObservedConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "observed({})", self.inner)
    }
}
