//! Creates and removes the directory `locks` of a lock in `Layout::VitessTopo`.
//!
//! Vitess lists its keyspaces and shards by their directories, so each of its deletes also removes the ancestors that
//! have become empty. If it deletes a shard that still has contenders, the last contender must finish that.

use super::directory;
use super::topo_paths::removable_ancestors;
use crate::conn::root::shows_node;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Error, ErrorKind, LeaveWatch, Mode, Op, Reply, Request, Result, Version, ZkPath, if_exists,
};
use crate::runtime::background::Detached;

/// The mode of `locks`. The servers delete a container even if its last contender has crashed.
const MODE: Mode = Mode::Container;

/// Creates `dir`, but not its parent, because that would add a keyspace or a shard to Vitess's listings.
pub(super) async fn make(conn: &dyn Conn, dir: &ZkPath, acl: &[Acl]) -> Result<()> {
    directory::make_in_parent(conn, dir, acl, MODE, "check the keyspace and the shard").await
}

/// Creates the directory `dir` of a named lock, and its missing ancestors below the `root` of the topology.
pub(super) async fn make_named(
    conn: &dyn Conn,
    root: &ZkPath,
    dir: &ZkPath,
    acl: &[Acl],
) -> Result<()> {
    // Below a mistyped root, the lock would not exclude Vitess. Only the global topology has `cells`.
    let cells = root.child("cells");
    if !shows_node(read_stat(conn, &cells).await)? {
        let why = format!("{cells} does not exist; check the root of Vitess's global topology");
        return Err(Error::new("create", dir, ErrorKind::NoNode).with_detail(why));
    }
    directory::make(conn, dir, "", acl, MODE).await
}

/// Deletes the directory of a lock, and then its [`removable_ancestors`], as far as they are empty and have no data.
///
/// If it is dropped before it has finished, it continues in the background.
#[derive(Debug)]
pub(super) struct TopoRemoval {
    conn: ScopedConn,
    /// `None` once the removal has started.
    dir: Option<ZkPath>,
}

impl TopoRemoval {
    /// Prepares the removal of `dir`, which must have been seen without data.
    pub(super) fn new(conn: &ScopedConn, dir: &ZkPath) -> Self {
        TopoRemoval { conn: ScopedConn::for_cleanup(conn.clone()), dir: Some(dir.clone()) }
    }

    pub(super) async fn finish(mut self) {
        if let Some(removal) = self.start() {
            // If a node stays, the next contender to leave deletes it.
            let _ = removal.await;
        }
    }

    /// Queues the first delete before it returns, so that it precedes a `close` of the connection.
    fn start(&mut self) -> Option<Detached<Result<()>>> {
        let dir = self.dir.take()?;
        let deleted = self.conn.delete(&dir, Version::Exact(0)).start();
        let conn = self.conn.clone();
        Some(Detached::new(async move {
            if_exists(deleted.await)?;
            remove_ancestors(&conn, &dir).await
        }))
    }
}

impl Drop for TopoRemoval {
    fn drop(&mut self) {
        drop(self.start());
    }
}

async fn remove_ancestors(conn: &ScopedConn, dir: &ZkPath) -> Result<()> {
    for ancestor in removable_ancestors(dir) {
        let version = match read_stat(conn, &ancestor).await? {
            Reply::Exists(Some(stat), _) if stat.num_children == 0 && stat.data_length == 0 => {
                Version::Exact(stat.version)
            }
            _ => break,
        };
        conn.delete(&ancestor, version).await?;
    }
    Ok(())
}

/// Sends an `exists` that no cache may serve.
fn read_stat(conn: &dyn Conn, path: &ZkPath) -> Pending<Reply> {
    conn.call(Request::new(Op::Exists(LeaveWatch::No), path.clone()).for_decision())
}
