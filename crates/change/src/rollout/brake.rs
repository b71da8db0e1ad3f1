//! Halts rollouts between two runs of writes, where the journal has every reply.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::RwLock;

/// Halts the rollouts whose [supervisors](super::Supervisor::brake) return it.
///
/// A halted rollout stays pending until it is dropped, because an error would start a rollback.
#[derive(Debug, Default)]
pub struct Brake {
    is_engaged: AtomicBool,
    /// Each run holds a read lock until its results are recorded.
    runs: RwLock<()>,
}

impl Brake {
    /// Keeps further runs from starting, and waits until those in flight are recorded.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the brake stays engaged.
    pub async fn engage(&self) {
        self.is_engaged.store(true, Ordering::SeqCst);
        drop(self.runs.write().await);
    }

    /// Awaits `run`. Once the brake is engaged, it neither starts `run` nor returns, so no check or rollback follows.
    pub(super) async fn guard<T>(&self, run: impl Future<Output = T>) -> T {
        let in_flight = self.runs.read().await;
        if !self.is_engaged.load(Ordering::SeqCst) {
            let result = run.await;
            if !self.is_engaged.load(Ordering::SeqCst) {
                return result;
            }
        }
        drop(in_flight);
        std::future::pending().await
    }
}
