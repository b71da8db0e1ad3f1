//! A shard lock with one broken rule, to test that the checker detects it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fastrand::Rng;
use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::sleep;
use zkcells::{ConnExt as _, Error, Mode, Moment, Multi, Stat, Version, ZkConn};
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::recipes::shard_lock::{TIMEOUT, connect, connect_healthy, on_servers, soon};
use crate::support::random::random;
use crate::support::ranges::{Held, Ranges, Stored, Verdict};

/// The broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    Nothing,
    /// Its leaders do not wait until all workers of the older generation have left.
    StartsEarly,
    /// It uses the nodes of the group instead of the stored list.
    OwnListing,
    /// It holds its range until a server replies that it is lost.
    BelievesForever,
    /// Its leaders list a worker that does not exist.
    ListsAGhost,
}

/// A worker that polls instead of using watches.
struct Simple {
    flaw: Flaw,
    number: usize,
    conn: Arc<ZkConn>,
    base: String,
    ranges: Ranges,
    /// Members that got no range.
    failed: Arc<AtomicUsize>,
    /// Notified when the first worker holds a range.
    holds: Arc<Notify>,
}

/// The pause between two reads.
const POLL: Duration = Duration::from_millis(3);

fn number(name: &str) -> i32 {
    name.rsplit_once('-').unwrap().1.parse().unwrap()
}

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
    /// Reads all groups.
    async fn groups(&self) -> Result<(Stat, Vec<(String, Stat)>), Error> {
        let base = self.conn.children(&self.base).await?;
        let mut groups = Vec::new();
        for name in base.names {
            let path = format!("{}/{name}", self.base);
            if let Some(stat) = self.conn.exists(&path).await? {
                groups.push((path, stat));
            }
        }
        Ok((base.stat, groups))
    }

    /// Joins a group, and holds a range if it gets one.
    async fn turn(&self, rng: &mut Rng) -> Result<(), Error> {
        self.conn.sync(&self.base).await?;
        let (base, groups) = self.groups().await?;
        let awaiting = groups.into_iter().find(|(_, stat)| stat.data_length == 0);
        let at = Version::Exact(base.version);
        let (group, join) = match awaiting {
            Some((path, stat)) => {
                (path.clone(), Multi::new().check(path, Version::Exact(stat.version)))
            }
            None => {
                let made = (base.cversion + base.num_children) / 2;
                let path = format!("{}/group-{made:010}", self.base);
                let make = Multi::new().check(&self.base, at).create(&path, "", Mode::Persistent);
                (path, make)
            }
        };
        let stem = format!("{group}/node-");
        let joined = self.conn.multi(join.create(stem, "", Mode::EphemeralSequential)).await;
        let Ok(mut joined) = joined else { return Ok(()) };
        let Some(zkcells::MultiReply::Created { path: own, .. }) = joined.pop() else {
            panic!("the worker joined");
        };
        // No other worker must wait for this one later.
        let done = self.range(&group, own.as_str(), rng).await;
        if !matches!(done, Ok(true)) {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
        self.conn.delete(&own, Version::Any).await.ok();
        let left = self.conn.children(&group).await;
        if left.is_ok_and(|left| left.names.is_empty() && left.stat.data_length > 0) {
            self.conn.delete(&group, Version::Any).await.ok();
        }
        done.map(drop)
    }

    /// Waits for a range and holds it. Returns `false` if this group has none for the worker.
    async fn range(&self, group: &str, own: &str, rng: &mut Rng) -> Result<bool, Error> {
        let mine = number(own);
        let (stored, list) = loop {
            let listed = self.conn.children(group).await?;
            let mut members: Vec<i32> = listed.names.iter().map(|name| number(name)).collect();
            members.sort_unstable();
            if listed.stat.data_length > 0 {
                let Some(stored) = Stored::at(&self.conn, group).await else { return Ok(false) };
                let list = match self.flaw {
                    Flaw::OwnListing => members,
                    _ => stored.list.clone(),
                };
                break (stored, list);
            }
            if members.first() == Some(&mine) {
                self.lead(group, own, listed.stat, members).await?;
            }
            // Some workers read it later than others.
            sleep(Duration::from_millis(rng.u64(1..40))).await;
        };
        let Some(index) = list.iter().position(|other| *other == mine) else { return Ok(false) };
        let lease = self.conn.lease(own).await?;
        let of = list.len();
        let zxid = stored.zxid;
        let start = Moment::now();
        let from = index as f64 / of as f64;
        let to = (index + 1) as f64 / of as f64;
        let stored = Some((mine, stored));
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

    async fn lead(
        &self,
        group: &str,
        own: &str,
        seen: Stat,
        mut members: Vec<i32>,
    ) -> Result<(), Error> {
        if self.flaw == Flaw::ListsAGhost {
            members.push(i32::MAX);
        }
        let (base, groups) = self.groups().await?;
        for (other, stat) in groups {
            let older = other != group && stat.data_length > 0 && stat.num_children > 0;
            if older && self.flaw != Flaw::StartsEarly {
                return Ok(());
            }
        }
        // No other worker can join after the read, because the number of the next node is taken.
        let next = format!("{group}/node-{:010}", (seen.cversion + seen.num_children) / 2);
        let list: Vec<u8> = members.into_iter().flat_map(i32::to_le_bytes).collect();
        let steps = Multi::new()
            .check(own, Version::Any)
            .set(&self.base, "", Version::Exact(base.version))
            .create(&next, "", Mode::Persistent)
            .delete(&next, Version::Any)
            .set(group, list, Version::Exact(seen.version));
        self.conn.multi(steps).await.ok();
        Ok(())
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
    let mut workers = Vec::new();
    for number in 0..4 {
        let conn = match number {
            0 => connect(&proxy.addr()).await,
            _ => connect_healthy(&addrs).await,
        };
        let base = path.clone();
        let ranges = ranges.clone();
        let holds = holds.clone();
        let failed = failed.clone();
        let simple = Simple { flaw, number, conn, base, ranges, failed, holds };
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
