//! Receives HUP, INT and TERM for `zk`.
//!
//! By default these signals stop the process. A subcommand such as `zk lock` can claim them through
//! `SignalOwner` and handle them itself.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::select_all;
use zkcells::{Error, ErrorKind};

use crate::sys::signals::{
    COMMAND_SIGNALS, Listener, STOP_SIGNALS, Signal, SignalSource, die_by_interrupt, is_ignored,
    is_pending, last_source, wait_for_handlers,
};

/// How long a second signal has no effect, because `timeout` and others deliver one signal twice.
pub(crate) const SECOND_SIGNAL_DELAY: Duration = Duration::from_millis(500);

/// How long a thread may take to run a signal handler.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for a signal, and ignores those that arrive before `start`.
pub(crate) async fn signal_after(signals: &mut Signals, start: Instant) -> Signal {
    loop {
        let signal = signals.recv().await;
        if Instant::now() >= start {
            return signal;
        }
    }
}

/// Returns the exit code after `signal`, as in shells: 128 plus its number.
pub(crate) fn exit_code(signal: Signal) -> u8 {
    128 + signal as u8
}

/// Returns a signal that has asked this process to stop, even if no task has received it yet.
///
/// A signal is first pending, then taken by some thread, and then recorded by its handler. On a busy machine, other
/// threads can do much work in between. The stages are checked in that order, so that no signal slips between them.
pub(crate) async fn arrived_stop_signal() -> Result<Option<Signal>, Error> {
    if let Some(pending) = STOP_SIGNALS.iter().find(|signal| is_pending(**signal)) {
        return Ok(Some(*pending));
    }
    tokio::time::timeout(HANDLER_TIMEOUT, wait_for_handlers()).await.map_err(|_| {
        let why =
            "a thread is stuck, so a stop signal may be unhandled; check the load of this machine";
        Error::from(ErrorKind::Timeout).with_detail(why)
    })?;
    Ok(STOP_SIGNALS.iter().copied().find(|signal| last_source(*signal).is_some()))
}

/// Kills this process with INT if Ctrl-C was pressed, or if INT has caused the exit `code`.
///
/// Bash continues a script after Ctrl-C if its step exits normally, whatever the exit code is.
pub(crate) fn die_if_interrupted(code: u8) {
    if let Some(source) = last_source(Signal::Interrupt)
        && (source == SignalSource::Keyboard || code == exit_code(Signal::Interrupt))
    {
        die_by_interrupt();
    }
}

/// Receives the signals that arrive after this value was created.
///
/// A signal that `zk` was started to ignore gets no handler, so that commands inherit that setting, too.
#[derive(Debug)]
pub(crate) struct Signals(Vec<(Signal, Listener)>);

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        Signals(Vec::new()).with(STOP_SIGNALS)
    }

    /// Also receives the signals that are only forwarded to a command. They no longer kill this process.
    pub(crate) fn for_jobs() -> std::io::Result<Self> {
        Signals::new()?.with(COMMAND_SIGNALS)
    }

    fn with(mut self, kinds: &[Signal]) -> std::io::Result<Self> {
        for &kind in kinds.iter().filter(|kind| !is_ignored(**kind)) {
            self.0.push((kind, Listener::new(kind)?));
        }
        Ok(self)
    }

    /// Waits for the next signal that asks to stop, and discards others.
    pub(crate) async fn recv(&mut self) -> Signal {
        loop {
            let (signal, _) = self.recv_any().await;
            if signal.asks_to_stop() {
                return signal;
            }
        }
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn recv_any(&mut self) -> (Signal, SignalSource) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let mut waits = Vec::new();
        for (kind, listener) in &mut self.0 {
            waits.push(Box::pin(async move {
                listener.recv().await;
                *kind
            }));
        }
        let (signal, ..) = select_all(waits).await;
        (signal, last_source(signal).unwrap_or(SignalSource::Process))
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
