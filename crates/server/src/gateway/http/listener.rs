//! Bounds the number and the idle time of HTTP connections, so that they cannot use up the file descriptors of links.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use crate::gateway::cell::GatewaySettings;
use crate::gateway::stream::{ClientStream, Service};
use crate::socket;

/// How long a connection may go without output: longer than the usual scrape interval. Event
/// streams send a comment every 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// How many connections a metrics port may have. They are among the file descriptors that clients cannot take.
const MAX_MONITORING_CONNECTIONS: usize = 32;

pub(super) struct Bounded {
    listener: TcpListener,
    files: Arc<Semaphore>,
    settings: Arc<GatewaySettings>,
    service: Service,
}

impl Bounded {
    pub(super) fn new(
        listener: TcpListener,
        settings: Arc<GatewaySettings>,
        service: Service,
    ) -> Self {
        // Probes must get through while the HTTP port is full.
        let files = match service {
            Service::Monitoring => Arc::new(Semaphore::new(MAX_MONITORING_CONNECTIONS)),
            Service::ZooKeeper | Service::Http => settings.http_files.clone(),
        };
        Bounded { listener, files, settings, service }
    }
}

impl axum::serve::Listener for Bounded {
    type Io = HttpConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (HttpConnection, SocketAddr) {
        if self.files.available_permits() == 0 {
            self.settings.warnings.emit("too many HTTP connections; new ones wait".into());
        }
        let _file = self.files.clone().acquire_owned().await.ok();
        let (stream, address) = socket::accept(&self.listener).await;
        let tls = self.settings.tls.as_ref();
        let stream = ClientStream::new(stream, address, tls, self.service);
        (HttpConnection { stream, idle: Box::pin(sleep(IDLE_TIMEOUT)), _file }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that fails when it is idle.
pub(super) struct HttpConnection {
    stream: ClientStream,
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
            self.idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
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
