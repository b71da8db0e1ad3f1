//! Ranges never overlap: workers that hold briefly or for long, under faults of the network and of servers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use zkcells::fault::OpKind;
use zkcells::recipes::ShardLock;
use zkcells::{ConnExt as _, Mode, Moment, ZkConn};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::recipes::shard_lock::{TIMEOUT, connect, connect_healthy, on_servers, soon};
use crate::support::random::{random, rounds};
use crate::support::ranges::{Held, Ranges, Verdict};
use crate::support::shared::{FAULTS, ensemble, fault_of_server};
use crate::support::until;

/// The workers of one shard lock, each with a connection of its own.
struct Crew {
    path: String,
    ranges: Ranges,
    stop: Arc<AtomicBool>,
    lost: Arc<AtomicUsize>,
    /// Calls of `acquire` that got no range, and ranges that were lost at once.
    failed: Arc<AtomicUsize>,
    /// The worker that holds its range for long now.
    long_holder: Arc<Mutex<Option<usize>>>,
    workers: Vec<JoinHandle<()>>,
    conns: Vec<Arc<ZkConn>>,
}

impl Crew {
    fn start(path: &str, conns: Vec<Arc<ZkConn>>, rng: &mut Rng) -> Crew {
        let mut crew = Crew {
            path: path.to_owned(),
            ranges: Ranges::default(),
            stop: Arc::default(),
            lost: Arc::default(),
            failed: Arc::default(),
            long_holder: Arc::default(),
            workers: Vec::new(),
            conns: conns.clone(),
        };
        for (number, conn) in conns.into_iter().enumerate() {
            let lock = ShardLock::new(conn.clone(), path).with_wait_time(Duration::from_millis(20));
            let worker = Worker {
                number,
                conn,
                lock,
                ranges: crew.ranges.clone(),
                lost: crew.lost.clone(),
                failed: crew.failed.clone(),
                long_holder: crew.long_holder.clone(),
            };
            let stop = crew.stop.clone();
            let rng = rng.fork();
            crew.workers.push(tokio::spawn(worker.work(stop, rng)));
        }
        crew
    }

    /// Waits until a worker holds its range for long.
    async fn long_holder(&self) -> usize {
        let long_holder = async {
            loop {
                let long_holder = *self.long_holder.lock().unwrap();
                match long_holder {
                    Some(long_holder) => break long_holder,
                    None => sleep(Duration::from_millis(2)).await,
                }
            }
        };
        soon("a long holder", long_holder).await
    }

    /// Stops all workers, and checks their ranges. All nodes must be deleted soon.
    async fn end(self, addrs: &str, what: &str) -> (Verdict, usize) {
        let is_enough = || async {
            let verdict = self.ranges.check();
            verdict.generations > 3 && verdict.most > 1
        };
        until("enough generations", is_enough).await;
        self.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            soon("the end of a worker", worker).await.unwrap();
        }
        let verdict = self.ranges.check();
        let lost = self.lost.load(Ordering::Relaxed);
        let failed = self.failed.load(Ordering::Relaxed);
        println!("{what}: {verdict}; {lost} lost, {failed} got no range");
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
        // Each listed node without a range is of a worker that gave up, got an error, or continued in a new session.
        let mut ended = 0;
        for conn in &self.conns {
            ended += conn.session("/").await.unwrap().generation() as usize - 1;
        }
        assert!(verdict.unheld <= failed + ended, "{ended} sessions ended: {:#?}", verdict.holes);
        assert!(verdict.stored > verdict.grants / 4, "{verdict}");
        let conn = connect_healthy(addrs).await;
        until("the end of all nodes", || async {
            ShardLock::new(conn.clone(), &self.path).contenders().await.unwrap().is_empty()
        })
        .await;
        (verdict, lost)
    }
}

struct Worker {
    number: usize,
    conn: Arc<ZkConn>,
    lock: ShardLock,
    ranges: Ranges,
    lost: Arc<AtomicUsize>,
    failed: Arc<AtomicUsize>,
    long_holder: Arc<Mutex<Option<usize>>>,
}

impl Worker {
    async fn work(self, stop: Arc<AtomicBool>, mut rng: Rng) {
        while !stop.load(Ordering::Relaxed) {
            let patience = Duration::from_millis(if rng.u8(..6) == 0 { 50 } else { 8000 });
            let Ok(Ok(shard)) = timeout(patience, self.lock.acquire()).await else {
                self.failed.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(10)).await;
                continue;
            };
            let mut held = Held::of(self.number, &shard, Moment::now());
            let stored = held.clone().with_stored(&self.conn, &shard);
            if let Ok(stored) = timeout(Duration::from_millis(500), stored).await {
                held = stored;
            }
            let long = rng.u8(..16) == 0;
            // Most of the other workers keep their ranges until all holders have agreed to reshard.
            let awaits_request = !long && rng.u8(..3) > 0;
            let until = if long || awaits_request { rng.u64(1600..2500) } else { rng.u64(..40) };
            let until = Moment::after(Duration::from_millis(until));
            if long {
                *self.long_holder.lock().unwrap() = Some(self.number);
            }
            let mut was_valid = false;
            loop {
                // The clock is read first, so the guard was valid at this time.
                let now = Moment::now();
                if !shard.is_valid() {
                    self.lost.fetch_add(1, Ordering::Relaxed);
                    break;
                }
                held.end = now;
                was_valid = true;
                if until.is_past() || (awaits_request && shard.requested().now_or_never().is_some())
                {
                    break;
                }
                sleep(Duration::from_millis(2)).await;
            }
            self.long_holder.lock().unwrap().take_if(|long_holder| *long_holder == self.number);
            match was_valid {
                true => self.ranges.held(held),
                false => drop(self.failed.fetch_add(1, Ordering::Relaxed)),
            }
            match rng.u8(..3) {
                0 => drop(shard),
                1 => drop(timeout(TIMEOUT, shard.ack()).await),
                _ => drop(timeout(TIMEOUT, shard.release()).await),
            }
        }
    }
}

/// Injects faults for twelve seconds, and until the faults that the test requires have happened.
async fn trouble(crew: &Crew, proxies: &[FaultProxy], rng: &mut Rng) {
    let until = Instant::now() + Duration::from_secs(12);
    let kinds = [OpKind::Set, OpKind::Delete, OpKind::Multi, OpKind::Check, OpKind::Read];
    // The first fault meets a long holder, so at least one range is lost.
    let holder = &proxies[crew.long_holder().await];
    holder.black_hole(Direction::Both);
    sleep(TIMEOUT * 3 / 4).await;
    holder.cut();
    holder.heal();
    let mut turn = 0_u8;
    let mut heals = Vec::new();
    let is_enough = || {
        let counts: Vec<_> = proxies.iter().map(FaultProxy::fault_counts).collect();
        crew.lost.load(Ordering::Relaxed) > 0
            && counts.iter().any(|counts| counts.swallowed > 0)
            && counts.iter().any(|counts| counts.held > 0 && counts.cut > 0)
    };
    let limit = until + Duration::from_secs(60);
    while Instant::now() < until || (Instant::now() < limit && !is_enough()) {
        let proxy = &proxies[rng.usize(..proxies.len())];
        let kind = kinds[rng.usize(..kinds.len())].below(&*crew.path);
        let fault = if turn < 3 { turn } else { rng.u8(..16) };
        turn = turn.saturating_add(1);
        match fault {
            0 | 3 => proxy.cut(),
            1 | 4 | 5 => proxy.swallow_reply(OpKind::Multi.below(&*crew.path)),
            2 | 6 | 7 => proxy.drop_request(OpKind::Multi.below(&*crew.path)),
            8 => proxy.fake_expiry(),
            9 | 10 => proxy.swallow_reply(kind),
            11 => proxy.late_event(Duration::from_millis(rng.u64(50..500))),
            12 | 13 => proxy.drop_request(kind),
            // Long holders lose their ranges now and then.
            _ => {
                let victim = *crew.long_holder.lock().unwrap();
                let victim = victim.unwrap_or_else(|| rng.usize(..proxies.len()));
                proxies[victim].black_hole(Direction::Both);
                let length = Duration::from_millis(rng.u64(1200..2500));
                heals.push((Instant::now() + length, victim));
            }
        }
        heals.retain(|(when, victim)| {
            let over = *when <= Instant::now();
            if over {
                // This discards the bytes in the black hole. They would be delivered late.
                proxies[*victim].cut();
                proxies[*victim].heal();
            }
            !over
        });
        sleep(Duration::from_millis(rng.u64(20..200))).await;
    }
    for proxy in proxies {
        proxy.heal();
        proxy.accept();
    }
}

mod real_time {
    use super::*;

    /// Replies and connections are lost, and sessions end, for workers that join, wait and hold.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ranges_never_overlap_under_random_faults() {
        let mut rng = random("faults");
        for _ in 0..rounds(1, 20) {
            let (addrs, path) = on_servers("global").await;
            let servers: Vec<&str> = addrs.split(',').collect();
            let mut proxies = Vec::new();
            let mut conns = Vec::new();
            for number in 0..5 {
                let proxy = FaultProxy::start(servers[number % servers.len()]).await.unwrap();
                conns.push(connect(&proxy.addr()).await);
                proxies.push(proxy);
            }
            let crew = Crew::start(&path, conns, &mut rng);
            trouble(&crew, &proxies, &mut rng).await;
            let (_, lost) = crew.end(&addrs, "faults").await;
            assert!(lost > 0, "none was lost");
            let counts: Vec<_> = proxies.iter().map(FaultProxy::fault_counts).collect();
            assert!(counts.iter().any(|counts| counts.swallowed > 0), "{counts:?}");
            assert!(counts.iter().any(|counts| counts.held > 0 && counts.cut > 0), "{counts:?}");
        }
    }

    /// The leader is killed and restarted, a follower is isolated, and a server is stopped, each while a worker
    /// holds its range for long.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ranges_never_overlap_during_server_faults() {
        let mut rng = random("servers");
        let ensemble = ensemble().await;
        for _ in 0..rounds(1, 20) {
            ensemble.mend().await;
            let mut conns = Vec::new();
            for number in 0..6 {
                // Each starts with another server, and half of them know only that one.
                let own = ensemble.addr(number % 3 + 1);
                let all = ensemble.addrs();
                conns.push(connect(if number < 3 { own } else { &all }).await);
            }
            let root = format!("/{}", fresh_root());
            conns[0].create(&root, "", Mode::Persistent).await.unwrap();
            let crew = Crew::start(&format!("{root}/sys"), conns, &mut rng);
            let mut faults: Vec<_> = (0..FAULTS).collect();
            rng.shuffle(&mut faults);
            for fault in faults {
                crew.long_holder().await;
                let before = crew.ranges.count();
                fault_of_server(&ensemble, fault, &mut rng).await;
                until("more grants", || async { crew.ranges.count() >= before + 10 }).await;
            }
            crew.end(&ensemble.addrs(), "servers").await;
        }
    }
}
