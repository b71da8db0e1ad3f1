//! Handles server replies in the `ZkConn` driver: completes or retries each call, and adds detail to errors.

use super::{Driver, Signal};

use crate::conn::zk::client::{ServerReply, is_throttled};
use crate::conn::zk::queue::Job;
use crate::model::{Deadline, Error, ErrorKind, MultiOp, Op, ReadReply, Reply, Stat, Version};

/// The maximum number of times that a read is repeated because it races with the recursive watch on its path.
const MAX_REREADS: u32 = 3;

impl Driver {
    pub(super) fn handle_signal(&mut self, signal: Signal) {
        match signal {
            Signal::Replied { seq, sent, result } => self.on_reply(seq, sent, result),
            Signal::Callback(handler) => handler(self),
        }
    }

    fn on_reply(&mut self, seq: u64, sent: Deadline, result: Result<ServerReply, Error>) {
        let Some(mut job) = self.sent.remove(&seq) else { return };
        self.replies += 1;
        self.ephemerals.unreserve(&job.request);
        if let Some(closing) = &mut self.closing {
            closing.extend_deadline();
        }
        let path = job.request.path.clone();
        let watch_kind = job.request.op.watch_kind();
        // A "fed" watch has no server-side watch: it fires from the recursive watch on `path`.
        let fed = !job.state.watched && watch_kind.is_some();
        // An event came during the read, or the recursive watch has ended.
        let raced = fed && self.watches.feed_replied(&path, seq);
        if job.state.watched
            && !matches!(&result, Ok(ServerReply { watcher: Some(_), .. }))
            && let Some(watch_kind) = watch_kind
        {
            self.watches.release(&path, watch_kind);
        }
        let is_behind_throttled = self.throttle.is_repeating_before(seq);
        match result {
            Ok(result) if is_behind_throttled && !job.request.op.is_write() => {
                // Its watch is removed like any other that a caller drops.
                drop(self.with_watch(&job, result, fed, raced));
                self.repeat_in_order(seq, job);
            }
            Ok(_) if raced && job.state.rereads < MAX_REREADS => {
                job.state.rereads += 1;
                self.requeue(seq, job);
            }
            Ok(result) => {
                self.throttle.admitted();
                self.fail_overtaken(seq, &job.request);
                self.zxids.lock().observe(&job.request, &result.reply);
                self.leases.deleted_by(&job.request);
                self.ephemerals.applied(&job.request, &result.reply);
                if is_committed(&job.request.op)
                    && let Some(live) = &self.live_session
                {
                    live.sender.committed(sent);
                }
                // If the caller is gone, the reply is dropped, and a watch in it is removed.
                let mut reply = match job.request.op {
                    Op::Lease { czxid, .. } => {
                        let seen = match result.reply {
                            Reply::Stat(stat) => Some(stat.czxid),
                            _ => None,
                        };
                        self.lease(&path, czxid.or(seen), Some(sent))
                    }
                    _ => self.with_watch(&job, result, fed, raced),
                };
                if let Reply::Many(found) = &mut reply {
                    self.explain_denials(found);
                }
                job.answer(Ok(reply));
            }
            Err(err) => {
                self.needs_reconnect |= err.kind() == ErrorKind::ConnectionLoss;
                if matches!(job.request.op, Op::WatchTree) {
                    self.watches.tree_failed(&path);
                }
                if is_throttled(&err)
                    || is_behind_throttled && err.kind() != ErrorKind::ConnectionLoss
                {
                    return self.repeat_in_order(seq, job);
                }
                self.throttle.admitted();
                self.on_failure(seq, job, err);
            }
        }
    }

    /// Handles the failure of a sent call. `err` has no operation and path yet.
    pub(super) fn on_failure(&mut self, seq: u64, mut job: Job, err: Error) {
        let request = &job.request;
        if err.kind() == ErrorKind::ConnectionLoss {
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
            ErrorKind::Unsupported => Some(required_version(&request.op).into()),
            ErrorKind::BadVersion => expected_version(&request.op, failed)
                .map(|version| format!("expected version {version}")),
            _ => None,
        };
        let err = err.with_op(request.op.name()).at(path);
        job.answer(Err(match detail {
            Some(detail) => err.with_detail(detail),
            None => err,
        }));
    }

    fn explain_denial(&self) -> String {
        let schemes: Vec<&str> =
            self.options.auth.iter().map(|auth| auth.scheme.as_str()).collect();
        if schemes.is_empty() {
            "this session has not authenticated; see \"auth\" of the cell".into()
        } else {
            format!("this session authenticated by {} only", schemes.join(", "))
        }
    }

    /// Adds an explanation to the `NoAuth` errors in the results of a multi-read.
    fn explain_denials(&self, found: &mut [Result<ReadReply, Error>]) {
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
fn is_committed(op: &Op) -> bool {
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

/// The stat of the node that a reply shows, if it exists.
pub(super) fn stat_in(reply: &Reply) -> Option<Stat> {
    match reply {
        Reply::Node(node, _) => Some(node.stat),
        Reply::Children(children, _) => Some(children.stat),
        Reply::Exists(stat, _) => *stat,
        _ => None,
    }
}

/// The error detail that names the ZooKeeper version that `op` needs.
fn required_version(op: &Op) -> &'static str {
    match op {
        Op::Create { .. } | Op::Multi(_) => "creates need ZooKeeper 3.5 or later",
        Op::WatchTree => "recursive watches need ZooKeeper 3.6 or later",
        Op::WhoAmI => "this needs ZooKeeper 3.7 or later",
        _ => "this needs ZooKeeper 3.6 or later",
    }
}
