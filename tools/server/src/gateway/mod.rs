//! The gateway: a ZooKeeper proxy that relays frames, and lets the servers decide.
//!
//! `etc/docs/gateway.md` is the guide. `ports::read_port` explains the design, and states the rules to which the
//! comments here refer. A module imports only from those below it in this table.
//!
//! | module | question |
//! |---|---|
//! | `simulation` | Do the ports keep their promises under faults? |
//! | `reports` | What do `/readyz`, `/metrics` and `zk top` learn about the gateway? |
//! | `ports` | How is a connection served? |
//! | `state`, `password` | Who is connected, and is the gateway healthy? |
//! | `options`, `check` | Is it safe to serve these cells? |
//! | `upstream` | How is a cell reached? |
//! | `cache` | How do readers share one session with a cell? |
//! | `rate_limit` | Who must wait? |
//! | `xids` | Which xid does a request have on a link? |
//!
//! # Decisions
//!
//! **The gateway relays frames.** With typed calls, it would have to reimplement ZooKeeper's ordering, watches and
//! permissions.
//!
//! **The port for all cells is read-only.** If one session could write to several cells, a slow cell could cost a
//! client its lock in another, and a restore could give a lock two holders.
//!
//! **Clients see a cell's outage as a disconnect**, because Curator's and Kazoo's caches stay empty after an error
//! code.
//!
//! **A gateway that stops does not close the sessions of its cell ports.** A client assumes that it holds its lock
//! until its session timeout, so closing the session could give the lock two holders.
//!
//! **`--dns` and `--metrics` do not need `--insecure`.** Their clients cannot authenticate, so the flag would always be
//! set, which would disable the check for the other ports.

mod cache;
mod check;
mod options;
mod password;
mod ports;
mod rate_limit;
mod reports;
#[cfg(test)]
pub(crate) mod simulation;
mod state;
mod upstream;
mod xids;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{ToSocketAddrs, lookup_host};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::sleep;
use zkcells::{CellName, Cells, Error, ErrorKind, Moment};
use zkcells_test_server::internal::Service;
use zkcells_test_server::internal::socket::{self, listen_error};

pub use self::check::CellCheck;
pub use self::options::GatewayBuilder;
use self::ports::open_ports::{OpenPorts, PortNumbers};
use self::state::{CellPort, Core, PortKind};
use crate::web;
use crate::web::site::Site;

/// How long a new gateway waits for its cells before it accepts clients.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a shutdown waits for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a shutdown waits for the last lines of the audit log.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a start checks on the cells, and a shutdown on the clients.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often unused state is dropped.
const TIDY_INTERVAL: Duration = Duration::from_secs(5);

/// How often the login files are checked for changes.
const LOGIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A running gateway: a ZooKeeper proxy for clients in any language.
///
/// Its read port shows all cells as `/zk/<cell>/…`, and rejects writes. A [cell port](Self::bind_cell) shows one cell
/// as `/`, and behaves like its servers.
///
/// Any number of gateways can serve the same cells, and need no coordination. The guide `etc/docs/gateway.md` describes
/// how they differ from ZooKeeper, how they behave under faults, and their limits. Unlike `zk gateway`, this type does
/// not refuse to open a port beyond loopback without TLS or a login.
///
/// Dropping it closes all connections. Sessions and ephemeral nodes stay until their timeout, so clients can
/// resume them at another gateway.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_server::Gateway;
/// use zkcells::{Cells, ConnExt, SessionOptions, ZkConn};
/// let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?;
/// let gateway = Gateway::builder(cells).bind("127.0.0.1:0").await?;
/// let conn = ZkConn::connect(&gateway.address().to_string(), SessionOptions::default()).await?;
/// assert_eq!(conn.children("/zk").await?.names, ["nyc", "sjc"]);
/// # Ok(()) }
/// ```
///
/// # The library as a client
///
/// - On the read port, reads are not merged, and can exceed `max_read_bytes`, because that port has its own limits.
/// - A gateway hides its servers, so a lost write is not resent just because the server is standalone, or because its
///   session has never had an ephemeral node or a lock.
///
/// # Details that the guide omits
///
/// - If a cell is down, a non-sequential create on the read port fails like a read.
/// - `srvr` and `mntr` report the same states as `isro`, and `conf` lists the cell ports.
/// - Pages of other sites cannot write with a browser's stored password.
///
/// If a cell has several addresses, a cell port sends a `sync` through each server before it resumes a session. That
/// check takes five round trips without TLS, and a temporary unauthenticated session on each server, so concurrent
/// clients share it. A server that passes 100 ms after the others gets no resumed sessions. After a timeout, the check
/// is skipped for 3 s.
#[must_use = "dropping it stops the server"]
#[doc(alias = "zkocc")]
#[doc(alias = "ZkReader")]
pub struct Gateway {
    address: SocketAddr,
    core: Arc<Core>,
    site: Arc<Site>,
    runtime: Handle,
    ports: Mutex<OpenPorts>,
    /// The tasks that serve HTTP and tidy up.
    tasks: Vec<AbortHandle>,
}

impl Gateway {
    /// Returns the options for a gateway to `cells`.
    pub fn builder(cells: Cells) -> GatewayBuilder {
        GatewayBuilder::new(cells)
    }

    /// Starts everything but the port at `address`.
    async fn start(
        mut options: GatewayBuilder,
        address: SocketAddr,
        numbers: PortNumbers,
    ) -> Result<Gateway, Error> {
        if let Some(root) = &mut options.root {
            *root = options.cells.cell(root)?.name;
        }
        let core = Core::start(options)?;
        let site = site_of(&core).inspect_err(|_| core.stop())?;
        let tidied = core.clone();
        let tidied_site = site.clone();
        let tidy = async move {
            loop {
                sleep(TIDY_INTERVAL).await;
                tidied.tidy();
                tidied_site.close_if_idle();
            }
        };
        let runtime = Handle::current();
        let tasks = vec![tokio::spawn(tidy).abort_handle()];
        let ports = Mutex::new(OpenPorts::new(core.clone(), address.ip(), numbers));
        let mut gateway = Gateway { address, core: core.clone(), site, runtime, ports, tasks };
        if core.options.web.login.is_required() {
            let watch = watch_logins(core.clone(), gateway.site.clone());
            gateway.tasks.push(tokio::spawn(watch).abort_handle());
        }
        if let Some(tls) = core.tls.clone() {
            gateway.tasks.push(tokio::spawn(tls.watch()).abort_handle());
        }
        // A client that comes earlier would be refused, because no cell is up.
        wait_until(START_TIMEOUT, || core.upstreams().iter().all(|it| it.is_started())).await;
        gateway.ports.get_mut().configure(core.cells())?;
        Ok(gateway)
    }

    /// Returns the address that was given to [`bind`](GatewayBuilder::bind): normally the read port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the cells that have a cell port, and its address, in the order in which they were opened.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let json = r#"{"nyc": {"addrs": "memory:", "gateway_port": 2182}}"#;
    /// let cells = zkcells::Cells::builder().config_json(json).build()?;
    /// let gateway = zkcells_server::Gateway::builder(cells).bind("127.0.0.1:0").await?;
    /// assert_eq!(gateway.cell_ports()[0].0.as_str(), "nyc");
    /// # Ok(()) }
    /// ```
    pub fn cell_ports(&self) -> Vec<(CellName, SocketAddr)> {
        self.core.cell_ports.lock().iter().map(|port| (port.cell.clone(), port.address)).collect()
    }

    /// Opens a cell port at `address`, where `/` is the root of `cell`. Returns the address.
    ///
    /// A cell port relays each client's own session, so SASL works, and each client costs the cell a
    /// connection. It has no cache. Creating `/zk/<cell>` or `/zk/local` there fails with `BadArguments`.
    ///
    /// # Errors
    ///
    /// `UnknownCell`; `AddressInUse` or `Io` if the address cannot be used.
    pub async fn bind_cell(
        &mut self,
        cell: &CellName,
        address: impl ToSocketAddrs,
    ) -> Result<SocketAddr, Error> {
        let cells = self.core.cells();
        let cell = match cells.cell(cell) {
            // Its secret is unreadable. The port refuses clients until a reload can read it.
            Err(err) if err.kind() == ErrorKind::Config => cells.resolve(cell)?,
            config => config?.name,
        };
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        self.ports
            .get_mut()
            .serve_cell(listener, CellPort { cell, address, number: address.port() });
        Ok(address)
    }

    /// Serves the web UI and the HTTP API at `address`. Returns the address.
    ///
    /// `GET /` is the web UI, and `GET /v1/openapi.json` describes all requests: nodes, searches, change streams,
    /// the state of the cells, `/metrics`, `/healthz` and `/readyz`.
    ///
    /// Responses contain what an anonymous client may read, or a client with the digest credentials in the header
    /// `ZooKeeper-Digest`. The `Host` of a request must be
    /// [allowed](crate::WebOptions::allowed_hosts), except for `/healthz` and `/readyz`. The same holds for the
    /// [login](crate::LoginOptions), if there is one; a request without it gets status 401 or 403.
    ///
    /// In a reply of `/v1/get`, no node is older than a node of the same cell before it. The reply is not a
    /// snapshot: a write may fall between two nodes. Reads come from a [`CachedConn`](zkcells::CachedConn), and
    /// have its [limits](zkcells::CachedConn#limits).
    ///
    /// `metrics` returns the metrics of this process for `/metrics`, in Prometheus format.
    ///
    /// # Errors
    ///
    /// `AddressInUse` or `Io` if the address cannot be used.
    pub async fn bind_http(
        &mut self,
        address: impl ToSocketAddrs,
        metrics: impl Fn() -> String + Send + Sync + 'static,
    ) -> Result<SocketAddr, Error> {
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        let routes = web::routes(self.site.clone(), Arc::new(metrics));
        let serving = web::serve(listener, self.site.clone(), routes, Service::Http);
        self.tasks.push(tokio::spawn(serving).abort_handle());
        Ok(address)
    }

    /// Serves only `/metrics`, `/healthz` and `/readyz` at `address`. Returns the address.
    ///
    /// This port needs no login, and accepts any `Host`. It shows the names of cells, but no paths or clients.
    /// The [HTTP port](Self::bind_http) then has no `/metrics`.
    ///
    /// `metrics` returns the metrics of this process, in Prometheus format.
    ///
    /// Among the gateway's own metrics, `errors_total` counts requests without a reply as `ConnectionLoss`,
    /// `cache_bytes` includes the caches of HTTP, and `certificate_expiry_seconds` is a Unix time, or 0 without TLS.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let cells = zkcells::Cells::builder().cell("nyc", "memory:").build()?;
    /// let mut gateway = zkcells_server::Gateway::builder(cells).bind("127.0.0.1:0").await?;
    /// let address = gateway.bind_metrics("127.0.0.1:0", String::new).await?;
    /// println!("scrape http://{address}/metrics");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `AddressInUse` or `Io` if the address cannot be used.
    pub async fn bind_metrics(
        &mut self,
        address: impl ToSocketAddrs,
        metrics: impl Fn() -> String + Send + Sync + 'static,
    ) -> Result<SocketAddr, Error> {
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        let routes = web::monitoring::routes(self.site.clone(), Arc::new(metrics));
        let serving = web::serve(listener, self.site.clone(), routes, Service::Monitoring);
        self.tasks.push(tokio::spawn(serving).abort_handle());
        Ok(address)
    }

    /// Reloads the configuration, the certificates and the files of the HTTP login, and reopens the audit log.
    /// Clients stay connected, unless their cell is removed, gets other `tls` settings, or keeps none of its hosts.
    /// If a host is removed, the clients of all servers that are not listed must reconnect, too.
    /// New cell ports are opened, and none is closed.
    ///
    /// # Errors
    ///
    /// `Config`, also if a cell would get another root or an open port another cell, or if a served cell would get an
    /// unreadable secret or a client certificate that is not [shared](GatewayBuilder::shares_certificates);
    /// `AddressInUse` or `Io` for a new port. After an error, the cells or certificates stay as they were, whereas a
    /// login file admits only its valid lines. The other files take effect. Further errors are logged.
    pub fn reload(&self) -> Result<(), Error> {
        let _runtime = self.runtime.enter();
        let login = self.site.login.reload();
        let cells = self.core.cells().reload().and_then(|cells| self.ports.lock().configure(cells));
        self.site.replace_cells(self.core.cells());
        let certificates = self.core.tls.as_ref().map_or(Ok(()), |tls| tls.reload());
        self.core.audit.iter().for_each(|log| log.reopen());
        let mut errors = [cells, login, certificates].into_iter().filter_map(Result::err);
        let first = errors.next();
        errors.for_each(|err| self.core.settings.warnings.emit(format!("reload failed: {err}")));
        first.map_or(Ok(()), Err)
    }

    /// Returns the configuration in use, which a [reload](Self::reload) may have replaced.
    pub fn cells(&self) -> Cells {
        self.core.cells()
    }

    /// Stops the gateway without failing requests in flight.
    ///
    /// `/readyz` fails, and the ZooKeeper ports close. Each client is disconnected when it has no request in
    /// flight, or after 5 s. It can resume its session at another gateway. Writes that use the
    /// [journal](crate::WebOptions::writes) get 22 s to finish.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells_server::Gateway;
    /// use zkcells::{CellName, Cells, ConnExt, Mode, SessionOptions, ZkConn};
    /// let cells = Cells::builder().cell("nyc", "memory:").build()?;
    /// let mut options = Gateway::builder(cells);
    /// options.root = Some(CellName::new("nyc")?);
    /// let old = options.clone().bind("127.0.0.1:0").await?;
    /// let address = old.address();
    /// let conn = ZkConn::connect(&address.to_string(), SessionOptions::default()).await?;
    /// conn.create("/leader", "", Mode::Ephemeral).await?;
    ///
    /// old.shutdown().await;
    /// let _new = options.bind(address).await?;
    /// assert_eq!(conn.ephemerals("/").await?.len(), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the remaining connections close at once.
    pub async fn shutdown(self) {
        self.ports.lock().close();
        self.core.drain();
        let core = &self.core;
        let is_empty = || core.clients.lock().is_empty();
        tokio::join!(wait_until(DRAIN_TIMEOUT, is_empty), self.site.finish_writes());
        // Writes that are still in flight are logged when their connections close.
        core.stop();
        if let Some(audit) = &core.audit {
            wait_until(AUDIT_TIMEOUT, || is_empty() && audit.is_flushed()).await;
            if let lines @ 1.. = audit.unaccounted() {
                core.settings
                    .warnings
                    .emit(format!("{lines} lines may be missing in the audit log"));
            }
        }
    }
}

/// Returns the state of the HTTP ports beside `core`.
fn site_of(core: &Arc<Core>) -> Result<Arc<Site>, Error> {
    Site::new(core.options.web.clone(), core.cells(), core.clone(), core.web_resources())
}

/// Reloads the login files whenever they have changed, until the task is aborted.
async fn watch_logins(core: Arc<Core>, site: Arc<Site>) {
    loop {
        sleep(LOGIN_POLL_INTERVAL).await;
        let site = site.clone();
        // File systems can hang.
        if let Ok(Err(err)) = tokio::task::spawn_blocking(move || site.login.reload_changed()).await
        {
            core.settings.warnings.emit(format!("reload failed: {err}"));
        }
    }
}

async fn wait_until(limit: Duration, is_done: impl Fn() -> bool) {
    let deadline = Moment::after(limit);
    loop {
        sleep(POLL_INTERVAL).await;
        if deadline.is_past() || is_done() {
            return;
        }
    }
}

impl GatewayBuilder {
    /// Starts the gateway with its read port at `address`. It waits up to 1 s for the cells, and serves the others
    /// while one is down.
    ///
    /// It also opens the cell ports of the configuration (`gateway_port`), at the same IP address. If `address` has the
    /// port 0, they get free ports, too; see [`Gateway::cell_ports`].
    ///
    /// # Errors
    ///
    /// `UnknownCell` for the cell of [`root`](Self::root), `Config` for an invalid HTTP login or
    /// certificate and for [HTTP writes](crate::WebOptions::writes), or `AddressInUse` or `Io` if the address cannot be used.
    pub async fn bind(self, address: impl ToSocketAddrs) -> Result<Gateway, Error> {
        if self.web.writes.is_some() {
            let why = "a gateway rejects writes over HTTP; use bind_only_http";
            return Err(Error::from(ErrorKind::Config).with_detail(why));
        }
        let addresses: Vec<_> = lookup_host(address).await.map_err(listen_error)?.collect();
        let is_free_port = addresses.iter().any(|address| address.port() == 0);
        let numbers = if is_free_port { PortNumbers::Free } else { PortNumbers::Configured };
        let (listener, address) = socket::listen(&addresses[..]).await.map_err(listen_error)?;
        let mut gateway = Gateway::start(self, address, numbers).await?;
        let ports = gateway.ports.get_mut();
        match gateway.core.first_port() {
            PortKind::Read => ports.serve(listener, PortKind::Read),
            PortKind::Cell(cell) => {
                ports.serve_cell(listener, CellPort { cell, address, number: address.port() })
            }
        }
        Ok(gateway)
    }

    /// Starts a gateway that has only [an HTTP port](Gateway::bind_http), at `address`, and no ZooKeeper port.
    ///
    /// Cells on the same servers share one session, which is open only while it is used. `/readyz` does not depend on
    /// the cells, and `/metrics` lacks the metrics of the process.
    ///
    /// # Errors
    ///
    /// As for [`bind`](Self::bind), and `Config` if a cell has a client certificate that is not
    /// [shared](Self::shares_certificates).
    pub async fn bind_only_http(mut self, address: impl ToSocketAddrs) -> Result<Gateway, Error> {
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        self.has_zookeeper_ports = false;
        self.certificates().check_all(&self.cells)?;
        let mut gateway = Gateway::start(self, address, PortNumbers::Configured).await?;
        let routes = web::routes(gateway.site.clone(), Arc::new(String::new));
        let serving = web::serve(listener, gateway.site.clone(), routes, Service::Http);
        gateway.tasks.push(tokio::spawn(serving).abort_handle());
        Ok(gateway)
    }
}

#[cfg(test)]
impl GatewayBuilder {
    /// Returns the state of the HTTP ports, without opening any.
    pub(crate) fn start_site(mut self) -> Result<Arc<Site>, Error> {
        self.has_zookeeper_ports = false;
        site_of(&Core::start(self)?)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.ports.get_mut().close();
        self.tasks.iter().for_each(AbortHandle::abort);
        self.core.stop();
        self.site.stop();
    }
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("address", &self.address).finish_non_exhaustive()
    }
}
