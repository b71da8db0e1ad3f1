//! `zk elect`: runs a command while this process is the leader.

use std::time::Duration;

use serde_json::{Map, Value};
use zkcells::recipes::{Election, Grant, GuardState, Layout};
use zkcells::{ConnExt as _, Error, ErrorKind, Multi, Version, ZkPath};

use crate::change::NewAclArgs;
use crate::child::guarded;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::{RunArgs, lock_names, with_timeout};
use crate::input::endpoint::Endpoint;
use crate::input::target;
use crate::term::output::print_message;

/// How long each request may delay the exit in order to remove the `--info` text.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(2);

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

Without --names, the elections of Kazoo and Curator wait for zk. zk does not wait for
them: it fails if one of their candidates, or a `zk lock`, is ahead in the queue. For a
candidate, the error says which --names to use.

With --names vitess, the candidates are in PATH/candidates, where other libraries do
not look. With any other --names, there is no PATH/leader. Current versions of Vitess
need --names vitess-topo, which cannot be combined with --info.")]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    run: RunArgs,
    /// How long to wait for leadership; 0s tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    timeout: Option<Duration>,
    /// Text to publish while this process is the leader, such as its address; - is standard input
    #[arg(long, value_name = "TEXT")]
    info: Option<String>,
    /// Name the nodes as SYSTEM does, to share the election with its clients
    #[arg(long, value_parser = lock_names(), value_name = "SYSTEM")]
    names: Option<Layout>,
    #[command(flatten)]
    new_acl: NewAclArgs,
}

pub(super) async fn run(context: &mut Context, args: ElectArgs) -> Result<(), Stop> {
    let ElectArgs { run, mut timeout, info, names, new_acl } = args;
    let path = target::literal(&run.path)?;
    let layout = names.unwrap_or_default();
    if layout == Layout::VitessTopo && info.is_some() {
        let why = "--info cannot be published with --names vitess-topo, because zk needs the node's data to \
                   recognize its own node; leave out --info";
        return Err(Stop::usage("", why));
    }
    let conn = new_acl.wait_for_conn_below(context, &path, &mut timeout).await?;
    let mut election = Election::new(conn, &path).with_layout(layout);
    // The layouts of other libraries have no node `leader`.
    let has_published_info = info.is_some() && matches!(layout, Layout::Native | Layout::Vitess);
    if let Some(info) = info {
        let info = Endpoint::data_of(&info, context.max_node_size()).await?;
        election = election.with_info(String::from_utf8_lossy(&info).trim_end_matches('\n'));
    }
    let leader = has_published_info.then(|| path.child("leader"));
    let campaign = async {
        let guard = with_timeout(election.campaign(), timeout).await?;
        if layout == Layout::Vitess
            && let Err(err) = guarded::check_unshared(&guard, &path, &path, "a lock").await
        {
            unpublish(&guard, leader.clone()).await;
            return Err(err);
        }
        Ok(guard)
    };
    let published = leader.clone();
    let on_end = async move |grant: &Grant| unpublish(grant, published).await;
    guarded::run_and_report(context, &path, &run, campaign, async |_| (), on_end).await
}

/// Removes the `--info` text, if the node `leader` has one, or warns that it stays.
async fn unpublish(grant: &Grant, leader: Option<ZkPath>) {
    // An unreachable cell would only delay the exit.
    let Some(leader) = leader.filter(|_| grant.state() == GuardState::Held) else { return };
    if let Err(err) = clear_info(grant, &leader).await {
        print_message(format_args!("elect: warning: the --info text is still published: {err}"));
    }
}

/// Removes the `--info` text from the node `leader`, if `grant` still leads when the servers apply that.
async fn clear_info(grant: &Grant, leader: &ZkPath) -> Result<(), Error> {
    // The release needs the rest of the lease.
    let limit = CLEAR_TIMEOUT.min(grant.valid_until().remaining() / 4);
    let Some(node) = grant.session_conn().get_opt(leader).within(limit).await? else {
        return Ok(());
    };
    let mut record: Map<String, Value> = serde_json::from_slice(&node.data).unwrap_or_default();
    if record.get("token").is_none_or(|it| *it != grant.token().to_string()) {
        return Ok(());
    }
    record.remove("info");
    let write = Multi::new().set(
        leader,
        Value::from(record).to_string(),
        Version::Exact(node.stat.version),
    );
    let Err(err) = grant.multi(write).within(limit).await else { return Ok(()) };
    match err.kind() {
        ErrorKind::BadVersion | ErrorKind::NoNode | ErrorKind::Revoked => Ok(()),
        _ => Err(err),
    }
}
