//! `SessionSocket`: a TCP socket in the reactor of the [session thread](super::sessions), with Tokio's I/O traits.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use async_io::Async;
use futures::io::{AsyncRead as _, AsyncWrite as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A socket whose bytes wake no thread but the session thread.
pub(crate) struct SessionSocket {
    stream: Async<TcpStream>,
    after_write: Box<dyn Fn() + Send>,
}

impl SessionSocket {
    /// Takes `stream` out of Tokio's reactor, and sets `TCP_NODELAY`.
    pub(crate) fn new(stream: tokio::net::TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let stream = Async::new_nonblocking(stream.into_std()?)?;
        Ok(SessionSocket { stream, after_write: Box::new(|| {}) })
    }

    /// Calls `notify` after each write, for a task of this process at the other end.
    pub(crate) fn after_write(self, notify: impl Fn() + Send + 'static) -> Self {
        SessionSocket { after_write: Box::new(notify), ..self }
    }
}

impl AsyncRead for SessionSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer.initialize_unfilled()))?;
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SessionSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        (self.after_write)();
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// `poll_close` of `Async` only flushes, so the peer would never see the end of the stream.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.get_ref().shutdown(Shutdown::Write))
    }
}
