//! Reads a snapshot of a `DoubleBarrier` and its members without joining.

use super::round::{MemberData, READY, Ready};
use crate::conn::{Conn, ConnExt, LARGE_NODE_BYTES};
use crate::model::{Read, ReadReply, Result, ZkPath, if_exists};
use crate::recipes::barrier_state::{BarrierParty, BarrierState};
use crate::recipes::common::{Json, read_nodes};
use crate::tree::read::read_batch;

/// Reads the double barrier at `dir`. Returns `None` if it has neither a `ready` node nor a member from this
/// crate.
///
/// # Errors
///
/// The errors of `children`, except `NoNode`.
pub(crate) async fn read_double_snapshot(
    conn: &dyn Conn,
    dir: &ZkPath,
) -> Result<Option<BarrierState>> {
    let Some(children) = if_exists(conn.children(dir).await)? else { return Ok(None) };
    let all: Vec<ZkPath> = children.names.iter().map(|name| dir.child(name)).collect();
    // `dir` may be any directory, such as one of files.
    let mut paths = Vec::new();
    let stats = read_batch(conn, all.iter().cloned().map(Read::Exists).collect()).await?;
    for (stat, path) in stats.into_iter().zip(all) {
        let is_file = matches!(stat, Ok(ReadReply::Exists(Some(it))) if it.data_bytes() > LARGE_NODE_BYTES && !it.is_ephemeral());
        if !is_file || path.name() == READY {
            paths.push(path);
        }
    }
    let found = read_nodes(conn, &paths).await?;

    let mut ready = None;
    let mut ready_data = None;
    let mut members = Vec::new();
    for (name, found) in paths.iter().map(ZkPath::name).zip(found) {
        let Some((data, stat)) = found.into_parts() else { continue };
        if name == READY {
            ready = Some(stat);
            ready_data = Ready::from_json(&data);
            continue;
        }
        let member_data = MemberData::from_json(&data);
        // Members from other libraries have no such data, but their nodes are ephemeral.
        if member_data.is_some() || stat.is_ephemeral() {
            let (owner, parties) = member_data.map(|data| (data.owner, data.parties)).unzip();
            let id = name.to_owned();
            let stat = Some(stat);
            members.push(BarrierParty { id, owner, parties, stat, inside: false });
        }
    }
    // Without `ready`, only the data of this crate's members distinguishes a barrier from any other directory.
    // Other libraries make `ready` persistent; an ephemeral one can be a member of a group.
    let has_ready = ready_data.is_some() || ready.is_some_and(|stat| !stat.is_ephemeral());
    if !has_ready && members.iter().all(|member| member.parties.is_none()) {
        return Ok(None);
    }

    let czxid = |member: &BarrierParty| member.stat.map(|stat| stat.czxid);
    members.sort_by_key(czxid);
    for member in &mut members {
        let arrived_in_time = ready.is_some_and(|ready| czxid(member) < Some(ready.czxid));
        // Other libraries do not list the members in `ready`.
        let is_listed = ready_data.as_ref().is_none_or(|data| data.members.contains(&member.id));
        member.inside = arrived_in_time && is_listed;
    }
    let earliest_parties = members.iter().find_map(|member| member.parties);
    let parties = ready_data.map(|data| data.parties).or(earliest_parties);
    Ok(Some(BarrierState::Double { parties, ready, members }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::conn::{MemoryConn, MemoryEnsemble};
    use crate::model::Mode;
    use crate::recipes::DoubleBarrier;

    /// The number of parties, whether `ready` exists, and each member's id and whether it is inside.
    async fn summary(conn: &MemoryConn) -> Option<(Option<usize>, bool, Vec<(String, bool)>)> {
        let double = read_double_snapshot(conn, &ZkPath::new("/step").unwrap()).await.unwrap()?;
        let BarrierState::Double { parties, ready, members } = double else { panic!("{double:?}") };
        let members = members.into_iter().map(|member| (member.id, member.inside)).collect();
        Some((parties, ready.is_some(), members))
    }

    #[tokio::test]
    async fn waiting_members_are_distinguished_from_those_inside() {
        let ensemble = MemoryEnsemble::new();
        let conn = Arc::new(ensemble.connect());
        assert_eq!(summary(&conn).await, None);
        let party = |id: &str| DoubleBarrier::new(conn.clone(), "/step", id, 2);
        let b = party("b");
        let a = party("a");
        let first = tokio::spawn(async move { b.enter().await });
        while summary(&conn).await.is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!(summary(&conn).await, Some((Some(2), false, vec![("b".into(), false)])));
        let _a = a.enter().await.unwrap();
        let _b = first.await.unwrap().unwrap();
        // A member from another library, which waits for the next round.
        conn.create("/step/go", "", Mode::Ephemeral).await.unwrap();
        let expected =
            [("b", true), ("a", true), ("go", false)].map(|(id, inside)| (id.to_owned(), inside));
        assert_eq!(summary(&conn).await, Some((Some(2), true, expected.into())));
    }

    #[tokio::test]
    async fn other_children_are_not_a_double_barrier() {
        let conn = MemoryConn::new();
        conn.create("/step", "", Mode::Persistent).await.unwrap();
        conn.create("/step/a", "", Mode::Ephemeral).await.unwrap();
        assert_eq!(summary(&conn).await, None);
        conn.create("/step/ready", "", Mode::Persistent).await.unwrap();
        assert_eq!(summary(&conn).await, Some((None, true, vec![("a".into(), true)])));
    }
}
