//! `Queue::run`: the loop of a worker, which takes items and runs the caller's handler for each.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{FusedFuture as _, select};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::unconstrained;
use tracing::warn;

use super::delivery::{ClaimState, Delivery, run_handler};
use super::{Claim, Queue, SetAsideReason};
use crate::model::{BoxError, ErrorKind, Multi, Result, Stage, ZkPath, error_chain};
use crate::recipes::common::{Wait, acquire_unless_stopped, signal_on_stop};
use crate::runtime::background::sleep;
use crate::runtime::backoff::Backoff;

/// The delays of items whose handler has met an outage, in a row.
const OUTAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// In an outage, a worker pauses for this fraction of an item's delay. Otherwise it would rewrite a backlog at full speed.
const OUTAGE_PAUSE_DIVISOR: u32 = 32;
/// The delays of an item whose attempts are unlimited, and the pauses of a worker that cannot delay an item.
const SHORT_DELAYS: RetryDelays =
    RetryDelays { first: Duration::from_secs(1), factor: 2, max: Duration::from_secs(60) };
/// The delays of an item whose attempts are limited. A few attempts must outlast an outage of the handler's database,
/// whose errors look like any others.
const LONG_DELAYS: RetryDelays =
    RetryDelays { first: Duration::from_secs(10), factor: 6, max: Duration::from_secs(3600) };

/// Delays that grow with each failed attempt of an item.
struct RetryDelays {
    first: Duration,
    factor: u32,
    max: Duration,
}

impl RetryDelays {
    /// Returns the delay after `attempt`, which is `None` in layouts that do not count attempts.
    fn after(&self, attempt: Option<u32>) -> Duration {
        let earlier_attempts = attempt.unwrap_or(1).saturating_sub(1);
        self.first.saturating_mul(self.factor.saturating_pow(earlier_attempts)).min(self.max)
    }
}

impl Queue {
    /// Runs `handler` for one item after the other, until `stop` completes. It keeps running through outages.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::Queue;
    /// use zkcells::{ConnExt, MemoryEnsemble};
    /// let conn = MemoryEnsemble::from_json(r#"{"/app/width": 320}"#)?.connect();
    /// let queue = Queue::new(conn.clone(), "/app/jobs").with_max_attempts(5);
    /// queue.put("a.png").await?;
    /// // In a service: async { tokio::signal::ctrl_c().await.ok(); }
    /// let shutdown = tokio::time::sleep(std::time::Duration::from_millis(100));
    /// let run = queue.run(shutdown, async |job| {
    ///     let width = conn.get("/app/width").await?; // an outage of another cell uses no attempt
    ///     println!("resizing {:?} to {:?}", job.data(), width.data);
    ///     Ok(())
    /// });
    /// run.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// | if the handler | the item |
    /// |---|---|
    /// | returns `Ok` | is removed |
    /// | fails with an error of this crate that is not the item's fault: an outage of another cell, a timeout, a lost guard, rejected credentials or an unknown cell | is postponed by up to 30 s, and uses no attempt |
    /// | fails with any other error, or panics | uses an attempt, and is retried after a delay. After its [last attempt](Self::with_max_attempts), it is set aside |
    /// | fails or panics after `stop` has completed | is ready again at once, and uses no attempt |
    /// | has called [`ack_with`](Delivery::ack_with), [`postpone`](Delivery::postpone), [`retry_after`](Delivery::retry_after) or [`set_aside`](Delivery::set_aside) | stays as that call has left it, whatever the handler returns |
    /// | is still running when the claim is lost | is delivered again, and uses an attempt. **The handler is dropped** at its next await, except that a running call of its [`Delivery`] first finds out its outcome |
    ///
    /// If attempts are limited, the delays are 10 s, 1 min, 6 min, 36 min, and then an hour. So five attempts outlast an
    /// outage of 43 minutes of your own database. Without a limit, the delays are 1 s, 2 s, and so on up to a minute.
    /// [Retries take turns with new items](Claim::retry_after), so jobs that keep failing do not starve the others.
    ///
    /// If the queue's own cell is down, the item can be neither removed nor postponed. So an outage that outlasts one
    /// request, 10 s by default, can cost each item in progress an attempt, even if the session survives and the handler
    /// has succeeded. Allow several attempts.
    ///
    /// Each failure is logged. An error of this crate is also recognized inside your own error, as its `source` or as a
    /// part of its `Display`, but not after you have turned it into a `String`. Because a timeout uses no attempt, **a
    /// job that always times out is never set aside**. To make timeouts use up attempts, return an error of your own
    /// for them.
    ///
    /// When `stop` completes, the handler is notified through [`Delivery::stopped`], and the run waits for it to
    /// return. The handler may finish its item, or give up and return any error, for example the `Cancelled` of a wait
    /// with `.until(job.stopped())`. If the queue's cell is down, the run then waits for the outcome of the
    /// [acknowledgement](Claim::ack), which takes over a minute by default. To stop sooner, drop the future.
    ///
    /// For several items at a time, call `run` in several tasks, on clones of the queue. The layouts of other libraries
    /// have no delays, so a failed item is released at once, and this worker pauses instead, for a second, or for up to
    /// 30 s in an outage.
    ///
    /// # Mutable state
    ///
    /// The handler's future cannot borrow a captured variable mutably, so keep such state in Tokio's mutex. You can hold
    /// that mutex across an await, and a panic does not poison it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use tokio::sync::{Mutex, Notify};
    /// let queue = zkcells::recipes::Queue::new(zkcells::MemoryConn::new(), "/app/jobs");
    /// queue.put_all(["a.png", "b.png"]).await?;
    /// let resized = Mutex::new(Vec::new());
    /// let shutdown = Notify::new();
    /// let run = queue.run(shutdown.notified(), async |job| {
    ///     let mut resized = resized.lock().await;
    ///     resized.push(job.data().clone());
    ///     if resized.len() == 2 {
    ///         shutdown.notify_one();
    ///     }
    ///     Ok(())
    /// });
    /// run.await?;
    /// assert_eq!(resized.into_inner(), ["a.png", "b.png"]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The permanent errors of [`take`](Self::take) and [`Claim::ack`], such as `NoAuth`. Once the run has taken an
    /// item, it keeps trying if its credentials are rejected, or if a reload has removed its cell. Errors of the
    /// handler never end the run. Nor do its panics, unless your program is built with `panic = "abort"`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the handler, and gives its item back. That uses an attempt.
    #[doc(alias = "consume", alias = "work")]
    pub async fn run<F>(
        &self,
        stop: impl Future<Output = ()>,
        mut handler: impl FnMut(Delivery) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), BoxError>>,
    {
        let take = |this: Queue| {
            Wait::new("take", &self.path, async move |limit| Ok(((), this.take_one(&limit).await?)))
        };
        self.run_with(stop, take, |(), delivery| handler(delivery)).await
    }

    /// Like [`run`](Self::run), but decodes each item as [`take_json`](Self::take_json) does. So it leaves an item that is
    /// not a valid `T` to other workers.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// let queue = zkcells::recipes::Queue::new(zkcells::MemoryConn::new(), "/app/jobs");
    /// queue.put_json(&[640, 480]).await?;
    /// let shutdown = tokio::time::sleep(std::time::Duration::from_millis(100));
    /// let run = queue.run_json(shutdown, async |size: [u32; 2], _job| {
    ///     assert_eq!(size, [640, 480]);
    ///     Ok(())
    /// });
    /// run.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Errors and cancel safety are the same as for `run`.
    pub async fn run_json<T, F>(
        &self,
        stop: impl Future<Output = ()>,
        handler: impl FnMut(T, Delivery) -> F,
    ) -> Result<()>
    where
        T: DeserializeOwned + Send,
        F: Future<Output = Result<(), BoxError>>,
    {
        self.run_with(stop, |this| this.take_json(), handler).await
    }

    async fn run_with<'a, T: Send + 'a, F>(
        &self,
        stop: impl Future<Output = ()>,
        take: impl Fn(Queue) -> Wait<'a, (T, Claim)>,
        mut handler: impl FnMut(T, Delivery) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), BoxError>>,
    {
        let mut stop = pin!(stop.fuse());
        let mut outages = OUTAGE_BACKOFF;
        let mut stage = Stage::Called;
        while !stop.is_terminated() {
            // On that connection, a stop waits until an item whose claim is in flight has been given back.
            let take = |conn| take(Queue { conn, ..self.clone() });
            let taken = acquire_unless_stopped(&self.conn, stage, stop.as_mut(), take);
            let Some((value, claim)) = unconstrained(taken).await? else { break };
            stage = Stage::Established;
            let item = claim.ticket.item.clone();
            let attempt = claim.attempt();
            let (stop_sender, signal) = watch::channel(false);
            let working = run_handler(claim, signal, |delivery| handler(value, delivery));
            let Some((state, result)) = signal_on_stop(stop.as_mut(), &stop_sender, working).await
            else {
                warn!(target: "zkcells::recipes", path = item.as_str(), "the claim of a queue item is lost");
                continue;
            };
            let pause = match (state, result) {
                (ClaimState::Kept(claim), Ok(())) => {
                    outages.reset();
                    acknowledge(*claim).await?;
                    None
                }
                (ClaimState::Kept(claim), Err(err)) => {
                    self.give_back(*claim, err, stop.is_terminated(), &mut outages).await
                }
                (state, result) => {
                    if let Err(err) = result {
                        log_failure(&item, &error_chain(&*err).0, "its handler has given it back");
                    }
                    matches!(state, ClaimState::Released).then(|| SHORT_DELAYS.after(attempt))
                }
            };
            if let Some(pause) = pause.filter(|_| !stop.is_terminated()) {
                unconstrained(select(&mut stop, pin!(sleep(pause)))).await;
            }
        }
        Ok(())
    }

    /// Postpones the item whose handler has failed with `err`, or sets it aside. Returns how long this worker must pause.
    async fn give_back(
        &self,
        claim: Claim,
        err: BoxError,
        is_stopped: bool,
        outages: &mut Backoff,
    ) -> Option<Duration> {
        let (error, causes) = error_chain(&*err);
        let is_outage =
            causes.iter().any(|(_, cause)| cause.rules().is_outlasted(Stage::Established));
        let is_cancelled =
            is_stopped && causes.iter().any(|(kind, _)| *kind == ErrorKind::Cancelled);
        let (delay, pause_if_not_moved) = if is_stopped {
            (Duration::ZERO, Duration::ZERO)
        } else if is_outage {
            let delay = outages.next_delay();
            (delay, delay)
        } else {
            let delays = if self.max_attempts.is_some() { LONG_DELAYS } else { SHORT_DELAYS };
            (delays.after(claim.attempt()), SHORT_DELAYS.after(claim.attempt()))
        };
        let path = claim.ticket.item.clone();
        let outcome = if claim.is_acknowledged() {
            Ok("it is acknowledged already".to_owned())
        } else if claim.attempt().is_none() {
            claim.release().await;
            Err("it is released".to_owned())
        } else {
            let moved = if is_stopped || is_outage {
                claim
                    .postpone(delay)
                    .await
                    .map(|()| format!("it is postponed by {delay:.1?}, and keeps its attempts"))
            } else if claim.is_last_attempt() {
                claim
                    .set_aside_for(SetAsideReason::Attempts)
                    .await
                    .map(|new| format!("it is set aside as {new}"))
            } else {
                claim.retry_after(delay).await.map(|()| format!("it is retried in {delay:?}"))
            };
            moved.map_err(|err| format!("it could not be moved: {err}"))
        };
        let (Ok(warning) | Err(warning)) = &outcome;
        if !is_cancelled {
            log_failure(&path, &error, warning);
        }
        if outcome.is_err() {
            Some(pause_if_not_moved)
        } else {
            is_outage.then_some(delay / OUTAGE_PAUSE_DIVISOR)
        }
    }
}

fn log_failure(item: &ZkPath, error: &str, warning: &str) {
    warn!(target: "zkcells::recipes", path = item.as_str(), error, warning, "a queue item has failed");
}

/// Removes the item of `claim`, unless its handler has done that. After an outage, it is delivered again.
async fn acknowledge(mut claim: Claim) -> Result<()> {
    match claim.ack_with(Multi::new()).await {
        Err(_) if claim.is_acknowledged() => Ok(()),
        // The error of a lost claim has the path of the claim instead.
        Err(err) if err.kind() == ErrorKind::Revoked && claim.ticket.item == err.path() => {
            warn!(target: "zkcells::recipes", path = err.path(), "another client has deleted or changed a queue item");
            Ok(())
        }
        Err(err) if err.rules().is_outlasted(Stage::Established) => {
            warn!(target: "zkcells::recipes", path = claim.ticket.item.as_str(), error = %err, "a queue item may be delivered again");
            Ok(())
        }
        acknowledged => acknowledged,
    }
}
