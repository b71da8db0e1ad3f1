//! Each recipe under each fault.
//!
//! Holders and waiters behave as promised, and the next contender acquires.
//!
//! The cases for the network and for operators run concurrently on one ensemble, each with a proxy and a
//! path of its own. Those for servers run one after the other, each for all recipes.

mod memory;
mod queues;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use tokio::time::sleep;
use zkcells::recipes::{Lock, Released};
use zkcells::{ConnExt as _, ErrorKind, Loss, SessionOptions, ZkConn};
use zkcells_testkit::servers::Ensemble;

use crate::recipes::{barriers, shard_lock};
use crate::support::cases::{of_downgrades, of_holders, of_queues, of_renewals};
use crate::support::clients::{PATIENT, TIMEOUT, connect, run_concurrently};
use crate::support::matrix::{Case, Entry, entries, run};
use crate::support::random::{random, rounds};
use crate::support::recipes::rw::{TheReader, TheWriter};
use crate::support::recipes::{AnyGuard, Recipe, TheLock, TheMember, all};
use crate::support::rig::{Contender, Rig, acquired, acquired_within};
use crate::support::shared::{ensemble, heal};
use crate::support::{soon, until};

/// A recipe whose holder uses the server that fails.
struct Holding {
    rig: Rig,
    session: i64,
    guard: Box<dyn AnyGuard>,
    next: Contender,
}

async fn hold_all(
    ensemble: &Ensemble,
    server: usize,
    healthy: usize,
    session_timeout: Duration,
) -> Vec<Holding> {
    let each = all().into_iter().filter(|recipe| recipe.is_renewed()).map(|recipe| async move {
        let rig =
            Rig::new(recipe, ensemble.addr(server), ensemble.addr(healthy), session_timeout).await;
        let guard = rig.acquire(&rig.faulty).await;
        let session = rig.session().await.id();
        let next = rig.contend(&rig.healthy).await;
        Holding { rig, session, guard, next }
    });
    join_all(each).await
}

/// Ends all cases concurrently.
async fn end_all(holding: Vec<Holding>, end: fn(Holding) -> BoxFuture<'static, ()>) {
    let named = |holding: Holding| (holding.rig.recipe.name().to_owned(), end(holding));
    run_concurrently(holding.into_iter().map(named).collect()).await;
}

async fn lose_all(holding: Vec<Holding>) {
    let lose = |Holding { rig, session, guard, next }| {
        async move { rig.lose(guard, next, &[Loss::Unproven], session).await }.boxed()
    };
    end_all(holding, lose).await;
}

async fn keep_all(holding: Vec<Holding>) {
    let keep = |Holding { rig, guard, next, .. }| {
        async move {
            rig.until_renewed(&*guard).await;
            rig.hand_over(guard, next).await;
        }
        .boxed()
    };
    end_all(holding, keep).await;
}

fn with_faults(recipe: Arc<dyn Recipe>, faults: Vec<Case<Rig>>) -> Vec<Entry> {
    let name = recipe.name();
    entries(name, faults, move |server, healthy, session_timeout| {
        let recipe = recipe.clone();
        async move { Rig::new(recipe, &server, &healthy, session_timeout).await }
    })
}

fn matrix() -> Vec<Entry> {
    let mut matrix = barriers::faults::matrix();
    matrix.extend(shard_lock::waiting::matrix());
    matrix.extend(queues::matrix());
    for recipe in all() {
        matrix.extend(with_faults(recipe.clone(), of_holders()));
        if recipe.is_renewed() {
            matrix.extend(with_faults(recipe.clone(), of_renewals()));
        }
        if recipe.is_queue() {
            matrix.extend(with_faults(recipe, of_queues()));
        }
    }
    matrix.extend(with_faults(Arc::new(TheReader::for_holders()), of_holders()));
    matrix.extend(with_faults(Arc::new(TheReader::for_holders()), of_renewals()));
    matrix.extend(with_faults(Arc::new(TheReader::for_waiters()), of_queues()));
    matrix.extend(with_faults(Arc::new(TheWriter), of_downgrades()));
    matrix
}

/// A server that lost its leader permanently only serves reads. Contenders get an error there in time, and
/// their requests are not sent later.
async fn fail_on_read_only_server(ensemble: &Ensemble, server: usize) {
    let is_read_only = || async { ensemble.ask(server, "isro").await.as_deref() == Some("ro") };
    until("the read-only mode", is_read_only).await;
    let healthy = ensemble.addr(server % 3 + 1);
    let rig = Rig::new(Arc::new(TheLock), healthy, healthy, TIMEOUT).await;
    let options = SessionOptions::default();
    let conn = Arc::new(ZkConn::new(ensemble.addr(server), options).unwrap());
    let lock = Lock::new(conn.clone(), &rig.path);
    let err = soon("the error", lock.acquire().within(TIMEOUT / 2)).await.unwrap_err();
    println!("read-only: {err}");
    assert!(matches!(err.kind(), ErrorKind::NotSent | ErrorKind::Timeout), "{err}");
    assert!(err.to_string().contains(&rig.path), "{err}");
    ensemble.mend().await;
    let session = conn.session("/").await.unwrap();
    assert!(rig.nodes_of(session.id()).await.is_empty());
    let guard = rig.acquire(&conn).await;
    assert_eq!(guard.release().await, Released::Released);
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn each_recipe_survives_each_fault_of_network_and_operators() {
        let ensemble = ensemble().await;
        let mut rng = random("network and operators");
        for _ in 0..rounds(1, 20) {
            run(&ensemble, matrix(), &mut rng).await;
        }
    }

    #[tokio::test]
    async fn a_member_of_a_group_survives_each_fault_of_network_and_operators() {
        let ensemble = ensemble().await;
        let mut rng = random("members");
        for _ in 0..rounds(1, 20) {
            run(&ensemble, with_faults(Arc::new(TheMember), of_holders()), &mut rng).await;
        }
    }

    #[tokio::test]
    async fn each_recipe_survives_a_stopped_server() {
        let ensemble = ensemble().await;
        for _ in 0..rounds(1, 20) {
            let leader = ensemble.until_one_leads().await;
            let server = leader % 3 + 1;
            let healthy = (leader + 1) % 3 + 1;
            let holding = hold_all(&ensemble, server, healthy, PATIENT).await;
            ensemble.stop(server);
            sleep(TIMEOUT / 10).await;
            ensemble.cont(server);
            keep_all(holding).await;
            let holding = hold_all(&ensemble, server, healthy, TIMEOUT).await;
            ensemble.stop(server);
            lose_all(holding).await;
            ensemble.cont(server);
            heal(&ensemble).await;
        }
    }

    #[tokio::test]
    async fn each_recipe_survives_an_isolated_follower() {
        // The read-only mode of ZooKeeper is experimental, so other tests do not share these servers.
        let ensemble = Ensemble::start_with(3, "-Dreadonlymode.enabled=true", "").await.unwrap();
        for _ in 0..rounds(1, 20) {
            let leader = ensemble.until_one_leads().await;
            let server = leader % 3 + 1;
            let healthy = (leader + 1) % 3 + 1;
            let holding = hold_all(&ensemble, server, healthy, TIMEOUT).await;
            let before = ensemble.held();
            ensemble.cut_from_peers(server);
            lose_all(holding).await;
            assert!(ensemble.held() > before, "the fault affected nothing");
            fail_on_read_only_server(&ensemble, server).await;
            heal(&ensemble).await;
        }
    }

    #[tokio::test]
    async fn each_recipe_survives_a_full_disk() {
        let ensemble = ensemble().await;
        for _ in 0..rounds(1, 20) {
            let leader = ensemble.until_one_leads().await;
            let server = leader % 3 + 1;
            let healthy = (leader + 1) % 3 + 1;
            let holding = hold_all(&ensemble, server, healthy, TIMEOUT).await;
            // The server cannot write the renewals.
            ensemble.fill_disk(server).await;
            lose_all(holding).await;
            heal(&ensemble).await;
        }
    }

    #[tokio::test]
    async fn each_recipe_survives_a_killed_leader_and_a_restarted_server() {
        let ensemble = ensemble().await;
        for _ in 0..rounds(1, 20) {
            let queues = all().into_iter().filter(|recipe| recipe.is_queue());
            let waiting = queues.map(|recipe| {
                let ensemble = &ensemble;
                async move {
                    // The waiter knows only one server, which loses its watches. Its session survives.
                    let leader = ensemble.until_one_leads().await;
                    let server = ensemble.addr(leader);
                    let healthy = ensemble.addrs();
                    let rig = Rig::new(recipe, server, &healthy, 5 * TIMEOUT).await;
                    let holder = rig.acquire(&rig.healthy).await;
                    let contender = rig.contend_and_watch().await;
                    (rig, holder, contender)
                }
            });
            let waiting = join_all(waiting).await;
            let old = ensemble.kill_leader().await;
            let new = ensemble.until_another_leads(old).await;
            let mut ends: Vec<(String, BoxFuture<'static, ()>)> = Vec::new();
            for (rig, holder, contender) in waiting {
                // The holder may have reached another server in time, or has lost its guard.
                let released = soon("the release", holder.release()).await;
                let name = rig.recipe.name();
                println!("{name}: {released:?}");
                let end = async move {
                    let guard = acquired_within(5 * TIMEOUT, contender).await;
                    assert_eq!(guard.release().await, Released::Released);
                    let guard = rig.acquire(&rig.healthy).await;
                    let next = rig.contend(&rig.third).await;
                    guard.release().await;
                    acquired(next).await;
                };
                ends.push((name.to_owned(), end.boxed()));
            }
            // So the nodes of the holders are deleted while the server of the waiters is down.
            connect(ensemble.addr(new), TIMEOUT).await.sync("/").await.unwrap();
            ensemble.restart(old);
            run_concurrently(ends).await;
            heal(&ensemble).await;
        }
    }
}
