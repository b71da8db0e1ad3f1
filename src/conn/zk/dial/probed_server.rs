//! `ProbedServer`: opens TCP or TLS connections to one address, without speaking ZooKeeper's protocol.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::resolve::error_text;
use super::stream::ServerStream;
use super::tls::Encryption;
use crate::conn::engine::late_copy::ServerKind;
use crate::model::Tls;
use crate::runtime::socket::SessionSocket;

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
        }
    }

    /// The time that the round trips of a handshake with this server may take.
    pub(super) fn round_trips(&self) -> Duration {
        self.took * 4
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

    /// Like [`connect`](Self::connect), for a stream that the session thread serves.
    pub(super) async fn connect_for_tunnel(&self) -> io::Result<Box<dyn ServerStream>> {
        let stream = SessionSocket::new(TcpStream::connect(self.address).await?)?;
        let Some(tls) = &self.encryption else { return Ok(Box::new(stream)) };
        Ok(Box::new(tls.handshake(self.host(), stream).await?))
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
