//! `ReadServer`: sends the plain reads of a cell to a shared `zk serve` instead of the cell's quorum.
//!
//! Any other request, such as a write or a watch, switches the connection to the quorum. Reads also fall back
//! to the quorum while the read server is unavailable.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::cells::{CellConfig, Cells};
use crate::conn::options::SessionOptions;
use crate::conn::zk::ZkConn;
use crate::conn::{Conn, Pending, rebase};
use crate::deadline::Deadline;
use crate::error::Error;
use crate::path::Rebase;
use crate::request::{LeaveWatch, Op, Reply, Request};

/// How long a read server that does not answer is left alone.
const PAUSE: Duration = Duration::from_secs(10);

/// How long to wait for a reply of the read server. The rest of the time is for the cell.
const PATIENCE: Duration = Duration::from_secs(2);

/// A connection to a cell that reads through another server, until it needs a session with the cell.
///
/// Each change between the two begins with a sync, so reads never go back.
#[doc(alias = "ZkoccConn")]
#[derive(Clone)]
pub(super) struct ReadServer(Arc<Inner>);

struct Inner {
    cell: Arc<dyn Conn>,
    server: ZkConn,
    /// From the paths of `cell` to those of `server`.
    spelling: Rebase,
    way: Mutex<Way>,
}

/// Where reads go.
#[derive(Clone, Copy)]
enum Way {
    Server,
    /// To the quorum of the cell: until the deadline, or without a limit if `None`.
    Cell(Option<Deadline>),
}

impl ReadServer {
    /// Reads `config` through the server at `address`.
    pub(super) fn new(
        cell: Arc<dyn Conn>,
        config: &CellConfig,
        address: &str,
    ) -> Result<ReadServer, Error> {
        let mut options = SessionOptions::default().with_give_up_after(Duration::ZERO);
        // Credentials that the cell gets encrypted must not reach its read server as plain text.
        (options.auth, options.tls) = (config.auth.clone(), config.tls.clone());
        options.label = Some(format!("{}:_zkocc", config.name));
        let spelling = Rebase::new(config.mount().to().clone(), Cells::path_of(&config.name));
        let (server, way) = (ZkConn::new(address, options)?, Mutex::new(Way::Server));
        Ok(ReadServer(Arc::new(Inner { cell, server, spelling, way })))
    }
}

impl Inner {
    fn through_server(&self, request: Request) -> Pending<Reply> {
        rebase::call(&self.spelling, request, |request| self.server.call(request))
    }

    /// Sends reads to the cell for a while, unless they go there for good already.
    fn pause(&self) {
        let mut way = self.way.lock().unwrap_or_else(PoisonError::into_inner);
        if !matches!(*way, Way::Cell(None)) {
            *way = Way::Cell(Some(Deadline::after(PAUSE)));
        }
    }

    /// Returns whether a request goes to the read server, and whether a sync has to come first.
    fn decide(&self, is_read: bool) -> (bool, bool) {
        let mut way = self.way.lock().unwrap_or_else(PoisonError::into_inner);
        match *way {
            Way::Server if is_read => (true, false),
            Way::Cell(Some(until)) if is_read && until.is_past() => {
                *way = Way::Server;
                (true, true)
            }
            Way::Cell(_) if is_read => (false, false),
            before => {
                *way = Way::Cell(None);
                (false, matches!(before, Way::Server))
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
        let (through_server, sync_first) = self.0.decide(is_read);
        let top = self.0.spelling.from().clone();
        let sync = |request: &Request| request.subrequest(Op::Sync, top);
        if !through_server {
            let synced = sync_first.then(|| self.0.cell.call(sync(&request)));
            let reply = self.0.cell.call(request);
            let Some(synced) = synced else { return reply };
            return Pending::new(async move {
                // It was queued first. If it fails, so does the request.
                let _ = synced.await;
                reply.await
            });
        }
        let synced = sync_first.then(|| self.0.through_server(sync(&request)));
        let patience = (request.deadline.remaining() / 2).min(PATIENCE);
        let reply = self.0.through_server(request.clone().with_timeout(patience));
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
                    inner.pause();
                    let top = inner.spelling.from().clone();
                    inner.cell.call(request.subrequest(Op::Sync, top)).await?;
                    inner.cell.call(request).await
                }
            }
        })
    }

    fn close(&self) -> Pending<()> {
        let (server, cell) = (self.0.server.close(), self.0.cell.close());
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

/// The connection through which `cell` is read: that of its read server, if it has one.
pub(in crate::conn) fn reads(
    cell: Arc<dyn Conn>,
    config: &CellConfig,
    server: Option<&str>,
) -> Result<Arc<dyn Conn>, Error> {
    match server {
        None => Ok(cell),
        Some(address) => Ok(Arc::new(ReadServer::new(cell, config, address)?)),
    }
}

#[cfg(test)]
mod tests;
