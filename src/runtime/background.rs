//! Background threads of this process: timers, cleanup, views, log reports.
//!
//! Each thread has its own current-thread runtime. So its timers use real time even if the caller's
//! runtime has a paused clock, and its tasks continue after the caller's runtime has shut down. The
//! threads are never joined.
//!
//! The exception is a test that follows Tokio's paused clock; see `model::paused_clock`. That clock jumps
//! ahead when its runtime is idle, so timers and cleanup must run on that runtime.
//!
//! Tasks are boxed before they are spawned, because Tokio's code for each type of task takes long to compile.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{OnceLock, mpsc};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::task::{JoinHandle, unconstrained};
use tokio::time::Sleep;
use tracing::warn;
use zkcells_os::process::start_thread;

use super::mute::mute;
use crate::model::origin::Origin;
use crate::model::panics::{contain, contain_wakeups};
use crate::model::paused_clock;

/// Drives the timers and Tokio sockets of all [sessions](super::sessions). A blocked call here stops their
/// deadlines and lease renewals.
///
/// Therefore log subscribers do not run on this thread: `tracing` events from it are discarded,
/// even from the client crate. Use [`reports`](crate::runtime::reports) instead.
pub(crate) static SESSION_IO: Background = Background::new("zkcells-io", mute);

/// Runs the cleanup of recipes and the waits of `GlobalConn`. It calls connections, which may be user code.
pub(crate) static BACKGROUND: Background =
    Background::new("zkcells-keeper", || {}).or_paused_runtime();

/// Detects a fork after the first thread has started. Comparing process ids would cost each call a system call.
static FORKS: OnceLock<forkguard::Guard> = OnceLock::new();

/// Fails in the child of a `fork`, which has the handles of its parent's threads, but not the threads.
///
/// New threads would not help: the reactor of the client crate exists once, and is shared with the parent.
pub(crate) fn check_not_forked() -> Result<(), &'static str> {
    // A guard reports each fork once, so the stored guard must stay unchanged.
    if FORKS.get().is_some_and(|guard| guard.clone().detected_fork()) {
        return Err(
            "this process was forked after it had used zkcells; fork earlier, or call exec",
        );
    }
    Ok(())
}

/// Sleeps on any runtime, by the same clock as `Moment`.
pub(crate) async fn sleep(wait: Duration) {
    // Tokio's timers are bounded; deadlines are not.
    let wait = wait.min(Duration::from_secs(1 << 25));
    if paused_clock::is_followed() {
        return tokio::time::sleep(wait).await;
    }
    let timer = SESSION_IO.timer(wait).unwrap_or_else(|_| tokio::time::sleep(wait));
    // A runtime does not survive a panic in the waker of a timer.
    unconstrained(contain_wakeups(timer)).await;
}

/// Runs `task` on the current runtime.
pub(crate) fn spawn_here(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(Box::pin(task) as BoxFuture<'static, ()>)
}

/// Waits for `future`, or forever if there is none.
pub(crate) async fn or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// A future that continues on [`BACKGROUND`] if it is dropped before its end.
pub(crate) struct Detached<T: 'static>(Option<BoxFuture<'static, T>>);

impl<T> Detached<T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Detached(Some(Box::pin(unconstrained(future))))
    }
}

impl<T> Future for Detached<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(future) = &mut self.0 else { return Poll::Pending };
        let output = ready!(future.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T> Drop for Detached<T> {
    fn drop(&mut self) {
        if let Some(future) = self.0.take()
            && let Err(why) = BACKGROUND.spawn(async { _ = future.await })
        {
            contain(|| {
                warn!(target: "zkcells::recipes", why, "cannot delete this client's node; it remains until the session ends");
            });
        }
    }
}

/// A thread with a runtime, started by its first task. If that fails, the next task tries again.
pub(crate) struct Background {
    name: &'static str,
    /// Called on the thread when it starts, and each time it wakes up.
    on_wake: fn(),
    uses_paused_runtime: bool,
    handle: OnceLock<Handle>,
    /// Held while the thread starts.
    starting: Mutex<()>,
}

impl Background {
    pub(crate) const fn new(name: &'static str, on_wake: fn()) -> Self {
        Background {
            name,
            on_wake,
            uses_paused_runtime: false,
            handle: OnceLock::new(),
            starting: Mutex::new(()),
        }
    }

    /// Runs tasks on the caller's runtime instead, if that follows Tokio's paused clock.
    pub(crate) const fn or_paused_runtime(mut self) -> Self {
        self.uses_paused_runtime = true;
        self
    }

    /// Runs `task` on the thread. Its requests are [not direct calls](crate::model::origin).
    ///
    /// # Errors
    ///
    /// The reason if the thread could not be started: the process may not start threads or open
    /// files, or it was forked.
    pub(crate) fn spawn(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), String> {
        self.spawn_boxed(Box::pin(task))
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) -> Result<(), String> {
        let runtime = if self.uses_paused_runtime && paused_clock::is_followed() {
            &Handle::current()
        } else {
            self.handle()?
        };
        runtime.spawn(Origin::Background.scope(task));
        Ok(())
    }

    fn timer(&self, wait: Duration) -> Result<Sleep, String> {
        let _guard = self.handle()?.enter();
        Ok(tokio::time::sleep(wait))
    }

    pub(super) fn handle(&self) -> Result<&Handle, String> {
        check_not_forked()?;
        if let Some(handle) = self.handle.get() {
            return Ok(handle);
        }
        // This comes first, because the child of a fork could inherit the lock while it is held.
        let guard = forkguard::Guard::try_new().ok().ok_or("no memory for a fork handler")?;
        FORKS.get_or_init(|| guard);
        let _starting = self.starting.lock();
        if let Some(handle) = self.handle.get() {
            return Ok(handle);
        }
        let handle = self.start().map_err(explain_failed_start)?;
        Ok(self.handle.get_or_init(|| handle))
    }

    fn start(&self) -> io::Result<Handle> {
        check_free_descriptors()?;
        let on_wake = self.on_wake;
        let (sender, started) = mpsc::channel();
        // The thread builds its own runtime, because an async caller would panic if it had to drop one.
        start_thread(self.name, move || {
            match Builder::new_current_thread().enable_all().on_thread_unpark(on_wake).build() {
                Ok(runtime) => {
                    drop(sender.send(Ok(runtime.handle().clone())));
                    on_wake();
                    runtime.block_on(std::future::pending::<()>());
                }
                Err(err) => drop(sender.send(Err(err))),
            }
        })?;
        started.recv().map_err(io::Error::other)?
    }
}

/// Fails unless there are enough file descriptors for a reactor. Tokio and `async-io` may panic without them.
pub(crate) fn check_free_descriptors() -> io::Result<()> {
    /// Each pipe has two descriptors, and a reactor needs up to six.
    const PIPES: usize = 4;
    (0..PIPES).map(|_| io::pipe()).collect::<io::Result<Vec<_>>>().map(drop)
}

pub(super) fn explain_failed_start(err: io::Error) -> String {
    format!("cannot start a thread: {err}; check this process's limits on threads and open files")
}
