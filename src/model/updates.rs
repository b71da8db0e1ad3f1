//! `Updates`: the stream of everything that changes over time, such as views, leaders and session states.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::{BoxStream, Stream, StreamExt as _};

/// A stream of values that arrive over time. It borrows nothing, and needs no pinning.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, SessionState};
/// let conn = MemoryConn::new();
/// let mut states = conn.session("/").await?.states();
/// assert_eq!(states.next().await, Some(SessionState::Connected));
/// # Ok(()) }
/// ```
#[must_use = "values are reported only while the stream is read"]
pub struct Updates<T>(BoxStream<'static, T>);

impl<T> Updates<T> {
    pub(crate) fn new(updates: impl Stream<Item = T> + Send + 'static) -> Self {
        Updates(updates.fuse().boxed())
    }

    /// Waits for the next value. After the last one, it always returns `None`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no value.
    pub async fn next(&mut self) -> Option<T> {
        self.0.next().await
    }
}

impl<T> Stream for Updates<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<T> fmt::Debug for Updates<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Updates")
    }
}
