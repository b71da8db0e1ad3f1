//! `Witness`: an idle child process that reports the signals that it gets.
//!
//! The kernel does not tell whether a signal was sent to `zk` alone, to its process group, or to every process of a
//! service. A witness beside the job shows that. It is a shell, so that killing `zk` by name does not reach it.

use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, kill_process};
use zkcells::Moment;

use super::signals::{STOP_SIGNALS, Signal, shell_for_signals};

/// Prints the number of each signal until the input ends. `read` also fails when a signal interrupts it.
const SCRIPT: &str = r#"for n; do trap "echo $n; again=1" $n; done; while again=; read n || [ "$again" ]; do :; done"#;

/// How long a report counts. It is not used up, because `zk` may get one signal both directly and through its group.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);

/// How long a witness may take to send its last reports.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The process group of a witness.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Group {
    /// The group in which the command starts.
    Shared,
    /// Its own group, where only a sender that signals every process reaches it.
    Separate,
}

/// Dropping it kills the process.
pub(super) struct Witness {
    group: Group,
    /// `None` once it is reaped, because ids are reused.
    child: Option<Child>,
    socket: UnixStream,
    /// The numbers of recent signals, and when they were read.
    reports: Vec<(i32, Moment)>,
    /// The first signal that asked to stop, however long ago.
    stop_signal: Option<Signal>,
}

impl Witness {
    pub(super) fn spawn(group: Group) -> io::Result<Self> {
        let (socket, other) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let other = OwnedFd::from(other);
        let mut shell = shell_for_signals(SCRIPT);
        shell.stdin(other.try_clone()?).stdout(other).stderr(Stdio::null());
        if group == Group::Separate {
            shell.process_group(0);
        }
        Ok(Witness {
            group,
            child: Some(shell.spawn()?),
            socket,
            reports: Vec::new(),
            stop_signal: None,
        })
    }

    pub(super) fn has_pid(&self, pid: Pid) -> bool {
        self.child.as_ref().map(Pid::from_child) == Some(pid)
    }

    pub(super) fn mark_reaped(&mut self, status: ExitStatus) {
        self.child = None;
        // A signal kills the shell if it arrives before the traps are set.
        if let Some(number) = status.signal() {
            self.record(number);
        }
    }

    /// Reads new reports and forgets old ones. It must be called regularly, because reports carry no time.
    pub(super) fn update(&mut self) {
        self.reports.retain(|(_, read_at)| read_at.elapsed() < REPORT_LIFETIME);
        let mut output = Vec::new();
        // Fails with `WouldBlock` when it has read everything.
        let _ = self.socket.read_to_end(&mut output);
        for number in String::from_utf8_lossy(&output).lines().flat_map(str::parse::<i32>) {
            self.record(number);
        }
    }

    fn record(&mut self, number: i32) {
        self.reports.push((number, Moment::now()));
        let stop_signal = STOP_SIGNALS.iter().copied().find(|it| it.number() == number);
        self.stop_signal = self.stop_signal.or(stop_signal);
    }

    /// Lets the shell exit, and returns the first signal that asked it to stop.
    ///
    /// It blocks until the shell has run, because a job can exit before the signal that ended it is reported.
    pub(super) fn finish(mut self) -> Option<Signal> {
        // After a failure, only the reports that have arrived count.
        let _ = self.request_last_reports();
        self.update();
        self.kill();
        self.stop_signal
    }

    /// Ends the input of the shell, and makes the next `update` wait for the end of its output.
    fn request_last_reports(&self) -> io::Result<()> {
        if let Some(child) = &self.child {
            kill_process(Pid::from_child(child), rustix::process::Signal::CONT)?;
        }
        self.socket.set_read_timeout(Some(FINISH_TIMEOUT))?;
        self.socket.shutdown(Shutdown::Write)?;
        self.socket.set_nonblocking(false)
    }

    fn kill(&mut self) {
        // After a failure, the shell exits at the end of its input.
        if let Some(child) = &mut self.child
            && let Ok(status) = child.kill().and_then(|()| child.wait())
        {
            self.mark_reaped(status);
        }
    }

    /// Whether this witness shows that `signal` has recently reached `group`.
    pub(super) fn has_seen(&self, signal: Signal, group: Group) -> bool {
        self.group == group && self.reports.iter().any(|(number, _)| *number == signal.number())
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.kill();
    }
}
