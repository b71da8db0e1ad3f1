//! `zk split`: moves a cell from a shared ensemble to its own servers.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Seek as _};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use tokio::io::AsyncWriteExt as _;
use zkcells::split::State;
use zkcells::{Address, Bytes, CellConfig, Conn, Error, ErrorKind, Hosts, ZkPath};
use zkcells_data::inspect::item::Item;
use zkcells_ops::split::{
    CommittedMove, RevertBasis, ServerCommands, Shell, ShellCommand, Split, SplitError,
    SplitOptions, SplitPlan, SplitStatus, at_servers, check_destination, connect_for_status,
};

use crate::context::Context;
use crate::exit::{FAILED, PARTIAL, Stop};
use crate::input::ensembles::cells_named;
use crate::sys::command::{KillGroupOnDrop, shell_in_own_group};
use crate::term::describe::{counted, printable};
use crate::term::output::print_message;
use crate::term::progress::Progress;
use crate::term::prompt;

/// How long one of the operator's commands may take.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// How many bytes of a command's output are read.
const MAX_OUTPUT: u64 = 1 << 20;

/// How many lines of its stderr are quoted.
const MAX_ERROR_LINES: usize = 4;

/// After this time, the operator is notified that a command is still running.
const SLOW_COMMAND: Duration = Duration::from_secs(10);

/// How many nodes of an old subtree are named in one list.
const MAX_NAMED: usize = 20;

/// The arguments of `zk split`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("action").required(true))]
#[command(after_help = "\
Run it on a member of the old ensemble. It prints a plan, rehearses on the new servers, and then
closes the cell for about as long as they need to start. Sessions, ephemeral nodes, versions and
ACLs survive. All clients of the cell must go through gateways. The cell needs may_move_to with
the new servers, in the configuration of zk and of each gateway. The last --auth is the identity
that owns the forwarding address; everything but --status needs it.

The new servers must be configured, stopped and empty. In the options that describe them, {host},
{port} and {address} stand for each server, and an n in braces for its position in --to, from 1.

Until the commit, any failure leaves the cell where it was, and the command can be repeated.
The exit code 3 means that the move or the revert is done, but something needs attention.

Examples:
  zk split kafka --auth digest:split.secret --to zk4,zk5,zk6 --gateways 2 \\
    --data-dir /var/lib/zookeeper --to-dir /var/lib/zookeeper \\
    --via 'ssh {host} sudo -u zookeeper' \\
    --start 'zkServer.sh start' --stop 'zkServer.sh stop'
  zk split kafka --status
  zk split kafka --auth digest:split.secret --revert
  zk split kafka --auth digest:split.secret --delete-old --from zk1,zk2,zk3")]
pub(crate) struct SplitArgs {
    /// The cell
    cell: String,
    /// Move the cell to these servers
    #[arg(long, value_name = "SERVERS", group = "action", requires_all = ["gateways", "data_dir", "to_dir", "start", "stop"])]
    to: Option<Hosts>,
    /// Show whether the cell is served, paused or moved
    #[arg(long, group = "action")]
    status: bool,
    /// Delete the subtree that a move has left on the old servers
    #[arg(long, group = "action")]
    delete_old: bool,
    /// Roll the move back, unless a client has changed the cell since; the cell's sessions expire
    #[arg(long, group = "action")]
    revert: bool,
    /// Revert without the new servers; you promise that they stay off, and lose any writes there
    #[arg(long, requires = "revert")]
    new_servers_are_off: bool,
    /// Change the forwarding address to these servers, which must have the cell
    #[arg(long, value_name = "SERVERS", group = "action")]
    forward_to: Option<Hosts>,
    /// Delete the forwarding address, after --delete-old
    #[arg(long, group = "action")]
    retire: bool,
    /// The old servers, if the configuration already has the new ones
    #[arg(long, value_name = "SERVERS", conflicts_with = "to")]
    from: Option<String>,
    /// The dataDir of a running member of the old ensemble; its dataLogDir is --log-dir
    #[arg(long, value_name = "DIR", requires = "to")]
    data_dir: Option<PathBuf>,
    /// The dataDir of each new server
    #[arg(long, value_name = "DIR", requires = "to")]
    to_dir: Option<String>,
    /// The dataLogDir of each new server, if it has one
    #[arg(long, value_name = "DIR", requires = "to")]
    to_log_dir: Option<String>,
    /// The prefix that runs a command on a new server, as ZooKeeper's user
    #[arg(long, value_name = "COMMAND", requires = "to")]
    via: Option<String>,
    /// The command that starts a new server in the background; it runs on that server
    #[arg(long, value_name = "COMMAND", requires = "to")]
    start: Option<String>,
    /// The command that stops a new server; it runs on that server
    #[arg(long, value_name = "COMMAND", requires = "to")]
    stop: Option<String>,
    /// The longest time for which the cell may be closed [default: a quarter of the shortest session timeout]
    #[arg(long, value_name = "DURATION", requires = "to", value_parser = humantime::parse_duration)]
    max_pause: Option<Duration>,
    /// How many gateways serve the cell; too low a number can lose writes
    #[arg(long, value_name = "N", requires = "to")]
    gateways: Option<usize>,
    /// Stop after the rehearsal
    #[arg(long, requires = "to")]
    rehearse: bool,
    /// Delete the old subtree even if it was changed after the move
    #[arg(long, requires = "delete_old")]
    force: bool,
    /// Accept new servers without a record of the move, because they were restored from a backup
    #[arg(long, conflicts_with_all = ["to", "status", "revert", "retire"])]
    restored: bool,
    /// Apply the plan without asking
    #[arg(short, long)]
    yes: bool,
    /// Only print the plan
    #[arg(short = 'n', long, conflicts_with_all = ["yes", "rehearse"])]
    dry_run: bool,
}

/// Runs commands in the system's shell.
struct SystemShell;

impl Shell for SystemShell {
    fn run(&self, command: ShellCommand) -> BoxFuture<'static, Result<String, String>> {
        async move {
            let ShellCommand { name, line, input, .. } = command;
            let mut running = std::pin::pin!(run_command(&line, input));
            let mut ended = tokio::time::timeout(SLOW_COMMAND, &mut running).await;
            if ended.is_err() {
                print_message(format!("still waiting for {name}"));
                ended = tokio::time::timeout(COMMAND_TIMEOUT - SLOW_COMMAND, running).await;
            }
            match ended {
                Ok(Ok(result)) => result.map_err(|why| format!("{name} has failed: {why}")),
                Ok(Err(err)) => Err(format!("{name} cannot be run: {err}")),
                Err(_) => Err(format!("{name} has not exited within 5 minutes")),
            }
        }
        .boxed()
    }
}

/// Returns the stdout of `command`, or the start of its stderr if it fails.
async fn run_command(command: &str, input: Bytes) -> io::Result<Result<String, String>> {
    // Files, because a server that the command starts would keep a pipe open.
    let mut outputs = [tempfile::tempfile()?, tempfile::tempfile()?];
    let [stdout, stderr] = &outputs;
    let mut shell = tokio::process::Command::from(shell_in_own_group(command));
    shell.stdin(Stdio::piped()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = shell.spawn()?;
    let group = KillGroupOnDrop::new(child.id());
    let sent = match child.stdin.take() {
        Some(mut stdin) => stdin.write_all(&input).await,
        None => Ok(()),
    };
    let status = child.wait().await?;
    group.disarm();
    let [stdout, stderr] = outputs.each_mut().map(|file| {
        let mut bytes = Vec::new();
        let read = file.rewind().and_then(|()| file.take(MAX_OUTPUT).read_to_end(&mut bytes));
        read.map(|_| String::from_utf8_lossy(&bytes).into_owned())
    });
    if !status.success() {
        let stderr = stderr?;
        let lines: Vec<_> = stderr.lines().take(MAX_ERROR_LINES).map(printable).collect();
        return Ok(Err(if lines.is_empty() { status.to_string() } else { lines.join("; ") }));
    }
    Ok(sent.map_err(|_| "it does not read its stdin".to_string()).and(Ok(stdout?)))
}

/// Why the subcommand has stopped early.
enum Halt {
    Split(SplitError),
    Other(Stop),
}

impl From<SplitError> for Halt {
    fn from(err: SplitError) -> Self {
        Halt::Split(err)
    }
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Self {
        Halt::Other(stop)
    }
}

impl From<Error> for Halt {
    fn from(err: Error) -> Self {
        Halt::Other(err.into())
    }
}

pub(super) async fn run(context: &mut Context, args: SplitArgs) -> Result<(), Stop> {
    let why = match dispatch(context, &args).await {
        Ok(()) => return Ok(()),
        Err(Halt::Other(stop)) => return Err(stop),
        Err(Halt::Split(SplitError::Failed(err))) => return Err(err.into()),
        Err(Halt::Split(err)) => err.to_string(),
    };
    context.exit_with(FAILED);
    context.out.item(|| Item::default().with("event", "refused").with("reason", &why))?;
    context.out.flush()?;
    print_message(format!("split {}: {why}", args.cell));
    Ok(())
}

async fn dispatch(context: &mut Context, args: &SplitArgs) -> Result<(), Halt> {
    let [name] = &cells_named(context, std::slice::from_ref(&args.cell))?[..] else {
        return Err(
            Stop::Usage(Error::from(ErrorKind::BadArguments).with_detail("name one cell")).into()
        );
    };
    let configured = context.cells.cell(name)?;
    let mut config = configured.clone();
    if let Some(from) = &args.from {
        config = at_servers(&configured, from)?;
        if let (Address::Zk(hosts), Address::Zk(old)) = (configured.address, &config.address)
            && !is_same_list(&hosts, old)
        {
            let mut allowed = hosts.hosts().to_vec();
            allowed.extend(configured.may_move_to.iter().flat_map(Hosts::hosts).cloned());
            // An SRV address cannot be in a list.
            config.may_move_to = Some(allowed.join(",").parse().unwrap_or(hosts));
        }
    }
    if let Some(to) = &args.to {
        check_destination(&config, to)?;
    }
    if args.status {
        let conn = context.close_at_end("old servers", connect_for_status(&config)?);
        return show_status(context, &*conn, &config).await;
    }
    let conn = context.close_at_end("split", Split::connect(&config)?);
    if let Some(to) = &args.to {
        return move_cell(context, args, (conn, config), to).await;
    }
    let mut moved = CommittedMove::claim(conn, config).await?;
    if args.restored {
        moved = moved.accepting_restored_servers();
    }
    match &args.forward_to {
        Some(to) => forward(context, args, &moved, to).await,
        None if args.revert => revert(context, args, &moved).await,
        None if args.retire => retire(context, args, &moved).await,
        None => delete_old(context, args, &moved).await,
    }
}

/// Prints one step, as text or as JSON.
fn print_step(context: &mut Context, item: Item, text: String) -> Result<(), Stop> {
    context.out.item(|| item)?;
    context.out.line(text)?;
    context.out.flush()
}

fn event(name: &str) -> Item {
    Item::default().with("event", name)
}

async fn show_status(
    context: &mut Context,
    conn: &dyn Conn,
    config: &CellConfig,
) -> Result<(), Halt> {
    let status = SplitStatus::read(conn, config).await?;
    let CellConfig { name, address, .. } = config;
    let (state, mut text) = match &status.state {
        None => ("serving", format!("{name} is served by {address}")),
        Some(State::Paused { .. }) => ("paused", format!("{name} is paused on {address}")),
        Some(State::Arriving { .. }) => {
            ("arriving", format!("{address} has a copy of {name} that is not committed"))
        }
        Some(State::Reverted { .. }) => {
            ("reverted", format!("{address} has a closed copy of {name}, whose move was reverted"))
        }
        Some(State::Moved { to, .. }) => {
            let rest = if status.has_subtree {
                "still has the subtree, and --delete-old --dry-run shows whether it is being written"
            } else {
                "has only the forwarding address"
            };
            ("moved", format!("{name} has moved to {}; {address} {rest}", printable(to)))
        }
    };
    if let Some(running) = &status.running {
        text += &format!("; zk split to {} is running on {}", running.to, running.by);
    } else if status.state.is_none() {
        text += "; no zk split is running";
    }
    let to = if let Some(State::Moved { to, .. }) = &status.state { Some(to) } else { None };
    let item = event("status")
        .with("state", state)
        .with("address", address.to_string())
        .with("moved_to", to)
        .with("has_subtree", status.has_subtree)
        .with("running", &status.running);
    Ok(print_step(context, item, text)?)
}

async fn move_cell(
    context: &mut Context,
    args: &SplitArgs,
    (conn, config): (Arc<dyn Conn>, CellConfig),
    to: &Hosts,
) -> Result<(), Halt> {
    let name = config.name.clone();
    let moved = at_servers(&config, &to.to_string())?;
    let to = to.without_chroot();
    let state = SplitStatus::read(&*conn, &config).await?.state;
    if let Some(State::Moved { to: there, .. }) = &state
        && there.parse().is_ok_and(|there| is_same_list(&there, &to))
    {
        let mut left_open = Vec::new();
        if !args.dry_run && !args.rehearse {
            let committed = CommittedMove::claim(conn, config).await?;
            committed.check_neighbours(&context.cells)?;
            left_open = committed.complete().await?;
        }
        let item = event("moved").with("to", there).with("left_open", &left_open);
        print_step(context, item, format!("{name} has already moved to {to}"))?;
        return Ok(print_left_open(context, &left_open, "old copy")?);
    }
    if state.is_none() && matches!(&config.address, Address::Zk(now) if is_same_list(now, &to)) {
        let why =
            format!("the configuration already has the cell on {to}; there is nothing to move");
        return Err(SplitError::Invalid(why).into());
    }
    let data_dir = args.data_dir.clone().unwrap_or_default();
    if data_dir.is_dir() && !data_dir.join("version-2").is_dir() && !data_dir.ends_with("version-2")
    {
        let why = format!(
            "{} has no version-2; --data-dir is the dataDir in the old server's zoo.cfg",
            data_dir.display()
        );
        return Err(SplitError::Invalid(why).into());
    }
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let commands = ServerCommands {
        data_dir: text(&args.to_dir),
        log_dir: args.to_log_dir.clone(),
        via: text(&args.via),
        start: text(&args.start),
        stop: text(&args.stop),
    };
    let options = SplitOptions {
        to: to.clone(),
        data_dir,
        log_dir: context.offline_options.log_dir.clone(),
        commands,
        max_pause: args.max_pause,
        gateways: args.gateways.unwrap_or_default(),
    };
    if context.offline_options.at.is_some() {
        return Err(SplitError::Invalid("a split uses the latest tree; omit --at".into()).into());
    }
    let from = config.address.clone();
    let cells = context.cells.clone();
    print_message(format!("reading {}, and querying the gateways", options.data_dir.display()));
    let shell = Arc::new(SystemShell);
    let on_wait = |reason: String| print_message(reason);
    let mut split = Split::plan(conn, (&cells, config), options, shell, &on_wait).await?;
    print_plan(context, split.summary(), (&from, &to))?;
    split.check()?;
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        prompt::confirm_plan("start the new servers for a rehearsal?").await?;
    }
    print_message("starting the new servers for the rehearsal");
    let progress = OnceLock::new();
    let count = |nodes| progress.get_or_init(|| Progress::new("nodes compared")).add(nodes);
    let advice = format!(
        "{name} stays on {from}; the new servers may still run, and the next run stops and empties them"
    );
    let rehearsal = explaining_interrupts(advice, split.rehearse(&count)).await?;
    drop(progress);
    let (nodes, unreadable) = rehearsal.nodes;
    let skipped = if unreadable > 0 {
        format!(
            "; {unreadable} more exist, but comparing them needs the clients' credentials in --auth"
        )
    } else {
        String::new()
    };
    let item =
        timed(event("rehearsed"), rehearsal.pause, rehearsal.start).with("unreadable", unreadable);
    let item = item.with("connections", rehearsal.connections).with("notes", &rehearsal.notes);
    let item = item.with("left_open", &rehearsal.left_open);
    print_left_open(context, &rehearsal.left_open, "old copy")?;
    for note in &rehearsal.notes {
        context.out.line(format!("note: {note}"))?;
    }
    let text = format!(
        "rehearsal: the cell would be closed for {:.1?}, of which the servers need {:.1?} to start; the gateways have opened {} to them; the stats of {} match{skipped}",
        rehearsal.pause,
        rehearsal.start,
        counted(rehearsal.connections, "connection"),
        counted(nodes - unreadable, "node"),
    );
    print_step(context, item, text)?;
    if args.rehearse {
        return Ok(());
    }
    if !args.yes {
        prompt::confirm_plan(&format!("close {name} now, and move it?")).await?;
    }
    let advice = format!(
        "leave the new servers as they are; \"zk split {name} --status\" shows where the cell is, and this command can be repeated"
    );
    let result = explaining_interrupts(advice, split.switch()).await?;
    let item = timed(event("moved"), result.pause, result.start).with("to", to.to_string());
    let text = format!("{name} has moved to {to}; it was closed for {:.1?}", result.pause);
    print_step(
        context,
        item.with("left_open", &result.left_open).with("problems", &result.problems),
        text,
    )?;
    if result.left_open != rehearsal.left_open {
        print_left_open(context, &result.left_open, "old copy")?;
    }
    result.problems.iter().for_each(print_message);
    if !result.problems.is_empty() {
        context.exit_with(PARTIAL);
    }
    print_message(format!(
        "next, set the address of {name} to {} in every configuration; later, run \"zk split {name} --delete-old --from {from}\" with the same --auth",
        moved.address
    ));
    Ok(())
}

/// Names the nodes of `copy` whose ACLs stay as they are.
fn print_left_open(context: &mut Context, paths: &[ZkPath], copy: &str) -> Result<(), Stop> {
    for path in paths.iter().take(MAX_NAMED) {
        context.out.line(format!("cannot be closed: {}", printable(path.as_str())))?;
    }
    if !paths.is_empty() {
        context.out.line(format!(
            "note: stray clients can still use {} of the {copy}; closing a node needs credentials with READ and ADMIN there",
            counted(paths.len(), "node")
        ))?;
    }
    context.out.flush()
}

/// Runs `step`. Prints `advice` if a signal interrupts it.
async fn explaining_interrupts<T>(advice: String, step: impl Future<Output = T>) -> T {
    struct Advice(Option<String>);
    impl Drop for Advice {
        fn drop(&mut self) {
            if let Some(advice) = &self.0 {
                print_message(format!("interrupted; {advice}"));
            }
        }
    }
    let mut advice = Advice(Some(advice));
    let result = step.await;
    advice.0 = None;
    result
}

fn is_same_list(one: &Hosts, other: &Hosts) -> bool {
    BTreeSet::from_iter(one.hosts()) == BTreeSet::from_iter(other.hosts())
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

fn timed(item: Item, pause: Duration, start: Duration) -> Item {
    item.with("pause_ms", millis(pause)).with("start_ms", millis(start))
}

fn print_plan(
    context: &mut Context,
    plan: &SplitPlan,
    (from, to): (&Address, &Hosts),
) -> Result<(), Stop> {
    let mut lines = vec![format!(
        "move {} from {from} to {to}: {}, {:.1} MB",
        plan.subtree,
        counted(plan.nodes, "node"),
        plan.bytes as f64 / 1e6
    )];
    lines.push(match &plan.gateways[..] {
        [] => "no gateway has responded".into(),
        names => format!(
            "keep {}, including the gateways' own, through {}: {}",
            counted(plan.sessions, "session"),
            counted(names.len(), "gateway"),
            names.join(", ")
        ),
    });
    let shortest =
        plan.shortest_timeout.map(|it| format!("; the shortest session timeout is {it:?}"));
    lines.push(format!(
        "close the cell for at most {:?}{}",
        plan.limit,
        shortest.unwrap_or_default()
    ));
    for line in lines {
        context.out.line(format!("plan: {line}"))?;
    }
    for note in &plan.notes {
        context.out.line(format!("note: {note}"))?;
    }
    let mut bypassers = Vec::new();
    for bypasser in &plan.bypassers {
        let session = format!("{:#x}", bypasser.session);
        let client =
            bypasser.client.as_ref().map(|client| format!(" from {client}")).unwrap_or_default();
        let example = printable(&bypasser.uses.example);
        let uses = match bypasser.uses.nodes {
            0 => format!("has written {example}"),
            1 => format!("owns {example}"),
            nodes => format!("owns {nodes} nodes, such as {example}"),
        };
        let lacks = if bypasser.expires_within.is_some() { "connection" } else { "gateway" };
        context.out.line(format!("without a {lacks}: session {session}{client} {uses}"))?;
        let path = &bypasser.uses.example;
        bypassers.push(serde_json::json!({"session": session, "client": bypasser.client, "nodes": bypasser.uses.nodes, "path": path, "expires_within_ms": bypasser.expires_within.map(millis)}));
    }
    context.out.item(|| {
        event("plan")
            .with("subtree", plan.subtree.as_str())
            .with("nodes", plan.nodes)
            .with("bytes", plan.bytes)
            .with("gateways", &plan.gateways)
            .with("sessions", plan.sessions)
            .with("limit_ms", millis(plan.limit))
            .with("without_gateway", &bypassers)
            .with("notes", &plan.notes)
    })?;
    context.out.flush()
}

/// Prints `plan`, and asks about it. Returns whether to apply it.
async fn approve(context: &mut Context, args: &SplitArgs, plan: String) -> Result<bool, Halt> {
    print_step(context, event("plan").with("action", &plan), format!("plan: {plan}"))?;
    if !args.dry_run && !args.yes {
        prompt::confirm_plan("apply this plan?").await?;
    }
    Ok(!args.dry_run)
}

async fn revert(
    context: &mut Context,
    args: &SplitArgs,
    moved: &CommittedMove,
) -> Result<(), Halt> {
    let name = &args.cell;
    let to = printable(moved.to());
    let (basis, first) = if args.new_servers_are_off {
        (RevertBasis::Promise, format!("give up {name} on {to}, with any writes there"))
    } else {
        (RevertBasis::Proof, format!("close {name} on {to}, where it is unchanged"))
    };
    moved.check_revert(basis).await?;
    let plan = format!("{first}; let its sessions expire; reopen the old copy");
    if !approve(context, args, plan).await? {
        return Ok(());
    }
    let advice = format!("{name} may be closed until you repeat this command");
    let on_wait = |reason: String| print_message(reason);
    let reverted = explaining_interrupts(advice.clone(), moved.revert(basis, &on_wait)).await;
    if matches!(reverted, Err(SplitError::Failed(_))) {
        print_message(advice);
    }
    let left_open = reverted?;
    let item = event("reverted").with("left_open", &left_open);
    print_step(context, item, format!("{name} is back on its old servers"))?;
    print_left_open(context, &left_open, "reverted copy")?;
    if !left_open.is_empty() {
        context.exit_with(PARTIAL);
    }
    print_message(format!(
        "next, stop {to} and move their version-2 elsewhere; change any configuration or forwarding address that names them back to the old servers"
    ));
    Ok(())
}

async fn forward(
    context: &mut Context,
    args: &SplitArgs,
    moved: &CommittedMove,
    to: &Hosts,
) -> Result<(), Halt> {
    moved.check_forwarding(to).await?;
    let plan = format!("forward {} to {to} instead of {}", args.cell, printable(moved.to()));
    if approve(context, args, plan).await? {
        moved.forward_to(to).await?;
        let item = event("forwarded").with("to", to.to_string());
        print_step(context, item, format!("the forwarding address is now {to}"))?;
    }
    Ok(())
}

async fn retire(
    context: &mut Context,
    args: &SplitArgs,
    moved: &CommittedMove,
) -> Result<(), Halt> {
    moved.check_retirement().await?;
    let plan = format!(
        "delete the forwarding address to {}; a configuration with the old servers will no longer find {}",
        printable(moved.to()),
        args.cell
    );
    if approve(context, args, plan).await? {
        moved.retire().await?;
        print_step(context, event("retired"), "the forwarding address is deleted".into())?;
    }
    Ok(())
}

async fn delete_old(
    context: &mut Context,
    args: &SplitArgs,
    old: &CommittedMove,
) -> Result<(), Halt> {
    old.check_neighbours(&context.cells)?;
    let progress = Progress::new("nodes read");
    let copy = old.old_copy(&|nodes| progress.add(nodes)).await?;
    drop(progress);
    let Some(copy) = copy else {
        return Ok(print_step(
            context,
            event("deleted").with("nodes", 0),
            "the old subtree is already deleted".into(),
        )?);
    };
    let changed: Vec<_> = copy.changed.iter().map(|path| path.as_str()).collect();
    let item = event("plan")
        .with("subtree", copy.subtree.as_str())
        .with("nodes", copy.nodes)
        .with("changed", &changed);
    let text = format!(
        "plan: delete {} on the old servers, {}; there is no undo",
        copy.subtree,
        counted(copy.nodes, "node")
    );
    print_step(context, item, text)?;
    for path in changed.iter().take(MAX_NAMED) {
        context.out.line(format!("written after the move: {}", printable(path)))?;
    }
    context.out.flush()?;
    if !changed.is_empty() && !args.force {
        return Err(SplitError::Refused(format!(
            "the old subtree has {} that the new servers lack; \"zk log DATA_DIR {}\" names their writer: stop it, save them, and add --force",
            counted(changed.len(), "change"),
            copy.subtree
        ))
        .into());
    }
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        prompt::confirm_plan("apply this plan?").await?;
        let now = old.old_copy(&|_| {}).await?;
        if now.is_some_and(|now| now.last_write != copy.last_write) {
            return Err(SplitError::Refused(
                "the old subtree was written while the plan was shown; repeat the command".into(),
            )
            .into());
        }
    }
    let deleted = old.delete(&copy).await?;
    let text = format!("deleted {}; the forwarding address stays", counted(deleted, "node"));
    Ok(print_step(context, event("deleted").with("nodes", deleted), text)?)
}
