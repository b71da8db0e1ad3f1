//! A server with a TLS port, and clients for it and for a gateway with the same certificate.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;

use tokio::runtime::Runtime;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto};
use zkcells_testkit::servers::Ensemble;

use super::load::{Failure, handshake, reply};

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

pub(crate) struct TlsSite {
    pub(crate) ensemble: Ensemble,
    /// The server's TLS port.
    pub(crate) address: String,
    /// A PEM file with the certificate and its key.
    pub(crate) key_store: String,
    config: Arc<ClientConfig>,
    _runtime: Runtime,
}

impl TlsSite {
    pub(crate) fn start() -> Result<TlsSite, Failure> {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_string()])?;
        let key_store = format!("{}/bench-gateway.pem", env!("CARGO_TARGET_TMPDIR"));
        let mut file = std::fs::File::options();
        let mut file = file.write(true).create(true).truncate(true).mode(0o600).open(&key_store)?;
        write!(file, "{}{}", made.signing_key.serialize_pem(), made.cert.pem())?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let settings = format!(
            "secureClientPort={}\nsecureClientPortAddress=127.0.0.1\n\
             ssl.keyStore.location={key_store}\nssl.keyStore.type=PEM\nssl.clientAuth=none\n",
            address.port()
        );
        // Test servers use only Java's quick compiler, which would slow down their cryptography.
        let netty = "-XX:TieredStopAtLevel=4 \
            -Dzookeeper.serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory";
        let runtime = Runtime::new()?;
        let ensemble = runtime.block_on(Ensemble::start_with(1, netty, &settings))?;
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone())?;
        #[expect(deprecated, reason = "the gateway uses this provider, too")]
        let provider = Arc::new(crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let address = address.to_string();
        let config = Arc::new(config);
        Ok(TlsSite { ensemble, address, key_store, config, _runtime: runtime })
    }

    /// Returns a function that opens a session at `address`.
    pub(crate) fn client(&self, address: &str) -> impl Fn() -> Result<TlsStream, Failure> + use<> {
        let config = self.config.clone();
        let address = address.to_string();
        move || {
            let address: SocketAddr = address.parse()?;
            let socket = TcpStream::connect(address)?;
            socket.set_nodelay(true)?;
            let connection = ClientConnection::new(config.clone(), address.ip().into())?;
            let mut stream = StreamOwned::new(connection, socket);
            stream.write_all(&handshake(0, 0, &[0; 16]))?;
            reply(&mut stream)?;
            Ok(stream)
        }
    }
}
