//! `view::watch`: a live view of all nodes that match a wildcard pattern.
//!
//! It has one `TreeView` per matching cell. The task in `cells` adds and drops them when the configuration changes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};
use tokio::sync::{oneshot, watch};
use tokio::task::unconstrained;

use super::cells::{CellViews, follow_cells};
use super::changes::{Change, State};
use super::options::ViewOptions;
use super::task::ViewTask;
use super::tree_view::TreeView;
use crate::conn::Conn;
use crate::model::budget::budgeted;
use crate::model::{Error, ErrorKind, Failed, Node, Partial, Result, Updates, ZkPath};
use crate::runtime::background::check_not_forked;
use crate::runtime::join::join_all;
use crate::wildcard::{IntoPattern, Pattern};

/// Follows all nodes that match `pattern`. The first read runs in the background.
///
/// In `/zk/*/vt/tablets/*`, the first star stands for all cells. Each cell has its own [`State`], and a cell that
/// cannot be reached does not delay the others. Cells that are added to the configuration are followed, too. A cell
/// that the pattern names, as in `/zk/{local,ams}/app`, fails with `UnknownCell` while it is not configured. If the
/// pattern names just one cell, without braces, that error ends the view, unless the view has been read before.
///
/// The cells are those of a [`MetaConn`](crate::MetaConn), or of the gateway to whose read port a `ZkConn` is connected.
/// Each cell needs one session and one recursive watch. Servers before 3.6 have no recursive watches. The
/// [module page](super) has an example.
///
/// # Errors
///
/// `BadPattern`; `BadArguments` if `options` has a pattern, too. Later errors are in [`WildcardView::nodes`].
pub fn watch(
    conn: impl Conn,
    pattern: impl IntoPattern,
    options: ViewOptions,
) -> Result<WildcardView> {
    let pattern = pattern.into_pattern().map_err(|err| err.with_op("watch"))?;
    if options.pattern.is_some() {
        let err = Error::new("watch", pattern.as_str(), ErrorKind::BadArguments);
        return Err(err.with_detail("a view has only one pattern; leave out with_pattern"));
    }
    let (sender, cells) = watch::channel(CellViews::default());
    let following = follow_cells(Arc::new(conn), pattern.clone(), options, sender.clone());
    let task = ViewTask::spawn(following, move || {
        sender.send_if_modified(|cells| {
            // The task could not start, or has panicked.
            let is_running = !cells.is_final;
            if is_running {
                let err = Error::new("watch", "/", ErrorKind::Closed);
                cells.end(err.with_detail("its task has stopped; create a new view"));
            }
            is_running
        });
    });
    Ok(WildcardView { pattern, cells, _task: Arc::new(task) })
}

/// The nodes that match a pattern, in memory. [`watch`](watch()) returns it.
///
/// It follows the servers until its last clone and all streams of its changes are dropped. A cell that is unreachable
/// keeps its last known nodes. Modelled on the `Store` of kube's reflector.
#[derive(Clone)]
#[must_use = "nodes are followed only while this exists"]
pub struct WildcardView {
    pattern: Pattern,
    cells: watch::Receiver<CellViews>,
    _task: Arc<ViewTask>,
}

impl WildcardView {
    /// Waits until each cell has been read, or has failed, and returns the failed cells and unreadable nodes.
    ///
    /// Like [`resolve`](crate::wildcard::resolve), it outlasts a broken connection and a session expiry. A cell that is
    /// down delays both calls equally, unless the view has already failed to reach that cell.
    ///
    /// # Errors
    ///
    /// The error of the first cell, if no cell could be read. On a `MetaConn`, `UnknownCell` if the pattern is outside
    /// of `/zk`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn ready(&self) -> Result<Vec<Failed>> {
        let error =
            |why| Error::new("watch", self.pattern.as_str(), ErrorKind::Closed).with_detail(why);
        check_not_forked().map_err(error)?;
        let mut cells = self.cells.clone();
        // The task sets `views` or `failed` before it drops its sender.
        drop(unconstrained(cells.wait_for(|it| it.views.is_some() || it.failed.is_some())).await);
        let cells = cells.borrow().clone();
        let states = join_all(cells.iter().map(|(_, view)| view.settled())).await;
        let mut failed = Vec::from_iter(cells.failed.clone());
        let mut has_read_any = false;
        for ((root, _), state) in cells.iter().zip(&states) {
            has_read_any |= state.has_read(root);
            match state {
                State::Partial(unreadable) => failed.extend(unreadable.iter().cloned()),
                state => failed.extend(failure(root, state)),
            }
        }
        match failed.first() {
            Some(first) if !has_read_any => Err(first.error.clone()),
            _ => Ok(failed),
        }
    }

    /// Returns the node at `path`, if the view has it. No I/O.
    ///
    /// The cell must be spelled as in the pattern, so `/zk/local/…` is found only by a pattern that contains `local`.
    pub fn get(&self, path: impl AsRef<str>) -> Option<Node> {
        let cells = self.cells.borrow();
        let alias = cells.local_alias.as_ref();
        let renamed = alias.and_then(|alias| alias.apply(&ZkPath::new(path.as_ref()).ok()?));
        let path = renamed.as_ref().map_or(path.as_ref(), ZkPath::as_str);
        cells.iter().find_map(|(_, view)| view.get(path))
    }

    /// Returns all nodes, sorted by path within each cell, and the parts that may be out of date or missing. No I/O.
    ///
    /// A cell that is still being read has the error `Timeout`, and a node that may not be read has `NoAuth`.
    pub fn nodes(&self) -> Partial<(ZkPath, Node)> {
        let cells = self.cells.borrow().clone();
        let mut nodes = Partial::default();
        for (root, view) in cells.iter() {
            nodes.failed.extend(failure(root, &view.state()));
            nodes.failed.extend(view.failures());
            nodes
                .found
                .extend(view.snapshot().iter().map(|(path, node)| (path.clone(), node.clone())));
        }
        nodes.failed.extend(match cells.failed {
            None if cells.views.is_none() => failure(&ZkPath::root(), &State::Reading),
            failed => failed,
        });
        nodes
    }

    /// Returns the [age](TreeView::age) of the stalest cell; [`Duration::MAX`] if a cell has never been read.
    pub fn age(&self) -> Duration {
        let cells = self.cells.borrow();
        match cells.iter().map(|(_, view)| view.age()).max() {
            Some(age) => age,
            None if cells.views.is_some() && cells.failed.is_none() => Duration::ZERO,
            None => Duration::MAX,
        }
    }

    /// Returns all current nodes as changes, and then each difference.
    ///
    /// When a cell is removed from the configuration, its nodes end with a [`Change::Reset`]. The stream ends when
    /// all cells have [ended](State::Ended), and no more can be added.
    ///
    /// Until a `ZkConn` has reached a server, it does not know whether it has cells. The stream may then begin with a
    /// [`State::Down`] for the part of the pattern before its first wildcard.
    pub fn changes(&self) -> Updates<Change> {
        let mut cells = self.cells.clone();
        cells.mark_changed();
        let reader = MergedChanges {
            _view: self.clone(),
            cells: Some(cells),
            readers: BTreeMap::new(),
            changes: SelectAll::new(),
            queued: Vec::new(),
        };
        Updates::new(stream::unfold(reader, |mut reader| async move {
            budgeted(reader.next()).await.map(|change| (change, reader))
        }))
    }
}

impl fmt::Debug for WildcardView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WildcardView").field("pattern", &self.pattern).finish_non_exhaustive()
    }
}

/// Returns why the subtree `root` in this `state` is not up to date.
fn failure(root: &ZkPath, state: &State) -> Option<Failed> {
    let error = match state {
        State::Live | State::Partial(_) => return None,
        State::Reading => {
            Error::new("watch", root, ErrorKind::Timeout).with_detail("it is still being read")
        }
        State::Down(None) => Error::new("watch", root, ErrorKind::ConnectionLoss),
        State::Down(Some(err)) | State::Ended(err) => err.clone(),
    };
    Some(Failed { prefix: root.clone(), error })
}

/// Merges the changes of all cells.
struct MergedChanges {
    /// Keeps the task running.
    _view: WildcardView,
    /// `None` once the list of cells can no longer change.
    cells: Option<watch::Receiver<CellViews>>,
    /// The views that `changes` reads. Dropping a sender ends the changes of its view.
    readers: BTreeMap<ZkPath, (TreeView, oneshot::Sender<()>)>,
    changes: SelectAll<BoxStream<'static, Change>>,
    /// Changes to report first.
    queued: Vec<Change>,
}

impl MergedChanges {
    async fn next(&mut self) -> Option<Change> {
        loop {
            if let Some(change) = self.queued.pop() {
                return Some(change);
            }
            let listed = async {
                let cells = self.cells.as_mut()?;
                // Without a sender, the last value is final.
                let _ = cells.changed().await;
                Some(cells.borrow_and_update().clone())
            };
            tokio::select! {
                biased;
                Some(cells) = listed => self.follow(cells),
                Some(change) = self.changes.next() => return Some(change),
                else => return None,
            }
        }
    }

    /// Reads the changes of `cells`, and of no other views.
    fn follow(&mut self, cells: CellViews) {
        if cells.is_final {
            self.cells = None;
        }
        let queued = &mut self.queued;
        self.readers.retain(|root, (view, _)| {
            // The cell may have been removed and added again since the last call.
            let stays = cells
                .views
                .as_ref()
                .and_then(|all| all.get(root))
                .is_some_and(|it| it.is_clone_of(view));
            if !stays {
                queued.push(Change::Reset(root.clone()));
            }
            stays
        });
        for (root, view) in cells.iter() {
            self.readers.entry(root.clone()).or_insert_with(|| {
                let (stop, stopped) = oneshot::channel();
                self.changes.push(view.changes().take_until(stopped).boxed());
                (view.clone(), stop)
            });
        }
        if let Some(Failed { prefix, error }) = cells.failed {
            let state = if cells.is_final { State::Ended(error) } else { State::Down(Some(error)) };
            queued.push(Change::State(prefix, state));
        }
    }
}
