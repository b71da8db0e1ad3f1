//! Keeps the reads of a `CachedConn` behind the writes and syncs that were called before them.
//!
//! A reply from memory is immediate, so it would overtake requests in flight. While a cell has such a
//! request, its reads go to the servers, which reply in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::subtree::WatchedSubtree;
use crate::conn::Pending;
use crate::model::Reply;

/// Who calls a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Callers {
    /// One client. Its calls take effect in their order.
    One,
    /// The clients of the HTTP API. The write of one client does not affect the reads of the others.
    Independent,
}

/// The number of pending writes and syncs of a subtree.
#[derive(Default)]
pub(super) struct InFlightCount(AtomicUsize);

impl InFlightCount {
    pub(super) fn is_empty(&self) -> bool {
        self.0.load(Ordering::SeqCst) == 0
    }
}

/// Counts one request as in flight for some subtrees, until it is dropped.
struct InFlightGuard(Vec<Arc<WatchedSubtree>>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        for subtree in &self.0 {
            subtree.in_flight.0.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// Counts a request as in flight for `subtrees`, until its caller has taken or dropped `reply`.
pub(super) fn track(subtrees: Vec<Arc<WatchedSubtree>>, reply: Pending<Reply>) -> Pending<Reply> {
    for subtree in &subtrees {
        subtree.in_flight.0.fetch_add(1, Ordering::SeqCst);
    }
    let guard = InFlightGuard(subtrees);
    Pending::new(async move {
        let _guard = guard;
        reply.await
    })
}
