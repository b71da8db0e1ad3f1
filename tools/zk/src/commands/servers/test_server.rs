//! `zk test-server`: an in-memory ZooKeeper server.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zkcells::internal::LocalSessions;
use zkcells::internal::store::read_tree_file;
use zkcells::{Error, ErrorKind, Secret};
use zkcells_data::offline;
use zkcells_data::offline::OfflineOptions;
use zkcells_data::sources::{Consistency, Source as _, nodes_to_serve};
use zkcells_test_server::{Limits, Server, ServerBuilder};
use zkcells_text::accounts::{self, Account, AccountKind};

use super::access::ExposureArgs;
use super::listen_tls::ListenTlsArgs;
use super::{ProtocolArgs, StopSignals, at, print};
use crate::input::saved;
use crate::term::output::print_message;

/// The arguments of `zk test-server`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The server speaks ZooKeeper's protocol to clients in any language. Its tree is lost on exit.

The first line of output ends with the connect string: `listening on 127.0.0.1:2181`.
With --control, the second line ends with the address of the control API. Use it as in
`curl -X POST 'http://127.0.0.1:PORT/stop?member=1'`. Without a member or session, a request
applies to all of them.

  POST /reset                          reset the tree and the clock
  POST /stop, /start, /restart         ?member=1; the tree and the sessions survive
  POST /lose-quorum, /restore-quorum   partition the members, or heal the partition
  POST /expire, /drop                  ?session=0x1234; expire it, or close its connection
  POST /lose-reply?op=create&path=/a   execute the next such request, and lose its reply
  POST /throttle-request?op=create     reply ThrottledOp to the next such request
  POST /throttle?percent=30            reply ThrottledOp to this share of the requests
  POST /snapshot, /restore             save the tree; restore it, and expire all sessions
  POST /delay?ms=100                   delay each reply
  POST /advance?ms=60000               move the clock; connected sessions survive
  POST /heal                           clear all faults
  GET  /state                          the members with their modes and sessions, as JSON

With a COMMAND, zk starts the server, runs the command, and stops the server when the command
exits. The command gets the address in $ZK_SERVER, and the control address in $ZK_CONTROL.

Examples:
  zk test-server --port 0 -- make test
  zk test-server --port 0 --exit-with-parent --tree tree.json
  zk test-server --members 3 --port 0 --control 127.0.0.1:0")]
pub(crate) struct TestServerArgs {
    /// The port; 0 picks a free one. Each additional PORT is for another member
    #[arg(long, value_name = "PORT", default_value = "2181")]
    port: Vec<u16>,
    /// A command to run against the server
    #[arg(last = true)]
    pub(super) command: Vec<OsString>,
    /// Start with these nodes: a JSON object such as {"/app/motd": "hello"}, a backup, or a data directory
    #[arg(long, value_name = "FILE|DIR")]
    pub(super) tree: Option<PathBuf>,
    /// Serve the control API for tests at this address; see below
    #[arg(long, value_name = "IP:PORT")]
    pub(super) control: Option<SocketAddr>,
    /// The digest identity of the superuser, such as super:D/InIHSb7yEEbrWz8b9l71RjZJU=
    #[arg(long, value_name = "USER:HASH")]
    super_digest: Option<String>,
    /// Users for SASL DIGEST-MD5 authentication: a file with lines such as alice:password
    #[arg(long, value_name = "FILE")]
    sasl_users: Option<PathBuf>,
    /// Act as an ensemble of N members, each with a port of its own [default: one for each --port]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=99))]
    members: Option<u8>,
    /// Without a quorum, serve reads to clients that allow it, like readonlymode.enabled
    #[arg(long)]
    read_only_mode: bool,
    /// A TLS port with --listen-cert; 0 picks a free one. May be repeated, once for each member
    #[arg(long, value_name = "PORT", requires = "listen_cert")]
    secure_port: Vec<u16>,
    /// ZooKeeper's minSessionTimeout [default: 2 ticks]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    min_session_timeout: Option<Duration>,
    /// ZooKeeper's maxSessionTimeout [default: 20 ticks]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    max_session_timeout: Option<Duration>,
    /// How often emptied containers are deleted, like znode.container.checkIntervalMs
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    container_check_interval: Duration,
    /// Reject writes that exceed the hard limit of a quota, like enforceQuota; see zk quota
    #[arg(long)]
    enforce_quota: bool,
    /// Let clients create TTL nodes, like extendedTypesEnabled
    #[arg(long)]
    ttl_nodes: bool,
    /// Imitate an ensemble that has run for years, with high zxids and server ids, and the nodes of other
    /// applications. With an odd SEED, the sequence counters and versions of the initial nodes are about to overflow
    #[arg(long, value_name = "SEED")]
    age: Option<u64>,
    /// Use local sessions, like localSessionsEnabled; needs at least 2 members
    #[arg(long, value_enum, value_name = "MODE")]
    local_sessions: Option<LocalSessionsArg>,
    /// The maximum total size of all paths and data
    #[arg(long, help_heading = super::LIMITS_HEADING, value_name = "SIZE", default_value = "4G")]
    #[arg(value_parser = zkcells_text::parse_size::<usize>)]
    max_bytes: usize,
    #[command(flatten)]
    protocol: ProtocolArgs,
    #[command(flatten)]
    pub(super) exposure: ExposureArgs,
    #[command(flatten)]
    listen_tls: ListenTlsArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum LocalSessionsArg {
    Upgrading,
    NotUpgrading,
}

impl TestServerArgs {
    /// Rejects options that do not work together, and ports that other machines can reach unprotected.
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.listen_tls.tls().is_some() && self.secure_port.is_empty() {
            return Err("--listen-cert applies only to --secure-port; add --secure-port".into());
        }
        self.exposure.check_zookeeper(self.protocol.address, "")?;
        match self.control.filter(|control| self.exposure.is_exposed(control.ip())) {
            Some(control) => Err(format!(
                "--control {control} lets other machines reset the tree; add --insecure on a trusted network"
            )),
            None => Ok(()),
        }
    }

    /// Returns the TCP addresses that the options name.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        let ports = self.port.iter().chain(&self.secure_port);
        ports.map(|port| (self.protocol.address, *port).into()).chain(self.control).collect()
    }

    async fn options(&self, files: &OfflineOptions) -> Result<ServerBuilder, Error> {
        let more_ports: Vec<u16> = self.port.iter().skip(1).copied().collect();
        let tls = self.listen_tls.tls();
        let options = match &self.tree {
            None => Server::memory(),
            Some(name) => load_tree(name, files).await?,
        };
        let users = self.sasl_users.as_deref().map(read_sasl_users).transpose();
        let users = users.map_err(|why| {
            Error::new("test-server", "--sasl-users", ErrorKind::Config).with_detail(why)
        })?;
        let options = users.into_iter().flatten().fold(options, ServerBuilder::with_sasl_user);
        let options = self.super_digest.iter().fold(options, ServerBuilder::with_super_digest);
        let options = self
            .min_session_timeout
            .into_iter()
            .fold(options, ServerBuilder::with_min_session_timeout);
        let options = self
            .max_session_timeout
            .into_iter()
            .fold(options, ServerBuilder::with_max_session_timeout);
        let options = if self.read_only_mode { options.with_read_only_mode() } else { options };
        let options = if self.enforce_quota { options.with_enforced_quotas() } else { options };
        let options = if self.ttl_nodes { options.with_ttl_nodes() } else { options };
        let options =
            tls.into_iter().fold(options, |it, tls| it.with_tls(tls, self.secure_port.clone()));
        let options = self.age.into_iter().fold(options, ServerBuilder::with_age);
        let local_sessions = match self.local_sessions {
            None => LocalSessions::Disabled,
            Some(LocalSessionsArg::Upgrading) => LocalSessions::Upgrading,
            Some(LocalSessionsArg::NotUpgrading) => LocalSessions::NotUpgrading,
        };
        Ok(options
            .with_local_sessions(local_sessions)
            .with_members(self.members.map_or(more_ports.len() + 1, usize::from))
            .with_member_ports(more_ports)
            .with_container_check_interval(self.container_check_interval))
    }
}

pub(super) async fn run(
    args: &TestServerArgs,
    files: &OfflineOptions,
    stop: &mut StopSignals,
) -> Result<u8, Error> {
    let protocol = &args.protocol;
    let address = (protocol.address, args.port.first().copied().unwrap_or_default()).into();
    let options = args.options(files).await?;
    let mut server =
        (args.exposure.allow_host.iter().fold(options, ServerBuilder::with_allowed_host))
            .with_version(protocol.version_as)
            .with_tick(protocol.tick)
            .with_limits(protocol.limits(Limits::default().frame))
            .with_max_per_address(protocol.max_per_address.unwrap_or(0))
            .with_max_watches(protocol.max_watches)
            .with_max_bytes(args.max_bytes)
            .bind(address)
            .await
            .map_err(at(address))?;
    let mut lines = format!("listening on {}\n", server.connect_string());
    if let Some(address) = args.control {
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

/// Reads the `user:password` lines of `--sasl-users`.
fn read_sasl_users(file: &Path) -> Result<Vec<Secret>, String> {
    let text = Secret::from_file(file)?;
    let users = accounts::parse(text.expose(), AccountKind::Password).map(|account| {
        let Account { line, name, secret } = account?;
        let login = Some(format!("{name}:{secret}")).filter(|login| login.is_ascii());
        login.map(Secret::new).ok_or_else(|| format!("line {line} is not ASCII"))
    });
    let users: Result<Vec<Secret>, String> = users.collect();
    let users = users.map_err(|why| format!("{}, {why}", file.display()))?;
    // Without users, the server would not ask for a password.
    Some(users)
        .filter(|users| !users.is_empty())
        .ok_or_else(|| format!("{} has no user", file.display()))
}

/// Returns the options of a server with the nodes of `--tree`.
async fn load_tree(name: &Path, files: &OfflineOptions) -> Result<ServerBuilder, Error> {
    if name.is_dir() || offline::is_snapshot(name) || offline::is_backup(name) {
        let tree = saved::open(name, files)?;
        if let Consistency::Inconsistent(why) = tree.consistency() {
            print_message(format!("the source is inconsistent: {why}"));
        }
        if !tree.has_acls() {
            print_message("the backup has no ACLs, so all nodes are open to all clients");
        }
        return Server::memory().with_nodes(nodes_to_serve(&tree).await?);
    }
    Server::memory().with_tree(read_tree_file(name)?)
}
