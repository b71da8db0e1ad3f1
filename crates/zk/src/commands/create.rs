//! `zk create`: creates one node in any mode.

use zkcells::tree::{self, Entry};
use zkcells::{ConnExt as _, ErrorKind, Mode};
use zkcells_change::rollout::Edit;
use zkcells_data::inspect::item::Item;

use crate::change::journal::Recorder;
use crate::change::targets::{self, LastName, Matches, Parents};
use crate::change::{PlanArgs, Planner};
use crate::context::Context;
use crate::exit::{LOST, Stop, lost_error};
use crate::input::endpoint::Endpoint;
use crate::input::new_node::NewNode;
use crate::term::names::{display_name, with_parent_hint};
use crate::term::output::print_message;

/// The arguments of `zk create`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
zk prints the path of the new node. With wildcards in its parents, zk shows a plan and asks.

Examples:
  zk create -p /zk/nyc/app/config on
  zk create -s /zk/nyc/app/jobs/job- --file job.json
  zk create -e /zk/nyc/app/maintenance &
  zk create --ttl 1h --acl auth::cdrwa /zk/nyc/app/token -")]
pub(crate) struct CreateArgs {
    /// Create missing parents
    #[arg(short)]
    parents: bool,
    /// Create an ephemeral node, and keep running: the node is deleted when zk exits
    #[arg(short, long, conflicts_with_all = ["container", "ttl"])]
    pub(super) ephemeral: bool,
    #[command(flatten)]
    node: NewNode,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(super) async fn run(context: &mut Context, args: CreateArgs) -> Result<(), Stop> {
    let CreateArgs { parents, ephemeral, node, plan } = args;
    let path = node.path()?;
    let mut options = node.options()?;
    if ephemeral {
        options.mode = if node.sequential { Mode::EphemeralSequential } else { Mode::Ephemeral };
    }
    let data = match node.data.value.as_deref() {
        Some("-") => Endpoint::Stream.read(context.max_node_size()).await?,
        _ => node.data.read(context.max_node_size()).await?,
    };
    let conn = context.conn.clone();
    let matches = targets::expand(context, &*conn, &node.path, LastName::IsNew).await?;
    if let Some(matches) = matches.or_else(|| plan.needs_plan().then(|| Matches::of(path.clone())))
    {
        let mut planner = Planner::new(conn.clone(), &plan, &node.path);
        let paths = matches.into_paths(&mut planner);
        let read = |path| {
            targets::plan_new(&*conn, path, data.clone(), &options, Parents::created_if(parents))
        };
        planner.add_all(paths.iter().map(|path| (path.to_string(), read(path))).collect()).await;
        return planner.run(context).await.map(drop);
    }
    let new_data = data.clone();
    let created = if parents {
        tree::create_all(&*context.conn, &path, data, options).await
    } else {
        context.conn.create(&path, data, options).await
    };
    let (path, stat) = created.map_err(|err| match err.kind() {
        ErrorKind::NodeExists if node.sequential => err.with_detail(
            "the next sequence number is taken, as it is after 2^31 creates; \
             delete that node, or create the parent again",
        ),
        ErrorKind::NodeExists => err.with_detail("zk set changes its data"),
        _ => with_parent_hint(err, &path),
    })?;
    if !ephemeral {
        let edit = Edit::Create(Entry::new(path.clone(), new_data, stat));
        Recorder::new(context, &conn, &plan, &node.path).add_confirmed(context, edit, &stat);
    }
    let lease = if ephemeral { Some(context.conn.lease_seen(&path, &stat).await?) } else { None };
    context.out.item(|| Item::new(&path).with("stat", stat))?;
    context.out.line(display_name(&path))?;
    if let Some(lease) = lease {
        context.out.flush()?;
        if context.out.is_terminal() {
            print_message("create: the node exists until this process exits; press Ctrl-C");
        }
        let loss = lease.lost().await;
        context.print(lost_error(&path, loss, "the node is no longer held"));
        context.exit_with(LOST);
    }
    Ok(())
}
