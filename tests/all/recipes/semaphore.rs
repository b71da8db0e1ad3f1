//! `Semaphore`: its limit, its cost, its refusals, and clients of Kazoo and Curator on the same path.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::task::{JoinHandle, yield_now};
use zkcells::fault::OpKind;
use zkcells::recipes::Layout::{Curator, Kazoo, Native};
use zkcells::recipes::{Guard, Layout, Lock, RwLock, Semaphore};
use zkcells::{
    Acl, ConnExt as _, Error, ErrorKind, Lease, MemoryConn, MemoryEnsemble, Mode, Multi, Perms,
    SessionOptions, Version, tree,
};
use zkcells_testkit::UntilStalled as _;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::clients::connect;
use crate::support::fleet::{Side, install, now};
use crate::support::random::{random, rounds};
use crate::support::servers::nyc;
use crate::support::{LIMIT, all_replied, soon, until, within};

const LAYOUTS: [Layout; 3] = [Native, Curator, Kazoo];
/// The session timeout on real servers.
const LONG: Duration = Duration::from_secs(30);
/// The session timeout in memory. The first waiter never reads again without an event while a test runs.
const HOUR: Duration = Duration::from_secs(3600);

fn session(ensemble: &MemoryEnsemble) -> Arc<MemoryConn> {
    Arc::new(ensemble.connect_with(SessionOptions::default().with_session_timeout(HOUR)))
}

fn client(ensemble: &MemoryEnsemble, limit: u32) -> Semaphore {
    Semaphore::new(session(ensemble), "/s", limit)
}

/// Starts a contender that must wait. Replies in memory are immediate, so its first poll runs until it does.
async fn waiter(semaphore: Semaphore, count: u32) -> JoinHandle<Result<Guard, Error>> {
    let mut acquire = Box::pin(async move { semaphore.acquire_many(count).await });
    assert!((&mut acquire).until_stalled().is_none(), "the contender did not wait");
    tokio::spawn(acquire)
}

async fn granted(waiter: JoinHandle<Result<Guard, Error>>) -> Guard {
    soon("the permit", waiter).await.unwrap().unwrap()
}

async fn assert_waits(waiter: &JoinHandle<Result<Guard, Error>>) {
    for _ in 0..100 {
        yield_now().await;
    }
    assert!(!waiter.is_finished(), "the contender did not wait");
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, part: &str) {
    let err = result.unwrap_err();
    assert!(err.kind() == ErrorKind::BadArguments && err.to_string().contains(part), "{err}");
}

#[tokio::test]
async fn a_limit_holds_on_a_path_that_existed_before() {
    for layout in LAYOUTS {
        let ensemble = MemoryEnsemble::new();
        let conn = session(&ensemble);
        conn.create("/s", "", Mode::Persistent).await.unwrap();
        let semaphore = Semaphore::new(conn.clone(), "/s", 2).with_layout(layout);
        let first = semaphore.acquire().await;
        let _second = semaphore.acquire().await.unwrap();
        assert!(semaphore.try_acquire().await.unwrap().is_none(), "{layout}");
        assert_eq!(conn.ephemerals("/").await.unwrap().len(), 2, "{layout}");
        let greedy = client(&ensemble, 9).with_layout(layout);
        match layout {
            Native => assert!(greedy.try_acquire().await.unwrap().is_none()),
            Kazoo => assert_refused(greedy.try_acquire().await, "its limit is 2, not 9"),
            _ => {}
        }
        let third = waiter(semaphore, 1).await;
        assert_waits(&third).await;
        drop(first.unwrap());
        assert!(granted(third).await.is_valid());
    }
}

#[tokio::test]
async fn several_permits_are_granted_at_once_and_in_turn() {
    let ensemble = MemoryEnsemble::new();
    let semaphore = client(&ensemble, 3);
    let a = semaphore.acquire().await.unwrap();
    let b = semaphore.acquire().await.unwrap();
    let large = waiter(semaphore.clone(), 3).await;
    let small = waiter(semaphore.clone(), 1).await;
    b.release().await;
    assert_waits(&large).await;
    assert_waits(&small).await;
    a.release().await;
    let large = granted(large).await;
    assert_waits(&small).await;
    large.release().await;
    assert!(granted(small).await.is_valid());
    assert_refused(semaphore.acquire_many(4).await, "4 permits exceed the limit of 3");
    assert_refused(semaphore.acquire_many(0).await, "at least 1");
}

#[tokio::test]
async fn any_release_reaches_each_waiter_in_turn() {
    let ensemble = MemoryEnsemble::new();
    let semaphore = client(&ensemble, 4);
    let mut held = join_all((0..4).map(|_| semaphore.acquire())).await;
    let mut waiters = Vec::new();
    for _ in 0..3 {
        waiters.push(waiter(client(&ensemble, 4), 1).await);
    }
    for waiter in waiters {
        assert_waits(&waiter).await;
        // The oldest holder, which is not the predecessor of any waiter.
        held.remove(0).unwrap().release().await;
        held.push(Ok(granted(waiter).await));
    }
}

#[tokio::test]
async fn waiters_that_may_not_mark_their_nodes_still_acquire() {
    let ensemble = MemoryEnsemble::new();
    // A read-only ACL cannot create the directories.
    client(&ensemble, 2).acquire().await.unwrap().release().await;
    let semaphore = client(&ensemble, 2).with_acl(vec![Acl::world(Perms::READ)]);
    let held = semaphore.acquire_many(2).await.unwrap();
    let waiters = [waiter(semaphore.clone(), 1).await, waiter(semaphore.clone(), 1).await];
    held.release().await;
    join_all(waiters.map(granted)).await;
}

#[tokio::test]
async fn a_higher_limit_wakes_the_waiters_that_fit() {
    let ensemble = MemoryEnsemble::new();
    let operator = client(&ensemble, 7);
    operator.set_limit(0).await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..4 {
        waiters.push(waiter(client(&ensemble, 1), 1).await);
    }
    // After this, the first waiter has handled the arrivals, so only the limit can wake it.
    assert_waits(&waiters[0]).await;
    operator.set_limit(3).await.unwrap();
    let last = waiters.pop().unwrap();
    let _held = join_all(waiters.into_iter().map(granted)).await;
    assert_waits(&last).await;
    assert_eq!(operator.limit().await.unwrap(), 3);
}

#[tokio::test]
async fn a_lower_limit_revokes_nothing_and_applies_to_waiters() {
    let ensemble = MemoryEnsemble::new();
    let semaphore = client(&ensemble, 4);
    let mut held = join_all((0..4).map(|_| semaphore.acquire())).await;
    let large = waiter(semaphore.clone(), 3).await;
    semaphore.set_limit(2).await.unwrap();
    assert_refused(soon("the refusal", large).await.unwrap(), "limit of 2");
    // Its predecessor is a holder beyond the limit.
    let next = waiter(semaphore.clone(), 1).await;
    for _ in 0..3 {
        assert_waits(&next).await;
        let guard = held.remove(0).unwrap();
        assert!(guard.is_valid());
        guard.release().await;
    }
    assert!(granted(next).await.is_valid());
}

#[tokio::test]
async fn waiters_survive_an_invalid_limit() {
    let ensemble = MemoryEnsemble::new();
    let semaphore = client(&ensemble, 1);
    let operator = session(&ensemble);
    let held = semaphore.acquire().await.unwrap();
    let next = waiter(semaphore.clone(), 1).await;
    operator.set("/s", "{permits:2}", Version::Any).await.unwrap();
    held.release().await;
    assert_waits(&next).await;
    assert_refused(semaphore.acquire().await, "not a limit");
    assert_waits(&next).await;
    operator.set("/s", "{\"permits\": 1}\n", Version::Any).await.unwrap();
    assert!(granted(next).await.is_valid());
}

#[tokio::test]
async fn a_mistyped_limit_is_explained_and_can_be_repaired_while_in_use() {
    for typo in ["5", r#"{"permits":"5"}"#, r#"{"permits":5,"a":1}"#] {
        let ensemble = MemoryEnsemble::new();
        let semaphore = client(&ensemble, 1);
        let conn = session(&ensemble);
        let held = semaphore.acquire().await.unwrap();
        let expiring = waiter(Semaphore::new(conn.clone(), "/s", 1), 1).await;
        conn.set("/s", typo, Version::Any).await.unwrap();
        assert_refused(semaphore.try_acquire().await, r#"set it to {"permits":N}"#);
        conn.expire();
        assert_refused(soon("the refusal", expiring).await.unwrap(), "set it to");
        // Nothing shows that the data was meant as a limit.
        assert_refused(semaphore.set_limit(5).await, "set it to");
        conn.set("/s", r#"{"permits":5,"override":true}"#, Version::Any).await.unwrap();
        assert_eq!(semaphore.limit().await.unwrap(), 5);
        held.release().await;
    }
}

#[tokio::test]
async fn a_child_of_another_layout_is_named() {
    let conn = session(&MemoryEnsemble::new());
    let semaphore = Semaphore::new(conn.clone(), "/s", 1);
    semaphore.set_limit(1).await.unwrap();
    conn.create("/s/locks", "", Mode::Persistent).await.unwrap();
    assert_refused(semaphore.acquire().await, "its child locks belongs to Curator's");
    assert_refused(semaphore.acquire().await, "delete that child");
}

#[tokio::test]
async fn a_frozen_waiter_costs_only_its_own_permits() {
    // With waiters before it, the contender behind it is far from its turn when it begins to wait.
    for earlier in [0, 3] {
        let semaphore = client(&MemoryEnsemble::new(), 2);
        let held = semaphore.acquire_many(2).await.unwrap();
        let mut waiters = Vec::new();
        for _ in 0..earlier {
            waiters.push(waiter(semaphore.clone(), 1).await);
        }
        let mut frozen = semaphore.acquire();
        assert!((&mut frozen).until_stalled().is_none());
        let last = waiter(semaphore.clone(), 1).await;
        held.release().await;
        for waiter in waiters {
            granted(waiter).await.release().await;
        }
        let _last = granted(last).await;
        assert!(semaphore.try_acquire().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn a_new_limit_reaches_the_waiters_behind_a_frozen_one() {
    let semaphore = client(&MemoryEnsemble::new(), 3);
    let _held = semaphore.acquire_many(3).await.unwrap();
    let mut frozen = semaphore.acquire();
    assert!((&mut frozen).until_stalled().is_none());
    let large = waiter(semaphore.clone(), 3).await;
    semaphore.set_limit(2).await.unwrap();
    assert_refused(soon("the refusal", large).await.unwrap(), "limit of 2");
}

#[tokio::test(start_paused = true)]
async fn a_try_waits_briefly_for_the_mutex_of_another_layout() {
    for (layout, mutex) in [(Curator, "/s/locks"), (Kazoo, "/s-__lock__")] {
        let conn = session(&MemoryEnsemble::new());
        let semaphore = Semaphore::new(conn.clone(), "/s", 2).with_layout(layout);
        let _first = semaphore.acquire().await.unwrap();
        let names = if layout == Kazoo { Layout::Kazoo } else { Layout::Curator };
        let mutex = Lock::new(conn, mutex).with_layout(names).acquire().await.unwrap();
        let err = semaphore.acquire().within(Duration::ZERO).await.unwrap_err();
        assert_eq!(err.to_string(), "acquire /s: timed out: another client is still acquiring");
        let mut second = Box::pin(semaphore.try_acquire());
        assert!((&mut second).until_stalled().is_none(), "{layout}");
        mutex.release().await;
        assert!(second.await.unwrap().is_some(), "{layout}");
    }
}

#[tokio::test]
async fn deleting_the_directory_revokes_a_waiter_in_kazoos_layout() {
    let conn = session(&MemoryEnsemble::new());
    let semaphore = Semaphore::new(conn.clone(), "/s", 1).with_layout(Kazoo);
    let held = semaphore.acquire().await.unwrap();
    let next = waiter(semaphore, 1).await;
    let both = Multi::new().delete(held.path(), Version::Any).delete("/s", Version::Any);
    conn.multi(both).await.unwrap();
    assert_eq!(soon("the error", next).await.unwrap().unwrap_err().kind(), ErrorKind::Revoked);
}

#[tokio::test]
async fn curators_layout_gives_way_to_a_layout_that_arrived_after_its_first_check() {
    let conn = session(&MemoryEnsemble::new());
    let mutex = Lock::new(conn.clone(), "/s/locks").with_layout(Layout::Curator);
    let mutex = mutex.acquire().await.unwrap();
    let native = Semaphore::new(conn.clone(), "/s", 1);
    let curator = waiter(native.clone().with_layout(Curator), 1).await;
    conn.set("/s", r#"{"permits":1}"#, Version::Any).await.unwrap();
    mutex.release().await;
    assert_refused(soon("the refusal", curator).await.unwrap(), "the native layout");
    assert!(native.try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn no_limit_is_stored_in_a_path_that_kazoo_2_11_uses_without_one() {
    let ensemble = MemoryEnsemble::from_json(r#"{"/s": "", "/s-__lock__": ""}"#).unwrap();
    let _held = client(&ensemble, 1).with_layout(Kazoo).acquire().await.unwrap();
    assert_eq!(session(&ensemble).get("/s").await.unwrap().data, "");
}

#[tokio::test]
async fn another_layout_is_refused_by_name() {
    for (first, second) in LAYOUTS.into_iter().flat_map(|it| LAYOUTS.map(|other| (it, other))) {
        let ensemble = MemoryEnsemble::new();
        let held = client(&ensemble, 2).with_layout(first).acquire().await.unwrap();
        let conn = session(&ensemble);
        let other = Semaphore::new(conn.clone(), "/s", 2).with_layout(second);
        if first == second {
            continue;
        }
        assert_refused(other.acquire().await, &format!("the {first} layout"));
        if first == Native {
            assert_refused(other.acquire().await, "choose the default layout");
        }
        held.release().await;
        assert_refused(other.acquire().await, &format!("the {first} layout"));
        assert!(conn.ephemerals("/").await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn other_layouts_refuse_what_they_cannot_keep() {
    for layout in [Curator, Kazoo] {
        let semaphore = client(&MemoryEnsemble::new(), 3).with_layout(layout);
        assert_refused(semaphore.acquire_many(2).await, "cannot grant 2 permits at once");
        assert_refused(semaphore.set_limit(4).await, "keep their own limit");
    }
}

#[tokio::test]
async fn locks_and_semaphores_refuse_each_other() {
    let ensemble = MemoryEnsemble::new();
    let conn = session(&ensemble);
    let lock = Lock::new(conn.clone(), "/s");
    let held = lock.acquire().await.unwrap();
    for layout in LAYOUTS {
        assert_refused(
            client(&ensemble, 2).with_layout(layout).acquire().await,
            "belongs to a lock",
        );
    }
    held.release().await;
    let permit = client(&ensemble, 2).acquire().await.unwrap();
    assert_refused(lock.acquire().await, "it is a semaphore");
    permit.release().await;
    assert_refused(RwLock::new(conn.clone(), "/s").read().await, "it is a semaphore");
    assert_eq!(conn.children("/s").await.unwrap().names, ["locks"]);
    assert_eq!(client(&ensemble, 9).limit().await.unwrap(), 2);
}

/// The guards of all workers, and the most permits that were valid at once.
#[derive(Default)]
struct Ledger {
    held: HashMap<usize, (Lease, u32)>,
    most: u32,
    grants: usize,
    kills: usize,
    losses: usize,
}

/// Lets one worker for each of `limits` contend under lost replies, partitions, expiries and kills.
async fn contend(layout: Layout, limits: [u32; 8]) -> Ledger {
    let ensemble = MemoryEnsemble::new();
    let mut rng = random("permits");
    let conns = limits.map(|_| session(&ensemble));
    let ledger = Arc::new(Mutex::new(Ledger::default()));
    let workers = conns.iter().zip(limits).enumerate().map(|(worker, (conn, limit))| {
        let conn = conn.clone();
        let ledger = ledger.clone();
        let mut rng = rng.fork();
        let semaphore = Semaphore::new(conn.clone(), "/s", limit).with_layout(layout);
        tokio::spawn(async move {
            loop {
                yield_now().await;
                let count = if layout == Native { rng.u32(1..=2) } else { 1 };
                let guard = match semaphore.acquire_many(count).await {
                    Ok(guard) => guard,
                    Err(err) => {
                        assert_ne!(err.kind(), ErrorKind::BadArguments, "{err}");
                        continue;
                    }
                };
                {
                    let mut ledger = ledger.lock().unwrap();
                    ledger.held.insert(worker, (guard.lease().clone(), count));
                    let valid = ledger.held.values().filter(|(lease, _)| lease.is_valid());
                    ledger.most = ledger.most.max(valid.map(|(_, count)| count).sum());
                    ledger.grants += 1;
                }
                for _ in 0..rng.usize(..40) {
                    yield_now().await;
                }
                let is_killed = rng.usize(..10) == 0;
                {
                    let mut ledger = ledger.lock().unwrap();
                    ledger.held.remove(&worker);
                    ledger.kills += usize::from(is_killed);
                    ledger.losses += usize::from(!guard.is_valid());
                }
                if is_killed {
                    conn.expire();
                }
            }
        })
    });
    let workers: Vec<_> = workers.collect();
    let is_enough = || {
        let ledger = ledger.lock().unwrap();
        let has_lost_replies =
            conns.iter().map(|conn| conn.fault_counts().swallowed).sum::<u64>() >= 10;
        ledger.grants >= rounds(200, 1000)
            && ledger.kills > 0
            && ledger.losses > 0
            && has_lost_replies
    };
    let faults = async {
        while !is_enough() {
            let conn = &conns[rng.usize(..conns.len())];
            let kinds = [OpKind::Create, OpKind::Multi, OpKind::Write, OpKind::Read];
            let kind = kinds[rng.usize(..4)];
            let fault = rng.usize(..8);
            match fault {
                0..3 => conn.swallow_reply(kind),
                3 => conn.drop_request(kind),
                4 => conn.cut(),
                5 => conn.duplicate_event(),
                _ => conn.lose_connection(),
            }
            if fault == 7 {
                ensemble.advance(2 * HOUR);
            }
            for _ in 0..rng.usize(..60) {
                yield_now().await;
            }
            conn.accept();
            // No fault may stop the queue.
            let grants = ledger.lock().unwrap().grants;
            while ledger.lock().unwrap().grants < grants + 2 {
                yield_now().await;
            }
        }
    };
    within(LIMIT * rounds(1, 5) as u32, "enough grants and faults", faults).await;
    for worker in workers {
        worker.abort();
        assert!(worker.await.unwrap_err().is_cancelled(), "a worker failed");
    }
    let ledger = std::mem::take(&mut *ledger.lock().unwrap());
    let Ledger { most, grants, kills, losses, .. } = ledger;
    println!("{layout}: {grants} grants, {kills} kills, {losses} losses, at most {most} permits");
    ledger
}

#[tokio::test]
async fn holders_never_exceed_the_limit_under_faults() {
    for layout in LAYOUTS {
        assert_eq!(contend(layout, [3; 8]).await.most, 3, "{layout}");
    }
}

#[tokio::test]
async fn a_client_that_exceeds_the_limit_is_detected() {
    let limits = [3, 3, 3, 3, 3, 3, 5, 5];
    // Curator's layout does not store the limit.
    assert!(contend(Curator, limits).await.most > 3);
}

#[tokio::test]
async fn an_uncontended_permit_costs_four_requests() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let semaphore =
        Semaphore::new(connect(&proxy.addr(), LONG).await, format!("/{}", fresh_root()), 2);
    // A slow cycle also watches its node and renews its lease.
    let mut fewest = usize::MAX;
    for _ in 0..50 {
        proxy.clear_log();
        semaphore.acquire().await.unwrap().release().await;
        fewest = fewest.min(proxy.log().iter().filter(|it| it.is_request(OpKind::Any)).count());
    }
    assert_eq!(fewest, 4);
}

#[tokio::test]
async fn a_release_wakes_two_of_twenty_waiters() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let path = format!("/{}", fresh_root());
    let direct = connect(&nyc(), LONG).await;
    let semaphore = Semaphore::new(direct.clone(), &*path, 30);
    let mut held = join_all((0..30).map(|_| semaphore.acquire())).await;
    let mut conns = Vec::new();
    let mut waiters = Vec::new();
    for n in 0..20 {
        let conn = connect(&proxy.addr(), LONG).await;
        let semaphore = Semaphore::new(conn.clone(), &*path, 30);
        waiters.push(tokio::spawn(async move { semaphore.acquire().await }));
        let is_marked = || async {
            let Some(own) = conn.ephemerals(&*path).await.unwrap().pop() else { return false };
            conn.exists(own).await.unwrap().unwrap().version == 1
        };
        until(&format!("the mark of waiter {n}"), is_marked).await;
        conns.push(conn);
    }
    let settle = async || {
        for _ in 0..5 {
            join_all(conns.iter().map(|conn| conn.sync("/").start())).await;
            until("the replies", || async { all_replied(&proxy.log()) }).await;
        }
    };
    settle().await;
    proxy.clear_log();
    held.pop().unwrap().unwrap().release().await;
    let _next = granted(waiters.remove(0)).await;
    settle().await;
    // The first waiter, the watch on its own node, and the second waiter.
    let events = proxy.log().iter().filter(|entry| entry.is_event()).count();
    assert!((2..=3).contains(&events), "{events}");
    assert!(waiters.iter().all(|waiter| !waiter.is_finished()));
    waiters.iter().for_each(JoinHandle::abort);
}

/// Shares a semaphore with a limit of 2 with two clients of `library`.
async fn share_with(library: &str, layout: Layout) {
    let line = install(library);
    let conn = connect(&nyc(), LONG).await;
    let mut sides = [(); 2].map(|()| Side::start(&line, &nyc()));
    let path = format!("/{}/s", fresh_root());
    tree::ensure_path(&conn, &*path).await.unwrap();
    let semaphore = Semaphore::new(conn.clone(), &*path, 2).with_layout(layout);
    let side = &mut sides[0];
    side.send(&format!("permit {path} 2")).await;
    assert_eq!(side.receive().await["event"], "acquired");
    let native = Semaphore::new(conn.clone(), &*path, 2);
    assert_refused(native.acquire().await, &format!("the {library} layout"));
    let first = semaphore.acquire().await.unwrap();
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    side.send("release").await;
    side.receive().await;
    if layout == Kazoo {
        // Kazoo stores no limit in a path that existed before.
        assert_eq!(conn.get(&*path).await.unwrap().data, "");
    }
    first.release().await;

    for side in &mut sides {
        side.send("exists /").await;
        side.receive().await;
    }
    for side in &mut sides {
        side.send(&format!("permits {path} 2 60 5")).await;
    }
    let ours = join_all([(); 2].map(async |()| {
        let mut holds = Vec::new();
        for _ in 0..60 {
            let guard = semaphore.acquire().await.unwrap();
            let start = now();
            tokio::time::sleep(Duration::from_millis(20)).await;
            holds.extend([start, now()]);
            guard.release().await;
        }
        holds
    }));
    let (ours, theirs) =
        tokio::join!(soon("the turns", ours), join_all(sides.iter_mut().map(Side::receive)));
    let theirs =
        theirs.iter().flat_map(|reply| reply["holds"].as_str().unwrap().split_whitespace());
    let times = ours.concat().into_iter().chain(theirs.map(|time| time.parse().unwrap()));
    let mut changes: Vec<(i64, i32)> = times.zip([1, -1].into_iter().cycle()).collect();
    changes.sort_unstable();
    let holders = changes.iter().scan(0, |holders, (_, change)| {
        *holders += change;
        Some(*holders)
    });
    assert_eq!((changes.len(), holders.max()), (2 * 4 * 60, Some(2)), "{library}");
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn kazoo_2_11_and_curator_5_4_share_the_limit_with_this_crate() {
        share_with("kazoo", Kazoo).await;
        share_with("curator", Curator).await;
    }
}
