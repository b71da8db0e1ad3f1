//! The task of a `WildcardView`: keeps one `TreeView` for each matching cell, or just one on a single ensemble.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::sync::watch;

use super::changes::State;
use super::options::ViewOptions;
use super::tree_view::TreeView;
use super::updater::{RETRY_BACKOFF, is_final};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::origin::Origin;
use crate::model::{CellName, Error, ErrorKind, Failed, Rebase, Result, Watch, ZkPath};
use crate::runtime::background::sleep;
use crate::tree::topology::CellList;
use crate::wildcard::Pattern;

/// The views of all matching cells.
#[derive(Clone, Default)]
pub(super) struct CellViews {
    /// By the root of their subtree. `None` until the cells are listed.
    pub(super) views: Option<BTreeMap<ZkPath, TreeView>>,
    /// Maps `local` to the name of that cell, if the pattern has both. Its only view is under that name.
    pub(super) local_alias: Option<Rebase>,
    /// Why the cells have not been listed yet, or are no longer listed.
    pub(super) failed: Option<Failed>,
    /// Whether the task has exited, so that no cell will be added or removed.
    pub(super) is_final: bool,
}

impl CellViews {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&ZkPath, &TreeView)> {
        self.views.iter().flatten()
    }

    /// Notes that the task has exited because of `error`.
    pub(super) fn end(&mut self, error: Error) {
        self.failed = Some(Failed { prefix: ZkPath::root(), error });
        self.is_final = true;
    }
}

/// Keeps one view in `sender` for each subtree with matching nodes.
pub(super) async fn follow_cells(
    conn: Arc<dyn Conn>,
    pattern: Pattern,
    options: ViewOptions,
    sender: watch::Sender<CellViews>,
) {
    let task = CellsTask {
        failing_fast: Arc::new(ScopedConn::new(conn.clone()).failing_fast()),
        conn,
        start: pattern.extend_to_wildcard(ZkPath::root()),
        options: options.with_pattern(pattern.clone()),
        pattern,
        sender,
    };
    let mut backoff = RETRY_BACKOFF;
    // A caller is probably waiting for the first attempt.
    let mut updated = Origin::Direct.scope(task.update()).await;
    loop {
        match updated {
            Ok(ControlFlow::Break(())) => return,
            Ok(ControlFlow::Continue(list_changed)) => {
                backoff.reset();
                drop(list_changed.await);
            }
            Err(err) if is_final(err.kind()) => return task.sender.send_modify(|it| it.end(err)),
            Err(err) => {
                task.report_outage(err);
                sleep(backoff.next_delay()).await;
            }
        }
        updated = task.update().await;
    }
}

struct CellsTask {
    conn: Arc<dyn Conn>,
    /// The connection for a pattern that spans cells. As in a search, one cell must not delay the others for long.
    failing_fast: Arc<dyn Conn>,
    pattern: Pattern,
    /// The part of the pattern before its first wildcard.
    start: ZkPath,
    options: ViewOptions,
    sender: watch::Sender<CellViews>,
}

impl CellsTask {
    /// Starts the missing views, and drops those of removed cells.
    ///
    /// If there are cells, it returns the watch on their list, which also fires if another cell becomes the local one.
    async fn update(&self) -> Result<ControlFlow<(), Watch>> {
        let Some(top) = self.find_cells().await?.path.filter(|top| top.is_in(&self.start)) else {
            self.follow_one_subtree();
            return Ok(ControlFlow::Break(()));
        };
        if !self.pattern.matches_below(&top) {
            let err = Error::new("watch", self.pattern.as_str(), ErrorKind::UnknownCell);
            let top = top.as_str().trim_end_matches('/');
            return Err(err.with_detail(format!("expected {top}/<cell>/…")));
        }
        let (listed, list_changed) = self.failing_fast.children_watch(&top).await?;
        let mut names = self.pattern.cells_at(top.components().count(), listed.names);
        // The local cell is read after the watch is set, so that no reload is missed.
        let list = self.find_cells().await?;
        let mut local_alias = None;
        if let Some(cell) = self.pattern.repeated_cell(&list) {
            let local = CellName::local();
            names.retain(|name| name != local.as_str());
            local_alias = Some(Rebase::new(top.child(local.as_str()), top.child(cell.as_str())));
        }
        let roots = names.iter().map(|name| self.pattern.extend_to_wildcard(top.child(name)));
        self.sender.send_modify(|cells| {
            let mut old = cells.views.take().unwrap_or_default();
            let views = roots.map(|root| (root.clone(), self.view_of(root, &mut old))).collect();
            *cells = CellViews { views: Some(views), local_alias, ..CellViews::default() };
        });
        Ok(ControlFlow::Continue(list_changed))
    }

    /// Returns the list of cells, unless the pattern starts below any such list.
    async fn find_cells(&self) -> Result<CellList> {
        // The list is at `/zk`, or at `/` in a mount of `/zk`.
        if self.start.components().count() > 1 {
            return Ok(CellList::default());
        }
        let conn = if self.pattern.spans_cells() { &self.failing_fast } else { &self.conn };
        CellList::find(&**conn).await.map_err(|err| err.with_op("watch").at(&self.start))
    }

    /// Starts the only view, for a pattern within one cell or ensemble.
    fn follow_one_subtree(&self) {
        let view = TreeView::at(self.conn.clone(), self.start.clone(), self.options.clone());
        let views = Some(BTreeMap::from([(self.start.clone(), view)]));
        self.sender.send_replace(CellViews { views, is_final: true, ..CellViews::default() });
    }

    /// Takes the view of the cell's subtree `root` from `old`, or starts a new one.
    fn view_of(&self, root: ZkPath, old: &mut BTreeMap<ZkPath, TreeView>) -> TreeView {
        // The view of an unknown cell has ended, but that cell may have been added now.
        let running = old.remove(&root).filter(|view| !matches!(view.state(), State::Ended(_)));
        running
            .unwrap_or_else(|| TreeView::at(self.failing_fast.clone(), root, self.options.clone()))
    }

    /// Publishes why the cells cannot be listed. Once there are views, they report the outage of their connection.
    fn report_outage(&self, error: Error) {
        self.sender.send_if_modified(|cells| {
            let is_known = cells.failed.as_ref().is_some_and(|it| it.error.kind() == error.kind());
            let is_news = cells.views.is_none() && !is_known;
            if is_news {
                cells.failed = Some(Failed { prefix: self.start.clone(), error });
            }
            is_news
        });
    }
}
