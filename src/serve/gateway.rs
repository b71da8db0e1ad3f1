//! The gateway: a caching ZooKeeper proxy that shows all cells to any client as `/zk/<cell>/…`.
//!
//! Clients with the same credentials share their sessions with each cell. Their reads are answered by a
//! [`CachedConn`](crate::CachedConn), and a recursive watch of each cell feeds the watches of all clients.
//! When a client first creates an ephemeral node in a cell, it gets a dedicated session there. All its later
//! writes to that cell use this session, so they fail once its ephemeral nodes are gone.
//!
//! The gateway does not keep ZooKeeper's guarantees for order, events and sessions.
//! [`promises`](crate::promises) lists the known differences.

mod client;
mod events;
mod exclusive;
mod handover;
mod http;
mod options;
mod port;
mod requests;
mod rights;
mod top;
mod translate;
mod upstream;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::Duration;

use tokio::net::{TcpListener, ToSocketAddrs};
use tokio::runtime::Handle;
use tokio::sync::broadcast;
use tokio::task::AbortHandle;

use self::client::{Client, Link};
#[cfg(feature = "dns")]
pub(super) use self::handover::listen;
pub use self::options::GatewayOptions;
use self::port::Port;
use self::translate::Prefix;
use self::upstream::{Credentials, Upstream};
use super::{Limits, Shared, connection, listen_error};
use crate::cells::Cells;
use crate::conn::cached::{CacheOptions, Notification};
use crate::conn::{Conn as _, Pending};
use crate::deadline::{Deadline, wall_clock};
use crate::error::Error;
use crate::path::{CellName, ZkPath};
use crate::watch::EventKind;
use crate::wire::outbox::End;

/// A running gateway. Dropping it closes all connections, and ends the sessions of its clients.
///
/// It is experimental, and not safe for locks: see the [known differences](crate::promises#clients-of-a-gateway)
/// from ZooKeeper.
///
/// Clients can watch nodes only in cells with ZooKeeper 3.6 or later. Null data arrives as empty data, in
/// both directions.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::serve::Gateway;
/// use zkcells::{Cells, ConnExt, SessionOptions, ZkConn};
/// let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?;
/// let gateway = Gateway::to(cells).bind("127.0.0.1:0").await?;
/// let conn = ZkConn::connect(&gateway.address().to_string(), SessionOptions::default()).await?;
/// assert_eq!(conn.children("/zk").await?.names, ["nyc", "sjc"]);
/// # Ok(()) }
/// ```
#[must_use = "dropping it ends the server"]
#[doc(alias = "zkocc")]
#[doc(alias = "ZkReader")]
pub struct Gateway {
    address: SocketAddr,
    core: Arc<Core>,
    /// The client ports, each with the subtree that it serves as `/`.
    ports: Vec<(Prefix, SocketAddr)>,
    http: Option<SocketAddr>,
    /// The tasks that accept ZooKeeper and HTTP connections.
    accepting: Vec<AbortHandle>,
    /// The tasks that accept connections forwarded by a successor process during a handover.
    handover_tasks: Vec<AbortHandle>,
    ticking: AbortHandle,
}

/// The gateway state shared by all ports: configuration, client sessions and upstream connections.
struct Core {
    options: GatewayOptions,
    cells: RwLock<Cells>,
    runtime: Handle,
    started: Deadline,
    clients: RwLock<HashMap<i64, Arc<Client>>>,
    /// The shared upstream connections, keyed by credentials and pool index.
    upstreams: Mutex<HashMap<(Credentials, u64), PooledUpstream>>,
    /// Maps the id of each dedicated upstream session to the session id of its client.
    owners: RwLock<HashMap<i64, i64>>,
    connections: AtomicU64,
    received: AtomicU64,
    /// Broadcasts changed paths to the `/v1/changes` streams of [`http`].
    changes: broadcast::Sender<ZkPath>,
    this: Weak<Core>,
}

/// An upstream connection and the time of its last use.
struct PooledUpstream {
    upstream: Arc<Upstream>,
    last_used: Deadline,
}

/// How many sessions with each cell the clients without credentials share.
///
/// A server answers the requests of one session in sequence, so several sessions double the throughput.
const ANONYMOUS_SESSIONS: u64 = 8;

/// How long sessions with cells stay open without a client.
const UPSTREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How many changed paths are buffered for a slow HTTP stream. With more, its subtree counts as changed.
const MAX_BUFFERED_CHANGES: usize = 1024;

/// The zxid bit that marks a client with ephemeral nodes. Clients send their last zxid on reconnect.
const HAS_EPHEMERALS: i64 = 1;

impl Gateway {
    /// A gateway to `cells`.
    pub fn to(cells: Cells) -> GatewayOptions {
        let cache = CacheOptions::default().with_max_stale(Duration::from_secs(600));
        GatewayOptions {
            cells,
            cache,
            limits: Limits::default(),
            version: [3, 9, 5],
            max_watches: 1_000_000,
            tick: Duration::from_secs(2),
            root: None,
            allows_http_writes: false,
            allowed_hosts: Vec::new(),
            predecessor: None,
        }
    }

    /// Returns the address at which the gateway listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Listens at another address, where clients see only the nodes of `cell`, with `/` as its root. For
    /// clients without a chroot. Returns the address.
    ///
    /// # Errors
    ///
    /// `UnknownCell`, or `Input` if the address cannot be used.
    pub async fn bind_cell(
        &mut self,
        cell: &CellName,
        address: impl ToSocketAddrs,
    ) -> Result<SocketAddr, Error> {
        self.core.cells().cell(cell)?;
        self.listen(address, Prefix(Cells::path_of(cell).as_str().into())).await
    }

    /// Answers HTTP requests at `address`. Returns the address.
    ///
    /// | request | reply |
    /// |---|---|
    /// | `GET /` | a page that shows the cells, their nodes, and who holds each lock |
    /// | `GET /v1/cells` | the cells, and whether they are reachable |
    /// | `GET /v1/zk/nyc/path` | a node with its children; with `?list=100` also the stats of that many |
    /// | `POST /v1/get` with `{"paths": […]}` | up to 1,000 nodes; status 413 if the reply would exceed 16 MiB |
    /// | `GET /v1/who/nyc/path` | holders and waiters of locks and elections, members of barriers, ranges of shard locks, in the first 1,000 nodes of the subtree |
    /// | `GET /v1/watch?pattern=/zk/*/vt/*` | the matching nodes, and then each change, as server-sent events |
    /// | `GET /v1/changes?path=/zk/nyc` | the paths that change below this one, as server-sent events |
    /// | `GET /metrics`, `/healthz`, `/readyz` | for Prometheus and for supervisors |
    ///
    /// Replies contain what a client without credentials may read. The `Host` of a request must be
    /// [allowed](GatewayOptions::with_allowed_host), except for `/healthz` and `/readyz`.
    ///
    /// In a reply of `/v1/get`, no node is older than a node of the same cell before it. The reply is not a
    /// snapshot: a write may fall between two nodes. Reads come from a [`CachedConn`](crate::CachedConn), and
    /// have its [limits](crate::CachedConn#limits).
    ///
    /// With [`with_http_writes`](GatewayOptions::with_http_writes), `PUT /v1/zk/nyc/path` creates a node
    /// with the body as its data, or sets the data with `?version=3`, and `DELETE` deletes a node. With
    /// `&czxid=7`, both first check that the node was not deleted and created again. That check and the write
    /// are two requests, because ZooKeeper cannot combine them.
    ///
    /// `metrics` returns the metrics of this process for `/metrics`, in the format of Prometheus.
    ///
    /// # Errors
    ///
    /// `Input` if the address cannot be used.
    pub async fn http(
        &mut self,
        address: impl ToSocketAddrs,
        metrics: impl Fn() -> String + Send + Sync + 'static,
    ) -> Result<SocketAddr, Error> {
        let port = self.core.options.predecessor.as_ref().map(|before| before.http);
        let (listener, address) = handover::listen(address, port).await.map_err(listen_error)?;
        let serving = http::serve(listener, self.core.clone(), Arc::new(metrics));
        self.accepting.push(tokio::spawn(serving).abort_handle());
        self.http = Some(address);
        Ok(address)
    }

    /// Reads the configuration again. Unchanged cells keep their sessions.
    ///
    /// # Errors
    ///
    /// `Config`. The old configuration stays.
    pub fn reload(&self) -> Result<(), Error> {
        self.core.replace_cells(self.core.cells().reload()?);
        Ok(())
    }

    async fn listen(
        &mut self,
        address: impl ToSocketAddrs,
        prefix: Prefix,
    ) -> Result<SocketAddr, Error> {
        let before = self.core.options.predecessor.as_ref();
        let before = before.map(|before| before.ports.get(self.ports.len()).copied());
        let port = before.map(|entry| entry.map(|entry| entry.0));
        let (listener, address) = handover::listen(address, port).await.map_err(listen_error)?;
        self.ports.push((prefix.clone(), address));
        let previous_owner = before.flatten().map(|entry| entry.1);
        let core = self.core.clone();
        let accepting =
            self.accept(listener, Port { core, prefix, previous_owner, is_handover: false });
        self.accepting.push(accepting);
        Ok(address)
    }

    fn accept(&self, listener: TcpListener, port: Port) -> AbortHandle {
        let shared = Arc::new(Shared {
            limits: port.core.options.limits,
            backend: Box::new(port),
            open: AtomicUsize::new(0),
            delay: AtomicU64::new(0),
        });
        tokio::spawn(connection::accept(listener, shared)).abort_handle()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.accepting.iter().chain(&self.handover_tasks).for_each(AbortHandle::abort);
        self.ticking.abort();
        self.core.clients().values().for_each(|client| client.cut());
    }
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Core {
    fn cells(&self) -> Cells {
        self.cells.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn clients(&self) -> std::sync::RwLockReadGuard<'_, HashMap<i64, Arc<Client>>> {
        self.clients.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self, id: i64) -> Option<Arc<Client>> {
        self.clients().get(&id).cloned()
    }

    fn upstreams(&self) -> MutexGuard<'_, HashMap<(Credentials, u64), PooledUpstream>> {
        self.upstreams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Milliseconds since the start.
    fn now(&self) -> u64 {
        self.started.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Returns a synthetic zxid for replies. It comes from the wall clock, so it also grows across restarts.
    fn zxid(&self, has_ephemerals: bool) -> i64 {
        let millis = i64::try_from(wall_clock().as_millis()).unwrap_or_default();
        (millis << 20) | if has_ephemerals { HAS_EPHEMERALS } else { 0 }
    }

    /// Returns the shared upstream connection for a client with `credentials`. Opens it if there is none.
    fn upstream(&self, credentials: &Credentials, client: i64) -> Arc<Upstream> {
        // Clients with credentials are few, and each set of them has sessions of its own.
        let sessions = if credentials.is_empty() { ANONYMOUS_SESSIONS } else { 1 };
        let key = (credentials.clone(), client.unsigned_abs() % sessions);
        let mut upstreams = self.upstreams();
        if let Some(pooled) = upstreams.get_mut(&key) {
            pooled.last_used = Deadline::now();
            return pooled.upstream.clone();
        }
        let mut cache = self.options.cache.clone();
        cache.max_bytes /= sessions;
        if !credentials.is_empty() {
            // Rights may be taken away while a cell is unreachable.
            cache.max_stale = Duration::ZERO;
        }
        let upstream = Arc::new_cyclic(|upstream: &Weak<Upstream>| {
            let (core, upstream) = (self.this.clone(), upstream.clone());
            let listener = Box::new(move |notification: Notification<'_>| {
                if let (Some(core), Some(upstream)) = (core.upgrade(), upstream.upgrade()) {
                    match notification {
                        Notification::Changed(event) => core.on_change(&upstream, event),
                        Notification::Missed(root) => core.on_gap(&upstream, root),
                    }
                }
            });
            Upstream::new(self.cells(), credentials, cache, listener)
        });
        let pooled = PooledUpstream { upstream: upstream.clone(), last_used: Deadline::now() };
        upstreams.insert(key, pooled);
        upstream
    }

    fn replace_cells(&self, cells: Cells) {
        let before = std::mem::replace(
            &mut *self.cells.write().unwrap_or_else(PoisonError::into_inner),
            cells.clone(),
        );
        let upstreams: Vec<_> =
            self.upstreams().values().map(|pooled| pooled.upstream.clone()).collect();
        for upstream in &upstreams {
            upstream.uncached.replace(cells.clone());
            if let (true, Ok(top)) = (before.known() != cells.known(), ZkPath::new(Cells::PREFIX)) {
                self.fire(upstream, &top, EventKind::ChildrenChanged);
            }
        }
        let clients: Vec<_> = self.clients().values().cloned().collect();
        for dedicated in clients.iter().filter_map(|client| client.queue().dedicated.clone()) {
            dedicated.conn.replace(cells.clone());
        }
    }

    /// Expires the sessions whose timeout has passed, and drops upstream connections that no client uses.
    fn tick(&self) {
        let now = self.now();
        let is_silent = |client: &&Arc<Client>| {
            client.last_request.load(Ordering::Relaxed) + client.timeout.load(Ordering::Relaxed)
                < now
        };
        let silent: Vec<i64> =
            self.clients().values().filter(is_silent).map(|client| client.id).collect();
        silent.into_iter().for_each(|client| self.end_session(client, End::Now));
        // Keeps the removed upstreams until the lock is released.
        let mut unused = Vec::new();
        self.upstreams().retain(|_, pooled| {
            if Arc::strong_count(&pooled.upstream) > 1 {
                pooled.last_used = Deadline::now();
            }
            let is_used = pooled.last_used.elapsed() < UPSTREAM_IDLE_TIMEOUT;
            if !is_used {
                unused.push(pooled.upstream.clone());
            }
            is_used
        });
    }

    /// Ends the session of a client, with its ephemeral nodes.
    fn end_session(&self, id: i64, end: End) {
        let Some((link, closing)) = self.remove(id) else { return };
        if let Some(link) = link {
            link.out.end(end);
        }
        if let Some(closing) = closing {
            // A cell that does not answer ends the session by its timeout.
            self.runtime.spawn(async move { drop(closing.await) });
        }
    }

    /// Removes a client. Returns its connection and the pending close of its dedicated sessions.
    fn remove(&self, id: i64) -> Option<(Option<Link>, Option<Pending<()>>)> {
        let client = self.clients.write().unwrap_or_else(PoisonError::into_inner).remove(&id)?;
        let (upstream, dedicated) = {
            let queue = &mut *client.queue();
            queue.steps.clear();
            (queue.upstream.clone(), queue.dedicated.take())
        };
        upstream.remove_watches(id);
        let closing = dedicated.map(|dedicated| {
            let mut owners = self.owners.write().unwrap_or_else(PoisonError::into_inner);
            owners.retain(|_, client| *client != id);
            dedicated.conn.close()
        });
        let link = client.link().take();
        Some((link, closing))
    }
}
