//! `StatChecks`: the turns in which the views of one session compare a node with the servers.

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};

use crate::model::Moment;

/// What a view checks in its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checked {
    Root,
    OtherNode,
}

/// Two queues of views, whose heads alternate. Tokio's mutexes are fair, so each is a queue.
#[derive(Clone, Default)]
pub(super) struct StatChecks(Arc<Queues>);

#[derive(Default)]
struct Queues {
    roots: Mutex<()>,
    other_nodes: Mutex<()>,
    /// When the next check is due; `None` before the first turn.
    due: Mutex<Option<Moment>>,
}

/// The right to make the next check. Dropping it passes the turn on.
pub(super) struct CheckTurn<'a> {
    pub(super) due: MutexGuard<'a, Option<Moment>>,
    _head: MutexGuard<'a, ()>,
}

impl StatChecks {
    /// Waits until all earlier views in the queue for `checked` have had their turn.
    pub(super) async fn next_turn(&self, checked: Checked) -> CheckTurn<'_> {
        let queue = match checked {
            Checked::Root => &self.0.roots,
            Checked::OtherNode => &self.0.other_nodes,
        };
        let head = queue.lock().await;
        CheckTurn { due: self.0.due.lock().await, _head: head }
    }
}
