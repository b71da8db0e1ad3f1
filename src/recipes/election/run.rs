//! `Election::run`: campaigns in a loop, and runs the caller's task whenever this process leads.

use std::future::Future;
use std::ops::{ControlFlow, Deref};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::FusedFuture as _;
use futures::future::{Either, select};
use tokio::sync::watch;
use tokio::task::unconstrained;

use super::{Election, OP};
use crate::model::{BoxError, Moment, Result, Stage};
use crate::recipes::common::{
    Grant, Released, acquire_unless_stopped, lost_or_signalled, run_held, signal_on_stop,
    work_result,
};
use crate::runtime::background::sleep;
use crate::runtime::backoff::Backoff;

/// A task that returns sooner has probably failed, and may fail again.
const SHORT_TASK: Duration = Duration::from_secs(1);
/// The pauses after short tasks in a row.
const SHORT_TASK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The handle to the leadership that the task of [`Election::run`] gets. Clones do not delay resigning.
#[derive(Clone, Debug)]
pub struct Leadership {
    held: Arc<Grant>,
    stop: watch::Receiver<bool>,
}

impl Leadership {
    /// Waits until `stop` has completed, or the leadership has ended.
    ///
    /// In a `biased` `select!`, put it first, as with [`Grant::lost`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[doc(alias = "Stop")]
    #[doc(alias = "Interrupted")]
    pub async fn stopped(&self) {
        unconstrained(lost_or_signalled(&self.held, self.stop.clone())).await;
    }
}

impl Deref for Leadership {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.held
    }
}

impl Election {
    /// Runs `task` whenever this process leads, until the task breaks or `stop` completes.
    ///
    /// **When the leadership is lost, the task is dropped** at its next await, its result does not count, and the run
    /// campaigns again. Tasks that it has spawned are not dropped. Write with
    /// [`Grant::multi`](crate::recipes::Grant::multi), which the servers reject after a loss.
    ///
    /// When `stop` completes, the task is notified through [`Leadership::stopped`], and the run waits for it to return.
    /// So cancel the task's waits, as in `queue.take().until(leader.stopped())`, and pass their `Cancelled` on with
    /// `?`. The run notices `stop` only when the task yields, so a loop whose awaits are always ready must call
    /// `yield_now`.
    ///
    /// If a standby is stopped, it waits up to 2 s until its node is deleted, so that its exit does not delay a
    /// failover. After that, the deletion continues in the background.
    ///
    /// If the task returns `Continue`, the run resigns and campaigns again. After a task that ran for less than a
    /// second, it pauses first. These pauses double from about 100 ms up to 5 s. If the task never breaks, name the
    /// type: `ControlFlow::<()>::Continue(())`.
    ///
    /// While the task runs, the node `leader` is written again if another client deletes it or clears its data.
    ///
    /// Returns the value of `Break`, or `None` if `stop` has ended the run.
    ///
    /// `async move |leadership| { … }` does not compile if it uses a value that it owns, because the task's future
    /// cannot borrow from the closure ("async closure does not implement `FnMut`"). Leave out `move` to borrow such
    /// values, or clone them for each call:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::future::pending;
    /// use std::ops::ControlFlow;
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::{Counter, Election};
    /// let conn = MemoryConn::new();
    /// let terms = Counter::new(conn.clone(), "/app/terms");
    /// let election = Election::new(conn, "/app/election");
    /// let service = tokio::spawn(async move {
    ///     let run = election.run(pending(), move |leadership| {
    ///         let terms = terms.clone();
    ///         async move {
    ///             assert!(leadership.is_valid());
    ///             Ok(ControlFlow::Break(terms.add(1).await?))
    ///         }
    ///     });
    ///     run.await
    /// });
    /// assert_eq!(service.await.unwrap()?, Some(1));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - Any error of the task, even a transient one, unless the leadership was lost. This crate's `Error` is returned
    ///   unchanged, and any other error becomes the source of an `Aborted`. But once `stopped` has completed, a
    ///   `Cancelled` is treated as `Continue`.
    /// - The permanent errors of [`campaign`](Self::campaign), such as `NoAuth`. After a transient error, the run
    ///   campaigns again. Once it has led, it also keeps trying if its credentials are rejected, or if a reload has
    ///   removed its cell.
    /// - `NoNode` if a [required parent](Self::with_required_parent) is missing, or is deleted during the run.
    /// - `BadArguments` if it campaigns again behind a candidate of another library or layout, even a standby.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the task and resigns in the background.
    #[doc(alias = "RunTask")]
    #[doc(alias = "ElectorTask")]
    pub async fn run<T, F>(
        &self,
        stop: impl Future<Output = ()>,
        mut task: impl FnMut(Leadership) -> F,
    ) -> Result<Option<T>>
    where
        F: Future<Output = Result<ControlFlow<T>, BoxError>>,
    {
        let path = self.path.clone().map_err(|err| err.with_op(OP))?;
        let mut stop = pin!(stop.fuse());
        let mut pauses = SHORT_TASK_BACKOFF;
        let campaign = |conn| {
            let mut election = self.clone();
            election.queue.conn = conn;
            election.campaign()
        };
        let mut stage = Stage::Called;
        loop {
            let leader = acquire_unless_stopped(&self.queue.conn, stage, stop.as_mut(), campaign);
            let Some(leader) = unconstrained(leader).await? else { return Ok(None) };
            stage = Stage::Established;
            let started = Moment::now();
            let (stop_sender, signal) = watch::channel(false);
            let leadership = Leadership { held: leader.held().clone(), stop: signal };
            let working = run_held(&leader, Box::pin(async { task(leadership).await }));
            // The announcement comes first, so that a busy task cannot starve it.
            let ended = match select(
                pin!(unconstrained(self.keep_announced(&leader))),
                pin!(signal_on_stop(stop.as_mut(), &stop_sender, working)),
            )
            .await
            {
                Either::Left((never, _)) => match never {},
                Either::Right((ended, _)) => ended,
            };
            let is_short = started.elapsed() < SHORT_TASK;
            let ended = ended.map(|ended| work_result(ended, &path, &stop_sender));
            // The outer error of `ended` is a lost leadership, and the inner one is the task's. The result of the task
            // does not count after a loss, even if only the release discovers that loss.
            match (leader.release().await, ended) {
                (Released::WasLost, _) | (_, Err(_) | Ok(Ok(ControlFlow::Continue(())))) => {}
                (_, Ok(Ok(ControlFlow::Break(result)))) => return Ok(Some(result)),
                (_, Ok(Err(err))) => return Err(err),
            }
            if stop.is_terminated() {
                return Ok(None);
            }
            if is_short {
                let pause = pin!(sleep(pauses.next_delay()));
                if let Either::Left(_) = unconstrained(select(&mut stop, pause)).await {
                    return Ok(None);
                }
            } else {
                pauses.reset();
            }
        }
    }
}
