//! `zk barrier`: closes or opens a barrier, or waits until it is open.

use std::time::Duration;

use zkcells::{ErrorKind, recipes};
use zkcells_data::inspect::item::Item;

use crate::change::NewAclArgs;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::with_timeout;
use crate::input::target;

/// The arguments of `zk barrier`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A barrier is closed while its node exists. It stays closed after zk exits.
The ACL of the node's parent decides who may close or open it. `unset` refuses to
delete a node whose data is not a barrier's.

Exit codes of `wait`: 0 the barrier is open; 5 it was not open within --timeout;
1 no server responded, or another error.")]
pub(crate) struct BarrierArgs {
    #[command(subcommand)]
    action: BarrierCommand,
}

/// The subcommands of `zk barrier`.
#[derive(Debug, clap::Subcommand)]
enum BarrierCommand {
    /// Close the barrier; fails if it is already closed
    #[command(after_help = "\
Example:
  zk barrier set /zk/global/deploy/frozen")]
    Set {
        #[command(flatten)]
        node: BarrierPath,
        #[command(flatten)]
        new_acl: NewAclArgs,
    },
    /// Open the barrier; fails if it is already open
    #[command(after_help = "\
Example:
  zk barrier unset /zk/global/deploy/frozen")]
    Unset(BarrierPath),
    /// Wait until the barrier is open, or was open for a moment
    #[command(after_help = "\
Example:
  zk barrier wait --timeout 10m /zk/global/deploy/frozen")]
    Wait {
        #[command(flatten)]
        node: BarrierPath,
        /// How long to wait; 0s checks once [default: no limit]
        #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
        timeout: Option<Duration>,
    },
}

#[derive(Debug, clap::Args)]
struct BarrierPath {
    /// The barrier node, without wildcards
    #[arg(value_name = "PATH")]
    path: String,
}

impl BarrierArgs {
    /// Whether `--timeout` limits the wait for the barrier.
    pub(super) fn waits(&self) -> bool {
        matches!(self.action, BarrierCommand::Wait { .. })
    }
}

pub(super) async fn run(context: &mut Context, args: BarrierArgs) -> Result<(), Stop> {
    let (name, node) = match &args.action {
        BarrierCommand::Set { node, .. } => ("barrier set", node),
        BarrierCommand::Unset(node) => ("barrier unset", node),
        BarrierCommand::Wait { node, .. } => ("barrier wait", node),
    };
    context.named(name);
    // The other recipes delete only nodes of their own.
    if let (BarrierCommand::Unset(_), [slash, ..]) =
        (&args.action, &context.arguments.final_slashes(false)[..])
    {
        return Err(slash.error().into());
    }
    let path = target::literal(&node.path)?;
    let conn = match (&args.action, path.parent()) {
        (BarrierCommand::Set { new_acl, .. }, Some(dir)) => {
            new_acl.conn_below(context, &dir).await?
        }
        _ => context.conn.clone(),
    };
    let barrier = recipes::Barrier::new(conn, &path);
    let done = match &args.action {
        BarrierCommand::Set { .. } => barrier.set().await,
        BarrierCommand::Unset(_) => barrier.unset().await,
        BarrierCommand::Wait { timeout, .. } => with_timeout(barrier.wait(), *timeout).await,
    };
    done.map_err(|err| match (&args.action, err.kind()) {
        (BarrierCommand::Set { .. }, ErrorKind::NodeExists) => {
            err.with_detail("it is already closed")
        }
        (BarrierCommand::Unset(_), ErrorKind::NoNode) => err.with_detail("it is already open"),
        _ => err,
    })?;
    context.out.item(|| Item::new(&path))
}
