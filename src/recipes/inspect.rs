//! Finds out which recipe uses a path, and reads its holders and waiters without joining them.

use super::barrier::parse_barrier_owner;
use super::barrier_state::BarrierState;
use super::common::{
    Contender, ContenderName, GrantRecord, Json as _, Layout, LockRole, NodeKind, contenders,
};
use super::cyclic_barrier::{PARTY_PREFIX, is_cyclic_state, read_cyclic_snapshot};
use super::double_barrier::round::MemberData;
use super::double_barrier::{READY, read_double_snapshot};
use super::semaphore::state::SemaphoreState;
use super::shard_lock::{ShardContender, shard_contenders};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, IntoPath, Result, ZkPath, if_exists};
use crate::runtime::join::try_join_all;

/// The subpaths that hold election candidates in Vitess, Flink, Spark and Tooz.
const CANDIDATE_DIRS: [&str; 5] =
    ["candidates", "latch", "leader/latch", "leader_election", "leader"];

/// The recipe that [`inspect`] has found, with its holders and waiters.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum RecipeState {
    /// A lock or a read-write lock. Kazoo's `Election` and Curator's `LeaderSelector` have the same nodes.
    Lock(LockState),
    /// An election. The contender that holds is the leader.
    Election(LockState),
    /// A semaphore.
    Semaphore(SemaphoreState),
    /// A barrier of any kind.
    Barrier(BarrierState),
    /// A shard lock.
    #[non_exhaustive]
    ShardLock {
        /// Its workers, as [`ShardLock::contenders`](super::ShardLock::contenders) lists them.
        workers: Vec<ShardContender>,
    },
}

/// The holders and waiters of a lock or an election.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockState {
    /// The contenders in queue order. If their [layouts](Contender::layout) differ, a waiter may ignore the holder. If
    /// an election in `Layout::Vitess` shares its path with candidates that have unknown names, these candidates are
    /// listed first, and have a leader of their own.
    pub contenders: Vec<Contender>,
    /// A semaphore that has contenders at the same path, while the two recipes ignore each other. This is a
    /// misconfiguration.
    pub rival: Option<SemaphoreState>,
}

/// What [`inspect_only`] looks for. These are layouts of nodes, so they differ from the variants of [`RecipeState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecipeKind {
    /// A lock, or an election whose candidates are the children of the path, as in the default layout.
    Lock,
    /// An election whose candidates are in a subdirectory, as in `Layout::Vitess`.
    Election,
    /// A semaphore.
    Semaphore,
    /// A barrier of any kind.
    Barrier,
    /// A shard lock.
    ShardLock,
}

/// Returns the lock, election, semaphore, barrier or shard lock at `path`, with its holders and waiters.
///
/// It recognizes every [`Layout`] of a lock or a semaphore, and the elections of Flink, Spark and Tooz.
///
/// **`None` does not prove that the path is free.** It is the result for a missing path and for a free lock, but also
/// for:
///
/// - other recipes, such as a `QueueLock`, a queue or a group
/// - a lock whose contenders all have names of an unknown library, although they block `acquire`
/// - a barrier that is closed or awaited only by clients of other libraries
/// - a semaphore with an unreadable permit or mutex
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::{self, Lock, RecipeState};
/// let conn = zkcells::MemoryConn::new();
/// let guard = Lock::new(conn.clone(), "/app/lock").acquire().await?;
/// let Some(RecipeState::Lock(lock)) = recipes::inspect(&conn, "/app/lock").await? else { panic!("no lock") };
/// assert!(lock.contenders[0].holds && lock.contenders[0].path == *guard.path());
///
/// guard.release().await;
/// assert!(recipes::inspect(&conn, "/app/lock").await?.is_none());
/// # Ok(()) }
/// ```
///
/// It takes several round trips, usually fewer than ten, so **the result is not an atomic snapshot**. It may also be
/// stale, like any read. Use it for monitoring: only a guard proves that its client holds. Unless `path` is a lock, it
/// may read every child of `path`, so avoid large directories.
///
/// # Errors
///
/// `BadPath`, and the errors of reads except `NoNode`. That includes `NoAuth` if `path` or a directory of candidates
/// below it may not be listed, or if the stat of a lock's holder may not be read. Unreadable members of a double
/// barrier are left out.
///
/// # Cancel safety
///
/// It only reads, and sets no watch.
pub async fn inspect(conn: &dyn Conn, path: impl IntoPath) -> Result<Option<RecipeState>> {
    use RecipeKind::{Barrier, Election, Lock, Semaphore, ShardLock};
    inspect_only(conn, path, &[Lock, Election, Semaphore, Barrier, ShardLock]).await
}

/// Like [`inspect`], but sends only the requests that look for these `kinds`.
pub async fn inspect_only(
    conn: &dyn Conn,
    path: impl IntoPath,
    kinds: &[RecipeKind],
) -> Result<Option<RecipeState>> {
    let path = &path.into_path().map_err(|err| err.with_op("inspect"))?;
    let semaphore = read_if(kinds, RecipeKind::Semaphore, SemaphoreState::find(conn, path));
    let queue = read_if(kinds, RecipeKind::Lock, contenders_if_lock(conn, path)).await?;
    if !queue.is_empty() {
        let is_election = queue.iter().any(is_candidate);
        let (contenders, semaphore) = tokio::join!(with_unknown_leaders(conn, queue), semaphore);
        let mut rival = semaphore?.filter(|found| !found.contenders.is_empty());
        // Locks wait for an older default permit, and a younger one refuses.
        if let Some(mut semaphore) = rival.take_if(|found| found.has_default_names())
            && semaphore.add_later_locks(&contenders)
        {
            return Ok(Some(RecipeState::Semaphore(semaphore)));
        }
        let state = LockState { contenders, rival };
        let found =
            if is_election { RecipeState::Election(state) } else { RecipeState::Lock(state) };
        return Ok(Some(found));
    }
    // Concurrently, to save round trips.
    let (semaphore, barrier, workers, candidates) = tokio::join!(
        semaphore,
        read_if(kinds, RecipeKind::Barrier, find_barrier(conn, path)),
        read_if(kinds, RecipeKind::ShardLock, shard_contenders(conn, path)),
        read_if(kinds, RecipeKind::Election, find_candidates(conn, path)),
    );
    if let Some(semaphore) = semaphore? {
        return Ok(Some(RecipeState::Semaphore(semaphore)));
    }
    if let Some(barrier) = barrier? {
        return Ok(Some(RecipeState::Barrier(barrier)));
    }
    let workers = match workers {
        Err(err) if err.kind() == ErrorKind::NoAuth || err.is_unavailable() => return Err(err),
        // After other errors, such as bad data, it may not be a shard lock. `ShardLock::contenders` reports them.
        workers => workers.unwrap_or_default(),
    };
    if !workers.is_empty() {
        return Ok(Some(RecipeState::ShardLock { workers }));
    }
    let Some(candidates) = candidates? else { return Ok(None) };
    let contenders = with_unknown_leaders(conn, candidates).await;
    Ok(Some(RecipeState::Election(LockState { contenders, rival: None })))
}

/// The signs by which a search of a tree chooses the paths to inspect.
impl NodeKind {
    /// Recognizes the `data` of a node.
    pub fn of_data(data: &[u8]) -> Option<NodeKind> {
        if parse_barrier_owner(data).is_some() {
            return Some(NodeKind::ClosedBarrier);
        }
        if MemberData::from_json(data).is_some() {
            return Some(NodeKind::BarrierParty);
        }
        GrantRecord::from_json(data).map(|_| NodeKind::LastHolder)
    }

    /// Whether a directory with this `data` can be a semaphore, a cyclic barrier or a group.
    pub fn is_data_of_recipe(data: &[u8]) -> bool {
        Layout::of_limit(data).is_some()
            || is_cyclic_state(data)
            || data == NodeKind::GROUP_DATA.as_bytes()
    }

    /// Whether a child with this `name` can have the candidates of an election below it.
    pub fn may_hold_candidates(name: &str) -> bool {
        CANDIDATE_DIRS.contains(&name)
    }

    /// Whether a child with this `name` can show that its parent is a recipe with holders, or a group.
    pub fn is_name_in_recipe(name: &str) -> bool {
        match NodeKind::of_name(name) {
            None => name == READY || name.starts_with(PARTY_PREFIX),
            Some(kind) => !matches!(kind, NodeKind::QueueChild | NodeKind::ShallowParty),
        }
    }
}

/// Awaits `read` if `kind` is one of `kinds`. Otherwise it finds nothing.
async fn read_if<T: Default>(
    kinds: &[RecipeKind],
    kind: RecipeKind,
    read: impl Future<Output = Result<T>>,
) -> Result<T> {
    if kinds.contains(&kind) { read.await } else { Ok(T::default()) }
}

/// Like [`contenders`], for a path that may not be a lock: the list is empty unless a contender has a known [`Layout`].
async fn contenders_if_lock(conn: &dyn Conn, path: &ZkPath) -> Result<Vec<Contender>> {
    let names = if_exists(conn.children(path).await)?.map(|it| it.names).unwrap_or_default();
    let may_contend = |name: &String| {
        matches!(NodeKind::of_name(name), Some(NodeKind::Contender | NodeKind::BareNumber))
    };
    // The numbered items of a work queue are not read.
    if !names.iter().any(may_contend) {
        return Ok(Vec::new());
    }
    let found = contenders(conn, path).await?;
    Ok(if found.iter().any(|one| one.layout.is_some()) { found } else { Vec::new() })
}

/// Whether the path of `contender` shows that it takes part in an election.
fn is_candidate(contender: &Contender) -> bool {
    contender.path.parent().is_some_and(|dir| dir.name() == "candidates")
        || ContenderName::parse(contender.path.name()).is_some_and(|it| it.role == LockRole::Leader)
        || contender.layout == Some(Layout::CuratorLatch)
}

/// Returns the candidates in the first of the `CANDIDATE_DIRS` below `path` that has any.
async fn find_candidates(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Vec<Contender>>> {
    let lists: Vec<_> = CANDIDATE_DIRS.iter().map(|name| candidates_in(conn, path, name)).collect();
    Ok(try_join_all(lists).await?.into_iter().find(|found| !found.is_empty()))
}

/// Lists the candidates of an election in the directory `name` below `path`.
async fn candidates_in(conn: &dyn Conn, path: &ZkPath, name: &str) -> Result<Vec<Contender>> {
    match contenders_if_lock(conn, &path.join(name)?).await {
        // `path` is directly below /zk, where only cells are.
        Err(err) if err.kind() == ErrorKind::UnknownCell => Ok(Vec::new()),
        found => found,
    }
}

/// Adds the contenders of an unknown library to the front of `queue`, if `queue` is in a directory `candidates`.
///
/// They are siblings of that directory. The two queues ignore each other, so each has a holder.
async fn with_unknown_leaders(conn: &dyn Conn, queue: Vec<Contender>) -> Vec<Contender> {
    let Some(first) = queue.first() else { return queue };
    let dir = first.path.parent().filter(|dir| dir.name() == "candidates");
    let Some(election) = dir.and_then(|dir| dir.parent()) else { return queue };
    // The known candidates are worth reporting even if that directory may not be read.
    let mut unknown = contenders(conn, election).await.unwrap_or_default();
    unknown.retain(|one| one.layout.is_none());
    unknown.extend(queue);
    unknown
}

/// Reads the state of the barrier at `path`; `None` if there is no barrier.
async fn find_barrier(conn: &dyn Conn, path: &ZkPath) -> Result<Option<BarrierState>> {
    let node = match conn.get(path).await {
        Ok(node) => node,
        // Even if the node cannot be read, its children may be. Directly below /zk are only cells.
        Err(err)
            if matches!(
                err.kind(),
                ErrorKind::NoAuth | ErrorKind::NoNode | ErrorKind::UnknownCell
            ) =>
        {
            return read_double_snapshot(conn, path).await;
        }
        Err(err) => return Err(err),
    };
    if let Some(owner) = parse_barrier_owner(&node.data) {
        return Ok(Some(BarrierState::Closed { owner, stat: node.stat }));
    }
    if let Some(cyclic) = read_cyclic_snapshot(conn, path, &node.data).await? {
        return Ok(Some(cyclic));
    }
    read_double_snapshot(conn, path).await
}
