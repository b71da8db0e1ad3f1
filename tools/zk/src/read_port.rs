//! `ReadPortAdvice`: names the cell port to use when a gateway's read port rejects a write.
//!
//! The *read port* of a gateway serves all cells, but rejects writes. A *cell port* serves one cell, and accepts them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::timeout;
use zkcells::conn::plumbing::{Reply, Request};
use zkcells::internal::servers::Servers;
use zkcells::{Cells, Conn, ConnExt as _, Error, ErrorKind, Hosts, Pending, Tls, ZkPath};
use zkcells_wire::rules::is_gateway_session;

/// How long a gateway may take to list its cell ports.
const CONF_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum size of that list, in bytes.
const MAX_CONF: u64 = 1 << 20;

/// A connection to `hosts` that adds advice to the error of a write, if they are read ports.
pub(super) struct ReadPortAdvice(Arc<Shared>);

struct Shared {
    inner: Arc<dyn Conn>,
    hosts: Hosts,
    tls: Option<Tls>,
    conf: OnceCell<Option<GatewayConf>>,
}

/// The name of a gateway's machine, and its reply to `conf`.
struct GatewayConf {
    machine: String,
    conf: String,
}

impl ReadPortAdvice {
    pub(super) fn new(inner: Arc<dyn Conn>, hosts: Hosts, tls: Option<Tls>) -> Self {
        ReadPortAdvice(Arc::new(Shared { inner, hosts, tls, conf: OnceCell::new() }))
    }
}

impl Conn for ReadPortAdvice {
    fn call(&self, request: Request) -> Pending<Reply> {
        if !request.op.is_write() {
            return self.0.inner.call(request);
        }
        let shared = self.0.clone();
        let path = request.path.clone();
        let reply = shared.inner.call(request);
        Pending::new(async move {
            match reply.await {
                Err(err) if err.kind() == ErrorKind::ReadOnly => {
                    Err(shared.explain(err, &path).await)
                }
                reply => reply,
            }
        })
    }

    fn close(&self) -> Pending<()> {
        self.0.inner.close()
    }
}

impl Shared {
    async fn explain(&self, err: Error, path: &ZkPath) -> Error {
        let session = self.inner.session(path).await;
        if !session.is_ok_and(|session| is_gateway_session(session.id())) {
            return err;
        }
        let advice = self.advice(path).await.unwrap_or_else(|| "to write, use a cell port".into());
        err.with_detail(format!("this is a gateway's read port; {advice}"))
    }

    /// Returns where to write `path`. `None` if its cell or the gateway's ports are unknown.
    async fn advice(&self, path: &ZkPath) -> Option<String> {
        // Only the gateway knows its local cell.
        let path = self.hosts.on_servers(path);
        let cell = Cells::cell_of(&path).ok().filter(|it| !it.is_local())?;
        let GatewayConf { machine, conf } =
            self.conf.get_or_init(|| self.read_conf()).await.as_ref()?;
        let key = format!("cellPort.{cell}=");
        Some(match conf.lines().find_map(|line| line.strip_prefix(&key)?.parse::<u16>().ok()) {
            Some(port) => {
                format!(
                    "to write to {cell}, use --server {machine}:{port}, and leave out /zk/{cell} in paths"
                )
            }
            None => format!("{cell} has no cell port there, so write to it without the gateway"),
        })
    }

    async fn read_conf(&self) -> Option<GatewayConf> {
        let servers = Servers::new(&self.hosts, self.tls.clone()).list(CONF_TIMEOUT).await.ok()?;
        for server in servers.into_iter().filter_map(|(_, server)| server.ok()) {
            // A gateway that does not serve replies with a sentence.
            if let Ok(Ok(conf)) = timeout(CONF_TIMEOUT, server.ask("conf", MAX_CONF)).await
                && conf.contains('=')
            {
                let machine = server.host().rsplit_once(':')?.0.into();
                return Some(GatewayConf { machine, conf });
            }
        }
        None
    }
}

impl fmt::Display for ReadPortAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.inner, f)
    }
}

impl fmt::Debug for ReadPortAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.inner, f)
    }
}
