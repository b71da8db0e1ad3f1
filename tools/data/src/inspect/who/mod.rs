//! Detects which recipe uses a path (lock, election, barrier or shard lock) and lists its participants.
//!
//! `zk who` and the gateway's `/v1/who` both format a `WhoReport`, which has a `Finding` for each path in use.

mod foreign;
mod holder;
mod items;
mod subtree;
mod work_queue;

use crate::inspect::recipes::{RIVAL_SEMAPHORE, unseen_contenders};
use zkcells::internal::{RecipeKind, inspect_only};
use zkcells::recipes::{
    self, BarrierState, Contender, Layout, LockState, RecipeState, SemaphoreState, ShardContender,
};
use zkcells::vitess::TopoOwner;
use zkcells::{Conn, ConnExt as _, Error, ZkPath};

pub use self::foreign::{Foreign, LAST_RUN};
pub use self::holder::Holder;
pub use self::items::{barrier_item, semaphore_item, state_of};
pub use self::subtree::WhoReport;
pub use self::work_queue::WorkQueue;
use super::item::Item;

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
    /// In the order of [`LockState::contenders`].
    pub contenders: Vec<Contender>,
    /// Set if some contenders cannot see each other, so that `holds` may be wrong.
    pub warning: Option<String>,
    /// A semaphore that uses the same path, until a report lists it separately.
    rival: Option<SemaphoreState>,
}

impl ContenderList {
    fn of_lock(LockState { contenders, rival, .. }: LockState) -> Self {
        let warning = match rival {
            Some(_) => Some(RIVAL_SEMAPHORE.into()),
            None => unseen_contenders(&contenders),
        };
        ContenderList { is_election: false, contenders, warning, rival }
    }

    fn of_election(election: LockState) -> Self {
        ContenderList { is_election: true, ..ContenderList::of_lock(election) }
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
            .with("who", TopoOwner::parse(&contender.data).map(|owner| owner.to_string()))
            .with("token", contender.holds.then(|| contender.token.to_string()))
            .with_origin(&contender.stat)
            .with("warning", &self.warning)
    }
}

/// Describes the ranges of the shard lock at `path`, and its workers.
pub fn shards_item(path: &ZkPath, workers: &[ShardContender]) -> Item {
    let item = |one: &ShardContender| {
        Item::default()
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
    let of = workers.iter().find_map(|one| one.of).unwrap_or(0);
    Item::new(path).with("of", of).with_list("workers", workers.iter().map(item))
}

/// Detects the recipe at `path` and reads its participants, who may be in a subdirectory.
///
/// # Errors
///
/// The errors of [`recipes::inspect()`], and `NoNode` if `path` is missing.
pub async fn find(conn: &dyn Conn, path: &ZkPath) -> Result<Finding, Error> {
    let found = recipes::inspect(conn, path).await?;
    into_finding(conn, path, found).await
}

/// Like [`find`], but does not look for candidates in subdirectories, which a search of the subtree finds by itself.
async fn find_in_search(conn: &dyn Conn, path: &ZkPath) -> Result<Finding, Error> {
    let kinds =
        [RecipeKind::Lock, RecipeKind::Semaphore, RecipeKind::Barrier, RecipeKind::ShardLock];
    let found = inspect_only(conn, path, &kinds).await?;
    into_finding(conn, path, found).await
}

/// Gives the leader among `candidates` its info, which only the node `leader` of its `election` has.
async fn add_info_of_leader(conn: &dyn Conn, election: &ZkPath, candidates: &mut [Contender]) {
    let Some(leader) = candidates.iter_mut().find(|it| it.holds) else { return };
    let Some(owner) = leader.owner.as_mut().filter(|it| it.info.is_none()) else { return };
    // The candidates are worth reporting without it.
    let Ok(node) = conn.get(election.child("leader")).await else { return };
    let record: serde_json::Value = serde_json::from_slice(&node.data).unwrap_or_default();
    let field = |name| record.get(name)?.as_str();
    // The record may still be that of a former leader.
    if field("candidate").is_some_and(|it| it.rsplit('/').next() == Some(leader.path.name())) {
        owner.info = field("info").map(String::from);
    }
}

/// Converts the recipe that was `found` at `path`. Without one, it looks for a work queue, and then for other nodes.
async fn into_finding(
    conn: &dyn Conn,
    path: &ZkPath,
    found: Option<RecipeState>,
) -> Result<Finding, Error> {
    Ok(match found {
        Some(RecipeState::Lock(lock)) => Finding::Queue(ContenderList::of_lock(lock)),
        Some(RecipeState::Election(mut election)) => {
            add_info_of_leader(conn, path, &mut election.contenders).await;
            Finding::Queue(ContenderList::of_election(election))
        }
        Some(RecipeState::Semaphore(semaphore)) => Finding::Semaphore(semaphore),
        Some(RecipeState::Barrier(barrier)) => Finding::Barrier(barrier),
        Some(RecipeState::ShardLock { workers, .. }) => Finding::Shards(workers),
        _ => {
            let children = conn.children(path).await?;
            match WorkQueue::find(conn, path, &children.names).await? {
                Some(queue) => Finding::Work(queue),
                None => Finding::Other(Foreign::find(conn, path, children).await?),
            }
        }
    })
}
