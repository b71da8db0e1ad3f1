//! `SharedReads`: lets the checks of many lost writes share their commit and their reads.
//!
//! The checks of similar writes ask for the same nodes, and advance together, because one reply wakes all of them. So
//! it is enough to share the requests in flight, and this module keeps no reply.
//!
//! A check joins only a request that is sent after its previous reply has arrived. It therefore sees the servers as if
//! it had sent each request itself: after the commit, and the outcome after the version. If an equal request is too
//! old for a check, the next one waits for its reply, so that all late checks share that next one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture, Shared, WeakShared};
use parking_lot::Mutex;

use crate::conn::Pending;
use crate::conn::engine::owned_node::{CallbackConn, SendRequest};
use crate::model::{ErrorKind, Op, Read, Reply, Request, Result, ZkPath};

/// The operation, the path and the reads of a request.
type Key = (&'static str, ZkPath, Vec<Read>);

/// The number of a request that is not sent yet. Every check may join it.
const UNSENT: u64 = u64::MAX;

/// A request that one check has started.
type Flight = BoxFuture<'static, Arc<Arrival>>;

/// The reply to a `Flight`.
struct Arrival {
    reply: Result<Reply>,
    /// The number of the first request that is sent after it.
    next_number: u64,
}

/// The requests in flight for the checks of one network connection.
pub(super) struct SharedReads {
    send: SendRequest,
    /// How many requests have been sent.
    sent: AtomicU64,
    /// The latest request of each kind, with its number.
    flights: Mutex<HashMap<Key, (u64, WeakShared<Flight>)>>,
}

impl SharedReads {
    /// Shares the requests to `send`. They must be syncs, or reads without a watch.
    pub(super) fn new(send: SendRequest) -> Arc<Self> {
        Arc::new(SharedReads { send, sent: AtomicU64::new(0), flights: Mutex::default() })
    }

    /// Returns the connection for one check.
    pub(super) fn conn(self: &Arc<Self>) -> CallbackConn {
        let shared = self.clone();
        let min_number = Arc::new(AtomicU64::new(0));
        CallbackConn(Arc::new(move |request| {
            let flight = shared.join_or_start(request, min_number.load(Ordering::SeqCst));
            let min_number = min_number.clone();
            Pending::new(async move {
                let arrival = flight.await;
                min_number.fetch_max(arrival.next_number, Ordering::SeqCst);
                copy(&arrival.reply)
            })
        }))
    }

    /// Joins an equal request whose number is at least `min_number`, or else starts `request`.
    fn join_or_start(self: &Arc<Self>, request: Request, min_number: u64) -> Shared<Flight> {
        let reads = match &request.op {
            Op::ReadMany(reads) => reads.clone(),
            _ => Vec::new(),
        };
        let key = (request.op.name(), request.path.clone(), reads);
        let mut flights = self.flights.lock();
        let latest = flights.get(&key).and_then(|(number, it)| Some((*number, it.upgrade()?)));
        let too_old = match latest {
            Some((number, flight)) if number >= min_number => return flight,
            latest => latest.map(|(_, flight)| flight),
        };
        let flight = self.clone().fly(key.clone(), request, too_old).boxed().shared();
        flights.extend(flight.downgrade().map(|flight| (key, (UNSENT, flight))));
        flight
    }

    /// Sends `request` once the `previous` equal request has its reply.
    async fn fly(
        self: Arc<Self>,
        key: Key,
        request: Request,
        previous: Option<Shared<Flight>>,
    ) -> Arc<Arrival> {
        OptionFuture::from(previous).await;
        let number = self.sent.fetch_add(1, Ordering::SeqCst);
        // The entry belongs to this request, because an unsent one is never replaced.
        if let Some((latest, _)) = self.flights.lock().get_mut(&key) {
            *latest = number;
        }
        let reply = (self.send)(request).await;
        let mut flights = self.flights.lock();
        if flights.get(&key).is_some_and(|(latest, _)| *latest == number) {
            flights.remove(&key);
        }
        Arc::new(Arrival { reply, next_number: self.sent.load(Ordering::SeqCst) })
    }
}

/// Clones a reply that has no watch.
fn copy(reply: &Result<Reply>) -> Result<Reply> {
    match reply.as_ref().map_err(Clone::clone)? {
        Reply::Node(node, None) => Ok(Reply::Node(node.clone(), None)),
        Reply::Children(children, None) => Ok(Reply::Children(children.clone(), None)),
        Reply::Exists(stat, None) => Ok(Reply::Exists(*stat, None)),
        Reply::Many(results) => Ok(Reply::Many(results.clone())),
        Reply::Done => Ok(Reply::Done),
        _ => Err(ErrorKind::Unexpected.into()),
    }
}

#[cfg(test)]
mod tests {
    use futures::future::{join, join_all};

    use super::*;
    use crate::conn::{Conn as _, ConnExt as _, MemoryConn};
    use crate::model::{Mode, Version};
    use crate::spy::Spy;

    async fn with_node() -> (Arc<Spy>, Arc<SharedReads>) {
        let conn = MemoryConn::new();
        conn.delay(std::time::Duration::from_millis(10));
        let spy = Arc::new(Spy::new(conn));
        spy.create("/a", "old", Mode::Persistent).await.unwrap();
        spy.take();
        let inner = spy.clone();
        (spy, SharedReads::new(Arc::new(move |request| inner.call(request))))
    }

    #[tokio::test(start_paused = true)]
    async fn checks_that_advance_together_share_each_request() {
        let (spy, shared) = with_node().await;
        let check = async || {
            let conn = shared.conn();
            conn.sync("/").await.unwrap();
            assert_eq!(conn.get("/a").await.unwrap().data, "old");
            assert_eq!(conn.get("/b").await.unwrap_err().kind(), ErrorKind::NoNode);
        };
        join(check(), check()).await;
        assert_eq!(spy.take(), ["sync /", "get /a", "get /b"]);
        assert!(shared.flights.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn checks_share_again_after_a_read_of_their_own() {
        let (spy, shared) = with_node().await;
        let check = async |number: usize| {
            let conn = shared.conn();
            conn.exists(format!("/own-{number}")).await.unwrap();
            conn.get("/a").await.unwrap();
        };
        join_all((0..20).map(check)).await;
        assert_eq!(spy.count("get"), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_outlives_the_check_that_has_started_it() {
        let (spy, shared) = with_node().await;
        let mut first = shared.conn().get("/a").start();
        assert!((&mut first).now_or_never().is_none());
        let second = shared.conn().get("/a").start();
        drop(first);
        assert_eq!(second.await.unwrap().data, "old");
        assert_eq!(spy.take(), ["get /a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_joins_no_read_that_is_older_than_its_last_reply() {
        let (spy, shared) = with_node().await;
        let mut early = shared.conn().get("/a").start();
        assert!((&mut early).now_or_never().is_none());
        spy.set("/a", "new", Version::Any).await.unwrap();
        let conn = shared.conn();
        conn.sync("/").await.unwrap();
        assert_eq!(conn.get("/a").await.unwrap().data, "new");
        assert_eq!(early.await.unwrap().data, "old");
    }
}
