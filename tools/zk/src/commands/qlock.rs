//! `zk qlock`: waits until a node is first in its queue.

use std::time::Duration;

use zkcells::recipes::QueueLock;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::target;
use crate::term::names::display_name;

/// The arguments of `zk qlock`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The nodes of a queue take turns in name order. zk only waits and exits; it does not
create or delete the node. A turn ends when its node is deleted.

The queue's parent node records whose turn it is, so a node that is added later
waits even if its name sorts first. Vitess clients go by name order alone.
zk refuses a parent whose data is anything else, or that zk lock is using.

Exit codes: 0 it is the node's turn; 5 its turn did not come within --timeout.

Example:
  zk qlock \"$(zk create -s /zk/nyc/app/actions/)\"")]
pub(crate) struct QlockArgs {
    /// How long to wait; 0s checks once [default: 0s]
    #[arg(long, alias = "lock-wait-timeout", value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    timeout: Option<Duration>,
    /// An existing node of the queue, without wildcards
    path: String,
}

pub(super) async fn run(context: &mut Context, args: QlockArgs) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let queue = QueueLock::new(context.conn.clone(), &path);
    queue.turn().within(args.timeout.unwrap_or_default()).await?;
    context.out.line(format_args!("qlock: locked {}", display_name(&path)))
}
