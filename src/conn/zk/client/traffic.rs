//! `Traffic`: distinguishes a slow connection, on which bytes still arrive, from a silent one.
//!
//! The client crate reports complete replies only, and does not expose its socket. But the reactor wakes its
//! task for two reasons only: bytes on the socket, and a timer with a known period. So more wake-ups
//! than timer ticks mean that bytes have arrived.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::task::AtomicWaker;

use crate::model::Moment;
use crate::runtime::sessions;

/// How often the timer of the client crate ticks within one session timeout.
const TICKS_PER_TIMEOUT: u32 = 20;

/// The wake-ups of one connection.
pub(crate) struct Traffic {
    wakeups: AtomicU64,
    task: AtomicWaker,
}

/// The state of a `Traffic` at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrafficMark {
    at: Moment,
    wakeups: u64,
}

impl Traffic {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Traffic { wakeups: AtomicU64::new(0), task: AtomicWaker::new() })
    }

    /// Runs the task of the client crate, and counts its wake-ups.
    pub(super) async fn observe(self: Arc<Self>, task: impl Future<Output = ()>) {
        let mut task = pin!(task);
        let waker = Waker::from(self.clone());
        poll_fn(|cx| {
            self.task.register(cx.waker());
            task.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await;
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
