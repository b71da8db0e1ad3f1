//! Receives HUP, INT and TERM. On Windows, they are the closing of the console, Ctrl-C and Ctrl-Break.

use std::io;

#[cfg(unix)]
use tokio::signal::unix;
#[cfg(unix)]
use tokio::signal::unix::SignalKind;
#[cfg(unix)]
use tokio::signal::unix::signal;
#[cfg(windows)]
use tokio::signal::windows;

/// A signal that asks a process to stop, with its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    Hangup = 1,
    Interrupt = 2,
    Terminate = 15,
}

#[cfg(unix)]
impl From<Signal> for rustix::process::Signal {
    fn from(signal: Signal) -> Self {
        match signal {
            Signal::Hangup => Self::HUP,
            Signal::Interrupt => Self::INT,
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
        return signal(SignalKind::from_raw(kind as i32)).map(Listener);
        #[cfg(windows)]
        return match kind {
            Signal::Hangup => windows::ctrl_close().map(Listener::Close),
            Signal::Interrupt => windows::ctrl_c().map(Listener::C),
            Signal::Terminate => windows::ctrl_break().map(Listener::Break),
        };
    }

    /// Receives HUP. `None` if this process was started with it ignored, as by `nohup`.
    pub(crate) fn for_hangup_unless_ignored() -> io::Result<Option<Self>> {
        if is_hangup_ignored() { Ok(None) } else { Listener::new(Signal::Hangup).map(Some) }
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

#[cfg(target_os = "linux")]
fn is_hangup_ignored() -> bool {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return false };
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0) & 1 == 1
}

/// `sigaction` would need unsafe code. But a child inherits an ignored signal, and so survives it.
#[cfg(target_os = "macos")]
fn is_hangup_ignored() -> bool {
    let mut shell = std::process::Command::new("/bin/sh");
    shell.args(["-c", "kill -HUP $$"]).output().is_ok_and(|output| output.status.success())
}

#[cfg(windows)]
fn is_hangup_ignored() -> bool {
    false
}
