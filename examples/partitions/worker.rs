//! A worker that owns an equal share of a fixed number of partitions.
//!
//! ```text
//! <path>/members/<id>       a `Group` of the running workers
//! <path>/partitions/<n>     an `Election`; its leader owns partition n
//! ```
//!
//! Each worker computes the same assignment from the member list, and campaigns only for its own partitions. While
//! workers disagree about that list, a partition may be idle, but its election prevents a second owner.
//!
//! - A worker that returns within the settle time keeps its partitions, even in a restart loop. They are idle meanwhile.
//! - The partitions of a crashed worker are idle until its session expires, and then for the settle time.
//! - A starting worker uses its first list at once. So stop the next worker only when the previous one is working again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, TryFutureExt as _, TryStreamExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zkcells::recipes::{Election, Group, Leadership, LiveMembers, Membership};
use zkcells::{BoxError, Conn, Error, ErrorKind, Result};

/// The number of partitions. All workers must agree on it.
pub(crate) const PARTITIONS: usize = 64;
/// The longest time for which members that keep changing can postpone a rebalance.
pub(crate) const MAX_REBALANCE_DELAY: Duration = Duration::from_secs(30);
/// How long a shutdown waits for the work and for the releases. The rest of the work is dropped.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(10);

/// One of the workers that share the partitions at `path`.
pub(crate) struct Worker {
    pub(crate) conn: Arc<dyn Conn>,
    pub(crate) path: String,
    /// Must be unique, and stay the same after a restart, because the assignment depends on it.
    pub(crate) id: String,
    /// How long the members must be stable before partitions move. A restart should take less time.
    pub(crate) settle_time: Duration,
}

impl Worker {
    /// Runs `work` for each partition of this worker, until `stop` completes. Outages do not end the run.
    ///
    /// `work` must return after [`Leadership::stopped`]. It is dropped when its partition is lost, as in
    /// [`Election::run`], and `SHUTDOWN_LIMIT` after `stop`.
    ///
    /// If it returns early, or with a transient error of zkcells, it starts again after a new
    /// election. Any other error ends the run, and drops the work on all other partitions.
    pub(crate) async fn run<F: Future<Output = Result<(), BoxError>>>(
        &self,
        stop: impl Future<Output = ()>,
        work: impl Fn(usize, Leadership) -> F,
    ) -> Result<(), BoxError> {
        let group = Group::new(self.conn.clone(), format!("{}/members", self.path));
        let mut stop = pin!(stop);
        let membership = tokio::select! {
            () = &mut stop => return Ok(()),
            joined = self.join(&group) => joined?,
        };
        let lists = group.follow()?;

        let assigned = watch::Sender::new(BTreeSet::new());
        // `try_join_all` would report an error only after all earlier elections have ended.
        let elections: FuturesUnordered<_> = (0..PARTITIONS)
            .map(|partition| self.run_partition(partition, assigned.subscribe(), &work))
            .collect();
        let mut elections = pin!(elections.try_collect::<()>());
        let result = tokio::select! {
            () = stop => Ok(()),
            loss = membership.lost() => Err(format!("no longer a member: {loss:?}").into()),
            () = self.rebalance(lists, &assigned) => Err("the member list has ended".into()),
            Err(error) = &mut elections => return Err(error.into()),
        };

        // The worker leaves last, so that slow work does not use up the settle time.
        assigned.send_replace(BTreeSet::new());
        drop(assigned);
        let shutdown = elections.and_then(|()| membership.leave().map(Ok));
        match timeout(SHUTDOWN_LIMIT, shutdown).await {
            Ok(left) => drop(left?),
            Err(_) => tracing::warn!("exiting anyway: the work or the cell has not responded"),
        }
        result
    }

    /// Joins `group`. Waits during outages, and while the session of a crashed process still has the id.
    async fn join(&self, group: &Group) -> Result<Membership> {
        loop {
            match group.join(&self.id, "").within(Duration::MAX).await {
                Err(error) if error.kind() == ErrorKind::NodeExists || error.is_transient() => {
                    tracing::warn!("joining again: {error}");
                    sleep(Duration::from_secs(1)).await;
                }
                joined => return joined,
            }
        }
    }

    /// Keeps the partitions of this worker in `assigned`, until `lists` ends.
    async fn rebalance(&self, mut lists: LiveMembers, assigned: &watch::Sender<BTreeSet<usize>>) {
        // The members of the current assignment.
        let mut members = BTreeSet::new();
        let mut changed_at = None;
        let mut next = lists.next().await;
        while let Some(list) = next {
            let ids: BTreeSet<String> = list.found.into_iter().map(|member| member.id).collect();
            if let Some(failed) = list.failed.first() {
                tracing::warn!("not rebalancing, because the list is incomplete: {}", failed.error);
            } else if ids != members {
                let now = Instant::now();
                let latest = *changed_at.get_or_insert(now) + MAX_REBALANCE_DELAY;
                let deadline = latest.min(now + self.settle_time);
                if !members.is_empty()
                    && now < deadline
                    && let Ok(newer) = timeout_at(deadline, lists.next()).await
                {
                    next = newer;
                    continue;
                }
                members = ids;
                assigned.send_replace(partitions_of(&self.id, &members));
            }
            changed_at = None;
            next = lists.next().await;
        }
    }

    /// Campaigns for `partition` and runs `work` on it whenever it is in `assigned`, until that channel is closed.
    async fn run_partition<F: Future<Output = Result<(), BoxError>>>(
        &self,
        partition: usize,
        mut assigned: watch::Receiver<BTreeSet<usize>>,
        work: &impl Fn(usize, Leadership) -> F,
    ) -> Result<()> {
        let path = format!("{}/partitions/{partition}", self.path);
        let election = Election::new(self.conn.clone(), path).with_info(&self.id);
        let task = |leadership| {
            work(partition, leadership).map(|result| match result {
                Err(error) if !error.downcast_ref().is_some_and(Error::is_transient) => Err(error),
                _ => Ok(ControlFlow::<()>::Continue(())),
            })
        };
        while assigned.wait_for(|own| own.contains(&partition)).await.is_ok() {
            let moved = async {
                // A closed channel stops the work, too.
                let _ = assigned.wait_for(|own| !own.contains(&partition)).await;
            };
            election.run(moved, task).await?;
        }
        Ok(())
    }
}

/// Returns the partitions of the member `id`, by rendezvous hashing with capped loads.
///
/// Each partition goes to the member with the lowest hash that still has room. Loads differ by at most one.
pub(crate) fn partitions_of(id: &str, members: &BTreeSet<String>) -> BTreeSet<usize> {
    if !members.contains(id) {
        return BTreeSet::new();
    }
    let mut candidates = Vec::new();
    for member in members {
        candidates.extend((0..PARTITIONS).map(|it| (hash(member, it), it, member.as_str())));
    }
    candidates.sort_unstable();

    let share = PARTITIONS / members.len();
    let mut remainder = PARTITIONS % members.len();
    let mut unassigned: BTreeSet<usize> = (0..PARTITIONS).collect();
    let mut assignment = BTreeMap::<&str, BTreeSet<usize>>::new();
    for (_, partition, member) in candidates {
        let own = assignment.entry(member).or_default();
        let cap = if remainder > 0 { share + 1 } else { share };
        if own.len() < cap && unassigned.remove(&partition) {
            own.insert(partition);
            if own.len() > share {
                remainder -= 1;
            }
        }
    }
    assignment.remove(id).unwrap_or_default()
}

/// Hashes with FNV-1a and the finalizer of SplitMix64. All builds must agree, which `DefaultHasher` does not promise.
fn hash(member: &str, partition: usize) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in format!("{member}/{partition}").bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
