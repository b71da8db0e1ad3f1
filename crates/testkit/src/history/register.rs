//! The sequential model of one node, for the linearizability check of a recorded history.
//!
//! The checker tries orders of the recorded calls. `step` decides whether a call can come next.

use zkcells::{ErrorKind, Version};

/// The state of a node: its version and a number that identifies its data. `None` if the node is absent.
pub(super) type Held = Option<(i32, usize)>;

/// A call on a node with its reply.
#[derive(Clone, Debug)]
pub(super) enum RegisterStep {
    Create { data: usize, end: WriteResult },
    Set { data: usize, version: Version, end: WriteResult },
    Delete { version: Version, end: WriteResult },
    Read { seen: Held },
    Exists { seen: Option<i32> },
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteResult {
    /// Success, with the new version if the reply shows it reliably.
    Done(Option<i32>),
    /// Rejected because of the node's state.
    Refused(ErrorKind),
    /// Outcome unknown. A write that was never applied can be ordered last, where no call observes it.
    Maybe,
}

impl WriteResult {
    /// Whether the result fits a write that leads to `next`.
    fn allows(self, next: Result<Held, ErrorKind>) -> bool {
        match (self, next) {
            (WriteResult::Maybe, _) => true,
            (WriteResult::Done(Some(version)), Ok(next)) => {
                next.is_some_and(|(now, _)| now == version)
            }
            (WriteResult::Done(None), Ok(_)) => true,
            (WriteResult::Refused(outcome), Err(kind)) => outcome == kind,
            _ => false,
        }
    }
}

/// Applies `step` to `state`. Returns whether the recorded reply is possible, and the next state.
pub(super) fn step(state: &Held, step: &RegisterStep) -> (bool, Held) {
    let (end, next) = match step {
        RegisterStep::Read { seen } => return (seen == state, *state),
        RegisterStep::Exists { seen } => {
            return (*seen == state.map(|(version, _)| version), *state);
        }
        RegisterStep::Create { data, end } => {
            let free = state.is_none();
            (end, if free { Ok(Some((0, *data))) } else { Err(ErrorKind::NodeExists) })
        }
        RegisterStep::Set { data, version, end } => {
            (end, at(state, *version).map(|now| Some((now.wrapping_add(1), *data))))
        }
        RegisterStep::Delete { version, end } => (end, at(state, *version).map(|_| None)),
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
