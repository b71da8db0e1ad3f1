//! Reads the state and the members of a barrier of any kind, for `zk who` and `/v1/who`.

use crate::conn::{Conn, ConnExt as _};
use crate::inspect::item::{Item, session};
use crate::model::{Error, ErrorKind, Stat, ZkPath};
use crate::recipes::{
    CyclicSnapshot, DoubleSnapshot, Owner, PartyInfo, parse_barrier_owner, read_cyclic_snapshot,
    read_double_snapshot,
};

/// The state of a barrier of any kind.
#[derive(Debug)]
pub(crate) enum BarrierState {
    /// A simple barrier that is closed.
    Closed(Owner, Stat),
    Double(DoubleSnapshot),
    Cyclic(CyclicSnapshot),
}

impl BarrierState {
    /// Reads the state of the barrier at `path`; `None` if there is no barrier.
    pub(crate) async fn find(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Self>, Error> {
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
    pub(crate) fn waiting(&self) -> usize {
        match self {
            BarrierState::Closed(..) => 0,
            BarrierState::Double(double) => double.waiting(),
            BarrierState::Cyclic(cyclic) => cyclic.arrived.len(),
        }
    }

    /// How many parties the others wait for; `None` if the barrier is open or broken.
    pub(crate) fn missing(&self) -> Option<usize> {
        let parties = match self {
            BarrierState::Double(DoubleSnapshot { ready: None, parties, .. }) => *parties,
            BarrierState::Cyclic(CyclicSnapshot { broken: None, parties, .. }) => Some(*parties),
            _ => None,
        };
        Some(parties?.saturating_sub(self.waiting()))
    }

    pub(crate) fn members(&self) -> &[PartyInfo] {
        match self {
            BarrierState::Closed(..) => &[],
            BarrierState::Double(double) => &double.members,
            BarrierState::Cyclic(cyclic) => &cyclic.arrived,
        }
    }

    pub(crate) fn item(&self, path: &ZkPath) -> Item {
        let item = |kind| Item::default().with("kind", kind).with("path", path.as_str());
        let item = match self {
            BarrierState::Closed(owner, stat) => {
                let item = item("barrier").with_owner(Some(owner)).with("ctime", stat.ctime);
                // The barrier opens when this session ends.
                return item.with("session", stat.is_ephemeral().then(|| session(stat)));
            }
            BarrierState::Double(double) => item("double_barrier")
                .with("parties", double.parties)
                .with("ready", double.ready.is_some())
                .with("begun", double.ready.map(|ready| ready.ctime)),
            BarrierState::Cyclic(cyclic) => item("cyclic_barrier")
                .with("parties", cyclic.parties)
                .with("tolerates_failures", cyclic.tolerant)
                .with("generation", cyclic.generation),
        };
        let broken = if let BarrierState::Cyclic(cyclic) = self { &cyclic.broken } else { &None };
        item.with("waiting", self.waiting())
            .with("missing", self.missing())
            .with("broken", broken)
            .with_list("members", self.members().iter().map(member_item))
    }
}

/// Returns the state label of a party. `gone` means that its node was deleted; the party may still count.
pub(crate) fn state_of(one: &PartyInfo) -> &'static str {
    match one.stat {
        None => "gone",
        Some(_) if one.inside => "inside",
        Some(_) => "waits",
    }
}

fn member_item(one: &PartyInfo) -> Item {
    Item::default()
        .with("node", &one.id)
        .with("state", state_of(one))
        .with("parties", one.parties)
        .with_owner(one.owner.as_ref())
        .with("ctime", one.stat.map(|stat| stat.ctime))
        .with("session", one.stat.as_ref().filter(|stat| stat.is_ephemeral()).map(session))
}
