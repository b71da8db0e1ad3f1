//! A TCP proxy in front of one server that understands the protocol and injects faults.
//!
//! It runs on its own thread in real time, so neither a blocking test nor a paused clock delays it.
//! Each method injects one fault, and each fault has a counter in [`ProxyCounts`]. Wait for the
//! fault with [`until`](FaultProxy::until), or assert its counter at the end, so that a test fails
//! if its fault did not happen.
//!
//! ```no_run
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells_testkit::proxy::{FaultProxy, OpKind};
//! use zkcells::{ConnExt, Mode, SessionOptions, ZkConn};
//! let proxy = FaultProxy::start("127.0.0.1:2181").await?;
//! let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await?;
//! proxy.swallow_reply(OpKind::Create);
//! let outcome = conn.create("/motd", "hello", Mode::Persistent).await;
//! assert_eq!(proxy.fault_counts().swallowed, 1);
//! println!("the server has applied it: {outcome:?}");
//! # Ok(()) }
//! ```
//!
//! # Faults
//!
//! | method | fault | counter |
//! |---|---|---|
//! | [`cut`](FaultProxy::cut), [`reset`](FaultProxy::reset) | all connections break, new connections work | [`cut`](FaultCounts::cut) |
//! | [`refuse`](FaultProxy::refuse) until [`accept`](FaultProxy::accept) | new connections break at once | [`refused`](ProxyCounts::refused) |
//! | [`down`](FaultProxy::down) until [`accept`](FaultProxy::accept) | both | [`cut`](FaultCounts::cut), [`refused`](ProxyCounts::refused) |
//! | [`black_hole`](FaultProxy::black_hole) until [`heal`](FaultProxy::heal) | nothing is delivered, connections stay open | [`held`](FaultCounts::held) |
//! | [`delay`](FaultProxy::delay), [`round_trip`](FaultProxy::round_trip) | everything is delayed | [`delayed`](FaultCounts::delayed) |
//! | [`throttle`](FaultProxy::throttle) | bandwidth is limited | [`throttled`](ProxyCounts::throttled) |
//! | [`swallow_reply`](FaultProxy::swallow_reply) | a request reaches the server, its reply is lost | [`swallowed`](FaultCounts::swallowed) |
//! | [`drop_request`](FaultProxy::drop_request) | a request does not reach the server | [`dropped`](FaultCounts::dropped) |
//! | [`late_event`](FaultProxy::late_event) | a watch event comes after later replies | [`late`](FaultCounts::late) |
//! | [`duplicate_event`](FaultProxy::duplicate_event) | a watch event comes twice | [`doubled`](FaultCounts::doubled) |
//! | [`fake_expiry`](FaultProxy::fake_expiry) | a client gets a false report that its session has expired | [`false_expirations`](ProxyCounts::false_expirations) |
//! | [`give_another_session`](FaultProxy::give_another_session) | a client asks for its session and gets a new session | [`another_session`](ProxyCounts::another_session) |
//! | [`end_sessions`](FaultProxy::end_sessions) | sessions really expire | [`ended`](FaultCounts::ended) |
//!
//! A [`MemoryConn`](zkcells::MemoryConn) has methods of the same names, for tests without servers.
//!
//! Four-letter words pass, too. Only faults of whole connections affect them, and only `refused`
//! counts them.
//!
//! Only the proxy has [`stall`](FaultProxy::stall), [`route`](FaultProxy::route) and
//! [`rewrite`](FaultProxy::rewrite), which imitate firewalls, load balancers and unusual servers.
//!
//! [`LockStepProxy`] injects no faults. It counts round trips.

mod connection;
mod counts;
mod end_sessions;
mod faults;
mod hooks;
mod interceptor;
mod lock_step;
mod log;
mod queue;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
pub use counts::ProxyCounts;
pub use faults::Direction;
use faults::ProxyState;
use hooks::Rewriter;
pub use hooks::{Greeting, Route};
pub use lock_step::LockStepProxy;
pub use log::{Fate, LogEntry};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
pub use zkcells::fault::{FaultCounts, OpKind, Target};
use zkcells::{Error, ErrorKind};
#[doc(inline)]
pub use zkcells_wire::ErrorCode;
#[doc(inline)]
pub use zkcells_wire::OpCode;

/// How long [`FaultProxy::until`] waits.
const UNTIL: Duration = Duration::from_secs(30);

/// A proxy on 127.0.0.1 in front of one server. Dropping it breaks all connections.
#[must_use = "dropping it stops the proxy"]
pub struct FaultProxy {
    addr: SocketAddr,
    server: SocketAddr,
    shared: Arc<ProxyState>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl FaultProxy {
    /// Starts a proxy without faults in front of `server`, given as `host:port`.
    ///
    /// The server need not be running. While it is down, connections are refused.
    ///
    /// # Errors
    ///
    /// `Config` if `server` has no address, or if no port or thread is available.
    pub async fn start(server: &str) -> Result<FaultProxy, Error> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").map_err(|err| {
            Error::new("proxy", server, ErrorKind::Config)
                .with_detail("cannot listen")
                .with_cause(err)
        })?;
        Self::start_on(listener, server).await
    }

    /// Like [`start`](Self::start), on a port that the caller has chosen.
    ///
    /// # Errors
    ///
    /// `Config` if `server` has no address, or if no thread is available.
    pub async fn start_on(
        listener: std::net::TcpListener,
        server: &str,
    ) -> Result<FaultProxy, Error> {
        let wrong = |why, err| {
            Error::new("proxy", server, ErrorKind::Config).with_detail(why).with_cause(err)
        };
        let mut found =
            tokio::net::lookup_host(server).await.map_err(|err| wrong("no such address", err))?;
        let server_addr = found.next().ok_or_else(|| {
            Error::new("proxy", server, ErrorKind::Config).with_detail("no such address")
        })?;
        let shared = Arc::new(ProxyState::new());
        let start = || {
            listener.set_nonblocking(true)?;
            let addr = listener.local_addr()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (end, ended) = oneshot::channel();
            let shared = shared.clone();
            let thread =
                std::thread::Builder::new().name("fault-proxy".into()).spawn(move || {
                    runtime.block_on(async {
                        tokio::select! {
                            _ = ended => {}
                            () = accept(listener, server_addr, shared) => {}
                        }
                    });
                })?;
            Ok((addr, (end, thread)))
        };
        let (addr, running) = start().map_err(|err| wrong("cannot listen", err))?;
        Ok(FaultProxy { addr, server: server_addr, shared, running: Some(running) })
    }

    /// The address for clients, as a connect string.
    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    /// How often each fault has happened so far.
    pub fn fault_counts(&self) -> ProxyCounts {
        self.shared.counts.borrow().clone()
    }

    /// Waits until `enough` accepts the numbers of faults.
    ///
    /// ```no_run
    /// # async fn f(proxy: zkcells_testkit::proxy::FaultProxy) {
    /// proxy.down();
    /// proxy.until(|counts| counts.cut == 1 && counts.refused > 0).await;
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// If the faults do not happen within 30 s.
    pub async fn until(&self, enough: impl Fn(&ProxyCounts) -> bool) -> ProxyCounts {
        let mut counts = self.shared.counts.subscribe();
        let waited = tokio::time::timeout(UNTIL, counts.wait_for(|counts| enough(counts))).await;
        match waited {
            // The sender lives as long as `self`.
            Ok(Ok(counts)) => counts.clone(),
            _ => {
                panic!(
                    "{self}: the fault did not happen within {UNTIL:?}: {:?}",
                    self.fault_counts()
                )
            }
        }
    }

    /// The latest 10,000 frames, oldest first, delivered or not.
    ///
    /// A frame is logged when it reaches the proxy. So frames that are missing here were not sent.
    pub fn log(&self) -> Vec<LogEntry> {
        self.shared.log().entries()
    }

    /// Clears the log.
    pub fn clear_log(&self) {
        self.shared.log().clear();
    }

    /// The number of connections accepted so far, including four-letter words but excluding refused connections.
    pub fn opened(&self) -> u64 {
        self.shared.opened()
    }

    /// The number of open connections, with or without a session.
    pub fn connections(&self) -> usize {
        self.shared.connections()
    }

    /// The sessions of all open connections.
    pub fn sessions(&self) -> Vec<i64> {
        self.shared.sessions()
    }

    // --- connections

    /// Breaks all connections, possibly in the middle of a frame. New connections work.
    pub fn cut(&self) {
        self.shared.cut(connection::BreakKind::Close);
    }

    /// Like [`cut`](Self::cut), with a TCP reset in both directions, as after a host restart.
    pub fn reset(&self) {
        self.shared.cut(connection::BreakKind::Reset);
    }

    /// Like [`cut`](Self::cut), but neither side is notified, as when a firewall forgets its connections.
    ///
    /// The sockets stay open until the proxy is dropped.
    pub fn stall(&self) {
        self.shared.cut(connection::BreakKind::Stall);
    }

    /// Lets `router` decide what happens to each new connection. Replaces the previous router.
    ///
    /// It runs on the proxy's thread, when the client sends its first byte or closes the connection.
    pub fn route(&self, router: impl FnMut(Greeting) -> Route + Send + 'static) {
        self.shared.hooks.lock().router = Some(Box::new(router));
    }

    /// Breaks new connections at once, until [`accept`](Self::accept). Open connections continue; see
    /// [`down`](Self::down).
    pub fn refuse(&self) {
        self.shared.set(|faults| faults.refusing = true);
    }

    /// Breaks all connections and refuses new connections, until [`accept`](Self::accept), as if the server were down.
    pub fn down(&self) {
        self.refuse();
        self.cut();
    }

    /// Accepts new connections again.
    pub fn accept(&self) {
        self.shared.set(|faults| faults.refusing = false);
    }

    /// Stops all bytes in one or both directions, until [`heal`](Self::heal).
    ///
    /// Connections stay open, and new connections are accepted but get no bytes. As in a network, nothing
    /// is lost: the bytes are delivered after `heal`, even if the client has since closed its connection.
    /// [`cut`](Self::cut) discards them.
    pub fn black_hole(&self, direction: Direction) {
        self.shared.set(|faults| {
            faults.to_server.hole |= direction != Direction::ToClient;
            faults.to_client.hole |= direction != Direction::ToServer;
        });
    }

    /// Delivers bytes in both directions again.
    pub fn heal(&self) {
        self.shared.set(|faults| {
            faults.to_server.hole = false;
            faults.to_client.hole = false;
        });
    }

    /// Delays each frame in both directions, in order. Zero removes the delay for new frames.
    pub fn delay(&self, delay: Duration) {
        self.shared.set(|faults| {
            faults.to_server.delay = delay;
            faults.to_client.delay = delay;
        });
    }

    /// Adds `time` to each round trip: half of it in each direction. Replaces
    /// [`delay`](Self::delay).
    pub fn round_trip(&self, time: Duration) {
        self.delay(time / 2);
    }

    /// Limits the bytes per second in each direction of each connection; `None` removes the limit.
    pub fn throttle(&self, bytes_per_second: Option<u32>) {
        self.shared.set(|faults| faults.rate = bytes_per_second.filter(|rate| *rate > 0));
    }

    // --- requests

    /// Passes the frames of each new connection through a closure that `new_rewriter` returns for it.
    ///
    /// The closure runs on the proxy's thread. It gets each payload before the log and other faults
    /// do, and returns the payload to pass on. `None` breaks the connection instead, which counts as
    /// a dropped request or a swallowed reply.
    pub fn rewrite<R>(&self, new_rewriter: impl Fn() -> R + Send + 'static)
    where
        R: FnMut(Direction, Bytes) -> Option<Bytes> + Send + 'static,
    {
        let boxed = move || -> Rewriter { Box::new(new_rewriter()) };
        self.shared.hooks.lock().new_rewriter = Some(Box::new(boxed));
    }

    /// Passes the next matching request on, discards its reply, and breaks the connection.
    ///
    /// Earlier replies are delivered. Each call of this method affects one request.
    pub fn swallow_reply(&self, of: impl Into<Target>) {
        let of = of.into();
        self.shared.set(|faults| faults.swallow.push(of));
    }

    /// Breaks the connection instead of passing the next matching request on.
    ///
    /// Earlier requests are passed on, but their replies may be lost. Each call of this method
    /// affects one request.
    pub fn drop_request(&self, of: impl Into<Target>) {
        let of = of.into();
        self.shared.set(|faults| faults.drop.push(of));
    }

    // --- events

    /// Delays the next watch event. Everything after it overtakes it.
    ///
    /// Each call of this method affects one event.
    pub fn late_event(&self, delay: Duration) {
        self.shared.set(|faults| faults.late.push_back(delay));
    }

    /// Delivers the next watch event twice. Each call of this method affects one event.
    pub fn duplicate_event(&self) {
        self.shared.set(|faults| faults.twice += 1);
    }

    // --- sessions

    /// Breaks all connections, and reports to the next client that resumes its session that it has
    /// expired.
    ///
    /// The server does not notice this, so the nodes of the session stay until it times out. Each
    /// call of this method affects one client.
    pub fn fake_expiry(&self) {
        self.shared.set(|faults| faults.expire += 1);
        self.cut();
    }

    /// Breaks all connections, and gives the next client that resumes its session a new session instead.
    ///
    /// Some servers do so after an expiry. The old session expires after its timeout.
    pub fn give_another_session(&self) {
        self.shared.set(|faults| faults.another_session += 1);
        self.cut();
    }

    /// Breaks all connections, and grants later connections a session timeout of at most `timeout`.
    ///
    /// A server does so after a restart with a lower `maxSessionTimeout`.
    pub fn shorten_session_timeout(&self, timeout: Duration) {
        self.shared.set(|faults| faults.max_session_timeout = Some(timeout));
        self.cut();
    }

    /// Expires the sessions of all connections as if they had timed out. Returns their number.
    ///
    /// Ephemeral nodes are deleted, and clients learn of the expiry when they reconnect. New
    /// connections wait meanwhile.
    ///
    /// # Errors
    ///
    /// `ConnectionLoss` if the server does not respond. Some sessions may have expired by then.
    pub async fn end_sessions(&self) -> Result<usize, Error> {
        end_sessions::end_sessions(&self.shared, self.server).await.map_err(|err| {
            Error::new("end_sessions", self.server.to_string(), ErrorKind::ConnectionLoss)
                .with_cause(err)
        })
    }
}

async fn accept(listener: std::net::TcpListener, server: SocketAddr, shared: Arc<ProxyState>) {
    let Ok(listener) = TcpListener::from_std(listener) else { return };
    loop {
        match listener.accept().await {
            // The task exits when its sockets close, or when the runtime shuts down.
            Ok((client, _)) => {
                tokio::spawn(connection::serve(client, server, shared.clone()));
            }
            // Out of file descriptors, or the client has disconnected. Accept the next client.
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.running.take() {
            drop(end);
            // A panic in the thread must not cause a second panic in `drop`.
            let _ = thread.join();
        }
    }
}

impl fmt::Display for FaultProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proxy({} to {})", self.addr, self.server)
    }
}

impl fmt::Debug for FaultProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultProxy")
            .field("addr", &self.addr)
            .field("server", &self.server)
            .field("fault_counts", &self.fault_counts())
            .finish_non_exhaustive()
    }
}
