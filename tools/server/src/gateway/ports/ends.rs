//! The sockets of a connection, on either kind of port: the client's socket, and its own connections to servers
//! (*links*).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use zkcells_test_server::internal::ClientStream;
use zkcells_test_server::internal::socket::Socket;

use super::meter::Meter;
use super::relay::Relay;
use crate::gateway::cache::peer::Peer;
use crate::gateway::state::Core;
use crate::gateway::upstream::cell::LinkPermit;
use crate::gateway::upstream::link::{MAX_REPLY, ServerLink};
use crate::observe::auditor::Receipt;

/// How many bytes of replies all connections together may hold beyond their allowances. See [`ExcessShare`].
const MAX_EXCESS_BYTES: usize = 256 << 20;

/// The connection to a client.
pub(super) struct ClientEnd {
    pub(super) socket: Socket<ClientStream>,
    pub(super) meter: Meter,
    /// The number of bytes that the socket has taken.
    sent_bytes: u64,
    /// The audit log entries of requests whose replies are still unsent. Each is logged when `sent_bytes` reaches the
    /// number beside it.
    receipts: VecDeque<(u64, Receipt)>,
}

impl ClientEnd {
    pub(super) fn new(socket: Socket<ClientStream>, meter: Meter) -> Self {
        ClientEnd { socket, meter, sent_bytes: 0, receipts: VecDeque::new() }
    }

    pub(super) fn unsent(&self) -> usize {
        self.socket.output.len()
    }

    /// Adds frames to the output.
    pub(super) fn send(&mut self, frames: BytesMut) {
        self.meter.on_output(&frames);
        self.socket.output.unsplit(frames);
    }

    /// Adds `receipts` to the audit log once the socket has taken the current output, which contains their replies.
    pub(super) fn log_when_sent(&mut self, receipts: impl Iterator<Item = Receipt>) {
        let end = self.sent_bytes + self.unsent() as u64;
        self.receipts.extend(receipts.map(|receipt| (end, receipt)));
    }

    /// Writes as much of the output as possible now, and returns how much that was.
    pub(super) fn flush(&mut self, cx: &mut Context<'_>) -> io::Result<usize> {
        if self.unsent() == 0 {
            return Ok(0);
        }
        let written = self.socket.write_ready(cx)?;
        self.on_sent(written);
        Ok(written)
    }

    fn on_sent(&mut self, bytes: usize) {
        self.sent_bytes += bytes as u64;
        while self.receipts.front().is_some_and(|(end, _)| *end <= self.sent_bytes) {
            if let Some((_, receipt)) = self.receipts.pop_front() {
                receipt.log_reply();
            }
        }
    }

    /// Sends the output, and closes the connection.
    pub(super) async fn close(&mut self) {
        let before = self.unsent();
        self.socket.close().await;
        self.on_sent(before - self.unsent());
    }
}

/// A link that belongs to one client.
pub(super) struct LinkEnd {
    link: ServerLink,
    _permit: LinkPermit,
}

/// What has arrived on a link.
pub(super) enum Arrival {
    Frame(Bytes),
    /// A part of a frame.
    Bytes,
}

impl LinkEnd {
    pub(super) fn new(link: ServerLink, _permit: LinkPermit) -> Self {
        LinkEnd { link, _permit }
    }

    /// Returns the size of the frames that have arrived, wholly or in part.
    pub(super) fn unread(&self) -> usize {
        self.link.socket.unread()
    }

    /// Sends the output of `relay`.
    pub(super) fn flush<T>(
        &mut self,
        relay: &mut Relay<T>,
        cx: &mut Context<'_>,
    ) -> io::Result<()> {
        let socket = &mut self.link.socket;
        socket.output.unsplit(std::mem::take(&mut relay.output));
        if !socket.output.is_empty() {
            socket.write_ready(cx)?;
        }
        Ok(())
    }

    /// Reads from the server.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Arrival>> {
        match self.link.socket.next_frame(MAX_REPLY)? {
            Some(payload) => Poll::Ready(Ok(Arrival::Frame(payload))),
            None => self.link.socket.poll_fill(cx).map_ok(|()| Arrival::Bytes),
        }
    }

    /// Sends as much of the output and of `frames` as the socket takes at once.
    pub(super) fn send_last(&mut self, frames: BytesMut) {
        self.link.socket.output.unsplit(frames);
        // The link is about to be dropped, so errors do not matter, and Tokio's budget must not defer the write.
        let _ = tokio::task::unconstrained(self.link.socket.flush()).now_or_never();
    }

    /// Sends the output, and closes the link.
    pub(super) async fn close(&mut self) {
        self.link.socket.close().await;
    }
}

/// One connection's part in the bytes of large replies that the gateway holds.
///
/// Each connection has an *allowance*: its limit of unsent bytes, plus one frame. A client that does not read can
/// exceed that by one reply of up to 64 MiB, so the excess of all connections is limited to [`MAX_EXCESS_BYTES`].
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
        let allowance = limits.unsent.saturating_add(limits.frame);
        let fits = self.set(bytes.saturating_sub(allowance));
        if fits {
            return Ok(());
        }
        core.refuse(
            peer.address,
            "clients are not reading their large replies, which take 256 MiB",
        );
        Err(io::ErrorKind::OutOfMemory.into())
    }

    /// Notes that the connection holds `bytes` beyond its allowance.
    ///
    /// Returns `false` if that is more than before, and the total now exceeds [`MAX_EXCESS_BYTES`].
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
    fn only_the_connection_that_grows_past_the_limit_is_refused() {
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
