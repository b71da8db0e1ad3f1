//! Detects which recipe uses a path (lock, election, barrier or shard lock) and lists its participants.
//!
//! `zk who` and the gateway's `/v1/who` both format a `WhoReport`, which has a `Finding` for each path in use.

mod foreign;
mod holder;
mod items;
mod subtree;
mod work_queue;

use crate::inspect::recipes::{
    RIVAL_SEMAPHORE, contenders_if_lock, rival_semaphore, unseen_contenders,
};
use futures::future::try_join_all;
use zkcells::internal::recipes::{BarrierState, SemaphoreState, contenders, shard_contenders};
use zkcells::recipes::{Contender, Layout, ShardContender};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, ZkPath};

pub use self::foreign::{Foreign, LAST_RUN};
pub use self::holder::Holder;
pub use self::items::{barrier_item, semaphore_item, state_of};
pub use self::subtree::WhoReport;
pub use self::work_queue::WorkQueue;
use super::item::Item;

/// The subpaths that hold election candidates in Vitess and this crate, Flink, Spark and Tooz.
const CANDIDATE_DIRS: [&str; 5] =
    ["candidates", "latch", "leader/latch", "leader_election", "leader"];

/// The recipe found at a path, with its participants.
#[derive(Debug)]
pub enum Finding {
    /// The contenders of a lock or an election.
    Queue(ContenderList),
    /// The workers of a shard lock.
    Shards(Vec<ShardContender>),
    /// A barrier of any kind.
    Barrier(BarrierState),
    /// A semaphore.
    Semaphore(SemaphoreState),
    /// A work queue.
    Work(WorkQueue),
    /// None of these, but perhaps another library's nodes.
    Other(Foreign),
}

/// The contenders of a lock or an election.
#[derive(Debug)]
pub struct ContenderList {
    /// Whether the holder is a leader.
    pub is_election: bool,
    /// Holders first, then waiters.
    pub contenders: Vec<Contender>,
    /// Set if some contenders cannot see each other, so that `holds` may be wrong.
    pub warning: Option<String>,
    /// A semaphore that uses the same path, until a report lists it separately.
    rival: Option<SemaphoreState>,
}

impl ContenderList {
    async fn new(conn: &dyn Conn, contenders: Vec<Contender>) -> Self {
        let is_election = contenders.iter().any(|one| {
            let is_candidate = one.path.parent().is_some_and(|dir| dir.name() == "candidates");
            is_candidate || one.layout == Some(Layout::CuratorLatch)
        });
        let contenders = with_unknown_leaders(conn, contenders).await;
        let warning = unseen_contenders(&contenders);
        ContenderList { is_election, contenders, warning, rival: None }
    }

    /// Whether the contenders are the children of `dir`.
    fn is_in(&self, dir: &ZkPath) -> bool {
        self.contenders.last().is_some_and(|one| one.path.parent().as_ref() == Some(dir))
    }

    /// Describes `contender` of the recipe at `path`.
    pub fn item(&self, path: &ZkPath, contender: &Contender) -> Item {
        Item::new(path)
            .with("node", contender.path.name())
            .with("kind", if self.is_election { "election" } else { "lock" })
            .with("holds", contender.holds)
            .with("mode", contender.mode.to_string())
            .with("names", contender.layout.map_or("unknown", Layout::name))
            .with_owner_or_data(contender.owner.as_ref(), &contender.data)
            .with("token", contender.holds.then(|| contender.token.to_string()))
            .with_origin(&contender.stat)
            .with("warning", &self.warning)
    }
}

/// Adds the contenders of an unknown library to the front of `queue`, if `queue` is in a directory `candidates`.
///
/// They are siblings of that directory. Those that are older than the first candidate make all candidates wait.
async fn with_unknown_leaders(conn: &dyn Conn, mut queue: Vec<Contender>) -> Vec<Contender> {
    let Some(first) = queue.first_mut() else { return queue };
    let dir = first.path.parent().filter(|dir| dir.name() == "candidates");
    let Some(election) = dir.and_then(|dir| dir.parent()) else { return queue };
    // Candidates, too, ignore a directory that they may not read.
    let mut older = contenders(conn, election).await.unwrap_or_default();
    older.retain(|one| one.layout.is_none() && one.stat.czxid < first.stat.czxid);
    first.holds &= older.is_empty();
    older.extend(queue);
    older
}

/// Describes the ranges of the shard lock at `path`, and its workers.
pub fn shards_item(path: &ZkPath, workers: &[ShardContender]) -> Item {
    let item = |one: &ShardContender| {
        Item::default()
            .with("group", one.group.name())
            .with("node", one.path.name())
            .with("holds", one.holds())
            .with("index", one.index)
            .with("of", one.of)
            .with("from", one.range().map(|range| range.start))
            .with("to", one.range().map(|range| range.end))
            .with_owner(one.owner.as_ref())
            .with("token", one.token.as_ref().map(ToString::to_string))
            .with_origin(&one.stat)
    };
    // The number of ranges, in the oldest generation that is held.
    let of = workers.iter().find_map(|one| one.of).unwrap_or(0);
    Item::new(path).with("of", of).with_list("workers", workers.iter().map(item))
}

/// Detects the recipe at `path` and reads its participants, who may be in one of the `CANDIDATE_DIRS`.
///
/// # Errors
///
/// The same as for [`contenders`].
pub async fn find(conn: &dyn Conn, path: &ZkPath) -> Result<Finding, Error> {
    find_with(conn, path, &CANDIDATE_DIRS).await
}

/// Like [`find`], but looks for candidates only in the subdirectories `dirs`.
async fn find_with(conn: &dyn Conn, path: &ZkPath, dirs: &[&str]) -> Result<Finding, Error> {
    let found = contenders_if_lock(conn, path).await?;
    if !found.is_empty() {
        let (mut list, rival) =
            tokio::join!(ContenderList::new(conn, found), rival_semaphore(conn, path));
        list.rival = rival?;
        if list.rival.is_some() {
            list.warning = Some(RIVAL_SEMAPHORE.into());
        }
        return Ok(Finding::Queue(list));
    }
    let elections: Vec<_> = dirs.iter().map(|name| candidates(conn, path, name)).collect();
    // Concurrently, to save round trips. Each of them reads little.
    let (semaphore, barrier, workers, elections) = tokio::join!(
        SemaphoreState::find(conn, path),
        BarrierState::find(conn, path),
        shard_contenders(conn, path),
        try_join_all(elections),
    );
    if let Some(semaphore) = semaphore? {
        return Ok(Finding::Semaphore(semaphore));
    }
    if let Some(barrier) = barrier? {
        return Ok(Finding::Barrier(barrier));
    }
    let workers = match workers {
        Err(err) if err.kind() == ErrorKind::NoAuth || err.is_unavailable() => return Err(err),
        // After other errors, such as bad data, it may not be a shard lock. `zk shards` reports them.
        workers => workers.unwrap_or_default(),
    };
    if !workers.is_empty() {
        return Ok(Finding::Shards(workers));
    }
    match elections?.into_iter().find(|found| !found.is_empty()) {
        Some(contenders) => Ok(Finding::Queue(ContenderList {
            is_election: true,
            ..ContenderList::new(conn, contenders).await
        })),
        None => {
            let children = conn.children(path).await?;
            match WorkQueue::find(conn, path, &children.names).await? {
                Some(queue) => Ok(Finding::Work(queue)),
                None => Foreign::find(conn, path, children).await.map(Finding::Other),
            }
        }
    }
}

/// Lists the candidates of an election in the directory `name` below `path`.
async fn candidates(conn: &dyn Conn, path: &ZkPath, name: &str) -> Result<Vec<Contender>, Error> {
    match contenders_if_lock(conn, &path.join(name)?).await {
        // `path` is directly below /zk, where only cells are.
        Err(err) if err.kind() == ErrorKind::UnknownCell => Ok(Vec::new()),
        found => found,
    }
}
