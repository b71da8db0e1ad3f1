//! `zk ui`: the web UI alone, without a ZooKeeper port.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use zkcells::{CellName, Cells, Error};
use zkcells_server::{CellsOption, Gateway, WebOptions};

use super::access::{ExposureArgs, LoginArgs};
use super::listen_tls::ListenTlsArgs;
use super::{StopSignals, at, print};
use crate::change::NewAclArgs;
use crate::exit::Stop;
use crate::sys::command::open_in_browser;

/// The arguments of `zk ui`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The web UI shows the health of all cells, their nodes as they change, and who holds which lock.
It is read-only without --write. It shows only what an unauthenticated client may see, until you
authenticate in the browser. For a shared, read-only deployment with metrics, use
\"zk gateway --http\". If a cell has a client certificate, every user gets the permissions of that
certificate, so the web UI requires a login.

Examples:
  zk ui                          all configured cells
  zk --server zk1:2181 ui        one ensemble
  zk ui --write                  with an editor")]
#[command(mut_arg("acl", |arg| arg.requires("write")))]
pub(crate) struct UiArgs {
    /// Serve HTTP at this address; the port 0 picks a free one
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8080")]
    pub(super) http: SocketAddr,
    /// Allow writes, for everyone who can use --http
    #[arg(long)]
    write: bool,
    /// With --write: let only these logins write; all others are read-only
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "write")]
    writers: Vec<String>,
    #[command(flatten)]
    new_acl: NewAclArgs,
    /// Do not open a browser. Without a terminal, none is opened anyway
    #[arg(long)]
    no_open: bool,
    /// Append a line of JSON to this file for each write: who, which path, and the result; never data
    #[arg(long, value_name = "FILE")]
    audit_log: Option<PathBuf>,
    /// Hide the clients of the servers, whose addresses and session ids every user would see
    #[arg(long)]
    no_top: bool,
    #[command(flatten)]
    pub(super) exposure: ExposureArgs,
    #[command(flatten)]
    login: LoginArgs,
    #[command(flatten)]
    listen_tls: ListenTlsArgs,
}

impl UiArgs {
    /// Rejects a port that other machines can reach unprotected.
    pub(super) fn validate(&self) -> Result<(), String> {
        if !self.writers.is_empty() && !self.login.has_login() {
            return Err("--writers needs a login, such as --http-password-file".into());
        }
        self.login.check(&self.exposure, self.http, &self.listen_tls)
    }
}

/// Returns the option with which `zk` finds the same cells from any directory.
pub(super) fn cells_option(server: Option<String>, config: Option<&Path>) -> CellsOption {
    match (server, config) {
        (Some(server), _) => CellsOption::Server(server),
        (None, Some(file)) => {
            let file = std::path::absolute(file).unwrap_or_else(|_| file.into());
            CellsOption::Config(file.display().to_string())
        }
        (None, None) => CellsOption::Default,
    }
}

pub(super) async fn run(
    args: &UiArgs,
    cells: Cells,
    root: Option<CellName>,
    cells_option: CellsOption,
    stop: &mut StopSignals,
) -> Result<u8, Error> {
    let tls = args.listen_tls.tls();
    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut options = Gateway::builder(cells);
    options.has_top = false;
    options.root = root;
    options.tls = tls;
    options.audit_log.clone_from(&args.audit_log);
    options.web = WebOptions {
        writes: args.write.then_some(cells_option),
        writers: args.writers.clone(),
        acl: args.new_acl.parse().map_err(Stop::into_error)?,
        hides_traffic: args.no_top,
        allowed_hosts: args.exposure.allow_host.clone(),
        login: args.login.options(),
    };
    let gateway = options.bind_only_http(args.http).await.map_err(at(args.http))?;
    let url = format!("{scheme}://{}/", gateway.address());
    print(&format!("web UI on {url}\n"))?;
    if !args.no_open && std::io::stdout().is_terminal() {
        open_in_browser(&url);
    }
    stop.recv().await;
    gateway.shutdown().await;
    Ok(0)
}
