//! A deterministic simulation of the read port and the cell ports, on Tokio's paused clock.
//!
//! A run lasts one virtual minute. It has up to three real gateways, three cells in memory, and six clients. Faults
//! happen in its first half, and everything must have recovered at its end. The seed decides all of it.
//!
//! | variable | effect |
//! |---|---|
//! | `ZKCELLS_SEED` | the first seed; with `ZKCELLS_RUNS=1`, the history of the run is printed |
//! | `ZKCELLS_RUNS` | the number of runs |
//!
//! # Limits
//!
//! - Each cell has one server, so no follower lags. All tasks share one thread, so races between threads are not found.
//! - There is no TLS, and no cell that enforces authentication.
//! - A restored cell never catches up with its lost zxids. Lock holders from before a restore or a wipe are not
//!   checked.
//! - Random runs allow a watcher to miss a node that is created and deleted again, as happens while a link is broken.
//! - The clients are models, so `tests/long outages` repeats the main cases with Curator, Kazoo and real servers.

mod client;
mod fleet;
mod history;
mod network;
mod scenarios;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use zkcells::{ConnExt as _, Mode, Version};

use self::client::{Client, Keeps, LOCK, Library, Role, own_node};
use self::fleet::{CELLS, Configuration, Fault, Fleet, GATEWAYS, client_host, gateway_host};
use self::history::{CONFIG, FLAG, Violation};
pub(crate) use self::network::Process;

const CLIENTS: usize = 6;

const DEFAULT_RUNS: u64 = 60;

/// When the last fault ends.
const HEALED: Duration = Duration::from_secs(32);

/// When the last node changes without a gateway.
const SETTLED: Duration = Duration::from_secs(54);

const LENGTH: Duration = Duration::from_secs(60);

/// Everything that a seed decides before a run starts.
#[derive(Debug)]
struct RunPlan {
    gateways: Vec<Configuration>,
    timeout: Duration,
    roles: Vec<Role>,
    /// Each fault with its start and its duration.
    faults: Vec<(Duration, Fault, Duration)>,
    scope: Scope,
}

/// Which faults a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    Any,
    /// They all hit this cell.
    OneCell(usize),
    /// Links to the cells break or stall for at most a second, one at a time.
    Hiccups,
}

impl Scope {
    fn must_keep(self, role: &Role) -> Keeps {
        match self {
            Scope::Any => Keeps::Nothing,
            Scope::OneCell(cell) if role.port == Some(cell) => Keeps::Nothing,
            Scope::Hiccups if role.port.is_none() && !role.has_credentials => Keeps::Connection,
            Scope::OneCell(_) | Scope::Hiccups => Keeps::Session,
        }
    }
}

fn millis(range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(fastrand::u64(range))
}

fn one_in(count: u8) -> bool {
    fastrand::u8(..count) == 0
}

fn any_name() -> &'static str {
    fastrand::choice(["nyc", "nyc", "sjc", "lax", "local"]).unwrap()
}

impl RunPlan {
    fn random() -> RunPlan {
        let mut gateways = vec![Configuration::default(); fastrand::usize(1..=GATEWAYS)];
        let scope = match fastrand::u8(..8) {
            0 => Scope::Hiccups,
            1 | 2 => Scope::OneCell(fastrand::usize(..CELLS.len())),
            _ => Scope::Any,
        };
        if scope == Scope::Any && one_in(4) {
            gateways[0].local = 1;
        }
        let timeout = Duration::from_secs(fastrand::choice([6, 6, 8, 10]).unwrap());
        let roles = (0..CLIENTS).map(|_| random_role(timeout)).collect();
        let mut plan = RunPlan { gateways, timeout, roles, faults: Vec::new(), scope };
        if scope == Scope::Hiccups {
            (1..=6).for_each(|number| plan.add_hiccup(Duration::from_secs(5 * number)));
        } else {
            (0..fastrand::usize(1..6)).for_each(|_| plan.add_faults());
        }
        plan
    }

    fn add_hiccup(&mut self, start: Duration) {
        let host = gateway_host(fastrand::usize(..self.gateways.len()));
        let cell = fastrand::usize(..CELLS.len());
        let faults = [
            Fault::LoseQuorum { cell },
            Fault::Reset { notified: host, other: cell },
            Fault::Cut { from: cell, to: host },
        ];
        self.faults.push((start, fastrand::choice(faults).unwrap(), millis(100..1000)));
    }

    /// Adds one fault, or several that begin together.
    fn add_faults(&mut self) {
        let start = millis(1000..25_000);
        let longest = fastrand::choice([1000, 6000, 30_000]).unwrap();
        let duration = millis(100..longest).min(HEALED - start);
        let gateway = fastrand::usize(..self.gateways.len());
        let host = gateway_host(gateway);
        let all = (0..self.gateways.len()).map(gateway_host);
        let cell = match self.scope {
            Scope::OneCell(cell) => cell,
            _ => fastrand::usize(..CELLS.len()),
        };
        let client = client_host(fastrand::usize(..CLIENTS));
        let is_replaced =
            self.faults.iter().any(|it| matches!(it.1, Fault::Restore { .. } | Fault::Wipe { .. }));
        let mut later = Vec::new();
        // Faults 0 to 6 hit only `cell`. A run has at most one restore or wipe.
        let faults = match fastrand::u8(..if self.scope == Scope::Any { 17 } else { 7 }) {
            0 => vec![Fault::LoseQuorum { cell }],
            1 => vec![Fault::Cut { from: host, to: cell }],
            2 => vec![Fault::Cut { from: cell, to: host }],
            3 => all
                .flat_map(|it| [(it, cell), (cell, it)])
                .map(|(from, to)| Fault::Cut { from, to })
                .collect(),
            4 => vec![Fault::Reset { notified: host, other: cell }],
            5 => vec![Fault::Slow { from: cell, to: host }],
            6 => all.map(|from| Fault::Block { from, to: cell }).collect(),
            7 => vec![Fault::Kill { gateway }],
            8 => vec![Fault::Freeze { gateway }],
            9 => vec![Fault::Cut { from: client, to: host }],
            10 => vec![Fault::Cut { from: host, to: client }],
            11 => vec![Fault::RemoveCell { gateway, cell: 2 }],
            12 if !is_replaced => vec![Fault::Restore { cell }],
            13 if !is_replaced => vec![Fault::Wipe { cell }],
            // Clients move on while their gateway waits for the cell.
            12..=15 => {
                later.extend(self.resets(host));
                vec![Fault::Cut { from: host, to: cell }]
            }
            // Clients must resume while no gateway can open a link to the cell.
            _ => {
                later.extend(all.clone().flat_map(|host| self.resets(host)));
                all.map(|from| Fault::Block { from, to: cell }).collect()
            }
        };
        let then = start + millis(0..800).min(duration);
        self.faults.extend(faults.into_iter().map(|fault| (start, fault, duration)));
        self.faults.extend(later.into_iter().map(|fault| (then, fault, Duration::ZERO)));
    }

    fn resets(&self, other: usize) -> impl Iterator<Item = Fault> {
        (0..self.roles.len())
            .map(move |client| Fault::Reset { notified: client_host(client), other })
    }
}

fn random_role(timeout: Duration) -> Role {
    let libraries =
        [Library::Curator, Library::Curator, Library::Kazoo, Library::Kazoo, Library::ZkConn];
    let port = one_in(2).then(|| fastrand::choice([0, 0, 0, 1, 2]).unwrap());
    let watches = if port.is_none() { fastrand::usize(..3) } else { 0 };
    Role {
        library: fastrand::choice(libraries).unwrap(),
        watches: (0..watches).map(|_| any_name()).collect(),
        polls: port.is_none() && one_in(2),
        writes: port.is_some() && !one_in(3),
        locks: port.is_some() && !one_in(4),
        has_credentials: one_in(4),
        is_short_lived: port.is_some() && one_in(4),
        ignores_disconnects: false,
        timeout,
        port,
    }
}

/// Runs `simulation` on a paused clock, with all random choices made by `seed`.
fn simulate<T>(seed: u64, simulation: impl Future<Output = T>) -> T {
    fastrand::seed(seed);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap().block_on(simulation)
}

/// The violations of a run, and its history.
type RunResult = (Vec<Violation>, Vec<String>);

/// Runs the plan of `seed`, after `adjust` has changed it.
fn run(seed: u64, adjust: impl FnOnce(&mut RunPlan)) -> RunResult {
    simulate(seed, async {
        let mut plan = RunPlan::random();
        adjust(&mut plan);
        execute(plan).await
    })
}

async fn execute(plan: RunPlan) -> RunResult {
    let nodes: Vec<_> = (0..CLIENTS).map(own_node).chain([CONFIG.into()]).collect();
    let fleet = Fleet::start(&nodes, &plan.gateways).await;
    let start = Instant::now();
    fleet.history.lock().note(format_args!("{:?}", plan.gateways));
    for gateway in (0..plan.gateways.len()).map(gateway_host) {
        (0..CELLS.len()).for_each(|cell| fleet.set_latency(gateway, cell, millis(1..40)));
        (0..CLIENTS).for_each(|it| fleet.set_latency(gateway, client_host(it), millis(1..5)));
    }
    for (after, fault, duration) in plan.faults {
        let fleet = fleet.clone();
        tokio::spawn(async move {
            sleep(after).await;
            fleet.suffer(fault, duration).await;
        });
    }
    tokio::spawn(change_nodes(fleet.clone(), start + SETTLED));
    tokio::spawn(check_locks(fleet.clone(), plan.timeout));
    let mut clients = Vec::new();
    for (id, role) in plan.roles.into_iter().enumerate() {
        fleet.history.lock().note(format_args!("client {id}: {role:?}"));
        let keeps = plan.scope.must_keep(&role);
        let client = Client::new(&fleet, (id, CLIENTS), role, keeps);
        clients.push(tokio::spawn(client.run(start + LENGTH)));
    }
    join_all(clients).await.into_iter().for_each(Result::unwrap);
    fleet.stop();
    let mut history = fleet.history.lock();
    (history.violations.clone(), std::mem::take(&mut history.lines))
}

/// Changes the watched nodes until `end`, as the direct clients of the cells do.
async fn change_nodes(fleet: Arc<Fleet>, end: Instant) {
    let changed =
        |index, node: &str, value| fleet.history.lock().changed((index, node.into()), value);
    while Instant::now() < end {
        let index = fastrand::usize(..CELLS.len());
        let cell = &fleet.cells[index];
        if !cell.has_quorum() {
            // Nothing changes there.
        } else if !one_in(4) {
            let value = fleet.history.lock().next_number();
            changed(index, CONFIG, value);
            cell.direct.set(cell.path(CONFIG), value.to_string(), Version::Any).await.unwrap();
        } else if cell.state(FLAG).await == 0 {
            changed(index, FLAG, 1);
            cell.direct.create(cell.path(FLAG), "1", Mode::Persistent).await.unwrap();
        } else {
            changed(index, FLAG, 0);
            cell.direct.delete(cell.path(FLAG), Version::Any).await.unwrap();
        }
        sleep_until(end.min(Instant::now() + millis(50..2000))).await;
    }
}

/// Checks that the lock of a client without a connection is freed.
async fn check_locks(fleet: Arc<Fleet>, timeout: Duration) {
    loop {
        sleep(Duration::from_secs(2)).await;
        for (index, cell) in fleet.cells.iter().enumerate().filter(|it| it.1.has_quorum()) {
            let Some((session, _)) = cell.read(LOCK).await else { continue };
            let mut history = fleet.history.lock();
            if history.absence(session, index) > timeout * 3 {
                let detail = format_args!("session {session} in {}", CELLS[index]);
                history.violated(Violation::LockNotFreed, detail);
            }
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Runs the seeds that the environment names, and returns the seeds of each violation.
fn survey(default_runs: u64) -> BTreeMap<Violation, Vec<u64>> {
    let first = variable("ZKCELLS_SEED").unwrap_or_default();
    let runs = variable("ZKCELLS_RUNS").unwrap_or(default_runs);
    let start = std::time::Instant::now();
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for seed in first..first + runs {
        let (violations, lines) = run(seed, |_| {});
        if runs == 1 {
            println!("{}", lines.join("\n"));
        }
        for violation in violations {
            found.entry(violation).or_default().push(seed);
        }
    }
    println!("{runs} runs, {:.0} a second", runs as f64 / start.elapsed().as_secs_f64());
    for (violation, seeds) in &found {
        println!("{violation:?} in {} runs: seeds {:?}", seeds.len(), &seeds[..seeds.len().min(8)]);
    }
    found
}

#[test]
fn promises_hold_under_random_faults() {
    let found = survey(DEFAULT_RUNS);
    assert!(found.is_empty(), "repeat a run with ZKCELLS_SEED=… ZKCELLS_RUNS=1");
}

#[test]
fn a_seed_repeats_its_run_exactly() {
    for seed in 0..4 {
        let (_, first) = run(seed, |_| {});
        let (_, second) = run(seed, |_| {});
        assert!(first.len() > 50);
        assert_eq!(first.iter().zip(&second).find(|(one, other)| one != other), None);
    }
}

/// The control for the checks of locks. `tests/long broken-rules` has controls that break the gateway's rules.
#[test]
fn holders_that_ignore_disconnects_are_caught() {
    let cut_off_in_turn = |plan: &mut RunPlan| {
        plan.scope = Scope::Any;
        plan.faults.clear();
        for (client, role) in plan.roles.iter_mut().enumerate() {
            *role = Role {
                library: Library::Kazoo,
                port: Some(0),
                watches: Vec::new(),
                polls: false,
                locks: true,
                ignores_disconnects: true,
                ..role.clone()
            };
            let start = Duration::from_secs(2 + 3 * client as u64);
            for to in (0..GATEWAYS).map(gateway_host) {
                plan.faults.push((
                    start,
                    Fault::Cut { from: client_host(client), to },
                    Duration::from_secs(14),
                ));
            }
        }
    };
    assert!((0..4).any(|seed| run(seed, cut_off_in_turn).0.contains(&Violation::TwoHolders)));
}
