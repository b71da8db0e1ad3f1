//! Holds the writes of a `ZkConn` whose replies were lost, until a reconnect.
//!
//! `outcome::resolve` then decides whether the driver answers each write or sends it again.

use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;

use super::{Driver, callback};
use crate::conn::engine::late_copy::LateCopy;
use crate::conn::engine::outcome::{self, WriteOutcome};
use crate::conn::engine::owned_node::CallbackConn;
use crate::conn::engine::zxids::SeenZxids;
use crate::conn::zk::client::{ClientHandle, Transport};
use crate::conn::zk::queue::Job;
use crate::conn::{ConnExt as _, Pending};
use crate::model::{ErrorKind, Request, Result};

const UNKNOWN: &str = "unknown";

impl Driver {
    /// Keeps a write whose reply was lost.
    pub(super) fn keep_unresolved(&mut self, seq: u64, mut job: Job) {
        self.dials.avoid_server();
        if let Some(session) = self.sessions.current() {
            job.origin = self.ephemerals.origin(session.id(), &job.request);
        }
        self.timer.schedule(job.request.deadline());
        self.calls.keep_unresolved(seq, job);
    }

    /// Checks on the current server which unresolved writes were applied.
    pub(super) fn resolve_outcomes(&mut self) {
        let Some(Transport { client, .. }) = self.link.transport() else { return };
        let Some(session) = self.sessions.current() else { return };
        let Some(server) = self.dials.server() else { return };
        let zxids = self.calls.zxids();
        let mut tasks = Vec::new();
        for (&seq, job) in self.calls.prune_unresolved() {
            let reader = reader(client.clone(), zxids.clone());
            let late_copy =
                job.origin.late_copy(&job.request, session.id(), server.kind, &self.options);
            let resolving = resolve(reader, job.request.clone(), job.zxid_before, late_copy);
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
        // The outcome is resolved after the next reconnect. A gateway reports this without a break.
        if outcome.as_ref().is_err_and(|err| err.kind() == ErrorKind::ConnectionLoss) {
            return self.link.mark_unhealthy();
        }
        let Some(job) = self.calls.resolved(seq) else { return };
        self.silence.replied();
        let name = match &outcome {
            Ok(WriteOutcome::Applied(_)) => "applied",
            Ok(WriteOutcome::NotApplied) => "not applied",
            Ok(WriteOutcome::Absent) => "absent",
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

    /// Fails all unresolved writes with `OutcomeUnknown`, when the connection ends.
    pub(super) fn give_up_unresolved(&mut self) {
        for (_, mut job) in self.calls.take_unresolved() {
            self.report.resolved(&job.request, UNKNOWN);
            job.fail(ErrorKind::OutcomeUnknown, "the connection broke and was closed");
        }
    }
}

/// Returns a connection that bypasses the driver's queue.
fn reader(client: ClientHandle, zxids: Arc<Mutex<SeenZxids>>) -> CallbackConn {
    CallbackConn(Arc::new(move |read: Request| {
        let sending = client.clone().send_until_admitted(read.clone());
        let zxids = zxids.clone();
        Pending::new(async move {
            let reply = sending.await?.reply;
            zxids.lock().observe(&read, &reply);
            Ok(reply)
        })
    }))
}

/// Waits for a commit, which follows the write if the leader has received it, and then reads its nodes.
async fn resolve(
    reader: CallbackConn,
    write: Arc<Request>,
    zxid_before: i64,
    late_copy: LateCopy,
) -> Result<WriteOutcome> {
    reader.sync("/").await?;
    outcome::resolve(&reader, &write, zxid_before, late_copy).await
}
