//! The JSON data of a `DoubleBarrier`'s nodes, and helpers that find the members of a round.
//!
//! A round is one passage of all parties, from the creation of the node `ready` to its deletion.

use serde::{Deserialize, Serialize};

use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{Children, Error, ErrorKind, Result, Stat, ZkPath, if_exists};
use crate::recipes::common::{Hint, Json, NodeRead, Owner, WaitLimit, read_nodes, watched_read};

/// The child that exists during a round.
pub(crate) const READY: &str = "ready";

/// The data of a member's node: its owner, and the number of parties that it expects.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemberData {
    #[serde(flatten)]
    pub(super) owner: Owner,
    pub(super) parties: usize,
}

/// The data of `ready`: the members of the round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ready {
    pub(super) parties: usize,
    pub(super) members: Vec<String>,
    /// The random id of the attempt that created it.
    pub(super) id: String,
}

impl Ready {
    /// Whether `member` belongs to the round of the `ready` with this `stat`. The member must be older than
    /// `ready`, and listed in `ready_data`, which other libraries do not write.
    pub(super) fn admits(ready_data: Option<&Ready>, stat: &Stat, member: &RoundMember) -> bool {
        let listed = ready_data.is_none_or(|ready| ready.members.contains(&member.name));
        listed && member.czxid < stat.czxid
    }
}

/// Reads the stat and the data of `ready`; `None` if it is deleted.
///
/// The data is `None` if it is unreadable or another library's. If it is unreadable, `stat` is returned as
/// given.
pub(super) async fn read_ready(
    conn: &dyn Conn,
    dir: &ZkPath,
    stat: Stat,
) -> Result<Option<(Stat, Option<Ready>)>> {
    match conn.get_opt(dir.child(READY)).await {
        // It counts even if its data may not be read.
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(Some((stat, None))),
        found => Ok(found?.map(|node| (node.stat, Ready::from_json(&node.data)))),
    }
}

/// A round that this party's node belongs to.
#[derive(Clone, Debug)]
pub(super) struct Round {
    /// The czxid of its `ready`, if known.
    pub(super) ready_czxid: Option<i64>,
    /// Its members, if known.
    pub(super) members: Option<Vec<String>>,
}

/// A party of the barrier, as read from its ephemeral node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoundMember {
    /// The transaction that created its node.
    pub(super) czxid: i64,
    pub(super) name: String,
    /// The number of parties that it expects, if the node's data has it.
    pub(super) parties: Option<usize>,
}

/// The members among the children `names` of `dir`, in arrival order. Only ephemeral nodes are members.
pub(super) async fn members(
    conn: &dyn Conn,
    dir: &ZkPath,
    names: &[String],
) -> Result<Vec<RoundMember>> {
    let names: Vec<&String> = names.iter().filter(|name| *name != READY).collect();
    let paths: Vec<ZkPath> = names.iter().map(|name| dir.child(name)).collect();
    let mut members = Vec::new();
    for (name, found) in names.into_iter().zip(read_nodes(conn, &paths).await?) {
        if found == NodeRead::Hidden {
            let path = dir.child(name);
            return Err(Error::new("", &path, ErrorKind::NoAuth)
                .with_detail("it may be a member; let all parties read it"));
        }
        if let Some((data, stat)) = found.into_parts()
            && stat.is_ephemeral()
        {
            let parties = MemberData::from_json(&data).map(|data| data.parties);
            members.push(RoundMember { czxid: stat.czxid, name: name.clone(), parties });
        }
    }
    members.sort_unstable();
    Ok(members)
}

/// How many children a directory has ever had. `cversion` is twice that number, minus the current children.
fn creation_count(dir: &Stat) -> i32 {
    dir.next_sequence().cast_signed()
}

/// The number of children that have been deleted from a directory.
pub(super) fn deletion_count(dir: &Stat) -> i32 {
    creation_count(dir).wrapping_sub(dir.num_children)
}

/// How many members the `ready` that exists `now` can count at most: the children in the `first` listing, and
/// all created since.
pub(super) fn max_members(first: &Children, now: &Children) -> usize {
    // If `ready` was listed already, members may have left before that. So all children ever created count.
    let (seen, created_since) = if first.names.iter().any(|name| name == READY) {
        (0, creation_count(&now.stat))
    } else {
        (first.names.len(), creation_count(&now.stat).wrapping_sub(creation_count(&first.stat)))
    };
    // One of the children created since is `ready`.
    (seen + usize::try_from(created_since).unwrap_or(0)).saturating_sub(1)
}

/// Whether a `ready` that is already deleted may have admitted the party whose node has this `czxid`.
///
/// That requires that a client of another library deleted it. This crate writes the directory when it creates
/// `ready`, and again when all members have left. So fewer than two writes between the `first` listing and
/// `now` point to another library.
pub(super) fn may_have_missed_foreign_ready(czxid: i64, first: &Children, now: &Children) -> bool {
    first.stat.mzxid < czxid && now.stat.version.wrapping_sub(first.stat.version) <= 1
}

/// Waits until the current round is over: `ready` is deleted, or all members are gone.
pub(super) async fn wait_for_round_end(conn: &ScopedConn, limit: &WaitLimit) -> Result<()> {
    let dir = &limit.path;
    let mut ready_czxid = None;
    loop {
        let was_in_progress = async {
            let Some(hints) = watch_round(conn, dir, &mut ready_czxid).await? else {
                return Ok(false);
            };
            watched_read::wait_for_change(&conn.session(dir).await?, hints).await;
            Ok(true)
        };
        match was_in_progress.await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(err) => limit.pause_after(conn, err).await?,
        }
    }
}

/// Sets watches on `ready` and on one member. Returns `None` if the round is over.
///
/// The first call sets `ready_czxid`, by which later calls recognize the same round.
async fn watch_round(
    conn: &ScopedConn,
    dir: &ZkPath,
    ready_czxid: &mut Option<i64>,
) -> Result<Option<[Hint; 2]>> {
    let (Some(stat), changed) = watched_read::exists(conn, dir.child(READY)).await? else {
        return Ok(None);
    };
    let Some((stat, ready)) = read_ready(conn, dir, stat).await? else { return Ok(None) };
    if *ready_czxid.get_or_insert(stat.czxid) != stat.czxid {
        return Ok(None);
    }
    let Some(children) = if_exists(conn.children(dir).await)? else { return Ok(None) };
    // The member whose name sorts first leaves last.
    let mut members = members(conn, dir, &children.names).await?;
    members.sort_by(|one, other| one.name.cmp(&other.name));
    for member in members {
        if Ready::admits(ready.as_ref(), &stat, &member)
            && let (Some(stat), gone) = watched_read::exists(conn, dir.child(&member.name)).await?
            && stat.czxid == member.czxid
        {
            return Ok(Some([changed, gone]));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn children(names: &[&str], cversion: i32) -> Children {
        let num_children = i32::try_from(names.len()).unwrap();
        let stat = Stat { cversion, num_children, ..Stat::default() };
        Children { names: names.iter().map(|name| name.to_string()).collect(), stat }
    }

    #[test]
    fn departed_members_are_counted() {
        // a and b were there; c and `ready` were created, and a has left: 4 creations, 3 children.
        let first = children(&["a", "b"], 2);
        let now = children(&["b", "c", READY], 5);
        assert_eq!(max_members(&first, &now), 3);
        // `ready` existed in the first listing, so it may count every child there ever was.
        assert_eq!(max_members(&now, &now), 3);
        // Only `ready` was created.
        assert_eq!(max_members(&first, &children(&["a", "b", READY], 3)), 2);
    }

    #[test]
    fn a_ready_deleted_by_this_crate_did_not_count_current_members() {
        let dir = |mzxid, version| {
            let stat = Stat { mzxid, version, ..Stat::default() };
            Children { names: Vec::new(), stat }
        };
        let first = dir(5, 2);
        // No client of this crate wrote the directory, or one created `ready`.
        assert!(may_have_missed_foreign_ready(7, &first, &first));
        assert!(may_have_missed_foreign_ready(7, &first, &dir(8, 3)));
        // Clients of this crate created and deleted it.
        assert!(!may_have_missed_foreign_ready(7, &first, &dir(9, 4)));
        // It may have been created and deleted before the first listing.
        assert!(!may_have_missed_foreign_ready(4, &first, &first));
    }
}
