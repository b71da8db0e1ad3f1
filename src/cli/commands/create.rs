//! `zk create`: creates one node in any mode.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

use crate::conn::ConnExt as _;
use crate::inspect::item::Item;
use crate::model::{CreateOptions, Error, ErrorKind, Mode, ZkPath};
use crate::tree;

use super::acl;
use crate::cli::child::command::lost_error;
use crate::cli::context::{Context, LOST};
use crate::cli::input::endpoint::Endpoint;
use crate::cli::input::target;
use crate::cli::term::names::{display_name, with_parent_hint};
use crate::cli::term::output::{Stop, print_message};

/// The arguments of `zk create`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
zk prints the path of the new node.

Examples:
  zk create -p /zk/nyc/app/config on
  zk create -s /zk/nyc/app/jobs/job- --file job.json
  zk create -e /zk/nyc/app/maintenance &
  zk create --ttl 1h --acl auth::cdrwa /zk/nyc/app/token -")]
pub(crate) struct Create {
    /// Create missing parents
    #[arg(short)]
    parents: bool,
    /// Create an ephemeral node, and keep running: the node is deleted when zk exits
    #[arg(short, long, conflicts_with_all = ["container", "ttl"])]
    pub(crate) ephemeral: bool,
    #[command(flatten)]
    node: NewNode,
}

/// The arguments of a new node that `zk create` and `zk multi` have in common.
#[derive(Debug, clap::Args)]
pub(crate) struct NewNode {
    /// Append the parent's next sequence number to the name
    #[arg(short, long)]
    sequential: bool,
    /// Servers delete the node after its last child is deleted
    #[arg(short, long, conflicts_with_all = ["sequential", "ttl"])]
    container: bool,
    /// Servers delete the node if it has no children and is not written for this long
    #[arg(short, long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
    /// The access list, as for `zk acl set` [default: that of the cell]
    #[arg(long, value_name = "ENTRIES")]
    acl: Option<String>,
    /// Read the password for a digest entry from this file instead of the terminal
    #[arg(long, value_name = "FILE", requires = "acl")]
    password_file: Option<PathBuf>,
    /// The new node, without wildcards
    path: String,
    #[command(flatten)]
    pub(crate) data: Data,
}

/// The data of a node.
#[derive(Debug, clap::Args)]
pub(crate) struct Data {
    /// The data; - reads it from standard input
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Read the data from this file
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
}

impl Data {
    /// Returns the value, or the content of the file up to `max_bytes` bytes.
    pub(crate) async fn read(self, max_bytes: usize) -> Result<Bytes, Error> {
        match self.file {
            Some(file) => Endpoint::File(file).read(max_bytes).await,
            None => Ok(self.value.unwrap_or_default().into()),
        }
    }
}

impl NewNode {
    /// Returns the path. After a final slash, the number of a sequential node is its whole name.
    pub(crate) fn path(&self) -> Result<ZkPath, Error> {
        let path = target::literal(&self.path)?;
        match self.sequential && self.path.ends_with('/') && !path.is_root() {
            true => ZkPath::sequence_prefix(format!("{path}/")),
            false => Ok(path),
        }
    }

    pub(crate) fn options(&self) -> Result<CreateOptions, Stop> {
        let options = CreateOptions::from(match (self.ttl, self.sequential) {
            _ if self.container => Mode::Container,
            (Some(ttl), true) => Mode::TtlSequential(ttl),
            (Some(ttl), false) => Mode::Ttl(ttl),
            (None, true) => Mode::PersistentSequential,
            (None, false) => Mode::Persistent,
        });
        Ok(match &self.acl {
            Some(list) => options.with_acl(acl::parse(list, self.password_file.as_deref())?),
            None => options,
        })
    }
}

pub(crate) async fn run(context: &mut Context, args: Create) -> Result<(), Stop> {
    let Create { parents, ephemeral, node } = args;
    let (path, mut options) = (node.path()?, node.options()?);
    if ephemeral {
        options.mode = if node.sequential { Mode::EphemeralSequential } else { Mode::Ephemeral };
    }
    let data = match node.data.value.as_deref() {
        Some("-") => Endpoint::Stream.read(context.max_node_size()).await?,
        _ => node.data.read(context.max_node_size()).await?,
    };
    let created = match parents {
        true => tree::create_all(&*context.conn, &path, data, options).await,
        false => context.conn.create(&path, data, options).await,
    };
    let (path, stat) = created.map_err(|err| match err.kind() {
        ErrorKind::NodeExists => err.with_detail("zk set changes its data"),
        _ => with_parent_hint(err, &path),
    })?;
    let lease = if ephemeral { Some(context.conn.lease_seen(&path, &stat).await?) } else { None };
    context.out.item(|| Item::new(&path).with("stat", stat))?;
    context.out.line(display_name(&path))?;
    if let Some(lease) = lease {
        context.out.flush()?;
        if context.out.is_terminal() {
            print_message("create: the node exists until this process ends; press Ctrl-C");
        }
        let loss = lease.lost().await;
        context.print(lost_error(&path, loss, "the node is no longer held"));
        context.exit_with(LOST);
    }
    Ok(())
}
