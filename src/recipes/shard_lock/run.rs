//! `ShardLock::run`, the loop of a worker: acquire a range, do the work, check for a reshard, acquire again.

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use futures::future::{Fuse, FusedFuture as _};
use tokio::task::unconstrained;

use super::guard::ShardGuard;
use super::shard::{RunSignals, Shard};
use super::{OP, ShardLock};
use crate::model::{BoxError, Result, Stage};
use crate::recipes::common::{
    RETRY_PAUSE, Released, acquire_unless_stopped, run_held, signal_on_stop, work_result,
};
use crate::runtime::background::sleep;

impl ShardLock {
    /// Acquires a range, does `work` on it, and starts again after each reshard.
    ///
    /// The work runs once for each range. Its result indicates whether this worker is done:
    ///
    /// - `Break(value)` means that the worker is done. The range is acknowledged, and the run returns `Some(value)`.
    ///   But if a reshard is [pending](Shard::check), because a worker crashed, released early or joined, the worker
    ///   waits for another range instead, and the work runs again.
    /// - `Continue(())` means that the worker is never done. It holds the range until a reshard is requested, and then
    ///   acquires another range. To pick up new rows meanwhile, loop inside the work until [`Shard::stopped`]. If the
    ///   work never breaks, name the type: `ControlFlow::<()>::Continue(())`.
    ///
    /// When a reshard is requested or `stop` completes, the work is notified through [`Shard::stopped`]. The run then
    /// waits for the work to return, which delays all workers. **After either signal, `Break` never means done**,
    /// because the work may have skipped rows. So the range is not acknowledged, and after a reshard the work runs
    /// again. The work also runs again if [`Shard::check`] has returned `true` to it. The run notices `stop` only when
    /// the work yields, so a loop whose awaits are always ready must call `yield_now`.
    ///
    /// When the range is lost, the work is dropped at its next await, its result does not count, and another range is
    /// acquired. Before a step that must not happen after a loss, check [`Lease::is_valid`](crate::Lease::is_valid),
    /// write with [`Grant::multi`](crate::recipes::Grant::multi), or pass on
    /// [`Grant::token`](crate::recipes::Grant::token).
    ///
    /// So the work gets each row until that row is done, and gets some rows more than once. It must therefore record
    /// which rows are done.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::future::pending;
    /// use std::ops::ControlFlow;
    /// use std::sync::{Arc, Mutex};
    /// use std::time::Duration;
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::ShardLock;
    /// // A table: the position of each row, and whether it is done.
    /// let table = Arc::new(Mutex::new([(0.1, false), (0.5, false), (0.9, false)]));
    /// let shards = ShardLock::new(MemoryConn::new(), "/table");
    /// shards
    ///     .run(pending(), |shard| {
    ///         // Each call of the work gets its own clone. An `async move` closure could not own the table.
    ///         let table = table.clone();
    ///         async move {
    ///             for (position, is_done) in table.lock().unwrap().iter_mut() {
    ///                 if shard.contains(*position) && !*is_done {
    ///                     *is_done = true; // Process the row here.
    ///                 }
    ///             }
    ///             // Keep the range until the rows of all ranges are done.
    ///             while table.lock().unwrap().iter().any(|(_, is_done)| !is_done) {
    ///                 tokio::select! {
    ///                     () = shard.stopped() => return Ok(ControlFlow::Continue(())),
    ///                     () = tokio::time::sleep(Duration::from_secs(1)) => {}
    ///                 }
    ///             }
    ///             Ok(ControlFlow::Break(()))
    ///         }
    ///     })
    ///     .await?;
    /// assert!(table.lock().unwrap().iter().all(|(_, is_done)| *is_done));
    /// # Ok(()) }
    /// ```
    ///
    /// **`Some` does not mean that all rows are done**, because the lock does not know your rows. A crash is noticed
    /// only when the worker's session expires, and workers that finish before then return. So a range stays unfinished
    /// if all other workers finish before its worker fails or is stopped, or before its crash is noticed.
    ///
    /// To prevent that, keep the range until the rows of *all* ranges are done, or until [`Shard::stopped`], as the
    /// example does. Do not call `run` again while rows are unfinished: each call causes a reshard, so idle workers
    /// would keep interrupting the busy ones, and a slow row might never be done.
    ///
    /// Returns `None` if `stop` completed before the work was done. By then the work has ended and the range is
    /// released. A worker without a range waits up to 2 s until its node is deleted, and then leaves that to the
    /// background.
    ///
    /// # Errors
    ///
    /// - An error of the work ends the run without an ack, as in [`Election::run`](crate::recipes::Election::run).
    /// - Permanent errors, such as `NoAuth`, end the run. That includes an error that keeps a holder from checking for
    ///   a reshard, in which case the range is released first. A foreign child of the path ends each worker with
    ///   `BadArguments` at the next reshard.
    /// - `SessionExpired` if the connection is bound to a session that has ended.
    ///
    /// After a transient error of its own, the run pauses and acquires again. Once it has held a range, it also keeps
    /// trying if its credentials are rejected, or while its cell is removed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases in the background.
    pub async fn run<T, F>(
        &self,
        stop: impl Future<Output = ()>,
        mut work: impl FnMut(Shard) -> F,
    ) -> Result<Option<T>>
    where
        F: Future<Output = Result<ControlFlow<T>, BoxError>>,
    {
        self.path.clone().map_err(|err| err.with_op(OP))?;
        let mut stop = pin!(stop.fuse());
        let acquire = |conn| ShardLock { conn, ..self.clone() }.acquire();
        let mut stage = Stage::Called;
        while !stop.is_terminated() {
            let guard = acquire_unless_stopped(&self.conn, stage, stop.as_mut(), acquire);
            let Some(guard) = unconstrained(guard).await? else { break };
            stage = Stage::Established;
            if let Some(result) = self.work_on(guard, &mut work, stop.as_mut()).await? {
                return Ok(Some(result));
            }
        }
        Ok(None)
    }

    /// Works on one range until it is released. Returns the result if all work is done.
    async fn work_on<T, F: Future<Output = Result<ControlFlow<T>, BoxError>>>(
        &self,
        guard: ShardGuard,
        work: &mut impl FnMut(Shard) -> F,
        mut stop: Pin<&mut Fuse<impl Future<Output = ()>>>,
    ) -> Result<Option<T>> {
        loop {
            let Some(ended) = run_work_once(&guard, work, stop.as_mut()).await else {
                return Ok(None);
            };
            let state = match ended {
                Ok(state) => state,
                Err(err) => return unless_lost(guard.release().await, Err(err)),
            };
            let next = unconstrained(next_step(&guard, state, stop.as_mut())).await;
            // Without an ack, others take over what this work has left, even if this worker dies.
            let (released, result) = match next {
                Ok(NextStep::WorkAgain) => continue,
                Ok(NextStep::Ack(result)) => (guard.ack().await, Ok(Some(result))),
                Ok(NextStep::Release) => (guard.release().await, Ok(None)),
                Err(err) => (guard.release().await, Err(err.with_op(OP))),
            };
            return unless_lost(released, result);
        }
    }
}

/// The state of the work after one call.
enum WorkState<T> {
    /// It has returned `Break`.
    Done(T),
    /// It has returned `Continue`, and keeps the range until a reshard.
    Idle,
    /// `check` has returned `true` to it, so it may be unfinished, whatever it has returned.
    Interrupted,
}

/// What a worker does with its range after one call of the work.
enum NextStep<T> {
    Ack(T),
    Release,
    /// The reshard that has interrupted the work is no longer pending.
    WorkAgain,
}

/// Returns the step after work that has ended in `state`. If the work is idle, it waits for `stop` or a reshard.
async fn next_step<T>(
    guard: &ShardGuard,
    state: WorkState<T>,
    stop: Pin<&mut Fuse<impl Future<Output = ()>>>,
) -> Result<NextStep<T>> {
    // A fused future that has completed stays pending.
    if stop.is_terminated() {
        return Ok(NextStep::Release);
    }
    let without_signal = async {
        let step = match state {
            WorkState::Done(result) => NextStep::Ack(result),
            WorkState::Interrupted => NextStep::WorkAgain,
            WorkState::Idle => std::future::pending().await,
        };
        Ok(if check_for_reshard(guard).await? { NextStep::Release } else { step })
    };
    // Both signals are final and come first, so work that either has stopped is never done.
    tokio::select! {
        biased;
        () = stop => Ok(NextStep::Release),
        requested = guard.requested() => requested.map(|()| NextStep::Release),
        step = without_signal => step,
    }
}

/// Discards `result` if the release has discovered a loss, which may have happened during the work.
fn unless_lost<T>(released: Released, result: Result<Option<T>>) -> Result<Option<T>> {
    if released == Released::WasLost { Ok(None) } else { result }
}

/// Does the work once. Returns `None` if the range was lost; then the work is dropped.
async fn run_work_once<T, F: Future<Output = Result<ControlFlow<T>, BoxError>>>(
    guard: &ShardGuard,
    work: &mut impl FnMut(Shard) -> F,
    stop: Pin<&mut Fuse<impl Future<Output = ()>>>,
) -> Option<Result<WorkState<T>>> {
    let signals = Arc::new(RunSignals::default());
    let shard = guard.shard().in_run(signals.clone());
    let must_stop = async {
        tokio::select! {
            biased;
            () = stop => {}
            // An error is reported after the work.
            _ = guard.requested() => {}
        }
    };
    let working = run_held(guard, Box::pin(async { work(shard).await }));
    let ended = signal_on_stop(must_stop, &signals.stop, working).await.ok()?;
    let ended = work_result(ended, guard.lock_path(), &signals.stop);
    // Setting the signal stops the tasks that the work has spawned.
    signals.stop.send_replace(true);
    Some(ended.map(|ended| match ended {
        _ if signals.has_seen_reshard.load(Ordering::Relaxed) => WorkState::Interrupted,
        ControlFlow::Break(result) => WorkState::Done(result),
        ControlFlow::Continue(()) => WorkState::Idle,
    }))
}

/// Like [`Shard::check`], but transient errors do not end a range that is held.
async fn check_for_reshard(guard: &ShardGuard) -> Result<bool> {
    loop {
        match guard.check().await {
            Err(err) if guard.is_valid() && err.rules().is_outlasted(Stage::Established) => {
                sleep(RETRY_PAUSE).await
            }
            result => return result,
        }
    }
}
