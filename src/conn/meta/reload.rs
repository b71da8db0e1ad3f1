//! Reloads the cell configuration of a running `MetaConn`, on request or when its file changes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tracing::{info, warn};
use zkcells_os::process::start_thread;

use super::{MetaConn, Router};
use crate::cells::Cells;
use crate::model::panics::contain;
use crate::model::{Error, ErrorKind, Result};

/// The log target of this module.
const TARGET: &str = "zkcells::conn::meta";

/// The shortest time between two checks of the files.
const MIN_PERIOD: Duration = Duration::from_millis(1);

impl MetaConn {
    /// Reads the configuration again from its source and applies it. Blocks while files are read.
    ///
    /// Unchanged cells keep their sessions. If only the address of a cell has changed, the same ensemble is assumed:
    /// the session moves there with its ephemeral nodes and watches.
    /// Connections to removed cells, and to cells with other changes, are closed once their pending requests have
    /// completed; their locks are reported as lost. Watches on the children of `/zk` fire if the list of cells has
    /// changed.
    ///
    /// If the local cell has changed, watches below `/zk/local` report `SessionEnded`, so views and caches move to the
    /// new cell. The old cell keeps its session, unless ephemeral nodes or leases were taken through `/zk/local`. In
    /// that case the session is closed, because their holders could no longer release them.
    ///
    /// If a reload points a cell name to another cell, root or connection during a
    /// [`retry_change`](crate::ConnExt::retry_change) or an update of a counter, typed node or register, the write is
    /// not sent. The call fails with `SessionExpired`, or with `OutcomeUnknown` if it had lost a reply.
    /// [`remove_all`](crate::tree::remove_all) stops, too.
    ///
    /// Your own `get` followed by a `set` has no such protection: after a reload between them, the `set` can reach
    /// another node that happens to have the same version. Use `retry_change` instead.
    ///
    /// # Errors
    ///
    /// The errors of [`Cells::reload`]. The old configuration stays, and [`reload_error`](Self::reload_error) returns
    /// the error until a reload succeeds.
    pub fn reload(&self) -> Result<()> {
        // A slow read must not undo what another thread has applied meanwhile.
        let (read, last_error) = loop {
            let before = self.cells();
            let read = before.reload();
            let last_error = self.reload_error();
            if self.0.cache.finish_reload(&before, read.clone()) {
                break (read, last_error);
            }
        };
        match &read {
            Ok(cells) => log_reload(cells),
            Err(err)
                if last_error.as_ref().is_some_and(|last| last.to_string() == err.to_string()) => {}
            Err(err) => {
                contain(|| {
                    warn!(target: TARGET, error = err.to_string(), "reload failed; the old configuration stays");
                });
            }
        }
        read.map(drop)
    }

    /// Applies another configuration, as [`reload`](Self::reload) does.
    ///
    /// # Errors
    ///
    /// `Config` if a cell that is usable now has an [unreadable secret or TLS file](crate::cells#unreadable-secrets) in
    /// `cells`. The old configuration stays.
    pub fn replace(&self, cells: Cells) -> Result<()> {
        let is_other = !self.cells().is_clone_of(&cells);
        self.0.cache.replace(cells.clone())?;
        if is_other {
            log_reload(&cells);
        }
        Ok(())
    }

    /// The error of the last reload; `None` if it succeeded.
    pub fn reload_error(&self) -> Option<Error> {
        self.0.cache.reload_error()
    }

    /// Reloads the configuration whenever its file changes, until this tree is dropped or closed.
    ///
    /// The file is checked every `period`. Replace it by renaming another file, so that it
    /// is never read half-written. An invalid file changes nothing; it is logged once, and
    /// [`reload_error`](Self::reload_error) returns the error. A failed reload is retried every `period`.
    ///
    /// It also picks up changes that were made before this call, and a default file that is created later. An
    /// [unreadable secret](crate::cells#unreadable-secrets) is retried every `period`, so its cell recovers by itself.
    ///
    /// # Errors
    ///
    /// `Config` if the configuration did not come from a file, `NotSent` if this process cannot
    /// start a thread.
    pub fn reload_when_changed(&self, period: Duration) -> Result<()> {
        if self.cells().file().is_none() {
            return Err(Error::new("reload", "", ErrorKind::Config)
                .with_detail("the configuration came from no file; call replace instead"));
        }
        let tree = Arc::downgrade(&self.0);
        // File systems can hang, so this shares no thread with sessions.
        match start_thread("zkcells-reload", move || poll_files(&tree, period)) {
            Ok(()) => Ok(()),
            Err(err) => {
                Err(Error::new("reload", "", ErrorKind::NotSent).with_detail(err.to_string()))
            }
        }
    }
}

fn log_reload(cells: &Cells) {
    contain(|| info!(target: TARGET, cells = cells.listed().len(), "configuration reloaded"));
}

/// Reloads `tree` whenever its configuration is out of date, until the tree is dropped or closed.
fn poll_files(tree: &Weak<Router>, period: Duration) {
    loop {
        std::thread::sleep(period.max(MIN_PERIOD));
        let open = tree.upgrade().filter(|router| !router.cache.is_closed());
        let Some(tree) = open.map(MetaConn) else { return };
        if tree.reload_error().is_some() || tree.cells().is_outdated() {
            // The error is kept for `reload_error`.
            let _ = tree.reload();
        }
    }
}
