//! Lets deadlines and timers follow Tokio's paused clock, in tests that use only in-memory connections.
//!
//! Deadlines and timers do not know their connection, so the choice is made for a whole runtime. Only a
//! current-thread runtime can be paused, so a thread-local value holds the choice.
//!
//! | first | then | clock of the runtime |
//! |---|---|---|
//! | a `MemoryConn` is opened or called while the clock is paused | | Tokio's |
//! | anything | a `ZkConn` is created or called | the system's, for good |
//!
//! Servers run in real time. A paused clock jumps ahead whenever the runtime waits for one of their replies.

use std::cell::Cell;
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::time::Instant;

use super::moment::{Moment, system_time};

thread_local! {
    /// The runtime that this thread made a choice for, and the baseline if it follows Tokio's clock.
    static CHOICE: Cell<Option<(Id, Option<ClockBaseline>)>> = const { Cell::new(None) };
}

/// What each clock showed when the runtime began to follow Tokio's clock.
#[derive(Clone, Copy)]
struct ClockBaseline {
    tokio: Instant,
    deadline: Moment,
    wall: Duration,
}

/// Follows Tokio's clock from now on if it is paused, unless this runtime has used a real connection.
pub(crate) fn follow() {
    if is_paused()
        && let Some(id) = runtime_id()
        && CHOICE.get().is_none_or(|(chosen, _)| chosen != id)
    {
        let baseline =
            ClockBaseline { tokio: Instant::now(), deadline: Moment::now(), wall: system_time() };
        CHOICE.set(Some((id, Some(baseline))));
    }
}

/// Makes this runtime use the system's clocks from now on.
pub(crate) fn never_follow() {
    if let Some(id) = runtime_id() {
        CHOICE.set(Some((id, None)));
    }
}

/// Returns `deadline` on the system's clock, and calls [`never_follow`].
pub(crate) fn to_real_time(deadline: Moment) -> Moment {
    let remaining = is_followed().then(|| deadline.remaining());
    never_follow();
    remaining.map_or(deadline, Moment::after)
}

/// Whether the current runtime follows Tokio's clock. Its timers and background tasks must then run on it.
pub(crate) fn is_followed() -> bool {
    baseline().is_some()
}

/// The current time, if the runtime follows Tokio's clock.
pub(super) fn now() -> Option<Moment> {
    baseline().map(|baseline| baseline.deadline.plus(baseline.tokio.elapsed()))
}

/// The time since 1970, if the runtime follows Tokio's clock.
pub(super) fn wall_clock() -> Option<Duration> {
    baseline().map(|baseline| baseline.wall.saturating_add(baseline.tokio.elapsed()))
}

fn baseline() -> Option<ClockBaseline> {
    let (chosen, baseline) = CHOICE.get()?;
    baseline.filter(|_| runtime_id() == Some(chosen))
}

fn runtime_id() -> Option<Id> {
    Handle::try_current().ok().map(|runtime| runtime.id())
}

/// Whether Tokio's clock stands still while the system's clock moves. Tokio has no function for this.
fn is_paused() -> bool {
    let before = Instant::now();
    let real = std::time::Instant::now();
    while Instant::now() == before {
        if std::time::Instant::now() > real {
            return Instant::now() == before;
        }
    }
    false
}
