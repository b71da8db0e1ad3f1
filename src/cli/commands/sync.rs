//! `zk sync` and `zk restore`: make a subtree equal to another tree.

use crate::inspect::item::Item;
use crate::model::{Error, ErrorKind, ZkPath};
use crate::tree::{self, Source as _, Step, SyncOptions};

use crate::cli::context::Context;
use crate::cli::input::address;
use crate::cli::input::location::{Filter, Location};
use crate::cli::term::names::{display_name, is_node};
use crate::cli::term::output::{Stop, print_message};
use crate::cli::term::progress::Progress;

/// The arguments of `zk sync`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk sync /zk/nyc/app /zk/sjc/app               show the plan
  zk sync /zk/nyc/app /zk/sjc/app --yes         do it
  zk sync zk://old:2181/ zk://new:2181/ --yes   copy a whole quorum

Copies data, access lists and sequence counters, and leaves ephemeral nodes
alone. Nodes that only the target has are deleted at the end. If a subtree
cannot be read, nothing is deleted, and the exit code is 3. With --no-acl, new
nodes get the default access list of their cell.

A copy is never more open than its source. To write below protected nodes, zk
may need credentials of any user (--auth), or else --open-temporarily.

After an interruption, run the same command again.")]
pub(crate) struct SyncTrees {
    #[command(flatten)]
    flags: SyncFlags,
    /// A node, zk://HOST:PORT/PATH, or a backup; with --server, the file /PATH is file:/PATH
    pub(crate) source: String,
    /// The node or zk://HOST:PORT/PATH to change
    pub(crate) target: String,
}

/// The arguments of `zk restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk restore app.zst /zk/nyc/app          show the plan
  zk restore app.zst /zk/nyc/app --yes    do it
  zk restore all.zst --only /zk/nyc/app/config --yes

If the backup has one subtree, its top becomes PATH. If it has several, their
whole paths go below PATH. Nodes in these subtrees that the backup lacks are
deleted, unless the backup is partial. With --no-acl, new nodes get the default
access list of their cell.

A restored node is never more open than the saved one. To write below protected
nodes, zk may need credentials of any user (--auth), or else --open-temporarily.

The whole file is checked first. After an interruption, run the same command
again.")]
pub(crate) struct Restore {
    #[command(flatten)]
    flags: SyncFlags,
    /// Restore only this subtree of the backup
    #[arg(long, value_name = "SAVED_PATH")]
    only: Option<String>,
    /// A file of zk backup, or - for standard input
    file: String,
    /// A node or zk://HOST:PORT/PATH [default: the saved paths]
    #[arg(value_name = "PATH")]
    pub(crate) target: Option<String>,
}

/// The options that `zk sync` and `zk restore` have in common.
#[derive(Debug, clap::Args)]
struct SyncFlags {
    /// Make the changes, instead of showing them
    #[arg(short, long)]
    yes: bool,
    /// Keep nodes that only the target has
    #[arg(long)]
    keep: bool,
    /// Create nodes as containers if their new path matches, such as '**/locks/*'
    #[arg(long, value_name = "GLOB")]
    container: Vec<glob::Pattern>,
    /// Allow a subtree to replace a whole cell or quorum
    #[arg(long)]
    force_top: bool,
    /// Without credentials: let protected nodes be open to all clients while they are written
    #[arg(long)]
    open_temporarily: bool,
    #[command(flatten)]
    filter: Filter,
}

pub(crate) async fn run(context: &mut Context, args: SyncTrees) -> Result<(), Stop> {
    let target = open_target(context, &args.target)?;
    let source = Location::open(context, &args.source)?;
    check_and_apply(context, source, target, args.flags).await
}

pub(crate) async fn restore(context: &mut Context, args: Restore) -> Result<(), Stop> {
    let source = Location::file(&args.file, args.only.as_deref())?;
    let target = match args.target {
        Some(path) => open_target(context, &path)?,
        None => Location::nodes(context, vec![source.scope().top()]),
    };
    check_and_apply(context, source, target, args.flags).await
}

fn open_target(context: &mut Context, text: &str) -> Result<Location, Stop> {
    match is_node(text) || text == "/" || address::is_address(text) {
        true => Ok(Location::open(context, text)?),
        false => Err(not_a_node(text)),
    }
}

fn not_a_node(text: &str) -> Stop {
    let err = Error::new("", text, ErrorKind::BadArguments);
    Stop::Usage(err.with_detail("the target must be a node; use zk backup to write a file"))
}

async fn check_and_apply(
    context: &mut Context,
    mut source: Location,
    target: Location,
    flags: SyncFlags,
) -> Result<(), Stop> {
    let (from, to) = (source.scope().top(), target.scope().top());
    let is_same_level = is_top(&from) && from.components().count() == to.components().count();
    if is_top(&to) && !is_same_level && !flags.keep && !flags.force_top {
        let why = format!(
            "{} would replace all of it; name a node below it, or use --keep or --force-top",
            display_name(from)
        );
        return Err(Stop::Usage(Error::new("", to, ErrorKind::BadArguments).with_detail(why)));
    }
    let options = SyncOptions {
        aspects: flags.filter.apply(&mut source)?,
        keep_extra: flags.keep,
        dry_run: !flags.yes,
        containers: flags.container,
        open_temporarily: flags.open_temporarily,
        ..SyncOptions::default()
    };
    if apply(context, &source, &target, &options).await? > 0 && !flags.yes {
        print_message("nothing was changed; add --yes to do it");
    }
    Ok(())
}

/// Whether `path` is a whole quorum, all cells, or one cell.
fn is_top(path: &ZkPath) -> bool {
    matches!(path.components().collect::<Vec<_>>()[..], [] | ["zk"] | ["zk", _])
}

/// Syncs, and prints the plan or a summary. Returns the number of changes.
pub(crate) async fn apply(
    context: &mut Context,
    source: &Location,
    target: &Location,
    options: &SyncOptions,
) -> Result<usize, Stop> {
    let target = target.subtree().ok_or_else(|| not_a_node(""))?;
    let mut summary = Summary {
        is_plan: options.dry_run,
        is_finished: false,
        advice: RERUN,
        counts: Counts::default(),
    };
    let progress = Progress::new("nodes");
    progress.add_total(source.node_count());
    let mut printed = Ok(());
    let synced = tree::sync(source, &target, options, |step| {
        let (count, action, path) = match &step {
            Step::Compared => return progress.add(1),
            Step::Created(path) => (&mut summary.counts.created, "create", path),
            Step::Set(path) => (&mut summary.counts.set, "set", path),
            Step::AclSet(path) => (&mut summary.counts.acls, "acl", path),
            Step::CounterRaised(path, _) => (&mut summary.counts.counters, "counter", path),
            Step::Deleted(path) => (&mut summary.counts.deleted, "delete", path),
            Step::Ephemeral(_) => return summary.counts.ephemerals += 1,
            Step::Skipped(err) => {
                context.count_difference();
                context.print(err.clone());
                return summary.counts.skipped += 1;
            }
        };
        *count += 1;
        let by = if let Step::CounterRaised(_, by) = step { Some(by) } else { None };
        if printed.is_ok() {
            printed = context.out.item(|| Item::new(path).with("action", action).with("by", by));
        }
        if printed.is_ok() && options.dry_run {
            let by = by.map(|by| format!(" +{by}")).unwrap_or_default();
            printed = context.out.line(format!("{action:8}{}{by}", display_name(path)));
        }
    });
    let synced = synced.await;
    let printed = printed.and(context.out.flush());
    if synced.is_err() && summary.counts.changes() == 0 {
        // Nothing has changed, so only the error is printed: an unfinished plan has no summary.
        summary.is_plan = true;
    }
    synced.inspect_err(|err| summary.advice = advice_after(err))?;
    summary.is_finished = true;
    context.count_success();
    printed.map(|()| summary.counts.changes())
}

/// The end of the summary of a copy that was interrupted.
pub(crate) const RERUN: &str = "; run the command again to finish";

/// Returns the end of the summary of a copy that `err` has stopped. Most errors would stop it again.
pub(crate) fn advice_after(err: &Error) -> &'static str {
    if err.is_unavailable() || err.kind() == ErrorKind::OutcomeUnknown { RERUN } else { "" }
}

/// The number of sync steps of each kind, for the summary line.
#[derive(Default)]
struct Counts {
    created: usize,
    set: usize,
    acls: usize,
    counters: usize,
    deleted: usize,
    ephemerals: usize,
    skipped: usize,
}

impl Counts {
    fn changes(&self) -> usize {
        self.created + self.set + self.acls + self.counters + self.deleted
    }
}

/// Prints the summary line on drop, so that an interrupted sync prints one too.
struct Summary {
    is_plan: bool,
    is_finished: bool,
    /// What to do if the sync is not finished.
    advice: &'static str,
    counts: Counts,
}

impl Drop for Summary {
    fn drop(&mut self) {
        let Counts { created, set, acls, counters, deleted, ephemerals, skipped } = self.counts;
        let counts = [
            ("created", created),
            ("set", set),
            ("with a new access list", acls),
            ("with a raised counter", counters),
            ("deleted", deleted),
            ("ephemeral left out", ephemerals),
            ("skipped", skipped),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts.map(|(name, count)| format!("{count} {name}")).collect();
        let counts = if counts.is_empty() { "no changes".into() } else { counts.join(", ") };
        let partial = if skipped > 0 { " (partial)" } else { "" };
        match (self.is_plan, self.is_finished) {
            (true, true) => print_message(format!("plan{partial}: {counts}")),
            (true, false) => {}
            (false, true) => print_message(format!("done{partial}: {counts}")),
            (false, false) => print_message(format!(
                "stopped: {counts}, and perhaps the last writes{}",
                self.advice
            )),
        }
    }
}
