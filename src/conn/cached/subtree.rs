//! Invalidates the entries of a `CachedConn`, with one recursive watch per cell.
//!
//! `Subtrees` owns the watches. The cache takes a `Ticket` before each read and stores it with the reply. The
//! ticket becomes invalid when the path changes or the watch may have missed events.
//!
//! A [`Period`] is an interval in which a watch has missed no event. Each gap starts a new period, which invalidates
//! all earlier tickets of that subtree.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::entry::{Entries, empty_entries};
use super::options::{CacheOptions, Callers};
use super::ticket::{Period, Ticket};
use crate::conn::{Conn, ConnExt as _};
use crate::model::origin::Origin;
use crate::model::panics::contain;
use crate::model::{
    Caller, CellName, Error, ErrorKind, Event, EventHook, EventKind, Moment, MultiOp, Op, Read,
    Request, Result, Session, TreeEvent, TreeWatch, ZkPath,
};
use crate::runtime::background::{BACKGROUND, check_not_forked, or_pending, sleep};
use crate::runtime::backoff::Backoff;
use crate::tree::topology::CellList;
use crate::tree::{self, Rewatch, WatchConsumer};

/// Delays between attempts to watch a subtree.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));

/// With more subtrees than this, new unknown cells are not remembered: callers can name any number of them.
const MAX_SUBTREES: usize = 256;

/// The subtrees with a watch: one for each cell in use, or just one for a single ensemble.
pub(super) struct Subtrees {
    table: Arc<SubtreeTable>,
    /// Dropping it removes all watches.
    open: watch::Sender<()>,
}

/// A change notification for the `Listener` of a cache.
pub enum Notification<'a> {
    /// A node has changed.
    Changed(&'a Event),
    /// Changes in the subtree of this path may have been missed.
    Missed(&'a ZkPath),
}

/// A callback that receives the change notifications of a cache.
pub(crate) type Listener = Box<dyn Fn(Notification<'_>) + Send + Sync>;

/// The state that `Subtrees` shares with its watch tasks.
struct SubtreeTable {
    conn: Arc<dyn Conn>,
    listener: Listener,
    options: CacheOptions,
    callers: Callers,
    /// The entries of all cells, if they share one size limit, as in a gateway.
    shared_entries: Option<Entries>,
    /// Whether any cell has evicted a preloaded node for lack of room.
    has_evicted_preload: Arc<AtomicBool>,
    /// Whether `conn` has said that it has no cells.
    is_one_ensemble: AtomicBool,
    /// The subtrees, by the path of their root, such as `/zk/nyc` or `/`.
    ///
    /// Every read looks up `/`, which is the first key. That is cheaper than hashing it.
    known: Arc<RwLock<KnownSubtrees>>,
}

type KnownSubtrees = BTreeMap<Box<str>, Arc<WatchedSubtree>>;

/// The nodes under one recursive watch: a cell, or a whole ensemble.
pub(super) struct WatchedSubtree {
    /// Empty for the root of an ensemble, so that the rest of a path starts with a slash.
    prefix: Box<str>,
    status: watch::Sender<WatchStatus>,
    /// Whether this is `/zk/local`, which is another name of a cell.
    is_local: bool,
    pub(super) in_flight: InFlightCount,
    pub(super) entries: Entries,
}

/// The state of the watch on a `WatchedSubtree`.
#[derive(Clone)]
enum WatchStatus {
    /// Not watched, so nothing is cached.
    Unwatched,
    Watched(Arc<Period>),
    /// The root of a tree of cells, with the path of their list. Each cell is a subtree of its own.
    HasCells(ZkPath),
    /// Cannot be watched.
    Unwatchable,
}

/// Whose entries a change makes outdated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Affected {
    Node,
    /// A creation or deletion also changes the parent's children and stat.
    NodeAndParent,
}

/// The part of a `read_many` that may be in one cell.
pub(super) struct CellReads<T> {
    /// The position of each read in the whole request.
    pub(super) indices: Vec<usize>,
    pub(super) reads: Vec<Read>,
    pub(super) values: Vec<T>,
}

impl Subtrees {
    pub(super) fn new(
        conn: Arc<dyn Conn>,
        listener: Listener,
        options: CacheOptions,
        callers: Callers,
    ) -> Subtrees {
        let has_evicted_preload = Arc::default();
        let shared_entries = (callers == Callers::Independent)
            .then(|| empty_entries(&options, callers, &has_evicted_preload));
        let table = SubtreeTable {
            conn,
            listener,
            options,
            callers,
            shared_entries,
            has_evicted_preload,
            is_one_ensemble: AtomicBool::new(false),
            known: Arc::default(),
        };
        Subtrees { table: Arc::new(table), open: watch::Sender::new(()) }
    }

    pub(super) fn shared_entries(&self) -> Option<&Entries> {
        self.table.shared_entries.as_ref()
    }

    /// Whether a preloaded node has ever been evicted for lack of room.
    pub(super) fn has_evicted_preload(&self) -> bool {
        self.table.has_evicted_preload.load(Ordering::Relaxed)
    }

    /// Whether the wrapped connection is known to have no cells.
    pub(super) fn is_one_ensemble(&self) -> bool {
        self.table.is_one_ensemble.load(Ordering::Relaxed)
    }

    /// The ticket for a read of `path` that is about to be sent; `None` if it cannot be cached.
    pub(super) fn ticket(&self, path: &ZkPath) -> Option<Ticket> {
        let subtree = self.of(path.as_str())?;
        let WatchStatus::Watched(period) = &*subtree.status.borrow() else { return None };
        period.ticket(subtree.relative(path.as_str()))
    }

    /// Waits until reads of `path` can be cached, or never can.
    pub(super) async fn watched(&self, path: &str) {
        // The first round may only find that the root has cells. The second then waits for the cell of
        // `path`.
        for _ in 0..2 {
            let Some(subtree) = self.of(path) else { return };
            let mut status = subtree.status.subscribe();
            // The sender lives as long as the subtree.
            let watched = status.wait_for(|status| !matches!(status, WatchStatus::Unwatched));
            drop(tokio::task::unconstrained(watched).await);
        }
    }

    /// Returns the subtree of `path`, and those that may be the same cell under another name.
    pub(super) fn with_aliases(&self, path: &ZkPath) -> Vec<Arc<WatchedSubtree>> {
        let Some(own) = self.of(path.as_str()) else { return Vec::new() };
        let known = self.table.known.read();
        known.values().filter(|other| own.may_be(other)).cloned().collect()
    }

    /// Waits until changes of `path` may have been missed.
    pub(super) fn missed(&self, path: &str) -> impl Future<Output = ()> + Send + use<> {
        let mut status = self.of(path).map(|subtree| subtree.status.subscribe());
        async move {
            // If the sender is gone, so is the watch.
            let _ = or_pending(status.as_mut().map(watch::Receiver::changed)).await;
        }
    }

    /// Invalidates the entries of the nodes that `request` writes, also under an alias such as `/zk/local`.
    pub(super) fn invalidate_written(&self, request: &Request) {
        let aliases = self.with_aliases(&request.path);
        let invalidate = |path: &ZkPath, affected| {
            let Some(own) = self.of(path.as_str()) else { return };
            for subtree in &aliases {
                subtree.invalidate(own.relative(path.as_str()), affected);
            }
        };
        match &request.op {
            Op::Create { .. } | Op::Delete { .. } => {
                invalidate(&request.path, Affected::NodeAndParent)
            }
            Op::Set { .. } | Op::SetAcl { .. } => invalidate(&request.path, Affected::Node),
            Op::Multi(ops) => {
                for op in ops {
                    match op {
                        MultiOp::Set { .. } => invalidate(op.path(), Affected::Node),
                        MultiOp::Check { .. } => {}
                        _ => invalidate(op.path(), Affected::NodeAndParent),
                    }
                }
            }
            _ => {}
        }
    }

    /// Invalidates the entries of `path` under all its names.
    pub(super) fn invalidate_node(&self, path: &ZkPath) {
        let Some(own) = self.started(path.as_str()) else { return };
        for subtree in self.with_aliases(path) {
            subtree.invalidate(own.relative(path.as_str()), Affected::Node);
        }
    }

    /// Returns the hook for a caller's watch of `path`, which notes each event for all names of that cell.
    pub(super) fn event_hook(&self, path: ZkPath) -> EventHook {
        // The hook must not own the connection, on whose thread it can be dropped.
        let known = Arc::downgrade(&self.table.known);
        Arc::new(move || {
            let Some(known) = known.upgrade().filter(|_| check_not_forked().is_ok()) else {
                return;
            };
            let known = known.read();
            let own = subtree_of(&known, path.as_str());
            let root = known.get("/").and_then(|top| top.root_of(path.as_str()));
            let may_be_own = |other: &&Arc<WatchedSubtree>| match own {
                Some(own) => own.may_be(other),
                None => other.is_local || root.is_some_and(is_local),
            };
            for period in known.values().filter(may_be_own).filter_map(|it| it.period()) {
                period.note_event();
            }
        })
    }

    /// Notes that a read of `path` has had no reply `since` its call. Returns the periods that did not know that.
    pub(super) fn mark_silent(&self, path: &ZkPath, since: Moment) -> Vec<Arc<Period>> {
        let mut marked = Vec::new();
        for period in self.with_aliases(path).iter().filter_map(|subtree| subtree.period()) {
            if period.mark_silent(since) {
                marked.push(period);
            }
        }
        marked
    }

    /// Notes that the cell of `path` has replied.
    pub(super) fn replied(&self, path: &ZkPath) {
        // Any cell without a watch may be the local one, even an unknown cell, whose errors need no server.
        let Some(own) = self.started(path.as_str()).filter(|own| own.period().is_some()) else {
            return;
        };
        let known = self.table.known.read();
        for period in known.values().filter(|it| own.may_be(it)).filter_map(|it| it.period()) {
            period.replied();
        }
    }

    /// Splits `reads`, each with a value, so that all reads that may be in one cell stay together and in order.
    pub(super) fn split_by_cell<T>(
        &self,
        reads: impl Iterator<Item = (Read, T)>,
    ) -> Vec<CellReads<T>> {
        let reads: Vec<_> =
            reads.map(|(read, value)| (self.of(read.path().as_str()), read, value)).collect();
        let mut subtrees = reads.iter().filter_map(|(subtree, ..)| subtree.as_ref());
        let local = subtrees.find(|subtree| subtree.is_local).cloned();
        let mut cells: BTreeMap<Option<Box<str>>, CellReads<T>> = BTreeMap::new();
        // Each subtree is decided once, because its watch may start or end meanwhile.
        let mut keys: HashMap<Box<str>, Box<str>> = HashMap::new();
        for (index, (subtree, read, value)) in reads.into_iter().enumerate() {
            let key = subtree.map(|own| {
                let alias = || local.as_ref().filter(|local| local.may_name(&own)).unwrap_or(&own);
                keys.entry(own.prefix.clone()).or_insert_with(|| alias().prefix.clone()).clone()
            });
            let empty = || CellReads { indices: Vec::new(), reads: Vec::new(), values: Vec::new() };
            let cell = cells.entry(key).or_insert_with(empty);
            cell.indices.push(index);
            cell.reads.push(read);
            cell.values.push(value);
        }
        cells.into_values().collect()
    }

    /// The subtree of `path`, if its watch has been started.
    fn started(&self, path: &str) -> Option<Arc<WatchedSubtree>> {
        subtree_of(&self.table.known.read(), path).cloned()
    }

    /// The subtree of `path`. Its watch starts with the first call.
    pub(super) fn of(&self, path: &str) -> Option<Arc<WatchedSubtree>> {
        if let Some(subtree) = self.started(path) {
            return Some(subtree);
        }
        let top = self.start("/");
        let root = top.root_of(path)?;
        Some(self.start(root))
    }

    /// Adds the subtree at `root` and starts its watch in the background, unless it exists.
    fn start(&self, root: &str) -> Arc<WatchedSubtree> {
        // A path outside all cells comes here at each call, and the write lock would stall other threads' hits.
        if let Some(subtree) = self.table.known.read().get(root) {
            return subtree.clone();
        }
        let mut known = self.table.known.write();
        if let Some(subtree) = known.get(root) {
            return subtree.clone();
        }
        let SubtreeTable { options, callers, has_evicted_preload, .. } = &*self.table;
        let shared = self.shared_entries().cloned();
        let subtree = Arc::new(WatchedSubtree {
            prefix: root.trim_end_matches('/').into(),
            status: watch::Sender::new(WatchStatus::Unwatched),
            is_local: is_local(root),
            in_flight: InFlightCount::default(),
            entries: shared
                .unwrap_or_else(|| empty_entries(options, *callers, has_evicted_preload)),
        });
        known.insert(root.into(), subtree.clone());
        let Ok(path) = ZkPath::new(root) else { return subtree };
        let following = self.table.clone().follow(subtree.clone(), path, self.open.subscribe());
        if BACKGROUND.spawn(following).is_err() {
            subtree.status.send_replace(WatchStatus::Unwatchable);
            // The next call tries again.
            known.remove(root);
        }
        subtree
    }
}

fn subtree_of<'a>(known: &'a KnownSubtrees, path: &str) -> Option<&'a Arc<WatchedSubtree>> {
    let top = known.get("/")?;
    match top.root_of(path)? {
        "/" => Some(top),
        root => known.get(root),
    }
}

/// Returns the root of the cell that has `path`, if that is below the `list` of cells.
fn cell_root<'a>(list: &ZkPath, path: &'a str) -> Option<&'a str> {
    let below = path.strip_prefix(list.as_str().trim_end_matches('/'))?.strip_prefix('/')?;
    let name = below.split('/').next().filter(|name| !name.is_empty())?;
    path.get(..path.len() - below.len() + name.len())
}

/// Returns the name of the cell at `root`.
fn cell_name(root: &str) -> &str {
    root.rsplit('/').next().unwrap_or_default()
}

fn is_local(root: &str) -> bool {
    cell_name(root) == CellName::local().as_str()
}

/// Invalidates the entries of one subtree from each watch, and keeps its status up to date.
struct Invalidator<'a> {
    table: &'a Arc<SubtreeTable>,
    subtree: &'a Arc<WatchedSubtree>,
    root: &'a ZkPath,
    is_first_attempt: bool,
}

impl WatchConsumer for Invalidator<'_> {
    async fn consume(&mut self, watch: TreeWatch, backoff: &mut Backoff) -> Result<()> {
        self.table.follow_session(watch, self.subtree, self.root).await?;
        backoff.reset();
        Ok(())
    }

    async fn interrupted(&mut self, err: Option<Error>) -> Rewatch {
        let is_first_attempt = std::mem::take(&mut self.is_first_attempt);
        self.subtree.set_status(WatchStatus::Unwatched);
        if self.table.shared_entries.is_none() {
            self.subtree.entries.invalidate_all();
        }
        // `moka` frees entries only when it is used, which a removed cell no longer is.
        self.subtree.entries.run_pending_tasks();
        let final_status = match err.as_ref().map(Error::kind) {
            Some(ErrorKind::Unsupported | ErrorKind::Closed) => WatchStatus::Unwatchable,
            Some(ErrorKind::UnknownCell)
                if is_first_attempt && self.table.forget_if_full(self.root) =>
            {
                WatchStatus::Unwatchable
            }
            _ => return Rewatch::AfterBackoff,
        };
        self.subtree.set_status(final_status);
        Rewatch::Never
    }
}

impl SubtreeTable {
    /// Watches `subtree` until that becomes impossible, or the cache drops the sender of `open`.
    async fn follow(
        self: Arc<Self>,
        subtree: Arc<WatchedSubtree>,
        root: ZkPath,
        mut open: watch::Receiver<()>,
    ) {
        tokio::select! {
            () = self.watch(&subtree, &root) => {}
            _ = open.changed() => {}
        }
    }

    /// Watches `subtree`, unless it is the root of a tree of cells.
    async fn watch(self: &Arc<Self>, subtree: &Arc<WatchedSubtree>, root: &ZkPath) {
        if root.is_root() {
            match self.find_cells().await {
                Ok(None) => self.is_one_ensemble.store(true, Ordering::Relaxed),
                Ok(Some(list)) => return subtree.set_status(WatchStatus::HasCells(list)),
                Err(_) => return subtree.set_status(WatchStatus::Unwatchable),
            }
        }
        let invalidator = Invalidator { table: self, subtree, root, is_first_attempt: true };
        tree::follow(&*self.conn, root, WATCH_BACKOFF, invalidator).await;
    }

    /// Returns the list of cells, if there is one. It keeps trying until the connection is closed.
    async fn find_cells(&self) -> Result<Option<ZkPath>> {
        let mut backoff = WATCH_BACKOFF;
        // A caller is probably waiting for the first attempt.
        let mut found = Origin::Direct.scope(CellList::find(&*self.conn)).await;
        while found.as_ref().is_err_and(|err| err.kind() != ErrorKind::Closed) {
            sleep(backoff.next_delay()).await;
            found = CellList::find(&*self.conn).await;
        }
        Ok(found?.path)
    }

    /// Removes the subtree `root` if there are too many. Returns whether it did.
    fn forget_if_full(&self, root: &ZkPath) -> bool {
        let mut known = self.known.write();
        known.len() > MAX_SUBTREES && known.remove(root.as_str()).is_some()
    }

    /// Invalidates the entries of `subtree` from the events of `tree`, until the session ends.
    ///
    /// Entries must be invalidated inside the callback, because only that runs before any later reply.
    async fn follow_session(
        self: &Arc<Self>,
        mut tree: TreeWatch,
        subtree: &Arc<WatchedSubtree>,
        root: &ZkPath,
    ) -> Result<()> {
        let session = self.conn.session(root).await?;
        let table = self.clone();
        let watched = subtree.clone();
        let callback_session = session.clone();
        let top = root.clone();
        tree.deliver_to(move |event| match event {
            TreeEvent::Changed(event) => {
                let affected = match event.kind {
                    EventKind::DataChanged => Affected::Node,
                    _ => Affected::NodeAndParent,
                };
                watched.invalidate(watched.relative(event.path.as_str()), affected);
                // Unlike in the other calls of the listener, a panic is not caught here. `deliver_to` turns it into a
                // gap, so the listener learns that it has missed a change.
                (table.listener)(Notification::Changed(&event));
            }
            _ => {
                watched.start_period(&callback_session);
                contain(|| (table.listener)(Notification::Missed(&top)));
            }
        });
        subtree.start_period(&session);
        contain(|| (self.listener)(Notification::Missed(root)));
        // Events go to the callback above, so `next` returns only at the end of the session.
        tree.next().await;
        Ok(())
    }
}

impl WatchedSubtree {
    /// Returns the root of the subtree that has `path`; `None` outside the cells. This subtree must be that of `/`.
    fn root_of<'a>(&self, path: &'a str) -> Option<&'a str> {
        match &*self.status.borrow() {
            WatchStatus::HasCells(list) => cell_root(list, path),
            _ => Some("/"),
        }
    }

    /// Whether `other` may be the same cell.
    pub(super) fn may_be(&self, other: &WatchedSubtree) -> bool {
        if !self.is_local && !other.is_local {
            return self.prefix == other.prefix;
        }
        // Only a session shows which cell is the local one.
        let periods = self.period().zip(other.period());
        periods.is_none_or(|(own, other)| own.session.cell() == other.session.cell())
    }

    /// Whether this subtree, `/zk/local`, may name the cell of `other`, judging by its name if that is not watched.
    ///
    /// With `may_be`, a cell that has never been up would keep the local cell's reads from falling back.
    fn may_name(&self, other: &WatchedSubtree) -> bool {
        match (self.period(), other.period()) {
            (Some(own), None) => other.is_local || cell_name(&other.prefix) == own.session.cell(),
            _ => self.may_be(other),
        }
    }

    /// Invalidates the entries that a change of the relative `path` affects.
    fn invalidate(&self, path: &str, affected: Affected) {
        let Some(period) = self.period() else { return };
        period.invalidate(path);
        if affected == Affected::NodeAndParent
            && let Some((parent, _)) = path.rsplit_once('/')
        {
            period.invalidate(parent);
        }
    }

    /// Notes that a sync has finished.
    pub(super) fn synced(&self) {
        if let Some(period) = self.period() {
            period.synced();
        }
    }

    fn period(&self) -> Option<Arc<Period>> {
        let WatchStatus::Watched(period) = &*self.status.borrow() else { return None };
        Some(period.clone())
    }

    /// The part of `path` below the root; empty for the root itself.
    ///
    /// The prefix of a sequential node keeps its trailing slash, so that the parent of `/queue/` is `/queue`.
    fn relative<'a>(&self, path: &'a str) -> &'a str {
        path.get(self.prefix.len()..).filter(|rest| *rest != "/").unwrap_or_default()
    }

    /// Starts a period. All earlier entries are outdated.
    fn start_period(&self, session: &Session) {
        self.set_status(WatchStatus::Watched(Arc::new(Period::new(session.clone()))));
    }

    fn set_status(&self, status: WatchStatus) {
        // The period ends under the channel's lock, because changes stop invalidating its tickets once it is replaced.
        self.status.send_modify(|current| {
            if let WatchStatus::Watched(period) = std::mem::replace(current, status) {
                period.end();
            }
        });
    }
}

/// The pending writes and syncs of a subtree.
#[derive(Default)]
pub(super) struct InFlightCount {
    all: AtomicUsize,
    /// Those that are not reorderable, by task.
    ordered: Mutex<HashMap<Caller, usize>>,
}

impl InFlightCount {
    pub(super) fn is_empty(&self) -> bool {
        self.all.load(Ordering::SeqCst) == 0
    }

    /// Whether the reads of `task` must not fall back now.
    pub(super) fn holds_back(&self, task: Caller) -> bool {
        self.ordered.lock().contains_key(&task)
    }

    pub(super) fn add(&self, task: Option<Caller>) {
        self.all.fetch_add(1, Ordering::SeqCst);
        if let Some(task) = task {
            *self.ordered.lock().entry(task).or_default() += 1;
        }
    }

    pub(super) fn remove(&self, task: Option<Caller>) {
        self.all.fetch_sub(1, Ordering::SeqCst);
        let Some(task) = task else { return };
        let mut ordered = self.ordered.lock();
        match ordered.get_mut(&task) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                ordered.remove(&task);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cells::Cells;
    use crate::conn::meta::MetaConn;

    #[tokio::test]
    async fn unknown_cells_take_bounded_memory_and_displace_no_known_one() {
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let subtrees = Subtrees::new(
            Arc::new(MetaConn::new(cells)),
            Box::new(|_| {}),
            CacheOptions::default(),
            Callers::One,
        );
        subtrees.watched("/").await;
        for number in 0..4 * MAX_SUBTREES {
            subtrees.of(&format!("/zk/unknown{number}")).unwrap();
        }
        let deadline = Moment::after(Duration::from_secs(30));
        while subtrees.table.known.read().len() > MAX_SUBTREES {
            assert!(!deadline.is_past(), "unknown cells are kept");
            sleep(Duration::from_millis(5)).await;
        }
        subtrees.watched("/zk/nyc").await;
        assert!(subtrees.ticket(&ZkPath::new("/zk/nyc/a").unwrap()).is_some());
    }
}
