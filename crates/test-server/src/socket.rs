//! `Socket`: a stream of frames with buffers that take no memory while the connection is idle.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zkcells::{Error, ErrorKind};
use zkcells_os::net::bind;
use zkcells_wire::{ConnectRequest, ErrorCode, frame, raw};

/// The maximum number of bytes per read.
const READ_BYTES: usize = 64 << 10;

/// The size of the length that precedes each frame. A four-letter command takes its place.
const LENGTH_BYTES: usize = 4;

/// Where the frame of a reply has its xid and its zxid.
const XID_AND_ZXID: Range<usize> = LENGTH_BYTES..LENGTH_BYTES + 12;

/// The size limit of a handshake, which has about 45 bytes.
pub const HANDSHAKE_BYTES: usize = 4096;

/// How long a connection may be open without a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to send the last frames and drain the input before closing.
const LINGER: Duration = Duration::from_millis(500);

/// The pause after a failed accept, for example because there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The listen backlog. All clients of a failed gateway arrive at once.
const BACKLOG: u32 = 4096;

/// Listens at the first usable address.
pub async fn listen(address: impl ToSocketAddrs) -> io::Result<(TcpListener, SocketAddr)> {
    let mut bound = Err(io::Error::from(io::ErrorKind::AddrNotAvailable));
    for address in lookup_host(address).await? {
        bound = bound.or_else(|_| listen_at(address));
    }
    bound
}

/// Like [`listen`], for one address.
pub fn listen_at(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = bind(address)?;
    let address = socket.local_addr()?;
    Ok((socket.listen(BACKLOG)?, address))
}

/// Converts an error of [`listen`].
pub fn listen_error(err: std::io::Error) -> Error {
    let failed = |kind| Error::new("listen", "", kind);
    match err.kind() {
        io::ErrorKind::AddrInUse => failed(ErrorKind::AddressInUse)
            .with_detail("another process is using this port; choose another, or 0 for a free one"),
        _ => failed(ErrorKind::Io).with_cause(err),
    }
}

/// Waits for the next client.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) if stream.set_nodelay(true).is_ok() => return (stream, address),
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Why a new connection does not lead to a session.
pub enum NoHandshake {
    /// The client sent a four-letter command instead.
    Command,
    /// The client closed the connection, timed out, or sent something else.
    Failed,
}

/// A connection with its unread and its unsent bytes.
pub struct Socket<S> {
    stream: S,
    input: BytesMut,
    /// How many of the next bytes belong to a frame that is dropped.
    skipped: usize,
    /// The unsent bytes.
    pub output: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket<S> {
    /// Wraps `stream`, with empty buffers.
    pub fn new(stream: S) -> Self {
        Socket { stream, input: BytesMut::new(), skipped: 0, output: BytesMut::new() }
    }

    /// Returns the connection.
    pub fn stream(&self) -> &S {
        &self.stream
    }

    /// Returns the number of bytes that have arrived and were not taken as frames.
    pub fn unread(&self) -> usize {
        self.input.len()
    }

    /// Reads more bytes. The end of the stream is an error.
    pub fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        if read.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        let skipped = self.skipped.min(read.filled().len());
        self.skipped -= skipped;
        self.input.extend_from_slice(read.filled().get(skipped..).unwrap_or_default());
        Poll::Ready(Ok(()))
    }

    /// Waits for more bytes. Cancel-safe.
    pub async fn fill(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_fill(cx)).await
    }

    /// Takes the next payload, if it has arrived. A payload above `limit` is an error.
    pub fn next_frame(&mut self, limit: usize) -> io::Result<Option<Bytes>> {
        let payload = frame::next(&mut self.input, limit).map_err(io::Error::other)?;
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        Ok(payload)
    }

    /// As [`next_frame`](Self::next_frame) for a server's frames, but a reply above `limit` is dropped as it
    /// arrives. Its header is returned with the error `code`.
    pub fn next_reply(&mut self, limit: usize, code: ErrorCode) -> io::Result<Option<Bytes>> {
        let length = self.input.first_chunk().map_or(0, |head| u32::from_be_bytes(*head) as usize);
        if length <= limit {
            return self.next_frame(limit);
        }
        let Some(xid_and_zxid) = self.input.get(XID_AND_ZXID) else { return Ok(None) };
        let header = [xid_and_zxid, &code.0.to_be_bytes()].concat();
        let arrived = self.input.len().min(LENGTH_BYTES + length);
        self.input.advance(arrived);
        self.skipped = LENGTH_BYTES + length - arrived;
        Ok(Some(header.into()))
    }

    /// Waits for the next payload. Cancel-safe.
    pub async fn frame(&mut self, limit: usize) -> io::Result<Bytes> {
        loop {
            if let Some(payload) = self.next_frame(limit)? {
                return Ok(payload);
            }
            self.fill().await?;
        }
    }

    /// Adds a frame to the output.
    pub fn put(&mut self, payload: &[u8]) {
        raw::put_frame(&mut self.output, |to| to.put_slice(payload));
    }

    /// Writes as much of the first `limit` bytes of the output as possible now, and returns how much that was.
    pub fn write(&mut self, cx: &mut Context<'_>, limit: usize) -> io::Result<usize> {
        let mut written = 0;
        while let Some(rest) = self.output.get(..limit - written).filter(|rest| !rest.is_empty()) {
            let Poll::Ready(count) = Pin::new(&mut self.stream).poll_write(cx, rest)? else {
                break;
            };
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.output.advance(count);
            written += count;
        }
        if self.output.is_empty() {
            self.output = BytesMut::new();
        }
        // TLS has a buffer of its own. If it stays full, the task is woken when there is room.
        let _: Poll<()> = Pin::new(&mut self.stream).poll_flush(cx)?;
        Ok(written)
    }

    /// Offers the whole output to the stream without waiting. Returns how many bytes it took, which may be only a part.
    pub fn write_ready(&mut self, cx: &mut Context<'_>) -> io::Result<usize> {
        self.write(cx, self.output.len())
    }

    /// Waits until the whole output is written. Cancel-safe.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all_buf(&mut self.output).await?;
        self.output = BytesMut::new();
        self.stream.flush().await
    }

    /// Sends the output, and closes the connection.
    ///
    /// The input is drained first: closing with unread bytes resets the connection, which can destroy the
    /// last reply.
    pub async fn close(&mut self) {
        let closing = async {
            self.flush().await?;
            self.stream.shutdown().await?;
            while self.fill().await.is_ok() {
                self.input.clear();
            }
            io::Result::Ok(())
        };
        // The connection is closed in any case.
        let _ = timeout(LINGER, closing).await;
    }

    /// Reads a client's handshake. If a four-letter command arrives instead, replies with the result of `respond`.
    pub async fn handshake(
        &mut self,
        respond: impl FnOnce(&str) -> Option<String>,
    ) -> Result<ConnectRequest, NoHandshake> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        while self.input.len() < LENGTH_BYTES {
            let Ok(Ok(())) = timeout_at(deadline, self.fill()).await else {
                return Err(NoHandshake::Failed);
            };
        }
        if let Some(word) = frame::four_letter_word(&self.input) {
            self.output.extend_from_slice(respond(word).unwrap_or_default().as_bytes());
            if let Ok(Ok(())) = timeout_at(deadline, self.flush()).await {
                // The caller drops the connection in any case.
                let _ = timeout_at(deadline, self.close()).await;
            }
            return Err(NoHandshake::Command);
        }
        match timeout_at(deadline, self.frame(HANDSHAKE_BYTES)).await {
            Ok(Ok(payload)) => ConnectRequest::decode(payload).map_err(|_| NoHandshake::Failed),
            _ => Err(NoHandshake::Failed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reply_above_the_limit_becomes_an_error_and_the_next_one_is_intact() {
        let (near, far) = tokio::io::duplex(100);
        let mut client = Socket::new(near);
        let mut server = Socket::new(far);
        let large = [1; 1000];
        let small = [2; 20];
        server.put(&large);
        server.put(&small);
        let mut replies = Vec::new();
        let receive = async {
            while replies.len() < 2 {
                client.fill().await.unwrap();
                assert!(client.unread() <= 200);
                while let Some(reply) = client.next_reply(100, ErrorCode::MARSHALLING).unwrap() {
                    replies.push(reply);
                }
            }
        };
        tokio::join!(server.flush(), receive).0.unwrap();
        let failed = [&large[..12], &ErrorCode::MARSHALLING.0.to_be_bytes()].concat();
        assert_eq!(replies, [&failed[..], &small]);
    }
}
