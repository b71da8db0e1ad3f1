//! The sockets of a connection, on either kind of port: the client's end, and a link of its own to a cell.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, FutureExt as _};
use zkcells::Error;

use super::auditor::Receipt;
use super::cell::{LinkPermit, Upstream};
use super::link::{MAX_REPLY, ServerLink};
use super::meter::Meter;
use super::peer::Peer;
use super::relay::Relay;
use super::state::Core;
use super::stream::ClientStream;
use crate::socket::Socket;

/// How many bytes of replies all connections together may hold, beyond what each may always hold.
const MAX_EXCESS_BYTES: usize = 256 << 20;

/// Frames for a client.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) frames: BytesMut,
    /// The writes whose replies are among the frames.
    pub(super) receipts: Vec<Receipt>,
}

impl Batch {
    pub(super) fn append(&mut self, other: Batch) {
        self.frames.unsplit(other.frames);
        self.receipts.extend(other.receipts);
    }
}

/// The connection to a client.
pub(super) struct ClientEnd {
    pub(super) socket: Socket<ClientStream>,
    pub(super) meter: Meter,
    /// The number of bytes that the socket has taken.
    written: u64,
    /// The writes whose replies are in the output, each with the value that `written` has after its reply.
    receipts: VecDeque<(u64, Receipt)>,
}

impl ClientEnd {
    pub(super) fn new(socket: Socket<ClientStream>, meter: Meter) -> Self {
        ClientEnd { socket, meter, written: 0, receipts: VecDeque::new() }
    }

    pub(super) fn unsent(&self) -> usize {
        self.socket.output.len()
    }

    /// Adds frames to the output.
    pub(super) fn send(&mut self, batch: Batch) {
        self.meter.on_output(&batch.frames);
        self.socket.output.unsplit(batch.frames);
        let end = self.written + self.unsent() as u64;
        self.receipts.extend(batch.receipts.into_iter().map(|receipt| (end, receipt)));
    }

    /// Writes as much of the output as possible now, and returns how much that was.
    pub(super) fn flush(&mut self, cx: &mut Context<'_>) -> io::Result<usize> {
        if self.unsent() == 0 {
            return Ok(0);
        }
        let written = self.socket.write_all(cx)?;
        self.on_written(written);
        Ok(written)
    }

    fn on_written(&mut self, bytes: usize) {
        self.written += bytes as u64;
        while self.receipts.front().is_some_and(|(end, _)| *end <= self.written) {
            if let Some((_, receipt)) = self.receipts.pop_front() {
                receipt.told();
            }
        }
    }

    /// Drops the output of a client that has left.
    pub(super) fn discard(&mut self) {
        self.socket.output.clear();
        self.receipts.clear();
    }

    /// Sends the output, and closes the connection.
    pub(super) async fn close(&mut self) {
        let before = self.unsent();
        self.socket.close().await;
        self.on_written(before - self.unsent());
    }
}

/// A link that belongs to one client.
pub(super) struct LinkEnd {
    link: ServerLink,
    upstream: Arc<Upstream>,
    confirming: Option<BoxFuture<'static, Result<(), Error>>>,
    /// Frames that the relay has held back, and now takes again.
    released: VecDeque<Bytes>,
    _permit: LinkPermit,
}

/// What has arrived on a link.
pub(super) enum Arrival {
    Frame(Bytes),
    /// A part of a frame.
    Bytes,
}

impl LinkEnd {
    pub(super) fn new((link, _permit): (ServerLink, LinkPermit), upstream: Arc<Upstream>) -> Self {
        LinkEnd { link, upstream, confirming: None, released: VecDeque::new(), _permit }
    }

    /// Returns the size of the frames that have arrived, wholly or in part.
    pub(super) fn unread(&self) -> usize {
        self.link.socket.unread()
    }

    /// Sends the output of `relay`, and has its writes confirmed. Returns whether frames may now pass that had to wait.
    pub(super) fn flush<T>(
        &mut self,
        relay: &mut Relay<T>,
        cx: &mut Context<'_>,
    ) -> io::Result<bool> {
        let released = relay.take_released();
        let has_released = released.is_some();
        if let Some(frames) = released {
            self.released = frames;
        }
        let socket = &mut self.link.socket;
        socket.output.unsplit(std::mem::take(&mut relay.output));
        if !socket.output.is_empty() {
            socket.write_all(cx)?;
        }
        if let Some(writes) = relay.begin_confirmation() {
            self.confirming = Some(self.upstream.confirm(&writes).boxed());
        }
        let Some(confirming) = &mut self.confirming else { return Ok(has_released) };
        let is_confirmed = confirming.poll_unpin(cx).map_err(io::Error::other)?.is_ready();
        if is_confirmed {
            self.confirming = None;
            relay.end_confirmation();
        }
        Ok(is_confirmed)
    }

    /// Reads from the server.
    ///
    /// While writes are being confirmed, nothing is read, so that a busy client's replies are not held forever.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Arrival>> {
        if self.confirming.is_some() {
            return Poll::Pending;
        }
        if let Some(payload) = self.released.pop_front() {
            return Poll::Ready(Ok(Arrival::Frame(payload)));
        }
        match self.link.socket.next_frame(MAX_REPLY)? {
            Some(payload) => Poll::Ready(Ok(Arrival::Frame(payload))),
            None => self.link.socket.poll_fill(cx).map_ok(|()| Arrival::Bytes),
        }
    }

    /// Sends as much of the output of `relay` as the socket takes at once.
    pub(super) fn send_last<T>(&mut self, relay: &mut Relay<T>) {
        self.link.socket.output.unsplit(std::mem::take(&mut relay.output));
        // The link is about to be dropped in any case.
        let _ = self.link.socket.write_all(&mut Context::from_waker(Waker::noop()));
    }

    /// Sends the output, and closes the link.
    pub(super) async fn close(&mut self) {
        self.link.socket.close().await;
    }
}

/// One connection's part in the bytes of large replies that the gateway holds.
///
/// A client that does not read can make its connection hold one reply of up to 64 MiB. This bounds the sum.
pub(super) struct ExcessShare {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl ExcessShare {
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        ExcessShare { bytes: 0, total }
    }

    /// Notes that the connection `peer` holds `bytes` of replies. Fails if it must close, because the sum is too large.
    pub(super) fn hold(&mut self, bytes: usize, core: &Core, peer: &Peer) -> io::Result<()> {
        let limits = &core.options.limits;
        if self.set(bytes.saturating_sub(limits.unsent.saturating_add(limits.frame))) {
            return Ok(());
        }
        core.refuse(
            peer.address,
            "clients are not reading their large replies, which take 256 MiB",
        );
        Err(io::ErrorKind::OutOfMemory.into())
    }

    /// Notes that the connection holds `bytes` beyond its allowance. Returns `false` if it has grown past the sum.
    fn set(&mut self, bytes: usize) -> bool {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            let more = bytes - before;
            return self.total.fetch_add(more, Ordering::Relaxed) + more <= MAX_EXCESS_BYTES;
        }
        if bytes < before {
            self.total.fetch_sub(before - bytes, Ordering::Relaxed);
        }
        true
    }
}

impl Drop for ExcessShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_connection_that_grows_past_the_sum_is_refused() {
        let total = Arc::default();
        let mut first = ExcessShare::new(Arc::clone(&total));
        let mut second = ExcessShare::new(Arc::clone(&total));
        assert!(first.set(MAX_EXCESS_BYTES));
        assert!(!second.set(1));
        assert!(first.set(MAX_EXCESS_BYTES));
        drop(first);
        assert!(second.set(2));
    }
}
