//! `WriteOrder`: makes the queued writes of one cell take effect as a prefix.
//!
//! Each write gets a `WriteTurn` when it is called. A write is *lost* if it fails with `OutcomeUnknown` or `NotSent`.
//! That *stops* all writes that were called after it and have not finished. A connection never sends or resends a
//! stopped write. If it is in flight already, it follows the lost write on the same network connection, so its reply
//! still counts.
//!
//! A write can be lost or stopped between two calls that a task makes in a row. So the new writes of that task are
//! stopped, too, until it has seen one of the errors.

use std::collections::{BTreeMap, HashSet};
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
    /// The callers that have a lost or stopped write, and have not seen the result of any such write since.
    unaware: HashSet<Caller>,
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

impl WriteOrder {
    /// Returns the position after all earlier ones. The caller must [`finish`](WriteTurn::finish) it.
    pub(crate) fn next_turn(&self) -> WriteTurn {
        let caller = Caller::current();
        let mut turns = self.0.lock();
        turns.last += 1;
        let number = turns.last;
        if !turns.unaware.contains(&caller) {
            turns.open.insert(number, caller);
        }
        WriteTurn { order: self.clone(), number, caller }
    }
}

impl WriteTurn {
    /// The error detail of a stopped write.
    pub(crate) const STOPPED: &str = "it was queued behind a write that was lost or timed out; \
        send it again unless it depends on that write";

    pub(crate) fn is_stopped(&self) -> bool {
        !self.order.0.lock().open.contains_key(&self.number)
    }

    /// Whether there is an unfinished write that was called before this one, and no later than `last`.
    fn follows_unfinished(&self, last: &WriteTurn) -> bool {
        let turns = self.order.0.lock();
        turns.open.keys().next().is_some_and(|first| *first < self.number && *first <= last.number)
    }

    /// Stops the later writes if an error of this `kind` means that this write is lost.
    pub(crate) fn failed(&self, kind: ErrorKind) {
        let mut turns = self.order.0.lock();
        // If a stopped write stopped others by failing with `NotSent`, busy tasks would stop each other for good.
        let is_open = turns.open.contains_key(&self.number);
        if kind == ErrorKind::OutcomeUnknown || (kind == ErrorKind::NotSent && is_open) {
            let stopped = turns.open.split_off(&self.number);
            turns.unaware.extend(stopped.into_values());
        }
    }

    /// Notes that the caller has seen the result, or has dropped its future.
    pub(crate) fn finish(&self) {
        let mut turns = self.order.0.lock();
        if turns.open.remove(&self.number).is_none() {
            turns.unaware.remove(&self.caller);
        }
    }
}

/// The destination `D` of the last write, for a connection whose destination can change.
///
/// A write to an earlier destination may be lost with it, which shows only when its caller polls it. So no write may
/// follow it to a new destination before that.
pub(crate) struct LastDestination<D>(Option<(WriteTurn, D)>);

impl<D> Default for LastDestination<D> {
    fn default() -> Self {
        LastDestination(None)
    }
}

impl<D: PartialEq + Copy> LastDestination<D> {
    /// Records that the write with `turn` goes to `destination`. Stops it instead if that could break the order.
    pub(crate) fn record(&mut self, turn: &WriteTurn, destination: D) {
        if let Some((last, old)) = self.0.replace((turn.clone(), destination))
            && old != destination
            && turn.follows_unfinished(&last)
        {
            turn.failed(ErrorKind::NotSent);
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
        lost.finish();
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
        lost.finish();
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
