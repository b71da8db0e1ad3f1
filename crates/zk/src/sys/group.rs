//! Starts a command in its own process group, which is killed when this process exits.
//!
//! ```text
//! zk ──── pipe: deadline ────▶ zk supervise ──▶ the command ──▶ its child processes
//!                              └──────────── process group ───────────────┘
//! ```
//!
//! The first process of the group is `zk supervise`. It gets the deadline of the group through a pipe, and
//! kills the group at that time, or when the pipe is closed. So no process keeps running without the lock if
//! this process is killed or stopped. This process also signals the group directly, in case the
//! supervisor does not respond.
//!
//! Deadlines are times since boot. On Linux, descendants that leave the group are found too.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::io::{IsTerminal as _, PipeReader};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus, getpgrp, getpid, kill_process,
    kill_process_group, test_kill_process_group, waitid, waitpgid, waitpid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::net::unix::pipe;
use tokio::signal::unix;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use zkcells_os::since_boot;

use super::signals;

/// Whether [`adopt_orphans`] has an effect. If not, only the process group shows what a command has started.
pub(super) const ADOPTS_ORPHANS: bool = cfg!(target_os = "linux");

/// How long to wait for processes to exit after KILL. A process that hangs in the kernel may take longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A process group. Dropping it kills all its processes.
#[derive(Debug)]
pub(crate) struct ProcessGroup {
    /// The first process, the supervisor.
    leader: Pid,
    /// Sends the deadline of the group to the supervisor.
    feed: pipe::Sender,
    /// Keeps the pipe open until the supervisor has opened it.
    _feed_reader: PipeReader,
    /// Receives SIGCHLD.
    children: unix::Signal,
    reaped: bool,
    /// Children that this process had before, such as through `exec`. They are not the command's, so they are spared.
    earlier_children: Vec<Pid>,
}

/// Which processes to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KillScope {
    /// The processes in the group.
    Group,
    /// All descendants of the command, including any that left the group.
    AllDescendants,
}

/// Returns the exit code of a process, as shells do: 128 plus the number of the signal that killed it.
pub(super) fn exit_code(status: WaitStatus) -> Option<u8> {
    let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
    u8::try_from(code?).ok()
}

impl ProcessGroup {
    /// Starts `command` with additional environment variables, and with `input` as its standard input.
    ///
    /// The group may run until `until`, which can be extended. `flags` are passed to `zk supervise`.
    pub(crate) fn start(
        command: &[OsString],
        environment: &[(&str, String)],
        input: Option<File>,
        until: Duration,
        flags: &[String],
    ) -> io::Result<ProcessGroup> {
        // If the supervisor is killed, its descendants become our children, so that we can kill them.
        adopt_orphans()?;
        let children = signal(SignalKind::child())?;
        let mut earlier_children = self::children();
        // Reaps the daemons of earlier commands that have exited since.
        earlier_children
            .retain(|child| !matches!(waitpid(Some(*child), WaitOptions::NOHANG), Ok(Some(_))));
        let (feed_reader, feed) = io::pipe()?;
        let feed = pipe::Sender::from_owned_fd(OwnedFd::from(feed))?;
        let terminal = foreground().filter(|_| input.is_none());
        let mut supervisor = if cfg!(target_os = "linux") {
            // Works even if an update has replaced the file.
            Command::new("/proc/self/exe")
        } else {
            // The supervisor inherits the descriptor; see `feed_file`.
            rustix::io::fcntl_setfd(&feed_reader, rustix::io::FdFlags::empty())?;
            Command::new(std::env::current_exe()?)
        };
        supervisor.arg0("zk").arg("supervise").process_group(0);
        supervisor.arg(format!("--parent={}", getpid().as_raw_nonzero()));
        supervisor.arg(format!("--feed={}", feed_reader.as_raw_fd()));
        supervisor.args(flags);
        if let Some(input) = input {
            supervisor.stdin(input);
        }
        if let Some(group) = terminal {
            supervisor.arg(format!("--terminal={}", group.as_raw_nonzero()));
        }
        supervisor
            .arg("--")
            .args(command)
            .envs(environment.iter().map(|(key, value)| (key, value)));
        let leader = Pid::from_child(&supervisor.spawn()?);
        let group = ProcessGroup {
            leader,
            feed,
            _feed_reader: feed_reader,
            children,
            reaped: false,
            earlier_children,
        };
        if terminal.is_some() {
            // Fails only if the terminal is gone, and then it is not needed.
            let _ = tcsetpgrp(io::stdin(), leader);
        }
        // The supervisor waits for this message before it starts the command.
        group.set_deadline(until);
        Ok(group)
    }

    /// Lets the group run until `until`.
    pub(crate) fn set_deadline(&self, until: Duration) {
        let nanos = until.as_nanos().try_into().unwrap_or(u64::MAX);
        // Fails if a stopped supervisor has not read the pipe. It gets the next message.
        let _ = self.feed.try_write(&u64::to_le_bytes(nanos));
    }

    /// Sends a signal to all processes of the group, and resumes stopped ones.
    pub(crate) fn signal(&self, signal: signals::Signal) {
        for signal in [signal.into(), Signal::CONT] {
            // Fails if the group has exited.
            let _ = kill_process_group(self.leader, signal);
        }
    }

    /// Kills the group.
    pub(crate) fn kill(&self) {
        if !self.reaped {
            // Fails if the group has exited.
            let _ = kill_process_group(self.leader, Signal::KILL);
        }
    }

    /// Waits until the supervisor has exited.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect. Another call continues to wait.
    pub(crate) async fn exited(&mut self) {
        while !self.has_exited() {
            if self.children.recv().await.is_none() {
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    fn has_exited(&self) -> bool {
        // Without NOWAIT, the pid would be free, and another group could get it.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        // macOS also reports a process that is only stopped.
        let status = waitid(WaitId::Pid(self.leader), options);
        status.map_or(true, |status| status.is_some_and(|status| !status.stopped()))
    }

    /// Kills the remaining processes, waits until they have exited, and returns the exit code.
    ///
    /// The second value is `false` if some processes could not be killed. Call this after
    /// [`exited`](Self::exited).
    pub(crate) async fn finish(mut self, scope: KillScope) -> (Option<u8>, bool) {
        self.kill();
        let mut code = None;
        let deadline = since_boot() + KILL_TIMEOUT;
        loop {
            while let Ok(Some((pid, status))) = waitpgid(self.leader, WaitOptions::NOHANG) {
                if pid == self.leader {
                    self.reaped = true;
                    code = exit_code(status);
                }
            }
            let escaped = if scope == KillScope::AllDescendants { self.kill_escaped() } else { 0 };
            let has_exited = escaped == 0 && test_kill_process_group(self.leader).is_err();
            if has_exited || deadline <= since_boot() {
                return (code, has_exited);
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Kills descendants that left the group, and returns their number.
    ///
    /// They became our children when the supervisor exited.
    fn kill_escaped(&self) -> usize {
        let children = self::children().into_iter();
        let escaped = children.filter(|child| !self.earlier_children.contains(child));
        let killed = escaped.map(|child| {
            // Fails without permission. The caller then reports that a process is left.
            let _ = kill_process(child, Signal::KILL);
            let _ = waitpid(Some(child), WaitOptions::NOHANG);
        });
        killed.count()
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the process group of `zk`, if it may give the terminal to the command.
///
/// It may if it is in the foreground, and standard input and output are both a terminal. In a pipeline,
/// another program such as `less` may need the terminal.
fn foreground() -> Option<Pid> {
    let terminal = io::stdin();
    if !terminal.is_terminal() || !io::stdout().is_terminal() {
        return None;
    }
    let own = getpgrp();
    (tcgetpgrp(&terminal).ok()? == own).then_some(own)
}

/// Makes this process the parent of descendants whose parent exits, if the system can.
pub(super) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

/// Returns the file through which the supervisor opens the descriptor `number` of its `parent`.
pub(super) fn feed_file(parent: i32, number: i32) -> String {
    if cfg!(target_os = "linux") {
        format!("/proc/{parent}/fd/{number}")
    } else {
        format!("/dev/fd/{number}")
    }
}

/// Returns the children of this process; none without [`ADOPTS_ORPHANS`].
pub(super) fn children() -> Vec<Pid> {
    let mut children = Vec::new();
    if !ADOPTS_ORPHANS {
        return children;
    }
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    for thread in threads {
        let list = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        let pids = list.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
        children.extend(pids);
    }
    children
}
