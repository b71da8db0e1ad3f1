//! The timer task of a `MemoryConn`: times out calls and leases, and delivers delayed replies and events.
//!
//! The task runs only while there is something to wait for.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{LOST_UNTIL_DEADLINE, LinkState, LinkStatus, MemoryLink};
use crate::conn::memory::ensemble::ClockListener;
use crate::conn::memory::ensemble::events::EventDelivery;
use crate::model::{ErrorKind, Moment, paused_clock};
use crate::runtime::background::{SESSION_IO, sleep, spawn_here};

/// The longest time between two checks. Timers stop while the machine is suspended; the clock of `Moment` does not.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl MemoryLink {
    /// Wakes the timer task, or starts it if there is something to wait for.
    pub(super) fn start_or_wake_timer(self: &Arc<Self>, state: &mut LinkState) {
        self.ensemble.schedule_expiry();
        if state.is_timer_running {
            // The task may be sleeping past a new, earlier deadline.
            return self.events.wake.notify_one();
        }
        let next = self.process_due(state);
        if next.is_none() {
            return;
        }
        state.is_timer_running = true;
        let timer = run_timer(Arc::downgrade(self), self.events.clone());
        if paused_clock::is_followed() {
            spawn_here(timer);
        } else if let Err(why) = SESSION_IO.spawn(timer) {
            state.is_timer_running = false;
            for mut job in state.waiting.take() {
                job.fail(ErrorKind::NotSent, why.clone());
            }
        }
    }

    /// Times out calls and leases, and delivers the replies and events that are due.
    ///
    /// Returns when to check again; `None` if nothing is waiting.
    fn process_due(&self, state: &mut LinkState) -> Option<Moment> {
        // Calls in `waiting` have not been executed, so they are known to have had no effect.
        while let Some((_, mut job)) = state.waiting.pop_overdue() {
            job.fail(ErrorKind::NotSent, LOST_UNTIL_DEADLINE);
        }
        let mut next = state.waiting.deadline();
        let mut schedule = |deadline: Moment| {
            next = Some(next.map_or(deadline, |next: Moment| next.min(deadline)));
        };
        // The other calls were sent, but their replies are lost (`unresolved`) or held back (`delayed`).
        let delayed = state.delayed.iter_mut().map(|it| &mut it.job);
        for job in state.unresolved.values_mut().chain(delayed).filter(|job| !job.is_withdrawn()) {
            if job.request.deadline().is_past() {
                job.fail_without_reply("no reply by the deadline");
            } else {
                schedule(job.request.deadline());
            }
        }
        // A write is forgotten once neither its caller nor a cleanup needs its outcome.
        state.unresolved.retain(|_, job| job.keep_if_needed());
        if matches!(state.status, LinkStatus::Up) {
            while state.delayed.front().is_some_and(|it| it.due.is_past())
                && let Some(mut it) = state.delayed.pop_front()
            {
                it.job.respond(it.result);
            }
            // A write may have waited for these replies.
            self.execute_waiting(state);
            if let Some(first) = state.delayed.front() {
                schedule(first.due);
            }
            if let Some(due) = self.events.check_due() {
                schedule(due);
            }
            // A future event that is delayed can wake this task, but cannot start it. So the task must keep running.
            if self.events.has_delay() {
                schedule(Moment::after(CHECK_INTERVAL));
            }
        }
        // While the link is broken, the client's side of the session remains, and its leases run out.
        if let LinkStatus::Lost(Some(client)) = &state.status
            && let Some(due) = client.check_due()
        {
            schedule(due);
        }
        next
    }

    /// Runs `process_due` for the timer task, and records whether the task continues.
    fn tick(&self) -> Option<Moment> {
        let mut state = self.state();
        let next = self.process_due(&mut state);
        state.is_timer_running = next.is_some();
        next
    }
}

impl ClockListener for MemoryLink {
    fn clock_advanced(&self, by: Duration) {
        let mut state = self.state();
        for it in &mut state.delayed {
            it.due = it.due.minus(by);
        }
        self.events.clock_advanced(by);
        if let LinkStatus::Lost(Some(client)) = &state.status {
            client.clock_advanced(by);
        }
        self.process_due(&mut state);
        // The timer still sleeps until the old due times.
        self.events.wake.notify_one();
    }
}

async fn run_timer(link: Weak<MemoryLink>, events: Arc<EventDelivery>) {
    loop {
        let Some(next) = link.upgrade().and_then(|link| link.tick()) else { return };
        tokio::select! {
            () = sleep(next.remaining().min(CHECK_INTERVAL)) => {}
            () = events.wake.notified() => {}
        }
    }
}
