//! The watch notification of ZooKeeper's wire protocol.

use super::records::field_order;

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EventKind {
    /// The node was created.
    Created,
    /// The node was deleted.
    Deleted,
    /// The node's data was set.
    DataChanged,
    /// A child was created or deleted. Tree watches do not report this.
    ChildrenChanged,
    /// The session ended, and the watch with it. The node may have changed or not.
    SessionEnded,
}

/// A watch event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// What happened: -1 none, 1 created, 2 deleted, 3 data changed, 4 children changed,
    /// 5 to 7 a watch was removed.
    pub kind: i32,
    /// The session state: 0 disconnected, 3 connected, 4 authentication failed, 5 read-only,
    /// 6 authenticated by SASL, 7 closed, -112 expired.
    pub state: i32,
    /// The path.
    pub path: String,
}

impl WatchEvent {
    const CHANGES: [(i32, EventKind); 4] = [
        (1, EventKind::Created),
        (2, EventKind::Deleted),
        (3, EventKind::DataChanged),
        (4, EventKind::ChildrenChanged),
    ];

    /// Returns the event that a connected client gets for a change of `path`.
    pub fn of(kind: EventKind, path: String) -> Self {
        let kind = Self::CHANGES.iter().find(|known| known.1 == kind).map_or(-1, |known| known.0);
        WatchEvent { kind, state: 3, path }
    }

    /// Returns the change of the node; `None` for other events.
    pub fn change(&self) -> Option<EventKind> {
        Self::CHANGES.iter().find(|known| known.0 == self.kind).map(|known| known.1)
    }
}

field_order! { WatchEvent: kind, state, path }
