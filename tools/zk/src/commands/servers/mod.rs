//! `zk gateway`, `zk ui` and `zk test-server`, and what they share: signals, a wrapped command, and their output.

mod access;
mod gateway;
mod listen_tls;
mod test_server;
mod traffic;
mod ui;

use std::ffi::OsString;
use std::io;
use std::io::{BufRead, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tracing::{Level, warn};
use zkcells::internal::telemetry;
use zkcells::{CellName, Cells, Error, ErrorKind, Moment};
use zkcells_data::offline::OfflineOptions;
use zkcells_os::process;
use zkcells_os::process::Parent;
use zkcells_server::Limits;

use self::access::ExposureArgs;
use crate::child::cells::{OWN_SERVER_VARIABLE, ZkPaths, without_configuration};
use crate::child::supervisor::report_spawn_error;
use crate::exit::FAILED;
use crate::sys::command::{exec, resolve};
use crate::sys::signals::{Listener, Signal};
use crate::term::output::with_causes;

/// How often `--exit-with-parent` checks that the parent process is alive.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a server with `--exit-with-parent` waits for its ports.
const PORT_TIMEOUT: Duration = Duration::from_secs(5);

const LIMITS_HEADING: &str = "Limits";

/// The subcommands that serve until they are stopped.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ServerCommand {
    /// Serve all cells to ZooKeeper clients in any language
    Gateway(Box<gateway::GatewayArgs>),
    /// Open the web UI for all cells
    Ui(Box<ui::UiArgs>),
    /// Run an in-memory ZooKeeper server for tests
    TestServer(Box<test_server::TestServerArgs>),
}

/// The options of a server that speaks ZooKeeper's protocol.
#[derive(Debug, clap::Args)]
struct ProtocolArgs {
    /// The IP address to listen on. A non-loopback address needs --insecure, or TLS on a gateway
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    /// ZooKeeper's tickTime: by default, session timeouts are between 2 and 20 ticks
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    tick: Duration,
    /// The ZooKeeper version to report; a test server also imitates it
    #[arg(long, value_name = "VERSION", default_value = "3.9.5", value_parser = parse_version)]
    version_as: [u32; 3],
    /// The maximum size of a request, like jute.maxbuffer [default: 1048575]
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "SIZE")]
    #[arg(value_parser = zkcells_text::parse_size::<usize>)]
    max_frame: Option<usize>,
    /// The maximum number of client connections
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    max_connections: usize,
    /// The maximum number of connections from one IP address, like maxClientCnxns; 0 is no limit [default: 0]
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "N")]
    max_per_address: Option<usize>,
    /// The maximum size of unread replies per client; above it, the client's requests wait
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "SIZE", default_value = "1M")]
    #[arg(value_parser = zkcells_text::parse_size::<usize>)]
    max_unsent: usize,
    /// The maximum number of watched paths per client
    #[arg(long, help_heading = LIMITS_HEADING, value_name = "N", default_value_t = 1_000_000)]
    max_watches: usize,
}

impl ProtocolArgs {
    fn limits(&self, default_frame: usize) -> Limits {
        let frame = self.max_frame.unwrap_or(default_frame);
        let mut limits = Limits::default();
        limits.frame = frame;
        limits.connections = self.max_connections;
        limits.unsent = self.max_unsent;
        limits
    }
}

fn parse_version(text: &str) -> Result<[u32; 3], String> {
    let numbers = zkcells_wire::parse_version(text).filter(|_| text.split('.').count() == 3);
    numbers.ok_or_else(|| "expected three numbers, such as 3.8.0".into())
}

impl ServerCommand {
    fn name(&self) -> &'static str {
        match self {
            Self::Gateway(_) => "gateway",
            Self::Ui(_) => "ui",
            Self::TestServer(_) => "test-server",
        }
    }

    /// Returns the name of the subcommand, if it needs the signals of Unix.
    pub(crate) fn needs_unix(&self) -> Option<&'static str> {
        match self {
            Self::Gateway(_) => Some("zk gateway"),
            Self::Ui(_) => Some("zk ui"),
            Self::TestServer(_) => None,
        }
    }

    /// Returns the file or directory from which the tree is loaded.
    pub(crate) fn tree(&self) -> Option<&Path> {
        if let Self::TestServer(args) = self { args.tree.as_deref() } else { None }
    }

    /// Rejects options that do not work together, and ports that other machines can reach unprotected.
    pub(crate) fn validate(&self) -> Result<(), String> {
        match self {
            Self::Gateway(args) => args.validate(),
            Self::Ui(args) => args.validate(),
            Self::TestServer(args) => args.validate(),
        }
    }

    fn exposure(&self) -> &ExposureArgs {
        match self {
            Self::Gateway(args) => &args.exposure,
            Self::Ui(args) => &args.exposure,
            Self::TestServer(args) => &args.exposure,
        }
    }

    /// Returns the TCP addresses that the options name.
    fn addresses(&self) -> Vec<SocketAddr> {
        match self {
            Self::Gateway(args) => args.addresses(),
            Self::Ui(args) => vec![args.http],
            Self::TestServer(args) => args.addresses(),
        }
    }

    /// Returns the command that is run against the server; it may be empty.
    fn command(&self) -> &[OsString] {
        match self {
            Self::Gateway(args) => &args.command,
            Self::Ui(_) => &[],
            Self::TestServer(args) => &args.command,
        }
    }
}

/// Starts the server as a child process, then calls `exec` on `program`. Returns only on failure.
///
/// `program` keeps the configuration only if the server `serves_cells` of it.
fn exec_with_server(
    program: &OsString,
    args: &ServerCommand,
    serves_cells: bool,
) -> io::Result<u8> {
    let mut server = Command::new(std::env::current_exe()?);
    server.args(std::env::args_os().skip(1).take_while(|argument| argument != "--"));
    if !args.exposure().exit_with_parent {
        server.arg("--exit-with-parent");
    }
    if std::env::var_os("RUST_LOG").is_none() {
        // The server shares stderr with the command.
        server.env("RUST_LOG", "warn");
    }
    let mut server = server.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut command = Command::new(resolve(program));
    command.args(args.command().iter().skip(1));
    process::restore_max_open_files(&mut command);
    if !serves_cells {
        command.envs(without_configuration(ZkPaths::OnServer));
    }
    let mut lines = server.stdout.take().map(BufReader::new).into_iter().flat_map(BufRead::lines);
    // The first line of the server ends with its address. With --control, the second ends with the control address.
    let has_control = matches!(args, ServerCommand::TestServer(args) if args.control.is_some());
    let server_names = ["ZK_SERVER", OWN_SERVER_VARIABLE];
    for (names, is_wanted) in [(&server_names[..], true), (&["ZK_CONTROL"], has_control)] {
        if is_wanted {
            let Some(line) = lines.next().transpose()? else {
                // The server has printed why.
                return Ok(FAILED);
            };
            let address = line.rsplit(' ').next().unwrap_or_default();
            command.envs(names.iter().map(|name| (name, address)));
        }
    }
    Ok(report_spawn_error(program, exec(&mut command)))
}

/// Serves until a signal stops this process. `cells` reads the configuration.
///
/// `server` and `config` are the values of `--server` and `--config`.
pub(crate) async fn run(
    args: &ServerCommand,
    cells: impl FnOnce() -> Result<Cells, Error>,
    server: Option<String>,
    config: Option<&Path>,
    files: OfflineOptions,
) -> Result<u8, Error> {
    if let Some(program) = args.command().first() {
        let serves_cells =
            matches!(args, ServerCommand::Gateway(_)) && server.is_none() && config.is_none();
        return exec_with_server(program, args, serves_cells)
            .map_err(|err| Error::new(args.name(), "", ErrorKind::Io).with_cause(err));
    }
    // Before anything else: the parent may exit at any time.
    let parent = Parent::current();
    let parent_exited = async {
        while !args.exposure().exit_with_parent || !parent.has_exited() {
            tokio::time::sleep(PARENT_POLL_INTERVAL).await;
        }
    };
    // PID 1 in a container ignores signals that have no handler.
    let mut stop = StopSignals(listen_for(Signal::Terminate)?, listen_for(Signal::Interrupt)?);
    // With --server, the only cell is served as `/`.
    let root = server.as_ref().map(|_| CellName::local());
    let served = async {
        if args.exposure().exit_with_parent {
            wait_for_ports(&args.addresses()).await;
        }
        let served = match args {
            ServerCommand::Gateway(args) => gateway::run(args, cells()?, root, &mut stop).await,
            ServerCommand::Ui(args) => {
                ui::run(args, cells()?, root, ui::cells_option(server, config), &mut stop).await
            }
            ServerCommand::TestServer(args) => test_server::run(args, &files, &mut stop).await,
        };
        served.map_err(|err| err.with_op(args.name()))
    };
    tokio::select! {
        served = served => served,
        () = parent_exited => Ok(0),
    }
}

/// Waits until no process listens at `addresses`, or for [`PORT_TIMEOUT`].
///
/// The server of the previous run outlives its parent until it notices that, so it may still have them.
async fn wait_for_ports(addresses: &[SocketAddr]) {
    let is_in_use = |address: &SocketAddr| {
        TcpListener::bind(address).is_err_and(|err| err.kind() == io::ErrorKind::AddrInUse)
    };
    let deadline = Moment::after(PORT_TIMEOUT);
    while addresses.iter().any(is_in_use) && !deadline.is_past() {
        tokio::time::sleep(PARENT_POLL_INTERVAL / 10).await;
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

/// Logs an error that does not stop the server.
fn log_problem(what: &'static str, err: &Error) {
    let error = with_causes(err);
    telemetry::send(Level::WARN, move || warn!(target: "zkcells::gateway", error, "{what}"));
}
