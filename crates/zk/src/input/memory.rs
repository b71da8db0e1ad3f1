//! The options of `zk serve` that only the in-memory server has.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zkcells::tree::{Consistency, Source as _};
use zkcells::{Error, ErrorKind, LocalSessions, Secret, Tls};
use zkcells_data::offline;
use zkcells_data::offline::OfflineOptions;
use zkcells_server::{Server, ServerBuilder};

use crate::input::saved;
use crate::term::output::print_message;

/// The heading of these options in `zk serve --help`.
pub(crate) const MEMORY_HEADING: &str = "In-memory server";

/// The tree, the members and the settings of the in-memory server.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = MEMORY_HEADING)]
pub(crate) struct MemoryArgs {
    /// Start with these nodes: a JSON object such as {"/app/motd": "hello"}, a backup, or a data directory
    #[arg(long, value_name = "FILE|DIR", requires = "memory")]
    pub(crate) tree: Option<PathBuf>,
    /// Serve the control API for tests at this address; see below
    #[arg(long, value_name = "IP:PORT", requires = "memory")]
    pub(crate) control: Option<SocketAddr>,
    /// The digest identity of the superuser, such as super:D/InIHSb7yEEbrWz8b9l71RjZJU=
    #[arg(long, value_name = "USER:HASH", requires = "memory")]
    super_digest: Option<String>,
    /// Users for SASL DIGEST-MD5 authentication: a file with lines such as alice:password
    #[arg(long, value_name = "FILE", requires = "memory")]
    sasl_users: Option<PathBuf>,
    /// Act as an ensemble of N members, each with a port of its own [default: one for each --port]
    #[arg(long, value_name = "N", requires = "memory")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=99))]
    members: Option<u8>,
    /// Without a quorum, serve reads to clients that allow it, like readonlymode.enabled
    #[arg(long, requires = "memory")]
    read_only_mode: bool,
    /// A TLS port with --listen-cert; 0 picks a free one. May be repeated, once for each member
    #[arg(long, value_name = "PORT", requires_all = ["memory", "listen_cert"])]
    pub(crate) secure_port: Vec<u16>,
    /// ZooKeeper's minSessionTimeout [default: 2 ticks]
    #[arg(long, value_name = "DURATION", requires = "memory", value_parser = humantime::parse_duration)]
    min_session_timeout: Option<Duration>,
    /// ZooKeeper's maxSessionTimeout [default: 20 ticks]
    #[arg(long, value_name = "DURATION", requires = "memory", value_parser = humantime::parse_duration)]
    max_session_timeout: Option<Duration>,
    /// How often emptied containers are deleted, like znode.container.checkIntervalMs
    #[arg(long, value_name = "DURATION", default_value = "1m", requires = "memory")]
    #[arg(value_parser = humantime::parse_duration)]
    container_check_interval: Duration,
    /// Reject writes that exceed the hard limit of a quota, like enforceQuota; see zk quota
    #[arg(long, requires = "memory")]
    enforce_quota: bool,
    /// Look years old: high zxids and server ids, and other applications' nodes. With an odd SEED, the
    /// sequence counters and versions of the initial nodes are about to overflow
    #[arg(long, value_name = "SEED", requires = "memory")]
    age: Option<u64>,
    /// Use local sessions, like localSessionsEnabled; needs at least 2 members
    #[arg(long, value_enum, value_name = "MODE", requires = "memory")]
    local_sessions: Option<LocalSessionsArg>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum LocalSessionsArg {
    Upgrading,
    NotUpgrading,
}

impl MemoryArgs {
    /// Returns the options of a server whose members after the first have `more_ports`.
    pub(crate) async fn options(
        &self,
        more_ports: Vec<u16>,
        tls: Option<Tls>,
        files: &OfflineOptions,
    ) -> Result<ServerBuilder, Error> {
        let options = match &self.tree {
            None => Server::memory(),
            Some(name) => load_tree(name, files).await?,
        };
        let users = self.sasl_users.as_deref().map(read_sasl_users).transpose();
        let users = users.map_err(|why| {
            Error::new("serve", "--sasl-users", ErrorKind::Config).with_detail(why)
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
        let options =
            tls.into_iter().fold(options, |it, tls| it.with_tls(tls, self.secure_port.clone()));
        let options = match self.age {
            Some(seed) => options.with_age(seed),
            None => options,
        };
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

/// Reads the `user:password` lines of `--sasl-users`.
fn read_sasl_users(file: &Path) -> Result<Vec<Secret>, String> {
    let text = Secret::from_file(file)?;
    let lines = text.expose().lines().enumerate();
    let users = lines.map(|(index, line)| {
        if line.contains(':') && line.is_ascii() {
            Ok(Secret::new(line))
        } else {
            Err(format!("{}, line {}: expected user:password in ASCII", file.display(), index + 1))
        }
    });
    users.collect()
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
        return Server::memory().with_nodes(&tree).await;
    }
    Server::memory().with_tree(std::fs::read_to_string(name).map_err(|err| {
        Error::new("serve", name.display().to_string(), ErrorKind::Io).with_cause(err)
    })?)
}
