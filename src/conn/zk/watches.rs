//! The watches of a session, with workarounds for ZooKeeper's handling of several watches on one
//! path.
//!
//! All one-shot watches are kept here, with the state of the node that the caller saw. After a
//! reconnect, each is set again by another read, and fires if the node has changed meanwhile.
//!
//! ZooKeeper treats one-shot and recursive watches of a session on the same path as one entry:
//!
//! - A recursive watch is lost when a `get` or `exists` sets a one-shot watch on its path
//!   ([ZOOKEEPER-4466](https://issues.apache.org/jira/browse/ZOOKEEPER-4466)).
//! - A children watch is lost when a recursive watch is set.
//! - Removing one of them removes the other.
//!
//! So while a path has a recursive watch, its one-shot watches are *fed* from the events of the recursive watch.
//! New one-shot watches are not set on the server. Existing ones that are no longer needed are *parked* instead
//! of removed, and the recursive watch is *kept* until no watch on the path is needed.

use std::collections::HashMap;

use tokio::sync::oneshot;

use super::client::PendingEvent;
use crate::conn::engine::meters::{ActiveWatch, WatchGauge};
use crate::model::{EventKind, Stat, TreeSender, WatchKind, WatchSender, ZkPath};

/// The maximum number of one-shot watches in a session. After a reconnect, calls wait until each has been set again.
pub(super) const MAX_WATCHES: usize = 200_000;
/// The limit for the total length of their paths.
pub(super) const MAX_WATCHED_BYTES: usize = 32 << 20;

/// Identifies a one-shot watch of this session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OneShotId {
    pub(super) path: ZkPath,
    pub(super) watch_kind: WatchKind,
    number: u64,
}

/// A one-shot watch of a caller that has not fired yet.
struct OneShot {
    id: OneShotId,
    sender: WatchSender,
    /// The node as its caller saw it.
    seen: Option<Stat>,
    _active: ActiveWatch,
}

/// The driver's table of all one-shot and recursive watches of a session, by path.
#[derive(Default)]
pub(super) struct SessionWatches {
    one_shots: HashMap<ZkPath, Vec<OneShot>>,
    /// One-shot watches that the server has, or is about to get, per path and kind.
    on_server: HashMap<(ZkPath, WatchKind), usize>,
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
    /// Active recursive watches, oldest first. The first feeds the one-shot watches.
    active: Vec<(u64, TreeSender, ActiveWatch)>,
    /// A recursive watch that its caller has dropped, and that now only feeds one-shot watches.
    kept: Option<(u64, oneshot::Sender<()>)>,
    /// Pending reads whose watches will be fed, and whether an event has come since each was sent.
    reading: HashMap<u64, (WatchKind, bool)>,
    /// One-shot watches on the server that are no longer needed.
    parked: Vec<(WatchKind, PendingEvent)>,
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
        let once: Vec<ZkPath> =
            self.one_shots.keys().filter(|path| path.is_in(region)).cloned().collect();
        for path in once {
            self.fire(&path, |_| Some(EventKind::SessionEnded));
        }
        for (_, tree) in self.trees.iter().filter(|(path, _)| path.is_in(region)) {
            tree.active.iter().for_each(|(_, sender, _)| sender.end());
        }
    }

    fn next_number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    // --- one-shots ----------------------------------------------------------------------------

    /// Reserves space for a one-shot watch. Returns `false` if the session has too many.
    pub(super) fn reserve(&mut self, path: &ZkPath, watch_kind: WatchKind) -> bool {
        let key = (path.clone(), watch_kind);
        if !self.on_server.contains_key(&key) {
            if self.on_server.len() >= MAX_WATCHES
                || self.bytes + path.as_str().len() > MAX_WATCHED_BYTES
            {
                return false;
            }
            self.bytes += path.as_str().len();
        }
        *self.on_server.entry(key).or_default() += 1;
        true
    }

    /// Notes that the server has one fewer watch: it fired, was removed, or was never set.
    pub(super) fn release(&mut self, path: &ZkPath, watch_kind: WatchKind) {
        self.decrement(path, watch_kind);
        self.remove_if_unused(path);
    }

    fn decrement(&mut self, path: &ZkPath, watch_kind: WatchKind) {
        let key = (path.clone(), watch_kind);
        let Some(count) = self.on_server.get_mut(&key) else { return };
        *count -= 1;
        if *count == 0 {
            self.on_server.remove(&key);
            self.bytes -= path.as_str().len();
        }
    }

    /// Adds a one-shot watch of a caller that has `seen` this state of the node.
    pub(super) fn add_one_shot(
        &mut self,
        path: &ZkPath,
        watch_kind: WatchKind,
        sender: WatchSender,
        seen: Option<Stat>,
    ) -> OneShotId {
        let id = OneShotId { path: path.clone(), watch_kind, number: self.next_number() };
        let active = self.gauge.track();
        let at = self.one_shots.entry(path.clone()).or_default();
        // Watches that their callers have dropped are removed here, too.
        at.retain(|once| !once.sender.is_withdrawn());
        at.push(OneShot { id: id.clone(), sender, seen, _active: active });
        id
    }

    /// Removes and returns a one-shot watch.
    pub(super) fn take(&mut self, id: &OneShotId) -> Option<WatchSender> {
        let at = self.one_shots.get_mut(&id.path)?;
        let place = at.iter().position(|once| once.id == *id)?;
        let once = at.swap_remove(place);
        if at.is_empty() {
            self.one_shots.remove(&id.path);
        }
        self.remove_if_unused(&id.path);
        Some(once.sender)
    }

    fn find(&self, id: &OneShotId) -> Option<&OneShot> {
        self.one_shots.get(&id.path)?.iter().find(|once| once.id == *id)
    }

    /// The stat that the caller of a one-shot watch saw. The outer `None` means that the watch fired or was
    /// dropped.
    pub(super) fn seen_by_caller(&self, id: &OneShotId) -> Option<Option<Stat>> {
        self.find(id).filter(|once| !once.sender.is_withdrawn()).map(|once| once.seen)
    }

    /// Resolves when the caller drops a one-shot watch.
    pub(super) fn withdrawal(&self, id: &OneShotId) -> impl Future<Output = ()> + Send + use<> {
        let withdrawal = self.find(id).map(|once| once.sender.withdrawal());
        async move {
            if let Some(withdrawal) = withdrawal {
                withdrawal.await;
            }
        }
    }

    /// Keeps the server-side watch of a dropped one-shot watch, if removing it would remove a recursive watch.
    ///
    /// Returns `watcher` if the path has no recursive watch, so that the caller can drop it.
    pub(super) fn park(&mut self, id: &OneShotId, watcher: PendingEvent) -> Option<PendingEvent> {
        match self.trees.get_mut(&id.path) {
            None => Some(watcher),
            Some(tree) => {
                tree.parked.push((id.watch_kind, watcher));
                self.remove_if_unused(&id.path);
                None
            }
        }
    }

    // --- tree watches -------------------------------------------------------------------------

    /// Whether a recursive watch on exactly `path` is active or requested.
    pub(super) fn has_tree(&self, path: &ZkPath) -> bool {
        self.trees.get(path).is_some_and(TreeWatches::is_live)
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
        tree.active.push((id, sender, active));
        id
    }

    /// Handles a failed request for a recursive watch.
    ///
    /// Reads that relied on it must be repeated. One-shot watches that relied on it fire, so that
    /// their callers read again.
    pub(super) fn tree_failed(&mut self, path: &ZkPath) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        tree.adding = tree.adding.saturating_sub(1);
        if tree.is_live() {
            return;
        }
        tree.reading.values_mut().for_each(|(_, raced)| *raced = true);
        self.fire_all(path);
    }

    /// Ends recursive watch `id`, which the server has lost.
    ///
    /// If no other recursive watch feeds the one-shot watches on the path, they fire, so that their
    /// callers read again.
    pub(super) fn tree_lost(&mut self, path: &ZkPath, id: u64) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        tree.active.retain(|(active, ..)| *active != id);
        if tree.active.is_empty() && tree.kept.is_none() {
            self.fire_all(path);
        }
        self.remove_if_unused(path);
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
        tree.active.retain(|(active, ..)| *active != id);
        let kept = (tree.active.is_empty() && tree.kept.is_none()).then(|| {
            let (stop, stopped) = oneshot::channel();
            tree.kept = Some((id, stop));
            stopped
        });
        self.remove_if_unused(path);
        kept
    }

    /// Fires the one-shot watches affected by an event of recursive watch `id` on `path`.
    pub(super) fn on_tree_event(&mut self, path: &ZkPath, id: u64, kind: EventKind, at: &str) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        let feeder = tree.active.first().map(|(id, ..)| *id);
        let feeder = feeder.or(tree.kept.as_ref().map(|(id, _)| *id));
        if feeder != Some(id) {
            return;
        }
        let event = |watch_kind| event_for(path, watch_kind, kind, at);
        for (watch_kind, raced) in tree.reading.values_mut() {
            *raced |= event(*watch_kind).is_some();
        }
        self.fire(path, |once| event(once.id.watch_kind));
    }

    // --- feeding ------------------------------------------------------------------------------

    /// Notes a pending read whose watch will be fed.
    pub(super) fn feed_requested(&mut self, path: &ZkPath, watch_kind: WatchKind, read: u64) {
        if let Some(tree) = self.trees.get_mut(path) {
            tree.reading.insert(read, (watch_kind, false));
        }
    }

    /// Notes the reply to a read whose watch will be fed. Returns whether the read must be repeated.
    ///
    /// A repeat is needed if the recursive watch is gone, or if an event came meanwhile: the reply may be older
    /// or newer than the event.
    pub(super) fn feed_replied(&mut self, path: &ZkPath, read: u64) -> bool {
        let Some(tree) = self.trees.get_mut(path) else { return true };
        let raced = tree.reading.remove(&read).is_none_or(|(_, raced)| raced);
        raced || !tree.is_live()
    }

    /// Fires the watches whose callers have missed a change, given the current state.
    pub(super) fn fire_missed(&mut self, path: &ZkPath, now: Option<Stat>) {
        self.fire(path, |once| once.id.watch_kind.missed(once.seen, now));
    }

    /// Fires all one-shot watches on `path`, so that their callers read again.
    pub(super) fn fire_all(&mut self, path: &ZkPath) {
        self.fire(path, |once| Some(once.id.watch_kind.any_change()));
    }

    /// Whether `path` has one-shot watches.
    pub(super) fn has_one_shots(&self, path: &ZkPath) -> bool {
        self.one_shots.contains_key(path)
    }

    fn fire(&mut self, path: &ZkPath, event: impl Fn(&OneShot) -> Option<EventKind>) {
        if let Some(at) = self.one_shots.remove(path) {
            let mut rest = Vec::new();
            for once in at {
                match event(&once) {
                    Some(kind) => once.sender.fire(kind),
                    None => rest.push(once),
                }
            }
            if !rest.is_empty() {
                self.one_shots.insert(path.clone(), rest);
            }
        }
        self.remove_if_unused(path);
    }

    // --- reconnects ---------------------------------------------------------------------------

    /// Resets the state after the connection broke: the server has no watches of this session.
    pub(super) fn disconnected(&mut self) {
        self.on_server.clear();
        self.bytes = 0;
        for tree in self.trees.values_mut() {
            tree.adding = 0;
            tree.kept = None;
            tree.reading.clear();
            tree.parked.clear();
            tree.active.retain(|(_, sender, _)| !sender.is_withdrawn());
        }
        self.trees.retain(|_, tree| !tree.active.is_empty());
        for at in self.one_shots.values_mut() {
            at.retain(|once| !once.sender.is_withdrawn());
        }
        self.one_shots.retain(|_, at| !at.is_empty());
    }

    /// The recursive watches to set again.
    pub(super) fn trees(&self) -> Vec<(ZkPath, u64, TreeSender)> {
        let of = |(path, tree): (&ZkPath, &TreeWatches)| {
            let each = |(id, sender, _): &(u64, TreeSender, _)| (path.clone(), *id, sender.clone());
            tree.active.iter().map(each).collect::<Vec<_>>()
        };
        self.trees.iter().flat_map(of).collect()
    }

    /// All one-shot watches: first the fed watches, then the watches to set again.
    pub(super) fn one_shots(&self) -> (Vec<OneShotId>, Vec<OneShotId>) {
        let ids = self.one_shots.values().flatten().map(|once| once.id.clone());
        ids.partition(|id| self.trees.contains_key(&id.path))
    }

    /// Removes the entry of `path` if no watch on it is needed.
    fn remove_if_unused(&mut self, path: &ZkPath) {
        let Some(tree) = self.trees.get_mut(path) else { return };
        let awaited = self
            .one_shots
            .get(path)
            .is_some_and(|at| at.iter().any(|once| !once.sender.is_withdrawn()));
        let needed =
            tree.adding > 0 || !tree.active.is_empty() || !tree.reading.is_empty() || awaited;
        if !needed && let Some(tree) = self.trees.remove(path) {
            // Dropping `kept` and the parked watches removes them from the server.
            for (watch_kind, _) in &tree.parked {
                self.decrement(path, *watch_kind);
            }
        }
    }
}

/// The event that a one-shot watch on `path` gets for an event of the recursive watch.
fn event_for(path: &ZkPath, watch_kind: WatchKind, kind: EventKind, at: &str) -> Option<EventKind> {
    let own = at == path.as_str();
    match (watch_kind, kind) {
        (WatchKind::Data, _) if own => Some(kind),
        (WatchKind::Children, EventKind::Deleted) if own => Some(kind),
        (WatchKind::Children, EventKind::Created | EventKind::Deleted) if is_child(path, at) => {
            Some(EventKind::ChildrenChanged)
        }
        _ => None,
    }
}

fn is_child(path: &ZkPath, at: &str) -> bool {
    let parent = at.rfind('/').map(|slash| if slash == 0 { "/" } else { at.split_at(slash).0 });
    at.len() > 1 && parent == Some(path.as_str())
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

    fn stat(set: i64, children: i64) -> Option<Stat> {
        Some(Stat { czxid: 1, mzxid: set, pzxid: children, ..Stat::default() })
    }

    fn wait(
        watches: &mut SessionWatches,
        at: &ZkPath,
        watch_kind: WatchKind,
        seen: Option<Stat>,
    ) -> (OneShotId, Watch) {
        let (sender, watch) = Watch::channel(at.clone());
        (watches.add_one_shot(at, watch_kind, sender, seen), watch)
    }

    #[test]
    fn paths_are_counted_once_per_list() {
        let mut watches = SessionWatches::default();
        let long = path(&format!("/{}", "x".repeat(MAX_WATCHED_BYTES / 2)));
        assert!(watches.reserve(&long, WatchKind::Data));
        assert!(watches.reserve(&long, WatchKind::Data));
        assert!(!watches.reserve(&long, WatchKind::Children));
        watches.release(&long, WatchKind::Data);
        assert!(!watches.reserve(&long, WatchKind::Children));
        watches.release(&long, WatchKind::Data);
        assert!(watches.reserve(&long, WatchKind::Children));
        watches.disconnected();
        assert_eq!((watches.bytes, watches.on_server.len()), (0, 0));
    }

    #[test]
    fn an_event_during_a_fed_read_repeats_the_read() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        watches.tree_requested(&at);
        let (sender, _tree) = TreeWatch::channel(at.clone());
        let id = watches.tree_added(&at, sender);
        watches.feed_requested(&at, WatchKind::Data, 1);
        watches.feed_requested(&at, WatchKind::Children, 2);
        watches.on_tree_event(&at, id, EventKind::Created, "/a/below");
        assert!(!watches.feed_replied(&at, 1));
        assert!(watches.feed_replied(&at, 2));
        watches.feed_requested(&at, WatchKind::Data, 3);
        watches.feed_requested(&at, WatchKind::Children, 4);
        watches.on_tree_event(&at, id, EventKind::DataChanged, "/a");
        assert!(watches.feed_replied(&at, 3));
        assert!(!watches.feed_replied(&at, 4));
    }

    #[test]
    fn a_read_is_repeated_if_the_tree_watch_that_would_feed_it_failed() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        watches.tree_requested(&at);
        watches.feed_requested(&at, WatchKind::Data, 1);
        watches.tree_failed(&at);
        assert!(watches.feed_replied(&at, 1));
    }

    #[tokio::test]
    async fn a_later_read_fires_watches_that_missed_a_change() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        let (_, unchanged) = wait(&mut watches, &at, WatchKind::Data, stat(5, 1));
        let (_, changed) = wait(&mut watches, &at, WatchKind::Data, stat(4, 1));
        let (_, more) = wait(&mut watches, &at, WatchKind::Children, stat(5, 0));
        watches.fire_missed(&at, stat(5, 1));
        assert_eq!(changed.await.kind, EventKind::DataChanged);
        assert_eq!(more.await.kind, EventKind::ChildrenChanged);
        assert!(unchanged.now_or_never().is_none());
    }

    #[test]
    fn a_dropped_tree_watch_is_kept_while_a_one_shot_watch_needs_it() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        assert!(watches.reserve(&at, WatchKind::Children));
        let (id, watch) = wait(&mut watches, &at, WatchKind::Children, stat(1, 1));
        let (sender, _tree) = TreeWatch::channel(at.clone());
        let tree = watches.tree_added(&at, sender);
        let mut stopped = watches.tree_withdrawn(&at, tree).unwrap();
        assert!(stopped.try_recv().is_err_and(|err| err == TryRecvError::Empty));
        watches.on_tree_event(&at, tree, EventKind::Deleted, "/a/b");
        assert_eq!(watch.now_or_never().unwrap().kind, EventKind::ChildrenChanged);
        assert!(stopped.try_recv().is_err_and(|err| err == TryRecvError::Closed));
        assert!(watches.take(&id).is_none() && !watches.has_tree(&at));
    }

    #[test]
    fn parked_watches_are_removed_with_the_tree_watch() {
        let mut watches = SessionWatches::default();
        let at = path("/a");
        let (sender, _tree) = TreeWatch::channel(at.clone());
        let tree = watches.tree_added(&at, sender);
        assert!(watches.reserve(&at, WatchKind::Data));
        let (id, watch) = wait(&mut watches, &at, WatchKind::Data, stat(1, 1));
        drop((watch, watches.take(&id)));
        assert!(watches.park(&id, std::future::pending().boxed()).is_none());
        assert_eq!(watches.on_server.len(), 1);
        watches.tree_withdrawn(&at, tree);
        assert_eq!((watches.bytes, watches.on_server.len(), watches.trees.len()), (0, 0, 0));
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
        let (_, _fed) = wait(&mut watches, &at, WatchKind::Data, None);
        let (alone, _watch) = wait(&mut watches, &beside, WatchKind::Data, None);
        let (_, withdrawn) = wait(&mut watches, &beside, WatchKind::Data, None);
        drop((gone, withdrawn));
        watches.disconnected();
        assert_eq!(watches.trees().into_iter().map(|(path, ..)| path).collect::<Vec<_>>(), [at]);
        assert_eq!(watches.one_shots().1, [alone]);
    }

    #[test]
    fn only_direct_children_are_children() {
        let child = |of: &str, at| is_child(&path(of), at);
        assert!(child("/a", "/a/b") && child("/", "/a"));
        assert!(!child("/a", "/a/b/c") && !child("/a", "/ab") && !child("/", "/a/b"));
        assert!(!child("/", "/"));
    }
}
