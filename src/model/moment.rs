//! A point in time on a clock that includes suspended time.

use std::time::{Duration, SystemTime};

use super::paused_clock;

/// The default timeout of an operation: 10 s after the call.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long wildcards and `zk` retry servers that refuse connections. A server may only be restarting.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

/// A point in time, such as a deadline or the end of a lease.
///
/// Unlike [`std::time::Instant`] on Linux and macOS, its clock continues while the
/// machine is suspended. In a test with a [`MemoryConn`](crate::MemoryConn#paused-time), it follows Tokio's
/// paused clock instead.
///
/// ```
/// use std::time::Duration;
/// use zkcells::Moment;
/// let deadline = Moment::after(Duration::from_secs(10));
/// assert!(!deadline.is_past() && deadline.remaining() <= Duration::from_secs(10));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "Deadline")]
pub struct Moment(Duration);

impl Moment {
    /// The current time.
    pub fn now() -> Self {
        paused_clock::now().unwrap_or_else(|| Moment(zkcells_os::since_boot()))
    }

    /// `wait` from now. Saturates: a very long wait never overflows.
    pub fn after(wait: Duration) -> Self {
        Moment(Self::now().0.saturating_add(wait))
    }

    /// This moment, moved `wait` later.
    #[must_use]
    pub fn plus(self, wait: Duration) -> Self {
        Moment(self.0.saturating_add(wait))
    }

    /// This moment, moved `by` earlier.
    #[must_use]
    pub fn minus(self, by: Duration) -> Self {
        Moment(self.0.saturating_sub(by))
    }

    /// The remaining time; zero after the moment.
    pub fn remaining(self) -> Duration {
        self.0.saturating_sub(Self::now().0)
    }

    /// The time since the moment; zero before it.
    pub fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }

    /// The time from `earlier` to this moment; zero if that is later.
    pub fn duration_since(self, earlier: Moment) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Whether the moment has passed.
    pub fn is_past(self) -> bool {
        self <= Self::now()
    }
}

/// A deadline: a [`Moment`], an `Instant` of the standard library or of Tokio, or a [`Duration`] from now.
pub trait IntoDeadline {
    /// Converts this value.
    fn into_deadline(self) -> Moment;
}

impl IntoDeadline for Moment {
    fn into_deadline(self) -> Moment {
        self
    }
}

impl IntoDeadline for Duration {
    fn into_deadline(self) -> Moment {
        Moment::after(self)
    }
}

impl IntoDeadline for std::time::Instant {
    fn into_deadline(self) -> Moment {
        Moment::after(self.saturating_duration_since(Self::now()))
    }
}

impl IntoDeadline for tokio::time::Instant {
    fn into_deadline(self) -> Moment {
        Moment::after(self.saturating_duration_since(Self::now()))
    }
}

/// Returns the time since 1970 by the system clock. Never use it for deadlines: that clock can jump.
pub fn wall_clock() -> Duration {
    paused_clock::wall_clock().unwrap_or_else(system_time)
}

/// Like [`wall_clock`], but ignores Tokio's paused clock.
#[expect(clippy::disallowed_methods, reason = "the only use of the system clock")]
pub(crate) fn system_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_wait_does_not_overflow() {
        let deadline = Moment::after(Duration::MAX).plus(Duration::MAX);
        assert!(!deadline.is_past());
        assert!(deadline.remaining() > Duration::from_secs(1 << 40));
    }

    #[test]
    fn a_zero_timeout_has_already_expired() {
        let deadline = Moment::after(Duration::ZERO);
        assert!(deadline.is_past());
        assert_eq!(deadline.remaining(), Duration::ZERO);
    }
}
