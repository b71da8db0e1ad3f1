//! `zk quota`: shows and changes subtree quotas.
//!
//! Quotas are stored below `/zookeeper/quota`, outside every chroot. `zkcells_wire::quota` describes their nodes.
//!
//! The *directory* of the node `/a` is `/zookeeper/quota/a`. [`Routes`] is a connection on which each path leads to its
//! directory.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use zkcells::internal::if_exists;
use zkcells::tree::Entry;
use zkcells::{Address, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, ZkPath};
use zkcells_change::Depth;
use zkcells_change::rollout::{Edit, plan_create, read_with_acl};
use zkcells_change::rules::AclOrigin;
use zkcells_change::trees::cell_at;
use zkcells_data::inspect::item::Item;
use zkcells_ops::probe_quotas;
use zkcells_wire::quota::{Fields, LIMITS_NODE, NO_LIMIT, STATS_NODE};

use crate::change::quotas::{check_not_nested, node_of, related};
use crate::change::routes::{Route, Routes};
use crate::change::{ChangeKind, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::target::{self, NodeTarget, PathArgs};
use crate::term::names::display_name;
use crate::term::output::{print_message, table};

/// How many paths are searched at the same time. Cells that are down cost one deadline for this many.
const MAX_CONCURRENT_PATHS: usize = 512;
/// How many quotas are read at the same time.
const MAX_CONCURRENT_READS: usize = 64;

/// The subcommands of `zk quota`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
A quota limits the number of nodes in a subtree, and the size of their data. Quotas
cannot be nested. Servers enforce a quota only in ZooKeeper 3.7 and later, and only
with enforceQuota=true. zk quota set warns if they do not. Even then, a single transaction
can exceed a limit. In-memory cells count usage, but do not enforce limits.

In a plan, the quota of PATH appears as the node PATH/zookeeper_limits.

Examples:
  zk quota set --nodes 10000 --warn-bytes 50M /zk/nyc/app
  zk quota set --nodes none /zk/nyc/app
  zk quota get '/zk/*'")]
pub(crate) enum QuotaCommand {
    /// Print the usage and limits of quotas at, above and below nodes
    #[command(after_help = "\
Example:
  zk quota get '/zk/*'")]
    Get(PathArgs),
    /// Set limits; any that are not given stay unchanged
    #[command(after_help = "\
Example:
  zk quota set --nodes 10000 --warn-bytes 50M /zk/nyc/app")]
    Set {
        #[command(flatten)]
        limits: LimitArgs,
        #[command(flatten)]
        nodes: PathArgs,
        #[command(flatten)]
        plan: PlanArgs,
    },
    /// Remove quotas
    #[command(after_help = "\
Example:
  zk quota remove /zk/nyc/app")]
    Remove {
        #[command(flatten)]
        nodes: PathArgs,
        #[command(flatten)]
        plan: PlanArgs,
    },
}

/// The limits to change.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct LimitArgs {
    /// The hard limit on the node count: a number, or none
    #[arg(long, value_name = "N", value_parser = parse_count)]
    nodes: Option<i64>,
    /// The hard limit on the data size: a size such as 50M, or none
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bytes: Option<i64>,
    /// The node count above which servers log a warning
    #[arg(long, value_name = "N", value_parser = parse_count)]
    warn_nodes: Option<i64>,
    /// The data size above which servers log a warning
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    warn_bytes: Option<i64>,
}

fn parse_bytes(text: &str) -> Result<i64, &'static str> {
    if text.eq_ignore_ascii_case("none") { Ok(NO_LIMIT) } else { zkcells_text::parse_size(text) }
}

fn parse_count(text: &str) -> Result<i64, &'static str> {
    // ZooKeeper 3.6 reads counts as 32 bits.
    match text.parse::<i32>() {
        Ok(number @ 0..) => Ok(number.into()),
        _ if text.eq_ignore_ascii_case("none") => Ok(NO_LIMIT),
        _ => Err("expected a number from 0 to 2147483647, or none"),
    }
}

/// Returns the limits `old` after `change`, as zkCli writes them.
fn changed_limits(old: &[u8], change: &LimitArgs) -> String {
    let old = Fields::parse(old);
    let field =
        |name, new: Option<i64>| format!("{name}={}", new.or(old.get(name)).unwrap_or(NO_LIMIT));
    // Servers without hard limits stop reading at the extra `=`.
    format!(
        "{},{}=;{};{}",
        field("count", change.warn_nodes),
        field("bytes", change.warn_bytes),
        field("byteHardLimit", change.bytes),
        field("countHardLimit", change.nodes),
    )
}

pub(super) async fn run(context: &mut Context, action: QuotaCommand) -> Result<(), Stop> {
    match action {
        QuotaCommand::Get(nodes) => print(context, &nodes).await,
        QuotaCommand::Set { limits, nodes, plan } => {
            change(context, &nodes, Some(&limits), &plan).await
        }
        QuotaCommand::Remove { nodes, plan } => change(context, &nodes, None, &plan).await,
    }
}

fn routes_of(context: &Context, targets: &[NodeTarget]) -> Routes {
    Routes::to_quotas(context, targets.iter().map(|target| target.path.as_str()).collect(), &[])
}

const COLUMNS: [&str; 6] = ["nodes", "warn_nodes", "max_nodes", "bytes", "warn_bytes", "max_bytes"];

/// A node with a quota, and its `COLUMNS`.
type Row = (ZkPath, [Option<i64>; 6]);

async fn print(context: &mut Context, nodes: &PathArgs) -> Result<(), Stop> {
    let targets = target::resolve(context, nodes).await;
    let routes = routes_of(context, &targets);
    let conn = context.conn.clone();
    let reads: Vec<_> =
        targets.iter().map(|target| rows_of(&*conn, &routes, &target.path)).collect();
    let results: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_PATHS).collect().await;
    let mut found: Vec<Row> = Vec::new();
    for (target, rows) in targets.iter().zip(results) {
        let rows = context.check(target.missing, rows.map_err(|err| err.at(&target.path)));
        found.extend(rows.into_iter().flatten());
    }
    found.dedup_by(|one, other| one.0 == other.0);
    let titles = COLUMNS.iter().chain(&["path"]).map(|title| title.replace('_', " "));
    let mut rows = vec![titles.collect()];
    for (path, numbers) in found {
        let fields = COLUMNS.iter().zip(numbers);
        context.out.item(|| fields.fold(Item::new(&path), |item, (name, n)| item.with(name, n)))?;
        let numbers = numbers.map(|number| number.map_or("-".into(), |number| number.to_string()));
        rows.push(numbers.into_iter().chain([display_name(&path)]).collect());
    }
    if rows.len() > 1 { table(&mut context.out, &rows) } else { Ok(()) }
}

/// Returns the quotas at, above and below `path`. `nodes` is the connection to the cells.
async fn rows_of(nodes: &dyn Conn, routes: &Routes, path: &ZkPath) -> Result<Vec<Row>, Error> {
    let route = routes.of(path)?;
    let directories = related(route, path).await?;
    // A quota outlives its node, so a missing node is an error only if no quota was found.
    if directories.is_empty() && path != route.rebase.from() {
        check_exists(nodes, path).await?;
    }
    let rows: Vec<_> = directories.iter().map(|directory| row(route, directory)).collect();
    stream::iter(rows).buffered(MAX_CONCURRENT_READS).try_collect().await
}

async fn check_exists(conn: &dyn Conn, path: &ZkPath) -> Result<(), Error> {
    conn.exists(path).await?.map(drop).ok_or(ErrorKind::NoNode.into())
}

async fn row(route: &Route, directory: &ZkPath) -> Result<Row, Error> {
    let [limits, usage] =
        [LIMITS_NODE, STATS_NODE].map(|name| route.conn.get(directory.child(name)).start());
    let limits = Fields::parse(&if_exists(limits.await)?.unwrap_or_default().data);
    let usage = Fields::parse(&if_exists(usage.await)?.unwrap_or_default().data);
    let numbers = [
        usage.get("count"),
        limits.get("count"),
        limits.get("countHardLimit"),
        usage.get("bytes"),
        limits.get("bytes"),
        limits.get("byteHardLimit"),
    ];
    Ok((node_of(route, directory), numbers))
}

/// Sets the `limits` of `nodes`, or removes their quotas.
async fn change(
    context: &mut Context,
    nodes: &PathArgs,
    limits: Option<&LimitArgs>,
    args: &PlanArgs,
) -> Result<(), Stop> {
    let (targets, failures) = target::resolve_all(context, nodes).await;
    let routes = Arc::new(routes_of(context, &targets));
    let conn = context.conn.clone();
    let action = if limits.is_some() { "set" } else { "remove" };
    let kind = ChangeKind {
        acl_origin: AclOrigin::Requested,
        selects_subtrees: true,
        is_for_quotas: true,
        ..ChangeKind::of(format!("{action} {}", nodes.paths.join(" ")))
    };
    let mut planner = Planner::new(context, routes.clone(), args, kind);
    failures.into_iter().for_each(|err| planner.fail(err));
    let named = targets.iter().map(|target| &target.path).collect();
    let change = QuotaChange { nodes: &*conn, routes: &routes, named, limits };
    while planner.needs_attempt() {
        let reads = targets.iter().map(|target| (target.path.clone(), change.plan(target)));
        planner.add_all(reads.collect(), Depth::Node).await;
        planner.execute(context).await?;
    }
    let is_hard =
        |it: &LimitArgs| [it.nodes, it.bytes].iter().flatten().any(|limit| *limit != NO_LIMIT);
    if limits.is_some_and(is_hard)
        && !args.confirm.dry_run
        && args.save.is_none()
        && context.exit_code() == 0
    {
        warn_unless_enforced(context, &routes, &targets).await;
    }
    Ok(())
}

/// Prints the cells of `targets` whose servers do not enforce hard limits, or do not show it.
async fn warn_unless_enforced(context: &Context, routes: &Routes, targets: &[NodeTarget]) {
    let all = &context.cells;
    // No setting would help a cell in memory.
    let has_servers = |target: &&NodeTarget| {
        let name = cell_at(context.namespace(), &target.path);
        name.and_then(|name| all.cell(&name))
            .is_ok_and(|it| !matches!(it.address, Address::Memory(_)))
    };
    let found =
        targets.iter().filter(has_servers).filter_map(|target| routes.of(&target.path).ok());
    let cells: BTreeMap<_, _> = found.map(|route| (route.rebase.from(), route)).collect();
    let probes: Vec<_> = cells.values().map(|route| probe_quotas(&*route.conn)).collect();
    let results: Vec<_> = stream::iter(probes).buffered(MAX_CONCURRENT_PATHS).collect().await;
    for (result, problem) in [
        (Some(false), "the quota is not enforced"),
        (None, "it is unknown whether the quota is enforced"),
    ] {
        let mut those = cells.keys().zip(&results).filter(|(_, it)| **it == result);
        if let Some((first, _)) = those.next() {
            let place = match those.count() {
                _ if first.is_root() => String::new(),
                0 => format!(" in {}", display_name(first)),
                more => format!(" in {} and {more} more", display_name(first)),
            };
            print_message(format!(
                "warning: {problem}{place}; servers reject writes only from ZooKeeper 3.7 on, with enforceQuota=true"
            ));
        }
    }
}

/// Plans the edits on `routes` for one command.
struct QuotaChange<'a> {
    /// The connection to the cells.
    nodes: &'a dyn Conn,
    routes: &'a Routes,
    /// All paths of the command.
    named: HashSet<&'a ZkPath>,
    /// `None` removes quotas.
    limits: Option<&'a LimitArgs>,
}

impl QuotaChange<'_> {
    async fn plan(&self, target: &NodeTarget) -> Result<Vec<Edit>, Error> {
        let edits = match self.limits {
            Some(limits) => self.set(&target.path, limits).await,
            None => self.remove(&target.path).await,
        };
        match edits {
            Err(err) if target.missing.ignores(&err) => Ok(Vec::new()),
            edits => edits.map_err(|err| err.at(&target.path)),
        }
    }

    async fn set(&self, path: &ZkPath, change: &LimitArgs) -> Result<Vec<Edit>, Error> {
        let refused = |why: &str| Err(Error::from(ErrorKind::BadArguments).with_detail(why));
        let route = self.routes.of(path)?;
        check_exists(self.nodes, path).await?;
        let directory = route.rebase.apply(path).ok_or(ErrorKind::BadPath)?;
        let is_reserved =
            directory.components().any(|name| [LIMITS_NODE, STATS_NODE].contains(&name));
        // The first two names are `/zookeeper/quota`.
        let is_root_or_internal = matches!(directory.components().nth(2), None | Some("zookeeper"));
        if is_reserved || is_root_or_internal {
            return refused("ZooKeeper allows no quota on its root or its internal nodes");
        }
        let limits = path.child(LIMITS_NODE);
        if let Some(old) = self.routes.get_opt(&limits).await? {
            let data = changed_limits(&old.data, change).into();
            return Ok(vec![Edit::Set { before: Entry::new(limits, old.data, old.stat), data }]);
        }
        check_not_nested(route, path).await?;
        if std::iter::successors(path.parent(), ZkPath::parent).any(|it| self.named.contains(&it)) {
            return refused("quotas cannot be nested, and the command also names a node above it");
        }
        let options = CreateOptions::default();
        let data = changed_limits(b"", change).into();
        let mut edits = plan_create(self.routes, &limits, data, &options).await?;
        edits.push(Edit::create(path.child(STATS_NODE), "count=0,bytes=0".into(), options));
        Ok(edits)
    }

    async fn remove(&self, path: &ZkPath) -> Result<Vec<Edit>, Error> {
        let mut edits = Vec::new();
        for name in [STATS_NODE, LIMITS_NODE] {
            let node = if_exists(read_with_acl(self.routes, &path.child(name)).await)?;
            edits.extend(node.map(Edit::Delete));
        }
        if edits.is_empty() {
            let why =
                "it has no quota of its own; zk quota get lists the quotas above and below it";
            return Err(Error::from(ErrorKind::NoNode).with_detail(why));
        }
        // The directories that become empty go, too.
        let top = self.routes.of(path)?.rebase.from();
        let mut deleted_children = edits.len();
        for path in
            std::iter::successors(Some(path.clone()), ZkPath::parent).take_while(|it| it != top)
        {
            let directory = read_with_acl(self.routes, &path).await?;
            if directory.stat.num_children.unsigned_abs() as usize > deleted_children {
                break;
            }
            edits.push(Edit::Delete(directory));
            deleted_children = 1;
        }
        Ok(edits)
    }
}
