//! `TreeView`: an in-memory copy of one subtree, like Curator's `CuratorCache`.
//!
//! This file has the handle and its stream of changes. The module `mirror` keeps the nodes up to date.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use tokio::sync::broadcast;
use tokio::task::unconstrained;

use super::changes::{Change, State};
use super::nodes::Snapshot;
use super::options::ViewOptions;
use super::task::ViewTask;
use super::updater::SharedView;
use crate::conn::Conn;
use crate::model::budget::budgeted;
use crate::model::{
    DEFAULT_TIMEOUT, ErrorKind, Failed, IntoPath, Moment, Node, Result, Updates, ZkPath,
};

/// A subtree in memory. It follows the servers until its last clone and all streams of its changes are dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::view::{TreeView, ViewOptions};
/// use zkcells::{MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/hosts/1", "up", Mode::Persistent).await?;
/// let view = TreeView::new(conn, "/app", ViewOptions::default())?;
/// view.ready().await?;
/// // These reads send no request.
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
#[must_use = "nodes are followed only while this exists"]
pub struct TreeView(Arc<TaskOwner>);

/// Owns the background task, and aborts it when the last clone of the view is dropped.
struct TaskOwner {
    shared: Arc<SharedView>,
    _task: ViewTask,
}

impl TreeView {
    /// Returns a view of `path` and all nodes below it. The initial read runs in the background.
    ///
    /// # Errors
    ///
    /// `BadPath`. All other errors are in [`state`](Self::state).
    pub fn new(conn: impl Conn, path: impl IntoPath, options: ViewOptions) -> Result<TreeView> {
        let root = path.into_path().map_err(|err| err.with_op("view"))?;
        Ok(TreeView::at(Arc::new(conn), root, options))
    }

    pub(super) fn at(conn: Arc<dyn Conn>, root: ZkPath, options: ViewOptions) -> TreeView {
        let shared = Arc::new(SharedView::new(conn, root, options));
        let stopped = shared.clone();
        let task = ViewTask::spawn(shared.clone().follow(), move || stopped.end());
        TreeView(Arc::new(TaskOwner { shared, _task: task }))
    }

    pub(super) fn is_clone_of(&self, other: &TreeView) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Waits until the view has been read or has failed, and returns its state then.
    ///
    /// A broken connection or a session expiry is no failure, as long as a call would outlast it.
    pub(crate) async fn settled(&self) -> State {
        let shared = &self.0.shared;
        let mut states = shared.state.subscribe();
        let mut retry_until = None;
        loop {
            let state = states.wait_for(|state| !matches!(state, State::Reading));
            // The sender lives as long as `self`.
            let state = unconstrained(state).await.map_or(State::Reading, |state| state.clone());
            match &state {
                State::Down(None) => {}
                State::Down(Some(err)) if err.kind() == ErrorKind::SessionExpired => {}
                _ => return state,
            }
            // A gateway keeps accepting connections while a cell is down, so the check below may never fail.
            if retry_until.get_or_insert(Moment::after(DEFAULT_TIMEOUT)).is_past() {
                return state;
            }
            tokio::select! {
                biased;
                _ = unconstrained(states.changed()) => {}
                checked = unconstrained(shared.check_reachable()) => {
                    if let Err(err) = checked {
                        return State::Down(Some(err));
                    }
                }
            }
        }
    }

    /// Waits until the view is complete and up to date.
    ///
    /// # Errors
    ///
    /// - The reason if the view has ended: `TooLarge`, `UnknownCell`, `Unsupported` or `Closed`.
    /// - `NoAuth` while the session may not read some nodes. The view follows the others; see [`State::Partial`].
    /// - `AuthFailed` while credentials or certificates are rejected or cannot be read, and any other error that is
    ///   not [transient](crate::Error::is_transient). The view keeps trying, because the cause may be about to be fixed.
    ///
    /// Unreachable servers are not an error; set a limit with `tokio::time::timeout`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn ready(&self) -> Result<()> {
        self.0.shared.check_not_forked()?;
        let mut states = self.0.shared.state.subscribe();
        let is_decided = |state: &State| matches!(state, State::Live) || state.failure().is_some();
        // The sender lives as long as `self`.
        let state = unconstrained(states.wait_for(is_decided)).await;
        state.ok().and_then(|state| state.failure().cloned()).map_or(Ok(()), Err)
    }

    /// Whether the view is up to date. In the child of a `fork`, it has ended with `Closed`.
    pub fn state(&self) -> State {
        if let Err(err) = self.0.shared.check_not_forked() {
            return State::Ended(err);
        }
        self.0.shared.state.borrow().clone()
    }

    /// How long ago the view was last known to be up to date; [`Duration::MAX`] if it has never been read.
    ///
    /// The age is measured from the last reply of the server, so it also grows during an outage that is not detected
    /// yet. On a healthy but idle connection, it reaches about a quarter of the session timeout. It does not include
    /// the lag of that server behind its leader, which has no bound if read-only mode is allowed.
    pub fn age(&self) -> Duration {
        self.0.shared.check_not_forked().map_or(Duration::MAX, |()| self.0.shared.age())
    }

    /// Returns the node at `path`, if the view has it.
    pub fn get(&self, path: impl AsRef<str>) -> Option<Node> {
        self.0.shared.nodes.read().snapshot.get(path).cloned()
    }

    /// All nodes at this time.
    pub fn snapshot(&self) -> Snapshot {
        self.0.shared.nodes.read().snapshot.clone()
    }

    /// The nodes that exist and that the session may not read. They and the nodes below them are missing from
    /// the view.
    pub fn unreadable(&self) -> Vec<ZkPath> {
        self.0.shared.nodes.read().unreadable.keys().cloned().collect()
    }

    /// The unreadable nodes with their errors.
    pub(super) fn failures(&self) -> Vec<Failed> {
        self.0.shared.nodes.read().failures()
    }

    /// All current nodes as changes, and then each difference.
    ///
    /// The stream ends after [`State::Ended`]. If its reader falls too far behind, it skips changes and starts again
    /// with [`Change::Reset`].
    pub fn changes(&self) -> Updates<Change> {
        let reader = ChangeReader::new(self.clone());
        Updates::new(stream::unfold(reader, |mut reader| async move {
            budgeted(reader.next()).await.map(|change| (change, reader))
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

/// A reader of changes. It reports, in this order:
///
/// 1. a `Reset`, after which `is_started` is set;
/// 2. each node of `snapshot` as `Created`;
/// 3. `state`;
/// 4. each `batch` that the view broadcasts, until `State::Ended` sets `is_over`.
///
/// A reader that has missed a batch starts again at step 1.
struct ChangeReader {
    view: TreeView,
    is_started: bool,
    /// The nodes to report, and the last one reported.
    snapshot: Snapshot,
    last: Option<ZkPath>,
    /// The state after these nodes.
    state: Option<State>,
    /// The changes to report.
    batch: Arc<[Change]>,
    next_in_batch: usize,
    receiver: broadcast::Receiver<Arc<[Change]>>,
    is_over: bool,
}

impl ChangeReader {
    fn new(view: TreeView) -> ChangeReader {
        // A view sends its changes under this lock, so this reader misses none.
        let nodes = view.0.shared.nodes.read();
        let snapshot = nodes.snapshot.clone();
        let state = Some(view.state());
        let receiver = view.0.shared.changes.subscribe();
        drop(nodes);
        ChangeReader {
            view,
            is_started: false,
            snapshot,
            last: None,
            state,
            batch: Arc::default(),
            next_in_batch: 0,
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
                Ok(batch) => {
                    self.batch = batch;
                    self.next_in_batch = 0;
                }
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    *self = ChangeReader::new(self.view.clone())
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
        let change = self.batch.get(self.next_in_batch).cloned();
        self.next_in_batch += 1;
        change
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Intercept;
    use crate::conn::{ConnExt as _, MemoryConn, MemoryEnsemble, Pending};
    use crate::model::{Acl, Mode, Op, Perms, Version};
    use crate::tree;
    use crate::view::updater::MAX_QUEUED_BATCHES;
    use crate::wildcard::Pattern;

    async fn make(conn: &MemoryConn, paths: &[&str]) {
        for path in paths {
            tree::create_all(conn, *path, "x", Mode::Persistent).await.unwrap();
        }
    }

    /// The paths of a view, when it is up to date.
    async fn paths(conn: &Arc<MemoryConn>, options: ViewOptions) -> Vec<ZkPath> {
        let view = TreeView::new(conn.clone(), "/a", options).unwrap();
        view.ready().await.unwrap();
        view.snapshot().iter().map(|(path, _)| path.clone()).collect()
    }

    #[tokio::test]
    async fn depth_and_pattern_limit_the_nodes() {
        let conn = Arc::new(MemoryConn::new());
        make(&conn, &["/a/b/c/d", "/a/x/c", "/ab"]).await;
        let of = |options| paths(&conn, options);
        assert_eq!(of(ViewOptions::default().with_depth(0)).await, ["/a"]);
        assert_eq!(of(ViewOptions::default().with_depth(1)).await, ["/a", "/a/b", "/a/x"]);
        let pattern = Pattern::new("/a/*/c").unwrap();
        assert_eq!(of(ViewOptions::default().with_pattern(pattern)).await, ["/a/b/c", "/a/x/c"]);
    }

    #[tokio::test]
    async fn a_view_can_follow_the_descendants_of_its_matches() {
        let conn = Arc::new(MemoryConn::new());
        make(&conn, &["/a/b/c/d", "/a/x/c"]).await;
        let pattern = Pattern::new("/a/b*").unwrap();
        let options = ViewOptions::default().with_pattern(pattern).with_descendants();
        assert_eq!(paths(&conn, options.clone()).await, ["/a/b", "/a/b/c", "/a/b/c/d"]);
        let view = TreeView::new(conn.clone(), "/a", options).unwrap();
        view.ready().await.unwrap();
        let mut changes = view.changes();
        make(&conn, &["/a/x/new", "/a/b2/c/new"]).await;
        while changes.next().await.unwrap().path().as_str() != "/a/b2/c/new" {}
        assert!(view.get("/a/x/new").is_none());
    }

    #[tokio::test]
    async fn a_view_that_grows_too_large_ends_with_an_error() {
        let conn = Arc::new(MemoryConn::new());
        make(&conn, &["/a/1", "/a/2"]).await;
        let err = |view: TreeView| async move { view.ready().await.unwrap_err().to_string() };
        let new = |options| TreeView::new(conn.clone(), "/a", options).unwrap();
        let few = ViewOptions::default().with_max_nodes(2);
        let why = "view /a: too large: it has more than 2 nodes; \
                   raise the limit or choose a smaller subtree";
        assert_eq!(err(new(few)).await, why);
        let view = new(ViewOptions::default().with_max_bytes("/a/a/1x/a/2x".len()));
        view.ready().await.unwrap();
        let mut changes = view.changes();
        conn.set("/a/2", "xx", Version::Any).await.unwrap();
        let mut last = None;
        while let Some(change) = changes.next().await {
            last = Some(change);
        }
        let Some(Change::State(_, State::Ended(err))) = last else { panic!("{last:?}") };
        assert_eq!(err.kind(), ErrorKind::TooLarge);
    }

    #[tokio::test]
    async fn a_slow_reader_starts_again() {
        let conn = Arc::new(MemoryConn::new());
        make(&conn, &["/a"]).await;
        let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
        view.ready().await.unwrap();
        let mut changes = view.changes();
        let mut nodes = BTreeMap::new();
        changes.next().await.unwrap().apply(&mut nodes);
        // Each change is a message of its own, because the view reads in between.
        for number in 0..MAX_QUEUED_BATCHES + 10 {
            conn.set("/a", number.to_string(), Version::Any).await.unwrap();
            while view.get("/a").unwrap().data != number.to_string() {
                tokio::task::yield_now().await;
            }
        }
        let mut resets = 0;
        let newest = (MAX_QUEUED_BATCHES + 9).to_string();
        while nodes.get("/a").is_none_or(|node: &Node| node.data != newest) {
            let change = changes.next().await.unwrap();
            resets += usize::from(matches!(change, Change::Reset(_)));
            change.apply(&mut nodes);
        }
        assert_eq!(resets, 1);
    }

    #[tokio::test]
    async fn unreadable_nodes_are_listed_and_found_when_they_can_be_read() {
        let ensemble = MemoryEnsemble::new();
        let owner = ensemble.connect();
        let conn = Arc::new(ensemble.connect());
        make(&owner, &["/a/secret/b", "/a/x"]).await;
        let set = async |perms| {
            owner.set_acl("/a/secret", vec![Acl::world(perms)], Version::Any).await.unwrap();
        };
        set(Perms::ADMIN).await;
        let options = ViewOptions::default().with_reread_every(Duration::from_millis(5));
        let view = TreeView::new(conn, "/a", options).unwrap();
        assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::NoAuth);
        assert_eq!(view.unreadable(), ["/a/secret"]);
        assert_eq!(view.snapshot().len(), 2);
        set(Perms::ALL).await;
        while view.snapshot().len() < 4 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(view.unreadable().is_empty());
    }

    #[tokio::test]
    async fn a_literal_name_is_found_below_a_parent_that_may_not_be_listed() {
        let conn = Arc::new(MemoryConn::new());
        make(&conn, &["/a/secret/b", "/a/x/b", "/a/y"]).await;
        conn.set_acl("/a/secret", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let options = ViewOptions::default().with_pattern(Pattern::new("/a/*/b").unwrap());
        assert_eq!(paths(&conn, options.clone()).await, ["/a/secret/b", "/a/x/b"]);
        assert!(paths(&conn, options.with_depth(1)).await.is_empty());
    }

    #[tokio::test]
    async fn a_view_ends_with_its_connection() {
        let conn = Arc::new(MemoryConn::new());
        make(&conn, &["/a"]).await;
        let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
        view.ready().await.unwrap();
        conn.close().await.unwrap();
        let mut changes = view.changes();
        while changes.next().await.is_some() {}
        assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::Closed);
        assert!(view.get("/a").is_some() && view.age() > Duration::ZERO);
    }

    /// Fails the test if `future` does not finish.
    async fn soon<T>(future: impl Future<Output = T>) -> T {
        tokio::time::timeout(Duration::from_secs(60), future).await.expect("it never finished")
    }

    /// A connection on which `/a/busy` changes during every read.
    fn busy(conn: MemoryConn) -> Arc<Intercept<MemoryConn>> {
        let conn = Arc::new(conn);
        Intercept::new(conn.clone()).on(move |request| {
            let Op::ReadMany(_) = request.op else { return None };
            let reply = conn.call(request.clone());
            let changed = conn.set("/a/busy", "", Version::Any).start();
            Some(Pending::new(async move {
                changed.await?;
                tokio::task::yield_now().await;
                reply.await
            }))
        })
    }

    #[tokio::test]
    async fn a_view_becomes_ready_although_a_node_changes_during_every_read() {
        let conn = MemoryConn::new();
        make(&conn, &["/a/busy"]).await;
        let view = TreeView::new(busy(conn), "/a", ViewOptions::default()).unwrap();
        soon(view.ready()).await.unwrap();
        assert_eq!(view.snapshot().len(), 2);
    }

    #[tokio::test]
    async fn a_busy_view_rereads_and_finds_a_node_that_it_may_not_read() {
        let ensemble = MemoryEnsemble::from_json(r#"{"/a/busy": ""}"#).unwrap();
        let options = ViewOptions::default().with_reread_every(Duration::from_millis(5));
        let view = TreeView::new(busy(ensemble.connect()), "/a", options).unwrap();
        let mut changes = view.changes();
        while !matches!(changes.next().await, Some(Change::Updated(..))) {}
        let hidden = crate::CreateOptions::default().with_acl(vec![Acl::world(Perms::ADMIN)]);
        ensemble.connect().create("/a/secret", "", hidden).await.unwrap();
        soon(async {
            while view.unreadable().is_empty() {
                changes.next().await;
            }
        })
        .await;
    }

    #[tokio::test]
    async fn a_view_reports_an_outage_that_begins_during_a_read() {
        let ensemble = MemoryEnsemble::from_json(r#"{"/a": ""}"#).unwrap();
        let conn = Intercept::new(Arc::new(ensemble.connect()));
        let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
        view.ready().await.unwrap();
        let mut changes = view.changes();
        let inner = conn.inner();
        conn.on(move |_| {
            inner.lose_connection();
            Some(Pending::new(std::future::pending()))
        });
        ensemble.connect().set("/a", "", Version::Any).await.unwrap();
        soon(async {
            while !matches!(changes.next().await, Some(Change::State(_, State::Down(_)))) {}
        })
        .await;
    }

    #[cfg(feature = "cache")]
    #[tokio::test]
    async fn a_view_reads_from_the_servers_and_not_from_a_cache() {
        let ensemble = MemoryEnsemble::from_json(r#"{"/a": ""}"#).unwrap();
        let options = crate::CacheOptions::default().with_acl_bound(Duration::from_secs(3600));
        let conn = crate::CachedConn::new(ensemble.connect(), options);
        conn.watched("/a").await;
        conn.get("/a").await.unwrap();
        let hidden = crate::CreateOptions::default().with_acl(vec![Acl::world(Perms::ADMIN)]);
        ensemble.connect().create("/a/secret", "", hidden).await.unwrap();
        let view = TreeView::new(conn, "/a", ViewOptions::default()).unwrap();
        assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::NoAuth);
        assert_eq!(view.unreadable(), ["/a/secret"]);
    }
}
