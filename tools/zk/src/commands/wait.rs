//! `zk wait`: waits until a node exists, is deleted, has a value, or changes.

use std::time::Duration;

use zkcells::internal::if_exists;
use zkcells::recipes::wait_for;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, EventKind, Moment, Node, ZkPath};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::with_timeout;
use crate::input::endpoint::Endpoint;
use crate::input::target;
use crate::term::names::display_name;

/// The arguments of `zk wait`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes: 0 the condition is met; 5 it was not met within --timeout; 1 an error.

Examples:
  zk wait --children /zk/local/app/jobs
  zk wait --timeout 60s /zk/local/app/ready && ./start")]
pub(crate) struct WaitArgs {
    /// Wait until the node exists (default)
    #[arg(short, long, group = "state")]
    exists: bool,
    /// Wait until the node does not exist
    #[arg(long, group = "state")]
    gone: bool,
    /// Wait until the node's data is exactly VALUE; - is all of standard input, including a trailing newline
    #[arg(long, group = "state", value_name = "VALUE")]
    value: Option<String>,
    /// Wait until the node is next created, written or deleted, and print the change
    #[arg(long, group = "state")]
    change: bool,
    /// Wait until the node or one of its children is next created or deleted, and print the change
    #[arg(long, group = "state")]
    children: bool,
    /// How long to wait; 0s checks once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    timeout: Option<Duration>,
    /// A node, without wildcards
    #[arg(value_name = "PATH")]
    path: String,
}

pub(super) async fn run(context: &mut Context, mut args: WaitArgs) -> Result<(), Stop> {
    let path = target::literal(&args.path)?;
    if args.change || args.children {
        args.timeout = wait_for_cell(context, &path, args.timeout).await?;
        let change = next_change(&*context.conn, &path, &args).await?;
        context.out.item(|| Item::new(&path).with("change", change))?;
        return context.out.line(format_args!("{change} {}", display_name(&path)));
    }
    let value = match &args.value {
        Some(value) => Some(Endpoint::data_of(value, context.max_node_size()).await?),
        None => None,
    };
    let is_met = |node: Option<&Node>| match (&value, node) {
        (Some(value), node) => node.is_some_and(|node| node.data == *value),
        (None, node) => node.is_some() != args.gone,
    };
    with_timeout(wait_for(context.conn.clone(), path, is_met), args.timeout).await?;
    Ok(())
}

/// Waits until the cell of `path` has a session, and returns what is left of `--timeout`.
///
/// It is for waits that use no recipe. A `timeout` that a single request covers needs no such wait.
pub(super) async fn wait_for_cell(
    context: &Context,
    path: &ZkPath,
    timeout: Option<Duration>,
) -> Result<Option<Duration>, Error> {
    let Some(long) = timeout.filter(|timeout| *timeout > context.timeout) else {
        return Ok(timeout);
    };
    let deadline = Moment::after(long);
    context.conn.session(path).within(deadline).await?;
    Ok(Some(deadline.remaining()))
}

/// Waits for one event of the node, and returns its name.
async fn next_change(
    conn: &dyn Conn,
    path: &ZkPath,
    args: &WaitArgs,
) -> Result<&'static str, Error> {
    let event = async {
        let (stat, mut watch) = conn.exists_watch(path).await?;
        // If the node has just been deleted, the first watch reports that.
        if args.children
            && stat.is_some()
            && let Some((_, children)) = if_exists(conn.children_watch(path).await)?
        {
            watch = children;
        }
        Ok::<_, Error>(watch.await.kind)
    };
    let failed = |kind, why| Error::new("", path, kind).with_detail(why);
    let event = tokio::time::timeout(args.timeout.unwrap_or(Duration::MAX), event).await;
    match event.map_err(|_| failed(ErrorKind::Timeout, "no change was seen"))?? {
        EventKind::Created => Ok("created"),
        EventKind::Deleted => Ok("deleted"),
        EventKind::DataChanged => Ok("updated"),
        EventKind::ChildrenChanged => Ok("children"),
        _ => Err(failed(ErrorKind::SessionExpired, "the node may have changed; read it again")),
    }
}
