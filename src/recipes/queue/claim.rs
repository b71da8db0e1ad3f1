//! `Claim`: the guard of one item, and the transaction that creates it.
//!
//! A claim's node is named after its item, so only one worker can create it. In the native layout, the same
//! transaction creates and deletes a child of the item. The item's `cversion` thus counts its claims, also those
//! of workers that died, and the data need not be written again.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::mpsc;

use super::backlog::Ticket;
use super::layout::{Dirs, acl_for_move, attempts, first_name};
use super::removal::{Removal, acknowledge, remove};
use super::{Queue, SetAsideReason};
use crate::conn::ConnExt;
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Loss, Mode, Multi, MultiOp, Node, Read, ReadReply,
    Result, Session, Stat, Version, ZkPath, if_exists, wall_clock,
};
use crate::recipes::common::directory::create_if_missing;
use crate::recipes::common::{
    Grant, Guard, Json as _, LockMode, Owner, Released, Token, WaitLimit, random_id,
};
use crate::runtime::background::{BACKGROUND, or_pending};
use crate::runtime::join::{join_all, try_join_all};

/// A worker's exclusive right to one item of a [`Queue`]. It is a guard, with a lease and a fencing token.
///
/// [`ack`](Self::ack) removes the item. Dropping the claim gives the item back, in its old position. If the
/// worker dies, the item is free when its session expires.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::Queue;
/// use zkcells::{MemoryConn, Mode, Multi};
/// let queue = Queue::new(MemoryConn::new(), "/app/jobs");
/// queue.put("resize a.png").await?;
/// drop(queue.take().await?);
///
/// let mut claim = queue.take().await?;
/// assert_eq!(claim.attempt(), Some(2));
/// tokio::select! {
///     biased;
///     _ = claim.lost() => return Ok(()), // Another worker gets the item.
///     () = async { /* the work */ } => {}
/// }
/// // The result is stored if, and only if, the item is removed.
/// claim.ack_with(Multi::new().create("/app/a.png", "done", Mode::Persistent)).await?;
/// # Ok(()) }
/// ```
#[must_use = "dropping it gives the item back"]
pub struct Claim {
    /// Declared before `ticket`, so that the deletion is queued before another task can choose the item.
    pub(super) guard: ClaimGuard,
    pub(super) ticket: Ticket,
    data: Bytes,
    /// The later messages in the same node, in Curator's layout.
    pub(super) rest: Vec<Bytes>,
    /// The item's stat after it was claimed.
    pub(super) stat: Stat,
    pub(super) context: Arc<ClaimContext>,
}

/// What all claims of one transaction share.
pub(super) struct ClaimContext {
    pub(super) conn: ScopedConn,
    pub(super) dirs: Dirs,
    pub(super) acl: Vec<Acl>,
    max_attempts: Option<u32>,
}

/// A `Guard` whose node may have been deleted by a transaction without a reply.
pub(super) struct ClaimGuard {
    /// `None` once the item is removed.
    pub(super) inner: Option<Guard>,
    /// The grant of `inner`, to which `Claim` still dereferences after the item is removed.
    pub(super) grant: Arc<Grant>,
    pub(super) removal: Removal,
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        if let (Some(guard), Removal::Unknown(_)) = (&mut self.inner, &self.removal) {
            // The name may be another worker's by now.
            guard.own_node_mut().confirm_gone();
        }
    }
}

impl Claim {
    /// The name with which the item's node was stored. It stays the same across attempts.
    pub fn name(&self) -> &str {
        let name = self.ticket.item.name();
        if self.context.dirs.is_native() { first_name(name) } else { name }
    }

    /// The item's data.
    pub fn data(&self) -> &Bytes {
        &self.data
    }

    /// How often the item has been claimed, this claim included. `None` unless the layout is native.
    pub fn attempt(&self) -> Option<u32> {
        self.context.dirs.is_native().then(|| attempts(self.ticket.item.name(), &self.stat))
    }

    /// Removes the item. Of all claims on an item, at most one removes it.
    ///
    /// If an operator deletes this claim while the request is lost, the call can succeed although it was another worker
    /// that removed the item. [`ack_with`](Self::ack_with) can tell these cases apart if you give it at least one
    /// operation.
    ///
    /// # Errors
    ///
    /// - `Revoked` or `SessionExpired` if the claim was lost. This call has removed nothing.
    /// - `OutcomeUnknown` if the reply was lost, and then the session ended and the item is gone: another worker
    ///   may have removed it. Also if no server responds for two session timeouts after the request's deadline, which
    ///   makes about 70 s by default.
    ///
    /// After other errors the item is given back.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the item is either removed or given back.
    #[doc(alias = "consume")]
    pub async fn ack(mut self) -> Result<()> {
        self.ack_with(Multi::new()).await
    }

    /// Removes the item and applies `ops`, in one transaction. So `ops` are applied at most once per item.
    ///
    /// # Errors
    ///
    /// - The errors of [`ConnExt::multi`], with indexes into `ops`. If `ops` are rejected, for example with
    ///   `BadVersion`, the claim is still held, so you can try again with other operations.
    /// - `BadArguments` without an index if the claim has already been acknowledged.
    /// - The errors of [`ack`](Self::ack). But only an outage causes `OutcomeUnknown` here, because the transaction
    ///   creates a receipt node, which shows its outcome even after a session expiry. Deleting the receipt costs one
    ///   more request.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction is applied or not. A later call finds out which, and fails with
    /// `BadArguments` if it was.
    pub async fn ack_with(&mut self, ops: impl Into<Multi>) -> Result<()> {
        let ops = ops.into().into_ops().map_err(|err| err.with_op("ack"))?;
        acknowledge(std::slice::from_mut(self), ops).await
    }

    /// Whether an acknowledgement is known to have been applied.
    pub(super) fn is_acknowledged(&self) -> bool {
        matches!(self.guard.removal, Removal::Done)
    }

    /// Moves the item to the queue's directory `failed`, where no worker takes it until [`Queue::requeue`].
    ///
    /// Its [reason](SetAsideReason) is `Attempts` if this was its last attempt, and otherwise `Rejected`.
    ///
    /// # Errors
    ///
    /// The errors of [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the item is either set aside or given back.
    #[doc(alias = "dead letter")]
    pub async fn set_aside(self) -> Result<()> {
        let reason = if self.is_last_attempt() {
            SetAsideReason::Attempts
        } else {
            SetAsideReason::Rejected
        };
        self.set_aside_for(reason).await.map(drop)
    }

    /// Sets the item aside, and returns its new path.
    pub(super) async fn set_aside_for(self, reason: SetAsideReason) -> Result<ZkPath> {
        let path = self.context.dirs.failed.child(&reason.name_for(self.name()));
        self.move_to(path.clone()).await.map_err(|err| err.with_op("set_aside"))?;
        Ok(path)
    }

    pub(super) fn is_last_attempt(&self) -> bool {
        self.attempt().zip(self.context.max_attempts).is_some_and(|(attempt, max)| attempt >= max)
    }

    /// Gives the item back after a failed attempt. No worker takes it for `delay`, and other items are delivered
    /// meanwhile.
    ///
    /// When the delay is over, the item goes before the undelayed items of its priority. But retries take turns with new
    /// items, so items that keep failing cannot starve the others. After a worker has taken a retried item, it prefers a
    /// new item of any priority. If that retry fails again, the worker and its clones prefer new items for as long as
    /// the retry took.
    ///
    /// # Errors
    ///
    /// `BadArguments` unless the layout is native, and the errors of [`ack`](Self::ack). The item is then given back
    /// without a delay, unless the error reports that it may have been written.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the item is given back with or without the delay.
    pub async fn retry_after(self, delay: Duration) -> Result<()> {
        let attempts = self.attempt();
        self.give_back(delay, attempts).await.map_err(|err| err.with_op("retry_after"))
    }

    /// Like [`retry_after`](Self::retry_after), but this attempt does not count. Use it if the item is not to blame.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use {std::time::Duration, zkcells::{MemoryConn, recipes::Queue}};
    /// let queue = Queue::new(MemoryConn::new(), "/app/jobs").with_max_attempts(2);
    /// queue.put("send mail").await?;
    /// // The mail server is down.
    /// queue.take().await?.postpone(Duration::from_millis(10)).await?;
    /// // The mail server rejects this mail.
    /// queue.take().await?.retry_after(Duration::from_millis(10)).await?;
    /// assert_eq!(queue.take().await?.attempt(), Some(2));
    /// # Ok(()) }
    /// ```
    ///
    /// Errors and cancel safety are the same as for `retry_after`. If the item is given back without the delay, the
    /// attempt counts.
    pub async fn postpone(self, delay: Duration) -> Result<()> {
        let attempts = self.attempt().map(|attempt| attempt.saturating_sub(1));
        self.give_back(delay, attempts).await.map_err(|err| err.with_op("postpone"))
    }

    async fn give_back(self, delay: Duration, attempts: Option<u32>) -> Result<()> {
        let item = &self.ticket.item;
        let refuse = |why| Error::new("", item, ErrorKind::BadArguments).with_detail(why);
        let attempts =
            attempts.ok_or_else(|| refuse("a delay needs the native layout; use release"))?;
        let path =
            self.context.dirs.postponed(item.name(), wall_clock().saturating_add(delay), attempts);
        let path = path.ok_or_else(|| refuse("the delay is too long"))?;
        self.move_to(path).await
    }

    /// Removes the item and creates `path` with its data, in one transaction.
    async fn move_to(mut self, path: ZkPath) -> Result<()> {
        let context = self.context.clone();
        let dir = path.parent().unwrap_or_else(ZkPath::root);
        let acl = acl_for_move(&self.conn, &self.ticket.item, &context.acl).await?;
        let options = CreateOptions::default().with_acl(acl.clone());
        let copy = vec![MultiOp::Create { path, data: self.data.clone(), options }];
        let mut moved = remove(std::slice::from_mut(&mut self), copy.clone()).await;
        // A lane for delayed items is created only when it is first needed.
        if moved.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoNode) {
            create_if_missing(&context.conn, &dir, &[], &acl).await?;
            moved = remove(std::slice::from_mut(&mut self), copy).await;
        }
        moved.map_err(|err| err.at_index(None))
    }

    /// Gives the item back, and waits for that as [`Guard::release`] does.
    #[doc(alias = "nack")]
    pub async fn release(mut self) -> Released {
        if matches!(self.guard.removal, Removal::Unknown(_)) {
            // A plain delete could hit another worker's claim. Dropping `self` reads the node before it deletes it.
            return Released::Unconfirmed;
        }
        let Some(guard) = self.guard.inner.take() else { return Released::WasLost };
        guard.release().await
    }

    /// Unpacks the node's data. Returns `false`, and keeps the data as it is, if it cannot be decoded.
    pub(super) fn decode(&mut self) -> bool {
        let Some((first, rest)) = self.context.dirs.decode(self.data.clone()) else { return false };
        self.data = first;
        self.rest = rest;
        true
    }
}

impl Deref for Claim {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.guard.grant
    }
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim")
            .field("item", &self.ticket.item)
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

/// Claims all items of `tickets`, or none. Their data is not decoded yet.
///
/// `is_contended` means that other workers are taking items too, so that the transaction may well fail.
///
/// # Errors
///
/// `NodeExists` or `NoNode` if another worker was faster. `NotSent` or `Timeout` during an outage, if `limit` does not
/// allow waiting. The attempt then continues as if the future had been dropped.
///
/// # Cancel safety
///
/// If the future is dropped, the claims are completed in the background and given back.
pub(super) async fn claim(
    queue: &Queue,
    dirs: &Dirs,
    session: Session,
    tickets: Vec<Ticket>,
    is_contended: bool,
    limit: &WaitLimit,
) -> Result<Vec<Claim>> {
    let context = ClaimContext {
        conn: queue.conn.clone(),
        dirs: dirs.clone(),
        acl: queue.acl.clone(),
        max_attempts: queue.max_attempts,
    };
    let conn = queue.conn.clone().with_session(&session);
    let (fail_early, mut early_failure) = mpsc::channel(1);
    let attempt = Attempt {
        context: Arc::new(context),
        conn,
        session,
        owner: Owner::here(&random_id()).to_json(),
        limit: limit.clone(),
        fail_early,
    };
    let mut running = MustFinish {
        future: Some(Box::pin(attempt.run(tickets, is_contended))),
        has_attempt_limit: queue.max_attempts.is_some(),
    };
    let claims = tokio::select! {
        biased;
        claims = or_pending(running.future.as_mut()) => claims,
        Some(err) = early_failure.recv() => return Err(err),
    };
    // Otherwise `MustFinish` would poll the finished future again in the background.
    running.future = None;
    claims
}

/// A future that continues in the background if it is dropped, and then gives its claims back.
struct MustFinish {
    future: Option<BoxFuture<'static, Result<Vec<Claim>>>>,
    has_attempt_limit: bool,
}

impl Drop for MustFinish {
    fn drop(&mut self) {
        let Some(running) = self.future.take() else { return };
        let has_attempt_limit = self.has_attempt_limit;
        // Without the background thread, the claims end with the session.
        let _ = BACKGROUND.spawn(async move {
            let claims = running.await.unwrap_or_default();
            if has_attempt_limit {
                // The items were not delivered, so the attempt must not count. An error gives them back, too.
                let postponed: Vec<_> =
                    claims.into_iter().map(|claim| claim.postpone(Duration::ZERO)).collect();
                join_all(postponed).await;
            }
        });
    }
}

/// One transaction that creates claims.
struct Attempt {
    context: Arc<ClaimContext>,
    conn: ScopedConn,
    session: Session,
    /// The data of its claims. Its random id identifies them after a lost reply.
    owner: Vec<u8>,
    limit: WaitLimit,
    /// Gives the caller an error, while the attempt continues.
    fail_early: mpsc::Sender<Error>,
}

impl Attempt {
    /// Creates the claims at once, then reads the items and takes a lease on each claim.
    async fn run(self, tickets: Vec<Ticket>, is_contended: bool) -> Result<Vec<Claim>> {
        let dirs = &self.context.dirs;
        let paths: Vec<ZkPath> =
            tickets.iter().map(|ticket| dirs.claims.child(ticket.item.name())).collect();
        let written = self.conn.multi(self.ops(&tickets, &paths)).start();
        // Older servers return no stat for a multi, so one claim is read too.
        let reads = paths.iter().take(1).chain(tickets.iter().map(|ticket| &ticket.item));
        let read = || self.conn.read_many(reads.clone().cloned().map(Read::Get)).start();
        // Reads that are pipelined behind the transaction save a round trip. Under contention they wait for its result,
        // because a lost race would transfer the items' data for nothing.
        let early = (!is_contended).then(read);
        let found = match written.await {
            // Only reads behind a confirmed transaction are known to show its effects.
            Ok(_) => nodes(early.unwrap_or_else(read).await).ok(),
            Err(err) if err.may_have_applied() => None,
            Err(err) => return Err(err),
        };
        let found = found.filter(|found| found.first().is_some_and(|it| it.data == self.owner));
        let stats = match found.as_ref().and_then(|found| found.first()) {
            // One transaction has created all claims with the same data, so they have the same stat.
            Some(claim) => vec![Some(claim.stat); paths.len()],
            // The reply was lost, a read has failed, or the first claim is not ours. Any claim that this attempt
            // has created must still be found, or it would block its item until the session ends.
            None => self.find_claims(&paths).await?,
        };
        // From here on, every error deletes the claims.
        let owned: Vec<_> = paths
            .iter()
            .zip(stats)
            .filter_map(|(path, stat)| Some(self.own(path, stat?)))
            .collect();
        if owned.len() < paths.len() {
            // The caller treats this like a lost race, and chooses items again.
            return Err(Error::new("take", &dirs.claims, ErrorKind::NodeExists));
        }
        let items = match found {
            Some(found) => found,
            None => nodes(read().await)?,
        };
        let leases = paths
            .iter()
            .zip(&owned)
            .map(|(path, (_, stat))| self.conn.lease_seen(path, stat).start());
        let leases = try_join_all(leases).await?;
        if let Some(late) = leases.iter().find(|lease| !lease.is_valid()) {
            let has_expired = late.loss() == Some(Loss::SessionEnded);
            let kind = if has_expired { ErrorKind::SessionExpired } else { ErrorKind::Timeout };
            return Err(Error::new("take", late.path(), kind));
        }
        // `items` starts with the claim that was read for its stat.
        let parts = tickets.into_iter().zip(items.into_iter().skip(1)).zip(owned).zip(leases);
        let claims =
            parts.map(|(((mut ticket, Node { data, stat }), (node, claim_stat)), lease)| {
                ticket.note_claim(&lease);
                let token = Token::of(&self.session, LockMode::Exclusive, claim_stat.czxid);
                let guard = Guard::new(Grant { conn: self.conn.clone(), lease, token }, node);
                let guard = ClaimGuard {
                    grant: guard.held().clone(),
                    inner: Some(guard),
                    removal: Removal::NotDone,
                };
                Claim { guard, ticket, data, rest: Vec::new(), stat, context: self.context.clone() }
            });
        Ok(claims.collect())
    }

    fn ops(&self, tickets: &[Ticket], claims: &[ZkPath]) -> Multi {
        let options = |mode: Mode| CreateOptions::from(mode).with_acl(self.context.acl.clone());
        let mut ops = Multi::new();
        let mark_name = format!("attempt-{:x}", fastrand::u32(..));
        for (Ticket { item, .. }, claim) in tickets.iter().zip(claims) {
            ops = ops.create(claim, &self.owner, options(Mode::Ephemeral));
            // Both branches fail if the item is gone, so a removed item cannot be claimed.
            ops = if self.context.dirs.is_native() {
                let mark = item.child(&mark_name);
                ops.create(&mark, "", options(Mode::Persistent)).delete(&mark, Version::Any)
            } else {
                ops.check(item, Version::Any)
            };
        }
        ops
    }

    /// Returns the stats of the claims at `paths` that this attempt has created.
    ///
    /// # Errors
    ///
    /// Only errors that a retry cannot fix, because a claim that is not found blocks its item.
    async fn find_claims(&self, paths: &[ZkPath]) -> Result<Vec<Option<Stat>>> {
        let in_background = WaitLimit::none(self.limit.op, self.limit.path.clone());
        loop {
            // After a reconnect, the server may not have applied the transaction yet.
            let synced = self.conn.sync(&self.context.dirs.claims).start();
            let claims = paths.iter().map(|path| self.conn.get(path).start()).collect::<Vec<_>>();
            let claims =
                try_join_all(claims.into_iter().map(|claim| FutureExt::map(claim, if_exists)));
            match synced.await.and(claims.await) {
                Ok(claims) => {
                    let ours = |claim: Option<Node>| {
                        claim.filter(|it| it.data == self.owner).map(|it| it.stat)
                    };
                    return Ok(claims.into_iter().map(ours).collect());
                }
                Err(err) => {
                    if let Err(err) = self.limit.pause_after(&self.conn, err).await {
                        // If this fails, the caller has an earlier error, or has dropped the future.
                        let _ = self.fail_early.try_send(err.clone());
                        in_background.pause_after(&self.conn, err).await?;
                    }
                }
            }
        }
    }

    /// Returns a handle that deletes `claim` when it is dropped, together with `stat`.
    fn own(&self, claim: &ZkPath, stat: Stat) -> (OwnedNode, Stat) {
        let mut node = OwnedNode::new(self.conn.clone(), &self.session, claim, &stat);
        let dirs = &self.context.dirs;
        if dirs.is_curator() {
            node.on_release_write(dirs.wake_up_writes(), None);
        }
        (node, stat)
    }
}

/// Returns the nodes of a `read_many`, or its first error.
fn nodes(replies: Result<Vec<Result<ReadReply>>>) -> Result<Vec<Node>> {
    let node = |reply| match reply {
        Ok(ReadReply::Node(node)) => Ok(node),
        Ok(_) => Err(Error::from(ErrorKind::Unexpected)),
        Err(err) => Err(err),
    };
    replies?.into_iter().map(node).collect()
}
