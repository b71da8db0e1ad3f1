//! `zk ls`: lists the children of nodes, the nodes themselves, or all descendants.

use std::collections::HashMap;

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::internal::Namespace;
use zkcells::tree::ScanOptions;
use zkcells::{Cells, Conn, ConnExt as _, Error, ErrorKind, Read, ReadReply, Stat, ZkPath, tree};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::data_reader::DataReader;
use crate::input::descendants::Descendants;
use crate::input::target;
use crate::input::target::{NodeTarget, PathArgs};
use crate::term::describe::{coloured, long_line, missing_line, preview};
use crate::term::names::display_name;
use crate::term::observed::with_listing_progress;

/// How many subtrees are listed at the same time. Several dead cells then cost only one timeout.
const MAX_CONCURRENT_WALKS: usize = 16;

/// Nodes that are printed together.
struct Listing {
    /// The parent, if the nodes are printed as its children, without their full paths.
    parent: Option<ZkPath>,
    nodes: Vec<NodeTarget>,
}

/// The arguments of `zk ls`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Node kinds in -l: - data only, d children only, n both, e ephemeral. For
permissions, see zk acl get.

Examples:
  zk ls /zk/nyc/vt                  names of the children
  zk ls -l /zk/nyc/vt               with kind, size and modification time
  zk ls -d '/zk/*/vt/tablets/*'     full paths of the tablets in all cells")]
pub(crate) struct LsArgs {
    /// Also print kind, size and modification time; on a terminal, a data preview too
    #[arg(short)]
    long: bool,
    /// With -l: print the data preview even if the output is not a terminal
    #[arg(long, requires = "long")]
    decode: bool,
    /// List the nodes themselves instead of their children, one full path per line
    #[arg(short = 'd', conflicts_with = "recursive")]
    itself: bool,
    /// List all descendants, one full path per line
    #[arg(short = 'R', visible_short_alias = 'r', long)]
    recursive: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, mut args: LsArgs) -> Result<(), Stop> {
    // With cells, `/` is no node of any ensemble. Its only child is the list of cells.
    if !context.is_single_ensemble && args.nodes.paths == ["/"] {
        args.nodes.paths = vec![Cells::PREFIX.into()];
        if !args.recursive && !args.itself && !context.out.is_null_terminated() {
            let top = ZkPath::new(Cells::PREFIX)?;
            let stat = if args.long { Some(context.conn.exists(&top).await) } else { None };
            return show(context, &args, &NodeTarget::found(top), "zk", stat, None);
        }
        args.itself = !args.recursive;
    }
    let targets = target::resolve(context, &args.nodes).await;
    let several = targets.len() > 1;
    let mut known = HashMap::new();
    let lists = if args.itself {
        vec![Listing { parent: None, nodes: targets }]
    } else if args.recursive {
        vec![Listing {
            parent: None,
            nodes: descendants(context, &args, targets, &mut known).await,
        }]
    } else {
        children(context, targets).await
    };
    // Stats and previews are read ahead in the order of `lists`, so the loop below must consume them under the same
    // conditions.
    let needed = lists.iter().flat_map(|list| &list.nodes).filter(|node| needs_stat(&args, node));
    let mut stats =
        stats_of(context, needed.map(|node| &node.path).collect(), &known).await.into_iter();
    let is_interactive = context.out.is_terminal() && !context.out.is_json();
    let decodes = args.long && (args.decode || is_interactive);
    let has_preview = |stat: &Result<Option<Stat>, Error>| {
        decodes && matches!(stat, Ok(Some(stat)) if stat.data_length > 0)
    };
    // With -l, each node has a stat.
    let all = lists.iter().flat_map(|list| &list.nodes).zip(stats.as_slice());
    let paths = all.filter(|(_, stat)| has_preview(stat)).map(|(node, _)| node.path.clone());
    let mut ahead = DataReader::new(context.conn.clone(), paths);
    for Listing { parent, nodes } in lists {
        // The reader of `-0` is a program, which needs full paths.
        let parent = parent.filter(|_| !context.out.is_null_terminated());
        context.out.block()?;
        if let Some(parent) = &parent {
            if several {
                context.out.line(format_args!("{}:", display_name(parent)))?;
            }
            if args.long {
                context.out.line(format_args!("total: {}", nodes.len()))?;
            }
        }
        for node in nodes {
            let stat = if needs_stat(&args, &node) { stats.next() } else { None };
            let name = if parent.is_some() { node.path.name() } else { node.path.as_str() };
            let read =
                if stat.as_ref().is_some_and(has_preview) { ahead.next().await } else { None };
            let text = read.map(|read| match read {
                Ok(read) => preview(&node.path, &read.data),
                Err(err) => format!("({})", err.kind()),
            });
            // The scan has reported each node whose stat is denied.
            let is_reported = |err: &Error| args.recursive && err.kind() == ErrorKind::NoAuth;
            let stat = stat.filter(|stat| !stat.as_ref().is_err_and(is_reported));
            show(context, &args, &node, &display_name(name), stat, text)?;
        }
    }
    Ok(())
}

/// Whether the node must be read: for `-l`, and if it may be missing.
fn needs_stat(args: &LsArgs, node: &NodeTarget) -> bool {
    args.long || !node.is_found
}

/// Returns the stats of `paths`, and reads those that are not `known`.
async fn stats_of(
    context: &Context,
    paths: Vec<&ZkPath>,
    known: &HashMap<ZkPath, Stat>,
) -> Vec<Result<Option<Stat>, Error>> {
    let unknown = paths.iter().filter(|path| !known.contains_key(**path));
    let reads = unknown.map(|path| Read::Exists(ZkPath::clone(path))).collect();
    let mut replies = context.read_all(reads, stat).await.into_iter();
    let stat_of = |path| known.get(path).map(|stat| Ok(Some(*stat))).or_else(|| replies.next());
    paths.into_iter().filter_map(stat_of).collect()
}

/// Lists the children of each node. With several nodes, a childless node is listed itself.
async fn children(context: &mut Context, targets: Vec<NodeTarget>) -> Vec<Listing> {
    let several = targets.len() > 1;
    let reads = targets.iter().map(|target| Read::Children(target.path.clone())).collect();
    let replies = context.read_all(reads, names).await;
    let mut lists: Vec<Listing> = Vec::new();
    for (target, reply) in targets.into_iter().zip(replies) {
        let Some(names) = context.check(target.missing, reply) else { continue };
        let parent = target.path;
        if !several || !names.is_empty() {
            let nodes = names.iter().map(|name| NodeTarget::found(parent.child(name))).collect();
            lists.push(Listing { parent: Some(parent), nodes });
        } else if let Some(Listing { parent: None, nodes }) = lists.last_mut() {
            nodes.push(NodeTarget::found(parent));
        } else {
            lists.push(Listing { parent: None, nodes: vec![NodeTarget::found(parent)] });
        }
    }
    lists
}

/// A subtree that `-R` lists.
struct Subtree {
    top: NodeTarget,
    /// Whether `top` is a child of the list of cells, and so is a descendant itself.
    is_cell: bool,
}

/// Reads the subtree `top`. Only `-l` needs more than its names.
async fn read_subtree(
    conn: &dyn Conn,
    namespace: Namespace,
    top: &ZkPath,
    args: &LsArgs,
) -> Result<Descendants, Error> {
    if args.long {
        return Descendants::scan(conn, namespace, top, ScanOptions::default()).await;
    }
    let walked = tree::walk_partial(conn, top).await?;
    let nodes = walked.found.into_iter().map(|path| (path, None)).collect();
    Ok(Descendants {
        top: None,
        nodes,
        failed: walked.failed.into_iter().map(|it| it.error).collect(),
    })
}

/// Lists all descendants of the nodes, and adds the `stats` that it reads.
async fn descendants(
    context: &mut Context,
    args: &LsArgs,
    targets: Vec<NodeTarget>,
    stats: &mut HashMap<ZkPath, Stat>,
) -> Vec<NodeTarget> {
    // Each cell is listed on its own, so that a failing cell does not affect the others.
    let mut tops = Vec::new();
    for target in targets {
        if context.is_cell_list(&target.path) {
            let cells = context.cells.listed();
            tops.extend(cells.iter().map(|cell| Subtree {
                top: NodeTarget::found(Cells::path_of(cell)),
                is_cell: true,
            }));
        } else {
            tops.push(Subtree { top: target, is_cell: false });
        }
    }
    let conn = with_listing_progress(context.conn.clone());
    let walks: Vec<_> = tops
        .iter()
        .map(|Subtree { top, .. }| read_subtree(&conn, context.namespace(), &top.path, args))
        .collect();
    let walks: Vec<_> = stream::iter(walks).buffered(MAX_CONCURRENT_WALKS).collect().await;
    let mut nodes = Vec::new();
    for (Subtree { top, is_cell }, walked) in tops.into_iter().zip(walks) {
        let walked = match walked {
            // The cell's own node does not exist yet, so the cell is empty.
            Err(err) if is_cell && err.kind() == ErrorKind::NoNode => Descendants::default(),
            Err(err) => {
                context.report_subtree(top.missing, err);
                continue;
            }
            Ok(walked) => walked,
        };
        context.count_success();
        for err in walked.failed {
            context.report_subtree(top.missing, err);
        }
        nodes.extend(is_cell.then_some(top));
        for (path, entry) in walked.nodes {
            stats.extend(entry.map(|entry| (entry.path, entry.stat)));
            nodes.push(NodeTarget::found(path));
        }
    }
    nodes
}

/// Prints a node, unless it is missing. `stat` is the reply if the node was read.
fn show(
    context: &mut Context,
    args: &LsArgs,
    node: &NodeTarget,
    name: &str,
    stat: Option<Result<Option<Stat>, Error>>,
    preview: Option<String>,
) -> Result<(), Stop> {
    let path = &node.path;
    let stat = match stat {
        None => None,
        Some(reply) => {
            let missing = || Error::new("", path, ErrorKind::NoNode);
            let stat = reply.and_then(|stat| stat.ok_or_else(missing));
            let stat = context.check(node.missing, stat);
            // Cells come from the configuration. They are listed even if they are unreachable or empty.
            let is_cell = path.parent().is_some_and(|above| context.is_cell_list(&above));
            if stat.is_none() && !(is_cell && node.is_found) {
                return Ok(());
            }
            stat
        }
    };
    context.count_success();
    let stat = stat.filter(|_| args.long);
    context.out.item(|| Item::new(path).with("stat", stat).with("preview", &preview))?;
    let preview = preview.map(|text| format!("  {text}")).unwrap_or_default();
    match stat {
        Some(stat) => {
            let name = coloured(&context.out, &stat, name);
            context.out.line(long_line(&stat, &name) + &preview)
        }
        None if args.long => context.out.line(missing_line(name)),
        None => context.out.line(name),
    }
}

fn names(reply: ReadReply) -> Option<Vec<String>> {
    if let ReadReply::Children(names) = reply { Some(names) } else { None }
}

/// Returns `None` for a reply of another kind, and `Some(None)` for a missing node.
fn stat(reply: ReadReply) -> Option<Option<Stat>> {
    if let ReadReply::Exists(stat) = reply { Some(stat) } else { None }
}
