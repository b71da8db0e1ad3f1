//! `DirectoryRemover`: removes the directories that recipes have created through one connection, after their last use.
//!
//! Each such directory has a background task, from the moment that its create is sent:
//!
//! ```text
//!   created ───▶ in use ───▶ attempt ───▶ removed, or stays for good
//!                              ▲   │ it has contenders, or the cell is down
//!                              └───┘ about a minute later
//! ```
//!
//! `close` starts a last attempt at once. If the application creates the same path, the task is cancelled. The tasks do
//! not keep the connection open.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};

use super::owned_node::{CallbackConn, SendRequest};
use super::unused_directory::{Removal, has_child_of_application, try_remove};
use crate::conn::scoped::ScopedConn;
use crate::conn::{CLOSE_TIMEOUT, Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, DirectoryIntent, DirectoryKind, Error, ErrorKind, Moment, MultiOp, Op, Reply, Request,
    Result, Stage, Stat, TemporaryDirectory, ZkPath,
};
use crate::runtime::background::{BACKGROUND, Detached, sleep};
use crate::runtime::backoff;

/// The pause between two attempts to remove a directory.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How many attempts run at once, so that they leave the connection's queue to its callers.
const MAX_ATTEMPTS_IN_FLIGHT: usize = 64;
/// How long `close` waits for the last attempts. The rest of its time is for the end of the session.
const LAST_ATTEMPTS_TIMEOUT: Duration = CLOSE_TIMEOUT.saturating_sub(Duration::from_millis(500));

/// The part of a connection that removes directories.
pub(crate) struct DirectoryRemover {
    conn: ScopedConn,
    attempts: Semaphore,
    /// The tasks by path and id. A path has several while recipes race to create it.
    tasks: Mutex<BTreeMap<(ZkPath, u64), RemovalTask>>,
    next_id: AtomicU64,
    /// Whether `close` has asked for the last attempts. Each task has a receiver until it ends.
    is_closing: watch::Sender<bool>,
}

impl DirectoryRemover {
    /// Returns a remover for the connection behind `send`, which must not keep that connection open.
    pub(crate) fn new(send: SendRequest) -> Arc<Self> {
        let conn: Arc<dyn Conn> = Arc::new(CallbackConn(send));
        Arc::new(DirectoryRemover {
            conn: ScopedConn::new(conn).with_reordering(),
            attempts: Semaphore::new(MAX_ATTEMPTS_IN_FLIGHT),
            tasks: Mutex::default(),
            next_id: AtomicU64::default(),
            is_closing: watch::Sender::new(false),
        })
    }

    /// Passes `request` to `send`, after it has started or cancelled the removal that the request calls for.
    pub(crate) fn call(
        self: &Arc<Self>,
        mut request: Request,
        send: impl FnOnce(Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        if *self.is_closing.borrow() {
            return Pending::ready(Err(request.error(ErrorKind::Closed)));
        }
        match (std::mem::take(&mut request.ownership.directory), &request.op) {
            (DirectoryIntent::Create(temporary), Op::Create { options, .. }) => {
                let created = self.start_task(request.path.clone(), options.acl.clone(), temporary);
                return report_create(send(request), created);
            }
            (DirectoryIntent::Keep, _) | (DirectoryIntent::Application, Op::Create { .. }) => {
                self.cancel_before(&request.path, u64::MAX);
            }
            (DirectoryIntent::Application, Op::Multi(ops)) => {
                for create in ops.iter().filter(|op| matches!(op, MultiOp::Create { .. })) {
                    self.cancel_before(create.path(), u64::MAX);
                }
            }
            _ => {}
        }
        send(request)
    }

    /// Makes a last attempt for each directory, and then calls `close` with the time that this has taken.
    ///
    /// It starts at once, and later calls fail with `Closed`. Call it only while connected, because `close` must
    /// not wait for a dial.
    pub(crate) fn close(
        &self,
        close: impl FnOnce(Duration) -> Pending<()> + Send + 'static,
    ) -> Pending<()> {
        if self.is_closing.receiver_count() == 0 {
            return close(Duration::ZERO);
        }
        let start = Moment::now();
        let tasks = self.is_closing.clone();
        tasks.send_replace(true);
        let (responder, closed) = Pending::channel(|| Error::new("close", "", ErrorKind::Closed));
        // Cannot fail: the tasks have started that thread.
        let _ = BACKGROUND.spawn(async move {
            tokio::select! {
                () = tasks.closed() => {}
                () = sleep(LAST_ATTEMPTS_TIMEOUT.saturating_sub(start.elapsed())) => {}
            }
            responder.send(close(start.elapsed()).await);
        });
        closed
    }

    /// Starts the task for `dir`, which is about to be created with `acl`. Returns the sender for the create's result.
    fn start_task(
        self: &Arc<Self>,
        dir: ZkPath,
        acl: Vec<Acl>,
        temporary: Arc<TemporaryDirectory>,
    ) -> oneshot::Sender<Result<Stat>> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let key = (dir.clone(), id);
        let (sender, created) = oneshot::channel();
        let is_closing = self.is_closing.subscribe();
        let directory = Directory { remover: self.clone(), path: dir, id, is_closing };
        let (task, running) = RemovalTask::new(directory.run(created, acl, temporary).boxed());
        self.tasks.lock().insert(key.clone(), task);
        let entry = DropGuard::new(self.clone(), move |remover| {
            let task = remover.tasks.lock().remove(&key);
            drop(task);
        });
        // Without a background thread, the directory stays.
        let _ = BACKGROUND.spawn(async move {
            let _entry = entry;
            running.await;
        });
        sender
    }

    /// Cancels the tasks for `dir` whose ids are below `id`.
    fn cancel_before(&self, dir: &ZkPath, id: u64) {
        let keys = (dir.clone(), 0)..(dir.clone(), id);
        let cancelled: Vec<_> = self.tasks.lock().extract_if(keys, |_, _| true).collect();
        // This waits for a task that is being polled, which may need `tasks`.
        drop(cancelled);
    }
}

/// Returns `reply`, and also sends the result of that create to `created`.
fn report_create(reply: Pending<Reply>, created: oneshot::Sender<Result<Stat>>) -> Pending<Reply> {
    // The reply is needed even if the caller is gone, because only the reply shows who has created the directory.
    Pending::new(Detached::new(async move {
        let reply = reply.await;
        let result = match &reply {
            Ok(Reply::Created(_, stat)) => Ok(*stat),
            Ok(_) => Err(ErrorKind::Unexpected.into()),
            Err(err) => Err(err.clone()),
        };
        // The task may be cancelled.
        let _ = created.send(result);
        reply
    }))
}

/// The handle of a directory's task. Dropping it drops the task's future at once, and not at its next poll.
///
/// That withdraws a delete which is still queued. So the application's next request either prevents the delete, or is
/// sent after it.
struct RemovalTask {
    work: Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
    /// Wakes the task when it is dropped.
    _alive: oneshot::Sender<()>,
}

impl RemovalTask {
    /// Returns the handle, and the future that runs `work` until the handle is dropped.
    fn new(work: BoxFuture<'static, ()>) -> (Self, impl Future<Output = ()> + Send) {
        let work = Arc::new(Mutex::new(Some(work)));
        let (alive, dropped) = oneshot::channel();
        let task = RemovalTask { work: work.clone(), _alive: alive };
        let polled = poll_fn(move |cx| match &mut *work.lock() {
            Some(work) => work.poll_unpin(cx),
            None => Poll::Ready(()),
        });
        let running = async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = polled => {}
            }
        };
        (task, running)
    }
}

impl Drop for RemovalTask {
    fn drop(&mut self) {
        *self.work.lock() = None;
    }
}

/// The state of one directory's task.
struct Directory {
    remover: Arc<DirectoryRemover>,
    path: ZkPath,
    id: u64,
    is_closing: watch::Receiver<bool>,
}

impl Directory {
    /// Waits for the create and for the end of the use. Then tries until the directory is gone or must stay.
    async fn run(
        mut self,
        created: oneshot::Receiver<Result<Stat>>,
        acl: Vec<Acl>,
        temporary: Arc<TemporaryDirectory>,
    ) {
        let created = match created.await {
            Ok(Ok(stat)) => Some(stat),
            Ok(Err(err)) if err.may_have_applied() => Box::pin(self.adopt(&acl)).await,
            _ => None,
        };
        let Some(created) = created else { return };
        // Any earlier directory at this path is gone.
        self.remover.cancel_before(&self.path, self.id);
        self.until_closing(temporary.used_by.clone().changed()).await;
        loop {
            let is_last = *self.is_closing.borrow();
            // Boxed, so that a directory needs little memory between its attempts.
            let is_pending = Box::pin(self.attempt(&created, &temporary.kind))
                .await
                .unwrap_or_else(|err| err.rules().is_outlasted(Stage::Established));
            if is_last || !is_pending {
                return;
            }
            self.until_closing(sleep(backoff::about(RETRY_INTERVAL))).await;
        }
    }

    /// Returns the stat of the node at this path, if it looks like the result of a create whose reply was lost.
    ///
    /// Another client may have created the same empty node in that moment. Had it been a little later, it would have
    /// found this directory, and the outcome would be the same.
    async fn adopt(&mut self, acl: &[Acl]) -> Option<Stat> {
        let mut is_late = false;
        let (found, stat) = loop {
            let is_last = *self.is_closing.borrow();
            let attempt = self.remover.attempts.acquire().await;
            let synced = self.remover.conn.sync(&self.path).start();
            let read = self.remover.conn.acl(&self.path).start();
            match synced.await.and(read.await) {
                // An outage leaves others time to create the node, so it must also have had a contender.
                Ok((_, stat)) if is_late && stat.next_sequence() == 0 => return None,
                Ok(found) => break found,
                Err(err) if !is_last && err.rules().is_outlasted(Stage::Called) => is_late = true,
                Err(_) => return None,
            }
            drop(attempt);
            self.until_closing(sleep(backoff::about(RETRY_INTERVAL))).await;
        };
        // Servers rewrite or hide other entries.
        let is_public = |entry: &&Acl| entry.scheme == "world";
        let has_acl = found.iter().filter(is_public).eq(acl.iter().filter(is_public));
        (has_acl && !stat.is_ephemeral()).then_some(stat)
    }

    /// Tries once to remove the directory, and returns whether a later attempt could still succeed.
    async fn attempt(&self, created: &Stat, kind: &DirectoryKind) -> Result<bool> {
        let conn = &self.remover.conn;
        let _attempt = self.remover.attempts.acquire().await;
        match try_remove(conn, &self.path, created, kind).await? {
            Removal::Settled => Ok(false),
            // `close` need not wait to learn whose children they are.
            Removal::InUse(_) if *self.is_closing.borrow() => Ok(true),
            Removal::InUse(names) => {
                Ok(!has_child_of_application(conn, &self.path, &names, kind).await?)
            }
        }
    }

    /// Waits for `event`, unless the connection is closed first.
    async fn until_closing(&mut self, event: impl Future) {
        let closing = self.is_closing.wait_for(|is_closing| *is_closing).map(drop);
        tokio::select! {
            biased;
            () = closing => {}
            () = event.map(drop) => {}
        }
    }
}
