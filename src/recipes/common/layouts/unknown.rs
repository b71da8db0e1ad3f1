//! Contenders that their names alone do not identify: ephemeral children whose names end in ten digits.
//!
//! Most lock libraries number their nodes, under a name of their own. Such a node counts as an exclusive holder if it
//! is older than the waiter's node: a chosen layout waits for it, and the default layout refuses. Its stat must be read, because a persistent node never counts. A directory
//! without such names costs no request.

use tracing::warn;

use super::node_kind::{NodeKind, number_of};
use super::node_names::{ContenderName, LockRole, distance, stem};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Read, ReadReply, Result, Stat, ZkPath};
use crate::recipes::common::retry::LONG_PAUSE;
use crate::recipes::common::waiter::{Waiter, Woken};
use crate::tree::read::read_batch;

/// A child that counts as a contender because it is ephemeral.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnknownContender {
    pub(crate) path: ZkPath,
    /// `None` if it may not be read, or is a writer's node that is gone. The node is then assumed to be ephemeral.
    pub(crate) stat: Option<Stat>,
}

impl UnknownContender {
    /// Whether it was created before the contender called `name`, which has `czxid`.
    pub(crate) fn is_before(&self, name: &str, czxid: Option<i64>) -> bool {
        // Its ten digits need not be a sequence number, so they decide only without a stat.
        if let (Some(own), Some(czxid)) = (self.stat, czxid) {
            return own.czxid < czxid;
        }
        let sequence = |name| i32::try_from(number_of(name)?).ok();
        match (sequence(self.path.name()), sequence(name)) {
            (Some(own), Some(other)) => distance(own, other) > 0,
            // Servers give out no such number.
            (None, _) => false,
            (_, None) => true,
        }
    }
}

/// Returns the unknown contenders among the children `names` of `dir`.
pub(crate) async fn unknown_contenders(
    conn: &dyn Conn,
    dir: &ZkPath,
    names: &[String],
) -> Result<Vec<UnknownContender>> {
    let numbered: Vec<String> =
        names.iter().filter(|name| NodeKind::may_block_lock(name)).cloned().collect();
    ephemeral_children(conn, dir, &numbered).await
}

/// Returns those of the children `names` of `dir` that are ephemeral, or may not be read.
///
/// A writer counts even if its node is gone, because a downgrade replaces that node with one that `names` lacks.
pub(crate) async fn ephemeral_children(
    conn: &dyn Conn,
    dir: &ZkPath,
    names: &[String],
) -> Result<Vec<UnknownContender>> {
    let paths: Vec<ZkPath> = names.iter().map(|name| dir.child(name)).collect();
    let replies = read_batch(conn, paths.iter().cloned().map(Read::Exists).collect()).await?;
    let mut unknown = Vec::new();
    for (path, reply) in paths.into_iter().zip(replies) {
        match reply {
            Ok(ReadReply::Exists(Some(stat))) if stat.is_ephemeral() => {
                unknown.push(UnknownContender { path, stat: Some(stat) });
            }
            Ok(ReadReply::Exists(None)) if may_be_writer(path.name()) => {
                unknown.push(UnknownContender { path, stat: None });
            }
            Ok(_) => {}
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                unknown.push(UnknownContender { path, stat: None });
            }
            Err(err) => return Err(err),
        }
    }
    Ok(unknown)
}

/// Whether `name` can belong to the writer of a read-write lock. Most layouts name it like a plain lock.
fn may_be_writer(name: &str) -> bool {
    ContenderName::parse(name).is_some_and(|it| {
        matches!(it.role, LockRole::Lock | LockRole::Writer)
            && stem(it.names, LockRole::Writer, "").is_some()
    })
}

/// Waits until `older` is deleted or changed.
///
/// # Errors
///
/// `Timeout` if `waiter` may not wait. Its node is then deleted.
pub(crate) async fn wait_for(waiter: &mut Waiter, older: &UnknownContender) -> Result<()> {
    let why = match older.stat {
        Some(_) => "has an unknown name, and is treated as a holder because it is older",
        None => {
            "cannot be read, and is treated as a holder even if it is persistent; delete it if it is not in use"
        }
    };
    let warning = format!("{} {why}", older.path);
    if !waiter.limit.may_wait {
        // A reason ends such a wait at once, so the node is deleted first.
        waiter.delete_node().await;
        return Err(waiter.limit.set_wait_reason(warning));
    }
    waiter.limit.set_wait_reason(warning.as_str());
    let path = waiter.limit.path.as_str();
    warn!(target: "zkcells::recipes", path, warning, "a contender must wait");
    waiter.watch().await;
    loop {
        match waiter.conn.get(&older.path).await {
            // Some servers accept a watch on a node that this client may not read, but send no event for it.
            Err(err) if err.kind() == ErrorKind::NoAuth => waiter.pause(LONG_PAUSE).await?,
            Err(err) if err.kind() != ErrorKind::NoNode => waiter.pause_after(err).await?,
            _ if waiter.until_deleted(&older.path, std::future::ready(warning.clone())).await?
                == Woken::ByEvent =>
            {
                break;
            }
            _ => {}
        }
    }
    Ok(())
}
