//! Raises the sequence counters of a replica that are too far behind for a round.
//!
//! Only a create raises a counter, so each *step* creates and deletes a child. A round takes a few steps itself. It
//! stores the other counters in the node `applied`, where a promotion finds them, and the `Raiser` works on them beside
//! the rounds. Only a round that has compared a counter again takes it off the list.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::super::nodes::{LowCounter, LowCounters};
use super::apply::{Batches, Copier, is_refusal};
use super::collect::Inbox;
use super::undo::covering;
use crate::conn::ConnExt as _;
use crate::conn::scoped::ScopedConn;
use crate::model::{Moment, Multi, Result, ZkPath, if_exists};
use crate::tree::batch::counter_step;

/// The most that a round raises one counter. A very high counter must not delay other writes.
pub(super) const MAX_STEPS_IN_ROUND: u32 = 500;
/// How far the `Raiser` takes one counter before it reports its progress.
const STEPS_PER_REPORT: u32 = 20_000;
/// How many batches of steps are in flight. The batch of a round waits behind them.
const BATCHES_IN_FLIGHT: usize = 4;
/// The most bytes of listed counters in the node `applied`. Each batch contains them.
const MAX_LISTED_BYTES: usize = 400;
/// The size of a listed counter without its path.
const BYTES_PER_COUNTER: usize = 48;

/// The counters that are too low on the replica, as the rounds know them.
pub(super) struct Counters {
    low: BTreeMap<ZkPath, LowCounter>,
    /// Subtrees with low counters that an earlier replicator had no room to list.
    unlisted: Vec<ZkPath>,
    /// The counters of the last complete round, for the `Raiser`.
    published: watch::Sender<Vec<LowCounter>>,
    report: Arc<Mutex<RaiserReport>>,
}

/// What the `Raiser` reports to the rounds.
#[derive(Default)]
struct RaiserReport {
    steps_per_second: u32,
    /// The steps since that rate was measured, and their time.
    recent: (u32, Duration),
    /// Directories in which the replica rejects steps.
    refused: Vec<ZkPath>,
}

impl RaiserReport {
    fn add(&mut self, steps: u32, time: Duration) {
        let steps = self.recent.0 + steps;
        let time = self.recent.1 + time;
        self.recent = (steps, time);
        if steps >= STEPS_PER_REPORT {
            self.steps_per_second = (f64::from(steps) / time.as_secs_f64()) as u32;
            self.recent = Default::default();
        }
    }
}

impl Counters {
    pub(super) fn of(stored: &LowCounters) -> Self {
        Counters {
            low: stored.listed.iter().map(|it| (it.path.clone(), it.clone())).collect(),
            unlisted: stored.unlisted.clone(),
            published: watch::Sender::default(),
            report: Arc::default(),
        }
    }

    pub(super) fn is_low(&self, path: &ZkPath) -> bool {
        self.low.contains_key(path)
    }

    pub(super) fn note(&mut self, counter: LowCounter) {
        self.low.insert(counter.path.clone(), counter);
    }

    /// Forgets the counters of `paths`, which the caller compares again.
    pub(super) fn forget(&mut self, paths: &[ZkPath]) {
        for path in paths {
            self.low.remove(path);
        }
    }

    /// Forgets all listed counters, and returns their paths for the caller to compare again.
    pub(super) fn take_all(&mut self) -> Vec<ZkPath> {
        std::mem::take(&mut self.low).into_keys().collect()
    }

    pub(super) fn take_unlisted(&mut self) -> Vec<ZkPath> {
        std::mem::take(&mut self.unlisted)
    }

    /// Forgets and returns the directories whose counters cannot be raised.
    pub(super) fn take_refused(&mut self) -> Vec<ZkPath> {
        let refused = std::mem::take(&mut self.report.lock().refused);
        self.forget(&refused);
        refused
    }

    /// Passes the counters to the `Raiser`. The replica must have their directories by now.
    pub(super) fn publish(&self) {
        if !self.low.is_empty() || !self.published.borrow().is_empty() {
            self.published.send_replace(self.low.values().cloned().collect());
        }
    }

    /// Returns what the node `applied` has room for. The counters that need the most steps come first.
    pub(super) fn summary(&self) -> LowCounters {
        let mut listed: Vec<_> = self.low.values().cloned().collect();
        listed.sort_by_key(|counter| std::cmp::Reverse(counter.steps));
        let steps = listed.iter().map(|counter| u64::from(counter.steps)).sum();
        let mut bytes = 0;
        let fitting = listed.iter().take_while(|counter| {
            bytes += counter.path.as_str().len() + BYTES_PER_COUNTER;
            bytes <= MAX_LISTED_BYTES
        });
        let rest = listed.split_off(fitting.count()).into_iter().map(|counter| counter.path);
        let unlisted = covering(rest.chain(self.unlisted.iter().cloned()).collect());
        let steps_per_second = if steps > 0 { self.report.lock().steps_per_second } else { 0 };
        LowCounters { listed, unlisted, steps, steps_per_second }
    }
}

/// The background work that raises the counters of one replica.
pub(crate) struct Raiser {
    conn: ScopedConn,
    /// The start of each batch. It fails if the replica was sealed since.
    guard: Multi,
    counters: watch::Receiver<Vec<LowCounter>>,
    report: Arc<Mutex<RaiserReport>>,
}

impl Raiser {
    /// Raises the counters that rounds publish, until an error. A mark in `inbox` makes a round see the progress.
    pub(crate) async fn run(mut self, inbox: &Inbox) -> Result<Infallible> {
        loop {
            let counters = self.counters.borrow_and_update().clone();
            let mut is_done = true;
            for counter in counters {
                match self.raise(&counter, STEPS_PER_REPORT).await {
                    Ok(left) => is_done &= left == 0,
                    Err(err) if is_refusal(&err) => {
                        self.report.lock().refused.push(counter.path);
                        inbox.wake();
                        continue;
                    }
                    Err(err) => return Err(err),
                }
                inbox.mark(counter.path);
                // An ensemble in memory replies at once, so nothing else would let the rounds run.
                sleep(Duration::from_millis(1)).await;
            }
            if is_done && self.counters.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Takes up to `max_steps` steps towards `counter.next`, and returns how many are left.
    async fn raise(&self, counter: &LowCounter, max_steps: u32) -> Result<u32> {
        let start = Moment::now();
        // `counter.steps` may be outdated, because rounds and earlier calls have raised the counter since.
        let Some(stat) = self.conn.exists(&counter.path).await? else { return Ok(0) };
        let needed = counter.next.saturating_sub(stat.next_sequence());
        let steps = needed.min(max_steps);
        let mut batches = Batches::default();
        (0..steps).for_each(|_| batches.push(counter_step(&counter.path)));
        let sent = futures::stream::iter(batches.0).map(|batch| {
            let mut multi = self.guard.clone();
            multi.extend(batch.ops);
            self.conn.multi(multi)
        });
        let sent = sent.buffered(BATCHES_IN_FLIGHT).try_for_each(|_| futures::future::ok(()));
        // A round may have deleted the directory meanwhile.
        if if_exists(sent.await)?.is_none() {
            return Ok(0);
        }
        self.report.lock().add(steps, start.elapsed());
        Ok(needed - steps)
    }
}

impl Copier<'_> {
    pub(crate) fn raiser(&self) -> Raiser {
        Raiser {
            conn: self.conn.clone(),
            guard: Multi::new().check(&self.options.home, self.replica.version),
            counters: self.counters.published.subscribe(),
            report: self.counters.report.clone(),
        }
    }

    /// Raises the listed counters of a sealed replica that need at most `max_steps` each, and stores the others.
    pub(crate) async fn raise_counters(&mut self, max_steps: u32) -> Result<()> {
        let raiser = self.raiser();
        for counter in self.counters.low.clone().into_values() {
            // With 0 steps, `raise` only measures how far the counter is behind.
            let max_steps = if counter.steps <= max_steps { max_steps } else { 0 };
            match raiser.raise(&counter, max_steps).await {
                Ok(0) => self.counters.forget(&[counter.path]),
                Ok(steps) => self.counters.note(LowCounter { steps, ..counter }),
                Err(err) if is_refusal(&err) => {}
                Err(err) => return Err(err),
            }
        }
        self.replica.applied.low_counters = self.counters.summary();
        self.fence().await
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cell, applied, apply, node, nodes, path};
    use super::*;
    use crate::model::{Acl, ErrorKind, Perms, Version};
    use crate::tree::Entry;

    async fn counter(cell: &Cell, path: &str) -> u32 {
        cell.replica.get(path).await.unwrap().stat.next_sequence()
    }

    /// Runs the raiser until it has asked for a round.
    async fn raise(copier: &Copier<'_>) -> Result<()> {
        let inbox = Inbox::default();
        tokio::select! {
            biased;
            ended = copier.raiser().run(&inbox) => ended.map(drop),
            () = inbox.wait_for_work() => Ok(()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_raised_counter_leaves_the_list_at_the_next_round() {
        let cell = Cell::with_tree(r#"{"/a": ""}"#).await;
        let mut copier = cell.copier();
        apply(&mut copier, nodes([node("/a", "", 1500)])).await.unwrap();
        assert_eq!(counter(&cell, "/a").await, 0);
        raise(&copier).await.unwrap();
        assert!(!applied(&cell).await.is_complete());
        apply(&mut copier, nodes([node("/a", "", 1500)])).await.unwrap();
        assert!(applied(&cell).await.is_complete());
        assert_eq!(counter(&cell, "/a").await, 1500);
    }

    #[tokio::test(start_paused = true)]
    async fn no_step_is_taken_after_a_seal() {
        let cell = Cell::with_tree(r#"{"/a": ""}"#).await;
        let mut copier = cell.copier();
        apply(&mut copier, nodes([node("/a", "", 1500)])).await.unwrap();
        cell.replica.set(&cell.options.home, "", Version::Any).await.unwrap();
        assert_eq!(raise(&copier).await.unwrap_err().kind(), ErrorKind::BadVersion);
        assert_eq!(counter(&cell, "/a").await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_directory_that_rejects_steps_is_skipped() {
        let cell = Cell::with_tree("{}").await;
        let mut copier = cell.copier();
        let directory = Entry { acl: vec![Acl::world(Perms::READ)], ..node("/a", "", 1500) };
        apply(&mut copier, nodes([directory])).await.unwrap();
        raise(&copier).await.unwrap();
        apply(&mut copier, nodes([])).await.unwrap();
        assert_eq!(applied(&cell).await.skipped, ["/a"]);
    }

    #[tokio::test]
    async fn a_promotion_raises_only_the_cheap_counters() {
        let cell = Cell::with_tree(r#"{"/a": "", "/b": ""}"#).await;
        let mut copier = cell.copier();
        apply(&mut copier, nodes([node("/a", "", 600), node("/b", "", 9000)])).await.unwrap();
        copier.raise_counters(1000).await.unwrap();
        assert_eq!(counter(&cell, "/a").await, 600);
        let left = LowCounter { path: path("/b"), next: 9000, steps: 9000 };
        assert_eq!(applied(&cell).await.low_counters.listed, [left]);
    }

    #[test]
    fn counters_without_room_are_named_by_their_subtrees() {
        let mut counters = Counters::of(&LowCounters::default());
        for steps in 1..=100 {
            counters.note(LowCounter { path: path(&format!("/a/{steps}")), next: steps, steps });
        }
        let summary = counters.summary();
        assert_eq!((summary.listed[0].steps, summary.steps), (100, 5050));
        assert_eq!(summary.unlisted, ["/a"]);
        assert_eq!(Counters::of(&summary).summary().unlisted, ["/a"]);
    }
}
