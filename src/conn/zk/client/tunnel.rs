//! `Tunnel`: a TCP proxy on localhost between `zookeeper-client` (the client crate) and a server.
//!
//! `ZkConn` uses a tunnel only to add TLS or to preserve null data.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use zkcells_os::net::is_own_socket;

use super::convert::{ConnectError, local_error};
use super::null_data;
use super::traffic::Traffic;

/// The size of the buffers of a tunnel, in each direction.
pub(super) const BUFFER_SIZE: usize = 64 * 1024;

/// A local port that forwards to a server. Dropping it breaks the connection.
pub(crate) struct Tunnel {
    pub(super) address: SocketAddr,
    pub(super) traffic: Arc<Traffic>,
    task: AbortHandle,
}

impl Tunnel {
    /// Connects to the server by calling `connect`, and opens the local port.
    pub(crate) async fn open<S, F>(
        connect: impl Fn() -> F + Send + Sync + 'static,
        has_null_data: bool,
    ) -> Result<Self, ConnectError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        F: Future<Output = io::Result<S>> + Send,
    {
        let mut first = Some(connect().await.map_err(local_error)?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(local_error)?;
        let address = listener.local_addr().map_err(local_error)?;
        let traffic = Traffic::new();
        let recorded = traffic.clone();
        let task = tokio::spawn(async move {
            // The client crate connects again if it closes a session and gets no reply.
            while let Ok(client) = accept_same_user(&listener).await {
                let server = match first.take() {
                    Some(server) => Ok(server),
                    // It also connects at each break, just before it is stopped. That must cost no TLS handshake.
                    None if !matches!(client.peek(&mut [0]).await, Ok(1)) => continue,
                    None => connect().await,
                };
                if let Ok(server) = server {
                    // Both ends see an error as the end of their connection.
                    let _ = relay(client, server, has_null_data, &recorded).await;
                }
            }
        });
        Ok(Tunnel { address, traffic, task: task.abort_handle() })
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards bytes in both directions until the connection closes.
async fn relay(
    mut client: TcpStream,
    mut server: impl AsyncRead + AsyncWrite + Unpin,
    has_null_data: bool,
    traffic: &Traffic,
) -> io::Result<()> {
    if has_null_data {
        return null_data::relay(client, server, traffic).await;
    }
    copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_SIZE, BUFFER_SIZE)
        .await
        .map(drop)
}

/// Accepts the next connection from this process's user. Other users must not use its certificate.
async fn accept_same_user(listener: &TcpListener) -> io::Result<TcpStream> {
    loop {
        let (stream, peer) = listener.accept().await?;
        if is_own_socket(peer, listener.local_addr()?).await? {
            stream.set_nodelay(true)?;
            return Ok(stream);
        }
    }
}
