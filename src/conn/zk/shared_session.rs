//! One session for several cells on the same servers.
//!
//! Servers limit the connections per address, so cells share a session if their servers and options
//! are equal. Each cell has a *region*: its root node on the servers. Regions of one session never
//! overlap. So closing a cell ends everything in its region, as the end of its own session would:
//! watches, leases and ephemeral nodes. The session itself ends with the last cell.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::ZkConn;
use crate::conn::options::SessionOptions;
use crate::conn::{CLOSE_TIMEOUT, Conn, Pending, Responder};
use crate::model::origin::Origin;
use crate::model::{Error, ErrorKind, Hosts, Op, Reply, Request, Result, Version, ZkPath};
use crate::runtime::background::{self, SESSION_IO};
use crate::runtime::join::join_all;

/// How long to try to delete the ephemeral nodes of a closed cell. No session outlives a longer
/// outage.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The shared sessions of a [`ConnCache`](crate::ConnCache).
#[derive(Debug, Default)]
pub(crate) struct SharedSessions(Mutex<Vec<Weak<SharedSession>>>);

/// A session and the cells that use it.
#[derive(Debug)]
struct SharedSession {
    conn: ZkConn,
    options: SessionOptions,
    regions: Mutex<Regions>,
}

/// The root nodes of the cells that use one session.
#[derive(Debug, Default)]
struct Regions {
    /// Regions of open cells, and of closed cells that are not cleared yet.
    taken: Vec<ZkPath>,
    /// The number of open cells.
    open: usize,
}

/// One cell's membership in a shared session. Dropping it closes the cell in the background.
#[derive(Debug)]
pub(super) struct CellMembership {
    shared: Arc<SharedSession>,
    region: ZkPath,
    cell: Arc<str>,
    /// Whether the cell rejects calls.
    closed: AtomicBool,
    /// Becomes `true` when the session has ended for this cell.
    ended: Arc<watch::Sender<bool>>,
}

impl SharedSessions {
    /// Returns a connection for the cell with root `top`, relative to the chroot of `hosts`.
    ///
    /// It uses an existing session with the same servers and options, if there is one.
    ///
    /// # Errors
    ///
    /// `NotSent` if this process cannot start a thread.
    pub(crate) fn conn(
        &self,
        hosts: &Hosts,
        top: &ZkPath,
        options: SessionOptions,
    ) -> Result<ZkConn> {
        let region = hosts.on_servers(top);
        let mut sessions = self.0.lock();
        sessions.retain(|shared| shared.strong_count() > 0);
        let mut found = sessions.iter().filter_map(Weak::upgrade);
        let found =
            found.find(|shared| shared.can_serve(hosts, &options) && shared.add_region(&region));
        let shared = match found {
            Some(shared) => shared,
            None => {
                let conn = ZkConn::from_hosts(hosts.without_chroot(), options.clone())?;
                let regions = Mutex::new(Regions { taken: vec![region.clone()], open: 1 });
                let shared = Arc::new(SharedSession { conn, options: options.clone(), regions });
                sessions.push(Arc::downgrade(&shared));
                shared
            }
        };
        let cell = options.label.clone().unwrap_or_else(|| hosts.to_string());
        let member = CellMembership {
            shared: shared.clone(),
            region,
            cell: cell.into(),
            closed: AtomicBool::new(false),
            ended: Arc::new(watch::Sender::new(false)),
        };
        Ok(shared.conn.for_member(member, hosts, &options))
    }
}

impl SharedSession {
    fn can_serve(&self, hosts: &Hosts, options: &SessionOptions) -> bool {
        self.conn.servers().has_servers_of(hosts) && self.options.opens_same_session(options)
    }

    /// Adds the region of another cell. Returns `false` if it overlaps a taken region, or the session is
    /// ending.
    fn add_region(&self, region: &ZkPath) -> bool {
        let mut regions = self.regions.lock();
        let overlaps = |taken: &ZkPath| taken.is_in(region) || region.is_in(taken);
        if regions.open == 0 || regions.taken.iter().any(overlaps) {
            return false;
        }
        regions.taken.push(region.clone());
        regions.open += 1;
        true
    }

    /// Sends `deletes`, which is an error on servers without `getEphemerals`.
    async fn delete_listed(&self, deletes: Result<Vec<Request>>) -> Result<()> {
        let deleted = join_all(deletes?.into_iter().map(|delete| self.conn.call(delete))).await;
        let mut errors = deleted.into_iter().filter_map(Result::err);
        errors.find(|err| err.kind() != ErrorKind::NoNode).map_or(Ok(()), Err)
    }
}

impl CellMembership {
    pub(super) fn cell(&self) -> &str {
        &self.cell
    }

    /// Rejects calls after the cell was closed.
    pub(super) fn check(&self, request: &Request) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Err(request.error(ErrorKind::Closed));
        }
        Ok(())
    }

    /// Gives sessions and leases in `result` the name of this cell, and ends them when it is
    /// closed.
    pub(super) fn bind_to_cell(&self, result: Pending<Reply>) -> Pending<Reply> {
        let cell = self.cell.clone();
        let ended = self.ended.subscribe();
        result.and_then(move |reply| {
            Ok(match reply {
                Reply::Session(session) => Reply::Session(session.for_cell(cell, ended)),
                Reply::Lease(lease) => Reply::Lease(lease.for_cell(cell, ended)),
                other => other,
            })
        })
    }

    /// Closes this cell, and the session if no other cell uses it. The caller has already `waited` that long.
    pub(super) fn close(&self, waited: Duration) -> Pending<()> {
        let was_closed = self.closed.swap(true, Ordering::AcqRel);
        let others = {
            let mut regions = self.shared.regions.lock();
            regions.open -= usize::from(!was_closed);
            regions.open
        };
        if others == 0 {
            return self.shared.conn.close_session(waited);
        }
        if was_closed {
            return Pending::ready(Ok(()));
        }
        let timed_out = || Error::new("close", "", ErrorKind::Timeout);
        let (responder, cleared) = Pending::channel(timed_out);
        self.clear(responder);
        Pending::new(async move {
            tokio::select! {
                cleared = cleared => cleared,
                // The cell is down. The ephemeral nodes are deleted when it recovers.
                () = background::sleep(CLOSE_TIMEOUT.saturating_sub(waited)) => Ok(()),
            }
        })
    }

    /// Ends the watches and leases of this cell, deletes its ephemeral nodes, and then frees its region.
    fn clear(&self, responder: Responder<()>) {
        let listing = list_deletes(&self.shared.conn, &self.region);
        let shared = self.shared.clone();
        let region = self.region.clone();
        let ended = self.ended.clone();
        let clearing = async move {
            let deletes = listing.await;
            shared.conn.queue.end_region(region.clone());
            ended.send_replace(true);
            if let Err(err) = shared.delete_listed(deletes).await {
                shared.conn.queue.report_uncleared(region.clone(), err);
            }
            shared.regions.lock().taken.retain(|taken| *taken != region);
            responder.send(Ok(()));
        };
        // Cannot fail: the session has started that thread.
        let _ = SESSION_IO.spawn(clearing);
    }
}

impl Drop for CellMembership {
    fn drop(&mut self) {
        if !self.closed.load(Ordering::Acquire) {
            drop(self.close(Duration::ZERO));
        }
    }
}

/// Returns the requests that delete the session's ephemeral nodes in `region`.
fn list_deletes(conn: &dyn Conn, region: &ZkPath) -> Pending<Vec<Request>> {
    // `is_release` orders these requests after the earlier calls of all tasks, so the list has the nodes that those
    // calls create. Both are queued before this function returns.
    let ask =
        |op| conn.call(cleanup_request(op, region.clone()).with(|new| new.order.is_release = true));
    let session = ask(Op::Session);
    let paths = ask(Op::Ephemerals);
    Pending::new(async move {
        let (Reply::Session(session), Reply::Paths(paths)) = (session.await?, paths.await?) else {
            return Err(ErrorKind::Unexpected.into());
        };
        // In a later session, a node of the same name belongs to another client.
        let delete = |path| Request {
            session: Some(session.id()),
            ..cleanup_request(Op::Delete { version: Version::Any }, path)
        };
        Ok(paths.into_iter().map(delete).collect())
    })
}

fn cleanup_request(op: Op, path: ZkPath) -> Request {
    // It outlasts the wait of `close` by far.
    let request = Request { origin: Origin::Background, ..Request::new(op, path) };
    request.with_timeout(CLEANUP_TIMEOUT).reorderable()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::Mode;

    #[tokio::test]
    async fn a_closed_cell_deletes_no_node_of_its_successor() {
        for has_expired in [false, true] {
            let conn = MemoryConn::new();
            let other = conn.ensemble().connect();
            conn.create("/leader", "", Mode::Ephemeral).await.unwrap();
            let delete = list_deletes(&conn, &ZkPath::root()).await.unwrap().remove(0);
            if has_expired {
                conn.ensemble().expire(conn.session("/").await.unwrap().id());
                other.create("/leader", "", Mode::Ephemeral).await.unwrap();
            }
            assert_eq!(conn.call(delete).await.is_err(), has_expired);
            assert_eq!(other.exists("/leader").await.unwrap().is_some(), has_expired);
        }
    }
}
