//! Receives signals. On Windows, HUP, INT and TERM are the closing of the console, Ctrl-C and Ctrl-Break.

use std::io;
use std::time::Duration;

#[cfg(unix)]
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
#[cfg(unix)]
use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
#[cfg(unix)]
use tokio::signal::unix::{self, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows;

/// A signal that `zk` handles, with its usual number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Signal {
    Hangup = 1,
    Interrupt = 2,
    Quit = 3,
    User1 = 10,
    User2 = 12,
    Terminate = 15,
}

pub(crate) const STOP_SIGNALS: &[Signal] = &[Signal::Hangup, Signal::Interrupt, Signal::Terminate];

/// The signals whose meaning is up to a command, which may rotate its log or print its threads.
pub(crate) const COMMAND_SIGNALS: &[Signal] =
    if cfg!(unix) { &[Signal::Quit, Signal::User1, Signal::User2] } else { &[] };

impl Signal {
    pub(crate) fn asks_to_stop(self) -> bool {
        STOP_SIGNALS.contains(&self)
    }

    /// Returns its number on this system.
    #[cfg(unix)]
    pub(super) fn number(self) -> i32 {
        rustix::process::Signal::from(self).as_raw()
    }
}

/// The sender of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignalSource {
    /// A key such as Ctrl-C. The terminal has signalled the whole process group.
    Keyboard,
    /// Another process, which may signal the job as well.
    Process,
    /// `zk` itself, as after the loss of a lock.
    Internal,
}

impl SignalSource {
    /// Returns how long `zk` waits before it forwards a signal.
    ///
    /// `timeout` and systemd signal first `zk` and then the job. After the wait, `zk` can see that, and does not send
    /// the signal a second time.
    pub(crate) fn delay(self) -> Duration {
        if self == SignalSource::Process { Duration::from_millis(200) } else { Duration::ZERO }
    }
}

/// The processes of a job that get a signal, from the fewest to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Command,
    /// The command, and the processes that are left when it has exited.
    CommandFirst,
    All,
}

/// Records the source of one kind of signal, which Tokio does not report.
#[cfg(unix)]
struct Recorder {
    kind: Signal,
    received: SignalsInfo<WithRawSiginfo>,
    last: Option<SignalSource>,
}

#[cfg(unix)]
static RECORDERS: Mutex<Vec<Recorder>> = Mutex::new(Vec::new());

/// Calls `access` with the source of the last signal of this `kind`, which is known for INT and QUIT on Unix.
#[cfg_attr(windows, expect(unused_variables))]
fn with_source<T>(kind: Signal, access: impl FnOnce(&mut Option<SignalSource>) -> T) -> T {
    #[cfg(unix)]
    if let Some(recorder) = RECORDERS.lock().iter_mut().find(|it| it.kind == kind) {
        const SI_KERNEL: i32 = 0x80;
        if let Some(info) = recorder.received.pending().last() {
            let is_typed = if cfg!(target_os = "linux") {
                info.si_code == SI_KERNEL
            } else {
                // macOS does not report it, so it is assumed whenever `zk` is in the foreground.
                let own = rustix::process::getpgrp();
                std::fs::File::open("/dev/tty")
                    .is_ok_and(|it| rustix::termios::tcgetpgrp(it) == Ok(own))
            };
            recorder.last =
                Some(if is_typed { SignalSource::Keyboard } else { SignalSource::Process });
        }
        return access(&mut recorder.last);
    }
    access(&mut None)
}

/// Returns the source of the last signal of this `kind`, if there was one and its source is known.
pub(crate) fn last_source(kind: Signal) -> Option<SignalSource> {
    with_source(kind, |last| *last)
}

/// Forgets that INT was received, because it was meant for another program.
pub(crate) fn forget_interrupt() {
    with_source(Signal::Interrupt, |last| *last = None);
}

/// Kills this process with INT. Returns where that is impossible: on Windows, and as PID 1.
pub(crate) fn die_by_interrupt() {
    #[cfg(unix)]
    if std::process::id() != 1 {
        // Fails only for an unknown signal.
        let _ = signal_hook::low_level::emulate_default_handler(Signal::Interrupt as i32);
    }
}

#[cfg(unix)]
fn listen(kind: Signal) -> io::Result<unix::Signal> {
    let number = kind.number();
    let mut recorders = RECORDERS.lock();
    let has_key = matches!(kind, Signal::Interrupt | Signal::Quit);
    // Handlers run in the order of their registration, so the source is recorded before Tokio wakes a task.
    if has_key && recorders.iter().all(|it| it.kind != kind) {
        recorders.push(Recorder {
            kind,
            received: SignalsInfo::<WithRawSiginfo>::new([number])?,
            last: None,
        });
    }
    signal(SignalKind::from_raw(number))
}

#[cfg(unix)]
impl From<Signal> for rustix::process::Signal {
    fn from(signal: Signal) -> Self {
        match signal {
            Signal::Hangup => Self::HUP,
            Signal::Interrupt => Self::INT,
            Signal::Quit => Self::QUIT,
            Signal::User1 => Self::USR1,
            Signal::User2 => Self::USR2,
            Signal::Terminate => Self::TERM,
        }
    }
}

/// Receives one kind of signal, from its creation on.
#[cfg(unix)]
#[derive(Debug)]
pub(crate) struct Listener(unix::Signal);

#[cfg(windows)]
#[derive(Debug)]
pub(crate) enum Listener {
    Close(windows::CtrlClose),
    C(windows::CtrlC),
    Break(windows::CtrlBreak),
}

impl Listener {
    pub(crate) fn new(kind: Signal) -> io::Result<Self> {
        #[cfg(unix)]
        return listen(kind).map(Listener);
        #[cfg(windows)]
        return match kind {
            Signal::Hangup => windows::ctrl_close().map(Listener::Close),
            Signal::Interrupt => windows::ctrl_c().map(Listener::C),
            Signal::Terminate => windows::ctrl_break().map(Listener::Break),
            _ => Err(io::ErrorKind::Unsupported.into()),
        };
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn recv(&mut self) {
        #[cfg(unix)]
        let received = self.0.recv().await;
        #[cfg(windows)]
        let received = match self {
            Listener::Close(events) => events.recv().await,
            Listener::C(events) => events.recv().await,
            Listener::Break(events) => events.recv().await,
        };
        if received.is_none() {
            std::future::pending().await
        }
    }
}

/// Whether this process ignores `kind`, as under `nohup` or in the background of a script.
#[cfg(target_os = "linux")]
pub(crate) fn is_ignored(kind: Signal) -> bool {
    let mask = own_status("SigIgn:").and_then(|mask| u128::from_str_radix(&mask, 16).ok());
    mask.is_some_and(|mask| mask & (1 << (kind.number() - 1)) != 0)
}

/// Returns the value after `label` in `/proc/self/status`.
#[cfg(target_os = "linux")]
pub(super) fn own_status(label: &str) -> Option<String> {
    let status = std::fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix(label)).map(|value| value.trim().to_owned())
}

/// `sigaction` would need unsafe code. But a shell inherits an ignored signal, and then cannot trap it.
#[cfg(target_os = "macos")]
pub(crate) fn is_ignored(kind: Signal) -> bool {
    static IGNORED: std::sync::OnceLock<Vec<u8>> = std::sync::OnceLock::new();
    let ignored = IGNORED.get_or_init(|| {
        let mut shell = shell_for_signals("for n; do trap n= $n; kill -$n $$; echo $n; done");
        shell.output().map(|output| output.stdout).unwrap_or_default()
    });
    String::from_utf8_lossy(ignored).lines().any(|line| line == kind.number().to_string())
}

#[cfg(windows)]
pub(crate) fn is_ignored(_kind: Signal) -> bool {
    false
}

/// Returns a shell that runs `script` with the numbers of all handled signals as its arguments.
#[cfg(unix)]
pub(super) fn shell_for_signals(script: &str) -> std::process::Command {
    let mut shell = std::process::Command::new("/bin/sh");
    shell.env_clear().args(["-c", script, "signals"]);
    shell.args(STOP_SIGNALS.iter().chain(COMMAND_SIGNALS).map(|kind| kind.number().to_string()));
    shell
}
