//! All random delays: after conflicts with other clients, after failures, and between periodic reads.

use std::time::Duration;

use super::background::sleep;

/// Retries are delayed after this many consecutive conflicts.
const CONFLICT_THRESHOLD: u32 = 3;

/// The longest first delay after a conflict; it doubles up to 64 times this.
const BASE_CONFLICT_DELAY: Duration = Duration::from_millis(2);
const MAX_DOUBLINGS: u32 = 6;

/// Returns a random delay from `min` to `max`, so that clients that wait for the same thing do not act together.
pub(crate) fn between(min: Duration, max: Duration) -> Duration {
    min + max.saturating_sub(min).mul_f64(fastrand::f64())
}

/// Returns a random delay of at most `max`.
pub(crate) fn up_to(max: Duration) -> Duration {
    between(Duration::ZERO, max)
}

/// Returns `interval`, give or take a quarter.
pub(crate) fn about(interval: Duration) -> Duration {
    between(interval - interval / 4, interval + interval / 4)
}

/// Sleeps after the `conflicts`th conflict in a row, at most for `at_most`.
///
/// The delay is random, so that contending clients do not collide again.
pub(crate) async fn after_conflicts(conflicts: u32, at_most: Duration) {
    if conflicts >= CONFLICT_THRESHOLD {
        let max = BASE_CONFLICT_DELAY * (1 << (conflicts - CONFLICT_THRESHOLD).min(MAX_DOUBLINGS));
        sleep(up_to(max).min(at_most)).await;
    }
}

/// Like [`after_conflicts`], for many contending clients that each need one success.
///
/// The delay keeps growing, up to 2 s. With a lower limit, the number of requests would grow quadratically
/// with the number of clients.
pub(crate) async fn under_contention(conflicts: u32) {
    // Once a single delay has stopped doubling, the number of delays grows instead.
    let delays = conflicts.saturating_sub(CONFLICT_THRESHOLD + MAX_DOUBLINGS).clamp(1, 16);
    for _ in 0..delays {
        after_conflicts(conflicts, Duration::MAX).await;
    }
}

/// Exponential backoff with jitter, for failures in a row.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// The pauses after `ThrottledOp`. They stay short, so that a lease renewal gets many attempts.
    pub const THROTTLED: Backoff =
        Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

    /// A backoff whose limit starts at `first` and doubles up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Backoff { first, max, next: first }
    }

    /// The delay after one more failure: at least half of the current limit.
    pub fn next_delay(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        between(pause / 2, pause)
    }

    /// Starts again with short delays, after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_up_to_a_limit_and_can_be_reset() {
        let first = Duration::from_millis(100);
        let longest = Duration::from_millis(350);
        let mut backoff = Backoff::new(first, longest);
        for most in [100, 200, 350, 350].map(Duration::from_millis) {
            let pause = backoff.next_delay();
            assert!(pause >= most / 2 && pause <= most, "{pause:?} of {most:?}");
        }
        backoff.reset();
        assert!(backoff.next_delay() <= first);
    }

    #[test]
    fn jitter_spreads_an_interval_in_both_directions() {
        let millis: Vec<_> = (0..1000).map(|_| about(Duration::from_secs(1)).as_millis()).collect();
        assert!((750..900).contains(millis.iter().min().unwrap()));
        assert!((1100..=1250).contains(millis.iter().max().unwrap()));
    }
}
