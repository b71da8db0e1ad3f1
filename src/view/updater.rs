//! The nodes of a `TreeView`, and the background task that keeps them up to date.
//!
//! The task holds a recursive watch, reads changed nodes again, and broadcasts the differences. After a gap in
//! the watch, it reads the whole subtree again.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, broadcast, watch};
use tracing::{Level, warn};

use super::changes::{Change, State};
use super::checks::{Checks, Outdated};
use super::filter::NodeFilter;
use super::nodes::{NodeStore, has};
use super::options::ViewOptions;
use super::read::{FetchedNodes, check_size, read_all, read_new, read_some};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Error, ErrorKind, Moment, Result, Session, SessionState, TreeEvent, TreeWatch, ZkPath,
};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff::{self, Backoff};
use crate::runtime::reports;
use crate::tree::{self, Rewatch, WatchConsumer};

/// Delays between attempts to watch a subtree.
pub(super) const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// The delay after an attempt that reached no server. It does not grow, so that a recovery is noticed soon.
const UNSENT_RETRY: Duration = Duration::from_millis(300);

/// How often unreadable nodes are read again. No event reports that their ACL has changed, or that they were deleted.
const UNREADABLE_RETRY: Duration = Duration::from_secs(10);

/// The maximum number of changes in one message to the readers.
const MAX_BATCH_LEN: usize = 256;
/// How many messages are kept for a slow reader. A slower reader starts again with a `Reset`.
pub(super) const MAX_QUEUED_BATCHES: usize = 256;

/// The state shared by the view's handles and its background task.
pub(super) struct SharedView {
    conn: Arc<dyn Conn>,
    pub(super) filter: Arc<NodeFilter>,
    options: ViewOptions,
    /// Locked for writing while changes are sent, so that a new reader misses none.
    pub(super) nodes: RwLock<NodeStore>,
    pub(super) changes: broadcast::Sender<Arc<[Change]>>,
    pub(super) state: watch::Sender<State>,
    pending: Arc<PendingEvents>,
}

/// The watch events that the background task has not processed yet, and how far the view is behind.
#[derive(Default)]
struct PendingEvents {
    events: Mutex<UnreadEvents>,
    arrived: Notify,
    /// Lock order: after `events`.
    as_of: Mutex<AsOf>,
}

/// The time up to which a view has all changes.
#[derive(Default)]
enum AsOf {
    #[default]
    Never,
    Time(Moment),
    /// The last contact of this session, because all its events have been processed.
    LastContact(Session),
}

#[derive(Default)]
struct UnreadEvents {
    changed: BTreeSet<ZkPath>,
    /// The directories to list, with their `pzxid`.
    directories: BTreeMap<ZkPath, Option<i64>>,
    /// Whether all nodes must be read.
    is_gap: bool,
}

impl PendingEvents {
    fn add(&self, event: TreeEvent, filter: &NodeFilter, max_changed: usize) {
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
        self.fall_behind();
        drop(events);
        self.arrived.notify_one();
    }

    /// Adds what a check has found.
    fn add_outdated(&self, outdated: Outdated) {
        let mut events = self.events.lock();
        match outdated {
            Outdated::Node(path) => _ = events.changed.insert(path),
            Outdated::Children(path, pzxid) => _ = events.directories.insert(path, pzxid),
        }
        drop(events);
        self.arrived.notify_one();
    }

    /// Notes that further replies of the session no longer show that the view is up to date.
    fn fall_behind(&self) {
        let mut as_of = self.as_of.lock();
        if let AsOf::LastContact(session) = &*as_of {
            *as_of = AsOf::Time(session.last_contact());
        }
    }

    /// Notes that the events of the last `take` have been processed. `contact` is from before that call.
    fn catch_up(&self, session: &Session, contact: Moment) {
        let events = self.events.lock();
        *self.as_of.lock() = if events.is_gap || !events.changed.is_empty() {
            AsOf::Time(contact)
        } else {
            AsOf::LastContact(session.clone())
        };
    }

    fn has_gap(&self) -> bool {
        self.events.lock().is_gap
    }

    fn take(&self) -> UnreadEvents {
        std::mem::take(&mut self.events.lock())
    }
}

/// Which nodes a read has covered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadExtent {
    ChangedNodes,
    WholeSubtree,
}

impl SharedView {
    pub(super) fn new(conn: Arc<dyn Conn>, root: ZkPath, options: ViewOptions) -> Self {
        SharedView {
            conn,
            filter: Arc::new(NodeFilter::new(root, &options)),
            options,
            nodes: RwLock::default(),
            changes: broadcast::Sender::new(MAX_QUEUED_BATCHES),
            state: watch::Sender::new(State::Reading),
            pending: Arc::default(),
        }
    }

    /// Follows the subtree until the view ends.
    pub(super) async fn follow(self: Arc<Self>) {
        tree::follow(&*self.conn, &self.filter.root, RETRY_BACKOFF, ViewUpdater(&self)).await;
    }

    /// Fails if the connection has no server by the deadline of a call. It sends no request to a server.
    ///
    /// An idle view makes no call that could fail. After a success, this pauses, so that the view can read again.
    pub(super) async fn check_reachable(&self) -> Result<()> {
        self.conn.session(&self.filter.root).await.map_err(|err| err.with_op("watch"))?;
        sleep(UNSENT_RETRY).await;
        Ok(())
    }

    /// Fails in the child of a `fork`, where no task updates the view.
    pub(super) fn check_not_forked(&self) -> Result<()> {
        crate::runtime::background::check_not_forked().map_err(|why| {
            Error::new("view", &self.filter.root, ErrorKind::Closed).with_detail(why)
        })
    }

    /// Ends the view because its task has stopped, unless it has ended for another reason.
    pub(super) fn end(&self) {
        if !matches!(*self.state.borrow(), State::Ended(_)) {
            let err = Error::new("view", &self.filter.root, ErrorKind::Closed);
            self.set_state(State::Ended(
                err.with_detail("its task has stopped; create a new view"),
            ));
        }
    }

    /// Applies the changes that `tree` reports or that checks find, until its session ends.
    async fn follow_session(&self, tree: TreeWatch, backoff: &mut Backoff) -> Result<()> {
        let session = self.conn.session(&self.filter.root).await?;
        // Reads of a specific session bypass a `CachedConn`, which may not have seen an event yet.
        let conn = ScopedConn::new(self.conn.clone()).with_session(&session);
        let checks = Checks {
            conn: &conn,
            session: &session,
            filter: &self.filter,
            nodes: &self.nodes,
            report: &|outdated| self.pending.add_outdated(outdated),
        };
        tokio::select! {
            ended = self.apply_events(&conn, &session, tree, backoff) => ended,
            never = checks.run() => match never {},
        }
    }

    async fn apply_events(
        &self,
        conn: &dyn Conn,
        session: &Session,
        mut tree: TreeWatch,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let pending = self.pending.clone();
        let events = pending.clone();
        let filter = self.filter.clone();
        let max_changed = self.options.max_nodes;
        tree.deliver_to(move |event| events.add(event, &filter, max_changed));
        // The watch reports no earlier changes, so each session starts with a full read.
        pending.add(TreeEvent::Gap, &self.filter, max_changed);
        let mut next_reread: Option<Moment> = None;
        let mut next_unreadable_retry = Moment::after(UNREADABLE_RETRY);
        loop {
            let contact = session.last_contact();
            let mut events = pending.take();
            if events.is_gap {
                self.set_state(State::Reading);
                next_reread = self.report_outage_during(session, self.reread(conn)).await?;
                continue;
            }
            for (dir, pzxid) in events.directories {
                let unlisted = self.report_outage_during(session, self.list(conn, dir, pzxid));
                events.changed.extend(unlisted.await?);
            }
            if next_unreadable_retry.is_past() {
                events.changed.extend(self.nodes.read().unreadable.keys().cloned());
                next_unreadable_retry = Moment::after(UNREADABLE_RETRY);
            }
            if !events.changed.is_empty() {
                let found = self.report_outage_during(session, read_some(conn, events.changed));
                let found = found.await?;
                let gains_access = self.nodes.read().gains_access(&found.nodes);
                if gains_access {
                    // No event reports the descendants of a node that has become readable.
                    pending.add(TreeEvent::Gap, &self.filter, max_changed);
                    continue;
                }
                self.update(found, ReadExtent::ChangedNodes)?;
            }
            if next_reread.is_some_and(|due| due.is_past()) {
                next_reread = self.report_outage_during(session, self.reread(conn)).await?;
            }
            // The view becomes live even if more changes are pending, because in a busy subtree some arrive during
            // every read.
            if !pending.has_gap() && session.state() == SessionState::Connected {
                pending.catch_up(session, contact);
                self.set_state(self.state_after_read());
                backoff.reset();
            }
            let retry = (!self.nodes.read().unreadable.is_empty()).then_some(next_unreadable_retry);
            let due = next_reread.into_iter().chain(retry).min();
            let reread = due.map(|due| sleep(due.remaining()));
            tokio::select! {
                () = pending.arrived.notified() => {}
                () = session.disconnected() => {
                    self.set_state(State::Down(None));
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
    async fn reread(&self, conn: &dyn Conn) -> Result<Option<Moment>> {
        let mut found = read_all(conn, &self.filter, &self.options).await?;
        self.nodes.read().mark_missing_as_deleted(&mut found.nodes);
        self.update(found, ReadExtent::WholeSubtree)?;
        Ok(self.options.reread_every.map(Moment::after))
    }

    /// Reads and stores the new nodes below `dir`, which had this `pzxid`. Returns the stored nodes that seem to be deleted.
    async fn list(&self, conn: &dyn Conn, dir: ZkPath, pzxid: Option<i64>) -> Result<Vec<ZkPath>> {
        let (found, mut unlisted) =
            read_new(conn, &self.filter, &self.options, &self.nodes, &dir).await?;
        self.update(found, ReadExtent::ChangedNodes)?;
        let mut nodes = self.nodes.write();
        nodes.outline.insert(dir, pzxid);
        for path in &unlisted {
            nodes.outline.remove(path);
        }
        unlisted.retain(|path| nodes.snapshot.get(path).is_some());
        Ok(unlisted)
    }

    /// Awaits `read`, and sets the state to `Down` as soon as `session` is disconnected.
    async fn report_outage_during<T>(&self, session: &Session, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        tokio::select! {
            biased;
            done = &mut read => return done,
            () = session.disconnected() => self.set_state(State::Down(None)),
        }
        read.await
    }

    /// Stores `found` and broadcasts the changes.
    fn update(&self, found: FetchedNodes, extent: ReadExtent) -> Result<()> {
        let mut nodes = self.nodes.write();
        if extent == ReadExtent::WholeSubtree {
            nodes.unreadable.clear();
            nodes.outline.clear();
        }
        for (path, pzxid) in found.outline {
            let listed = nodes.outline.entry(path).or_default();
            *listed = pzxid.or(*listed);
        }
        nodes.unreadable.retain(|path, _| !has(&found.nodes, path));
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

    fn state_after_read(&self) -> State {
        let unreadable = self.nodes.read().failures();
        if unreadable.is_empty() { State::Live } else { State::Partial(unreadable.into()) }
    }

    fn set_state(&self, state: State) {
        if !matches!(state, State::Live | State::Partial(_)) {
            self.pending.fall_behind();
        }
        // A new reader gets the old state and this change, or the new state.
        let _nodes = self.nodes.write();
        if is_same(&self.state.borrow(), &state) {
            return;
        }
        self.state.send_replace(state.clone());
        self.send([Change::State(self.filter.root.clone(), state)].into());
    }

    fn send(&self, changes: Arc<[Change]>) {
        // Without a reader, there is nothing to do.
        let _ = self.changes.send(changes);
    }

    pub(super) fn age(&self) -> Duration {
        match &*self.pending.as_of.lock() {
            AsOf::Never => Duration::MAX,
            AsOf::Time(time) => time.elapsed(),
            AsOf::LastContact(session) => session.last_contact().elapsed(),
        }
    }
}

/// Whether the state `after` has nothing new for a reader that knows `before`.
fn is_same(before: &State, after: &State) -> bool {
    if let (State::Partial(before), State::Partial(after)) = (before, after) {
        return before.iter().map(|it| &it.prefix).eq(after.iter().map(|it| &it.prefix));
    }
    let key = |state: &State| (state.name(), state.failure().map(Error::kind));
    key(before) == key(after)
}

/// Updates a `SharedView` from each watch, and reports interruptions as its state.
struct ViewUpdater<'a>(&'a SharedView);

impl WatchConsumer for ViewUpdater<'_> {
    async fn consume(&mut self, watch: TreeWatch, backoff: &mut Backoff) -> Result<()> {
        self.0.follow_session(watch, backoff).await
    }

    async fn interrupted(&mut self, err: Option<Error>) -> Rewatch {
        let was_read = self.0.age() < Duration::MAX;
        let (state, rewatch) = match err {
            // A reload has removed the cell, and the next one may restore it.
            Some(err) if was_read && err.kind() == ErrorKind::UnknownCell => {
                (State::Down(Some(err)), Rewatch::AfterBackoff)
            }
            Some(err) if is_final(err.kind()) => (State::Ended(err), Rewatch::Never),
            Some(err) if err.kind() == ErrorKind::NotSent => {
                self.0.set_state(State::Down(Some(err)));
                sleep(backoff::about(UNSENT_RETRY)).await;
                return Rewatch::Now;
            }
            err => (State::Down(err), Rewatch::AfterBackoff),
        };
        // The caller of `ready` learns why a view could not start, and a program closes its connection itself.
        if let State::Ended(reason) = state.clone()
            && was_read
            && reason.kind() != ErrorKind::Closed
        {
            reports::send(Level::WARN, move || warn!(target: "zkcells", %reason, "view given up"));
        }
        self.0.set_state(state);
        rewatch
    }
}

/// Whether an error of this `kind` ends a view.
pub(super) fn is_final(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::TooLarge
            | ErrorKind::BadPath
            | ErrorKind::UnknownCell
            | ErrorKind::Unsupported
            | ErrorKind::Closed
    )
}
