//! `SharedReads`: lets the checks of many lost writes share their commit and their reads.
//!
//! The checks of similar writes ask for the same nodes, and advance together, because one reply wakes all of them. So
//! it is enough to share the requests in flight. No reply is kept, and none needs a bound of its own.
//!
//! A check joins only a request that was started after its previous reply had arrived. It therefore sees the servers
//! as if it had sent each request itself: after the commit, and the outcome after the version.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;

use crate::conn::Pending;
use crate::conn::engine::owned_node::{CallbackConn, SendRequest};
use crate::model::{ErrorKind, Op, Read, Reply, Request, Result, ZkPath};

/// The operation, the path and the reads of a request.
type Key = (&'static str, ZkPath, Vec<Read>);

/// A request that one check has started.
type Flight = BoxFuture<'static, Arc<Arrival>>;

/// The reply to a `Flight`.
struct Arrival {
    reply: Result<Reply>,
    /// The number of the first request that was started after it.
    next_number: u64,
}

/// The requests in flight for the checks of one network connection.
pub(super) struct SharedReads {
    send: SendRequest,
    /// How many requests have been started.
    started: AtomicU64,
    /// The latest request of each kind, with its number.
    flights: Mutex<HashMap<Key, (u64, WeakShared<Flight>)>>,
}

impl SharedReads {
    /// Shares the requests to `send`. They must be syncs, or reads without a watch.
    pub(super) fn new(send: SendRequest) -> Arc<Self> {
        Arc::new(SharedReads { send, started: AtomicU64::new(0), flights: Mutex::default() })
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
        let joinable = flights.get(&key).filter(|(number, _)| *number >= min_number);
        if let Some(flight) = joinable.and_then(|(_, flight)| flight.upgrade()) {
            return flight;
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst);
        let flight = self.clone().fly(key.clone(), number, request).boxed().shared();
        flights.extend(flight.downgrade().map(|flight| (key, (number, flight))));
        flight
    }

    async fn fly(self: Arc<Self>, key: Key, number: u64, request: Request) -> Arc<Arrival> {
        let reply = (self.send)(request).await;
        let mut flights = self.flights.lock();
        if flights.get(&key).is_some_and(|(latest, _)| *latest == number) {
            flights.remove(&key);
        }
        Arc::new(Arrival { reply, next_number: self.started.load(Ordering::SeqCst) })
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
    use futures::future::join;

    use super::*;
    use crate::conn::{Conn as _, ConnExt as _, MemoryConn};
    use crate::model::{Mode, Version};
    use crate::spy::Spy;

    async fn with_node() -> (Arc<Spy>, Arc<SharedReads>) {
        let spy = Arc::new(Spy::new(MemoryConn::new()));
        spy.create("/a", "old", Mode::Persistent).await.unwrap();
        spy.take();
        let inner = spy.clone();
        (spy, SharedReads::new(Arc::new(move |request| inner.call(request))))
    }

    #[tokio::test]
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

    #[tokio::test]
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
