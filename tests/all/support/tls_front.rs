//! TLS termination in front of a test server, because a `FaultProxy` does not speak TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

/// Returns the address of a TLS port for the server at `plain`. It is open until the runtime shuts down.
pub async fn tls_front(plain: SocketAddr, config: ServerConfig) -> SocketAddr {
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(acceptor.clone(), client, plain));
        }
    });
    address
}

async fn serve(acceptor: TlsAcceptor, client: TcpStream, plain: SocketAddr) -> std::io::Result<()> {
    let mut client = acceptor.accept(client).await?;
    let mut server = TcpStream::connect(plain).await?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
