//! The workers of `examples/partitions` have sticky, balanced and exclusive partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use zkcells::recipes::{Group, Leadership};
use zkcells::{
    BoxError, Conn as _, ConnExt as _, Error, ErrorKind, MemoryConn, MemoryEnsemble, Mode,
};

use self::worker::{MAX_REBALANCE_DELAY, PARTITIONS, Worker, partitions_of};
use super::examples::example;

#[path = "../../../examples/partitions/worker.rs"]
mod worker;

const SECOND: Duration = Duration::from_secs(1);
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Longer than a session timeout and a rebalance.
const LONG: Duration = Duration::from_secs(120);
const WORKERS: usize = 8;

fn id(number: usize) -> String {
    format!("worker-{number}")
}

fn ids(count: usize) -> BTreeSet<String> {
    (0..count).map(id).collect()
}

/// What the work of all workers has recorded.
#[derive(Default)]
struct History {
    /// The worker of each partition that is being worked on.
    owners: BTreeMap<usize, usize>,
    /// The partition and the worker of each start.
    starts: Vec<(usize, usize)>,
    /// How often work has started on a partition that had an owner.
    overlaps: usize,
}

/// Records work on a partition, until it is dropped.
struct Ownership {
    history: Arc<Mutex<History>>,
    partition: usize,
}

impl Ownership {
    fn new(history: Arc<Mutex<History>>, partition: usize, number: usize) -> Ownership {
        let mut locked = history.lock();
        locked.starts.push((partition, number));
        if locked.owners.insert(partition, number).is_some() {
            locked.overlaps += 1;
        }
        drop(locked);
        Ownership { history, partition }
    }

    /// Takes a moment to stop, so that a successor that does not wait would overlap.
    async fn work(self, leadership: Leadership) -> Result<(), BoxError> {
        leadership.stopped().await;
        sleep(SECOND / 10).await;
        Ok(())
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        self.history.lock().owners.remove(&self.partition);
    }
}

struct Process {
    conn: MemoryConn,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), BoxError>>,
}

/// Workers on one ensemble, each with its own session.
struct Fleet {
    ensemble: MemoryEnsemble,
    settle_time: Duration,
    history: Arc<Mutex<History>>,
    processes: BTreeMap<usize, Process>,
}

impl Fleet {
    /// Starts `WORKERS` workers, and waits until they are balanced.
    async fn new(settle_time: Duration) -> Fleet {
        let mut fleet = Fleet {
            ensemble: MemoryEnsemble::new(),
            settle_time,
            history: Arc::default(),
            processes: BTreeMap::new(),
        };
        for number in 0..WORKERS {
            fleet.start(number);
            sleep(SECOND).await;
        }
        sleep(2 * SETTLE_TIME).await;
        fleet.assert_balanced();
        fleet.history.lock().starts.clear();
        fleet
    }

    fn start(&mut self, number: usize) {
        let conn = self.ensemble.connect();
        let worker = Worker {
            conn: Arc::new(conn.clone()),
            path: "/job".into(),
            id: id(number),
            settle_time: self.settle_time,
        };
        let history = self.history.clone();
        let work = move |partition, leadership| {
            Ownership::new(history.clone(), partition, number).work(leadership)
        };
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move { worker.run(stopped.map(drop), work).await });
        self.processes.insert(number, Process { conn, stop, task });
    }

    /// Stops a worker, which must not fail. Its session stays open, so the worker itself must release and leave.
    async fn stop(&mut self, number: usize) -> MemoryConn {
        let process = self.processes.remove(&number).unwrap();
        drop(process.stop);
        timeout(LONG, process.task).await.unwrap().unwrap().unwrap();
        process.conn
    }

    fn owners(&self) -> BTreeMap<usize, usize> {
        self.history.lock().owners.clone()
    }

    /// Returns how many starts were not by the partition's owner in `before`.
    fn moves_since(&self, before: &BTreeMap<usize, usize>) -> usize {
        let history = self.history.lock();
        history.starts.iter().filter(|(partition, number)| before[partition] != *number).count()
    }

    #[track_caller]
    fn assert_balanced(&self) {
        assert_eq!(self.history.lock().overlaps, 0);
        let owners = self.owners();
        assert_eq!(owners.len(), PARTITIONS);
        let share = PARTITIONS / self.processes.len();
        for number in self.processes.keys() {
            let load = owners.values().filter(|owner| *owner == number).count();
            assert!(load == share || load == share + 1, "{number} has {load} partitions");
        }
    }
}

/// Samples the number of partitions that are worked on, forever.
async fn sample(history: &Mutex<History>, samples: &mut Vec<usize>) {
    loop {
        samples.push(history.lock().owners.len());
        sleep(SECOND / 100).await;
    }
}

#[derive(Debug)]
struct RollingRestart {
    /// How often a partition got another owner.
    moves: usize,
    /// How often work on a partition started.
    starts: usize,
    /// The mean fraction of the partitions that were worked on.
    worked_on: f64,
}

/// Restarts all workers one by one. Each is down for 2 s, and the next one is stopped 2 s later.
async fn rolling_restart(settle_time: Duration) -> RollingRestart {
    let mut fleet = Fleet::new(settle_time).await;
    let before = fleet.owners();
    let history = fleet.history.clone();
    let restarts = async {
        for number in 0..WORKERS {
            let _open_session = fleet.stop(number).await;
            sleep(2 * SECOND).await;
            fleet.start(number);
            sleep(2 * SECOND).await;
        }
    };
    let mut samples = Vec::new();
    tokio::select! {
        () = restarts => {}
        () = sample(&history, &mut samples) => {}
    }
    sleep(LONG).await;
    fleet.assert_balanced();

    let moves = fleet.moves_since(&before);
    let starts = history.lock().starts.len();
    let worked_on = samples.iter().sum::<usize>() as f64 / (samples.len() * PARTITIONS) as f64;
    let restart = RollingRestart { moves, starts, worked_on };
    println!("{restart:?}");
    restart
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_moves_no_partition() {
    let restart = rolling_restart(SETTLE_TIME).await;
    assert_eq!(restart.moves, 0);
    assert_eq!(restart.starts, PARTITIONS, "only its owner's restart interrupts a partition");
    assert!(restart.worked_on >= 0.9);
}

/// The control of the test above.
#[tokio::test(start_paused = true)]
async fn without_a_settle_time_a_rolling_restart_moves_partitions() {
    assert!(rolling_restart(Duration::ZERO).await.moves >= PARTITIONS);
}

#[tokio::test(start_paused = true)]
async fn the_partitions_of_a_stopped_worker_move_after_the_settle_time() {
    let mut fleet = Fleet::new(SETTLE_TIME).await;
    let _open_session = fleet.stop(0).await;
    sleep(SETTLE_TIME - SECOND).await;
    assert_eq!(fleet.history.lock().starts, []);
    sleep(2 * SECOND).await;
    fleet.assert_balanced();
}

#[tokio::test(start_paused = true)]
async fn constant_churn_does_not_postpone_a_rebalance_forever() {
    let mut fleet = Fleet::new(SETTLE_TIME).await;
    let group = Group::new(fleet.ensemble.connect(), "/job/members");
    fleet.stop(0).await;
    let end = Instant::now() + MAX_REBALANCE_DELAY + SECOND;
    while Instant::now() < end {
        assert_eq!(fleet.history.lock().starts, []);
        let membership = group.join("flapping", "").await.unwrap();
        sleep(SECOND).await;
        membership.leave().await;
        sleep(3 * SECOND).await;
    }
    fleet.assert_balanced();
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_list_moves_nothing() {
    let mut fleet = Fleet::new(SETTLE_TIME).await;
    let conn = fleet.ensemble.connect();
    conn.create("/job/members/foreign", "", Mode::Persistent).await.unwrap();
    fleet.stop(0).await;
    sleep(LONG).await;
    assert_eq!(fleet.history.lock().starts, []);

    zkcells::tree::remove_all(&conn, "/job/members/foreign").await.unwrap();
    sleep(SETTLE_TIME + SECOND).await;
    fleet.assert_balanced();
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_is_cut_off_is_replaced_and_gets_its_partitions_back() {
    let fleet = Fleet::new(SETTLE_TIME).await;
    let before = fleet.owners();
    fleet.processes[&0].conn.lose_connection();
    sleep(LONG).await;
    assert_eq!(fleet.owners().len(), PARTITIONS);
    assert!(fleet.owners().values().all(|owner| *owner != 0));

    fleet.processes[&0].conn.accept();
    sleep(LONG).await;
    fleet.assert_balanced();
    assert_eq!(fleet.owners(), before);
}

#[tokio::test(start_paused = true)]
async fn workers_start_and_stop_during_an_outage() {
    let mut fleet = Fleet::new(SETTLE_TIME).await;
    fleet.start(WORKERS);
    fleet.start(WORKERS + 1);
    for process in fleet.processes.values() {
        process.conn.lose_connection();
    }
    sleep(LONG).await;
    assert!(fleet.owners().is_empty());
    fleet.stop(0).await;
    fleet.stop(WORKERS).await;

    for process in fleet.processes.values() {
        process.conn.accept();
    }
    sleep(LONG).await;
    fleet.assert_balanced();
}

#[tokio::test(start_paused = true)]
async fn an_owner_stops_in_time_although_its_cell_has_just_failed() {
    let mut fleet = Fleet::new(SETTLE_TIME).await;
    fleet.processes[&0].conn.lose_connection();
    timeout(11 * SECOND, fleet.stop(0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_transient_error_of_the_work_restarts_it() {
    let conn = Arc::new(MemoryConn::new());
    let worker = Worker { conn, path: "/job".into(), id: id(0), settle_time: SETTLE_TIME };
    let starts = Mutex::new(0);
    let run = worker.run(sleep(5 * SECOND), async |_, _| {
        *starts.lock() += 1;
        Err(Error::from(ErrorKind::NotSent).into())
    });
    run.await.unwrap();
    assert!(*starts.lock() > 2 * PARTITIONS);
}

#[tokio::test(start_paused = true)]
async fn a_worker_waits_until_its_id_is_free() {
    let mut fleet = Fleet::new(SETTLE_TIME).await;
    let predecessor = fleet.ensemble.connect();
    let group = Group::new(predecessor.clone(), "/job/members");
    let _membership = group.join(&id(WORKERS), "").await.unwrap();
    fleet.start(WORKERS);
    sleep(LONG).await;
    assert!(fleet.owners().values().all(|owner| *owner != WORKERS));

    predecessor.close().await.unwrap();
    sleep(LONG).await;
    fleet.assert_balanced();
}

#[tokio::test(start_paused = true)]
async fn an_error_in_the_last_partition_ends_the_run() {
    let conn = Arc::new(MemoryConn::new());
    let worker = Worker { conn, path: "/job".into(), id: id(0), settle_time: SETTLE_TIME };
    let run = worker.run(pending(), async |partition, _| {
        if partition == PARTITIONS - 1 { Err("disk full".into()) } else { pending().await }
    });
    timeout(LONG, run).await.unwrap().unwrap_err();
}

#[test]
fn each_partition_has_one_owner_and_loads_differ_by_at_most_one() {
    for count in (1..=20).chain([PARTITIONS, PARTITIONS + 1]) {
        let members = ids(count);
        let mut assigned = Vec::new();
        for member in &members {
            let own = partitions_of(member, &members);
            assert!((PARTITIONS / count..=PARTITIONS.div_ceil(count)).contains(&own.len()));
            assigned.extend(own);
        }
        assigned.sort_unstable();
        assert!(assigned.into_iter().eq(0..PARTITIONS), "{count} members");
    }
}

#[test]
fn all_builds_compute_the_same_assignment() {
    assert_eq!(partitions_of(&id(0), &ids(WORKERS)), [3, 19, 25, 32, 40, 44, 60, 61].into());
}

#[test]
fn a_signal_stops_the_work_on_all_partitions() {
    let dir = tempfile::TempDir::new().unwrap();
    let config = dir.path().join("zk_client.json");
    std::fs::write(&config, r#"{"nyc": "memory:"}"#).unwrap();
    for signal in ["TERM", "INT"] {
        let mut command = example("partitions");
        command.env("ZK_CLIENT_CONFIG", &config).args(["/zk/nyc/job", "worker-1"]);
        let child = command.stdout(Stdio::piped()).spawn();
        let mut child = child.expect("build it before: cargo build --examples");
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let started = lines.by_ref().filter(|line| line.starts_with("started"));
        assert_eq!(started.take(PARTITIONS).count(), PARTITIONS);

        let kill = Command::new("kill").args(["-s", signal, &child.id().to_string()]).status();
        assert!(kill.unwrap().success());
        assert_eq!(lines.filter(|line| line.starts_with("stopped")).count(), PARTITIONS);
        assert!(child.wait().unwrap().success());
    }
}
