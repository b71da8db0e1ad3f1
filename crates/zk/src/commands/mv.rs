//! `zk mv`: moves subtrees, within a cell or between ensembles.

use std::collections::HashSet;

use futures::stream::StreamExt as _;
use zkcells::tree::{self, Aspects, Subtree, Versions};
use zkcells::unstable::tree::Reserved;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::journal::Ending;
use zkcells_change::{RenameOptions, RenamePhase, Renamed};
use zkcells_data::inspect::item::Item;

use crate::change::ConfirmArgs;
use crate::change::stream::DEFAULT_MAX_STEPS;
use crate::change::targets::spans_cells;
use crate::change::unplanned::{Unplanned, confirm_list};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::{AlwaysRecursive, PathArgs};
use crate::input::endpoint::Endpoint;
use crate::input::side::{Side, is_pattern, node_path};
use crate::input::{address, target};
use crate::options::SideOptions;
use crate::term::describe::counted;
use crate::term::names::{cell_depth, display_name, is_cell_list};
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The arguments of `zk mv`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk mv /zk/nyc/app /zk/nyc/old-app             rename a subtree
  zk mv '/zk/nyc/jobs/2024-*' /zk/sjc/archive/  several subtrees, to another cell
  zk mv zk://host:2181/ zk://host:2181/kafka    everything into a chroot

If there are several sources, or the destination ends with a slash, each source is
moved into the destination under its own name. The new node must not exist; missing
parents are created. A source with ephemeral nodes is refused.

Within a cell, a subtree is moved in one transaction if that fits into 512 KiB.
Otherwise it is copied, compared with its copy, and deleted. If another client writes
to the source meanwhile, the move stops, and the write is kept. Finish a move that has
stopped with --resume, before clients write to the destination. zk asks before it
moves a whole cell, or overwrites other data. zk undo cannot revert a move.

Data, ACLs, sequence counters, and the versions that Kafka and ClickHouse use as
counters are kept. Other versions restart at 0, unless --versions is given. The nodes
get new times and zxids, and containers and TTL nodes become persistent.")]
pub(crate) struct MvArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Finish an interrupted move: the destination may exist, and the source overwrites its nodes
    #[arg(long)]
    resume: bool,
    /// Ignore source ACLs, which is faster; new nodes get their cell's default ACL
    #[arg(long)]
    no_acl: bool,
    /// Do not keep sequence counters, or the versions that Kafka and ClickHouse use as counters
    #[arg(long)]
    no_counters: bool,
    /// Keep the data versions of all nodes
    #[arg(long)]
    versions: bool,
    /// The most steps by which counters and versions are raised; each is a write
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MAX_STEPS)]
    max_steps: u64,
    /// Without credentials: leave protected nodes open to all clients while they are written
    #[arg(long)]
    open_temporarily: bool,
    #[command(flatten)]
    _recursive: AlwaysRecursive,
    /// Nodes or zk://HOST:PORT/PATH; wildcards are allowed
    #[arg(required = true, value_name = "SOURCE")]
    pub(super) sources: Vec<String>,
    /// A node or zk://HOST:PORT/PATH
    pub(super) destination: String,
    #[command(flatten)]
    sides: SideOptions,
}

pub(super) async fn run(context: &mut Context, args: MvArgs) -> Result<(), Stop> {
    let mut texts = args.sources.iter().chain([&args.destination]);
    if let Some(file) = texts.find(|text| node_path(text).is_none()) {
        let err = Error::new("", &**file, ErrorKind::BadArguments);
        return Err(Stop::Usage(err.with_detail("it is not a node; use zk cp -r for files")));
    }
    let source = Side::open(context, &args.sources, &args.sides.source())?;
    let destination = std::slice::from_ref(&args.destination);
    let destination = Side::open(context, destination, &args.sides.target())?;
    let to = target::literal(address::path(&args.destination))?;
    let is_directory = args.destination.ends_with('/')
        || args.sources.len() > 1
        || args.sources.iter().any(|text| is_pattern(text));
    let versions = match (args.versions, args.no_counters) {
        (true, _) => Versions::All,
        (false, true) => Versions::Ignored,
        (false, false) => Versions::Counters,
    };
    let mut options = RenameOptions::default();
    options.max_steps = Some(args.max_steps);
    options.aspects.acl = !args.no_acl;
    options.aspects.counters = !args.no_counters;
    options.aspects.versions = versions;
    options.dry_run = args.confirm.dry_run;
    options.resume = args.resume;
    options.open_temporarily = args.open_temporarily;
    let paths = args.sources.iter().map(|text| address::path(text).into()).collect();
    let sources = PathArgs { force: false, paths };
    let targets = target::resolve_on(context, &*source.conn, &sources).await;
    let mut needs_question = spans_cells(&sources.paths, &targets);
    let mut moves = Vec::new();
    let mut taken = HashSet::new();
    for found in targets {
        let from = found.path;
        check_source(&source, &from).await?;
        let to = if is_directory { child_for(&to, &from)? } else { to.clone() };
        if !taken.insert(to.clone()) {
            let why = format!("another source is moved to {}, too", display_name(to));
            return Err(Stop::Usage(
                Error::new("", from, ErrorKind::BadArguments).with_detail(why),
            ));
        }
        if !args.confirm.yes && !options.dry_run {
            let depth = if args.sources.iter().any(|text| address::is_address(text)) {
                0
            } else {
                cell_depth()
            };
            if from.components().count() <= depth {
                print_message(format!(
                    "this moves a whole cell or ensemble: {}",
                    display_name(&from)
                ));
                needs_question = true;
            }
            if args.resume {
                needs_question |= warn_about_overwrites(
                    &source.subtree(from.clone()),
                    &destination.subtree(to.clone()),
                )
                .await?;
            }
        }
        moves.push((from, to));
    }
    if needs_question && !options.dry_run && !moves.is_empty() {
        confirm_list(context, "move", moves.iter().map(|(from, _)| from), args.confirm).await?;
    }
    let subject = format!("{} {}", sources.paths.join(" "), address::path(&args.destination));
    let mut entry = (!options.dry_run).then(|| Unplanned::begin(context, &subject));
    let mut not_recorded = None;
    let ending = entry.as_mut().map_or(&mut not_recorded, |entry| &mut entry.ending);
    for (from, to) in moves {
        move_one(context, &source.subtree(from), &destination.subtree(to), &options, ending)
            .await?;
    }
    Ok(())
}

/// Whether resuming would overwrite data. The copies of a move that was only interrupted are equal to their originals.
async fn warn_about_overwrites(source: &Subtree<'_>, target: &Subtree<'_>) -> Result<bool, Error> {
    let mut aspects = Aspects::default();
    aspects.acl = false;
    aspects.counters = false;
    let mut pairs = tree::diff(source, target, aspects);
    let mut count = 0;
    while let Some(pair) = pairs.next().await {
        match pair {
            Err(err) if err.is_unavailable() => return Err(err),
            // The move reports other errors.
            pair => count += usize::from(pair.is_ok_and(|pair| pair.data_differs())),
        }
    }
    if count > 0 {
        let to = display_name(target.scope.top());
        print_message(format!("this overwrites other data in {} of {to}", counted(count, "node")));
    }
    Ok(count > 0)
}

fn child_for(directory: &ZkPath, from: &ZkPath) -> Result<ZkPath, Error> {
    let child = Endpoint::Node(directory.clone()).child_for(&Endpoint::Node(from.clone()))?;
    child.path().cloned().ok_or_else(|| Error::unexpected_reply("", directory))
}

/// Refuses the list of cells, and the nodes that belong to an ensemble, which a wildcard easily matches.
async fn check_source(side: &Side, from: &ZkPath) -> Result<(), Stop> {
    if is_cell_list(from) || Reserved::includes(&*side.conn, from).await? {
        let why = "it cannot be moved; to move all other nodes of an ensemble, name its top";
        return Err(Stop::Usage(Error::new("", from, ErrorKind::BadArguments).with_detail(why)));
    }
    Ok(())
}

/// Moves one subtree. A move that is left unfinished stops the subcommand; other errors are reported.
///
/// It keeps `ending` up to date for the journal.
async fn move_one(
    context: &mut Context,
    source: &Subtree<'_>,
    target: &Subtree<'_>,
    options: &RenameOptions,
    ending: &mut Option<Ending>,
) -> Result<(), Stop> {
    let from = source.scope.top();
    let to = target.scope.top();
    let mut advice = Advice { from: &from, to: &to, phase: RenamePhase::Checking };
    let mut progress = Some(Progress::new("nodes checked"));
    let renamed = zkcells_change::rename(source, target, options, |phase| {
        if std::mem::replace(&mut advice.phase, phase) != phase {
            *ending = Some(Ending::Failed);
            progress.take();
            progress = Some(Progress::new(match phase {
                RenamePhase::Copying => "nodes copied",
                RenamePhase::Deleting => "nodes deleted",
                _ => "nodes verified",
            }));
        }
        progress.iter().for_each(|progress| progress.add(1));
    });
    let renamed = renamed.await;
    drop(progress);
    match renamed {
        Ok(renamed) => {
            advice.phase = RenamePhase::Checking;
            *ending = Some(Ending::Done);
            context.count_success();
            print_move(context, &from, &to, &renamed, options)
        }
        Err(err) if advice.phase != RenamePhase::Checking => Err(err.into()),
        Err(err) if err.kind() == ErrorKind::NodeExists => {
            context.report(err.with_detail(
                "choose another name, or end it with / to move into it; \
                 --resume finishes an interrupted move",
            ));
            Ok(())
        }
        Err(err) => {
            if err.may_have_applied() {
                *ending = Some(Ending::Failed);
            }
            context.report(err);
            Ok(())
        }
    }
}

fn print_move(
    context: &mut Context,
    from: &ZkPath,
    to: &ZkPath,
    &Renamed { nodes, is_atomic, reset_versions, .. }: &Renamed,
    options: &RenameOptions,
) -> Result<(), Stop> {
    context.out.item(|| {
        let item = Item::default().with("source", from.as_str()).with("destination", to.as_str());
        item.with("nodes", nodes).with("atomic", is_atomic).with("reset_versions", reset_versions)
    })?;
    let how = if is_atomic { "in one transaction" } else { "by copying and deleting" };
    let from = display_name(from);
    let to = display_name(to);
    let nodes = counted(nodes, "node");
    let mut text = format!("{from} to {to}: {nodes} {how}");
    if reset_versions > 0 {
        text += &format!("; versions restart at 0 for {}", counted(reset_versions, "node"));
    }
    if options.dry_run {
        return context.out.line(format!("move {text}"));
    }
    print_message(format!("moved {text}"));
    Ok(())
}

/// Explains an unfinished move on drop, so that an interrupted move does, too.
struct Advice<'a> {
    from: &'a ZkPath,
    to: &'a ZkPath,
    phase: RenamePhase,
}

impl Drop for Advice<'_> {
    fn drop(&mut self) {
        let from = display_name(self.from);
        let to = display_name(self.to);
        let state = match self.phase {
            RenamePhase::Checking => return,
            RenamePhase::Copying | RenamePhase::Verifying => {
                format!("{from} is complete, and {to} may have a partial copy")
            }
            RenamePhase::Deleting => format!("{to} has a copy, and {from} may be partly deleted"),
            _ => format!("{from} may be partly moved to {to}"),
        };
        print_message(format!("stopped: {state}; run zk mv with --resume to finish"));
    }
}
