//! `Fence`: makes a put depend on a grant, and adds the caller's operations to its transaction.
//!
//! A plain put sends its transaction again until its receipt exists. A fenced transaction can only be sent in the
//! grant's session, which may have expired. So after a lost reply, its receipt is [settled](Receipt::settle) instead.

use std::time::Duration;

use futures::future::BoxFuture;

use super::Queue;
use super::layout::Dirs;
use crate::conn::ConnExt as _;
use crate::conn::receipt::Receipt;
use crate::conn::scoped::ScopedConn;
use crate::model::{Error, ErrorKind, Moment, MultiOp, Result, Session};
use crate::recipes::common::{Grant, WaitLimit, loss_error};

/// How long a put tries to find out the outcome of its transaction.
const SETTLE_FOR: Duration = Duration::from_secs(60);
/// How often a transaction may be lost. Each loss leaves an ephemeral node, and a server may drop it every time.
const MAX_LOST_REQUESTS: u32 = 10;

/// The grant and the operations of [`Queue::put_with`].
pub(super) struct Fence {
    /// The caller's grant, with the queue's connection.
    grant: Grant,
    /// The connection of the caller's grant.
    grant_conn: ScopedConn,
    ops: Vec<MultiOp>,
}

impl Fence {
    pub(super) fn new(queue: &Queue, grant: &Grant, ops: Vec<MultiOp>) -> Fence {
        let conn = queue.conn.clone().with_session(grant.session());
        let grant_conn = grant.conn.clone();
        let grant = Grant { conn, lease: grant.lease.clone(), token: grant.token.clone() };
        Fence { grant, grant_conn, ops }
    }

    /// Fails if the grant is lost, or `session`, which is that of the queue, is not its own.
    pub(super) async fn check(&self, session: impl Future<Output = Result<Session>>) -> Result<()> {
        // The grant is also lost if its session has ended while a new one was opened.
        let session = tokio::select! {
            biased;
            err = self.lost() => return Err(err),
            session = session => session?,
        };
        if let Some(loss) = self.grant.loss() {
            return Err(loss_error("put", self.grant.path(), loss));
        }
        let own = self.grant.session();
        if own.is_same(&session) && own.cell() == session.cell() {
            return Ok(());
        }
        let (kind, why) = if own.cell() == session.cell() {
            (ErrorKind::BadArguments, "the grant has another session; use one connection for both")
        } else {
            (ErrorKind::CrossCell, "the grant is in another cell; keep the queue in its cell")
        };
        Err(Error::new("put", self.grant.path(), kind).with_detail(why))
    }

    /// Returns a future like `end` that also resolves when the grant is lost.
    pub(super) fn or_lost<'a>(&'a self, end: BoxFuture<'a, Error>) -> BoxFuture<'a, Error> {
        Box::pin(async {
            tokio::select! {
                biased;
                err = self.lost() => err,
                err = end => err,
            }
        })
    }

    async fn lost(&self) -> Error {
        loss_error("put", self.grant.path(), self.grant.lost().await)
    }

    /// Applies `ops` and then the caller's operations, at most once.
    ///
    /// # Errors
    ///
    /// Only after `OutcomeUnknown` can they have been applied. An index counts from the first of `ops`.
    pub(super) async fn write(&self, queue: &Queue, dirs: &Dirs, ops: Vec<MultiOp>) -> Result<()> {
        for _ in 0..MAX_LOST_REQUESTS {
            let mut receipt = Receipt::new(queue.conn.clone(), &dirs.receipts);
            self.check(receipt.pin_session()).await?;
            let mut multi = receipt.creation(&queue.acl);
            multi.extend(ops.iter().chain(&self.ops).cloned());
            let Err(err) = self.grant.multi_reorderable(multi).await else { return Ok(()) };
            if !err.may_have_applied() {
                receipt.rejected();
                return Err(self.explain(err).await);
            }
            if err.kind() == ErrorKind::NotReplicated {
                return Err(
                    Error::new("put", &dirs.root, ErrorKind::OutcomeUnknown).with_cause(err)
                );
            }
            if self.was_applied(queue, dirs, &mut receipt, &err).await? {
                return Ok(());
            }
        }
        let why = "the connection broke each time that the transaction was sent; check that it is below jute.maxbuffer";
        Err(Error::new("put", &dirs.root, ErrorKind::NotSent).with_detail(why))
    }

    /// Returns the error for a transaction that was rejected with `err`.
    async fn explain(&self, err: Error) -> Error {
        // Two connections can share a session and differ in their roots. Then the check has missed the grant's node.
        if err.kind() == ErrorKind::Revoked
            && self.grant.is_valid()
            && let Ok(Some(stat)) = self.grant_conn.exists(self.grant.path()).await
            && self.grant.session().owns(&stat)
        {
            let why = "the grant's connection has another root; use one connection for both";
            return Error::new("put", self.grant.path(), ErrorKind::BadArguments).with_detail(why);
        }
        // Operation 0 creates the receipt.
        let index = err.index().and_then(|index| index.checked_sub(1));
        err.at_index(index)
    }

    /// Finds out whether the transaction with `receipt`, which has failed with `unknown`, was applied.
    async fn was_applied(
        &self,
        queue: &Queue,
        dirs: &Dirs,
        receipt: &mut Receipt<'_>,
        unknown: &Error,
    ) -> Result<bool> {
        let give_up = Moment::after(SETTLE_FOR);
        let limit = WaitLimit::none("put", dirs.root.clone());
        loop {
            let err = match receipt.settle(unknown, self.grant.path(), &queue.acl).await {
                Ok(is_applied) => return Ok(is_applied),
                Err(err) => err,
            };
            if give_up.is_past() || limit.pause_after(&queue.conn, err.clone()).await.is_err() {
                return Err(limit.error(ErrorKind::OutcomeUnknown).with_cause(err));
            }
        }
    }
}
