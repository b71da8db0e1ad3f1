//! Records which worker held which range when, and checks that no two ranges overlap.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use zkcells::recipes::ShardGuard;
use zkcells::{Conn, ConnExt as _, Moment};

/// A range, with the times at which its guard was valid, on one clock.
#[derive(Clone, Debug)]
pub struct Held {
    #[allow(dead_code, reason = "for messages about violations")]
    pub worker: usize,
    /// The transaction that published its generation.
    pub zxid: i64,
    pub index: usize,
    pub of: usize,
    pub from: f64,
    pub to: f64,
    pub start: Moment,
    /// Just before the last check that found the guard valid.
    pub end: Moment,
    /// The worker's id, and the list on the servers, if it could be read.
    pub stored: Option<(String, Stored)>,
}

/// A generation as the servers have stored it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub zxid: i64,
    pub list: Vec<String>,
}

impl Stored {
    /// Reads the list in the record `dir`, if possible.
    pub async fn at(conn: &dyn Conn, dir: &str) -> Option<Stored> {
        let node = conn.get(dir).await.ok()?;
        let mut record: BTreeMap<String, Vec<String>> = serde_json::from_slice(&node.data).ok()?;
        Some(Stored { zxid: node.stat.mzxid, list: record.remove("workers")? })
    }
}

impl Held {
    /// Returns the range of a guard that is valid since `start`.
    pub fn of(worker: usize, shard: &ShardGuard, start: Moment) -> Held {
        Held {
            worker,
            zxid: shard.token().zxid(),
            index: shard.index(),
            of: shard.count(),
            from: shard.range().start,
            to: shard.range().end,
            start,
            end: start,
            stored: None,
        }
    }

    /// Adds the list on the servers.
    pub async fn with_stored(mut self, conn: &dyn Conn, shard: &ShardGuard) -> Held {
        let node = shard.path();
        let (_, id) = node.name().rsplit_once('-').unwrap();
        let stored = Stored::at(conn, node.parent().unwrap().as_str()).await;
        // After a loss, the record may belong to a later generation.
        let stored = stored.filter(|_| shard.is_valid());
        self.stored = stored.map(|stored| (id.to_owned(), stored));
        self
    }

    /// Whether the list on the servers gives the worker this range.
    fn is_as_stored(&self) -> bool {
        let Some((id, Stored { zxid, list })) = &self.stored else { return true };
        *zxid == self.zxid && list.len() == self.of && list.get(self.index) == Some(id)
    }
}

/// The ranges of one shard lock. Clones share them.
#[derive(Clone, Default)]
pub struct Ranges(Arc<Mutex<Vec<Held>>>);

/// The result of a check.
#[derive(Debug, Default)]
pub struct Verdict {
    pub grants: usize,
    pub generations: usize,
    /// Generations in which every range was held.
    pub whole: usize,
    /// Grants that were compared with the list on the servers.
    pub stored: usize,
    /// The most workers that held a range at the same time.
    pub most: usize,
    /// Two workers of one generation that disagree about it, or hold the same range.
    pub clashes: Vec<String>,
    /// Ranges that differ from the list on the servers, or two different lists of one generation.
    pub unlike: Vec<String>,
    /// Generations whose held ranges do not cover [0, 1).
    pub holes: Vec<String>,
    /// Ranges of these generations that no worker held.
    pub unheld: usize,
    /// Two workers of different generations that held ranges at the same time, or in the wrong order.
    pub overlaps: Vec<String>,
}

impl Ranges {
    pub fn held(&self, held: Held) {
        self.0.lock().unwrap().push(held);
    }

    pub fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    pub fn check(&self) -> Verdict {
        let all = self.0.lock().unwrap();
        let mut generations: BTreeMap<i64, Vec<&Held>> = BTreeMap::new();
        for held in all.iter() {
            generations.entry(held.zxid).or_default().push(held);
        }
        let mut verdict =
            Verdict { grants: all.len(), generations: generations.len(), ..Verdict::default() };
        // The range of an older generation that was held for longest.
        let mut longest: Option<&Held> = None;
        for group in generations.values() {
            for (n, one) in group.iter().enumerate() {
                let fits = one.from.to_bits() == (one.index as f64 / one.of as f64).to_bits()
                    && one.to.to_bits() == ((one.index + 1) as f64 / one.of as f64).to_bits();
                if !fits || one.index >= one.of {
                    verdict.clashes.push(format!("{one:?}"));
                }
                for other in &group[n + 1..] {
                    if one.of != other.of || one.index == other.index {
                        verdict.clashes.push(format!("{one:?} and {other:?}"));
                    }
                }
                if let Some(before) = longest
                    && before.end >= one.start
                {
                    verdict.overlaps.push(format!("{before:?} and {one:?}"));
                }
            }
            let mut lists = group.iter().filter_map(|held| held.stored.as_ref());
            let list = lists.next().map(|(_, stored)| stored);
            verdict.stored += group.iter().filter(|held| held.stored.is_some()).count();
            for one in group {
                let agrees = one.stored.as_ref().is_none_or(|(_, stored)| Some(stored) == list);
                if !agrees || !one.is_as_stored() {
                    verdict.unlike.push(format!("{one:?}, and {list:?}"));
                }
            }
            match covers(group) {
                true => verdict.whole += 1,
                false => {
                    let of = group[0].of;
                    let unheld: Vec<usize> =
                        (0..of).filter(|n| group.iter().all(|held| held.index != *n)).collect();
                    verdict.unheld += unheld.len();
                    verdict.holes.push(format!("{unheld:?} of {group:?}"));
                }
            }
            verdict.most = verdict.most.max(group.len());
            let last = group.iter().copied().max_by_key(|held| held.end);
            if longest.is_none_or(|longest| last.is_some_and(|last| last.end > longest.end)) {
                longest = last;
            }
        }
        verdict
    }
}

/// Whether these ranges cover [0, 1), each starting exactly where the previous one ends.
///
/// They do not if a listed worker never held its range.
fn covers(group: &[&Held]) -> bool {
    let mut ranges: Vec<(u64, u64)> =
        group.iter().map(|held| (held.from.to_bits(), held.to.to_bits())).collect();
    // The bits of floating-point numbers in [0, 1] have the order of the numbers.
    ranges.sort_unstable();
    let edges = ranges.windows(2).all(|two| two[0].1 == two[1].0);
    let first = ranges.first().is_some_and(|range| range.0 == 0.0_f64.to_bits());
    edges && first && ranges.last().is_some_and(|range| range.1 == 1.0_f64.to_bits())
}

impl Verdict {
    /// The number of violations. Holes are none: a listed worker may have given up.
    pub fn violations(&self) -> usize {
        self.clashes.len() + self.unlike.len() + self.overlaps.len()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} grants in {} generations, {} of them whole, {} at most at once, {} held against the \
             servers' lists, {} clashes, {} unlike those, {} holes with {} ranges, {} overlaps",
            self.grants,
            self.generations,
            self.whole,
            self.most,
            self.stored,
            self.clashes.len(),
            self.unlike.len(),
            self.holes.len(),
            self.unheld,
            self.overlaps.len()
        )
    }
}
