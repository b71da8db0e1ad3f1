//! Receives HUP, INT and TERM for `zk`.
//!
//! By default these signals stop the process. A subcommand such as `zk lock` can claim them through
//! `SignalOwner` and handle them itself.

use std::sync::{Arc, OnceLock};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

use crate::cli::exit::FAILED;

/// Returns the exit code after `signal`, as in shells: 128 plus its number.
pub(crate) fn exit_code(signal: Signal) -> u8 {
    (128 + signal.as_raw()).try_into().unwrap_or(FAILED)
}

/// Receives the signals that arrive after this value was created.
#[derive(Debug)]
pub(crate) struct Signals {
    hangup: Option<unix::Signal>,
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Signals {
            hangup: listen_unless_ignored(SignalKind::hangup())?,
            // Shells start background jobs with INT ignored. It is handled anyway: only `kill` sends it then.
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn recv(&mut self) -> Signal {
        tokio::select! {
            () = next(self.hangup.as_mut()) => Signal::HUP,
            () = next(Some(&mut self.interrupt)) => Signal::INT,
            () = next(Some(&mut self.terminate)) => Signal::TERM,
        }
    }
}

/// Receives signals of `kind`. `None` if this process was started with them ignored, as by `nohup`.
pub(crate) fn listen_unless_ignored(kind: SignalKind) -> std::io::Result<Option<unix::Signal>> {
    if is_ignored(kind) { Ok(None) } else { signal(kind).map(Some) }
}

/// Waits for the next signal. Never returns if the signal is ignored.
async fn next(signals: Option<&mut unix::Signal>) {
    let next = match signals {
        Some(signals) => signals.recv().await,
        None => None,
    };
    if next.is_none() {
        std::future::pending().await
    }
}

fn is_ignored(kind: SignalKind) -> bool {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return false };
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask >> (kind.as_raw_value() - 1) & 1 == 1
}

/// Records whether the subcommand handles signals or the process exits on them. The first claim wins.
#[derive(Clone, Debug, Default)]
pub(crate) struct SignalOwner(Arc<OnceLock<SignalHandler>>);

/// The part of the program that handles signals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignalHandler {
    Subcommand,
    Process,
}

impl SignalOwner {
    /// Lets `owner` handle signals. Returns `false` if the other owner has claimed them first.
    pub(crate) fn claim(&self, owner: SignalHandler) -> bool {
        *self.0.get_or_init(|| owner) == owner
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_claim_on_signals_wins() {
        for (first, second) in [
            (SignalHandler::Subcommand, SignalHandler::Process),
            (SignalHandler::Process, SignalHandler::Subcommand),
        ] {
            let owner = SignalOwner::default();
            assert!(owner.claim(first) && !owner.claim(second) && owner.claim(first));
        }
    }
}
