//! `zk watch`: prints nodes as they change, or runs a command on changes.

use std::collections::HashMap;
use std::ffi::OsString;
use std::future::ready;
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use futures::Stream;
use futures::future::FutureExt as _;
use futures::stream::{BoxStream, StreamExt as _, select_all};
use tokio::time::{Instant, timeout_at};
use zkcells::view::{Change, State, ViewOptions};
use zkcells::{Error, Node, ZkPath, view};
use zkcells_data::inspect::item::Item;

use crate::child::cells::give_cells;
use crate::child::job::{Awaited, Job, between_jobs};
use crate::child::signals::{Signals, exit_code};
use crate::child::supervisor::report_spawn_error;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::target;
use crate::sys::command::{input_file, resolve};
use crate::sys::signals::Signal;
use crate::sys::terminal::reader_gone;
use crate::term::names::display_name;
use crate::term::output::print_message;

const MAX_DEBOUNCE_SECS: u64 = 24 * 3600;

/// If changes do not stop, the command runs after this many times `--debounce`.
const MAX_DEBOUNCE_FACTOR: u32 = 10;

/// How long the command has to exit after a signal.
const KILL_AFTER: Duration = Duration::from_secs(10);

/// The arguments of `zk watch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each line shows an event and a path:
  exists    the node existed at the start
  created, updated, deleted
  live      all nodes at and below this path have been printed; changes follow
  partial   like live, but zk lacks permission to read some nodes, and names them on
            stderr. Servers send no events for new ACLs or for unreadable nodes
  down      the cell is unreachable, so its nodes may have changed. After 2 s, the
            reason is printed on stderr
  reset     forget the nodes at and below this path; the existing nodes follow
With --json, each line is an object that includes the node's data.

With a COMMAND, zk prints no events. It runs the command once all reachable cells have
been read, and again after changes. $ZK_CHANGE and $ZK_PATH describe the last change.
The path is escaped, so you can pass it to zk even if a name contains a wildcard.
The command's standard input receives all event lines since its previous run.

If the command fails, zk prints its exit status, and runs it again after the next change.
zk keeps watching through an outage. After any other error, such as an unreadable node or
rejected credentials, it exits, so that the command never runs on an incomplete list.

Examples:
  zk watch '/zk/*/vt/tablets/*'
  zk watch -r /zk/nyc/app
  zk watch /zk/local/app/config -- systemctl reload app")]
pub(crate) struct WatchArgs {
    /// Run the command when nothing has changed for this long, or after 10 times as long if changes
    /// do not stop
    #[arg(
        long, value_name = "DURATION", default_value = "100ms", requires = "command",
        value_parser = parse_debounce
    )]
    debounce: Duration,
    /// Also watch all descendants
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    /// Print the data of each node below its line
    #[arg(long, conflicts_with = "command")]
    data: bool,
    /// Nodes to watch; wildcards are allowed
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// The command to run after changes
    #[arg(last = true)]
    command: Vec<OsString>,
}

fn parse_debounce(text: &str) -> Result<Duration, String> {
    let debounce =
        Some(zkcells_text::parse_duration(text)?).filter(|it| it.as_secs() <= MAX_DEBOUNCE_SECS);
    debounce.ok_or("expected a duration of at most 1d, such as 5s".into())
}

pub(super) async fn run(context: &mut Context, args: WatchArgs) -> Result<(), Stop> {
    let mut views = Vec::new();
    let mut changes = Vec::new();
    for text in &args.paths {
        let mut pattern = target::pattern(target::trimmed(text)).map_err(Stop::Usage)?;
        let mut options = ViewOptions::default();
        if args.recursive {
            options = options.with_descendants();
            // The list of cells is on no server, so each cell is watched.
            let has_all_cells =
                target::trimmed(text) == "/" || pattern.matches(&ZkPath::root().child("zk"));
            if !context.is_single_ensemble && has_all_cells {
                pattern = "/zk/*".parse()?;
            }
        }
        let mut subtrees = HashMap::new();
        // The first two components are `/zk/<cell>`.
        let is_one_cell = pattern.is_literal()
            || pattern.extend_to_wildcard(ZkPath::root()).components().count() >= 2;
        let distinct = pattern.without_repeated_cell(&*context.conn).await;
        let mut unseen = target::named_below(&distinct, ZkPath::root());
        let view = view::watch(context.conn.clone(), pattern, options)?;
        let each = view.changes().inspect(move |change| warn_if_missing(&mut unseen, change));
        views.push(view);
        let each = if is_one_cell { until_rejected(each).boxed() } else { each.boxed() };
        changes.push(each.filter_map(move |change| ready(line(&mut subtrees, change))).boxed());
    }
    let changes = select_all(changes).boxed();
    if args.command.is_empty() {
        print(context, changes, &args).await
    } else {
        // Otherwise a near cell would start the command before a distant one has failed.
        for view in views {
            // `changes` has the errors, too.
            let _ = view.ready().await;
        }
        run_after_changes(context, changes, &args).await
    }
}

/// Warns once about each of the `unseen` nodes that a complete read lacks, because its path may be mistyped.
fn warn_if_missing(unseen: &mut Vec<ZkPath>, change: &Change) {
    match change {
        Change::Created(path, _) => unseen.retain(|named| named != path),
        Change::State(top, State::Live) => {
            for path in unseen.extract_if(.., |named| named.is_in(top)) {
                print_message(format!(
                    "watch {}: the node does not exist yet",
                    display_name(&path)
                ));
            }
        }
        _ => {}
    }
}

/// Ends `changes` if the subtree fails before its first read, as with wrong credentials. A later failure does not end
/// the stream, because it may be temporary.
fn until_rejected(changes: impl Stream<Item = Change> + Unpin) -> impl Stream<Item = Change> {
    futures::stream::unfold(Some((changes, false)), |state| async move {
        let (mut changes, was_live) = state?;
        let change = changes.next().await?;
        let is_live = matches!(&change, Change::State(root, state) if state.has_read(root));
        let has_failed = matches!(&change, Change::State(_, state) if state.failure().is_some());
        let goes_on = was_live || is_live || !has_failed;
        Some((change, goes_on.then_some((changes, was_live || is_live))))
    })
}

/// The stream of output lines. An error means that one subtree is not watched, temporarily or permanently.
type ChangeLines = BoxStream<'static, Result<ChangeLine, Error>>;

/// One change, as `zk watch` prints it or passes it to the command.
struct ChangeLine {
    change: &'static str,
    path: ZkPath,
    node: Option<Node>,
    /// Whether the command must run.
    triggers_command: bool,
    /// The errors of the nodes that a `partial` subtree lacks.
    unreadable: Vec<Error>,
}

/// Whether the nodes that a subtree had at the start, or after a reset, have all been reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Loading,
    Loaded,
}

/// Returns the line of a change, if it needs one. `subtrees` has the phase of each known root.
fn line(
    subtrees: &mut HashMap<ZkPath, Phase>,
    change: Change,
) -> Option<Result<ChangeLine, Error>> {
    if let Change::State(_, state) = &change
        && !matches!(state, State::Partial(_))
        && let Some(err) = state.failure()
    {
        return Some(Err(err.clone()));
    }
    let line = match change {
        Change::Reset(root) => match subtrees.insert(root.clone(), Phase::Loading) {
            // At the start, there is nothing to forget.
            None => return None,
            Some(_) => ChangeLine::new("reset", root),
        },
        Change::Created(path, node) => {
            let is_loading =
                subtrees.iter().any(|(root, phase)| *phase == Phase::Loading && path.is_in(root));
            if is_loading {
                ChangeLine::new("exists", path).with_node(node)
            } else {
                ChangeLine::new("created", path).with_node(node).triggering()
            }
        }
        Change::Updated(path, node) => {
            ChangeLine::new("updated", path).with_node(node).triggering()
        }
        Change::Deleted(path) => ChangeLine::new("deleted", path).triggering(),
        Change::State(root, State::Live) => {
            // The `exists` lines have not triggered the command, so the end of loading does. A mere recovery does not.
            let was_loaded = subtrees.insert(root.clone(), Phase::Loaded) == Some(Phase::Loaded);
            ChangeLine { triggers_command: !was_loaded, ..ChangeLine::new("live", root) }
        }
        Change::State(root, State::Partial(failed)) => {
            subtrees.insert(root.clone(), Phase::Loaded);
            let unreadable = failed.iter().map(|it| it.error.clone()).collect();
            ChangeLine { unreadable, ..ChangeLine::new("partial", root) }
        }
        Change::State(root, State::Down(_)) => ChangeLine::new("down", root),
        _ => return None,
    };
    Some(Ok(line))
}

impl ChangeLine {
    fn new(change: &'static str, path: ZkPath) -> Self {
        ChangeLine { change, path, node: None, triggers_command: false, unreadable: Vec::new() }
    }

    fn with_node(self, node: Node) -> Self {
        ChangeLine { node: Some(node), ..self }
    }

    fn triggering(self) -> Self {
        ChangeLine { triggers_command: true, ..self }
    }

    fn text(&self) -> String {
        format!("{:8}{}", self.change, display_name(&self.path))
    }

    fn item(&self) -> Item {
        let item = Item::new(&self.path).with("change", self.change);
        match &self.node {
            Some(node) => item.with_data(&node.data).with("stat", node.stat),
            None => item,
        }
    }
}

async fn print(
    context: &mut Context,
    mut lines: ChangeLines,
    args: &WatchArgs,
) -> Result<(), Stop> {
    let mut reader_gone = pin!(reader_gone());
    loop {
        let line = match lines.next().now_or_never() {
            Some(line) => line,
            None => {
                context.out.flush()?;
                tokio::select! {
                    // Without this, the process would run until the next change.
                    () = &mut reader_gone => return Ok(()),
                    line = lines.next() => line,
                }
            }
        };
        match line {
            Some(Ok(line)) => {
                context.out.item(|| line.item())?;
                context.out.line(line.text())?;
                for err in line.unreadable {
                    context.report(err);
                }
                if let Some(node) = line.node.filter(|_| args.data) {
                    for text in zkcells_data::decode::text(&line.path, &node.data).lines() {
                        context.out.line(format_args!("  {text}"))?;
                    }
                }
            }
            Some(Err(err)) => context.report(err),
            None => return Ok(()),
        }
    }
}

/// The changes for one run of the command.
struct Batch {
    /// All lines since the previous run.
    input: String,
    /// The last line that has triggered the command.
    last: ChangeLine,
}

/// Why the command does not run again.
enum WatchEnd {
    /// All streams of changes have ended.
    Closed,
    Signal(Signal),
    /// Some nodes cannot be read, so the command would get an incomplete list.
    Failed(Vec<Error>),
}

async fn next_line(lines: &mut ChangeLines, signals: &mut Signals) -> Result<ChangeLine, WatchEnd> {
    match between_jobs(signals, lines.next()).await.map_err(WatchEnd::Signal)? {
        Some(Ok(line)) if line.unreadable.is_empty() => Ok(line),
        Some(Ok(line)) => Err(WatchEnd::Failed(line.unreadable)),
        Some(Err(err)) => Err(WatchEnd::Failed(vec![err])),
        None => Err(WatchEnd::Closed),
    }
}

/// Waits for a line that triggers the command, and then until no further one has come for `debounce`.
async fn next_batch(
    lines: &mut ChangeLines,
    signals: &mut Signals,
    debounce: Duration,
    format_line: impl Fn(&ChangeLine) -> String,
) -> Result<Batch, WatchEnd> {
    let mut input = String::new();
    let mut last = loop {
        let line = next_line(lines, signals).await?;
        input += &(format_line(&line) + "\n");
        if line.triggers_command {
            break line;
        }
    };
    let start = Instant::now();
    let deadline = start + debounce * MAX_DEBOUNCE_FACTOR;
    let mut run_at = start + debounce;
    while let Ok(line) = timeout_at(run_at, next_line(lines, signals)).await {
        let line = line?;
        input += &(format_line(&line) + "\n");
        if line.triggers_command {
            run_at = deadline.min(Instant::now() + debounce);
            last = line;
        }
    }
    Ok(Batch { input, last })
}

/// Runs the command after changes. Changes wait while it runs.
async fn run_after_changes(
    context: &mut Context,
    mut lines: ChangeLines,
    args: &WatchArgs,
) -> Result<(), Stop> {
    // Invariant: the caller has checked that there is a command.
    let Some((program, arguments)) = args.command.split_first() else { return Ok(()) };
    let is_json = context.out.is_json();
    let format_line =
        |line: &ChangeLine| if is_json { line.item().to_string() } else { line.text() };
    let mut signals = context.claim_signals().await?;
    loop {
        let batch = next_batch(&mut lines, &mut signals, args.debounce, format_line).await;
        let Batch { input, last } = match batch {
            Ok(batch) => batch,
            Err(WatchEnd::Closed) => return Ok(()),
            Err(WatchEnd::Signal(signal)) => {
                context.exit_with(exit_code(signal));
                return Ok(());
            }
            Err(WatchEnd::Failed(errors)) => {
                for err in errors {
                    context.report(err);
                }
                return Ok(());
            }
        };
        let mut command = Command::new(resolve(program));
        give_cells(&mut command).args(arguments);
        command.env("ZK_PATH", display_name(&last.path)).env("ZK_CHANGE", last.change);
        let spawned = input_file(input.as_bytes())
            .and_then(|input| Job::spawn(command.stdin(input), Awaited::Command, KILL_AFTER));
        let mut job = match spawned {
            Ok(job) => job,
            Err(err) => {
                context.exit_with(report_spawn_error(program, err));
                return Ok(());
            }
        };
        let (status, signal) = job.run(&mut signals).await;
        if let Some(signal) = signal {
            context.exit_with(exit_code(signal));
            return Ok(());
        }
        if !status.success() {
            print_message(format_args!("watch: {}: {status}", program.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use zkcells::{ConnExt as _, MemoryConn};

    use super::*;

    #[tokio::test]
    async fn the_command_does_not_run_for_a_partial_initial_state() {
        let root = ZkPath::root();
        let node = MemoryConn::new().get("/").await.unwrap();
        let mut subtrees = HashMap::from([(root.clone(), Phase::Loading)]);
        let created = Change::Created(root.child("a"), node);
        let triggers = [created.clone(), Change::State(root, State::Live), created]
            .map(|change| line(&mut subtrees, change).unwrap().unwrap().triggers_command);
        assert_eq!(triggers, [false, true, true]);
    }
}
