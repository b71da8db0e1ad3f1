//! `zk qlock`: waits until a node is first in its queue.

use crate::recipes::QueueLock;

use super::args;
use super::context::Context;
use super::names::display_name;
use super::output::Stop;
use super::target;

pub(super) async fn run(context: &mut Context, args: args::Qlock) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let queue = QueueLock::new(context.conn.clone(), &path);
    queue.turn().within(args.timeout.unwrap_or_default()).await?;
    context.out.line(format_args!("qlock: locked {}", display_name(&path)))
}
