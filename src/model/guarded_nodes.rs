//! `GuardedNodes`: shows which nodes of a session are being deleted because their guards were dropped.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Some nodes of one session by their `czxid`, each with a reference that lives as long as its guard.
#[derive(Clone, Debug, Default)]
pub(crate) struct GuardedNodes(Arc<Mutex<HashMap<i64, Weak<()>>>>);

/// Keeps a node in `GuardedNodes`. Drop it once the node is deleted.
#[derive(Debug)]
pub(crate) struct GuardedNode {
    nodes: GuardedNodes,
    czxid: i64,
}

impl GuardedNodes {
    pub(crate) fn add(&self, czxid: i64, guard: Weak<()>) -> GuardedNode {
        self.0.lock().insert(czxid, guard);
        GuardedNode { nodes: self.clone(), czxid }
    }

    /// Whether the guard of the node was dropped, and the node is not known to be deleted yet.
    pub(crate) fn is_being_deleted(&self, czxid: i64) -> bool {
        self.0.lock().get(&czxid).is_some_and(|guard| guard.strong_count() == 0)
    }
}

impl Drop for GuardedNode {
    fn drop(&mut self) {
        self.nodes.0.lock().remove(&self.czxid);
    }
}
