//! Receives signals on Linux and macOS, and finds out who has sent them.

use std::io;

use parking_lot::Mutex;
use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
use tokio::signal::unix::{self, SignalKind, signal};

use super::{COMMAND_SIGNALS, STOP_SIGNALS, Signal, SignalSource};

/// Records the source of one kind of signal, which Tokio does not report.
struct Recorder {
    kind: Signal,
    received: SignalsInfo<WithRawSiginfo>,
    last: Option<SignalSource>,
}

static RECORDERS: Mutex<Vec<Recorder>> = Mutex::new(Vec::new());

/// Calls `access` with the source of the last signal of this `kind`.
fn with_source<T>(kind: Signal, access: impl FnOnce(&mut Option<SignalSource>) -> T) -> T {
    if let Some(recorder) = RECORDERS.lock().iter_mut().find(|it| it.kind == kind) {
        const SI_KERNEL: i32 = 0x80;
        if let Some(info) = recorder.received.pending().last() {
            let is_typed = if !matches!(kind, Signal::Interrupt | Signal::Quit) {
                false
            } else if cfg!(target_os = "linux") {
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

/// Kills this process with INT. Returns in PID 1, where that is impossible.
pub(crate) fn die_by_interrupt() {
    if std::process::id() != 1 {
        // Fails only for an unknown signal.
        let _ = signal_hook::low_level::emulate_default_handler(Signal::Interrupt as i32);
    }
}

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
#[derive(Debug)]
pub(crate) struct Listener(unix::Signal);

impl Listener {
    pub(crate) fn new(kind: Signal) -> io::Result<Self> {
        let number = kind.number();
        let mut recorders = RECORDERS.lock();
        // Handlers run in the order of their registration, so the source is recorded before Tokio wakes a task.
        if recorders.iter().all(|it| it.kind != kind) {
            let received = SignalsInfo::<WithRawSiginfo>::new([number])?;
            recorders.push(Recorder { kind, received, last: None });
        }
        signal(SignalKind::from_raw(number)).map(Listener)
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn recv(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending().await
        }
    }
}

/// Whether this process ignores `kind`, as under `nohup` or in the background of a script.
#[cfg(target_os = "linux")]
pub(crate) fn is_ignored(kind: Signal) -> bool {
    is_in_mask(kind, "SigIgn:")
}

/// Whether `kind` was sent to this process, and no thread has taken it yet.
#[cfg(target_os = "linux")]
pub(crate) fn is_pending(kind: Signal) -> bool {
    is_in_mask(kind, "ShdPnd:")
}

#[cfg(target_os = "linux")]
fn is_in_mask(kind: Signal, label: &str) -> bool {
    let mask = own_status(label).and_then(|mask| u128::from_str_radix(&mask, 16).ok());
    mask.is_some_and(|mask| mask & (1 << (kind.number() - 1)) != 0)
}

/// Waits until the handlers have recorded all signals that threads have taken so far.
///
/// A thread does not sleep between taking a signal and the end of its handler. So it is enough to see each other thread
/// asleep once.
#[cfg(target_os = "linux")]
pub(crate) async fn wait_for_handlers() {
    use std::fs;
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut awake: Vec<_> = threads.map(|thread| thread.path()).collect();
    loop {
        // A task may continue on another thread after each pause. Linux has this link since 3.17.
        let Ok(own) = fs::read_link("/proc/thread-self") else { return };
        awake.retain(|thread| {
            let status = fs::read(thread.join("status"));
            thread.file_name() != own.file_name()
                && status.is_ok_and(|it| !String::from_utf8_lossy(&it).contains("\nState:\tS"))
        });
        if awake.is_empty() {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

/// Returns the value after `label` in `/proc/self/status`.
#[cfg(target_os = "linux")]
pub(in crate::sys) fn own_status(label: &str) -> Option<String> {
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

/// Always `false`, because macOS shows pending signals only to unsafe code.
#[cfg(target_os = "macos")]
pub(crate) fn is_pending(_kind: Signal) -> bool {
    false
}

/// Returns at once, because macOS shows the states of threads only to unsafe code.
#[cfg(target_os = "macos")]
pub(crate) async fn wait_for_handlers() {}

/// Returns a shell that runs `script` with the numbers of all handled signals as its arguments.
pub(in crate::sys) fn shell_for_signals(script: &str) -> std::process::Command {
    let mut shell = std::process::Command::new("/bin/sh");
    shell.env_clear().args(["-c", script, "signals"]);
    shell.args(STOP_SIGNALS.iter().chain(COMMAND_SIGNALS).map(|kind| kind.number().to_string()));
    shell
}
