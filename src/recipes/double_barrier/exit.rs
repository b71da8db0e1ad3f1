//! `Inside`, the guard that `DoubleBarrier::enter` returns, and its `exit`.
//!
//! Each member deletes its node and waits for the others. The last member deletes `ready` and the directory.

use std::collections::HashSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use super::DoubleBarrier;
use super::round::{READY, Round};
use crate::conn::ConnExt;
use crate::conn::engine::owned_node::{OwnedNode, Removed};
use crate::conn::scoped::ScopedConn;
use crate::model::{Children, Error, ErrorKind, Loss, Multi, Node, Result, Version};
use crate::recipes::common::{
    Grant, Guard, Wait, WaitLimit, foreign_data, loss_error, watched_read,
};
use crate::runtime::background::{or_pending, sleep};

/// The operation name in error messages.
const OP: &str = "exit";
/// How long clients of other libraries may take to delete `ready` after their own node.
const FOREIGN_CLEANUP_GRACE: Duration = Duration::from_millis(500);

/// The guard of a party inside a [`DoubleBarrier`].
///
/// All members of a round have the same [token](crate::recipes::Grant::token), and later rounds have greater
/// tokens. There is one exception: if a client of another library began the round and ended it at once, the
/// token is derived from this party's node.
///
/// Dropping it leaves in the background, without waiting for the other members. If all members drop their guards or
/// die, the node `ready` stays until the next party enters.
#[must_use = "dropping it leaves the barrier"]
pub struct Inside {
    guard: Guard,
    barrier: DoubleBarrier,
    round: Round,
}

/// A member that leaves.
struct Leaver {
    conn: ScopedConn,
    round: Round,
    /// Children that are not members of this round.
    non_members: HashSet<String>,
    limit: WaitLimit,
    held: Arc<Grant>,
    /// `None` once it is deleted.
    own_node: Option<OwnedNode>,
    /// Whether a transaction without a reply may have deleted `own_node`. A party of the next round may then have
    /// its name.
    is_deletion_unconfirmed: bool,
}

impl Drop for Leaver {
    fn drop(&mut self) {
        if self.is_deletion_unconfirmed
            && let Some(own_node) = &mut self.own_node
        {
            own_node.delete_after_read();
        }
    }
}

impl Inside {
    pub(super) fn new(guard: Guard, barrier: DoubleBarrier, round: Round) -> Self {
        Inside { guard, barrier, round }
    }

    /// Leaves, and waits until all other members have left or died. Use [`Wait`] to set a timeout.
    ///
    /// The last member deletes `ready`. It also deletes the directory, unless the directory has a new party, data, or
    /// an ACL other than the open one.
    ///
    /// # Errors
    ///
    /// - `Revoked` or `SessionExpired` if this party's node was lost. The others may then have left already.
    /// - `NoAuth` if reading the directory or deleting this party's node is denied. The deletion is retried
    ///   in the background.
    /// - The errors of a [call that may not wait](Wait#calls-that-may-not-wait), if the timeout is zero. The party
    ///   then leaves in the background.
    /// - Permanent errors, such as `Closed`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves in the background, without waiting for the other members.
    pub fn exit(self) -> Wait<'static, ()> {
        let dir = self.barrier.dir.clone();
        Wait::new(OP, &dir, async move |limit| {
            // The party leaves whatever the result is.
            limit.note_write();
            let Inside { guard, barrier, round } = self;
            let (held, own_node) = guard.into_parts();
            if let Some(loss) = held.loss() {
                return Err(loss_error(OP, held.path(), loss));
            }
            let conn = barrier.conn;
            let non_members = HashSet::new();
            let own_node = Some(own_node);
            let mut leaver = Leaver {
                conn,
                round,
                non_members,
                limit,
                held,
                own_node,
                is_deletion_unconfirmed: false,
            };
            leaver.leave().await
        })
    }
}

impl Deref for Inside {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.guard
    }
}

impl Leaver {
    /// Waits for the other members until a listing shows none. Then removes the nodes of the round.
    async fn leave(&mut self) -> Result<()> {
        // The first step uses the round's member list, which saves a listing of the directory.
        let mut members = self.round.members.clone().unwrap_or_default();
        members.sort_unstable();
        let mut others = self.others(&members);
        // The listing from which `others` comes. Without one, an empty `others` does not show that all have left.
        let mut listed = None;
        loop {
            if let (Some(first), Some(last)) = (others.first(), others.last()) {
                self.step(first, last).await?;
            } else if let Some(children) = &listed {
                return match self.own_node {
                    Some(_) => self.tear_down(children).await,
                    None => {
                        self.clean_up(children).await;
                        Ok(())
                    }
                };
            }
            if let (Some(_), Some(loss)) = (&self.own_node, self.held.loss()) {
                return Err(loss_error(OP, self.held.path(), loss));
            }
            (others, listed) = match self.conn.children(&self.limit.path).await {
                Ok(children) if self.own_node.is_some() && !self.is_listed_in(&children) => {
                    return Err(self.disown_node());
                }
                Ok(children) => (self.others(&children.names), Some(children)),
                Err(err) if err.kind() == ErrorKind::NoNode => {
                    return if self.own_node.is_none() { Ok(()) } else { Err(self.disown_node()) };
                }
                Err(err) => {
                    self.pause_unless_lost(err).await?;
                    (Vec::new(), None)
                }
            };
        }
    }

    fn is_listed_in(&self, children: &Children) -> bool {
        children.names.iter().any(|name| name == self.held.path().name())
    }

    /// Deletes this party's node and waits for `first`, the first of the other members by name. If this
    /// party's name sorts before `first`, keeps the node and waits for `last` instead.
    async fn step(&mut self, first: &str, last: &str) -> Result<()> {
        let held = self.held.clone();
        let is_first = self.own_node.is_some() && held.path().name() < first;
        // The first member leaves last, so that one member remains to delete `ready`.
        if !is_first && let Some(mut own) = self.own_node.take() {
            // Wait at most until this party's lease expires.
            let until = held.valid_until();
            let denied = own.delete_denied();
            tokio::select! {
                biased;
                removed = own.delete() => if removed != Removed::ByOwner {
                    return Err(self.disown_node());
                },
                () = denied => return Err(Error::new(OP, held.path(), ErrorKind::NoAuth)),
                () = sleep(until.remaining()) => {
                    return Err(loss_error(OP, held.path(), Loss::Unproven));
                }
            }
        }
        match self.wait_for(if is_first { last } else { first }).await {
            Err(err) => self.pause_unless_lost(err).await,
            waited => waited,
        }
    }

    /// Returns the `names` that may belong to other members of the round.
    fn others(&self, names: &[String]) -> Vec<String> {
        let own = self.held.path().name();
        let is_other = |name: &&String| {
            let is_known = self.round.members.as_ref().is_none_or(|known| known.contains(name));
            is_known && *name != READY && *name != own && !self.non_members.contains(*name)
        };
        names.iter().filter(is_other).cloned().collect()
    }

    /// Waits until the member `next` has left, or something else may have changed.
    async fn wait_for(&mut self, next: &str) -> Result<()> {
        let dir = &self.limit.path;
        let (Some(stat), gone) = watched_read::exists(&self.conn, dir.child(next)).await? else {
            return Ok(());
        };
        // A persistent node is not a party, and a node that is newer than `ready` waits for the next round.
        if !stat.is_ephemeral() || self.round.ready_czxid.is_some_and(|begun| stat.czxid > begun) {
            self.non_members.insert(next.to_owned());
            return Ok(());
        }
        if !self.limit.may_wait && self.limit.sync_once(&self.conn).await? {
            return Ok(());
        }
        self.limit.set_wait_reason(format!("{next} is still inside"));
        let session = self.conn.session(dir).await?;
        tokio::select! {
            biased;
            loss = or_pending(self.own_node.as_ref().map(|_| self.held.lost())) => {
                Err(loss_error(OP, self.held.path(), loss))
            }
            () = watched_read::wait_for_change(&session, [gone]) => Ok(()),
        }
    }

    /// Deletes the last member's node, `ready` and the directory in one transaction.
    ///
    /// If `ready` or the directory cannot be deleted, the transaction is retried without that operation. If
    /// only the directory stays, its version is raised, which shows newcomers that the round is over.
    async fn tear_down(&mut self, children: &Children) -> Result<()> {
        let held = self.held.clone();
        let path = self.limit.path.clone();
        let mut delete_ready = true;
        let mut delete_dir =
            foreign_data::is_disposable(&held.conn, &path, children.stat.version).await;
        let mut write_dir = true;
        loop {
            let may_have_deleted = self.is_deletion_unconfirmed;
            let torn_down = async {
                if may_have_deleted
                    && let Some(own_node) = &self.own_node
                    && !own_node.exists(&held.conn).await?
                {
                    return Err(Error::new(OP, held.path(), ErrorKind::NoNode));
                }
                let mut ops = Multi::new().delete(held.path(), Version::Any);
                if delete_ready {
                    ops = ops.delete(path.child(READY), Version::Any);
                }
                if delete_dir {
                    ops = ops.delete(&path, Version::Exact(children.stat.version));
                } else if delete_ready && write_dir {
                    let Node { data, stat, .. } = held.conn.get(&path).await?;
                    ops = ops.set(&path, data, Version::Exact(stat.version));
                }
                // The future may be dropped before the reply arrives.
                self.is_deletion_unconfirmed = true;
                held.conn.multi(ops).await
            };
            let Err(err) = torn_down.await else {
                self.disown_node();
                return Ok(());
            };
            self.is_deletion_unconfirmed =
                may_have_deleted || err.kind() == ErrorKind::OutcomeUnknown;
            match (err.kind(), err.index()) {
                // This party's node (operation 0) is gone. Either an earlier attempt with a lost reply
                // (`may_have_deleted`) deleted it, or another client did.
                (ErrorKind::NoNode, None | Some(0)) => {
                    let lost = self.disown_node();
                    return if may_have_deleted { Ok(()) } else { Err(lost) };
                }
                // Operation 1 deletes `ready`, if that is still tried. The directory comes last.
                (_, Some(1)) if delete_ready => delete_ready = false,
                (_, Some(1..)) if delete_dir => delete_dir = false,
                // The directory may not be read (no index) or written (operation 2), so its version stays.
                (ErrorKind::NoAuth, None | Some(2)) if write_dir => write_dir = false,
                // Another client wrote the directory.
                (ErrorKind::BadVersion, Some(2)) => {}
                _ if err.rules().ends_session || held.session().state().is_over() => {
                    let lost = self.disown_node();
                    if !may_have_deleted {
                        return Err(lost);
                    }
                    // This party's node is deleted in either case, and it was the last.
                    if let Ok(children) = self.conn.children(&path).await {
                        self.clean_up(&children).await;
                    }
                    return Ok(());
                }
                _ => self.pause_unless_lost(err).await?,
            }
        }
    }

    /// Deletes what a dead last member left, unless the directory is in use again.
    async fn clean_up(&self, children: &Children) {
        if children.names != [READY] {
            return;
        }
        let conn = &self.conn;
        let dir = &self.limit.path;
        // Only the directory's deletion proves that no new round has begun. Without it, the next party deletes `ready`.
        if !foreign_data::is_disposable(conn, dir, children.stat.version).await {
            return;
        }
        let ready = dir.child(READY);
        // Clients of other libraries delete `ready` soon, and fail if another client is faster.
        if let Ok((Some(_), changed)) = watched_read::exists(conn, ready.clone()).await {
            tokio::select! {
                _ = changed.due() => return,
                () = sleep(FOREIGN_CLEANUP_GRACE) => {}
            }
        }
        let ops = Multi::new()
            .delete(ready, Version::Any)
            .delete(dir, Version::Exact(children.stat.version));
        // If this fails, another member or the next party to enter does it.
        let _ = conn.multi(ops).await;
    }

    /// Pauses after `err`, unless this party has lost its node together with its session.
    async fn pause_unless_lost(&mut self, err: Error) -> Result<()> {
        if self.own_node.is_some() && self.held.session().state().is_over() {
            return Err(self.disown_node());
        }
        // If this party has no node, any session will do.
        let conn = if self.own_node.is_some() { &self.held.conn } else { &self.conn };
        self.limit.pause_after(conn, err).await
    }

    /// Disowns this party's deleted node, because another client may reuse the name. Returns the error that
    /// explains why the node is gone.
    fn disown_node(&mut self) -> Error {
        if let Some(mut own_node) = self.own_node.take() {
            own_node.disown();
        }
        let over = self.held.session().state().is_over();
        loss_error(OP, self.held.path(), if over { Loss::SessionEnded } else { Loss::Deleted })
    }
}

impl fmt::Debug for Inside {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inside").field("guard", &self.guard).finish_non_exhaustive()
    }
}
