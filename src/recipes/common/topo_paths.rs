//! Recognizes the locks of today's Vitess (`zk2topo`) by their paths, and keeps other recipes out of them.
//!
//! ```text
//! <root>/keyspaces/<keyspace>/locks                   beside the node `Keyspace`
//! <root>/keyspaces/<keyspace>/shards/<shard>/locks    beside the node `Shard`
//! <root>/internal/named_locks/<name>/locks            the name can contain slashes
//! ```
//!
//! Vitess sorts all children of `locks` by name, and the first one holds. So it overtakes most other names, and a
//! persistent child can block it for good.

use super::read_nodes::if_readable;
use crate::conn::Conn;
use crate::model::{Error, ErrorKind, IntoPath, LeaveWatch, Op, Position, Request, Result, ZkPath};

/// The name of the directory of each lock.
pub(crate) const LOCKS: &str = "locks";
/// The nodes that make their parent a shard or a keyspace.
const RECORDS: [&str; 2] = ["Shard", "Keyspace"];
const KEYSPACES: &str = "keyspaces";
const NAMED_LOCKS: &str = "/internal/named_locks";

/// Fails if `path` is the directory of a lock of today's Vitess, where any other node can break that lock.
///
/// Such a path is named `locks`, and either has a sibling `Shard` or `Keyspace`, or is below `internal/named_locks`. An
/// unreadable sibling is treated as absent. A path below the `locks` of a keyspace or a shard fails, too. The check reads
/// both siblings in one round trip. It sends no request for a path with another name, unless that path has an ancestor
/// `locks` below `keyspaces`.
///
/// Locks, elections and semaphores make this check themselves. Call it before you create your own nodes below the path
/// of a lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, tree, vitess};
/// let conn = MemoryConn::new();
/// tree::ensure_path(&conn, "/keyspaces/commerce/Keyspace").await?;
/// assert!(vitess::check_not_topo_lock(&conn, "/keyspaces/commerce/locks").await.is_err());
/// vitess::check_not_topo_lock(&conn, "/app/locks").await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadArguments` for such a path. The errors of `get`, except `NoNode` and `NoAuth`.
///
/// # Cancel safety
///
/// It only reads.
pub async fn check_not_topo_lock(conn: &dyn Conn, path: impl IntoPath) -> Result<()> {
    const OP: &str = "check";
    let path = path.into_path().map_err(|err| err.with_op(OP))?;
    check_not_below_topo_lock(conn, &path).await?;
    // The siblings of a cell's root would be other cells.
    let may_be_lock = path.name() == LOCKS && !Position::of(&path).is_shared();
    let Some(parent) = path.parent().filter(|_| may_be_lock) else { return Ok(()) };
    if root_of_named_lock(&path).is_none() && !has_record(conn, &parent).await? {
        return Ok(());
    }
    Err(Error::new(OP, &path, ErrorKind::BadArguments).with_detail(format!(
        "it is a lock of Vitess, which other recipes and layouts can break; {}",
        advice(&path)
    )))
}

/// Fails if `path` is below the `locks` of a keyspace or a shard, where Vitess would take it for a contender.
pub(super) async fn check_not_below_topo_lock(conn: &dyn Conn, path: &ZkPath) -> Result<()> {
    let may_be_lock =
        |dir: &ZkPath| dir.name() == LOCKS && ancestors(dir).any(|it| it.name() == KEYSPACES);
    let Some(dir) = ancestors(path).filter(may_be_lock).last().and_then(|it| it.parent()) else {
        return Ok(());
    };
    if !has_record(conn, &dir).await? {
        return Ok(());
    }
    Err(Error::new("check", path, ErrorKind::BadArguments).with_detail(format!(
        "it is below a lock of Vitess, which it would block; {}",
        advice(&dir.child(LOCKS))
    )))
}

/// Whether `dir` has a readable child that makes it a shard or a keyspace.
async fn has_record(conn: &dyn Conn, dir: &ZkPath) -> Result<bool> {
    let get = |name| Request::new(Op::Get(LeaveWatch::No), dir.child(name)).for_decision();
    for read in RECORDS.map(|name| conn.call(get(name))) {
        if if_readable(read.await)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Explains why a lock in `Layout::VitessTopo` cannot use `path`.
pub(super) fn topo_lock_refusal(path: &ZkPath) -> Option<String> {
    (path.name() != LOCKS).then(|| {
        format!(
            "Vitess locks a node through its child {LOCKS}, so it would ignore this lock; use the path {} with the \
             vitess-topo layout",
            path.child(LOCKS)
        )
    })
}

/// Explains why a semaphore cannot use `path`, which has the children `names`. It would take over the child `locks`.
pub(crate) fn semaphore_refusal(path: &ZkPath, names: &[String]) -> Option<String> {
    let has_record = names.iter().any(|name| RECORDS.contains(&name.as_str()));
    (has_record || root_of_named_lock(path).is_some()).then(|| {
        format!("a semaphore here would break a lock of Vitess; {}", advice(&path.child(LOCKS)))
    })
}

fn advice(locks: &ZkPath) -> String {
    format!("take a plain lock on {locks} with the vitess-topo layout, or choose another path")
}

/// Returns the root of the topology, if `path` is below its `internal/named_locks`.
pub(super) fn root_of_named_lock(path: &ZkPath) -> Option<ZkPath> {
    ancestors(path).find(is_named_locks)?.parent()?.parent()
}

/// Returns the ancestors of `path` that are below `keyspaces`, or up to `internal` for a named lock, starting with its
/// parent. If `internal` stayed with this client's ACL, Vitess could not create any named lock.
pub(super) fn removable_ancestors(path: &ZkPath) -> Vec<ZkPath> {
    let count = match ancestors(path).position(|dir| is_named_locks(&dir)) {
        Some(below) => below + 2,
        None => ancestors(path).position(|dir| dir.name() == KEYSPACES).unwrap_or(0),
    };
    ancestors(path).take(count).collect()
}

fn is_named_locks(path: &ZkPath) -> bool {
    path.as_str().ends_with(NAMED_LOCKS)
}

fn ancestors(path: &ZkPath) -> impl Iterator<Item = ZkPath> {
    std::iter::successors(path.parent(), ZkPath::parent)
}
