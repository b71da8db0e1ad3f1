//! Changes that operators make to the nodes of parties.

use zkcells::{ConnExt as _, ErrorKind, Mode, Perms, Version, tree};
use zkcells_testkit::proxy::OpKind;

use super::rig::{BarrierRig, FAULTY, Kind, PARTIES, Passed, error_of, failed, passed_all};
use crate::support::soon;

/// A party's node is deleted: either the node of the party behind the proxy, or another party's.
pub async fn deleted(rig: BarrierRig, own: bool) {
    let (faulty, mut others) = rig.wait_after(1).await;
    let node = match rig.kind {
        Kind::Double => if own { FAULTY } else { "a" }.to_owned(),
        Kind::Strict | Kind::Tolerant => {
            let state = rig.state().await;
            let id = state["arrived"][usize::from(own)]["id"].as_str().unwrap();
            format!("party-{id}")
        }
    };
    rig.third.delete(format!("{}/{node}", rig.path), Version::Any).await.unwrap();
    let other = others.pop().unwrap();
    match rig.kind {
        Kind::Double => {
            let (revoked, waits) = if own { (faulty, other) } else { (other, faulty) };
            failed(revoked, ErrorKind::Revoked).await;
            assert!(!waits.is_finished());
            let ids = if own { ["m", "z"] } else { ["a", "z"] };
            let mut parties: Vec<_> = ids.map(|id| rig.start(&rig.third, id)).into();
            parties.push(waits);
            rig.pass(parties).await;
        }
        Kind::Strict => {
            for party in [faulty, other] {
                let err = failed(party, ErrorKind::Broken).await;
                assert!(err.detail().unwrap().contains("deleted"), "{err}");
            }
            rig.reset().await;
            rig.pass_next().await;
        }
        Kind::Tolerant => {
            rig.pass(vec![faulty, other, rig.start(&rig.third, "z")]).await;
        }
    }
}

pub async fn directory_deleted(rig: BarrierRig) {
    let (faulty, others) = rig.wait_after(1).await;
    tree::remove_all(&rig.third, &rig.path).await.unwrap();
    for party in others.into_iter().chain([faulty]) {
        failed(party, ErrorKind::Revoked).await;
    }
    rig.pass_next().await;
}

pub async fn foreign_children(rig: BarrierRig) {
    for name in ["foreign", "foreign-0000000001"] {
        let path = format!("{}/{name}", rig.path);
        rig.third.create(path, "lock", Mode::Persistent).await.unwrap();
    }
    for _ in 0..2 {
        let (faulty, mut parties) = rig.wait_after(1).await;
        assert!(!faulty.is_finished());
        parties.push(faulty);
        parties.extend(rig.start_missing(1));
        rig.pass(parties).await;
        rig.proxy.clear_log();
    }
}

/// Another client overwrites the data of the nodes.
pub async fn overwritten(rig: BarrierRig) {
    let (faulty, mut parties) = rig.wait_after(1).await;
    for node in rig.nodes().await {
        let path = format!("{}/{node}", rig.path);
        rig.third.set(path, "something else", Version::Any).await.unwrap();
    }
    parties.push(faulty);
    if rig.kind == Kind::Double {
        parties.extend(rig.start_missing(1));
        rig.pass(parties).await;
        return;
    }
    rig.third.set(&rig.path, "something else", Version::Any).await.unwrap();
    parties.push(rig.start(&rig.third, "z"));
    for party in parties {
        failed(party, ErrorKind::BadData).await;
    }
    rig.until_no_nodes().await;
}

/// Parties have only `perms`, so they cannot arrive.
pub async fn denied(rig: BarrierRig, perms: Perms) {
    rig.restrict(perms | Perms::ADMIN).await;
    let err = failed(rig.start(&rig.faulty, FAULTY), ErrorKind::NoAuth).await;
    assert!(err.to_string().contains(&rig.path), "{err}");
    rig.restrict(Perms::ALL).await;
    rig.until_no_nodes().await;
    rig.pass_next().await;
}

/// No party may delete nodes. The last one to arrive, and those that leave, get an error.
pub async fn delete_denied(rig: BarrierRig) {
    let all_but_delete = Perms::READ | Perms::WRITE | Perms::CREATE | Perms::ADMIN;
    let (faulty, mut parties) = rig.wait_after(1).await;
    if rig.kind == Kind::Double {
        parties.push(faulty);
        parties.extend(rig.start_missing(1));
        let inside = passed_all(parties).await;
        rig.restrict(all_but_delete).await;
        let mut inside = inside.into_iter().map(|party| match party {
            Passed::Inside(party) => *party,
            Passed::Index(_) => panic!("{party:?}"),
        });
        // The first party by name waits for the nodes of the others, which stay.
        let first = inside.next().unwrap();
        assert_eq!(first.path().name(), "a");
        let first = tokio::spawn(first.exit());
        for party in inside {
            let path = party.path().clone();
            let err = error_of(party.exit()).await;
            assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, path.as_str()), "{err}");
        }
        assert!(!first.is_finished());
        rig.restrict(Perms::ALL).await;
        // The clients still try to delete them.
        soon("the first exit", first).await.unwrap().unwrap();
        rig.until_no_nodes().await;
        rig.pass_next().await;
        return;
    }
    parties.push(faulty);
    rig.restrict(all_but_delete).await;
    let err = failed(rig.start(&rig.third, "z"), ErrorKind::NoAuth).await;
    assert!(err.to_string().contains(&rig.path), "{err}");
    assert!(parties.iter().all(|party| !party.is_finished()));
    assert_eq!(rig.nodes().await.len(), PARTIES - 1);
    rig.restrict(Perms::ALL).await;
    parties.push(rig.start(&rig.third, "z"));
    rig.pass(parties).await;
    assert!(rig.delivered(OpKind::Any) > 0);
}
