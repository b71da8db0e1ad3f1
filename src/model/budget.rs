//! Keeps Tokio's cooperative budget from blocking the futures that callers poll.
//!
//! Tokio's channels, timers and `select!` are pending once a task has spent its budget, until the task yields. Under
//! another executor's `block_on`, it never yields. So whatever a caller polls runs `unconstrained`. Calls and busy streams
//! use a `Budget` instead, because a loop over their results must still let other tasks run.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop::{RestoreOnPending, has_budget_remaining, poll_proceed, unconstrained};

/// Spends a unit of the task's budget for each result. Without one, it yields once, and then continues.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    has_yielded: bool,
}

impl Budget {
    /// Calls `poll`, which is not constrained by the budget.
    pub(crate) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let unit = spare_unit(cx);
        if unit.is_none() && !std::mem::replace(&mut self.has_yielded, true) {
            // Tokio's own yield would defer this wake-up until its scheduler runs.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let result = ready!(poll_unconstrained(cx, poll));
        self.has_yielded = false;
        if let Some(unit) = unit {
            unit.made_progress();
        }
        Poll::Ready(result)
    }
}

/// Takes a unit, unless it is the last one, without which the caller's own `select!` would hang under `block_on`.
fn spare_unit(cx: &mut Context<'_>) -> Option<RestoreOnPending> {
    if !has_budget_remaining() {
        return None;
    }
    let Poll::Ready(unit) = poll_proceed(cx) else { return None };
    // Dropping the unit restores it.
    has_budget_remaining().then_some(unit)
}

/// Awaits `future` with a [`Budget`].
pub(crate) async fn budgeted<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut budget = Budget::default();
    poll_fn(|cx| budget.poll(cx, |cx| future.as_mut().poll(cx))).await
}

/// Like `unconstrained`, for a function that polls.
pub(crate) fn poll_unconstrained<T>(
    cx: &mut Context<'_>,
    poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    pin!(unconstrained(poll_fn(poll))).poll(cx)
}
