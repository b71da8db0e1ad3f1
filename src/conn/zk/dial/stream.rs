//! Opens a TCP or TLS connection to one address, without speaking ZooKeeper's protocol.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::probe::Candidate;
use super::tls::Encryption;

/// A connection to a server, encrypted or not.
pub trait ServerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ServerStream for S {}

pub(super) async fn connect(
    server: Candidate,
    encryption: Option<Encryption>,
) -> io::Result<Box<dyn ServerStream>> {
    let stream = TcpStream::connect(server.address).await?;
    stream.set_nodelay(true)?;
    Ok(match encryption {
        Some(encryption) => Box::new(encryption.handshake(&server.host, stream).await?),
        None => Box::new(stream),
    })
}
