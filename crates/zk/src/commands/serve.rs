//! `zk serve`: an in-memory ZooKeeper server, or a gateway to all cells.

use std::ffi::OsString;
use std::io;
use std::io::{BufRead, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tracing::{Level, info, warn};
use zkcells::naming::{Zone, ZoneOptions};
use zkcells::unstable::reports;
use zkcells::{CacheOptions, CellName, Cells, Error, ErrorKind};
use zkcells_data::offline::OfflineOptions;
use zkcells_os::process;
use zkcells_os::process::Parent;
use zkcells_server::{Dns, Gateway, GatewayBuilder, Limits, ServerBuilder};

use crate::child::supervisor::report_spawn_error;
use crate::connect;
use crate::exit::FAILED;
use crate::input::access::{AccessArgs, Listeners};
use crate::input::args::parse_zone;
use crate::input::listen_tls::ListenTlsArgs;
use crate::input::memory::{MEMORY_HEADING, MemoryArgs};
use crate::input::traffic::TrafficArgs;
use crate::sys::command::{exec, resolve};
use crate::sys::signals::{Listener, Signal};
use crate::sys::systemd::{self, ServiceState};
use crate::term::output::with_causes;

/// How often `--exit-with-parent` checks that the parent process is alive.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

// The headings of the option groups in `zk serve --help`.
const GATEWAY_HEADING: &str = "Gateway";
const LIMITS_HEADING: &str = "Limits";

/// The arguments of `zk serve`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --memory, any ZooKeeper client that connects sees all cells: /zk/nyc/…, /zk/sjc/…
Read-only clients share a cache and one session per cell. A client that writes, authenticates
or sets a persistent watch gets its own session in that cell, so raise maxClientCnxns.
A port given as CELL=PORT relays each client's session unchanged, without the cache.

Run any number of gateways, and list several in the connect string. If one is killed or updated,
its clients resume their sessions at another, or at its replacement. On SIGTERM, the gateway
disconnects each client when it has no request in flight, or after 5 s. On SIGHUP, it reloads
the configuration and the files of the HTTP login. etc/docs/gateway.md lists the differences
from ZooKeeper, and etc/docs/production.md covers logins, logs and deployment.

The first line of output ends with the connect string: `listening on 127.0.0.1:2181`.
With --control, the second line ends with the address of the control API. Use it as in
`curl -X POST 'http://127.0.0.1:PORT/stop?member=1'`. Without a member or session, a request
applies to all of them.

  POST /reset                          reset the tree and the clock
  POST /stop, /start, /restart         ?member=1; the tree and the sessions survive
  POST /lose-quorum, /restore-quorum   cut the members off from each other, and join them
  POST /expire, /drop                  ?session=0x1234; expire it, or close its connection
  POST /lose-reply?op=create&path=/a   execute the next such request, and lose its reply
  POST /throttle-request?op=create     reply ThrottledOp to the next such request
  POST /throttle?percent=30            reply ThrottledOp to this share of the requests
  POST /snapshot, /restore             save the tree; go back to it, and expire all sessions
  POST /delay?ms=100                   delay each reply
  POST /advance?ms=60000               move the clock; connected sessions survive
  POST /heal                           end all faults
  GET  /state                          the members with their modes and sessions, as JSON

With a COMMAND, zk starts the server, runs the command, and stops the server when the command
exits. The command gets the address in $ZK_SERVER, and the control address in $ZK_CONTROL.

Examples:
  zk serve --port 2181 --port nyc=2182      all cells, and nyc alone with / as its root
  zk serve --memory --port 0 --exit-with-parent --tree tree.json
  zk serve --memory --members 3 --port 0 --control 127.0.0.1:0 -- make test")]
pub(crate) struct ServeArgs {
    /// Serve an in-memory tree instead of the cells. The tree is lost on exit
    #[arg(long, help_heading = MEMORY_HEADING)]
    memory: bool,
    /// The port; 0 picks a free one. Each additional CELL=PORT relays to CELL alone, with / as its root.
    /// With --memory, each additional PORT is that of another member
    #[arg(long, value_name = "[CELL=]PORT", default_value = "2181", value_parser = parse_port)]
    port: Vec<PortArg>,
    /// The IP address to listen on. Any other than loopback needs --listen-cert or --insecure
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    /// Also accept this host name for --http and --control, such as behind an ingress; may be repeated.
    /// IP addresses, localhost and this machine's name are always allowed
    #[arg(long, value_name = "NAME", value_parser = parse_host_name)]
    allow_host: Vec<String>,
    /// Exit when the parent process exits
    #[arg(long)]
    exit_with_parent: bool,
    /// ZooKeeper's tickTime: by default, session timeouts are between 2 and 20 ticks
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    #[arg(value_parser = humantime::parse_duration)]
    tick: Duration,
    /// The ZooKeeper version to report, and with --memory to imitate
    #[arg(long, value_name = "VERSION", default_value = "3.9.5", value_parser = parse_version)]
    version_as: [u32; 3],
    /// Serve HTTP at this address: the web UI, nodes as JSON (/v1/zk/nyc/path), and /metrics
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "IP:PORT", conflicts_with = "memory")]
    http: Option<SocketAddr>,
    /// Allow writes through --http, for everyone who can use it
    #[arg(long, help_heading = GATEWAY_HEADING, requires = "http", conflicts_with = "memory")]
    write: bool,
    /// With --write: let only these logins write; all others are read-only
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "NAMES", value_delimiter = ',', requires = "write")]
    writers: Vec<String>,
    /// Answer DNS queries at this address, over UDP and TCP
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "IP:PORT", requires = "dns_zone")]
    #[arg(conflicts_with = "memory")]
    dns: Option<SocketAddr>,
    /// A domain and the path that holds its names: zk.example=/zk/nyc/zkns, or /zk/*/zkns for all cells
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "DOMAIN=PATH", requires = "dns",
          value_parser = parse_zone)]
    dns_zone: Vec<(String, String)>,
    /// How long HTTP and read-only clients are served from the cache while a cell is unreachable
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "DURATION", default_value = "10m",
          conflicts_with = "memory", value_parser = humantime::parse_duration)]
    max_stale: Duration,
    /// The maximum time until a changed ACL applies to cached reads
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "DURATION", default_value = "5s",
          conflicts_with = "memory", value_parser = humantime::parse_duration)]
    acl_bound: Duration,
    /// The maximum size of the cache, for all cells together
    #[arg(long, help_heading = GATEWAY_HEADING, value_name = "BYTES", default_value_t = 64 << 20,
          conflicts_with = "memory")]
    cache_bytes: u64,
    /// The maximum size of a request, like jute.maxbuffer [default: 1048575; for a gateway, 1024 more
    /// than the highest limit of its cells]
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "BYTES")]
    max_frame: Option<usize>,
    /// The maximum number of client connections
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    max_connections: usize,
    /// The maximum number of connections from one IP address, like maxClientCnxns; 0 is no limit
    /// [default: 20000 for a gateway; 0 with --memory]
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "N")]
    max_per_address: Option<usize>,
    /// The maximum size of unread replies per client; above it, the client's requests wait
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "BYTES", default_value_t = 1 << 20)]
    max_unsent: usize,
    /// The maximum number of watched paths per client
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "N", default_value_t = 1_000_000)]
    max_watches: usize,
    /// With --memory: the maximum total size of all paths and data
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "BYTES", default_value_t = 4 << 30,
          requires = "memory")]
    max_bytes: usize,
    #[command(flatten)]
    pub(super) in_memory: MemoryArgs,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    traffic: TrafficArgs,
    /// A command to run against the server
    #[arg(last = true, help_heading = None)]
    command: Vec<OsString>,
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

impl ServeArgs {
    /// Whether the server has an in-memory tree.
    pub(crate) fn is_memory(&self) -> bool {
        self.memory
    }

    /// Whether this process runs the gateway. With a COMMAND, a child process runs the server instead.
    pub(crate) fn is_gateway(&self) -> bool {
        !self.memory && self.command.is_empty()
    }

    /// Rejects options that do not work together, and ports that other machines can reach unprotected.
    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.traffic.uses_stdout() && !self.command.is_empty() {
            return Err("with a COMMAND, --audit-log needs a file instead of -".into());
        }
        if self.memory && self.listen_tls.tls().is_some() && self.in_memory.secure_port.is_empty() {
            return Err(
                "with --memory, --listen-cert applies only to --secure-port; add that".into()
            );
        }
        self.access.check(&Listeners {
            zookeeper: self.address,
            http: self.http,
            control: self.in_memory.control,
            is_memory: self.memory,
            has_tls: !self.memory && self.listen_tls.tls().is_some(),
        })
    }

    fn limits(&self, default_frame: usize) -> Limits {
        let frame = self.max_frame.unwrap_or(default_frame);
        let mut limits = Limits::default();
        limits.frame = frame;
        limits.connections = self.max_connections;
        limits.unsent = self.max_unsent;
        limits
    }
}

fn parse_host_name(text: &str) -> Result<String, String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if text.is_empty() || !text.chars().all(is_valid) {
        return Err("expected one host name without scheme or port, such as zk.example".into());
    }
    Ok(text.into())
}

fn parse_version(text: &str) -> Result<[u32; 3], String> {
    let numbers = zkcells_wire::parse_version(text).filter(|_| text.split('.').count() == 3);
    numbers.ok_or_else(|| "expected three numbers, such as 3.8.0".into())
}

/// Starts the server as a child process, then calls `exec` on `program`. Returns only on failure.
fn exec_with_server(program: &OsString, args: &ServeArgs) -> io::Result<u8> {
    let mut server = Command::new(std::env::current_exe()?);
    server.args(std::env::args_os().skip(1).take_while(|argument| argument != "--"));
    if !args.exit_with_parent {
        server.arg("--exit-with-parent");
    }
    if std::env::var_os("RUST_LOG").is_none() {
        // The server shares stderr with the command.
        server.env("RUST_LOG", "warn");
    }
    let mut server = server.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut command = Command::new(resolve(program));
    command.args(args.command.iter().skip(1));
    let mut lines = server.stdout.take().map(BufReader::new).into_iter().flat_map(BufRead::lines);
    for (name, is_wanted) in [("ZK_SERVER", true), ("ZK_CONTROL", args.in_memory.control.is_some())]
    {
        if is_wanted {
            let Some(line) = lines.next().transpose()? else {
                // The server has printed why.
                return Ok(FAILED);
            };
            command.env(name, line.rsplit(' ').next().unwrap_or_default());
        }
    }
    Ok(report_spawn_error(program, exec(&mut command)))
}

/// Serves until a signal stops this process. Without `cells`, it serves an in-memory tree.
///
/// `root` is the only cell, if there is no configuration.
pub(crate) async fn run(
    args: ServeArgs,
    cells: Option<Cells>,
    root: Option<CellName>,
    files: OfflineOptions,
) -> Result<u8, Error> {
    if let Some(program) = args.command.first() {
        return exec_with_server(program, &args)
            .map_err(|err| Error::new("serve", "", ErrorKind::Io).with_cause(err));
    }
    // Before anything else: the parent may exit at any time.
    let parent = Parent::current();
    let parent_exited = async {
        while !args.exit_with_parent || !parent.has_exited() {
            tokio::time::sleep(PARENT_POLL_INTERVAL).await;
        }
    };
    // PID 1 in a container ignores signals that have no handler.
    let mut stop = StopSignals(listen_for(Signal::Terminate)?, listen_for(Signal::Interrupt)?);
    // Each client needs a file descriptor, and the soft limit is often 1,024. If it cannot be raised, the
    // gateway reports when it is reached.
    process::raise_max_open_files();
    let served = async {
        match cells {
            Some(cells) => run_gateway(&args, cells, root, &mut stop).await,
            None => run_memory(&args, &files, &mut stop).await,
        }
    };
    tokio::select! {
        served = served => served.map_err(|err: Error| err.with_op("serve")),
        () = parent_exited => Ok(0),
    }
}

fn listen_for(kind: Signal) -> Result<Listener, Error> {
    Listener::new(kind).map_err(|err| Error::new("signal", "", ErrorKind::Io).with_cause(err))
}

/// SIGTERM and SIGINT.
struct StopSignals(Listener, Listener);

impl StopSignals {
    async fn recv(&mut self) {
        tokio::select! { _ = self.0.recv() => {}, _ = self.1.recv() => {} }
    }
}

fn print(lines: &str) -> Result<(), Error> {
    let written = std::io::stdout().write_all(lines.as_bytes());
    written.map_err(|err| Error::new("write", "standard output", ErrorKind::Io).with_cause(err))
}

/// Names `address` in the error of a listener.
fn at(address: SocketAddr) -> impl Fn(Error) -> Error {
    move |err| {
        if err.op() == "listen" && err.path().is_empty() {
            err.at(address.to_string())
        } else {
            err
        }
    }
}

async fn run_gateway(
    args: &ServeArgs,
    cells: Cells,
    root: Option<CellName>,
    stop: &mut StopSignals,
) -> Result<u8, Error> {
    // A log rotation during the start must not kill the process.
    let mut hangups = listen_for(Signal::Hangup)?;
    let local_cell = cells.local().ok().filter(|cell| cells.known().contains(cell));
    let local_cell = local_cell.map_or("none".into(), |cell| cell.to_string());
    // Connections create their metrics once, so the recorder comes first.
    let metrics = args.http.or(args.access.metrics);
    let metrics = metrics.and_then(|_| PrometheusBuilder::new().install_recorder().ok());
    let cache = CacheOptions::default()
        .with_max_bytes(args.cache_bytes)
        .with_max_stale(args.max_stale)
        .with_acl_bound(args.acl_bound);
    let is_single_ensemble = root.is_some();
    let options = Gateway::builder(cells.clone())
        .with_cache(cache)
        .with_version(args.version_as)
        .with_tick(args.tick)
        .with_limits(args.limits(GatewayBuilder::default_frame(&cells)))
        .with_max_watches(args.max_watches);
    let per_address = args.max_per_address.map(|limit| if limit == 0 { usize::MAX } else { limit });
    let options = per_address.into_iter().fold(options, GatewayBuilder::with_max_per_address);
    let options = root.into_iter().fold(options, GatewayBuilder::with_root);
    let options = args.listen_tls.tls().into_iter().fold(options, GatewayBuilder::with_tls);
    let options = args.allow_host.iter().fold(options, GatewayBuilder::with_allowed_host);
    let options = if args.write { options.with_http_writes() } else { options };
    let options = args.writers.iter().fold(options, GatewayBuilder::with_http_writer);
    let options = args.traffic.apply(args.access.apply(options));
    let mut main_ports = args.port.iter().filter(|port| port.cell.is_none());
    let main_port = main_ports.next().map_or(2181, |port| port.number);
    if main_ports.next().is_some() {
        let err = Error::new("serve", "--port", ErrorKind::BadArguments);
        return Err(err.with_detail(
            "only one port can serve all cells; name a cell for the others: nyc=2182",
        ));
    }
    let address = (args.address, main_port).into();
    let mut gateway = options.clone().bind(address).await.map_err(at(address))?;
    let mut lines = format!("listening on {}\n", gateway.address());
    for port in &args.port {
        if let Some(cell) = &port.cell {
            let address = (args.address, port.number).into();
            let address = gateway.bind_cell(cell, address).await.map_err(at(address))?;
            lines += &format!("{cell} on {address}\n");
        }
    }
    let render = move || metrics.as_ref().map(PrometheusHandle::render).unwrap_or_default();
    if let Some(address) = args.http {
        let address = gateway.bind_http(address, render.clone()).await.map_err(at(address))?;
        lines += &format!("http on {address}\n");
    }
    if let Some(address) = args.access.metrics {
        let address = gateway.bind_metrics(address, render).await.map_err(at(address))?;
        lines += &format!("metrics on {address}\n");
    }
    let _dns = match args.dns {
        None => None,
        Some(address) => {
            let conn = connect::open(cells.clone(), is_single_ensemble, None)?;
            let zones = args.dns_zone.iter().map(|(domain, path)| {
                Zone::new(conn.clone(), &cells, domain, path, ZoneOptions::default())
            });
            let zones: Vec<Zone> = zones.collect::<Result<_, _>>()?;
            let dns = Dns::bind(address, zones).await?;
            lines += &format!("dns on {}\n", dns.address());
            Some(dns)
        }
    };
    print(&lines)?;
    let version = env!("CARGO_PKG_VERSION");
    let ports = lines.trim_end().replace('\n', ", ");
    reports::send(
        Level::INFO,
        move || info!(target: "zkcells::serve", version, ports, local_cell, "started"),
    );
    notify_systemd(ServiceState::Ready);
    // In the background: a restart must be quick, and no client may prevent it by storing an ACL.
    let mut check = std::pin::pin!(async {
        for problem in options.quick_check().await {
            log_problem("the check found a problem", &problem);
        }
        std::future::pending().await
    });
    loop {
        tokio::select! {
            () = &mut check => {}
            _ = hangups.recv() => reload(&gateway),
            () = stop.recv() => break,
        }
    }
    reports::send(Level::INFO, || info!(target: "zkcells::serve", "stopping"));
    notify_systemd(ServiceState::Stopping);
    gateway.shutdown().await;
    Ok(0)
}

fn reload(gateway: &Gateway) {
    match gateway.reload() {
        Ok(()) => {
            reports::send(Level::INFO, || info!(target: "zkcells::serve", "reloaded"));
        }
        Err(err) => log_problem("reload failed; the old settings of that file stay", &err),
    }
}

/// Sends `state` to systemd. Does nothing if systemd did not start this process.
fn notify_systemd(state: ServiceState) {
    if let Err(err) = systemd::notify(state) {
        let err = Error::new("notify", "systemd", ErrorKind::Io).with_cause(err);
        log_problem("systemd was not notified", &err);
    }
}

/// Logs an error that does not stop the server.
fn log_problem(what: &'static str, err: &Error) {
    let error = with_causes(err);
    reports::send(Level::WARN, move || warn!(target: "zkcells::serve", error, "{what}"));
}

async fn run_memory(
    args: &ServeArgs,
    files: &OfflineOptions,
    stop: &mut StopSignals,
) -> Result<u8, Error> {
    if args.port.iter().any(|port| port.cell.is_some()) {
        let err = Error::new("serve", "--port", ErrorKind::BadArguments);
        return Err(err.with_detail("an in-memory server has no cells"));
    }
    let mut ports = args.port.iter().map(|port| port.number);
    let address = (args.address, ports.next().unwrap_or(2181)).into();
    let options = args.in_memory.options(ports.collect(), args.listen_tls.tls(), files).await?;
    let mut server = (args.allow_host.iter().fold(options, ServerBuilder::with_allowed_host))
        .with_version(args.version_as)
        .with_tick(args.tick)
        .with_limits(args.limits(Limits::default().frame))
        .with_max_per_address(args.max_per_address.unwrap_or(0))
        .with_max_watches(args.max_watches)
        .with_max_bytes(args.max_bytes)
        .bind(address)
        .await
        .map_err(at(address))?;
    let mut lines = format!("listening on {}\n", server.connect_string());
    if let Some(address) = args.in_memory.control {
        lines +=
            &format!("control on {}\n", server.bind_control(address).await.map_err(at(address))?);
    }
    let secure = server.members().into_iter().filter_map(|member| member.secure_address);
    let secure: Vec<_> = secure.map(|address| address.to_string()).collect();
    if !secure.is_empty() {
        lines += &format!("tls on {}\n", secure.join(","));
    }
    print(&lines)?;
    stop.recv().await;
    Ok(0)
}
