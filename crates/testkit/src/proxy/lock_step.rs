//! A TCP proxy that counts how often its clients wait for the server.
//!
//! It does not parse frames or bound its buffers, as the `FaultProxy` does, because a step can have any size.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// After this time without traffic, all clients are assumed to wait.
const QUIET_PERIOD: Duration = Duration::from_millis(100);

/// A proxy on 127.0.0.1 that counts round trips. Dropping it breaks all connections.
///
/// While it [counts](Self::count), it forwards requests at once, and holds all replies until neither side has sent
/// anything for 100 ms. Then it releases the replies of all connections together, which is one round trip. A new
/// connection waits for a release, too, in place of the TCP handshake.
///
/// A client or server that stalls for 100 ms splits a round trip in two. So a busy machine can raise a count.
///
/// It runs on the caller's runtime, whose clock must not be paused.
#[derive(Debug)]
#[must_use = "dropping it stops the proxy"]
pub struct LockStepProxy {
    addr: SocketAddr,
    steps: Arc<Steps>,
    task: JoinHandle<()>,
}

impl LockStepProxy {
    /// Starts a proxy in front of `server`, given as `host:port`.
    ///
    /// # Errors
    ///
    /// Fails if no port is available.
    pub async fn start(server: &str) -> io::Result<LockStepProxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let addr = listener.local_addr()?;
        let steps = Arc::new(Steps::new());
        let task = tokio::spawn(serve(listener, server.to_owned(), steps.clone()));
        Ok(LockStepProxy { addr, steps, task })
    }

    /// The address for clients, as a connect string.
    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    /// Waits until earlier traffic has ended, and runs `operation`. Returns its output and its round trips.
    ///
    /// Replies that are still held when `operation` returns are not counted.
    pub async fn count<T>(&self, operation: impl AsyncFnOnce() -> T) -> (T, usize) {
        self.steps.until_quiet().await;
        self.steps.traffic.send_modify(|traffic| traffic.is_counting = true);
        let before = *self.steps.releases.borrow();
        let output = operation().await;
        let after = *self.steps.releases.borrow();
        self.steps.traffic.send_modify(|traffic| traffic.is_counting = false);
        (output, after - before)
    }
}

impl Drop for LockStepProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state that all connections of a proxy share.
#[derive(Debug)]
struct Steps {
    traffic: watch::Sender<Traffic>,
    /// The number of releases so far.
    releases: watch::Sender<usize>,
}

#[derive(Debug)]
struct Traffic {
    last_seen: Instant,
    /// Whether a connection waits for the next release.
    is_held: bool,
    /// Without a count in progress, replies are released at once.
    is_counting: bool,
}

impl Steps {
    fn new() -> Self {
        let traffic = Traffic { last_seen: Instant::now(), is_held: false, is_counting: false };
        Steps { traffic: watch::Sender::new(traffic), releases: watch::Sender::new(0) }
    }

    fn note_traffic(&self) {
        self.traffic.send_modify(|traffic| traffic.last_seen = Instant::now());
    }

    /// Asks for a release.
    fn hold(&self) {
        self.note_traffic();
        self.traffic.send_modify(|traffic| traffic.is_held = true);
    }

    async fn until_quiet(&self) {
        let silence = || self.traffic.borrow().last_seen.elapsed();
        while let Some(rest) = QUIET_PERIOD.checked_sub(silence()) {
            sleep(rest).await;
        }
    }

    async fn until_release_is_due(&self) {
        // `self` has the sender.
        let _ = self.traffic.subscribe().wait_for(|traffic| traffic.is_held).await;
        if self.traffic.borrow().is_counting {
            self.until_quiet().await;
        }
    }

    fn release(&self) {
        self.note_traffic();
        self.traffic.send_modify(|traffic| traffic.is_held = false);
        self.releases.send_modify(|releases| *releases += 1);
    }
}

/// Serves all connections in one task, so that no release comes between a read and its `hold`.
async fn serve(listener: TcpListener, server: String, steps: Arc<Steps>) {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            // An error closes the connection, so its client notices it.
            Some(_) = connections.next() => {}
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => connections.push(relay(client, &server, &steps)),
                Err(_) => return,
            },
            () = steps.until_release_is_due() => steps.release(),
        }
    }
}

async fn relay(mut client: TcpStream, server: &str, steps: &Steps) -> io::Result<()> {
    let mut releases = steps.releases.subscribe();
    steps.hold();
    releases.changed().await.map_err(io::Error::other)?;
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(
        forward_requests(from_client, to_server, steps),
        hold_replies(from_server, to_client, steps),
    )?;
    Ok(())
}

async fn forward_requests(
    mut client: ReadHalf<'_>,
    mut server: WriteHalf<'_>,
    steps: &Steps,
) -> io::Result<()> {
    let mut requests = Vec::with_capacity(64 * 1024);
    while client.read_buf(&mut requests).await? > 0 {
        steps.note_traffic();
        server.write_all(&requests).await?;
        requests.clear();
    }
    // The server may have closed the connection already, and its last reply must still be delivered.
    let _ = server.shutdown().await;
    Ok(())
}

async fn hold_replies(
    mut server: ReadHalf<'_>,
    mut client: WriteHalf<'_>,
    steps: &Steps,
) -> io::Result<()> {
    let mut releases = steps.releases.subscribe();
    let mut held = Vec::new();
    let mut is_open = true;
    while is_open || !held.is_empty() {
        tokio::select! {
            // A reply that arrives after a release belongs to the next release.
            biased;
            _ = releases.changed() => client.write_all(&std::mem::take(&mut held)).await?,
            read = server.read_buf(&mut held), if is_open => match read {
                Ok(1..) => steps.hold(),
                Ok(0) | Err(_) => is_open = false,
            },
        }
    }
    client.shutdown().await
}
