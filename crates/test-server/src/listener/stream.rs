//! `ClientStream`: the connection of a client to any port of a server or gateway, encrypted or not.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use zkcells::internal::servers::ServerStream;
use zkcells_os::net;

use super::tls::{Encrypted, ListenerTls, tcp_of};
use crate::socket::Socket;

/// What a port serves.
#[derive(Clone, Copy, PartialEq)]
pub enum Service {
    /// ZooKeeper's protocol.
    ZooKeeper,
    /// The HTTP API and the web UI.
    Http,
    /// Metrics and probes. It demands no client certificate, because the kubelet has none.
    Monitoring,
}

/// A client's connection. The state of TLS is boxed, so that plain connections do not pay for it.
pub enum ClientStream {
    /// Without TLS.
    Plain(TcpStream),
    /// Before the end of the TLS handshake.
    Handshaking(BoxFuture<'static, io::Result<Encrypted>>),
    /// After a successful handshake.
    Encrypted(Box<WriteThrough<Encrypted>>),
    /// After a failed handshake.
    Refused,
    /// Only in tests.
    Simulated(Box<dyn SimulatedStream>),
}

/// A connection of a simulated network, which replaces TCP in the gateway's tests.
pub trait SimulatedStream: ServerStream {
    /// Whether the end of the stream has arrived, even behind unread bytes.
    fn has_peer_closed(&self) -> bool;
}

impl ClientStream {
    /// Wraps an accepted connection. With `tls`, its first use does the handshake.
    pub fn new(
        stream: TcpStream,
        client: SocketAddr,
        tls: Option<&Arc<ListenerTls>>,
        service: Service,
    ) -> Self {
        match tls {
            None => ClientStream::Plain(stream),
            Some(tls) => tls.clone().accept(stream, client, service),
        }
    }

    /// Finishes the handshake, and returns the stream for data.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn ServerStream>>> {
        if let ClientStream::Handshaking(handshake) = self {
            *self = match ready!(handshake.as_mut().poll(cx)) {
                Ok(inner) => ClientStream::Encrypted(Box::new(WriteThrough { inner, taken: 0 })),
                Err(_) => ClientStream::Refused,
            };
        }
        Poll::Ready(match self {
            ClientStream::Plain(stream) => Ok(Pin::new(stream)),
            ClientStream::Encrypted(stream) => Ok(Pin::new(&mut **stream)),
            ClientStream::Simulated(stream) => Ok(Pin::new(&mut **stream)),
            _ => Err(io::ErrorKind::ConnectionAborted.into()),
        })
    }

    fn has_peer_closed(&self) -> bool {
        match self {
            ClientStream::Plain(stream) => net::has_peer_closed(stream),
            ClientStream::Encrypted(stream) => net::has_peer_closed(tcp_of(&stream.inner)),
            ClientStream::Handshaking(_) | ClientStream::Refused => true,
            ClientStream::Simulated(stream) => stream.has_peer_closed(),
        }
    }
}

/// Whether the client has closed its side, even if requests are still unread.
pub fn has_left(socket: &Socket<ClientStream>) -> bool {
    socket.stream().has_peer_closed()
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, to)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_shutdown(cx)
    }
}

/// Reports bytes as written only when they have left the buffer of `inner`, as a plain socket does.
///
/// A connection with an empty output does not write again, so the end of a reply must not stay in a buffer
/// of TLS. After `Pending`, the caller must offer the same bytes again.
pub struct WriteThrough<S> {
    inner: S,
    /// How many bytes `inner` has taken that were not reported yet.
    taken: usize,
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteThrough<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteThrough<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.taken == 0 {
            self.taken = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes))?;
        }
        ready!(Pin::new(&mut self.inner).poll_flush(cx))?;
        let written = self.taken.min(bytes.len());
        self.taken -= written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, duplex};

    use super::*;

    #[test]
    fn a_plain_connection_is_no_larger_than_its_socket() {
        assert_eq!(size_of::<ClientStream>(), size_of::<TcpStream>());
    }

    #[tokio::test]
    async fn bytes_count_as_written_only_when_they_have_left_the_buffer() {
        let (near, mut far) = duplex(4);
        let mut stream = WriteThrough { inner: BufWriter::new(near), taken: 0 };
        assert!(stream.write(b"abcdef").now_or_never().is_none());
        let mut read = [0; 8];
        assert_eq!(far.read(&mut read).await.unwrap(), 4);
        assert_eq!(stream.write(b"abcdefgh").await.unwrap(), 6);
        drop(stream);
        assert_eq!(far.read(&mut read[4..]).await.unwrap(), 2);
        assert_eq!(&read[..6], b"abcdef");
    }
}
