//! `zk who`: shows the holders and waiters of locks and elections, and the members of barriers.

mod barriers;
mod foreign;

use futures::stream::{self, StreamExt as _};

use crate::conn::Conn;
use crate::inspect::item::{Item, session};
use crate::inspect::who::{Found, Queue, Report, find};
use crate::model::ZkPath;
use crate::recipes::{Contender, LockMode, Owner};

use crate::cli::args::Nodes;
use crate::cli::context::Context;
use crate::cli::input::target;
use crate::cli::term::describe::{counted, owner_columns, short_text, since};
use crate::cli::term::names::display_name;
use crate::cli::term::output::{Output, Stop, print_message, table_with_header};

/// How many paths are read at the same time.
const MAX_CONCURRENT_READS: usize = 128;

/// The arguments of `zk who`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
PATH may be a lock, an election or a barrier, also one of another library:
  locks        Vitess, Curator, Kazoo, zksync
  elections    these libraries, Spark, Flink, Zuul and Tooz
  leaders      the top node of Kafka, HBase, Solr or Mesos; a cluster of Patroni,
               HDFS, YARN or Helix; a collection of Solr; a table of ClickHouse;
               the jobs of TaskFlow

The whole subtree is read, and each lock, election and barrier in use is listed.
If PATH itself is none of the above, other ephemeral nodes are listed too, such
as the brokers of Kafka. Locks that consist of persistent nodes, as in Salt, are
not recognized. Unreadable subtrees are named on stderr, and the exit code is 3.

Holders come first, then waiters in the order of their turns. Columns: state,
host, process, creation time (clock of the server), fencing token, library,
node. If the host is unknown, its column shows the node's data or session.

For a barrier, the first line shows its state, and its members follow.

`no session` marks a node that is not ephemeral: it outlives its client, and
blocks the waiters behind it until it is deleted.")]
pub(crate) struct Who {
    /// Look only at PATH itself, and do not search its subtree
    #[arg(short)]
    directory: bool,
    /// Accepted as in other subcommands; the subtree is searched by default
    #[arg(short = 'r', short_alias = 'R', hide = true, conflicts_with = "directory")]
    _recursive: bool,
    #[command(flatten)]
    nodes: Nodes,
}

pub(crate) async fn run(context: &mut Context, args: Who) -> Result<(), Stop> {
    let targets = target::resolve(context, &args.nodes).await;
    let several = targets.len() > 1;
    let (conn, is_shallow) = (context.conn.clone(), args.directory);
    let searches = targets.into_iter().map(|target| {
        let conn = conn.clone();
        async move {
            let report = if is_shallow {
                Report::at(&*conn, &target.path).await
            } else {
                Report::below(&*conn, &target.path, usize::MAX).await
            };
            (target, report)
        }
    });
    let searches: Vec<_> = searches.collect();
    let mut all = stream::iter(searches).buffered(MAX_CONCURRENT_READS);
    while let Some((target, report)) = all.next().await {
        let Some(Report { places, failed }) = context.check(target.missing, report) else {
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
            context.print(err);
            context.count_unavailable();
        }
    }
    Ok(())
}

impl Found {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        match self {
            Found::Queue(queue) => queue.show(path, out),
            Found::Shards(workers) => {
                let workers = workers.len();
                out.item(|| Item::new(path).with("kind", "shards").with("workers", workers))?;
                let workers = counted(workers, "worker");
                out.line(format_args!(
                    "a shard lock with {workers}; see zk shards {}",
                    display_name(path)
                ))
            }
            Found::Barrier(barrier) => barrier.show(path, out),
            Found::Other(foreign) => foreign.show(path, out),
        }
    }
}

impl Queue {
    fn show(&self, path: &ZkPath, out: &mut Output) -> Result<(), Stop> {
        for contender in &self.contenders {
            out.item(|| self.item(path, contender))?;
        }
        if self.is_election {
            out.line("an election with these candidates")?;
        }
        let rows: Vec<_> = self.contenders.iter().map(|contender| self.row(contender)).collect();
        let header = ["STATE", "HOST", "PID", "SINCE", "TOKEN", "LIBRARY", "NODE"];
        table_with_header(out, &header, &rows)?;
        for one in self.contenders.iter().filter(|one| one.data.is_empty()) {
            let session = session(&one.stat);
            match self.process(one) {
                Some(process) => out.line(format_args!("session {session} is {process}"))?,
                None if one.holds && self.is_election => {
                    out.line(
                        "the leader has left no name here; ask the candidates which one leads",
                    )?;
                }
                None => {}
            }
        }
        if let Some(warning) = &self.warning {
            out.flush()?;
            print_message(format_args!("{}: warning: {warning}", display_name(path)));
        }
        Ok(())
    }

    fn row(&self, contender: &Contender) -> Vec<String> {
        let state = match (contender.holds, self.is_election) {
            (true, true) => "leads",
            (true, false) => "holds",
            (false, _) => "waits",
        };
        let mode = if contender.mode == LockMode::Shared { " shared" } else { "" };
        let is_ephemeral = contender.stat.is_ephemeral();
        let [mut host, pid] = owner_columns(contender.owner.as_ref());
        if contender.owner.is_none() {
            host = match contender.data.is_empty() && is_ephemeral {
                true => format!("session {}", session(&contender.stat)),
                false => short_text(&String::from_utf8_lossy(&contender.data)),
            };
        }
        let mut row = vec![
            format!("{state}{mode}"),
            host,
            pid,
            since(&contender.stat),
            if contender.holds { contender.token.to_string() } else { "-".into() },
            contender.names.name().to_owned(),
            display_name(contender.path.name()),
        ];
        // A persistent contender, such as one created by hand, blocks the queue until it is deleted.
        row.extend((!is_ephemeral).then(|| "no session".to_owned()));
        row
    }
}

/// Describes the holder of the lock at `path` in one line. `None` if there is none, or it is unknown.
pub(crate) async fn holder(conn: &dyn Conn, path: &ZkPath) -> Option<String> {
    let Ok(Found::Queue(queue)) = find(conn, path).await else { return None };
    let first = queue.contenders.iter().find(|contender| contender.holds)?;
    let waiting = queue.contenders.iter().filter(|contender| !contender.holds).count();
    let who = owner_text(first.owner.as_ref(), &first.data);
    let who = who.unwrap_or_else(|| format!("session {}", session(&first.stat)));
    Some(format!("held by {who} since {}, {waiting} waiting", since(&first.stat)))
}

/// Describes the owner of a node in one line: host and process, or the node's data.
fn owner_text(owner: Option<&Owner>, data: &[u8]) -> Option<String> {
    match owner {
        Some(owner) => Some(format!("{} pid {}", short_text(&owner.hostname), owner.pid)),
        None => Some(short_text(&String::from_utf8_lossy(data))).filter(|text| text != "-"),
    }
}
