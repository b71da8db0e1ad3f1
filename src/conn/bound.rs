//! `BoundConn`: a wrapper that pins requests to one session, so that they fail once the session has ended.

use std::fmt;

use super::{Conn, Pending};
use crate::model::{Ack, Moment, Reply, Request, Session};

/// Sends its requests in one session only. When that session has ended, they fail with
/// `SessionExpired`.
///
/// Other connections continue in a new session. Use a `BoundConn` for work that depends on an ephemeral
/// node: in a later session, a node of the same name may belong to another client.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::sync::Arc;
/// use zkcells::conn::plumbing::BoundConn;
/// use zkcells::{ConnExt, ErrorKind, MemoryEnsemble};
/// let ensemble = MemoryEnsemble::new();
/// let conn = Arc::new(ensemble.connect());
/// let session = conn.session("/").await?;
/// let bound = BoundConn::new(conn.clone(), &session);
/// ensemble.expire(session.id());
/// assert!(conn.exists("/").await?.is_some());
/// let err = bound.exists("/").await.unwrap_err();
/// assert_eq!(err.kind(), ErrorKind::SessionExpired);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct BoundConn<C> {
    inner: C,
    session: i64,
    deadline: Option<Moment>,
    ack: Option<Ack>,
}

impl<C: Conn> BoundConn<C> {
    /// Sends the requests for `inner` in `session` only.
    pub fn new(inner: C, session: &Session) -> Self {
        BoundConn { inner, session: session.id(), deadline: None, ack: None }
    }

    /// Sets the latest deadline of every request. A request keeps its own deadline if that is earlier.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Option<Moment>) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets which ensembles of a replicated cell must have a write before it returns.
    #[must_use]
    pub(crate) fn with_ack(mut self, ack: Ack) -> Self {
        self.ack = Some(ack);
        self
    }
}

impl<C: Conn> Conn for BoundConn<C> {
    fn call(&self, mut request: Request) -> Pending<Reply> {
        request.session = Some(self.session);

        request.ack = self.ack.or(request.ack);
        self.inner.call(request.no_later_than(self.deadline))
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

impl<C: Conn> fmt::Display for BoundConn<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bound({:#x}, {})", self.session, self.inner)
    }
}
