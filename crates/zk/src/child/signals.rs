//! Receives HUP, INT and TERM for `zk`.
//!
//! By default these signals stop the process. A subcommand such as `zk lock` can claim them through
//! `SignalOwner` and handle them itself.

use std::sync::{Arc, OnceLock};

use futures::future::OptionFuture;

use crate::sys::signals::{Listener, Signal};

/// Returns the exit code after `signal`, as in shells: 128 plus its number.
pub(crate) fn exit_code(signal: Signal) -> u8 {
    128 + signal as u8
}

/// Receives the signals that arrive after this value was created.
#[derive(Debug)]
pub(crate) struct Signals {
    hangup: Option<Listener>,
    interrupt: Listener,
    terminate: Listener,
}

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Signals {
            hangup: Listener::for_hangup_unless_ignored()?,
            // Shells start background jobs with INT ignored. It is handled anyway: only `kill` sends it then.
            interrupt: Listener::new(Signal::Interrupt)?,
            terminate: Listener::new(Signal::Terminate)?,
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn recv(&mut self) -> Signal {
        tokio::select! {
            Some(()) = OptionFuture::from(self.hangup.as_mut().map(Listener::recv)) => Signal::Hangup,
            () = self.interrupt.recv() => Signal::Interrupt,
            () = self.terminate.recv() => Signal::Terminate,
        }
    }
}

/// Records whether the subcommand handles signals or the process exits on them. The first claim wins.
#[derive(Clone, Debug, Default)]
pub(crate) struct SignalOwner(Arc<OnceLock<SignalHandler>>);

/// The part of the process that handles signals.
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
