//! `Pace`: limits how fast nodes are read, and reports the progress.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::model::CheckOptions;

/// How many nodes pass between two pauses.
const STEP: u32 = 100;

/// Gets the number of nodes that were read since its last call.
pub(crate) type OnProgress<'a> = &'a (dyn Fn(usize) + Sync);

pub(crate) struct Pace<'a> {
    step_time: Duration,
    next_step: Instant,
    nodes: u32,
    on_progress: OnProgress<'a>,
}

impl<'a> Pace<'a> {
    pub(crate) fn new(options: &CheckOptions, on_progress: OnProgress<'a>) -> Self {
        let time_of = |rate: u32| Duration::from_secs(STEP.into()) / rate.max(1);
        let step_time = options.nodes_per_second.map_or(Duration::ZERO, time_of);
        Pace { step_time, next_step: Instant::now(), nodes: 0, on_progress }
    }

    /// Counts a node, and waits if it came too early.
    pub(crate) async fn count(&mut self) {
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
