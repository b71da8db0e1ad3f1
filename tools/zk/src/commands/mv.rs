//! `zk mv`: moves subtrees, within a cell or between ensembles.

use std::collections::HashSet;
use std::mem::DropGuard;
use std::sync::Arc;

use zkcells::internal::tree::Reserved;
use zkcells::tree::{Pair, Versions};
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::executor::{Consent, Execution};
use zkcells_change::rollout::Plan;
use zkcells_change::{Depth, PlannedRename, SyncOptions, as_transaction, plan_rename};
use zkcells_data::sources::is_one_cell;

use crate::change::guards::{CopyKind, PublicArgs, StepArgs};
use crate::change::targets::cell_of;
use crate::change::terminal::{self, Executed};
use crate::change::{ChangeKind, NewAclArgs, PlanArgs, Planner, report};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::address;
use crate::input::address::node_path;
use crate::input::args::{AlwaysRecursive, RootArgs};
use crate::input::endpoint::Endpoint;
use crate::input::side::{Side, is_pattern};
use crate::input::target::{self, NodeTarget, PathArgs};
use crate::options::SideOptions;
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// The arguments of `zk mv`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk mv /zk/nyc/app /zk/nyc/old-app             rename a subtree
  zk mv '/zk/nyc/jobs/2024-*' /zk/sjc/archive/  several subtrees, to another cell
  zk mv zk://host:2181 zk://host:2181/kafka     everything into a chroot

If there are several sources, or the destination ends with a slash, each source is
moved into the destination under its own name. The new node must not exist; missing
parents are created. zk refuses a source that has ephemeral nodes. If a source ends with
a slash, you must confirm on a terminal, even with --yes. zk also refuses a move that gives
other clients access, such as an open node's move into a private directory, unless you
pass --allow-public.

A move creates the copies, and then deletes the originals. Within a cell, it is one
transaction if it fits into 512 KiB. If another client writes to the source meanwhile,
that write is kept, and the move is rolled back. If a move is interrupted, undo it before
you repeat it.

Between different addresses or credentials, a move is two changes with separate ids: the
copy and the delete. If the delete fails, the copy stays. Only the delete can be undone,
so to revert the whole move:
  1. Undo the delete, if there is one.
  2. Compare the two trees with zk diff.
  3. Delete the copies, and any parents that the move has created, with zk rm -r.

Data, ACLs, sequence counters, and the versions that Kafka and ClickHouse use as
counters are kept. Other versions restart at 0, unless --versions is given. The nodes
get new times and zxids, and containers and TTL nodes become persistent.")]
#[command(mut_arg("waves", |arg| arg.hide(true)), mut_arg("first", |arg| arg.hide(true)))]
pub(crate) struct MvArgs {
    /// Do not copy ACLs; new nodes get the ACL of --acl
    #[arg(long)]
    no_acl: bool,
    /// Do not keep sequence counters, or the versions that Kafka and ClickHouse use as counters
    #[arg(long)]
    no_counters: bool,
    /// Keep the data versions of all nodes
    #[arg(long)]
    versions: bool,
    #[command(flatten)]
    steps: StepArgs,
    #[command(flatten)]
    public: PublicArgs,
    #[command(flatten)]
    root: RootArgs,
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
    new_acl: NewAclArgs,
    #[command(flatten)]
    plan: PlanArgs,
    // Last, because its heading also applies to the options after it.
    #[command(flatten)]
    sides: SideOptions,
}

impl MvArgs {
    fn options(&self) -> SyncOptions {
        let mut options = SyncOptions::default();
        options.aspects.acl = !self.no_acl;
        options.aspects.counters = !self.no_counters;
        options.aspects.versions = match (self.versions, self.no_counters) {
            (true, _) => Versions::All,
            (false, true) => Versions::Ignored,
            (false, false) => Versions::Counters,
        };
        options.dry_run = self.plan.confirm.dry_run;
        options.open_temporarily = self.open_temporarily;
        options
    }

    /// Returns the sources for the journal. Only the first keeps its address.
    fn subject(&self) -> String {
        let mut sources = self.sources.iter().map(String::as_str);
        let first = sources.next();
        first.into_iter().chain(sources.map(address::path)).collect::<Vec<_>>().join(" ")
    }
}

pub(super) async fn run(context: &mut Context, args: MvArgs) -> Result<(), Stop> {
    let mut texts = args.sources.iter().chain([&args.destination]);
    if let Some(file) = texts.find(|text| node_path(text).is_none()) {
        return Err(Stop::usage(file, "it is not a node; use zk cp -r for files"));
    }
    if args.plan.orders_cells() {
        let why = "a move has its own order of cells, so it does not support --waves or --first";
        return Err(Stop::usage("", why));
    }
    let source = Side::open(context, &args.sources, &args.sides.source())?;
    let destination = std::slice::from_ref(&args.destination);
    let destination = Side::open(context, destination, &args.sides.target())?;
    let paths = args.sources.iter().map(|text| address::path(text).into()).collect();
    let patterns = PathArgs { force: false, paths };
    let (found, failures) = target::resolve_all_on(context, &*source.conn, &patterns).await;
    let paths = pair_with_targets(&source, found, &args).await?;
    let moves = Moves { args: &args, source: &source, destination: &destination, paths, failures };
    // Without a source, there are only failures to report.
    if Arc::ptr_eq(&source.conn, &destination.conn) || moves.paths.is_empty() {
        moves.run(context).await
    } else {
        moves.run_in_two_changes(context).await
    }
}

/// Returns each source with its new path.
async fn pair_with_targets(
    source: &Side,
    found: Vec<NodeTarget>,
    args: &MvArgs,
) -> Result<Vec<(ZkPath, ZkPath)>, Stop> {
    let to = target::literal(address::path(&args.destination))?;
    let is_directory = args.destination.ends_with('/')
        || args.sources.len() > 1
        || args.sources.iter().any(|text| is_pattern(text));
    let sources: HashSet<_> = found.iter().map(|found| found.path.clone()).collect();
    let mut moves = Vec::new();
    let mut taken = HashSet::new();
    for from in found.into_iter().map(|found| found.path) {
        check_source(source, &from).await?;
        let to = if is_directory { child_for(&to, &from)? } else { to.clone() };
        if !taken.insert(to.clone()) {
            let why = format!("another source is also moved to {}", display_name(to));
            return Err(Stop::usage(from.as_str(), why));
        }
        if std::iter::successors(from.parent(), ZkPath::parent).any(|path| sources.contains(&path))
        {
            return Err(Stop::usage(from.as_str(), "it is inside another source"));
        }
        moves.push((from, to));
    }
    Ok(moves)
}

/// The moves of one command.
struct Moves<'a> {
    args: &'a MvArgs,
    source: &'a Side,
    destination: &'a Side,
    /// Each source with its new path.
    paths: Vec<(ZkPath, ZkPath)>,
    /// The parts of the tree in which sources could not be searched.
    failures: Vec<Error>,
}

impl Moves<'_> {
    fn sources(&self) -> Vec<ZkPath> {
        self.paths.iter().map(|(from, _)| from.clone()).collect()
    }

    /// Describes the change that creates the copies.
    fn kind_of_copy(&self, subject: String) -> Result<ChangeKind, Stop> {
        Ok(ChangeKind {
            stated_acl: self.args.new_acl.parse()?,
            consent: self.args.root.consent(),
            acl_origin: self.args.public.origin(),
            copy_kind: CopyKind::Trees,
            names_mirror_sources: true,
            ..ChangeKind::of(subject)
        })
    }

    /// Adds the copies to `planner`, and returns the deletes.
    async fn plan(&self, context: &mut Context, planner: &mut Planner<'_>) -> Result<Plan, Stop> {
        if self.args.no_acl {
            planner.note_dropped_acls();
        } else {
            planner.refuse_stated_acl()?;
        }
        let mut options = self.args.options();
        options.new_acls = Some(planner.new_acls());
        let options = &options;
        let progress = &Progress::new("nodes read");
        let reads = self.paths.iter().map(|(from, to)| {
            let read = async move {
                let mut count = |_: &Pair| {
                    progress.add(1);
                    Ok(())
                };
                let source = self.source.subtree(from.clone());
                let target = self.destination.subtree(to.clone());
                plan_rename(&source, &target, options, &mut count).await.map_err(explain)
            };
            (to.clone(), read)
        });
        let reads = reads.collect();
        let mut deletes = Plan::default();
        let mut reset_versions = 0;
        let add = |copies: &mut Plan, planned: &mut PlannedRename| {
            planned.copy.add_to(copies)?;
            deletes.append(std::mem::take(&mut planned.deletes));
            Ok::<(), Error>(())
        };
        self.failures.iter().for_each(|err| planner.fail(err.clone()));
        for (to, planned) in planner.read_all(reads, Depth::Subtree, add).await {
            self.args.steps.check(planned.copy.steps, &to, options)?;
            report::print_incomplete(context, &planned.copy.inexact)?;
            reset_versions += planned.reset_versions;
            planner.origins().append(planned.origins);
        }
        let is_one_conn = Arc::ptr_eq(&self.source.conn, &self.destination.conn);
        for (_, to) in
            self.paths.iter().filter(|(from, to)| is_one_conn && from.parent() == to.parent())
        {
            planner.origins().keep_parent(to);
        }
        planner.plan().is_move = true;
        if reset_versions > 0 {
            planner.note(format!("versions restart at 0 for {}", counted(reset_versions, "node")));
        }
        deletes.is_move = true;
        Ok(deletes)
    }

    /// Moves nodes within one connection as one change, and as one transaction if possible.
    async fn run(&self, context: &mut Context) -> Result<(), Stop> {
        let conn = &self.source.conn;
        let subject = format!("{} {}", self.args.subject(), address::path(&self.args.destination));
        let kind = ChangeKind { selects_subtrees: true, ..self.kind_of_copy(subject)? };
        let mut planner = Planner::new(context, conn.clone(), &self.args.plan, kind.clone());
        let mut may_be_atomic = true;
        while planner.needs_attempt() {
            planner.pin(&self.sources()).await;
            let deletes = self.plan(context, &mut planner).await?;
            let copies = planner.plan().cells();
            let is_target = |name: &String| copies.iter().any(|cell| cell.cell == *name);
            // A cell is written as a whole, so its deletes could precede the copy in a later cell.
            if copies.len() > 1 && deletes.cells().iter().any(|cell| is_target(&cell.cell)) {
                return Err(Stop::usage(
                    "",
                    "a cell is both source and target; move one at a time",
                ));
            }
            planner.plan().append(deletes);
            let mut transaction = as_transaction(planner.plan()).filter(|_| may_be_atomic);
            if transaction.is_some() && !self.is_one_cell().await? {
                transaction = None;
            }
            let is_atomic = transaction.is_some();
            if let Some(transaction) = transaction {
                *planner.plan() = transaction;
                planner.note("one transaction".into());
            }
            match planner.execute(context).await {
                // The cell has a lower limit than the default, or the paths are routed to different cells.
                Err(Stop::Failed(err))
                    if is_atomic
                        && matches!(err.kind(), ErrorKind::TooLarge | ErrorKind::CrossCell) =>
                {
                    may_be_atomic = false;
                    planner = Planner::new(context, conn.clone(), &self.args.plan, kind.clone());
                }
                executed => executed?,
            }
        }
        Ok(())
    }

    async fn is_one_cell(&self) -> Result<bool, Error> {
        let Some((_, first)) = self.paths.first() else { return Ok(false) };
        let mut cells = HashSet::from([cell_of(first.as_str())]);
        for path in self.paths.iter().flat_map(|(from, to)| [from, to]) {
            if cells.insert(cell_of(path.as_str()))
                && !is_one_cell(&*self.source.conn, first, path).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Moves nodes between two connections. A change has only one connection, so the copy is one change, and the delete
    /// is the next. Both are approved before either is written.
    async fn run_in_two_changes(&self, context: &mut Context) -> Result<(), Stop> {
        let args = self.args;
        if args.plan.save.is_some() || args.plan.is_rollout() {
            let why =
                "--save, --pause and --check need the same address and credentials on both sides";
            return Err(Stop::usage("", why));
        }
        let consent = Consent { always_asks: true, ..args.root.consent() };
        let kind = ChangeKind {
            consent,
            selects_subtrees: true,
            names_mirror_sources: true,
            ..ChangeKind::of(args.subject())
        };
        let mut originals = Planner::new(context, self.source.conn.clone(), &args.plan, kind);
        originals.pin(&self.sources()).await;
        let kind = self.kind_of_copy(args.destination.clone())?;
        let mut copies = Planner::new(context, self.destination.conn.clone(), &args.plan, kind);
        *originals.plan() = self.plan(context, &mut copies).await?;
        let destination = address::safe_file_name(&args.destination);
        originals.note(format!("moved to {}", display_name(&destination)));
        for from in self.sources() {
            originals.accept(&from, Ok(()));
        }
        let copy = copies.approve(context).await?;
        let Some((copy, delete)) = copy.zip(originals.approve(context).await?) else {
            return Ok(());
        };
        let (copy, copy_view) = copy.begin(&*self.destination.conn).await?;
        let copy = DropGuard::new(copy, Execution::cancel);
        // The delete is stored before the copy is written, so that a full journal cannot stop the move halfway.
        let (delete, delete_view) = delete.begin(&*self.source.conn).await?;
        let delete = DropGuard::new(delete, Execution::cancel);
        let copy = DropGuard::dismiss(copy);
        match terminal::write(context, &self.destination.conn, copy, &copy_view).await? {
            Executed::Applied(..) => {}
            Executed::NotApplied => return Ok(()),
            Executed::Conflict(_, err) => return Err(err.into()),
        }
        let delete = DropGuard::dismiss(delete);
        let deleted = terminal::write(context, &self.source.conn, delete, &delete_view).await;
        if !matches!(deleted, Ok(Executed::Applied(..))) {
            print_message(format!("the copy stays in {}", display_name(destination)));
        }
        match deleted {
            // The usual advice to try again would find the copy in the way.
            Err(Stop::Failed(err)) if err.kind() == ErrorKind::Cancelled => Err(err
                .with_detail(
                    "the originals were not deleted; compare the trees with zk diff, delete the copy with zk rm -r, and move again",
                )
                .into()),
            deleted => deleted.map(drop),
        }
    }
}

fn explain(err: Error) -> Error {
    match err.kind() {
        ErrorKind::NodeExists => {
            err.with_detail("choose another name, or end it with / to move into it; but if an interrupted move has left it, see zk mv --help")
        }
        _ => err,
    }
}

fn child_for(directory: &ZkPath, from: &ZkPath) -> Result<ZkPath, Error> {
    let child = Endpoint::Node(directory.clone()).child_for(&Endpoint::Node(from.clone()))?;
    child.path().cloned().ok_or_else(|| Error::unexpected_reply("", directory))
}

/// Refuses the list of cells, and the nodes that belong to an ensemble, which a wildcard easily matches.
async fn check_source(side: &Side, from: &ZkPath) -> Result<(), Stop> {
    if side.namespace.place(from).is_cell_list() || Reserved::includes(&*side.conn, from).await? {
        let why = "it cannot be moved; to move all other nodes of an ensemble, name its root";
        return Err(Stop::usage(from.as_str(), why));
    }
    Ok(())
}
