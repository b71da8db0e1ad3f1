//! Reverts a move whose new copy no client has changed.
//!
//! | step | where | if the run is killed here |
//! |---|---|---|
//! | pause the cell, and compare both copies | new servers | the pause ends, and the new servers serve the cell |
//! | commit `Reverted`, as a move commits `Moved` | new servers | the cell is closed until the command is repeated |
//! | close the ACLs, and compare again, because direct clients ignore the pause | new servers | the same |
//! | wait until the sessions have expired, and look for later changes of the new copy | both | the same |
//! | restore the ACLs | old servers | the same |
//! | replace the forwarding address by a record of the revert | old servers | the old servers serve the cell |
//!
//! Sessions do not move back: they stopped being renewed on the old servers at the move. The wait keeps a lock whose
//! holder has a lease from the new servers from being granted again.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use zkcells::split::State;
use zkcells::tree::{self, ScanOptions};
use zkcells::{
    Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Moment, Perms, ScopedConn, Stat, ZkPath,
    if_exists,
};

use super::acls::{self, SavedAcls, Saving};
use super::new_servers::running_server;
use super::old_copy::{CommittedMove, has_subtree};
use super::protocol::{COMMITTED, PauseEnd, SplitClaim, Steps, create_if_missing};
use super::{Split, SplitError};
use crate::model::text::{exact, printable};

/// How long the new servers may be paused for the comparison.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// How much longer than the session timeout an ephemeral node may stay, and how often it is looked for.
const EXPIRY_SLACK: Duration = Duration::from_secs(120);
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How a revert knows that nobody uses the new servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevertBasis {
    /// It closes the copy there, and proves that it is unchanged.
    Proof,
    /// The operator promises that the new servers are off, and stay off. Any writes there are lost.
    Promise,
}

/// The stats of a subtree.
#[derive(Default)]
struct Stats {
    nodes: BTreeMap<ZkPath, Stat>,
    /// A node that may not be read.
    unreadable: Option<String>,
}

impl Stats {
    async fn read(conn: &dyn Conn, subtree: &ZkPath) -> Result<Stats, Error> {
        conn.sync("/").await?;
        let mut stats = Stats::default();
        let mut entries = tree::scan(conn, subtree, ScanOptions::default());
        while let Some(entry) = entries.next().await {
            match entry {
                Ok(entry) => drop(stats.nodes.insert(entry.path, entry.stat)),
                Err(err) if err.kind() == ErrorKind::NoAuth => {
                    stats.unreadable = Some(err.path().into())
                }
                Err(err) => return Err(err),
            }
        }
        Ok(stats)
    }

    fn ephemerals(&self) -> impl Iterator<Item = &ZkPath> {
        self.nodes.iter().filter(|(_, stat)| stat.is_ephemeral()).map(|(path, _)| path)
    }
}

/// Returns a node that a client has changed in one of the copies since the pause at the zxid `paused`.
///
/// Expiries do not count. The sequence counter of its parent shows a node that was created and deleted again.
/// Without the `saved` ACLs of the old copy, ACLs are not compared.
fn first_change<'a>(
    old: &'a Stats,
    new: &'a Stats,
    saved: Option<&SavedAcls>,
    paused: i64,
) -> Option<&'a ZkPath> {
    // The old servers have removed a container as soon as the sessions of its children had expired there.
    let mut transient = HashSet::new();
    for path in new.ephemerals() {
        transient.extend(std::iter::successors(Some(path.clone()), ZkPath::parent));
    }
    let content = |stat: &Stat| (stat.czxid, stat.mzxid, stat.version, stat.next_sequence());
    for (path, stat) in &new.nodes {
        let is_unchanged = match old.nodes.get(path) {
            Some(before) => {
                let has_same_acl = |saved: &SavedAcls| {
                    let is_closed = saved
                        .get(path)
                        .is_some_and(|it| it.version.wrapping_add(1) == before.aversion);
                    stat.aversion == before.aversion.wrapping_sub(is_closed.into())
                };
                content(stat) == content(before) && saved.is_none_or(has_same_acl)
            }
            None => stat.mzxid <= paused && transient.contains(path),
        };
        if !is_unchanged {
            return Some(path);
        }
    }
    let mut deleted = old.nodes.iter().filter(|(path, _)| !new.nodes.contains_key(*path));
    deleted.find(|(_, stat)| !stat.is_ephemeral()).map(|(path, _)| path)
}

/// Fails if a node of one of the `copies` may not be read.
fn check_readable(copies: [&Stats; 2]) -> Result<(), SplitError> {
    let Some(path) = copies.iter().find_map(|it| it.unreadable.as_ref()) else { return Ok(()) };
    Err(SplitError::Refused(format!(
        "{} may not be read, so it cannot be checked for changes; add the clients' credentials before the last --auth",
        printable(path)
    )))
}

/// Compares both copies while the new servers are paused.
struct Comparison<'a>(&'a CommittedMove);

impl Steps for Comparison<'_> {
    async fn prepare(&mut self, claim: &SplitClaim, _: &str) -> Result<(), SplitError> {
        self.0.check_unchanged(claim.conn()).await?;
        Ok(claim.mark().await.map(drop)?)
    }
}

/// Waits until `subtree` has no ephemeral nodes. `servers` says where it is.
async fn until_expired(
    conn: &dyn Conn,
    subtree: &ZkPath,
    servers: &str,
    deadline: Moment,
) -> Result<(), SplitError> {
    let ephemerals: Vec<_> = Stats::read(conn, subtree).await?.ephemerals().cloned().collect();
    for path in ephemerals {
        while let Some(stat) = conn.exists(&path).await? {
            if deadline.is_past() {
                return Err(SplitError::Refused(format!(
                    "the session {:#x} still owns {} on {servers}, without a gateway; stop its client, and repeat \
                     the command, because the cell is closed until then",
                    stat.ephemeral_owner,
                    printable(path.as_str())
                )));
            }
            sleep(EXPIRY_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

impl CommittedMove {
    /// Fails if [`revert`](Self::revert) would be refused now. It changes nothing.
    ///
    /// # Errors
    ///
    /// As for `revert`.
    pub async fn check_revert(&self, basis: RevertBasis) -> Result<(), SplitError> {
        self.check_old_copy().await?;
        if basis == RevertBasis::Promise {
            return self.check_off().await;
        }
        let new = Split::connect(&self.destination()?)?;
        let checked = match self.identify(&*new, &self.to).await {
            Ok(Some(State::Reverted { copy })) if copy == self.copy => Ok(()),
            Ok(None | Some(State::Arriving { .. })) => self.check_unchanged(&*new).await,
            Ok(Some(state)) => {
                Err(SplitError::Refused(format!("on {}, {}", self.to, state.explain())))
            }
            Err(SplitError::Failed(err)) if err.is_unavailable() => {
                Err(SplitError::Refused(format!(
                    "the new servers cannot confirm that the cell is unchanged ({err}); start them, or turn them off for \
                 good and add --new-servers-are-off, which loses any writes there"
                )))
            }
            Err(err) => Err(err),
        };
        // Otherwise the session expires.
        let _ = new.close().await;
        checked
    }

    /// Closes the new copy, waits until the cell's sessions have expired, and reopens the old copy.
    ///
    /// Returns the nodes of the new copy that it may not close. Stray clients can write there until those servers stop.
    /// `on_wait` gets the reason for the wait.
    ///
    /// # Errors
    ///
    /// `Refused` if the old copy is deleted, if the copies differ, or if servers respond that were promised to be off.
    /// `Failed` for the errors of requests.
    ///
    /// # Cancel safety
    ///
    /// After an error or a dropped future, the cell may be closed on both ensembles until this is repeated.
    pub async fn revert(
        &self,
        basis: RevertBasis,
        on_wait: &(dyn Fn(String) + Sync),
    ) -> Result<Vec<ZkPath>, SplitError> {
        self.check_old_copy().await?;
        let left_open = if basis == RevertBasis::Promise {
            self.check_off().await?;
            self.await_sessions(None, on_wait).await?;
            self.check_off().await?;
            Vec::new()
        } else {
            let new = Split::connect(&self.destination()?)?;
            let closed = self.close_new_copy(new.clone(), on_wait).await;
            // Otherwise the session expires.
            let _ = new.close().await;
            closed?
        };
        let conn = self.claim.conn();
        let paths = self.claim.paths();
        acls::restore(conn, acls::load(conn, &paths.state).await?).await?;
        let acl = self.claim.acl(Perms::READ);
        create_if_missing(conn, &paths.reverted, acl.clone()).await?;
        let options = CreateOptions::default().with_acl(acl);
        let steps = self.delete_address().await?.create(paths.revert_of(&self.copy), "", options);
        conn.multi(steps).await?;
        Ok(left_open)
    }

    async fn check_old_copy(&self) -> Result<(), SplitError> {
        let conn = self.claim.conn();
        let paths = self.claim.paths();
        if !has_subtree(conn, paths).await? || conn.exists(self.deletion_record()).await?.is_some()
        {
            return Err(SplitError::Refused(
                "the old copy was deleted, so the move cannot be reverted".into(),
            ));
        }
        if conn.exists(self.forwarding_record()).await?.is_some() {
            let why = "--forward-to has changed the address, so the servers in between may have writes that this copy \
                       lacks; revert the last move there, with --from, and then forward this address to them";
            return Err(SplitError::Refused(why.into()));
        }
        self.pause_zxid().await.map(drop)
    }

    /// Returns the zxid of the move's pause. The new servers have gone on from there, and not from the commit.
    async fn pause_zxid(&self) -> Result<i64, SplitError> {
        let node = self.claim.conn().get(self.claim.paths().state.child(COMMITTED)).await;
        let zxid = if_exists(node)?.and_then(|it| std::str::from_utf8(&it.data).ok()?.parse().ok());
        // A backup has none of the state's children, and may lack the closed nodes, too.
        let why = "the saved ACLs of the old copy are missing, as after a restore, so it cannot be reopened";
        zxid.ok_or_else(|| SplitError::Refused(why.into()))
    }

    /// Fails if one of the new servers is running.
    async fn check_off(&self) -> Result<(), SplitError> {
        let config = self.destination()?;
        let Some(host) = running_server(&config).await else { return Ok(()) };
        Err(SplitError::Refused(format!(
            "{host} is not off; stop it, or omit --new-servers-are-off"
        )))
    }

    /// Fails unless the copy at `new` is the same as the old one.
    async fn check_unchanged(&self, new: &dyn Conn) -> Result<(), SplitError> {
        let conn = self.claim.conn();
        let paths = self.claim.paths();
        let (old, new, saved) = tokio::try_join!(
            Stats::read(conn, &paths.subtree),
            Stats::read(new, &paths.subtree),
            acls::load(conn, &paths.state)
        )?;
        check_readable([&new, &old])?;
        match first_change(&old, &new, Some(&saved), self.pause_zxid().await?) {
            None => Ok(()),
            Some(path) => Err(SplitError::Refused(format!(
                "{} has changed since the move, so the cell stays on {}; if that is a container or a TTL node that \
                 has expired, try again in a minute",
                printable(path.as_str()),
                self.to
            ))),
        }
    }

    /// Closes the copy at `new` for good, if it is unchanged, and waits for its sessions. Returns the nodes left open.
    async fn close_new_copy(
        &self,
        new: Arc<dyn Conn>,
        on_wait: &(dyn Fn(String) + Sync),
    ) -> Result<Vec<ZkPath>, SplitError> {
        // If this run is frozen, the servers may have the live copy of a later move when it wakes up.
        let session = new.session("/").await?;
        let bound: Arc<dyn Conn> = Arc::new(ScopedConn::new(new.clone()).with_session(&session));
        let reverted = State::Reverted { copy: self.copy.clone() };
        if self.open(&*bound, &self.to).await?.as_ref() != Some(&reverted) {
            self.commit_revert(bound.clone(), &reverted).await?;
        }
        // Direct clients, and gateways without `may_move_to`, ignore the state.
        let subtree = &self.claim.paths().subtree;
        let left_open =
            acls::close(&*bound, subtree, self.claim.owner(), Saving::Nowhere).await?.left_open;
        let (old, mut closed) = tokio::try_join!(
            Stats::read(self.claim.conn(), subtree),
            Stats::read(&*bound, subtree)
        )?;
        self.check_still_unchanged(&old, &closed).await?;
        self.await_sessions(Some(&*new), on_wait).await?;
        let last = Stats::read(&*new, subtree).await?;
        // Below a closed parent, only the servers delete nodes: containers and TTL nodes.
        closed.nodes.retain(|path, _| {
            last.nodes.contains_key(path) || path.parent().is_some_and(|it| left_open.contains(&it))
        });
        self.check_still_unchanged(&closed, &last).await?;
        Ok(left_open.into_iter().collect())
    }

    /// Fails if the new copy, which is closed, has changed from `before` to `now`.
    async fn check_still_unchanged(&self, before: &Stats, now: &Stats) -> Result<(), SplitError> {
        check_readable([now, before])?;
        let Some(path) = first_change(before, now, None, self.pause_zxid().await?) else {
            return Ok(());
        };
        Err(SplitError::Refused(format!(
            "{} and perhaps other nodes have changed during the revert, and both copies are closed; if it is a \
             container or a TTL node, repeat this in a minute; otherwise back up the cell on {}, turn those servers \
             off, and add --new-servers-are-off",
            printable(path.as_str()),
            self.to
        )))
    }

    /// Pauses the cell at `new`, and commits the state `reverted` if the copy is unchanged.
    async fn commit_revert(&self, new: Arc<dyn Conn>, reverted: &State) -> Result<(), SplitError> {
        let claim =
            SplitClaim::take(new, &self.destination()?, &self.config.address.to_string()).await?;
        match claim.switch_to(reverted, &self.copy, MAX_PAUSE, &mut Comparison(self)).await {
            PauseEnd::Moved => Ok(()),
            PauseEnd::Reopened(why) => Err(why),
            PauseEnd::Unknown(err) => Err(SplitError::Refused(format!(
                "it is unknown whether the new copy is closed ({err}); repeat this command"
            ))),
        }
    }

    /// Waits until no client can hold a lock from the closed copy at `new`, or from the time before the move.
    async fn await_sessions(
        &self,
        new: Option<&dyn Conn>,
        on_wait: &(dyn Fn(String) + Sync),
    ) -> Result<(), SplitError> {
        let timeouts = self.claim.recorded_timeouts().await?;
        // Servers that are off cannot show which sessions have begun since the move.
        let timeout = if new.is_some() { timeouts.longest } else { timeouts.maximum };
        on_wait(format!("waiting about {} for the cell's sessions to expire", exact(timeout)));
        sleep(timeout).await;
        let deadline = Moment::after(timeout + EXPIRY_SLACK);
        let subtree = &self.claim.paths().subtree;
        if let Some(new) = new {
            until_expired(new, subtree, "the new servers", deadline).await?;
        }
        until_expired(self.claim.conn(), subtree, "the old servers", deadline).await
    }
}
