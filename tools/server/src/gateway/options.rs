//! `GatewayBuilder`: the builder that configures and starts a gateway.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use zkcells::internal::MAX_REQUEST;
use zkcells::{Acl, CacheOptions, CellName, Cells, Error, Tls};
use zkcells_test_server::Limits;
use zkcells_test_server::internal::ListenerTls;
use zkcells_wire::frame;

use super::check::{self, AclScope, CellCheck};
use crate::certificates::Certificates;
use crate::web::login::Login;
use crate::web::site::{CellsOption, WebOptions};

/// The options of a [`Gateway`](super::Gateway).
#[derive(Clone, Debug)]
#[must_use = "call `bind` to start the gateway"]
pub struct GatewayBuilder {
    pub(super) cells: Cells,
    pub(super) cache: CacheOptions,
    pub(super) limits: Limits,
    pub(super) version: [u32; 3],
    pub(super) max_watches: usize,
    pub(super) tick: Duration,
    pub(super) root: Option<CellName>,
    pub(super) tls: Option<Tls>,
    pub(super) web: WebOptions,
    pub(super) max_per_address: usize,
    pub(super) proxy_protocol_sources: Vec<IpNet>,
    pub(super) audit_log: Option<PathBuf>,
    pub(super) slow_request: Duration,
    pub(super) rate_limit: Option<NonZeroU32>,
    pub(super) has_top: bool,
    pub(super) shares_certificates: bool,
    pub(super) has_zookeeper_ports: bool,
    /// The simulated process in which the gateway runs.
    #[cfg(test)]
    pub(super) process: Option<std::sync::Arc<super::simulation::Process>>,
}

impl GatewayBuilder {
    /// Returns the largest request of any cell, with room for `/zk/<cell>`. So what fits a server fits here.
    pub fn default_frame(cells: &Cells) -> usize {
        let limits =
            cells.known().into_iter().filter_map(|name| cells.cell(&name).ok()?.max_request());
        frame::FROM_CLIENT + limits.max().unwrap_or(0).saturating_sub(MAX_REQUEST)
    }

    pub(super) fn new(cells: Cells) -> Self {
        let mut limits = Limits::default();
        limits.frame = Self::default_frame(&cells);
        GatewayBuilder {
            cells,
            cache: CacheOptions::default().with_max_stale(Duration::from_secs(600)),
            limits,
            version: [3, 9, 5],
            max_watches: 1_000_000,
            tick: Duration::from_secs(2),
            root: None,
            tls: None,
            web: WebOptions::default(),
            max_per_address: 20_000,
            proxy_protocol_sources: Vec::new(),
            audit_log: None,
            slow_request: Duration::from_secs(1),
            rate_limit: None,
            has_top: true,
            shares_certificates: false,
            has_zookeeper_ports: true,
            #[cfg(test)]
            process: None,
        }
    }

    /// Sets the cache size, and how stale replies may be; by default 64 MiB for all cells together,
    /// and 10 minutes while a cell is unreachable.
    ///
    /// Only clients without a dedicated session read from the cache, and only those that allow read-only mode get
    /// stale replies. `preload` applies to HTTP only.
    pub fn with_cache(mut self, cache: CacheOptions) -> Self {
        self.cache = cache;
        self
    }

    /// Sets the ZooKeeper version to report; by default 3.9.5.
    pub fn with_version(mut self, version: [u32; 3]) -> Self {
        self.version = version;
        self
    }

    /// Sets the connection limits. At the limit, a connection to a cell port displaces the newest reader.
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets how many paths a client of the read port may watch; by default 1,000,000. The paths may take 32 MiB. Further requests with a watch get
    /// `ThrottledOp`.
    pub fn with_max_watches(mut self, paths: usize) -> Self {
        self.max_watches = paths;
        self
    }

    /// Sets how many connections one IP address may have, over all ports; by default 20,000. At the limit, a
    /// connection to a cell port displaces the newest reader of its address.
    ///
    /// Behind a load balancer, all clients have its address unless it sends the
    /// [PROXY protocol](Self::with_proxy_protocol_from).
    pub fn with_max_per_address(mut self, connections: usize) -> Self {
        self.max_per_address = connections;
        self
    }

    /// Requires a PROXY protocol header (version 1 or 2) on connections from `network`; may be called repeatedly.
    ///
    /// Limits, logs and statistics then use the client address in the header. This applies to all ports except the
    /// [metrics port](super::Gateway::bind_metrics), and the header comes before TLS. Every process in `network` can
    /// claim any address. A header from another source is never interpreted.
    ///
    /// [`with_http_user_header`](Self::with_http_user_header) still checks the address of the socket.
    ///
    /// The header must arrive within 10 s, and have at most 4 KiB. Until then, only the total connection limits apply.
    /// A `LOCAL` or `UNKNOWN` header keeps the load balancer's address.
    pub fn with_proxy_protocol_from(mut self, network: IpNet) -> Self {
        self.proxy_protocol_sources.push(network);
        self
    }

    /// Appends a line of JSON to the file at `path` for each write of a client; `-` is standard output.
    ///
    /// A line has the client's address and identities, its session id, the path and the result, but
    /// never data. It is written after the reply has arrived, so `kill -9` can lose the last lines.
    /// [`Gateway::reload`](super::Gateway::reload) opens the file again, and [`bind`](Self::bind) fails with `Io`
    /// if it cannot be opened.
    ///
    /// There is no `fsync`. A shutdown waits 2 s for the disk, and logs how many lines are missing. If the disk is full
    /// or 32 MiB are unwritten, lines are dropped, and counted in a line with the field `dropped`.
    ///
    /// The fields are `time`, `client`, `identities`, `session`, `cell`, `op`, `path`, `multi` and `result`.
    /// Each part of a `multi` has a line with the result of the whole; a failed one logs only its first 100 parts.
    /// Identities are truncated at 256 bytes, and client certificates are not named. A SASL name is confirmed by the
    /// server; before ZooKeeper 3.7, the identity is just `sasl`. `session` is absent for HTTP, and `cell` if the read
    /// port rejected the write.
    pub fn with_audit_log(mut self, path: impl Into<PathBuf>) -> Self {
        self.audit_log = Some(path.into());
        self
    }

    /// Sets the latency from which a request is logged as slow; by default 1 s.
    pub fn with_slow_request(mut self, latency: Duration) -> Self {
        self.slow_request = latency;
        self
    }

    /// Limits each client address to this many requests a second, over all ZooKeeper ports; by default there is no limit.
    ///
    /// Further requests wait; none fails. An idle address may send the requests of one second at once, and a multi
    /// counts once for each operation. Each connection may send at least six requests in a session timeout, so that its
    /// session survives.
    ///
    /// Handshakes and restored watches count too. Reported latencies exclude the pauses.
    pub fn with_rate_limit(mut self, per_second: NonZeroU32) -> Self {
        self.rate_limit = Some(per_second);
        self
    }

    /// Keeps no statistics for `GET /v1/top`, which shows all clients to the users of the HTTP port.
    ///
    /// It also turns off `GET /v1/traffic`, which shows the clients of a cell's servers.
    pub fn without_top(mut self) -> Self {
        self.has_top = false;
        self.web.hides_traffic = true;
        self
    }

    /// Turns `GET /v1/traffic` on again after [`without_top`](Self::without_top).
    pub fn with_http_traffic(mut self) -> Self {
        self.web.hides_traffic = false;
        self
    }

    /// Sets the tick time of the read port; by default 2 s. Session timeouts are between 2 and 20 ticks.
    /// A server that owes a reply for 1.25 ticks, or at least 1 s, counts as down.
    pub fn with_tick(mut self, tick: Duration) -> Self {
        self.tick = tick.max(Duration::from_millis(1));
        self
    }

    /// Allows writes through the web UI of [`bind_only_http`](Self::bind_only_http). They are stored in the journal of
    /// `zk undo`, and the commands that the web UI shows get the option `cells`.
    ///
    /// Every user of the port may then write the nodes that unauthenticated clients may write.
    pub fn with_http_writes(mut self, cells: CellsOption) -> Self {
        self.web.writes = Some(cells);
        self
    }

    /// Limits [writes through HTTP](Self::with_http_writes) to the login `name`. Each call adds a login.
    ///
    /// All other logins are read-only, and so are tokens without a name.
    pub fn with_http_writer(mut self, name: impl Into<String>) -> Self {
        self.web.writers.push(name.into());
        self
    }

    /// Sets the ACL of the nodes that [writes through HTTP](Self::with_http_writes) create.
    ///
    /// By default, that is the cell's `acl`, or else the ACL of a protected parent.
    pub fn with_http_acl(mut self, acl: Vec<Acl>) -> Self {
        self.web.acl = acl;
        self
    }

    /// Allows `name` as the `Host` of requests to the [HTTP port](super::Gateway::bind_http), for example behind an ingress.
    ///
    /// IP addresses, `localhost` and the name of this machine are always allowed. Other names get status 403,
    /// which prevents DNS rebinding. `name` has no port.
    pub fn with_allowed_host(mut self, name: impl Into<String>) -> Self {
        self.web.allowed_hosts.push(name.into());
        self
    }

    /// Requires a login on the [HTTP port](super::Gateway::bind_http), and accepts the bearer tokens in `file`.
    ///
    /// Each line is `TOKEN` or `NAME:TOKEN`; empty lines and lines that start with `#` are ignored. The file is read
    /// by [`bind`](Self::bind) and by [`reload`](super::Gateway::reload). Only its owner may have write permission.
    ///
    /// With several kinds of login, any of them admits a request. A login gives no identity in the cells, and
    /// `/healthz` and `/readyz` need none.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells_server::Gateway;
    /// use zkcells::{Cells, ErrorKind};
    /// let cells = Cells::builder().cell("nyc", "memory:").build()?;
    /// let started = Gateway::builder(cells).with_http_token_file("missing").bind("127.0.0.1:0").await;
    /// assert_eq!(started.unwrap_err().kind(), ErrorKind::Config);
    /// # Ok(()) }
    /// ```
    pub fn with_http_token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.web.login.token_file = Some(file.into());
        self
    }

    /// Requires a login on the [HTTP port](super::Gateway::bind_http), and accepts Basic authentication, which browsers
    /// support.
    ///
    /// Each line of `file` is `USER:PASSWORD`, not hashed. Otherwise it is like a
    /// [token file](Self::with_http_token_file).
    pub fn with_http_password_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.web.login.password_file = Some(file.into());
        self
    }

    /// Requires a login on the [HTTP port](super::Gateway::bind_http), and accepts the user name in the header `name`
    /// on connections from `proxies`.
    ///
    /// The proxies must authenticate users, and replace a header of that name from a client.
    pub fn with_http_user_header(
        mut self,
        name: impl Into<String>,
        proxies: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        self.web.login.user_header = Some((name.into(), proxies.into_iter().collect()));
        self
    }

    /// Makes all ZooKeeper and HTTP ports accept only TLS 1.2 and 1.3. Needs the feature `tls`.
    ///
    /// `tls.cert` and `tls.key` are the gateway's own. With `tls.ca`, clients need a certificate that this file
    /// trusts, except on the [metrics port](super::Gateway::bind_metrics); without it,
    /// they need none. A certificate admits a client, and
    /// gives it no `x509` identity. `tls.server_name` has no effect.
    ///
    /// The files are checked for changes every second, and read by [`reload`](super::Gateway::reload). If they
    /// are unusable, the old certificates stay in use. Open connections continue in any case. Symbolic links are
    /// followed. Four-letter commands need TLS, too.
    ///
    /// ```
    /// # fn main() -> zkcells::Result<()> {
    /// use zkcells_server::Gateway;
    /// use zkcells::{Cells, Tls};
    /// let cells = Cells::builder().cell("nyc", "memory:").build()?;
    /// let tls = Tls::default().with_identity("gateway.pem", "gateway.key").with_ca("clients.pem");
    /// let options = Gateway::builder(cells).with_tls(tls);
    /// # Ok(drop(options)) }
    /// ```
    pub fn with_tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Serves cells that have a client certificate to every client, which gets the permissions of that certificate.
    ///
    /// By default, they are served only if [`with_tls`](Self::with_tls) requires client certificates, or by
    /// [`bind_only_http`](Self::bind_only_http) with a login. Otherwise they count as down.
    ///
    /// It also serves the cells whose roots have an `ip` entry that grants this machine more than `world` has.
    pub fn with_shared_certificates(mut self) -> Self {
        self.shares_certificates = true;
        self
    }

    pub(super) fn certificates(&self) -> Certificates {
        let demands_certificates = self.tls.as_ref().is_some_and(|tls| tls.ca.is_some());
        if self.shares_certificates || demands_certificates {
            Certificates::Shared
        } else if self.has_zookeeper_ports {
            let remedy = "require client certificates with --listen-cert and --client-ca, \
                          or add --insecure if all who can connect may have them";
            Certificates::Withheld { remedy }
        } else if self.web.login.is_required() {
            Certificates::Shared
        } else {
            Certificates::Withheld { remedy: "add a login, such as --http-password-file FILE" }
        }
    }

    /// Checks that [client certificates](Self::with_shared_certificates) leave a cell to serve. It contacts no server.
    ///
    /// # Errors
    ///
    /// `Config` if a cell is not served because of its certificate, and no other cell can be served.
    pub fn check_any_served(&self) -> Result<(), Error> {
        let certificates = self.certificates();
        if certificates.all_served(&self.cells).is_empty() {
            certificates.check_all(&self.cells)?;
        }
        Ok(())
    }

    /// Makes [`bind`](Self::bind) open a cell port of `cell`, in place of the read port.
    ///
    /// Unlike other cell ports, those of this gateway let clients create `/zk/<cell>` and `/zk/local`.
    pub fn with_root(mut self, cell: CellName) -> Self {
        self.root = Some(cell);
        self
    }

    /// Checks whether the cells can be served safely, and returns the problems found. It writes nothing.
    ///
    /// | kind | reason |
    /// |---|---|
    /// | `NoAuth` | A node grants permissions to this machine's address or certificate, and so to all clients. |
    /// | `Config` | A file of the HTTP login is invalid, two cells have the same `gateway_port`, or a cell's secret is unreadable. |
    /// | `Config` | A cell has a client certificate, but the gateway requires none. Or the files of [`with_tls`](Self::with_tls) are unusable. |
    /// | `NoCellRoot`, `UnknownCell` | The ensemble has other nodes, but not the root of the cell. Or the local cell is set or needed, and unknown. |
    /// | `Io` | The audit log cannot be opened. |
    /// | others | The cell cannot be read, or a server has reached `maxClientCnxns`. |
    ///
    /// It reads only the ACL of each cell's root, so it needs a few requests per cell.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let cells = zkcells::Cells::builder().cell("nyc", "memory:").local_cell("nyc").build()?;
    /// assert!(zkcells_server::Gateway::builder(cells).check().await.is_empty());
    /// # Ok(()) }
    /// ```
    pub async fn check(&self) -> Vec<Error> {
        let mut problems = Vec::from_iter(
            self.tls.iter().find_map(|it| ListenerTls::load(it, Default::default()).err()),
        );
        problems.extend(self.cells.wrong_local_cell());
        problems.extend(check::check_ports(&self.cells).err());
        let cells = self.cells.listed();
        problems.extend(check::check(&self.cells, &cells, AclScope::Roots).await.problems);
        problems.extend(cells.iter().filter_map(|cell| self.check_admission(cell)));
        problems.extend(Login::load(&self.web.login).err());
        problems.extend(
            self.audit_log.iter().find_map(|path| crate::observe::audit::check(path).err()),
        );
        problems
    }

    /// Like [`check`](Self::check), but for `cell` alone, and without what depends on the options of the gateway.
    ///
    /// It reads the ACL of every node that the configured credentials can list, and reports at most 100 of them.
    pub async fn check_cell(&self, cell: &CellName) -> CellCheck {
        check::check(&self.cells, std::slice::from_ref(cell), AclScope::AllNodes).await
    }

    /// Returns an error if `cell` is not served because of its [client certificate](Self::with_shared_certificates).
    pub fn check_admission(&self, cell: &CellName) -> Option<Error> {
        self.certificates().check(&self.cells.cell(cell).ok()?).err()
    }
}
