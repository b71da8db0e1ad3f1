//! A lease is never valid for longer than the session on the servers.
//!
//! Under each fault, a witness on a healthy server sees when the servers end the session: they delete
//! its ephemeral node. Before that, the lease must be lost by its own deadline, without a message from
//! the network.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use zkcells::recipes::Lock;
use zkcells::{
    ConnExt as _, EventKind, Lease, Loss, Mode, Moment, ScopedConn, SessionOptions, ZkConn,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_testkit::servers::Ensemble;

use crate::support::random::{random, rounds};
use crate::support::shared::ensemble;
use crate::support::soon;
use crate::support::stalls::again_after_stall;

/// The number of sessions that meet each fault at the same time.
const SESSIONS: usize = 6;
/// The longest delay between the deadline of a lease and the report that it is lost, on a busy machine.
const LATE: Duration = Duration::from_secs(1);

/// How many rounds may be added if stalls of the machine kept a fault from having its effect.
const MORE_ROUNDS: usize = 5;

/// The session timeout of witnesses.
const PATIENT: Duration = Duration::from_secs(30);

/// A session with a lease on an ephemeral node, and a witness of that node.
struct Held {
    conn: Arc<ZkConn>,
    lease: Arc<Lease>,
    lost: JoinHandle<(Moment, Loss)>,
    /// Ends when the witness sees the deletion of the node.
    gone: JoinHandle<Moment>,
    /// A task that reads all the time. Its replies must prove nothing.
    reads: JoinHandle<()>,
    /// Keeps the watch of the witness.
    _witness: ZkConn,
}

/// The end of a lease.
#[derive(Debug)]
struct Fate {
    /// The latest deadline that it ever had.
    promised: Moment,
    /// When it was lost, and why.
    lost: Option<(Moment, Loss)>,
    /// When the servers expired the session, or `None` if they did not.
    ended: Option<Moment>,
}

/// The tick of the servers, as in `cells/zoo.cfg`.
const TICK: Duration = Duration::from_millis(250);

async fn connect(at: &str, wait: Duration) -> ZkConn {
    let options = SessionOptions::default().with_session_timeout(wait).with_tick(TICK);
    ZkConn::connect(at, options).await.unwrap()
}

/// Creates an ephemeral node. Returns its path, and a task that ends when `witness` sees its deletion.
async fn watched_node(conn: &ZkConn, witness: &ZkConn) -> (String, JoinHandle<Moment>) {
    // On a busy machine, a short session may expire before the watch is set.
    let (path, gone) = soon("a watched node", async {
        loop {
            let path = format!("/{}", fresh_root());
            let is_created = conn.create(&path, "", Mode::Ephemeral).await.is_ok();
            witness.sync("/").await.unwrap();
            let (stat, gone) = witness.exists_watch(&path).await.unwrap();
            if is_created && stat.is_some() {
                return (path, gone);
            }
        }
    })
    .await;
    let gone = tokio::spawn(async move {
        let kind = gone.await.kind;
        let now = Moment::now();
        assert_eq!(kind, EventKind::Deleted, "the watch of the witness ended");
        now
    });
    (path, gone)
}

impl Held {
    async fn new(at: &str, witness: &str, wait: Duration) -> Held {
        let conn = connect(at, wait).await;
        let witness = connect(witness, PATIENT).await;
        let (path, gone, lease) = soon("a lease", async {
            loop {
                let (path, gone) = watched_node(&conn, &witness).await;
                let lease = conn.lease(&path).await;
                match lease {
                    Ok(lease) => return (path, gone, lease),
                    Err(err) => println!("no lease yet: {err}"),
                }
                gone.abort();
            }
        })
        .await;
        let conn = Arc::new(conn);
        let reading = ScopedConn::new(conn.clone()).with_timeout(wait);
        let lease = Arc::new(lease);
        assert_eq!(lease.session().timeout(), wait);
        let losing = lease.clone();
        let lost = tokio::spawn(async move {
            let why = losing.lost().await;
            (Moment::now(), why)
        });
        let reads = tokio::spawn(async move {
            loop {
                // During a fault there may be no reply.
                let _ = reading.exists(&path).await;
                sleep(Duration::from_millis(20)).await;
            }
        });
        Held { conn, lease, lost, gone, reads, _witness: witness }
    }

    /// Waits until the servers have expired the session.
    async fn ended(&mut self) -> Moment {
        soon("the servers' end of it", &mut self.gone).await.unwrap()
    }

    /// Returns the end of the lease, once servers reply again.
    ///
    /// `ended` is the time at which the servers expired the session, if they did.
    async fn fate(mut self, ended: Option<Moment>) -> Fate {
        soon("service", async { while self.conn.sync("/").await.is_err() {} }).await;
        let session = self.lease.session().clone();
        let ended = match ended {
            None if session.state().is_over() => Some(self.ended().await),
            ended => ended,
        };
        if ended.is_some() {
            soon("the event", session.lost()).await;
            assert!(!self.lease.is_valid(), "valid after the end of the session");
        }
        let lost = match self.lease.is_valid() {
            true => None,
            false => Some(soon("the loss", &mut self.lost).await.unwrap()),
        };
        self.gone.abort();
        self.reads.abort();
        Fate { promised: self.lease.valid_until(), lost, ended }
    }
}

impl Fate {
    /// Checks that the lease was lost at its deadline, and was never valid for too long.
    fn check(&self) {
        if let Some(ended) = self.ended {
            assert!(self.promised <= ended, "valid after the end of the session: {self:?}");
            assert!(self.lost.is_some(), "{self:?}");
        }
        if let Some((at, why)) = self.lost {
            assert_eq!(why, Loss::Unproven, "{self:?}");
            assert!(at >= self.promised, "lost before its deadline: {self:?}");
            assert!(at <= self.promised.plus(4 * LATE), "lost too late: {self:?}");
        }
    }
}

/// Different session timeouts, so that a fault meets sessions in different phases.
fn timeouts(rng: &mut Rng, least: u64, most: u64) -> Vec<Duration> {
    (0..SESSIONS).map(|_| Duration::from_millis(rng.u64(least..=most))).collect()
}

async fn held(ensemble: &Ensemble, at: &str, witness: usize, timeouts: &[Duration]) -> Vec<Held> {
    let each = timeouts.iter().map(|wait| Held::new(at, ensemble.addr(witness), *wait));
    join_all(each).await
}

/// Waits until the servers have expired all sessions.
async fn all_ended(held: &mut [Held]) -> Vec<Moment> {
    join_all(held.iter_mut().map(Held::ended)).await
}

/// Returns the ends of leases whose sessions have ended.
async fn fates(held: Vec<Held>, ended: Vec<Moment>) -> Vec<Fate> {
    let each = held.into_iter().zip(ended).map(|(held, ended)| held.fate(Some(ended)));
    let fates = join_all(each).await;
    fates.iter().for_each(Fate::check);
    fates
}

async fn kept_or_not(held: Vec<Held>) -> Vec<Fate> {
    let fates = join_all(held.into_iter().map(|held| held.fate(None))).await;
    fates.iter().for_each(Fate::check);
    fates
}

/// A client that takes each reply as a proof that its session is alive, which this crate does not.
///
/// Returns the deadline that it assumed when the servers expired the session, and the time of that end.
async fn naive(at: &str, witness: &str, wait: Duration) -> impl Future<Output = (Moment, Moment)> {
    let conn = connect(at, wait).await;
    let witness = connect(witness, PATIENT).await;
    let (path, mut gone) = watched_node(&conn, &witness).await;
    let reads = ScopedConn::new(conn).with_timeout(wait);
    async move {
        let _open = witness;
        let mut believed = Moment::now().plus(wait / 2);
        loop {
            let sent = Moment::now();
            let read = reads.exists(&path).await;
            if gone.is_finished() {
                return (believed, (&mut gone).await.unwrap());
            }
            if read.is_ok() {
                believed = sent.plus(wait / 2);
            }
            // Often enough, and a low load.
            sleep(Duration::from_millis(20)).await;
        }
    }
}

fn report(fault: &str, fates: &[Fate]) {
    let ended = fates.iter().filter(|fate| fate.ended.is_some()).count();
    let lost = fates.iter().filter(|fate| fate.lost.is_some()).count();
    println!("{fault}: {} sessions, {lost} leases lost, {ended} sessions ended", fates.len());
}

/// A server may return another session when a client resumes one.
#[tokio::test]
async fn a_new_session_ends_all_old_leases_at_once() {
    let proxy = FaultProxy::start(&crate::support::servers::nyc()).await.unwrap();
    let conn = connect(&proxy.addr(), Duration::from_secs(60)).await;
    let path = format!("/{}", fresh_root());
    conn.create(&path, "", Mode::Ephemeral).await.unwrap();
    let lease = conn.lease(&path).await.unwrap();
    proxy.give_another_session();
    assert_eq!(soon("the end of the lease", lease.lost()).await, Loss::SessionEnded);
    assert_eq!(proxy.fault_counts().another_session, 1);
    let session = conn.session("/").await.unwrap();
    assert_ne!(session.id(), lease.session().id());
    assert!(lease.session().state().is_over() && !session.state().is_over());
}

async fn pause() {
    tokio::task::yield_now().await;
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn leases_survive_a_short_stop_of_all_servers() {
        let ensemble = ensemble().await;
        let mut rng = random("stops, short");
        let mut all = Vec::new();
        for _ in 0..rounds(1, 20) {
            let held = held(&ensemble, &ensemble.addrs(), 1, &timeouts(&mut rng, 7000, 8000)).await;
            (1..=3).for_each(|n| ensemble.stop(n));
            sleep(Duration::from_millis(rng.u64(100..=700))).await;
            (1..=3).for_each(|n| ensemble.cont(n));
            let fates = kept_or_not(held).await;
            assert!(fates.iter().all(|fate| fate.lost.is_none()), "{fates:?}");
            all.extend(fates);
        }
        report("all servers stopped, short", &all);
    }

    #[tokio::test]
    async fn leases_are_lost_in_time_during_a_long_stop_of_all_servers() {
        let ensemble = ensemble().await;
        let mut rng = random("stops, long");
        let mut all = Vec::new();
        for _ in 0..rounds(1, 20) {
            let mut held =
                held(&ensemble, &ensemble.addrs(), 1, &timeouts(&mut rng, 1000, 2500)).await;
            (1..=3).for_each(|n| ensemble.stop(n));
            let start = Moment::now();
            // No message reports the loss.
            let lost = join_all(held.iter_mut().map(|held| async {
                let half = held.lease.session().timeout() / 2;
                assert_eq!(soon("the loss", held.lease.lost()).await, Loss::Unproven);
                assert!(
                    held.lease.valid_until() <= start.plus(half + LATE),
                    "valid without a proof"
                );
            }));
            lost.await;
            let more = start.plus(Duration::from_millis(rng.u64(2500..=3500)));
            sleep(more.remaining()).await;
            (1..=3).for_each(|n| ensemble.cont(n));
            ensemble.until_all_serve().await;
            all.extend(kept_or_not(held).await);
        }
        assert!(all.iter().all(|fate| fate.lost.is_some()), "final");
        report("all servers stopped, long", &all);
    }

    #[tokio::test]
    async fn leases_survive_short_disconnections_only() {
        let ensemble = ensemble().await;
        let mut rng = random("cuts");
        let mut short = Vec::new();
        let mut long = Vec::new();
        for round in 0..rounds(1, 20) {
            let proxy = FaultProxy::start(ensemble.addr(2)).await.unwrap();
            let mut held = held(&ensemble, &proxy.addr(), 1, &timeouts(&mut rng, 4500, 5000)).await;
            let blips = held.iter().map(|held| held.lease.valid_until()).collect::<Vec<_>>();
            proxy.cut();
            for (held, before) in held.iter().zip(blips) {
                let proved = async {
                    while held.lease.valid_until() <= before {
                        pause().await
                    }
                };
                soon("another proof", proved).await;
                assert!(held.lease.is_valid(), "{:?}", held.lease);
            }
            assert_eq!(proxy.fault_counts().cut, SESSIONS as u64);
            short.push(SESSIONS);
            // The connection breaks, or there is no reply.
            if round % 2 == 0 && rng.bool() {
                proxy.refuse();
                proxy.cut();
                assert_eq!(proxy.fault_counts().cut, 2 * SESSIONS as u64);
            } else {
                proxy.black_hole(Direction::Both);
            }
            let ended = all_ended(&mut held).await;
            let counts = proxy.fault_counts();
            assert!(counts.held + counts.refused > 0, "{counts:?}");
            // The bytes in the black hole are delivered now.
            proxy.heal();
            proxy.accept();
            long.extend(fates(held, ended).await);
        }
        println!("cuts, short: {} sessions, no lease lost", short.iter().sum::<usize>());
        report("cuts, long", &long);
    }

    #[tokio::test]
    async fn no_lease_outlives_its_session_when_the_leader_is_killed() {
        let ensemble = ensemble().await;
        let mut rng = random("killed leaders");
        let mut all = Vec::new();
        for _ in 0..rounds(1, 10) {
            let leader = ensemble.until_one_leads().await;
            let witness = leader % 3 + 1;
            let mut waits = timeouts(&mut rng, 500, 4000);
            waits.truncate(SESSIONS / 2);
            let mut held = held(&ensemble, &ensemble.addrs(), witness, &waits).await;
            // Some of them are connected to the leader.
            let hosts = format!("{},{}", ensemble.addr(leader), ensemble.addr(witness));
            held.extend(self::held(&ensemble, &hosts, witness, &waits).await);
            assert_eq!(ensemble.kill_leader().await, leader);
            ensemble.until_another_leads(leader).await;
            all.extend(kept_or_not(held).await);
            ensemble.mend().await;
        }
        report("killed leaders", &all);
    }

    #[tokio::test]
    async fn no_lease_outlives_its_session_on_an_isolated_follower() {
        let ensemble = ensemble().await;
        let mut rng = random("cut-off followers");
        let mut all = Vec::new();
        let mut fooled = 0;
        let mut readers = 0;
        let least = rounds(1, 10);
        for round in 0..least + MORE_ROUNDS {
            if round >= least && fooled > readers / 2 {
                break;
            }
            let leader = ensemble.until_one_leads().await;
            let follower = leader % 3 + 1;
            let witness = (leader + 1) % 3 + 1;
            let waits = timeouts(&mut rng, 1000, 3000);
            let at = ensemble.addr(follower);
            let by = ensemble.addr(witness);
            let mut held = held(&ensemble, at, witness, &waits).await;
            let naive = join_all(waits.iter().map(|wait| naive(at, by, *wait))).await;
            let before = ensemble.held();
            ensemble.cut_from_peers(follower);
            let (ended, naive) = tokio::join!(all_ended(&mut held), join_all(naive));
            fooled += naive.iter().filter(|(believed, ended)| believed > ended).count();
            readers += naive.len();
            assert!(ensemble.held() > before, "the fault affected nothing");
            ensemble.join_peers(follower);
            all.extend(fates(held, ended).await);
            ensemble.mend().await;
        }
        report("followers cut off", &all);
        println!(
            "  the control: {fooled} of {readers} clients that trust reads assumed a session that had ended"
        );
        assert!(fooled > readers / 2, "the fault affected too few clients");
    }

    /// Regular commits prove more than half of the timeout, but never more than the servers grant.
    #[tokio::test]
    async fn no_lease_outlives_its_session_on_a_follower_isolated_after_a_commit() {
        let ensemble = ensemble().await;
        let mut rng = random("cut-off after commits");
        let mut all = Vec::new();
        let mut longer = 0;
        let least = rounds(1, 20);
        for round in 0..least + MORE_ROUNDS {
            if round >= least && longer > 0 {
                break;
            }
            let leader = ensemble.until_one_leads().await;
            let follower = leader % 3 + 1;
            let witness = (leader + 1) % 3 + 1;
            let waits = timeouts(&mut rng, 4500, 5000);
            let mut held = held(&ensemble, ensemble.addr(follower), witness, &waits).await;
            sleep(Duration::from_millis(rng.u64(2500..=3500))).await;
            let one = &held[rng.usize(..held.len())].lease;
            let before = one.valid_until();
            let committed = async {
                while one.valid_until() <= before {
                    pause().await
                }
            };
            soon("a commit", committed).await;
            ensemble.cut_from_peers(follower);
            longer += held
                .iter()
                .filter(|held| {
                    held.lease.valid_until().remaining() > held.lease.session().timeout() / 2
                })
                .count();
            let ended = all_ended(&mut held).await;
            ensemble.join_peers(follower);
            all.extend(fates(held, ended).await);
            ensemble.mend().await;
        }
        report("followers cut off after a commit", &all);
        println!("  {longer} of them were valid for more than half of their timeout");
        assert!(longer > 0, "the longer bound was not tested");
    }

    #[tokio::test]
    async fn no_lease_outlives_its_session_on_an_isolated_leader() {
        let ensemble = ensemble().await;
        let mut rng = random("cut-off leaders");
        let mut all = Vec::new();
        for _ in 0..rounds(1, 5) {
            let leader = ensemble.until_one_leads().await;
            let waits = timeouts(&mut rng, 1000, 3000);
            let mut held = held(&ensemble, ensemble.addr(leader), leader % 3 + 1, &waits).await;
            let before = ensemble.held();
            ensemble.cut_from_peers(leader);
            let ended = all_ended(&mut held).await;
            assert!(ensemble.held() > before, "the fault affected nothing");
            ensemble.join_peers(leader);
            all.extend(fates(held, ended).await);
            ensemble.mend().await;
        }
        report("leaders cut off", &all);
    }

    /// Short leases must not prevent the renewal of a long one: a check of a deleted node fails for all
    /// leases that are checked with it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn short_leases_do_not_prevent_renewals_of_a_long_one() {
        const TIMEOUT: Duration = Duration::from_secs(4);
        let ensemble = ensemble().await;
        again_after_stall(&ensemble.addrs(), TIMEOUT, async || {
            let options = SessionOptions::default().with_session_timeout(TIMEOUT);
            let conn = Arc::new(ZkConn::connect(&ensemble.addrs(), options).await.unwrap());
            let root = fresh_root();
            let guard = Lock::new(conn.clone(), format!("/{root}/long")).acquire().await.unwrap();
            let until = Moment::after(TIMEOUT + TIMEOUT / 2);
            let cycling = (0..16).map(|n| {
                let lock = Lock::new(conn.clone(), format!("/{root}/short-{n}"));
                async move {
                    let mut cycles = 0;
                    while !until.is_past() || cycles < 7 {
                        lock.acquire().await.unwrap().release().await;
                        cycles += 1;
                    }
                    cycles
                }
            });
            let cycles: usize = tokio::select! {
                cycles = join_all(cycling) => cycles.into_iter().sum(),
                loss = guard.lost() => panic!("lost on healthy servers: {loss:?}"),
            };
            println!("{cycles} cycles");
            assert!(guard.is_valid());
        })
        .await;
    }
}
