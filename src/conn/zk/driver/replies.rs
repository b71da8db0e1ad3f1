//! Handles server replies in the `ZkConn` driver: completes or retries each call, and adds detail to errors.

use super::Driver;
use super::state::merge::{restore_repeats, unmerge};
use super::watching::WatchFeed;
use crate::conn::zk::client::{ServerReply, is_throttled};
use crate::conn::zk::queue::Job;
use crate::conn::zk::read_limits::nodes_in;
use crate::model::{Error, ErrorKind, Moment, MultiOp, Op, ReadReply, Reply, Result, Version};

/// The maximum number of times that a read is repeated because it races with the recursive watch on its path.
const MAX_REREADS: u32 = 3;

impl Driver {
    /// Completes the call `seq`, which was sent at `sent`, or queues it again.
    pub(super) fn on_reply(&mut self, seq: u64, sent: Moment, result: Result<ServerReply>) {
        if let Ok(result) = &result {
            self.learn_from(&result.reply, sent);
        }
        if let Some(job) = self.calls.replied(seq) {
            self.complete(seq, job, sent, result);
        }
    }

    /// Like `on_reply`, for the calls `merged` of one multi-read, whose reads have these `positions` in it.
    pub(super) fn on_merged_reply(
        &mut self,
        merged: &[u64],
        positions: &[usize],
        sent: Moment,
        result: Result<ServerReply>,
    ) {
        let mut results = result.and_then(|ServerReply { reply, .. }| {
            self.learn_from(&reply, sent);
            match restore_repeats(reply, positions) {
                Reply::Many(results) => Ok(results.into_iter()),
                _ => Err(ErrorKind::Unexpected.into()),
            }
        });
        if results.as_ref().is_err_and(Error::is_multi_read_limit) {
            self.reads.shorten(positions.len(), sent, Moment::now());
        }
        for &seq in merged {
            let Some(job) = self.calls.replied(seq) else { continue };
            match &mut results {
                Ok(results) => {
                    let result = unmerge(&job.request, results);
                    self.complete(seq, job, sent, result.map(ServerReply::from));
                }
                Err(err) if is_throttled(err) || err.kind() == ErrorKind::ConnectionLoss => {
                    self.complete(seq, job, sent, Err(err.clone()));
                }
                Err(err) if err.is_multi_read_limit() => self.repeat_in_order(seq, job),
                // The server does not support multi-reads. Each read gets its own result alone.
                Err(_) => {
                    self.has_rejected_merging = true;
                    self.reads.stop_merging();
                    self.repeat_in_order(seq, job);
                }
            }
        }
    }

    /// Notes the time and the size of the `reply` to a request that was sent at `sent`.
    fn learn_from(&mut self, reply: &Reply, sent: Moment) {
        let now = Moment::now();
        self.calls.progressed(now);
        self.reads.replied(reply, sent, now);
    }

    /// Passes `result` to the caller of `job`, unless the call must be repeated or its outcome must be resolved.
    fn complete(&mut self, seq: u64, mut job: Box<Job>, sent: Moment, result: Result<ServerReply>) {
        self.silence.replied();
        self.record_contact(sent, &result);
        self.closing.replied();
        self.ephemerals.unreserve(&job.request);
        let feed = self.settle_watch(seq, &job, &result);
        let is_lost = result.as_ref().is_err_and(|err| err.kind() == ErrorKind::ConnectionLoss);
        if (is_lost || feed == WatchFeed::Raced) && !job.request.op.is_write() {
            self.calls.mark_if_overwritten(seq, &mut job);
        }
        // A read is overtaken if a later write was sent, which a repetition must not show.
        let may_reread = job.state.rereads < MAX_REREADS && !job.is_overtaken;
        match result {
            // The read has overtaken a throttled call, so it may lack the effect of that call.
            Ok(result) if self.calls.is_behind_throttled(seq) && !job.request.op.is_write() => {
                // Its watch is removed like any other that a caller drops.
                drop(self.with_watch(&job, result, feed));
                self.repeat_in_order(seq, job);
            }
            // The read's watch relies on the events of a recursive watch, and may have missed one during the read.
            Ok(_) if feed == WatchFeed::Raced && may_reread => {
                job.state.rereads += 1;
                self.requeue(seq, job);
            }
            Ok(result) => {
                self.reads.completed(&job, &result.reply);
                self.calls.succeeded(seq, &job, &result.reply);
                let reply = self.on_success(&job, sent, result, feed);
                // If the caller is gone, the reply is dropped, and a watch in it is removed.
                job.respond(Ok(reply));
            }
            Err(err) if err.kind() == ErrorKind::OutcomeUnknown => {
                self.on_undecodable(seq, job, err)
            }
            Err(err) if err.is_multi_read_limit() && !job.request.is_atomic() => {
                self.reads.shorten(nodes_in(&job.request), sent, Moment::now());
                self.repeat_in_order(seq, job);
            }
            // A read server lacks this node while its cell is down. Other reads can still succeed.
            Err(err)
                if err.kind() == ErrorKind::ConnectionLoss
                    && self.options.accepts_stale_reads
                    && self.link.client().is_some() =>
            {
                let err = job.request.error(err.kind());
                job.respond(Err(err));
            }
            Err(err) => {
                if err.kind() == ErrorKind::ConnectionLoss {
                    self.link.mark_failing();
                    // If the client is still connected, the server has sent this error, as a gateway does for a cell
                    // that is down.
                    job.state.refusals += u32::from(self.link.client().is_some());
                }
                // The call may have failed only because a throttled call before it was not executed.
                let is_premature =
                    self.calls.is_behind_throttled(seq) && err.kind() != ErrorKind::ConnectionLoss;
                if is_throttled(&err) || is_premature {
                    return self.repeat_in_order(seq, job);
                }
                self.calls.failed();
                self.on_failure(seq, job, err);
            }
        }
    }

    /// Fails a write whose reply cannot be decoded. It is never resent, because its server may hide its effect.
    fn on_undecodable(&mut self, seq: u64, mut job: Box<Job>, err: Error) {
        let err = err.with_op(job.request.op.name()).at(&job.request.path);
        job.respond(Err(err));
        // An abandoned node must still be found and deleted, or it would block other clients.
        self.keep_unresolved(seq, job);
        // Without a healthy connection, the outcome is resolved after the reconnect.
        if self.link.client().is_some() && !self.link.is_unhealthy() {
            self.resolve_outcomes();
        }
    }

    /// Records what a successful call has changed or proved. Returns the reply for its caller.
    fn on_success(
        &mut self,
        job: &Job,
        sent: Moment,
        result: ServerReply,
        feed: WatchFeed,
    ) -> Reply {
        self.leases.deleted_by(&job.request);
        self.ephemerals.applied(&job.request, &result.reply);
        if is_committed(&job.request.op) {
            self.sessions.committed(sent);
        }
        if let Op::Lease { czxid, .. } = job.request.op {
            let seen = match result.reply {
                Reply::Stat(stat) => Some(stat.czxid),
                _ => None,
            };
            return self.lease(&job.request.path, czxid.or(seen), Some(sent));
        }
        let mut reply = self.with_watch(job, result, feed);
        if let Reply::Many(found) = &mut reply {
            self.explain_denials(found);
        }
        reply
    }

    fn repeat_in_order(&mut self, seq: u64, job: Box<Job>) {
        self.report.retried(&job.request);
        self.calls.repeat_in_order(seq, job, Moment::now());
    }

    /// Handles the calls in flight when their connection closes.
    pub(super) fn lose_replies(&mut self) {
        for (seq, job) in self.calls.disconnected() {
            self.on_failure(seq, job, ErrorKind::ConnectionLoss.into());
        }
    }

    /// Handles the failure of a sent call. `err` has no operation and path yet.
    fn on_failure(&mut self, seq: u64, mut job: Box<Job>, err: Error) {
        let request = &job.request;
        if err.kind() == ErrorKind::ConnectionLoss {
            // A read is safe to repeat. A write may have been applied, so its outcome must be resolved first.
            return if request.op.is_write() {
                self.keep_unresolved(seq, job)
            } else {
                self.requeue(seq, job)
            };
        }
        let failed = match (&request.op, err.index()) {
            (Op::Multi(ops), Some(index)) => ops.get(index),
            _ => None,
        };
        let path = failed.map_or(&request.path, MultiOp::path);
        // The server reports these errors as a number only.
        let detail = match err.kind() {
            _ if err.detail().is_some() => None,
            ErrorKind::NoAuth => Some(self.explain_denial()),
            ErrorKind::InvalidAcl => Some(
                "the server rejects a scheme or an id; the scheme auth needs credentials".into(),
            ),
            ErrorKind::Unsupported => Some(requirement(&request.op).into()),
            ErrorKind::BadVersion => expected_version(&request.op, failed)
                .map(|version| format!("expected version {version}")),
            _ => None,
        };
        let err = err.with_op(request.op.name()).at(path);
        job.respond(Err(match detail {
            Some(detail) => err.with_detail(detail),
            None => err,
        }));
    }

    fn explain_denial(&self) -> String {
        if self.identities.is_empty() {
            "this session has not authenticated; see \"auth\" of the cell".into()
        } else {
            format!(
                "this session authenticated only as {}; see zk whoami",
                self.identities.join(" and ")
            )
        }
    }

    /// Adds an explanation to the `NoAuth` errors in the results of a multi-read.
    fn explain_denials(&self, found: &mut [Result<ReadReply>]) {
        for reply in found {
            if let Err(err) = reply
                && err.kind() == ErrorKind::NoAuth
            {
                *err = err.clone().with_detail(self.explain_denial());
            }
        }
    }
}

/// Whether a reply to `op` proves a quorum commit. For an empty multi, the client crate replies without asking
/// the server.
pub(super) fn is_committed(op: &Op) -> bool {
    match op {
        Op::Multi(ops) => !ops.is_empty(),
        op => op.is_write() || matches!(op, Op::Sync | Op::Lease { .. }),
    }
}

/// The version that a write expects. For a multi, `failed` is the operation that failed.
fn expected_version(op: &Op, failed: Option<&MultiOp>) -> Option<Version> {
    match (op, failed) {
        (Op::Set { version, .. } | Op::Delete { version } | Op::SetAcl { version, .. }, _)
        | (
            _,
            Some(
                MultiOp::Set { version, .. }
                | MultiOp::Delete { version, .. }
                | MultiOp::Check { version, .. },
            ),
        ) => Some(*version),
        _ => None,
    }
}

/// The error detail that names the ZooKeeper version or setting that `op` needs.
fn requirement(op: &Op) -> &'static str {
    const TTL: &str = "TTL nodes need extendedTypesEnabled=true on all servers";
    let has_ttl = |op: &MultiOp| matches!(op, MultiOp::Create { options, .. } if options.mode.ttl().is_some());
    match op {
        Op::Create { options, .. } if options.mode.ttl().is_some() => TTL,
        Op::Multi(ops) if ops.iter().any(has_ttl) => TTL,
        Op::Create { .. } | Op::Multi(_) => "creates need ZooKeeper 3.5 or later",
        Op::WatchTree => "recursive watches need ZooKeeper 3.6 or later",
        Op::WhoAmI => "this needs ZooKeeper 3.7 or later",
        _ => "this needs ZooKeeper 3.6 or later",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{DEFAULT_TIMEOUT, Mode, Multi};

    #[test]
    fn a_refused_ttl_names_the_setting() {
        let mode = Mode::Ttl(DEFAULT_TIMEOUT);
        let create = Op::Create { data: "".into(), options: mode.into() };
        let multi = Op::Multi(Multi::new().create("/a", "", mode).into_ops().unwrap());
        assert!([create, multi].iter().all(|op| requirement(op).contains("extendedTypesEnabled")));
    }
}
