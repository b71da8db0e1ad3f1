//! Reads a snapshot of a `CyclicBarrier` and its waiting parties without joining.

use super::state::CyclicState;
use crate::conn::Conn;
use crate::model::{Result, ZkPath};
use crate::recipes::common::{Owner, PartyInfo, read_nodes};

/// A snapshot of the current generation of a cyclic barrier.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CyclicSnapshot {
    /// The number of the current generation.
    pub generation: u64,
    /// How many parties make a generation complete.
    pub parties: usize,
    /// Whether a party still counts after its session has ended.
    pub tolerant: bool,
    /// Why it is broken, if it is.
    pub broken: Option<String>,
    /// In arrival order.
    pub arrived: Vec<PartyInfo>,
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
) -> Result<Option<CyclicSnapshot>> {
    let Some(state) = CyclicState::parse(data) else { return Ok(None) };
    // The nodes of a broken generation are deleted, and no party waits.
    let waiting = if state.broken.is_some() { &[][..] } else { &state.arrived[..] };
    let paths: Vec<ZkPath> =
        waiting.iter().map(|arrival| path.child(&arrival.node_name())).collect();
    let found = read_nodes(conn, &paths).await?;
    let arrived = waiting.iter().zip(found).map(|(arrival, found)| {
        let (data, stat) = found.into_parts().unzip();
        let owner = data.and_then(|data| Owner::parse(&data));
        PartyInfo { id: arrival.node_name(), owner, parties: None, stat, inside: false }
    });
    Ok(Some(CyclicSnapshot {
        arrived: arrived.collect(),
        generation: state.generation,
        parties: state.parties,
        tolerant: state.tolerate_failures,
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
        assert_eq!(
            (one.generation, one.parties, one.tolerant, one.arrived.len()),
            (0, 2, false, 1)
        );
        let first_party = one.arrived[0].clone();
        assert_eq!(first_party.owner.unwrap().pid, std::process::id());
        assert!(first_party.stat.unwrap().is_ephemeral() && one.broken.is_none());
        first.abort();
        while !barrier.is_broken().await.unwrap() {
            tokio::task::yield_now().await;
        }
        let two = seen().await;
        assert!(two.broken.unwrap().contains("gave up"));
        assert!(two.arrived.is_empty());
        assert!(read_cyclic_snapshot(&conn, &path, b"{}").await.unwrap().is_none());
    }
}
