//! Connections that hold back, forget or count requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;
use zkcells::conn::plumbing::{Op, Request};
use zkcells::fault::OpKind;
use zkcells::{Conn, ErrorKind, Intercept, MemoryConn, MultiOp, Pending};

use super::soon;

/// Which part of a call is held back or lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Request,
    Reply,
}

/// A request or reply that is held back.
#[derive(Clone, Default)]
pub struct Held {
    reached: Arc<Notify>,
    released: Arc<Notify>,
}

impl Held {
    /// Waits until there is something to hold back.
    pub async fn reached(&self, what: &str) {
        soon(what, self.reached.notified()).await;
    }

    pub fn release(&self) {
        self.released.notify_one();
    }

    /// Waits until it is released.
    pub async fn wait(&self) {
        self.reached.notify_one();
        self.released.notified().await;
    }
}

/// Loses the next request of this kind, or its reply.
pub fn lose(conn: &MemoryConn, part: Part, op: OpKind) {
    match part {
        Part::Request => conn.drop_request(op),
        Part::Reply => conn.swallow_reply(op),
    }
}

/// Holds back the first request that `is_meant` selects, or its reply.
pub fn hold<C: Conn + ?Sized>(
    conn: Arc<C>,
    part: Part,
    is_meant: impl Fn(&Request) -> bool + Send + 'static,
) -> (Arc<Intercept<C>>, Held) {
    let conn = Intercept::new(conn);
    let held = hold_next(&conn, part, is_meant);
    (conn, held)
}

/// Holds back the next request that `is_meant` selects, or its reply.
pub fn hold_next<C: Conn + ?Sized>(
    conn: &Arc<Intercept<C>>,
    part: Part,
    is_meant: impl Fn(&Request) -> bool + Send + 'static,
) -> Held {
    let held = Held::default();
    let inner = conn.inner();
    let mut next = Some(held.clone());
    conn.on(move |request| {
        let held = next.take_if(|_| is_meant(request))?;
        let inner = inner.clone();
        let request = request.clone();
        Some(Pending::new(async move {
            if part == Part::Request {
                held.wait().await;
                return inner.call(request).await;
            }
            let reply = inner.call(request).await;
            held.wait().await;
            reply
        }))
    });
    held
}

/// Whether `request` is a multi that writes something.
pub fn is_writing_multi(request: &Request) -> bool {
    let writes = |op: &MultiOp| !matches!(op, MultiOp::Check { .. });
    matches!(&request.op, Op::Multi(ops) if ops.iter().any(writes))
}

/// Returns `OutcomeUnknown` for the first `count` multis that write something, `applied` or not.
///
/// Returns how many of them are still to come.
pub fn forget_outcomes<C: Conn + ?Sized>(
    conn: Arc<C>,
    count: usize,
    applied: bool,
) -> (Arc<Intercept<C>>, Arc<AtomicUsize>) {
    let inner = conn.clone();
    let left = Arc::new(AtomicUsize::new(count));
    let to_come = left.clone();
    let conn = Intercept::new(conn).on(move |request| {
        if !is_writing_multi(request) || left.load(Ordering::SeqCst) == 0 {
            return None;
        }
        left.fetch_sub(1, Ordering::SeqCst);
        let unknown = request.error(ErrorKind::OutcomeUnknown);
        let reply = applied.then(|| inner.call(request.clone()));
        Some(Pending::new(async move {
            if let Some(reply) = reply {
                drop(reply.await);
            }
            Err(unknown)
        }))
    });
    (conn, to_come)
}

/// Adds the number of requests to `count`.
pub fn count_requests(conn: Arc<dyn Conn>, count: &Arc<AtomicUsize>) -> Arc<dyn Conn> {
    let count = count.clone();
    Intercept::new(conn).on(move |request| {
        // A session request is not sent to a server.
        count.fetch_add(
            usize::from(!matches!(request.op, Op::Session | Op::Namespace)),
            Ordering::SeqCst,
        );
        None
    })
}
