//! Step 1 of a round: collects the paths that have changed on the primary, from the events of its watches.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::super::GlobalOptions;
use crate::model::{Event, EventKind, TreeEvent, ZkPath};

/// The time between rounds without changes.
pub(crate) const IDLE_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// How many changed paths are remembered. If there are more, the tree is scanned for them.
const MAX_CHANGED_PATHS: usize = 100_000;
/// The most changed paths at the start of a cut, which holds their data in memory. More need a catch-up.
const MAX_CUT_PATHS: usize = 4096;

/// Passes an event to the search for a cut.
pub(super) type Recorder = Box<dyn FnMut(TreeEvent) + Send>;

/// The changes that no round has taken yet.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// All paths that have changed since the last round began, and perhaps others.
    pub(super) paths: BTreeSet<ZkPath>,
    /// Whether events were lost.
    pub(super) has_gap: bool,
    /// Whether to scan the subtrees again that earlier rounds could not copy.
    pub(super) retries_skipped: bool,
}

/// Receives the changes of the primary, and wakes the replicator.
#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    wake: Notify,
}

#[derive(Default)]
struct InboxState {
    changes: Changes,
    recorder: Option<Recorder>,
    /// Whether a round is due, even if no path has changed.
    is_due: bool,
    /// Whether a path was marked, so that the replica may not be what the replicator remembers.
    has_marks: bool,
}

impl InboxState {
    fn record(&mut self, event: Event) {
        self.changes.paths.insert(event.path.clone());
        if let Some(recorder) = &mut self.recorder {
            recorder(TreeEvent::Changed(event));
        }
    }
}

/// Returns as many of `paths` as a cut can begin with.
pub(super) fn first_paths(paths: &BTreeSet<ZkPath>) -> Vec<ZkPath> {
    paths.iter().take(MAX_CUT_PATHS).cloned().collect()
}

impl Inbox {
    /// Applies `change`, and makes a round due.
    fn add(&self, change: impl FnOnce(&mut InboxState)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.changes.paths.len() > MAX_CHANGED_PATHS {
            state.changes.paths.clear();
            state.changes.has_gap = true;
        }
        state.is_due = true;
        self.wake.notify_one();
    }

    /// Takes an event of a watch on the replicated tree or on the metadata.
    pub(crate) fn receive(&self, options: &GlobalOptions, event: TreeEvent) {
        let TreeEvent::Changed(event) = event else { return self.note_gap() };
        if options.is_replicated(&event.path) {
            self.add(|state| state.record(event));
        } else if event.path == options.writes() {
            self.wake();
        } else if let Some(path) = options.path_of_note(&event.path)
            && options.is_replicated(&path)
        {
            self.mark(path);
        }
    }

    /// Makes the next round read `path` on both ensembles, although it has had no event.
    pub(crate) fn mark(&self, path: ZkPath) {
        self.add(|state| {
            state.record(Event::new(EventKind::DataChanged, path));
            state.has_marks = true;
        });
    }

    pub(super) fn note_gap(&self) {
        self.add(|state| state.changes.has_gap = true);
    }

    pub(crate) fn retry_skipped(&self) {
        self.add(|state| state.changes.retries_skipped = true);
    }

    pub(super) fn wake(&self) {
        self.add(|_| {});
    }

    /// Returns the `paths` of a round that could not copy them.
    pub(super) fn put_back(&self, paths: BTreeSet<ZkPath>) {
        self.add(|state| state.changes.paths.extend(paths));
    }

    /// Waits until a round is due. Without changes, a round shows from time to time that the replica is up to date.
    pub(super) async fn wait_for_work(&self) {
        // This discards a wake-up for work that an earlier round has already taken.
        self.wake.notified().now_or_never();
        if !self.state.lock().is_due {
            let _ = timeout(IDLE_ROUND_INTERVAL, self.wake.notified()).await;
        }
        // The other events of the same transaction arrive meanwhile, and other tasks of this thread can run.
        sleep(Duration::from_millis(1)).await;
    }

    /// Whether the next round needs a scan, or has too many changes for a cut.
    pub(super) fn needs_catch_up(&self, has_skipped: bool) -> bool {
        let changes = &mut self.state.lock().changes;
        changes.retries_skipped &= has_skipped;
        changes.has_gap || changes.retries_skipped || changes.paths.len() > MAX_CUT_PATHS
    }

    /// Begins a round, and returns the paths that have changed before it.
    pub(super) fn take_paths(&self) -> BTreeSet<ZkPath> {
        let mut state = self.state.lock();
        // Only a catch-up clears a gap, so another round stays due for it.
        state.is_due = state.changes.has_gap;
        std::mem::take(&mut state.changes.paths)
    }

    /// Takes all changes so far, and passes later events to `recorder`.
    pub(super) fn restart(&self, recorder: Recorder) -> Changes {
        let mut state = self.state.lock();
        state.recorder = Some(recorder);
        std::mem::take(&mut state.changes)
    }

    /// Whether a path was marked since the last call.
    pub(super) fn take_marks(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_marks)
    }

    pub(super) fn paths(&self) -> BTreeSet<ZkPath> {
        self.state.lock().changes.paths.clone()
    }

    pub(super) fn has_gap(&self) -> bool {
        self.state.lock().changes.has_gap
    }

    /// Whether more marks could make the inbox overflow.
    pub(crate) fn is_half_full(&self) -> bool {
        self.state.lock().changes.paths.len() > MAX_CHANGED_PATHS / 2
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::super::tests::path;
    use super::*;

    fn changed(at: ZkPath) -> TreeEvent {
        TreeEvent::Changed(Event::new(EventKind::Created, at))
    }

    #[test]
    fn only_replicated_paths_and_their_notes_are_collected() {
        let options = GlobalOptions::default().with_excluded([path("/locks")]);
        let inbox = Inbox::default();
        for at in ["/a", "/locks/b", "/zookeeper/quota", "/zkcells/global/applied"] {
            inbox.receive(&options, changed(path(at)));
        }
        assert!(!inbox.take_marks());
        for at in ["/c", "/locks/d"] {
            inbox.receive(&options, changed(options.note(&path(at))));
        }
        assert!(inbox.take_marks());
        assert_eq!(Vec::from_iter(inbox.take_paths()), ["/a", "/c"]);
    }

    #[test]
    fn a_gap_or_too_many_paths_need_a_catch_up() {
        let inbox = Inbox::default();
        let mark = |count| (0..count).for_each(|n| inbox.mark(path(&format!("/{n}"))));
        mark(MAX_CUT_PATHS);
        assert!(!inbox.needs_catch_up(false));
        mark(MAX_CUT_PATHS + 1);
        assert!(inbox.needs_catch_up(false) && !inbox.has_gap());
        mark(MAX_CHANGED_PATHS + 1);
        assert!(inbox.has_gap() && inbox.paths().is_empty());
        assert!(inbox.restart(Box::new(drop)).has_gap);
        assert!(!inbox.needs_catch_up(false));
    }

    #[test]
    fn a_retry_needs_a_catch_up_only_if_something_was_skipped() {
        let inbox = Inbox::default();
        inbox.retry_skipped();
        assert!(inbox.needs_catch_up(true));
        assert!(!inbox.needs_catch_up(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_stays_due_until_it_begins() {
        let inbox = Inbox::default();
        let start = Instant::now();
        inbox.wake();
        inbox.wait_for_work().await;
        inbox.wait_for_work().await;
        assert!(start.elapsed() < IDLE_ROUND_INTERVAL);
        inbox.take_paths();
        inbox.wait_for_work().await;
        assert!(start.elapsed() >= IDLE_ROUND_INTERVAL);
    }
}
