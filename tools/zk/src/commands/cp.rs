//! `zk cp`: copies data between nodes and files, or between cells.
//!
//! A copy never grants more permissions than its source.
//!
//! A node is *protected* if its ACL is stricter than the open ACL. After expanding both sides, [`run`] takes one of
//! four paths:
//!
//! | | to nodes | to files |
//! |---|---|---|
//! | with `-r` | [`plan_tree`] | [`write_directories`] |
//! | without | [`read_puts`] | [`write_files`] |

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join;
use futures::stream::{self, StreamExt as _};
use zkcells::internal::if_exists;
use zkcells::tree::ScanOptions;
use zkcells::{Acl, Conn, ConnExt as _, Error, ErrorKind, Stat, ZkPath};
use zkcells_change::openness::{is_more_open, is_open, reveals};
use zkcells_change::origins::SourceParent;
use zkcells_change::rollout::read_with_acl;
use zkcells_change::{Depth, SyncOptions};
use zkcells_data::archive::{Cut, makes_partial};
use zkcells_data::inspect::item::Item;
use zkcells_data::sources::{Consistency, Source as _, no_acls};
use zkcells_os::files;

use crate::change::data::{Put, PutRules, Puts, check_input};
use crate::change::guards::{CopyKind, GuardArgs, zxids_text};
use crate::change::targets::{self, LastName};
use crate::change::trees::TreeCopy;
use crate::change::{ChangeKind, Found, JsonArgs, NewAclArgs, PlanArgs, Planner};
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::address::node_path;
use crate::input::args::RootArgs;
use crate::input::data_reader::DataReader;
use crate::input::directory::{DirectoryWriter, stated_acl};
use crate::input::endpoint::Endpoint;
use crate::input::location::Location;
use crate::input::new_file::{self, Readers, file_error};
use crate::input::side::{Side, is_pattern, unexpanded};
use crate::input::target;
use crate::input::target::PathArgs;
use crate::options::SideOptions;
use crate::sys::directory::FoldedNames;
use crate::term::describe::counted;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The largest number of copies in one batch.
const MAX_BATCH_NODES: usize = 4000;
/// A batch also ends when its data has this many bytes.
const MAX_BATCH_BYTES: usize = 8 << 20;
/// How many files are written at the same time.
const MAX_CONCURRENT_WRITES: usize = 64;
/// How many ACLs are read at the same time. ZooKeeper cannot batch these reads.
const MAX_CONCURRENT_READS: usize = 1024;

const RECURSIVE_ENDPOINTS: &str = "-r copies subtrees to subtrees or directories, and back";

/// The arguments of `zk cp`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk cp /zk/nyc/motd motd.txt       node to file
  zk cp motd.txt /zk/nyc/motd       file to node; missing parents are created
  zk cp '/zk/nyc/conf/*' conf/      several nodes into a directory
  zk cp -r conf /zk/nyc/conf        a directory to a subtree; also the other way
  zk cp motd.txt '/zk/*/motd'       to every cell, after a plan
  echo hello | zk cp - /zk/nyc/motd

Names that begin with /zk/ or zk:// are nodes, - is standard input or output,
and all others are files. With --server, all names that begin with / are nodes;
write file:/tmp/x for the file /tmp/x. If there are several sources, or the
destination ends with a slash, each source is copied into the destination under
its own name. Existing data is overwritten, but without -r, not by an empty file or
empty input. Use zk sync for an exact copy.

A copy of a protected node never grants more permissions than the original. A new node
gets the same ACL, and zk refuses to overwrite a node that has a more permissive ACL.
With -r, zk replaces that ACL instead, provided that no client gains a permission and
the node keeps an administrator. zk refuses a copy that gives other clients access, such
as an open node in a private directory, unless you pass --allow-public.

With -r, the destination itself becomes the copy, even if it exists, and nothing is
deleted. A node with children is a directory, and its own data is in the file zknode.data,
as with solr zk cp -r. If that file is missing, the node keeps its data. The ACLs of
protected nodes are in the file zknode.acls. zk skips .git, and refuses symbolic links.

Files are overwritten in place. Unless the node is world-readable, zk first makes the
file private to its owner, but a process that already has it open can still read it.")]
#[command(mut_arg("max_steps", |arg| arg.requires("recursive")))]
#[command(mut_arg("allow_inconsistent", |arg| arg.requires("recursive")))]
pub(crate) struct CpArgs {
    /// Also copy all descendants: subtrees with their sequence counters, or directories
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    /// Do not copy ACLs; new nodes get the ACL of --acl
    #[arg(long)]
    no_acl: bool,
    /// With -r and no credentials: leave protected nodes open to all clients while they are written
    #[arg(long, requires = "recursive")]
    open_temporarily: bool,
    #[command(flatten)]
    guards: GuardArgs,
    #[command(flatten)]
    root: RootArgs,
    /// Nodes or files, or - for standard input; wildcards are allowed
    #[arg(required = true, value_name = "SOURCE")]
    pub(super) sources: Vec<String>,
    /// A node or a file, or - for standard output
    pub(super) destination: String,
    #[command(flatten)]
    json_check: JsonArgs,
    #[command(flatten)]
    new_acl: NewAclArgs,
    #[command(flatten)]
    plan: PlanArgs,
    // Last, because its heading also applies to the options after it.
    #[command(flatten)]
    sides: SideOptions,
}

impl CpArgs {
    fn sync_options(&self) -> SyncOptions {
        let mut options = SyncOptions::default();
        options.aspects.acl = !self.no_acl;
        options.only_restrict = true;
        options.open_temporarily = self.open_temporarily;
        options.keep_extra = true;
        options.dry_run = self.plan.confirm.dry_run;
        options
    }
}

pub(super) async fn run(context: &mut Context, args: CpArgs) -> Result<(), Stop> {
    let to = match Endpoint::new(&unexpanded(&args.destination))? {
        Endpoint::File(file) if file.as_os_str() == files::STDOUT => Endpoint::Stream,
        to => to,
    };
    if to == Endpoint::Stream && context.out.is_json() {
        return Err(Stop::usage("-", "raw data would break the JSON output; use zk cat --json"));
    }
    if to.path().is_none() && !args.sources.iter().any(|source| node_path(source).is_some()) {
        return Err(Stop::usage("", "source or destination must be a node, such as /zk/<cell>/…"));
    }
    let source = Side::open(context, &args.sources, &args.sides.source())?;
    let destination = std::slice::from_ref(&args.destination);
    let destination = Side::open(context, destination, &args.sides.target())?;
    let has_pattern = args.sources.iter().any(|text| is_pattern(text));
    let several = args.sources.len() > 1;
    let (sources, failures) = expand(context, &*source.conn, &args.sources).await?;
    let several = several || sources.len() > 1;
    let is_directory = match &to {
        Endpoint::Stream => false,
        _ if args.destination.ends_with('/') => true,
        Endpoint::File(_) if args.destination.ends_with(std::path::is_separator) => true,
        // The number of matches must not decide whether the destination is overwritten.
        Endpoint::Node(_) => several || has_pattern,
        Endpoint::File(_) if args.recursive => several || has_pattern,
        Endpoint::File(file) if file.is_dir() => true,
        Endpoint::File(_) if several => {
            let why = "several sources need a directory as destination; create it first";
            return Err(Stop::usage(&args.destination, why));
        }
        Endpoint::File(_) => false,
    };
    let has_nodes = sources.iter().any(|(from, _)| from.path().is_some());
    let kind = ChangeKind {
        stated_acl: args.new_acl.parse()?,
        consent: args.root.consent(),
        acl_origin: args.guards.public.origin(),
        copy_kind: if args.recursive { CopyKind::Trees } else { CopyKind::Nodes },
        ..ChangeKind::of(&args.destination)
    };
    let mut planner = Planner::new(context, destination.conn.clone(), &args.plan, kind);
    // A file has an ACL only if zknode.acls states one.
    planner.origins().states_acls = !has_nodes;
    if !args.no_acl && has_nodes {
        planner.refuse_stated_acl()?;
    }
    for err in failures {
        if to.path().is_some() { planner.fail(err) } else { context.report(err) }
    }
    let mut is_to_pattern = false;
    let tops = match node_path(&args.destination).filter(|_| to.path().is_some()) {
        Some(_) => {
            let text = &args.destination;
            let matches =
                targets::nodes_of(context, &*destination.conn, text, LastName::MayMatch).await?;
            is_to_pattern = matches.is_pattern;
            planner.paths_of(matches).into_iter().map(Endpoint::Node).collect()
        }
        None if args.plan.needs_plan() || !planner.new_acls().stated.is_empty() => {
            return Err(Stop::usage(
                &args.destination,
                "only a copy to nodes takes --acl, --partial, --save and the wave options",
            ));
        }
        None => vec![to.clone()],
    };
    let mut copies = Vec::new();
    let mut taken = HashSet::new();
    let folded = match &to {
        Endpoint::File(directory) if several => FoldedNames::of(directory),
        _ => None,
    };
    for (from, missing) in sources {
        match destinations(&from, &tops, is_directory, &mut taken, folded.as_ref()) {
            Ok(to) => copies.push(Transfer { from, missing, to }),
            Err(err) => context.report(err),
        }
    }
    drop(folded);
    if args.recursive && to.path().is_some() {
        for copy in copies {
            check_empty_file(&*destination.conn, &copy).await?;
            plan_tree(context, &mut planner, &source, copy, &args).await?;
        }
        return planner.run(context).await.map(drop);
    }
    if args.recursive {
        return write_directories(context, &source, copies, &args).await;
    }
    if args.plan.save.is_some() && Arc::ptr_eq(&source.conn, &destination.conn) {
        let paths: Vec<_> = copies.iter().filter_map(|copy| copy.from.path().cloned()).collect();
        planner.depend_on(&paths, Depth::Node).await;
    }
    let acls = match (&to, args.no_acl) {
        (Endpoint::Node(_), true) if planner.new_acls().stated.is_empty() => SourceAcls::Checked,
        (Endpoint::Stream, _) | (_, true) => SourceAcls::Ignored,
        (_, false) => SourceAcls::Kept,
    };
    let parents = read_parents(&*source.conn, &copies);
    let reader = SourceReader::new(context, &source, copies, acls);
    if to.path().is_none() {
        return write_files(context, reader, &args).await;
    }
    // As in `zk set`, a node that the user has named is written even if it has the data.
    let rules = PutRules {
        writes_equal: !is_to_pattern && !is_directory,
        ..PutRules::new(args.json_check)
    };
    if args.no_acl {
        planner.note_dropped_acls();
    }
    let mut puts = Puts::new(planner, rules);
    let (parents, ()) = join(parents, read_puts(context, &mut puts, reader)).await;
    for (copy, parent) in parents {
        puts.planner.origins().set_parent(&copy, &parent);
    }
    puts.write(context).await
}

/// Returns each node that `transfers` copy from a node, with the parent of its source.
fn read_parents<'a>(
    conn: &'a dyn Conn,
    transfers: &[Transfer],
) -> impl Future<Output = Vec<(ZkPath, SourceParent)>> + use<'a> {
    // One source of each parent, and the copies of all of them.
    let mut by_parent: HashMap<_, (ZkPath, Vec<ZkPath>)> = HashMap::new();
    for Transfer { from, to, .. } in transfers {
        let Some(from) = from.path() else { continue };
        let (_, copies) =
            by_parent.entry(from.parent()).or_insert_with(|| (from.clone(), Vec::new()));
        copies.extend(to.iter().filter_map(Endpoint::path).cloned());
    }
    let read = |(source, copies): (ZkPath, Vec<ZkPath>)| async move {
        let parent = SourceParent::read(conn, &source).await;
        Vec::from_iter(copies.into_iter().map(|copy| (copy, parent.clone())))
    };
    let reads: Vec<_> = by_parent.into_values().map(read).collect();
    stream::iter(reads).buffered(MAX_CONCURRENT_READS).concat()
}

/// One source, and where it is copied to.
struct Transfer {
    from: Endpoint,
    missing: Missing,
    /// One file, or a node for each match of the destination.
    to: Vec<Endpoint>,
}

/// Returns the destinations of `from` at or in `tops`, and adds them to those that are `taken`.
fn destinations(
    from: &Endpoint,
    tops: &[Endpoint],
    is_directory: bool,
    taken: &mut HashSet<String>,
    folded: Option<&FoldedNames>,
) -> Result<Vec<Endpoint>, Error> {
    let mut all = Vec::new();
    for top in tops {
        let to = if is_directory { top.child_for(from)? } else { top.clone() };
        let is_folded = match (&to, folded) {
            (Endpoint::File(file), Some(names)) => {
                file.file_name().is_some_and(|name| !names.insert(name.as_ref()))
            }
            _ => false,
        };
        if is_folded || (to != Endpoint::Stream && !taken.insert(to.to_string())) {
            let err = Error::new("", from.to_string(), ErrorKind::BadArguments);
            return Err(
                err.with_detail(format!("another source is also copied to {}", to.display_name()))
            );
        }
        all.push(to);
    }
    Ok(all)
}

/// Fails if the source of `copy` is an empty file that would erase a node's data, as it does without `-r`.
async fn check_empty_file(conn: &dyn Conn, copy: &Transfer) -> Result<(), Error> {
    let Endpoint::File(file) = &copy.from else { return Ok(()) };
    if !file.metadata().is_ok_and(|it| it.is_file() && it.len() == 0) {
        return Ok(());
    }
    for path in copy.to.iter().filter_map(Endpoint::path) {
        let found = if_exists(read_with_acl(conn, path).await)?.map_or(Found::Missing, Found::Node);
        check_input(path, &found, &[])?;
    }
    Ok(())
}

/// Adds the copies of one subtree or directory to `planner`.
async fn plan_tree(
    context: &mut Context,
    planner: &mut Planner<'_>,
    source: &Side,
    Transfer { from, to, .. }: Transfer,
    args: &CpArgs,
) -> Result<(), Stop> {
    let options = args.sync_options();
    let tree = match from {
        Endpoint::Node(path) => source.location(context, path),
        Endpoint::File(file) => Location::directory(context, &file)?,
        Endpoint::Stream => return Err(Stop::usage("", RECURSIVE_ENDPOINTS)),
    };
    let copy = TreeCopy {
        source: &tree,
        options: &options,
        guards: args.guards,
        json: args.json_check,
        prune: false,
        allows_empty: false,
        is_restore: false,
    };
    let paths: Vec<_> = to.iter().filter_map(Endpoint::path).cloned().collect();
    copy.plan(context, planner, &paths).await
}

/// Copies each subtree of `copies` to its directory.
async fn write_directories(
    context: &mut Context,
    source: &Side,
    copies: Vec<Transfer>,
    args: &CpArgs,
) -> Result<(), Stop> {
    let options = args.sync_options();
    for Transfer { from, to, .. } in copies {
        let (Endpoint::Node(from), [Endpoint::File(to)]) = (from, &to[..]) else {
            return Err(Stop::usage("", RECURSIVE_ENDPOINTS));
        };
        let from = source.location(context, from);
        let cut = args.guards.cut(&from, &options, Progress::new("nodes read")).await?;
        write_directory(context, &cut, to.clone(), &options).await?;
    }
    Ok(())
}

/// Writes the nodes of `source` as files in `top`. Subtrees that fail are skipped.
async fn write_directory(
    context: &mut Context,
    source: &Cut<'_>,
    top: PathBuf,
    options: &SyncOptions,
) -> Result<(), Stop> {
    let scope = source.scope().clone();
    if options.aspects.acl && !source.has_acls() {
        return Err(no_acls(&scope.top()).into());
    }
    let mut writer = DirectoryWriter::new(scope.top(), top.clone());
    let mut scan = ScanOptions::default();
    scan.acl = options.aspects.acl;
    scan.excluded = scope.excluded;
    let mut entries = source.entries(scope.roots, scan);
    let mut written = 0;
    let mut ephemerals = 0;
    let mut failed_subtree = None;
    while let Some(entry) = entries.next().await {
        let entry = match entry {
            Ok(entry) if failed_subtree.as_ref().is_some_and(|path| entry.path.is_in(path)) => {
                continue;
            }
            Ok(entry) if entry.stat.is_ephemeral() => {
                ephemerals += 1;
                writer.keep_parent_of(&entry.path).map_err(|err| file_error(&top, err))?;
                continue;
            }
            Ok(entry) => entry,
            Err(err) if makes_partial(&err) => {
                context.report_partial(err);
                continue;
            }
            Err(err) => return Err(err.into()),
        };
        let file = writer.file_of(&entry.path).and_then(|file| {
            let is_single_file = file == top && entry.stat.num_children == 0 && !top.is_dir();
            if is_single_file && !entry.acl.is_empty() && !is_open(&entry.acl) {
                let why = "it is protected, but a single file cannot state its ACL; copy it into an existing directory, or add --no-acl";
                return Err(Error::new("", &entry.path, ErrorKind::BadArguments).with_detail(why));
            }
            if !options.dry_run {
                writer.write(&entry, readers(&entry.acl))?;
            }
            Ok(file)
        });
        let Some(file) = context.check(Missing::Report, file) else {
            failed_subtree = Some(entry.path);
            continue;
        };
        written += 1;
        let from = Endpoint::Node(entry.path);
        let to = Endpoint::File(file);
        if options.dry_run {
            context.out.line(format!("copy {} to {to}", from.display_name()))?;
        }
        context.out.item(|| item(&from, &to, &entry.data))?;
    }
    context.out.flush()?;
    if writer.protected > 0 {
        let nodes = counted(writer.protected, "protected node");
        print_message(format!("{nodes}: zknode.acls has the ACLs, with their password hashes"));
    }
    let state = if options.dry_run { "plan" } else { "done" };
    let nodes = counted(written, "node");
    let mut summary = format!("{state}: {nodes} copied, {ephemerals} ephemeral left out");
    if let Consistency::At(zxids) = source.consistency() {
        summary += &format!("; source at {}", zxids_text(&zxids));
    }
    print_message(summary);
    Ok(())
}

/// Returns who may read a file with the data of a node. An empty `acl` was not read.
fn readers(acl: &[Acl]) -> Readers {
    if !acl.is_empty() && reveals(&Acl::open(), acl) { Readers::Owner } else { Readers::Usual }
}

/// Returns the sources in the order of the command line, with patterns replaced by their matches, and what could not be searched.
async fn expand(
    context: &mut Context,
    conn: &dyn Conn,
    texts: &[String],
) -> Result<(Vec<(Endpoint, Missing)>, Vec<Error>), Error> {
    let mut sources = Vec::new();
    let mut failures = Vec::new();
    for text in texts {
        if let Some(path) = node_path(text) {
            let nodes = PathArgs { force: false, paths: vec![path.into()] };
            let (found, failed) = target::resolve_all_on(context, conn, &nodes).await;
            failures.extend(failed);
            sources.extend(
                found.into_iter().map(|target| (Endpoint::Node(target.path), target.missing)),
            );
        } else {
            sources.push((Endpoint::new(text)?, Missing::Report));
        }
    }
    Ok((sources, failures))
}

/// The content of a source.
struct Content {
    data: Bytes,
    /// The stat that came with `data`, if the source is a node.
    stat: Option<Stat>,
    /// The ACL of the source, if a copy must not be fully open.
    protection: Option<Vec<Acl>>,
}

/// What becomes of the ACLs of the sources.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceAcls {
    Kept,
    /// They are dropped, but limit the ACLs that replace them.
    Checked,
    Ignored,
}

/// Reads the sources of single copies, in batches.
struct SourceReader<'a> {
    transfers: std::vec::IntoIter<Transfer>,
    ahead: DataReader,
    conn: &'a dyn Conn,
    acls: SourceAcls,
    /// Whether the sources may be in a backup, where an empty ACL is unknown.
    is_offline: bool,
    max_bytes: usize,
}

impl<'a> SourceReader<'a> {
    fn new(
        context: &Context,
        source: &'a Side,
        transfers: Vec<Transfer>,
        acls: SourceAcls,
    ) -> Self {
        let paths: Vec<_> =
            transfers.iter().filter_map(|transfer| transfer.from.path().cloned()).collect();
        SourceReader {
            transfers: transfers.into_iter(),
            ahead: DataReader::new(source.conn.clone(), paths),
            conn: &*source.conn,
            acls,
            is_offline: context.offline.is_some(),
            max_bytes: context.max_node_size(),
        }
    }

    /// Returns the next sources with their content; none after the last.
    async fn next_batch(&mut self) -> Vec<(Transfer, Result<Content, Error>)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < MAX_BATCH_NODES
            && bytes < MAX_BATCH_BYTES
            && let Some(transfer) = self.transfers.next()
        {
            let read = match &transfer.from {
                Endpoint::Node(_) => match self.ahead.next().await {
                    Some(node) => node.map(|node| (node.data, Some(node.stat))),
                    // Cannot happen: there is a reply for each path.
                    None => break,
                },
                from => from.read(self.max_bytes).await.map(|data| (data, None)),
            };
            bytes += read.as_ref().map_or(0, |(data, _)| data.len());
            batch.push((
                transfer,
                read.map(|(data, stat)| Content { data, stat, protection: None }),
            ));
        }
        if self.acls == SourceAcls::Ignored {
            return batch;
        }
        let conn = self.conn;
        let needs_saved_acl = self.is_offline && self.acls == SourceAcls::Kept;
        let max_bytes = self.max_bytes;
        let reads = batch.into_iter().map(|(transfer, content)| async move {
            let content = match (&transfer.from, content) {
                (Endpoint::Node(path), Ok(content)) => {
                    with_protection(conn, path, content, needs_saved_acl).await
                }
                (Endpoint::File(file), Ok(content)) => stated_acl(file, max_bytes).map(|acl| {
                    let protection = acl.filter(|acl| is_more_open(&Acl::open(), acl));
                    Content { protection, ..content }
                }),
                (_, content) => content,
            };
            (transfer, content)
        });
        stream::iter(reads.collect::<Vec<_>>()).buffered(MAX_CONCURRENT_READS).collect().await
    }
}

/// Returns `content` with the protection of its node `path`.
///
/// If the ACL has changed since the data was read, it may be too open for that data, so both are read again.
async fn with_protection(
    conn: &dyn Conn,
    path: &ZkPath,
    mut content: Content,
    needs_saved_acl: bool,
) -> Result<Content, Error> {
    let (mut acl, stat) = conn.acl(path).await?;
    if !content.stat.is_some_and(|before| before.has_acl_version_of(&stat)) {
        let entry = read_with_acl(conn, path).await?;
        content.data = entry.data;
        acl = entry.acl;
    }
    if acl.is_empty() && needs_saved_acl {
        return Err(no_acls(path));
    }
    content.protection = is_more_open(&Acl::open(), &acl).then_some(acl);
    Ok(content)
}

/// Adds a write to `puts` for each copy of a source of `reader`. Unreadable sources and refused destinations become
/// failures of the planner.
async fn read_puts(context: &mut Context, puts: &mut Puts<'_>, mut reader: SourceReader<'_>) {
    let conn = puts.planner.conn();
    let new_acls = puts.planner.new_acls();
    loop {
        let batch = reader.next_batch().await;
        if batch.is_empty() {
            return;
        }
        let mut checks = Vec::new();
        for (Transfer { from, missing, to }, content) in batch {
            let is_input = from.path().is_none();
            let keeps_acl = reader.acls == SourceAcls::Kept;
            match content {
                Ok(Content { data, protection, .. }) => {
                    for path in to.iter().filter_map(Endpoint::path) {
                        let mut acl = protection.clone().unwrap_or_default();
                        if !keeps_acl {
                            puts.planner.origins().add(path, &std::mem::take(&mut acl));
                        }
                        let stays_open =
                            keeps_acl && !is_input && acl.is_empty() && new_acls.may_inherit(path);
                        let put = Put {
                            acl,
                            stays_open,
                            is_input,
                            ..Put::new(path.clone(), data.clone())
                        };
                        checks.push(check_protection(&*conn, put));
                    }
                }
                Err(err) if missing.ignores(&err) => context.count_success(),
                Err(err) => puts.planner.fail(err),
            }
        }
        let checked: Vec<_> = stream::iter(checks).buffered(MAX_CONCURRENT_READS).collect().await;
        for put in checked {
            match put {
                Ok(put) => puts.add(put).await,
                Err(err) => puts.planner.fail(err),
            }
        }
    }
}

/// Returns `put`, unless its node cannot hold a copy that is protected by its ACL.
async fn check_protection(conn: &dyn Conn, put: Put) -> Result<Put, Error> {
    if put.acl.is_empty() {
        return Ok(put);
    }
    let why = match if_exists(conn.acl(&put.path).await)? {
        Some((own, _)) if !is_open(&put.acl) && is_more_open(&own, &put.acl) => {
            "its ACL allows more than the ACL of the source; restrict it with zk acl set, or accept that with --no-acl --allow-public"
        }
        None if put.acl.iter().any(Acl::is_hidden) => {
            "only clients with the admin permission see the whole ACL of the source; use such \
             credentials, or --no-acl"
        }
        found => {
            return Ok(Put { checked: found.map(|(_, stat)| (stat.czxid, stat.aversion)), ..put });
        }
    };
    Err(Error::new("", put.path, ErrorKind::BadArguments).with_detail(why))
}

/// Copies all sources of `reader` to files, or to standard output.
async fn write_files(
    context: &mut Context,
    mut reader: SourceReader<'_>,
    args: &CpArgs,
) -> Result<(), Stop> {
    let is_dry_run = args.plan.confirm.dry_run;
    loop {
        let batch = reader.next_batch().await;
        if batch.is_empty() {
            return Ok(());
        }
        let writes = batch.into_iter().map(|(transfer, content)| async move {
            let written = match (&transfer.to[..], content) {
                ([Endpoint::File(name)], Ok(content)) if !is_dry_run => {
                    write_file(name.clone(), content).await
                }
                (_, content) => content.map(|content| content.data),
            };
            (transfer, written)
        });
        let written: Vec<_> = stream::iter(writes.collect::<Vec<_>>())
            .buffered(MAX_CONCURRENT_WRITES)
            .collect()
            .await;
        for (Transfer { from, missing, to }, written) in written {
            let (Some(data), [to]) = (context.check(missing, written), &to[..]) else { continue };
            if is_dry_run {
                context.out.line(format!(
                    "copy {} to {}",
                    from.display_name(),
                    to.display_name()
                ))?;
            } else if *to == Endpoint::Stream {
                context.out.data(&data)?;
            }
            context.out.item(|| item(&from, to, &data))?;
        }
    }
}

/// Writes `content` to the file `name`, and returns its data.
async fn write_file(name: PathBuf, content: Content) -> Result<Bytes, Error> {
    let readers = readers(content.protection.as_deref().unwrap_or_default());
    let file = name.clone();
    let data = content.data.clone();
    let task = tokio::task::spawn_blocking(move || new_file::overwrite(&file, &data, readers));
    task.await.unwrap_or_else(|err| Err(err.into())).map_err(|err| file_error(&name, err))?;
    Ok(content.data)
}

fn item(from: &Endpoint, to: &Endpoint, data: &[u8]) -> Item {
    let item = Item::default().with("source", from.to_string()).with("destination", to.to_string());
    item.with("size", data.len())
}

#[cfg(test)]
mod tests {
    use zkcells::{CreateOptions, MemoryConn, Version};

    use super::*;

    #[tokio::test]
    async fn a_secret_does_not_get_the_acl_of_the_data_that_replaced_it() {
        let conn = MemoryConn::new();
        let path = ZkPath::new("/key").unwrap();
        let options =
            CreateOptions::default().with_acl(vec![Acl::world(zkcells::vitess::PERM_FILE)]);
        let (_, stat) = conn.create(&path, "secret", options).await.unwrap();
        conn.set(&path, "public", Version::Any).await.unwrap();
        conn.set_acl(&path, Acl::open(), Version::Any).await.unwrap();
        let content = Content { data: "secret".into(), stat: Some(stat), protection: None };
        let content = with_protection(&conn, &path, content, false).await.unwrap();
        assert_eq!(content.protection, None);
        assert_eq!(content.data, "public");
    }
}
