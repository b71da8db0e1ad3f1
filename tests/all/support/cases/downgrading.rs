//! Faults of writers that become readers.

use tokio::task::JoinHandle;
use zkcells::recipes::{Guard, LockMode, Released, RwLock, Token, WriteGuard};
use zkcells::{ConnExt as _, Error, ErrorKind, Perms, Version, ZkPath};
use zkcells_testkit::proxy::{Direction, OpKind};

use crate::support::clients::{GRACE, TIMEOUT};
use crate::support::matrix::{REPLY_LOST, RequestFault};
use crate::support::recipes::boxed;
use crate::support::rig::{Contender, Rig, acquired_within};
use crate::support::{soon, until, within};

type Reading = JoinHandle<Result<Guard, Error>>;

/// A writer behind the proxy, and two waiters.
struct Queue {
    guard: WriteGuard,
    waiters: Waiters,
}

/// A reader that acquires after the downgrade, and a writer that does not.
struct Waiters {
    /// The session of the downgraded writer.
    session: i64,
    token: Token,
    writer_node: ZkPath,
    reader: Reading,
    writer: Contender,
}

impl Queue {
    async fn new(rig: &Rig) -> Queue {
        let lock = RwLock::new(rig.faulty.clone(), &rig.path);
        let guard = soon("the guard", lock.write()).await.unwrap();
        let session = rig.session().await.id();
        let token = guard.token().clone();
        let writer_node = guard.path().clone();
        let lock = RwLock::new(rig.healthy.clone(), &rig.path);
        let reader = tokio::spawn(async move { lock.read().await });
        let id = rig.healthy.session("/").await.unwrap().id();
        until("the node of the reader", || async { !rig.nodes_of(id).await.is_empty() }).await;
        let writer = rig.contend(&rig.third).await;
        Queue { guard, waiters: Waiters { session, token, writer_node, reader, writer } }
    }

    fn downgrade(self) -> (Reading, Waiters) {
        (tokio::spawn(self.guard.downgrade()), self.waiters)
    }
}

/// Starts a downgrade whose exchange of nodes fails, and keeps the client disconnected after it.
async fn lose_exchange(rig: &Rig, fault: RequestFault) -> (Reading, Waiters) {
    let queue = Queue::new(rig).await;
    rig.proxy.refuse();
    fault.inject(&rig.proxy, OpKind::Multi.below(&*rig.dir));
    let downgraded = queue.downgrade();
    rig.proxy.until(|counts| fault.count(counts) == 1 && counts.refused > 0).await;
    downgraded
}

impl Waiters {
    /// The downgrade succeeds: same position, same token, and the next reader acquires.
    async fn expect_success(self, rig: &Rig, reading: Reading) {
        let guard = soon("the downgrade", reading).await.unwrap().unwrap();
        assert!(guard.is_valid());
        let token = guard.token();
        assert_eq!((token.zxid(), token.mode()), (self.token.zxid(), LockMode::Shared));
        assert_eq!(rig.nodes_of(self.session).await, [guard.path().clone()], "one node");
        let other = soon("the next reader", self.reader).await.unwrap().unwrap();
        assert!(other.is_valid() && guard.is_valid());
        assert_eq!(other.release().await, Released::Released);
        assert!(!self.writer.is_finished(), "a writer acquired beside a reader");
        rig.hand_over(boxed(guard), self.writer).await;
    }

    /// The downgrade fails. Then the client holds nothing, and blocks no waiter.
    async fn expect_error(self, rig: &Rig, reading: Reading, kind: ErrorKind) {
        let err = soon("the error", reading).await.unwrap().unwrap_err();
        assert_eq!((err.kind(), err.op()), (kind, "downgrade"), "{err}");
        assert!(err.to_string().contains(&rig.path), "{err}");
        self.acquire_all(rig).await;
    }

    /// Both waiters acquire in their turn, and the downgraded writer leaves no node.
    async fn acquire_all(self, rig: &Rig) {
        let limit = TIMEOUT + GRACE;
        let guard = within(limit, "the next reader", self.reader).await.unwrap().unwrap();
        assert!(guard.is_valid() && !self.writer.is_finished());
        assert_eq!(guard.release().await, Released::Released);
        acquired_within(limit, self.writer).await;
        rig.until_no_nodes_of(self.session).await;
    }
}

/// The exchange of the nodes fails.
pub async fn exchange(rig: Rig, fault: RequestFault) {
    let queue = Queue::new(&rig).await;
    fault.inject(&rig.proxy, OpKind::Multi.below(&*rig.dir));
    let (reading, waiters) = queue.downgrade();
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    waiters.expect_success(&rig, reading).await;
}

/// The exchange fails, and so does the read that resolves its outcome.
pub async fn exchange_and_read(rig: Rig, fault: RequestFault) {
    let (reading, waiters) = lose_exchange(&rig, fault).await;
    fault.inject(&rig.proxy, OpKind::Read.below(&*rig.dir));
    rig.proxy.accept();
    rig.proxy.until(|counts| fault.count(counts) == 2).await;
    waiters.expect_success(&rig, reading).await;
}

/// Another client deletes the node before the outcome of the exchange is known.
pub async fn deleted(rig: Rig, fault: RequestFault) {
    let (reading, waiters) = lose_exchange(&rig, fault).await;
    let own = rig.nodes_of(waiters.session).await;
    assert_eq!(own.len(), 1);
    rig.third.delete(&own[0], Version::Any).await.unwrap();
    rig.proxy.accept();
    waiters.expect_error(&rig, reading, ErrorKind::Revoked).await;
}

/// The future is dropped before the outcome of the exchange is known.
pub async fn cancelled(rig: Rig, fault: RequestFault) {
    let (reading, waiters) = lose_exchange(&rig, fault).await;
    reading.abort();
    rig.proxy.accept();
    waiters.acquire_all(&rig).await;
}

/// The session ends after the exchange and before its reply.
pub async fn session_expired(rig: Rig) {
    let queue = Queue::new(&rig).await;
    rig.proxy.black_hole(Direction::ToClient);
    let (reading, waiters) = queue.downgrade();
    let writer_node = [waiters.writer_node.clone()];
    let is_exchanged = || async { rig.nodes_of(waiters.session).await != writer_node };
    until("the exchange", is_exchanged).await;
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    assert!(!reading.is_finished());
    rig.proxy.cut();
    rig.proxy.heal();
    waiters.expect_error(&rig, reading, ErrorKind::SessionExpired).await;
}

/// An expiry is reported when the client connects again to resolve the outcome.
pub async fn false_expiry(rig: Rig) {
    let (reading, waiters) = lose_exchange(&rig, REPLY_LOST).await;
    rig.proxy.fake_expiry();
    rig.proxy.accept();
    rig.proxy.until(|counts| counts.false_expirations == 1).await;
    waiters.expect_error(&rig, reading, ErrorKind::SessionExpired).await;
}

/// No server can be reached until the session has ended.
pub async fn partition(rig: Rig) {
    let queue = Queue::new(&rig).await;
    rig.proxy.black_hole(Direction::Both);
    let (reading, waiters) = queue.downgrade();
    rig.until_no_nodes_of(waiters.session).await;
    rig.assert_faults(|counts| counts.held > 0);
    assert!(!reading.is_finished(), "the downgrade ended with an unknown outcome");
    rig.proxy.cut();
    rig.proxy.heal();
    waiters.expect_error(&rig, reading, ErrorKind::SessionExpired).await;
}

/// The client may not create the node of a reader.
pub async fn create_denied(rig: Rig) {
    let queue = Queue::new(&rig).await;
    rig.restrict(Perms::READ | Perms::WRITE | Perms::DELETE | Perms::ADMIN).await;
    let (reading, waiters) = queue.downgrade();
    waiters.expect_error(&rig, reading, ErrorKind::NoAuth).await;
    rig.restrict(Perms::ALL).await;
}
