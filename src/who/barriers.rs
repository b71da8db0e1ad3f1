//! Reads the state and the members of a barrier of any kind, for `zk who` and `/v1/who`.

use crate::conn::{Conn, ConnExt as _};
use crate::error::{Error, ErrorKind};
use crate::item::{Item, session};
use crate::node::Stat;
use crate::path::ZkPath;
use crate::recipes::{Attendee, Census, Owner, Roster, census, closing, roster};

/// The state of a barrier of any kind.
#[derive(Debug)]
pub(crate) enum BarrierState {
    /// A simple barrier that is closed.
    Closed(Owner, Stat),
    Double(Roster),
    Cyclic(Census),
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
                return Ok(roster(conn, path).await?.map(BarrierState::Double));
            }
            Err(err) => return Err(err),
        };
        if let Some(owner) = closing(&node.data) {
            return Ok(Some(BarrierState::Closed(owner, node.stat)));
        }
        if let Some(census) = census(conn, path, &node.data).await? {
            return Ok(Some(BarrierState::Cyclic(census)));
        }
        Ok(roster(conn, path).await?.map(BarrierState::Double))
    }

    /// How many parties wait.
    pub(crate) fn waiting(&self) -> usize {
        match self {
            BarrierState::Closed(..) => 0,
            BarrierState::Double(roster) => roster.waiting(),
            BarrierState::Cyclic(census) => census.arrived.len(),
        }
    }

    /// How many parties the others wait for; `None` if the barrier is open or broken.
    pub(crate) fn missing(&self) -> Option<usize> {
        let parties = match self {
            BarrierState::Double(Roster { ready: None, parties, .. }) => *parties,
            BarrierState::Cyclic(Census { broken: None, parties, .. }) => Some(*parties),
            _ => None,
        };
        Some(parties?.saturating_sub(self.waiting()))
    }

    pub(crate) fn members(&self) -> &[Attendee] {
        match self {
            BarrierState::Closed(..) => &[],
            BarrierState::Double(roster) => &roster.members,
            BarrierState::Cyclic(census) => &census.arrived,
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
            BarrierState::Double(roster) => item("double_barrier")
                .with("parties", roster.parties)
                .with("ready", roster.ready.is_some())
                .with("begun", roster.ready.map(|ready| ready.ctime)),
            BarrierState::Cyclic(census) => item("cyclic_barrier")
                .with("parties", census.parties)
                .with("tolerates_failures", census.tolerant)
                .with("generation", census.generation),
        };
        let broken = if let BarrierState::Cyclic(census) = self { &census.broken } else { &None };
        item.with("waiting", self.waiting())
            .with("missing", self.missing())
            .with("broken", broken)
            .with_list("members", self.members().iter().map(member_item))
    }
}

/// Returns the state label of a party. `gone` means that its node was deleted; the party may still count.
pub(crate) fn state_of(one: &Attendee) -> &'static str {
    match one.stat {
        None => "gone",
        Some(_) if one.inside => "inside",
        Some(_) => "waits",
    }
}

fn member_item(one: &Attendee) -> Item {
    Item::default()
        .with("node", &one.id)
        .with("state", state_of(one))
        .with("parties", one.parties)
        .with_owner(one.owner.as_ref())
        .with("ctime", one.stat.map(|stat| stat.ctime))
        .with("session", one.stat.as_ref().filter(|stat| stat.is_ephemeral()).map(session))
}
