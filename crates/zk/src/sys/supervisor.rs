//! `zk supervise`: the first process in the group of a command that `zk lock` or `zk elect` runs.
//!
//! The supervisor starts the command. It kills the group when its parent, which holds the lock, has exited or
//! has not extended the deadline in time.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus, getpgid, getpgrp, getpid, getppid,
    kill_process, kill_process_group, wait, waitid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::net::unix::pipe;
use tokio::signal::unix;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use zkcells_os::{process, since_boot};

use super::group::{ADOPTS_ORPHANS, KillScope, adopt_orphans, children, exit_code, feed_file};
use super::signals::Listener;

/// The longest time between two checks of the clock. Timers do not run while the machine is suspended.
const MAX_TICK: Duration = Duration::from_millis(250);

/// How long child processes may continue after the command has exited, before they get TERM. The last
/// process of a pipeline may still write, and a daemon needs time to leave the group.
const CHILDREN_GRACE: Duration = Duration::from_millis(500);

/// How many times the remaining processes are killed one by one.
const KILL_ROUNDS: u32 = 100;
/// The pause between two such rounds.
const KILL_PAUSE: Duration = Duration::from_millis(2);

/// The arguments of `zk supervise`.
#[derive(Debug, clap::Args)]
pub(crate) struct SuperviseArgs {
    /// The process that started this one
    #[arg(long)]
    parent: i32,
    /// The parent's file descriptor of the pipe that delivers the deadlines of the command
    #[arg(long)]
    feed: i32,
    /// The process group that gets the terminal back
    #[arg(long)]
    terminal: Option<i32>,
    /// Time between TERM and KILL for processes that the command leaves behind
    #[arg(long, value_parser = humantime::parse_duration)]
    kill_after: Duration,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs the command of `args`, and returns its exit code, or the code from `report_spawn_error`.
pub(crate) async fn supervise(
    args: SuperviseArgs,
    report_spawn_error: fn(&OsStr, io::Error) -> u8,
) -> io::Result<Option<u8>> {
    // Signals to the group are for the command. This process ignores them and exits last.
    let _hangups = Listener::for_hangup_unless_ignored()?;
    let mut ignored = Vec::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::quit(),
        SignalKind::terminate(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
        SignalKind::alarm(),
    ] {
        ignored.push(signal(kind)?);
    }
    let mut stops = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    let children = signal(SignalKind::child())?;
    // Processes whose parent has exited become our children, so that we can kill them.
    adopt_orphans()?;
    let mut options = std::fs::File::options();
    options.read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    let feed = pipe::Receiver::from_file(options.open(feed_file(args.parent, args.feed))?)?;
    let is_parent_alive = getppid().map(Pid::as_raw_pid) == Some(args.parent);
    let until = if is_parent_alive { next_deadline(&feed).await } else { None };
    let until =
        until.ok_or_else(|| io::Error::other("the process that holds the lock has exited"))?;
    // Invariant: clap requires at least one value.
    let Some((program, arguments)) = args.command.split_first() else { return Ok(None) };
    let code = match Command::new(program).args(arguments).spawn() {
        Ok(child) => {
            let command = Pid::from_child(&child);
            let mut supervisor = Supervisor { feed, until, children, command, status: None };
            if let Some(scope) = supervisor.monitor(&mut stops, args.kill_after).await {
                // Only a process of the foreground group may hand over the terminal, so do it before the kill.
                return_terminal(args.terminal);
                supervisor.kill(scope).await;
            }
            supervisor.status.and_then(exit_code)
        }
        Err(err) => Some(report_spawn_error(program, err)),
    };
    return_terminal(args.terminal);
    Ok(code)
}

/// Makes the process group `terminal` the foreground group again, if this group is in the foreground.
fn return_terminal(terminal: Option<i32>) {
    let Some(group) = terminal.and_then(Pid::from_raw) else { return };
    let stdin = io::stdin();
    if tcgetpgrp(&stdin).is_ok_and(|foreground| foreground == getpgrp()) {
        // Fails only if the terminal is gone, and then it is not needed.
        let _ = tcsetpgrp(&stdin, group);
    }
}

/// Waits for the next deadline of the group, as a time since boot.
///
/// Returns `None` if the pipe is closed: the process that holds the lock has exited.
///
/// # Cancel safety
///
/// Dropping the future loses no message.
async fn next_deadline(feed: &pipe::Receiver) -> Option<Duration> {
    let mut messages = [0; 1024];
    loop {
        feed.readable().await.ok()?;
        match feed.try_read(&mut messages) {
            Ok(0) => return None,
            Ok(length) => {
                // Messages of 8 bytes are written atomically, so none is incomplete.
                let last = messages.get(..length)?.chunks_exact(8).last()?;
                return Some(Duration::from_nanos(u64::from_le_bytes(last.try_into().ok()?)));
            }
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return None,
        }
    }
}

/// The state of the supervisor.
struct Supervisor {
    feed: pipe::Receiver,
    /// The deadline of the group, as a time since boot.
    until: Duration,
    children: unix::Signal,
    command: Pid,
    /// The exit status of the command, once it has exited.
    status: Option<WaitStatus>,
}

impl Supervisor {
    /// Waits until all other processes of the group have exited.
    ///
    /// Returns which processes to kill if a deadline passes or the parent exits first.
    async fn monitor(
        &mut self,
        stops: &mut unix::Signal,
        kill_after: Duration,
    ) -> Option<KillScope> {
        // When processes that the command has left behind get TERM, and KILL.
        let mut term_at = Duration::MAX;
        let mut kill_at = Duration::MAX;
        while self.has_processes(KillScope::Group) {
            let now = since_boot();
            if self.status.is_some() && kill_at == Duration::MAX {
                term_at = term_at.min(now.saturating_add(CHILDREN_GRACE));
                if term_at <= now {
                    kill_at = now.saturating_add(kill_after);
                    signal_group(Signal::TERM);
                    signal_group(Signal::CONT);
                }
            }
            if self.until <= now {
                return Some(KillScope::AllDescendants);
            }
            if kill_at <= now {
                return Some(KillScope::Group);
            }
            let next = if kill_at == Duration::MAX { term_at } else { kill_at };
            let left = self.until.min(next).saturating_sub(now);
            tokio::select! {
                until = next_deadline(&self.feed) => match until {
                    Some(until) => self.until = until,
                    None => return Some(KillScope::AllDescendants),
                },
                // The exit of each `ps` would end the wait.
                _ = self.children.recv(), if ADOPTS_ORPHANS || self.status.is_none() => {}
                // Undoes Ctrl-Z: a suspended command would keep the lock without working.
                _ = stops.recv() => signal_group(Signal::CONT),
                () = sleep(left.min(MAX_TICK)) => {}
            }
        }
        None
    }

    /// Kills our children until none is left. A process whose ancestors have exited becomes our child.
    async fn kill(&mut self, scope: KillScope) {
        if !ADOPTS_ORPHANS && (scope == KillScope::AllDescendants || self.status.is_none()) {
            // There is no time for `ps`.
            return signal_group(Signal::KILL);
        }
        for _ in 0..KILL_ROUNDS {
            if !self.has_processes(scope) {
                return;
            }
            let found = if ADOPTS_ORPHANS { children() } else { others_in_group() };
            for child in found {
                if scope == KillScope::AllDescendants || getpgid(Some(child)) == Ok(getpgrp()) {
                    // Fails without permission. Then killing the group below fails, too.
                    let _ = kill_process(child, Signal::KILL);
                }
            }
            sleep(KILL_PAUSE).await;
        }
        // Kills the processes that are not visible as children, and this process.
        signal_group(Signal::KILL);
    }

    /// Whether other processes are running. Reaps any that have exited.
    fn has_processes(&mut self, scope: KillScope) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.command => self.status = Some(status),
                Ok(Some(_)) => {}
                Ok(None) if scope == KillScope::AllDescendants => return true,
                Ok(None) => break,
                Err(Errno::INTR) => {}
                Err(_) if ADOPTS_ORPHANS => return false,
                Err(_) => break,
            }
        }
        if !ADOPTS_ORPHANS {
            return self.status.is_none() || !others_in_group().is_empty();
        }
        // A process that exits right now is reaped by the next call.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pgid(None), options).is_ok()
    }
}

/// Returns the other running processes of this group.
///
/// If `ps` fails, there seem to be none. Then the supervisor exits, and its parent kills the group.
fn others_in_group() -> Vec<Pid> {
    let group = getpgrp().as_raw_pid().to_string();
    let rows = process::ps(&["pgid", "stat"]).unwrap_or_default().into_iter();
    let members = rows.filter(
        |(_, row)| matches!(&row[..], [pgid, state] if *pgid == group && !state.starts_with('Z')),
    );
    let pids = members.filter_map(|(pid, _)| Pid::from_raw(pid.cast_signed()));
    pids.filter(|pid| *pid != getpid()).collect()
}

fn signal_group(signal: Signal) {
    // Cannot fail: this process is in the group.
    let _ = kill_process_group(getpgrp(), signal);
}
