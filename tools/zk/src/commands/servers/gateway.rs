//! `zk gateway`: a ZooKeeper proxy to all cells.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{Level, info};
use zkcells::internal::telemetry;
use zkcells::{CacheOptions, CellName, Cells, Conn, Error, ErrorKind, MetaConn};
use zkcells_server::dns::{Dns, Zone, ZoneOptions};
use zkcells_server::{Gateway, GatewayBuilder};

use super::access::{ExposureArgs, LoginArgs};
use super::listen_tls::ListenTlsArgs;
use super::traffic::TrafficArgs;
use super::{ProtocolArgs, StopSignals, at, listen_for, log_problem, print};
use crate::connect;
use crate::input::args::parse_zone;
use crate::sys::signals::Signal;
use crate::sys::systemd::{self, ServiceState};

const CACHE_HEADING: &str = "Cache";
const PORTS_HEADING: &str = "Further ports";

// A test server has other defaults.
const MAX_FRAME_HELP: &str = "The maximum size of a request, like jute.maxbuffer [default: 1024 more \
    than the highest limit of the cells]";
const MAX_PER_ADDRESS_HELP: &str = "The maximum number of connections from one IP address, like \
    maxClientCnxns; 0 is no limit [default: 20000]";

const INSECURE_HELP: &str = "Listen on non-loopback addresses without TLS or a login, and serve cells \
    that have a client certificate without --client-ca, or whose root has an ip ACL for this machine";

/// How often the configuration file is checked for changes.
const RELOAD_PERIOD: Duration = Duration::from_secs(2);

/// The arguments of `zk gateway`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The read port shows all cells to any ZooKeeper client, as /zk/nyc/…, /zk/sjc/… and so on. Its
clients cannot write, and they share a cache and two sessions per cell.

A cell port shows one cell as /, and behaves like the cell's servers, so use it for writes and
locks. To open one, give the cell a gateway_port in the configuration, or add --port CELL=PORT.
Each of its clients needs its own connection to the cell, so raise maxClientCnxns. A connect string
may mix a cell's servers and its cell ports if both show the same node as /. With --server, there is
no read port, and the default port is a cell port.

Run any number of gateways, and list several in the connect string. If one is killed or updated,
its clients resume their sessions at another. On SIGTERM, the gateway disconnects each client when
it has no request in flight, or after 5 s. It reloads its configuration and files on
SIGHUP, and within 2 s after its configuration file or a login file has changed.

The first line of output ends with the connect string: `listening on 127.0.0.1:2181`. A COMMAND
gets it in $ZK_SERVER, and the gateway stops when the command exits.

Examples:
  zk gateway --port 2181 --port nyc=2182    read all cells on 2181, and write to nyc on 2182
  zk gateway --http 127.0.0.1:8080          with the web UI, health checks and /metrics")]
#[command(mut_arg("insecure", |arg| arg.help(INSECURE_HELP)))]
#[command(mut_arg("max_frame", |arg| arg.help(MAX_FRAME_HELP)))]
#[command(mut_arg("max_per_address", |arg| arg.help(MAX_PER_ADDRESS_HELP)))]
pub(crate) struct GatewayArgs {
    /// The read port; 0 picks a free one, also for each gateway_port. Each CELL=PORT opens a cell port for CELL
    #[arg(long, value_name = "[CELL=]PORT", default_value = "2181", value_parser = parse_port)]
    port: Vec<PortArg>,
    /// A command to run against the gateway
    #[arg(last = true)]
    pub(super) command: Vec<OsString>,
    /// Serve HTTP at this address: the web UI, nodes as JSON (/v1/zk/nyc/path), and /metrics
    #[arg(long, help_heading = PORTS_HEADING, value_name = "IP:PORT")]
    http: Option<SocketAddr>,
    /// Serve only /metrics, /healthz and /readyz at this address, without a login. --http then has no /metrics
    #[arg(long, help_heading = PORTS_HEADING, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Answer DNS queries at this address, over UDP and TCP
    #[arg(long, help_heading = PORTS_HEADING, value_name = "IP:PORT", requires = "dns_zone")]
    dns: Option<SocketAddr>,
    /// A domain and the path that holds its names: zk.example=/zk/nyc/zkns, or /zk/*/zkns for all cells
    #[arg(long, help_heading = PORTS_HEADING, value_name = "DOMAIN=PATH", requires = "dns", value_parser = parse_zone)]
    dns_zone: Vec<(String, String)>,
    /// How long HTTP and read-only clients are served from the cache while a cell is unreachable
    #[arg(long, help_heading = CACHE_HEADING, value_name = "DURATION", default_value = "10m")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    max_stale: Duration,
    /// The maximum time until a changed ACL applies to cached reads, while the cell is reachable
    #[arg(long, help_heading = CACHE_HEADING, value_name = "DURATION", default_value = "5s")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    acl_bound: Duration,
    /// The maximum size of the cache, for all cells together
    #[arg(long, help_heading = CACHE_HEADING, value_name = "SIZE", default_value = "64M")]
    #[arg(value_parser = zkcells_text::parse_size::<u64>)]
    cache_bytes: u64,
    #[command(flatten)]
    protocol: ProtocolArgs,
    #[command(flatten)]
    pub(super) exposure: ExposureArgs,
    #[command(flatten)]
    login: LoginArgs,
    #[command(flatten)]
    traffic: TrafficArgs,
    #[command(flatten)]
    listen_tls: ListenTlsArgs,
}

/// A port for all cells, or for one.
#[derive(Clone, Debug)]
struct PortArg {
    cell: Option<CellName>,
    number: u16,
}

fn parse_port(text: &str) -> Result<PortArg, String> {
    let (cell, number) = match text.split_once('=') {
        None => (None, text),
        Some((cell, number)) => (Some(CellName::new(cell).map_err(|err| err.to_string())?), number),
    };
    let number = number.parse().map_err(|_| "expected a port, or a cell and a port: nyc=2182")?;
    Ok(PortArg { cell, number })
}

impl GatewayArgs {
    /// Rejects options that do not work together, and ports that other machines can reach unprotected.
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.traffic.uses_stdout() && !self.command.is_empty() {
            return Err("with a COMMAND, --audit-log needs a file instead of -".into());
        }
        if self.dns.is_some_and(|dns| dns.ip().to_canonical().is_unspecified()) {
            return Err("--dns needs one IP address of this machine, because UDP replies from a wildcard address can \
                        have the wrong sender".into());
        }
        let has_tls = self.listen_tls.tls().is_some();
        if !has_tls {
            self.exposure.check_zookeeper(self.protocol.address, "--listen-cert, or ")?;
        }
        match self.http {
            Some(http) => self.login.check(&self.exposure, http, &self.listen_tls),
            None => self.login.check_unused(),
        }
    }

    /// Returns the TCP addresses that the options name.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        let ports = self.port.iter().map(|port| (self.protocol.address, port.number).into());
        ports.chain(self.http).chain(self.metrics).chain(self.dns).collect()
    }

    fn options(&self, cells: &Cells, root: Option<CellName>) -> GatewayBuilder {
        let protocol = &self.protocol;
        let mut options = Gateway::builder(cells.clone());
        options.cache = CacheOptions::default()
            .with_max_bytes(self.cache_bytes)
            .with_max_stale(self.max_stale)
            .with_acl_bound(self.acl_bound);
        options.version = protocol.version_as;
        options.tick = protocol.tick;
        options.limits = protocol.limits(options.limits.frame);
        options.max_watches = protocol.max_watches;
        if let Some(limit) = protocol.max_per_address {
            options.max_per_address = if limit == 0 { usize::MAX } else { limit };
        }
        options.root = root;
        options.tls = self.listen_tls.tls();
        options.shares_certificates = self.exposure.insecure;
        options.web.allowed_hosts.clone_from(&self.exposure.allow_host);
        options.web.login = self.login.options();
        self.traffic.apply(&mut options);
        options
    }
}

pub(super) async fn run(
    args: &GatewayArgs,
    cells: Cells,
    root: Option<CellName>,
    stop: &mut StopSignals,
) -> Result<u8, Error> {
    // A log rotation during the start must not kill the process.
    let mut hangups = listen_for(Signal::Hangup)?;
    let local_cell = cells.local().ok().filter(|cell| cells.known().contains(cell));
    let local_cell = local_cell.map_or("none".into(), |cell| cell.to_string());
    // Connections create their metrics once, so the recorder comes first.
    let metrics =
        args.http.or(args.metrics).map(|_| zkcells_server::record_metrics()).transpose()?;
    let is_single_ensemble = root.is_some();
    let options = args.options(&cells, root);
    if args.dns.is_none() {
        options.check_any_served()?;
    }
    let mut plain_ports = args.port.iter().filter(|port| port.cell.is_none());
    let first_port = plain_ports.next().map_or(2181, |port| port.number);
    if plain_ports.next().is_some() {
        let err = Error::new("gateway", "--port", ErrorKind::BadArguments);
        return Err(
            err.with_detail("there is only one read port; name a cell for the others: nyc=2182")
        );
    }
    let address = (args.protocol.address, first_port).into();
    let mut gateway = options.clone().bind(address).await.map_err(at(address))?;
    for PortArg { cell, number } in &args.port {
        let Some(cell) = cell else { continue };
        let address = (args.protocol.address, *number).into();
        // The configuration may have the same port.
        if !gateway.cell_ports().contains(&(cells.resolve(cell)?, address)) {
            gateway.bind_cell(cell, address).await.map_err(at(address))?;
        }
    }
    let mut lines = format!("listening on {}\n", gateway.address());
    lines.extend(cell_ports(&gateway).into_iter().map(|line| line + "\n"));
    let render = move || metrics.as_ref().map(|render| render()).unwrap_or_default();
    if let Some(address) = args.http {
        let address = gateway.bind_http(address, render.clone()).await.map_err(at(address))?;
        lines += &format!("http on {address}\n");
    }
    if let Some(address) = args.metrics {
        let address = gateway.bind_metrics(address, render).await.map_err(at(address))?;
        lines += &format!("metrics on {address}\n");
    }
    let dns_tree = Arc::new(MetaConn::new(cells.clone()));
    let mut zones: Vec<Zone> = Vec::new();
    let _dns = match args.dns {
        None => None,
        Some(address) => {
            let conn: Arc<dyn Conn> = if is_single_ensemble {
                connect::open(cells.clone(), is_single_ensemble, None)?
            } else {
                dns_tree.clone()
            };
            for (domain, path) in &args.dns_zone {
                zones.push(Zone::new(conn.clone(), &cells, domain, path, ZoneOptions::default())?);
            }
            let dns = Dns::bind(address, zones.clone()).await.map_err(at(address))?;
            lines += &format!("dns on {}\n", dns.address());
            Some(dns)
        }
    };
    print(&lines)?;
    let version = env!("CARGO_PKG_VERSION");
    let ports = lines.trim_end().replace('\n', ", ");
    telemetry::send(
        Level::INFO,
        move || info!(target: "zkcells::serve", version, ports, local_cell, "started"),
    );
    notify_systemd(ServiceState::Ready);
    // The cells are checked in the background, and problems are only logged. A restart must be quick, and no client may
    // prevent it by storing an ACL that fails the check.
    let mut check = std::pin::pin!(async {
        for problem in options.check().await {
            log_problem("the check found a problem", &problem);
        }
        std::future::pending().await
    });
    let mut last_failure = None;
    loop {
        tokio::select! {
            () = &mut check => continue,
            _ = hangups.recv() => last_failure = None,
            () = until_outdated(gateway.cells(), last_failure.is_some()) => {}
            () = stop.recv() => break,
        }
        last_failure = reload(&gateway, last_failure);
        if let Err(err) = reload_zones(&dns_tree, &zones, &gateway.cells()) {
            log_problem("DNS has not followed the reload", &err);
        }
    }
    telemetry::send(Level::INFO, || info!(target: "zkcells::serve", "stopping"));
    notify_systemd(ServiceState::Stopping);
    gateway.shutdown().await;
    Ok(0)
}

/// Describes the cell ports, apart from the default port.
fn cell_ports(gateway: &Gateway) -> Vec<String> {
    let further =
        gateway.cell_ports().into_iter().filter(|(_, address)| *address != gateway.address());
    further.map(|(cell, address)| format!("{cell} on {address}")).collect()
}

/// Waits until the files of `cells` have changed, or for one period if the last reload `has_failed`.
async fn until_outdated(cells: Cells, has_failed: bool) {
    // A second read of a pipe would block. A file that is missing now may be about to be replaced.
    if cells.file().is_none_or(|file| file.metadata().is_ok_and(|it| !it.is_file())) {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(RELOAD_PERIOD).await;
        let cells = cells.clone();
        // File systems can hang.
        let is_outdated = tokio::task::spawn_blocking(move || cells.is_outdated());
        if is_outdated.await.unwrap_or(false) || has_failed {
            return;
        }
    }
}

/// Reloads `gateway`. Returns the reason for a failure, which is logged unless it is the `last_failure`.
fn reload(gateway: &Gateway, last_failure: Option<String>) -> Option<String> {
    let Err(err) = gateway.reload() else {
        let cell_ports = cell_ports(gateway).join(", ");
        telemetry::send(
            Level::INFO,
            move || info!(target: "zkcells::serve", cell_ports, "reloaded"),
        );
        return None;
    };
    let failure = Some(err.to_string());
    if failure != last_failure {
        log_problem("reload failed", &err);
    }
    failure
}

/// Makes `zones`, which read `tree`, serve the names of `cells`.
fn reload_zones(tree: &MetaConn, zones: &[Zone], cells: &Cells) -> Result<(), Error> {
    if zones.is_empty() {
        return Ok(());
    }
    tree.replace(cells.clone())?;
    zones.iter().try_for_each(|zone| zone.set_cells(cells))
}

/// Sends `state` to systemd. Does nothing if systemd did not start this process.
fn notify_systemd(state: ServiceState) {
    if let Err(err) = systemd::notify(state) {
        let err = Error::new("notify", "systemd", ErrorKind::Io).with_cause(err);
        log_problem("systemd was not notified", &err);
    }
}
