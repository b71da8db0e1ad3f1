//! Turns changes in the cells into watch events for the gateway's clients.
//!
//! After a gap in the upstream watch, one-shot watches fire if the node's `Stat` shows a change. Clients with
//! persistent watches are disconnected, so that they read again.

use std::sync::Arc;

use super::Core;
use super::upstream::Upstream;
use crate::conn::ConnExt as _;
use crate::node::Stat;
use crate::path::ZkPath;
use crate::request::{Read, ReadReply};
use crate::watch::{Event, EventKind, List};

/// How many nodes are compared at once after a gap.
const COMPARED: usize = 1000;

impl Core {
    /// Fires the watches on the changed node. A create or delete also fires the parent's child watches.
    pub(super) fn changed(&self, upstream: &Upstream, event: &Event) {
        self.tell(&event.path);
        self.fire(upstream, &event.path, event.kind);
        if event.kind != EventKind::DataChanged
            && let Some(parent) = event.path.parent()
        {
            self.fire(upstream, &parent, EventKind::ChildrenChanged);
        }
    }

    fn tell(&self, path: &ZkPath) {
        if self.changes.receiver_count() > 0 {
            // Fails if the last one has just gone.
            let _ = self.changes.send(path.clone());
        }
    }

    pub(super) fn fire(&self, upstream: &Upstream, path: &ZkPath, kind: EventKind) {
        let fired = upstream.fire(path, kind);
        if fired.is_empty() {
            return;
        }
        let clients = self.clients();
        for client in fired {
            if let Some(client) = clients.get(&client) {
                client.notify(kind, path);
            }
        }
    }

    /// Finds out what has changed below `root` while events could be lost.
    pub(super) fn missed(&self, upstream: &Arc<Upstream>, root: &ZkPath) {
        self.tell(root);
        // These watches promise every event. A client that connects again reads again.
        let clients = self.clients();
        for client in upstream.persistent(root) {
            if let Some(client) = clients.get(&client) {
                client.cut();
            }
        }
        drop(clients);
        let seen = upstream.seen(root);
        if let (false, Some(core)) = (seen.is_empty(), self.this.upgrade()) {
            let upstream = upstream.clone();
            self.runtime.spawn(async move { core.compare(&upstream, seen).await });
        }
    }

    /// Reads the nodes in `seen` again, and fires the watches of those that have changed.
    pub(super) async fn compare(&self, upstream: &Upstream, seen: Vec<(ZkPath, Option<Stat>)>) {
        for part in seen.chunks(COMPARED) {
            let reads: Vec<_> = part.iter().map(|(path, _)| Read::Exists(path.clone())).collect();
            // Without a reply, the connection has broken again, and there will be another comparison.
            let Ok(found) = upstream.conn.read_many(reads).await else { return };
            for ((path, before), now) in part.iter().zip(found) {
                let Ok(ReadReply::Exists(now)) = now else { continue };
                let (data, list) =
                    (List::Data.missed(*before, now), List::Children.missed(*before, now));
                for kind in data.into_iter().chain(list.filter(|list| Some(*list) != data)) {
                    self.fire(upstream, path, kind);
                }
                upstream.saw(path.as_str(), now);
            }
        }
    }
}
