//! Reads a snapshot of a `CyclicBarrier` and its waiting parties without joining.

use super::state::CyclicState;
use crate::conn::Conn;
use crate::model::{Result, ZkPath};
use crate::recipes::barrier_state::{BarrierParty, BarrierState};
use crate::recipes::common::{Owner, read_nodes};

/// Whether `data` is the state of a cyclic barrier.
pub(crate) fn is_cyclic_state(data: &[u8]) -> bool {
    CyclicState::parse(data).is_some()
}

/// Parses the `data` of the node at `path`, and reads its parties. `None` if it is not a cyclic barrier.
///
/// # Errors
///
/// The errors of `read_many`.
pub(crate) async fn read_cyclic_snapshot(
    conn: &dyn Conn,
    path: &ZkPath,
    data: &[u8],
) -> Result<Option<BarrierState>> {
    let Some(state) = CyclicState::parse(data) else { return Ok(None) };
    // The nodes of a broken generation are deleted, and no party waits.
    let waiting = if state.broken.is_some() { &[][..] } else { &state.arrived[..] };
    let paths: Vec<ZkPath> =
        waiting.iter().map(|arrival| path.child(&arrival.node_name())).collect();
    let found = read_nodes(conn, &paths).await?;
    let arrived = waiting.iter().zip(found).map(|(arrival, found)| {
        let (data, stat) = found.into_parts().unzip();
        let owner = data.and_then(|data| Owner::parse(&data));
        BarrierParty { id: arrival.node_name(), owner, parties: None, stat, inside: false }
    });
    Ok(Some(BarrierState::Cyclic {
        members: arrived.collect(),
        generation: state.generation,
        parties: state.parties,
        tolerates_failures: state.tolerate_failures,
        broken: state.broken,
    }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::recipes::CyclicBarrier;

    #[tokio::test]
    async fn waiters_and_breaks_are_shown() {
        let conn = Arc::new(MemoryConn::new());
        let path = ZkPath::new("/phase").unwrap();
        let seen = || async {
            let data = conn.get(&path).await.unwrap().data;
            read_cyclic_snapshot(&conn, &path, &data).await.unwrap().unwrap()
        };
        let barrier = CyclicBarrier::new(conn.clone(), &path, 2);
        let first = tokio::spawn({
            let barrier = barrier.clone();
            async move { barrier.wait().await }
        });
        while barrier.waiting().await.unwrap() == 0 {
            tokio::task::yield_now().await;
        }
        let one = seen().await;
        let BarrierState::Cyclic { generation, parties, tolerates_failures, broken, members } = one
        else {
            panic!("{one:?}")
        };
        assert_eq!((generation, parties, tolerates_failures, members.len()), (0, 2, false, 1));
        let first_party = members[0].clone();
        assert_eq!(first_party.owner.unwrap().pid, std::process::id());
        assert!(first_party.stat.unwrap().is_ephemeral() && broken.is_none());
        first.abort();
        while !barrier.is_broken().await.unwrap() {
            tokio::task::yield_now().await;
        }
        let two = seen().await;
        let BarrierState::Cyclic { broken, members, .. } = two else { panic!("{two:?}") };
        assert!(broken.unwrap().contains("gave up"));
        assert!(members.is_empty());
        assert!(read_cyclic_snapshot(&conn, &path, b"{}").await.unwrap().is_none());
    }
}
