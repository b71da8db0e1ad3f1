//! `ReadServer`: sends the plain reads of a cell to a shared `zk gateway` instead of the cell's ensemble.
//!
//! Any other request, such as a write or a watch, switches the connection to the ensemble. Reads also fall back
//! to the ensemble while the read server is unavailable.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::cells::{CellConfig, Cells};
use crate::conn::zk::ZkConn;
use crate::conn::{Conn, Pending};
use crate::model::{LeaveWatch, Moment, Op, Rebase, Reply, Request, Result};

/// How long reads go to the ensemble after the read server has failed.
const FALLBACK_DURATION: Duration = Duration::from_secs(10);

/// The longest wait for a read from the read server. The rest of the request's time is for the fallback to
/// the ensemble.
const READ_SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that reads through a read server until a request needs a session with the ensemble.
///
/// Each switch between read server and ensemble begins with a sync, so a read never returns older data than
/// an earlier read.
#[doc(alias = "ZkoccConn")]
#[derive(Clone)]
pub(super) struct ReadServer(Arc<ReadRouter>);

struct ReadRouter {
    cell: Arc<dyn Conn>,
    server: ZkConn,
    /// Maps paths on `cell` to paths on `server`.
    to_server: Rebase,
    target: Arc<Mutex<ReadTarget>>,
}

/// Where the reads of a cell go. It outlives connections and reloads, because earlier writes do.
#[derive(Clone, Copy, Default)]
pub(super) enum ReadTarget {
    #[default]
    Server,
    /// To the ensemble from the next request on, because writes may have bypassed the `ReadServer`.
    Bypassed,
    /// To the ensemble of the cell: until the deadline, or without a limit if `None`.
    Cell(Option<Moment>),
}

impl ReadTarget {
    /// Notes that the cell is used without its `ReadServer`.
    pub(super) fn bypass(&mut self) {
        if !matches!(self, ReadTarget::Cell(None)) {
            *self = ReadTarget::Bypassed;
        }
    }
}

impl ReadServer {
    /// Wraps `cell`, the connection for `config`, with the read server at `address`.
    pub(super) fn new(
        cell: Arc<dyn Conn>,
        config: &CellConfig,
        address: &str,
        target: Arc<Mutex<ReadTarget>>,
    ) -> Result<ReadServer> {
        // Credentials that the cell gets encrypted must not reach its read server as plain text.
        let mut options = config.session_options(Some(Duration::ZERO));
        options.label = Some(format!("{}:_zkocc", config.name));
        options.allow_read_only = true;
        options.follows_members = false;
        options.accepts_stale_reads = true;
        let to_server = Rebase::new(config.mount().to().clone(), Cells::path_of(&config.name));
        let server = ZkConn::new(address, options)?;
        Ok(ReadServer(Arc::new(ReadRouter { cell, server, to_server, target })))
    }
}

impl ReadRouter {
    fn through_server(&self, request: Request) -> Pending<Reply> {
        self.to_server.call(request, |request| self.server.call(request))
    }

    /// Sends reads to the ensemble for [`FALLBACK_DURATION`], unless they already go there permanently.
    fn fall_back(&self) {
        let mut target = self.target.lock();
        if matches!(*target, ReadTarget::Server | ReadTarget::Cell(Some(_))) {
            *target = ReadTarget::Cell(Some(Moment::after(FALLBACK_DURATION)));
        }
    }

    /// Returns whether a request goes to the read server, and whether a sync has to come first.
    fn choose_target(&self, is_read: bool) -> (bool, bool) {
        let mut target = self.target.lock();
        match *target {
            ReadTarget::Server if is_read => (true, false),
            ReadTarget::Cell(Some(until)) if is_read && until.is_past() => {
                *target = ReadTarget::Server;
                (true, true)
            }
            ReadTarget::Cell(_) if is_read => (false, false),
            before => {
                *target = ReadTarget::Cell(None);
                (false, matches!(before, ReadTarget::Server | ReadTarget::Bypassed))
            }
        }
    }
}

impl Conn for ReadServer {
    fn call(&self, request: Request) -> Pending<Reply> {
        let is_read = request.session.is_none()
            && matches!(
                request.op,
                Op::Get(LeaveWatch::No)
                    | Op::Children(LeaveWatch::No)
                    | Op::Exists(LeaveWatch::No)
                    | Op::ReadMany(_)
            );
        let (through_server, sync_first) = self.0.choose_target(is_read);
        let top = self.0.to_server.from().clone();
        let sync = |request: &Request| request.subrequest(Op::Sync, top);
        if !through_server {
            let synced = sync_first.then(|| self.0.cell.call(sync(&request)));
            let reply = self.0.cell.call(request);
            let Some(synced) = synced else { return reply };
            return Pending::new(async move {
                // The sync was queued first with the same deadline. So an outage fails the request, too, and
                // only that error is reported.
                let _ = synced.await;
                reply.await
            });
        }
        let timeout = (request.deadline().remaining() / 2).min(READ_SERVER_TIMEOUT);
        let attempt = request.clone().with_timeout(timeout);
        let synced = sync_first.then(|| self.0.through_server(sync(&attempt)));
        let reply = self.0.through_server(attempt);
        let inner = self.0.clone();
        Pending::new(async move {
            let is_fresh = match synced {
                Some(synced) => synced.await.is_ok(),
                None => true,
            };
            match reply.await {
                reply @ Ok(_) if is_fresh => reply,
                Err(err) if is_fresh && !err.is_unavailable() => Err(err),
                _ => {
                    inner.fall_back();
                    let top = inner.to_server.from().clone();
                    inner.cell.call(request.subrequest(Op::Sync, top)).await?;
                    inner.cell.call(request).await
                }
            }
        })
    }

    fn close(&self) -> Pending<()> {
        let server = self.0.server.close();
        let cell = self.0.cell.close();
        Pending::new(async move {
            server.await?;
            cell.await
        })
    }
}

impl fmt::Display for ReadServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, read through {}", self.0.cell, self.0.server)
    }
}

impl fmt::Debug for ReadServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadServer").field("server", &self.0.server).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::options::SessionOptions;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::ZkPath;

    fn through(server: &str, target: ReadTarget) -> ReadServer {
        ReadServer(Arc::new(ReadRouter {
            cell: Arc::new(MemoryConn::new()),
            server: ZkConn::new(server, SessionOptions::default()).unwrap(),
            to_server: Rebase::new(ZkPath::root(), ZkPath::new("/zk/nyc").unwrap()),
            target: Arc::new(Mutex::new(target)),
        }))
    }

    #[tokio::test]
    async fn a_failed_read_does_not_undo_the_switch_to_the_cell() {
        let conn = through("127.0.0.1:1", ReadTarget::Server);
        let read = conn.get("/");
        let _watched = conn.get_watch("/").await.unwrap();
        read.await.unwrap();
        assert!(matches!(*conn.0.target.lock(), ReadTarget::Cell(None)));
    }

    #[tokio::test]
    async fn a_read_server_that_is_still_down_after_the_fallback_fails_no_read() {
        let conn = through("127.0.0.1:1", ReadTarget::Cell(Some(Moment::now())));
        conn.get("/").await.unwrap();
    }
}
