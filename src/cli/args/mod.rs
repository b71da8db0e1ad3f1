//! The clap definition of the `zk` command line: global options (`Args`) and subcommands (`Verb`).
//!
//! Doc comments on the derived types are the `--help` texts. Many verbs define their arguments in their own
//! modules.

mod locks;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Parser, Subcommand};

use crate::model::{Auth, Error, ErrorKind, Secret, Tls};

use super::term::output::OutputFormat;

pub(super) use locks::{Elect, Elock, Lock, Qlock, Run, Supervise};

const AFTER_HELP: &str = "\
Paths:
  /zk/nyc/app         the node `app` in the cell `nyc`
  /zk/local/app       the same node in the cell of this host
  /zk/global/app      the same node in the cell that spans all sites
  '/zk/*/app'         the same node in all cells
  zk://host:2181/app  the node `app` on these servers, without a configuration

Commands that read, and `rm`, accept the wildcards * ? [a-z] {a,b}. Quote them
for the shell.

Printed names can be given back to zk: special characters are escaped, such as
[*] for a star. With --literal or --json, names are plain text.

Cells are listed in the file that $ZK_CLIENT_CONFIG names, or in
/etc/zookeeper/zk_client.json. With --server, no file is needed:

  zk --server localhost:2181 ls /

Exit codes:
  0  done
  1  an error; stderr says which
  2  wrong usage; nothing was done
  3  some cells or subtrees could not be read, and the rest is complete; or
     compared trees differ
  4  a lock, a leadership or a node was lost
  5  a lock, a leadership or a node was not acquired within --timeout";

/// The heading of the global options in help texts.
const GLOBAL_HEADING: &str = "Global options";

/// Read and write one tree over many ZooKeeper quorums.
#[derive(Debug, Parser)]
#[command(name = "zk", version, after_help = AFTER_HELP, arg_required_else_help = true)]
pub(super) struct Args {
    /// Use only this quorum, without a configuration. Paths have no /zk/CELL prefix
    /// [env: ZK_SERVER]
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, value_name = "HOST:PORT[/CHROOT]")]
    pub(super) server: Option<String>,

    /// The file that lists the cells [env: ZK_CLIENT_CONFIG]
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,

    /// The cell that `local` stands for [env: ZK_CLIENT_LOCAL_CELL]
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, value_name = "CELL")]
    pub(super) local_cell: Option<String>,

    /// The servers of the cell `global`
    #[arg(long, env = "ZK_GLOBAL_ADDRS", hide_env_values = true, global = true, help_heading = GLOBAL_HEADING, value_name = "ADDRS")]
    pub(super) global_addrs: Option<String>,

    /// The session timeout to request from the servers [default: 30s]
    #[arg(
        long, global = true, help_heading = GLOBAL_HEADING, value_name = "DURATION",
        env = "ZK_SESSION_TIMEOUT", hide_env_values = true, value_parser = humantime::parse_duration
    )]
    pub(super) session_timeout: Option<Duration>,

    /// Time limit of each operation [default: 10s]
    #[arg(
        long, global = true, help_heading = GLOBAL_HEADING, value_name = "DURATION",
        env = "ZK_TIMEOUT", hide_env_values = true, value_parser = humantime::parse_duration
    )]
    pub(super) timeout: Option<Duration>,

    #[command(flatten)]
    pub(super) access: Access,

    /// Print JSON; for most commands, an array with one object per node
    #[arg(long, env = "ZK_JSON", hide_env_values = true, value_parser = FalseyValueParser::new(), global = true, help_heading = GLOBAL_HEADING)]
    pub(super) json: bool,

    /// End each line with a null byte, for xargs -0
    #[arg(short = '0', long = "print0", global = true, help_heading = GLOBAL_HEADING)]
    pub(super) print0: bool,

    /// Read and print names as plain text: no wildcards, no escapes
    #[arg(long, env = "ZK_LITERAL", hide_env_values = true, value_parser = FalseyValueParser::new(), global = true, help_heading = GLOBAL_HEADING)]
    pub(super) literal: bool,

    /// The servers of the PATH arguments, if they are `zk://` addresses.
    #[arg(skip)]
    pub(super) path_servers: Option<String>,

    #[command(subcommand)]
    pub(super) verb: Verb,
}

/// The options for TLS and authentication.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Access to secured servers")]
pub(super) struct Access {
    /// Encrypt the connections to all cells; the other --tls options imply it
    #[arg(long, env = "ZK_TLS", hide_env_values = true, value_parser = FalseyValueParser::new(), global = true)]
    tls: bool,

    /// The certificates of the trusted authorities, in PEM [default: those of this system]
    #[arg(long, env = "ZK_TLS_CA", hide_env_values = true, global = true, value_name = "FILE")]
    tls_ca: Option<PathBuf>,

    /// The client certificate, in PEM
    #[arg(long, env = "ZK_TLS_CERT", hide_env_values = true, global = true, value_name = "FILE")]
    tls_cert: Option<PathBuf>,

    /// The private key of --tls-cert, in PEM
    #[arg(long, env = "ZK_TLS_KEY", hide_env_values = true, global = true, value_name = "FILE")]
    tls_key: Option<PathBuf>,

    /// The name in the certificates of the servers, if it is not their host name
    #[arg(
        long,
        env = "ZK_TLS_SERVER_NAME",
        hide_env_values = true,
        global = true,
        value_name = "NAME"
    )]
    tls_server_name: Option<String>,

    /// Credentials for all cells, such as digest:FILE. FILE contains user:password
    #[arg(
        long,
        env = "ZK_AUTH",
        hide_env_values = true,
        global = true,
        value_name = "SCHEME:FILE",
        value_delimiter = ','
    )]
    auth: Vec<String>,
}

impl Access {
    pub(super) fn tls(&self) -> Option<Tls> {
        let mut tls = Tls::default();
        tls.ca.clone_from(&self.tls_ca);
        tls.cert.clone_from(&self.tls_cert);
        tls.key.clone_from(&self.tls_key);
        tls.server_name.clone_from(&self.tls_server_name);
        (self.tls || tls != Tls::default()).then_some(tls)
    }

    /// Reads the credentials. Errors never quote the option values, which may be passwords typed by mistake.
    pub(super) fn credentials(&self) -> Result<Vec<Auth>, Error> {
        let read = |text: &String| match text.split_once(':') {
            Some((scheme, file)) if Path::new(file).is_file() => {
                Auth::with_secret(scheme, Secret::from_file(Path::new(file))?)
            }
            _ => Err("expected SCHEME:FILE, such as digest:alice.txt, and an existing file".into()),
        };
        let credentials: Result<Vec<Auth>, String> = self.auth.iter().map(read).collect();
        credentials.map_err(|why| Error::new("--auth", "", ErrorKind::Config).with_detail(why))
    }
}

/// The verbs.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Show all cells: state, latency, server version and address
    Cells(Cells),
    /// List the children of nodes
    Ls(Ls),
    /// Print the data of nodes
    Cat(Cat),
    /// Print the metadata and access lists of nodes
    Stat(Stat),
    #[command(flatten)]
    Search(super::input::search::Verb),
    /// Create empty nodes, or update the modification time of nodes
    Touch(Touch),
    /// Show and change access lists
    Acl(Acl),
    /// Add and remove permissions in access lists
    Chmod(super::commands::acl::chmod::Chmod),
    /// Show and change the limits of subtrees
    #[command(subcommand)]
    Quota(super::commands::quota::Quota),
    /// Create a node: plain, sequential, ephemeral, container or with TTL
    Create(super::commands::create::Create),
    /// Change the data of a node in an editor
    Edit(super::commands::edit::Edit),
    /// Apply several writes together or not at all
    Multi(super::commands::multi::Multi),
    /// Write data to an existing node
    Set(Set),
    /// Copy data between nodes and files
    Cp(super::commands::cp::Cp),
    /// Delete nodes
    Rm(Rm),
    /// Save subtrees to a file
    Backup(super::commands::backup::Backup),
    /// Make a subtree equal to a backup
    Restore(super::commands::sync::Restore),
    /// Make a subtree equal to another one, also in another quorum
    Sync(super::commands::sync::SyncTrees),
    /// Compare subtrees and backups
    Diff(super::commands::diff::Diff),
    /// Save the data of subtrees to a zip archive, as Vitess does
    Zip(super::commands::zip::Zip),
    /// Write the files of a zip archive to nodes
    Unzip(super::commands::zip::Unzip),
    /// Run a command while holding a lock
    Lock(Lock),
    /// Run a command while this process is the leader
    Elect(Elect),
    /// Show who holds a lock, who leads, and who waits
    Who(super::commands::who::Who),
    /// Hold an ephemeral node until this process gets a signal
    Elock(Elock),
    /// Wait until a node is the first in its queue
    Qlock(Qlock),
    /// Print nodes and their changes, or run a command after changes
    Watch(super::commands::watch::Watch),
    /// Wait until a node exists, is gone, has a value, or changes
    Wait(super::commands::wait::WaitFor),
    /// Close a barrier, open it, or wait until it is open
    Barrier(super::commands::barrier::Barrier),
    /// Run a gateway to all cells, or an in-memory server for tests
    #[cfg(feature = "serve")]
    Serve(Box<super::commands::serve::Serve>),
    /// Generate load, and measure throughput and latency
    Load(super::commands::load::Load),
    /// Show and change the DNS records of services
    #[command(subcommand)]
    Dns(super::commands::dns::Dns),
    /// Answer PowerDNS queries for the names of services
    Pdns(super::commands::pdns::Pdns),
    /// Print the script that completes verbs, flags and paths in a shell
    Completion(super::commands::completion::Completion),
    /// Write manual pages
    Man(super::commands::man::Man),
    /// Supervise the command of `lock` or `elect` (internal)
    #[command(hide = true)]
    Supervise(Supervise),
    /// Show the ranges of a shard lock and their holders
    Shards(super::commands::shards::Shards),
    /// Set up, check and repair a cell replicated on several quorums
    #[command(subcommand)]
    Global(super::commands::global::Global),
}

/// How long an interactive command waits for a cell that refuses connections. This is long enough for a
/// starting server, yet a wrong address fails fast.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

impl Args {
    /// The address of the only quorum, if there is no configuration of cells.
    ///
    /// `zk://` paths come first, then `--server`, `--config` and `$ZK_SERVER`.
    pub(super) fn only_server(&self) -> Option<String> {
        let from_env = || match self.config {
            Some(_) => None,
            None => std::env::var("ZK_SERVER").ok().filter(|server| !server.is_empty()),
        };
        self.path_servers.clone().or(self.server.clone()).or_else(from_env)
    }

    /// Whether the verb must distinguish null data from empty data.
    pub(super) fn needs_null_data(&self) -> bool {
        match self.verb {
            Verb::Cp(_) | Verb::Backup(_) | Verb::Restore(_) | Verb::Sync(_) | Verb::Diff(_) => {
                true
            }
            Verb::Touch(_) => true,
            Verb::Cat(_) | Verb::Watch(_) | Verb::Who(_) => self.json,
            _ => false,
        }
    }

    /// How long a cell that has never answered may refuse connections; `None` for the whole
    /// timeout.
    pub(super) fn give_up_after(&self) -> Option<Duration> {
        let uses_whole_timeout =
            self.timeout.is_some() || self.verb.waits() || matches!(self.verb, Verb::Watch(_));
        (!uses_whole_timeout).then_some(GIVE_UP_AFTER)
    }
}

impl Verb {
    /// Whether `--timeout` limits the wait for a lock, a leadership, a node, a turn or a barrier.
    pub(super) fn waits(&self) -> bool {
        match self {
            Verb::Lock(_) | Verb::Elect(_) | Verb::Elock(_) | Verb::Qlock(_) | Verb::Wait(_) => {
                true
            }
            Verb::Barrier(args) => args.waits(),
            _ => false,
        }
    }

    /// Whether the verb only reads, so that closing its session has no ephemeral nodes or writes to wait for.
    pub(super) fn only_reads(&self) -> bool {
        matches!(
            self,
            Verb::Ls(_)
                | Verb::Cat(_)
                | Verb::Stat(_)
                | Verb::Search(_)
                | Verb::Who(_)
                | Verb::Watch(_)
                | Verb::Wait(_)
        )
    }

    /// Whether the verb needs no configuration, because each of its trees is a file or a `zk://` address.
    pub(super) fn needs_no_cells(&self) -> bool {
        let trees = match self {
            Verb::Cp(args) => args.sources.iter().chain([&args.destination]).collect(),
            Verb::Restore(args) => args.target.iter().collect(),
            Verb::Sync(args) => vec![&args.source, &args.target],
            Verb::Diff(args) => vec![&args.source, &args.target],
            _ => Vec::new(),
        };
        !trees.is_empty()
            && !trees.iter().any(|text| super::term::names::is_node(text) || *text == "/")
    }

    /// Returns the output format of the verb under `--json`.
    pub(super) fn json_format(&self) -> OutputFormat {
        match self {
            Verb::Watch(_) | Verb::Wait(_) => OutputFormat::Objects,
            Verb::Create(args) if args.ephemeral => OutputFormat::Objects,
            Verb::Barrier(_) => OutputFormat::Text,
            verb if verb.waits() => OutputFormat::Text,
            _ => OutputFormat::Array,
        }
    }
}

/// The nodes that a verb reads or deletes.
#[derive(Debug, clap::Args)]
pub(super) struct Nodes {
    /// Ignore missing nodes
    #[arg(short = 'f')]
    pub(super) force: bool,
    /// Paths of nodes; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

/// Accepts `-r` and `-R` for verbs that always work on whole subtrees, as the tools of that name do.
#[derive(Debug, clap::Args)]
pub(super) struct AlwaysRecursive {
    #[arg(short = 'r', short_alias = 'R', long = "recursive", hide = true)]
    _recursive: bool,
}

/// The arguments of `zk cells`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: name, state, time of a `sync`, session, session timeout, version of the
server, address. For a cell that is down, the reason follows.

All cells are asked at the same time. If servers are still starting, --timeout
60s waits for them.")]
pub(super) struct Cells {
    /// Print names and addresses only, without connecting
    #[arg(short = 'n', long)]
    pub(super) offline: bool,
}

/// The arguments of `zk ls`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Kinds in -l: - data only, d children only, n both, e ephemeral. For permissions,
see zk acl get.

Examples:
  zk ls /zk/nyc/vt                  names of the children
  zk ls -l /zk/nyc/vt               with kind, size and modification time
  zk ls -d '/zk/*/vt/tablets/*'     full paths of the tablets in all cells")]
pub(super) struct Ls {
    /// Also print kind, size and modification time; on a terminal, the start of the data too
    #[arg(short)]
    pub(super) long: bool,
    /// With -l: print the start of the decoded data even if the output is not a terminal
    #[arg(long, requires = "long")]
    pub(super) decode: bool,
    /// List the nodes themselves instead of their children, one full path per line
    #[arg(short = 'd', conflicts_with = "recursive")]
    pub(super) itself: bool,
    /// List all descendants, one full path per line
    #[arg(short = 'R', visible_short_alias = 'r', long)]
    pub(super) recursive: bool,
    #[command(flatten)]
    pub(super) nodes: Nodes,
}

/// The arguments of `zk cat`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Pipes and files get the exact bytes. A terminal gets text: gzip, zlib and zstd
are unpacked, JSON is indented, and the binary data of Java, HBase, Hadoop,
Flink, NiFi, Pulsar and Vitess is decoded. Other binary data is hexadecimal.

Examples:
  zk cat /zk/nyc/hbase/master
  zk cat --decode /zk/nyc/pinot/IDEALSTATES/events | jq .id")]
pub(super) struct Cat {
    /// Decode the data even if the output is not a terminal; with --json, add the field `text`
    #[arg(short = 'p', long, conflicts_with = "raw")]
    pub(super) decode: bool,
    /// Do not decode the data for a terminal; only escape control characters
    #[arg(long)]
    pub(super) raw: bool,
    /// Print each path before its data
    #[arg(short)]
    pub(super) long: bool,
    #[command(flatten)]
    pub(super) nodes: Nodes,
}

/// The arguments of `zk stat`.
#[derive(Debug, clap::Args)]
pub(super) struct Stat {
    #[command(flatten)]
    pub(super) nodes: Nodes,
}

/// The arguments of `zk acl`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
An access list has entries SCHEME:ID:PERMISSIONS, separated by commas:
  world:anyone:r          all clients may read
  auth::cdrwa             all users of this session (--auth) may do everything
  digest:alice:cdrwa      the user alice; zk asks for her password
  x509:CN=a,O=b:r         the client with this certificate
  ip:10.0.0.0/8:r         all clients with such an address
Permissions: c create and d delete children, r read, w write, a change this list.

Servers store `auth` as entries of the session's users. So `add auth::r` does not
replace older entries of these users: remove them by name.

Examples:
  zk acl get /zk/nyc/app
  zk acl set auth::cdrwa,world:anyone:r /zk/nyc/app -R
  zk acl remove world:anyone /zk/nyc/app")]
pub(super) struct Acl {
    #[command(subcommand)]
    pub(super) action: AclAction,
}

/// The actions of `zk acl`.
#[derive(Debug, Subcommand)]
pub(super) enum AclAction {
    /// Print access lists
    Get(AclNodes),
    /// Replace access lists
    Set(AclChange),
    /// Add entries, or replace those with the same scheme and id
    Add(AclChange),
    /// Remove the entries of users, such as digest:alice or world:anyone
    Remove(AclChange),
}

/// The nodes of `zk acl`.
#[derive(Debug, clap::Args)]
pub(super) struct AclNodes {
    /// Also all descendants
    #[arg(short = 'R', visible_short_alias = 'r', long)]
    pub(super) recursive: bool,
    #[command(flatten)]
    pub(super) nodes: Nodes,
}

/// The arguments of a change of access lists.
#[derive(Debug, clap::Args)]
pub(super) struct AclChange {
    /// Print the new lists, and change nothing
    #[arg(short = 'n', long)]
    pub(super) dry_run: bool,
    /// Allow lists without the permission `a`, which no client can change again
    #[arg(long)]
    pub(super) no_admin: bool,
    /// With -R: allow whole cells
    #[arg(long, requires = "recursive")]
    pub(super) force_top: bool,
    /// Read the password for a digest entry from this file instead of the terminal
    #[arg(long, value_name = "FILE")]
    pub(super) password_file: Option<PathBuf>,
    /// Entries, separated by commas; a hash that is not SHA-1 is digest:USER:hash=BASE64:PERMISSIONS
    #[arg(value_name = "ENTRIES")]
    pub(super) entries: String,
    #[command(flatten)]
    pub(super) nodes: AclNodes,
}

/// The arguments of `zk touch`.
#[derive(Debug, clap::Args)]
pub(super) struct Touch {
    /// Create missing parents
    #[arg(short = 'p', conflicts_with = "only_existing")]
    pub(super) parents: bool,
    /// Do not create nodes; a missing node is an error
    #[arg(short = 'c')]
    pub(super) only_existing: bool,
    /// Paths of nodes, without wildcards
    #[arg(required = true, value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

/// The arguments of `zk set`.
#[derive(Debug, clap::Args)]
pub(super) struct Set {
    /// Write only if the node has this version
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    pub(super) version: Option<i32>,
    /// An existing node, without wildcards
    pub(super) path: String,
    /// The new data; - reads it from standard input
    pub(super) value: String,
}

/// The arguments of `zk rm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To prevent accidents, -r refuses a whole cell (/zk/nyc) and the nodes directly
below it (/zk/nyc/vt), also if a wildcard matches them. Nothing is deleted then.
--force-top allows it. With --server, this protects the nodes directly below /,
and / itself is never deleted.

On a terminal, rm asks before it deletes more than 100 nodes.

Examples:
  zk rm -rn /zk/nyc/app/jobs        list what would be deleted
  zk rm -rf '/zk/*/app/jobs'        delete it in all cells")]
pub(super) struct Rm {
    /// Print the nodes, and delete nothing
    #[arg(short = 'n', long)]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Also delete all descendants
    #[arg(short, visible_short_alias = 'R', long)]
    pub(super) recursive: bool,
    /// With -r: allow whole cells and the nodes directly below them
    #[arg(long, requires = "recursive")]
    pub(super) force_top: bool,
    #[command(flatten)]
    pub(super) nodes: Nodes,
}
