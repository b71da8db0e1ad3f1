//! `Site`: the state that all HTTP requests share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use zkcells::internal::CellConfig;
use zkcells::{Acl, Auth, CacheOptions, Cells, Error};
use zkcells_change::journal::Journal;
use zkcells_test_server::internal::{ClientLog, ListenerTls, Warnings};

use super::fleet::{Fleet, MonitoredCell};
use super::login::{Login, LoginOptions};
use super::sources::{HttpClient, HttpSource, HttpSources, SessionSettings};
use crate::certificates::{Certificates, WithheldCells};
use crate::observe::audit::AuditLog;
use crate::observe::metrics::Page;
use crate::top::{TopOrder, TopReport};

/// How many writes may use the journal at once. Others wait.
pub(super) const MAX_JOURNALED_WRITES: u32 = 64;

/// How long a shutdown waits for these writes. A write and its rollback can each take until their deadline.
const STOP_TIMEOUT: Duration = Duration::from_secs(22);

/// The option with which `zk` finds the same cells as the web UI.
#[derive(Clone, Debug)]
pub enum CellsOption {
    /// It needs no option.
    Default,
    /// `--config` with this file.
    Config(String),
    /// `--server` with this connect string.
    Server(String),
}

/// Who may use the HTTP port, and for what.
#[derive(Clone, Debug, Default)]
pub struct WebOptions {
    /// Allows writes through the web UI of [`bind_only_http`](crate::GatewayBuilder::bind_only_http). They are stored in the journal of
    /// `zk undo`, and the commands that the web UI shows get this option.
    ///
    /// Every user of the port may then write the nodes that unauthenticated clients may write.
    pub writes: Option<CellsOption>,
    /// The logins that may write; empty for all. All other logins are read-only, and so are tokens without a name.
    pub writers: Vec<String>,
    /// The ACL of new nodes. If it is empty, they get the cell's `acl`, or else the ACL of a protected parent.
    pub acl: Vec<Acl>,
    /// Whether `GET /v1/traffic` is off, which shows the clients of a cell's servers.
    pub hides_traffic: bool,
    /// Allows these names as the `Host` of requests to the [HTTP port](crate::Gateway::bind_http), for example behind an ingress.
    ///
    /// IP addresses, `localhost` and the name of this machine are always allowed. Other names get status 403,
    /// which prevents DNS rebinding. The names have no ports.
    pub allowed_hosts: Vec<String>,
    /// The logins that it requires.
    pub login: LoginOptions,
}

/// The process in which the site runs. This is all that the site knows of a gateway.
pub(crate) trait Host: Send + Sync {
    /// Fails with the reason if a load balancer should send no clients here, or no clients of `cell`.
    fn readiness(&self, cell: Option<&str>) -> Result<(), &'static str>;

    /// Returns the metrics of the host. The caches of the site hold `web_cache_bytes`.
    fn metrics(&self, web_cache_bytes: u64) -> Page;

    /// Returns the busiest clients and paths, if the host keeps statistics.
    fn top(&self, order: TopOrder, limit: usize) -> Option<TopReport>;
}

/// What the HTTP ports share with the other ports of their process.
pub(crate) struct Resources {
    pub(crate) log: Arc<ClientLog>,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) tls: Option<Arc<ListenerTls>>,
    pub(crate) certificates: Certificates,
    pub(crate) withheld: Arc<WithheldCells>,
    pub(crate) proxy_protocol_sources: Vec<IpNet>,
    /// The file descriptors for HTTP connections.
    pub(crate) files: Arc<Semaphore>,
    pub(crate) cache: CacheOptions,
    /// How many bytes of the budget for all caches are taken.
    pub(crate) cached_bytes: Arc<AtomicU64>,
}

pub(crate) struct Site {
    pub(super) options: WebOptions,
    pub(super) host: Arc<dyn Host>,
    pub(super) resources: Resources,
    pub(crate) login: Login,
    sources: HttpSources,
    pub(super) fleet: Fleet,
    pub(super) journaled_writes: Arc<Semaphore>,
    pub(super) warnings: Warnings,
    pub(super) has_metrics_port: AtomicBool,
    cells: Mutex<Cells>,
}

impl Site {
    /// Reads the files of the login. No cell is contacted until a request needs it.
    pub(crate) fn new(
        options: WebOptions,
        cells: Cells,
        host: Arc<dyn Host>,
        resources: Resources,
    ) -> Result<Arc<Site>, Error> {
        Ok(Arc::new(Site {
            login: Login::load(&options.login)?,
            sources: HttpSources::default(),
            fleet: Fleet::default(),
            journaled_writes: Arc::new(Semaphore::new(MAX_JOURNALED_WRITES as usize)),
            warnings: Warnings::default(),
            has_metrics_port: AtomicBool::new(false),
            cells: Mutex::new(cells),
            options,
            host,
            resources,
        }))
    }

    pub(super) fn cells(&self) -> Cells {
        self.cells.lock().clone()
    }

    fn served_cells(&self) -> Vec<CellConfig> {
        self.resources.certificates.all_served(&self.cells())
    }

    pub(crate) fn replace_cells(&self, cells: Cells) {
        *self.cells.lock() = cells.clone();
        self.sources.replace_cells(&cells);
    }

    /// Closes the connections that have not been used for a while.
    pub(crate) fn close_if_idle(&self) {
        self.sources.close_if_idle();
        self.fleet.close_if_idle();
    }

    /// Whether `zk undo` can revert writes.
    pub(super) fn has_journal(&self) -> bool {
        self.options.writes.is_some() && !matches!(Journal::from_env(), Ok(None))
    }

    /// Waits for the writes that use the journal, and refuses further ones.
    pub(crate) async fn finish_writes(&self) {
        let all = self.journaled_writes.acquire_many(MAX_JOURNALED_WRITES);
        let permits = tokio::time::timeout(STOP_TIMEOUT, all).await;
        self.journaled_writes.close();
        if permits.is_err() {
            self.warnings.emit("a write was interrupted; see zk undo --list".into());
        }
    }

    /// Stops all polls of the cells.
    pub(crate) fn stop(&self) {
        self.fleet.stop();
    }

    /// Returns the connection of requests with `auth`, or `None` if too many others are in use.
    pub(super) fn source(&self, auth: Option<Auth>, client: HttpClient) -> Option<Arc<HttpSource>> {
        let Resources { cache, cached_bytes, certificates, withheld, .. } = &self.resources;
        let allows_writes = self.options.writes.is_some();
        let settings = SessionSettings {
            auth,
            allows_writes,
            certificates: *certificates,
            withheld: withheld.clone(),
        };
        // The lock is held, so that a new connection cannot miss a reload.
        let cells = self.cells.lock();
        self.sources.get_or_open(settings, client, cells.clone(), (cache, cached_bytes))
    }

    /// Returns the health of all cells, sorted by name. The first call starts to poll their servers.
    pub(super) fn monitored_cells(&self) -> Vec<MonitoredCell> {
        // No limit applies to the anonymous connection, so the client does not matter.
        let source = self.source(None, HttpClient::Login(String::new()));
        source.map(|source| self.fleet.look(self.served_cells(), &source)).unwrap_or_default()
    }

    /// Returns the metrics of the host, and the health of the ensembles. The first call starts to check these.
    pub(super) fn metrics(&self) -> String {
        let mut page = self.host.metrics(self.sources.cached_bytes());
        page.members(&self.fleet.reports(self.served_cells()));
        page.0
    }
}
