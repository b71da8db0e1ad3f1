//! `Job`: runs a command, forwards signals to its processes, and waits until they have exited.
//!
//! As under `flock`, the command stays in the process group of `zk`. So it can use the terminal, also in a pipeline,
//! and Ctrl-C reaches both the command and the calling script.

use std::io;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use tokio::time::sleep;
use zkcells::Moment;

use super::signals::{self, Signals};
use crate::exit::FAILED;
use crate::sys::command::exit_code;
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

    pub(super) fn forward(&mut self, signal: Signal, source: SignalSource) {
        let is_service = self.awaited == Awaited::Service;
        let is_reload = is_service && signal == Signal::Hangup;
        let stops = signal.asks_to_stop() && !is_reload;
        let reach = match (signal, source) {
            _ if !stops => Reach::Command,
            // The command may want its workers to finish. After the loss of a lock, there is no time for that.
            (Signal::Terminate, SignalSource::Process) => Reach::CommandFirst,
            _ => Reach::All,
        };
        self.processes.signal(signal, source, reach);
        if stops && !is_service {
            self.stop_signal = Some(signal);
            // This is decided now, because chance decides whether a command exits before the children that stop with it.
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
            let next_signal = self.processes.send_due_signals();
            if let Some(status) = status {
                // The processes that a service leaves behind must still get its signal.
                if self.has_ended() && (next_signal.is_none() || self.processes.have_exited()) {
                    return status;
                }
                self.handle_remaining();
            }
            let mut pause = self.kill_at.map_or(MAX_TICK, Moment::remaining);
            if pause.is_zero() {
                self.failure_code = Some(KILLED);
                self.processes.kill();
                if self.kill_at.is_some_and(|since| since.plus(REPORT_AFTER).is_past()) {
                    self.report("they could not be killed, and may belong to another user");
                    pause = MAX_TICK;
                }
            }
            pause = pause.min(next_signal.map_or(MAX_TICK, Moment::remaining));
            tokio::select! {
                () = self.processes.changed() => {}
                () = sleep(pause.clamp(MIN_TICK, MAX_TICK)) => {}
            }
        }
    }

    /// Returns the exit code for the command's `status`. A job whose background work was stopped has not succeeded.
    pub(crate) fn exit_code(&self, status: ExitStatus) -> u8 {
        // The command may have left work in the background while the signal was held back.
        let stop = self.stop_signal.filter(|_| self.processes.has_stopped_orphan());
        let failure_code = self.failure_code.or(stop.map(signals::exit_code));
        failure_code.filter(|_| status.success()).or(exit_code(status)).unwrap_or(FAILED)
    }

    /// Prepares for [`stop_for_all`](Self::stop_for_all). The end of the job then also waits for its witnesses.
    pub(super) fn track_stop_for_all(&mut self) {
        self.processes.track_stop_for_all();
    }

    /// Returns a signal that asked all processes of this ended job to stop, and not only its command.
    pub(super) fn stop_for_all(&mut self) -> Option<Signal> {
        self.processes.stop_for_all()
    }

    /// Whether a signal that has not been forwarded yet may have stopped processes that outlived the command.
    pub(super) fn may_be_cut_short(&self) -> bool {
        self.stop_signal.is_none() && self.had_background_work()
    }

    /// Whether there were processes that the command did not wait for, so that its exit status does not cover them.
    fn had_background_work(&self) -> bool {
        self.command_exited_at.is_some() || self.processes.had_orphans()
    }

    fn has_ended(&mut self) -> bool {
        match self.awaited {
            Awaited::Command | Awaited::Service => self.processes.reap().is_some(),
            Awaited::AllProcesses => self.processes.have_exited(),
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
        while !self.has_ended() {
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
