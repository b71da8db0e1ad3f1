//! Keeps the reads of a `CachedConn` behind the writes and syncs that were called before them.
//!
//! A reply from memory is immediate, so it would overtake requests in flight. While a cell has such a
//! request, its reads go to the servers, which reply in order.
//!
//! A [fallback](super::fallback) waits only for the requests of its own task, because in an outage some task usually
//! has a write waiting. Reorderable requests, which recipes make, have no place in their task's order, so they do not count.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::options::CacheOptions;
use super::subtree::WatchedSubtree;
use crate::conn::Pending;
use crate::model::{Caller, Reply, Request};

/// Who calls a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Callers {
    /// One client. Its calls take effect in their order.
    One,
    /// The clients of the HTTP API. The write of one client does not affect the reads of the others.
    Independent,
}

impl Callers {
    /// Whether reads may fall back to entries of any age. One of several clients may have lost its permission since.
    pub(super) fn have_fallback(self, options: &CacheOptions) -> bool {
        self == Callers::One && !options.max_stale.is_zero()
    }
}

/// The pending writes and syncs of a subtree.
#[derive(Default)]
pub(super) struct InFlightCount {
    all: AtomicUsize,
    /// Those that are not reorderable, by task.
    ordered: Mutex<HashMap<Caller, usize>>,
}

impl InFlightCount {
    pub(super) fn is_empty(&self) -> bool {
        self.all.load(Ordering::SeqCst) == 0
    }

    /// Whether the reads of `task` must not fall back now.
    pub(super) fn holds_back(&self, task: Caller) -> bool {
        self.ordered.lock().contains_key(&task)
    }

    fn add(&self, task: Option<Caller>) {
        self.all.fetch_add(1, Ordering::SeqCst);
        if let Some(task) = task {
            *self.ordered.lock().entry(task).or_default() += 1;
        }
    }

    fn remove(&self, task: Option<Caller>) {
        self.all.fetch_sub(1, Ordering::SeqCst);
        let Some(task) = task else { return };
        let mut ordered = self.ordered.lock();
        match ordered.get_mut(&task) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                ordered.remove(&task);
            }
        }
    }
}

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
