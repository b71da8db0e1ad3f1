//! `GuardedNodes`: shows which nodes of a session are being deleted because their guards were dropped.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Some nodes of one session, each with a reference that lives as long as its guard.
#[derive(Clone, Debug, Default)]
pub(crate) struct GuardedNodes(Arc<Mutex<HashMap<Key, Weak<()>>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    Czxid(i64),
    /// A random id, because the node's create has no reply yet.
    Create(u64),
}

/// Keeps a node in `GuardedNodes`. Drop it once the node is deleted.
#[derive(Debug)]
pub(crate) struct GuardedNode {
    nodes: GuardedNodes,
    key: Key,
}

impl GuardedNodes {
    /// Adds the node with `czxid`. Without that, adds the node that a create is about to make.
    pub(crate) fn add(&self, czxid: Option<i64>, guard: Weak<()>) -> GuardedNode {
        let key = czxid.map_or_else(|| Key::Create(fastrand::u64(..)), Key::Czxid);
        self.0.lock().insert(key, guard);
        GuardedNode { nodes: self.clone(), key }
    }

    /// Whether the guard of the session's node with `czxid` was dropped, and the node is not known to be deleted yet.
    ///
    /// For a node that was not added, it is whether an abandoned create may have made it.
    pub(crate) fn is_being_deleted(&self, czxid: i64) -> bool {
        let nodes = self.0.lock();
        let is_dropped = |guard: &Weak<()>| guard.strong_count() == 0;
        match nodes.get(&Key::Czxid(czxid)) {
            Some(guard) => is_dropped(guard),
            None => {
                nodes.iter().any(|(key, guard)| matches!(key, Key::Create(_)) && is_dropped(guard))
            }
        }
    }
}

impl Drop for GuardedNode {
    fn drop(&mut self) {
        self.nodes.0.lock().remove(&self.key);
    }
}
