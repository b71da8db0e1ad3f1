//! `zk restore`: makes a subtree match a backup, or writes a snapshot from which new servers start.

use std::path::PathBuf;

use zkcells::ZkPath;
use zkcells::internal::Rebase;
use zkcells_change::SyncOptions;
use zkcells_data::archive::SnapshotOptions;
use zkcells_data::sources::Source as _;

use crate::change::excludes::require_matches;
use crate::change::sync::{SyncFlags, apply, check_overlap, check_slash, check_target};
use crate::change::trees::TreeCopy;
use crate::change::{JsonArgs, deleted};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::local_name::check_local_name;
use crate::input::location::{Check, Location, file_name};
use crate::input::saved_places::{
    check_saved_paths, describe_backup, selected_places, top_on_servers,
};
use crate::input::side::{is_pattern, unexpanded};
use crate::input::{address, target};
use crate::term::describe::printable;
use crate::term::names::{display_name, shell_quoted};
use crate::term::output::print_message;
use crate::term::snapshot_report;

/// The arguments of `zk restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk restore app.zst /zk/nyc/app          show the plan, and ask
  zk restore app.zst /zk/nyc/app --yes    apply it
  zk restore all.zst --only /zk/nyc/app/config --yes
  zk restore all.zst --data-dir data      write a snapshot for new servers
  zk restore /var/lib/zookeeper /zk/nyc/app --deleted

If the backup contains one subtree, it is restored at PATH. If it contains several, they
are restored under PATH with their full paths. Nodes in these subtrees that are not in
the backup are deleted. A partial backup needs --partial, and deletes nothing. Because an
empty variable may have dropped PATH, --yes needs PATH, --only or --data-dir.

zk verifies the whole file first, and its plan shows where and when the backup was made.
If the command is interrupted, run it again.

A restored node never grants more permissions than the original. With --no-acl, which a
backup without ACLs needs, new nodes get the ACL of --acl instead. To write below protected
nodes, zk may need credentials of any user (--auth), or else --open-temporarily.
You need --allow-public to give other clients a permission on a node that exists, or to
restore a node that is more open than its parent, unless the backup shows the same.

With --deleted, zk searches a server's logs for a deletion at or below PATH, and restores
the nodes as they were before that deletion began. If it finds several deletions, or the
logs have a gap, it lists the deletions so that you can choose one. With --at, it restores
each node as it was just before its first deletion after that time. An existing node is
left alone, unless it was created again without data and with the same ACL. zk exits with
3 if it leaves out writes that were made during the deletion or, with --at, later deletions.

With --data-dir, zk contacts no server, and does not need --yes. New servers that start
from DIR also keep versions, zxids and times. PATH is then a path on the new servers, and
defaults to the path on the original servers, including any chroot. Parents that the
backup lacks get the ACL of --acl. With --no-acl, all nodes get that ACL, or are public if
you pass no --acl. If the backup is partial, zk exits with 3.

Rare cases:
  - If the cell's chroot or root has changed since the backup, you must pass PATH.
  - A missing root is created only on an empty ensemble.
  - Only a mirror can write its copy. So a restore into running servers skips the copies
    below PATH and their .mirror nodes, whether they are in the backup or in the target.
  - --deleted may not notice that the files come from a clone of the ensemble.")]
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

pub(super) async fn run(context: &mut Context, args: RestoreArgs) -> Result<(), Stop> {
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
    let aspects = args.flags.filter.apply(context, &mut source)?;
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
            check_selection(&args, &source)?;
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
        allows_empty: args.flags.allow_empty,
        is_restore: true,
    };
    apply(context, copy, &target, &text, &args.flags).await
}

/// Fails if an unattended restore has neither a target nor `--only`, because an empty variable may have been its target.
fn check_selection(args: &RestoreArgs, source: &Location) -> Result<(), Stop> {
    let confirm = args.flags.plan.confirm;
    if !confirm.yes || confirm.dry_run || args.only.is_some() {
        return Ok(());
    }
    let advice = match &source.scope().roots[..] {
        [root] if !root.is_root() => format!("add --only {}", shell_quoted(display_name(root))),
        _ => "name / as the target, and add --force-top".into(),
    };
    let why = format!(
        "--yes needs a target, which an empty variable may have dropped; to restore the saved paths, {advice}"
    );
    Err(Stop::usage("", why))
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

fn parse_zxid(text: &str) -> Result<i64, &'static str> {
    zkcells_wire::parse_id(text).ok_or("expected a zxid from the list, such as 0x100000a2b")
}
