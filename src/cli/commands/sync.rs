//! `zk sync` and `zk restore`: make a subtree match another tree.

use std::path::PathBuf;
use std::time::SystemTime;

use crate::archive::SnapshotOptions;
use crate::cli::context::Context;
use crate::cli::exit::Stop;
use crate::cli::input::location::{Check, FilterArgs, Location, not_a_node, place_of};
use crate::cli::input::side::Side;
use crate::cli::input::{address, target};
use crate::cli::options::SideOptions;
use crate::cli::term::describe::{printable, time};
use crate::cli::term::names::{display_name, is_node};
use crate::cli::term::output::print_message;
use crate::cli::term::snapshot_report;
use crate::cli::term::sync_report::{self, GuardArgs};
use crate::model::{Error, ErrorKind, Rebase, ZkPath};
use crate::tree::cut::some_of;
use crate::tree::origin::Reserved;
use crate::tree::{Origin, Place, Scope, Source as _, SyncOptions, common_scope};

/// The arguments of `zk sync`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk sync /zk/nyc/app /zk/sjc/app               show the plan
  zk sync /zk/nyc/app /zk/sjc/app --yes         apply it
  zk sync zk://old:2181/ zk://new:2181/ --yes   copy a whole ensemble
  zk sync zk://old:2181/ zk://old:2181/kafka    the same, into a chroot of itself
  zk sync dir:conf /zk/nyc/conf                 from a directory, as in zk cp -r

The source is read as it was at one zxid, without stopping its writers. If it is too
busy for that, or its servers are older than 3.6, nothing is changed.

Copies data, ACLs, sequence counters, and the versions that Kafka and ClickHouse use
as counters. Ephemeral nodes are left alone. Nodes
that exist only in the target are deleted at the end. If a subtree cannot be read,
nothing is deleted, and the exit code is 3. With --no-acl, new nodes get their
cell's default ACL.

A copy never grants more permissions than its source. To write below protected
nodes, zk may need to authenticate as any user (--auth), or else --open-temporarily.

If the command is interrupted, run it again.")]
pub(crate) struct SyncArgs {
    #[command(flatten)]
    flags: SyncFlags,
    /// A node, zk://HOST:PORT/PATH, a backup or a data directory; with --server, write file:/PATH for a file
    pub(super) source: String,
    /// The node or zk://HOST:PORT/PATH to change
    pub(super) target: String,
    #[command(flatten)]
    sides: SideOptions,
}

/// The arguments of `zk restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk restore app.zst /zk/nyc/app          show the plan
  zk restore app.zst /zk/nyc/app --yes    apply it
  zk restore all.zst --only /zk/nyc/app/config --yes
  zk restore all.zst --data-dir data      write a snapshot for new servers

If the backup contains one subtree, it is restored at PATH. If it contains several,
they are restored under PATH with their full paths. Nodes in these subtrees that are
not in the backup are deleted, unless the backup is partial. With --no-acl, new nodes
get their cell's default ACL. A backup without ACLs needs that option.

The plan says where and when the backup was made. If the saved paths now have another
chroot or root, PATH is required.

A restored node never grants more permissions than the original. To write below
protected nodes, zk may need to authenticate as any user (--auth), or else
--open-temporarily.

With --data-dir, no server is contacted and --yes is not needed. New servers that
start from DIR keep versions, zxids and times, too. PATH is then a path on these
servers, and --no-acl opens all nodes to all clients. If the backup is partial,
the exit code is 3.

The whole file is verified first. If the command is interrupted, run it again.")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    flags: SyncFlags,
    /// Restore only this subtree of the backup
    #[arg(long, value_name = "SAVED_PATH")]
    only: Option<String>,
    /// Write a snapshot into this empty directory, from which new servers start
    #[arg(long, value_name = "DIR")]
    #[arg(conflicts_with_all = ["keep", "force_top", "open_temporarily", "no_counters"])]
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
    /// Apply the changes instead of showing them
    #[arg(short, long)]
    yes: bool,
    /// Keep nodes that exist only in the target
    #[arg(long)]
    keep: bool,
    /// Create nodes as containers if their new path matches, such as '**/locks/*'
    #[arg(long, value_name = "GLOB")]
    container: Vec<glob::Pattern>,
    /// Allow a subtree or a chroot to replace a whole cell or ensemble
    #[arg(long)]
    force_top: bool,
    /// Without credentials: leave protected nodes open to all clients while they are written
    #[arg(long)]
    open_temporarily: bool,
    /// Also raise the versions of nodes whose new path matches, such as '**/epoch'
    #[arg(long, value_name = "GLOB")]
    version_of: Vec<glob::Pattern>,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    guards: GuardArgs,
}

pub(super) async fn run(context: &mut Context, args: SyncArgs) -> Result<(), Stop> {
    check_target(&args.target)?;
    let target = Side::open_tree(context, &args.target, &args.sides.target())?;
    let mut source = Side::open_tree(context, &args.source, &args.sides.source())?;
    source.exclude_target(&target).await?;
    check_and_apply(context, source, target, args.flags).await
}

pub(super) async fn restore(context: &mut Context, args: RestoreArgs) -> Result<(), Stop> {
    let check = if args.data_dir.is_some() { Check::WhileRead } else { Check::First };
    let mut source = Location::file(context, &args.file, args.only.as_deref(), check)?;
    if (!args.flags.yes || args.data_dir.is_some())
        && let Some(text) = describe_backup(&source)
    {
        print_message(printable(&text));
    }
    if let Some(data_dir) = args.data_dir {
        args.flags.guards.check_consistency(&source, &SyncOptions::default())?;
        let options = SnapshotOptions {
            target: args.target.as_deref().map(target::literal).transpose()?,
            no_acl: !args.flags.filter.apply(&mut source)?.acl,
            containers: args.flags.container,
        };
        return snapshot_report::run(context, &source, &data_dir, &options).await;
    }
    let target = match args.target {
        Some(path) => {
            check_target(&path)?;
            Location::open(context, &path)?
        }
        None => {
            check_saved_paths(context, &source)?;
            Location::nodes(context, vec![source.scope().top()])
        }
    };
    check_and_apply(context, source, target, args.flags).await
}

/// Returns the places of the nodes that are selected in `source`.
fn selected_places(source: &Location) -> Vec<Place> {
    let mut selected = Vec::new();
    for place in source.origin().places {
        for root in &source.scope().roots {
            if place.path.is_in(root) {
                selected.push(place.clone());
            } else if root.is_in(&place.path) {
                let rebase =
                    place.server_path.clone().map(|to| Rebase::new(place.path.clone(), to));
                let server_path = rebase.and_then(|rebase| rebase.apply(root));
                selected.push(Place { path: root.clone(), server_path, ..place.clone() });
            }
        }
    }
    selected
}

/// Says where and when a backup was made, and what was left out on request.
fn describe_backup(source: &Location) -> Option<String> {
    let Origin { time: made, ensembles, .. } = source.origin();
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
fn check_saved_paths(context: &Context, source: &Location) -> Result<(), Stop> {
    for Place { path, server_path, .. } in selected_places(source) {
        let current = place_of(context, &path).and_then(|place| place.server_path);
        if let (Some(saved), Some(current)) = (server_path, current)
            && saved != current
        {
            let why = format!(
                "it was saved from {saved} on its servers, but is {current} here; use the same \
                 chroot or root, or name the target after the file, such as {}",
                source.scope().top()
            );
            return Err(Stop::Usage(
                Error::new("", path, ErrorKind::BadArguments).with_detail(why),
            ));
        }
    }
    Ok(())
}

/// Fails if a subtree or a chroot would replace a whole cell or ensemble, whose other nodes it never had.
async fn check_top(source: &Location, target: &Location) -> Result<(), Stop> {
    let refuse = |to: &ZkPath, what: String| {
        let why = format!(
            "{what} would replace all of it; name a node below it, or use --keep or --force-top"
        );
        Err(Stop::Usage(Error::new("", to, ErrorKind::BadArguments).with_detail(why)))
    };
    let from = source.scope().top();
    let to = target.scope().top();
    let is_same_level = is_top(&from) && from.components().count() == to.components().count();
    if is_top(&to) && !is_same_level {
        return refuse(&to, display_name(from));
    }
    let (to_target, common) = common_scope(source.scope(), target.scope());
    let mut ensembles = source.origin().ensembles;
    ensembles.extend(Reserved::find(source.conn(), source.scope()).await?.ensembles);
    for top in Reserved::find(target.conn(), &common).await?.ensembles {
        if !to_target.inverse().apply(&top).is_some_and(|from| ensembles.contains(&from)) {
            return refuse(
                &top,
                "it is a whole ensemble, and a source that is not known to be one".into(),
            );
        }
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

async fn check_and_apply(
    context: &mut Context,
    mut source: Location,
    target: Location,
    flags: SyncFlags,
) -> Result<(), Stop> {
    if !flags.keep && !flags.force_top {
        check_top(&source, &target).await?;
    }
    let options = SyncOptions {
        aspects: flags.filter.apply(&mut source)?,
        keep_extra: flags.keep,
        dry_run: !flags.yes,
        containers: flags.container,
        versions_of: flags.version_of,
        open_temporarily: flags.open_temporarily,
        ..SyncOptions::default()
    };
    if sync_report::run(context, &source, &target, &options, flags.guards).await? > 0 && !flags.yes
    {
        print_message("nothing was changed; add --yes to apply the plan");
    }
    Ok(())
}

/// Whether `path` is a whole ensemble, all cells, or one cell.
fn is_top(path: &ZkPath) -> bool {
    matches!(path.components().collect::<Vec<_>>()[..], [] | ["zk"] | ["zk", _])
}
