//! TLS on listening ports: loads and reloads the certificates, and does the handshakes.

use std::io;
use std::io::Write as _;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{Error as TlsError, ServerConfig};
use tokio_rustls::server::TlsStream;
use tracing::{Level, info};
use zkcells::internal::telemetry;
use zkcells::{Error, ErrorKind, StorePassword, Tls};
use zkcells_os::files::Stamp;
use zkcells_tls::{self as tls, Unlock};

use super::log::{ClientLog, Warnings};
use super::stream::{ClientStream, Service};
use crate::socket::{HANDSHAKE_TIMEOUT, Socket};

/// How often the files are checked for changes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The first byte that a TLS client sends.
const HANDSHAKE_RECORD: u8 = 22;

/// The fatal alert `unexpected_message`. It tells `ZkConn` that the port expects TLS.
const ALERT: &[u8] = &[21, 3, 3, 0, 2, 2, 10];

const USE_HTTPS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\nContent-Length: 36\r\n\r\nThis port expects TLS. Use https://\n";

/// A connection after its handshake. Its writes leave only with a flush.
///
/// Each ZooKeeper frame ends a TLS record, as on a real server. Kazoo waits for its socket after each frame, so it
/// would see a second frame in the same record only at its next ping.
pub struct Encrypted {
    stream: TlsStream<TcpStream>,
    service: Service,
    /// How many bytes of the current frame are not written yet.
    rest_of_frame: usize,
    tls: Arc<ListenerTls>,
    /// The number of reloads when the client's certificate was last checked.
    checked_at: u64,
    accepted: UnixTime,
}

impl Encrypted {
    /// Fails if a reload has removed the client's CA. A certificate that has expired since the handshake still passes.
    fn check_trust(&mut self) -> io::Result<()> {
        let reloads = self.tls.reloads.load(Ordering::Acquire);
        if reloads != self.checked_at
            && let Some([cert, chain @ ..]) = self.stream.get_ref().1.peer_certificates()
        {
            let verifier = self.tls.loaded.lock().verifier.clone();
            let verified = verifier.verify_client_cert(cert, chain, self.accepted);
            verified.map_err(|err| io::Error::new(io::ErrorKind::ConnectionAborted, err))?;
        }
        self.checked_at = reloads;
        Ok(())
    }
}

/// Returns the connection below `encrypted`.
pub(crate) fn tcp_of(encrypted: &Encrypted) -> &TcpStream {
    encrypted.stream.get_ref().0
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_trust()?;
        Pin::new(&mut self.stream).poll_read(cx, to)
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_trust()?;
        if self.service != Service::ZooKeeper {
            return Pin::new(&mut self.stream).poll_write(cx, bytes);
        }
        // An empty buffer takes at least one byte.
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        let mut rest = bytes;
        while !rest.is_empty() {
            if self.rest_of_frame == 0 {
                // The text of a four-letter command looks like the start of one huge frame.
                let length = rest.first_chunk().map_or(0, |head| u32::from_be_bytes(*head));
                self.rest_of_frame = (length as usize).saturating_add(4);
            }
            let frame = rest.get(..self.rest_of_frame).unwrap_or(rest);
            // Each write makes its own records. They stay in the buffer, so one system call sends many.
            let taken = self.stream.get_mut().1.writer().write(frame)?;
            self.rest_of_frame -= taken;
            rest = rest.split_at(taken).1;
            if taken < frame.len() {
                break;
            }
        }
        Poll::Ready(Ok(bytes.len() - rest.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The certificates of a server or gateway.
pub struct ListenerTls {
    settings: Tls,
    loaded: Mutex<LoadedTls>,
    /// How often `loaded` was replaced.
    reloads: AtomicU64,
    log: Arc<ClientLog>,
}

/// What the files contained when they were last usable.
struct LoadedTls {
    /// Demands a client certificate if there is a CA for them.
    clients: TlsAcceptor,
    /// The check of `clients`.
    verifier: Arc<dyn ClientCertVerifier>,
    monitoring: TlsAcceptor,
    /// When the gateway's certificate expires, in seconds since 1970.
    expiry: u64,
    stamps: Vec<Option<Stamp>>,
}

impl ListenerTls {
    /// Reads the files. It blocks.
    pub fn load(settings: &Tls, log: Arc<ClientLog>) -> Result<Self, Error> {
        let loaded = Mutex::new(load(settings).map_err(config_error)?);
        Ok(ListenerTls { settings: settings.clone(), loaded, reloads: AtomicU64::new(0), log })
    }

    /// Reads the files again. After an error, the old certificates stay in use. It blocks.
    pub fn reload(&self) -> Result<(), Error> {
        let loaded = load(&self.settings)
            .map_err(|why| config_error(format!("{why}; the old certificates stay in use")))?;
        *self.loaded.lock() = loaded;
        self.reloads.fetch_add(1, Ordering::Release);
        telemetry::send(
            Level::INFO,
            || info!(target: "zkcells::gateway", "reloaded the TLS certificates"),
        );
        Ok(())
    }

    /// Returns when the certificate in use expires, in seconds since 1970.
    pub fn expiry(&self) -> u64 {
        self.loaded.lock().expiry
    }

    /// Reloads the files whenever they differ from those in use, until the task is aborted.
    pub async fn watch(self: Arc<Self>) {
        let warnings = Warnings::default();
        loop {
            sleep(WATCH_INTERVAL).await;
            let this = self.clone();
            let reloaded = spawn_blocking(move || {
                let found = stamps(&this.settings);
                let is_current = found == this.loaded.lock().stamps;
                if is_current { Ok(()) } else { this.reload() }
            });
            if let Ok(Err(err)) = reloaded.await {
                warnings.emit(err.to_string());
            }
        }
    }

    /// Returns a stream that does the handshake at its first use, so that no accept loop waits for it.
    pub(crate) fn accept(
        self: Arc<Self>,
        stream: TcpStream,
        client: SocketAddr,
        service: Service,
    ) -> ClientStream {
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.clone().handshake(stream, service));
        ClientStream::Handshaking(Box::pin(async move {
            let late = || Err(format!("it did not finish within {HANDSHAKE_TIMEOUT:?}"));
            let outcome = handshake.await.unwrap_or_else(|_| late());
            if let Err(why) = &outcome {
                self.log.refused_connection(client, format!("TLS handshake: {why}"));
            }
            outcome.ok().flatten().ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
        }))
    }

    /// Returns `None` if the client left without a byte, as health checks of load balancers do.
    async fn handshake(
        self: Arc<Self>,
        stream: TcpStream,
        service: Service,
    ) -> Result<Option<Encrypted>, String> {
        let mut first = [0];
        if stream.peek(&mut first).await.unwrap_or_default() == 0 {
            return Ok(None);
        }
        // In this order, a reload during the handshake causes another check.
        let checked_at = self.reloads.load(Ordering::Acquire);
        let acceptor = match service {
            Service::ZooKeeper | Service::Http => self.loaded.lock().clients.clone(),
            Service::Monitoring => self.loaded.lock().monitoring.clone(),
        };
        // rustls would wait for a fifth byte after a four-letter command.
        let (why, reply, mut stream) = if first == [HANDSHAKE_RECORD] {
            match acceptor.accept(stream).into_fallible().await {
                Ok(stream) => {
                    let accepted = UnixTime::now();
                    return Ok(Some(Encrypted {
                        stream,
                        service,
                        rest_of_frame: 0,
                        tls: self,
                        checked_at,
                        accepted,
                    }));
                }
                Err((err, stream)) => (self.explain(&err), &[][..], stream),
            }
        } else {
            let reply = if service == Service::ZooKeeper { ALERT } else { USE_HTTPS };
            ("it does not use TLS".into(), reply, stream)
        };
        // A reset could destroy the alert, which tells the client why.
        if stream.write_all(reply).await.is_ok() {
            Socket::new(stream).close().await;
        }
        Err(why)
    }

    fn explain(&self, err: &io::Error) -> String {
        let ca = || self.settings.ca.as_ref().map(|ca| format!("in {}", ca.display()));
        match err.get_ref().and_then(|err| err.downcast_ref::<TlsError>()) {
            None => "it closed the connection; does it trust the gateway's certificate?".into(),
            Some(TlsError::NoCertificatesPresented) => {
                format!("it sent no client certificate of a CA {}", ca().unwrap_or_default())
            }
            Some(TlsError::InvalidCertificate(why)) => {
                tls::explain_certificate(why, &ca().unwrap_or_default())
            }
            Some(TlsError::AlertReceived(alert)) => {
                let alert = tls::describe_alert(*alert);
                format!("it sent the alert \"{alert}\"; does it trust the gateway's certificate?")
            }
            Some(TlsError::PeerIncompatible(_)) => tls::INCOMPATIBLE.into(),
            Some(_) => "it does not follow the TLS protocol".into(),
        }
    }
}

fn config_error(why: String) -> Error {
    Error::new("load", "TLS certificates", ErrorKind::Config).with_detail(why)
}

/// Returns values that change with the files, also if a symbolic link changes, as in a Kubernetes secret.
fn stamps(settings: &Tls) -> Vec<Option<Stamp>> {
    let passwords = [&settings.password, &settings.ca_password].map(|password| match password {
        Some(StorePassword::File(file)) => Some(file),
        _ => None,
    });
    let files = [&settings.cert, &settings.key, &settings.ca].map(Option::as_ref);
    files.into_iter().chain(passwords).flatten().map(|file| Stamp::of(file)).collect()
}

fn load(settings: &Tls) -> Result<LoadedTls, String> {
    // First, so that a change during the reads causes another reload.
    let stamps = stamps(settings);
    let cert = settings.cert.as_deref().ok_or("the gateway needs a certificate to accept TLS")?;
    let (provider, versions) = tls::algorithms(&settings.protocols, &settings.cipher_suites);
    let password = settings.password.as_ref().map(|it| it as _);
    let unlock = Unlock { password, setting: "--listen-password-file" };
    let identity = tls::read_identity(cert, settings.key.as_deref(), unlock, &provider)?;
    let expiry = identity.cert.first().map_or(Ok(0), tls::check_own_certificate);
    let expiry = expiry
        .map_err(|why| format!("{}: {}", cert.display(), tls::explain_certificate(&why, "")))?;
    let identity = Arc::new(SingleCertAndKey::from(identity));
    let acceptor = |verifier: Arc<dyn ClientCertVerifier>| {
        let mut config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&versions)
            .map_err(|_| tls::NO_ALGORITHMS)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(identity.clone());
        // A resumed TLS session would skip the check of the client's certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok::<_, String>(TlsAcceptor::from(Arc::new(config)))
    };
    let monitoring = acceptor(Arc::new(NoClientAuth))?;
    let verifier: Arc<dyn ClientCertVerifier> = match &settings.ca {
        None => Arc::new(NoClientAuth),
        Some(ca) => {
            let setting = "--client-ca-password-file";
            let password = settings.ca_password.as_ref().map(|it| it as _);
            let unlock = Unlock { password, setting };
            tls::read_trust_store(ca, unlock, &provider)?
        }
    };
    Ok(LoadedTls { clients: acceptor(verifier.clone())?, verifier, monitoring, expiry, stamps })
}
