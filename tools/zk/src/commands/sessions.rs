//! `zk sessions`: groups ephemeral nodes by session.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use zkcells::ZkPath;
use zkcells_data::inspect::item::{Item, session};

use crate::context::Context;
use crate::exit::Stop;
use crate::input::search::{SubtreeSearch, Visit, Wanted};
use crate::input::target::PathArgs;
use crate::term::describe::time;
use crate::term::names::display_name;
use crate::term::output::Colour;

/// The arguments of `zk sessions`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: session, number of ephemeral nodes, creation time of the oldest node, first
path. The session with the most nodes comes first. Sessions without nodes below PATH
are not listed. Unreadable subtrees are reported on stderr, and the exit code is 3.

Examples:
  zk sessions /zk
  zk sessions -l /zk/nyc/app")]
pub(crate) struct SessionsArgs {
    /// Print a line for each node, with its own creation time
    #[arg(short)]
    long: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: SessionsArgs) -> Result<(), Stop> {
    let cell_depth = context.namespace().cell_depth();
    let conn = context.conn.clone();
    let mut search = SubtreeSearch::start(context, &*conn, &args.nodes, None, Wanted::Stat).await;
    // The creation times of nodes, by cell and session. Two cells may use the same session id.
    let mut sessions: HashMap<(String, String), BTreeMap<ZkPath, i64>> = HashMap::new();
    while let Some(Visit { path, entry, .. }) = search.next(context).await? {
        if let Some(entry) = entry.filter(|entry| entry.stat.is_ephemeral()) {
            let key = (path.components().take(cell_depth).collect(), session(&entry.stat));
            sessions.entry(key).or_default().insert(path, entry.stat.ctime);
        }
    }
    drop(search);
    let mut sessions: Vec<_> = sessions.into_iter().collect();
    sessions.sort_by_key(|(_, nodes)| (Reverse(nodes.len()), nodes.keys().next().cloned()));
    let out = &mut context.out;
    for ((_, id), nodes) in sessions {
        let count = nodes.len();
        let oldest = nodes.values().copied().min().unwrap_or_default();
        out.item(|| {
            let paths: Vec<&str> = nodes.keys().map(ZkPath::as_str).collect();
            Item::default().with("session", &id).with("ctime", oldest).with("paths", paths)
        })?;
        out.header_once(format_args!("{:18} {:>6}  {:19}  PATH", "SESSION", "NODES", "CREATED"))?;
        let id = out.paint(Colour::Yellow, format!("{id:18}"));
        for (path, created) in nodes.into_iter().take(if args.long { count } else { 1 }) {
            let since = time(if args.long { created } else { oldest }, "%F %T");
            out.line(format_args!("{id} {count:>6}  {since}  {}", display_name(path)))?;
        }
    }
    Ok(())
}
