//! `WriteOrder`: makes the queued writes of one cell take effect as a prefix.
//!
//! Each write gets a `WriteTurn` when it is called. A write is *lost* if it fails with `OutcomeUnknown` or `NotSent`.
//! That *stops* all writes that were called after it and have not finished. A connection never sends or resends a
//! stopped write. If it is in flight already, it follows the lost write on the same network connection, so its reply
//! still counts.
//!
//! A write can be lost between two calls that a caller makes in a row. So new writes are stopped, too, until the
//! caller has seen the error.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::error::ErrorKind;
use super::moment::Moment;

/// How long an error that its caller has not seen stops new writes. A forgotten future must not stop them for good.
const UNSEEN_ERROR_LIMIT: Duration = Duration::from_secs(1);

/// The unfinished writes of one cell. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteOrder(Arc<Mutex<Turns>>);

#[derive(Debug, Default)]
struct Turns {
    last: u64,
    /// The writes that are not stopped, and whose callers have not seen a result.
    open: BTreeSet<u64>,
    /// The last lost write if its caller has not seen the error, and until when it stops new writes.
    unseen: Option<(u64, Moment)>,
}

/// The position of a write in its `WriteOrder`.
#[derive(Clone, Debug)]
pub(crate) struct WriteTurn {
    order: WriteOrder,
    number: u64,
}

impl WriteOrder {
    /// Returns the position after all earlier ones. The caller must [`finish`](WriteTurn::finish) it.
    pub(crate) fn next_turn(&self) -> WriteTurn {
        let mut turns = self.0.lock();
        turns.last += 1;
        let number = turns.last;
        if turns.unseen.is_none_or(|(_, until)| until.is_past()) {
            turns.open.insert(number);
        }
        WriteTurn { order: self.clone(), number }
    }
}

impl WriteTurn {
    /// The error detail of a stopped write.
    pub(crate) const STOPPED: &str = "it was queued behind a write that was lost or timed out; \
        send it again unless it depends on that write";

    pub(crate) fn is_stopped(&self) -> bool {
        !self.order.0.lock().open.contains(&self.number)
    }

    /// Whether a write before this one is unfinished, among those up to `last`.
    pub(crate) fn follows_unfinished(&self, last: &WriteTurn) -> bool {
        let turns = self.order.0.lock();
        turns.open.first().is_some_and(|first| *first < self.number && *first <= last.number)
    }

    /// Stops this write and all later ones so far.
    pub(crate) fn stop(&self) {
        self.order.0.lock().open.split_off(&self.number);
    }

    /// Stops the later writes if an error of this `kind` means that this write is lost.
    pub(crate) fn failed(&self, kind: ErrorKind) {
        let mut turns = self.order.0.lock();
        let is_open = turns.open.contains(&self.number);
        // A stopped write that was never applied adds nothing to the error of the write that has stopped it.
        if kind == ErrorKind::OutcomeUnknown || (kind == ErrorKind::NotSent && is_open) {
            turns.open.split_off(&self.number);
            if is_open {
                turns.unseen = Some((self.number, Moment::after(UNSEEN_ERROR_LIMIT)));
            }
        }
    }

    /// Notes that the caller has seen the result, or has dropped its future.
    pub(crate) fn finish(&self) {
        let mut turns = self.order.0.lock();
        turns.open.remove(&self.number);
        turns.unseen.take_if(|(lost, _)| *lost == self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_stops_later_ones_until_its_caller_has_seen_the_error() {
        let order = WriteOrder::default();
        let [earlier, lost, queued] = [(); 3].map(|()| order.next_turn());
        lost.failed(ErrorKind::OutcomeUnknown);
        let unaware = order.next_turn();
        lost.finish();
        let aware = order.next_turn();
        queued.failed(ErrorKind::NotSent);
        let stopped = [earlier, queued, unaware, aware].map(|turn| turn.is_stopped());
        assert_eq!(stopped, [false, true, true, false]);
    }

    #[test]
    fn a_rejected_write_stops_nothing() {
        let order = WriteOrder::default();
        let [rejected, next] = [(); 2].map(|()| order.next_turn());
        rejected.failed(ErrorKind::BadVersion);
        assert!(!next.is_stopped());
    }
}
