//! `zk backup`: saves subtrees to a file.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

use crate::archive::{self, BackupOptions, Format};
use crate::error::{Error, ErrorKind};
use crate::item::Item;

use super::args::Nodes;
use super::context::{Context, FAILED};
use super::location::Location;
use super::output::{Stop, print_message};
use super::progress::Progress;
use super::target;

/// The arguments of `zk backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk backup /zk/nyc/app -o app.zst
  zk backup '/zk/*/app' -o all.zst
  zk backup zk://old:2181/ --format jsonl -o - | less

A backup has data, access lists and sequence counters. Versions and times are
lost. ZooKeeper shows containers and nodes with a time to live as persistent
nodes; see zk restore --container.

An existing file is replaced only by a complete backup. If a subtree cannot be
read, it is named on stderr, and the exit code is 3. If FILE exists, such a
partial backup is written to FILE.partial.")]
pub(super) struct Backup {
    /// The file to write, or - for standard output
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// The encoding
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Also list ephemeral nodes; they are never restored
    #[arg(long)]
    ephemerals: bool,
    /// Leave out access lists
    #[arg(long)]
    no_acl: bool,
    /// Leave out this subtree; a path relative to each PATH, without wildcards
    #[arg(long, value_name = "SUBPATH")]
    exclude: Vec<String>,
    /// Paths of nodes, with wildcards; or one zk://HOST:PORT/PATH
    #[arg(required = true, value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

pub(super) async fn run(context: &mut Context, args: Backup) -> Result<(), Stop> {
    let is_binary_on_terminal = context.out.is_terminal() && args.format != Format::Jsonl;
    if args.output == Path::new("-") && (context.out.is_json() || is_binary_on_terminal) {
        let err = Error::new("", "-", ErrorKind::BadArguments);
        return Err(Stop::Usage(
            err.with_detail("name a file, or use --format jsonl without --json"),
        ));
    }
    let mut source = match &args.paths[..] {
        [only] if only.starts_with("zk://") => Location::open(context, only)?,
        _ => {
            let found = target::resolve(context, &Nodes { force: false, paths: args.paths }).await;
            // A backup can mark unreadable subtrees, but not the unknown matches of a pattern.
            if context.exit_code() != 0 {
                context.exit_with(FAILED);
                print_message("no backup was written");
                return Ok(());
            }
            Location::nodes(context, found.into_iter().map(|target| target.path).collect())
        }
    };
    source.exclude(&args.exclude)?;
    let mut output = NewFile::create(&args.output)?;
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
            .error(io::Error::other("no persistent node could be read, so it was not written"))
            .into());
    }
    if is_partial
        && output.temporary.is_some()
        && let Ok(old) = output.name.canonicalize()
    {
        output.name = old;
        output.name.as_mut_os_string().push(".partial");
        print_message(format!("the existing file stays; this backup is {}", output.name.display()));
    }
    output.finish()?;
    let state = if is_partial { "partial backup" } else { "backup" };
    let treatment = if args.ephemerals { "listed" } else { "left out" };
    print_message(format!("{state}: {nodes} saved, {ephemerals} ephemeral {treatment}"));
    let item = Item::default().with("nodes", nodes).with("ephemerals", ephemerals);
    context.out.item(|| item.with("partial", is_partial))
}

/// An output file that is written under a temporary name and renamed when complete. Only its owner can read
/// it.
pub(super) struct NewFile {
    pub(super) file: File,
    name: PathBuf,
    /// `None` for standard output, pipes and devices.
    temporary: Option<TempPath>,
}

impl NewFile {
    pub(super) fn create(name: &Path) -> Result<Self, Error> {
        let name = name.to_str().and_then(|it| it.strip_prefix("file:")).map_or(name, Path::new);
        let create = || {
            if name == Path::new("-") {
                return Ok((io::stdout().as_fd().try_clone_to_owned()?.into(), None));
            }
            if name.exists() && !name.is_file() {
                return Ok((File::create(name)?, None));
            }
            let directory = resolved(name)?.with_file_name("");
            directory.metadata()?;
            // Keeps only the kind of the error, whose text would name the temporary file.
            let created = tempfile::NamedTempFile::new_in(directory).map_err(|err| err.kind());
            let (file, path) = created?.into_parts();
            Ok((file, Some(path)))
        };
        let (file, temporary) = create().map_err(|err| file_error(name, err))?;
        Ok(NewFile { file, name: name.into(), temporary })
    }

    pub(super) fn finish(mut self) -> Result<(), Error> {
        let Some(temporary) = self.temporary.take() else { return Ok(()) };
        let finished =
            self.file.sync_all().and_then(|()| Ok(temporary.persist(resolved(&self.name)?)?));
        finished.map_err(|err| self.error(err))
    }

    pub(super) fn error(&self, err: io::Error) -> Error {
        file_error(&self.name, err)
    }
}

/// Returns the file that `name` stands for, so that a symbolic link is not replaced.
fn resolved(name: &Path) -> io::Result<PathBuf> {
    name.canonicalize().or_else(|_| std::path::absolute(name))
}

pub(super) fn file_error(name: &Path, err: io::Error) -> Error {
    Error::new("", name.to_string_lossy(), ErrorKind::Input).with_detail(err.to_string())
}
