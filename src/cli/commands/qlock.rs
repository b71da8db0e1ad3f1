//! `zk qlock`: waits until a node is first in its queue.

use crate::recipes::QueueLock;

use crate::cli::args;
use crate::cli::context::Context;
use crate::cli::input::target;
use crate::cli::term::names::display_name;
use crate::cli::term::output::Stop;

pub(crate) async fn run(context: &mut Context, args: args::Qlock) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    let queue = QueueLock::new(context.conn.clone(), &path);
    queue.turn().within(args.timeout.unwrap_or_default()).await?;
    context.out.line(format_args!("qlock: locked {}", display_name(&path)))
}
