//! Workers of this crate and of the Node package that join, leave and crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{sleep, timeout};
use zkcells::recipes::ShardLock;
use zkcells::{Conn as _, Moment};

use crate::recipes::shard_lock::{connect_healthy, on_servers, soon};
use crate::support::original::Original;
use crate::support::random::random;
use crate::support::ranges::{Held, Ranges};
use crate::support::until;

/// The number of workers of each kind.
const EACH: usize = 3;
const WAIT: Duration = Duration::from_millis(20);
/// Longer than the sessions of crashed workers.
const LONG: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Churn {
    addrs: String,
    path: String,
    ranges: Ranges,
    stop: AtomicBool,
    crashes: AtomicUsize,
    /// Originals that came too late. Their process must exit, because it may acquire a range in the
    /// background.
    late: AtomicUsize,
}

impl Churn {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    async fn original(&self, worker: usize, mut rng: Rng) {
        while self.is_running() {
            let conn = connect_healthy(&self.addrs).await;
            let mut original = Original::new(conn.clone(), &self.path, WAIT);
            while self.is_running() {
                let acquired = timeout(LONG, original.acquire()).await;
                let Ok(shard) = acquired.expect("an original waits forever") else {
                    self.late.fetch_add(1, Ordering::Relaxed);
                    break;
                };
                let start = Moment::now();
                sleep(Duration::from_millis(rng.u64(..30))).await;
                let index = shard.index;
                let of = shard.of;
                let zxid = shard.zxid;
                let from = index as f64 / of as f64;
                let to = (index + 1) as f64 / of as f64;
                let end = Moment::now();
                let stored = None;
                self.ranges.held(Held { worker, zxid, index, of, from, to, start, end, stored });
                match rng.u8(..20) {
                    0 => {
                        self.crashes.fetch_add(1, Ordering::Relaxed);
                        break;
                    }
                    1..10 => shard.ack().await,
                    _ => shard.release().await,
                }
            }
            conn.close().await.unwrap();
        }
    }

    async fn ours(&self, worker: usize, mut rng: Rng) {
        'session: while self.is_running() {
            let conn = connect_healthy(&self.addrs).await;
            let lock = ShardLock::new(conn.clone(), &self.path).with_wait_time(WAIT);
            while self.is_running() {
                let acquired = timeout(LONG, lock.acquire()).await;
                let shard = acquired.expect("a worker waits forever").unwrap();
                let mut held = Held::of(worker, &shard, Moment::now());
                sleep(Duration::from_millis(rng.u64(..30))).await;
                let now = Moment::now();
                assert!(shard.is_valid(), "lost without a fault");
                held.end = now;
                self.ranges.held(held);
                match rng.u8(..20) {
                    0 => {
                        self.crashes.fetch_add(1, Ordering::Relaxed);
                        conn.close().await.unwrap();
                        continue 'session;
                    }
                    1 => drop(shard),
                    2..11 => drop(shard.ack().await),
                    _ => drop(shard.release().await),
                }
            }
            conn.close().await.unwrap();
        }
    }
}

mod real_time {
    use super::*;

    /// In this loop, workers of the Node package alone block each other within two seconds.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ranges_of_original_and_new_workers_never_overlap() {
        let mut rng = random("both kinds");
        let (addrs, path) = on_servers("sjc").await;
        let churn = Arc::new(Churn { addrs, path, ..Churn::default() });
        let workers: Vec<_> = (0..2 * EACH)
            .map(|number| {
                let churn = churn.clone();
                let rng = rng.fork();
                tokio::spawn(async move {
                    match number % 2 {
                        0 => churn.original(number, rng).await,
                        _ => churn.ours(number, rng).await,
                    }
                })
            })
            .collect();
        let length = match std::env::var("ZKCELLS_BOTH_KINDS_SECONDS") {
            Ok(seconds) => Duration::from_secs(seconds.parse().unwrap()),
            Err(_) => Duration::from_secs(5),
        };
        sleep(length).await;
        until("enough generations", || async {
            let verdict = churn.ranges.check();
            verdict.generations > 10 && verdict.most > EACH
        })
        .await;
        churn.stop.store(true, Ordering::Relaxed);
        for worker in workers {
            soon("the end of a worker", worker).await.unwrap();
        }
        let verdict = churn.ranges.check();
        let count = |count: &AtomicUsize| count.load(Ordering::Relaxed);
        println!(
            "both kinds: {verdict}; {} crashed, {} originals were late",
            count(&churn.crashes),
            count(&churn.late)
        );
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
        assert!(verdict.generations > 10 && verdict.most > EACH, "{verdict}");
        assert!(2 * verdict.whole > verdict.generations, "{verdict}");
    }
}
