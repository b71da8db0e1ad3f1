//! `WriteOrder`: makes the queued writes of one cell take effect as a prefix.
//!
//! Each write gets a `WriteTurn` when it is called. A write is *lost* if it fails with `OutcomeUnknown` or `NotSent`.
//! That *stops* all writes that were called after it and have not finished. A connection never sends or resends a
//! stopped write. If it is in flight already, it follows the lost write on the same network connection, so its reply
//! still counts.
//!
//! A write can be lost or stopped between two calls that a task makes in a row. So the new writes of that task are
//! stopped, too, until it has seen one of the errors.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::thread::ThreadId;

use parking_lot::Mutex;

use super::error::ErrorKind;

/// The unfinished writes of one cell. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteOrder(Arc<Mutex<Turns>>);

#[derive(Debug, Default)]
struct Turns {
    last: u64,
    /// The writes that are not stopped, and whose callers have not seen a result.
    open: BTreeMap<u64, Caller>,
    /// The unfinished writes that are lost or stopped, by caller. A caller is removed when it sees a loss.
    unaware: HashMap<Caller, HashSet<u64>>,
}

impl Turns {
    /// Stops the write `number` and all later ones.
    fn stop_from(&mut self, number: u64) {
        for (stopped, caller) in self.open.split_off(&number) {
            self.unaware.entry(caller).or_default().insert(stopped);
        }
    }
}

/// The Tokio task that has called a write, or else its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Caller {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Caller {
    fn current() -> Self {
        match tokio::task::try_id() {
            Some(task) => Caller::Task(task),
            None => Caller::Thread(std::thread::current().id()),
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
    pub(crate) fn next_turn(&self) -> WriteTurn {
        let caller = Caller::current();
        let mut turns = self.0.lock();
        turns.last += 1;
        let number = turns.last;
        if let Some(stopped) = turns.unaware.get_mut(&caller) {
            stopped.insert(number);
        } else {
            turns.open.insert(number, caller);
        }
        WriteTurn { order: self.clone(), number, caller }
    }
}

impl WriteTurn {
    /// The error detail of a stopped write.
    pub(crate) const STOPPED: &str = "it was queued behind a write that failed, or whose outcome is not known; \
        send it again unless it depends on that write";

    pub(crate) fn is_stopped(&self) -> bool {
        !self.order.0.lock().open.contains_key(&self.number)
    }

    /// Stops the later writes if an error of this `kind` means that this write is lost.
    pub(crate) fn failed(&self, kind: ErrorKind) {
        let mut turns = self.order.0.lock();
        // If a stopped write stopped others by failing with `NotSent`, busy tasks would stop each other for good.
        let is_open = turns.open.contains_key(&self.number);
        if kind == ErrorKind::OutcomeUnknown || (kind == ErrorKind::NotSent && is_open) {
            turns.stop_from(self.number);
        }
    }

    /// Notes that the caller has seen the result, or has dropped its future.
    pub(crate) fn finish(&self, seen: Seen) {
        let mut turns = self.order.0.lock();
        turns.open.remove(&self.number);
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
        std::thread::scope(|scope| scope.spawn(|| order.next_turn()).join().unwrap())
    }

    #[test]
    fn a_lost_write_stops_later_ones_until_its_caller_has_seen_the_error() {
        let order = WriteOrder::default();
        let [earlier, lost, queued] = [(); 3].map(|()| order.next_turn());
        lost.failed(ErrorKind::OutcomeUnknown);
        let unaware = order.next_turn();
        let unrelated = of_another_thread(&order);
        lost.finish(Seen::Loss);
        let aware = order.next_turn();
        queued.failed(ErrorKind::NotSent);
        let stopped = [earlier, queued, unaware, unrelated, aware].map(|turn| turn.is_stopped());
        assert_eq!(stopped, [false, true, true, false, false]);
    }

    #[test]
    fn a_caller_does_not_continue_behind_its_write_that_another_caller_has_stopped() {
        let order = WriteOrder::default();
        let lost = of_another_thread(&order);
        let _data = order.next_turn();
        lost.failed(ErrorKind::NotSent);
        lost.finish(Seen::Loss);
        assert!(order.next_turn().is_stopped());
    }

    #[test]
    fn the_success_of_a_stopped_write_does_not_hide_the_failure_of_the_next() {
        let order = WriteOrder::default();
        let lost = of_another_thread(&order);
        let [in_flight, _unsent] = [(); 2].map(|()| order.next_turn());
        lost.failed(ErrorKind::OutcomeUnknown);
        in_flight.finish(Seen::NoLoss);
        assert!(order.next_turn().is_stopped());
    }

    #[test]
    fn a_rejected_write_stops_nothing() {
        let order = WriteOrder::default();
        let [rejected, next] = [(); 2].map(|()| order.next_turn());
        rejected.failed(ErrorKind::BadVersion);
        assert!(!next.is_stopped());
    }
}
