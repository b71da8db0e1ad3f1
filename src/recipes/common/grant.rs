//! The common part of every guard: a lease on its node, and a fencing token.

use tokio::task::unconstrained;

use super::token::Token;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Call, ConnExt, Pending};
use crate::model::{
    Error, ErrorKind, Lease, Loss, Moment, Multi, MultiOp, MultiReply, Session, SessionState,
    Version, ZkPath,
};
use crate::runtime::background::{or_pending, sleep};

/// The state of a [`Grant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum GuardState {
    /// Renewed recently.
    Held,
    /// Still held, but no server is reachable, or the last renewal was long ago. Without a renewal before
    /// [`valid_until`](Lease::valid_until), it is lost.
    Jeopardy,
    /// No longer held. Final.
    Lost,
}

/// What the holder of a lock or another recipe has: a [`Lease`] on this client's node, and a fencing token.
///
/// Guards dereference to their `Grant`, so they have its methods. Code that works with any kind of guard takes a
/// `&Grant`:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::{Grant, Lock};
/// use zkcells::{Lease, MemoryConn};
/// let guard = Lock::new(MemoryConn::new(), "/app/lock").acquire().await?;
/// let grant: &Grant = &guard;
/// let lease: &Lease = grant.lease();
/// println!("{} is held with token {}", lease.path(), grant.token());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Grant {
    pub(crate) conn: ScopedConn,
    pub(crate) lease: Lease,
    pub(crate) token: Token,
}

impl Grant {
    /// Returns the connection, bound to the session of the grant. Its writes are reorderable.
    ///
    /// It is for `zk lock`, and hidden because those writes do not keep the order that `Conn` promises.
    #[doc(hidden)]
    pub fn session_conn(&self) -> &dyn crate::conn::Conn {
        &self.conn
    }

    /// The fencing token, for resources that reject older tokens.
    pub fn token(&self) -> &Token {
        &self.token
    }

    /// The lease on this client's node.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// This client's node.
    pub fn path(&self) -> &ZkPath {
        self.lease.path()
    }

    /// Whether it is held now. No I/O.
    pub fn is_valid(&self) -> bool {
        self.lease.is_valid()
    }

    /// The time until which no other client is granted the same thing, based on the renewals so far.
    pub fn valid_until(&self) -> Moment {
        self.lease.valid_until()
    }

    /// Why it is lost; `None` while it is held. No I/O.
    pub fn loss(&self) -> Option<Loss> {
        self.lease.loss()
    }

    /// The session that holds it.
    pub fn session(&self) -> &Session {
        self.lease.session()
    }

    /// Waits until it is lost, and returns the reason.
    ///
    /// The future is ready whenever [`is_valid`](Self::is_valid) is false, however busy the task is. In a `biased`
    /// `select!`, put it first, because Tokio never polls a branch behind one that is always ready.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect; a later call waits again.
    pub async fn lost(&self) -> Loss {
        unconstrained(self.wait_for_loss()).await
    }

    async fn wait_for_loss(&self) -> Loss {
        loop {
            // A connection that is too stalled to renew the lease cannot report its end either.
            let deadline = self.lease.deadline().map(|deadline| sleep(deadline.remaining()));
            tokio::select! {
                biased;
                loss = self.lease.lost() => return loss,
                () = or_pending(deadline) => {}
            }
        }
    }

    /// The state at this moment. No I/O.
    pub fn state(&self) -> GuardState {
        if !self.is_valid() {
            return GuardState::Lost;
        }
        let expires_soon = self.valid_until().remaining() < self.session().timeout() / 6;
        if expires_soon || self.session().state() != SessionState::Connected {
            return GuardState::Jeopardy;
        }
        GuardState::Held
    }

    /// Writes `ops` only if this client's node exists when the servers apply them: a `multi` in this client's
    /// session that begins with a check of the node. It is not resent after the lease is lost.
    ///
    /// The servers check the node by its name, which is safe because the default names of locks, elections and
    /// semaphores never repeat. But a name without an id, as in Vitess's layouts or a `QueueLock`, repeats if another
    /// client deletes the directory while it is in use. The check can then pass for another holder's node, until this
    /// client's lease reports the deletion.
    ///
    /// # Errors
    ///
    /// `Revoked` or `SessionExpired` if the grant is lost. Otherwise the errors of [`ConnExt::multi`]; their
    /// indexes refer to `ops`. If the recipe's connection is [idempotent](ScopedConn::with_idempotence), `ops` must be
    /// safe to repeat.
    pub fn multi(&self, ops: impl Into<Multi>) -> Call<'_, Vec<MultiReply>> {
        let ops = ops.into();
        // These writes are the caller's, so they keep their order.
        let conn = self.conn.clone().without_reordering();
        Call::new(move |deadline| self.multi_if_held(conn, ops, deadline))
    }

    /// Same as [`multi`](Self::multi), for a write that its recipe awaits before the next one.
    pub(crate) fn multi_reorderable(&self, ops: Multi) -> Pending<Vec<MultiReply>> {
        self.multi_if_held(self.conn.clone(), ops, None)
    }

    /// Sends the fenced transaction through `conn`, which must be bound to the session of the grant.
    pub(crate) fn multi_if_held(
        &self,
        conn: ScopedConn,
        ops: Multi,
        deadline: Option<Moment>,
    ) -> Pending<Vec<MultiReply>> {
        if let Some(loss) = self.loss() {
            return Pending::ready(Err(loss_error("multi", self.path(), loss)));
        }
        let ops = match ops.into_ops() {
            Ok(ops) => ops,
            Err(err) => return Pending::ready(Err(err.with_op("multi"))),
        };
        let path = self.path().clone();
        let check = MultiOp::Check { path: path.clone(), version: Version::Any };
        let ops: Multi = std::iter::once(check).chain(ops).collect();
        let conn = conn.with_lease(&self.lease);
        let written = conn.multi(ops).start_by(deadline).map_err(move |err| match err.index() {
            Some(0) if err.kind() == ErrorKind::NoNode => {
                loss_error("multi", &path, Loss::Deleted).after_write_if(err.may_have_applied())
            }
            Some(0) => Error::new("multi", &path, err.kind()),
            Some(index) => err.with_index(index - 1),
            None => err,
        });
        written.and_then(|replies| Ok(replies.into_iter().skip(1).collect()))
    }
}

/// The error for a `loss` of the node at `path`.
pub(crate) fn loss_error(op: &'static str, path: &ZkPath, loss: Loss) -> Error {
    match loss {
        Loss::Deleted | Loss::Released => Error::new(op, path, ErrorKind::Revoked),
        Loss::SessionEnded => Error::new(op, path, ErrorKind::SessionExpired),
        Loss::Unproven => Error::new(op, path, ErrorKind::SessionExpired)
            .with_detail("no server confirmed the session in time, so it may have expired"),
    }
}
