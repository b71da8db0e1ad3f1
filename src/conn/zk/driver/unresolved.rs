//! Holds the writes of a `ZkConn` whose replies were lost, until a reconnect.
//!
//! `outcome::resolve` then decides whether the driver answers each write or sends it again.

use std::sync::Arc;

use futures::{FutureExt as _, TryFutureExt as _};

use super::lifecycle::DriverLink;
use super::{Driver, callback};
use crate::conn::Pending;
use crate::conn::engine::outcome::{self, WriteOutcome};
use crate::conn::engine::owned_node::CallbackConn;
use crate::conn::zk::client::{ClientHandle, Transport};
use crate::conn::zk::queue::Job;
use crate::model::{Error, ErrorKind, Request};

const UNKNOWN: &str = "unknown";

impl Driver {
    /// Keeps a write whose reply was lost.
    pub(super) fn keep_unresolved(&mut self, seq: u64, job: Job) {
        if let Some(live) = &mut self.live_session {
            live.avoid_server();
        }
        if job.is_needed() {
            self.schedule_timer(job.request.deadline);
            self.unresolved.insert(seq, job);
        }
    }

    /// Checks on the current server which unresolved writes were applied.
    pub(super) fn resolve_outcomes(&mut self) {
        self.unresolved.retain(|_, job| job.is_needed());
        let DriverLink::Up(Transport { client, .. }) = &self.link else { return };
        let client = client.clone();
        let unresolved: Vec<_> = self
            .unresolved
            .iter()
            .map(|(seq, job)| (*seq, job.request.clone(), job.zxid_before))
            .collect();
        for (seq, request, zxid_before) in unresolved {
            let client = client.clone();
            let resolving = async move {
                let outcome = resolve(client, &request, zxid_before).await;
                callback(move |driver| driver.resolved(seq, outcome))
            };
            self.expect_reply();
            self.start_task(resolving.boxed());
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
        self.last_zxid = self.last_zxid.max(outcome.as_ref().map_or(0, WriteOutcome::max_zxid));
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

/// Waits for a commit, so that the write can no longer be applied, and then reads its nodes.
async fn resolve(
    client: ClientHandle,
    write: &Request,
    zxid_before: i64,
) -> Result<WriteOutcome, Error> {
    client.commit().await?;
    let reader = CallbackConn(Arc::new(move |read: Request| {
        let result = client.send(Arc::new(read), false, |result| result);
        Pending::new(result.map_ok(|result| result.reply))
    }));
    outcome::resolve(&reader, write, zxid_before).await
}
