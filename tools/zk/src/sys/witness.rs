//! `Witness`: an idle child process that reports the signals that it gets.
//!
//! The kernel does not tell whether a signal was sent to `zk` alone, to its process group, or to every process of a
//! service. A witness beside the job shows that. It is a shell, so that killing `zk` by name does not reach it.

use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::Pid;
use zkcells::Moment;

use super::signals::{Signal, shell_for_signals};

/// Prints the number of each signal until the input ends. `read` also fails when a signal interrupts it.
const SCRIPT: &str = r#"for n; do trap "echo $n; again=1" $n; done; while again=; read n || [ "$again" ]; do :; done"#;

/// How long a report counts. It is not used up, because `zk` may get one signal both directly and through its group.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);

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
        Ok(Witness { group, child: Some(shell.spawn()?), socket, reports: Vec::new() })
    }

    pub(super) fn has_pid(&self, pid: Pid) -> bool {
        self.child.as_ref().map(Pid::from_child) == Some(pid)
    }

    pub(super) fn mark_reaped(&mut self) {
        self.child = None;
    }

    /// Reads new reports and forgets old ones. It must be called regularly, because reports carry no time.
    pub(super) fn update(&mut self) {
        self.reports.retain(|(_, read_at)| read_at.elapsed() < REPORT_LIFETIME);
        let mut output = Vec::new();
        // Fails with `WouldBlock` when it has read everything.
        let _ = self.socket.read_to_end(&mut output);
        for number in String::from_utf8_lossy(&output).lines().flat_map(str::parse::<i32>) {
            self.reports.push((number, Moment::now()));
        }
    }

    /// Whether this witness shows that `signal` has recently reached `group`.
    pub(super) fn has_seen(&self, signal: Signal, group: Group) -> bool {
        self.group == group && self.reports.iter().any(|(number, _)| *number == signal.number())
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // After a failure, the shell exits at the end of its input.
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
