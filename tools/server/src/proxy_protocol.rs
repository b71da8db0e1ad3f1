//! The PROXY protocol, versions 1 and 2: a load balancer sends the client's address before the client's first byte.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use proxy_header::{Error, ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use zkcells_test_server::internal::ClientLog;
use zkcells_test_server::internal::socket::HANDSHAKE_TIMEOUT;

/// The size limit of a header. An address needs at most 107 bytes; the rest is for the extensions of version 2.
const MAX_HEADER_BYTES: usize = 4096;

/// Why a connection has no usable header.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum HeaderError {
    #[error("it closed the connection without sending anything")]
    Empty,
    #[error("it closed the connection within its PROXY protocol header")]
    Truncated,
    #[error(
        "it sent no valid PROXY protocol header; enable that on the load balancer, or remove this address from \
         --proxy-protocol-from"
    )]
    Invalid,
    #[error("its PROXY protocol header is larger than {MAX_HEADER_BYTES} bytes")]
    TooLarge,
    #[error("it sent no complete PROXY protocol header within {HANDSHAKE_TIMEOUT:?}")]
    TimedOut,
}

/// Whether connections from `peer` must start with a header.
pub(crate) fn is_required(sources: &[IpNet], peer: IpAddr) -> bool {
    // A socket that listens on `::` reports IPv4 peers as `::ffff:10.0.0.1`.
    let peer = peer.to_canonical();
    sources.iter().any(|network| network.contains(&peer))
}

/// Reads the header of `peer`, and returns the client's address. That is `peer` if the header names no client.
///
/// Returns `None` if the connection must be closed, and logs the reason.
pub(crate) async fn read_client(
    stream: &mut TcpStream,
    peer: SocketAddr,
    log: &ClientLog,
) -> Option<SocketAddr> {
    match read_header_in_time(stream).await {
        Ok(client) => Some(client.unwrap_or(peer)),
        // TCP health checks do this.
        Err(HeaderError::Empty) => None,
        Err(why) => {
            log.refused_connection(peer, why.to_string());
            None
        }
    }
}

async fn read_header_in_time(stream: &mut TcpStream) -> Result<Option<SocketAddr>, HeaderError> {
    timeout(HANDSHAKE_TIMEOUT, read_header(stream)).await.unwrap_or(Err(HeaderError::TimedOut))
}

/// Reads a header, and returns its source address. All later bytes stay in the socket, where TLS expects them.
async fn read_header(stream: &mut TcpStream) -> Result<Option<SocketAddr>, HeaderError> {
    let mut buffer = vec![0; MAX_HEADER_BYTES];
    // Invariant: `consumed <= available <= buffer.len()`, and the header is longer than `consumed`.
    let mut consumed = 0;
    while consumed < MAX_HEADER_BYTES {
        let available = match stream.peek(&mut buffer[consumed..]).await {
            Ok(count @ 1..) => consumed + count,
            _ if consumed == 0 => return Err(HeaderError::Empty),
            _ => return Err(HeaderError::Truncated),
        };
        match ProxyHeader::parse(&buffer[..available], ParseConfig::default()) {
            Ok((header, length)) => {
                let client = header.proxied_address().map(|it| canonical(it.source));
                consume(stream, &mut buffer[consumed..length]).await?;
                return Ok(client);
            }
            // Otherwise the next `peek` would return the same bytes at once.
            Err(Error::BufferTooShort) => consume(stream, &mut buffer[consumed..available]).await?,
            Err(_) => return Err(HeaderError::Invalid),
        }
        consumed = available;
    }
    Err(HeaderError::TooLarge)
}

async fn consume(stream: &mut TcpStream, peeked: &mut [u8]) -> Result<(), HeaderError> {
    stream.read_exact(peeked).await.map_err(|_| HeaderError::Truncated)?;
    Ok(())
}

/// Returns an IPv4-mapped address as IPv4, so that a client has the same address behind all load balancers.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 4000 2181\r\n";
    const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

    /// Returns the load balancer's and the gateway's end of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let balancer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        balancer.set_nodelay(true).unwrap();
        (balancer, listener.accept().await.unwrap().0)
    }

    async fn read(bytes: &[u8]) -> Result<Option<SocketAddr>, HeaderError> {
        let (mut balancer, mut gateway) = connection().await;
        balancer.write_all(bytes).await.unwrap();
        drop(balancer);
        read_header(&mut gateway).await
    }

    #[tokio::test]
    async fn a_header_may_arrive_in_pieces_and_later_bytes_stay_unread() {
        // It has the same addresses as `V1`, and an extension.
        let v2_rest = b"\x21\x11\0\x10\xc0\0\x02\x01\xc0\0\x02\x02\x0f\xa0\x08\x85\x04\0\x01\0";
        for header in [V1.to_vec(), [V2_SIGNATURE, v2_rest].concat()] {
            for split in 1..header.len() {
                let (mut balancer, mut gateway) = connection().await;
                balancer.write_all(&header[..split]).await.unwrap();
                gateway.readable().await.unwrap();
                let client = {
                    let mut reading = pin!(read_header(&mut gateway));
                    assert!(reading.as_mut().now_or_never().is_none());
                    balancer.write_all(&[&header[split..], b"ruok"].concat()).await.unwrap();
                    reading.await
                };
                assert_eq!(client, Ok("192.0.2.1:4000".parse().ok()));
                drop(balancer);
                let mut rest = String::new();
                gateway.read_to_string(&mut rest).await.unwrap();
                assert_eq!(rest, "ruok");
            }
        }
    }

    #[tokio::test]
    async fn unknown_and_local_name_no_client() {
        assert_eq!(read(b"PROXY UNKNOWN\r\n").await, Ok(None));
        assert_eq!(read(&[V2_SIGNATURE, b"\x20\0\0\0"].concat()).await, Ok(None));
    }

    #[tokio::test]
    async fn bad_headers_are_distinguished() {
        assert_eq!(read(b"").await, Err(HeaderError::Empty));
        assert_eq!(read(&V1[..20]).await, Err(HeaderError::Truncated));
        assert_eq!(read(b"POST /v1/get HTTP/1.1\r\n").await, Err(HeaderError::Invalid));
        let large = [V2_SIGNATURE, b"\x21\x11\xff\xff", &[0; MAX_HEADER_BYTES]].concat();
        assert_eq!(read(&large).await, Err(HeaderError::TooLarge));
    }

    #[tokio::test]
    async fn a_silent_connection_times_out() {
        let (_balancer, mut gateway) = connection().await;
        tokio::time::pause();
        assert_eq!(read_header_in_time(&mut gateway).await, Err(HeaderError::TimedOut));
    }

    #[tokio::test]
    async fn ipv4_mapped_addresses_count_as_ipv4() {
        let sources = ["10.0.0.0/8".parse().unwrap()];
        assert!(is_required(&sources, "::ffff:10.0.0.1".parse().unwrap()));
        assert!(!is_required(&sources, "::ffff:11.0.0.1".parse().unwrap()));
        let header = b"PROXY TCP6 ::ffff:192.0.2.1 ::1 4000 2181\r\n";
        assert_eq!(read(header).await, Ok("192.0.2.1:4000".parse().ok()));
    }
}
