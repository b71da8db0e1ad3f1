//! `WithTimeout`: a wrapper that replaces the default request timeout of 10 s.

use std::fmt;
use std::time::Duration;

use super::{Conn, Pending};
use crate::model::{Reply, Request};
use crate::runtime::background::sleep;

/// A connection whose requests time out after `wait`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::time::Duration;
/// use zkcells::{ConnExt, MemoryConn, WithTimeout};
/// let conn = WithTimeout::new(MemoryConn::new(), Duration::from_secs(2));
/// assert!(conn.exists("/motd").await?.is_none());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct WithTimeout<C> {
    inner: C,
    wait: Duration,
}

impl<C: Conn> WithTimeout<C> {
    /// Gives each request to `inner` a deadline of `wait` after the call.
    ///
    /// It replaces only the default of 10 s. A call that has a time limit of its own keeps it, and of two nested
    /// wrappers the outer one applies.
    pub fn new(inner: C, wait: Duration) -> Self {
        WithTimeout { inner, wait }
    }
}

impl<C: Conn> Conn for WithTimeout<C> {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.inner.call(request.with_default_timeout(self.wait))
    }

    /// Closes the inner connection, but waits at most `wait`. Closing then continues in the
    /// background.
    fn close(&self) -> Pending<()> {
        let closed = self.inner.close();
        let wait = self.wait;
        Pending::new(async move {
            tokio::select! {
                biased;
                closed = closed => closed,
                () = sleep(wait) => Ok(()),
            }
        })
    }
}

impl<C: Conn> fmt::Display for WithTimeout<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timeout({:?}, {})", self.wait, self.inner)
    }
}
