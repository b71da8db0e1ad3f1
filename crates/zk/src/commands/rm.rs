//! `zk rm`: deletes nodes. Whole cells need `--force-top`.

use std::collections::{HashMap, HashSet};

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::conn::plumbing::Reply;
use zkcells::{ConnExt as _, Error, ErrorKind, Read, ReadReply, Version, ZkPath, tree};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::target;
use crate::input::target::NodeTarget;
use crate::term::describe::counted;
use crate::term::observed::{ObservedConn, count_children};
use crate::term::output::print_message;
use crate::term::progress::Progress;
use crate::term::{names, prompt};

/// How many nodes are deleted at the same time.
const MAX_CONCURRENT_DELETES: usize = 64;
/// How many subtrees are deleted at the same time.
const MAX_CONCURRENT_TREES: usize = 4;

const RECURSIVE_HINT: &str = "use -r to delete them, too";

/// The arguments of `zk rm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To prevent accidents, -r refuses to delete a whole cell (/zk/nyc) or a node directly
below it (/zk/nyc/vt), even through a wildcard. In that case nothing is deleted.
--force-top overrides this. With --server, the nodes directly below / are protected
in the same way, and / itself is never deleted.

On a terminal, rm asks for confirmation before deleting more than 100 nodes.

Examples:
  zk rm -rn /zk/nyc/app/jobs        list what would be deleted
  zk rm -rf '/zk/*/app/jobs'        delete it in all cells")]
pub(crate) struct RmArgs {
    /// Print the nodes without deleting them
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Also delete all descendants
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    /// With -r: allow deleting whole cells and the nodes directly below them
    #[arg(long, requires = "recursive")]
    force_top: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: RmArgs) -> Result<(), Stop> {
    if args.recursive
        && let Some(err) = refused_top(&args.nodes.paths, args.force_top)
    {
        context.report_as_typed(err);
        return Ok(());
    }
    let mut targets = target::resolve(context, &args.nodes).await;
    if args.dry_run {
        return dry_run(context, &args, targets).await;
    }
    if !args.yes && prompt::is_possible() {
        if args.recursive {
            let count;
            (targets, count) = count_trees(context, targets).await;
            prompt::confirm_deletes(count).await?;
        } else {
            prompt::confirm_deletes(targets.len()).await?;
        }
    }
    delete(context, &args, targets).await
}

/// Counts the nodes of subtrees. Reports and skips subtrees whose size is unknown.
async fn count_trees(context: &mut Context, targets: Vec<NodeTarget>) -> (Vec<NodeTarget>, usize) {
    let mut kept = Vec::new();
    let mut nodes = HashSet::new();
    for (target, walked) in walk(context, targets).await {
        // A node that may not be listed is deleted only if it has no children.
        let paths = walked.and_then(|mut walked| {
            walked.failed.retain(|err| err.kind() != ErrorKind::NoAuth);
            walked.complete()
        });
        match paths {
            Err(err) if err.kind() != ErrorKind::NoAuth => {
                context.report_unless(target.missing, err)
            }
            paths => {
                nodes.extend(paths.into_iter().flatten().chain([target.path.clone()]));
                kept.push(target);
            }
        }
    }
    (kept, nodes.len())
}

async fn walk(
    context: &Context,
    targets: Vec<NodeTarget>,
) -> Vec<(NodeTarget, Result<tree::Walked, Error>)> {
    let conn = ObservedConn::listing(context.conn.clone());
    let walks: Vec<_> = targets.iter().map(|top| tree::walk_partial(&conn, &top.path)).collect();
    let walks: Vec<_> = stream::iter(walks).buffered(MAX_CONCURRENT_TREES).collect().await;
    targets.into_iter().zip(walks).collect()
}

/// Prints the nodes that would be deleted, children before their parents.
async fn dry_run(
    context: &mut Context,
    args: &RmArgs,
    targets: Vec<NodeTarget>,
) -> Result<(), Stop> {
    let mut paths = Vec::new();
    if args.recursive {
        for (target, walked) in walk(context, targets).await {
            let Some(walked) = context.check(target.missing, walked) else { continue };
            walked.failed.into_iter().for_each(|err| context.report(err));
            paths.extend(walked.paths.into_iter().rev().chain([target.path]));
        }
    } else {
        let reads = targets.iter().map(|target| Read::Exists(target.path.clone())).collect();
        let stat = |reply| if let ReadReply::Exists(stat) = reply { Some(stat) } else { None };
        let stats = context.read_all(reads, stat).await;
        let mut deleted_children: HashMap<ZkPath, i32> = HashMap::new();
        for (NodeTarget { path, missing, .. }, stat) in targets.into_iter().zip(stats) {
            let gone = deleted_children.get(&path).copied().unwrap_or(0);
            let result = stat.and_then(|stat| match stat {
                Some(stat) if stat.num_children <= gone => Ok(()),
                Some(_) => {
                    Err(Error::new("", &path, ErrorKind::NotEmpty).with_detail(RECURSIVE_HINT))
                }
                None => Err(Error::new("", &path, ErrorKind::NoNode)),
            });
            if let (Some(()), Some(parent)) = (context.check(missing, result), path.parent()) {
                *deleted_children.entry(parent).or_default() += 1;
                paths.push(path);
            }
        }
    }
    let mut seen = HashSet::new();
    for path in paths.iter().filter(|path| seen.insert(*path)) {
        context.out.item(|| Item::new(path))?;
        context.out.line(names::display_name(path))?;
    }
    Ok(())
}

async fn delete(
    context: &mut Context,
    args: &RmArgs,
    targets: Vec<NodeTarget>,
) -> Result<(), Stop> {
    let progress = Progress::new("nodes deleted");
    let target_count = targets.len();
    progress.add_total(target_count);
    let mut notice = InterruptNotice(Some(progress.clone()));
    let conn = &ObservedConn { inner: context.conn.clone(), progress, count: count_reply };
    let deletes = targets.into_iter().map(|target| async move {
        let done = if args.recursive {
            tree::remove_all(conn, &target.path).await.map(drop)
        } else {
            conn.delete(&target.path, Version::Any).await
        };
        (target, done)
    });
    let deletes: Vec<_> = deletes.collect();
    let concurrency = if args.recursive { MAX_CONCURRENT_TREES } else { MAX_CONCURRENT_DELETES };
    let mut results = stream::iter(deletes).buffered(concurrency);
    let mut has_failed = false;
    while let Some((target, done)) = results.next().await {
        has_failed |= done.as_ref().is_err_and(|err| err.kind() != ErrorKind::NoNode);
        let done = done.map_err(|err| match err.kind() {
            ErrorKind::NotEmpty if !args.recursive => err.with_detail(RECURSIVE_HINT),
            _ => err,
        });
        if context.check(target.missing, done).is_some() {
            context.out.item(|| Item::new(&target.path))?;
        }
    }
    // Without -r, the errors name each node that is left.
    let has_begun = conn.progress.count() > 0 || conn.progress.total() > target_count;
    if !(has_failed && args.recursive && has_begun) {
        notice.0 = None;
    }
    Ok(())
}

/// Counts deleted nodes as done, and adds listed nodes to the total.
fn count_reply(progress: &Progress, reply: &Reply) {
    match reply {
        Reply::Done => progress.add(1),
        Reply::Multi(deletes) => progress.add(deletes.len()),
        reply => progress.add_total(count_children(reply)),
    }
}

/// Prints the number of deleted nodes on drop if `rm` stops early, for example on a signal.
struct InterruptNotice(Option<Progress>);

impl Drop for InterruptNotice {
    fn drop(&mut self) {
        if let Some(progress) = &self.0 {
            // Deletes without a reply may have been applied.
            let nodes = counted(progress.count(), "node");
            print_message(format_args!(
                "rm: stopped after deleting {nodes} or more; repeat it with -f to delete the rest"
            ));
        }
    }
}

/// Returns why `rm -r` is refused: a path is all cells, one cell, or a node directly below a cell.
///
/// `forced` allows the last two.
fn refused_top(texts: &[impl AsRef<str>], forced: bool) -> Option<Error> {
    for path in texts.iter().map(|text| target::trimmed(text.as_ref())) {
        let why = match (names::cell_depth(), target::depth(path)) {
            (2, 0 | 1) => "refusing to delete all cells; delete them one by one",
            (0, 0) => "refusing to delete the root; use /* for all nodes below it",
            _ if forced => continue,
            (2, 2) => "refusing to delete a whole cell; use --force-top to allow it",
            (2, 3) => {
                "refusing to delete a node directly below a cell; use --force-top to allow it"
            }
            (0, 1) => "refusing to delete a node directly below /; use --force-top to allow it",
            _ => continue,
        };
        let escaped = path.escape_debug().to_string();
        let err = Error::new("", escaped, ErrorKind::BadArguments);
        return Some(err.with_detail(why));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_cells_are_deleted_only_with_force_top() {
        let refused = |path, forced| refused_top(&[path], forced).is_some();
        for path in ["", "/", "/zk", "/*"] {
            assert!(refused(path, false) && refused(path, true), "{path}");
        }
        for path in ["/zk/nyc", "/zk/*", "/zk/nyc/vt", "/zk/nyc/*", "/*/*/*", "/zk//nyc//vt//"] {
            assert!(refused(path, false) && !refused(path, true), "{path}");
        }
        for path in ["/zk/nyc/vt/x", "/zk/nyc/vt/*"] {
            assert!(!refused(path, false), "{path}");
        }
    }
}
