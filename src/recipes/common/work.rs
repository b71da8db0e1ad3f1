//! Runs a caller's work under a grant. The `run` of every recipe goes through `run_held`.
//!
//! Signals are polled before the work, because work that always has input uses up Tokio's cooperative budget, and
//! then every channel and timer behind it is pending. For the same reason, the futures with which callers wait for a
//! signal are `unconstrained`.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::pin;
use std::task::Poll;

use futures::future::{Either, select};
use tokio::sync::watch;
use tokio::task::unconstrained;

use super::grant::Grant;
use crate::model::{BoxError, Error, ErrorKind, Loss, ZkPath};

/// Runs `work`, and returns its result only if `held` is still valid afterwards. At a loss, the work is dropped.
///
/// Callers box `work`, because each `async fn` that it passes through would store it twice.
pub(crate) async fn run_held<T>(held: &Grant, work: impl Future<Output = T>) -> Result<T, Loss> {
    if let Some(loss) = held.loss() {
        return Err(loss);
    }
    let mut lost = pin!(held.lost());
    let mut work = pin!(work);
    poll_fn(|cx| {
        if let Poll::Ready(loss) = lost.as_mut().poll(cx) {
            return Poll::Ready(Err(loss));
        }
        // A single poll can outlast the lease, if the work blocks or the process is paused.
        work.as_mut().poll(cx).map(|done| held.loss().map_or(Ok(done), Err))
    })
    .await
}

/// Runs `work` to its end, and sets `signal` when `stop` completes.
pub(crate) async fn signal_on_stop<T>(
    stop: impl Future<Output = ()>,
    signal: &watch::Sender<bool>,
    work: impl Future<Output = T>,
) -> T {
    // `tokio::select!` would obey the budget, and `work` must not be `unconstrained`.
    match select(pin!(unconstrained(stop)), pin!(work)).await {
        Either::Left(((), work)) => {
            signal.send_replace(true);
            work.await
        }
        Either::Right((done, stop)) => {
            // In its last poll, the work may have seen the cause of `stop`, such as a shared token.
            if futures::poll!(stop).is_ready() {
                signal.send_replace(true);
            }
            done
        }
    }
}

/// Converts the error of work at `path`. After a signal, `Cancelled` only means that the work has obeyed it.
pub(crate) fn work_result<T>(
    ended: Result<ControlFlow<T>, BoxError>,
    path: &ZkPath,
    signal: &watch::Sender<bool>,
) -> Result<ControlFlow<T>, Error> {
    match ended.map_err(|err| Error::of_caller("run", path, err)) {
        Err(err) if err.kind() == ErrorKind::Cancelled && *signal.borrow() => {
            Ok(ControlFlow::Continue(()))
        }
        ended => ended,
    }
}

/// Waits until `held` is lost, or the `signal` of [`signal_on_stop`] is set.
pub(crate) async fn lost_or_signalled(held: &Grant, mut signal: watch::Receiver<bool>) {
    tokio::select! {
        _ = held.lost() => {}
        // Without a sender, the work has ended or was dropped.
        _ = signal.wait_for(|is_set| *is_set) => {}
    }
}
