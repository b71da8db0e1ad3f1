//! Bounds the number and the idle time of HTTP connections, so that they cannot use up the file descriptors of links.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep};
use zkcells_test_server::internal::socket;
use zkcells_test_server::internal::{ClientLog, ClientStream, Service};

use super::site::Site;
use crate::proxy_protocol;

/// How long a connection may go without output: longer than the usual scrape interval. Event
/// streams send a comment every 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The same for the metrics port, whose few connections must soon be free for probes.
const MONITORING_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// How many connections a metrics port may have. They are among the file descriptors that clients cannot take.
const MAX_MONITORING_CONNECTIONS: usize = 32;

/// The addresses behind an HTTP connection. They differ only with the PROXY protocol.
#[derive(Clone, Copy, Debug)]
pub(super) struct Addresses {
    /// The other end of the socket. Only this address can be a trusted proxy.
    pub(super) peer: SocketAddr,
    /// The address for limits and logs.
    pub(super) client: SocketAddr,
}

impl Addresses {
    pub(super) fn direct(peer: SocketAddr) -> Self {
        Addresses { peer, client: peer }
    }
}

/// A socket that counts against the limit of its port.
struct Accepted {
    stream: TcpStream,
    addresses: Addresses,
    file: Option<OwnedSemaphorePermit>,
}

impl Accepted {
    /// Takes the client's address from the PROXY protocol header. Returns `None` without a valid header.
    async fn read_proxy_header(mut self, log: Arc<ClientLog>) -> Option<Self> {
        let peer = self.addresses.peer;
        self.addresses.client = proxy_protocol::read_client(&mut self.stream, peer, &log).await?;
        Some(self)
    }
}

pub(super) struct Bounded {
    listener: TcpListener,
    files: Arc<Semaphore>,
    site: Arc<Site>,
    service: Service,
    /// The connections whose PROXY protocol header has not arrived yet.
    awaiting_header: JoinSet<Option<Accepted>>,
}

impl Bounded {
    pub(super) fn new(listener: TcpListener, site: Arc<Site>, service: Service) -> Self {
        // Probes must get through while the HTTP port is full.
        let files = match service {
            Service::Monitoring => Arc::new(Semaphore::new(MAX_MONITORING_CONNECTIONS)),
            Service::ZooKeeper | Service::Http => site.resources.files.clone(),
        };
        Bounded { listener, files, site, service, awaiting_header: JoinSet::new() }
    }

    fn requires_proxy_header(&self, peer: SocketAddr) -> bool {
        let sources = &self.site.resources.proxy_protocol_sources;
        self.service != Service::Monitoring && proxy_protocol::is_required(sources, peer.ip())
    }

    /// Waits for the next connection whose client is known.
    async fn next_client(&mut self) -> Accepted {
        loop {
            if self.files.available_permits() == 0 {
                self.site.warnings.emit("too many HTTP connections; new ones wait".into());
            }
            tokio::select! {
                accepted = accept_within(&self.listener, &self.files) => {
                    if !self.requires_proxy_header(accepted.addresses.peer) {
                        return accepted;
                    }
                    self.awaiting_header.spawn(accepted.read_proxy_header(self.site.resources.log.clone()));
                }
                Some(finished) = self.awaiting_header.join_next() => {
                    if let Ok(Some(accepted)) = finished {
                        return accepted;
                    }
                }
            }
        }
    }
}

/// Waits for one of `files`, and then for a connection. Cancel-safe.
async fn accept_within(listener: &TcpListener, files: &Arc<Semaphore>) -> Accepted {
    let file = files.clone().acquire_owned().await.ok();
    let (stream, peer) = socket::accept(listener).await;
    Accepted { stream, addresses: Addresses::direct(peer), file }
}

impl axum::serve::Listener for Bounded {
    type Io = HttpConnection;
    type Addr = Addresses;

    async fn accept(&mut self) -> (HttpConnection, Addresses) {
        let Accepted { stream, addresses, file } = self.next_client().await;
        let tls = self.site.resources.tls.as_ref();
        let stream = ClientStream::new(stream, addresses.client, tls, self.service);
        let idle_timeout = if self.service == Service::Monitoring {
            MONITORING_IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        (
            HttpConnection {
                stream,
                idle_timeout,
                idle: Box::pin(sleep(idle_timeout)),
                _file: file,
            },
            addresses,
        )
    }

    fn local_addr(&self) -> io::Result<Addresses> {
        self.listener.local_addr().map(Addresses::direct)
    }
}

/// A connection that fails when it is idle.
pub(super) struct HttpConnection {
    stream: ClientStream,
    idle_timeout: Duration,
    idle: Pin<Box<Sleep>>,
    _file: Option<OwnedSemaphorePermit>,
}

impl HttpConnection {
    fn or_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match self.idle.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => polled,
        }
    }
}

impl AsyncRead for HttpConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, to);
        self.or_timeout(cx, read)
    }
}

impl AsyncWrite for HttpConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        if written.is_ready() {
            let deadline = Instant::now() + self.idle_timeout;
            self.idle.as_mut().reset(deadline);
        }
        self.or_timeout(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
