//! `Timer`: the one timer of a driver, which runs all periodic checks.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::model::Moment;

/// Tokio's timers are bounded; deadlines are not.
const MAX_SLEEP: Duration = Duration::from_secs(3600);
/// The resolution of Tokio's timers.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The earliest of all scheduled times. Nothing is ever cancelled: a check that runs early schedules itself again.
#[derive(Default)]
pub(crate) struct Timer {
    next: Option<Moment>,
    /// Kept between waits. A timer that was created anew after each reply could be postponed again and again on a
    /// busy connection.
    sleep: Option<Pin<Box<Sleep>>>,
}

impl Timer {
    /// Makes the timer fire no later than `deadline`.
    pub(crate) fn schedule(&mut self, deadline: Moment) {
        self.next = Some(self.next.map_or(deadline, |next| next.min(deadline)));
    }

    /// Waits for the earliest scheduled time, and then forgets all of them. Cancel-safe.
    pub(crate) async fn fired(&mut self) {
        let Some(next) = self.next else { return pending().await };
        // Converted for each wait, because Tokio's clock stops while the machine is suspended.
        let at = Instant::now() + next.remaining().min(MAX_SLEEP);
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(sleep_until(at)));
        if at + RESOLUTION < sleep.deadline() {
            sleep.as_mut().reset(at);
        }
        sleep.await;
        *self = Timer::default();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::{advance, timeout};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn it_fires_once_at_the_earliest_time() {
        let mut timer = Timer::default();
        for minutes in [30, 5, 20] {
            timer.schedule(Moment::after(MINUTE * minutes));
            assert_eq!(timer.fired().now_or_never(), None);
        }
        assert!(timeout(MINUTE * 6, timer.fired()).await.is_ok());
        assert!(timeout(MINUTE * 90, timer.fired()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_wait_does_not_postpone_it() {
        let mut timer = Timer::default();
        timer.schedule(Moment::after(MINUTE * 5));
        assert_eq!(timer.fired().now_or_never(), None);
        advance(MINUTE * 6).await;
        assert_eq!(timer.fired().now_or_never(), Some(()));
    }
}
