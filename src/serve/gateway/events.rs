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
use crate::watch::{Event, EventKind, WatchKind};

/// How many nodes are compared at once after a gap.
const COMPARE_BATCH: usize = 1000;

impl Core {
    /// Fires the watches on the changed node. A create or delete also fires the parent's child watches.
    pub(super) fn on_change(&self, upstream: &Upstream, event: &Event) {
        self.broadcast_change(&event.path);
        self.fire(upstream, &event.path, event.kind);
        if event.kind != EventKind::DataChanged
            && let Some(parent) = event.path.parent()
        {
            self.fire(upstream, &parent, EventKind::ChildrenChanged);
        }
    }

    /// Sends `path` to the HTTP change streams.
    fn broadcast_change(&self, path: &ZkPath) {
        if self.changes.receiver_count() > 0 {
            // Fails only if the last stream has just ended.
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

    /// Handles a gap in the upstream watch: events at and below `root` may have been lost.
    pub(super) fn on_gap(&self, upstream: &Arc<Upstream>, root: &ZkPath) {
        self.broadcast_change(root);
        // Persistent watches promise every event, so their clients are disconnected and read again.
        let clients = self.clients();
        for client in upstream.persistent_watchers(root) {
            if let Some(client) = clients.get(&client) {
                client.cut();
            }
        }
        drop(clients);
        let seen = upstream.recorded_stats(root);
        if let (false, Some(core)) = (seen.is_empty(), self.this.upgrade()) {
            let upstream = upstream.clone();
            self.runtime.spawn(async move { core.compare(&upstream, seen).await });
        }
    }

    /// Reads the nodes in `seen` again, and fires the watches of those that have changed.
    pub(super) async fn compare(&self, upstream: &Upstream, seen: Vec<(ZkPath, Option<Stat>)>) {
        for part in seen.chunks(COMPARE_BATCH) {
            let reads: Vec<_> = part.iter().map(|(path, _)| Read::Exists(path.clone())).collect();
            // Without a reply, the connection has broken again, and there will be another comparison.
            let Ok(found) = upstream.conn.read_many(reads).await else { return };
            for ((path, before), now) in part.iter().zip(found) {
                let Ok(ReadReply::Exists(now)) = now else { continue };
                let (data, list) = (
                    WatchKind::Data.missed(*before, now),
                    WatchKind::Children.missed(*before, now),
                );
                for kind in data.into_iter().chain(list.filter(|list| Some(*list) != data)) {
                    self.fire(upstream, path, kind);
                }
                upstream.record_stat(path.as_str(), now);
            }
        }
    }
}
