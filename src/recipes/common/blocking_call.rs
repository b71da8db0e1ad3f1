//! `Wait`: the awaitable that blocking recipe calls such as `Lock::acquire` return.
//!
//! Callers add a timeout with `within`, or cancellation with `until`. The recipe gets a `WaitLimit`.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::unconstrained;

use crate::conn::spans::in_wait_span;
use crate::model::origin::as_long_wait;
use crate::model::{Error, ErrorKind, IntoDeadline, Moment, Result, ZkPath};
use crate::runtime::background::{or_pending, sleep};

/// Extra time at the deadline, so that the error can report what the wait was for.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// A wait that starts when it is awaited. It has no timeout by default.
///
/// A `Wait` does not borrow its recipe, so `tokio::spawn(lock.acquire())` works. The exceptions are the waits of
/// `Membership` and `Queue::requeue`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::time::Duration;
/// use zkcells::recipes::Lock;
/// use zkcells::{ErrorKind, MemoryConn};
/// let lock = Lock::new(MemoryConn::new(), "/app/lock");
/// let guard = lock.acquire().await?;
/// let err = lock.acquire().within(Duration::from_millis(50)).await.unwrap_err();
/// assert_eq!(err.kind(), ErrorKind::Timeout);
/// let shutdown = async { /* a signal arrives */ };
/// let err = lock.acquire().until(shutdown).await.unwrap_err();
/// assert_eq!(err.kind(), ErrorKind::Cancelled);
/// # Ok(()) }
/// ```
///
/// # Calls that may not wait
///
/// With a timeout of zero, a call fails as soon as it would have to wait for another client. The error is `Timeout`,
/// or `NodeExists` for [`Group::join`](crate::recipes::Group::join) and with
/// [`PidPolicy::Fail`](crate::recipes::PidPolicy::Fail). A method such as
/// [`Lock::try_acquire`](crate::recipes::Lock::try_acquire) returns `None` instead.
///
/// A follower can lag, and show a holder that has already released. So before one of these calls gives up, it confirms
/// the result with a [`sync`](crate::ConnExt::sync) and a second read, unless it has just written. Each `sync` is a
/// commit of the whole ensemble, so if you have many clients, let them wait instead of polling.
///
/// These calls do not wait for an outage to end, so they can also fail with these errors:
///
/// - `NotSent` if no server was reachable.
/// - `Timeout` if no server responded in time.
/// - `OutcomeUnknown` if a write got no reply. If it has created a contender's node, that node is deleted in the
///   background.
/// - `SessionExpired` if the session has ended, or may have.
///
/// They can also fail with `ConnectionLoss`, if the connection reports that for a read.
///
/// If a `try_` method returns one of these errors, that does not mean that another client holds the lock. A lock call
/// that fails holds nothing, so you can try again after a pause. After `OutcomeUnknown`, the lock can look held until
/// the call's node is deleted. A failed [`QueueLock::try_acquire`](crate::recipes::QueueLock::try_acquire) is
/// different: its node can stay, and may already hold the lock.
///
/// Each request has its usual deadline, 10 s by default. However, a call that is releasing a node can wait until the
/// lease of that node expires, and finding out the outcome of a write can take two session timeouts, or one minute
/// for a `put`.
#[must_use = "it does nothing until it is awaited"]
pub struct Wait<'a, T> {
    /// `Err` if the path is bad; the first poll returns that error.
    limit: Result<WaitLimit>,
    stop: Option<BoxFuture<'a, ()>>,
    start: Option<Start<'a, T>>,
    running: BoxFuture<'a, Result<T>>,
}

type Work<'a, T> = Box<dyn FnOnce(WaitLimit) -> BoxFuture<'a, Result<T>> + Send + 'a>;

type Start<'a, T> =
    Box<dyn FnOnce(WaitLimit, BoxFuture<'a, Error>) -> BoxFuture<'a, Result<T>> + Send + 'a>;

impl<'a, T: Send + 'a> Wait<'a, T> {
    /// Sets a timeout: a `Duration` from now, or an `Instant`. When it expires, the wait fails with `Timeout`, and the
    /// error says what it waited for.
    ///
    /// The timeout also covers servers that are not up yet. If none is ever reached, barriers, puts and
    /// [`wait_for`](crate::recipes::wait_for) fail with `NotSent` instead.
    ///
    /// With [`Duration::ZERO`] or a past instant, the call [may not wait](Wait#calls-that-may-not-wait).
    pub fn within(mut self, deadline: impl IntoDeadline) -> Self {
        if let Ok(limit) = &mut self.limit {
            limit.deadline = Some(deadline.into_deadline()).filter(|it| !it.is_past());
            limit.may_wait = limit.deadline.is_some();
        }
        self
    }

    /// Fails the wait with `Cancelled` when `stop` completes. If you call `until` several times, any of the futures
    /// cancels the wait.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'a) -> Self {
        let earlier = self.stop.take();
        self.stop = Some(Box::pin(async move {
            tokio::select! {
                () = or_pending(earlier) => {}
                () = stop => {}
            }
        }));
        self
    }

    /// Returns the result, or `None` if the recipe would have to wait for another client.
    pub(crate) async fn without_waiting(self) -> Result<Option<T>> {
        let limit = self.limit.clone();
        match self.within(Duration::ZERO).await {
            Err(err)
                if err.kind() == ErrorKind::Timeout && limit.is_ok_and(|it| it.has_waited()) =>
            {
                Ok(None)
            }
            done => done.map(Some),
        }
    }

    /// Creates a wait that fails with `err`.
    pub(crate) fn failed(err: Error) -> Self {
        Wait::new(err.op(), &Err(err), |_| std::future::pending())
    }

    /// Creates a wait that runs `work` and drops it at the limit. If the wait is cancelled already, `work` does not
    /// start. Errors name `op` and `path`.
    pub(crate) fn new<F>(
        op: &'static str,
        path: &Result<ZkPath>,
        work: impl FnOnce(WaitLimit) -> F + Send + 'a,
    ) -> Self
    where
        F: Future<Output = Result<T>> + Send + 'a,
    {
        Wait::from_work(op, path, Box::new(move |limit| Box::pin(work(limit))))
    }

    /// The part of [`new`](Self::new) that is compiled once for each `T`, and not for each recipe.
    fn from_work(op: &'static str, path: &Result<ZkPath>, work: Work<'a, T>) -> Self {
        Wait::with_end(op, path, async move |limit, mut end| {
            // Otherwise a loop of calls that never have to wait would never see its stop signal.
            if let Poll::Ready(err) = futures::poll!(&mut end) {
                return Err(err);
            }
            tokio::select! {
                biased;
                done = work(limit) => done,
                err = end => Err(err),
            }
        })
    }

    /// Same as [`new`](Self::new), for a recipe that must clean up at the limit. `work` gets a second argument:
    /// a future that resolves to the `Timeout` or `Cancelled` error.
    pub(crate) fn with_end<F>(
        op: &'static str,
        path: &Result<ZkPath>,
        work: impl FnOnce(WaitLimit, BoxFuture<'a, Error>) -> F + Send + 'a,
    ) -> Self
    where
        F: Future<Output = Result<T>> + Send + 'a,
    {
        let limit = path.clone().map(|path| WaitLimit::none(op, path));
        Wait {
            limit: limit.map_err(|err| err.with_op(op)),
            stop: None,
            start: Some(Box::new(move |limit, end| {
                let work = unconstrained(as_long_wait(work(limit.clone(), end)));
                let path = limit.path.clone();
                let wait = async move { work.await.map_err(|err| limit.final_error(err)) };
                in_wait_span(op, &path, Box::pin(wait))
            })),
            running: Box::pin(std::future::pending()),
        }
    }
}

impl<T> Future for Wait<'_, T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(start) = self.start.take() {
            let limit = self.limit.clone()?;
            let end = limit.clone().end(self.stop.take());
            self.running = start(limit, Box::pin(end));
        }
        self.running.as_mut().poll(cx)
    }
}

impl<T> fmt::Debug for Wait<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wait").field("limit", &self.limit).finish_non_exhaustive()
    }
}

/// The recipe's side of a `Wait`: the deadline, and the error to report when the deadline passes.
///
/// | `may_wait` | `deadline` | the wait times out |
/// |---|---|---|
/// | `true` | `None` | never |
/// | `true` | `Some` | at the deadline, or up to `DEADLINE_GRACE` later if no error is recorded yet |
/// | `false` | `None` | as soon as the recipe records an error, as with `set_wait_reason` |
#[derive(Clone, Debug)]
pub(crate) struct WaitLimit {
    pub(crate) op: &'static str,
    pub(crate) path: ZkPath,
    /// Whether the recipe may wait for other clients. After an error, [`pause_after`](Self::pause_after) decides.
    pub(crate) may_wait: bool,
    pub(crate) deadline: Option<Moment>,
    /// The error if the limit is reached now. Unset until the recipe waits for something.
    error: Arc<watch::Sender<Option<Error>>>,
    has_written: Arc<AtomicBool>,
    /// How many replies a call that may not wait has lost.
    pub(super) lost_replies: Arc<AtomicU32>,
    pub(super) has_synced: Arc<AtomicBool>,
}

impl WaitLimit {
    /// Returns a limit without a deadline.
    pub(crate) fn none(op: &'static str, path: ZkPath) -> Self {
        let error = Arc::new(watch::Sender::new(None));
        WaitLimit {
            op,
            path,
            may_wait: true,
            deadline: None,
            error,
            has_written: Arc::default(),
            lost_replies: Arc::default(),
            has_synced: Arc::default(),
        }
    }

    /// Returns an error with the operation name and the path of the wait.
    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        Error::new(self.op, &self.path, kind)
    }

    /// Records what the recipe waits for. Returns the `Timeout` error that reports it.
    pub(crate) fn set_wait_reason(&self, what: impl Into<String>) -> Error {
        self.set_timeout_error(self.error(ErrorKind::Timeout).with_detail(what))
    }

    /// Records that the recipe waits for its servers. `why` is the detail of the request that has failed, if any.
    pub(crate) fn set_outage_reason(&self, why: Option<&str>) {
        let mut err = self.error(ErrorKind::Timeout);
        if let Some(why) = why {
            err = err.with_detail(why);
        }
        self.set_timeout_error(err.for_lack_of_servers());
    }

    /// Records the error that the wait fails with if the deadline passes now.
    pub(crate) fn set_timeout_error(&self, err: Error) -> Error {
        self.error.send_replace(Some(err.clone()));
        err
    }

    /// Forgets the recorded error, because its cause has passed.
    pub(super) fn clear_timeout_error(&self) {
        self.error.send_replace(None);
    }

    /// Returns the recorded `Timeout` error. If there is none, records one without a reason.
    pub(crate) fn timeout_error(&self) -> Error {
        let recorded = self.error.borrow().clone().filter(|err| err.kind() == ErrorKind::Timeout);
        recorded.unwrap_or_else(|| self.set_timeout_error(self.error(ErrorKind::Timeout)))
    }

    /// Records that the call may have a lasting effect from now on, so that no error claims that a retry is safe.
    pub(crate) fn note_write(&self) {
        self.has_written.store(true, Ordering::Relaxed);
    }

    /// Whether the recipe has found that it must wait.
    pub(crate) fn has_waited(&self) -> bool {
        self.error.borrow().is_some()
    }

    /// Returns `err` as the caller of the wait gets it.
    fn final_error(&self, err: Error) -> Error {
        let err = if self.has_waited() { err } else { err.for_lack_of_servers() };
        err.with_op(self.op).after_write_if(self.has_written.load(Ordering::Relaxed))
    }

    /// Returns the error that ends the wait, at the deadline or when `stop` completes.
    async fn end(self, stop: Option<BoxFuture<'_, ()>>) -> Error {
        tokio::select! {
            biased;
            err = self.timed_out() => err,
            () = or_pending(stop) => self.error(ErrorKind::Cancelled),
        }
    }

    /// Returns the recorded error at the deadline. Without `may_wait`, returns as soon as one is recorded.
    async fn timed_out(&self) -> Error {
        let mut error = self.error.subscribe();
        let has_reason = async { drop(error.wait_for(Option::is_some).await) };
        match self.deadline {
            None if self.may_wait => std::future::pending().await,
            None => has_reason.await,
            Some(deadline) => {
                sleep(deadline.remaining()).await;
                tokio::select! {
                    biased;
                    () = has_reason => {}
                    () = sleep(DEADLINE_GRACE) => {}
                }
            }
        }
        let error = self.error.borrow().clone();
        error.unwrap_or_else(|| self.error(ErrorKind::Timeout).for_lack_of_servers())
    }
}
