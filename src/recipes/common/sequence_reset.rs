//! Resets the sequence counter of a directory that has had 2³¹ creates.
//!
//! From then on, servers give each child the number 2147483647, or a negative one if creates are pipelined. Such
//! numbers have no order. Ordering by `czxid` would not help, because clients of other libraries would still ignore
//! a holder with their own number. So no recipe uses such a number. The directory is replaced when it has no
//! contender. An election's `leader` and a semaphore's `locks` are created again in the same transaction.

use tracing::warn;

use super::blocking_call::WaitLimit;
use super::layouts::node_names::{CURATOR_MUTEX, LEADER};
use super::read_nodes::read_nodes;
use super::watched_read;
use crate::conn::engine::unused_directory::expect_creations;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Node, Result, Session, Version, ZkPath, if_exists,
};
use crate::runtime::backoff;

/// How many numbers are left when contenders try to reset their directory early.
const EARLY_RESET: i32 = 1 << 20;

/// Whether the number `sequence` shows when its node was created.
pub(crate) fn is_ordered(sequence: i32) -> bool {
    (0..i32::MAX).contains(&sequence)
}

/// Whether a contender with the ordered number `sequence` should reset `dir` before the numbers are used up.
///
/// It should if it is alone. Later, newcomers would have to wait for all holders, and a client of another library
/// with a negative number would ignore them.
pub(super) async fn should_reset_early(conn: &dyn Conn, dir: &ZkPath, sequence: i32) -> bool {
    if i32::MAX - sequence >= EARLY_RESET {
        return false;
    }
    let listed = conn.children(dir).await;
    listed.is_ok_and(|listed| listed.names.iter().filter(|name| !is_kept(name)).count() == 1)
}

/// Whether a reset creates the child with this `name` again.
fn is_kept(name: &str) -> bool {
    [LEADER, CURATOR_MUTEX].contains(&name)
}

/// Returns the error for a directory that this client cannot reset, because of `obstacle`.
pub(crate) fn used_up(dir: &ZkPath, obstacle: &str) -> Error {
    Error::new("", dir, ErrorKind::SequenceExhausted).with_detail(format!(
        "{obstacle}; delete the directory and create it again while it is not in use"
    ))
}

/// Tries once to replace the unused `dir`, which has had `count` creates, by one with the same data and ACL.
///
/// The caller reads the directory again: another client may have been faster, or may have added a child. The new
/// directory is persistent, because clients cannot see whether a node is a container.
pub(crate) async fn try_reset(conn: &dyn Conn, dir: &ZkPath, count: u32) -> Result<()> {
    let Err(err) = replace(conn, dir, count).await else { return Ok(()) };
    match err.kind() {
        ErrorKind::NoNode | ErrorKind::NotEmpty | ErrorKind::BadVersion => Ok(()),
        _ if err.may_have_applied() => Ok(()),
        ErrorKind::SequenceExhausted | ErrorKind::Closed => Err(err),
        _ if err.is_unavailable() => Err(err),
        kind => Err(used_up(dir, &format!("this client cannot replace the directory ({kind})"))),
    }
}

async fn replace(conn: &dyn Conn, dir: &ZkPath, count: u32) -> Result<()> {
    let names = conn.children(dir).await?.names;
    let (node, options) = read_original(conn, dir, dir).await?;
    let mut steps = expect_creations(dir, count);
    let mut children = Vec::new();
    for path in names.iter().filter(|name| is_kept(name)).map(|name| dir.child(name)) {
        let (child, options) = read_original(conn, dir, &path).await?;
        // An empty `locks` is Curator's or Vitess's, and may be a container.
        let is_foreign = path.name() == CURATOR_MUTEX && child.data.is_empty();
        if is_foreign || child.stat.is_ephemeral() || child.stat.num_children > 0 {
            return Err(used_up(dir, &format!("its child {} is in use", path.name())));
        }
        steps = steps.delete(&path, Version::Exact(child.stat.version));
        children.push((path, child.data, options));
    }
    steps = steps.delete(dir, Version::Exact(node.stat.version)).create(dir, &node.data, options);
    for (path, data, options) in children {
        steps = steps.create(path, data, options);
    }
    conn.multi(steps).await.map(drop)
}

/// Reads the node at `path`, which is `dir` or its child, and the options that create it again.
async fn read_original(
    conn: &dyn Conn,
    dir: &ZkPath,
    path: &ZkPath,
) -> Result<(Node, CreateOptions)> {
    let node = conn.get(path).await?;
    let (acl, _) = conn.acl(path).await?;
    if acl.iter().any(Acl::is_hidden) {
        return Err(used_up(dir, &format!("copying the ACL of {path} needs the permission ADMIN")));
    }
    Ok((node, CreateOptions::default().with_acl(acl)))
}

/// Waits until the directory of `limit` has numbers again. Resets it when its last contender has left.
///
/// # Errors
///
/// `SequenceExhausted` if it has a persistent child that is not kept, or cannot be replaced.
pub(super) async fn wait_for_numbers(
    conn: &ScopedConn,
    session: &Session,
    limit: &WaitLimit,
) -> Result<()> {
    let mut has_warned = false;
    let mut attempts = 0;
    loop {
        match check_or_reset_numbers(conn, session, limit, &mut has_warned).await {
            Ok(true) => return Ok(()),
            Ok(false) => backoff::under_contention(attempts).await,
            Err(err) => limit.pause_after(conn, err).await?,
        }
        attempts = attempts.saturating_add(1);
    }
}

/// Returns `true` if the directory has numbers. Otherwise tries to reset it, or waits for one contender to leave.
async fn check_or_reset_numbers(
    conn: &dyn Conn,
    session: &Session,
    limit: &WaitLimit,
    has_warned: &mut bool,
) -> Result<bool> {
    let dir = &limit.path;
    let listed = if_exists(conn.children(dir).await)?;
    let Some(listed) = listed.filter(|listed| listed.stat.sequences_left() == 0) else {
        return Ok(true);
    };
    let paths: Vec<ZkPath> = listed.names.iter().map(|name| dir.child(name)).collect();
    let mut newest = None;
    for (path, node) in paths.iter().zip(read_nodes(conn, &paths).await?) {
        let Some((_, stat)) = node.into_parts() else { continue };
        if stat.is_ephemeral() {
            newest = newest.max(Some((stat.czxid, path)));
        } else if !is_kept(path.name()) {
            return Err(used_up(dir, &format!("its child {} is persistent", path.name())));
        }
    }
    if newest.is_none() && listed.names.iter().all(|name| is_kept(name)) {
        try_reset(conn, dir, listed.stat.next_sequence()).await?;
        return Ok(false);
    }
    let warning =
        "its sequence numbers are used up, and restart when all earlier contenders have left";
    let timeout = limit.set_wait_reason(warning);
    if !limit.may_wait {
        return Err(timeout);
    }
    if !std::mem::replace(has_warned, true) {
        warn!(target: "zkcells::recipes", path = dir.as_str(), warning, "a contender must wait");
    }
    // The newest contender usually leaves last.
    if let Some((_, path)) = newest
        && let (Some(_), gone) = watched_read::exists(conn, path.clone()).await?
    {
        watched_read::wait_for_change(session, [gone]).await;
    }
    Ok(false)
}
