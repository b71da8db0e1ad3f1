//! Applies a transaction exactly once, even if replies are lost and the session expires.
//!
//! The transaction also creates a *receipt*, a persistent node with a random name. So it is safe to send again:
//! if it was applied, the receipt exists, and the repetition fails. The writer then deletes the receipt. A
//! receipt that stays, because its writer died, is deleted by [`sweep`] after a day.
//!
//! A receipt also stays if a copy of the transaction is unaccounted for. With local sessions, a follower can forward
//! that copy later, and only the receipt makes it fail.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::node_names::random_id;
use super::retry::LONG_PAUSE;
use crate::conn::order::Reorderable;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Ack, Acl, CreateOptions, Error, ErrorKind, Mode, Moment, Multi, MultiOp, Op, Read, ReadReply,
    Request, Result, Version, ZkPath, if_exists, wall_clock,
};
use crate::runtime::background::{BACKGROUND, sleep};
use crate::runtime::backoff::Backoff;

const PREFIX: &str = "receipt-";
/// How long a transaction with an unknown outcome is sent again.
const RESEND_FOR: Duration = Duration::from_secs(60);
/// The age at which a receipt is abandoned. It leaves room for `RESEND_FOR` and for clocks that are hours off.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// The most receipts that one sweep examines.
const MAX_SWEPT: usize = 256;

/// Applies `ops` once, with `receipt`. After an error, the caller may correct its cause and use `receipt` again.
///
/// # Errors
///
/// - `OutcomeUnknown` if a reply was lost, and no server confirmed or rejected `ops` within a minute.
/// - `NotReplicated` if the primary of a replicated cell has applied `ops`.
/// - After any other error, nothing is written so far. Its index refers to `ops`; errors of the receipt have none.
///   A caller that gives up passes it through [`Receipt::final_error`].
pub(crate) async fn write_once(
    receipt: &mut Receipt,
    acl: &[Acl],
    ops: Vec<MultiOp>,
) -> Result<()> {
    // Such a version stops a late copy, too.
    let uses_up_version =
        ops.iter().any(|op| matches!(op, MultiOp::Set { version: Version::Exact(_), .. }));
    let mut steps = receipt.creation(acl);
    steps.extend(ops);
    let give_up = Moment::after(RESEND_FOR);
    let mut pauses = Backoff::new(Duration::from_millis(10), LONG_PAUSE);
    loop {
        let Err(err) = receipt.conn.multi(steps.clone()).await else {
            if uses_up_version {
                receipt.lost_copies.clear();
            }
            return Ok(());
        };
        match (err.kind(), err.index()) {
            (ErrorKind::NodeExists, Some(0)) => match receipt.is_committed().await {
                Ok(true) => {
                    receipt.lost_copies.pop();
                    return Ok(());
                }
                // A failover has undone the transaction.
                Ok(false) => {}
                Err(err) if err.is_unanswered() => {}
                Err(err) => return Err(receipt.final_error(err.at_index(None))),
            },
            (ErrorKind::NotReplicated, _) => return Err(err),
            (ErrorKind::OutcomeUnknown, _) => receipt.lost_copies.push(err.clone()),
            // The receipt could have been created, so no earlier copy has been applied.
            (kind, index) if index > Some(0) || receipt.lost_copies.is_empty() => {
                if kind == ErrorKind::BadVersion {
                    receipt.lost_copies.clear();
                }
                receipt.may_exist = false;
                return Err(err.at_index(index.and_then(|index| index.checked_sub(1))));
            }
            _ if err.is_unanswered() => {}
            _ => return Err(receipt.final_error(err)),
        }
        sleep(pauses.next_delay()).await;
        if give_up.is_past() {
            return Err(receipt.final_error(err));
        }
    }
}

/// The receipt of one transaction. Its node is deleted when this is dropped.
pub(crate) struct Receipt {
    conn: Arc<dyn Conn>,
    path: ZkPath,
    may_exist: bool,
    /// The errors of the copies of the transaction that may still be applied.
    lost_copies: Vec<Error>,
}

impl Receipt {
    pub(crate) fn new(conn: impl Conn, dir: &ZkPath) -> Self {
        let path = dir.child(&format!("{PREFIX}{}", random_id()));
        Receipt {
            conn: Arc::new(Reorderable(conn)),
            path,
            may_exist: false,
            lost_copies: Vec::new(),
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

    /// Whether the transaction was applied.
    ///
    /// It writes the receipt. A write is ordered after the transaction, and on a replicated cell it waits for the
    /// replicas, as the transaction would have.
    pub(crate) async fn is_committed(&self) -> Result<bool> {
        let set = Op::Set { data: Bytes::new(), version: Version::Any };
        let request = Request { ack: Some(Ack::Replicas), ..Request::new(set, self.path.clone()) };
        Ok(if_exists(self.conn.call(request).await)?.is_some())
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if self.may_exist && self.lost_copies.is_empty() {
            let request = Request::new(Op::Delete { version: Version::Any }, self.path.clone());
            let deleted = self.conn.call(Request { ack: Some(Ack::Primary), ..request });
            // If the deletion fails, a later sweep finds the receipt.
            let _ = BACKGROUND.spawn(async { _ = deleted.await });
        }
    }
}

/// Deletes the abandoned receipts in `dir`. Errors are ignored: receipts only take up space.
pub(crate) async fn sweep(conn: &dyn Conn, dir: &ZkPath) {
    sweep_at(conn, dir, SystemTime::UNIX_EPOCH + wall_clock()).await;
}

async fn sweep_at(conn: &dyn Conn, dir: &ZkPath, now: SystemTime) {
    let Ok(children) = conn.children(dir).await else { return };
    let names = children.names.iter().filter(|name| name.starts_with(PREFIX));
    let paths: Vec<ZkPath> = names.take(MAX_SWEPT).map(|name| dir.child(name)).collect();
    let Ok(stats) = conn.read_many(paths.iter().cloned().map(Read::Exists)).await else { return };
    let abandoned = paths.iter().zip(stats).filter(|(_, stat)| match stat {
        Ok(ReadReply::Exists(Some(stat))) => stat.created() + ABANDONED_AFTER < now,
        _ => false,
    });
    futures::future::join_all(abandoned.map(|(path, _)| conn.delete(path, Version::Any))).await;
}

#[cfg(test)]
mod tests {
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
        for path in ["/dir", "/dir/other", "/dir/receipt-a"] {
            conn.create(path, "", Mode::Persistent).await.unwrap();
        }
        let dir = ZkPath::new("/dir").unwrap();
        let created = conn.get("/dir").await.unwrap().stat.created();
        sweep_at(&conn, &dir, created + ABANDONED_AFTER / 2).await;
        assert_eq!(conn.children("/dir").await.unwrap().names, ["other", "receipt-a"]);
        sweep_at(&conn, &dir, created + ABANDONED_AFTER * 2).await;
        assert_eq!(conn.children("/dir").await.unwrap().names, ["other"]);
    }
}
