//! Faults of waiting parties.

use std::time::Duration;

use tokio::time::sleep;
use zkcells::{ConnExt as _, ErrorKind};
use zkcells_testkit::proxy::{Direction, FaultProxy, ProxyCounts};

use super::rig::{BarrierRig, Kind, Party, Passed, failed, passed, passed_all, passed_within};
use crate::support::clients::{GRACE, TIMEOUT};
use crate::support::soon;

/// The party continues to wait.
pub async fn keep_waiting(
    rig: BarrierRig,
    fault: fn(&BarrierRig),
    has_happened: fn(&ProxyCounts) -> bool,
    before: usize,
) {
    let (faulty, mut parties) = rig.wait_after(before).await;
    fault(&rig);
    rig.proxy.until(has_happened).await;
    rig.faulty.sync("/").await.unwrap();
    assert!(!faulty.is_finished(), "the wait ended too early");
    parties.push(faulty);
    parties.extend(rig.start_missing(before));
    rig.pass(parties).await;
}

/// The connection breaks several times.
pub async fn flapping(rig: BarrierRig) {
    let (faulty, mut parties) = rig.wait_after(1).await;
    for n in 1..=5 {
        rig.proxy.cut();
        rig.proxy.until(|counts| counts.cut >= n).await;
        rig.faulty.sync("/").await.unwrap();
    }
    assert!(!faulty.is_finished(), "the wait ended too early");
    parties.push(faulty);
    parties.extend(rig.start_missing(1));
    rig.pass(parties).await;
}

pub async fn short_black_hole(rig: BarrierRig) {
    let (faulty, mut parties) = rig.wait_after(1).await;
    rig.proxy.black_hole(Direction::Both);
    parties.push(faulty);
    parties.extend(rig.start_missing(1));
    rig.proxy.until(|counts| counts.held > 0).await;
    sleep(Duration::from_millis(200)).await;
    rig.proxy.heal();
    rig.pass(parties).await;
}

/// The event that announces the opening is late, or comes twice.
pub async fn event_fault(
    rig: BarrierRig,
    fault: fn(&FaultProxy),
    has_happened: fn(&ProxyCounts) -> bool,
    before: usize,
) {
    let (faulty, mut parties) = rig.wait_after(before).await;
    fault(&rig.proxy);
    parties.push(faulty);
    parties.extend(rig.start_missing(before));
    rig.proxy.until(has_happened).await;
    rig.pass(parties).await;
}

/// The party is disconnected when the barrier opens.
pub async fn cut_before_the_opening(rig: BarrierRig, before: usize) {
    let (faulty, mut others) = rig.wait_after(before).await;
    rig.proxy.down();
    rig.proxy.until(|counts| counts.cut == 1 && counts.refused > 0).await;
    others.extend(rig.start_missing(before));
    let mut all = passed_all(others).await;
    assert!(!faulty.is_finished());
    rig.proxy.accept();
    all.push(passed(faulty).await);
    rig.leave(all).await;
}

/// A party of a strict generation is gone, so all others get an error.
pub async fn fail_without_party(others: Vec<Party>) {
    for party in others {
        let err = failed(party, ErrorKind::Broken).await;
        assert!(err.detail().unwrap().contains("gone"), "{err}");
    }
}

/// Two new parties replace the missing ones.
pub async fn pass_with_two_more(rig: &BarrierRig, mut others: Vec<Party>) {
    others.push(rig.start(&rig.third, "m"));
    others.push(rig.start(&rig.third, "z"));
    rig.pass(others).await;
}

/// The party behind the proxy has lost its session. Checks what follows for it and for the others.
async fn lose_party(rig: &BarrierRig, mut others: Vec<Party>, faulty: Party) {
    match rig.kind {
        Kind::Double => {
            assert!(others.iter().all(|party| !party.is_finished()), "an expired party counted");
            failed(faulty, ErrorKind::SessionExpired).await;
            pass_with_two_more(rig, others).await;
        }
        Kind::Strict => {
            fail_without_party(others).await;
            // The party may learn of both at the same time.
            let err = soon("the error", faulty).await.unwrap().unwrap_err();
            let kinds = [ErrorKind::SessionExpired, ErrorKind::Broken];
            assert!(kinds.contains(&err.kind()), "{err}");
            // The barrier stays broken.
            failed(rig.start(&rig.third, "z"), ErrorKind::Broken).await;
            rig.reset().await;
            rig.pass_next().await;
        }
        Kind::Tolerant => {
            assert!(others.iter().all(|party| !party.is_finished()));
            others.push(rig.start(&rig.third, "z"));
            let mut all = passed_all(others).await;
            all.push(passed_within(2 * TIMEOUT, faulty).await);
            rig.leave(all).await;
        }
    }
}

pub async fn session_expired(rig: BarrierRig) {
    let (faulty, others) = rig.wait_after(1).await;
    assert_eq!(rig.proxy.end_sessions().await.unwrap(), 1);
    rig.proxy.until(|counts| counts.ended == 1).await;
    lose_party(&rig, others, faulty).await;
}

pub async fn false_expiry(rig: BarrierRig) {
    let (faulty, others) = rig.wait_after(1).await;
    let id = rig.session().await.id();
    rig.fake_expiry().await;
    if rig.kind != Kind::Tolerant {
        rig.until_no_nodes_of(id).await;
    }
    lose_party(&rig, others, faulty).await;
}

/// The party is disconnected until its session has ended.
pub async fn partition(rig: BarrierRig) {
    let (faulty, mut others) = rig.wait_after(1).await;
    let session = rig.session().await;
    let session_end = rig.session_end().await;
    rig.proxy.black_hole(Direction::Both);
    if rig.kind == Kind::Tolerant {
        // The party counts without its session.
        others.push(rig.start(&rig.third, "z"));
        let mut all = passed_all(others).await;
        session_end.await;
        assert!(!faulty.is_finished(), "a disconnected party passed");
        rig.proxy.cut();
        rig.proxy.heal();
        all.push(passed_within(2 * TIMEOUT + GRACE, faulty).await);
        rig.leave(all).await;
    } else {
        rig.until_no_nodes_of(session.id()).await;
        // This discards the bytes in the black hole. They would be delivered now.
        rig.proxy.cut();
        rig.proxy.heal();
        lose_party(&rig, others, faulty).await;
    }
    rig.assert_faults(|counts| counts.held > 0);
}

/// The connection breaks permanently, as if the process had been killed.
pub async fn killed(rig: BarrierRig) {
    let (faulty, mut others) = rig.wait_after(1).await;
    let id = rig.session().await.id();
    rig.proxy.down();
    rig.proxy.until(|counts| counts.cut == 1).await;
    match rig.kind {
        Kind::Double => {
            rig.until_no_nodes_of(id).await;
            pass_with_two_more(&rig, others).await;
        }
        Kind::Strict => {
            fail_without_party(others).await;
            rig.reset().await;
            rig.pass_next().await;
        }
        Kind::Tolerant => {
            others.push(rig.start(&rig.third, "z"));
            let mut all = passed_all(others).await;
            all.push(Passed::Index(1));
            rig.leave(all).await;
        }
    }
    assert!(!faulty.is_finished(), "a disconnected party ended its wait");
}

/// The future of the party is dropped during a partition. The others learn of it after the partition.
pub async fn cancelled_in_partition(rig: BarrierRig) {
    let (faulty, mut others) = rig.wait_after(1).await;
    let id = rig.session().await.id();
    rig.proxy.black_hole(Direction::Both);
    faulty.abort();
    assert!(faulty.await.unwrap_err().is_cancelled());
    rig.proxy.until(|counts| counts.held > 0).await;
    rig.proxy.cut();
    rig.proxy.heal();
    if rig.kind.is_cyclic() {
        let err = failed(others.pop().unwrap(), ErrorKind::Broken).await;
        assert!(err.detail().unwrap().contains("gave up"), "{err}");
        rig.reset().await;
        rig.pass_next().await;
    } else {
        rig.until_no_nodes_of(id).await;
        pass_with_two_more(&rig, others).await;
    }
}
