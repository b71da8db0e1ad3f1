//! The thread that runs all sessions of this process.
//!
//! The sockets of the client crate belong to the reactor of `async-io`, which has a thread of its own. A session on a
//! Tokio thread would need that thread to pass on each reply. So this thread waits in that reactor itself. Tokio's
//! timers and sockets work here, too: [`SESSION_IO`] drives them.
//!
//! As on that thread, a blocked call stops every ping of the process, and `tracing` events are discarded. Metrics
//! recorders do run here.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::OnceLock;

use async_executor::{Executor, Task};

use super::background::{SESSION_IO, mute};

static TASKS: Executor<'static> = Executor::new();
static STARTED: OnceLock<Result<(), String>> = OnceLock::new();

thread_local! {
    static IS_IN_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Runs `task` on the thread. Dropping the result cancels it.
///
/// # Errors
///
/// The errors of [`Background::spawn`](super::background::Background::spawn).
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Result<Task<()>, String> {
    let runtime = SESSION_IO.handle()?;
    let start = || {
        let run = move || {
            let _context = runtime.enter();
            async_io::block_on(run_tasks());
        };
        let thread = std::thread::Builder::new().name("zkcells-session".into()).spawn(run);
        thread.map(drop).map_err(|err| err.to_string())
    };
    STARTED.get_or_init(start).clone()?;
    Ok(TASKS.spawn(task))
}

/// Whether the caller is a task of this thread, and not the reactor.
pub(crate) fn is_in_task() -> bool {
    IS_IN_TASK.get()
}

async fn run_tasks() {
    let mut tasks = pin!(TASKS.run(pending()));
    poll_fn(|cx| {
        mute();
        IS_IN_TASK.set(true);
        let poll = tasks.as_mut().poll(cx);
        IS_IN_TASK.set(false);
        poll
    })
    .await
}
