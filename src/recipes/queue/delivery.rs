//! `Delivery`: the item of a handler, and the run of one handler under the item's claim.
//!
//! Only [`run_handler`] owns the claim. A `Delivery` has a weak reference, so the claim is released even if the worker's
//! future is dropped while a clone lives on.

use std::any::Any;
use std::future::pending;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, mem};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{Either, select};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::unconstrained;

use super::claim::Claim;
use crate::model::panics::contain;
use crate::model::{BoxError, Error, ErrorKind, Multi, Result};
use crate::recipes::common::{Grant, lost_or_signalled};

/// The item that the handler of [`Queue::run`](super::Queue::run) works on. It dereferences to the [`Grant`] of its claim.
///
/// The handler's result decides what happens to the item, unless the handler has called [`ack_with`](Self::ack_with),
/// [`postpone`](Self::postpone), [`retry_after`](Self::retry_after) or [`set_aside`](Self::set_aside).
///
/// Clones do not keep the item claimed after the handler has returned, has panicked or was dropped. Only a call that a
/// clone has already started is finished first.
#[derive(Clone)]
pub struct Delivery {
    state: Weak<Mutex<ClaimState>>,
    grant: Arc<Grant>,
    name: String,
    data: Bytes,
    attempt: Option<u32>,
    stop: watch::Receiver<bool>,
}

/// What a handler has done with its claim.
pub(super) enum ClaimState {
    /// The handler has not given the item back. It may have acknowledged it.
    Kept(Box<Claim>),
    /// The handler has delayed the item, or set it aside.
    Moved,
    /// The claim was dropped without a confirmed move, so the item may be ready again at once.
    Released,
}

impl Delivery {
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
    /// Afterwards the handler runs on, and the item stays removed, whatever the handler returns.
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
    /// The errors of [`Claim::ack_with`], and `Revoked` after the item was given back or the handler has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction is applied or not.
    pub async fn ack_with(&self, ops: impl Into<Multi>) -> Result<()> {
        match &mut *self.lock("ack").await? {
            ClaimState::Kept(claim) => claim.ack_with(ops).await,
            _ => Err(self.given_back("ack")),
        }
    }

    /// Gives the item back without using an attempt. No worker takes it for `delay`.
    ///
    /// Afterwards the handler runs on without the claim, and its result no longer affects the item.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use {std::time::Duration, zkcells::{MemoryConn, recipes::Queue}};
    /// let queue = Queue::new(MemoryConn::new(), "/app/jobs").with_max_attempts(5);
    /// queue.put("send mail").await?;
    /// let shutdown = tokio::sync::Notify::new();
    /// let run = queue.run(shutdown.notified(), async |job| {
    ///     // The mail server is down for maintenance.
    ///     job.postpone(Duration::from_secs(600)).await?;
    ///     shutdown.notify_one();
    ///     Ok(())
    /// });
    /// run.await?;
    /// assert_eq!(queue.list().await?[0].attempts, Some(0));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - The errors of [`Claim::postpone`], such as `BadArguments` unless the layout is native. The item is given back
    ///   even then, so a handler that ignores the error and returns `Ok` does not remove it.
    /// - `BadArguments` after the item was acknowledged.
    /// - `Revoked` after the item was given back or the handler has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped once it has started, the item is given back with or without the delay. Without the
    /// delay, the attempt counts.
    #[doc(alias = "snooze")]
    pub async fn postpone(&self, delay: Duration) -> Result<()> {
        self.give_back("postpone", |claim| claim.postpone(delay)).await
    }

    /// Like [`postpone`](Self::postpone), but uses an attempt. Use it to choose your own delay after a failure.
    ///
    /// After the item's last attempt, the worker that takes it after `delay` sets it aside.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// # use {std::time::Duration, zkcells::{MemoryConn, recipes::Queue}};
    /// let queue = Queue::new(MemoryConn::new(), "/app/jobs").with_max_attempts(5);
    /// queue.put("send mail").await?;
    /// let shutdown = tokio::sync::Notify::new();
    /// let run = queue.run(shutdown.notified(), async |job| {
    ///     // The mailbox is full.
    ///     job.retry_after(Duration::from_secs(24 * 3600)).await?;
    ///     shutdown.notify_one();
    ///     Ok(())
    /// });
    /// run.await?;
    /// assert_eq!(queue.list().await?[0].attempts, Some(1));
    /// # Ok(()) }
    /// ```
    ///
    /// Errors and cancel safety are the same as for `postpone`.
    pub async fn retry_after(&self, delay: Duration) -> Result<()> {
        self.give_back("retry_after", |claim| claim.retry_after(delay)).await
    }

    /// Sets the item aside at once, as [`Claim::set_aside`] does. Use it if no retry can succeed.
    ///
    /// Afterwards the handler runs on without the claim, and its result no longer affects the item.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::{Queue, SetAsideReason};
    /// let queue = Queue::new(zkcells::MemoryConn::new(), "/app/jobs");
    /// queue.put("send mail").await?;
    /// let shutdown = tokio::sync::Notify::new();
    /// let run = queue.run(shutdown.notified(), async |job| {
    ///     // The address does not exist.
    ///     job.set_aside().await?;
    ///     shutdown.notify_one();
    ///     Ok(())
    /// });
    /// run.await?;
    /// assert_eq!(queue.list().await?[0].reason, Some(SetAsideReason::Rejected));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The same as for [`postpone`](Self::postpone), except that it works in every layout.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped once it has started, the item is either set aside or given back.
    #[doc(alias = "dead letter")]
    pub async fn set_aside(&self) -> Result<()> {
        self.give_back("set_aside", Claim::set_aside).await
    }

    /// Waits until the run is asked to stop, or the claim has ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn stopped(&self) {
        unconstrained(lost_or_signalled(&self.grant, self.stop.clone())).await;
    }

    async fn give_back<F>(&self, op: &'static str, move_item: impl FnOnce(Claim) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let mut state = self.lock(op).await?;
        // The state changes before the move, so that the worker does not remove an item whose move has failed.
        match mem::replace(&mut *state, ClaimState::Released) {
            ClaimState::Kept(claim) if !claim.is_acknowledged() => {
                move_item(*claim).await?;
                *state = ClaimState::Moved;
                Ok(())
            }
            acknowledged @ ClaimState::Kept(_) => {
                *state = acknowledged;
                Err(Error::new(op, self.path(), ErrorKind::BadArguments)
                    .with_detail("this claim has already been acknowledged"))
            }
            given_back => {
                *state = given_back;
                Err(self.given_back(op))
            }
        }
    }

    async fn lock(&self, op: &'static str) -> Result<OwnedMutexGuard<ClaimState>> {
        let ended =
            || Error::new(op, self.path(), ErrorKind::Revoked).with_detail("its handler has ended");
        Ok(self.state.upgrade().ok_or_else(ended)?.lock_owned().await)
    }

    fn given_back(&self, op: &'static str) -> Error {
        Error::new(op, self.path(), ErrorKind::Revoked).with_detail("this claim has already ended")
    }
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

/// Runs `handler`, and returns the state of `claim` with the handler's result, in which a panic is an error.
///
/// If the claim is lost first, it drops the handler and returns `None`.
pub(super) async fn run_handler<F>(
    claim: Claim,
    stop: watch::Receiver<bool>,
    handler: impl FnOnce(Delivery) -> F,
) -> Option<(ClaimState, Result<(), BoxError>)>
where
    F: Future<Output = Result<(), BoxError>>,
{
    let grant = claim.guard.grant.clone();
    let name = claim.name().to_owned();
    let data = claim.data().clone();
    let attempt = claim.attempt();
    let state = Arc::new(Mutex::new(ClaimState::Kept(Box::new(claim))));
    let delivery =
        Delivery { state: Arc::downgrade(&state), grant: grant.clone(), name, data, attempt, stop };
    let lost = Box::pin(unconstrained(lost_while_kept(&grant, &state)));
    let handling = Box::pin(AssertUnwindSafe(async { handler(delivery).await }).catch_unwind());
    // The loss comes first, because a busy handler uses up Tokio's cooperative budget.
    let result = match select(lost, handling).await {
        Either::Left(((), handling)) => {
            contain(|| drop(handling));
            None
        }
        Either::Right((result, _)) => {
            Some(result.unwrap_or_else(|panic| Err(panic_error(&*panic))))
        }
    };
    let last_state = mem::replace(&mut *state.lock().await, ClaimState::Released);
    Some((last_state, result?))
}

/// Waits until the claim is lost. The handler's own calls also end the claim, but that is no loss.
async fn lost_while_kept(grant: &Grant, state: &Mutex<ClaimState>) {
    grant.lost().await;
    // The lock waits for a call in flight.
    let is_lost =
        matches!(&*state.lock().await, ClaimState::Kept(claim) if !claim.is_acknowledged());
    if !is_lost {
        pending().await
    }
}

fn panic_error(panic: &(dyn Any + Send)) -> BoxError {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    match formatted.or_else(|| panic.downcast_ref::<&str>().copied()) {
        Some(message) => format!("the handler has panicked: {message}").into(),
        None => "the handler has panicked".into(),
    }
}
