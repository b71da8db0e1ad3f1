//! Keeps the reads of a `CachedConn` behind the writes and syncs that were called before them.
//!
//! A reply from memory is immediate, so it would overtake requests in flight. While a cell has such a
//! request, its reads go to the servers, which reply in order.
//!
//! A [fallback](super::fallback) waits only for the requests of its own task, because in an outage some task usually
//! has a write waiting. Reorderable requests, which recipes make, have no place in their task's order, so they do not count.

use std::sync::Arc;

use super::subtree::WatchedSubtree;
use crate::conn::Pending;
use crate::model::{Caller, Reply, Request};

/// Counts one request as in flight for some subtrees, until it is dropped.
struct InFlightGuard {
    subtrees: Vec<Arc<WatchedSubtree>>,
    /// `None` for a reorderable request.
    task: Option<Caller>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        for subtree in &self.subtrees {
            subtree.in_flight.remove(self.task);
        }
    }
}

/// Passes `request` to `send`, and counts it as in flight for `subtrees` until its caller has taken or dropped the reply.
pub(super) fn track(
    subtrees: Vec<Arc<WatchedSubtree>>,
    request: Request,
    send: impl FnOnce(Request) -> Pending<Reply>,
) -> Pending<Reply> {
    let task = (!request.order.is_reorderable).then_some(request.order.caller);
    let reply = send(request);
    for subtree in &subtrees {
        subtree.in_flight.add(task);
    }
    let guard = InFlightGuard { subtrees, task };
    Pending::new(async move {
        let _guard = guard;
        reply.await
    })
}
