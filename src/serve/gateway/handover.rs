//! Replaces the process of a gateway, while its clients keep their sessions.
//!
//! The successor listens at the same ports. A client without ephemeral nodes reconnects there, and its
//! session moves along. Sessions with ephemeral nodes cannot move, so the old process serves them until
//! they end. If such a client reconnects, the successor proxies its connection to the old process.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpSocket, ToSocketAddrs, lookup_host};
use tokio::task::AbortHandle;

use super::Gateway;
use super::port::Port;
use crate::error::{Error, ErrorKind};
use crate::serve::listen_error;

/// How often to check for clients that can move to the successor.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a busy client may wait for its replies before it is disconnected anyway.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The TCP listen backlog.
const BACKLOG: u32 = 1024;

/// The ports of the old gateway process, passed to its successor as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Predecessor {
    /// Each client port, with the private address at which the old process accepts forwarded connections.
    pub(super) ports: Vec<(u16, SocketAddr)>,
    pub(super) http: Option<u16>,
}

impl Predecessor {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        serde_json::from_str(text).map_err(|err| {
            let error = Error::new("listen", "", ErrorKind::Input).with_cause(err);
            error.with_detail("expected the text that Gateway::prepare_handover returns")
        })
    }
}

/// Listens at `address` with `SO_REUSEPORT`, so that a successor process can listen there, too.
///
/// `predecessor_port` is `None` without a predecessor: the address must then be free. `Some` allows a port
/// that is in use. `Some(Some(port))` also replaces port 0 in `address` by `port`.
pub(in crate::serve) async fn listen(
    address: impl ToSocketAddrs,
    predecessor_port: Option<Option<u16>>,
) -> io::Result<(TcpListener, SocketAddr)> {
    let mut last_error = None;
    for mut address in lookup_host(address).await? {
        match predecessor_port {
            Some(Some(port)) if address.port() == 0 => address.set_port(port),
            // Fails if another server listens there.
            None if address.port() != 0 => match TcpListener::bind(address).await {
                Ok(free) => drop(free),
                Err(err) => {
                    last_error = Some(err);
                    continue;
                }
            },
            _ => {}
        }
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        match socket.bind(address).and_then(|()| socket.listen(BACKLOG)) {
            Ok(listener) => {
                let address = listener.local_addr()?;
                return Ok((listener, address));
            }
            Err(err) => last_error = Some(err),
        }
    }
    Err(last_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}

impl Gateway {
    /// Prepares a handover to another process. Returns the text that the other process passes to
    /// [`GatewayOptions::with_predecessor`](super::GatewayOptions::with_predecessor). When that process
    /// listens, call [`hand_over`](Self::hand_over).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
    /// use zkcells::serve::Gateway;
    /// use zkcells::{Cells, ConnExt, SessionOptions, ZkConn};
    /// let cells = Cells::builder().cell("nyc", "memory:").build()?;
    /// let mut old = Gateway::to(cells.clone()).bind("127.0.0.1:0").await?;
    /// let client = ZkConn::connect(&old.address().to_string(), SessionOptions::default()).await?;
    /// let session = client.session("/").await?.id();
    ///
    /// let state = old.prepare_handover().await?;
    /// let new = Gateway::to(cells).with_predecessor(&state)?.bind("127.0.0.1:0").await?;
    /// assert_eq!(new.address(), old.address());
    /// old.hand_over().await;
    /// client.children("/zk").await?;
    /// assert_eq!(client.session("/").await?.id(), session);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `Input` if there is no free port.
    pub async fn prepare_handover(&mut self) -> Result<String, Error> {
        let mut ports = Vec::new();
        for (prefix, address) in self.ports.clone() {
            let listener = TcpListener::bind("127.0.0.1:0").await.map_err(listen_error)?;
            ports.push((address.port(), listener.local_addr().map_err(listen_error)?));
            let core = self.core.clone();
            self.handover_tasks.push(
                self.accept(
                    listener,
                    Port { core, prefix, previous_owner: None, is_handover: true },
                ),
            );
        }
        let state = Predecessor { ports, http: self.http.map(|http| http.port()) };
        serde_json::to_string(&state)
            .map_err(|err| Error::new("listen", "", ErrorKind::Unexpected).with_cause(err))
    }

    /// Gives all clients to the successor. Returns when the last session has moved or ended. A session with
    /// ephemeral nodes ends only with its client.
    ///
    /// If the future is dropped, the remaining sessions end.
    pub async fn hand_over(self) {
        self.accepting.iter().for_each(AbortHandle::abort);
        let begun = tokio::time::Instant::now();
        loop {
            let clients: Vec<_> = self.core.clients().values().cloned().collect();
            if clients.is_empty() {
                return;
            }
            let is_late = begun.elapsed() > DRAIN_TIMEOUT;
            let leaving = clients.iter().filter(|client| !client.has_dedicated());
            leaving.filter(|client| is_late || client.is_idle()).for_each(|client| client.cut());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
