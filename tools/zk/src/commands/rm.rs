//! `zk rm`: deletes nodes. Whole cells need `--force-top`.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use zkcells::internal::Namespace;
use zkcells::{Conn, Error, ErrorKind, MultiOp, Version, ZkPath, tree};
use zkcells_change::Depth;
use zkcells_change::executor::Consent;
use zkcells_change::journal::Journal;
use zkcells_change::rollout::{Edit, Plan, plan_removal, read_with_acl};

use crate::change::{ChangeKind, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::target::{self, NodeTarget, PathArgs};
use crate::term::observed::with_listing_progress;
use crate::term::prompt;

const RECURSIVE_HINT: &str = "use -r to delete them, too";

/// The arguments of `zk rm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
To prevent accidents, -r refuses to delete a whole cell (/zk/nyc) or a node directly
below it (/zk/nyc/vt), even through a wildcard. In that case nothing is deleted.
--force-top overrides this. With --server, the nodes directly below / are protected
in the same way, and / itself is never deleted.

zk shows a plan and asks if you delete in several cells, more than 100 nodes, or nodes
that zk undo cannot restore. A script must then pass --yes. zk stops if another client
has changed a node since the plan was made, but -f ignores nodes that are already gone.
To delete nodes that change constantly, or leaves that you cannot read, add --no-undo.

A path that ends with a slash needs a confirmation on a terminal, even with
--yes, because an empty variable may have cut it short, as in /zk/nyc/app/$EMPTY.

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
        && let Some(err) = refused_top(context.namespace(), &args.nodes.paths, args.force_top)
    {
        context.report_as_typed(err);
        return Ok(());
    }
    let consent = Consent { accepts_tops: args.force_top, ..Consent::default() };
    let kind = ChangeKind {
        selects_subtrees: args.recursive,
        names_mirror_sources: true,
        consent,
        ..ChangeKind::of(args.nodes.paths.join(" "))
    };
    let mut planner = Planner::new(context, context.conn.clone(), &args.plan, kind);
    let (mut targets, failures) = target::resolve_all(context, &args.nodes).await;
    failures.into_iter().for_each(|err| planner.fail(err));
    planner.set_deleted(&args.nodes).await;
    // Without -r: how many children of each node are deleted, too.
    let mut children: HashMap<ZkPath, i32> = HashMap::new();
    let named: HashSet<ZkPath> = targets.iter().map(|target| target.path.clone()).collect();
    let mut seen = HashSet::new();
    targets.retain(|target| {
        let mut ancestors = std::iter::successors(target.path.parent(), ZkPath::parent);
        let is_below_other_target = args.recursive && ancestors.any(|path| named.contains(&path));
        !is_below_other_target && seen.insert(target.path.clone())
    });
    if !args.recursive {
        // Children must be deleted before their parents.
        targets.sort_by_key(|target| Reverse(target.path.components().count()));
        for parent in targets.iter().filter_map(|target| target.path.parent()) {
            *children.entry(parent).or_default() += 1;
        }
    }
    while planner.needs_attempt() {
        let is_busy =
            !args.recursive && targets.len() == 1 && planner.is_busy() && may_be_blind(&args.plan);
        let conn = with_listing_progress(context.conn.clone());
        let removal = Removal {
            conn: &conn,
            namespace: context.namespace(),
            args: &args,
            children: &children,
            is_busy,
        };
        let reads = targets.iter().map(|target| (target.path.clone(), removal.plan(target)));
        let depth = if args.recursive { Depth::Subtree } else { Depth::Node };
        planner
            .read_all(reads.collect(), depth, |plan, one| {
                plan.append(std::mem::take(one));
                Ok(())
            })
            .await;
        drop(conn);
        planner.execute(context).await?;
    }
    Ok(())
}

/// Whether a busy node may be deleted at any version, which cannot be undone.
///
/// The user must have given up undo, or be there to confirm. Whoever passed `--yes` could not know of the other writers.
fn may_be_blind(args: &PlanArgs) -> bool {
    args.no_undo
        || matches!(Journal::from_env(), Ok(None))
        || (prompt::is_possible() && !args.confirm.yes)
}

/// One attempt to plan the deletes.
struct Removal<'a> {
    conn: &'a dyn Conn,
    namespace: Namespace,
    args: &'a RmArgs,
    children: &'a HashMap<ZkPath, i32>,
    /// Whether other clients keep changing the only target, so that it is deleted at any version.
    is_busy: bool,
}

impl Removal<'_> {
    async fn plan(&self, target: &NodeTarget) -> Result<Plan, Error> {
        let path = &target.path;
        let args = &self.args.plan;
        let plan = if !self.args.recursive {
            self.plan_node(path).await.map(|edit| Plan::from_iter([edit]))
        } else if args.no_undo && !args.is_rollout() {
            self.plan_without_undo(path).await.map(|edit| Plan::from_iter([edit]))
        } else {
            plan_removal(self.conn, path).await.map_err(|err| match err.kind() {
                ErrorKind::NoAuth => err.with_detail(
                    "it cannot be saved for zk undo; authenticate (--auth), or add --no-undo if you may delete it",
                ),
                _ => err,
            })
        };
        match plan {
            Err(err) if target.missing.ignores(&err) => Ok(Plan::default()),
            plan => plan,
        }
    }

    /// Fails if the node has children that are not deleted with it.
    async fn plan_node(&self, path: &ZkPath) -> Result<Edit, Error> {
        let blind = Edit::Blind(MultiOp::delete(path.clone(), Version::Any));
        let node = match read_with_acl(self.conn, path).await {
            // An unreadable node may still be deleted, because its parent's ACL decides that.
            Err(err) if err.kind() == ErrorKind::NoAuth => return Ok(blind),
            node => node?,
        };
        if self.namespace.place(path).is_cell_list() {
            let why = "it is a virtual node whose children are the cells";
            return Err(Error::new("", path, ErrorKind::ReadOnly).with_detail(why));
        }
        if node.stat.num_children > self.children.get(path).copied().unwrap_or(0) {
            return Err(Error::new("", path, ErrorKind::NotEmpty).with_detail(RECURSIVE_HINT));
        }
        Ok(if self.is_busy { blind } else { Edit::Delete(node) })
    }

    /// Returns the edit that deletes whatever is there.
    async fn plan_without_undo(&self, path: &ZkPath) -> Result<Edit, Error> {
        let listed = tree::walk_partial(self.conn, path).await.and_then(|mut walked| {
            walked.failed.retain(|it| it.error.kind() != ErrorKind::NoAuth);
            walked.complete()
        });
        // A node that may not be listed is deleted only if it has no children.
        let listed = match listed {
            Err(err) if err.kind() == ErrorKind::NoAuth => Vec::new(),
            listed => listed?,
        };
        Ok(Edit::DeleteAll { path: path.clone(), nodes: listed.len() + 1, listed: listed.into() })
    }
}

/// Returns why `rm -r` is refused: a path is all cells, one cell, or a node directly below a cell.
///
/// `forced` allows the last two.
fn refused_top(namespace: Namespace, texts: &[impl AsRef<str>], forced: bool) -> Option<Error> {
    for path in texts.iter().map(|text| target::trimmed(text.as_ref())) {
        let why = match (namespace, target::depth(path)) {
            (Namespace::Cells, 0 | 1) => "refusing to delete all cells; delete them one by one",
            (Namespace::Single, 0) => "refusing to delete the root; use /* for all nodes below it",
            _ if forced => continue,
            (Namespace::Cells, 2) => "refusing to delete a whole cell; use --force-top to allow it",
            (Namespace::Cells, 3) => {
                "refusing to delete a node directly below a cell; use --force-top to allow it"
            }
            (Namespace::Single, 1) => {
                "refusing to delete a node directly below /; use --force-top to allow it"
            }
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
        let refused = |path, forced| refused_top(Namespace::Cells, &[path], forced).is_some();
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
