//! `Shard`: the range of [0, 1) that a `ShardLock` worker holds, and the checks for a requested reshard.
//!
//! The workers that divide the interval at one time are a *group*, or *generation*. A *reshard* replaces that group. A
//! member that has finished its work leaves an *ack* node, so that its departure requests no reshard.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::unconstrained;

use super::groups::{GroupNodes, GroupsView};
use crate::conn::ConnExt;
use crate::model::{ErrorKind, Result, ZkPath};
use crate::recipes::common::{
    Grant, is_session_over, lost_or_signalled, pause_after, watched_read,
};

/// Returns the range number `index` of `count` equal ones. Its end is exactly the start of the next.
pub(super) fn nth_range(index: usize, count: usize) -> Range<f64> {
    // The conversion is exact: a group's data has room for far fewer than 2^53 members.
    let boundary = |index: usize| index as f64 / count as f64;
    boundary(index)..boundary(index + 1)
}

/// A handle to a held range, for the code that works on the range. Clones do not delay its release.
#[derive(Clone)]
pub struct Shard {
    held: Arc<Grant>,
    assignment: Arc<Assignment>,
    /// The signal to stop, in a run.
    stop_signal: Option<watch::Sender<bool>>,
}

/// The position of a range, and the members of its generation.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) base: ZkPath,
    pub(super) group: ZkPath,
    pub(super) members: Vec<i32>,
    pub(super) index: usize,
}

impl Shard {
    pub(super) fn new(held: Arc<Grant>, assignment: Assignment) -> Self {
        Shard { held, assignment: Arc::new(assignment), stop_signal: None }
    }

    /// The group of the range.
    pub(super) fn group(&self) -> &ZkPath {
        &self.assignment.group
    }

    /// The part of `0.0..1.0` that this worker holds.
    #[doc(alias = "from", alias = "to")]
    pub fn range(&self) -> Range<f64> {
        nth_range(self.index(), self.count())
    }

    /// Whether `position` is in the range.
    pub fn contains(&self, position: f64) -> bool {
        self.range().contains(&position)
    }

    /// The path of the shard lock. [`path`](Grant::path) is this worker's node.
    pub fn lock_path(&self) -> &ZkPath {
        &self.assignment.base
    }

    /// The number of the range in its generation, from 0.
    ///
    /// Together with the [`token`](Grant::token) it identifies the range forever. All ranges of a generation
    /// have the same token, and later generations have greater tokens. So the token alone fences a position.
    pub fn index(&self) -> usize {
        self.assignment.index
    }

    /// The number of ranges in this generation.
    pub fn count(&self) -> usize {
        self.assignment.members.len()
    }

    /// Whether a reshard is requested: a worker waits for a range, or a member of the group is gone without
    /// an ack. Also `true` if the range is lost.
    ///
    /// # Errors
    ///
    /// The errors of `children`, while the range is held.
    pub async fn check(&self) -> Result<bool> {
        let is_requested = self.or_lost(self.read_reshard_request().await)?;
        if is_requested {
            self.signal_reshard();
        }
        Ok(is_requested)
    }

    /// Waits until a reshard is requested or the range is lost.
    ///
    /// A lost watch delays it by about a session timeout, as does a session without room for another watch.
    /// Transient errors do not end the wait.
    ///
    /// # Errors
    ///
    /// Permanent errors, such as `NoAuth`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect; a later call waits again. Each call starts with a round trip, so a loop
    /// around `select!` has to pin one future and keep it.
    pub async fn requested(&self) -> Result<()> {
        unconstrained(self.lost_or_requested()).await?;
        self.signal_reshard();
        Ok(())
    }

    /// Waits until the work has to stop: a reshard is requested, the range is lost, or the
    /// [run](super::ShardLock::run) was stopped. It also returns if the check for a reshard fails permanently;
    /// [`check`](Self::check) returns the reason.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect. Outside a run, keep it as for [`requested`](Self::requested).
    pub async fn stopped(&self) {
        match &self.stop_signal {
            Some(signal) => unconstrained(lost_or_signalled(&self.held, signal.subscribe())).await,
            // `check` reports an error.
            None => drop(self.requested().await),
        }
    }

    pub(super) fn with_signal(&self, stop_signal: watch::Sender<bool>) -> Self {
        Shard { stop_signal: Some(stop_signal), ..self.clone() }
    }

    /// Sets the signal of the run, whose own watch can miss a brief request.
    fn signal_reshard(&self) {
        if let Some(stop_signal) = &self.stop_signal {
            stop_signal.send_replace(true);
        }
    }

    async fn lost_or_requested(&self) -> Result<()> {
        tokio::select! {
            biased;
            _ = self.lost() => Ok(()),
            requested = self.wait_for_request() => requested,
        }
    }

    async fn wait_for_request(&self) -> Result<()> {
        loop {
            match self.or_lost(self.wait_for_change().await) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(err) => pause_after(err).await?,
            }
        }
    }

    /// Returns `true` if a reshard is requested. Otherwise waits until something may have changed.
    async fn wait_for_change(&self) -> Result<bool> {
        let Assignment { base, group, .. } = &*self.assignment;
        let conn = &self.held.conn;
        let members = watched_read::children(conn, group.clone());
        let groups = watched_read::children(conn, base.clone());
        let (listed, members_changed) = members.await?;
        let (names, groups_changed) = groups.await?;
        if self.has_unacked_departure(&listed.names)? {
            return Ok(true);
        }
        // The watch is set, so later changes are reported.
        let view = GroupsView::listed(conn, base, names, Some(group)).await?;
        if view.has_waiters() {
            return Ok(true);
        }
        let mut hints = vec![members_changed, groups_changed];
        // A worker that joins an empty group fires neither of these watches, so that group needs its own.
        if let Some(vacant) = view.open_group() {
            match watched_read::children(conn, vacant.path.clone()).await {
                Ok((found, joined)) if GroupNodes::of(&vacant.path, &found.names)?.is_empty() => {
                    hints.push(joined);
                }
                Err(err) if err.kind() != ErrorKind::NoNode => return Err(err),
                _ => return Ok(false),
            }
        }
        watched_read::wait_for_change(self.held.session(), hints).await;
        Ok(false)
    }

    /// Whether a reshard is requested now.
    async fn read_reshard_request(&self) -> Result<bool> {
        let Assignment { base, group, .. } = &*self.assignment;
        let conn = &self.held.conn;
        let listed = conn.children(group).await?;
        if self.has_unacked_departure(&listed.names)? {
            return Ok(true);
        }
        let view = GroupsView::of(conn, base, Some(group)).await?;
        Ok(view.is_none_or(|view| view.has_waiters()))
    }

    /// Whether a member is gone without an ack. Nodes of members that joined too late do not count.
    fn has_unacked_departure(&self, names: &[String]) -> Result<bool> {
        let Assignment { group, members, .. } = &*self.assignment;
        let nodes = GroupNodes::of(group, names)?;
        let present = members.iter().filter(|number| nodes.has(**number)).count();
        Ok(present + nodes.acks.len() < members.len())
    }

    /// A lost range always needs a reshard.
    fn or_lost(&self, result: Result<bool>) -> Result<bool> {
        match result {
            _ if !self.is_valid() => Ok(true),
            Err(err) if err.kind() == ErrorKind::NoNode || is_session_over(err.kind()) => Ok(true),
            result => result.map_err(|err| err.with_op("check")),
        }
    }
}

impl Deref for Shard {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.held
    }
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard")
            .field("path", self.lock_path())
            .field("range", &self.range())
            .field("token", &format_args!("{}", self.token()))
            .field("state", &self.held.state())
            .finish_non_exhaustive()
    }
}
