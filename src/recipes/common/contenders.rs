//! Lists the holders and waiters of a lock, including clients of Vitess, Curator, Kazoo and zksync.

use bytes::Bytes;

use super::node_names::{ContenderName, LockMode, LockNames};
use super::owner::Owner;
use super::read_nodes::{NodeRead, read_nodes};
use super::sequence_reset::is_ordered;
use super::token::Token;
use crate::conn::{Conn, ConnExt};
use crate::model::{IntoPath, Result, Stat, ZkPath, if_exists};

/// A holder of a lock, or a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contender {
    /// Its node.
    pub path: ZkPath,
    /// The system whose node names it uses.
    pub names: LockNames,
    /// Whether it wants the lock exclusively or shared.
    pub mode: LockMode,
    /// Whether it holds the lock, according to the list.
    pub holds: bool,
    /// The host and process of the contender, parsed from `data`. Vitess and this crate write them.
    pub owner: Option<Owner>,
    /// The data of its node. Curator writes an address, Kazoo an identifier.
    pub data: Bytes,
    /// The stat of its node, with its time of creation and its session.
    pub stat: Stat,
    /// Its fencing token, which applies once it holds the lock.
    pub token: Token,
}

/// Lists the holders and waiters of the lock at `path`, in queue order.
///
/// Recognizes all [`LockNames`], including their read-write locks, and ignores other children.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::sync::Arc;
/// use zkcells::MemoryConn;
/// use zkcells::recipes::{Lock, contenders};
/// let conn = Arc::new(MemoryConn::new());
/// let _guard = Lock::new(conn.clone(), "/app/lock").acquire().await?;
/// let line = contenders(&conn, "/app/lock").await?;
/// assert!(line[0].holds);
/// assert_eq!(line[0].owner.as_ref().unwrap().pid, std::process::id());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of `children`, except `NoNode`: a missing path has no contenders. A contender whose data may not
/// be read has no owner. If its stat is unreadable too, the contender is left out, and later contenders do not
/// count as holders.
pub async fn contenders(conn: &dyn Conn, path: impl IntoPath) -> Result<Vec<Contender>> {
    const OP: &str = "contenders";
    let dir = path.into_path().map_err(|err| err.with_op(OP))?;
    let listed = if_exists(conn.children(&dir).await).map_err(|err| err.with_op(OP))?;
    let names = listed.map(|children| children.names).unwrap_or_default();
    let queue: Vec<(&String, ContenderName<'_>)> =
        names.iter().filter_map(|name| Some((name, ContenderName::parse(name)?))).collect();
    if queue.is_empty() {
        return Ok(Vec::new());
    }
    let session = conn.session(&dir).await.map_err(|err| err.with_op(OP))?;
    let paths: Vec<ZkPath> = queue.iter().map(|(name, _)| dir.child(name)).collect();
    let found = read_nodes(conn, &paths).await.map_err(|err| err.with_op(OP))?;
    let mut contenders = Vec::with_capacity(queue.len());
    let mut any_ahead = false;
    let mut writer_ahead = false;
    let mut queue: Vec<_> = queue.iter().zip(paths).zip(found).collect();
    // Other libraries keep using a directory after its last number. Those nodes are the newest.
    queue.sort_by_key(|(((_, parsed), _), found)| match found {
        _ if is_ordered(parsed.sequence) => (parsed.sequence, 0),
        NodeRead::Node(_, stat) => (i32::MAX, stat.czxid),
        NodeRead::Hidden | NodeRead::Gone => (i32::MAX, 0),
    });
    for (((_, parsed), path), found) in queue {
        if found == NodeRead::Gone {
            continue;
        }
        let holds = match parsed.mode {
            LockMode::Exclusive => !any_ahead,
            LockMode::Shared => !writer_ahead,
        };
        any_ahead = true;
        writer_ahead |= parsed.mode == LockMode::Exclusive;
        let Some((data, stat)) = found.into_parts() else { continue };
        let owner = Owner::parse(&data);
        contenders.push(Contender {
            path,
            names: parsed.names,
            mode: parsed.mode,
            holds,
            token: Token::of(&session, parsed.mode, grant_zxid(owner.as_ref(), &stat)),
            owner,
            data,
            stat,
        });
    }
    Ok(contenders)
}

/// Returns the zxid for the fencing token: normally the node's czxid.
///
/// A write lock that was downgraded to a read lock keeps its older zxid, stored in `Owner::granted`.
fn grant_zxid(owner: Option<&Owner>, stat: &Stat) -> i64 {
    match owner {
        Some(owner) if owner.granted > 0 => owner.granted.min(stat.czxid),
        _ => stat.czxid,
    }
}
