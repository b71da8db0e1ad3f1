//! Faults of arriving parties.

use std::time::Duration;

use tokio::time::sleep;
use zkcells::recipes::Inside;
use zkcells::{ConnExt as _, Mode, Version};
use zkcells_testkit::proxy::OpKind;

use super::rig::{BarrierRig, FAULTY, Kind, PARTIES, exit_all, passed};
use crate::support::matrix::RequestFault;
use crate::support::until;

/// A request of a party fails after `before` others have arrived. The party counts once.
pub async fn arrive(rig: BarrierRig, op: fn(Kind) -> OpKind, fault: RequestFault, before: usize) {
    let op = op(rig.kind);
    let mut parties = Vec::new();
    for id in ["a", "z"].into_iter().take(before) {
        parties.push(rig.arrive(&rig.healthy, id).await);
    }
    fault.inject(&rig.proxy, op.below(&*rig.path));
    parties.push(rig.start(&rig.faulty, FAULTY));
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    if before + 1 < PARTIES {
        until("its node", || async { rig.nodes().await.len() > before }).await;
        // A party that counts twice would open the barrier too early.
        rig.faulty.sync(&rig.path).await.unwrap();
        assert_eq!(rig.nodes().await.len(), before + 1);
        if rig.kind.is_cyclic() {
            assert_eq!(rig.state().await["arrived"].as_array().unwrap().len(), before + 1);
        }
        parties.extend(rig.start_missing(before));
    }
    rig.pass(parties).await;
    if rig.kind.is_cyclic() {
        let state = rig.state().await;
        assert_eq!(state["generation"], 1, "{state:?}");
    } else if op == OpKind::Create {
        assert_eq!(rig.delivered(op), 1, "the node is found again and not created twice");
    }
    rig.pass_next().await;
}

/// The transaction that creates `ready` fails. The other parties are clients that do not count again.
pub async fn create_ready(rig: BarrierRig, fault: RequestFault) {
    for id in ["a", "z"] {
        rig.healthy.create(format!("{}/{id}", rig.path), "", Mode::Ephemeral).await.unwrap();
    }
    fault.inject(&rig.proxy, OpKind::Multi.below(&*rig.path));
    let inside = passed(rig.start(&rig.faulty, FAULTY)).await;
    fault.assert_once(&rig.proxy);
    rig.healthy.sync(&rig.path).await.unwrap();
    let ready = rig.healthy.exists(format!("{}/ready", rig.path)).await.unwrap().unwrap();
    assert_eq!(ready.version, 0);
    for id in ["a", "z"] {
        rig.healthy.delete(format!("{}/{id}", rig.path), Version::Any).await.unwrap();
    }
    rig.leave(vec![inside]).await;
    rig.pass_next().await;
}

async fn enter_others(rig: &BarrierRig) -> [Inside; PARTIES] {
    rig.enter([(&rig.healthy, "a"), (&rig.third, "b"), (&rig.third, "z")]).await
}

/// During a round of other parties, a new party deletes its node again, and that fails.
pub async fn withdraw(rig: BarrierRig, fault: RequestFault) {
    let inside = enter_others(&rig).await;
    fault.inject(&rig.proxy, OpKind::Multi.below(&*rig.path));
    let new = rig.start(&rig.faulty, FAULTY);
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    let is_withdrawn = || async { !rig.nodes().await.iter().any(|name| name == FAULTY) };
    until("the withdrawal", is_withdrawn).await;
    assert!(!new.is_finished());
    exit_all(inside).await;
    let mut parties = rig.start_missing(0);
    parties.push(new);
    rig.pass(parties).await;
    rig.pass_next().await;
}

/// As [`withdraw`], but the round is over before the party can resolve the outcome.
pub async fn withdraw_late(rig: BarrierRig) {
    let inside = enter_others(&rig).await;
    rig.proxy.refuse();
    rig.proxy.swallow_reply(OpKind::Multi.below(&*rig.path));
    let new = rig.start(&rig.faulty, FAULTY);
    rig.proxy.until(|counts| counts.swallowed == 1 && counts.refused > 0).await;
    exit_all(inside).await;
    assert!(rig.healthy.exists(&*rig.path).await.unwrap().is_none());
    rig.proxy.accept();
    let mut parties = rig.start_missing(0);
    parties.push(new);
    rig.pass(parties).await;
    rig.pass_next().await;
}

/// The check that this party's node exists fails, when the session's earlier writes are too old to back a lease.
pub async fn prove(rig: BarrierRig, fault: RequestFault) {
    let (faulty, mut parties) = rig.wait_after(1).await;
    sleep(rig.session().await.valid_until().remaining()).await;
    fault.inject(&rig.proxy, OpKind::Check.below(&*rig.path));
    parties.push(faulty);
    parties.extend(rig.start_missing(1));
    rig.proxy.until(|counts| fault.count(counts) == 1).await;
    rig.pass(parties).await;
}

/// All replies are late.
pub async fn slow_replies(rig: BarrierRig) {
    rig.proxy.round_trip(Duration::from_millis(300));
    let mut parties = vec![rig.start(&rig.faulty, FAULTY)];
    parties.extend(rig.start_missing(0));
    rig.pass(parties).await;
    rig.assert_faults(|counts| counts.delayed > 0);
}
