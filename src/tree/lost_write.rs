//! Lets an operation on a subtree continue after a write whose outcome is unknown.

use crate::model::{Error, ErrorKind, Result};

/// How often in a row an operation continues after an interruption without having made progress.
pub(super) const MAX_INTERRUPTIONS: u32 = 5;

/// Whether `err` is about a write whose request or reply was lost.
pub(super) fn is_lost(err: &Error) -> bool {
    err.kind() == ErrorKind::OutcomeUnknown
}

/// Whether `err` is about a write that was lost, or whose [`TreePin`](super::pin::TreePin) needs a new session.
pub(super) fn is_interrupted(err: &Error) -> bool {
    is_lost(err) || err.kind() == ErrorKind::SessionExpired
}

/// Calls `attempt` again after a lost write. It must be harmless to apply twice.
pub async fn repeat_if_lost<T, F>(attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut lost = 0;
    loop {
        match attempt().await {
            Err(err) if is_lost(&err) && lost < MAX_INTERRUPTIONS => lost += 1,
            done => return done.map_err(|err| err.after_write_if(lost > 0)),
        }
    }
}
