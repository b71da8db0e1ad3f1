//! Receives console events as signals: HUP, INT and TERM are the closing of the console, Ctrl-C and Ctrl-Break.

use std::io;

use tokio::signal::windows;

use super::{Signal, SignalSource};

/// Receives one kind of signal, from its creation on.
#[derive(Debug)]
pub(crate) enum Listener {
    Close(windows::CtrlClose),
    C(windows::CtrlC),
    Break(windows::CtrlBreak),
}

impl Listener {
    pub(crate) fn new(kind: Signal) -> io::Result<Self> {
        match kind {
            Signal::Hangup => windows::ctrl_close().map(Listener::Close),
            Signal::Interrupt => windows::ctrl_c().map(Listener::C),
            Signal::Terminate => windows::ctrl_break().map(Listener::Break),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn recv(&mut self) {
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

pub(crate) fn last_source(_kind: Signal) -> Option<SignalSource> {
    None
}

pub(crate) fn forget_interrupt() {}

pub(crate) fn die_by_interrupt() {}

pub(crate) fn is_ignored(_kind: Signal) -> bool {
    false
}

pub(crate) fn is_pending(_kind: Signal) -> bool {
    false
}

pub(crate) async fn wait_for_handlers() {}
