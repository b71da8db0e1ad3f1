//! `zk elect`: runs a command while this process is the leader.

use std::time::Duration;

use serde_json::{Map, Value};
use zkcells::recipes::{Election, Layout, Released};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Version, ZkPath};

use crate::child::directories::DirectoryConn;
use crate::child::guarded;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::{RunArgs, lock_names, with_timeout};
use crate::input::endpoint::Endpoint;
use crate::input::target;
use crate::term::output::print_message;

/// The arguments of `zk elect`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  zk elect --info 10.0.0.7:8080 /zk/global/scheduler -- ./scheduler

The command runs once, with the same environment, signals and exit codes as under
`zk lock`. If leadership is lost, the command is terminated and the exit code is
4. To rejoin the election, have a service manager restart zk.

PATH/leader describes the last leader as JSON. Its --info text is removed at a clean
exit, but stays after a crash. Only `zk who` shows whether a leader is alive.

`zk lock` and `zk elect` refuse a path that the other one is using.

With --names other than vitess, the children of PATH are the candidates.
zk refuses to lead if it finds candidates in the other layout, even with unknown
names. It cannot detect any that join later, so always pass --names for a path
shared with other libraries.")]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    run: RunArgs,
    /// How long to wait for leadership; 0s tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// Text to publish while this process is the leader, such as its address; - is standard input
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
    let has_info = info.is_some();
    if let Some(info) = info {
        let info = Endpoint::data_of(&info, context.max_node_size()).await?;
        election = election.with_info(String::from_utf8_lossy(&info).trim_end_matches('\n'));
    }
    if let Some(names) = names {
        election = election.with_layout(names);
    }
    let campaign = with_timeout(election.campaign(), timeout);
    // In the layouts of other libraries, the candidates are the children of `path`, and there is no node `leader`.
    let has_foreign_layout =
        names.is_some_and(|names| !matches!(names, Layout::Native | Layout::Vitess));
    if has_foreign_layout {
        let released = guarded::run(context, &path, &run, campaign).await?;
        conn.remove_unused(released).await;
        return Ok(());
    }
    let mut token = None;
    let campaign = async {
        let guard = campaign.await?;
        token = Some(guard.token().to_string());
        guarded::check_unshared(&guard, &path, &path, "a lock").await?;
        Ok(guard)
    };
    let released = guarded::run(context, &path, &run, campaign).await;
    // The --info text is not removed from an unreachable cell, because that would delay the exit.
    let is_reachable = match &released {
        Ok(released) => *released == Released::Released,
        Err(stop) => !matches!(stop, Stop::Failed(err) if err.is_unavailable()),
    };
    if let Some(token) = token.filter(|_| has_info)
        && is_reachable
        && let Err(err) = clear_info(&conn, &path.child("leader"), &token).await
    {
        print_message(format_args!("elect: warning: the --info text is still published: {err}"));
    }
    released.map(drop)
}

/// Removes the `--info` text from the node `leader`, unless that describes another leadership than `token`.
async fn clear_info(conn: &dyn Conn, leader: &ZkPath, token: &str) -> Result<(), Error> {
    let Some(node) = conn.get_opt(leader).await? else { return Ok(()) };
    let mut record: Map<String, Value> = serde_json::from_slice(&node.data).unwrap_or_default();
    if record.get("token").is_none_or(|it| it != token) {
        return Ok(());
    }
    record.remove("info");
    match conn.set(leader, Value::from(record).to_string(), Version::Exact(node.stat.version)).await
    {
        Err(err) if !matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NoNode) => Err(err),
        _ => Ok(()),
    }
}
