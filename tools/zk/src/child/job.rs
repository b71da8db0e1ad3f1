//! `Job`: runs a command, forwards signals to its processes, and waits until they have exited.
//!
//! As under `flock`, the command stays in the process group of `zk`. So it can use the terminal, also in a pipeline,
//! and Ctrl-C reaches both the command and the calling script.
//!
//! The *command* is the process that is started, and the *job* also includes its descendants. A *stop signal* is HUP,
//! INT or TERM. *Background work* is a process that the command does not wait for, such as an orphan.
//!
//! A signal from another process is forwarded only after [`SignalSource::delay`], because its sender may signal the
//! job, too. *Witnesses* are idle child processes that report such signals, so that no process gets one twice.
//!
//! The first row that applies gives the exit code:
//!
//! | case | exit code |
//! |---|---|
//! | the command has failed, or was killed | its own, as in shells |
//! | the time for KILL has come | 137 |
//! | a stop signal has cut background work short | 128 plus the number of the signal |
//! | otherwise | 0 |
//!
//! If both middle rows apply, a stop signal that arrives after the last KILL sets the code.

use std::io;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use tokio::time::sleep;
use zkcells::Moment;

use super::signals::{self, Signals};
use crate::exit::FAILED;
use crate::sys::command;
use crate::sys::processes::{Processes, reap_daemons};
use crate::sys::signals::{Reach, Signal, SignalSource};
use crate::term::output::print_message;

/// The longest time between two checks of the clock. Timers do not run while the machine is suspended.
pub(super) const MAX_TICK: Duration = Duration::from_millis(250);
/// The shortest time between two checks of the clock, and between two rounds of KILL.
pub(super) const MIN_TICK: Duration = Duration::from_millis(5);

/// How long processes may outlive the command, or KILL, before they are named.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// How long processes may outlive an interrupted command before they get TERM. Shells start background processes
/// with INT ignored.
const TERM_AFTER: Duration = Duration::from_secs(1);
/// How long a job that is dropped waits for its processes to exit.
const DROP_TIMEOUT: Duration = Duration::from_millis(500);
/// The exit code after KILL, as in shells.
const KILLED: u8 = 137;

/// What a job waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// The command, or all processes once the job is being stopped.
    Command,
    AllProcesses,
    /// Only the command, which is never killed after a signal. HUP asks it to reload, and reaches no other process.
    Service,
}

/// A running command and its descendants. Dropping it before its end kills them.
///
/// Three events are tracked separately, because they can happen in any order: a signal asks the job to stop
/// (`stop_signal`), the command exits before its descendants (`command_exited_at`), and KILL is scheduled (`kill_at`).
pub(crate) struct Job {
    processes: Processes,
    /// Starts as the caller's choice, and becomes `AllProcesses` once the job is being stopped or killed.
    awaited: Awaited,
    kill_after: Duration,
    /// The last signal that asked the job to stop.
    stop_signal: Option<Signal>,
    /// When the command was first seen to have exited while the job had not ended.
    command_exited_at: Option<Moment>,
    /// When all remaining processes get KILL. It only ever moves earlier.
    kill_at: Option<Moment>,
    /// The exit code that replaces the command's success, because a signal has cut its other processes short.
    failure_code: Option<u8>,
    /// The reason that was printed last, so that it is not repeated at each tick.
    last_report: &'static str,
}

impl Job {
    /// Starts `command`. After a signal that asks it to stop, it has `kill_after` to exit.
    pub(crate) fn spawn(
        command: &mut Command,
        awaited: Awaited,
        kill_after: Duration,
    ) -> io::Result<Job> {
        Ok(Job::new(Processes::spawn_with_witnesses(command)?, awaited, kill_after))
    }

    /// Starts a `command` that is only waited for or killed.
    pub(crate) fn spawn_without_forwarding(command: &mut Command) -> io::Result<Job> {
        Ok(Job::new(Processes::spawn(command)?, Awaited::Command, Duration::ZERO))
    }

    fn new(processes: Processes, awaited: Awaited, kill_after: Duration) -> Job {
        Job {
            processes,
            awaited,
            kill_after,
            stop_signal: None,
            command_exited_at: None,
            kill_at: None,
            failure_code: None,
            last_report: "",
        }
    }

    /// Lets this process keep running if the job's process group is stopped or killed.
    pub(super) fn detach(&mut self) {
        self.processes.detach();
    }

    /// Forwards `signals` until the job has ended. Also returns the last one that asked to stop.
    pub(crate) async fn run(&mut self, signals: &mut Signals) -> (ExitStatus, Option<Signal>) {
        let mut stop = None;
        loop {
            tokio::select! {
                biased;
                (signal, source) = signals.recv_any() => {
                    self.forward(signal, source);
                    if signal.asks_to_stop() {
                        stop = Some(signal);
                    }
                }
                status = self.wait() => return (status, stop),
            }
        }
    }

    /// Schedules `signal` for the processes that it should reach. A stop signal also begins to stop the job, unless the
    /// job is a service.
    pub(super) fn forward(&mut self, signal: Signal, source: SignalSource) {
        let is_service = self.awaited == Awaited::Service;
        let is_reload = is_service && signal == Signal::Hangup;
        let stops = signal.asks_to_stop() && !is_reload;
        let reach = match (signal, source) {
            _ if !stops => Reach::Command,
            // The command may want its workers to finish.
            (Signal::Terminate, SignalSource::Process) => Reach::CommandFirst,
            // This includes the TERM that `zk` itself sends when it has lost a lock, which leaves no time to finish.
            _ => Reach::All,
        };
        self.processes.signal(signal, source, reach);
        if stops && !is_service {
            self.stop_signal = Some(signal);
            // This is decided before the signal takes effect. Afterwards, even a child that the command waits for may
            // outlive it by chance, and would look like background work.
            if self.had_background_work() {
                self.failure_code = Some(signals::exit_code(signal));
            }
            self.awaited = Awaited::AllProcesses;
            // An interactive command may continue after Ctrl-C, so then the time counts from its exit.
            if source != SignalSource::Keyboard {
                self.kill_by(Moment::after(self.kill_after).plus(source.delay()));
            }
        }
    }

    /// Makes [`wait`](Self::wait) kill all processes no later than at `deadline`.
    pub(super) fn kill_by(&mut self, deadline: Moment) {
        self.awaited = Awaited::AllProcesses;
        self.kill_at = Some(self.kill_at.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Waits until the job has ended, and returns the exit status of its command. Cancel-safe.
    pub(crate) async fn wait(&mut self) -> ExitStatus {
        loop {
            let status = self.processes.reap();
            let next_forward_at = self.processes.send_due_signals();
            if let Some(status) = status {
                // A service has ended with its command, but the processes that it leaves behind must still get a
                // delayed signal.
                if self.reap_awaited() && (next_forward_at.is_none() || self.processes.reap_all()) {
                    return status;
                }
                self.handle_remaining();
            }
            let mut pause = self.kill_at.map_or(MAX_TICK, Moment::remaining);
            let is_kill_due = pause.is_zero();
            if is_kill_due {
                self.failure_code = Some(KILLED);
                self.processes.kill();
                if self.kill_at.is_some_and(|since| since.plus(REPORT_AFTER).is_past()) {
                    self.report("they could not be killed, and may belong to another user");
                    pause = MAX_TICK;
                }
            }
            pause = pause.min(next_forward_at.map_or(MAX_TICK, Moment::remaining));
            tokio::select! {
                () = self.processes.changed() => {}
                () = sleep(pause.clamp(MIN_TICK, MAX_TICK)) => {}
            }
        }
    }

    /// Returns the exit code for the command's `status`. A job whose background work was stopped has not succeeded.
    pub(crate) fn exit_code(&self, status: ExitStatus) -> u8 {
        if !status.success() {
            return command::exit_code(status).unwrap_or(FAILED);
        }
        // `failure_code` covers the background work that existed when a stop signal arrived. A process can also
        // become an orphan later, before the signal is forwarded to it.
        let signal_to_orphan = self.stop_signal.filter(|_| self.processes.has_stopped_orphan());
        self.failure_code.or(signal_to_orphan.map(signals::exit_code)).unwrap_or(0)
    }

    /// Whether a signal that has not been forwarded yet may have stopped processes that outlived the command.
    pub(super) fn may_be_cut_short(&self) -> bool {
        self.stop_signal.is_none() && self.had_background_work()
    }

    /// Whether there were processes that the command did not wait for, so that its exit status does not cover them.
    fn had_background_work(&self) -> bool {
        let has_outlived_command = self.command_exited_at.is_some();
        has_outlived_command || self.processes.had_orphans()
    }

    fn reap_awaited(&mut self) -> bool {
        match self.awaited {
            Awaited::Command | Awaited::Service => self.processes.reap().is_some(),
            Awaited::AllProcesses => self.processes.reap_all(),
        }
    }

    /// Stops or names the processes that have outlived the command.
    fn handle_remaining(&mut self) {
        let command_exited_at = *self.command_exited_at.get_or_insert_with(Moment::now);
        if self.stop_signal == Some(Signal::Interrupt)
            && command_exited_at.plus(TERM_AFTER).is_past()
        {
            self.forward(Signal::Terminate, SignalSource::Internal);
        } else if self.kill_at.is_none() && command_exited_at.plus(REPORT_AFTER).is_past() {
            self.report(
                "the command has exited; pass --leave-daemons to wait only for the command",
            );
        }
    }

    fn report(&mut self, why: &'static str) {
        if std::mem::replace(&mut self.last_report, why) != why {
            let names = self.processes.names().join(", ");
            let message = format!("waiting for the processes {names}: {why}");
            // A blocked stderr must not delay a KILL. Without a thread, only the message is lost.
            let _ = std::thread::Builder::new().spawn(move || print_message(message));
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let deadline = Moment::after(DROP_TIMEOUT);
        while !self.reap_awaited() {
            self.awaited = Awaited::AllProcesses;
            self.processes.kill();
            if deadline.is_past() {
                return;
            }
            std::thread::sleep(MIN_TICK);
        }
    }
}

/// Waits for `work` between two jobs, unless a signal asks to stop first.
pub(crate) async fn between_jobs<T>(
    signals: &mut Signals,
    work: impl Future<Output = T>,
) -> Result<T, Signal> {
    let reaping = async {
        reap_daemons().await;
        std::future::pending::<T>().await
    };
    tokio::select! {
        biased;
        signal = signals.recv() => Err(signal),
        done = work => Ok(done),
        never = reaping => Ok(never),
    }
}
