//! Watches that are set on the server, and their events. Dropping a watcher removes its watch.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use zookeeper_client as zk;

use crate::model::EventKind;

/// The watch that a request has set on the server.
pub(crate) enum ServerWatch {
    Once(PendingEvent),
    Tree(TreeWatcher),
}

/// A one-shot watch that has not fired. It resolves to `None` if only the state of the connection changed.
pub(crate) type PendingEvent = BoxFuture<'static, Option<EventKind>>;

/// A persistent recursive watch.
pub(crate) struct TreeWatcher(pub(super) zk::PersistentWatcher);

/// The events that a recursive watch had ready.
#[derive(Default)]
pub(crate) struct EventBatch {
    pub(crate) events: Vec<NodeEvent>,
    /// Whether the session has ended. Polling the watcher again would make the client crate panic.
    pub(crate) is_last: bool,
}

/// A change of a node.
pub(crate) struct NodeEvent {
    pub(crate) kind: EventKind,
    /// The path as the server sent it. `ZkPath` may reject it.
    pub(crate) path: String,
}

pub(super) fn pending_event(watcher: zk::OneshotWatcher) -> PendingEvent {
    watcher.changed().map(|event| kind_of(&event)).boxed()
}

impl TreeWatcher {
    /// Waits until the server reports something, and returns all events that are ready. Cancel-safe.
    pub(crate) async fn next_events(&mut self) -> EventBatch {
        let mut batch = EventBatch::default();
        let mut next = Some(self.0.changed().await);
        while let Some(event) = next {
            match kind_of(&event) {
                Some(EventKind::SessionEnded) => return EventBatch { is_last: true, ..batch },
                Some(kind) => batch.events.push(NodeEvent { kind, path: event.path }),
                None => {}
            }
            next = self.0.changed().now_or_never();
        }
        batch
    }
}

/// Returns the kind of `event`; `None` if only the state of the connection changed.
fn kind_of(event: &zk::WatchedEvent) -> Option<EventKind> {
    match event.event_type {
        zk::EventType::NodeCreated => Some(EventKind::Created),
        zk::EventType::NodeDeleted => Some(EventKind::Deleted),
        zk::EventType::NodeDataChanged => Some(EventKind::DataChanged),
        zk::EventType::NodeChildrenChanged => Some(EventKind::ChildrenChanged),
        zk::EventType::Session if event.session_state.is_terminated() => {
            Some(EventKind::SessionEnded)
        }
        _ => None,
    }
}
