//! `TreeView`: an in-memory copy of one subtree, like Curator's `CuratorCache`.
//!
//! A background task holds a recursive watch, reads changed nodes again, and broadcasts the differences.
//! After a gap in the watch, the task reads the whole subtree again.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::AbortHandle;

use super::changes::{Change, Changes, State};
use super::filter::Filter;
use super::nodes::{Nodes, Snapshot, has};
use super::options::ViewOptions;
use super::read::{Found, check_size, read_all, read_some};
use crate::conn::bound::BoundConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Deadline, Error, ErrorKind, IntoPath, Node, Session, SessionState, TreeEvent, TreeWatch, ZkPath,
};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff::Backoff;

/// Delays between attempts to watch a subtree.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// The most changes in one message to the readers.
const MAX_BATCH_LEN: usize = 256;
/// How many messages are kept for a slow reader. A slower one starts again with a `Reset`.
const MAX_QUEUED_BATCHES: usize = 256;

/// A subtree in memory. It follows the servers until its last clone and all its [`Changes`] are dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use std::sync::Arc;
/// use zkcells::view::{TreeView, ViewOptions};
/// use zkcells::{MemoryConn, Mode, tree};
/// let conn = Arc::new(MemoryConn::new());
/// tree::create_all(&conn, "/app/hosts/1", "up", Mode::Persistent).await?;
/// let view = TreeView::new(conn, "/app", ViewOptions::default())?;
/// view.ready().await?;
/// // No request is sent from here on.
/// assert_eq!(view.get("/app/hosts/1").unwrap().data, "up");
/// assert_eq!(view.snapshot().children("/app"), ["hosts"]);
/// # Ok(()) }
/// ```
///
/// It uses one recursive watch, in the session of the connection. Servers before 3.6 have no recursive
/// watches.
///
/// Modelled on Curator's `CuratorCache` and Kazoo's `TreeCache`.
#[derive(Clone)]
#[doc(alias = "CuratorCache")]
#[doc(alias = "TreeCache")]
pub struct TreeView(Arc<TaskOwner>);

/// Owns the background task, and aborts it when the last clone of the view is dropped.
struct TaskOwner {
    shared: Arc<Shared>,
    task: AbortHandle,
}

impl Drop for TaskOwner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state shared by the view's handles and its background task.
struct Shared {
    conn: Arc<dyn Conn>,
    filter: Arc<Filter>,
    options: ViewOptions,
    /// Locked for writing while changes are sent, so that a new reader misses none.
    nodes: RwLock<Nodes>,
    changes: broadcast::Sender<Arc<[Change]>>,
    state: watch::Sender<State>,
    /// When the view was last up to date.
    last_live: Mutex<Deadline>,
}

impl TreeView {
    /// A view of `path` and all nodes below it. The first read goes on in the background.
    ///
    /// # Errors
    ///
    /// `BadPath`. All other errors are in [`state`](Self::state).
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    pub fn new(
        conn: impl Conn,
        path: impl IntoPath,
        options: ViewOptions,
    ) -> Result<TreeView, Error> {
        let root = path.into_path().map_err(|err| err.with_op("view"))?;
        let shared = Arc::new(Shared {
            conn: Arc::new(conn),
            filter: Arc::new(Filter::new(root, &options)),
            options,
            nodes: RwLock::default(),
            changes: broadcast::Sender::new(MAX_QUEUED_BATCHES),
            state: watch::Sender::new(State::Reading),
            last_live: Mutex::new(Deadline::now()),
        });
        let task = tokio::spawn(shared.clone().follow()).abort_handle();
        Ok(TreeView(Arc::new(TaskOwner { shared, task })))
    }

    /// Waits until the view is up to date.
    ///
    /// # Errors
    ///
    /// - The reason if the view has ended: `TooLarge`, `UnknownCell`, `Unsupported` or `Closed`.
    /// - `AuthFailed` while credentials or certificates are rejected, or cannot be read. The view keeps
    ///   trying, because their files may be about to be replaced.
    ///
    /// Unreachable servers are no error; set a limit with `tokio::time::timeout`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn ready(&self) -> Result<(), Error> {
        let mut states = self.0.shared.state.subscribe();
        let is_decided = |state: &State| matches!(state, State::Live) || state.failure().is_some();
        // The sender lives as long as `self`.
        let state = states.wait_for(is_decided).await;
        state.ok().and_then(|state| state.failure().cloned()).map_or(Ok(()), Err)
    }

    /// Whether the view is up to date.
    pub fn state(&self) -> State {
        self.0.shared.state.borrow().clone()
    }

    /// How long ago the view was up to date; zero while it is.
    pub fn age(&self) -> Duration {
        match self.state() {
            State::Live => Duration::ZERO,
            _ => self.0.shared.last_live().elapsed(),
        }
    }

    /// Returns the node at `path`, if the view has it.
    pub fn get(&self, path: impl AsRef<str>) -> Option<Node> {
        self.0.shared.nodes.read().snapshot.get(path).cloned()
    }

    /// All nodes at this time.
    pub fn snapshot(&self) -> Snapshot {
        self.0.shared.nodes.read().snapshot.clone()
    }

    /// The nodes that exist and that the session may not read. They and the nodes below them are missing
    /// in the view.
    pub fn unreadable(&self) -> Vec<ZkPath> {
        self.0.shared.nodes.read().unreadable.iter().cloned().collect()
    }

    /// All current nodes as changes, and then each difference.
    pub fn changes(&self) -> Changes {
        let reader = Reader::new(self.clone());
        Changes::new(stream::unfold(reader, |mut reader| async move {
            reader.next().await.map(|change| (change, reader))
        }))
    }
}

impl fmt::Debug for TreeView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TreeView")
            .field("path", &self.0.shared.filter.root)
            .field("nodes", &self.snapshot().len())
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

/// The watch events that the background task has not processed yet.
#[derive(Default)]
struct PendingEvents {
    events: Mutex<Events>,
    arrived: Notify,
}

#[derive(Default)]
struct Events {
    changed: BTreeSet<ZkPath>,
    /// Whether all nodes must be read.
    is_gap: bool,
}

impl PendingEvents {
    fn add(&self, event: TreeEvent, filter: &Filter, max_changed: usize) {
        let mut events = self.events.lock();
        match event {
            TreeEvent::Changed(event) if !filter.has(&event.path) => return,
            TreeEvent::Changed(event) if !events.is_gap => {
                events.changed.insert(event.path);
                events.is_gap = events.changed.len() > max_changed;
            }
            _ => events.is_gap = true,
        }
        if events.is_gap {
            events.changed.clear();
        }
        drop(events);
        self.arrived.notify_one();
    }

    fn has_gap(&self) -> bool {
        self.events.lock().is_gap
    }

    fn take(&self) -> Events {
        std::mem::take(&mut self.events.lock())
    }
}

impl Shared {
    /// Follows the subtree until the view ends.
    async fn follow(self: Arc<Self>) {
        let mut delays = RETRY_BACKOFF;
        loop {
            let err = match self.follow_session(&mut delays).await {
                Ok(()) => None,
                Err(err) if is_final(err.kind()) => return self.set_state(State::Ended(err)),
                Err(err) => Some(err),
            };
            self.set_state(State::Away(err));
            sleep(delays.next_delay()).await;
        }
    }

    /// Follows the subtree until the session ends.
    async fn follow_session(self: &Arc<Self>, delays: &mut Backoff) -> Result<(), Error> {
        let root = &self.filter.root;
        let mut tree: TreeWatch = self.conn.watch_tree(root).await?;
        let session = self.conn.session(root).await?;
        let pending = Arc::new(PendingEvents::default());
        let (events, filter, max_changed) =
            (pending.clone(), self.filter.clone(), self.options.max_nodes);
        tree.deliver_to(move |event| events.add(event, &filter, max_changed));
        pending.add(TreeEvent::Gap, &self.filter, max_changed);
        // Reads of a specific session bypass a `CachedConn`, which may not have seen an event yet.
        let conn = BoundConn::new(self.conn.clone(), &session);
        let mut next_reread = None;
        loop {
            let events = pending.take();
            if events.is_gap {
                self.set_state(State::Reading);
                next_reread = self.report_outage_during(&session, self.reread(&conn)).await?;
                continue;
            }
            if !events.changed.is_empty() {
                let found = self.report_outage_during(&session, read_some(&conn, events.changed));
                self.update(found.await?, false)?;
            }
            // Newer changes do not count: in a busy subtree, some arrive during every read.
            if !pending.has_gap() && session.state() == SessionState::Connected {
                self.set_state(State::Live);
                delays.reset();
            }
            if next_reread.is_some_and(|due| due.is_past()) {
                next_reread = self.report_outage_during(&session, self.reread(&conn)).await?;
            }
            let reread = next_reread.map(|due| sleep(due.remaining()));
            tokio::select! {
                () = pending.arrived.notified() => {}
                () = session.disconnected() => {
                    self.set_state(State::Away(None));
                    // The watch reports a gap after the reconnect.
                    tokio::select! {
                        () = pending.arrived.notified() => {}
                        _ = tree.next() => return Ok(()),
                    }
                }
                // Events go to `pending`, so `next` returns only when the session ends.
                _ = tree.next() => return Ok(()),
                () = or_pending(reread) => {}
            }
        }
    }

    /// Reads and stores the whole subtree. Returns when that is due again.
    async fn reread(&self, conn: &dyn Conn) -> Result<Option<Deadline>, Error> {
        let mut found = read_all(conn, &self.filter, &self.options).await?;
        self.nodes.read().mark_missing_as_deleted(&mut found.nodes);
        self.update(found, true)?;
        Ok(self.options.reread_every.map(Deadline::after))
    }

    /// Awaits `read`, and sets the state to `Away` as soon as `session` is disconnected.
    async fn report_outage_during<T>(&self, session: &Session, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        tokio::select! {
            biased;
            done = &mut read => return done,
            () = session.disconnected() => self.set_state(State::Away(None)),
        }
        read.await
    }

    /// Stores `found` and broadcasts the changes. `is_full_read` means that the whole subtree was read.
    fn update(&self, found: Found, is_full_read: bool) -> Result<(), Error> {
        let mut nodes = self.nodes.write();
        if is_full_read {
            nodes.unreadable.clear();
        }
        nodes.unreadable.retain(|path| !has(&found.nodes, path));
        nodes.unreadable.extend(found.unreadable);
        if nodes.snapshot.is_empty() && self.changes.receiver_count() == 0 {
            nodes.fill(found.nodes);
        } else {
            for batch in nodes.update(found.nodes).chunks(MAX_BATCH_LEN) {
                self.send(batch.into());
            }
        }
        check_size(&self.filter, &self.options, nodes.snapshot.len(), nodes.bytes)
    }

    fn set_state(&self, state: State) {
        // A new reader gets the old state and this change, or the new state.
        let _nodes = self.nodes.write();
        let key = |state: &State| (std::mem::discriminant(state), state.failure().is_some());
        let is_same = |before: &State| key(before) == key(&state);
        if is_same(&self.state.borrow()) {
            return;
        }
        if let State::Live = self.state.send_replace(state.clone()) {
            *self.last_live.lock() = Deadline::now();
        }
        self.send([Change::State(self.filter.root.clone(), state)].into());
    }

    fn send(&self, changes: Arc<[Change]>) {
        // Without a reader, there is nothing to do.
        let _ = self.changes.send(changes);
    }

    fn last_live(&self) -> Deadline {
        *self.last_live.lock()
    }
}

/// Whether an error of this `kind` ends a view.
fn is_final(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::TooLarge
            | ErrorKind::BadPath
            | ErrorKind::UnknownCell
            | ErrorKind::Unsupported
            | ErrorKind::Closed
    )
}

/// A reader of changes: first those of a snapshot, then those that the view sends.
struct Reader {
    view: TreeView,
    is_started: bool,
    /// The nodes to report, and the last one reported.
    snapshot: Snapshot,
    last: Option<ZkPath>,
    /// The state after these nodes.
    state: Option<State>,
    /// The changes to report, and the number of those reported.
    batch: (Arc<[Change]>, usize),
    receiver: broadcast::Receiver<Arc<[Change]>>,
    is_over: bool,
}

impl Reader {
    fn new(view: TreeView) -> Reader {
        // A view sends its changes under this lock, so this reader misses none.
        let nodes = view.0.shared.nodes.read();
        let (snapshot, state) = (nodes.snapshot.clone(), Some(view.state()));
        let receiver = view.0.shared.changes.subscribe();
        drop(nodes);
        let batch = (Arc::default(), 0);
        Reader {
            view,
            is_started: false,
            snapshot,
            last: None,
            state,
            batch,
            receiver,
            is_over: false,
        }
    }

    async fn next(&mut self) -> Option<Change> {
        let change = loop {
            if let Some(change) = self.next_buffered() {
                break change;
            }
            if self.is_over {
                return None;
            }
            match self.receiver.recv().await {
                Ok(batch) => self.batch = (batch, 0),
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    *self = Reader::new(self.view.clone())
                }
                // The sender lives as long as the view.
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        };
        self.is_over = matches!(change, Change::State(_, State::Ended(_)));
        Some(change)
    }

    /// The next change, without waiting.
    fn next_buffered(&mut self) -> Option<Change> {
        if !std::mem::replace(&mut self.is_started, true) {
            return Some(Change::Reset(self.view.0.shared.filter.root.clone()));
        }
        let from = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        if let Some((path, node)) =
            self.snapshot.0.range::<ZkPath, _>((from, Bound::Unbounded)).next()
        {
            self.last = Some(path.clone());
            return Some(Change::Created(path.clone(), node.clone()));
        }
        // A snapshot in use makes changes of the view slower.
        self.snapshot = Snapshot::default();
        if let Some(state) = self.state.take() {
            return Some(Change::State(self.view.0.shared.filter.root.clone(), state));
        }
        let change = self.batch.0.get(self.batch.1).cloned();
        self.batch.1 += 1;
        change
    }
}

#[cfg(test)]
mod tests;
