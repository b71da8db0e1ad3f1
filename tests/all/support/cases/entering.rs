//! Faults of contenders that have no node yet.

use zkcells::tree;
use zkcells_testkit::proxy::{Fate, OpKind};

use crate::support::matrix::RequestFault;
use crate::support::rig::{Rig, acquired};

/// A request of the only contender fails.
pub async fn enter(rig: Rig, op: fn(&Rig) -> OpKind, fault: RequestFault) {
    fault.inject(&rig.proxy, op(&rig).below(&*rig.dir));
    let guard = rig.acquire(&rig.faulty).await;
    fault.assert_once(&rig.proxy);
    let id = rig.session().await.id();
    assert_eq!(rig.nodes_of(id).await, [guard.path().clone()], "one node");
    let log = rig.proxy.log();
    let op = rig.recipe.create_op();
    let created = log.iter().filter(|entry| entry.is_request(op) && entry.fate == Fate::Passed);
    let own = created.filter(|entry| rig.recipe.is_create(&entry.paths));
    assert_eq!(own.count(), 1, "the node is found again and not created twice");
    let next = rig.contend(&rig.healthy).await;
    rig.hand_over(guard, next).await;
}

/// The directory is deleted before the contender knows whether it has created its node.
pub async fn directory_deleted_meanwhile(rig: Rig) {
    rig.proxy.refuse();
    rig.proxy.swallow_reply(OpKind::Create.below(&*rig.dir));
    let contender = tokio::spawn(rig.recipe.acquire(rig.faulty.clone(), &rig.path));
    rig.proxy.until(|counts| counts.swallowed == 1 && counts.refused > 0).await;
    tree::remove_all(&rig.third, &rig.dir).await.unwrap();
    rig.recipe.prepare(rig.third.clone(), &rig.path).await;
    rig.proxy.accept();
    let guard = acquired(contender).await;
    let next = rig.contend(&rig.healthy).await;
    rig.hand_over(guard, next).await;
}

/// A request of a contender fails while another client holds the guard.
pub async fn enter_as_waiter(rig: Rig, op: OpKind, fault: RequestFault) {
    let holder = rig.acquire(&rig.healthy).await;
    fault.inject(&rig.proxy, op.below(&*rig.dir));
    let contender = rig.contend(&rig.faulty).await;
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    rig.acquire_in_turn(holder, contender).await;
}
