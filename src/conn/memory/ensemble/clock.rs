//! The clock of a `MemoryEnsemble`: real time plus an offset that tests can advance.

use std::time::Duration;

use crate::model::wall_clock;

/// A clock that shows milliseconds since 1970. Only `rewind` makes it go back.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    offset: Duration,
    latest: i64,
}

impl Clock {
    pub(crate) fn now(&mut self) -> i64 {
        let millis = wall_clock().saturating_add(self.offset).as_millis();
        // Saturates early enough that timeouts can be added without overflow.
        let max = i64::MAX / 2;
        self.latest = self.latest.max(i64::try_from(millis).unwrap_or(max).min(max));
        self.latest
    }

    /// Undoes all advances. Returns by how many milliseconds the clock went back.
    pub(super) fn rewind(&mut self) -> i64 {
        let before = self.now();
        *self = Clock::default();
        before - self.now()
    }

    pub(super) fn advance(&mut self, by: Duration) {
        self.offset = self.offset.saturating_add(by);
    }
}
