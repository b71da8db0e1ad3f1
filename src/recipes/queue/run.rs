//! `Queue::run`: the loop of a worker, which takes items and runs the caller's handler for each.

use std::fmt;
use std::future::pending;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{Either, FusedFuture as _, select};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};
use tokio::task::unconstrained;
use tracing::warn;

use super::removal::Removal;
use super::{Claim, Queue, SetAsideReason};
use crate::model::{BoxError, Error, ErrorKind, Multi, Result, Stage, error_chain};
use crate::recipes::common::{
    Grant, Wait, acquire_unless_stopped, lost_or_signalled, signal_on_stop,
};
use crate::runtime::background::sleep;
use crate::runtime::backoff::Backoff;

/// The delays of items whose handler has met an outage, in a row.
const OUTAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// In an outage, a worker pauses for this fraction of an item's delay. Otherwise it would rewrite a backlog at full speed.
const OUTAGE_PAUSE_DIVISOR: u32 = 32;
/// The delay of an item after its first failed attempt. It doubles with each further one.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The item that the handler of [`Queue::run`] works on. It dereferences to the [`Grant`] of its claim.
///
/// Clones do not keep the item claimed after the handler has ended.
#[derive(Clone)]
pub struct Delivery {
    /// `None` once the handler has ended.
    claim: Arc<Mutex<Option<Claim>>>,
    grant: Arc<Grant>,
    name: String,
    data: Bytes,
    attempt: Option<u32>,
    stop: watch::Receiver<bool>,
}

impl Delivery {
    fn new(claim: Claim, stop: watch::Receiver<bool>) -> Self {
        Delivery {
            grant: claim.guard.grant.clone(),
            name: claim.name().into(),
            data: claim.data().clone(),
            attempt: claim.attempt(),
            claim: Arc::new(Mutex::new(Some(claim))),
            stop,
        }
    }

    /// The name with which the item was stored. It stays the same across attempts.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The item's data.
    pub fn data(&self) -> &Bytes {
        &self.data
    }

    /// The number of this attempt, from 1. `None` unless the layout is native.
    pub fn attempt(&self) -> Option<u32> {
        self.attempt
    }

    /// Removes the item and applies `ops` in one transaction, so that `ops` are applied at most once for this item.
    ///
    /// Afterwards the item stays removed, whatever the handler returns.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::Queue;
    /// use zkcells::{ConnExt, MemoryConn, Mode, Multi};
    /// let conn = MemoryConn::new();
    /// let queue = Queue::new(conn.clone(), "/app/jobs");
    /// queue.put("a.png").await?;
    /// let (_, done) = conn.exists_watch("/app/a.png").await?;
    /// let run = queue.run(async { drop(done.await) }, async |job| {
    ///     let result = format!("/app/{}", str::from_utf8(job.data())?);
    ///     Ok(job.ack_with(Multi::new().create(result, "resized", Mode::Persistent)).await?)
    /// });
    /// run.await?;
    /// assert!(queue.list().await?.is_empty());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`Claim::ack_with`], and `Revoked` after the handler has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction is applied or not.
    pub async fn ack_with(&self, ops: impl Into<Multi>) -> Result<()> {
        match &mut *self.claim.lock().await {
            Some(claim) => claim.ack_with(ops).await,
            None => Err(Error::new("ack", self.path(), ErrorKind::Revoked)
                .with_detail("its handler has ended")),
        }
    }

    /// Waits until the run is asked to stop, or the claim has ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn stopped(&self) {
        unconstrained(lost_or_signalled(&self.grant, self.stop.clone())).await;
    }

    /// Waits until the claim is lost. An acknowledgement also ends the claim, but is no loss.
    async fn lost_without_ack(&self) {
        self.grant.lost().await;
        // The lock waits for an acknowledgement in flight.
        let is_done = self.claim.lock().await.as_ref().is_some_and(is_acknowledged);
        if is_done {
            pending().await
        }
    }
}

fn is_acknowledged(claim: &Claim) -> bool {
    matches!(claim.guard.removal, Removal::Done)
}

impl Deref for Delivery {
    type Target = Grant;

    fn deref(&self) -> &Grant {
        &self.grant
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("name", &self.name)
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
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
    /// | fails with an error of this crate that is not the item's fault: an outage of any cell, a timeout, a lost guard, rejected credentials or an unknown cell | is postponed by up to 30 s, and uses no attempt |
    /// | fails with any other error | uses an attempt. It is retried after 1 s, then 2 s, and so on up to a minute, or is set aside after its [last attempt](Self::with_max_attempts) |
    /// | is still running when the claim is lost | is delivered again, and uses an attempt. **The handler is dropped** at its next await, except that a running `ack_with` first finds out its outcome |
    ///
    /// If the queue's own cell is down, the item cannot be postponed. That outage then costs each item in progress one
    /// attempt, as a crash does, so allow several attempts.
    ///
    /// Each failure is logged. An error of this crate is also recognized inside your own error, as its `source` or as a
    /// part of its `Display`, but not after you have turned it into a `String`. Because a timeout uses no attempt, **a
    /// job that always times out is never set aside**. To make timeouts use up attempts, return an error of your own
    /// for them.
    ///
    /// When `stop` completes, the handler is notified through [`Delivery::stopped`], and the run waits for it to
    /// return. The handler may finish its item, or cancel its waits with `.until(job.stopped())` and return their
    /// `Cancelled`, which uses no attempt. If the queue's cell is down, the run then waits for the outcome of the
    /// [acknowledgement](Claim::ack), which takes over a minute by default. To stop sooner, drop the future.
    ///
    /// For several items at a time, call `run` in several tasks, on clones of the queue. The layouts of other libraries
    /// have no delays, so a failed item is released at once, and this worker pauses instead.
    ///
    /// # Errors
    ///
    /// The permanent errors of [`take`](Self::take) and [`Claim::ack`], such as `NoAuth`. Once the run has taken an
    /// item, it keeps trying if its credentials are rejected, or if a reload has removed its cell. Errors of the
    /// handler never end the run.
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

    /// Like [`run`](Self::run), but decodes each item as [`take_json`](Self::take_json) does.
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
            let (stop_sender, signal) = watch::channel(false);
            let delivery = Delivery::new(claim, signal);
            let working = handle(delivery.clone(), |delivery| handler(value, delivery));
            let Some((claim, result)) = signal_on_stop(stop.as_mut(), &stop_sender, working).await
            else {
                continue;
            };
            let pause = match result {
                Ok(()) => {
                    outages.reset();
                    acknowledge(claim).await?;
                    continue;
                }
                Err(err) => self.give_back(claim, err, stop.is_terminated(), &mut outages).await,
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
        let doublings = claim.attempt().unwrap_or(1).saturating_sub(1);
        let delay = match (is_cancelled, is_outage) {
            (true, _) => Duration::ZERO,
            (_, true) => outages.next_delay(),
            _ => FIRST_RETRY_DELAY
                .saturating_mul(2_u32.saturating_pow(doublings))
                .min(MAX_RETRY_DELAY),
        };
        let path = claim.ticket.item.clone();
        let outcome = if is_acknowledged(&claim) {
            Ok("it is acknowledged already".to_owned())
        } else if claim.attempt().is_none() {
            claim.release().await;
            Err("it is released".to_owned())
        } else {
            let moved = if is_cancelled || is_outage {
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
            warn!(target: "zkcells::recipes", path = path.as_str(), error, warning, "a queue item has failed");
        }
        if outcome.is_err() {
            Some(delay)
        } else {
            is_outage.then_some(delay / OUTAGE_PAUSE_DIVISOR)
        }
    }
}

/// Runs `handler`, and returns the claim with its result. If the claim is lost first, it returns `None`.
async fn handle<F: Future>(
    delivery: Delivery,
    handler: impl FnOnce(Delivery) -> F,
) -> Option<(Claim, F::Output)> {
    let own = delivery.clone();
    // The loss comes first, because a busy handler uses up Tokio's cooperative budget.
    let lost = Box::pin(unconstrained(delivery.lost_without_ack()));
    let result = match select(lost, Box::pin(async { handler(own).await })).await {
        Either::Left(_) => None,
        Either::Right((result, _)) => Some(result),
    };
    let claim = delivery.claim.lock().await.take()?;
    if result.is_none() {
        warn!(target: "zkcells::recipes", path = claim.ticket.item.as_str(), "the claim of a queue item is lost");
    }
    Some((claim, result?))
}

/// Removes the item of `claim`, unless its handler has done that. After an outage, it is delivered again.
async fn acknowledge(mut claim: Claim) -> Result<()> {
    match claim.ack_with(Multi::new()).await {
        Err(_) if is_acknowledged(&claim) => Ok(()),
        Err(err) if err.rules().is_outlasted(Stage::Established) => {
            warn!(target: "zkcells::recipes", path = claim.ticket.item.as_str(), error = %err, "a queue item may be delivered again");
            Ok(())
        }
        acknowledged => acknowledged,
    }
}
