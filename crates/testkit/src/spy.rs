//! An [`Intercept`] of a `MemoryConn` that records requests, for unit tests.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::{Conn, Error, Intercept, MemoryConn, Pending};

/// A session on a `MemoryEnsemble` that records its requests.
#[derive(Debug)]
pub struct Spy {
    conn: Arc<Intercept<MemoryConn>>,
    log: Arc<Mutex<Vec<Request>>>,
    in_flight: Arc<PendingCount>,
}

/// The current and the peak number of pending requests.
#[derive(Debug, Default)]
struct PendingCount {
    now: AtomicUsize,
    most: AtomicUsize,
}

impl Spy {
    /// Records the requests to `inner`.
    pub fn new(inner: MemoryConn) -> Self {
        Spy::meddling(inner, |_, _| None)
    }

    /// Calls `meddler` before each request, with another connection to the same tree. It may
    /// return an error instead.
    pub fn meddling(
        inner: MemoryConn,
        mut meddler: impl FnMut(&Request, &MemoryConn) -> Option<Error> + Send + 'static,
    ) -> Self {
        let other = inner.ensemble().connect();
        Spy::with(inner, move |request, _, _| {
            meddler(request, &other).map(|err| Pending::ready(Err(err)))
        })
    }

    /// Delays each reply until all other tasks had a turn.
    pub fn slow(inner: MemoryConn) -> Self {
        Spy::with(inner, |request, inner, in_flight| {
            let pending = inner.call(request.clone());
            let in_flight = in_flight.clone();
            let now = in_flight.now.fetch_add(1, Ordering::SeqCst) + 1;
            in_flight.most.fetch_max(now, Ordering::SeqCst);
            Some(Pending::new(async move {
                tokio::task::yield_now().await;
                in_flight.now.fetch_sub(1, Ordering::SeqCst);
                pending.await
            }))
        })
    }

    fn with(
        inner: MemoryConn,
        mut handler: impl FnMut(&Request, &MemoryConn, &Arc<PendingCount>) -> Option<Pending<Reply>>
        + Send
        + 'static,
    ) -> Self {
        let inner = Arc::new(inner);
        let log = Arc::default();
        let in_flight = Arc::default();
        let recorded = Arc::<Mutex<Vec<_>>>::clone(&log);
        let counted = Arc::clone(&in_flight);
        let conn = Intercept::new(inner.clone()).on(move |request| {
            recorded.lock().push(request.clone());
            handler(request, &inner, &counted)
        });
        Spy { conn, log, in_flight }
    }

    /// The most requests that were pending at once, if replies are slow.
    pub fn most_in_flight(&self) -> usize {
        self.in_flight.most.load(Ordering::SeqCst)
    }

    /// Returns and clears the recorded requests, for example `get /a`, `read_many(3) /a`.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.log.lock()).iter().map(line).collect()
    }

    /// Counts the requests of one operation, including those in a `read_many` or `multi`.
    pub fn count(&self, op: &str) -> usize {
        let log = self.log.lock();
        log.iter()
            .map(|request| match &request.op {
                Op::ReadMany(reads) => reads.iter().filter(|read| read.name() == op).count(),
                Op::Multi(ops) => ops.iter().filter(|step| step.name() == op).count(),
                single => usize::from(single.name() == op),
            })
            .sum()
    }
}

fn line(request: &Request) -> String {
    match &request.op {
        Op::ReadMany(reads) => format!("read_many({}) {}", reads.len(), request.path),
        Op::Multi(ops) => format!("multi({}) {}", ops.len(), request.path),
        op => format!("{} {}", op.name(), request.path),
    }
}

impl Conn for Spy {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.conn.call(request)
    }

    fn close(&self) -> Pending<()> {
        self.conn.close()
    }
}

impl fmt::Display for Spy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.conn.fmt(f)
    }
}
