//! Finds *rivals*: contenders of the same path that queue in another directory, whatever their names.
//!
//! An election in `Layout::Vitess` queues in the child `candidates`, and all other recipes in the path itself. Each side
//! lists the other's directory after it has created its own node, so at most one of them holds.

use super::judge::advice;
use super::layout::Layout;
use super::node_kind::{NodeKind, shard_lock_refusal};
use super::node_names::{CANDIDATES, ContenderName, LockRole, is_contender};
use super::unknown::ephemeral_children;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{Children, Error, ErrorKind, Result, ZkPath, if_exists};
use crate::recipes::common::read_nodes::if_readable;

/// Describes a contender directly below the path `top` of an election, and what to do about it.
///
/// Costs one listing, unless that was `sent` already, and the stats of any numbered children.
pub(crate) async fn find_rival(
    conn: &dyn Conn,
    top: &ZkPath,
    sent: Option<Pending<Children>>,
) -> Result<Option<String>> {
    let listing = sent.unwrap_or_else(|| conn.children(top).start());
    match listing.await {
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(Some(unreadable(top))),
        listing => {
            find_rival_among(conn, top, &if_exists(listing)?.unwrap_or_default().names).await
        }
    }
}

fn unreadable(dir: &ZkPath) -> String {
    format!(
        "{dir} may not be read, and could hide a holder; allow reading it, or choose another path"
    )
}

async fn find_rival_among(
    conn: &dyn Conn,
    top: &ZkPath,
    names: &[String],
) -> Result<Option<String>> {
    if let Some(why) = shard_lock_refusal(names) {
        return Ok(Some(why));
    }
    let rival = first_contender(conn, top, names).await?;
    Ok(rival
        .map(|path| format!("{path} could lead, too, {}", advice(LockRole::Leader, path.name()))))
}

/// Describes a contender in `candidates`, for a client with this `role` that has listed `names` in `top`.
///
/// Costs no request unless `candidates` is among the names.
pub(crate) async fn find_candidate_below(
    conn: &dyn Conn,
    top: &ZkPath,
    names: &[String],
    role: LockRole,
) -> Result<Option<String>> {
    if !names.iter().any(|name| name == CANDIDATES) {
        return Ok(None);
    }
    let dir = top.child(CANDIDATES);
    let names = match conn.children(&dir).await {
        Err(err) if err.kind() == ErrorKind::NoAuth => return Ok(Some(unreadable(&dir))),
        listing => if_exists(listing)?.unwrap_or_default().names,
    };
    let remedy =
        if role == LockRole::Leader { "choose the vitess layout" } else { "choose another path" };
    let candidate = first_contender(conn, &dir, &names).await?;
    Ok(candidate
        .map(|path| format!("{path} belongs to an election with the names of vitess; {remedy}")))
}

/// Returns an ephemeral contender among the children `names` of `dir`, with a known name if there is one.
async fn first_contender(
    conn: &dyn Conn,
    dir: &ZkPath,
    names: &[String],
) -> Result<Option<ZkPath>> {
    let may_contend = |name: &&String| is_contender(name) || NodeKind::may_block_lock(name);
    let names: Vec<String> = names.iter().filter(may_contend).cloned().collect();
    let paths = ephemeral_children(conn, dir, &names).await?.into_iter().map(|one| one.path);
    // The advice for an unknown name would not be safe beside a known one.
    Ok(paths.min_by_key(|path| ContenderName::of_contender(path.name()).is_none()))
}

/// Fails if the election at `top` has a rival, for a reader in `layout` that would otherwise report the wrong candidates.
pub(crate) async fn check_no_rivals(conn: &dyn Conn, top: &ZkPath, layout: Layout) -> Result<()> {
    let names = if_readable(conn.children(top).await)?.unwrap_or_default().names;
    let mut contenders = names.iter().filter_map(|name| ContenderName::parse(name));
    let rival = match layout {
        // Contenders with other names wait behind a default candidate.
        Layout::Native if contenders.any(|it| it.role == LockRole::Leader) => None,
        // Their readers find the leader in either directory.
        Layout::Native | Layout::Vitess => find_rival_among(conn, top, &names).await?,
        _ => find_candidate_below(conn, top, &names, LockRole::Leader).await?,
    };
    rival.map_or(Ok(()), |why| Err(Error::new("", top, ErrorKind::BadArguments).with_detail(why)))
}
