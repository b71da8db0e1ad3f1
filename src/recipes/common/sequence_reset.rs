//! Resets the sequence counter of a directory that has had 2³¹ creates.
//!
//! From then on, servers give each child the number 2147483647, or a negative one if creates are pipelined. Such
//! numbers have no order. Ordering by `czxid` would not help, because clients of other libraries would still ignore
//! a holder with their own number. So no recipe uses such a number. The directory is replaced when it is empty.

use tracing::warn;

use super::blocking_call::WaitLimit;

use super::read_nodes::read_nodes;
use super::watched_read;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    CreateOptions, Error, ErrorKind, Mode, Multi, Result, Session, Version, ZkPath, if_exists,
};
use crate::runtime::backoff;

/// The name prefix of the temporary node of `expect_creations`. No recipe takes it for one of its nodes.
const PROBE: &str = "probe-";
/// How many numbers are left when contenders try to reset their directory early.
const EARLY_RESET: std::ops::Range<i32> = 8..1 << 20;

/// Whether the number `sequence` shows when its node was created.
pub(crate) fn is_ordered(sequence: i32) -> bool {
    (0..i32::MAX).contains(&sequence)
}

/// Whether a contender with the ordered number `sequence` should reset `dir` before the numbers are used up.
///
/// It should if it is alone. Later, newcomers would have to wait for all holders, and a client of another library
/// with a negative number would ignore them. The last numbers are spared, because a failed attempt uses one up.
pub(super) async fn should_reset_early(conn: &dyn Conn, dir: &ZkPath, sequence: i32) -> bool {
    EARLY_RESET.contains(&(i32::MAX - sequence))
        && matches!(conn.exists(dir).await, Ok(Some(stat)) if stat.num_children == 1)
}

/// Returns the error for a directory that this client cannot reset, because of `obstacle`.
pub(crate) fn used_up(dir: &ZkPath, obstacle: &str) -> Error {
    Error::new("", dir, ErrorKind::SequenceExhausted).with_detail(format!(
        "{obstacle}; delete the directory and create it again while it is not in use"
    ))
}

/// Adds steps that fail unless `count` children were created in `dir` so far.
///
/// The steps create a sequential node and delete it by the name that it has if the count is right. Both are
/// in one transaction, so no other client sees the node. It counts as one more creation.
fn expect_creations(steps: Multi, dir: &ZkPath, count: i32) -> Multi {
    steps
        .create(dir.child(PROBE), "", Mode::PersistentSequential)
        .delete(dir.child(&format!("{PROBE}{count:010}")), Version::Any)
}

/// Tries once to replace the empty `dir`, which has had `count` creates, by one with the same data and ACL.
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
    let node = conn.get(dir).await?;
    let (acl, _) = conn.acl(dir).await?;
    if acl.iter().any(|entry| entry.scheme == "digest" && entry.id.ends_with(":x")) {
        return Err(used_up(dir, "copying its ACL needs the permission ADMIN"));
    }
    // The count distinguishes the old directory from one that has just replaced it.
    let steps = expect_creations(Multi::new(), dir, count.cast_signed())
        .delete(dir, Version::Exact(node.stat.version))
        .create(dir, node.data, CreateOptions::from(Mode::Persistent).with_acl(acl));
    conn.multi(steps).await.map(drop)
}

/// Waits until the directory of `limit` has numbers again. Resets it when its last contender has left.
///
/// # Errors
///
/// `SequenceExhausted` if it has a persistent child, or cannot be replaced.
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
    if paths.is_empty() {
        try_reset(conn, dir, listed.stat.next_sequence()).await?;
        return Ok(false);
    }
    let mut newest = None;
    for (path, node) in paths.iter().zip(read_nodes(conn, &paths).await?) {
        let Some((_, stat)) = node.into_parts() else { continue };
        if !stat.is_ephemeral() {
            return Err(used_up(dir, &format!("its child {} is persistent", path.name())));
        }
        newest = newest.max(Some((stat.czxid, path)));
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
