//! `zk elect`: runs a command while this process is the leader.

use std::time::Duration;

use zkcells::recipes::{Election, Layout};

use crate::child::directories::DirectoryConn;
use crate::child::guarded;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::{RunArgs, lock_names, with_timeout};
use crate::input::target;

/// The arguments of `zk elect`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk elect --info 10.0.0.7:8080 /zk/global/scheduler -- ./scheduler

The command runs once, with the same environment, signals and exit codes as under
`zk lock`. If leadership is lost, the command is terminated and the exit code is
4. To rejoin the election, have a service manager restart zk.

PATH/leader describes the leader as JSON, including the --info text. With --names
other than vitess there is no such node: the children of PATH are the candidates.
zk refuses to lead if it finds candidates in the other layout. It cannot detect any
that join later, so always pass --names for a path shared with other libraries.")]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    run: RunArgs,
    /// How long to wait for leadership; 0s tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// Text to publish while this process is the leader, such as its address
    #[arg(long, value_name = "TEXT")]
    info: Option<String>,
    /// Use the node layout of SYSTEM, to share the election with its clients [default: vitess]
    #[arg(long, value_parser = lock_names(), value_name = "SYSTEM")]
    names: Option<Layout>,
}

pub(super) async fn run(context: &mut Context, args: ElectArgs) -> Result<(), Stop> {
    let ElectArgs { run, timeout, info, names } = args;
    let path = target::literal(&run.path)?;
    let conn = DirectoryConn::new(context.conn.clone(), &path, names.unwrap_or_default());
    let mut election = Election::new(conn.clone(), &path);
    if let Some(info) = info {
        election = election.with_info(info);
    }
    if let Some(names) = names {
        election = election.with_layout(names);
    }
    let released =
        guarded::run(context, &path, &run, with_timeout(election.campaign(), timeout)).await?;
    // In Vitess's layout, the node `leader` keeps the directories in use.
    if names.is_some_and(|names| names != Layout::Vitess) {
        conn.remove_unused(released).await;
    }
    Ok(())
}
