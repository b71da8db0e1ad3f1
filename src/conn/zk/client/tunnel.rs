//! `Tunnel`: a TCP proxy on localhost between `zookeeper-client` (the client crate) and a server.
//!
//! `ZkConn` uses a tunnel only to add TLS or to preserve null data.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::null_data;
use super::traffic::Traffic;
use crate::conn::zk::dial::tls::Encryption;

/// The size of the buffers of a tunnel, in each direction.
pub(crate) const BUFFER_SIZE: usize = 64 * 1024;

/// A connection to a server, encrypted or not.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The server that a tunnel connects to, with the settings for TLS and null data.
pub(crate) struct Destination {
    pub(crate) host: String,
    pub(crate) address: SocketAddr,
    pub(crate) encryption: Option<Encryption>,
    pub(crate) null_data: bool,
}

impl Destination {
    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        Ok(match &self.encryption {
            Some(encryption) => Box::new(encryption.handshake(&self.host, stream).await?),
            None => Box::new(stream),
        })
    }

    async fn relay(
        &self,
        mut client: TcpStream,
        mut server: Box<dyn Stream>,
        traffic: &Traffic,
    ) -> io::Result<()> {
        if self.null_data {
            return null_data::relay(client, server, traffic).await;
        }
        copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_SIZE, BUFFER_SIZE)
            .await
            .map(drop)
    }
}

/// A local port that leads to a server. Dropping it breaks the connection.
pub(crate) struct Tunnel {
    pub(crate) address: SocketAddr,
    pub(crate) traffic: Arc<Traffic>,
    task: AbortHandle,
}

impl Tunnel {
    /// Connects to the server. Returns `None` if the client crate needs no tunnel to it.
    pub(crate) async fn open(to: Destination) -> io::Result<Option<Self>> {
        if to.encryption.is_none() && !to.null_data {
            return Ok(None);
        }
        let mut first = Some(to.connect().await?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let traffic = Traffic::new();
        let recorded = traffic.clone();
        let task = tokio::spawn(async move {
            // The client crate connects again if it closes a session and gets no reply.
            while let Ok(client) = accept_same_user(&listener).await {
                let server = match first.take() {
                    Some(server) => Ok(server),
                    None => to.connect().await,
                };
                if let Ok(server) = server {
                    // Both ends see an error as the end of their connection.
                    let _ = to.relay(client, server, &recorded).await;
                }
            }
        });
        Ok(Some(Tunnel { address, traffic, task: task.abort_handle() }))
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Accepts the next connection from this process's user. Other users must not use its certificate.
async fn accept_same_user(listener: &TcpListener) -> io::Result<TcpStream> {
    let own = rustix::process::geteuid().as_raw();
    loop {
        let (stream, peer) = listener.accept().await?;
        if super::socket_owner::of(peer, listener.local_addr()?).await? == Some(own) {
            stream.set_nodelay(true)?;
            return Ok(stream);
        }
    }
}
