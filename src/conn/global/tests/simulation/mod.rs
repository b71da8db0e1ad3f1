//! A seeded simulation of a replicated cell: the real `GlobalConn` on aged in-memory ensembles, in virtual time.
//!
//! Services write, hold a lock and wait at a barrier, and short commands read and take the same lock. Meanwhile lines become slow or
//! are cut, ensembles freeze or are lost and return, replicators die, and operators promote at any moment. An operator
//! always claims that the old primary is off, which is often untrue.
//!
//! The seed chooses the cell and the faults. `ZKCELLS_SEED` is the first seed, and `ZKCELLS_RUNS` the number of runs.

mod history;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fastrand::Rng;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::history::{Granted, History, Holder, Violation};
use self::network::{Line, Tamper};
use crate::cells::Require;
use crate::conn::global::{
    Existing, GlobalConn, GlobalOptions, Promotion, Replicate, RiskKind, Setup,
};
use crate::conn::{ConnExt as _, MemoryEnsemble, Pending};
use crate::model::{
    Acl, ErrorKind, Mode, Multi, MultiOp, MultiReply, Op, Perms, Reply, Result, Version, ZkPath,
};
use crate::recipes::{Barrier, Lock};
use crate::tree::{self, Subtree};

/// How long faults happen, in virtual time.
const DURATION: Duration = Duration::from_secs(40);
/// Each write creates a node with its id in both directories, in one `multi`.
const HALVES: [&str; 2] = ["/app/left", "/app/right"];
/// A directory whose sequence counter sometimes jumps, as after a burst of short-lived nodes.
const NUMBERS: &str = "/app/numbers";
/// A barrier that stays closed.
const BARRIER: &str = "/app/barrier";
const MAX_REQUEST: usize = 128_000;
/// No ensemble is ever removed here, but an interrupted repair leaves one with a new id, which looks the same.
const REPAIR: Setup =
    Setup { existing: Existing::Overwrite, removed_are_off: true, redefine: false };

/// A rule of the protocol that the lines of clients break in a control.
#[derive(Clone, Copy, Debug)]
enum BrokenRule {
    /// Clients read the identities that the ensembles had at the start.
    Witnesses,
    /// The same, and their writes check no version of the metadata.
    Seals,
    /// Replicators never send the second half of a write.
    WholeBatches,
    /// Clients see no holders on the old primary.
    Grace,
}

/// The ensembles, and the faults that apply to new processes, too.
struct World {
    ensembles: Vec<MemoryEnsemble>,
    options: GlobalOptions,
    broken: Option<BrokenRule>,
    /// The identities of the ensembles after `init`.
    first_identities: Vec<crate::model::Node>,
    /// The lines of all processes, with the index of their ensemble.
    lines: Mutex<Vec<(usize, Weak<Line>)>>,
    /// For each lost ensemble, the lines that were cut because of that.
    lost: Mutex<BTreeMap<usize, Vec<Arc<Line>>>>,
    history: Mutex<History>,
}

fn millis(random: &mut Rng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(random.u64(range))
}

fn round_trip(random: &mut Rng) -> Duration {
    if random.u8(..6) == 0 { millis(random, 200..1000) } else { millis(random, 0..80) }
}

fn path(text: &str) -> ZkPath {
    ZkPath::new(text).unwrap()
}

impl World {
    async fn new(random: &mut Rng, broken: Option<BrokenRule>) -> Arc<World> {
        let count = [2, 3, 3, 3, 4][random.usize(..5)];
        let ensembles: Vec<_> =
            (0..count).map(|_| MemoryEnsemble::new().with_age(random.u64(..))).collect();
        let require = if random.bool() { 1 } else { random.usize(1..count) };
        let options = GlobalOptions {
            require: Require::AtLeast(require),
            max_lease: Duration::from_secs([3, 6, 12][random.usize(..3)]),
            top: path("/app"),
            max_request: Some(MAX_REQUEST),
            wait: Duration::from_secs(4),
            ..GlobalOptions::default()
        };
        let tool = ensembles[0].connect();
        for directory in
            HALVES.into_iter().chain([NUMBERS, BARRIER, "/app/large/0", "/app/large/1"])
        {
            tree::ensure_path(&tool, directory).await.unwrap();
        }
        let operator = GlobalConn::new(ensembles.iter().map(|it| it.connect()), options.clone());
        operator.init().await.unwrap();
        let mut identities = Vec::new();
        for ensemble in &ensembles {
            identities.push(ensemble.connect().get(&options.home).await.unwrap());
        }
        Arc::new(World {
            ensembles,
            options,
            broken,
            first_identities: identities,
            lines: Mutex::default(),
            lost: Mutex::default(),
            history: Mutex::default(),
        })
    }

    /// Opens the lines of a new process. Each is cut for good with the probability `partition`.
    fn open_lines(&self, random: &mut Rng, partition: f32) -> Vec<Arc<Line>> {
        let mut lines = Vec::new();
        for (index, ensemble) in self.ensembles.iter().enumerate() {
            let line = Line::open(ensemble, round_trip(random));
            if random.f32() < partition {
                line.cut();
            }
            if let Some(cut) = self.lost.lock().get_mut(&index) {
                line.cut();
                cut.push(line.clone());
            }
            self.lines.lock().push((index, Arc::downgrade(&line)));
            lines.push(line);
        }
        lines
    }

    fn client(&self, random: &mut Rng, options: GlobalOptions, partition: f32) -> Arc<GlobalConn> {
        let lines = self.open_lines(random, partition);
        if let Some(rule) = self.broken {
            (0..).zip(&lines).for_each(|(index, line)| line.tamper(self.tamper(rule, index)));
        }
        Arc::new(GlobalConn::new(lines, options))
    }

    fn options(&self, replicate: Replicate) -> GlobalOptions {
        self.options.clone().with_replicate(replicate)
    }

    fn tamper(&self, rule: BrokenRule, index: usize) -> Tamper {
        let home = self.options.home.clone();
        let identity = self.first_identities[index].clone();
        Box::new(move |request| {
            match (rule, &mut request.op) {
                (BrokenRule::Witnesses | BrokenRule::Seals, Op::Get(_)) if request.path == home => {
                    return Some(Pending::ready(Ok(Reply::Node(identity.clone(), None))));
                }
                (BrokenRule::Seals, Op::Multi(ops)) => {
                    for op in ops.iter_mut().filter(|op| op.path().is_in(&home)) {
                        if let MultiOp::Check { version, .. } | MultiOp::Set { version, .. } = op {
                            *version = Version::Any;
                        }
                    }
                }
                (BrokenRule::WholeBatches, Op::Multi(ops))
                    if ops.iter().any(|op| op.path().name() == "applied") =>
                {
                    ops.retain(|op| op.path().parent() != Some(path(HALVES[1])));
                }
                (BrokenRule::Grace, Op::Children(_))
                    if request.path.name().starts_with("holders-") =>
                {
                    request.path = path(BARRIER);
                }
                _ => {}
            }
            None
        })
    }

    fn live_lines(&self, wanted: impl Fn(usize) -> bool) -> Vec<Arc<Line>> {
        let mut lines = self.lines.lock();
        lines.retain(|(_, line)| line.strong_count() > 0);
        lines.iter().filter(|(index, _)| wanted(*index)).filter_map(|it| it.1.upgrade()).collect()
    }
}

// The clients.
impl World {
    /// Writes, locks and waits until it is killed.
    async fn service(self: Arc<Self>, mut random: Rng) {
        let conn = self.client(&mut random, self.options(Replicate::IfNeeded), 0.0);
        let mut pauses = random.fork();
        let writer = async {
            loop {
                // Only confirmed writes count.
                let _ = self.write(&conn, &mut random).await;
                sleep(millis(&mut random, 0..1500)).await;
            }
        };
        let holder = async {
            loop {
                let longest = if pauses.u8(..4) == 0 { 20_000 } else { 2000 };
                self.hold_lock(&conn, millis(&mut pauses, 0..longest)).await;
                sleep(millis(&mut pauses, 0..3000)).await;
            }
        };
        let waiter = async {
            let has_passed = Barrier::new(conn.clone(), BARRIER).wait().await.is_ok();
            self.history.lock().check(!has_passed, Violation::PassedBarrier, String::new);
        };
        tokio::join!(writer, holder, waiter);
    }

    /// Replicates until it is killed. Sometimes its configuration has the wrong root.
    async fn follower(self: Arc<Self>, mut random: Rng) {
        let mut options = self.options(Replicate::Preferred);
        if random.u8(..6) == 0 {
            options.top = path(HALVES[0]);
        }
        let conn = self.client(&mut random, options, 0.0);
        drop(conn.session("/"));
        std::future::pending().await
    }

    /// Reads, and takes the lock, in a new session.
    async fn command(self: Arc<Self>, mut random: Rng) {
        let confirmed = self.history.lock().confirmed.clone();
        let conn = self.client(&mut random, self.options(Replicate::Never), 0.25);
        let started = Instant::now();
        if let Ok(children) = conn.children(HALVES[0]).await {
            let names = BTreeSet::from_iter(children.names);
            let why = || format!("after {:?}", started.elapsed());
            self.history.lock().check(confirmed.is_subset(&names), Violation::StaleRead, why);
        }
        self.hold_lock(&conn, Duration::from_millis(100)).await;
        // The session expires if this fails.
        let _ = crate::conn::Conn::close(&conn).await;
    }

    async fn write(&self, conn: &GlobalConn, random: &mut Rng) -> Result<()> {
        let id = format!("{:016x}", random.u64(..));
        let mut multi = Multi::new()
            .create(format!("{NUMBERS}/"), "", Mode::PersistentSequential)
            .create(format!("{}/{id}", HALVES[0]), "", Mode::Persistent);
        if random.u8(..8) == 0 {
            // The round needs several batches, and the halves are in different ones.
            for name in ["0", "1"] {
                multi = multi.set(format!("/app/large/{name}"), id.repeat(2500), Version::Any);
            }
        }
        multi = multi.create(format!("{}/{id}", HALVES[1]), "", Mode::Persistent);
        let highest = self.history.lock().highest_number;
        let replies = conn.multi(multi).await?;
        let Some(MultiReply::Created { path, .. }) = replies.first() else { panic!("{replies:?}") };
        let number = path.name().parse().ok();
        {
            let mut history = self.history.lock();
            history.confirmed.insert(id);
            let why = || format!("{number:?} after {highest:?}");
            history.check(number > highest, Violation::LowerSequenceNumber, why);
            history.highest_number = history.highest_number.max(number);
        }
        // These may fail. They make replicas raise a counter, and apply a round in several requests.
        let _ = conn.delete(path, Version::Any).await;
        if random.u8(..8) == 0 {
            let user = Acl::digest(Perms::READ, &random.u8(..).to_string(), "secret");
            let _ = conn.set_acl(HALVES[0], vec![Acl::world(Perms::ALL), user], Version::Any).await;
        }
        Ok(())
    }

    async fn hold_lock(&self, conn: &Arc<GlobalConn>, time: Duration) {
        let not_before = Instant::now();
        let earlier = self.history.lock().tokens.len();
        let lock = Lock::new(conn.clone(), "/app/lock");
        let Ok(guard) = lock.acquire().within(Duration::from_secs(8)).await else { return };
        self.history.lock().grant(Granted { token: guard.token().clone(), not_before }, earlier);
        let work = Arc::new(());
        let lease = guard.lease().clone();
        let holder = Holder { lease, promised: guard.valid_until(), work: Arc::downgrade(&work) };
        self.history.lock().hold(holder);
        if timeout(time, guard.lost()).await.is_err() {
            self.history.lock().releases.insert(guard.token().epoch(), Instant::now());
        } else {
            // It takes a while to stop the work.
            sleep(time / 4).await;
        }
        drop(work);
        guard.release().await;
    }
}

// The operators and the faults.
impl World {
    /// Promotes a replica. Accepts a loss only if the plan keeps all confirmed writes.
    async fn promote(&self, conn: &GlobalConn, mut promotion: Promotion) {
        let Ok(plan) = conn.plan_promotion(promotion).await else { return };
        let loses_writes = |kind| excuses(kind).contains(&Violation::LostWrite);
        if plan.risks.iter().any(|risk| loses_writes(risk.kind)) {
            return;
        }
        promotion.accept_loss = plan.needs_accept_loss();
        let promoted = conn.promote(promotion).await;
        let mut history = self.history.lock();
        let risks = match promoted {
            Ok(plan) => {
                history.promotions.entry(plan.epoch).or_insert(Instant::now());
                plan.risks.iter().map(|risk| risk.kind).collect()
            }
            Err(err) => accepted_risks(&err.to_string()),
        };
        history.excused.extend(risks.into_iter().flat_map(excuses));
    }

    async fn operator(self: Arc<Self>, mut random: Rng) {
        let conn = GlobalConn::new(self.open_lines(&mut random, 0.2), self.options.clone());
        let ensemble = (random.u8(..4) == 0).then(|| random.usize(1..=self.ensembles.len()));
        let promotion = Promotion { ensemble, old_primary_is_off: true, accept_loss: false };
        if random.u8(..5) == 0 {
            // This operator is interrupted, and has not agreed to any loss.
            let promoted = timeout(millis(&mut random, 0..5000), conn.promote(promotion)).await;
            if let Ok(Ok(plan)) = promoted {
                self.history.lock().promotions.entry(plan.epoch).or_insert(Instant::now());
            }
        } else {
            self.promote(&conn, promotion).await;
        }
    }

    /// Brings old primaries back as replicas, if all ensembles are reachable.
    async fn repairer(self: Arc<Self>, mut random: Rng) {
        let conn = GlobalConn::new(self.open_lines(&mut random, 0.0), self.options.clone());
        let _ = timeout(Duration::from_secs(15), conn.init_with(REPAIR)).await;
    }

    async fn lose_ensemble(self: Arc<Self>, index: usize, time: Duration) {
        if self.lost.lock().contains_key(&index) {
            return;
        }
        let lines = self.live_lines(|it| it == index);
        lines.iter().for_each(|line| line.cut());
        self.lost.lock().insert(index, lines);
        sleep(time).await;
        let lines = self.lost.lock().remove(&index).unwrap_or_default();
        lines.iter().for_each(|line| line.mend());
    }

    /// Cuts one side of a partition off from the other. Each line has a side.
    async fn partition(self: Arc<Self>, mut random: Rng) {
        let index = random.usize(..self.ensembles.len());
        let is_isolated = random.bool();
        let mut lines = self.live_lines(|it| (it == index) == is_isolated);
        lines.retain(|_| random.u8(..4) > 0);
        lines.iter().for_each(|line| line.cut());
        sleep(millis(&mut random, 0..15_000)).await;
        lines.iter().for_each(|line| line.mend());
    }

    /// Starts clients and faults at random until the end of the run.
    async fn run_faults(self: &Arc<Self>, random: &mut Rng) {
        let mut tasks = JoinSet::new();
        let mut follower = tasks.spawn(self.clone().follower(random.fork()));
        let mut services = [(); 2].map(|()| tasks.spawn(self.clone().service(random.fork())));
        let end = Instant::now() + DURATION;
        while Instant::now() < end {
            sleep(millis(random, 0..2000)).await;
            let world = self.clone();
            // The first primary is lost most often.
            let index = random.usize(..=self.ensembles.len()).saturating_sub(1);
            match random.u8(..20) {
                0..6 => drop(tasks.spawn(world.command(random.fork()))),
                6..9 => drop(tasks.spawn(world.operator(random.fork()))),
                9..11 => drop(tasks.spawn(world.repairer(random.fork()))),
                11..13 => {
                    tasks.spawn(self.clone().lose_ensemble(index, millis(random, 0..20_000)));
                    tasks.spawn(world.operator(random.fork()));
                }
                13 => drop(tasks.spawn(world.partition(random.fork()))),
                14 => {
                    let until = Instant::now() + millis(random, 0..9000);
                    self.live_lines(|it| it == index).iter().for_each(|line| line.freeze(until));
                }
                15 => {
                    for line in self.live_lines(|it| it == index) {
                        line.set_round_trip(round_trip(random));
                    }
                }
                16 | 17 => {
                    follower.abort();
                    follower = tasks.spawn(world.follower(random.fork()));
                }
                18 => {
                    let service = &mut services[random.usize(..2)];
                    service.abort();
                    *service = tasks.spawn(world.service(random.fork()));
                }
                _ => self.burst(index, random.i32(400..1200)).await,
            }
        }
        // An operator who is stopped here could leave a warning unread.
        follower.abort();
        services.iter().for_each(|service| service.abort());
        while let Some(ended) = tasks.join_next().await {
            assert!(!ended.is_err_and(|err| err.is_panic()));
        }
    }

    /// Raises a sequence counter of the ensemble `index`, as short-lived nodes of another tool do.
    async fn burst(&self, index: usize, creates: i32) {
        let ensemble = &self.ensembles[index];
        if let Ok(node) = ensemble.connect().get(NUMBERS).await {
            let next = node.stat.next_sequence().cast_signed() + creates;
            ensemble.set_sequence(NUMBERS, next).unwrap();
        }
    }

    /// Repairs the cell as the guide says, and checks its tree.
    async fn recover(&self, random: &mut Rng) {
        // Requests of dead processes may still be under way.
        sleep(Duration::from_secs(10)).await;
        let conns = self.ensembles.iter().map(|it| it.connect());
        let conn = GlobalConn::new(conns, self.options(Replicate::Preferred));
        let mut repaired = conn.init_with(REPAIR).await;
        for number in 1..=self.ensembles.len() {
            if repaired.is_err() {
                let ensemble = Some(number);
                let promotion =
                    Promotion { ensemble, old_primary_is_off: true, accept_loss: false };
                self.promote(&conn, promotion).await;
                repaired = conn.init_with(REPAIR).await;
            }
        }
        match self.write(&conn, random).await {
            Ok(()) => self.check_tree(&conn).await,
            Err(err) => {
                let violation = match err.kind() {
                    ErrorKind::NodeExists => Violation::LowerSequenceNumber,
                    _ => Violation::NoRecovery,
                };
                let mut states = Vec::new();
                for index in 0..self.ensembles.len() {
                    let member = conn.0.read(index).await.unwrap().unwrap();
                    states.push((member.state(), member.identity));
                }
                let why = || format!("{err}; init: {repaired:?}; {states:?}");
                self.history.lock().check(false, violation, why);
            }
        }
    }

    async fn check_tree(&self, conn: &GlobalConn) {
        let left = BTreeSet::from_iter(conn.children(HALVES[0]).await.unwrap().names);
        let right = BTreeSet::from_iter(conn.children(HALVES[1]).await.unwrap().names);
        let settled = conn.settled().await;
        let direct: Vec<_> = self.ensembles.iter().map(|it| it.connect()).collect();
        let trees: Vec<_> = direct.iter().map(|it| Subtree::at(it, "/app").unwrap()).collect();
        let mut differences = Vec::new();
        for other in &trees[1..] {
            // A counter may be higher on a replica, and an ACL of a sealed primary waits for the next audit.
            let aspects = tree::Aspects { acl: false, counters: false, ..Default::default() };
            let found = tree::diff(&trees[0], other, aspects).map_ok(|pair| pair.path);
            differences.extend(found.try_collect::<Vec<_>>().await.unwrap());
        }
        // A former primary deletes this container by itself.
        differences.retain(|path| *path != "/app/lock");
        let mut history = self.history.lock();
        let why = || format!("{settled:?}, different: {differences:?}");
        history.check(settled.is_ok() && differences.is_empty(), Violation::NoRecovery, why);
        let halves: Vec<_> = left.symmetric_difference(&right).collect();
        history.check(halves.is_empty(), Violation::HalfMulti, || format!("{halves:?}"));
        let whole = &left & &right;
        let lost: Vec<_> = history.confirmed.difference(&whole).cloned().collect();
        history.check(lost.is_empty(), Violation::LostWrite, || format!("{lost:?}"));
    }
}

/// Returns the risks that the `error` of a promotion names as accepted.
fn accepted_risks(error: &str) -> Vec<RiskKind> {
    let Some((_, accepted)) = error.split_once("accepted: ") else { return Vec::new() };
    let phrases = [
        ("may have more writes", RiskKind::TooFewEnsembles),
        ("lacks writes", RiskKind::MissingWrites),
        ("has no complete copy", RiskKind::MissingWrites),
        ("only a part of a multi", RiskKind::PartialMulti),
        ("repeat sequence numbers", RiskKind::LowCounters),
    ];
    let named = phrases.into_iter().filter(|(phrase, _)| accepted.contains(phrase));
    named.map(|(_, kind)| kind).collect()
}

/// Returns the violations about which a risk of this `kind` warns.
fn excuses(kind: RiskKind) -> Vec<Violation> {
    use Violation::*;
    match kind {
        RiskKind::TooFewEnsembles | RiskKind::MissingWrites => vec![
            LostWrite,
            HalfMulti,
            LowerSequenceNumber,
            GrantByReplacedPrimary,
            TwoHolders,
            PassedBarrier,
            BadToken,
            StaleRead,
        ],
        RiskKind::PartialMulti => vec![HalfMulti],
        RiskKind::LowCounters => vec![LowerSequenceNumber],
        _ => Vec::new(),
    }
}

/// Simulates the run `seed`.
fn run(seed: u64, broken: Option<BrokenRule>) -> History {
    // The jitter of pauses comes from this generator.
    fastrand::seed(seed);
    let mut random = Rng::with_seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
        let world = World::new(&mut random, broken).await;
        world.run_faults(&mut random).await;
        world.recover(&mut random).await;
        std::mem::take(&mut *world.history.lock())
    })
}

/// In this run, a promotion seals the primary while `init` replaces its only replica.
#[test]
fn a_sealed_primary_recovers_after_an_interrupted_init() {
    assert_eq!(run(1209, None).violations(), []);
}

/// In this run, an interrupted promotion leaves a seal, and no replica has a complete copy.
#[test]
fn a_primary_that_everyone_can_see_recovers_without_accepting_a_loss() {
    assert_eq!(run(5486, None).violations(), []);
}

/// In this run, a renewal gets its last reply after the client has ended its session on the old primary.
#[test]
fn a_late_renewal_gives_no_lease_to_an_ended_session() {
    assert_eq!(run(38415, None).violations(), []);
}

/// In these runs, an ensemble is lost between the dry run and the promotion, whose last write gets no reply.
#[test]
fn a_promotion_with_an_unknown_outcome_names_its_losses() {
    for seed in [13837, 27659] {
        assert_eq!(run(seed, None).violations(), []);
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn random_faults_break_no_promise() {
    let first = setting("ZKCELLS_SEED", 0);
    let runs = setting("ZKCELLS_RUNS", 20);
    let mut totals = BTreeMap::<String, usize>::new();
    let mut failed = Vec::new();
    for seed in first..first + runs {
        let history = run(seed, None);
        let mut add = |name: &str, count| *totals.entry(name.into()).or_default() += count;
        add("confirmed writes", history.confirmed.len());
        add("grants", history.tokens.len());
        add("promotions", history.promotions.len());
        add("runs with a warning", usize::from(!history.excused.is_empty()));
        let violations = BTreeMap::from_iter(history.violations());
        for (violation, why) in &violations {
            println!("seed {seed}: {violation:?}: {why}");
            add(&format!("{violation:?}"), 1);
        }
        failed.extend((!violations.is_empty()).then_some(seed));
    }
    println!("{runs} runs from seed {first}: {totals:?}");
    assert_eq!(failed, [0_u64; 0]);
}

/// Runs seeds until the broken `rule` leads to the violation `expected`.
fn assert_caught(rule: BrokenRule, expected: Violation) {
    let finds = |seed: &u64| run(*seed, Some(rule)).violations().iter().any(|it| it.0 == expected);
    let seed = (0..500).find(finds);
    println!("{rule:?}: seed {}", seed.expect("the broken rule is not caught"));
}

#[test]
fn an_old_primary_that_no_replica_contradicts_is_caught() {
    assert_caught(BrokenRule::Witnesses, Violation::GrantByReplacedPrimary);
}

#[test]
fn writes_that_ignore_seals_are_caught() {
    assert_caught(BrokenRule::Seals, Violation::LostWrite);
}

#[test]
fn half_a_batch_is_caught() {
    assert_caught(BrokenRule::WholeBatches, Violation::HalfMulti);
}

#[test]
fn a_grace_period_that_ends_too_early_is_caught() {
    assert_caught(BrokenRule::Grace, Violation::TwoHolders);
}
