//! No two guards are valid at the same time: the history of clients under random faults, and the same
//! check for locks with one broken rule.

mod gateway;
mod queues;
mod readers;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use zkcells::{Conn, ConnExt as _, Mode, ZkConn};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy, OpKind, ProxyCounts};
use zkcells_testkit::servers::Ensemble;

use crate::support::clients::{PATIENT, connect};
use crate::support::contest::{Contest, Style};
use crate::support::flawed::{Flaw, FlawedLock};
use crate::support::grants::{Grants, Verdict};
use crate::support::random::{pace, random, rounds};
use crate::support::recipes::rw::ReadersAndWriters;
use crate::support::recipes::{Recipe, TheLock, all};
use crate::support::shared::{FAULTS, ensemble, fault_of_server};
use crate::support::until;

/// The session timeout of all clients.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum number of grants for a conclusive run. A guard that is held during a fault blocks all others.
const ENOUGH: usize = 5;

/// A recipe, with a proxy and a connection for each server. Two clients share a connection.
struct Arena {
    recipe: Arc<dyn Recipe>,
    path: String,
    proxies: Vec<FaultProxy>,
    conns: Vec<Arc<ZkConn>>,
}

impl Arena {
    async fn new(ensemble: &Ensemble, recipe: Arc<dyn Recipe>) -> Arena {
        Self::at([1, 2, 3].map(|n| ensemble.addr(n)), recipe).await
    }

    async fn at(servers: [&str; 3], recipe: Arc<dyn Recipe>) -> Arena {
        // A short session could break here. Later sessions see these nodes on every server.
        let setup = connect(servers[0], PATIENT).await;
        let root = format!("/{}", fresh_root());
        setup.create(&root, "", Mode::Persistent).await.unwrap();
        let path = format!("{root}/it");
        recipe.prepare(setup, &path).await;
        let mut proxies = Vec::new();
        let mut conns = Vec::new();
        for server in servers {
            let proxy = FaultProxy::start(server).await.unwrap();
            conns.push(connect(&proxy.addr(), TIMEOUT).await);
            proxies.push(proxy);
        }
        Arena { recipe, path, proxies, conns }
    }

    fn contest(&self, style: Style, rng: &mut Rng) -> Contest {
        let twice = self.conns.iter().flat_map(|conn| [conn; 2]);
        let clients: Vec<_> = twice.map(|conn| (conn.clone() as Arc<dyn Conn>, style)).collect();
        Contest::start(&self.recipe, &self.path, &clients, rng)
    }

    fn fault_counts(&self) -> Vec<ProxyCounts> {
        self.proxies.iter().map(FaultProxy::fault_counts).collect()
    }

    /// Waits until `condition` holds. Otherwise fails with the nodes and the traffic of each connection.
    async fn until<F: Future<Output = bool>>(&self, what: &str, condition: impl FnMut() -> F) {
        let start = std::time::Instant::now();
        if AssertUnwindSafe(until(what, condition)).catch_unwind().await.is_ok() {
            return;
        }
        let dir = self.recipe.dir(&self.path);
        for (conn, proxy) in self.conns.iter().zip(&self.proxies) {
            println!("{conn} sees {:?}", conn.children(&dir).await);
            for path in conn.ephemerals(&self.path).await.unwrap_or_default() {
                println!("{conn} owns {path}: {:?}", conn.get(&path).await);
            }
            let earlier = proxy.log().into_iter().filter(|entry| entry.at < start);
            earlier.filter(|entry| !entry.paths.is_empty()).for_each(|entry| println!("{entry:?}"));
        }
        panic!("{}: {what} did not come", self.recipe.name());
    }

    async fn until_no_nodes(&self) {
        for conn in &self.conns {
            let has_none =
                || async { conn.ephemerals(&self.path).await.is_ok_and(|it| it.is_empty()) };
            self.until("the end of all nodes", has_none).await;
        }
    }

    /// Injects faults of the network, one after the other, until the time is over.
    async fn inject_faults(&self, contest: &Contest, mut rng: Rng, until: Instant) {
        // The first fault meets a long holder, so at least one guard is lost.
        let holder = &self.proxies[contest.long_holder().await / 2];
        holder.black_hole(Direction::Both);
        sleep(TIMEOUT).await;
        holder.heal();
        let mut turn = 0_u8;
        // On a busy machine, the faults that the test requires take longer.
        let is_missing = || {
            let counts = self.fault_counts();
            let met = |of: fn(&ProxyCounts) -> u64| counts.iter().any(|counts| of(counts) > 0);
            !met(|counts| counts.cut) || !met(|counts| counts.swallowed)
        };
        let limit = until + Duration::from_secs(60);
        while Instant::now() < until || (Instant::now() < limit && is_missing()) {
            let proxy = &self.proxies[rng.usize(..3)];
            let kinds = [OpKind::Create, OpKind::Delete, OpKind::Check, OpKind::Read];
            let kind = kinds[rng.usize(..4)];
            let fault = if turn < 2 { turn } else { rng.u8(..10) };
            turn = turn.saturating_add(1);
            match fault {
                0 => proxy.cut(),
                1 | 2 => proxy.swallow_reply(kind.below(&self.path)),
                3 => proxy.drop_request(kind.below(&self.path)),
                4 => proxy.fake_expiry(),
                5 => proxy.late_event(Duration::from_millis(rng.u64(100..1000))),
                6 => proxy.duplicate_event(),
                7 => {
                    proxy.round_trip(Duration::from_millis(rng.u64(50..800)));
                    sleep(Duration::from_millis(rng.u64(300..1500))).await;
                    proxy.round_trip(Duration::ZERO);
                }
                _ => {
                    let ways = [Direction::Both, Direction::ToServer, Direction::ToClient];
                    proxy.black_hole(ways[rng.usize(..3)]);
                    sleep(Duration::from_millis(rng.u64(200..3000))).await;
                    if rng.bool() {
                        proxy.cut();
                    }
                    proxy.heal();
                }
            }
            sleep(Duration::from_millis(rng.u64(50..700))).await;
        }
        for proxy in &self.proxies {
            proxy.heal();
            proxy.round_trip(Duration::ZERO);
        }
    }
}

/// Injects each fault of servers once, in a random order.
async fn inject_server_faults(ensemble: &Ensemble, rng: &mut Rng) {
    let mut faults: Vec<_> = (0..FAULTS).collect();
    rng.shuffle(&mut faults);
    for fault in faults {
        fault_of_server(ensemble, fault, rng).await;
        sleep(Duration::from_millis(rng.u64(300..1000))).await;
    }
}

fn report(recipe: &dyn Recipe, verdict: &Verdict, counts: &[ProxyCounts]) {
    println!("{}: {verdict}", recipe.name());
    let sum = |of: fn(&ProxyCounts) -> u64| counts.iter().map(of).sum::<u64>();
    println!(
        "{}: faults: {} cut {} held {} delayed {} swallowed {} dropped {} late {} doubled {} false expiries",
        recipe.name(),
        sum(|b| b.cut),
        sum(|b| b.held),
        sum(|b| b.delayed),
        sum(|b| b.swallowed),
        sum(|b| b.dropped),
        sum(|b| b.late),
        sum(|b| b.doubled),
        sum(|b| b.false_expirations)
    );
}

/// Lets the clients of each recipe contend under all faults for 12 s, and until they have taken the guard `enough` times.
async fn contend(
    ensemble: &Ensemble,
    arenas: &[Arena],
    enough: usize,
    rng: &mut Rng,
) -> Vec<Verdict> {
    let contests: Vec<_> = arenas.iter().map(|arena| arena.contest(Style::Mixed, rng)).collect();
    let end = Instant::now() + Duration::from_secs(12);
    let each = arenas.iter().zip(&contests);
    let faults = each.map(|(arena, contest)| arena.inject_faults(contest, rng.fork(), end));
    let faults = join_all(faults.collect::<Vec<_>>());
    let mut servers = rng.fork();
    tokio::join!(faults, inject_server_faults(ensemble, &mut servers));
    for (arena, contest) in arenas.iter().zip(&contests) {
        arena.until("enough grants", || async { contest.grants.check().grants >= enough }).await;
    }
    let ends = join_all(contests.into_iter().map(Contest::end)).await;
    let verdicts: Vec<Verdict> = ends.iter().map(Grants::check).collect();
    for (arena, verdict) in arenas.iter().zip(&verdicts) {
        report(&*arena.recipe, verdict, &arena.fault_counts());
        assert_eq!(verdict.violations(), 0, "{}: {verdict:#?}", arena.recipe.name());
        arena.until_no_nodes().await;
    }
    let counts: Vec<_> = arenas.iter().flat_map(Arena::fault_counts).collect();
    let met = |of: fn(&ProxyCounts) -> u64| counts.iter().any(|counts| of(counts) > 0);
    assert!(met(|b| b.cut) && met(|b| b.held) && met(|b| b.swallowed), "{counts:?}");
    let sum = |of: fn(&Verdict) -> usize| verdicts.iter().map(of).sum::<usize>();
    assert!(sum(|v| v.lost) > 0, "no guard was lost: {verdicts:#?}");
    ensemble.mend().await;
    verdicts
}

fn is_detected(verdict: &Verdict) -> bool {
    verdict.violations() > 0
}

fn is_long(verdict: &Verdict) -> bool {
    verdict.grants > 10 * ENOUGH
}

/// Checks a recipe whose clients sometimes lose the reply to a create, and give up.
///
/// Runs until `is_enough` accepts the result, for four minutes at most. It takes seconds on an idle machine.
async fn check_with_lost_replies(
    recipe: Arc<dyn Recipe>,
    is_enough: fn(&Verdict) -> bool,
    rng: &mut Rng,
) -> Verdict {
    let ensemble = ensemble().await;
    let arena = Arena::new(&ensemble, recipe).await;
    let contest = arena.contest(Style::Impatient, rng);
    let until = Instant::now() + Duration::from_secs(240);
    let mut swallowed = 0;
    while Instant::now() < until {
        for proxy in &arena.proxies {
            proxy.swallow_reply(OpKind::Create.below(&arena.path));
        }
        sleep(Duration::from_millis(rng.u64(100..500))).await;
        let counts = arena.fault_counts();
        swallowed = counts.iter().map(|counts| counts.swallowed).sum();
        if swallowed > 0 && is_enough(&contest.grants.check()) {
            break;
        }
    }
    let verdict = contest.end().await.check();
    report(&*arena.recipe, &verdict, &arena.fault_counts());
    assert!(swallowed > 0, "no reply was lost");
    verdict
}

/// Checks recipes whose holders use a follower that is isolated from its leader.
async fn check_on_isolated_follower(recipes: Vec<Arc<dyn Recipe>>, rng: &mut Rng) -> Vec<Verdict> {
    let ensemble = ensemble().await;
    let leader = ensemble.until_one_leads().await;
    let follower = leader % 3 + 1;
    let mut arenas = Vec::new();
    let mut contests = Vec::new();
    for recipe in recipes {
        let arena = Arena::new(&ensemble, recipe).await;
        let style = |n| if n + 1 == follower { Style::Long } else { Style::Brief };
        let conns = arena.conns.iter().enumerate();
        let conns: Vec<_> =
            conns.map(|(n, conn)| (conn.clone() as Arc<dyn Conn>, style(n))).collect();
        contests.push(Contest::start(&arena.recipe, &arena.path, &conns, rng));
        arenas.push(arena);
    }
    until("long holders", || async { contests.iter().all(Contest::has_long_holder) }).await;
    let before = ensemble.held();
    ensemble.cut_from_peers(follower);
    // The session expires after 2 s, and the follower replies for 5 s.
    sleep(2 * TIMEOUT + Duration::from_millis(500)).await;
    assert!(ensemble.held() > before, "the fault affected nothing");
    ensemble.join_peers(follower);
    let mut verdicts = Vec::new();
    for (arena, contest) in arenas.iter().zip(contests) {
        verdicts.push(contest.end().await.check());
        report(&*arena.recipe, &verdicts[verdicts.len() - 1], &arena.fault_counts());
    }
    ensemble.mend().await;
    verdicts
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn no_two_guards_are_valid_under_random_faults() {
        let ensemble = ensemble().await;
        let mut rng = random("contests");
        for _ in 0..rounds(1, 20) {
            let mut arenas = Vec::new();
            // `shard_lock/history.rs` tests those that several clients hold at the same time.
            let alone = all().into_iter().filter(|recipe| recipe.is_exclusive());
            let readers: Arc<dyn Recipe> = Arc::new(ReadersAndWriters::of(&mut rng));
            for recipe in alone.chain([readers]) {
                arenas.push(Arena::new(&ensemble, recipe).await);
            }
            contend(&ensemble, &arenas, 2 * ENOUGH, &mut rng).await;
        }
    }

    #[tokio::test]
    async fn a_lock_that_takes_any_node_of_its_session_is_detected() {
        let mut rng = random("any node");
        let lock = Arc::new(FlawedLock::new(Flaw::AnyNode));
        let verdict = check_with_lost_replies(lock, is_detected, &mut rng).await;
        assert!(is_detected(&verdict), "{verdict}");
    }

    #[tokio::test]
    async fn a_lock_that_takes_an_event_as_a_grant_is_detected() {
        let mut rng = random("watch as proof");
        let lock = Arc::new(FlawedLock::new(Flaw::WatchProves));
        let verdict = check_with_lost_replies(lock, is_detected, &mut rng).await;
        assert!(is_detected(&verdict), "{verdict}");
    }

    #[tokio::test]
    async fn a_correct_lock_passes_the_check() {
        let mut rng = random("no flaw");
        let lock = Arc::new(FlawedLock::new(Flaw::None));
        let verdict = check_with_lost_replies(lock, is_long, &mut rng).await;
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
        assert!(is_long(&verdict), "{verdict}");
    }

    #[tokio::test]
    async fn a_lock_that_takes_reads_as_proof_is_detected() {
        let mut rng = random("reads as proof");
        // If the follower stops replying early, the lock is correct.
        for _ in 0..3 {
            let recipes: Vec<Arc<dyn Recipe>> =
                vec![Arc::new(FlawedLock::new(Flaw::ReadsProve)), Arc::new(TheLock)];
            let verdicts = check_on_isolated_follower(recipes, &mut rng).await;
            assert_eq!(verdicts[1].violations(), 0, "{:#?}", verdicts[1]);
            assert!(verdicts[1].lost > 0, "{}", verdicts[1]);
            if !verdicts[0].overlaps.is_empty() {
                return;
            }
        }
        panic!("not detected");
    }
}
