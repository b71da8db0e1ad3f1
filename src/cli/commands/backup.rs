//! `zk backup`: saves subtrees to a file.

use std::io;
use std::path::{Path, PathBuf};

use crate::archive::{self, BackupOptions, Format};
use crate::cli::context::Context;
use crate::cli::exit::{FAILED, Stop};
use crate::cli::input::args::PathArgs;
use crate::cli::input::location::Location;
use crate::cli::input::new_file::NewFile;
use crate::cli::input::target;
use crate::cli::term::output::print_message;
use crate::cli::term::progress::Progress;
use crate::inspect::item::Item;
use crate::model::{Error, ErrorKind};

/// The arguments of `zk backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk backup /zk/nyc/app -o app.zst
  zk backup '/zk/*/app' -o all.zst
  zk backup zk://old:2181/ --format jsonl -o - | less

A backup contains data, ACLs and sequence counters, but not versions or times.
ZooKeeper reports container and TTL nodes as persistent nodes; see
zk restore --container.

An existing file is replaced only by a complete backup. If a subtree cannot be
read, it is reported on stderr and the exit code is 3. If FILE already exists,
such a partial backup is written to FILE.partial.")]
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
    /// Skip this subtree; a path relative to each PATH, without wildcards
    #[arg(long, value_name = "SUBPATH")]
    exclude: Vec<String>,
    /// Node paths, or zk://HOST:PORT/PATH; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
}

pub(super) async fn run(context: &mut Context, args: BackupArgs) -> Result<(), Stop> {
    let is_binary_on_terminal = context.out.is_terminal() && args.format != Format::Jsonl;
    if args.output == Path::new("-") && (context.out.is_json() || is_binary_on_terminal) {
        let err = Error::new("", "-", ErrorKind::BadArguments);
        return Err(Stop::Usage(
            err.with_detail("name a file, or use --format jsonl without --json"),
        ));
    }
    let found = target::resolve(context, &PathArgs { force: false, paths: args.paths }).await;
    // A backup can mark unreadable subtrees, but not the unknown matches of a pattern.
    if context.exit_code() != 0 {
        context.exit_with(FAILED);
        print_message("no backup was written");
        return Ok(());
    }
    let mut source = Location::nodes(context, found.into_iter().map(|it| it.path).collect());
    source.exclude(&args.exclude)?;
    let output = NewFile::create(&args.output)?;
    let options =
        BackupOptions { format: args.format, ephemerals: args.ephemerals, no_acl: args.no_acl };
    let (progress, mut ephemerals) = (Progress::new("nodes saved"), 0_usize);
    let saved = archive::backup(&source, &output.file, options, |entry| match entry {
        Ok(entry) if entry.stat.is_ephemeral() => ephemerals += 1,
        Ok(_) => progress.add(1),
        Err(err) => {
            context.count_difference();
            context.print(err.clone());
        }
    });
    saved.await?;
    let (nodes, is_partial) = (progress.count(), context.exit_code() != 0);
    if nodes == 0 {
        return Err(output
            .error(io::Error::other("no persistent node could be read, so no backup was written"))
            .into());
    }
    if is_partial {
        output.finish_partial("backup")?
    } else {
        output.finish()?
    }
    let state = if is_partial { "partial backup" } else { "backup" };
    let treatment = if args.ephemerals { "listed" } else { "left out" };
    print_message(format!("{state}: {nodes} saved, {ephemerals} ephemeral {treatment}"));
    let item = Item::default().with("nodes", nodes).with("ephemerals", ephemerals);
    context.out.item(|| item.with("partial", is_partial))
}
