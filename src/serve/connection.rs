//! The connections of the in-memory server, one task per connection.
//!
//! The task performs the handshake, passes request frames to the `MemoryQuorum`, and writes the `Outbox` to the socket.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::four_letter_words::{self, Health};
use super::limits::Limits;
use super::socket::{self, Socket};
use crate::conn::memory::MemoryQuorum;
use crate::conn::memory::served::Attached;
use crate::wire::server::outbox::{ConnectionEnd, Outbox};

/// The state shared by all connections to one `MemoryQuorum`.
pub(super) struct ServerState {
    quorum: MemoryQuorum,
    limits: Limits,
    /// The number of open connections.
    open: AtomicUsize,
    /// How long each reply is delayed, in milliseconds.
    pub(super) delay: AtomicU64,
}

impl ServerState {
    pub(super) fn new(quorum: MemoryQuorum, limits: Limits) -> Arc<ServerState> {
        Arc::new(ServerState {
            quorum,
            limits,
            open: AtomicUsize::new(0),
            delay: AtomicU64::new(0),
        })
    }

    /// Expires idle sessions at each `tick`, forever.
    pub(super) async fn expire_sessions(&self, tick: Duration) {
        let mut ticks = tokio::time::interval(tick);
        loop {
            ticks.tick().await;
            self.quorum.expire_idle_sessions();
        }
    }
}

/// Accepts connections for as long as the server exists.
pub(super) async fn accept(listener: TcpListener, shared: Arc<ServerState>) {
    loop {
        let (stream, address) = socket::accept(&listener).await;
        if shared.open.fetch_add(1, Ordering::Relaxed) >= shared.limits.connections {
            shared.open.fetch_sub(1, Ordering::Relaxed);
            continue;
        }
        let shared = shared.clone();
        tokio::spawn(async move {
            serve(stream, address, &shared).await;
            shared.open.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

/// Serves one connection until it closes.
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    address: SocketAddr,
    shared: &ServerState,
) {
    let mut socket = Socket::new(stream);
    let answer =
        |word: &str| four_letter_words::answer(word, Health::Serving, || shared.quorum.status());
    let Some(request) = socket.handshake(answer).await else { return };
    let out = Arc::new(Outbox::default());
    let Some(attached) = shared.quorum.attach(&request, address, &out) else {
        out.take(&mut socket.output);
        return socket.close().await;
    };
    let done = run(&mut socket, &out, attached, shared).await;
    shared.quorum.detach(attached);
    if done.is_ok() {
        socket.output.clear();
        socket.close().await;
    }
}

/// Serves a session until the connection closes.
async fn run<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut Socket<S>,
    out: &Outbox,
    attached: Attached,
    shared: &ServerState,
) -> io::Result<()> {
    loop {
        while out.len() <= shared.limits.unsent {
            match socket.next_frame(shared.limits.frame) {
                Ok(Some(payload)) => shared.quorum.answer(attached, payload, out),
                Ok(None) => break,
                // Like ZooKeeper, closes the connection without a reply if the frame length is invalid.
                Err(_) => return Ok(()),
            }
        }
        let end = out.take(&mut socket.output);
        if end == ConnectionEnd::Now {
            return Ok(());
        }
        if !socket.output.is_empty() {
            let delay = shared.delay.load(Ordering::Relaxed);
            if delay > 0 {
                sleep(Duration::from_millis(delay)).await;
            }
            tokio::select! {
                sent = socket.flush() => sent?,
                // If the client has stopped reading, the write never finishes.
                () = out.aborted() => return Ok(()),
            }
            continue;
        }
        if end == ConnectionEnd::WhenSent {
            return Ok(());
        }
        tokio::select! {
            read = socket.fill() => read?,
            () = out.changed() => {}
        }
    }
}
