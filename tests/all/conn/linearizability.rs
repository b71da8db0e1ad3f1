//! Histories of clients under random faults are linearizable. Clients with a broken rule are detected.
//!
//! `ZKCELLS_SEED` repeats a run, and `ZKCELLS_SECONDS` sets its length.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::sleep;
use zkcells::conn::plumbing::{LeaveWatch, Op, Reply};
use zkcells::{
    CacheOptions, CachedConn, Cells, Conn, Error, ErrorKind, Intercept, MetaConn, Node, Pending,
    ScopedConn, SessionOptions, ZkConn, ZkPath,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::history::{Fault, History, Report, Workload};
use zkcells_testkit::proxy::{Direction, FaultProxy, OpKind};
use zkcells_testkit::servers::Ensemble;

use crate::support::random::pace;
use crate::support::shared::{Taken, ensemble};

/// The value of an environment variable, or `otherwise`.
fn setting(name: &str, otherwise: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}: {text:?} is no number")),
        Err(_) => otherwise,
    }
}

fn seed() -> u64 {
    setting("ZKCELLS_SEED", fastrand::u64(..1_000_000))
}

/// The name of the servers as a cell.
const CELL: &str = "nyc";

/// Returns a client with short deadlines, so that they are reached, too.
async fn client(addrs: &str, number: usize) -> Result<Arc<dyn Conn>, Error> {
    let timeout = Duration::from_secs(1 + number as u64);
    let conn: Arc<dyn Conn> = if number.is_multiple_of(2) {
        let options = SessionOptions::default().with_session_timeout(timeout);
        Arc::new(ZkConn::connect(addrs, options).await?)
    } else {
        // All clients use the same label, as the clients of one cell do.
        let cells = Cells::builder()
            .cell(CELL, addrs)
            .local_cell(CELL)
            .session_options(SessionOptions::default().with_session_timeout(timeout));
        Arc::new(MetaConn::new(cells.build()?))
    };
    let conn: Arc<dyn Conn> = match number % 3 {
        2 => Arc::new(CachedConn::new(conn, CacheOptions::default())),
        _ => conn,
    };
    Ok(Arc::new(
        ScopedConn::new(conn).with_timeout(Duration::from_millis(300 + 400 * number as u64)),
    ))
}

fn checked(name: &str, history: &History, seed: u64) -> Report {
    let report = history.check();
    println!("{name}, seed {seed}: {report}");
    report
}

fn assert_allowed(history: &History, report: &Report, seed: u64) {
    for violation in report.violations.iter().take(3) {
        println!("{violation}\n{}", history.show(&violation.key));
    }
    let first = report.violations.first();
    assert!(first.is_none(), "ZKCELLS_SEED={seed}: {}", first.unwrap());
}

// --- random faults on three servers -----------------------------------------------------------

/// Faults of the network between clients and a server.
#[derive(Clone, Copy)]
enum Network {
    Cut,
    Reset,
    Swallow,
    Drop,
    BlackHole,
    Refuse,
    Delay,
    FalseExpiry,
    EndSessions,
}

impl Network {
    const ALL: [Network; 12] = [
        Network::Cut,
        Network::Reset,
        Network::Swallow,
        Network::Swallow,
        Network::Swallow,
        Network::Drop,
        Network::Drop,
        Network::BlackHole,
        Network::Refuse,
        Network::Delay,
        Network::FalseExpiry,
        Network::EndSessions,
    ];
}

/// Three servers, each behind a proxy, and the faults for them.
struct Nemesis {
    ensemble: Taken<'static, Ensemble>,
    proxies: Vec<FaultProxy>,
    random: fastrand::Rng,
    /// The next faults of the network.
    deck: Vec<Network>,
    /// The longest isolation of a server, in milliseconds.
    longest_cut: u64,
    /// The faults of servers so far.
    servers: BTreeMap<&'static str, u64>,
}

impl Nemesis {
    async fn new(seed: u64) -> Nemesis {
        let ensemble = ensemble().await;
        let mut proxies = Vec::new();
        for n in 1..=3 {
            proxies.push(FaultProxy::start(ensemble.addr(n)).await.unwrap());
        }
        let random = fastrand::Rng::with_seed(seed);
        let deck = Vec::new();
        let servers = BTreeMap::new();
        Nemesis { ensemble, proxies, random, deck, longest_cut: 0, servers }
    }

    fn addrs(&self) -> String {
        let addrs: Vec<String> = self.proxies.iter().map(FaultProxy::addr).collect();
        addrs.join(",")
    }

    /// Injects faults for `time`, and up to twice as long if a kind is missing. Then ends all faults.
    async fn rage(mut self, time: Duration) -> Counts {
        let begun = Instant::now();
        // In short runs, isolations are too short for an election.
        self.longest_cut = u64::try_from(time.as_millis() / 8).unwrap().clamp(500, 7000);
        // A short run has only some faults of servers. Other seeds have others.
        let mut turn = 0;
        let start = self.random.usize(..4);
        while begun.elapsed() < time
            || (begun.elapsed() < 2 * time && self.counts().missing().is_some())
        {
            turn += 1;
            if turn % 7 == 0 {
                self.break_server(turn / 7 + start).await;
            } else {
                self.break_network().await;
            }
            self.pause(50..250).await;
        }
        let raged = begun.elapsed();
        for proxy in &self.proxies {
            proxy.heal();
            proxy.accept();
            proxy.delay(Duration::ZERO);
        }
        self.ensemble.mend().await;
        self.pause(500..501).await;
        println!("faults for {raged:?}, mended after {:?}", begun.elapsed());
        self.counts()
    }

    async fn pause(&mut self, millis: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.u64(millis))).await;
    }

    async fn break_network(&mut self) {
        // Servers with clients are preferred.
        let used: Vec<usize> = (0..3).filter(|n| self.proxies[*n].connections() > 0).collect();
        let n = self.random.choice(used).unwrap_or(0);
        let kinds = [OpKind::Set, OpKind::Create, OpKind::Delete, OpKind::Write, OpKind::Any];
        let kind = self.random.choice(kinds).unwrap();
        let ways = [Direction::ToServer, Direction::ToClient, Direction::Both];
        let way = self.random.choice(ways).unwrap();
        // Each kind of fault once, in random order, and then again.
        if self.deck.is_empty() {
            self.deck = Network::ALL.to_vec();
            self.random.shuffle(&mut self.deck);
        }
        match self.deck.pop().unwrap() {
            Network::Cut => self.proxies[n].cut(),
            Network::Reset => self.proxies[n].reset(),
            Network::Swallow => self.proxies[n].swallow_reply(kind),
            Network::Drop => self.proxies[n].drop_request(kind),
            Network::BlackHole => {
                self.proxies[n].black_hole(way);
                self.pause(200..1200).await;
                // Delayed bytes are delivered late, or discarded.
                if self.random.bool() {
                    self.proxies[n].cut();
                }
                self.proxies[n].heal();
            }
            Network::Refuse => {
                self.proxies[n].refuse();
                self.proxies[n].cut();
                self.pause(100..800).await;
                self.proxies[n].accept();
            }
            Network::Delay => {
                self.proxies[n].delay(Duration::from_millis(self.random.u64(5..150)));
                self.pause(200..600).await;
                self.proxies[n].delay(Duration::ZERO);
            }
            Network::FalseExpiry => self.proxies[n].fake_expiry(),
            // A busy server may not reply in time. Then no session was ended or counted.
            Network::EndSessions => drop(self.proxies[n].end_sessions().await),
        }
    }

    async fn break_server(&mut self, turn: usize) {
        let leader = self.ensemble.until_one_leads().await;
        let n = if self.random.bool() { leader } else { self.random.usize(1..=3) };
        let name = match turn % 4 {
            0 => {
                self.ensemble.kill(n);
                self.pause(100..1000).await;
                self.ensemble.restart(n);
                self.ensemble.until_serving(n).await;
                "restarted"
            }
            1 => {
                let old = self.ensemble.kill_leader().await;
                self.ensemble.until_another_leads(old).await;
                self.ensemble.restart(old);
                self.ensemble.until_serving(old).await;
                "leader killed"
            }
            2 => {
                self.ensemble.stop(n);
                self.pause(200..2500).await;
                self.ensemble.cont(n);
                "stopped"
            }
            _ => {
                self.ensemble.cut_from_peers(n);
                self.pause(200..self.longest_cut).await;
                self.ensemble.join_peers(n);
                "cut from peers"
            }
        };
        *self.servers.entry(name).or_default() += 1;
    }

    fn counts(&self) -> Counts {
        let mut counts = self.servers.clone();
        counts.insert("frames held between servers", self.ensemble.held());
        for proxy in &self.proxies {
            let met = proxy.fault_counts();
            for (name, count) in [
                ("cut", met.cut),
                ("refused", met.refused),
                ("frames held", met.held),
                ("frames delayed", met.delayed),
                ("replies swallowed", met.swallowed),
                ("requests dropped", met.dropped),
                ("false expiries", met.false_expirations),
                ("sessions ended", met.ended),
            ] {
                *counts.entry(name).or_default() += count;
            }
        }
        Counts(counts)
    }
}

/// How often each fault has happened.
struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// A kind of fault that a run needs, but has not had yet.
    fn missing(&self) -> Option<&'static str> {
        let network = ["cut", "replies swallowed", "requests dropped"];
        let server = ["restarted", "leader killed", "stopped", "cut from peers"];
        let unbroken = server.iter().all(|name| self.of(name) == 0);
        let unmet = self.of("cut from peers") > 0 && self.of("frames held between servers") == 0;
        let missing = network.into_iter().find(|name| self.of(name) == 0);
        missing.or(unbroken.then_some("any of a server")).or(unmet.then_some("cut from peers"))
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each: Vec<String> =
            self.0.iter().map(|(name, count)| format!("{name} {count}")).collect();
        f.write_str(&each.join(", "))
    }
}

/// Checks a history. Returns what it lacks to be conclusive.
async fn history_under_faults(seed: u64, seconds: u64) -> Result<(), String> {
    println!("ZKCELLS_SEED={seed}");
    let nemesis = Nemesis::new(seed).await;
    let addrs = nemesis.addrs();
    let rage = nemesis.rage(Duration::from_secs(seconds));
    let workload = Workload::new(seed).with_clients(7).with_pause(pace());
    let connect = |number| client(&addrs, number);
    let (history, faults) =
        workload.run(&format!("/zk/{CELL}/registers-{seed}"), connect, rage).await.unwrap();
    let report = checked("faults", &history, seed);
    println!("faults that happened: {faults}");
    assert_allowed(&history, &report, seed);
    let least = 50 * usize::try_from(seconds).unwrap();
    match faults.missing() {
        Some(missing) => Err(format!("this fault did not happen: {missing}")),
        None if report.calls < least => Err(format!("only {} calls of {least}", report.calls)),
        None if report.fresh * 20 < report.calls => {
            Err(format!("only {} fresh reads", report.fresh))
        }
        None if report.unknown == 0 => Err("no write of unknown outcome".into()),
        None => Ok(()),
    }
}

// --- broken clients ---------------------------------------------------------------------------

/// The broken rule of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// No rule is broken.
    None,
    /// It reports writes of unknown outcome as failed.
    UnknownIsFailed,
    /// It repeats writes of unknown outcome.
    WritesAgain,
    /// It sometimes returns old copies for reads.
    OldCopies,
}

/// Returns a connection with a flaw.
fn flawed(inner: Arc<dyn Conn>, flaw: Flaw) -> Arc<dyn Conn> {
    // The oldest version of each node that was read, and the number of reads.
    let copies: Arc<Mutex<BTreeMap<ZkPath, (Node, u32)>>> = Arc::default();
    let unknown = |err: &Error| err.kind() == ErrorKind::OutcomeUnknown;
    Intercept::new(inner.clone()).on(move |request| {
        let is_get = matches!(request.op, Op::Get(LeaveWatch::No));
        match flaw {
            Flaw::UnknownIsFailed => Some(inner.call(request.clone()).map_err(move |err| {
                if unknown(&err) {
                    Error::new(err.op(), err.path(), ErrorKind::NotSent)
                } else {
                    err
                }
            })),
            Flaw::WritesAgain => {
                let inner = inner.clone();
                let request = request.clone();
                let response = inner.call(request.clone());
                Some(Pending::new(async move {
                    match response.await {
                        Err(err) if unknown(&err) => inner.call(request).await,
                        response => response,
                    }
                }))
            }
            Flaw::OldCopies if is_get => {
                if let Some((node, asked)) = copies.lock().unwrap().get_mut(&request.path) {
                    *asked += 1;
                    if asked.is_multiple_of(5) {
                        return Some(Pending::ready(Ok(Reply::Node(node.clone(), None))));
                    }
                }
                let copies = copies.clone();
                let path = request.path.clone();
                Some(inner.call(request.clone()).and_then(move |reply| {
                    if let Reply::Node(node, _) = &reply {
                        let mut copies = copies.lock().unwrap();
                        copies.entry(path).or_insert_with(|| (node.clone(), 0));
                    }
                    Ok(reply)
                }))
            }
            _ => None,
        }
    })
}

/// The number of lost replies for clients with a flaw.
const LOST: u64 = 12;

/// Checks clients with a flaw that sometimes lose a reply.
async fn with_flaw(flaw: Flaw) -> Report {
    let seed = seed();
    let proxy = FaultProxy::start(&LocalCells::up().unwrap().addrs("nyc").unwrap()).await.unwrap();
    let connect = |number| {
        let addr = proxy.addr();
        async move {
            let inner = client(&addr, number + 3).await?;
            Ok(flawed(inner, flaw))
        }
    };
    let faults = async {
        for lost in 1..=LOST {
            proxy.swallow_reply(OpKind::Set);
            proxy.until(|counts| counts.swallowed >= lost).await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let workload = Workload::new(seed).with_clients(4).with_keys(2);
    let root = format!("/zk/{CELL}/{}", fresh_root());
    let (history, ()) = workload.run(&root, connect, faults).await.unwrap();
    let report = checked(&format!("{flaw:?}"), &history, seed);
    if flaw == Flaw::None {
        assert_allowed(&history, &report, seed);
        assert!(report.unknown > 0, "no write of unknown outcome");
    }
    assert!(report.calls > 2 * LOST as usize, "only {} calls", report.calls);
    assert_eq!(proxy.fault_counts().swallowed, LOST);
    report
}

/// Whether the check finds the faults of a flaw. In a single history they may not show, above all on a busy machine.
async fn is_detected(flaw: Flaw, faults: &[Fault]) -> bool {
    for _ in 0..5 {
        let violations = with_flaw(flaw).await.violations;
        if faults.iter().all(|fault| violations.iter().any(|it| it.fault == *fault)) {
            return true;
        }
    }
    false
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn histories_of_clients_under_faults_are_linearizable() {
        let first = seed();
        let seconds = setting("ZKCELLS_SECONDS", 7);
        // On a busy machine, one history may be too short to prove anything.
        for seed in first..first + 10 {
            match history_under_faults(seed, seconds).await {
                Ok(()) => return,
                Err(why) => println!("ZKCELLS_SEED={seed}: {why}"),
            }
        }
        panic!("no history was long enough, with all kinds of faults");
    }

    #[tokio::test]
    async fn correct_clients_pass_the_check() {
        assert!(with_flaw(Flaw::None).await.violations.is_empty());
    }

    #[tokio::test]
    async fn a_client_that_reports_unknown_writes_as_failed_is_detected() {
        assert!(is_detected(Flaw::UnknownIsFailed, &[Fault::NotLinearizable]).await);
    }

    #[tokio::test]
    async fn a_client_that_repeats_unknown_writes_is_detected() {
        assert!(is_detected(Flaw::WritesAgain, &[Fault::NotLinearizable]).await);
    }

    #[tokio::test]
    async fn a_client_that_reads_old_copies_is_detected() {
        assert!(is_detected(Flaw::OldCopies, &[Fault::WentBack, Fault::NotLinearizable]).await);
    }
}
