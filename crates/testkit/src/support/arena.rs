//! Clients on three real servers that contend for the guard of a recipe under random faults.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use zkcells::{Conn, ConnExt as _, Mode, ZkConn};

use super::clients::{PATIENT, connect};
use super::contest::{Contest, Style};
use super::grants::{Grants, Verdict};
use super::recipes::Recipe;
use super::shared::{FAULTS, fault_of_server};
use super::until;
use crate::cells::fresh_root;
use crate::proxy::{Direction, FaultProxy, OpKind, ProxyCounts};
use crate::servers::Ensemble;

/// The session timeout of all clients.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum number of grants for a conclusive run. A guard that is held during a fault blocks all others.
pub const ENOUGH: usize = 5;

/// A recipe, with a proxy and a connection for each server. Two clients share a connection.
pub struct Arena {
    pub recipe: Arc<dyn Recipe>,
    pub path: String,
    pub proxies: Vec<FaultProxy>,
    pub conns: Vec<Arc<ZkConn>>,
}

impl Arena {
    pub async fn new(ensemble: &Ensemble, recipe: Arc<dyn Recipe>) -> Arena {
        Self::at([1, 2, 3].map(|n| ensemble.addr(n)), recipe).await
    }

    pub async fn at(servers: [&str; 3], recipe: Arc<dyn Recipe>) -> Arena {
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

    pub fn contest(&self, style: Style, rng: &mut Rng) -> Contest {
        let twice = self.conns.iter().flat_map(|conn| [conn; 2]);
        let clients: Vec<_> = twice.map(|conn| (conn.clone() as Arc<dyn Conn>, style)).collect();
        Contest::start(&self.recipe, &self.path, &clients, rng)
    }

    pub fn fault_counts(&self) -> Vec<ProxyCounts> {
        self.proxies.iter().map(FaultProxy::fault_counts).collect()
    }

    /// Waits until `condition` holds. Otherwise fails with the nodes and the traffic of each connection.
    pub async fn until<F: Future<Output = bool>>(&self, what: &str, condition: impl FnMut() -> F) {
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

    pub async fn until_no_nodes(&self) {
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
pub async fn inject_server_faults(ensemble: &Ensemble, rng: &mut Rng) {
    let mut faults: Vec<_> = (0..FAULTS).collect();
    rng.shuffle(&mut faults);
    for fault in faults {
        fault_of_server(ensemble, fault, rng).await;
        sleep(Duration::from_millis(rng.u64(300..1000))).await;
    }
}

/// Prints the verdict, and how many faults of each kind the clients have met.
pub fn report(recipe: &dyn Recipe, verdict: &Verdict, counts: &[ProxyCounts]) {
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
pub async fn contend(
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
