//! `zk acl` and `zk chmod`: print and change ACLs.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use zkcells::internal::Namespace;
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Acl, Conn, ConnExt as _, Error, ErrorKind, Pending, Perms, Stat, ZkPath};
use zkcells_change::Depth;
use zkcells_change::caller::Caller;
use zkcells_change::executor::Consent;
use zkcells_change::openness::admits_others;
use zkcells_change::rollout::Edit;
use zkcells_change::rules::AclOrigin;
use zkcells_data::inspect::item::Item;
use zkcells_text::acl_lines::split_entries;

use crate::change::targets::cell_of;
use crate::change::{ChangeKind, PlanArgs, Planner};
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::acl::parse_acl;
use crate::input::descendants::Descendants;
use crate::input::target::{self, NodeTarget, PathArgs};
use crate::term::names::display_name;
use crate::term::observed::with_listing_progress;
use crate::term::output::print_message;
use crate::term::progress::Progress;

/// How many ACLs are read at the same time.
const MAX_CONCURRENT_READS: usize = 1000;
/// How many subtrees are scanned at the same time. A session's queue has room for the requests of so many.
const MAX_CONCURRENT_WALKS: usize = 32;

/// How often a subtree is listed, if its nodes vanish while it is changed.
const MAX_ROUNDS: usize = 3;

/// The ACLs that a scan has read, each with the stat of its node.
type ScannedAcls = HashMap<ZkPath, (Vec<Acl>, Stat)>;

/// The arguments of `zk acl`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
An ACL is a comma-separated list of SCHEME:ID:PERMISSIONS entries:
  world:anyone:r          anyone may read
  auth::cdrwa             the users of this session (--auth) may do everything
  digest:alice:cdrwa      the user alice; zk prompts for the password
  x509:CN=a,O=b:r         the client with this certificate
  ip:10.0.0.0/8:r         any client in this address range
Permissions: c create and d delete children, r read, w write, a admin (set ACL).

Servers expand `auth` into one entry per authenticated user. So `add auth::r` does
not replace these users' existing entries: remove them by name.

Examples:
  zk acl get /zk/nyc/app
  zk acl set auth::cdrwa,world:anyone:r /zk/nyc/app -R
  zk acl remove world:anyone /zk/nyc/app")]
pub(crate) struct AclArgs {
    #[command(subcommand)]
    action: AclCommand,
}

/// The subcommands of `zk acl`.
#[derive(Debug, clap::Subcommand)]
enum AclCommand {
    /// Print ACLs
    #[command(after_help = "\
Example:
  zk acl get -R /zk/nyc/app")]
    Get(AclPathArgs),
    /// Replace ACLs
    #[command(after_help = "\
Example:
  zk acl set digest:alice:cdrwa,world:anyone:r /zk/nyc/app")]
    Set(AclChangeArgs),
    /// Add entries, replacing any with the same scheme and ID
    #[command(after_help = "\
Example:
  zk acl add ip:10.0.0.0/8:r /zk/nyc/app")]
    Add(AclChangeArgs),
    /// Remove the entries for these IDs, such as digest:alice or world:anyone
    #[command(after_help = "\
Example:
  zk acl remove world:anyone /zk/nyc/app")]
    Remove(AclChangeArgs),
}

/// The nodes of `zk acl`.
#[derive(Debug, clap::Args)]
struct AclPathArgs {
    /// Include all descendants
    #[arg(short = 'R', visible_short_alias = 'r', long)]
    recursive: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

/// The arguments of `zk acl set`, `add` and `remove`.
#[derive(Debug, clap::Args)]
struct AclChangeArgs {
    /// Allow an ACL without the admin permission, which no client can change afterwards
    #[arg(long)]
    no_admin: bool,
    /// With -R: allow changing whole cells
    #[arg(long, requires = "recursive")]
    force_top: bool,
    /// Read the password for a digest entry from this file instead of the terminal
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Comma-separated entries; write a hash other than SHA-1 as digest:USER:hash=BASE64:PERMISSIONS
    #[arg(value_name = "ENTRIES")]
    entries: String,
    #[command(flatten)]
    nodes: AclPathArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

/// The arguments of `zk chmod`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
MODE is an entry, one of + - =, and permissions. The entry is SCHEME:ID, or n for
the first entry of each ACL. Use `zk acl` to add and remove entries.
Permissions: c create and d delete children, r read, w write, a admin (set ACL).
-R lists the subtree before it changes anything, so it cannot reach the descendants of an
unreadable node. If MODE makes that node readable, add --partial, and repeat the command
until it succeeds.

Examples:
  zk chmod n-w /zk/nyc/app/config
  zk chmod -R digest:alice+cd /zk/nyc/app")]
pub(crate) struct ChmodArgs {
    /// Allow an ACL without the admin permission, which no client can change afterwards
    #[arg(long)]
    no_admin: bool,
    /// With -R: allow changing whole cells
    #[arg(long, requires = "recursive")]
    force_top: bool,
    /// The change, such as world:anyone=r, or n+rw for the first entry
    mode: PermsChange,
    #[command(flatten)]
    nodes: AclPathArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

/// The requested change to the ACL of each node.
enum AclEdit {
    Set(Vec<Acl>),
    Add(Vec<Acl>),
    /// The users to remove, as `scheme:id`.
    Remove(Vec<String>),
    Perms(PermsChange),
}

/// A change, and how to apply it.
struct AclUpdate {
    change: AclEdit,
    plan: PlanArgs,
    /// Whether the new ACL may lack the admin permission, so that no client can change it again.
    no_admin: bool,
    force_top: bool,
}

/// One pass over the nodes.
struct Round<'a> {
    update: &'a AclUpdate,
    conn: &'a dyn Conn,
    /// Whether a node may lack the entries that are to be removed.
    may_lack: bool,
    /// The entries for which `auth` stands in each cell, if the change has that entry and they are known.
    own_entries: HashMap<String, Vec<Acl>>,
    /// The path and the `czxid` of each node that an earlier round has changed.
    changed: &'a HashSet<(ZkPath, i64)>,
    /// Whether a listed node was gone when it was read.
    has_lost_node: AtomicBool,
}

pub(super) async fn run(context: &mut Context, args: AclArgs) -> Result<(), Stop> {
    if let AclCommand::Set(args) | AclCommand::Add(args) | AclCommand::Remove(args) = &args.action
        && !args.force_top
        && !args.plan.confirm.dry_run
        && let Some(err) = refused_top(context.namespace(), &args.nodes)
    {
        context.report_as_typed(err);
        return Ok(());
    }
    let entries = |args: &AclChangeArgs| parse_acl(&args.entries, args.password_file.as_deref());
    let (nodes, update) = match args.action {
        AclCommand::Get(nodes) => return print_all(context, nodes).await,
        AclCommand::Set(args) => update(AclEdit::Set(entries(&args)?), args),
        AclCommand::Add(args) => update(AclEdit::Add(entries(&args)?), args),
        AclCommand::Remove(args) => update(AclEdit::Remove(split_entries(&args.entries)), args),
    };
    update_all(context, nodes, update).await
}

pub(super) async fn chmod(context: &mut Context, args: ChmodArgs) -> Result<(), Stop> {
    let ChmodArgs { no_admin, force_top, mode, nodes, plan } = args;
    if let Some(err) =
        refused_top(context.namespace(), &nodes).filter(|_| !force_top && !plan.confirm.dry_run)
    {
        context.report_as_typed(err);
        return Ok(());
    }
    update_all(
        context,
        nodes,
        AclUpdate { change: AclEdit::Perms(mode), plan, no_admin, force_top },
    )
    .await
}

/// Changes `nodes`. A node that vanishes meanwhile may have moved with its old ACL, as the items of a queue do, so
/// the subtrees are then listed again.
async fn update_all(
    context: &mut Context,
    nodes: AclPathArgs,
    update: AclUpdate,
) -> Result<(), Stop> {
    let mut changed = HashSet::new();
    for round in 1..=MAX_ROUNDS {
        let earlier = changed.len();
        let has_lost_node = update_once(context, &nodes, &update, round, &mut changed).await?;
        if round == MAX_ROUNDS && changed.len() > earlier {
            print_message(
                "nodes with the old ACL keep appearing; stop the clients that move them, and repeat the command",
            );
            context.count_difference();
        }
        if !has_lost_node || !nodes.recursive {
            break;
        }
    }
    Ok(())
}

/// Changes the nodes that are not `changed` yet, and adds them. Returns whether the plan was applied, and nodes have vanished.
async fn update_once(
    context: &mut Context,
    nodes: &AclPathArgs,
    update: &AclUpdate,
    number: usize,
    changed: &mut HashSet<(ZkPath, i64)>,
) -> Result<bool, Stop> {
    let (tops, mut failures) = target::resolve_all(context, &nodes.nodes).await;
    let conn = context.conn.clone();
    // A subtree in use loses nodes all the time, such as the items of a queue.
    let consent = Consent {
        accepts_tops: update.force_top,
        accepts_lockouts: update.no_admin,
        accepts_missing: nodes.recursive,
        ..Consent::default()
    };
    let kind = ChangeKind {
        acl_origin: AclOrigin::Requested,
        selects_subtrees: nodes.recursive,
        names_mirror_sources: true,
        consent,
        ..ChangeKind::of(nodes.nodes.paths.join(" "))
    };
    let mut planner = Planner::new(context, conn.clone(), &update.plan, kind);
    let pinned: Vec<_> =
        tops.iter().filter(|_| nodes.recursive).map(|it| it.path.clone()).collect();
    let scans = add_descendants(context, nodes, tops, &mut failures);
    let ((), (targets, mut scanned)) = tokio::join!(biased; planner.pin(&pinned), scans);
    // If one node of the subtrees has the entries that are to be removed, they have no typo.
    let may_lack = number > 1
        || scanned
            .iter()
            .any(|(path, (acl, _))| update.change.apply_to(path, acl.clone(), false).is_ok());
    // The cells below their list are pinned only later, and no read of a plan may precede its pin.
    if !planner.accepts_earlier_reads(targets.len())
        || pinned.iter().any(|path| context.is_cell_list(path))
    {
        scanned.clear();
    }
    // The first round may have handed the subtree to another user.
    if number > 1 && failures.iter().any(|err| err.kind() == ErrorKind::NoAuth) {
        print_message(
            "nodes have vanished, and may have moved with their old ACL; repeat the command as a user who can read the subtree",
        );
        context.count_difference();
        return Ok(false);
    }
    failures.into_iter().for_each(|err| planner.fail(err));
    let own_entries = update.change.own_entries(&planner, &targets).await;
    let has_lost_node = AtomicBool::new(false);
    let round = Round { update, conn: &*conn, may_lack, own_entries, changed, has_lost_node };
    while planner.needs_attempt() {
        // A later attempt finds nothing in `scanned`, and reads the ACLs again.
        let reads = targets
            .iter()
            .map(|target| (target.path.clone(), round.edits(target, scanned.remove(&target.path))));
        planner.add_all(reads.collect(), Depth::Node).await;
        if number > 1 && planner.plan().is_empty() && !planner.has_failures() {
            return Ok(round.has_lost_node.into_inner());
        }
        planner.execute(context).await?;
    }
    let Some(rollout) = planner.rollout() else { return Ok(false) };
    let has_lost_node = round.has_lost_node.into_inner() || rollout.skipped_edits() > 0;
    for edit in rollout.plan().edits().filter(|_| has_lost_node || number == MAX_ROUNDS) {
        if let Edit::SetAcl { before, .. } = edit? {
            changed.insert((before.path, before.stat.czxid));
        }
    }
    Ok(has_lost_node)
}

async fn print_all(context: &mut Context, nodes: AclPathArgs) -> Result<(), Stop> {
    let (tops, mut failures) = target::resolve_all(context, &nodes.nodes).await;
    let (targets, mut scanned) = add_descendants(context, &nodes, tops, &mut failures).await;
    let reported: HashSet<_> = failures.iter().map(|err| err.path().to_owned()).collect();
    for err in failures {
        if nodes.recursive {
            context.report_subtree(Missing::Report, err)
        } else {
            context.report(err)
        }
    }
    let shows_paths = nodes.recursive || targets.len() > 1;
    let conn = context.conn.clone();
    let progress = Progress::new("ACLs");
    progress.add_total(targets.len());
    let paths: Vec<_> = targets.iter().map(|target| target.path.clone()).collect();
    let read = move |path: ZkPath| match scanned.remove(&path) {
        Some(acl) => Pending::ready(Ok(acl)),
        None => conn.acl(path).start(),
    };
    let mut lists = stream::iter(paths).map(read).buffered(MAX_CONCURRENT_READS);
    for target in targets {
        let Some(list) = lists.next().await else { break };
        progress.add(1);
        let list = match list {
            Err(err) if nodes.recursive && reported.contains(err.path()) => continue,
            Err(err) if nodes.recursive && target.is_found => {
                context.report_subtree(target.missing, err);
                continue;
            }
            list => list,
        };
        let Some((list, _)) = context.check(target.missing, list) else { continue };
        context.out.item(|| Item::new(&target.path).with("acl", &list))?;
        let list: Vec<String> = list.iter().map(Acl::notation).collect();
        // Servers may allow control characters in user names.
        let list = list.join(",").replace(char::is_control, "\u{fffd}");
        if shows_paths {
            context.out.line(format_args!("{}  {list}", display_name(&target.path)))?
        } else {
            context.out.line(list)?
        }
    }
    Ok(())
}

/// Returns why a change is refused, if it applies to a whole cell.
fn refused_top(namespace: Namespace, args: &AclPathArgs) -> Option<Error> {
    if !args.recursive {
        return None;
    }
    let is_top = |path: &&String| target::depth(path) <= namespace.cell_depth();
    let path = args.nodes.paths.iter().find(is_top)?;
    let err = Error::new("", path.escape_debug().to_string(), ErrorKind::BadArguments);
    Some(err.with_detail("refusing to change a whole cell; use --force-top to allow it"))
}

fn update(change: AclEdit, args: AclChangeArgs) -> (AclPathArgs, AclUpdate) {
    (
        args.nodes,
        AclUpdate { change, plan: args.plan, no_admin: args.no_admin, force_top: args.force_top },
    )
}

/// Returns `targets`, with their descendants and ACLs if `-R` is given. Adds the parts that fail to `failures`.
async fn add_descendants(
    context: &mut Context,
    args: &AclPathArgs,
    targets: Vec<NodeTarget>,
    failures: &mut Vec<Error>,
) -> (Vec<NodeTarget>, ScannedAcls) {
    let mut nodes = Vec::new();
    let mut acls = ScannedAcls::new();
    if !args.recursive {
        return (targets, acls);
    }
    let conn = with_listing_progress(context.conn.clone());
    let mut walks = Vec::new();
    for target in &targets {
        let options = ScanOptions::default().including_acls();
        walks.push(Descendants::scan(&conn, context.namespace(), &target.path, options));
    }
    let walks: Vec<_> = stream::iter(walks).buffered(MAX_CONCURRENT_WALKS).collect().await;
    for (target, walked) in targets.into_iter().zip(walks) {
        // An unlistable node is still changed, because the change may make it listable.
        let walked = walked.or_else(|err| match err.kind() {
            ErrorKind::NoAuth => {
                failures.push(err);
                Ok(Descendants::default())
            }
            _ => Err(err),
        });
        if let Some(err) = walked.as_ref().err().filter(|err| err.is_unavailable()) {
            failures.push(err.clone());
            continue;
        }
        let Some(walked) = context.check(target.missing, walked) else { continue };
        failures.extend(walked.failed);
        nodes.push(target);
        acls.extend(walked.top.map(|top| (top.path, (top.acl, top.stat))));
        for (path, entry) in walked.nodes {
            acls.extend(entry.map(|entry| (entry.path, (entry.acl, entry.stat))));
            nodes.push(NodeTarget::found(path));
        }
    }
    (nodes, acls)
}

impl Round<'_> {
    /// Returns the edit for `target`, unless its ACL stays as it is.
    async fn edits(
        &self,
        target: &NodeTarget,
        scanned: Option<(Vec<Acl>, Stat)>,
    ) -> Result<Vec<Edit>, Error> {
        let Round { update, conn, may_lack, .. } = *self;
        let path = &target.path;
        let found = match scanned {
            Some(found) => Ok(found),
            None => conn.acl(path).await,
        };
        let (old, stat) = match found {
            Err(err) if target.missing.ignores(&err) => {
                self.has_lost_node.fetch_or(target.is_found, Ordering::Relaxed);
                return Ok(Vec::new());
            }
            found => found?,
        };
        if self.changed.contains(&(path.clone(), stat.czxid)) {
            return Ok(Vec::new());
        }
        let mut acl = update.change.apply_to(path, old.clone(), may_lack)?;
        let own = self.own_entries.get(cell_of(path.as_str())).map_or(&[][..], Vec::as_slice);
        let created = created_entries(&acl, own);
        // The servers would store these entries twice.
        acl.retain(|entry| !created.contains(entry));
        let stored = acl.iter().filter(|entry| entry.scheme != "auth").chain(&created);
        if !created.is_empty() && HashSet::<&Acl>::from_iter(stored) == HashSet::from_iter(&old) {
            return Ok(Vec::new());
        }
        if !update.no_admin && !acl.iter().any(|entry| entry.perms.has(Perms::ADMIN)) {
            return Err(Error::new("", path, ErrorKind::BadArguments).with_detail(
                "no entry would have the admin permission, so no client could change the ACL \
                 again; use --no-admin to allow it",
            ));
        }
        let mut before = Entry::new(path.clone(), Bytes::new(), stat).with_acl(old);
        let is_journaled = !update.plan.no_undo && !update.plan.confirm.dry_run;
        // An undo that widens the ACL must not expose newer data, so the journal needs the data for a comparison.
        let undo_widens_acl = admits_others(&before.acl, &acl);
        if is_journaled && stat.data_length > 0 && undo_widens_acl {
            // If the data cannot be read, an undo compares only its version.
            before.data = conn.get(path).await.unwrap_or_default().data;
        }
        Ok(if before.acl == acl { Vec::new() } else { vec![Edit::SetAcl { before, acl }] })
    }
}

/// Returns the entries that the servers store for the `auth` entries of `acl`, if those stand for `own`.
fn created_entries(acl: &[Acl], own: &[Acl]) -> Vec<Acl> {
    let creators = acl.iter().filter(|entry| entry.scheme == "auth");
    let for_users = |creator: &Acl| {
        let perms = creator.perms;
        own.iter().map(move |user| Acl::new(perms, &*user.scheme, &*user.id))
    };
    creators.flat_map(for_users).collect()
}

impl AclEdit {
    /// Returns the entries for which `auth` stands in the cell of each of `targets`, if the change has that entry.
    async fn own_entries(
        &self,
        planner: &Planner<'_>,
        targets: &[NodeTarget],
    ) -> HashMap<String, Vec<Acl>> {
        if !matches!(self, AclEdit::Set(new) | AclEdit::Add(new) if new.iter().any(|it| it.scheme == "auth"))
        {
            return HashMap::new();
        }
        let rule = planner.new_acls();
        let conn = planner.conn();
        let cells: HashMap<_, _> =
            targets.iter().map(|it| (cell_of(it.path.as_str()), &it.path)).collect();
        let callers: Vec<_> = cells.values().map(|path| Caller::new(&rule, &*conn, path)).collect();
        let reads: Vec<_> = callers.iter().map(Caller::stored_entries).collect();
        cells.keys().map(ToString::to_string).zip(join_all(reads).await).collect()
    }

    /// Returns `list` with the change applied. Unless it `may_lack` them, it must have the entries to remove.
    fn apply_to(
        &self,
        path: &ZkPath,
        mut list: Vec<Acl>,
        may_lack: bool,
    ) -> Result<Vec<Acl>, Error> {
        if let AclEdit::Set(new) = self {
            return Ok(new.clone());
        }
        // Writing back an entry without its hash would lock that user out.
        if let Some(hidden) = list.iter().find(|entry| entry.is_hidden()) {
            return Err(Error::new("", path, ErrorKind::NoAuth).with_detail(format!(
                "the server hides the password hash of {} from clients without the admin permission; \
                 use --auth with the credentials of a user who has it",
                hidden.notation()
            )));
        }
        match self {
            AclEdit::Add(new) => {
                let is_same =
                    |old: &Acl, new: &Acl| (&new.scheme, &new.id) == (&old.scheme, &old.id);
                list.retain(|old| !new.iter().any(|new| is_same(old, new)));
                let has_same_user = |old: &Acl, new: &Acl| {
                    let name = new.id.split(':').next().unwrap_or_default();
                    new.scheme == "digest" && is_for_user(old, &format!("digest:{name}"))
                };
                if list.iter().any(|old| new.iter().any(|new| has_same_user(old, new))) {
                    let why = "the user has another password, which would stay valid; replace it with zk acl set, or list both entries";
                    return Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why));
                }
                list.extend(new.iter().cloned());
            }
            AclEdit::Remove(users) => {
                let is_named =
                    |entry: &Acl, user: &str| is_for_user(entry, user) || entry.notation() == user;
                if !may_lack
                    && !users.iter().all(|user| list.iter().any(|entry| is_named(entry, user)))
                {
                    let why = "the ACL lacks an entry that is to be removed; see zk acl get";
                    return Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why));
                }
                list.retain(|entry| !users.iter().any(|user| is_named(entry, user)));
            }
            AclEdit::Perms(change) => {
                let is_found = change.apply(&mut list);
                if !is_found {
                    let err = Error::new("", path, ErrorKind::BadArguments);
                    return Err(
                        err.with_detail("the ACL has no entry for this user; use zk acl add")
                    );
                }
            }
            _ => {}
        }
        Ok(list)
    }
}

/// Whether `entry` names `user`, such as `world:anyone`, or `digest:alice` without the hash.
fn is_for_user(entry: &Acl, user: &str) -> bool {
    let id = match entry.scheme.as_str() {
        "digest" if user.matches(':').count() == 1 => {
            entry.id.split(':').next().unwrap_or_default()
        }
        _ => &entry.id,
    };
    user == format!("{}:{id}", entry.scheme)
}

/// A change to one user's permissions. The result is `(old & keep) | add`.
#[derive(Clone, Debug)]
struct PermsChange {
    /// `None` for the first entry.
    user: Option<String>,
    keep: Perms,
    add: Perms,
}

impl FromStr for PermsChange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected n or SCHEME:ID, one of + - =, and letters of cdrwa";
        let (user, change) = text.split_at(text.rfind(['+', '-', '=']).ok_or(EXPECTED)?);
        let (sign, letters) = change.split_at(1);
        let perms = format!("world:anyone:{letters}").parse::<Acl>().map_err(|_| EXPECTED)?.perms;
        if letters.contains(':') || (user != "n" && !user.contains(':')) {
            return Err(EXPECTED);
        }
        let (keep, add) = match sign {
            "+" => (Perms::ALL, perms),
            "-" => (Perms::from_bits(!perms.bits()), Perms::NONE),
            _ => (Perms::NONE, perms),
        };
        Ok(PermsChange { user: (user != "n").then(|| user.into()), keep, add })
    }
}

impl PermsChange {
    /// Changes `list`. Returns `false` if it has no entry for the user.
    fn apply(&self, list: &mut [Acl]) -> bool {
        let mut is_found = false;
        for (index, entry) in list.iter_mut().enumerate() {
            if self.user.as_ref().map_or(index == 0, |user| is_for_user(entry, user)) {
                entry.perms = (entry.perms & self.keep) | self.add;
                is_found = true;
            }
        }
        is_found
    }
}
