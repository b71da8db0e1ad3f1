//! Reads a snapshot of a `DoubleBarrier` and its members without joining, for the `who` module.

use super::READY;
use super::round::{MemberData, Ready};
use crate::conn::{Conn, ConnExt};
use crate::model::{Error, Stat, ZkPath, if_exists};
use crate::recipes::common::{Json, PartyInfo, read_nodes};

/// The state of a double barrier.
#[derive(Clone, Debug)]
pub(crate) struct DoubleSnapshot {
    /// The number of parties: that of `ready`, or of the first member that gives one.
    pub(crate) parties: Option<usize>,
    /// `ready`, during a round.
    pub(crate) ready: Option<Stat>,
    /// In the order of arrival.
    pub(crate) members: Vec<PartyInfo>,
}

impl DoubleSnapshot {
    /// The number of waiting members that count for the next round.
    pub(crate) fn waiting(&self) -> usize {
        let agrees = |one: &&PartyInfo| one.parties.is_none() || one.parties == self.parties;
        self.members.iter().filter(|one| !one.inside).filter(agrees).count()
    }
}

/// The state of the double barrier at `dir`. `None` if there is neither `ready` nor a party of this crate.
///
/// # Errors
///
/// As `children`, except `NoNode`.
pub(crate) async fn read_double_snapshot(
    conn: &dyn Conn,
    dir: &ZkPath,
) -> Result<Option<DoubleSnapshot>, Error> {
    let Some(children) = if_exists(conn.children(dir).await)? else { return Ok(None) };
    let names = children.names;
    let paths: Vec<ZkPath> = names.iter().map(|name| dir.child(name)).collect();
    let found = read_nodes(conn, &paths).await?;
    let (mut ready, mut ready_data, mut members) = (None, None, Vec::new());
    for (name, found) in names.iter().zip(found) {
        let Some((data, stat)) = found.into_parts() else { continue };
        if name == READY {
            (ready, ready_data) = (Some(stat), Ready::from_json(&data));
            continue;
        }
        let member_data = MemberData::from_json(&data);
        if member_data.is_some() || stat.is_ephemeral() {
            let (owner, parties) = member_data.map(|data| (data.owner, data.parties)).unzip();
            let (id, stat) = (name.clone(), Some(stat));
            members.push(PartyInfo { id, owner, parties, stat, inside: false });
        }
    }
    if ready.is_none() && members.iter().all(|one| one.parties.is_none()) {
        return Ok(None);
    }
    let czxid = |one: &PartyInfo| one.stat.map(|stat| stat.czxid);
    members.sort_by_key(czxid);
    for one in &mut members {
        let is_listed = ready_data.as_ref().is_none_or(|data| data.members.contains(&one.id));
        one.inside = is_listed && ready.is_some_and(|ready| czxid(one) < Some(ready.czxid));
    }
    let first = members.iter().find_map(|one| one.parties);
    let parties = ready_data.map(|data| data.parties).or(first);
    Ok(Some(DoubleSnapshot { parties, ready, members }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::conn::{MemoryConn, MemoryQuorum};
    use crate::model::Mode;
    use crate::recipes::DoubleBarrier;

    async fn seen(conn: &MemoryConn) -> Option<(Option<usize>, bool, Vec<(String, bool)>)> {
        let double = read_double_snapshot(conn, &ZkPath::new("/step").unwrap()).await.unwrap()?;
        let members = double.members.iter().map(|one| (one.id.clone(), one.inside)).collect();
        Some((double.parties, double.ready.is_some(), members))
    }

    #[tokio::test]
    async fn waiting_members_are_distinguished_from_those_inside() {
        let quorum = MemoryQuorum::new();
        let conn = Arc::new(quorum.connect());
        assert_eq!(seen(&conn).await, None);
        let party = |id: &str| DoubleBarrier::new(conn.clone(), "/step", id, 2);
        let (b, a) = (party("b"), party("a"));
        let first = tokio::spawn(async move { b.enter().await });
        while seen(&conn).await.is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!(seen(&conn).await, Some((Some(2), false, vec![("b".into(), false)])));
        let _a = a.enter().await.unwrap();
        let _b = first.await.unwrap().unwrap();
        // Of another system, for the next round.
        conn.create("/step/go", "", Mode::Ephemeral).await.unwrap();
        let there = [("b", true), ("a", true), ("go", false)].map(|(id, at)| (id.to_owned(), at));
        assert_eq!(seen(&conn).await, Some((Some(2), true, there.into())));
    }

    #[tokio::test]
    async fn other_children_are_not_a_double_barrier() {
        let conn = MemoryConn::new();
        conn.create("/step", "", Mode::Persistent).await.unwrap();
        conn.create("/step/a", "", Mode::Ephemeral).await.unwrap();
        assert_eq!(seen(&conn).await, None);
        conn.create("/step/ready", "", Mode::Persistent).await.unwrap();
        assert_eq!(seen(&conn).await, Some((None, true, vec![("a".into(), true)])));
    }
}
