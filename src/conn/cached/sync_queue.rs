//! Merges the syncs of concurrent `fresh` reads, or of the clients of the HTTP API, into one request.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use crate::conn::{Conn, Pending};
use crate::model::{Reply, Request, Result};

type SharedSync = Shared<BoxFuture<'static, Result<()>>>;

/// The syncs of each subtree.
///
/// A sync that was sent before a call may miss writes that were confirmed in between. So callers share the
/// next sync, which starts when the sync in flight has finished.
#[derive(Default)]
pub(super) struct SyncQueues(Mutex<HashMap<Box<str>, SyncQueue>>);

/// The sync in flight for one subtree, and the next sync, which new callers join.
#[derive(Default)]
struct SyncQueue {
    running: Option<SharedSync>,
    next: Option<SharedSync>,
}

impl SyncQueues {
    /// Handles `request`, a sync in `subtree`.
    pub(super) fn wait(
        self: &Arc<Self>,
        conn: &Arc<dyn Conn>,
        subtree: &str,
        request: Request,
    ) -> Pending<Reply> {
        let mut sync_queues = self.0.lock();
        let queue = sync_queues.entry(subtree.into()).or_default();
        let is_over = |sync: &SharedSync| sync.peek().is_some();
        let shared = match (&queue.next, queue.running.clone().filter(|sync| !is_over(sync))) {
            (Some(next), _) => next.clone(),
            (None, None) => {
                // Queued here, before this function returns.
                let sync = conn.call(request.clone()).and_then(|_| Ok(())).boxed().shared();
                queue.running = Some(sync.clone());
                sync
            }
            (None, Some(running)) => {
                let sync_queues = self.clone();
                let conn = conn.clone();
                let subtree: Box<str> = subtree.into();
                let request = request.clone();
                let next = async move {
                    // The result is ignored: that sync was sent before these calls.
                    let _ = running.await;
                    let sync = {
                        let mut sync_queues = sync_queues.0.lock();
                        let queue = sync_queues.entry(subtree).or_default();
                        queue.running = queue.next.take();
                        conn.call(request)
                    };
                    sync.await.map(drop)
                };
                let next = next.boxed().shared();
                queue.next = Some(next.clone());
                next
            }
        };
        drop(sync_queues);
        let conn = conn.clone();
        Pending::new(async move {
            match shared.await {
                Ok(()) => Ok(Reply::Done),
                // The deadline may have been another caller's.
                Err(_) if !request.deadline().is_past() => conn.call(request).await,
                Err(err) => Err(err.at(&request.path)),
            }
        })
    }
}
