//! The sequential model of one node, for the linearizability check of a recorded history.
//!
//! The checker tries orders of the recorded calls. `step` decides whether a call can come next.

use crate::model::{ErrorKind, Version};

/// The state of a node: its version and a number that identifies its data. `None` if the node is absent.
pub(super) type Held = Option<(i32, usize)>;

/// A call on a node with its reply.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Create { data: usize, end: End },
    Set { data: usize, version: Version, end: End },
    Delete { version: Version, end: End },
    Read { seen: Held },
    Exists { seen: Option<i32> },
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Success, with the new version if the reply shows it reliably.
    Done(Option<i32>),
    /// Refused because of the node's state.
    Refused(ErrorKind),
    /// Outcome unknown. A write that was never applied can be ordered last, where no call observes it.
    Maybe,
}

impl End {
    /// Whether the result fits a write that leads to `next`.
    fn allows(self, next: Result<Held, ErrorKind>) -> bool {
        match (self, next) {
            (End::Maybe, _) => true,
            (End::Done(Some(version)), Ok(next)) => next.is_some_and(|(now, _)| now == version),
            (End::Done(None), Ok(_)) => true,
            (End::Refused(outcome), Err(kind)) => outcome == kind,
            _ => false,
        }
    }
}

/// Applies `step` to `state`. Returns whether the recorded reply is possible, and the next state.
pub(super) fn step(state: &Held, step: &Step) -> (bool, Held) {
    let (end, next) = match step {
        Step::Read { seen } => return (seen == state, *state),
        Step::Exists { seen } => return (*seen == state.map(|(version, _)| version), *state),
        Step::Create { data, end } => {
            let free = state.is_none();
            (end, if free { Ok(Some((0, *data))) } else { Err(ErrorKind::NodeExists) })
        }
        Step::Set { data, version, end } => {
            (end, at(state, *version).map(|now| Some((now.wrapping_add(1), *data))))
        }
        Step::Delete { version, end } => (end, at(state, *version).map(|_| None)),
    };
    (end.allows(next), next.unwrap_or(*state))
}

/// The version of the node, if a write that expects `version` succeeds.
fn at(state: &Held, version: Version) -> Result<i32, ErrorKind> {
    match (state, version) {
        (None, _) => Err(ErrorKind::NoNode),
        (Some((now, _)), Version::Exact(expected)) if *now != expected => {
            Err(ErrorKind::BadVersion)
        }
        (Some((now, _)), _) => Ok(*now),
    }
}
