//! `zk cp`: copies data between nodes and files, also between cells.

mod write;

use std::collections::HashSet;
use std::sync::Arc;

use crate::conn::Conn;
use crate::model::{Error, ErrorKind, ZkPath};
use crate::tree::{Aspects, SyncOptions};

use self::write::{Copy, Writer, item};
use super::sync;
use crate::cli::args::Nodes;
use crate::cli::context::{Context, Missing};
use crate::cli::input::endpoint::Endpoint;
use crate::cli::input::location::Location;
use crate::cli::input::read_ahead::ReadAhead;
use crate::cli::input::{address, new_file, target};
use crate::cli::term::names::is_node;
use crate::cli::term::output::Stop;

/// The largest number of copies in one batch.
const MAX_BATCH_NODES: usize = 4000;
/// A batch is also written when its data has this many bytes.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The arguments of `zk cp`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk cp /zk/nyc/motd motd.txt       node to file
  zk cp motd.txt /zk/nyc/motd       file to node; missing parents are created
  zk cp '/zk/nyc/conf/*' conf/      several nodes into a directory
  echo hello | zk cp - /zk/nyc/motd

Names that begin with /zk/ or zk:// are nodes, - is standard input or output,
and all others are files. With --server, all names that begin with / are nodes;
write file:/tmp/x for the file /tmp/x. If there are several sources, or the
destination ends with a slash, each copy keeps its name and goes into the
destination. Existing data is overwritten. Use zk sync for an exact copy.

A copy of a protected node is never more open than that node. A new node gets
the same ACL. An existing node that allows more is refused. With -r it gets the
same ACL, if no client gains a permission and it keeps an administrator.

Files are written in place. Unless all clients may read the node, the file is
first restricted to its owner; that does not stop a process that has it open.")]
pub(crate) struct Cp {
    /// Also copy all descendants and sequence counters, from nodes to nodes
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    /// Only show what would be copied
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Ignore the ACLs of the sources, which is faster; new nodes get the default ACL of their cell
    #[arg(long)]
    no_acl: bool,
    /// With -r and without credentials: let protected nodes be open to all clients while they are written
    #[arg(long, requires = "recursive")]
    open_temporarily: bool,
    /// Nodes or files, or - for standard input; wildcards are allowed
    #[arg(required = true, value_name = "SOURCE")]
    pub(crate) sources: Vec<String>,
    /// A node or a file, or - for standard output
    pub(crate) destination: String,
}

/// The connection to the sources or to the destination.
struct Side<'a> {
    conn: Arc<dyn Conn>,
    /// The servers of a `zk://` address.
    servers: Option<&'a str>,
}

impl<'a> Side<'a> {
    fn open(context: &mut Context, texts: &'a [String]) -> Result<Self, Stop> {
        let nodes = texts.iter().map(String::as_str).filter(|text| node_path(text).is_some());
        let servers = address::common_servers(nodes).map_err(Stop::Usage)?;
        let conn = match servers {
            Some(servers) => context.connect_quorum(servers)?,
            None => context.conn.clone(),
        };
        Ok(Side { conn, servers })
    }

    fn subtree(&self, context: &mut Context, root: ZkPath) -> Result<Location, Error> {
        match self.servers {
            Some(servers) => Location::on_servers(context, servers, root),
            None => Ok(Location::nodes(context, vec![root])),
        }
    }
}

/// Returns the path or pattern in `text`, unless `text` names a file.
fn node_path(text: &str) -> Option<&str> {
    (is_node(text) || address::is_address(text)).then(|| address::path(text))
}

pub(crate) async fn run(context: &mut Context, args: Cp) -> Result<(), Stop> {
    let to = match Endpoint::new(&args.destination)? {
        Endpoint::File(file) if file.as_os_str() == new_file::STDOUT => Endpoint::Stream,
        to => to,
    };
    if to == Endpoint::Stream && context.out.is_json() {
        return Err(usage_error("-", "raw data would break the JSON output; use zk cat --json"));
    }
    if to.path().is_none() && !args.sources.iter().any(|source| node_path(source).is_some()) {
        return Err(usage_error("", "source or destination must be a node, such as /zk/<cell>/…"));
    }
    let source = Side::open(context, &args.sources)?;
    let destination = Side::open(context, std::slice::from_ref(&args.destination))?;
    let is_pattern = |path| target::pattern(target::trimmed(path)).is_ok_and(|it| !it.is_literal());
    let has_pattern = args.sources.iter().filter_map(|text| node_path(text)).any(is_pattern);
    let several = args.sources.len() > 1;
    let sources = expand(context, &*source.conn, &args.sources).await?;
    let several = several || sources.len() > 1;
    let is_directory = match &to {
        Endpoint::Stream => false,
        _ if args.destination.ends_with('/') => true,
        // The number of matches must not decide whether the destination is overwritten.
        Endpoint::Node(_) => several || has_pattern,
        Endpoint::File(file) if file.is_dir() => true,
        Endpoint::File(_) if several => {
            let why = "several sources need a directory as destination; create it first";
            return Err(usage_error(&args.destination, why));
        }
        Endpoint::File(_) => false,
    };
    let mut copies = Vec::new();
    let mut destinations = HashSet::new();
    for (from, missing) in sources {
        match if is_directory { to.child_for(&from) } else { Ok(to.clone()) } {
            Ok(to) if to != Endpoint::Stream && !destinations.insert(to.clone()) => {
                let err = Error::new("", from.to_string(), ErrorKind::BadArguments);
                let why = format!("another source is copied to {}, too", to.display_name());
                context.report(err.with_detail(why));
            }
            Ok(to) => copies.push((from, missing, to)),
            Err(err) => context.report(err),
        }
    }
    if args.recursive {
        let options = SyncOptions {
            aspects: Aspects { acl: !args.no_acl, counters: true },
            only_restrict: true,
            open_temporarily: args.open_temporarily,
            keep_extra: true,
            dry_run: args.dry_run,
            ..SyncOptions::default()
        };
        for (from, _, to) in copies {
            let (Endpoint::Node(from), Endpoint::Node(to)) = (from, to) else {
                return Err(usage_error("", "-r copies nodes to nodes; use zk backup for a file"));
            };
            let (from, to) = (source.subtree(context, from)?, destination.subtree(context, to)?);
            sync::apply(context, &from, &to, &options).await?;
        }
        return Ok(());
    }
    let paths: Vec<_> = copies.iter().filter_map(|(from, ..)| from.path().cloned()).collect();
    let max_bytes = context.max_node_size();
    let mut ahead = ReadAhead::new(source.conn.clone(), paths);
    let acls_from = (!args.no_acl).then_some(&*source.conn);
    let writer = Writer { conn: &*destination.conn, acls_from };
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for (from, missing, to) in copies {
        let data = match from {
            Endpoint::Node(_) => match ahead.next().await {
                Some(node) => node.map(|node| (node.data, Some(node.stat))),
                // Cannot happen: there is a reply for each path.
                None => break,
            },
            _ => from.read(max_bytes).await.map(|data| (data, None)),
        };
        match data {
            Ok((data, _)) if args.dry_run => {
                context.count_success();
                context.out.line(format!(
                    "copy {} to {}",
                    from.display_name(),
                    to.display_name()
                ))?;
                context.out.item(|| item(&from, &to, &data))?;
            }
            Ok((data, stat)) => {
                bytes += data.len();
                batch.push(Copy { from, missing, to, data, stat });
            }
            Err(err) => context.report_unless(missing, err),
        }
        if batch.len() >= MAX_BATCH_NODES || bytes >= MAX_BATCH_BYTES {
            writer.write(context, std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
    }
    writer.write(context, batch).await
}

/// Returns the sources in the order of the command line, with patterns replaced by their matches.
async fn expand(
    context: &mut Context,
    conn: &dyn Conn,
    texts: &[String],
) -> Result<Vec<(Endpoint, Missing)>, Error> {
    let mut sources = Vec::new();
    for text in texts {
        if let Some(path) = node_path(text) {
            let nodes = Nodes { force: false, paths: vec![path.into()] };
            let found = target::resolve_on(context, conn, &nodes).await.into_iter();
            sources.extend(found.map(|target| (Endpoint::Node(target.path), target.missing)));
        } else {
            sources.push((Endpoint::new(text)?, Missing::Report));
        }
    }
    Ok(sources)
}

fn usage_error(place: &str, why: &str) -> Stop {
    Stop::Usage(Error::new("", place, ErrorKind::BadArguments).with_detail(why))
}
