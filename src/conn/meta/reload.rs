//! Reloads the cell configuration of a running `MetaConn`, on request or when its file changes.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{info, warn};
use zkcells_os::files::Stamp;

use super::{MetaConn, Router};
use crate::cells::Cells;
use crate::model::{Error, ErrorKind, Result};
use crate::runtime::background::SESSION_IO;

/// The log target of this module.
const TARGET: &str = "zkcells::conn::meta";

/// The state of reloading.
#[derive(Default)]
pub(super) struct Reload {
    state: Mutex<ReloadState>,
}

#[derive(Default)]
struct ReloadState {
    last_error: Option<Error>,
    stopped: bool,
}

impl Reload {
    /// Stores `err`, and logs it unless the last reload failed in the same way.
    fn record_failure(&self, err: &Error) {
        let text = err.to_string();
        let before = self.state.lock().last_error.replace(err.clone());
        if before.is_none_or(|before| before.to_string() != text) {
            warn!(target: TARGET, error = text, "reload failed; the old configuration stays");
        }
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
    }
}

impl MetaConn {
    /// Reads the configuration again from its source and applies it. Blocks while files are read.
    ///
    /// Unchanged cells keep their sessions. If only the address of a cell has changed, the same ensemble is assumed:
    /// the session moves there with its ephemeral nodes and watches.
    /// Connections to removed cells, and to cells with other changes, are closed once their pending requests have
    /// completed; their locks are reported as lost. Watches on the children of `/zk` fire if the list of cells has
    /// changed.
    ///
    /// # Errors
    ///
    /// `Config`. The old configuration stays, and [`reload_error`](Self::reload_error) returns the
    /// error until a reload succeeds.
    pub fn reload(&self) -> Result<()> {
        match self.cells().reload() {
            Ok(cells) => {
                self.replace(cells);
                Ok(())
            }
            Err(err) => {
                self.0.reload.record_failure(&err);
                Err(err)
            }
        }
    }

    /// Applies another configuration, as [`reload`](Self::reload) does.
    pub fn replace(&self, cells: Cells) {
        let before = self.cells().listed();
        let after = cells.listed();
        let has_list_changed = before != after;
        self.0.cache.replace(cells);
        self.0.reload.state.lock().last_error = None;
        info!(target: TARGET, cells = after.len(), "configuration reloaded");
        if has_list_changed {
            self.0.cell_list.changed();
        }
    }

    /// The error of the last reload; `None` if it succeeded.
    pub fn reload_error(&self) -> Option<Error> {
        self.0.reload.state.lock().last_error.clone()
    }

    /// Reloads the configuration whenever its file changes, until this tree is dropped or closed.
    ///
    /// The file is checked every `period`. Replace it by renaming another file, so that it
    /// is never read half-written. An invalid file changes nothing; it is logged once, and
    /// [`reload_error`](Self::reload_error) returns the error.
    ///
    /// # Errors
    ///
    /// `Config` if the configuration did not come from a file, `NotSent` if this process cannot
    /// start a thread.
    pub fn reload_when_changed(&self, period: Duration) -> Result<()> {
        let files = self.cells().files().to_vec();
        if files.is_empty() {
            return Err(Error::new("reload", "", ErrorKind::Config)
                .with_detail("the configuration came from no file; call replace instead"));
        }
        let tree = Arc::downgrade(&self.0);
        let seen = stamps(&files);
        SESSION_IO
            .spawn(async move { poll_files(&tree, &files, seen, period).await })
            .map_err(|why| Error::new("reload", "", ErrorKind::NotSent).with_detail(why))
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    files.iter().map(|file| Stamp::of(file)).collect()
}

/// Reloads `tree` whenever one of `files` changes, until the tree is dropped or closed.
async fn poll_files(
    tree: &Weak<Router>,
    files: &[PathBuf],
    mut seen: Vec<Option<Stamp>>,
    period: Duration,
) {
    loop {
        tokio::time::sleep(period).await;
        let files = files.to_vec();
        let tree = tree.clone();
        // Blocking here would stop all sessions of the process, and file systems can hang.
        let polled = tokio::task::spawn_blocking(move || {
            let now = stamps(&files);
            let tree =
                tree.upgrade().map(MetaConn).filter(|tree| !tree.0.reload.state.lock().stopped)?;
            if now != seen {
                // The error is kept for `reload_error`.
                let _ = tree.reload();
            }
            Some(now)
        });
        match polled.await {
            Ok(Some(now)) => seen = now,
            _ => return,
        }
    }
}
