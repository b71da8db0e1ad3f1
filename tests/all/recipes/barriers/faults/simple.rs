//! The simple barrier under each fault.

use std::ops::Deref;
use std::time::Duration;

use tokio::task::JoinHandle;
use zkcells::recipes::Barrier;
use zkcells::{ConnExt as _, Error, ErrorKind, Mode, Perms, Version, tree};
use zkcells_testkit::proxy::{Direction, FaultProxy, OpKind, ProxyCounts};
use zkcells_wire::OpCode;

use super::rig::error_of;
use crate::support::clients::{Clients, GRACE, PATIENT, TIMEOUT};
use crate::support::matrix::{Case, REPLY_LOST, REQUEST_LOST, RequestFault};
use crate::support::{all_replied, soon, until, within};

/// A barrier and its clients.
pub struct SimpleRig(Clients);

impl Deref for SimpleRig {
    type Target = Clients;

    fn deref(&self) -> &Clients {
        &self.0
    }
}

pub type Waiter = JoinHandle<Result<(), Error>>;

impl SimpleRig {
    pub async fn new(server: &str, healthy: &str, session_timeout: Duration) -> SimpleRig {
        let mut clients = Clients::new("barrier", server, healthy, session_timeout).await;
        clients.dir = clients.path.rsplit_once('/').unwrap().0.to_owned();
        clients.settle().await;
        SimpleRig(clients)
    }

    /// The barrier of the client behind the proxy.
    fn ours(&self) -> Barrier {
        Barrier::new(self.faulty.clone(), &self.path)
    }

    /// The barrier of a healthy client.
    pub fn theirs(&self) -> Barrier {
        Barrier::new(self.healthy.clone(), &self.path)
    }

    async fn is_set(&self) -> bool {
        self.healthy.sync(&self.path).await.unwrap();
        self.healthy.exists(&self.path).await.unwrap().is_some()
    }

    /// Starts a waiter behind the proxy.
    fn start(&self) -> Waiter {
        let barrier = self.ours();
        tokio::spawn(async move { barrier.wait().await })
    }

    /// Sets the barrier, starts a waiter behind the proxy, and waits for its watch.
    pub async fn wait(&self) -> Waiter {
        self.theirs().set().await.unwrap();
        let waiter = self.start();
        let has_watch = || async {
            let log = self.proxy.log();
            let is_read = log
                .iter()
                .any(|entry| entry.op == Some(OpCode::Exists) && entry.paths.contains(&self.path));
            is_read && all_replied(&log)
        };
        until("the watch", has_watch).await;
        // The log has a reply before the client does. A waiter that loses it has never seen this node.
        self.faulty.sync("/").await.unwrap();
        assert!(!waiter.is_finished(), "it passed a barrier that is set");
        waiter
    }

    /// Unsets the barrier. The waiter passes then, and not before.
    async fn open(&self, waiter: Waiter) {
        assert!(!waiter.is_finished(), "it passed a barrier that is set");
        self.theirs().unset().await.unwrap();
        passes(waiter).await;
    }
}

/// Waits until a waiter has passed, for little more than a session timeout.
pub async fn passes(waiter: Waiter) {
    within(PATIENT + GRACE, "the opening", waiter).await.unwrap().unwrap();
}

pub fn cases() -> Vec<Case<SimpleRig>> {
    let mut cases = cases![SimpleRig, PATIENT;
        "set, reply lost" => |rig| set(rig, REPLY_LOST),
        "set, request lost" => |rig| set(rig, REQUEST_LOST),
        "unset, reply lost" => |rig| unset(rig, REPLY_LOST),
        "unset, request lost" => |rig| unset(rig, REQUEST_LOST),
        "read, reply lost" => |rig| read(rig, REPLY_LOST),
        "read, request lost" => |rig| read(rig, REQUEST_LOST),
        "connection closed" => |rig| keep_waiting(rig, |proxy| proxy.cut(), |c| c.cut > 0),
        "connection reset" => |rig| keep_waiting(rig, |proxy| proxy.reset(), |c| c.cut > 0),
        "duplicate event" => |rig| event_fault(rig, |proxy| proxy.duplicate_event(), |c| c.doubled > 0),
        "late event" => |rig| event_fault(rig, |proxy| {
            proxy.late_event(Duration::from_millis(1500));
        }, |c| c.late > 0),
        "connection lost before the opening" => cut_before_the_opening,
        "set again while disconnected" => set_again_while_disconnected,
        "node deleted by an operator" => deleted,
        "directory deleted" => directory_deleted,
        "foreign children" => foreign_children,
        "data overwritten" => overwritten,
        "create denied" => create_denied,
        "delete denied" => delete_denied,
    ];
    cases.extend(cases![SimpleRig, TIMEOUT;
        "session expired" => session_expired,
        "false expiry" => false_expiry,
        "partition" => partition,
        "session of the owner expired" => session_of_owner_expired,
        "owner killed" => owner_killed,
        "owner of a persistent barrier killed" => owner_of_persistent_barrier_killed,
    ]);
    cases
}

async fn set(rig: SimpleRig, fault: RequestFault) {
    // Only an unchanged parent proves that no other client has opened the barrier meanwhile.
    rig.faulty.exists(&rig.dir).await.unwrap();
    fault.inject(&rig.proxy, OpKind::Create.below(&*rig.path));
    let ours = rig.ours();
    soon("the set", ours.set()).await.unwrap();
    fault.assert_once(&rig.proxy);
    assert!(rig.is_set().await);
    // A second set is an error, even for the same client.
    for barrier in [rig.theirs(), ours] {
        assert_eq!(barrier.set().await.unwrap_err().kind(), ErrorKind::NodeExists);
    }
    let waiter = rig.start();
    rig.open(waiter).await;
}

async fn unset(rig: SimpleRig, fault: RequestFault) {
    rig.theirs().set().await.unwrap();
    fault.inject(&rig.proxy, OpKind::Delete.below(&*rig.path));
    soon("the unset", rig.ours().unset()).await.unwrap();
    fault.assert_once(&rig.proxy);
    assert!(!rig.is_set().await);
    assert_eq!(rig.ours().unset().await.unwrap_err().kind(), ErrorKind::NoNode);
}

/// The first read of a waiter fails.
async fn read(rig: SimpleRig, fault: RequestFault) {
    rig.theirs().set().await.unwrap();
    fault.inject(&rig.proxy, OpKind::Read.below(&*rig.path));
    let waiter = rig.start();
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    rig.faulty.sync(&rig.path).await.unwrap();
    rig.open(waiter).await;
}

async fn keep_waiting(
    rig: SimpleRig,
    fault: fn(&FaultProxy),
    has_happened: fn(&ProxyCounts) -> bool,
) {
    let waiter = rig.wait().await;
    fault(&rig.proxy);
    rig.proxy.until(has_happened).await;
    rig.faulty.sync("/").await.unwrap();
    rig.open(waiter).await;
}

/// The event that announces the opening is late, or comes twice.
async fn event_fault(
    rig: SimpleRig,
    fault: fn(&FaultProxy),
    has_happened: fn(&ProxyCounts) -> bool,
) {
    let waiter = rig.wait().await;
    fault(&rig.proxy);
    rig.open(waiter).await;
    rig.proxy.until(has_happened).await;
}

async fn cut_before_the_opening(rig: SimpleRig) {
    let waiter = rig.wait().await;
    rig.proxy.down();
    rig.theirs().unset().await.unwrap();
    rig.proxy.until(|counts| counts.cut == 1 && counts.refused > 0).await;
    assert!(!waiter.is_finished(), "a disconnected waiter passed");
    rig.proxy.accept();
    passes(waiter).await;
}

/// After the reconnect, the waiter finds another node.
async fn set_again_while_disconnected(rig: SimpleRig) {
    let waiter = rig.wait().await;
    rig.proxy.down();
    let theirs = rig.theirs();
    theirs.unset().await.unwrap();
    theirs.set().await.unwrap();
    rig.proxy.until(|counts| counts.cut == 1 && counts.refused > 0).await;
    rig.proxy.accept();
    passes(waiter).await;
    assert!(rig.is_set().await);
}

async fn deleted(rig: SimpleRig) {
    let waiter = rig.wait().await;
    rig.healthy.delete(&rig.path, Version::Any).await.unwrap();
    passes(waiter).await;
}

async fn directory_deleted(rig: SimpleRig) {
    let waiter = rig.wait().await;
    tree::remove_all(&rig.healthy, &rig.dir).await.unwrap();
    passes(waiter).await;
    // The next set creates the directory again.
    rig.ours().set().await.unwrap();
    assert!(rig.is_set().await);
}

async fn foreign_children(rig: SimpleRig) {
    let waiter = rig.wait().await;
    let child = format!("{}/foreign", rig.path);
    rig.healthy.create(&child, "", Mode::Persistent).await.unwrap();
    let err = rig.ours().unset().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NotEmpty, "{err}");
    assert!(err.to_string().contains(&rig.path), "{err}");
    rig.healthy.delete(child, Version::Any).await.unwrap();
    rig.open(waiter).await;
}

async fn overwritten(rig: SimpleRig) {
    let waiter = rig.wait().await;
    rig.healthy.set(&rig.path, "something else", Version::Any).await.unwrap();
    rig.faulty.sync("/").await.unwrap();
    assert_eq!(error_of(rig.ours().unset()).await.kind(), ErrorKind::BadData);
    rig.healthy.set(&rig.path, "", Version::Any).await.unwrap();
    rig.open(waiter).await;
}

async fn create_denied(rig: SimpleRig) {
    rig.restrict(Perms::READ | Perms::DELETE | Perms::ADMIN).await;
    let ours = rig.ours();
    let err = error_of(ours.set()).await;
    assert_eq!((err.kind(), err.op()), (ErrorKind::NoAuth, "set"), "{err}");
    assert!(err.to_string().contains(&rig.path), "{err}");
    assert!(!rig.is_set().await);
    rig.restrict(Perms::ALL).await;
    ours.set().await.unwrap();
}

async fn delete_denied(rig: SimpleRig) {
    let waiter = rig.wait().await;
    rig.restrict(Perms::READ | Perms::CREATE | Perms::ADMIN).await;
    let err = error_of(rig.ours().unset()).await;
    assert_eq!((err.kind(), err.op()), (ErrorKind::NoAuth, "unset"), "{err}");
    assert!(err.to_string().contains(&rig.path), "{err}");
    rig.restrict(Perms::ALL).await;
    rig.open(waiter).await;
}

async fn session_expired(rig: SimpleRig) {
    let waiter = rig.wait().await;
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    soon("another session", rig.faulty.sync("/").start()).await.unwrap();
    rig.open(waiter).await;
}

async fn false_expiry(rig: SimpleRig) {
    let waiter = rig.wait().await;
    rig.proxy.fake_expiry();
    rig.proxy.until(|counts| counts.false_expirations == 1).await;
    rig.open(waiter).await;
}

/// The barrier is unset and set again during a partition that lasts until the session has ended.
async fn partition(rig: SimpleRig) {
    let waiter = rig.wait().await;
    let session_end = rig.session_end().await;
    rig.proxy.black_hole(Direction::Both);
    let theirs = rig.theirs();
    theirs.unset().await.unwrap();
    theirs.set().await.unwrap();
    session_end.await;
    assert!(!waiter.is_finished(), "a disconnected waiter passed");
    rig.assert_faults(|counts| counts.held > 0);
    rig.proxy.cut();
    rig.proxy.heal();
    passes(waiter).await;
    assert!(rig.is_set().await);
}

/// The client behind the proxy sets a barrier with this mode. Starts a healthy waiter.
async fn wait_for_owner(rig: &SimpleRig, mode: Mode) -> Waiter {
    rig.ours().with_mode(mode).set().await.unwrap();
    let theirs = rig.theirs();
    let waiter = tokio::spawn(async move { theirs.wait().await });
    rig.healthy.sync("/").await.unwrap();
    waiter
}

async fn session_of_owner_expired(rig: SimpleRig) {
    let waiter = wait_for_owner(&rig, Mode::Ephemeral).await;
    assert!(!waiter.is_finished());
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    passes(waiter).await;
    // In the next session, the barrier can be set again.
    rig.ours().with_mode(Mode::Ephemeral).set().await.unwrap();
}

async fn owner_killed(rig: SimpleRig) {
    let waiter = wait_for_owner(&rig, Mode::Ephemeral).await;
    rig.proxy.down();
    rig.proxy.until(|counts| counts.cut == 1).await;
    within(TIMEOUT + GRACE, "the opening", waiter).await.unwrap().unwrap();
}

async fn owner_of_persistent_barrier_killed(rig: SimpleRig) {
    let waiter = wait_for_owner(&rig, Mode::Persistent).await;
    let session_end = rig.session_end().await;
    rig.proxy.down();
    session_end.await;
    rig.healthy.sync("/").await.unwrap();
    assert!(rig.is_set().await);
    rig.open(waiter).await;
    assert_eq!(error_of(rig.theirs().unset()).await.kind(), ErrorKind::NoNode);
}
