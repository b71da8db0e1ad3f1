//! What `zk sync` and `zk restore` share: their options, and the refusal of targets that are probably mistakes.
//!
//! [`TreeCopy`] plans the copy. A tree consists of subtrees, its *roots*. Its *top* is the only root, or else `/`.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::future::join_all;
use zkcells::internal::tree::{CellList, Reserved, Scope};
use zkcells::internal::{Position, Rebase};
use zkcells::tree::{Aspects, ScanOptions};
use zkcells::{Address, Cells, Error, ErrorKind, ZkPath};
use zkcells_change::SyncOptions;
use zkcells_change::executor::Consent;
use zkcells_change::origins::SourceParent;
use zkcells_data::PathFilter;
use zkcells_data::sources::{Source as _, compared_scope, is_above_cells};

use super::excludes::check_excludes;
use super::guards::{CopyKind, GuardArgs};
use super::targets::{self, LastName, Matches};
use super::trees::TreeCopy;
use super::{ChangeKind, NewAclArgs, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::location::{
    FilterArgs, Location, not_a_node, place_of, places_of, resolve_local,
};
use crate::input::saved_places::top_on_servers;
use crate::input::{address, target};
use crate::term::names::{display_name, is_node};
use crate::term::prompt;

const TOP_ADVICE: &str = "name a node below it, or use --keep or --force-top";
const RESTORE_ADVICE: &str = "restore it in place with --only and no target, name a node below it, or use --keep or --force-top";

/// The options that `zk sync` and `zk restore` have in common.
#[derive(Debug, clap::Args)]
pub(crate) struct SyncFlags {
    /// Keep nodes that exist only in the target
    #[arg(long)]
    keep: bool,
    /// Create nodes as containers if their new path matches, such as '**/locks/*'
    #[arg(long, value_name = "GLOB", value_parser = parse_glob)]
    pub(crate) container: Vec<PathFilter>,
    /// Allow replacing or deleting a whole cell or ensemble, or restoring a backup inside itself
    #[arg(long)]
    force_top: bool,
    /// Delete nodes even if the source is empty: a root without persistent children, or a directory without files
    #[arg(long)]
    pub(crate) allow_empty: bool,
    /// Without credentials: leave protected nodes open to all clients while they are written
    #[arg(long)]
    open_temporarily: bool,
    /// Also raise the versions of nodes whose new path matches, such as '**/epoch'
    #[arg(long, value_name = "GLOB", value_parser = parse_glob)]
    version_of: Vec<PathFilter>,
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    #[command(flatten)]
    pub(crate) guards: GuardArgs,
    #[command(flatten)]
    pub(crate) new_acl: NewAclArgs,
    #[command(flatten)]
    pub(crate) plan: PlanArgs,
}

impl SyncFlags {
    pub(crate) fn options(&self, aspects: Aspects) -> SyncOptions {
        let mut options = SyncOptions::default();
        options.aspects = aspects;
        options.keep_extra = self.keep;
        let PlanArgs { confirm, save, .. } = &self.plan;
        // Without a terminal, the plan is only shown, too.
        options.dry_run =
            confirm.dry_run || !(confirm.yes || save.is_some() || prompt::is_possible());
        options.containers = self.container.clone();
        options.versions_of = self.version_of.clone();
        options.open_temporarily = self.open_temporarily;
        options
    }
}

/// Plans `copy` to `target`, or to the matches of its `text`, and executes that.
pub(crate) async fn apply(
    context: &mut Context,
    copy: TreeCopy<'_>,
    target: &Location,
    text: &str,
    flags: &SyncFlags,
) -> Result<(), Stop> {
    let conn = target.shared_conn().ok_or_else(|| not_a_node(text))?;
    let matches = targets::expand(context, &**conn, text, LastName::MayMatch).await?;
    let is_one_tree = matches.is_none() && copy.source.as_directory().is_none();
    let consent =
        Consent { always_asks: true, accepts_tops: flags.force_top, ..Consent::default() };
    let is_in_place = matches.is_none()
        && copy.source.conn().is_none()
        && is_saved_path(context, copy.source, target);
    let kind = ChangeKind {
        consent,
        stated_acl: flags.new_acl.parse()?,
        acl_origin: flags.guards.public.origin(),
        copy_kind: CopyKind::Trees,
        selects_subtrees: true,
        ..ChangeKind::of(text)
    };
    let mut planner = Planner::new(context, conn.clone(), &flags.plan, kind);
    let paths = planner.paths_of(matches.unwrap_or_else(|| Matches::of(target.scope().top())));
    let is_from_backup = copy.is_restore || copy.source.scope().roots.len() > 1;
    if is_from_backup && !flags.force_top {
        for path in &paths {
            let place = place_of(context, path).filter(|_| !address::is_address(text));
            let on_servers = place.and_then(|place| place.server_path);
            check_not_inside(context, copy.source, path, on_servers).await?;
        }
    }
    let deletes = !flags.keep && (copy.prune || copy.source.as_directory().is_none());
    let advice = if copy.is_restore { RESTORE_ADVICE } else { TOP_ADVICE };
    if is_one_tree {
        check_top(copy.source, target, flags, advice).await?;
    } else if let Some(top) = paths
        .iter()
        .find(|path| Position::of(path).is_cell_or_above() && deletes && !flags.force_top)
    {
        let from = display_name(copy.source.scope().top());
        let advice = if copy.prune { "name a node below it, or add --force-top" } else { advice };
        return Err(Stop::usage(top.as_str(), format!("{from} would replace all of it; {advice}")));
    }
    for path in paths.iter().filter(|_| !address::is_address(text)) {
        check_overlap(context, copy.source, &Scope::new([path.clone()]))?;
    }
    // A file has an ACL only if zknode.acls states one.
    planner.origins().states_acls = copy.source.as_directory().is_some();
    copy.plan(context, &mut planner, &paths).await?;
    if is_in_place {
        accept_top_level_roots(&mut planner, copy.source, target);
    }
    check_excludes(&mut planner, copy.source, &paths, &flags.filter.exclude, flags.plan.confirm)
        .await?;
    if flags.plan.confirm.dry_run && !planner.plan().is_empty() {
        context.count_difference();
    }
    planner.run(context).await.map(drop)
}

/// Lets the subtrees of `backup` return to their saved paths if these are directly below the root of a cell.
///
/// Such a root is often protected, and a backup of the subtree cannot show whether it was.
fn accept_top_level_roots(planner: &mut Planner<'_>, backup: &Location, target: &Location) {
    let to_target = Rebase::new(backup.scope().top(), target.scope().top());
    for root in backup.scope().roots.iter().filter_map(|root| to_target.apply(root)) {
        let origins = planner.origins();
        // With `--only`, the root of the backup may be a missing ancestor.
        let saved_parent = |path: &ZkPath| {
            path.parent().filter(|_| matches!(origins.parent_of(path), SourceParent::Protected(_)))
        };
        let top =
            std::iter::successors(Some(root), saved_parent).last().unwrap_or_else(ZkPath::root);
        let is_top_level = top.parent().is_some_and(|parent| Position::of(&parent).is_mount());
        if is_top_level && origins.parent_of(&top) == SourceParent::Unsaved {
            origins.keep_parent(&top);
        }
    }
}

/// Whether `target` is the path at which `backup` was made, by its name or on its servers.
fn is_saved_path(context: &Context, backup: &Location, target: &Location) -> bool {
    let to = resolve_local(context, &target.scope().top());
    to == backup.scope().top() || Some(to) == top_on_servers(backup)
}

/// Fails if the configuration leads to one node by two paths of the target, which would both be written.
pub(crate) fn check_overlap(
    context: &Context,
    source: &Location,
    target: &Scope,
) -> Result<(), Stop> {
    if context.is_single_ensemble {
        return Ok(());
    }
    let scope = compared_scope(source, target);
    // The subtrees on each server, by their paths there.
    let mut subtrees = BTreeMap::<_, Vec<ZkPath>>::new();
    for place in places_of(context, &scope) {
        if let (Ok(Address::Zk(hosts)), Some(server_path)) =
            (context.cells.address_of(&place.path), place.server_path)
        {
            for host in hosts.hosts() {
                subtrees
                    .entry((host.clone(), server_path.clone()))
                    .or_default()
                    .push(place.path.clone());
            }
        }
    }
    // If `inner` lies within `outer` on one server, then `alias` is the path that reaches it through `outer`.
    for ((host, server_path), paths) in &subtrees {
        let Some(inner) = paths.last() else { continue };
        for ancestor in std::iter::successors(Some(server_path.clone()), ZkPath::parent) {
            if let Some(outer) =
                subtrees.get(&(host.clone(), ancestor.clone())).and_then(|it| it.first())
                && let Some(alias) = Rebase::new(ancestor, outer.clone()).apply(server_path)
                && alias != *inner
                && scope.contains(&alias)
            {
                let advice = if scope.roots.contains(inner) {
                    format!("restore one subtree at a time, as with --only {}", display_name(outer))
                } else {
                    format!("add --exclude {}", inner.name())
                };
                let alias = display_name(alias);
                let why =
                    format!("it is the same node as {alias}, and would be written twice; {advice}");
                return Err(Stop::usage(inner.as_str(), why));
            }
        }
    }
    Ok(())
}

/// Fails if the target `text` ends with a slash, unless it is a root. In `zk cp`, that slash means "into".
pub(crate) fn check_slash(text: &str) -> Result<(), Stop> {
    let path = address::path(text);
    let root_depth = if path.starts_with("/zk/") { 2 } else { 0 };
    if path.starts_with('/') && path.ends_with('/') && target::depth(path) > root_depth {
        let why = "a trailing slash is ambiguous; remove it to replace this node, or add the name of a child";
        return Err(Stop::usage(path, why));
    }
    Ok(())
}

pub(crate) fn check_target(text: &str) -> Result<(), Stop> {
    if is_node(text) || text == "/" || address::is_address(text) {
        Ok(())
    } else {
        Err(not_a_node(text))
    }
}

/// Fails if a subtree or a chroot would replace a whole cell or ensemble, whose other nodes it never had.
async fn check_top(
    source: &Location,
    target: &Location,
    flags: &SyncFlags,
    advice: &str,
) -> Result<(), Stop> {
    if flags.keep || flags.force_top {
        return Ok(());
    }
    let refuse = |to: &ZkPath, what: &str| {
        Err(Stop::usage(to.as_str(), format!("{what} would replace all of it; {advice}")))
    };
    let from = source.scope().top();
    let to = target.scope().top();
    let is_same_level = Position::of(&from).is_cell_or_above()
        && from.components().count() == to.components().count();
    if Position::of(&to).is_cell_or_above() && !is_same_level {
        return refuse(&to, &display_name(from));
    }
    let scope = compared_scope(source, target.scope());
    let to_source = Rebase::new(to, from);
    check_cells(source, target, &scope, &to_source).await?;
    let mut ensembles = source.capture_info().ensembles;
    ensembles.extend(Reserved::find(source.conn(), source.scope()).await?.ensembles);
    // A gateway has /zookeeper too, but its / is virtual, so it may replace only another gateway's /.
    if ensembles.contains(&ZkPath::root())
        && is_virtual(source).await?
        && !is_virtual(target).await?
    {
        ensembles.retain(|it| !it.is_root());
    }
    // Only a whole ensemble may replace a whole ensemble. `mounts` has the tops of cells, chroots and ensembles.
    let reserved = Reserved::find(target.conn(), &scope).await?;
    let checks = reserved.mounts.iter().map(|top| has_server_nodes(target, top));
    for (top, has_nodes) in reserved.mounts.iter().zip(join_all(checks).await) {
        let Some(from) = to_source.apply(top).filter(|from| !ensembles.contains(from)) else {
            continue;
        };
        if reserved.ensembles.contains(top)
            || (has_nodes? && !has_server_nodes(source, &from).await?)
        {
            let what = "it is a whole ensemble, and a source that is not known to be one";
            return refuse(top, what);
        }
    }
    Ok(())
}

/// Fails if `scope` of `target` contains a whole cell that `source` lacks, such as a cell that is newer than a backup.
async fn check_cells(
    source: &Location,
    target: &Location,
    scope: &Scope,
    to_source: &Rebase,
) -> Result<(), Stop> {
    let list = ZkPath::new(Cells::PREFIX)?;
    let Some(conn) = target.conn().filter(|_| scope.contains(&list)) else { return Ok(()) };
    let cells = CellList::find(conn).await?.cells(conn).await?;
    // It starts with all cells of the target, by their paths in the source. The loop removes those that are found.
    let mut lacking: BTreeMap<_, _> = cells
        .iter()
        .filter(|cell| scope.contains(cell))
        .filter_map(|cell| Some((to_source.apply(cell)?, cell)))
        .collect();
    let options = ScanOptions::default().with_max_depth(0);
    let mut entries = source.entries(lacking.keys().cloned().collect(), options);
    while !lacking.is_empty()
        && let Some(entry) = entries.next().await
    {
        match entry {
            Ok(entry) => lacking.retain(|from, _| *from != entry.path),
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::UnknownCell) => {}
            // The plan reports a cell that cannot be read, and then deletes nothing.
            Err(err) => lacking.retain(|from, _| from.as_str() != err.path()),
        }
    }
    let Some(first) = lacking.values().next() else { return Ok(()) };
    let depth = target.scope().top().components().count();
    let excludes = lacking.values().map(|cell| {
        format!("--exclude {}", Vec::from_iter(cell.components().skip(depth)).join("/"))
    });
    let why = format!(
        "the source lacks this cell; add {} to keep the cells that it lacks, or --force-top to delete them",
        Vec::from_iter(excludes).join(" ")
    );
    Err(Stop::usage(first.as_str(), why))
}

/// Whether the nodes above the cells are virtual in `tree`. Unlike [`CellList::find`], this also works on a backup.
async fn is_virtual(tree: &Location) -> Result<bool, Error> {
    let list = ZkPath::new(Cells::PREFIX)?;
    // The root is weaker evidence, because a new server's root also has a blank stat.
    let path = if tree.scope().contains(&list) { list } else { ZkPath::root() };
    match tree.entries(vec![path], ScanOptions::default().with_max_depth(0)).next().await {
        Some(Ok(entry)) => Ok(is_above_cells(&entry)),
        Some(Err(err)) if err.is_unavailable() => Err(err),
        _ => Ok(false),
    }
}

/// Fails if `target` is a part of `backup`. The user most likely wants that part back, and not the whole backup there.
///
/// `on_servers` is the path of `target` on its servers, if that is known.
async fn check_not_inside(
    context: &Context,
    backup: &Location,
    target: &ZkPath,
    on_servers: Option<ZkPath>,
) -> Result<(), Stop> {
    let top = backup.scope().top();
    let refuse = |saved: &ZkPath, path: &ZkPath| {
        let why = format!(
            "all of {top} in the backup would be restored there; to restore one subtree, add --only {saved} and use \
             {path} as the target's path; to restore all of it, add --force-top"
        );
        Err(Stop::usage(target.as_str(), why))
    };
    let from = resolve_local(context, &top);
    let to = resolve_local(context, target);
    if to == from || !to.is_in(&from) {
        return Ok(());
    }
    for root in &backup.scope().roots {
        let resolved = resolve_local(context, root);
        if root.is_root() {
            // Every path is below `/`, but a whole ensemble may well go into a chroot with a new name.
            let rebase = top_on_servers(backup).map(|it| Rebase::new(it, top.clone()));
            let same_node = rebase.zip(on_servers.as_ref()).and_then(|(it, path)| it.apply(path));
            if same_node.as_ref() == Some(root) {
                return Ok(());
            }
            for saved in same_node.iter().chain([&to]) {
                if has_top_level_node(backup, saved).await {
                    return refuse(saved, target);
                }
            }
        } else if let Some(saved) = Rebase::new(resolved.clone(), root.clone()).apply(&to) {
            return refuse(&saved, target);
        } else if resolved.is_in(&to) {
            return refuse(root, root);
        }
    }
    Ok(())
}

/// Whether `backup` contains the top-level ancestor of `path`, or records that it could not be read.
async fn has_top_level_node(backup: &Location, path: &ZkPath) -> bool {
    let Some(name) = path.components().next() else { return false };
    let options = ScanOptions::default().with_max_depth(0);
    match backup.entries(vec![ZkPath::root().child(name)], options).next().await {
        Some(Ok(_)) => true,
        Some(Err(err)) => err.kind() != ErrorKind::NoNode,
        None => false,
    }
}

/// Whether `top` has the nodes of ZooKeeper itself. Their zxids may not show that after a rewritten snapshot.
async fn has_server_nodes(tree: &Location, top: &ZkPath) -> Result<bool, Error> {
    for name in ["quota", "config"] {
        let path = top.child("zookeeper").child(name);
        match tree.entries(vec![path], ScanOptions::default().with_max_depth(0)).next().await {
            Some(Ok(_)) => {}
            Some(Err(err)) if err.kind() == ErrorKind::NoAuth => {}
            Some(Err(err)) if err.is_unavailable() => return Err(err),
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Parses a glob, in which `*` stays within a name and `**` stands for any number of levels.
fn parse_glob(text: &str) -> Result<PathFilter, glob::PatternError> {
    let pattern = glob::Pattern::new(text)?;
    let by_name =
        glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
    Ok(PathFilter::new(move |path| pattern.matches_with(path.as_str(), by_name)))
}
