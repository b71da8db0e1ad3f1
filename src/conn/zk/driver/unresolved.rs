//! Holds the writes of a `ZkConn` whose replies were lost, until a reconnect.
//!
//! `outcome::resolve` then decides whether the driver completes each write or sends it again.

use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::{Driver, callback};
use crate::conn::engine::late_copy::LateCopy;
use crate::conn::engine::outcome::{self, WriteOutcome};
use crate::conn::engine::owned_node::CallbackConn;
use crate::conn::engine::zxids::SeenZxids;
use crate::conn::zk::client::{ClientHandle, Transport};
use crate::conn::zk::queue::Job;
use crate::conn::zk::read_limits::ReadLimits;
use crate::conn::zk::shared_reads::SharedReads;
use crate::conn::{ConnExt as _, Pending};
use crate::model::{ErrorKind, Op, Reply, Request, Result};
use crate::runtime::join::try_join_all;

const UNKNOWN: &str = "unknown";
/// A node of unknown size takes this many permits of `Reader::shares`. A stat or a small node takes one.
const SHARES_PER_NODE: usize = 32;

impl Driver {
    /// Keeps a write whose reply was lost.
    pub(super) fn keep_unresolved(&mut self, seq: u64, mut job: Box<Job>) {
        self.dials.avoid_server();
        if let Some(session) = self.sessions.current() {
            job.issuer = self.ephemerals.issuer(session.id(), &job.request);
        }
        self.timer.schedule(job.request.deadline());
        self.calls.keep_unresolved(seq, job);
    }

    /// Checks on the current server which unresolved writes were applied.
    pub(super) fn resolve_outcomes(&mut self) {
        let Some(Transport { client, .. }) = self.link.transport() else { return };
        let Some(session) = self.sessions.current() else { return };
        let Some(server) = self.dials.server() else { return };
        let reader = Arc::new(Reader {
            client: client.clone(),
            zxids: self.calls.zxids(),
            limits: self.reads.limits().clone(),
            has_multi_read: self.sessions.has_multi_read(),
            asks_for_sizes: self.calls.pending().count() > self.reads.limits().nodes(),
            shares: Semaphore::new(self.reads.limits().nodes() * SHARES_PER_NODE),
        });
        let reads = SharedReads::new(Arc::new(move |read| Pending::new(reader.clone().call(read))));
        let mut tasks = Vec::new();
        for (&seq, job) in self.calls.prune_unresolved() {
            let late_copy =
                job.issuer.late_copy(&job.request, session.id(), server.kind, &self.options);
            let zxid_before = job.issuer.zxid_before(session.id(), job.zxid_before);
            let resolving = resolve(reads.conn(), job, zxid_before, late_copy);
            tasks.push(
                resolving.map(move |outcome| callback(move |driver| driver.resolved(seq, outcome))),
            );
        }
        for task in tasks {
            self.expect_reply();
            self.start_task(task.boxed());
        }
    }

    fn resolved(&mut self, seq: u64, outcome: Result<WriteOutcome>) {
        // The write stays unresolved until the next connection. A gateway sends this error without closing the current
        // connection, so the reconnect must be forced.
        if outcome.as_ref().is_err_and(|err| err.kind() == ErrorKind::ConnectionLoss) {
            return self.link.mark_dead();
        }
        let Some(job) = self.calls.resolved(seq) else { return };
        // `resolve` fails with `Timeout` at the deadline, which does not show that the server is responding.
        if !outcome.as_ref().is_err_and(|err| err.kind() == ErrorKind::Timeout) {
            self.silence.replied();
        }
        let name = match &outcome {
            Ok(WriteOutcome::Applied(_)) => "applied",
            Ok(WriteOutcome::NotApplied) => "not applied",
            Ok(WriteOutcome::Repeatable) => "repeatable",
            Ok(WriteOutcome::Unknown(_)) | Err(_) => UNKNOWN,
        };
        self.report.resolved(&job.request, name);
        if let Ok(WriteOutcome::Applied(reply)) = &outcome {
            self.ephemerals.applied(&job.request, reply);
        }

        if let Some(job) = job.resolved(outcome, self.calls.waiting_before(seq)) {
            self.requeue(seq, job);
        }
    }

    /// Fails all unresolved writes with `OutcomeUnknown`, when their outcomes can no longer be determined.
    pub(super) fn give_up_unresolved(&mut self) {
        for (_, mut job) in self.calls.take_unresolved() {
            self.report.resolved(&job.request, UNKNOWN);
            job.fail(ErrorKind::OutcomeUnknown, "the connection broke and was closed");
        }
    }
}

/// Sends the reads that resolve outcomes. They bypass the driver's queue, which waits for them.
struct Reader {
    client: ClientHandle,
    zxids: Arc<Mutex<SeenZxids>>,
    limits: Arc<ReadLimits>,
    has_multi_read: bool,
    /// Whether the writes are so many that reads of unknown size would keep all calls waiting for many round trips.
    asks_for_sizes: bool,
    /// Keeps the reads for all writes within `limits`.
    shares: Semaphore,
}

impl Reader {
    async fn call(self: Arc<Self>, request: Request) -> Result<Reply> {
        let Op::ReadMany(reads) = &request.op else { return self.send(request).await };
        if !self.has_multi_read {
            return Err(request.error(ErrorKind::Unsupported));
        }
        let parts = reads.chunks(self.limits.nodes_per_request()).map(|reads| async {
            self.send(request.subrequest(Op::ReadMany(reads.to_vec()), request.path.clone())).await
        });
        let mut all = Vec::with_capacity(reads.len());
        for reply in try_join_all(parts).await? {
            let Reply::Many(found) = reply else {
                return Err(request.error(ErrorKind::Unexpected));
            };
            all.extend(found);
        }
        Ok(Reply::Many(all))
    }

    async fn send(&self, request: Request) -> Result<Reply> {
        let bytes = self.reply_bytes(&request).await;
        let share_bytes = self.limits.node_bytes().div_ceil(SHARES_PER_NODE);
        let _permits = self.acquire(bytes.div_ceil(share_bytes)).await;
        let reply = self.client.clone().send_until_admitted(request.clone()).await?.reply;
        self.zxids.lock().observe(&request, &reply);
        Ok(reply)
    }

    /// The bytes that the reply to `request` counts as.
    async fn reply_bytes(&self, request: &Request) -> usize {
        let nodes = self.limits.nodes_of(request);
        let largest = nodes * self.limits.node_bytes();
        if nodes == 0 || !self.asks_for_sizes {
            return largest;
        }
        let _permits = self.acquire(nodes).await;
        self.limits.reply_bytes(request, &self.client.send_stats(request).await).min(largest)
    }

    async fn acquire(&self, shares: usize) -> Option<SemaphorePermit<'_>> {
        // Cannot fail: the semaphore is never closed.
        self.shares.acquire_many(shares as u32).await.ok()
    }
}

/// Waits for a commit, which follows the write if the leader has received it, and then reads its nodes.
fn resolve(
    conn: CallbackConn,
    job: &Job,
    zxid_before: i64,
    late_copy: LateCopy,
) -> impl Future<Output = Result<WriteOutcome>> + use<> {
    let write = job.request.clone();
    let issuer = job.issuer;
    let deadline = (!job.outlives_caller()).then(|| write.deadline());
    let resolving = async move {
        conn.sync("/").await?;
        outcome::resolve(&conn, &write, issuer, zxid_before, late_copy).await
    };
    async move {
        let Some(deadline) = deadline else { return resolving.await };
        let outcome = timeout(deadline.remaining(), resolving).await;
        outcome.unwrap_or_else(|_| Err(ErrorKind::Timeout.into()))
    }
}
