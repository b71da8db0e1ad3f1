//! Applies a transaction exactly once, even if replies are lost and the session expires.
//!
//! The transaction also creates a *receipt*, a persistent node with a random name. So it is safe to send again:
//! if it was applied, the receipt exists, and the repetition fails. The writer then deletes the receipt. A
//! receipt that stays, because its writer died, is deleted by [`sweep`] after a day.
//!
//! A receipt also stays if a copy of the transaction is unaccounted for. With local sessions, a follower can forward
//! that copy later, and only the receipt makes it fail.

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{
    Acl, BindingPin, Children, CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, LeaveWatch, Mode,
    Moment, Multi, MultiOp, MultiReply, Op, Read, ReadReply, Reply, Request, Result, Session, Stat,
    Version, ZkPath, if_exists, wall_clock,
};
use crate::runtime::background::{BACKGROUND, or_pending, sleep};
use crate::runtime::backoff::Backoff;
use crate::runtime::join::join_all;

const PREFIX: &str = "receipt-";
/// How long a transaction with an unknown outcome is sent again.
const RESEND_FOR: Duration = Duration::from_secs(60);
/// The pauses between two copies of a transaction.
const RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// The age at which a receipt is abandoned. It leaves room for `RESEND_FOR` and for clocks that are hours off.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// The most receipts that one sweep examines.
const MAX_SWEPT: usize = 256;
/// [`set_once`] looks for abandoned receipts once in this many versions of a node.
const VERSIONS_PER_SWEEP: i32 = 256;

/// Sets the node `path` exactly once, if it still has the version of `old`. Returns its new stat.
///
/// If the node is ephemeral, or its ACL denies `CREATE`, it is set without a receipt. The call does not outlast
/// `limit`. `pin` comes from the read that returned `old`.
pub(crate) async fn set_once<C: Conn + ?Sized>(
    conn: &C,
    path: &ZkPath,
    data: Bytes,
    old: &Stat,
    acl: &[Acl],
    limit: Option<Moment>,
    pin: &BindingPin,
) -> Result<Stat> {
    if old.num_children > 0 && old.version != 0 && old.version % VERSIONS_PER_SWEEP == 0 {
        tokio::task::unconstrained(until_limit(limit, sweep(conn, path))).await;
    }
    let version = Version::Exact(old.version);
    let set = MultiOp::Set { path: path.clone(), data: data.clone(), version };
    let mut receipt = Receipt::borrowing(conn, path, limit, pin);
    match write_once(&mut receipt, acl, vec![set]).await.map_err(|err| receipt.final_error(err)) {
        Ok(Applied::Now(replies)) => match replies.last() {
            Some(MultiReply::Set(stat)) => Ok(*stat),
            _ => Err(Error::unexpected_reply("multi", path)),
        },
        Ok(Applied::Earlier(receipt)) => Ok(Stat {
            version: old.version.wrapping_add(1),
            ..stat_after_write(old, &receipt, &data)
        }),
        Err(err) if is_receipt_rejected(&err) => {
            match receipt.call(Request::new(Op::Set { data, version }, path.clone())).await? {
                Reply::Stat(stat) => Ok(stat),
                _ => Err(Error::unexpected_reply("set", path)),
            }
        }
        Err(err) => Err(err.at_index(None).at(path)),
    }
}

/// Creates the persistent node `path` exactly once, and returns its stat. `None` if its ACL forbids a receipt.
pub(super) async fn create_once<C: Conn + ?Sized>(
    conn: &C,
    path: &ZkPath,
    data: Bytes,
    options: &CreateOptions,
    limit: Option<Moment>,
    pin: &BindingPin,
) -> Result<Option<Stat>> {
    let create =
        MultiOp::Create { path: path.clone(), data: data.clone(), options: options.clone() };
    let mut receipt = Receipt::borrowing(conn, path, limit, pin);
    let written = write_once(&mut receipt, &options.acl, vec![create]).await;
    let created = match written.map_err(|err| receipt.final_error(err)) {
        Ok(Applied::Earlier(receipt)) => receipt,
        Ok(Applied::Now(replies)) => match replies.last() {
            Some(MultiReply::Created { stat: Some(stat), .. }) => *stat,
            _ => receipt.stat().await.map_err(|err| {
                Error::new("create", path, ErrorKind::OutcomeUnknown)
                    .with_detail("it was created, but its stat could not be read")
                    .with_cause(err)
            })?,
        },
        Err(err) if is_receipt_rejected(&err) => return Ok(None),
        Err(err) => return Err(err.at_index(None).at(path)),
    };
    let Stat { czxid, ctime, .. } = created;
    let empty = Stat { czxid, ctime, pzxid: czxid, ..Stat::default() };
    Ok(Some(stat_after_write(&empty, &created, &data)))
}

/// Awaits `optional` work, or returns `None` at `limit`.
async fn until_limit<T>(limit: Option<Moment>, optional: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        done = optional => Some(done),
        () = or_pending(limit.map(|limit| sleep(limit.remaining()))) => None,
    }
}

/// Whether `err` from [`write_once`] means that the receipt could not be created.
fn is_receipt_rejected(err: &Error) -> bool {
    err.index().is_none()
        && matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::NoChildrenForEphemerals)
}

/// Returns `stat` after the transaction that created `receipt` has written `data`.
fn stat_after_write(stat: &Stat, receipt: &Stat, data: &[u8]) -> Stat {
    let data_length = i32::try_from(data.len()).unwrap_or(i32::MAX);
    Stat { mzxid: receipt.czxid, mtime: receipt.ctime, data_length, ..*stat }
}

/// Which copy of a transaction was applied.
pub(crate) enum Applied {
    /// The last one, with these replies.
    Now(Vec<MultiReply>),
    /// One whose reply was lost. This is the stat of its receipt.
    Earlier(Stat),
}

/// Applies `ops` once, with `receipt`. After an error, the caller may correct its cause and use `receipt` again.
///
/// If the receipt is a child of a new node, `ops` must be only the create of that node.
///
/// # Errors
///
/// - `OutcomeUnknown` if a reply was lost, and no server confirmed or rejected `ops` within a minute.
/// - `NotReplicated` if the source of a `GlobalConn` has applied `ops`.
/// - After any other error, nothing is written so far. Its index refers to `ops`; errors of the receipt have none.
///   A caller that gives up passes it through [`Receipt::final_error`].
pub(crate) async fn write_once(
    receipt: &mut Receipt<'_>,
    acl: &[Acl],
    mut ops: Vec<MultiOp>,
) -> Result<Applied> {
    // Another cell lacks the receipt, and would apply a second copy.
    receipt.pin.get_or_insert_default();
    let creates_parent = matches!(&ops[..], [MultiOp::Create { path, .. }] if receipt.path.parent().as_ref() == Some(path));
    // Once such a write is applied, a late copy fails even without the receipt.
    let is_conditional = creates_parent
        || ops.iter().any(|op| matches!(op, MultiOp::Set { version: Version::Exact(_), .. }));
    // The receipt comes first, unless its parent must be created before it.
    let receipt_index = usize::from(creates_parent);
    ops.splice(receipt_index..receipt_index, receipt.creation(acl).into_ops()?);
    let path = ops.first().map_or_else(ZkPath::root, |op| op.path().clone());
    let give_up = receipt.retry_deadline();
    let mut pauses = RESEND_BACKOFF;
    loop {
        let err = match receipt.call(Request::new(Op::Multi(ops.clone()), path.clone())).await {
            Ok(Reply::Multi(replies)) => {
                if is_conditional {
                    receipt.lost_copies.clear();
                }
                return Ok(Applied::Now(replies));
            }
            Ok(_) => return Err(Error::unexpected_reply("multi", &path)),
            Err(err) => err,
        };
        // Operation 0 creates the receipt or its parent. An existing receipt must come from this transaction, but an
        // existing parent can do so only if an earlier copy was lost.
        let may_be_repetition = !creates_parent || !receipt.lost_copies.is_empty();
        match (err.kind(), err.index()) {
            (ErrorKind::NodeExists, Some(0)) if may_be_repetition => {
                match receipt.committed().await {
                    Ok(Some(stat)) => {
                        // The receipt accounts for one lost copy. Any others can still arrive.
                        receipt.lost_copies.pop();
                        return Ok(Applied::Earlier(stat));
                    }
                    // Another client has created the node, so no copy can.
                    Ok(None) if creates_parent => receipt.lost_copies.clear(),
                    // Another client has deleted the receipt.
                    Ok(None) => {}
                    Err(err) if err.rules().is_outage => {}
                    Err(err) => return Err(receipt.final_error(err.at_index(None))),
                }
            }
            (ErrorKind::NotReplicated, _) => return Err(err),
            (ErrorKind::OutcomeUnknown, _) => receipt.lost_copies.push(err.clone()),
            // No earlier copy has been applied: either none was lost, or operation 0 has passed, so its node was
            // missing.
            (kind, index) if index > Some(0) || receipt.lost_copies.is_empty() => {
                // A late copy would fail the same version check.
                if kind == ErrorKind::BadVersion {
                    receipt.lost_copies.clear();
                }
                receipt.rejected();
                // The caller's indexes do not count the receipt.
                let index = index.filter(|index| *index != receipt_index);
                return Err(err.at_index(index.map(|index| index.saturating_sub(1))));
            }
            _ if err.rules().is_outage => {}
            _ => return Err(receipt.final_error(err)),
        }
        sleep(pauses.next_delay().min(give_up.remaining())).await;
        if give_up.is_past() {
            return Err(receipt.final_error(err));
        }
    }
}

/// The receipt of one transaction. Dropping it deletes its node, unless a lost copy may still arrive.
pub(crate) struct Receipt<'a> {
    send: Box<dyn Fn(Request) -> Pending<Reply> + Send + Sync + 'a>,
    path: ZkPath,
    /// The latest deadline of the transaction.
    limit: Option<Moment>,
    /// Keeps all requests in the same cell, even if the configuration is reloaded.
    pin: Option<BindingPin>,
    /// Whether the node may have been created.
    may_exist: bool,
    /// The errors of the copies of the transaction that may still be applied.
    lost_copies: Vec<Error>,
}

impl<'a> Receipt<'a> {
    pub(crate) fn new(conn: impl Conn, dir: &ZkPath) -> Self {
        Receipt::with_sender(move |request| conn.call(request), dir, None)
    }

    fn borrowing<C: Conn + ?Sized>(
        conn: &'a C,
        dir: &ZkPath,
        limit: Option<Moment>,
        pin: &BindingPin,
    ) -> Self {
        let mut receipt = Receipt::with_sender(move |request| conn.call(request), dir, limit);
        receipt.pin = Some(pin.clone());
        receipt
    }

    fn with_sender(
        send: impl Fn(Request) -> Pending<Reply> + Send + Sync + 'a,
        dir: &ZkPath,
        limit: Option<Moment>,
    ) -> Self {
        let path = dir.child(&format!("{PREFIX}{}", uuid::Uuid::new_v4().simple()));
        Receipt {
            send: Box::new(send),
            path,
            limit,
            pin: None,
            may_exist: false,
            lost_copies: Vec::new(),
        }
    }

    fn call(&self, request: Request) -> Pending<Reply> {
        let request = request.with(|new| new.route.pin = self.pin.clone());
        (self.send)(request.with_chosen_deadline(self.limit).reorderable())
    }

    /// Returns when to stop repeating a request that is first sent now.
    fn retry_deadline(&self) -> Moment {
        let give_up = Moment::after(RESEND_FOR);
        self.limit.map_or(give_up, |limit| limit.min(give_up))
    }

    /// Reads the stat of the receipt of a confirmed transaction, because the reply to a `multi` may lack it.
    async fn stat(&self) -> Result<Stat> {
        let give_up = self.retry_deadline();
        let mut pauses = RESEND_BACKOFF;
        loop {
            match self.call(Request::new(Op::Exists(LeaveWatch::No), self.path.clone())).await {
                Ok(Reply::Exists(Some(stat), _)) => return Ok(stat),
                Ok(_) => return Err(Error::new("exists", &self.path, ErrorKind::NoNode)),
                Err(err) if err.rules().is_outage && !give_up.is_past() => {}
                Err(err) => return Err(err),
            }
            sleep(pauses.next_delay().min(give_up.remaining())).await;
        }
    }

    /// Returns `OutcomeUnknown` if a copy of the transaction is unaccounted for, and otherwise `err`.
    pub(crate) fn final_error(&self, err: Error) -> Error {
        match self.lost_copies.last() {
            Some(unknown) if !err.may_have_applied() => unknown.clone().with_cause(err),
            _ => err,
        }
    }

    /// Returns the start of the transaction.
    pub(crate) fn creation(&mut self, acl: &[Acl]) -> Multi {
        self.may_exist = true;
        Multi::new().create(
            &self.path,
            "",
            CreateOptions::from(Mode::Persistent).with_acl(acl.to_vec()),
        )
    }

    /// Notes that the transaction was not applied, so that there is no node to delete.
    pub(crate) fn rejected(&mut self) {
        self.may_exist = false;
    }

    /// Returns the current session, and keeps all later requests in its cell.
    pub(crate) async fn pin_session(&mut self) -> Result<Session> {
        self.pin.get_or_insert_default();
        match self.call(Request::new(Op::Session, self.path.clone())).await? {
            Reply::Session(session) => Ok(session),
            _ => Err(Error::unexpected_reply("session", &self.path)),
        }
    }

    /// Returns whether the transaction was applied. If it was not, a late copy can no longer be applied either.
    ///
    /// The transaction must have failed with `unknown`, and must check the ephemeral node `fence`. While that node
    /// exists, an ephemeral node takes the receipt's name. After an error, call this again.
    pub(crate) async fn settle(
        &mut self,
        unknown: &Error,
        fence: &ZkPath,
        acl: &[Acl],
    ) -> Result<bool> {
        self.lost_copies = vec![unknown.clone()];
        let options = CreateOptions::from(Mode::Ephemeral).with_acl(acl.to_vec());
        let ops = Multi::new().create(&self.path, "", options).check(fence, Version::Any);
        let request = Request::new(Op::Multi(ops.into_ops()?), self.path.clone());
        let Err(err) = self.call(request).await else { return Ok(false) };
        let is_applied = match (err.kind(), err.index()) {
            (ErrorKind::NoNode, Some(1)) => false,
            // An earlier call may have created the node. If its session has ended since, the node is gone.
            (ErrorKind::NodeExists, Some(0)) => {
                self.committed().await?.is_some_and(|stat| !stat.is_ephemeral())
            }
            _ => return Err(err),
        };
        if is_applied {
            self.lost_copies.clear();
        }
        Ok(is_applied)
    }

    /// Returns the stat of the receipt, if the transaction was applied.
    ///
    /// It writes the receipt, because a write is ordered after the transaction.
    pub(crate) async fn committed(&self) -> Result<Option<Stat>> {
        let set = Op::Set { data: Bytes::new(), version: Version::Any };
        let request = Request::new(set, self.path.clone());
        match if_exists(self.call(request).await)? {
            Some(Reply::Stat(stat)) => Ok(Some(stat)),
            Some(_) => Err(Error::unexpected_reply("set", &self.path)),
            None => Ok(None),
        }
    }
}

impl Drop for Receipt<'_> {
    fn drop(&mut self) {
        if self.may_exist && self.lost_copies.is_empty() {
            let request = Request::new(Op::Delete { version: Version::Any }, self.path.clone());
            self.limit = Some(Moment::after(DEFAULT_TIMEOUT));
            let deleted = self.call(request);
            // If the deletion fails, a later sweep finds the receipt.
            let _ = BACKGROUND.spawn(async { _ = deleted.await });
        }
    }
}

/// Deletes the abandoned receipts in `dir`. Errors are ignored: receipts only take up space.
///
/// The listing is queued before this returns. Nothing is deleted before the future is polled.
pub(crate) fn sweep<'a, C: Conn + ?Sized>(
    conn: &'a C,
    dir: &'a ZkPath,
) -> impl Future<Output = ()> + Send {
    sweep_at(conn, dir, conn.children(dir).start(), SystemTime::UNIX_EPOCH + wall_clock())
}

async fn sweep_at<C: Conn + ?Sized>(
    conn: &C,
    dir: &ZkPath,
    listing: Pending<Children>,
    now: SystemTime,
) {
    let Ok(children) = listing.await else { return };
    let names = children.names.iter().filter(|name| is_receipt(name));
    let paths: Vec<ZkPath> = names.take(MAX_SWEPT).map(|name| dir.child(name)).collect();
    let Ok(stats) = conn.read_many(paths.iter().cloned().map(Read::Exists)).await else { return };
    let abandoned = paths.iter().zip(stats).filter(|(_, stat)| match stat {
        Ok(ReadReply::Exists(Some(stat))) => {
            stat.data_length == 0 && stat.created() + ABANDONED_AFTER < now
        }
        _ => false,
    });
    let delete = |path: &ZkPath| Request::new(Op::Delete { version: Version::Any }, path.clone());
    join_all(abandoned.map(|(path, _)| conn.call(delete(path).reorderable()))).await;
}

/// Whether `name` has the exact form of a receipt's. The other children of a node may have similar names.
fn is_receipt(name: &str) -> bool {
    let id = name.strip_prefix(PREFIX).unwrap_or_default();
    id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::fault::OpKind;

    #[tokio::test]
    async fn a_write_is_applied_once_and_leaves_no_receipt() {
        for fault in [MemoryConn::swallow_reply, MemoryConn::drop_request] {
            let memory = MemoryConn::new();
            memory.create("/dir", "", Mode::Persistent).await.unwrap();
            let conn: Arc<dyn Conn> = Arc::new(memory.ensemble().connect());
            let faulty = memory.ensemble().connect();
            // After this read, the connection can tell that a request was lost. Otherwise the receipt must stay.
            faulty.get("/dir").await.unwrap();
            fault(&faulty, OpKind::Multi);
            let ops = Multi::new().create("/dir/item-", "", Mode::PersistentSequential);
            let faulty: Arc<dyn Conn> = Arc::new(faulty);
            let dir = ZkPath::new("/dir").unwrap();
            write_once(&mut Receipt::new(faulty.clone(), &dir), &[], ops.into_ops().unwrap())
                .await
                .unwrap();
            faulty.sync("/dir").await.unwrap();
            assert_eq!(conn.children("/dir").await.unwrap().names, ["item-0000000001"]);
        }
    }

    #[tokio::test]
    async fn a_sweep_deletes_only_abandoned_receipts() {
        let conn = MemoryConn::new();
        let receipt = format!("/dir/receipt-{}", "a".repeat(32));
        for path in ["/dir", "/dir/receipt-2024", &receipt] {
            conn.create(path, "", Mode::Persistent).await.unwrap();
        }
        let dir = ZkPath::new("/dir").unwrap();
        let created = conn.get("/dir").await.unwrap().stat.created();
        sweep_at(&conn, &dir, conn.children(&dir).start(), created + ABANDONED_AFTER / 2).await;
        assert_eq!(conn.children("/dir").await.unwrap().names.len(), 2);
        sweep_at(&conn, &dir, conn.children(&dir).start(), created + ABANDONED_AFTER * 2).await;
        assert_eq!(conn.children("/dir").await.unwrap().names, ["receipt-2024"]);
    }
}
