//! `zk who`: shows the holders and waiters of locks and elections, and the members of barriers.

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::recipes::{
    BarrierParty, BarrierState, Contender, Layout, LockMode, Owner, SemaphoreState,
};
use zkcells::vitess::TopoOwner;
use zkcells::{ScopedConn, ZkPath};
use zkcells_change::plans::one_line;
use zkcells_data::inspect::item::{Item, session};
use zkcells_data::inspect::recipes::member_id;
use zkcells_data::inspect::who::{
    self, ContenderList, Finding, Foreign, Holder, WhoReport, WorkQueue, state_of,
};

use crate::context::Context;
use crate::exit::Stop;
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::describe::{counted, owner_columns, owner_text, printable, short_text, since};
use crate::term::names::{display_name, shell_quoted};
use crate::term::output::{Output, print_message, table_with_header};
use crate::term::progress::Progress;

/// How many paths are read at the same time. A session's queue has room for the lists of so many searches.
const MAX_CONCURRENT_READS: usize = 64;

/// The arguments of `zk who`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
PATH may be a lock, semaphore, election or barrier, also from another library:
  locks        Vitess, Curator, Kazoo, zksync
  elections    the same, Spark, Flink, Zuul and Tooz
  groups       this library's and Kazoo's Party; Curator's show as ephemeral nodes
  semaphores   Curator, Kazoo

The whole subtree is searched, and each lock, election and barrier is listed. If
PATH itself is none of the above, other ephemeral nodes are listed too, such as
Kafka's controller and brokers; zk cat decodes their data. Locks that are persistent
nodes, as in Salt and Hive, are not recognized. A closed barrier of Kazoo or Curator
is an empty node, so it looks like a free lock.
Unreadable subtrees are reported on stderr, and the exit code is 3.

Holders come first, then waiters in queue order. Columns: state, host, process,
creation time (by the server's clock), fencing token, library, node, and the
client's info, if any client has published some. If the host is unknown, its
column shows the node's data or session instead. For a lock of current Vitess
versions, the info is the action.

A semaphore's limit is shown as \"at most\" the stored limit if clients may use a lower
one of their own; see --permits in zk lock --help.

For a barrier, the first line shows its state, and its members follow. For a work
queue, it shows the number of items, and up to 1,000 claims follow. The claims of a
Curator queue are ephemeral nodes in its lock path.

`no session` marks a node that is not ephemeral: it outlives its client, and
blocks the waiters behind it until it is deleted.

Example:
  zk who '/zk/*/jobs'")]
pub(crate) struct WhoArgs {
    /// Inspect only PATH itself, not its subtree
    #[arg(short)]
    directory: bool,
    /// Accepted as in other subcommands; the subtree is searched by default
    #[arg(short = 'r', short_alias = 'R', hide = true, conflicts_with = "directory")]
    _recursive: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: WhoArgs) -> Result<(), Stop> {
    let targets = target::resolve(context, &args.nodes).await;
    let several = targets.len() > 1;
    let conn = ScopedConn::new(context.conn.clone()).with_bulk_reads();
    let is_shallow = args.directory;
    let progress = Progress::new("nodes searched");
    let searches = targets.into_iter().map(|target| {
        let progress = progress.clone();
        let conn = conn.clone();
        async move {
            let report = if is_shallow {
                WhoReport::at(&conn, &target.path).await
            } else {
                WhoReport::below(&conn, &target.path, usize::MAX, |count| progress.add(count)).await
            };
            (target, report)
        }
    });
    let searches: Vec<_> = searches.collect();
    let mut all = stream::iter(searches).buffered(MAX_CONCURRENT_READS);
    while let Some((target, report)) = all.next().await {
        let Some(WhoReport { places, failed }) = context.check(target.missing, report) else {
            continue;
        };
        let has_headings = several || places.iter().any(|(path, _)| *path != target.path);
        for (path, found) in &places {
            if has_headings {
                context.out.block()?;
                context.out.line(format_args!("{}:", display_name(path)))?;
            }
            found.show(path, &mut context.out)?;
        }
        for err in failed {
            context.report_partial(err);
        }
    }
    Ok(())
}

/// Prints what was found at a path.
trait Show {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop>;
}

impl Show for Finding {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        match self {
            Finding::Queue(queue) => queue.show(path, out),
            Finding::Shards(workers) => {
                let workers = workers.len();
                out.item(|| Item::new(path).with("kind", "shards").with("workers", workers))?;
                let workers = counted(workers, "worker");
                out.line(format_args!(
                    "a shard lock with {workers}; see zk shards {}",
                    shell_quoted(display_name(path))
                ))
            }
            Finding::Barrier(barrier) => barrier.show(path, out),
            Finding::Semaphore(semaphore) => semaphore.show(path, out),
            Finding::Work(queue) => queue.show(path, out),
            Finding::Other(foreign) => foreign.show(path, out),
        }
    }
}

impl Show for ContenderList {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        for contender in &self.contenders {
            out.item(|| self.item(path, contender))?;
        }
        if self.is_election {
            out.line("an election with these candidates")?;
        }
        let rows: Vec<_> =
            self.contenders.iter().map(|one| (row(self, one), info_of(one))).collect();
        let header = ["STATE", "HOST", "PID", "SINCE", "TOKEN", "LIBRARY", "NODE"];
        table_with_info(out, &header, rows)?;
        if self.is_election && self.contenders.iter().any(|one| one.holds && one.data.is_empty()) {
            out.line(
                "the leader is not recorded here; ask the candidates which one is the leader",
            )?;
        }
        if let Some(warning) = &self.warning {
            out.flush()?;
            print_message(format_args!("{}: warning: {warning}", display_name(path)));
        }
        Ok(())
    }
}

fn row(list: &ContenderList, contender: &Contender) -> Vec<String> {
    let state = match (contender.holds, list.is_election) {
        (true, true) => "leads",
        (true, false) => "holds",
        (false, _) => "waits",
    };
    let mode = if contender.mode == LockMode::Shared { " shared" } else { "" };
    let is_ephemeral = contender.stat.is_ephemeral();
    let [mut host, pid] = owner_columns(contender.owner.as_ref());
    if let Some(vitess) = TopoOwner::parse(&contender.data) {
        host = short_text(&vitess.hostname);
    } else if contender.owner.is_none() {
        host = if contender.data.is_empty() && is_ephemeral {
            format!("session {}", session(&contender.stat))
        } else {
            short_text(&String::from_utf8_lossy(&contender.data))
        };
    }
    let mut row = vec![
        format!("{state}{mode}"),
        host,
        pid,
        since(&contender.stat),
        if contender.holds { contender.token.to_string() } else { "-".into() },
        contender.layout.map_or("unknown", |names| names.name()).to_owned(),
        display_name(contender.path.name()),
    ];
    // A persistent contender, such as one created by hand, blocks the queue until it is deleted.
    row.extend((!is_ephemeral).then(|| "no session".to_owned()));
    row
}

/// Returns the info that `contender` has published. For Vitess, that is its action.
fn info_of(contender: &Contender) -> Option<String> {
    match &contender.owner {
        Some(owner) => owner.info.clone(),
        None => TopoOwner::parse(&contender.data).map(|owner| owner.action),
    }
}

impl Show for SemaphoreState {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        out.item(|| who::semaphore_item(path, self))?;
        let limit = match self.limit {
            None => "unknown".into(),
            Some(limit) if self.overrides => format!("{limit} for all clients"),
            Some(limit) if self.layout == Layout::Native => format!("at most {limit}"),
            Some(limit) => limit.to_string(),
        };
        let layout = self.layout;
        let held = self.held();
        let waiting = self.waiting();
        out.line(format_args!(
            "a semaphore with the {layout} layout, limit {limit}: {held} held, {waiting} waiting"
        ))?;
        let rows = self.contenders.iter().map(|one| {
            let owner = Owner::parse(&one.node.data);
            let [mut host, pid] = owner_columns(owner.as_ref());
            if owner.is_none() && !one.node.data.is_empty() {
                host = short_text(&String::from_utf8_lossy(&one.node.data));
            }
            let state = if one.holds { "holds" } else { "waits" };
            let since = since(&one.node.stat);
            let name = display_name(one.path.name());
            let info = owner.and_then(|owner| owner.info);
            (vec![state.to_owned(), one.permits.to_string(), host, pid, since, name], info)
        });
        let header = ["STATE", "PERMITS", "HOST", "PID", "SINCE", "NODE"];
        table_with_info(out, &header, rows.collect())
    }
}

/// Prints `rows`, with the column `INFO` if one of them has any info.
fn table_with_info(
    out: &mut Output,
    header: &[&str],
    rows: Vec<(Vec<String>, Option<String>)>,
) -> Result<(), Stop> {
    let (mut rows, infos): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    if infos.iter().all(Option::is_none) {
        return table_with_header(out, header, &rows);
    }
    for (row, info) in rows.iter_mut().zip(infos) {
        row.insert(header.len(), info.map_or("-".into(), |info| one_line(&info)));
    }
    table_with_header(out, &[header, &["INFO"]].concat(), &rows)
}

impl Show for BarrierState {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        out.item(|| who::barrier_item(path, self))?;
        out.line(headline(self))?;
        let expected =
            if let BarrierState::Double { parties, .. } = self { *parties } else { None };
        let rows: Vec<_> = self.members().iter().map(|one| party_row(one, expected)).collect();
        table_with_header(out, &["STATE", "HOST", "PID", "SINCE", "ID"], &rows)
    }
}

fn headline(barrier: &BarrierState) -> String {
    let mut waiting = format!("{} waiting", barrier.waiting());
    if let Some(missing) = barrier.missing() {
        waiting.push_str(&format!(", {missing} missing"));
    }
    match barrier {
        BarrierState::Closed { owner, stat, .. } => {
            let host = short_text(&owner.hostname);
            let since = since(stat);
            let until = if stat.is_ephemeral() {
                format!("; it opens when session {} closes or expires", session(stat))
            } else {
                String::new()
            };
            format!("a closed barrier, by {host} pid {} since {since}{until}", owner.pid)
        }
        BarrierState::Double { parties, ready, members, .. } => {
            let parties = parties.map(|parties| parties.to_string());
            let parties = parties.unwrap_or_else(|| "an unknown number".into());
            let state = match ready {
                Some(ready) => {
                    let inside = members.iter().filter(|one| one.inside).count();
                    format!("opened {}, {inside} inside", since(ready))
                }
                None => waiting,
            };
            format!("a double barrier for {parties}: {state}")
        }
        BarrierState::Cyclic { generation, parties, tolerates_failures, broken, .. } => {
            let dead = if *tolerates_failures { " (dead ones count)" } else { "" };
            let state = match broken {
                Some(why) => format!("broken, {}", printable(why)),
                None => waiting,
            };
            format!("a cyclic barrier for {parties}{dead}, generation {generation}: {state}")
        }
        _ => format!("a barrier: {waiting}"),
    }
}

/// Returns the columns. `expected` is the number of parties of the barrier.
fn party_row(one: &BarrierParty, expected: Option<usize>) -> Vec<String> {
    let [host, pid] = owner_columns(one.owner.as_ref());
    let since = one.stat.as_ref().map_or_else(|| "-".into(), since);
    let mut row = vec![state_of(one).to_owned(), host, pid, since, display_name(&one.id)];
    let differs = one.parties.filter(|parties| Some(*parties) != expected);
    row.extend(differs.map(|parties| format!("expects {parties}")));
    row
}

fn show_group(members: &[Holder], out: &mut Output) -> Result<(), Stop> {
    out.line(format_args!("a group with {}", counted(members.len(), "member")))?;
    let row = |Holder { path, node, who }: &Holder| {
        let id = member_id(path, &node.data);
        // The id of a Kazoo member is its data, which is not printed twice.
        let data = who.as_deref().filter(|_| id == path.name()).unwrap_or("-");
        vec![printable(&id), since(&node.stat), session(&node.stat), data.to_owned()]
    };
    let rows: Vec<_> = members.iter().map(row).collect();
    table_with_header(out, &["ID", "SINCE", "SESSION", "DATA"], &rows)
}

impl Show for WorkQueue {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        out.item(|| self.item(path))?;
        let mut counts = counted(self.items, "item");
        if let (Some(claimed), Some(set_aside)) = (self.claimed, self.set_aside) {
            counts += &format!(", {claimed} claimed, {set_aside} set aside");
        }
        out.line(format_args!("a work queue ({}): {counts}", self.layout))?;
        let row = |Holder { path, node, who }: &Holder| {
            let owner = Owner::parse(&node.data);
            let [mut host, pid] = owner_columns(owner.as_ref());
            if let (None, Some(who)) = (owner, who) {
                host = short_text(who);
            }
            vec!["holds".into(), host, pid, since(&node.stat), display_name(path.name())]
        };
        let rows: Vec<_> = self.claims.iter().map(row).collect();
        table_with_header(out, &["STATE", "HOST", "PID", "SINCE", "ITEM"], &rows)
    }
}

impl Show for Foreign {
    fn show(&self, top: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        for item in self.items(top) {
            out.item(|| item)?;
        }
        let relation = match self {
            Foreign::Held(_) => "held by",
            Foreign::Members(members) => {
                out.line(counted(members.len(), "ephemeral node"))?;
                "owned by"
            }
            Foreign::Group(members) => return show_group(members, out),
            Foreign::Free(text) => return out.line(text),
            Foreign::Unknown(text) => return out.line(text),
        };
        for Holder { path, node, who } in self.nodes() {
            let name = display_name(path.name());
            let since = since(&node.stat);
            let session = session(&node.stat);
            let owner = owner_text(Owner::parse(&node.data).as_ref(), &[]);
            out.line(match owner.as_ref().or(who.as_ref()) {
                Some(who) => {
                    format!("{name}: {relation} {who} since {since}, in session {session}")
                }
                None => format!("{name}: {relation} session {session} since {since}"),
            })?;
        }
        Ok(())
    }
}
