//! `Closing`: the callers of `close`, and how long they wait for earlier calls.

use crate::conn::{CLOSE_TIMEOUT, Responder};
use crate::model::Moment;

/// The progress of `close`.
#[derive(Default)]
pub(crate) struct Closing {
    deadline: Option<Moment>,
    waiting: Vec<Responder<()>>,
}

impl Closing {
    /// Starts to close, unless that has begun. There is no `caller` if the last clone of the connection was dropped.
    pub(crate) fn start(&mut self, caller: Option<Responder<()>>, now: Moment) {
        self.deadline.get_or_insert(now.plus(CLOSE_TIMEOUT));
        self.waiting.extend(caller);
    }

    pub(crate) fn has_started(&self) -> bool {
        self.deadline.is_some()
    }

    /// When to stop waiting for replies; `None` while the connection is open.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.deadline
    }

    /// Gives the remaining calls more time, because the server is still responding.
    pub(crate) fn replied(&mut self) {
        if let Some(deadline) = &mut self.deadline {
            *deadline = Moment::after(CLOSE_TIMEOUT);
        }
    }

    /// Replies to all callers that are waiting.
    pub(crate) fn notify_callers(&mut self) {
        for caller in self.waiting.drain(..) {
            caller.send(Ok(()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_extends_the_wait_but_a_second_close_does_not() {
        let mut closing = Closing::default();
        closing.replied();
        assert!(!closing.has_started());
        let now = Moment::now();
        closing.start(None, now.minus(CLOSE_TIMEOUT));
        closing.start(None, now);
        assert_eq!(closing.deadline(), Some(now));
        closing.replied();
        assert!(closing.deadline() >= Some(now.plus(CLOSE_TIMEOUT)));
    }
}
