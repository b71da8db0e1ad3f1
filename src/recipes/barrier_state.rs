//! Reads the state and the members of a barrier of any kind.

use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Result, Stat, ZkPath};
use crate::recipes::barrier::parse_barrier_owner;
use crate::recipes::common::{Owner, PartyInfo};
use crate::recipes::cyclic_barrier::{CyclicSnapshot, read_cyclic_snapshot};
use crate::recipes::double_barrier::{DoubleSnapshot, read_double_snapshot};

/// The state of a barrier of any kind.
#[derive(Debug)]
#[non_exhaustive]
pub enum BarrierState {
    /// A simple barrier that is closed.
    Closed(Owner, Stat),
    /// A double barrier.
    Double(DoubleSnapshot),
    /// A cyclic barrier.
    Cyclic(CyclicSnapshot),
}

impl BarrierState {
    /// Reads the state of the barrier at `path`; `None` if there is no barrier.
    ///
    /// It takes several reads, so the result is not an atomic snapshot. It is cancel safe.
    pub async fn find(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Self>> {
        let node = match conn.get(path).await {
            Ok(node) => node,
            // Even if the node cannot be read, its children may be. Directly below /zk are only cells.
            Err(err)
                if matches!(
                    err.kind(),
                    ErrorKind::NoAuth | ErrorKind::NoNode | ErrorKind::UnknownCell
                ) =>
            {
                return Ok(read_double_snapshot(conn, path).await?.map(BarrierState::Double));
            }
            Err(err) => return Err(err),
        };
        if let Some(owner) = parse_barrier_owner(&node.data) {
            return Ok(Some(BarrierState::Closed(owner, node.stat)));
        }
        if let Some(cyclic) = read_cyclic_snapshot(conn, path, &node.data).await? {
            return Ok(Some(BarrierState::Cyclic(cyclic)));
        }
        Ok(read_double_snapshot(conn, path).await?.map(BarrierState::Double))
    }

    /// How many parties wait.
    pub fn waiting(&self) -> usize {
        match self {
            BarrierState::Closed(..) => 0,
            BarrierState::Double(double) => double.waiting(),
            BarrierState::Cyclic(cyclic) => cyclic.arrived.len(),
        }
    }

    /// How many parties the others wait for; `None` if the barrier is open or broken.
    pub fn missing(&self) -> Option<usize> {
        let parties = match self {
            BarrierState::Double(DoubleSnapshot { ready: None, parties, .. }) => *parties,
            BarrierState::Cyclic(CyclicSnapshot { broken: None, parties, .. }) => Some(*parties),
            _ => None,
        };
        Some(parties?.saturating_sub(self.waiting()))
    }

    /// Returns the parties in the order of arrival. A simple barrier has none.
    pub fn members(&self) -> &[PartyInfo] {
        match self {
            BarrierState::Closed(..) => &[],
            BarrierState::Double(double) => &double.members,
            BarrierState::Cyclic(cyclic) => &cyclic.arrived,
        }
    }
}
