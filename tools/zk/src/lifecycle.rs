//! The life cycle of one `zk` run, from the parsed arguments to the exit code.
//!
//! `run` reads the configuration, connects, runs the subcommand, handles signals and closes all
//! sessions.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::CommandFactory as _;
use zkcells::internal::telemetry;
use zkcells::{Cells, Conn, DEFAULT_TIMEOUT, Error, ErrorKind, ScopedConn};
use zkcells_data::offline::OfflineConn;
use zkcells_data::sources::{Consistency, Source};

use super::child::signals::{
    SECOND_SIGNAL_DELAY, SignalHandler, SignalOwner, Signals, signal_after,
};
use super::child::{signals, supervisor};
#[cfg(feature = "manuals")]
use super::commands::man;
#[cfg(feature = "servers")]
use super::commands::servers;
use super::commands::{Subcommand, completion};
use super::connect;
use super::connect::CLOSE_TIMEOUT_AFTER_READS;
use super::context::{Context, RunMode};
use super::exit::{FAILED, LOST};
use super::input::saved;
use super::parser::Args;
use super::term::log::DefaultEvents;
use super::term::output::print_message;
use super::term::{log, names, suggest};
use crate::sys::signals::Signal;
use crate::sys::terminal;

/// How long sessions may take to close after a signal or a lost lock, when cells may be unreachable.
const CLOSE_TIMEOUT_ON_ABORT: Duration = Duration::from_secs(2);

/// How long a subcommand may take to stop and print its summary after a signal. It is long enough for a busy
/// machine. The limit is reached if a full pipe blocks the output.
const FINAL_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command line, and returns the exit code.
pub(super) fn run(args: Args) -> Result<u8, Error> {
    log::install(&args.options.log, default_events(&args));
    match args.subcommand {
        Subcommand::Supervise(args) => return Ok(supervisor::run(args)),
        Subcommand::Completion(args) => return completion::run(&args, Args::command()).map(|()| 0),
        #[cfg(feature = "manuals")]
        Subcommand::Man(args) => return man::run(&args, Args::command()).map(|()| 0),
        _ => names::set(args.options.name_style()),
    }
    // Each session needs four descriptors, and the soft limit is often 256 or 1,024.
    zkcells_os::process::raise_max_open_files();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(start_error)?;
    #[cfg(feature = "servers")]
    if let Subcommand::Server(server) = &args.subcommand {
        let code = runtime.block_on(servers::run(
            server,
            || args.cells(),
            args.options.only_server(),
            args.options.config.as_deref(),
            args.options.files.options(),
        ));
        runtime.block_on(telemetry::flush());
        return code;
    }
    let cells = args.cells()?;
    args.options.child_cells().install();
    let code = runtime.block_on(run_subcommand(args, cells));
    runtime.block_on(telemetry::flush());
    // A signal may have interrupted a password prompt.
    terminal::restore();
    // Does not wait for threads that block on standard input or output.
    runtime.shutdown_background();
    code
}

fn default_events(args: &Args) -> DefaultEvents {
    match &args.subcommand {
        #[cfg(feature = "servers")]
        Subcommand::Server(servers::ServerCommand::Ui(_)) => DefaultEvents::Warnings,
        #[cfg(feature = "servers")]
        Subcommand::Server(_) => DefaultEvents::Server,
        Subcommand::Sync(sync) if sync.follows() => DefaultEvents::Server,
        // It causes outages on purpose, and reports them itself.
        Subcommand::Member(_) => DefaultEvents::Off,
        Subcommand::Watch(_) => DefaultEvents::Warnings,
        // A worker logs such a warning for each item that it sets aside.
        Subcommand::Queue(queue) if queue.is_worker() => DefaultEvents::Early,
        _ if args.run_mode().give_up_after.is_none() => DefaultEvents::Early,
        _ => DefaultEvents::Off,
    }
}

fn start_error(err: std::io::Error) -> Error {
    Error::new("start", "", ErrorKind::Io).with_cause(err)
}

/// Reads the tree of `--offline`, if that option is given.
///
/// `zk doctor` diagnoses corrupt files, so it gets such an error as input instead of failing with it.
fn open_offline(args: &mut Args) -> Result<Option<OfflineConn>, Error> {
    let server_config = args.options.files.follow_server_config()?;
    let files = &args.options.files;
    if let Subcommand::Doctor(doctor) = &mut args.subcommand {
        doctor.offline_name = files.offline.clone();
        doctor.server_config = server_config;
    }
    let opened = files.offline.as_ref().map(|name| saved::open(name, &files.options()));
    let offline = match (opened, &mut args.subcommand) {
        (Some(Err(err)), Subcommand::Doctor(doctor)) if err.kind() == ErrorKind::BadData => {
            doctor.damage = Some(err);
            None
        }
        (opened, _) => opened.transpose()?,
    };
    Ok(offline)
}

async fn run_subcommand(mut args: Args, cells: Cells) -> Result<u8, Error> {
    // This comes before the signal handlers, so that a signal still kills the process during a long read.
    let offline = open_offline(&mut args)?;
    let mut signals = Signals::new().map_err(start_error)?;
    let mode = args.run_mode();
    let RunMode { give_up_after, is_single_ensemble, waits, .. } = mode;
    let tree = match &offline {
        Some(offline) => Arc::new(offline.clone()),
        None => connect::open(cells.clone(), is_single_ensemble, give_up_after)?,
    };
    let timeout = args.options.operation_timeout.unwrap_or(DEFAULT_TIMEOUT);
    let conn: Arc<dyn Conn> = match args.options.operation_timeout {
        None if waits => tree,
        Some(_) if waits => Arc::new(ScopedConn::new(tree).with_timeout(timeout)),
        _ => Arc::new(ScopedConn::new(tree).with_reordering().with_timeout(timeout)),
    };
    let owner = SignalOwner::default();
    let mut context = Context::new(conn.clone(), cells, timeout, owner.clone(), mode);
    // `zk backup` reports an inconsistent source itself.
    let is_backup = matches!(args.subcommand, Subcommand::Backup(_));
    let consistency = offline.as_ref().filter(|_| !is_backup).map(Source::consistency);
    context.offline = offline;
    context.arguments = std::mem::take(&mut args.options.arguments);
    context.wait_limit = args.options.timeout.filter(|_| waits);
    context.offline_options = args.options.files.options();
    let close_timeout =
        if args.subcommand.only_reads() { CLOSE_TIMEOUT_AFTER_READS } else { timeout };
    let extra_conns = context.extra_conns.clone();
    // In a task of its own, because a subcommand may block on a full pipe, and signals must still work.
    let mut task = tokio::spawn(async move {
        let done = args.subcommand.run(&mut context).await;
        if let Some(Consistency::Inconsistent(why)) = consistency {
            print_message(format!("the source is inconsistent: {why}"));
            context.count_difference();
        }
        let code = context.finish(done).await;
        // Scripts test for missing nodes, and should not wait for hints.
        if let Some(path) = context.first_missing.get().filter(|_| std::io::stderr().is_terminal())
        {
            suggest::print(&context, path).await;
        }
        code
    });
    let mut ignored_until = Instant::now();
    let (code, close_timeout) = tokio::select! {
        ended = &mut task => match ended {
            // The caller should learn soon that a lock was lost. The cell is probably unreachable, too.
            Ok(LOST) => (LOST, close_timeout.min(CLOSE_TIMEOUT_ON_ABORT)),
            Ok(code) => (code, close_timeout),
            Err(err) if err.is_panic() => std::panic::resume_unwind(err.into_panic()),
            // Cannot happen: only the branch below aborts the task.
            Err(_) => (FAILED, timeout),
        },
        signal = signal_for_process(&mut signals, &owner) => {
            ignored_until = Instant::now() + SECOND_SIGNAL_DELAY;
            task.abort();
            // Lets the subcommand print what its destructors have to report, unless it blocks.
            tokio::select! {
                _ = tokio::time::timeout(FINAL_OUTPUT_TIMEOUT, &mut task) => {}
                again = signal_after(&mut signals, ignored_until) => return Ok(signals::exit_code(again)),
            }
            (signals::exit_code(signal), timeout.min(CLOSE_TIMEOUT_ON_ABORT))
        }
    };
    // If the subcommand has handled signals, they are still queued in `signals`, and would interrupt the closing of the
    // sessions. A new listener starts without them.
    let is_owned_by_subcommand = !owner.claim(SignalHandler::Process);
    let fresh = if is_owned_by_subcommand { Signals::new().ok() } else { None };
    let mut signals = fresh.unwrap_or(signals);
    let extra_conns = std::mem::take(&mut *extra_conns.lock());
    let closed = futures::future::join_all(extra_conns.values().chain([&conn]).map(Conn::close));
    tokio::select! {
        // If a session cannot be closed, it expires. The exit code does not change.
        _ = tokio::time::timeout(close_timeout, closed) => Ok(code),
        signal = signal_after(&mut signals, ignored_until) => Ok(signals::exit_code(signal)),
    }
}

/// Waits for a signal that the subcommand does not handle itself.
async fn signal_for_process(signals: &mut Signals, owner: &SignalOwner) -> Signal {
    loop {
        let signal = signals.recv().await;
        if owner.claim(SignalHandler::Process) {
            return signal;
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use zkcells::conn::plumbing::Op;
    use zkcells::{ConnExt as _, MemoryConn, Mode, Version, tree};
    use zkcells_testkit::Spy;

    use super::*;
    use crate::exit::Stop;

    /// The exit code of a command line; `/zk/nyc/d/b` is deleted after the first listing.
    async fn code(line: &str) -> u8 {
        let conn = MemoryConn::new();
        for node in ["/zk/nyc/d/a", "/zk/nyc/d/b", "/zk/nyc/d/c"] {
            tree::create_all(&conn, node, "x", Mode::Persistent).await.unwrap();
        }
        let mut listed = false;
        let spy = Spy::meddling(conn, move |request, other| {
            if listed {
                drop(other.delete("/zk/nyc/d/b", Version::Any).start());
            }
            listed |= matches!(request.op, Op::Children(_));
            None
        });
        let args = Args::try_parse_from(line.split(' ')).unwrap();
        let cells = Cells::builder().cell("nyc", "memory:").local_cell("nyc").build().unwrap();
        let owner = SignalOwner::default();
        let mut context =
            Context::new(Arc::new(spy), cells, Duration::from_secs(10), owner, args.run_mode());
        match args.subcommand.run(&mut context).await {
            Err(Stop::Failed(_)) => FAILED,
            done => done.map(|()| context.exit_code()).unwrap(),
        }
    }

    #[tokio::test]
    async fn a_node_deleted_after_a_pattern_matched_it_is_not_an_error() {
        for subcommand in [
            "cat", "stat", "ls", "ls -l", "ls -d", "ls -ld", "ls -R", "rm", "rm -r", "who",
            "shards",
        ] {
            assert_eq!(code(&format!("zk {subcommand} /zk/nyc/d/*")).await, 0, "{subcommand}");
        }
        assert_eq!(code("zk cp /zk/nyc/d/* /zk/nyc/copies/").await, 0);
    }

    #[tokio::test]
    async fn a_missing_node_named_on_the_command_line_is_an_error() {
        for subcommand in ["cat", "stat", "ls", "ls -d", "ls -R", "rm", "rm -r", "who", "shards"] {
            assert_eq!(
                code(&format!("zk {subcommand} /zk/nyc/d/a /zk/nyc/d/none")).await,
                1,
                "{subcommand}"
            );
        }
    }
}
