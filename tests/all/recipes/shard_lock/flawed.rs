//! A shard lock with one broken rule, to test that the checker detects it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fastrand::Rng;
use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::sleep;
use zkcells::{ConnExt as _, Error, Mode, Moment, Multi, Version, ZkConn};
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::recipes::shard_lock::{TIMEOUT, connect, connect_healthy, dir, on_servers, soon};
use crate::support::random::random;
use crate::support::ranges::{Held, Ranges, Stored, Verdict};

/// The broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    Nothing,
    /// It publishes before all workers of the older generation have left.
    StartsEarly,
    /// It uses the nodes that it finds instead of the stored list.
    OwnListing,
    /// It holds its range until a server replies that it is lost.
    BelievesForever,
    /// It lists a worker that does not exist.
    ListsAGhost,
}

/// A worker that polls instead of using watches.
struct Simple {
    flaw: Flaw,
    number: usize,
    conn: Arc<ZkConn>,
    /// The record.
    dir: String,
    ranges: Ranges,
    /// Workers that got no range.
    failed: Arc<AtomicUsize>,
    /// Notified when the first worker holds a range.
    holds: Arc<Notify>,
}

/// The pause between two reads.
const POLL: Duration = Duration::from_millis(3);

impl Flaw {
    /// Whether its violations are in the verdict. On a busy machine they take longer.
    fn is_detected(self, verdict: &Verdict) -> bool {
        match self {
            Flaw::StartsEarly | Flaw::BelievesForever => !verdict.overlaps.is_empty(),
            Flaw::OwnListing => !verdict.unlike.is_empty() && !verdict.clashes.is_empty(),
            Flaw::Nothing | Flaw::ListsAGhost => true,
        }
    }
}

impl Simple {
    /// Joins, and holds a range if it gets one.
    async fn turn(&self, rng: &mut Rng) -> Result<(), Error> {
        let id = format!("{:032x}", rng.u128(..));
        let own = format!("{}/{id}", self.dir);
        let done = match self.conn.create(&own, "", Mode::Ephemeral).await {
            Ok(_) => self.range(id, &own, rng).await,
            Err(err) => Err(err),
        };
        if !matches!(done, Ok(true)) {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
        // No other worker must wait for this one later.
        self.conn.delete(&own, Version::Any).await.ok();
        done.map(drop)
    }

    /// Waits for a range and holds it. Returns `false` if the worker's node is gone.
    async fn range(&self, id: String, own: &str, rng: &mut Rng) -> Result<bool, Error> {
        let (stored, present) = loop {
            // Some workers read the record later than others.
            sleep(Duration::from_millis(rng.u64(1..40))).await;
            let version = self.conn.get(&self.dir).await?.stat.version;
            let stored = Stored::at(&self.conn, &self.dir).await;
            let present = self.conn.children(&self.dir).await?.names;
            let is_held = match stored {
                _ if !present.contains(&id) => return Ok(false),
                Some(stored) if stored.list.contains(&id) => break (stored, present),
                Some(stored) => stored.list.iter().any(|listed| present.contains(listed)),
                None => version > 0,
            };
            if !is_held || self.flaw == Flaw::StartsEarly {
                self.publish(own, present, version).await;
            }
        };
        let list = if self.flaw == Flaw::OwnListing { present } else { stored.list.clone() };
        let Some(index) = list.iter().position(|other| *other == id) else { return Ok(false) };
        let lease = self.conn.lease(own).await?;
        let of = list.len();
        let zxid = stored.zxid;
        let start = Moment::now();
        let from = index as f64 / of as f64;
        let to = (index + 1) as f64 / of as f64;
        let stored = Some((id, stored));
        let worker = self.number;
        let mut held = Held { worker, zxid, index, of, from, to, start, end: start, stored };
        let mut long = Duration::from_millis(rng.u64(..30));
        if self.number == 0 {
            // Long enough for a fault.
            self.holds.notify_waiters();
            long = Duration::from_millis(100);
        }
        let until = Moment::after(long);
        loop {
            let now = Moment::now();
            if !lease.is_valid() {
                break;
            }
            held.end = now;
            if until.is_past() {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
        if self.flaw == Flaw::BelievesForever {
            // Until a server replies.
            self.conn.exists(own).await.ok();
            held.end = Moment::now();
        }
        self.ranges.held(held);
        Ok(true)
    }

    async fn publish(&self, own: &str, mut workers: Vec<String>, version: i32) {
        if self.flaw == Flaw::ListsAGhost {
            workers.push("ghost".into());
        }
        let record = serde_json::json!({ "workers": workers }).to_string();
        let steps =
            Multi::new().check(own, Version::Any).set(&self.dir, record, Version::Exact(version));
        self.conn.multi(steps).await.ok();
    }
}

/// The result of four such workers.
async fn check_flaw(flaw: Flaw, mut rng: Rng) -> (Verdict, usize) {
    let (addrs, path) = on_servers("nyc").await;
    let proxy = FaultProxy::start(&addrs).await.unwrap();
    let ranges = Ranges::default();
    let stop = Arc::new(AtomicBool::new(false));
    let holds = Arc::new(Notify::new());
    let failed = Arc::new(AtomicUsize::new(0));
    let witness = connect_healthy(&addrs).await;
    witness.create(&path, "", Mode::Persistent).await.unwrap();
    witness.create(dir(&path), "", Mode::Persistent).await.unwrap();
    let mut workers = Vec::new();
    for number in 0..4 {
        let conn = match number {
            0 => connect(&proxy.addr()).await,
            _ => connect_healthy(&addrs).await,
        };
        let dir = dir(&path);
        let ranges = ranges.clone();
        let holds = holds.clone();
        let failed = failed.clone();
        let simple = Simple { flaw, number, conn, dir, ranges, failed, holds };
        let stop = stop.clone();
        let mut rng = rng.fork();
        workers.push(tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                simple.turn(&mut rng).await.ok();
            }
        }));
    }
    let counted = async |more: usize| {
        let enough = ranges.count() + more;
        while ranges.count() < enough {
            sleep(POLL).await;
        }
    };
    soon("some ranges", counted(40)).await;
    // The first worker is disconnected while it holds a range, for longer than its session timeout.
    for _ in 0..2 {
        soon("a range of it", holds.notified()).await;
        proxy.black_hole(Direction::Both);
        soon("ranges after its session", counted(20)).await;
        sleep(TIMEOUT / 2).await;
        proxy.cut();
        proxy.heal();
        soon("more ranges", counted(20)).await;
    }
    let detected = async {
        while !flaw.is_detected(&ranges.check()) {
            counted(20).await;
        }
    };
    soon(&format!("a violation by {flaw:?}"), detected).await;
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        soon("the end of a worker", worker).await.unwrap();
    }
    let verdict = ranges.check();
    let failed = failed.load(Ordering::Relaxed);
    println!("{flaw:?}: {verdict}; {failed} got no range");
    (verdict, failed)
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_broken_rule_is_detected() {
        let mut rng = random("controls");
        let flaws = [
            Flaw::Nothing,
            Flaw::StartsEarly,
            Flaw::OwnListing,
            Flaw::BelievesForever,
            Flaw::ListsAGhost,
        ];
        let verdicts = join_all(flaws.map(|flaw| check_flaw(flaw, rng.fork()))).await;
        let [(correct, failed), .., (ghost, ghosts)] = &verdicts[..] else {
            panic!("one verdict each")
        };
        assert_eq!(correct.violations(), 0, "{correct:#?}");
        assert!(correct.unheld <= *failed, "{failed} got no range: {:#?}", correct.holes);
        assert!(
            correct.whole > 5 && correct.most > 1 && correct.stored == correct.grants,
            "{correct}"
        );
        assert!(!ghost.holes.is_empty() && ghost.unheld > *ghosts, "{ghost}");
    }
}
