//! `Traffic`: distinguishes a slow connection, on which bytes still arrive, from a silent one.
//!
//! The client crate reports complete replies only, and does not expose its socket. But the reactor wakes its
//! task for two reasons only: bytes on the socket, and a timer with a known period. So more wake-ups
//! than timer ticks mean that bytes have arrived. A tunnel reports its bytes, because they can be read before the reactor
//! sees them.
//!
//! It also spaces the polls of a busy connection. Replies to writes trickle in, and without a pause, two threads would
//! wake up for every few of them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Wake, Waker, ready};
use std::time::{Duration, Instant};

use async_io::Timer;
use futures::FutureExt as _;
use futures::task::AtomicWaker;
use zkcells_os::HAS_PRECISE_TIMERS;

use crate::model::Moment;
use crate::runtime::sessions;

/// How often the timer of the client crate ticks within one session timeout.
const TICKS_PER_TIMEOUT: u32 = 20;
/// With fewer requests in flight, a pause would leave the server idle.
const MIN_BUSY_REQUESTS: u32 = 32;
/// The time between two polls of a busy connection, for each request in flight.
const PAUSE_PER_REQUEST: Duration = Duration::from_micros(10);
const MAX_PAUSE: Duration = Duration::from_millis(1);

/// The wake-ups of one connection.
pub(crate) struct Traffic {
    wakeups: AtomicU64,
    task: AtomicWaker,
    /// The requests of single calls in flight.
    in_flight: AtomicU32,
}

/// The state of a `Traffic` at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrafficMark {
    at: Moment,
    wakeups: u64,
}

impl Traffic {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Traffic {
            wakeups: AtomicU64::new(0),
            task: AtomicWaker::new(),
            in_flight: AtomicU32::new(0),
        })
    }

    /// Sets how many `requests` of single calls are in flight. Bulk reads do not count, because their replies are large.
    pub(crate) fn set_in_flight(&self, requests: usize) {
        self.in_flight.store(requests.try_into().unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Returns the least time between two polls, if the connection is busy.
    fn pause(&self) -> Option<Duration> {
        let requests = self.in_flight.load(Ordering::Relaxed);
        let is_busy = HAS_PRECISE_TIMERS && requests >= MIN_BUSY_REQUESTS;
        is_busy.then(|| (PAUSE_PER_REQUEST * requests).min(MAX_PAUSE))
    }

    /// Runs the task of the client crate, and counts its wake-ups.
    pub(super) async fn observe(self: Arc<Self>, task: impl Future<Output = ()>) {
        let mut task = pin!(task);
        let waker = Waker::from(self.clone());
        let mut last_poll = Instant::now();
        let mut timer = None;
        poll_fn(|cx| {
            let due = self.pause().map(|pause| last_poll + pause);
            if let Some(due) = due.filter(|due| Instant::now() < *due) {
                // The timer gets the outer waker, because a wake-up through `waker` counts as received bytes.
                ready!(timer.get_or_insert_with(|| Timer::at(due)).poll_unpin(cx));
            }
            timer = None;
            last_poll = Instant::now();
            self.task.register(cx.waker());
            task.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await;
    }

    /// Counts bytes that a tunnel has written, and wakes the task to read them.
    pub(super) fn add_bytes(&self) {
        self.wakeups.fetch_add(1, Ordering::Relaxed);
        self.task.wake();
    }

    pub(crate) fn mark(&self) -> TrafficMark {
        TrafficMark { at: Moment::now(), wakeups: self.wakeups.load(Ordering::Relaxed) }
    }

    /// Whether bytes have arrived since `mark`. One or two packets can go unnoticed.
    pub(crate) fn has_arrived_since(&self, mark: TrafficMark, session_timeout: Duration) -> bool {
        let tick = (session_timeout / TICKS_PER_TIMEOUT).as_millis().max(1);
        let most_ticks = mark.at.elapsed().as_millis() / tick + 1;
        u128::from(self.mark().wakeups - mark.wakeups) > most_ticks
    }
}

impl Wake for Traffic {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // A wake-up by the driver announces a request, not bytes from the server.
        if !sessions::is_in_task() {
            self.wakeups.fetch_add(1, Ordering::Relaxed);
        }
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_busy_connection_pauses_and_its_timer_is_not_taken_for_bytes() {
        for requests in [MIN_BUSY_REQUESTS - 1, 100] {
            let traffic = Traffic::new();
            traffic.set_in_flight(requests as usize);
            let start = Instant::now();
            // The task ends at its first poll, which a pause delays.
            traffic.clone().observe(async {}).await;
            assert_eq!(traffic.pause().is_some(), HAS_PRECISE_TIMERS && requests == 100);
            assert!(start.elapsed() >= traffic.pause().unwrap_or_default());
            assert_eq!(traffic.mark().wakeups, 0);
        }
    }
}
