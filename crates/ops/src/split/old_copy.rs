//! What is left at the old ensemble: the state of a split, and the subtree that nobody uses any more.

use std::sync::Arc;
use std::time::Duration;

use zkcells::tree::{self, ScanOptions};
use zkcells::unstable::split::{SplitPaths, State, read_state};
use zkcells::unstable::{dialer, if_exists};
use zkcells::{CellConfig, Conn, ConnExt as _, ErrorKind, Version, ZkPath};

use super::protocol::Question;
use super::{SplitError, at_servers, paths_of};
use crate::model::text::printable;

/// The state of a cell at one ensemble.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SplitStatus {
    /// `None` if the ensemble serves the cell.
    pub state: Option<State>,
    /// The running `zk split`, if there is one.
    pub mover: Option<Question>,
    /// Whether the ensemble has the cell's subtree.
    pub has_subtree: bool,
}

/// The ensemble that a cell is on, or has left.
#[derive(Debug)]
pub struct OldEnsemble {
    config: CellConfig,
    paths: SplitPaths,
    conn: Arc<dyn Conn>,
}

/// The subtree of a cell that has moved.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OldCopy {
    /// Its root on the old servers.
    pub subtree: ZkPath,
    /// The number of its nodes that could be read.
    pub nodes: usize,
    /// The nodes that were created or changed after the commit, which the new servers lack.
    pub changed: Vec<ZkPath>,
    /// The zxid of the last create or set.
    pub last_write: i64,
}

impl OldEnsemble {
    /// Connects to the ensemble in `config`, without following a forwarding address.
    ///
    /// # Errors
    ///
    /// `Invalid` if the cell is no subtree of one ensemble, or has no `may_move_to`.
    pub fn new(config: CellConfig) -> Result<OldEnsemble, SplitError> {
        let paths = paths_of(&config)?;
        let (conn, _) = dialer::whole_ensemble(&config, Some(Duration::ZERO))?;
        Ok(OldEnsemble { config, paths, conn })
    }

    /// Returns the connection, which the caller should close.
    pub fn conn(&self) -> Arc<dyn Conn> {
        self.conn.clone()
    }

    /// Reads the state of the cell.
    ///
    /// # Errors
    ///
    /// `Failed` for the errors of reads.
    pub async fn status(&self) -> Result<SplitStatus, SplitError> {
        let state = read_state(&*self.conn, &self.paths).await?;
        let plan = if_exists(self.conn.get(&self.paths.plan).await)?;
        let mover = plan.and_then(|node| serde_json::from_slice::<Question>(&node.data).ok());
        let mover = mover.map(|it| Question { to: printable(&it.to), by: printable(&it.by), ..it });
        let has_subtree = match self.conn.exists(&self.paths.subtree).await {
            Err(err) if err.kind() == ErrorKind::NoAuth => true,
            found => found?.is_some(),
        };
        Ok(SplitStatus { state, mover, has_subtree })
    }

    /// Lets the servers `to` serve the copy `copy`, whose commit the caller has read. Gateways do the same.
    ///
    /// # Errors
    ///
    /// `Refused` if those servers lack the cell. `Failed` for the errors of requests.
    pub async fn open_new_servers(&self, to: &str, copy: &str) -> Result<(), SplitError> {
        let new = OldEnsemble::new(at_servers(&self.config, to)?)?;
        let opening = async {
            let status = new.status().await?;
            // A copy has this node as it was here. Servers that have lost their data may have a new subtree.
            let identity = async |conn: &dyn Conn| {
                let stat = conn.exists(&self.paths.directory).await?;
                Ok::<_, SplitError>(stat.map(|stat| (stat.czxid, stat.ctime)))
            };
            let is_copy = identity(&*new.conn).await? == identity(&*self.conn).await?;
            match status.state {
                Some(State::Arriving { copy: there }) if there == copy => {
                    if_exists(new.conn.delete(&self.paths.state, Version::Any).await)?;
                    Ok(())
                }
                // A real copy was taken before the commit, so it cannot have this node.
                Some(State::Moved { copy: there, .. }) if there == copy => {
                    Err(SplitError::Refused(format!(
                        "{to} and {} lead to the same servers, so the cell has not moved",
                        self.config.address
                    )))
                }
                // It may have moved on.
                Some(State::Moved { .. }) if is_copy => Ok(()),
                Some(State::Arriving { .. }) => {
                    Err(SplitError::Refused(format!("{to} has another copy of the cell")))
                }
                _ if is_copy && status.has_subtree => Ok(()),
                _ => Err(SplitError::Refused(format!(
                    "{to} does not have the copy that was moved there; it has lost its data"
                ))),
            }
        };
        let opened = opening.await;
        // Otherwise the session expires.
        let _ = new.conn.close().await;
        opened
    }

    /// Reads the subtree of a cell that has moved, and checks that the new servers have the cell.
    ///
    /// Returns `None` if the subtree was deleted. `progress` gets the number of nodes that were read.
    ///
    /// # Errors
    ///
    /// `Refused` unless the cell has moved. `Failed` for the errors of reads.
    pub async fn old_copy(
        &self,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<Option<OldCopy>, SplitError> {
        let status = self.status().await?;
        let Some(State::Moved { to, copy }) = &status.state else {
            return Err(SplitError::Refused(format!(
                "the cell has not moved away from {}; after a move, --from must name its old servers",
                self.config.address
            )));
        };
        if !status.has_subtree {
            return Ok(None);
        }
        // Anyone may have written that address.
        zkcells::unstable::split::forwarded(&self.config, to).map_err(SplitError::Refused)?;
        self.open_new_servers(to, copy).await?;
        let commit = self.conn.get(&self.paths.state).await?.stat.czxid;
        let mut old = OldCopy {
            subtree: self.paths.subtree.clone(),
            nodes: 0,
            changed: Vec::new(),
            last_write: 0,
        };
        let mut entries = tree::scan(&*self.conn, &self.paths.subtree, ScanOptions::default());
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            old.nodes += 1;
            old.last_write = old.last_write.max(entry.stat.mzxid);
            progress(1);
            if entry.stat.mzxid > commit {
                old.changed.push(entry.path);
            }
        }
        Ok(Some(old))
    }

    /// Deletes `old` and its quotas. The forwarding address stays. Returns the number of deleted nodes.
    ///
    /// # Errors
    ///
    /// The errors of [`tree::remove_all`]. A part of the subtree may be deleted then.
    pub async fn delete(&self, old: &OldCopy) -> Result<usize, SplitError> {
        let deleted = tree::remove_all(&*self.conn, &old.subtree).await?;
        if_exists(tree::remove_all(&*self.conn, format!("/zookeeper/quota{}", old.subtree)).await)?;
        Ok(deleted)
    }
}
