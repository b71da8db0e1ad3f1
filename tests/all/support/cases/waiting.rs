//! Faults of waiters.

use tokio::time::sleep;
use zkcells::ConnExt as _;
use zkcells::recipes::Released;
use zkcells_testkit::proxy::{Direction, FaultProxy, OpKind, ProxyCounts};

use crate::support::clients::{GRACE, TIMEOUT};
use crate::support::matrix::RequestFault;
use crate::support::rig::{Rig, acquired, acquired_within};

/// The waiter keeps its position.
pub async fn keep_waiting(rig: Rig, fault: fn(&Rig), has_happened: fn(&ProxyCounts) -> bool) {
    let holder = rig.acquire(&rig.healthy).await;
    let contender = rig.contend_and_watch().await;
    fault(&rig);
    rig.proxy.until(has_happened).await;
    rig.faulty.sync("/").await.unwrap();
    rig.acquire_in_turn(holder, contender).await;
}

/// The event that announces its turn to the waiter is late, or comes twice.
pub async fn event_fault(rig: Rig, fault: fn(&FaultProxy), has_happened: fn(&ProxyCounts) -> bool) {
    let holder = rig.acquire(&rig.healthy).await;
    let contender = rig.contend_and_watch().await;
    let last = rig.contend(&rig.third).await;
    fault(&rig.proxy);
    assert_eq!(holder.release().await, Released::Released);
    rig.proxy.until(has_happened).await;
    let guard = acquired_within(TIMEOUT + GRACE, contender).await;
    assert!(!last.is_finished(), "two contenders acquired");
    rig.hand_over(guard, last).await;
}

/// A request that the waiter sends on its turn fails.
pub async fn take_turn(rig: Rig, op: fn(&Rig) -> OpKind, fault: RequestFault) {
    let holder = rig.acquire(&rig.healthy).await;
    let contender = rig.contend_and_watch().await;
    // After that, the last write of the session proves nothing, and the waiter must send another one.
    let session = rig.session().await;
    sleep(session.valid_until().remaining()).await;
    fault.inject(&rig.proxy, op(&rig).below(&*rig.dir));
    assert_eq!(holder.release().await, Released::Released);
    let guard = acquired_within(TIMEOUT + GRACE, contender).await;
    fault.assert_once(&rig.proxy);
    let next = rig.contend(&rig.third).await;
    rig.hand_over(guard, next).await;
}

pub async fn cut_before_the_event(rig: Rig) {
    let holder = rig.acquire(&rig.healthy).await;
    let contender = rig.contend_and_watch().await;
    rig.proxy.down();
    assert_eq!(holder.release().await, Released::Released);
    rig.proxy.until(|counts| counts.cut == 1 && counts.refused > 0).await;
    rig.proxy.accept();
    let guard = acquired(contender).await;
    let next = rig.contend(&rig.third).await;
    rig.hand_over(guard, next).await;
}

pub async fn session_of_waiter_expired(rig: Rig) {
    let holder = rig.acquire(&rig.healthy).await;
    let id = rig.session().await.id();
    let contender = rig.contend_and_watch().await;
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    rig.continue_in_new_session(holder, contender, id).await;
}

pub async fn false_expiry_of_waiter(rig: Rig) {
    let holder = rig.acquire(&rig.healthy).await;
    let id = rig.session().await.id();
    let contender = rig.contend_and_watch().await;
    rig.fake_expiry().await;
    rig.continue_in_new_session(holder, contender, id).await;
}

pub async fn partitioned_waiter(rig: Rig) {
    let holder = rig.acquire(&rig.healthy).await;
    let id = rig.session().await.id();
    let contender = rig.contend_and_watch().await;
    rig.proxy.black_hole(Direction::Both);
    rig.until_no_nodes_of(id).await;
    rig.assert_faults(|counts| counts.held > 0);
    // This discards the bytes in the black hole. They would be delivered now.
    rig.proxy.cut();
    rig.proxy.heal();
    rig.continue_in_new_session(holder, contender, id).await;
}
