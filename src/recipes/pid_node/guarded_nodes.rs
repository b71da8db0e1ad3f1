//! `GuardedNodes`: shows which nodes of a session are being deleted because their guards were dropped.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Some nodes of one session, each with a reference that lives as long as its guard.
#[derive(Clone, Debug, Default)]
pub(super) struct GuardedNodes(Arc<Mutex<HashMap<Key, Weak<()>>>>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Key {
    Czxid(i64),
    /// The name of the node, because its path depends on the connection, and a random id.
    Create(String, u64),
}

/// Keeps a node in `GuardedNodes`. Drop it once the node is deleted.
#[derive(Debug)]
pub(super) struct GuardedNode {
    nodes: GuardedNodes,
    key: Key,
}

impl GuardedNodes {
    pub(super) fn add(&self, czxid: i64, guard: Weak<()>) -> GuardedNode {
        self.insert(Key::Czxid(czxid), guard)
    }

    /// Adds the node that a create is about to make. Its `czxid` stays unknown if the create is abandoned.
    pub(super) fn add_create(&self, name: &str, guard: Weak<()>) -> GuardedNode {
        self.insert(Key::Create(name.to_owned(), fastrand::u64(..)), guard)
    }

    fn insert(&self, key: Key, guard: Weak<()>) -> GuardedNode {
        self.0.lock().insert(key.clone(), guard);
        GuardedNode { nodes: self.clone(), key }
    }

    /// Whether the guard of a node of the session was dropped, and the node is not known to be deleted yet.
    pub(super) fn is_being_deleted(&self, name: &str, czxid: i64) -> bool {
        let nodes = self.0.lock();
        let is_dropped = |guard: &Weak<()>| guard.strong_count() == 0;
        let may_have_made_it =
            |key: &Key| matches!(key, Key::Create(created, _) if created == name);
        match nodes.get(&Key::Czxid(czxid)) {
            Some(guard) => is_dropped(guard),
            None => nodes.iter().any(|(key, guard)| may_have_made_it(key) && is_dropped(guard)),
        }
    }
}

impl Drop for GuardedNode {
    fn drop(&mut self) {
        self.nodes.0.lock().remove(&self.key);
    }
}
