//! `ProbedServer`: opens TCP or TLS connections to one address, without speaking ZooKeeper's protocol.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::resolve::error_text;
use super::tls::Encryption;
use crate::conn::engine::late_copy::ServerKind;
use crate::model::Tls;

/// How many connections to a server start at once. Its listen backlog is 50 by default, and a connection that does not
/// fit waits for retransmissions, 1 s and longer. The connections of two surveys can overlap.
const BURST: usize = 24;

/// How long a connection counts towards [`BURST`] at most. So a distant or frozen server still gets 1,200 a second.
const BURST_TIME: Duration = Duration::from_millis(20);

/// A connection to a server, encrypted or not.
pub trait ServerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ServerStream for S {}

/// One address of one host, and what its probe has shown.
#[derive(Clone)]
pub struct ProbedServer {
    pub(crate) host: String,
    pub(crate) address: SocketAddr,
    pub(super) encryption: Option<Encryption>,
    /// How long the probe took.
    pub(super) took: Duration,
    /// Whether it reported read-only mode. Then no other server reported a quorum.
    pub(super) is_read_only: bool,
    pub(crate) kind: ServerKind,
    /// Limits how fast the callers that share a survey open connections.
    pub(super) pace: Arc<Semaphore>,
}

impl ProbedServer {
    /// Returns an address about which nothing is known.
    pub(super) fn new(host: String, address: SocketAddr, encryption: Option<Encryption>) -> Self {
        ProbedServer {
            host,
            address,
            encryption,
            took: Duration::ZERO,
            is_read_only: false,
            kind: ServerKind::Other,
            pace: Arc::new(Semaphore::new(BURST)),
        }
    }

    /// The time that the round trips of a handshake with this server may take.
    pub(super) fn round_trips(&self) -> Duration {
        self.took * 4
    }

    /// Runs `attempt`, which connects and does the handshake, when its turn has come. That spreads a burst over time.
    pub(super) async fn paced<T>(&self, attempt: impl Future<Output = T>) -> T {
        let permit = self.pace.acquire().await;
        let mut attempt = pin!(attempt);
        if let Ok(done) = timeout(BURST_TIME, &mut attempt).await {
            return done;
        }
        drop(permit);
        attempt.await
    }

    /// Returns the host as it is configured.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the resolved address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the reason for an error of [`connect`](Self::connect).
    pub fn explain(&self, err: &io::Error) -> String {
        self.encryption.as_ref().map_or_else(|| error_text(err), |tls| tls.explain(err))
    }

    /// Opens a connection. It has no deadline of its own.
    pub async fn connect(&self) -> io::Result<Box<dyn ServerStream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        Ok(self.handshake(stream).await?.0)
    }

    /// Does the TLS handshake on `stream`, if this server has TLS. It has no deadline of its own.
    ///
    /// Also returns when the server's certificate expires, in seconds since 1970.
    pub async fn handshake(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn ServerStream>, Option<u64>)> {
        let Some(tls) = &self.encryption else { return Ok((Box::new(stream), None)) };
        let stream = tls.handshake(self.host(), stream).await?;
        let expiry = tls.peer_expiry(&stream);
        Ok((Box::new(stream), expiry))
    }

    /// Returns when the client certificate expires, in seconds since 1970.
    pub fn client_certificate_expiry(&self) -> Option<u64> {
        self.encryption.as_ref()?.own_expiry()
    }

    /// Whether `err` is a failure of TLS. With TLS 1.3, a server rejects a client only after the handshake.
    pub fn is_tls_failure(&self, err: &io::Error) -> bool {
        self.encryption.as_ref().is_some_and(|tls| tls.is_final(err))
    }

    /// Sends a four-letter command, and returns up to `limit` bytes of the reply. It has no deadline of its own.
    pub async fn ask(&self, word: &str, limit: u64) -> io::Result<String> {
        let mut stream = self.connect().await?;
        let mut reply = Vec::new();
        // Servers close in many ways. Only the reply counts.
        let _ = stream.write_all(word.as_bytes()).await;
        let _ = stream.flush().await;
        let _ = stream.take(limit).read_to_end(&mut reply).await;
        Ok(String::from_utf8_lossy(&reply).into_owned())
    }
}

/// Connects to `host`, which has a port and may speak any protocol. It has no deadline of its own.
pub async fn connect_to_host(
    host: &str,
    tls: Option<Tls>,
) -> Result<Box<dyn ServerStream>, String> {
    let stream = TcpStream::connect(host).await;
    let stream = stream.map_err(|err| error_text(&err))?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    let encryption = Encryption::load(tls).await?;
    let encrypted = encryption.handshake(host, stream).await;
    Ok(Box::new(encrypted.map_err(|err| encryption.explain(&err))?))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures::future::join_all;
    use tokio::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn slow_handshakes_are_spread_out_but_do_not_wait_for_each_other() {
        let server = ProbedServer::new(String::new(), ([127, 0, 0, 1], 1).into(), None);
        let all_started = Barrier::new(5 * BURST);
        let start = Instant::now();
        let attempts = join_all((0..5 * BURST).map(|_| server.paced(all_started.wait())));
        timeout(Duration::from_secs(60), attempts).await.unwrap();
        assert!(start.elapsed() >= 4 * BURST_TIME);
    }
}
