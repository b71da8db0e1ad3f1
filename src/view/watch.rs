//! `view::watch`: one stream of changes for all nodes that match a wildcard pattern.
//!
//! It merges one `TreeView` per matching cell, and adds or drops views when the configuration changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};
use tokio::sync::oneshot;

use super::changes::{Change, State};
use super::options::ViewOptions;
use super::tree_view::TreeView;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, Result, Updates, Watch, ZkPath};
use crate::wildcard::{IntoPattern, Pattern};

/// Follows all nodes that match `pattern`: first the current nodes, and then each change.
///
/// In `/zk/*/vt/tablets/*`, the first star stands for all cells. Each cell has its own [`State`], and a
/// cell that cannot be reached does not delay the others. Cells that are added to the configuration are
/// followed, too. When a cell is removed from it, its nodes end with a [`Change::Reset`].
///
/// Each cell needs one session and one recursive watch. Servers before 3.6 have no recursive watches. The
/// [module page](super) has an example.
///
/// # Errors
///
/// `BadPattern`. Later errors are in the states.
pub fn watch(
    conn: impl Conn,
    pattern: impl IntoPattern,
    options: ViewOptions,
) -> Result<Updates<Change>> {
    let pattern = pattern.into_pattern().map_err(|err| err.with_op("watch"))?;
    let merged = MergedViews::new(Arc::new(conn), pattern, options);
    Ok(Updates::new(stream::unfold(merged, |mut merged| async move {
        merged.next().await.map(|change| (change, merged))
    })))
}

/// The subtrees with matching nodes. Each item replaces the previous item.
type Roots = BoxStream<'static, Result<Vec<ZkPath>>>;

/// The subtrees with matching nodes, and their views.
pub(crate) struct MergedViews {
    conn: Arc<dyn Conn>,
    options: ViewOptions,
    roots: Roots,
    /// The followed subtrees. Dropping a sender ends the changes of its view.
    views: BTreeMap<ZkPath, (TreeView, oneshot::Sender<()>)>,
    changes: SelectAll<BoxStream<'static, Change>>,
    /// Changes to report first.
    queued: Vec<Change>,
}

impl MergedViews {
    pub(crate) fn new(conn: Arc<dyn Conn>, pattern: Pattern, options: ViewOptions) -> Self {
        MergedViews {
            roots: roots(conn.clone(), pattern.clone()),
            conn,
            options: options.with_pattern(pattern),
            views: BTreeMap::new(),
            changes: SelectAll::new(),
            queued: Vec::new(),
        }
    }

    /// The followed subtrees and their views, which may be ahead of the changes that `next` has returned.
    pub(crate) fn views(&self) -> impl Iterator<Item = (&ZkPath, &TreeView)> {
        self.views.iter().map(|(root, (view, _))| (root, view))
    }

    /// Waits for the next change in any view. Dropping the future loses no change.
    pub(crate) async fn next(&mut self) -> Option<Change> {
        loop {
            if let Some(change) = self.queued.pop() {
                return Some(change);
            }
            tokio::select! {
                biased;
                Some(roots) = self.roots.next() => match roots {
                    Ok(roots) => self.follow(&roots),
                    Err(err) => {
                        let top = ZkPath::root();
                        self.queued.push(Change::State(top, State::Ended(err)));
                    }
                },
                Some(change) = self.changes.next() => return Some(change),
                else => return None,
            }
        }
    }

    /// Follows the subtrees at `roots`, and no others.
    fn follow(&mut self, roots: &[ZkPath]) {
        let queued = &mut self.queued;
        self.views.retain(|root, _| {
            let stays = roots.contains(root);
            if !stays {
                queued.push(Change::Reset(root.clone()));
            }
            stays
        });
        for root in roots {
            if self.views.contains_key(root) {
                continue;
            }
            match TreeView::new(self.conn.clone(), root, self.options.clone()) {
                Ok(view) => {
                    let (stop, stopped) = oneshot::channel();
                    self.changes.push(view.changes().take_until(stopped).boxed());
                    self.views.insert(root.clone(), (view, stop));
                }
                Err(err) => queued.push(Change::State(root.clone(), State::Ended(err))),
            }
        }
    }
}

/// Returns one subtree for each cell, or a single subtree if `conn` has no cells.
fn roots(conn: Arc<dyn Conn>, pattern: Pattern) -> Roots {
    let start = pattern.extend_to_wildcard(ZkPath::root());
    let roots = async move {
        // Only a connection to several cells, with paths below `/zk`, returns `UnknownCell` for `/`.
        let is_above_cells = start.components().count() < 2
            && matches!(conn.exists("/").await, Err(err) if err.kind() == ErrorKind::UnknownCell);
        if !is_above_cells {
            stream::iter([Ok(vec![start])]).boxed()
        } else if pattern.matches_name(0, "zk") {
            cells(conn, pattern)
        } else {
            let err = Error::new("watch", pattern.as_str(), ErrorKind::UnknownCell);
            stream::iter([Err(err.with_detail("expected /zk/<cell>/…"))]).boxed()
        }
    };
    stream::once(roots).flatten().boxed()
}

/// Returns the subtrees of all matching cells, again after each change of the configuration.
fn cells(conn: Arc<dyn Conn>, pattern: Pattern) -> Roots {
    /// When to list the cells again.
    enum NextListing {
        Now,
        AfterChange(Watch),
        Never,
    }
    stream::unfold(NextListing::Now, move |next| {
        let conn = conn.clone();
        let pattern = pattern.clone();
        async move {
            match next {
                NextListing::Now => {}
                NextListing::AfterChange(watch) => drop(watch.await),
                NextListing::Never => return None,
            }
            let top = ZkPath::root().child("zk");
            match conn.children_watch(&top).await {
                Ok((cells, watch)) => {
                    let names = cells.names.iter().filter(|name| pattern.matches_name(1, name));
                    let roots =
                        names.map(|name| pattern.extend_to_wildcard(top.child(name))).collect();
                    Some((Ok(roots), NextListing::AfterChange(watch)))
                }
                Err(err) => Some((Err(err), NextListing::Never)),
            }
        }
    })
    .boxed()
}
