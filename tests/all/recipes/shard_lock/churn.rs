//! Workers that join and leave in different ways.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep, timeout};
use zkcells::recipes::ShardLock;
use zkcells::{Conn as _, Moment};
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::recipes::shard_lock::{
    GRACE, TICKS, TIMEOUT, connect, connect_healthy, on_servers, soon,
};
use crate::support::random::random;
use crate::support::ranges::{Held, Ranges};
use crate::support::until;

/// The pause between two reads of the number of grants.
const POLL: Duration = Duration::from_millis(5);

/// How a worker leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leaves {
    Releases,
    Acknowledges,
    Drops,
    /// Its session is closed.
    Crashes,
    /// It is disconnected.
    Disconnects,
}

struct Churn {
    addrs: String,
    path: String,
    wait: Duration,
    ranges: Ranges,
    grants: AtomicUsize,
    stop: AtomicBool,
    crashes: AtomicUsize,
    silent: AtomicUsize,
}

impl Churn {
    async fn worker(&self, number: usize, mut rng: Rng) {
        let mut last = Instant::now();
        'session: while !self.stop.load(Ordering::Relaxed) {
            let proxy = FaultProxy::start(&self.addrs).await.unwrap();
            let conn = connect(&proxy.addr()).await;
            let lock = ShardLock::new(conn.clone(), &self.path).with_wait_time(self.wait);
            while !self.stop.load(Ordering::Relaxed) {
                let shard = match timeout(Duration::from_secs(60), lock.acquire()).await {
                    Ok(Ok(shard)) => shard,
                    Ok(Err(err)) => panic!("worker {number}: {err}"),
                    Err(_) => panic!("worker {number} waited for a minute"),
                };
                let mut held = Held::of(number, &shard, Moment::now());
                last = Instant::now();
                self.grants.fetch_add(1, Ordering::Relaxed);
                held = held.with_stored(&conn, &shard).await;
                sleep(Duration::from_millis(rng.u64(..30))).await;
                let seen = shard.shard().clone();
                // The worker uses its range for as long as the guard is valid.
                let holds = async {
                    loop {
                        // The clock is read first, so the guard was valid at this time.
                        let now = Moment::now();
                        if !seen.is_valid() {
                            break;
                        }
                        held.end = now;
                        sleep(Duration::from_millis(2)).await;
                    }
                    self.ranges.held(held);
                };
                let leaves = match rng.u8(..100) {
                    0..2 => Leaves::Disconnects,
                    2..6 => Leaves::Crashes,
                    6..20 => Leaves::Drops,
                    20..60 => Leaves::Acknowledges,
                    _ => Leaves::Releases,
                };
                match leaves {
                    Leaves::Releases => drop(tokio::join!(holds, shard.release())),
                    Leaves::Acknowledges => drop(tokio::join!(holds, shard.ack())),
                    Leaves::Drops => {
                        drop(shard);
                        holds.await;
                    }
                    Leaves::Crashes => {
                        self.crashes.fetch_add(1, Ordering::Relaxed);
                        let (_, closed) = tokio::join!(holds, conn.close());
                        closed.unwrap();
                        continue 'session;
                    }
                    Leaves::Disconnects => {
                        self.silent.fetch_add(1, Ordering::Relaxed);
                        proxy.black_hole(Direction::Both);
                        soon("its loss", holds).await;
                        drop(shard);
                        // The next worker is another process. The session of this one stays disconnected
                        // until it ends.
                        tokio::spawn(async move {
                            sleep(2 * TIMEOUT).await;
                            drop(proxy);
                        });
                        continue 'session;
                    }
                }
            }
            conn.close().await.unwrap();
        }
        assert!(last.elapsed() < Duration::from_secs(60));
    }

    /// The longest time without a grant, and the longest time for which this machine ran no task here.
    async fn longest_stall(&self) -> (Duration, Duration) {
        let mut count = 0;
        let mut since = Instant::now();
        let mut longest = Duration::ZERO;
        let mut looked = Instant::now();
        let mut asleep = Duration::ZERO;
        while !self.stop.load(Ordering::Relaxed) {
            sleep(POLL).await;
            asleep = asleep.max(looked.elapsed().saturating_sub(POLL));
            looked = Instant::now();
            let now = self.grants.load(Ordering::Relaxed);
            if now != count {
                longest = longest.max(since.elapsed());
                count = now;
                since = Instant::now();
            }
        }
        (longest.max(since.elapsed()), asleep)
    }
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ten_workers_join_and_leave_without_a_stall() {
        let mut rng = random("churn");
        let (addrs, path) = on_servers("global").await;
        let churn = Arc::new(Churn {
            addrs: addrs.split(',').next().unwrap().to_owned(),
            path,
            wait: Duration::from_millis(20),
            ranges: Ranges::default(),
            grants: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
            crashes: AtomicUsize::new(0),
            silent: AtomicUsize::new(0),
        });
        let workers: Vec<_> = (0..10)
            .map(|number| {
                let churn = churn.clone();
                let rng = rng.fork();
                tokio::spawn(async move { churn.worker(number, rng).await })
            })
            .collect();
        let watcher = churn.clone();
        let watcher = tokio::spawn(async move { watcher.longest_stall().await });
        if let Ok(seconds) = std::env::var("ZKCELLS_CHURN_SECONDS") {
            sleep(Duration::from_secs(seconds.parse().unwrap())).await;
        }
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        while count(&churn.grants) < 300 || count(&churn.crashes) == 0 || count(&churn.silent) == 0
        {
            sleep(POLL).await;
        }
        churn.stop.store(true, Ordering::Relaxed);
        let (stall, asleep) = watcher.await.unwrap();
        for worker in workers {
            soon("the end of a worker", worker).await.unwrap();
        }
        let verdict = churn.ranges.check();
        let crashes = churn.crashes.load(Ordering::Relaxed);
        let silent = churn.silent.load(Ordering::Relaxed);
        println!(
            "churn: {verdict}; {crashes} crashed, {silent} were disconnected; longest stall {stall:?}, the machine \
             ran no task for {asleep:?}"
        );
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
        // Here, each listed worker holds its range.
        assert!(verdict.holes.is_empty(), "{:#?}", verdict.holes);
        assert!(verdict.stored > verdict.grants / 2, "{verdict}");
        assert!(verdict.generations > 20 && crashes > 0 && silent > 0, "{verdict}");
        // The workers of one generation that were disconnected expire together. Then comes the next grant.
        assert!(stall <= TIMEOUT + TICKS + churn.wait + GRACE + asleep, "{stall:?}, {asleep:?}");
        let conn = connect_healthy(&addrs).await;
        until("the end of all nodes", || async {
            !ShardLock::new(conn.clone(), &churn.path)
                .contenders()
                .await
                .unwrap()
                .iter()
                .any(|one| one.holds())
        })
        .await;
    }
}
