//! `zk zip` and `zk unzip`: Vitess-compatible archives, with one file per node, named by its path.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use futures::StreamExt as _;
use futures::future::join_all;
use serde_json::{Value, json};
use zip::result::ZipResult;
use zip::write::FullFileOptions;
use zip::{ZipArchive, ZipWriter};
use zkcells::internal::Position;
use zkcells::internal::tree::{CellList, Scope};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::openness::is_open;
use zkcells_data::inspect::item::Item;
use zkcells_data::sources::{
    Source as _, check_root_identity, is_above_cells, root_identity, scope_without_reserved,
};
use zkcells_text::file_names::node_name;

use super::backup::{Selection, select};
use crate::change::data::{Put, PutRules, Puts};
use crate::change::guards::{CopyKind, PublicArgs};
use crate::change::{ChangeKind, JsonArgs, NewAclArgs, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::{FAILED, Stop};
use crate::input::args::{AlwaysRecursive, RootArgs};
use crate::input::last_archive::{Histories, History, LastArchive, NewArchive};
use crate::input::location::Location;
use crate::input::new_file::{NewFile, file_error};
use crate::input::{address, target};
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The Unix file modes for open and protected nodes.
const OPEN_MODE: u32 = 0o644;
const PROTECTED_MODE: u32 = 0o600;
/// The comment that marks the file of a protected node. Mode 600 is not enough: other tools set it on any file.
const PROTECTED_COMMENT: &str = "zkcells: protected node";

/// The arguments of `zk zip`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk zip /zk/nyc/vt vt.zip

Saves the data of each PATH, and of all persistent nodes below it. ACLs, sequence counters
and null data are not saved, so use zk backup to keep them. Protected nodes get file
mode 600, and a comment that zk unzip checks.

Only a complete archive replaces an existing FILE. If you may not read a subtree, zk exits
with 3, and writes the rest to FILE.partial if FILE already exists. zk also writes to
FILE.partial if a cell seems to be wiped, because it has lost all the nodes in FILE, or has
a lower zxid than FILE records. If you expect that, move FILE away.

Rare cases:
  - An empty, public PATH gets no file of its own if a node below it has one.
  - No archive is written if all PATHs, matches and cells are empty, and have no
    persistent children.")]
pub(crate) struct ZipArgs {
    #[command(flatten)]
    _recursive: AlwaysRecursive,
    /// Node paths; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// The file to write; its name must end with .zip
    #[arg(value_parser = parse_zip_name)]
    file: PathBuf,
}

/// The arguments of `zk unzip`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk unzip vt.zip /               write to the original paths
  zk unzip vt.zip /zk/sjc/old     write /zk/nyc/vt/a to /zk/sjc/old/zk/nyc/vt/a

Existing data is overwritten, and nothing is deleted. Archives have no ACLs, so an
archive in which zk zip has marked protected nodes is refused without --no-acl. If
unauthenticated clients could then read such a node, also pass --acl or --allow-public.
A partial archive needs --partial. To overwrite nodes at their original paths, add
--force-top, because / may be all that an empty variable has left of a path.")]
pub(crate) struct UnzipArgs {
    /// Also write protected nodes, without their ACLs
    #[arg(long)]
    no_acl: bool,
    #[command(flatten)]
    public: PublicArgs,
    #[command(flatten)]
    root: RootArgs,
    /// A zip archive
    file: PathBuf,
    /// The prefix for the full paths in the archive; / restores the original paths
    path: String,
    #[command(flatten)]
    new_acl: NewAclArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

fn parse_zip_name(name: &str) -> Result<PathBuf, &'static str> {
    // A `zk://` address is rejected later, because the parser's error would print its password.
    let is_accepted = name.ends_with(".zip") || address::is_address(name);
    is_accepted.then(|| name.into()).ok_or("the name must end with .zip")
}

pub(super) async fn zip(context: &mut Context, args: ZipArgs) -> Result<(), Stop> {
    let Selection { mut roots, failed, patterns } = select(context, args.paths).await?;
    for (unread, err) in failed {
        roots.retain(|root| *root != unread);
        context.report(err);
    }
    if context.exit_code() == FAILED {
        return Ok(());
    }
    let source = Location::nodes(context, roots);
    let Scope { roots, excluded } = scope_without_reserved(&source).await?;
    let identities = join_all(roots.iter().map(|root| root_identity(&source, root))).await;
    let mut options = ScanOptions::default();
    options.acl = true;
    options.excluded = excluded;
    let mut entries = source.entries(roots.clone(), options);
    let output = NewFile::create(&args.file)?;
    let progress = Progress::new("nodes saved");
    let mut archive = ZipWriter::new(BufWriter::new(&output.file));
    let all_roots: HashSet<&ZkPath> = roots.iter().collect();
    let mut roots_without_files = all_roots.clone();
    let mut empty_roots = Vec::new();
    // Empty roots and cells do not count: the tree may have been wiped, and the file may hold its last copy.
    let mut has_content = false;
    let mut histories = Histories::default();
    while let Some(entry) = entries.next().await {
        match entry.inspect(|it| histories.add(it)) {
            Ok(entry) if entry.stat.is_ephemeral() => {}
            Ok(entry) if entry.data.is_empty() && all_roots.contains(&entry.path) => {
                empty_roots.push(entry);
            }
            Ok(entry) => {
                if let Some(parent) = entry.path.parent() {
                    roots_without_files.remove(&parent);
                }
                has_content |= !is_empty_top(&entry);
                add_file(&mut archive, &entry).map_err(|err| output.error(err))?;
                progress.add(1);
            }
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                context.count_difference();
                context.print(err);
            }
            Err(err) => return Err(err.into()),
        }
    }
    for root in &empty_roots {
        // `unzip` creates the other roots as parents, which leaves the data of an existing one as it is.
        let needs_mark = !is_open(&root.acl) && !is_above_cells(root);
        if needs_mark || roots_without_files.contains(&root.path) {
            add_file(&mut archive, root).map_err(|err| output.error(err))?;
            progress.add(1);
        }
    }
    for (root, before) in roots.iter().zip(identities) {
        check_root_identity(&source, root, before?).await?;
    }
    // The scan takes a cell that has lost its root for an empty one.
    if let Some(conn) = source.conn() {
        let list = CellList::find(conn).await?;
        for root in list.split(conn, source.scope()).await? {
            if let Err(err) = list.check_root(conn, &root).await {
                context.count_difference();
                context.print(err);
            }
        }
    }
    if !has_content {
        let why = "no archive was written, because each PATH or match is ephemeral, unreadable, or empty \
                   with nothing to save below it; zk backup also saves empty nodes";
        return Err(output.error(io::Error::other(why)).into());
    }
    let finished = add_comment(&mut archive, &histories, context.exit_code() != 0)
        .and_then(|()| archive.finish())
        .map_err(io::Error::from);
    finished.and_then(|mut file| file.flush()).map_err(|err| output.error(err))?;
    let last = output.replaced().and_then(last_zip);
    let archive = NewArchive {
        noun: "archive",
        patterns: &patterns,
        scope: source.scope(),
        histories: &histories,
    };
    archive.finish(context, output, last).await?;
    context.out.item(|| Item::default().with("nodes", progress.count()))
}

/// Records whether `archive` is partial, and the [`History`] of each cell, in a comment such as
/// `{"zkcells":{"partial":false,"zxids":[{"path":"/zk/nyc/a","zxid":9,"created":[1798000000000,1798000000007]}]}}`.
fn add_comment(
    archive: &mut ZipWriter<BufWriter<&File>>,
    histories: &Histories,
    is_partial: bool,
) -> ZipResult<()> {
    let mut zxids = histories.to_vec();
    loop {
        let comment = json!({ "zkcells": { "partial": is_partial, "zxids": zxids } }).to_string();
        if comment.len() <= usize::from(u16::MAX) {
            return archive.set_comment(comment);
        }
        // A comment has room for some hundred cells.
        zxids.truncate(zxids.len() / 2);
    }
}

/// Returns the field `name` of the comment of `archive`. It is null in the archives of other tools and earlier releases.
fn comment_field(archive: &ZipArchive<BufReader<File>>, name: &str) -> Value {
    let comment: Value = serde_json::from_slice(archive.comment()).unwrap_or_default();
    comment.pointer(&format!("/zkcells/{name}")).cloned().unwrap_or_default()
}

/// Reads the archive `file`, if it is one.
fn last_zip(file: &Path) -> Option<LastArchive> {
    let archive = ZipArchive::new(BufReader::new(File::open(file).ok()?)).ok()?;
    let paths = archive.file_names().filter_map(|name| ZkPath::new(&*name.ok()?).ok()).collect();
    let histories: Vec<History> =
        serde_json::from_value(comment_field(&archive, "zxids")).unwrap_or_default();
    let age = file.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
    let written = age.and_then(|it| it.as_millis().try_into().ok());
    Some(LastArchive { paths, histories, written })
}

/// Fails if the archive in `file`, whose central directory begins at `start`, has two files with one name.
///
/// `ZipArchive` would show only the last of them.
fn check_names(file: &Path, start: u64) -> io::Result<()> {
    let mut file = BufReader::new(File::open(file)?);
    file.seek(SeekFrom::Start(start))?;
    let mut names = HashSet::new();
    // The fixed part of a header has the lengths of its name, its extra field and its comment at these offsets.
    let mut header = [0; 46];
    while file.read_exact(&mut header).is_ok() && header.starts_with(b"PK\x01\x02") {
        let [name, extra, comment] =
            [[header[28], header[29]], [header[30], header[31]], [header[32], header[33]]]
                .map(u16::from_le_bytes);
        let mut name = vec![0; name.into()];
        file.read_exact(&mut name)?;
        file.seek_relative(i64::from(extra) + i64::from(comment))?;
        if let Some(name) = names.replace(name).filter(|name| !name.ends_with(b"/")) {
            let name = String::from_utf8_lossy(&name);
            return Err(io::Error::other(format!("it has two files named {name:?}; remove one")));
        }
    }
    Ok(())
}

/// Whether `entry` has no data, and is the top of a cell or a chroot, or is above the cells.
fn is_empty_top(entry: &Entry) -> bool {
    entry.data.is_empty() && (Position::of(&entry.path).is_mount() || is_above_cells(entry))
}

fn add_file(archive: &mut ZipWriter<BufWriter<&File>>, entry: &Entry) -> io::Result<()> {
    let options =
        FullFileOptions::default().last_modified_time(modified(entry).unwrap_or_default());
    let options = if is_open(&entry.acl) {
        options.unix_permissions(OPEN_MODE)
    } else {
        options.unix_permissions(PROTECTED_MODE).with_file_comment(PROTECTED_COMMENT)
    };
    archive.start_file(entry.path.as_str(), options)?;
    archive.write_all(&entry.data)
}

fn modified(entry: &Entry) -> Option<zip::DateTime> {
    let time = jiff::Timestamp::from_millisecond(entry.stat.mtime).ok()?;
    jiff::tz::Offset::UTC.to_datetime(time).try_into().ok()
}

pub(super) async fn unzip(context: &mut Context, args: UnzipArgs) -> Result<(), Stop> {
    let top = target::literal(&args.path)?;
    let max_bytes = context.max_node_size();
    let failed = |err: io::Error| {
        let kind = if err.raw_os_error().is_some() { ErrorKind::Io } else { ErrorKind::BadData };
        let why = err.to_string();
        Error::new("", file_error(&args.file, err).path(), kind).with_detail(why)
    };
    let file = BufReader::new(File::open(&args.file).map_err(failed)?);
    let mut archive = ZipArchive::new(file).map_err(|err| failed(err.into()))?;
    check_names(&args.file, archive.central_directory_start()).map_err(failed)?;
    let is_partial = comment_field(&archive, "partial") == true;
    if is_partial {
        if !args.plan.partial {
            let why =
                "it lacks the nodes that zk zip could not read; add --partial to extract the rest";
            return Err(failed(io::Error::other(why)).into());
        }
        print_message("this archive is partial");
    }
    let kind = ChangeKind {
        consent: args.root.consent(),
        stated_acl: args.new_acl.parse()?,
        acl_origin: args.public.origin(),
        copy_kind: CopyKind::Trees,
        ..ChangeKind::of(&args.path)
    };
    let planner = Planner::new(context, context.conn.clone(), &args.plan, kind);
    // Like a backup, an archive has data that was on servers.
    let mut puts = Puts::new(planner, PutRules::new(JsonArgs { allow_invalid_json: true }));
    let mut parents_first: Vec<_> = (0..archive.len()).collect();
    parents_first.sort_by_cached_key(|index| {
        Some(node_name(&archive.name_for_index(*index)?.ok()?).ok()??.to_owned())
    });
    let mut previous = None;
    for index in parents_first {
        let Some((path, data)) =
            read_entry(&mut archive, index, &top, max_bytes).map_err(failed)?
        else {
            continue;
        };
        if previous.replace(path.clone()).is_some_and(|previous| previous == path) {
            return Err(failed(io::Error::other(format!(
                "it has two files for {path}; remove one"
            )))
            .into());
        }
        let is_protected = archive.by_index(index).map(|file| file.comment() == PROTECTED_COMMENT);
        let is_protected = is_protected.map_err(|err| failed(err.into()))?;
        if is_protected {
            puts.planner.note_dropped_acls();
            puts.planner.origins().add_protected(&path);
        }
        if is_protected && !args.no_acl {
            let why = "it is protected, but the archive lacks its ACL; use zk backup and zk restore, \
                       or give all new nodes one ACL with --no-acl --acl ENTRIES";
            return Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why).into());
        }
        puts.add(Put::new(path, data.into())).await;
    }
    puts.write(context).await?;
    if is_partial {
        context.count_difference();
    }
    Ok(())
}

/// Returns the path and the data of a file in `archive`, or `None` for a directory.
fn read_entry(
    archive: &mut ZipArchive<BufReader<File>>,
    index: usize,
    top: &ZkPath,
    max_bytes: usize,
) -> io::Result<Option<(ZkPath, Vec<u8>)>> {
    let file = archive.by_index(index)?;
    // `zip` gives the top of a chroot the name `/`, which other archivers use for a directory.
    let is_top =
        file.name_raw() == b"/" && (file.size() > 0 || file.comment() == PROTECTED_COMMENT);
    if file.name_raw().ends_with(b"/") && !is_top {
        return Ok(None);
    }
    // Old versions of Go wrote UTF-8 without setting the UTF-8 flag.
    let name = std::str::from_utf8(file.name_raw()).map_err(|_| {
        io::Error::other(format!(
            "the name of its file {} is not UTF-8; rename it",
            file.name_raw().escape_ascii()
        ))
    })?;
    let unusable = |why: &str| io::Error::other(format!("its file {name:?} {why}"));
    if file.is_symlink() {
        return Err(unusable("is a symbolic link; replace it with a copy"));
    }
    let Some(relative) = node_name(name).map_err(unusable)? else { return Ok(None) };
    let path = if is_top { top.clone() } else { top.join(relative).map_err(io::Error::other)? };
    let mut data = Vec::new();
    if file.take(max_bytes as u64 + 1).read_to_end(&mut data)? > max_bytes {
        return Err(io::Error::other(format!(
            "{path} is too large: a node holds less than {max_bytes} bytes"
        )));
    }
    Ok(Some((path, data)))
}
