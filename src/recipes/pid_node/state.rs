//! The states of a PID node, as its task reports them and as its guard shows them.

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use crate::model::origin::Origin;
use crate::model::{Error, Lease, Result, Session};
use crate::recipes::common::{Released, Token};
use crate::runtime::background::or_pending;

pub(super) const OP: &str = "pid_node";

/// The policy for a path that already has the node of another process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PidPolicy {
    /// Fail, unless the node expires within 1.5 session timeouts, as the node of a crashed process does.
    ///
    /// [`Wait::within`](crate::recipes::Wait::within) shortens that wait. The call fails without waiting if the node is
    /// persistent, is in use in this session, or has the default contents of a process that is running on this host.
    #[default]
    Fail,
    /// Wait until it is deleted.
    Wait,
    /// Replace it. A process whose node was replaced gives up: the last process wins. A node that is not
    /// ephemeral is never replaced, so the result is `NodeExists`.
    Replace,
}

/// The state of a [`PidGuard`](super::PidGuard).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PidState {
    /// The session is connected, and the node existed when it was last seen. This is [no guarantee of
    /// exclusion](super::PidGuard#no-exclusion).
    Held,
    /// The node may not exist. The session is disconnected or has just reconnected, the node is being created again, or
    /// the guard waits for the deletion of another node at the path.
    Suspended,
    /// The node is given up; [`PidGuard::lost`](super::PidGuard::lost) returns the reason. Final.
    Lost,
}

/// Why a pid node was given up.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PidLoss {
    /// Another process has a node at the path. These are its contents.
    Taken(Bytes),
    /// The node cannot be created again.
    Failed(Error),
    /// It was released.
    Released,
}

/// The state of the background task.
#[derive(Clone, Debug)]
pub(super) enum TaskState {
    /// The node is not known to be gone.
    Created(SeenNode),
    /// Has the session of the last node.
    Recreating(Session),
    /// Why it ended, and whether the node was held until then.
    Ended(PidLoss, Released),
}

/// A node that the task has created.
#[derive(Clone, Debug)]
pub(super) struct SeenNode {
    /// The lease, which is never renewed.
    pub(super) lease: Lease,
    pub(super) token: Token,
    /// The [connection](Session::connection) on which a reply has last shown the node.
    pub(super) seen_on: Option<u64>,
}

impl SeenNode {
    pub(super) fn is_held(&self) -> bool {
        let is_seen = self.seen_on.is_some() && self.seen_on == self.lease.session().connection();
        is_seen && self.lease.is_valid()
    }

    /// Waits until the lease or the connection is lost.
    pub(super) async fn suspended(&self) {
        tokio::select! {
            _ = self.lease.lost() => {}
            () = self.lease.session().connection_changed(self.seen_on) => {}
        }
    }
}

pub(super) fn state_of(task_state: &TaskState) -> PidState {
    match task_state {
        TaskState::Created(node) if node.is_held() => PidState::Held,
        TaskState::Ended(..) => PidState::Lost,
        TaskState::Created(_) | TaskState::Recreating(_) => PidState::Suspended,
    }
}

/// Waits for a state other than `last`. Returns `None` after `Lost`.
pub(super) async fn next_state(
    task_state: &mut watch::Receiver<TaskState>,
    last: Option<PidState>,
) -> Option<PidState> {
    if last == Some(PidState::Lost) {
        return None;
    }
    loop {
        let (state, held) = match &*task_state.borrow_and_update() {
            now @ TaskState::Created(held) => (state_of(now), Some(held.clone())),
            now => (state_of(now), None),
        };
        if Some(state) != last {
            return Some(state);
        }
        // A lease or a connection can be lost before the background task has noticed.
        let held = held.filter(|_| state == PidState::Held);
        tokio::select! {
            () = or_pending(held.as_ref().map(SeenNode::suspended)) => {}
            changed = task_state.changed() => if changed.is_err() {
                // The background task has exited, so the node is gone.
                return Some(PidState::Lost);
            },
        }
    }
}

/// A request of the guard to set the contents. The task does the write, so that no later node has older contents.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) contents: Bytes,
    pub(super) origin: Origin,
    pub(super) done: oneshot::Sender<Result<()>>,
}

impl From<Error> for PidLoss {
    fn from(err: Error) -> Self {
        PidLoss::Failed(err.with_op(OP))
    }
}
