//! `zk quota`: shows and changes subtree quotas.
//!
//! Quotas are stored below `/zookeeper/quota`, outside every chroot. `zkcells_wire::quota` describes their nodes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use zkcells::conn::plumbing::Rebase;
use zkcells::unstable::{dialer, if_exists};
use zkcells::{
    CellName, Cells, Conn, ConnExt as _, Error, ErrorKind, Mode, Multi, Node, Read, Version,
    WithTimeout, ZkPath, tree,
};
use zkcells_change::journal::Ending;
use zkcells_data::inspect::item::Item;
use zkcells_wire::quota::{Fields, LIMITS_NODE, NO_LIMIT, STATS_NODE};

use crate::change::ConfirmArgs;
use crate::change::targets::spans_cells;
use crate::change::unplanned::{Unplanned, confirm_list};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::target::{self, NodeTarget};
use crate::term::names::{self, display_name};
use crate::term::output::table;

/// How many quotas are read at the same time.
const MAX_CONCURRENT_READS: usize = 64;

/// The subcommands of `zk quota`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
A quota limits the number of nodes in a subtree, and the size of their data. Quotas
cannot be nested. Servers reject writes only in ZooKeeper 3.7 and later, and only
with enforceQuota=true. A single transaction can exceed a limit. In-memory cells
count usage, but do not enforce limits.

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
        confirm: ConfirmArgs,
    },
    /// Remove quotas
    #[command(after_help = "\
Example:
  zk quota remove /zk/nyc/app")]
    Remove {
        #[command(flatten)]
        nodes: PathArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The limits to change.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct LimitArgs {
    /// The hard limit on the node count: a number, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| parse_limit(text, &[]))]
    nodes: Option<i64>,
    /// The hard limit on the data size: bytes, with K, M or G for powers of 1024, or none
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_limit(text, UNITS))]
    bytes: Option<i64>,
    /// The node count above which servers log a warning
    #[arg(long, value_name = "N", value_parser = |text: &str| parse_limit(text, &[]))]
    warn_nodes: Option<i64>,
    /// The data size above which servers log a warning
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_limit(text, UNITS))]
    warn_bytes: Option<i64>,
}

const UNITS: &[(char, i64)] = &[('K', 1 << 10), ('M', 1 << 20), ('G', 1 << 30)];

fn parse_limit(text: &str, units: &[(char, i64)]) -> Result<i64, &'static str> {
    let text = text.to_ascii_uppercase();
    let scaled = units.iter().find_map(|(unit, size)| Some((text.strip_suffix(*unit)?, *size)));
    let (digits, size) = scaled.unwrap_or((&text, 1));
    // ZooKeeper 3.6 reads counts as 32 bits.
    match digits.parse::<i32>() {
        Ok(number @ 0..) => Ok(i64::from(number) * size),
        _ if text == "NONE" => Ok(NO_LIMIT),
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
    let (nodes, change) = match &action {
        QuotaCommand::Get(nodes) => (nodes, None),
        QuotaCommand::Set { nodes, confirm, .. } => (nodes, Some(("quota set", *confirm))),
        QuotaCommand::Remove { nodes, confirm } => (nodes, Some(("quota remove", *confirm))),
    };
    let mut targets = target::resolve(context, nodes).await;
    if spans_cells(&nodes.paths, &targets) {
        targets = without_unavailable(context, targets).await;
    }
    let mut trees = HashMap::new();
    let mut confirmed = Ok(true);
    if let Some((name, args)) = change
        && (args.dry_run || spans_cells(&nodes.paths, &targets))
    {
        for target in std::mem::take(&mut targets) {
            let checked = check(context, &mut trees, &action, &target.path).await;
            if context.check(target.missing, checked.map_err(|err| err.at(&target.path))).is_some()
            {
                targets.push(target);
            }
        }
        confirmed = confirm_list(context, name, targets.iter().map(|it| &it.path), args).await;
    }
    if !matches!(confirmed, Ok(true)) {
        targets.clear();
    }
    let mut found = Vec::new();
    let is_change = change.is_some() && !targets.is_empty();
    let mut entry = is_change.then(|| Unplanned::begin(context, &nodes.paths.join(" ")));
    for target in targets {
        // A signal may come before the reply.
        let before = entry.as_mut().and_then(|entry| entry.ending.replace(Ending::Failed));
        let done = apply(context, &mut trees, &action, &target.path).await;
        if let Some(entry) = &mut entry {
            let has_written = done.as_ref().map_or_else(Error::may_have_applied, |_| true);
            entry.ending = if has_written { Some(Ending::Done) } else { before };
        }
        found.extend(context.check(target.missing, done.map_err(|err| err.at(&target.path))));
    }
    // A session that cannot be closed expires.
    futures::future::join_all(trees.values().map(|quotas| quotas.conn.close())).await;
    confirmed?;
    let mut found: Vec<Row> = found.into_iter().flatten().collect();
    found.dedup_by(|one, other| one.0 == other.0);
    let titles = COLUMNS.iter().chain(&["path"]).map(|title| title.replace('_', " "));
    let mut rows = vec![titles.collect()];
    for (path, numbers) in found {
        let fields = COLUMNS.iter().zip(numbers);
        context.out.item(|| fields.fold(Item::new(&path), |item, (name, n)| item.with(name, n)))?;
        let numbers = numbers.map(|number| number.map_or("-".into(), |number| number.to_string()));
        rows.push(numbers.into_iter().chain([display_name(&path)]).collect());
    }
    if matches!(action, QuotaCommand::Get(_)) && rows.len() > 1 {
        table(&mut context.out, &rows)?;
    }
    Ok(())
}

const COLUMNS: [&str; 6] = ["nodes", "warn_nodes", "max_nodes", "bytes", "warn_bytes", "max_bytes"];

/// A node with a quota, and its `COLUMNS`.
type Row = (ZkPath, [Option<i64>; 6]);

/// Returns the quotas of the cell of `path`, which stay open in `trees`, and the quota directory of `path`.
async fn locate<'a>(
    context: &Context,
    trees: &'a mut HashMap<CellName, QuotaTree>,
    path: &ZkPath,
) -> Result<(&'a QuotaTree, ZkPath), Error> {
    let name = if names::cell_depth() == 0 { CellName::local() } else { Cells::cell_of(path)? };
    let quotas = match trees.entry(name.clone()) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => new.insert(QuotaTree::open(context, &name).await?),
    };
    let quota_dir = quotas.to_quota_dir.apply(path).ok_or(ErrorKind::BadPath)?;
    Ok((quotas, quota_dir))
}

async fn check_exists(context: &Context, path: &ZkPath) -> Result<(), Error> {
    context.conn.exists(path).await?.map(drop).ok_or(ErrorKind::NoNode.into())
}

/// Fails if `apply` would refuse `action`. It writes nothing.
async fn check(
    context: &Context,
    trees: &mut HashMap<CellName, QuotaTree>,
    action: &QuotaCommand,
    path: &ZkPath,
) -> Result<(), Error> {
    let (quotas, quota_dir) = locate(context, trees, path).await?;
    match action {
        QuotaCommand::Get(_) => Ok(()),
        QuotaCommand::Set { .. } => {
            check_exists(context, path).await?;
            quotas.limits_to_replace(&quota_dir).await.map(drop)
        }
        QuotaCommand::Remove { .. } => quotas.removal(&quota_dir).await.map(drop),
    }
}

async fn apply(
    context: &Context,
    trees: &mut HashMap<CellName, QuotaTree>,
    action: &QuotaCommand,
    path: &ZkPath,
) -> Result<Vec<Row>, Error> {
    let (quotas, quota_dir) = locate(context, trees, path).await?;
    match action {
        QuotaCommand::Get(_) => {
            let quota_dirs = quotas.related(&quota_dir).await?;
            // A quota outlives its node.
            if quota_dirs.is_empty() && path != quotas.to_quota_dir.from() {
                check_exists(context, path).await?;
            }
            let rows: Vec<_> = quota_dirs.iter().map(|quota_dir| quotas.row(quota_dir)).collect();
            stream::iter(rows).buffered(MAX_CONCURRENT_READS).try_collect().await
        }
        QuotaCommand::Set { limits, .. } => {
            check_exists(context, path).await?;
            quotas.set(&quota_dir, limits).await?;
            Ok(vec![quotas.row(&quota_dir).await?])
        }
        QuotaCommand::Remove { .. } => {
            quotas.remove(&quota_dir).await.map(|()| vec![(path.clone(), [None; 6])])
        }
    }
}

/// Reports and drops the `targets` whose cells are down. It asks all at once, because quotas are handled in turn.
async fn without_unavailable(context: &mut Context, targets: Vec<NodeTarget>) -> Vec<NodeTarget> {
    let reads = targets.iter().map(|target| Read::Exists(target.path.clone())).collect();
    let replies = context.read_all(reads, |_| Some(())).await;
    let mut available = Vec::new();
    for (target, reply) in targets.into_iter().zip(replies) {
        match reply {
            Err(err) if err.is_unavailable() => context.report(err),
            _ => available.push(target),
        }
    }
    available
}

/// Access to the quotas of a cell, through a connection without a chroot.
struct QuotaTree {
    conn: WithTimeout<Arc<dyn Conn>>,
    /// Maps a path as typed to its quota directory: the parent of its limits node and its stats node.
    to_quota_dir: Rebase,
}

fn quota_root() -> ZkPath {
    ZkPath::root().child("zookeeper").child("quota")
}

impl QuotaTree {
    async fn open(context: &Context, name: &CellName) -> Result<Self, Error> {
        let cell = dialer::locate(context.cells.cell(name)?, context.timeout).await?;
        let (conn, top) = dialer::whole_ensemble(&cell, context.give_up_after)?;
        let typed = if names::cell_depth() == 0 { ZkPath::root() } else { Cells::path_of(name) };
        let quota_dir =
            top.components().fold(quota_root(), |quota_dir, name| quota_dir.child(name));
        Ok(QuotaTree {
            conn: WithTimeout::new(conn, context.timeout),
            to_quota_dir: Rebase::new(typed, quota_dir),
        })
    }

    /// Returns the node whose quota is in `quota_dir`. A quota above the cell maps to the top of the cell.
    fn node(&self, quota_dir: &ZkPath) -> ZkPath {
        self.to_quota_dir
            .inverse()
            .apply(quota_dir)
            .unwrap_or_else(|| self.to_quota_dir.from().clone())
    }

    /// Returns the directories of the quotas at, above and below `quota_dir`.
    async fn related(&self, quota_dir: &ZkPath) -> Result<Vec<ZkPath>, Error> {
        let nodes = if_exists(tree::walk(&self.conn, quota_root()).await)?.unwrap_or_default();
        let quota_dirs =
            nodes.iter().filter(|node| node.name() == LIMITS_NODE).filter_map(ZkPath::parent);
        Ok(quota_dirs.filter(|other| other.is_in(quota_dir) || quota_dir.is_in(other)).collect())
    }

    async fn row(&self, quota_dir: &ZkPath) -> Result<Row, Error> {
        let [limits, usage] =
            [LIMITS_NODE, STATS_NODE].map(|name| self.conn.get(quota_dir.child(name)));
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
        Ok((self.node(quota_dir), numbers))
    }

    /// Returns the limits node in `quota_dir`, if there is one. Fails if no quota is allowed there.
    async fn limits_to_replace(&self, quota_dir: &ZkPath) -> Result<Option<Node>, Error> {
        let refused = |why: &str| Err(Error::from(ErrorKind::BadArguments).with_detail(why));
        let is_reserved =
            quota_dir.components().any(|name| [LIMITS_NODE, STATS_NODE].contains(&name));
        if is_reserved || matches!(quota_dir.components().nth(2), None | Some("zookeeper")) {
            return refused("ZooKeeper allows no quota on its root or its internal nodes");
        }
        if let Some(old) = if_exists(self.conn.get(quota_dir.child(LIMITS_NODE)).await)? {
            return Ok(Some(old));
        }
        if let Some(other) = self.related(quota_dir).await?.first() {
            let other = display_name(self.node(other));
            return refused(&format!("quotas cannot be nested; remove the quota on {other} first"));
        }
        Ok(None)
    }

    async fn set(&self, quota_dir: &ZkPath, change: &LimitArgs) -> Result<(), Error> {
        let limits = quota_dir.child(LIMITS_NODE);
        if let Some(old) = self.limits_to_replace(quota_dir).await? {
            let new = changed_limits(&old.data, change);
            return self.conn.set(limits, new, Version::Exact(old.stat.version)).await.map(drop);
        }
        match tree::create_all(&self.conn, quota_dir, "", Mode::Persistent).await {
            Err(err) if err.kind() != ErrorKind::NodeExists => return Err(err),
            _ => {}
        }
        let multi = Multi::new()
            .create(limits, changed_limits(b"", change), Mode::Persistent)
            .create(quota_dir.child(STATS_NODE), "count=0,bytes=0", Mode::Persistent);
        self.conn.multi(multi).await.map(drop).map_err(|err| err.at_index(None))
    }

    /// Returns the transaction that deletes the quota in `quota_dir`. Fails if there is none.
    async fn removal(&self, quota_dir: &ZkPath) -> Result<Multi, Error> {
        let names = if_exists(self.conn.children(quota_dir).await)?.unwrap_or_default().into_iter();
        let own = names.filter(|name| [LIMITS_NODE, STATS_NODE].contains(&name.as_str()));
        let multi = own
            .fold(Multi::new(), |multi, name| multi.delete(quota_dir.child(&name), Version::Any));
        if multi.is_empty() {
            let why = "it has no quota of its own; zk quota get lists those above and below it";
            return Err(Error::from(ErrorKind::NoNode).with_detail(why));
        }
        Ok(multi)
    }

    async fn remove(&self, quota_dir: &ZkPath) -> Result<(), Error> {
        self.conn.multi(self.removal(quota_dir).await?).await.map_err(|err| err.at_index(None))?;
        let ancestors = std::iter::successors(Some(quota_dir.clone()), ZkPath::parent);
        for node in ancestors.take_while(|node| *node != quota_root()) {
            // Other quotas may need the node, and an empty one does no harm.
            if self.conn.delete(node, Version::Any).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
