//! Faults of holders.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use zkcells::recipes::Released;
use zkcells::{DEFAULT_TIMEOUT, Loss};
use zkcells_testkit::proxy::{Direction, ProxyCounts};

use crate::support::clients::{GRACE, TIMEOUT};
use crate::support::matrix::RequestFault;
use crate::support::rig::{Rig, acquired, acquired_within};
use crate::support::soon;

/// A request of the release fails.
pub async fn release(rig: Rig, fault: RequestFault) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    fault.inject(&rig.proxy, rig.recipe.release_op().below(&*rig.dir));
    let deadline = guard.valid_until();
    let released = soon("the release", guard.release()).await;
    // On a busy machine the guard may be lost before the outcome is known.
    assert!(released == Released::Released || deadline.is_past(), "{released:?} at {deadline:?}");
    fault.assert_once(&rig.proxy);
    acquired(next).await;
    rig.until_no_nodes_of(id).await;
}

/// No request of the release reaches a server.
pub async fn release_in_partition(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    let deadline = guard.valid_until();
    rig.proxy.black_hole(Direction::ToServer);
    // A release waits for a confirmation until the guard is lost. The guard of a pid node has no
    // deadline, so its release waits until the deadline of the call.
    let limit = if rig.recipe.is_queue() { TIMEOUT } else { DEFAULT_TIMEOUT + TIMEOUT };
    let released = timeout(limit, guard.release()).await.unwrap();
    assert!(released == Released::Unconfirmed && deadline.is_past(), "{released:?}");
    rig.assert_faults(|counts| counts.held > 0);
    rig.proxy.heal();
    acquired(next).await;
    rig.until_no_nodes_of(id).await;
}

/// The holder keeps its guard.
pub async fn keep(rig: Rig, fault: fn(&Rig), has_happened: fn(&ProxyCounts) -> bool) {
    let guard = rig.acquire(&rig.faulty).await;
    let next = rig.contend(&rig.healthy).await;
    fault(&rig);
    rig.proxy.until(has_happened).await;
    rig.until_renewed(&*guard).await;
    assert!(!next.is_finished(), "two contenders acquired");
    rig.hand_over(guard, next).await;
}

pub async fn short_black_hole(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let next = rig.contend(&rig.healthy).await;
    rig.proxy.black_hole(Direction::Both);
    rig.proxy.until(|counts| counts.held > 0).await;
    sleep(Duration::from_millis(200)).await;
    rig.proxy.heal();
    rig.until_renewed(&*guard).await;
    rig.hand_over(guard, next).await;
}

/// The proxy ends the session before its timeout. The guard must be lost as soon as that is reported.
pub async fn session_expired(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    let loss = soon("the loss", guard.lost()).await;
    rig.assert_loss(loss, &[Loss::SessionEnded, Loss::Deleted]);
    assert!(!guard.is_valid());
    let next = acquired(next).await;
    assert_eq!(guard.release().await, Released::WasLost);
    assert!(next.is_valid());
    rig.until_no_nodes_of(id).await;
}

pub async fn false_expiry(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    rig.fake_expiry().await;
    rig.lose(guard, next, &[Loss::SessionEnded], id).await;
}

pub async fn partition(rig: Rig) {
    lose_in_black_hole(rig, Direction::Both).await;
}

/// Requests reach the server, but no replies arrive. So the session continues, and its client cannot
/// know.
pub async fn half_partition(rig: Rig) {
    lose_in_black_hole(rig, Direction::ToClient).await;
}

async fn lose_in_black_hole(rig: Rig, direction: Direction) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    rig.proxy.black_hole(direction);
    rig.lose(guard, next, &[Loss::Unproven], id).await;
    rig.assert_faults(|counts| counts.held > 0);
}

/// A lease counts from the time at which its renewal was sent.
pub async fn slow_replies(rig: Rig) {
    let guard = rig.acquire(&rig.faulty).await;
    let id = rig.session().await.id();
    let next = rig.contend(&rig.healthy).await;
    rig.proxy.round_trip(TIMEOUT / 2 + Duration::from_millis(200));
    let loss = soon("the loss", guard.lost()).await;
    rig.assert_loss(loss, &[Loss::Unproven]);
    assert!(!guard.is_valid());
    rig.proxy.until(|counts| counts.delayed > 0).await;
    // The session continues, so the guard must delete its node.
    drop(guard);
    assert!(!next.is_finished(), "the session continues");
    rig.proxy.round_trip(Duration::ZERO);
    acquired_within(TIMEOUT + GRACE, next).await;
    rig.until_no_nodes_of(id).await;
}
