//! Parties pass only together: the history of clients under random faults, and the same check for
//! barriers with one broken rule.

#![allow(unreachable_pub, reason = "tests")]

mod check;
mod flawed;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep, timeout};
use zkcells::fault::OpKind;
use zkcells::recipes::{CyclicBarrier, DoubleBarrier};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, MemoryConn, MemoryEnsemble, Mode};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use self::check::{Call, End, History, Stay, Verdict};
use self::flawed::{Flaw, Flawed};
use super::connect as remember;
use crate::support::clients::connect;
use crate::support::random::{random, rounds};
use crate::support::shared::ensemble;

/// The number of parties, and of clients.
const PARTIES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The barrier of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Double,
    /// A double barrier whose parties do not wait at the exit.
    DoubleLeftEarly,
    Strict,
    Tolerant,
    Flawed(Flaw),
}

/// The connection of a client.
#[derive(Clone)]
enum Line {
    Memory(Arc<MemoryConn>),
    Servers(Arc<zkcells::ZkConn>, Arc<FaultProxy>),
}

impl Line {
    fn conn(&self) -> Arc<dyn Conn> {
        match self {
            Line::Memory(conn) => conn.clone(),
            Line::Servers(conn, _) => conn.clone(),
        }
    }

    /// Injects a random fault. The session may end.
    async fn trouble(&self, rng: &mut Rng) {
        let kinds = [OpKind::Create, OpKind::Multi, OpKind::Delete, OpKind::Read];
        let fault = rng.u8(..8);
        let kind = kinds[rng.usize(..4)];
        match self {
            Line::Memory(conn) => match fault {
                0..3 => conn.swallow_reply(kind),
                3..6 => conn.drop_request(kind),
                6 => conn.cut(),
                _ => conn.duplicate_event(),
            },
            Line::Servers(_, proxy) => match fault {
                0 | 1 => proxy.swallow_reply(kind),
                2 => proxy.drop_request(kind),
                3 => proxy.cut(),
                4 => proxy.duplicate_event(),
                5 => proxy.late_event(Duration::from_millis(rng.u64(50..600))),
                6 => proxy.fake_expiry(),
                _ => {
                    proxy.black_hole(Direction::Both);
                    sleep(Duration::from_millis(rng.u64(100..3000))).await;
                    proxy.cut();
                    proxy.heal();
                }
            },
        }
    }

    fn fault_counts(&self) -> u64 {
        let counts = match self {
            Line::Memory(conn) => conn.fault_counts(),
            Line::Servers(_, proxy) => proxy.fault_counts().common,
        };
        counts.swallowed + counts.dropped + counts.cut + counts.doubled + counts.late + counts.held
    }
}

struct Client {
    number: usize,
    kind: Kind,
    line: Line,
    path: String,
    history: Arc<History>,
    rng: Rng,
    stop: Arc<AtomicBool>,
    flawed: Option<Flawed>,
}

impl Client {
    async fn run(mut self) {
        while !self.stop.load(Ordering::Relaxed) {
            // Meanwhile the others wait without this client.
            for _ in 0..self.rng.u8(..20) {
                tokio::task::yield_now().await;
            }
            // For this flaw, the pause must be longer than a reconnect.
            let most = if self.kind == Kind::Flawed(Flaw::CountsTwice) { 400 } else { 10 };
            if self.rng.u8(..4) == 0 {
                sleep(Duration::from_millis(self.rng.u64(..most))).await;
            }
            match self.kind {
                Kind::Double | Kind::DoubleLeftEarly => self.pass_round().await,
                Kind::Strict | Kind::Tolerant => self.pass_generation().await,
                Kind::Flawed(_) => self.pass_flawed().await,
            }
        }
    }

    /// How long the client waits for the others.
    fn patience(&mut self) -> Duration {
        match self.rng.u8(..6) {
            0 => Duration::from_millis(self.rng.u64(..30)),
            _ => Duration::from_secs(3),
        }
    }

    fn called(&self, start: u64, end: End, inside: Option<Stay>) {
        let ended = self.history.clock.now();
        self.history.called(self.number, Call { start, ended, end, inside });
    }

    async fn pass_round(&mut self) {
        let party =
            DoubleBarrier::new(self.line.conn(), &self.path, self.number.to_string(), PARTIES);
        let patience = self.patience();
        let drops = self.rng.bool();
        let start = self.history.clock.now();
        let entered = match drops {
            true => timeout(patience, party.enter()).await.ok(),
            false => Some(party.enter().within(patience).await),
        };
        let inside = match entered {
            Some(Ok(inside)) => inside,
            Some(Err(err)) => {
                self.called(start, end_of(&err), None);
                // The node of the last call may still exist.
                return sleep(Duration::from_millis(20)).await;
            }
            None => return self.called(start, End::Unknown, None),
        };
        let ended = self.history.clock.now();
        let round = inside.token().zxid();
        let mut left = ended;
        for _ in 0..self.rng.u8(..10) {
            tokio::task::yield_now().await;
            let now = self.history.clock.now();
            if inside.is_valid() {
                left = now;
            }
        }
        let out = match (self.kind, &self.line, self.rng.u8(..12)) {
            (Kind::DoubleLeftEarly, ..) => {
                drop(inside);
                Some(self.history.clock.now())
            }
            (_, Line::Memory(conn), 0) => {
                conn.expire();
                drop(inside.exit().await);
                None
            }
            (.., 1) => {
                drop(inside);
                None
            }
            _ => {
                let out = inside.exit().within(self.patience()).await;
                out.ok().map(|()| self.history.clock.now())
            }
        };
        let stay = Stay { round, left, out };
        self.history
            .called(self.number, Call { start, ended, end: End::Passed, inside: Some(stay) });
    }

    async fn pass_generation(&mut self) {
        let barrier = CyclicBarrier::new(self.line.conn(), &self.path, PARTIES);
        let barrier = match self.kind {
            Kind::Tolerant => barrier.with_tolerated_failures(),
            _ => barrier,
        };
        let patience = self.patience();
        let drops = self.rng.bool();
        let start = self.history.clock.now();
        let expires = async {
            let ends = self.rng.u8(..20) == 0;
            if let Line::Memory(conn) = &self.line
                && ends
            {
                tokio::task::yield_now().await;
                conn.expire();
            }
            std::future::pending::<()>().await
        };
        let waits = async {
            match drops {
                true => timeout(patience, barrier.wait()).await.ok(),
                false => Some(barrier.wait().within(patience).await),
            }
        };
        let waited = tokio::select! {
            waited = waits => waited,
            () = expires => None,
        };
        let end = match waited {
            Some(Ok(index)) => {
                assert!(index < PARTIES);
                return self.called(start, End::Passed, None);
            }
            Some(Err(err)) => end_of(&err),
            None => End::Unknown,
        };
        // The node of this call would count beside the next one, as two parties of one client. After a
        // reset it counts in no other generation.
        let reset = async {
            while barrier.reset().await.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(30), reset).await.expect("a reset");
        self.called(start, if end == End::Failed { end } else { End::Settled }, None);
    }

    async fn pass_flawed(&mut self) {
        let conn = self.line.conn();
        let id = self.number.to_string();
        let start = self.history.clock.now();
        let meets = self.flawed.as_ref().unwrap().meet(&conn, &self.path, &id);
        // The flawed barriers cannot be cancelled, so the end of the test cancels the call.
        let stop = self.stop.clone();
        let stopped = async {
            while !stop.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            met = meets => match met {
                Ok(()) => self.called(start, End::Passed, None),
                Err(_) => self.called(start, End::Unknown, None),
            },
            () = stopped => self.called(start, End::Unknown, None),
        }
    }
}

/// Whether a call with this error may have counted.
fn end_of(err: &Error) -> End {
    match err.kind() {
        ErrorKind::Broken | ErrorKind::Disagreement | ErrorKind::NodeExists => End::Failed,
        _ => End::Unknown,
    }
}

/// Lets clients pass a barrier under faults, until `enough` accepts the result or `most` is over.
async fn contest(
    kind: Kind,
    lines: &[Line],
    rng: &mut Rng,
    most: Duration,
    enough: impl Fn(&Verdict) -> bool,
) -> Verdict {
    let root = format!("/{}", fresh_root());
    let conn = lines[0].conn();
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    let path = format!("{root}/it");
    conn.create(&path, "", Mode::Persistent).await.unwrap();
    let history = Arc::new(History::of(PARTIES));
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = lines
        .iter()
        .enumerate()
        .map(|(number, line)| {
            let flawed = match kind {
                Kind::Flawed(flaw) => Some(Flawed::new(flaw, PARTIES)),
                _ => None,
            };
            let client = Client {
                number,
                kind,
                line: line.clone(),
                path: path.clone(),
                history: history.clone(),
                rng: rng.fork(),
                stop: stop.clone(),
                flawed,
            };
            tokio::spawn(client.run())
        })
        .collect();
    let until = Instant::now() + most;
    while Instant::now() < until && !enough(&history.check()) {
        // The barriers of menagerie and zksync survive no faults, and need none to fail.
        let at = rng.usize(..PARTIES);
        let pause = match (kind, &lines[at]) {
            (Kind::Flawed(Flaw::NeverCleared | Flaw::StaleReady), _) => 1..20,
            (Kind::Flawed(Flaw::CountsTwice), Line::Memory(conn)) => {
                conn.swallow_reply(OpKind::Create);
                30..100
            }
            (_, line @ Line::Memory(_)) => {
                line.trouble(rng).await;
                1..20
            }
            (_, line @ Line::Servers(..)) => {
                line.trouble(rng).await;
                50..500
            }
        };
        sleep(Duration::from_millis(rng.u64(pause))).await;
    }
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        timeout(Duration::from_secs(30), client).await.expect("a client hangs").unwrap();
    }
    let verdict = history.check();
    println!("{kind:?}: {verdict}, {} faults", count(lines));
    verdict
}

/// The number of faults that happened.
fn count(lines: &[Line]) -> u64 {
    lines.iter().map(Line::fault_counts).sum()
}

fn in_memory() -> Vec<Line> {
    let ensemble = MemoryEnsemble::new();
    (0..PARTIES).map(|_| Line::Memory(remember(&ensemble, Duration::from_secs(600)))).collect()
}

async fn is_caught(kind: Kind, is_enough: fn(&Verdict) -> bool) -> Verdict {
    let mut rng = random("a flaw");
    let most = Duration::from_secs(60);
    let start = Instant::now();
    // A contest can stop too early: a call that has not returned yet looks like a missing party.
    loop {
        let verdict = contest(kind, &in_memory(), &mut rng, most, is_enough).await;
        if is_enough(&verdict) || start.elapsed() > most {
            return verdict;
        }
    }
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn parties_pass_only_together_under_random_faults() {
        let mut rng = random("meetings in memory");
        for _ in 0..rounds(1, 100) {
            for kind in [Kind::Double, Kind::Strict, Kind::Tolerant] {
                let lines = in_memory();
                let least = Instant::now() + Duration::from_millis(800);
                let enough = |verdict: &Verdict| {
                    let all_had_faults = lines.iter().all(|line| line.fault_counts() > 0);
                    Instant::now() > least && verdict.passed >= 2 * PARTIES && all_had_faults
                };
                let verdict =
                    contest(kind, &lines, &mut rng, Duration::from_secs(60), enough).await;
                assert_eq!(verdict.violations(), 0, "{kind:?}: {verdict:#?}");
                assert!(verdict.passed >= 2 * PARTIES, "too little: {verdict}");
                assert!(lines.iter().all(|line| line.fault_counts() > 0), "no faults");
            }
        }
    }

    #[tokio::test]
    async fn parties_pass_only_together_on_faulty_servers() {
        let ensemble = ensemble().await;
        let mut rng = random("meetings on servers");
        for _ in 0..rounds(1, 20) {
            let mut contests = Vec::new();
            for kind in [Kind::Double, Kind::Strict, Kind::Tolerant] {
                let mut lines = Vec::new();
                for n in 1..=PARTIES {
                    let proxy = Arc::new(FaultProxy::start(ensemble.addr(n)).await.unwrap());
                    lines.push(Line::Servers(connect(&proxy.addr(), TIMEOUT).await, proxy));
                }
                let mut rng = rng.fork();
                contests.push(async move {
                    let least = Instant::now() + Duration::from_secs(5);
                    let most = Duration::from_secs(60);
                    let enough = |verdict: &Verdict| {
                        Instant::now() > least && verdict.passed >= PARTIES && count(&lines) >= 3
                    };
                    let verdict = contest(kind, &lines, &mut rng, most, enough).await;
                    assert_eq!(verdict.violations(), 0, "{kind:?}: {verdict:#?}");
                    assert!(verdict.passed >= PARTIES, "too little: {verdict}");
                    assert!(count(&lines) >= 3, "too few faults: {}", count(&lines));
                });
            }
            futures::future::join_all(contests).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn barriers_with_a_broken_rule_are_detected() {
        for flaw in [Flaw::OneTooFew, Flaw::CountsTwice, Flaw::NeverCleared, Flaw::StaleReady] {
            let verdict = is_caught(Kind::Flawed(flaw), |it| !it.alone.is_empty()).await;
            assert!(!verdict.alone.is_empty(), "{flaw:?}: {verdict}");
        }
        let verdict = is_caught(Kind::DoubleLeftEarly, |it| !it.early.is_empty()).await;
        assert!(!verdict.early.is_empty(), "{verdict}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_correct_barrier_passes_the_check() {
        let mut rng = random("no flaw");
        let kind = Kind::Flawed(Flaw::None);
        let most = Duration::from_secs(60);
        let verdict = contest(kind, &in_memory(), &mut rng, most, |it| it.passed >= 50).await;
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
        assert!(verdict.passed >= 50, "{verdict}");
    }
}
