//! Updates the progress line from the replies that pass through a connection.
//!
//! `zk ls`, `rm` and `acl` use it for library calls without a progress callback, such as `tree::walk`.

use std::sync::Arc;

use zkcells::conn::plumbing::{Op, Reply};
use zkcells::{Conn, Intercept, ReadReply};

use super::progress::Progress;

/// Calls `count` with each successful reply of `inner`, except to `sync`, whose reply looks like a delete's.
pub(crate) fn observed(
    inner: Arc<dyn Conn>,
    progress: Progress,
    count: fn(&Progress, &Reply),
) -> Arc<Intercept> {
    Intercept::new(inner.clone()).on(move |request| {
        if matches!(request.op, Op::Sync) {
            return None;
        }
        let progress = progress.clone();
        Some(inner.call(request.clone()).and_then(move |reply| {
            count(&progress, &reply);
            Ok(reply)
        }))
    })
}

/// Wraps `inner` with a progress line that counts listed nodes.
pub(crate) fn with_listing_progress(inner: Arc<dyn Conn>) -> Arc<Intercept> {
    observed(inner, Progress::new("nodes found"), |progress, reply| {
        progress.add(count_children(reply))
    })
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
