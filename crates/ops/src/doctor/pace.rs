//! `Pace`: limits how fast nodes are read, and reports the progress.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::model::CheckOptions;

/// How many nodes pass between two pauses.
const STEP: u32 = 100;

/// Gets the number of nodes that were read since its last call.
pub(super) type OnProgress<'a> = &'a (dyn Fn(usize) + Sync);

pub(super) struct Pace<'a> {
    step_time: Duration,
    next_step: Instant,
    nodes: u32,
    on_progress: OnProgress<'a>,
}

impl<'a> Pace<'a> {
    pub(super) fn new(options: &CheckOptions, on_progress: OnProgress<'a>) -> Self {
        let step_time = Duration::from_secs(STEP.into()) / options.nodes_per_second.max(1);
        Pace { step_time, next_step: Instant::now(), nodes: 0, on_progress }
    }

    /// Counts a node, and waits if it came too early.
    pub(super) async fn count(&mut self) {
        self.nodes += 1;
        if self.nodes < STEP {
            return;
        }
        self.nodes = 0;
        (self.on_progress)(STEP as usize);
        let now = Instant::now();
        // A slow phase gives credit for one second at most.
        let earliest = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
        self.next_step = (self.next_step + self.step_time).max(earliest);
        if self.next_step > now {
            sleep_until(self.next_step).await;
        }
    }
}
