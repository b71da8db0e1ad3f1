//! Random delays between retries: after conflicts with other clients, and after failures.

use std::time::Duration;

use crate::background::sleep;

/// Conflicts in a row that are retried at once.
const PATIENCE: u32 = 3;

/// The longest first delay after a conflict; it doubles up to 64 times this.
const FIRST: Duration = Duration::from_millis(2);

/// Sleeps after the `conflicts`th conflict in a row, at most for `at_most`.
///
/// The delay is random, so that contending clients do not collide again.
pub(crate) async fn after_conflicts(conflicts: u32, at_most: Duration) {
    if conflicts >= PATIENCE {
        let longest = FIRST * (1 << (conflicts - PATIENCE).min(6));
        sleep(longest.mul_f64(fastrand::f64()).min(at_most)).await;
    }
}

/// Like [`after_conflicts`], for a crowd in which each client needs one success.
///
/// The delay keeps growing, up to 2 s. With a low limit, the requests of a slow crowd grow quadratically.
pub(crate) async fn in_crowd(conflicts: u32) {
    for _ in 0..conflicts.saturating_sub(PATIENCE + 6).clamp(1, 16) {
        after_conflicts(conflicts, Duration::MAX).await;
    }
}

/// Exponential backoff with jitter, for failures in a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Delays of at most `first` at the beginning, and of at most `longest` in the end.
    pub(crate) const fn new(first: Duration, longest: Duration) -> Self {
        Backoff { first, longest, next: first }
    }

    /// The delay after one more failure: at least half of the current limit.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.longest);
        pause.mul_f64(0.5 + fastrand::f64() / 2.0)
    }

    /// Starts again with short delays, after a success.
    pub(crate) fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests;
