//! The life cycle of one `zk` run, from the parsed arguments to the exit code.
//!
//! `run` reads the configuration, connects, runs the verb (subcommand), handles signals and closes all
//! sessions.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use crate::cells::{Cells, CellsBuilder};
use crate::conn::Conn;
use crate::conn::meta::pool::ConnCache;
use crate::conn::meta::{MetaConn, dialer};
use crate::conn::timeout::WithTimeout;
use crate::model::{CellName, Deadline, Error, ErrorKind, Hosts, UNNAMED_CELL};

use super::args::{Args, Verb};
use super::child::signals::{self, Owner, SignalOwner, Signals};
use super::child::supervise;
use super::commands::acl;
use super::context::{Context, FAILED, LOST};
use super::dispatch;
use super::term::warnings::{self, Warnings};

/// How long sessions may take to close after a signal or a lost lock, when cells may be unreachable.
const CLOSE_TIMEOUT_ON_ABORT: Duration = Duration::from_secs(2);

/// How long a session that only read may take to close. The request has been sent by then, and waiting for
/// a distant cell would double the time of a short command.
pub(super) const CLOSE_TIMEOUT_AFTER_READS: Duration = Duration::from_millis(50);

/// How long a verb may still print after a signal.
const FINAL_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the command line, and returns the exit code.
pub(super) fn run(args: Args) -> Result<u8, Error> {
    match args.verb {
        Verb::Supervise(args) => return Ok(supervise::run(args)),
        Verb::Completion(args) => return super::commands::completion::run(&args).map(|()| 0),
        Verb::Man(args) => return super::commands::man::run(&args).map(|()| 0),
        _ => super::term::names::set(&args),
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(start_error)?;
    #[cfg(feature = "serve")]
    if let Verb::Serve(serve) = &args.verb {
        let cells = if serve.is_gateway() { Some(cells(&args)?) } else { None };
        warnings::install(Warnings::All);
        let root = args.only_server().map(|_| CellName::local());
        if let Verb::Serve(serve) = args.verb {
            return runtime.block_on(super::commands::serve::run(*serve, cells, root));
        }
    }
    let cells = cells(&args)?;
    let code = runtime.block_on(run_verb(args, cells));
    acl::restore_terminal();
    // Does not wait for threads that block on standard input or output.
    runtime.shutdown_background();
    code
}

/// Builds the configuration from the global options.
pub(super) fn cells(args: &Args) -> Result<Cells, Error> {
    let mut builder = Cells::builder();
    if let Some(addrs) = args.only_server() {
        builder = with_single_quorum(builder, &addrs)?;
    } else if args.verb.needs_no_cells() {
        builder = with_single_quorum(builder, "memory:")?;
    } else if let Some(file) = &args.config {
        builder = builder.config_file(file);
    }
    if let (Some(cell), None) = (&args.local_cell, args.only_server()) {
        builder = builder.local_cell(cell);
    }
    if let (Some(addrs), None) = (&args.global_addrs, args.only_server()) {
        builder = builder.global_addrs(addrs);
    }
    if let Some(timeout) = args.session_timeout {
        builder = builder.session_timeout(timeout);
    }
    if args.needs_null_data() {
        builder = builder.null_data();
    }
    if let Some(tls) = args.access.tls() {
        builder = builder.tls(tls);
    }
    args.access.credentials()?.into_iter().fold(builder, CellsBuilder::auth).build()
}

/// Configures the whole tree of the servers `addrs` as the local cell.
pub(super) fn with_single_quorum(
    builder: CellsBuilder,
    addrs: &str,
) -> Result<CellsBuilder, Error> {
    if !addrs.starts_with("memory:") {
        addrs.parse::<Hosts>().map_err(|err| err.with_op("--server"))?;
    }
    let config = json!({ UNNAMED_CELL: { "addrs": addrs, "root": "/" } });
    Ok(builder.config_json(config.to_string()).local_cell(UNNAMED_CELL))
}

fn start_error(err: std::io::Error) -> Error {
    Error::new("start", "", ErrorKind::Unexpected).with_cause(err)
}

/// Returns a connection to all cells, or to the local cell alone with `/` as its root.
pub(super) fn connect(
    cells: Cells,
    is_single_quorum: bool,
    give_up_after: Option<Duration>,
) -> Result<Arc<dyn Conn>, Error> {
    let dialers = dialer::defaults(give_up_after);
    match is_single_quorum {
        false => Ok(Arc::new(MetaConn::with_dialers(cells, dialers))),
        true => ConnCache::with_dialers(cells, dialers).conn(&CellName::local()),
    }
}

async fn run_verb(args: Args, cells: Cells) -> Result<u8, Error> {
    let mut signals = Signals::new().map_err(start_error)?;
    let (give_up_after, is_single_quorum) = (args.give_up_after(), args.only_server().is_some());
    warnings::install(match args.verb {
        Verb::Watch(_) => Warnings::All,
        _ if give_up_after.is_none() => Warnings::Early,
        _ => Warnings::Off,
    });
    let tree = connect(cells.clone(), is_single_quorum, give_up_after)?;
    let (conn, timeout): (Arc<dyn Conn>, Duration) = match args.timeout {
        // The verb applies `--timeout` itself, to its whole wait.
        _ if args.verb.waits() => (tree, Deadline::DEFAULT),
        timeout => {
            let timeout = timeout.unwrap_or(Deadline::DEFAULT);
            (Arc::new(WithTimeout::new(tree, timeout)), timeout)
        }
    };
    let owner = SignalOwner::default();
    let mut context = Context::new(conn.clone(), cells, timeout, owner.clone(), &args);
    let close_timeout = if args.verb.only_reads() { CLOSE_TIMEOUT_AFTER_READS } else { timeout };
    let extra_conns = context.extra_conns.clone();
    // In a task of its own, because a verb may block on a full pipe, and signals must still work.
    let mut verb = tokio::spawn(async move {
        let done = dispatch(&mut context, args.verb).await;
        let code = context.finish(done);
        // Scripts test for missing nodes, and should not wait for hints.
        if let Some(path) = context.first_missing.get().filter(|_| std::io::stderr().is_terminal())
        {
            super::term::suggest::print(&context, path).await;
        }
        code
    });
    let (code, close_timeout) = tokio::select! {
        ended = &mut verb => match ended {
            // The caller should learn soon that a lock was lost. The cell is probably unreachable, too.
            Ok(LOST) => (LOST, close_timeout.min(CLOSE_TIMEOUT_ON_ABORT)),
            Ok(code) => (code, close_timeout),
            Err(err) if err.is_panic() => std::panic::resume_unwind(err.into_panic()),
            // Cannot happen: only the branch below aborts the task.
            Err(_) => (FAILED, timeout),
        },
        signal = signal_for_process(&mut signals, &owner) => {
            verb.abort();
            // Lets the verb print what its destructors have to report, unless it blocks.
            let _ = tokio::time::timeout(FINAL_OUTPUT_TIMEOUT, &mut verb).await;
            (signals::exit_code(signal), timeout.min(CLOSE_TIMEOUT_ON_ABORT))
        }
    };
    // Forgets signals that the verb has handled.
    let fresh = if owner.claim(Owner::Process) { None } else { Signals::new().ok() };
    let mut signals = fresh.unwrap_or(signals);
    let extra_conns = std::mem::take(&mut *extra_conns.lock());
    let closed = futures::future::join_all(extra_conns.values().chain([&conn]).map(Conn::close));
    tokio::select! {
        // If a session cannot be closed, the servers end it. The exit code does not change.
        _ = tokio::time::timeout(close_timeout, closed) => Ok(code),
        signal = signals.recv() => Ok(signals::exit_code(signal)),
    }
}

/// Waits for a signal that the verb does not handle itself.
async fn signal_for_process(signals: &mut Signals, owner: &SignalOwner) -> Signal {
    loop {
        let signal = signals.recv().await;
        if owner.claim(Owner::Process) {
            return signal;
        }
    }
}
