//! The connections of the in-memory server, one task per connection.
//!
//! The task performs the handshake, passes request frames to the `MemoryEnsemble`, and writes the `Outbox` to the socket.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use zkcells_wire::server::outbox::{ConnectionEnd, Outbox};

use super::four_letter_words;
use super::four_letter_words::ServerConfig;
use super::limits::Limits;
use super::served::{Attached, Served};
use super::socket::Socket;

/// How long a client that does not read may hold up the last frames of its connection.
const LAST_FRAMES_TIMEOUT: Duration = Duration::from_secs(5);

/// The state shared by all connections to one member of a `MemoryEnsemble`.
pub struct ServerState {
    served: Served,
    limits: Limits,
    member: usize,
    pub(super) config: ServerConfig,
    open: Mutex<OpenConnections>,
    /// How long each reply is delayed.
    pub(super) delay: watch::Sender<Duration>,
}

#[derive(Default)]
struct OpenConnections {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// Counts a connection against the limits of a member.
pub struct Admitted {
    server: Arc<ServerState>,
    address: IpAddr,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let OpenConnections { total, by_address } = &mut *self.server.open.lock();
        *total -= 1;
        if let Some(count @ 2..) = by_address.remove(&self.address) {
            by_address.insert(self.address, count - 1);
        }
    }
}

impl ServerState {
    /// Returns the state of a server without ports.
    pub fn new(served: Served, limits: Limits) -> Arc<ServerState> {
        Self::of_member(served, limits, 0, ServerConfig::new((Ipv4Addr::LOCALHOST, 0).into()))
    }

    pub(super) fn of_member(
        served: Served,
        limits: Limits,
        member: usize,
        config: ServerConfig,
    ) -> Arc<ServerState> {
        let open = Mutex::default();
        let delay = watch::Sender::default();
        Arc::new(ServerState { served, limits, member, config, open, delay })
    }

    /// Expires sessions and nodes until the future is dropped.
    pub async fn expire_sessions(&self) {
        loop {
            sleep(self.served.expire_served()).await;
        }
    }

    /// Returns `None` if a connection from `address` would exceed a limit.
    pub(super) fn admit(self: &Arc<Self>, address: IpAddr) -> Option<Admitted> {
        let OpenConnections { total, by_address } = &mut *self.open.lock();
        let count = by_address.get(&address).copied().unwrap_or(0);
        let limit = self.config.max_per_address;
        if *total >= self.limits.connections || (limit > 0 && count >= limit) {
            return None;
        }
        *total += 1;
        by_address.insert(address, count + 1);
        Some(Admitted { server: self.clone(), address })
    }
}

/// Serves one connection until it closes. It stops counting as `admitted` before its client can notice the end.
pub async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    address: SocketAddr,
    shared: Arc<ServerState>,
    admitted: Option<Admitted>,
) {
    let mut socket = Socket::new(stream);
    let respond = |word: &str| {
        four_letter_words::respond_as_member(word, &shared.served, shared.member, &shared.config)
    };
    let Ok(request) = socket.handshake(respond).await else { return };
    let out = Arc::new(Outbox::default());
    let Some(attached) = shared.served.attach(&request, (shared.member, address), &out) else {
        out.take(&mut socket.output);
        drop(admitted);
        return socket.close().await;
    };
    let done = run(&mut socket, &out, attached, &shared).await;
    shared.served.detach(attached);
    drop(admitted);
    if done.is_ok() {
        socket.output.clear();
        socket.close().await;
    }
}

/// Waits until the unsent frames of a connection that has closed are given up.
/// That happens after [`LAST_FRAMES_TIMEOUT`], or as soon as the connection must close immediately.
async fn abandoned(out: &Outbox) {
    out.ended(ConnectionEnd::WhenSent).await;
    // Either way, the connection closes.
    let _ = timeout(LAST_FRAMES_TIMEOUT, out.ended(ConnectionEnd::Now)).await;
}

/// The frames that an injected delay holds back. Meanwhile, requests are still read and executed.
#[derive(Default)]
struct DelayedFrames {
    batches: VecDeque<(Instant, BytesMut)>,
    bytes: usize,
}

impl DelayedFrames {
    /// Takes the frames of `output`, and gives back those that have waited for `delay`. Returns the time until the next.
    fn exchange(&mut self, output: &mut BytesMut, delay: Duration) -> Option<Duration> {
        if delay.is_zero() && self.batches.is_empty() {
            return None;
        }
        if !output.is_empty() {
            self.bytes += output.len();
            self.batches.push_back((Instant::now(), std::mem::take(output)));
        }
        while let Some((since, frames)) = self.batches.front() {
            if since.elapsed() < delay {
                return Some(delay.saturating_sub(since.elapsed()));
            }
            self.bytes -= frames.len();
            output.extend_from_slice(frames);
            self.batches.pop_front();
        }
        None
    }
}

/// Serves a session until the connection closes.
async fn run<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut Socket<S>,
    out: &Outbox,
    attached: Attached,
    shared: &ServerState,
) -> io::Result<()> {
    let mut delay = shared.delay.subscribe();
    let mut delayed = DelayedFrames::default();
    loop {
        let room = shared.limits.unsent.checked_sub(delayed.bytes);
        while room.is_some_and(|room| out.has_room(room)) {
            match socket.next_frame(shared.limits.frame) {
                Ok(Some(payload)) => shared.served.respond(attached, payload, out),
                Ok(None) => break,
                // Like ZooKeeper, closes the connection without a reply if the frame length is invalid.
                Err(_) => return Ok(()),
            }
        }
        let end = out.take(&mut socket.output);
        if end == ConnectionEnd::Now {
            return Ok(());
        }
        let pause = delayed.exchange(&mut socket.output, *delay.borrow_and_update());
        if !socket.output.is_empty() {
            tokio::select! {
                biased;
                sent = socket.flush() => sent?,
                // If the client has stopped reading, the write never finishes.
                () = abandoned(out) => return Ok(()),
            }
            continue;
        }
        if end == ConnectionEnd::WhenSent && pause.is_none() {
            return Ok(());
        }
        let takes_requests = end == ConnectionEnd::Open && delayed.bytes <= shared.limits.unsent;
        let pause_ended = async { timeout(pause.unwrap_or_default(), delay.changed()).await };
        tokio::select! {
            read = socket.fill(), if takes_requests => read?,
            () = out.changed() => {}
            _ = pause_ended, if pause.is_some() => {}
        }
    }
}
