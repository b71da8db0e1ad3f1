//! Delivers the watch events of a `MemoryConn`, with the delays and duplicates that a test has injected.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::fault::FaultCounts;
use crate::model::{Event, LeaseSender, Loss, Moment, Stat, TreeSender, WatchSender};

/// The events of one connection.
///
/// Lock order: after the ensemble's lock. No other lock is taken under it.
#[derive(Default)]
pub(crate) struct EventDelivery {
    delivery: Mutex<EventFaults>,
    /// Wakes the timer task (`link/timer.rs`) when something is due earlier than before.
    pub(crate) wake: Notify,
}

/// The injected event faults, and the events that they currently delay.
#[derive(Default)]
struct EventFaults {
    /// The delays of the next events, one for each.
    delays: VecDeque<Duration>,
    /// How many of the next events are delivered twice.
    duplicates: usize,
    /// Delayed events, with the time at which they are due.
    held: Vec<(Moment, Event, LocalWatcher)>,
    counts: FaultCounts,
}

impl EventDelivery {
    pub(crate) fn delay_next(&self, delay: Duration) {
        self.delivery.lock().delays.push_back(delay);
    }

    pub(crate) fn duplicate_next(&self) {
        self.delivery.lock().duplicates += 1;
    }

    /// Adds the numbers of delayed and duplicated events to `counts`.
    pub(crate) fn add_counts(&self, counts: &mut FaultCounts) {
        let delivery = self.delivery.lock();
        counts.late += delivery.counts.late;
        counts.doubled += delivery.counts.doubled;
    }

    /// Sends `event` to `watcher`, unless a fault delays it.
    pub(super) fn send(&self, event: &Event, watcher: LocalWatcher) {
        let mut delivery = self.delivery.lock();
        if let Some(delay) = delivery.delays.pop_front() {
            delivery.counts.late += 1;
            delivery.held.push((Moment::after(delay), event.clone(), watcher));
            return self.wake.notify_one();
        }
        if delivery.duplicates > 0 {
            delivery.duplicates -= 1;
            delivery.counts.doubled += 1;
            if let LocalWatcher::Tree(sender) = &watcher {
                sender.changed(event.clone());
            }
        }
        deliver(event, watcher);
    }

    /// Delivers the events that are due. Returns when to check again.
    pub(crate) fn check_due(&self) -> Option<Moment> {
        let mut delivery = self.delivery.lock();
        for (_, event, watcher) in delivery.held.extract_if(.., |(due, ..)| due.is_past()) {
            deliver(&event, watcher);
        }
        delivery.held.iter().map(|(due, ..)| *due).min()
    }

    /// Delivers all delayed events.
    pub(crate) fn flush(&self) {
        for (_, event, watcher) in std::mem::take(&mut self.delivery.lock().held) {
            deliver(&event, watcher);
        }
    }

    /// Whether an event is delayed or will be.
    pub(crate) fn has_delay(&self) -> bool {
        let delivery = self.delivery.lock();
        !delivery.delays.is_empty() || !delivery.held.is_empty()
    }

    pub(crate) fn clock_advanced(&self, by: Duration) {
        for (due, ..) in &mut self.delivery.lock().held {
            *due = due.minus(by);
        }
    }
}

fn deliver(event: &Event, watcher: LocalWatcher) {
    match watcher {
        LocalWatcher::Once(sender) => sender.fire(event.kind),
        LocalWatcher::Tree(sender) => sender.changed(event.clone()),
        // A lease is lost at once, whatever happens to events.
        LocalWatcher::Lease(_) => {}
    }
}

/// The sender of a watch or a lease. Dropping it reports the end of the session.
pub(super) enum LocalWatcher {
    Once(WatchSender),
    Tree(TreeSender),
    Lease(LeaseSender),
}

impl LocalWatcher {
    pub(super) fn is_withdrawn(&self) -> bool {
        match self {
            LocalWatcher::Once(sender) => sender.is_withdrawn(),
            LocalWatcher::Tree(sender) => sender.is_withdrawn(),
            LocalWatcher::Lease(sender) => sender.is_released(),
        }
    }

    /// Ends a lease that was not renewed in time. Returns when to check again.
    pub(super) fn check_due(&self) -> Option<Moment> {
        let LocalWatcher::Lease(sender) = self else { return None };
        let until = sender.valid_until().filter(|_| !sender.is_released())?;
        if until.is_past() {
            sender.lose(Loss::Unproven);
            return None;
        }
        Some(until)
    }

    /// Resumes the watcher after a reconnect. `before` and `now` are the old and current stat of its node.
    pub(super) fn reconnected(&self, before: Option<Stat>, now: Option<Stat>) {
        self.check_due();
        match self {
            LocalWatcher::Once(_) => {}
            LocalWatcher::Tree(sender) => sender.gap(),
            LocalWatcher::Lease(sender) if before.map(|it| it.czxid) == now.map(|it| it.czxid) => {
                sender.connected();
            }
            LocalWatcher::Lease(sender) => sender.lose(Loss::Deleted),
        }
    }
}
