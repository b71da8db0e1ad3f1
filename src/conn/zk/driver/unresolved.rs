//! Holds the writes of a `ZkConn` whose replies were lost, until a reconnect.
//!
//! `outcome::resolve` then decides whether the driver answers each write or sends it again.

use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;

use super::lifecycle::DriverLink;
use super::{Driver, callback};
use crate::conn::engine::late_copy::LateCopy;
use crate::conn::engine::outcome::{self, WriteOutcome};
use crate::conn::engine::owned_node::CallbackConn;
use crate::conn::engine::zxids::SeenZxids;
use crate::conn::zk::client::{ClientHandle, Transport};
use crate::conn::zk::queue::Job;
use crate::conn::{ConnExt as _, Pending};
use crate::model::{Error, ErrorKind, Request};

const UNKNOWN: &str = "unknown";

impl Driver {
    /// Keeps a write whose reply was lost.
    pub(super) fn keep_unresolved(&mut self, seq: u64, mut job: Job) {
        self.fail_overtaken(seq, &job.request);
        if let Some(live) = &mut self.live_session {
            live.avoid_server();
            job.origin = self.ephemerals.origin(live.session.id(), &job.request);
        }
        if job.is_needed() {
            self.schedule_timer(job.request.deadline());
            self.unresolved.insert(seq, job);
        }
    }

    /// Checks on the current server which unresolved writes were applied.
    pub(super) fn resolve_outcomes(&mut self) {
        self.unresolved.retain(|_, job| job.is_needed());
        let DriverLink::Up(Transport { client, .. }) = &self.link else { return };
        let Some(live) = &self.live_session else { return };
        let mut tasks = Vec::new();
        for (&seq, job) in &self.unresolved {
            let reader = reader(client.clone(), self.zxids.clone());
            let late_copy = job.origin.late_copy(&job.request, live.session.id(), live.server.kind);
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

    fn resolved(&mut self, seq: u64, outcome: Result<WriteOutcome, Error>) {
        // The outcome is resolved after the next reconnect. A gateway reports this without a break.
        if outcome.as_ref().is_err_and(|err| err.kind() == ErrorKind::ConnectionLoss) {
            self.needs_reconnect = true;
            return;
        }
        let Some(job) = self.unresolved.remove(&seq) else { return };
        self.replies += 1;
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

        if let Some(job) = job.resolved(outcome) {
            self.requeue(seq, job);
        }
    }

    /// Fails all unresolved writes with `OutcomeUnknown`, when the connection ends.
    pub(super) fn give_up_unresolved(&mut self) {
        for (_, mut job) in std::mem::take(&mut self.unresolved) {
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
) -> Result<WriteOutcome, Error> {
    reader.sync("/").await?;
    outcome::resolve(&reader, &write, zxid_before, late_copy).await
}
