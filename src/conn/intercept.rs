//! A connection with a handler that observes, delays or replies to its requests.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::conn::{Conn, Pending};
use crate::model::{Reply, Request};

type Handler = Box<dyn FnMut(&Request) -> Option<Pending<Reply>> + Send>;

/// A connection that shows each request to a handler before it forwards it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// use std::sync::Arc;
/// use zkcells::Intercept;
/// use zkcells::conn::plumbing::Op;
/// use zkcells::{ConnExt, ErrorKind, MemoryConn, Pending};
///
/// let conn = Intercept::new(Arc::new(MemoryConn::new())).on(|request| match request.op {
///     Op::Sync => Some(Pending::ready(Err(request.error(ErrorKind::NotSent)))),
///     _ => None,
/// });
/// assert!(conn.exists("/").await.is_ok());
/// assert_eq!(conn.sync("/").await.unwrap_err().kind(), ErrorKind::NotSent);
/// # }
/// ```
#[doc(hidden)] // A test hook, which `zk` also uses to observe requests.
pub struct Intercept<C: ?Sized = dyn Conn> {
    handler: Mutex<Handler>,
    inner: Mutex<Arc<C>>,
}

impl<C: Conn + ?Sized> Intercept<C> {
    /// Returns a connection that forwards all requests to `inner`.
    pub fn new(inner: Arc<C>) -> Arc<Self> {
        Arc::new(Intercept { handler: Mutex::new(Box::new(|_| None)), inner: Mutex::new(inner) })
    }

    /// Asks `handler` for the reply to each request from now on. With `None` the request is forwarded.
    ///
    /// Replaces any earlier handler.
    pub fn on(
        self: &Arc<Self>,
        handler: impl FnMut(&Request) -> Option<Pending<Reply>> + Send + 'static,
    ) -> Arc<Self> {
        *self.handler.lock() = Box::new(handler);
        self.clone()
    }

    /// Returns the connection that requests are forwarded to.
    pub fn inner(&self) -> Arc<C> {
        self.inner.lock().clone()
    }

    /// Forwards requests to `inner` from now on. Returns the connection that it replaces.
    pub fn replace(&self, inner: Arc<C>) -> Arc<C> {
        std::mem::replace(&mut *self.inner.lock(), inner)
    }
}

impl<C: Conn + ?Sized> Conn for Intercept<C> {
    fn call(&self, request: Request) -> Pending<Reply> {
        // Locked until the request is forwarded, which keeps the order of the calls.
        let mut handler = self.handler.lock();
        let reply = handler(&request);
        reply.unwrap_or_else(|| self.inner().call(request))
    }

    fn close(&self) -> Pending<()> {
        self.inner().close()
    }
}

impl<C: Conn + ?Sized> fmt::Display for Intercept<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner().fmt(f)
    }
}

impl<C: Conn + ?Sized> fmt::Debug for Intercept<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Intercept({:?})", self.inner())
    }
}
