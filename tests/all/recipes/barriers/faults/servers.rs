//! Each barrier while servers are stopped, isolated or killed.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::sleep;
use zkcells::recipes::Inside;
use zkcells::{ConnExt as _, ErrorKind};
use zkcells_testkit::servers::Ensemble;

use super::leaving::lose_to_server_fault;
use super::rig::{
    BarrierRig, FAULTY, KINDS, Kind, Party, Passed, exit_all, failed, passed_all, passed_within,
};
use super::simple::{SimpleRig, Waiter, passes};
use super::waiting::{fail_without_party, pass_with_two_more};
use crate::support::clients::{PATIENT, TIMEOUT, connect, run_concurrently};
use crate::support::random::rounds;
use crate::support::shared::{ensemble, heal};

/// A party at the server that fails, and one at another server. Both wait for a third one.
struct Waiting {
    rig: BarrierRig,
    faulty: Party,
    others: Vec<Party>,
}

/// Parties that use the server that fails: of each barrier, of a double barrier in a round, and a waiter.
struct Clients {
    waiting: Vec<Waiting>,
    inside: (BarrierRig, [Inside; 3]),
    simple: (SimpleRig, Waiter),
}

async fn wait_at_all(server: &str, healthy: &str, session_timeout: Duration) -> Vec<Waiting> {
    let waiting = KINDS.map(|kind| async move {
        let rig = BarrierRig::new(kind, server, healthy, session_timeout).await;
        let (faulty, others) = rig.wait_after(1).await;
        Waiting { rig, faulty, others }
    });
    join_all(waiting).await
}

async fn start(ensemble: &Ensemble, server: usize, healthy: usize) -> Clients {
    let server = ensemble.addr(server);
    let healthy = ensemble.addr(healthy);
    let inside = async {
        let rig = BarrierRig::new(Kind::Double, server, healthy, TIMEOUT).await;
        let ids = [(&rig.faulty, FAULTY), (&rig.healthy, "a"), (&rig.third, "z")];
        let inside = rig.enter(ids).await;
        (rig, inside)
    };
    let simple = async {
        let rig = SimpleRig::new(server, healthy, TIMEOUT).await;
        let waiter = rig.wait().await;
        (rig, waiter)
    };
    let waiting = wait_at_all(server, healthy, TIMEOUT);
    let (waiting, inside, simple) = tokio::join!(waiting, inside, simple);
    Clients { waiting, inside, simple }
}

/// After a short fault, all parties continue without an error.
async fn continue_all(Clients { waiting, inside, simple }: Clients) {
    let mut ends = Vec::new();
    for Waiting { rig, faulty, mut others } in waiting {
        let name = format!("{:?}", rig.kind);
        let end = async move {
            others.push(faulty);
            others.extend(rig.start_missing(1));
            rig.pass(others).await;
        };
        ends.push((name, end.boxed()));
    }
    let exit = async move {
        let (rig, inside) = inside;
        exit_all(inside).await;
        assert_eq!(rig.nodes().await, [""; 0]);
    };
    ends.push(("Double, inside".to_owned(), exit.boxed()));
    let open = async move {
        let (rig, waiter) = simple;
        assert!(!waiter.is_finished());
        rig.theirs().unset().await.unwrap();
        passes(waiter).await;
    };
    ends.push(("Barrier".to_owned(), open.boxed()));
    run_concurrently(ends).await;
}

/// Parties that continue after the fault.
struct Later {
    waiting: Vec<(BarrierRig, Party, Vec<Passed>)>,
    simple: (SimpleRig, Waiter),
}

/// The fault lasts until the sessions at the server have ended.
async fn lose_all(Clients { waiting, inside, simple }: Clients) -> Later {
    let later = Arc::new(Mutex::new(Vec::new()));
    let mut ends = Vec::new();
    for Waiting { rig, faulty, mut others } in waiting {
        let name = format!("{:?}", rig.kind);
        let later = later.clone();
        let end = async move {
            let id = rig.session().await.id();
            let mut passed = Vec::new();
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
                    passed = passed_all(others).await;
                }
            }
            later.lock().unwrap().push((rig, faulty, passed));
        };
        ends.push((name, end.boxed()));
    }
    let (rig, [ours, a, z]) = inside;
    let lose = lose_to_server_fault(rig, ours, [a, z]);
    ends.push(("Double, inside".to_owned(), lose.boxed()));
    simple.0.theirs().unset().await.unwrap();
    run_concurrently(ends).await;
    Later { waiting: std::mem::take(&mut *later.lock().unwrap()), simple }
}

/// The server is back.
async fn finish_all(later: Later) {
    for (rig, faulty, mut passed) in later.waiting {
        if rig.kind == Kind::Tolerant {
            passed.push(passed_within(3 * TIMEOUT, faulty).await);
            rig.leave(passed).await;
        } else {
            failed(faulty, ErrorKind::SessionExpired).await;
        }
    }
    passes(later.simple.1).await;
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn barriers_survive_a_stopped_or_isolated_server() {
        let ensemble = ensemble().await;
        for _ in 0..rounds(1, 20) {
            let leader = ensemble.until_one_leads().await;
            let server = leader % 3 + 1;
            let healthy = (leader + 1) % 3 + 1;
            let clients = start(&ensemble, server, healthy).await;
            ensemble.stop(server);
            sleep(TIMEOUT / 10).await;
            ensemble.cont(server);
            continue_all(clients).await;
            let clients = start(&ensemble, server, healthy).await;
            ensemble.stop(server);
            let later = lose_all(clients).await;
            ensemble.cont(server);
            finish_all(later).await;
            heal(&ensemble).await;
            // An isolated server replies, but its replies prove nothing.
            let leader = ensemble.until_one_leads().await;
            let server = leader % 3 + 1;
            let healthy = (leader + 1) % 3 + 1;
            let clients = start(&ensemble, server, healthy).await;
            let before = ensemble.held();
            ensemble.cut_from_peers(server);
            let later = lose_all(clients).await;
            assert!(ensemble.held() > before, "the fault affected nothing");
            heal(&ensemble).await;
            finish_all(later).await;
        }
    }

    #[tokio::test]
    async fn barriers_survive_a_killed_leader_and_a_restarted_server() {
        let ensemble = ensemble().await;
        for _ in 0..rounds(1, 20) {
            // The waiters know only one server, which loses their watches.
            let leader = ensemble.until_one_leads().await;
            let server = ensemble.addr(leader);
            let healthy = ensemble.addrs();
            let waiting = wait_at_all(server, &healthy, 5 * TIMEOUT);
            let simple = async {
                let rig = SimpleRig::new(server, &healthy, PATIENT).await;
                let waiter = rig.wait().await;
                (rig, waiter)
            };
            let (waiting, (simple, waiter)) = tokio::join!(waiting, simple);
            let old = ensemble.kill_leader().await;
            let new = ensemble.until_another_leads(old).await;
            connect(ensemble.addr(new), TIMEOUT).await.sync("/").await.unwrap();
            // The barriers open while the server is down.
            let mut opened = Vec::new();
            for Waiting { rig, faulty, mut others } in waiting {
                others.extend(rig.start_missing(1));
                let passed = passed_all(others).await;
                opened.push((rig, faulty, passed));
            }
            simple.theirs().unset().await.unwrap();
            ensemble.restart(old);
            ensemble.until_serving(old).await;
            let mut ends = vec![("Barrier".to_owned(), passes(waiter).boxed())];
            for (rig, faulty, mut passed) in opened {
                let name = format!("{:?}", rig.kind);
                let end = async move {
                    passed.push(passed_within(5 * TIMEOUT, faulty).await);
                    rig.leave(passed).await;
                    rig.pass_next().await;
                };
                ends.push((name, end.boxed()));
            }
            run_concurrently(ends).await;
            heal(&ensemble).await;
        }
    }
}
