//! `GatewayBuilder`: the options with which a gateway starts.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use zkcells::internal::MAX_REQUEST;
use zkcells::{CacheOptions, CellName, Cells, Error, Tls};
use zkcells_test_server::Limits;
use zkcells_test_server::internal::ListenerTls;
use zkcells_wire::frame;

use super::check::{self, AclScope, CellCheck};
use crate::certificates::Certificates;
use crate::web::login::Login;
use crate::web::site::WebOptions;

/// The options of a [`Gateway`](super::Gateway).
#[derive(Clone, Debug)]
#[must_use = "call `bind` to start the gateway"]
pub struct GatewayBuilder {
    pub(super) cells: Cells,
    /// The cache size, and how stale replies may be; by default 64 MiB for all cells together,
    /// and 10 minutes while a cell is unreachable.
    ///
    /// Only clients without a dedicated session read from the cache, and only those that allow read-only mode get
    /// stale replies. `preload` applies to HTTP only.
    pub cache: CacheOptions,
    /// The connection limits. At the limit, a connection to a cell port displaces the newest reader.
    pub limits: Limits,
    /// The ZooKeeper version to report; by default 3.9.5.
    pub version: [u32; 3],
    /// How many paths a client of the read port may watch; by default 1,000,000. The paths may take 32 MiB. Further requests with a watch get
    /// `ThrottledOp`.
    pub max_watches: usize,
    /// The tick time of the read port; by default 2 s. Session timeouts are between 2 and 20 ticks.
    /// A server that owes a reply for 1.25 ticks, or at least 1 s, counts as down.
    pub tick: Duration,
    /// Makes [`bind`](Self::bind) open a cell port of this cell, in place of the read port.
    ///
    /// Unlike other cell ports, those of this gateway let clients create `/zk/<cell>` and `/zk/local`.
    pub root: Option<CellName>,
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
    pub tls: Option<Tls>,
    /// Who may use the HTTP port, and for what.
    pub web: WebOptions,
    /// How many connections one IP address may have, over all ports; by default 20,000. At the limit, a
    /// connection to a cell port displaces the newest reader of its address.
    ///
    /// Behind a load balancer, all clients have its address unless it sends the
    /// [PROXY protocol](Self::proxy_protocol_sources).
    pub max_per_address: usize,
    /// Requires a PROXY protocol header (version 1 or 2) on connections from these networks.
    ///
    /// Limits, logs and statistics then use the client address in the header. This applies to all ports except the
    /// [metrics port](super::Gateway::bind_metrics), and the header comes before TLS. Every process in them can
    /// claim any address. A header from another source is never interpreted.
    ///
    /// A [user header](crate::LoginOptions::user_header) still checks the address of the socket.
    ///
    /// The header must arrive within 10 s, and have at most 4 KiB. Until then, only the total connection limits apply.
    /// A `LOCAL` or `UNKNOWN` header keeps the load balancer's address.
    pub proxy_protocol_sources: Vec<IpNet>,
    /// Appends a line of JSON to this file for each write of a client; `-` is standard output.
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
    pub audit_log: Option<PathBuf>,
    /// The latency from which a request is logged as slow; by default 1 s.
    pub slow_request: Duration,
    /// Limits each client address to this many requests a second, over all ZooKeeper ports; by default there is no limit.
    ///
    /// Further requests wait; none fails. An idle address may send the requests of one second at once, and a multi
    /// counts once for each operation. Each connection may send at least six requests in a session timeout, so that its
    /// session survives.
    ///
    /// Handshakes and restored watches count too. Reported latencies exclude the pauses.
    pub rate_limit: Option<NonZeroU32>,
    /// Whether it keeps statistics for `GET /v1/top`, which shows all clients to the users of the HTTP port; by default yes.
    /// `GET /v1/traffic` has [its own switch](crate::WebOptions::hides_traffic).
    pub has_top: bool,
    /// Serves cells that have a client certificate to every client, which gets the permissions of that certificate.
    ///
    /// By default, they are served only if [`tls`](Self::tls) requires client certificates, or by
    /// [`bind_only_http`](Self::bind_only_http) with a login. Otherwise they count as down.
    ///
    /// It also serves the cells whose roots have an `ip` entry that grants this machine more than `world` has.
    pub shares_certificates: bool,
    pub(super) has_zookeeper_ports: bool,
    /// The simulated process in which the gateway runs.
    #[cfg(test)]
    pub(super) process: Option<std::sync::Arc<super::simulation::Process>>,
}

impl GatewayBuilder {
    /// Returns the largest request of any cell, with room for `/zk/<cell>`. So what fits a server fits here.
    fn default_frame(cells: &Cells) -> usize {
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

    /// Checks that [client certificates](Self::shares_certificates) leave a cell to serve. It contacts no server.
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

    /// Checks whether the cells can be served safely, and returns the problems found. It writes nothing.
    ///
    /// | kind | reason |
    /// |---|---|
    /// | `NoAuth` | A node grants permissions to this machine's address or certificate, and so to all clients. |
    /// | `Config` | A file of the HTTP login is invalid, two cells have the same `gateway_port`, or a cell's secret is unreadable. |
    /// | `Config` | A cell has a client certificate, but the gateway requires none. Or the files of [`tls`](Self::tls) are unusable. |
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

    /// Returns an error if `cell` is not served because of its [client certificate](Self::shares_certificates).
    pub fn check_admission(&self, cell: &CellName) -> Option<Error> {
        self.certificates().check(&self.cells.cell(cell).ok()?).err()
    }
}
