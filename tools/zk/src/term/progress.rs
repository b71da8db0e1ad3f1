//! Shows the progress of long operations in one line on stderr, if that is a terminal.

use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use indicatif::{HumanCount, HumanDuration, ProgressBar, ProgressStyle};
use parking_lot::{Mutex, MutexGuard};

/// How long work runs before its progress is shown.
const SHOW_AFTER: Duration = Duration::from_secs(1);
/// The time between two updates of the line.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// A count of finished work. Clones share it, and the line disappears with the last of them.
#[derive(Clone, Debug)]
pub(crate) struct Progress(Arc<ProgressCounts>);

#[derive(Debug, Default)]
struct ProgressCounts {
    done: AtomicU64,
    /// 0 if the total is not known.
    total: AtomicU64,
}

impl Progress {
    /// Starts to count. `unit` follows the number, such as `nodes deleted`.
    pub(crate) fn new(unit: &'static str) -> Self {
        let counts = Arc::new(ProgressCounts::default());
        if io::stderr().is_terminal() {
            let counts = Arc::downgrade(&counts);
            screen().counts.push(counts.clone());
            // If the thread cannot start, the work runs without a progress line.
            let _ = thread::Builder::new().spawn(move || draw(&counts, unit));
        }
        Progress(counts)
    }

    /// Counts finished work.
    pub(crate) fn add(&self, count: usize) {
        self.0.done.fetch_add(count as u64, Relaxed);
    }

    /// Raises the total. With a total, the line also shows the time left.
    pub(crate) fn add_total(&self, count: usize) {
        self.0.total.fetch_add(count as u64, Relaxed);
    }

    /// Returns how much work is finished.
    pub(crate) fn count(&self) -> usize {
        self.0.done.load(Relaxed).try_into().unwrap_or(usize::MAX)
    }
}

impl Drop for ProgressCounts {
    fn drop(&mut self) {
        drop(hide());
    }
}

/// The state of the last line of the terminal.
#[derive(Debug)]
pub(crate) struct Screen {
    has_progress: bool,
    /// The work in progress, oldest first. Only the oldest is shown.
    counts: Vec<Weak<ProgressCounts>>,
    /// Whether the line may contain other text, which progress would overwrite.
    pub(crate) is_taken: bool,
}

static SCREEN: Mutex<Screen> =
    Mutex::new(Screen { has_progress: false, counts: Vec::new(), is_taken: false });

fn screen() -> MutexGuard<'static, Screen> {
    SCREEN.lock()
}

/// Erases the progress until the guard is dropped.
pub(crate) fn hide() -> MutexGuard<'static, Screen> {
    let mut screen = screen();
    if std::mem::take(&mut screen.has_progress) {
        // Without the terminal, there is nothing to erase.
        let _ = io::stderr().write_all(b"\r\x1b[2K");
    }
    screen
}

/// Updates the line until the work is finished.
fn draw(counts: &Weak<ProgressCounts>, unit: &str) {
    let Ok(style) = ProgressStyle::with_template("{wide_msg}") else { return };
    // Only this thread draws, under the lock. The hidden bar estimates the rate.
    let line = ProgressBar::no_length().with_style(style);
    let estimate = ProgressBar::hidden();
    let start = Instant::now();
    let read =
        |counts: Arc<ProgressCounts>| (counts.done.load(Relaxed), counts.total.load(Relaxed));
    while let Some((done, total)) = counts.upgrade().map(read) {
        estimate.set_length(total);
        estimate.set_position(done);
        // The time before the first result, such as for a listing, would lower the rate.
        if done == 0 {
            estimate.reset_eta();
        }
        let is_due = start.elapsed() >= SHOW_AFTER && !line.is_hidden();
        let mut screen = screen();
        screen.counts.retain(|counts| counts.strong_count() > 0);
        let is_oldest = screen.counts.first().is_some_and(|oldest| oldest.ptr_eq(counts));
        if is_due && !screen.is_taken && is_oldest {
            line.set_message(text(&estimate, unit));
            screen.has_progress = true;
        }
        drop(screen);
        thread::sleep(REDRAW_INTERVAL);
    }
    // Otherwise the destructor would erase a line that has other text by now.
    line.set_draw_target(indicatif::ProgressDrawTarget::hidden());
}

fn text(estimate: &ProgressBar, unit: &str) -> String {
    let done = HumanCount(estimate.position());
    let rate = HumanCount(estimate.per_sec() as u64);
    match estimate.length().filter(|total| *total > done.0).map(HumanCount) {
        None => format!("{done} {unit}, {rate}/s"),
        Some(total) if rate.0 == 0 => format!("{done} of {total} {unit}"),
        Some(total) => {
            format!("{done} of {total} {unit}, {rate}/s, {} left", HumanDuration(estimate.eta()))
        }
    }
}
