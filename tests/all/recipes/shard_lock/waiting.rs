//! Faults of workers that join or wait. The faults of holders are in `recipes/faults.rs`.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use zkcells::fault::OpKind;
use zkcells::recipes::{Released, ShardContender, ShardGuard, ShardLock};
use zkcells::{Conn as _, ConnExt as _, Error, ErrorKind, Loss, Perms, Version, ZkConn, tree};
use zkcells_testkit::proxy::{Direction, FaultProxy, ProxyCounts};

use crate::recipes::shard_lock::{WAIT, dir};
use crate::support::clients::{Clients, PATIENT, TIMEOUT, connect};
use crate::support::matrix::{Entry, REPLY_LOST, REQUEST_LOST, RequestFault, entries};
use crate::support::{soon, until};

/// A shard lock with a healthy holder, and its clients.
struct Rig {
    clients: Clients,
    guard: ShardGuard,
}

impl Deref for Rig {
    type Target = Clients;

    fn deref(&self) -> &Clients {
        &self.clients
    }
}

type Waiter = JoinHandle<Result<ShardGuard, Error>>;

fn lock(conn: &Arc<ZkConn>, path: &str) -> ShardLock {
    ShardLock::new(conn.clone(), path).with_wait_time(WAIT)
}

impl Rig {
    async fn new(server: &str, other: &str, session_timeout: Duration) -> Rig {
        let mut clients = Clients::new("shards", server, server, session_timeout).await;
        clients.third = connect(other, PATIENT).await;
        clients.settle().await;
        let guard = lock(&clients.healthy, &clients.path).acquire().await.unwrap();
        Rig { clients, guard }
    }

    /// Starts a worker.
    fn start(&self, conn: &Arc<ZkConn>) -> Waiter {
        let lock = lock(conn, &self.path);
        tokio::spawn(async move { lock.acquire().await })
    }

    /// Starts a waiter after `before` others, and waits for its node and its watch.
    async fn wait_after(&self, conn: &Arc<ZkConn>, before: usize) -> Waiter {
        self.until_waiting(self.start(conn), conn, before).await
    }

    async fn until_waiting(&self, waiter: Waiter, conn: &Arc<ZkConn>, before: usize) -> Waiter {
        let has_joined = || async { self.waiters().await.len() == before + 1 };
        until("the node of the waiter", has_joined).await;
        if Arc::ptr_eq(conn, &self.faulty) {
            // A waiter watches the holder, whose answer can fire that watch. Then the waiter sets it again.
            soon("the request", self.guard.requested()).await.unwrap();
            self.faulty.sync("/").await.unwrap();
            let holder = self.guard.path().to_string();
            let has_watch = || async {
                let log = self.proxy.log();
                let last = log.iter().rfind(|entry| entry.paths.contains(&holder));
                last.is_some_and(|entry| !entry.is_event())
            };
            until("the watch", has_watch).await;
            self.faulty.sync("/").await.unwrap();
        }
        waiter
    }

    async fn waiters(&self) -> Vec<ShardContender> {
        let mut all = lock(&self.healthy, &self.path).contenders().await.unwrap();
        all.retain(|contender| !contender.holds());
        all
    }

    /// Releases the guard of the holder. The waiter acquires a range, and leaves no node.
    async fn hand_over(self, waiter: Waiter) -> Clients {
        let token = self.guard.token().clone();
        assert!(self.guard.is_valid() && !waiter.is_finished(), "two generations hold ranges");
        assert_eq!(self.guard.release().await, Released::Released);
        let Clients { healthy, path, .. } = &self.clients;
        let guard = soon("the range", waiter).await.unwrap().unwrap();
        assert!(*guard.token() > token && guard.is_valid());
        healthy.sync(path).await.unwrap();
        let all = ShardLock::new(healthy.clone(), path).contenders().await.unwrap();
        assert!(all.iter().any(|contender| contender.path == *guard.path()), "{all:?}");
        assert_eq!(healthy.get(dir(path)).await.unwrap().stat.mzxid, guard.token().zxid());
        guard.release().await;
        let is_unused = || async { lock(healthy, path).contenders().await.unwrap().is_empty() };
        until("the end of all nodes", is_unused).await;
        self.clients
    }
}

/// A request of a worker that joins fails.
async fn join(rig: Rig, op: OpKind, fault: RequestFault) {
    fault.inject(&rig.proxy, op.below(&*rig.path));
    let waiter = rig.start(&rig.faulty);
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    let has_one_node = || async { rig.waiters().await.len() == 1 };
    // The node of a lost reply is deleted in the background.
    until("one node", has_one_node).await;
    drop(rig.hand_over(waiter).await);
}

/// A request that a worker sends on its turn fails. The worker publishes, or another one lists it.
async fn take_turn(rig: Rig, op: OpKind, publishes: bool, fault: RequestFault) {
    let (publisher, wait_time) = match publishes {
        true => (None, WAIT),
        false => (Some(rig.wait_after(&rig.healthy, 0).await), Duration::MAX),
    };
    let waiter = tokio::spawn(lock(&rig.faulty, &rig.path).with_wait_time(wait_time).acquire());
    let waiter = rig.until_waiting(waiter, &rig.faulty, usize::from(!publishes)).await;
    fault.inject(&rig.proxy, op.below(&*rig.path));
    let end = async {
        if let Some(publisher) = publisher {
            drop(soon("the range of the other worker", publisher).await.unwrap().unwrap());
        }
    };
    let (clients, ()) = tokio::join!(rig.hand_over(waiter), end);
    fault.assert_once(&clients.proxy);
}

/// A request fails with which a holder agrees to a reshard.
async fn answer(rig: Rig, op: OpKind, fault: RequestFault) {
    let Rig { clients, guard } = rig;
    guard.release().await;
    let guard = lock(&clients.faulty, &clients.path).acquire().await.unwrap();
    let rig = Rig { clients, guard };
    fault.inject(&rig.proxy, op.below(&*rig.path));
    let waiter = rig.wait_after(&rig.healthy, 0).await;
    soon("the request", rig.guard.requested()).await.unwrap();
    fault.assert_once(&rig.proxy);
    drop(rig.hand_over(waiter).await);
}

async fn event_fault(rig: Rig, fault: fn(&FaultProxy), has_happened: fn(&ProxyCounts) -> bool) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    fault(&rig.proxy);
    rig.hand_over(waiter).await.proxy.until(has_happened).await;
}

async fn cut(rig: Rig) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    rig.proxy.cut();
    rig.proxy.until(|counts| counts.cut > 0).await;
    rig.faulty.sync("/").await.unwrap();
    drop(rig.hand_over(waiter).await);
}

async fn session_expired(rig: Rig) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    drop(rig.hand_over(waiter).await);
}

async fn false_expiry(rig: Rig) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    rig.proxy.fake_expiry();
    rig.proxy.until(|counts| counts.false_expirations == 1).await;
    drop(rig.hand_over(waiter).await);
}

async fn partition(rig: Rig) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    rig.proxy.black_hole(Direction::Both);
    until("the end of the node", || async { rig.waiters().await.is_empty() }).await;
    rig.assert_faults(|counts| counts.held > 0);
    rig.proxy.cut();
    rig.proxy.heal();
    drop(rig.hand_over(waiter).await);
}

/// An operator deletes the node of another waiter.
async fn waiter_deleted(rig: Rig) {
    let first = rig.wait_after(&rig.healthy, 0).await;
    let waiter = rig.wait_after(&rig.faulty, 1).await;
    rig.healthy.delete(&rig.waiters().await[0].path, Version::Any).await.unwrap();
    let err = soon("the error", first).await.unwrap().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
    drop(rig.hand_over(waiter).await);
}

/// Versions start again in a new path. Tokens continue to grow.
async fn path_deleted(rig: Rig) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    tree::remove_all(&rig.healthy, &rig.path).await.unwrap();
    assert_eq!(soon("the loss", rig.guard.lost()).await, Loss::Deleted);
    let err = soon("the error", waiter).await.unwrap().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Revoked, "{err}");
    let again = soon("the range", lock(&rig.faulty, &rig.path).acquire()).await.unwrap();
    assert_eq!(again.path().parent().unwrap(), rig.guard.path().parent().unwrap());
    assert!(*again.token() > *rig.guard.token());
    assert_eq!(rig.guard.ack().await, Released::WasLost);
    assert!(again.is_valid() && !again.check().await.unwrap());
}

/// The holder may not delete its node. The node is deleted when the session ends.
async fn delete_denied(rig: Rig) {
    let waiter = rig.wait_after(&rig.faulty, 0).await;
    let perms = Perms::READ | Perms::WRITE | Perms::CREATE | Perms::ADMIN;
    let Rig { mut clients, guard } = rig;
    clients.dir = guard.path().parent().unwrap().to_string();
    clients.restrict(perms).await;
    let deadline = guard.valid_until();
    let released = soon("the release", guard.release()).await;
    assert!(released == Released::Unconfirmed && deadline.is_past(), "{released:?}");
    assert!(!waiter.is_finished(), "the node still exists");
    // A publication deletes the decision.
    clients.restrict(Perms::ALL).await;
    clients.healthy.close().await.unwrap();
    assert!(soon("the range", waiter).await.unwrap().unwrap().is_valid());
}

/// A worker that joins or waits, with each fault that it can meet.
pub(crate) fn matrix() -> Vec<Entry> {
    use OpKind::{Check, Multi, Read, Set};
    let mut cases = cases![Rig, TIMEOUT;
        "join, reply lost" => |rig| join(rig, Multi, REPLY_LOST),
        "join, request lost" => |rig| join(rig, Multi, REQUEST_LOST),
        "read, reply lost" => |rig| join(rig, Read, REPLY_LOST),
        "read, request lost" => |rig| join(rig, Read, REQUEST_LOST),
        "list at its turn, reply lost" => |rig| take_turn(rig, Read, true, REPLY_LOST),
        "list at its turn, request lost" => |rig| take_turn(rig, Read, true, REQUEST_LOST),
        "publication, reply lost" => |rig| take_turn(rig, Multi, true, REPLY_LOST),
        "publication, request lost" => |rig| take_turn(rig, Multi, true, REQUEST_LOST),
        "list of another worker, reply lost" => |rig| take_turn(rig, Read, false, REPLY_LOST),
        "list of another worker, request lost" => |rig| take_turn(rig, Read, false, REQUEST_LOST),
        "proof, reply lost" => |rig| take_turn(rig, Check, false, REPLY_LOST),
        "proof, request lost" => |rig| take_turn(rig, Check, false, REQUEST_LOST),
        "answer, reply lost" => |rig| answer(rig, Set, REPLY_LOST),
        "answer, request lost" => |rig| answer(rig, Set, REQUEST_LOST),
        "decision, reply lost" => |rig| answer(rig, Multi, REPLY_LOST),
        "decision, request lost" => |rig| answer(rig, Multi, REQUEST_LOST),
        "connection closed" => cut,
        "session expired" => session_expired,
        "false expiry" => false_expiry,
        "partition" => partition,
        "waiter deleted" => waiter_deleted,
        "path deleted" => path_deleted,
        "delete denied" => delete_denied,
    ];
    // A waiter sets its watch again once per session timeout. A release at that moment causes no event.
    cases.extend(cases![Rig, 3 * PATIENT;
        "late event" => |rig| event_fault(rig, |proxy| {
            proxy.late_event(Duration::from_millis(700));
        }, |counts| counts.late > 0),
        "duplicate event" => |rig| event_fault(rig, |proxy| proxy.duplicate_event(), |c| c.doubled > 0),
    ]);
    entries("shards", cases, |server, other, session_timeout| async move {
        Rig::new(&server, &other, session_timeout).await
    })
}
