//! Sends log reports to subscribers on a separate thread.
//!
//! A subscriber is user code and may block, for example on a full pipe. Sessions, locks and timers must not
//! wait for it. Reports are queued in order; reports that do not fit are dropped and counted.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::dispatcher::has_been_set;
use tracing::level_filters::LevelFilter;
use tracing::{Level, warn};

use super::background::Background;

static THREAD: Background = Background::new("zkcells-reports", || {});

/// The limit for queued reports. Debug reports may use only half of it, so that they displace no warning.
const CAPACITY: usize = 2048;
/// How long the end of a connection waits for its last report.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

static QUEUED: AtomicUsize = AtomicUsize::new(0);
static DROPPED: AtomicUsize = AtomicUsize::new(0);

/// Runs `report`, which emits events of `level`, after all reports before it.
///
/// Returns `false` if it will not run: no subscriber wants the level, or the queue is full.
pub fn send(level: Level, report: impl FnOnce() + Send + 'static) -> bool {
    // Without a subscriber, events may go to the crate `log`, whose level is not known here.
    if has_been_set() && level > LevelFilter::current() {
        return false;
    }
    enqueue(level, Box::new(report))
}

fn enqueue(level: Level, report: Box<dyn FnOnce() + Send>) -> bool {
    let capacity = if level > Level::INFO { CAPACITY / 2 } else { CAPACITY };
    let slot = ReportSlot::new();
    if slot.before >= capacity {
        DROPPED.fetch_add(1, Ordering::Relaxed);
        return false;
    }
    let sent = THREAD.spawn(async move {
        report();
        drop(slot);
        let dropped = DROPPED.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            warn!(target: "zkcells", dropped, "reports dropped: the log subscriber is too slow");
        }
    });
    sent.is_ok()
}

/// Waits until the reports sent before are done, at most for `FLUSH_TIMEOUT`.
pub async fn flush() {
    if QUEUED.load(Ordering::Relaxed) == 0 {
        return;
    }
    let (done, is_done) = oneshot::channel::<()>();
    if THREAD.spawn(async move { drop(done) }).is_ok() {
        // The connection closes even if reports are late.
        let _ = timeout(FLUSH_TIMEOUT, is_done).await;
    }
}

/// Counts one queued or running report until dropped, even if a subscriber panics.
struct ReportSlot {
    /// The number of reports queued before this one.
    before: usize,
}

impl ReportSlot {
    fn new() -> Self {
        ReportSlot { before: QUEUED.fetch_add(1, Ordering::Relaxed) }
    }
}

impl Drop for ReportSlot {
    fn drop(&mut self) {
        QUEUED.fetch_sub(1, Ordering::Relaxed);
    }
}
