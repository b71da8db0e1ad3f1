//! `Turns`: lets the clones of a recipe write one after another, so that they do not conflict with each other.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::unconstrained;

use crate::model::{DEFAULT_TIMEOUT, Moment, Result};
use crate::runtime::background::sleep;

/// A queue of conditional writes to one node. It only avoids conflicts, so a write is also correct without its turn.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    turn: tokio::sync::Mutex<()>,
    /// When the queue counts as stalled, unless another write succeeds in its turn.
    stalls_at: Mutex<Option<Moment>>,
}

impl Turns {
    /// Runs `write` after all earlier writes, or as soon as the queue has stalled.
    pub(crate) async fn run<T>(&self, write: impl Future<Output = Result<T>>) -> Result<T> {
        let turn = unconstrained(self.wait_for_turn()).await;
        let written = write.await;
        if turn.is_some() && written.is_ok() {
            *self.stalls_at.lock() = Some(Moment::after(DEFAULT_TIMEOUT));
        }
        written
    }

    async fn wait_for_turn(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        tokio::select! {
            biased;
            turn = self.turn.lock() => Some(turn),
            () = self.stalled() => None,
        }
    }

    /// Waits until no turn has succeeded for a whole deadline. Without this limit, the deadlines of all queued writes
    /// would add up in an outage, and a write that is no longer polled would block the others forever.
    async fn stalled(&self) {
        let mut pause = DEFAULT_TIMEOUT;
        while !pause.is_zero() {
            sleep(pause).await;
            pause = self.stalls_at.lock().map_or(Duration::ZERO, Moment::remaining);
        }
    }
}
