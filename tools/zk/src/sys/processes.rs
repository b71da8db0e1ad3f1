//! Finds, signals and reaps the processes of a command.
//!
//! On Linux, this process adopts the orphans among its descendants. So no process can leave the tree, and the kernel
//! knows when the last one has exited. A listing can miss a process that has just been forked, so KILL must be repeated.
//!
//! macOS gives orphans to `launchd`. There, an orphan is found only if it is in the command's own process group, or
//! was in the previous listing.
//!
//! A signal is not forwarded to a process that got it from its sender, because a second one would kill its cleanup.
//! Two idle child processes, each a [`Witness`], show who got it: one is in the process group in which the command
//! starts (the *shared group*), and the other in a separate group. [`recipients`] has the rule.
//!
//! An *orphan* is a descendant of the command whose parent has exited. A *request to stop* is a signal that is meant to
//! end the whole job, so its [`Reach`] is more than the command.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, setsid, wait, waitpid,
};
use tokio::signal::unix;
use zkcells::Moment;

use super::signals::{self, Reach, SignalSource};
use super::witness::{Group, Witness};

const ADOPTS_ORPHANS: bool = cfg!(target_os = "linux");

/// A command and its descendants. It reaps every child of this process, so only one may exist at a time.
pub(crate) struct Processes {
    command: Pid,
    status: Option<ExitStatus>,
    /// The process group in which the command starts; `None` if its leader is outside this container.
    shared_group: Option<Pid>,
    /// A process group that has only the command's processes, if it exists.
    own_group: Pid,
    /// Children that are not the command's, such as the daemons of earlier commands.
    earlier: Vec<Pid>,
    /// The last listing. Parents come before their children.
    found: Vec<Process>,
    had_orphans: bool,
    has_stopped_orphan: bool,
    /// Receives SIGCHLD.
    exits: unix::Signal,
    witnesses: Vec<Witness>,
    pending: Vec<PendingSignal>,
    /// The signal for the other processes, once the command has exited.
    after_command: Option<PendingSignal>,
}

/// A signal that has not been forwarded yet.
struct PendingSignal {
    signal: signals::Signal,
    source: SignalSource,
    reach: Reach,
    due: Moment,
    /// The processes that were outside the shared group when the signal arrived.
    outsiders: Vec<Pid>,
    /// The processes that are known to have got it already.
    reached: Vec<Pid>,
}

/// The processes of a job that got a signal directly from its sender.
#[derive(Debug, PartialEq, Eq)]
enum Recipients {
    Nobody,
    SharedGroup,
    All,
}

/// Returns who got a signal from `source`. `was_seen` says whether the witness in a group has reported it.
///
/// A terminal signals the shared group. Another process may signal `zk` alone, that group, or every process, which only
/// the witnesses show. Without a report, as on a system without a shell, the signal is forwarded to all its targets.
fn recipients(source: SignalSource, was_seen: impl Fn(Group) -> bool) -> Recipients {
    match source {
        SignalSource::Internal => Recipients::Nobody,
        SignalSource::Process if !was_seen(Group::Shared) => Recipients::Nobody,
        SignalSource::Process if was_seen(Group::Separate) => Recipients::All,
        SignalSource::Process | SignalSource::Keyboard => Recipients::SharedGroup,
    }
}

struct Process {
    pid: Pid,
    parent: Option<Pid>,
    group: Option<Pid>,
    name: String,
}

impl Processes {
    pub(crate) fn spawn(command: &mut Command) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        super::command::check_proc()?;
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let exits = unix::signal(unix::SignalKind::child())?;
        let before = candidates();
        if !ADOPTS_ORPHANS && before.is_empty() {
            return Err(io::Error::other("zk needs /bin/ps to find its processes, but ps failed"));
        }
        let children = before.iter().filter(|it| it.parent == Some(getpid()));
        let earlier = children.map(|child| child.pid).collect();
        let command = Pid::from_child(&command.spawn().map_err(explain_spawn_error)?);
        Ok(Processes {
            command,
            status: None,
            shared_group: before.iter().find(|it| it.pid == getpid()).and_then(|it| it.group),
            own_group: command,
            earlier,
            found: Vec::new(),
            had_orphans: false,
            has_stopped_orphan: false,
            exits,
            witnesses: Vec::new(),
            pending: Vec::new(),
            after_command: None,
        })
    }

    /// Like [`spawn`](Self::spawn), for a command to which signals are forwarded.
    pub(crate) fn spawn_with_witnesses(command: &mut Command) -> io::Result<Self> {
        // Before the command, which may stop the shared group: a witness that is just leaving it would miss the CONT.
        let separate = Witness::spawn(Group::Separate).ok();
        let mut processes = Processes::spawn(command)?;
        processes.earlier.retain(|pid| !separate.as_ref().is_some_and(|it| it.has_pid(*pid)));
        processes.witnesses.extend(separate);
        // After the command, so that it cannot report a signal that the command has missed.
        processes.witnesses.extend(Witness::spawn(Group::Shared).ok());
        Ok(processes)
    }

    /// Moves this process into a new session, so that it keeps running if the command's group is stopped or killed.
    ///
    /// A new group is not enough: the command's exit could then orphan the old group, to which the kernel sends HUP if
    /// one of its members is stopped.
    pub(crate) fn detach(&mut self) {
        // `setsid` fails for the leader of a process group, which a supervisor can be on macOS.
        if setsid().is_err() {
            self.own_group = getpid();
        }
    }

    /// Reaps the children that have exited. Returns the exit status of the command, once it has one.
    pub(crate) fn reap(&mut self) -> Option<ExitStatus> {
        self.reap_children();
        self.status
    }

    /// Reaps the children that have exited. Returns whether the kernel still knows a child of this process.
    fn reap_children(&mut self) -> bool {
        loop {
            let reaped = if ADOPTS_ORPHANS {
                wait(WaitOptions::NOHANG)
            } else {
                waitpid(Some(self.command), WaitOptions::NOHANG)
            };
            match reaped {
                // A later process may reuse the command's id.
                Ok(Some((pid, status))) if pid == self.command && self.status.is_none() => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()));
                }
                Ok(Some((pid, status))) => {
                    match self.witnesses.iter_mut().find(|it| it.has_pid(pid)) {
                        Some(witness) => witness.mark_reaped(),
                        // A signal to the whole group can end an orphan before `zk` reports that signal.
                        None => self.had_orphans |= self.status.is_some() || was_signalled(status),
                    }
                    self.earlier.retain(|child| *child != pid);
                }
                other => return !matches!(other, Err(Errno::CHILD)),
            }
        }
    }

    /// Whether an orphan was killed, was reaped after the command, or was running when a request to stop arrived.
    pub(crate) fn had_orphans(&self) -> bool {
        self.had_orphans
    }

    /// Whether a request to stop was forwarded to a process that had lost its parent.
    pub(crate) fn has_stopped_orphan(&self) -> bool {
        self.has_stopped_orphan
    }

    /// Reaps the children, and returns whether all processes have exited, including those that may not be signalled.
    pub(crate) fn reap_all(&mut self) -> bool {
        // Witnesses are children, too. So they must go before the kernel can confirm that no child is left.
        if !self.witnesses.is_empty() {
            if self.reap().is_none() || !self.list().is_empty() {
                return false;
            }
            self.witnesses.clear();
        }
        let has_children = self.reap_children();
        if self.status.is_none() {
            false
        } else if ADOPTS_ORPHANS && self.earlier.is_empty() {
            !has_children
        } else {
            self.try_list().is_some_and(|pids| pids.is_empty())
        }
    }

    /// Waits until a child may have exited. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        // On macOS, the exit of each `ps` would end the wait.
        if (!ADOPTS_ORPHANS && self.status.is_some()) || self.exits.recv().await.is_none() {
            std::future::pending().await
        }
    }

    /// Schedules `signal` for the processes in `reach`, after the delay of its `source`.
    pub(crate) fn signal(&mut self, signal: signals::Signal, source: SignalSource, reach: Reach) {
        self.list();
        self.had_orphans |= reach != Reach::Command && !self.orphans().is_empty();
        let outsiders = self.found.iter().filter(|it| it.group != self.shared_group);
        let outsiders = outsiders.map(|it| it.pid).collect();
        let due = Moment::after(source.delay());
        let reached = Vec::new();
        self.pending.push(PendingSignal { signal, source, reach, due, outsiders, reached });
        self.send_due_signals();
    }

    /// Sends the scheduled signals that are due, and returns when the next one is. It must be called regularly.
    pub(crate) fn send_due_signals(&mut self) -> Option<Moment> {
        self.witnesses.iter_mut().for_each(Witness::update);
        self.pending.retain(|it| it.reach != Reach::Command || self.status.is_none());
        if let Some(rest) = self.after_command.take_if(|_| self.status.is_some()) {
            // Workers that the command has just stopped itself get a moment to exit.
            self.pending.push(PendingSignal { due: Moment::after(rest.source.delay()), ..rest });
        }
        while let Some(index) = self.pending.iter().position(|it| it.due.is_past()) {
            let next = self.pending.remove(index);
            // Requests to stop are merged, because `timeout` sends two to `zk`.
            self.pending.retain(|it| {
                let is_request_to_stop = it.reach != Reach::Command;
                let is_covered_by_next = it.signal == next.signal && it.reach <= next.reach;
                !(is_request_to_stop && is_covered_by_next)
            });
            let all = self.list();
            let targets = if next.reach == Reach::Command { self.running_command() } else { all };
            let spares_others = next.reach == Reach::CommandFirst && self.status.is_none();
            let orphans = self.orphans();
            let reached = self.already_reached(&next);
            for pid in targets {
                // A process that may not be signalled is waited for, so errors are ignored.
                if !reached.contains(&pid) && (pid == self.command || !spares_others) {
                    let _ = kill_process(pid, next.signal.into());
                    self.has_stopped_orphan |= orphans.contains(&pid);
                }
                // A suspended process handles a signal only after it is continued.
                let _ = kill_process(pid, Signal::CONT);
            }
            if next.signal == signals::Signal::Terminate {
                self.after_command = spares_others.then_some(PendingSignal { reached, ..next });
            }
        }
        self.pending.iter().map(|it| it.due).min()
    }

    /// Returns the listed processes that have lost their parent.
    fn orphans(&self) -> Vec<Pid> {
        let has_parent = |child: &Process| self.found.iter().any(|it| child.parent == Some(it.pid));
        let orphans = self.found.iter().filter(|it| it.pid != self.command && !has_parent(it));
        orphans.map(|it| it.pid).collect()
    }

    /// Returns the listed processes that got `pending` from its sender, and those that they have started since.
    fn already_reached(&self, pending: &PendingSignal) -> Vec<Pid> {
        let was_seen = |group| self.witnesses.iter().any(|it| it.has_seen(pending.signal, group));
        let direct = recipients(pending.source, was_seen);
        let mut reached = pending.reached.clone();
        for process in &self.found {
            // The child of a process that has got the signal may be doing its cleanup, unless it was already running in
            // another group when the signal arrived.
            let is_cleanup = !pending.outsiders.contains(&process.pid)
                && process.parent.is_some_and(|it| reached.contains(&it));
            let is_addressed = direct == Recipients::All
                || (direct == Recipients::SharedGroup && process.group == self.shared_group);
            if is_cleanup || is_addressed {
                reached.push(process.pid);
            }
        }
        reached
    }

    /// Sends KILL to the processes that exist now.
    pub(crate) fn kill(&mut self) {
        for pid in self.list() {
            // `reap_all` shows the result.
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    /// Returns the name and id of each visible process.
    pub(crate) fn names(&mut self) -> Vec<String> {
        self.list();
        self.found.iter().map(|it| format!("{} (pid {})", it.name, it.pid.as_raw_pid())).collect()
    }

    fn running_command(&self) -> Vec<Pid> {
        if self.status.is_none() { vec![self.command] } else { Vec::new() }
    }

    /// Like [`try_list`](Self::try_list), but falls back to the running command if that finds nothing.
    fn list(&mut self) -> Vec<Pid> {
        self.try_list().filter(|pids| !pids.is_empty()).unwrap_or_else(|| self.running_command())
    }

    /// Lists the processes; `None` if that fails, as `ps` does at the limit of processes.
    ///
    /// Parents come first, so that a script gets a signal before it sees its step fail and starts the next one.
    /// Ids are reused, so the result must not be kept.
    fn try_list(&mut self) -> Option<Vec<Pid>> {
        let mut rest = candidates();
        if rest.is_empty() {
            return None;
        }
        let own = getpid();
        let is_orphan = |process: &Process| {
            process.group == Some(self.own_group)
                || process.group == Some(self.command)
                || self.found.iter().any(|it| it.pid == process.pid && it.group == process.group)
        };
        rest.retain(|it| it.pid != own && !self.earlier.contains(&it.pid));
        rest.retain(|it| !self.witnesses.iter().any(|witness| witness.has_pid(it.pid)));
        let (mut found, mut rest): (Vec<Process>, Vec<Process>) = rest
            .into_iter()
            .partition(|it| it.parent == Some(own) || (!ADOPTS_ORPHANS && is_orphan(it)));
        let mut pids = Vec::new();
        // This is a breadth-first search, whose queue is the part of `found` that is not in `pids` yet.
        while let Some(parent) = found.get(pids.len()).map(|it| it.pid) {
            pids.push(parent);
            found.extend(rest.extract_if(.., |it| it.parent == Some(parent)));
        }
        self.found = found;
        Some(pids)
    }
}

/// Reaps the daemons of earlier commands as they exit. No [`Processes`] may exist meanwhile.
pub(crate) async fn reap_daemons() {
    if ADOPTS_ORPHANS && let Ok(mut exits) = unix::signal(unix::SignalKind::child()) {
        while matches!(wait(WaitOptions::NOHANG), Ok(Some(_))) || exits.recv().await.is_some() {}
    }
}

/// Whether a process was killed by a signal, or has reported that as a shell does.
fn was_signalled(status: WaitStatus) -> bool {
    status.exit_status().is_none_or(|code| code > 128)
}

fn explain_spawn_error(err: io::Error) -> io::Error {
    if err.raw_os_error() != Some(Errno::NOEXEC.raw_os_error()) {
        return err;
    }
    io::Error::other(format!("{err}; a script needs a first line such as #!/bin/sh"))
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse::<i32>().ok().filter(|pid| *pid > 0)?)
}

/// Returns at least this process and its descendants. Zombies count, because their other threads may still run.
#[cfg(target_os = "linux")]
fn candidates() -> Vec<Process> {
    use std::fs;
    let entries = |dir: String| fs::read_dir(dir).into_iter().flatten().flatten();
    // A host may have very many processes, so all are read only if the kernel does not list children.
    let first: Vec<Pid> = if fs::metadata("/proc/thread-self/children").is_ok() {
        vec![getpid()]
    } else {
        entries("/proc".into()).filter_map(|it| parse_pid(it.file_name().to_str()?)).collect()
    };
    let mut next: Vec<_> = first.into_iter().map(|pid| (pid, None)).collect();
    let mut found = Vec::new();
    while let Some((pid, parent)) = next.pop() {
        for thread in entries(format!("/proc/{}/task", pid.as_raw_pid())) {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            next.extend(
                children.split_whitespace().filter_map(parse_pid).map(|it| (it, Some(pid))),
            );
        }
        // The format is `pid (name) state parent group`, and the name may hold any bytes.
        let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).unwrap_or_default();
        let stat = String::from_utf8_lossy(&stat);
        if let Some((name, fields)) = stat.split_once('(').and_then(|it| it.1.rsplit_once(')')) {
            let id = |index: usize| fields.split_whitespace().nth(index).and_then(parse_pid);
            found.push(Process { pid, parent: id(1), group: id(2), name: name.into() });
        } else if parent.is_some() && rustix::process::test_kill_process(pid) != Err(Errno::SRCH) {
            // With `hidepid`, only its parent shows it. Its own children are adopted when it has been killed.
            found.push(Process { pid, parent, group: None, name: "hidden".into() });
        }
    }
    found
}

/// Returns all running processes, or none if `ps` fails.
#[cfg(target_os = "macos")]
fn candidates() -> Vec<Process> {
    let rows = zkcells_os::process::ps(&["stat", "ppid", "pgid", "ucomm"]).unwrap_or_default();
    let parse = |(pid, row): (u32, Vec<String>)| match &row[..] {
        [state, parent, group, name @ ..] if !state.starts_with('Z') => Some(Process {
            pid: Pid::from_raw(pid.cast_signed())?,
            parent: parse_pid(parent),
            group: parse_pid(group),
            name: name.join(" "),
        }),
        _ => None,
    };
    rows.into_iter().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_signal_from_another_process_needs_witnesses() {
        let both = [Group::Shared, Group::Separate];
        let rows: [(SignalSource, &[Group], Recipients); 7] = [
            (SignalSource::Keyboard, &[], Recipients::SharedGroup),
            (SignalSource::Keyboard, &both, Recipients::SharedGroup),
            (SignalSource::Process, &both, Recipients::All),
            (SignalSource::Process, &[Group::Shared], Recipients::SharedGroup),
            (SignalSource::Process, &[Group::Separate], Recipients::Nobody),
            (SignalSource::Process, &[], Recipients::Nobody),
            (SignalSource::Internal, &both, Recipients::Nobody),
        ];
        for (row, (source, reports, expected)) in rows.into_iter().enumerate() {
            let found = recipients(source, |group| reports.contains(&group));
            assert_eq!(found, expected, "row {row}");
        }
    }
}
