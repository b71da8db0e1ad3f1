//! `Guard`: holds a lock or a leadership while its lease is valid, and releases it on drop.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::grant::{Grant, loss_error};
use super::topo_directory::TopoRemoval;
use super::work::run_held;
use crate::conn::engine::owned_node::{OwnedNode, Removed};
use crate::model::{Loss, Result};
use crate::runtime::background::sleep;

/// A held lock or leadership. It lasts until the guard is released, dropped or lost.
///
/// ```text
///            renewal is late                lease expired, session ended, node deleted
///   held ◀──────────────────────▶ in jeopardy ─────────────────▶ lost
///     └──────────────────────────────────────────────────────────┘
/// ```
///
/// The guard is held while its [`Lease`](crate::Lease) is valid: the connection watches this client's node and
/// renews the lease with committed writes. Until [`valid_until`](crate::Lease::valid_until) no other client is
/// granted the same thing, whatever the network does. Once lost it stays lost.
///
/// Your process can be suspended, or its machine paused, between checking the guard and acting on the result. A guard
/// cannot detect that. So if something must not happen twice, pass the [`token`](Grant::token) to the resource, or
/// write with [`multi`](Grant::multi), which the servers reject once this client's node is deleted.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::{Lock, Released};
/// use zkcells::{ConnExt, MemoryConn, Mode, Multi};
/// let conn = MemoryConn::new();
/// let guard = Lock::new(conn.clone(), "/app/leader").acquire().await?;
/// assert!(guard.is_valid());
/// // Applied only if the lock is still held when the servers process it.
/// guard.multi(Multi::new().create("/app/job", "7", Mode::Persistent)).await?;
/// assert_eq!(guard.release().await, Released::Released);
/// # Ok(()) }
/// ```
///
/// Dropping it releases in the background. So **await [`release`](Self::release) or close the connection before `main`
/// returns**, or the lock can stay until its session expires.
#[must_use = "dropping it releases what is held"]
pub struct Guard {
    held: Arc<Grant>,
    own_node: OwnedNode,
    /// Whether `into_parts` has moved the node out, so that `drop` must not release it.
    is_moved_out: bool,
    /// Shared with `own_node`, so that it cannot start before the node is deleted.
    topo_removal: Option<Arc<TopoRemoval>>,
}

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Released {
    /// It was held until now, and is free.
    Released,
    /// It was lost before the release. This client's node is deleted in the background, as long as the session
    /// is alive.
    WasLost,
    /// It was valid when the release began, but no server confirmed the release in time, or the directory's ACL forbids
    /// the delete. This client's node is deleted in the background, or when the session ends. Other clients wait until then.
    Unconfirmed,
}

impl Guard {
    pub(crate) fn new(held: Grant, mut own_node: OwnedNode) -> Self {
        own_node.set_lease(&held.lease);
        Guard { held: Arc::new(held), own_node, is_moved_out: false, topo_removal: None }
    }

    /// Makes `release` wait for `removal`, because the process may exit afterwards.
    pub(super) fn with_topo_removal(mut self, removal: Option<Arc<TopoRemoval>>) -> Self {
        self.topo_removal = removal;
        self
    }

    /// The grant and this client's node, which now belong to the caller.
    pub(crate) fn into_parts(mut self) -> (Arc<Grant>, OwnedNode) {
        self.is_moved_out = true;
        (self.held.clone(), self.own_node.take())
    }

    /// The grant, for handles such as `Leadership` and `Shard` that share it.
    pub(crate) fn held(&self) -> &Arc<Grant> {
        &self.held
    }

    /// This client's node.
    pub(crate) fn own_node_mut(&mut self) -> &mut OwnedNode {
        &mut self.own_node
    }

    /// Releases, and returns whether it was held until then.
    ///
    /// Waits at most until the guard's lease expires. After that, the result is [`Released::Unconfirmed`].
    ///
    /// # Cancel safety
    ///
    /// The release continues in the background when the future is dropped.
    #[doc(alias = "Unlock")]
    #[doc(alias = "resign")]
    pub async fn release(self) -> Released {
        tokio::task::unconstrained(self.delete_while_valid()).await
    }

    async fn delete_while_valid(mut self) -> Released {
        if !self.is_valid() {
            return Released::WasLost;
        }
        let until = self.valid_until();
        // All users of the lease see its end before the node is deleted.
        self.held.lease.release();
        let released = tokio::select! {
            biased;
            removed = self.own_node.delete() => match removed {
                Removed::Absent => Released::WasLost,
                _ if until.is_past() => Released::Unconfirmed,
                Removed::ByOwner => Released::Released,
                Removed::WithSession => Released::WasLost,
            },
            () = sleep(until.remaining()) => Released::Unconfirmed,
        };
        if let Some(removal) = self.topo_removal.take().and_then(Arc::into_inner) {
            tokio::select! {
                biased;
                () = removal.finish() => {}
                () = sleep(until.remaining()) => {}
            }
        }
        released
    }

    /// Runs `work` while the guard is held, releases it, and returns the result of the work. The work is
    /// dropped at its next await when the guard is lost.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::Lock;
    /// use zkcells::{MemoryConn, Mode, Multi};
    /// let conn = MemoryConn::new();
    /// let guard = Lock::new(conn, "/app/lock").acquire().await?;
    /// let written = guard.run(async |guard| {
    ///     // Applied only if the lock is still held when the servers process it.
    ///     guard.multi(Multi::new().create("/app/job", "7", Mode::Persistent)).await
    /// })
    /// .await??;
    /// assert_eq!(written.len(), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `Revoked` or `SessionExpired` if the guard was lost before the work was done. If the work still reached its end,
    /// for example because it blocked, its result is dropped, since another holder may have run at the same time. The
    /// same applies if only the release discovers the loss, because the loss may have happened during the work.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases.
    pub async fn run<T>(self, work: impl AsyncFnOnce(&Guard) -> T) -> Result<T> {
        let working = Box::pin(async { work(&self).await });
        let done = run_held(&self.held, working).await;
        let done = done.map_err(|loss| loss_error("run", self.path(), loss));
        let held = self.held.clone();
        // A lease reports a deletion late, or not at all in an outage.
        if self.release().await != Released::WasLost || done.is_err() {
            return done;
        }
        let has_expired = held.session().state().is_over();
        let loss = if has_expired { Loss::SessionEnded } else { Loss::Deleted };
        Err(loss_error("run", held.path(), loss))
    }
}

impl Deref for Guard {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.held
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if self.is_moved_out {
            return;
        }
        match self.held.loss() {
            Some(Loss::Deleted) => self.own_node.confirm_gone(),
            // The holder's work may still be running, so a shard must not be acknowledged as handed over.
            Some(Loss::SessionEnded | Loss::Unproven) => self.own_node.forget_release_write(),
            Some(Loss::Released) | None => {}
        }
        self.held.lease.release();
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("path", self.path())
            .field("token", &format_args!("{}", self.token()))
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::recipes::{Election, Lock};

    #[tokio::test]
    async fn a_guard_can_be_watched_from_another_task() {
        let conn = Arc::new(MemoryConn::new());
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        let leader = Election::new(conn.clone(), "/election").campaign().await.unwrap();
        let session = guard.session().id();
        let waits = tokio::spawn(async move { (guard.lost().await, leader.lost().await) });
        conn.ensemble().expire(session);
        assert_eq!(waits.await.unwrap(), (Loss::SessionEnded, Loss::SessionEnded));
        let guard = Lock::new(conn, "/other").acquire().await.unwrap();
        assert_eq!(tokio::spawn(guard.run(async |_| 7)).await.unwrap().unwrap(), 7);
    }
}
