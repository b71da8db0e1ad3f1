//! `zk sync` and `zk restore`: make a subtree match another tree.
//!
//! [`TreeCopy`] plans the copy. Most of this file refuses targets that are probably mistakes.
//!
//! A tree consists of subtrees, its *roots*. Its *top* is the only root, or else `/`. A [`Place`] has the servers of a
//! subtree and its path there, which differs from its path in `zk` if the cell has a chroot or a `root`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use futures::StreamExt as _;
use futures::future::join_all;
use zkcells::internal::Rebase;
use zkcells::internal::tree::{CellList, Reserved, Scope, some_of};
use zkcells::tree::{Aspects, ScanOptions};
use zkcells::{Address, Cells, Error, ErrorKind, ZkPath};
use zkcells_change::SyncOptions;
use zkcells_data::PathFilter;
use zkcells_data::archive::SnapshotOptions;
use zkcells_data::sources::{CaptureInfo, Place, Source as _, compared_scope, is_above_cells};

use super::follow::FollowArgs;
use crate::change::excludes::{check_excludes, require_matches};
use crate::change::guards::GuardArgs;
use crate::change::targets::{self, LastName, Matches};
use crate::change::trees::TreeCopy;
use crate::change::{JsonArgs, NewAclArgs, PlanArgs, Planner, deleted};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::local_name::check_local_name;
use crate::input::location::{
    Check, FilterArgs, Location, file_name, not_a_node, place_of, places_of, resolve_local,
};
use crate::input::side::{Side, is_pattern, unexpanded};
use crate::input::{address, target};
use crate::options::SideOptions;
use crate::term::describe::{printable, time};
use crate::term::names::{display_name, is_node};
use crate::term::output::print_message;
use crate::term::{prompt, snapshot_report};

const TOP_ADVICE: &str = "name a node below it, or use --keep or --force-top";
const RESTORE_ADVICE: &str = "leave out the target to restore it in place, name a node below it, or use --keep or --force-top";

/// The arguments of `zk sync`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk sync /zk/nyc/app /zk/sjc/app               show the plan, and ask
  zk sync /zk/nyc/app /zk/sjc/app --yes         apply it
  zk sync zk://old:2181/ zk://new:2181/ --yes   copy a whole ensemble
  zk sync zk://old:2181/ zk://old:2181/kafka    the same, into a chroot of itself
  zk sync dir:conf /zk/nyc/conf                 from a directory, as in zk cp -r
  zk sync dir:conf '/zk/*/conf' --dry-run       exit with 3 if a cell has drifted
  zk sync --follow /zk/global/a '/zk/*/a' --target-auth digest:mirror.secret
                                                keep a copy in each other cell

A sync from a directory deletes nothing unless --prune is given.
Its file zknode.acls can state ACLs, in lines such as `secrets ENTRIES`.
The files in zknode.cells/CELL replace the common ones in that cell. A subdirectory of
such a tree is refused. So is a TARGET that ends with a slash, except for a root.

The source is read as it was at one zxid, without stopping its writers. If it is too
busy for that, or its servers are older than 3.6, nothing is changed.

Copies data, ACLs, sequence counters, and the versions that Kafka and ClickHouse use
as counters. Ephemeral nodes are left alone. Nodes
that exist only in the target are deleted at the end. If a subtree cannot be read or
copied, nothing is changed; --partial copies the rest, deletes nothing, and exits
with 3. With --no-acl, new nodes get the ACL of --acl.

A copy never grants more permissions than its source. To write below protected
nodes, zk may need to authenticate as any user (--auth), or else --open-temporarily.

If the command is interrupted, run it again.

With --follow, there is no plan. TARGET must be new or a mirror's copy, and only the
name of its cell can have wildcards. Data and read permissions are copied. Further
processes are standbys. On the target, a mirror uses only the credentials and
the certificate in its options, and not the cell's. If all mirrors are refused, the
exit code is 1. See etc/docs/global-data.md.")]
#[command(mut_arg("acl", |arg| arg.conflicts_with("follow")))]
pub(crate) struct SyncArgs {
    #[command(flatten)]
    flags: SyncFlags,
    /// From a directory: delete the nodes that have no file
    #[arg(long, conflicts_with = "keep")]
    prune: bool,
    /// From a directory without files: delete nodes anyway
    #[arg(long, requires = "prune")]
    allow_empty: bool,
    #[command(flatten)]
    json_check: JsonArgs,
    #[command(flatten)]
    mirrors: FollowArgs,
    /// A node, zk://HOST:PORT/PATH, dir:DIRECTORY, a backup or a data directory; with --server, write file:/PATH for a file
    pub(super) source: String,
    /// The node or zk://HOST:PORT/PATH to change; wildcards are allowed
    pub(super) target: String,
    #[command(flatten)]
    sides: SideOptions,
}

impl SyncArgs {
    /// Whether it runs mirrors.
    pub(crate) fn follows(&self) -> bool {
        self.mirrors.follow
    }
}

/// The arguments of `zk restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk restore app.zst /zk/nyc/app          show the plan, and ask
  zk restore app.zst /zk/nyc/app --yes    apply it
  zk restore all.zst --only /zk/nyc/app/config --yes
  zk restore all.zst --data-dir data      write a snapshot for new servers
  zk restore /var/lib/zookeeper /zk/nyc/app --deleted

--deleted finds the deletion of PATH or below it in a server's logs, and creates its nodes
as they were before it began. If there are several, or the logs have a gap, it lists them.
With --at, each node is restored as it was just before its first deletion after that time.
Existing nodes stay as they are, unless they were created again without data and with the
same ACL. It can miss that the files come from a clone of the ensemble. The exit code is 3
if it leaves out writes made during the deletion or, with --at, later deletions.

If the backup contains one subtree, it is restored at PATH. If it contains several,
they are restored under PATH with their full paths. Nodes in these subtrees that are
not in the backup are deleted. A partial backup needs --partial, and deletes nothing.
With --no-acl, new nodes get the ACL of --acl. A backup without ACLs needs
that option.

A restore into running servers leaves out mirrors' copies below PATH with their .mirror
nodes, whether they are in the backup or in the target, because only a mirror can write them.

The plan shows where and when the backup was made. If the saved paths now have another
chroot or root, PATH is required. A missing root is created only on an empty ensemble.

A restored node never grants more permissions than the original. To write below
protected nodes, zk may need to authenticate as any user (--auth), or else
--open-temporarily.

With --data-dir, no server is contacted and --yes is not needed. New servers that
start from DIR keep versions, zxids and times, too. PATH is then a path on these
servers; the default is the path on the saved servers, with any chroot. Parents that
the backup lacks get the ACL of --acl. With --no-acl, all nodes get it, or else are
open to all clients. If the backup is partial, the exit code is 3.

The whole file is verified first. If the command is interrupted, run it again.")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    flags: SyncFlags,
    /// Restore only this subtree of the backup
    #[arg(long, value_name = "SAVED_PATH")]
    only: Option<String>,
    /// Undo a deletion at or below PATH, from a data directory; ZXID chooses one of several
    #[arg(long, value_name = "ZXID", require_equals = true, value_parser = parse_zxid, requires = "target")]
    #[arg(conflicts_with_all = ["data_dir", "only", "exclude", "acl", "no_acl", "no_counters"])]
    #[arg(conflicts_with_all = ["container", "version_of", "versions", "max_steps", "open_temporarily"])]
    deleted: Option<Option<i64>>,
    /// Write a snapshot into this empty directory, from which new servers start
    #[arg(long, value_name = "DIR")]
    #[arg(conflicts_with_all = ["keep", "force_top", "open_temporarily", "no_counters"])]
    #[arg(conflicts_with_all = ["dry_run", "save", "partial", "waves", "first", "pause", "check"])]
    #[arg(conflicts_with_all = ["max_steps", "no_undo"])]
    pub(super) data_dir: Option<PathBuf>,
    /// A file written by zk backup, a server's data directory, or - for standard input
    pub(super) file: String,
    /// A node or zk://HOST:PORT/PATH [default: the saved paths]
    #[arg(value_name = "PATH")]
    pub(super) target: Option<String>,
}

/// The options that `zk sync` and `zk restore` have in common.
#[derive(Debug, clap::Args)]
struct SyncFlags {
    /// Keep nodes that exist only in the target
    #[arg(long)]
    keep: bool,
    /// Create nodes as containers if their new path matches, such as '**/locks/*'
    #[arg(long, value_name = "GLOB", value_parser = parse_glob)]
    container: Vec<PathFilter>,
    /// Allow replacing or deleting a whole cell or ensemble, or restoring a backup inside itself
    #[arg(long)]
    force_top: bool,
    /// Without credentials: leave protected nodes open to all clients while they are written
    #[arg(long)]
    open_temporarily: bool,
    /// Also raise the versions of nodes whose new path matches, such as '**/epoch'
    #[arg(long, value_name = "GLOB", value_parser = parse_glob)]
    version_of: Vec<PathFilter>,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    guards: GuardArgs,
    #[command(flatten)]
    new_acl: NewAclArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

impl SyncFlags {
    fn options(&self, aspects: Aspects) -> SyncOptions {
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

pub(super) async fn run(context: &mut Context, args: SyncArgs) -> Result<(), Stop> {
    check_slash(&args.target)?;
    if args.follows() {
        let excluded = &args.flags.filter.exclude;
        return args.mirrors.run(context, &args.source, &args.target, excluded, &args.sides).await;
    }
    check_target(&args.target)?;
    let target = Side::open_tree(context, &unexpanded(&args.target), &args.sides.target())?;
    let mut source = Side::open_tree(context, &args.source, &args.sides.source())?;
    if args.prune && source.as_directory().is_none() {
        let why = "--prune needs a source such as dir:conf";
        return Err(Stop::usage("", why));
    }
    if !is_pattern(&args.target) {
        source.exclude_target(&target).await?;
    }
    let options = args.flags.options(args.flags.filter.apply(&mut source)?);
    let copy = TreeCopy {
        source: &source,
        options: &options,
        guards: args.flags.guards,
        json: args.json_check,
        prune: args.prune,
        allows_empty: args.allow_empty,
        skips_mirrors: false,
    };
    apply(context, copy, &target, &args.target, &args.flags).await
}

/// Plans `copy` to `target`, or to the matches of its `text`, and executes that.
async fn apply(
    context: &mut Context,
    copy: TreeCopy<'_>,
    target: &Location,
    text: &str,
    flags: &SyncFlags,
) -> Result<(), Stop> {
    let conn = target.shared_conn().ok_or_else(|| not_a_node(text))?;
    let matches = targets::expand(context, &**conn, text, LastName::MayMatch).await?;
    let is_one_tree = matches.is_none() && copy.source.as_directory().is_none();
    let mut planner = Planner::new(conn.clone(), &flags.plan, text);
    planner.stated_acl = flags.new_acl.parse()?;
    planner.consent.always_asks = true;
    planner.consent.accepts_tops = flags.force_top;
    let paths = planner.paths_of(matches.unwrap_or_else(|| Matches::of(target.scope().top())));
    let is_from_backup = context.subcommand() == "restore" || copy.source.scope().roots.len() > 1;
    if is_from_backup && !flags.force_top {
        for path in &paths {
            let place = place_of(context, path).filter(|_| !address::is_address(text));
            let on_servers = place.and_then(|place| place.server_path);
            check_not_inside(context, copy.source, path, on_servers).await?;
        }
    }
    let deletes = !flags.keep && (copy.prune || copy.source.as_directory().is_none());
    let advice = if context.subcommand() == "restore" { RESTORE_ADVICE } else { TOP_ADVICE };
    if is_one_tree {
        check_top(copy.source, target, flags, advice).await?;
    } else if let Some(top) =
        paths.iter().find(|path| is_cell_or_above(path) && deletes && !flags.force_top)
    {
        let from = display_name(copy.source.scope().top());
        let advice = if copy.prune { "name a node below it, or add --force-top" } else { advice };
        return Err(Stop::usage(top.as_str(), format!("{from} would replace all of it; {advice}")));
    }
    for path in paths.iter().filter(|_| !address::is_address(text)) {
        check_overlap(context, copy.source, &Scope::new([path.clone()]))?;
    }
    copy.plan(context, &mut planner, &paths).await?;
    check_excludes(&mut planner, copy.source, &paths, &flags.filter.exclude, flags.plan.confirm)
        .await?;
    if flags.plan.confirm.dry_run && !planner.plan().is_empty() {
        context.count_difference();
    }
    planner.run(context).await.map(drop)
}

pub(super) async fn restore(context: &mut Context, args: RestoreArgs) -> Result<(), Stop> {
    if let Some((path, chosen)) = args.target.as_deref().zip(args.deleted) {
        return restore_deleted(context, &args, path, chosen).await;
    }
    args.target.as_deref().map_or(Ok(()), check_slash)?;
    let check = if args.data_dir.is_some() { Check::WhileRead } else { Check::First };
    let mut source = Location::file(context, &args.file, args.only.as_deref(), check)?;
    if (!args.flags.plan.confirm.yes || args.data_dir.is_some())
        && let Some(text) = describe_backup(&source)
    {
        print_message(printable(&text));
    }
    let aspects = args.flags.filter.apply(&mut source)?;
    if let Some(data_dir) = args.data_dir {
        check_local_name(&data_dir)?;
        args.flags.guards.check_consistency(&source, &SyncOptions::default())?;
        require_matches(&source, &source.scope().roots, &args.flags.filter.exclude).await?;
        let target = match &args.target {
            Some(path) => Some(target::literal(path)?),
            None => default_snapshot_target(&mut source)?,
        };
        let options = SnapshotOptions {
            target,
            no_acl: !aspects.acl,
            stated_acl: args.flags.new_acl.parse()?,
            containers: args.flags.container,
        };
        return snapshot_report::run(context, &source, &data_dir, &options).await;
    }
    let target = match &args.target {
        Some(path) => {
            check_target(path)?;
            Location::open(context, &unexpanded(path))?
        }
        None => {
            check_saved_paths(context, &source)?;
            Location::nodes(context, vec![source.scope().top()])
        }
    };
    let text = args.target.clone().unwrap_or_else(|| display_name(target.scope().top()));
    if !args.target.as_deref().is_some_and(|text| address::is_address(text) || is_pattern(text)) {
        check_overlap(context, &source, target.scope())?;
    }
    let copy = TreeCopy {
        source: &source,
        options: &args.flags.options(aspects),
        guards: args.flags.guards,
        json: JsonArgs::default(),
        prune: false,
        allows_empty: false,
        skips_mirrors: true,
    };
    apply(context, copy, &target, &text, &args.flags).await
}

/// Runs `zk restore --deleted` for `path`. `chosen` is the zxid after that option, if it has one.
async fn restore_deleted(
    context: &mut Context,
    args: &RestoreArgs,
    path: &str,
    chosen: Option<i64>,
) -> Result<(), Stop> {
    let directory = file_name(&args.file);
    if address::is_address(path) || !directory.is_dir() {
        let why =
            "it needs a server's data directory and a plain path; for other servers, use --server";
        return Err(Stop::usage("--deleted", why));
    }
    deleted::restore(context, directory, path, chosen, &args.flags.plan, args.flags.guards).await
}

/// Returns the path for the top of `source` that gives all its nodes the paths that they had on their servers.
fn top_on_servers(source: &Location) -> Option<ZkPath> {
    let top = source.scope().top();
    let places = selected_places(source);
    let Some(first) = places.iter().find_map(|place| place.server_path.clone()) else {
        return Some(top);
    };
    std::iter::successors(Some(first), ZkPath::parent).find(|candidate| {
        let rebase = Rebase::new(top.clone(), candidate.clone());
        places.iter().all(|place| rebase.apply(&place.path) == place.server_path)
    })
}

/// Returns where `--data-dir` puts the top of `source` by default: at its path on the saved servers. Returns `None` if
/// that is its path in the backup.
///
/// If no such path exists and `source` has only one place, such as one cell in `/zk`, it is narrowed to that place.
fn default_snapshot_target(source: &mut Location) -> Result<Option<ZkPath>, Stop> {
    let places = selected_places(source);
    if let ([only], None) = (&places[..], top_on_servers(source)) {
        source.narrow_to(only.path.clone());
    }
    let top = source.scope().top();
    let Some(target) = top_on_servers(source) else {
        let why = format!(
            "its subtrees had their own roots on their servers; select one, as with --only {}, \
             or name {top} after the file to keep the saved paths",
            display_name(places.first().map_or(&top, |place| &place.path))
        );
        return Err(Stop::usage(top.as_str(), why));
    };
    // A backup through a gateway has only the paths of the gateway.
    let rebase = Rebase::new(top.clone(), target.clone());
    for ensemble in source.capture_info().ensembles {
        if source.scope().contains(&ensemble) && rebase.apply(&ensemble) != Some(ZkPath::root()) {
            let why = format!(
                "it was a whole ensemble; add `/ --only {ensemble}` after the file, or {top} to keep the saved paths"
            );
            return Err(Stop::usage(ensemble.as_str(), why));
        }
    }
    Ok((target != top).then_some(target))
}

/// Fails if the configuration leads to one node by two paths of the target, which would both be written.
fn check_overlap(context: &Context, source: &Location, target: &Scope) -> Result<(), Stop> {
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

/// Returns the places of the nodes that are selected in `source`.
fn selected_places(source: &Location) -> Vec<Place> {
    let mut selected = Vec::new();
    for place in source.capture_info().places {
        for root in &source.scope().roots {
            if place.path.is_in(root) {
                selected.push(place.clone());
            } else if root.is_in(&place.path) {
                let rebase =
                    place.server_path.clone().map(|to| Rebase::new(place.path.clone(), to));
                let server_path = rebase.and_then(|rebase| rebase.apply(root));
                selected.push(Place::new(root.clone(), &place.servers, server_path));
            }
        }
    }
    selected.retain(|it| source.scope().contains(&it.path) && !source.missing().contains(&it.path));
    selected
}

/// Describes where and when a backup was made, and what was left out on request.
pub(super) fn describe_backup(source: &Location) -> Option<String> {
    let CaptureInfo { time: made, ensembles, .. } = source.capture_info();
    let millis = made?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis();
    let places = selected_places(source);
    let (first, others) = places.split_first()?;
    let mut text = format!("backup of {}", first.servers);
    text += first.server_path.as_ref().map_or("", ZkPath::as_str);
    if !others.is_empty() {
        text += &format!(" and {} more", others.len());
    }
    text += &format!(", made {}", time(millis.try_into().ok()?, "%F %T"));
    let mut excluded = source.scope().excluded.clone();
    let reserved: Vec<_> = ensembles.iter().flat_map(Scope::reserved).collect();
    excluded.retain(|path| !reserved.contains(path));
    let mut lacks = Vec::from_iter((!source.has_acls()).then(|| "ACLs".to_owned()));
    lacks.extend((!excluded.is_empty()).then(|| some_of(&excluded)));
    if !lacks.is_empty() {
        text += &format!(", without {}", lacks.join(" and "));
    }
    Some(text)
}

/// Fails if a saved path now stands for another path on the servers. Other servers are normal after a disaster.
pub(super) fn check_saved_paths(context: &Context, source: &Location) -> Result<(), Stop> {
    for Place { path, server_path, .. } in selected_places(source) {
        let current = place_of(context, &path).and_then(|place| place.server_path);
        if let (Some(saved), Some(current)) = (server_path, current)
            && saved != current
        {
            let example =
                current_path(context, source).map(|it| format!(", such as {}", display_name(it)));
            let why = format!(
                "it was saved from {saved} on its servers, but is {current} here; use the same \
                 chroot or root, or name the target after the file{}",
                example.unwrap_or_default()
            );
            return Err(Stop::usage(path.as_str(), why));
        }
    }
    Ok(())
}

/// Returns the path that now leads to where the top of `source` was on its servers.
fn current_path(context: &Context, source: &Location) -> Option<ZkPath> {
    let mount = if context.is_single_ensemble {
        ZkPath::root()
    } else {
        Cells::path_of(&Cells::cell_of(&source.scope().top()).ok()?)
    };
    Rebase::new(place_of(context, &mount)?.server_path?, mount).apply(&top_on_servers(source)?)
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
    let is_same_level =
        is_cell_or_above(&from) && from.components().count() == to.components().count();
    if is_cell_or_above(&to) && !is_same_level {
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

/// Fails if the target `text` ends with a slash, unless it is a root. In `zk cp`, that slash means "into".
fn check_slash(text: &str) -> Result<(), Stop> {
    let path = address::path(text);
    let root_depth = if path.starts_with("/zk/") { 2 } else { 0 };
    if path.starts_with('/') && path.ends_with('/') && target::depth(path) > root_depth {
        let why = "a trailing slash is ambiguous; remove it to replace this node, or add the name of a child";
        return Err(Stop::usage(path, why));
    }
    Ok(())
}

fn check_target(text: &str) -> Result<(), Stop> {
    if is_node(text) || text == "/" || address::is_address(text) {
        Ok(())
    } else {
        Err(not_a_node(text))
    }
}

/// Whether `path` is a whole ensemble, all cells, or one cell.
fn is_cell_or_above(path: &ZkPath) -> bool {
    matches!(path.components().collect::<Vec<_>>()[..], [] | ["zk"] | ["zk", _])
}

fn parse_zxid(text: &str) -> Result<i64, &'static str> {
    zkcells_wire::parse_id(text).ok_or("expected a zxid from the list, such as 0x100000a2b")
}

/// Parses a glob, in which `*` stays within a name and `**` stands for any number of levels.
fn parse_glob(text: &str) -> Result<PathFilter, glob::PatternError> {
    let pattern = glob::Pattern::new(text)?;
    let by_name =
        glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
    Ok(PathFilter::new(move |path| pattern.matches_with(path.as_str(), by_name)))
}
