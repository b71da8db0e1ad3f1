//! What is left at the old ensemble: the state of a split, and the subtree that nobody uses any more.

use std::sync::Arc;
use std::time::Duration;

use zkcells::split::{SplitPaths, State};
use zkcells::tree::{self, ScanOptions};
use zkcells::{
    CellConfig, Cells, Conn, ConnExt as _, Error, ErrorKind, Hosts, Multi, Perms, Stat, Version,
    ZkPath, if_exists,
};

use super::acls::{self, Saving};
use super::new_servers::running_server;
use super::protocol::{RETIRED, RunInfo, SplitClaim, create_if_missing};
use super::{SplitError, at_servers, paths_of};
use crate::model::text::printable;

/// The state of a cell at one ensemble.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SplitStatus {
    /// `None` if the ensemble serves the cell.
    pub state: Option<State>,
    /// The running `zk split`, if there is one.
    pub running: Option<RunInfo>,
    /// Whether the ensemble has the cell's subtree.
    pub has_subtree: bool,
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

/// A move that is committed, with the exclusive right to change what it has left at the old ensemble.
///
/// Each write is bound to the session of that claim, so a run that wakes up late changes nothing.
#[derive(Debug)]
pub struct CommittedMove {
    /// The cell at the old ensemble.
    pub(super) config: CellConfig,
    pub(super) claim: Arc<SplitClaim>,
    pub(super) to: String,
    /// The name of the copy at `to`.
    pub(super) copy: String,
    /// The zxid of the commit.
    commit: i64,
    is_restore_accepted: bool,
}

/// Whether an ensemble has the subtree of a cell.
enum Subtree {
    Missing,
    /// With the stat of the cell's directory below `/zkcells/splits`, which restored servers lack.
    Present(Option<Stat>),
}

/// Connects to the ensemble in `config`, without following a forwarding address. The caller should close it.
///
/// # Errors
///
/// `Invalid` if the cell is not a subtree of one ensemble, or has no `may_move_to`.
pub fn connect_for_status(config: &CellConfig) -> Result<Arc<dyn Conn>, SplitError> {
    paths_of(config)?;
    Ok(config.connect_without_chroot(Some(Duration::ZERO))?.0)
}

pub(super) async fn has_subtree(conn: &dyn Conn, paths: &SplitPaths) -> Result<bool, Error> {
    match conn.exists(&paths.subtree).await {
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
        found => Ok(found?.is_some()),
    }
}

impl SplitStatus {
    /// Reads the state of the cell `config` through `conn`, which leads to its ensemble, without a chroot.
    ///
    /// # Errors
    ///
    /// `Invalid` if the cell cannot be split. `Failed` for the errors of reads.
    pub async fn read(conn: &dyn Conn, config: &CellConfig) -> Result<SplitStatus, SplitError> {
        let paths = paths_of(config)?;
        let state = paths.read_state(conn).await?;
        let plan = if_exists(conn.get(&paths.plan).await)?;
        let running = plan.and_then(|node| serde_json::from_slice::<RunInfo>(&node.data).ok());
        let running =
            running.map(|it| RunInfo { to: printable(&it.to), by: printable(&it.by), ..it });
        Ok(SplitStatus { state, running, has_subtree: has_subtree(conn, &paths).await? })
    }
}

fn has_not_moved(config: &CellConfig) -> SplitError {
    SplitError::Refused(format!(
        "the cell has not moved away from {}; after a move, --from must name its old servers",
        config.address
    ))
}

impl CommittedMove {
    /// Claims the move of the cell `config`. `conn` is from [`Split::connect`](super::Split::connect).
    ///
    /// # Errors
    ///
    /// `Refused` unless the cell has moved away from the servers in `config`, and the errors of [`SplitClaim::take`].
    pub async fn claim(conn: Arc<dyn Conn>, config: CellConfig) -> Result<Self, SplitError> {
        // A claim creates nodes, which must not happen on the wrong servers.
        let Some(State::Moved { to, .. }) = paths_of(&config)?.read_state(&*conn).await? else {
            return Err(has_not_moved(&config));
        };
        let claim = SplitClaim::take_in_any_state(conn, &config, &to).await?;
        CommittedMove::read(Arc::new(claim), config).await
    }

    pub(super) async fn read(
        claim: Arc<SplitClaim>,
        config: CellConfig,
    ) -> Result<Self, SplitError> {
        let node = if_exists(claim.conn().get(&claim.paths().state).await)?;
        match node.map(|node| (State::parse(&node.data), node.stat.czxid)) {
            Some((Ok(State::Moved { to, copy }), commit)) => {
                Ok(CommittedMove { config, claim, to, copy, commit, is_restore_accepted: false })
            }
            _ => Err(has_not_moved(&config)),
        }
    }

    /// Accepts new servers that have the subtree, but no record of the move, as after a restore from a backup.
    #[must_use]
    pub fn accepting_restored_servers(self) -> Self {
        CommittedMove { is_restore_accepted: true, ..self }
    }

    /// Fails if one of `cells` lies inside the old copy, and so would be closed or deleted with it.
    ///
    /// # Errors
    ///
    /// `Invalid`.
    pub fn check_neighbours(&self, cells: &Cells) -> Result<(), SplitError> {
        super::check_neighbours(cells, &self.config, &self.claim.paths().subtree).map(drop)
    }

    /// Returns the forwarding address.
    pub fn to(&self) -> &str {
        &self.to
    }

    /// Returns the cell at its forwarding address, if the configuration allows the credentials to go there.
    pub(super) fn destination(&self) -> Result<CellConfig, SplitError> {
        self.config.forwarded(&self.to).map_err(SplitError::Refused)
    }

    /// Fails unless `new` leads to another ensemble, with a copy of this cell. Returns its state. `to` names it.
    ///
    /// The forwarding address may be forged, and a forger may change it between any two reads. So this relies on the
    /// node of the claim instead: it exists here before and after the look, and must not exist there.
    pub(super) async fn identify(
        &self,
        new: &dyn Conn,
        to: &str,
    ) -> Result<Option<State>, SplitError> {
        let paths = self.claim.paths();
        let state = paths.read_state(new).await?;
        let plan = new.exists(&paths.plan).await?;
        self.claim.mark().await?;
        if plan.is_some_and(|plan| plan.ephemeral_owner == self.claim.session()) {
            return Err(SplitError::Refused(format!(
                "{to} and {} lead to the same servers, so the cell has not moved",
                self.config.address
            )));
        }
        // A copy has this node as it was here. Servers that have lost their data may have a new subtree.
        let here = self.claim.conn().get(&paths.directory).await?.stat;
        let there = new.exists(&paths.directory).await?;
        let is_same = |it: Stat| (it.czxid, it.ctime) == (here.czxid, here.ctime);
        let is_copy = self.is_restore_accepted || there.is_some_and(is_same);
        let has_moved_on = matches!(state, Some(State::Moved { .. }));
        if !is_copy || !(has_moved_on || has_subtree(new, paths).await?) {
            return Err(SplitError::Refused(format!(
                "{to} does not have the copy that was moved there; it has lost its data, or was restored from a \
                 backup, which --delete-old and --forward-to accept with --restored"
            )));
        }
        match &state {
            Some(State::Arriving { copy }) if *copy != self.copy => {
                Err(SplitError::Refused(format!("{to} has another copy of the cell")))
            }
            _ => Ok(state),
        }
    }

    /// Like [`identify`](Self::identify), and lets a copy that is arriving be served. Gateways do the same.
    pub(super) async fn open(&self, new: &dyn Conn, to: &str) -> Result<Option<State>, SplitError> {
        match self.identify(new, to).await? {
            Some(State::Arriving { .. }) => {
                if_exists(new.delete(&self.claim.paths().state, Version::Any).await)?;
                Ok(None)
            }
            state => Ok(state),
        }
    }

    /// Checks that the servers `to` have the cell, and lets them serve it.
    async fn open_at(&self, to: &str) -> Result<(), SplitError> {
        let new = connect_for_status(&at_servers(&self.config, to)?)?;
        let opened = self.open(&*new, to).await;
        // Otherwise the session expires.
        let _ = new.close().await;
        match opened? {
            Some(State::Reverted { .. }) => Err(SplitError::Refused(format!(
                "a revert has closed the copy on {to}; finish it with --revert"
            ))),
            // A revert that has lost its claim here may be about to close that copy.
            Some(state @ State::Paused { .. }) => {
                Err(SplitError::Refused(format!("on {to}, {}; try again later", state.explain())))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the new servers have the cell, and lets them serve it.
    pub(super) async fn open_new_servers(&self) -> Result<(), SplitError> {
        self.destination()?;
        self.open_at(&self.to).await
    }

    /// Opens the new servers, and closes the ACLs of the old copy. Returns the nodes that it may not close.
    ///
    /// # Errors
    ///
    /// `Refused` if the new servers lack the cell. `Failed` for the errors of requests. It can be repeated.
    pub async fn complete(&self) -> Result<Vec<ZkPath>, SplitError> {
        self.open_new_servers().await?;
        let conn = self.claim.conn();
        let paths = self.claim.paths();
        if !has_subtree(conn, paths).await? {
            return Ok(Vec::new());
        }
        let saving = Saving::Below(&paths.state);
        let closed = acls::close(conn, &paths.subtree, self.claim.owner(), saving).await?;
        Ok(closed.left_open.into_iter().collect())
    }

    /// Reads the old subtree, and checks that the new servers have the cell.
    ///
    /// Returns `None` if the subtree was deleted. `progress` gets the number of nodes that were read.
    ///
    /// # Errors
    ///
    /// `Refused` if the new servers lack the cell. `Failed` for the errors of reads.
    pub async fn old_copy(
        &self,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<Option<OldCopy>, SplitError> {
        let conn = self.claim.conn();
        let paths = self.claim.paths();
        if !has_subtree(conn, paths).await? {
            return Ok(None);
        }
        self.open_new_servers().await?;
        let mut old = OldCopy {
            subtree: paths.subtree.clone(),
            nodes: 0,
            changed: Vec::new(),
            last_write: 0,
        };
        let mut entries = tree::scan(conn, &paths.subtree, ScanOptions::default());
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            old.nodes += 1;
            old.last_write = old.last_write.max(entry.stat.mzxid);
            progress(1);
            if entry.stat.mzxid > self.commit {
                old.changed.push(entry.path);
            }
        }
        Ok(Some(old))
    }

    /// Deletes `old`, its quotas and its saved ACLs. The forwarding address stays. Returns the number of deleted nodes.
    ///
    /// # Errors
    ///
    /// `Refused` if permissions are missing. The errors of [`tree::remove_all`]; a part of the subtree may be deleted then.
    pub async fn delete(&self, old: &OldCopy) -> Result<usize, SplitError> {
        let conn = self.claim.conn();
        let state = &self.claim.paths().state;
        self.check_deletable().await?;
        create_if_missing(conn, &self.deletion_record(), self.claim.acl(Perms::READ)).await?;
        let deleted = tree::remove_all(conn, &old.subtree).await?;
        if_exists(tree::remove_all(conn, format!("/zookeeper/quota{}", old.subtree)).await)?;
        for name in conn.children(state).await?.names {
            if name.starts_with(acls::PREFIX) {
                conn.delete(state.child(&name), Version::Any).await?;
            }
        }
        Ok(deleted)
    }

    /// Fails if the parent of the old copy, or a node that could not be closed, keeps its children from being deleted.
    async fn check_deletable(&self) -> Result<(), SplitError> {
        let conn = self.claim.conn();
        let mut samples = vec![self.claim.paths().subtree.clone()];
        for path in self.complete().await? {
            samples.extend(conn.children(&path).await?.names.first().map(|name| path.child(name)));
        }
        for path in samples {
            // Servers check the permission before the version, so this deletes nothing.
            let probe = conn.delete(&path, Version::Exact(i32::MAX)).await;
            if probe.is_err_and(|err| err.kind() == ErrorKind::NoAuth) {
                return Err(SplitError::Refused(format!(
                    "{} may not be deleted; add credentials with the DELETE permission on its parent",
                    printable(path.as_str())
                )));
            }
        }
        Ok(())
    }

    /// Fails unless the servers `to` have the cell, so that the forwarding address may name them.
    ///
    /// To tell the ensembles apart, it rewrites one node below `/zkcells/splits` on `to`.
    ///
    /// # Errors
    ///
    /// `Refused` if they lack it, or if the present address still leads to another live copy. `Failed` for
    /// the errors of requests.
    pub async fn check_forwarding(&self, to: &Hosts) -> Result<(), SplitError> {
        let to = to.without_chroot().to_string();
        let next = connect_for_status(&at_servers(&self.config, &to)?)?;
        let checked = self.check_only_copy(&*next, &to).await;
        // Otherwise the session expires.
        let _ = next.close().await;
        checked?;
        self.open_at(&to).await
    }

    /// Fails unless `next` has the cell, and the forwarding addresses from here lead to no other live copy.
    async fn check_only_copy(&self, next: &dyn Conn, to: &str) -> Result<(), SplitError> {
        if let Some(State::Moved { to: further, .. }) = self.identify(next, to).await? {
            return Err(SplitError::Refused(format!(
                "the cell has moved on from {to} to {}; name those servers",
                printable(&further)
            )));
        }
        // Only the same ensemble can show a write made now.
        let directory = &self.claim.paths().directory;
        let mut written = None;
        if let Some(node) = if_exists(next.get(directory).await)? {
            let stat = next.set(directory, node.data, Version::Exact(node.stat.version)).await?;
            written = Some((stat.mzxid, stat.mtime));
        }
        let mut address = self.to.clone();
        for hop in 0..SplitPaths::MAX_FORWARDS {
            let config = at_servers(&self.config, &address)?;
            // Servers that are gone are the usual reason for a new address.
            if running_server(&config).await.is_none() {
                return Ok(());
            }
            let shown = printable(&address);
            let seen = self.look_at(config, &address).await.map_err(|err| {
                SplitError::Refused(format!(
                    "it is unknown whether {shown} still serves the cell ({err}); stop those servers if they are out of \
                     use, or add them to the cell's may_move_to if they need credentials"
                ))
            })?;
            match seen {
                (Some(State::Moved { to, .. }), _) => address = to,
                (Some(State::Reverted { .. }), _) if hop > 0 => {
                    return Err(SplitError::Refused(format!(
                        "the move to {shown} is being reverted; finish that revert first"
                    )));
                }
                (Some(State::Reverted { .. }), _) | (_, Subtree::Missing) => return Ok(()),
                _ if address == to => return Ok(()),
                (_, Subtree::Present(Some(seen))) if Some((seen.mzxid, seen.mtime)) == written => {
                    return Ok(());
                }
                _ => {
                    return Err(SplitError::Refused(format!(
                        "{shown} still serves the cell, and {to} has another copy; keep the current address"
                    )));
                }
            }
        }
        Err(SplitError::Refused(format!(
            "the cell has moved more than {} times, or its forwarding addresses form a loop",
            SplitPaths::MAX_FORWARDS
        )))
    }

    /// Returns the state of the cell `config` at `address`, and whether its subtree is there.
    async fn look_at(
        &self,
        mut config: CellConfig,
        address: &str,
    ) -> Result<(Option<State>, Subtree), SplitError> {
        // Credentials may go only to the servers that the configuration allows. These reads need none.
        if self.config.forwarded(address).is_err() {
            config.auth.clear();
        }
        let conn = connect_for_status(&config)?;
        let paths = self.claim.paths();
        let look = async {
            let state = paths.read_state(&*conn).await?;
            let directory = conn.exists(&paths.directory).await?;
            let is_there = has_subtree(&*conn, paths).await?;
            Ok((state, if is_there { Subtree::Present(directory) } else { Subtree::Missing }))
        };
        let seen = look.await;
        // Otherwise the session expires.
        let _ = conn.close().await;
        seen
    }

    /// Changes the forwarding address to `to`, as after a second move.
    ///
    /// # Errors
    ///
    /// As for [`check_forwarding`](Self::check_forwarding).
    pub async fn forward_to(&self, to: &Hosts) -> Result<(), SplitError> {
        self.check_forwarding(to).await?;
        let acl = self.claim.acl(Perms::READ);
        create_if_missing(self.claim.conn(), &self.forwarding_record(), acl).await?;
        let state = State::Moved { to: to.without_chroot().to_string(), copy: self.copy.clone() };
        self.claim.conn().set(&self.claim.paths().state, state.to_json(), Version::Any).await?;
        Ok(())
    }

    /// Fails while the old copy exists, which clients would take for the cell without the forwarding address.
    ///
    /// # Errors
    ///
    /// `Refused`, and `Failed` for the errors of reads.
    pub async fn check_retirement(&self) -> Result<(), SplitError> {
        if has_subtree(self.claim.conn(), self.claim.paths()).await? {
            let why = "the old copy still exists, and would be served again; run --delete-old first, or use --revert";
            return Err(SplitError::Refused(why.into()));
        }
        Ok(())
    }

    /// Deletes the forwarding address, so that another cell can use the path.
    ///
    /// # Errors
    ///
    /// As for [`check_retirement`](Self::check_retirement).
    pub async fn retire(&self) -> Result<(), SplitError> {
        self.check_retirement().await?;
        let conn = self.claim.conn();
        let retired = self.claim.paths().directory.child(RETIRED);
        create_if_missing(conn, &retired, self.claim.acl(Perms::READ)).await?;
        let steps = self.delete_address().await?.set(retired, "", Version::Any);
        Ok(conn.multi(steps).await.map(drop)?)
    }

    /// Returns the node that records that the forwarding address may no longer name the servers of this move.
    pub(super) fn forwarding_record(&self) -> ZkPath {
        self.claim.paths().state.child("forwarded")
    }

    /// Returns the node that records that a part of the old copy may be deleted.
    pub(super) fn deletion_record(&self) -> ZkPath {
        self.claim.paths().state.child("deleted")
    }

    /// Returns the transaction that deletes the forwarding address.
    pub(super) async fn delete_address(&self) -> Result<Multi, Error> {
        let state = &self.claim.paths().state;
        let mut steps = Multi::new();
        for name in self.claim.conn().children(state).await?.names {
            steps = steps.delete(state.child(&name), Version::Any);
        }
        Ok(steps.delete(state, Version::Any))
    }
}
