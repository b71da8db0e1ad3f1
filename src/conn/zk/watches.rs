//! The watches of a session, with workarounds for ZooKeeper's handling of several watches on one path.
//!
//! The one-shot watches of one kind on one path share a watcher of the client crate, and the state of the node that
//! their callers saw. After a reconnect, one read sets them again, and they fire if the node has changed meanwhile.
//!
//! Before 3.9, a server has one data watch and one child watch for each connection and path, and a later watch replaces
//! an earlier one ([ZOOKEEPER-4466](https://issues.apache.org/jira/browse/ZOOKEEPER-4466)). A recursive watch takes
//! both places, but needs only the first. The workarounds are also correct on later versions:
//!
//! - A data watch would end a recursive watch on its path. So it is not set, but *fed* from the recursive watch, which
//!   gets the same events for that node.
//! - A child watch is always set on the server, because a recursive watch misses the children that the session may not
//!   read. It is set again after each request for a recursive watch on its path.
//! - Removing a data watch also removes a recursive watch, and the client crate removes a recursive watch only together
//!   with all others on its path. So on a path with a recursive watch, all watchers are *kept* until none is needed.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tokio::sync::{Notify, oneshot};

use crate::conn::engine::meters::{ActiveWatch, WatchGauge};
use crate::model::{EventKind, Stat, TreeSender, WatchKind, WatchSender, ZkPath};

/// The maximum number of one-shot watches that a session has on its server. After a reconnect, calls wait until each
/// has been set again.
pub(super) const MAX_WATCHES: usize = 200_000;
/// The limit for the total length of their paths.
pub(super) const MAX_WATCHED_BYTES: usize = 32 << 20;

/// Identifies a one-shot watch on the server, which any number of callers can share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OneShotId {
    pub(super) path: ZkPath,
    pub(super) watch_kind: WatchKind,
}

impl OneShotId {
    pub(super) fn new(path: &ZkPath, watch_kind: WatchKind) -> Self {
        OneShotId { path: path.clone(), watch_kind }
    }

    /// The data watch and the child watch on `path`.
    pub(super) fn both(path: &ZkPath) -> [Self; 2] {
        [WatchKind::Data, WatchKind::Children].map(|watch_kind| Self::new(path, watch_kind))
    }
}

/// The one-shot watches of one kind on one path.
#[derive(Default)]
struct OneShots {
    /// The watches that have not fired yet, by number.
    callers: HashMap<u64, (WatchSender, ActiveWatch)>,
    /// The node as these callers saw it.
    seen: Option<Stat>,
    /// The number of pending reads that ask for this watch.
    requests: usize,
    /// Wakes the task that holds the watcher of the client crate, when that is no longer needed.
    watcher: Option<Arc<Notify>>,
}

impl OneShots {
    fn fire(&mut self, kind: EventKind) {
        for (sender, _active) in std::mem::take(&mut self.callers).into_values() {
            sender.fire(kind);
        }
    }
}

/// The driver's table of all one-shot and recursive watches of a session, by path.
#[derive(Default)]
pub(super) struct SessionWatches {
    one_shots: HashMap<OneShotId, OneShots>,
    /// The total length of the paths in `one_shots`.
    bytes: usize,
    trees: HashMap<ZkPath, TreeWatches>,
    next: u64,
    gauge: WatchGauge,
}

/// The recursive watches on one path.
#[derive(Default)]
struct TreeWatches {
    /// The number of pending requests for a recursive watch.
    adding: usize,
    /// Active recursive watches, by number. The first feeds the data watches.
    active: BTreeMap<u64, (TreeSender, ActiveWatch)>,
    /// A recursive watch that its caller has dropped, and that is kept for the one-shot watches.
    kept: Option<(u64, oneshot::Sender<()>)>,
    /// Pending reads whose watches will be fed, and whether an event has come since each was sent.
    reading: HashMap<u64, bool>,
}

impl TreeWatches {
    /// Whether a recursive watch is active or requested. Otherwise the entry only waits for cleanup.
    fn is_live(&self) -> bool {
        self.adding > 0 || !self.active.is_empty() || self.kept.is_some()
    }
}

impl SessionWatches {
    pub(super) fn new(gauge: WatchGauge) -> Self {
        SessionWatches { gauge, ..SessionWatches::default() }
    }

    /// Drops all watches. Each reports the end of the session.
    pub(super) fn clear(&mut self) {
        *self = SessionWatches::new(self.gauge.clone());
    }

    /// Ends the watches at and below `region`, as at the end of their session.
    pub(super) fn end_in(&mut self, region: &ZkPath) {
        for id in self.one_shots().iter().filter(|id| id.path.is_in(region)) {
            self.fire(id, EventKind::SessionEnded);
        }
        for (_, tree) in self.trees.iter().filter(|(path, _)| path.is_in(region)) {
            tree.active.values().for_each(|(sender, _)| sender.end());
        }
    }

    fn next_number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    // --- one-shots ----------------------------------------------------------------------------

    /// Notes a read that asks for the watch `id`. Returns `false` if the session has too many watches.
    pub(super) fn reserve(&mut self, id: &OneShotId) -> bool {
        if !self.one_shots.contains_key(id) {
            let bytes = self.bytes + id.path.as_str().len();
            if self.one_shots.len() >= MAX_WATCHES || bytes > MAX_WATCHED_BYTES {
                return false;
            }
            self.bytes = bytes;
        }
        self.one_shots.entry(id.clone()).or_default().requests += 1;
        true
    }

    /// Undoes `reserve`, after the reply to the read has been handled.
    pub(super) fn release(&mut self, id: &OneShotId) {
        self.update(id, |shared| shared.requests = shared.requests.saturating_sub(1));
    }

    /// Adds a caller that has `seen` this state of the node to the reserved watch `id`. Returns the caller's number.
    pub(super) fn add_caller(
        &mut self,
        id: &OneShotId,
        sender: WatchSender,
        seen: Option<Stat>,
    ) -> u64 {
        let number = self.next_number();
        if let Some(shared) = self.one_shots.get_mut(id) {
            // All callers that wait must have seen the same state.
            if let Some(kind) = id.watch_kind.missed(shared.seen, seen) {
                shared.fire(kind);
            }
            shared.seen = seen;
            shared.callers.insert(number, (sender, self.gauge.track()));
        }
        number
    }

    pub(super) fn remove_caller(&mut self, id: &OneShotId, number: u64) {
        self.update(id, |shared| drop(shared.callers.remove(&number)));
    }

    /// The numbers of the callers that wait for `id`.
    pub(super) fn callers(&self, id: &OneShotId) -> Vec<u64> {
        let shared = self.one_shots.get(id);
        shared.map(|shared| shared.callers.keys().copied().collect()).unwrap_or_default()
    }

    pub(super) fn sender(&self, id: &OneShotId, number: u64) -> Option<&WatchSender> {
        self.one_shots.get(id)?.callers.get(&number).map(|(sender, _)| sender)
    }

    /// Notes a watcher for the reserved watch `id`. Returns the signal that it is no longer needed, or `None` if `id`
    /// already has a watcher.
    pub(super) fn add_watcher(&mut self, id: &OneShotId) -> Option<Arc<Notify>> {
        let shared = self.one_shots.get_mut(id).filter(|shared| shared.watcher.is_none())?;
        let unneeded = Arc::new(Notify::new());
        shared.watcher = Some(unneeded.clone());
        Some(unneeded)
    }

    /// Notes that the watcher of `id` has fired or was dropped.
    pub(super) fn remove_watcher(&mut self, id: &OneShotId) {
        self.update(id, |shared| shared.watcher = None);
    }

    /// Whether a caller waits for `id`, or is about to.
    pub(super) fn is_awaited(&self, id: &OneShotId) -> bool {
        let shared = self.one_shots.get(id);
        shared.is_some_and(|shared| shared.requests > 0 || !shared.callers.is_empty())
    }

    /// Whether the watch `id` must stay on the server.
    pub(super) fn is_needed(&self, id: &OneShotId) -> bool {
        self.is_awaited(id) || self.trees.contains_key(&id.path)
    }

    /// The event that the callers of `id` have missed, given the current state of the node.
    pub(super) fn missed(&self, id: &OneShotId, now: Option<Stat>) -> Option<EventKind> {
        let shared = self.one_shots.get(id).filter(|shared| !shared.callers.is_empty())?;
        id.watch_kind.missed(shared.seen, now)
    }

    pub(super) fn fire(&mut self, id: &OneShotId, kind: EventKind) {
        self.update(id, |shared| shared.fire(kind));
    }

    fn update(&mut self, id: &OneShotId, change: impl FnOnce(&mut OneShots)) {
        if let Some(shared) = self.one_shots.get_mut(id) {
            change(shared);
        }
        self.remove_unused(&id.path);
    }

    // --- tree watches -------------------------------------------------------------------------

    /// Whether a recursive watch on exactly `path` is active or requested.
    pub(super) fn has_tree(&self, path: &ZkPath) -> bool {
        self.trees.get(path).is_some_and(TreeWatches::is_live)
    }

    pub(super) fn has_any_tree(&self) -> bool {
        !self.trees.is_empty()
    }

    pub(super) fn tree_requested(&mut self, path: &ZkPath) {
        self.trees.entry(path.clone()).or_default().adding += 1;
    }

    /// Adds an active recursive watch and returns its number.
    pub(super) fn tree_added(&mut self, path: &ZkPath, sender: TreeSender) -> u64 {
        let id = self.next_number();
        let active = self.gauge.track();
        let tree = self.trees.entry(path.clone()).or_default();
        tree.adding = tree.adding.saturating_sub(1);
        tree.active.insert(id, (sender, active));
        id
    }

    /// Handles a failed request for a recursive watch.
    ///
    /// Reads that relied on it must be repeated. Data watches that relied on it fire, so that
    /// their callers read again.
    pub(super) fn tree_failed(&mut self, path: &ZkPath) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        tree.adding = tree.adding.saturating_sub(1);
        if tree.is_live() {
            return self.remove_unused(path);
        }
        tree.reading.values_mut().for_each(|raced| *raced = true);
        self.fire(&OneShotId::new(path, WatchKind::Data), EventKind::DataChanged);
    }

    /// Ends recursive watch `id`, which could not be set again after a reconnect.
    ///
    /// The one-shot watches on the path are restored after a recursive watch. If none is left, they fire, so that their
    /// callers read again.
    pub(super) fn tree_lost(&mut self, path: &ZkPath, id: u64) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        tree.active.remove(&id);
        if tree.active.is_empty() && tree.kept.is_none() {
            for one_shot in OneShotId::both(path) {
                self.fire(&one_shot, one_shot.watch_kind.any_change());
            }
        }
        self.remove_unused(path);
    }

    /// Removes recursive watch `id`, which its caller has dropped.
    ///
    /// If no other recursive watch is left on `path`, returns a receiver. Keep the watch on the server until the
    /// receiver resolves, because one-shot watches may still need it.
    pub(super) fn tree_withdrawn(
        &mut self,
        path: &ZkPath,
        id: u64,
    ) -> Option<oneshot::Receiver<()>> {
        let tree = self.trees.get_mut(path)?;
        tree.active.remove(&id);
        let kept = (tree.active.is_empty() && tree.kept.is_none()).then(|| {
            let (stop, stopped) = oneshot::channel();
            tree.kept = Some((id, stop));
            stopped
        });
        self.remove_unused(path);
        kept
    }

    // --- feeding ------------------------------------------------------------------------------

    /// Whether `id` gets its event from a recursive watch, and must not be set on the server.
    pub(super) fn is_fed(&self, id: &OneShotId) -> bool {
        id.watch_kind == WatchKind::Data && self.has_tree(&id.path)
    }

    /// Fires the data watches on `path`, after its recursive watch `id` has reported a change of that very node.
    pub(super) fn feed(&mut self, path: &ZkPath, id: u64, kind: EventKind) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        let feeder = tree.active.keys().next().copied();
        let feeder = feeder.or(tree.kept.as_ref().map(|(id, _)| *id));
        if feeder == Some(id) {
            tree.reading.values_mut().for_each(|raced| *raced = true);
            self.fire(&OneShotId::new(path, WatchKind::Data), kind);
        }
    }

    /// Notes a pending read whose watch will be fed.
    pub(super) fn feed_requested(&mut self, path: &ZkPath, read: u64) {
        if let Some(tree) = self.trees.get_mut(path) {
            tree.reading.insert(read, false);
        }
    }

    /// Notes the reply to a read whose watch will be fed. Returns whether the read must be repeated.
    ///
    /// A repeat is needed if the recursive watch is gone, or if an event came meanwhile: the reply may be older
    /// or newer than the event.
    pub(super) fn feed_replied(&mut self, path: &ZkPath, read: u64) -> bool {
        let Some(tree) = self.trees.get_mut(path) else { return true };
        tree.reading.remove(&read).unwrap_or(true) || !tree.is_live()
    }

    // --- reconnects ---------------------------------------------------------------------------

    /// Resets the state after the connection broke: the server has no watches of this session.
    pub(super) fn disconnected(&mut self) {
        for tree in self.trees.values_mut() {
            tree.adding = 0;
            tree.kept = None;
            tree.reading.clear();
            tree.active.retain(|_, (sender, _)| !sender.is_withdrawn());
        }
        self.trees.retain(|_, tree| !tree.active.is_empty());
        for shared in self.one_shots.values_mut() {
            shared.requests = 0;
            shared.watcher = None;
            shared.callers.retain(|_, (sender, _)| !sender.is_withdrawn());
        }
        self.one_shots.retain(|_, shared| !shared.callers.is_empty());
        self.bytes = self.one_shots.keys().map(|id| id.path.as_str().len()).sum();
    }

    /// The recursive watches to set again.
    pub(super) fn trees(&self) -> Vec<(ZkPath, u64, TreeSender)> {
        let mut all = Vec::new();
        for (path, tree) in &self.trees {
            for (id, (sender, _)) in &tree.active {
                all.push((path.clone(), *id, sender.clone()));
            }
        }
        all
    }

    pub(super) fn one_shots(&self) -> Vec<OneShotId> {
        self.one_shots.keys().cloned().collect()
    }

    /// Removes the watches on `path` that are no longer needed.
    fn remove_unused(&mut self, path: &ZkPath) {
        let ids = OneShotId::both(path);
        if self.trees.get(path).is_some_and(|tree| tree.adding == 0 && tree.active.is_empty())
            && !ids.iter().any(|id| self.is_awaited(id))
        {
            // Dropping `kept` removes the recursive watch from the server.
            self.trees.remove(path);
        }
        for id in ids {
            let Some(shared) = self.one_shots.get(&id) else { continue };
            if self.is_needed(&id) {
                continue;
            }
            if let Some(unneeded) = &shared.watcher {
                unneeded.notify_one();
            } else {
                self.one_shots.remove(&id);
                self.bytes -= path.as_str().len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use oneshot::error::TryRecvError;

    use super::*;
    use crate::model::{TreeWatch, Watch};

    fn path(text: &str) -> ZkPath {
        ZkPath::new(text).unwrap()
    }

    fn stat(set: i64) -> Option<Stat> {
        Some(Stat { czxid: 1, mzxid: set, ..Stat::default() })
    }

    fn wait(watches: &mut SessionWatches, id: &OneShotId, seen: Option<Stat>) -> (u64, Watch) {
        let (sender, watch) = Watch::channel(id.path.clone());
        assert!(watches.reserve(id));
        let number = watches.add_caller(id, sender, seen);
        watches.release(id);
        (number, watch)
    }

    #[test]
    fn paths_are_counted_once_per_list() {
        let mut watches = SessionWatches::default();
        let long = path(&format!("/{}", "x".repeat(MAX_WATCHED_BYTES / 2)));
        let [data, children] = OneShotId::both(&long);
        assert!(watches.reserve(&data));
        assert!(watches.reserve(&data));
        assert!(!watches.reserve(&children));
        watches.release(&data);
        assert!(!watches.reserve(&children));
        watches.release(&data);
        assert!(watches.reserve(&children));
        watches.disconnected();
        assert_eq!((watches.bytes, watches.one_shots.len()), (0, 0));
    }

    #[test]
    fn an_event_during_a_fed_read_repeats_the_read() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        watches.tree_requested(&at);
        let (sender, _tree) = TreeWatch::channel(at.clone());
        let id = watches.tree_added(&at, sender);
        watches.feed_requested(&at, 1);
        assert!(!watches.feed_replied(&at, 1));
        watches.feed_requested(&at, 2);
        watches.feed(&at, id, EventKind::DataChanged);
        assert!(watches.feed_replied(&at, 2));
    }

    #[test]
    fn a_read_is_repeated_if_the_tree_watch_that_would_feed_it_failed() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        watches.tree_requested(&at);
        watches.feed_requested(&at, 1);
        watches.tree_failed(&at);
        assert!(watches.feed_replied(&at, 1));
    }

    #[test]
    fn a_later_read_fires_watches_that_missed_a_change() {
        let mut watches = SessionWatches::default();
        let id = OneShotId::new(&path("/a"), WatchKind::Data);
        let (_, changed) = wait(&mut watches, &id, stat(4));
        let (_, unchanged) = wait(&mut watches, &id, stat(5));
        let _last = wait(&mut watches, &id, stat(5));
        assert_eq!(changed.now_or_never().unwrap().kind, EventKind::DataChanged);
        assert!(unchanged.now_or_never().is_none());
    }

    #[test]
    fn a_dropped_tree_watch_is_kept_while_a_one_shot_watch_needs_it() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        let (_, watch) = wait(&mut watches, &OneShotId::new(&at, WatchKind::Data), stat(1));
        let (sender, _tree) = TreeWatch::channel(at.clone());
        let tree = watches.tree_added(&at, sender);
        let mut stopped = watches.tree_withdrawn(&at, tree).unwrap();
        assert!(stopped.try_recv().is_err_and(|err| err == TryRecvError::Empty));
        watches.feed(&at, tree, EventKind::Deleted);
        assert_eq!(watch.now_or_never().unwrap().kind, EventKind::Deleted);
        assert!(stopped.try_recv().is_err_and(|err| err == TryRecvError::Closed));
        assert!(watches.one_shots.is_empty() && !watches.has_tree(&at));
    }

    #[test]
    fn one_watcher_is_kept_until_the_tree_watch_is_removed() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        let id = OneShotId::new(&at, WatchKind::Data);
        let (number, _watch) = wait(&mut watches, &id, stat(1));
        let unneeded = watches.add_watcher(&id).unwrap();
        assert!(watches.add_watcher(&id).is_none());
        let (sender, _tree) = TreeWatch::channel(at.clone());
        let tree = watches.tree_added(&at, sender);
        watches.remove_caller(&id, number);
        assert!(unneeded.notified().now_or_never().is_none());
        watches.tree_withdrawn(&at, tree);
        assert!(unneeded.notified().now_or_never().is_some());
        watches.remove_watcher(&id);
        assert_eq!((watches.bytes, watches.one_shots.len(), watches.trees.len()), (0, 0, 0));
    }

    #[test]
    fn after_a_break_only_needed_watches_are_set_again() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        let beside = path("/b");
        let (sender, _tree) = TreeWatch::channel(at.clone());
        watches.tree_added(&at, sender);
        let (sender, gone) = TreeWatch::channel(beside.clone());
        watches.tree_added(&beside, sender);
        let [data, children] = OneShotId::both(&beside);
        let _watch = wait(&mut watches, &data, None);
        let withdrawn = wait(&mut watches, &children, None);
        drop((gone, withdrawn));
        watches.disconnected();
        assert_eq!(watches.trees().into_iter().map(|(path, ..)| path).collect::<Vec<_>>(), [at]);
        assert_eq!(watches.one_shots(), [data]);
    }
}
