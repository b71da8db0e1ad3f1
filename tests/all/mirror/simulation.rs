//! Two mirrors compete for one copy under random faults, while a writer changes the source.
//!
//! Each write has unique data, and each state of the source is recorded. The copy is checked against that history after
//! each write of a mirror. `ZKCELLS_SEED` is the first seed, and `ZKCELLS_RUNS` is the number of runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::fault::OpKind;
use zkcells::mirror::{Mirror, State, Status};
use zkcells::{
    Acl, Bytes, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept, MemoryConn, Mode, Multi,
    MultiOp, Pending, Perms, Version,
};

use super::{COMPARISON, COPY, SOURCE, Sites, Tree, credentials, now, private, read_tree, user};

const STEPS: usize = 250;
const SESSION_TIMEOUT: Duration = Duration::from_secs(4);
/// The nodes that come and go, parents first.
const PATHS: [&str; 6] =
    ["/config/a", "/config/a/x", "/config/a/x/y", "/config/a/z", "/config/b", "/config/b/x"];
/// The two places of the node that moves.
const PLACES: [&str; 2] = ["/config/left/item", "/config/right/item"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    BackInTime,
    /// A client can read data that it could never read at the source.
    Leak,
    /// The copy claims to be consistent, but the source never had its state, as with half of a move.
    MixedState,
    UnequalAtTheEnd,
    Stopped,
}

/// A rule that the connections to the target break, as a control.
#[derive(Clone, Copy)]
enum Flaw {
    ReplaysStaleWrites,
    LeavesAclsOpen,
    SplitsTransactions,
    DropsDeletes,
}

/// Returns who may read the node `path`.
fn readers(conn: &MemoryConn, path: String) -> BTreeSet<&'static str> {
    let (acl, _) = now(conn.acl(path).start()).unwrap();
    let may_read =
        |name: &&str| acl.iter().any(|it| it.scheme == "world" || it.id.starts_with(*name));
    ["alice", "bob", "stranger"].into_iter().filter(may_read).collect()
}

/// The history of the source, and what the copy has shown of it.
#[derive(Default)]
struct Checker {
    history: Vec<Tree>,
    /// Who could ever read each data at the source.
    readers: HashMap<Bytes, BTreeSet<&'static str>>,
    /// For each node, the earliest index in `history` that explains all that its copy has shown.
    positions: BTreeMap<String, usize>,
    /// The indexes in `history` that the copy has shown as consistent.
    consistent_states: BTreeSet<usize>,
    /// The first example of each violation.
    violations: BTreeMap<Violation, String>,
}

impl Checker {
    fn record_source(&mut self, sites: &Sites) {
        let tree = read_tree(&sites.source, SOURCE);
        for (path, data) in &tree {
            let readers = readers(&sites.source, format!("{SOURCE}{path}"));
            self.readers.entry(data.clone()).or_default().extend(readers);
        }
        self.history.push(tree);
    }

    fn report(&mut self, violation: Violation, example: String) {
        let example = format!("after {} states: {example}", self.history.len());
        self.violations.entry(violation).or_insert(example);
    }

    fn check_copy(&mut self, sites: &Sites) {
        let copy = sites.copy();
        for (path, data) in &copy {
            self.positions.entry(path.clone()).or_default();
            let readers = readers(&sites.target, format!("{COPY}{path}"));
            if self.readers.get(data).is_none_or(|allowed| !readers.is_subset(allowed)) {
                self.report(Violation::Leak, format!("{readers:?} can read {data:?} in {path}"));
            }
        }
        for (path, position) in self.positions.clone() {
            let data = copy.get(&path);
            match self.history[position..].iter().position(|tree| tree.get(&path) == data) {
                Some(steps) => {
                    self.positions.insert(path, position + steps);
                }
                None => self.report(Violation::BackInTime, format!("{path} has {data:?}")),
            }
        }
        if now(Status::read(&sites.target, COPY)).is_ok_and(|status| status.is_consistent) {
            match self.history.iter().rposition(|tree| *tree == copy) {
                Some(index) => {
                    self.consistent_states.insert(index);
                }
                None => self.report(Violation::MixedState, format!("{copy:?}")),
            }
        }
    }

    fn check_end(&mut self, sites: &Sites) {
        let with_readers = |conn: &MemoryConn, top: &str| -> Vec<_> {
            let nodes = read_tree(conn, top).into_iter();
            nodes.map(|(path, data)| (readers(conn, format!("{top}{path}")), path, data)).collect()
        };
        let source = with_readers(&sites.source, SOURCE);
        let copy = with_readers(&sites.target, COPY);
        let status = sites.status();
        if copy != source || !status.is_consistent || status.skipped > 0 {
            self.report(Violation::UnequalAtTheEnd, format!("{copy:?} for {source:?}, {status:?}"));
        }
    }
}

/// What all tasks of one run share.
struct World {
    sites: Sites,
    checker: Mutex<Checker>,
    flaw: Option<Flaw>,
    /// The sets for `Flaw::ReplaysStaleWrites`.
    stale_writes: Mutex<Vec<MultiOp>>,
}

impl World {
    fn check(&self) {
        self.checker.lock().check_copy(&self.sites);
    }

    /// Records the state after `write`, and returns whether it has succeeded.
    fn record<T>(&self, write: Pending<T>) -> bool {
        let is_applied = now(write).is_ok();
        if is_applied {
            self.checker.lock().record_source(&self.sites);
        }
        is_applied
    }

    /// Makes a random change to the source, unless its node or that node's parent is missing.
    fn write(&self, rng: &mut Rng, data: &str) {
        let source = &self.sites.source;
        let path = rng.choice(PATHS).unwrap();
        let both = vec![user("alice", Perms::READ), user("bob", Perms::ALL)];
        let acl = rng.choice([Acl::open(), private("alice"), private("bob"), both]).unwrap();
        let options = CreateOptions::default().with_acl(acl.clone());
        match rng.u8(..12) {
            0 => {
                for node in PATHS.into_iter().rev().filter(|node| node.starts_with(path)) {
                    self.record(source.delete(node, Version::Any).start());
                }
            }
            1 => {
                let recreate = Multi::new().delete(path, Version::Any).create(path, data, options);
                self.record(source.multi(recreate).start());
            }
            2 => {
                self.record(source.set_acl(path, acl, Version::Any).start());
                self.record(source.set(path, data, Version::Any).start());
            }
            3 => {
                self.record(source.set(path, data, Version::Any).start());
                self.record(source.set_acl(path, acl, Version::Any).start());
            }
            4 => {
                self.record(source.set_acl(path, acl, Version::Any).start());
            }
            5..8 => {
                let [left, right] = PLACES;
                let is_left = now(source.exists(left).start()).unwrap().is_some();
                let (from, to) = if is_left { (left, right) } else { (right, left) };
                let ops =
                    Multi::new().delete(from, Version::Any).create(to, data, Mode::Persistent);
                assert!(self.record(source.multi(ops).start()));
            }
            _ => {
                if !self.record(source.set(path, data, Version::Any).start()) {
                    self.record(source.create(path, data, options).start());
                }
            }
        }
    }

    /// Applies the flaw of a control to a request of a mirror.
    fn tamper(&self, op: &mut Op) {
        match (self.flaw, op) {
            (Some(Flaw::LeavesAclsOpen), Op::SetAcl { acl, .. }) => {
                acl.push(Acl::world(Perms::READ))
            }
            (Some(flaw), Op::Multi(ops)) => {
                for op in ops.iter_mut().filter(|op| op.path().as_str().starts_with("/copy/")) {
                    self.tamper_with_step(flaw, op);
                }
            }
            _ => {}
        }
    }

    fn tamper_with_step(&self, flaw: Flaw, op: &mut MultiOp) {
        let nothing = MultiOp::check(COPY.parse().unwrap(), Version::Any);
        let write_alone = |op: MultiOp| {
            if now(self.sites.target.multi(vec![op]).start()).is_ok() {
                self.check();
            }
        };
        match flaw {
            Flaw::SplitsTransactions => write_alone(std::mem::replace(op, nothing)),
            Flaw::DropsDeletes if matches!(op, MultiOp::Delete { .. }) => *op = nothing,
            Flaw::ReplaysStaleWrites if matches!(op, MultiOp::Set { .. }) => {
                let mut stale = self.stale_writes.lock();
                match stale.iter().position(|it| it.path() == op.path()) {
                    Some(index) => write_alone(stale[index].clone()),
                    None => stale.push(op.clone()),
                }
            }
            _ => {}
        }
    }
}

/// A request with the time of its arrival.
type InTransit = (Instant, Request, oneshot::Sender<zkcells::Result<Reply>>);

/// The network between a mirror and an ensemble.
struct Link {
    conn: Arc<MemoryConn>,
    /// No request arrives before this time.
    frozen_until: Arc<Mutex<Instant>>,
    cut_until: Option<Instant>,
}

impl Link {
    /// Returns a link with a random latency, and the mirror's end of it.
    fn open(
        world: &Arc<World>,
        conn: MemoryConn,
        rng: &mut Rng,
    ) -> (Link, Arc<Intercept<MemoryConn>>) {
        let one_way = Duration::from_millis(rng.u64(..20));
        conn.delay(one_way);
        let conn = Arc::new(conn);
        let frozen_until = Arc::new(Mutex::new(Instant::now()));
        let link = Link { conn: conn.clone(), frozen_until: frozen_until.clone(), cut_until: None };
        let (in_transit, requests) = mpsc::unbounded_channel::<InTransit>();
        tokio::spawn(deliver(world.clone(), conn.clone(), requests));
        let end = Intercept::new(conn).on(move |request| {
            if matches!(request.op, Op::Session) {
                return None;
            }
            let arrival = (Instant::now() + one_way).max(*frozen_until.lock());
            let (responder, reply) = oneshot::channel();
            // This fails only while the runtime shuts down.
            let _ = in_transit.send((arrival, request.clone(), responder));
            Some(Pending::new(async move {
                reply.await.unwrap_or_else(|_| Err(ErrorKind::OutcomeUnknown.into()))
            }))
        });
        (link, end)
    }
}

/// Passes each request to the ensemble when it arrives, even if its sender no longer waits.
async fn deliver(
    world: Arc<World>,
    conn: Arc<MemoryConn>,
    mut requests: mpsc::UnboundedReceiver<InTransit>,
) {
    while let Some((arrival, mut request, responder)) = requests.recv().await {
        sleep_until(arrival).await;
        world.tamper(&mut request.op);
        let is_write = request.op.is_write();
        let reply = conn.call(request);
        if is_write {
            world.check();
        }
        tokio::spawn(async move { drop(responder.send(reply.await)) });
    }
}

/// A mirror with its links to the source and to the target.
struct Process {
    mirror: Mirror,
    links: [Link; 2],
}

impl Process {
    fn start(world: &Arc<World>, rng: &mut Rng) -> Self {
        let Sites { source, target } = &world.sites;
        let options = credentials("mirror").with_session_timeout(SESSION_TIMEOUT);
        let (to_source, source) = Link::open(world, source.ensemble().connect_as_superuser(), rng);
        let (to_target, target) = Link::open(world, target.ensemble().connect_with(options), rng);
        let mirror = Mirror::start(source, SOURCE, target, COPY).unwrap();
        Process { mirror, links: [to_source, to_target] }
    }

    fn inject_fault(&mut self, world: &Arc<World>, rng: &mut Rng) {
        let until = Instant::now() + SESSION_TIMEOUT.mul_f64(2.0 * rng.f64());
        let kind = rng
            .choice([OpKind::Any, OpKind::Multi, OpKind::SetAcl, OpKind::Create, OpKind::Delete])
            .unwrap();
        let link = &mut self.links[rng.usize(..2)];
        match rng.u8(..8) {
            0 => link.conn.drop_request(kind),
            1 | 2 => link.conn.swallow_reply(kind),
            3 => link.conn.cut(),
            4 => link.conn.expire(),
            5 => {
                link.conn.lose_connection();
                link.cut_until = Some(until);
            }
            // A freeze. If it is long, the other mirror takes over while requests are still in transit.
            6 => {
                *link.frozen_until.lock() = until;
                if until > Instant::now() + SESSION_TIMEOUT {
                    let conn = link.conn.clone();
                    tokio::spawn(async move {
                        sleep(SESSION_TIMEOUT).await;
                        conn.expire();
                    });
                }
            }
            // A kill, which leaves the lock until the session expires.
            _ => {
                for link in &self.links {
                    link.conn.lose_connection();
                }
                *self = Process::start(world, rng);
            }
        }
    }

    /// Ends the cuts that are over, and checks that the mirror needs no operator.
    fn supervise(&mut self, world: &World) {
        for link in &mut self.links {
            if link.cut_until.take_if(|until| *until <= Instant::now()).is_some() {
                link.conn.accept();
                world.check();
            }
        }
        if let State::Stopped(err) = self.mirror.state() {
            world.checker.lock().report(Violation::Stopped, err.to_string());
        }
    }
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn simulate(seed: u64, flaw: Option<Flaw>) -> Checker {
    // This is for the jitter of the mirrors.
    fastrand::seed(seed);
    let mut rng = Rng::with_seed(seed);
    let sites = Sites::new();
    for path in ["/config/left", "/config/right", PLACES[0]] {
        sites.put(path, path);
    }
    let world =
        Arc::new(World { sites, checker: Mutex::default(), flaw, stale_writes: Mutex::default() });
    world.checker.lock().record_source(&world.sites);
    let mut processes = [Process::start(&world, &mut rng), Process::start(&world, &mut rng)];
    for step in 0..STEPS {
        world.write(&mut rng, &format!("step {step}"));
        // Most writes and faults come in bursts, so that they meet a round in progress.
        let longest = if rng.u8(..4) == 0 { 2000 } else { 40 };
        sleep(Duration::from_millis(rng.u64(..longest))).await;
        for process in &mut processes {
            process.supervise(&world);
            if rng.u8(..25) == 0 {
                process.inject_fault(&world, &mut rng);
            }
        }
    }
    for pause in [2 * SESSION_TIMEOUT, COMPARISON] {
        sleep(pause).await;
        for process in &mut processes {
            process.supervise(&world);
        }
    }
    let mut checker = std::mem::take(&mut *world.checker.lock());
    checker.check_end(&world.sites);
    checker
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

#[test]
fn random_faults_break_no_promise() {
    let first = setting("ZKCELLS_SEED", 0);
    let runs = setting("ZKCELLS_RUNS", 12);
    let mut states = 0;
    for seed in (0..runs).map(|run| first.wrapping_add(run)) {
        let checker = simulate(seed, None);
        assert!(checker.violations.is_empty(), "ZKCELLS_SEED={seed}: {:#?}", checker.violations);
        states += checker.consistent_states.len() as u64;
    }
    println!("{runs} runs, in which the copy showed {states} consistent states");
    assert!(states > 3 * runs, "the mirrors have hardly run");
}

fn is_caught(flaw: Flaw, violation: Violation) -> bool {
    (0..10).any(|seed| simulate(seed, Some(flaw)).violations.contains_key(&violation))
}

#[test]
fn replayed_stale_writes_are_caught() {
    assert!(is_caught(Flaw::ReplaysStaleWrites, Violation::BackInTime));
}

#[test]
fn acls_that_stay_open_are_caught() {
    assert!(is_caught(Flaw::LeavesAclsOpen, Violation::Leak));
}

#[test]
fn split_transactions_are_caught() {
    assert!(is_caught(Flaw::SplitsTransactions, Violation::MixedState));
}

#[test]
fn dropped_deletes_are_caught() {
    assert!(is_caught(Flaw::DropsDeletes, Violation::UnequalAtTheEnd));
}
