//! `zk backup`: saves subtrees to a file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use futures::StreamExt as _;
use futures::future::join_all;
use zkcells::internal::Position;
use zkcells::internal::tree::CellList;
use zkcells::tree::ScanOptions;
use zkcells::wildcard::Pattern;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_data::archive::{self, Archive, BackupOptions, Cut, CutOptions, Format};
use zkcells_data::inspect::item::Item;
use zkcells_data::sources::{Consistency, Source as _};

use crate::change::excludes::require_matches;
use crate::change::guards::zxids_text;
use crate::change::targets::cell_of;
use crate::context::Context;
use crate::exit::{FAILED, Stop};
use crate::input::last_archive::{Histories, LastArchive, NewArchive};
use crate::input::location::{Location, resolve_local};
use crate::input::new_file::NewFile;
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The arguments of `zk backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk backup /zk/nyc/app -o app.zst
  zk backup /zk/nyc/app -o today.zst --base yesterday.zst
  zk backup '/zk/*/app' -o all.zst
  zk backup zk://old:2181/ --format jsonl -o - | less

A backup is the state of each cell at one zxid, read without stopping its writers.
It contains data, ACLs and stats, and records where and when it was made. Servers report
container and TTL nodes as persistent nodes; see zk restore --container.

Only a complete and consistent backup replaces an existing FILE. The backup is marked as
partial or inconsistent if a subtree cannot be read, a cell has no root node, the tree is
too busy, or the servers are older than 3.6. zk then exits with 3, and writes the backup
to FILE.partial if FILE already exists.

The same happens if a cell seems to be wiped, because it has lost all the nodes in FILE,
or has a lower zxid than FILE records. If you expect that, move FILE away.

The tree is first copied to a temporary file in $TMPDIR.")]
pub(crate) struct BackupArgs {
    /// The file to write, or - for standard output
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// The file format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Also record ephemeral nodes; they are never restored
    #[arg(long)]
    ephemerals: bool,
    /// Do not save ACLs
    #[arg(long)]
    no_acl: bool,
    /// An earlier backup of the same paths, from which to take the ACLs that have never changed instead of reading them again
    #[arg(long, value_name = "FILE", conflicts_with = "no_acl")]
    base: Option<PathBuf>,
    /// Skip this subtree; a path relative to each PATH, without wildcards. It must exist below one PATH
    #[arg(long, value_name = "SUBPATH")]
    exclude: Vec<String>,
    /// Node paths, or zk://HOST:PORT/PATH; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
}

/// The subtrees of a backup.
pub(super) struct Selection {
    pub(super) roots: Vec<ZkPath>,
    /// The roots that stand for the unknown matches in a cell that is down or has no root node.
    pub(super) failed: Vec<(ZkPath, Error)>,
    /// The arguments that have wildcards.
    pub(super) patterns: Vec<Pattern>,
}

/// Resolves `paths`, and reports the errors that a backup cannot record.
pub(super) async fn select(context: &mut Context, paths: Vec<String>) -> Result<Selection, Error> {
    let conn = context.conn.clone();
    let nodes = PathArgs { force: false, paths };
    let mut failed = Vec::new();
    let mut missing = Vec::new();
    let on_failed = |context: &mut Context, pattern: &Pattern, prefix: ZkPath, err: Error| {
        let is_cell = Position::of(&prefix).is_cell_root();
        if is_cell && (err.is_unavailable() || context.is_unusable_cell(&err)) {
            failed.push((pattern.extend_to_wildcard(prefix), err));
        } else if err.kind() == ErrorKind::NoNode {
            missing.push((resolve_local(context, &prefix), err));
        } else {
            context.report(err);
        }
    };
    let found = target::resolve_with(context, &*conn, &nodes, on_failed).await;
    // The backup stores the real name of the cell, because `local` is another cell on another host.
    let mut roots: Vec<_> = found.iter().map(|it| resolve_local(context, &it.path)).collect();
    for (root, _) in &mut failed {
        *root = resolve_local(context, root);
    }
    roots.extend(failed.iter().map(|(root, _)| root.clone()));

    let patterns =
        nodes.paths.iter().filter_map(|text| target::pattern(target::trimmed(text)).ok());
    let patterns: Vec<_> = patterns.filter(|pattern| !pattern.is_literal()).collect();
    if patterns.is_empty() || context.offline.is_some() || context.exit_code() != 0 {
        missing.into_iter().for_each(|(_, err)| context.report(err));
        return Ok(Selection { roots, failed, patterns });
    }
    // A cell without a match may have been wiped. If its root node is missing, the backup records it as failed.
    let list = CellList::find(&*conn).await?;
    let mut unmatched = Vec::new();
    for cell in list.cells(&*conn).await? {
        if !roots.iter().any(|root| root.is_in(&cell)) {
            let searched =
                patterns.iter().filter(|it| it.matches(&cell) || it.matches_below(&cell));
            unmatched
                .extend(searched.map(|it| (cell.clone(), it.extend_to_wildcard(cell.clone()))));
        }
    }
    let checks = join_all(unmatched.iter().map(|(cell, _)| list.check_root(&*conn, cell))).await;
    for ((cell, root), checked) in unmatched.into_iter().zip(checks) {
        if let Err(err) = checked
            && err.kind() != ErrorKind::NoAuth
        {
            // One wiped cell must not prevent the backup of the others.
            missing.retain(|(named, _)| cell_of(named.as_str()) != cell.name());
            roots.push(root.clone());
            failed.push((root, err));
        }
    }
    missing.into_iter().for_each(|(_, err)| context.report(err));
    Ok(Selection { roots, failed, patterns })
}

pub(super) async fn run(context: &mut Context, args: BackupArgs) -> Result<(), Stop> {
    let is_binary_on_terminal = context.out.is_terminal() && args.format != Format::Jsonl;
    if args.output == Path::new("-") && (context.out.is_json() || is_binary_on_terminal) {
        let why = "name a file, or use --format jsonl without --json";
        return Err(Stop::usage("-", why));
    }
    let Selection { mut roots, failed, patterns } = select(context, args.paths).await?;
    if context.exit_code() != 0 {
        context.exit_with(FAILED);
        print_message("no backup was written");
        return Ok(());
    }
    let mut source = Location::saved_nodes(context, roots.clone());
    source.exclude(context.namespace(), &roots, &args.exclude)?;
    // Each cell that is down would cost another timeout.
    roots.retain(|root| failed.iter().all(|(path, _)| path != root));
    require_matches(&source, &roots, &args.exclude).await?;
    let output = NewFile::create(&args.output)?;
    let options =
        BackupOptions { format: args.format, ephemerals: args.ephemerals, no_acl: args.no_acl };
    let base = args.base.map(Archive::open).transpose()?;
    let progress = Progress::new("nodes read");
    let cut_options = CutOptions { no_acl: args.no_acl, base: base.as_ref() };
    let cut = Cut::take_partial(&source, cut_options, failed, || progress.add(1)).await?;
    drop(progress);
    let progress = Progress::new("nodes saved");
    let mut ephemerals = 0_usize;
    progress.add_total(cut.nodes());
    let mut histories = Histories::default();
    let saved = archive::backup(&cut, &output.file, options, |entry| match entry {
        Ok(entry) if entry.stat.is_ephemeral() => ephemerals += 1,
        Ok(entry) => {
            histories.add(entry);
            progress.add(1);
        }
        Err(err) => {
            context.count_difference();
            context.print(err.clone());
        }
    });
    let consistency = saved.await?;
    let nodes = progress.count();
    let is_partial = context.exit_code() != 0;
    if nodes == 0 {
        return Err(output
            .error(io::Error::other("no persistent node could be read, so no backup was written"))
            .into());
    }
    let (zxids, problem) = match consistency {
        Consistency::At(zxids) => (zxids, None),
        Consistency::Inconsistent(why) => (Vec::new(), Some(why)),
        _ => (Vec::new(), None),
    };
    if let Some(why) = &problem {
        context.count_difference();
        print_message(format!("the backup may mix older and newer nodes: {why}"));
    }
    let last = match output.replaced() {
        Some(file) => last_backup(file).await,
        None => None,
    };
    let archive = NewArchive {
        noun: "backup",
        patterns: &patterns,
        scope: source.scope(),
        histories: &histories,
    };
    archive.finish(context, output, last).await?;
    let state = match (is_partial, &problem) {
        (false, None) => "backup",
        (true, None) => "partial backup",
        (false, Some(_)) => "inconsistent backup",
        (true, Some(_)) => "partial and inconsistent backup",
    };
    let at = if zxids.is_empty() { String::new() } else { format!("; at {}", zxids_text(&zxids)) };
    let treatment = if args.ephemerals { "listed" } else { "left out" };
    print_message(format!("{state}: {nodes} saved, {ephemerals} ephemeral {treatment}{at}"));
    let item = Item::default().with("nodes", nodes).with("ephemerals", ephemerals);
    let zxids: BTreeMap<_, _> = zxids.into_iter().collect();
    context.out.item(|| {
        item.with("partial", is_partial)
            .with("inconsistent", problem)
            .with("zxids", serde_json::json!(zxids))
    })
}

/// Reads the backup `file`, if it is one.
async fn last_backup(file: &Path) -> Option<LastArchive> {
    let backup = Archive::open_unchecked(file).ok()?;
    let paths = backup.scope().roots.clone();
    let mut histories = Histories::default();
    let mut entries = backup.entries(paths.clone(), ScanOptions::default());
    while let Some(entry) = entries.next().await {
        entry.iter().for_each(|entry| histories.add(entry));
    }
    Some(LastArchive { paths, histories: histories.to_vec(), written: None })
}
