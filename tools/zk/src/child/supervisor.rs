//! `zk supervise`: runs a job that needs a lease, and kills it if `zk` cannot.
//!
//! ```text
//! zk ── pipe: deadlines, signals ──▶ zk supervise ──▶ the command ──▶ its descendants
//! ```
//!
//! The supervisor exits when the job has ended. It kills the job when the pipe is closed or the deadline passes, so
//! nothing runs without the lock if `zk` or its whole process group is killed or stopped. If the supervisor is killed
//! instead, `zk` adopts the job and kills it.
//!
//! The parent-death signal cannot replace the supervisor. It would reach only one process, and none if `zk` is merely
//! suspended.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, PipeReader, PipeWriter, Write as _};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::sleep;
use zkcells::{Error, ErrorKind, Moment};
use zkcells_os::since_boot;

use super::job::{Awaited, Job, MAX_TICK};
use super::signals::Signals;
use crate::exit::{FAILED, NOT_EXECUTABLE, NOT_FOUND};
use crate::input::args::RunArgs;
use crate::sys::signals::{Signal, SignalSource};
use crate::sys::supervisor;
use crate::term::log;
use crate::term::output::print_error;

/// The arguments of `zk supervise`.
#[derive(Debug, clap::Args)]
pub(crate) struct SuperviseArgs {
    /// The process that started this one
    #[arg(long)]
    parent: u32,
    /// The pipe from that process
    #[arg(long)]
    feed: PathBuf,
    #[arg(long, value_parser = zkcells_text::parse_duration)]
    kill_after: Duration,
    #[arg(long)]
    leave_daemons: bool,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// A line of JSON in the pipe.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// How long the job may run. Both times count from the boot.
    Deadline {
        until: Duration,
        sent: Duration,
    },
    Forward(Signal, SignalSource),
}

/// The pipe to a supervisor.
pub(super) struct Feed {
    writer: PipeWriter,
    /// Keeps the pipe open until the supervisor has opened it.
    _reader: PipeReader,
}

impl Feed {
    pub(super) fn send(&mut self, message: &Message) {
        // Names and numbers always convert to JSON.
        let line = serde_json::to_string(message).unwrap_or_default() + "\n";
        // A short write is atomic. It fails only if a stopped supervisor has let the pipe fill up.
        let _ = self.writer.write_all(line.as_bytes());
    }
}

/// Returns the command that supervises the job of `args`. The job starts when it has been sent a deadline.
pub(super) fn prepare(args: &RunArgs) -> io::Result<(Command, Feed)> {
    let (reader, writer) = io::pipe()?;
    let mut command = supervisor::command(&reader, &writer)?;
    command.arg(format!("--parent={}", std::process::id()));
    command.arg(format!("--kill-after={}", humantime::format_duration(args.kill_after)));
    command.args(args.leave_daemons.then_some("--leave-daemons"));
    command.args(log::is_json().then_some("--log-format=json"));
    command.arg("--").args(&args.command);
    Ok((command, Feed { writer, _reader: reader }))
}

/// Runs the command of `args`, and returns its exit code.
pub(crate) fn run(args: SuperviseArgs) -> u8 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.and_then(|runtime| runtime.block_on(supervise(args))).unwrap_or_else(|err| {
        print_error(&Error::new("supervise", "", ErrorKind::Io).with_cause(err));
        FAILED
    })
}

async fn supervise(args: SuperviseArgs) -> io::Result<u8> {
    // A service manager signals every process, but this one must exit last.
    let _own_signals = Signals::for_jobs()?;
    let mut messages = read_messages(File::open(&args.feed)?)?;
    let mut deadline = Duration::ZERO;
    // The command starts only with a deadline in the future, which shows that the lease is still valid.
    while deadline <= since_boot() {
        // If the parent has exited, the file may belong to another process with its id.
        let message = if supervisor::is_parent(args.parent) { messages.recv().await } else { None };
        let Some(Message::Deadline { until, .. }) = message else {
            return Err(io::Error::other("the job was stopped before its command had started"));
        };
        deadline = until;
    }
    // Invariant: clap requires at least one value.
    let Some((program, arguments)) = args.command.split_first() else { return Ok(FAILED) };
    let awaited = if args.leave_daemons { Awaited::Command } else { Awaited::AllProcesses };
    let mut job = match Job::spawn(Command::new(program).args(arguments), awaited, args.kill_after)
    {
        Ok(job) => job,
        Err(err) => return Ok(report_spawn_error(program, err)),
    };
    job.detach();
    let status = wait(&mut job, deadline, &mut messages).await;
    Ok(job.exit_code(status))
}

/// Waits until `job` has ended. Kills it when `messages` end, or do not extend `deadline` in time.
async fn wait(
    job: &mut Job,
    mut deadline: Duration,
    messages: &mut mpsc::UnboundedReceiver<Message>,
) -> ExitStatus {
    while since_boot() < deadline || !messages.is_empty() {
        tokio::select! {
            biased;
            message = messages.recv() => match message {
                Some(Message::Deadline { until, .. }) => deadline = until,
                Some(Message::Forward(signal, source)) => job.forward(signal, source),
                None => break,
            },
            status = job.wait() => {
                forward_late_signals(job, messages).await;
                return status;
            }
            () = sleep(deadline.saturating_sub(since_boot()).min(MAX_TICK)) => {}
        }
    }
    job.kill_by(Moment::now());
    job.wait().await
}

/// Tells an ended `job` of the signals that `zk` got before that end, if they can change its exit code.
///
/// A signal to the whole group or service can end the job before `zk` forwards it. Messages that were sent later
/// show that `zk` has handled none. Two are needed, because the first may overtake the signal.
async fn forward_late_signals(job: &mut Job, messages: &mut mpsc::UnboundedReceiver<Message>) {
    let ended = since_boot();
    let mut later = 0;
    while later < 2 && job.may_be_cut_short() {
        match messages.recv().await {
            Some(Message::Forward(signal, source)) => job.forward(signal, source),
            Some(Message::Deadline { sent, .. }) => later += u8::from(sent > ended),
            None => break,
        }
    }
}

/// Returns the messages of `feed`, which end when the parent has exited.
fn read_messages(feed: File) -> io::Result<mpsc::UnboundedReceiver<Message>> {
    let (sender, messages) = mpsc::unbounded_channel();
    std::thread::Builder::new().spawn(move || {
        let lines = BufReader::new(feed).lines().map_while(Result::ok);
        for message in lines.map_while(|line| serde_json::from_str::<Message>(&line).ok()) {
            // Fails when this process is exiting.
            let _ = sender.send(message);
        }
    })?;
    Ok(messages)
}

/// Reports that `program` could not be started. Returns the exit code that shells use.
pub(crate) fn report_spawn_error(program: &OsStr, err: io::Error) -> u8 {
    let code = match err.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        _ => NOT_EXECUTABLE,
    };
    let program = program.to_string_lossy().into_owned();
    print_error(&Error::new("run", program, ErrorKind::Io).with_cause(err));
    code
}
