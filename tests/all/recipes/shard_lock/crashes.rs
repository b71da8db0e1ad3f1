//! A worker that has crashed keeps its node until its session expires. The other workers continue meanwhile.

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use zkcells::fault::OpKind;
use zkcells::recipes::{Shard, ShardLock};
use zkcells::{ConnExt as _, MemoryConn, MemoryEnsemble};

use crate::support::random::{random, rounds};

const WAIT_TIME: Duration = Duration::from_millis(500);
/// Shorter than the session timeout.
const DOWNTIME: Duration = Duration::from_secs(20);

/// A worker in `run`, whose work ends at `stopped`.
struct Worker {
    conn: MemoryConn,
    task: JoinHandle<()>,
    history: Arc<Mutex<History>>,
}

#[derive(Default)]
struct History {
    /// The number of ranges in each generation that the worker has worked in.
    counts: Vec<usize>,
    /// The range of its latest work.
    shard: Option<Shard>,
    stopped_at: Option<Instant>,
    longest_pause: Duration,
}

impl Worker {
    fn start(ensemble: &MemoryEnsemble) -> Worker {
        let conn = ensemble.connect();
        let lock = ShardLock::new(conn.clone(), "/sys").with_wait_time(WAIT_TIME);
        let history = Arc::new(Mutex::new(History::default()));
        let shared = history.clone();
        let task = tokio::spawn(async move {
            let history = &shared;
            let run = lock.run::<(), _>(pending(), |shard| async move {
                history.lock().unwrap().start_work(&shard);
                shard.stopped().await;
                history.lock().unwrap().stopped_at = Some(Instant::now());
                Ok(ControlFlow::Continue(()))
            });
            run.await.unwrap();
        });
        Worker { conn, task, history }
    }

    /// Stops the worker without a release. Returns its session, which has not expired yet.
    async fn kill(self) -> i64 {
        let session = self.conn.session("/").await.unwrap().id();
        self.conn.lose_connection();
        self.task.abort();
        session
    }

    /// Its range, while that is valid.
    fn shard(&self) -> Option<Shard> {
        self.history.lock().unwrap().shard.clone().filter(|shard| shard.is_valid())
    }

    /// Asserts that the worker works now, has worked in generations of these sizes, and has only paused briefly.
    fn assert_history(&self, counts: &[usize]) {
        let history = self.history.lock().unwrap();
        assert_eq!(history.stopped_at, None, "the worker has paused");
        assert_eq!(history.counts, counts);
        assert!(history.longest_pause < 2 * WAIT_TIME, "{:?}", history.longest_pause);
    }
}

impl History {
    fn start_work(&mut self, shard: &Shard) {
        self.counts.push(shard.count());
        self.shard = Some(shard.clone());
        let pause = self.stopped_at.take().map(|since| since.elapsed());
        self.longest_pause = self.longest_pause.max(pause.unwrap_or_default());
    }
}

async fn four_workers(ensemble: &MemoryEnsemble) -> [Worker; 4] {
    let workers = std::array::from_fn(|_| Worker::start(ensemble));
    sleep(2 * WAIT_TIME).await;
    workers
}

#[tokio::test(start_paused = true)]
async fn a_restarted_worker_does_not_interrupt_the_others() {
    let ensemble = MemoryEnsemble::new();
    let [crashed, healthy @ ..] = four_workers(&ensemble).await;
    let session = crashed.kill().await;
    sleep(Duration::from_secs(1)).await;
    let restarted = Worker::start(&ensemble);
    sleep(DOWNTIME).await;
    healthy.iter().for_each(|worker| worker.assert_history(&[4]));
    ensemble.expire(session);
    sleep(2 * WAIT_TIME).await;
    healthy.iter().for_each(|worker| worker.assert_history(&[4, 4]));
    restarted.assert_history(&[4]);
}

/// The second worker is alive when the reshard becomes pending, and dead when the first session expires.
#[tokio::test(start_paused = true)]
async fn a_second_crash_does_not_interrupt_the_others_either() {
    let ensemble = MemoryEnsemble::new();
    let [first, second, healthy @ ..] = four_workers(&ensemble).await;
    let first = first.kill().await;
    let restarted = Worker::start(&ensemble);
    sleep(DOWNTIME / 4).await;
    let second = second.kill().await;
    for session in [first, second] {
        sleep(DOWNTIME / 4).await;
        healthy.iter().for_each(|worker| worker.assert_history(&[4]));
        ensemble.expire(session);
    }
    sleep(2 * WAIT_TIME).await;
    healthy.iter().for_each(|worker| worker.assert_history(&[4, 3]));
    restarted.assert_history(&[3]);
}

#[tokio::test(start_paused = true)]
async fn a_crashed_waiter_delays_no_generation() {
    let ensemble = MemoryEnsemble::new();
    let crashed = Worker::start(&ensemble);
    sleep(WAIT_TIME / 2).await;
    let session = crashed.kill().await;
    let healthy = Worker::start(&ensemble);
    sleep(2 * WAIT_TIME).await;
    healthy.assert_history(&[2]);
    ensemble.expire(session);
    sleep(2 * WAIT_TIME).await;
    healthy.assert_history(&[2, 1]);
}

/// The worker that keeps crashing must not always get the same range.
#[tokio::test(start_paused = true)]
async fn a_crash_loop_starves_no_position() {
    let ensemble = MemoryEnsemble::new();
    let healthy = four_workers(&ensemble).await;
    let mut crashing = Worker::start(&ensemble);
    let mut unworked = vec![0.0, 0.25, 0.5, 0.75, 0.999];
    for _ in 0..40 {
        sleep(2 * WAIT_TIME).await;
        let holder = crashing.kill().await;
        crashing = Worker::start(&ensemble);
        sleep(WAIT_TIME).await;
        ensemble.expire(holder);
        sleep(2 * WAIT_TIME).await;
        let shards = valid_ranges(&healthy);
        unworked.retain(|position| !shards.iter().any(|shard| shard.contains(*position)));
    }
    assert_eq!(unworked, [0.0; 0]);
}

/// The control: a worker that joins does cause a reshard.
#[tokio::test(start_paused = true)]
async fn without_a_crash_a_new_worker_gets_a_range_at_once() {
    let ensemble = MemoryEnsemble::new();
    let workers = four_workers(&ensemble).await;
    let new = Worker::start(&ensemble);
    sleep(2 * WAIT_TIME).await;
    workers.iter().for_each(|worker| worker.assert_history(&[4, 5]));
    new.assert_history(&[5]);
}

/// Returns the valid ranges, which must belong to one generation and differ.
fn valid_ranges(workers: &[Worker]) -> Vec<Shard> {
    let mut shards: Vec<Shard> = workers.iter().filter_map(Worker::shard).collect();
    shards.sort_by_key(Shard::index);
    for pair in shards.windows(2) {
        let [one, next] = pair else { unreachable!() };
        assert!(one.token() == next.token() && one.range().end <= next.range().start, "{pair:?}");
    }
    shards
}

/// Answers that were lost or have become void must not keep the workers from resharding.
#[tokio::test(start_paused = true)]
async fn after_random_faults_all_workers_share_one_generation() {
    let mut rng = random("crashes");
    for _ in 0..rounds(20, 500) {
        let ensemble = MemoryEnsemble::new();
        let mut workers: Vec<Worker> = (0..6).map(|_| Worker::start(&ensemble)).collect();
        let mut crashed = Vec::new();
        let mut token = None;
        for _ in 0..60 {
            let number = rng.usize(..workers.len());
            let conn = workers[number].conn.clone();
            let kind =
                rng.choice([OpKind::Set, OpKind::Multi, OpKind::Read, OpKind::Delete]).unwrap();
            conn.accept();
            match rng.u8(..12) {
                0 => {
                    let killed = std::mem::replace(&mut workers[number], Worker::start(&ensemble));
                    crashed.push(killed.kill().await);
                }
                1 | 2 => drop(crashed.pop().map(|session| ensemble.expire(session))),
                3 => conn.expire(),
                4 => conn.lose_connection(),
                5 => conn.swallow_reply(kind),
                6 => conn.drop_request(kind),
                7 => conn.delay(Duration::from_millis(rng.u64(..80))),
                8 => conn.late_event(Duration::from_millis(rng.u64(..800))),
                _ => {
                    let patience = Duration::from_millis(rng.u64(..200));
                    let lock = ShardLock::new(ensemble.connect(), "/sys");
                    tokio::spawn(lock.acquire().within(patience));
                }
            }
            for _ in 0..rng.usize(..30) {
                sleep(WAIT_TIME / 10).await;
                if let Some(shard) = valid_ranges(&workers).first() {
                    let older = token.replace(shard.token().clone());
                    assert!(older <= token, "{token:?} after {older:?}");
                }
            }
        }
        crashed.into_iter().for_each(|session| _ = ensemble.expire(session));
        workers.iter().for_each(|worker| worker.conn.accept());
        sleep(DOWNTIME).await;
        let shards = valid_ranges(&workers);
        assert!(shards.len() == 6 && shards[0].count() == 6, "{shards:?}");
        assert!(!shards[0].check().await.unwrap());
        workers.iter().for_each(|worker| worker.task.abort());
    }
}
