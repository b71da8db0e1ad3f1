//! TLS termination in front of a test server, because a `FaultProxy` does not speak TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};
use zkcells::{SessionOptions, Tls, ZkConn};
use zkcells_test_server::Server;

use super::secured::Authority;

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

/// An in-memory server behind TLS, and a client that has not connected yet.
pub struct TlsSite {
    pub server: Server,
    pub authority: Authority,
    pub address: SocketAddr,
    pub conn: Arc<ZkConn>,
}

impl TlsSite {
    pub async fn start() -> TlsSite {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let authority = Authority::new();
        authority.issue("server", &["127.0.0.1"], 2100);
        let certificate = CertificateDer::from_pem_file(authority.file("server.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(authority.file("server.key")).unwrap();
        #[expect(deprecated, reason = "the client uses this provider, too")]
        let provider = Arc::new(crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key);
        let address = tls_front(server.address(), config.unwrap()).await;
        let tls = Tls::default().with_ca(authority.file("ca.pem"));
        let conn = ZkConn::new(&address.to_string(), SessionOptions::default().with_tls(tls));
        TlsSite { server, authority, address, conn: Arc::new(conn.unwrap()) }
    }

    /// Renames a file in the certificate authority's directory.
    pub fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.authority.file(from), self.authority.file(to)).unwrap();
    }
}
