//! `zk rm`: deletes nodes. Whole cells need `--force-top`.

use std::collections::{HashMap, HashSet};

use futures::stream::{self, StreamExt as _};
use zkcells::conn::plumbing::Reply;
use zkcells::tree::{self, ScanOptions};
use zkcells::unstable::if_exists;
use zkcells::{
    Conn, ConnExt as _, Error, ErrorKind, Multi, MultiOp, Pending, Read, ReadReply, Version, ZkPath,
};
use zkcells_change::Transaction;
use zkcells_change::rollout::{Edit, plan_removal};
use zkcells_data::inspect::item::Item;

use crate::change::journal::Recorder;
use crate::change::targets::spans_cells;
use crate::change::{MAX_PLAN_BYTES, PlanArgs, Planner, warning};
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::target::{self, NodeTarget};
use crate::term::describe::counted;
use crate::term::names;
use crate::term::observed::{ObservedConn, count_children};
use crate::term::output::print_message;
use crate::term::progress::Progress;
use crate::term::prompt::{self, MAX_UNCONFIRMED_DELETES};

/// How many nodes are deleted at the same time.
const MAX_CONCURRENT_DELETES: usize = 64;
/// How many subtrees are deleted at the same time.
const MAX_CONCURRENT_TREES: usize = 4;

/// How many subtrees are read for a plan at the same time.
const MAX_CONCURRENT_PLANS: usize = 16;

/// How often a small subtree is read and deleted if other clients change it in between.
const MAX_ATTEMPTS: usize = 5;

const RECURSIVE_HINT: &str = "use -r to delete them, too";

/// The arguments of `zk rm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To prevent accidents, -r refuses to delete a whole cell (/zk/nyc) or a node directly
below it (/zk/nyc/vt), even through a wildcard. In that case nothing is deleted.
--force-top overrides this. With --server, the nodes directly below / are protected
in the same way, and / itself is never deleted.

For several cells or more than 100 nodes, rm shows a plan and asks; scripts pass --yes.
It then deletes nothing if another client has changed these nodes since. For a subtree
that is busy, unreadable or larger than 128 MiB, add --no-undo.

Examples:
  zk rm -rn /zk/nyc/app/jobs        list what would be deleted
  zk rm -rf '/zk/*/app/jobs'        delete it in all cells")]
pub(crate) struct RmArgs {
    /// Also delete all descendants
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    /// With -r: allow deleting whole cells and the nodes directly below them
    #[arg(long, requires = "recursive")]
    force_top: bool,
    #[command(flatten)]
    nodes: PathArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(super) async fn run(context: &mut Context, args: RmArgs) -> Result<(), Stop> {
    if args.recursive
        && let Some(err) = refused_top(&args.nodes.paths, args.force_top)
    {
        context.report_as_typed(err);
        return Ok(());
    }
    let conn = context.conn.clone();
    let subject = args.nodes.paths.join(" ");
    let mut planner = Planner::new(conn.clone(), &args.plan, &subject);
    let (targets, failures) = target::resolve_all(context, &args.nodes).await;
    let spans_cells = spans_cells(&args.nodes.paths, &targets);
    let shows_plan = args.plan.is_rollout() || (spans_cells && !args.plan.no_undo);
    // With -0, the reader needs each path by itself.
    if args.plan.confirm.dry_run && (!shows_plan || context.out.is_null_terminated()) {
        failures.into_iter().for_each(|err| context.report(err));
        return dry_run(context, &args, targets).await;
    }
    if spans_cells {
        failures.into_iter().for_each(|err| planner.fail(err));
    } else {
        failures.into_iter().for_each(|err| context.report(err));
    }
    let mut recorder = Recorder::new(context, &conn, &args.plan, &subject);
    if (args.plan.no_undo || !(recorder.is_on() || spans_cells)) && !args.plan.is_rollout() {
        targets.iter().for_each(|target| planner.add(target.path.as_str(), Ok(Vec::new())));
        planner.check_failures(context)?;
        return delete_without_plan(context, &args, targets, spans_cells).await;
    }
    let plans = read_plans(context, &args, &targets).await;
    let count: usize = plans.iter().flatten().map(Vec::len).sum();
    let is_too_large =
        plans.iter().any(|plan| plan.as_ref().is_err_and(|err| err.kind() == ErrorKind::TooLarge));
    if spans_cells || count > MAX_UNCONFIRMED_DELETES || is_too_large || args.plan.is_rollout() {
        for (target, plan) in targets.iter().zip(plans) {
            match plan.and_then(|edits| without_children(edits, &args, &targets)) {
                Err(err)
                    if err.kind() == ErrorKind::NoNode && target.missing == Missing::Ignore => {}
                Err(err) if matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::TooLarge) => {
                    planner.fail(err.with_detail(
                        "it cannot be saved for zk undo; add --no-undo to delete it anyway",
                    ));
                }
                plan => planner.add(target.path.as_str(), plan),
            }
        }
        return planner.run(context).await.map(drop);
    }
    if plans.iter().any(|plan| plan.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoAuth)) {
        recorder.give_up("some of its nodes cannot be read");
        return delete_without_plan(context, &args, targets, false).await;
    }
    // All are queued in order, so that they take one round trip.
    let sent: Vec<_> = plans
        .into_iter()
        .map(|plan| plan.map(|edits| (send_deletes(&*conn, &edits), edits)))
        .collect();
    for (target, sent) in targets.iter().zip(sent) {
        let done = finish_deletes(context, &args, &target.path, sent, &mut recorder).await;
        if context.check(target.missing, done).is_some() {
            context.out.item(|| Item::new(&target.path))?;
        }
    }
    Ok(())
}

/// Returns the transaction that deletes the nodes of `edits`, if they have not changed.
fn deletes_of(edits: &[Edit]) -> Transaction {
    let mut deletes = Transaction::default();
    for edit in edits {
        if let Edit::Delete(node) = edit {
            let version = Version::Exact(node.stat.version);
            deletes.ops.push(MultiOp::Delete { path: node.path.clone(), version });
            deletes.originals.insert(node.path.clone(), node.stat.czxid);
        }
    }
    deletes
}

/// Sends the [`deletes_of`] `edits`.
fn send_deletes(conn: &dyn Conn, edits: &[Edit]) -> Pending<()> {
    let ops = deletes_of(edits).ops;
    if let [MultiOp::Delete { path, version }] = &ops[..] {
        return conn.delete(path, *version);
    }
    conn.multi(ops.into_iter().collect::<Multi>()).and_then(|_| Ok(()))
}

/// Waits for the deletes of the small subtree `top`, and records exactly what they have deleted.
///
/// If other clients have changed the subtree, it is read and deleted again.
async fn finish_deletes(
    context: &Context,
    args: &RmArgs,
    top: &ZkPath,
    mut sent: Result<(Pending<()>, Vec<Edit>), Error>,
    recorder: &mut Recorder,
) -> Result<(), Error> {
    let conn = &*context.conn;
    for attempt in 1.. {
        let (reply, edits) = sent?;
        let done = match reply.await {
            Err(err) if err.kind() == ErrorKind::OutcomeUnknown => {
                deletes_of(&edits).settle(conn, &Default::default(), err).await
            }
            done => done,
        };
        let done = done.map_err(|err| match err.index().and_then(|index| edits.get(index)) {
            Some(edit) => err.at(edit.path()).at_index(None),
            None => err,
        });
        match done.as_ref().map_err(Error::kind) {
            Err(ErrorKind::NotEmpty) if !args.recursive => {
                return done.map_err(|err| err.with_detail(RECURSIVE_HINT));
            }
            Err(ErrorKind::BadVersion | ErrorKind::NotEmpty | ErrorKind::NoNode)
                if attempt < MAX_ATTEMPTS => {}
            Err(
                ErrorKind::BadVersion
                | ErrorKind::NotEmpty
                | ErrorKind::NoNode
                | ErrorKind::TooLarge,
            ) => break,
            Err(_) if !done.as_ref().is_err_and(Error::may_have_applied) => return done,
            _ => {
                let counters = edits
                    .iter()
                    .filter_map(Edit::irreversibility)
                    .filter(|why| why.kind() == ErrorKind::TooLarge);
                counters.for_each(|why| print_message(warning(&why)));
                recorder.add(context, edits);
                return done;
            }
        }
        let edits = plan_removal(conn, top, scan_options(args)).await;
        sent = edits.map(|edits| (send_deletes(conn, &edits), edits));
    }
    print_message(format!(
        "zk undo cannot restore {}: other clients keep changing it",
        names::display_name(top)
    ));
    let done = if args.recursive {
        tree::remove_all(conn, top).await.map(drop)
    } else {
        conn.delete(top, Version::Any).await
    };
    if_exists(done).map(drop)
}

fn scan_options(args: &RmArgs) -> ScanOptions {
    if args.recursive { ScanOptions::default() } else { ScanOptions::default().with_max_depth(0) }
}

/// Reads what each of `targets` would delete. It stops reading when that is too much.
async fn read_plans(
    context: &Context,
    args: &RmArgs,
    targets: &[NodeTarget],
) -> Vec<Result<Vec<Edit>, Error>> {
    let conn = ObservedConn::listing(context.conn.clone());
    let options = scan_options(args);
    let reads: Vec<_> =
        targets.iter().map(|target| plan_removal(&conn, &target.path, options.clone())).collect();
    let concurrency = if args.recursive { MAX_CONCURRENT_PLANS } else { MAX_CONCURRENT_DELETES };
    let mut results = stream::iter(reads).buffered(concurrency);
    let mut plans = Vec::new();
    let mut bytes = 0;
    while let Some(plan) = results.next().await {
        bytes += plan.iter().flatten().map(Edit::size).sum::<usize>();
        if bytes > MAX_PLAN_BYTES {
            break;
        }
        plans.push(plan);
    }
    plans.resize(targets.len(), Err(ErrorKind::TooLarge.into()));
    plans
}

/// Fails without `-r` if the node of `edits` has children that are not among `targets`.
fn without_children(
    edits: Vec<Edit>,
    args: &RmArgs,
    targets: &[NodeTarget],
) -> Result<Vec<Edit>, Error> {
    if let (false, [Edit::Delete(node)]) = (args.recursive, &edits[..])
        && node.stat.num_children > 0
    {
        let children =
            targets.iter().filter(|target| target.path.parent().as_ref() == Some(&node.path));
        if children.count() < node.stat.num_children.unsigned_abs() as usize {
            return Err(Error::new("", &node.path, ErrorKind::NotEmpty).with_detail(RECURSIVE_HINT));
        }
    }
    Ok(edits)
}

/// Deletes whatever is there, after a question that only has the number of nodes.
async fn delete_without_plan(
    context: &mut Context,
    args: &RmArgs,
    mut targets: Vec<NodeTarget>,
    spans_cells: bool,
) -> Result<(), Stop> {
    if !args.plan.confirm.yes {
        let mut count = targets.len();
        if args.recursive {
            (targets, count) = count_trees(context, targets).await;
        }
        if count > MAX_UNCONFIRMED_DELETES || (spans_cells && count > 0) {
            let cancelled = |why| Err(Error::from(ErrorKind::Cancelled).with_detail(why).into());
            let nodes = counted(count, "node");
            let place = if spans_cells { " in all matching cells" } else { "" };
            if !prompt::is_possible() {
                return cancelled(format!(
                    "nothing was deleted; add --yes to delete {nodes}{place}"
                ));
            }
            if !prompt::ask(&format!("delete {nodes}{place}, for good?")).await {
                return cancelled("nothing was deleted".into());
            }
        }
    }
    delete(context, args, targets).await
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
