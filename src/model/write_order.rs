//! `WriteOrder`: makes the queued writes of one task in one cell take effect in order, with none left out.
//!
//! Each write gets a `WriteTurn` when it is called. A write is *lost* if it fails with `OutcomeUnknown` or `NotSent`.
//! That *stops* the unfinished writes that its task has called after it. A connection never sends or resends a
//! stopped write. If it is in flight already, it follows the lost write on the same network connection, so its reply
//! still counts.
//!
//! A write can be lost or stopped between two calls that a task makes in a row. So the new writes of that task are
//! stopped, too, until it has seen one of the errors. Other tasks are never stopped: they have no order to keep.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::thread::ThreadId;

use parking_lot::Mutex;

use super::error_kind::ErrorKind;

/// The unfinished writes of one cell. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteOrder(Arc<Mutex<Turns>>);

#[derive(Debug, Default)]
struct Turns {
    last: u64,
    /// The writes that are not stopped, and whose callers have not seen a result.
    open: HashMap<Caller, BTreeSet<u64>>,
    /// The unfinished writes that are lost or stopped, by caller. A caller is removed when it sees a loss.
    unaware: HashMap<Caller, HashSet<u64>>,
}

impl Turns {
    fn is_open(&self, caller: Caller, number: u64) -> bool {
        self.open.get(&caller).is_some_and(|open| open.contains(&number))
    }

    /// Stops the write `number` and all later ones of `caller`.
    fn stop_from(&mut self, caller: Caller, number: u64) {
        let Some(open) = self.open.get_mut(&caller) else { return };
        for stopped in open.split_off(&number) {
            self.unaware.entry(caller).or_default().insert(stopped);
        }
    }
}

thread_local! {
    /// Saves each request a clone of the thread's handle.
    static THREAD_ID: ThreadId = std::thread::current().id();
}

/// The Tokio task that has made a request, or else its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Caller {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Caller {
    pub(crate) fn current() -> Self {
        match tokio::task::try_id() {
            Some(task) => Caller::Task(task),
            None => Caller::Thread(THREAD_ID.with(|id| *id)),
        }
    }
}

/// The position of a write in its `WriteOrder`.
#[derive(Clone, Debug)]
pub(crate) struct WriteTurn {
    order: WriteOrder,
    number: u64,
    caller: Caller,
}

/// What the caller of a write has learned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Seen {
    /// The error `OutcomeUnknown` or `NotSent`.
    Loss,
    /// Another result, or nothing because it has dropped the future.
    NoLoss,
}

impl WriteOrder {
    /// Returns the position after all earlier ones. The caller must [`finish`](WriteTurn::finish) it.
    pub(crate) fn next_turn(&self, caller: Caller) -> WriteTurn {
        let mut turns = self.0.lock();
        turns.last += 1;
        let number = turns.last;
        if let Some(stopped) = turns.unaware.get_mut(&caller) {
            stopped.insert(number);
        } else {
            turns.open.entry(caller).or_default().insert(number);
        }
        WriteTurn { order: self.clone(), number, caller }
    }
}

impl WriteTurn {
    /// The error detail of a stopped write.
    pub(crate) const STOPPED: &str = "it was queued behind a write that failed, or whose outcome is not known; \
        send it again unless it depends on that write";

    pub(crate) fn is_stopped(&self) -> bool {
        !self.order.0.lock().is_open(self.caller, self.number)
    }

    /// Stops the later writes if an error of this `kind` means that this write is lost.
    pub(crate) fn failed(&self, kind: ErrorKind) {
        let mut turns = self.order.0.lock();
        // A stopped write can fail with `NotSent` after its caller has seen the loss, and has made new writes.
        let is_open = turns.is_open(self.caller, self.number);
        if kind == ErrorKind::OutcomeUnknown || (kind == ErrorKind::NotSent && is_open) {
            turns.stop_from(self.caller, self.number);
        }
    }

    /// Notes that the caller has seen the result, or has dropped its future.
    pub(crate) fn finish(&self, seen: Seen) {
        let mut turns = self.order.0.lock();
        if let Some(open) = turns.open.get_mut(&self.caller) {
            open.remove(&self.number);
            if open.is_empty() {
                turns.open.remove(&self.caller);
            }
        }
        // A stopped write that was in flight can get a reply. That tells its caller nothing about its other writes.
        if let Some(stopped) = turns.unaware.get_mut(&self.caller)
            && stopped.remove(&self.number)
            && (seen == Seen::Loss || stopped.is_empty())
        {
            turns.unaware.remove(&self.caller);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_another_thread(order: &WriteOrder) -> WriteTurn {
        std::thread::scope(|scope| {
            scope.spawn(|| order.next_turn(Caller::current())).join().unwrap()
        })
    }

    #[test]
    fn a_lost_write_stops_later_ones_until_its_caller_has_seen_the_error() {
        let order = WriteOrder::default();
        let [earlier, lost, queued] = [(); 3].map(|()| order.next_turn(Caller::current()));
        lost.failed(ErrorKind::OutcomeUnknown);
        let unaware = order.next_turn(Caller::current());
        let unrelated = of_another_thread(&order);
        lost.finish(Seen::Loss);
        let aware = order.next_turn(Caller::current());
        queued.failed(ErrorKind::NotSent);
        let stopped = [earlier, queued, unaware, unrelated, aware].map(|turn| turn.is_stopped());
        assert_eq!(stopped, [false, true, true, false, false]);
    }

    #[test]
    fn a_lost_write_stops_no_other_caller_and_leaves_no_state() {
        let order = WriteOrder::default();
        let lost = of_another_thread(&order);
        let other = order.next_turn(Caller::current());
        lost.failed(ErrorKind::NotSent);
        assert!(!other.is_stopped());
        lost.finish(Seen::Loss);
        other.finish(Seen::NoLoss);
        let turns = order.0.lock();
        assert!(turns.open.is_empty() && turns.unaware.is_empty());
    }

    #[test]
    fn the_success_of_a_stopped_write_does_not_hide_the_failure_of_the_next() {
        let order = WriteOrder::default();
        let [lost, in_flight, _unsent] = [(); 3].map(|()| order.next_turn(Caller::current()));
        lost.failed(ErrorKind::OutcomeUnknown);
        in_flight.finish(Seen::NoLoss);
        assert!(order.next_turn(Caller::current()).is_stopped());
    }

    #[test]
    fn a_rejected_write_stops_nothing() {
        let order = WriteOrder::default();
        let [rejected, next] = [(); 2].map(|()| order.next_turn(Caller::current()));
        rejected.failed(ErrorKind::BadVersion);
        assert!(!next.is_stopped());
    }
}
