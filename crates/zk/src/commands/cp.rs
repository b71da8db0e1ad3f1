//! `zk cp`: copies data between nodes and files, or between cells.
//!
//! A copy never grants more permissions than its source.

use std::collections::HashSet;
use std::path::PathBuf;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use zkcells::tree::{self, Consistency, ScanOptions, Source as _};
use zkcells::unstable::if_exists;
use zkcells::unstable::tree::{
    get_all, is_more_open, is_open, is_same_acl_version, no_acls, reveals,
};
use zkcells::{
    Acl, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Stat, Version, ZkPath,
};
use zkcells_change::rollout::{Edit, plan_change};
use zkcells_change::{SyncOptions, create_large};
use zkcells_data::archive::Cut;
use zkcells_data::inspect::item::Item;
use zkcells_os::files;

use crate::change::journal::Recorder;
use crate::change::targets::{self, LastName, Matches};
use crate::change::trees::TreeCopy;
use crate::change::{JsonArgs, PlanArgs, Planner};
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::directory::DirectoryWriter;
use crate::input::endpoint::Endpoint;
use crate::input::location::Location;
use crate::input::new_file::{self, Readers, file_error};
use crate::input::read_ahead::ReadAhead;
use crate::input::side::{Side, is_pattern, node_path};
use crate::input::target;
use crate::options::SideOptions;
use crate::sys::directory::{IGNORES_CASE, folded};
use crate::term::describe::counted;
use crate::term::output::print_message;
use crate::term::sync_report::{self, GuardArgs};

/// The largest number of copies in one batch.
const MAX_BATCH_NODES: usize = 4000;
/// A batch is also written when its data has this many bytes.
const MAX_BATCH_BYTES: usize = 8 << 20;
/// How many copies are written at the same time if they cannot be batched.
const MAX_CONCURRENT_WRITES: usize = 64;
/// How many ACLs are read at the same time. ZooKeeper cannot batch these reads.
const MAX_CONCURRENT_READS: usize = 1024;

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
its own name. Existing data is overwritten. Use zk sync for an exact copy.

A copy of a protected node never grants more permissions than the original. A new
node gets the same ACL, and an existing node with a more permissive ACL is refused.
With -r, its ACL is replaced instead, provided that no client gains a permission
and the node keeps an administrator.

With -r, a node with children is a directory, and its own data is in the file
zknode.data, as for solr zk cp -r. .git is left out, symbolic links are refused,
and nothing is deleted. The destination itself becomes the copy, even if it exists.

Files are overwritten in place. Unless the node is world-readable, the file is
first made private to its owner; a process that has it open can still read it.")]
pub(crate) struct CpArgs {
    /// Also copy all descendants: subtrees with their sequence counters, or directories
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    /// Ignore source ACLs, which is faster; new nodes get their cell's default ACL
    #[arg(long)]
    no_acl: bool,
    /// With -r and no credentials: leave protected nodes open to all clients while they are written
    #[arg(long, requires = "recursive")]
    open_temporarily: bool,
    #[command(flatten)]
    guards: GuardArgs,
    /// Nodes or files, or - for standard input; wildcards are allowed
    #[arg(required = true, value_name = "SOURCE")]
    pub(super) sources: Vec<String>,
    /// A node or a file, or - for standard output
    pub(super) destination: String,
    #[command(flatten)]
    sides: SideOptions,
    #[command(flatten)]
    json_check: JsonArgs,
    #[command(flatten)]
    plan: PlanArgs,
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
    let to = match Endpoint::new(&args.destination)? {
        Endpoint::File(file) if file.as_os_str() == files::STDOUT => Endpoint::Stream,
        to => to,
    };
    if to == Endpoint::Stream && context.out.is_json() {
        return Err(usage_error("-", "raw data would break the JSON output; use zk cat --json"));
    }
    if to.path().is_none() && !args.sources.iter().any(|source| node_path(source).is_some()) {
        return Err(usage_error("", "source or destination must be a node, such as /zk/<cell>/…"));
    }
    let source = Side::open(context, &args.sources, &args.sides.source())?;
    let destination = std::slice::from_ref(&args.destination);
    let destination = Side::open(context, destination, &args.sides.target())?;
    let has_pattern = args.sources.iter().any(|text| is_pattern(text));
    let several = args.sources.len() > 1;
    let sources = expand(context, &*source.conn, &args.sources).await?;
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
            return Err(usage_error(&args.destination, why));
        }
        Endpoint::File(_) => false,
    };
    if let (Some(path), Some(text)) = (to.path(), node_path(&args.destination)) {
        let matches =
            targets::expand(context, &*destination.conn, text, LastName::MayMatch).await?;
        if let Some(matches) =
            matches.or_else(|| args.plan.is_rollout().then(|| Matches::of(path.clone())))
        {
            let mut planner = Planner::new(destination.conn.clone(), &args.plan, text);
            let tops = matches.into_paths(&mut planner);
            let mut written = HashSet::new();
            for (from, _) in sources {
                let paths = tops.iter().map(|top| Endpoint::Node(top.clone()));
                let paths = paths.map(|to| if is_directory { to.child_for(&from) } else { Ok(to) });
                let paths = paths.collect::<Result<Vec<_>, _>>()?;
                let paths: Vec<_> = paths.iter().filter_map(Endpoint::path).cloned().collect();
                if let Some(twice) = paths.iter().find(|path| !written.insert((*path).clone())) {
                    return Err(usage_error(twice.as_str(), "several sources are copied to it"));
                }
                plan_copies(context, &mut planner, (&source, from), (&destination, &paths), &args)
                    .await?;
            }
            return planner.run(context).await.map(drop);
        }
    }
    let mut recorder = Recorder::new(context, &destination.conn, &args.plan, &args.destination);
    let mut copies = Vec::new();
    let mut destinations = HashSet::new();
    let identity = |to: &Endpoint| match to {
        Endpoint::File(file) if IGNORES_CASE => folded(&file.to_string_lossy()),
        other => other.to_string(),
    };
    for (from, missing) in sources {
        match if is_directory { to.child_for(&from) } else { Ok(to.clone()) } {
            Ok(to) if to != Endpoint::Stream && !destinations.insert(identity(&to)) => {
                let err = Error::new("", from.to_string(), ErrorKind::BadArguments);
                let why = format!("another source is copied to {}, too", to.display_name());
                context.report(err.with_detail(why));
            }
            Ok(to) => copies.push((from, missing, to)),
            Err(err) => context.report(err),
        }
    }
    if args.recursive {
        for (from, _, to) in copies {
            copy_tree(context, (&source, from), (&destination, to), &args, &mut recorder).await?;
        }
        recorder.settle(context).await;
        return Ok(());
    }
    let paths: Vec<_> = copies.iter().filter_map(|(from, ..)| from.path().cloned()).collect();
    let max_bytes = context.max_node_size();
    let mut ahead = ReadAhead::new(source.conn.clone(), paths);
    let writer = CopyWriter::new(context, &source, &destination, &args);
    let mut batch = Vec::new();
    let mut bytes = 0;
    for (from, missing, to) in copies {
        let data = match from {
            Endpoint::Node(_) => match ahead.next().await {
                Some(node) => node.map(|node| (node.data, Some(node.stat))),
                // Cannot happen: there is a reply for each path.
                None => break,
            },
            _ => from.read(max_bytes).await.map(|data| (data, None)),
        };
        match data {
            Ok((data, _)) if args.plan.confirm.dry_run => {
                context.count_success();
                context.out.line(format!(
                    "copy {} to {}",
                    from.display_name(),
                    to.display_name()
                ))?;
                context.out.item(|| item(&from, &to, &data))?;
            }
            Ok((data, stat)) => {
                bytes += data.len();
                batch.push(PendingCopy { from, missing, to, data, stat });
            }
            Err(err) => context.report_unless(missing, err),
        }
        if batch.len() >= MAX_BATCH_NODES || bytes >= MAX_BATCH_BYTES {
            writer.write(context, std::mem::take(&mut batch), &mut recorder).await?;
            bytes = 0;
        }
    }
    writer.write(context, batch, &mut recorder).await?;
    recorder.settle(context).await;
    Ok(())
}

/// Adds the copies of one source to `planner`.
async fn plan_copies(
    context: &Context,
    planner: &mut Planner<'_>,
    (source, from): (&Side, Endpoint),
    (destination, paths): (&Side, &[ZkPath]),
    args: &CpArgs,
) -> Result<(), Stop> {
    if args.recursive {
        let mut options = args.sync_options();
        options.only_restrict = from.path().is_some();
        let tree = match from {
            Endpoint::Node(path) => source.location(context, path),
            Endpoint::File(file) => Location::directory(context, &file)?,
            Endpoint::Stream => return Err(usage_error("-", "-r copies subtrees or directories")),
        };
        let copy = TreeCopy {
            source: &tree,
            options: &options,
            guards: args.guards,
            json: args.json_check,
            prune: false,
        };
        return copy.plan(context, planner, paths).await;
    }
    let (data, stat) = match &from {
        Endpoint::Node(path) => {
            source.conn.get(path).await.map(|node| (node.data, Some(node.stat)))?
        }
        _ => (from.read(context.max_node_size()).await?, None),
    };
    let Some(first) = paths.first() else { return Ok(()) };
    let writer = CopyWriter::new(context, source, destination, args);
    let mut copy = PendingCopy {
        from,
        missing: Missing::Report,
        to: Endpoint::Node(first.clone()),
        data,
        stat,
    };
    let acl = writer.protection(&mut copy).await?;
    let reads =
        paths.iter().map(|path| (path.to_string(), writer.plan(path, &copy.data, acl.as_deref())));
    planner.add_all(reads.collect()).await;
    Ok(())
}

/// Copies a subtree or a directory.
async fn copy_tree(
    context: &mut Context,
    (source, from): (&Side, Endpoint),
    (destination, to): (&Side, Endpoint),
    args: &CpArgs,
    recorder: &mut Recorder,
) -> Result<(), Stop> {
    let mut options = args.sync_options();
    options.report_differences = recorder.is_on();
    let guards = args.guards;
    let mut record = |context: &Context, edits| recorder.add(context, edits);
    match (from, to) {
        (Endpoint::Node(from), Endpoint::Node(to)) => {
            let from = source.location(context, from);
            let to = destination.location(context, to);
            sync_report::run(context, &from, &to, &options, guards, &mut record).await.map(drop)
        }
        (Endpoint::File(from), Endpoint::Node(to)) => {
            let mut from = Location::directory(context, &from)?;
            from.select_cell(context, &to);
            // A directory has only the ACLs that it states.
            options.only_restrict = false;
            check_json(&from, &destination.subtree(to.clone()), args.json_check).await?;
            let to = destination.location(context, to);
            sync_report::run(context, &from, &to, &options, guards, &mut record).await.map(drop)
        }
        (Endpoint::Node(from), Endpoint::File(to)) => {
            let from = source.location(context, from);
            write_directory(context, &guards.cut(&from, &options).await?, to, &options).await
        }
        _ => Err(usage_error("", "-r copies subtrees to subtrees or directories, and back")),
    }
}

/// Fails if a file would replace JSON by something else. The copy itself reports all other problems.
async fn check_json(
    files: &Location,
    target: &tree::Subtree<'_>,
    json: JsonArgs,
) -> Result<(), Error> {
    let mut aspects = tree::Aspects::default();
    aspects.acl = false;
    let mut pairs = tree::diff(files, target, aspects);
    while let Some(pair) = pairs.next().await {
        json.check(&pair.map(Edit::of_pair).unwrap_or_default())?;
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
    let mut writer = DirectoryWriter::new(scope.top(), top);
    let mut scan = ScanOptions::default();
    scan.acl = options.aspects.acl;
    scan.excluded = scope.excluded;
    let mut entries = source.entries(scope.roots, scan);
    let mut written = 0;
    let mut ephemerals = 0;
    let mut skipped = None;
    while let Some(entry) = entries.next().await {
        let entry = match entry {
            Ok(entry) if skipped.as_ref().is_some_and(|path| entry.path.is_in(path)) => continue,
            Ok(entry) if entry.stat.is_ephemeral() => {
                ephemerals += 1;
                continue;
            }
            Ok(entry) => entry,
            Err(err) if err.kind() == ErrorKind::NoAuth || err.is_unavailable() => {
                context.count_unavailable();
                context.print(err);
                continue;
            }
            Err(err) => return Err(err.into()),
        };
        let file = writer.file_of(&entry.path).and_then(|file| {
            if !options.dry_run {
                writer.write(&entry, readers(&entry.acl))?;
            }
            Ok(file)
        });
        let Some(file) = context.check(Missing::Report, file) else {
            skipped = Some(entry.path);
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
    let state = if options.dry_run { "plan" } else { "done" };
    let nodes = counted(written, "node");
    let mut summary = format!("{state}: {nodes} copied, {ephemerals} ephemeral left out");
    if let Consistency::At(zxids) = source.consistency() {
        summary += &format!("; source at {}", sync_report::zxids_text(&zxids));
    }
    print_message(summary);
    Ok(())
}

/// Returns who may read a file with the data of a node. An empty `acl` was not read.
fn readers(acl: &[Acl]) -> Readers {
    if !acl.is_empty() && reveals(&Acl::open(), acl) { Readers::Owner } else { Readers::Usual }
}

/// Returns the sources in the order of the command line, with patterns replaced by their matches.
async fn expand(
    context: &mut Context,
    conn: &dyn Conn,
    texts: &[String],
) -> Result<Vec<(Endpoint, Missing)>, Error> {
    let mut sources = Vec::new();
    for text in texts {
        if let Some(path) = node_path(text) {
            let nodes = PathArgs { force: false, paths: vec![path.into()] };
            let found = target::resolve_on(context, conn, &nodes).await.into_iter();
            sources.extend(found.map(|target| (Endpoint::Node(target.path), target.missing)));
        } else {
            sources.push((Endpoint::new(text)?, Missing::Report));
        }
    }
    Ok(sources)
}

fn usage_error(place: &str, why: &str) -> Stop {
    Stop::Usage(Error::new("", place, ErrorKind::BadArguments).with_detail(why))
}

/// A copy whose data has been read, but not written yet.
struct PendingCopy {
    from: Endpoint,
    missing: Missing,
    to: Endpoint,
    data: Bytes,
    /// The stat that came with `data`, if the source is a node.
    stat: Option<Stat>,
}

/// The connections of the copies.
struct CopyWriter<'a> {
    /// The connection to the destination.
    conn: &'a dyn Conn,
    /// The connection to the sources, unless their ACLs are ignored.
    acls_from: Option<&'a dyn Conn>,
    /// Whether the sources may be in a backup, where an empty ACL is unknown.
    is_offline: bool,
    json: JsonArgs,
}

impl<'a> CopyWriter<'a> {
    fn new(context: &Context, source: &'a Side, destination: &'a Side, args: &CpArgs) -> Self {
        CopyWriter {
            conn: &*destination.conn,
            acls_from: (!args.no_acl).then_some(&*source.conn),
            is_offline: context.offline.is_some(),
            json: args.json_check,
        }
    }

    /// Returns the edits that copy `data` to `path`. `acl` is the protection of the source.
    async fn plan(
        &self,
        path: &ZkPath,
        data: &Bytes,
        acl: Option<&[Acl]>,
    ) -> Result<Vec<Edit>, Error> {
        if let Some(acl) = acl {
            self.check_protection(path, acl).await?;
        }
        let mut edits = plan_change(self.conn, path, |_| Ok(Some(data.clone()))).await?;
        if let (Some(Edit::Create(node)), Some(acl)) = (edits.last_mut(), acl) {
            node.acl = acl.to_vec();
        }
        self.json.check(&edits).map(|()| edits)
    }

    /// Returns the edit that each of `batch` makes, if its destination is a node that can be read.
    async fn edits(&self, batch: &[PendingCopy]) -> Vec<Result<Option<Edit>, Error>> {
        let paths: Vec<_> = batch.iter().filter_map(|copy| copy.to.path().cloned()).collect();
        let mut nodes = get_all(self.conn, &paths).await.into_iter();
        let edit = |copy: &PendingCopy| {
            let data = copy.data.clone();
            let edit = match copy.to.path().and_then(|path| Some((path, nodes.next()?))) {
                Some((_, Ok(before))) => Edit::Set { before, data },
                Some((path, Err(err))) if err.kind() == ErrorKind::NoNode => {
                    Edit::Create(tree::Entry::new(path.clone(), data, Stat::default()))
                }
                Some((_, Err(err))) if err.is_unavailable() => return Err(err),
                _ => return Ok(None),
            };
            self.json.check(std::slice::from_ref(&edit)).map(|()| Some(edit))
        };
        batch.iter().map(edit).collect()
    }

    /// Writes the copies. Copies of open nodes are written in one batch if possible.
    async fn write(
        &self,
        context: &mut Context,
        mut batch: Vec<PendingCopy>,
        recorder: &mut Recorder,
    ) -> Result<(), Stop> {
        let reads: Vec<_> = batch.iter_mut().map(|copy| self.protection(copy)).collect();
        let acls: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_READS).collect().await;
        let mut copies = Vec::new();
        let mut edits = Vec::new();
        let found = self.edits(&batch).await;
        for ((copy, acl), edit) in batch.into_iter().zip(acls).zip(found) {
            match (acl, edit) {
                (Ok(acl), Ok(edit)) => {
                    copies.push((copy, acl));
                    edits.push(edit);
                }
                (Err(err), _) | (_, Err(err)) => context.report_unless(copy.missing, err),
            }
        }
        let open = copies.iter().filter(|(_, acl)| acl.is_none());
        let nodes: Vec<_> = open.filter_map(|(it, _)| Some((it.to.path()?, &it.data))).collect();
        // If the batch fails, each copy is written on its own and reports its own error. Writing twice is safe.
        let are_written =
            nodes.len() > 1 && tree::put_many(self.conn, nodes, Mode::Persistent).await.is_ok();
        let writes = copies.iter().map(|(copy, acl)| async move {
            match (&copy.to, acl) {
                (Endpoint::Node(_), None) if are_written => Ok(()),
                _ => self.write_one(copy, acl.as_deref()).await,
            }
        });
        let writes: Vec<_> = writes.collect();
        let written: Vec<_> = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES).collect().await;
        for (((PendingCopy { from, to, data, .. }, _), written), edit) in
            copies.iter().zip(written).zip(edits)
        {
            if written.as_ref().map_or_else(Error::may_have_applied, |()| true) {
                recorder.add(context, edit);
            }
            if context.check(Missing::Report, written).is_none() {
                continue;
            }
            if *to == Endpoint::Stream {
                context.out.data(data)?;
            }
            context.out.item(|| item(from, to, data))?;
        }
        Ok(())
    }

    /// Returns the ACL of the source of `copy`, if the copy must not be fully open.
    ///
    /// If the ACL has changed since the data was read, it may be too open for that data, so both are read again.
    async fn protection(&self, copy: &mut PendingCopy) -> Result<Option<Vec<Acl>>, Error> {
        let (Some(conn), Endpoint::Node(path)) = (self.acls_from, &copy.from) else {
            return Ok(None);
        };
        if copy.to == Endpoint::Stream {
            return Ok(None);
        }
        let (mut acl, stat) = conn.acl(path).await?;
        if !copy.stat.is_some_and(|before| is_same_acl_version(&before, &stat)) {
            let options = ScanOptions::default().with_max_depth(0).including_acls();
            let entry = tree::scan(conn, path, options).next().await;
            let entry = entry.ok_or_else(|| Error::unexpected_reply("get", path))??;
            copy.data = entry.data;
            acl = entry.acl;
        }
        if acl.is_empty() && self.is_offline {
            return Err(no_acls(path));
        }
        Ok(is_more_open(&Acl::open(), &acl).then_some(acl))
    }

    async fn write_one(&self, copy: &PendingCopy, acl: Option<&[Acl]>) -> Result<(), Error> {
        match (&copy.to, acl) {
            (Endpoint::Node(path), None) => {
                match tree::put(self.conn, path, &copy.data, Mode::Persistent).await {
                    Err(err) if err.kind() == ErrorKind::TooLarge => {
                        self.put_large(path, &copy.data).await
                    }
                    put => put.map(drop),
                }
            }
            (Endpoint::Node(path), Some(acl)) => self.put_protected(path, &copy.data, acl).await,
            (Endpoint::File(name), acl) => {
                let readers = readers(acl.unwrap_or_default());
                let file = name.clone();
                let data = copy.data.clone();
                let task =
                    tokio::task::spawn_blocking(move || new_file::overwrite(&file, &data, readers));
                let written = task.await.unwrap_or_else(|err| Err(err.into()));
                written.map_err(|err| file_error(name, err))
            }
            // The caller writes standard output itself, in order.
            (Endpoint::Stream, _) => Ok(()),
        }
    }

    /// Creates `path` with `acl`, or writes to the existing node if its ACL allows no more than `acl`.
    async fn put_protected(&self, path: &ZkPath, data: &[u8], acl: &[Acl]) -> Result<(), Error> {
        if self.check_protection(path, acl).await?.is_some() {
            return self.conn.set(path, data, Version::Any).await.map(drop);
        }
        self.create(path, data, CreateOptions::default().with_acl(acl.to_vec())).await
    }

    /// Fails unless `path` can hold a copy that is protected by `acl`. Returns its stat, if it exists.
    async fn check_protection(&self, path: &ZkPath, acl: &[Acl]) -> Result<Option<Stat>, Error> {
        let refused = |why| Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why));
        match if_exists(self.conn.acl(path).await)? {
            Some((own, _)) if !is_open(acl) && is_more_open(&own, acl) => refused(
                "its ACL allows more than the ACL of the source; restrict it with zk acl set, or use \
                 --no-acl",
            ),
            Some((_, stat)) => Ok(Some(stat)),
            None if acl.iter().any(Acl::is_hidden) => refused(
                "only clients with the admin permission see the whole ACL of the source; use such \
                 credentials, or --no-acl",
            ),
            None => Ok(None),
        }
    }

    /// Writes data that is too large for a `create`, but may fit into a `set`.
    async fn put_large(&self, path: &ZkPath, data: &[u8]) -> Result<(), Error> {
        match if_exists(self.conn.set(path, data, Version::Any).await)? {
            Some(_) => Ok(()),
            None => self.create(path, data, CreateOptions::default()).await,
        }
    }

    async fn create(
        &self,
        path: &ZkPath,
        data: &[u8],
        options: CreateOptions,
    ) -> Result<(), Error> {
        tree::ensure_path(self.conn, path.parent().unwrap_or_else(ZkPath::root)).await?;
        create_large(self.conn, &Default::default(), path, data, &options).await
    }
}

fn item(from: &Endpoint, to: &Endpoint, data: &[u8]) -> Item {
    let item = Item::default().with("source", from.to_string()).with("destination", to.to_string());
    item.with("size", data.len())
}

#[cfg(test)]
mod tests {
    use zkcells::{MemoryConn, Perms};

    use super::*;

    #[tokio::test]
    async fn a_secret_does_not_get_the_acl_of_the_data_that_replaced_it() {
        let conn = MemoryConn::new();
        let path = ZkPath::new("/key").unwrap();
        let options = CreateOptions::default().with_acl(vec![Acl::world(Perms::FILE)]);
        let (_, stat) = conn.create(&path, "secret", options).await.unwrap();
        conn.set(&path, "public", Version::Any).await.unwrap();
        conn.set_acl(&path, Acl::open(), Version::Any).await.unwrap();
        let mut copy = PendingCopy {
            from: Endpoint::Node(path),
            missing: Missing::Report,
            to: Endpoint::File("key".into()),
            data: "secret".into(),
            stat: Some(stat),
        };
        let writer = CopyWriter {
            conn: &conn,
            acls_from: Some(&conn),
            is_offline: false,
            json: JsonArgs::default(),
        };
        assert_eq!(writer.protection(&mut copy).await.unwrap(), None);
        assert_eq!(copy.data, "public");
    }
}
